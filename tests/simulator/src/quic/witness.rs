//! Reports what passes between the driver and the engine of one process to the reference model, in the order in which it happened.
//!
//! The model is the same that checks bare engines, and gets the same observations.
//! What the driver hands to the program is compared with what its engine delivered in the [`Journal`].

mod scoped;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rolecast::simulation::{Sight, Witness};
use rolecast_membership::{Event as MembershipEvent, NodeId, Registration, RoleName, Time};
use rolecast_protocol::{
    Accepted, Batch, CloseReason, Delivery, Engine, Event, FlowId, InboxId, Input, LinkId, Mode,
    Origin, Output, Reach, Seq, SlowMembers, StreamKind, Ticket,
};
use rolecast_sim::internal::Clock;

use super::journal::Journal;
use super::watch::Watch;
use crate::check::{
    Broken, Called, Callee, Calling, Holder, Name, Observation, ProcessId, Receiving, Sending,
};
use crate::report::probe::Probe;
use crate::world::application::{announcement, end};

/// Watches one process.
pub(crate) struct ProcessWitness {
    watch: Watch,
    process: ProcessId,
    name: Name,
    /// How the process's clock runs at its start.
    clock: Clock,
    /// The reading of that clock when the engine's clock started.
    started: Time,
    /// The peer at the other end of each link.
    links: BTreeMap<LinkId, NodeId>,
    inboxes: BTreeMap<InboxId, RoleName>,
    /// Multicasts that were delivered and not taken: up to which position of which flow.
    tickets: Vec<(Ticket, InboxId, Origin, FlowId, u64)>,
    drained: bool,
    /// The large payloads that are being sent: their receivers, and the number of chunks so far.
    larges: BTreeMap<FlowId, Sending>,
    /// How many chunks came of each large payload.
    chunks: BTreeMap<(InboxId, Origin, FlowId), u64>,
    journal: Journal,
    /// How many outputs the driver has polled.
    polled: usize,
    /// How many outputs the engine had produced, polled or not, when the latest command began.
    outputs_before_command: usize,
    /// Reports about commands, each with the number of outputs that the driver must have polled before the report is due.
    pending: VecDeque<(usize, Pending)>,
    /// The policy for slow members of each flow that the process has opened.
    slow: BTreeMap<FlowId, SlowMembers>,
    scoped: scoped::Inboxes,
}

/// A report that waits until the driver has polled the engine's earlier outputs.
enum Pending {
    /// An observation for the reference model.
    Observation(Box<Observation>),
    /// These are the inboxes of scoped roles from here on.
    Scoped(scoped::Scoped),
}

impl ProcessWitness {
    /// Watches the process that starts at this moment, under this name.
    pub(crate) fn new(watch: &Watch, name: Name, clock: Clock, journal: &Journal) -> Self {
        ProcessWitness {
            watch: watch.clone(),
            process: watch.begin(),
            name,
            clock,
            started: clock.at(watch.now()),
            links: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            tickets: Vec::new(),
            drained: false,
            larges: BTreeMap::new(),
            chunks: BTreeMap::new(),
            journal: journal.clone(),
            polled: 0,
            outputs_before_command: 0,
            pending: VecDeque::new(),
            slow: BTreeMap::new(),
            scoped: scoped::Inboxes::default(),
        }
    }

    /// The id of the observed process.
    pub(crate) fn process(&self) -> ProcessId {
        self.process
    }

    fn report(&self, observation: Observation) {
        self.watch.observe(self.process, observation);
    }

    /// Reports the result of the last command, after the outputs that the engine produced before that command.
    fn report_in_order(&mut self, observation: Observation) {
        let pending = Pending::Observation(Box::new(observation));
        self.pending
            .push_back((self.outputs_before_command, pending));
        self.flush_pending();
    }

    /// Reports a command that the driver is about to call, after all outputs that the engine has produced so far.
    fn report_command(&mut self, engine: &Engine, observation: Observation) {
        self.outputs_before_command = self.polled + engine.outputs_waiting();
        self.report_in_order(observation);
    }

    /// Passes on the pending reports whose earlier outputs have all been polled.
    fn flush_pending(&mut self) {
        while let Some(first) = self.pending.front()
            && first.0 <= self.polled
            && let Some((_, pending)) = self.pending.pop_front()
        {
            match pending {
                Pending::Observation(observation) => self.watch.observe(self.process, *observation),
                Pending::Scoped(present) => self.apply_scoped(present),
            }
        }
    }

    fn on_registered(&mut self, engine: &Engine, inbox: InboxId, role: &RoleName, replay: u32) {
        self.inboxes.insert(inbox, role.clone());
        self.journal.open(role);
        match own_registration(engine, role) {
            Some(registration) => {
                let role = role.clone();
                let observation = Observation::TookUp {
                    inbox,
                    role,
                    registration,
                };
                self.report_in_order(observation);
                if replay > 0 {
                    let messages = replay;
                    self.report_in_order(Observation::AsksForPast { inbox, messages });
                }
            }
            None => {
                let what = format!("{role:?} was taken up without a registration");
                self.watch.complain(self.process, Broken::Command { what });
            }
        }
        self.open_scoped(engine, inbox, role, replay);
    }

    fn on_flow_opened(&mut self, flow: FlowId, role: &RoleName, slow: SlowMembers) {
        self.slow.insert(flow, slow);
        self.watch.opened(self.process, flow, role);
        match slow {
            SlowMembers::WaitUnlessStuck | SlowMembers::Wait => {}
            SlowMembers::Evict { after } => {
                self.report_in_order(Observation::Evicts { flow, after });
            }
            SlowMembers::KeepLast => self.report_in_order(Observation::KeepsLast { flow }),
        }
    }

    fn on_accepted(
        &mut self,
        engine: &Engine,
        flow: FlowId,
        role: &RoleName,
        mode: Mode,
        accepted: &Accepted,
        batch: &Batch,
    ) {
        self.watch
            .count(|statistics| statistics.messages += u64::from(batch.count()));
        let sending = Sending {
            flow,
            role: role.clone(),
            mode,
            first: accepted.first,
            last: accepted.last,
            members: accepted.members,
            holders: holders(engine, flow, role),
            batch: batch.clone(),
        };
        self.report_in_order(Observation::Sent(sending));
    }

    fn on_delivered(&mut self, inbox: InboxId, delivery: &Delivery) {
        if let Some(role) = self.inboxes.get(&inbox) {
            self.journal.deliver(role, delivery);
        }
        match delivery {
            Delivery::Messages {
                origin,
                flow,
                first,
                batch,
                ticket,
                ..
            } => {
                let upto = first.0 + u64::from(batch.count()) - 1;
                let inbox = self.model_inbox(inbox, *origin, *flow);
                self.tickets.push((*ticket, inbox, *origin, *flow, upto));
                self.report(Observation::Delivered(Receiving {
                    inbox,
                    origin: *origin,
                    flow: *flow,
                    first: *first,
                    batch: batch.clone(),
                }));
            }
            Delivery::Call {
                from,
                wants_reply,
                payload,
                ..
            } => self.report(Observation::Called(Called {
                inbox,
                from: *from,
                wants_reply: *wants_reply,
                payload: payload.clone(),
            })),
            Delivery::Large { .. } | Delivery::Chunk { .. } | Delivery::LargeEnd { .. } => {
                self.on_large_delivered(inbox, delivery);
            }
            Delivery::Unannounced { .. } => {}
            Delivery::Gap(gap) => {
                self.watch.count(|statistics| statistics.gaps += 1);
                let inbox = self.route_gap(inbox, *gap);
                self.report(Observation::Gapped { inbox, gap: *gap });
            }
            Delivery::Lagged(lagged) => {
                let lagged = *lagged;
                let inbox = self.model_inbox(inbox, lagged.origin, lagged.flow);
                self.report(Observation::Lagged { inbox, lagged });
            }
            Delivery::Started(started) => {
                let started = *started;
                let inbox = self.model_inbox(inbox, started.origin, started.flow);
                self.report(Observation::Begun { inbox, started });
            }
        }
    }

    /// Reports the announcement, a chunk or the end of a large payload that was delivered.
    fn on_large_delivered(&mut self, inbox: InboxId, delivery: &Delivery) {
        match delivery {
            Delivery::Large {
                origin,
                flow,
                seq,
                large,
                ticket,
                ..
            } => {
                let inbox = self.model_inbox(inbox, *origin, *flow);
                self.tickets.push((*ticket, inbox, *origin, *flow, seq.0));
                self.report(Observation::Delivered(Receiving {
                    inbox,
                    origin: *origin,
                    flow: *flow,
                    first: *seq,
                    batch: announcement(*large),
                }));
            }
            Delivery::Chunk {
                origin,
                flow,
                chunk,
                ticket,
            } => {
                let inbox = self.model_inbox(inbox, *origin, *flow);
                let count = self.chunks.entry((inbox, *origin, *flow)).or_default();
                *count += 1;
                let first = Seq(*count);
                self.tickets.push((*ticket, inbox, *origin, *flow, first.0));
                self.report(Observation::Delivered(Receiving {
                    inbox,
                    origin: *origin,
                    flow: *flow,
                    first,
                    batch: Batch::single(chunk.clone(), None),
                }));
            }
            Delivery::LargeEnd { origin, flow, end } => {
                let seen = self.model_inbox(inbox, *origin, *flow);
                let role = self.watch.role_of(*origin, *flow);
                if role.is_some_and(|role| role.is_narrowed()) && seen == inbox {
                    // The node left the site to which the payload was addressed, and its reader gets no more.
                    return;
                }
                self.report(Observation::LargeEnded {
                    inbox: seen,
                    origin: *origin,
                    flow: *flow,
                    end: *end,
                });
            }
            _ => unreachable!("not a part of a large payload"),
        }
    }

    /// Reports the start of the process, with its clock and its broadcast inbox.
    fn on_started(&mut self, engine: &Engine, everyone: InboxId) {
        let name = self.name;
        let identity = engine.identity();
        self.report(Observation::Started { name, identity });
        let clock = self.clock;
        self.report(Observation::ClockSet { clock });
        self.record_site(engine);
        self.on_registered(engine, everyone, &RoleName::everyone(), 0);
    }

    /// Reports the announcement, a chunk or the end of a large payload that was sent.
    fn on_large_sent(&mut self, engine: &Engine, sight: Sight<'_>) {
        match sight {
            Sight::Announced {
                flow,
                role,
                mode,
                accepted,
                large,
                length,
                ..
            } => {
                let batch = announcement(large);
                self.on_accepted(engine, flow, role, mode, accepted, &batch);
                let sending = Sending {
                    flow: large,
                    role: role.clone(),
                    mode: mode.dissemination.into(),
                    first: Seq(0),
                    last: Seq(0),
                    members: accepted.members,
                    holders: holders(engine, flow, role),
                    batch,
                };
                self.larges.insert(large, sending);
                self.watch.opened(self.process, large, role);
                let slow = self.slow.get(&flow).copied();
                let flow = large;
                self.report_in_order(Observation::Announced { flow, length });
                if let Some(SlowMembers::Evict { after }) = slow {
                    self.report_in_order(Observation::Evicts { flow, after });
                }
            }
            Sight::SentChunk { flow, chunk } => {
                self.report_large_part(flow, Batch::single(chunk.clone(), None));
            }
            Sight::SentEnd { flow, complete } => {
                self.report_in_order(Observation::Ended { flow, complete });
                self.report_large_part(flow, end(complete));
                self.larges.remove(&flow);
            }
            _ => unreachable!("not a part of a large payload"),
        }
    }

    /// Reports a call that the driver made, cancelled or answered.
    fn on_call(&mut self, engine: &Engine, sight: Sight<'_>) {
        match sight {
            Sight::Gathers {
                call,
                role,
                deadline,
            } => {
                let to = Callee::All(engine.callable(role));
                self.report_call(Calling { call, to, deadline });
            }
            Sight::Calls {
                call,
                target,
                kind,
                payload,
                deadline,
            } => {
                let target = target.clone();
                let payload = payload.clone();
                let to = Callee::One {
                    target,
                    kind,
                    payload: payload.bytes,
                };
                self.report_call(Calling { call, to, deadline });
            }
            Sight::Cancels { call } => {
                self.report_command(engine, Observation::Cancels { call });
            }
            Sight::Replies { to, answer } => {
                let answer = answer.clone();
                let answer = answer.map(|reply| reply.bytes);
                self.report_command(engine, Observation::Replies { to, answer });
            }
            _ => unreachable!("not a part of a call"),
        }
    }

    /// Reports a chunk or the end of a large payload as the next message in the payload's flow.
    fn report_large_part(&mut self, flow: FlowId, batch: Batch) {
        let Some(sending) = self.larges.get_mut(&flow) else {
            return;
        };
        sending.first.0 += 1;
        sending.last = sending.first;
        let sending = Sending {
            batch,
            ..sending.clone()
        };
        self.report_in_order(Observation::Sent(sending));
    }

    fn on_consumed(&mut self, engine: &Engine, ticket: Ticket) {
        let taken = self.tickets.iter().position(|(other, ..)| *other == ticket);
        if let Some(taken) = taken {
            let (_, inbox, origin, flow, upto) = self.tickets.remove(taken);
            let observation = Observation::Consumed {
                inbox,
                origin,
                flow,
                upto,
            };
            self.report_command(engine, observation);
        }
    }

    /// Tracks the process's links, and records the frames and datagrams that arrive.
    fn on_input(&mut self, engine: &Engine, input: &Input) {
        let me = engine.identity().id;
        match input {
            Input::LinkUp { link, peer, .. } => {
                if engine.reach(*peer) == Reach::IdleClosed {
                    self.watch.reach(Probe::LinkWoken);
                }
                self.links.insert(*link, *peer);
                self.watch.link(me, *peer, true);
            }
            Input::LinkDown { link } => {
                if let Some(peer) = self.links.remove(link)
                    && !self.links.values().any(|other| *other == peer)
                {
                    self.watch.link(me, peer, false);
                }
            }
            Input::Frame {
                link,
                stream_kind,
                bytes,
            } => {
                self.watch
                    .note_arrival(self.process, me, *stream_kind, bytes);
                self.record_arrival(me, *link, Some(*stream_kind), bytes);
            }
            Input::Datagram { link, bytes } => self.record_arrival(me, *link, None, bytes),
            _ => {}
        }
    }

    fn record_arrival(
        &self,
        me: NodeId,
        link: LinkId,
        stream_kind: Option<StreamKind>,
        bytes: &Bytes,
    ) {
        if let Some(&peer) = self.links.get(&link) {
            self.watch.arrives(peer, me, stream_kind, bytes);
        }
    }

    /// Records the frames and datagrams that the engine sends, and the closing of idle links.
    fn on_output(&self, me: NodeId, output: &Output) {
        let (link, stream_kind, head, body) = match output {
            Output::Frame {
                link,
                stream_kind,
                head,
                body,
            } => (link, Some(*stream_kind), head, body),
            Output::Datagram { link, bytes } => (link, None, bytes, &Bytes::new()),
            Output::Close {
                reason: CloseReason::Idle,
                ..
            } => return self.watch.reach(Probe::LinkRested),
            _ => return,
        };
        if let Some(&peer) = self.links.get(link) {
            self.watch.leaves(me, peer, stream_kind, head, body);
        }
    }

    fn on_event(&mut self, engine: &Engine, event: &Event) {
        if let Event::Membership(event) = event
            && let MembershipEvent::Renewed(identity) = **event
        {
            self.watch.count(|statistics| statistics.renewals += 1);
            let inboxes = self.inboxes.iter();
            let whole =
                inboxes.filter_map(|(&inbox, role)| Some((inbox, own_registration(engine, role)?)));
            let registrations = whole.chain(self.scoped_registrations()).collect();
            self.report(Observation::Renewed {
                identity,
                registrations,
            });
            return;
        }
        if let Event::Membership(event) = event
            && let MembershipEvent::Down(_) = **event
        {
            let now = self.watch.now();
            self.watch.count(|statistics| statistics.note_down(now));
        }
        if let Event::PassedOver {
            inbox, is_evicted, ..
        } = event
            && let Some(role) = self.inboxes.get(inbox)
        {
            self.journal.pass_over(role, *is_evicted);
        }
        self.drained |= matches!(event, Event::Drained);
        let mut event = event.clone();
        if let Event::Prolonged { deadline, .. } = &mut event {
            *deadline = self.started + deadline.since(Time::ZERO);
        }
        self.report(Observation::Told(event));
    }

    fn report_call(&mut self, calling: Calling) {
        self.watch.count(|statistics| statistics.calls += 1);
        let deadline = self.started + calling.deadline.since(Time::ZERO);
        self.report_in_order(Observation::Calls(Calling {
            deadline,
            ..calling
        }));
    }
}

impl Witness for ProcessWitness {
    fn saw(&mut self, engine: &Engine, sight: Sight<'_>) {
        self.watch.count(|statistics| statistics.events += 1);
        match sight {
            Sight::Started { everyone } => self.on_started(engine, everyone),
            Sight::Asks => {
                self.outputs_before_command = self.polled + engine.outputs_waiting();
                for (&flow, sending) in &mut self.larges {
                    sending.remove_members(&engine.left_out(flow));
                }
            }
            Sight::Opened { flow, role, slow } => self.on_flow_opened(flow, role, slow),
            Sight::Refused { flow } => self.report_in_order(Observation::Refused { flow }),
            Sight::Described => self.on_described(engine),
            Sight::TookUp {
                inbox,
                role,
                replay,
                ..
            } => self.on_registered(engine, inbox, role, replay),
            Sight::Drops { inbox } => {
                self.inboxes.remove(&inbox);
                if self.tickets.iter().any(|(_, at, ..)| *at == inbox) {
                    self.watch.reach(Probe::DroppedUntaken);
                }
                self.report_command(engine, Observation::Dropped { inbox });
                self.close_scoped(inbox);
            }
            Sight::Accepted {
                flow,
                role,
                mode,
                accepted,
                batch,
            } => self.on_accepted(engine, flow, role, mode, accepted, batch),
            Sight::Announced { .. } | Sight::SentChunk { .. } | Sight::SentEnd { .. } => {
                self.on_large_sent(engine, sight);
            }
            Sight::Gathers { .. }
            | Sight::Calls { .. }
            | Sight::Cancels { .. }
            | Sight::Replies { .. } => self.on_call(engine, sight),
            Sight::Hears(input) => self.on_input(engine, input),
            Sight::Polled(output) => {
                self.on_output(engine.identity().id, output);
                self.flush_pending();
                self.polled += 1;
            }
            Sight::Delivered {
                inbox, delivery, ..
            } => self.on_delivered(inbox, delivery),
            Sight::Consumed { ticket } => self.on_consumed(engine, ticket),
            Sight::Told(event) => self.on_event(engine, event),
            Sight::AtRest => {
                self.flush_pending();
                if engine.is_stopping() {
                    self.journal.stop();
                }
                self.report(Observation::AtRest);
                self.watch.check_usage(self.process, engine);
            }
            Sight::Ended { left: true } => {
                let drained = self.drained;
                self.report(Observation::Left { drained });
            }
            Sight::Ended { left: false } => self.report(Observation::Crashed),
        }
    }
}

impl Sending {
    /// Removes the members that were left out from the destination set.
    fn remove_members(&mut self, left_out: &[NodeId]) {
        if left_out.is_empty() {
            return;
        }
        let addressed = self.holders.iter();
        let addressed = addressed.filter(|holder| !left_out.contains(&holder.node));
        self.holders = addressed.copied().collect();
        self.members = self.holders.len();
    }
}

fn own_registration(engine: &Engine, role: &RoleName) -> Option<Registration> {
    engine.record().registration(role)
}

/// The holders to which the engine addresses this flow's next message.
fn holders(engine: &Engine, flow: FlowId, role: &RoleName) -> Arc<[Holder]> {
    let left_out = engine.left_out(flow);
    let members: BTreeMap<_, _> = engine
        .members()
        .into_iter()
        .map(|member| (member.record.identity.id, member.record))
        .collect();
    let nodes = engine.holders(role).into_iter();
    let nodes = nodes.filter(|node| !left_out.contains(node));
    let holders = nodes.filter_map(|node| {
        let record = members.get(&node)?;
        let epoch = record.identity.epoch;
        let registration = record.registration(role)?;
        Some(Holder {
            node,
            epoch,
            registration,
        })
    });
    holders.collect()
}
