//! An operator's mistakes. Each is made only where docs/guarantees.md says that it is tolerated.

use rand::RngExt as _;
use rolecast_quorum::{Directory, DirectoryId, Memory};

use super::{Program, SECOND, World};

const HOUR_MS: u64 = 3_600_000;

impl World {
    pub(super) fn make_mistake(&mut self) {
        let place = self.rng.random_range(0..self.electors);
        let seats = self.electors as u8;
        self.note_spares();
        // A spare replaces a directory too, until its last letter has arrived and the last write is done.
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
                self.machines[place].directory = Some(self.empty_directory());
                self.start(place);
                "an empty directory"
            }
            2 if is_settled && self.machines[place].backup.is_some() => {
                self.machines[place].directory = self.machines[place].backup.clone();
                self.start(place);
                "a restored directory"
            }
            3 if self.knows_a_group(place) => {
                self.replace_all_but(place);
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
                self.kill(place);
                "a power cut that one elector does not survive"
            }
            6 => {
                let holder = self.rng.random_range(self.electors..self.spares);
                self.start(holder);
                (self.electors..self.spares).for_each(|machine| self.append(machine));
                "a holder that starts amid messages"
            }
            _ => {
                self.machines[place].backup = self.machines[place].directory.clone();
                return;
            }
        };
        *self.mistakes.entry(mistake).or_default() += 1;
    }

    pub(super) fn empty_directory(&mut self) -> Directory {
        Directory {
            id: DirectoryId::from_random(self.rng.random()),
            stored: Memory::default(),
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

    fn knows_a_group(&self, place: usize) -> bool {
        let directory = self.machines[place].directory.as_ref();
        directory.is_some_and(|directory| directory.stored.roster.group.is_some())
    }

    /// Cuts off one elector with half the clients, and starts the other seats again on its side.
    fn replace_all_but(&mut self, survivor: usize) {
        self.stop_spares();
        let (electors, spares) = (self.electors, self.spares);
        let side = |place: usize| {
            let is_spare = place >= spares && place != spares + survivor;
            place == survivor
                || is_spare
                || (electors..spares).contains(&place) && place.is_multiple_of(2)
        };
        for (from, row) in self.cut.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                *cut = side(from) != side(to);
            }
        }
        for place in (0..electors).filter(|place| *place != survivor) {
            self.machines[spares + place].seat = self.machines[place].seat;
            self.machines[spares + place].directory = Some(self.empty_directory());
            self.start(spares + place);
        }
    }

    fn note_spares(&mut self) {
        let mut spares = self.machines[self.spares..].iter();
        if spares.any(|spare| !matches!(spare.program, Program::Dead)) {
            self.spares_ran_at = Some(self.now);
        }
    }

    pub(super) fn stop_spares(&mut self) {
        self.note_spares();
        (self.spares..self.machines.len()).for_each(|spare| self.kill(spare));
    }
}
