//! A few futures that one task waits for together.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

/// Futures whose results are taken as they complete.
///
/// Every wake-up polls all of them, so they should be few.
pub(crate) struct FutureSet<T> {
    running: Vec<Pin<Box<dyn Future<Output = T> + Send>>>,
}

impl<T> FutureSet<T> {
    pub(crate) fn new() -> Self {
        FutureSet {
            running: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, future: impl Future<Output = T> + Send + 'static) {
        self.running.push(Box::pin(future));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// The next results, at least one, in the order in which the futures were handed in. Waits for ever if there are none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<T> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Vec<T>> {
        let mut results = Vec::new();
        self.running
            .retain_mut(|future| match future.as_mut().poll(cx) {
                Poll::Ready(result) => {
                    results.push(result);
                    false
                }
                Poll::Pending => true,
            });
        if results.is_empty() {
            Poll::Pending
        } else {
            Poll::Ready(results)
        }
    }
}
