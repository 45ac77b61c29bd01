//! What one node gets of several that send.

use rolecast::{Inbox, InboxItem, NodeId};
use tokio::sync::watch;
use tokio::time::Duration;

use crate::bench::histogram::Histogram;
use crate::bench::payload::{Sequence, Stray, stamp_ns};
use crate::bench::usage::now_ns;
use crate::terminal::failure::Failure;

/// What came from each node.
pub(crate) struct FromAll {
    from: Vec<(NodeId, Sequence)>,
    is_stamped: bool,
    /// How long each took, if they say when they were sent.
    pub(crate) times: Histogram,
    /// The position of the next message, of those that are in one order.
    next_position: Option<u64>,
    /// When the last message arrived.
    pub(crate) last_ns: u64,
}

impl FromAll {
    /// Nothing yet.
    pub(crate) fn new(is_stamped: bool) -> Self {
        FromAll {
            from: Vec::new(),
            is_stamped,
            times: Histogram::default(),
            next_position: None,
            last_ns: 0,
        }
    }

    /// How many messages came.
    pub(crate) fn delivered(&self) -> u64 {
        self.from
            .iter()
            .map(|(_, sequence)| sequence.delivered)
            .sum()
    }

    /// Takes messages until as many were accounted for as are expected, once that is known.
    pub(crate) async fn take_all(
        &mut self,
        inbox: &mut Inbox,
        mut expected: watch::Receiver<Option<u64>>,
    ) -> Result<(), Failure> {
        let mut items = Vec::with_capacity(ITEMS_AT_ONCE);
        loop {
            let known = *expected.borrow_and_update();
            let seen: u64 = self.from.iter().map(|(_, sequence)| sequence.seen()).sum();
            if known.is_some_and(|all| seen >= all) {
                return Ok(());
            }
            tokio::select! {
                biased;
                _ = inbox.next_many(&mut items, ITEMS_AT_ONCE) => self.note(&mut items)?,
                changed = expected.changed(), if known.is_none() => {
                    changed.map_err(|_| Failure::failed("the sender has stopped"))?;
                }
                // All have acknowledged everything, so that what is not here does not come.
                () = tokio::time::sleep(PATIENCE), if known.is_some() => return Ok(()),
            }
        }
    }

    fn note(&mut self, items: &mut Vec<InboxItem>) -> Result<(), Failure> {
        let mut place = 0;
        for item in items.drain(..) {
            match item {
                InboxItem::Message(message) => {
                    if self
                        .from
                        .get(place)
                        .is_none_or(|(from, _)| *from != message.origin())
                    {
                        place = self.place_of(message.origin());
                    }
                    let taken = self.from[place].1.take(message.payload());
                    taken.map_err(|stray: Stray| {
                        Failure::failed(format!("a promise was broken: {stray}"))
                    })?;
                    if self.is_stamped {
                        let sent_ns = stamp_ns(message.payload()).unwrap_or(0);
                        self.times.record(now_ns().saturating_sub(sent_ns));
                    }
                    if let Some(position) = message.position() {
                        self.check_position(position)?;
                    }
                }
                InboxItem::Closed(reason) => return Err(Failure::failed(reason.to_string())),
                // It was so far behind that the electors had forgotten them; they count as lost.
                InboxItem::Missed(positions) => self.next_position = Some(positions.end),
                // What is missing shows in the numbers of what follows, or at the end.
                _ => {}
            }
        }
        self.last_ns = now_ns();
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

    fn place_of(&mut self, node: NodeId) -> usize {
        let known = self.from.iter().position(|(from, _)| *from == node);
        known.unwrap_or_else(|| {
            self.from.push((node, Sequence::new(self.is_stamped)));
            self.from.len() - 1
        })
    }
}

/// How many messages are taken out of the inbox at once.
const ITEMS_AT_ONCE: usize = 256;
/// How long nothing may arrive, after all was sent, before what is missing counts as lost.
const PATIENCE: Duration = Duration::from_secs(5);
