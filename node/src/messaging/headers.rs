//! The methods with which every kind of message gets its headers, and shows them.

use std::time::Duration;

use rolecast_membership::RoleName;
use rolecast_protocol::{HeaderError, Headers};

/// A message, a request or a job that is being built, for code that treats all kinds alike, such as a tracer.
pub trait Outgoing {
    /// Where it goes, and its headers. `None` if its name or its headers are invalid, so that sending it will fail.
    fn envelope(&mut self) -> Option<Envelope<'_>>;
}

/// What all kinds of [`Outgoing`] messages have.
#[derive(Debug)]
#[non_exhaustive]
pub struct Envelope<'a> {
    /// `send`, `publish`, `request`, `request_all` or `submit`, as the clients call it.
    pub operation: &'static str,
    /// The role or the queue.
    pub destination: &'a RoleName,
    /// The headers that have been set so far.
    pub headers: &'a mut Headers,
    /// The [delay](crate::KeptSubmit::delay) of a kept message or job, and zero for any other.
    pub delay: Duration,
}

/// The headers of a message that is being built, or the first error in them.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    headers: Result<Headers, Box<HeaderError>>,
    /// Whether the payload is an encoded value, whose `content-type` another message's headers must not replace.
    is_typed: bool,
}

pub(crate) const CONTENT_TYPE: &str = "content-type";

impl Draft {
    pub(crate) const EMPTY: Draft = Draft {
        headers: Ok(Headers::new()),
        is_typed: false,
    };

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        if let Ok(headers) = &mut self.headers
            && let Err(error) = headers.insert(name, value)
        {
            self.headers = Err(Box::new(error));
        }
    }

    pub(crate) fn set_all(&mut self, headers: &Headers) {
        if let Ok(own) = &mut self.headers
            && own.is_empty()
            && !self.is_typed
        {
            return own.clone_from(headers);
        }
        for (name, value) in headers.iter() {
            if !self.is_typed || name != CONTENT_TYPE {
                self.set(name, value);
            }
        }
    }

    pub(crate) fn set_encoding(&mut self, headers: &Headers) {
        self.set_all(headers);
        self.is_typed = true;
    }

    pub(crate) fn envelope<'a>(
        &'a mut self,
        operation: &'static str,
        destination: &'a RoleName,
    ) -> Option<Envelope<'a>> {
        Some(Envelope {
            operation,
            destination,
            headers: self.headers.as_mut().ok()?,
            delay: Duration::ZERO,
        })
    }

    #[inline]
    pub(crate) fn get(&self) -> Result<&Headers, HeaderError> {
        self.as_result().map_err(HeaderError::clone)
    }

    /// As [`Draft::get`], without copying the error.
    #[inline]
    pub(crate) fn as_result(&self) -> Result<&Headers, &HeaderError> {
        self.headers.as_ref().map_err(|error| &**error)
    }
}

/// The headers of a message that has none.
pub(crate) static NO_HEADERS: Headers = Headers::new();

/// Defines `header` and `headers` for a builder. The argument is the path of its [`Draft`].
macro_rules! header_setters {
    ($($field:ident).+) => {
        /// Sets a header, in place of an earlier one with the same name.
        ///
        /// A name or a value that [`Headers`](crate::Headers) does not allow, or too many of them, fail the call, and nothing is sent.
        pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
            self.$($field).+.set(name.as_ref(), value.as_ref());
            self
        }

        /// Sets all of these headers, such as those of a received message. A typed message keeps its own `content-type`.
        pub fn headers(mut self, headers: &$crate::Headers) -> Self {
            self.$($field).+.set_all(headers);
            self
        }

        /// Sets the headers that name the encoding of a typed message.
        #[allow(dead_code, reason = "some builders have no typed form")]
        pub(crate) fn encoded_as(mut self, headers: &$crate::Headers) -> Self {
            self.$($field).+.set_encoding(headers);
            self
        }
    };
}
pub(crate) use header_setters;

/// Defines `header` for a type that has the method `headers`.
macro_rules! header_getter {
    () => {
        /// The value of a header; its name is case-insensitive.
        #[must_use]
        pub fn header(&self, name: &str) -> Option<&str> {
            self.headers().get(name)
        }
    };
}
pub(crate) use header_getter;

/// Defines `header` and `headers` for a type with a field `headers`.
macro_rules! header_getters {
    () => {
        $crate::messaging::headers::header_getter!();

        /// All headers.
        #[must_use]
        pub fn headers(&self) -> &$crate::Headers {
            &self.headers
        }
    };
}
pub(crate) use header_getters;
