//! Awaits receipts beyond their default timeout, because each model decides itself how long one may take.

use rolecast::{Outcome, Receipt, Unknown};

pub(super) async fn outcome_of(receipt: &Receipt) -> Result<Outcome, Unknown> {
    loop {
        match receipt.acked().await {
            Err(Unknown::TimedOut) => {}
            outcome => return outcome,
        }
    }
}
