//! Bugs that can be planted in the engine on purpose, to show that the checks of the simulator find them.
//!
//! Each is an `if planted!(..)` statement of its own.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A flow keeps the destination set with which it was opened.
    DestSetStale,
    /// A batch is accepted although the flow's window is full.
    WindowIgnored,
    /// A member that joins later misses its first message.
    StartOneLate,
    /// An evicted member is not told of its eviction.
    EvictedUntold,
    /// A slow member is evicted after half the configured time.
    EvictedTooSoon,
    /// A lagging member gets only the last run of the messages kept for it.
    KeptUnsent,
    /// A flow is closed although some member has not taken all of it.
    ClosedEarly,
    /// Receivers are not told which flows are closed.
    ClosedUntold,
    /// A message overtakes the changes of its sender's roles.
    ChangesUnsent,
    /// Only one of a node's matching inboxes gets a multicast.
    SecondInboxSkipped,
    /// A message that arrives out of order is delivered at once.
    OrderIgnored,
    /// The receiver's watermark stays one behind the last delivered message.
    WatermarkBehind,
    /// Messages are still delivered after the role was dropped.
    DroppedRoleDelivered,
    /// A receiver does not forward a batch when it first gets it.
    RelayForgotten,
    /// Members do not retain a late joiner's first message for it.
    FirstMessageUnretained,
    /// Batches do not name their dependencies.
    DependenciesForgotten,
    /// A message counts as safe when one member fewer than required holds it.
    SafeOneShort,
    /// A gap reaches one message too far.
    GapTooLong,
    /// The reader of a large payload is not told that its sender died in the middle.
    LargeCutUnreported,
    /// Messages are acknowledged before the program has taken them.
    AckBeforeTaken,
    /// A link between two attached processes is never closed.
    IndirectLinkKept,
    /// A batch crosses a link once for each process behind it.
    ContentNotShared,
    /// A packed frame repeats the latest content, whichever was meant.
    WrongContentRepeated,
    /// A link that was lost is not dialled again.
    RedialForgotten,
    /// A member that is declared down keeps its roles.
    DownHoldsRoles,
    /// The outcome of a call is reported twice.
    AnsweredTwice,
    /// A call whose deadline has passed does not end.
    DeadlineSilent,
    /// A node that stopped and restarted is still passed over for calls.
    StoppingOutlivesRestart,
    /// A draining node reports that it has drained while messages are in flight.
    DrainedEarly,
}
