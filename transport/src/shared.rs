//! The state that all tasks of one transport share, and where those tasks run.

use std::future::Future;
use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use quinn::Runtime;
use rolecast_membership::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::config::{Limits, TransportConfig};
use crate::dials::Dials;
use crate::link::Link;
use crate::log_lines::LogLines;
use crate::packet_sizes::PacketSizes;
use crate::peers::Peers;
use crate::queue::Queue;
use crate::trust::Trust;
use crate::version::Version;
use crate::writer::flush_link;

/// What all tasks of one transport share.
pub(crate) struct Shared {
    pub(crate) node_id: NodeId,
    pub(crate) trust: Trust,
    pub(crate) instance: u64,
    pub(crate) version: Version,
    pub(crate) limits: Limits,
    pub(crate) tasks: Tasks,
    pub(crate) queue: Queue,
    pub(crate) peers: Mutex<Peers<Link>>,
    pub(crate) dials: Arc<Dials>,
    pub(crate) packet_sizes: Mutex<PacketSizes>,
    /// Limits the log lines about refused connections.
    pub(crate) refusals: LogLines,
    /// Limits the log lines about dials that will fail again.
    pub(crate) obstacles: LogLines,
    /// How many links have been announced that may still have something to send.
    pub(crate) writers: watch::Sender<usize>,
    /// Links with queued frames whose writer has not been woken.
    pub(crate) unflushed: Arc<Mutex<Vec<Link>>>,
    /// No connection becomes a link any more.
    pub(crate) closing: AtomicBool,
    last_link: AtomicU64,
}

impl Shared {
    pub(crate) fn new(config: &TransportConfig, version: Version, tasks: Tasks) -> Self {
        let node_id = config.trust.node_id();
        Shared {
            node_id,
            trust: config.trust.clone(),
            instance: config.instance,
            version,
            limits: config.limits.clone(),
            tasks,
            queue: Queue::new(&config.limits),
            peers: Mutex::new(Peers::new(node_id)),
            dials: Arc::default(),
            packet_sizes: Mutex::default(),
            refusals: LogLines::default(),
            obstacles: LogLines::default(),
            writers: watch::Sender::new(0),
            unflushed: Arc::default(),
            closing: AtomicBool::new(false),
            last_link: AtomicU64::new(0),
        }
    }

    /// A unique id for a link.
    pub(crate) fn next_link(&self) -> u64 {
        self.last_link.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Stops further connections from becoming links, and returns the existing links.
    pub(crate) fn stop(&self) -> Vec<Link> {
        // Under the lock, so that no link comes up unseen.
        let peers = lock(&self.peers);
        self.closing.store(true, Ordering::Relaxed);
        peers.links()
    }

    /// Hands the frames of the unflushed links to QUIC.
    pub(crate) fn flush(&self) {
        let links = mem::take(&mut *lock(&self.unflushed));
        for link in links {
            flush_link(&link, self);
        }
    }
}

/// Where the tasks of one transport run; see [`Transport::tasks`](crate::Transport::tasks).
#[derive(Clone, Debug)]
pub struct Tasks(pub(crate) Executor);

#[derive(Clone, Debug)]
pub(crate) enum Executor {
    /// In tokio's runtime.
    Tokio(Handle),
    /// In the runtime that came with an abstract socket, which may hold them up or end them.
    Given(Arc<dyn Runtime>),
}

impl Tasks {
    /// Starts a task.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match &self.0 {
            Executor::Tokio(runtime) => {
                runtime.spawn(task);
            }
            Executor::Given(runtime) => runtime.spawn(Box::pin(task)),
        }
    }
}

/// Takes a lock; all of them are held for a moment only, never across an await.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .expect("no code panics while it holds one of these locks")
}
