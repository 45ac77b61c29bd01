//! The sending end of a measurement of total order.

use std::future::IntoFuture;

use bytes::Bytes;
use futures_util::future::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rolecast::{OrderedMulticast, TotalOrder};
use tokio::task::{Unconstrained, unconstrained};

use crate::bench::publish::Sink;
use crate::terminal::failure::Failure;

type InFlight<'a> = Unconstrained<<OrderedMulticast<'a> as IntoFuture>::IntoFuture>;

/// Puts messages in order, many at once, as a program does that wants to be fast.
pub(crate) struct OrderedSink<'a> {
    channel: &'a TotalOrder,
    in_flight: FuturesUnordered<InFlight<'a>>,
    most: usize,
}

impl<'a> OrderedSink<'a> {
    pub(crate) fn new(channel: &'a TotalOrder, size: usize) -> Self {
        OrderedSink {
            channel,
            in_flight: FuturesUnordered::new(),
            most: (IN_FLIGHT_BYTES / (size + 1)).clamp(16, IN_FLIGHT_MAX),
        }
    }
}

impl Sink for OrderedSink<'_> {
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure> {
        if self.in_flight.len() >= self.most {
            let sent = self.in_flight.next().await.transpose();
            sent.map_err(Failure::failed)?;
        }
        // A turn that tokio cuts short would start later messages before earlier ones.
        let sending = unconstrained(self.channel.multicast(payload).into_future());
        self.in_flight.push(sending);
        // Nothing is sent before it is looked at.
        while let Some(Some(sent)) = self.in_flight.next().now_or_never() {
            sent.map_err(Failure::failed)?;
        }
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        while let Some(sent) = self.in_flight.next().await {
            sent.map_err(Failure::failed)?;
        }
        Ok(())
    }
}

/// The most messages and bytes in flight: two batches, as the library makes them.
const IN_FLIGHT_MAX: usize = 8_192;
const IN_FLIGHT_BYTES: usize = 512 << 10;
