//! A state that shows whether two voters applied the same commands: a hash chained over them.

use rolecast_quorum::{StateMachine, Watermarks};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chain {
    pub(crate) generation: u64,
    pub(crate) count: u64,
    pub(crate) hash: u64,
}

/// A link of the chain, as one voter has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Link {
    pub(crate) generation: u64,
    pub(crate) index: u64,
    pub(crate) hash: u64,
}

impl StateMachine for Chain {
    type Command = u64;
    type Effect = Link;

    fn bootstrap(number: u64) -> Self {
        Chain {
            generation: number,
            count: 0,
            hash: 7,
        }
    }

    fn apply(&mut self, command: &u64) -> Link {
        self.count += 1;
        self.hash = (self.hash ^ command)
            .wrapping_mul(0x100_0000_01b3)
            .rotate_left(17);
        Link {
            generation: self.generation,
            index: self.count,
            hash: self.hash,
        }
    }

    fn bytes(_: &u64) -> usize {
        8
    }

    fn watermarks(&self) -> Watermarks {
        Watermarks {
            number: self.generation,
            ..Watermarks::default()
        }
    }
}
