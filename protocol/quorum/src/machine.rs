//! The state machine that a replicated log drives.

use std::fmt::Debug;
use std::hash::Hash;

use crate::durable::Watermarks;
use crate::usage::GenerationUsage;
use crate::voter::Voter;

/// A deterministic state machine, to which every voter applies the same commands in the same order.
///
/// It has to be small: a snapshot is a clone, sent in one message to a voter that is too far behind.
pub trait StateMachine: Clone + Debug {
    /// The payload of a log entry.
    type Command: Clone + Debug + Eq + Hash;
    /// The result of applying a command.
    type Effect: Clone + Debug + Eq + Hash;

    /// The initial state of a generation.
    ///
    /// `number` is larger than that of every earlier generation.
    fn bootstrap(number: u64) -> Self;

    /// Applies the next committed command.
    fn apply(&mut self, command: &Self::Command) -> Self::Effect;

    /// How much memory a command takes, roughly.
    fn bytes(command: &Self::Command) -> usize;

    /// The high-water marks that the next generation has to respect.
    fn watermarks(&self) -> Watermarks {
        Watermarks::default()
    }

    /// The channels in which this generation may have ordered a message.
    fn usage(&self) -> GenerationUsage {
        GenerationUsage::of([])
    }

    /// Whether the leases of earlier generations have run out.
    fn is_open(&self) -> bool {
        true
    }
}

/// One entry of a log.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(test, derive(Hash))]
pub enum Entry<C> {
    /// A command to the state machine.
    Command(C),
    /// The last entry of a group. The next group consists of these voters.
    Reconfigure(Vec<Voter>),
}
