//! The input of the reference model.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Identity, Registration, RoleName, Time};
use rolecast_protocol::{
    CallId, Event, FlowId, Gap, InboxId, Lagged, LargeEnd, Origin, Refusal, ReplyTo,
    Started as FlowStart,
};

use super::{Called, Calling, Name, ProcessId, Receiving, Sending};
use crate::clock::Clock;

/// Something that happened at the edge of one engine.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The process starts, as this node.
    Started {
        /// How reports call it.
        name: Name,
        /// Who it is.
        identity: Identity,
    },
    /// The process died.
    Crashed,
    /// The process left the mesh.
    Left {
        /// Whether it was told that everything it sent is acknowledged.
        drained: bool,
    },
    /// The process comes out of a pause.
    Resumed,
    /// The process's clock runs like this from here on.
    ClockSet {
        /// The clock.
        clock: Clock,
    },
    /// The process continues in a later incarnation, with these registrations.
    Renewed {
        /// Who it is from here on.
        identity: Identity,
        /// Its open inboxes and the registrations they have from here on.
        registrations: Vec<(InboxId, Registration)>,
    },
    /// The process took up a role.
    TookUp {
        /// Its inbox.
        inbox: InboxId,
        /// The role.
        role: RoleName,
        /// This registration.
        registration: Registration,
    },
    /// An inbox that has just been opened asks for what was sent before.
    AsksForPast {
        /// Its inbox.
        inbox: InboxId,
        /// For how many messages of each flow.
        messages: u32,
    },
    /// The process dropped a role.
    Dropped {
        /// Its inbox.
        inbox: InboxId,
    },
    /// A batch was accepted.
    Sent(Sending),
    /// A large payload was announced, and has this flow of its own from here on.
    Announced {
        /// Its flow.
        flow: FlowId,
        /// Its length, if that was announced.
        length: Option<u64>,
    },
    /// The application sends the end of a large payload, which follows as the last batch of its flow.
    Ended {
        /// Its flow.
        flow: FlowId,
        /// Whether it is all of it.
        complete: bool,
    },
    /// The reader of a large payload was told how it ended.
    LargeEnded {
        /// In which inbox.
        inbox: InboxId,
        /// Whose it is.
        origin: Origin,
        /// Its flow.
        flow: FlowId,
        /// How it ended.
        end: LargeEnd,
    },
    /// A batch was put into an inbox.
    Delivered(Receiving),
    /// A gap was put into an inbox.
    Gapped {
        /// Which inbox.
        inbox: InboxId,
        /// What was lost.
        gap: Gap,
    },
    /// An inbox was told from which message on it gets a flow.
    Begun {
        /// Which inbox.
        inbox: InboxId,
        /// What it was told.
        started: FlowStart,
    },
    /// The application opened a flow that evicts slow members.
    Evicts {
        /// Which flow.
        flow: FlowId,
        /// How long its window may stay full.
        after: Duration,
    },
    /// A flow had no room for what its application wanted to send.
    Refused {
        /// Which flow.
        flow: FlowId,
    },
    /// The application opened a flow that keeps the last message of each key for slow members, and never waits for them.
    KeepsLast {
        /// Which flow.
        flow: FlowId,
    },
    /// An inbox was told what it does not get because its program was too slow.
    Lagged {
        /// Which inbox.
        inbox: InboxId,
        /// What it was told.
        lagged: Lagged,
    },
    /// The application took multicasts from an inbox.
    Consumed {
        /// Which inbox.
        inbox: InboxId,
        /// Whose.
        origin: Origin,
        /// Of which flow.
        flow: FlowId,
        /// Up to which position.
        upto: u64,
    },
    /// A call was accepted.
    Calls(Calling),
    /// The application gave a call up.
    Cancels {
        /// Which.
        call: CallId,
    },
    /// A call was put into an inbox.
    Called(Called),
    /// The application answers a request.
    Replies {
        /// Whose.
        to: ReplyTo,
        /// What it says.
        answer: Result<Bytes, Refusal>,
    },
    /// The engine told its application something.
    Told(Event),
    /// The engine's outputs are drained.
    AtRest,
}

/// An observation with its time and place.
#[derive(Clone, Debug)]
pub struct Recorded {
    /// When.
    pub at: Time,
    /// At which process.
    pub process: ProcessId,
    /// What.
    pub observation: Observation,
}
