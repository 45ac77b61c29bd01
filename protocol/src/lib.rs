//! What a Rolecast node does with messages.
//!
//! One [`Engine`] per node, without I/O, clock or entropy: the driver hands it what happened, with the time, and carries out what it asks for.
//! The node drives it with tokio and QUIC; the simulator drives the very same code in virtual time.

mod api;
mod calls;
pub mod canary;
mod context;
mod due;
mod engine;
mod flow;
#[cfg(test)]
mod fuzz;
mod group;
#[cfg(test)]
mod hostile;
mod link;
mod ordering;
mod receiver;
mod repair;
mod runs;
mod sender;
mod small_map;
#[cfg(test)]
mod traces;
mod vec_map;
mod wire;

pub use crate::api::Accepted;
pub use crate::api::config::{Config, Limits};
pub use crate::api::error::{
    CallError, ChunkError, MulticastError, OpenFlowError, ReplyError, TakeUpError,
};
pub use crate::api::filter_index::FilterIndex;
pub use crate::api::headers::{
    Filter, HEADER_BYTES_MAX, HEADERS_MAX, HeaderError, Headers, HeadersIter,
};
pub use crate::api::mode::{Activity, Dissemination, Mode, Order, STUCK_AFTER, SlowMembers};
#[doc(hidden)]
pub use crate::api::snapshot;
pub use crate::api::transfer::{FlowProgress, Renewal, TRANSFER_BYTES_MIN};
pub use crate::api::{
    Answer, CallId, CallKind, CallOptions, CloseReason, Delivery, Event, FlowId, Forwarded, Gap,
    InboxId, Input, LagReason, Lagged, LargeEnd, LastTaken, LinkId, Origin, Output, Payload, Pick,
    Reach, Refusal, ReplyTo, Seq, Started, StreamKind, Subscribed, Target, Ticket,
};
pub use crate::calls::queue::CallQueue;
pub use crate::calls::table::CallTable;
#[cfg(feature = "canaries")]
pub use crate::canary::Canary;
pub use crate::engine::Engine;
pub use crate::engine::absent::SEND_NOTED_FOR;
pub use crate::engine::memory::MemoryFit;
pub use crate::engine::view::Incarnation;
pub use crate::engine::view::Usage;
pub use crate::flow::LARGE_OPEN_MAX;
pub use crate::flow::table::FlowTable;
pub use crate::group::Holder;
pub use crate::link::express::EXPRESS_PAYLOAD_MAX;
pub use crate::runs::SeqRuns;
pub use crate::sender::closing::{FLOWS_KEPT, FLOWS_PER_RECEIVER_MAX};
pub use crate::wire::batch::{
    BATCH_BYTES_FULL, Batch, BatchBuilder, BatchMessage, Messages, SINGLE_BYTES_MIN,
};
pub use crate::wire::explain::{
    carries_messages, explain, messages_for, packed_batch, payload_bytes,
};
pub use rolecast_membership as membership;
