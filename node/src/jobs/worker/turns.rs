//! How kept jobs and jobs in memory take turns at a worker's slots, while both kinds wait.
//!
//! Neither kind may lead the other by more than the worker has slots.
//! A kind that is said to wait may not come, because its jobs avoid this worker. So a slot is kept free for it only briefly.

use std::time::Duration;

use tokio::time::Instant;

/// How long a slot stays free for the kind whose turn it is, beyond the interval of a rate limit.
const AWAITED_FOR: Duration = Duration::from_millis(250);
/// For how long there are no turns after such a wait was in vain, so that these waits cost a tenth of the time at most.
const SUSPENDED_FOR: Duration = Duration::from_millis(2_500);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Kept,
    InMemory,
}

#[derive(Default)]
pub(super) struct Turns {
    /// How many more kept jobs than others have begun lately.
    kept_lead: i64,
    /// Whether the keepers' leader has said that jobs wait.
    pub(super) kept_waits: bool,
    /// Whether the dispatcher has said so.
    pub(super) memory_waits: bool,
    idle_since: Option<Instant>,
    suspended_until: Option<Instant>,
}

impl Turns {
    /// How many jobs of a kind may begin before one of the other kind.
    pub(super) fn allowance(&self, kind: Kind, at_once: u32) -> u32 {
        let (other_waits, lead) = match kind {
            Kind::Kept => (self.memory_waits, self.kept_lead),
            Kind::InMemory => (self.kept_waits, -self.kept_lead),
        };
        if !other_waits || self.suspended_until.is_some() {
            return u32::MAX;
        }
        let allowance = (i64::from(at_once.max(1)) - lead).max(0);
        u32::try_from(allowance).unwrap_or(u32::MAX)
    }

    pub(super) fn on_begun(&mut self, kind: Kind, at_once: u32) {
        let slots = i64::from(at_once.max(1));
        let step = if kind == Kind::Kept { 1 } else { -1 };
        self.kept_lead = (self.kept_lead + step).clamp(-slots, slots);
        self.idle_since = None;
    }

    /// Ends a wait that is in vain. Returns when to call this again, and whether the allowances have changed.
    pub(super) fn review(
        &mut self,
        now: Instant,
        at_once: u32,
        has_free_slot: bool,
        interval: Option<Duration>,
    ) -> (Option<Instant>, bool) {
        let has_resumed = self
            .suspended_until
            .take_if(|until| *until <= now)
            .is_some();
        let is_barred = |kind| self.allowance(kind, at_once) == 0;
        if !has_free_slot || !(is_barred(Kind::Kept) || is_barred(Kind::InMemory)) {
            self.idle_since = None;
            return (self.suspended_until, has_resumed);
        }
        let idle_since = *self.idle_since.get_or_insert(now);
        let awaited_for = AWAITED_FOR.saturating_add(interval.unwrap_or_default());
        if now.duration_since(idle_since) < awaited_for {
            return (idle_since.checked_add(awaited_for), has_resumed);
        }
        self.idle_since = None;
        self.kept_waits = false;
        self.suspended_until = Some(now + SUSPENDED_FOR);
        (self.suspended_until, true)
    }
}
