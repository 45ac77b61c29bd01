//! One large payload to all subscribers.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use rolecast::{Channel, Inbox, InboxItem, PayloadReader};
use tokio::time::Instant;

use crate::bench::mesh::settle;
use crate::bench::part::Control;
use crate::bench::plan::Plan;
use crate::bench::publish::report_progress;
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Tally, Word};
use crate::terminal::failure::Failure;

/// Sends a short one, and on order the one that is measured.
pub(crate) async fn publish(
    channel: &Channel,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    send(channel, WARM_UP_BYTES).await?;
    control.say(&Word::Warm)?;
    control.begin().await;
    let before = Usage::of_this_process()?;
    let began_ns = now_ns();
    send_and_report(channel, plan.size as u64, control).await?;
    control.say(&Word::Done(Box::new(Tally {
        began_ns,
        ended_ns: now_ns(),
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Sends so many bytes, and waits until all subscribers have read them.
pub(crate) async fn send(channel: &Channel, bytes: u64) -> Result<(), Failure> {
    send_payload(channel, bytes, Filler::new(bytes)).await
}

/// As [`send`], and tells the coordinator meanwhile how much has been sent.
async fn send_and_report(channel: &Channel, bytes: u64, control: &Control) -> Result<(), Failure> {
    let mut sent = 0;
    let mut progress_at = Instant::now();
    let payload = Filler::new(bytes).inspect(move |chunk| {
        sent += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        // Without a coordinator that listens, this process is about to end.
        let _ = report_progress(&mut progress_at, sent, control);
    });
    send_payload(channel, bytes, payload).await
}

async fn send_payload(
    channel: &Channel,
    bytes: u64,
    payload: impl Stream<Item = std::io::Result<Bytes>> + Send,
) -> Result<(), Failure> {
    let sent = channel.multicast_stream(payload).length(bytes);
    let receipt = sent
        .await
        .map_err(|error| Failure::failed(error.to_string()))?;
    settle(Some(&receipt)).await
}

/// Reads both, chunk by chunk, and says what came.
pub(crate) async fn subscribe(
    inbox: &mut Inbox,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    read_next(inbox, WARM_UP_BYTES).await?;
    control.say(&Word::Warm)?;
    control.begin().await;
    let before = Usage::of_this_process()?;
    control.say(&Word::Begun)?;
    let whole = read_next(inbox, plan.size as u64).await?;
    control.say(&Word::Done(Box::new(Tally {
        ended_ns: now_ns(),
        delivered: u64::from(whole),
        lost: u64::from(!whole),
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Reads the next payload; says whether all of it came.
async fn read_next(inbox: &mut Inbox, bytes: u64) -> Result<bool, Failure> {
    loop {
        match inbox.next().await {
            Some(InboxItem::Large(large)) => return drain(large.into_reader(), bytes).await,
            Some(InboxItem::Closed(reason)) => return Err(Failure::failed(reason.to_string())),
            Some(_) => {}
            None => return Err(Failure::failed("the inbox was closed")),
        }
    }
}

/// Reads a payload to its end; says whether it was so long, and each byte what it should be.
pub(crate) async fn drain(mut reader: PayloadReader, bytes: u64) -> Result<bool, Failure> {
    let mut read = 0;
    while let Some(chunk) = reader
        .chunk()
        .await
        .map_err(|error| Failure::failed(error.to_string()))?
    {
        if chunk.iter().any(|&byte| byte != FILL) {
            return Err(Failure::failed(
                "a promise was broken: other bytes came than were sent",
            ));
        }
        read += chunk.len() as u64;
    }
    Ok(read == bytes)
}

/// So many bytes, of which only one chunk is ever in memory.
pub(crate) struct Filler {
    chunk: Bytes,
    left: u64,
}

impl Filler {
    pub(crate) fn new(bytes: u64) -> Self {
        Filler {
            chunk: Bytes::from(vec![FILL; CHUNK_BYTES]),
            left: bytes,
        }
    }
}

impl Stream for Filler {
    type Item = std::io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let bytes = self.left.min(CHUNK_BYTES as u64);
        if bytes == 0 {
            return Poll::Ready(None);
        }
        self.left -= bytes;
        Poll::Ready(Some(Ok(self.chunk.slice(..bytes as usize))))
    }
}

/// What the payloads are made of.
const FILL: u8 = 0x5a;
const CHUNK_BYTES: usize = 128 << 10;
const WARM_UP_BYTES: u64 = 8 << 20;
