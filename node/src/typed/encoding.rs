//! How values become payloads, and which header says so.
//!
//! A receiver never guesses: the header `content-type` decides, and without that header the receiver's own setting.
//! Trying both encodings could yield a wrong value, because some payloads are valid in both.

mod reading;
mod writing;

use std::sync::LazyLock;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Headers;
use crate::error::{DEPTH_MAX, NotSent, ReplyError};
use crate::messaging::headers::CONTENT_TYPE;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Postcard,
    Json,
}

/// Bytes that are not a value of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the payload is not a valid {expected}: {why}")]
pub struct DecodeError {
    expected: &'static str,
    why: Why,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Why {
    #[error(
        "as postcard: {0}; JSON needs the header `content-type: application/json`, or `.json()` at the receiver"
    )]
    Malformed(&'static str),
    #[error("{0}")]
    MalformedJson(String),
    #[error("it nests deeper than {DEPTH_MAX} levels")]
    TooDeep,
    #[error("{0} bytes are left over, as when the sender knows more fields")]
    LeftOver(usize),
    #[error("its content-type is {0:?}, which names neither JSON nor postcard")]
    OtherEncoding(String),
}

/// A value that cannot be encoded.
pub(super) enum EncodeError {
    Postcard(&'static str),
    SkippedField(&'static str),
    TooDeep,
    Json(String),
}

impl Encoding {
    /// The encoding that a message's headers name, if they name one.
    pub(super) fn named_in(headers: &Headers) -> Option<Self> {
        let media_type = media_type(headers.get(CONTENT_TYPE)?);
        if ends_with(media_type, "json") {
            Some(Encoding::Json)
        } else if ends_with(media_type, "postcard") {
            Some(Encoding::Postcard)
        } else {
            None
        }
    }

    pub(super) fn encode<T: Serialize>(self, value: &T) -> Result<Bytes, EncodeError> {
        writing::to_vec(value, self).map(Bytes::from)
    }

    /// The headers that name this encoding.
    pub(super) fn headers(self) -> &'static Headers {
        static JSON: LazyLock<Headers> = LazyLock::new(|| label("application/json"));
        static POSTCARD: LazyLock<Headers> = LazyLock::new(|| label("application/x-postcard"));
        match self {
            Encoding::Json => &JSON,
            Encoding::Postcard => &POSTCARD,
        }
    }

    /// The encoding of a payload with these headers, for a receiver that expects this one if they name none.
    pub(super) fn unless_named_in(self, headers: &Headers) -> Self {
        Encoding::named_in(headers).unwrap_or(self)
    }

    /// Decodes a payload in the encoding that its headers name, or else in this one.
    pub(super) fn decode<T: DeserializeOwned>(
        self,
        payload: &[u8],
        headers: &Headers,
    ) -> Result<T, DecodeError> {
        let decoded = match (Encoding::named_in(headers), headers.get(CONTENT_TYPE)) {
            (Some(named), _) => named.read(payload),
            (None, Some(other)) if !self.may_read(other) => {
                Err(Why::OtherEncoding(other.to_owned()))
            }
            (None, _) => self.read(payload),
        };
        decoded.map_err(|why| DecodeError {
            expected: std::any::type_name::<T>(),
            why,
        })
    }

    fn read<T: DeserializeOwned>(self, payload: &[u8]) -> Result<T, Why> {
        match self {
            Encoding::Postcard => reading::from_bytes(payload),
            Encoding::Json => {
                // A function in Python that returns nothing has an empty result.
                let text = if payload.is_empty() { b"null" } else { payload };
                serde_json::from_slice(text).map_err(|error| Why::MalformedJson(error.to_string()))
            }
        }
    }

    /// Whether a payload may have this encoding although its content type does not name it.
    fn may_read(self, content_type: &str) -> bool {
        let is = |name: &str| media_type(content_type).eq_ignore_ascii_case(name);
        is("") || is("application/octet-stream") || (self == Encoding::Json && is("text/plain"))
    }
}

fn label(content_type: &str) -> Headers {
    let mut headers = Headers::new();
    (headers.insert(CONTENT_TYPE, content_type)).expect("the content type is a valid header");
    headers
}

/// A content type without its parameters.
fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Like [`str::ends_with`], but ignores case.
fn ends_with(media_type: &str, suffix: &str) -> bool {
    let start = media_type.len().saturating_sub(suffix.len());
    media_type.as_bytes()[start..].eq_ignore_ascii_case(suffix.as_bytes())
}

impl From<EncodeError> for NotSent {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::Postcard(error) => NotSent::Encode(error),
            EncodeError::SkippedField(field) => NotSent::SkippedField { field },
            EncodeError::TooDeep => NotSent::TooDeep,
            EncodeError::Json(reason) => NotSent::EncodeJson(reason),
        }
    }
}

impl From<EncodeError> for ReplyError {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::Postcard(error) => ReplyError::Encode(error),
            EncodeError::SkippedField(field) => ReplyError::SkippedField { field },
            EncodeError::TooDeep => ReplyError::TooDeep,
            EncodeError::Json(reason) => ReplyError::EncodeJson(reason),
        }
    }
}
