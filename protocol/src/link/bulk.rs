//! The congestion window of the bulk stream on one link.
//!
//! Bulk bytes in flight queue up in the sockets of both ends, in the network, and for the peer's processor.
//! Small messages have priority at each end, but wait behind bulk bytes in those queues.
//! So the bulk stream has its own delay-based window, which yields before other traffic is delayed, in the manner of LEDBAT (RFC 6817).
//! The window grows while round-trip times stay near the minimum, and shrinks as soon as they rise.
//!
//! On a long path, jitter exceeds the time that a small message waits behind a chunk.
//! There, only two late acknowledgements in a row indicate a queue, and their delay indicates its size.
//!
//! When there has been no small traffic for a while, there is nothing to yield to.
//! The window may then hold a few chunks, so that each end of the link processes one while the next is in flight.

use std::time::Duration;

use rolecast_membership::Time;

/// The window of one link's bulk stream.
#[derive(Debug)]
pub(crate) struct BulkWindow {
    bytes: usize,
    /// The frame whose round trip is being timed: its number, and when it was sent.
    probe: Option<(u64, Time)>,
    /// Slow start: no acknowledgement has been late so far, so the path's capacity is unknown.
    slow_start: bool,
    /// The minimum round-trip time, and when it was measured.
    min_rtt: Option<(Duration, Time)>,
    /// On a long path, the last round-trip time, if it was late and the one before was not.
    late: Option<Duration>,
}

impl Default for BulkWindow {
    fn default() -> Self {
        BulkWindow {
            bytes: WINDOW_BYTES_MIN,
            probe: None,
            slow_start: true,
            min_rtt: None,
            late: None,
        }
    }
}

/// When any link last carried small traffic, which bulk traffic must not delay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SmallTraffic(Option<Time>);

impl SmallTraffic {
    /// Records that small traffic was sent or received.
    pub(super) fn on_small(&mut self, now: Time) {
        self.0 = Some(now);
    }

    /// Whether small traffic has paused for so long that none is expected.
    fn is_over(self, now: Time) -> bool {
        self.0.is_none_or(|at| now.since(at) >= ALONE_AFTER)
    }
}

impl BulkWindow {
    /// How many bytes may be in flight.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a sent frame, and times it unless another frame is being timed.
    pub(crate) fn on_sent(&mut self, now: Time, number: u64) {
        self.probe.get_or_insert((number, now));
    }

    /// Adjusts the window when the peer has acknowledged `received` frames.
    pub(super) fn on_acknowledged(&mut self, now: Time, received: u64, small: SmallTraffic) {
        let Some((_, sent_at)) = self.probe.take_if(|(number, _)| *number <= received) else {
            return;
        };
        let took = now.since(sent_at);
        let shortest = match self.min_rtt {
            Some((shortest, since)) if shortest <= took && now.since(since) < MIN_RTT_LIFETIME => {
                shortest
            }
            _ => {
                self.min_rtt = Some((took, now));
                took
            }
        };
        if shortest > DELAY_MAX {
            let delay = if small.is_over(now) {
                DELAY_MAX_ALONE
            } else {
                DELAY_MAX
            };
            self.adjust_on_long_path(took, shortest, delay.max(shortest / DELAY_DIVISOR));
            return;
        }
        let grown = self.bytes + self.bytes / GROWTH_DIVISOR;
        self.bytes = if took <= 2 * shortest {
            grown.min(WINDOW_BYTES_MAX)
        } else if took <= shortest + DELAY_MAX_ALONE && small.is_over(now) {
            grown.min(WINDOW_BYTES_ALONE.max(self.bytes))
        } else {
            (self.bytes / 2).max(if small.is_over(now) {
                WINDOW_BYTES_MIN_ALONE
            } else {
                WINDOW_BYTES_MIN
            })
        };
    }

    /// Adjusts the window on a long path, where a round trip may exceed the minimum by `delay`.
    fn adjust_on_long_path(&mut self, took: Duration, shortest: Duration, delay: Duration) {
        let in_time = shortest + delay;
        // Slow start finds the path's capacity in few steps, as in TCP (RFC 5681, 3.1).
        // It ends early, because its last step would fill the path's queues (RFC 9406).
        self.slow_start &= took <= shortest + delay / 2;
        if took <= in_time {
            let step = if self.slow_start {
                self.bytes
            } else {
                self.bytes / GROWTH_DIVISOR_LONG
            };
            self.bytes = (self.bytes + step).min(WINDOW_BYTES_MAX);
            self.late = None;
            return;
        }
        let Some(before) = self.late.take() else {
            self.late = Some(took);
            return;
        };
        let fits = self.bytes as u128 * in_time.as_micros() / took.min(before).as_micros();
        let fits = usize::try_from(fits).expect("a late round only shrinks the window");
        self.bytes = fits.max(WINDOW_BYTES_MIN);
    }
}

/// One chunk of the usual size, so that a small message waits behind at most one chunk at each end of a link.
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// How much may queue in the sockets of a short path while no link carries small traffic. The first small message after a pause waits behind it.
/// Twice this window gives no more throughput.
const WINDOW_BYTES_ALONE: usize = 512 << 10;
/// The minimum window on a short path while no link carries small traffic.
/// On a busy machine each end processes several chunks whenever it is scheduled, and the queueing delay is short.
const WINDOW_BYTES_MIN_ALONE: usize = 256 << 10;
/// The peer's QUIC receive window.
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// The window grows by 1/`GROWTH_DIVISOR` of its size for each timely acknowledgement.
const GROWTH_DIVISOR: usize = 16;
/// As [`GROWTH_DIVISOR`], on a long path, where acknowledgements are few.
const GROWTH_DIVISOR_LONG: usize = 4;
/// On a long path, an acknowledgement may exceed the minimum round-trip time by 1/`DELAY_DIVISOR` of it.
const DELAY_DIVISOR: u32 = 4;
/// The target queueing delay: by how much a round trip may exceed the minimum, and so how long a small message may have to wait.
/// On a short path the target is the minimum round-trip time, so that nothing takes more than twice as long as on an empty path.
const DELAY_MAX: Duration = Duration::from_millis(3);
/// As [`DELAY_MAX`], without small traffic. Scheduling delays on a busy machine say nothing about the path.
const DELAY_MAX_ALONE: Duration = Duration::from_millis(10);
/// Bulk traffic counts as alone after this time without small traffic. A program that sends small messages now and then thus finds the path free.
const ALONE_AFTER: Duration = Duration::from_secs(1);
/// The minimum round-trip time expires after this time, because paths change.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    /// A window, and a function that sends one frame and acknowledges it after the given microseconds, while there is small traffic.
    fn rounds() -> (BulkWindow, impl FnMut(&mut BulkWindow, u64)) {
        rounds_beside(|now| SmallTraffic(Some(now)))
    }

    /// As `rounds`, with `small` giving the state of small traffic at each time.
    fn rounds_beside(
        small: impl Fn(Time) -> SmallTraffic,
    ) -> (BulkWindow, impl FnMut(&mut BulkWindow, u64)) {
        let mut now = Time::ZERO;
        let mut number = 0;
        let round = move |window: &mut BulkWindow, took_us| {
            number += 1;
            window.on_sent(now, number);
            now = now + Duration::from_micros(took_us);
            window.on_acknowledged(now, number - 1, small(now));
            window.on_acknowledged(now, number, small(now));
        };
        (BulkWindow::default(), round)
    }

    #[test]
    fn window_grows_without_queueing_delay_and_shrinks_with_it() {
        let (mut window, mut round) = rounds();
        for _ in 0..3 {
            round(&mut window, 50_000);
        }
        let grown = window.bytes();
        assert!(grown > 2 * WINDOW_BYTES_MIN, "however long the route is");
        round(&mut window, 62_000);
        assert!(window.bytes() > grown, "a little later is soon enough");
        let grown = window.bytes();
        round(&mut window, 125_000);
        assert_eq!(window.bytes(), grown, "one may be late by itself");
        round(&mut window, 125_000);
        assert_eq!(window.bytes(), grown / 2, "as much as is late waits");
        for _ in 0..20 {
            round(&mut window, 125_000);
        }
        assert_eq!(window.bytes(), WINDOW_BYTES_MIN);
        for _ in 0..1_000 {
            round(&mut window, 125_000);
        }
        assert!(
            window.bytes() > WINDOW_BYTES_MIN,
            "the route has become longer"
        );
    }

    #[test]
    fn slow_start_on_a_long_path_ends_when_delay_rises() {
        let (mut window, mut round) = rounds();
        for _ in 0..5 {
            round(&mut window, 200_000);
        }
        let doubled = WINDOW_BYTES_MIN << 5;
        assert_eq!(window.bytes(), doubled);
        round(&mut window, 230_000);
        let grown = doubled + doubled / GROWTH_DIVISOR_LONG;
        assert_eq!(window.bytes(), grown);
        round(&mut window, 200_000);
        assert_eq!(window.bytes(), grown + grown / GROWTH_DIVISOR_LONG);
    }

    #[test]
    fn window_grows_on_a_long_path_with_jitter() {
        let (mut window, mut round) = rounds();
        for _ in 0..100 {
            for took_us in [60_000, 85_000, 70_000, 95_000] {
                round(&mut window, took_us);
            }
        }
        assert_eq!(window.bytes(), WINDOW_BYTES_MAX);
    }

    #[test]
    fn small_delay_halves_the_window_on_a_short_path() {
        let (mut window, mut round) = rounds();
        for _ in 0..20 {
            round(&mut window, 200);
        }
        let grown = window.bytes();
        round(&mut window, 400);
        assert!(window.bytes() > grown);
        let grown = window.bytes();
        round(&mut window, 500);
        assert_eq!(window.bytes(), grown / 2);
    }

    #[test]
    fn short_path_allows_a_few_chunks_until_there_is_small_traffic() {
        let small = std::cell::Cell::new(None);
        let (mut window, mut round) = rounds_beside(|_| SmallTraffic(small.get()));
        round(&mut window, 200);
        for _ in 0..100 {
            round(&mut window, 2_000);
        }
        assert_eq!(window.bytes(), WINDOW_BYTES_ALONE);
        for _ in 0..2 {
            round(&mut window, 11_000);
            let least = WINDOW_BYTES_MIN_ALONE;
            assert_eq!(window.bytes(), least, "the route is full");
        }
        small.set(Some(Time::from_millis(222)));
        for _ in 0..2 {
            round(&mut window, 2_000);
        }
        assert_eq!(window.bytes(), WINDOW_BYTES_MIN);
        for _ in 0..100 {
            round(&mut window, 2_000);
        }
        assert_eq!(
            window.bytes(),
            WINDOW_BYTES_MIN,
            "for a while nothing else did"
        );
        for _ in 0..1_000 {
            round(&mut window, 2_000);
        }
        assert_eq!(window.bytes(), WINDOW_BYTES_ALONE);
    }

    #[test]
    fn delay_shrinks_the_window_on_a_long_path_without_small_traffic() {
        let (mut window, mut round) = rounds_beside(|_| SmallTraffic::default());
        for took_us in [20_000, 25_000, 60_000, 60_000] {
            round(&mut window, took_us);
        }
        assert_eq!(window.bytes(), 2 * WINDOW_BYTES_MIN);
    }
}
