//! Checks that a mesh fits into the free memory, and asks the allocator for huge pages.

use std::process::ExitCode;

use rolecast_simulator::Level;

use crate::refuse;
use crate::subject::Subject;

/// What glibc reads about its allocator before `main` begins.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const TUNABLES: &str = "GLIBC_TUNABLES";

/// Switches to huge pages by executing the program again in the same process.
///
/// Each event looks at another node's engine, so that a fifth of the time of a mesh of fifty goes into finding pages of 4 KiB.
/// glibc only asks for large ones if the environment says so.
/// Nothing happens if the variable is set already, which also lets a tool keep the original process: `GLIBC_TUNABLES= valgrind ...`.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) fn use_large_pages() {
    use std::os::unix::process::CommandExt;

    if std::env::var_os(TUNABLES).is_some() {
        return;
    }
    let Ok(program) = std::env::current_exe() else {
        return;
    };
    let mut arguments = std::env::args_os();
    let mut again = std::process::Command::new(program);
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    // The call returns only if it failed, and then the program continues without huge pages.
    let _ = again
        .args(arguments)
        .env(TUNABLES, "glibc.malloc.hugetlb=1")
        .exec();
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn use_large_pages() {}

/// Refuses `at_once` meshes of `nodes` nodes if they need more memory than the operating system reports as available.
pub(crate) fn check(level: Level, nodes: u16, at_once: usize) -> Result<(), ExitCode> {
    // Every node keeps state for every other node.
    let pairs = u64::from(nodes) * u64::from(nodes);
    let needed = pairs * pair_bytes(level) * at_once as u64;
    match available() {
        Some(free) if needed > free => Err(refuse(format_args!(
            "a mesh of {nodes} nodes needs {} GB of memory, and {} are free: ask for fewer nodes",
            gigabytes(needed),
            gigabytes(free)
        ))),
        _ => Ok(()),
    }
}

/// Applies [`check`] to a subject whose number of nodes the user has chosen.
pub(crate) fn check_subject(subject: Subject, at_once: usize) -> Result<(), ExitCode> {
    match subject {
        Subject::Planned {
            nodes: Some(nodes),
            level,
            ..
        } => check(level, nodes, at_once),
        _ => Ok(()),
    }
}

/// What a node keeps of another one, as measured with meshes of 50 to 1,000 nodes.
fn pair_bytes(level: Level) -> u64 {
    match level {
        Level::Engine => 3_300,
        Level::Quic | Level::Electors | Level::Queues | Level::Kept => 110_000,
    }
}

fn available() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1_024)
}

fn gigabytes(bytes: u64) -> u64 {
    bytes.div_ceil(1_000_000_000)
}
