//! The inboxes that get messages with a position.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_quorum::{Delivery, Receiver};
use tokio::sync::{mpsc, oneshot};

use super::agent::AgentCommand;
use crate::error::RegisterError;
use crate::node::layer::{Access, Core, OrderedSink, OrderedWindow};
use crate::runtime::clock::deadline_in;
use crate::{Filter, Inbox};

/// The most bytes of ordered messages in one inbox. The program has to take some before more are fetched.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// Registers a role, whose inbox gets every totally ordered message that is sent after this returns.
///
/// If no elector reports the first position in time, the role begins with what was ordered since, as soon as one does.
pub(super) async fn register_role(
    core: &Core,
    role: RoleName,
    replay: u32,
    filter: Filter,
    access: Access,
    begun_within: Duration,
) -> Result<Inbox, RegisterError> {
    let (begun, begins) = oneshot::channel();
    let agent = &core.electors().agent;
    let patience = if core.electors().seats().is_empty() {
        Duration::ZERO
    } else {
        begun_within + core.electors().timing.slack
    };
    // The timeout below runs on the runtime's clock, which may differ from the node's.
    let held_from = core.clock().now_with_sleep() + patience * 3 / 4;
    let begin = AgentCommand::Begin(Beginning {
        role: role.clone(),
        back: replay,
        access,
        held_from,
        begun,
    });
    agent.send(begin).map_err(|_| core.closed_reason())?;
    let mut registering = Registering {
        agent,
        role: Some(role.clone()),
    };
    if !patience.is_zero() {
        // A sender that sees this holder reaches it from its first message on.
        let deadline = deadline_in(patience);
        let _ = core.timeout_at(deadline, begins).await;
    }
    let inbox = core
        .hold_matching(role.clone(), replay, filter, access)
        .await?;
    registering.role = None;
    let feed = Feed {
        sink: OrderedSink::of(&inbox),
        waiting_bytes: WaitingBytes::new(role.clone(), agent.clone()),
    };
    let (attached, is_attached) = oneshot::channel();
    // A closed node gets no messages.
    let _ = agent.send(AgentCommand::Attach {
        role,
        feed,
        attached,
    });
    if access == Access::Shared {
        // Until then, the role's messages would go only to its other subscriptions.
        let _ = is_attached.await;
    }
    Ok(inbox)
}

/// A role that is about to be registered.
pub(crate) struct Beginning {
    role: RoleName,
    /// How many of its last messages are replayed.
    back: u32,
    access: Access,
    /// From when on the program may hold the role even if `begun` has not fired.
    held_from: Time,
    /// Fires when the role's first position is known.
    begun: oneshot::Sender<()>,
}

/// Stops following a role if its registration fails or is cancelled.
struct Registering<'a> {
    agent: &'a mpsc::UnboundedSender<AgentCommand>,
    role: Option<RoleName>,
}

impl Drop for Registering<'_> {
    fn drop(&mut self) {
        if let Some(role) = self.role.take() {
            // A closed node follows nothing.
            let _ = self.agent.send(AgentCommand::End(role));
        }
    }
}

/// How many bytes wait in an inbox.
#[derive(Debug)]
struct WaitingBytes {
    role: RoleName,
    bytes: AtomicUsize,
    agent: mpsc::UnboundedSender<AgentCommand>,
}

impl WaitingBytes {
    fn new(role: RoleName, agent: mpsc::UnboundedSender<AgentCommand>) -> Arc<Self> {
        Arc::new(WaitingBytes {
            role,
            bytes: AtomicUsize::new(0),
            agent,
        })
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= WAITING_BYTES_MAX
    }
}

impl OrderedWindow for WaitingBytes {
    fn on_taken(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        if before >= WAITING_BYTES_MAX && before - bytes < WAITING_BYTES_MAX {
            // A closed node fetches nothing.
            let _ = self.agent.send(AgentCommand::Resume(self.role.clone()));
        }
    }
}

/// An inbox that may receive ordered messages.
pub(crate) struct Feed {
    sink: OrderedSink,
    waiting_bytes: Arc<WaitingBytes>,
}

impl Feed {
    /// Whether the inbox is still there.
    fn is_open(&self) -> bool {
        self.sink.is_open()
    }
}

/// A role that this node holds or is about to hold.
#[derive(Default)]
struct Held {
    /// Its inbox, or those of its subscriptions. Some may be gone; it is empty only before the first one is attached.
    feeds: Vec<Feed>,
    /// Messages that arrived before the inbox existed.
    early: VecDeque<Delivery>,
    /// Notified when the role's first position is known.
    begun: Vec<oneshot::Sender<()>>,
    has_begun: bool,
    /// How many other attempts to register the role share this entry with the latest one.
    rivals: usize,
}

impl Held {
    fn is_fed(&self) -> bool {
        self.feeds.iter().rev().any(Feed::is_open)
    }

    /// The slowest inbox sets the pace for all.
    fn is_full(&self) -> bool {
        let mut feeds = self.feeds.iter();
        feeds.any(|feed| feed.waiting_bytes.is_full() && feed.is_open())
    }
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
    /// Starts to follow a role that is about to be registered, with a replay of its last messages.
    pub(super) fn begin(&mut self, now: Time, receiver: &mut Receiver, beginning: Beginning) {
        let Beginning {
            role,
            back,
            access,
            held_from,
            begun,
        } = beginning;
        self.prune(receiver);
        // The role's inboxes continue, whether this one joins them or is refused.
        if self.is_fed(&role) {
            // The caller may have gone meanwhile.
            let _ = begun.send(());
            return;
        }
        let earlier = self
            .held
            .get_mut(&role)
            .filter(|held| held.feeds.is_empty());
        let rivals = earlier.as_ref().map_or(0, |held| held.rivals + 1);
        if let Some(held) = earlier.filter(|_| access == Access::Shared) {
            held.rivals = rivals;
            // Dropping the sender ends the wait too.
            held.begun.extend((!held.has_begun).then_some(begun));
            return;
        }
        let held = Held {
            begun: vec![begun],
            rivals,
            ..Held::default()
        };
        self.held.insert(role.clone(), held);
        receiver.begin(now, role, back, held_from);
    }

    fn is_fed(&self, role: &RoleName) -> bool {
        self.held.get(role).is_some_and(Held::is_fed)
    }

    /// Attaches the inbox of a role that was registered.
    pub(super) fn attach(
        &mut self,
        now: Time,
        receiver: &mut Receiver,
        role: RoleName,
        feed: Feed,
    ) {
        // Another attempt to register the role may have failed meanwhile, and removed the entry.
        if !self.held.contains_key(&role) {
            receiver.begin(now, role.clone(), 0, now);
        }
        let held = self.held.entry(role).or_default();
        for delivery in std::mem::take(&mut held.early) {
            deliver(&feed, delivery);
        }
        if held.feeds.len() == held.feeds.capacity() {
            held.feeds.retain(Feed::is_open);
        }
        held.feeds.push(feed);
    }

    /// Cancels a role whose registration has failed.
    pub(super) fn cancel(&mut self, receiver: &mut Receiver, role: &RoleName) {
        if let Some(held) = self.held.get_mut(role).filter(|held| held.rivals > 0) {
            held.rivals -= 1;
        } else if !self.is_fed(role) {
            self.end(receiver, role);
        }
    }

    /// Stops following a role that was dropped.
    fn end(&mut self, receiver: &mut Receiver, role: &RoleName) {
        self.held.remove(role);
        receiver.end(role);
    }

    /// Passes a delivery to its inbox.
    pub(super) fn deliver(&mut self, now: Time, receiver: &mut Receiver, delivery: Delivery) {
        let role = match &delivery {
            Delivery::Begins(role, _) | Delivery::Missed(role, _) | Delivery::Match(role, _) => {
                role
            }
            Delivery::Messages(ordered, _) => &ordered.channel,
        };
        let role = role.clone();
        let Some(held) = self.held.get_mut(&role) else {
            return;
        };
        if let Delivery::Begins(..) = delivery {
            held.has_begun = true;
            for begun in held.begun.drain(..) {
                // The caller may have gone.
                let _ = begun.send(());
            }
            return;
        }
        // At most one answer is buffered until the inbox exists.
        if held.feeds.is_empty() {
            held.early.push_back(delivery);
            return receiver.set_full(now, &role, true);
        }
        held.feeds.retain(|feed| deliver(feed, delivery.clone()));
        if held.feeds.is_empty() {
            self.end(receiver, &role);
        } else {
            receiver.set_full(now, &role, held.is_full());
        }
    }

    /// Pauses or resumes a role's channel, depending on whether its inbox is full.
    pub(super) fn update_backpressure(
        &mut self,
        now: Time,
        receiver: &mut Receiver,
        role: &RoleName,
    ) {
        let is_full = self.held.get(role).is_some_and(Held::is_full);
        receiver.set_full(now, role, is_full);
    }

    fn prune(&mut self, receiver: &mut Receiver) {
        if self.held.len() <= self.prune_above.max(PRUNE_ABOVE_MIN) {
            return;
        }
        self.held.retain(|role, held| {
            let is_there = held.feeds.is_empty() || held.is_fed();
            if !is_there {
                receiver.end(role);
            }
            is_there
        });
        self.prune_above = 2 * self.held.len();
    }
}

/// Puts a delivery into an inbox; returns false if the inbox is gone.
fn deliver(feed: &Feed, delivery: Delivery) -> bool {
    match delivery {
        Delivery::Messages(ordered, known) => {
            let window = Arc::clone(&feed.waiting_bytes);
            let bytes = ordered.batch.len_bytes();
            window.bytes.fetch_add(bytes, Ordering::AcqRel);
            feed.sink.deliver(ordered, known, window)
        }
        Delivery::Missed(role, positions) => feed.sink.report_missed(role, positions),
        Delivery::Match(_, delivery) => deliver(feed, *delivery),
        Delivery::Begins(..) => feed.sink.is_open(),
    }
}
