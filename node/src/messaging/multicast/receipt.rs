//! What a sender learns of a multicast: its [`Receipt`], and the outcome at each holder.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{FlowId, Seq, SlowMembers};

use super::sequence::Sequence;
use super::settlement::{KnownOutcomes, WaitOutcome};
use crate::error::{NotStable, SendError, Unknown};
use crate::messaging::channel::Channel;
use crate::messaging::inbox::message::MessageId;
use crate::messaging::large::upload::Upload;
use crate::messaging::multicast::slow::stall_timeout;
use crate::messaging::stall::{Transfer, unless_stalled};
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::{DEFAULT_TIMEOUT, Timeout};

/// Confirms that a multicast is in flight to every holder.
///
/// Dropping it costs nothing and changes nothing.
/// [`Receipt::acked`] waits until every holder has taken the message.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # use rolecast::InboxItem;
/// use rolecast::Receipt;
///
/// let mut inbox = node.register("news").await?;
/// let receipt: Receipt = node.channel("news").multicast("hello").await?;
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// assert_eq!((Some(receipt.seq()), receipt.origin()), (message.seq(), message.origin()));
/// let outcome = receipt.acked().await?;
/// assert!(outcome.is_complete());
/// assert_eq!(outcome.acknowledged, 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Receipt {
    pub(crate) sequence: Arc<Sequence>,
    pub(crate) origin: NodeId,
    pub(crate) seq: Seq,
    /// What is known of the payload, if it is large.
    pub(crate) upload: Option<Arc<Upload>>,
    /// The receipts of the other roles, if the message went to a pattern.
    pub(crate) others: Option<Arc<[Receipt]>>,
    /// The message's role, if it travels in a shared flow.
    pub(crate) role: Option<RoleName>,
}

impl Receipt {
    pub(crate) fn new(shared: &Shared, sequence: Arc<Sequence>, seq: Seq) -> Self {
        Receipt {
            sequence,
            origin: shared.id,
            seq,
            upload: None,
            others: None,
            role: None,
        }
    }

    /// The receipt of a published message that has failed with this error, if it only had no receiver.
    pub(crate) fn for_nobody(channel: &Channel, error: SendError) -> Result<Self, SendError> {
        channel.shared.excuse_no_receiver(error)?;
        let outbox = channel
            .outbox()
            .expect("a role without a holder has a valid name");
        channel.shared.note_unheard(&outbox.role);
        Ok(Receipt::new(&channel.shared, outbox.sequence(), Seq(0)))
    }

    fn is_for_nobody(&self) -> bool {
        self.seq == Seq(0)
    }

    /// The role that the message was sent to.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        self.role.as_ref().unwrap_or(&self.sequence.role.name)
    }

    /// The node that sent it: this one.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.origin
    }

    /// The position of the message in its sequence of multicasts, from 1 and without holes; [`Channel`](crate::Channel) says which channels share one.
    /// It is 0 for a message that was [published](crate::Channel::publish) to nobody.
    ///
    /// Holders see the same number in [`Message::seq`](crate::Message::seq), unless an earlier message of the sequence was numbered here but never sent.
    /// That happens to a request to all or a large payload that was given up, and to a message whose role had too few holders.
    #[must_use]
    pub fn seq(&self) -> Seq {
        self.seq
    }

    /// The id of the message, which holders see as [`Message::id`](crate::Message::id); known as soon as the message is in flight.
    ///
    /// `None` if it was never sent, because too few nodes held the role or the node was closed, or if it was sent too long ago to be remembered.
    /// For a message to a pattern it is the id in the first role; [`Receipt::each`] has the others.
    /// Cancel safe.
    pub async fn id(&self) -> Option<MessageId> {
        if self.is_for_nobody() {
            return None;
        }
        let (epoch, seq) = self.sequence.settlement.numbers.of(self.seq).await?;
        let flow = *self.sequence.flow.get()?;
        Some(MessageId::of_multicast(self.origin, epoch, flow, seq))
    }

    /// The receipts of all the roles to which the message went: this one, and if it was sent to a pattern such as `user-list:*`, those of the other roles.
    ///
    /// [`Receipt::role`], [`Receipt::seq`] and [`Receipt::holders`] are about the first of these roles; [`Receipt::acked`] and [`Receipt::stable`] wait for all of them.
    pub fn each(&self) -> impl Iterator<Item = &Receipt> {
        let others = self.others.iter().flat_map(|others| others.iter());
        std::iter::once(self).chain(others)
    }

    /// How many holders the message is for. Until it has left this node's queue, that is the number of holders in its view.
    #[must_use]
    pub fn holders(&self) -> usize {
        if self.is_for_nobody() {
            return 0;
        }
        let sent = self.sequence.settlement.holder_count(self.seq);
        sent.or(self.sequence.role.holders()).unwrap_or(0)
    }

    /// Waits until every holder has taken the message, was lost, was evicted or got a later message instead, and reports which.
    ///
    /// A holder has taken a message when its program has got it from its inbox, and a large one when its program has read all of it, or dropped it.
    /// Under the default [`SlowReceivers`](crate::SlowReceivers), a receiver that has read nothing for 10 s counts as skipped once the others have the message.
    /// If this node holds the role too, read its inbox in another task.
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// - [`Unknown::TimedOut`] under the default [`SlowReceivers`](crate::SlowReceivers), if no holder has read anything for 30 s. Call it again to wait longer.
    /// - [`Unknown::Closed`] if this node is closed before the outcome is known.
    /// - [`Unknown::Forgotten`] if too much has changed since the message was sent.
    pub async fn acked(&self) -> Result<Outcome, Unknown> {
        let is_default = self.sequence.policy == SlowMembers::WaitUnlessStuck;
        match stall_timeout(&self.sequence.role.name).filter(|_| is_default) {
            Some(timeout) => self.acked_within(timeout).await,
            None => self.acked_without_limit().await,
        }
    }

    async fn acked_without_limit(&self) -> Result<Outcome, Unknown> {
        let mut outcome = self.acked_in_role().await?;
        for other in self.others.iter().flat_map(|others| others.iter()) {
            outcome.add(other.acked_in_role().await?);
        }
        Ok(outcome)
    }

    /// As [`Receipt::acked`], but fails with [`Unknown::TimedOut`] after a timeout of either kind.
    pub(crate) async fn acked_within(&self, timeout: Timeout) -> Result<Outcome, Unknown> {
        let Some(shared) = self.sequence.node.upgrade() else {
            return self.acked_without_limit().await;
        };
        let Timeout::Total(duration) = timeout else {
            return self.acked_unless_stalled(&shared, timeout.duration()).await;
        };
        // Looking for a stall is what finds a stuck holder.
        let watched = async {
            loop {
                let stall = duration.clamp(Duration::from_secs(10), DEFAULT_TIMEOUT);
                match self.acked_unless_stalled(&shared, stall).await {
                    Err(Unknown::TimedOut) => {}
                    outcome => break outcome,
                }
            }
        };
        let acked = shared.timeout_at(deadline_in(duration), watched).await;
        acked.unwrap_or(Err(Unknown::TimedOut))
    }

    async fn acked_unless_stalled(
        &self,
        shared: &Shared,
        stall: Duration,
    ) -> Result<Outcome, Unknown> {
        let mut outcome = Outcome::default();
        for receipt in self.each() {
            let transfer = || receipt.flow().map(Transfer::Flow);
            let acked = receipt.acked_in_role();
            let acked = unless_stalled(shared, Some(stall), transfer, acked).await;
            outcome.add(acked.ok_or(Unknown::TimedOut)??);
        }
        Ok(outcome)
    }

    /// The flow that carries the payload, once that flow is open.
    fn flow(&self) -> Option<FlowId> {
        match &self.upload {
            Some(upload) => upload.flow(),
            None => self.sequence.flow.get().copied(),
        }
    }

    async fn acked_in_role(&self) -> Result<Outcome, Unknown> {
        if self.is_for_nobody() {
            return Ok(Outcome::default());
        }
        let mut outcome = match &self.upload {
            Some(upload) => self.acked_large(upload).await?,
            None => self.acked_whole().await?,
        };
        // A message gets its holders when it leaves the outbox, and they may all have gone while it waited there.
        let had_holders = !self.sequence.role.was_only_observed.load(Ordering::Acquire);
        outcome.refused |= had_holders && outcome.acknowledged == 0 && outcome.is_complete();
        Ok(outcome)
    }

    async fn acked_whole(&self) -> Result<Outcome, Unknown> {
        let settlement = &self.sequence.settlement;
        let k_safe = self.sequence.k_safe;
        self.sequence.request_acks(self.seq);
        let settled = match settlement.wait(self.seq).await {
            // A message that was given up is settled too, so its stability has to be checked.
            WaitOutcome::Done if k_safe > 1 => settlement.wait_stable(self.seq, k_safe).await,
            settled => settled,
        };
        match settled {
            WaitOutcome::Closed => Err(Unknown::Closed(self.sequence.closed_reason())),
            WaitOutcome::Refused => Ok(Outcome {
                refused: true,
                ..Outcome::default()
            }),
            WaitOutcome::Forgotten => Err(Unknown::Forgotten),
            WaitOutcome::Done
            | WaitOutcome::GivenUp
            | WaitOutcome::Evicted
            | WaitOutcome::Superseded => {
                let outcome = self.sequence.settlement.outcome(self.seq);
                let outcome = outcome.ok_or(Unknown::Forgotten)?;
                let acknowledged_by = outcome.acknowledgers().collect();
                Ok(Outcome {
                    acknowledged: outcome.members.all.saturating_sub(outcome.missing()),
                    acknowledged_by,
                    evicted: outcome.evicted,
                    superseded: outcome.superseded,
                    skipped: outcome.skipped,
                    ..Outcome::of_lost(&outcome.lost)
                })
            }
        }
    }

    async fn acked_large(&self, upload: &Upload) -> Result<Outcome, Unknown> {
        let outcome = upload.wait_over().await;
        let outcome = outcome.map_err(|why| {
            let reason = why.unwrap_or_else(|| self.sequence.closed_reason());
            Unknown::Closed(reason)
        })?;
        let missing = outcome.lost.len()
            + outcome.refused.len()
            + outcome.evicted.len()
            + outcome.skipped.len();
        let acknowledgers = outcome.outcomes();
        let acknowledgers = acknowledgers.filter(|&(_, how)| how == HolderOutcome::Acknowledged);
        Ok(Outcome {
            acknowledged: outcome.members.len().saturating_sub(missing),
            acknowledged_by: acknowledgers.map(|(node, _)| node).collect(),
            evicted: outcome.evicted,
            skipped: outcome.skipped,
            too_large: outcome.refused,
            ..Outcome::of_lost(&outcome.lost)
        })
    }

    /// The stream of the message's outcome at each holder: each comes once, as soon as its outcome is known.
    ///
    /// If the message went to several roles, their holders come one role after the other.
    ///
    /// While the stream exists, every acknowledgement on the channel costs this node some work; a receipt alone costs nothing.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// use rolecast::HolderOutcome;
    ///
    /// let mut inbox = first.register("news").await?;
    /// let _not_read = second.register("news").await?;
    /// let channel = first.channel("news");
    /// channel.wait_for_holders(2).await?;
    /// let receipt = channel.multicast("hello").await?;
    ///
    /// let mut outcomes = receipt.outcomes();
    /// inbox.next().await;
    /// assert_eq!(outcomes.next().await, Some((first.id(), HolderOutcome::Acknowledged)));
    /// second.shutdown_within(std::time::Duration::ZERO).await;
    /// assert_eq!(outcomes.next().await, Some((second.id(), HolderOutcome::Left)));
    /// assert_eq!(outcomes.next().await, None);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn outcomes(&self) -> Outcomes {
        Outcomes::new(self)
    }

    /// Waits for more than `known` outcomes in one role, and says whether they are complete; `None` if no more will be known.
    pub(crate) async fn wait_outcomes(self, known: usize) -> Option<KnownOutcomes> {
        if self.is_for_nobody() {
            return None;
        }
        let settlement = &self.sequence.settlement;
        let Some(upload) = &self.upload else {
            let k_safe = self.sequence.k_safe;
            self.sequence.request_acks(self.seq);
            return settlement.wait_outcomes(self.seq, k_safe, known).await;
        };
        upload.wait_outcomes(known).await
    }

    /// Waits until as many holders have received the message as the channel's [`k_safe`](crate::Channel::k_safe) asks for: it is in their memory, though their programs may not have looked at it.
    ///
    /// From then on the message survives the loss of fewer holders than that.
    /// On a channel without `k_safe` it waits for one holder other than this node, so that the message survives this node.
    /// By then every earlier message has such a holder too, or was lost.
    /// For a large payload it says only that those holders know of it.
    /// If this node dies, they may be left with a first part; [`Receipt::acked`] waits until they have all of it.
    /// Cancel safe: it only waits.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// let _not_read = (first.register("ledger").await?, second.register("ledger").await?);
    /// let ledger = first.channel("ledger").k_safe(2);
    /// ledger.wait_for_holders(2).await?;
    /// let receipt = ledger.multicast("pay 10").await?;
    /// receipt.stable().await?;
    /// println!("two nodes have it");
    /// # second.shutdown_within(std::time::Duration::ZERO).await;
    /// # first.shutdown_within(std::time::Duration::ZERO).await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`NotStable`]: too few holders received the message, or it will never be known whether enough did.
    pub async fn stable(&self) -> Result<(), NotStable> {
        for each in self.each() {
            each.stable_in_role().await?;
        }
        Ok(())
    }

    async fn stable_in_role(&self) -> Result<(), NotStable> {
        if self.is_for_nobody() {
            return Err(NotStable::TooFewHolders);
        }
        let k_safe = self.sequence.k_safe;
        self.sequence.request_acks(self.seq);
        match self.sequence.settlement.wait_stable(self.seq, k_safe).await {
            WaitOutcome::Done => Ok(()),
            WaitOutcome::Refused => Err(NotStable::TooFewHolders),
            WaitOutcome::GivenUp => Err(NotStable::GivenUp),
            WaitOutcome::Evicted => Err(NotStable::Evicted),
            WaitOutcome::Superseded => Err(NotStable::Superseded),
            WaitOutcome::Forgotten => Err(NotStable::Forgotten),
            WaitOutcome::Closed => Err(NotStable::Closed(self.sequence.closed_reason())),
        }
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt")
            .field("role", self.role())
            .field("seq", &self.seq.0)
            .finish_non_exhaustive()
    }
}

/// How a multicast ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome {
    /// How many holders have taken the message.
    pub acknowledged: usize,
    /// Those holders.
    pub acknowledged_by: Vec<NodeId>,
    /// The holders that were declared down, left or gave up the role before they acknowledged it: each may or may not have taken it.
    pub lost: Vec<NodeId>,
    /// The lost holders that were declared down, or came back with another epoch.
    pub declared_down: Vec<NodeId>,
    /// The lost holders that left.
    pub left: Vec<NodeId>,
    /// The holders that this node went on without before they acknowledged it, because they were too slow ([`SlowReceivers::Evict`](crate::SlowReceivers::Evict)): each still gets it later, or is told that it lags.
    pub evicted: Vec<NodeId>,
    /// The holders that lagged and got a later message with the same key instead ([`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast)), which they were told.
    pub superseded: Vec<NodeId>,
    /// The holders at which a subscription, an inbox or an HTTP reader was too slow for the message, refused its length, or ended without it.
    pub skipped: Vec<NodeId>,
    /// Whether the message was not sent after all, because no node held the role when its turn came, or fewer than the channel's [`k_safe`](crate::Channel::k_safe) asks for.
    pub refused: bool,
    /// The holders that refused the payload because of its length.
    pub too_large: Vec<NodeId>,
}

impl Outcome {
    /// An outcome with these lost holders.
    fn of_lost(lost: &[(NodeId, HolderOutcome)]) -> Self {
        let because = |why| {
            let lost = lost.iter().filter(move |&&(_, how)| how == why);
            lost.map(|&(node, _)| node).collect()
        };
        Outcome {
            lost: lost.iter().map(|&(node, _)| node).collect(),
            declared_down: because(HolderOutcome::DeclaredDown),
            left: because(HolderOutcome::Left),
            ..Outcome::default()
        }
    }

    /// Merges the outcome in another role into this one.
    fn add(&mut self, other: Outcome) {
        self.acknowledged += other.acknowledged;
        self.acknowledged_by.extend(other.acknowledged_by);
        self.lost.extend(other.lost);
        self.declared_down.extend(other.declared_down);
        self.left.extend(other.left);
        self.evicted.extend(other.evicted);
        self.superseded.extend(other.superseded);
        self.skipped.extend(other.skipped);
        self.refused |= other.refused;
        self.too_large.extend(other.too_large);
    }

    /// Whether every holder in the destination set has taken the message.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.lost.is_empty()
            && self.evicted.is_empty()
            && self.superseded.is_empty()
            && self.skipped.is_empty()
            && self.too_large.is_empty()
            && !self.refused
    }
}

/// The outcome of a message at one holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HolderOutcome {
    /// The holder's program has taken the message.
    Acknowledged,
    /// The holder was declared down, or came back with another epoch, before it acknowledged the message; it may or may not have taken it.
    DeclaredDown,
    /// This node itself was declared down before the holder acknowledged the message; the holder may or may not have taken it.
    SenderDeclaredDown,
    /// The holder left before it acknowledged the message; it may or may not have taken it.
    Left,
    /// The holder gave up the role, or moved out of the channel's scope, before it acknowledged the message; it may or may not have taken it.
    Unregistered,
    /// This node evicted the holder because it was too slow; the holder still gets the message later, or is told that it lags.
    Evicted,
    /// The holder got a later message with the same key instead.
    Superseded,
    /// The holder refused the payload because of its length.
    TooLarge,
    /// The message was given up, because too few holders had received it for the channel's [`k_safe`](crate::Channel::k_safe); this holder gets a gap, unless it had taken the message already.
    GivenUp,
    /// One of the holder's subscriptions, inboxes or HTTP readers was too slow for the message, refused its length, or ended without it.
    Skipped,
}

/// The stream of a message's outcome at each holder; see [`Receipt::outcomes`].
///
/// It ends when the outcomes at all holders are known, or when this node is closed.
pub struct Outcomes {
    /// The receipts of the unfinished roles, each with its followed sequence.
    receipts: VecDeque<(Receipt, Followed)>,
    /// The holders of the first of these roles that were reported.
    told: BTreeSet<NodeId>,
    known: VecDeque<(NodeId, HolderOutcome)>,
    next: Option<NextOutcomes>,
}

type NextOutcomes = Pin<Box<dyn Future<Output = Option<KnownOutcomes>> + Send>>;

/// Keeps the per-holder acknowledgements of a sequence tracked, until it is dropped.
struct Followed(Arc<Sequence>);

impl Followed {
    fn new(sequence: &Arc<Sequence>) -> Self {
        sequence.settlement.count_follower(true);
        sequence.follow_acknowledgements();
        Followed(Arc::clone(sequence))
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        self.0.settlement.count_follower(false);
    }
}

impl Outcomes {
    pub(crate) fn new(receipt: &Receipt) -> Self {
        let followed = |receipt: &Receipt| {
            let alone = Receipt {
                others: None,
                ..receipt.clone()
            };
            (alone, Followed::new(&receipt.sequence))
        };
        Outcomes {
            receipts: receipt.each().map(followed).collect(),
            told: BTreeSet::new(),
            known: VecDeque::new(),
            next: None,
        }
    }

    /// The next holder whose outcome is known, with that outcome; `None` if there are no more.
    ///
    /// Cancel safe: what one call does not return, the next one does.
    pub async fn next(&mut self) -> Option<(NodeId, HolderOutcome)> {
        std::future::poll_fn(|cx| self.poll_outcome(cx)).await
    }

    fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Option<(NodeId, HolderOutcome)>> {
        loop {
            if let Some(known) = self.known.pop_front() {
                return Poll::Ready(Some(known));
            }
            let Some((receipt, _)) = self.receipts.front() else {
                return Poll::Ready(None);
            };
            let next = self.next.get_or_insert_with(|| {
                let known = self.told.len();
                Box::pin(receipt.clone().wait_outcomes(known))
            });
            let outcomes = ready!(next.as_mut().poll(cx));
            self.next = None;
            let KnownOutcomes {
                holders,
                is_complete,
            } = outcomes.unwrap_or_else(|| KnownOutcomes::complete(Vec::new()));
            let unreported = holders
                .into_iter()
                .filter(|(node, _)| self.told.insert(*node));
            self.known.extend(unreported);
            if is_complete {
                self.receipts.pop_front();
                self.told.clear();
            }
        }
    }
}

impl Stream for Outcomes {
    type Item = (NodeId, HolderOutcome);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_outcome(cx)
    }
}

impl fmt::Debug for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcomes")
            .field("told", &self.told)
            .finish_non_exhaustive()
    }
}
