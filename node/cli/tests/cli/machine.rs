//! A machine for tests: a directory with a daemon's configuration and its programs.

use std::fs;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rolecast_test_support::{Ended, Process, eventually, eventually_some, run, tool};
use serde_json::Value;

use crate::place::{Place, spawn};

/// A directory with a configuration, and the daemon that runs it.
pub(crate) struct Machine {
    pub(crate) place: Place,
    /// The lines of the configuration before those that a test adds.
    pub(crate) node: String,
    /// Where the daemon listens, once it runs.
    pub(crate) addr: String,
    /// Its page, if it has one.
    pub(crate) page: String,
    pub(crate) daemon: Option<Process>,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let machine = Machine {
            place: Place::new(),
            node: "listen = '127.0.0.1:0'\nsecret-file = 'mesh.secret'\nstate-dir = 'state'\nattach = 'host.sock'\nprofile = 'local'\nhost = 'rack-7'\n".to_owned(),
            addr: String::new(),
            page: String::new(),
            daemon: None,
        };
        machine.replier("one", "echo one");
        machine
    }

    /// A running daemon that is the only keeper of its mesh, and serves HTTP.
    pub(crate) fn with_store() -> Self {
        let mut machine = Machine::new();
        machine.node += "elector = '1/1'\nstore = 'store'\nhttp = '127.0.0.1:0'\n";
        machine.start("");
        eventually("the store works", || machine.run(&["kept"]).code == Some(0));
        machine
    }

    /// Runs a line of a shell in which `rolecast` is the command, and expects that it succeeds.
    #[track_caller]
    pub(crate) fn shell(&self, line: &str) -> Ended {
        let binary = env!("CARGO_BIN_EXE_rolecast");
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("rolecast() {{ \"$0\" \"$@\"; }}; {line}"),
            binary,
        ]);
        shell
            .env_clear()
            .env("ROLECAST_ATTACH", self.place.path("host.sock"));
        shell.current_dir(self.place.path(""));
        let ended = run(shell, "");
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended
    }

    /// Starts a listener or a worker, and waits until it runs.
    pub(crate) fn attach(&self, args: &[&str]) -> Process {
        let process = spawn(self.command(&[&["--json"], args].concat()));
        process.event("started");
        process
    }

    pub(crate) fn configure(&self, programs: &str) {
        let node = &self.node;
        self.place.write(
            "node.toml",
            &format!(
                "{node}{}",
                programs.replace("ROLECAST ", &format!("{} ", env!("CARGO_BIN_EXE_rolecast")))
            ),
        );
    }

    pub(crate) fn start(&mut self, programs: &str) -> &Process {
        self.configure(programs);
        let daemon = spawn(
            self.place
                .command(&["--json", "node", "--config", "node.toml"]),
        );
        let started = daemon.event("started");
        self.addr = started["addr"].as_str().unwrap().to_owned();
        self.page = started["http"].as_str().unwrap_or_default().to_owned();
        self.daemon.insert(daemon)
    }

    pub(crate) fn script(&self, name: &str, lines: &str) {
        // A file that this process writes could be open in a child that another test forks, and be busy when it is started.
        self.place.write(
            "text",
            &format!(
                "#!/bin/sh\n{}\n",
                lines.replace("ROLECAST ", &format!("{} ", env!("CARGO_BIN_EXE_rolecast")))
            ),
        );
        tool("install", &[self.place.path("text"), self.place.path(name)]).unwrap();
    }

    /// A program that holds the role `answer`.
    pub(crate) fn replier(&self, name: &str, reply: &str) {
        self.script(
            name,
            &format!("exec ROLECAST listen answer --reply-with '{reply}'"),
        );
    }

    /// A command that has neither seed nor secret.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.place.command(args);
        command.env("ROLECAST_ATTACH", self.place.path("host.sock"));
        command.env("XDG_CONFIG_HOME", self.place.path("config"));
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Ended {
        run(self.command(args), "")
    }

    #[track_caller]
    pub(crate) fn ok(&self, args: &[&str]) -> String {
        let ended = self.run(args);
        assert_eq!(ended.code, Some(0), "{ended:?}");
        ended.stdout.trim().to_owned()
    }

    pub(crate) fn answer(&self) -> String {
        self.ok(&[
            "request",
            "answer",
            "?",
            "--timeout",
            "30s",
            "--wait",
            "30s",
        ])
    }

    pub(crate) fn status(&self, name: &str) -> Value {
        let all = self.run(&["programs", "--json"]).objects();
        all.into_iter()
            .find(|status| status["program"] == name)
            .unwrap_or_default()
    }

    pub(crate) fn pids(&self, name: &str) -> Vec<u64> {
        pids_in(&self.status(name))
    }

    pub(crate) fn await_ready(&self, name: &str) -> Vec<u64> {
        eventually_some(name, || {
            let status = self.status(name);
            (status["state"] == "ready").then(|| pids_in(&status))
        })
    }

    pub(crate) fn await_failure(&self, name: &str) -> Value {
        let last_exit = || self.status(name)["last_exit"].clone();
        eventually_some(name, || Some(last_exit()).filter(Value::is_object))
    }
}

impl Drop for Machine {
    /// Programs outlive their daemon, so those that have this machine's socket in their environment are killed.
    fn drop(&mut self) {
        self.daemon = None;
        let own = format!(
            "ROLECAST_ATTACH={}\0",
            self.place.path("host.sock").display()
        );
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let environment = fs::read(entry.path().join("environ")).unwrap_or_default();
            if String::from_utf8_lossy(&environment).contains(&own)
                && let Ok(pid) = entry.file_name().to_string_lossy().parse()
            {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}

fn pids_in(status: &Value) -> Vec<u64> {
    let processes = status["processes"].as_array().into_iter().flatten();
    processes
        .map(|process| process["pid"].as_u64().unwrap())
        .collect()
}

pub(crate) const ANSWER: &str = "[program.answer]\ncommand = ['./one']\nroles = ['answer']\n";
