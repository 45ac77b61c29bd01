//! What happens to a store after the faults of the plan: scarcity, wrong dates, idle hours, damage and restores.
//!
//! These come one at a time, since docs/reference/kept-messages.md tolerates some of them only while the other keepers are well.
//! After each, the store has to drain, hold every confirmed message, and have the same state on all disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast::{Credential, KeeperInfo, KeptError, Node, Rights};
use rolecast_kept::simulated::{Image, SimDisk};
use rolecast_kept::{Config, Keeper, Now};
use rolecast_membership::Time;
use rolecast_sim::internal::{NodePlace, Purpose, Stream};
use tokio::time::{sleep, timeout};

use super::World;
use crate::check::{Broken, Name, Violation};
use crate::quic::mesh::Seat;
use crate::quic::store::{JOBS, ORDERS, Store, VAULT, scarcity};
use crate::scenario::plan::Slot;

/// How many incidents a run has.
const INCIDENTS: usize = 3;
const LOOK_EVERY: Duration = Duration::from_millis(500);
const DAY_MS: i64 = 86_400_000;
const HOUR: Duration = Duration::from_secs(3_600);
/// In a calm mesh, messages are stored and finished within this time.
const DRAINS_WITHIN: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
enum Incident {
    Scarcity,
    PowerCut,
    WrongDates,
    IdleHours,
    Restore,
    FullDisk,
    DamagedMinority,
    LostMajority,
    StalledDisks,
}

/// The files of one keeper, and the messages that were confirmed when they were copied.
struct Backup {
    image: Image,
    messages: BTreeSet<usize>,
}

impl World<'_> {
    pub(super) fn start_guest(&self) {
        let Some(store) = self.store.clone() else {
            return;
        };
        let slot = self.guest_place();
        let start = NodePlace::default().next(self.scenario.seed, slot, &self.network);
        let name = Name {
            slot,
            incarnation: start.incarnation,
        };
        let rights = Rights::new([Store::GUEST_ROLE], [Store::GUEST_ROLE]).expect("it is a role");
        let credential = Credential::issue(&self.secret, "guest", rights, 24 * HOUR);
        let builder = Node::builder()
            .credential(credential.expect("its name is valid"))
            .listen(start.addr)
            .seeds(self.seeds())
            .profile(self.scenario.profile)
            .environment(start.environment(&self.network, None));
        start.process.spawn(store.intrude(name, builder));
    }

    /// Lets some incidents happen to a store whose mesh has healed.
    pub(super) async fn try_the_store(&mut self) -> Result<(), Violation> {
        let is_well =
            self.scenario.core.is_none() && self.paused.is_empty() && self.scenario.is_used(0);
        let Some(store) = self.store.clone().filter(|_| is_well) else {
            return Ok(());
        };
        let mut stream = Stream::new(self.scenario.seed, Purpose::Operator, 1);
        let places = usize::from(self.spares().end);
        self.mesh.seats().resize_with(places, Seat::default);
        self.start_keepers(&store).await?;
        self.settle_store(&store).await?;
        // Enough for several segments and a checkpoint.
        store.order(VAULT, 30_000, 10);
        store.order(ORDERS, 60_000, 12);
        self.settle_store(&store).await?;
        let messages = store.state().ledger.confirmed();
        let image = store.disk(0).lock().image();
        let backup = Backup { image, messages };
        store.start_audit();
        let mut actions = Stream::new(self.scenario.seed, Purpose::Operator, 4);
        let operates_before = actions.index(INCIDENTS);
        for number in 0..INCIDENTS {
            if number == operates_before {
                self.operate_machines(&store, &mut actions).await?;
            }
            let incident = *stream.pick(&[
                Incident::Scarcity,
                Incident::PowerCut,
                Incident::WrongDates,
                Incident::IdleHours,
                Incident::Restore,
                Incident::FullDisk,
                Incident::DamagedMinority,
                Incident::LostMajority,
                Incident::StalledDisks,
            ]);
            let slot = stream.index(store.keepers().into()) as Slot;
            store.state().is_sending = true;
            sleep(stream.micros(1_000_000, 4_000_000)).await;
            self.watch
                .line(format_args!("FAULT {incident:?} at {slot}"));
            match incident {
                Incident::Scarcity => self.run_short(&store, &mut stream).await?,
                Incident::PowerCut => self.restart_keepers(&store).await?,
                Incident::WrongDates => self.set_dates_wrong(&store, &mut stream).await?,
                Incident::IdleHours => self.idle(&store, &mut stream).await?,
                Incident::Restore => self.restore(&store, slot, &backup).await?,
                Incident::FullDisk => self.fill_disk(&store, slot).await?,
                Incident::DamagedMinority => self.damage(&store, slot, &mut stream).await?,
                Incident::LostMajority => self.lose_majority(&store).await?,
                Incident::StalledDisks => self.stall_disks(&store).await?,
            }
            self.settle_store(&store).await?;
        }
        self.work_calmly(&store).await?;
        self.empty(&store).await
    }

    /// Every disk fails for a while, during which the messages are read.
    async fn run_short(&mut self, store: &Store, stream: &mut Stream) -> Result<(), Violation> {
        let scarcity = scarcity(stream);
        for slot in 0..store.keepers() {
            store.disk(slot).lock().scarcity = Some(scarcity);
        }
        if stream.percent(30) {
            self.restart_keepers(store).await?;
        }
        // The store need not answer.
        let _ = timeout(Duration::from_secs(3), self.read_role(store, VAULT)).await;
        sleep(stream.micros(0, 5_000_000)).await;
        for slot in 0..store.keepers() {
            store.disk(slot).lock().scarcity = None;
        }
        Ok(())
    }

    /// All keepers boot days behind, or one of three days ahead. Messages are stored, and the dates are corrected before the next boot or with it.
    async fn set_dates_wrong(
        &mut self,
        store: &Store,
        stream: &mut Stream,
    ) -> Result<(), Violation> {
        let error_ms = stream.between(5, 400) as i64 * DAY_MS;
        if store.keepers() > 1 && stream.percent(30) {
            self.set_date_error(0..1, error_ms);
        } else {
            self.set_date_error(0..store.keepers(), -error_ms);
        }
        self.restart_keepers(store).await?;
        self.settle_store(store).await?;
        store.order(VAULT, 10, 2);
        self.settle_store(store).await?;
        self.set_date_error(0..store.keepers(), 0);
        if stream.percent(50) {
            sleep(Duration::from_secs(3)).await;
        }
        self.restart_keepers(store).await
    }

    fn set_date_error(&self, slots: std::ops::Range<Slot>, error_ms: i64) {
        for slot in slots {
            self.mesh.seats()[usize::from(slot)]
                .place
                .set_date_error(error_ms);
            self.show_wall_clock(slot);
        }
    }

    /// Nothing is sent for hours. Few runs can afford to live through one, so in the others all clocks jump.
    async fn idle(&mut self, store: &Store, stream: &mut Stream) -> Result<(), Violation> {
        self.settle_store(store).await?;
        if stream.percent(2) {
            sleep(HOUR + HOUR / 10).await;
            return Ok(());
        }
        let length = HOUR * stream.between(2, 6) as u32;
        store.state().ledger.on_jump(length);
        for slot in 0..self.spares().end {
            let now = self.network.now();
            self.mesh.seats()[usize::from(slot)]
                .place
                .jump(now, length.as_micros() as i64);
            self.clock_changed(slot);
            self.show_wall_clock(slot);
        }
        Ok(())
    }

    /// All disks are lost, and one gets an old copy, while the workers on the other nodes keep running.
    async fn restore(
        &mut self,
        store: &Store,
        slot: Slot,
        backup: &Backup,
    ) -> Result<(), Violation> {
        // A single keeper works with a copy of its files at once, so the manual has the senders wait.
        self.settle_store(store).await?;
        sleep(Duration::from_secs(6)).await;
        for keeper in 0..store.keepers() {
            self.crash(keeper);
            let image = if keeper == slot {
                backup.image.clone()
            } else {
                Image::new()
            };
            store.disk(keeper).lock().restore(image);
        }
        store.state().ledger.on_restore(&backup.messages);
        store.leave_audit_to_survivors();
        self.start_keepers(store).await?;
        self.await_store(self.scenario.bound(), async || {
            let recovered = self.operator(store).recover_store().await;
            recovered
                .map(drop)
                .map_err(|error| format!("the store is not recovered: {error}"))
        })
        .await?;
        store.order(ORDERS, 10, 4);
        store.order(JOBS, 10, 4);
        Ok(())
    }

    /// One disk is full. If there are three, the others have to store more than its reserve.
    async fn fill_disk(&mut self, store: &Store, slot: Slot) -> Result<(), Violation> {
        self.settle_store(store).await?;
        let disk = store.disk(slot);
        disk.lock().capacity = 0;
        sleep(Duration::from_secs(8)).await;
        let first = store.state().ledger.count();
        for _ in 0..8 {
            store.order(ORDERS, 100_000, 2);
            sleep(Duration::from_secs(1)).await;
        }
        sleep(Duration::from_secs(5)).await;
        disk.lock().capacity = u64::MAX;
        if store.keepers() > 1 && !store.state().ledger.are_confirmed_from(first) {
            return Err(self.broken_store(format!("the full disk at {slot} stops the sends")));
        }
        Ok(())
    }

    async fn damage(
        &mut self,
        store: &Store,
        slot: Slot,
        stream: &mut Stream,
    ) -> Result<(), Violation> {
        if store.keepers() == 1 {
            return Ok(());
        }
        store.state().ledger.on_crash(self.network.now());
        self.crash(slot);
        let disk = store.disk(slot);
        match stream.index(3) {
            0 => disk.lock().restore(Image::new()),
            1 => disk.lock().lose_file(),
            _ => (0..8).for_each(|_| disk.lock().flip_bit()),
        }
        self.start(slot).await
    }

    /// A majority of the disks is damaged, which has to stop the store. Then they are put back.
    async fn lose_majority(&mut self, store: &Store) -> Result<(), Violation> {
        let majority = 0..store.keepers() / 2 + 1;
        let mut images = Vec::new();
        store.state().ledger.on_crash(self.network.now());
        for slot in 0..store.keepers() {
            self.crash(slot);
        }
        for slot in majority.clone() {
            let disk = store.disk(slot);
            let mut image = disk.lock().image();
            images.push(image.clone());
            image.retain(|name, _| name == "store");
            disk.lock().restore(image);
        }
        self.start_keepers(store).await?;
        sleep(Duration::from_secs(15)).await;
        if self
            .own_keepers(store)
            .iter()
            .any(|keeper| keeper.is_leader)
        {
            return Err(self.broken_store("the store works without a majority".to_owned()));
        }
        for (slot, image) in majority.zip(images) {
            self.crash(slot);
            store.disk(slot).lock().restore(image);
        }
        self.start_keepers(store).await
    }

    /// All disks hang for longer than a lease lasts.
    async fn stall_disks(&mut self, store: &Store) -> Result<(), Violation> {
        self.settle_store(store).await?;
        let (_role, owner) = self.lock(store).await?;
        for is_stalled in [true, false] {
            for slot in 0..store.keepers() {
                store.disk(slot).lock().is_stalled = is_stalled;
            }
            if is_stalled {
                sleep(Duration::from_secs(20)).await;
            }
        }
        if !owner.is_owner() {
            return Err(self.broken_store("stalled disks have ended a lease".to_owned()));
        }
        Ok(())
    }

    /// Without faults, everything is stored and finished soon, a group or an in-order consumer runs one message at a time, and no worker is idle while a message could start.
    async fn work_calmly(&mut self, store: &Store) -> Result<(), Violation> {
        sleep(Duration::from_secs(6)).await;
        // A message whose confirmation was lost holds up its group like any other, so the ledger has to know it.
        self.await_store(DRAINS_WITHIN, async || {
            for role in [ORDERS, JOBS] {
                let read = self.read_role(store, role).await;
                let read = read.map_err(|error| format!("{role} cannot be read: {error}"))?;
                store.state().ledger.on_read(&read);
            }
            Ok(())
        })
        .await?;
        let first = store.state().ledger.count();
        store.order(ORDERS, 100, 12);
        store.order(JOBS, 100, 12);
        self.await_store(DRAINS_WITHIN, async || {
            let now = self.network.now();
            store.check(Name::default(), |ledger| ledger.check_liveness(first, now));
            let ledger = &store.state().ledger;
            if !ledger.are_confirmed_from(first) {
                return Err("a calm store does not confirm a message".to_owned());
            }
            ledger.check_finished(now)
        })
        .await
    }

    /// Once everything is purged, the files shrink.
    async fn empty(&mut self, store: &Store) -> Result<(), Violation> {
        store.state().ledger.on_restore(&BTreeSet::new());
        self.await_store(self.scenario.bound(), async || {
            for role in [ORDERS, JOBS, VAULT] {
                let purged = self.operator(store).kept(role).purge().await;
                purged.map_err(|error| format!("{role} is not purged: {error}"))?;
            }
            let keepers = self.own_keepers(store);
            match keepers
                .iter()
                .find(|keeper| keeper.bytes > keeper.bytes_max / 3)
            {
                Some(keeper) => Err(format!("an empty store does not shrink: {keeper:?}")),
                None => Ok(()),
            }
        })
        .await
    }

    /// Stops the senders, and waits until the keepers are well and the consumers have finished everything.
    pub(super) async fn settle_store(&self, store: &Store) -> Result<(), Violation> {
        store.state().is_sending = false;
        self.await_store(self.scenario.reading_bound(), async || {
            let keepers = self.own_keepers(store);
            let is_well = |keeper: &KeeperInfo| {
                keeper.trouble.is_none()
                    && keeper.missing == 0
                    && keeper.commit_index == keepers[0].commit_index
            };
            if !keepers.iter().all(is_well) || !keepers.iter().any(|keeper| keeper.is_leader) {
                return Err(format!("the keepers do not get well: {keepers:?}"));
            }
            if store.is_busy() {
                return Err("a send does not end".to_owned());
            }
            store.state().ledger.check_finished(self.network.now())?;
            let read = self.read_role(store, VAULT).await;
            let read = read.map_err(|error| format!("the messages cannot be read: {error}"))?;
            store.check(Name::default(), |ledger| {
                ledger.check_vault(&read, self.network.now())
            });
            Ok(())
        })
        .await?;
        self.compare_disks(store)
    }

    async fn read_role(&self, store: &Store, role: &str) -> Result<BTreeSet<usize>, KeptError> {
        let mut messages = self.operator(store).kept(role).read(0);
        let mut numbers = BTreeSet::new();
        while let Some(message) = messages.next().await? {
            store.check(Name::default(), |ledger| {
                numbers.insert(ledger.on_seen(role, message.position, &message.payload)?);
                Ok(())
            });
        }
        Ok(numbers)
    }

    /// Opens a copy of each disk: what its checkpoint and its log add up to has to be the same at the same index.
    fn compare_disks(&self, store: &Store) -> Result<(), Violation> {
        let mut states = BTreeMap::new();
        for slot in (0..store.keepers()).filter(|_| store.keepers() > 1) {
            let copy = SimDisk::new(0);
            copy.lock().restore(store.disk(slot).lock().image());
            let config = Config {
                seat: slot as u8 + 1,
                seats: store.keepers() as u8,
                bytes_max: u64::MAX,
                ids_max: rolecast_kept::IDS_MIN,
                turn_work: rolecast_kept::TURN_WORK,
                seed: 0,
            };
            let now = Now {
                time: Time::ZERO,
                wall_ms: 0,
            };
            let keeper = Keeper::open(now, config, Box::new(copy)).expect("the copy has no faults");
            let (index, state) = keeper.fingerprint();
            if keeper.damage().is_some() || *states.entry(index).or_insert(state) != state {
                let what = format!(
                    "the disk at {slot} has another state at index {index}; its damage is {:?}",
                    keeper.damage()
                );
                return Err(self.broken_store(what));
            }
        }
        Ok(())
    }

    /// Waits until a check passes. If it does not in time, its last error is the broken promise.
    pub(super) async fn await_store(
        &self,
        within: Duration,
        check: impl AsyncFn() -> Result<(), String>,
    ) -> Result<(), Violation> {
        let since = self.network.now();
        loop {
            sleep(LOOK_EVERY).await;
            match check().await {
                Ok(()) => return Ok(()),
                Err(what) if self.network.now().since(since) > within => {
                    return Err(self.broken_store(what));
                }
                Err(_) => {}
            }
        }
    }

    pub(super) async fn restart_keepers(&mut self, store: &Store) -> Result<(), Violation> {
        store.state().ledger.on_crash(self.network.now());
        for slot in 0..store.keepers() {
            self.crash(slot);
        }
        self.start_keepers(store).await
    }

    async fn start_keepers(&mut self, store: &Store) -> Result<(), Violation> {
        for slot in 0..store.keepers() {
            let current = self.mesh.current(slot);
            if current.is_none_or(|running| self.leaving.contains(&running.program.id())) {
                self.crash(slot);
                self.start(slot).await?;
            }
        }
        Ok(())
    }

    pub(super) fn own_keepers(&self, store: &Store) -> Vec<KeeperInfo> {
        let programs = self.mesh.programs(|slot| slot < store.keepers());
        programs
            .iter()
            .filter_map(|program| program.node().own_keeper())
            .collect()
    }

    /// The node from which the operator works.
    pub(super) fn operator(&self, store: &Store) -> Node {
        store.members().pop().expect("the keepers run").node
    }

    pub(super) fn broken_store(&self, what: String) -> Violation {
        self.violation(Name::default(), Broken::Kept { what })
    }
}
