//! The state and rules of one flow that both its origin and its members keep.
//!
//! The sender and the receiver embed these types in their flows, and `repair` and `ordering` work on them there.
//! Nothing here sends a frame, and only `table` knows of more than one flow.

pub(crate) mod dissemination;
pub(crate) mod kept;
pub(crate) mod progress;
pub(crate) mod retained;
pub(crate) mod safety;
pub(crate) mod table;
pub(crate) mod timer;

use std::sync::Arc;

use bytes::Bytes;

use crate::wire::dest_set::{DestMember, DestSet};

/// A version of the destination set, and the frame that announces it.
#[derive(Clone, Debug)]
pub(crate) struct KnownDestSet {
    pub(crate) set: Arc<DestSet>,
    pub(crate) encoded: Bytes,
}

impl KnownDestSet {
    /// The memory that the set occupies, encoded and decoded together.
    pub(crate) fn len_bytes(&self) -> usize {
        self.encoded.len() + self.set.members.len() * std::mem::size_of::<DestMember>()
    }
}

/// The maximum number of large payloads of one flow that are in flight at once.
pub const LARGE_OPEN_MAX: usize = 16;
