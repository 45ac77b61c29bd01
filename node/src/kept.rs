//! Kept messages: on disk until a consumer has dealt with them.
//!
//! An elector with a store is also a keeper ([`rolecast_kept`]), and holds the role `rolecast:keeper:any`, under which its node is addressed.
//! A keeper receives queries as requests, and the messages of other keepers as messages. The workers of [queues](crate::Queue) pull their messages from the leader.
//! This layer sends and receives with the public API, and takes everything else from [`Core`].
//!
//! | file | contents |
//! | --- | --- |
//! | `sending.rs` | the API that stores messages and jobs |
//! | `options.rs` | the rules for their options, in every interface |
//! | `queues.rs` | the API that shows queues, in memory and on disk |
//! | `ticket.rs` | the API that waits for what becomes of them |
//! | `consumer.rs` | the API of consumers and their workers |
//! | `admission.rs` | a worker's check-ins with the leader |
//! | `pulling.rs` | the task that pulls a worker's jobs, and hands in their outcomes |
//! | `reporting.rs` | the task that claims and renews this node's attempts |
//! | `handle.rs` | the API that reads, purges, revives and limits a role's messages |
//! | `schedules.rs`, `schedule_info.rs` | the API of schedules, and what it tells of one |
//! | `info.rs`, `keeper_info.rs` | the state of roles and consumers, and of the keepers |
//! | `recovery.rs` | the recovery of a store |
//! | `resize.rs` | the API that changes the number of seats, and readmits a keeper |
//! | `backup.rs` | the API that copies a store |
//! | `error.rs` | the error of all of these |
//! | `batching.rs` | the task that sends this node's messages, a batch at a time |
//! | `live.rs` | how stored messages reach the role's live listeners |
//! | `client.rs` | how a query is repeated until the leader answers |
//! | `finding.rs` | where the keepers are, and which one leads |
//! | `keeping.rs` | a keeper's task, between the mesh and its thread |
//! | `thread.rs` | that thread, which alone touches the disk |
//! | `notices.rs` | what that thread logs for operators |
//! | `pulse.rs` | whether that thread has stalled |
//! | `meter.rs` | how long it waits for its disk |
//! | `directory.rs` | its files |
//! | `serving.rs` | how the leader finds a consumer's workers, and invites them |

mod admission;
mod backup;
mod batching;
mod client;
mod consumer;
mod directory;
mod error;
mod finding;
mod handle;
mod info;
mod keeper_info;
mod keeping;
mod live;
mod meter;
mod notices;
mod options;
mod pulling;
mod pulse;
mod queues;
mod read_ahead;
mod recovery;
mod reporting;
mod resize;
mod schedule_info;
mod schedules;
mod sending;
mod serving;
mod thread;
mod ticket;

use std::collections::BTreeMap;
use std::sync::Arc;

use rolecast_kept::KeeperStatus;
use rolecast_membership::{KEEPER_PREFIX, RoleName};

pub use self::admission::Admission;
pub use self::backup::{BackupStore, StoreBackup};
pub use self::consumer::{KeptStart, StartKeptWorker, Subscribe};
pub use self::error::KeptError;
pub use self::handle::{
    DeadLetter, DeadLetters, Kept, KeptMessage, KeptMessages, Purge, SendAgain,
};
pub use self::info::{ConsumerInfo, KeptInfo};
pub use self::keeper_info::{KeeperInfo, KeeperStanding};
pub(crate) use self::keeping::serve;
pub use self::options::{JobOptions, KeepOptions, Spelling};
pub use self::recovery::StoreRecovery;
pub use self::reporting::ForeignAttempt;
pub(crate) use self::reporting::report_attempts;
pub use self::resize::{ReadmitError, ResizeElectors, ResizeError, ResizeStep, Resized};
pub use self::schedule_info::{ScheduleInfo, ScheduledJob};
pub use self::schedules::{Schedule, ScheduleUpdate, SetSchedule};
pub use self::sending::{KEPT_BYTES_MAX, KeptChannel, KeptMulticast, KeptSubmit};
pub(crate) use self::thread::OpenStore;
pub use self::ticket::{KeptReceipt, KeptTicket};
use crate::Channel;
use crate::node::layer::Core;
use crate::runtime::mutex::Mutex;

/// This layer's state in one node.
#[derive(Default)]
pub(crate) struct Keepers {
    leader: finding::KnownLeader,
    /// The leader of each store that has sent this node a job, by the store's id.
    leaders_by_store: Mutex<BTreeMap<u64, Arc<finding::KnownLeader>>>,
    unsent: batching::Unsent,
    live: live::Live,
    /// The state of this node's keeper, if it is one.
    own: Mutex<Option<KeeperStatus>>,
    pulse: Mutex<pulse::Pulse>,
}

impl Keepers {
    /// The leader of a store, which need not be the one that this node sends to.
    fn leader_of(&self, store: u64) -> Arc<finding::KnownLeader> {
        let mut known = self.leaders_by_store.lock();
        let create = || Arc::new(finding::KnownLeader::of_store(store));
        Arc::clone(known.entry(store).or_insert_with(create))
    }
}

impl Core {
    fn keepers(&self) -> &Keepers {
        self.state()
    }
}

/// The role that every keeper holds.
fn keeper_role() -> RoleName {
    RoleName::new(&format!("{KEEPER_PREFIX}any")).expect("this is a valid role name")
}

fn keeper_channel(core: &Core) -> Channel {
    core.channel(Ok(keeper_role()))
}

fn ticket_id(queue: &RoleName, position: u64, stored_ms: Option<u64>) -> String {
    let ticket = rolecast_kept::Ticket {
        queue: queue.as_str(),
        position,
        stored_ms,
    };
    ticket.to_string()
}

/// A message's id: the sender's id for it, or its role and position if that is empty.
fn message_id(role: &RoleName, position: u64, own: &str) -> String {
    match own {
        "" => ticket_id(role, position, None),
        own => own.to_owned(),
    }
}
