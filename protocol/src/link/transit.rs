//! Whether data is on its way to a peer.
//!
//! A frame can have megabytes, and is acknowledged only as a whole, so acknowledgements do not show that it advances.
//! But a node reads its links whatever its program does. So a session's data advances for as long as the peer responds.

use rolecast_membership::Identity;

use crate::api::transfer::TRANSFER_BYTES_MIN;
use crate::context::Context;
use crate::link::session::Recipient;
use crate::link::stream::{Stream, StreamName};

impl Context {
    /// Whether a link or a route leads to the peer, and nothing suggests that the peer has failed.
    pub(crate) fn is_in_touch(&self, peer: Recipient) -> bool {
        self.links.is_linked(peer.node) && !self.group.membership.is_suspect(peer.node)
    }

    /// Whether much data is on its way to any peer that is in touch.
    pub(crate) fn has_data_in_transit(&self) -> bool {
        self.group.membership.members().any(|member| {
            let Identity { id, epoch, .. } = member.record.identity;
            let to = Recipient { node: id, epoch };
            let mut names = [StreamName::Data, StreamName::Bulk].into_iter();
            names.any(|name| self.stream_in_transit(to, name).is_some())
        })
    }

    /// A stream of the session with a peer that is in touch, if much of its data has yet to arrive.
    pub(crate) fn stream_in_transit(&self, to: Recipient, name: StreamName) -> Option<&Stream> {
        let session = self.links.get(to.node)?.session.as_ref()?;
        let stream = session.stream(name);
        let has_backlog = session.peer_epoch == to.epoch && stream.bytes() >= TRANSFER_BYTES_MIN;
        (has_backlog && self.is_in_touch(to)).then_some(stream)
    }
}
