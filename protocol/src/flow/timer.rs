//! The anti-entropy timer: when a node sends its next digest of a flow of which it retains batches.
//!
//! Two rounds follow soon after a change, so that the second one can offer messages that are old enough not to be merely in flight.
//! After that the interval backs off exponentially.
//! A continuous stream of batches postpones the rounds, but only for a limited time.
//! *Invariant: as long as a batch is retained, a round is scheduled.*

use std::time::Duration;

use rolecast_membership::Time;

/// The anti-entropy timer of one flow.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropyTimer {
    pace: Pace,
    /// When the next round is due.
    due_at: Option<Time>,
    /// When the last round took place, or when a batch restarted the stopped timer.
    last_at: Time,
    /// The number of rounds since the last change.
    rounds_since_change: u32,
    /// The number of rounds since the last batch, regardless of other changes.
    rounds_since_batch: u32,
    /// At the last round: the message up to which this node had the flow, and the highest message that it had.
    last_reported: (u64, u64),
    /// When the last batch arrived.
    batch_at: Option<Time>,
    /// Whether the last batch closely followed the one before it.
    streams: bool,
    /// The deadline for which this flow is entered in the engine's timer queue, if any.
    queued_at: Option<Time>,
}

/// How soon a digest follows a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    /// As soon as the messages cannot be merely in flight.
    #[default]
    Fast,
    /// Once no batch has arrived for a moment.
    /// For flows in which the origin itself sends to every member, and also announces when all of them have a message.
    Calm,
    /// After a longer delay; for large payloads, whose chunks no member pulls sooner.
    Slow,
}

impl AntiEntropyTimer {
    pub(crate) fn new(pace: Pace) -> Self {
        AntiEntropyTimer {
            pace,
            ..AntiEntropyTimer::default()
        }
    }

    /// The base delay of a round; after this long without another batch, the last one may have been the final one.
    fn delay(&self) -> Duration {
        match self.pace {
            Pace::Fast => ROUND_DELAY,
            Pace::Calm => CALM_DELAY,
            Pace::Slow => DELAY_SLOW,
        }
    }

    /// Records that another batch is retained.
    #[inline]
    pub(crate) fn on_batch(&mut self, now: Time) {
        self.rounds_since_batch = 0;
        let before = self.batch_at.replace(now);
        self.streams = before.is_some_and(|before| now < before + CALM_DELAY);
        if self.due_at.is_none() {
            self.last_at = now;
        }
        self.on_change(now);
        if self.pace == Pace::Calm {
            // More batches may follow, but the digest is not postponed indefinitely.
            let calm = (now + CALM_DELAY).min(self.last_at + DELAY_IN_STREAM);
            self.due_at = self.due_at.map(|at| at.max(calm));
        }
    }

    /// Schedules a round soon, because of a change that the other members should learn of.
    #[inline]
    pub(crate) fn on_change(&mut self, now: Time) {
        self.rounds_since_change = 0;
        let soon = now + self.delay();
        self.due_at = Some(self.due_at.map_or(soon, |at| at.min(soon)));
    }

    /// Stops the timer, because no batch is retained.
    #[inline]
    pub(crate) fn stop(&mut self) {
        self.due_at = None;
    }

    /// Whether no round is scheduled.
    #[inline]
    pub(crate) fn is_stopped(&self) -> bool {
        self.due_at.is_none()
    }

    /// Starts a round and schedules the next one.
    /// This node has every message up to `upto`, and none after `reach`.
    /// Returns the same two values as of the previous round, capped at the current ones.
    pub(crate) fn begin(&mut self, now: Time, upto: u64, reach: u64) -> (u64, u64) {
        let (reported, reached) = std::mem::replace(&mut self.last_reported, (upto, reach));
        let aged = (reported.min(upto), reached.min(reach));
        let doublings = self
            .rounds_since_change
            .saturating_sub(ROUNDS_BEFORE_BACKOFF - 1)
            .min(16);
        self.rounds_since_change = self.rounds_since_change.saturating_add(1);
        self.rounds_since_batch = self.rounds_since_batch.saturating_add(1);
        self.last_at = now;
        let period = (self.delay() * (1 << doublings)).min(PERIOD_MAX);
        self.due_at = Some(now + period);
        aged
    }

    /// The two values that the last round was started with.
    pub(crate) fn last_reported(&self) -> (u64, u64) {
        self.last_reported
    }

    /// Whether a digest would be useless at this point.
    /// A digest offers what this node had at its previous round, and all members have every message up to `agreed`.
    pub(crate) fn has_no_offer(&self, agreed: u64) -> bool {
        let (upto, reach) = self.last_reported;
        self.pace == Pace::Calm && self.rounds_since_change == 0 && upto.max(reach) <= agreed
    }

    /// Switches to the longest interval, because the other members seem to be up to date.
    pub(crate) fn lose_interest(&mut self, now: Time) {
        if (ROUNDS_BEFORE_BACKOFF..ROUNDS_TO_PERIOD_MAX).contains(&self.rounds_since_change) {
            self.rounds_since_change = ROUNDS_TO_PERIOD_MAX;
            self.due_at = self.due_at.map(|at| at.max(now + PERIOD_MAX));
        }
    }

    /// Whether more than `ROUNDS_BEFORE_BACKOFF` rounds have passed without another batch.
    pub(crate) fn is_stuck(&self) -> bool {
        self.rounds_since_batch > ROUNDS_BEFORE_BACKOFF
    }

    /// Whether rounds have gone on for a third of a second without a change.
    /// A member that has not caught up by then may be unable to pull.
    pub(crate) fn is_stuck_for_long(&self) -> bool {
        let rounds = match self.pace {
            Pace::Fast => 8,
            Pace::Calm | Pace::Slow => 4,
        };
        self.rounds_since_change > rounds
    }

    /// Whether another batch is likely, because the last two arrived recently and in quick succession.
    pub(crate) fn is_streaming(&self, now: Time) -> bool {
        let lately = self.batch_at.is_some_and(|at| now < at + CALM_DELAY);
        lately && self.streams && self.pace == Pace::Calm
    }

    /// Whether the origin sends to every member, and has not had long to announce that all have its last batch.
    /// An origin that is still heard from has longer, because it is waiting for a member that has stalled.
    pub(crate) fn awaits_origin(&self, now: Time, origin_heard_at: Time) -> bool {
        let is_awaited = |batch_at: Time| {
            now < batch_at.max(origin_heard_at) + ORIGIN_AWAITED_FOR
                && now < batch_at + LIVE_ORIGIN_AWAITED_FOR
        };
        self.pace == Pace::Calm && self.batch_at.is_some_and(is_awaited)
    }

    /// Until when a holder in a large mesh leaves repair to the origin, if that sends to every member.
    ///
    /// A batch from another holder does not prolong the wait, or each step of its spread would take that long.
    pub(crate) fn left_to_origin_until(&self, origin_heard_at: Time) -> Option<Time> {
        let batch_at = self.batch_at.filter(|_| self.pace != Pace::Fast)?;
        Some((origin_heard_at + ORIGIN_AWAITED_FOR).min(batch_at + LIVE_ORIGIN_AWAITED_FOR))
    }

    /// Puts the next round off, unless there is a change.
    pub(crate) fn postpone(&mut self, until: Time) {
        self.due_at = self.due_at.map(|at| at.max(until));
    }

    /// Whether no batch has arrived for at least `ROUND_DELAY`.
    pub(crate) fn is_quiet(&self, now: Time) -> bool {
        self.batch_at.is_none_or(|last| last + ROUND_DELAY <= now)
    }

    /// Sets the deadline for the timer queue to the next round; returns the previous and the current deadline if they differ.
    #[inline]
    pub(crate) fn reschedule(&mut self) -> Option<(Option<Time>, Option<Time>)> {
        let before = std::mem::replace(&mut self.queued_at, self.due_at);
        (before != self.queued_at).then_some((before, self.queued_at))
    }

    /// Handles the expiry of the deadline `noted`; returns whether a round is due.
    pub(crate) fn on_timeout(&mut self, noted: Time) -> bool {
        let counts = self.queued_at.take_if(|at| *at == noted).is_some();
        counts && self.due_at.is_some_and(|at| at <= noted)
    }

    /// Whether a round is scheduled, and the engine's timer queue knows of one.
    pub(super) fn is_queued(&self) -> bool {
        self.due_at.is_some() && self.queued_at.is_some()
    }
}

/// The delay of a round at the fast pace, which lets several changes share one digest.
pub(crate) const ROUND_DELAY: Duration = Duration::from_millis(5);
/// The delay of a round at the calm pace.
/// It exceeds the time that the origin takes to announce stability ([`CLOSE_AFTER`]), provided that the members are close to each other.
/// A member pulls a dead origin's messages after the second round, less than 100 ms after the last message; attached members may add [`ORIGIN_AWAITED_FOR`].
pub(crate) const CALM_DELAY: Duration = Duration::from_millis(40);
/// How long after its last batch an origin announces that all members have it.
pub(crate) const CLOSE_AFTER: Duration = Duration::from_millis(20);
/// The longest time for which a stream of batches postpones a round.
const DELAY_IN_STREAM: Duration = Duration::from_millis(100);
/// The delay of a round at the slow pace; a member waits twice this time before it pulls missing chunks.
const DELAY_SLOW: Duration = Duration::from_millis(250);
/// The longest interval between two rounds.
const PERIOD_MAX: Duration = Duration::from_millis(500);
/// The number of rounds after a change before the backoff begins; the second one offers the messages that are not merely in flight.
const ROUNDS_BEFORE_BACKOFF: u32 = 2;
/// After this many rounds without a change, the interval has reached `PERIOD_MAX`.
const ROUNDS_TO_PERIOD_MAX: u32 = 9;

/// How long after a batch members leave it to the origin to reach those that they have no open route to.
const ORIGIN_AWAITED_FOR: Duration = Duration::from_secs(3);
/// Replaces [`ORIGIN_AWAITED_FOR`] while frames from the origin keep arriving. After this long, a member that has stalled is declared down.
const LIVE_ORIGIN_AWAITED_FOR: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Time {
        Time::from_millis(ms)
    }

    fn due(rounds: &AntiEntropyTimer) -> Time {
        rounds.due_at.expect("something is kept")
    }

    #[test]
    fn two_quick_rounds_are_followed_by_backoff() {
        let mut rounds = AntiEntropyTimer::default();
        rounds.on_batch(Time::ZERO);
        let mut waits = Vec::new();
        let mut aged = Vec::new();
        for _ in 0..11 {
            let at = due(&rounds);
            aged.push(rounds.begin(at, 1, 1).0);
            waits.push(due(&rounds).since(at).as_millis());
        }
        assert_eq!(waits, [5, 5, 10, 20, 40, 80, 160, 320, 500, 500, 500]);
        assert_eq!(aged[..3], [0, 1, 1]);
        let at = due(&rounds);
        rounds.on_change(at);
        assert_eq!(due(&rounds), at);
        rounds.begin(at, 1, 1);
        assert_eq!(due(&rounds), at + ROUND_DELAY);
    }

    #[test]
    fn a_stream_has_periodic_rounds_and_one_soon_after_it_ends() {
        let mut rounds = AntiEntropyTimer::new(Pace::Calm);
        let mut reported = Vec::new();
        for at in 0..=220 {
            if rounds.due_at.is_some_and(|due| due <= ms(at)) {
                rounds.begin(ms(at), at, at);
                reported.push(at);
            }
            rounds.on_batch(ms(at));
            assert_eq!(rounds.is_streaming(ms(at)), at > 0);
        }
        assert_eq!(reported, [100, 200]);
        assert_eq!(due(&rounds), ms(220) + CALM_DELAY);
        assert!(!rounds.is_streaming(due(&rounds)));
        // After a pause, the next batch does not count as part of a stream.
        rounds.on_batch(ms(9_000));
        assert!(!rounds.is_streaming(ms(9_000)));
    }

    #[test]
    fn the_queued_deadline_follows_the_batches() {
        let mut rounds = AntiEntropyTimer::new(Pace::Calm);
        assert_eq!(rounds.reschedule(), None);
        let first = Time::ZERO + CALM_DELAY;
        rounds.on_batch(Time::ZERO);
        assert_eq!(rounds.reschedule(), Some((None, Some(first))));
        assert_eq!(rounds.reschedule(), None, "nothing has changed");
        rounds.on_batch(ms(2));
        let second = ms(2) + CALM_DELAY;
        assert_eq!(rounds.reschedule(), Some((Some(first), Some(second))));
        assert!(!rounds.on_timeout(first), "that counts no more");
        assert!(rounds.on_timeout(second));
        rounds.stop();
        assert_eq!(rounds.reschedule(), None, "there is nothing to tell");
    }

    #[test]
    fn the_slow_pace_still_has_rounds() {
        let mut rounds = AntiEntropyTimer::new(Pace::Slow);
        rounds.on_batch(Time::ZERO);
        let mut waits = Vec::new();
        for _ in 0..4 {
            let at = due(&rounds);
            rounds.begin(at, 1, 1);
            waits.push(at.as_micros() / 1_000);
        }
        assert_eq!(waits, [250, 500, 750, 1_250]);
    }

    #[test]
    fn interest_is_lost_only_after_two_rounds_and_returns_on_change() {
        let mut rounds = AntiEntropyTimer::default();
        rounds.on_batch(Time::ZERO);
        let mut now = due(&rounds);
        for _ in 0..ROUNDS_BEFORE_BACKOFF {
            rounds.lose_interest(now);
            assert_eq!(due(&rounds), now, "it has not told twice");
            rounds.begin(now, 1, 1);
            now = due(&rounds);
        }
        rounds.lose_interest(now);
        let slow = now + PERIOD_MAX;
        assert_eq!(due(&rounds), slow);
        rounds.lose_interest(now + ROUND_DELAY);
        assert_eq!(due(&rounds), slow, "it is put off once");
        rounds.begin(slow, 1, 1);
        assert_eq!(due(&rounds), slow + PERIOD_MAX);
        rounds.on_change(slow);
        assert_eq!(due(&rounds), slow + ROUND_DELAY);
    }
}
