//! Several nodes that send to the same subscribers: in one order, or each in its own.

use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rolecast::{
    Channel, ElectorState, Inbox, Node, OrderedMulticast, OrderedReceipt, SendError, TotalOrder,
};
use tokio::sync::watch;
use tokio::task::{Unconstrained, unconstrained};
use tokio::time::{Instant, sleep};

use crate::bench::ends::Sink;
use crate::bench::from_all::FromAll;
use crate::bench::mesh::MeshSink;
use crate::bench::part::Control;
use crate::bench::payload::Payloads;
use crate::bench::plan::{Crowd, Plan};
use crate::bench::publish::{report_progress, send_at};
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Order, Tally, Word};
use crate::terminal::failure::Failure;

/// Waits until messages can be put in order, so that a role begins where the first one is.
pub(crate) async fn await_leader(node: &Node) -> Result<(), Failure> {
    let deadline = Instant::now() + LED_WITHIN;
    while Instant::now() < deadline {
        let electors = node.electors().await;
        let mut states = electors.iter().map(|elector| elector.state);
        if states.any(|state| state == ElectorState::Leads) {
            return Ok(());
        }
        sleep(LOOK_EVERY).await;
    }
    Err(Failure::failed("the electors did not agree on a leader"))
}

/// Sends the warm-up, and on order what is measured.
pub(crate) async fn send(
    channel: Channel,
    crowd: Crowd,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    if crowd.is_ordered {
        let channel = channel.total_order();
        run(
            &mut OrderedSink::new(&channel, plan.size),
            crowd,
            plan,
            control,
        )
        .await
    } else {
        run(&mut MeshSink::new(channel), crowd, plan, control).await
    }
}

async fn run(
    sink: &mut impl Sink,
    crowd: Crowd,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let mut payloads = Payloads::new(plan.size, plan.is_stamped());
    let own_rate = crowd.rate.map(|rate| (rate / crowd.senders as u64).max(1));
    if let Some(rate) = own_rate {
        // This takes long enough for electors that have just started to settle on their leader.
        let count = plan.warm_up();
        send_at(sink, &mut payloads, count, rate.max(count), control).await?;
    } else {
        for _ in 0..plan.warm_up() {
            sink.send(payloads.next(now_ns())).await?;
        }
    }
    sink.settle().await?;
    control.say(&Word::Warm)?;
    control.begin().await;

    let before = Usage::of_this_process()?;
    let began_ns = now_ns();
    let sent = match own_rate {
        Some(rate) => {
            let count = rate * crowd.secs;
            send_at(sink, &mut payloads, count, rate, control).await?;
            count
        }
        None => {
            send_for(
                sink,
                &mut payloads,
                Duration::from_secs(crowd.secs),
                control,
            )
            .await?
        }
    };
    sink.settle().await?;
    let ended_ns = now_ns();
    control.say(&Word::Sent(sent))?;
    control.end().await;
    control.say(&Word::Done(Box::new(Tally {
        began_ns,
        ended_ns,
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Sends for so long, as fast as it goes; gives how many messages that were.
async fn send_for(
    sink: &mut impl Sink,
    payloads: &mut Payloads,
    time: Duration,
    control: &Control,
) -> Result<u64, Failure> {
    let mut progress_at = Instant::now();
    let ends = progress_at + time;
    let mut sent = 0;
    while Instant::now() < ends {
        for _ in 0..SENT_BETWEEN_LOOKS {
            sink.send(payloads.next(0)).await?;
        }
        sent += SENT_BETWEEN_LOOKS;
        report_progress(&mut progress_at, sent, control)?;
    }
    Ok(sent)
}

/// Receives the warm-up and what is measured of all senders, and says what came of it.
pub(crate) async fn receive(
    inbox: &mut Inbox,
    crowd: Crowd,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let mut arrivals = FromAll::new(plan.is_stamped());
    let warm = plan.warm_up() * crowd.senders as u64;
    let (_, expected) = watch::channel(Some(warm));
    arrivals.take_all(inbox, expected).await?;
    control.say(&Word::Warm)?;
    control.begin().await;
    let before = Usage::of_this_process()?;
    control.say(&Word::Begun)?;

    let delivered_before = arrivals.delivered();
    arrivals.times = Default::default();
    let (expect, expected) = watch::channel(None);
    let told = async {
        loop {
            if let Order::Expect(count) = control.order().await {
                expect.send_replace(Some(delivered_before + count));
                return count;
            }
        }
    };
    let (count, taken) = tokio::join!(told, arrivals.take_all(inbox, expected));
    taken?;
    let delivered = arrivals.delivered() - delivered_before;
    control.say(&Word::Done(Box::new(Tally {
        ended_ns: arrivals.last_ns,
        delivered,
        lost: count.saturating_sub(delivered),
        times: arrivals.times,
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

type InFlight<'a> = Unconstrained<<OrderedMulticast<'a> as IntoFuture>::IntoFuture>;

/// Puts messages in order, many at once, as a program does that wants to be fast.
struct OrderedSink<'a> {
    channel: &'a TotalOrder,
    in_flight: FuturesUnordered<InFlight<'a>>,
    most: usize,
}

impl<'a> OrderedSink<'a> {
    fn new(channel: &'a TotalOrder, size: usize) -> Self {
        OrderedSink {
            channel,
            in_flight: FuturesUnordered::new(),
            most: (IN_FLIGHT_BYTES / (size + 1)).clamp(16, IN_FLIGHT_MAX),
        }
    }
}

impl Sink for OrderedSink<'_> {
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure> {
        while self.in_flight.len() >= self.most {
            ended(self.in_flight.next().await)?;
        }
        // A turn that tokio cuts short would start later messages before earlier ones.
        let sending = unconstrained(self.channel.multicast(payload).into_future());
        self.in_flight.push(sending);
        // Nothing is sent before it is looked at.
        while let Some(Some(sent)) = self.in_flight.next().now_or_never() {
            ended(Some(sent))?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        while let Some(sent) = self.in_flight.next().await {
            ended(Some(sent))?;
        }
        Ok(())
    }
}

fn ended(sent: Option<Result<OrderedReceipt, SendError>>) -> Result<(), Failure> {
    match sent {
        Some(Err(error)) => Err(Failure::failed(error.to_string())),
        _ => Ok(()),
    }
}

/// How many messages are sent before the clock is looked at.
const SENT_BETWEEN_LOOKS: u64 = 64;
/// The most messages and bytes in flight: two batches, as the library makes them.
const IN_FLIGHT_MAX: usize = 8_192;
const IN_FLIGHT_BYTES: usize = 512 << 10;
/// How long the electors may take to agree on a leader.
const LED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(20);
