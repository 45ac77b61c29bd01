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

use super::journal::Journal;
use super::watch::Watch;
use crate::check::{
    Broken, Called, Callee, Calling, Holder, Name, Observation, ProcessId, Receiving, Sending,
};
use crate::clock::Clock;
use crate::report::probe::Probe;
use crate::world::application::{announcement, end};

/// Watches one process.
pub(crate) struct ProcessWitness {
    watch: Watch,
    process: ProcessId,
    name: Name,
    /// How the process's clock runs at its start.
    clock: Clock,
    /// What it showed when the engine's clock started.
    started: Time,
    /// Who is at the other end of each link.
    links: BTreeMap<LinkId, NodeId>,
    inboxes: BTreeMap<InboxId, RoleName>,
    /// Multicasts that were delivered and not taken: up to which position of which flow.
    tickets: Vec<(Ticket, InboxId, Origin, FlowId, u64)>,
    drained: bool,
    /// The large payloads that are being sent: to whom, and how many chunks were.
    larges: BTreeMap<FlowId, Sending>,
    /// How many chunks came of each large payload.
    chunks: BTreeMap<(InboxId, Origin, FlowId), u64>,
    journal: Journal,
    /// How many outputs the driver has asked for.
    polled: usize,
    /// How many outputs the engine had given or waiting when it was asked last.
    asked: usize,
    /// What the driver said, each with the number of outputs that the engine had produced by then, so that it is reported in the right order.
    said: VecDeque<(usize, Said)>,
    /// What the process does with slow members, of the flows that it opened.
    slow: BTreeMap<FlowId, SlowMembers>,
    scoped: scoped::Inboxes,
}

/// What the driver said, or what follows from it.
enum Said {
    /// An observation for the reference model.
    To(Box<Observation>),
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
            asked: 0,
            said: VecDeque::new(),
            slow: BTreeMap::new(),
            scoped: scoped::Inboxes::default(),
        }
    }

    /// Which process it is.
    pub(crate) fn process(&self) -> ProcessId {
        self.process
    }

    fn observe(&self, observation: Observation) {
        self.watch.observe(self.process, observation);
    }

    /// Reports the result of the last command, after the outputs that the engine produced before that command.
    fn done(&mut self, observation: Observation) {
        let said = Said::To(Box::new(observation));
        self.said.push_back((self.asked, said));
        self.catch_up();
    }

    /// Reports something that the driver is about to say to the engine.
    fn said(&mut self, engine: &Engine, observation: Observation) {
        self.asked = self.polled + engine.outputs_waiting();
        self.done(observation);
    }

    /// Reports what the driver said before the next output.
    fn catch_up(&mut self) {
        while let Some(first) = self.said.front()
            && first.0 <= self.polled
            && let Some((_, said)) = self.said.pop_front()
        {
            match said {
                Said::To(observation) => self.watch.observe(self.process, *observation),
                Said::Scoped(present) => self.now_scoped(present),
            }
        }
    }

    fn took_up(&mut self, engine: &Engine, inbox: InboxId, role: &RoleName, replay: u32) {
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
                self.done(observation);
                if replay > 0 {
                    let messages = replay;
                    self.done(Observation::AsksForPast { inbox, messages });
                }
            }
            None => {
                let what = format!("{role:?} was taken up without a registration");
                self.watch.complain(self.process, Broken::Command { what });
            }
        }
        self.open_scoped(engine, inbox, role, replay);
    }

    fn opened(&mut self, flow: FlowId, role: &RoleName, slow: SlowMembers) {
        self.slow.insert(flow, slow);
        self.watch.opened(self.process, flow, role);
        match slow {
            SlowMembers::Wait => {}
            SlowMembers::Evict { after } => self.done(Observation::Evicts { flow, after }),
            SlowMembers::KeepLast => self.done(Observation::KeepsLast { flow }),
        }
    }

    fn accepted(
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
        self.done(Observation::Sent(sending));
    }

    fn delivered(&mut self, inbox: InboxId, delivery: &Delivery) {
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
                let inbox = self.seen_in(inbox, *origin, *flow);
                self.tickets.push((*ticket, inbox, *origin, *flow, upto));
                self.observe(Observation::Delivered(Receiving {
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
            } => self.observe(Observation::Called(Called {
                inbox,
                from: *from,
                wants_reply: *wants_reply,
                payload: payload.clone(),
            })),
            Delivery::Large { .. } | Delivery::Chunk { .. } | Delivery::LargeEnd { .. } => {
                self.delivered_large(inbox, delivery);
            }
            Delivery::Unannounced { .. } => {}
            Delivery::Gap(gap) => {
                self.watch.count(|statistics| statistics.gaps += 1);
                let inbox = self.gap_seen_in(inbox, *gap);
                self.observe(Observation::Gapped { inbox, gap: *gap });
            }
            Delivery::Lagged(lagged) => {
                let lagged = *lagged;
                let inbox = self.seen_in(inbox, lagged.origin, lagged.flow);
                self.observe(Observation::Lagged { inbox, lagged });
            }
            Delivery::Started(started) => {
                let started = *started;
                let inbox = self.seen_in(inbox, started.origin, started.flow);
                self.observe(Observation::Begun { inbox, started });
            }
        }
    }

    /// Reports the announcement, a chunk or the end of a large payload that was delivered.
    fn delivered_large(&mut self, inbox: InboxId, delivery: &Delivery) {
        match delivery {
            Delivery::Large {
                origin,
                flow,
                seq,
                large,
                ticket,
                ..
            } => {
                let inbox = self.seen_in(inbox, *origin, *flow);
                self.tickets.push((*ticket, inbox, *origin, *flow, seq.0));
                self.observe(Observation::Delivered(Receiving {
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
                let inbox = self.seen_in(inbox, *origin, *flow);
                let count = self.chunks.entry((inbox, *origin, *flow)).or_default();
                *count += 1;
                let first = Seq(*count);
                self.tickets.push((*ticket, inbox, *origin, *flow, first.0));
                self.observe(Observation::Delivered(Receiving {
                    inbox,
                    origin: *origin,
                    flow: *flow,
                    first,
                    batch: Batch::single(chunk.clone(), None),
                }));
            }
            Delivery::LargeEnd { origin, flow, end } => {
                let seen = self.seen_in(inbox, *origin, *flow);
                let role = self.watch.role_of(*origin, *flow);
                if role.is_some_and(|role| role.is_narrowed()) && seen == inbox {
                    // The node left the site to which the payload was addressed, and its reader gets no more.
                    return;
                }
                self.observe(Observation::LargeEnded {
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
    fn saw_start(&mut self, engine: &Engine, everyone: InboxId) {
        let name = self.name;
        let identity = engine.identity();
        self.observe(Observation::Started { name, identity });
        let clock = self.clock;
        self.observe(Observation::ClockSet { clock });
        self.starts_at(engine);
        self.took_up(engine, everyone, &RoleName::everyone(), 0);
    }

    /// Reports the announcement, a chunk or the end of a large payload that was sent.
    fn saw_large(&mut self, engine: &Engine, sight: Sight<'_>) {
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
                self.accepted(engine, flow, role, mode, accepted, &batch);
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
                self.done(Observation::Announced { flow, length });
                if let Some(SlowMembers::Evict { after }) = slow {
                    self.done(Observation::Evicts { flow, after });
                }
            }
            Sight::SentChunk { flow, chunk } => {
                self.sent_of_large(flow, Batch::single(chunk.clone(), None));
            }
            Sight::SentEnd { flow, complete } => {
                self.done(Observation::Ended { flow, complete });
                self.sent_of_large(flow, end(complete));
                self.larges.remove(&flow);
            }
            _ => unreachable!("not a part of a large payload"),
        }
    }

    /// Reports a call that the driver made, cancelled or answered.
    fn saw_call(&mut self, engine: &Engine, sight: Sight<'_>) {
        match sight {
            Sight::Gathers {
                call,
                role,
                deadline,
            } => {
                let to = Callee::All(engine.callable(role));
                self.calls(Calling { call, to, deadline });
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
                self.calls(Calling { call, to, deadline });
            }
            Sight::Cancels { call } => self.said(engine, Observation::Cancels { call }),
            Sight::Replies { to, answer } => {
                let answer = answer.clone();
                let answer = answer.map(|reply| reply.bytes);
                self.said(engine, Observation::Replies { to, answer });
            }
            _ => unreachable!("not a part of a call"),
        }
    }

    /// The engine took the next chunk of a large payload, or its end.
    fn sent_of_large(&mut self, flow: FlowId, batch: Batch) {
        let Some(sending) = self.larges.get_mut(&flow) else {
            return;
        };
        sending.first.0 += 1;
        sending.last = sending.first;
        let sending = Sending {
            batch,
            ..sending.clone()
        };
        self.done(Observation::Sent(sending));
    }

    fn consumed(&mut self, engine: &Engine, ticket: Ticket) {
        let taken = self.tickets.iter().position(|(other, ..)| *other == ticket);
        if let Some(taken) = taken {
            let (_, inbox, origin, flow, upto) = self.tickets.remove(taken);
            let observation = Observation::Consumed {
                inbox,
                origin,
                flow,
                upto,
            };
            self.said(engine, observation);
        }
    }

    /// The transport has something for the engine.
    fn hears(&mut self, engine: &Engine, input: &Input) {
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
                self.arrives(me, *link, Some(*stream_kind), bytes);
            }
            Input::Datagram { link, bytes } => self.arrives(me, *link, None, bytes),
            _ => {}
        }
    }

    fn arrives(&self, me: NodeId, link: LinkId, stream_kind: Option<StreamKind>, bytes: &Bytes) {
        if let Some(&peer) = self.links.get(&link) {
            self.watch.arrives(peer, me, stream_kind, bytes);
        }
    }

    /// The engine has the transport do something.
    fn says(&self, me: NodeId, output: &Output) {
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

    fn told(&mut self, engine: &Engine, event: &Event) {
        if let Event::Membership(event) = event
            && let MembershipEvent::Renewed(identity) = **event
        {
            self.watch.count(|statistics| statistics.renewals += 1);
            let inboxes = self.inboxes.iter();
            let whole =
                inboxes.filter_map(|(&inbox, role)| Some((inbox, own_registration(engine, role)?)));
            let registrations = whole.chain(self.scoped_registrations()).collect();
            self.observe(Observation::Renewed {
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
        if let Event::PassedOver { inbox, .. } = event
            && let Some(role) = self.inboxes.get(inbox)
        {
            self.journal.pass_over(role);
        }
        self.drained |= matches!(event, Event::Drained);
        self.observe(Observation::Told(event.clone()));
    }

    fn calls(&mut self, calling: Calling) {
        self.watch.count(|statistics| statistics.calls += 1);
        let deadline = self.started + calling.deadline.since(Time::ZERO);
        self.done(Observation::Calls(Calling {
            deadline,
            ..calling
        }));
    }
}

impl Witness for ProcessWitness {
    fn saw(&mut self, engine: &Engine, sight: Sight<'_>) {
        self.watch.count(|statistics| statistics.events += 1);
        match sight {
            Sight::Started { everyone } => self.saw_start(engine, everyone),
            Sight::Asks => {
                self.asked = self.polled + engine.outputs_waiting();
                for (&flow, sending) in &mut self.larges {
                    sending.go_on_without(&engine.left_out(flow));
                }
            }
            Sight::Opened { flow, role, slow } => self.opened(flow, role, slow),
            Sight::Refused { flow } => self.done(Observation::Refused { flow }),
            Sight::Described => self.described(engine),
            Sight::TookUp {
                inbox,
                role,
                replay,
                ..
            } => self.took_up(engine, inbox, role, replay),
            Sight::Drops { inbox } => {
                self.inboxes.remove(&inbox);
                if self.tickets.iter().any(|(_, at, ..)| *at == inbox) {
                    self.watch.reach(Probe::DroppedUntaken);
                }
                self.said(engine, Observation::Dropped { inbox });
                self.close_scoped(inbox);
            }
            Sight::Accepted {
                flow,
                role,
                mode,
                accepted,
                batch,
            } => self.accepted(engine, flow, role, mode, accepted, batch),
            Sight::Announced { .. } | Sight::SentChunk { .. } | Sight::SentEnd { .. } => {
                self.saw_large(engine, sight);
            }
            Sight::Gathers { .. }
            | Sight::Calls { .. }
            | Sight::Cancels { .. }
            | Sight::Replies { .. } => self.saw_call(engine, sight),
            Sight::Hears(input) => self.hears(engine, input),
            Sight::Polled(output) => {
                self.says(engine.identity().id, output);
                self.catch_up();
                self.polled += 1;
            }
            Sight::Delivered {
                inbox, delivery, ..
            } => self.delivered(inbox, delivery),
            Sight::Consumed { ticket } => self.consumed(engine, ticket),
            Sight::Told(event) => self.told(engine, event),
            Sight::AtRest => {
                self.catch_up();
                if engine.is_stopping() {
                    self.journal.stop();
                }
                self.observe(Observation::AtRest);
                self.watch.check_usage(self.process, engine);
            }
            Sight::Ended { left: true } => {
                let drained = self.drained;
                self.observe(Observation::Left { drained });
            }
            Sight::Ended { left: false } => self.observe(Observation::Crashed),
        }
    }
}

impl Sending {
    /// Removes the members that were left out from the destination set.
    fn go_on_without(&mut self, left_out: &[NodeId]) {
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

/// The holders of a role in the engine's view, as it stamps what it sends in this flow.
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
