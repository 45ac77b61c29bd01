//! The frames of repair: digests of a member's progress in a flow, and pulls for missing messages.

use std::cmp::Ordering;

use rolecast_membership::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::wire::{FlowKey, SEQ_MAX};

/// A member's progress in a flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlowDigest {
    pub(crate) key: FlowKey,
    /// The newest version of the destination set that the member knows, which says to whom these messages are addressed.
    pub(crate) version: u32,
    /// The member has every message up to here.
    pub(crate) upto: u64,
    /// The member had every message up to here at its previous digest; a peer that misses one of these should pull it.
    pub(crate) aged: u64,
    /// Selective acknowledgement (SACK) ranges: a few runs after a hole, which the member also had at its previous digest.
    /// It will deliver them whether the hole is filled or given up, so a peer that misses them should pull them too.
    pub(crate) sack_ranges: Vec<Span>,
    /// The stability watermark: every member of the destination set has every message up to here.
    pub(crate) stability: u64,
    /// In a k-safe flow, the member's claim about which messages are safe.
    pub(crate) claim: Option<Claim>,
    /// The claims of other members, forwarded for peers that cannot hear them directly; empty as long as the flow makes progress.
    pub(crate) forwarded_claims: Vec<ForwardedClaim>,
}

/// A member's claim about the messages from `from` up to the last one that it has.
/// Earlier messages were given up, or were never addressed to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) from: u64,
    /// The member knows that enough members hold the messages up to here.
    pub(crate) safe: u64,
    /// The most recent run that the member knew to be safe before it gave up a later message or its registration ended.
    pub(crate) known: Option<Span>,
}

/// A member's claim, forwarded by another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardedClaim {
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    /// How far the member holds the flow.
    pub(crate) held: u64,
    pub(crate) claim: Claim,
}

/// An inclusive range of consecutive messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// A request for messages `first..=last` of a flow, which a member misses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) key: FlowKey,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Whether the member lacks the destination set of these messages, which must then be sent with them.
    pub(crate) lacks_set: bool,
}

/// The answer to a pull for which the sender has none of the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gone {
    pub(crate) pull: Pull,
    pub(crate) why: GoneReason,
}

/// Why a node has none of the messages that a peer pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GoneReason {
    /// The node has released the messages, or never had them.
    NotKept,
    /// The node had all of the messages, and knows no destination set that contains the peer.
    NotAddressed,
    /// The node had all of the messages, and the peer was evicted before they were sent.
    LeftOut,
}

impl FlowDigest {
    /// The number of entries: the digest itself and its forwarded claims.
    pub(crate) fn weight(&self) -> usize {
        1 + self.forwarded_claims.len()
    }

    /// A digest that carries only the stability watermark.
    pub(crate) fn of_stability(key: FlowKey, version: u32, stability: u64) -> Self {
        FlowDigest {
            key,
            version,
            upto: 0,
            aged: 0,
            sack_ranges: Vec::new(),
            stability,
            claim: None,
            forwarded_claims: Vec::new(),
        }
    }

    /// Whether the digest has invalid sequence numbers or too many entries.
    pub(crate) fn is_impossible(&self) -> bool {
        let forwarded = |forwarded: &ForwardedClaim| {
            forwarded.held > SEQ_MAX || forwarded.claim.is_impossible()
        };
        let mut before = self.upto;
        let follows = |span: &Span| {
            let follows = span.first > before && span.last >= span.first;
            before = span.last;
            follows
        };
        self.reach().max(self.stability) > SEQ_MAX
            || self.sack_ranges.len() > SACK_RANGES_MAX
            || !self.sack_ranges.iter().all(follows)
            || self.aged > self.upto
            || self.claim.is_some_and(|claim| claim.is_impossible())
            || self.forwarded_claims.len() > FORWARDED_MAX
            || self.forwarded_claims.iter().any(forwarded)
    }

    /// Whether the digest asks for an answer: its sender retains messages and may be waiting for what others know.
    /// Answers never do, nor do digests that report an arrival at once.
    pub(crate) fn wants_answer(&self) -> bool {
        self.aged > 0 || !self.sack_ranges.is_empty()
    }

    /// The last message that the member has.
    pub(crate) fn reach(&self) -> u64 {
        self.sack_ranges.last().map_or(self.upto, |span| span.last)
    }

    /// Trims the digest for a member to which no message after `last` is addressed.
    pub(crate) fn upto(mut self, last: u64) -> Self {
        self.sack_ranges.retain(|span| span.last <= last);
        FlowDigest {
            upto: self.upto.min(last),
            aged: self.aged.min(last),
            ..self
        }
    }

    /// Trims the digest for a member whose first message is `start`; positions before `start` become 0.
    pub(crate) fn since(mut self, start: u64) -> Self {
        self.sack_ranges.retain(|span| span.last >= start);
        let due = |upto: u64| if upto < start { 0 } else { upto };
        FlowDigest {
            upto: due(self.upto),
            aged: due(self.aged),
            ..self
        }
    }
}

impl Claim {
    fn is_impossible(&self) -> bool {
        let known = |known: Span| known.first > known.last || known.last >= self.from;
        self.safe > SEQ_MAX || self.from > SEQ_MAX + 1 || self.known.is_some_and(known)
    }

    /// Whether the member has all of these messages and knows that enough others have them.
    pub(crate) fn knows(&self, batch: Span) -> bool {
        let present = self.from <= batch.first && batch.last <= self.safe;
        present || self.known.is_some_and(|known| known.covers(batch))
    }

    /// Whether the member has given all of these messages up, or they were not addressed to it.
    pub(crate) fn has_skipped(&self, batch: Span) -> bool {
        self.from > batch.last && !self.knows(batch)
    }

    /// Merges a further or repeated claim of the same member.
    pub(crate) fn learn(&mut self, other: Claim) {
        self.known = match other.from.cmp(&self.from) {
            Ordering::Less => self.known,
            // `from` may have been inferred without a claim from the member, in which case `known` is still missing.
            Ordering::Equal => self.known.or(other.known),
            Ordering::Greater => other.known,
        };
        self.from = self.from.max(other.from);
        self.safe = self.safe.max(other.safe);
    }
}

impl Span {
    /// The union of both spans, if they overlap or are adjacent.
    pub(crate) fn joined(self, other: Span) -> Option<Span> {
        let first = self.first.min(other.first);
        let last = self.last.max(other.last);
        let gap = self.first.max(other.first) > self.last.min(other.last).saturating_add(1);
        (!gap).then_some(Span { first, last })
    }

    /// The intersection of both spans, if it is not empty.
    pub(crate) fn common(self, other: Span) -> Option<Span> {
        let first = self.first.max(other.first);
        let last = self.last.min(other.last);
        (first <= last).then_some(Span { first, last })
    }

    /// Whether this span contains all of `other`.
    pub(crate) fn covers(self, other: Span) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

/// Splits the digests for one peer into parts that each fit into a frame.
pub(crate) fn in_frames(
    digests: &[(NodeId, FlowDigest)],
) -> impl Iterator<Item = &[(NodeId, FlowDigest)]> {
    let mut weight = 0;
    digests.chunk_by(move |(_, digest), (_, next)| {
        weight += digest.weight();
        let fits = weight + next.weight() <= WEIGHT_MAX;
        if !fits {
            weight = 0;
        }
        fits
    })
}

/// The maximum number of SACK ranges in one flow's digest.
pub(crate) const SACK_RANGES_MAX: usize = 8;
/// The maximum number of forwarded claims in one flow's digest.
pub(crate) const FORWARDED_MAX: usize = 256;
/// The maximum total weight of the digests in one frame, which amounts to a few hundred kilobytes.
pub(crate) const WEIGHT_MAX: usize = 4_096;
