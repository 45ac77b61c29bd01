//! A subscriber of multicasts, from one sender or from several.

use std::time::Duration;

use rolecast::{Inbox, InboxItem, NodeId};
use tokio::time::sleep;

use crate::bench::histogram::Histogram;
use crate::bench::part::Control;
use crate::bench::payload::{Sequence, stamp_ns};
use crate::bench::plan::Plan;
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Tally, Word};
use crate::terminal::failure::Failure;

/// Receives the warm-up and what is measured, and says what came of it.
pub(crate) async fn run(
    inbox: &mut Inbox,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let mut arrivals = Arrivals::default();
    let mut items = Vec::with_capacity(ITEMS_AT_ONCE);
    let warm = plan.warm_up() * plan.senders() as u64;
    while arrivals.seen() < warm {
        inbox.next_many(&mut items, ITEMS_AT_ONCE).await;
        arrivals.take(&mut items, plan).await?;
    }
    control.say(&Word::Warm)?;
    control.begin().await;
    let before = Usage::of_this_process()?;
    control.say(&Word::Begun)?;

    let delivered_before = arrivals.delivered();
    arrivals.times = Histogram::default();
    let mut sent = None;
    while sent.is_none_or(|sent| arrivals.seen() < warm + sent) {
        tokio::select! {
            biased;
            _ = inbox.next_many(&mut items, ITEMS_AT_ONCE) => arrivals.take(&mut items, plan).await?,
            count = control.end(), if sent.is_none() => sent = Some(count),
            // Everything has been acknowledged, so what is not here does not come.
            () = async { sleep(PATIENCE).await }, if sent.is_some() => break,
        }
    }
    control.say(&Word::Done(Box::new(Tally {
        ended_ns: arrivals.last_ns,
        delivered: arrivals.delivered() - delivered_before,
        lost: (warm + sent.unwrap_or(0)).saturating_sub(arrivals.delivered()),
        times: arrivals.times,
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// What has come from each sender.
#[derive(Default)]
struct Arrivals {
    from: Vec<(NodeId, Sequence)>,
    /// The index in `from` of the last message's sender, which has probably sent the next one too.
    current: usize,
    /// How long each message took, if they say when they were sent.
    times: Histogram,
    /// The position of the next message, of those in total order.
    next_position: Option<u64>,
    /// When the last message arrived.
    last_ns: u64,
}

impl Arrivals {
    fn delivered(&self) -> u64 {
        self.from
            .iter()
            .map(|(_, sequence)| sequence.delivered)
            .sum()
    }

    /// How many messages have arrived, or are known to be lost.
    fn seen(&self) -> u64 {
        self.from.iter().map(|(_, sequence)| sequence.seen()).sum()
    }

    async fn take(&mut self, items: &mut Vec<InboxItem>, plan: &Plan) -> Result<(), Failure> {
        for item in items.drain(..) {
            match item {
                InboxItem::Message(message) => {
                    self.note(message.origin(), message.payload(), plan)?;
                    if let Some(position) = message.position() {
                        self.check_position(position)?;
                    }
                }
                InboxItem::Large(large) => {
                    let origin = large.origin();
                    let payload = large.into_bytes().await.map_err(Failure::failed)?;
                    self.note(origin, &payload, plan)?;
                }
                InboxItem::Closed(reason) => return Err(Failure::failed(reason)),
                // It was so far behind that the electors had forgotten them; they count as lost.
                InboxItem::Missed(positions) => self.next_position = Some(positions.end),
                // What is missing shows in the numbers of what follows, or at the end.
                _ => {}
            }
        }
        self.last_ns = now_ns();
        Ok(())
    }

    #[inline]
    fn note(&mut self, origin: NodeId, payload: &[u8], plan: &Plan) -> Result<(), Failure> {
        let is_origin = |(sender, _): &(NodeId, Sequence)| *sender == origin;
        if !self.from.get(self.current).is_some_and(is_origin) {
            self.current = self.from.iter().position(is_origin).unwrap_or_else(|| {
                let sequence = Sequence::new(plan.is_stamped()).over_roles(plan.roles());
                self.from.push((origin, sequence));
                self.from.len() - 1
            });
        }
        let taken = self.from[self.current].1.take(payload);
        taken.map_err(|stray| Failure::failed(format!("a promise was broken: {stray}")))?;
        if plan.is_stamped() {
            let sent_ns = stamp_ns(payload).expect("the sequence has checked the size");
            self.times.record(now_ns().saturating_sub(sent_ns));
        }
        Ok(())
    }

    fn check_position(&mut self, position: u64) -> Result<(), Failure> {
        let wanted = self.next_position.replace(position + 1);
        if wanted.is_none_or(|wanted| wanted == position) {
            Ok(())
        } else {
            Err(Failure::failed(format!(
                "a promise was broken: a message is at position {position}, and the one before it was not at that before"
            )))
        }
    }
}

/// How many messages are taken out of the inbox at once.
const ITEMS_AT_ONCE: usize = 256;
/// How long nothing may arrive, after all was sent, before what is missing counts as lost.
const PATIENCE: Duration = Duration::from_secs(5);
