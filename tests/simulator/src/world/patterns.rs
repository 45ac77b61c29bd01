//! Runs with patterns, filters and headers, in which several inboxes of a node may match one role.
//!
//! The reference model has one inbox for each role that a node receives, called its *seat* here, for as long as any real inbox matches the role.
//! The seat gets what the node receives as a whole, and [`Inboxes`] compares that with what the real inboxes get.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_membership::{RoleName, Time};
use rolecast_protocol::{
    Delivery, Engine, Filter, Gap, Headers, InboxId, Input, Output, Payload, Refusal, ReplyTo,
    Subscribed, TakeUpError,
};

use super::larges::IncomingLarge;
use super::{Happening, World};
use crate::check::inboxes::{Arrival, Inboxes, Position, flow_of, matches};
use crate::check::{Broken, Observation, ProcessId, Violation};
use crate::scenario::workload::SCOPED_FIRST;
use crate::world::application::{Answering, Item, headers_of};

/// What a process in such a run has beside its application.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) inboxes: Inboxes,
    pub(crate) seats: BTreeMap<RoleName, Seat>,
    /// Each subscription, with the engine's inbox for the calls to its role.
    pub(super) subscriptions: BTreeMap<InboxId, InboxId>,
    /// Whether it ever had a pattern, a filter or two subscriptions of one role. Until then, what an inbox gets is what the node receives.
    pub(super) fans_out: bool,
}

/// The reference model's inbox for one role.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seat {
    pub(crate) id: InboxId,
    /// The real inbox with which it began, which alone may ask for a replay.
    first: InboxId,
}

impl World<'_> {
    /// Opens an inbox for a role or a pattern, unless the process has as many as it may.
    pub(super) fn register(
        &mut self,
        now: Time,
        process: ProcessId,
        name: &RoleName,
        filter: Filter,
    ) -> Result<(), Violation> {
        let workload = &self.scenario.workload;
        let slot = self.name(process).slot;
        let subscribes = workload.subscribers.contains(&slot) && *name != RoleName::everyone();
        let replay = if subscribes { 0 } else { workload.replay(slot) };
        let entry = &mut self.processes[process.0 as usize];
        let inboxes = entry.app.inboxes.values();
        let siblings = inboxes.filter(|inbox| inbox.role == *name).count();
        let is_open = siblings > 0;
        let shown = entry.clock.at(now);
        let engine = &mut entry.engine;
        let opened = if !subscribes {
            engine.take_up_matching(shown, name.clone(), replay, filter.clone())
        } else if siblings < SIBLINGS_MAX {
            let subscribed = engine.subscribe(shown, name.clone(), filter.clone(), None);
            subscribed.map(|Subscribed { inbox, calls }| {
                entry.shared.subscriptions.insert(inbox, calls);
                inbox
            })
        } else {
            return Ok(());
        };
        let inbox = match opened {
            Ok(inbox) if subscribes || !is_open => inbox,
            Err(TakeUpError::Held) if is_open && !subscribes => {
                return self.carry_out(now, process);
            }
            other => {
                return self.complain(now, process, format!("taking up {name:?} gave {other:?}"));
            }
        };
        entry.app.open_inbox(now, inbox, name.clone());
        entry.app.draw_pace(inbox);
        entry.forget_destinations();
        let shared = &mut entry.shared;
        shared.fans_out |= name.is_pattern() || !filter.is_empty() || is_open;
        let late_for: BTreeSet<RoleName> = shared.seats.keys().cloned().collect();
        let roles = self.roles.iter().filter(|role| !role.is_narrowed());
        let roles = roles.filter(|role| matches(name, role) && !late_for.contains(*role));
        let roles: Vec<RoleName> = roles.cloned().collect();
        let sent = self.sent_so_far.clone();
        shared
            .inboxes
            .open(inbox, name.clone(), filter, late_for, sent);
        for role in roles {
            self.open_seat(now, process, inbox, &role, replay)?;
        }
        self.note_subscribers(now, process);
        self.carry_out(now, process)
    }

    fn open_seat(
        &mut self,
        now: Time,
        process: ProcessId,
        first: InboxId,
        role: &RoleName,
        replay: u32,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        entry.app.last_scoped += 1;
        let id = InboxId(SCOPED_FIRST + entry.app.last_scoped);
        entry.shared.seats.insert(role.clone(), Seat { id, first });
        self.took_up(now, process, id, role, replay)
    }

    /// Sends the unread calls of a subscription back to their callers, as the driver does before the last subscription ends.
    pub(super) fn hand_back_calls(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
    ) -> Result<(), Violation> {
        let refusal = Refusal::NotHolder;
        while let Some(item) = self.processes[process.0 as usize].app.take_call(inbox) {
            let (ticket, to) = item.ticket.zip(item.call).expect("a call has a ticket");
            let answer = Err(refusal);
            if item.requests.is_empty() {
                self.observe(now, process, Observation::Replies { to, answer })?;
                self.tell(now, process, |engine, now| {
                    engine.refuse_message(now, ticket, refusal);
                });
                self.carry_out(now, process)?;
            } else {
                self.reply(now, process, Answering { to, answer })?;
                self.input(now, process, Input::Consumed { ticket })?;
            }
        }
        Ok(())
    }

    /// Closes the seats that only a dropped inbox matched.
    pub(super) fn unregistered(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        entry.shared.inboxes.close(inbox);
        for (role, Seat { id, first }) in entry.shared.seats.clone() {
            let entry = &mut self.processes[process.0 as usize];
            let mut open = entry.app.inboxes.values();
            if !open.any(|inbox| matches(&inbox.role, &role)) {
                entry.shared.seats.remove(&role);
                self.observe(now, process, Observation::Dropped { inbox: id })?;
                self.close_scoped(now, process, id)?;
            } else if first == inbox {
                for seat in self.scoped_of(process, id).into_iter().chain([id]) {
                    self.model.waive_replay(process, seat);
                }
            }
        }
        self.note_subscribers(now, process);
        self.report_taken(now, process)
    }

    /// Tells the reference model which of its roles a process only subscribes to.
    fn note_subscribers(&mut self, now: Time, process: ProcessId) {
        let entry = &self.processes[process.0 as usize];
        let roles = entry.shared.seats.keys();
        let roles = roles.filter(|role| entry.app.inbox_of(role).is_none());
        self.model
            .subscribes(now, process, roles.cloned().collect());
    }

    /// Carries out a delivery, and gives any other output back.
    pub(super) fn shared_output(
        &mut self,
        now: Time,
        process: ProcessId,
        output: Output,
    ) -> Result<Option<Output>, Violation> {
        let fans_out = self.processes[process.0 as usize].shared.fans_out;
        match output {
            Output::DeliverMatch {
                inbox,
                role,
                delivery,
            } => self.deliver_part(now, process, inbox, Some(&role), *delivery)?,
            Output::Deliver { inbox, delivery } if flow_of(&delivery).is_none() => {
                self.finish_arrival(now, process)?;
                self.deliver_outside_flows(now, process, inbox, delivery)?;
            }
            Output::Deliver { inbox, delivery } if inbox == Engine::WHOLE_NODE => {
                self.deliver_to_seat(now, process, delivery)?;
            }
            Output::Deliver { inbox, delivery } => {
                if !fans_out {
                    self.deliver_to_seat(now, process, delivery.clone())?;
                }
                self.deliver_part(now, process, inbox, None, delivery)?;
            }
            other => {
                self.finish_arrival(now, process)?;
                return Ok(Some(other));
            }
        }
        Ok(None)
    }

    /// Shows the reference model what the node receives as a whole.
    fn deliver_to_seat(
        &mut self,
        now: Time,
        process: ProcessId,
        delivery: Delivery,
    ) -> Result<(), Violation> {
        self.finish_arrival(now, process)?;
        let (origin, flow) = flow_of(&delivery).expect("a node receives only flows as a whole");
        let known = self.sender_of(origin).and_then(|sender| {
            let role = sender.app.role_of(flow)?.base();
            let seat = self.processes[process.0 as usize].shared.seats.get(&role)?;
            Some((sender.id, role, seat.id))
        });
        let Some((sender, role, seat)) = known else {
            let what = format!("{delivery:?}");
            return Err(self.violation(now, process, Broken::NoInbox { what }));
        };
        self.deliver(now, process, seat, delivery.clone())?;
        let upto = match &delivery {
            Delivery::Messages { first, batch, .. } => first.0 + u64::from(batch.count()) - 1,
            Delivery::Large { seq, .. } => seq.0,
            Delivery::Chunk { .. } => {
                self.processes[process.0 as usize].app.chunks[&(seat, origin, flow)]
            }
            _ => 0,
        };
        let position = Position {
            seat: self.seen_in(process, seat, origin, flow),
            origin,
            flow,
            upto,
        };
        let shared = &mut self.processes[process.0 as usize].shared;
        shared.inboxes.arrive(Arrival {
            position,
            sender,
            role,
            delivery,
        });
        Ok(())
    }

    /// Puts an inbox's part of the current arrival into it.
    fn deliver_part(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
        role: Option<&RoleName>,
        part: Delivery,
    ) -> Result<(), Violation> {
        let inboxes = &mut self.processes[process.0 as usize].shared.inboxes;
        let (origin, flow) = flow_of(&part).expect("a part belongs to a flow");
        let position =
            (!inboxes.has_stalled(inbox)).then(|| inboxes.deliver(inbox, role, part.clone()));
        let position = position
            .transpose()
            .map_err(|broken| self.violation(now, process, broken))?;
        let item = |ticket| Item {
            ticket: Some(ticket),
            upto: position.map(|at| (at.origin, at.flow, at.upto)),
            ..Item::word(position.map_or(inbox, |at| at.seat))
        };
        let app = &mut self.processes[process.0 as usize].app;
        let wake_at = match part {
            Delivery::Messages { batch, ticket, .. } => {
                let calls = batch.into_messages().filter_map(|message| message.call);
                let mut item = item(ticket);
                item.requests = calls.map(|call| ReplyTo { origin, call }).collect();
                app.put(now, inbox, item)
            }
            Delivery::Large { large, ticket, .. } => {
                let mut item = item(ticket);
                item.announces = Some((origin, large));
                app.put(now, inbox, item)
            }
            Delivery::Chunk { ticket, .. } => app.put_chunk(now, inbox, origin, flow, item(ticket)),
            Delivery::Unannounced { large: flow, .. } => {
                let large = IncomingLarge {
                    inbox,
                    origin,
                    flow,
                };
                self.read(now, process, large);
                None
            }
            _ => None,
        };
        if let Some(at) = wake_at {
            self.schedule.put(at, Happening::Take { process, inbox });
        }
        Ok(())
    }

    /// Delivers a call, or the news that an incarnation of the node has ended.
    fn deliver_outside_flows(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
        delivery: Delivery,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        // The oldest subscription of a role takes all its calls.
        let mut subscriptions = entry.shared.subscriptions.iter();
        let taker = subscriptions.find(|(_, calls)| **calls == inbox);
        let is_call = matches!(delivery, Delivery::Call { .. });
        let inbox = taker.filter(|_| is_call).map_or(inbox, |(own, _)| *own);
        let name = entry.app.inboxes.get(&inbox).map(|inbox| &inbox.role);
        if let Delivery::Gap(Gap::DeclaredDown { epoch }) = delivery {
            // Every process has the inbox for broadcasts, so that one stands for the node.
            let is_everyone = name == Some(&RoleName::everyone());
            let seats = entry.shared.seats.values().filter(|_| is_everyone);
            let seats: Vec<InboxId> = seats.map(|seat| seat.id).collect();
            let told = entry.shared.inboxes.tell(inbox, epoch);
            told.map_err(|broken| self.violation(now, process, broken))?;
            let tell = |seat| self.deliver(now, process, seat, delivery.clone());
            return seats.into_iter().try_for_each(tell);
        }
        // A pattern is not the name of a seat.
        let Some(&Seat { id, .. }) = name.and_then(|name| entry.shared.seats.get(name)) else {
            let what = format!("{delivery:?} went to {name:?}, which takes no calls");
            return self.complain(now, process, what);
        };
        if let Delivery::Call {
            payload, headers, ..
        } = &delivery
        {
            self.check_headers(now, process, payload, headers)?;
        }
        let (item, observation) = self.message_item(process, id, delivery);
        self.observe(now, process, observation)?;
        let app = &mut self.processes[process.0 as usize].app;
        if let Some(at) = app.put(now, inbox, item) {
            self.schedule.put(at, Happening::Take { process, inbox });
        }
        Ok(())
    }

    /// Checks the parts of the last arrival, all of which have been delivered.
    pub(super) fn finish_arrival(
        &mut self,
        now: Time,
        process: ProcessId,
    ) -> Result<(), Violation> {
        match self.processes[process.0 as usize].shared.inboxes.finish() {
            Ok(true) => self.report_taken(now, process),
            Ok(false) => Ok(()),
            Err(broken) => Err(self.violation(now, process, broken)),
        }
    }

    /// Tells the reference model what all matching inboxes have taken.
    pub(super) fn report_taken(&mut self, now: Time, process: ProcessId) -> Result<(), Violation> {
        let inboxes = &mut self.processes[process.0 as usize].shared.inboxes;
        let mut taken = inboxes.poll_taken().into_iter();
        taken.try_for_each(|position| self.observe(now, process, position.consumed()))
    }

    /// The headers that go with a payload in this run.
    pub(super) fn headers_of(&self, payload: &[u8]) -> Headers {
        if self.scenario.workload.has_patterns() {
            headers_of(payload)
        } else {
            Headers::new()
        }
    }

    /// The content of a call or a reply.
    pub(super) fn with_headers(&self, bytes: Bytes) -> Payload {
        let headers = self.headers_of(&bytes);
        Payload { bytes, headers }
    }

    /// Checks that a call or a reply has come with the headers that were sent with its payload.
    pub(super) fn check_headers(
        &self,
        now: Time,
        process: ProcessId,
        payload: &[u8],
        headers: &Headers,
    ) -> Result<(), Violation> {
        let sent = self.headers_of(payload);
        if sent == *headers {
            return Ok(());
        }
        let what = "a call or a reply".to_string();
        let got = headers.clone();
        Err(self.violation(now, process, Broken::HeadersAltered { what, sent, got }))
    }
}

impl Position {
    pub(super) fn consumed(self) -> Observation {
        Observation::Consumed {
            inbox: self.seat,
            origin: self.origin,
            flow: self.flow,
            upto: self.upto,
        }
    }
}

/// The most subscriptions of one name in one process.
const SIBLINGS_MAX: usize = 3;
