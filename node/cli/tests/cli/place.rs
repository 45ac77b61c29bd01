//! A directory in which a test runs the command.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use rolecast_test_support::{Ended, Process, run};
use serde_json::Value;

/// A directory for a test's files, with a mesh secret in it.
pub(crate) struct Place {
    dir: tempfile::TempDir,
}

impl Place {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let place = Place { dir };
        let made = place.run(&["secret", "new", "--out", "mesh.secret"]);
        assert_eq!(made.code, Some(0), "{made:?}");
        place
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    /// The binary, in this directory, with nothing of the mesh in its environment.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rolecast"));
        for variable in ["SEED", "SECRET", "SECRET_FILE", "CREDENTIAL_FILE", "LOG"] {
            command.env_remove(format!("ROLECAST_{variable}"));
        }
        // A daemon that runs on this machine is not the test's.
        command.env("ROLECAST_ATTACH", "");
        command.args(args).current_dir(self.dir.path());
        command
    }

    /// Runs the binary to its end.
    pub(crate) fn run(&self, args: &[&str]) -> Ended {
        run(self.command(args), "")
    }

    /// Starts a command that goes on, with JSON output, as a member of the test's mesh.
    pub(crate) fn start(&self, args: &[&str]) -> Process {
        let mut command = self.command(args);
        command.args([
            "--json",
            "--profile",
            "local",
            "--secret-file",
            "mesh.secret",
        ]);
        spawn(command)
    }

    /// Starts the first node of a mesh; gives it and its address.
    pub(crate) fn start_mesh(&self) -> (Process, String) {
        let node = self.start(&["node", "--listen", "127.0.0.1:0"]);
        let addr = node.event("started")["addr"].as_str().unwrap().to_owned();
        (node, addr)
    }

    /// Starts a listener on loopback, and waits until it listens. It may not have joined yet: see [`await_holders`].
    pub(crate) fn start_listener(&self, seed: &str, args: &[&str]) -> Process {
        let listen = [&["listen", "--seed", seed, "--listen", "127.0.0.1:0"], args].concat();
        let listener = self.start(&listen);
        listener.event("started");
        listener
    }

    /// Runs a visitor of the mesh to its end.
    pub(crate) fn visit(&self, seed: &str, args: &[&str]) -> Ended {
        self.visit_with_input(seed, args, "")
    }

    /// As [`Place::visit`], with an input.
    pub(crate) fn visit_with_input(&self, seed: &str, args: &[&str], input: &str) -> Ended {
        let mut command = self.command(args);
        command.args(["--seed", seed, "--secret-file", "mesh.secret"]);
        command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
        run(command, input)
    }

    /// Runs a command that keeps all cores busy. Such commands take turns, or their nodes would declare each other failed.
    pub(crate) fn run_busy(&self, args: &[&str]) -> Ended {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        self.run(args)
    }
}

/// Whether the command finds every orphan of the processes that it guards, which the code for macOS does not.
pub(crate) fn adopts_orphans() -> bool {
    cfg!(target_os = "linux") && std::env::var("ROLECAST_SYSTEM").as_deref() != Ok("posix")
}

/// Starts a command that goes on, and logs only errors.
pub(crate) fn spawn(command: Command) -> Process {
    spawn_with(command, Stdio::null())
}

/// As [`spawn`], with an input.
pub(crate) fn spawn_with(mut command: Command, input: impl Into<Stdio>) -> Process {
    command.env("ROLECAST_LOG", "error");
    Process::start_with(command, input)
}

/// As [`spawn_with`], for a command that shows its view of the mesh only in its log.
pub(crate) fn spawn_logging(mut command: Command, input: impl Into<Stdio>) -> Process {
    command.env("ROLECAST_LOG", "error,rolecast=info");
    Process::start_with(command, input)
}

/// Reads the events of a `rolecast node` until it has seen a holder for each entry of `roles`.
///
/// A visitor learns of the members from its seed, and waits only for the first holder.
#[track_caller]
pub(crate) fn await_holders(node: &Process, roles: &[&str]) {
    let mut members = BTreeMap::new();
    node.find(&format!("holders of {roles:?}"), |line| {
        let event: Value = serde_json::from_str(line).ok()?;
        if event["event"] == "joined" || event["event"] == "roles" {
            let held = event["roles"].as_array()?.clone();
            members.insert(event["node"].to_string(), held);
        }
        let has_enough = |role: &&str| {
            let seen = members.values().flatten().filter(|held| *held == role);
            seen.count() >= roles.iter().filter(|wanted| *wanted == role).count()
        };
        roles.iter().all(has_enough).then_some(())
    });
}

/// Waits until a command logs this about a node; see [`spawn_logging`].
#[track_caller]
pub(crate) fn await_log(command: &Process, message: &str, node: &Value) {
    // The log has the first ten digits of an id.
    command.await_stderr(&format!("{message} node={:.10}", node.as_str().unwrap()));
}

/// For a visitor that has to join the mesh within its `--wait`, and then waits for something that is not there.
pub(crate) const WAIT_IN_VAIN: [&str; 2] = ["--wait", "1500ms"];
