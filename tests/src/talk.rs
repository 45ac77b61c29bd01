//! What the `talker` is told and says: one JSON object a line, orders on its standard input, reports on its standard output.
//!
//! A talker is a process that holds the role [`ROLE`], multicasts numbered words to it when it is told to, and reports what comes.
//! The words are numbered from 1 in each round, so that reports can be compared without knowing how flows are numbered.

use std::net::SocketAddr;
use std::path::PathBuf;

use rolecast::{Dissemination, Epoch, NodeId, Order};
use serde::{Deserialize, Serialize};

/// The role that all talkers hold, and to which all of them talk.
pub const ROLE: &str = "talk";

/// What a talker is told to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Be a node: the first order, answered with [`Report::Started`].
    Start {
        /// The mesh's secret.
        secret: String,
        /// Where others of the mesh are.
        seeds: Vec<String>,
        /// Where it keeps its key.
        state_dir: PathBuf,
    },
    /// Wait until this node sees as many holders as these, none in an earlier incarnation; answered with [`Report::Sees`].
    Expect {
        /// The expected holders; later incarnations of them count too.
        incarnations: Vec<Incarnation>,
    },
    /// Multicast numbered words, answered with [`Report::Said`] and [`Report::Settled`].
    Say {
        /// The round to which they belong.
        round: u64,
        /// How they are sent.
        mode: Mode,
        /// How many; without it, until the process is killed.
        count: Option<u64>,
    },
}

/// What a talker reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Report {
    /// It listens, and holds the role.
    Started {
        /// Its incarnation.
        incarnation: Incarnation,
        /// Where it is dialled.
        addr: SocketAddr,
    },
    /// Those are the holders of the role, sorted.
    Sees {
        /// The holders.
        incarnations: Vec<Incarnation>,
    },
    /// A word came out of its inbox.
    Heard {
        /// The sender.
        from: Incarnation,
        /// The word.
        word: Word,
    },
    /// It was declared down while it was alive, and goes on in another incarnation.
    Interrupted {
        /// The round of the last words that it was told to say.
        round: u64,
    },
    /// Its inbox names messages that are lost for good.
    Lost {
        /// Their sender.
        from: Incarnation,
    },
    /// It has sent everything that it was told to.
    Said {
        /// In which round.
        round: u64,
    },
    /// Every holder of each word of the round has taken it, or is lost.
    Settled {
        /// Which round.
        round: u64,
        /// Those that are lost.
        lost: Vec<NodeId>,
    },
    /// It has declared another node down.
    Down {
        /// The node.
        node: NodeId,
    },
}

/// One incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node.
    pub node: NodeId,
    /// Its epoch.
    pub epoch: Epoch,
}

/// How words are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mode {
    /// How they spread.
    pub dissemination: Dissemination,
    /// In which order they come.
    pub order: Order,
    /// How many nodes hold a word before any delivers it.
    pub k_safe: u8,
}

/// One multicast.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Word {
    /// In which round it was said.
    pub round: u64,
    /// Its number among its sender's words, from 1.
    pub number: u64,
    /// In causal order, how far the sender had heard each talker in this round, itself included.
    pub after: Vec<(Incarnation, u64)>,
}

impl Word {
    /// The word as it is sent, padded with white space to the size of a word.
    #[must_use]
    pub fn to_payload(&self) -> Vec<u8> {
        let mut payload = serde_json::to_vec(self).expect("a word is plain data");
        // White space after the end is no part of it.
        payload.resize(payload.len().max(WORD_BYTES), b' ');
        payload
    }

    /// The word that was sent as this.
    ///
    /// # Panics
    /// If none was sent so.
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Self {
        let word = serde_json::from_slice(payload);
        let word: Word = word.unwrap_or_else(|error| panic!("no word: {error}"));
        assert_eq!(word.to_payload(), payload, "it arrives as it was sent");
        word
    }
}

/// The size of a word in bytes.
/// Some hundreds of words are far more than QUIC has in flight at once, but fit into the window of a flow (4 MiB), so that no sender waits for a process that is stopped for a while.
const WORD_BYTES: usize = 4_000;
