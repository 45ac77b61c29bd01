//! The methods with which every kind of message gets its headers, and shows them.

use rolecast_protocol::{HeaderError, Headers};

/// The headers of a message that is being built, or the first error in them.
#[derive(Clone, Debug)]
pub(crate) struct Draft(Result<Headers, Box<HeaderError>>);

impl Draft {
    pub(crate) const EMPTY: Draft = Draft(Ok(Headers::new()));

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        if let Ok(headers) = &mut self.0
            && let Err(error) = headers.insert(name, value)
        {
            self.0 = Err(Box::new(error));
        }
    }

    pub(crate) fn set_all(&mut self, headers: &Headers) {
        match &mut self.0 {
            Ok(own) if own.is_empty() => own.clone_from(headers),
            _ => headers
                .iter()
                .for_each(|(name, value)| self.set(name, value)),
        }
    }

    #[inline]
    pub(crate) fn get(&self) -> Result<&Headers, HeaderError> {
        self.0.as_ref().map_err(|error| HeaderError::clone(error))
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

        /// Sets all of these headers, such as those of a received message.
        pub fn headers(mut self, headers: &$crate::Headers) -> Self {
            self.$($field).+.set_all(headers);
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
