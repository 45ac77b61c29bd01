//! One publisher writes the same bytes to a stream for each subscriber.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quinn::{Connection, SendStream};
use tokio::time::{Instant, sleep_until};

use crate::frames::{Frames, PREFIX, Payloads};
use crate::measures::{Tally, now_ns};
use crate::receivers::{Receiver, report_done, report_warm};
use crate::{Error, Plan, Scenario};

/// Sends the warm-up, and then what is measured.
pub(crate) async fn publish(plan: &Plan, subscribers: &mut [Receiver]) -> Result<Tally, Error> {
    let mut sink = Sink {
        streams: Vec::new(),
        gathered: BytesMut::with_capacity(WRITE_BYTES),
    };
    for subscriber in subscribers.iter() {
        sink.streams.push(subscriber.connection.open_uni().await?);
    }
    let mut payloads = Payloads::new(plan.size);
    send_all(&mut sink, &mut payloads, plan.warm_up()).await?;
    for subscriber in subscribers {
        subscriber.await_warm().await?;
    }
    let tally = Tally::begin();
    if plan.scenario == Scenario::Latency {
        send_at_rate(&mut sink, &mut payloads, plan).await?;
    } else {
        send_all(&mut sink, &mut payloads, plan.count()).await?;
    }
    Ok(tally)
}

async fn send_all(sink: &mut Sink, payloads: &mut Payloads, count: u64) -> Result<(), Error> {
    for _ in 0..count {
        sink.send(payloads.next(0)).await?;
    }
    sink.flush().await
}

/// Stamps each message with the time at which it was due. What the timer is late does not count, as in `rolecast bench`.
async fn send_at_rate(sink: &mut Sink, payloads: &mut Payloads, plan: &Plan) -> Result<(), Error> {
    let due_ns = |number: u64| number * 1_000_000_000 / plan.rate;
    let start = Instant::now();
    let start_ns = now_ns();
    let mut sent = 0;
    while sent < plan.count() {
        sleep_until(start + Duration::from_nanos(due_ns(sent))).await;
        let awake_ns = now_ns();
        while sent < plan.count() && start_ns + due_ns(sent) <= now_ns() {
            let stamp_ns = awake_ns.max(start_ns + due_ns(sent));
            sink.send(payloads.next(stamp_ns)).await?;
            sent += 1;
        }
        sink.flush().await?;
    }
    Ok(())
}

/// Gathers frames into large writes.
struct Sink {
    streams: Vec<SendStream>,
    gathered: BytesMut,
}

impl Sink {
    #[inline]
    async fn send(&mut self, payload: Bytes) -> Result<(), Error> {
        let frame_bytes = PREFIX + payload.len();
        if self.gathered.len() + frame_bytes > self.gathered.capacity() {
            self.flush().await?;
            self.gathered.reserve(WRITE_BYTES.max(frame_bytes));
        }
        self.gathered.put_u32_le(payload.len() as u32);
        self.gathered.put_slice(&payload);
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let written = self.gathered.split().freeze();
        for stream in &mut self.streams {
            stream.write_chunk(written.clone()).await?;
        }
        Ok(())
    }
}

/// Receives the warm-up and what is measured, and checks that the messages come in order.
pub(crate) async fn subscribe(plan: &Plan, connection: &Connection) -> Result<(), Error> {
    let mut frames = Frames::new(connection.accept_uni().await?);
    let mut next = 0;
    let mut take_number = |payload: &mut &[u8]| {
        assert_eq!(payload.get_u64_le(), next, "a message is out of order");
        next += 1;
    };
    let mut warm = 0;
    while warm < plan.warm_up() {
        warm += frames.take(|mut payload| take_number(&mut payload)).await?;
    }
    let mut tally = report_warm();
    let is_stamped = plan.scenario == Scenario::Latency;
    while tally.delivered < plan.count() {
        let taken = frames.take(|mut payload| {
            take_number(&mut payload);
            if is_stamped {
                tally.times_ns.push(now_ns() - payload.get_u64_le());
            }
        });
        tally.delivered += taken.await?;
    }
    tally.ended_ns = now_ns();
    report_done(tally).await
}

/// How much is written at once.
const WRITE_BYTES: usize = 64 << 10;
