//! Whole nodes in a simulation: everything that a node takes from the operating system, handed in.
//!
//! With the feature `simulation` a [`NodeBuilder`](crate::NodeBuilder) takes an [`Environment`]: a socket, a runtime for tasks, a key, an epoch and a seed.
//! A node that was given one reads no clock but tokio's, draws no random number that could show in the lengths or the times of its packets, and touches no disk; on a current-thread runtime with a paused clock it does the same in every run.
//! A [`Witness`] observes the calls between the node's driver and its engine, so that a simulator can compare them with what the program receives.
//!
//! This is for simulators such as `rolecast-sim`; programs are tested with `rolecast_sim::check` and need nothing of this.

#[cfg(feature = "simulation")]
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
#[cfg(feature = "simulation")]
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
#[cfg(feature = "simulation")]
use rolecast_kept::simulated::SimDisk;
#[cfg(feature = "simulation")]
use rolecast_membership::NodeId;
use rolecast_membership::{Epoch, RoleName, Time};
use rolecast_protocol::{
    Accepted, Batch, CallId, CallKind, Delivery, Engine, Event, Filter, FlowId, Headers, InboxId,
    Input, Mode, Output, Payload, Refusal, ReplyTo, SlowMembers, Target, Ticket,
};

#[cfg(feature = "simulation")]
use crate::node::Node;
#[cfg(feature = "simulation")]
use crate::node::driver::command::Command;
#[cfg(feature = "simulation")]
use crate::runtime::mutex::Mutex;

pub use crate::node::shared::executor::Spawner;
pub use crate::runtime::clock::OwnClock;
#[cfg(feature = "qlog")]
pub use rolecast_transport::Qlog;
#[cfg(feature = "simulation")]
pub use rolecast_transport::{Clock, Received};
pub use rolecast_transport::{DatagramSocket, NodeKey};

/// What a node takes from the outside instead of from the operating system.
pub struct Environment {
    /// Where packets come in and go out.
    pub socket: Box<dyn DatagramSocket>,
    /// Starts the node's tasks.
    pub spawner: Spawner,
    /// Provides the node's key, if it trusts a mesh secret.
    pub key: KeySource,
    /// Further seeds, unless the program names one by its host name.
    pub seeds: Vec<std::net::SocketAddr>,
    /// The epoch in which it starts.
    pub epoch: Epoch,
    /// The seed of all its random numbers, except those of TLS, which affect neither the length nor the time of a packet.
    pub seed: [u8; 32],
    /// The clock by which it keeps deadlines; the runtime's, if not given.
    pub clock: Option<Arc<dyn OwnClock>>,
    /// The witness, if any.
    pub witness: Option<Box<dyn Witness>>,
    /// Where QUIC writes its qlog, if anywhere.
    #[cfg(feature = "qlog")]
    pub qlog: Option<Qlog>,
    /// The bug that is planted in its engine, for tests of the checks.
    #[cfg(feature = "canaries")]
    pub canary: Option<rolecast_protocol::Canary>,
}

/// Returns the key of a node that has this state directory, or none.
pub type KeySource = Box<dyn Fn(Option<&Path>) -> NodeKey + Send>;

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment")
            .field("socket", &self.socket)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

/// The state directories of nodes and the stores of keepers, by their paths; clones share them.
#[cfg(feature = "simulation")]
#[derive(Clone, Debug, Default)]
pub struct Disk {
    files: Arc<Mutex<Files>>,
    /// The machine whose files this handle sees.
    machine: usize,
}

#[cfg(feature = "simulation")]
#[derive(Debug, Default)]
struct Files {
    texts: BTreeMap<(usize, PathBuf), String>,
    stores: BTreeMap<(usize, PathBuf), SimDisk>,
}

#[cfg(feature = "simulation")]
impl Disk {
    /// What the elector with this state directory has stored.
    #[must_use]
    pub fn read(&self, directory: &Path) -> Option<String> {
        let file = (self.machine, directory.to_owned());
        self.files.lock().texts.get(&file).cloned()
    }

    /// Replaces it; `None` empties the directory.
    pub fn write(&self, directory: &Path, text: Option<String>) {
        let texts = &mut self.files.lock().texts;
        match text {
            Some(text) => drop(texts.insert((self.machine, directory.to_owned()), text)),
            None => texts.retain(|(machine, path), _| {
                *machine != self.machine || !path.starts_with(directory)
            }),
        }
    }

    /// The handle for one machine. The same path on another machine is another directory.
    #[must_use]
    pub fn of_machine(&self, machine: usize) -> Self {
        let files = Arc::clone(&self.files);
        Disk { files, machine }
    }

    /// The store with this path. If there is none, it is an empty one whose faults follow from the seed.
    #[must_use]
    pub fn store(&self, directory: &Path, seed: u64) -> SimDisk {
        let stores = &mut self.files.lock().stores;
        let store = stores.entry((self.machine, directory.to_owned()));
        store.or_insert_with(|| SimDisk::new(seed)).clone()
    }
}

/// Closes this node's link to a peer, if there is one, as if the connection had broken.
#[cfg(feature = "simulation")]
pub fn sever(node: &Node, peer: NodeId) {
    // A node that is closed has no links.
    let _ = node.shared().submit(Command::Sever { peer });
}

/// Observes the calls between a node's driver and its engine.
///
/// A driver hands several inputs and commands to its engine before it polls the outputs.
/// So the witness sees the driver's calls when they happen, and the engine's outputs only when they are polled.
/// [`Engine::outputs_waiting`] tells how many outputs were pending before.
pub trait Witness: Send {
    /// Called for each interaction between the driver and `engine`.
    fn saw(&mut self, engine: &Engine, sight: Sight<'_>);
}

/// A command, input or output that passes between a driver and its engine.
#[derive(Clone, Debug)]
pub enum Sight<'a> {
    /// The node has started.
    Started {
        /// The inbox for broadcasts.
        everyone: InboxId,
    },
    /// The driver is about to call a command of the engine. The result follows, unless the engine refuses.
    Asks,
    /// The node has registered a role.
    TookUp {
        /// Its inbox.
        inbox: InboxId,
        /// The role.
        role: &'a RoleName,
        /// How many earlier messages it asks to have replayed.
        replay: u32,
        /// Which multicasts it wants.
        filter: &'a Filter,
    },
    /// A flow was opened.
    Opened {
        /// The flow.
        flow: FlowId,
        /// The destination role.
        role: &'a RoleName,
        /// What it does with slow members.
        slow: SlowMembers,
    },
    /// A flow has no room for what is to be sent.
    Refused {
        /// The flow.
        flow: FlowId,
    },
    /// The node's description has changed.
    Described,
    /// A role is dropped.
    Drops {
        /// Its inbox.
        inbox: InboxId,
    },
    /// The engine accepted a batch of multicasts.
    Accepted {
        /// The flow that carries the message.
        flow: FlowId,
        /// The destination role.
        role: &'a RoleName,
        /// The delivery guarantees.
        mode: Mode,
        /// The assigned sequence numbers, and the number of receivers.
        accepted: &'a Accepted,
        /// The messages.
        batch: &'a Batch,
    },
    /// The engine announced a large payload.
    Announced {
        /// The flow that carries the message.
        flow: FlowId,
        /// The destination role.
        role: &'a RoleName,
        /// The delivery guarantees.
        mode: Mode,
        /// The assigned sequence numbers, and the number of receivers.
        accepted: &'a Accepted,
        /// The separate flow that carries the payload's chunks.
        large: FlowId,
        /// Its headers.
        headers: &'a Headers,
        /// Its length in bytes, if that is announced.
        length: Option<u64>,
    },
    /// The engine accepted a chunk of a large payload.
    SentChunk {
        /// The payload's own flow.
        flow: FlowId,
        /// The chunk.
        chunk: &'a Bytes,
    },
    /// The engine accepted the end of a large payload.
    SentEnd {
        /// The payload's own flow.
        flow: FlowId,
        /// Whether the sender has finished the payload, rather than abandoned it.
        complete: bool,
    },
    /// The engine accepted a request to all; what it sends follows as [`Sight::Accepted`].
    Gathers {
        /// The call's id.
        call: CallId,
        /// The destination role.
        role: &'a RoleName,
        /// When it ends at the latest, on the engine's clock.
        deadline: Time,
    },
    /// The engine accepted a call to one holder.
    Calls {
        /// The call's id.
        call: CallId,
        /// The destination.
        target: &'a Target,
        /// What the holder is to do.
        kind: CallKind,
        /// The payload.
        payload: &'a Payload,
        /// When it ends at the latest, on the engine's clock.
        deadline: Time,
    },
    /// The program has cancelled a call.
    Cancels {
        /// The call.
        call: CallId,
    },
    /// The program answers a request.
    Replies {
        /// The request that is answered.
        to: ReplyTo,
        /// The reply, or the refusal.
        answer: &'a Result<Payload, Refusal>,
    },
    /// The driver passes an input from the transport to the engine.
    Hears(&'a Input),
    /// The driver has polled this output. A delivery or an event is then reported again, as [`Sight::Delivered`] or [`Sight::Told`].
    Polled(&'a Output),
    /// The engine delivers an item to an inbox.
    Delivered {
        /// The inbox.
        inbox: InboxId,
        /// For which role, if the inbox is that of a pattern.
        role: Option<&'a RoleName>,
        /// The item.
        delivery: &'a Delivery,
    },
    /// The program has taken what this ticket stands for.
    Consumed {
        /// The delivery's ticket.
        ticket: Ticket,
    },
    /// The engine reports an event.
    Told(&'a Event),
    /// The engine has no more outputs.
    AtRest,
    /// The node has left the mesh, or stops without announcing it.
    Ended {
        /// Whether it announced that it leaves.
        left: bool,
    },
}
