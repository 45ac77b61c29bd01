//! The ends of a measurement, so that one loop serves multicasts, ordered messages, requests and jobs.

use bytes::Bytes;

use crate::terminal::failure::Failure;

/// The sending end of a fan-out.
pub(crate) trait Sink {
    /// Sends a payload to all subscribers, or gathers it to be sent; waits while they are too slow.
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure>;

    /// Sends what has been gathered.
    async fn flush(&mut self) -> Result<(), Failure>;

    /// Waits until all that was sent has arrived, if that can be known.
    async fn settle(&mut self) -> Result<(), Failure>;
}

/// One who asks.
pub(crate) trait Caller {
    /// Sends a request and waits for its reply, which must be the same payload.
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure>;
}

/// One who answers.
pub(crate) trait Replier {
    /// Answers every request with its own payload, for ever.
    async fn serve(self) -> Result<(), Failure>;
}
