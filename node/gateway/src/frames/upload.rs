//! The continuations of a call's body, from the connection to the call's handler.
//!
//! The node grants credit as the handler reads, so a receiver that is slow holds up no other call.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::stream;
use rolecast::internal::Charge;
use tokio::sync::mpsc;

use super::codec::{Credit, Frame};
use super::exchange::Exchange;
use crate::http::body::Chunks;
use crate::http::budget::MemoryBudget;
use crate::http::problem::Problem;

/// The credit with which each call begins.
const WINDOW_BYTES: usize = 256 << 10;

/// The connection's end.
pub(crate) struct Upload {
    /// The credit and the budget bound it.
    pieces: mpsc::UnboundedSender<Piece>,
    unread_bytes: Arc<AtomicUsize>,
}

struct Piece {
    bytes: Bytes,
    is_last: bool,
    _memory: Charge,
}

impl Upload {
    /// Returns it with the handler's end, which fails if this is dropped before the last frame.
    pub(crate) fn begin(exchange: Arc<Exchange>) -> (Self, Chunks) {
        let (pieces, mut arrived) = mpsc::unbounded_channel();
        let upload = Upload {
            pieces,
            unread_bytes: Arc::default(),
        };
        let unread_bytes = Arc::clone(&upload.unread_bytes);
        let mut is_complete = false;
        let rest = stream::poll_fn(move |cx| {
            arrived.poll_recv(cx).map(|piece| {
                let Some(Piece { bytes, is_last, .. }) = piece else {
                    // The call was cancelled or refused, and its handler must not take the pieces so far for the whole body.
                    return (!is_complete).then(|| Err(io::ErrorKind::UnexpectedEof.into()));
                };
                is_complete = is_last;
                unread_bytes.fetch_sub(bytes.len(), Ordering::SeqCst);
                if !is_last {
                    let credit = Credit {
                        bytes: bytes.len() as u32,
                        slots: 0,
                    };
                    exchange.outbox.push(&credit.frame(exchange.id));
                }
                Some(Ok(bytes))
            })
        });
        (upload, Box::pin(rest))
    }

    /// Passes a continuation on, and returns itself if more follow.
    pub(crate) fn push(
        self,
        frame: &Frame,
        budget: &MemoryBudget,
    ) -> Result<Option<Self>, Problem> {
        let length = frame.content.len();
        if self.unread_bytes.fetch_add(length, Ordering::SeqCst) + length > WINDOW_BYTES {
            return Err(Problem::malformed("the body of a call exceeds its credit"));
        }
        // Empty pieces cost no credit, and could fill the channel without bound.
        if length > 0 || !frame.has_more {
            let piece = Piece {
                _memory: budget.reserve(length)?,
                // A slice would keep the whole message in memory, which the budget does not count.
                bytes: Bytes::copy_from_slice(&frame.content),
                is_last: !frame.has_more,
            };
            // The handler may have refused the body.
            drop(self.pieces.send(piece));
        }
        Ok(frame.has_more.then_some(self))
    }
}
