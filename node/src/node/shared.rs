//! What the driver and the handles share.
//!
//! | file | contents |
//! | --- | --- |
//! | `work.rs` | the queue from the handles to the driver |
//! | `registry.rs` | the roles and outboxes in use |
//! | `calls.rs` | the numbers of calls, and the bounds on them |
//! | `lifecycle.rs` | how far a shutdown has come |
//! | `executor.rs` | tasks and timers |

mod calls;
pub(crate) mod executor;
mod lifecycle;
mod registry;
mod work;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rolecast_membership::{Epoch, NodeId, Record};
use rolecast_protocol::Limits;

use self::calls::CallBudget;
pub(crate) use self::calls::CallPermit;
use self::executor::Executor;
pub(crate) use self::executor::Tasks;
use self::lifecycle::Lifecycle;
pub(crate) use self::lifecycle::{ServiceGuard, ShutdownGuard, UnansweredGuard};
use self::registry::Registry;
pub(crate) use self::work::Work;
use self::work::WorkQueue;
use super::driver::work::OtherWork;
use super::layer::Layers;
use crate::error::NotSent;
use crate::messaging::calls::cancelled::CancelledRequests;
use crate::messaging::multicast::opening::Openings;
use crate::messaging::on_demand::Startable;
use crate::node::joining::JoinState;
use crate::node::restrictions::Restrictions;
use crate::node::trust::OwnTrust;
use crate::runtime::clock::Clock;
use crate::runtime::line::Line;
use crate::runtime::memory::Memory;
use crate::runtime::mutex::Mutex;
use crate::runtime::watch;

pub(crate) struct Shared {
    pub(crate) id: NodeId,
    epoch: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) memory: Memory,
    pub(crate) clock: Clock,
    queue: Mutex<WorkQueue>,
    registry: Mutex<Registry>,
    shares_flows: AtomicBool,
    calls: CallBudget,
    executor: Executor,
    lifecycle: Lifecycle,
    pub(crate) join_state: JoinState,
    pub(crate) restrictions: Restrictions,
    pub(crate) trust: OwnTrust,
    pub(crate) startable: Startable,
    pub(crate) openings: Openings,
    pub(crate) other_work: OtherWork,
    pub(crate) cancelled_requests: Arc<CancelledRequests>,
    /// Whether the log has a warning that the program dropped a large payload unread.
    pub(crate) warned_of_unread_payload: AtomicBool,
    /// The peers that have stopped acknowledging what this node sends them.
    pub(crate) silent_peers: watch::Sender<BTreeSet<NodeId>>,
    /// The calls that wait for room.
    pub(crate) call_line: Line,
    pub(crate) layers: Layers,
}

impl Shared {
    pub(crate) fn new(
        record: &Record,
        limits: Limits,
        memory: Memory,
        clock: Clock,
        join_state: JoinState,
        layers: Layers,
        trust: OwnTrust,
    ) -> Arc<Self> {
        let identity = record.identity;
        Arc::new(Shared {
            id: identity.id,
            epoch: AtomicU64::new(identity.epoch.0),
            limits,
            memory,
            clock,
            queue: Mutex::default(),
            registry: Mutex::default(),
            shares_flows: AtomicBool::new(false),
            calls: CallBudget::new(identity.epoch),
            executor: Executor::default(),
            lifecycle: Lifecycle::default(),
            join_state,
            restrictions: Restrictions::new(record.may().clone()),
            trust,
            startable: Startable::default(),
            openings: Openings::default(),
            other_work: OtherWork::default(),
            cancelled_requests: Arc::default(),
            warned_of_unread_payload: AtomicBool::new(false),
            silent_peers: watch::Sender::default(),
            call_line: Line::default(),
            layers,
        })
    }

    /// The epoch of the node's current incarnation.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// Records the epoch of the node's next incarnation.
    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.0, Ordering::Release);
    }

    /// The longest payload of a multicast that travels in one piece.
    #[inline]
    pub(crate) fn whole_bytes_max(&self) -> usize {
        let limits = &self.limits;
        limits.large_bytes_min.min(limits.payload_bytes_max)
    }

    /// Checks the length of a payload that travels in one piece.
    pub(crate) fn check_payload(&self, bytes: usize) -> Result<(), NotSent> {
        let max = self.limits.payload_bytes_max;
        if bytes > max {
            Err(NotSent::TooLarge { bytes, max })
        } else {
            Ok(())
        }
    }
}
