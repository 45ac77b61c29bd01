//! The dials and knocks in progress, and the history of the dialled addresses.
//!
//! After unanswered dials, some come from a fresh port instead of the node's own.
//! A router that forwards a port, as a host does for its containers, remembers for each pair of addresses and ports where packets go, for as long as they come.
//! If the machine behind the port is replaced, a node that keeps dialling from the same port keeps the stale entry alive, and never gets through.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The dials of one transport.
#[derive(Debug, Default)]
pub(crate) struct Dials {
    in_progress: BTreeMap<SocketAddr, Dial>,
    knocks: BTreeSet<SocketAddr>,
    /// How many dials in a row were unanswered, and when the last of them ended.
    unanswered: BTreeMap<SocketAddr, (u32, Instant)>,
}

/// A dial that has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dial {
    /// Whether it is worth trying from another port than the node's own.
    pub(crate) from_fresh_port: bool,
}

impl Dials {
    /// Begins a dial to this address, unless one is in progress.
    pub(crate) fn begin(&mut self, addr: SocketAddr) -> Option<Dial> {
        if self.in_progress.contains_key(&addr) {
            return None;
        }
        let unanswered = self.unanswered.get(&addr);
        let unanswered = unanswered.filter(|(_, at)| at.elapsed() < REMEMBERED_FOR);
        let unanswered = unanswered.map_or(0, |&(times, _)| times);
        // A firewall may pass only the node's own port, so the two kinds of port alternate.
        let from_fresh_port = unanswered >= UNANSWERED_MIN && unanswered.is_multiple_of(2);
        let dial = Dial { from_fresh_port };
        self.in_progress.insert(addr, dial);
        Some(dial)
    }

    /// The dial to this address is over.
    pub(crate) fn end(&mut self, addr: SocketAddr, answered: bool) {
        let dial = self.in_progress.remove(&addr);
        if answered {
            // Success from a fresh port says nothing about the node's own port, so the next dial uses a fresh port too.
            if !dial.is_some_and(|dial| dial.from_fresh_port) {
                self.unanswered.remove(&addr);
            }
            return;
        }
        let before = self.unanswered.remove(&addr);
        (self.unanswered).retain(|_, (_, at)| at.elapsed() < REMEMBERED_FOR);
        if self.unanswered.len() < REMEMBERED_MAX {
            let times = before.map_or(0, |(times, _)| times).saturating_add(1);
            self.unanswered.insert(addr, (times, Instant::now()));
        }
    }

    /// Begins a knock at this address; `false` if one is in progress.
    pub(crate) fn begin_knock(&mut self, addr: SocketAddr) -> bool {
        self.knocks.insert(addr)
    }

    pub(crate) fn end_knock(&mut self, addr: SocketAddr) {
        self.knocks.remove(&addr);
    }

    #[cfg(test)]
    pub(crate) fn are_over(&self) -> bool {
        self.in_progress.is_empty()
    }
}

/// After this many unanswered dials, the source port may be the cause.
const UNANSWERED_MIN: u32 = 2;
/// Dials further apart than this are not in a row.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The most addresses whose history is kept.
pub(crate) const REMEMBERED_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_other_dial_comes_from_a_fresh_port_after_two_unanswered_ones() {
        let mut dials = Dials::default();
        let addr = ([10, 0, 0, 1], 7400).into();
        let mut dial = |answered| {
            let begun = dials.begin(addr).expect("none is in progress");
            assert!(dials.begin(addr).is_none());
            dials.end(addr, answered);
            begun.from_fresh_port
        };
        let unanswered = [(); 6].map(|()| dial(false));
        assert_eq!(unanswered, [false, false, true, false, true, false]);
        // Another node than the expected one may have answered.
        assert_eq!([dial(true), dial(true), dial(false)], [true; 3]);
        // The node's own port works again.
        assert_eq!([(); 3].map(|()| dial(true)), [false; 3]);
    }
}
