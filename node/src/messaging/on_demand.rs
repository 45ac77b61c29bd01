//! Asking a daemon to start a program for a role that has no holder.
//!
//! A daemon holds `rolecast:start:ROLE` for each role of its on-demand programs, and starts the program at any message there.
//! Before it stops such a program as idle, it holds `rolecast:stop:NODE` for a moment.
//! Senders then stop counting that node as a holder and request a start, so that no message is in flight to the node when it leaves.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, Place, RoleName, START_PREFIX, STOP_PREFIX};
use tokio::time::Instant;

use crate::error::{NotSent, SendError};
use crate::messaging::channel::Channel;
use crate::messaging::role::Role;
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;
use crate::runtime::mutex::Mutex;

/// The roles for which some daemon would start a program.
#[derive(Debug, Default)]
pub(crate) struct Startable {
    roles: Mutex<BTreeSet<String>>,
    /// The nodes that their daemons are about to stop.
    retiring: Mutex<BTreeSet<NodeId>>,
    /// Whether `roles` ever had an entry; most meshes never take its lock.
    any: AtomicBool,
}

impl Startable {
    /// The driver reports that the holders of a role have changed.
    pub(crate) fn on_holders(&self, role: &RoleName, is_held: impl FnOnce() -> bool) {
        if let Some(started) = role.as_str().strip_prefix(START_PREFIX) {
            self.any.store(true, Ordering::Release);
            if is_held() {
                self.roles.lock().insert(started.to_owned())
            } else {
                self.roles.lock().remove(started)
            };
        }
    }

    /// Handles the same report for a `rolecast:stop:NODE` role, and returns its node.
    pub(crate) fn on_retirement(
        &self,
        role: &RoleName,
        is_held: impl FnOnce() -> bool,
    ) -> Option<NodeId> {
        let node = role.as_str().strip_prefix(STOP_PREFIX)?.parse().ok()?;
        if is_held() {
            self.retiring.lock().insert(node)
        } else {
            self.retiring.lock().remove(&node)
        };
        Some(node)
    }

    /// The nodes that are about to be stopped, and do not count as holders of this role.
    pub(crate) fn retiring_from(&self, role: &RoleName) -> BTreeSet<NodeId> {
        if self.has(role) {
            self.retiring.lock().clone()
        } else {
            BTreeSet::new()
        }
    }

    /// Whether a daemon would start a holder of this role, in some place.
    pub(crate) fn has(&self, role: &RoleName) -> bool {
        self.any.load(Ordering::Acquire) && self.roles.lock().contains(role.base().as_str())
    }
}

/// Asks a daemon in the role's site and host to start its program; returns whether there is such a daemon.
pub(crate) async fn request_start(
    shared: &Arc<Shared>,
    role: &RoleName,
    deadline: Instant,
) -> bool {
    let Place { site, host, .. } = role.place();
    let place = Place {
        site,
        host,
        ..Place::default()
    };
    // A node or a service that is named cannot be started.
    if place != role.place() || !shared.startable.has(role) {
        return false;
    }
    let starter = RoleName::new(&format!("{START_PREFIX}{}", role.base()));
    let channel = Channel::new(Arc::clone(shared), starter.and_then(|s| s.narrowed(&place)));
    let within = deadline.saturating_duration_since(Instant::now());
    // All senders choose the same daemon, so that one program starts.
    let asked = channel
        .anycast(Bytes::new())
        .sticky(role.base().to_string());
    !matches!(
        asked.timeout(within.min(ASK_AGAIN_AFTER)).await,
        Err(SendError::NotSent(
            NotSent::NoHolder { .. } | NotSent::Closed(_)
        ))
    )
}

/// Requests the start of a holder, and waits until the holders change or it is time to ask again.
///
/// Returns whether the sender should try again. A holder that is leaving is still listed, so a non-empty list is not enough.
pub(crate) async fn await_start(shared: &Arc<Shared>, role: &Arc<Role>, deadline: Instant) -> bool {
    let Ok(mut holders) = role.follow(shared) else {
        return false;
    };
    let was_held = role.callable().is_some_and(|holders| holders > 0);
    holders.mark_unchanged();
    if Instant::now() >= deadline || !request_start(shared, &role.name, deadline).await {
        return false;
    }
    if was_held || role.callable().is_none_or(|holders| holders == 0) {
        // A listed holder may be one that has come since the sender's attempt.
        let pause = if was_held {
            TRY_AGAIN_AFTER
        } else {
            ASK_AGAIN_AFTER
        };
        let until = deadline.min(deadline_in(pause));
        let _ = shared.timeout_at(until, holders.changed()).await;
    }
    Instant::now() < deadline
}

/// Requests the start of a holder, and waits until there is one.
pub(crate) async fn start_holder(
    shared: &Arc<Shared>,
    role: &Arc<Role>,
    deadline: Option<Instant>,
) {
    let deadline = deadline.unwrap_or_else(|| deadline_in(START_TIMEOUT));
    while role.callable() == Some(0) && await_start(shared, role, deadline).await {}
}

/// As [`start_holder`], for a role whose holders may not be followed yet. It does not wait while the role is known to have one.
pub(crate) async fn ensure_holder(shared: &Arc<Shared>, role: RoleName) {
    let channel = Channel::new(Arc::clone(shared), Ok(role));
    let Ok(outbox) = channel.outbox() else { return };
    if outbox.role.callable().is_some() || channel.holders().await.is_ok() {
        start_holder(shared, &outbox.role, None).await;
    }
}

/// As [`start_holder`], before a call to a role whose holders may all be about to stop.
///
/// The future is boxed, because starting a holder is a call too.
pub(crate) fn replace_retiring<'a>(
    channel: &'a Channel,
    role: &'a Arc<Role>,
    deadline: Instant,
) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
    Box::pin(async move {
        if channel.holders().await.is_ok() {
            start_holder(&channel.shared, role, Some(deadline)).await;
        }
    })
}

/// Requests the start of a holder in the background, unless a request is in flight.
pub(crate) fn start_holder_soon(shared: &Arc<Shared>, role: &Arc<Role>) {
    if shared.startable.has(&role.name) && !role.is_starting.swap(true, Ordering::AcqRel) {
        let node = Arc::clone(shared);
        let role = Arc::clone(role);
        shared.spawn(async move {
            await_start(&node, &role, deadline_in(ASK_AGAIN_AFTER)).await;
            role.is_starting.store(false, Ordering::Release);
        });
    }
}

/// How long a sender without a timeout waits for a program to start: as long as a daemon does by default.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The daemon that was asked may have died, or its program may have failed.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(500);
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(20);
