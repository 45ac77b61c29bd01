//! The number of seats that a node asks for, and how it changes while the node runs.
//!
//! Electors and keepers each change their members once all of them ask for the same number.
//! A node normally asks for the current size of its group. An operator requests another size by changing `--elector`, or with a [`SizeQuery`].
//! The file `elector-seats` in the state directory has the number from `--elector` at the last start (the *flag*), and the number that the node asks for:
//!
//! ```text
//! rolecast seats 1
//! flag 3
//! seats 5
//! requested
//! earlier 7
//! ```
//!
//! `requested` is there until the group has that size.
//! `earlier` lists the other numbers that the node has had since it started.
//! An operator may have copied any of them into the configuration, so a flag with such a number does not request a resize.

use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_quorum::SEATS_MAX;
use serde::{Deserialize, Serialize};

use super::{SeatNumber, Store};
use crate::node::layer::Core;
use crate::runtime::{decode, encode};
use crate::{Inbox, InboxItem};

const HEADER: &str = "rolecast seats 1";
const REQUESTED: &str = "requested";
const EARLIER: &str = "earlier ";
/// The prefix of the role that every node with `--elector` holds, whether it has its seat or waits for it.
const CLAIM_PREFIX: &str = "rolecast:seat:";
/// A request may have to wait for a sync.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

/// What a node remembers of the number of seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    /// The number with which the node was started.
    flag: u8,
    pub(crate) seats: u8,
    /// Whether an operator has asked for that number, and the group does not have it yet.
    is_requested: bool,
    /// A bit for each number other than the flag that `seats` has had since the node started.
    earlier: u8,
}

/// A query from `resize_electors` or `doctor` to a node that claims a seat.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum SizeQuery {
    /// Asks whether the node has a state directory in which to store another number.
    Check,
    Request(u8),
    /// Asks for the node's flag, if that is stale.
    StaleFlag,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SizeReply {
    Accepted,
    NoStateDirectory,
    CannotWrite(String),
    StaleFlag(Option<u8>),
}

impl Size {
    /// The size for a node that starts with this flag.
    pub(crate) fn at_start(number: SeatNumber, store: Option<&Store>) -> Self {
        let flag = number.seats;
        let (seats, is_requested) = match store.and_then(Store::size) {
            Some(stored) if !stored.has_had(flag) => (flag, true),
            Some(stored) if number.seat <= stored.seats => (stored.seats, stored.is_requested),
            // A node whose seat was removed waits for it like a new one.
            Some(_) => (flag, false),
            // The flag counts as a request, unless the directory is empty. A directory with a group but without this file does not say whether the flag has changed.
            None => (flag, store.is_none_or(Store::has_group)),
        };
        Size {
            flag,
            seats,
            is_requested,
            earlier: 0,
        }
    }

    /// Whether the node has had this number of seats since its last start.
    fn has_had(self, seats: u8) -> bool {
        seats == self.flag || self.earlier & 1 << seats != 0
    }

    fn changed_to(self, seats: u8, is_requested: bool) -> Size {
        let is_news = seats != self.seats && self.seats != self.flag;
        Size {
            flag: self.flag,
            seats,
            is_requested,
            earlier: self.earlier | u8::from(is_news) << self.seats,
        }
    }

    /// The number of seats that the elector asks for. Once its seat is removed, the elector returns to the flag, while the keeper may still have to vote for the smaller size.
    fn of_elector(self, seat: u8) -> u8 {
        if seat > self.seats && !self.is_requested {
            self.flag
        } else {
            self.seats
        }
    }

    pub(super) fn render(self) -> String {
        let Size { flag, seats, .. } = self;
        let mut lines = vec![format!("{HEADER}\nflag {flag}\nseats {seats}")];
        lines.extend(self.is_requested.then(|| REQUESTED.to_owned()));
        let earlier = (1..=SEATS_MAX).filter(|seats| self.earlier & 1 << seats != 0);
        lines.extend(earlier.map(|seats| format!("{EARLIER}{seats}")));
        lines.join("\n") + "\n"
    }

    pub(super) fn parse(text: &str) -> Option<Size> {
        let mut lines = text.strip_suffix('\n')?.lines();
        lines.next().filter(|line| *line == HEADER)?;
        let number = |line: &str, key: &str| {
            let number = line.strip_prefix(key)?.parse().ok()?;
            Some(SeatNumber::new(1, number).ok()?.seats)
        };
        let flag = number(lines.next()?, "flag ")?;
        let seats = number(lines.next()?, "seats ")?;
        let earlier = lines.clone().filter_map(|line| number(line, EARLIER));
        Some(Size {
            flag,
            seats,
            earlier: earlier.fold(0, |bits, seats| bits | 1 << seats),
            is_requested: lines.next() == Some(REQUESTED),
        })
    }

    /// This node's size after it has learned the size of the group.
    fn after(self, group: GroupSize) -> Size {
        // A member follows its group, unless an operator's request is still open.
        if group.seats == self.seats || group.is_member && !self.is_requested {
            self.changed_to(group.seats, false)
        } else {
            self
        }
    }
}

/// The number of seats on which a working group has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupSize {
    pub(super) seats: u8,
    /// Whether this node's elector votes in that group.
    pub(super) is_member: bool,
}

/// The role of the nodes that claim a seat.
pub(crate) fn claim_role(seat: u8) -> RoleName {
    RoleName::new(&format!("{CLAIM_PREFIX}{seat}"))
        .expect("the prefix and a seat form a valid role name")
}

/// The nodes that claim a seat.
pub(crate) async fn claimants(core: &Core, seat: u8) -> Vec<NodeId> {
    core.channel(Ok(claim_role(seat))).callable().await
}

/// Sends a query to a node that claims a seat; `None` if the node does not answer.
pub(crate) async fn ask_claimant(
    core: &Core,
    seat: u8,
    node: NodeId,
    query: SizeQuery,
) -> Option<SizeReply> {
    let channel = core.channel(Ok(claim_role(seat)));
    let request = channel.request(encode(&query));
    let reply = request.to(node).timeout(ANSWERED_WITHIN).await.ok()?;
    decode(&reply.payload)
}

/// Keeps this node's size up to date, until the node is closed.
pub(super) async fn follow(core: Core, seat: u8, size: Size, store: Option<Store>) {
    if let Ok(inbox) = core.hold(claim_role(seat), 0).await {
        SizeTask {
            core,
            seat,
            size,
            seats_at_start: size.seats,
            store,
        }
        .run(inbox)
        .await;
    }
}

struct SizeTask {
    core: Core,
    seat: u8,
    size: Size,
    seats_at_start: u8,
    store: Option<Store>,
}

impl SizeTask {
    async fn run(mut self, mut inbox: Inbox) {
        let mut groups = self.core.electors().local.group_size.subscribe();
        if self.store.as_ref().and_then(Store::size) != Some(self.size) {
            self.adopt(self.size).await;
        }
        loop {
            let group = *groups.borrow_and_update();
            let size = group.map_or(self.size, |group| self.size.after(group));
            // Without a directory, the flag is all that a node knows at its next start.
            if size != self.size && self.store.is_some() {
                self.adopt(size).await;
            }
            tokio::select! {
                biased;
                item = inbox.next() => match item {
                    Some(item) => self.on_item(item).await,
                    None => return,
                },
                _ = groups.changed() => {}
            }
        }
    }

    async fn on_item(&mut self, item: InboxItem) {
        let InboxItem::Message(message) = item else {
            return;
        };
        let is_allowed = self.core.rights_of(message.origin()).is_all();
        let (payload, responder) = message.into_parts();
        // A malformed or forbidden query is refused when its responder is dropped.
        let (Some(query), Some(responder), true) = (decode(&payload), responder, is_allowed) else {
            return;
        };
        let reply = match (query, &self.store) {
            (SizeQuery::StaleFlag, _) => SizeReply::StaleFlag(self.stale_flag()),
            (_, None) => SizeReply::NoStateDirectory,
            (SizeQuery::Check, Some(_)) => SizeReply::Accepted,
            (SizeQuery::Request(seats), Some(_)) if SeatNumber::new(1, seats).is_err() => return,
            (SizeQuery::Request(seats), Some(_)) if seats == self.size.seats => SizeReply::Accepted,
            (SizeQuery::Request(seats), Some(store)) => {
                let size = self.size.changed_to(seats, true);
                // Write before publishing. Otherwise the group could resize, and all members forget the new size in a power cut.
                match store.write_size(size).await {
                    Ok(()) => {
                        self.publish(size);
                        SizeReply::Accepted
                    }
                    Err(error) => SizeReply::CannotWrite(error.to_string()),
                }
            }
        };
        // If the reply is lost, the resize repeats the query.
        let _ = responder.send_reply(encode(&reply));
    }

    /// The flag, if the group has another size.
    ///
    /// After a resize, the configuration may have been corrected without a restart. So a flag that was right at the start counts only if it is 1, with which an empty machine founds a group by itself.
    fn stale_flag(&self) -> Option<u8> {
        let Size { flag, seats, .. } = self.size;
        let is_stale = flag != seats && (flag == 1 || flag != self.seats_at_start);
        (is_stale && !self.size.is_requested).then_some(flag)
    }

    /// Publishes a size, and then stores it. A failed write is tolerated, because the group or the flag gives the same size after a restart.
    async fn adopt(&mut self, size: Size) {
        self.publish(size);
        if let Some(store) = &self.store
            && let Err(error) = store.write_size(size).await
        {
            tracing::warn!(%error, "this elector cannot record its number of seats");
        }
    }

    fn publish(&mut self, size: Size) {
        if std::mem::replace(&mut self.size, size).seats != size.seats {
            let Size { flag, seats, .. } = size;
            tracing::info!(flag, seats, "this node's number of seats has changed");
        }
        let own = &self.core.electors().local.seat;
        own.send_if_modified(|own| {
            let before = *own;
            own.seats = size.seats;
            own.elector_seats = size.of_elector(self.seat);
            *own != before
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Format 1, which every later release has to read.
    const STORED: &str = "rolecast seats 1\nflag 3\nseats 5\nrequested\n";

    #[test]
    fn the_file_is_read_as_it_was_written() {
        let size = Size::parse(STORED).expect("it is whole");
        assert_eq!((size.flag, size.seats, size.is_requested), (3, 5, true));
        assert_eq!(size.render(), STORED);
        let resized = size.changed_to(7, false).changed_to(3, true);
        assert_eq!(Size::parse(&resized.render()), Some(resized));
        assert!(resized.render().ends_with("earlier 5\nearlier 7\n"));
        assert_eq!(Size::parse(&STORED.replace('5', "4")), None);
    }
}
