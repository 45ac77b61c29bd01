//! Calls: anycasts, unicasts and requests, which end with an answer from a holder.
//!
//! This file has the state of a pending call, which the caller and the driver share.
//! Begin with `request.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `request.rs` | calls to one holder: requests, anycasts and unicasts |
//! | `request_all.rs` | requests to every holder, and the stream of their answers |
//! | `responder.rs` | the holder's side: replying to a request |
//! | `cancelled.rs` | the received requests that no sender awaits |

pub(crate) mod cancelled;
pub(crate) mod request;
pub(crate) mod request_all;
pub(crate) mod responder;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rolecast_protocol::{Answer as EngineAnswer, CallId, Headers, Origin};
use tokio::sync::oneshot;

use crate::error::NotSent;
use crate::messaging::calls::request_all::Answer;
use crate::node::driver::command::Command;
use crate::node::shared::{CallPermit, Shared};
use crate::runtime::queue::Queue;

/// What the driver keeps of an outstanding call.
pub(crate) struct CallSlot {
    pub(crate) end: ResultSender,
    /// Counts the call as outstanding.
    pub(crate) _permit: CallPermit,
}

/// How a call to one holder ended.
pub(crate) struct CallResult {
    /// The incarnation of the holder, if the call reached one.
    pub(crate) at: Option<Origin>,
    pub(crate) answer: EngineAnswer,
    /// Whether the call was not sent although its holder can be reached.
    pub(crate) has_lacked_room: bool,
    pub(crate) headers: Headers,
}

/// Where the result of a call goes.
pub(crate) enum ResultSender {
    /// To the caller of one holder.
    One(oneshot::Sender<Result<CallResult, NotSent>>),
    /// To the caller of a request to all holders.
    Many {
        state: Arc<CallState>,
        /// The answers, as they come.
        queue: Arc<Queue<Answer>>,
        /// Whether the request was sent.
        sent: Option<oneshot::Sender<Result<usize, NotSent>>>,
    },
}

impl CallSlot {
    /// Whether the caller has stopped waiting.
    pub(crate) fn is_cancelled(&self) -> bool {
        match &self.end {
            ResultSender::One(end) => end.is_closed(),
            ResultSender::Many { state, .. } => state.cancelled.load(Ordering::Acquire),
        }
    }

    /// Reports how many holders the request was sent to.
    pub(crate) fn sent(&mut self, holders: usize) {
        if let ResultSender::Many { sent, .. } = &mut self.end
            && let Some(sent) = sent.take()
        {
            // The caller may have gone.
            let _ = sent.send(Ok(holders));
        }
    }

    /// Reports that nothing was sent.
    pub(crate) fn fail(self, why: NotSent) {
        match self.end {
            // The caller may have gone.
            ResultSender::One(end) => drop(end.send(Err(why))),
            ResultSender::Many { queue, sent, .. } => {
                queue.close();
                if let Some(sent) = sent {
                    drop(sent.send(Err(why)));
                }
            }
        }
    }
}

/// Identifies a request to all for the caller and the driver, before and after the engine has numbered it.
pub(crate) struct CallState {
    id: AtomicU64,
    cancelled: AtomicBool,
}

impl CallState {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(CallState {
            id: AtomicU64::new(UNNUMBERED),
            cancelled: AtomicBool::new(false),
        })
    }

    /// Records that the engine has taken the call under this number.
    pub(crate) fn numbered(&self, id: CallId) {
        self.id.store(id.0, Ordering::Release);
    }

    /// The call's number, once the engine has taken the call.
    pub(crate) fn id(&self) -> Option<CallId> {
        match self.id.load(Ordering::Acquire) {
            UNNUMBERED => None,
            id => Some(CallId(id)),
        }
    }
}

/// Cancels a request to all when it is dropped before its end.
pub(crate) struct CancelOnDrop {
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Arc<CallState>,
    pub(crate) armed: bool,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if self.armed {
            self.state.cancelled.store(true, Ordering::Release);
            // A closed node has cancelled everything already.
            let _ = self.shared.submit(Command::CancelAll {
                call: Arc::clone(&self.state),
            });
        }
    }
}

/// The engine's call numbers never reach this value.
const UNNUMBERED: u64 = u64::MAX;
