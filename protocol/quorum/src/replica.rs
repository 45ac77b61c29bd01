//! One voter's part in one group: which entries are decided.
//!
//! A voter that a majority has promised to follow adopts the log that may hold decided entries, and leads from there: ballots and adoption are those of Paxos (Lamport, "The Part-Time Parliament").
//! As in Viewstamped Replication (Oki and Liskov), a follower takes over the whole log of its leader, so that one number, `accepted`, says in which ballot all its entries were accepted.
//! Voters keep everything in memory. One that starts again is another voter, with another name, and does not take part in this group.
//!
//! Any message may be lost, delayed, duplicated or reordered.

use std::mem;

use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::leadership::{Ballot, Heartbeat, Leadership, Office};
use crate::log::{Log, Suffix};
use crate::machine::{Entry, Machine};

/// A leader appends nothing while this many bytes are undecided.
const UNDECIDED_BYTES_MAX: usize = 8 << 20;
/// A follower that is not needed for the quorum is sent its entries at once when this many bytes are unsent, well before the log drops them.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// No log reaches this place: a million entries a second would take 290,000 years.
const PLACE_MAX: u64 = 1 << 63;
/// A follower that is silent for this many beats is resent its unacknowledged entries.
const RESEND_BEATS: u8 = 4;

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

    /// Whether this message from another voter can change nothing about entries any more, here or anywhere.
    #[cfg(test)]
    pub(crate) fn is_past(&self, from: usize, message: &Message<M>) -> bool {
        match message {
            Message::Heartbeat(_) | Message::Refused { .. } => true,
            Message::Prepare { ballot, .. } => *ballot < self.promised,
            Message::Promise { ballot, .. } => {
                *ballot != self.promised || !matches!(self.part, Part::Campaigns(_))
            }
            // What a follower has it has acknowledged once.
            Message::Accept {
                ballot,
                decided,
                entries,
                ..
            } => {
                let is_known = self.accepted == *ballot && entries.end() <= self.log.end();
                *ballot < self.promised || is_known && *decided <= self.log.decided()
            }
            Message::Accepted { ballot, end, .. } => match &self.part {
                Part::Leads(lead) => *ballot != self.promised || *end <= lead.followers[from].acked,
                _ => true,
            },
            Message::Resend { ballot, .. } => *ballot != self.promised || !self.is_leader(),
        }
    }

    /// Forgets what says nothing about entries: how often this voter has spoken, and what its followers were told of decisions.
    #[cfg(test)]
    pub(crate) fn forget_counters(&mut self) {
        if let Part::Leads(lead) = &mut self.part {
            lead.round = 0;
            for follower in &mut lead.followers {
                *follower = Follower {
                    acked: follower.acked,
                    sent: follower.sent,
                    ..Follower::default()
                };
            }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Voter;

    /// The commands themselves, in their order.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Journal(Vec<char>);

    impl Machine for Journal {
        type Command = char;
        type Effect = char;

        fn found(_: u64) -> Self {
            Journal::default()
        }

        fn apply(&mut self, command: &char) -> char {
            self.0.push(*command);
            *command
        }

        fn bytes(_: &char) -> usize {
            4
        }
    }

    /// Voters whose messages are carried by hand.
    struct Group(Vec<Replica<Journal>>);

    impl Group {
        fn of(voters: usize) -> Self {
            let replica = |me| Replica::new(me, voters, 0, Journal::default());
            Group((0..voters).map(replica).collect())
        }

        /// Takes what a voter says to these, and loses the rest.
        fn said_to(&mut self, from: usize, to: &[usize]) -> Vec<(usize, Message<Journal>)> {
            let messages = self.0[from].take_messages().into_iter();
            messages.filter(|(voter, _)| to.contains(voter)).collect()
        }

        /// Delivers a voter's messages to these voters, and their answers to it.
        fn talk(&mut self, from: usize, to: &[usize]) {
            for (voter, message) in self.said_to(from, to) {
                self.0[voter].handle(from, message);
                for (_, answer) in self.said_to(voter, &[from]) {
                    self.0[from].handle(voter, answer);
                }
            }
        }

        /// Has a voter lead with the votes of these, who hear nothing more of it.
        fn elect(&mut self, leader: usize, others: &[usize]) {
            for other in others {
                let promised = self.0[*other].promised;
                self.0[leader].leadership.on_refused(*other, promised);
            }
            self.0[leader].campaign();
            self.talk(leader, others);
            assert!(self.0[leader].is_leader());
            self.0[leader].take_messages();
        }

        fn append(&mut self, leader: usize, command: char) -> usize {
            self.0[leader].append([Entry::Command(command)])
        }
    }

    #[test]
    fn a_majority_decides() {
        let mut group = Group::of(3);
        group.elect(0, &[1]);
        assert_eq!(group.append(0, 'a'), 1);
        assert_eq!(group.0[0].decided(), 0);
        group.talk(0, &[1]);
        assert_eq!(group.0[0].state().0, ['a']);
        assert_eq!(group.0[0].take_effects(), [(0, 'a')]);
        assert_eq!(group.append(1, 'b'), 0, "only the leader appends");
    }

    #[test]
    fn an_acknowledgement_counts_in_its_own_ballot_only() {
        let mut group = Group::of(5);
        group.elect(0, &[1, 2]);
        group.append(0, 'a');
        let to_second = group.said_to(0, &[1]);
        for (voter, message) in to_second {
            group.0[voter].handle(0, message);
        }
        let late = group.said_to(1, &[0]);
        assert!(!late.is_empty());

        // Others who know nothing of it lead, and write something else in its place.
        group.elect(2, &[3, 4]);
        group.append(2, 'b');
        group.0[2].take_messages();
        group.elect(0, &[2, 3]);
        group.0[0].send(2);
        // The first answer asks for what was lost.
        group.talk(0, &[2]);
        group.talk(0, &[2]);
        assert_eq!(group.0[2].accepted, group.0[0].promised);
        for (_, message) in late {
            group.0[0].handle(1, message);
        }
        assert_eq!(
            group.0[0].decided(),
            0,
            "two of five have it in this ballot"
        );
    }

    #[test]
    fn nothing_follows_the_entry_that_closes_a_log() {
        let mut group = Group::of(3);
        group.elect(0, &[1]);
        let voter = |seat| Voter {
            seat,
            number: 1,
            lot: 1,
        };
        let next = vec![voter(1), voter(2), voter(3)];
        assert_eq!(group.0[0].append([Entry::Next(next.clone())]), 1);
        assert_eq!(group.append(0, 'a'), 0);
        group.talk(0, &[1]);
        assert_eq!(group.0[0].log().successor(), Some(&next[..]));
    }

    #[test]
    fn a_leader_knows_whether_it_leads_still() {
        let mut group = Group::of(3);
        group.elect(0, &[1]);
        let round = group.0[0].confirm().expect("it leads");
        assert!(group.0[0].confirmed() < round);
        group.elect(2, &[1]);
        // It asks again, and the second voter follows another one.
        group.0[0].confirm();
        group.talk(0, &[1]);
        assert!(group.0[0].confirmed() < round);
        assert!(!group.0[0].is_leader());
    }

    #[cfg(feature = "canaries")]
    #[test]
    fn planted_bugs_that_random_seeds_miss_are_found() {
        use crate::canary::{Canary, plant};
        let tests: [(Canary, fn()); 2] = [
            (
                Canary::StaleAcknowledgement,
                an_acknowledgement_counts_in_its_own_ballot_only,
            ),
            (
                Canary::AppendAfterClose,
                nothing_follows_the_entry_that_closes_a_log,
            ),
        ];
        for (canary, test) in tests {
            plant(Some(canary));
            let held = std::panic::catch_unwind(test);
            plant(None);
            assert!(held.is_err(), "{canary:?} was not found");
        }
    }
}
