//! Faults that are aimed at rare moments, and end soon.

use rolecast_sim::internal::{Purpose, Stream};

use super::{Timer, World};

/// The most aimed faults in a run, so that the store still gets work done.
const AIMED_MAX: u32 = 8;

/// Something that has just happened at a keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    Vote,
    /// The keeper has won an election, or has taken the log of the winner.
    LogAdopted,
    /// The keeper is the only one that knows of a commit.
    Commit,
    MembersProposed,
    MembersChanged,
    /// The keeper has another keeper's state, and lacks its messages.
    SnapshotInstalled,
    HandOver,
    LeaseGranted,
}

pub(super) struct Aims {
    stream: Stream,
    /// The moments at which this run aims, each with the inverse of its probability.
    targets: Vec<(Moment, usize)>,
    left: u32,
}

impl Aims {
    /// Three seeds in four aim at about half of the moments.
    pub(super) fn draw(seed: u64) -> Self {
        let mut stream = Stream::new(seed, Purpose::Faults, 0);
        let mut targets = vec![
            (Moment::Vote, 6),
            (Moment::LogAdopted, 6),
            (Moment::Commit, 300),
            (Moment::MembersProposed, 3),
            (Moment::MembersChanged, 2),
            (Moment::SnapshotInstalled, 2),
            (Moment::HandOver, 2),
            (Moment::LeaseGranted, 40),
        ];
        targets.retain(|_| !seed.is_multiple_of(4) && stream.percent(50));
        Aims {
            stream,
            targets,
            left: AIMED_MAX,
        }
    }
}

impl World {
    /// Sometimes schedules a fault of this keeper, or of the leader, for the next few milliseconds.
    pub(super) fn aim_at(&mut self, moment: Moment, node: usize) {
        let Aims {
            stream,
            targets,
            left,
        } = &mut self.aims;
        let target = targets.iter().find(|(own, _)| *own == moment);
        if *left > 0 && target.is_some_and(|(_, rarity)| stream.index(*rarity) == 0) {
            *left -= 1;
            let leader = self.cluster.leader().filter(|_| stream.percent(30));
            let delay_ms = stream.between(0, 1) * stream.between(1, 6);
            self.after(delay_ms, Timer::AimedFault(leader.unwrap_or(node)));
        }
    }

    pub(super) fn strike(&mut self, node: usize) {
        if self.is_draining || self.faults.are_suspended(self.cluster.now_ms) {
            return;
        }
        self.count("aimed faults");
        self.faults.disturbed_ms = self.cluster.now_ms;
        match self.aims.stream.index(6) {
            0 | 1 => self.cluster.cut_power(node),
            2 => self.cluster.cut_all_power(),
            3 => self.hamper_disk(node),
            4 => {
                // A former leader returns just as its successor goes.
                self.heal();
                self.partition(node);
            }
            _ => self.partition(node),
        }
        let length_ms = self.aims.stream.between(0, 3) * self.aims.stream.between(0, 1_200);
        self.after(length_ms, Timer::Heal);
    }
}
