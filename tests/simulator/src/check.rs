//! The checker: a reference model that verifies the promises with knowledge that the protocol does not have.
//!
//! The simulation reports everything that happens at the boundary of an engine to the [`ReferenceModel`], as an [`Observation`].
//! The model knows what was really sent and which processes really run.
//! It checks each observation as it arrives, and reports the first broken promise with its message and its node.
//! It never looks into an engine, so a list of observations written by hand is checked like a run.
//!
//! Begin with `observation`, the input, and `violation`, the output.
//! `incarnations` tracks processes and their registrations, `flows` checks multicasts, and `calls` checks calls.
//! `steady`, `views` and `bounds` check routing in quiet periods, convergence and queue limits.
//! `inboxes` is a checker of its own, for the inboxes of one node that share flows.
//! `kept` is the checker for kept messages.

mod bounds;
mod calls;
mod flows;
pub(crate) mod inboxes;
mod incarnations;
pub(crate) mod kept;
mod observation;
mod steady;
mod views;
mod violation;

use std::collections::BTreeSet;

use bytes::Bytes;
use rolecast_membership::{Event as MembershipEvent, NodeId, RoleName, Time};
use rolecast_protocol::{
    Answer, CallId, Event, FlowId, Gap, InboxId, Limits, Origin, Refusal, ReplyTo, Seq,
};
use rolecast_sim::internal::Clock;

pub use bounds::{Bounds, check_link, check_usage, left_over};
pub use calls::{Called, Callee, Calling};
pub use flows::{Delivered, Receiving, Sending};
pub use incarnations::{Holder, ProcessId};
pub use observation::{Observation, Recorded};
pub use views::{Truth, View};
pub use violation::{Broken, CallName, Instead, MessageName, Name, Violation};

use crate::scenario::Scenario;
use calls::{Answered, Calls};
use flows::{Arrivals, Consumed, Flows, OwnTime, SlowMember};
use incarnations::{IncarnationState, Incarnations};
use steady::Steady;

/// Checks a whole run that was recorded, or written by hand, to its end.
///
/// # Errors
/// The first broken promise.
pub fn check(run: impl IntoIterator<Item = Recorded>) -> Result<(), Violation> {
    ReferenceModel::new().check(run)
}

/// The true history of a run, against which each observation is checked.
#[derive(Debug, Default)]
pub struct ReferenceModel {
    incarnations: Incarnations,
    flows: Flows,
    calls: Calls,
    /// The clock of each process, by which it keeps its deadlines.
    clocks: Vec<Clock>,
    /// When each process last came out of a pause, or its clock last jumped, by its own clock.
    resumed: Vec<Time>,
    /// Whether the mesh stays connected for the whole run.
    whole: bool,
    /// The periods in which nothing changes, if they are known.
    steady: Option<Steady>,
}

impl ReferenceModel {
    /// A mesh in which nothing has happened.
    #[must_use]
    pub fn new() -> Self {
        ReferenceModel::default()
    }

    /// As [`ReferenceModel::new`], for engines with these limits.
    #[must_use]
    pub fn with_limits(limits: &Limits) -> Self {
        let mut model = ReferenceModel::default();
        model.flows.window_bytes = Some(limits.flow_window_bytes);
        model.flows.headroom_bytes = limits
            .payload_bytes_max
            .min(limits.flow_window_bytes.saturating_mul(4));
        model.flows.large_bytes_max = Some(limits.large_bytes_max);
        model.flows.replay_bytes = Some(limits.replay_bytes);
        model.flows.sessions.bytes_max = Some(limits.session_bytes_max);
        model
    }

    /// Records that a node has taken up or dropped a name that the model does not follow.
    pub(crate) fn note_record_change(&mut self, bytes: usize) {
        self.flows.note_record_change(bytes);
    }

    /// Declares that the run has no faults, so that a sender soon learns what each receiver has taken.
    #[must_use]
    pub fn in_calm(mut self, calm: bool) -> Self {
        self.flows.calm = calm;
        self
    }

    /// Declares that the mesh stays connected: no node may be declared down, and every call has to be answered.
    #[must_use]
    pub fn in_one_piece(mut self, whole: bool) -> Self {
        self.whole = whole;
        self
    }

    /// Adds the checks for the steady periods of this scenario: every call arrives, and round robin reaches every holder.
    #[must_use]
    pub fn with_steady_times(mut self, scenario: &Scenario) -> Self {
        self.steady = Some(Steady::of(scenario));
        self
    }

    /// Says that an inbox has got a call, or has been emptied. Round robin may pass over a holder that does not read.
    pub(crate) fn set_unread(&mut self, now: Time, inbox: (ProcessId, InboxId), is_unread: bool) {
        if let Some(steady) = &mut self.steady {
            steady.set_unread(now, inbox, is_unread);
        }
    }

    /// Adds the check that no message is delivered before `k_safe` members have it.
    /// The caller has to report what arrives at each engine, with [`ReferenceModel::arrived`].
    #[must_use]
    pub fn with_arrivals(mut self) -> Self {
        self.flows.arrivals = Some(Arrivals::default());
        self
    }

    /// Whether the model needs arrivals, which is so only once a k-safe flow exists.
    #[must_use]
    pub fn wants_arrivals(&self) -> bool {
        let arrivals = self.flows.arrivals.as_ref();
        arrivals.is_some_and(|arrivals| arrivals.are_wanted)
    }

    /// These messages of a flow came to the engine of a process, from the first to the last.
    pub fn arrived(&mut self, process: ProcessId, flow: (Origin, FlowId), messages: (Seq, Seq)) {
        let (origin, flow) = flow;
        let (first, last) = messages;
        self.flows
            .arrived(&self.incarnations, process, origin, flow, first.0, last.0);
    }

    /// From here on, a process receives these roles only through patterns, and so takes no calls and no requests to them.
    pub(crate) fn subscribes(&mut self, now: Time, process: ProcessId, roles: BTreeSet<RoleName>) {
        self.incarnations.subscribe(process, roles);
        if let Some(steady) = &mut self.steady {
            steady.unsettle(now);
        }
    }

    /// Says that a request is idempotent, so that several holders may run it.
    pub(crate) fn allow_copies(&mut self, process: ProcessId, call: CallId) {
        self.calls.allow_copies(process, call);
    }

    /// No period is steady before this time, for a reason that the scenario's plan does not show.
    pub(crate) fn unsettle_until(&mut self, until: Time) {
        if let Some(steady) = &mut self.steady {
            steady.unsettle(until);
        }
    }

    /// The registration that asked for a replay to this inbox has ended, so a sender that has not seen it replays nothing.
    pub(crate) fn waive_replay(&mut self, process: ProcessId, inbox: InboxId) {
        self.flows.waived.insert((process, inbox));
    }

    /// Restricts the final checks to the scenario's core, because the other places stay broken forever.
    #[must_use]
    pub fn with_core(mut self, scenario: &Scenario) -> Self {
        let core = scenario.core.as_ref();
        self.incarnations.core = core.map(|core| core.iter().copied().collect());
        self.incarnations.silent = scenario.silent();
        self
    }

    /// Whether a live node outside the core stays reachable from only a part of the mesh.
    ///
    /// Such a node may never be declared down, and a sender may wait for it forever.
    #[must_use]
    pub fn is_half_in_reach(&self) -> bool {
        self.incarnations.is_half_in_reach()
    }

    /// Checks a recorded run, and then that nothing due is undelivered at its end.
    ///
    /// # Errors
    /// The first promise that is broken.
    pub fn check(mut self, run: impl IntoIterator<Item = Recorded>) -> Result<(), Violation> {
        let mut now = Time::ZERO;
        for recorded in run {
            now = recorded.at;
            self.observe(now, recorded.process, recorded.observation)?;
        }
        self.undelivered(now).map_or(Ok(()), Err)
    }

    /// Checks one observation of one engine. For a delivery, returns what was delivered.
    ///
    /// # Errors
    /// The promise that is broken by it.
    pub fn observe(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: Observation,
    ) -> Result<Delivered, Violation> {
        self.take_in(now, process, observation)
            .map_err(|broken| Violation {
                at: now,
                node: self.incarnations.name(process),
                broken,
            })
    }

    fn take_in(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: Observation,
    ) -> Result<Delivered, Broken> {
        if let Some(steady) = &mut self.steady {
            steady.see(now, process, &observation);
        }
        match observation {
            Observation::Started { .. }
            | Observation::Crashed
            | Observation::Left { .. }
            | Observation::Resumed
            | Observation::ClockSet { .. }
            | Observation::Renewed { .. }
            | Observation::TookUp { .. }
            | Observation::Dropped { .. } => self.on_process(now, process, observation)?,
            Observation::AsksForPast { .. }
            | Observation::Sent(_)
            | Observation::Refused { .. }
            | Observation::Announced { .. }
            | Observation::Ended { .. }
            | Observation::LargeEnded { .. }
            | Observation::Gapped { .. }
            | Observation::Evicts { .. }
            | Observation::KeepsLast { .. }
            | Observation::Lagged { .. }
            | Observation::Begun { .. }
            | Observation::Consumed { .. } => self.on_flow(now, process, observation)?,
            Observation::Calls(_)
            | Observation::Cancels { .. }
            | Observation::Called(_)
            | Observation::Replies { .. } => self.on_call(now, process, observation)?,
            Observation::Delivered(receiving) => return self.deliver(process, receiving),
            Observation::Told(event) => self.told(now, process, event)?,
            Observation::AtRest => {
                self.flows.at_rest(process)?;
                self.incarnations.at_rest(process)?;
            }
        }
        Ok(Delivered::default())
    }

    /// Handles an observation about a process, its clock or its roles.
    fn on_process(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: Observation,
    ) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match observation {
            Observation::Started { name, identity } => {
                incarnations.start(process, name, identity);
                self.clocks.push(Clock::default());
                self.resumed.push(now);
            }
            Observation::Crashed => {
                incarnations.end(process, IncarnationState::Crashed);
                self.calls.end_process(process);
            }
            Observation::Left { drained } => {
                incarnations.end(process, IncarnationState::Left { drained });
                self.calls.end_process(process);
            }
            Observation::Resumed => {
                self.resumed[process.0 as usize] = self.clocks[process.0 as usize].at(now);
            }
            Observation::ClockSet { clock } => {
                self.clocks[process.0 as usize] = clock;
                self.resumed[process.0 as usize] = clock.at(now);
            }
            Observation::Renewed {
                identity,
                registrations,
            } => {
                incarnations.renew(process, identity, &registrations)?;
            }
            Observation::TookUp {
                inbox,
                role,
                registration,
            } => {
                incarnations.take_up(process, inbox, role, registration)?;
            }
            Observation::Dropped { inbox } => incarnations.drop_role(process, inbox),
            _ => unreachable!("not an observation about a process"),
        }
        Ok(())
    }

    /// Handles an observation about a flow, at its sender or at a receiver.
    fn on_flow(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: Observation,
    ) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match observation {
            Observation::AsksForPast { inbox, messages } => {
                self.flows
                    .asks_for_past(incarnations, process, inbox, messages);
            }
            Observation::Sent(sending) => {
                let own = self.own_time(process);
                self.flows.reopened(now, own, process, sending.flow)?;
                self.flows
                    .accept(&self.incarnations, now, process, sending)?;
            }
            Observation::Refused { flow } => {
                let own = self.own_time(process);
                self.flows.refused(now, own, process, flow);
            }
            Observation::Announced { flow, length } => {
                self.flows
                    .announce(incarnations, now, process, flow, length);
            }
            Observation::Ended { flow, complete } => {
                self.flows.end(incarnations, process, flow, complete);
            }
            Observation::LargeEnded {
                inbox,
                origin,
                flow,
                end,
            } => {
                self.flows
                    .large_ended(incarnations, process, inbox, origin, flow, end)?;
            }
            Observation::Gapped {
                inbox,
                gap: Gap::DeclaredDown { epoch },
            } => {
                incarnations.tell(process, inbox, epoch)?;
            }
            Observation::Gapped { inbox, gap } => {
                self.flows.gap(incarnations, process, inbox, gap)?;
            }
            Observation::Evicts { flow, after } => self.flows.evicts(process, flow, after),
            Observation::KeepsLast { flow } => self.flows.keeps_last(process, flow),
            Observation::Lagged { inbox, lagged } => {
                self.flows.lag(incarnations, process, inbox, lagged)?;
            }
            Observation::Begun { inbox, started } => {
                self.flows.begin(incarnations, process, inbox, started)?;
            }
            Observation::Consumed {
                inbox,
                origin,
                flow,
                upto,
            } => {
                let consumed = Consumed {
                    inbox,
                    origin,
                    flow,
                    upto,
                };
                self.flows.consume(incarnations, process, consumed, now);
            }
            _ => unreachable!("not an observation about a flow"),
        }
        Ok(())
    }

    /// Handles an observation about a call, at its caller or at a holder.
    fn on_call(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: Observation,
    ) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match observation {
            Observation::Calls(calling) => {
                self.flows.note_call(calling.len_bytes());
                self.calls.make(process, calling)?;
            }
            Observation::Cancels { call } => self.calls.cancel(process, call),
            Observation::Called(called) => {
                self.calls.deliver(incarnations, process, &called)?;
                if let Some(steady) = &mut self.steady
                    && let Some((caller, call)) = incarnations.call_of(called.from)
                {
                    steady.arrive(now, incarnations, caller, call, process)?;
                }
            }
            Observation::Replies { to, answer } => {
                let undone = matches!(answer, Err(Refusal::Busy | Refusal::NotHolder));
                if let Some(steady) = self.steady.as_mut().filter(|_| undone)
                    && let Some((caller, call)) = incarnations.call_of(to)
                {
                    steady.refuse(caller, call);
                }
                self.flows.note_call(answer.as_ref().map_or(0, Bytes::len));
                self.calls.reply(incarnations, process, to, answer);
            }
            _ => unreachable!("not an observation about a call"),
        }
        Ok(())
    }

    fn deliver(&mut self, process: ProcessId, receiving: Receiving) -> Result<Delivered, Broken> {
        let origin = receiving.origin;
        let role = self.incarnations.role_of(process, receiving.inbox);
        let is_asked = role.is_none_or(|role| self.incarnations.takes_calls(process, role));
        let requests: Vec<CallId> = receiving
            .batch
            .clone()
            .into_messages()
            .filter_map(|message| message.call.filter(|_| is_asked))
            .collect();
        let delivered = self
            .flows
            .deliver(&mut self.incarnations, process, receiving)?;
        for call in requests {
            self.calls
                .deliver_gather(&self.incarnations, process, ReplyTo { origin, call })?;
        }
        Ok(delivered)
    }

    fn told(&mut self, now: Time, process: ProcessId, event: Event) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match event {
            Event::Membership(event) => self.told_of_member(now, process, *event),
            Event::Answered {
                call,
                node,
                answer,
                last,
                ..
            } => {
                let by_program = match answer {
                    Answer::Taken | Answer::Reply(_) | Answer::Refused(Refusal::Dropped) => true,
                    Answer::Refused(Refusal::Busy) => self.calls.met_busy_program(process, call),
                    Answer::TimedOut => self.calls.is_left_lying(process, call),
                    _ => false,
                };
                if self.whole && !by_program {
                    return Err(Broken::Unanswered { answer });
                }
                let resumed = self.resumed[process.0 as usize];
                let shown = self.clocks[process.0 as usize].at(now);
                let answered = Answered {
                    call,
                    node,
                    answer: answer.clone(),
                    last,
                };
                self.calls
                    .answer(incarnations, shown, resumed, process, answered)?;
                match (&mut self.steady, self.calls.one(process, call)) {
                    (Some(steady), Some(one)) => {
                        steady.end(now, incarnations, process, call, one, &answer)
                    }
                    _ => Ok(()),
                }
            }
            Event::Settled { flow, upto } => self.flows.settle(incarnations, process, flow, upto),
            Event::Stable { flow, upto } => self.flows.stable(incarnations, process, flow, upto),
            Event::Unstable { flow, first, upto } => {
                self.flows
                    .unstable(incarnations, process, flow, first, upto)
            }
            Event::Lost {
                flow,
                node,
                after,
                upto,
            } => self.flows.lost(process, flow, node, after, upto),
            Event::LargeRefused { flow, node } => {
                self.flows.large_refused(incarnations, process, flow, node)
            }
            Event::Silent(_) => {
                self.flows.may_run_ahead.insert(process);
                Ok(())
            }
            Event::Stalled(_) => {
                (self.flows.with_stalled_inbox).insert(incarnations.node_of(process));
                Ok(())
            }
            Event::Prolonged { call, deadline } => {
                self.calls.prolong(process, call, deadline);
                Ok(())
            }
            Event::LargeOver { flow } => self.flows.large_over(process, flow),
            Event::Cancelled(to) => self.calls.told_cancelled(incarnations, process, to),
            Event::Violation { peer, what } => Err(Broken::Accusation {
                peer: peer.to_string(),
                what: what.to_string(),
            }),
            other => self.told_of_slow(now, process, other),
        }
    }

    /// Handles a membership event of one process.
    fn told_of_member(
        &mut self,
        now: Time,
        process: ProcessId,
        event: MembershipEvent,
    ) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match event {
            MembershipEvent::Down(identity) if self.whole => Err(Broken::FalseAlarm {
                who: incarnations.name_of(identity)?,
            }),
            MembershipEvent::Down(identity) => incarnations.declare_down(now, process, identity),
            MembershipEvent::Left(identity) => incarnations.seen_leaving(identity),
            MembershipEvent::Superseded(_) => incarnations.superseded(process),
            MembershipEvent::Joined(record) | MembershipEvent::Replaced { after: record, .. } => {
                incarnations.notice(now, process, record.identity)
            }
            MembershipEvent::Updated(update) => incarnations.notice(now, process, update.identity),
            _ => Ok(()),
        }
    }

    /// Handles what a sender is told about its slow members, and ignores other events.
    fn told_of_slow(&mut self, now: Time, process: ProcessId, event: Event) -> Result<(), Broken> {
        let incarnations = &mut self.incarnations;
        match event {
            Event::Evicted {
                flow,
                node,
                after,
                upto,
            } => {
                let own = self.own_time(process);
                let member = SlowMember {
                    sender: process,
                    flow,
                    node,
                    after,
                    upto,
                };
                self.flows.evicted(&self.incarnations, now, own, member)
            }
            Event::Writable(flow) => {
                let own = self.own_time(process);
                self.flows.reopened(now, own, process, flow)
            }
            Event::Lags {
                flow,
                node,
                after,
                upto,
            } => {
                let member = SlowMember {
                    sender: process,
                    flow,
                    node,
                    after,
                    upto,
                };
                self.flows.lags(incarnations, member)
            }
            Event::Superseded {
                flow,
                node,
                first,
                last,
            } => self
                .flows
                .superseded(incarnations, process, flow, node, first, last),
            Event::Readmitted { flow, node, start } => {
                self.flows
                    .readmitted(incarnations, process, flow, node, start)
            }
            _ => Ok(()),
        }
    }

    fn own_time(&self, process: ProcessId) -> OwnTime {
        OwnTime {
            clock: self.clocks[process.0 as usize],
            resumed: self.resumed[process.0 as usize],
        }
    }

    /// The first promise that stays unfulfilled if the run ends here; `None` when every promise is kept.
    ///
    /// The result means nothing while a fault is active or messages are in flight.
    #[must_use]
    pub fn undelivered(&self, now: Time) -> Option<Violation> {
        self.calls
            .overdue(&self.incarnations, &self.clocks, now)
            .or_else(|| self.flows.undelivered(&self.incarnations, now))
            .or_else(|| self.flows.lost_wrongly(&self.incarnations, now))
            .or_else(|| {
                // A member that stays partly reachable may never acknowledge and never be declared down, and it may hold messages that others wait for.
                let whole = !self.is_half_in_reach();
                whole.then(|| {
                    let out = self.flows.never_readmitted(&self.incarnations, now);
                    let waiting = self.flows.never_ended(&self.incarnations, now);
                    let waiting = out.or(waiting).or_else(|| self.held_up(now));
                    waiting.or_else(|| self.flows.unsettled(&self.incarnations, now))
                })?
            })
    }

    /// A flow that should evict slow members, and whose sender is still blocked.
    fn held_up(&self, now: Time) -> Option<Violation> {
        let up = self.clocks.iter().enumerate().map(|(process, _)| {
            let number = u32::try_from(process).expect("processes are few");
            ProcessId(number)
        });
        let core = |process: &ProcessId| self.incarnations.is_core(*process);
        let mut up = up.filter(|process| self.incarnations.is_up(*process) && core(process));
        up.find_map(|process| {
            let own = self.own_time(process);
            let broken = self.flows.held_up(now, own, process)?;
            Some(Violation {
                at: now,
                node: self.incarnations.name(process),
                broken,
            })
        })
    }

    /// How many calls have not ended.
    #[must_use]
    pub fn calls_open(&self) -> usize {
        self.calls.open()
    }

    /// The view that every node should have.
    #[must_use]
    pub fn truth(&self) -> Truth {
        self.incarnations.truth()
    }

    /// The node id of this process.
    #[must_use]
    pub fn node_of(&self, process: ProcessId) -> NodeId {
        self.incarnations.node_of(process)
    }

    /// The name of this process in reports.
    #[must_use]
    pub fn name(&self, process: ProcessId) -> Name {
        self.incarnations.name(process)
    }

    /// Whether this process runs.
    #[must_use]
    pub fn is_up(&self, process: ProcessId) -> bool {
        self.incarnations.is_up(process)
    }
}
