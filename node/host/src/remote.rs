//! Asking the daemon of another machine, over the mesh.
//!
//! Every daemon holds the role `rolecast:host`, and shows its programs to every member.
//! It changes them only on an order that one of its operators has signed.
//! An order contains the daemon's present challenge, so it is valid once and at that daemon alone, and the digest of a file that follows it.
//!
//! This file has the messages and the operator's side; `serve` has the daemon's.

pub(crate) mod serve;

use std::io;
use std::path::Path;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use rolecast::{Channel, Node, NodeId};
use serde::{Deserialize, Serialize};
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;

use crate::control::{Action, Answer, Request, Status};
use crate::operator::OperatorKey;

/// The role that every daemon holds.
pub const HOST_ROLE: &str = "rolecast:host";

/// The first line of a request to a daemon, in JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Asked {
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
    file: Option<Announced>,
}

/// A file that follows an order.
#[derive(Debug, Serialize, Deserialize)]
struct Announced {
    name: String,
    bytes: u64,
    sha256: String,
}

/// What a daemon answers, unless it refuses.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Said {
    Programs(Vec<Status>),
    Challenge(String),
    /// The order's challenge has been used or has expired.
    Stale,
    /// The next piece of the file may come.
    More,
}

/// The daemon of some machine.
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

    /// Asks the daemon, and waits until a change is complete. The file of a deployment is on this machine, and is sent.
    ///
    /// # Errors
    /// Why there is no answer, or why the request was refused or failed, as a sentence.
    pub async fn ask(&self, request: &Request, key: Option<&OperatorKey>) -> Answer {
        let said = match request {
            Request::Programs => self.send(&Asked::Programs, &[], ANSWER_WITHIN).await?,
            Request::Change(
                name,
                Action::Deploy {
                    file: Some(file),
                    data,
                },
            ) => {
                let (data, unread) = (data.clone(), |error| unreadable(file, &error));
                let request = Request::Change(name.clone(), Action::Deploy { file: None, data });
                let announced = announce(file).await.map_err(unread)?;
                self.order(request, Some(announced), key).await?;
                self.send_file(file).await?
            }
            _ => self.order(request.clone(), None, key).await?,
        };
        match said {
            Said::Programs(programs) => Ok(programs),
            _ => Err(OTHER_VERSION.to_owned()),
        }
    }

    async fn order(
        &self,
        request: Request,
        file: Option<Announced>,
        key: Option<&OperatorKey>,
    ) -> Result<Said, String> {
        let challenge = String::new();
        let mut unsigned = Order {
            challenge,
            request,
            file,
        };
        for _ in 0..ORDER_TRIES {
            match self.send(&Asked::Challenge, &[], ANSWER_WITHIN).await? {
                Said::Challenge(challenge) => unsigned.challenge = challenge,
                _ => return Err(OTHER_VERSION.to_owned()),
            }
            // A daemon that handed on another one's challenge would get an order for that one.
            if !unsigned.challenge.starts_with(&self.daemon.to_hex()) {
                return Err("the daemon's challenge is that of another node".to_owned());
            }
            let order = serde_json::to_string(&unsigned).map_err(|error| error.to_string())?;
            let asked = Asked::Order {
                operator: key
                    .map(|key| key.operator().to_string())
                    .unwrap_or_default(),
                signature: key.map(|key| key.sign(&order)).unwrap_or_default(),
                order,
            };
            match self.send(&asked, &[], CHANGE_WITHIN).await? {
                Said::Stale => {}
                said => return Ok(said),
            }
        }
        Err("other operators keep the daemon busy: try again".to_owned())
    }

    async fn send_file(&self, path: &Path) -> Result<Said, String> {
        let unread = |error| unreadable(path, &error);
        let mut file = File::open(path).await.map_err(unread)?;
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match file.read(&mut piece).await.map_err(unread)? {
                0 => return self.send(&Asked::Piece, &[], CHANGE_WITHIN).await,
                bytes => {
                    self.send(&Asked::Piece, &piece[..bytes], ANSWER_WITHIN)
                        .await?
                }
            };
        }
    }

    async fn send(&self, asked: &Asked, rest: &[u8], within: Duration) -> Result<Said, String> {
        let mut payload = serde_json::to_vec(asked).map_err(|error| error.to_string())?;
        payload.push(b'\n');
        payload.extend_from_slice(rest);
        let reply = self
            .channel
            .request(payload)
            .to(self.daemon)
            .timeout(within)
            .await;
        let reply = reply.map_err(|error| format!("the daemon has not answered: {error}"))?;
        serde_json::from_slice(&reply.payload).map_err(|_| OTHER_VERSION.to_owned())?
    }
}

async fn announce(path: &Path) -> io::Result<Announced> {
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::Error::other(
            "it is no file; for a directory with data, use --data",
        ));
    }
    let mut file = File::open(path).await?;
    let (mut digest, mut bytes, mut piece) = (Context::new(&SHA256), 0, vec![0; PIECE_BYTES]);
    while let read @ 1.. = file.read(&mut piece).await? {
        digest.update(&piece[..read]);
        bytes += read as u64;
    }
    Ok(Announced {
        name: path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        bytes,
        sha256: HEXLOWER.encode(digest.finish().as_ref()),
    })
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("{} cannot be deployed: {error}", path.display())
}

const OTHER_VERSION: &str = "the daemon is of another version than this command";
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// A change takes as long as its program needs; a daemon's death ends the wait before.
const CHANGE_WITHIN: Duration = Duration::from_secs(24 * 3_600);
const ORDER_TRIES: usize = 5;
const PIECE_BYTES: usize = 256 << 10;
