//! Compatibility with the nodes of earlier releases.
//!
//! The engine sends a later kind of frame only to a peer that has the [`Capability`] for it.
//! `sender/closing/compat.rs` accounts for the flows that old receivers cannot forget.

use rolecast_membership::{Capability, Epoch, NodeId};

use crate::api::headers::Headers;
use crate::group::Group;
use crate::wire::terms::sticky_key;

impl Group {
    /// Whether this incarnation of another node is a member, and has a capability.
    pub(crate) fn supports(&self, node: NodeId, epoch: Epoch, capability: Capability) -> bool {
        let record = self.membership.member(node).map(|member| &member.record);
        record.is_some_and(|record| {
            record.identity.epoch == epoch && capability.is_supported_by(record)
        })
    }

    /// Whether another node is a member, and lacks a capability.
    pub(crate) fn lacks(&self, node: NodeId, capability: Capability) -> bool {
        let member = self.membership.member(node);
        member.is_some_and(|member| !capability.is_supported_by(&member.record))
    }
}

/// The key of a call from a node of release 0.1.3 or an earlier one, whose gateway states it in a header.
pub(crate) fn sticky_key_in(headers: &Headers) -> u32 {
    let key = headers.get("rolecast-sticky");
    key.map_or(0, |key| sticky_key(key.as_bytes()))
}
