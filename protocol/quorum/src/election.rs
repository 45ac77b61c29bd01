//! When a voter tries to become the leader.
//!
//! Every voter says with each heartbeat whether it hears the leader, and whether the leader can lead.
//! A voter that cannot reach the leader, but hears others that can, leaves it in office.
//! So a leader is replaced only when no voter in reach knows of a working one, also where links are dead in one direction or between some voters only.

use serde::{Deserialize, Serialize};

/// A voter that is silent for this many beats is unreachable.
pub(crate) const SILENT_BEATS: u8 = 4;
/// How many beats a candidate, or a leader that has just won, has to find followers.
const TRIAL_BEATS: u8 = 8;

/// The number of an attempt to lead; of two attempts the larger one wins.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Rises with every attempt. Zero if there was none.
    pub number: u64,
    /// The candidate's index in its group.
    pub voter: usize,
}

/// What a voter says with every beat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(Hash))]
pub struct Heartbeat {
    /// The largest ballot that it has promised to follow.
    pub promised: Ballot,
    /// Whether it hears the voter that leads in this ballot.
    pub hears_leader: bool,
    /// Whether it leads with a majority behind it, or follows a voter that does.
    pub is_content: bool,
    /// The end of the entries that it knows to be decided.
    pub decided: u64,
}

/// What a voter is in its current ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Office {
    Follower,
    Candidate,
    Leader,
}

/// What one voter knows of the others' leadership.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub(crate) struct Leadership {
    me: usize,
    quorum: usize,
    heard: Vec<Heard>,
    /// For how many beats no voter in reach has known of a working leader.
    leaderless_beats: u8,
    /// After how many such beats this voter tries to lead.
    patience_beats: u8,
    trial_beats: u8,
    /// What this voter said at the last beat: see [`Heartbeat::is_content`].
    is_content: bool,
}

/// The last heartbeat of a voter, and how long ago it came.
#[derive(Clone, Copy)]
#[cfg_attr(test, derive(Debug, PartialEq, Eq, Hash))]
struct Heard {
    beats_ago: u8,
    said: Heartbeat,
    /// What it knew to be decided at the heartbeat before.
    decided_before: u64,
}

impl Heard {
    fn is_in_reach(&self) -> bool {
        self.beats_ago < SILENT_BEATS
    }
}

impl Leadership {
    pub(crate) fn new(me: usize, voters: usize, quorum: usize) -> Self {
        let silent = Heard {
            beats_ago: SILENT_BEATS,
            said: Heartbeat::default(),
            decided_before: 0,
        };
        Leadership {
            me,
            quorum,
            heard: vec![silent; voters],
            leaderless_beats: 0,
            // The first voters try first, so that a new group has its leader soon.
            patience_beats: 1 + me as u8,
            trial_beats: 0,
            is_content: false,
        }
    }

    pub(crate) fn on_heartbeat(&mut self, from: usize, said: Heartbeat) {
        self.heard[from] = Heard {
            beats_ago: 0,
            said,
            decided_before: self.heard[from].said.decided,
        };
    }

    /// A voter has promised a larger ballot than this one knew.
    pub(crate) fn on_refused(&mut self, from: usize, promised: Ballot) {
        let said = &mut self.heard[from].said;
        said.promised = said.promised.max(promised);
    }

    /// Whether a majority of voters is in reach, this one included.
    pub(crate) fn reaches_quorum(&self) -> bool {
        let others = self.heard.iter().enumerate();
        let others = others.filter(|(voter, heard)| *voter != self.me && heard.is_in_reach());
        1 + others.count() >= self.quorum
    }

    pub(crate) fn is_content(&self) -> bool {
        self.is_content
    }

    /// Counts the silence of the voters in reach from here on.
    pub(crate) fn renew_patience(&mut self) {
        for heard in self.heard.iter_mut().filter(|heard| heard.is_in_reach()) {
            heard.beats_ago = 0;
        }
    }

    /// The largest ballot of which this voter has heard.
    pub(crate) fn highest_ballot(&self) -> u64 {
        let heard = self.heard.iter().map(|heard| heard.said.promised.number);
        heard.max().unwrap_or(0)
    }

    /// This voter begins to campaign.
    pub(crate) fn begin_trial(&mut self) {
        self.trial_beats = TRIAL_BEATS;
    }

    /// One beat of the clock: what to tell the others, and whether to try to lead.
    ///
    /// `lot` is a random number that spreads simultaneous campaigns.
    pub(crate) fn beat(&mut self, promised: Ballot, office: Office, lot: u64) -> (Heartbeat, bool) {
        for heard in &mut self.heard {
            heard.beats_ago = heard.beats_ago.saturating_add(1);
        }
        self.trial_beats = self.trial_beats.saturating_sub(1);
        let own = Heartbeat {
            promised,
            hears_leader: true,
            is_content: false,
            decided: 0,
        };
        self.on_heartbeat(self.me, own);

        let leader = self.heard[promised.voter];
        let hears_leader = self.hears_leader(promised);
        let reaches_quorum = self.reaches_quorum();
        let has_time = reaches_quorum && self.trial_beats > 0;
        let is_content = match office {
            Office::Follower => hears_leader && leader.said.is_content,
            Office::Candidate => has_time,
            Office::Leader => has_time || reaches_quorum && self.is_followed(promised),
        };
        self.is_content = is_content;
        let in_reach = self.heard.iter().filter(|heard| heard.is_in_reach());
        let is_led = is_content || in_reach.into_iter().any(|heard| heard.said.is_content);
        self.leaderless_beats = match is_led || !reaches_quorum {
            true => 0,
            false => self.leaderless_beats.saturating_add(1),
        };
        let tries = self.leaderless_beats > self.patience_beats;
        if tries {
            self.leaderless_beats = 0;
            self.patience_beats = 1 + (lot % (2 * self.heard.len() as u64)) as u8;
        }
        let heartbeat = Heartbeat {
            promised,
            hears_leader,
            is_content,
            decided: 0,
        };
        (heartbeat, tries)
    }

    /// Whether a voter that knows so much to be decided hears the leader of this ballot, and has missed nothing that it said.
    pub(crate) fn is_up_to_date(&self, promised: Ballot, decided: u64) -> bool {
        // The leader's last heartbeat may have overtaken its entries.
        self.hears_leader(promised) && decided >= self.heard[promised.voter].decided_before
    }

    /// Whether this voter hears the one that leads in this ballot.
    pub(crate) fn hears_leader(&self, promised: Ballot) -> bool {
        let leader = self.heard[promised.voter];
        promised.number > 0 && leader.is_in_reach() && leader.said.promised == promised
    }

    /// Whether a majority hears the leader of this ballot, which is this voter.
    fn is_followed(&self, promised: Ballot) -> bool {
        let voters = 0..self.heard.len();
        let followers = voters.filter(|voter| self.is_follower(*voter, promised));
        followers.count() >= self.quorum
    }

    /// Whether a voter hears the leader of this ballot.
    pub(crate) fn is_follower(&self, voter: usize, promised: Ballot) -> bool {
        let heard = self.heard[voter];
        heard.is_in_reach() && heard.said.hears_leader && heard.said.promised == promised
    }
}
