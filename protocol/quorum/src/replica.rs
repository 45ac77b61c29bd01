//! One voter's part in one group: which entries are decided.
//!
//! A voter that a majority has promised to follow adopts the log that may hold decided entries, and leads from there: ballots and adoption are those of Paxos (Lamport, "The Part-Time Parliament").
//! As in Viewstamped Replication (Oki and Liskov), a follower takes over the whole log of its leader, so that one number, `log_term`, says in which ballot all its entries were accepted.
//! Voters keep everything in memory. One that starts again is another voter, with another name, and does not take part in this group.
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

/// A leader appends nothing while this many bytes are undecided.
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// A follower that is not needed for the quorum is sent its entries at once when this many bytes are unsent, well before the log drops them.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// No log reaches this place: a million entries a second would take 290,000 years.
const INDEX_MAX: LogIndex = 1 << 63;
/// A follower that is silent for this many beats is resent its unacknowledged entries.
const RESEND_TICKS: u8 = 4;
/// The memory bound for decided entries that are kept for lagging voters.
const KEPT_BYTES: usize = 1 << 20;
/// The most decided entries that are kept.
const KEPT_MAX: u64 = 4_096;

/// A position in the log. As in Raft, the first entry has index 1, and 0 is the empty log.
pub type LogIndex = u64;

/// What voters of one group say to each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub enum Message<M: StateMachine> {
    /// Said with every beat.
    Heartbeat(Heartbeat),
    /// A candidate asks for a promise to follow no smaller ballot, and for all that may be decided after this place.
    RequestVote {
        /// The candidate's ballot.
        term: Term,
        /// Up to where the candidate knows what is decided.
        commit_index: LogIndex,
    },
    /// The promise.
    Vote {
        /// The candidate's ballot.
        term: Term,
        /// What the voter has.
        voter_log: VoterLog<M>,
    },
    /// A leader's entries.
    Append {
        /// The leader's ballot.
        term: Term,
        /// The place behind all that the leader adopted when it won.
        adopted_index: LogIndex,
        /// Up to where entries are decided.
        commit_index: LogIndex,
        /// Rises with every message of the leader.
        round: u64,
        /// Whether the follower gets every entry at once, and not with the next beat.
        is_eager: bool,
        /// The entries that the follower may miss.
        entries: LogSuffix<M>,
    },
    /// The follower has the leader's entries up to this place.
    AppendOk {
        /// The leader's ballot.
        term: Term,
        /// The place behind the last entry.
        last_index: LogIndex,
        /// Of the leader's message that this answers.
        round: u64,
    },
    /// The follower misses what comes before the leader's entries.
    AppendRejected {
        /// The leader's ballot.
        term: Term,
        /// From where to send again.
        prev_index: LogIndex,
    },
    /// The voter follows a larger ballot.
    StaleTerm {
        /// Which.
        term: Term,
    },
}

impl<M: StateMachine> Message<M> {
    /// Whether the log places in the message are plausible.
    fn is_valid(&self) -> bool {
        match self {
            Message::Vote { voter_log, .. } => voter_log.entries.prev_index < INDEX_MAX,
            Message::Append { entries, .. } => entries.prev_index < INDEX_MAX,
            _ => true,
        }
    }
}

/// What a voter has when it promises to follow a candidate.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct VoterLog<M: StateMachine> {
    /// In which ballot it accepted its entries.
    log_term: Term,
    /// Up to where it knows what is decided.
    commit_index: LogIndex,
    /// Its entries from where the candidate knows what is decided.
    entries: LogSuffix<M>,
}

/// The entries of a log from some place on.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct LogSuffix<M: StateMachine> {
    /// What the entries before have led to, if they are not kept any more.
    pub snapshot: Option<M>,
    /// The place of the first entry.
    pub prev_index: LogIndex,
    /// The entries.
    pub entries: Vec<Entry<M::Command>>,
}

impl<M: StateMachine> LogSuffix<M> {
    /// The place behind the last entry.
    pub(crate) fn last_index(&self) -> LogIndex {
        self.prev_index.saturating_add(self.entries.len() as u64)
    }
}

/// What a voter does in the ballot that it has promised.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
enum RaftRole<M: StateMachine> {
    Follower,
    /// The reports of those that promised.
    Candidate(Vec<Option<VoterLog<M>>>),
    Leader(LeaderState),
}

/// What a leader knows of its followers.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
struct LeaderState {
    adopted_index: LogIndex,
    round: u64,
    followers: Vec<Progress>,
}

#[derive(Clone, Copy, Default)]
#[cfg_attr(test, derive(Debug, PartialEq, Eq, Hash))]
struct Progress {
    /// The place behind the last entry that it has.
    match_index: LogIndex,
    /// The place behind the last entry that was sent to it.
    sent_index: LogIndex,
    /// Up to where it was told that entries are decided.
    sent_commit: LogIndex,
    /// The last of the leader's messages that it answered.
    round: u64,
    /// What had been sent to it at the last beat.
    sent_at_last_tick: LogIndex,
    silent_ticks: u8,
}

impl Progress {
    /// Whether it has not acknowledged for a beat what was sent to it.
    fn is_late(&self) -> bool {
        self.match_index < self.sent_at_last_tick
    }
}

/// One voter of a group.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub struct Replica<M: StateMachine> {
    me: usize,
    voters: usize,
    term: Term,
    log_term: Term,
    log: Log<M>,
    /// Whether the leader sends entries at once, as far as this voter follows one.
    is_eager: bool,
    role: RaftRole<M>,
    election: Election,
    messages: Vec<(usize, Message<M>)>,
}

impl<M: StateMachine> Replica<M> {
    /// A voter that goes on at this place of the log from this state.
    pub(crate) fn new(me: usize, voters: usize, prev_index: LogIndex, state: M) -> Self {
        Replica {
            me,
            voters,
            term: Term::default(),
            log_term: Term::default(),
            log: Log::new(prev_index, state),
            is_eager: false,
            role: RaftRole::Follower,
            election: Election::new(me, voters, quorum(voters)),
            messages: Vec::new(),
        }
    }

    /// Whether this voter leads.
    ///
    /// Another one may lead in a larger ballot already: only what is decided, and what is confirmed, is certain.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, RaftRole::Leader(_))
    }

    /// The place in the group of the voter that leads, as far as this one knows.
    pub fn leader(&self) -> Option<usize> {
        (self.term.number > 0).then_some(self.term.voter)
    }

    /// In which ballot this voter leads.
    pub fn leader_term(&self) -> Option<Term> {
        self.is_leader().then_some(self.term)
    }

    /// Whether a majority of the group is in reach.
    pub fn reaches_quorum(&self) -> bool {
        self.election.reaches_quorum()
    }

    /// Whether this voter leads a majority, or hears a leader that does.
    pub(crate) fn has_leader(&self) -> bool {
        let is_synced = self.log_term == self.term;
        is_synced && self.election.has_live_leader()
    }

    /// Whether this voter hears the one that it follows.
    pub(crate) fn hears_leader(&self) -> bool {
        self.election.hears_leader(self.term)
    }

    /// Whether every entry that this voter has is decided.
    pub(crate) fn is_drained(&self) -> bool {
        self.log.commit_index() == self.log.last_index()
    }

    /// Heartbeats become faster: the voters in reach get time to notice that.
    pub(crate) fn reset_timeouts(&mut self) {
        self.election.reset_timeouts();
    }

    /// The place behind the last entry that is known to be decided.
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit_index()
    }

    /// What the decided entries have led to.
    pub fn state(&self) -> &M {
        self.log.state()
    }

    /// What followed from the commands that were decided since the last call.
    pub fn take_effects(&mut self) -> Vec<M::Effect> {
        self.log.take_effects()
    }

    pub(crate) fn log(&self) -> &Log<M> {
        &self.log
    }

    pub(crate) fn take_messages(&mut self) -> Vec<(usize, Message<M>)> {
        mem::take(&mut self.messages)
    }

    /// Appends entries if this voter leads and has room; returns how many it took.
    pub(crate) fn append(&mut self, entries: impl IntoIterator<Item = Entry<M::Command>>) -> usize {
        if !self.is_leader() || self.log.uncommitted_bytes() > UNCOMMITTED_BYTES_MAX {
            return 0;
        }
        let mut taken = 0;
        for entry in entries {
            if self.log.is_closed() && !planted!(AppendAfterClose) {
                break;
            }
            self.log.push(entry);
            taken += 1;
        }
        self.replicate();
        self.maybe_commit();
        taken
    }

    /// Asks all followers whether they still follow.
    ///
    /// Once [`confirmed`](Self::confirmed) reaches the returned number, no other voter had become leader at the time of this call, and [`state`](Self::state) includes everything decided by then.
    pub fn confirm(&mut self) -> Option<u64> {
        let RaftRole::Leader(leader) = &mut self.role else {
            return None;
        };
        leader.round += 1;
        let round = leader.round;
        self.broadcast_append();
        Some(round)
    }

    /// The last message of this leader that a majority has answered, itself included.
    pub fn confirmed(&self) -> u64 {
        let leader = match &self.role {
            // What was adopted may have been decided under an earlier leader.
            RaftRole::Leader(leader) if leader.adopted_index <= self.log.commit_index() => leader,
            _ => return 0,
        };
        let rounds = leader.followers.iter().enumerate();
        let rounds = rounds.map(|(voter, follower)| match voter == self.me {
            true => leader.round,
            false => follower.round,
        });
        reached_by(quorum(self.voters), rounds)
    }

    /// One beat of the clock.
    pub(crate) fn tick(&mut self, random: u64) {
        let role_kind = match self.role {
            RaftRole::Follower => RoleKind::Follower,
            RaftRole::Candidate(_) => RoleKind::Candidate,
            RaftRole::Leader(_) => RoleKind::Leader,
        };
        let (heartbeat, should_campaign) = self.election.tick(self.term, role_kind, random);
        if should_campaign {
            self.campaign();
        }
        // A campaign changes what is promised.
        let (term, commit_index) = (self.term, self.log.commit_index());
        self.broadcast(|| {
            Message::Heartbeat(Heartbeat {
                term,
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
                let (term, commit_index) = (self.term, self.log.commit_index());
                let request = |(voter, _)| (voter, Message::RequestVote { term, commit_index });
                self.messages.extend(silent.map(request));
            }
            RaftRole::Leader(leader) => {
                for (voter, follower) in leader.followers.iter_mut().enumerate() {
                    follower.sent_at_last_tick = follower.sent_index;
                    follower.silent_ticks = follower.silent_ticks.saturating_add(1);
                    let is_silent = follower.silent_ticks >= RESEND_TICKS;
                    if is_silent {
                        follower.sent_index = follower.match_index;
                        follower.silent_ticks = 0;
                    }
                    let (last_index, commit_index) =
                        (self.log.last_index(), self.log.commit_index());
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

    /// Asks the others for their promise to follow this voter.
    pub(crate) fn campaign(&mut self) {
        let highest = self.election.highest_term().max(self.term.number);
        self.election.on_campaign();
        self.term = Term {
            number: highest.saturating_add(1),
            voter: self.me,
        };
        let (term, commit_index) = (self.term, self.log.commit_index());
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

    /// Begins to lead once a majority has promised to follow.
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
        // What was not promised yet is sent from where the others are; a follower that is behind says so.
        let followers = votes.iter().map(|voter_log| Progress {
            sent_index: voter_log
                .as_ref()
                .map_or(commit_index, |voter_log| voter_log.commit_index),
            ..Progress::default()
        });
        let followers = followers.collect();
        // Of the logs that were accepted in the largest ballot the longest one has every entry that may be decided.
        let rank = |voter_log: &VoterLog<M>| match planted!(LongestLogAdopted) {
            true => (Term::default(), voter_log.entries.last_index()),
            false => (voter_log.log_term, voter_log.entries.last_index()),
        };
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

    /// Sends unsent entries to as many followers as a quorum needs; the others get them with the next beat.
    fn replicate(&mut self) {
        let last_index = self.log.last_index();
        for voter in 0..self.voters {
            let RaftRole::Leader(leader) = &self.role else {
                return;
            };
            let sent_index = leader.followers[voter].sent_index;
            let is_next = voter == self.me
                || self.is_eager(leader, voter)
                || self.log.bytes_since(sent_index) > UNSENT_BYTES_MAX;
            if is_next && sent_index < last_index {
                self.send_append(voter);
            }
        }
    }

    /// Whether a follower gets entries at once: the first ones that answer in time do, as many as make a majority with the leader.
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

    /// Sends a follower its unsent entries, or only the end of the decided ones.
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
        if voter == self.me {
            follower.match_index = self.log.last_index();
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

    /// Decides what a majority has.
    fn maybe_commit(&mut self) {
        let RaftRole::Leader(leader) = &self.role else {
            return;
        };
        let match_index = leader.followers.iter().map(|follower| follower.match_index);
        let commit_index = reached_by(quorum(self.voters), match_index);
        // Followers hear of it with the next entries, or with the next beat.
        self.log.commit_to(commit_index);
    }

    /// What another voter of the group says.
    pub(crate) fn handle(&mut self, from: usize, message: Message<M>) {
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

    /// Whether a leader and one follower are a majority: then the follower knows first that an entry is decided.
    fn commits_with_leader(&self) -> bool {
        quorum(self.voters) <= 2 || planted!(DecidedByTwo)
    }

    /// Whether this voter follows a leader, and learns of decisions no later than the leader.
    pub fn is_informed(&self) -> bool {
        matches!(self.role, RaftRole::Follower)
            && self.commits_with_leader()
            && self.log_term == self.term
            && self.is_eager
            && self
                .election
                .is_up_to_date(self.term, self.log.commit_index())
    }

    /// As the leader, the places in the group of the followers that are [informed](Self::is_informed).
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

    /// Whether this voter follows its peer in this ballot, which it does unless it has promised a larger one.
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

    /// Takes a leader's entries: the place behind the last one, or from where this voter needs them.
    fn append_entries(
        &mut self,
        term: Term,
        adopted_index: LogIndex,
        entries: LogSuffix<M>,
    ) -> Result<LogIndex, LogIndex> {
        if self.log_term == term {
            let last_index = self.log.last_index();
            return match self.log.extend(entries) {
                true => Ok(self.log.last_index()),
                false => Err(last_index),
            };
        }
        // All that the leader adopted may be decided: a part of it must not replace what this voter has.
        let commit_index = self.log.commit_index();
        if entries.last_index() < adopted_index.max(commit_index) || !self.log.adopt(entries) {
            return Err(commit_index);
        }
        self.log_term = term;
        Ok(self.log.last_index())
    }

    fn on_append_ok(&mut self, from: usize, term: Term, last_index: LogIndex, round: u64) {
        let is_current_term = term == self.term || planted!(StaleAcknowledgement);
        if let RaftRole::Leader(leader) = &mut self.role
            && is_current_term
        {
            let follower = &mut leader.followers[from];
            follower.match_index = follower.match_index.max(last_index);
            follower.round = follower.round.max(round);
            follower.silent_ticks = 0;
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
    let majority = voters / 2 + 1;
    match planted!(QuorumOneShort) {
        true => majority - 1,
        false => majority,
    }
}

/// The largest number that at least `count` of these have reached.
fn reached_by(count: usize, numbers: impl Iterator<Item = u64>) -> u64 {
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    numbers.get(count.max(1) - 1).copied().unwrap_or(0)
}

/// One voter's log.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub(crate) struct Log<M: StateMachine> {
    /// The place of the first entry that is kept.
    snapshot_index: LogIndex,
    entries: VecDeque<Entry<M::Command>>,
    /// How much memory the decided entries take that are kept.
    committed_bytes: usize,
    /// The place behind the last entry that is known to be decided.
    commit_index: LogIndex,
    state: M,
    /// What followed from decided commands, until it is fetched.
    effects: Vec<M::Effect>,
}

impl<M: StateMachine> Log<M> {
    /// A log that goes on at this place from this state.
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

    /// The place behind the last entry.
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

    /// Whether nothing may follow the last entry.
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

    /// The entry that closed this log, once it is decided.
    pub(crate) fn successor(&self) -> Option<&[crate::Voter]> {
        self.proposed()
            .filter(|_| self.commit_index == self.last_index())
    }

    /// The memory that entries take which are not decided.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.bytes_since(self.commit_index)
    }

    /// The memory that the entries from this place on take, as far as they are kept.
    pub(crate) fn bytes_since(&self, index: LogIndex) -> usize {
        let since = self.offset(index.clamp(self.snapshot_index, self.last_index()));
        self.entries.range(since..).map(bytes::<M>).sum()
    }

    /// What follows this place, or all that is known if the entries there are not kept.
    pub(crate) fn suffix(&self, from: LogIndex) -> LogSuffix<M> {
        let is_kept = from >= self.snapshot_index;
        // The state of a closed log is that before its last entry, which changed nothing but has to travel.
        let closed = self.successor().is_some();
        let prev_index = match is_kept {
            true => from.min(self.last_index()),
            false => self.commit_index - u64::from(closed),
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

    /// Appends what is new of a suffix of the same leader's log; returns false if something is missing before it.
    pub(crate) fn extend(&mut self, suffix: LogSuffix<M>) -> bool {
        if suffix.prev_index > self.last_index() {
            return suffix.snapshot.is_some() && self.adopt(suffix);
        }
        let known = self.last_index() - suffix.prev_index;
        let new_entries = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(new_entries);
        true
    }

    /// Replaces all that is not decided by another voter's log; returns false if something is missing before it.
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

    /// Applies what is decided up to this place, as far as this voter has it.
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

    /// Where the entry of a place that is kept lies.
    fn offset(&self, index: LogIndex) -> usize {
        (index - self.snapshot_index) as usize
    }
}

/// The memory of an entry.
fn bytes<M: StateMachine>(entry: &Entry<M::Command>) -> usize {
    /// What every entry takes besides its payload.
    const ENTRY_BYTES: usize = 64;
    match entry {
        Entry::Command(command) => ENTRY_BYTES + M::bytes(command),
        Entry::Reconfigure(_) => ENTRY_BYTES,
    }
}
