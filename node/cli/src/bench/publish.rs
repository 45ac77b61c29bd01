//! A sender of multicasts.

use std::time::Duration;

use bytes::Bytes;
use rolecast::{Channel, Receipt};
use tokio::time::{Instant, sleep_until};

use crate::bench::part::Control;
use crate::bench::payload::Payloads;
use crate::bench::plan::{Plan, Scenario};
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Tally, Word};
use crate::terminal::failure::Failure;

/// The sending end, so that one loop serves plain and ordered multicasts.
pub(crate) trait Sink {
    /// Sends a payload to all subscribers; waits while they are too slow.
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure>;

    /// Waits until all that was sent has arrived, if that can be known.
    async fn settle(&mut self) -> Result<(), Failure>;
}

/// How much one sender sends, and how fast.
#[derive(Clone, Copy)]
pub(crate) enum Pace {
    /// So many messages, as fast as the subscribers take them.
    Count(u64),
    /// For so many seconds, as fast as the subscribers take them.
    Secs(u64),
    /// `rate` messages a second, for `secs` seconds.
    Rate { rate: u64, secs: u64 },
}

/// Sends the warm-up, and on order what is measured.
pub(crate) async fn run(
    mut sink: impl Sink,
    pace: Pace,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let sink = &mut sink;
    let payloads = &mut Payloads::new(plan.size, plan.is_stamped());
    let warm = plan.warm_up();
    if let (Scenario::Order { .. }, Pace::Rate { rate, .. }) = (plan.scenario, pace) {
        // This takes long enough for electors that have just started to settle on their leader.
        send_at(sink, payloads, warm, rate.max(warm), control).await?;
    } else {
        send_all(sink, payloads, warm, control).await?;
    }
    sink.settle().await?;
    control.say(&Word::Warm)?;
    control.begin().await;

    let before = Usage::of_this_process()?;
    let began_ns = now_ns();
    let sent = match pace {
        Pace::Count(count) => send_all(sink, payloads, count, control).await?,
        Pace::Secs(secs) => send_for(sink, payloads, secs, control).await?,
        Pace::Rate { rate, secs } => send_at(sink, payloads, rate * secs, rate, control).await?,
    };
    sink.settle().await?;
    // The sender's CPU time counts until all subscribers are through.
    control.say(&Word::Sent(sent))?;
    control.end().await;
    control.say(&Word::Done(Box::new(Tally {
        began_ns,
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Sends so many messages, as fast as the subscribers take them.
async fn send_all(
    sink: &mut impl Sink,
    payloads: &mut Payloads,
    count: u64,
    control: &mut Control,
) -> Result<u64, Failure> {
    let mut sent = 0;
    while sent < count {
        let upto = count.min(sent + SENT_BETWEEN_REPORTS);
        for _ in sent..upto {
            sink.send(payloads.next(0)).await?;
        }
        sent = upto;
        control.progress(sent, count)?;
    }
    Ok(sent)
}

/// Sends for so long, as fast as the subscribers take it; returns how many messages that were.
async fn send_for(
    sink: &mut impl Sink,
    payloads: &mut Payloads,
    secs: u64,
    control: &mut Control,
) -> Result<u64, Failure> {
    let start = Instant::now();
    let mut sent = 0;
    loop {
        let passed_ms = start.elapsed().as_millis() as u64;
        if passed_ms >= secs * 1_000 {
            return Ok(sent);
        }
        control.progress(passed_ms, secs * 1_000)?;
        for _ in 0..SENT_BETWEEN_LOOKS {
            sink.send(payloads.next(0)).await?;
        }
        sent += SENT_BETWEEN_LOOKS;
    }
}

/// Sends at a rate.
///
/// A message is stamped with the moment at which it was due; only what the timer is late does not count, since that is not the mesh's doing.
/// So when flow control holds the publisher back, the messages that become due meanwhile show how long they waited.
async fn send_at(
    sink: &mut impl Sink,
    payloads: &mut Payloads,
    count: u64,
    rate: u64,
    control: &mut Control,
) -> Result<u64, Failure> {
    let start = Instant::now();
    let start_ns = now_ns();
    let mut sent = 0;
    while sent < count {
        sleep_until(start + Duration::from_nanos(due_ns(sent, rate))).await;
        let awake_ns = now_ns();
        while sent < count && start_ns + due_ns(sent, rate) <= now_ns() {
            let stamp_ns = awake_ns.max(start_ns + due_ns(sent, rate));
            sink.send(payloads.next(stamp_ns)).await?;
            sent += 1;
        }
        control.progress(sent, count)?;
    }
    Ok(sent)
}

/// When a message is due, in nanoseconds after the first.
fn due_ns(number: u64, rate: u64) -> u64 {
    (u128::from(number) * 1_000_000_000 / u128::from(rate)) as u64
}

/// Sends plain multicasts, to one role or to several in turn.
pub(crate) struct MeshSink {
    /// Each role, and the receipt of what was sent to it last.
    roles: Vec<(Channel, Option<Receipt>)>,
    next: usize,
}

impl MeshSink {
    pub(crate) fn new(channels: impl Iterator<Item = Channel>) -> Self {
        MeshSink {
            roles: channels.map(|channel| (channel, None)).collect(),
            next: 0,
        }
    }
}

impl Sink for MeshSink {
    #[inline]
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure> {
        if self.next == self.roles.len() {
            self.next = 0;
        }
        let (channel, last) = &mut self.roles[self.next];
        *last = Some(channel.multicast(payload).await.map_err(Failure::failed)?);
        self.next += 1;
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        // An acknowledgement also covers everything that was sent to the role before.
        for receipt in self.roles.iter().filter_map(|(_, last)| last.as_ref()) {
            let outcome = receipt.acked().await.map_err(Failure::failed)?;
            if !outcome.is_complete() {
                return Err(Failure::failed(format!(
                    "{} receivers went away in the middle of the measurement",
                    outcome.lost.len()
                )));
            }
        }
        Ok(())
    }
}

/// How many messages are sent before the clock is read: to end in time, and to report progress.
const SENT_BETWEEN_LOOKS: u64 = 64;
const SENT_BETWEEN_REPORTS: u64 = 1_024;
