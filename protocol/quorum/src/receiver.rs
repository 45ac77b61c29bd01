//! The part of a process that gets the messages of ordered channels.
//!
//! It asks an elector for what comes next in each channel, and knows of each how far it is.
//! So it does not matter which elector answers, how often, or whether an answer is lost.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::contact::{Ask, Contact, Open, pause_after};
use crate::elector::{Answer, Query};
use crate::listeners::{LISTEN_FOR, Listen, News, Since};
use crate::state::Ordered;

/// How long past its deadline an elector's answer is awaited.
const GRACE: Duration = Duration::from_millis(500);
/// A channel without a message for this long counts as quiet; all quiet channels share one query.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// No channel reaches this position.
const POSITION_MAX: u64 = 1 << 62;

/// What a process gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// A channel begins here.
    Begins(RoleName, u64),
    /// The next messages of a channel, and how many of the first ones to skip.
    Messages(Ordered, u32),
    /// What was at these positions of a channel is not kept any more.
    Missed(RoleName, std::ops::Range<u64>),
}

/// How far a channel is.
#[derive(Debug)]
struct Progress {
    since: Since,
    /// When its last messages came, if it is busy.
    heard: Option<Time>,
    /// The process has no room for more.
    is_full: bool,
}

/// One of two queries that are open at the same time.
///
/// The query for busy channels is repeated often, and so does not list the quiet ones.
#[derive(Clone, Copy, Debug, Default)]
struct Listening {
    open: Option<Open>,
    ask_at: Time,
}

/// The ordered channels of one process.
#[derive(Debug)]
pub struct Receiver {
    node: NodeId,
    /// How much it takes at once, about.
    bytes_max: u32,
    contact: Contact,
    channels: BTreeMap<RoleName, Progress>,
    /// For quiet channels, and for busy ones.
    listening: [Listening; 2],
    receipts: VecDeque<Receipt>,
}

impl Receiver {
    /// A process on this node that takes about so many bytes of messages at once.
    pub fn new(node: NodeId, bytes_max: u32) -> Self {
        Receiver {
            node,
            bytes_max,
            contact: Contact::default(),
            channels: BTreeMap::new(),
            listening: [Listening::default(); 2],
            receipts: VecDeque::new(),
        }
    }

    /// Says which seats are taken.
    pub fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.contact.set_seats(seats);
        self.handle_timeout(now);
    }

    /// Begins to receive a channel, with so many of its last messages.
    pub fn begin(&mut self, now: Time, channel: RoleName, back: u32) {
        let progress = Progress {
            since: Since::Back(back),
            heard: None,
            is_full: false,
        };
        self.channels.insert(channel, progress);
        self.ask_anew(now, false);
        self.handle_timeout(now);
    }

    /// Receives a channel no longer.
    pub fn end(&mut self, channel: &RoleName) {
        self.channels.remove(channel);
    }

    /// Says whether there is room for messages of a channel.
    pub fn set_full(&mut self, now: Time, channel: &RoleName, is_full: bool) {
        if let Some(progress) = self.channels.get_mut(channel)
            && progress.is_full != is_full
        {
            progress.is_full = is_full;
            let is_busy = progress.heard.is_some();
            if !is_full {
                self.ask_anew(now, is_busy);
                self.handle_timeout(now);
            }
        }
    }

    /// What to ask next.
    pub fn poll_ask(&mut self) -> Option<Ask> {
        self.contact.poll_ask()
    }

    /// What has come.
    pub fn poll_receipt(&mut self) -> Option<Receipt> {
        self.receipts.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.channels.is_empty() || self.contact.electors() == 0 {
            return None;
        }
        let due = |listening: &Listening| listening.open.map_or(listening.ask_at, |open| open.due);
        self.listening.iter().map(due).min()
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Time) {
        let mut falls_quiet = false;
        for progress in self.channels.values_mut() {
            if progress
                .heard
                .is_some_and(|heard| now.since(heard) >= QUIET_AFTER)
            {
                progress.heard = None;
                falls_quiet = true;
            }
        }
        if falls_quiet {
            self.ask_anew(now, false);
        }
        if self.contact.electors() > 0 {
            self.listen(now, false);
            self.listen(now, true);
        }
    }

    /// Asks for what is new in all busy channels, or in all others.
    fn listen(&mut self, now: Time, busy: bool) {
        let listening = &mut self.listening[usize::from(busy)];
        if let Some(open) = listening.open.filter(|open| now >= open.due) {
            self.contact.give_up(open.seat);
            listening.open = None;
        }
        if listening.open.is_some() || now < listening.ask_at {
            return;
        }
        let wanted = self.channels.iter().filter(|(_, progress)| {
            let is_busy = progress.heard.is_some();
            is_busy == busy && !progress.is_full
        });
        let channels: Vec<_> = wanted
            .map(|(channel, progress)| (channel.clone(), progress.since))
            .collect();
        listening.ask_at = now + LISTEN_FOR;
        if !channels.is_empty() {
            let query = Query::Listen(Listen {
                listener: (self.node, u8::from(busy)),
                client: None,
                fence: 0,
                bytes_max: self.bytes_max,
                channels,
            });
            listening.open = Some(self.contact.ask(now, query, LISTEN_FOR + GRACE));
        }
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub fn handle_answer(&mut self, now: Time, id: u64, answer: Option<Answer>) {
        for listening in &mut self.listening {
            let Some(open) = listening.open.filter(|open| open.id == id) else {
                continue;
            };
            listening.open = None;
            listening.ask_at = now + pause_after(answer.as_ref());
            match &answer {
                Some(Answer::News(_)) => listening.ask_at = now,
                Some(answer) => self.contact.heed(open.seat, answer),
                None => self.contact.give_up(open.seat),
            }
            if let Some(Answer::News(news)) = answer {
                self.on_news(now, news);
            }
            break;
        }
        self.handle_timeout(now);
    }

    fn on_news(&mut self, now: Time, news: News) {
        let founded = news.founded;
        let sooner = news.sooner.into_iter();
        sooner.for_each(|seat| self.contact.turn_to(seat));
        for (channel, position) in news.begins {
            let Some(progress) = self.channels.get_mut(&channel) else {
                continue;
            };
            let since = Since::Position { founded, position };
            let receipt = match mem::replace(&mut progress.since, since) {
                Since::Back(_) => Receipt::Begins(channel, position),
                // What is not kept any more, or was decided last in an earlier founding.
                Since::Position { position: next, .. } if next < position => {
                    Receipt::Missed(channel, next..position)
                }
                _ => continue,
            };
            self.receipts.push_back(receipt);
        }
        for ordered in news.messages {
            let Some(progress) = self.channels.get_mut(&ordered.channel) else {
                continue;
            };
            let Since::Position { position: next, .. } = progress.since else {
                continue;
            };
            // An answer to an earlier query may say again what is known, and a peer may say anything.
            let makes_sense = ordered.batch.is_sound() && ordered.first < POSITION_MAX;
            if ordered.next() <= next || !makes_sense {
                continue;
            }
            if ordered.first > next {
                let missed = Receipt::Missed(ordered.channel.clone(), next..ordered.first);
                self.receipts.push_back(missed);
            }
            progress.since = Since::Position {
                founded,
                position: ordered.next(),
            };
            let was_quiet = progress.heard.replace(now).is_none();
            let known = next.saturating_sub(ordered.first) as u32;
            self.receipts.push_back(Receipt::Messages(ordered, known));
            if was_quiet {
                self.ask_anew(now, true);
            }
        }
    }

    /// Replaces the query for the busy or the quiet channels, because that set has changed.
    fn ask_anew(&mut self, now: Time, busy: bool) {
        self.listening[usize::from(busy)] = Listening {
            open: None,
            ask_at: now,
        };
    }
}
