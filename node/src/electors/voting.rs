//! An elector's task: it carries letters, queries and answers between the mesh and its [`Elector`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::May;
use rolecast_quorum::{Action, Elector, Mail, Output, Query, QueryId, SEATS_MAX};
use tokio::time::sleep_until;

use super::elector_role;
use super::seat::SeatNumber;
use crate::calls::responder::Responder;
use crate::channel::Channel;
use crate::driver::shared::Shared;
use crate::inbox::{Inbox, InboxItem};
use crate::runtime::together::Together;
use crate::runtime::{decode, encode, watch};

/// The timeout of a letter, after which it is useless.
const LETTERS_WITHIN: Duration = Duration::from_secs(2);
/// The most packets of letters in flight to one seat. Further letters are dropped, and the protocol repeats them.
const LETTERS_MAX: usize = 64;
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 256;

async fn becomes_true(watch: &mut watch::Receiver<bool>) {
    // If the node is gone, it has stopped.
    let _ = watch.wait_for(|is_true| *is_true).await;
}

/// Why an elector stops voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The node is closed.
    Closed,
    /// Another node holds the seat.
    Displaced,
}

/// One process in one seat.
pub(super) struct Voting {
    shared: Arc<Shared>,
    own: Channel,
    elector: Elector,
    /// The channels to all seats, by their numbers.
    seats: Vec<Channel>,
    askers: BTreeMap<QueryId, Responder>,
    queries: u64,
    /// The group size of the last warning about a mismatch with this node's configuration.
    other_size: usize,
    /// Letters in flight; each future resolves to its destination seat.
    in_flight: Together<u8>,
    to_seat: [usize; SEATS_MAX as usize + 1],
}

impl Voting {
    /// `started` is larger than for every process that had the seat before, and `seed` differs from that of all others.
    /// If this process `has_waited` for the seat, another process may still have it across a partition.
    pub(super) fn new(
        shared: &Arc<Shared>,
        SeatNumber { seat, seats }: SeatNumber,
        (started, seed): (u64, u64),
        has_waited: bool,
    ) -> Self {
        let now = shared.clock.now_with_sleep();
        let elector = Elector::new(now, seat, seats, started, seed);
        let to = |seat| Channel::new(Arc::clone(shared), Ok(elector_role(seat)));
        Voting {
            shared: Arc::clone(shared),
            own: to(seat),
            elector: match has_waited {
                true => elector.only_joining(),
                false => elector,
            },
            seats: (0..=SEATS_MAX).map(to).collect(),
            askers: BTreeMap::new(),
            queries: 0,
            other_size: 0,
            in_flight: Together::new(),
            to_seat: [0; SEATS_MAX as usize + 1],
        }
    }

    /// Votes until the node is closed, or another one has the seat.
    pub(super) async fn run(mut self, mut inbox: Inbox) -> End {
        let Ok(mut holders) = self.own.holder_changes() else {
            return End::Closed;
        };
        let mut stopping = self.shared.watch_stopping();
        let mut items = Vec::new();
        loop {
            let beat = self
                .shared
                .clock
                .instant_with_sleep(self.elector.poll_timeout());
            tokio::select! {
                biased;
                () = becomes_true(&mut stopping) => return End::Closed,
                arrived = self.in_flight.next() => {
                    for seat in arrived {
                        self.to_seat[usize::from(seat)] -= 1;
                    }
                }
                taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                    if taken == 0 {
                        return End::Closed;
                    }
                }
                change = holders.next() => {
                    if change.is_none() {
                        return End::Closed;
                    }
                    // Both holders see each other, and agree on which one stays.
                    let holders = self.own.holders().await.unwrap_or_default();
                    if holders.first().is_some_and(|first| *first < self.shared.id) {
                        return End::Displaced;
                    }
                }
                () = sleep_until(beat) => {}
            }
            let now = self.shared.clock.now_with_sleep();
            self.elector.handle_timeout(now);
            for item in items.drain(..) {
                self.take(item);
            }
            self.carry_out();
            self.compare_sizes();
        }
    }

    /// Warns if the group's size differs from this node's configuration.
    fn compare_sizes(&mut self) {
        let seat = self.elector.seat();
        let (told, size) = (
            usize::from(seat.seats()),
            seat.group().map_or(0, |(_, members)| members.len()),
        );
        if size != self.other_size && size != told && size > 0 {
            tracing::warn!(
                told,
                size,
                "the electors are not as many as this one was told: they change their number when all have been restarted with the new one"
            );
        }
        self.other_size = size;
    }

    fn take(&mut self, item: InboxItem) {
        let InboxItem::Message(message) = item else {
            return;
        };
        let now = self.shared.clock.now_with_sleep();
        let may = self.shared.restrictions.of(message.origin());
        let (payload, responder) = message.into_parts();
        let Some(responder) = responder else {
            let mail: Option<Vec<Mail>> = decode(&payload).filter(|_| may.is_all());
            for mail in mail.into_iter().flatten() {
                self.elector.handle_mail(now, mail);
            }
            return;
        };
        // A malformed or forbidden query is refused when its responder is dropped.
        if let Some(query) = decode(&payload).filter(|query| allows(&may, query)) {
            self.queries += 1;
            let id = QueryId(self.queries);
            self.askers.insert(id, responder);
            self.elector.handle_query(now, id, query);
        }
    }

    fn carry_out(&mut self) {
        let mut mail: BTreeMap<u8, Vec<Mail>> = BTreeMap::new();
        while let Some(output) = self.elector.poll_output() {
            match output {
                Output::Send(seat, sent) => mail.entry(seat).or_default().push(sent),
                Output::Answer(id, answer) => {
                    if let Some(responder) = self.askers.remove(&id) {
                        // A client that gets no answer repeats its query.
                        let _ = responder.send_reply(encode(&answer));
                    }
                }
            }
        }
        for (seat, mail) in mail {
            self.send(seat, encode(&mail));
        }
    }

    fn send(&mut self, seat: u8, letters: Bytes) {
        let place = usize::from(seat);
        if self.to_seat[place] >= LETTERS_MAX {
            return;
        }
        self.to_seat[place] += 1;
        let channel = self.seats[place].clone();
        self.in_flight.push(async move {
            // The protocol repeats lost letters.
            let _ = channel.anycast(letters).timeout(LETTERS_WITHIN).await;
            seat
        });
    }
}

/// Whether a process with this restriction may ask that.
fn allows(may: &May, query: &Query) -> bool {
    match query {
        Query::Do { action, .. } => match action {
            Action::Claim(role) | Action::Release(role) => may.hold(role),
            Action::Append { channel, .. } => may.send_to(channel),
        },
        Query::Listen(listen) => listen.channels.iter().all(|(role, _)| may.hold(role)),
        Query::Begin { .. } | Query::Renew(_) | Query::Owner(_) | Query::Status => true,
    }
}
