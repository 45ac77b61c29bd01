//! The client side of a process: it claims roles, and submits messages to be ordered.
//!
//! The process owns a role from the elector's grant until its own lease ends, regardless of what other nodes believe.
//! The lease counts from when the renewal was *sent*, on a clock that continues while the machine sleeps.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::batch::Batch;
use crate::canary::planted;
use crate::leases::{LeaseLength, STOPS_WITHIN};
use crate::listeners::{LISTEN_FOR, Listen, ListenerId, Slot, Updates};
use crate::picker::{ElectorPicker, OutgoingQuery, PendingQuery, pause_after};
use crate::query::{Query, QueryReply};
use crate::renewals::Renewals;
use crate::state::{Action, ActionResult, CHANGES_MAX, ClaimChange, Client, FormerOwner, Grant};
use crate::timing::Timing;

/// How long past its deadline the reply to a [`Listen`] is awaited.
const GRACE: Duration = Duration::from_millis(400);
/// An action that is not answered within this time is resent to another elector.
const EXECUTED_WITHIN: Duration = Duration::from_millis(1_000);
/// Without an answer from the electors for this long, the owners of roles count as unknown.
const SILENCE_MAX: Duration = Duration::from_millis(900);
/// A lease that was refused is asked for again after this long.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// An idle process stays registered for this long, so that its next message need not wait for a registration.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// An event about this process's claims and messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientEvent {
    /// The role was granted to this process.
    Owner(Grant),
    /// This process has lost the role.
    Lost(Grant),
    /// Another process owns a role for which this one waits.
    Taken(Grant),
    /// The owners of the roles for which this process waits are unknown.
    NoQuorum,
    /// The electors have no room for the claim.
    Refused(RoleName),
    /// Whether the electors grant the long lease that this process wants. While they do not, it owns nothing.
    LongLease(bool),
    /// The outcome of a submitted batch.
    Appended(BatchId, AppendOutcome),
}

/// Identifies a batch that was submitted to be ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchId(pub u64);

/// The outcome of a submitted batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The position of the batch's first message.
    At(u64),
    /// There are too many ordered channels.
    Refused,
    /// The batch is not committed, because a holder lags too far behind. [`Query::Room`] tells when to submit it again.
    Deferred,
    /// The batch may or may not have been committed: the process was cut off from the electors for too long.
    Unknown,
}

/// The claim to one role, pending or granted.
#[derive(Clone, Debug, Default)]
struct ClaimState {
    /// The sequence number of the claim, once it was sent.
    number: Option<u64>,
    owned: Option<Grant>,
    /// The fence of the other owner that was reported last.
    taken: Option<u64>,
    /// Until when the program may rely on the lease of the owner from which it adopts the role.
    inherited_until: Time,
}

/// An action that the electors have not executed yet.
#[derive(Clone, Debug)]
struct Task {
    action: Action,
    batch_id: Option<BatchId>,
}

/// The task in flight.
#[derive(Clone, Debug)]
struct InFlight {
    number: u64,
    task: Task,
    pending: Option<PendingQuery>,
    /// If no reply has come by this time, an early renewal checks whether the elector still leads.
    probe_at: Option<Time>,
    /// How often the task was sent.
    attempts: u32,
}

/// The client that holds one lease for a process, and sends its actions one at a time.
///
/// The claims and releases that come while an action is in flight form the next one.
#[derive(Debug)]
pub struct Claimant {
    node: NodeId,
    /// Addresses each query to the presumed leader, and queues it for [`poll_query`](Self::poll_query).
    picker: ElectorPicker,
    /// The requested lease.
    lease: LeaseLength,
    /// The largest fence that the client has seen.
    max_fence: u64,
    /// The id under which the electors have registered the client.
    client: Option<Client>,
    lease_until: Time,
    claims: BTreeMap<RoleName, ClaimState>,
    /// The number of `claims` that are granted.
    owned: usize,
    /// No role is released before this, so that the program has stopped using those that it lost.
    release_at: Time,
    /// Claims and releases, which take priority over appends.
    changes: VecDeque<ClaimChange>,
    append_tasks: VecDeque<Task>,
    in_flight: Option<InFlight>,
    last_number: u64,
    last_batch_id: u64,
    renewals: Renewals,
    action_at: Time,
    listening: Option<PendingQuery>,
    listen_at: Time,
    /// The client has seen all its grants up to this fence.
    fence: u64,
    /// Until when the process stays registered while it is idle.
    wanted_until: Time,
    /// Whether the client had work at the last call.
    is_in_use: bool,
    /// When an elector last served a query, rather than refusing or redirecting it.
    last_reply_at: Time,
    has_reported_no_quorum: bool,
    events: VecDeque<ClientEvent>,
}

impl Claimant {
    /// A process on this node. A node has one claimant for each lease that it wants.
    pub fn new(node: NodeId, lease: LeaseLength, timing: Timing) -> Self {
        Claimant {
            node,
            picker: ElectorPicker::new(timing),
            lease,
            owned: 0,
            release_at: Time::ZERO,
            max_fence: 0,
            client: None,
            lease_until: Time::ZERO,
            claims: BTreeMap::new(),
            changes: VecDeque::new(),
            append_tasks: VecDeque::new(),
            in_flight: None,
            last_number: 0,
            last_batch_id: 0,
            renewals: Renewals::new(lease, timing),
            action_at: Time::ZERO,
            listening: None,
            listen_at: Time::ZERO,
            fence: 0,
            wanted_until: Time::ZERO,
            is_in_use: false,
            last_reply_at: Time::ZERO,
            has_reported_no_quorum: false,
            events: VecDeque::new(),
        }
    }

    /// Sets the seats that are taken.
    pub fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.picker.set_seats(seats);
        self.handle_timeout(now);
    }

    /// The largest fence that the process has seen.
    pub fn max_fence(&self) -> u64 {
        self.max_fence
    }

    /// Records a fence that the process has seen.
    pub fn observe_fence(&mut self, number: u64) {
        self.max_fence = self.max_fence.max(number);
    }

    /// Claims a role.
    pub fn claim(&mut self, now: Time, role: RoleName) {
        self.begin_claim(now, role.clone(), ClaimChange::Claim(role), Time::ZERO);
    }

    /// Takes a role over from an owner that has served the same program, which has stopped renewing its lease there.
    ///
    /// If that ownership has ended, this is an ordinary claim, whose grant has another fence.
    pub fn adopt(&mut self, now: Time, role: RoleName, from: FormerOwner) {
        let inherited_until = now + self.lease.expiry();
        let change = ClaimChange::Adopt(role.clone(), from);
        self.begin_claim(now, role, change, inherited_until);
    }

    fn begin_claim(
        &mut self,
        now: Time,
        role: RoleName,
        change: ClaimChange,
        inherited_until: Time,
    ) {
        if !self.claims.contains_key(&role) {
            self.wake(now);
            self.changes.push_back(change);
            let claim = ClaimState {
                inherited_until,
                ..ClaimState::default()
            };
            self.claims.insert(role, claim);
            self.handle_timeout(now);
        }
    }

    /// Releases a role, or withdraws its claim. The program has stopped acting as its owner.
    pub fn release(&mut self, now: Time, role: &RoleName) {
        if let Some(claim) = self.claims.remove(role) {
            self.owned -= usize::from(claim.owned.is_some());
            self.wake(now);
            let unsent = self
                .changes
                .iter()
                .rposition(|change| change.claimed_role() == Some(role));
            if let Some(index) = unsent {
                // The claim was never sent, so there is nothing to release.
                self.changes.remove(index);
            } else {
                // The adoption may have succeeded, although the program has not heard of that.
                if claim.owned.is_none() {
                    self.release_at = self.release_at.max(claim.inherited_until);
                }
                self.changes.push_back(ClaimChange::Release(role.clone()));
            }
            self.handle_timeout(now);
        }
    }

    /// Registers this client ahead of time, so that the electors accept its messages at once.
    pub fn prepare(&mut self, now: Time) {
        self.wake(now);
        self.handle_timeout(now);
    }

    /// Whether an elector would take messages at this moment, as far as is known.
    pub fn is_ready(&self) -> bool {
        self.client.is_some() && self.picker.electors() > 0
    }

    /// Submits a batch to a channel's order. Batches are ordered as they are submitted.
    pub fn append(&mut self, now: Time, channel: RoleName, batch: Batch) -> BatchId {
        self.wake(now);
        self.last_batch_id += 1;
        let batch_id = BatchId(self.last_batch_id);
        self.append_tasks.push_back(Task {
            action: Action::Append { channel, batch },
            batch_id: Some(batch_id),
        });
        self.handle_timeout(now);
        batch_id
    }

    /// Whether the owners of the roles for which the process waits are unknown.
    pub fn has_no_quorum(&self) -> bool {
        self.has_reported_no_quorum
    }

    /// Whether the electors have registered the client, with the requested lease.
    pub fn is_registered(&self) -> bool {
        self.client.is_some()
    }

    /// Whether all the client's actions have been executed.
    pub fn is_done(&self) -> bool {
        self.changes.is_empty() && self.append_tasks.is_empty() && self.in_flight.is_none()
    }

    /// The fence of a role, if this process owns it at `now`.
    pub fn fence(&self, now: Time, role: &RoleName) -> Option<u64> {
        let owned = self.claims.get(role)?.owned.as_ref();
        owned
            .filter(|_| now < self.lease_until)
            .map(|grant| grant.fence)
    }

    /// When the lease on the owned roles ends.
    pub fn lease_until(&self) -> Time {
        self.lease_until
    }

    /// The next query to send. The driver passes its reply to [`handle_reply`](Self::handle_reply).
    pub fn poll_query(&mut self) -> Option<OutgoingQuery> {
        self.picker.poll_query()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<ClientEvent> {
        self.events.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        if !self.is_in_use {
            return None;
        }
        let lease = self.owns_any().then_some(self.lease_until);
        let silence = self.may_report_no_quorum();
        let silence = silence.then(|| self.silent_at());
        if self.picker.electors() == 0 {
            return Time::first_of([lease, silence]);
        }
        let renewal = self.renewals.due();
        let in_flight = self.in_flight.as_ref();
        let action = in_flight.and_then(|in_flight| {
            in_flight
                .pending
                .map(|pending| in_flight.probe_at.unwrap_or(pending.due))
        });
        let may_act = self.client.is_some() && !self.is_done();
        let action = action.or(may_act.then(|| self.next_action_at()));
        let listens = self.client.is_some() && self.waits_for_any();
        let listening = self.listening.map_or(self.listen_at, |pending| pending.due);
        let listening = listens.then_some(listening);
        Time::first_of([Some(renewal), action, listening, lease, silence])
    }

    /// Handles timeouts. Call this before any action as an owner.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.lease_until {
            self.on_lease_expired();
        }
        let wants = !self.claims.is_empty() || !self.is_done();
        self.is_in_use = wants || now < self.wanted_until;
        if !self.is_in_use {
            self.client = None;
            return;
        }
        if self.may_report_no_quorum() && now >= self.silent_at() {
            self.report_no_quorum();
        }
        if let Some(in_flight) = &mut self.in_flight
            && in_flight.probe_at.take_if(|at| now >= *at).is_some()
        {
            self.renewals.send_by(now);
        }
        while let Some(seat) = self.renewals.poll_overdue(now) {
            self.picker.on_timeout(now, seat);
        }
        let in_flight = self
            .in_flight
            .as_mut()
            .map(|in_flight| &mut in_flight.pending);
        for pending in in_flight.into_iter().chain([&mut self.listening]) {
            if let Some(late) = pending.filter(|pending| now >= pending.due) {
                *pending = None;
                self.picker.on_timeout(now, late.seat);
            }
        }
        if self.picker.electors() > 0 {
            self.renew(now);
            self.send_action(now);
            self.listen(now);
        }
    }

    /// Registers this client, or renews its lease, if that is due.
    fn renew(&mut self, now: Time) {
        if self.renewals.is_due(now) {
            let query = match self.client {
                Some(client) => Query::Renew(client),
                None => Query::Register {
                    node: self.node,
                    max_fence: self.max_fence,
                    lease: self.lease,
                },
            };
            let pending = self.picker.queue_query(now, query, self.renewals.timeout());
            self.renewals.on_sent(pending, self.client.is_some());
        }
    }

    fn next_action_at(&self) -> Time {
        if self.in_flight.is_none() && !self.changes.is_empty() {
            self.action_at.max(self.release_at)
        } else {
            self.action_at
        }
    }

    fn next_task(&mut self) -> Option<Task> {
        if self.changes.is_empty() {
            return self.append_tasks.pop_front();
        }
        let count = self.changes.len().min(CHANGES_MAX);
        Some(Task {
            action: Action::Change(self.changes.drain(..count).collect()),
            batch_id: None,
        })
    }

    /// Sends the next action, or resends the one in flight.
    fn send_action(&mut self, now: Time) {
        let Some(client) = self.client.filter(|_| now >= self.next_action_at()) else {
            return;
        };
        if self.in_flight.is_none() {
            let Some(task) = self.next_task() else {
                return;
            };
            self.last_number += 1;
            let changes = task.action.changes().iter();
            for role in changes.filter_map(ClaimChange::claimed_role) {
                if let Some(claim) = self.claims.get_mut(role) {
                    claim.number = Some(self.last_number);
                }
            }
            self.in_flight = Some(InFlight {
                number: self.last_number,
                task,
                pending: None,
                probe_at: None,
                attempts: 0,
            });
        }
        if let Some(in_flight) = self
            .in_flight
            .as_mut()
            .filter(|in_flight| in_flight.pending.is_none())
        {
            let query = Query::Execute {
                client,
                number: in_flight.number,
                action: in_flight.task.action.clone(),
            };
            in_flight.attempts += 1;
            let hedge_delay = self.renewals.hedge_delay();
            let within = EXECUTED_WITHIN + hedge_delay + self.picker.slack();
            in_flight.pending = Some(self.picker.queue_query(now, query, within));
            in_flight.probe_at = Some(now + hedge_delay);
        }
    }

    /// Sends a long poll that returns as soon as a claimed role is granted.
    fn listen(&mut self, now: Time) {
        let is_pending = self.listening.is_some() || now < self.listen_at;
        if self.client.is_none() || is_pending || !self.waits_for_any() {
            return;
        }
        let listener = ListenerId {
            node: self.node,
            slot: Slot::Grants(self.lease),
        };
        let query = Query::Listen(Listen {
            client: self.client,
            fence: self.fence,
            ..Listen::new(listener, 0)
        });
        let within = LISTEN_FOR + GRACE + self.picker.slack();
        self.listening = Some(self.picker.queue_query(now, query, within));
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub fn handle_reply(&mut self, now: Time, id: u64, reply: Option<QueryReply>) {
        if now >= self.lease_until {
            self.on_lease_expired();
        }
        let in_flight = self
            .in_flight
            .as_ref()
            .and_then(|in_flight| in_flight.pending);
        if self.renewals.has(id) {
            self.on_renewal_reply(now, id, reply);
        } else if let Some(pending) = in_flight.filter(|pending| pending.id == id) {
            match reply {
                Some(QueryReply::Executed(ActionResult::Unknown)) => {
                    // An action that was sent only once and refused was not executed.
                    let refused = self.in_flight.take_if(|in_flight| in_flight.attempts == 1);
                    let refused = refused.map(|in_flight| in_flight.task);
                    self.start_over();
                    let message = refused.filter(|task| task.batch_id.is_some());
                    message
                        .into_iter()
                        .for_each(|task| self.append_tasks.push_front(task));
                }
                Some(QueryReply::Executed(result)) => {
                    self.note_reply(now);
                    self.on_executed(now, result);
                }
                Some(QueryReply::Deferred(_)) => self.on_deferred(now),
                reply => {
                    if let Some(in_flight) = &mut self.in_flight {
                        in_flight.pending = None;
                    }
                    self.action_at = now + pause_after(reply.as_ref());
                    self.retry_elsewhere(now, pending.seat, reply.as_ref());
                }
            }
        } else if let Some(pending) = self.listening.filter(|pending| pending.id == id) {
            self.listening = None;
            match reply {
                Some(QueryReply::Updates(updates)) => self.on_updates(now, updates),
                reply => {
                    self.listen_at = now + pause_after(reply.as_ref());
                    self.retry_elsewhere(now, pending.seat, reply.as_ref());
                }
            }
        }
        self.handle_timeout(now);
    }

    fn on_renewal_reply(&mut self, now: Time, id: u64, reply: Option<QueryReply>) {
        match reply {
            Some(QueryReply::Registered(client)) => {
                let seat = self.renewals.on_success(now, id).1;
                seat.into_iter()
                    .for_each(|seat| self.picker.switch_to(seat));
                self.on_registered(now, client);
            }
            Some(QueryReply::Renewed { owned, ahead }) if self.client.is_some() => {
                let (sent, seat) = self.renewals.on_success(now, id);
                self.on_renewed(now, sent, owned, ahead);
                // The electors that have this process's other queries may be unresponsive too.
                seat.into_iter().for_each(|seat| self.switch_to(now, seat));
            }
            Some(QueryReply::Expired) => self.start_over(),
            reply => {
                let retry_at = now + pause_after(reply.as_ref());
                if let Some(seat) = self.renewals.on_failure(id, retry_at) {
                    self.retry_elsewhere(now, seat, reply.as_ref());
                }
            }
        }
    }

    fn on_registered(&mut self, now: Time, client: Client) {
        self.note_reply(now);
        let is_granted = client.lease == self.lease;
        if self.lease.is_long() {
            self.events.push_back(ClientEvent::LongLease(is_granted));
        }
        self.client = is_granted.then_some(client);
        self.renewals
            .start_over(if is_granted { now } else { now + REFUSED_FOR });
    }

    fn on_updates(&mut self, now: Time, updates: Updates) {
        self.fence = self.fence.max(updates.fence);
        if now < self.lease_until {
            updates
                .grants
                .into_iter()
                .for_each(|grant| self.on_granted(grant));
        } else {
            // The next renewal reports these grants again.
            self.renewals.send_by(now);
        }
    }

    fn on_renewed(&mut self, now: Time, sent: Time, owned: Vec<Grant>, ahead: Vec<Grant>) {
        self.note_reply(now);
        self.lease_until = self.lease_until.max(sent + self.lease.length());
        if now < self.lease_until {
            owned.into_iter().for_each(|grant| self.on_granted(grant));
        }
        for grant in ahead {
            self.observe_fence(grant.fence);
            let claim = self.claims.get_mut(&grant.role);
            let claim =
                claim.filter(|claim| claim.owned.is_none() && claim.taken != Some(grant.fence));
            if let Some(claim) = claim {
                claim.taken = Some(grant.fence);
                self.events.push_back(ClientEvent::Taken(grant));
            }
        }
    }

    /// Accepts a grant if it belongs to the current claim.
    fn on_granted(&mut self, grant: Grant) {
        self.observe_fence(grant.fence);
        let claim = self.claims.get_mut(&grant.role);
        let claim =
            claim.filter(|claim| claim.number == Some(grant.claim) && claim.owned.is_none());
        if let Some(claim) = claim.filter(|_| Some(grant.client) == self.client) {
            self.owned += 1;
            claim.owned = Some(grant.clone());
            claim.taken = None;
            self.events.push_back(ClientEvent::Owner(grant));
        }
    }

    /// Gives up the append in flight, so that the other actions need not wait for its holders.
    fn on_deferred(&mut self, now: Time) {
        self.note_reply(now);
        match &mut self.in_flight {
            // An earlier copy may be in the log, or still on its way.
            Some(in_flight) if in_flight.attempts > 1 => {
                in_flight.task.action = Action::Withdraw;
                in_flight.pending = None;
            }
            _ => self.on_executed(now, ActionResult::Withdrawn),
        }
    }

    fn on_executed(&mut self, now: Time, result: ActionResult) {
        let Some(InFlight { task, .. }) = self.in_flight.take() else {
            return;
        };
        if let Some(batch_id) = task.batch_id {
            let outcome = match result {
                ActionResult::Appended { first } => AppendOutcome::At(first),
                ActionResult::Withdrawn => AppendOutcome::Deferred,
                _ => AppendOutcome::Refused,
            };
            (self.events).push_back(ClientEvent::Appended(batch_id, outcome));
        } else if let ActionResult::Changed { refused } = result {
            self.on_changed(now, &task.action, refused);
        }
    }

    fn on_changed(&mut self, now: Time, action: &Action, refused: u64) {
        let mut has_claimed = false;
        for (bit, change) in action.changes().iter().enumerate() {
            let Some(role) = change.claimed_role() else {
                continue;
            };
            if refused >> bit & 1 == 0 {
                has_claimed = true;
            } else if let Some(claim) = self.claims.remove(role) {
                self.owned -= usize::from(claim.owned.is_some());
                self.events.push_back(ClientEvent::Refused(role.clone()));
            }
        }
        // The reply to the renewal names the owners of the claimed roles.
        let is_last = !self
            .changes
            .iter()
            .any(|next| next.claimed_role().is_some());
        if has_claimed && is_last || action.adopts() {
            self.renewals.send_by(now);
        }
    }

    /// The lease has ended. Each role that it covered is claimed again, so that its next grant has a new fence.
    fn on_lease_expired(&mut self) {
        let lost = self.lose_all();
        if lost.is_empty() {
            return;
        }
        if planted!(FenceReused) {
            return;
        }
        self.release_at = self.release_at.max(self.lease_until + STOPS_WITHIN);
        for role in lost {
            self.release_at = self.release_at.max(self.claims[&role].inherited_until);
            self.changes.push_back(ClaimChange::Release(role.clone()));
            self.changes.push_back(ClaimChange::Claim(role.clone()));
            self.claims.insert(role, ClaimState::default());
        }
    }

    /// Reports all owned roles as lost, and returns them.
    fn lose_all(&mut self) -> Vec<RoleName> {
        if mem::take(&mut self.owned) == 0 {
            return Vec::new();
        }
        let claims = self.claims.values_mut();
        let lost: Vec<Grant> = claims.filter_map(|claim| claim.owned.take()).collect();
        let roles = lost.iter().map(|grant| grant.role.clone()).collect();
        self.events.extend(lost.into_iter().map(ClientEvent::Lost));
        roles
    }

    fn owns_any(&self) -> bool {
        self.owned > 0
    }

    fn waits_for_any(&self) -> bool {
        self.owned < self.claims.len()
    }

    /// Marks the client as active, possibly after a long idle time.
    fn wake(&mut self, now: Time) {
        if self.claims.is_empty() {
            self.last_reply_at = now;
        }
        self.wanted_until = now + IDLE_MAX;
    }

    /// Records that the electors have served a query.
    fn note_reply(&mut self, now: Time) {
        self.last_reply_at = now;
        if mem::take(&mut self.has_reported_no_quorum) {
            // The owners of the roles have to be reported again.
            self.claims
                .values_mut()
                .for_each(|claim| claim.taken = None);
        }
    }

    /// When the client reports `NoQuorum`, unless a reply arrives first.
    fn silent_at(&self) -> Time {
        let is_refused = self.client.is_none() && self.lease.is_long();
        let pause = if is_refused {
            REFUSED_FOR
        } else {
            Duration::ZERO
        };
        self.last_reply_at + SILENCE_MAX + self.picker.slack() + pause
    }

    fn may_report_no_quorum(&self) -> bool {
        !self.has_reported_no_quorum && self.waits_for_any()
    }

    fn report_no_quorum(&mut self) {
        self.has_reported_no_quorum = true;
        self.events.push_back(ClientEvent::NoQuorum);
    }

    /// The electors have expired this client, so it registers again and repeats its claims.
    fn start_over(&mut self) {
        self.lose_all();
        self.client = None;
        self.lease_until = Time::ZERO;
        self.renewals.start_over(Time::ZERO);
        self.action_at = Time::ZERO;
        self.listening = None;
        self.changes.clear();
        self.last_number = 0;
        if let Some(in_flight) = self.in_flight.take()
            && let Some(batch_id) = in_flight.task.batch_id
        {
            let unknown = ClientEvent::Appended(batch_id, AppendOutcome::Unknown);
            self.events.push_back(unknown);
        }
        let roles: Vec<RoleName> = self.claims.keys().cloned().collect();
        for role in roles {
            self.changes.push_back(ClaimChange::Claim(role.clone()));
            self.claims.insert(role, ClaimState::default());
        }
    }

    /// Switches to the leader, or to the next elector.
    fn retry_elsewhere(&mut self, now: Time, seat: u8, reply: Option<&QueryReply>) {
        match reply {
            Some(reply) => self.picker.follow_redirect(seat, reply),
            None => self.picker.on_timeout(now, seat),
        }
    }

    /// Switches to an elector that has replied, and resends the queries that are pending at others.
    fn switch_to(&mut self, now: Time, seat: u8) {
        self.picker.switch_to(seat);
        if let Some(in_flight) = &mut self.in_flight
            && in_flight
                .pending
                .is_some_and(|pending| pending.seat != seat)
        {
            in_flight.pending = None;
            self.action_at = now;
        }
        if self.listening.is_some_and(|pending| pending.seat != seat) {
            self.listening = None;
        }
    }
}
