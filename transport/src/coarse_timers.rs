//! A runtime for QUIC whose distant timers fire together, on the full second.
//!
//! An idle node spends its time on waking up, for the keep-alive of each link and for each acknowledgement.
//! With these timers it wakes once for all keep-alives that it sends, and mostly once for those of its peers, whose clocks show the same second.

use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep_until};

/// Only keep-alives, the idle timeout and late retransmissions are so far ahead.
const DISTANT: Duration = Duration::from_secs(2);

/// Twice QUIC's delay of acknowledgements, which bounds the steps of a busy link's timer.
const BUSY_STEP_MAX: Duration = Duration::from_millis(50);

/// Tokio's runtime, with such timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoarseTimers {
    /// A moment at which the wall clock showed a full second.
    full_second: Instant,
}

impl CoarseTimers {
    pub(crate) fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = TokioRuntime.now();
        let since = Duration::from_nanos(wall.subsec_nanos().into());
        CoarseTimers {
            full_second: now.checked_sub(since).unwrap_or(now),
        }
    }

    fn round(self, now: Instant, at: Instant) -> Instant {
        if at < now + DISTANT {
            at
        } else {
            // It rounds up, so that no timer fires early.
            self.full_second + Duration::from_secs((at - self.full_second).as_secs() + 1)
        }
    }
}

impl Runtime for CoarseTimers {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let sleep = Box::pin(sleep_until(self.round(self.now(), at).into()));
        Box::pin(Timer { sleep, of: *self })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(task);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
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

#[derive(Debug)]
struct Timer {
    sleep: Pin<Box<Sleep>>,
    of: CoarseTimers,
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        let at = self.of.round(self.of.now(), at);
        move_timer(self.sleep.as_mut(), at.into());
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), cx)
    }
}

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
        let timers = CoarseTimers::new();
        let at = |ms| timers.full_second + Duration::from_millis(ms);
        let rounded = [525, 2_499, 2_500, 2_999, 3_001].map(|ms| timers.round(at(500), at(ms)));
        assert_eq!(rounded, [525, 2_499, 3_000, 3_000, 4_000].map(at));
    }
}
