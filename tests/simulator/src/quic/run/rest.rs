//! Whether the mesh has come to rest after everything was healed.

use std::time::Duration;

use rolecast::Node;
use rolecast_membership::{RoleName, Time};

use super::{Happening, World};
use crate::check::{Broken, Name, ReferenceModel, View, Violation};
use crate::quic::program::Program;

impl World<'_> {
    pub(super) async fn probe(&mut self) -> Result<(), Violation> {
        let livelock = |lacks: Option<&'static str>| {
            let lacks = lacks.filter(|_| self.scenario.core.is_none());
            lacks.map(|what| self.violation(Name::default(), Broken::Livelock { what }))
        };
        // Electors, workers and keepers are never at rest.
        let unrest = match (&self.electorate, &self.workforce) {
            (Some(electorate), _) => livelock(electorate.lacks(self.healed_at)),
            (_, Some(workforce)) => livelock(workforce.lacks().await),
            _ if self.store.is_some() => None,
            _ => self.unrest().await,
        };
        let now = self.network.now();
        match unrest {
            None => {
                let since = *self.restful_since.get_or_insert(now);
                if now.since(since) >= REST {
                    let recovery = since.since(self.healed_at).as_micros();
                    self.recovery_us = u64::try_from(recovery).unwrap_or(u64::MAX);
                    self.done = true;
                    return Ok(());
                }
            }
            Some(violation) => {
                self.restful_since = None;
                let bound = if self.is_at_work() {
                    self.scenario.reading_bound()
                } else {
                    self.scenario.bound()
                };
                if now.since(self.healed_at) > bound {
                    return Err(violation);
                }
            }
        }
        self.schedule.put(now + PROBE_EVERY, Happening::Probe);
        Ok(())
    }

    /// Whether a program has yet to take or to send something: a slow one may have been sent much.
    fn is_at_work(&self) -> bool {
        let programs = self.mesh.programs(|slot| self.scenario.is_core(slot));
        self.workforce.is_some() || !programs.iter().all(Program::is_idle)
    }

    /// Why the mesh is not at rest.
    async fn unrest(&self) -> Option<Violation> {
        let core = |slot| self.scenario.is_core(slot);
        let programs = self.mesh.programs(core);
        // A sender may wait forever for a member that stays partly reachable.
        let excused = self.watch.ask(ReferenceModel::is_half_in_reach);
        for program in &programs {
            if !(program.is_idle() || excused) || self.leaving.contains(&program.id()) {
                let name = self.watch.ask(|model| model.name(program.id()));
                let what = "a program does not come to an end with its work";
                return Some(self.violation(name, Broken::Livelock { what }));
            }
        }
        let missing = |program: &Program| Some((program.id(), program.missing()?));
        if let Some((id, what)) = programs.iter().find_map(missing) {
            let name = self.watch.ask(|model| model.name(id));
            return Some(self.violation(name, Broken::Command { what }));
        }
        let kept = |program: &Program| Some((program.id(), self.watch.left_over(program.id())?));
        if !excused && let Some((id, what)) = programs.iter().find_map(kept) {
            let name = self.watch.ask(|model| model.name(id));
            return Some(self.violation(name, Broken::Livelock { what }));
        }
        for program in &programs {
            // A paused node does not answer, and the run would stall while waiting for it.
            let view = tokio::time::timeout(PATIENCE, self.view(program.node())).await;
            let Ok(view) = view else {
                let name = self.watch.ask(|model| model.name(program.id()));
                let what = "a node does not say what it sees";
                return Some(self.violation(name, Broken::Livelock { what }));
            };
            if let Some((seen, truth)) = self.watch.ask(|model| model.truth().differs(&view)) {
                let name = self.watch.ask(|model| model.name(program.id()));
                let late_s = self.network.now().since(self.healed_at).as_secs();
                let broken = Broken::View {
                    late_s,
                    seen,
                    truth,
                };
                return Some(self.violation(name, broken));
            }
        }
        let now = self.network.now();
        let undelivered = self.watch.ask(|model| model.undelivered(now));
        undelivered.or_else(|| self.restless(now))
    }

    /// Messages, or control frames about them, that are still in flight: a mesh at rest sends only heartbeats.
    fn restless(&self, now: Time) -> Option<Violation> {
        // A node that stays partly reachable is greeted again whenever a link to it comes up.
        let excused = self.watch.ask(ReferenceModel::is_half_in_reach);
        (!excused && now.since(self.watch.busy_at()) < QUIET).then(|| {
            let what = "messages travel although everything has arrived";
            self.violation(Name::default(), Broken::Livelock { what })
        })
    }

    /// What a node sees, as the library shows it.
    async fn view(&self, node: &Node) -> View {
        let members = node.members().await;
        let everyone = RoleName::everyone();
        let holders = self.mesh.roles.iter().map(|role| {
            let whole = role.base();
            let site = role.place().site;
            let held = members.iter().filter(|member| {
                let there = site.as_ref().is_none_or(|site| member.site == *site);
                there && (whole == everyone || member.roles.contains(&whole))
            });
            (role.clone(), held.map(|member| member.id).collect())
        });
        View {
            holders: holders.collect(),
            members: members
                .iter()
                .map(|member| (member.id, member.epoch))
                .collect(),
        }
    }
}

/// How long a node that runs may take to say what it sees: no time passes while it works.
const PATIENCE: Duration = Duration::from_millis(1);
/// For so long nothing but heartbeats may have been sent before the mesh counts as at rest.
const QUIET: Duration = Duration::from_millis(250);
/// How often the run checks whether the mesh has come to rest.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// How long the mesh has to stay at rest, so that late or duplicate messages have time to arrive.
const REST: Duration = Duration::from_secs(2);
