//! What a sender does when its outbox has no open flow. The driver's side is in `driver/opening.rs`.
//!
//! The first sender waits for the driver, which looks up the holders and opens a flow if there are any.
//! Later senders leave their messages in the outbox, and the driver opens a flow when that outbox has its turn.
//! So a busy sender of very many roles gets several messages into each flow, as any busy sender gets several into each batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rolecast_protocol::{Engine, FlowId, OpenFlowError};
use tokio::sync::oneshot;

use super::Outbox;
use crate::error::NotSent;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;

/// Whether an outbox has a flow.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// The next sender has to ask the driver.
    Unchecked,
    /// A sender that does not wait has asked the driver.
    Opening,
    /// There is no flow, and nothing is known that would prevent one.
    Idle,
    /// A receiver has no room for another flow.
    Blocked(OpenFlowError),
    Open(FlowId),
}

/// Bounds the messages that wait in outboxes without flows.
#[derive(Default)]
pub(crate) struct Openings {
    /// What those outboxes hold.
    bytes: AtomicUsize,
    /// Beyond this, each sender waits for its flow. The driver sets it.
    bytes_max: AtomicUsize,
    /// The sends to those outboxes since a sender last let the driver run.
    sends: AtomicUsize,
}

impl Openings {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Counts a send, and returns whether it has to let the driver run.
    fn is_pause_due(&self) -> bool {
        let is_due = self.sends.fetch_add(1, Ordering::Relaxed) >= SENDS_PER_PAUSE;
        if is_due {
            self.sends.store(0, Ordering::Relaxed);
        }
        is_due
    }

    pub(super) fn has_room(&self) -> bool {
        self.bytes() < self.bytes_max.load(Ordering::Relaxed)
    }
}

/// Waits until messages may enter an outbox that has no open flow, or it is known that the role has no holder.
pub(super) async fn open(shared: &Shared, outbox: &Arc<Outbox>) -> Result<(), NotSent> {
    check_allowed(shared, outbox)?;
    let role = &outbox.role;
    if role.holders() == Some(0) {
        // The driver has to note each new role, so their senders must not get far ahead of it.
        let is_new = role.noted_until_us.load(Ordering::Relaxed) == 0;
        if !is_new || !shared.openings.is_pause_due() {
            return Ok(());
        }
    } else if may_defer(shared, outbox) {
        if shared.openings.is_pause_due() {
            tokio::task::yield_now().await;
        }
        return Ok(());
    }
    let closed = |_| Err(NotSent::Closed(shared.closed_reason()));
    ask_driver(shared, outbox)?.await.unwrap_or_else(closed)?;
    outbox.check()
}

/// As [`may_defer`], unless it is time to let the driver run, which may share the sender's thread.
#[inline(never)]
pub(super) fn may_defer_at_once(shared: &Shared, outbox: &Outbox) -> bool {
    may_defer(shared, outbox)
        && shared.openings.sends.fetch_add(1, Ordering::Relaxed) < SENDS_PER_PAUSE
}

/// Whether a message may enter an outbox that has no flow. An earlier sender has checked its settings.
///
/// A sender that does not wait for slow holders asks the driver, since it must hear if one of them blocks the flow.
fn may_defer(shared: &Shared, outbox: &Outbox) -> bool {
    outbox.policy.is_patient()
        && outbox.can_wait_for_flow()
        && shared.restrictions.may_send_to(&outbox.role.name)
        && shared.openings.has_room()
}

/// Asks the driver to open the flow without waiting for it.
pub(super) fn open_soon(shared: &Shared, outbox: &Arc<Outbox>) -> Result<(), NotSent> {
    if outbox.begin_opening() {
        drop(ask_driver(shared, outbox)?);
    }
    Ok(())
}

/// Checks what does not depend on the holders.
pub(super) fn check_allowed(shared: &Shared, outbox: &Outbox) -> Result<(), NotSent> {
    outbox.check()?;
    shared.restrictions.check_sending(&outbox.role.name)?;
    let checked = Engine::check_flow(&outbox.role.name, outbox.mode, outbox.policy);
    checked.map_err(|error| NotSent::from_opening(&error))
}

fn ask_driver(
    shared: &Shared,
    outbox: &Arc<Outbox>,
) -> Result<oneshot::Receiver<Result<(), NotSent>>, NotSent> {
    let (done, opened) = oneshot::channel();
    let outbox = Arc::clone(outbox);
    shared.submit(Command::Open { outbox, done })?;
    Ok(opened)
}

/// After so many sends to outboxes without flows, the next sender lets the driver run.
const SENDS_PER_PAUSE: usize = 256;
