//! Runs in which flows end and names come and go, and the promises that only such runs can break.
//!
//! - **Order across flows**: no message of a closed flow follows one of its successor.
//! - **Subscribe, then act**: a node that gets a message from its sender knows the sender's roles as they were when it sent.
//! - **Leftovers**: at rest, a node's tables have what those of a node that has just joined would have, and the flows that are open.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::{Record, RoleName, Time};
use rolecast_protocol::{
    CallId, Dissemination, Engine, FlowId, InboxId, Mode, Order, Origin, Seq, SlowMembers,
};

use super::World;
use crate::check::{Broken, Observation, ProcessId, Receiving, Violation};
use crate::world::process::Process;

/// What the checks remember of a run.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// How many names were taken up.
    names: u64,
    /// The flows of each process, numbered in the order in which they were first used.
    flows: BTreeMap<(ProcessId, FlowId), usize>,
    /// The latest flow that each inbox has had of a channel.
    latest: BTreeMap<(ProcessId, InboxId, Channel), FlowId>,
    /// The version of the sender's record at each call, and at each batch by its last message.
    calls: BTreeMap<(ProcessId, CallId), u64>,
    batches: BTreeMap<(ProcessId, FlowId, Seq), u64>,
}

/// What the flows that succeed each other have in common.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Channel {
    origin: Origin,
    role: RoleName,
    mode: Mode,
    slow: SlowMembers,
}

impl World<'_> {
    /// Takes up at least one further name, and drops the oldest ones.
    pub(super) fn turn_names_over(
        &mut self,
        now: Time,
        process: ProcessId,
    ) -> Result<(), Violation> {
        let turnover = self.scenario.workload.turnover;
        let held = turnover.map_or(0, |turnover| usize::from(turnover.names_held));
        if held == 0 {
            return Ok(());
        }
        let entry = &mut self.processes[process.0 as usize];
        let shown = entry.clock.at(now);
        while entry.short_lived.len() <= held {
            self.succession.names += 1;
            let number = self.succession.names;
            let is_pattern = self.scenario.workload.has_patterns() && number.is_multiple_of(4);
            let star = if is_pattern { "*" } else { "" };
            entry.shared.fans_out |= is_pattern;
            let name = RoleName::address(&format!("visitor:{number:060}{star}"));
            self.model.note_record_change(NAME_BYTES);
            match entry.engine.take_up(shown, name.expect("it is valid")) {
                Ok(inbox) => entry.short_lived.push_back(inbox),
                Err(why) => return self.complain(now, process, format!("a further name: {why}")),
            }
        }
        let oldest = entry.short_lived.pop_front().expect("one was just added");
        entry.engine.drop_role(shown, oldest);
        self.carry_out(now, process)
    }

    /// Closes the flows for which the application has nothing waiting.
    pub(super) fn close_idle_flows(
        &mut self,
        now: Time,
        process: ProcessId,
    ) -> Result<(), Violation> {
        let Some(turnover) = self.scenario.workload.turnover else {
            return Ok(());
        };
        let Process {
            engine, app, clock, ..
        } = &mut self.processes[process.0 as usize];
        engine.close_idle_flows(clock.at(now), turnover.flows_kept.into(), |flow| {
            let sender = &app.senders[&flow];
            let is_idle = sender.waiting.is_empty() && !sender.blocked;
            app.flows.retain(|_, open| *open != flow || !is_idle);
            is_idle
        });
        self.carry_out(now, process)
    }

    pub(super) fn check_succession(
        &mut self,
        process: ProcessId,
        observation: &Observation,
    ) -> Result<(), Broken> {
        let version = self.processes[process.0 as usize].engine.record().version;
        let succession = &mut self.succession;
        match observation {
            Observation::Calls(calling) => {
                succession.calls.insert((process, calling.call), version);
            }
            Observation::Sent(sending) if !sending.flow.is_large() => {
                let number = succession.flows.len();
                succession
                    .flows
                    .entry((process, sending.flow))
                    .or_insert(number);
                succession
                    .batches
                    .insert((process, sending.flow, sending.last), version);
            }
            Observation::Called(called) => {
                let origin = called.from.origin;
                let sender = self.sender_of(origin).map(|sender| sender.id);
                let sent = sender.and_then(|id| self.succession.calls.get(&(id, called.from.call)));
                return self.check_known(process, origin, sent.copied());
            }
            Observation::Delivered(receiving) if !receiving.flow.is_large() => {
                return self.check_delivery(process, receiving);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_delivery(&mut self, process: ProcessId, receiving: &Receiving) -> Result<(), Broken> {
        let Receiving {
            inbox,
            origin,
            flow,
            ..
        } = *receiving;
        let Some(sender) = self.sender_of(origin) else {
            return Ok(());
        };
        let Some(sending) = sender.app.senders.get(&flow) else {
            return Ok(());
        };
        let name = sender.name;
        let sender = sender.id;
        let mode = sending.mode;
        let channel = Channel {
            origin,
            role: sending.role.clone(),
            mode,
            slow: sending.slow,
        };
        let Succession { flows, latest, .. } = &mut self.succession;
        let later = latest.entry((process, inbox, channel)).or_insert(flow);
        if flows.get(&(sender, flow)) >= flows.get(&(sender, *later)) {
            *later = flow;
        } else if mode.order != Order::Unordered {
            return Err(Broken::Overtaken {
                sender: name,
                closed: flow.0,
                later: later.0,
            });
        }
        // With any other dissemination, the message may have come from a third node.
        if mode.dissemination != Dissemination::BestEffort {
            return Ok(());
        }
        let batches = (sender, flow, receiving.first)..(sender, flow, Seq(u64::MAX));
        let sent = self.succession.batches.range(batches).next();
        self.check_known(process, origin, sent.map(|(_, &version)| version))
    }

    /// Checks that a process knows this version of a member's record.
    fn check_known(
        &self,
        process: ProcessId,
        origin: Origin,
        sent: Option<u64>,
    ) -> Result<(), Broken> {
        let member = self.processes[process.0 as usize].engine.other(origin.node);
        let record = member.map(|member| &member.record);
        let known = record.filter(|record| record.identity.epoch == origin.epoch);
        match (self.sender_of(origin), sent, known) {
            (Some(sender), Some(sent), Some(record)) if record.version < sent => {
                Err(Broken::Unaware {
                    sender: sender.name,
                    sent,
                    known: record.version,
                })
            }
            _ => Ok(()),
        }
    }

    /// A node whose tables have something that nobody needs, or lack something.
    pub(super) fn leftovers(&self, now: Time) -> Option<Violation> {
        let turnover = self.scenario.workload.turnover?;
        if self.scenario.core.is_some() {
            return None;
        }
        let late_s = now.since(self.healed_at).as_secs();
        self.running().find_map(|process| {
            let engine = &self.processes[process.0 as usize].engine;
            let what = self
                .stale_registration(engine)
                .or_else(|| self.stale_flow(engine))
                .or_else(|| {
                    // After a fault, a flow stays open for a member that may return.
                    let open = engine.flows_sent().count();
                    let are_many = open > turnover.flows_kept.into();
                    (are_many && self.faults.is_empty()).then(|| format!("keeps {open} flows open"))
                })?;
            Some(self.violation(now, process, Broken::Leftover { late_s, what }))
        })
    }

    /// Compares a node's tables with the members' own records, which are all that a node gets when it joins.
    fn stale_registration(&self, engine: &Engine) -> Option<String> {
        let own_record = |process: ProcessId| self.processes[process.0 as usize].engine.record();
        let records: Vec<&Record> = self.running().map(own_record).collect();
        let mut fresh = BTreeSet::new();
        for &record in &records {
            let node = record.identity.id;
            let copy = engine.other(node).map(|member| &member.record);
            if copy.is_some_and(|copy| copy != record) {
                return Some(format!(
                    "has another record of {node} than that node itself"
                ));
            }
            fresh.extend(record.roles.keys().map(|role| (role, node)));
        }
        let known = engine.all_registrations();
        let known = BTreeSet::from_iter(known.map(|(role, holder)| (role, holder.node)));
        let &(role, node) = known.symmetric_difference(&fresh).next()?;
        Some(format!("is wrong about whether {node} holds {role:?}"))
    }

    /// A flow that a live origin has closed.
    fn stale_flow(&self, engine: &Engine) -> Option<String> {
        let (origin, flow) = engine.flows_known().find(|&(origin, flow)| {
            self.running().any(|process| {
                let sender = &self.processes[process.0 as usize];
                (sender.node, sender.epoch) == (origin.node, origin.epoch)
                    && sender.engine.flows_sent().all(|open| open != flow)
            })
        })?;
        Some(format!("still knows {}'s flow {}", origin.node, flow.0))
    }
}

/// What a short-lived name adds to a session when it is taken up and when it is dropped.
const NAME_BYTES: usize = 2 * 80;
