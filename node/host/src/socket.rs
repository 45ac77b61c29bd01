//! The daemon's Unix socket, for processes that attach and for control commands.
//!
//! Any user can connect; the daemon authorizes the peer credentials that the kernel reports.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rolecast::internal::check_directory;
use rolecast_transport::attach::{ToDaemon, ToProcess, read_line};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::daemon::Input;
use crate::store::create_public;

/// The process at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) connection: u64,
    pub(crate) uid: u32,
    pub(crate) pid: i32,
    /// Set if it is a node that this process runs for that instance.
    pub(crate) acts_for: Option<String>,
    pub(crate) to_process: mpsc::Sender<ToProcess>,
}

/// Binds the socket, replacing a stale one.
pub(crate) async fn bind(path: &Path) -> Result<UnixListener, String> {
    let shown = path.display();
    // A socket's file outlives its daemon, so only a connection tells whether it is stale.
    if UnixStream::connect(path).await.is_ok() {
        return Err(format!(
            "another daemon runs at {shown}: stop it, or name another socket with `attach`"
        ));
    }
    let owned = path.to_owned();
    let bind = move || {
        if is_socket(&owned) {
            fs::remove_file(&owned)?;
        }
        owned.parent().map_or(Ok(()), create_public)?;
        let listener = net::UnixListener::bind(&owned)?;
        fs::set_permissions(&owned, Permissions::from_mode(0o666))?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener)
    };
    let bound = spawn_blocking(bind)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    bound.map_err(|error| unusable(path, &error))
}

/// Fails as [`bind`] would, unless that is for another daemon. It blocks, and changes nothing.
pub(crate) fn check(path: &Path) -> Result<(), String> {
    let check = || {
        net::SocketAddr::from_pathname(path)?;
        if fs::symlink_metadata(path).is_ok() && !is_socket(path) {
            return Err(io::Error::other("a file of another kind is there"));
        }
        std::path::absolute(path)?
            .parent()
            .map_or(Ok(()), check_directory)
    };
    check().map_err(|error| unusable(path, &error))
}

fn is_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
}

fn unusable(path: &Path, error: &io::Error) -> String {
    let shown = path.display();
    format!("the socket {shown} cannot be made: {error}; name another one with `attach`")
}

/// Serves the daemon's socket for ever, and recreates it if it is deleted, as cleaners of `/tmp` and `/run` do.
pub(crate) async fn serve_and_rebind(
    mut listener: UnixListener,
    path: PathBuf,
    inputs: mpsc::Sender<Input>,
) {
    loop {
        let replaced = async {
            loop {
                sleep(REBIND_INTERVAL).await;
                if tokio::fs::metadata(&path).await.is_err()
                    && let Ok(listener) = bind(&path).await
                {
                    return listener;
                }
            }
        };
        listener = tokio::select! {
            never = serve(listener, inputs.clone(), None) => match never {},
            listener = replaced => listener,
        };
    }
}

/// Serves connections for ever. A socket that `acts_for` an instance is for this process alone.
pub(crate) async fn serve(
    listener: UnixListener,
    inputs: mpsc::Sender<Input>,
    acts_for: Option<String>,
) -> Infallible {
    static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
    // A connection holds a reference to its process's and its user's entry, which thus count the connections.
    let mut by_process: BTreeMap<i32, Arc<()>> = BTreeMap::new();
    let mut by_user: BTreeMap<u32, Arc<()>> = BTreeMap::new();
    loop {
        let connection = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let Ok((stream, _)) = listener.accept().await else {
            // Most likely there are no file descriptors left.
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // macOS does not tell who a client was that has gone.
        let Ok(credentials) = stream.peer_cred() else {
            continue;
        };
        by_process.retain(|_, count| Arc::strong_count(count) > 1);
        by_user.retain(|_, count| Arc::strong_count(count) > 1);
        // A process in another PID namespace has no id here, and only its user's limit applies.
        let uid = credentials.uid();
        let pid = credentials.pid().unwrap_or(0);
        if acts_for.is_some() && pid != std::process::id().cast_signed() {
            continue;
        }
        let counts = [
            by_process.entry(pid).or_default().clone(),
            by_user.entry(uid).or_default().clone(),
        ];
        // One reference is the map's own.
        let [of_process, of_user] = counts.each_ref().map(|count| Arc::strong_count(count) - 1);
        if pid != 0 && of_process > CONNECTIONS_PER_PROCESS_MAX
            || of_user > CONNECTIONS_PER_USER_MAX
        {
            let refusal = ToProcess::Refused(
                "this process or its user has too many connections to the daemon".to_owned(),
            );
            // One write that cannot block is all that a refused client gets, so it cannot hold up this loop.
            let _ = stream
                .into_std()
                .map(|stream| io::Write::write(&mut &stream, refusal.encode().as_bytes()));
            continue;
        }
        let (to_process, outbox) = mpsc::channel(OUTBOX_MAX);
        let peer = Peer {
            connection,
            uid,
            pid,
            acts_for: acts_for.clone(),
            to_process,
        };
        let inputs = inputs.clone();
        tokio::spawn(async move {
            let ended = serve_connection(stream, peer, outbox, &inputs).await;
            let by_peer = ended.is_err_and(|error| {
                use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
                matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
            });
            let _ = inputs
                .send(Input::Disconnected {
                    connection,
                    by_peer,
                })
                .await;
            drop(counts);
        });
    }
}

/// Passes messages between a connection and the daemon, until either ends it.
async fn serve_connection(
    stream: UnixStream,
    peer: Peer,
    mut outbox: mpsc::Receiver<ToProcess>,
    inputs: &mpsc::Sender<Input>,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = Vec::new();
    inputs
        .send(Input::Connected(peer.clone()))
        .await
        .map_err(io::Error::other)?;
    let mut has_sent = false;
    let mut first_message_timeout = std::pin::pin!(sleep(IO_TIMEOUT));
    loop {
        tokio::select! {
            biased;
            Some(message) = outbox.recv() => {
                timeout(IO_TIMEOUT, stream.write_all(message.encode().as_bytes())).await??;
                // A refusal, or the answer to a command, is the last message of its connection.
                if matches!(message, ToProcess::Refused(_) | ToProcess::Control(_)) {
                    return Ok(());
                }
            }
            () = &mut first_message_timeout, if !has_sent => return Ok(()),
            read = read_line(&mut stream, &mut line, LINE_BYTES_MAX) => {
                let read = read?.ok_or(io::ErrorKind::UnexpectedEof)?;
                let input = match ToDaemon::decode(&read) {
                    Ok(message) => {
                        has_sent |= !matches!(message, ToDaemon::Claims(_));
                        Input::Message(peer.clone(), message)
                    }
                    Err(why) => Input::Unreadable(peer.clone(), why),
                };
                inputs.send(input).await.map_err(io::Error::other)?;
            }
        }
    }
}

const CONNECTIONS_PER_PROCESS_MAX: usize = 32;
const CONNECTIONS_PER_USER_MAX: usize = 768;
const OUTBOX_MAX: usize = 8;
const LINE_BYTES_MAX: usize = 64 << 10;
/// A peer that sends no first message, or reads nothing, for this long is disconnected.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the socket is looked for. Each look wakes an idle daemon.
const REBIND_INTERVAL: Duration = Duration::from_secs(3);
