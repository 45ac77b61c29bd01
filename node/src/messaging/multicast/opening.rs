//! What a sender does when its outbox has no open flow. The driver's side is in `driver/opening.rs`.
//!
//! The first sender waits for the driver, which looks up the holders and opens a flow if there are any.
//! After that flow has ended, the driver can open the next one when it finds messages in the outbox.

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

/// Decides when a sender may leave it to the driver to open the flow later.
#[derive(Default)]
pub(crate) struct Openings {
    deferred: AtomicUsize,
}

impl Openings {
    /// Now and then a sender waits anyway, so that it cannot fill thousands of outboxes before the driver runs.
    fn defer(&self) -> bool {
        self.deferred.fetch_add(1, Ordering::Relaxed) < DEFERRED_MAX
    }
}

/// Waits until messages may enter an outbox that has no open flow, or it is known that the role has no holder.
pub(super) async fn open(shared: &Shared, outbox: &Arc<Outbox>) -> Result<(), NotSent> {
    check_allowed(shared, outbox)?;
    if outbox.role.holders() == Some(0) || may_defer(shared, outbox) {
        return Ok(());
    }
    let closed = |_| Err(NotSent::Closed(shared.closed_reason()));
    ask_driver(shared, outbox)?.await.unwrap_or_else(closed)?;
    outbox.check()
}

/// Whether a message may enter an outbox whose flow has ended. An earlier sender has checked its settings.
///
/// A sender that does not wait for slow holders asks the driver, since it must hear if one of them blocks the flow.
#[inline(never)]
pub(super) fn may_defer(shared: &Shared, outbox: &Outbox) -> bool {
    matches!(outbox.stage(), Stage::Idle)
        && outbox.policy.is_patient()
        && shared.restrictions.check_sending(&outbox.role.name).is_ok()
        && shared.openings.defer()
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
    shared.openings.deferred.store(0, Ordering::Relaxed);
    let (done, opened) = oneshot::channel();
    let outbox = Arc::clone(outbox);
    shared.submit(Command::Open { outbox, done })?;
    Ok(opened)
}

/// After so many sends to outboxes without a flow, the next one waits for the driver.
const DEFERRED_MAX: usize = 256;
