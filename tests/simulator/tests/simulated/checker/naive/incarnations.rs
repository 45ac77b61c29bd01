//! Which incarnations ran when, and which roles they held.

use std::collections::BTreeSet;

use rolecast_membership::{
    Epoch, Event as MembershipEvent, Identity, NodeId, Registration, RoleName, Time,
};
use rolecast_protocol::{Event, Gap, InboxId, Origin};
use rolecast_simulator::check::{Holder, Observation, ProcessId};

use super::{History, Promise, if_broken};

/// One incarnation of one process.
#[derive(Clone, Copy)]
pub(super) struct Incarnation {
    pub(super) process: ProcessId,
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
    pub(super) goes: Goes,
}

/// Whether an incarnation is up, or how it ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goes {
    On,
    Crashed,
    Renewed,
    Left { drained: bool },
}

/// An inbox in one incarnation of its process.
#[derive(Clone)]
pub(super) struct Seat {
    pub(super) process: ProcessId,
    pub(super) inbox: InboxId,
    pub(super) role: RoleName,
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
    pub(super) registration: Registration,
    /// The range of observations during which this was the inbox's seat.
    pub(super) from: usize,
    pub(super) until: usize,
    /// At which observation nothing could be put into it any more.
    pub(super) closed: Option<usize>,
    /// Whether that is because the role was dropped.
    pub(super) dropped: bool,
}

impl Incarnation {
    pub(super) fn origin(&self) -> Origin {
        let node = self.node;
        let epoch = self.epoch;
        Origin { node, epoch }
    }
}

impl Seat {
    pub(super) fn is_open(&self) -> bool {
        self.closed.is_none()
    }

    pub(super) fn is(&self, holder: &Holder, role: &RoleName) -> bool {
        let same = self.node == holder.node && self.epoch == holder.epoch;
        same && self.registration == holder.registration && self.role == *role
    }
}

impl History<'_> {
    /// All incarnations so far.
    fn incarnations(self) -> Vec<Incarnation> {
        let mut incarnations: Vec<Incarnation> = Vec::new();
        for recorded in self.0 {
            let process = recorded.process;
            let before = incarnations
                .iter_mut()
                .rev()
                .find(|incarnation| incarnation.process == process);
            let (identity, goes) = match &recorded.observation {
                Observation::Started { identity, .. } => (Some(identity), Goes::On),
                Observation::Renewed { identity, .. } => (Some(identity), Goes::Renewed),
                Observation::Crashed => (None, Goes::Crashed),
                &Observation::Left { drained } => (None, Goes::Left { drained }),
                _ => continue,
            };
            if let Some(before) = before {
                before.goes = goes;
            }
            incarnations.extend(identity.map(|identity| Incarnation {
                process,
                node: identity.id,
                epoch: identity.epoch,
                goes: Goes::On,
            }));
        }
        incarnations
    }

    pub(super) fn incarnation(self, node: NodeId, epoch: Epoch) -> Option<Incarnation> {
        let mut incarnations = self.incarnations().into_iter().rev();
        incarnations.find(|incarnation| (incarnation.node, incarnation.epoch) == (node, epoch))
    }

    pub(super) fn incarnation_of(self, origin: Origin) -> Option<Incarnation> {
        self.incarnation(origin.node, origin.epoch)
    }

    /// The current incarnation of a process that has started.
    pub(super) fn present(self, process: ProcessId) -> Incarnation {
        let mut incarnations = self.incarnations().into_iter().rev();
        let present = incarnations.find(|incarnation| incarnation.process == process);
        present.expect("only processes that started do something")
    }

    pub(super) fn ever_renewed(self, process: ProcessId) -> bool {
        let mut incarnations = self.incarnations().into_iter();
        incarnations
            .any(|incarnation| incarnation.process == process && incarnation.goes == Goes::Renewed)
    }

    /// Which processes declared this incarnation down, and when.
    fn declared_down(self, node: NodeId, epoch: Epoch) -> impl Iterator<Item = (ProcessId, Time)> {
        self.0.iter().filter_map(move |recorded| {
            let Observation::Told(Event::Membership(event)) = &recorded.observation else {
                return None;
            };
            let named = matches!(**event, MembershipEvent::Down(identity) if (identity.id, identity.epoch) == (node, epoch));
            named.then_some((recorded.process, recorded.at))
        })
    }

    /// Whether this incarnation is down in the current view of a process.
    pub(super) fn takes_for_dead(self, process: ProcessId, node: NodeId, epoch: Epoch) -> bool {
        let incarnation = |identity: Identity| (identity.id, identity.epoch) == (node, epoch);
        let mut said = self.of(process).filter_map(|(_, recorded)| {
            let Observation::Told(Event::Membership(event)) = &recorded.observation else {
                return None;
            };
            match &**event {
                MembershipEvent::Down(identity) => incarnation(*identity).then_some(true),
                other => subject(other).is_some_and(incarnation).then_some(false),
            }
        });
        said.next_back().unwrap_or(false)
    }

    pub(super) fn was_declared_down(self, node: NodeId, epoch: Epoch, since: Time) -> bool {
        let mut declared = self.declared_down(node, epoch);
        declared.any(|(_, at)| at >= since)
    }

    /// Whether an incarnation is up, and was not declared down since then.
    pub(super) fn is_correct(self, node: NodeId, epoch: Epoch, since: Time) -> bool {
        let incarnation = self.incarnation(node, epoch);
        incarnation.is_some_and(|incarnation| incarnation.goes == Goes::On)
            && !self.was_declared_down(node, epoch, since)
    }

    /// Whether anything ever happened to an incarnation.
    pub(super) fn is_blemished(self, incarnation: Incarnation) -> bool {
        incarnation.goes != Goes::On
            || self.was_declared_down(incarnation.node, incarnation.epoch, Time::ZERO)
    }

    /// Every inbox in every incarnation.
    pub(super) fn seats(self) -> Vec<Seat> {
        let mut seats = Vec::new();
        for (index, recorded) in self.0.iter().enumerate() {
            let Observation::TookUp {
                inbox,
                role,
                registration,
            } = &recorded.observation
            else {
                continue;
            };
            let incarnation = History(&self.0[..index]).present(recorded.process);
            let mut seat = Seat {
                process: recorded.process,
                inbox: *inbox,
                role: role.clone(),
                node: incarnation.node,
                epoch: incarnation.epoch,
                registration: *registration,
                from: index,
                until: self.0.len(),
                closed: None,
                dropped: false,
            };
            for (later, recorded) in self
                .of(recorded.process)
                .filter(|(later, _)| *later > index)
            {
                match &recorded.observation {
                    Observation::Dropped { inbox } if *inbox == seat.inbox => {
                        seat.closed.get_or_insert(later);
                        seat.dropped = true;
                    }
                    Observation::Crashed | Observation::Left { .. } => {
                        seat.closed.get_or_insert(later);
                    }
                    Observation::Renewed {
                        identity,
                        registrations,
                    } if seat.is_open() => {
                        let Some((_, registration)) =
                            registrations.iter().find(|(id, _)| *id == seat.inbox)
                        else {
                            continue;
                        };
                        let next = Seat {
                            epoch: identity.epoch,
                            registration: *registration,
                            from: later,
                            ..seat.clone()
                        };
                        seat.until = later;
                        seat.closed = Some(later);
                        seats.push(std::mem::replace(&mut seat, next));
                    }
                    _ => {}
                }
            }
            seats.push(seat);
        }
        seats
    }

    /// The seat of an inbox at present.
    pub(super) fn seat(self, process: ProcessId, inbox: InboxId) -> Option<Seat> {
        let mut seats = self.seats().into_iter().rev();
        seats.find(|seat| seat.process == process && seat.inbox == inbox)
    }

    pub(super) fn open_seat(self, process: ProcessId, inbox: InboxId) -> Option<Seat> {
        self.seat(process, inbox).filter(Seat::is_open)
    }

    pub(super) fn renews(
        self,
        process: ProcessId,
        identity: &Identity,
        registrations: &[(InboxId, Registration)],
    ) -> BTreeSet<Promise> {
        let mut broken = if_broken(identity.epoch <= self.present(process).epoch, "epochs");
        let mut seats = self.seats().into_iter();
        let lost = seats.any(|seat| {
            let own = seat.process == process && seat.is_open();
            own && !registrations.iter().any(|(inbox, _)| *inbox == seat.inbox)
        });
        broken.extend(if_broken(lost, "commands"));
        broken
    }

    pub(super) fn takes_up(
        self,
        process: ProcessId,
        inbox: InboxId,
        role: &RoleName,
        registration: Registration,
    ) -> BTreeSet<Promise> {
        let incarnation = self.present(process);
        let holder = Holder {
            node: incarnation.node,
            epoch: incarnation.epoch,
            registration,
        };
        let mut seats = self.seats().into_iter();
        let used = seats
            .any(|seat| seat.is(&holder, role) || (seat.process == process && seat.inbox == inbox));
        if_broken(used, "commands")
    }

    /// An inbox hears that an incarnation of its node is over.
    pub(super) fn hears_of_renewal(
        self,
        process: ProcessId,
        inbox: InboxId,
        epoch: Epoch,
    ) -> BTreeSet<Promise> {
        if self.open_seat(process, inbox).is_none() {
            return BTreeSet::from(["inboxes"]);
        }
        let node = self.present(process).node;
        let Some(incarnation) = self.incarnation(node, epoch) else {
            return BTreeSet::from(["gaps"]);
        };
        let declares_others = self.of(process).any(|(_, recorded)| {
            let Observation::Told(Event::Membership(event)) = &recorded.observation else {
                return false;
            };
            matches!(**event, MembershipEvent::Down(_))
        });
        let mut incarnations = self.incarnations().into_iter();
        let declared = incarnations.any(|incarnation| {
            incarnation.node == node && self.was_declared_down(node, incarnation.epoch, Time::ZERO)
        });
        // A process that never reported the incarnation as a member may have declared it down without an event.
        let silent = self.processes() > self.noticed_by(incarnation).len() + 1;
        let again = self.was_told(process, inbox, epoch);
        if_broken(again || !(declares_others || declared || silent), "gaps")
    }

    fn processes(self) -> usize {
        let started = |o: &Observation| matches!(o, Observation::Started { .. });
        let all = self.0.iter();
        all.filter(|recorded| started(&recorded.observation))
            .count()
    }

    fn noticed_by(self, incarnation: Incarnation) -> BTreeSet<ProcessId> {
        let named = |identity: Identity| {
            (identity.id, identity.epoch) == (incarnation.node, incarnation.epoch)
        };
        let notices = self.0.iter().filter(|recorded| {
            let Observation::Told(Event::Membership(event)) = &recorded.observation else {
                return false;
            };
            subject(event).is_some_and(named)
        });
        notices.map(|recorded| recorded.process).collect()
    }

    fn was_told(self, process: ProcessId, inbox: InboxId, epoch: Epoch) -> bool {
        let wanted = Gap::DeclaredDown { epoch };
        self.of(process).any(|(_, recorded)| {
            let Observation::Gapped { inbox: at, gap } = &recorded.observation else {
                return false;
            };
            *at == inbox && *gap == wanted
        })
    }

    /// The engine's outputs are drained, so each open inbox must have heard of every incarnation that ended while it was open.
    pub(super) fn comes_to_rest(self, process: ProcessId) -> BTreeSet<Promise> {
        let seats = self.seats();
        let open = seats
            .iter()
            .filter(|seat| seat.process == process && seat.is_open());
        let untold = open.flat_map(|open| {
            let before = seats.iter().filter(|seat| {
                seat.process == process && seat.inbox == open.inbox && !seat.is_open()
            });
            before.filter(|seat| !self.was_told(process, seat.inbox, seat.epoch))
        });
        if_broken(untold.count() > 0, "once or Gap")
    }

    /// A node says something about the mesh.
    pub(super) fn sees(self, process: ProcessId, event: &MembershipEvent) -> BTreeSet<Promise> {
        let later = |than: Identity| {
            let incarnations = self.incarnations().into_iter();
            incarnations.filter(move |incarnation| {
                incarnation.node == than.id && incarnation.epoch >= than.epoch
            })
        };
        let unknown = |identity: Identity| self.incarnation(identity.id, identity.epoch).is_none();
        match event {
            MembershipEvent::Down(identity) => if_broken(unknown(*identity), "no creation"),
            MembershipEvent::Left(identity) => {
                let left = later(*identity)
                    .any(|incarnation| matches!(incarnation.goes, Goes::Left { .. }));
                if unknown(*identity) {
                    BTreeSet::from(["no creation"])
                } else {
                    if_broken(!left, "membership")
                }
            }
            MembershipEvent::Superseded(_) => {
                let own = self.present(process);
                let mut incarnations = self.incarnations().into_iter();
                let other = incarnations.any(|incarnation| {
                    incarnation.node == own.node
                        && incarnation.epoch >= own.epoch
                        && incarnation.process != process
                });
                if_broken(!other, "membership")
            }
            other => if_broken(subject(other).is_some_and(unknown), "no creation"),
        }
    }
}

/// The incarnation that the event reports as a member.
fn subject(event: &MembershipEvent) -> Option<Identity> {
    match event {
        MembershipEvent::Joined(record) | MembershipEvent::Replaced { after: record, .. } => {
            Some(record.identity)
        }
        MembershipEvent::Updated(update) => Some(update.identity),
        _ => None,
    }
}
