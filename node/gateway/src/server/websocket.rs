//! A session's WebSocket: the opening handshake, the messages, and the closing handshake of RFC 6455.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use data_encoding::BASE64;
use futures_util::SinkExt as _;
use futures_util::stream::{SplitSink, SplitStream, StreamExt as _};
use hyper::header::{
    CONNECTION, HOST, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::session::{Input, Session};
use crate::frames::codec::MESSAGE_BYTES_MAX;
use crate::frames::outbox::Outbox;
use crate::http::body::{self, Body};
use crate::http::problem::Problem;
use crate::http::signal::when_woken;

/// Section 1.3.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const VERSION: &str = "13";
/// How long a client has to read why its connection ends.
const CLOSE_READ_WITHIN: Duration = Duration::from_secs(2);
/// Every WebSocket has such a buffer, and clears it for every read.
const READ_BUFFER_BYTES: usize = 16 << 10;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// An open WebSocket. It outlives its session, so that it is closed properly however that ends.
pub(super) struct WebSocket {
    sink: SplitSink<Socket, Message>,
    messages: SplitStream<Socket>,
    outbox: Arc<Outbox>,
    /// Becomes true when the process is about to exit, which waits until all receivers are dropped.
    is_exiting: watch::Receiver<bool>,
    /// Why the session has ended; `None` if it was cancelled, which happens when its token is withdrawn.
    ending: Option<CloseFrame>,
}

/// Whether a request is meant as an opening handshake, even if a proxy has dropped a part of it.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    headers.contains_key(SEC_WEBSOCKET_KEY) || lists(headers, UPGRADE, "websocket")
}

/// Answers an opening handshake (section 4.2). Without an [`OnUpgrade`], the response is a refusal.
pub(super) fn handshake(parts: &mut Parts) -> (Option<OnUpgrade>, Response<Body>) {
    // Hyper offers no upgrade to HTTP/1.0.
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    let headers = &parts.headers;
    if upgrade.is_none()
        || !lists(headers, UPGRADE, "websocket")
        || !lists(headers, CONNECTION, "upgrade")
    {
        let detail = "the request does not ask for an upgrade to WebSocket, probably because a proxy has dropped its Upgrade or Connection header: use plain HTTP";
        return (None, upgrade_required(detail));
    }
    if single(headers, SEC_WEBSOCKET_VERSION) != Some(VERSION.as_bytes()) {
        let detail = "the request does not ask for version 13 of WebSocket";
        return (None, upgrade_required(detail));
    }
    let key = single(headers, SEC_WEBSOCKET_KEY).filter(|key| is_key(key));
    let Some(key) = key.filter(|_| headers.contains_key(HOST)) else {
        let detail =
            "a WebSocket handshake needs a Host, and one Sec-WebSocket-Key with 16 bytes in Base64";
        return (None, Problem::malformed(detail).response());
    };
    let accept = BASE64.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, GUID].concat()).as_ref());
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, accept)
        .body(body::full(""))
        .expect("the upgrade's headers are constants or Base64");
    (upgrade, response)
}

impl WebSocket {
    pub(super) async fn new(
        upgraded: Upgraded,
        outbox: Arc<Outbox>,
        is_exiting: watch::Receiver<bool>,
    ) -> Self {
        // The outbox has already gathered the frames, so the WebSocket needs no write buffer.
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(8 * MESSAGE_BYTES_MAX)
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX));
        let socket = Socket::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config));
        let (sink, messages) = socket.await.split();
        WebSocket {
            sink,
            messages,
            outbox,
            is_exiting,
            ending: None,
        }
    }

    /// Carries a session until it ends. Cancel safe.
    pub(super) async fn carry(&mut self, session: Session<'_>) {
        let violation = OnceLock::new();
        // An attempt to read clears the whole buffer, and the session's task also wakes for everything that it writes.
        let inputs = when_woken(self.messages.by_ref())
            .filter_map(|message| ready(input_of(message, &violation)));
        let problem = tokio::select! {
            biased;
            ended = session.run(inputs) => ended.err(),
            _ = write(&mut self.sink, &self.outbox) => None,
            _ = self.is_exiting.changed() => None,
        };
        // If the client has closed first, the library echoes the client's code instead.
        let code = match (violation.get(), &problem) {
            (Some(code), _) => *code,
            (None, Some(problem)) if problem.status().is_server_error() => CloseCode::Again,
            (None, Some(_)) => CloseCode::Policy,
            (None, None) => CloseCode::Away,
        };
        let reason = problem.as_ref().map_or("", Problem::name).into();
        self.ending = Some(CloseFrame { code, reason });
    }

    /// Sends the last frames, and does the closing handshake (sections 5.5.1 and 7.1).
    pub(super) async fn close(self) {
        let WebSocket {
            mut sink,
            mut messages,
            outbox,
            is_exiting: _delays_exit,
            ending,
        } = self;
        outbox.close();
        // A write fails if the client has closed first. Its close frame still needs the answer that the next read sends.
        let closing = async {
            if ending.is_some() {
                drop(write(&mut sink, &outbox).await);
            }
            let frame = ending.unwrap_or_else(|| CloseFrame {
                code: CloseCode::Policy,
                reason: "unauthorized".into(),
            });
            drop(sink.send(Message::Close(Some(frame))).await);
            while let Some(Ok(_)) = messages.next().await {}
            let mut socket = sink.reunite(messages).expect("they are halves of one");
            let stream = socket.get_mut();
            stream.shutdown().await?;
            // Closing a socket with unread bytes resets it, which can destroy the last frames.
            tokio::io::copy(stream, &mut tokio::io::sink()).await
        };
        drop(timeout(CLOSE_READ_WITHIN, closing).await);
    }
}

/// Writes frames until the outbox is closed. Cancel safe: the sink takes a message at once, and keeps it until it is written.
async fn write(sink: &mut SplitSink<Socket, Message>, outbox: &Outbox) -> Result<(), Error> {
    sink.flush().await?;
    while let Some(frames) = outbox.next().await {
        sink.send(Message::Binary(frames)).await?;
    }
    Ok(())
}

/// What a message means to the session. If it breaks a rule of WebSocket, `violation` gets the close code of section 7.4.1.
fn input_of(message: Result<Message, Error>, violation: &OnceLock<CloseCode>) -> Option<Input> {
    let (code, input) = match message {
        Ok(Message::Binary(frames)) => return Some(Input::Message(frames)),
        Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => return None,
        Ok(Message::Text(_)) => {
            let problem = Problem::malformed("frames travel in binary messages");
            (CloseCode::Unsupported, Input::Refused(problem))
        }
        Err(Error::Capacity(_)) => {
            let problem = Problem::too_large(MESSAGE_BYTES_MAX);
            (CloseCode::Size, Input::Refused(problem))
        }
        Err(Error::Protocol(_)) => (CloseCode::Protocol, Input::Closed),
        Err(Error::Utf8(_)) => (CloseCode::Invalid, Input::Closed),
        Ok(Message::Close(_)) | Err(_) => return Some(Input::Closed),
    };
    violation.get_or_init(|| code);
    Some(input)
}

/// The refusal of section 4.2.2, which names the version. RFC 9110, section 15.5.22, adds `Upgrade`.
fn upgrade_required(detail: &str) -> Response<Body> {
    let mut response = Problem::new(StatusCode::UPGRADE_REQUIRED, "no-upgrade", detail).response();
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    response
}

/// Whether a header, which may be repeated, has this token in its comma-separated list.
fn lists(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let lines = headers.get_all(name).into_iter();
    let mut tokens = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    tokens.any(|own| own.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
}

/// The value of a header, unless it is missing or repeated.
fn single(headers: &HeaderMap, name: HeaderName) -> Option<&[u8]> {
    let mut lines = headers.get_all(name).into_iter();
    let first = lines.next()?;
    lines.next().is_none().then_some(first.as_bytes())
}

/// Whether this is 16 bytes in Base64. A strict decoder would refuse the example of section 4.1, whose padding bits are not zero.
fn is_key(key: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
    let digits = key.strip_suffix(b"==");
    digits.is_some_and(|digits| digits.len() == 22 && digits.iter().all(is_digit))
}
