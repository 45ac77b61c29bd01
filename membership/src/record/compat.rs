//! Compatibility with the nodes of earlier releases.
//!
//! A record's [revision](Record::revision) says what its node understands. Only this module compares revisions: other code asks for a [`Capability`], or whether the node is [old](Record::is_old).

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

use super::patterns::Subscriptions;
use super::{Extent, LENGTHS_BYTES, RECORD_BYTES_MAX, Record};

/// The [revision](Record::revision) of this version.
pub const REVISION: u8 = 3;

/// The most roles in a record that a node of [revision](Record::revision) 0 reads.
pub const OLD_ROLES_MAX: usize = 4_096;

/// A part of the protocol that some earlier release lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The node reads several calls or answers in one frame.
    Bundles,
    /// The node reports the marks that the flow control of requests needs.
    CallWindows,
    /// The node sends and reads changes of roles as differences, and so reads records of any size.
    Differences,
    /// The node forgets the flows that their senders have closed.
    ClosedFlows,
    /// The node reads a batch that is packed for several attached processes.
    PackedFrames,
    /// After a partition, the node compares the sides by their weights.
    SideWeights,
    /// The node reads the terms of a call.
    CallTerms,
    /// The node reads express frames.
    ExpressFrames,
    /// The node sends and reads reports that multicasts have passed over a holder.
    PassedOverReports,
    /// The node reads the notice that a long reply is on its way.
    ReplyNotices,
    /// The node reads and acknowledges the rounds of copies that overtake a backlog.
    Rounds,
    /// The node answers a barrier.
    Barriers,
    /// The node's elector reads the action that moves a lock to another node.
    Adoptions,
    /// The node follows the changes of a peer's window.
    Windows,
    /// The node reads tickets that have a time, and its keeper knows store format 4.
    TimedTickets,
    /// The node's keeper tells a traceback from the reason that it follows.
    Tracebacks,
}

impl Capability {
    /// The first revision that has this capability.
    #[inline]
    const fn since(self) -> u8 {
        match self {
            Self::Bundles
            | Self::CallWindows
            | Self::Differences
            | Self::ClosedFlows
            | Self::PackedFrames
            | Self::SideWeights => 1,
            Self::CallTerms | Self::ExpressFrames | Self::PassedOverReports => 2,
            Self::ReplyNotices
            | Self::Rounds
            | Self::Barriers
            | Self::Adoptions
            | Self::Windows
            | Self::TimedTickets
            | Self::Tracebacks => 3,
        }
    }

    /// Whether the node with this record has the capability.
    #[inline]
    #[must_use]
    pub fn is_supported_by(self, record: &Record) -> bool {
        record.revision >= self.since()
    }
}

impl Record {
    /// Whether the node is of a release before [revision](Record::revision) 1.
    #[must_use]
    pub fn is_old(&self) -> bool {
        self.revision == 0
    }

    /// The record as far as an old node can read it: with the oldest registrations that fit.
    ///
    /// An old node passes these bytes on as the record, so they are marked, and later nodes ignore them.
    pub(crate) fn encode_excerpt(&self) -> Bytes {
        let mut excerpt = self.head();
        let mut room = RECORD_BYTES_MAX.saturating_sub(excerpt.encode().len() + LENGTHS_BYTES);
        let mut names = Vec::from_iter(self.names());
        names.sort_by_cached_key(|name| {
            let state = self.state(name);
            state.inherited.or(state.registration())
        });
        for name in names.into_iter().take(OLD_ROLES_MAX) {
            let state = self.state(name);
            let Some(left) = room.checked_sub(state.encoded_bytes(name)) else {
                break;
            };
            room = left;
            excerpt.set_state(name, state);
        }
        excerpt.encode_as(Extent::Excerpt)
    }

    /// Encodes an old node's record as that node does: without the trailing fields that it leaves empty.
    pub(super) fn encode_revision_0(&self) -> Bytes {
        let attached = self.attached.as_deref();
        let access = (&self.secrets, self.may().credential());
        let encoded = match Subscriptions::split(self) {
            split if !access.0.is_empty() || access.1.is_some() || !self.unready.is_empty() => {
                let (plain, rest) =
                    split.unwrap_or_else(|| (self.clone(), Subscriptions::default()));
                let fields = (plain, attached, rest, self.is_watching, access);
                if self.unready.is_empty() {
                    postcard::to_stdvec(&fields)
                } else {
                    postcard::to_stdvec(&(fields, &self.unready))
                }
            }
            Some((plain, rest)) if self.is_watching => {
                postcard::to_stdvec(&(plain, attached, rest, true))
            }
            Some((plain, rest)) => postcard::to_stdvec(&(plain, attached, rest)),
            None if self.is_watching => {
                postcard::to_stdvec(&(self, attached, Subscriptions::default(), true))
            }
            None if attached.is_some() => postcard::to_stdvec(&(self, attached)),
            None => postcard::to_stdvec(self),
        };
        encoded.expect("a record can be encoded").into()
    }
}

/// Reads a field that an earlier release leaves out.
#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
pub(super) fn or_none<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer).unwrap_or_default())
}
