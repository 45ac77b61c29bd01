//! The memory budget that all clients share.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::problem::Problem;

/// The limit on all buffered payloads, to and from clients.
const BYTES_MAX: usize = 1 << 30;
/// The limit on large payloads that wait to be fetched. It is apart from the other, so that a reader that fetches nothing makes no request fail.
const SPOOL_BYTES_MAX: usize = 256 << 20;
/// The unit in which memory is counted.
const UNIT_BYTES: usize = 1 << 10;

/// A handle to the shared budget.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    units: Arc<Semaphore>,
    spool_units: Arc<Semaphore>,
    /// How many units this handle leaves free.
    headroom: usize,
}

/// A reservation, which is released on drop.
pub(crate) type Permit = OwnedSemaphorePermit;

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        MemoryBudget {
            units: Arc::new(Semaphore::new(BYTES_MAX / UNIT_BYTES)),
            spool_units: Arc::new(Semaphore::new(SPOOL_BYTES_MAX / UNIT_BYTES)),
            headroom: 0,
        }
    }

    /// A handle to the budget for large payloads that wait to be fetched.
    pub(crate) fn for_spools(&self) -> Self {
        MemoryBudget {
            units: Arc::clone(&self.spool_units),
            headroom: 0,
            ..self.clone()
        }
    }

    /// A handle for payloads that add work. It leaves a quarter of the budget to the workers that complete work.
    pub(crate) fn for_new_work(&self) -> Self {
        MemoryBudget {
            headroom: BYTES_MAX / UNIT_BYTES / 4,
            ..self.clone()
        }
    }

    /// Grows a permit to `bytes` in total, or fails with `busy`.
    pub(crate) fn grow(&self, permit: &mut Permit, bytes: usize) -> Result<(), Problem> {
        if let missing @ 1.. = bytes.saturating_sub(permit.num_permits() * UNIT_BYTES) {
            permit.merge(self.reserve(missing)?);
        }
        Ok(())
    }

    /// Reserves `bytes`, or fails with `busy`.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Permit, Problem> {
        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.units).try_acquire_many_owned(units).ok();
        let permit = permit.filter(|_| self.units.available_permits() >= self.headroom);
        permit.ok_or_else(|| {
            Problem::busy("too many payloads are in flight over HTTP: try again later")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pieces_are_charged_by_their_bytes() {
        let budget = MemoryBudget::new();
        let mut permit = budget.reserve(0).unwrap();
        for units in 1..=1_000 {
            budget.grow(&mut permit, 8 * units).unwrap();
        }
        assert_eq!(permit.num_permits(), 8_000_usize.div_ceil(UNIT_BYTES));
    }

    #[test]
    fn new_work_leaves_headroom_for_workers() {
        let budget = MemoryBudget::new();
        let new_work_budget = budget.for_new_work();
        let waiting: Vec<Permit> =
            std::iter::from_fn(|| new_work_budget.reserve(16 << 20).ok()).collect();
        assert_eq!(waiting.len(), 48);
        assert!(budget.reserve(16 << 20).is_ok());
    }
}
