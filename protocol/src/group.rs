//! The live members, the holders of each role, and the engine's reaction to membership changes.

pub(crate) mod scope;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{
    Epoch, Event as MembershipEvent, Identity, Membership, NodeId, Output as MembershipOutput,
    Record, Registration, RoleName, Time,
};

use crate::api::mode::{Mode, SlowMembers};
use crate::api::{Answer, CallId, Delivery, Event, FlowId, Gap, InboxId, Output};
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::Peer;
use crate::link::stream::Cargo;
use crate::receiver::FlowIn;
use crate::receiver::acknowledge::DueAcks;
use crate::sender::progress::Holder;
use crate::wire::Control;

/// How long the node with the greater id leaves the dialling to the other.
const DIAL_COURTESY: Duration = Duration::from_millis(300);
/// How long batches are kept, and requests stay pending, for a node that is neither a member nor linked.
const DOUBT_MAX: Duration = Duration::from_secs(30);

/// The mesh as this node sees it: the live members and the holders of each role.
pub(crate) struct Group {
    pub(crate) membership: Membership,
    /// The roles that this node holds.
    pub(crate) roles: BTreeMap<RoleName, OwnRole>,
    pub(crate) inboxes: BTreeMap<InboxId, Inbox>,
    pub(crate) last_inbox: u64,
    /// The holders of each role among the live members and this node.
    pub(crate) holders: BTreeMap<RoleName, BTreeMap<NodeId, (Epoch, Registration)>>,
}

/// A role that this node holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnRole {
    pub(crate) inbox: InboxId,
    pub(crate) registration: Registration,
}

/// Where a registration's deliveries go.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) role: RoleName,
    /// Bytes of calls that the application has not taken.
    pub(crate) call_bytes: usize,
}

impl Group {
    pub(crate) fn new(membership: Membership) -> Self {
        Group {
            membership,
            roles: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            last_inbox: 0,
            holders: BTreeMap::new(),
        }
    }
}

impl Engine {
    /// Drains the membership layer's outputs: sends its datagrams and frames, and applies its events.
    pub(crate) fn follow_membership(&mut self, now: Time) {
        while let Some(output) = self.group.membership.poll_output() {
            match output {
                MembershipOutput::Datagram { to, bytes } => self.on_swim_packet(now, to, bytes),
                MembershipOutput::Frame { to, bytes } => {
                    self.send_control_to(to, &Control::Membership(&bytes));
                }
                // The seed is linked already, although it may advertise another address.
                MembershipOutput::DialSeed { addr } if self.links.is_linked_at(addr) => {}
                MembershipOutput::DialSeed { addr } => {
                    self.out.push_back(Output::Dial { addr, peer: None });
                }
                MembershipOutput::Event(event) => {
                    self.event(Event::Membership(event.clone()));
                    self.on_membership_event(now, *event);
                }
            }
        }
        self.links.dial_due(now, &mut self.out);
    }

    fn on_swim_packet(&mut self, now: Time, to: Identity, bytes: bytes::Bytes) {
        if self.links.direct(to.id).is_some() {
            self.send_datagram(to.id, bytes);
            return;
        }
        let peer = self.links.get(to.id);
        if peer.is_some_and(Peer::is_coming_back) {
            self.links.wait_with(now, to.id, bytes);
            self.links.wake(to.id, false);
            return;
        }
        if peer.is_some_and(|peer| peer.is_expected(now)) {
            self.links.wait_with(now, to.id, bytes);
            return;
        }
        let is_sent = self.send_datagram_over_others(to.id, &bytes);
        // A node that is declared down is dialled even if a route exists, because nothing else would dial it.
        if is_sent && self.group.membership.member(to.id).is_some() {
            return;
        }
        self.links.wait_with(now, to.id, bytes);
        self.links.dial_once(now, to.id, to.addr, &mut self.out);
    }

    fn on_membership_event(&mut self, now: Time, event: MembershipEvent) {
        match event {
            MembershipEvent::Joined(record) => {
                self.on_alive(now, record.identity);
                self.hold_all(&record);
            }
            MembershipEvent::Updated { before, after } => {
                self.change_registrations(&before, &after);
                self.follow_place(&before, &after);
                // A change of roles is no reason to dial the peer sooner.
                if before.identity != after.identity {
                    self.on_alive(now, after.identity);
                }
            }
            MembershipEvent::Replaced { before, after } => {
                // Frames may have been sent to an incarnation in between, which this node knew only through other members.
                let former = Epoch(after.identity.epoch.0.saturating_sub(1));
                self.end_incarnation(now, after.identity.id, former);
                self.change_registrations(&before, &after);
                self.on_alive(now, after.identity);
            }
            MembershipEvent::Left(identity) | MembershipEvent::Down(identity) => {
                self.end_incarnation(now, identity.id, identity.epoch);
                let flows = self.receiver.flows.values_mut();
                flows.for_each(FlowIn::on_incarnation_over);
                if !planted!(DownHoldsRoles) {
                    self.unhold_all(identity.id);
                }
                self.end_idle(now, identity.id);
                self.links.unwant(identity.id);
            }
            MembershipEvent::Renewed(identity) => self.on_renewed(now, identity),
            MembershipEvent::Suspected(_)
            | MembershipEvent::AliveAgain(_)
            | MembershipEvent::Superseded(_) => {}
        }
    }

    fn on_alive(&mut self, now: Time, identity: Identity) {
        let ended = self.links.enter_incarnation(identity.id, identity.epoch);
        self.on_incarnation_ended(now, identity.id, identity.epoch, ended);
        self.links.outlive(identity.id, identity.epoch);
        self.receiver.forgotten.outlive(identity.id, identity.epoch);
        let link = self
            .links
            .get(identity.id)
            .and_then(|peer| peer.link.as_ref());
        if link.is_some_and(|link| link.hello != Some(identity.epoch)) {
            self.end_idle(now, identity.id);
        }
        let courtesy = if self.me.id < identity.id {
            Duration::ZERO
        } else {
            DIAL_COURTESY
        };
        self.links.want(identity.id, identity.addr, now + courtesy);
        self.links.pump(self.me.epoch, identity.id, &mut self.out);
        self.tell_the_unaware(now);
    }

    /// Ends this incarnation of a peer and all earlier ones.
    fn end_incarnation(&mut self, now: Time, node: NodeId, epoch: Epoch) {
        let ended = self.links.end_incarnation(node, epoch);
        let next = Epoch(epoch.0.saturating_add(1));
        self.on_incarnation_ended(now, node, next, ended);
    }

    /// Settles the calls, requests and `undelivered` frames of a peer's incarnations before `epoch`, which have ended.
    pub(crate) fn on_incarnation_ended(
        &mut self,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        undelivered: Vec<(Cargo, bool)>,
    ) {
        let mut unsent = BTreeSet::new();
        for (cargo, handed) in undelivered {
            match cargo {
                Cargo::Relay {
                    key,
                    upto,
                    awaited: true,
                } => self.on_relayed(now, key, upto),
                Cargo::Call(call) if !handed => {
                    unsent.insert(call);
                }
                _ => {}
            }
        }
        self.end_sent_calls_to(node, epoch, &unsent);
        self.end_questions_of(node, epoch);
        for call in unsent {
            self.retry(call, node, Answer::NotSent);
        }
        self.wake_refused_flows();
    }

    /// Starts this node's next incarnation, after it was declared down while alive.
    fn on_renewed(&mut self, now: Time, identity: Identity) {
        self.lose_all_routes(now);
        self.end_all_idle(now);
        let former = std::mem::replace(&mut self.me, identity).epoch;
        let ended = self.links.end_own_incarnation();
        self.end_questions_of_others();
        let mut unsent = BTreeMap::new();
        for (node, undelivered) in &ended {
            for (cargo, handed) in undelivered {
                if let (Cargo::Call(call), false) = (cargo, handed) {
                    unsent.insert(*call, *node);
                }
            }
        }
        let calls: BTreeSet<CallId> = unsent.keys().copied().collect();
        for (node, _) in ended {
            self.end_sent_calls_to(node, Epoch(u64::MAX), &calls);
        }
        for member in self.group.membership.members() {
            let Identity { id, epoch, .. } = member.record.identity;
            self.links.outlive(id, epoch);
        }
        self.receiver.acks = DueAcks::default();
        self.sender.untold = crate::large::Untold::default();
        self.forget_unknown();
        self.receiver.forgotten.unaware.tell_again();
        self.cut_all_short();
        for flow in self.receiver.flows.values_mut() {
            flow.on_incarnation_over();
            flow.close_inbox();
        }
        self.renew_flows();
        for holders in self.group.holders.values_mut() {
            if let Some((epoch, _)) = holders.get_mut(&identity.id) {
                *epoch = identity.epoch;
            }
        }
        for inbox in self.group.inboxes.keys().copied().collect::<Vec<_>>() {
            if !planted!(RenewalUnreported) {
                self.deliver(inbox, Delivery::Gap(Gap::DeclaredDown { epoch: former }));
            }
        }
        self.say_hello_everywhere();
        let linked = self.links.linked();
        let incarnations: Vec<_> = linked
            .filter_map(|(node, link)| Some((node, link.hello?)))
            .collect();
        for (node, epoch) in incarnations {
            // The session has to exist, or this node could not send acknowledgements to a peer that sends no data frames.
            self.links.session(node, epoch);
            self.links.pump(self.me.epoch, node, &mut self.out);
        }
        // Calls are retried only once the next incarnation is set up, so that a retried call is not ended with the old sessions.
        for (call, node) in unsent {
            self.retry(call, node, Answer::NotSent);
        }
        self.tell_the_unaware(now);
        self.wake_refused_flows();
    }

    fn hold_all(&mut self, record: &Record) {
        let Identity { id, epoch, .. } = record.identity;
        for (role, &registration) in &record.roles {
            self.hold(id, (epoch, registration), role);
        }
    }

    fn unhold_all(&mut self, node: NodeId) {
        let held = self
            .group
            .holders
            .iter()
            .filter(|(_, holders)| holders.contains_key(&node));
        for role in held.map(|(role, _)| role.clone()).collect::<Vec<_>>() {
            self.unhold(node, &role);
        }
    }

    fn change_registrations(&mut self, before: &Record, after: &Record) {
        for role in before
            .roles
            .keys()
            .filter(|role| !after.roles.contains_key(role) && !planted!(DroppedRoleKept))
        {
            self.unhold(before.identity.id, role);
        }
        self.hold_all(after);
    }

    /// Records that a node holds a role.
    pub(crate) fn hold(
        &mut self,
        node: NodeId,
        registration: (Epoch, Registration),
        role: &RoleName,
    ) {
        let holders = self.group.holders.entry(role.clone()).or_default();
        if holders.insert(node, registration) != Some(registration) {
            self.on_holders_changed(role);
        }
    }

    /// Records that a node has ceased to hold a role.
    pub(crate) fn unhold(&mut self, node: NodeId, role: &RoleName) {
        let Some(holders) = self.group.holders.get_mut(role) else {
            return;
        };
        if holders.remove(&node).is_some() {
            if holders.is_empty() {
                self.group.holders.remove(role);
            }
            self.on_holders_changed(role);
        }
    }

    pub(crate) fn on_holders_changed(&mut self, role: &RoleName) {
        let flows = self
            .sender
            .by_role
            .range((role.clone(), Mode::FIRST, SlowMembers::Wait)..);
        // Scoped roles sort directly after their base role.
        let flows = flows.take_while(|((to, ..), _)| to.is_within(role));
        let flows: Vec<FlowId> = flows.map(|(_, &flow)| flow).collect();
        for flow in flows {
            self.refresh_flow(flow);
            self.refresh_larges_of(flow);
        }
        self.event(Event::Holders(role.clone()));
    }

    /// The holders of a role as a destination set names them.
    pub(crate) fn holders_of(&self, role: &RoleName) -> Vec<Holder> {
        if role.is_pattern() {
            return self.holders_of_any(role);
        }
        if role.is_narrowed() {
            return self.holders_there(role);
        }
        let holders = self.group.holders.get(role).into_iter().flatten();
        holders
            .map(|(&node, &(epoch, registration))| Holder {
                node,
                epoch,
                registration,
            })
            .collect()
    }

    /// Drops as much as possible of what is kept for nodes that are neither members nor linked, and removes unused peers.
    pub(crate) fn forget_doubtful_peers(&mut self, now: Time) {
        self.end_doubted_questions(now, DOUBT_MAX);
        let unlinked = self.links.iter().filter(|(_, peer)| peer.link.is_none());
        let nodes: Vec<NodeId> = unlinked.map(|(node, _)| node).collect();
        for node in nodes {
            let member = self.group.membership.member(node).is_some();
            let Some(peer) = self.links.get_mut(node) else {
                continue;
            };
            if member {
                peer.doubted_since = None;
                peer.doubtful_epoch = None;
            } else if *peer.doubted_since.get_or_insert(now) + DOUBT_MAX <= now {
                let over = peer.doubtful_epoch.take();
                self.bound_session(node, 0);
                if let Some(epoch) = over {
                    self.end_incarnation(now, node, epoch);
                }
            }
        }
        self.links.forget(self.limits.gap_after);
    }

    /// Reports one answer to a call.
    pub(crate) fn answered(&mut self, call: CallId, node: NodeId, answer: Answer, last: bool) {
        let node = Some(node);
        let answered = Event::Answered {
            call,
            node,
            answer,
            last,
        };
        if planted!(AnsweredTwice) {
            self.event(answered.clone());
        }
        self.event(answered);
    }
}
