//! Starts, watches and ends the real processes of a test.
//!
//! Every wait has a condition and gives up after [`PATIENCE`], with what the process wrote last.
//! A process is killed when its test ends, however that ends.

use std::ffi::OsStr;
use std::fmt;
use std::io::Write as _;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use crate::output::Output;
use crate::waiting::{PATIENCE, poll};

/// A running program, whose output is read as it comes.
///
/// There are two ways to read it.
/// [`line`](Self::line), [`event`](Self::event) and their kin read on from where the last of them stopped.
/// [`objects`](Self::objects) and the methods named `wait_for…` look at everything since the start.
pub struct Process {
    command: Command,
    child: Child,
    stdout: Output,
    stderr: Output,
}

/// How a process ended, and all that it wrote.
#[derive(Debug)]
pub struct Ended {
    /// The exit code, unless a signal ended it.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

/// Runs a command to its end, with this input.
#[track_caller]
pub fn run(command: Command, input: &str) -> Ended {
    let mut process = Process::start(command);
    let mut stdin = process.take_stdin();
    thread::scope(move |scope| {
        // A command that fails early reads nothing.
        scope.spawn(move || drop(stdin.write_all(input.as_bytes())));
        process.finish()
    })
}

/// Runs a tool of the system to its end, and returns its output.
///
/// # Errors
/// If it is missing or fails, with the reason.
pub fn tool(program: &str, arguments: &[impl AsRef<OsStr>]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    let mut process = Process::spawn(command).map_err(|error| format!("{program}: {error}"))?;
    let ended = process.finish();
    if ended.code == Some(0) {
        Ok(ended.stdout)
    } else {
        Err(format!("{:?}: {}", process.command, ended.stderr.trim()))
    }
}

/// Whether a process runs. A zombie does not.
#[must_use]
pub fn is_running(pid: u64) -> bool {
    state_of(pid).is_some_and(|state| state != 'Z')
}

/// The letter with which `ps` shows the state of a process, if that exists.
fn state_of(pid: u64) -> Option<char> {
    if cfg!(target_os = "linux") {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    } else {
        let state = tool("ps", &["-o", "stat=", "-p", &pid.to_string()]).ok()?;
        state.trim().chars().next()
    }
}

/// Starting and ending.
impl Process {
    /// Starts a command. Its input stays open; see [`take_stdin`](Self::take_stdin).
    #[track_caller]
    pub fn start(command: Command) -> Self {
        Process::start_with(command, Stdio::piped())
    }

    /// Starts a command with this input.
    #[track_caller]
    pub fn start_with(mut command: Command, input: impl Into<Stdio>) -> Self {
        command.stdin(input);
        let program = command.get_program().to_owned();
        let mut process = Process::spawn(command)
            .unwrap_or_else(|error| panic!("{} cannot start: {error}", program.display()));
        // The command holds a copy of the input, which would keep a pipe open.
        process.command.stdin(Stdio::piped());
        process
    }

    /// Starts a command with the outputs that the caller has given it, and reads neither.
    #[track_caller]
    pub fn start_unread(mut command: Command) -> Self {
        restore_interrupts();
        let child = command.stdin(Stdio::null()).spawn();
        Process {
            child: child.expect("the command can be started"),
            command,
            stdout: Output::read(std::io::empty()),
            stderr: Output::read(std::io::empty()),
        }
    }

    /// Kills the process if it still runs, and starts its command again.
    pub fn restart(&mut self) {
        self.kill();
        *self = Process::start(std::mem::replace(&mut self.command, Command::new("")));
    }

    /// The standard input, which is closed when it is dropped.
    pub fn take_stdin(&mut self) -> ChildStdin {
        self.child.stdin.take().expect("it is piped, and not taken")
    }

    /// The piped standard output of a process that was started unread.
    pub fn take_stdout(&mut self) -> ChildStdout {
        self.child.stdout.take().expect("it is piped and unread")
    }

    /// The piped standard error of a process that was started unread.
    pub fn take_stderr(&mut self) -> ChildStderr {
        self.child.stderr.take().expect("it is piped and unread")
    }

    /// The id of the process.
    #[must_use]
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }

    /// Sends a signal. After SIGSTOP, it waits until the process has stopped.
    pub fn signal(&self, signal: Signal) {
        // A process that has just ended needs no signal.
        let _ = kill(self.pid(), signal);
        if signal == Signal::SIGSTOP {
            // Its threads run on until one of them is scheduled to take the signal.
            self.await_stop();
        }
    }

    #[cfg(target_os = "linux")]
    fn await_stop(&self) {
        use nix::sys::wait::{Id, WaitPidFlag, waitid};

        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(self.pid()), flags).expect("a child can be waited for");
    }

    /// `nix` has no `waitid` here.
    #[cfg(not(target_os = "linux"))]
    fn await_stop(&self) {
        let has_stopped = || matches!(state_of(self.child.id().into()), None | Some('T' | 'Z'));
        crate::eventually("the process stops", has_stopped);
    }

    /// Kills the process, as a crash would, and reads what it had written.
    #[track_caller]
    pub fn kill(&mut self) {
        self.child.kill().expect("a child can be killed");
        self.wait();
        self.expect("the end of the output", self.stdout.wait_for_end());
    }

    /// How the process ended, unless it still runs.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits until the process has ended, and returns its exit code. Its descendants may still write.
    #[track_caller]
    pub fn wait(&mut self) -> Option<i32> {
        let status = poll(|| self.status()).ok_or("it still runs");
        self.expect("the end of the process", status).code()
    }

    /// Waits until the process and its outputs have ended.
    #[track_caller]
    pub fn finish(&mut self) -> Ended {
        Ended {
            code: self.wait(),
            stdout: self.expect("all of the standard output", self.stdout.text()),
            stderr: self.expect("all of the standard error", self.stderr.text()),
        }
    }

    fn spawn(mut command: Command) -> std::io::Result<Self> {
        restore_interrupts();
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        Ok(Process {
            stdout: Output::read(child.stdout.take().expect("it is piped")),
            stderr: Output::read(child.stderr.take().expect("it is piped")),
            command,
            child,
        })
    }

    #[track_caller]
    fn expect<T>(&self, what: &str, found: Result<T, &str>) -> T {
        match found {
            Ok(found) => found,
            Err(why) => panic!("waited for {what}, but {why} (patience: {PATIENCE:?})\n{self:?}"),
        }
    }
}

/// Reading on.
impl Process {
    /// The next line of the standard output.
    #[track_caller]
    pub fn line(&self) -> String {
        self.find("a line", |line| Some(line.to_owned()))
    }

    /// Reads the standard output until `find` finds something in a line.
    #[track_caller]
    pub fn find<T>(&self, what: &str, find: impl FnMut(&str) -> Option<T>) -> T {
        self.expect(what, self.stdout.find_next(find))
    }

    /// The next JSON object with this `event`.
    #[track_caller]
    pub fn event(&self, event: &str) -> Value {
        self.event_where(event, |_| true)
    }

    /// The next JSON object with this `event` that is the right one.
    #[track_caller]
    pub fn event_where(&self, event: &str, is_right: impl Fn(&Value) -> bool) -> Value {
        self.find(event, |line| event_in(line, event).filter(&is_right))
    }

    /// The next JSON object with this `event` on the standard error.
    #[track_caller]
    pub fn complaint(&self, event: &str) -> Value {
        self.expect(event, self.stderr.find_next(|line| event_in(line, event)))
    }

    /// Reads the standard error until a line has this text.
    #[track_caller]
    pub fn await_stderr(&self, text: &str) {
        let found = self.stderr.find_next(|line| line.find(text));
        self.expect(text, found);
    }
}

/// Looking at everything since the start.
impl Process {
    /// The JSON objects written so far.
    #[must_use]
    pub fn objects(&self) -> Vec<Value> {
        let lines = self.lines_so_far(0);
        lines.iter().map(|line| parse(line)).collect()
    }

    /// The lines that follow the first `seen`, without waiting.
    #[must_use]
    pub fn lines_so_far(&self, seen: usize) -> Vec<String> {
        self.stdout.lines_after(seen, Duration::ZERO)
    }

    /// Waits for more than `seen` lines, and returns those that follow.
    #[track_caller]
    pub fn lines_after(&self, seen: usize) -> Vec<String> {
        let more = self.stdout.lines_after(seen, PATIENCE);
        assert!(!more.is_empty(), "no more than {seen} lines\n{self:?}");
        more
    }

    /// Waits for more than `seen` lines, at most so long.
    pub fn wait_for_more(&self, seen: usize, at_most: Duration) {
        self.stdout.lines_after(seen, at_most);
    }

    /// Waits until `find` finds something in the JSON objects written so far.
    #[track_caller]
    pub fn wait_for<T>(&self, what: &str, mut find: impl FnMut(&[Value]) -> Option<T>) -> T {
        let mut objects = Vec::new();
        let found = self.stdout.wait(|lines| {
            objects.extend(lines[objects.len()..].iter().map(|line| parse(line)));
            find(&objects)
        });
        self.expect(what, found)
    }

    /// Waits for an object with this `event`, and with this `node` if one is given.
    #[track_caller]
    pub fn wait_for_event(&self, event: &str, node: Option<&str>) -> Value {
        let is_right = |object: &Value| node.is_none_or(|node| object["node"] == node);
        let find = |line: &str| Some(parse(line)).filter(|object| object["event"] == event);
        let found = self.stdout.find_from(0, |line| find(line).filter(is_right));
        self.expect(event, found).1
    }

    /// Waits until a line of the standard output has this text. It parses nothing, so it takes little CPU time.
    #[track_caller]
    pub fn wait_for_line(&self, text: &str) {
        self.expect(text, self.stdout.find_from(0, |line| line.find(text)));
    }

    /// Waits until a line of the standard error has this text.
    #[track_caller]
    pub fn wait_for_complaint(&self, text: &str) {
        self.expect(text, self.stderr.find_from(0, |line| line.find(text)));
    }
}

impl Ended {
    /// The JSON objects on the standard output.
    #[must_use]
    pub fn objects(&self) -> Vec<Value> {
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{self:?}"));
        self.stdout.lines().map(parse).collect()
    }

    /// Asserts the exit code, and that the error is one line with all these parts.
    #[track_caller]
    pub fn assert_error(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        let error = self.stderr.lines().last().unwrap_or_default();
        assert!(error.starts_with("error: "), "{self:?}");
        for part in parts {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.command)?;
        write!(f, "stdout {:?}stderr {:?}", self.stdout, self.stderr)
    }
}

fn parse(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("no JSON: {line}: {error}"))
}

fn event_in(line: &str, event: &str) -> Option<Value> {
    let object: Value = serde_json::from_str(line).ok()?;
    (object["event"] == event).then_some(object)
}

/// Lets children be interrupted even if the tests run in the background of a script.
///
/// There SIGINT is ignored, and children inherit that. A signal with a handler is reset to its default in a child.
fn restore_interrupts() {
    static RESTORED: Once = Once::new();
    RESTORED.call_once(|| {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        if ignored.unwrap_or(0) & (1 << (Signal::SIGINT as i32 - 1)) == 0 {
            return;
        }
        // The caller's thread may be inside a runtime, where another one cannot be dropped.
        let handler = thread::spawn(|| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_io().build().expect("a runtime can start");
            let _guard = runtime.enter();
            drop(signal(SignalKind::interrupt()).expect("SIGINT can be handled"));
        });
        handler.join().expect("the handler is installed");
    });
}
