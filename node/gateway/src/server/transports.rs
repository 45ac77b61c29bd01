//! What carries the frames of the client protocol: a WebSocket, or a streaming GET with POSTs.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Response, StatusCode};
use rolecast::internal::{Memory, Mutex, Share};
use tokio::sync::{mpsc, oneshot, watch};

use super::connection::Connection;
use super::session::{Input, Session};
use super::websocket::{self, WebSocket};
use crate::api::clients::ClientEntry;
use crate::api::{ApiResult, no_content};
use crate::auth::guard::{bearer, is_forwarded};
use crate::frames::codec::MESSAGE_BYTES_MAX;
use crate::frames::outbox::Outbox;
use crate::http::body::{self, Body, Incoming, pieces};
use crate::http::budget::MemoryBudget;
use crate::http::ids::next_id;
use crate::http::problem::Problem;

pub(super) const PATH: &str = "/v1/connection";
/// Names the stream to which a POST belongs. It stands in for a token, so it is not in the URL, which proxies log.
const KEY: &str = "rolecast-connection";

/// What the sessions of a gateway share.
pub(super) struct Sessions {
    /// For open calls, and for frames that their handlers have not read.
    pub(super) budget: MemoryBudget,
    /// For POSTs, whose clients may have shown no token yet.
    post_budget: MemoryBudget,
    streams: Mutex<HashMap<HeaderValue, mpsc::Sender<Bytes>>>,
    /// Tells the WebSockets that the process is about to exit. Each has a receiver.
    pub(super) is_exiting: watch::Sender<bool>,
}

/// A session whose request has been answered.
pub(super) struct Opened {
    /// The token of that request, which a proxy may have added.
    token: Option<Vec<u8>>,
    is_forwarded: bool,
    outbox: Arc<Outbox>,
    transport: Transport,
}

enum Transport {
    WebSocket(OnUpgrade),
    Http {
        messages: mpsc::Receiver<Bytes>,
        /// Closes with the response.
        ended: oneshot::Receiver<()>,
    },
}

/// Lives as long as the body of a session's response.
struct Responding {
    outbox: Arc<Outbox>,
    sessions: Arc<Sessions>,
    key: HeaderValue,
    _ended: oneshot::Sender<()>,
}

impl Connection {
    /// Answers a request for [`PATH`]. The first frame has the token.
    pub(super) async fn carry_frames(
        &self,
        parts: &mut Parts,
        body: Incoming,
        opening: mpsc::Sender<Opened>,
    ) -> ApiResult {
        self.guard.check_origin(&parts.headers)?;
        // A proxy may reuse a connection whose last request had a visitor's token. That token's expiry must not close it.
        self.expires_at.send_replace(None);
        let outbox = Arc::new(Outbox::new());
        let (transport, response) = match parts.method {
            Method::GET if websocket::is_requested(&parts.headers) => {
                match websocket::handshake(parts) {
                    (Some(upgrade), response) => (Transport::WebSocket(upgrade), response),
                    (None, refusal) => return Ok(refusal),
                }
            }
            Method::GET => self.sessions.stream(&outbox),
            Method::POST => {
                let (message, _permit) =
                    body::read(body, MESSAGE_BYTES_MAX, &self.sessions.post_budget).await?;
                let missing = || {
                    Problem::malformed(
                        "GET this path first, and pass its header Rolecast-Connection",
                    )
                };
                let key = parts.headers.get(KEY).ok_or_else(missing)?;
                return self.sessions.post(key, message).await;
            }
            _ => return Err(Problem::method("GET, POST")),
        };
        let token = bearer(&parts.headers).map(<[u8]>::to_vec);
        // The receiver lives as long as this connection.
        drop(
            opening
                .send(Opened {
                    token,
                    is_forwarded: is_forwarded(&parts.headers),
                    outbox,
                    transport,
                })
                .await,
        );
        Ok(response)
    }

    /// Runs a session until it or its transport ends. The caller closes the `websocket`, also if it cancels this.
    pub(super) async fn serve_frames(
        &self,
        opened: Opened,
        entry: &ClientEntry<'_>,
        websocket: &mut Option<WebSocket>,
    ) {
        let Opened {
            token,
            is_forwarded,
            outbox,
            transport,
        } = opened;
        let session = |transport| Session {
            connection: self,
            entry,
            outbox: &outbox,
            transport,
            token,
            is_forwarded,
        };
        match transport {
            Transport::WebSocket(upgrade) => {
                if let Ok(upgraded) = upgrade.await {
                    let is_exiting = self.sessions.is_exiting.subscribe();
                    let opened = WebSocket::new(upgraded, Arc::clone(&outbox), is_exiting).await;
                    websocket.insert(opened).carry(session("websocket")).await;
                }
            }
            Transport::Http {
                mut messages,
                ended,
            } => {
                let inputs = stream::poll_fn(|cx| messages.poll_recv(cx)).map(Input::Message);
                tokio::select! {
                    biased;
                    // Hyper drops the response's body when the client disconnects.
                    _ = ended => {}
                    _ = session("http").run(inputs) => {}
                }
            }
        }
        entry.end_program();
    }
}

impl Sessions {
    pub(super) fn new(memory: &Memory) -> Self {
        Sessions {
            budget: MemoryBudget::with_reserve(memory, Share::Calls),
            post_budget: MemoryBudget::new(memory, Share::Posts),
            streams: Mutex::default(),
            is_exiting: watch::Sender::new(false),
        }
    }

    /// Begins a session over HTTP, which gets its messages from later POSTs.
    fn stream(self: &Arc<Self>, outbox: &Arc<Outbox>) -> (Transport, Response<Body>) {
        let (posts, messages) = mpsc::channel(1);
        // The key stands in for a token, and one id has only 52 random bits.
        let key = format!("{:x}{:x}{:x}", next_id(), next_id(), next_id());
        let key = HeaderValue::try_from(key).expect("hex digits are valid in a header");
        let response = Response::builder()
            .header(KEY, key.clone())
            .header(CONTENT_TYPE, "application/vnd.rolecast.frames")
            .header(CACHE_CONTROL, "no-store, no-transform")
            .header("x-accel-buffering", "no");
        self.streams.lock().insert(key.clone(), posts);
        // Proxies hold the headers back until the body begins.
        outbox.push_heartbeat();
        let (ending, ended) = oneshot::channel();
        let responding = Responding {
            outbox: Arc::clone(outbox),
            sessions: Arc::clone(self),
            key,
            _ended: ending,
        };
        let frames = stream::unfold(responding, |own| async {
            Some((Ok(own.outbox.next().await?), own))
        });
        let response = response
            .body(pieces(frames))
            .expect("the stream's headers are constants or hex digits");
        (Transport::Http { messages, ended }, response)
    }

    async fn post(&self, key: &HeaderValue, message: Bytes) -> ApiResult {
        let session = self.streams.lock().get(key).cloned();
        if let Some(session) = session
            && session.send(message).await.is_ok()
        {
            return Ok(no_content());
        }
        let detail = "this connection has ended, or belongs to another node: a load balancer has to pass WebSocket on, or keep each client at one node";
        Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail))
    }
}

impl Drop for Responding {
    fn drop(&mut self) {
        self.sessions.streams.lock().remove(&self.key);
    }
}
