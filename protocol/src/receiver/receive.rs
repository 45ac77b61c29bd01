//! The receive path: handles destination sets, checks batches and drops duplicates.

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::Origin;
use crate::api::mode::Mode;
use crate::context::Context;
use crate::flow::KnownDestSet;
use crate::flow::dissemination::{self, Audience};
use crate::group::patterns::Outlet;
use crate::link::session::Recipient;
use crate::link::stream::Cargo;
use crate::receiver::forgotten::Addressed;
use crate::receiver::large::{Incoming, Stage};
use crate::receiver::{Arrival, FlowIn, Receiver};
use crate::wire::batch::{Batch, Body};
use crate::wire::dest_set::{DestEvicted, DestMember, DestSet, Undelivered};
use crate::wire::digest::Span;
use crate::wire::{DataHead, Dep, FlowKey, SEQ_MAX, decode_data};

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

/// The head of a batch, with the number of its last message that [`BatchNumbers::check`] returned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckedNumbers<'a> {
    pub(crate) numbers: &'a BatchNumbers,
    pub(crate) last: u64,
}

/// What has become of a received batch.
pub(crate) enum Acceptance {
    /// It is here for the first time, and waits for delivery.
    First,
    /// It is a duplicate, is not wanted, or found no room.
    Ignored,
    /// Its destination set is not known.
    LacksSet,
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
        let had = self.watermark_across_incarnations(set.first_epoch, set.key);
        let undelivered = own
            .undelivered
            .last()
            .map_or(0, |undelivered| undelivered.last);
        had.max(undelivered) + 1 < own.start + own.replayed
    }

    /// Whether this inbox received the flow from an earlier incarnation of the origin.
    fn goes_on(&self, set: &DestSet, inbox: Option<&Outlet>) -> bool {
        let mut former = self.in_incarnations(set.first_epoch, set.key);
        inbox.is_some() && former.any(|f| f.key != set.key && f.has_inbox())
    }

    /// Whether a registration is known to have been given any of the flow, in the origin's incarnations from `born` to `latest`.
    fn was_delivered_in(&self, registration: Registration, born: Epoch, latest: FlowKey) -> bool {
        let mut known = self.in_incarnations(born, latest);
        known.any(|flow| flow.registration() == registration && flow.watermark() > 0)
            || self.forgotten.was_delivered(latest, born, registration)
    }

    /// The states of one flow in the origin's incarnations from `born` to `latest`.
    fn in_incarnations(&self, born: Epoch, latest: FlowKey) -> impl Iterator<Item = &FlowIn> + '_ {
        self.flows.in_epochs(latest, born..=latest.epoch)
    }

    /// The highest watermark of one flow in the origin's incarnations from `born` to `latest`.
    fn watermark_across_incarnations(&self, born: Epoch, latest: FlowKey) -> u64 {
        if born > latest.epoch {
            return 0;
        }
        self.in_incarnations(born, latest)
            .map(FlowIn::watermark)
            .chain([self.forgotten.watermark(latest.origin, latest.flow, born)])
            .max()
            .unwrap_or(0)
    }

    /// Whether the destination set accompanies a forwarded batch to recipients that do not know the set.
    ///
    /// A node that forwards to all members sends each of them the set once.
    /// A node that forwards to a few sends it with the first batch of that version, and other members have to pull it.
    pub(crate) fn forwards_set(&mut self, key: FlowKey, version: u32, audience: Audience) -> bool {
        let flow = self.flows.get_mut(&key);
        let first = flow.is_some_and(|flow| flow.should_forward_set(version));
        first || audience == Audience::All
    }
}

impl BatchNumbers {
    /// Validates the numbers and returns that of the last message.
    pub(crate) fn check(&self) -> Result<u64, &'static str> {
        let last = self
            .first
            .saturating_add(self.count.into())
            .saturating_sub(1);
        let is_possible = self.first > 0 && self.count > 0 && self.stability < self.first;
        if is_possible && last <= SEQ_MAX {
            Ok(last)
        } else {
            Err("a batch with an impossible number")
        }
    }
}

/// The flow that a destination set describes.
#[derive(Clone, Copy)]
struct AnnouncedFlow {
    announcer: NodeId,
    /// The origin's incarnation in which the flow began.
    born: Epoch,
    key: FlowKey,
    mode: Mode,
}

/// This node's entry in a destination set, and the inbox that receives the flow.
#[derive(Clone, Copy)]
struct OwnEntry<'a> {
    member: &'a DestMember,
    inbox: Option<&'a Outlet>,
}

/// What this node knew of a flow before a destination set arrived.
struct PriorState {
    /// Whether this node had state for the flow.
    known: bool,
    /// Whether the inbox was already receiving the flow, possibly from an earlier incarnation of the origin.
    goes_on: bool,
    /// Whether the current registration of the role was given any of the flow.
    reported: bool,
    /// Whether an earlier incarnation of the origin went on sending without this node.
    passed_over: bool,
}

impl PriorState {
    fn is_first_contact(&self) -> bool {
        !self.goes_on && !self.reported
    }
}

impl Receiver {
    fn check_dest_set(&self, set: &DestSet) -> Result<(), &'static str> {
        let impossible = |member: &DestMember| member.start > SEQ_MAX;
        if !set.is_well_formed() || set.members.iter().any(impossible) {
            Err("a malformed destination set")
        } else {
            self.check_large(set)
        }
    }

    fn before(
        &self,
        set: &DestSet,
        own: Option<&DestMember>,
        known: bool,
        inbox: Option<&Outlet>,
    ) -> PriorState {
        PriorState {
            known,
            goes_on: known || self.goes_on(set, inbox),
            reported: own.is_some_and(|own| {
                self.was_delivered_in(own.registration, set.first_epoch, set.key)
            }),
            passed_over: !known && own.is_some_and(|own| self.is_passed_over(set, own)),
        }
    }

    /// Handles a destination set. `given_up` says up to where a flow was given up before this node knew it.
    pub(crate) fn on_dest_set(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: Origin,
        set: DestSet,
        frame: &Bytes,
        given_up: &impl Fn(FlowKey) -> u64,
    ) -> Result<(), &'static str> {
        self.check_dest_set(&set)?;
        let key = set.key;
        let large = set.large;
        if key.origin == cx.me.id || self.is_obsolete_set(cx, from.node, &set) {
            return Ok(());
        }
        let evicted = set.evicted(cx.me.id).copied();
        let own = entry_of(&set, cx.me.id);
        let outlet = inbox_for(cx, &set);
        let inbox = outlet.as_ref();
        let known = self.flows.contains_key(&key);
        if !known && own.is_some() && self.quarantines_set(cx, now, from, key, frame)? {
            // It may only now have turned out that its origin's incarnation is long over.
            if self.is_forgotten(key) {
                self.note_forgotten(cx, from.node, &set);
            }
            return Ok(());
        }
        let before = self.before(&set, own.as_ref(), known, inbox);
        if let Some(member) = &own {
            let start = member.start.max(given_up(key) + 1);
            self.ensure_flow(from.node, key, set.mode, member, start)?;
        }
        let born = set.first_epoch;
        let mode = set.mode;

        let Some(flow) = self.flows.get_mut(&key) else {
            return Ok(());
        };
        if flow.mode != mode {
            return Err("a flow that changes its mode");
        }
        if from.node == key.origin {
            flow.announcer = from.node;
        }
        flow.born = born;
        cx.fan_out.continue_flow(key, born);
        let announcer = flow.announcer;
        let news = set.version > flow.newest_version();
        let restarted = flow.learn(set, frame.clone(), own.as_ref(), given_up(key));
        flow.count_as_received(now);
        let Some(member) = own else {
            return Ok(());
        };
        let mine = (flow.own_epoch(), flow.registration()) == (member.epoch, member.registration);
        if mine {
            flow.bind(inbox);
        }
        if !known && flow.watermark() >= member.start {
            // These messages were delivered or given up before the flow was forgotten, and the origin may not know that.
            flow.acknowledge_again_from(member.start);
            self.ack_later(now, key);
        }
        if let Some(large) = large {
            self.on_large_announced(cx, now, key, large.length);
            if evicted.is_some() && mine {
                self.on_evicted_from_large(cx, key);
            }
            return Ok(());
        }
        let own = OwnEntry {
            member: &member,
            inbox,
        };
        self.report_beginning(cx, now, key, own, &before, restarted);
        if restarted && member.replayed > 0 {
            self.replay_retained(cx, now, key)?;
        }
        match evicted {
            Some(DestEvicted { upto, lags, .. }) if news && mine => {
                self.on_evicted(cx, now, key, upto, lags);
            }
            None if news && mine => self.on_readmitted(cx, now, key, member.start),
            _ => {}
        }
        let flow = AnnouncedFlow {
            announcer,
            born,
            key,
            mode,
        };
        self.on_undelivered_ranges(cx, now, flow, own, given_up)
    }

    /// Receives the retained batches again, after a replay has moved the watermark back behind them.
    ///
    /// Otherwise this node would stop offering them, although it has delivered them to an earlier inbox and may have the only copy.
    fn replay_retained(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
    ) -> Result<(), &'static str> {
        let flow = &self.flows[&key];
        let version = flow.newest_version();
        for batch in Vec::from_iter(flow.retained.range(flow.held() + 1, SEQ_MAX).cloned()) {
            let Some((
                DataHead::Batch {
                    first,
                    count,
                    stability,
                    headers,
                    terms,
                    ..
                },
                _,
            )) = decode_data(&batch.head)
            else {
                continue;
            };
            let numbers = BatchNumbers {
                key,
                version,
                first,
                count,
                stability,
            };
            let checked = CheckedNumbers {
                numbers: &numbers,
                last: batch.last,
            };
            let body = Body {
                bytes: batch.body.clone(),
                headers: &headers,
                terms: terms.as_ref(),
            };
            self.accept_batch(cx, now, cx.me.id, checked, &[], &body)?;
            self.deliver_ready(cx, now, key);
        }
        Ok(())
    }

    /// Handles the undelivered ranges that a destination set lists for this node, if it has an inbox for them.
    fn on_undelivered_ranges(
        &mut self,
        cx: &mut Context,
        now: Time,
        flow: AnnouncedFlow,
        own: OwnEntry<'_>,
        given_up: &impl Fn(FlowKey) -> u64,
    ) -> Result<(), &'static str> {
        if own.inbox.is_none() {
            return Ok(());
        }
        for range in &own.member.undelivered {
            let epoch = range.epoch;
            let given_up = given_up(FlowKey { epoch, ..flow.key });
            self.on_undelivered_range(cx, now, flow, own, range, given_up)?;
        }
        Ok(())
    }

    /// Whether a destination set belongs to a flow that this node has forgotten, or to a large payload that has ended.
    fn is_obsolete_set(&mut self, cx: &Context, from: NodeId, set: &DestSet) -> bool {
        let key = set.key;
        if self.is_closed(key) {
            return true;
        }
        if self.is_forgotten(key) && !self.revives_forgotten_flow(cx, set) {
            self.note_forgotten(cx, from, set);
            return true;
        }
        if let Some(large) = &set.large {
            self.finished.raise(key, large.oldest);
            self.release_larges_before(key, large.oldest);
            // `finished` may also cover a payload that has not ended, so a flow that has state goes on.
            if self.finished.contains(key) && !self.flows.contains_key(&key) {
                return true;
            }
        }
        false
    }

    /// Tells an inbox at which message a flow starts for it, if the destination set makes it start or resume.
    fn report_beginning(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        own: OwnEntry<'_>,
        before: &PriorState,
        restarted: bool,
    ) {
        let OwnEntry { member, inbox } = own;
        // A forgotten flow that continues has had its beginning.
        let is_resumed = self.forgotten.reported_upto(key, member.registration) >= member.start;
        let (key_of_first, first, replayed, begins) = match member.undelivered.first() {
            None => (
                key,
                member.start,
                member.replayed,
                restarted || !(before.goes_on || is_resumed),
            ),
            Some(&Undelivered { epoch, first, .. }) => (
                FlowKey { epoch, ..key },
                first,
                0,
                before.is_first_contact(),
            ),
        };
        let replayed_upto = member.start + member.replayed - 1;
        let flow = self
            .flows
            .get_mut(&key)
            .expect("the caller has checked that the flow is open");
        if begins && member.replayed > 0 {
            flow.know_upto(now, replayed_upto);
        }
        if before.goes_on && !before.known && member.replayed > 0 {
            // An inbox that continues from an earlier incarnation of the origin did not ask for a replay of what was sent meanwhile.
            flow.skip_upto(replayed_upto);
            self.ack_later(now, key);
        }
        if let Some(inbox) = inbox.filter(|_| before.passed_over && before.goes_on) {
            cx.report_passed_over(inbox, key);
        }
        if let Some(inbox) = inbox.filter(|_| begins) {
            cx.report_start(inbox, key_of_first, first, replayed);
        }
        let begins_here = begins && member.undelivered.is_empty();
        if let Some(inbox) = inbox.filter(|_| before.passed_over && !begins_here) {
            let (first, replayed) = if before.goes_on {
                (replayed_upto + 1, 0)
            } else {
                (member.start, member.replayed)
            };
            cx.report_start(inbox, key, first, replayed);
        }
    }

    /// Handles an undelivered range: messages that an earlier incarnation of the origin sent and this member did not acknowledge.
    /// Each of them has already arrived, will be forwarded by another member, or is lost.
    fn on_undelivered_range(
        &mut self,
        cx: &mut Context,
        now: Time,
        flow: AnnouncedFlow,
        own: OwnEntry<'_>,
        undelivered: &Undelivered,
        given_up: u64,
    ) -> Result<(), &'static str> {
        let AnnouncedFlow {
            announcer,
            born,
            key,
            mode,
        } = flow;
        let OwnEntry { member, inbox } = own;
        let epoch = undelivered.epoch;
        let earlier = FlowKey { epoch, ..key };
        let had = self.watermark_across_incarnations(born, earlier);
        let first = undelivered.first.max(had + 1);
        let upto = undelivered.last;
        if first > upto {
            return Ok(());
        }
        self.ensure_flow(announcer, earlier, mode, member, first.max(given_up + 1))?;
        // Messages before the range are not undelivered: if this node had been evicted, it was readmitted at the start of the range.
        self.on_readmitted(cx, now, earlier, undelivered.first);
        if let Some(flow) = self.flows.get_mut(&earlier) {
            flow.born = born;
            flow.restart_for(member, first);
            if (flow.own_epoch(), flow.registration()) == (member.epoch, member.registration) {
                flow.bind(inbox);
            }
            flow.know_upto(now, upto);
        }
        Ok(())
    }

    /// Whether a destination set addresses the current registration, and shows that the forgotten flow went on beyond its watermark.
    /// In that case this node had declared the origin down, and other nodes know that it is back.
    fn revives_forgotten_flow(&self, cx: &Context, set: &DestSet) -> bool {
        let FlowKey { origin, flow, .. } = set.key;
        let Some(own) = set.member(cx.me.id) else {
            return false;
        };
        let heard = self.forgotten.watermark(origin, flow, set.first_epoch);
        // A member that joined later knows nothing of the origin's absence, and delivers what follows.
        // Continuing with it is safe only where this registration's exact position is remembered.
        let reported = self.forgotten.reported_upto(set.key, own.registration);
        let has_newcomer = reported > 0 && set.members.iter().any(|member| member.start > reported);
        (own.start > heard || has_newcomer) && !flow.is_large() && inbox_for(cx, set).is_some()
    }

    /// Creates the state for a flow if there is none and `announcer` may announce another flow.
    fn ensure_flow(
        &mut self,
        announcer: NodeId,
        key: FlowKey,
        mode: Mode,
        member: &DestMember,
        start: u64,
    ) -> Result<(), &'static str> {
        if self.flows.contains_key(&key) || !self.may_announce(announcer, key)? {
            return Ok(());
        }
        // The flow may have been forgotten while its origin was unreachable.
        // Messages that this registration received, or that were reported to it as lost, must not be delivered again.
        let reported = self.forgotten.reported_upto(key, member.registration);
        let start = start.max(reported + 1);
        let mut flow = FlowIn::new(key, mode, member, start);
        flow.announcer = announcer;
        self.flows.insert(key, flow);
        Ok(())
    }

    /// Checks a batch, and keeps it until its turn unless it is a duplicate.
    pub(crate) fn accept_batch(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: NodeId,
        checked: CheckedNumbers<'_>,
        deps: &[Dep],
        body: &Body<'_>,
    ) -> Result<Acceptance, &'static str> {
        let CheckedNumbers { numbers, last } = checked;
        let &BatchNumbers {
            key,
            version,
            first,
            count,
            ..
        } = numbers;
        let untaken_bytes_max = untaken_bytes_max(cx);
        let Some(flow) = self.flows.get_mut(&key) else {
            return Ok(Acceptance::LacksSet);
        };
        if flow.is_duplicate(first, last) {
            if count == 1 && last <= flow.watermark() && !key.flow.is_large() {
                self.on_past_message(cx, key, &body.bytes);
            }
            return Ok(Acceptance::Ignored);
        }
        if flow.dest_set(version).is_none() && dissemination::origin_keeps(flow.mode) {
            // Without the destination set, it is unknown whether the batch is addressed to this registration.
            return Ok(Acceptance::LacksSet);
        }
        if flow.untaken_bytes() + flow.early_bytes() >= untaken_bytes_max {
            // A peer that only forwards the origin's excess is not at fault.
            return if from == key.origin {
                Err(WINDOW_EXCEEDED)
            } else {
                Ok(Acceptance::Ignored)
            };
        }
        let batch = Batch::parse(count, body.bytes.clone()).ok_or("a malformed batch")?;
        let batch = batch
            .parse_headers(body.headers.as_bytes())
            .ok_or("malformed headers")?;
        let batch = match body.terms {
            Some(terms) => {
                flow.slow = terms.slow.into();
                batch.with_terms(terms, now)
            }
            None => batch,
        };
        if batch.has_requests() && from == key.origin && cx.has_too_many_unacked_answers(from) {
            return Err("it asks and does not acknowledge the answers");
        }
        self.check_chunk(from, key, first, &batch)?;
        if !key.flow.is_large() && batch.as_note().is_none() {
            cx.links.on_small_traffic(now);
        }
        Ok(
            if self.receive_first(cx, now, numbers, last, deps, batch)? {
                Acceptance::First
            } else {
                Acceptance::Ignored
            },
        )
    }

    /// Buffers a batch that is not a duplicate; returns `false` if the batch is of no use or there is no room for it.
    fn receive_first(
        &mut self,
        cx: &Context,
        now: Time,
        numbers: &BatchNumbers,
        last: u64,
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
            .flows
            .get_mut(&key)
            .expect("the caller has checked that the flow is open");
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
        let room = cx.limits.flow_window_bytes;
        let arrival = flow.arrive(now, Span { first, last }, version, deps, batch, room);
        Ok(arrival == Arrival::First)
    }

    /// Closes the received flows to scoped roles that this node lost by moving.
    pub(crate) fn close_flows_out_of_scope(&mut self, cx: &mut Context, now: Time) {
        let flows = self.flows.values();
        let elsewhere = flows.filter(|flow| {
            let role = flow.role().filter(|role| role.is_narrowed());
            role.is_some_and(|role| !cx.group.receives_as(role, flow.registration()))
        });
        let elsewhere: Vec<FlowKey> = elsewhere.map(|flow| flow.key).collect();
        for key in &elsewhere {
            // The inbox stays open, so the reader of a large payload has to be told that it is cut short.
            let flow = &self.flows[key];
            let open = |large: &&Incoming| large.stage == Stage::Open;
            let read = flow.large.as_ref().filter(open).and(flow.inbox());
            if let Some(inbox) = read {
                cx.cut_reader_short(&inbox, key.origin(), key.flow);
            }
        }
        self.close_flows(cx, now, elsewhere);
    }

    /// Handles a destination set of a forgotten flow.
    /// If the set addresses a current registration, another member may be about to report messages that this node missed.
    fn note_forgotten(&mut self, cx: &Context, from: NodeId, set: &DestSet) {
        let own = set.member(cx.me.id);
        let inbox = inbox_for(cx, set);
        let small = from != set.key.origin && !set.key.flow.is_large();
        if let Some((own, inbox)) = own.zip(inbox).filter(|_| small) {
            let addressed = Addressed {
                inbox,
                registration: own.registration,
                start: own.start,
            };
            self.forgotten.on_addressed(set.key, addressed);
        }
    }

    /// Queues the destination set of another node's flow in a session, unless the peer knows it.
    ///
    /// A set that goes with a forwarded batch may be dropped with it.
    pub(crate) fn announce_known(
        &self,
        cx: &mut Context,
        to: Recipient,
        known: &KnownDestSet,
        with_batch: bool,
    ) {
        let key = known.set.key;
        let version = known.set.version;
        let oldest = self.flows.get(&key).map_or(version, FlowIn::oldest_version);
        let cargo = if with_batch {
            Cargo::Set { key, version }
        } else {
            Cargo::Plain
        };
        cx.announce_as(cargo, to, key, version, oldest.min(version), &known.encoded);
    }
}

/// The inbox for messages to this destination set, if the set names this node's current incarnation and registration.
fn inbox_for(cx: &Context, set: &DestSet) -> Option<Outlet> {
    let member = entry_of(set, cx.me.id)?;
    let present =
        member.epoch == cx.me.epoch && cx.group.receives_as(&set.role, member.registration);
    cx.group.outlet(&set.role).filter(|_| present)
}

/// The number of untaken bytes of a flow at which no more batches are accepted.
pub(crate) fn untaken_bytes_max(cx: &Context) -> usize {
    UNTAKEN_WINDOWS * (cx.limits.flow_window_bytes + cx.limits.batch_bytes_max())
}

/// A node's entry in a destination set, whether it is a member or was evicted.
fn entry_of(set: &DestSet, node: NodeId) -> Option<DestMember> {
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

/// The limit on a flow's untaken and held-back bytes, in units of one window plus the batch that may exceed it.
/// An origin that respects the window needs one unit.
/// It may send as much again if it briefly did not see this member as a holder of the role.
const UNTAKEN_WINDOWS: usize = 4;
/// The reason for closing the link to an origin that exceeds the window.
/// The origin is not always at fault: it may have learned of a smaller window too late.
pub(crate) const WINDOW_EXCEEDED: &str = "more than the window of a flow";
