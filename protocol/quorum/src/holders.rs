//! How far the holders of ordered channels have read, and which senders have to wait for them.
//!
//! Senders wait for a holder that lags far behind, however slowly it reads. They leave it behind if it is stuck while another receiver waits.
//! An elector learns of a holder by serving it, and from its [reports](crate::Report). It forgets a holder that falls silent.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::history;
use crate::reports::{Reading, Stake};
use crate::state::Ordered;

/// Senders wait while a holder lags by more than this.
const LAG_BYTES_MAX: usize = 24 << 20;
/// Replaces [`LAG_BYTES_MAX`] while the lags in all channels together exceed [`CROWDED_BYTES`], so that the history has room for many slow holders.
const CROWDED_LAG_BYTES_MAX: usize = 4 << 20;
/// A stuck holder that lags by more than this has been left behind, since senders would have stopped earlier.
const CROWDED_BYTES: usize = 32 << 20;
/// A holder is forgotten after this long, which allows for one lost report.
pub(crate) const SILENCE_MAX: Duration = Duration::from_millis(2_500);
/// The most holders, which is as many as may listen.
const HOLDERS_MAX: usize = 327_680;

/// One node's progress in a channel or a pattern.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holder {
    pub(crate) heard_at: Time,
    /// The number of the first batch that it may lack.
    pub(crate) needs_from: u64,
    pub(crate) lag_bytes: usize,
    pub(crate) reading: Reading,
    /// Whether it has sent a report. A node polls for a role that its program has dropped until the next message arrives, but does not report it.
    pub(crate) has_reported: bool,
}

impl Holder {
    fn is_silent(&self, now: Time) -> bool {
        now.since(self.heard_at) >= SILENCE_MAX
    }

    /// Whether the history keeps what it lacks.
    fn is_owed(&self) -> bool {
        let is_left_behind = self.reading.is_stuck && self.lag_bytes > CROWDED_BYTES;
        self.reading.stake == Stake::Holds && !is_left_behind
    }
}

/// The holders that have received messages lately, or have no room for more.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    by_name: BTreeMap<RoleName, BTreeMap<NodeId, Holder>>,
    count: usize,
    is_crowded: bool,
}

impl Holders {
    /// Records a node's progress in a channel or a pattern.
    pub(crate) fn note(&mut self, name: &RoleName, node: NodeId, mut holder: Holder) {
        let holders = self.by_name.get_mut(name);
        if let Some(known) = holders.and_then(|holders| holders.get_mut(&node)) {
            holder.has_reported |= known.has_reported;
            *known = holder;
        } else if self.count < HOLDERS_MAX && holder.reading.stake != Stake::Observes {
            self.count += 1;
            let holders = self.by_name.entry(name.clone()).or_default();
            holders.insert(node, holder);
        }
    }

    pub(crate) fn knows(&self, name: &RoleName, node: NodeId) -> bool {
        let holders = self.by_name.get(name);
        holders.is_some_and(|holders| holders.contains_key(&node))
    }

    /// Adds a committed batch to the lags of its holders.
    pub(crate) fn on_ordered(&mut self, ordered: &Ordered) {
        let bytes = history::bytes(ordered);
        let patterns = ordered.channel.patterns_in(&self.by_name);
        let patterns = Vec::from_iter(patterns.map(|(pattern, _)| pattern.clone()));
        for name in patterns.iter().chain([&ordered.channel]) {
            let holders = self.by_name.get_mut(name).into_iter();
            for holder in holders.flat_map(BTreeMap::values_mut) {
                if holder.needs_from <= ordered.number {
                    holder.lag_bytes = holder.lag_bytes.saturating_add(bytes);
                }
            }
        }
    }

    /// Forgets the silent holders, and adds up the lags of the others.
    pub(crate) fn review(&mut self, now: Time) {
        let mut owed_bytes = 0;
        self.count = 0;
        self.by_name.retain(|_, holders| {
            holders.retain(|_, holder| !holder.is_silent(now));
            let owed = holders.values().filter(|holder| holder.is_owed());
            owed_bytes += owed
                .map(|holder| holder.lag_bytes as u64)
                .max()
                .unwrap_or(0);
            self.count += holders.len();
            !holders.is_empty()
        });
        self.is_crowded = owed_bytes > CROWDED_BYTES as u64;
    }

    /// Whether a holder still needs this batch.
    pub(crate) fn need(&self, ordered: &Ordered) -> bool {
        self.of(&ordered.channel)
            .any(|holder| holder.is_owed() && holder.needs_from <= ordered.number)
    }

    /// If the senders to a channel have to wait, for how many milliseconds the holders that they wait for have read nothing.
    ///
    /// `has_listener` tells whether a receiver that reads has a long poll open for the channel.
    pub(crate) fn awaited(
        &self,
        now: Time,
        channel: &RoleName,
        has_listener: impl FnOnce() -> bool,
    ) -> Option<u32> {
        let lag_bytes_max = if self.is_crowded {
            CROWDED_LAG_BYTES_MAX
        } else {
            LAG_BYTES_MAX
        };
        let holders = || self.of(channel).filter(|holder| !holder.is_silent(now));
        let lagging = holders()
            .filter(|holder| holder.reading.stake == Stake::Holds)
            .filter(|holder| holder.lag_bytes > lag_bytes_max);
        let readings = lagging.map(|holder| holder.reading);
        let liveliest = readings.min_by_key(|reading| (reading.is_stuck, reading.idle_ms))?;
        let waits = |holder: &Holder| holder.has_reported && holder.reading.wants_more();
        let are_left_behind = liveliest.is_stuck && (holders().any(waits) || has_listener());
        (!are_left_behind).then_some(liveliest.idle_ms)
    }

    fn of(&self, channel: &RoleName) -> impl Iterator<Item = &Holder> {
        let patterns = channel.patterns_in(&self.by_name);
        let patterns = patterns.map(|(_, holders)| holders);
        let all = self.by_name.get(channel).into_iter().chain(patterns);
        all.flat_map(BTreeMap::values)
    }
}
