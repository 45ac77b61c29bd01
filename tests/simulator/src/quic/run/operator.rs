//! An operator's mistakes with electors that have state directories.
//!
//! They follow the faults of the plan, one at a time, since docs/reference/guarantees.md tolerates some of them only while the other electors are well.

use std::path::PathBuf;
use std::time::Duration;

use rolecast::ElectorState;
use rolecast_membership::Time;
use rolecast_sim::internal::{Dice, Effect, Purpose, Rule, RuleId, Stream};

use super::World;
use crate::check::{Broken, Name, Violation};
use crate::quic::electorate::{ELECTORS, Electorate};
use crate::scenario::plan::Slot;

/// How many mistakes a run has.
const MISTAKES: u32 = 2;
/// Larger meshes have none: they take long, and further clients add nothing.
const NODES_MAX: Slot = 6;
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// All has to stay well for this long, so that the electors have written their directories.
const SETTLED: Duration = Duration::from_secs(1);
/// Long enough for the mesh to declare nodes failed, and for a second group to grant a role.
const APART: Duration = Duration::from_secs(15);
/// The 250 ms in which a former owner's program stops, on a clock that is a fifth fast.
const STOPS_WITHIN: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Mistake {
    OneOfOne,
    EmptyDirectory,
    RestoredDirectory,
    ClocksSetBack,
    TwoOfThreeComeBack,
    SeatsReplacedDuringPartition,
}

impl World<'_> {
    /// Makes some mistakes, and sees that the electors work after each.
    pub(super) async fn make_mistakes(&mut self) -> Result<(), Violation> {
        let is_whole = (0..ELECTORS)
            .all(|slot| self.scenario.is_used(slot) && self.mesh.current(slot).is_some());
        let is_well = is_whole && self.scenario.core.is_none() && self.paused.is_empty();
        let Some(electorate) = self.electorate.clone().filter(|_| is_well) else {
            return Ok(());
        };
        let mut stream = Stream::new(self.scenario.seed, Purpose::Operator, 1);
        self.settle_electors(&electorate, ELECTORS).await?;
        if self.scenario.nodes > NODES_MAX {
            return Ok(());
        }
        let backups: Vec<_> = (0..ELECTORS)
            .map(|slot| electorate.disk().read(&directory(slot)))
            .collect();
        for number in 0..MISTAKES {
            let mistake = *stream.pick(&[
                Mistake::OneOfOne,
                Mistake::EmptyDirectory,
                Mistake::RestoredDirectory,
                Mistake::ClocksSetBack,
                Mistake::TwoOfThreeComeBack,
                Mistake::SeatsReplacedDuringPartition,
            ]);
            let slot = *stream.pick(&[0, 1, 2]);
            self.watch.line(format_args!("FAULT {mistake:?} at {slot}"));
            match mistake {
                Mistake::OneOfOne => {
                    electorate.misplace(0, Some((1, 1)));
                    self.replace(0).await?;
                    self.settle_electors(&electorate, ELECTORS).await?;
                    electorate.misplace(0, None);
                    self.replace(0).await?;
                }
                Mistake::EmptyDirectory | Mistake::RestoredDirectory => {
                    let backup = backups[usize::from(slot)].clone();
                    let text = backup.filter(|_| matches!(mistake, Mistake::RestoredDirectory));
                    electorate.disk().write(&directory(slot), text);
                    self.replace(slot).await?;
                }
                Mistake::ClocksSetBack => self.cut_power(None).await?,
                Mistake::TwoOfThreeComeBack => {
                    self.cut_power(Some(slot)).await?;
                    self.settle_electors(&electorate, ELECTORS - 1).await?;
                    self.start(slot).await?;
                }
                Mistake::SeatsReplacedDuringPartition => {
                    self.replace_apart(&electorate, number).await?;
                }
            }
            self.settle_electors(&electorate, ELECTORS).await?;
        }
        self.cut_off_owners(&electorate).await
    }

    async fn replace(&mut self, slot: Slot) -> Result<(), Violation> {
        self.crash(slot);
        self.start(slot).await
    }

    /// Restarts every node but one, with its clock half an hour behind.
    async fn cut_power(&mut self, broken: Option<Slot>) -> Result<(), Violation> {
        let running: Vec<Slot> = (0..self.scenario.nodes)
            .filter(|slot| self.crash(*slot))
            .collect();
        for slot in running.into_iter().filter(|slot| Some(*slot) != broken) {
            let now = self.network.now();
            self.mesh.seats()[usize::from(slot)]
                .place
                .jump(now, -1_800_000_000);
            self.start(slot).await?;
        }
        Ok(())
    }

    /// Cuts off the first elector with two other nodes, which become seats 2 and 3 with empty directories.
    async fn replace_apart(
        &mut self,
        electorate: &Electorate,
        number: u32,
    ) -> Result<(), Violation> {
        let spares = [3, 4];
        if spares.iter().any(|slot| self.mesh.current(*slot).is_none()) {
            return Ok(());
        }
        let is_apart = |slot: Slot| slot == 0 || spares.contains(&slot);
        let id = self.split(&is_apart, number);
        for (seat, slot) in (2..).zip(spares) {
            electorate.disk().write(&directory(slot), None);
            electorate.misplace(slot, Some((seat, 3)));
            self.replace(slot).await?;
        }
        tokio::time::sleep(APART).await;
        self.network.lift(id);
        // The members have to keep their seats against the two.
        self.settle_electors(electorate, ELECTORS).await?;
        for slot in spares {
            electorate.misplace(slot, None);
            self.replace(slot).await?;
        }
        Ok(())
    }

    /// Cuts off the owner, and then its successor as soon as that has the role. Each has to give up in time for its program to stop.
    async fn cut_off_owners(&self, electorate: &Electorate) -> Result<(), Violation> {
        for number in MISTAKES..MISTAKES + 2 {
            let Some(owner) = electorate.owner() else {
                break;
            };
            self.watch
                .line(format_args!("FAULT the owner at {owner} is cut off"));
            let rule = self.split(&|slot| slot == owner, number);
            let cut_at = self.network.now();
            let mut owned_at = cut_at;
            while self.network.now().since(cut_at) < APART {
                tokio::time::sleep(Duration::from_millis(20)).await;
                let gap = self.network.now().since(owned_at);
                match electorate.owner() {
                    None => {}
                    Some(slot) if slot == owner => owned_at = self.network.now(),
                    Some(_) if gap >= STOPS_WITHIN => break,
                    Some(slot) => {
                        let what = format!("{slot} owns the role only {gap:?} after {owner}");
                        return Err(self.violation(Name::default(), Broken::Owners { what }));
                    }
                }
            }
            self.network.lift(rule);
        }
        self.settle_electors(electorate, ELECTORS).await
    }

    /// Cuts some places off from the others. Each cut of a run has another number.
    fn split(&self, is_apart: &dyn Fn(Slot) -> bool, number: u32) -> RuleId {
        let nodes = 0..self.scenario.nodes;
        let edges = nodes
            .clone()
            .flat_map(|from| nodes.clone().map(move |to| (from, to)));
        let edges = edges.filter(|(from, to)| is_apart(*from) != is_apart(*to));
        let id = RuleId(u64::MAX - u64::from(number));
        let seed = self.scenario.seed;
        let dice = Dice {
            seed,
            fault: 0,
            part: 0,
        };
        self.network
            .impose(id, Rule::new(Some(edges.collect()), Effect::Cut, dice));
        id
    }

    /// Waits until so many electors vote, the role has an owner, and all copies of the ledger grow.
    async fn settle_electors(
        &self,
        electorate: &Electorate,
        voters: Slot,
    ) -> Result<(), Violation> {
        let since = self.network.now();
        let mut well_since: Option<Time> = None;
        loop {
            let now = self.network.now();
            let electors = self.mesh.programs(|slot| slot < ELECTORS);
            let electors = electors
                .iter()
                .filter_map(|program| program.node().own_elector());
            let voting = electors.filter(|own| own.is_ready && own.state != ElectorState::Waits);
            let lacks = if voting.count() < usize::from(voters) {
                Some("an elector does not vote after its operator's mistake")
            } else {
                electorate.lacks_work(since)
            };
            match lacks {
                None if now.since(*well_since.get_or_insert(now)) >= SETTLED => return Ok(()),
                None => {}
                Some(what) if now.since(since) > self.scenario.bound() => {
                    for program in self.mesh.programs(|slot| slot < ELECTORS) {
                        let own = program.node().own_elector();
                        self.watch.line(format_args!("ELECTOR {own:?}"));
                    }
                    return Err(self.violation(Name::default(), Broken::Livelock { what }));
                }
                Some(_) => well_since = None,
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// The state directory of the elector at a place.
pub(in crate::quic) fn directory(slot: Slot) -> PathBuf {
    slot.to_string().into()
}
