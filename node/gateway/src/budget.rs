//! How much memory all clients together may take up.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::Problem;

/// The bytes of all payloads that wait for a client, or for what a client sends.
const BYTES_MAX: usize = 1 << 30;
/// It is counted in such pieces.
const UNIT_BYTES: usize = 1 << 10;

/// What is left of it.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    units: Arc<Semaphore>,
    /// How many pieces this handle leaves free.
    headroom: usize,
}

/// A part of it, until this is dropped.
pub(crate) type Permit = OwnedSemaphorePermit;

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        let units = Arc::new(Semaphore::new(BYTES_MAX / UNIT_BYTES));
        MemoryBudget { units, headroom: 0 }
    }

    /// The same room for payloads that add to a backlog: they leave a quarter of it to those that work the backlog off.
    pub(crate) fn for_new_work(&self) -> Self {
        MemoryBudget {
            headroom: BYTES_MAX / UNIT_BYTES / 4,
            ..self.clone()
        }
    }

    /// Grows what was taken to so many bytes in all, or refuses.
    pub(crate) fn grow(&self, permit: &mut Permit, bytes: usize) -> Result<(), Problem> {
        if let missing @ 1.. = bytes.saturating_sub(permit.num_permits() * UNIT_BYTES) {
            permit.merge(self.reserve(missing)?);
        }
        Ok(())
    }

    /// Takes room for so many bytes, or refuses.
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
