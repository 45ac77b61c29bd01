//! Talk to roles, not to processes.
//!
//! Rolecast is a brokerless mesh: nodes find each other by gossip, say which roles they hold, and send to roles.
//! This crate is one node of it, to be embedded in a program; it runs in the program's tokio runtime.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use rolecast::{MeshSecret, Node};
//!
//! let secret = MeshSecret::generate();
//! let node = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
//! let other = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([node.addr()]).start().await?;
//!
//! let mut changes = other.subscribe("user-list:listener").await?;  // hold a role
//! let listeners = node.channel("user-list:listener");              // talk to a role
//! listeners.wait_for_holders(1).await?;
//! let receipt = listeners.multicast("user 17 changed").await?;     // every holder
//!
//! let message = changes.next().await.expect("the node runs")?;
//! assert_eq!(message.payload(), "user 17 changed");
//! assert_eq!(receipt.acked().await?.acknowledged, 1);
//! other.shutdown().await;
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! - [`Node`] is a process's membership of the mesh, made with [`Node::builder`].
//! - [`Node::subscribe`] gives a [`Subscription`], a stream of the [`Message`]s that are sent to a role. [`Node::register`] gives an [`Inbox`], which also streams large payloads and replays earlier messages.
//! - [`Node::channel`] gives a [`Channel`] to send to a role: to every holder ([`Channel::multicast`]), to any one ([`Channel::anycast`]), with a reply ([`Channel::request`]) or with the replies of all ([`Channel::request_all`]).
//! - A pattern such as `orders:*` subscribes to the multicasts of many roles, [`Multicast::header`] adds metadata to a message, and [`Register::matching`] filters by it.
//! - [`Node::lock`] takes a distributed lock, and [`Node::register_unique`] elects a leader.
//! - [`Node::queue`] submits jobs, and [`Node::worker`] runs them.
//! - [`Channel::keep`] stores messages on disk until a [consumer](StartWorker::kept_as) has dealt with them.
//! - [`Node::channel_of`] and [`Node::register_of`] do the same with values instead of bytes.
//!
//! The ten types on this page are the ones to begin with.
//! The modules list the others by topic, and all of them can be imported from the root.
//!
//! # What is promised
//!
//! A multicast goes to the holders of the role in the sender's view at that moment.
//! Each of them that stays up gets it exactly once and in the order in which this node sent over the channel, or its inbox says [`InboxItem::Gap`].
//! With [`Dissemination::Digest`], the default, [`Dissemination::Eager`] and [`Dissemination::Gossip`], a message that one of them has delivered is delivered by all of them that stay up and connected, even if the sender dies in the middle.
//!
//! Unless they are [kept](Channel::keep), messages live in memory only: a message that no other node had when its sender died is lost without a report.
//! With [`Dissemination::BestEffort`], so is a message that this holder did not have.
//!
//! A slow holder holds the senders back: [`Channel::multicast`] waits, and the queued data is bounded.
//! One that has stopped reading is [left behind](SlowReceivers::WaitUnlessStuck) if it makes another wait.
//! Every [`SendError`] says whether the message may have arrived.
//!
//! # Where it runs
//!
//! Start and use nodes within a tokio runtime that has its timers and its IO enabled, as [`#[tokio::main]`](tokio::main) has; outside of one, every call with a timeout panics, as tokio itself does.
//! With [`NodeBuilder::own_thread`], a node has a thread and a runtime of its own, and can be used from anywhere.
//! Code that computes or blocks for long belongs in [`tokio::task::spawn_blocking`], even on a multi-threaded runtime.
//! Otherwise the node may have to wait for the busy thread, and peers declare a node down that stalls for some seconds.
//! End the program with [`Node::shutdown`], which waits until its last messages have arrived.
//! Dropping the [`Node`] at the end of `main` waits too, but not on a current-thread runtime, or while a task still has a clone.
//!
//! # Cryptography
//!
//! The cargo features `ring` (the default) and `aws-lc-rs` choose the provider of cryptography.
//! A program that uses rustls with its default provider needs `default-features = false, features = ["aws-lc-rs"]`, because rustls cannot choose between two providers.
//!
//! # What can be observed
//!
//! Every node logs through [`tracing`], in a span `node` with its id:
//!
//! - at `warn` refused connections, lost messages, peers that break the protocol, and the first large payload that the program drops unread;
//! - at `info` members that come and go;
//! - at `debug` links.
//!
//! It counts through the [`metrics`] facade, with a label `node`: `rolecast_messages_sent_total`, `rolecast_bytes_sent_total`, `rolecast_messages_relayed_total`, `rolecast_messages_delivered_total`, `rolecast_bytes_delivered_total`, `rolecast_calls_total`, `rolecast_internal_messages_sent_total`, `rolecast_internal_messages_delivered_total`, `rolecast_internal_calls_total`, `rolecast_window_full_total`, `rolecast_gaps_total`, `rolecast_skips_total`, `rolecast_kept_results_lost_total`, `rolecast_kept_sends_failed_total`, `rolecast_schedule_skips_total`, `rolecast_dials_failed_total`, `rolecast_connections_refused_total`, `rolecast_violations_total`, and the gauges `rolecast_links`, `rolecast_members` and, with a credential, `rolecast_credential_expiry_seconds`.
//! A recorder has to be installed before the node starts.

mod electors;
mod error;
mod jobs;
mod kept;
mod messaging;
mod node;
mod runtime;
mod start;
mod typed;

pub use electors::lock::LockGuard;
pub use jobs::{Job, Queue, Worker};
pub use messaging::channel::Channel;
pub use messaging::inbox::message::Message;
pub use messaging::inbox::subscription::Subscription;
pub use node::Node;
pub use node::builder::NodeBuilder;
pub use rolecast_transport::MeshSecret;

// Every other item is listed under its topic, and can be named from the root too.
#[doc(no_inline)]
pub use self::{
    errors::*, locks::*, mesh::*, queues::*, receiving::*, schedules::*, security::*, sending::*,
    store::*, values::*,
};

#[cfg(feature = "simulation")]
pub use node::simulation;

#[doc(hidden)]
pub mod internal;

/// The options and results of what a [`Channel`] sends: multicasts, requests and ordered messages.
pub mod sending {
    pub use bytes::Bytes;
    pub use rolecast_protocol::{
        Dissemination, HEADER_BYTES_MAX, HEADERS_MAX, Headers, HeadersIter, Order, Pick,
    };

    pub use crate::electors::total_order::{
        OrderedMulticast, OrderedMulticasting, OrderedReceipt, TotalOrder,
    };
    pub use crate::messaging::calls::request::{Anycast, Delivered, Reply, Request};
    pub use crate::messaging::calls::request_all::{Answer, Answers, RequestAll};
    pub use crate::messaging::headers::{Envelope, Outgoing};
    pub use crate::messaging::holders::{HolderChange, HolderChanges, WaitForHolders};
    pub use crate::messaging::large::stream::MulticastStream;
    pub use crate::messaging::multicast::permit::Permit;
    pub use crate::messaging::multicast::receipt::{HolderOutcome, Outcome, Outcomes, Receipt};
    pub use crate::messaging::multicast::slow::SlowReceivers;
    pub use crate::messaging::multicast::{Multicast, Multicasting};
    pub use crate::runtime::timeout::DEFAULT_TIMEOUT;
}

/// What goes with a [`Subscription`], and the [`Inbox`], which also streams large payloads and replays messages.
pub mod receiving {
    pub use rolecast_protocol::{Filter, FlowId, Gap, LagReason, Lagged, Origin, Seq, Started};

    pub use crate::messaging::calls::responder::{Replying, Responder};
    pub use crate::messaging::inbox::message::MessageId;
    pub use crate::messaging::inbox::register::Register;
    pub use crate::messaging::inbox::subscription::{Loss, StartSubscription};
    pub use crate::messaging::inbox::{Inbox, InboxItem};
    pub use crate::messaging::large::{LargeMessage, PayloadReader};
}

/// Locks, leader election, and the electors that decide both.
pub mod locks {
    pub use crate::electors::info::{ElectorInfo, ElectorState, OwnElector};
    pub use crate::electors::lock::Lock;
    pub use crate::electors::owners::OwnerInfo;
    pub use crate::electors::unique::{
        Lost, LostReason, Owner, Ownership, RegisterUnique, UniqueRole,
    };
    pub use crate::kept::{ResizeElectors, ResizeStep, Resized};
}

/// The options, results and status of the jobs of a [`Queue`].
pub mod queues {
    pub use rolecast_queue::{JobInfo, JobPhase, JobStatus};

    pub use crate::jobs::{
        JobResult, KeyedJob, Part, Parts, QueueInfo, StartWorker, Submit, Ticket, TicketState,
        WorkerInfo,
    };
}

/// Messages and jobs on disk, their consumers, and the keepers that store them.
pub mod store {
    pub use rolecast_kept::DEFAULT_CONSUMER;

    pub use crate::jobs::{KeptJob, KeptQueueInfo};
    pub use crate::kept::{
        BackupStore, ConsumerInfo, DeadLetter, DeadLetters, KEPT_BYTES_MAX, KeeperInfo,
        KeeperStanding, Kept, KeptChannel, KeptInfo, KeptMessage, KeptMessages, KeptMulticast,
        KeptReceipt, KeptStart, KeptSubmit, KeptTicket, Purge, SendAgain, StartKeptWorker,
        StoreBackup, StoreRecovery, Subscribe,
    };
    pub use crate::node::builder::DEFAULT_STORE_MAX;
}

/// Jobs that recur at the times of a cron expression, or at an interval; see [`Submit::schedule`].
pub mod schedules {
    pub use rolecast_kept::{SCHEDULE_BYTES_MAX, ScheduleSkips, ScheduleTrouble};

    pub use crate::kept::{Schedule, ScheduleInfo, ScheduleUpdate, ScheduledJob, SetSchedule};
}

/// Channels, subscriptions and queues that carry serde values instead of bytes.
pub mod values {
    pub use crate::typed::{
        TypedAnswer, TypedAnswers, TypedChannel, TypedInbox, TypedItem, TypedJob, TypedKeptChannel,
        TypedLoss, TypedMessage, TypedQueue, TypedReply, TypedRequest, TypedRequestAll,
        TypedSubmit, TypedSubscription, TypedTotalOrder, TypedWorker,
    };
}

/// The settings of a [`Node`], and what it knows of the other members.
pub mod mesh {
    pub use rolecast_membership::{Epoch, Liveness, NodeId, Profile, RoleName, Service};
    pub use rolecast_protocol::Limits;

    pub use crate::node::SHUTDOWN_PATIENCE;
    pub use crate::node::builder::{DEFAULT_LISTEN, IntoSeeds, ManySeeds, OneSeed};
    pub use crate::node::describe::Describe;
    pub use crate::node::members::{LinkState, MemberInfo, MeshEvent, MeshEvents, StuckHolder};
}

/// Secrets, credentials, rights and revocations.
pub mod security {
    pub use rolecast_membership::{
        CredentialId, CredentialInfo, Revocation, Right, Rights, SecretId,
    };
    pub use rolecast_transport::{Credential, MeshSecrets, VisitorToken};

    pub use crate::node::builder::SecretText;
    pub use crate::node::revoking::Revoked;
}

/// What can go wrong. [`SendError`] says whether a message may have arrived.
pub mod errors {
    pub use rolecast_membership::{
        ParseCredentialIdError, ParseNodeIdError, RecordError, RoleNameError,
    };
    pub use rolecast_protocol::{HeaderError, Refusal};
    pub use rolecast_transport::{
        BindError, DialError, ParseSecretError, TrustError, VisitorTokenError,
    };

    pub use crate::electors::owners::OwnersError;
    pub use crate::electors::recovery::RecoverError;
    pub use crate::error::{
        ClosedReason, CutShort, Forbidden, JoinError, NoAnswer, NotSent, NotStable, RegisterError,
        ReplyError, SendError, StartError, Unknown, WaitError,
    };
    pub use crate::jobs::JobError;
    pub use crate::kept::{KeptError, ReadmitError, ResizeError};
    pub use crate::messaging::large::PayloadError;
    pub use crate::messaging::multicast::slow::TrySendError;
    pub use crate::node::describe::DescribeError;
    pub use crate::node::revoking::RevokeError;
    pub use crate::typed::{DecodeError, TypedJobError, TypedNoAnswer, TypedRequestError};
}
