//! The faults of a run, within what the store promises to survive.
//!
//! At most a minority of the disks is bad until it is repaired, and one wall clock is wrong.
//! While a disk may have gone back in time, no seat is away for ten seconds.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;
use rolecast_kept::simulated::Image;
use rolecast_kept::simulated::cluster::{Cluster, DELAY_MS_MAX};

use super::{Timer, World};

/// While a disk may have gone back in time, faults end after this long, and pause for so long.
const STORM_MS: u64 = 5_000;
const CALM_MS: u64 = 2_000;

pub(super) struct Faults {
    /// The mean time between two faults.
    pause_ms: u64,
    has_wrong_clock: bool,
    damages_disks: bool,
    bad: BTreeMap<usize, Bad>,
    /// The keepers that have been members of the working group.
    joined: BTreeSet<usize>,
    backups: BTreeMap<usize, Image>,
    calm_until_ms: u64,
    /// The last time at which a keeper was known to be in trouble.
    pub(super) disturbed_ms: u64,
    /// The disks that have ever been damaged. Bits may be flipped in parts that their keepers have not read.
    damaged: BTreeSet<usize>,
}

struct Bad {
    may_go_back: bool,
    /// Whether its keeper has opened it since. A running keeper finds only the damage that it reads.
    is_reopened: bool,
}

impl Faults {
    pub(super) fn new(cluster: &mut Cluster) -> Self {
        let mut faults = Faults::without_losses(cluster);
        faults.damages_disks = true;
        faults.has_wrong_clock = cluster.rng.random();
        if faults.has_wrong_clock {
            let rng = &mut cluster.rng;
            let node = rng.random_range(0..cluster.nodes.len());
            cluster.nodes[node].wall_lead_ms = [-3_600_000, 3_600_000][rng.random_range(0..2)];
        }
        faults
    }

    /// For a store in which any one keeper may become the majority.
    pub(super) fn without_losses(cluster: &mut Cluster) -> Self {
        let rng = &mut cluster.rng;
        cluster.network.fault_rate = [0.0, 0.0, 0.01, 0.05][rng.random_range(0..4)];
        let pause_ms = [300, 1_000, 2_000][rng.random_range(0..3)];
        for node in cluster.all() {
            if cluster.rng.random_bool(0.2) {
                cluster.nodes[node].disk.lock().fails_after = Some(cluster.rng.random_range(0..24));
            }
            cluster.start(node);
        }
        Faults {
            pause_ms,
            has_wrong_clock: false,
            damages_disks: false,
            bad: BTreeMap::new(),
            joined: BTreeSet::new(),
            backups: BTreeMap::new(),
            calm_until_ms: 0,
            disturbed_ms: 0,
            damaged: BTreeSet::new(),
        }
    }

    pub(super) fn are_suspended(&self, now_ms: u64) -> bool {
        now_ms < self.calm_until_ms
    }

    pub(super) fn is_disk_intact(&self, node: usize) -> bool {
        !self.damaged.contains(&node)
    }

    /// How far the store's time may run ahead. A keeper whose clock is wrong goes by those of the others, which it learns late.
    pub(super) fn clock_error_ms(&self) -> u64 {
        u64::from(self.has_wrong_clock) * DELAY_MS_MAX
    }
}

impl World {
    pub(super) fn inject(&mut self) {
        if self.is_draining {
            return;
        }
        self.note_repairs();
        if self.faults.damages_disks {
            // A backup may be that of a directory that was replaced since.
            self.readmit_retired();
        }
        let now_ms = self.cluster.now_ms;
        let pause_ms = self.below(2 * self.faults.pause_ms).min(2_000);
        self.after(pause_ms, Timer::Fault);
        let may_go_back = self.faults.bad.values().any(|bad| bad.may_go_back);
        if may_go_back && now_ms + pause_ms > self.faults.calm_until_ms + STORM_MS {
            self.heal();
            self.faults.calm_until_ms = now_ms + CALM_MS;
        }
        if now_ms < self.faults.calm_until_ms {
            return;
        }
        let node = match self.cluster.leader() {
            Some(leader) if self.below(3) == 0 => leader,
            _ => self.below(self.cluster.nodes.len() as u64) as usize,
        };
        if self.has_jobs {
            // Leases need a store that mostly works, so faults are rarer and end sooner.
            if self.below(2_500) >= self.faults.pause_ms {
                return;
            }
            self.faults.disturbed_ms = now_ms;
            let length_ms = 10 + self.below(4_000);
            self.after(length_ms, Timer::Heal);
            if self.below(6) == 0 {
                return self.hand_over();
            }
        }
        match self.below(24) {
            0..5 => self.heal(),
            5..9 => self.cluster.all().for_each(|node| self.start(node)),
            9..14 => self.crash(node),
            14..17 => self.partition(node),
            17..20 => self.hamper_disk(node),
            _ if self.faults.damages_disks => self.damage_disk(node),
            _ => {}
        }
    }

    /// Since when a leader has served without any fault, as far as the calls of this function have seen.
    pub(super) fn calm_since_ms(&mut self) -> u64 {
        let cluster = &self.cluster;
        let is_well = |node: usize| {
            let own = &cluster.nodes[node];
            own.stalled_until_ms <= cluster.now_ms
                && own.disk.lock().capacity == u64::MAX
                && cluster.status(node).is_some_and(|status| {
                    status.trouble.is_none()
                        && status.missing == 0
                        && status.room_bytes > 32 << 10
                        && status.seats == own.seats
                })
        };
        if cluster.network.fault_rate > 0.0
            || !cluster.network.cut.is_empty()
            || !cluster.all().all(is_well)
            || cluster.leader().is_none()
        {
            self.faults.disturbed_ms = cluster.now_ms;
        }
        self.faults.disturbed_ms
    }

    fn crash(&mut self, node: usize) {
        match self.below(8) {
            0 => self.cluster.kill(node),
            1 | 2 => self.cluster.cut_power(node),
            3 => {
                self.cluster.cut_all_power();
                return self.cluster.all().for_each(|node| self.start(node));
            }
            _ => {
                let bits = self.below(8);
                let changes = self.below(2 << bits) as u32;
                self.cluster.nodes[node].disk.lock().fails_after = Some(changes);
            }
        }
        if self.below(2) == 0 {
            self.start(node);
        }
    }

    pub(super) fn partition(&mut self, node: usize) {
        let way = self.below(4);
        for other in self.cluster.all() {
            let links = match way {
                0 => vec![(node, other)],
                1 => vec![(other, node)],
                2 if self.below(2) == 0 => vec![],
                _ => vec![(node, other), (other, node)],
            };
            self.cluster.network.cut.extend(links);
        }
    }

    pub(super) fn hamper_disk(&mut self, node: usize) {
        if self.below(2) == 0 {
            let until_ms = self.cluster.now_ms + (100 << self.below(6));
            self.cluster.nodes[node].stalled_until_ms = until_ms;
        } else {
            let free = self.below(2) * self.below(self.cluster.bytes_max / 4);
            let mut disk = self.cluster.nodes[node].disk.lock();
            disk.capacity = disk.bytes() + free;
        }
    }

    fn damage_disk(&mut self, node: usize) {
        let bad = &self.faults.bad;
        let other = (node + 1) % self.cluster.nodes.len();
        let is_bad = bad.contains_key(&node);
        let is_other_bad = bad.contains_key(&other);
        // A directory that has never voted is as good as a lost one.
        let is_founded = self.faults.joined.len() == self.cluster.nodes.len();
        if !is_founded || !is_bad && bad.len() >= self.cluster.nodes.len() / 2 {
            return;
        }
        let disk = self.cluster.nodes[node].disk.clone();
        let way = self.below(8);
        if way >= 2 {
            self.cluster.cut_power(node);
        }
        match (way, self.faults.backups.get(&node)) {
            (0..3, _) => (0..1 << (2 * way)).for_each(|_| disk.lock().flip_bit()),
            (3, _) => disk.lock().lose_file(),
            (4, _) => disk.lock().restore(Image::new()),
            (5, _) if !is_other_bad => {
                let copy = self.cluster.nodes[other].disk.lock().image();
                disk.lock().restore(copy);
            }
            (_, Some(backup)) => disk.lock().restore(backup.clone()),
            (_, None) => return,
        }
        // Damage to the end of a log may look like a torn write.
        let may_go_back = way != 4;
        if may_go_back && !self.faults.bad.values().any(|bad| bad.may_go_back) {
            // The storm counts from here, as does a restarted keeper's patience.
            self.faults.calm_until_ms = self.cluster.now_ms;
        }
        let bad = Bad {
            may_go_back,
            is_reopened: false,
        };
        self.faults.bad.insert(node, bad);
        self.faults.damaged.insert(node);
        self.start(node);
    }

    /// Also takes backups of good disks.
    fn note_repairs(&mut self) {
        for node in self.cluster.all() {
            let status = self.cluster.status(node);
            let is_well =
                status.is_some_and(|status| status.trouble.is_none() && status.missing == 0);
            self.faults.joined.extend(is_well.then_some(node));
            match self.faults.bad.get(&node).map(|bad| bad.is_reopened) {
                Some(true) if is_well => {
                    self.faults.bad.remove(&node);
                    self.count("repaired disks");
                }
                Some(false) if self.below(4) == 0 => self.cluster.kill(node),
                None if self.below(12) == 0 => {
                    let image = self.cluster.nodes[node].disk.lock().image();
                    self.faults.backups.insert(node, image);
                }
                _ => {}
            }
        }
    }

    fn start(&mut self, node: usize) {
        if self.cluster.nodes[node].keeper.is_none() {
            self.cluster.start(node);
            if let Some(bad) = self.faults.bad.get_mut(&node) {
                bad.is_reopened = true;
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.cluster.network.cut.clear();
        for node in self.cluster.all() {
            let own = &mut self.cluster.nodes[node];
            own.stalled_until_ms = 0;
            let mut disk = own.disk.lock();
            disk.fails_after = None;
            disk.capacity = u64::MAX;
            drop(disk);
            self.start(node);
        }
    }

    pub(super) fn end_faults(&mut self) {
        for (node, _) in self.faults.bad.iter().filter(|(_, bad)| !bad.is_reopened) {
            self.cluster.kill(*node);
        }
        self.cluster.network.fault_rate = 0.0;
        self.heal();
    }
}
