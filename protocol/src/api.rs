//! The types that the engine and its drivers exchange: inputs, outputs, deliveries and events.

pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod filter_index;
pub(crate) mod headers;
pub(crate) mod mode;
pub mod snapshot;
pub(crate) mod transfer;

use std::net::SocketAddr;
use std::num::NonZeroU32;

use bytes::Bytes;
use rolecast_membership::{Epoch, Event as MembershipEvent, NodeId, RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::api::headers::Headers;
use crate::wire::FlowKey;
use crate::wire::batch::Batch;

/// The driver's identifier for one connection; never reused within one engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// One of a link's reliable streams: control never waits behind data, nor data behind bulk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StreamKind {
    /// Small, urgent frames.
    Control,
    /// Frames that carry payload, and frames that must stay in order with them.
    Data,
    /// The chunks of large payloads.
    Bulk,
}

impl StreamKind {
    /// All streams, most urgent first.
    pub const ALL: [StreamKind; 3] = [StreamKind::Control, StreamKind::Data, StreamKind::Bulk];
}

/// An external event that the driver reports to the engine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A link to a peer is open: frames of all streams and datagrams may be sent.
    /// A second `LinkUp` for the same peer replaces the first link.
    LinkUp {
        /// The link's identifier.
        link: LinkId,
        /// The node whose key the other end proved to hold.
        peer: NodeId,
        /// The observed address of the other end.
        addr: SocketAddr,
    },
    /// A link is closed, and the frames in flight on it are lost.
    LinkDown {
        /// The link.
        link: LinkId,
    },
    /// A dial that the engine asked for failed.
    DialFailed {
        /// The address that was dialled.
        addr: SocketAddr,
    },
    /// A datagram arrived.
    Datagram {
        /// The link on which it arrived.
        link: LinkId,
        /// The datagram's content.
        bytes: Bytes,
    },
    /// A whole frame arrived.
    Frame {
        /// The link on which it arrived.
        link: LinkId,
        /// The stream on which it arrived.
        stream_kind: StreamKind,
        /// The frame's content, in a buffer of its own, because the engine may keep it for a long time.
        bytes: Bytes,
    },
    /// The transport has accepted bytes that the engine handed to it for the data or bulk stream.
    Written {
        /// The link.
        link: LinkId,
        /// The stream.
        stream_kind: StreamKind,
        /// The number of bytes accepted since the last `Written`.
        bytes: usize,
    },
    /// The program has taken the content of a delivery.
    Consumed {
        /// The delivery's ticket.
        ticket: Ticket,
    },
    /// A deadline may have passed.
    Timeout,
}

/// An action that the engine asks the driver to perform.
#[derive(Clone, Debug)]
pub enum Output {
    /// Open a link.
    Dial {
        /// The address to dial.
        addr: SocketAddr,
        /// The node expected there, if it is known.
        peer: Option<NodeId>,
    },
    /// Try briefly to open a link to this address, even if a link to it seems to be up. A failure is not reported.
    Knock {
        /// The address of a seed that does not answer.
        addr: SocketAddr,
    },
    /// Close a link.
    Close {
        /// The link to close.
        link: LinkId,
        /// The reason.
        reason: CloseReason,
    },
    /// Send a datagram, unreliably.
    Datagram {
        /// The link to send it on.
        link: LinkId,
        /// The datagram's content: at most 1,100 bytes.
        bytes: Bytes,
    },
    /// Send one frame, whose bytes are `head` followed by `body`.
    Frame {
        /// The link to send it on.
        link: LinkId,
        /// The stream to send it on.
        stream_kind: StreamKind,
        /// The frame's first part.
        head: Bytes,
        /// The frame's second part.
        body: Bytes,
    },
    /// Put a delivery into an inbox.
    Deliver {
        /// The inbox.
        inbox: InboxId,
        /// The delivery.
        delivery: Delivery,
    },
    /// Put a delivery into the inbox of a pattern.
    DeliverMatch {
        /// The inbox.
        inbox: InboxId,
        /// The role that the delivery concerns, without a scope.
        role: RoleName,
        /// The delivery.
        delivery: Box<Delivery>,
    },
    /// Report an event to the program or the log.
    Event(Event),
}

/// Why a link is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// Neither end needs the link at the moment.
    Idle,
    /// The peer sent something that the protocol does not allow.
    Violation(&'static str),
    /// The peer's session waits for frames that this node has discarded, and repeats them only over another link.
    Stalled,
}

/// How a node reaches another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Over this link.
    Direct(LinkId),
    /// Over a route whose first hop is this member.
    Over(NodeId),
    /// Over this daemon, because this node or the peer is attached to it.
    Daemon(NodeId),
    /// Over an idle-closed link, which reopens when there is something to send.
    IdleClosed,
    /// The node cannot be reached at the moment.
    Unreachable,
}

/// The driver's identifier for one registration of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InboxId(pub u64);

/// Where the deliveries for a subscription go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscribed {
    /// Its own inbox, for multicasts and requests to all.
    pub inbox: InboxId,
    /// The inbox for the calls to its role, which all subscriptions of that role share. It ends with the last of them.
    pub calls: InboxId,
}

/// The last message that a subscription has taken from a batch whose ticket it has not handed back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastTaken {
    /// The sender.
    pub origin: Origin,
    /// The sender's flow.
    pub flow: FlowId,
    /// The message.
    pub seq: Seq,
}

/// A sender's numbered sequence of multicasts to one role.
///
/// A sender that uses thousands of roles ends the flows that it has not used for longest; the next multicast to such a role begins another flow.
/// It uses an id again after 2³¹ other flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FlowId(pub u32);

impl FlowId {
    /// The first flow id used for large payloads.
    pub(crate) const LARGE_FIRST: FlowId = FlowId(1 << 31);

    /// The flow id of the large payload with this number; `None` if the number is out of range.
    pub(crate) fn large(number: u32) -> Option<Self> {
        let last = u32::MAX - FlowId::LARGE_FIRST.0;
        (number <= last).then(|| FlowId(FlowId::LARGE_FIRST.0 + number))
    }

    /// Whether this flow carries the chunks of one large payload.
    #[must_use]
    pub fn is_large(self) -> bool {
        self >= FlowId::LARGE_FIRST
    }
}

/// The sequence number of a multicast within its flow; numbers start at 1 and have no holes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

/// Identifies a pending anycast, unicast or request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies a delivery; the driver hands it back in [`Input::Consumed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub(crate) kind: TicketKind,
}

/// What a ticket stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TicketKind {
    /// The multicasts up to `upto` of another node's flow.
    Flow {
        key: FlowKey,
        upto: u64,
        bytes: usize,
    },
    /// The multicasts up to `upto` of one of this node's flows.
    Own { flow: FlowId, upto: u64 },
    /// One inbox's part of a flow's delivery, on a node whose inboxes may share flows.
    Part {
        key: FlowKey,
        number: u64,
        inbox: InboxId,
    },
    /// A delivery that occupies `bytes` of the buffer of an inbox that its flow does not wait for.
    Buffered { inbox: InboxId, bytes: usize },
    /// A call that occupies `bytes` of its inbox.
    Call {
        inbox: InboxId,
        bytes: usize,
        from: ReplyTo,
        /// Whether it is a one-way message whose sender waits until a subscription has taken it.
        is_unconfirmed: bool,
    },
}

/// The sender of a message: a node and its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The node.
    pub node: NodeId,
    /// The number of its incarnation.
    pub epoch: Epoch,
}

/// Where a reply goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    /// The caller.
    pub origin: Origin,
    /// The caller's identifier for the call.
    pub call: CallId,
}

/// The content of a call or of a reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    /// The payload itself.
    pub bytes: Bytes,
    /// Its headers.
    pub headers: Headers,
}

impl From<Bytes> for Payload {
    #[inline]
    fn from(bytes: Bytes) -> Self {
        let headers = Headers::new();
        Payload { bytes, headers }
    }
}

/// An item for an inbox.
#[derive(Clone, Debug)]
pub enum Delivery {
    /// Multicasts of one origin, in order: messages `first`, `first + 1`, ... of its flow.
    Messages {
        /// The sender.
        origin: Origin,
        /// The sender's flow.
        flow: FlowId,
        /// The sequence number of the first message.
        first: Seq,
        /// The messages.
        batch: Batch,
        /// Whether the flow has causal order, so that the role's other causal messages must not overtake these.
        is_causal: bool,
        /// To be handed back when the program has taken all of the messages.
        ticket: Ticket,
    },
    /// One anycast, unicast or request.
    Call {
        /// The caller, to which a reply goes.
        from: ReplyTo,
        /// Whether the sender awaits a reply.
        wants_reply: bool,
        /// The payload.
        payload: Bytes,
        /// The headers.
        headers: Headers,
        /// When the sender stops waiting, if it says so.
        deadline: Option<Time>,
        /// The hash of its sticky key, if it has one.
        sticky_key: Option<NonZeroU32>,
        /// Whether it is a one-way message whose sender has excluded other holders, by naming a node or a place.
        is_narrowed: bool,
        /// To be handed back when the program has taken the call.
        ticket: Ticket,
    },
    /// The announcement of a large payload, at its position among the origin's multicasts.
    /// The chunks are delivered separately and may come first.
    Large {
        /// The sender.
        origin: Origin,
        /// The flow that announced the payload.
        flow: FlowId,
        /// The announcement's sequence number in that flow.
        seq: Seq,
        /// The payload's own flow.
        large: FlowId,
        /// The payload's length in bytes, if the origin knows it.
        length: Option<u64>,
        /// The message's headers.
        headers: Headers,
        /// Whether the flow has causal order, so that the role's other causal messages must not overtake this one.
        is_causal: bool,
        /// To be handed back when the program has taken the announcement.
        ticket: Ticket,
    },
    /// The next chunk of a large payload.
    Chunk {
        /// The sender.
        origin: Origin,
        /// The payload's own flow.
        flow: FlowId,
        /// The chunk.
        chunk: Bytes,
        /// To be handed back when the program has taken the chunk.
        ticket: Ticket,
    },
    /// The end of a large payload, after its last chunk.
    LargeEnd {
        /// The sender.
        origin: Origin,
        /// The payload's own flow.
        flow: FlowId,
        /// How the payload ended.
        end: LargeEnd,
    },
    /// The announcement of a large payload is lost, so its chunks have no reader.
    /// They count as taken when their tickets are handed back.
    /// A [`Delivery::Gap`] for the announcement comes before or after this, unless the sender died before this node learned of the announcement.
    Unannounced {
        /// The sender.
        origin: Origin,
        /// The payload's own flow.
        large: FlowId,
    },
    /// Messages that were addressed to this inbox and will never arrive.
    Gap(Gap),
    /// The message at which this inbox starts in a flow; earlier ones were sent before it joined.
    Started(Started),
    /// Messages that this inbox does not get because its program was too slow.
    /// It precedes [`Delivery::Started`] if the flow continues.
    Lagged(Lagged),
}

/// How a large payload ended at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargeEnd {
    /// The whole payload was delivered.
    Complete,
    /// Only a prefix was delivered: the sender aborted or died, or this node was declared down.
    CutShort,
    /// The payload is longer than `Limits::large_bytes_max`.
    TooLarge,
    /// Only a prefix was delivered: the program read too slowly, and the sender evicted this node.
    Lagged,
}

/// Messages that were sent to the role of an inbox and will never arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Gap {
    /// Messages `first..=last` of this flow are lost to this inbox.
    Range {
        /// The sender.
        origin: Origin,
        /// The sender's flow.
        flow: FlowId,
        /// The first lost message.
        first: Seq,
        /// The last lost message.
        last: Seq,
    },
    /// This node was declared down while it was alive: the messages in flight to its previous incarnation are lost.
    DeclaredDown {
        /// The epoch that ended.
        epoch: Epoch,
    },
    /// A sender has sent to the role while it could not reach this node, as during a partition. The numbers of those messages are unknown.
    PassedOver {
        /// The sender.
        origin: Origin,
    },
    /// A sender went on without this node, which did not read. It cannot list the messages, because they are in too many roles or it has ended.
    Evicted {
        /// The sender.
        origin: Origin,
    },
}

/// The destination of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Any one holder of the role, chosen by the given policy.
    Any(RoleName, Pick),
    /// The given node, if it holds the role.
    Node(NodeId, RoleName),
    /// Any one holder of a role, preferring the holders of a scoped role as long as there is one.
    Near {
        /// The role.
        role: RoleName,
        /// `role`, scoped to the preferred place.
        first: RoleName,
        /// How a holder is chosen.
        pick: Pick,
    },
}

/// How one holder is chosen among many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pick {
    /// Each holder in turn.
    #[default]
    RoundRobin,
    /// The holder with the fewest pending requests from this node; ties are broken round-robin.
    /// Requests that timed out recently count as pending, so a holder that hangs is avoided for a while.
    LeastOutstanding,
    /// Always the same holder for the same key, as long as it holds the role (rendezvous hashing).
    Sticky(Bytes),
}

/// What a holder is asked to do with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Accept it: the call ends when the holder has put it into its inbox.
    OneWay,
    /// Answer it: the call ends with the reply.
    Request,
}

/// What a driver may add to a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    /// Its number, which must differ from those of all pending calls, and be far above the engine's own numbers, which count from one.
    /// A call that ended without an answer may be repeated with the same number, by which holders recognise it.
    pub number: Option<CallId>,
    /// Whether it and its answer overtake queued data and earlier calls, if they are [short](crate::EXPRESS_PAYLOAD_MAX).
    pub is_urgent: bool,
    /// Whether a request may also be sent to another holder while the first one is silent.
    pub is_idempotent: bool,
    /// Set if this node passes on a message that it has received, and so is not to get it again.
    pub forwarded: Option<Forwarded>,
    /// How its deadline moves while its transfer advances.
    pub renewal: transfer::Renewal,
}

/// What a forwarded message keeps of its first call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    /// The hash of its sticky key, by which the next holder chooses a subscription.
    pub sticky_key: Option<NonZeroU32>,
}

/// How a call ended at one holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The message is in the holder's inbox (one-way calls).
    Taken,
    /// The holder replied.
    Reply(Bytes),
    /// The holder refused the message.
    /// It did not act on it, unless its program took it and gave no reply ([`Refusal::Dropped`]).
    Refused(Refusal),
    /// The message was never handed to a link: trying again is safe.
    NotSent,
    /// The message may have arrived, and no answer will come: the holder is down or left.
    Unknown,
    /// The deadline passed; the message may have arrived.
    TimedOut,
}

/// Why a holder refused a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The node does not hold the role.
    NotHolder,
    /// The holder's inbox is full.
    Busy,
    /// The holder's program dropped the request without a reply.
    Dropped,
}

/// A notification for the program or the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The mesh changed.
    Membership(Box<MembershipEvent>),
    /// The holders of a role, or the subscribers of a pattern, changed, as seen by this node.
    Holders(RoleName),
    /// A node has sent messages without this inbox, which no range of lost messages accounts for.
    PassedOver {
        /// The inbox.
        inbox: InboxId,
        /// The sender.
        origin: Origin,
        /// Whether the inbox was too slow, as in [`Gap::Evicted`]. Otherwise it was out of reach, as in [`Gap::PassedOver`].
        is_evicted: bool,
    },
    /// An inbox holds up its neighbours for longer than its flow allows, so it skips what does not fit until it has caught up.
    Stalled(InboxId),
    /// A sender asks whether this node's programs read: call [`Engine::review_readers`](crate::Engine::review_readers).
    ReadersAwaited,
    /// A call ended, or one holder's part of a request to all did.
    Answered {
        /// The call.
        call: CallId,
        /// The holder.
        node: Option<NodeId>,
        /// The outcome.
        answer: Answer,
        /// The headers of a reply.
        headers: Headers,
        /// Whether this is the last answer to the call.
        last: bool,
    },
    /// A flow that refused a batch for lack of room accepts batches again.
    Writable(FlowId),
    /// These flows have ended, in ascending order. A later multicast to one of their roles needs another flow.
    /// A flow that was refused may have room, also if the list is empty.
    FlowsClosed(Vec<FlowId>),
    /// The members that are alive and reachable have this version of this node's record; see [`Engine::announce`](crate::Engine::announce).
    Announced(u64),
    /// The barrier that [`Engine::begin_barrier`](crate::Engine::begin_barrier) began last has ended.
    BarrierEnded {
        /// False if a member has failed, or has not answered in time.
        is_complete: bool,
    },
    /// Every member of the destination set has taken all messages up to `upto`, or was named in [`Event::Lost`], [`Event::Evicted`] or [`Event::Superseded`].
    Settled {
        /// The flow.
        flow: FlowId,
        /// The last message.
        upto: Seq,
    },
    /// Every member has taken all messages up to `upto`, except for stuck ones, which were named in [`Event::Skipped`] and still get them.
    Overtaken {
        /// The flow.
        flow: FlowId,
        /// The last message. In a large payload, that is its end.
        upto: Seq,
    },
    /// All messages up to `upto`, except those given up, are held by as many members as the flow's mode requires.
    /// The members do not depend on this node to learn that.
    /// With a `k_safe` of one, any member other than the sender suffices.
    Stable {
        /// The flow.
        flow: FlowId,
        /// The last message.
        upto: Seq,
    },
    /// These messages are given up, because fewer than `k_safe` members hold them or are alive to receive them.
    /// No member that has not delivered them yet will do so.
    Unstable {
        /// The flow.
        flow: FlowId,
        /// The first message.
        first: Seq,
        /// The last message.
        upto: Seq,
    },
    /// A member left the destination set without acknowledging these messages: it was declared down, left the mesh, or dropped the role.
    /// The messages sent before that may have reached it.
    Lost {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The last message that the member acknowledged.
        after: Seq,
        /// The last message sent to the member.
        upto: Seq,
    },
    /// A member was evicted because it kept the window full for too long, and has not acknowledged these messages.
    /// It may still take them, or is told that it lagged.
    Evicted {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The last message that the member acknowledged.
        after: Seq,
        /// The last message sent to the member.
        upto: Seq,
    },
    /// A member keeps the window full: the flow continues without it, and keeps the last message of each key for it.
    Lags {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The last message that the member acknowledged.
        after: Seq,
        /// The last message sent to the member.
        upto: Seq,
    },
    /// A lagging member does not get these messages, because later ones have the same keys.
    Superseded {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The first message.
        first: Seq,
        /// The last message.
        last: Seq,
    },
    /// One of the programs behind a member has not got these messages, and their receipts do not wait for it.
    Skipped {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The first message.
        first: Seq,
        /// The last message.
        last: Seq,
    },
    /// An evicted or lagging member has taken what it had, and gets the flow's messages again.
    Readmitted {
        /// The flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
        /// The first message addressed to the member after its readmission.
        start: Seq,
    },
    /// A member refused a large payload, or the rest of it, because it exceeds the member's limit.
    LargeRefused {
        /// The payload's own flow.
        flow: FlowId,
        /// The member.
        node: NodeId,
    },
    /// A peer has stopped acknowledging frames. Until it does so again, flows run ahead of it and calls avoid it.
    Silent(NodeId),
    /// A large payload that a silent member lacks does not count towards [`LARGE_OPEN_MAX`](crate::LARGE_OPEN_MAX) any more.
    LargeSetAside {
        /// The payload's own flow.
        flow: FlowId,
    },
    /// Every member has taken the whole large payload, or was named in [`Event::Lost`] or [`Event::LargeRefused`].
    /// The payload's flow is over and accepts no more chunks.
    LargeOver {
        /// The payload's own flow.
        flow: FlowId,
    },
    /// The answer to this request is not awaited any more.
    /// The caller gave up, left, was declared down or started another incarnation, or this node started another incarnation.
    ///
    /// A request to all is reported once for each inbox that has yet to answer it.
    Cancelled(ReplyTo),
    /// A call of this node has a later deadline, because its transfer advances.
    Prolonged {
        /// The call.
        call: CallId,
        /// Its deadline from here on.
        deadline: Time,
    },
    /// There may be room again for replies to the given node, after one failed with `ReplyError::Full`.
    Answerable(NodeId),
    /// Everything sent so far has been acknowledged or given up.
    Drained,
    /// A peer has a lower payload limit than this node, although all nodes of a mesh should have the same.
    /// Every payload above the peer's limit closes the link to it.
    SmallPayloads {
        /// The peer.
        peer: NodeId,
        /// The longest payload that the peer accepts in one piece, in bytes.
        bytes_max: u64,
    },
    /// A peer broke the protocol; its link is being closed.
    Violation {
        /// The peer.
        peer: NodeId,
        /// A description of the violation.
        what: &'static str,
    },
    /// A restricted peer has tried to use a role without the right to it, and was refused.
    Forbidden {
        /// The peer.
        peer: NodeId,
        /// The right that it lacks.
        right: rolecast_membership::Right,
        /// The role.
        role: RoleName,
    },
}

/// The message at which an inbox starts or resumes in a flow; the messages just before `first` were not addressed to it.
///
/// This is reported if the flow began before the inbox did, or if the sender had declared this node down for a while and came back with a new epoch.
/// In the second case the inbox has had messages of the flow before, and [`Gap::Range`] names the messages that were addressed to it and did not arrive.
///
/// An inbox that asked for a replay first gets the earlier messages that the sender keeps, and then all later ones.
///
/// Nothing is reported if the inbox gets the flow from its first message on, or if it continues without a hole after the sender came back with a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Started {
    /// The sender.
    pub origin: Origin,
    /// The sender's flow.
    pub flow: FlowId,
    /// The first message addressed to the inbox.
    pub first: Seq,
    /// How many messages from `first` on are replayed, that is, were sent before the inbox began.
    /// This is fewer than the inbox asked for if the sender keeps fewer.
    pub replayed: u64,
}

/// Messages that an inbox does not get because its program was too slow and the sender continued without it.
///
/// The messages that the inbox had already received come before this item.
/// After an eviction, [`Started`] follows, with the first message that is addressed to the inbox again.
/// Superseded messages are replaced by later ones with the same keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lagged {
    /// The sender.
    pub origin: Origin,
    /// The sender's flow.
    pub flow: FlowId,
    /// The first skipped message.
    pub first: Seq,
    /// The last skipped message.
    pub last: Seq,
    /// Why the messages were skipped.
    pub reason: LagReason,
}

/// Why messages were skipped for a slow inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LagReason {
    /// The sender evicted the inbox and continued without it.
    Evicted,
    /// The sender kept only the last message of each key for the inbox, and later messages had the same keys.
    /// This is also the reason if there were more keys than the sender keeps, and these messages were the oldest.
    Superseded,
}

/// A batch that the engine has accepted for sending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The sequence number of its first message.
    pub first: Seq,
    /// The sequence number of its last message.
    pub last: Seq,
    /// How many members its destination set has.
    pub members: usize,
}
