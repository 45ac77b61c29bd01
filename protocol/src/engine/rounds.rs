//! Sends and handles the rounds of copies that overtake a session's [backlog](crate::link::backlog).

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};

use crate::api::{LinkId, Origin};
use crate::engine::Engine;
use crate::engine::may::role_of_flow;
use crate::link::stream::StreamName;
use crate::receiver::quarantine::QUARANTINE_FULL;
use crate::wire::{ROUND_BYTES_MAX, Round, decode_data};

impl Engine {
    pub(super) fn send_due_rounds(&mut self) {
        let me = self.cx.me.id;
        let role_of = |key| role_of_flow(me, &self.sender, &self.receiver, key).cloned();
        self.cx.review_backlogs(&role_of);
    }

    /// Handles the copies that are ahead of their originals.
    ///
    /// If a copy has to be ignored, so have the later ones. The round then stays unacknowledged, and its sender waits for the originals to arrive.
    pub(super) fn on_round(
        &mut self,
        now: Time,
        node: NodeId,
        link: LinkId,
        round: &Round<'_>,
    ) -> Result<(), &'static str> {
        let bytes: usize = round.copies.iter().map(|copy| copy.frame.len()).sum();
        if bytes > ROUND_BYTES_MAX {
            return Err("a round that is too long");
        }
        let epoch = round.from;
        let from = Origin { node, epoch };
        for copy in &round.copies {
            if round.to != self.cx.me.epoch {
                return Ok(());
            }
            let Some(session) = self.cx.session_for_copy(from) else {
                return Ok(());
            };
            if session.has_handled(copy.number) {
                continue;
            }
            // A slice would keep the whole round in memory for as long as the program keeps one payload.
            let frame = Bytes::copy_from_slice(copy.frame);
            let (head, body) = decode_data(&frame).ok_or("a malformed data frame")?;
            match self.on_head(now, from, StreamName::Data, head, body, &frame) {
                Err(QUARANTINE_FULL) => return Ok(()),
                handled => handled?,
            }
            // A batch that was refused for lack of room does not get here, so its original still counts.
            if let Some(session) = self.cx.links.session(node, epoch) {
                session.on_copy_handled(copy.number);
            }
            // A change of the record takes effect before the next frame.
            self.drain_parts(now);
        }
        self.cx.acknowledge_round(link, round.id);
        Ok(())
    }
}
