//! What carries the frames of the client protocol: a WebSocket, or a streaming GET with POSTs.

use std::collections::HashMap;
use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::SinkExt as _;
use futures_util::stream::{self, StreamExt as _};
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use rolecast::internal::{Memory, Share};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::connection::Connection;
use super::session::{Input, Session};
use crate::api::clients::ClientEntry;
use crate::api::{ApiResult, no_content};
use crate::auth::guard::bearer;
use crate::frames::codec::MESSAGE_BYTES_MAX;
use crate::frames::outbox::Outbox;
use crate::http::body::{self, Body, Incoming, pieces};
use crate::http::budget::MemoryBudget;
use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::http::signal::when_woken;

pub(super) const PATH: &str = "/v1/connection";
/// Names the stream to which a POST belongs. It stands in for a token, so it is not in the URL, which proxies log.
const KEY: &str = "rolecast-connection";
/// RFC 6455, section 1.3.
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How long a client has to read why its connection ends.
const CLOSE_READ_WITHIN: Duration = Duration::from_secs(2);
/// Every WebSocket has such a buffer, and clears it for every read.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// What the sessions of a gateway share.
pub(super) struct Sessions {
    /// For open calls, and for frames that their handlers have not read.
    pub(super) budget: MemoryBudget,
    /// For POSTs, whose clients may have shown no token yet.
    post_budget: MemoryBudget,
    streams: Mutex<HashMap<HeaderValue, mpsc::Sender<Bytes>>>,
}

/// A session whose request has been answered.
pub(super) struct Opened {
    /// The token of that request, which a proxy may have added.
    token: Option<Vec<u8>>,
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
            Method::GET if parts.headers.contains_key(SEC_WEBSOCKET_KEY) => upgrade(parts)?,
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
                    outbox,
                    transport,
                })
                .await,
        );
        Ok(response)
    }

    /// Runs a session until it or its transport ends.
    pub(super) async fn serve_frames(&self, opened: Opened, entry: &ClientEntry<'_>) {
        let Opened {
            token,
            outbox,
            transport,
        } = opened;
        let session = |transport| Session {
            connection: self,
            entry,
            outbox: &outbox,
            transport,
            token,
        };
        match transport {
            Transport::WebSocket(upgrade) => {
                if let Ok(upgraded) = upgrade.await {
                    serve_websocket(session("websocket"), upgraded).await;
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
                    () = session("http").run(inputs) => {}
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
        self.streams().insert(key.clone(), posts);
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
        let session = self.streams().get(key).cloned();
        if let Some(session) = session
            && session.send(message).await.is_ok()
        {
            return Ok(no_content());
        }
        let detail = "this connection has ended, or belongs to another node: a load balancer has to pass WebSocket on, or keep each client at one node";
        Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail))
    }

    fn streams(&self) -> MutexGuard<'_, HashMap<HeaderValue, mpsc::Sender<Bytes>>> {
        // The map is well-formed at every point.
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Responding {
    fn drop(&mut self) {
        self.sessions.streams().remove(&self.key);
    }
}

/// The opening handshake of RFC 6455, section 4.2.
fn upgrade(parts: &mut Parts) -> Result<(Transport, Response<Body>), Problem> {
    let has = |name, value: &[u8]| {
        (parts.headers.get(name)).is_some_and(|own| own.as_bytes().eq_ignore_ascii_case(value))
    };
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    let Some(upgrade) =
        upgrade.filter(|_| has(UPGRADE, b"websocket") && has(SEC_WEBSOCKET_VERSION, b"13"))
    else {
        let detail = "the request does not ask for version 13 of WebSocket, probably because a proxy has dropped its Upgrade header: use plain HTTP";
        return Err(Problem::new(
            StatusCode::UPGRADE_REQUIRED,
            "no-upgrade",
            detail,
        ));
    };
    let key = [parts.headers[SEC_WEBSOCKET_KEY].as_bytes(), WEBSOCKET_GUID].concat();
    let accept = BASE64.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &key).as_ref());
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, accept);
    let response = response
        .body(body::full(""))
        .expect("the upgrade's headers are constants or Base64");
    Ok((Transport::WebSocket(upgrade), response))
}

async fn serve_websocket(session: Session<'_>, upgraded: Upgraded) {
    // The outbox has already gathered the frames, so the WebSocket needs no write buffer.
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(8 * MESSAGE_BYTES_MAX)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config));
    let (mut sink, mut messages) = socket.await.split();
    // An attempt to read clears the whole buffer, and the session's task also wakes for everything that it writes.
    let inputs = when_woken(messages.by_ref()).filter_map(|message| ready(input_of(message)));
    let outbox = session.outbox;
    let mut writing = pin!(async {
        while let Some(frames) = outbox.next().await {
            sink.send(Message::Binary(frames)).await?;
        }
        sink.close().await
    });
    tokio::select! {
        biased;
        () = session.run(inputs) => {}
        _ = &mut writing => return,
    }
    // Closing a socket with unread bytes resets it, which can destroy the last frames.
    let closing = async { writing.await.is_ok() && messages.all(|own| ready(own.is_ok())).await };
    drop(timeout(CLOSE_READ_WITHIN, closing).await);
}

fn input_of(message: Result<Message, Error>) -> Option<Input> {
    Some(match message {
        Ok(Message::Binary(frames)) => Input::Message(frames),
        Ok(Message::Text(_)) => {
            Input::Refused(Problem::malformed("frames travel in binary messages"))
        }
        Err(Error::Capacity(_)) => Input::Refused(Problem::too_large(MESSAGE_BYTES_MAX)),
        Ok(Message::Close(_)) | Err(_) => Input::Closed,
        Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => return None,
    })
}
