//! What a replicated log drives.

use std::fmt::Debug;
use std::hash::Hash;

use crate::durable::Watermarks;
use crate::voter::Voter;

/// A deterministic state that every voter brings forward with the same commands in the same order.
///
/// It is small, because it travels whole to a voter that is too far behind.
pub trait StateMachine: Clone + Debug {
    /// What the log holds.
    type Command: Clone + Debug + Eq + Hash;
    /// What follows from a command for the world outside.
    type Effect: Clone + Debug + Eq + Hash;

    /// The state with which a founding begins.
    ///
    /// `number` is larger than that of every earlier founding.
    fn bootstrap(number: u64) -> Self;

    /// Applies the next decided command.
    fn apply(&mut self, command: &Self::Command) -> Self::Effect;

    /// How much memory a command takes, roughly.
    fn bytes(command: &Self::Command) -> usize;

    /// What the next founding has to respect of this state.
    fn watermarks(&self) -> Watermarks {
        Watermarks::default()
    }

    /// Whether the leases of earlier foundings have run out.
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
    /// The log ends here, and goes on among these voters.
    Reconfigure(Vec<Voter>),
}
