//! Finds and signals processes.
//!
//! The kernel reuses process ids, so a process is named by its id and its start time.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// A process identity that is safe against the reuse of ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// In clock ticks since the machine booted.
    pub(crate) start_time: u64,
}

impl Process {
    /// The process that has this id at this moment.
    pub(crate) fn of(pid: i32) -> Self {
        Stat::of(pid).map_or(Process { pid, start_time: 0 }, |stat| stat.process)
    }

    /// Whether it runs; one that has ended and was not reaped does not.
    pub(crate) fn is_running(self) -> bool {
        self.exists_with(|stat| !stat.has_ended)
    }

    /// Whether its main thread runs. After an exit, a thread that waits for a disk stays until the disk answers, and keeps the process's files open.
    pub(crate) fn has_main_thread(self) -> bool {
        self.exists_with(|stat| !stat.is_zombie)
    }

    fn exists_with(self, condition: fn(&Stat) -> bool) -> bool {
        match Stat::of(self.pid) {
            Ok(stat) => stat.process == self && condition(&stat),
            // The read also fails without a free file descriptor, which does not mean that the process has exited.
            Err(_) => Path::new("/proc").join(self.pid.to_string()).exists(),
        }
    }

    /// Its resident memory, or 0 if it is gone.
    pub(crate) fn resident_bytes(self) -> u64 {
        let status = fs::read(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let kib = String::from_utf8_lossy(&status).lines().find_map(|line| {
            let number = line.strip_prefix("VmRSS:")?.split_whitespace().next()?;
            number.parse::<u64>().ok()
        });
        kib.unwrap_or(0) << 10
    }

    /// Signals it, unless it is gone and its id may be another's; returns whether the signal was sent.
    pub(crate) fn signal(self, signal: Signal) -> bool {
        Stat::of(self.pid).is_ok_and(|stat| stat.process == self)
            && kill(Pid::from_raw(self.pid), signal).is_ok()
    }
}

/// What `/proc/PID/stat` says; see proc(5).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stat {
    pub(crate) process: Process,
    /// Whether its main thread has ended.
    is_zombie: bool,
    /// Whether it is a zombie, with no thread left.
    pub(crate) has_ended: bool,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) ignores_interrupts: bool,
    /// Its CPU time, with that of the children that it has reaped.
    pub(crate) cpu_ms: u64,
}

impl Stat {
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat"))?;
        Stat::parse(pid, &String::from_utf8_lossy(&stat))
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(pid: i32, stat: &str) -> Option<Self> {
        // The name before the fields is in brackets, and may hold any bytes.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        // Index 0 is the state, field 3 in proc(5). Then 11 to 14 are the CPU times, 17 is the number of threads, and 30 is the mask of ignored signals.
        let start_time = fields.get(19)?.parse().ok()?;
        let ignored = fields.get(30)?.parse::<u64>().ok()?;
        let ticks = fields
            .get(11..15)?
            .iter()
            .filter_map(|ticks| ticks.parse::<u64>().ok());
        let is_zombie = matches!(*fields.first()?, "Z" | "X");
        Some(Stat {
            // Linux reports 100 ticks a second, whatever its timer.
            cpu_ms: 10 * ticks.sum::<u64>(),
            process: Process { pid, start_time },
            is_zombie,
            has_ended: is_zombie && matches!(*fields.get(17)?, "0" | "1"),
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            ignores_interrupts: ignored & (1 << (Signal::SIGINT as i32 - 1)) != 0,
        })
    }
}

/// The processes of this machine at one moment.
#[derive(Debug, Default)]
pub(crate) struct ProcessTable {
    by_parent: BTreeMap<i32, Vec<Stat>>,
}

impl ProcessTable {
    pub(crate) fn read() -> Self {
        let mut table = ProcessTable::default();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry.file_name().to_str().and_then(|pid| pid.parse().ok());
            if let Some(stat) = pid.and_then(|pid| Stat::of(pid).ok()) {
                table.by_parent.entry(stat.parent).or_default().push(stat);
            }
        }
        table
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Stat> {
        self.by_parent.values().flatten().copied()
    }

    pub(crate) fn children(&self, parent: i32) -> &[Stat] {
        self.by_parent.get(&parent).map_or(&[], Vec::as_slice)
    }

    /// Parents come before their children.
    pub(crate) fn descendants(&self, root: i32) -> Vec<Stat> {
        let mut found = self.children(root).to_vec();
        let mut next = 0;
        // A table that was read while ids were reused may have a cycle.
        let processes = self.by_parent.values().map(Vec::len).sum();
        while let Some(stat) = found.get(next).copied().filter(|_| next < processes) {
            found.extend(self.children(stat.process.pid));
            next += 1;
        }
        found
    }
}

/// The arguments of a process's command line.
pub(crate) fn command_line(pid: i32) -> Vec<String> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    line.split_terminator('\0').map(str::to_owned).collect()
}

/// Signals every descendant that has not ended; returns how many that reached.
///
/// A process that forks meanwhile may be missed, so a caller that kills repeats this until it returns 0.
pub(crate) fn signal_descendants(root: Pid, signal: Signal) -> usize {
    let descendants = ProcessTable::read().descendants(root.as_raw()).into_iter();
    let running = descendants.filter(|stat| !stat.has_ended);
    running
        .filter(|stat| kill(Pid::from_raw(stat.process.pid), signal).is_ok())
        .count()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn a_process_with_the_same_id_and_another_start_time_is_left_alone() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let process = Process::of(child.id().cast_signed());
        let former = Process {
            start_time: process.start_time - 1,
            ..process
        };
        assert!(!former.is_running() && !former.signal(Signal::SIGKILL));
        assert!(process.signal(Signal::SIGTERM));
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
    }

    #[test]
    fn a_thread_may_outlast_the_main_thread() {
        for (state, threads, expected) in [
            ("S", "2", (false, false)),
            ("Z", "2", (true, false)),
            ("Z", "1", (true, true)),
        ] {
            let mut fields = ["0"; 50];
            fields[0] = state;
            fields[17] = threads;
            let stat = Stat::parse(7, &format!("7 (guardian) {}", fields.join(" "))).unwrap();
            assert_eq!((stat.is_zombie, stat.has_ended), expected);
        }
    }
}
