//! When a leader expires a client.
//!
//! A client counts its lease from when it *sent* the renewal, and the leader from when the renewal arrived, so the client's lease ends first.
//! The two spans leave room for clocks that run a fifth apart: 2 s on the slowest clock are over before 3.5 s on the fastest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::Time;

use crate::canary::planted;
use crate::leadership::Ballot;
use crate::state::Client;
use crate::voter::GroupId;

/// How long a client owns its roles after it sent a renewal that was confirmed.
pub const LEASE: Duration = Duration::from_millis(2_000);
/// How long after its last renewal a client is expired.
pub const EXPIRY: Duration = Duration::from_millis(3_500);
/// A leader that checks less often than this was paused, and may have missed renewals.
const STOOD_STILL: Duration = Duration::from_millis(1_000);

/// Which leadership it is: of which group, in which ballot.
pub(crate) type Term = (GroupId, Ballot);

/// When each client renewed its lease last, as one leader knows.
#[derive(Default)]
pub(crate) struct Leases {
    term: Option<Term>,
    /// No client is expired sooner than [`EXPIRY`] after this.
    since: Time,
    looked_at: Time,
    renewed: BTreeMap<Client, Time>,
    /// Clients that the log is about to declare gone.
    expiring: BTreeSet<Client>,
}

impl Leases {
    /// Notes in which term this voter leads, if it does.
    ///
    /// An earlier leader may have renewed leases just before: a new one gives all clients their full time.
    pub(crate) fn look(&mut self, now: Time, term: Option<Term>) {
        let stood_still = now.since(self.looked_at) >= STOOD_STILL;
        if self.term != term || stood_still {
            self.since = match planted!(ExpiredAtOnce) {
                true => Time::ZERO,
                false => now,
            };
            self.renewed.clear();
            self.expiring.clear();
        }
        self.term = term;
        self.looked_at = now;
    }

    /// Whether every lease that an earlier leader may have given has run out.
    pub(crate) fn are_settled(&self, now: Time) -> bool {
        self.term.is_some() && now.since(self.since) >= EXPIRY
    }

    /// A client has renewed its lease; returns false if it comes too late.
    pub(crate) fn renew(&mut self, now: Time, client: Client) -> bool {
        let is_in_time = !self.expiring.contains(&client);
        if is_in_time {
            self.renewed.insert(client, now);
        }
        is_in_time
    }

    /// Which of these clients are gone, until the log declares them so: see [`expire`](Self::expire).
    pub(crate) fn expired(
        &mut self,
        now: Time,
        clients: impl Iterator<Item = Client>,
    ) -> Vec<Client> {
        let clients: BTreeSet<Client> = clients.collect();
        self.renewed.retain(|client, _| clients.contains(client));
        self.expiring.retain(|client| clients.contains(client));
        // A client that has just begun, or that an earlier leader knew, gets a full lease from here on.
        let from = match planted!(ExpiredAtOnce) {
            true => Time::ZERO,
            false => now,
        };
        for client in &clients {
            self.renewed.entry(*client).or_insert(from);
        }
        if !self.are_settled(now) {
            return Vec::new();
        }
        let renewed = self.renewed.iter();
        let late = renewed.filter(|(_, renewed)| now.since(**renewed) >= EXPIRY);
        let gone = late.map(|(client, _)| *client);
        gone.filter(|client| !self.expiring.contains(client))
            .collect()
    }

    /// The log is about to declare a client gone.
    pub(crate) fn expire(&mut self, client: Client) {
        self.expiring.insert(client);
    }
}
