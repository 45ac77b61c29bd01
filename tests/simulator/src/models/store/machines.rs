//! An operator who changes the number of seats, and whose spare machines replace the members that are away.
//!
//! No directory is destroyed, so the store has to survive all of that at any moment.

use rolecast_kept::simulated::cluster::Input;
use rolecast_kept::{Participation, Query};

use super::faults::Faults;
use super::{Timer, World};

const SEATS_MAX: usize = 5;

impl World {
    /// Three keepers that have founded a store, two for further seats, and two spares.
    pub fn with_changing_machines(seed: u64) -> Self {
        let mut world = World::of(3, seed, Faults::without_losses);
        world.has_changing_machines = true;
        world.after(0, Timer::Machines);
        world
    }

    pub(super) fn change_machines(&mut self) {
        if self.is_draining {
            return;
        }
        let pause_ms = self.below(2_000);
        self.after(pause_ms, Timer::Machines);
        if self.cluster.nodes.len() < SEATS_MAX {
            return self.add_machines();
        }
        let node = self.below(self.cluster.nodes.len() as u64) as usize;
        match self.below(8) {
            0..3 => {
                let seats = [1, 3, 3, 5][self.below(4) as usize];
                let before = self.size();
                for node in self.cluster.all() {
                    // Some nodes are not told.
                    if self.below(8) > 0 {
                        self.cluster.ask_for_seats(node, seats);
                    }
                }
                if before.is_some_and(|before| before != seats) {
                    self.count("resizes");
                }
            }
            3 => self.cluster.give(node, Input::Leaving),
            _ => self.readmit_retired(),
        }
    }

    fn add_machines(&mut self) {
        let statuses = self.cluster.all().map(|node| self.cluster.status(node));
        let mut members = statuses.map(|status| status?.affiliation?.members);
        if members.all(|members| members.is_some()) {
            for seat in [4, 5, 1 + self.below(5) as u8, 1 + self.below(3) as u8] {
                let node = self.cluster.add(seat, 5);
                self.cluster.start(node);
            }
        }
    }

    fn size(&self) -> Option<u8> {
        self.cluster
            .status(self.cluster.leader()?)?
            .affiliation?
            .members
    }

    pub(super) fn readmit_retired(&mut self) {
        for node in self.cluster.all() {
            if self.cluster.participation(node) == Some(Participation::Retired) {
                self.cluster.query(node, Query::Readmit, 0);
                self.count("readmitted keepers");
            }
        }
    }

    /// Gives every seat to its first machine, and removes the spares.
    pub(super) fn restore_machines(&mut self) {
        let seats = self.cluster.nodes.len().min(SEATS_MAX);
        for node in self.cluster.all() {
            self.cluster.ask_for_seats(node, seats as u8);
        }
        loop {
            self.await_seats(seats);
            let machines = self.cluster.nodes.len();
            if machines == seats {
                return;
            }
            self.cluster.kill(machines - 1);
            self.cluster.resize(machines - 1);
            for node in self.cluster.all() {
                self.cluster.ask_for_seats(node, seats as u8);
            }
        }
    }

    /// Readmits retired keepers until so many vote.
    fn await_seats(&mut self, seats: usize) {
        for _ in 0..120 {
            let statuses = self
                .cluster
                .all()
                .filter_map(|node| self.cluster.status(node));
            let voters = statuses.filter(|status| status.trouble.is_none());
            if voters.count() == seats && self.size() == Some(seats as u8) {
                return;
            }
            self.readmit_retired();
            self.run_for(500);
        }
        panic!("not all seats vote, {}", self.cluster.describe());
    }
}
