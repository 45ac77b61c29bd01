//! The requests with which a leader recovers attempts without a lease. `adoption.rs` answers them.

use std::time::Duration;

use bytes::Bytes;
use rolecast_queue::{AttemptId, Outcome};

use crate::error::SendError;
use crate::jobs::attempt::{ANSWERED_WITHIN, KeptWorker, is_dropped, outcome_of};
use crate::jobs::packet::{FoundAttempt, JobReply, WorkerRequest, unpack};
use crate::runtime::decode;

impl KeptWorker {
    /// Lists the worker's running and recently ended attempts; `None` if the worker does not answer.
    ///
    /// A worker that is too old for this request has no attempts that outlive their leader.
    pub(crate) async fn census(&self) -> Option<Vec<FoundAttempt>> {
        match self
            .ask(&WorkerRequest::Census(self.fence), ANSWERED_WITHIN)
            .await
        {
            Ok(reply) => Some(decode(&reply).unwrap_or_default()),
            Err(error) => is_dropped(&error).then(Vec::new),
        }
    }

    /// Waits for the outcome of an attempt. Also returns whether the worker waits for [`confirm`](Self::confirm).
    pub(crate) async fn follow(&self, attempt: AttemptId) -> (Outcome, bool) {
        let request = WorkerRequest::Follow(self.fence, attempt);
        let mut reply = self.ask(&request, Duration::MAX).await;
        let is_leaving = strip_leaving(&mut reply);
        let outcome = match reply {
            // The attempt has begun, whatever becomes of this request.
            Err(error) if !error.may_have_arrived() => Outcome::Lost,
            reply => outcome_of(reply),
        };
        (outcome, is_leaving)
    }

    /// Tells a worker that is about to leave that the outcome of an attempt is stored.
    pub(crate) async fn confirm(&self, attempt: AttemptId) {
        let request = WorkerRequest::Follow(self.fence, attempt);
        // A worker that hears nothing leaves after the grace period.
        let _ = self.ask(&request, ANSWERED_WITHIN).await;
    }
}

/// Removes [`JobReply::Leaving`] from the front of a reply; returns whether it was there.
pub(crate) fn strip_leaving(reply: &mut Result<Bytes, SendError>) -> bool {
    let Some((JobReply::Leaving, rest)) = reply.as_ref().ok().cloned().and_then(unpack) else {
        return false;
    };
    *reply = Ok(rest);
    true
}
