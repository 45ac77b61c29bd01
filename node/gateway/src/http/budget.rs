//! Admits the gateway's buffers into the node's memory, or refuses them with the cause.

use rolecast::internal::{Charge, Memory, Share};

use crate::http::problem::Problem;

/// A handle on one share of the node's memory.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    memory: Memory,
    share: Share,
    reach: Reach,
}

/// How much of its share a handle may use.
#[derive(Clone, Copy, Debug)]
enum Reach {
    Half,
    Allowance,
    Reserve,
}

impl MemoryBudget {
    /// A handle for what adds work.
    pub(crate) fn new(memory: &Memory, share: Share) -> Self {
        MemoryBudget {
            memory: memory.clone(),
            share,
            reach: Reach::Allowance,
        }
    }

    /// A handle for what ends work. It finds room even when new work has filled the share.
    pub(crate) fn with_reserve(memory: &Memory, share: Share) -> Self {
        MemoryBudget {
            reach: Reach::Reserve,
            ..MemoryBudget::new(memory, share)
        }
    }

    /// A handle for large payloads that no reader has begun to fetch. They can wait at their senders too, so they leave half of the room to other work.
    pub(crate) fn for_spools(memory: &Memory) -> Self {
        MemoryBudget {
            reach: Reach::Half,
            ..MemoryBudget::new(memory, Share::Large)
        }
    }

    /// Reserves `bytes` until the result is dropped, or fails with `busy`.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Charge, Problem> {
        self.check(bytes)?;
        Ok(self.memory.charge(self.share, bytes))
    }

    /// Grows a reservation to `bytes` in total, or fails with `busy`.
    pub(crate) fn grow(&self, charge: &mut Charge, bytes: usize) -> Result<(), Problem> {
        if let missing @ 1.. = bytes.saturating_sub(charge.bytes()) {
            // A share that has nothing else takes a body of any size, also in pieces.
            if self.memory.used(self.share) > charge.bytes() {
                self.check(missing)?;
            }
            charge.add(missing);
        }
        Ok(())
    }

    /// Fails with `busy` if there is no room for `bytes`.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), Problem> {
        let MemoryBudget { memory, share, .. } = self;
        let has_room = match self.reach {
            Reach::Half => memory.admits(*share, memory.used(*share) + 2 * bytes),
            Reach::Allowance => memory.admits(*share, bytes),
            Reach::Reserve => memory.admits_into_reserve(*share, bytes),
        };
        if has_room || bytes == 0 {
            Ok(())
        } else {
            Err(out_of_memory(&self.memory, self.share))
        }
    }
}

/// The refusal of work for which a share has no room.
#[cold]
pub(crate) fn out_of_memory(memory: &Memory, share: Share) -> Problem {
    // With a limit, another share may have left little to this one.
    let largest = memory.limit().and_then(|_| memory.filled_by());
    Problem::busy(format!(
        "the node's memory is full, mostly of {}: try again later, or raise its `--memory-max`",
        largest.unwrap_or(share).contents()
    ))
}
