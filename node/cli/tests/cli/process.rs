//! Runs the binary under test.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

/// A directory for a test's files, with a mesh secret in it.
pub(crate) struct Place {
    dir: tempfile::TempDir,
}

/// How a command ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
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
        mind_interrupts();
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
        self.run_command(self.command(args), "")
    }

    /// Runs the binary to its end with an input.
    pub(crate) fn run_command(&self, mut command: Command, input: &str) -> Ended {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let input = input.to_owned();
        let writer = thread::spawn(move || {
            // A command that fails early reads nothing.
            let _ = stdin.write_all(input.as_bytes());
        });
        let stdout = child.stdout.take().unwrap();
        let stderr = child.stderr.take().unwrap();
        let read_all = |mut from: Box<dyn std::io::Read + Send>| {
            thread::spawn(move || {
                let mut text = String::new();
                from.read_to_string(&mut text).unwrap();
                text
            })
        };
        let stdout = read_all(Box::new(stdout));
        let stderr = read_all(Box::new(stderr));
        let status = wait_within(&mut child, PATIENCE);
        writer.join().unwrap();
        Ended {
            code: status.code(),
            stdout: stdout.join().unwrap(),
            stderr: stderr.join().unwrap(),
        }
    }

    /// Starts a command that goes on, with JSON output, as a member of the test's mesh.
    pub(crate) fn start(&self, args: &[&str]) -> Running {
        let mut command = self.command(args);
        command.args([
            "--json",
            "--profile",
            "local",
            "--secret-file",
            "mesh.secret",
        ]);
        Running::spawn(command)
    }

    /// Starts the first node of a mesh; gives it and its address.
    pub(crate) fn start_mesh(&self) -> (Running, String) {
        let node = self.start(&["node", "--listen", "127.0.0.1:0"]);
        let addr = node.event("started")["addr"].as_str().unwrap().to_owned();
        (node, addr)
    }

    /// Starts a listener on loopback, and waits until it listens. It may not have joined yet: see [`Running::await_holders`].
    pub(crate) fn start_listener(&self, seed: &str, args: &[&str]) -> Running {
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
        self.run_command(command, input)
    }
}

impl Ended {
    /// The objects on the standard output.
    pub(crate) fn objects(&self) -> Vec<Value> {
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{self:?}"));
        self.stdout.lines().map(parse).collect()
    }

    /// Asserts the exit code, and that the error is one line with all these parts.
    #[track_caller]
    pub(crate) fn assert_error(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        let error = self.stderr.lines().last().unwrap_or_default();
        assert!(error.starts_with("error: "), "{self:?}");
        for part in parts {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
    }
}

/// A command that goes on; killed when it is dropped.
pub(crate) struct Running {
    child: Child,
    stdout: Lines,
    stderr: Lines,
}

/// What a process writes to one of its outputs.
struct Lines(mpsc::Receiver<String>);

impl Running {
    pub(crate) fn spawn(command: Command) -> Self {
        Running::spawn_with(command, Stdio::null())
    }

    /// As [`Running::spawn`], with an input.
    pub(crate) fn spawn_with(command: Command, input: impl Into<Stdio>) -> Self {
        Running::spawn_at_level(command, input, "error")
    }

    /// As [`Running::spawn_with`], for a command that shows its view of the mesh only in its log.
    pub(crate) fn spawn_logging(command: Command, input: impl Into<Stdio>) -> Self {
        Running::spawn_at_level(command, input, "error,rolecast=info")
    }

    /// As [`Running::spawn`], with a standard output that is never read.
    pub(crate) fn spawn_unread(mut command: Command) -> Self {
        let command = command.stdin(Stdio::null()).stderr(Stdio::null());
        Running {
            child: command.stdout(Stdio::piped()).spawn().unwrap(),
            stdout: Lines::of(std::io::empty()),
            stderr: Lines::of(std::io::empty()),
        }
    }

    fn spawn_at_level(mut command: Command, input: impl Into<Stdio>, filter: &str) -> Self {
        let mut child = command
            .env("ROLECAST_LOG", filter)
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = Lines::of(child.stdout.take().unwrap());
        let stderr = Lines::of(child.stderr.take().unwrap());
        Running {
            child,
            stdout,
            stderr,
        }
    }

    /// The next object of this event on the standard error, whatever comes before it.
    #[track_caller]
    pub(crate) fn complaint(&self, event: &str) -> Value {
        self.stderr.object_where(event, |_| true)
    }

    /// The next object of this event, whatever comes before it.
    #[track_caller]
    pub(crate) fn event(&self, event: &str) -> Value {
        self.event_where(event, |_| true)
    }

    /// The next object of this event that is the right one.
    #[track_caller]
    pub(crate) fn event_where(&self, event: &str, is_right: impl Fn(&Value) -> bool) -> Value {
        self.stdout.object_where(event, is_right)
    }

    /// Reads the events of a `rolecast node` until it has seen a holder for each entry of `roles`.
    ///
    /// A visitor learns of the members from its seed, and waits only for the first holder.
    #[track_caller]
    pub(crate) fn await_holders(&self, roles: &[&str]) {
        let mut members = BTreeMap::new();
        self.stdout.find(&format!("holders of {roles:?}"), |line| {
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

    /// Waits until it logs this about a node; see [`Running::spawn_logging`].
    #[track_caller]
    pub(crate) fn await_log(&self, message: &str, node: &Value) {
        // The log has the first ten digits of an id.
        self.await_stderr(&format!("{message} node={:.10}", node.as_str().unwrap()));
    }

    /// Waits for a line with this text on the standard error.
    #[track_caller]
    pub(crate) fn await_stderr(&self, text: &str) {
        self.stderr
            .find(text, |line| line.contains(text).then_some(()));
    }

    /// The next line, whatever it is.
    #[track_caller]
    pub(crate) fn line(&self) -> String {
        self.stdout.0.recv_timeout(PATIENCE).expect("a line")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // A process that has just ended needs no signal.
        let _ = kill(self.pid(), signal);
    }

    /// Sends SIGSTOP, and waits until it has stopped: its threads run on until one of them is scheduled to take the signal.
    pub(crate) fn stop(&self) {
        self.signal(Signal::SIGSTOP);
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(self.pid()), flags).unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).unwrap())
    }

    /// Waits for its end; gives the exit code.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        wait_within(&mut self.child, PATIENCE).code()
    }
}

impl Lines {
    /// Reads an output to its end, in a thread of its own.
    fn of(output: impl std::io::Read + Send + 'static) -> Self {
        let (send, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if send.send(line).is_err() {
                    return;
                }
            }
        });
        Lines(lines)
    }

    #[track_caller]
    fn object_where(&self, event: &str, is_right: impl Fn(&Value) -> bool) -> Value {
        self.find(event, |line| {
            let object: Value = serde_json::from_str(line).unwrap_or_default();
            (object["event"] == event && is_right(&object)).then_some(object)
        })
    }

    /// Reads on until `find` finds something in a line.
    #[track_caller]
    fn find<T>(&self, what: &str, mut find: impl FnMut(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        let mut before = Vec::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.0.recv_timeout(left) else {
                panic!("no {what} among {before:#?}");
            };
            if let Some(found) = find(&line) {
                return found;
            }
            before.push(line);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Lets commands be interrupted though the tests themselves run in the background of a script.
///
/// There SIGINT is ignored, and child processes inherit that; a signal with a handler is reset to its default in a child.
fn mind_interrupts() {
    static MINDED: OnceLock<()> = OnceLock::new();
    MINDED.get_or_init(|| {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        if ignored.unwrap_or(0) & (1 << (Signal::SIGINT as i32 - 1)) != 0 {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build();
            let _guard = runtime.as_ref().unwrap().enter();
            drop(signal(SignalKind::interrupt()).unwrap());
        }
    });
}

/// Whether a process runs; one that only waits to be counted by its parent does not.
pub(crate) fn is_running(pid: u64) -> bool {
    let stat = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat"));
    let state = |stat: String| Some(stat.rsplit_once(") ")?.1.chars().next()? != 'Z');
    stat.ok().and_then(state).unwrap_or(false)
}

/// Waits until something holds.
#[track_caller]
pub(crate) fn eventually(what: &str, holds: impl Fn() -> bool) {
    eventually_some(what, || holds().then_some(()));
}

/// Waits until `find` finds something, and gives it: a second look might find something else.
#[track_caller]
pub(crate) fn eventually_some<T>(what: &str, find: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what} did not come about");
        thread::sleep(POLL);
    }
}

pub(crate) fn wait_within(child: &mut Child, patience: Duration) -> ExitStatus {
    let deadline = Instant::now() + patience;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("a command was not done within {patience:?}");
        }
        thread::sleep(POLL);
    }
}

/// Longer than anything takes, on a busy machine too.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// For a visitor that has to join the mesh within its `--wait`, and then waits for something that is not there.
pub(crate) const WAIT_IN_VAIN: [&str; 2] = ["--wait", "1500ms"];
/// How often a process is looked at.
const POLL: Duration = Duration::from_millis(5);
