//! Names and flows that last only briefly.

use rolecast_sim::internal::{Purpose, Stream};
use serde::{Deserialize, Serialize};

/// How quickly the flows and the names of every node come and go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turnover {
    /// How many idle flows a node keeps open.
    pub flows_kept: u8,
    /// How many flow ids a node has used when it starts.
    pub flows_before: u32,
    /// How many short-lived names a node holds. Before each operation it takes up a further one, and drops the oldest.
    pub names_held: u8,
}

impl Turnover {
    pub(crate) fn draw(seed: u64) -> Self {
        // A separate random stream, so that these draws do not shift the others.
        let mut stream = Stream::new(seed, Purpose::Workload, 11_000_000);
        let wraps_after = *stream.pick(&[2, 5, 20]);
        Turnover {
            flows_kept: *stream.pick(&[0, 0, 0, 1, 3]),
            flows_before: *stream.pick(&[0, 0, (1 << 31) - wraps_after]),
            // With forty, a record is too large to travel whole.
            names_held: *stream.pick(&[0, 1, 40, 40]),
        }
    }
}
