//! Leader election: when a follower becomes a candidate.
//!
//! Unlike in Raft, every voter sends heartbeats to all others, and reports in them whether it has a live leader.
//! A voter that cannot reach the leader, but hears from others that can, does not campaign. This replaces Raft's PreVote.
//! So a leader is replaced only when no reachable voter knows of a live one, even if links are dead in one direction or between some voters only.

use serde::{Deserialize, Serialize};

use crate::replica::LogIndex;

/// A voter that is silent for this many ticks is unreachable.
pub(crate) const SILENT_TICKS: u8 = 4;
/// How many ticks a candidate, or a leader that has just won, has to find followers.
const GRACE_TICKS: u8 = 8;

/// A term. Like a Paxos ballot it includes the candidate, so that no two candidates share one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Term {
    /// Rises with every election. Zero before the first.
    pub number: u64,
    /// The candidate's index in its group.
    pub voter: usize,
}

/// What every voter sends to all others with every tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(Hash))]
pub struct Heartbeat {
    /// The sender's current term.
    pub term: Term,
    /// Whether the sender receives heartbeats from the leader of this term.
    pub hears_leader: bool,
    /// Whether the sender leads a majority, or follows a leader that does.
    pub has_live_leader: bool,
    /// The sender's commit index.
    pub commit_index: LogIndex,
}

/// A voter's role in its current term, without the role's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoleKind {
    Follower,
    Candidate,
    Leader,
}

/// One voter's election timer, and the last heartbeats of its peers.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub(crate) struct Election {
    me: usize,
    quorum: usize,
    peers: Vec<Peer>,
    /// For how many ticks no reachable voter has reported a live leader.
    leaderless_ticks: u8,
    /// The election timeout, which is drawn again for every campaign.
    timeout_ticks: u8,
    grace_ticks: u8,
    /// The value in this voter's last heartbeat: see [`Heartbeat::has_live_leader`].
    has_live_leader: bool,
}

/// The last heartbeat of a voter, and how long ago it came.
#[derive(Clone, Copy)]
#[cfg_attr(test, derive(Debug, PartialEq, Eq, Hash))]
struct Peer {
    ticks_ago: u8,
    heartbeat: Heartbeat,
    /// The commit index in the heartbeat before.
    previous_commit: LogIndex,
}

impl Peer {
    fn is_reachable(&self) -> bool {
        self.ticks_ago < SILENT_TICKS
    }
}

impl Election {
    pub(crate) fn new(me: usize, voters: usize, quorum: usize) -> Self {
        let silent = Peer {
            ticks_ago: SILENT_TICKS,
            heartbeat: Heartbeat::default(),
            previous_commit: 0,
        };
        Election {
            me,
            quorum,
            peers: vec![silent; voters],
            leaderless_ticks: 0,
            // Voters with low indexes campaign first, so that a new group elects its leader soon.
            timeout_ticks: 1 + me as u8,
            grace_ticks: 0,
            has_live_leader: false,
        }
    }

    pub(crate) fn on_heartbeat(&mut self, from: usize, heartbeat: Heartbeat) {
        self.peers[from] = Peer {
            ticks_ago: 0,
            heartbeat,
            previous_commit: self.peers[from].heartbeat.commit_index,
        };
    }

    /// Records the higher term with which a voter has rejected a message.
    pub(crate) fn on_stale_term(&mut self, from: usize, term: Term) {
        let heartbeat = &mut self.peers[from].heartbeat;
        heartbeat.term = heartbeat.term.max(term);
    }

    /// Whether a majority of voters is reachable, this one included.
    pub(crate) fn reaches_quorum(&self) -> bool {
        let others = self.peers.iter().enumerate();
        let others = others.filter(|(voter, peer)| *voter != self.me && peer.is_reachable());
        1 + others.count() >= self.quorum
    }

    pub(crate) fn has_live_leader(&self) -> bool {
        self.has_live_leader
    }

    /// Restarts the timeouts of all reachable voters.
    pub(crate) fn reset_timeouts(&mut self) {
        for peer in self.peers.iter_mut().filter(|peer| peer.is_reachable()) {
            peer.ticks_ago = 0;
        }
    }

    /// The highest term number that this voter has seen.
    pub(crate) fn highest_term(&self) -> u64 {
        let terms = self.peers.iter().map(|peer| peer.heartbeat.term.number);
        terms.max().unwrap_or(0)
    }

    /// Starts a candidate's grace period. Its heartbeats report that at once, or a voter whose timeout is one tick longer would depose it.
    pub(crate) fn on_campaign(&mut self) {
        self.grace_ticks = GRACE_TICKS;
        self.has_live_leader = self.reaches_quorum();
    }

    /// Advances the timers; returns the heartbeat to send, and whether to campaign.
    ///
    /// `random` randomises the next election timeout.
    pub(crate) fn tick(
        &mut self,
        term: Term,
        role_kind: RoleKind,
        random: u64,
    ) -> (Heartbeat, bool) {
        for peer in &mut self.peers {
            peer.ticks_ago = peer.ticks_ago.saturating_add(1);
        }
        self.grace_ticks = self.grace_ticks.saturating_sub(1);
        let own = Heartbeat {
            term,
            hears_leader: true,
            has_live_leader: false,
            commit_index: 0,
        };
        self.on_heartbeat(self.me, own);

        let leader = self.peers[term.voter];
        let hears_leader = self.hears_leader(term);
        let reaches_quorum = self.reaches_quorum();
        let is_in_grace = reaches_quorum && self.grace_ticks > 0;
        let has_live_leader = match role_kind {
            RoleKind::Follower => hears_leader && leader.heartbeat.has_live_leader,
            RoleKind::Candidate => is_in_grace,
            RoleKind::Leader => is_in_grace || reaches_quorum && self.is_followed_by_quorum(term),
        };
        self.has_live_leader = has_live_leader;
        let reachable = self.peers.iter().filter(|peer| peer.is_reachable());
        let has_leader = has_live_leader
            || reachable
                .into_iter()
                .any(|peer| peer.heartbeat.has_live_leader);
        self.leaderless_ticks = if has_leader || !reaches_quorum {
            0
        } else {
            self.leaderless_ticks.saturating_add(1)
        };
        let should_campaign = self.leaderless_ticks > self.timeout_ticks;
        if should_campaign {
            self.leaderless_ticks = 0;
            self.timeout_ticks = 1 + (random % (2 * self.peers.len() as u64)) as u8;
        }
        let heartbeat = Heartbeat {
            term,
            hears_leader,
            has_live_leader,
            commit_index: 0,
        };
        (heartbeat, should_campaign)
    }

    /// The heartbeat to send between two ticks.
    pub(crate) fn heartbeat(&self, term: Term, commit_index: LogIndex) -> Heartbeat {
        Heartbeat {
            term,
            hears_leader: self.hears_leader(term),
            has_live_leader: self.has_live_leader,
            commit_index,
        }
    }

    /// Whether a follower with this commit index receives heartbeats from the leader of `term`, and keeps up with its commits.
    pub(crate) fn is_up_to_date(&self, term: Term, commit_index: LogIndex) -> bool {
        // The leader's last heartbeat may have overtaken its entries.
        self.hears_leader(term) && commit_index >= self.peers[term.voter].previous_commit
    }

    /// Whether this voter receives heartbeats from the leader of `term`.
    pub(crate) fn hears_leader(&self, term: Term) -> bool {
        let leader = self.peers[term.voter];
        term.number > 0 && leader.is_reachable() && leader.heartbeat.term == term
    }

    /// Whether a majority receives the heartbeats of this voter, as the leader of `term`.
    fn is_followed_by_quorum(&self, term: Term) -> bool {
        let voters = 0..self.peers.len();
        let followers = voters.filter(|voter| self.is_follower(*voter, term));
        followers.count() >= self.quorum
    }

    /// Whether a voter reports that it receives heartbeats from the leader of `term`.
    pub(crate) fn is_follower(&self, voter: usize, term: Term) -> bool {
        let peer = self.peers[voter];
        peer.is_reachable() && peer.heartbeat.hears_leader && peer.heartbeat.term == term
    }
}
