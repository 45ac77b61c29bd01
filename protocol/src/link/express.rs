//! Urgent calls and their answers overtake the data that is queued for a peer, so that a burst of messages costs no lease.
//!
//! Such a frame takes its place in the session as usual. A copy travels on the control stream of each link on the way, which never waits behind data.
//! The receiver handles whichever comes first, and passes over the other. So a lost copy only costs time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};

use crate::api::Origin;
use crate::context::Context;
use crate::link::session::Recipient;
use crate::link::stream::StreamName;
use crate::wire::{Control, Express};

/// How many bytes this node has passed on for each restricted peer in the present second.
#[derive(Debug, Default)]
pub(crate) struct ExpressBudget {
    until: Time,
    spent: BTreeMap<NodeId, usize>,
}

impl ExpressBudget {
    fn spend(&mut self, now: Time, peer: NodeId, bytes: usize) -> bool {
        if now >= self.until {
            self.until = now + Duration::from_secs(1);
            self.spent.clear();
        }
        let spent = self.spent.entry(peer).or_default();
        *spent += bytes + FRAME_OVERHEAD_BYTES;
        *spent <= RESTRICTED_BYTES_PER_SECOND
    }
}

impl Context {
    /// The nodes over which a copy of a frame with this payload would travel; `None` if it is too long, or no data can be in its way.
    pub(crate) fn express_hops(&self, to: Recipient, bytes: usize) -> Option<Vec<NodeId>> {
        if bytes > EXPRESS_PAYLOAD_MAX {
            return None;
        }
        let peer = self.links.get(to.node)?;
        if let Some(route) = peer.route() {
            return Some(route.hops.clone());
        }
        peer.direct()?;
        let session = peer.session.as_ref();
        let queued = session.map_or(0, |session| session.stream(StreamName::Data).bytes());
        let is_shared = peer.has_relayed || self.links.is_first_link_of_route(to.node);
        (queued > QUEUED_BYTES_MIN || is_shared).then(|| vec![self.me.id, to.node])
    }

    /// Sends the copy of the frame that has this number in the session.
    pub(super) fn send_express(
        &mut self,
        hops: Vec<NodeId>,
        to: Recipient,
        number: u64,
        frame: &[u8],
    ) {
        let next = hops[1];
        let express = Express {
            hops,
            from: self.me.epoch,
            to: to.epoch,
            number,
            frame,
        };
        self.pass_express_on(next, express);
    }

    fn pass_express_on(&mut self, next: NodeId, express: Express<'_>) {
        if self.links.direct(next).is_some() {
            self.send_control_to(next, &Control::Express(express));
        }
    }

    /// Passes a copy on. If it is for this node and ahead of its original, returns its sender and the frame.
    pub(crate) fn on_express(
        &mut self,
        peer: NodeId,
        express: Express<'_>,
    ) -> Result<Option<(Origin, Bytes)>, &'static str> {
        let hops = &express.hops;
        let at = hops.iter().position(|hop| *hop == self.me.id);
        let Some(at) = at.filter(|&at| at > 0 && hops[at - 1] == peer) else {
            return Err("an express frame that does not match its link");
        };
        if express.frame.len() > EXPRESS_FRAME_MAX {
            return Err("an express frame that is too long");
        }
        let source = hops[0];
        // A restricted peer could otherwise send in any node's name, or fill the control streams of others.
        if !self.group.membership.may(peer).is_all() {
            let now = self.links.now;
            if source != peer || !self.express_budget.spend(now, peer, express.frame.len()) {
                return Ok(None);
            }
        }
        if let Some(&next) = hops.get(at + 1) {
            self.pass_express_on(next, express);
            return Ok(None);
        }
        let from = Origin {
            node: source,
            epoch: express.from,
        };
        if express.to != self.me.epoch {
            return Ok(None);
        }
        let session = self.session_for_copy(from);
        let Some(session) = session.filter(|session| !session.has_handled(express.number)) else {
            return Ok(None);
        };
        session.on_copy_handled(express.number);
        Ok(Some((from, Bytes::copy_from_slice(express.frame))))
    }
}

/// The longest payload, with its headers, of a call or an answer that overtakes data.
pub const EXPRESS_PAYLOAD_MAX: usize = 4 << 10;
const EXPRESS_FRAME_MAX: usize = 2 * EXPRESS_PAYLOAD_MAX;
/// Less than this delays a frame by a quarter of a second at most, on a link of 1 Mbit/s.
pub(super) const QUEUED_BYTES_MIN: usize = 32 << 10;
/// A guess: a hundred times what the renewals of one process need.
const RESTRICTED_BYTES_PER_SECOND: usize = 64 << 10;
/// The route of a copy, and the rest of its envelope.
const FRAME_OVERHEAD_BYTES: usize = 200;
