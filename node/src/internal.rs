//! What Rolecast's own gateway, host daemon and command need beyond the public API.
//!
//! **Nothing here is stable.** Any release may change it, so those crates depend on exactly their own version of the library.
//!
//! They need more than other programs because they act for *other processes*.
//! For example, the gateway may acknowledge a message only when its HTTP client has it, and has to put back a job that its client never received.
//!
//! Each trait exports crate-private methods of one public type. The methods are defined, and described in full, beside the state that they use.
//! To add one, make it `pub(crate)` and list it here. A test in `tests/tests/house` allows no hidden item anywhere else in this crate.

use std::fmt::Display;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

pub use rolecast_protocol::FilterIndex;
pub use rolecast_queue::{Outcome as AttemptOutcome, append_traceback, split_traceback};
use rolecast_transport::Trust;

pub use crate::electors::handover::Handover;
pub use crate::electors::lock::LockWait;
pub use rolecast_kept::{JobSelection, PurgePlan, Ticket};

pub use crate::jobs::label_jobs_by_queue;
pub use crate::kept::{Admission, ForeignAttempt, JobOptions, KeepOptions, Spelling};
pub use crate::messaging::inbox::relayed_call::{Availability, RelayedCall};
pub use crate::messaging::inbox::relaying::{DeferredAck, DeferredChunk, Relayed, SkipReport};
pub use crate::node::state_dir::check_directory;
pub use crate::runtime::memory::{Charge, Memory, Share};
pub use crate::runtime::mutex::Mutex;
pub use crate::runtime::timeout::Timeout;
pub use crate::runtime::watch;
use crate::{
    Anycast, Inbox, InboxItem, Job, JobError, JobInfo, JobResult, KeptError, KeptInfo,
    KeptMulticast, KeptSubmit, LargeMessage, Lock, LockGuard, MemberInfo, Message, MessageId,
    Multicast, MulticastStream, Node, NodeBuilder, NodeId, OrderedMulticast, Outcome, Purge, Queue,
    QueueInfo, Receipt, Register, RegisterError, ReplyError, Request, RequestAll, RoleName,
    Schedule, ScheduleInfo, SendError, SetSchedule, StartError, Submit, Subscribe, Unknown,
    VisitorToken, VisitorTokenError, Worker,
};

/// Declares extension traits, and implements each method by calling the type's own method of the same name.
macro_rules! export {
    ($(trait $name:ident for $target:ty {$(
        $(#[$attribute:meta])*
        fn $method:ident $(<$lifetime:lifetime>)? (self: $receiver:ty $(, $argument:ident: $kind:ty)*) $(-> $output:ty)?;
    )*})*) => {$(
        #[doc = concat!("The internal methods of `", stringify!($target), "`.")]
        pub trait $name {$(
            $(#[$attribute])*
            fn $method $(<$lifetime>)? (self: $receiver $(, $argument: $kind)*) $(-> $output)?;
        )*}

        impl $name for $target {$(
            $(#[$attribute])*
            #[inline]
            fn $method $(<$lifetime>)? (self: $receiver $(, $argument: $kind)*) $(-> $output)? {
                Self::$method(self $(, $argument)*)
            }
        )*}
    )*};
}

// The node: its start, its health, and lists that are too long to copy whole.
export! {
    trait NodeBuilderExt for NodeBuilder {
        /// Finds the errors that a start would meet, without changing anything.
        fn check(self: Self) -> Pin<Box<dyn Future<Output = Result<(), StartError>>>>;
        /// Makes the node use the budget of another node in this process.
        fn share_memory(self: Self, memory: Memory) -> Self;
        /// Replaces the system's DNS resolver, for simulators and tests.
        #[cfg(feature = "simulation")]
        fn resolver(self: Self, look_up: impl Fn(&str) -> Vec<std::net::SocketAddr> + Send + Sync + 'static) -> Self;
    }

    trait NodeExt for Node {
        /// Subscribes on behalf of other programs, with deferred acknowledgements.
        /// Cancel safe.
        fn relay(self: &Self, role: &RoleName, relayed: Relayed) -> impl Future<Output = Result<Inbox, RegisterError>> + Send;
        /// Finds a kept attempt that a client began through another node.
        /// Cancel safe.
        fn foreign_attempt(self: &Self, id: u64, has_result: bool) -> impl Future<Output = Result<Option<ForeignAttempt>, KeptError>> + Send;
        /// Reports that a process that was attached to this node has ended.
        fn declare_ended(self: &Self, process: NodeId);
        /// Whether accepted messages wait at this node, or much data is on its way to a peer.
        /// Cancel safe.
        fn is_sending(self: &Self) -> impl Future<Output = bool> + Send;

        /// Waits until this node and each member have each other's earlier multicasts; false if that is uncertain.
        /// Cancel safe.
        fn barrier(self: &Self) -> impl Future<Output = bool> + Send;
        /// Whether this node has the right to adopt locks.
        fn can_adopt_locks(self: &Self) -> bool;
        /// The ticket with which another node adopts a lock of this node.
        fn handover_ticket(self: &Self, lock: &LockGuard) -> Option<String>;
        /// Checks such a ticket.
        fn check_handover(self: &Self, role: &RoleName, ticket: &str) -> Option<Handover>;

        /// Lists the members, with only the roles that `is_listed` accepts.
        /// Cancel safe.
        fn members_with(self: &Self, is_listed: impl Fn(NodeId, &RoleName) -> bool + Send + 'static) -> impl Future<Output = Vec<MemberInfo>> + Send;
        /// One page of [`Node::queues`], and the name after which the next page starts.
        /// Cancel safe.
        fn queues_after(self: &Self, after: &str, limit: usize) -> impl Future<Output = (Vec<QueueInfo>, Option<String>)> + Send;
        /// One page of [`Node::kept_roles`].
        /// Cancel safe.
        fn kept_roles_after(self: &Self, after: Option<RoleName>, limit: usize) -> impl Future<Output = Result<Vec<KeptInfo>, KeptError>> + Send;
        /// One page of [`Node::schedules`], and whether more follow.
        /// Cancel safe.
        fn schedule_page(self: &Self, after: &str, count_max: usize) -> impl Future<Output = Result<(Vec<ScheduleInfo>, bool), KeptError>> + Send;
        /// The first of the schedules that are due on other days than under cron.
        /// Cancel safe.
        fn schedules_unlike_cron(self: &Self) -> impl Future<Output = Result<Vec<ScheduleInfo>, KeptError>> + Send;

        /// The node's budget of memory.
        fn memory(self: &Self) -> &Memory;
        /// Whether it is a fault if this node has no peers.
        fn expects_peers(self: &Self) -> bool;
        /// Measures how far an elector's wall clock is ahead of this node's.
        /// Cancel safe.
        fn elector_clock_ahead_ms(self: &Self, seat: u8) -> impl Future<Output = Option<i64>> + Send;
        /// The number of seats in an elector's setting, if that is stale.
        /// Cancel safe.
        fn stale_elector_setting(self: &Self, seat: u8, node: NodeId) -> impl Future<Output = Option<u8>> + Send;

        /// The node's certificate and CAs, for admitting processes and visitors.
        fn trust(self: &Self) -> Trust;
        /// Why the node has refused to reload its secret, certificate or credential files, if it has.
        fn trust_refusal(self: &Self) -> Option<String>;
        /// Publishes the URLs at which the node serves HTTP.
        fn set_http_urls(self: &Self, urls: Vec<String>);
        /// Publishes when the node's HTTPS certificates expire.
        fn set_https_chain<'a>(self: &Self, chain: impl IntoIterator<Item = &'a [u8]>);
        /// Issues a visitor token within the rights of `asker`, another node in this process.
        fn visitor_token_for(
            self: &Self,
            asker: &Node,
            names: impl IntoIterator<Item: AsRef<str>>,
            send: impl IntoIterator<Item: AsRef<str>>,
            interval: Duration,
            valid_for: Duration
        ) -> Result<VisitorToken, VisitorTokenError>;
    }
}

// Sending with other default timeouts than the library's.
export! {
    trait RequestExt for Request<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
    }

    trait RequestAllExt for RequestAll<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
    }

    trait AnycastExt for Anycast<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
    }

    trait MulticastStreamExt for MulticastStream<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
    }

    trait OrderedMulticastExt for OrderedMulticast<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
    }

    trait MulticastExt for Multicast<'_> {
        /// Sends the message with a timeout of either kind.
        /// Dropped before it resolved, a small message is not sent, and a large payload is cut short.
        fn send_within(self: Self, timeout: Timeout) -> impl Future<Output = Result<Receipt, SendError>> + Send;
    }

    trait ReceiptExt for Receipt {
        /// Waits for the outcome at every holder, with a timeout of either kind.
        /// Cancel safe.
        fn acked_within(self: &Self, timeout: Timeout) -> impl Future<Output = Result<Outcome, Unknown>> + Send;
    }
}

// Receiving messages and holding locks for another process.
export! {
    trait RegisterExt for Register<'_> {
        /// Leaves the role's requests to its other holders.
        fn watching(self: Self) -> Self;
    }

    trait InboxExt for Inbox {
        /// Polls for the next item, without yielding to the runtime while there is one.
        fn poll_relayed(self: &mut Self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>>;
        /// Says that a program behind the relay has advanced, so that the inbox does not count as stuck.
        fn note_progress(self: &Self);
        /// Polls for the next call, which can be put back until the program has begun it.
        fn poll_call(self: &mut Self, cx: &Context<'_>) -> Poll<RelayedCall>;
        /// Waits until the relay has taken all that was sent to this inbox so far; false if that is uncertain.
        /// Cancel safe.
        fn caught_up(self: &Self) -> Pin<Box<dyn Future<Output = bool> + Send>>;
        /// Waits until the members know of this inbox, except for those that are silent.
        /// Cancel safe.
        fn announced_to_responsive(self: &Self) -> impl Future<Output = ()> + Send;
        /// Sets whether this subscription takes calls.
        fn set_availability(self: &Self, availability: Availability);
        /// Stops acknowledging multicasts as they are taken. Call `take_ack` after each item.
        fn defer_acks(self: &mut Self);
        /// Takes the acknowledgement for all items so far, if one is due.
        fn take_ack(self: &mut Self) -> Option<DeferredAck>;
    }

    trait MessageExt for Message {
        /// A handle for telling the sender that the program has skipped this multicast.
        fn skip_report(self: &Self) -> Option<SkipReport>;
    }

    trait MessageIdExt for MessageId {
        /// The id of the next multicast in the same flow.
        fn successor(self: Self) -> Option<MessageId>;
    }

    trait LargeMessageExt for LargeMessage {
        /// A handle for telling the sender that the program has skipped this payload.
        fn skip_report(self: &Self) -> SkipReport;
        /// Polls for the next chunk of the payload, and defers its acknowledgement.
        fn poll_deferred(self: &mut Self, cx: &mut Context<'_>) -> Poll<Option<DeferredChunk>>;
    }

    trait LockExt for Lock {
        /// Takes the lock over from another node, with its fence.
        fn adopt(self: Self, handover: Handover) -> Self;
        /// Takes the lock, and calls `tell` with each reason for waiting. A shutdown lets the lease expire instead of releasing it.
        /// Cancel safe.
        fn relay(self: Self, tell: impl Fn(LockWait) + Send + Sync) -> impl Future<Output = Result<LockGuard, RegisterError>> + Send;
    }
}

// Running jobs in another process.
export! {
    trait WorkerExt for Worker {
        /// Sets how long the program may keep running a job after this node has gone.
        fn set_margin(self: &Self, margin: Duration);
    }

    trait QueueExt for Queue {
        /// Searches the kept jobs, and returns the position at which the search goes on.
        /// Cancel safe.
        fn find_jobs(self: &Self, selection: JobSelection) -> impl Future<Output = Result<(Vec<JobInfo>, Option<u64>), KeptError>> + Send;
    }

    trait SubmitExt for Submit {
        /// Whether the node has memory for the job, so that submitting it would not wait.
        fn has_room(self: &Self) -> bool;
        /// Runs the job, and returns `None` if it was recalled before a worker had begun it.
        /// Dropped before it resolved, the job is cancelled.
        fn unless_recalled(self: Self, recalled: impl Future<Output = ()> + Send) -> impl Future<Output = Option<Result<JobResult, JobError>>> + Send;
    }

    trait JobExt for Job {
        /// Leaves a job with a lease to the program, which continues through another node.
        /// Dropped before it resolved, the attempt fails.
        fn detach(self: Self) -> impl Future<Output = ()> + Send;
        /// Fails the attempt because the program has died.
        /// Dropped before it resolved, the outcome may or may not have been sent.
        fn crashed(self: Self, reason: impl Display + Send) -> impl Future<Output = Result<(), ReplyError>> + Send;
        /// Requeues a job that the program never received. This counts as no attempt.
        fn put_back(self: Self);
        /// Requeues a job whose program was stopped, unless the job may be begun only once.
        fn interrupt(self: Self);
        /// Returns the id by which any node can find this attempt, if it has a lease.
        fn share_attempt(self: &Self, time_limit: Option<Duration>) -> Option<u64>;
        /// Whether its outcome goes to a submitter, unlike that of a kept message or of a named consumer's copy of a job.
        fn expects_result(self: &Self) -> bool;
        /// Whether the keepers have ended the attempt, or another node has taken it over.
        fn is_disowned(self: &Self) -> bool;
        /// How long the program has to stop after a cancellation, if later jobs wait for this one.
        fn last_lease(self: &Self) -> Option<Duration>;
        /// How long the program may rely on a heartbeat from this node, if the job has a lease.
        fn lease_valid_for(self: &Self) -> Option<Duration>;
    }

    trait SubscribeExt for Subscribe {
        /// Validates the consumer's settings, for a caller that runs the worker and its check-ins itself.
        fn into_admission(self: Self) -> Result<Admission, KeptError>;
    }
}

// Storing messages, jobs and schedules whose options come from flags or query parameters.
export! {
    trait KeptMulticastExt for KeptMulticast<'_> {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
        /// Sets all options except the time to live.
        fn options(self: Self, options: KeepOptions) -> Self;
        /// Checks the payload and the headers, without sending anything.
        fn check(self: &Self) -> Result<(), KeptError>;
    }

    trait KeptSubmitExt for KeptSubmit {
        /// Sets a timeout of either kind.
        fn within(self: Self, timeout: Timeout) -> Self;
        /// Sets all options except the time to live.
        fn options(self: Self, options: KeepOptions) -> Self;
        /// Sets how long the job may take once it is due, apart from the timeout for storing it.
        fn done_within(self: Self, timeout: Option<Duration>) -> Self;
    }

    trait PurgeExt for Purge {
        /// Counts what the purge would remove, and changes nothing.
        /// Cancel safe.
        fn plan(self: &Self) -> impl Future<Output = Result<PurgePlan, KeptError>> + Send;
    }

    trait SetScheduleExt for SetSchedule {
        /// Refuses to replace a schedule that belongs to any other queue.
        fn only_for(self: Self, queue: RoleName) -> Self;
        /// Validates the schedule, without asking the keepers.
        fn check(self: &Self) -> Result<(), KeptError>;
    }

    trait ScheduleExt for Schedule {
        /// Makes changes fail if the schedule belongs to any other queue.
        fn only_for(self: Self, queue: RoleName) -> Self;
    }
}
