//! The difference between a timeout that a user has set and a default.

use std::time::Duration;

use rolecast_protocol::Renewal;

/// The timeout of a send that sets none, in the library, the command and the HTTP API.
///
/// It does not run while a long payload is on its way, and it starts again for a message whenever an earlier one is taken, ordered or stored.
/// A timeout that you set limits the whole call.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// When a send gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// This long after it began. This is the meaning of a timeout that a user has set.
    Total(Duration),
    /// When its transfer has not advanced for this long. This is the meaning of a default.
    Stall(Duration),
}

impl Timeout {
    /// The timeout that a user has set, or else the default.
    #[must_use]
    #[inline]
    pub fn new(set: Option<Duration>, default: Duration) -> Self {
        set.map_or(Timeout::Stall(default), Timeout::Total)
    }

    /// How long a send may take that does not advance at all.
    #[must_use]
    #[inline]
    pub fn duration(self) -> Duration {
        let (Timeout::Total(duration) | Timeout::Stall(duration)) = self;
        duration
    }

    pub(crate) fn total(self) -> Option<Duration> {
        matches!(self, Timeout::Total(_)).then(|| self.duration())
    }

    pub(crate) fn stall(self) -> Option<Duration> {
        matches!(self, Timeout::Stall(_)).then(|| self.duration())
    }

    /// The timeout for the next step of an operation whose earlier steps have succeeded in this time.
    #[must_use]
    #[inline]
    pub fn after(self, elapsed: Duration) -> Self {
        match self {
            Timeout::Total(total) => Timeout::Total(total.saturating_sub(elapsed)),
            Timeout::Stall(_) => self,
        }
    }

    #[inline]
    pub(crate) fn renewal(self) -> Renewal {
        match self {
            Timeout::Total(_) => Renewal::NONE,
            Timeout::Stall(duration) => Renewal::of(duration),
        }
    }
}
