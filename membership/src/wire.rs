//! What travels between the memberships of two nodes; protocol/WIRE.md has the formats.

pub(crate) mod codec;
pub(crate) mod entry;
pub(crate) mod frame;
pub(crate) mod packet;

/// Decodes a value that takes all of `bytes`; `None` if they are malformed.
pub(crate) fn decode<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(value)
}
