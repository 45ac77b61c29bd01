//! The control protocol between commands such as `rolecast programs` and the daemon of their machine.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rolecast::NodeId;
use rolecast_transport::attach::{ToDaemon, ToProcess, read_line};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// A request to the daemon. One that changes something is answered when the change is complete or has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// The state of all programs.
    Programs,
    /// Reads the configuration again.
    Reload,
    /// Changes the program with this name.
    Change(String, Action),
    /// Starts every program.
    StartAll,
    /// Stops every program, each before those that it starts `after`.
    StopAll,
}

/// What a command sends to its daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Request(Request),
    Question(Question),
}

/// A question to the daemon, which changes nothing. The function of the same name asks it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    LastReload,
    FailedNodes,
    Findings,
    HttpPlaces,
}

/// What the last reload has done besides changing programs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LastReload {
    /// What it has applied besides the configuration: `tokens`, `certificate`.
    pub applied: Vec<String>,
    /// The keys of the configuration that differed from those with which the daemon runs.
    pub restart_keys: Vec<String>,
}

/// Where a client can reach the daemon's mesh over HTTP.
#[derive(Debug, Serialize, Deserialize)]
pub struct HttpPlaces {
    /// The URLs at which the daemon serves HTTP.
    pub urls: Vec<String>,
    /// The IP addresses and host names of the mesh's other machines.
    pub machines: BTreeSet<String>,
}

/// What is done to one program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Starts it after it was stopped.
    Start,
    /// Stops it until it is started.
    Stop,
    /// Replaces its instances with new ones of the same version.
    Restart,
    /// Replaces its instances with those of a new version.
    Deploy {
        /// The file that replaces the command's executable.
        file: Option<PathBuf>,
        /// The directory with the data.
        data: Option<PathBuf>,
    },
    /// Replaces its instances with those of a new version, which gets a copy of the data.
    DeployCopy {
        /// The file that replaces the command's executable.
        file: Option<PathBuf>,
        /// The directory with the data, or a tar archive of it.
        data: PathBuf,
    },
    /// Rolls back to the previous good version.
    Revert,
}

/// The programs that a request concerned, or an error message.
pub type Response = Result<Vec<Status>, String>;

/// The status of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The program's name.
    pub program: String,
    /// The state of all instances together.
    pub state: State,
    /// How many instances should run.
    pub instances: u32,
    /// How many are ready.
    pub ready: u32,
    /// The version; 1 is the command as configured.
    pub version: u32,
    /// Since when the program is in this state, in milliseconds since 1970.
    pub since_ms: u64,
    /// How many instances have failed since the daemon started.
    pub restarts: u64,
    /// The last failure.
    pub last_exit: Option<Exit>,
    /// The configured roles.
    pub roles: Vec<String>,
    /// The running processes.
    pub processes: Vec<ProcessStatus>,
    /// The file with the output of each instance.
    pub logs: Vec<PathBuf>,
    /// Why `memory-max` or `cpu-max` does not apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_problem: Option<String>,
    /// Why its state is not on disk, while writes fail or one hangs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_problem: Option<String>,
}

/// The state of a program or of one of its processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// A program that it needs is not ready.
    Waiting,
    /// It runs and is not ready.
    Starting,
    /// It holds its roles and answers its check.
    Ready,
    /// Its instances are being replaced.
    Replacing,
    /// It has failed, and restarts after a back-off.
    Failing,
    /// It was told to stop.
    Stopping,
    /// It starts when a message is sent to one of its roles.
    Idle,
    /// It stays off until it is started.
    Stopped,
}

/// The status of one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessStatus {
    /// The number of the instance, from 1.
    pub instance: u32,
    /// The id of the process and of its group.
    pub pid: i32,
    /// Starting, ready or stopping.
    pub state: State,
    /// The version that it runs.
    pub version: u32,
    /// When it was started, in milliseconds since 1970.
    pub since_ms: u64,
    /// What it uses with its descendants; only in the answer to [`Request::Programs`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
}

/// What an instance uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The sum of its processes' resident memory, which counts shared pages repeatedly.
    pub memory_bytes: u64,
    /// Its CPU time since it started.
    pub cpu_ms: u64,
}

/// How an instance failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// What happened.
    pub reason: String,
    /// The last lines that it printed.
    pub output: String,
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
}

impl std::fmt::Display for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (name, verb) = match self {
            Request::Programs => return f.write_str("list the programs"),
            Request::Reload => return f.write_str("reload"),
            Request::StartAll => return f.write_str("start all programs"),
            Request::StopAll => return f.write_str("stop all programs"),
            Request::Change(name, Action::Start) => (name, "start"),
            Request::Change(name, Action::Stop) => (name, "stop"),
            Request::Change(name, Action::Restart) => (name, "restart"),
            Request::Change(name, Action::Deploy { .. } | Action::DeployCopy { .. }) => {
                (name, "deploy")
            }
            Request::Change(name, Action::Revert) => (name, "revert"),
        };
        write!(f, "{verb} {name:.80}")
    }
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Node.js ends the report of a crash with its version.
        match (self.output.lines()).rfind(|line| !line.starts_with("Node.js v")) {
            Some(line) => write!(f, "{}; its last line was: {line}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// Asks the daemon at this socket.
///
/// # Errors
/// The daemon cannot be reached, or the request failed.
pub async fn ask(socket: &Path, request: &Request) -> Response {
    // A change has no time limit, so it is sent only to a daemon that has just answered.
    let listing = exchange(socket, Message::Request(Request::Programs));
    let programs = timeout(RESPONSE_TIMEOUT, listing).await;
    let programs = programs.map_err(|_| {
        format!(
            "the daemon at {} has not answered for {} s, and nothing was changed: check whether its process is suspended or its machine is overloaded",
            socket.display(),
            RESPONSE_TIMEOUT.as_secs()
        )
    })?;
    match request {
        Request::Programs => programs,
        change => exchange(socket, Message::Request(change.clone())).await,
    }
}

/// Asks the daemon at this socket what its last reload has done.
///
/// # Errors
/// The daemon cannot be reached.
pub async fn last_reload(socket: &Path) -> Result<LastReload, String> {
    inquire(socket, Question::LastReload).await
}

/// Asks the daemon at this socket which nodes were declared failed and are not back.
///
/// # Errors
/// The daemon cannot be reached.
pub async fn failed_nodes(socket: &Path) -> Result<Vec<(NodeId, SocketAddr)>, String> {
    inquire(socket, Question::FailedNodes).await
}

/// Asks the daemon at this socket for the gateway's report of what is wrong in the mesh and on this machine.
///
/// # Errors
/// The daemon cannot be reached, or the report is not a `T`.
pub async fn findings<T: DeserializeOwned>(socket: &Path) -> Result<T, String> {
    inquire(socket, Question::Findings).await
}

/// Asks the daemon at this socket where its mesh serves HTTP.
///
/// # Errors
/// The daemon cannot be reached.
pub async fn http_places(socket: &Path) -> Result<HttpPlaces, String> {
    inquire(socket, Question::HttpPlaces).await
}

async fn inquire<T: DeserializeOwned>(socket: &Path, question: Question) -> Result<T, String> {
    let answer = timeout(
        RESPONSE_TIMEOUT,
        exchange(socket, Message::Question(question)),
    )
    .await;
    answer.map_err(|_| format!("the daemon at {} does not answer", socket.display()))?
}

async fn exchange<T: DeserializeOwned>(socket: &Path, message: Message) -> Result<T, String> {
    let stream = UnixStream::connect(socket).await.map_err(|error| {
        let socket = socket.display();
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => format!(
                "no daemon runs at {socket}: start `rolecast node --config FILE`, or name that file here with --config"
            ),
            _ => format!("the daemon at {socket} cannot be reached: {error}"),
        }
    })?;
    let json = serde_json::to_string(&message).map_err(|error| error.to_string())?;
    let mut stream = BufReader::new(stream);
    // A daemon that refuses sends its reason and closes, so read the response even if the write fails.
    let _ = stream
        .write_all(ToDaemon::Control(json).encode().as_bytes())
        .await;
    let line = read_line(&mut stream, &mut Vec::new(), RESPONSE_BYTES_MAX).await;
    match line.ok().flatten().as_deref().and_then(ToProcess::decode) {
        Some(ToProcess::Control(json)) => serde_json::from_str(&json)
            .map_err(|_| OTHER_VERSION.to_owned())?,
        Some(ToProcess::Refused(why)) => Err(why),
        _ => Err("the daemon ended before it answered; `rolecast programs` shows how far it came when it is back".to_owned()),
    }
}

/// The error for a message that cannot be decoded, at either end.
pub(crate) const OTHER_VERSION: &str = "the daemon is of another version than this command: restart the daemon after an upgrade, or use the command of its release";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 20;
