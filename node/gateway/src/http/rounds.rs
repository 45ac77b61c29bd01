//! Bounds the cost of a question that any client may ask, and that is dear to answer.
//!
//! The question is answered in rounds, one at a time and at a limited rate, and all requests that wait share the next round.
//! Unlike with a cache, no request gets an answer from before its arrival.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// The least time between the beginnings of two rounds.
const INTERVAL: Duration = Duration::from_millis(250);

/// The rounds of one question.
#[derive(Debug, Default)]
pub(crate) struct Rounds<T> {
    begun: AtomicU64,
    last: Mutex<Option<Round<T>>>,
}

#[derive(Debug)]
struct Round<T> {
    began: Instant,
    /// `None` if the request that ran the round was cancelled.
    answer: Option<T>,
}

impl<T: Clone> Rounds<T> {
    /// The answer of a round that begins after this call. `ask` is polled only if no other request runs that round. Cancel safe.
    pub(crate) async fn answer(&self, ask: impl Future<Output = T>) -> T {
        let begun_before = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some(round) = &*last {
            // A round that has begun while this request waited for the lock is recent enough for it.
            if let Some(answer) = &round.answer
                && self.begun.load(Ordering::SeqCst) > begun_before
            {
                return answer.clone();
            }
            sleep_until(round.began + INTERVAL).await;
        }
        self.begun.fetch_add(1, Ordering::SeqCst);
        // The round is recorded before it is asked, so that a cancelled one counts towards the rate too.
        let round = last.insert(Round {
            began: Instant::now(),
            answer: None,
        });
        round.answer.insert(ask.await).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures_util::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_requests_share_few_rounds_and_none_gets_an_earlier_answer() {
        let rounds = Rounds::default();
        let asked = Cell::new(0);
        let ask = async || {
            asked.set(asked.get() + 1);
            let began = Instant::now();
            sleep(Duration::from_millis(20)).await;
            Some(began)
        };
        let request = async |ms| {
            sleep(Duration::from_millis(ms)).await;
            let arrived = Instant::now();
            assert!(rounds.answer(ask()).await >= Some(arrived));
            assert!(arrived.elapsed() < 2 * INTERVAL);
        };
        join_all((0..1_000).map(request)).await;
        assert!(asked.get() <= 6, "{} rounds", asked.get());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_hang_up_cause_no_more_rounds() {
        let rounds = Rounds::<()>::default();
        let asked = Cell::new(0);
        for _ in 0..100 {
            let ask = async {
                asked.set(asked.get() + 1);
                pending::<()>().await;
            };
            let answer = timeout(Duration::from_millis(10), rounds.answer(ask)).await;
            assert!(answer.is_err());
        }
        assert!((2..=6).contains(&asked.get()), "{} rounds", asked.get());
    }
}
