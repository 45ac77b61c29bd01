//! Bugs that can be planted in the engine on purpose, to show that the checks of the simulator find them.
//!
//! Each is one line in the code with `planted!`.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    // Sending.
    /// A sender does not deliver its own messages to itself when it holds the role.
    OwnDeliveryForgotten,
    /// A flow keeps the destination set with which it was opened.
    DestSetStale,
    /// Only the first destination set of a flow is announced in a session.
    DestSetAnnouncedOnce,
    /// A batch is accepted although the flow's window is full.
    WindowIgnored,
    /// A flow that refused a batch does not report that it has room again.
    WritableForgotten,
    /// A sequence number is skipped between two batches.
    NumberLeftOut,
    /// A member that joins later starts one message too early.
    StartOneEarly,
    /// A member that joins later misses its first message.
    StartOneLate,
    /// A flow is settled up to the acknowledgement of its fastest member.
    SettledByFastest,

    // Slow receivers.
    /// An evicted member keeps blocking the window.
    EvictedStillHoldsWindow,
    /// An evicted member is not told of its eviction.
    EvictedUntold,
    /// A slow member is evicted after half the configured time.
    EvictedTooSoon,
    /// The messages that an inbox missed while it was evicted are not reported.
    LaggedUnreported,
    /// A `KeepLast` flow waits for its slow members.
    KeepLastWaits,
    /// A member lags as soon as half of its window is full.
    LagsTooSoon,
    /// The first message of each key is kept for a lagging member instead of the last.
    FirstKept,
    /// A lagging member gets only the last run of the messages kept for it.
    KeptUnsent,
    /// The sending program is not told which messages were superseded for a lagging member.
    SupersededUntold,
    /// An inbox is not told which messages were superseded.
    SupersededUnreported,

    // Replays.
    /// The replay that a member asks for is not sent.
    ReplayUnsent,
    /// A member is replayed one message more than it asks for.
    ReplayTooLong,
    /// An inbox is not told that its first messages are replayed.
    ReplayUntold,
    /// An inbox is told that the first live message is a replayed one.
    ReplayOverLive,

    // Patterns and headers.
    /// Only one of a node's matching inboxes gets a multicast.
    SecondInboxSkipped,
    /// A batch counts as taken as soon as one of the inboxes that got it has taken it.
    TakenByFastestInbox,
    /// An inbox that joins a flow which its node already receives is not told where it begins.
    LateInboxUntold,
    /// A pattern subscriber is handed requests to all holders.
    SubscriberAsked,
    /// Messages that are replayed, or kept for a lagging member, lose their headers.
    KeptWithoutHeaders,

    // Receiving.
    /// A forwarded duplicate is delivered again.
    DuplicateDelivered,
    /// A message that arrives out of order is delivered at once.
    OrderIgnored,
    /// The receiver's watermark stays one behind the last delivered message.
    WatermarkBehind,
    /// The next expected message is treated as a duplicate.
    DuplicateTooFar,
    /// Messages are still delivered after the role was dropped.
    DroppedRoleDelivered,
    /// In an unordered flow, messages delivered ahead of a hole are not remembered.
    EarlyForgotten,
    /// In an unordered flow, the acknowledgement covers holes before the last message taken.
    AckOverHole,
    /// An inbox that starts in the middle of a flow is not told so.
    StartUnreported,

    // Messages of unknown origins.
    /// Members forward invented messages, and receivers do not check that their origin exists.
    StrangersHeard,
    /// Members forward invented messages.
    StrangersInvented,

    // Forwarding.
    /// A receiver does not forward a batch when it first gets it.
    RelayForgotten,
    /// A receiver forwards to all but one of the members.
    RelayOneShort,
    /// A full session also drops the sender's own unacknowledged batches, which no other node may have.
    OwnBatchesDropped,
    /// Acknowledgements keep waiting for batches forwarded to a peer whose link is lost.
    RelaysNotReleased,

    // Spreading by digests.
    /// A batch is not retained for members that may miss it.
    NotRetained,
    /// No digests are sent.
    DigestsSilent,
    /// Missing messages that a digest offers are not pulled.
    PullForgotten,
    /// A pull omits the first missing message.
    PullOneLate,
    /// A pull gets no answer.
    PullUnanswered,
    /// Messages sent in answer to a pull are never sent to that member again.
    PullAnsweredOnce,
    /// The stability watermark is one message too high.
    WatermarkOneHigh,
    /// The stability watermark ignores members that have reported nothing.
    WatermarkOfSome,
    /// The origin takes the position of its fastest member as the stability watermark.
    WatermarkOfFastest,
    /// Retained batches are released when their origin dies.
    RetainedGoesWithOrigin,

    // Spreading by gossip.
    /// The origin does not retain batches that it sent to only some members.
    OriginKeepsNothing,
    /// The origin sends no digests to the members that it did not send to.
    OriginSilent,

    // Causal order.
    /// Batches do not name their dependencies.
    DependenciesForgotten,
    /// A receiver does not wait for a batch's dependencies.
    DependenciesIgnored,

    // k-safety.
    /// A message counts as safe when one member fewer than required holds it.
    SafeOneShort,
    /// In a small role, members deliver a safe message before enough of them know that it is safe.
    SafetyUnknown,
    /// A node's claim from another incarnation counts for the incarnation in the destination set.
    HolderOfAnotherIncarnation,
    /// A message that cannot become safe at the moment is given up at once.
    HopelessAtOnce,

    // Missing messages.
    /// Missing messages of a dead origin are given up at once, although another member may have them.
    GivenUpTooSoon,
    /// Missing messages are given up while the link to a suspected member may be stalled.
    SuspectNotAwaited,
    /// Messages that are given up are not reported as a gap.
    GapUnreported,
    /// A gap reaches one message too far.
    GapTooLong,
    /// A gap is reported without the messages being given up.
    GapNotKept,

    // Large payloads.
    /// The reader of a large payload is told that it is complete although its sender died in the middle.
    LargeCutIsComplete,
    /// The reader of a large payload is not told that its sender died in the middle.
    LargeCutUnreported,
    /// The chunks of a large payload wait for an announcement that was given up.
    LargeOrphanKept,
    /// A large payload is accepted regardless of its length.
    LargeUnlimited,
    /// A large payload is over for its sender as soon as its end is sent.
    LargeOverEarly,
    /// A large payload waits for its slow readers regardless of its channel's policy.
    LargeNeverEvicts,
    /// A slow reader of a large payload is not told that it was evicted.
    LargeLagUntold,

    // Acknowledgements.
    /// Messages are acknowledged before the program has taken them.
    AckBeforeTaken,
    /// A member's acknowledgement counts for one message more.
    AckOneFar,
    /// Acknowledgements are not repeated when a link comes back.
    AckNotRepeated,

    // Sessions and links.
    /// A link that comes back starts with new frames instead of resending the missed ones.
    ResendForgotten,
    /// A session skips frames that the peer already has, without telling the peer.
    JumpUntold,
    /// A session switches to another link or route without a `Resume`.
    SwitchNotResumed,
    /// A relaying node also delivers the frames that it relays.
    RelayDelivers,
    /// A link that comes back while its peer is reached over a route is never used again.
    LinkNeverTakenBack,
    /// A route may visit a node twice.
    RouteWithLoop,
    /// A route that a node opens after a restart is mistaken for an earlier one.
    RouteTakenForOld,
    /// An idle-closed link is not reopened when there is something to send.
    IdleLinkNotWoken,
    /// A link between two attached processes is never closed.
    IndirectLinkKept,
    /// An idle-closed link counts as dead.
    IdleLinkTakenForDeath,
    /// A session resumes one frame too late.
    ResumeOneLate,
    /// A session counts one frame too many as acknowledged.
    SessionAckOneFar,
    /// The session with an incarnation that has ended stays in use.
    DeadSessionKept,
    /// A link does not resume sending when the transport has room again.
    PumpForgotten,
    /// A link that was lost is not dialled again.
    RedialForgotten,

    // Membership and roles.
    /// A member that is declared down keeps its roles.
    DownHoldsRoles,
    /// A member still counts as a holder of a role that it dropped.
    DroppedRoleKept,
    /// A member's move to another place does not update the scoped roles.
    MoveUnnoticed,
    /// A member that moves to a place gets a replay of the messages sent there, if it asked for one when it registered.
    MoveReplays,
    /// Inboxes are not told that the node was declared down.
    RenewalUnreported,
    /// Flows continue in an incarnation of the node that has ended.
    RenewalKeepsFlows,
    /// A member learns of its undelivered ranges only with the sender's next message, if there is one.
    UndeliveredUnannounced,

    // Calls.
    /// A call goes into the inbox of any role that the node holds.
    CallMisrouted,
    /// The outcome of a call is reported twice.
    AnsweredTwice,
    /// The answer to a cancelled call is still reported.
    CancelIgnored,
    /// A call whose deadline has passed does not end.
    DeadlineSilent,
    /// A call that may have been taken is given to another holder.
    UnknownRetried,
    /// A call that was handed to a link is reported as not sent.
    WithdrawnTooLate,
    /// A request can be answered more than once.
    RequestStaysOpen,
    /// An inbox accepts calls regardless of its size limit.
    InboxUnbounded,
    /// More calls are accepted than may be pending.
    CallsUnbounded,
    /// A node that stopped and restarted is still passed over for calls.
    StoppingOutlivesRestart,
    /// A draining node reports that it has drained while messages are in flight.
    DrainedEarly,
}
