//! `rolecast lock` and `rolecast owners`, with real commands.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rolecast_test_support::{Ended, Process, eventually, eventually_some, is_running, run};

use crate::place::{Place, adopts_orphans, spawn};

/// A mesh whose one elector has a state directory.
struct Locks {
    place: Place,
    seed: String,
}

impl Locks {
    fn new() -> (Self, Process) {
        let place = Place::new();
        let node = ["node", "--listen", "127.0.0.1:0", "--elector", "1/1"];
        let elector = place.start(&[&node[..], &["--state-dir", "state"]].concat());
        let seed = elector.event("started")["addr"]
            .as_str()
            .unwrap()
            .to_owned();
        (Locks { place, seed }, elector)
    }

    fn command(&self, args: &[&str], script: &str) -> std::process::Command {
        let mesh = [
            "--seed",
            &self.seed,
            "--secret-file",
            "mesh.secret",
            "--json",
        ];
        let words = [&["lock"], args, &mesh, &["--", "sh", "-c", script]].concat();
        self.place.command(&words)
    }

    fn run(&self, args: &[&str], script: &str) -> Ended {
        run(self.command(args, script), "input\n")
    }

    /// Starts a command with a descendant that has left its session and ignores SIGTERM; gives the ids of the guardian and of that descendant.
    fn start_tree(&self, args: &[&str]) -> (Process, Pid, u64) {
        let start = r#"setsid sh -c 'trap "" TERM; echo $0 $$; while :; do sleep 1; done' $PPID &"#;
        let script = if adopts_orphans() {
            format!("({start}); sleep 600")
        } else {
            format!("{start} sleep 600")
        };
        let lock = spawn(self.command(args, &script));
        let line = lock.line();
        let (guardian, descendant) = line.split_once(' ').unwrap();
        (
            lock,
            Pid::from_raw(guardian.parse().unwrap()),
            descendant.parse().unwrap(),
        )
    }
}

#[test]
fn a_command_runs_with_the_fence_and_the_others_wait_or_give_up() {
    let (locks, _elector) = Locks::new();
    let script = "trap 'exit 9' TERM; echo $ROLECAST_FENCE; while :; do sleep 0.1; done";
    let mut first = spawn(locks.command(&["cron", "--lease", "30s"], script));
    let fence: u64 = first.line().parse().unwrap();
    assert_eq!(first.complaint("owner")["fence"], fence);
    let skipped = locks.run(&["cron", "--no-wait"], "echo ran");
    assert_eq!(
        (skipped.code, &*skipped.stdout),
        (Some(75), ""),
        "{skipped:?}"
    );

    let mut second = spawn(locks.command(&["cron", "--lease", "30s"], "echo $ROLECAST_FENCE"));
    let by = second.complaint("taken")["by"].clone();
    let owners = locks
        .place
        .visit(&locks.seed, &["owners", "--json"])
        .objects();
    let [owner] = &owners[..] else {
        panic!("{owners:?}")
    };
    assert_eq!((&owner["role"], &owner["node"]), (&"cron".into(), &by));
    assert_eq!(
        (&owner["fence"], &owner["waiting"]),
        (&fence.into(), &1.into())
    );
    let since = SystemTime::UNIX_EPOCH + Duration::from_millis(owner["since_ms"].as_u64().unwrap());
    assert!(
        since.elapsed().unwrap() < Duration::from_secs(60),
        "{owner}"
    );

    first.signal(Signal::SIGTERM);
    assert_eq!(first.wait(), Some(9));
    assert!(second.line().parse::<u64>().unwrap() > fence);
    assert_eq!(second.wait(), Some(0));
    for (script, code, stdout) in [("cat", 0, "input\n"), ("kill -9 $$", 137, "")] {
        let ended = locks.run(&["cron", "--lease", "30s"], script);
        assert_eq!(
            (ended.code, &*ended.stdout),
            (Some(code), stdout),
            "{ended:?}"
        );
    }
}

#[test]
fn the_whole_tree_has_ended_before_the_next_owner_runs() {
    let (locks, elector) = Locks::new();
    let victims = [
        ("lock", Signal::SIGKILL),
        ("lock", Signal::SIGSTOP),
        ("guardian", Signal::SIGKILL),
    ];
    std::thread::scope(|scope| {
        for (victim, signal) in victims {
            let locks = &locks;
            scope.spawn(move || {
                let role = format!("{victim}-{signal}");
                let (mut lock, guardian, descendant) = locks.start_tree(&[&role]);
                kill(
                    if victim == "lock" {
                        lock.pid()
                    } else {
                        guardian
                    },
                    signal,
                )
                .unwrap();
                let script = format!("cut -d ' ' -f 3 /proc/{descendant}/stat 2>/dev/null; true");
                let next = locks.run(&[&role], &script);
                assert!(
                    next.code == Some(0) && ["", "Z\n"].contains(&&*next.stdout),
                    "{role}: {next:?}"
                );
                if signal == Signal::SIGSTOP {
                    lock.signal(Signal::SIGCONT);
                    assert_eq!(lock.wait(), Some(76));
                }
            });
        }
    });
    // Without the electors, the lease ends the tree.
    let (mut lock, _, descendant) = locks.start_tree(&["last"]);
    elector.signal(Signal::SIGKILL);
    assert_eq!(lock.complaint("lost")["reason"], "lease");
    assert!(!is_running(descendant));
    assert_eq!(lock.wait(), Some(76));
}

#[test]
fn a_command_that_outlasts_the_lease_while_its_guardian_is_stopped_does_not_succeed() {
    let (locks, _elector) = Locks::new();
    let script = "echo $PPID $$; until [ -e go ]; do sleep 0.1; done";
    let mut lock = spawn(locks.command(&["frozen"], script));
    let line = lock.line();
    let (guardian, command) = line.split_once(' ').unwrap();
    let guardian = Pid::from_raw(guardian.parse().unwrap());
    lock.signal(Signal::SIGSTOP);
    kill(guardian, Signal::SIGSTOP).unwrap();
    assert_eq!(locks.run(&["frozen"], "touch go").code, Some(0));
    eventually("the command ends", || !is_running(command.parse().unwrap()));
    kill(guardian, Signal::SIGCONT).unwrap();
    eventually("the guardian ends", || {
        !is_running(guardian.as_raw().cast_unsigned().into())
    });
    lock.signal(Signal::SIGCONT);
    assert_eq!(lock.wait(), Some(76));
}

#[test]
fn signals_a_full_pipe_and_processes_left_behind_are_handled_as_a_shell_user_expects() {
    let (locks, _elector) = Locks::new();
    // The command fills the standard error, which is never read, and outlives several leases and signals.
    let script = "trap 'n=$((n + 1)); echo >got-$n' TERM; yes >&2 & echo >ready; until [ -e done ]; do sleep 0.1; done; kill $!";
    let mut command = locks.command(&["full", "-v"], script);
    command.stderr(Stdio::piped());
    let mut lock = Process::start_unread(command);
    eventually("it runs", || locks.place.path("ready").exists());
    for got in ["got-1", "got-2"] {
        lock.signal(Signal::SIGTERM);
        eventually("the signal is passed on", || locks.place.path(got).exists());
    }
    // It logs that this node joins.
    assert_eq!(locks.run(&["full", "--wait", "3s"], "true").code, Some(75));
    locks.place.write("done", "");
    std::io::copy(&mut lock.take_stderr(), &mut std::io::sink()).unwrap();
    assert_eq!(lock.wait(), Some(0));

    if adopts_orphans() || std::fs::File::open("/dev/tty").is_err() {
        let left = locks.run(&["left"], "(sleep 0.2; echo late) & sleep 600 &");
        assert_eq!((left.code, &*left.stdout), (Some(0), "late\n"), "{left:?}");
        // An orphan that has ended is counted until process 1 reaps it.
        let count = if adopts_orphans() { "before 1" } else { "" };
        let warning = format!("{count} of its descendants");
        assert!(left.stderr.contains(&warning), "{left:?}");
    }
    let mut interrupted = Process::start(locks.command(&["int"], "kill -INT $$; kill -9 $$"));
    let status = eventually_some("it ends", || interrupted.status());
    assert_eq!(status.signal(), Some(2), "{status}");
}
