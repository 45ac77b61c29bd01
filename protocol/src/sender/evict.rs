//! Evicting slow members and readmitting them.
//!
//! With `Evict`, the origin removes a member that keeps the window full from the members of the destination set.
//! The set itself notifies the member: it lists the member as evicted, with the last message addressed to it.
//! The evicted member delivers the messages that it has.
//! When its program has taken all of them, it asks to rejoin, and the next destination set names its start.
//! The member reports the messages in between to its inbox as `Lagged`.
//!
//! With `KeepLast`, the origin evicts such a member at once, and the destination set marks it as *lagging*.
//! Of the later messages, the origin keeps the last one of each key, in one copy for all lagging members.
//! When a lagging member has taken what it had, it asks to rejoin and is sent the kept messages.
//! They come in order, with their original sequence numbers, and at most a window at a time.
//! A `LeftOut` frame before each run names the superseded messages.
//! No other node takes part.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::{Event, FlowId, LargeEnd, Origin, Seq};
use crate::canary::planted;
use crate::context::Context;
use crate::flow::kept::Run;
use crate::group::Holder;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::sender::Sender;
use crate::wire::DataHead;

impl Sender {
    /// Starts the eviction timer of a flow that has no room for a batch.
    pub(super) fn on_window_full(&mut self, now: Time, id: FlowId) {
        let flow = self.flows.get_mut(&id);
        if let Some(at) = flow.and_then(|flow| flow.start_eviction_timer(now)) {
            self.eviction_timers.add(at, id);
        }
    }

    /// Starts the eviction timer of a flow that has too many large payloads in flight.
    pub(crate) fn on_larges_full(&mut self, now: Time, id: FlowId) {
        let flow = self.flows.get_mut(&id);
        if let Some(at) = flow.and_then(|flow| flow.start_large_eviction_timer(now)) {
            self.eviction_timers.add(at, id);
        }
    }

    /// Evicts the members that have kept a window full for too long.
    pub(crate) fn evict_slow(&mut self, cx: &mut Context, now: Time) {
        while let Some((at, id)) = self.eviction_timers.take(now) {
            let Some(flow) = self.flows.get_mut(&id) else {
                continue;
            };
            let late = at + STALL_THRESHOLD < now;
            let then = now + GRACE.min(flow.eviction_delay().unwrap_or(GRACE));
            if flow.evicts_at() == Some(at) {
                if late {
                    flow.postpone_eviction(then);
                    self.eviction_timers.add(then, id);
                } else {
                    flow.stop_eviction_timer();
                    self.evict_blockers(cx, now, id);
                }
            } else if flow.evicts_for_larges_at() == Some(at) {
                if late {
                    flow.postpone_large_eviction(then);
                    self.eviction_timers.add(then, id);
                } else {
                    flow.stop_large_eviction_timer();
                    self.evict_for_larges(cx, now, id);
                }
            }
        }
    }

    /// Evicts the members that keep this flow's window full.
    fn evict_blockers(&mut self, cx: &mut Context, now: Time, id: FlowId) {
        for node in self.blockers(cx, id) {
            self.evict(cx, id, node);
        }
        // Stop waiting for the final acknowledgements of former members too.
        self.end_leaving_of(cx, id, None);
        self.settle_flow(cx, id);
        if self.refused.contains(id) {
            self.on_window_full(now, id);
        }
    }

    /// Evicts the members that have not taken the oldest fully sent large payload, because no payload has finished for too long.
    ///
    /// They are also evicted from the parent flow, so that they get no further payloads to buffer until they have taken what they have.
    fn evict_for_larges(&mut self, cx: &mut Context, now: Time, id: FlowId) {
        let ended = self.ended_larges_of(id);
        // A payload that is set aside takes no room, so its members are not the ones that block the flow.
        let Some(oldest) = ended.iter().find(|id| !self.flows[id].is_set_aside()) else {
            // No payload is fully sent, so the delay is not the members' fault.
            self.on_larges_full(now, id);
            return;
        };
        let behind: Vec<NodeId> = self.flows[oldest].behind().map(|m| m.0).collect();
        for node in behind {
            self.evict(cx, id, node);
            for &large in &ended {
                let flow = &self.flows[&large];
                if flow.behind().any(|member| member.0 == node) {
                    self.evict(cx, large, node);
                }
            }
        }
        for large in ended {
            self.end_leaving_of(cx, large, None);
            self.settle_flow(cx, large);
        }
        self.settle_flow(cx, id);
    }

    /// The members that keep a flow from having room, in its window or in their sessions.
    pub(super) fn blockers(&self, cx: &mut Context, id: FlowId) -> Vec<NodeId> {
        let window = self.window_of(cx, id);
        let Some(flow) = self.flows.get(&id) else {
            return Vec::new();
        };
        let mut blockers = flow.blockers(window);
        let members: Vec<NodeId> = flow.members().map(|(node, _)| node).collect();
        let stream = crate::link::stream::StreamName::of_flow(id);
        let full = members.into_iter();
        blockers.extend(full.filter(|&node| !self.session_has_room(cx, node, stream)));
        blockers.sort_unstable();
        blockers.dedup();
        blockers
    }

    pub(super) fn evict(&mut self, cx: &mut Context, id: FlowId, node: NodeId) {
        let key = cx.own_key(id);
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let epoch = flow.members().find(|member| member.0 == node);
        let kept = flow.retained_for(node);
        let Some((lost, (_, epoch))) = flow.evict(node).zip(epoch) else {
            return;
        };
        let (version, announcement) = flow.announcement(key);
        let flow = id;
        let after = Seq(lost.after);
        let upto = Seq(lost.upto);
        cx.event(if self.flows[&id].keeps_last() {
            Event::Lags {
                flow,
                node,
                after,
                upto,
            }
        } else {
            Event::Evicted {
                flow,
                node,
                after,
                upto,
            }
        });
        if id.is_large() && node == cx.me.id {
            self.end_own(cx, id, epoch, LargeEnd::Lagged);
        }
        if node == cx.me.id {
            return cx.on_evicted_from(key);
        }
        // This node may have the only copy of these batches, and releases it once it waits for no member.
        for batch in kept {
            cx.send_retained(Recipient { node, epoch }, key, batch);
        }
        if planted!(EvictedUntold) {
            return;
        }
        cx.announce(Recipient { node, epoch }, key, version, &announcement);
    }

    /// Handles a `Rejoin`: an evicted member has taken what it had and asks to be readmitted.
    pub(crate) fn on_rejoin(
        &mut self,
        cx: &mut Context,
        from: Origin,
        id: FlowId,
        registration: Registration,
        upto: u64,
    ) {
        let Origin { node, epoch } = from;
        let key = cx.own_key(id);
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        if flow.keeps_last() {
            self.catch_up(cx, id, node, epoch, registration, upto);
            return;
        }
        if id.is_large() {
            // A large payload cannot continue after a hole.
            return;
        }
        if flow.readmit(node, epoch, registration).is_none() {
            return;
        }
        self.refresh_flow(cx, id);
        let flow = self.flows.get_mut(&id).expect("a refresh keeps the flow");
        let start = Seq(flow.next());
        let (version, announcement) = flow.announcement(key);
        cx.event(Event::Readmitted {
            flow: id,
            node: from.node,
            start,
        });
        cx.announce(Recipient { node, epoch }, key, version, &announcement);
    }

    /// Readmits this node to its own flow, after its program has taken the messages from before the eviction.
    pub(super) fn readmit_own(&mut self, cx: &mut Context, id: FlowId) {
        let node = cx.me.id;
        let epoch = cx.me.epoch;
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let registration = flow.any_registration_of(node);
        if let Some(registration) = registration.filter(|_| flow.keeps_last()) {
            let upto = flow.evicted_upto(node).unwrap_or(0);
            self.catch_up(cx, id, node, epoch, registration, upto);
            return;
        }
        let Some(upto) =
            registration.and_then(|registration| flow.readmit(node, epoch, registration))
        else {
            return;
        };
        self.refresh_flow(cx, id);
        let flow = self.flows.get_mut(&id).expect("a refresh keeps the flow");
        let start = flow
            .mark_first_delivery(node)
            .map_or(flow.next(), |(start, _)| start);
        flow.delivered_own = start - 1;
        cx.event(Event::Readmitted {
            flow: id,
            node,
            start: Seq(start),
        });
        if let Some(inbox) = self.flows[&id].outlet(cx) {
            cx.report_lag(&inbox, cx.own_key(id), upto + 1, start - 1);
        }
    }

    /// In a `KeepLast` flow, lets the members that block it lag; returns whether the flow has room afterwards.
    pub(super) fn let_blockers_lag(&mut self, cx: &mut Context, id: FlowId) -> bool {
        let flow = self.flows.get(&id);
        if !flow.is_some_and(|flow| flow.keeps_last()) {
            return false;
        }
        for node in self.blockers(cx, id) {
            self.evict(cx, id, node);
        }
        // The caller learns the result at once, so no `Writable` event is due.
        self.refused.remove(id);
        self.settle_flow(cx, id);
        self.has_room(cx, id)
    }

    /// Sends the next kept messages to a lagging member that has taken all messages up to `upto`.
    pub(super) fn catch_up(
        &mut self,
        cx: &mut Context,
        id: FlowId,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
        upto: u64,
    ) {
        // Use half a window, because the messages that follow at once may fill another one.
        let window = cx.window_with(node) / 2;
        let key = cx.own_key(id);
        let holder = Holder {
            node,
            epoch,
            registration,
        };
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let Some(next) = flow.catch_up(holder, upto, window) else {
            return;
        };
        // Announce first which messages exist, so that the member can report a gap if this node dies.
        let (version, announcement) = flow.announcement(key);
        let to = Recipient { node, epoch };
        if node != cx.me.id {
            cx.announce(to, key, version, &announcement);
        }
        let mut after = next.after;
        for run in next.runs {
            if run.first > after + 1 {
                self.leave_out(cx, id, to, registration, after + 1, run.first - 1);
            }
            after = run.last;
            self.send_kept(cx, id, to, version, run);
        }
        let Some(flow) = self.flows.get_mut(&id).filter(|_| next.complete) else {
            return;
        };
        if let Some(start) = flow.readmit_lagging(node) {
            let (version, announcement) = flow.announcement(key);
            cx.event(Event::Readmitted {
                flow: id,
                node,
                start: Seq(start),
            });
            if node != cx.me.id {
                cx.announce(to, key, version, &announcement);
            }
        }
    }

    /// Tells a lagging member and the local program which messages were superseded.
    pub(crate) fn leave_out(
        &mut self,
        cx: &mut Context,
        id: FlowId,
        to: Recipient,
        registration: Registration,
        first: u64,
        last: u64,
    ) {
        cx.event(Event::Superseded {
            flow: id,
            node: to.node,
            first: Seq(first),
            last: Seq(last),
        });
        if to.node != cx.me.id {
            let head = DataHead::LeftOut {
                flow: id,
                registration,
                upto: last,
            };
            cx.push(to, &head, Bytes::new(), Cargo::Plain);
            return;
        }
        let flow = self
            .flows
            .get_mut(&id)
            .expect("only open flows leave messages out");
        flow.delivered_own = last;
        if let Some(inbox) = flow.outlet(cx) {
            cx.report_superseded(&inbox, cx.own_key(id), first, last);
        }
    }

    /// Sends a run of kept messages to one member.
    pub(super) fn send_kept(
        &mut self,
        cx: &mut Context,
        id: FlowId,
        to: Recipient,
        version: u32,
        run: Run,
    ) {
        let Run { first, last, batch } = run;
        if to.node == cx.me.id {
            self.deliver_own(cx, id, first, last, batch);
            return;
        }
        let stability = self.flows[&id].settled().min(first - 1);
        let head = DataHead::Batch {
            key: cx.own_key(id),
            version,
            first,
            count: batch.count(),
            stability,
            deps: Vec::new(),
            headers: batch.encoded_headers(),
            terms: batch.terms(self.flows[&id].slow(), cx.links.now),
        };
        let (_, body) = batch.parts();
        let frame = OutFrame {
            head: batch.encode_head(&head),
            body: body.clone(),
            cargo: Cargo::Own {
                flow: id,
                upto: last,
                announces: false,
            },
        };
        let stream = StreamName::of_flow(id);
        cx.send_changes(to);
        cx.links.push(cx.me.epoch, to, stream, frame, &mut cx.out);
    }
}

/// If an eviction deadline is handled this much too late, this node itself was stalled and does not know what its members did meanwhile.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(250);
/// How long members have to acknowledge after this node was stalled.
const GRACE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rolecast_membership::{Epoch, Identity, Profile, Record};

    use super::*;
    use crate::api::Delivery;
    use crate::api::config::{Config, Limits};
    use crate::api::error::MulticastError;
    use crate::api::mode::Mode;
    use crate::api::mode::SlowMembers;
    use crate::api::{Input, Output, Ticket};
    use crate::engine::Engine;
    use crate::wire::batch::Batch;
    use crate::wire::strategies::{addr, id};

    /// A node that sends to a role that it holds itself, and does not read its inbox.
    struct Alone {
        engine: Engine,
        flow: FlowId,
        tickets: Vec<Ticket>,
    }

    const AFTER: Duration = Duration::from_millis(500);

    fn at(ms: u64) -> Time {
        Time::from_millis(ms)
    }

    impl Alone {
        fn new() -> Self {
            Alone::with_window(4)
        }

        fn with_window(flow_window_bytes: usize) -> Self {
            let identity = Identity {
                id: id(1),
                epoch: Epoch(1),
                addr: addr(),
            };
            let limits = Limits {
                flow_window_bytes,
                ..Limits::default()
            };
            let record = Record::new(identity);
            let seeds = Vec::new();
            let config = Config::new(record, seeds, Profile::Local, limits);
            let mut engine = Engine::new(config, 1, at(0));
            let role: rolecast_membership::RoleName = "r".parse().expect("a role");
            engine.take_up(at(0), role.clone()).expect("it is free");
            let slow = SlowMembers::Evict { after: AFTER };
            let flow = engine.open_flow(at(0), role, Mode::default(), slow);
            Alone {
                engine,
                flow: flow.expect("few flows"),
                tickets: Vec::new(),
            }
        }

        fn send(&mut self, now: Time) -> Result<usize, MulticastError> {
            let batch = Batch::single(Bytes::from_static(b"four"), None);
            let sent = self.engine.multicast(now, self.flow, batch);
            sent.map(|accepted| accepted.members)
        }

        /// The engine's outputs that concern slow members, as text.
        fn hears(&mut self) -> Vec<String> {
            let mut lines = Vec::new();
            while let Some(output) = self.engine.poll_output() {
                match output {
                    Output::Event(Event::Evicted { after, upto, .. }) => {
                        lines.push(format!("evicted {}..{}", after.0, upto.0));
                    }
                    Output::Event(Event::Readmitted { start, .. }) => {
                        lines.push(format!("readmitted {}", start.0));
                    }
                    Output::Deliver { delivery, .. } => match delivery {
                        Delivery::Messages { first, ticket, .. } => {
                            self.tickets.push(ticket);
                            lines.push(format!("message {}", first.0));
                        }
                        Delivery::Lagged(l) => {
                            lines.push(format!("lagged {}..{}", l.first.0, l.last.0));
                        }
                        Delivery::Large {
                            seq, large, ticket, ..
                        } => {
                            self.tickets.push(ticket);
                            lines.push(format!("large {} at {}", of_large(large), seq.0));
                        }
                        Delivery::LargeEnd { flow, end, .. } => {
                            lines.push(format!("large {} ends: {end:?}", of_large(flow)));
                        }
                        Delivery::Started(s) => lines.push(format!("started {}", s.first.0)),
                        _ => {}
                    },
                    _ => {}
                }
            }
            lines
        }
    }

    #[test]
    fn a_node_may_be_too_slow_for_itself_and_comes_back() {
        let mut alone = Alone::new();
        assert_eq!(alone.send(at(0)), Ok(1));
        assert_eq!(alone.send(at(10)), Err(MulticastError::Full));
        alone.engine.handle(at(509), Input::Timeout);
        assert_eq!(alone.hears(), ["message 1"]);
        alone.engine.handle(at(510), Input::Timeout);
        assert_eq!(alone.hears(), ["evicted 0..1"]);
        assert_eq!(alone.send(at(520)), Ok(0), "it is left out");
        let ticket = alone.tickets.remove(0);
        alone.engine.handle(at(530), Input::Consumed { ticket });
        assert_eq!(alone.hears(), ["readmitted 3", "lagged 2..2", "started 3"]);
        assert_eq!(alone.send(at(540)), Ok(1));
        assert_eq!(alone.hears(), ["message 3"]);
    }

    /// The number of a large payload.
    fn of_large(flow: FlowId) -> u32 {
        flow.0 - FlowId::LARGE_FIRST.0
    }

    #[test]
    fn unread_large_payloads_do_not_block_later_ones() {
        let mut alone = Alone::with_window(10_000);
        let begin = |alone: &mut Alone, now| {
            alone
                .engine
                .open_large(now, alone.flow, None, crate::Headers::new())
        };
        for _ in 0..crate::flow::LARGE_OPEN_MAX {
            let (large, accepted) = begin(&mut alone, at(0)).expect("there is a place");
            assert_eq!(accepted.members, 1);
            let chunk = Bytes::from_static(b"a chunk");
            let sent = alone.engine.send_chunk(at(0), large, chunk);
            sent.and_then(|()| alone.engine.end_large(at(0), large, true))
                .expect("there is room");
        }
        alone.hears();
        alone.engine.handle(at(900), Input::Timeout);
        assert_eq!(
            alone.hears(),
            [""; 0],
            "the program does not want to begin another one"
        );
        assert_eq!(begin(&mut alone, at(1_000)), Err(MulticastError::Full));
        alone.engine.handle(at(1_499), Input::Timeout);
        assert_eq!(alone.hears(), [""; 0]);
        alone.engine.handle(at(1_500), Input::Timeout);
        let lines = alone.hears();
        assert_eq!(lines[0], "evicted 0..16", "of the flow that announces them");
        assert_eq!(lines.iter().filter(|s| *s == "evicted 0..2").count(), 16);
        let (_, accepted) = begin(&mut alone, at(1_510)).expect("there is a place");
        assert_eq!(accepted.members, 0, "it is left out");

        // The node is readmitted when it has taken the announcements.
        for ticket in std::mem::take(&mut alone.tickets) {
            alone.engine.handle(at(1_520), Input::Consumed { ticket });
        }
        assert_eq!(
            alone.hears(),
            ["readmitted 18", "lagged 17..17", "started 18"]
        );
        let (_, accepted) = begin(&mut alone, at(1_530)).expect("there is a place");
        assert_eq!(accepted.members, 1);
    }

    #[test]
    fn a_stalled_node_grants_a_grace_period_before_evicting() {
        let mut alone = Alone::new();
        assert_eq!(alone.send(at(0)), Ok(1));
        assert_eq!(alone.send(at(0)), Err(MulticastError::Full));
        alone.engine.handle(at(5_000), Input::Timeout);
        assert_eq!(
            alone.hears(),
            ["message 1"],
            "who knows what happened meanwhile"
        );
        alone.engine.handle(at(5_500), Input::Timeout);
        assert_eq!(alone.hears(), ["evicted 0..1"]);
    }
}
