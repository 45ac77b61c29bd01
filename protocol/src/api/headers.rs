//! The headers of a message, and filters on them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The most headers of one message.
pub const HEADERS_MAX: usize = 32;
/// The most bytes that the names and values of one message's headers have together.
pub const HEADER_BYTES_MAX: usize = 8 << 10;

/// Text that travels beside a payload, such as a trace id or a region; cheap to clone.
///
/// Names are HTTP tokens. They are case-insensitive and listed in lower case, and each has one value.
/// Values are UTF-8 without control characters.
/// A message has at most [`HEADERS_MAX`] headers, with [`HEADER_BYTES_MAX`] bytes together.
///
/// ```
/// # use rolecast_protocol::{HeaderError, Headers};
/// let mut headers = Headers::new();
/// headers.insert("Region", "eu-west")?;
/// assert_eq!(headers.get("REGION"), Some("eu-west"));
/// assert!(headers.iter().eq([("region", "eu-west")]));
/// assert!(headers.insert("note", "two\nlines").is_err());
/// # Ok::<(), HeaderError>(())
/// ```
// The text is the wire format: a line `name:value` for each header.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Headers(Option<Arc<str>>);

/// Why a header, or a condition on one, is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderError {
    /// The name is empty or is not a token.
    #[error("{name:?} is not a header name: use ASCII letters, digits and marks like '-' or '_'")]
    Name {
        /// The name, cut to 64 characters.
        name: String,
    },
    /// The value contains a control character.
    #[error("the value of the header {name} cannot contain the control character {character:?}")]
    Value {
        /// The header's name, cut to 64 characters.
        name: String,
        /// The first such character.
        character: char,
    },
    /// There are more than [`HEADERS_MAX`] headers, or conditions in a filter.
    #[error("a message has at most {HEADERS_MAX} headers")]
    TooMany,
    /// The names and values have more than [`HEADER_BYTES_MAX`] bytes together.
    #[error(
        "the headers of a message have at most {HEADER_BYTES_MAX} bytes together, and these have {bytes}"
    )]
    TooLarge {
        /// Their size in bytes.
        bytes: usize,
    },
    /// A condition lacks its `=`.
    #[error("a condition is NAME=VALUE, or NAME=PREFIX* for every value that begins so")]
    Condition,
}

impl Headers {
    /// No headers.
    #[must_use]
    pub const fn new() -> Self {
        Headers(None)
    }

    /// Sets a header, in place of an earlier one with the same name.
    ///
    /// # Errors
    /// [`HeaderError`]: the headers are unchanged.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<(), HeaderError> {
        check(name, value)?;
        let mut text = String::with_capacity(self.encoded().len() + name.len() + value.len() + 2);
        let others = self.iter();
        let others = others.filter(|(other, _)| !other.eq_ignore_ascii_case(name));
        let mut count = 0;
        for (name, value) in others.chain([(name, value)]) {
            let start = text.len();
            text.push_str(name);
            text[start..].make_ascii_lowercase();
            text.push(':');
            text.push_str(value);
            text.push('\n');
            count += 1;
        }
        check_size(count, text.len())?;
        self.0 = Some(text.into());
        Ok(())
    }

    /// The value of a header.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        let found = self.iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value)
    }

    /// The names and values, in the order in which they were set.
    pub fn iter(&self) -> HeadersIter<'_> {
        HeadersIter(self.encoded())
    }

    /// The number of headers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether there are none.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The wire format. It contains no empty line.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn encoded(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Reads the wire format; `None` if [`Headers::insert`] could not have made it.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            Some(Headers::new())
        } else {
            Headers::decode_lines(bytes)
        }
    }

    #[inline(never)]
    fn decode_lines(bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok()?;
        let mut names = [""; HEADERS_MAX];
        let mut count = 0;
        let mut lines = HeadersIter(text);
        while !lines.0.is_empty() {
            let (name, value) = lines.next()?;
            check(name, value).ok()?;
            if name.bytes().any(|byte| byte.is_ascii_uppercase()) || names[..count].contains(&name)
            {
                return None;
            }
            *names.get_mut(count)? = name;
            count += 1;
        }
        check_size(count, text.len()).ok()?;
        Some(Headers(Some(text.into())))
    }
}

/// An iterator over the names and values of [`Headers`].
#[derive(Clone, Debug)]
pub struct HeadersIter<'a>(&'a str);

impl<'a> Iterator for HeadersIter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, rest) = split_at_byte(self.0, b':')?;
        let (value, rest) = split_at_byte(rest, b'\n')?;
        self.0 = rest;
        Some((name, value))
    }
}

/// Like `split_once`, which takes longer to set up its search than a header takes to scan.
#[inline]
fn split_at_byte(text: &str, separator: u8) -> Option<(&str, &str)> {
    let index = text.bytes().position(|byte| byte == separator)?;
    Some((&text[..index], &text[index + 1..]))
}

impl<'a> IntoIterator for &'a Headers {
    type Item = (&'a str, &'a str);
    type IntoIter = HeadersIter<'a>;

    fn into_iter(self) -> HeadersIter<'a> {
        self.iter()
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

/// Conditions on headers, all of which a message has to meet. Without any, every message does.
///
/// ```
/// # use rolecast_protocol::{Filter, HeaderError, Headers};
/// let europe: Filter = "region=eu*".parse()?;
/// let mut headers = Headers::new();
/// assert!(!europe.accepts(&headers));
/// headers.insert("region", "eu-west")?;
/// assert!(europe.accepts(&headers));
/// assert!(!europe.matching("priority", "high")?.accepts(&headers));
/// # Ok::<(), HeaderError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Filter(Vec<(String, String)>);

impl Filter {
    /// A filter without conditions.
    #[must_use]
    pub const fn new() -> Self {
        Filter(Vec::new())
    }

    /// Adds the condition that a header has this value or, if `value` ends with `*`, begins with the text before it.
    ///
    /// # Errors
    /// [`HeaderError`]: no message can have such a header, or there are more than [`HEADERS_MAX`] conditions.
    pub fn matching(mut self, name: &str, value: &str) -> Result<Self, HeaderError> {
        check(name, value)?;
        check_size(1, name.len() + value.len() + 2)?;
        if self.0.len() == HEADERS_MAX {
            return Err(HeaderError::TooMany);
        }
        self.0.push((name.to_ascii_lowercase(), value.to_owned()));
        Ok(self)
    }

    /// Whether a message with these headers meets every condition.
    #[must_use]
    pub fn accepts(&self, headers: &Headers) -> bool {
        self.conditions().all(|(name, wanted)| {
            headers
                .get(name)
                .is_some_and(|value| match wanted.strip_suffix('*') {
                    Some(prefix) => value.starts_with(prefix),
                    None => value == wanted,
                })
        })
    }

    /// Whether it asks for two different values of one header, as the filter of a subscription does that takes only calls.
    pub(crate) fn accepts_nothing(&self) -> bool {
        let exact = || self.conditions().filter(|(_, value)| !value.ends_with('*'));
        exact().any(|(name, value)| exact().any(|(other, own)| other == name && own != value))
    }

    /// The name and the value of each condition.
    pub fn conditions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Whether there is no condition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Reads one condition, `NAME=VALUE`.
impl FromStr for Filter {
    type Err = HeaderError;

    fn from_str(condition: &str) -> Result<Self, HeaderError> {
        let (name, value) = condition.split_once('=').ok_or(HeaderError::Condition)?;
        Filter::new().matching(name, value)
    }
}

fn check(name: &str, value: &str) -> Result<(), HeaderError> {
    // RFC 9110, section 5.6.2.
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let shown = || name.chars().take(64).collect();
    if name.is_empty() || !name.bytes().all(is_token) {
        return Err(HeaderError::Name { name: shown() });
    }
    if value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Ok(());
    }
    match value.chars().find(|character| character.is_control()) {
        Some(character) => Err(HeaderError::Value {
            name: shown(),
            character,
        }),
        None => Ok(()),
    }
}

/// Checks `count` headers, whose wire format has two more bytes for each.
fn check_size(count: usize, encoded_bytes: usize) -> Result<(), HeaderError> {
    match encoded_bytes - 2 * count {
        _ if count > HEADERS_MAX => Err(HeaderError::TooMany),
        bytes if bytes > HEADER_BYTES_MAX => Err(HeaderError::TooLarge { bytes }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_limits_are_exact_and_a_refusal_changes_nothing() {
        let mut headers = Headers::new();
        for number in 0..HEADERS_MAX {
            headers.insert(&format!("h{number:02}"), "").unwrap();
        }
        let full = headers.clone();
        assert_eq!(headers.insert("more", ""), Err(HeaderError::TooMany));
        let room = HEADER_BYTES_MAX - 3 * HEADERS_MAX;
        let bytes = HEADER_BYTES_MAX + 1;
        let refused = headers.insert("H00", &"x".repeat(room + 1));
        assert_eq!(refused, Err(HeaderError::TooLarge { bytes }));
        assert_eq!(headers, full);
        headers.insert("H00", &"x".repeat(room)).unwrap();
        assert_eq!(headers.len(), HEADERS_MAX);
        assert_eq!(Headers::decode(headers.encoded().as_bytes()), Some(headers));
    }

    #[test]
    fn a_peer_cannot_send_what_a_program_could_not_set() {
        let many: String = (0..=HEADERS_MAX).fold(String::new(), |s, n| s + &n.to_string() + ":\n");
        let long = format!("a:{}\n", "x".repeat(HEADER_BYTES_MAX));
        let texts = [
            "a:1",
            "\n",
            ":1\n",
            "A:1\n",
            "a b:1\n",
            "a:1\na:2\n",
            "a:\r\n",
            "a:\u{85}\n",
        ];
        for text in texts.into_iter().chain([&*many, &*long]) {
            assert_eq!(Headers::decode(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn a_condition_is_an_exact_value_or_a_prefix() {
        let mut headers = Headers::new();
        headers.insert("url", "https://a/?b=c*d").unwrap();
        let accepts = |condition: &str| condition.parse::<Filter>().unwrap().accepts(&headers);
        assert!(accepts("URL=https://a/?b=c*d") && accepts("url=https:*") && accepts("url=*"));
        assert!(!accepts("url=https:") && !accepts("url=HTTPS:*") && !accepts("other=*"));
        assert_eq!("url".parse::<Filter>(), Err(HeaderError::Condition));
    }

    proptest! {
        #[test]
        fn text_stays_text(name in "[A-Za-z!#-'*+.^-`|~-]{1,8}", value in "\\PC{0,20}") {
            let mut headers = Headers::new();
            headers.insert(&name, &value).unwrap();
            let decoded = Headers::decode(headers.encoded().as_bytes()).unwrap();
            prop_assert_eq!(decoded.get(&name), Some(&*value));
        }
    }
}
