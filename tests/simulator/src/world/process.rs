//! One process: an engine, its application, and what a driver keeps for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use rolecast_membership::{Epoch, NodeId, Registration, RoleName, Time};
use rolecast_protocol::{Engine, FlowId, InboxId, LinkId};
use rolecast_sim::internal::Clock;

use crate::check::{Holder, Name, ProcessId, Truth, View};
use crate::world::Happening;
use crate::world::application::Application;
use crate::world::network::{EndId, Party};
use crate::world::patterns::Shared;

/// One process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) id: ProcessId,
    pub(crate) name: Name,
    pub(crate) node: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) engine: Engine,
    /// What its engine takes for the time.
    pub(crate) clock: Clock,
    pub(crate) app: Application,
    /// Empty, except in a run with patterns.
    pub(crate) shared: Shared,
    /// The inboxes of its short-lived names, oldest first.
    pub(crate) short_lived: VecDeque<InboxId>,
    pub(crate) state: State,
    /// What came while it was paused.
    pub(crate) backlog: VecDeque<Happening>,
    /// The earliest wake-up that is scheduled.
    pub(crate) wake_at: Option<Time>,
    /// Its links that are up.
    pub(crate) links: Links,
    /// Whether it was told to leave.
    pub(crate) leaving: bool,
    /// Whether its engine said that everything is acknowledged.
    pub(crate) drained: bool,
    /// The epoch in which it started.
    pub(crate) first_epoch: Epoch,
    /// The epoch that its engine reported last.
    pub(crate) epoch: Epoch,
    /// The nodes that its engine ever declared down.
    pub(crate) declared_down: BTreeSet<NodeId>,
    /// Destination sets as the engine would stamp them, until its view changes.
    destinations: BTreeMap<RoleName, Arc<[Holder]>>,
}

/// The links of one process that are up, by the numbers that its engine knows, of which each is used once.
#[derive(Debug, Default)]
pub(crate) struct Links(Vec<Option<EndId>>);

impl Links {
    /// Another one is up.
    pub(crate) fn add(&mut self, end: EndId) -> LinkId {
        self.0.push(Some(end));
        LinkId(self.0.len() as u64)
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.0.iter().flatten().count()
    }

    pub(crate) fn get(&self, link: LinkId) -> Option<EndId> {
        *self.0.get(index(link)?)?
    }

    pub(crate) fn remove(&mut self, link: LinkId) {
        if let Some(entry) = index(link).and_then(|index| self.0.get_mut(index)) {
            *entry = None;
        }
    }
}

fn index(link: LinkId) -> Option<usize> {
    usize::try_from(link.0.checked_sub(1)?).ok()
}

/// Whether a process handles what comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    /// Paused by this many faults at once.
    Paused(u32),
    Ended,
}

impl Process {
    pub(crate) fn new(
        id: ProcessId,
        name: Name,
        node: NodeId,
        addr: SocketAddr,
        engine: Engine,
        clock: Clock,
        app: Application,
    ) -> Self {
        Process {
            first_epoch: engine.identity().epoch,
            epoch: engine.identity().epoch,
            declared_down: BTreeSet::new(),
            id,
            name,
            node,
            addr,
            engine,
            clock,
            app,
            shared: Shared::default(),
            short_lived: VecDeque::new(),
            state: State::Running,
            backlog: VecDeque::new(),
            wake_at: None,
            links: Links::default(),
            leaving: false,
            drained: false,
            destinations: BTreeMap::new(),
        }
    }

    pub(crate) fn party(&self) -> Party {
        Party {
            process: self.id,
            node: self.node,
            slot: self.name.slot,
        }
    }

    /// The engine's view of who is there may have changed.
    pub(crate) fn forget_destinations(&mut self) {
        self.destinations.clear();
    }

    /// The holders to which a flow goes: those of its role without the ones that were evicted from it.
    pub(crate) fn destinations_of(&mut self, flow: FlowId) -> Arc<[Holder]> {
        let role = self.app.senders[&flow].role.clone();
        let all = self.destinations(&role);
        let evicted = &self.app.senders[&flow].evicted;
        if evicted.is_empty() {
            all
        } else {
            all.iter()
                .filter(|holder| !evicted.contains(holder))
                .copied()
                .collect()
        }
    }

    /// A holder was evicted from a flow.
    pub(crate) fn evicted(&mut self, flow: FlowId, node: NodeId) {
        if flow.is_large() {
            if let Some(sender) = self.app.larges.get_mut(&flow) {
                let others = sender.holders.iter().filter(|holder| holder.node != node);
                sender.holders = others.copied().collect();
            }
            return;
        }
        let members = self.destinations_of(flow);
        let holder = members.iter().find(|holder| holder.node == node);
        if let (Some(&holder), Some(sender)) = (holder, self.app.senders.get_mut(&flow)) {
            sender.evicted.push(holder);
        }
    }

    /// The holders of a role in the engine's view.
    pub(crate) fn destinations(&mut self, role: &RoleName) -> Arc<[Holder]> {
        let nodes = self.engine.holders(role);
        if let Some(known) = self.destinations.get(role)
            && known
                .iter()
                .map(|holder| holder.node)
                .eq(nodes.iter().copied())
        {
            return Arc::clone(known);
        }
        let own = self.engine.record();
        let holders: Arc<[Holder]> = nodes
            .iter()
            .filter_map(|&node| {
                let record = if node == own.identity.id {
                    own
                } else {
                    &self.engine.other(node)?.record
                };
                let epoch = record.identity.epoch;
                let registration = record.registration(role)?;
                Some(Holder {
                    node,
                    epoch,
                    registration,
                })
            })
            .collect();
        self.destinations.insert(role.clone(), Arc::clone(&holders));
        holders
    }

    /// The registration with which the engine says that it holds this role.
    pub(crate) fn registration(&self, role: &RoleName) -> Option<Registration> {
        self.engine.record().registration(role)
    }

    /// The reference model's inboxes for roles without a scope.
    pub(crate) fn seats(&self) -> Vec<(InboxId, RoleName)> {
        let seats = &self.shared.seats;
        let inboxes = self.app.inboxes.iter();
        if seats.is_empty() {
            Vec::from_iter(inboxes.map(|(&id, inbox)| (id, inbox.role.clone())))
        } else {
            Vec::from_iter(seats.iter().map(|(role, seat)| (seat.id, role.clone())))
        }
    }

    /// Whether a node holds a role in the engine's view, as opposed to subscribing to it.
    pub(crate) fn sees_as_holder(&self, node: NodeId, role: &RoleName) -> bool {
        let other = self.engine.other(node).map(|member| &member.record);
        let record = other.filter(|_| node != self.node);
        let record = record.unwrap_or(self.engine.record());
        record.roles.contains_key(&role.base())
    }

    /// All open inboxes with the registrations that the engine says they have.
    pub(crate) fn registrations(&self) -> Vec<(InboxId, Registration)> {
        let seats = self.seats();
        let whole = seats.iter().map(|(id, role)| (*id, role));
        let scoped = self.app.scoped.iter();
        let scoped = scoped.map(|((_, role), &own)| (own, role));
        whole
            .chain(scoped)
            .filter_map(|(id, role)| Some((id, self.registration(role)?)))
            .collect()
    }

    /// Whether the engine's view matches the truth; if not, [`Process::view`] says what it sees instead.
    pub(crate) fn sees(&self, truth: &Truth, roles: &[RoleName]) -> bool {
        let own = self.engine.identity();
        let others = self.engine.others().map(|member| member.record.identity);
        let holders = roles.iter().cloned();
        truth.is_seen(
            own.id,
            own.epoch,
            others.map(|other| (other.id, other.epoch)),
            holders.map(|role| {
                let held = self.engine.holders(&role);
                (role, held)
            }),
        )
    }

    /// What the engine sees.
    pub(crate) fn view(&self, roles: &[RoleName]) -> View {
        let own = self.engine.identity();
        let others = self.engine.others().map(|member| member.record.identity);
        let members = std::iter::once(own).chain(others);
        View {
            members: members.map(|member| (member.id, member.epoch)).collect(),
            holders: roles
                .iter()
                .map(|role| {
                    (
                        role.clone(),
                        self.engine.holders(role).into_iter().collect(),
                    )
                })
                .collect(),
        }
    }
}
