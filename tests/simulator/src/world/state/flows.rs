//! If a sender crashed at this instant, every member could still get what another member has.
//!
//! The addressees of each message are taken from what the program sent, and not from the engines' destination sets.
//! For each addressee, the first message that it lacks is compared with what the origin and the other members believe and retain.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::snapshot::{MemberState, ReceivedFlow, SentFlow};
use rolecast_protocol::{Dissemination, Event, FlowId, Gap, Mode, Order, Origin};

use super::Mesh;
use super::findings::{Deadline, Findings};
use crate::check::{Holder, Observation, ProcessId};
use crate::world::process::{Process, State};

#[derive(Debug, Default)]
pub(super) struct Flows(BTreeMap<(Origin, FlowId), Flow>);

#[derive(Debug)]
struct Flow {
    origin: Origin,
    id: FlowId,
    sender: ProcessId,
    role: RoleName,
    mode: Mode,
    batches: Vec<Batch>,
    bytes: usize,
    /// The last message that each process was given, or told that it will not get.
    passed: BTreeMap<ProcessId, u64>,
    /// The members to which batches are not sent, although they hold the role.
    lagging: Vec<NodeId>,
    has_evicted: bool,
}

#[derive(Debug)]
struct Batch {
    first: u64,
    last: u64,
    sent_at: Time,
    addressees: Arc<[Holder]>,
    delivered_by: Vec<ProcessId>,
}

/// A live process that holds a flow's role.
struct Member<'a> {
    process: &'a Process,
    holder: Holder,
    state: Option<&'a ReceivedFlow>,
    /// The first batch that is addressed to it and that it does not have.
    lacks: Option<&'a Batch>,
    /// It has every message up to this one.
    held: u64,
}

impl Member<'_> {
    /// The first message of a batch that it lacks. A sender splits a batch for a member that catches up.
    fn first_lacked(&self, batch: &Batch) -> u64 {
        batch.first.max(self.held + 1)
    }
}

impl Flows {
    pub(super) fn observe(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        observation: &Observation,
    ) {
        let own = process.origin();
        match observation {
            Observation::Sent(sending) => {
                let flow = self.0.entry((own, sending.flow)).or_insert_with(|| Flow {
                    origin: own,
                    id: sending.flow,
                    sender: process.id,
                    role: sending.role.clone(),
                    mode: sending.mode,
                    batches: Vec::new(),
                    bytes: 0,
                    passed: BTreeMap::new(),
                    lagging: Vec::new(),
                    has_evicted: false,
                });
                flow.bytes += sending.batch.cost_bytes() + BATCH_OVERHEAD_BYTES;
                flow.batches.push(Batch {
                    first: sending.first.0,
                    last: sending.last.0,
                    sent_at: mesh.now,
                    addressees: sending.holders.clone(),
                    delivered_by: Vec::new(),
                });
                flow.leave_out_lagging(sending.first.0 - 1);
            }
            Observation::Delivered(receiving) => {
                let last = receiving.first.0 + u64::from(receiving.batch.count()) - 1;
                self.pass(process, receiving.origin, receiving.flow, last);
                if let Some(flow) = self.0.get_mut(&(receiving.origin, receiving.flow))
                    && let Ok(index) = flow.batches.binary_search_by_key(&last, |batch| batch.last)
                {
                    flow.batches[index].delivered_by.push(process.id);
                }
            }
            Observation::Gapped {
                gap: Gap::Range {
                    origin, flow, last, ..
                },
                ..
            } => self.pass(process, *origin, *flow, last.0),
            Observation::Lagged { lagged, .. } => {
                self.pass(process, lagged.origin, lagged.flow, lagged.last.0);
            }
            Observation::LargeEnded { origin, flow, .. } => {
                self.pass(process, *origin, *flow, u64::MAX);
            }
            Observation::Told(
                event @ (Event::Lags {
                    flow, node, upto, ..
                }
                | Event::Evicted {
                    flow, node, upto, ..
                }),
            ) => {
                if let Some(flow) = self.0.get_mut(&(own, *flow)) {
                    flow.has_evicted = true;
                    // A member that is evicted from a large payload needs none of it.
                    if flow.id.is_large() || matches!(event, Event::Lags { .. }) {
                        flow.lagging.push(*node);
                        flow.leave_out_lagging(if flow.id.is_large() { 0 } else { upto.0 });
                    }
                }
            }
            Observation::Told(Event::Readmitted { flow, node, .. }) => {
                if let Some(flow) = self.0.get_mut(&(own, *flow)) {
                    flow.lagging.retain(|lagging| lagging != node);
                }
            }
            _ => {}
        }
    }

    fn pass(&mut self, process: &Process, origin: Origin, id: FlowId, last: u64) {
        if let Some(flow) = self.0.get_mut(&(origin, id)) {
            let passed = flow.passed.entry(process.id).or_default();
            *passed = last.max(*passed);
        }
    }

    pub(super) fn compare(&self, mesh: &Mesh<'_>, findings: &mut Findings) {
        let mut members = Vec::new();
        for flow in self.0.values() {
            members.clear();
            members.extend(mesh.live().filter_map(|process| flow.member(mesh, process)));
            for member in &members {
                flow.check_origin(mesh, member, findings);
                if let Some(batch) = member.lacks {
                    for other in &members {
                        flow.check_other_member(mesh, member, batch, other, findings);
                    }
                }
            }
            if flow.id.is_large() {
                continue;
            }
            if flow.mode.k_safe > 1 {
                flow.check_uniformity(mesh, &members, findings);
            } else {
                flow.check_stable(mesh, &members, findings);
            }
        }
    }
}

impl Flow {
    fn leave_out_lagging(&mut self, after: u64) {
        if self.lagging.is_empty() {
            return;
        }
        for batch in self.batches.iter_mut().filter(|batch| batch.first > after) {
            let others = batch
                .addressees
                .iter()
                .filter(|holder| !self.lagging.contains(&holder.node));
            batch.addressees = others.copied().collect();
        }
    }

    fn after(&self, seq: u64) -> &[Batch] {
        &self.batches[self.batches.partition_point(|batch| batch.last <= seq)..]
    }

    fn member<'a>(&'a self, mesh: &Mesh<'a>, process: &'a Process) -> Option<Member<'a>> {
        if process.node == self.origin.node {
            return None;
        }
        let holder = Holder {
            node: process.node,
            epoch: process.epoch,
            registration: process.registration(&self.role)?,
        };
        let received = &mesh.snapshot(process).received;
        let state = received
            .iter()
            .find(|flow| flow.id == self.id && flow.origin == self.origin);
        let is_current = |state: &&ReceivedFlow| state.registration == Some(holder.registration.0);
        let held = match state.filter(is_current) {
            Some(state) => state.held,
            // The member may have refused the payload, or finished it.
            None if self.id.is_large() => return None,
            None => {
                let passed = self.passed.get(&process.id).copied().unwrap_or(0);
                passed.max(state.map_or(0, |state| state.held))
            }
        };
        let lacks = self
            .after(held)
            .iter()
            .find(|batch| batch.addressees.contains(&holder));
        Some(Member {
            process,
            holder,
            state: state.filter(is_current),
            lacks,
            held,
        })
    }

    /// The origin, while it is in the flow's incarnation.
    fn live_sender<'a>(&self, mesh: &Mesh<'a>) -> Option<&'a Process> {
        Some(mesh.process(self.sender))
            .filter(|sender| sender.state != State::Ended && sender.epoch == self.origin.epoch)
    }

    fn at_origin<'a>(&self, mesh: &Mesh<'a>) -> Option<&'a SentFlow> {
        mesh.snapshot(self.live_sender(mesh)?)
            .sent
            .iter()
            .find(|flow| flow.id == self.id)
    }

    /// Checks what the origin believes of a member, and keeps for it.
    fn check_origin(&self, mesh: &Mesh<'_>, member: &Member<'_>, findings: &mut Findings) {
        let Some(sender) = self.live_sender(mesh) else {
            return;
        };
        let sent = self.at_origin(mesh);
        let is_it = |believed: &&MemberState| {
            believed.member == member.process.origin()
                && believed.registration == member.holder.registration.0
        };
        let believed = sent.and_then(|sent| sent.members.iter().find(is_it));
        if let Some((believed, state)) = believed.zip(member.state)
            && believed.is_active
            && believed.acked < state.taken
            && !self.id.is_large()
            && mesh.are_linked(sender, member.process)
        {
            findings.expect(
                TAKEN_IS_ACKED,
                member.process,
                sender,
                (self.id.0.into(), believed.acked),
            );
        }
        let Some(batch) = member.lacks else { return };
        if mesh.has_given_up(sender, member.process) || mesh.has_given_up(member.process, sender) {
            return;
        }
        let Some((sent, believed)) = sent.zip(believed) else {
            return findings.fail(
                sender,
                "an origin remembers a member that lacks a message",
                self.describe(mesh, member, batch),
            );
        };
        if believed.acked.max(believed.held) >= member.first_lacked(batch) {
            findings.fail(
                sender,
                "a member has what its origin believes it to have",
                self.describe(mesh, member, batch),
            );
        }
        if !believed.is_active {
            return;
        }
        if matches!(self.mode.dissemination, Dissemination::Gossip { .. })
            && !self.id.is_large()
            && !covers(&sent.retained, batch)
        {
            findings.fail(
                sender,
                "an origin that gossips retains what a member lacks",
                self.describe(mesh, member, batch),
            );
        }
        if mesh.are_linked(sender, member.process) {
            findings.expect(
                SENT_ARRIVES,
                member.process,
                sender,
                (self.id.0.into(), batch.first),
            );
        }
    }

    /// Checks what `other` believes of a member that lacks `batch`, and retains for it.
    fn check_other_member(
        &self,
        mesh: &Mesh<'_>,
        member: &Member<'_>,
        batch: &Batch,
        other: &Member<'_>,
        findings: &mut Findings,
    ) {
        let Some(state) = other.state.filter(|_| other.holder != member.holder) else {
            return;
        };
        let sender = mesh.process(self.sender);
        if mesh.has_given_up(sender, member.process) {
            return;
        }
        let origin = member.process.origin();
        if state
            .reports
            .iter()
            .any(|&(of, held)| of == origin && held >= member.first_lacked(batch))
        {
            findings.fail(
                other.process,
                "a member has what another member believes it to have",
                self.describe(mesh, member, batch),
            );
        }
        let retains = matches!(
            self.mode.dissemination,
            Dissemination::Digest | Dissemination::Gossip { .. }
        );
        let has_it = batch.addressees.contains(&other.holder)
            && batch.delivered_by.contains(&other.process.id);
        if !retains || !has_it || mesh.has_given_up(other.process, member.process) {
            return;
        }
        // The origin does not wait for an evicted member, so the others may run out of room.
        let may_be_full =
            self.has_evicted && self.bytes > 2 * mesh.scenario.limits.batch_bytes_max();
        let is_retained = covers(&state.retained, batch);
        if state.stability >= member.first_lacked(batch) || !is_retained && !may_be_full {
            findings.fail(
                other.process,
                "a member retains what it has delivered and another member lacks",
                self.describe(mesh, member, batch),
            );
        }
        // A member that has lagged may have the batch, and wait for earlier ones that only the origin kept.
        let has_arrived = member.state.is_some_and(|own| covers(&own.early, batch));
        if is_retained
            && !has_arrived
            && mesh.scenario.attached.is_empty()
            && mesh.are_linked(member.process, other.process)
        {
            findings.expect(
                RETAINED_ARRIVES,
                member.process,
                other.process,
                (self.id.0.into(), batch.first),
            );
        }
    }

    /// A message that is reported as stable would survive its origin.
    fn check_stable(&self, mesh: &Mesh<'_>, members: &[Member<'_>], findings: &mut Findings) {
        // A replay takes a message to nodes that are not among its addressees.
        let may_replay = mesh.scenario.limits.replay_bytes > 0 && self.mode.order == Order::Fifo;
        let Some(sent) = self
            .at_origin(mesh)
            .filter(|_| !self.has_evicted && !may_replay)
        else {
            return;
        };
        let sender = mesh.process(self.sender);
        for member in members {
            let Some(batch) = member
                .lacks
                .filter(|batch| member.first_lacked(batch) <= sent.stable)
            else {
                continue;
            };
            let lacks_it = |holder: &Holder| {
                let other = members.iter().find(|other| other.holder == *holder);
                other.is_some_and(|other| {
                    other.lacks.is_some_and(|lacked| {
                        other.first_lacked(lacked) <= member.first_lacked(batch)
                    }) && !mesh.has_given_up(sender, other.process)
                })
            };
            if batch
                .addressees
                .iter()
                .all(|holder| holder.node == sender.node || lacks_it(holder))
            {
                findings.fail(
                    sender,
                    "a stable message has reached another node",
                    self.describe(mesh, member, batch),
                );
            }
        }
    }

    /// If k − 1 members crashed, the others could still find out that a delivered message is safe.
    fn check_uniformity(&self, mesh: &Mesh<'_>, members: &[Member<'_>], findings: &mut Findings) {
        let k = usize::from(self.mode.k_safe);
        for member in members {
            let Some(state) = member.state else { continue };
            let Some(batch) = self.after(state.safe).first() else {
                continue;
            };
            let Some(deliverer) = batch.delivered_by.first().map(|id| mesh.process(*id)) else {
                continue;
            };
            let is_unaware = |other: &&Member<'_>| {
                batch.addressees.contains(&other.holder)
                    && other.state.is_some_and(|state| state.safe < batch.last)
                    && !mesh.has_given_up(deliverer, other.process)
            };
            let unaware = members.iter().filter(is_unaware).count();
            let count = batch.addressees.len();
            let can_count_holders = count >= 2 * k - 1;
            // A member that the deliverer has never heard of is not awaited for ever.
            let is_recent = mesh.now.since(batch.sent_at) < mesh.scenario.limits.gap_after;
            if unaware > 0 && count - unaware < k && !can_count_holders && is_recent {
                findings.fail(
                    deliverer,
                    "k members of a small set know that a delivered message is safe",
                    self.describe(mesh, member, batch),
                );
            }
        }
    }

    fn describe(&self, mesh: &Mesh<'_>, member: &Member<'_>, batch: &Batch) -> String {
        let sender = mesh.process(self.sender).name;
        format!(
            "{} waits for message {} of {sender}'s flow {}",
            member.process.name,
            member.first_lacked(batch),
            self.id.0
        )
    }
}

fn covers(retained: &[RangeInclusive<u64>], batch: &Batch) -> bool {
    retained.iter().any(|range| range.contains(&batch.last))
}

/// More than a retained batch takes for its head and its destination set.
const BATCH_OVERHEAD_BYTES: usize = 2 << 10;
const TAKEN_IS_ACKED: Deadline = Deadline {
    rule: "an origin soon learns what a program has taken",
    within_s: 8,
};
const SENT_ARRIVES: Deadline = Deadline {
    rule: "a member soon gets a message from a linked origin",
    within_s: 12,
};
const RETAINED_ARRIVES: Deadline = Deadline {
    rule: "a member soon gets a message that a linked member retains",
    within_s: 12,
};
