//! The guardian of one of the daemon's programs, or of its check.
//!
//! It outlives the daemon, so it takes no instructions: it starts the program, copies its output to the log, and exits when no descendant is left.
//! So the processes of an instance are the descendants of its guardian, whatever they do to their group, session or environment.
//! The guardian's command line says which instance it guards, for a daemon whose state on disk is stale.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead as _, BufReader, PipeReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{self, Pid, User, geteuid, getppid};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

use super::cgroup;
use super::log::Log;
use super::tree::{self, Process, ProcessTable};
use crate::system;

/// The first argument with which this executable becomes such a guardian.
pub(super) const AS_SERVICE: &str = "--as-service";
/// Variables that the daemon may have, and its programs must not inherit.
const WITHHELD_VARIABLES: [&str; 4] = [
    "ROLECAST_SECRET",
    "ROLECAST_SECRET_FILE",
    "ROLECAST_SEED",
    "ROLECAST_DATA",
];
/// How long the rest of the output is awaited after the last descendant has ended.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of a check's output is kept.
const TAIL_BYTES: usize = 512;

/// What a guardian starts. It travels on the guardian's standard input, so that the program's variables do not apply to the guardian.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Service {
    pub(crate) command: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) user: Option<String>,
    pub(crate) directory: PathBuf,
    /// The limit of open files, if it is not the daemon's.
    pub(crate) files: Option<u64>,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Purpose {
    Program {
        log: PathBuf,
        mark: String,
        cgroups: Vec<PathBuf>,
    },
    /// The whole tree is killed when the command ends, or after this time.
    Check { within: Duration },
}

/// What a guardian writes to its standard output, one line each.
#[derive(Debug, Serialize, Deserialize)]
enum Report {
    Started(i32),
    NotStarted(String),
    Ended(ExitReport),
    /// The end of a program's output, once all of its processes have ended.
    Output(String),
}

/// How the main process has ended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExitReport {
    /// A description, such as "it ended with code 1".
    pub(crate) how: String,
    pub(crate) is_success: bool,
    /// The end of a check's output.
    pub(crate) output: String,
}

/// The daemon's end of a guardian that it has started.
#[derive(Debug)]
pub(crate) struct GuardianHandle {
    pub(crate) guardian: Process,
    reports: BufReader<PipeReader>,
}

/// The status of a guardian and its main process.
pub(crate) enum GuardianStatus {
    Running,
    /// The main process has started.
    Started(Process),
    NotStarted(String),
    MainExited(ExitReport),
    /// All processes have ended, and this is the end of their output.
    Output(String),
    /// The guardian itself has ended.
    GuardianExited,
}

impl Service {
    /// Starts the guardian with this label as its arguments. It reports later whether the program has started.
    ///
    /// The caller reaps the guardian.
    pub(crate) fn start(&self, label: &[String]) -> Result<GuardianHandle, String> {
        let spawn = || -> io::Result<_> {
            let (reports, theirs) = io::pipe()?;
            let mut command = Command::new(system::current().own_executable()?);
            command.arg0("guardian").arg(AS_SERVICE).args(label);
            for variable in WITHHELD_VARIABLES {
                command.env_remove(variable);
            }
            let mut guardian = command
                .stdin(Stdio::piped())
                .stdout(theirs)
                .stderr(Stdio::null())
                .spawn()?;
            drop(command);
            if let Some(mut input) = guardian.stdin.take() {
                input.write_all(&serde_json::to_vec(self)?)?;
            }
            Ok(GuardianHandle {
                guardian: Process::of(guardian.id().cast_signed()),
                reports: BufReader::new(reports),
            })
        };
        spawn().map_err(|error| format!("its guardian process cannot be started: {error}"))
    }
}

impl GuardianHandle {
    /// Makes [`poll_status`](Self::poll_status) non-blocking.
    pub(crate) fn set_nonblocking(&self) {
        // This cannot fail on an open pipe.
        let _ = fcntl(self.reports.get_ref(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
    }

    pub(crate) fn poll_status(&mut self) -> GuardianStatus {
        match next_report(&mut self.reports) {
            Ok(Some(Report::Started(pid))) => GuardianStatus::Started(Process::of(pid)),
            Ok(Some(Report::NotStarted(why))) => GuardianStatus::NotStarted(why),
            Ok(Some(Report::Ended(exit))) => GuardianStatus::MainExited(exit),
            Ok(Some(Report::Output(tail))) => GuardianStatus::Output(tail),
            Ok(None) => GuardianStatus::GuardianExited,
            _ => GuardianStatus::Running,
        }
    }
}

/// Each report is one write below `PIPE_BUF`, and so is atomic.
fn next_report(reports: &mut BufReader<PipeReader>) -> io::Result<Option<Report>> {
    let mut line = String::new();
    match reports.read_line(&mut line)? {
        0 => Ok(None),
        _ => Ok(Some(serde_json::from_str(&line)?)),
    }
}

/// The guardians of this user that run, each with its label.
pub(crate) fn find_all(table: &ProcessTable) -> Vec<(Process, Vec<String>)> {
    let is_own = |pid| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
        ids.and_then(|ids| ids.split_whitespace().next()) == Some(&geteuid().to_string())
    };
    let guardian = |process: Process| match &tree::command_line(process.pid)[..] {
        [_, first, label @ ..] if first == AS_SERVICE && is_own(process.pid) => {
            Some((process, label.to_vec()))
        }
        _ => None,
    };
    table
        .all()
        .filter_map(|stat| guardian(stat.process))
        .collect()
}

/// The guardian's main function.
pub(super) fn run() -> ExitCode {
    let daemon = getppid();
    let Ok(service) = serde_json::from_reader::<_, Service>(io::stdin().lock()) else {
        return ExitCode::FAILURE;
    };
    detach();
    let (main, output) = match service.spawn() {
        Ok(started) => started,
        Err(why) => {
            report(&Report::NotStarted(why));
            return ExitCode::FAILURE;
        }
    };
    report(&Report::Started(main.as_raw()));
    let (copied, tail) = mpsc::channel();
    match service.purpose {
        Purpose::Program { log, mark, .. } => {
            wake(daemon);
            std::thread::spawn(move || {
                let mut log = Log::new(log);
                // The guardian may have stopped waiting.
                let _ = copied.send(copy_with_tail(output, &mut log));
                log.close();
                drop(copied);
            });
            report(&Report::Ended(wait_for(main)));
            wake(daemon);
            // The guardian is a subreaper, so it has no child only when every descendant has ended.
            while waitpid(None, None) != Err(Errno::ECHILD) {}
            // The channel closes when the log is written.
            while let Ok(tail) = tail.recv_timeout(OUTPUT_TIMEOUT) {
                report(&Report::Output(tail));
            }
            // A daemon that has adopted the instance gets no report, and reads the cause there.
            if !cgroup::ran_out_of_memory(&mark) {
                cgroup::remove(&mark);
            }
        }
        Purpose::Check { within } => {
            std::thread::spawn(move || copied.send(copy_with_tail(output, io::sink())));
            std::thread::spawn(move || {
                std::thread::sleep(within);
                let how = format!("it took more than {within:?}");
                let output = String::new();
                report(&Report::Ended(ExitReport {
                    how,
                    is_success: false,
                    output,
                }));
                super::kill_descendants();
            });
            let mut exit = wait_for(main);
            super::kill_descendants();
            exit.output = tail.recv_timeout(OUTPUT_TIMEOUT).unwrap_or_default();
            report(&Report::Ended(exit));
        }
    }
    ExitCode::SUCCESS
}

/// Has the daemon read the reports, if it is still this process's parent.
fn wake(daemon: Pid) {
    if getppid() == daemon {
        // If this fails, the daemon notices at its next tick.
        let _ = kill(daemon, Signal::SIGCHLD);
    }
}

fn report(report: &Report) {
    let line = serde_json::to_string(report).unwrap_or_default() + "\n";
    // The daemon may have gone.
    let _ = io::stdout().write_all(line.as_bytes());
}

/// Leaves the daemon's session, and passes on neither its descriptors nor the signals that it ignores.
fn detach() {
    let _ = unistd::setsid();
    system::current().become_guardian();
    let open = fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten();
    let open: Vec<i32> = open
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for descriptor in open
        .into_iter()
        .filter(|descriptor| *descriptor > io::stderr().as_raw_fd())
    {
        // One of them belonged to the listing above, and is already closed.
        let _ = unistd::close(descriptor);
    }
    // A handler stays when its runtime is gone. It protects the guardian, and the program starts with the default.
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
    {
        let _context = runtime.enter();
        for caught in [
            Signal::SIGTERM,
            Signal::SIGINT,
            Signal::SIGHUP,
            Signal::SIGQUIT,
        ] {
            drop(signal(SignalKind::from_raw(caught as i32)));
        }
    }
}

/// Reaps children until the main process has ended.
fn wait_for(main: Pid) -> ExitReport {
    let (how, is_success) = loop {
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, code)) if pid == main => {
                break (format!("it ended with code {code}"), code == 0);
            }
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == main => {
                break (format!("it was killed by {signal}"), false);
            }
            // A real-time signal has ended a child, which `nix` cannot name.
            Err(Errno::EINVAL | Errno::ECHILD) if kill(main, None) == Err(Errno::ESRCH) => {
                break ("it was killed by a signal".to_owned(), false);
            }
            _ => {}
        }
    };
    ExitReport {
        how,
        is_success,
        output: String::new(),
    }
}

/// Copies a program's output until it ends, and returns the last of it.
fn copy_with_tail(mut output: PipeReader, mut log: impl io::Write) -> String {
    let mut tail = Vec::new();
    let mut piece = [0; 8 << 10];
    loop {
        let length = match output.read(&mut piece) {
            Ok(length @ 1..) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            _ => break,
        };
        // A full disk must not hold the program up.
        let _ = log.write_all(&piece[..length]);
        tail.extend_from_slice(&piece[..length]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    String::from_utf8_lossy(&tail).into_owned()
}

impl Service {
    /// Starts the program, and returns its id and its output.
    fn spawn(&self) -> Result<(Pid, PipeReader), String> {
        let (file, arguments) = self.command.split_first().ok_or("its command is empty")?;
        let user = self.user.as_deref().map(find_user).transpose()?;
        let mut command = Command::new(file);
        if let Some(user) = &user {
            command
                .env("HOME", &user.dir)
                .env("USER", &user.name)
                .env("LOGNAME", &user.name);
        }
        command
            .args(arguments)
            .envs(&self.env)
            .current_dir(&self.directory)
            .process_group(0);
        let other = user.filter(|user| user.uid != geteuid());
        if let Some(user) = other.as_ref().filter(|_| !geteuid().is_root()) {
            return Err(format!(
                "it cannot run as the user {}, because the daemon is not root",
                user.name
            ));
        }
        let broken = |error: io::Error| format!("{file} cannot be started: {error}");
        let (output, writer) = io::pipe().map_err(broken)?;
        // Only the owner of a pipe can open it again as /dev/stdout.
        let _ = unistd::fchown(&writer, other.as_ref().map(|user| user.uid), None);
        command
            .stdin(Stdio::null())
            .stdout(writer.try_clone().map_err(broken)?)
            .stderr(writer);
        if let Some((files, (_, hard))) = self.files.zip(getrlimit(Resource::RLIMIT_NOFILE).ok()) {
            let _ = setrlimit(Resource::RLIMIT_NOFILE, files.min(hard), hard);
        }
        let cgroups = match &self.purpose {
            Purpose::Program { cgroups, .. } => &cgroups[..],
            Purpose::Check { .. } => &[],
        };
        for cgroup in cgroups {
            // The guardian enters for a moment, so that the program is in its cgroups from its first instruction.
            cgroup::enter(cgroup);
        }
        let child = as_user(other.as_ref(), || {
            command.spawn().map_err(|error| self.explain(file, &error))
        });
        for cgroup in cgroups {
            cgroup::leave(cgroup);
        }
        Ok((Pid::from_raw(child?.id().cast_signed()), output))
    }

    /// Why a file could not be started.
    fn explain(&self, file: &str, error: &io::Error) -> String {
        let directory = self.directory.display();
        let is_here = self.directory.join(file).is_file();
        let path = self
            .env
            .get("PATH")
            .cloned()
            .or_else(|| std::env::var("PATH").ok());
        let is_in_path = || {
            std::env::split_paths(&path.unwrap_or_default())
                .any(|dir| self.directory.join(dir).join(file).is_file())
        };
        let exists = if file.contains('/') {
            is_here
        } else {
            is_in_path()
        };
        if let Err(error) = std::env::set_current_dir(&self.directory) {
            return format!("its directory {directory} cannot be entered: {error}");
        }
        match error.kind() {
            io::ErrorKind::NotFound if exists => format!(
                "{file} cannot be started, because the interpreter in its first line does not exist; check also for Windows (CRLF) line endings"
            ),
            io::ErrorKind::NotFound if file.contains('/') => format!("{file} does not exist"),
            io::ErrorKind::NotFound if is_here => format!(
                "{file} is looked up in PATH, and is not there: for the file in {directory}, write \"./{file}\""
            ),
            io::ErrorKind::NotFound if file.contains(' ') => format!(
                "there is no program `{file}`: write the file and each argument as a separate string, or use [\"sh\", \"-c\", \"..\"]"
            ),
            io::ErrorKind::NotFound => match self.env.get("PATH") {
                Some(path) => format!("{file} is not in the PATH that `env` sets, {path}"),
                None => format!("{file} is not in the daemon's PATH"),
            },
            io::ErrorKind::PermissionDenied => format!(
                "{file} is not executable for its user (`chmod +x` makes it so), or that user may not enter a directory above it"
            ),
            _ => format!("{file} cannot be started: {error}"),
        }
    }
}

/// Runs `spawn` as another user with all its groups, and becomes root again.
///
/// `Command::uid` would drop the supplementary groups. The saved id stays root only until the child executes its file.
fn as_user<T>(user: Option<&User>, spawn: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let Some(user) = user else {
        return spawn();
    };
    system::current()
        .become_user(user)
        .map_err(|error| format!("it cannot run as the user {}: {error}", user.name))?;
    let spawned = spawn();
    system::current().become_root();
    spawned
}

/// Finds a user by name or number.
pub(crate) fn find_user(name: &str) -> Result<User, String> {
    let by_number = || User::from_uid(unistd::Uid::from_raw(name.parse().ok()?)).ok()?;
    let user = User::from_name(name).ok().flatten().or_else(by_number);
    user.ok_or_else(|| format!("there is no user {name} on this machine"))
}
