//! The timing of electors and their clients, which depends on how far apart they are.

use std::time::Duration;

/// The timing for one kind of network. All electors of a mesh should have the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The time between two ticks of an elector that is awake. Four ticks have to exceed a round trip.
    pub tick: Duration,
    /// What clients add to their timeouts. A forwarded query takes three round trips.
    pub slack: Duration,
}

impl Timing {
    /// For round trips of up to 150 ms.
    pub const NEAR: Timing = Timing {
        tick: Duration::from_millis(50),
        slack: Duration::ZERO,
    };
    /// For round trips of up to 400 ms.
    pub const FAR: Timing = Timing {
        tick: Duration::from_millis(150),
        slack: Duration::from_millis(1_500),
    };
}
