//! The broken promise, in one sentence.

mod told;

use std::time::Duration;

use rolecast_membership::{Epoch, RoleName, Time};
use rolecast_protocol::{Answer, CallId, FlowId, Gap, Headers, Lagged, Seq, Started};

use crate::scenario::plan::Slot;

/// A promise that was broken, where and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// When it was seen.
    pub at: Time,
    /// At which node.
    pub node: Name,
    /// What was broken.
    pub broken: Broken,
}

/// What can be broken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// The engines' state breaks a rule on which a promise rests, whether or not a program has noticed.
    #[error("state: it does not hold that {rule}{details}")]
    EngineState {
        /// The rule.
        rule: &'static str,
        /// The peer and the message that it concerns, after a colon; may be empty.
        details: String,
    },
    /// A delivery from an unknown origin.
    #[error("no creation: a message of {what} was delivered, which no node sent")]
    FromNowhere {
        /// What the delivery said of itself.
        what: String,
    },
    /// A message that was never sent.
    #[error("no creation: {message} was delivered, but only {sent} were sent")]
    NeverSent {
        /// The message concerned.
        message: MessageName,
        /// How many there are.
        sent: u64,
    },
    /// A message with other bytes than were sent.
    #[error("no creation: {message} was delivered with other bytes than were sent")]
    Altered {
        /// The message concerned.
        message: MessageName,
    },
    /// A message with other headers than were sent.
    #[error("headers: {what} was sent with {sent:?} and delivered with {got:?}")]
    HeadersAltered {
        /// Which message, call or reply.
        what: String,
        /// The headers that were sent.
        sent: Headers,
        /// Those that were delivered.
        got: Headers,
    },
    /// One of a node's inboxes that got more or less than its part of what the node received.
    #[error("every matching inbox: the inbox of {inbox:?} {what}")]
    Inbox {
        /// Its role or pattern.
        inbox: RoleName,
        /// What it got or missed.
        what: String,
    },
    /// A message delivered again.
    #[error("no duplication: {message} was delivered to the same inbox again")]
    Duplicated {
        /// The message concerned.
        message: MessageName,
    },
    /// A message delivered although a `Gap` had said that it would never come.
    #[error("once or Gap: {message} was delivered after a Gap had said that it is lost")]
    DeliveredAfterGap {
        /// The message concerned.
        message: MessageName,
    },
    /// A message delivered before an earlier one.
    #[error(
        "order: {message} was delivered before message {missing}, which was due to the same inbox"
    )]
    OutOfOrder {
        /// The message concerned.
        message: MessageName,
        /// The position of the earlier one.
        missing: u64,
    },
    /// A message delivered before one on which it depends.
    #[error("causal order: {message} was delivered before {missing}, which its sender had before")]
    Causality {
        /// The message concerned.
        message: MessageName,
        /// Which one its sender had been given before.
        missing: MessageName,
    },
    /// A message in an inbox to which it was not addressed.
    #[error(
        "routing: {message} was delivered to an inbox of {role:?} that is not in its destination set"
    )]
    Misrouted {
        /// The message concerned.
        message: MessageName,
        /// The inbox's role.
        role: RoleName,
    },
    /// A destination that never held the role.
    #[error(
        "routing: a message to {role:?} names {holder} as a holder, which never held that role"
    )]
    NeverHeld {
        /// The role.
        role: RoleName,
        /// Who is named.
        holder: String,
    },
    /// The number of members that the engine stamped is not that of the holders in its view.
    #[error(
        "destination set: {members} members were stamped while the sender saw {holders} holders of {role:?}"
    )]
    WrongMembers {
        /// The role.
        role: RoleName,
        /// How many were stamped.
        members: usize,
        /// How many were seen.
        holders: usize,
    },
    /// Positions with a hole, or used twice.
    #[error(
        "numbering: a batch of {count} messages got the positions {first} to {last} after {before}"
    )]
    Misnumbered {
        /// How many messages the batch has.
        count: u64,
        /// The first position.
        first: u64,
        /// The last position.
        last: u64,
        /// The last position given before.
        before: u64,
    },
    /// Something put into an inbox that is closed.
    #[error("inboxes: {what} was put into an inbox of {role:?} after that was dropped")]
    AfterDrop {
        /// What.
        what: String,
        /// The inbox's role.
        role: RoleName,
    },
    /// Something put into an inbox that never was.
    #[error("inboxes: {what} was put into an inbox that does not exist")]
    NoInbox {
        /// What.
        what: String,
    },
    /// A message delivered by one that stays up, and not by another.
    #[error(
        "agreement: {message} was delivered by {deliverer}, but {how} here, although both stayed up"
    )]
    Agreement {
        /// The message concerned.
        message: MessageName,
        /// Who delivered it.
        deliverer: Name,
        /// What happened instead.
        how: Instead,
    },
    /// A k-safe message that some member delivered and a surviving member did not, although fewer than k members are gone.
    #[error(
        "uniform agreement: {message}, which was to be held by {k} members, was delivered by {deliverer}, but {how} here, although fewer than {k} are gone"
    )]
    Uniformity {
        /// The message concerned.
        message: MessageName,
        /// Who delivered it.
        deliverer: Name,
        /// What happened instead.
        how: Instead,
        /// How many were to hold it.
        k: u8,
    },
    /// A message of which the sender was told that enough members hold it.
    #[error(
        "stability: {message} was {how} here, although its sender was told that enough members hold it, and fewer are gone"
    )]
    Stability {
        /// The message concerned.
        message: MessageName,
        /// What happened instead.
        how: Instead,
    },
    /// A k-safe message that was delivered, or reported as stable, before it had arrived at k members.
    #[error("stability: {message} was to be held by {k} members before, and had come to {held}")]
    HeldByTooFew {
        /// The message concerned.
        message: MessageName,
        /// To how many it had come.
        held: usize,
        /// How many were to hold it.
        k: u8,
    },
    /// A message that one member got, or was told is lost, and of which another one heard nothing.
    #[error(
        "once or Gap: {message} was neither delivered here nor named in a Gap, although {told} got it or was told that it is lost, and both stayed up"
    )]
    Untold {
        /// The message concerned.
        message: MessageName,
        /// Who knows of it.
        told: Name,
    },
    /// A message of a sender that stays up, not delivered.
    #[error("validity: {message} was {how} here, although its sender stayed up")]
    Validity {
        /// The message concerned.
        message: MessageName,
        /// What happened instead.
        how: Instead,
    },
    /// A message of a sender that left after it was told that all was delivered.
    #[error(
        "drain: {message} was {how} here, although its sender left only after it was told that everything was acknowledged"
    )]
    LostInLeaving {
        /// The message concerned.
        message: MessageName,
        /// What happened instead.
        how: Instead,
    },
    /// A `Gap` without a reason.
    #[error(
        "gaps: {gap:?} was put into an inbox of {role:?} although no node involved was ever declared down"
    )]
    GapUnjustified {
        /// The gap that was reported.
        gap: Gap,
        /// The inbox's role.
        role: RoleName,
    },
    /// A `Gap` about what was delivered, or was never due.
    #[error("gaps: {gap:?} names messages that were delivered, were never due or were never sent")]
    GapWrong {
        /// The gap that was reported.
        gap: Gap,
    },
    /// A sender that should evict slow members, and waited for one too long.
    #[error(
        "slow receivers: flow {flow} goes on without the members that keep its window full after {patience:?}, and had no room for {waited:?}"
    )]
    HeldUp {
        /// Its flow.
        flow: u32,
        /// How long its window may stay full.
        patience: Duration,
        /// How long it was.
        waited: Duration,
    },
    /// A member that should not have been evicted, or readmitted.
    #[error("slow receivers: {node} was evicted from flow {flow}, but {what}")]
    EvictedWrongly {
        /// The node concerned.
        node: String,
        /// From which flow.
        flow: u32,
        /// Why not.
        what: &'static str,
    },
    /// An inbox that was told that it lags where it does not.
    #[error("slow receivers: {lagged:?} names messages that came, or that it was not too slow for")]
    LaggedWrong {
        /// What it was told.
        lagged: Lagged,
    },
    /// A message of which the sender was told that an inbox does not get it, and that came.
    #[error("slow receivers: {message} was delivered, though the sender heard that it is left out")]
    SupersededCame {
        /// The message concerned.
        message: MessageName,
    },
    /// A message that was left out for an inbox, and of which the sender does not know that.
    #[error("slow receivers: {lagged:?} names messages of which the sender does not know that")]
    SupersededUntold {
        /// What the inbox was told.
        lagged: Lagged,
    },
    /// An inbox that lags and was not told so.
    #[error(
        "slow receivers: {message} was delivered to one that was left out of {missing}, and was not told so"
    )]
    LagUntold {
        /// The message concerned.
        message: MessageName,
        /// The first message of which it does not know.
        missing: u64,
    },
    /// A member that is left out for good.
    #[error(
        "slow receivers: the member was left out after {message}, has taken everything, and was never taken back"
    )]
    NeverReadmitted {
        /// The last message that was sent to it.
        message: MessageName,
    },
    /// An inbox that was told a wrong first message of a flow.
    #[error(
        "beginnings: {started:?} was put into an inbox of {role:?}, to which an earlier message is due, or which is past that one"
    )]
    StartWrong {
        /// What it was told.
        started: Started,
        /// The inbox's role.
        role: RoleName,
    },
    /// An inbox that takes the middle of a flow for its beginning, or for what follows the message that it had last.
    #[error(
        "beginnings: the messages before {message} were not addressed to this inbox, which was not told so"
    )]
    StartUntold {
        /// The message concerned.
        message: MessageName,
    },
    /// A renewed node whose inbox was not told.
    #[error(
        "once or Gap: epoch {epoch} of this node ended while it was alive, and its inbox of {role:?} was not told"
    )]
    GapMissing {
        /// The incarnation that ended.
        epoch: Epoch,
        /// The inbox's role.
        role: RoleName,
    },
    /// A sender was told that all members have taken a message that one has not.
    #[error("receipts: {message} was said to be settled, but {holder} has not taken it")]
    SettledEarly {
        /// The message concerned.
        message: MessageName,
        /// Who has not.
        holder: Name,
    },
    /// A sender told that it lost a member to which nothing happened.
    #[error("receipts: {message} was said to be lost to {holder}, which was there all the time")]
    NeverLost {
        /// The message concerned.
        message: MessageName,
        /// The holder concerned.
        holder: Name,
    },
    /// A receipt about messages that were never sent.
    #[error("receipts: flow {flow} was reported up to {upto}, but only {sent} were sent")]
    ReceiptWrong {
        /// Which flow.
        flow: u32,
        /// What was reported.
        upto: u64,
        /// How many there are.
        sent: u64,
    },
    /// A sender whose messages never settle.
    #[error(
        "liveness: flow {flow} is settled up to {settled} only, of {sent} messages that everyone has taken or is excused from"
    )]
    NeverSettled {
        /// Which flow.
        flow: u32,
        /// What was reported last.
        settled: u64,
        /// How many there are.
        sent: u64,
    },
    /// A sender that was told to wait, and never told to go on.
    #[error("liveness: flow {flow} was refused for want of room and never became writable again")]
    NeverWritable {
        /// Which flow.
        flow: u32,
    },
    /// A chunk delivered after the end.
    #[error("large payloads: {message} was delivered after its reader was told how it ended")]
    AfterEnd {
        /// Which message: a chunk.
        message: MessageName,
    },
    /// The end of a large payload was told more than once.
    #[error("large payloads: the reader of flow {flow} of {origin} was told twice how it ended")]
    EndedTwice {
        /// Its flow.
        flow: u32,
        /// Who sent it.
        origin: Name,
    },
    /// The end of a large payload is not what it was.
    #[error(
        "large payloads: the reader of flow {flow} of {origin} was told {told}, having {got} of {sent} chunks, although {truth}"
    )]
    EndWrong {
        /// Its flow.
        flow: u32,
        /// Who sent it.
        origin: Name,
        /// What it was told.
        told: String,
        /// How many chunks it got, the end counted.
        got: u64,
        /// How many were sent, the end counted.
        sent: u64,
        /// What was the case.
        truth: &'static str,
    },
    /// A reader was never told how a large payload ended.
    #[error("large payloads: the reader of flow {flow} of {origin} was never told how it ended")]
    NeverEnded {
        /// Its flow.
        flow: u32,
        /// Who sent it.
        origin: Name,
    },
    /// A sender was told of a refusal that did not happen.
    #[error("large payloads: {by} was said to have refused flow {flow}, but did not")]
    NeverRefused {
        /// Its flow.
        flow: u32,
        /// Who.
        by: String,
    },
    /// A large payload was over for its sender too early.
    #[error(
        "receipts: the large payload of flow {flow} was said to be over, with {settled} of {sent} chunks settled"
    )]
    OverEarly {
        /// Its flow.
        flow: u32,
        /// How many chunks were settled.
        settled: u64,
        /// How many were sent.
        sent: u64,
    },
    /// A call was delivered that no caller made.
    #[error("no creation: a call was delivered that no node made: {what}")]
    CallFromNowhere {
        /// What the delivery said of itself.
        what: String,
    },
    /// A call delivered with other bytes.
    #[error("no creation: {call} was delivered with other bytes than were sent")]
    CallAltered {
        /// The call concerned.
        call: CallName,
    },
    /// A call that was delivered to an inbox to which it was not addressed.
    #[error("routing: {call} was delivered to an inbox to which it was not addressed")]
    CallMisrouted {
        /// The call concerned.
        call: CallName,
    },
    /// A call at one holder twice.
    #[error("calls: {call} was put into an inbox of the same node again")]
    CallTwice {
        /// The call concerned.
        call: CallName,
    },
    /// A call at a second holder that was not free to be retried.
    #[error(
        "calls: {call} was handed to a second holder although {first} had it and did not refuse it"
    )]
    CallAtTwo {
        /// The call concerned.
        call: CallName,
        /// Who has it.
        first: Name,
    },
    /// A call delivered although its caller was told that no program acted on it.
    #[error("calls: {call} ended as {answer:?}, but an application has it")]
    CallSeen {
        /// The call concerned.
        call: CallName,
        /// What the caller was told.
        answer: Answer,
    },
    /// A call that was said to be taken, and is not.
    #[error("calls: {call} ended as {answer:?}, but no application of that node has it")]
    CallUnseen {
        /// The call concerned.
        call: CallName,
        /// What the caller was told.
        answer: Answer,
    },
    /// An answer that the holder did not give.
    #[error("calls: {call} was answered {answer:?}, which is not what the holder said")]
    AnswerForged {
        /// The call concerned.
        call: CallName,
        /// What the caller was told.
        answer: Answer,
    },
    /// An answer of a kind that the call cannot have, or from a node that was not asked.
    #[error("calls: {call} got an answer that it cannot have: {answer:?}")]
    AnswerUnfit {
        /// The call concerned.
        call: CallName,
        /// What the caller was told.
        answer: Answer,
    },
    /// An answer to a call that has ended.
    #[error("calls: {call} was answered {answer:?} after it had ended")]
    AnsweredAfterEnd {
        /// The call concerned.
        call: CallName,
        /// What the caller was told.
        answer: Answer,
    },
    /// A scatter-gather that ended with answers missing, or went on after the last.
    #[error("calls: {call} ended with {answered} of {members} answers")]
    GatherIncomplete {
        /// The call concerned.
        call: CallName,
        /// How many came.
        answered: usize,
        /// How many are due.
        members: usize,
    },
    /// A call number used twice.
    #[error("calls: {call} has the number of an earlier call")]
    CallReused {
        /// The call concerned.
        call: CallName,
    },
    /// A call that ended too late, or not at all.
    #[error("deadlines: {call} was due at {deadline} and had not ended by then")]
    CallLate {
        /// The call concerned.
        call: CallName,
        /// When it was due.
        deadline: Time,
    },
    /// A call that timed out before its time.
    #[error("deadlines: {call} timed out before its deadline at {deadline}")]
    CallEarly {
        /// The call concerned.
        call: CallName,
        /// When it was due.
        deadline: Time,
    },
    /// A holder was told that a call is cancelled, while the caller still waits.
    #[error(
        "calls: the holder was told that the caller does not await {call}, but it has not ended"
    )]
    CancelledWrongly {
        /// The call concerned.
        call: CallName,
    },
    /// A queue above its bound.
    #[error("bounds: {what} reached {used}, above the limit of {limit}")]
    Bound {
        /// Which queue.
        what: &'static str,
        /// How much is in it.
        used: usize,
        /// How much may be.
        limit: usize,
    },
    /// An engine, or the simulation around it, that panicked; when and where is in the message.
    #[error("no panic: {what}")]
    Panic {
        /// What it said.
        what: String,
    },
    /// A run of one of the [models](crate::models) has failed.
    #[error("{}", what.trim())]
    Model {
        /// The model's report, or the message of a panic. It includes the virtual time.
        what: String,
    },
    /// An engine that never comes to rest.
    #[error("liveness: the engine never comes to rest: {what}")]
    Livelock {
        /// How.
        what: &'static str,
    },
    /// An engine that accuses a correct peer.
    #[error(
        "protocol: {peer} was accused of breaking the protocol ({what}), but every node here keeps it"
    )]
    Accusation {
        /// The peer concerned.
        peer: String,
        /// Of what.
        what: String,
    },
    /// An incarnation that does not rise.
    #[error("epochs: a renewed node went from epoch {before} to {after}")]
    EpochFell {
        /// The incarnation that ended.
        before: Epoch,
        /// The one that follows.
        after: Epoch,
    },
    /// A node said to have left that did not.
    #[error("membership: {who} was said to have left, but did not")]
    NeverLeft {
        /// The node concerned.
        who: String,
    },
    /// A node that stopped as superseded, although no other process has its key.
    #[error("membership: the node was told that another process has its key, but none has")]
    NeverSuperseded,
    /// A view that is not the truth although everything works.
    #[error(
        "convergence: {late_s} s after everything healed the node sees {seen}, but the truth is {truth}"
    )]
    View {
        /// How long everything has worked, in seconds.
        late_s: u64,
        /// What the node sees.
        seen: String,
        /// What is.
        truth: String,
    },
    /// A message that arrives after one of a later flow to the same role.
    #[error(
        "order across flows: a message of {sender}'s flow {closed} came after one of its successor {later}"
    )]
    Overtaken {
        /// The process that sent the message.
        sender: Name,
        /// The flow that was closed.
        closed: u32,
        /// The flow that replaced it.
        later: u32,
    },
    /// A message that overtakes a registration of its sender.
    #[error(
        "subscribe, then act: {sender} sent something at version {sent} of its record, which came while version {known} was known"
    )]
    Unaware {
        /// The process that sent the message.
        sender: Name,
        /// The version of the sender's record when it sent.
        sent: u64,
        /// The version that the receiver had.
        known: u64,
    },
    /// Tables that differ from those of a node that has just joined.
    #[error("leftovers: {late_s} s after everything healed the node {what}")]
    Leftover {
        /// How long everything has worked, in seconds.
        late_s: u64,
        /// The first difference.
        what: String,
    },
    /// A live node declared down although the mesh is connected.
    #[error("dead links: {who} was declared down, although it is alive and others reach it")]
    FalseAlarm {
        /// The process concerned.
        who: Name,
    },
    /// A call without an answer although the mesh is connected.
    #[error("dead links: a call ended as {answer:?}, although there was a route to every node")]
    Unanswered {
        /// How it ended.
        answer: Answer,
    },
    /// A node that is reached over a route although a direct link is possible.
    #[error(
        "dead links: {late_s} s after everything healed {who} is still not reached over a link"
    )]
    StillRelayed {
        /// How long everything has worked, in seconds.
        late_s: u64,
        /// The node concerned.
        who: String,
    },
    /// A node that keeps more idle links than its limit allows.
    #[error(
        "idle links: {late_s} s after everything healed a node has {links} links, and not at most {most}"
    )]
    Links {
        /// How long everything has worked, in seconds.
        late_s: u64,
        /// How many it has.
        links: usize,
        /// How many it may have.
        most: usize,
    },
    /// A job ran too often or in the wrong place, or its client was told something untrue.
    #[error("jobs: {what}")]
    Jobs {
        /// Which one, and what became of it.
        what: String,
    },
    /// A kept message was lost, mixed up or held up, or a guest exceeded its rights.
    #[error("kept: {what}")]
    Kept {
        /// Which one, and what became of it.
        what: String,
    },
    /// Two processes owned a role, or a later owner had no larger fence.
    #[error("one owner: {what}")]
    Owners {
        /// Who.
        what: String,
    },
    /// Messages in one order came in another one.
    #[error("one order: {what}")]
    Order {
        /// What came where.
        what: String,
    },
    /// A command refused without cause, or carried out in another way than was asked for.
    #[error("commands: {what}")]
    Command {
        /// What was refused, and why it should not have been.
        what: String,
    },
}

/// The name of a process in reports: its place and, for any but the first process there, its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The place.
    pub slot: Slot,
    /// From 0.
    pub incarnation: u16,
}

/// The name of a message in reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageName {
    /// Who sent it.
    pub origin: Name,
    /// In which incarnation.
    pub epoch: Epoch,
    /// In which flow.
    pub flow: FlowId,
    /// At which position.
    pub seq: Seq,
    /// To which role.
    pub role: RoleName,
}

/// The name of a call in reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallName {
    /// Who made it.
    pub caller: Name,
    /// Which of its calls.
    pub call: CallId,
}

/// What happened to a message that should have been delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instead {
    /// Nothing.
    Missing,
    /// The inbox was told that it is lost.
    Gapped,
}
