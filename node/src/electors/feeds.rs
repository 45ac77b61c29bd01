//! The inboxes that get messages with a position.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use rolecast_membership::{RoleName, Time};
use rolecast_quorum::{Receipt, Receiver};
use tokio::sync::{mpsc, oneshot};

use super::AgentCommand;
use crate::messaging::inbox::{Arrival, InboxQueue};

/// The most bytes of ordered messages in one inbox. The program has to take some before more are fetched.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// How many bytes wait in an inbox.
#[derive(Debug)]
pub(crate) struct WaitingBytes {
    role: RoleName,
    bytes: AtomicUsize,
    agent: mpsc::UnboundedSender<AgentCommand>,
}

impl WaitingBytes {
    pub(super) fn new(role: RoleName, agent: mpsc::UnboundedSender<AgentCommand>) -> Arc<Self> {
        Arc::new(WaitingBytes {
            role,
            bytes: AtomicUsize::new(0),
            agent,
        })
    }

    /// The program has taken so much.
    pub(crate) fn take(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        if before >= WAITING_BYTES_MAX && before - bytes < WAITING_BYTES_MAX {
            // A closed node fetches nothing.
            let _ = self.agent.send(AgentCommand::Room(self.role.clone()));
        }
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= WAITING_BYTES_MAX
    }
}

/// An inbox that may receive ordered messages.
pub(crate) struct Feed {
    pub(crate) queue: Weak<InboxQueue>,
    pub(crate) waiting_bytes: Arc<WaitingBytes>,
}

impl Feed {
    /// Whether the inbox is still there.
    fn is_open(&self) -> bool {
        let queue = self.queue.upgrade();
        queue.is_some_and(|queue| !queue.is_closed())
    }
}

/// A role that this node holds or is about to hold.
#[derive(Default)]
struct Held {
    feed: Option<Feed>,
    /// Messages that arrived before the inbox existed.
    early: VecDeque<Receipt>,
    /// Notified when the role's first position is known.
    begun: Option<oneshot::Sender<()>>,
}

/// All roles that this node holds.
#[derive(Default)]
pub(super) struct Feeds {
    held: BTreeMap<RoleName, Held>,
    /// Above this many roles, those without an inbox are removed.
    prune_above: usize,
}

/// Up to this many roles are never pruned.
const PRUNE_ABOVE_MIN: usize = 64;

impl Feeds {
    /// A role is about to be taken up, with a replay of its last messages.
    pub(super) fn begin(
        &mut self,
        (now, receiver): (Time, &mut Receiver),
        (role, back): (RoleName, u32),
        held_from: Time,
        begun: oneshot::Sender<()>,
    ) {
        self.prune(receiver);
        // A node that holds the role already is refused, and its inbox goes on.
        if self.is_fed(&role) {
            // The caller may have gone meanwhile.
            let _ = begun.send(());
            return;
        }
        let held = Held {
            begun: Some(begun),
            ..Held::default()
        };
        self.held.insert(role.clone(), held);
        receiver.begin(now, role, back, held_from);
    }

    fn is_fed(&self, role: &RoleName) -> bool {
        let feed = self.held.get(role).and_then(|held| held.feed.as_ref());
        feed.is_some_and(Feed::is_open)
    }

    /// Attaches the inbox of a role that was taken up.
    pub(super) fn attach(
        &mut self,
        (now, receiver): (Time, &mut Receiver),
        role: RoleName,
        feed: Feed,
    ) {
        // Another attempt to take the role up may have failed meanwhile, and removed the entry.
        if !self.held.contains_key(&role) {
            receiver.begin(now, role.clone(), 0, now);
        }
        let held = self.held.entry(role).or_default();
        for receipt in std::mem::take(&mut held.early) {
            deliver(&feed, receipt);
        }
        held.feed = Some(feed);
    }

    /// Cancels a role that was not taken up.
    pub(super) fn cancel(&mut self, receiver: &mut Receiver, role: &RoleName) {
        if !self.is_fed(role) {
            self.end(receiver, role);
        }
    }

    /// Stops following a role that was dropped.
    fn end(&mut self, receiver: &mut Receiver, role: &RoleName) {
        self.held.remove(role);
        receiver.end(role);
    }

    /// The electors have something for an inbox.
    pub(super) fn deliver(&mut self, now: Time, receiver: &mut Receiver, receipt: Receipt) {
        let role = match &receipt {
            Receipt::Begins(role, _) | Receipt::Missed(role, _) => role,
            Receipt::Messages(ordered, _) => &ordered.channel,
        };
        let role = role.clone();
        let Some(held) = self.held.get_mut(&role) else {
            return;
        };
        if let Receipt::Begins(..) = receipt {
            // The caller may have gone.
            let _ = held.begun.take().map(|begun| begun.send(()));
            return;
        }
        match &held.feed {
            // At most one answer is buffered until the inbox exists.
            None => {
                held.early.push_back(receipt);
                receiver.set_full(now, &role, true);
            }
            Some(feed) if deliver(feed, receipt) => {
                receiver.set_full(now, &role, feed.waiting_bytes.is_full());
            }
            Some(_) => self.end(receiver, &role),
        }
    }

    /// There is room in an inbox.
    pub(super) fn note_room(&mut self, now: Time, receiver: &mut Receiver, role: &RoleName) {
        let feed = self.held.get(role).and_then(|held| held.feed.as_ref());
        let is_full = feed.is_some_and(|feed| feed.waiting_bytes.is_full());
        receiver.set_full(now, role, is_full);
    }

    fn prune(&mut self, receiver: &mut Receiver) {
        if self.held.len() <= self.prune_above.max(PRUNE_ABOVE_MIN) {
            return;
        }
        self.held.retain(|role, held| {
            let is_there = held.feed.as_ref().is_none_or(Feed::is_open);
            if !is_there {
                receiver.end(role);
            }
            is_there
        });
        self.prune_above = 2 * self.held.len();
    }
}

/// Puts a receipt into an inbox; returns false if the inbox is gone.
fn deliver(feed: &Feed, receipt: Receipt) -> bool {
    let Some(queue) = feed.queue.upgrade() else {
        return false;
    };
    let arrival = match receipt {
        Receipt::Messages(ordered, known) => {
            let bytes = ordered.batch.len_bytes();
            feed.waiting_bytes.bytes.fetch_add(bytes, Ordering::AcqRel);
            Arrival::Ordered {
                ordered: Box::new(ordered),
                known,
                waiting_bytes: Arc::clone(&feed.waiting_bytes),
            }
        }
        Receipt::Missed(_, positions) => Arrival::Missed(positions),
        Receipt::Begins(..) => return true,
    };
    queue.push(arrival).is_ok()
}
