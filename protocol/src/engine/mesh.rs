//! What the parts do when the membership changes: a member joins, moves, changes its roles or fails, or this node is declared down.

use std::collections::BTreeSet;
use std::time::Duration;

use rolecast_membership::{
    Description, Epoch, Event as MembershipEvent, Identity, NodeId, Record, RecordError,
    Registration, RoleName, Time, Update,
};

use crate::api::{Answer, CallId, Delivery, Event, Gap};
use crate::canary::planted;
use crate::engine::Engine;
use crate::group::InboxKind;
use crate::link::stream::Cargo;
use crate::receiver::FlowIn;
use crate::receiver::acknowledge::DueAcks;
use crate::repair;
use crate::sender::large::EvictionNotices;

impl Engine {
    pub(super) fn on_membership_event(&mut self, now: Time, event: MembershipEvent) {
        match event {
            MembershipEvent::Joined(record) => {
                self.on_alive(now, record.identity);
                self.add_holder_of_all(&record);
                self.on_member_present(now, record.identity.id);
                self.on_early_frames(now, record.identity.id);
            }
            MembershipEvent::Updated(update) => self.on_updated(now, update),
            MembershipEvent::Replaced { before, after } => {
                // Frames may have been sent to an incarnation in between, which this node knew only through other members.
                let former = Epoch(after.identity.epoch.0.saturating_sub(1));
                self.end_incarnation(now, after.identity.id, former);
                self.excuse_from_barrier(now, after.identity.id, true);
                self.change_registrations(&before, &after);
                self.on_alive(now, after.identity);
                self.on_member_replaced(now, &before, &after);
                self.on_early_frames(now, after.identity.id);
            }
            MembershipEvent::Left(identity) | MembershipEvent::Down(identity) => {
                self.end_incarnation(now, identity.id, identity.epoch);
                let flows = self.receiver.flows.values_mut();
                flows.for_each(FlowIn::on_incarnation_over);
                let has_failed = matches!(event, MembershipEvent::Down(_));
                self.excuse_from_barrier(now, identity.id, has_failed);
                if has_failed {
                    self.on_member_down(now, identity.id);
                } else {
                    self.forget_absence(identity.id);
                }
                self.remove_holder_of_all(identity.id);
                self.cx.link_layer().end_idle(now, identity.id);
                self.cx.links.stop_dialling(identity.id);
                self.sender.forget_gone_receivers(&self.cx);
            }
            MembershipEvent::Renewed(identity) => self.on_renewed(now, identity),
            MembershipEvent::AliveAgain(node) => {
                self.cx.links.set_may_be_stalled(node, true);
            }
            MembershipEvent::Suspected(_) => self.absent.on_out_of_touch(now),
            MembershipEvent::Superseded(_) => {}
        }
    }

    fn on_updated(&mut self, now: Time, update: Update) {
        let Identity { id, epoch, .. } = update.identity;
        self.on_new_registrations(now, id, update.taken_up.iter().map(|(name, _)| name));
        let group = &mut self.cx.group;
        let mut changed = update.dropped;
        changed.retain(|role| group.delete_holder(role, id));
        for (role, registration) in update.taken_up {
            group.insert_holder(&role, id, epoch, registration);
            changed.push(role);
        }
        changed.sort_unstable();
        changed.dedup();
        for role in &changed {
            self.on_holders_changed(role);
        }
        let Some(before) = update.head_before else {
            return;
        };
        self.on_description_changed(&before);
        // Other changes are no reason to dial the peer sooner.
        let after = self.other(id).map(|member| &member.record);
        if after.is_some_and(|after| after.attached != before.attached)
            || before.identity != update.identity
        {
            self.on_alive(now, update.identity);
        }
    }

    fn on_alive(&mut self, now: Time, identity: Identity) {
        let ended = self.cx.links.enter_incarnation(identity.id, identity.epoch);
        self.on_incarnation_ended(now, identity.id, identity.epoch, ended);
        let links = &mut self.cx.links;
        if links.note_member_incarnation(identity.id, identity.epoch) {
            self.cx.link_layer().force_resume(now, identity.id);
        }
        self.receiver.forgotten.revive(identity.id, identity.epoch);
        let link = self
            .cx
            .links
            .get(identity.id)
            .and_then(|peer| peer.link.as_ref());
        if link.is_some_and(|link| link.hello != Some(identity.epoch)) {
            self.cx.link_layer().end_idle(now, identity.id);
        }
        let courtesy = if self.cx.me.id < identity.id {
            Duration::ZERO
        } else {
            DIAL_DELAY
        };
        self.cx
            .link_layer()
            .keep_in_touch(now, identity, now + courtesy);
        self.cx
            .links
            .pump(self.cx.me.epoch, identity.id, &mut self.cx.out);
        let unaware = &mut self.receiver.forgotten.unaware;
        unaware.reset_notified_of(identity.id, identity.epoch);
        repair::missing::notify_unaware(&mut self.cx, &mut self.receiver, now);
        self.sender
            .tell_newcomer_of_closed(&mut self.cx, identity.id);
    }

    /// Ends this incarnation of a peer and all earlier ones.
    pub(crate) fn end_incarnation(&mut self, now: Time, node: NodeId, epoch: Epoch) {
        let ended = self.cx.links.end_incarnation(node, epoch);
        let next = Epoch(epoch.0.saturating_add(1));
        self.on_incarnation_ended(now, node, next, ended);
    }

    /// Settles the calls, requests and `undelivered` frames of a peer's incarnations before `epoch`, which have ended.
    pub(super) fn on_incarnation_ended(
        &mut self,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        undelivered: Vec<(Cargo, bool)>,
    ) {
        self.cx.end_copies_with(node, epoch);
        self.note_lost_copies(now, node, &undelivered);
        let unsent = unsent_calls(&undelivered);
        for (cargo, _) in undelivered {
            if let Cargo::Forwarded {
                key,
                upto,
                awaited: true,
            } = cargo
            {
                self.receiver.on_forward_acked(&mut self.cx, now, key, upto);
            }
        }
        self.calls
            .end_sent_calls_to(&mut self.cx, node, epoch, &unsent);
        self.calls.cancel_requests_from(&mut self.cx, node, epoch);
        for call in unsent {
            self.calls.retry(&mut self.cx, call, node, Answer::NotSent);
        }
        self.sender.wake_refused_flows(&mut self.cx);
    }

    /// Starts this node's next incarnation, after it was declared down while alive.
    fn on_renewed(&mut self, now: Time, identity: Identity) {
        self.cx.link_layer().lose_all_routes(now);
        self.cx.link_layer().end_all_idle(now);
        self.route_notices(now);
        let former = std::mem::replace(&mut self.cx.me, identity).epoch;
        let ended = self.cx.links.end_own_incarnation();
        self.calls.cancel_remote_requests(&mut self.cx);
        for (node, undelivered) in &ended {
            self.note_lost_copies(now, *node, undelivered);
        }
        // The copies of an idempotent request can be unsent at one node and sent to another.
        let mut unsent = BTreeSet::new();
        for (node, undelivered) in ended {
            let calls = unsent_calls(&undelivered);
            self.calls
                .end_sent_calls_to(&mut self.cx, node, Epoch(u64::MAX), &calls);
            unsent.extend(calls.into_iter().map(|call| (call, node)));
        }
        for member in self.cx.group.membership.members() {
            let Identity { id, epoch, .. } = member.record.identity;
            self.cx.links.note_member_incarnation(id, epoch);
        }
        self.receiver.acks = DueAcks::default();
        self.sender.eviction_notices = EvictionNotices::default();
        self.receiver.clear_quarantine(&mut self.cx);
        self.receiver.forgotten.unaware.reset_notified();
        self.receiver.cut_all_short(&mut self.cx);
        for flow in self.receiver.flows.values_mut() {
            flow.on_incarnation_over();
            flow.close_inbox();
        }
        self.sender.renew_flows(&mut self.cx);
        self.cx.group.renew(identity.id, identity.epoch);
        self.cx.fan_out.forget_untaken();
        self.cx.end_all_copies();
        for flow in self.sender.flows.values() {
            let key = self.cx.own_key(flow.id);
            self.cx.fan_out.continue_flow(key, flow.first_epoch);
        }
        let inboxes = self.cx.group.inboxes.iter();
        let inboxes = inboxes.filter(|(_, inbox)| inbox.kind != InboxKind::Calls);
        for inbox in Vec::from_iter(inboxes.map(|(id, _)| *id)) {
            self.cx
                .deliver(inbox, Delivery::Gap(Gap::DeclaredDown { epoch: former }));
        }
        self.cx.link_layer().send_hello_to_all();
        let linked = self.cx.links.linked();
        let incarnations: Vec<_> = linked
            .filter_map(|(node, link)| Some((node, link.hello?)))
            .collect();
        for (node, epoch) in incarnations {
            // The session has to exist, or this node could not send acknowledgements to a peer that sends no data frames.
            self.cx.links.session(node, epoch);
            self.cx.links.pump(self.cx.me.epoch, node, &mut self.cx.out);
        }
        self.repeat_passed_over(now);
        // Calls are retried only once the next incarnation is set up, so that a retried call is not ended with the old sessions.
        for (call, node) in unsent {
            self.calls.retry(&mut self.cx, call, node, Answer::NotSent);
        }
        repair::missing::notify_unaware(&mut self.cx, &mut self.receiver, now);
        self.sender.wake_refused_flows(&mut self.cx);
    }

    /// Makes another node the daemon of this attached node, because the former one has restarted with another key.
    pub fn set_daemon(&mut self, now: Time, daemon: NodeId) {
        self.cx.links.now = now;
        let before = self.record().daemon().filter(|before| *before != daemon);
        self.cx.group.membership.set_daemon(now, daemon);
        if let Some(before) = before {
            self.on_moved(now, before, daemon);
        }
        self.finish_step(now);
    }

    /// Keeps a link to this node's daemon instead of the former one.
    pub(super) fn on_moved(&mut self, now: Time, before: NodeId, daemon: NodeId) {
        for node in [before, daemon] {
            if let Some(identity) = self.other(node).map(|member| member.record.identity) {
                self.cx.link_layer().keep_in_touch(now, identity, now);
            }
        }
    }

    /// Tells an attached node that its connection to the daemon has ended.
    pub fn on_daemon_ended(&mut self, now: Time) {
        self.cx.group.membership.on_daemon_ended(now);
    }

    /// Declares down a process that is attached to this node, unless its farewell arrives in a moment.
    pub fn declare_ended(&mut self, now: Time, process: NodeId) {
        self.cx.links.now = now;
        self.cx.group.membership.declare_ended(now, process);
        self.finish_step(now);
    }

    /// Adds or removes a channel that wants links to the holders of a role, where messages would otherwise go over daemons.
    pub fn count_direct_channel(&mut self, role: RoleName, is_added: bool) {
        self.cx.links.count_direct_channel(role, is_added);
    }

    /// Changes this node's description.
    ///
    /// Messages in flight to a role that is scoped to the node's former place are not delivered here, as if the node had dropped that role.
    ///
    /// # Errors
    /// [`RecordError`]: nothing has changed.
    pub fn describe(&mut self, now: Time, description: Description) -> Result<(), RecordError> {
        self.cx.links.now = now;
        let before = self.record().head();
        let read = self.sender.locally_read_payloads(&self.cx);
        if self.cx.group.membership.describe(now, description)? {
            self.receiver.close_flows_out_of_scope(&mut self.cx, now);
            self.sender
                .cut_own_payloads_out_of_scope(&mut self.cx, read);
            self.on_description_changed(&before);
        }
        self.finish_step(now);
        Ok(())
    }

    /// Updates the holders of scoped roles after a node's description has changed.
    ///
    /// A node that moved away and back has the same description, but other registrations.
    fn on_description_changed(&mut self, before: &Record) {
        let after = self.cx.group.record_of(before.identity.id);
        let Some(after) = after.filter(|after| after.placed != before.placed) else {
            return;
        };
        for role in Vec::from_iter(after.roles.keys().cloned()) {
            self.on_holders_changed(&role);
        }
    }

    fn add_holder_of_all(&mut self, record: &Record) {
        self.replace_registrations(record.identity.id, Vec::new(), Some(record));
    }

    fn remove_holder_of_all(&mut self, node: NodeId) {
        if planted!(DownHoldsRoles) {
            return;
        }
        self.replace_registrations(node, self.cx.group.registered_by(node), None);
    }

    fn change_registrations(&mut self, before: &Record, after: &Record) {
        let roles = before.roles.keys();
        let dropped = roles.filter(|role| !after.roles.contains_key(*role));
        self.replace_registrations(before.identity.id, dropped.cloned().collect(), Some(after));
    }

    /// Removes a node's `dropped` roles and patterns, and adds those of its record.
    ///
    /// Flows see only the result: with a part of a node's overlapping registrations, they would name it under a wrong one.
    fn replace_registrations(
        &mut self,
        node: NodeId,
        dropped: Vec<RoleName>,
        record: Option<&Record>,
    ) {
        let group = &mut self.cx.group;
        let mut changed = dropped;
        changed.retain(|role| group.delete_holder(role, node));
        if let Some(record) = record {
            for (role, &registration) in &record.roles {
                if group.insert_holder(role, node, record.identity.epoch, registration) {
                    changed.push(role.clone());
                }
            }
        }
        for role in &changed {
            self.on_holders_changed(role);
        }
    }

    /// Records that a node holds a role.
    pub(super) fn add_holder(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
        role: &RoleName,
    ) {
        if self.cx.group.insert_holder(role, node, epoch, registration) {
            self.on_holders_changed(role);
        }
    }

    /// Records that a node has ceased to hold a role.
    pub(super) fn remove_holder(&mut self, node: NodeId, role: &RoleName) {
        if self.cx.group.delete_holder(role, node) {
            self.on_holders_changed(role);
        }
    }

    fn on_holders_changed(&mut self, role: &RoleName) {
        self.sender.refresh_flows_to(&mut self.cx, role);
        self.cx.event(Event::Holders(role.clone()));
    }

    /// Drops as much as possible of what is kept for nodes that are neither members nor linked, and removes unused peers.
    pub(super) fn expire_unconfirmed_peers(&mut self, now: Time) {
        self.calls
            .cancel_unconfirmed_requests(&mut self.cx, now, UNCONFIRMED_PEER_TIMEOUT);
        let unlinked = self
            .cx
            .links
            .awake()
            .filter(|(_, peer)| peer.link.is_none());
        let nodes: Vec<NodeId> = unlinked.map(|(node, _)| node).collect();
        for node in nodes {
            let member = self.cx.group.membership.member(node).is_some();
            let Some(peer) = self.cx.links.get_mut(node) else {
                continue;
            };
            if member {
                peer.doubted_since = None;
                peer.doubtful_epoch = None;
            } else if *peer.doubted_since.get_or_insert(now) + UNCONFIRMED_PEER_TIMEOUT <= now {
                let over = peer.doubtful_epoch.take();
                self.sender.bound_session(&mut self.cx, node, 0);
                self.route_notices(now);
                if let Some(epoch) = over {
                    self.end_incarnation(now, node, epoch);
                }
            }
        }
        self.cx.links.forget(self.cx.limits.gap_after);
    }
}

/// The calls among the undelivered frames of a session that never reached a link.
fn unsent_calls(undelivered: &[(Cargo, bool)]) -> BTreeSet<CallId> {
    let calls = undelivered.iter().filter_map(|frame| match frame {
        (Cargo::Call(call), false) => Some(*call),
        _ => None,
    });
    calls.collect()
}

/// How long the node with the greater id leaves the dialling to the other.
const DIAL_DELAY: Duration = Duration::from_millis(300);
/// How long batches are kept, and requests stay pending, for a node that is neither a member nor linked.
const UNCONFIRMED_PEER_TIMEOUT: Duration = Duration::from_secs(30);
