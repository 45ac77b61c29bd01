//! The one place at which this crate reads a clock.
//!
//! It is tokio's, so that a paused runtime moves it.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rolecast_membership::Time;
use tokio::time::Instant;

/// A clock that may run faster or slower than the runtime's, and jump ahead; it never goes back.
#[cfg_attr(not(feature = "simulation"), expect(unreachable_pub))]
pub trait OwnClock: rolecast_transport::Clock {
    /// Whether the clock was set since the last call, which moves pending deadlines.
    ///
    /// The code that sets the clock has to wake the node's tasks.
    fn was_set(&self) -> bool;
    /// Milliseconds since 1970 by the machine's wall clock.
    fn wall_ms(&self) -> u64 {
        wall_clock_ms()
    }
}

/// Turns the runtime's clock into the engine's.
#[derive(Clone)]
pub(crate) struct Clock {
    origin: Instant,
    /// The clock of a simulated node.
    own: Option<Own>,
    /// How long the machine had been suspended before the node started.
    slept_before: Duration,
}

/// A clock that is handed in.
#[derive(Clone)]
struct Own(Arc<dyn OwnClock>);

// It is only read, so a panic leaves nothing half done.
impl UnwindSafe for Own {}
impl RefUnwindSafe for Own {}

impl Clock {
    pub(crate) fn start(own: Option<Arc<dyn OwnClock>>) -> Self {
        let now = Instant::now();
        let origin = own.as_ref().map_or(now, |own| own.shown(now));
        Clock {
            origin,
            own: own.map(Own),
            slept_before: slept(),
        }
    }

    /// As [`Clock::now`], but including the time that the machine was suspended: for leases, which other nodes may take over meanwhile.
    pub(crate) fn now_with_sleep(&self) -> Time {
        self.now() + self.slept()
    }

    /// When [`Clock::now_with_sleep`] shows this, if the machine does not sleep again.
    pub(crate) fn instant_with_sleep(&self, time: Time) -> Instant {
        let awake = time.since(Time::ZERO).saturating_sub(self.slept());
        self.instant(Time::ZERO + awake)
    }

    /// When a task that waits for the end of a lease looks at the clock next.
    ///
    /// Timers stop during sleep. A Mac sleeps often, so there the task looks early, and reports a loss soon after waking.
    pub(crate) fn next_look(&self, time: Time) -> Instant {
        let due = self.instant_with_sleep(time);
        if cfg!(target_vendor = "apple") && self.own.is_none() {
            due.min(deadline_in(LOOK_INTERVAL))
        } else {
            due
        }
    }

    /// How long the machine has slept since the node was started.
    fn slept(&self) -> Duration {
        match self.own {
            None => slept().saturating_sub(self.slept_before),
            // A simulated machine does not sleep: its clock jumps.
            Some(_) => Duration::ZERO,
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.time(Instant::now())
    }

    /// Milliseconds since 1970 by the wall clock, which may be wrong and may jump.
    pub(crate) fn wall_ms(&self) -> u64 {
        (self.own.as_ref()).map_or_else(wall_clock_ms, |own| own.0.wall_ms())
    }

    pub(crate) fn time(&self, instant: Instant) -> Time {
        let shown = (self.own.as_ref()).map_or(instant, |own| own.0.shown(instant));
        Time::ZERO + shown.saturating_duration_since(self.origin)
    }

    /// Converts a time to an instant of the runtime's clock, capped at [`TIMEOUT_MAX`].
    pub(crate) fn instant(&self, time: Time) -> Instant {
        let shown = self.origin + time.since(Time::ZERO).min(TIMEOUT_MAX);
        self.own.as_ref().map_or(shown, |own| own.0.when(shown))
    }

    /// Whether the clock was set since the last call, which invalidates earlier results of [`Clock::instant`].
    pub(crate) fn was_set(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.0.was_set())
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock")
            .field("origin", &self.origin)
            .finish_non_exhaustive()
    }
}

/// How long the machine has slept since it was started.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn slept() -> Duration {
    use nix::libc;
    use nix::time::{ClockId, clock_gettime};

    #[cfg(not(target_vendor = "apple"))]
    let [awake, all] = [libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME];
    // Apple's `CLOCK_MONOTONIC` counts sleep too, but its rate is adjusted, so the difference would drift.
    #[cfg(target_vendor = "apple")]
    let [awake, all] = [libc::CLOCK_UPTIME_RAW, libc::CLOCK_MONOTONIC_RAW];
    let awake = clock_gettime(ClockId::from_raw(awake)).map(Duration::from);
    let all = clock_gettime(ClockId::from_raw(all)).map(Duration::from);
    match (all, awake) {
        (Ok(all), Ok(awake)) => all.saturating_sub(awake),
        _ => Duration::ZERO,
    }
}

/// Other systems do not report the time spent suspended.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
fn slept() -> Duration {
    Duration::ZERO
}

/// When a timeout that starts at this moment ends.
pub(crate) fn deadline_in(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(TIMEOUT_MAX)
}

/// Milliseconds since 1970 by the wall clock; 0 if the clock is set before 1970.
pub(crate) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

/// As often as the Python and the TypeScript client look at their clocks.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Ten years, which does not overflow the runtime's clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
