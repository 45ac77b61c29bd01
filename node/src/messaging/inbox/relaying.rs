//! For a program that reads an inbox on behalf of others, as the HTTP gateway does: it acknowledges late, and reports skips.
//!
//! None of this is part of the library's stable interface.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_protocol::{Filter, Refusal, Seq, Ticket};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::arrival::Arrival;
use super::message::{Addressing, Message, Source};
use super::reader::Reader;
use super::register::Register;
use super::{Inbox, InboxItem};
use crate::error::RegisterError;
use crate::messaging::calls::responder::Responder;
use crate::messaging::large::{LargeMessage, PayloadError};
use crate::node::Node;
use crate::node::driver::command::Command;
use crate::node::layer::{Access, BoxFuture};
use crate::node::shared::{Shared, ShutdownGuard};

/// Acknowledges multicasts when it is dropped.
pub struct DeferredAck {
    shared: Arc<Shared>,
    ticket: Option<Ticket>,
    guard: Option<ShutdownGuard>,
    /// The reader that counts as having read when this is dropped.
    reader: Option<Arc<Reader>>,
}

/// A chunk of a large payload, with its acknowledgement unless that has been sent.
pub type DeferredChunk = Result<(Bytes, Option<DeferredAck>), PayloadError>;

/// Can tell the sender of a multicast that it was skipped, until it is acknowledged.
#[derive(Clone)]
pub struct SkipReport {
    source: Arc<Source>,
    seq: Seq,
}

/// What a relay subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relayed {
    /// The multicasts and ordered messages, whose senders wait for the relay.
    Multicasts,
    /// The multicasts and ordered messages, for programs that confirm nothing. The relay never counts as acknowledging.
    Unconfirmed,
    /// Like `Unconfirmed`, and no sender waits even for the relay.
    Unawaited,
    /// What an [observer](crate::StartSubscription::observe) gets.
    Observed,
    /// A share of the calls, and every request to all.
    Calls,
}

impl Node {
    /// Subscribes on behalf of other programs. The inbox [defers](Inbox::defer_acks) its acknowledgements.
    ///
    /// Cancel safe.
    pub(crate) async fn relay(
        &self,
        role: &RoleName,
        relayed: Relayed,
    ) -> Result<Inbox, RegisterError> {
        let buffer_bytes = UNAWAITED_BYTES_MAX;
        let register = |access| Register::of(self, Ok(role.clone())).with_access(access);
        let mut inbox = match relayed {
            Relayed::Multicasts => register(Access::WithoutCalls).await?,
            Relayed::Unconfirmed => {
                register(Access::Unacknowledging { buffer_bytes: None }).await?
            }
            Relayed::Unawaited => {
                let buffer_bytes = Some(buffer_bytes);
                register(Access::Unacknowledging { buffer_bytes }).await?
            }
            Relayed::Observed => register(Access::Observing { buffer_bytes }).await?,
            Relayed::Calls => {
                // A header has one value, so no message meets both conditions, and the electors need not be asked.
                let filter = Filter::default().matching("kind", "request")?;
                let filter = filter.matching("kind", "anycast")?;
                let core = self.core();
                (core.hold_matching(role.clone(), 0, filter, Access::Shared)).await?
            }
        };
        inbox.defer_acks();
        Ok(inbox)
    }

    /// Waits until this node and each member have the multicasts that the other one has sent so far.
    ///
    /// Returns false if that is uncertain, because a member has failed or is silent. Cancel safe.
    pub(crate) async fn barrier(&self) -> bool {
        barrier(self.shared()).await
    }
}

async fn barrier(shared: &Shared) -> bool {
    let (done, is_complete) = oneshot::channel();
    shared.submit(Command::Barrier { done }).is_ok() && is_complete.await == Ok(true)
}

const UNAWAITED_BYTES_MAX: usize = 16 << 20;
/// How long the other members get for an announcement once one is silent. A guess: several round trips.
const BESIDE_SILENCE: Duration = Duration::from_millis(50);

impl Inbox {
    /// Waits until the relay has taken every multicast and ordered message that was sent to this inbox before the first poll.
    ///
    /// Returns false if that is uncertain, as [`Node::barrier`] does. It has no timeout of its own. Cancel safe.
    pub(crate) fn caught_up(&self) -> BoxFuture<'static, bool> {
        let shared = Arc::clone(&self.shared);
        let queue = Arc::clone(&self.queue);
        let role = self.role.clone();
        Box::pin(async move {
            let ordered = shared.layers.consensus.catch_up(role);
            let is_complete = barrier(&shared).await & ordered.await;
            let (marker, reached) = oneshot::channel();
            queue.push(Arrival::Marker(marker)).is_ok() && reached.await.is_ok() && is_complete
        })
    }

    /// Waits as [`Inbox::announced`] does, but not for a member that has fallen silent. Cancel safe.
    pub(crate) fn announced_to_responsive(&self) -> impl Future<Output = ()> + Send + use<> {
        let announced = self.announced();
        let shared = Arc::clone(&self.shared);
        let silence = async move {
            shared.wait_for_join(None).await;
            let mut silent = shared.silent_peers.subscribe();
            drop(silent.wait_for(|peers| !peers.is_empty()).await);
            sleep(BESIDE_SILENCE).await;
        };
        async {
            tokio::select! {
                biased;
                _ = announced => {}
                () = silence => {}
            }
        }
    }

    /// The next item. Unlike [`Inbox::next`], it never yields while there is one.
    pub(crate) fn poll_relayed(&mut self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        self.poll_item(cx)
    }

    /// Says that a program behind the relay has advanced, although the relay takes no further item yet.
    pub(crate) fn note_progress(&self) {
        self.reader.on_read();
    }

    /// From here on, taking a multicast does not acknowledge it. Call [`Inbox::take_ack`] after each item.
    pub(crate) fn defer_acks(&mut self) {
        self.defers_acks = true;
        self.reader.exempt();
    }

    /// Notes that an item was taken. What a relay takes has only reached a buffer, which does not show that its program reads.
    #[inline]
    pub(super) fn note_taken(&self) {
        if !self.is_relay() {
            self.reader.on_read();
        }
    }

    #[inline]
    fn is_relay(&self) -> bool {
        self.defers_acks && self.reader.is_exempt()
    }

    /// The acknowledgement of the last item and of those before it, if one is due.
    pub(crate) fn take_ack(&mut self) -> Option<DeferredAck> {
        self.deferred.take()
    }

    /// Acknowledges a batch whose last message is being taken, or defers that.
    #[inline]
    pub(super) fn acknowledge(&mut self, ticket: Ticket) {
        if self.defers_acks {
            let mut ack = DeferredAck::new(&self.shared, ticket);
            ack.reader = self.is_relay().then(|| Arc::clone(&self.reader));
            self.deferred = Some(ack);
        } else {
            self.shared.consume(ticket);
        }
    }
}

impl Message {
    /// `None` unless the message has a receipt that could tell of a skip.
    #[must_use]
    pub(crate) fn skip_report(&self) -> Option<SkipReport> {
        self.source.flow()?;
        Some(SkipReport {
            source: Arc::clone(&self.source),
            seq: self.seq?,
        })
    }
}

impl LargeMessage {
    /// Can tell the sender of a skip until the whole payload is acknowledged.
    #[must_use]
    pub(crate) fn skip_report(&self) -> SkipReport {
        let addressing = Addressing::ToAll(self.payload_flow);
        let source = &self.source;
        let mut source = Source::new(source.shared(), source.origin(), addressing, source.role());
        source.is_in_receipts = self.source.is_in_receipts;
        SkipReport {
            source: Arc::new(source),
            seq: Seq(1),
        }
    }

    /// The next chunk, which counts as taken only when its acknowledgement is dropped; `None` after the last one.
    pub(crate) fn poll_deferred(&mut self, cx: &mut Context<'_>) -> Poll<Option<DeferredChunk>> {
        let next = self.reader.poll_untaken(cx);
        let defer = |ticket| DeferredAck::new(self.source.shared(), ticket);
        next.map_ok(|(chunk, ticket)| (chunk, ticket.map(defer)))
    }
}

impl SkipReport {
    /// Reports the skip.
    pub fn send(&self) {
        let flow = self
            .source
            .flow()
            .expect("only multicasts have skip reports");
        if self.source.is_in_receipts {
            (self.source.shared()).skip(self.source.origin(), flow, self.seq);
        }
    }
}

impl Responder {
    /// Says that no program has begun with the request, so that its sender tries another holder.
    pub(crate) fn hand_back(mut self) {
        self.refuse(Refusal::NotHolder);
    }
}

impl DeferredAck {
    fn new(shared: &Arc<Shared>, ticket: Ticket) -> Self {
        DeferredAck {
            shared: Arc::clone(shared),
            ticket: Some(ticket),
            guard: None,
            reader: None,
        }
    }

    /// Acknowledges nothing, because its inbox has ended, which the senders are told.
    pub fn forget(mut self) {
        self.ticket = None;
    }

    /// Makes a later shutdown of the node wait for it. One that has begun does not, since multicasts may keep arriving.
    pub fn delay_shutdown(&mut self) {
        self.guard = (!self.shared.is_stopping()).then(|| self.shared.delay_shutdown());
    }
}

impl Drop for DeferredAck {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.shared.consume(ticket);
        }
        if let Some(reader) = &self.reader {
            reader.on_read();
        }
    }
}

impl fmt::Debug for DeferredAck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ticket.fmt(f)
    }
}

impl fmt::Debug for SkipReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.seq.fmt(f)
    }
}
