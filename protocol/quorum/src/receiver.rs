//! The client that receives the messages of ordered channels.
//!
//! The receiver tracks its position in each channel, and asks an elector for the messages after it.
//! So it does not matter which elector answers, how often, or whether an answer is lost.
//!
//! A program may hold a role before any elector has said where its channel begins.
//! The query then says for how long it has held the role, and the channel begins with what was ordered since.
//!
//! The poll for busy channels goes to a follower if the leader names one. A [standby](Slot::Standby) poll then waits at the leader, as do the polls for quiet channels.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::feed::UPDATES_BYTES_FULL;
use crate::listeners::{LISTEN_FOR, Listen, ListenerId, Since, Slot, Updates};
use crate::picker::{ElectorPicker, OutgoingQuery, pause_after};
use crate::polls::{Polls, RECENT, ReadId};
use crate::query::{Query, QueryReply};
use crate::reports::{REPORT_EVERY, Reading, Report, Reporter};
use crate::state::{Ordered, first_position};
use crate::subscriber::Subscriber;
use crate::timing::Timing;

/// How long past its deadline an elector's answer is awaited.
pub(crate) const GRACE: Duration = Duration::from_millis(500);
/// A channel without a message for this long counts as quiet.
pub(crate) const QUIET_AFTER: Duration = Duration::from_secs(10);
/// The initial estimate of the round trip of a channel's first query.
pub(crate) const TRANSIT_MIN: Duration = Duration::from_millis(10);

/// No channel reaches this position.
pub(crate) const POSITION_MAX: u64 = 1 << 62;

/// The index of the poll for busy channels. It is repeated often, and so does not list the quiet ones.
const BUSY: usize = 1;
/// The index of the poll that stands by at the leader. It has no channels.
const STANDBY: usize = 2;
/// The number of polls that always exist.
const FIXED_POLLS: usize = 3;

/// Marks the ids of the subscriber's queries.
const SUBSCRIBER: u64 = 1 << 63;

/// What a [`Receiver`] delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// A channel begins here, or a pattern has begun.
    Begins(RoleName, u64),
    /// The next messages of a channel, and how many of the first ones to skip.
    Messages(Ordered, u32),
    /// The messages at these positions of a channel were evicted or lost.
    Missed(RoleName, std::ops::Range<u64>),
    /// Messages or missed positions for this pattern. Missed positions name the pattern itself if their channels are unknown.
    Match(RoleName, Box<Delivery>),
}

/// The receiver's progress in one channel.
#[derive(Debug)]
struct Progress {
    since: Since,
    /// The receiver has received every batch of the channel whose number is below this one, if that is known.
    complete_below: Option<u64>,
    /// From when on the program may hold the role, whether or not the channel has begun.
    held_from: Time,
    /// When its last messages came, if it is busy.
    last_message_at: Option<Time>,
    /// The generation of its last message, which electors with restored directories may not know of.
    last_message_in: Option<u64>,
    /// The process has no room for more.
    is_full: bool,
    reading: Reading,
}

/// The ordered channels and patterns of one process.
#[derive(Debug)]
pub struct Receiver {
    node: NodeId,
    /// The approximate limit for the messages in one reply.
    bytes_max: u32,
    picker: ElectorPicker,
    channels: BTreeMap<RoleName, Progress>,
    polls: Polls,
    /// The seat of the follower that serves the busy channels.
    follower: Option<u8>,
    /// The estimated round trip of a channel's first query.
    transit: Duration,
    subscriber: Subscriber,
    reporter: Reporter,
    deliveries: VecDeque<Delivery>,
    last_read: u64,
}

impl Receiver {
    /// A receiver on this node that accepts about `bytes_max` of messages in one reply.
    pub fn new(node: NodeId, bytes_max: u32, timing: Timing) -> Self {
        Receiver {
            node,
            bytes_max,
            picker: ElectorPicker::new(timing),
            transit: TRANSIT_MIN,
            channels: BTreeMap::new(),
            polls: Polls::new(FIXED_POLLS),
            follower: None,
            subscriber: Subscriber::new(node, bytes_max, timing),
            reporter: Reporter::default(),
            deliveries: VecDeque::new(),
            last_read: 0,
        }
    }

    /// Sets the seats that are taken.
    pub fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.picker.set_seats(seats);
        self.subscriber.set_seats(seats);
        self.set_follower(now, self.follower);
        self.handle_timeout(now);
    }

    /// Starts to receive a channel, or all that match a pattern, with a replay of the last `back` messages.
    ///
    /// Every message that is sent after [`Delivery::Begins`], or after `held_from` if that is earlier, is received or reported as missed.
    /// Call [`handle_timeout`](Self::handle_timeout) next.
    pub fn begin(&mut self, now: Time, channel: RoleName, back: u32, held_from: Time) {
        if channel.is_pattern() {
            return self.subscriber.begin(now, channel, back, held_from);
        }
        let progress = Progress {
            since: Since::Back(back),
            complete_below: None,
            held_from,
            last_message_at: None,
            last_message_in: None,
            is_full: false,
            reading: Reading::default(),
        };
        self.channels.insert(channel.clone(), progress);
        self.polls.place(now, channel, RECENT);
    }

    /// Stops receiving a channel.
    pub fn end(&mut self, channel: &RoleName) {
        self.channels.remove(channel);
        self.polls.remove(channel);
        self.subscriber.end(channel);
        self.reporter.end(channel);
    }

    /// Pauses or resumes a channel, for backpressure.
    pub fn set_full(&mut self, now: Time, channel: &RoleName, is_full: bool) {
        self.subscriber.set_full(now, channel, is_full);
        if let Some(progress) = self.channels.get_mut(channel)
            && progress.is_full != is_full
        {
            progress.is_full = is_full;
            if !is_full {
                self.polls.restart(now, channel);
                self.handle_timeout(now);
            }
        }
    }

    /// Says how the programs read a channel or a pattern, which decides whether senders wait for them.
    pub fn set_reading(&mut self, channel: &RoleName, reading: Reading) {
        self.subscriber.set_reading(channel, reading);
        if let Some(progress) = self.channels.get_mut(channel) {
            progress.reading = reading;
        }
    }

    /// Whether the electors get reports about a channel or a pattern, for which its [`Reading`] has to be current.
    pub fn is_reported(&self, channel: &RoleName) -> bool {
        self.reporter.has(channel)
    }

    /// Begins to fetch all messages that a channel or a pattern has so far. Call [`handle_timeout`](Self::handle_timeout) next, and [`end_read`](Self::end_read) in any case.
    pub fn begin_read(&mut self, now: Time, channel: RoleName) -> ReadId {
        self.last_read += 1;
        let id = ReadId(self.last_read);
        if channel.is_pattern() {
            self.subscriber.polls.begin_read(now, id, channel);
        } else {
            self.polls.begin_read(now, id, channel);
        }
        id
    }

    /// Whether some messages of a read have yet to be [delivered](Self::poll_delivery).
    pub fn is_reading(&self, id: ReadId) -> bool {
        self.polls.is_reading(id)
            || self.subscriber.polls.is_reading(id)
            || !self.deliveries.is_empty()
    }

    /// Forgets a read.
    pub fn end_read(&mut self, id: ReadId) {
        self.polls.end_reads(&[id]);
        self.subscriber.polls.end_reads(&[id]);
    }

    /// The next query to send.
    pub fn poll_query(&mut self) -> Option<OutgoingQuery> {
        self.picker.poll_query().or_else(|| {
            let query = self.subscriber.poll_query()?;
            let id = query.id | SUBSCRIBER;
            Some(OutgoingQuery { id, ..query })
        })
    }

    /// The next delivery.
    pub fn poll_delivery(&mut self) -> Option<Delivery> {
        self.deliveries.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.picker.electors() == 0 {
            return None;
        }
        let own = self.polls.next_due().filter(|_| !self.channels.is_empty());
        Time::first_of([
            own,
            self.subscriber.poll_timeout(),
            self.reporter.poll_timeout(),
        ])
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.subscriber.handle_timeout(now);
        let mut quiet = Vec::new();
        for channel in self.polls.names(BUSY) {
            let progress = self
                .channels
                .get_mut(channel)
                .expect("polls name only subscribed channels");
            let is_long_ago = |at: &mut Time| now.since(*at) >= QUIET_AFTER;
            if progress.last_message_at.take_if(is_long_ago).is_some() {
                quiet.push(channel.clone());
            }
        }
        for channel in quiet {
            self.polls.place(now, channel, RECENT);
        }
        if self.polls.names(BUSY).is_empty() {
            self.set_follower(now, None);
        }
        if self.picker.electors() > 0 {
            self.listen(now);
            if self.reporter.poll_timeout().is_some_and(|due| now >= due) {
                self.report(now);
            }
        }
    }

    /// Tells every elector how far this process has come.
    fn report(&mut self, now: Time) {
        // An elector answers sooner, so such a reply is on its way over a slow link.
        let late = LISTEN_FOR + GRACE;
        let is_receiving =
            self.polls.have_waited(now, late) || self.subscriber.polls.have_waited(now, late);
        let may_lag = |name: &RoleName| {
            let is_full = self.channels.get(name).is_some_and(|own| own.is_full);
            is_receiving || is_full || self.subscriber.is_full(name)
        };
        let mut report = Report {
            node: self.node,
            channels: Vec::new(),
            patterns: Vec::new(),
        };
        for name in self.reporter.begin_report(now, may_lag) {
            let progress = self.channels.get(name);
            let channel = progress.map(|own| (name.clone(), own.since, own.reading));
            report.channels.extend(channel);
            report.patterns.extend(self.subscriber.progress(name));
        }
        if report.names().next().is_some() {
            let within = REPORT_EVERY + self.picker.slack();
            self.picker
                .queue_query_to_all(now, &Query::Report(report), within);
        }
    }

    /// Has this follower serve the busy channels, or the leader if there is none.
    fn set_follower(&mut self, now: Time, follower: Option<u8>) {
        let follower = follower.filter(|seat| self.picker.is_taken(*seat));
        let former = mem::replace(&mut self.follower, follower);
        if former == follower {
            return;
        }
        self.polls.fixed_mut(STANDBY).restart(now);
        let busy = self.polls.fixed_mut(BUSY);
        if busy.pending.is_some_and(|poll| Some(poll.seat) == former) {
            busy.restart(now);
        }
    }

    /// Sends the long polls that are due.
    fn listen(&mut self, now: Time) {
        let within = LISTEN_FOR + GRACE + self.picker.slack();
        let (polls, reads) = self.polls.with_reads();
        for (index, poll) in polls.iter_mut().enumerate() {
            let is_waiting = poll.pending.is_some();
            if !poll.begin_if_due(now, &mut self.picker, self.transit) {
                continue;
            }
            if index == BUSY && is_waiting {
                self.follower = None;
            }
            let is_read = poll.take_reads(reads, |name| self.channels[name].is_full);
            let follower = self.follower.filter(|_| index == BUSY && !is_read);
            let watched = self.follower.filter(|_| index == STANDBY);
            let listener = ListenerId {
                node: self.node,
                slot: watched.map_or(Slot::Channels(poll.index), Slot::Standby),
            };
            let mut listen = Listen {
                is_read,
                ..Listen::new(listener, self.bytes_max)
            };
            let channels = poll.names.iter().map(|name| (name, &self.channels[name]));
            let wanted = channels.filter(|(_, progress)| !progress.is_full);
            for (index, (channel, progress)) in (0..).zip(wanted) {
                let overdue = poll.covers_until.since(progress.held_from);
                if matches!(progress.since, Since::Back(_)) && !overdue.is_zero() {
                    let overdue_ms = overdue.as_millis() as u64 + 1;
                    listen.overdue_ms.insert(index, overdue_ms);
                }
                listen.channels.push((channel.clone(), progress.since));
                listen.set_reading(channel, progress.reading);
            }
            if listen.channels.is_empty() && watched.is_none() {
                continue;
            }
            let query = Query::Listen(listen);
            poll.pending = Some(match follower {
                Some(seat) => self.picker.queue_query_to(seat, now, query, within),
                None => self.picker.queue_query(now, query, within),
            });
        }
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub fn handle_reply(&mut self, now: Time, id: u64, reply: Option<QueryReply>) {
        let earlier = self.deliveries.len();
        if id & SUBSCRIBER == 0 {
            self.on_reply(now, id, reply);
        } else {
            let deliveries = &mut self.deliveries;
            self.subscriber
                .handle_reply(now, id ^ SUBSCRIBER, reply, deliveries);
        }
        for delivery in self.deliveries.range(earlier..) {
            self.reporter.on_delivery(now, delivery);
        }
        self.handle_timeout(now);
    }

    fn on_reply(&mut self, now: Time, id: u64, reply: Option<QueryReply>) {
        if let Some((poll, pending)) = self.polls.take_pending(id) {
            poll.ask_at = now + pause_after(reply.as_ref());
            let index = usize::from(poll.index);
            let is_from_follower = self.follower == Some(pending.seat);
            match reply {
                Some(QueryReply::Updates(updates)) => {
                    poll.ask_at = now;
                    let covers_until = poll.covers_until;
                    let sooner = updates.sooner;
                    let reads = mem::take(&mut poll.reads);
                    let bytes = updates.messages.iter().map(|own| own.batch.len_bytes());
                    // A full reply may have left messages out.
                    if bytes.sum::<usize>() < UPDATES_BYTES_FULL.min(self.bytes_max as usize) {
                        self.polls.end_reads(&reads);
                    }
                    self.on_begins(now, pending.sent, covers_until, &updates);
                    self.note_complete(index, updates.covered.end);
                    self.on_messages(now, updates);
                    // The other polls belong at the leader, to which the next elector leads.
                    if sooner == Some(pending.seat) {
                        self.picker.leave_seat(pending.seat);
                    }
                    if sooner.is_some() || index == STANDBY {
                        self.set_follower(now, sooner);
                    }
                }
                failure => {
                    match failure {
                        Some(reply) => self.picker.follow_redirect(pending.seat, &reply),
                        None => self.picker.on_timeout(now, pending.seat),
                    }
                    if is_from_follower {
                        self.set_follower(now, None);
                    }
                }
            }
        }
    }

    fn on_begins(&mut self, now: Time, sent: Time, covers_until: Time, updates: &Updates) {
        let used = updates.used_in_past.as_ref();
        for (channel, position) in &updates.begins {
            let Some(progress) = self.channels.get_mut(channel) else {
                continue;
            };
            let generation = updates.generation;
            let position = *position;
            // The answer to another query may have taken the channel further.
            if matches!(progress.since, Since::Position { position: next, .. } if next > position) {
                continue;
            }
            if let Since::Back(_) = progress.since {
                self.transit = TRANSIT_MIN.max(2 * now.since(sent));
                // What was ordered while the query was in flight may be missing, so the next one reaches further back.
                if now > covers_until.max(progress.held_from) {
                    continue;
                }
            }
            let next = match mem::replace(
                &mut progress.since,
                Since::Position {
                    generation,
                    position,
                },
            ) {
                Since::Position {
                    generation: own,
                    position: next,
                } if progress.last_message_in != Some(own)
                    && used.is_some_and(|used| used.had_no_message_for(own, channel)) =>
                {
                    next.max(first_position(generation))
                }
                // The channel has continued at the floor, and none of its batches was evicted unread.
                Since::Position {
                    generation: own, ..
                } if own == generation
                    && position <= updates.floor
                    && progress.complete_below >= Some(updates.covered.start) =>
                {
                    position
                }
                Since::Position { position: next, .. } => next,
                Since::Back(_) => {
                    let first = updates
                        .missed
                        .get(channel)
                        .map_or(position, |from| position.min(*from));
                    let begins = Delivery::Begins(channel.clone(), first);
                    self.deliveries.push_back(begins);
                    first
                }
            };
            // These messages were evicted, or were the last ones of an earlier generation.
            if next < position {
                let missed = Delivery::Missed(channel.clone(), next..position);
                self.deliveries.push_back(missed);
            }
        }
    }

    /// Records how far the reply to a poll has covered its channels. A channel that was added or resumed has replaced the query.
    fn note_complete(&mut self, index: usize, number: u64) {
        for channel in self.polls.names(index) {
            let progress = self
                .channels
                .get_mut(channel)
                .expect("polls name only subscribed channels");
            if !progress.is_full {
                progress.complete_below = Some(number);
            }
        }
    }

    fn on_messages(&mut self, now: Time, updates: Updates) {
        let generation = updates.generation;
        for ordered in updates.messages {
            let Some(progress) = self.channels.get_mut(&ordered.channel) else {
                continue;
            };
            let Since::Position { position: next, .. } = progress.since else {
                continue;
            };
            // The reply to an earlier query may repeat messages, and a peer may send anything.
            let is_valid = ordered.batch.is_valid() && ordered.first < POSITION_MAX;
            if ordered.next() <= next || !is_valid {
                continue;
            }
            if ordered.first > next.max(updates.floor) {
                let missed = Delivery::Missed(ordered.channel.clone(), next..ordered.first);
                self.deliveries.push_back(missed);
            }
            progress.since = Since::Position {
                generation,
                position: ordered.next(),
            };
            progress.last_message_in = Some(generation);
            if progress.last_message_at.replace(now).is_none() {
                self.polls.place(now, ordered.channel.clone(), BUSY);
            }
            let known = next.saturating_sub(ordered.first) as u32;
            self.deliveries
                .push_back(Delivery::Messages(ordered, known));
        }
    }
}
