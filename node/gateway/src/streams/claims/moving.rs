//! Claims that move from a node that stops to another one, with their fences.
//!
//! The reader of a claim moves like any other. Its bookmark also has a ticket, with which the new node has the electors commit the adoption.
//! The client renews at the old node until it sends that ticket, and releases the old claim once the new node has answered.
//! A claim that does not own its role has no ticket, and queues again.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use rolecast::RegisterError;
use rolecast::internal::{InboxExt as _, NodeExt as _};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout;

use super::{Claim, ClaimOptions, Claims, Locking};
use crate::http::problem::Problem;
use crate::streams::event::Serialized;
use crate::streams::event_log::EventId;
use crate::streams::hub::{Cut, Events, Hub, Reading};
use crate::streams::marks::Bookmark;
use crate::streams::readers::ANNOUNCE_TIMEOUT;

/// How many claims move to this node at once. The electors commit one adoption after the other, and no lease is renewed while it waits.
pub(super) const AT_ONCE: usize = 16;
/// A client that stalls in a move holds up the other claims for no longer than this.
const TURN_MAX: Duration = Duration::from_secs(1);

/// What a standby needs to take the place of the claim at the old node.
pub(super) struct Activation {
    id: EventId,
    bookmark: Bookmark,
    /// Told when the old claim may be released: this one owns the role, or the old one did not.
    done: oneshot::Sender<()>,
}

impl Claims {
    /// Subscribes for a claim that moves here, which does not ask for the lock yet. Cancel safe.
    pub(super) async fn stand_by(
        &self,
        hub: &Arc<Hub>,
        options: ClaimOptions,
        reading: Reading<'_>,
        greeting: &Serialized,
    ) -> Result<Events, Problem> {
        if !options.is_renewed {
            return Err(Problem::malformed("only a claim with renew=true can move"));
        }
        if !self.node.can_adopt_locks() {
            return Err(Problem::busy(
                "a lock cannot move to a node whose credential restricts it",
            ));
        }
        let joiner = hub.enter(reading);
        let (multicasts, calls) = self.subscribe(hub).await?;
        // The role is held in any case.
        let _ = timeout(ANNOUNCE_TIMEOUT, multicasts.announced_to_responsive()).await;
        let (reader, events) = joiner.join(reading, greeting, Some(multicasts), Some(calls));
        // The task that serves the claim has not begun.
        let pumping = async {
            loop {
                hub.pump(hub.status()).await;
            }
        };
        tokio::select! {
            biased;
            () = hub.prepare(reader) => Ok(events),
            never = pumping => never,
        }
    }

    /// Ends the stream of a claim that moves away. The claim lasts until it is released or expires. Cancel safe.
    pub(crate) async fn cut(&self, claim: &Claim, id: EventId) -> Option<Cut> {
        claim.state.lock().is_cut = true;
        let mut cut = claim.hub.cut(id).await?;
        let owned = claim.state.lock().lock.clone();
        // Without a signature, the ticket still tells the new node that the claim is an owner's.
        let ticket = |owned: Arc<_>| self.node.handover_ticket(&owned).unwrap_or_default();
        cut.bookmark.ticket = owned.map(ticket);
        Some(cut)
    }

    /// Lets a standby take over, and waits until it owns the role or has to queue. Returns false if that has failed, or the claim is no standby.
    pub(crate) async fn activate(&self, claim: &Claim, id: EventId, bookmark: Bookmark) -> bool {
        let (done, outcome) = oneshot::channel();
        let activation = Activation { id, bookmark, done };
        let is_sent = {
            let mut state = claim.state.lock();
            let standby = state.activation.take();
            if standby.is_some() {
                state.expires_at = claim.options.expiry();
                state.inherited_until = Some(state.expires_at);
            }
            standby.is_some_and(|standby| standby.send(activation).is_ok())
        };
        is_sent && outcome.await.is_ok()
    }

    /// Serves a standby until it needs the lock like any other claim, and returns the wait for that.
    pub(super) async fn adopt(
        &self,
        claim: &Claim,
        mut activated: oneshot::Receiver<Activation>,
        mut turn: Option<OwnedSemaphorePermit>,
    ) -> Result<Locking, RegisterError> {
        let activation = match timeout(TURN_MAX, &mut activated).await {
            Ok(activation) => activation,
            Err(_) => {
                turn = None;
                activated.await
            }
        };
        let Ok(Activation { id, bookmark, done }) = activation else {
            return pending().await;
        };
        let Some(ticket) = &bookmark.ticket else {
            claim.hub.detach();
            claim.hub.activate(id, None);
            let locking = self.queue_up(&claim.hub, claim.options).await?;
            // The client may have gone.
            let _ = done.send(());
            return Ok(locking);
        };
        if let Some(handover) = self.node.check_handover(&claim.hub.role, ticket) {
            let (locking, _) = self.lock(&claim.hub, claim.options, Some(handover));
            // After one lease, the program has lost the role in any case.
            if let Ok(owned) = timeout(claim.options.lease, locking).await {
                let lost = claim.own(owned?, None);
                claim.hub.activate(id, Some(bookmark));
                let _ = done.send(());
                drop(turn);
                return Ok(self.queue_up_after(claim, lost).await);
            }
        }
        // The program may still rely on the old claim, and must not be told to release it.
        claim.released.notify_one();
        pending().await
    }
}
