//! The input of the reference model.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Identity, Registration, RoleName, Time};
use rolecast_protocol::{
    CallId, Event, FlowId, Gap, InboxId, Lagged, LargeEnd, Origin, Refusal, ReplyTo,
    Started as FlowStart,
};
use rolecast_sim::internal::Clock;

use super::{Called, Calling, Name, ProcessId, Receiving, Sending};

/// Something that happened at the edge of one engine.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The process started.
    Started {
        /// The process's name in reports, which stays the same when the process starts a new incarnation.
        name: Name,
        /// The identity of the process's first incarnation.
        identity: Identity,
    },
    /// The process died.
    Crashed,
    /// The process left the mesh.
    Left {
        /// Whether the engine reported that all of the process's messages were acknowledged.
        drained: bool,
    },
    /// The process comes out of a pause.
    Resumed,
    /// The process's clock was set to a different time or rate.
    ClockSet {
        /// The clock.
        clock: Clock,
    },
    /// The process continues in a later incarnation, with these registrations.
    Renewed {
        /// The identity of the new incarnation.
        identity: Identity,
        /// The process's open inboxes, each with its registration in the new incarnation.
        registrations: Vec<(InboxId, Registration)>,
    },
    /// The process took up a role.
    TookUp {
        /// The role's inbox.
        inbox: InboxId,
        /// The role.
        role: RoleName,
        /// The process's registration of the role.
        registration: Registration,
    },
    /// An inbox that has just been opened asks for a replay of earlier messages.
    AsksForPast {
        /// The role's inbox.
        inbox: InboxId,
        /// The number of messages to replay from each flow.
        messages: u32,
    },
    /// The process dropped a role.
    Dropped {
        /// The role's inbox.
        inbox: InboxId,
    },
    /// A batch was accepted.
    Sent(Sending),
    /// A large payload was announced. Each large payload has its own flow.
    Announced {
        /// The payload's flow.
        flow: FlowId,
        /// The payload's length in bytes, if the sender announced it.
        length: Option<u64>,
    },
    /// The application sends the end of a large payload, which follows as the last batch of its flow.
    Ended {
        /// The payload's flow.
        flow: FlowId,
        /// Whether the sender completed the payload, rather than aborting it.
        complete: bool,
    },
    /// The reader of a large payload was told how the payload ended.
    LargeEnded {
        /// The reader's inbox.
        inbox: InboxId,
        /// The payload's sender.
        origin: Origin,
        /// The payload's flow.
        flow: FlowId,
        /// How the payload ended.
        end: LargeEnd,
    },
    /// A batch was put into an inbox.
    Delivered(Receiving),
    /// A gap was put into an inbox.
    Gapped {
        /// The receiving inbox.
        inbox: InboxId,
        /// What was lost.
        gap: Gap,
    },
    /// An inbox was told which message of a flow is the first that it will receive.
    Begun {
        /// The receiving inbox.
        inbox: InboxId,
        /// The notice that the inbox received.
        started: FlowStart,
    },
    /// The application opened a flow that evicts slow members.
    Evicts {
        /// The sender's flow.
        flow: FlowId,
        /// How long the flow's window may stay full before an eviction.
        after: Duration,
    },
    /// A flow had no room for what its application wanted to send.
    Refused {
        /// The sender's flow.
        flow: FlowId,
    },
    /// The application opened a flow that keeps the last message of each key for slow members, and never waits for them.
    KeepsLast {
        /// The sender's flow.
        flow: FlowId,
    },
    /// An inbox was told which messages were skipped because its program was too slow.
    Lagged {
        /// The receiving inbox.
        inbox: InboxId,
        /// The notice that the inbox received.
        lagged: Lagged,
    },
    /// The application took multicasts from an inbox.
    Consumed {
        /// The receiving inbox.
        inbox: InboxId,
        /// The sender of the multicasts.
        origin: Origin,
        /// The sender's flow.
        flow: FlowId,
        /// The position in the flow up to which the application has taken messages.
        upto: u64,
    },
    /// A call was accepted.
    Calls(Calling),
    /// The application gave a call up.
    Cancels {
        /// The cancelled call.
        call: CallId,
    },
    /// A call was put into an inbox.
    Called(Called),
    /// The application answers a request.
    Replies {
        /// The caller and its call.
        to: ReplyTo,
        /// The reply's payload, or the reason for refusing the request.
        answer: Result<Bytes, Refusal>,
    },
    /// The engine told its application something.
    Told(Event),
    /// The engine's outputs are drained.
    AtRest,
}

/// An observation with its time and process.
#[derive(Clone, Debug)]
pub struct Recorded {
    /// The time of the observation.
    pub at: Time,
    /// The observed process.
    pub process: ProcessId,
    /// What happened.
    pub observation: Observation,
}
