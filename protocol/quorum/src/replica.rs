//! One voter's replica of the log: votes, replication, commits and snapshots.
//!
//! As in Raft (Ongaro and Ousterhout), a voter is a follower, a candidate or the leader of a term, and the leader commits what a majority has.
//! The algorithm departs from Raft in these points:
//! - **An elector has nothing on disk.** A process that restarts is another voter, and rejoins through a reconfiguration (`seat.rs`). A keeper stores its replica: see [`Replica::restore`].
//! - **A term includes its candidate**, like a ballot of Paxos (Lamport, "The Part-Time Parliament"). A voter votes for every higher term, so there is no `votedFor`.
//! - **A candidate with a stale log can win.** Each vote carries the voter's log, and the winner adopts the most up-to-date one.
//! - **Entries have no terms.** As in Viewstamped Replication (Oki and Liskov), a follower replaces its whole uncommitted tail with that of a new leader, so one `log_term` covers the log. The leader commits adopted entries without a no-op.
//! - **A snapshot is part of an `Append`**, since the state is small.
//! - **Only as many followers as a quorum needs get entries at once.** The others get them with the next tick.
//! - **In a group of three, a follower commits what it appends**, since it forms a majority with the leader. A stored replica does not.
//! - **All voters send heartbeats** (`election.rs`), and a `RequestVote` or an `Append` does not reset the election timeout.
//!
//! Any message may be lost, delayed, duplicated or reordered.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::mem;

use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::election::{Election, Heartbeat, RoleKind, Term};
use crate::machine::{Entry, StateMachine};

/// A leader appends nothing while this many bytes are uncommitted.
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// A follower that is not needed for the quorum is sent its entries at once when this many bytes are unsent, well before the log drops them.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// No log reaches this index: a million entries a second would take 290,000 years.
const INDEX_MAX: LogIndex = 1 << 63;
/// A follower that is silent for this many ticks is resent its unacknowledged entries.
const RESEND_TICKS: u8 = 4;
/// The memory bound for committed entries that are kept for lagging voters.
const KEPT_BYTES: usize = 1 << 20;
/// The most committed entries that are kept.
const KEPT_MAX: u64 = 4_096;

/// A position in the log. As in Raft, the first entry has index 1, and 0 is the empty log.
pub type LogIndex = u64;

/// A message between the voters of one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub enum Message<M: StateMachine> {
    /// Sent by every voter with every tick.
    Heartbeat(Heartbeat),
    /// A candidate asks a voter to reject all lower terms, and to send its log after `commit_index`.
    RequestVote {
        /// The candidate's term.
        term: Term,
        /// The candidate's commit index.
        commit_index: LogIndex,
    },
    /// A vote for a candidate.
    Vote {
        /// The candidate's term.
        term: Term,
        /// The voter's log.
        voter_log: VoterLog<M>,
    },
    /// Raft's `AppendEntries` and `InstallSnapshot`.
    Append {
        /// The leader's term.
        term: Term,
        /// The leader's last index when it was elected.
        adopted_index: LogIndex,
        /// The leader's commit index.
        commit_index: LogIndex,
        /// Rises with every `Append` of the leader: see [`Replica::confirm`].
        round: u64,
        /// Whether the follower gets every entry at once, and not with the next tick.
        is_eager: bool,
        /// The entries that the follower may lack.
        entries: LogSuffix<M>,
    },
    /// The follower's log matches the leader's up to `last_index`.
    AppendOk {
        /// The leader's term.
        term: Term,
        /// The follower's last index.
        last_index: LogIndex,
        /// The round of the `Append` that this acknowledges.
        round: u64,
    },
    /// The follower lacks entries before those of an `Append`.
    AppendRejected {
        /// The leader's term.
        term: Term,
        /// The leader has to resend the entries after this index.
        prev_index: LogIndex,
    },
    /// The voter rejects a message because it is in a higher term.
    StaleTerm {
        /// The voter's term.
        term: Term,
    },
}

impl<M: StateMachine> Message<M> {
    /// The entries that the message carries.
    pub fn entries(&self) -> Option<&LogSuffix<M>> {
        match self {
            Message::Vote { voter_log, .. } => Some(&voter_log.entries),
            Message::Append { entries, .. } => Some(entries),
            _ => None,
        }
    }

    /// Whether the log indexes in the message are plausible.
    fn is_valid(&self) -> bool {
        self.entries()
            .is_none_or(|entries| entries.prev_index < INDEX_MAX)
    }
}

/// A voter's log, as its vote carries it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct VoterLog<M: StateMachine> {
    /// The term of the leader from which it has its entries.
    log_term: Term,
    /// Its commit index.
    commit_index: LogIndex,
    /// Its entries after the candidate's commit index.
    entries: LogSuffix<M>,
}

/// The entries of a log after some index.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct LogSuffix<M: StateMachine> {
    /// The state at `prev_index`, if the entries that the receiver needs were compacted.
    pub snapshot: Option<M>,
    /// The index before the first entry.
    pub prev_index: LogIndex,
    /// The entries.
    pub entries: Vec<Entry<M::Command>>,
}

impl<M: StateMachine> LogSuffix<M> {
    /// The index of the last entry.
    pub(crate) fn last_index(&self) -> LogIndex {
        self.prev_index.saturating_add(self.entries.len() as u64)
    }
}

/// The terms that a voter has to remember: its current term, and the term of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The highest term that the voter has voted in or followed.
    pub term: Term,
    /// The term of the leader from which it has its log.
    pub log_term: Term,
}

/// A voter's role in its current term.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
enum RaftRole<M: StateMachine> {
    Follower,
    /// The votes so far, by voter.
    Candidate(Vec<Option<VoterLog<M>>>),
    Leader(LeaderState),
}

/// The state that only a leader has.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
struct LeaderState {
    adopted_index: LogIndex,
    round: u64,
    followers: Vec<Progress>,
}

/// The leader's view of one follower's log.
#[derive(Clone, Copy, Default)]
#[cfg_attr(test, derive(Debug, PartialEq, Eq, Hash))]
struct Progress {
    /// The last index that the follower has acknowledged.
    match_index: LogIndex,
    /// The last index that was sent to the follower: Raft's `nextIndex` minus one.
    sent_index: LogIndex,
    /// The last commit index that was sent to the follower.
    sent_commit: LogIndex,
    /// The last round that the follower has acknowledged.
    round: u64,
    /// `sent_index` at the last tick.
    sent_at_last_tick: LogIndex,
    /// `sent_index` at the tick before the last one. The follower is late if it has not acknowledged this index.
    due_index: LogIndex,
    /// Whether the last `Append` has told the follower that it is eager.
    was_eager: bool,
    silent_ticks: u8,
    /// Whether the driver has reported the follower as silent since its last acknowledgement.
    is_reported_silent: bool,
}

impl Progress {
    /// Whether the follower is silent, or entries have been unacknowledged for a whole tick.
    fn is_late(&self) -> bool {
        self.is_reported_silent || self.match_index < self.due_index
    }
}

/// One voter of a group.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub struct Replica<M: StateMachine> {
    me: usize,
    voters: usize,
    /// The current term: the highest one that this voter has voted in or followed.
    term: Term,
    /// The term of the leader from which this voter has its log.
    log_term: Term,
    log: Log<M>,
    /// As a follower, whether the leader sends it entries at once.
    is_eager: bool,
    /// Whether an entry counts only once it is on the voter's disk.
    is_stored: bool,
    role: RaftRole<M>,
    election: Election,
    messages: Vec<(usize, Message<M>)>,
}

impl<M: StateMachine> Replica<M> {
    /// A follower that starts from a snapshot: `state` at `prev_index`.
    pub(crate) fn new(me: usize, voters: usize, prev_index: LogIndex, state: M) -> Self {
        Replica {
            me,
            voters,
            term: Term::default(),
            log_term: Term::default(),
            log: Log::new(prev_index, state),
            is_eager: false,
            is_stored: false,
            role: RaftRole::Follower,
            election: Election::new(me, voters, quorum(voters)),
            messages: Vec::new(),
        }
    }

    /// A follower whose driver keeps its terms and its log on disk. It starts from `state` at `commit_index`, followed by `uncommitted`.
    ///
    /// The driver syncs both before it sends any message except an `Append`, and then calls [`handle_synced`](Self::handle_synced).
    pub fn restore(
        me: usize,
        voters: usize,
        terms: Terms,
        commit_index: LogIndex,
        state: M,
        uncommitted: impl IntoIterator<Item = Entry<M::Command>>,
    ) -> Self {
        let mut replica = Replica {
            term: terms.term,
            log_term: terms.log_term,
            is_stored: true,
            ..Replica::new(me, voters, commit_index, state)
        };
        replica.log.entries.extend(uncommitted);
        replica
    }

    /// Makes a leader whose entries are all committed the first leader of another group, which continues its log.
    ///
    /// The leader needs no votes, because `term` is the lowest term in which that group has a leader. The caller has to ensure this, and to use the term only once.
    pub fn lead_next_group(&mut self, voters: usize, term: Term) {
        let RaftRole::Leader(leader) = &mut self.role else {
            return;
        };
        let follower = Progress {
            sent_index: self.log.last_index(),
            ..Progress::default()
        };
        leader.followers = vec![follower; voters];
        self.me = term.voter;
        self.voters = voters;
        self.term = term;
        self.log_term = term;
        self.election = Election::new(self.me, voters, quorum(voters));
        self.election.on_campaign();
    }

    /// Reports that the terms and all entries are on disk, so that a leader counts its own copy towards the quorum.
    pub fn handle_synced(&mut self) {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.followers[self.me].match_index = self.log.last_index();
            self.maybe_commit();
        }
    }

    /// Reports that a voter's node has fallen silent, so that a leader sends its entries at once to another follower.
    pub fn handle_silence(&mut self, voter: usize) {
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(follower) = leader.followers.get_mut(voter)
        {
            follower.is_reported_silent = true;
            self.replicate();
        }
    }

    /// This voter's current term, and the term of its log.
    pub fn terms(&self) -> Terms {
        let term = self.term;
        let log_term = self.log_term;
        Terms { term, log_term }
    }

    /// The entries after the commit index.
    pub fn uncommitted(&self) -> impl Iterator<Item = &Entry<M::Command>> {
        let first = self.log.offset(self.log.commit_index);
        self.log.entries.range(first..)
    }

    /// The index of the last entry.
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }

    /// Whether this voter leads.
    ///
    /// Another voter may already lead in a higher term: only commits and confirmed rounds are certain.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, RaftRole::Leader(_))
    }

    /// The leader's index in the group, as far as this voter knows.
    pub fn leader(&self) -> Option<usize> {
        (self.term.number > 0).then_some(self.term.voter)
    }

    /// The current term, if this voter is its leader.
    pub fn leader_term(&self) -> Option<Term> {
        self.is_leader().then_some(self.term)
    }

    /// Whether a majority of the group is reachable.
    pub fn reaches_quorum(&self) -> bool {
        self.election.reaches_quorum()
    }

    /// Whether this voter leads a majority, or hears a leader that does.
    pub fn has_leader(&self) -> bool {
        let is_synced = self.log_term == self.term;
        is_synced && self.election.has_live_leader()
    }

    /// Whether this voter receives its leader's heartbeats.
    pub(crate) fn hears_leader(&self) -> bool {
        self.election.hears_leader(self.term)
    }

    /// Whether every entry that this voter has is committed.
    pub(crate) fn is_drained(&self) -> bool {
        self.log.commit_index() == self.log.last_index()
    }

    /// Restarts the timeouts of reachable voters, so that they have time to adopt a faster tick.
    pub(crate) fn reset_timeouts(&mut self) {
        self.election.reset_timeouts();
    }

    /// The index of the last entry that is known to be committed.
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit_index()
    }

    /// The state machine, with all committed entries applied.
    pub fn state(&self) -> &M {
        self.log.state()
    }

    /// The effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<M::Effect> {
        self.log.take_effects()
    }

    pub(crate) fn log(&self) -> &Log<M> {
        &self.log
    }

    /// The messages to send, each with the index of its receiver.
    pub fn take_messages(&mut self) -> Vec<(usize, Message<M>)> {
        mem::take(&mut self.messages)
    }

    /// Appends entries if this voter leads and has room; returns how many it took.
    pub fn append(&mut self, entries: impl IntoIterator<Item = Entry<M::Command>>) -> usize {
        if !self.is_leader() || self.log.uncommitted_bytes() > UNCOMMITTED_BYTES_MAX {
            return 0;
        }
        let mut taken = 0;
        for entry in entries {
            if self.log.is_closed() {
                break;
            }
            self.log.push(entry);
            taken += 1;
        }
        self.replicate();
        self.maybe_commit();
        taken
    }

    /// Starts a round in which the followers confirm this leader, as for Raft's ReadIndex.
    ///
    /// Once [`confirmed`](Self::confirmed) reaches the returned number, no other voter had become leader at the time of this call, and [`state`](Self::state) includes everything committed by then.
    pub fn confirm(&mut self) -> Option<u64> {
        let RaftRole::Leader(leader) = &mut self.role else {
            return None;
        };
        leader.round += 1;
        let round = leader.round;
        self.broadcast_append();
        Some(round)
    }

    /// The last round that a majority has acknowledged, the leader included.
    pub fn confirmed(&self) -> u64 {
        let leader = match &self.role {
            // Reads wait for the adopted entries, which an earlier leader may have committed.
            RaftRole::Leader(leader) if leader.adopted_index <= self.log.commit_index() => leader,
            _ => return 0,
        };
        let rounds = leader.followers.iter().enumerate();
        let rounds = rounds.map(|(voter, follower)| {
            if voter == self.me {
                leader.round
            } else {
                follower.round
            }
        });
        reached_by(quorum(self.voters), rounds)
    }

    /// Advances the election timer, sends heartbeats, and retransmits.
    pub fn tick(&mut self, random: u64) {
        self.advance_timers(random, true);
    }

    /// Does the work of [`tick`](Self::tick), but never starts an election.
    pub fn tick_without_campaign(&mut self, random: u64) {
        self.advance_timers(random, false);
    }

    /// Sends the heartbeats and the unsent entries of a [`tick`](Self::tick), but advances no timer.
    pub fn tick_without_timers(&mut self) {
        let last_index = self.log.last_index();
        let commit_index = self.log.commit_index();
        let heartbeat = self.election.heartbeat(self.term, commit_index);
        self.broadcast(|| Message::Heartbeat(heartbeat));
        for voter in 0..self.voters {
            if let RaftRole::Leader(leader) = &self.role
                && (leader.followers[voter].sent_commit < commit_index
                    || leader.followers[voter].sent_index < last_index)
            {
                self.send_append(voter);
            }
        }
    }

    fn advance_timers(&mut self, random: u64, may_campaign: bool) {
        let role_kind = match self.role {
            RaftRole::Follower => RoleKind::Follower,
            RaftRole::Candidate(_) => RoleKind::Candidate,
            RaftRole::Leader(_) => RoleKind::Leader,
        };
        let (heartbeat, should_campaign) = self.election.tick(self.term, role_kind, random);
        if should_campaign && may_campaign {
            self.campaign();
        }
        // A campaign has changed the term.
        let term = self.term;
        let has_live_leader = self.election.has_live_leader();
        let commit_index = self.log.commit_index();
        self.broadcast(|| {
            Message::Heartbeat(Heartbeat {
                term,
                has_live_leader,
                commit_index,
                ..heartbeat
            })
        });
        self.retransmit();
    }

    /// Resends what may have been lost.
    fn retransmit(&mut self) {
        let mut due = Vec::new();
        match &mut self.role {
            RaftRole::Follower => {}
            RaftRole::Candidate(votes) => {
                let silent = votes.iter().enumerate();
                let silent = silent.filter(|(_, voter_log)| voter_log.is_none());
                let term = self.term;
                let commit_index = self.log.commit_index();
                let request = |(voter, _)| (voter, Message::RequestVote { term, commit_index });
                self.messages.extend(silent.map(request));
            }
            RaftRole::Leader(leader) => {
                for (voter, follower) in leader.followers.iter_mut().enumerate() {
                    follower.due_index = follower.sent_at_last_tick;
                    follower.sent_at_last_tick = follower.sent_index;
                    follower.silent_ticks = follower.silent_ticks.saturating_add(1);
                    let is_silent = follower.silent_ticks >= RESEND_TICKS;
                    if is_silent {
                        follower.sent_index = follower.match_index;
                        follower.silent_ticks = 0;
                    }
                    let last_index = self.log.last_index();
                    let commit_index = self.log.commit_index();
                    if is_silent
                        || follower.sent_commit < commit_index
                        || follower.sent_index < last_index
                    {
                        due.push(voter);
                    }
                }
            }
        }
        for voter in due {
            self.send_append(voter);
        }
    }

    /// Becomes a candidate in a higher term, and requests votes.
    pub fn campaign(&mut self) {
        let highest = self.election.highest_term().max(self.term.number);
        self.election.on_campaign();
        self.term = Term {
            number: highest.saturating_add(1),
            voter: self.me,
        };
        let term = self.term;
        let commit_index = self.log.commit_index();
        let mut votes: Vec<_> = (0..self.voters).map(|_| None).collect();
        votes[self.me] = Some(self.voter_log(commit_index));
        self.role = RaftRole::Candidate(votes);
        self.broadcast(|| Message::RequestVote { term, commit_index });
        self.maybe_become_leader();
    }

    fn voter_log(&self, from: LogIndex) -> VoterLog<M> {
        VoterLog {
            log_term: self.log_term,
            commit_index: self.log.commit_index(),
            entries: self.log.suffix(from),
        }
    }

    /// Becomes the leader once a majority has voted for this candidate.
    fn maybe_become_leader(&mut self) {
        let RaftRole::Candidate(votes) = &mut self.role else {
            return;
        };
        if votes.iter().flatten().count() < quorum(self.voters) {
            return;
        }
        let votes = mem::take(votes);
        let commit_index = votes
            .iter()
            .flatten()
            .map(|voter_log| voter_log.commit_index)
            .max();
        let commit_index = commit_index.unwrap_or(0);
        // Assume that a voter that has not voted is up to date; if it is behind, it rejects the `Append`.
        let followers = votes.iter().map(|voter_log| Progress {
            sent_index: voter_log
                .as_ref()
                .map_or(commit_index, |voter_log| voter_log.commit_index),
            ..Progress::default()
        });
        let followers = followers.collect();
        // The longest log with the highest log term has every entry that may be committed.
        let rank = |voter_log: &VoterLog<M>| (voter_log.log_term, voter_log.entries.last_index());
        let best = votes.into_iter().flatten().max_by_key(rank);
        if let Some(best) = best {
            self.log.adopt(best.entries);
        }
        self.log_term = self.term;
        self.log.commit_to(commit_index);
        self.role = RaftRole::Leader(LeaderState {
            adopted_index: self.log.last_index(),
            round: 0,
            followers,
        });
        self.broadcast_append();
        self.maybe_commit();
    }

    /// Sends unsent entries to as many followers as a quorum needs; the others get them with the next tick.
    fn replicate(&mut self) {
        let last_index = self.log.last_index();
        for voter in 0..self.voters {
            let RaftRole::Leader(leader) = &self.role else {
                return;
            };
            let sent_index = leader.followers[voter].sent_index;
            // A follower that has been getting entries at once (`was_eager`) gets this entry too.
            // That tells it that later entries will be delayed, which matters to its listeners.
            let is_next = voter == self.me
                || leader.followers[voter].was_eager
                || self.is_eager(leader, voter)
                || self.log.bytes_since(sent_index) > UNSENT_BYTES_MAX;
            if is_next && sent_index < last_index {
                self.send_append(voter);
            }
        }
    }

    /// Whether a follower gets entries at once. The first responsive followers do, as many as form a majority with the leader.
    ///
    /// So an entry wakes no more processes than it needs.
    fn is_eager(&self, leader: &LeaderState, voter: usize) -> bool {
        let is_ready = |&voter: &usize| {
            let follows = self.election.is_follower(voter, self.term);
            voter != self.me && follows && !leader.followers[voter].is_late()
        };
        let others = self.voters / 2;
        let mut ready = (0..self.voters).filter(is_ready).take(others);
        ready.clone().count() < others || ready.any(|ready| ready == voter)
    }

    fn broadcast_append(&mut self) {
        for voter in 0..self.voters {
            self.send_append(voter);
        }
    }

    /// Sends a follower its unsent entries, or only the commit index.
    fn send_append(&mut self, voter: usize) {
        let RaftRole::Leader(leader) = &self.role else {
            return;
        };
        let is_eager = self.is_eager(leader, voter);
        let RaftRole::Leader(leader) = &mut self.role else {
            return;
        };
        let follower = &mut leader.followers[voter];
        let from = follower.sent_index;
        follower.sent_index = self.log.last_index();
        follower.sent_commit = self.log.commit_index();
        follower.was_eager = is_eager;
        if voter == self.me {
            if !self.is_stored {
                follower.match_index = self.log.last_index();
            }
            return;
        }
        leader.round += 1;
        let append = Message::Append {
            term: self.term,
            adopted_index: leader.adopted_index,
            commit_index: self.log.commit_index(),
            round: leader.round,
            is_eager,
            entries: self.log.suffix(from),
        };
        self.messages.push((voter, append));
    }

    /// Advances the commit index to what a majority has acknowledged.
    fn maybe_commit(&mut self) {
        let RaftRole::Leader(leader) = &self.role else {
            return;
        };
        let match_index = leader.followers.iter().map(|follower| follower.match_index);
        let commit_index = reached_by(quorum(self.voters), match_index);
        // Followers learn of it with the next entries, or with the next tick.
        self.log.commit_to(commit_index);
    }

    /// Handles a message from another voter of the group.
    pub fn handle(&mut self, from: usize, message: Message<M>) {
        if from >= self.voters || from == self.me || !message.is_valid() {
            return;
        }
        match message {
            Message::Heartbeat(heartbeat) => self.election.on_heartbeat(from, heartbeat),
            Message::RequestVote { term, commit_index } => {
                self.on_request_vote(from, term, commit_index);
            }
            Message::Vote { term, voter_log } => self.on_vote(from, term, voter_log),
            Message::Append {
                term,
                adopted_index,
                commit_index,
                round,
                is_eager,
                entries,
            } => {
                if self.accept_term(from, term) {
                    self.is_eager = is_eager;
                    let reply = self.append_entries(term, adopted_index, entries);
                    if let Ok(last_index) = reply {
                        let commit_index = if self.commits_with_leader() {
                            last_index
                        } else {
                            commit_index
                        };
                        self.log.commit_to(commit_index);
                    }
                    let reply = match reply {
                        Ok(last_index) => Message::AppendOk {
                            term,
                            last_index,
                            round,
                        },
                        Err(prev_index) => Message::AppendRejected { term, prev_index },
                    };
                    self.messages.push((from, reply));
                }
            }
            Message::AppendOk {
                term,
                last_index,
                round,
            } => self.on_append_ok(from, term, last_index, round),
            Message::AppendRejected { term, prev_index } => {
                if let RaftRole::Leader(leader) = &mut self.role
                    && term == self.term
                {
                    leader.followers[from].sent_index = prev_index;
                    self.send_append(from);
                }
            }
            Message::StaleTerm { term } => {
                self.election.on_stale_term(from, term);
                if term > self.term {
                    self.role = RaftRole::Follower;
                }
            }
        }
    }

    /// Whether a leader and one follower are a majority: then the follower knows first that an entry is committed.
    fn commits_with_leader(&self) -> bool {
        quorum(self.voters) <= 2 && !self.is_stored
    }

    /// Whether this voter is a follower that learns of commits no later than the leader.
    pub fn is_informed(&self) -> bool {
        matches!(self.role, RaftRole::Follower)
            && self.commits_with_leader()
            && self.log_term == self.term
            && self.is_eager
            && self
                .election
                .is_up_to_date(self.term, self.log.commit_index())
    }

    /// As the leader, the indexes of the followers that are [informed](Self::is_informed).
    pub fn informed_followers(&self) -> Vec<usize> {
        match &self.role {
            RaftRole::Leader(leader) if self.commits_with_leader() => {
                let followers = leader.followers.iter().enumerate();
                let informed = followers.filter(|(voter, follower)| {
                    let is_eager = *voter != self.me && self.is_eager(leader, *voter);
                    is_eager && follower.match_index >= leader.adopted_index
                });
                informed.map(|(voter, _)| voter).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Steps down into a peer's higher term, or rejects a stale one; returns whether the term is current.
    fn accept_term(&mut self, peer: usize, term: Term) -> bool {
        if term < self.term || term.voter != peer {
            let term = self.term;
            self.messages.push((peer, Message::StaleTerm { term }));
            return false;
        }
        if term > self.term {
            self.term = term;
            self.role = RaftRole::Follower;
        }
        true
    }

    fn on_request_vote(&mut self, from: usize, term: Term, commit_index: LogIndex) {
        if self.accept_term(from, term) {
            let voter_log = self.voter_log(commit_index);
            self.messages
                .push((from, Message::Vote { term, voter_log }));
        }
    }

    fn on_vote(&mut self, from: usize, term: Term, voter_log: VoterLog<M>) {
        if let RaftRole::Candidate(votes) = &mut self.role
            && term == self.term
        {
            votes[from].get_or_insert(voter_log);
            self.maybe_become_leader();
        }
    }

    /// Appends a leader's entries. Returns the last index, or as the error the index after which to resend.
    fn append_entries(
        &mut self,
        term: Term,
        adopted_index: LogIndex,
        entries: LogSuffix<M>,
    ) -> Result<LogIndex, LogIndex> {
        if self.log_term == term {
            let last_index = self.log.last_index();
            return if self.log.extend(entries) {
                Ok(self.log.last_index())
            } else {
                Err(last_index)
            };
        }
        // Any adopted entry may be committed, so only a suffix that has them all may replace this voter's tail.
        let commit_index = self.log.commit_index();
        if entries.last_index() < adopted_index.max(commit_index) || !self.log.adopt(entries) {
            return Err(commit_index);
        }
        self.log_term = term;
        Ok(self.log.last_index())
    }

    fn on_append_ok(&mut self, from: usize, term: Term, last_index: LogIndex, round: u64) {
        if let RaftRole::Leader(leader) = &mut self.role
            && term == self.term
        {
            let follower = &mut leader.followers[from];
            follower.match_index = follower.match_index.max(last_index);
            follower.round = follower.round.max(round);
            follower.silent_ticks = 0;
            follower.is_reported_silent = false;
            self.maybe_commit();
        }
    }

    fn broadcast(&mut self, message: impl Fn() -> Message<M>) {
        let others = (0..self.voters).filter(|&voter| voter != self.me);
        self.messages.extend(others.map(|voter| (voter, message())));
    }
}

/// The quorum size for this many voters.
fn quorum(voters: usize) -> usize {
    if planted!(QuorumOneShort) {
        return voters / 2;
    }
    voters / 2 + 1
}

/// The largest number that at least `count` of these have reached.
fn reached_by(count: usize, numbers: impl Iterator<Item = u64>) -> u64 {
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    numbers.get(count.max(1) - 1).copied().unwrap_or(0)
}

/// One voter's log, and the state machine to which it applies committed entries.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub(crate) struct Log<M: StateMachine> {
    /// The entries up to this index were compacted.
    snapshot_index: LogIndex,
    entries: VecDeque<Entry<M::Command>>,
    /// The memory of the committed entries that are kept.
    committed_bytes: usize,
    /// The index of the last committed entry. Entries are applied as they are committed.
    commit_index: LogIndex,
    state: M,
    /// The effects of committed commands, until they are taken.
    effects: Vec<M::Effect>,
}

impl<M: StateMachine> Log<M> {
    /// An empty log after a snapshot: `state` at `prev_index`.
    pub(crate) fn new(prev_index: LogIndex, state: M) -> Self {
        Log {
            snapshot_index: prev_index,
            entries: VecDeque::new(),
            committed_bytes: 0,
            commit_index: prev_index,
            state,
            effects: Vec::new(),
        }
    }

    /// The index of the last entry.
    pub(crate) fn last_index(&self) -> LogIndex {
        self.snapshot_index + self.entries.len() as u64
    }

    pub(crate) fn commit_index(&self) -> LogIndex {
        self.commit_index
    }

    pub(crate) fn state(&self) -> &M {
        &self.state
    }

    pub(crate) fn take_effects(&mut self) -> Vec<M::Effect> {
        mem::take(&mut self.effects)
    }

    /// Whether the last entry is a reconfiguration, after which nothing may be appended.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.entries.back(), Some(Entry::Reconfigure(_)))
    }

    /// The members that the last entry proposes for the next group.
    pub(crate) fn proposed(&self) -> Option<&[crate::Voter]> {
        match self.entries.back() {
            Some(Entry::Reconfigure(voters)) => Some(voters),
            _ => None,
        }
    }

    /// The members of the next group, once the reconfiguration is committed.
    pub(crate) fn successor(&self) -> Option<&[crate::Voter]> {
        self.proposed()
            .filter(|_| self.commit_index == self.last_index())
    }

    /// The memory of the uncommitted entries.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.bytes_since(self.commit_index)
    }

    /// The memory of the kept entries after `index`.
    pub(crate) fn bytes_since(&self, index: LogIndex) -> usize {
        let since = self.offset(index.clamp(self.snapshot_index, self.last_index()));
        self.entries.range(since..).map(bytes::<M>).sum()
    }

    /// The entries after `from`, or a snapshot and the entries after it if those were compacted.
    pub(crate) fn suffix(&self, from: LogIndex) -> LogSuffix<M> {
        let is_kept = from >= self.snapshot_index;
        // The reconfiguration that closed the log is not part of the snapshot, so it has to be sent as an entry.
        let closed = self.successor().is_some();
        let prev_index = if is_kept {
            from.min(self.last_index())
        } else {
            self.commit_index - u64::from(closed)
        };
        let entries = self.entries.range(self.offset(prev_index)..);
        LogSuffix {
            snapshot: (!is_kept).then(|| self.state.clone()),
            prev_index,
            entries: entries.cloned().collect(),
        }
    }

    /// Appends an entry.
    pub(crate) fn push(&mut self, entry: Entry<M::Command>) {
        self.entries.push_back(entry);
    }

    /// Appends the missing entries from a suffix of the same leader's log; returns false if there is a gap before it.
    pub(crate) fn extend(&mut self, suffix: LogSuffix<M>) -> bool {
        if suffix.prev_index > self.last_index() {
            return suffix.snapshot.is_some() && self.adopt(suffix);
        }
        let known = self.last_index() - suffix.prev_index;
        let new_entries = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(new_entries);
        true
    }

    /// Replaces the uncommitted entries with another voter's, and installs its snapshot if needed; returns false if there is a gap.
    pub(crate) fn adopt(&mut self, suffix: LogSuffix<M>) -> bool {
        if suffix.prev_index > self.commit_index {
            let Some(snapshot) = suffix.snapshot else {
                return false;
            };
            self.state = snapshot;
            self.commit_index = suffix.prev_index;
            self.snapshot_index = suffix.prev_index;
            self.entries.clear();
            self.committed_bytes = 0;
        }
        self.entries.truncate(self.offset(self.commit_index));
        let known = self.commit_index - suffix.prev_index;
        let new_entries = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(new_entries);
        true
    }

    /// Commits and applies the entries up to `index`, as far as this voter has them.
    pub(crate) fn commit_to(&mut self, index: LogIndex) {
        while self.commit_index < index.min(self.last_index()) {
            let entry = &self.entries[self.offset(self.commit_index)];
            self.committed_bytes += bytes::<M>(entry);
            if let Entry::Command(command) = entry {
                let effect = self.state.apply(command);
                self.effects.push(effect);
            }
            self.commit_index += 1;
        }
        self.compact();
    }

    fn compact(&mut self) {
        let is_over = |log: &Self| {
            log.committed_bytes > KEPT_BYTES || log.commit_index - log.snapshot_index > KEPT_MAX
        };
        // The last entry stays: it may close the log.
        while self.entries.len() > 1 && self.snapshot_index < self.commit_index && is_over(self) {
            let oldest = self.entries.pop_front();
            self.committed_bytes -= oldest.as_ref().map_or(0, bytes::<M>);
            self.snapshot_index += 1;
        }
    }

    /// The offset in `entries` of the entry after `index`.
    fn offset(&self, index: LogIndex) -> usize {
        (index - self.snapshot_index) as usize
    }
}

/// The memory of an entry.
fn bytes<M: StateMachine>(entry: &Entry<M::Command>) -> usize {
    /// The memory overhead of an entry.
    const ENTRY_BYTES: usize = 64;
    match entry {
        Entry::Command(command) => ENTRY_BYTES + M::bytes(command),
        Entry::Reconfigure(_) => ENTRY_BYTES,
    }
}
