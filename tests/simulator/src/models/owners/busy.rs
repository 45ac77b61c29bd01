//! What a busy run adds: constant work, faults that are aimed at rare moments, and drills that time the electors after the faults.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rolecast_quorum::FormerOwner;

use super::clock::Instant;
use super::{CHANNEL, MS, PATTERN, PER_MILLE, ROLES, SECOND, World, name};

/// A role that no crashed process has claimed.
const DRILLED_ROLE: &str = "drill";

impl World {
    /// Lets the processes claim, release, send and pause their reading until this time.
    pub(super) fn work_until(&mut self, end: Instant) -> Result<(), String> {
        while self.now < end {
            let next = self.now + self.rng.random_range(1..300 * MS);
            self.go_to(next.min(end))?;
            let machine = self.rng.random_range(self.electors..self.spares);
            let role = ROLES[self.rng.random_range(0..ROLES.len())];
            match self.rng.random_range(0..13) {
                0..3 => self.claim(machine, role),
                3 => self.release(machine, role),
                4 => {
                    self.release(machine, role);
                    self.claim(machine, role);
                }
                choice @ 5..8 => self.set_full(machine, choice == 5),
                8 => self.adopt_too_late(machine),
                _ => self.append(machine),
            }
            if self.now >= self.repair_at {
                self.repair_at = self.now + self.rng.random_range(SECOND..8 * SECOND);
                self.connect_all();
                self.start_dead();
            }
        }
        Ok(())
    }

    /// Adopts an ownership that has ended, as a client does that stalls during a move. The role's present owner has to keep it.
    fn adopt_too_late(&mut self, machine: usize) {
        let Some(grant) = self.replicas.ended_grants().choose(&mut self.rng).cloned() else {
            return;
        };
        let former = FormerOwner {
            client: grant.client,
            claim: grant.claim,
        };
        self.at_process(machine, |process, now, _| {
            process.claimant.adopt(now, grant.role, former);
        });
    }

    pub(super) fn set_full(&mut self, machine: usize, is_full: bool) {
        self.at_process(machine, |process, now, _| {
            for channel in [CHANNEL, PATTERN] {
                process.receiver.set_full(now, &name(channel), is_full);
            }
        });
    }

    /// With one chance in `rarity`, kills, pauses or cuts off this machine or the leader, or cuts off both together.
    pub(super) fn aim_at(&mut self, machine: usize, rarity: u32) {
        if self.aims_left == 0 || self.rng.random_range(0..rarity) > 0 {
            return;
        }
        self.aims_left -= 1;
        self.stop_spares();
        let length = self.rng.random_range(MS..5 * SECOND);
        self.repair_at = self.now + length;
        let both = [machine, self.leader().unwrap_or(machine)];
        let victim = both[self.rng.random_range(0..2)];
        match self.rng.random_range(0..5) {
            0 => self.kill(victim),
            1 => self.machines[victim].paused_until = self.now + length,
            choice => {
                let side = if choice == 2 { both } else { [victim; 2] };
                for other in (0..self.machines.len()).filter(|other| !side.contains(other)) {
                    side.iter().for_each(|own| self.cut_link(*own, other));
                }
            }
        }
    }

    /// On a calm network, a message, a release and the crash of an owner each take no longer than promised, and no lease is lost.
    pub(super) fn drill(&mut self) -> Result<(), String> {
        let losses = self.losses;
        let role = name(DRILLED_ROLE);
        // Four round trips, and a tick of the electors.
        let soon = if self.shape.is_far {
            1_400 * MS
        } else {
            100 * MS
        };
        let first = self.rng.random_range(self.electors..self.spares - 1);
        let second = self.rng.random_range(first + 1..self.spares);
        let is_owner =
            |world: &World, machine| world.owners(&role).iter().any(|own| own.0 == machine);

        self.append(first);
        self.go_to(self.now + 3 * soon)?;
        self.ledger.check_complete(self.spares - self.electors)?;
        self.claim(first, DRILLED_ROLE);
        self.expect_within(3 * soon, "a free role", &|world| is_owner(world, first))?;
        self.claim(second, DRILLED_ROLE);
        let pause = self.rng.random_range(3 * soon..3 * soon + 2 * SECOND);
        self.go_to(self.now + pause)?;
        self.release(first, DRILLED_ROLE);
        self.expect_within(soon, "a released role", &|world| is_owner(world, second))?;
        self.claim(first, DRILLED_ROLE);
        if let Some(leader) = self.leader().filter(|_| !self.shape.is_far) {
            self.cut_link(second, leader);
        }
        self.go_to(self.now + pause)?;
        self.kill(second);
        let expiry = self.lease_seconds(second) * SECOND * 5 / 4 + 250 * MS;
        let bound = expiry * 1_000 / PER_MILLE.start() + soon;
        self.expect_within(bound, "the role of a crashed owner", &|world| {
            is_owner(world, first)
        })?;
        if self.losses > losses {
            return Err("an owner loses its role on a calm network".to_owned());
        }
        Ok(())
    }

    fn expect_within(
        &mut self,
        time: u64,
        what: &str,
        is_granted: &dyn Fn(&World) -> bool,
    ) -> Result<(), String> {
        self.go_to(self.now + time)?;
        if !is_granted(self) {
            return Err(format!(
                "{what} is not granted within {time} µs; {:?}",
                self.shape
            ));
        }
        Ok(())
    }
}
