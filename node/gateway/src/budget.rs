//! How much memory all clients together may take up.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::Problem;

/// The bytes of all payloads that wait for a client, or for what a client sends.
const BYTES_MAX: usize = 1 << 30;
/// It is counted in such pieces.
const PIECE_BYTES: usize = 1 << 10;

/// What is left of it.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    pieces: Arc<Semaphore>,
    /// How many pieces this handle leaves free.
    spared: usize,
}

/// A part of it, until this is dropped.
pub(crate) type Taken = OwnedSemaphorePermit;

impl Room {
    pub(crate) fn new() -> Self {
        let pieces = Arc::new(Semaphore::new(BYTES_MAX / PIECE_BYTES));
        Room { pieces, spared: 0 }
    }

    /// The same room for payloads that add to a backlog: they leave a quarter of it to those that work the backlog off.
    pub(crate) fn for_new_work(&self) -> Self {
        Room {
            spared: BYTES_MAX / PIECE_BYTES / 4,
            ..self.clone()
        }
    }

    /// Grows what was taken to so many bytes in all, or refuses.
    pub(crate) fn grow(&self, taken: &mut Taken, bytes: usize) -> Result<(), Problem> {
        if let missing @ 1.. = bytes.saturating_sub(taken.num_permits() * PIECE_BYTES) {
            taken.merge(self.take(missing)?);
        }
        Ok(())
    }

    /// Takes room for so many bytes, or refuses.
    pub(crate) fn take(&self, bytes: usize) -> Result<Taken, Problem> {
        let pieces = u32::try_from(bytes.div_ceil(PIECE_BYTES)).unwrap_or(u32::MAX);
        let taken = Arc::clone(&self.pieces).try_acquire_many_owned(pieces).ok();
        let taken = taken.filter(|_| self.pieces.available_permits() >= self.spared);
        taken.ok_or_else(|| {
            Problem::busy("too many payloads are in flight over HTTP: try again later")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pieces_are_charged_by_their_bytes() {
        let room = Room::new();
        let mut taken = room.take(0).unwrap();
        for pieces in 1..=1_000 {
            room.grow(&mut taken, 8 * pieces).unwrap();
        }
        assert_eq!(taken.num_permits(), 8_000_usize.div_ceil(PIECE_BYTES));
    }

    #[test]
    fn new_work_leaves_room_for_workers() {
        let room = Room::new();
        let new_work = room.for_new_work();
        let waiting: Vec<Taken> = std::iter::from_fn(|| new_work.take(16 << 20).ok()).collect();
        assert_eq!(waiting.len(), 48);
        assert!(room.take(16 << 20).is_ok());
    }
}
