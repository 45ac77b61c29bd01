//! Messages that go to one holder each.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::time::{Duration, Instant};

use rolecast::{Bytes, Delivered, NodeId, RoleName, SendError};
use serde_json::json;

use crate::sending::messages::{Messages, send_problem};
use crate::sending::pipeline::{self, Wording};
use crate::sending::tally::rate;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{GOOD, NAME};

/// Sends every message with `send`, many at once and in order, and reports who took them.
pub(crate) async fn send_singles<F>(
    mut messages: Messages,
    send: impl Fn(Bytes) -> F,
    output: &Output,
) -> Result<(), Failure>
where
    F: IntoFuture<Output = Result<Delivered, SendError>>,
{
    let start = Instant::now();
    let mut taken = Taken::default();
    let sent = pipeline::send_all(
        &mut messages,
        OUTSTANDING_MAX,
        Wording {
            problem: send_problem,
            success: "taken",
        },
        send,
        |_, delivered: Delivered| {
            *taken.by.entry(delivered.node).or_default() += 1;
            Ok(())
        },
    )
    .await;
    taken.report(messages.role(), start.elapsed(), output)?;
    sent
}

/// How many messages each node took.
#[derive(Default)]
struct Taken {
    by: BTreeMap<NodeId, u64>,
}

impl Taken {
    fn total(&self) -> u64 {
        self.by.values().sum()
    }

    fn report(&self, role: &RoleName, took: Duration, output: &Output) -> Result<(), Failure> {
        let total = self.total();
        if output.is_json() {
            let by: Vec<_> = self
                .by
                .iter()
                .map(|(node, messages)| json!({ "node": node.to_hex(), "messages": messages }))
                .collect();
            return output.object(&json!({
                "event": "receipt", "mode": "single", "role": role.as_str(),
                "messages": total, "taken_by": by, "ms": took.as_secs_f64() * 1_000.0,
            }));
        }
        if total == 0 {
            return output.line("nothing was taken");
        }
        let by: Vec<String> = self
            .by
            .iter()
            .map(|(node, messages)| match self.by.len() {
                1 => format!("{NAME}{node}{NAME:#}"),
                _ => format!("{NAME}{node}{NAME:#} ({})", human::count(*messages)),
            })
            .collect();
        output.line(format_args!(
            "{} to {NAME}{role}{NAME:#}, {GOOD}taken by{GOOD:#} {} in {}{}",
            human::number_of(usize::try_from(total).unwrap_or(usize::MAX), "message"),
            by.join(", "),
            crate::terminal::duration::show_duration(took),
            rate(total, took)
        ))
    }
}

/// The most messages in flight.
const OUTSTANDING_MAX: usize = 256;
