//! Destination sets: the members to which a flow's messages are addressed.
//!
//! A flow's sequence numbers continue when its origin is declared down and goes on in another incarnation, and users see them continue.
//! The set then lists each member's undelivered ranges of the earlier incarnations.
//! Restarting the numbers in each epoch would not replace these ranges: it would not tell a holder that it has missed the tail of the epoch before.

use rolecast_membership::{Epoch, NodeId, Registration, RoleName};
use serde::{Deserialize, Serialize};

use crate::api::FlowId;
use crate::api::mode::Mode;
use crate::wire::digest::GoneReason;
use crate::wire::{FlowKey, SEQ_MAX, bounded_vec};

/// One version of a flow's destination set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DestSet {
    pub(crate) key: FlowKey,
    /// Increases with every change.
    pub(crate) version: u32,
    pub(crate) role: RoleName,
    pub(crate) mode: Mode,
    /// The origin's incarnation in which the flow's sequence numbers began; they continue in later incarnations of the same process.
    pub(crate) first_epoch: Epoch,
    /// Sorted by node.
    pub(crate) members: Vec<DestMember>,
    /// The holders that were evicted because they were too slow, sorted by node.
    pub(crate) evicted: Vec<DestEvicted>,
    /// Describes the large payload, if the flow carries one.
    pub(crate) large: Option<LargeHead>,
    /// In causal order, the flows that batches may depend on.
    #[serde(deserialize_with = "bounded_vec::<SOURCES_MAX, _, _>")]
    pub(crate) sources: Vec<FlowKey>,
}

/// A member of a destination set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DestMember {
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) registration: Registration,
    /// The first message addressed to the member in this incarnation of the origin.
    pub(crate) start: u64,
    /// How many messages from `start` on were sent before the member joined.
    pub(crate) replayed: u64,
    /// The ranges that earlier incarnations of the origin sent to the member and that it has not acknowledged, oldest first.
    pub(crate) undelivered: Vec<Undelivered>,
}

/// A holder that was evicted because it was too slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DestEvicted {
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) registration: Registration,
    /// The first message addressed to the holder in this incarnation of the origin.
    pub(crate) start: u64,
    /// The last message addressed to the holder.
    pub(crate) upto: u64,
    /// Set if the holder lags, so that the origin keeps the last message of each key for it: messages up to here exist.
    pub(crate) lags: Option<u64>,
}

/// An undelivered range: messages of one incarnation of an origin that a member has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Undelivered {
    /// The origin's incarnation in which they were sent.
    pub(crate) epoch: Epoch,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// What is known of a large payload from the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LargeHead {
    /// The length in bytes, if the origin knows it.
    pub(crate) length: Option<u64>,
    /// The large payloads of this incarnation of the origin with lower numbers were over when this one began.
    pub(crate) oldest: FlowId,
}

impl DestSet {
    /// The entry of a member.
    pub(crate) fn member(&self, node: NodeId) -> Option<&DestMember> {
        let index = self
            .members
            .binary_search_by_key(&node, |member| member.node)
            .ok()?;
        Some(&self.members[index])
    }

    /// The entry of an evicted node.
    pub(crate) fn evicted(&self, node: NodeId) -> Option<&DestEvicted> {
        let mut evicted = self.evicted.iter();
        evicted.find(|evicted| evicted.node == node)
    }

    /// Why a node that had all of `first..=last` does not send them to this incarnation of a peer, according to this set.
    pub(crate) fn gone_reason(
        &self,
        node: NodeId,
        epoch: Epoch,
        first: u64,
        last: u64,
    ) -> GoneReason {
        let member = self.member(node);
        if member.is_some_and(|member| member.epoch > epoch) {
            // The set names a later incarnation of the peer than the one given, so it says nothing about that one.
            return GoneReason::NotKept;
        }
        let member = member.filter(|member| member.epoch == epoch);
        let evicted = self.evicted(node);
        match evicted.filter(|evicted| evicted.epoch == epoch) {
            Some(evicted) if evicted.upto < first => GoneReason::LeftOut,
            Some(evicted) if evicted.start <= last => GoneReason::NotKept,
            _ if member.is_some_and(|member| member.start <= last) => GoneReason::NotKept,
            _ => GoneReason::NotAddressed,
        }
    }

    /// Whether the evicted entries are sorted, unique, disjoint from the members, within the limit, and have valid sequence numbers.
    fn are_evicted_well_formed(&self) -> bool {
        let possible = |evicted: &DestEvicted| {
            let start = evicted.start;
            let upto = evicted.upto;
            let known = evicted.lags.unwrap_or(upto);
            start >= 1 && upto <= known && known <= SEQ_MAX && start <= upto + 1
        };
        self.evicted.len() <= DEST_MEMBERS_MAX
            && self.evicted.is_sorted_by(|a, b| a.node < b.node)
            && self.evicted.iter().all(possible)
            && !self.evicted.iter().any(|e| self.member(e.node).is_some())
            && (self.large.is_none() || self.evicted.iter().all(|e| e.lags.is_none()))
    }

    /// Whether the mode is valid, the members are sorted, unique and within the limit, and all sequence numbers are valid.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.mode.is_possible()
            && self.are_evicted_well_formed()
            && self.members.len() <= DEST_MEMBERS_MAX
            && self.members.is_sorted_by(|a, b| a.node < b.node)
            && self.members.iter().all(|m| {
                let possible = |undelivered: &Undelivered| {
                    undelivered.first >= 1
                        && undelivered.first <= undelivered.last
                        && undelivered.last < m.start
                };
                m.start >= 1
                    && m.replayed <= (SEQ_MAX + 1).saturating_sub(m.start)
                    && m.undelivered.len() <= UNDELIVERED_MAX
                    && m.undelivered.iter().all(possible)
                    && m.undelivered
                        .is_sorted_by(|a, b| a.epoch < b.epoch && a.last < b.first)
                    && m.undelivered
                        .last()
                        .is_none_or(|undelivered| undelivered.epoch < self.key.epoch)
            })
    }
}

/// The maximum number of flows on which a causally ordered flow can depend.
pub(crate) const SOURCES_MAX: usize = 1_024;

/// The maximum number of members of a destination set: twice as many as a mesh may have.
const DEST_MEMBERS_MAX: usize = 16_384;

/// The maximum number of undelivered ranges for one member, one for each earlier incarnation of the origin.
/// No node keeps messages of incarnations before those.
pub(crate) const UNDELIVERED_MAX: usize = 16;
