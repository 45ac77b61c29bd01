//! What the coordinator and the processes of a benchmark say to each other: one JSON object a line, over standard input and output.

use std::net::SocketAddr;
use std::path::PathBuf;

use rolecast::{MeshSecret, NodeId};
use serde::{Deserialize, Serialize};

use crate::bench::histogram::Histogram;
use crate::bench::plan::Plan;
use crate::bench::usage::Usage;

/// What the coordinator tells a process. The end of its input ends a process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Comes first: what to be.
    Job(Box<Job>),
    /// The measurement starts.
    Begin,
    /// All senders together have sent so many messages: what does not arrive soon is lost. A sender is told when all subscribers are through.
    End(u64),
}

/// What a process is to be.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) part: Part,
    pub(crate) access: Access,
    /// Worker threads; with 0 everything runs in the main thread.
    pub(crate) threads: usize,
    /// Which of its part it is, from 0.
    pub(crate) number: usize,
    /// Where the processes that were started before listen.
    pub(crate) peers: Vec<SocketAddr>,
}

/// Which end of the conversation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    /// Sends messages, requests or jobs.
    Sender(Plan),
    /// Sends in total order. The first of these processes are electors, with their state directories in this one.
    OrderedSender(Plan, PathBuf),
    /// Receives, and answers if it is asked.
    Subscriber(Plan),
    /// Relays for the processes behind it.
    Daemon,
    /// Finds all of so many processes.
    Joiner(usize),
    /// Keeps messages in this directory.
    Keeper(PathBuf),
}

/// The credentials that admit the benchmark's processes and no others.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Access {
    /// A mesh secret.
    Secret(String),
    /// The secret of a mesh, and the address and id of the daemon behind which the process is.
    Behind(String, SocketAddr, NodeId),
    /// The daemon of this machine admits the process, which asks the holders of this role.
    Attached(String),
}

impl Access {
    /// The secret of a new mesh.
    pub(crate) fn generate() -> Self {
        Access::Secret(MeshSecret::generate().to_string())
    }
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Access(hidden)")
    }
}

/// What a process tells the coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Word {
    /// Comes first: it listens here, with this id. A daemon has met the daemons before it by then.
    Listening(SocketAddr, NodeId),
    /// It has sent or received all of the warm-up.
    Warm,
    /// It has noted what it used before the measurement.
    Begun,
    /// It has come so far with what it has to send.
    Progress { done: u64, all: u64 },
    /// It has sent so much, and nothing follows.
    Sent(u64),
    /// It is through.
    Done(Box<Tally>),
    /// It cannot go on.
    Failed(String),
}

/// What a process has measured.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// When it began to send, in nanoseconds of `CLOCK_MONOTONIC`; 0 for a subscriber.
    pub(crate) began_ns: u64,
    /// When it received the last message or reply that counts as a delivery; 0 if there was none.
    pub(crate) ended_ns: u64,
    /// Messages received, or requests answered.
    pub(crate) delivered: u64,
    /// Messages that did not arrive.
    pub(crate) lost: u64,
    /// How long each took, if that was measured.
    pub(crate) times: Histogram,
    /// What it used during the measurement.
    pub(crate) usage: Usage,
    /// How many sockets it has open, if that was counted.
    pub(crate) sockets: u64,
}
