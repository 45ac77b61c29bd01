//! Frames, and the heads of calls and responses.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};

use crate::http::problem::Problem;

/// The longest content of one frame.
pub(crate) const CONTENT_BYTES_MAX: usize = 64 << 10;
/// The longest WebSocket message or POST from a client.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;
const HEADER_BYTES: usize = 9;
const FIELDS_MAX: usize = 100;
const UNHURRIED: &[u8] = b"rolecast-unhurried";
/// Set in a frame's first byte if its content goes on in a continuation.
const MORE: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Hello = 1,
    Call,
    Response,
    Batch,
    Continuation,
    Cancel,
    Credit,
    Ping,
    Pong,
    Close,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) has_more: bool,
    pub(crate) id: u32,
    pub(crate) content: Bytes,
}

/// The content of a call's first frame.
pub(crate) struct CallStart {
    pub(crate) parts: Parts,
    /// Whether its program is not waiting for its success.
    pub(crate) is_unhurried: bool,
    /// The start of its body.
    pub(crate) body: Bytes,
}

/// The content of a credit frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Credit {
    pub(crate) bytes: u32,
    pub(crate) slots: u32,
}

impl Kind {
    const ALL: [Kind; 10] = [
        Kind::Hello,
        Kind::Call,
        Kind::Response,
        Kind::Batch,
        Kind::Continuation,
        Kind::Cancel,
        Kind::Credit,
        Kind::Ping,
        Kind::Pong,
        Kind::Close,
    ];
}

impl Frame {
    pub(crate) fn new(kind: Kind, id: u32, content: impl Into<Bytes>) -> Self {
        Frame {
            kind,
            has_more: false,
            id,
            content: content.into(),
        }
    }

    /// Takes the next frame off a message, which has only whole ones.
    pub(crate) fn parse(message: &mut Bytes) -> Result<Self, Problem> {
        let cut_off =
            || Problem::malformed("a message ends inside a frame: send only whole frames");
        if message.len() < HEADER_BYTES {
            return Err(cut_off());
        }
        let first = message.get_u8();
        let id = message.get_u32();
        let length = message.get_u32() as usize;
        let kind = Kind::ALL
            .into_iter()
            .find(|kind| *kind as u8 == first & !MORE);
        let kind =
            kind.ok_or_else(|| Problem::malformed(format!("there is no frame of kind {first}")))?;
        if length > CONTENT_BYTES_MAX {
            return Err(Problem::malformed(format!(
                "a frame has {length} bytes of content, and may have {CONTENT_BYTES_MAX}"
            )));
        }
        if length > message.len() {
            return Err(cut_off());
        }
        Ok(Frame {
            kind,
            has_more: first & MORE != 0,
            id,
            content: message.split_to(length),
        })
    }

    pub(crate) fn write(&self, to: &mut BytesMut) {
        to.put_u8(self.kind as u8 | if self.has_more { MORE } else { 0 });
        to.put_u32(self.id);
        to.put_u32(self.content.len() as u32);
        to.put_slice(&self.content);
    }
}

impl Credit {
    pub(crate) fn parse(mut content: Bytes) -> Result<Self, Problem> {
        if content.len() != 8 {
            return Err(Problem::malformed(
                "a credit has 8 bytes: a number of bytes, and one of slots",
            ));
        }
        Ok(Credit {
            bytes: content.get_u32(),
            slots: content.get_u32(),
        })
    }

    pub(crate) fn frame(self, id: u32) -> Frame {
        Frame::new(
            Kind::Credit,
            id,
            [self.bytes, self.slots].map(u32::to_be_bytes).concat(),
        )
    }
}

/// Reads the first frame of a call. The result does not keep the message in memory.
pub(crate) fn parse_call(content: &[u8]) -> Result<CallStart, Problem> {
    try_parse_call(content).ok_or_else(|| {
        Problem::malformed(format!("the first frame of a call has a line such as `POST /v1/roles/chat/messages`, up to {FIELDS_MAX} lines `name: value`, and an empty line, each with a line feed alone at its end"))
    })
}

fn try_parse_call(content: &[u8]) -> Option<CallStart> {
    let (line, mut rest) = split_at_byte(content, b'\n')?;
    let (method, target) = split_at_byte(line, b' ')?;
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = Method::from_bytes(method).ok()?;
    parts.uri = Uri::try_from(target).ok()?;
    let mut is_unhurried = false;
    for _ in 0..=FIELDS_MAX {
        let line;
        (line, rest) = split_at_byte(rest, b'\n')?;
        if line.is_empty() {
            return Some(CallStart {
                parts,
                is_unhurried,
                body: Bytes::copy_from_slice(rest),
            });
        }
        let (name, value) = split_at_byte(line, b':')?;
        if name.eq_ignore_ascii_case(UNHURRIED) {
            is_unhurried = true;
        } else {
            let value = str::from_utf8(value).ok()?.trim_matches(' ');
            let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
            let name = HeaderName::from_bytes(name).ok()?;
            parts.headers.append(name, value);
        }
    }
    None
}

/// What comes before and after the first such byte.
fn split_at_byte(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

pub(crate) fn response_head(status: StatusCode, fields: &HeaderMap) -> BytesMut {
    let mut head = BytesMut::with_capacity(256);
    head.put_slice(status.as_str().as_bytes());
    for (name, value) in fields {
        for piece in [b"\n", name.as_str().as_bytes(), b": ", value.as_bytes()] {
            head.put_slice(piece);
        }
    }
    head.put_slice(b"\n\n");
    head
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};
    use proptest::sample::Index;

    use super::*;
    use crate::frames::batch;

    const CALL: &[u8] =
        b"POST /v1/roles/a/messages?to=one\nRolecast-Header-City: K\xc3\xb6ln\n\nhi\n\n";

    #[test]
    fn a_call_has_a_head_and_any_body() {
        let CallStart { parts, body, .. } = parse_call(CALL).unwrap();
        assert_eq!(parts.uri.query(), Some("to=one"));
        assert_eq!(
            parts.headers["rolecast-header-city"].as_bytes(),
            "Köln".as_bytes()
        );
        assert_eq!(body, "hi\n\n");
        let crowded = format!("GET /\n{}\n", "a: b\n".repeat(FIELDS_MAX + 1));
        for wrong in [
            "",
            "\n\n",
            "GET /\r\n\r\n",
            "GET / HTTP/1.1\n\n",
            "GET /\na\n\n",
            &crowded,
        ] {
            assert!(parse_call(wrong.as_bytes()).is_err(), "{wrong:?}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_message_is_refused_or_read_exactly(changes in vec(any::<(Index, u8)>(), 0..4), end in any::<Index>()) {
            let mut bytes = BytesMut::new();
            Frame::new(Kind::Call, 7, CALL).write(&mut bytes);
            Credit { bytes: 1, slots: 2 }.frame(7).write(&mut bytes);
            Frame::new(Kind::Batch, 7, &b"\0\0\0\x03[1]a"[..]).write(&mut bytes);
            for (at, byte) in changes {
                *at.get_mut(&mut bytes) = byte;
            }
            bytes.truncate(end.index(2 * bytes.len()));
            let mut rest = bytes.clone().freeze();
            let mut written = BytesMut::new();
            while let Ok(frame) = Frame::parse(&mut rest) {
                frame.write(&mut written);
                assert_eq!([&written[..], &rest].concat(), bytes);
                if let Ok(CallStart { body, .. }) = parse_call(&frame.content) {
                    assert!(frame.content.ends_with(&body));
                }
                if let Some((list, payloads)) = batch::split(frame.content.clone()) {
                    assert_eq!([list, payloads].concat(), frame.content[4..]);
                }
                if let Ok(credit) = Credit::parse(frame.content.clone()) {
                    assert_eq!(credit.frame(0).content, frame.content);
                }
            }
        }
    }
}
