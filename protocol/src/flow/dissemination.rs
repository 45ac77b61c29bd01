//! Dissemination strategies: the only module that knows how a multicast spreads.
//!
//! A [`Dissemination`] decides what is sent at five points: origination, first receipt, a peer's digest, a pull, and a member going down.
//! Everything else about a flow is the same for all strategies: numbers, windows, acknowledgements, gaps, order.
//! To add a strategy, add a variant and its decisions here; no other module asks which strategy a flow has.
//!
//! **Digest.** The origin sends to all members, which exchange digests and pull what they miss (`repair.rs`, `repair/digest.rs`).
//!
//! **Eager.** Eager reliable broadcast (Cachin, Guerraoui, Rodrigues: "Introduction to Reliable and Secure Distributed Programming", 2011, algorithm 3.3), with the destination set in place of all processes.
//! A batch is not forwarded to the nodes that must have it already: its origin and the peer that sent it.
//!
//! **Gossip.** The origin sends a batch to a few random members, and every member forwards it to a few others on first receipt.
//! This is rumour mongering backed up by anti-entropy, as in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987, sections 1.4 and 1.5):
//!
//! - Payloads are *pushed*, *blind*, with a *counter*: a member sends a batch `fanout` times on first receipt and never again. After m transmissions per member, a fraction e^−m of the members lacks the batch, which is about 2 % with a fanout of four. This is also algorithm 3.9 of Cachin, Guerraoui and Rodrigues (2011), eager probabilistic broadcast, with the first receipt in place of the round counter.
//! - The rest is pulled: members send digests in rounds, and a member that misses a batch pulls it (their algorithm 3.10, lazy probabilistic broadcast, with digests in place of gaps in the numbers). The digests are a rumour too, with *feedback* and *coin*: a member that learns that a peer has all of its messages loses interest with probability 1/[`COIN`].
//! - A member that has lost interest continues anti-entropy at the longest interval, until all members are known to have every message. The origin takes part, since it sent nothing to most members.
//!
//! So the latency of a message is a matter of chance, but its delivery is not.
//!
//! **Best effort.** Best-effort broadcast (Cachin, Guerraoui, Rodrigues, 2011, algorithm 3.1): the origin sends to all members, and they neither forward nor retain batches.

use rand::Rng;
use rand::seq::index;

use crate::api::mode::{Dissemination, Mode, Order};
use crate::wire::dest_set::{DestMember, DestSet};

impl Dissemination {
    /// Origination: to which members of the destination set the origin sends a batch.
    pub(crate) fn origin_audience(self) -> Audience {
        match self {
            Self::Digest | Self::Eager | Self::BestEffort => Audience::All,
            Self::Gossip { fanout } => Audience::Some(fanout.into()),
        }
    }

    /// First receipt: to which other members a member forwards a batch that it has not seen before.
    pub(crate) fn forward_audience(self) -> Audience {
        match self {
            Self::Digest | Self::BestEffort => Audience::None,
            Self::Eager => Audience::All,
            Self::Gossip { fanout } => Audience::Some(fanout.into()),
        }
    }

    /// Digest: how a member reacts when a peer has every message that it has itself.
    pub(crate) fn interest_after_equal_digest(self) -> Interest {
        match self {
            Self::Digest | Self::Eager | Self::BestEffort => Interest::Kept,
            Self::Gossip { .. } => Interest::LostOnceIn(COIN),
        }
    }

    /// Pull: which nodes retain batches and answer pulls for them.
    fn keepers(self) -> Keepers {
        match self {
            Self::Digest => Keepers::Members,
            Self::Eager | Self::BestEffort => Keepers::None,
            Self::Gossip { .. } => Keepers::MembersAndOrigin,
        }
    }

    /// Member down: whether a forwarded batch holds back the acknowledgement to the origin until it has arrived or its recipient is unreachable.
    pub(crate) fn awaits_forward_acks(self) -> bool {
        self == Self::Eager
    }

    /// Whether the strategy's parameters are valid.
    pub(crate) fn is_valid(self) -> bool {
        self != Self::Gossip { fanout: 0 }
    }

    /// Whether the strategy guarantees agreement: all members that stay up get every message that one of them got.
    pub(crate) fn guarantees_agreement(self) -> bool {
        self != Self::BestEffort
    }

    /// Whether a member that gets a message is sure to get its dependencies too, or to learn that they are lost.
    fn allows_causal(self) -> bool {
        // With gossip, a member may get a message and never hear of an earlier one that its sender sent before it died.
        matches!(self, Self::Digest | Self::Eager)
    }
}

/// The members to which a batch is pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// No member.
    None,
    /// All addressed members that are not known to have the batch.
    All,
    /// This many of those members, chosen at random among the ones with a link.
    Some(usize),
}

/// The nodes that retain a batch until all members have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keepers {
    /// No node.
    None,
    /// All members, but not the origin, which sends every batch to all of them over reliable sessions.
    Members,
    /// All members, and also the origin, which does not send to all of them.
    MembersAndOrigin,
}

/// Whether a member keeps sending digests at the normal rate when a peer is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    /// The member keeps its rate.
    Kept,
    /// The member backs off with a probability of one in this number.
    LostOnceIn(u32),
}

/// Whether members retain received batches for other members that may miss them.
/// In a flow that holds messages back, all members retain them, whatever the strategy.
pub(crate) fn keeps(mode: Mode) -> bool {
    mode.holds_back() || mode.dissemination.keepers() != Keepers::None
}

/// Whether the origin retains its batches for members that may miss them.
pub(crate) fn origin_keeps(mode: Mode) -> bool {
    mode.dissemination.keepers() == Keepers::MembersAndOrigin
}

/// The mode of the large payloads that a flow announces.
/// The announcement is ordered and waits until it is safe, so the chunks need not wait again.
pub(crate) fn mode_of_large(mode: Mode) -> Mode {
    match mode.dissemination {
        // Chunks are large, and would travel `fanout` times to each member.
        Dissemination::Gossip { .. } => Dissemination::Digest.into(),
        other => other.into(),
    }
}

impl Mode {
    /// Whether the origin sends every message directly to every member, in FIFO order and without k-safety.
    pub(crate) fn is_plain(self) -> bool {
        let to_all = self.dissemination.origin_audience() == Audience::All;
        to_all && self.order == Order::Fifo && self.k_safe <= 1
    }

    /// Whether a flow can have this mode: if messages are held back, members must retain them for each other.
    #[must_use]
    pub fn is_possible(self) -> bool {
        let strategy = self.dissemination;
        let kept = strategy.guarantees_agreement() || !self.holds_back();
        let ordered = strategy.allows_causal() || self.order != Order::Causal;
        self.k_safe > 0 && strategy.is_valid() && kept && ordered
    }
}

impl Audience {
    /// Selects the recipients among the members that `is_eligible` accepts; a random selection takes only members with a link.
    pub(crate) fn choose<'a>(
        self,
        set: &'a DestSet,
        is_eligible: impl Fn(&DestMember) -> bool,
        is_linked: impl Fn(&DestMember) -> bool,
        rng: &mut impl Rng,
    ) -> Vec<&'a DestMember> {
        let members = &set.members;
        let count = match self {
            Audience::None => return Vec::new(),
            Audience::All => {
                return members
                    .iter()
                    .filter(|member| is_eligible(member))
                    .collect();
            }
            Audience::Some(count) => count,
        };
        // Most members are reachable, so a sample of this size contains enough of them.
        let drawn = index::sample(rng, members.len(), members.len().min(4 * count + SMALL));
        let drawn = drawn.into_iter().map(|index| &members[index]);
        let drawn = drawn.filter(|member| is_eligible(member) && is_linked(member));
        drawn.take(count).collect()
    }
}

/// The maximum number of members that get a digest in one round.
pub(crate) const ROUND_MAX: usize = 8;
/// In a destination set of at most this size, the random sample covers all members.
const SMALL: usize = 32;
/// The k of Demers et al.: a member loses interest after this many uninformative digests, on average.
/// A member receives about as many digests in a round as it sends, so few stay interested beyond the round that offers the messages which are not merely in flight.
const COIN: u32 = 4;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::SeedableRng;
    use rand::rngs::ChaCha8Rng;
    use rolecast_membership::{Epoch, NodeId, Registration};

    use super::*;
    use crate::api::FlowId;
    use crate::wire::FlowKey;

    fn set(count: u8) -> DestSet {
        let node = |number| NodeId::from_bytes([number; 32]);
        let member = |number| DestMember {
            node: node(number),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        DestSet {
            key: FlowKey {
                origin: node(0),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            role: "r".parse().expect("a role"),
            mode: Mode::default(),
            first_epoch: Epoch(1),
            evicted: Vec::new(),
            members: (1..=count).map(member).collect(),
            large: None,
            sources: Vec::new(),
        }
    }

    #[test]
    fn random_selection_is_uniform_and_without_repeats() {
        let set = set(100);
        let draws = 10_000;
        let mut rng = ChaCha8Rng::seed_from_u64(7);
        let excluded = set.members[40].node;
        let unlinked = set.members[41].node;
        let mut hits: BTreeMap<NodeId, u32> = BTreeMap::new();
        for _ in 0..draws {
            let audience = Audience::Some(5);
            let is_eligible = |member: &DestMember| member.node != excluded;
            let linked = |member: &DestMember| member.node != unlinked;
            let mut chosen = audience.choose(&set, is_eligible, linked, &mut rng);
            assert_eq!(chosen.len(), 5);
            chosen.sort_by_key(|member| member.node);
            chosen.dedup();
            assert_eq!(chosen.len(), 5);
            for member in chosen {
                *hits.entry(member.node).or_default() += 1;
            }
        }
        assert_eq!(hits.len(), 98);
        let mean = draws * 5 / 98;
        let alike = |&hits: &u32| hits > mean * 3 / 4 && hits < mean * 5 / 4;
        assert!(hits.values().all(alike), "{hits:?}");
    }

    #[test]
    fn random_selection_skips_unreachable_members() {
        let set = set(10);
        let mut rng = ChaCha8Rng::seed_from_u64(7);
        let linked = |member: &DestMember| member.node == set.members[3].node;
        let mut choose =
            |audience: Audience| audience.choose(&set, |_| true, linked, &mut rng).len();
        assert_eq!(choose(Audience::Some(4)), 1);
        assert_eq!(choose(Audience::All), 10);
        assert_eq!(choose(Audience::None), 0);
    }

    #[test]
    fn k_safe_batches_are_retained_with_every_strategy() {
        for dissemination in Dissemination::ALL {
            let mode = Mode::from(dissemination);
            assert!(keeps(Mode { k_safe: 2, ..mode }));
            assert_eq!(keeps(mode), mode.dissemination.keepers() != Keepers::None);
        }
    }
}
