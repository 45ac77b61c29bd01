//! Tells the subscribers that this node could not know of when it sent: it was cut off from them, or had not found its mesh.
//!
//! They were in no destination set, so neither a receipt nor a gap accounts for them.
//! The node therefore notes when it last sent to each role. It does that all the time, since it learns only later that it was cut off.
//! When an absent member comes, it is told how long ago that was for each role that it receives, and tells those of its inboxes that are older.
//! So is a member whose registration this node learns of after it has been out of touch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{INTERNAL_PREFIX, NodeId, Record, Registration, RoleName, Time};

use crate::api::{Event, Origin};
use crate::engine::Engine;
use crate::group::InboxKind;
use crate::link::session::Recipient;
use crate::link::stream::Cargo;
use crate::wire::DataHead;

#[derive(Debug)]
pub(super) struct Absent {
    started: Time,
    /// The role that every member holds.
    everyone: RoleName,
    /// Since when this node may not know all members.
    uninformed_since: Option<Time>,
    /// The members that were declared down, and have not acknowledged what they missed.
    members: BTreeMap<NodeId, Absence>,
    /// A time at or after the last send to each role.
    sent: BTreeMap<RoleName, Time>,
    /// The same for the shared flows among those roles, by their patterns. They carry roles that an absent member may hold.
    sent_under: BTreeMap<RoleName, Time>,
    /// A time at or after the last send to any role for which `sent` had no room.
    sent_to_others: Option<Time>,
    /// Until when this node catches up on the registrations that it has missed while it was out of touch.
    catches_up_until: Time,
    /// The members that have joined or returned last. Earlier announcements did not wait for them.
    arrivals: VecDeque<(NodeId, Time)>,
}

/// Roles, each with the time of the last send. `None` stands for all roles.
type Missed = Vec<(Option<RoleName>, Time)>;

#[derive(Debug)]
struct Absence {
    since: Time,
    /// The member's latest registration that this node knew of.
    known: Registration,
    /// What the member is told, once it is back.
    missed: Option<Missed>,
    /// What it is told besides, because flows were opened without it while it had too many unread ones.
    evicted_from: Missed,
}

impl Absent {
    pub(super) fn new(now: Time) -> Self {
        Absent {
            started: now,
            everyone: RoleName::everyone(),
            uninformed_since: Some(now),
            members: BTreeMap::new(),
            sent: BTreeMap::new(),
            sent_under: BTreeMap::new(),
            sent_to_others: None,
            catches_up_until: Time::ZERO,
            arrivals: VecDeque::new(),
        }
    }

    /// This node suspects a member or was declared down, so it may have missed registrations.
    pub(super) fn on_out_of_touch(&mut self, now: Time) {
        self.catches_up_until = now + CATCHES_UP_WITHIN;
    }

    pub(super) fn note(&mut self, now: Time, role: &RoleName) {
        if role.as_str().starts_with(INTERNAL_PREFIX) {
            return;
        }
        if self.sent.len() >= ROLES_MAX && !self.sent.contains_key(role) {
            // The latest time stands in for all forgotten roles, which can cause a false report but hides no loss.
            self.sent_to_others = self.sent.values().copied().max();
            self.sent.clear();
            self.sent_under.clear();
        }
        // Further sends within this period are not noted, so the time has to cover them.
        self.sent.insert(role.clone(), now + SEND_NOTED_FOR);
        if let Some(pattern) = role.shared_by() {
            self.sent_under.insert(pattern, now + SEND_NOTED_FOR);
        }
    }

    /// The last send in a shared flow that may have been meant for a registered name too. Such a flow reaches no inbox of a narrower name.
    fn sent_beside(&self, registered: &RoleName) -> Option<(Option<RoleName>, Time)> {
        let name = registered.observed().unwrap_or_else(|| registered.clone());
        let flows = name.patterns_in(&self.sent_under);
        let wider = flows.filter(|(pattern, _)| **pattern != name);
        let at = wider.map(|(_, at)| *at).max()?;
        Some((Some(registered.alone()), at))
    }

    fn note_arrival(&mut self, now: Time, node: NodeId) {
        if self.arrivals.len() == MEMBERS_MAX {
            self.arrivals.pop_front();
        }
        self.arrivals.push_back((node, now));
    }

    /// Counts a member as absent, since now unless it was before.
    fn begin(&mut self, now: Time, node: NodeId, known: Registration) -> &mut Absence {
        let before = self.members.remove(&node);
        let since = before.as_ref().map_or(now, |absence| absence.since);
        let known = before
            .as_ref()
            .map_or(known, |absence| absence.known.min(known));
        let evicted_from = before.map_or_else(Vec::new, |absence| absence.evicted_from);
        if self.members.len() >= MEMBERS_MAX {
            let oldest = self.members.iter().min_by_key(|(_, absence)| absence.since);
            let oldest = *oldest.expect("a full table has an oldest member").0;
            self.members.remove(&oldest);
        }
        self.members.entry(node).or_insert(Absence {
            since,
            known,
            missed: None,
            evicted_from,
        })
    }

    /// The sends that new registrations of these names may have missed. Their times are moved back, so that only inboxes which had to wait for this node are told.
    fn sent_before<'a>(&self, names: impl Iterator<Item = &'a RoleName>) -> Missed {
        let mut missed = Vec::new();
        for name in names {
            let beside = self.sent_beside(name);
            missed.extend(beside.map(|(role, at)| (role, before_announcement(at))));
            let name = name.observed().unwrap_or_else(|| name.clone());
            let mut add = |(role, at): (&RoleName, &Time)| {
                // The frame cannot name a pattern, so one stands for all roles.
                let role = (!role.is_pattern()).then(|| role.clone());
                missed.push((role, before_announcement(*at)));
            };
            // It may be among the forgotten roles. A later entry of `sent` replaces this time.
            if let Some(at) = &self.sent_to_others
                && !name.as_str().starts_with(INTERNAL_PREFIX)
            {
                add((&name, at));
            }
            if name.is_pattern() {
                let sent = self.sent.iter();
                sent.filter(|(role, _)| name.subscribes_to(role))
                    .for_each(add);
            } else if let Some(sent) = self.sent.get_key_value(&name) {
                add(sent);
            }
        }
        missed
    }
}

impl Engine {
    /// Notes a message that was published to nobody, or sent to a pattern. That covers those to the same role for [`SEND_NOTED_FOR`].
    pub fn note_unheard(&mut self, now: Time, role: &RoleName) {
        self.cx.links.now = now;
        self.absent.note(now, role);
        // This node may have learnt of receivers since the publisher looked.
        if !role.is_pattern() && !role.as_str().starts_with(INTERNAL_PREFIX) {
            let group = &self.cx.group;
            let holders = group
                .receivers_of(role)
                .into_iter()
                .map(|holder| holder.node);
            let observers = group.observers_of(role).into_keys().map(|(node, _)| node);
            for node in BTreeSet::from_iter(holders.chain(observers)) {
                self.add_missed(
                    now,
                    node,
                    vec![(Some(role.clone()), before_announcement(now))],
                );
            }
        }
        self.finish_step(now);
    }

    /// Tells the holders that flows have passed over because they had too many unread ones, if that is due.
    pub(super) fn report_to_evicted(&mut self, now: Time) {
        // The margin covers the rounding of a report's age.
        for report in self
            .sender
            .take_loss_reports(now, JOINS_WITHIN + SEND_NOTED_FOR)
        {
            let sends = report.sends.into_iter();
            if report.node == self.cx.me.id {
                for (role, at) in sends {
                    self.on_passed_over(self.cx.origin(), Some(&role), now.since(at), true);
                }
            } else if self.cx.group.live_epoch(report.node).is_some() {
                let missed = sends.map(|(role, at)| (Some(role), at));
                self.add_evicted_from(now, report.node, missed);
            }
        }
    }

    /// Tells a live member of further sends from which it was evicted.
    fn add_evicted_from(
        &mut self,
        now: Time,
        node: NodeId,
        sends: impl Iterator<Item = (Option<RoleName>, Time)>,
    ) {
        let before = self.absent.members.get_mut(&node);
        let missed = before.and_then(|own| own.missed.take());
        let absence = self.absent.begin(now, node, ALL_KNOWN);
        absence.missed = Some(missed.unwrap_or_default());
        absence.evicted_from = latest_of_each_role(absence.evicted_from.drain(..).chain(sends));
        self.send_passed_over(now, node);
    }

    /// Tells a live member of further sends that it has missed.
    fn add_missed(&mut self, now: Time, node: NodeId, missed: Missed) {
        if missed.is_empty() || node == self.cx.me.id {
            return;
        }
        let before = self.absent.members.get_mut(&node);
        let before = before.and_then(|own| own.missed.take());
        let all = latest_of_each_role(before.into_iter().flatten().chain(missed));
        self.absent.begin(now, node, ALL_KNOWN).missed = Some(all);
        self.send_passed_over(now, node);
    }

    /// Handles registrations of a member that are new to this node.
    pub(super) fn on_new_registrations<'a>(
        &mut self,
        now: Time,
        node: NodeId,
        names: impl Iterator<Item = &'a RoleName>,
    ) {
        let last_stall = self.cx.group.membership.last_stall();
        let has_stalled = last_stall.is_some_and(|at| now < at + CATCHES_UP_WITHIN);
        if now >= self.absent.catches_up_until && !has_stalled {
            return;
        }
        let names = BTreeSet::from_iter(names);
        let (observers, receivers): (Vec<_>, Vec<_>) =
            (names.iter().copied()).partition(|name| name.observed().is_some());
        let mut missed = self.absent.sent_before(receivers.into_iter());
        // What has reached the member for an earlier registration has reached all its inboxes but the observers.
        let was_received = |role: &RoleName| {
            let record = self.cx.group.record_of(node);
            record
                .filter(|_| role.alone_in().is_none())
                .is_some_and(|record| {
                    let exact = record.roles.get_key_value(role).map(|(name, _)| name);
                    let patterns = role.patterns_in(&record.roles).map(|(name, _)| name);
                    exact
                        .into_iter()
                        .chain(patterns)
                        .any(|name| !names.contains(name))
                })
        };
        missed.retain(|(role, _)| !role.as_ref().is_some_and(was_received));
        for (role, at) in self.absent.sent_before(observers.into_iter()) {
            let received = role.as_ref().filter(|role| was_received(role));
            let only_observers = received.and_then(|role| role.observers().ok());
            missed.push((only_observers.or(role), at));
        }
        self.add_missed(now, node, missed);
    }

    /// Call it before the member's registrations are removed.
    pub(super) fn on_member_down(&mut self, now: Time, node: NodeId) {
        let known = self.cx.group.latest_registration(node);
        self.absent.begin(now, node, known);
        // The count still includes that member, so two means that this node is left alone.
        if self.cx.group.holder_count(&self.absent.everyone) <= 2 {
            self.absent.uninformed_since.get_or_insert(now);
        }
    }

    /// Counts a peer as absent if its session has ended with copies for its observers.
    pub(super) fn note_lost_copies(
        &mut self,
        now: Time,
        node: NodeId,
        unacknowledged: &[(Cargo, bool)],
    ) {
        for (cargo, _) in unacknowledged {
            if let Cargo::Copy(flow) = cargo
                && let Some(flow) = self.sender.flows.get(flow)
            {
                self.absent.begin(now, node, ALL_KNOWN);
                self.absent.note(now, &flow.role);
            }
        }
    }

    pub(super) fn forget_absence(&mut self, node: NodeId) {
        self.absent.members.remove(&node);
    }

    /// Tells a member that has joined what it has missed.
    pub(super) fn on_member_present(&mut self, now: Time, node: NodeId) {
        self.absent.note_arrival(now, node);
        let known = self.absent.members.get(&node);
        let Some(since) = known.map(|own| own.since).or(self.absent.uninformed_since) else {
            // It may have been running for a while, cut off from this node. Only it knows that.
            let record = self.cx.group.record_of(node).into_iter();
            let names = record.flat_map(|own| own.roles.keys());
            self.add_missed(now, node, self.absent.sent_before(names));
            return;
        };
        if known.is_none_or(|absence| absence.missed.is_none()) {
            let sent = self.absent.sent.iter();
            let missed = sent
                .filter(|(_, at)| **at > since)
                .flat_map(|(address, at)| {
                    let roles = self.received_by(node, address).into_iter();
                    roles.map(|role| (Some(role), *at))
                });
            let others = self.absent.sent_to_others.filter(|at| *at > since);
            let latest = known.map_or(ALL_KNOWN, |absence| absence.known);
            let record = self.cx.group.record_of(node).into_iter();
            let names = record.clone().flat_map(|own| own.roles.keys());
            // A registration that this node has known all the time had flows of its own.
            let was_unknown = known.is_none() || latest != ALL_KNOWN;
            let names = names.filter(|_| was_unknown);
            let beside = names.filter_map(|name| self.absent.sent_beside(name));
            let new = self
                .absent
                .sent_before(record.flat_map(|own| names_after(own, latest)));
            let missed = new
                .into_iter()
                .chain(missed)
                .chain(beside.filter(|(_, at)| *at > since))
                .chain(others.map(|at| (None, at)));
            let missed = latest_of_each_role(missed);
            if known.is_none() && missed.is_empty() {
                return;
            }
            self.absent.begin(since, node, latest).missed = Some(missed);
        }
        self.send_passed_over(now, node);
    }

    /// Repeats what the session with a member's former incarnation may not have delivered.
    pub(super) fn on_member_replaced(&mut self, now: Time, before: &Record, after: &Record) {
        let node = after.identity.id;
        if self.absent.members.contains_key(&node) {
            self.on_member_present(now, node);
        }
        self.on_new_registrations(now, node, names_after(after, Registration(before.version)));
    }

    /// Repeats what the sessions of this node's former incarnation may not have delivered.
    pub(super) fn repeat_passed_over(&mut self, now: Time) {
        self.absent.on_out_of_touch(now);
        for node in Vec::from_iter(self.absent.members.keys().copied()) {
            if self.cx.group.live_epoch(node).is_some() {
                self.on_member_present(now, node);
            }
        }
    }

    /// Notes that this node knows its mesh, if it does. All members that it has learnt of must have been handled.
    pub(super) fn review_informed(&mut self) {
        if self.absent.uninformed_since.is_some()
            && self.has_fetched_members()
            && self.cx.group.holder_count(&self.absent.everyone) > 1
        {
            self.absent.uninformed_since = None;
        }
    }

    /// The roles of a member that a send to this role or pattern would have reached.
    fn received_by(&self, node: NodeId, address: &RoleName) -> Vec<RoleName> {
        let group = &self.cx.group;
        let Some(record) = group.record_of(node) else {
            return Vec::new();
        };
        if address.is_pattern() {
            let held = record.roles.keys().filter(|role| !role.is_pattern());
            return held
                .filter(|role| address.subscribes_to(role))
                .cloned()
                .collect();
        }
        let is_received = record.registration(address).is_some()
            || group
                .observers_of(address)
                .keys()
                .any(|(own, _)| *own == node);
        Vec::from_iter(is_received.then(|| address.clone()))
    }

    fn send_passed_over(&mut self, now: Time, node: NodeId) {
        let Some(Absence {
            missed: Some(missed),
            evicted_from,
            ..
        }) = self.absent.members.get(&node)
        else {
            return;
        };
        let Some(epoch) = self.cx.group.live_epoch(node) else {
            return;
        };
        let count = missed.len() + evicted_from.len();
        if count == 0 {
            return self.forget_absence(node);
        }
        let to = Recipient { node, epoch };
        for (index, (role, at)) in missed.iter().chain(evicted_from).enumerate() {
            let head = DataHead::PassedOver {
                role: role.clone(),
                ago_ms: now.since(*at).as_millis() as u64,
                is_evicted: index >= missed.len(),
            };
            // The session keeps the order, so the last frame's acknowledgement shows that the member has them all.
            let is_last = index + 1 == count;
            let cargo = if is_last {
                Cargo::PassedOver
            } else {
                Cargo::Plain
            };
            self.cx.push(to, &head, Bytes::new(), cargo);
        }
    }

    /// A peer last sent to a role, or to any role, so long ago without this node.
    /// If `role` is the name of a role's observers, the report concerns only them, and likewise for a name that stands [alone](RoleName::alone).
    pub(super) fn on_passed_over(
        &mut self,
        origin: Origin,
        role: Option<&RoleName>,
        ago: Duration,
        is_evicted: bool,
    ) {
        let from = origin.node;
        let now = self.cx.links.now;
        // A node that has just started is not expected to be known.
        let had_joined = now.since(self.absent.started).saturating_sub(JOINS_WITHIN)
            >= ago.max(Duration::from_micros(1));
        let arrival = self.absent.arrivals.iter().rfind(|(node, _)| *node == from);
        // A program relies on its announcement at once, however young its inbox and its node are.
        let has_left_sender_out = |announced: Time| {
            arrival.is_some_and(|&(_, at)| announced < at)
                && now.since(before_announcement(announced)) >= ago
        };
        let group = &self.cx.group;
        let alone = role.and_then(RoleName::alone_in);
        let role = alone.as_ref().or(role);
        let observed = role.and_then(RoleName::observed);
        let role = observed.as_ref().or(role);
        let inboxes = match (&alone, role) {
            (Some(registered), _) => group.inboxes_of(registered),
            (None, Some(role)) if observed.is_some() => group.own_observers(role),
            (None, Some(role)) => [group.inboxes_for(role), group.own_observers(role)].concat(),
            (None, None) => group.inboxes.keys().copied().collect(),
        };
        let may = group.membership.may(from);
        let is_concerned = |id: &_| {
            let inbox = &group.inboxes[id];
            let name = inbox.role.observed().unwrap_or_else(|| inbox.role.clone());
            inbox.kind != InboxKind::Calls
                && (had_joined && now.since(inbox.opened) >= ago
                    || inbox.announced.is_some_and(has_left_sender_out))
                && !name.as_str().starts_with(INTERNAL_PREFIX)
                // A guest must not cause reports of loss for roles to which it may not send.
                && may.send_to(role.unwrap_or(&name))
        };
        for inbox in Vec::from_iter(inboxes.into_iter().filter(is_concerned)) {
            self.cx.event(Event::PassedOver {
                inbox,
                origin,
                is_evicted,
            });
        }
    }
}

/// The roles and patterns that a node has registered after this registration.
fn names_after(record: &Record, known: Registration) -> impl Iterator<Item = &RoleName> {
    let new = record.roles.iter().filter(move |(_, own)| **own > known);
    new.map(|(name, _)| name)
}

/// The latest send concerns every inbox that an earlier one does.
fn latest_of_each_role(sends: impl Iterator<Item = (Option<RoleName>, Time)>) -> Missed {
    let mut latest = BTreeMap::new();
    for (role, at) in sends {
        let known = latest.entry(role).or_insert(at);
        *known = at.max(*known);
    }
    Vec::from_iter(latest)
}

fn before_announcement(at: Time) -> Time {
    Time::from_micros(at.as_micros().saturating_sub(ANNOUNCED_WITHIN_US))
}

const ALL_KNOWN: Registration = Registration(u64::MAX);
/// A subscription that is younger than this cannot expect its senders to know of it.
const ANNOUNCED_WITHIN_US: u64 = 1_000_000;
/// A guess: many rounds of anti-entropy.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(60);
/// A send to a role is noted at most this often.
pub const SEND_NOTED_FOR: Duration = Duration::from_millis(100);
/// How long a node takes to join, as far as `publish` waits for that.
const JOINS_WITHIN: Duration = Duration::from_secs(2);
/// Beyond so many roles, a member that comes is told that any of its roles may have missed something.
const ROLES_MAX: usize = 4_096;
/// The most members that are remembered as absent. Most have crashed, and never return.
const MEMBERS_MAX: usize = 1_024;
