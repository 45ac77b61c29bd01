//! Remote control of another machine's daemon, over the mesh.
//!
//! Every daemon holds the role `rolecast:host`, and shows its programs to every member.
//! It changes them only on an order that one of its operators has signed.
//! An order contains the daemon's current challenge, so it is valid only once and only at that daemon. It also contains the digest of each file that follows it.
//!
//! This file has the messages and the operator's side; `serve` has the daemon's.

pub(crate) mod serve;

use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use rolecast::internal::{RequestExt as _, Timeout};
use rolecast::{Channel, Node, NodeId};
use serde::{Deserialize, Serialize};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use crate::control::{Action, OTHER_VERSION, Request, Response, Status};
use crate::operator::OperatorKey;

/// The role that every daemon holds.
pub const HOST_ROLE: &str = "rolecast:host";

/// The first line of a request to a daemon, in JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum RemoteRequest {
    Programs,
    Challenge,
    /// An `Order` in JSON, as it was signed; the key and the signature are empty if there is no key.
    Order {
        order: String,
        operator: String,
        signature: String,
    },
    /// The rest of the request continues the file of the sender's order. An empty rest ends the file.
    Piece,
}

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    challenge: String,
    request: Request,
    file: Option<FileHeader>,
    /// The archive of the data, which follows the file.
    archive: Option<FileHeader>,
}

/// Describes a file that follows an order.
#[derive(Debug, Serialize, Deserialize)]
struct FileHeader {
    name: String,
    bytes: u64,
    sha256: String,
    /// Its permissions.
    mode: u32,
}

/// What a daemon answers, unless it refuses.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum RemoteResponse {
    Programs(Vec<Status>),
    Challenge(String),
    /// The order's challenge has been used or has expired.
    Stale,
    /// The daemon is ready for the next piece of the file.
    More,
}

/// A client for the daemon of any machine.
#[derive(Debug)]
pub struct Remote {
    channel: Channel,
    daemon: NodeId,
}

impl Remote {
    /// The daemon that is this member of the node's mesh.
    #[must_use]
    pub fn new(node: &Node, daemon: NodeId) -> Self {
        let channel = node.channel(HOST_ROLE);
        Remote { channel, daemon }
    }

    /// Asks the daemon, and waits until a change is complete. The file of a deployment, and data that is to be copied, are on this machine, and are sent.
    ///
    /// # Errors
    /// The daemon did not answer, or the request was refused or failed.
    pub async fn ask(&self, request: &Request, key: Option<&OperatorKey>) -> Response {
        let response = match request {
            Request::Programs => {
                self.send(&RemoteRequest::Programs, &[], RESPONSE_TIMEOUT)
                    .await?
            }
            _ => self.change(request.clone(), key).await?,
        };
        match response {
            RemoteResponse::Programs(programs) => Ok(programs),
            _ => Err(OTHER_VERSION.to_owned()),
        }
    }

    /// Sends an order, and the files that it announces.
    async fn change(
        &self,
        mut request: Request,
        key: Option<&OperatorKey>,
    ) -> Result<RemoteResponse, String> {
        let (file, data) = match &mut request {
            Request::Change(_, Action::Deploy { file, .. }) => (file.take(), None),
            Request::Change(_, Action::DeployCopy { file, data }) => {
                (file.take(), Some(std::mem::take(data)))
            }
            _ => (None, None),
        };
        let mut order = Order {
            challenge: String::new(),
            request,
            file: None,
            archive: None,
        };
        let mut uploads = Vec::new();
        if let Some(path) = file {
            let mut file = open(&path)
                .await
                .map_err(|error| unreadable(&path, &error))?;
            order.file = Some(
                read_header(&path, &mut file)
                    .await
                    .map_err(|error| unreadable(&path, &error))?,
            );
            uploads.push((path, file));
        }
        if let Some(path) = data {
            let mut file = pack(path.clone())
                .await
                .map_err(|error| unreadable(&path, &error))?;
            order.archive = Some(
                read_header(&path, &mut file)
                    .await
                    .map_err(|error| unreadable(&path, &error))?,
            );
            uploads.push((path, file));
        }
        let mut response = self.order(order, key).await?;
        for (path, file) in uploads {
            response = self.send_file(&path, file).await?;
        }
        Ok(response)
    }

    async fn order(
        &self,
        mut unsigned: Order,
        key: Option<&OperatorKey>,
    ) -> Result<RemoteResponse, String> {
        for _ in 0..ORDER_ATTEMPTS {
            match self
                .send(&RemoteRequest::Challenge, &[], RESPONSE_TIMEOUT)
                .await?
            {
                RemoteResponse::Challenge(challenge) => unsigned.challenge = challenge,
                _ => return Err(OTHER_VERSION.to_owned()),
            }
            // Otherwise a daemon could relay another daemon's challenge, and obtain an order for that daemon.
            if !unsigned.challenge.starts_with(&self.daemon.to_hex()) {
                return Err("the daemon's challenge is that of another node".to_owned());
            }
            let order = serde_json::to_string(&unsigned).map_err(|error| error.to_string())?;
            let request = RemoteRequest::Order {
                operator: key
                    .map(|key| key.operator().to_string())
                    .unwrap_or_default(),
                signature: key.map(|key| key.sign(&order)).unwrap_or_default(),
                order,
            };
            match self.send(&request, &[], CHANGE_TIMEOUT).await? {
                RemoteResponse::Stale => {}
                response => return Ok(response),
            }
        }
        Err("other operators keep the daemon busy: try again".to_owned())
    }

    async fn send_file(&self, path: &Path, mut file: File) -> Result<RemoteResponse, String> {
        let unread = |error| unreadable(path, &error);
        file.rewind().await.map_err(unread)?;
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match file.read(&mut piece).await.map_err(unread)? {
                0 => return self.send(&RemoteRequest::Piece, &[], CHANGE_TIMEOUT).await,
                bytes => {
                    self.send(&RemoteRequest::Piece, &piece[..bytes], RESPONSE_TIMEOUT)
                        .await?
                }
            };
        }
    }

    async fn send(
        &self,
        request: &RemoteRequest,
        rest: &[u8],
        within: Duration,
    ) -> Result<RemoteResponse, String> {
        let mut payload = serde_json::to_vec(request).map_err(|error| error.to_string())?;
        payload.push(b'\n');
        payload.extend_from_slice(rest);
        let reply = self
            .channel
            .request(payload)
            .to(self.daemon)
            .within(Timeout::Stall(within))
            .await;
        let reply = reply.map_err(|error| format!("the daemon has not answered: {error}"))?;
        serde_json::from_slice(&reply.payload).map_err(|_| OTHER_VERSION.to_owned())?
    }
}

async fn open(path: &Path) -> io::Result<File> {
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::Error::other(
            "it is not a file; for a directory with data, use --data",
        ));
    }
    File::open(path).await
}

/// Packs a directory into an unlinked temporary tar archive.
async fn pack(directory: PathBuf) -> io::Result<File> {
    let pack = move || {
        let path = std::env::temp_dir().join(format!("rolecast-{}.tar", std::process::id()));
        let mut options = std::fs::File::options();
        let file = options
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        std::fs::remove_file(path)?;
        crate::versions::pack(&directory, io::BufWriter::new(&file))?;
        Ok(File::from_std(file))
    };
    tokio::task::spawn_blocking(pack).await?
}

async fn read_header(path: &Path, file: &mut File) -> io::Result<FileHeader> {
    file.rewind().await?;
    let mut digest = Context::new(&SHA256);
    let mut bytes = 0;
    let mut piece = vec![0; PIECE_BYTES];
    while let read @ 1.. = file.read(&mut piece).await? {
        digest.update(&piece[..read]);
        bytes += read as u64;
    }
    Ok(FileHeader {
        name: path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        bytes,
        sha256: HEXLOWER.encode(digest.finish().as_ref()),
        mode: file.metadata().await?.mode() & 0o777,
    })
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("{} cannot be deployed: {error}", path.display())
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A change takes as long as its program needs; if the daemon dies, the request fails sooner.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const ORDER_ATTEMPTS: usize = 5;
const PIECE_BYTES: usize = 256 << 10;
