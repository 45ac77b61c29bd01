//! The receive path: handles destination sets and batches, drops duplicates, delivers, and tracks what the application has taken.

use std::collections::BTreeSet;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, RoleName, Time};

use crate::api::mode::Mode;
use crate::api::{Delivery, FlowId, InboxId, Origin, Refusal, Seq, Started, Ticket, TicketKind};
use crate::canary::planted;
use crate::engine::Engine;
use crate::large::{Incoming, Stage};
use crate::receiver::{Arrival, FlowIn, Ready, Receiver};
use crate::repair::spread;
use crate::wire::batch::{Batch, Note};
use crate::wire::dest_set::{DestEvicted, DestMember, DestSet, Undelivered};
use crate::wire::{Dep, FlowKey, SEQ_MAX};

/// An acknowledgement is sent at once when the application has taken one part in this many of the window.
const WINDOW_PARTS: usize = 8;
/// The limit on a flow's untaken and held-back bytes, in units of one window plus the batch that may exceed it.
/// An origin that respects the window needs one unit.
/// It may send as much again if it briefly did not see this member as a holder of the role.
const UNTAKEN_WINDOWS: usize = 4;

/// The reason for closing the link to an origin that exceeds the window.
/// The origin is not always at fault: it may have learned of a smaller window too late.
pub(crate) const TOO_MUCH: &str = "more than the window of a flow";

/// The head of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchNumbers {
    pub(crate) key: FlowKey,
    /// The version of the destination set.
    pub(crate) version: u32,
    pub(crate) first: u64,
    pub(crate) count: u32,
    pub(crate) stability: u64,
}

impl Receiver {
    /// Whether a flow belongs to an incarnation that has ended for good, and this node has no state for it.
    ///
    /// Such a flow can have state if a later incarnation of the origin names undelivered ranges of it, which may still arrive or be given up.
    pub(crate) fn is_forgotten(&self, key: FlowKey) -> bool {
        self.forgotten.contains(key) && !self.flows.contains_key(&key)
    }

    /// Whether an earlier incarnation of the origin went on sending without this node, because it had declared this node down.
    fn is_passed_over(&self, set: &DestSet, own: &DestMember) -> bool {
        let had = self.had_of_former_incarnations(set.born, set.key);
        let undelivered = own
            .undelivered
            .last()
            .map_or(0, |undelivered| undelivered.last);
        had.max(undelivered) + 1 < own.start + own.replayed
    }

    /// Whether this inbox received the flow from an earlier incarnation of the origin.
    fn goes_on(&self, set: &DestSet, inbox: Option<InboxId>) -> bool {
        let mut former = self.in_incarnations(set.born, set.key);
        inbox.is_some() && former.any(|f| f.key != set.key && f.inbox() == inbox)
    }

    /// Whether a registration is known to have been given any of the flow, in the origin's incarnations from `born` to `latest`.
    fn was_told_in(&self, registration: Registration, born: Epoch, latest: FlowKey) -> bool {
        let mut known = self.in_incarnations(born, latest);
        known.any(|flow| flow.registration() == registration && flow.watermark() > 0)
            || self.forgotten.was_told(latest, born, registration)
    }

    /// The states of one flow in the origin's incarnations from `born` to `latest`.
    fn in_incarnations(&self, born: Epoch, latest: FlowKey) -> impl Iterator<Item = &FlowIn> + '_ {
        let mut next = Some(born);
        // Jumps from one incarnation to the next, since each may have many flows.
        std::iter::from_fn(move || {
            let first = FlowKey {
                epoch: next?,
                flow: FlowId(0),
                ..latest
            };
            let mut known = (first <= latest).then(|| self.flows.range(first..=latest))?;
            let epoch = known.next()?.0.epoch;
            next = epoch.0.checked_add(1).map(Epoch);
            Some(self.flows.get(&FlowKey { epoch, ..latest }))
        })
        .flatten()
    }

    /// The highest watermark of one flow in the origin's incarnations from `born` to `latest`.
    fn had_of_former_incarnations(&self, born: Epoch, latest: FlowKey) -> u64 {
        if born > latest.epoch {
            return 0;
        }
        self.in_incarnations(born, latest)
            .map(FlowIn::watermark)
            .chain([self.forgotten.watermark(latest.origin, latest.flow, born)])
            .max()
            .unwrap_or(0)
    }
}

impl BatchNumbers {
    /// Validates the numbers and returns that of the last message.
    fn check(&self) -> Result<u64, &'static str> {
        let last = self
            .first
            .saturating_add(self.count.into())
            .saturating_sub(1);
        let is_possible = self.first > 0 && self.count > 0 && self.stability < self.first;
        match is_possible && last <= SEQ_MAX {
            true => Ok(last),
            false => Err("a batch with an impossible number"),
        }
    }
}

/// What this node knew of a flow before a destination set arrived.
struct Before {
    /// Whether this node had state for the flow.
    known: bool,
    /// Whether the inbox was already receiving the flow, possibly from an earlier incarnation of the origin.
    goes_on: bool,
    /// Whether the current registration of the role was given any of the flow.
    told: bool,
    /// Whether an earlier incarnation of the origin went on sending without this node.
    passed_over: bool,
}

impl Before {
    fn is_unheard_of(&self) -> bool {
        !self.goes_on && !self.told
    }
}

impl Receiver {
    fn check_dest_set(&self, set: &DestSet) -> Result<(), &'static str> {
        let impossible = |member: &DestMember| member.start > SEQ_MAX;
        match !set.is_well_formed() || set.members.iter().any(impossible) {
            true => Err("a malformed destination set"),
            false => self.check_large(set),
        }
    }

    fn before(
        &self,
        set: &DestSet,
        own: Option<&DestMember>,
        (known, inbox): (bool, Option<InboxId>),
    ) -> Before {
        Before {
            known,
            goes_on: known || self.goes_on(set, inbox),
            told: own.is_some_and(|own| self.was_told_in(own.registration, set.born, set.key)),
            passed_over: !known && own.is_some_and(|own| self.is_passed_over(set, own)),
        }
    }
}

impl Engine {
    pub(crate) fn on_dest_set(
        &mut self,
        now: Time,
        from: Origin,
        set: DestSet,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        self.receiver.check_dest_set(&set)?;
        let (key, large) = (set.key, set.large);
        if key.origin == self.me.id || self.is_over_here(from.node, &set) {
            return Ok(());
        }
        let evicted = set.evicted(self.me.id).copied();
        let own = meant_for(&set, self.me.id);
        let inbox = self.inbox_for(&set);
        let known = self.receiver.flows.contains_key(&key);
        if !known && own.is_some() && self.quarantines_set(now, from, key, frame) {
            return Ok(());
        }
        let before = self.receiver.before(&set, own.as_ref(), (known, inbox));
        if let Some(member) = &own {
            self.flow_in(from.node, key, set.mode, member, member.start)?;
        }
        let (born, mode, role) = (set.born, set.mode, set.role.clone());
        let given_up = self.ordering.given_up_unknown(key);
        let Some(flow) = self.receiver.flows.get_mut(&key) else {
            return Ok(());
        };
        if flow.mode != mode {
            return Err("a flow that changes its mode");
        }
        if from.node == key.origin {
            flow.announcer = from.node;
        }
        let announcer = flow.announcer;
        let news = set.version > flow.newest_version();
        let restarted = flow.learn(set, frame.clone(), own.as_ref(), given_up);
        flow.hold(now);
        let Some(member) = own else {
            return Ok(());
        };
        let mine = (flow.own_epoch(), flow.registration()) == (member.epoch, member.registration);
        if mine {
            flow.bind(&role, inbox);
        }
        if let Some(large) = large {
            self.on_large_announced(now, key, large.length);
            if evicted.is_some() && mine {
                self.on_evicted_from_large(key);
            }
            return Ok(());
        }
        self.report_beginning(now, key, (&member, inbox), (&before, restarted));
        match evicted {
            Some(DestEvicted { upto, lags, .. }) if news && mine => {
                self.on_evicted(now, key, (upto, lags));
            }
            None if news && mine => self.on_readmitted(now, key, member.start),
            _ => {}
        }
        if inbox.is_some() {
            for undelivered in &member.undelivered {
                let flow = (announcer, born, key, mode);
                self.miss_former_incarnation(now, flow, &member, undelivered, (&role, inbox))?;
            }
        }
        Ok(())
    }

    /// Whether a destination set belongs to a flow that this node has forgotten, or to a large payload that has ended.
    fn is_over_here(&mut self, from: NodeId, set: &DestSet) -> bool {
        let key = set.key;
        if self.receiver.is_forgotten(key) && !self.is_news(set) {
            self.note_forgotten(from, set);
            return true;
        }
        if let Some(large) = &set.large {
            self.receiver.finished.raise(key, large.oldest);
            self.receiver.let_go_before(key, large.oldest);
            // `finished` may also cover a payload that has not ended, so a flow that has state goes on.
            if self.receiver.finished.contains(key) && !self.receiver.flows.contains_key(&key) {
                return true;
            }
        }
        false
    }

    /// Tells an inbox at which message a flow starts for it, if the destination set makes it start or resume.
    fn report_beginning(
        &mut self,
        now: Time,
        key: FlowKey,
        (member, inbox): (&DestMember, Option<InboxId>),
        (before, restarted): (&Before, bool),
    ) {
        let (key_of_first, first, begins) = match member.undelivered.first() {
            None => {
                let first = (member.start, member.replayed);
                (key, first, restarted || !before.goes_on)
            }
            Some(&Undelivered { epoch, first, .. }) => {
                (FlowKey { epoch, ..key }, (first, 0), before.is_unheard_of())
            }
        };
        let replayed_upto = member.start + member.replayed - 1;
        let flow = self
            .receiver
            .flows
            .get_mut(&key)
            .expect("it was just found");
        if begins && member.replayed > 0 {
            flow.know_upto(now, replayed_upto);
        }
        if before.goes_on && !before.known && member.replayed > 0 {
            // An inbox that continues from an earlier incarnation of the origin did not ask for a replay of what was sent meanwhile.
            flow.pass_over(replayed_upto);
            self.receiver.ack_later(now, key);
        }
        if let Some(inbox) = inbox.filter(|_| begins) {
            self.report_start(inbox, key_of_first, first);
        }
        let begins_here = begins && member.undelivered.is_empty();
        if let Some(inbox) = inbox.filter(|_| before.passed_over && !begins_here) {
            let first = match before.goes_on {
                true => (replayed_upto + 1, 0),
                false => (member.start, member.replayed),
            };
            self.report_start(inbox, key, first);
        }
    }

    /// Handles an undelivered range: messages that an earlier incarnation of the origin sent and this member did not acknowledge.
    /// Each of them has already arrived, will be forwarded by another member, or is lost.
    fn miss_former_incarnation(
        &mut self,
        now: Time,
        (announcer, born, key, mode): (NodeId, Epoch, FlowKey, Mode),
        member: &DestMember,
        undelivered: &Undelivered,
        (role, inbox): (&RoleName, Option<InboxId>),
    ) -> Result<(), &'static str> {
        let epoch = undelivered.epoch;
        let earlier = FlowKey { epoch, ..key };
        let had = self.receiver.had_of_former_incarnations(born, earlier);
        let (first, upto) = (undelivered.first.max(had + 1), undelivered.last);
        if first > upto {
            return Ok(());
        }
        self.flow_in(announcer, earlier, mode, member, first)?;
        // Messages before the range are not undelivered: if this node had been evicted, it was readmitted at the start of the range.
        self.on_readmitted(now, earlier, undelivered.first);
        if let Some(flow) = self.receiver.flows.get_mut(&earlier) {
            flow.pass_to(member, first);
            if (flow.own_epoch(), flow.registration()) == (member.epoch, member.registration) {
                flow.bind(role, inbox);
            }
            flow.know_upto(now, upto);
        }
        Ok(())
    }

    /// Whether a destination set addresses the current registration from a message beyond the forgotten flow's watermark.
    /// In that case this node had declared the origin down, and other nodes know that it is back.
    fn is_news(&self, set: &DestSet) -> bool {
        let FlowKey { origin, flow, .. } = set.key;
        let heard = self.receiver.forgotten.watermark(origin, flow, set.born);
        let later = set.member(self.me.id).is_some_and(|own| own.start > heard);
        later && !flow.is_large() && self.inbox_for(set).is_some()
    }

    /// Tells an inbox at which message a flow starts for it, unless that is message 1 and nothing is replayed.
    /// `replayed` is the number of messages from `start` on that were sent before the inbox existed.
    pub(crate) fn report_start(
        &mut self,
        inbox: InboxId,
        key: FlowKey,
        (start, replayed): (u64, u64),
    ) {
        if (start > 1 || replayed > 0) && !planted!(StartUnreported) {
            let replayed = match planted!(ReplayUntold) {
                true => 0,
                false => replayed + u64::from(planted!(ReplayOverLive) && replayed > 0),
            };
            let started = Started {
                origin: key.origin(),
                flow: key.flow,
                first: Seq(start),
                replayed,
            };
            self.deliver(inbox, Delivery::Started(started));
        }
    }

    /// Creates the state for a flow if there is none and `announcer` may announce another flow.
    fn flow_in(
        &mut self,
        announcer: NodeId,
        key: FlowKey,
        mode: Mode,
        member: &DestMember,
        start: u64,
    ) -> Result<(), &'static str> {
        if self.receiver.flows.contains_key(&key) || !self.receiver.may_announce(announcer, key)? {
            return Ok(());
        }
        // The flow may have been forgotten while its origin was unreachable.
        // Messages that this registration received, or that were reported to it as lost, must not be delivered again.
        let told = self.receiver.forgotten.told(key, member.registration);
        let start = start.max(self.ordering.given_up_unknown(key).max(told) + 1);
        let mut flow = FlowIn::new(key, mode, member, start);
        flow.announcer = announcer;
        self.receiver.flows.insert(key, flow);
        Ok(())
    }

    /// The inbox for messages to this destination set, if the set names this node's current incarnation and registration.
    pub(crate) fn inbox_for(&self, set: &DestSet) -> Option<InboxId> {
        let member = meant_for(set, self.me.id)?;
        let registration = self.own_role(&set.role)?;
        let present =
            (self.me.epoch, registration.registration) == (member.epoch, member.registration);
        present.then_some(registration.inbox)
    }

    pub(crate) fn on_batch(
        &mut self,
        now: Time,
        from: NodeId,
        (numbers, deps): (BatchNumbers, &[Dep]),
        head: &Bytes,
        body: &Bytes,
    ) -> Result<(), &'static str> {
        let last = numbers.check()?;
        let &BatchNumbers {
            key,
            version,
            first,
            count,
            stability,
        } = &numbers;
        let untaken_bytes_max = self.untaken_bytes_max();
        self.on_stability(key, version, stability);
        let Some(flow) = self.receiver.flows.get_mut(&key) else {
            self.ask_for_set(now, from, key, last);
            return Ok(());
        };
        if flow.is_duplicate(first, last) {
            #[cfg(feature = "canaries")]
            if planted!(DuplicateDelivered) {
                self.deliver_duplicate(key, first, count, body.clone());
            }
            return Ok(());
        }
        if flow.dest_set(version).is_none() && spread::origin_keeps(flow.mode) {
            // Without the destination set, it is unknown whether the batch is addressed to this registration.
            self.ask_for_set(now, from, key, last);
            return Ok(());
        }
        if flow.untaken_bytes() + flow.early_bytes() >= untaken_bytes_max {
            // A peer that only forwards the origin's excess is not at fault.
            return match from == key.origin {
                true => Err(TOO_MUCH),
                false => Ok(()),
            };
        }
        let batch = Batch::parse(count, body.clone()).ok_or("a malformed batch")?;
        if batch.asks() && from == key.origin && self.owes_acknowledgements(from) {
            return Err("it asks and does not acknowledge the answers");
        }
        self.receiver.check_chunk(from, key, first, &batch)?;
        if !key.flow.is_large() && batch.noted().is_none() {
            self.links.on_small(now);
        }
        if self.receive_first(now, (&numbers, last), deps, batch)? {
            self.pass_on(now, from, &numbers, head, body);
            if planted!(OrderIgnored) {
                let flow = self.receiver.flows.get_mut(&key);
                flow.and_then(|flow| flow.give_up(now, u64::MAX));
            }
            self.deliver_ready(now, key);
            self.follow_safety(now, key);
        }
        Ok(())
    }

    /// Buffers a batch that is not a duplicate; returns `false` if the batch is of no use or there is no room for it.
    fn receive_first(
        &mut self,
        now: Time,
        (numbers, last): (&BatchNumbers, u64),
        deps: &[Dep],
        batch: Batch,
    ) -> Result<bool, &'static str> {
        let &BatchNumbers {
            key,
            version,
            first,
            ..
        } = numbers;
        let flow = self
            .receiver
            .flows
            .get_mut(&key)
            .expect("it was just found");
        let is_over = |large: &Incoming| large.stage != Stage::Open;
        if flow.large.as_ref().is_some_and(is_over) {
            return Ok(false);
        }
        let Some(deps) = flow.resolve(version, deps)? else {
            return Ok(false);
        };
        if first <= flow.held() + 1 {
            flow.forget_dest_sets_before(version);
        }
        let room = self.limits.flow_window_bytes;
        let arrival = flow.arrive(now, first, last, (version, deps), batch, room);
        Ok(arrival == Arrival::First)
    }

    /// The number of untaken bytes of a flow at which no more batches are accepted.
    fn untaken_bytes_max(&self) -> usize {
        UNTAKEN_WINDOWS * (self.limits.flow_window_bytes + self.limits.batch_bytes_max())
    }

    /// Delivers a batch that was delivered before.
    #[cfg(feature = "canaries")]
    fn deliver_duplicate(&mut self, key: FlowKey, first: u64, count: u32, body: Bytes) {
        let inbox = self.receiver.flows.get(&key).and_then(|flow| flow.inbox());
        if let (Some(inbox), Some(batch)) = (inbox, Batch::parse(count, body)) {
            let upto = first + u64::from(count) - 1;
            let ticket = Ticket {
                kind: TicketKind::Flow {
                    key,
                    upto,
                    bytes: 0,
                },
            };
            let origin = Origin {
                node: key.origin,
                epoch: key.epoch,
            };
            let first = Seq(first);
            let delivery = Delivery::Messages {
                origin,
                flow: key.flow,
                first,
                batch,
                ticket,
            };
            self.deliver(inbox, delivery);
        }
    }

    pub(crate) fn deliver_ready(&mut self, now: Time, key: FlowKey) {
        if key.flow.is_large() {
            self.deliver_chunks(now, key);
            return;
        }
        while let Some(flow) = self.receiver.flows.get_mut(&key)
            && let Some(Ready {
                first,
                last,
                batch,
                skip,
            }) = flow.pop_ready(now)
        {
            let origin = Origin {
                node: key.origin,
                epoch: key.epoch,
            };
            let (bytes, inbox) = (batch.cost_bytes(), flow.inbox());
            let batch = batch.without_first(skip);
            match inbox {
                Some(inbox) => {
                    flow.await_taking(first, last, bytes);
                    let ticket = Ticket {
                        kind: TicketKind::Flow {
                            key,
                            upto: last,
                            bytes,
                        },
                    };
                    let announced = batch.noted().copied();
                    let (flow, first) = (key.flow, Seq(first));
                    let delivery = match batch.noted() {
                        Some(&Note::Large {
                            flow: large,
                            length,
                        }) => Delivery::Large {
                            origin,
                            flow,
                            seq: first,
                            large,
                            length,
                            ticket,
                        },
                        _ => Delivery::Messages {
                            origin,
                            flow,
                            first,
                            batch,
                            ticket,
                        },
                    };
                    self.deliver(inbox, delivery);
                    if let Some(Note::Large { flow, length }) = announced {
                        self.expect_large(now, key, FlowKey { flow, ..key }, length);
                    }
                }
                None => self.refuse_questions(origin, batch),
            }
            self.receiver.ack_later(now, key);
        }
    }

    /// Refuses the requests in a batch that has no inbox to go to.
    fn refuse_questions(&mut self, origin: Origin, batch: Batch) {
        for call in batch.questions() {
            self.refuse(origin, call, Refusal::NotHolder);
        }
    }

    /// The application has taken messages of a flow.
    pub(crate) fn on_taken(&mut self, now: Time, key: FlowKey, upto: u64, bytes: usize) {
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.on_taken(upto, bytes);
            let much = flow.unacked_bytes >= self.limits.flow_window_bytes / WINDOW_PARTS;
            self.receiver.ack_later(now, key);
            if much {
                self.send_acks_to(key.origin);
            }
            self.report_finished(key);
            self.rejoin_if_done(key);
        }
    }

    /// Detaches all flows from an inbox that is closed.
    /// Their origins get an acknowledgement at once, before they learn that the role was dropped and count this member as lost.
    pub(crate) fn close_flows_into(&mut self, now: Time, inbox: InboxId) {
        let flows = self.receiver.flows.values();
        let into = flows.filter(|flow| flow.inbox() == Some(inbox));
        let into = into.map(|flow| flow.key).collect();
        self.close_flows(now, into);
    }

    /// Detaches these flows from their inboxes and sends their origins an acknowledgement at once.
    pub(crate) fn close_flows(&mut self, now: Time, closed: Vec<FlowKey>) {
        if planted!(DroppedRoleDelivered) {
            return;
        }
        for &key in &closed {
            let flow = self
                .receiver
                .flows
                .get_mut(&key)
                .expect("it was just found");
            flow.close_inbox();
            if let Some(large) = &mut flow.large
                && large.stage == Stage::Open
            {
                large.stage = Stage::Closed;
            }
            self.receiver.ack_later(now, key);
        }
        let origins: BTreeSet<NodeId> = closed.iter().map(|key| key.origin).collect();
        for origin in origins {
            self.send_acks_to(origin);
        }
    }
}

/// A node's entry in a destination set, whether it is a member or was evicted.
fn meant_for(set: &DestSet, node: NodeId) -> Option<DestMember> {
    let evicted = set.evicted(node).map(|evicted| DestMember {
        node,
        epoch: evicted.epoch,
        registration: evicted.registration,
        start: evicted.start,
        replayed: 0,
        undelivered: Vec::new(),
    });
    set.member(node).cloned().or(evicted)
}
