//! One voter's part in one group: which entries are decided.
//!
//! A voter that a majority has promised to follow adopts the log that may hold decided entries, and leads from there: ballots and adoption are those of Paxos (Lamport, "The Part-Time Parliament").
//! As in Viewstamped Replication (Oki and Liskov), a follower takes over the whole log of its leader, so that one number, `accepted`, says in which ballot all its entries were accepted.
//! Voters keep everything in memory. One that starts again is another voter, with another name, and does not take part in this group.
//!
//! Any message may be lost, delayed, duplicated or reordered.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::mem;

use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::election::{Ballot, Heartbeat, Leadership, Office};
use crate::machine::{Entry, Machine};

/// A leader appends nothing while this many bytes are undecided.
const UNDECIDED_BYTES_MAX: usize = 8 << 20;
/// A follower that is not needed for the quorum is sent its entries at once when this many bytes are unsent, well before the log drops them.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// No log reaches this place: a million entries a second would take 290,000 years.
const PLACE_MAX: u64 = 1 << 63;
/// A follower that is silent for this many beats is resent its unacknowledged entries.
const RESEND_BEATS: u8 = 4;
/// The memory bound for decided entries that are kept for lagging voters.
const KEPT_BYTES: usize = 1 << 20;
/// The most decided entries that are kept.
const KEPT_MAX: u64 = 4_096;

/// What voters of one group say to each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub enum Message<M: Machine> {
    /// Said with every beat.
    Heartbeat(Heartbeat),
    /// A candidate asks for a promise to follow no smaller ballot, and for all that may be decided after this place.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// Up to where the candidate knows what is decided.
        decided: u64,
    },
    /// The promise.
    Promise {
        /// The candidate's ballot.
        ballot: Ballot,
        /// What the voter has.
        report: Report<M>,
    },
    /// A leader's entries.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// The place behind all that the leader adopted when it won.
        adopted: u64,
        /// Up to where entries are decided.
        decided: u64,
        /// Rises with every message of the leader.
        round: u64,
        /// Whether the follower gets every entry at once, and not with the next beat.
        is_prompt: bool,
        /// The entries that the follower may miss.
        entries: Suffix<M>,
    },
    /// The follower has the leader's entries up to this place.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The place behind the last entry.
        end: u64,
        /// Of the leader's message that this answers.
        round: u64,
    },
    /// The follower misses what comes before the leader's entries.
    Resend {
        /// The leader's ballot.
        ballot: Ballot,
        /// From where to send again.
        from: u64,
    },
    /// The voter follows a larger ballot.
    Refused {
        /// Which.
        promised: Ballot,
    },
}

impl<M: Machine> Message<M> {
    /// Whether the log places in the message are plausible.
    fn is_sane(&self) -> bool {
        match self {
            Message::Promise { report, .. } => report.entries.start < PLACE_MAX,
            Message::Accept { entries, .. } => entries.start < PLACE_MAX,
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
pub struct Report<M: Machine> {
    /// In which ballot it accepted its entries.
    accepted: Ballot,
    /// Up to where it knows what is decided.
    decided: u64,
    /// Its entries from where the candidate knows what is decided.
    entries: Suffix<M>,
}

/// The entries of a log from some place on.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct Suffix<M: Machine> {
    /// What the entries before have led to, if they are not kept any more.
    pub state: Option<M>,
    /// The place of the first entry.
    pub start: u64,
    /// The entries.
    pub entries: Vec<Entry<M::Command>>,
}

impl<M: Machine> Suffix<M> {
    /// The place behind the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.start.saturating_add(self.entries.len() as u64)
    }
}

/// What a voter does in the ballot that it has promised.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
enum Part<M: Machine> {
    Follows,
    /// The reports of those that promised.
    Campaigns(Vec<Option<Report<M>>>),
    Leads(Lead),
}

/// What a leader knows of its followers.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
struct Lead {
    adopted: u64,
    round: u64,
    followers: Vec<Follower>,
}

#[derive(Clone, Copy, Default)]
#[cfg_attr(test, derive(Debug, PartialEq, Eq, Hash))]
struct Follower {
    /// The place behind the last entry that it has.
    acked: u64,
    /// The place behind the last entry that was sent to it.
    sent: u64,
    /// Up to where it was told that entries are decided.
    told: u64,
    /// The last of the leader's messages that it answered.
    round: u64,
    /// What had been sent to it at the last beat.
    sent_before: u64,
    silent_beats: u8,
}

impl Follower {
    /// Whether it has not acknowledged for a beat what was sent to it.
    fn is_late(&self) -> bool {
        self.acked < self.sent_before
    }
}

/// One voter of a group.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub struct Replica<M: Machine> {
    me: usize,
    voters: usize,
    promised: Ballot,
    accepted: Ballot,
    log: Log<M>,
    /// Whether the leader sends entries at once, as far as this voter follows one.
    is_prompt: bool,
    part: Part<M>,
    leadership: Leadership,
    messages: Vec<(usize, Message<M>)>,
}

impl<M: Machine> Replica<M> {
    /// A voter that goes on at this place of the log from this state.
    pub(crate) fn new(me: usize, voters: usize, start: u64, state: M) -> Self {
        Replica {
            me,
            voters,
            promised: Ballot::default(),
            accepted: Ballot::default(),
            log: Log::new(start, state),
            is_prompt: false,
            part: Part::Follows,
            leadership: Leadership::new(me, voters, quorum(voters)),
            messages: Vec::new(),
        }
    }

    /// Whether this voter leads.
    ///
    /// Another one may lead in a larger ballot already: only what is decided, and what is confirmed, is certain.
    pub fn is_leader(&self) -> bool {
        matches!(self.part, Part::Leads(_))
    }

    /// The place in the group of the voter that leads, as far as this one knows.
    pub fn leader(&self) -> Option<usize> {
        (self.promised.number > 0).then_some(self.promised.voter)
    }

    /// In which ballot this voter leads.
    pub fn leads_in(&self) -> Option<Ballot> {
        self.is_leader().then_some(self.promised)
    }

    /// Whether a majority of the group is in reach.
    pub fn reaches_quorum(&self) -> bool {
        self.leadership.reaches_quorum()
    }

    /// Whether this voter leads a majority, or hears a leader that does.
    pub(crate) fn is_led(&self) -> bool {
        let is_synced = self.accepted == self.promised;
        is_synced && self.leadership.is_content()
    }

    /// Whether this voter hears the one that it follows.
    pub(crate) fn hears_leader(&self) -> bool {
        self.leadership.hears_leader(self.promised)
    }

    /// Whether every entry that this voter has is decided.
    pub(crate) fn is_drained(&self) -> bool {
        self.log.decided() == self.log.end()
    }

    /// Heartbeats become faster: the voters in reach get time to notice that.
    pub(crate) fn renew_patience(&mut self) {
        self.leadership.renew_patience();
    }

    /// The place behind the last entry that is known to be decided.
    pub fn decided(&self) -> u64 {
        self.log.decided()
    }

    /// What the decided entries have led to.
    pub fn state(&self) -> &M {
        self.log.state()
    }

    /// What followed from the commands that were decided since the last call, with their places.
    pub fn take_effects(&mut self) -> Vec<(u64, M::Effect)> {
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
        if !self.is_leader() || self.log.undecided_bytes() > UNDECIDED_BYTES_MAX {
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
        self.send_news();
        self.count();
        taken
    }

    /// Asks all followers whether they still follow.
    ///
    /// Once [`confirmed`](Self::confirmed) reaches the returned number, no other voter had become leader at the time of this call, and [`state`](Self::state) includes everything decided by then.
    pub fn confirm(&mut self) -> Option<u64> {
        let Part::Leads(lead) = &mut self.part else {
            return None;
        };
        lead.round += 1;
        let round = lead.round;
        self.send_to_all();
        Some(round)
    }

    /// The last message of this leader that a majority has answered, itself included.
    pub fn confirmed(&self) -> u64 {
        let lead = match &self.part {
            // What was adopted may have been decided under an earlier leader.
            Part::Leads(lead) if lead.adopted <= self.log.decided() => lead,
            _ => return 0,
        };
        let rounds = lead.followers.iter().enumerate();
        let rounds = rounds.map(|(voter, follower)| match voter == self.me {
            true => lead.round,
            false => follower.round,
        });
        reached_by(quorum(self.voters), rounds)
    }

    /// One beat of the clock.
    pub(crate) fn beat(&mut self, lot: u64) {
        let office = match self.part {
            Part::Follows => Office::Follower,
            Part::Campaigns(_) => Office::Candidate,
            Part::Leads(_) => Office::Leader,
        };
        let (heartbeat, tries) = self.leadership.beat(self.promised, office, lot);
        if tries {
            self.campaign();
        }
        // A campaign changes what is promised.
        let (promised, decided) = (self.promised, self.log.decided());
        self.tell_all(|| {
            Message::Heartbeat(Heartbeat {
                promised,
                decided,
                ..heartbeat
            })
        });
        self.repeat();
    }

    /// Resends what may have been lost.
    fn repeat(&mut self) {
        let mut again = Vec::new();
        match &mut self.part {
            Part::Follows => {}
            Part::Campaigns(reports) => {
                let silent = reports.iter().enumerate();
                let silent = silent.filter(|(_, report)| report.is_none());
                let (ballot, decided) = (self.promised, self.log.decided());
                let prepare = |(voter, _)| (voter, Message::Prepare { ballot, decided });
                self.messages.extend(silent.map(prepare));
            }
            Part::Leads(lead) => {
                for (voter, follower) in lead.followers.iter_mut().enumerate() {
                    follower.sent_before = follower.sent;
                    follower.silent_beats = follower.silent_beats.saturating_add(1);
                    let is_silent = follower.silent_beats >= RESEND_BEATS;
                    if is_silent {
                        follower.sent = follower.acked;
                        follower.silent_beats = 0;
                    }
                    let (end, decided) = (self.log.end(), self.log.decided());
                    if is_silent || follower.told < decided || follower.sent < end {
                        again.push(voter);
                    }
                }
            }
        }
        for voter in again {
            self.send(voter);
        }
    }

    /// Asks the others for their promise to follow this voter.
    pub(crate) fn campaign(&mut self) {
        let highest = self.leadership.highest_ballot().max(self.promised.number);
        self.leadership.begin_trial();
        self.promised = Ballot {
            number: highest.saturating_add(1),
            voter: self.me,
        };
        let (ballot, decided) = (self.promised, self.log.decided());
        let mut reports: Vec<_> = (0..self.voters).map(|_| None).collect();
        reports[self.me] = Some(self.report(decided));
        self.part = Part::Campaigns(reports);
        self.tell_all(|| Message::Prepare { ballot, decided });
        self.lead_if_promised();
    }

    fn report(&self, from: u64) -> Report<M> {
        Report {
            accepted: self.accepted,
            decided: self.log.decided(),
            entries: self.log.suffix(from),
        }
    }

    /// Begins to lead once a majority has promised to follow.
    fn lead_if_promised(&mut self) {
        let Part::Campaigns(reports) = &mut self.part else {
            return;
        };
        if reports.iter().flatten().count() < quorum(self.voters) {
            return;
        }
        let reports = mem::take(reports);
        let decided = reports.iter().flatten().map(|report| report.decided).max();
        let decided = decided.unwrap_or(0);
        // What was not promised yet is sent from where the others are; a follower that is behind says so.
        let followers = reports.iter().map(|report| Follower {
            sent: report.as_ref().map_or(decided, |report| report.decided),
            ..Follower::default()
        });
        let followers = followers.collect();
        // Of the logs that were accepted in the largest ballot the longest one has every entry that may be decided.
        let rank = |report: &Report<M>| match planted!(LongestLogAdopted) {
            true => (Ballot::default(), report.entries.end()),
            false => (report.accepted, report.entries.end()),
        };
        let best = reports.into_iter().flatten().max_by_key(rank);
        if let Some(best) = best {
            self.log.adopt(best.entries);
        }
        self.accepted = self.promised;
        self.log.decide(decided);
        self.part = Part::Leads(Lead {
            adopted: self.log.end(),
            round: 0,
            followers,
        });
        self.send_to_all();
        self.count();
    }

    /// Sends unsent entries to as many followers as a quorum needs; the others get them with the next beat.
    fn send_news(&mut self) {
        let end = self.log.end();
        for voter in 0..self.voters {
            let Part::Leads(lead) = &self.part else {
                return;
            };
            let sent = lead.followers[voter].sent;
            let is_next = voter == self.me
                || self.is_sent_at_once(lead, voter)
                || self.log.bytes_since(sent) > UNSENT_BYTES_MAX;
            if is_next && sent < end {
                self.send(voter);
            }
        }
    }

    /// Whether a follower gets entries at once: the first ones that answer in time do, as many as make a majority with the leader.
    ///
    /// So an entry wakes no more processes than it needs.
    fn is_sent_at_once(&self, lead: &Lead, voter: usize) -> bool {
        let is_ready = |&voter: &usize| {
            let follows = self.leadership.is_follower(voter, self.promised);
            voter != self.me && follows && !lead.followers[voter].is_late()
        };
        let others = self.voters / 2;
        let mut ready = (0..self.voters).filter(is_ready).take(others);
        ready.clone().count() < others || ready.any(|ready| ready == voter)
    }

    fn send_to_all(&mut self) {
        for voter in 0..self.voters {
            self.send(voter);
        }
    }

    /// Sends a follower its unsent entries, or only the end of the decided ones.
    fn send(&mut self, voter: usize) {
        let Part::Leads(lead) = &self.part else {
            return;
        };
        let is_prompt = self.is_sent_at_once(lead, voter);
        let Part::Leads(lead) = &mut self.part else {
            return;
        };
        let follower = &mut lead.followers[voter];
        let from = follower.sent;
        follower.sent = self.log.end();
        follower.told = self.log.decided();
        if voter == self.me {
            follower.acked = self.log.end();
            return;
        }
        lead.round += 1;
        let accept = Message::Accept {
            ballot: self.promised,
            adopted: lead.adopted,
            decided: self.log.decided(),
            round: lead.round,
            is_prompt,
            entries: self.log.suffix(from),
        };
        self.messages.push((voter, accept));
    }

    /// Decides what a majority has.
    fn count(&mut self) {
        let Part::Leads(lead) = &self.part else {
            return;
        };
        let acked = lead.followers.iter().map(|follower| follower.acked);
        let decided = reached_by(quorum(self.voters), acked);
        // Followers hear of it with the next entries, or with the next beat.
        self.log.decide(decided);
    }

    /// What another voter of the group says.
    pub(crate) fn handle(&mut self, from: usize, message: Message<M>) {
        if from >= self.voters || from == self.me || !message.is_sane() {
            return;
        }
        match message {
            Message::Heartbeat(said) => self.leadership.on_heartbeat(from, said),
            Message::Prepare { ballot, decided } => self.on_prepare(from, ballot, decided),
            Message::Promise { ballot, report } => self.on_promise(from, ballot, report),
            Message::Accept {
                ballot,
                adopted,
                decided,
                round,
                is_prompt,
                entries,
            } => {
                if self.follow(from, ballot) {
                    self.is_prompt = is_prompt;
                    let answer = self.accept(ballot, adopted, entries);
                    if let Ok(end) = answer {
                        let decided = if self.decides_with_leader() {
                            end
                        } else {
                            decided
                        };
                        self.log.decide(decided);
                    }
                    let answer = match answer {
                        Ok(end) => Message::Accepted { ballot, end, round },
                        Err(from) => Message::Resend { ballot, from },
                    };
                    self.messages.push((from, answer));
                }
            }
            Message::Accepted { ballot, end, round } => self.on_accepted(from, ballot, end, round),
            Message::Resend { ballot, from: at } => {
                if let Part::Leads(lead) = &mut self.part
                    && ballot == self.promised
                {
                    lead.followers[from].sent = at;
                    self.send(from);
                }
            }
            Message::Refused { promised } => {
                self.leadership.on_refused(from, promised);
                if promised > self.promised {
                    self.part = Part::Follows;
                }
            }
        }
    }

    /// Whether a leader and one follower are a majority: then the follower knows first that an entry is decided.
    fn decides_with_leader(&self) -> bool {
        quorum(self.voters) <= 2 || planted!(DecidedByTwo)
    }

    /// Whether this voter follows a leader, and learns of decisions no later than the leader.
    pub fn is_informed(&self) -> bool {
        matches!(self.part, Part::Follows)
            && self.decides_with_leader()
            && self.accepted == self.promised
            && self.is_prompt
            && self
                .leadership
                .is_up_to_date(self.promised, self.log.decided())
    }

    /// As the leader, the places in the group of the followers that are [informed](Self::is_informed).
    pub fn informed_followers(&self) -> Vec<usize> {
        match &self.part {
            Part::Leads(lead) if self.decides_with_leader() => {
                let followers = lead.followers.iter().enumerate();
                let informed = followers.filter(|(voter, follower)| {
                    let is_prompt = *voter != self.me && self.is_sent_at_once(lead, *voter);
                    is_prompt && follower.acked >= lead.adopted
                });
                informed.map(|(voter, _)| voter).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether this voter follows its peer in this ballot, which it does unless it has promised a larger one.
    fn follow(&mut self, peer: usize, ballot: Ballot) -> bool {
        if ballot < self.promised || ballot.voter != peer {
            let promised = self.promised;
            self.messages.push((peer, Message::Refused { promised }));
            return false;
        }
        if ballot > self.promised {
            self.promised = ballot;
            self.part = Part::Follows;
        }
        true
    }

    fn on_prepare(&mut self, from: usize, ballot: Ballot, decided: u64) {
        if self.follow(from, ballot) {
            let report = self.report(decided);
            self.messages
                .push((from, Message::Promise { ballot, report }));
        }
    }

    fn on_promise(&mut self, from: usize, ballot: Ballot, report: Report<M>) {
        if let Part::Campaigns(reports) = &mut self.part
            && ballot == self.promised
        {
            reports[from].get_or_insert(report);
            self.lead_if_promised();
        }
    }

    /// Takes a leader's entries: the place behind the last one, or from where this voter needs them.
    fn accept(&mut self, ballot: Ballot, adopted: u64, entries: Suffix<M>) -> Result<u64, u64> {
        if self.accepted == ballot {
            let end = self.log.end();
            return match self.log.extend(entries) {
                true => Ok(self.log.end()),
                false => Err(end),
            };
        }
        // All that the leader adopted may be decided: a part of it must not replace what this voter has.
        let decided = self.log.decided();
        if entries.end() < adopted.max(decided) || !self.log.adopt(entries) {
            return Err(decided);
        }
        self.accepted = ballot;
        Ok(self.log.end())
    }

    fn on_accepted(&mut self, from: usize, ballot: Ballot, end: u64, round: u64) {
        let is_of_this_ballot = ballot == self.promised || planted!(StaleAcknowledgement);
        if let Part::Leads(lead) = &mut self.part
            && is_of_this_ballot
        {
            let follower = &mut lead.followers[from];
            follower.acked = follower.acked.max(end);
            follower.round = follower.round.max(round);
            follower.silent_beats = 0;
            self.count();
        }
    }

    fn tell_all(&mut self, message: impl Fn() -> Message<M>) {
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
pub(crate) struct Log<M: Machine> {
    /// The place of the first entry that is kept.
    first: u64,
    entries: VecDeque<Entry<M::Command>>,
    /// How much memory the decided entries take that are kept.
    decided_bytes: usize,
    /// The place behind the last entry that is known to be decided.
    decided: u64,
    state: M,
    /// What followed from decided commands, with their places, until it is fetched.
    effects: Vec<(u64, M::Effect)>,
}

impl<M: Machine> Log<M> {
    /// A log that goes on at this place from this state.
    pub(crate) fn new(start: u64, state: M) -> Self {
        Log {
            first: start,
            entries: VecDeque::new(),
            decided_bytes: 0,
            decided: start,
            state,
            effects: Vec::new(),
        }
    }

    /// The place behind the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub(crate) fn decided(&self) -> u64 {
        self.decided
    }

    pub(crate) fn state(&self) -> &M {
        &self.state
    }

    pub(crate) fn take_effects(&mut self) -> Vec<(u64, M::Effect)> {
        mem::take(&mut self.effects)
    }

    /// Whether nothing may follow the last entry.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.entries.back(), Some(Entry::Next(_)))
    }

    /// The members that the last entry proposes for the next group.
    pub(crate) fn proposed(&self) -> Option<&[crate::Voter]> {
        match self.entries.back() {
            Some(Entry::Next(voters)) => Some(voters),
            _ => None,
        }
    }

    /// The entry that closed this log, once it is decided.
    pub(crate) fn successor(&self) -> Option<&[crate::Voter]> {
        self.proposed().filter(|_| self.decided == self.end())
    }

    /// The memory that entries take which are not decided.
    pub(crate) fn undecided_bytes(&self) -> usize {
        self.bytes_since(self.decided)
    }

    /// The memory that the entries from this place on take, as far as they are kept.
    pub(crate) fn bytes_since(&self, place: u64) -> usize {
        let since = self.offset(place.clamp(self.first, self.end()));
        self.entries.range(since..).map(bytes::<M>).sum()
    }

    /// What follows this place, or all that is known if the entries there are not kept.
    pub(crate) fn suffix(&self, from: u64) -> Suffix<M> {
        let is_kept = from >= self.first;
        // The state of a closed log is that before its last entry, which changed nothing but has to travel.
        let closed = self.successor().is_some();
        let start = match is_kept {
            true => from.min(self.end()),
            false => self.decided - u64::from(closed),
        };
        let entries = self.entries.range(self.offset(start)..);
        Suffix {
            state: (!is_kept).then(|| self.state.clone()),
            start,
            entries: entries.cloned().collect(),
        }
    }

    /// Appends an entry.
    pub(crate) fn push(&mut self, entry: Entry<M::Command>) {
        self.entries.push_back(entry);
    }

    /// Appends what is new of a suffix of the same leader's log; returns false if something is missing before it.
    pub(crate) fn extend(&mut self, suffix: Suffix<M>) -> bool {
        if suffix.start > self.end() {
            return suffix.state.is_some() && self.adopt(suffix);
        }
        let known = self.end() - suffix.start;
        let news = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(news);
        true
    }

    /// Replaces all that is not decided by another voter's log; returns false if something is missing before it.
    pub(crate) fn adopt(&mut self, suffix: Suffix<M>) -> bool {
        if suffix.start > self.decided {
            let Some(state) = suffix.state else {
                return false;
            };
            self.state = state;
            self.decided = suffix.start;
            self.first = suffix.start;
            self.entries.clear();
            self.decided_bytes = 0;
        }
        self.entries.truncate(self.offset(self.decided));
        let known = self.decided - suffix.start;
        let news = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(news);
        true
    }

    /// Applies what is decided up to this place, as far as this voter has it.
    pub(crate) fn decide(&mut self, upto: u64) {
        while self.decided < upto.min(self.end()) {
            let entry = &self.entries[self.offset(self.decided)];
            self.decided_bytes += bytes::<M>(entry);
            if let Entry::Command(command) = entry {
                let effect = self.state.apply(command);
                self.effects.push((self.decided, effect));
            }
            self.decided += 1;
        }
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        let is_over =
            |log: &Self| log.decided_bytes > KEPT_BYTES || log.decided - log.first > KEPT_MAX;
        // The last entry stays: it may close the log.
        while self.entries.len() > 1 && self.first < self.decided && is_over(self) {
            let oldest = self.entries.pop_front();
            self.decided_bytes -= oldest.as_ref().map_or(0, bytes::<M>);
            self.first += 1;
        }
    }

    /// Where the entry of a place that is kept lies.
    fn offset(&self, place: u64) -> usize {
        (place - self.first) as usize
    }
}

/// The memory of an entry.
fn bytes<M: Machine>(entry: &Entry<M::Command>) -> usize {
    /// What every entry takes besides its payload.
    const ENTRY_BYTES: usize = 64;
    match entry {
        Entry::Command(command) => ENTRY_BYTES + M::bytes(command),
        Entry::Next(_) => ENTRY_BYTES,
    }
}
