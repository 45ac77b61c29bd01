//! Graceful shutdown.
//!
//! A stopping node first refuses calls, which then go to other holders, and next refuses further work.
//! It waits until its own messages are acknowledged and all members have the messages that it retains for them. Then it leaves.
//!
//! Other nodes keep sending to it meanwhile, and under steady traffic something is always in flight.
//! So it waits only for what it had retained or forwarded when it began to stop.

use rolecast_membership::{KEEPER_PREFIX, NodeId, RoleName, Time};

use crate::api::{Event, FlowId, Refusal, ReplyTo};
use crate::calls::RequestLocation;
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::session::Session;
use crate::receiver::FlowIn;
use crate::sender::FlowOut;
use crate::wire::FlowKey;

impl Engine {
    /// Refuses all calls from here on, which then go to other holders, and tells the linked peers, so that they send none.
    ///
    /// Calls that arrived earlier may still be answered, and [some of the library's roles](RoleName::is_served_while_stopping) take calls until the node drains.
    pub fn stop_taking_calls(&mut self, now: Time) {
        self.cx.links.now = now;
        if !std::mem::replace(&mut self.cx.lifecycle.stopping, true) && self.may_be_called() {
            // A peer with an idle-closed link is told when the link is reopened.
            let awake = self
                .cx
                .links
                .iter()
                .filter(|(_, peer)| !peer.is_idle_closed());
            for node in awake.map(|(node, _)| node).collect::<Vec<_>>() {
                let frame = self.cx.link_layer().stopping_frame(node);
                self.cx.send_encoded_to(node, &frame);
            }
        }
    }

    /// Whether this node refuses calls because it is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.cx.lifecycle.stopping
    }

    /// Whether other nodes may be about to call this node: it has ever registered a role besides the broadcast role, or has been called before.
    #[must_use]
    pub fn may_be_called(&self) -> bool {
        self.cx.group.last_inbox > 1 || self.calls.called_ever
    }

    /// Whether the program has pending requests to answer. The long polls at an elector, a dispatcher or a keeper do not count.
    #[must_use]
    pub fn is_asked(&self) -> bool {
        let is_service = |role: &RoleName| {
            role.is_served_while_stopping() || role.as_str().starts_with(KEEPER_PREFIX)
        };
        let mut asked = self.calls.pending.select(|location| match *location {
            RequestLocation::Inbox(inbox) | RequestLocation::TakenFrom(inbox) => {
                !self.role_of_inbox(inbox).is_some_and(is_service)
            }
            RequestLocation::Application => true,
        });
        asked.next().is_some()
    }

    /// Refuses the calls that no application has taken out of its inbox, for which [`Input::Consumed`](crate::api::Input::Consumed) has not come; they go to other holders.
    ///
    /// Returns the refused calls.
    pub fn refuse_waiting_calls(&mut self, now: Time) -> Vec<ReplyTo> {
        self.cx.links.now = now;
        let waiting = self.calls.pending.select(|location| match *location {
            RequestLocation::Inbox(inbox) => !self
                .role_of_inbox(inbox)
                .is_some_and(RoleName::is_served_while_stopping),
            RequestLocation::TakenFrom(_) | RequestLocation::Application => false,
        });
        let others = waiting.filter(|to| to.origin.node != self.cx.me.id);
        let refused: Vec<ReplyTo> = others.collect();
        for &to in &refused {
            self.calls.pending.remove(&to);
            self.calls
                .refuse(&mut self.cx, to.origin, to.call, Refusal::NotHolder);
        }
        self.cx.lifecycle.drained = false;
        self.finish_step(now);
        self.check_drained();
        refused
    }

    /// Refuses new work from here on, and calls as [`Engine::stop_taking_calls`] does; [`Event::Drained`] follows when all that was sent has been acknowledged or given up.
    pub fn drain(&mut self, now: Time) {
        self.stop_taking_calls(now);
        if !std::mem::replace(&mut self.cx.lifecycle.draining, true) {
            self.begin_stop();
        }
        self.finish_step(now);
        self.check_drained();
    }

    /// Whether [`Event::Drained`] was emitted, and nothing was sent since.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.cx.lifecycle.drained
    }

    /// The flows with messages that a holder has not acknowledged. The sender of an incomplete payload has not been told that it was sent, so that does not count.
    pub fn unacknowledged_flows(&self) -> impl Iterator<Item = FlowId> {
        let is_unacknowledged = |flow: &&FlowOut| {
            !flow.is_settled() && flow.large.as_ref().is_none_or(|large| large.ended)
        };
        self.sender
            .flows
            .values()
            .filter(is_unacknowledged)
            .map(|flow| flow.id)
    }

    /// Whether a message could be lost if this node left at once, because it may not have reached a holder's node.
    #[must_use]
    pub fn has_messages_on_their_way(&self) -> bool {
        self.unacknowledged_flows().any(|id| {
            let flow = &self.sender.flows[&id];
            flow.acknowledged().into_iter().any(|(node, upto)| {
                node != self.cx.me.id && upto + 1 < flow.next() && !self.has_all_arrived_at(node)
            })
        })
    }

    /// Whether a peer has received what this node has sent it, directly or through this node's daemon.
    fn has_all_arrived_at(&self, peer: NodeId) -> bool {
        let daemon = self
            .record()
            .attached
            .as_ref()
            .map(|attached| attached.daemon);
        let peers = daemon.into_iter().chain([peer]);
        let mut sessions = peers.filter_map(|node| self.cx.links.get(node)?.session.as_ref());
        sessions
            .all(|session| session.is_settled() || self.cx.lifecycle.draining && session.may_stop())
    }

    /// Tells the mesh that this node leaves; the driver closes the links when the farewell has gone out.
    pub fn leave(&mut self, now: Time) {
        self.cx.links.now = now;
        self.cx.lifecycle.draining = true;
        self.receiver.send_all_acks(&mut self.cx);
        self.cx.group.membership.leave(now);
        self.finish_step(now);
    }

    /// Marks the messages that are retained or being forwarded at this moment as those that the node waits for.
    pub(crate) fn begin_stop(&mut self) {
        for flow in self.receiver.flows.values_mut() {
            flow.retained.begin_stop();
        }
        let nodes: Vec<NodeId> = self.cx.links.iter().map(|(node, _)| node).collect();
        for node in nodes {
            let peer = self.cx.links.get_mut(node);
            if let Some(session) = peer.and_then(|peer| peer.session.as_mut()) {
                session.begin_stop();
            }
        }
    }

    /// Whether no member depends on the messages that this node retains of another node's flow.
    fn may_leave(&self, flow: &FlowIn) -> bool {
        let FlowKey { origin, epoch, .. } = flow.key;
        if self.cx.links.is_linked(origin) && !self.cx.is_over(origin, epoch) {
            // The origin itself sends the other members whatever arrived since this node began to stop.
            flow.retained.may_stop()
        } else {
            flow.retained.is_empty() || flow.retained.handover.is_done
        }
    }

    /// Emits `Event::Drained` once a draining node has nothing left to wait for.
    pub(super) fn check_drained(&mut self) {
        if !self.cx.lifecycle.draining || self.cx.lifecycle.drained {
            return;
        }
        if planted!(DrainedEarly) {
            self.cx.lifecycle.drained = true;
            self.cx.event(Event::Drained);
            return;
        }
        if self.awaits_nothing() {
            self.cx.lifecycle.drained = true;
            self.cx.event(Event::Drained);
        }
    }

    /// Whether everything sent has been acknowledged or given up, and no member needs the messages that this node retains.
    fn awaits_nothing(&self) -> bool {
        let mut own = self.sender.flows.values();
        self.calls.len() == 0
            && own.all(|flow| flow.is_settled() && flow.large.is_none())
            && self
                .receiver
                .flows
                .values()
                .all(|flow| self.may_leave(flow))
            && self.cx.links.sessions().all(Session::may_stop)
    }
}
