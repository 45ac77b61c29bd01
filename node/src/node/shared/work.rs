//! The queue from the handles to the driver.
//!
//! Handles never touch the engine: they queue commands, non-empty outboxes and consumed tickets here and wake the driver, which takes the whole queue at once.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};

use rolecast_protocol::{FlowId, Origin, SEND_NOTED_FOR, Seq, Ticket};

use super::Shared;
use crate::error::ClosedReason;
use crate::messaging::large::upload::Upload;
use crate::messaging::multicast::Outbox;
use crate::messaging::role::Role;
use crate::node::driver::command::Command;

/// Work that waits for the driver.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) commands: VecDeque<Command>,
    pub(crate) outboxes: Vec<Arc<Outbox>>,
    /// Large payloads with buffered chunks.
    pub(crate) uploads: Vec<Arc<Upload>>,
    pub(crate) tickets: Vec<Ticket>,
    /// Multicasts that the program has skipped for one of its readers.
    pub(crate) skips: Vec<(Origin, FlowId, Seq)>,
}

/// The queue from the handles to the driver.
#[derive(Default)]
pub(super) struct WorkQueue {
    pub(super) work: Work,
    /// The driver's waker, while the driver sleeps.
    driver: Option<Waker>,
    pub(super) closed: bool,
}

impl Shared {
    /// Hands a command to the driver.
    #[inline]
    pub(crate) fn submit(&self, command: Command) -> Result<(), ClosedReason> {
        let mut queue = self.queue.lock();
        if queue.closed {
            drop(queue);
            return Err(self.closed_reason());
        }
        queue.work.commands.push_back(command);
        wake(queue);
        Ok(())
    }

    /// Tells the driver that an outbox is no longer empty.
    pub(crate) fn schedule(&self, outbox: Arc<Outbox>) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.work.outboxes.push(outbox);
            wake(queue);
        }
    }

    /// Tells the driver that an upload has buffered chunks.
    pub(crate) fn schedule_upload(&self, upload: Arc<Upload>) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.work.uploads.push(upload);
            wake(queue);
        }
    }

    /// Returns a ticket to the engine.
    pub(crate) fn consume(&self, ticket: Ticket) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.work.tickets.push(ticket);
            wake(queue);
        }
    }

    /// Tells the driver that a multicast was skipped.
    pub(crate) fn skip(&self, origin: Origin, flow: FlowId, seq: Seq) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.work.skips.push((origin, flow, seq));
            wake(queue);
        }
    }

    /// Tells the driver of a message to a role or pattern that absent members may have missed.
    pub(crate) fn note_unheard(&self, role: &Role) {
        let now = self.clock.now();
        if now.as_micros() >= role.noted_until_us.load(Ordering::Relaxed) {
            let until = (now + SEND_NOTED_FOR).as_micros();
            role.noted_until_us.store(until, Ordering::Relaxed);
            // A closed node tells nobody.
            let _ = self.submit(Command::Unheard {
                role: role.name.clone(),
            });
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue.lock().work.is_empty()
    }

    /// Swaps everything that waits into `into`, which must be empty.
    pub(crate) fn poll_work(&self, cx: &mut Context<'_>, into: &mut Work) -> Poll<()> {
        rolecast_membership::invariant!(
            into.is_empty(),
            "items left from the previous call would be reordered"
        );
        let mut queue = self.queue.lock();
        if !queue.work.is_empty() {
            std::mem::swap(&mut queue.work, into);
            return Poll::Ready(());
        }
        match &mut queue.driver {
            Some(driver) => driver.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Appends everything that waits to `into`.
    pub(crate) fn take_more_work(&self, into: &mut Work) {
        let work = &mut self.queue.lock().work;
        into.commands.append(&mut work.commands);
        into.outboxes.append(&mut work.outboxes);
        into.uploads.append(&mut work.uploads);
        into.tickets.append(&mut work.tickets);
        into.skips.append(&mut work.skips);
    }
}

impl Work {
    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
            && self.outboxes.is_empty()
            && self.uploads.is_empty()
            && self.tickets.is_empty()
            && self.skips.is_empty()
    }
}

/// Wakes a sleeping driver, after releasing the lock so that the driver does not block on it.
fn wake(mut queue: MutexGuard<'_, WorkQueue>) {
    let driver = queue.driver.take();
    drop(queue);
    if let Some(driver) = driver {
        driver.wake();
    }
}
