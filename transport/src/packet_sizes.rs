//! A cache of path MTUs by address, so that a reopened link need not discover its MTU again.
//!
//! Discovery (RFC 8899) takes dozens of packets, up to the largest that any network carries: far more than a link that is opened for a few messages costs otherwise.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::quic::PACKET_BYTES_SAFE;

/// The MTUs that links had discovered when they ended.
#[derive(Debug, Default)]
pub(crate) struct PacketSizes(BTreeMap<SocketAddr, Found>);

#[derive(Clone, Copy, Debug)]
struct Found {
    bytes: u16,
    at: Instant,
}

impl PacketSizes {
    /// Records the MTU of a link that ran discovery and was open for `open`.
    pub(crate) fn learn(&mut self, addr: SocketAddr, bytes: u16, open: Duration) {
        let now = Instant::now();
        self.0.retain(|_, found| now < found.at + FOUND_FOR);
        // The minimum is not recorded, because a link also falls back to it after losses.
        let found = open >= SEARCHED_AFTER && bytes > PACKET_BYTES_SAFE;
        if found && self.0.len() < FOUND_MAX {
            self.0.insert(addr, Found { bytes, at: now });
        }
    }

    /// Forgets an MTU that may be too large: packets of that size were lost, or a connection came up late or not at all.
    pub(crate) fn forget(&mut self, addr: SocketAddr) {
        self.0.remove(&addr);
    }

    /// The MTU to this address, if it was discovered recently.
    pub(crate) fn of(&self, addr: SocketAddr) -> Option<u16> {
        let found = self.0.get(&addr)?;
        (found.at.elapsed() < FOUND_FOR).then_some(found.bytes)
    }
}

/// After this time most of the discovery is over.
const SEARCHED_AFTER: Duration = Duration::from_secs(2);
/// After this time the MTU is discovered again, as QUIC does on a link that stays open.
const FOUND_FOR: Duration = Duration::from_secs(600);
/// The most addresses in the cache.
const FOUND_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_was_found_is_known_for_ten_minutes() {
        let mut sizes = PacketSizes::default();
        let addr = ([10, 0, 0, 1], 7400).into();
        sizes.learn(addr, 1_300, SEARCHED_AFTER / 2);
        assert_eq!(sizes.of(addr), None, "it was not open for long enough");
        sizes.learn(addr, 1_452, SEARCHED_AFTER);
        sizes.learn(addr, PACKET_BYTES_SAFE, SEARCHED_AFTER);
        tokio::time::advance(FOUND_FOR - SEARCHED_AFTER).await;
        assert_eq!(sizes.of(addr), Some(1_452));
        tokio::time::advance(SEARCHED_AFTER).await;
        assert_eq!(sizes.of(addr), None);
        sizes.learn(addr, 1_400, SEARCHED_AFTER);
        sizes.forget(addr);
        assert_eq!(sizes.of(addr), None);
    }
}
