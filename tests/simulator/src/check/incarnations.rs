//! Which incarnations really ran when, and which roles they held: the truth against which views are checked.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::{Epoch, Identity, NodeId, Registration, RoleName, Time};
use rolecast_protocol::{CallId, Gap, InboxId, Origin, ReplyTo};

use super::views::Truth;
use super::violation::{Broken, Name};
use crate::scenario::plan::Slot;

/// One process that runs an engine, from 0 in the order of starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessId(pub u32);

/// One incarnation of one node, as the reference model numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct IncarnationId(pub(super) u32);

/// One registration of a role within one incarnation; a destination set consists of seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SeatId(u32);

/// A member of a destination set as the sender's view names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder {
    /// Which node.
    pub node: NodeId,
    /// In which incarnation.
    pub epoch: Epoch,
    /// In which registration of the role.
    pub registration: Registration,
}

/// Whether an incarnation is up, or how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncarnationState {
    Up,
    Crashed,
    /// The process continued in a later incarnation.
    Renewed,
    Left {
        /// Whether its engine had said that everything is acknowledged.
        drained: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Incarnation {
    pub(crate) process: ProcessId,
    pub(crate) identity: Identity,
    pub(crate) state: IncarnationState,
    /// When an engine last declared it down, if one ever did.
    pub(crate) declared_down: Option<Time>,
    /// For each process, whether it ever reported this incarnation as a member; only those that did report when they declare it down.
    known_by: Vec<bool>,
}

#[derive(Debug)]
pub(crate) struct Seat {
    pub(crate) incarnation: IncarnationId,
    pub(crate) inbox: InboxId,
    pub(crate) open: bool,
    /// Whether the role was dropped, after which nothing is due to this seat.
    pub(crate) dropped: bool,
}

#[derive(Debug)]
struct Inbox {
    role: RoleName,
    seat: SeatId,
    open: bool,
    /// Incarnations that ended and that the inbox was not told of.
    untold: Vec<Epoch>,
    /// Incarnations whose end the inbox was told of.
    told: BTreeSet<Epoch>,
}

#[derive(Debug)]
struct Process {
    name: Name,
    incarnation: IncarnationId,
    inboxes: BTreeMap<InboxId, Inbox>,
    /// The roles that it receives only through patterns.
    subscribed: BTreeSet<RoleName>,
    untold: bool,
    /// Whether it ever declared a peer down.
    declared: bool,
    /// The incarnations that are down in its view.
    dead: BTreeSet<IncarnationId>,
    /// The incarnations that were down in its view, and when each was last found to be alive after all.
    revived_at: BTreeMap<IncarnationId, Time>,
}

/// All processes, incarnations, seats and inboxes of a run.
#[derive(Debug, Default)]
pub(crate) struct Incarnations {
    processes: Vec<Process>,
    incarnations: Vec<Incarnation>,
    by_identity: BTreeMap<(NodeId, Epoch), IncarnationId>,
    seats: Vec<Seat>,
    by_registration: BTreeMap<(IncarnationId, RoleName, Registration), SeatId>,
    /// The places among which something is promised in the end; all, if not given.
    pub(crate) core: Option<BTreeSet<Slot>>,
    /// The places that no node hears from in the end, although a process may run there.
    pub(crate) silent: BTreeSet<Slot>,
}

impl Incarnations {
    /// Whether what is promised at the end is promised to this process, and by it.
    pub(crate) fn is_core(&self, process: ProcessId) -> bool {
        let place = self.name(process).slot;
        self.core.as_ref().is_none_or(|core| core.contains(&place))
    }

    /// See [`super::ReferenceModel::is_half_in_reach`].
    pub(crate) fn is_half_in_reach(&self) -> bool {
        let mut processes = self.processes.iter();
        processes.any(|process| {
            let incarnation = self.incarnation(process.incarnation);
            let heard = !self.silent.contains(&process.name.slot);
            incarnation.state == IncarnationState::Up && heard && !self.is_core(incarnation.process)
        })
    }

    pub(crate) fn start(&mut self, process: ProcessId, name: Name, identity: Identity) {
        assert_eq!(
            process.0 as usize,
            self.processes.len(),
            "processes are numbered as they start"
        );
        let incarnation = self.begin(process, identity);
        self.processes.push(Process {
            name,
            incarnation,
            inboxes: BTreeMap::new(),
            subscribed: BTreeSet::new(),
            untold: false,
            declared: false,
            dead: BTreeSet::new(),
            revived_at: BTreeMap::new(),
        });
    }

    /// Ends the current incarnation of a process, and with it all its seats.
    pub(crate) fn end(&mut self, process: ProcessId, state: IncarnationState) {
        let incarnation = self.processes[process.0 as usize].incarnation;
        self.incarnations[incarnation.0 as usize].state = state;
        for inbox in self.processes[process.0 as usize].inboxes.values_mut() {
            self.seats[inbox.seat.0 as usize].open = false;
            inbox.open = false;
        }
    }

    /// The process continues in a later incarnation, in which its inboxes have other seats.
    pub(crate) fn renew(
        &mut self,
        process: ProcessId,
        identity: Identity,
        registrations: &[(InboxId, Registration)],
    ) -> Result<(), Broken> {
        let before = self.incarnation_of(process);
        let old = self.incarnation(before).identity.epoch;
        if identity.epoch <= old {
            return Err(Broken::EpochFell {
                before: old,
                after: identity.epoch,
            });
        }
        self.incarnations[before.0 as usize].state = IncarnationState::Renewed;
        let incarnation = self.begin(process, identity);
        let entry = &mut self.processes[process.0 as usize];
        entry.incarnation = incarnation;
        for (&id, inbox) in entry.inboxes.iter_mut().filter(|(_, inbox)| inbox.open) {
            self.seats[inbox.seat.0 as usize].open = false;
            if !inbox.told.contains(&old) {
                inbox.untold.push(old);
                entry.untold = true;
            }
            let Some(&(_, registration)) = registrations.iter().find(|(named, _)| *named == id)
            else {
                let role = inbox.role.clone();
                return Err(Broken::Command {
                    what: format!(
                        "the role {role:?} was lost when the node went on in a later incarnation"
                    ),
                });
            };
            inbox.seat = new_seat(&mut self.seats, incarnation, id);
            self.by_registration
                .insert((incarnation, inbox.role.clone(), registration), inbox.seat);
        }
        Ok(())
    }

    pub(crate) fn take_up(
        &mut self,
        process: ProcessId,
        inbox: InboxId,
        role: RoleName,
        registration: Registration,
    ) -> Result<(), Broken> {
        let incarnation = self.incarnation_of(process);
        let seat = new_seat(&mut self.seats, incarnation, inbox);
        let clash = self
            .by_registration
            .insert((incarnation, role.clone(), registration), seat)
            .is_some();
        let entry = Inbox {
            role,
            seat,
            open: true,
            untold: Vec::new(),
            told: BTreeSet::new(),
        };
        let reused = self.processes[process.0 as usize]
            .inboxes
            .insert(inbox, entry)
            .is_some();
        if clash || reused {
            return Err(Broken::Command {
                what: format!(
                    "a role was taken up with a registration or an inbox ({inbox:?}) used before"
                ),
            });
        }
        Ok(())
    }

    pub(crate) fn drop_role(&mut self, process: ProcessId, inbox: InboxId) {
        if let Some(inbox) = self.processes[process.0 as usize].inboxes.get_mut(&inbox) {
            inbox.open = false;
            let seat = &mut self.seats[inbox.seat.0 as usize];
            seat.open = false;
            seat.dropped = true;
        }
    }

    /// A process reports this incarnation as a member.
    pub(crate) fn notice(
        &mut self,
        now: Time,
        by: ProcessId,
        identity: Identity,
    ) -> Result<(), Broken> {
        let incarnation = self.named(identity)?;
        let observer = &mut self.processes[by.0 as usize];
        if observer.dead.remove(&incarnation) {
            observer.revived_at.insert(incarnation, now);
        }
        let known_by = &mut self.incarnations[incarnation.0 as usize].known_by;
        let by = by.0 as usize;
        known_by.resize(known_by.len().max(by + 1), false);
        known_by[by] = true;
        Ok(())
    }

    /// Whether some process never reported this incarnation as a member, and so may have declared it down without an event.
    fn may_be_dead_in_silence(&self, incarnation: IncarnationId) -> bool {
        let known_by = self.incarnation(incarnation).known_by.iter();
        known_by.filter(|knows| **knows).count() + 1 < self.processes.len()
    }

    /// A process declared this incarnation down.
    pub(crate) fn declare_down(
        &mut self,
        now: Time,
        by: ProcessId,
        identity: Identity,
    ) -> Result<(), Broken> {
        let incarnation = self.named(identity)?;
        self.incarnations[incarnation.0 as usize].declared_down = Some(now);
        let by = &mut self.processes[by.0 as usize];
        by.declared = true;
        by.dead.insert(incarnation);
        Ok(())
    }

    /// The name in reports of the process with this identity.
    pub(crate) fn name_of(&self, identity: Identity) -> Result<Name, Broken> {
        Ok(self.name_of_incarnation(self.named(identity)?))
    }

    /// Checks a report that this node left, in this incarnation or in a later one that the observer had not heard of.
    pub(crate) fn seen_leaving(&self, identity: Identity) -> Result<(), Broken> {
        let incarnation = self.named(identity)?;
        let mut since = self.incarnations_from(identity);
        if since.any(|incarnation| {
            matches!(
                self.incarnation(incarnation).state,
                IncarnationState::Left { .. }
            )
        }) {
            return Ok(());
        }
        Err(Broken::NeverLeft {
            who: self.name_of_incarnation(incarnation).to_string(),
        })
    }

    /// A process was told that another one runs with its key.
    pub(crate) fn superseded(&self, process: ProcessId) -> Result<(), Broken> {
        let mine = self.incarnation(self.incarnation_of(process)).identity;
        let other = self
            .incarnations_from(mine)
            .any(|incarnation| self.incarnation(incarnation).process != process);
        if other {
            Ok(())
        } else {
            Err(Broken::NeverSuperseded)
        }
    }

    /// An inbox is told that it lost what was in flight to an earlier incarnation.
    pub(crate) fn tell(
        &mut self,
        process: ProcessId,
        inbox: InboxId,
        epoch: Epoch,
    ) -> Result<(), Broken> {
        let node = self.incarnation(self.incarnation_of(process)).identity.id;
        let gap = Gap::DeclaredDown { epoch };
        let entry = self.open_inbox(process, inbox, || format!("{gap:?}"))?;
        if !entry.told.insert(epoch) {
            return Err(Broken::GapWrong { gap });
        }
        entry.untold.retain(|&untold| untold != epoch);
        let role = entry.role.clone();
        let first = Identity {
            epoch: Epoch(0),
            ..self.incarnation(self.incarnation_of(process)).identity
        };
        // When two partitions have declared each other down, the smaller one renews its epochs, even of incarnations that the other never heard of.
        let excused = self.processes[process.0 as usize].declared
            || self
                .by_identity
                .get(&(node, epoch))
                .is_some_and(|&incarnation| self.may_be_dead_in_silence(incarnation))
            || self
                .incarnations_from(first)
                .any(|incarnation| self.incarnation(incarnation).declared_down.is_some());
        if !self.by_identity.contains_key(&(node, epoch)) {
            Err(Broken::GapWrong { gap })
        } else if excused {
            Ok(())
        } else {
            Err(Broken::GapUnjustified { gap, role })
        }
    }

    /// The engine's outputs are drained, so every inbox must have been told of each incarnation that ended.
    pub(crate) fn at_rest(&mut self, process: ProcessId) -> Result<(), Broken> {
        let entry = &mut self.processes[process.0 as usize];
        if !std::mem::take(&mut entry.untold) {
            return Ok(());
        }
        let untold = entry
            .inboxes
            .values()
            .filter(|inbox| inbox.open)
            .find_map(|inbox| {
                inbox.untold.first().map(|&epoch| Broken::GapMissing {
                    epoch,
                    role: inbox.role.clone(),
                })
            });
        untold.map_or(Ok(()), Err)
    }

    pub(crate) fn incarnation_of(&self, process: ProcessId) -> IncarnationId {
        self.processes[process.0 as usize].incarnation
    }

    pub(crate) fn incarnation(&self, incarnation: IncarnationId) -> &Incarnation {
        &self.incarnations[incarnation.0 as usize]
    }

    pub(crate) fn find(&self, origin: Origin) -> Option<IncarnationId> {
        self.by_identity.get(&(origin.node, origin.epoch)).copied()
    }

    /// The process that made a call, and the call's number there.
    pub(crate) fn call_of(&self, from: ReplyTo) -> Option<(ProcessId, CallId)> {
        let incarnation = self.find(from.origin)?;
        Some((self.incarnation(incarnation).process, from.call))
    }

    /// The nodes that ever were, and are not in the core, if any of them may still be seen.
    fn outsiders(&self) -> BTreeSet<NodeId> {
        if !self.is_half_in_reach() {
            return BTreeSet::new();
        }
        let outside = self
            .incarnations
            .iter()
            .filter(|incarnation| !self.is_core(incarnation.process));
        outside.map(|incarnation| incarnation.identity.id).collect()
    }

    pub(crate) fn node_of(&self, process: ProcessId) -> NodeId {
        self.incarnation(self.incarnation_of(process)).identity.id
    }

    pub(crate) fn is_up(&self, process: ProcessId) -> bool {
        self.incarnation(self.incarnation_of(process)).state == IncarnationState::Up
    }

    /// Whether an incarnation is up and was not declared down since `sent_at`. The promises for a message hold between such incarnations.
    ///
    /// An incarnation that was declared down may continue: when two partitions have declared each other down, only the smaller one renews its epochs.
    /// Messages that are sent to it afterwards carry the usual promises.
    pub(crate) fn is_correct(&self, incarnation: IncarnationId, sent_at: Time) -> bool {
        let incarnation = self.incarnation(incarnation);
        incarnation.state == IncarnationState::Up
            && incarnation.declared_down.is_none_or(|at| at < sent_at)
    }

    /// Whether an incarnation is correct and the final checks apply to it.
    pub(crate) fn is_due(&self, incarnation: IncarnationId, sent_at: Time) -> bool {
        self.is_correct(incarnation, sent_at) && self.is_core(self.incarnation(incarnation).process)
    }

    /// Whether anything ever happened to this incarnation that may excuse a loss.
    pub(crate) fn is_blemished(&self, incarnation: IncarnationId) -> bool {
        let incarnation = self.incarnation(incarnation);
        incarnation.state != IncarnationState::Up || incarnation.declared_down.is_some()
    }

    /// Whether that incarnation is down in the current view of this process.
    pub(crate) fn takes_for_dead(&self, process: ProcessId, incarnation: IncarnationId) -> bool {
        self.processes[process.0 as usize]
            .dead
            .contains(&incarnation)
    }

    /// Whether that incarnation was down in the view of this process, and came back only after this time.
    pub(crate) fn has_revived_after(
        &self,
        process: ProcessId,
        incarnation: IncarnationId,
        time: Time,
    ) -> bool {
        self.processes[process.0 as usize]
            .revived_at
            .get(&incarnation)
            .is_some_and(|at| *at > time)
    }

    /// Whether this process ever renewed its epoch.
    pub(crate) fn has_renewed(&self, process: ProcessId) -> bool {
        let renewed = |incarnation: &Incarnation| {
            incarnation.process == process && incarnation.state == IncarnationState::Renewed
        };
        self.incarnations.iter().any(renewed)
    }

    pub(crate) fn seat(&self, seat: SeatId) -> &Seat {
        &self.seats[seat.0 as usize]
    }

    /// The process that has a seat, and the inbox that the seat is of.
    pub(crate) fn place_of(&self, seat: SeatId) -> (ProcessId, InboxId) {
        let seat = self.seat(seat);
        (self.incarnation(seat.incarnation).process, seat.inbox)
    }

    /// Where a process holds a role at present.
    pub(crate) fn seat_of(&self, process: ProcessId, role: &RoleName) -> Option<SeatId> {
        let inboxes = self.processes[process.0 as usize].inboxes.values();
        let mut open = inboxes.filter(|inbox| inbox.open && inbox.role == *role);
        open.next().map(|inbox| inbox.seat)
    }

    /// The processes that run.
    pub(crate) fn up(&self) -> impl Iterator<Item = ProcessId> + '_ {
        let incarnations = self
            .processes
            .iter()
            .map(|process| self.incarnation(process.incarnation));
        let up = incarnations.filter(|incarnation| incarnation.state == IncarnationState::Up);
        up.map(|incarnation| incarnation.process)
    }

    pub(crate) fn subscribe(&mut self, process: ProcessId, roles: BTreeSet<RoleName>) {
        self.processes[process.0 as usize].subscribed = roles;
    }

    /// Whether a process that receives a role holds it, as opposed to subscribing to it.
    pub(crate) fn takes_calls(&self, process: ProcessId, role: &RoleName) -> bool {
        let subscribed = &self.processes[process.0 as usize].subscribed;
        subscribed.is_empty() || !subscribed.contains(&role.base())
    }

    /// The processes that hold a role at present.
    pub(crate) fn holders_of(&self, role: &RoleName) -> Vec<ProcessId> {
        let holds = |process: &ProcessId| {
            self.seat_of(*process, role).is_some() && self.takes_calls(*process, role)
        };
        self.up().filter(holds).collect()
    }

    /// Whether the node of a seat took up the same role again later, in any incarnation.
    pub(crate) fn is_held_again(&self, seat: SeatId) -> bool {
        let of = |seat| {
            let (process, inbox) = self.place_of(seat);
            let node = self.incarnation(self.seat(seat).incarnation).identity.id;
            (node, self.role_of(process, inbox))
        };
        let seats = u32::try_from(self.seats.len()).expect("seats are few");
        (seat.0 + 1..seats).any(|later| of(SeatId(later)) == of(seat))
    }

    /// The role that an inbox is of.
    pub(crate) fn role_of(&self, process: ProcessId, inbox: InboxId) -> Option<&RoleName> {
        let inboxes = &self.processes[process.0 as usize].inboxes;
        inboxes.get(&inbox).map(|inbox| &inbox.role)
    }

    pub(crate) fn find_seat(&self, role: &RoleName, holder: &Holder) -> Option<SeatId> {
        let incarnation = self.find(Origin {
            node: holder.node,
            epoch: holder.epoch,
        })?;
        self.by_registration
            .get(&(incarnation, role.clone(), holder.registration))
            .copied()
    }

    /// The seat and the role of an open inbox.
    pub(crate) fn inbox(
        &mut self,
        process: ProcessId,
        inbox: InboxId,
        what: impl FnOnce() -> String,
    ) -> Result<(SeatId, RoleName), Broken> {
        let entry = self.open_inbox(process, inbox, what)?;
        Ok((entry.seat, entry.role.clone()))
    }

    pub(crate) fn name(&self, process: ProcessId) -> Name {
        self.processes
            .get(process.0 as usize)
            .map_or_else(Name::default, |process| process.name)
    }

    pub(crate) fn name_of_incarnation(&self, incarnation: IncarnationId) -> Name {
        self.name(self.incarnation(incarnation).process)
    }

    pub(crate) fn name_of_seat(&self, seat: SeatId) -> Name {
        self.name_of_incarnation(self.seat(seat).incarnation)
    }

    /// The identities that live, and the roles each of them holds.
    ///
    /// If there is a core, only its nodes count: the others come and go in its views, because some of them are partly reachable.
    pub(crate) fn truth(&self) -> Truth {
        let up = self
            .processes
            .iter()
            .filter(|p| self.incarnation(p.incarnation).state == IncarnationState::Up);
        let up = up.filter(|p| self.is_core(self.incarnation(p.incarnation).process));
        let incarnations = up.map(|process| {
            let Identity { id, epoch, .. } = self.incarnation(process.incarnation).identity;
            let open = process.inboxes.values().filter(|inbox| inbox.open);
            (id, epoch, open.map(|inbox| inbox.role.clone()).collect())
        });
        Truth::new(incarnations, self.outsiders())
    }

    fn begin(&mut self, process: ProcessId, identity: Identity) -> IncarnationId {
        let incarnation = IncarnationId(
            u32::try_from(self.incarnations.len()).expect("fewer incarnations than 2^32"),
        );
        self.incarnations.push(Incarnation {
            process,
            identity,
            state: IncarnationState::Up,
            declared_down: None,
            known_by: Vec::new(),
        });
        self.by_identity
            .insert((identity.id, identity.epoch), incarnation);
        incarnation
    }

    /// This incarnation and all later ones of the same node.
    fn incarnations_from(&self, from: Identity) -> impl Iterator<Item = IncarnationId> + '_ {
        let range = (from.id, from.epoch)..=(from.id, Epoch(u64::MAX));
        self.by_identity
            .range(range)
            .map(|(_, &incarnation)| incarnation)
    }

    fn named(&self, identity: Identity) -> Result<IncarnationId, Broken> {
        let origin = Origin {
            node: identity.id,
            epoch: identity.epoch,
        };
        self.find(origin).ok_or_else(|| Broken::FromNowhere {
            what: format!("{identity:?}"),
        })
    }

    fn open_inbox(
        &mut self,
        process: ProcessId,
        inbox: InboxId,
        what: impl FnOnce() -> String,
    ) -> Result<&mut Inbox, Broken> {
        match self.processes[process.0 as usize].inboxes.get_mut(&inbox) {
            None => Err(Broken::NoInbox { what: what() }),
            Some(entry) if !entry.open => Err(Broken::AfterDrop {
                what: what(),
                role: entry.role.clone(),
            }),
            Some(entry) => Ok(entry),
        }
    }
}

fn new_seat(seats: &mut Vec<Seat>, incarnation: IncarnationId, inbox: InboxId) -> SeatId {
    let seat = SeatId(u32::try_from(seats.len()).expect("fewer seats than 2^32"));
    seats.push(Seat {
        incarnation,
        inbox,
        open: true,
        dropped: false,
    });
    seat
}
