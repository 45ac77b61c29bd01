//! The frames of a role that has little queued overtake the backlog of other roles on a direct link.
//!
//! A session has a *backlog* while its data stream holds many bytes and takes long to deliver them.
//! Only then are its frames sorted into [lines], so a link that keeps up pays neither for the sorting nor for copies.
//! The frames of short lines are copied to the control stream, and the receiver passes over the originals, as with [express](crate::link::express) frames.
//!
//! The copies travel in *rounds*, and a round begins only when the peer has all frames of the previous round.
//! So the copies of a line arrive in order whatever becomes of the link, and other control frames wait for one round at most.

mod lines;
mod subject;

use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::{LinkId, Origin};
use crate::context::Context;
use crate::due::Due;
use crate::link::Links;
use crate::link::backlog::lines::Lines;
use crate::link::express::QUEUED_BYTES_MIN;
use crate::link::session::{Recipient, Session};
use crate::link::stream::{Stream, StreamName};
use crate::wire::{Control, FlowKey, FrameCopy, Round};

/// What the backlogs of all sessions share.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    pub(crate) reviews: Due<NodeId>,
    last_round: u64,
}

/// The state of a data stream that holds enough bytes to have a backlog.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The frame whose acknowledgement is being timed. It was the last one of the stream at `timed_since`.
    timed_frame: u64,
    timed_since: Time,
    review_at: Option<Time>,
    /// `None` while the stream is fast enough.
    lines: Option<Box<Lines>>,
    /// The id and the link of the latest round.
    round: Option<(u64, LinkId)>,
}

impl Backlogs {
    /// Follows a session whose data stream may have gained or lost frames.
    #[inline]
    pub(super) fn watch(&mut self, now: Time, node: NodeId, session: &mut Session) {
        if session.stream(StreamName::Data).bytes() > QUEUED_BYTES_MIN {
            self.watch_full(now, node, session);
        }
    }

    #[inline(never)]
    fn watch_full(&mut self, now: Time, node: NodeId, session: &mut Session) {
        let (stream, backlog) = session.data_with_backlog();
        let backlog = backlog.get_or_insert_with(|| Box::new(Backlog::new(now, stream)));
        backlog.follow_acks(now, stream);
        if backlog.lines.is_some() {
            self.schedule(node, backlog, now + REVIEW_DELAY);
        } else if backlog.review_at.is_none() {
            self.schedule(node, backlog, now + SLOW_AFTER);
        }
    }

    fn schedule(&mut self, node: NodeId, backlog: &mut Backlog, at: Time) {
        if backlog.review_at.is_none_or(|before| at < before) {
            let before = backlog.review_at.replace(at);
            self.reviews.change(node, before, Some(at));
        }
    }
}

impl Backlog {
    fn new(now: Time, stream: &Stream) -> Self {
        Backlog {
            timed_frame: stream.last_number(),
            timed_since: now,
            review_at: None,
            lines: None,
            round: None,
        }
    }

    fn slow_at(&self) -> Time {
        self.timed_since + SLOW_AFTER
    }

    /// Times another frame once the timed frame is acknowledged. If that was quick, the backlog is over.
    fn follow_acks(&mut self, now: Time, stream: &Stream) {
        if stream.arrived() < self.timed_frame {
            return;
        }
        if now < self.slow_at() {
            self.lines = None;
            self.round = None;
        }
        self.timed_frame = stream.last_number();
        self.timed_since = now;
    }
}

impl Context {
    /// Looks at the sessions that may have a backlog, and sends the rounds that are due.
    pub(crate) fn review_backlogs(&mut self, role_of: &dyn Fn(FlowKey) -> Option<RoleName>) {
        while let Some((_, node)) = self.links.backlogs.reviews.take(self.links.now) {
            let Some(epoch) = self.links.session_with(node).map(|own| own.peer_epoch) else {
                continue;
            };
            let link = self
                .links
                .direct(node)
                .filter(|_| self.links.incarnation_of_link(node) == Some(epoch));
            let copies = self.links.review_backlog(node, link, role_of);
            let Some((link, copies)) = link.zip(copies) else {
                continue;
            };
            let copies = copies.iter().map(|(number, frame)| FrameCopy {
                number: *number,
                frame,
            });
            let round = Control::Round(Round {
                id: self.links.backlogs.last_round,
                from: self.me.epoch,
                to: epoch,
                copies: copies.collect(),
            });
            self.link_layer().send_control_over(link, &round);
        }
    }

    /// Tells a peer that this node has all frames of a round.
    pub(crate) fn acknowledge_round(&mut self, link: LinkId, id: u64) {
        self.link_layer()
            .send_control_over(link, &Control::RoundAck { id });
    }

    /// The session in which to record a copy from this sender; `None` if the copy has to be ignored.
    pub(crate) fn session_for_copy(&mut self, from: Origin) -> Option<&mut Session> {
        if self.group.live_epoch(from.node) != Some(from.epoch) {
            return None;
        }
        let session = self.links.session(from.node, from.epoch)?;
        session.has_room_for_copy().then_some(session)
    }
}

impl Links {
    /// Updates the backlog of a session. If a round over `link` is due, begins it and returns its frames with their numbers.
    fn review_backlog(
        &mut self,
        node: NodeId,
        link: Option<LinkId>,
        role_of: &dyn Fn(FlowKey) -> Option<RoleName>,
    ) -> Option<Vec<(u64, Vec<u8>)>> {
        let now = self.now;
        let session = self.by_node.get_mut(&node)?.session.as_mut()?;
        let (stream, backlog) = session.data_with_backlog();
        if stream.bytes() <= QUEUED_BYTES_MIN {
            *backlog = None;
        }
        let backlog = backlog.as_deref_mut()?;
        // The timer may be left from an earlier session.
        backlog.review_at.take_if(|at| *at <= now)?;
        backlog.follow_acks(now, stream);
        let slow_at = backlog.slow_at();
        if backlog.lines.is_none() && now < slow_at {
            self.backlogs.schedule(node, backlog, slow_at);
            return None;
        }
        self.backlogs.schedule(node, backlog, now + SLOW_AFTER);
        let link = link?;
        let lines = backlog.lines.get_or_insert_default();
        if !lines.follow(stream, role_of) {
            self.backlogs.schedule(node, backlog, now + REVIEW_DELAY);
            return None;
        }
        // A round on an earlier link may be lost, so its frames are chosen again.
        if lines.has_open_round(stream) && backlog.round.is_some_and(|(_, used)| used == link) {
            return None;
        }
        let copies = lines.begin_round(stream);
        if copies.is_empty() {
            return None;
        }
        self.backlogs.last_round += 1;
        backlog.round = Some((self.backlogs.last_round, link));
        Some(copies)
    }

    /// Records that a peer has all frames of a round.
    pub(crate) fn on_round_ack(&mut self, node: NodeId, link: LinkId, id: u64) {
        let peer = self.by_node.get_mut(&node);
        if let Some(session) = peer.and_then(|peer| peer.session.as_mut())
            && let (_, Some(backlog)) = session.data_with_backlog()
            && backlog.round == Some((id, link))
            && let Some(lines) = &mut backlog.lines
        {
            lines.end_round();
            self.backlogs
                .schedule(node, backlog, self.now + REVIEW_DELAY);
            self.restart_ack_watch(node);
        }
    }

    /// Whether a data frame is unacknowledged and has no copy, so that the peer can only handle it in its turn.
    pub(crate) fn keeps_its_turn(&self, to: Recipient, frame: u64) -> bool {
        self.session_with(to.node).is_some_and(|session| {
            session.peer_epoch == to.epoch && session.stream(StreamName::Data).keeps_its_turn(frame)
        })
    }

    fn session_with(&self, node: NodeId) -> Option<&Session> {
        self.get(node)?.session.as_ref()
    }
}

/// A stream that takes this long to deliver a frame has a backlog. It is above the round-trip time of most paths between continents.
const SLOW_AFTER: Duration = Duration::from_millis(200);
/// The frames that are queued within this time share a review.
const REVIEW_DELAY: Duration = Duration::from_millis(1);
