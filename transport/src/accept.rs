//! Which incoming connections may begin a handshake.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use crate::timing::{ANSWER, SETUP};

/// The incoming handshakes in progress, counted by source network, so that one network cannot lock the others out.
#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    by_network: BTreeMap<IpAddr, usize>,
    total: usize,
}

/// What becomes of an incoming connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It has this long to become a link, and is counted until [`Handshakes::end`].
    Accept {
        patience: Duration,
    },
    /// The dialler has to validate its address with one more round trip.
    Retry,
    Refuse,
}

impl Handshakes {
    /// Decides on a connection, if at most `most` handshakes may be in progress.
    pub(crate) fn admit(&mut self, addr: IpAddr, is_validated: bool, most: usize) -> Admission {
        let Some(left) = most.checked_sub(self.total + 1) else {
            return Admission::Refuse;
        };
        let is_crowded = left < most / 2;
        if is_crowded && !is_validated {
            return Admission::Retry;
        }
        let count = self.by_network.entry(network_of(addr)).or_default();
        if is_crowded && *count >= (most / 8).max(1) {
            return Admission::Refuse;
        }
        *count += 1;
        self.total += 1;
        // Slow handshakes must not lock other diallers out.
        let patience = if is_crowded { ANSWER } else { SETUP };
        Admission::Accept { patience }
    }

    /// An admitted handshake from this address is over.
    pub(crate) fn end(&mut self, addr: IpAddr) {
        if let Entry::Occupied(mut count) = self.by_network.entry(network_of(addr)) {
            self.total -= 1;
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

fn network_of(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V4(_) => addr,
        // A host with one IPv6 address usually has the whole /64.
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_crowd_one_network_has_no_more_than_its_share_until_its_handshakes_end() {
        let mut handshakes = Handshakes::default();
        let ip = |addr: &str| addr.parse().expect("an address");
        let crowd = ip("2001:db8::1");
        for _ in 0..2 {
            for _ in 0..8 {
                let admission = handshakes.admit(crowd, false, 16);
                assert_eq!(admission, Admission::Accept { patience: SETUP });
            }
            let neighbour = ip("2001:db8::ffff:3");
            assert_eq!(handshakes.admit(neighbour, true, 16), Admission::Refuse);
            let others = [ip("2001:db8:0:1::3"), ip("10.0.0.1")];
            for other in others {
                assert_eq!(handshakes.admit(other, false, 16), Admission::Retry);
                let admission = handshakes.admit(other, true, 16);
                assert_eq!(admission, Admission::Accept { patience: ANSWER });
            }
            for addr in others.into_iter().chain([crowd; 8]) {
                handshakes.end(addr);
            }
            assert!(handshakes.by_network.is_empty() && handshakes.total == 0);
        }
    }
}
