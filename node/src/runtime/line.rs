//! A line in which sends wait, so that none overtakes another.
//!
//! A sender that finds the line empty, and can finish at once, need not enter it. That costs one atomic load.
//!
//! Only its own future can move a send on, and a program may stop polling that: `buffered` does while the body of its loop runs.
//! So a sender that waits wakes those ahead of it now and then, and passes the ones that are not polled in response.
//! They are *dormant*, and keep their places. Executors poll in the order of waking, so the sends of one combinator never pass each other.
//!
//! Timers cost several times as much as a small message, and busy senders pass through the line for each one.
//! So a sender may begin with a *brief* wait, for which one watchdog of the whole line stands in.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::mutex::Mutex;

/// A future that is not polled for this long after it was woken is dormant. A guess: longer than a runtime's usual delay.
pub(crate) const POLLED_WITHIN: Duration = Duration::from_millis(50);
/// The pauses of a waiting sender double up to this, since thousands may wait for a slow holder.
const PAUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Line {
    /// How many wait, including the one whose turn it is.
    length: AtomicUsize,
    waiters: Mutex<Waiters>,
}

#[derive(Default)]
struct Waiters {
    by_number: BTreeMap<u64, Waiter>,
    last_number: u64,
    has_watchdog: bool,
    /// The brief waits of the waiters up to this one are over.
    overdue_upto: u64,
}

#[derive(Default)]
struct Waiter {
    waker: Option<Waker>,
    /// When the line has woken it, unless it was polled since.
    woken_at: Option<Instant>,
    is_dormant: bool,
}

/// The first place in a line. The next one has its turn when this is dropped.
///
/// Whatever its holder awaits until then has to go through [`WaiterPlace::during`].
pub(crate) struct Turn<'a>(WaiterPlace<'a>);

/// Names a waiter.
#[derive(Clone, Copy)]
pub(crate) struct WaiterPlace<'a> {
    line: &'a Line,
    number: u64,
}

/// How a brief wait has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BriefWait {
    First,
    /// The sender has to go on with [`Turn::wait`].
    Overdue,
}

impl Line {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.length.load(Ordering::Acquire) == 0
    }

    /// Takes the last place when it is first polled, and waits until that is the first. `pause` is the node's timer. Cancel safe.
    pub(crate) async fn enter<Pause>(&self, pause: impl Fn(Duration) -> Pause) -> Turn<'_>
    where
        Pause: Future<Output = ()>,
    {
        self.join().wait(pause).await
    }

    /// Takes the last place.
    pub(crate) fn join(&self) -> Turn<'_> {
        self.length.fetch_add(1, Ordering::AcqRel);
        let mut waiters = self.waiters.lock();
        waiters.last_number += 1;
        let number = waiters.last_number;
        waiters.by_number.insert(number, Waiter::default());
        Turn(WaiterPlace { line: self, number })
    }

    /// Ends all brief waits. The watchdog calls it after [`POLLED_WITHIN`].
    pub(crate) fn end_brief_waits(&self) {
        let mut waiters = self.waiters.lock();
        waiters.has_watchdog = false;
        let first = waiters.overdue_upto + 1;
        waiters.overdue_upto = waiters.last_number;
        let recent = waiters.by_number.range_mut(first..);
        let wakers = Vec::from_iter(recent.filter_map(|(_, waiter)| waiter.waker.take()));
        drop(waiters);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl<'a> Turn<'a> {
    pub(crate) fn place(&self) -> WaiterPlace<'a> {
        self.0
    }

    /// Waits for the first place without a timer.
    pub(crate) fn poll_briefly(
        &self,
        cx: &Context<'_>,
        start_watchdog: impl FnOnce(),
    ) -> Poll<BriefWait> {
        let WaiterPlace { line, number } = self.0;
        let mut waiters = line.waiters.lock();
        let (&first, head) =
            (waiters.by_number.first_key_value()).expect("this waiter is in the line");
        if first == number {
            return Poll::Ready(BriefWait::First);
        }
        if head.is_dormant || number <= waiters.overdue_upto {
            return Poll::Ready(BriefWait::Overdue);
        }
        waiters.note_polled(number, cx);
        let has_watchdog = std::mem::replace(&mut waiters.has_watchdog, true);
        drop(waiters);
        if !has_watchdog {
            start_watchdog();
        }
        Poll::Pending
    }

    /// Waits until this place is the first. `pause` is the node's timer. Cancel safe.
    pub(crate) async fn wait<Pause>(self, pause: impl Fn(Duration) -> Pause) -> Self
    where
        Pause: Future<Output = ()>,
    {
        let place = self.place();
        if place.follows_only_dormant() {
            return self;
        }
        let mut looked_at = None;
        let mut time = POLLED_WITHIN;
        loop {
            let mut pausing = pin!(pause(time));
            let wait = poll_fn(|cx| {
                if place.is_first(looked_at) {
                    return Poll::Ready(true);
                }
                pausing.as_mut().poll(cx).map(|()| false)
            });
            if place.during(wait).await {
                return self;
            }
            let now = Instant::now();
            looked_at = Some(now);
            // Those that were just woken can be passed after `POLLED_WITHIN`, so the pause must not grow.
            time = if place.wake_those_ahead(now) {
                POLLED_WITHIN
            } else {
                (time * 2).min(PAUSE_MAX)
            };
        }
    }
}

impl Waiters {
    fn note_polled(&mut self, number: u64, cx: &Context<'_>) {
        if let Some(own) = self.by_number.get_mut(&number) {
            *own = Waiter {
                waker: Some(cx.waker().clone()),
                ..Waiter::default()
            };
        }
    }
}

impl WaiterPlace<'_> {
    /// Awaits a future, and shows the others that this waiter is being polled.
    pub(crate) async fn during<T>(self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            self.line.waiters.lock().note_polled(self.number, cx);
            future.as_mut().poll(cx)
        })
        .await
    }

    fn follows_only_dormant(self) -> bool {
        let waiters = self.line.waiters.lock();
        let mut ahead = waiters.by_number.range(..self.number);
        ahead.all(|(_, other)| other.is_dormant)
    }

    /// Whether all waiters ahead have been dormant since this one last looked. It cannot rely on others for that, since it may have been dormant too.
    fn is_first(self, looked_at: Option<Instant>) -> bool {
        let mut waiters = self.line.waiters.lock();
        let mut ahead = waiters.by_number.range_mut(..self.number);
        let Some(looked_at) = looked_at else {
            return ahead.next().is_none();
        };
        let has_had_time = looked_at.elapsed() >= POLLED_WITHIN;
        ahead.all(|(_, other)| {
            let is_dormant = has_had_time && other.woken_at.is_some_and(|at| at <= looked_at);
            other.is_dormant |= is_dormant;
            is_dormant
        })
    }

    /// Wakes the first waiter or, if that is dormant, all that are ahead. Returns whether it is.
    fn wake_those_ahead(self, now: Instant) -> bool {
        let mut waiters = self.line.waiters.lock();
        let first = waiters.by_number.values().next();
        let is_stuck = first.is_some_and(|first| first.is_dormant);
        let ahead = waiters.by_number.range_mut(..self.number);
        let ahead = ahead.take(if is_stuck { usize::MAX } else { 1 });
        let wakers = Vec::from_iter(ahead.filter_map(|(_, other)| other.rouse(now)));
        drop(waiters);
        wakers.into_iter().for_each(Waker::wake);
        is_stuck
    }
}

impl Waiter {
    fn rouse(&mut self, now: Instant) -> Option<Waker> {
        // The first unanswered wake counts, or frequent wakes would keep a waiter from ever becoming dormant.
        self.woken_at.get_or_insert(now);
        self.waker.take()
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let WaiterPlace { line, number } = self.0;
        let mut waiters = line.waiters.lock();
        let own = waiters.by_number.remove(&number);
        let mut behind = waiters.by_number.range_mut(number..);
        // A dormant waiter would not use the turn.
        let next = behind.find(|(_, other)| !other.is_dormant);
        let next = next.and_then(|(_, next)| next.waker.take());
        drop(waiters);
        drop(own);
        line.length.fetch_sub(1, Ordering::AcqRel);
        next.into_iter().for_each(Waker::wake);
    }
}
