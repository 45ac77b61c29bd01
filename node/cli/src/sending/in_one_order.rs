//! Messages that get their places among those of all senders.

use std::time::{Duration, Instant};

use rolecast::internal::{OrderedMulticastExt as _, Timeout};
use rolecast::{NotSent, RoleName, SendError, TotalOrder, Unknown};
use serde_json::json;

use crate::sending::messages::{Messages, send_problem};
use crate::sending::pipeline::{self, Wording, unless_closed};
use crate::sending::tally::rate;
use crate::terminal::duration::show_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{GOOD, NAME};

/// Sends every message, many at once and in order, and reports their positions.
pub(crate) async fn send_in_order(
    channel: &TotalOrder,
    mut messages: Messages,
    patience: Timeout,
    output: &Output,
) -> Result<(), Failure> {
    let wording = Wording {
        problem,
        success: "taken",
    };
    let start = Instant::now();
    let mut sent = 0;
    let mut last = None;
    let headers = messages.headers().clone();
    let send = |payload| {
        channel
            .multicast(payload)
            .headers(&headers)
            .within(patience)
    };
    let role = messages.role().clone();
    let has_lines = messages.are_lines();
    let result = pipeline::send_all(
        &mut messages,
        IN_FLIGHT_MAX,
        wording,
        send,
        |line, receipt| {
            sent += 1;
            last = Some(receipt.position());
            if output.is_json() && has_lines {
                return unless_closed(output.object(&json!({
                    "event": "position", "role": role.as_str(), "line": line, "position": last,
                })));
            }
            Ok(())
        },
    )
    .await;
    unless_closed(report(&role, sent, last, start.elapsed(), output))?;
    result
}

fn report(
    role: &RoleName,
    sent: u64,
    last: Option<u64>,
    took: Duration,
    output: &Output,
) -> Result<(), Failure> {
    if output.is_json() {
        return output.object(&json!({
            "event": "receipt", "mode": "total-order", "role": role.as_str(),
            "messages": sent, "position": last, "ms": took.as_secs_f64() * 1_000.0,
        }));
    }
    let Some(last) = last else {
        // Why there is none is said as an error, unless there was no line.
        return Ok(());
    };
    let place = match sent {
        1 => "at",
        _ => "the last one at",
    };
    output.line(format_args!(
        "{} to {NAME}{role}{NAME:#}, {GOOD}in order{GOOD:#}, {place} @{last} in {}{}",
        human::number_of(usize::try_from(sent).unwrap_or(usize::MAX), "message"),
        show_duration(took),
        rate(sent, took)
    ))
}

/// Says in one sentence why a message has no position, or none that is known, and what to do.
fn problem(role: &RoleName, error: &SendError) -> String {
    match error {
        SendError::NotSent(NotSent::TimedOut) => {
            "not sent: no majority of the electors was in reach in time; `rolecast electors` shows them"
                .to_owned()
        }
        SendError::Unknown(Unknown::TimedOut) => {
            "unknown whether it is in order: the electors did not say so in time; `rolecast electors` shows them"
                .to_owned()
        }
        SendError::NotSent(NotSent::TooLarge { bytes, max }) => format!(
            "not sent: the message has {} bytes, and {} is the most that one can have in one order; send it without --total-order",
            human::count(*bytes as u64),
            human::count(*max as u64)
        ),
        error => send_problem(role, error),
    }
}

/// The most messages in flight: those that wait for an answer travel together.
const IN_FLIGHT_MAX: usize = 4_096;
