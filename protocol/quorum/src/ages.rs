//! The times of grants and of the bootstrap, on one elector's clock.
//!
//! The replicated state holds no times, since no two electors have the same clock.
//! Each elector notes when it applies an entry, and tells a newcomer how long ago that was.

use std::collections::BTreeMap;

use rolecast_membership::Time;
use serde::{Deserialize, Serialize};

use crate::state::State;

/// A point on this elector's clock in milliseconds, which may lie before its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(i64);

impl Moment {
    pub(crate) const fn of(time: Time) -> Self {
        Moment((time.as_micros() / 1_000).cast_signed())
    }

    /// The moment `ms` milliseconds before `now`.
    pub(crate) fn before(now: Time, ms: u64) -> Self {
        Moment(Moment::of(now).0.saturating_sub_unsigned(ms))
    }

    /// A lower bound for a moment whose age `ms` was measured on another machine, whose clock may be slower.
    pub(crate) fn no_later_than(now: Time, ms: u64) -> Self {
        Moment::before(now, ms.saturating_add(ms / 5 + 1))
    }

    pub(crate) fn age_ms(self, now: Time) -> u64 {
        u64::try_from(Moment::of(now).0.saturating_sub(self.0)).unwrap_or(0)
    }

    /// A lower bound for its age as measured on another machine, whose clock may be slower.
    pub(crate) fn least_age_ms(self, now: Time) -> u64 {
        self.age_ms(now) / 6 * 5
    }
}

/// The timestamps that a member sends to a newcomer, as ages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ages {
    generation: u64,
    /// How many milliseconds ago earlier generations had ended, if there were any.
    origin_ms: Option<u64>,
    /// Fences, and how many milliseconds ago they were given.
    grants: Vec<(u64, u64)>,
}

/// The times of one generation.
#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    generation: u64,
    /// An upper bound for when earlier generations ordered their last message; `None` if there were none.
    origin: Option<Moment>,
    /// When each fence was given. Fences that are out of use are pruned.
    granted: BTreeMap<u64, Moment>,
}

impl Timestamps {
    /// Resets the timestamps if the generation has changed.
    pub(crate) fn set_generation(&mut self, generation: u64, origin: Option<Moment>) {
        if self.generation != generation {
            *self = Timestamps {
                generation,
                origin,
                granted: BTreeMap::new(),
            };
        }
    }

    pub(crate) fn origin(&self) -> Option<Moment> {
        self.origin
    }

    /// Records when this elector first saw a fence, and returns that moment.
    pub(crate) fn record_grant(&mut self, now: Time, fence: u64) -> Moment {
        *self.granted.entry(fence).or_insert(Moment::of(now))
    }

    /// The milliseconds since this elector first saw a fence.
    pub(crate) fn age_ms(&mut self, now: Time, fence: u64) -> u64 {
        self.record_grant(now, fence).age_ms(now)
    }

    /// Forgets the fences of former owners, once they are many.
    pub(crate) fn prune(&mut self, state: &State) {
        let claims = state.counts().claims;
        if self.granted.len() > 2 * claims + 64 {
            let fences = state.owners_after(None).map(|(grant, _)| grant.fence);
            let kept = fences.filter_map(|fence| Some((fence, *self.granted.get(&fence)?)));
            self.granted = kept.collect();
        }
    }

    pub(crate) fn ages(&self, now: Time) -> Ages {
        let grants = self.granted.iter();
        Ages {
            generation: self.generation,
            origin_ms: self.origin.map(|origin| origin.least_age_ms(now)),
            grants: grants.map(|(fence, at)| (*fence, at.age_ms(now))).collect(),
        }
    }

    pub(crate) fn learn(&mut self, now: Time, ages: Ages) {
        if ages.generation != self.generation {
            return;
        }
        self.origin = (self.origin).min(ages.origin_ms.map(|ms| Moment::before(now, ms)));
        for (fence, ms) in ages.grants {
            self.granted.entry(fence).or_insert(Moment::before(now, ms));
        }
    }
}
