//! State checks on what each reply of an elector rests on.
//!
//! - A lease is renewed only after a majority has spoken to the leader since the renewal was sent.
//! - A process counts its lease from when it sent the renewal.
//! - A fence, a position or a long lease is handed out only after a majority of the directories has stored a bound for it.

use std::collections::BTreeMap;

use rolecast_quorum::{ActionResult, Client, DurableState, QueryReply};

use super::Asker;
use super::clock::Instant;

/// A stored ceiling covers so many positions for each fence.
const POSITIONS_PER_FENCE: u64 = 2_048;

#[derive(Default)]
pub(super) struct Replies {
    /// The renewals without a reply, each with the time at which it was sent.
    renewals: BTreeMap<Asker, (Instant, Client)>,
    /// For each machine, when the last renewal was sent that an elector has granted.
    pub(super) renewed_at: BTreeMap<usize, Instant>,
    /// For each receiver and sender, when the latest message that has arrived was sent.
    heard: BTreeMap<(usize, usize), Instant>,
    /// The highest ceiling that each machine has stored, and the last client whose long lease it has stored.
    stored: BTreeMap<usize, (u64, u64)>,
}

impl Replies {
    pub(super) fn on_renewal(&mut self, asker: Asker, client: Client, now: Instant) {
        self.renewals.insert(asker, (now, client));
    }

    pub(super) fn on_peer_message(&mut self, machine: usize, from: usize, sent: Instant) {
        let latest = self.heard.entry((machine, from)).or_default();
        *latest = sent.max(*latest);
    }

    pub(super) fn on_stored(&mut self, machine: usize, durable: &DurableState) {
        let (ceiling, long_client) = self.stored.entry(machine).or_default();
        *ceiling = durable.ceiling.max(*ceiling);
        *long_client = durable.long_client.max(*long_client);
    }

    /// Checks a reply of one of so many electors. `decider` is its machine, unless it only passes on the leader's reply.
    pub(super) fn on_reply(
        &mut self,
        decider: Option<usize>,
        asker: Asker,
        reply: &QueryReply,
        electors: usize,
    ) -> Result<(), String> {
        let mut long_client = 0;
        let number = match (reply, self.renewals.remove(&asker)) {
            (QueryReply::Renewed { owned, .. }, Some((sent, client))) => {
                if let Some(machine) = decider {
                    let peers = self.heard.range((machine, 0)..(machine + 1, 0));
                    if peers.filter(|(_, at)| **at >= sent).count() < electors / 2 {
                        return Err(format!(
                            "machine {machine} renews a lease without a majority"
                        ));
                    }
                }
                let latest = self.renewed_at.entry(asker.0.0).or_default();
                *latest = sent.max(*latest);
                if client.lease.is_long() {
                    long_client = client.ordinal;
                }
                owned.iter().map(|grant| grant.fence).max()
            }
            (QueryReply::Updates(updates), _) => {
                updates.grants.iter().map(|grant| grant.fence).max()
            }
            (QueryReply::Registered(client), _) => Some(client.ordinal),
            (QueryReply::Executed(ActionResult::Appended { first }), _) => {
                Some(first / POSITIONS_PER_FENCE)
            }
            _ => return Ok(()),
        };
        let with_number = self.stored.values().filter(|own| Some(own.0) >= number);
        let with_lease = self.stored.values().filter(|own| own.1 >= long_client);
        if with_number.count().min(with_lease.count()) <= electors / 2 {
            return Err(format!(
                "no majority has stored the number {number:?} and the long lease of client {long_client}"
            ));
        }
        Ok(())
    }
}
