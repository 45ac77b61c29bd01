//! Recognises the moments for which aimed faults wait, and fires these faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{Event as MembershipEvent, NodeId, Time};
use rolecast_protocol::{Event, FlowId};

use super::{Happening, World};
use crate::check::{Holder, Observation, ProcessId};
use crate::scenario::Scenario;
use crate::scenario::aim::{Aim, Moment};
use crate::scenario::plan::Fault;

#[derive(Debug)]
pub(super) struct Aims {
    /// The aims that have not fired.
    waiting: Vec<Aim>,
    /// The addressees of each flow's last batch.
    addressees: BTreeMap<(ProcessId, FlowId), Arc<[Holder]>>,
}

impl Aims {
    pub(super) fn of(scenario: &Scenario) -> Self {
        Aims {
            waiting: scenario.aims.clone(),
            addressees: BTreeMap::new(),
        }
    }
}

impl World<'_> {
    pub(super) fn aim_at_observation(&mut self, process: ProcessId, observation: &Observation) {
        if let Some((moment, peer)) = self.moment_of(process, observation) {
            self.aim_at(moment, process, peer);
        }
    }

    /// Fires the aims that wait for a moment which `process` sees.
    pub(super) fn aim_at(&mut self, moment: Moment, process: ProcessId, peer: Option<NodeId>) {
        if !moment.is_frequent() {
            self.state.on_moment();
        }
        let now_us = self.schedule.now().as_micros();
        let observer = self.name(process).slot;
        let peer = peer
            .and_then(|node| self.latest(node))
            .map_or(observer, |peer| peer.name.slot);
        for aim in std::mem::take(&mut self.aims.waiting) {
            if aim.moment == moment
                && aim.from_us <= now_us
                && let Some(what) = aim.breakage(observer, peer, self.scenario.nodes)
            {
                let id = self
                    .faults
                    .iter()
                    .map(|fault| fault.id + 1)
                    .max()
                    .unwrap_or(0);
                self.add_fault(Fault {
                    id,
                    at_us: now_us + aim.after_us,
                    what,
                });
            } else {
                self.aims.waiting.push(aim);
            }
        }
    }

    fn add_fault(&mut self, fault: Fault) {
        let healed_at = fault.healed_at().expect("an aimed fault ends");
        self.healed_at = self.healed_at.max(healed_at);
        self.restful_since = None;
        self.model.unsettle_until(healed_at + SETTLES);
        self.schedule.put(
            Time::from_micros(fault.at_us),
            Happening::Break(self.faults.len() as u32),
        );
        self.network.effects.push(false);
        self.faults.push(fault);
    }

    /// The moment that an observation shows, with the peer that it is about.
    fn moment_of(
        &mut self,
        process: ProcessId,
        observation: &Observation,
    ) -> Option<(Moment, Option<NodeId>)> {
        Some(match observation {
            Observation::Sent(sending) => {
                let before = self
                    .aims
                    .addressees
                    .insert((process, sending.flow), sending.holders.clone())?;
                let joiner = sending
                    .holders
                    .iter()
                    .find(|holder| !before.contains(holder))?;
                (Moment::LateJoiner, Some(joiner.node))
            }
            Observation::Begun { started, .. } => (Moment::Start, Some(started.origin.node)),
            Observation::Ended { .. } => (Moment::LargeEnd, None),
            Observation::Gapped { .. } => (Moment::Gap, None),
            Observation::Dropped { .. } => (Moment::RoleDropped, None),
            Observation::Called(called) => (Moment::Call, Some(called.from.origin.node)),
            Observation::Replies { to, .. } => (Moment::Reply, Some(to.origin.node)),
            Observation::Cancels { .. } => (Moment::Cancellation, None),
            Observation::TookUp { .. } => (Moment::RoleTakenUp, None),
            Observation::Told(Event::Silent(node)) => (Moment::Silence, Some(*node)),
            Observation::Told(Event::Skipped { node, .. }) => (Moment::Overtaking, Some(*node)),
            Observation::Told(Event::LargeSetAside { .. }) => (Moment::Overtaking, None),
            Observation::Told(Event::Unstable { .. } | Event::Lost { .. }) => (Moment::Loss, None),
            Observation::Told(Event::Writable(_)) => (Moment::Room, None),
            Observation::Told(Event::PassedOver { origin, .. }) => {
                (Moment::PassedOver, Some(origin.node))
            }
            Observation::Renewed { .. } => (Moment::Renewal, None),
            Observation::Told(Event::Evicted { node, .. } | Event::Lags { node, .. }) => {
                (Moment::Eviction, Some(*node))
            }
            Observation::Told(Event::Readmitted { node, .. }) => (Moment::Readmission, Some(*node)),
            Observation::Told(Event::FlowsClosed(_)) => (Moment::FlowsClosed, None),
            Observation::Told(Event::Stable { .. }) => (Moment::Stable, None),
            Observation::Told(Event::Membership(event)) => match &**event {
                MembershipEvent::Joined(after) | MembershipEvent::Replaced { after, .. } => {
                    (Moment::Join, Some(after.identity.id))
                }
                MembershipEvent::Suspected(node) => (Moment::Suspicion, Some(*node)),
                MembershipEvent::Down(identity) => (Moment::Down, Some(identity.id)),
                _ => return None,
            },
            _ => return None,
        })
    }
}

/// The longest time that the mesh takes to settle after a fault of any kind.
const SETTLES: Duration = Duration::from_secs(20);
