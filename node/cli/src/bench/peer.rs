//! One of many nodes that all send to all.

use bytes::Bytes;
use rolecast::{Channel, Inbox, Receipt};
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use crate::bench::from_all::FromAll;
use crate::bench::mesh::settle;
use crate::bench::part::Control;
use crate::bench::payload::Payloads;
use crate::bench::plan::{Plan, Scenario};
use crate::bench::publish::report_progress;
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Order, Tally, Word};
use crate::terminal::failure::Failure;

/// Sends and receives the warm-up, and on order what is measured.
pub(crate) async fn run(
    channel: &Channel,
    inbox: &mut Inbox,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let Scenario::Mesh { secs, .. } = plan.scenario else {
        return Err(Failure::failed("only a mesh has peers"));
    };
    let mut payloads = Payloads::new(plan.size, false);
    let mut arrivals = FromAll::new(false);
    let warm = plan.warm_up();
    let (_, expected) = watch::channel(Some(warm * plan.subs() as u64));
    let (sent, taken) = tokio::join!(
        send_count(channel, &mut payloads, warm),
        arrivals.take_all(inbox, expected)
    );
    sent.and(taken)?;
    control.say(&Word::Warm)?;
    control.begin().await;

    let before = Usage::of_this_process()?;
    let began_ns = now_ns();
    let delivered_before = arrivals.delivered();
    let (expect, expected) = watch::channel(None);
    let (sent, taken) = tokio::join!(
        send_for(
            channel,
            &mut payloads,
            Duration::from_secs(secs),
            control,
            &expect,
            delivered_before
        ),
        arrivals.take_all(inbox, expected)
    );
    let expected = sent?;
    taken?;
    let delivered = arrivals.delivered() - delivered_before;
    control.say(&Word::Done(Box::new(Tally {
        began_ns,
        ended_ns: arrivals.last_ns,
        delivered,
        lost: expected.saturating_sub(delivered),
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Sends so many messages, and waits until all have taken them.
async fn send_count(channel: &Channel, payloads: &mut Payloads, count: u64) -> Result<(), Failure> {
    let mut last = None;
    for _ in 0..count {
        last = Some(send(channel, payloads.next(0)).await?);
    }
    settle(last.as_ref()).await
}

/// Sends for so long, waits until all have taken it, and learns how much all sent together, which it passes on and gives.
async fn send_for(
    channel: &Channel,
    payloads: &mut Payloads,
    time: Duration,
    control: &mut Control,
    expect: &watch::Sender<Option<u64>>,
    before: u64,
) -> Result<u64, Failure> {
    let mut progress_at = Instant::now();
    let ends = progress_at + time;
    let mut last = None;
    let mut sent = 0;
    while Instant::now() < ends {
        for _ in 0..SENT_BETWEEN_LOOKS {
            last = Some(send(channel, payloads.next(0)).await?);
        }
        sent += SENT_BETWEEN_LOOKS;
        report_progress(&mut progress_at, sent, control)?;
    }
    settle(last.as_ref()).await?;
    control.say(&Word::Sent(sent))?;
    loop {
        if let Order::Expect(count) = control.order().await {
            expect.send_replace(Some(before + count));
            return Ok(count);
        }
    }
}

async fn send(channel: &Channel, payload: Bytes) -> Result<Receipt, Failure> {
    let sent = channel.multicast(payload).await;
    sent.map_err(|error| Failure::failed(error.to_string()))
}

/// How many messages are sent before the clock is looked at.
const SENT_BETWEEN_LOOKS: u64 = 64;
