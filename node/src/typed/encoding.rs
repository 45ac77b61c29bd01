//! How values become payloads, and which header says so.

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
    #[cfg(feature = "json")]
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
    #[error(transparent)]
    Malformed(postcard::Error),
    #[cfg(feature = "json")]
    #[error("{0}")]
    MalformedJson(String),
    #[error("it nests deeper than {DEPTH_MAX} levels")]
    TooDeep,
    #[error("{0} bytes are left over, as when the sender knows more fields")]
    LeftOver(usize),
    #[error("its content-type is {0:?}, and this receiver reads {1}")]
    OtherEncoding(String, &'static str),
}

/// A value that cannot be encoded.
pub(super) enum EncodeError {
    Postcard(postcard::Error),
    SkippedField(&'static str),
    TooDeep,
    #[cfg(feature = "json")]
    Json(String),
}

impl Encoding {
    /// The encoding that a message's headers name; by default, postcard.
    pub(super) fn named_in(headers: &Headers) -> Self {
        match headers.get(CONTENT_TYPE) {
            #[cfg(feature = "json")]
            Some(named) if media_type(named).ends_with("json") => Encoding::Json,
            _ => Encoding::Postcard,
        }
    }

    pub(super) fn encode<T: Serialize>(self, value: &T) -> Result<Bytes, EncodeError> {
        let encoded = match self {
            Encoding::Postcard => writing::to_vec(value),
            #[cfg(feature = "json")]
            Encoding::Json => {
                serde_json::to_vec(value).map_err(|error| EncodeError::Json(error.to_string()))
            }
        };
        encoded.map(Bytes::from)
    }

    /// The headers with which its payloads are sent. Postcard has none, so that nodes without headers get them too.
    pub(super) fn headers(self) -> &'static Headers {
        static NONE: Headers = Headers::new();
        static JSON: LazyLock<Headers> = LazyLock::new(|| {
            let mut headers = Headers::new();
            (headers.insert(CONTENT_TYPE, "application/json"))
                .expect("JSON's content type is a valid header");
            headers
        });
        if self == Encoding::Postcard {
            &NONE
        } else {
            &JSON
        }
    }

    pub(super) fn decode<T: DeserializeOwned>(
        self,
        payload: &[u8],
        headers: &Headers,
    ) -> Result<T, DecodeError> {
        let decoded = match (self, headers.get(CONTENT_TYPE)) {
            (_, Some(other)) if !self.may_read(other) => {
                Err(Why::OtherEncoding(other.to_owned(), self.name()))
            }
            (Encoding::Postcard, _) => reading::from_bytes(payload),
            #[cfg(feature = "json")]
            (Encoding::Json, _) => {
                // A function in Python that returns nothing has an empty result.
                let text = if payload.is_empty() { b"null" } else { payload };
                serde_json::from_slice(text).map_err(|error| Why::MalformedJson(error.to_string()))
            }
        };
        decoded.map_err(|why| DecodeError {
            expected: std::any::type_name::<T>(),
            why,
        })
    }

    /// Whether a payload of this media type may have this encoding.
    fn may_read(self, content_type: &str) -> bool {
        let media_type = media_type(content_type);
        let is_own = match self {
            Encoding::Postcard => media_type.ends_with("postcard"),
            #[cfg(feature = "json")]
            Encoding::Json => media_type.ends_with("json") || media_type == "text/plain",
        };
        is_own || matches!(&*media_type, "" | "application/octet-stream")
    }

    fn name(self) -> &'static str {
        match self {
            Encoding::Postcard => "postcard; with the feature `json`, `.json()` makes it read JSON",
            #[cfg(feature = "json")]
            Encoding::Json => "JSON",
        }
    }
}

/// A content type without its parameters, in lower case.
fn media_type(content_type: &str) -> String {
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim().to_ascii_lowercase()
}

impl From<EncodeError> for NotSent {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::Postcard(error) => NotSent::Encode(error),
            EncodeError::SkippedField(field) => NotSent::SkippedField { field },
            EncodeError::TooDeep => NotSent::TooDeep,
            #[cfg(feature = "json")]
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
            #[cfg(feature = "json")]
            EncodeError::Json(reason) => ReplyError::EncodeJson(reason),
        }
    }
}
