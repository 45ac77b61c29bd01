//! The deadlines of all connections, behind one timer of the runtime.
//!
//! An idle node spends its time on waking up, for the keep-alive of each link and for each acknowledgement.
//! So QUIC's distant deadlines are put off to the full second.
//! A node then wakes once for all keep-alives that it sends, and mostly once for those of its peers, whose clocks show the same second.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use tokio::time::{Sleep, sleep_until};

/// The clock of a simulated process, which may run faster or slower than the runtime's, and jump ahead.
///
/// The code that sets the clock has to wake the task that polls the transport.
pub trait Clock: fmt::Debug + Send + Sync {
    /// This clock's time when the runtime's clock shows `at`.
    fn shown(&self, at: tokio::time::Instant) -> tokio::time::Instant;
    /// The first moment of the runtime's clock at which this clock shows at least `shown`.
    fn when(&self, shown: tokio::time::Instant) -> tokio::time::Instant;
}

/// When to look at each connection.
///
/// Nearly every packet moves a connection's deadline, so an entry only moves forward at once, and may be too early.
#[derive(Default)]
pub(crate) struct Timers {
    clock: Option<Arc<dyn Clock>>,
    /// A moment at which the wall clock showed a full second; `None` in a simulation.
    full_second: Option<Instant>,
    due: BTreeSet<(Instant, usize)>,
    /// Each slot's entry in `due`.
    scheduled: Vec<Option<Instant>>,
    /// It is created by the first poll, in the runtime of the task that polls.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl Timers {
    pub(crate) fn of_system() -> Self {
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let since = Duration::from_nanos(wall.subsec_nanos().into());
        Timers {
            full_second: tokio::time::Instant::now().into_std().checked_sub(since),
            ..Timers::default()
        }
    }

    pub(crate) fn of_simulation(clock: Option<Arc<dyn Clock>>) -> Self {
        Timers {
            clock,
            ..Timers::default()
        }
    }

    pub(crate) fn now(&self) -> Instant {
        let now = tokio::time::Instant::now();
        let shown = self.clock.as_ref().map_or(now, |clock| clock.shown(now));
        shown.into_std()
    }

    /// Rounds a distant deadline up to the full second.
    pub(crate) fn coarsen(&self, now: Instant, at: Instant) -> Instant {
        match self.full_second {
            Some(second) if at >= now + DISTANT => {
                second + Duration::from_secs((at - second).as_secs() + 1)
            }
            _ => at,
        }
    }

    /// Makes sure that a slot is due at this time at the latest.
    pub(crate) fn advance(&mut self, slot: usize, at: Option<Instant>) {
        let scheduled = self.scheduled.get(slot).copied().flatten();
        if at.is_some_and(|at| scheduled.is_none_or(|scheduled| at < scheduled)) {
            self.set(slot, at);
        }
    }

    pub(crate) fn set(&mut self, slot: usize, at: Option<Instant>) {
        if self.scheduled.len() <= slot {
            self.scheduled.resize(slot + 1, None);
        }
        if let Some(before) = std::mem::replace(&mut self.scheduled[slot], at) {
            self.due.remove(&(before, slot));
        }
        self.due.extend(at.map(|at| (at, slot)));
    }

    pub(crate) fn has_due(&self, now: Instant) -> bool {
        self.due.first().is_some_and(|(at, _)| *at <= now)
    }

    /// Removes and returns a slot that is due.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<usize> {
        let &(_, slot) = self.due.first().filter(|(at, _)| *at <= now)?;
        self.set(slot, None);
        Some(slot)
    }

    /// The first deadline, after moving the entries that would wake an idle thread for nothing.
    pub(crate) fn first(
        &mut self,
        mut deadline_of: impl FnMut(&Self, usize) -> Option<Instant>,
    ) -> Option<Instant> {
        loop {
            let &(at, slot) = self.due.first()?;
            let wanted = deadline_of(self, slot);
            if wanted.is_some_and(|wanted| wanted <= at + BUSY_STEP_MAX) {
                return Some(at);
            }
            self.set(slot, wanted);
        }
    }

    /// Ready once the clock shows this time.
    pub(crate) fn poll_until(&mut self, cx: &mut Context<'_>, at: Instant) -> Poll<()> {
        let at = at.into();
        let at = self.clock.as_ref().map_or(at, |clock| clock.when(at));
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(sleep_until(at)));
        if sleep.deadline() != at {
            move_timer(sleep.as_mut(), at);
        }
        sleep.as_mut().poll(cx)
    }
}

/// Sets a timer's deadline, so that an idle thread does not wake at the former one.
///
/// When a timer is put off, tokio leaves it in place and moves it only when it was due.
/// That suits the small steps of a busy node, whose thread is awake anyway.
/// The timer may forget its waker, so poll it afterwards.
#[inline]
pub fn move_timer(mut timer: Pin<&mut Sleep>, deadline: tokio::time::Instant) {
    if deadline.saturating_duration_since(timer.deadline()) > BUSY_STEP_MAX {
        timer.set(sleep_until(deadline));
    } else {
        timer.reset(deadline);
    }
}

/// Only keep-alives, the idle timeout and late retransmissions are so far ahead.
const DISTANT: Duration = Duration::from_secs(2);
/// Twice QUIC's delay of acknowledgements, which bounds the steps of a busy link's timer.
const BUSY_STEP_MAX: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// How often an idle thread wakes for a timer that is moved from one deadline to another.
    fn wake_ups(from_ms: u64, to_ms: u64) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_unpark(move || {
                counted.fetch_add(1, Ordering::Relaxed);
            })
            .build()
            .unwrap();
        runtime.block_on(async {
            let start = tokio::time::Instant::now();
            let at = |ms| start + Duration::from_millis(ms);
            let mut timer = pin!(sleep_until(at(from_ms)));
            let mut cx = Context::from_waker(std::task::Waker::noop());
            assert!(Future::poll(timer.as_mut(), &mut cx).is_pending());
            move_timer(timer.as_mut(), at(to_ms));
            timer.await;
            assert_eq!(tokio::time::Instant::now(), at(to_ms));
        });
        count.load(Ordering::Relaxed)
    }

    #[test]
    fn a_moved_timer_fires_at_its_deadline_and_does_not_wake_at_the_former_one() {
        let unmoved = wake_ups(3_000, 3_000);
        assert_eq!([1_000, 5_000].map(|ms| wake_ups(ms, 3_000)), [unmoved; 2]);
    }

    #[test]
    fn a_distant_timer_is_put_off_to_the_full_second_and_a_near_one_is_exact() {
        let timers = Timers::of_system();
        let at = |ms| timers.full_second.unwrap() + Duration::from_millis(ms);
        let rounded = [525, 2_499, 2_500, 2_999, 3_001].map(|ms| timers.coarsen(at(500), at(ms)));
        assert_eq!(rounded, [525, 2_499, 3_000, 3_000, 4_000].map(at));
    }
}
