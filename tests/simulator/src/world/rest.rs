//! The end of a run: everything works, and the mesh comes to rest within its bound.

use std::time::Duration;

use rolecast_membership::{NodeId, Profile, Time};
use rolecast_protocol::Reach;

use super::{Happening, World};
use crate::check::{Broken, ProcessId, Violation, left_over};
use crate::scenario::plan::Breakage;
use crate::world::process::State;

/// How often the run checks whether the mesh has come to rest.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// A mesh of more nodes is checked less often, because a check compares every node's view of every node.
const OFTEN_LOOKED_AT: u32 = 250;
/// How long the mesh has to stay at rest, so that late or duplicate messages have time to arrive.
const REST: Duration = Duration::from_secs(2);
/// For so long nothing but heartbeats may have been sent before the mesh counts as at rest.
const QUIET: Duration = Duration::from_millis(250);
/// A link is idle-closed within this time after its idle timeout.
const LOOKED_AT: Duration = Duration::from_secs(1);
/// Links that may be open for other reasons than probes: requests between memberships, and links that are being closed.
const AWAKE_BESIDE: usize = 6;

impl World<'_> {
    pub(super) fn probe(&mut self, now: Time) -> Result<(), Violation> {
        if now < self.healed_at {
            // An aimed fault has fired meanwhile.
            self.schedule.put(self.healed_at, Happening::Probe);
            return Ok(());
        }
        let unrest = self.unrest(now);
        let healed_at = self.healed_at;
        match unrest {
            None => {
                let since = *self.restful_since.get_or_insert(now);
                if now.since(since) >= REST && !self.has_pending_work(now) {
                    let recovery = since.since(healed_at).as_micros();
                    self.statistics.recovery_us = u64::try_from(recovery).unwrap_or(u64::MAX);
                    self.done = true;
                    return Ok(());
                }
            }
            Some(violation) => {
                self.restful_since = None;
                let late = now.since(healed_at);
                let bound = self.scenario.bound();
                if late > bound && (!self.is_reading() || late > self.scenario.reading_bound()) {
                    return Err(violation);
                }
                // A reading application extends the bound for itself only.
                if late > bound
                    && let Some(violation) = self.misplaced(now)
                {
                    return Err(violation);
                }
            }
        }
        let nodes = u32::from(self.scenario.nodes);
        let pause = PROBE_EVERY * (1 + nodes / OFTEN_LOOKED_AT).min(4);
        self.schedule.put(now + pause, Happening::Probe);
        Ok(())
    }

    /// Whether an application has yet to take what came long ago: a slow one may have been sent much.
    fn is_reading(&self) -> bool {
        let mut running = self.running();
        running.any(|process| {
            let app = &self.processes[process.0 as usize].app;
            !app.has_nothing_to_take()
        })
    }

    /// Why the mesh is not at rest.
    fn unrest(&self, now: Time) -> Option<Violation> {
        self.busy(now)
            .or_else(|| self.misplaced(now))
            .or_else(|| self.model.undelivered(now))
            .or_else(|| self.leftovers(now))
            .or_else(|| self.restless(now))
    }

    /// A view that differs from the truth, or a node with the wrong links.
    fn misplaced(&self, now: Time) -> Option<Violation> {
        self.wrong_view(now)
            .or_else(|| self.still_relayed(now))
            .or_else(|| self.too_many_links(now))
            .or_else(|| self.linked_past_daemons(now))
    }

    /// A process that has not finished its work.
    fn busy(&self, now: Time) -> Option<Violation> {
        self.running().find_map(|process| {
            let entry = &self.processes[process.0 as usize];
            let stuck = entry.app.senders.iter().find(|(_, sender)| sender.blocked);
            // A sender may wait forever for a member that stays partly reachable.
            let excused = self.model.is_half_in_reach();
            if !excused && let Some((&flow, _)) = stuck {
                let broken = Broken::NeverWritable { flow: flow.0 };
                return Some(self.violation(now, process, broken));
            }
            if !excused && let Some(what) = left_over(&entry.engine.usage()) {
                return Some(self.violation(now, process, Broken::Livelock { what }));
            }
            let idle =
                entry.app.has_nothing_to_take() && (excused || entry.app.has_nothing_to_send());
            (!idle || entry.leaving).then(|| {
                let what = "an application does not come to an end with its work";
                self.violation(now, process, Broken::Livelock { what })
            })
        })
    }

    /// Messages, or control frames about them, that are still in flight: a mesh at rest sends only heartbeats.
    fn restless(&self, now: Time) -> Option<Violation> {
        // A node that stays partly reachable is greeted again whenever a link to it comes up.
        let excused = self.model.is_half_in_reach();
        (!excused && now.since(self.busy_at) < QUIET).then(|| {
            let what = "messages travel although everything has arrived";
            let node = Default::default();
            Violation {
                at: now,
                node,
                broken: Broken::Livelock { what },
            }
        })
    }

    fn wrong_view(&self, now: Time) -> Option<Violation> {
        let late_s = now.since(self.healed_at).as_secs();
        let truth = self.model.truth();
        self.running().find_map(|process| {
            let entry = &self.processes[process.0 as usize];
            if entry.sees(&truth, &self.roles) {
                return None;
            }
            let view = entry.view(&self.roles);
            let (seen, truth) = truth.differs(&view)?;
            Some(self.violation(
                now,
                process,
                Broken::View {
                    late_s,
                    seen,
                    truth,
                },
            ))
        })
    }

    /// A node that is reached over others, or not at all, although nothing is broken.
    fn still_relayed(&self, now: Time) -> Option<Violation> {
        let mut faults = self.scenario.plan.faults.iter();
        if faults.any(|fault| fault.healed_at().is_none() && is_cut(&fault.what)) {
            return None;
        }
        let late_s = now.since(self.healed_at).as_secs();
        self.running().find_map(|process| {
            let engine = &self.processes[process.0 as usize].engine;
            let mut others = engine.others().map(|member| member.record.identity.id);
            let told = &engine.record().unreachable;
            let around = |&node: &NodeId| {
                let linked = matches!(
                    engine.reach(node),
                    Reach::Direct(_) | Reach::Daemon(_) | Reach::IdleClosed
                );
                !linked || told.contains(&node)
            };
            let who = others.find(around)?.to_string();
            Some(self.violation(now, process, Broken::StillRelayed { late_s, who }))
        })
    }

    /// A node that keeps more idle links than its limit allows.
    fn too_many_links(&self, now: Time) -> Option<Violation> {
        let limits = &self.scenario.limits;
        if limits.links_max == usize::MAX {
            return None;
        }
        if self.is_retaining() {
            return None;
        }
        let probes = match self.scenario.profile {
            Profile::Local => Duration::from_millis(500),
            Profile::Fast => Duration::from_millis(200),
            Profile::Lan => Duration::from_secs(1),
            Profile::Wan => Duration::from_secs(3),
            _ => unreachable!("the simulator knows every profile"),
        };
        // Each node probes and is probed, and links are looked at twice a second.
        let awake = 2 * (limits.link_idle + LOOKED_AT).as_micros() / probes.as_micros();
        // In a large mesh, some node has twice the average.
        let awake = 2 * usize::try_from(awake).unwrap_or(usize::MAX) + AWAKE_BESIDE;
        let most = limits.links_max.saturating_add(awake);
        let late_s = now.since(self.healed_at).as_secs();
        self.running().find_map(|process| {
            let links = self.processes[process.0 as usize].links.len();
            let what = Broken::Links {
                late_s,
                links,
                most,
            };
            (links > most).then(|| self.violation(now, process, what))
        })
    }

    /// An attached process with a link to another node than its daemon, although the daemons of both ends run.
    fn linked_past_daemons(&self, now: Time) -> Option<Violation> {
        // An idle-closed link between two daemons is no route either.
        let is_whole = self.scenario.core.is_none() && self.scenario.limits.links_max == usize::MAX;
        if self.scenario.attached.is_empty() || !is_whole || self.is_retaining() {
            return None;
        }
        let late_s = now.since(self.healed_at).as_secs();
        self.running().find_map(|process| {
            let engine = &self.processes[process.0 as usize].engine;
            let runs = |daemon: &NodeId| engine.other(*daemon).is_some();
            let own = engine.record().daemon().filter(runs)?;
            let others = engine.others().map(|member| &member.record);
            let others = others.filter(|record| record.daemon().as_ref().is_none_or(runs));
            let others = others.map(|record| record.identity.id);
            let links = others
                .filter(|&id| id == own || engine.link_of(id).is_some())
                .count();
            let what = Broken::Links {
                late_s,
                links,
                most: 1,
            };
            (links > 1).then(|| self.violation(now, process, what))
        })
    }

    /// Whether a node retains messages for others: it then keeps sending digests, which uses links.
    fn is_retaining(&self) -> bool {
        self.running().any(|process| {
            let engine = &self.processes[process.0 as usize].engine;
            engine.usage().retained_bytes_max > 0
        })
    }

    /// The processes to which something is promised in the end.
    pub(super) fn running(&self) -> impl Iterator<Item = ProcessId> + '_ {
        self.processes
            .iter()
            .filter(|p| p.state != State::Ended && self.scenario.is_core(p.name.slot))
            .map(|p| p.id)
    }
}

/// Whether the fault separates running nodes from each other.
fn is_cut(what: &Breakage) -> bool {
    matches!(what, Breakage::Cut { .. })
}
