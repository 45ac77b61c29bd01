//! Request and response bodies.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, Stream, StreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::StatusCode;
use hyper::body::{Body as _, Frame};
use hyper::header::{CONTENT_ENCODING, HeaderMap, TRANSFER_ENCODING};
use rolecast::PayloadError;
use rolecast::internal::Charge;
use tokio::time::timeout;

use crate::http::budget::MemoryBudget;
use crate::http::problem::Problem;
use crate::http::turns::Turn;

/// A response body.
pub(crate) type Body = UnsyncBoxBody<Bytes, PayloadError>;

/// How long a client may take for each chunk of its body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Chunks = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send + Sync>>;

/// The body of a request or a call.
pub(crate) struct Incoming {
    first: Bytes,
    rest: Option<Chunks>,
    /// How many bytes are left, if the client has said so.
    length: Option<u64>,
    /// [`read`] waits for it, unless the handler takes it out.
    pub(crate) turn: Turn,
}

impl Incoming {
    pub(crate) fn whole(bytes: Bytes) -> Self {
        Incoming {
            length: Some(bytes.len() as u64),
            first: bytes,
            rest: None,
            turn: Turn::default(),
        }
    }

    pub(crate) fn streamed(first: Bytes, rest: Chunks, length: Option<u64>) -> Self {
        Incoming {
            first,
            rest: Some(rest),
            length,
            turn: Turn::default(),
        }
    }

    pub(crate) fn length(&self) -> Option<u64> {
        self.length
    }

    pub(crate) fn take_turn(&mut self) -> Turn {
        std::mem::take(&mut self.turn)
    }
}

impl From<hyper::body::Incoming> for Incoming {
    fn from(body: hyper::body::Incoming) -> Self {
        let length = body.size_hint().exact();
        let rest = body.map_err(io::Error::other).into_data_stream();
        Incoming::streamed(Bytes::new(), Box::pin(rest), length)
    }
}

/// A buffered body.
pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    let whole = Full::new(bytes.into());
    whole.map_err(|never| match never {}).boxed_unsync()
}

/// A streamed body. An error aborts the response.
pub(crate) fn pieces(
    pieces: impl Stream<Item = Result<Bytes, PayloadError>> + Send + 'static,
) -> Body {
    let frames = pieces.map(|piece| piece.map(Frame::data));
    StreamBody::new(frames).boxed_unsync()
}

/// Refuses a compressed body, which its receiver would mistake for the payload.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.is_empty() {
        return Ok(());
    }
    let values = [CONTENT_ENCODING, TRANSFER_ENCODING].map(|name| headers.get_all(name));
    let codings = values
        .iter()
        .flatten()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let is_plain = |coding: &[u8]| {
        [&b""[..], b"identity", b"chunked"]
            .iter()
            .any(|plain| coding.eq_ignore_ascii_case(plain))
    };
    match codings
        .map(<[u8]>::trim_ascii)
        .find(|coding| !is_plain(coding))
    {
        Some(coding) => Err(Problem::encoded(&String::from_utf8_lossy(coding))),
        None => Ok(()),
    }
}

/// Reads a whole body, and returns it with the permit for its memory.
pub(crate) async fn read(
    mut body: Incoming,
    bytes_max: usize,
    budget: &MemoryBudget,
) -> Result<(Bytes, Charge), Problem> {
    // An unknown length compares as less, and is checked below as the body arrives.
    if body.length > Some(bytes_max as u64) {
        discard(body).await;
        return Err(Problem::too_large(bytes_max));
    }
    let length = body.length;
    let mut permit = budget.reserve(0)?;
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    while let Some(piece) = next_chunk(&mut body).await {
        let piece = piece.map_err(|error| read_failed(&error))?;
        let bytes = first.len() + all.len() + piece.len();
        if bytes > bytes_max {
            discard(body).await;
            return Err(Problem::too_large(bytes_max));
        }
        if let Err(problem) = budget.grow(&mut permit, bytes) {
            drop((first, all, piece, permit));
            discard(body).await;
            return Err(problem);
        }
        // Most bodies come in one piece, which is not copied.
        if first.is_empty() && all.is_empty() {
            first = piece;
            continue;
        }
        if all.is_empty() {
            // Growing in steps would leave as much again behind in the heap.
            all.reserve(length.unwrap_or(0) as usize);
            all.extend_from_slice(&std::mem::take(&mut first));
        }
        all.extend_from_slice(&piece);
    }
    let whole = if all.is_empty() { first } else { all.freeze() };
    body.turn.take().await;
    Ok((whole, permit))
}

/// Reads the rest of a body that is refused, for a moment: a proxy that cannot finish sending reports 502 instead of the refusal.
pub(crate) async fn discard(mut body: Incoming) {
    // Later calls must not wait for a body that goes nowhere.
    drop(body.take_turn());
    let reading = async { while let Some(Ok(_)) = next_chunk(&mut body).await {} };
    let _ = timeout(Duration::from_secs(2), reading).await;
}

/// Streams a body, starting with the bytes that were already read.
pub(crate) fn stream_after(
    before: Bytes,
    body: Incoming,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let rest = stream::unfold(Some(body), |body| async {
        let mut body = body?;
        let piece = next_chunk(&mut body).await?;
        let is_ok = piece.is_ok();
        Some((piece, is_ok.then_some(body)))
    });
    stream::iter([Ok(before)]).chain(rest)
}

/// Reads the next chunk of a body; fails if the client aborts or times out.
pub(crate) async fn next_chunk(body: &mut Incoming) -> Option<io::Result<Bytes>> {
    let next = match &mut body.rest {
        _ if !body.first.is_empty() => Some(Ok(std::mem::take(&mut body.first))),
        Some(rest) => match timeout(READ_TIMEOUT, rest.next()).await {
            Ok(next) => next,
            Err(_) => Some(Err(io::ErrorKind::TimedOut.into())),
        },
        None => None,
    };
    // Hyper checks the length of a request, but only this checks that of a call, on which a visitor's limit relies.
    match (&next, &mut body.length) {
        (Some(Ok(piece)), Some(left)) if piece.len() as u64 <= *left => *left -= piece.len() as u64,
        (Some(Ok(_)), Some(_)) | (None, Some(1..)) => {
            return Some(Err(io::Error::other(
                "it does not have the length of its content-length",
            )));
        }
        _ => {}
    }
    next
}

/// The error for a body that could not be read.
pub(crate) fn read_failed(error: &io::Error) -> Problem {
    let status = match error.kind() {
        io::ErrorKind::TimedOut => StatusCode::REQUEST_TIMEOUT,
        _ => StatusCode::BAD_REQUEST,
    };
    Problem::new(
        status,
        "cut-short",
        format!("cannot read the body: {error}"),
    )
}

/// The largest buffered body. It matches the node's default message size limit.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 20;
