//! The parity of a checkpoint, from which any one of its records can be rebuilt.
//!
//! One piece can be all that names hundreds of intact messages.

use bytes::Bytes;

use super::journal::kind;
use crate::state::pieces::Piece;

/// The exclusive or of some records, each with its kind and its length before it.
#[derive(Default)]
pub(super) struct Parity(Vec<u8>);

impl Parity {
    pub(super) fn add(&mut self, kind: u8, contents: &[u8]) {
        let length = (contents.len() as u32).to_le_bytes();
        self.merge(0, &[kind]);
        self.merge(1, &length);
        self.merge(HEADER_BYTES, contents);
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// The kind and the contents of the one record that the stored parity has, and this one lacks.
    pub(super) fn lacking(mut self, stored: &[u8]) -> Option<(u8, Bytes)> {
        self.merge(0, stored);
        let (&[kind, ref length @ ..], rest) = self.0.split_first_chunk::<HEADER_BYTES>()?;
        let (contents, _) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        Some((kind, Bytes::copy_from_slice(contents)))
    }

    fn merge(&mut self, offset: usize, bytes: &[u8]) {
        self.0.resize(self.0.len().max(offset + bytes.len()), 0);
        for (own, other) in self.0[offset..].iter_mut().zip(bytes) {
            *own ^= other;
        }
    }
}

/// Where a record stands in its checkpoint. Release 0.1.3 gives its pieces no numbers, and writes no parity.
pub(super) fn place_of(kind: u8, contents: &[u8]) -> Option<u64> {
    if kind == kind::CHECKPOINT {
        return Some(0);
    }
    let (_, number) = postcard::from_bytes::<(Piece, u64)>(contents).ok()?;
    number.checked_add(1)
}

const HEADER_BYTES: usize = 5;
