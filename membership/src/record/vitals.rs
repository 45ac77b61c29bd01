//! What a node tells the operators of its mesh about itself. Neither membership nor delivery depends on it.

use serde::{Deserialize, Serialize};

use crate::{NodeId, Profile, Record, RoleName};

/// The part of a [record](crate::Record) that is meant for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// The node's version of Rolecast: major, minor and patch.
    pub version: [u16; 3],
    /// When the first of its certificate files expires, in seconds since 1970.
    pub certificate_expires_unix_s: Option<u64>,
    /// When the certificate with which the node serves HTTPS expires, in seconds since 1970.
    pub https_expires_unix_s: Option<u64>,
    /// The role and the holder for which its multicasts have waited longest, if they have stopped moving.
    pub stuck: Option<(RoleName, NodeId)>,
    /// Its profile.
    pub profile: Profile,
    /// A peer on the way to which many of its packets are lost.
    pub lossy: Option<NodeId>,
    /// The name of the share that fills its memory, while that is nearly full.
    pub short_of_memory: Option<String>,
    /// From when the expiry of its certificate files deserves a warning.
    pub certificate_warning_unix_s: Option<u64>,
    /// From when the expiry of its HTTPS certificate deserves a warning.
    pub https_warning_unix_s: Option<u64>,
    /// Whether it has never reached its seeds, so that its attached processes and guests have not joined the mesh either.
    pub is_outside: bool,
    /// The URLs at which it serves HTTP.
    pub http_urls: Vec<String>,
}

/// Tells lasting packet loss on one link from a burst, and from the odd lost packet of an idle link.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossHistory {
    sent: u64,
    lost: u64,
    /// A bit for each of the last eight intervals, set if it has lost a tenth of its packets.
    intervals: u8,
    is_lossy: bool,
}

impl LossHistory {
    /// Ends an interval, given the link's totals. Returns whether the link is lossy.
    pub fn review(&mut self, sent: u64, lost: u64) -> bool {
        let newly_sent = sent.saturating_sub(std::mem::replace(&mut self.sent, sent));
        let newly_lost = lost.saturating_sub(std::mem::replace(&mut self.lost, lost));
        let is_bad = newly_lost > 0 && newly_lost >= newly_sent.div_ceil(10);
        self.intervals = self.intervals << 1 | u8::from(is_bad);
        let bad_min = if self.is_lossy { 3 } else { 5 };
        self.is_lossy = self.intervals.count_ones() >= bad_min;
        self.is_lossy
    }
}

impl Record {
    /// Replaces the vitals.
    pub fn set_vitals(&mut self, vitals: &Vitals) {
        self.vitals = Some(Box::new(vitals.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heavy_and_lasting_loss_makes_a_link_lossy() {
        let verdicts = |sent: u64, losses: &[u64]| {
            let mut history = LossHistory::default();
            let mut lost = 0;
            let review = |(number, newly_lost): (u64, &u64)| {
                lost += newly_lost;
                if history.review(number * sent, lost) {
                    'x'
                } else {
                    '.'
                }
            };
            String::from_iter((1..).zip(losses).map(review))
        };
        assert_eq!(
            verdicts(10, &[3, 2, 0, 3, 1, 4, 0, 0, 0, 0, 0, 0]),
            ".....xxxxxx."
        );
        assert_eq!(verdicts(10, &[9, 9, 0, 0, 1, 0, 0, 0]), "........");
        assert_eq!(verdicts(1_000, &[50; 8]), "........");
        assert_eq!(verdicts(0, &[0; 8]), "........");
    }
}
