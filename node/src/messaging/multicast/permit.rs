//! Reserving room for a multicast in advance, and sending without waiting.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::OpenFlowError;
use tokio::sync::SemaphorePermit;

use super::opening::{Stage, check_allowed, open_soon};
use super::receipt::Receipt;
use super::sharing::Offer;
use super::slow::TrySendError;
use super::{awaits_start, check_holders, check_key, reserve};
use crate::error::{NotSent, SendError};
use crate::messaging::channel::Channel;
use crate::messaging::headers::NO_HEADERS;
use crate::messaging::multicast::why_stalled;
use crate::messaging::on_demand::start_holder_soon;
use crate::messaging::stall::with_timeout;
use crate::runtime::clock::deadline_in;

/// Room for one multicast, from [`Channel::reserve`].
///
/// Dropping it without sending releases the room.
/// As long as it is held, the channel's other senders have that much less.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{Permit, Receipt, SendError};
///
/// /// What is measured at this moment and no earlier.
/// fn measure(permit: Permit<'_>) -> Result<Receipt, SendError> {
///     permit.send("temperature 21")
/// }
///
/// let _inbox = node.register("telemetry").await?;
/// let telemetry = node.channel("telemetry");
/// let receipt = measure(telemetry.reserve(64).await?)?;
/// assert_eq!(receipt.seq().0, 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "dropped, it gives the room back"]
pub struct Permit<'a> {
    channel: &'a Channel,
    room: SemaphorePermit<'a>,
    payload_bytes: usize,
}

impl Permit<'_> {
    /// Sends to every holder, at once and without waiting.
    ///
    /// The message takes its place in the order at this call, not when the room was reserved.
    ///
    /// # Errors
    /// [`NotSent::TooLarge`] if the payload exceeds the reservation, and [`NotSent::Closed`] if the node is closed.
    pub fn send(self, payload: impl Into<Bytes>) -> Result<Receipt, SendError> {
        self.send_keyed(payload, Bytes::new())
    }

    /// As [`Permit::send`], a message about this key; see [`Multicast::key`](crate::Multicast::key).
    ///
    /// The key takes up room too: with the payload it has at most as many bytes as were reserved.
    ///
    /// # Errors
    /// As [`Permit::send`], and [`NotSent::KeyTooLong`].
    pub fn send_keyed(
        self,
        payload: impl Into<Bytes>,
        key: impl Into<Bytes>,
    ) -> Result<Receipt, SendError> {
        let payload = payload.into();
        let key = key.into();
        let max = self.payload_bytes;
        check_key(&key)?;
        let bytes = payload.len() + key.len();
        if bytes > max {
            return Err(NotSent::TooLarge { bytes, max }.into());
        }
        let shared = &self.channel.shared;
        let outbox = self.channel.outbox();
        let outbox = outbox.expect("nothing is reserved where the name is invalid");
        Ok(outbox.push(shared, &payload, &key, &NO_HEADERS, self.room)?)
    }
}

impl fmt::Debug for Permit<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit")
            .field("channel", self.channel)
            .field("payload_bytes", &self.payload_bytes)
            .finish()
    }
}

impl Channel {
    /// Waits until there is room for a multicast of at most `payload_bytes`, which the [`Permit`] then sends at once.
    ///
    /// The program can then build the message at the moment of sending, so that it does not go stale while a slow holder keeps the sender waiting.
    /// It waits as [`Channel::multicast`] does, in turn, and for as long as the channel's [`SlowReceivers`](crate::SlowReceivers) says.
    /// Cancel safe: if the future is dropped before it resolved, it takes no room, and the next call begins at the end of the queue.
    ///
    /// # Errors
    /// [`NotSent`], for the same reasons as [`Channel::multicast`]: [`NotSent::NoHolder`], [`NotSent::TimedOut`] after the channel's deadline, and so on.
    /// More than 64 KiB ([`Limits::large_bytes_min`](crate::Limits::large_bytes_min)) is [`NotSent::TooLarge`], because it does not travel in one piece.
    pub async fn reserve(&self, payload_bytes: usize) -> Result<Permit<'_>, NotSent> {
        let outbox = self.destination()?;
        check_whole(self, payload_bytes)?;
        let wait = async |total: Option<Duration>| {
            let deadline = || total.map(deadline_in);
            if self.shared.join_state.delays_sends_to(&outbox.role.name) {
                Box::pin(self.shared.wait_for_join(deadline())).await;
            }
            reserve(&self.shared, outbox, payload_bytes, deadline()).await
        };
        let room = with_timeout(&self.shared, outbox, self.default_timeout(), wait).await;
        let room = room.unwrap_or_else(|| Err(why_stalled(&self.shared, outbox)));
        let room = room.map_err(|why| self.shared.explain_not_sent(why))?;
        Ok(Permit {
            channel: self,
            room,
            payload_bytes,
        })
    }

    /// Sends to every holder if there is room at once.
    ///
    /// It never waits.
    /// The first call on a channel fails with [`TrySendError::NotReady`], because this node has to look up the holders first: await a [`Channel::reserve`] before it, or try again.
    /// That error also lasts while the node is joining its mesh.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{Limits, MeshSecret, Node};
    /// # let limits = Limits { flow_window_bytes: 64 << 10, ..Limits::default() };
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").limits(limits).start().await?;
    /// use rolecast::TrySendError;
    /// use std::time::Duration;
    ///
    /// let _not_read = node.register("telemetry").await?;
    /// let telemetry = node.channel("telemetry");
    /// let slow = loop {
    ///     match telemetry.try_send(vec![0; 1 << 10]) {
    ///         Err(TrySendError::Full { slowest: Some(node), payload }) => break (node, payload.len()),
    ///         // Let the node send what has gathered.
    ///         _ => tokio::time::sleep(Duration::from_micros(10)).await,
    ///     }
    /// };
    /// assert_eq!(slow, (node.id(), 1 << 10));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Nothing was sent, and the error hands the payload back.
    /// - [`TrySendError::Full`]: there is no room. It names the slowest holder, if that is the cause.
    /// - [`TrySendError::NotReady`]: see above.
    /// - [`TrySendError::NotSent`]: it cannot be sent, for the same reasons as with [`Channel::multicast`]. More than 64 KiB ([`Limits::large_bytes_min`](crate::Limits::large_bytes_min)) is [`NotSent::TooLarge`], because it does not travel in one piece.
    pub fn try_send(&self, payload: impl Into<Bytes>) -> Result<Receipt, TrySendError> {
        self.try_send_keyed(payload, Bytes::new())
    }

    /// As [`Channel::try_send`], a message about this key; see [`Multicast::key`](crate::Multicast::key).
    ///
    /// # Errors
    /// As [`Channel::try_send`], and [`NotSent::KeyTooLong`].
    pub fn try_send_keyed(
        &self,
        payload: impl Into<Bytes>,
        key: impl Into<Bytes>,
    ) -> Result<Receipt, TrySendError> {
        let payload = payload.into();
        let key = key.into();
        let not_sent = |why: NotSent| TrySendError::NotSent {
            why,
            payload: payload.clone(),
        };
        check_key(&key).map_err(not_sent)?;
        check_whole(self, payload.len()).map_err(not_sent)?;
        if self.shared.shares_flows() {
            match (self.offer_to_shared(&payload, &NO_HEADERS)).map_err(not_sent)? {
                Offer::Taken(receipt) => return Ok(receipt),
                Offer::Busy(outbox) if outbox.is_open() => {
                    let slowest = outbox.slowest();
                    return Err(TrySendError::Full { slowest, payload });
                }
                Offer::Busy(_) | Offer::Declined => {}
            }
        }
        let outbox = self.destination().map_err(not_sent)?;
        if !outbox.is_open() {
            check_allowed(&self.shared, outbox).map_err(not_sent)?;
            match outbox.stage() {
                Stage::Open(_) => {}
                _ if self.shared.join_state.delays_sends_to(&outbox.role.name) => {
                    return Err(TrySendError::NotReady { payload });
                }
                _ if outbox.role.holders() == Some(0) => {}
                Stage::Idle if self.shared.openings.has_room() => {}
                Stage::Idle => {
                    let slowest = None;
                    return Err(TrySendError::Full { slowest, payload });
                }
                Stage::Blocked(OpenFlowError::Full { node, .. }) => {
                    let slowest = Some(node);
                    return Err(TrySendError::Full { slowest, payload });
                }
                Stage::Blocked(why) => return Err(not_sent(NotSent::from_opening(&why))),
                Stage::Unchecked | Stage::Opening => {
                    open_soon(&self.shared, outbox).map_err(not_sent)?;
                    return Err(TrySendError::NotReady { payload });
                }
            }
        }
        if awaits_start(&self.shared, outbox) {
            start_holder_soon(&self.shared, &outbox.role);
        }
        check_holders(&self.shared, outbox).map_err(not_sent)?;
        if self.shared.join_state.holds_back(&outbox.role.name) {
            return Err(TrySendError::NotReady { payload });
        }
        let room = outbox.try_reserve(payload.len() + key.len());
        let Some(room) = room.filter(|_| outbox.line.is_empty()) else {
            return Err(TrySendError::Full {
                slowest: outbox.slowest(),
                payload,
            });
        };
        let pushed = outbox.push(&self.shared, &payload, &key, &NO_HEADERS, room);
        pushed.map_err(not_sent)
    }

    /// The holder for which this channel's multicasts currently wait: it has acknowledged the least.
    ///
    /// `None` as long as there is room.
    #[must_use]
    pub fn slowest(&self) -> Option<NodeId> {
        let shared = self.shared_outbox();
        let outbox = shared.as_ref().or_else(|| self.outbox().ok())?;
        match outbox.stage() {
            Stage::Blocked(OpenFlowError::Full { node, .. }) => Some(node),
            _ => outbox.slowest(),
        }
    }
}

/// Checks that a payload travels in one piece.
fn check_whole(channel: &Channel, bytes: usize) -> Result<(), NotSent> {
    let max = channel.shared.whole_bytes_max();
    if bytes > max {
        Err(NotSent::TooLarge { bytes, max })
    } else {
        Ok(())
    }
}
