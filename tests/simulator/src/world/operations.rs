//! What applications do: ask, take, answer.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{RoleName, Time};
use rolecast_protocol::{
    Accepted, Batch, CallError, CallKind, CallOptions, Filter, FlowId, InboxId, Input, Mode,
    MulticastError, Pick, Refusal, SlowMembers, TakeUpError, Target,
};

use super::larges::IncomingLarge;
use super::{Happening, World};
use crate::check::inboxes::Position;
use crate::check::{Broken, Callee, Calling, Observation, ProcessId, Sending, Violation};
use crate::report::probe::sometimes;
use crate::scenario::plan::Slot;
use crate::scenario::workload::{Ask, Choice, RoleIndex, scoped};
use crate::world::application::{Answering, Sender, batch, payload};

/// A call to one holder that an application is about to make.
struct NewCall {
    target: Target,
    request: bool,
    options: CallOptions,
    payload: Bytes,
    deadline: Time,
}

impl World<'_> {
    pub(super) fn operate(&mut self, now: Time, number: u32) -> Result<(), Violation> {
        let scenario = self.scenario;
        let operation = &scenario.workload.operations[number as usize];
        let Some(process) = self.places[usize::from(operation.node)].current else {
            return Ok(());
        };
        if self.processes[process.0 as usize].leaving {
            return Ok(());
        }
        self.trace
            .note(now, self.name(process), 4, u64::from(operation.id), &[]);
        self.trace.line(
            now,
            self.name(process),
            format_args!("asks: {:?}", operation.ask),
        );
        self.turn_names_over(now, process)?;
        let mark = u64::from(operation.id) + 1;
        match operation.ask {
            Ask::Multicast {
                role,
                mode,
                count,
                bytes,
            } => {
                let (slow, keys) = scenario.workload.slow_holders(operation.node, mode);
                let flow = self.flow(now, process, role, mode, slow)?;
                let batch = batch(mark, count, bytes, keys, |p| self.headers_of(p));
                self.queue_or_send(now, process, flow, batch)
            }
            Ask::Pattern { mode, count, bytes } => {
                let (slow, keys) = scenario.workload.slow_holders(operation.node, mode);
                for role in 0..scenario.workload.roles {
                    // The library expands a pattern into the roles that have a holder.
                    let engine = &self.processes[process.0 as usize].engine;
                    if engine.callable(&self.role(role)).is_empty() {
                        continue;
                    }
                    let flow = self.flow(now, process, role, mode, slow)?;
                    let batch = batch(mark, count, bytes, keys, |p| self.headers_of(p));
                    self.queue_or_send(now, process, flow, batch)?;
                }
                Ok(())
            }
            Ask::Large { .. } => self.begin_large(now, process, &operation.ask, mark),
            Ask::Gather {
                role,
                mode,
                bytes,
                within_us,
            } => {
                let flow = self.flow(now, process, role, mode, SlowMembers::WaitUnlessStuck)?;
                let deadline = self.clock(process).at(now) + Duration::from_micros(within_us);
                self.gather(now, process, flow, payload(mark << 8, bytes), deadline)
            }
            Ask::Anycast { .. } | Ask::Unicast { .. } => {
                self.call_one(now, process, &operation.ask, mark)
            }
            Ask::Requests {
                role,
                choice,
                count,
                urgent,
                idempotent,
                within_us,
            } => {
                let options = CallOptions {
                    is_urgent: urgent,
                    is_idempotent: idempotent,
                    ..CallOptions::default()
                };
                let target = Target::Any(self.role(role), pick(choice));
                let deadline = self.clock(process).at(now) + Duration::from_micros(within_us);
                for number in 0..count {
                    let payload = payload(mark << 8 | u64::from(number), 8);
                    let call = NewCall {
                        target: target.clone(),
                        request: true,
                        options,
                        payload,
                        deadline,
                    };
                    self.call(now, process, call)?;
                }
                self.carry_out(now, process)
            }
            Ask::SetReady { role, ready } => self.set_ready(now, process, role, ready),
            Ask::Announce => {
                let version = self.tell(now, process, |engine, now| engine.announce(now));
                self.state.on_announce(process, version);
                self.carry_out(now, process)
            }
            Ask::Cancel => self.cancel(now, process),
            Ask::TakeUp { role } if role < scenario.workload.roles => {
                self.take_up(now, process, usize::from(role))
            }
            Ask::Drop { role } if role < scenario.workload.roles => {
                self.drop_role(now, process, self.role(role).as_str(), Refusal::Dropped)
            }
            Ask::HandBack { role } if role < scenario.workload.roles => {
                self.drop_role(now, process, self.role(role).as_str(), Refusal::NotHolder)
            }
            Ask::TakeUp { .. } | Ask::HandBack { .. } | Ask::Drop { .. } => Ok(()),
            Ask::Register(ref subscription) => match subscription.parse(&scenario.workload) {
                Some((name, filter)) => self.register(now, process, &name, filter),
                None => Ok(()),
            },
            Ask::Unregister { ref name } if name == RoleName::everyone().as_str() => Ok(()),
            Ask::Unregister { ref name } => self.drop_role(now, process, name, Refusal::Dropped),
            Ask::Move { site } => self.move_to(now, process, site),
        }
    }

    /// Sends a batch, unless the application queues it behind batches that wait for room in the flow.
    fn queue_or_send(
        &mut self,
        now: Time,
        process: ProcessId,
        flow: FlowId,
        batch: Batch,
    ) -> Result<(), Violation> {
        let app = &mut self.processes[process.0 as usize].app;
        match app.queue(flow, batch) {
            Some(batch) => self.send(now, process, flow, batch),
            None => Ok(()),
        }
    }

    /// Makes the call of an anycast or a unicast.
    fn call_one(
        &mut self,
        now: Time,
        process: ProcessId,
        ask: &Ask,
        mark: u64,
    ) -> Result<(), Violation> {
        let (target, request, bytes, within_us) = match *ask {
            Ask::Anycast {
                role,
                choice,
                near,
                request,
                bytes,
                within_us,
            } => {
                let role = self.role(role);
                let pick = pick(choice);
                let target = match near {
                    None => Target::Any(role, pick),
                    Some(site) => Target::Near {
                        // A role that is already scoped keeps its scope.
                        first: if role.is_narrowed() {
                            role.clone()
                        } else {
                            scoped(&role, site)
                        },
                        role,
                        pick,
                    },
                };
                (target, request, bytes, within_us)
            }
            Ask::Unicast {
                to,
                role,
                request,
                bytes,
                within_us,
            } => {
                let Some(target) = self.target(to, role) else {
                    return Ok(());
                };
                (target, request, bytes, within_us)
            }
            _ => unreachable!("not an operation for one holder"),
        };
        let deadline = self.clock(process).at(now) + Duration::from_micros(within_us);
        let payload = payload(mark << 8, bytes);
        self.call(
            now,
            process,
            NewCall {
                target,
                request,
                options: CallOptions::default(),
                payload,
                deadline,
            },
        )?;
        self.carry_out(now, process)
    }

    fn set_ready(
        &mut self,
        now: Time,
        process: ProcessId,
        role: RoleIndex,
        is_ready: bool,
    ) -> Result<(), Violation> {
        if let Some(inbox) = self.processes[process.0 as usize]
            .app
            .inbox_of(&self.role(role))
        {
            // Round robin passes over a holder that is not ready.
            self.model.unsettle_until(self.healed_at);
            self.tell(now, process, |engine, now| {
                engine.set_ready(now, inbox, is_ready);
            });
        }
        self.carry_out(now, process)
    }

    pub(super) fn take_up(
        &mut self,
        now: Time,
        process: ProcessId,
        role: usize,
    ) -> Result<(), Violation> {
        let role = self.roles[role].clone();
        if self.scenario.workload.has_patterns() {
            return self.register(now, process, &role, Filter::new());
        }
        let slot = self.name(process).slot;
        let replay = self.scenario.workload.replay(slot);
        let entry = &mut self.processes[process.0 as usize];
        let held = entry.app.inbox_of(&role).is_some();
        let shown = entry.clock.at(now);
        match entry
            .engine
            .take_up_matching(shown, role.clone(), replay, Filter::new())
        {
            Ok(inbox) if !held => {
                entry.app.open_inbox(now, inbox, role.clone());
                entry.forget_destinations();
                self.took_up(now, process, inbox, &role, replay)?;
            }
            Err(TakeUpError::Held) if held => {}
            other => {
                return self.complain(now, process, format!("taking up {role:?} gave {other:?}"));
            }
        }
        self.carry_out(now, process)
    }

    /// Opens the reference model's inboxes for a role that a process has begun to receive.
    pub(super) fn took_up(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
        role: &RoleName,
        replay: u32,
    ) -> Result<(), Violation> {
        let Some(registration) = self.processes[process.0 as usize].registration(role) else {
            let what = format!("{role:?} was taken up without a registration");
            return self.complain(now, process, what);
        };
        let took_up = Observation::TookUp {
            inbox,
            role: role.clone(),
            registration,
        };
        self.observe(now, process, took_up)?;
        if replay > 0 {
            let messages = replay;
            self.observe(now, process, Observation::AsksForPast { inbox, messages })?;
        }
        self.open_scoped(now, process, inbox, role, replay)
    }

    fn drop_role(
        &mut self,
        now: Time,
        process: ProcessId,
        name: &str,
        refusal: Refusal,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let name = RoleName::address(name).ok();
        let Some(inbox) = name.and_then(|name| entry.app.inbox_of(&name)) else {
            return Ok(());
        };
        let is_subscription = entry.shared.subscriptions.contains_key(&inbox);
        if is_subscription {
            self.hand_back_calls(now, process, inbox)?;
        }
        let entry = &mut self.processes[process.0 as usize];
        let left = entry.app.close_inbox(inbox);
        sometimes!(self.reached, DroppedUntaken, if !left.is_empty());
        entry.forget_destinations();
        if is_subscription {
            entry.shared.subscriptions.remove(&inbox);
            entry.engine.unsubscribe(entry.clock.at(now), inbox, None);
        } else {
            entry.engine.drop_role(entry.clock.at(now), inbox);
        }
        if self.scenario.workload.has_patterns() {
            self.unregistered(now, process, inbox)?;
        } else {
            self.observe(now, process, Observation::Dropped { inbox })?;
            self.close_scoped(now, process, inbox)?;
        }
        self.carry_out(now, process)?;
        // Dropping an inbox refuses the requests in it.
        for to in left.into_iter().flat_map(|item| item.requests) {
            let answer = Err(refusal);
            self.reply(now, process, Answering { to, answer })?;
        }
        Ok(())
    }

    pub(super) fn take(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
    ) -> Result<(), Violation> {
        let app = &mut self.processes[process.0 as usize].app;
        let (taken, again) = app.take(now, inbox);
        if let Some(again) = again {
            self.schedule.put(again, Happening::Take { process, inbox });
        }
        for item in taken {
            if again.is_none() {
                self.model.set_unread(now, (process, item.seen_in), false);
            }
            if let Some((origin, flow)) = item.announces {
                self.read(
                    now,
                    process,
                    IncomingLarge {
                        inbox,
                        origin,
                        flow,
                    },
                );
            }
            if let Some((origin, flow, upto)) = item.upto {
                let position = Position {
                    seat: item.seen_in,
                    origin,
                    flow,
                    upto,
                };
                if self.scenario.workload.has_patterns() {
                    let shared = &mut self.processes[process.0 as usize].shared;
                    shared.inboxes.take(inbox, position);
                    self.report_taken(now, process)?;
                } else {
                    self.observe(now, process, position.consumed())?;
                }
            }
            for to in item.requests {
                let app = &mut self.processes[process.0 as usize].app;
                if let Some((at, number)) = app.think(now, to) {
                    self.schedule.put(at, Happening::Answer { process, number });
                }
            }
            if let Some(ticket) = item.ticket {
                self.input(now, process, Input::Consumed { ticket })?;
            }
        }
        Ok(())
    }

    pub(super) fn answer(
        &mut self,
        now: Time,
        process: ProcessId,
        number: u32,
    ) -> Result<(), Violation> {
        match self.processes[process.0 as usize].app.answer(number) {
            Some(answering) => self.reply(now, process, answering),
            None => Ok(()),
        }
    }

    pub(super) fn reply(
        &mut self,
        now: Time,
        process: ProcessId,
        Answering { to, answer }: Answering,
    ) -> Result<(), Violation> {
        let observation = Observation::Replies {
            to,
            answer: answer.clone(),
        };
        self.observe(now, process, observation)?;
        let answer = answer.map(|bytes| self.with_headers(bytes));
        // The caller may be gone, and that is all that an error tells an application.
        let _ = self.tell(now, process, |engine, now| engine.reply(now, to, answer));
        self.carry_out(now, process)
    }

    pub(super) fn retry(
        &mut self,
        now: Time,
        process: ProcessId,
        flow: FlowId,
    ) -> Result<(), Violation> {
        let app = &mut self.processes[process.0 as usize].app;
        if let Some(sender) = app.senders.get_mut(&flow) {
            sender.blocked = false;
        }
        loop {
            let app = &mut self.processes[process.0 as usize].app;
            let Some(sender) = app.senders.get_mut(&flow) else {
                return Ok(());
            };
            if sender.blocked {
                return Ok(());
            }
            let Some(batch) = sender.waiting.pop_front() else {
                return Ok(());
            };
            self.send(now, process, flow, batch)?;
        }
    }

    pub(super) fn flow(
        &mut self,
        now: Time,
        process: ProcessId,
        role: RoleIndex,
        mode: Mode,
        slow: SlowMembers,
    ) -> Result<FlowId, Violation> {
        let role = self.role(role);
        let entry = &mut self.processes[process.0 as usize];
        let key = (role.clone(), mode, slow);
        if let Some(&flow) = entry.app.flows.get(&key) {
            return Ok(flow);
        }
        let shown = entry.clock.at(now);
        match entry.engine.open_flow(shown, role.clone(), mode, slow) {
            Ok(flow) => {
                let sender = Sender {
                    role,
                    mode,
                    slow,
                    waiting: Default::default(),
                    evicted: Vec::new(),
                    blocked: false,
                };
                entry.app.flows.insert(key, flow);
                entry.app.senders.insert(flow, sender);
                match slow {
                    SlowMembers::WaitUnlessStuck | SlowMembers::Wait => {}
                    SlowMembers::Evict { after } => {
                        self.observe(now, process, Observation::Evicts { flow, after })?;
                    }
                    SlowMembers::KeepLast => {
                        self.observe(now, process, Observation::KeepsLast { flow })?;
                    }
                }
                self.carry_out(now, process)?;
                Ok(flow)
            }
            Err(why) => {
                let what = format!("a flow to {role:?} was refused: {why}");
                Err(self.violation(now, process, Broken::Command { what }))
            }
        }
    }

    fn send(
        &mut self,
        now: Time,
        process: ProcessId,
        flow: FlowId,
        batch: Batch,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let holders = entry.destinations_of(flow);
        match entry
            .engine
            .multicast(entry.clock.at(now), flow, batch.clone())
        {
            Ok(accepted) => {
                let sending = self.sending(process, flow, &accepted, holders, batch);
                self.observe(now, process, Observation::Sent(sending))?;
            }
            Err(MulticastError::Full) if entry.app.senders[&flow].slow == SlowMembers::KeepLast => {
                let what = "a flow that keeps the last of each key has to wait".to_string();
                return self.complain(now, process, what);
            }
            Err(MulticastError::Full) => {
                self.statistics.refused_full += 1;
                self.reached.note_refused(flow);
                let sender = entry
                    .app
                    .senders
                    .get_mut(&flow)
                    .expect("it was just looked up");
                sender.blocked = true;
                sender.waiting.push_front(batch);
                self.observe(now, process, Observation::Refused { flow })?;
            }
            Err(MulticastError::TooFewHolders {
                holders: seen,
                wanted,
            }) if seen == holders.len() && seen < wanted => {
                sometimes!(self.reached, TooFewHolders);
            }
            Err(MulticastError::Leaving) if entry.leaving => {}
            Err(why) => return self.complain(now, process, format!("a multicast: {why}")),
        }
        self.carry_out(now, process)
    }

    fn gather(
        &mut self,
        now: Time,
        process: ProcessId,
        flow: FlowId,
        payload: Bytes,
        deadline: Time,
    ) -> Result<(), Violation> {
        let payload = self.with_headers(payload);
        let entry = &mut self.processes[process.0 as usize];
        let role = entry.app.senders[&flow].role.clone();
        let holders = entry.destinations(&role);
        let nodes = holders.iter().map(|holder| holder.node);
        let asked = Vec::from_iter(nodes.filter(|&node| entry.sees_as_holder(node, &role)));
        match entry
            .engine
            .request_all(entry.clock.at(now), flow, payload.clone(), deadline, false)
        {
            Ok((call, accepted)) => {
                entry.app.calls.push_back(call);
                let to = Callee::All(asked);
                let batch = Batch::single(payload.bytes, Some(call)).with_headers(payload.headers);
                let sending = self.sending(process, flow, &accepted, holders, batch);
                self.statistics.calls += 1;
                let calling = Calling { call, to, deadline };
                self.observe(now, process, Observation::Calls(calling))?;
                self.observe(now, process, Observation::Sent(sending))?;
            }
            Err(MulticastError::Full | MulticastError::TooManyCalls { .. }) => {}
            Err(MulticastError::NoHolder) if asked.is_empty() => {}
            Err(MulticastError::TooFewHolders { wanted, .. }) if holders.len() < wanted => {}
            Err(MulticastError::Leaving) if entry.leaving => {}
            Err(why) => return self.complain(now, process, format!("a gather: {why}")),
        }
        self.carry_out(now, process)
    }

    pub(super) fn sending(
        &mut self,
        process: ProcessId,
        flow: FlowId,
        accepted: &Accepted,
        holders: std::sync::Arc<[crate::check::Holder]>,
        batch: Batch,
    ) -> Sending {
        self.statistics.messages += u64::from(batch.count());
        let sender = &self.processes[process.0 as usize].app.senders[&flow];
        Sending {
            flow,
            role: sender.role.clone(),
            mode: sender.mode,
            first: accepted.first,
            last: accepted.last,
            members: accepted.members,
            holders,
            batch,
        }
    }

    /// Makes a call, and leaves the engine's outputs to the caller.
    fn call(&mut self, now: Time, process: ProcessId, call: NewCall) -> Result<(), Violation> {
        let NewCall {
            target,
            request,
            options,
            payload,
            deadline,
        } = call;
        let kind = if request {
            CallKind::Request
        } else {
            CallKind::OneWay
        };
        let to = Callee::One {
            target: target.clone(),
            kind,
            payload: payload.clone(),
        };
        let payload = self.with_headers(payload);
        let entry = &mut self.processes[process.0 as usize];
        match entry.engine.call(
            entry.clock.at(now),
            options,
            target.clone(),
            kind,
            payload,
            deadline,
        ) {
            Ok(call) => {
                entry.app.calls.push_back(call);
                self.statistics.calls += 1;
                let calling = Calling { call, to, deadline };
                self.observe(now, process, Observation::Calls(calling))?;
                if options.is_urgent {
                    self.state.on_urgent(process, call);
                }
                let is_tied = matches!(target, Target::Any(_, Pick::Sticky(_)) | Target::Node(..));
                if options.is_idempotent && !is_tied {
                    self.model.allow_copies(process, call);
                    self.state.on_idempotent(process, call);
                }
            }
            Err(CallError::NoHolder) => {
                sometimes!(self.reached, NoHolder);
                if let Target::Any(role, _) = &target
                    && !entry.engine.callable(role).is_empty()
                {
                    let what = format!("a call to {role:?} found no holder, but holders are seen");
                    return self.complain(now, process, what);
                }
            }
            Err(CallError::TooManyCalls { .. }) => sometimes!(self.reached, TooManyCalls),
            Err(CallError::Full) => {}
            Err(CallError::Leaving) if entry.leaving => {}
            Err(why) => return self.complain(now, process, format!("a call: {why}")),
        }
        Ok(())
    }

    fn cancel(&mut self, now: Time, process: ProcessId) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let Some(call) = entry.app.calls.pop_front() else {
            return Ok(());
        };
        self.observe(now, process, Observation::Cancels { call })?;
        self.tell(now, process, |engine, now| engine.cancel(now, call));
        self.carry_out(now, process)
    }

    fn target(&self, to: Slot, role: RoleIndex) -> Option<Target> {
        let process = self.places[usize::from(to)].current?;
        Some(Target::Node(
            self.processes[process.0 as usize].node,
            self.role(role),
        ))
    }

    pub(super) fn role(&self, role: RoleIndex) -> RoleName {
        self.roles[usize::from(role)].clone()
    }

    pub(super) fn complain(
        &self,
        now: Time,
        process: ProcessId,
        what: String,
    ) -> Result<(), Violation> {
        Err(self.violation(now, process, Broken::Command { what }))
    }
}

fn pick(choice: Choice) -> Pick {
    match choice {
        Choice::RoundRobin => Pick::RoundRobin,
        Choice::LeastOutstanding => Pick::LeastOutstanding,
        Choice::Sticky(key) => Pick::Sticky(Bytes::copy_from_slice(&[key])),
    }
}
