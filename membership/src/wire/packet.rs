//! The datagram: an envelope around SWIM's packet, with news of records behind it.
//!
//! ```text
//! live 2 | low 8 | swim length 2 | swim | news*
//! ```
//!
//! `live` and `low` describe the sender's side of a partition; after its [`Weight`], they decide which side rejoins with new epochs when two sides that declared each other down meet again.

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::wire::entry::{Digest, Entry};
use crate::{Epoch, NodeId};

/// The largest datagram, in bytes: below what QUIC carries at its least path MTU of 1,200.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1_100;
/// How much of a datagram SWIM gets, in bytes; the rest is the envelope.
///
/// `foca` asserts that it never changes.
pub(crate) const SWIM_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - ENVELOPE_BYTES;
/// What a datagram has beside SWIM's packet and the news.
const ENVELOPE_BYTES: usize = 12;

/// The nodes whose own probes of a member failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Doubt {
    pub(crate) id: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) incarnation: foca::Incarnation,
    /// The heads of their ids, each once.
    pub(crate) accusers: Vec<u64>,
}

/// A part of the mesh, as one of its nodes sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Side {
    /// How many nodes are alive in it.
    pub(crate) live: u16,
    /// The head of the lowest node id in it.
    pub(crate) low: u64,
}

impl Side {
    pub(crate) fn new(live: usize, lowest: NodeId) -> Self {
        Side {
            live: u16::try_from(live).unwrap_or(u16::MAX),
            low: lowest.head(),
        }
    }

    /// Whether this side keeps its epochs when both declared each other down and their weights do not decide: the larger side does, and of two equal sides the one with the lowest id.
    ///
    /// Both sides come to the same answer, or to no answer if they are one side.
    pub(crate) fn outweighs(&self, other: &Side) -> bool {
        (self.live, other.low) > (other.live, self.low)
    }
}

/// How much a side counts, whatever the number of processes on each of its machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Weight {
    /// How many different IP addresses its nodes have.
    pub(crate) machines: u32,
    /// How many nodes it has. Attached processes count in neither field.
    pub(crate) nodes: u32,
}

/// What one node tells another beside SWIM.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum News<'a> {
    /// An encoded record.
    Record(#[serde(serialize_with = "crate::wire::frame::serialize_blob")] &'a [u8]),
    /// A record that is too large for a datagram; the receiver pulls it from the sender.
    Hint(Entry),
    /// The nodes whose own probes of a member failed.
    Doubt(Doubt),
    /// The sender has received the receiver's request for an indirect probe with this number.
    Asked(u8),
    /// The digest of the sender's records, for anti-entropy.
    Digest(Digest),
    /// The sender is the receiver's daemon, and watches it.
    Heartbeat,
    /// The weight of the sender's side. It comes with a refusal.
    Weight(Weight),
}

impl News<'_> {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_vec(self)
            .expect("records and hints can be encoded")
            .into()
    }
}

/// A decoded datagram.
#[derive(Debug)]
pub(crate) struct Packet<'a> {
    pub(crate) side: Side,
    pub(crate) swim: &'a [u8],
    pub(crate) news: Vec<News<'a>>,
}

impl<'a> Packet<'a> {
    /// The weight of the sender's side, if the datagram has it.
    pub(crate) fn weight(&self) -> Option<Weight> {
        self.news.iter().find_map(|news| match news {
            News::Weight(weight) => Some(*weight),
            _ => None,
        })
    }

    /// Decodes a datagram; `None` if it is malformed.
    pub(crate) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return None;
        }
        let live = bytes.try_get_u16().ok()?;
        let low = bytes.try_get_u64().ok()?;
        let swim_bytes = usize::from(bytes.try_get_u16().ok()?);
        let swim = bytes.split_off(..swim_bytes)?;
        let mut news = Vec::new();
        while !bytes.is_empty() {
            let (next, rest) = postcard::take_from_bytes(bytes).ok()?;
            news.push(next);
            bytes = rest;
        }
        Some(Packet {
            side: Side { live, low },
            swim,
            news,
        })
    }
}

/// A datagram under construction.
pub(crate) struct PacketBuilder {
    bytes: Vec<u8>,
}

impl PacketBuilder {
    /// Begins with SWIM's packet, which may be empty.
    pub(crate) fn new(side: Side, swim: &[u8]) -> Self {
        crate::invariant!(swim.len() <= crate::wire::packet::SWIM_BYTES_MAX);
        let mut bytes = Vec::with_capacity(ENVELOPE_BYTES + swim.len());
        bytes.put_u16(side.live);
        bytes.put_u64(side.low);
        bytes.put_u16(u16::try_from(swim.len()).expect("the packet fits into a datagram"));
        bytes.put_slice(swim);
        PacketBuilder { bytes }
    }

    /// Adds encoded news; returns whether there was room.
    pub(crate) fn add(&mut self, news: &[u8]) -> bool {
        let fits = self.bytes.len() + news.len() <= DATAGRAM_BYTES_MAX;
        if fits {
            // A vector without spare capacity becomes `Bytes` without another allocation.
            self.bytes.reserve_exact(news.len());
            self.bytes.put_slice(news);
        }
        fits
    }

    /// Whether nothing but the envelope is in it.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() == ENVELOPE_BYTES
    }

    pub(crate) fn finish(self) -> Bytes {
        self.bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::Epoch;
    use crate::wire::entry::Stamp;

    proptest! {
        #[test]
        fn every_datagram_comes_back(
            (live, low) in any::<(u16, u64)>(),
            swim in vec(any::<u8>(), 0..300),
            records in vec(vec(any::<u8>(), 0..100), 0..5),
            (id, epoch, version) in any::<([u8; 32], u64, u64)>(),
            (sum, count) in any::<(u64, u32)>(),
        ) {
            let side = Side { live, low };
            let hint = Entry {
                id: NodeId::from_bytes(id),
                stamp: Stamp { epoch: Epoch(epoch), version },
            };
            let digest = News::Digest(Digest { sum, count });
            let mut builder = PacketBuilder::new(side, &swim);
            for record in &records {
                prop_assert!(builder.add(&News::Record(record).encode()));
            }
            prop_assert!(builder.add(&News::Hint(hint).encode()));
            prop_assert!(builder.add(&digest.encode()));
            let bytes = builder.finish();
            let packet = Packet::decode(&bytes).expect("it is whole");
            prop_assert_eq!((packet.side, packet.swim), (side, &swim[..]));
            let news = records.iter().map(|record| News::Record(record));
            prop_assert!(packet.news.into_iter().eq(news.chain([News::Hint(hint), digest])));
        }
    }

    #[test]
    fn a_datagram_round_trips_and_no_cut_of_it_panics() {
        let side = Side { live: 3, low: 77 };
        let entry = Entry {
            id: NodeId::from_bytes([9; 32]),
            stamp: Stamp {
                epoch: Epoch(300),
                version: 4,
            },
        };
        let mut builder = PacketBuilder::new(side, b"swim");
        assert!(builder.add(&News::Record(b"record").encode()));
        assert!(builder.add(&News::Hint(entry).encode()));
        assert!(!builder.add(&[0; DATAGRAM_BYTES_MAX]));
        let bytes = builder.finish();
        let packet = Packet::decode(&bytes).expect("it is whole");
        assert_eq!((packet.side, packet.swim), (side, &b"swim"[..]));
        assert_eq!(packet.news, [News::Record(b"record"), News::Hint(entry)]);
        for end in 0..bytes.len() {
            let _ = Packet::decode(&bytes[..end]);
        }
        assert!(Packet::decode(&[&bytes[..], &[99]].concat()).is_none());
        assert_eq!(PacketBuilder::new(side, b"").finish().len(), ENVELOPE_BYTES);
    }

    #[test]
    fn of_two_sides_exactly_one_outweighs_the_other() {
        let side = |live, low| Side { live, low };
        let all: Vec<Side> = (1..4)
            .flat_map(|live| (0..3).map(move |low| side(live, low)))
            .collect();
        for a in &all {
            for b in &all {
                assert_eq!(
                    a.outweighs(b) as u8 + b.outweighs(a) as u8,
                    u8::from(a != b)
                );
            }
        }
        assert!(side(2, 9).outweighs(&side(1, 0)));
        assert!(side(2, 0).outweighs(&side(2, 9)));
    }
}
