//! Every copy of a record is true, news spreads in time, and no node is declared down without a cause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{
    Epoch, Event as MembershipEvent, Identity, Liveness, NodeId, Profile, Record, Time,
};
use rolecast_protocol::{Event, InboxId};

use super::Mesh;
use super::findings::{Deadline, Findings};
use crate::check::inboxes::matches;
use crate::check::{Observation, ProcessId, Sending};
use crate::scenario::plan::{Breakage, CutShape, Fault, Manner};
use crate::world::process::{Process, State};

#[derive(Debug, Default)]
pub(super) struct Members {
    /// The records that each process has published, oldest first.
    published: Vec<Vec<Record>>,
    /// The members of which the present step has reported a change.
    changed: Vec<NodeId>,
    /// The epoch and the version of each member, as last reported to each process.
    stamps: BTreeMap<(ProcessId, NodeId), (Epoch, u64)>,
    /// The incarnation of each node that each process has seen leave.
    left: BTreeMap<(ProcessId, NodeId), Epoch>,
    /// The version that each process waits to have announced.
    pub(super) announcing: BTreeMap<ProcessId, u64>,
    /// For each inbox, the senders that have left it out and not told it.
    passed_over: BTreeMap<(ProcessId, InboxId), BTreeSet<ProcessId>>,
}

impl Members {
    pub(super) fn observe(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        observation: &Observation,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Started { .. } => self.published.push(Vec::new()),
            Observation::Renewed { .. } => {
                self.changed.push(process.node);
                check_cause(mesh, process, process, findings);
                check_side(mesh, process, findings);
            }
            Observation::Sent(sending) => self.note_passed_over(mesh, process, sending),
            Observation::Told(Event::PassedOver { inbox, origin, .. }) => {
                if let Some(senders) = self.passed_over.get_mut(&(process.id, *inbox)) {
                    senders.retain(|sender| mesh.process(*sender).node != origin.node);
                }
            }
            Observation::Told(Event::Announced(version)) => {
                self.on_announced(mesh, process, *version, findings);
            }
            Observation::Told(Event::Membership(event)) => {
                self.on_event(mesh, process, event, findings);
            }
            _ => {}
        }
    }

    fn on_event(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        event: &MembershipEvent,
        findings: &mut Findings,
    ) {
        let id = match event {
            MembershipEvent::Joined(after) | MembershipEvent::Replaced { after, .. } => {
                let Identity { id, epoch, .. } = after.identity;
                if self.left.get(&(process.id, id)) >= Some(&epoch) {
                    findings.fail(
                        process,
                        "an incarnation that has left stays away",
                        id.to_string(),
                    );
                }
                id
            }
            MembershipEvent::Updated(update) => update.identity.id,
            MembershipEvent::Left(identity) => {
                self.left.insert((process.id, identity.id), identity.epoch);
                identity.id
            }
            MembershipEvent::Down(identity) => {
                if let Some(peer) = mesh.find(identity.id, identity.epoch) {
                    check_cause(mesh, process, peer, findings);
                } else if matches!(
                    only_fault(mesh),
                    Some(Breakage::Leave { restart: None, .. })
                ) {
                    findings.fail(
                        process,
                        "a node that leaves is not reported as failed",
                        identity.id.to_string(),
                    );
                }
                identity.id
            }
            _ => return,
        };
        self.changed.push(id);
    }

    fn on_announced(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        version: u64,
        findings: &mut Findings,
    ) {
        self.announcing
            .retain(|by, wanted| *by != process.id || *wanted > version);
        for peer in mesh
            .live()
            .filter(|peer| process.knows(peer) && !mesh.has_given_up(peer, process))
        {
            // The member may have come later in the same step.
            let is_awaited = self
                .stamps
                .get(&(process.id, peer.node))
                .is_some_and(|(epoch, _)| *epoch == peer.epoch);
            if is_awaited
                && peer
                    .version_of(process)
                    .is_some_and(|known| known < version)
            {
                findings.fail(
                    process,
                    "every member has an announced record",
                    format!("{} lacks version {version}", peer.name),
                );
            }
        }
    }

    /// Notes the inboxes that a multicast leaves out, because its sender has declared their nodes down.
    fn note_passed_over(&mut self, mesh: &Mesh<'_>, sender: &Process, sending: &Sending) {
        let is_absent = |peer: &&Process| {
            mesh.has_given_up(sender, peer)
                && sender.declared_down.contains(&peer.node)
                && sender.engine.other(peer.node).is_none()
        };
        for peer in mesh.live().filter(is_absent) {
            // The report says how long ago the message was sent, by the sender's clock.
            let skews_clock = |fault: &Fault| {
                matches!(fault.what, Breakage::Drift { .. } | Breakage::Jump { .. })
            };
            let is_plain = !sending.flow.is_large()
                && sending
                    .batch
                    .clone()
                    .into_messages()
                    .all(|message| message.call.is_none());
            if !is_plain || sending.role.is_narrowed() || mesh.faults.iter().any(skews_clock) {
                continue;
            }
            for (&id, inbox) in &peer.app.inboxes {
                if matches(&inbox.role, &sending.role) && inbox.opened_at + KNOWN_AFTER < mesh.now {
                    let senders = self.passed_over.entry((peer.id, id)).or_default();
                    senders.insert(sender.id);
                }
            }
        }
    }

    /// Notes the record of a process, and checks the copies that have changed in this step.
    pub(super) fn check_records(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        findings: &mut Findings,
    ) {
        let own = process.engine.record();
        let published = &mut self.published[process.id.0 as usize];
        if published
            .last()
            .is_none_or(|last| last.version != own.version)
        {
            published.push(own.clone());
        }
        while let Some(node) = self.changed.pop() {
            let copy = process.engine.other(node).map(|member| &member.record);
            check_holders(
                process,
                node,
                copy.or((node == process.node).then_some(own)),
                findings,
            );
            let Some(copy) = copy else {
                self.stamps.remove(&(process.id, node));
                continue;
            };
            let stamp = (copy.identity.epoch, copy.version);
            if self.stamps.insert((process.id, node), stamp) > Some(stamp) {
                findings.fail(
                    process,
                    "a record is never replaced by an older one",
                    node.to_string(),
                );
            }
            let owners = mesh.processes.iter().filter(|owner| owner.node == node);
            let mut originals = owners.flat_map(|owner| &self.published[owner.id.0 as usize]);
            let original =
                originals.rfind(|original| (original.identity.epoch, original.version) == stamp);
            if original.is_some_and(|original| original != copy) {
                findings.fail(
                    process,
                    "a copy of a record equals the original",
                    format!("version {} of {node}", copy.version),
                );
            }
        }
    }

    pub(super) fn compare(&self, mesh: &Mesh<'_>, findings: &mut Findings) {
        for process in mesh.live() {
            let mut reaches_all = true;
            for member in process.engine.others() {
                let Identity { id, epoch, .. } = member.record.identity;
                let mut owners = mesh.processes.iter();
                let Some(peer) = owners.rfind(|peer| peer.node == id && peer.first_epoch <= epoch)
                else {
                    continue;
                };
                if peer.state == State::Ended {
                    // Each node probes the peer within two rounds, unless other faults have slowed it down.
                    let is_alone = matches!(only_fault(mesh), Some(Breakage::Crash { .. }));
                    let periods = if is_alone {
                        2 * u32::from(mesh.scenario.nodes) + 10
                    } else {
                        100
                    };
                    findings.expect(
                        in_probes(mesh, END_IS_NOTICED, periods),
                        process,
                        peer,
                        (epoch.0, 0),
                    );
                }
                if peer.state == State::Ended || !mesh.are_linked(process, peer) {
                    reaches_all = false;
                    continue;
                }
                let position = (epoch.0, member.record.version);
                if member.record.version < peer.engine.record().version {
                    findings.expect(in_probes(mesh, RECORD_SPREADS, 30), process, peer, position);
                }
                if member.liveness == Liveness::Suspect {
                    findings.expect(
                        in_probes(mesh, SUSPECT_REFUTES, 30),
                        process,
                        peer,
                        position,
                    );
                }
            }
            if let Some(&version) = self.announcing.get(&process.id).filter(|_| reaches_all) {
                findings.expect(ANNOUNCEMENT_ENDS, process, process, (version, 0));
            }
        }
        for (&(holder, inbox), senders) in &self.passed_over {
            let holder = mesh.process(holder);
            for sender in mesh.live().filter(|sender| senders.contains(&sender.id)) {
                let is_open =
                    holder.state != State::Ended && holder.app.inboxes.contains_key(&inbox);
                if is_open && mesh.are_linked(holder, sender) {
                    findings.expect(LOSS_IS_REPORTED, holder, sender, (inbox.0, 0));
                }
            }
        }
    }
}

/// Checks that the table of holders has exactly the registrations in a node's record.
fn check_holders(
    process: &Process,
    node: NodeId,
    record: Option<&Record>,
    findings: &mut Findings,
) {
    let mut count = 0;
    let mut agree = true;
    for (role, holder) in process
        .engine
        .all_registrations()
        .filter(|(_, holder)| holder.node == node)
    {
        count += 1;
        agree &= record.is_some_and(|record| {
            record.identity.epoch == holder.epoch
                && record.roles.get(role) == Some(&holder.registration)
        });
    }
    if !agree || count != record.map_or(0, |record| record.roles.len()) {
        findings.fail(
            process,
            "the table of holders matches the records",
            node.to_string(),
        );
    }
}

/// Checks that some fault can have silenced a live node for long enough to be declared down.
fn check_cause(mesh: &Mesh<'_>, process: &Process, victim: &Process, findings: &mut Findings) {
    if let Some(Breakage::Cut {
        shape: CutShape::Partial | CutShape::OneWay,
        manner: Manner::Drop,
        spans,
    }) = only_fault(mesh)
        && let [span] = &spans[..]
        && span.edges.len() <= 2
        && mesh.live().count() > 3
    {
        findings.fail(
            process,
            "one dead link gets no node declared down",
            victim.name.to_string(),
        );
    }
    let mut silenced = Duration::ZERO;
    for fault in mesh
        .faults
        .iter()
        .filter(|fault| fault.at_us <= mesh.now.as_micros())
    {
        let until = fault.healed_at().map_or(mesh.now, |at| at.min(mesh.now));
        match fault.what {
            // A node that depends on a daemon shares its faults.
            _ if !mesh.scenario.attached.is_empty() => return,
            Breakage::Pause { node, .. } if node != victim.name.slot => {}
            Breakage::Pause { .. }
            | Breakage::Cut {
                manner: Manner::Drop,
                ..
            } => silenced += until.since(Time::from_micros(fault.at_us)),
            Breakage::Crash { .. }
            | Breakage::Leave { .. }
            | Breakage::Join { .. }
            | Breakage::Drift { .. }
            | Breakage::Reset { .. } => {}
            _ => return,
        }
    }
    if silenced < 2 * probe_period(mesh) {
        findings.fail(
            process,
            "a live node is declared down only after a long silence",
            format!("{} was silent for {silenced:?} at most", victim.name),
        );
    }
}

/// Checks that a node which renews its epoch after a long partition was not on the side with more machines, or else more nodes.
fn check_side(mesh: &Mesh<'_>, process: &Process, findings: &mut Findings) {
    let Some(Breakage::Cut {
        shape: CutShape::Complete | CutShape::Isolate,
        manner: Manner::Drop,
        spans,
    }) = only_fault(mesh)
    else {
        return;
    };
    let [span] = &spans[..] else { return };
    let is_across = |peer: &&Process| span.edges.contains(&(process.name.slot, peer.name.slot));
    let (across, beside): (Vec<_>, Vec<_>) = mesh.live().partition(is_across);
    let weight = |side: &[&Process]| {
        let machines = BTreeSet::from_iter(side.iter().map(|peer| peer.addr.ip()));
        (machines.len(), side.len())
    };
    if weight(&across) < weight(&beside)
        && Duration::from_micros(span.for_us) >= 60 * probe_period(mesh)
    {
        findings.fail(
            process,
            "the side of a partition with more machines keeps its epochs",
            String::new(),
        );
    }
}

/// The run's fault, if it has just one, which hit a mesh with links between all nodes.
fn only_fault<'a>(mesh: &Mesh<'a>) -> Option<&'a Breakage> {
    let scenario = mesh.scenario;
    let [fault] = mesh.faults else { return None };
    let has_formed = scenario
        .starts_us
        .iter()
        .flatten()
        .all(|start_us| start_us + 2_000_000 < fault.at_us);
    (has_formed && scenario.attached.is_empty() && scenario.limits.links_max == usize::MAX)
        .then_some(&fault.what)
}

/// The documented period of the scenario's profile.
fn probe_period(mesh: &Mesh<'_>) -> Duration {
    Duration::from_millis(match mesh.scenario.profile {
        Profile::Fast => 200,
        Profile::Local => 500,
        Profile::Lan => 1_000,
        Profile::Wan => 3_000,
        _ => unreachable!("the simulator knows every profile"),
    })
}

fn in_probes(mesh: &Mesh<'_>, rule: &'static str, periods: u32) -> Deadline {
    let period = probe_period(mesh).max(Duration::from_millis(500));
    Deadline {
        rule,
        within_s: (period * periods).as_secs(),
    }
}

/// An inbox of this age can expect its senders to know of it.
const KNOWN_AFTER: Duration = Duration::from_secs(3);
const END_IS_NOTICED: &str = "a node that has ended soon ceases to be a member";
const RECORD_SPREADS: &str = "a linked member soon has the latest record";
const SUSPECT_REFUTES: &str = "a linked member soon refutes a suspicion";
const ANNOUNCEMENT_ENDS: Deadline = Deadline {
    rule: "an announcement to linked members ends soon",
    within_s: 8,
};
const LOSS_IS_REPORTED: Deadline = Deadline {
    rule: "a holder that returns is told that a sender passed it over",
    within_s: 8,
};
