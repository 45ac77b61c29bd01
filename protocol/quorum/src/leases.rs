//! The length of leases, and when a leader expires a client.
//!
//! A client counts its lease from when it *sent* the renewal, and the leader from when the renewal arrived, so the client's lease ends first.
//! The leader waits a quarter longer, for clocks that run a fifth apart, and 250 ms more, in which the owner's program stops.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use rolecast_membership::Time;
use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::election::Term;
use crate::state::Client;
use crate::voter::GroupId;

/// How long a client owns its roles after it sent a renewal that was confirmed, in steps of 250 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "u8")]
pub struct LeaseLength(u8);

const STEP: Duration = Duration::from_millis(250);
/// After the end of a lease, no other client gets its roles for this long.
pub(crate) const STOPS_WITHIN: Duration = Duration::from_millis(250);

impl LeaseLength {
    /// One second.
    pub const MIN: LeaseLength = LeaseLength(4);
    /// Two seconds, which every elector waits out without having to remember anything.
    pub const DEFAULT: LeaseLength = LeaseLength(8);
    /// One minute.
    pub const MAX: LeaseLength = LeaseLength(240);

    /// The longest lease that is no longer than this; `None` outside the limits.
    pub fn new(length: Duration) -> Option<Self> {
        let is_valid = (LeaseLength::MIN.length()..=LeaseLength::MAX.length()).contains(&length);
        is_valid.then(|| LeaseLength((length.as_millis() / STEP.as_millis()) as u8))
    }

    /// How long the lease lasts.
    pub fn length(self) -> Duration {
        STEP * u32::from(self.0)
    }

    /// Whether electors have to remember the lease across a restart.
    pub fn is_long(self) -> bool {
        self > LeaseLength::DEFAULT
    }

    /// How long after its last renewal a client with this lease is expired.
    pub(crate) fn expiry(self) -> Duration {
        self.length() * 5 / 4 + STOPS_WITHIN
    }
}

impl Default for LeaseLength {
    fn default() -> Self {
        LeaseLength::DEFAULT
    }
}

impl From<u8> for LeaseLength {
    /// A peer may send any number of steps.
    fn from(steps: u8) -> Self {
        LeaseLength(steps).clamp(LeaseLength::MIN, LeaseLength::MAX)
    }
}

/// A leader with clients reads its clock every `CHECK_EVERY`, and treats a gap above `GAP_MAX` as a pause.
const CHECK_EVERY: Duration = Duration::from_millis(100);
const GAP_MAX: Duration = Duration::from_millis(200);

/// Identifies one term of one leader. Terms start over in every group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) group: GroupId,
    pub(crate) term: Term,
}

/// When each client expires, as one leader knows.
#[derive(Default)]
pub(crate) struct Leases {
    leadership: Option<Leadership>,
    /// When the term began.
    since: Time,
    updated_at: Time,
    expires: BTreeMap<Client, Time>,
    /// No client expires before this.
    due: Option<Time>,
    /// Clients whose expiry is in the log, but not committed yet.
    expiring: BTreeSet<Client>,
}

impl Leases {
    /// Records the current leadership, if this voter leads.
    ///
    /// An earlier leader may have renewed leases just before: a new one gives all clients their full time.
    pub(crate) fn update(&mut self, now: Time, leadership: Option<Leadership>) {
        if self.leadership != leadership {
            *self = Leases {
                leadership,
                since: now,
                updated_at: now,
                ..Leases::default()
            };
        }
        let gap = now.since(mem::replace(&mut self.updated_at, now));
        // The leader was paused and may have missed renewals, or its clock has jumped: that time does not count.
        if gap > GAP_MAX {
            let shift = |at: &mut Time| *at = *at + gap.saturating_sub(CHECK_EVERY);
            let times = self.expires.values_mut().chain(&mut self.due);
            times.chain([&mut self.since]).for_each(shift);
        }
    }

    /// Whether all leases up to `longest` that an earlier leader may have granted have expired.
    pub(crate) fn are_settled(&self, now: Time, longest: LeaseLength) -> bool {
        self.leadership.is_some() && now >= self.settled_at(longest)
    }

    /// When [`are_settled`](Self::are_settled) becomes true.
    pub(crate) fn settled_at(&self, longest: LeaseLength) -> Time {
        self.since + longest.expiry()
    }

    /// When to check again, if there are clients or the leader `waits` for [`are_settled`](Self::are_settled).
    pub(crate) fn due(&self, waits: bool) -> Option<Time> {
        let check_at = self.updated_at + CHECK_EVERY;
        self.due
            .map(|due| due.min(check_at))
            .or(waits.then_some(check_at))
    }

    /// Renews a client's lease; returns false if the client is already being expired.
    pub(crate) fn renew(&mut self, now: Time, client: Client) -> bool {
        let is_in_time = !self.expiring.contains(&client);
        if is_in_time {
            let expires = now + client.lease.expiry();
            self.expires.insert(client, expires);
            self.due = Time::first_of([self.due, Some(expires)]);
        }
        is_in_time
    }

    /// The clients whose leases have run out, and for which [`expire`](Self::expire) was not called yet.
    pub(crate) fn expired(
        &mut self,
        now: Time,
        clients: impl Iterator<Item = Client>,
    ) -> Vec<Client> {
        let clients: BTreeSet<Client> = clients.collect();
        self.expires.retain(|client, _| clients.contains(client));
        self.expiring.retain(|client| clients.contains(client));
        // A client that has just registered, or that an earlier leader knew, gets a full lease from here on.
        for client in clients {
            if planted!(ExpiredAtOnce) {
                self.expires.entry(client).or_insert(now);
            }
            let expires = now + client.lease.expiry();
            self.expires.entry(client).or_insert(expires);
        }
        self.due = self.expires.values().copied().filter(|at| *at > now).min();
        let late = self.expires.iter().filter(|(_, at)| **at <= now);
        let gone = late.map(|(client, _)| *client);
        gone.filter(|client| !self.expiring.contains(client))
            .collect()
    }

    /// Records that the client's expiry was appended to the log.
    pub(crate) fn expire(&mut self, client: Client) {
        self.expiring.insert(client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_rounded_down_and_expire_after_they_end_on_a_slow_clock() {
        for (ms, granted) in [
            (999, None),
            (1_000, Some(1_000)),
            (1_499, Some(1_250)),
            (2_000, Some(2_000)),
            (60_000, Some(60_000)),
            (60_001, None),
        ] {
            let lease = LeaseLength::new(Duration::from_millis(ms));
            assert_eq!(
                lease.map(LeaseLength::length),
                granted.map(Duration::from_millis)
            );
            if let Some(lease) = lease {
                let sent = postcard::to_vec(&lease).expect("it is a number");
                assert_eq!(postcard::from_bytes(&sent), Ok(lease));
                assert!(lease.expiry() >= (lease.length() + STOPS_WITHIN) * 6 / 5);
            }
        }
    }
}
