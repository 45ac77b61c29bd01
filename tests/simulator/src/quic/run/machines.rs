//! What operators do to the machines of a store: they replace, revive, double, add, remove, rebuild and stop them.
//!
//! The keepers in use are always at the first places. Machines that should not be there boot at the spare places.

use std::ops::Range;
use std::time::Duration;

use rolecast::{ElectorState, KeeperStanding, Owner, Ownership, UniqueRole};
use rolecast_sim::internal::{Dice, Effect, Rule, RuleId, Stream};
use tokio::time::{sleep, timeout};

use super::World;
use crate::check::Violation;
use crate::quic::store::{Machine, Store, VAULT};
use crate::scenario::plan::{Breakage, Slot};

/// How many machines can run beside the keepers in use.
pub(super) const SPARES: Slot = 3;
const FIREWALL: RuleId = RuleId(u64::MAX);
/// Long enough for keepers to give up waiting for a seat, and to confirm messages.
const APART: Duration = Duration::from_secs(20);
/// docs/reference/kept-messages.md promises that a resize, or the stop of a leader, delays no send for longer.
const PAUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum Action {
    ReplaceMachine,
    BootRetiredMachines,
    StartEmptyKeepers,
    Resize,
    ResizeByRestarts,
    RebuildElectors,
    StopLeader,
}

impl World<'_> {
    /// Does one thing to a store that is well, while its senders go on.
    pub(super) async fn operate_machines(
        &mut self,
        store: &Store,
        stream: &mut Stream,
    ) -> Result<(), Violation> {
        let actions: &[Action] = if store.keepers() == 1 {
            &[
                Action::StartEmptyKeepers,
                Action::Resize,
                Action::ResizeByRestarts,
                Action::RebuildElectors,
            ]
        } else {
            &[
                Action::ReplaceMachine,
                Action::BootRetiredMachines,
                Action::StartEmptyKeepers,
                Action::Resize,
                Action::ResizeByRestarts,
                Action::RebuildElectors,
                Action::StopLeader,
            ]
        };
        let action = *stream.pick(actions);
        self.await_electors(store).await?;
        // After a restore from backup, the `audit` consumer may have workers only on nodes that are not keepers.
        // The action below may stop those nodes, so let every node start a worker for that consumer.
        store.start_audit();
        store.state().is_sending = true;
        self.watch.line(format_args!("FAULT {action:?}"));
        match action {
            Action::ReplaceMachine => {
                let slot = stream.index(store.keepers().into()) as Slot;
                self.replace_machine(store, slot, stream).await?;
            }
            Action::BootRetiredMachines => self.boot_retired_machines(store, stream).await?,
            Action::StartEmptyKeepers => self.start_empty_keepers(store).await?,
            Action::Resize => self.resize(store, stream).await?,
            Action::ResizeByRestarts => {
                let seats = self.other_size(store, stream);
                self.resize_by_restarts(store, seats).await?;
            }
            Action::RebuildElectors => self.rebuild_electors(store, stream).await?,
            Action::StopLeader => self.stop_leader(store).await?,
        }
        self.settle_store(store).await
    }

    /// Moves a seat to a machine with empty directories, and returns the former one.
    async fn replace_machine(
        &mut self,
        store: &Store,
        slot: Slot,
        stream: &mut Stream,
    ) -> Result<Machine, Violation> {
        if stream.percent(50) {
            self.stop(slot).await;
        } else {
            store.state().ledger.on_crash(self.network.now());
            self.crash(slot);
        }
        let former = store.uninstall(slot).expect("it was a keeper");
        self.boot(store, slot, store.new_machine(former.seat, former.seats))
            .await?;
        self.await_keepers(store).await?;
        self.await_electors(store).await?;
        Ok(former)
    }

    /// A majority is replaced. Its former machines boot in a rack that is cut off, and are there during a rolling restart.
    async fn boot_retired_machines(
        &mut self,
        store: &Store,
        stream: &mut Stream,
    ) -> Result<(), Violation> {
        let replaced = store.keepers() / 2..store.keepers();
        let mut retired = Vec::new();
        for slot in replaced.clone().rev() {
            retired.push(self.replace_machine(store, slot, stream).await?);
        }
        store.order(VAULT, 10, 4);
        let spare = retired[0];
        let rack = self.boot_apart(store, retired).await?;
        store.order(VAULT, 10, 4);
        sleep(APART).await;
        self.open_firewall(store, rack.clone()).await?;
        for slot in replaced {
            self.stop(slot).await;
            sleep(Duration::from_secs(2)).await;
            self.start(slot).await?;
            self.await_keepers(store).await?;
        }
        for program in self.mesh.programs(|slot| rack.contains(&slot)) {
            let keeper = program.node().own_keeper().expect("it has a store");
            if keeper.standing != KeeperStanding::Retired {
                return Err(
                    self.broken_store(format!("a replaced keeper is not retired: {keeper:?}"))
                );
            }
        }
        self.remove_spares(store, rack).await?;
        if stream.percent(50) {
            self.readmit(store, stream, spare).await?;
        }
        Ok(())
    }

    /// A retired machine takes its seat back.
    async fn readmit(
        &mut self,
        store: &Store,
        stream: &mut Stream,
        machine: Machine,
    ) -> Result<(), Violation> {
        let slot = Slot::from(machine.seat) - 1;
        self.stop(slot).await;
        self.boot(store, slot, machine).await?;
        sleep(stream.micros(0, 5_000_000)).await;
        self.await_store(self.scenario.bound(), async || {
            let readmitted = self.operator(store).readmit_keeper(machine.seat).await;
            readmitted
                .map(drop)
                .map_err(|error| format!("a keeper is not readmitted: {error}"))
        })
        .await?;
        self.await_electors(store).await
    }

    /// A second set of keepers founds a store behind a firewall, which is then opened.
    async fn start_empty_keepers(&mut self, store: &Store) -> Result<(), Violation> {
        let seats = store.keepers().min(SPARES) as u8;
        let machines = (1..=seats).map(|seat| store.new_machine(seat, seats));
        store.state().silent = self.spares();
        let site = self.boot_apart(store, machines.collect()).await?;
        self.await_store(self.scenario.bound(), async || {
            let programs = self.mesh.programs(|slot| site.contains(&slot));
            let mut keepers = programs.iter().filter_map(|own| own.node().own_keeper());
            if keepers.any(|keeper| keeper.is_leader) {
                Ok(())
            } else {
                Err("empty keepers found no store".to_owned())
            }
        })
        .await?;
        self.open_firewall(store, site.clone()).await?;
        store.state().silent = 0..0;
        store.order(VAULT, 10, 4);
        self.settle_store(store).await?;
        self.remove_spares(store, site).await
    }

    /// Changes the number of seats and perhaps changes it back, with the command. Then all restart with their former flags.
    async fn resize(&mut self, store: &Store, stream: &mut Stream) -> Result<(), Violation> {
        let before = store.keepers();
        let other = self.other_size(store, stream);
        self.add_machines(store, other).await?;
        let (_role, owner) = self.lock(store).await?;
        let sizes = [other, before];
        for seats in sizes.into_iter().take(1 + stream.index(2)) {
            let node = self.operator(store);
            let patience = stream.micros(0, 1_000_000);
            self.without_disturbance(store, None, async |world| {
                // The first call is interrupted.
                let _ = timeout(patience, node.resize_electors(seats as u8)).await;
                let resized = node.resize_electors(seats as u8).await;
                resized.map_err(|error| world.broken_store(error.to_string()))?;
                sleep(Duration::from_secs(3)).await;
                Ok(())
            })
            .await?;
            store.state().keepers = seats;
        }
        if !owner.is_owner() {
            return Err(self.broken_store("a resize has ended a lease".to_owned()));
        }
        self.restart_keepers(store).await?;
        self.await_electors(store).await?;
        for slot in store.keepers()..before.max(other) {
            self.stop(slot).await;
            store.uninstall(slot);
        }
        let electors = self.operator(store).electors().await;
        if electors
            .iter()
            .any(|own| own.group.len() != usize::from(store.keepers()))
        {
            return Err(self.broken_store(format!("a restart has undone a resize: {electors:?}")));
        }
        Ok(())
    }

    /// Resizes without the command: new seats start, the others restart with the new number, surplus ones stop, and the store is recovered.
    async fn resize_by_restarts(&mut self, store: &Store, seats: Slot) -> Result<(), Violation> {
        let before = store.keepers();
        self.add_machines(store, seats).await?;
        for slot in 0..before.min(seats) {
            self.stop(slot).await;
            let machine = store.uninstall(slot).expect("it was a keeper");
            let seats = seats as u8;
            store.install(slot, Machine { seats, ..machine });
            self.start(slot).await?;
            sleep(APART).await;
            store.order(VAULT, 10, 4);
        }
        sleep(Duration::from_secs(2)).await;
        for slot in seats..before {
            self.stop(slot).await;
            store.uninstall(slot);
        }
        store.state().keepers = seats;
        self.await_store(self.scenario.bound(), async || {
            let recovered = self.operator(store).recover_store().await;
            recovered
                .map(drop)
                .map_err(|error| format!("the store is not recovered: {error}"))
        })
        .await?;
        self.await_electors(store).await
    }

    /// Every state directory is lost, possibly just after a recovery. The stores stay, and no fence may fall.
    async fn rebuild_electors(
        &mut self,
        store: &Store,
        stream: &mut Stream,
    ) -> Result<(), Violation> {
        store.state().ledger.on_crash(self.network.now());
        let survivors = if stream.percent(50) {
            1
        } else {
            store.keepers()
        };
        for slot in 0..store.keepers() {
            self.crash(slot);
        }
        for slot in 0..survivors {
            self.start(slot).await?;
        }
        if survivors < store.keepers() {
            self.await_store(self.scenario.bound(), async || {
                let recovered = self.operator(store).recover_electors().await;
                recovered
                    .map(drop)
                    .map_err(|error| format!("the electors are not recovered: {error}"))
            })
            .await?;
        }
        let before = self.lock(store).await?.1.fence();
        // A process that survives would tell the new group of the last fence.
        let running = Vec::from_iter((0..self.spares().start).filter(|slot| self.crash(*slot)));
        store.state().ledger.on_crash(self.network.now());
        for slot in 0..store.keepers() {
            store.empty_state_directory(slot);
            self.start(slot).await?;
        }
        for slot in running.into_iter().filter(|slot| *slot >= store.keepers()) {
            self.start(slot).await?;
        }
        let after = self.lock(store).await?.1.fence();
        let mut faults = self.scenario.plan.faults.iter();
        let is_any_clock_wrong = faults
            .any(|fault| matches!(fault.what, Breakage::Jump { .. } | Breakage::Drift { .. }));
        if after <= before && !is_any_clock_wrong {
            let what = format!("the fence has fallen from {before} to {after} in a rebuild");
            return Err(self.broken_store(what));
        }
        Ok(())
    }

    /// The leader's node is shut down in good order, and starts again.
    async fn stop_leader(&mut self, store: &Store) -> Result<(), Violation> {
        let keepers = self.own_keepers(store);
        let leader = keepers.iter().find(|keeper| keeper.is_leader);
        let slot = leader.map_or(0, |leader| Slot::from(leader.seat) - 1);
        self.without_disturbance(store, Some(slot), async |world| {
            world.stop(slot).await;
            sleep(Duration::from_secs(12)).await;
            Ok(())
        })
        .await?;
        self.start(slot).await
    }

    /// Checks that no send waits long during an action, and that no message runs twice. The programs at one place may be stopped.
    async fn without_disturbance(
        &mut self,
        store: &Store,
        stopped: Option<Slot>,
        action: impl AsyncFnOnce(&mut Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        store.state().ledger.forbid_repeats(stopped);
        let pause = tokio::select! {
            biased;
            pause = store.send_until_slow(stopped, PAUSE_MAX) => pause,
            done = async {
                sleep(Duration::from_secs(1)).await;
                action(self).await
            } => {
                store.state().ledger.allow_repeats();
                return done;
            }
        };
        Err(self.broken_store(format!("a send has waited for {pause:?}")))
    }

    /// One of 1, 3 and 5 other than the present number of keepers, for which there are places.
    fn other_size(&self, store: &Store, stream: &mut Stream) -> Slot {
        let now = self.network.now();
        let usable = (0..5).take_while(|slot| !self.scenario.plan.stands_still(*slot, now));
        let places = usable.count() as Slot;
        let mut sizes = vec![1, 3, 5];
        sizes.retain(|size| *size <= places && size.abs_diff(store.keepers()) == 2);
        if sizes.is_empty() {
            store.keepers()
        } else {
            *stream.pick(&sizes)
        }
    }

    /// Starts a new machine for each seat that is added.
    async fn add_machines(&mut self, store: &Store, seats: Slot) -> Result<(), Violation> {
        for slot in store.keepers()..seats {
            self.stop(slot).await;
            let machine = store.new_machine(slot as u8 + 1, seats as u8);
            self.boot(store, slot, machine).await?;
        }
        Ok(())
    }

    /// Starts machines at the spare places, behind a firewall, and returns their places.
    async fn boot_apart(
        &mut self,
        store: &Store,
        machines: Vec<Machine>,
    ) -> Result<Range<Slot>, Violation> {
        let spares = self.spares();
        let places = 0..=self.guest_place();
        let edges = (places.clone()).flat_map(|from| places.clone().map(move |to| (from, to)));
        let edges = edges.filter(|(from, to)| spares.contains(from) != spares.contains(to));
        let dice = Dice {
            seed: self.scenario.seed,
            fault: 0,
            part: 0,
        };
        let firewall = Rule::new(Some(edges.collect()), Effect::Cut, dice);
        self.network.impose(FIREWALL, firewall);
        let used = spares.start..spares.start + machines.len() as Slot;
        for (slot, machine) in used.clone().zip(machines) {
            self.boot(store, slot, machine).await?;
        }
        Ok(used)
    }

    /// Waits until the nodes at these places have met the first keeper, and the electors have sorted themselves out.
    async fn open_firewall(&self, store: &Store, apart: Range<Slot>) -> Result<(), Violation> {
        self.network.lift(FIREWALL);
        let first = self.own_keepers(store)[0].node;
        self.await_store(self.scenario.reading_bound(), async || {
            for program in self.mesh.programs(|slot| apart.contains(&slot)) {
                let members = program.node().members().await;
                if members.iter().all(|member| member.id != first) {
                    return Err("two sites do not meet".to_owned());
                }
            }
            Ok(())
        })
        .await?;
        sleep(Duration::from_secs(5)).await;
        Ok(())
    }

    /// Stops the spare machines one at a time, since they may have the electors' seats.
    async fn remove_spares(&mut self, store: &Store, spares: Range<Slot>) -> Result<(), Violation> {
        for slot in spares {
            self.stop(slot).await;
            store.uninstall(slot);
            sleep(Duration::from_secs(5)).await;
        }
        // A single elector that has given way to another one cannot tell that this is gone for good.
        if store.keepers() == 1 {
            let _ = self.operator(store).recover_electors().await;
        }
        self.await_electors(store).await
    }

    async fn boot(&mut self, store: &Store, slot: Slot, machine: Machine) -> Result<(), Violation> {
        store.install(slot, machine);
        self.mesh.seats()[usize::from(slot)].place.change_key();
        self.start(slot).await
    }

    /// Shuts the node at a place down, if there is one.
    async fn stop(&mut self, slot: Slot) {
        self.leave(slot);
        while self.mesh.current(slot).is_some() {
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn await_keepers(&self, store: &Store) -> Result<(), Violation> {
        self.await_store(self.scenario.bound(), async || {
            let keepers = self.own_keepers(store);
            match keepers.iter().find(|own| own.trouble.is_some()) {
                Some(keeper) => Err(format!("a keeper does not join: {keeper:?}")),
                None => Ok(()),
            }
        })
        .await
    }

    /// Waits until the electors on the keepers' nodes vote.
    async fn await_electors(&self, store: &Store) -> Result<(), Violation> {
        self.await_store(self.scenario.bound(), async || {
            for program in self.mesh.programs(|slot| slot < store.keepers()) {
                let own = program
                    .node()
                    .own_elector()
                    .expect("a keeper is an elector");
                if !matches!(own.state, ElectorState::Leads | ElectorState::Votes) {
                    return Err(format!("an elector does not vote: {own:?}"));
                }
            }
            Ok(())
        })
        .await
    }

    /// Takes a lock at the operator's node.
    pub(super) async fn lock(&self, store: &Store) -> Result<(UniqueRole, Owner), Violation> {
        let node = self.operator(store);
        let owned = timeout(self.scenario.bound(), async {
            let mut role = node.register_unique("master").await.ok()?;
            loop {
                if let Ownership::Owner(owner) = role.next().await? {
                    return Some((role, owner));
                }
            }
        });
        let owned = owned.await.ok().flatten();
        owned.ok_or_else(|| self.broken_store("a unique role gets no owner".to_owned()))
    }

    /// The places beyond those of the scenario and of five keepers.
    pub(super) fn spares(&self) -> Range<Slot> {
        let first = self.scenario.nodes.max(5);
        first..first + SPARES
    }

    /// The place of the guest, which no fault of the plan touches.
    pub(super) fn guest_place(&self) -> Slot {
        self.spares().end
    }
}
