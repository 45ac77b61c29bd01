//! Kept messages: a replicated log on disk, and the queues that it describes.
//!
//! A [`Keeper`] is one replica. It has no clock, entropy or I/O of its own: its driver feeds it the time, peer messages and queries, hands it a [`Disk`], and carries out its outputs.
//! The keepers agree on new entries with the [`Replica`](rolecast_quorum::Replica) that the electors use too. A keeper that lags fetches committed entries and snapshots separately.
//!
//! The log works like Raft's. These terms are not Raft's:
//!
//! - A **seat** is a numbered slot for a keeper. A **member** is the directory that votes in a seat, and a **newcomer** is a learner that is copying the store.
//! - An **era** lasts from a store's bootstrap or recovery until its next recovery. A **group** is the keepers of one era.
//! - A **turn** is one iteration of the driver's loop, which ends with a sync.
//! - A **position** is a message's sequence number within its role.
//! - A **consumer** is a durable subscription to a role, and an **attempt** is one delivery of a message to one of its workers.
//! - A **piece** is one chunk of a snapshot, and a **checkpoint** is a snapshot on disk.
//! - **History** is the finished messages and the results, which are evicted when their room is needed.
//! - The **hold** is the time after a recovery in which a consumer that it has lost can return without a gap.
//!
//! | file | contents |
//! | --- | --- |
//! | `message.rs` | the encoding of messages and batches, on the wire and on disk |
//! | `query.rs` | the queries of clients, and their replies |
//! | `lease.rs` | what workers report about their attempts, and the answers to their pulls |
//! | `keeper/early_start.rs` | a job that begins with the sync that stores it |
//! | `ticket.rs`, `keeper/tickets.rs` | the text that names a job, and the time in it |
//! | `budget.rs`, `tally.rs` | how much work a turn may do, and a count by which checks see that |
//! | `schedule.rs`, `timetable.rs` | schedules as clients see them, and their times |
//! | `keeper.rs` | one keeper, and the order of its writes and its outputs |
//! | `keeper/leading.rs`, `keeper/reading.rs` | the leader's answers to queries that change something, and to those that do not |
//! | `keeper/purging.rs` | which messages a purge removes |
//! | `keeper/recurring.rs`, `keeper/schedule_status.rs` | how the leader runs and changes schedules, and their status |
//! | `keeper/rights.rs` | which queries a node may make |
//! | `keeper/clock.rs` | the store's time, and how it outlasts a leader |
//! | `keeper/pace.rs` | how timeouts adapt to slow disks |
//! | `keeper/space.rs` | when a lack of disk space refuses sends |
//! | `keeper/evicting.rs` | when history makes room |
//! | `keeper/admission.rs` | which workers may take a consumer's messages |
//! | `keeper/index.rs` | which messages could start, and what the others wait for |
//! | `keeper/scheduler.rs` | which of those a consumer gets next |
//! | `keeper/workers.rs`, `keeper/pulls.rs` | which worker gets each of them, and how its pull is answered |
//! | `keeper/attempts.rs`, `keeper/ending.rs` | how their attempts begin and end in the log |
//! | `keeper/leases.rs` | how long those attempts last |
//! | `keeper/peers.rs`, `keeper/contact.rs` | which peer holds each seat, and the reports that keepers exchange |
//! | `keeper/joining.rs` | when a keeper may vote: members, newcomers and retired ones |
//! | `keeper/reconfiguring.rs` | how the leader changes the members |
//! | `keeper/bootstrap.rs` | how an era begins, at a first start or with a recovery |
//! | `keeper/stores.rs` | what happens when two stores meet |
//! | `keeper/transfer.rs` | catch-up: fetching entries, snapshots and single messages from a peer |
//! | `backup.rs` | a copy that is fetched in the same way |
//! | `peer.rs` | the messages between keepers |
//! | `command.rs` | the entries of the log |
//! | `state.rs`, `state/` | the replicated state machine: an index of the messages, and each consumer's progress |
//! | `store.rs`, `store/` | the log and its checkpoints in files, and how space is reused |
//! | `format.rs` | the store's formats, and how the entries of each are applied |
//! | `disk.rs` | what the store needs of a directory |
//! | `simulated.rs`, `simulated/` | for simulators: such a directory in memory, with faults, and a cluster of keepers in virtual time |

mod backup;
mod budget;
pub mod canary;
mod command;
mod disk;
mod format;
mod keeper;
mod lease;
mod message;
mod peer;
mod query;
mod schedule;
pub mod simulated;
mod state;
mod store;
mod tally;
mod ticket;
mod timetable;

pub use backup::{Backup, BackupError, BackupProgress};
pub use budget::TURN_WORK;
pub use command::{ConsumerId, ConsumerSettings, DEFAULT_CONSUMER, Tuning};
pub use disk::{Disk, SetAside, is_scarcity, lacks_descriptors};
pub use format::Format;
pub use keeper::pace::Syncs;
pub use keeper::{Config, Keeper, Now, Order, Output, QueryId, TICK};
pub use lease::{
    DEFAULT_LEASE, Delivery, Handout, LEASES, LeaseTerms, News, Pull, REPORTS_MAX, Report, Reports,
    SECRET_MARK, Verdict,
};
pub use message::{
    BatchBuilder, GROUP_HEADER, JobOptions, Kind, Message, NAME_BYTES_MAX, PAYLOAD_BYTES_MAX,
    Properties, TIMEOUT_HEADER, sender_id,
};
pub use peer::Envelope;
pub use query::{
    Affiliation, Annotation, CheckIn, ConsumerStatus, DeadLetter, Expiry, Found, Health, JobCounts,
    JobSelection, KeeperStatus, Limit, Losses, Outcome, Page, Participation, PurgePlan, PurgeScope,
    PurgeSelection, Query, Recovery, Reply, Rival, RoleStatus, Start, StoreOptions, Stored,
    Trouble,
};
pub use schedule::{
    JobTicket, Run, SCHEDULE_BYTES_MAX, SCHEDULE_HEADER, SCHEDULED_FOR_HEADER, ScheduleChange,
    ScheduleReply, ScheduleRequest, ScheduleSelection, ScheduleSkips, ScheduleSpec, ScheduleStatus,
    ScheduleTrouble, check_schedule_name,
};
pub use state::{ID_WINDOW, IDS_MIN, ids_max};
pub use store::{ANCHOR_FILE, BYTES_MIN, OpenError};
pub use ticket::Ticket;
pub use timetable::{DEFAULT_ZONE, Timing, format_time, parse_time};
