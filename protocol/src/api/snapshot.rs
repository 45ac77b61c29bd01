//! For simulators: a copy of what an engine has, and of what it believes that its peers have.

use std::ops::RangeInclusive;

use rolecast_membership::Audit;

use crate::api::{CallId, FlowId, Origin};

/// The state of one engine between two steps.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// The contradictions within the engine.
    pub audit: Audit,
    /// Its own flows, sorted by id.
    pub sent: Vec<SentFlow>,
    /// The flows of other nodes, sorted by origin and id.
    pub received: Vec<ReceivedFlow>,
    /// Its sessions.
    pub sessions: Vec<SessionState>,
    /// The incarnations whose sessions it has ended.
    pub ended: Vec<Origin>,
    /// The requests on which its windows wait, each with its holder.
    pub marks: Vec<(CallId, Origin)>,
    /// The requests in its inboxes on which a caller waits, each with that caller.
    pub watched: Vec<(CallId, Origin)>,
}

/// A flow at its origin.
#[derive(Debug)]
pub struct SentFlow {
    /// Its id.
    pub id: FlowId,
    /// The members that are not leaving.
    pub members: Vec<MemberState>,
    /// The last message that the program was told is stable.
    pub stable: u64,
    /// The batches that members can pull.
    pub retained: Vec<RangeInclusive<u64>>,
}

/// What an origin believes of a member.
#[derive(Debug)]
pub struct MemberState {
    /// The member's incarnation.
    pub member: Origin,
    /// The number of its registration.
    pub registration: u64,
    /// Whether it is neither evicted nor lagging.
    pub is_active: bool,
    /// The last message that its program has taken.
    pub acked: u64,
    /// The last message that it has received.
    pub held: u64,
}

/// A flow at a member.
#[derive(Debug)]
pub struct ReceivedFlow {
    /// Its origin.
    pub origin: Origin,
    /// Its id.
    pub id: FlowId,
    /// The number of the registration that receives it, if one does.
    pub registration: Option<u64>,
    /// Every message up to this one was received or given up.
    pub held: u64,
    /// The messages that have arrived behind a missing one.
    pub early: Vec<RangeInclusive<u64>>,
    /// Every message up to this one was taken by the program or given up.
    pub taken: u64,
    /// The last message that is known to be k-safe.
    pub safe: u64,
    /// The local stability watermark.
    pub stability: u64,
    /// The batches that other members can pull.
    pub retained: Vec<RangeInclusive<u64>>,
    /// How far each other member is believed to hold the flow.
    pub reports: Vec<(Origin, u64)>,
}

/// A session with one peer.
#[derive(Debug)]
pub struct SessionState {
    /// The peer's incarnation.
    pub peer: Origin,
    /// The window that the peer is believed to have.
    pub window_bytes: Option<usize>,
    /// The version of this node's record that the peer is believed to have.
    pub version_arrived: u64,
    /// The data stream and the bulk stream.
    pub streams: [StreamState; 2],
}

/// The frame counts of one stream of a session.
#[derive(Debug)]
pub struct StreamState {
    /// The frames that were appended.
    pub queued: u64,
    /// The frames that were ever handed to a link.
    pub handed: u64,
    /// The frames that count as acknowledged.
    pub acked: u64,
    /// The frames that came from the peer.
    pub received: u64,
}
