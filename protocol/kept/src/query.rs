//! The queries of clients, and the keepers' replies.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_queue::{JobInfo, JobStatus};
use serde::{Deserialize, Serialize};

use crate::command::{ConsumerId, ConsumerSettings, Tuning};
use crate::format::Format;
use crate::lease::{Handout, LeaseTerms, Reports, Verdict};
use crate::message::Message;
use crate::schedule::{ScheduleReply, ScheduleRequest, ScheduleSelection, ScheduleStatus};

/// A client's query. Only the leader answers, except where a variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Any keeper replies with [`Reply::Status`].
    Status,
    /// Stores a batch; the reply is [`Reply::Stored`].
    ///
    /// A sender has one batch in flight. It may repeat that one, and gives the next a higher number.
    Store {
        /// See [`sender_id`](crate::sender_id).
        sender: u64,
        /// The number of the batch, from 1.
        number: u64,
        /// See [`BatchBuilder`](crate::BatchBuilder).
        batch: Bytes,
        /// What its messages do to earlier ones.
        options: StoreOptions,
    },
    /// Creates a consumer with this start, or changes its settings; the reply is [`Reply::Count`].
    Subscribe(ConsumerId, ConsumerSettings, Start),
    /// Removes a consumer; [`Reply::Count`] is 1 if it existed.
    Forget(ConsumerId),
    /// Removes messages from the beginning of a range of positions; the reply is [`Reply::Purged`].
    Purge(PurgeSelection, PurgeScope),
    /// Requeues dead letters; [`Reply::Count`] says how many.
    Revive {
        /// The role.
        role: RoleName,
        /// Only those of this consumer.
        consumer: Option<String>,
        /// Only those at these positions.
        positions: Range<u64>,
    },
    /// The next messages from a position on; the reply is [`Reply::Messages`].
    Read(RoleName, u64),
    /// The newest message with a key; the reply is [`Reply::Messages`].
    Last(RoleName, String),
    /// The next dead letters from a position on; the reply is [`Reply::Dead`].
    Dead(RoleName, u64),
    /// What became of a message; the reply is [`Reply::Outcome`].
    Outcome {
        /// The role.
        role: RoleName,
        /// The message's position.
        position: u64,
        /// Whether only the default consumer counts, as for a job.
        is_job: bool,
        /// How long the reply may wait for a message that is not finished.
        wait_ms: u32,
        /// The time in the job's ticket. If another job has the position, the outcome is unknown.
        stored_ms: Option<u64>,
    },
    /// One role, or the roles after a name; the reply is [`Reply::Roles`].
    Roles {
        /// Only this role.
        only: Option<RoleName>,
        /// Only roles that sort after this one.
        after: Option<RoleName>,
    },
    /// Restarts a stopped store from its remaining data, or begins an era in a working store. The keeper with the best copy replies with [`Reply::Recovery`], and the others redirect to it.
    Recover {
        /// Whether to change nothing.
        is_dry_run: bool,
    },
    /// A worker starts, or is still there; the reply is [`Reply::Admitted`], [`Reply::Wait`], or [`Reply::NoConsumer`] if its consumer was forgotten.
    CheckIn(CheckIn),
    /// Makes stored messages wait for a consumer again; the reply is [`Reply::Count`] or [`Reply::NoConsumer`].
    Rewind(ConsumerId, Start),
    /// Sets or lifts a role's limit in bytes; the reply is [`Reply::Count`].
    Limit(RoleName, Option<u64>),
    /// The next step of a [`Backup`](crate::Backup); the reply is [`Reply::Backup`].
    Backup(Bytes),
    /// Where the job at a position is in its lifecycle; the reply is [`Reply::Job`], or [`Reply::Outcome`] if it has ended. The last field is the time in the job's ticket.
    Job(RoleName, u64, Option<u64>),
    /// A consumer's messages that are running, retrying or scheduled; the reply is [`Reply::Jobs`].
    Jobs(ConsumerId),
    /// Makes the keeper that is asked start over as a newcomer, if it is retired; [`Reply::Count`] is 1 if it was.
    Readmit,
    /// Claims, renews, ends and pulls attempts; the reply is [`Reply::Verdicts`], or [`Reply::NoConsumer`] from another store.
    Report(Reports),
    /// Finds an open attempt; the reply is [`Reply::Attempt`].
    Attempt {
        /// See [`LeaseTerms::secret`].
        secret: u64,
        /// Whether the caller has a result, so that an abandoned attempt is found too.
        has_result: bool,
    },
    /// Changes further settings; the reply is [`Reply::Count`] or [`Reply::NoConsumer`].
    Tune(ConsumerId, Tuning),
    /// Ends the back-off of a consumer's messages; the reply is [`Reply::Count`] or [`Reply::NoConsumer`].
    RetryNow(ConsumerId),
    /// Changes a schedule; the reply is [`Reply::Schedule`].
    Schedule(ScheduleRequest),
    /// Lists schedules; the reply is [`Reply::Schedules`].
    Schedules(ScheduleSelection),
    /// Counts what the next step of a purge would remove; the reply is [`Reply::PurgePlan`].
    PlanPurge(PurgeSelection, PurgeScope),
    /// Searches a consumer's jobs; the reply is [`Reply::FoundJobs`].
    FindJobs(ConsumerId, JobSelection),
}

/// The messages at which a purge looks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeSelection {
    /// The role.
    pub role: RoleName,
    /// The positions that are left to look at.
    pub positions: Range<u64>,
    /// Only messages that were stored at least this long ago.
    pub older_ms: u64,
    /// Only messages whose headers meet these conditions.
    pub conditions: Vec<(String, String)>,
}

/// Which of the selected messages a purge removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeScope {
    /// All messages and results.
    All,
    /// The results, and the messages that all consumers have finished.
    Finished,
    /// The dead letters that have no result, and for which no other consumer waits.
    Dead,
}

/// What a purge would remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgePlan {
    /// The number that the purge would report.
    pub messages: u64,
    /// The messages that are scheduled, waiting or running.
    pub unfinished: u64,
    /// The other messages that are dead letters.
    pub dead: u64,
    /// The results of jobs.
    pub results: u64,
}

/// Which of a consumer's jobs to find.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobSelection {
    /// Those that are due and wait for a worker, in the order stored.
    Waiting {
        /// The position at which the search begins.
        from: u64,
    },
    /// The one with this id or ticket, in any phase.
    Named(String),
}

/// What the messages of a batch do to earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreOptions {
    /// Whether each message removes the earlier messages with its key.
    pub replaces: bool,
    /// Whether each job replaces the job with the same id, unless that job is running, done or dead.
    pub reschedules: bool,
    /// Whether the id of each job is free as soon as that job has ended.
    pub frees_ids: bool,
}

/// The first message of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// The one at this position, or the next one after it.
    Position(u64),
    /// The first one that was stored at this time or later, in milliseconds since 1970.
    Time(u64),
    /// The first one that is at most so many milliseconds old.
    Age(u64),
    /// The next one that is stored.
    New,
}

/// What a worker asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckIn {
    /// Its consumer.
    pub consumer: ConsumerId,
    /// The settings that the worker has given.
    pub settings: ConsumerSettings,
    /// Where the consumer starts if it has to be created.
    pub start: Start,
    /// The era in which the worker was last admitted, if it ever was.
    pub era: Option<u64>,
    /// Whether the worker gets no jobs at the moment.
    pub is_waiting: bool,
    /// Whether the worker's own node has a worker with another filter, as a gateway may.
    pub has_local_rival: bool,
}

/// A keeper's reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Nothing was done: the keeper in this seat may be able to answer.
    Elsewhere(u8),
    /// Nothing was done.
    Unavailable(Trouble),
    /// The keeper lost its leadership, and the query may still take effect.
    Unknown,
    /// Nothing was stored: a keeper is at its limit, or its disk is full.
    Full,
    /// Nothing was done: the query is malformed, or the client may not make it.
    Refused,
    /// Nothing was done.
    Limit(Limit),
    /// A keeper's own state.
    Status(KeeperStatus),
    /// What became of the messages of a batch, in order, and their annotations.
    Stored(Vec<Stored>, Vec<Annotation>),
    /// How many things have changed.
    Count(u64),
    /// How many messages were removed, and the positions that are left to look at.
    Purged(u64, Range<u64>),
    /// Messages, by position.
    Messages(Page<Found>),
    /// Dead letters, by position.
    Dead(Page<DeadLetter>),
    /// What became of a message.
    Outcome(Outcome),
    /// Roles by name, and whether more follow.
    Roles(Vec<RoleStatus>, bool),
    /// What a recovery has done, or would do.
    Recovery(Recovery),
    /// The store is full, but some messages of the batch are duplicates. This has the position of each original, in the batch's order, and their annotations.
    FullWithRepeats(Vec<Option<u64>>, Vec<Annotation>),
    /// The worker may take jobs. This is the store's era.
    Admitted(u64),
    /// The worker has to wait for those with another filter to go. Its messages stay stored.
    Wait,
    /// Nothing was done.
    NoConsumer,
    /// A part of a [`Backup`](crate::Backup).
    Backup(Bytes),
    /// A job that has not ended, or was removed after an attempt.
    Job(JobStatus),
    /// The first of the jobs that were asked for.
    Jobs(Vec<JobInfo>),
    /// One verdict for each report, and the answer to the pull.
    Verdicts(Vec<Verdict>, Handout),
    /// `None` if no such attempt is open.
    Attempt(Option<(ConsumerId, LeaseTerms)>),
    /// What has become of a change of a schedule.
    Schedule(ScheduleReply),
    /// Schedules by name, and whether more follow.
    Schedules(Vec<ScheduleStatus>, bool),
    /// What a step of a purge would remove, and the positions that are left to look at.
    PurgePlan(PurgePlan, Range<u64>),
    /// Jobs by position. A page may be empty although another one follows.
    FoundJobs(Page<JobInfo>),
}

/// What a leader adds about a message of a batch. A list of these is empty if the batch has no jobs and replaces nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    /// The time for the [ticket](crate::Ticket) of the job.
    pub stored_ms: Option<u64>,
    /// How many stored messages this one has replaced. The reply to a repeated batch has 0.
    pub replaced: u64,
}

/// What became of one message of a batch, or of several in a row.
///
/// Variants and fields are a format on disk: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stored {
    /// The messages have these positions.
    At(Range<u64>),
    /// A message with its id has this position.
    Duplicate(u64),
    /// The message was not stored.
    Refused(Limit),
    /// The messages have these positions, and each of their ids has evicted an id of the same role before its window ended.
    Evicting(Range<u64>),
}

/// A table that is full. The variants are a format on disk: only append to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Limit {
    /// See the text.
    #[error("the store has 10,000 roles with messages or consumers: purge or forget some")]
    Roles,
    /// See the text.
    #[error("a role has at most 64 consumers: forget one")]
    Consumers,
    /// See the text.
    #[error("a role has at most 100,000 keys: purge some, or let them expire")]
    Keys,
    /// See the text.
    #[error("the role is at its limit in bytes")]
    Bytes,
    /// See the text.
    #[error(
        "workers with eight other filters already wait for this consumer: give each filter a consumer of its own"
    )]
    Filters,
    /// See the text.
    #[error("a store has at most 100,000 schedules, with 64 MiB together: remove some")]
    Schedules,
}

/// Part of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// The position at which the next page begins, if there may be one.
    pub next: Option<u64>,
}

/// A message that was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Its position.
    pub position: u64,
    /// How long ago it was stored.
    pub age_ms: u64,
    /// How long it has left to live.
    pub left_ms: u64,
    /// The message.
    pub message: Message,
}

/// A message that a consumer has given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The message.
    pub found: Found,
    /// The consumer.
    pub consumer: String,
    /// The number of its last attempt.
    pub attempts: u32,
    /// Why that one failed.
    pub reason: String,
    /// Where it failed, if its worker has said so.
    pub traceback: Option<String>,
}

/// What became of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A consumer has not finished with the message, or there is none.
    Waiting,
    /// Every consumer has finished with the message; with the result of a job, while that is kept.
    Taken(Option<Message>),
    /// A consumer has given the message up.
    Dead {
        /// The number of the last attempt.
        attempts: u32,
        /// Why that one failed.
        reason: String,
    },
    /// The message's time to live ended first.
    Expired,
    /// The message was purged first.
    Purged,
    /// The store does not know the position, or no longer knows its outcome.
    Unknown,
}

/// What a role has on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleStatus {
    /// The role.
    pub role: RoleName,
    /// The messages that are stored.
    pub messages: u64,
    /// Those that some consumer has not finished, or that wait for their first consumer.
    pub waiting: u64,
    /// The size of the messages and results.
    pub bytes: u64,
    /// The part of `bytes` that makes room for new messages.
    pub evictable_bytes: u64,
    /// The age of the oldest waiting message.
    pub oldest_ms: Option<u64>,
    /// The position of the next message.
    pub next_position: u64,
    /// The number of keys.
    pub keys: u64,
    /// The consumers, by name.
    pub consumers: Vec<ConsumerStatus>,
    /// Its limit for `bytes`.
    pub bytes_max: Option<u64>,
    /// The longest time for which a waiting message has been due.
    pub overdue_ms: u64,
}

/// One consumer's progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerStatus {
    /// Its name.
    pub name: String,
    /// The messages that it has not finished, without dead letters.
    pub waiting: u64,
    /// Its dead letters.
    pub dead: u64,
    /// The age of the oldest waiting message.
    pub oldest_ms: Option<u64>,
    /// Its settings.
    pub settings: ConsumerSettings,
    /// How many messages expired before this consumer finished them.
    pub expired: u64,
    /// How many unfinished messages are in each phase.
    pub jobs: JobCounts,
    /// How many messages its filter has left out.
    pub discarded: u64,
    /// Its further settings.
    pub tuning: Tuning,
    /// The longest time for which a waiting message has been due.
    pub overdue_ms: u64,
}

/// How many of a consumer's unfinished messages are in each phase. The others wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    /// The messages whose delay is not over.
    pub scheduled: u64,
    /// The messages whose back-off is not over.
    pub retrying: u64,
    /// The messages that workers are processing.
    pub running: u64,
}

/// Messages that have expired before they were processed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Their role.
    pub role: RoleName,
    /// The consumer for which they waited; `None` if there was none for them.
    pub consumer: Option<String>,
    /// Their number.
    pub count: u64,
}

/// One keeper's own state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperStatus {
    /// Its seat.
    pub seat: u8,
    /// The number of seats that its store has, or the larger one that its node asks for.
    pub seats: u8,
    /// Whether the keeper leads, and can answer queries.
    pub is_leader: bool,
    /// What keeps the keeper from being a member of a working group.
    pub trouble: Option<Trouble>,
    /// The size of its files.
    pub bytes: u64,
    /// Its limit for that.
    pub bytes_max: u64,
    /// How many more bytes the keeper would accept, if need be in place of its history.
    pub room_bytes: u64,
    /// The messages of which the keeper has no intact copy yet.
    pub missing: u64,
    /// The index of the last entry that it has applied.
    pub commit_index: u64,
    /// `None` while its store is not open.
    pub affiliation: Option<Affiliation>,
    /// How well it works.
    pub health: Health,
    /// What its store has given up.
    pub losses: Losses,
}

/// What a store has given up, as one keeper knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    /// How many messages have expired unprocessed. A message counts once for each consumer that had not finished it.
    pub expired: u64,
    /// The most ids that the store remembers.
    pub ids_max: u64,
    /// The age of the last id that was forgotten to make room, if that was within the last day.
    pub evicted_id_age: Option<Duration>,
}

/// How well a keeper works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The syncs since its store was opened.
    pub syncs: u64,
    /// The total duration of the syncs.
    pub synced: Duration,
    /// The mean duration of the last few syncs.
    pub recent_sync: Duration,
    /// How long a turn may take, of this keeper or of a majority: at least a tick.
    pub turn: Duration,
    /// For how long the keeper has been waiting for its disk, if that hangs. Only its driver can tell.
    pub disk_wait: Option<Duration>,
    /// How often the keeper has seen the leader change since its store was opened.
    pub leader_changes: u64,
    /// The size of the last batch that this keeper has refused as the leader, while there is still no room for it.
    pub refused_bytes: Option<u64>,
}

impl Health {
    /// A guess: with syncs of this length, a send takes about a second.
    pub const SLOW_SYNC: Duration = Duration::from_millis(500);

    /// How much longer than usual the leader may take to answer. A query can wait for a turn, a follower's two, and the leader's next.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.turn.saturating_sub(crate::TICK).saturating_mul(4)
    }
}

/// To which store a keeper belongs, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affiliation {
    /// The id of the store in its directory.
    pub store: Option<u64>,
    /// Whether the store has ever held a message.
    pub has_held_messages: bool,
    /// The format of its directory.
    pub format: Format,
    /// The number of members in its log, if that names any.
    pub members: Option<u8>,
    /// What the keeper does for that store.
    pub participation: Participation,
    /// Another store that it has met.
    pub rival: Option<Rival>,
}

/// What a keeper does for its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Participation {
    /// The keeper votes, or will once it has compared its store with the others.
    Member,
    /// The keeper is a newcomer, and lacks a part of the store.
    Copying,
    /// The keeper is a newcomer that has caught up.
    Ready,
    /// The keeper does nothing while another keeper has its seat.
    Standby,
    /// The keeper was a member, and does nothing until it is readmitted.
    Retired,
}

/// Another working store in the same mesh, when both stores have held messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rival {
    /// Its id.
    pub store: u64,
    /// Whether one of its keepers is still reachable.
    pub is_present: bool,
}

/// Why a keeper cannot answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trouble {
    /// The keeper waits for the keepers in these seats.
    Absent(Vec<u8>),
    /// The keeper reaches no majority.
    NoMajority,
    /// The keepers have no leader at the moment.
    Electing,
    /// The keeper fetches what it lacks from another keeper.
    CatchingUp,
    /// No majority of the keepers has an intact store.
    NeedsRecovery,
    /// The keeper's store belongs to a group of this many keepers.
    Resized(u8),
    /// The keeper's store is not that of the other keepers.
    Foreign,
    /// Too much work waits for the keeper.
    Busy,
    /// The keeper is fetching an intact copy of the message.
    Unreadable,
    /// Anything else, in words.
    Stopped(String),
}

impl Trouble {
    pub(crate) fn stopped(reason: &str) -> Self {
        Trouble::Stopped(reason.to_owned())
    }

    /// The mesh has two stores with messages, and nothing says which one is meant.
    #[must_use]
    pub fn two_stores() -> Self {
        Trouble::stopped(
            "two stores that both hold messages have met in this mesh: `rolecast doctor` says how to choose one",
        )
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trouble::Absent(seats) => {
                let list: Vec<String> = seats.iter().map(u8::to_string).collect();
                let noun = if seats.len() == 1 { "seat" } else { "seats" };
                write!(
                    f,
                    "waiting for a keeper in {noun} {}: every elector must be running, with a store and the same number of seats",
                    list.join(", ")
                )
            }
            Trouble::NoMajority => f.write_str("no majority of the keepers is reachable"),
            Trouble::Electing => f.write_str("the keepers are electing a leader"),
            Trouble::CatchingUp => f.write_str("catching up with the other keepers"),
            Trouble::NeedsRecovery => f.write_str(
                "no majority of the keepers has an intact store: put their directories back, or run `rolecast kept recover`",
            ),
            Trouble::Resized(seats) => write!(
                f,
                "the store was written with a different number of seats ({seats}): correct the number, or start all keepers and run `rolecast kept recover` to change it"
            ),
            Trouble::Foreign => f.write_str(
                "a store belongs to another group of keepers: correct its path, or move that directory away",
            ),
            Trouble::Busy => f.write_str("too much work waits for the keeper's disk"),
            Trouble::Unreadable => f.write_str(
                "a message is damaged, and no intact copy has arrived: start all keepers, and if that does not help, run `rolecast kept recover`",
            ),
            Trouble::Stopped(reason) => f.write_str(reason),
        }
    }
}

/// What a recovery has done, or would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The seat whose copy is kept.
    pub seat: u8,
    /// Whether the store was stopped.
    pub was_stopped: bool,
    /// The messages in that copy.
    pub messages: u64,
    /// Those of them that are damaged there. While the store works, they are the ones that are given up.
    pub unreadable: u64,
    /// Whether parts of that copy's log are damaged, and left out.
    pub has_gaps: bool,
    /// The age of the copy's last entry, if later entries may have been confirmed.
    pub lost_since_ms: Option<u64>,
}
