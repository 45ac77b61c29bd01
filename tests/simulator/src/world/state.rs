//! Checks of the state on which the promises rest, across all engines of a run.
//!
//! The reference model notices a mistake only if bad luck follows it, such as a crash at the right moment.
//! These checks look into the engines, and compare what each believes with what is true of its peers.
//! `flows`, `sessions`, `members` and `calls` have the rules, and `findings` limits how long work may stay pending.

mod calls;
mod findings;
mod flows;
mod members;
mod sessions;

use std::collections::BTreeMap;

use rolecast_membership::{Epoch, Event as MembershipEvent, NodeId, Time};
use rolecast_protocol::snapshot::Snapshot;
use rolecast_protocol::{CallId, Event, Origin, Reach};

use super::World;
use super::process::{Process, State};
use crate::check::{Observation, ProcessId, Violation};
use crate::scenario::Scenario;
use crate::scenario::plan::{Fault, Slot};
use findings::Findings;

#[derive(Debug, Default)]
pub(super) struct StateChecks {
    rules: Rules,
    ended: Ended,
    /// The step after which the engines are compared next.
    due_at_step: u64,
    checks_every_event: bool,
}

#[derive(Debug, Default)]
struct Rules {
    findings: Findings,
    flows: flows::Flows,
    members: members::Members,
    calls: calls::Calls,
}

/// The latest incarnation of each peer that each process has ever considered ended.
type Ended = BTreeMap<(ProcessId, NodeId), Epoch>;

/// The truth at one instant.
struct Mesh<'a> {
    now: Time,
    scenario: &'a Scenario,
    faults: &'a [Fault],
    processes: &'a [Process],
    ended: &'a Ended,
    /// One for each process while the engines are compared, and otherwise empty.
    snapshots: &'a [Snapshot],
}

impl StateChecks {
    pub(super) fn of(scenario: &Scenario) -> Self {
        let network = &scenario.network;
        let mut checks = StateChecks::default();
        let one_way_us = network.latency_us.1 + network.jitter_us + network.written_us;
        checks.rules.findings.is_disturbed_for_good = one_way_us > ONE_WAY_US_MAX;
        checks.checks_every_event =
            scenario.family == "dense" && scenario.seed.is_multiple_of(EVERY_EVENT_SEEDS);
        checks
    }

    /// The first rule that was broken.
    pub(super) fn violation(&self) -> Option<Violation> {
        self.rules.findings.first.clone()
    }

    pub(super) fn on_fault(&mut self, fault: &Fault) {
        self.rules.findings.on_fault(fault);
    }

    pub(super) fn on_announce(&mut self, process: ProcessId, version: u64) {
        self.rules.members.announcing.insert(process, version);
    }

    pub(super) fn on_urgent(&mut self, process: ProcessId, call: CallId) {
        self.rules.calls.exempt_from_order(process, call);
    }

    pub(super) fn on_idempotent(&mut self, process: ProcessId, call: CallId) {
        self.rules.calls.idempotent.insert((process, call));
    }

    /// Has the engines compared after the present event, because the state of some mechanism has changed.
    pub(super) fn on_moment(&mut self) {
        self.due_at_step = 0;
    }

    fn on_ended(&mut self, by: ProcessId, node: NodeId, epoch: Epoch) {
        let latest = self.ended.entry((by, node)).or_default();
        *latest = epoch.max(*latest);
    }
}

impl World<'_> {
    pub(super) fn note_for_state(
        &mut self,
        now: Time,
        process: ProcessId,
        observation: &Observation,
    ) {
        if !self.checks_state() || matches!(observation, Observation::AtRest) {
            return;
        }
        if let Observation::Told(Event::Membership(event)) = observation
            && let MembershipEvent::Down(identity) = **event
        {
            self.state.on_ended(process, identity.id, identity.epoch);
        }
        let (mesh, rules) = self.mesh(now, &[]);
        let process = mesh.process(process);
        rules.flows.observe(&mesh, process, observation);
        rules
            .members
            .observe(&mesh, process, observation, &mut rules.findings);
        rules
            .calls
            .observe(&mesh, process, observation, &mut rules.findings);
    }

    /// Checks the records of an engine whose outputs are drained.
    pub(super) fn check_records(&mut self, now: Time, process: ProcessId) {
        if self.checks_state() {
            let (mesh, rules) = self.mesh(now, &[]);
            rules
                .members
                .check_records(&mesh, mesh.process(process), &mut rules.findings);
        }
    }

    pub(super) fn check_state_if_due(&mut self, now: Time) {
        if self.steps >= self.state.due_at_step && self.checks_state() {
            self.compare_engines(now);
        }
    }

    /// Whether the run has to go on, to see some work either done or overdue.
    pub(super) fn has_pending_work(&mut self, now: Time) -> bool {
        if !self.checks_state() {
            return false;
        }
        self.compare_engines(now);
        self.state.rules.findings.has_pending_work()
    }

    fn checks_state(&self) -> bool {
        self.scenario.nodes <= NODES_MAX && self.state.rules.findings.first.is_none()
    }

    fn compare_engines(&mut self, now: Time) {
        let mut snapshots = Vec::new();
        let mut entries = 0;
        for process in &self.processes {
            let snapshot = if process.state == State::Ended {
                Snapshot::default()
            } else {
                process.engine.snapshot()
            };
            for peer in &snapshot.ended {
                self.state.on_ended(process.id, peer.node, peer.epoch);
            }
            entries += 1 + snapshot.sent.len() + snapshot.received.len() + snapshot.sessions.len();
            snapshots.push(snapshot);
        }
        if !self.state.checks_every_event {
            self.state.due_at_step = self.steps + STEPS_PER_ENTRY * entries as u64;
        }
        let (mesh, rules) = self.mesh(now, &snapshots);
        let findings = &mut rules.findings;
        for process in mesh.live() {
            for rule in &mesh.snapshot(process).audit.broken {
                findings.fail(process, rule, String::new());
            }
            sessions::compare(&mesh, process, findings);
        }
        rules.flows.compare(&mesh, findings);
        rules.members.compare(&mesh, findings);
        findings.end_comparison();
    }

    fn mesh<'a>(&'a mut self, now: Time, snapshots: &'a [Snapshot]) -> (Mesh<'a>, &'a mut Rules) {
        self.state.rules.findings.now = now;
        let mesh = Mesh {
            now,
            scenario: self.scenario,
            faults: &self.faults,
            processes: &self.processes,
            ended: &self.state.ended,
            snapshots,
        };
        (mesh, &mut self.state.rules)
    }
}

impl<'a> Mesh<'a> {
    fn process(&self, id: ProcessId) -> &'a Process {
        &self.processes[id.0 as usize]
    }

    fn snapshot(&self, process: &Process) -> &'a Snapshot {
        &self.snapshots[process.id.0 as usize]
    }

    /// The processes that run or are paused.
    fn live(&self) -> impl Iterator<Item = &'a Process> {
        self.processes
            .iter()
            .filter(|process| process.state != State::Ended)
    }

    /// The live process that is in this incarnation.
    fn find(&self, node: NodeId, epoch: Epoch) -> Option<&'a Process> {
        self.live()
            .find(|process| process.epoch == epoch && process.node == node)
    }

    /// Whether `by` has ever considered the present incarnation of `peer` ended.
    fn has_given_up(&self, by: &Process, peer: &Process) -> bool {
        self.ended
            .get(&(by.id, peer.node))
            .is_some_and(|epoch| *epoch >= peer.epoch)
    }

    /// Whether each of two processes lists the other as a member, and has a link to it or can reopen one.
    fn are_linked(&self, one: &Process, other: &Process) -> bool {
        let reaches = |from: &Process, to: &Process| {
            from.knows(to)
                && match from.engine.reach(to.node) {
                    Reach::Direct(_) | Reach::IdleClosed => true,
                    Reach::Daemon(_) => self.faults.is_empty(),
                    _ => false,
                }
        };
        reaches(one, other) && reaches(other, one)
    }
}

impl Process {
    fn origin(&self) -> Origin {
        Origin {
            node: self.node,
            epoch: self.epoch,
        }
    }

    /// Whether the present incarnation of a peer is a member here.
    fn knows(&self, peer: &Process) -> bool {
        self.version_of(peer).is_some()
    }

    /// The version in which this process has the record of a peer's present incarnation.
    fn version_of(&self, peer: &Process) -> Option<u64> {
        let record = &self.engine.other(peer.node)?.record;
        (record.identity.epoch == peer.epoch).then_some(record.version)
    }
}

/// Larger meshes are run for their figures.
const NODES_MAX: Slot = 12;
/// The slowest network that a seed draws. On a slower one, work has no deadlines.
const ONE_WAY_US_MAX: u64 = 100_000;
/// The more flows and sessions there are, the less often they are compared, so that the comparison takes a fixed share of a run.
const STEPS_PER_ENTRY: u64 = 3;
/// In one of so many dense runs, the engines are compared after every event.
const EVERY_EVENT_SEEDS: u64 = 64;
