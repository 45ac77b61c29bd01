//! An operator's mistakes. Each is made only where docs/reference/guarantees.md says that it is tolerated.

use rand::RngExt as _;
use rolecast_quorum::{Directory, DirectoryId, DurableState};

use super::{Program, SECOND, World};

const HOUR_MS: u64 = 3_600_000;

impl World {
    pub(super) fn make_mistake(&mut self) {
        let index = self.rng.random_range(0..self.electors);
        let seats = self.electors as u8;
        self.note_spares();
        // A spare replaces a directory too, until its last message has arrived and the last write is done.
        let has_no_spare = self
            .spares_ran_at
            .is_none_or(|at| self.now > at + 7 * SECOND);
        let is_settled = has_no_spare && self.directories_agree();
        let mistake = match self.rng.random_range(0..8) {
            0 if is_settled => {
                self.machines[0].seat = Some((1, 1));
                self.start(0);
                self.machines[0].seat = Some((1, seats));
                "a seat restarted as one of one"
            }
            1 if is_settled => {
                self.machines[index].directory = Some(self.empty_directory());
                self.start(index);
                "an empty directory"
            }
            2 if is_settled && self.machines[index].backup.is_some() => {
                self.machines[index].directory = self.machines[index].backup.clone();
                self.start(index);
                "a restored directory"
            }
            3 if self.knows_a_group(index) => {
                self.replace_all_but(index);
                "seats replaced during a partition"
            }
            4 => {
                let behind_ms = self.rng.random_range(0..HOUR_MS);
                for machine in 0..self.spares {
                    self.machines[machine].behind_ms = behind_ms;
                    if machine < self.electors || self.rng.random() {
                        self.start(machine);
                    }
                }
                "a power cut, with the clocks set back"
            }
            5 => {
                (0..self.electors).for_each(|machine| self.start(machine));
                self.kill(index);
                "a power cut that one elector does not survive"
            }
            6 => {
                let holder = self.rng.random_range(self.electors..self.spares);
                self.start(holder);
                (self.electors..self.spares).for_each(|machine| self.append(machine));
                "a holder that starts amid messages"
            }
            _ => {
                self.machines[index].backup = self.machines[index].directory.clone();
                return;
            }
        };
        *self.mistakes.entry(mistake).or_default() += 1;
    }

    pub(super) fn empty_directory(&mut self) -> Directory {
        Directory {
            id: DirectoryId::from_random(self.rng.random()),
            stored: DurableState::default(),
        }
    }

    /// Whether all directories hold the same group, of which they are the members: then any one of them may be lost.
    fn directories_agree(&self) -> bool {
        let directories = self.machines[..self.electors].iter();
        let directories: Vec<&Directory> = directories.flat_map(|m| &m.directory).collect();
        let first = &directories[0].stored;
        let members = first.roster.group.iter().flat_map(|group| &group.members);
        let ids = directories.iter().map(|directory| Some(directory.id));
        members.map(|member| member.directory()).eq(ids)
            && first.roster.proposed.is_empty()
            && directories.iter().all(|other| other.stored == *first)
    }

    fn knows_a_group(&self, index: usize) -> bool {
        let directory = self.machines[index].directory.as_ref();
        directory.is_some_and(|directory| directory.stored.roster.group.is_some())
    }

    /// Cuts off one elector with half the clients, and starts the other seats again on its side.
    fn replace_all_but(&mut self, survivor: usize) {
        self.stop_spares();
        let electors = self.electors;
        let spares = self.spares;
        let side = |index: usize| {
            let is_spare = index >= spares && index != spares + survivor;
            index == survivor
                || is_spare
                || (electors..spares).contains(&index) && index.is_multiple_of(2)
        };
        for (from, row) in self.cut.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                *cut = side(from) != side(to);
            }
        }
        for index in (0..electors).filter(|index| *index != survivor) {
            self.machines[spares + index].seat = self.machines[index].seat;
            self.machines[spares + index].directory = Some(self.empty_directory());
            self.start(spares + index);
        }
    }

    fn note_spares(&mut self) {
        let mut spares = self.machines[self.spares..].iter();
        if spares.any(|spare| !matches!(spare.program, Program::Dead)) {
            self.spares_ran_at = Some(self.now);
        }
    }

    /// Stops the spares. A spare that the group has admitted has replaced its seat for good, so its directory is kept.
    pub(super) fn stop_spares(&mut self) {
        self.note_spares();
        for index in 0..self.electors {
            let spare = self.spares + index;
            self.kill(spare);
            if self.is_admitted(spare) {
                self.machines[index].directory = self.machines[spare].directory.take();
                self.start(index);
            }
        }
    }

    fn is_admitted(&self, spare: usize) -> bool {
        let Some(own) = &self.machines[spare].directory else {
            return false;
        };
        let machines = self.machines[..self.electors].iter();
        let directories = machines.flat_map(|machine| &machine.directory);
        let groups = directories.flat_map(|directory| &directory.stored.roster.group);
        let mut members = groups.flat_map(|group| &group.members);
        members.any(|member| member.directory() == Some(own.id))
    }
}
