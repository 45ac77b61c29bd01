//! One held role, or one claim, and the connections that read it.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use rolecast::{Inbox, InboxItem, RoleName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::metrics::Losses;
use crate::streams::backlog::{
    Backlog, Closed, Cursor, KEEP_ALIVE, KEEP_ALIVE_INTERVAL, Reading, Recipient,
};
use crate::streams::requests::Requests;

/// How many bytes of multicasts may wait in an inbox without a reader: half of a sender's default window.
const UNREAD_BYTES_MAX: usize = 2 << 20;

/// The encoded events of one connection.
pub(crate) type Events = BoxStream<'static, Bytes>;

/// A [`Backlog`] that tasks share.
pub(crate) struct Hub {
    pub(crate) role: RoleName,
    backlog: Mutex<Backlog>,
    /// How many readers are connected. It changes under the backlog's lock.
    readers: watch::Sender<usize>,
    /// What senders were last told about the inbox.
    is_ready: AtomicBool,
    /// Whether a reader has left since [`Next::Deserted`] was last returned.
    has_lost_reader: AtomicBool,
    greeting: Bytes,
}

/// The result of [`Hub::next_item`].
pub(crate) enum Next {
    Item(InboxItem),
    /// The inbox has ended.
    End,
    /// No reader is connected, and the inbox is about to hold its senders back.
    Backpressure,
    /// The last reader has left, or has handed events back.
    Deserted,
}

impl Hub {
    /// The ids of its events begin with `number`, and each connection with `greeting`.
    pub(crate) fn new(role: RoleName, number: u64, greeting: Bytes) -> Arc<Self> {
        Arc::new(Hub {
            backlog: Mutex::new(Backlog::new(number)),
            readers: watch::Sender::new(0),
            is_ready: AtomicBool::new(true),
            has_lost_reader: AtomicBool::new(false),
            greeting,
            role,
        })
    }

    /// Connects a reader.
    pub(crate) fn join(self: &Arc<Self>, reading: Reading<'_>, losses: &Losses) -> Events {
        self.join_with(&self.greeting, reading, losses)
    }

    /// Connects a reader that has a greeting of its own.
    pub(crate) fn join_with(
        self: &Arc<Self>,
        greeting: &[u8],
        reading: Reading<'_>,
        losses: &Losses,
    ) -> Events {
        let mut backlog = self.backlog();
        let evicted = backlog.make_room_for(reading.selection);
        losses.filters.fetch_add(evicted, Ordering::Relaxed);
        let (cursor, first) = backlog.join(reading, greeting);
        self.readers.send_replace(backlog.connected_readers());
        let subscription = Subscription {
            hub: Arc::clone(self),
            cursor,
            releases: reading.releases,
        };
        drop(backlog);
        let rest = stream::unfold(subscription, |mut subscription| async {
            let chunk = subscription.next().await?;
            Some((chunk, subscription))
        });
        stream::iter([first]).chain(rest).boxed()
    }

    /// See [`Backlog::hand_back`].
    pub(crate) fn hand_back(&self, last_id: &str, releases: bool, requests: &Requests) -> bool {
        let mut backlog = self.backlog();
        let is_open = |request| requests.is_open(request);
        let is_known = backlog.hand_back(Instant::now(), last_id, releases, is_open);
        if is_known {
            self.on_left(&backlog);
        }
        is_known
    }

    fn on_left(&self, backlog: &Backlog) {
        let keeps_role = !backlog.is_released();
        (self.has_lost_reader).store(keeps_role, Ordering::Relaxed);
        self.readers.send_replace(backlog.connected_readers());
    }

    pub(crate) fn readers(&self) -> usize {
        *self.readers.borrow()
    }

    /// Adds an event of this role, or of one that this pattern matches.
    pub(crate) fn push(&self, role: &RoleName, event: Bytes, recipient: Recipient) {
        let role = self.role.is_pattern().then_some(role);
        self.backlog().push_of(role, event, recipient);
    }

    /// Tells the readers, and later ones too, who owns the role.
    pub(crate) fn announce(&self, event: Bytes) {
        self.backlog().announce(event);
    }

    /// Ends each stream after its last event.
    pub(crate) fn end(&self) {
        self.backlog().close();
    }

    /// Takes the next item, but only while a reader is connected or `takes_ahead` says so, and no reader has to confirm events first. Cancel safe.
    ///
    /// While no reader is connected, the inbox is marked as not ready, so that requests go to other holders.
    /// The result of `on_waiting` is kept for as long as multicasts then wait in the inbox.
    pub(crate) async fn next_item<Guard>(
        &self,
        inbox: &mut Inbox,
        takes_ahead: impl Fn() -> bool,
        on_waiting: impl Fn() -> Guard,
    ) -> Next {
        let mut readers = self.readers.subscribe();
        let mut is_behind = self.backlog().watch_behind();
        loop {
            let has_reader = *readers.borrow_and_update() > 0;
            if self.is_ready.swap(has_reader, Ordering::Relaxed) != has_reader {
                inbox.set_ready(has_reader);
            }
            if !has_reader && self.has_lost_reader.swap(false, Ordering::Relaxed) {
                return Next::Deserted;
            }
            let has_room = !*is_behind.borrow_and_update();
            let takes = has_room && (has_reader || takes_ahead());
            let next = async {
                if takes {
                    return inbox.next().await.map_or(Next::End, Next::Item);
                }
                if has_reader {
                    return pending().await;
                }
                inbox.wait_for_unread(0).await;
                let _waiting = on_waiting();
                if self.backlog().has_confirming_reader() {
                    // It may resume, and has asked for its senders to be held back.
                    return pending().await;
                }
                inbox.wait_for_unread(UNREAD_BYTES_MAX).await;
                Next::Backpressure
            };
            tokio::select! {
                biased;
                _ = readers.changed() => {}
                next = next => return next,
                _ = is_behind.changed() => {}
            }
        }
    }

    /// Resolves when no reader has been connected for this long, or all readers have released the role.
    pub(crate) async fn without_readers_for(&self, grace: Duration) {
        let mut readers = self.readers.subscribe();
        loop {
            drop(readers.wait_for(|readers| *readers == 0).await);
            let is_released = self.backlog().is_released();
            if is_released || timeout(grace, readers.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Follows the number of connected readers.
    pub(crate) fn watch_readers(&self) -> watch::Receiver<usize> {
        self.readers.subscribe()
    }

    pub(crate) fn backlog(&self) -> MutexGuard<'_, Backlog> {
        // A panic while the lock is held leaves lists that are still well-formed.
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection of a reader.
struct Subscription {
    hub: Arc<Hub>,
    cursor: Cursor,
    releases: bool,
}

impl Subscription {
    async fn next(&mut self) -> Option<Bytes> {
        let keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            let mut changes = {
                let mut backlog = self.hub.backlog();
                match backlog.read(self.cursor) {
                    Ok(Some(chunk)) => return Some(chunk),
                    Ok(None) => backlog.watch(self.cursor),
                    Err(Closed) => return None,
                }
            };
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(keep_alive_at) => return Some(KEEP_ALIVE),
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut backlog = self.hub.backlog();
        backlog.leave(Instant::now(), self.cursor);
        if self.releases {
            backlog.release(self.cursor);
        }
        self.hub.on_left(&backlog);
    }
}
