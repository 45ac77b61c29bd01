//! How much memory all clients together may take up.

use std::sync::Arc;

use hyper::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::Problem;

/// The bytes of all payloads that wait for a client, or for what a client sends.
const BYTES_MAX: usize = 1 << 30;
/// It is counted in such pieces.
const PIECE_BYTES: usize = 1 << 10;

/// What is left of it.
#[derive(Clone, Debug)]
pub(crate) struct Room(Arc<Semaphore>);

/// A part of it, until this is dropped.
pub(crate) type Taken = OwnedSemaphorePermit;

impl Room {
    pub(crate) fn new() -> Self {
        Room(Arc::new(Semaphore::new(BYTES_MAX / PIECE_BYTES)))
    }

    /// Takes room for so many bytes, or refuses.
    pub(crate) fn take(&self, bytes: usize) -> Result<Taken, Problem> {
        let pieces = u32::try_from(bytes.div_ceil(PIECE_BYTES)).unwrap_or(u32::MAX);
        Arc::clone(&self.0)
            .try_acquire_many_owned(pieces)
            .map_err(|_| {
                let detail = "too many payloads are in flight over HTTP: try again later";
                Problem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", detail)
            })
    }
}
