//! Membership events, passed on to the application, the log and the metrics.
//!
//! This file also tracks the incarnations whose end the program awaits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rolecast_membership::{Epoch, Event, Liveness, Member, NodeId, Record, RoleName, Time, Update};
use rolecast_protocol::{Holder, Incarnation, Reach};
use tokio::sync::oneshot;

use super::Driver;
use super::shutdown::Phase;
use crate::error::ClosedReason;
use crate::messaging::multicast::receipt::HolderOutcome;
use crate::messaging::role::{HolderEntry, Role};
use crate::node::layer::Occupancy;
use crate::node::members::{LinkState, MemberInfo, MeshEvent, RoleFilter, WatchQueue, send_event};
use crate::runtime::watch;

/// A node that has left the mesh or was declared down.
#[derive(Clone, Copy)]
pub(super) struct Departure {
    node: NodeId,
    cause: HolderOutcome,
}

/// The departure that this event reports, if any.
pub(super) fn departed(event: &Event) -> Option<Departure> {
    let (node, cause) = match event {
        Event::Left(identity) => (identity.id, HolderOutcome::Left),
        Event::Down(identity) | Event::Renewed(identity) => {
            (identity.id, HolderOutcome::DeclaredDown)
        }
        Event::Replaced { before, .. } => (before.identity.id, HolderOutcome::DeclaredDown),
        _ => return None,
    };
    Some(Departure { node, cause })
}

/// Of a member with more roles, [`MeshEvent::Updated`] reports no change of roles.
const LISTED_ROLES_MAX: usize = 4_096;

impl Driver {
    pub(super) fn on_membership(&mut self, event: Event) {
        if let Event::Joined(Record { identity, .. })
        | Event::Replaced {
            after: Record { identity, .. },
            ..
        }
        | Event::Updated(Update { identity, .. })
        | Event::Left(identity)
        | Event::Down(identity) = &event
        {
            self.note_restriction(identity.id);
            if !matches!(event, Event::Updated(_)) {
                self.note_seeds();
            }
        }
        let event = match event {
            Event::Joined(record) => {
                let identity = record.identity;
                tracing::info!(node = %identity.id, addr = %identity.addr, epoch = %identity.epoch, "a node joined");
                MeshEvent::Joined(self.member_of(record))
            }
            Event::Updated(update) => return self.on_updated(update),
            Event::Replaced { after, .. } => {
                let identity = after.identity;
                tracing::info!(node = %identity.id, addr = %identity.addr, epoch = %identity.epoch, "a node restarted");
                MeshEvent::Restarted(self.member_of(after))
            }
            Event::Suspected(node) => {
                tracing::debug!(%node, "a node does not answer");
                self.close_stalled();
                MeshEvent::Suspected(node)
            }
            Event::AliveAgain(node) => MeshEvent::AliveAgain(node),
            Event::Left(identity) => {
                tracing::info!(node = %identity.id, "a node left");
                MeshEvent::Left(identity.id)
            }
            Event::Down(identity) => {
                tracing::info!(node = %identity.id, epoch = %identity.epoch, "a node is down");
                MeshEvent::Down(identity.id)
            }
            Event::Renewed(identity) => {
                self.on_renewed(identity.epoch);
                MeshEvent::Renewed(identity.epoch)
            }
            Event::Superseded(identity) => {
                self.on_superseded(identity.epoch);
                return;
            }
        };
        self.notify_watchers(&event);
    }

    /// Tells the watchers what has changed in a member's record.
    fn on_updated(&mut self, update: Update) {
        self.forget_watchers();
        if self.watchers.is_empty() {
            return;
        }
        let node = update.identity.id;
        let record = self.engine.other(node).map(|member| &member.record);
        // Listing all roles would make each change cost as much as there are roles.
        let is_listed = |record: &&Record| {
            record.identity.epoch == update.identity.epoch
                && (update.head_before.is_some() || record.roles.len() <= LISTED_ROLES_MAX)
        };
        if let Some(record) = record.filter(is_listed) {
            self.notify_watchers(&MeshEvent::Updated(self.member_of(record.clone())));
        }
        let service = RoleName::service();
        for role in update.dropped {
            if role != service {
                self.notify_watchers(&MeshEvent::RoleDropped { node, role });
            }
        }
        for (role, _) in update.taken_up {
            if role != service {
                self.notify_watchers(&MeshEvent::RoleTakenUp { node, role });
            }
        }
    }

    /// Notes whether any other member is at the address of a seed.
    pub(super) fn note_seeds(&self) {
        let members = self.engine.others();
        (self.shared.join_state).note_members(members.map(|member| member.record.identity.addr));
    }

    pub(super) fn on_silence(&mut self, peer: NodeId) {
        tracing::debug!(%peer, "a peer has fallen silent");
        self.has_silent_peers = true;
        (self.shared.silent_peers).send_if_modified(|peers| peers.insert(peer));
        if let Some(member) = self.engine.other(peer) {
            let holds = |role: &RoleName| member.record.roles.contains_key(role);
            self.shared.layers.consensus.on_silence(&holds);
        }
    }

    /// Removes the silent peers that have answered or are gone.
    #[cold]
    pub(super) fn review_silent_peers(&mut self) {
        self.shared.silent_peers.send_if_modified(|peers| {
            let before = peers.len();
            peers.retain(|peer| self.engine.is_silent(*peer));
            self.has_silent_peers = !peers.is_empty();
            peers.len() < before
        });
    }

    /// Why a holder was lost: the holder is gone, this node was declared down, or the holder dropped the role.
    pub(super) fn why_lost(&self, node: NodeId) -> HolderOutcome {
        match self.departed {
            Some(gone) if gone.node == node => gone.cause,
            Some(gone) if gone.node == self.shared.id => HolderOutcome::SenderDeclaredDown,
            _ => HolderOutcome::Unregistered,
        }
    }

    /// Refreshes the holders of a role, of its scoped roles and of the patterns that match it, as far as these are in use.
    pub(super) fn on_holders(&mut self, role: &RoleName) {
        if let Some(observed) = role.observed() {
            for role in self.shared.roles_in_use(&observed) {
                self.refresh_holders(&role);
            }
        }
        if *role == RoleName::everyone() {
            let holders = self.engine.holder_count(role);
            self.counters.members.set(holders as f64);
            self.shared.join_state.set_has_peers(holders > 1);
            if holders > 1 {
                self.forget_dials();
            }
        }
        let is_held =
            || self.engine.holder_count(role) > 0 || !self.engine.holders(role).is_empty();
        let occupancy = || match self.departed {
            _ if is_held() => Occupancy::Held,
            Some(gone) if gone.cause != HolderOutcome::Left => Occupancy::Failed,
            _ => Occupancy::Vacant,
        };
        self.shared.layers.consensus.on_holders(role, &occupancy);
        self.shared.startable.on_holders(role, is_held);
        let retiring = self.shared.startable.on_retirement(role, is_held);
        if let Some(member) = retiring.and_then(|node| self.engine.other(node)) {
            let held = member.record.roles.keys();
            for role in held.flat_map(|held| self.shared.roles_in_use(held)) {
                self.refresh_holders(&role);
            }
        }
        let is_large = self.engine.holder_count(role) > REFRESHED_AT_ONCE_MAX;
        for role in self.shared.roles_in_use(role) {
            if !role.name.is_pattern() && !is_large {
                self.refresh_holders(&role);
            } else if !self.stale_roles.iter().any(|p| p.name == role.name) {
                self.stale_roles.push(role);
            }
        }
    }

    /// Brings the holders of patterns and large roles up to date, once for all changes of a turn: each time takes as long as there are holders.
    pub(super) fn refresh_stale_roles(&mut self) {
        for role in std::mem::take(&mut self.stale_roles) {
            self.refresh_holders(&role);
        }
    }

    /// Records the current holders of a role.
    pub(super) fn refresh_holders(&self, role: &Role) {
        let own = self.shared.id;
        let version = |node: NodeId| {
            if node == own {
                self.engine.record().version
            } else {
                (self.engine.other(node)).map_or(0, |member| member.record.version)
            }
        };
        let callable = self.engine.callable(&role.name);
        let entry = |mut holder: Holder| {
            if holder.node == own {
                // This node keeps its roles when it is declared down and renews its epoch.
                holder.epoch = Epoch(0);
            }
            let mut entry = if role.name.is_pattern() {
                HolderEntry::new(holder, version(holder.node))
            } else {
                HolderEntry::new(holder, holder.registration.0)
            };
            entry.is_subscriber = callable.binary_search(&holder.node).is_err();
            entry
        };
        let holders = self.engine.registrations(&role.name).into_iter();
        let retiring = self.shared.startable.retiring_from(&role.name);
        let holders = holders.filter(|holder| !retiring.contains(&holder.node));
        let is_observed = self.engine.is_observed(&role.name);
        role.is_observed.store(is_observed, Ordering::Release);
        role.set_holders(holders.map(entry).collect());
    }

    pub(super) fn members_with(&self, is_listed: &RoleFilter) -> Vec<MemberInfo> {
        let service = RoleName::service();
        let others = self.engine.others().map(|member| &member.record);
        let records = std::iter::once(self.engine.record()).chain(others);
        let describe = |record: &Record| {
            let id = record.identity.id;
            let roles = record.roles.iter();
            let roles = roles.filter(|(role, _)| **role == service || is_listed(id, role));
            let mut listed = record.head();
            listed.roles = roles
                .map(|(role, number)| (role.clone(), *number))
                .collect();
            self.member_of(listed)
        };
        records.map(describe).collect()
    }

    pub(super) fn watch(&mut self, queue: Arc<WatchQueue>) {
        self.forget_watchers();
        self.watchers.push(queue);
    }

    fn forget_watchers(&mut self) {
        // A dropped watcher has released its reference.
        self.watchers.retain(|queue| Arc::strong_count(queue) > 1);
    }

    pub(super) fn notify_watchers(&mut self, event: &MeshEvent) {
        self.forget_watchers();
        for queue in &self.watchers {
            send_event(queue, event.clone());
        }
    }

    fn member_of(&self, record: Record) -> MemberInfo {
        let id = record.identity.id;
        let known = self.engine.other(id).map(|member| member.liveness);
        let liveness = known.unwrap_or(Liveness::Alive);
        let link = match self.engine.reach(id) {
            Reach::Direct(link) => self.links.get(&link),
            _ => None,
        };
        MemberInfo {
            link_addr: link.map(rolecast_transport::Link::addr),
            ..MemberInfo::new(Member { record, liveness }, self.link_state(id))
        }
    }

    fn link_state(&self, node: NodeId) -> LinkState {
        if node == self.shared.id {
            return LinkState::Myself;
        }
        match self.engine.reach(node) {
            Reach::Direct(link) => {
                self.links
                    .get(&link)
                    .map_or(LinkState::Down, |link| LinkState::Direct {
                        rtt: self.transport.stats(link).rtt,
                    })
            }
            Reach::Over(relay) => LinkState::Via(relay),
            Reach::Daemon(daemon) => LinkState::Daemon(daemon),
            Reach::IdleClosed => LinkState::Resting,
            Reach::Unreachable => LinkState::Down,
        }
    }

    /// The node continues as another incarnation, whose epoch must be stored before the next start.
    fn on_renewed(&mut self, epoch: Epoch) {
        tracing::warn!(%epoch, "this node was declared down while it was alive, or another process has its key: it goes on with a new epoch");
        self.shared.set_epoch(epoch);
        if let Some(state) = self.state.clone() {
            while self.epoch_writes.try_join_next().is_some() {}
            self.epoch_writes.spawn_blocking(move || {
                if let Err(error) = state.store_epoch(epoch) {
                    tracing::warn!(%error, "the epoch could not be written to the state directory");
                }
            });
        }
    }

    pub(super) fn on_superseded(&mut self, epoch: Epoch) {
        if self.phase.reason().is_some() {
            // The node is stopping anyway, and drains first.
            return;
        }
        tracing::error!(%epoch, "another process runs with this node's key and a higher epoch: this node stops");
        self.phase = Phase::Over(ClosedReason::Superseded { epoch });
    }
}

/// The holders of a larger role are refreshed at the end of the turn.
const REFRESHED_AT_ONCE_MAX: usize = 32;

/// Becomes true when an incarnation ends.
pub(crate) type IncarnationWatch = watch::Receiver<bool>;

#[derive(Default)]
pub(super) struct IncarnationWatches {
    awaited: BTreeMap<(NodeId, Epoch), WatchedIncarnation>,
    /// Whether an awaited incarnation may have ended.
    changed: bool,
    /// When the next unknown incarnation counts as ended.
    due: Option<Time>,
}

struct WatchedIncarnation {
    over: watch::Sender<bool>,
    /// Since when there is no sign of the incarnation.
    unheard_since: Option<Time>,
}

impl IncarnationWatches {
    /// Notes a change of the membership.
    pub(super) fn note_change(&mut self) {
        self.changed = !self.awaited.is_empty();
    }

    /// The next deadline for checking the awaited incarnations.
    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }
}

impl Driver {
    /// Answers with a watch on the end of the incarnation, or with `None` if it has ended.
    pub(super) fn await_end(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        done: oneshot::Sender<Option<IncarnationWatch>>,
    ) {
        let over = self.engine.incarnation(node, epoch) == Incarnation::Over;
        let ending = (!over).then(|| {
            let awaited = &mut self.incarnations.awaited;
            awaited.retain(|_, awaited| awaited.over.receiver_count() > 0);
            let begin = || WatchedIncarnation {
                over: watch::Sender::new(false),
                unheard_since: None,
            };
            let awaited = awaited.entry((node, epoch)).or_insert_with(begin);
            awaited.over.subscribe()
        });
        self.incarnations.note_change();
        // The caller may have gone.
        let _ = done.send(ending);
    }

    /// Notifies the waiters of every incarnation that has ended.
    pub(super) fn notify_ended_incarnations(&mut self) {
        let engine = &self.engine;
        let now = self.now;
        let incarnations = &mut self.incarnations;
        let is_due = incarnations.due.is_some_and(|due| due <= now);
        if !std::mem::take(&mut incarnations.changed) && !is_due {
            return;
        }
        incarnations.due = None;
        incarnations.awaited.retain(|&(node, epoch), awaited| {
            let known = engine.incarnation(node, epoch);
            let unheard = known == Incarnation::Unheard;
            let since = awaited.unheard_since.filter(|_| unheard);
            awaited.unheard_since = since.or(unheard.then_some(now));
            let gives_up = awaited.unheard_since.map(|since| since + UNHEARD_MAX);
            let over = known == Incarnation::Over || gives_up.is_some_and(|at| at <= now);
            if over {
                awaited.over.send_replace(true);
            } else {
                incarnations.due = incarnations.due.into_iter().chain(gives_up).min();
            }
            !over
        });
    }
}

/// An incarnation that is neither a member nor linked for this long has ended: it left before this node heard of it, or its end has been forgotten.
const UNHEARD_MAX: Duration = Duration::from_secs(30);
