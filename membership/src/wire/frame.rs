//! The frames of membership, which travel on the reliable control stream.

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use crate::id::NodeEpoch;
use crate::record::RECORD_BYTES_MAX;
use crate::record::credential::{Confirmations, CredentialId, Revocation};
use crate::record::difference::Difference;
use crate::wire::entry::{Digest, Entry};
use crate::{Epoch, Identity, NodeId};

/// The largest frame, in bytes.
pub(crate) const FRAME_BYTES_MAX: usize = 256 * 1024;
/// The most records that one [`Frame::Pull`] asks for, and the most incarnations that one [`Frame::Ask`] asks about.
pub(crate) const PULL_MAX: usize = 1_024;
/// The most bytes of records that one peer gets between two exchanges; the next exchange brings the rest.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What a frame has beside its records: a tag, a count, and a length per record.
const OVERHEAD: usize = 8;

/// One message between two memberships.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Frame<'a> {
    /// A digest of all the sender's records; a receiver with a different digest answers with `Have` or `Ranges`.
    Digest(Digest),
    /// All entries the sender has from one id to another.
    Have {
        /// The first id of the range.
        from: NodeId,
        /// The last id of the range.
        to: NodeId,
        /// In the order of their ids.
        entries: Vec<Entry>,
    },
    /// A single entry, which implies nothing about the sender's other records.
    Hint(Entry),
    /// Asks for what is newer than these entries.
    Pull(Vec<Entry>),
    /// Encoded records.
    #[serde(borrow, serialize_with = "serialize_blobs")]
    Records(Vec<&'a [u8]>),
    /// The sender leaves.
    Farewell(Identity),
    /// Incarnations that the receiver listed and that the sender has declared down.
    Gone(Vec<Gone>),
    /// Digests of the sender's records, range by range; the receiver answers for each range that differs.
    Ranges {
        /// The first id of the first range; each further range begins after the previous one.
        from: NodeId,
        /// In the order of their ids.
        ranges: Vec<Range>,
    },
    /// Asks whether these incarnations have existed.
    Ask(Vec<NodeEpoch>),
    /// The answer to `Ask`: those of the incarnations that the sender knows.
    Known(Vec<NodeEpoch>),
    /// Credentials that are revoked.
    Revoked {
        entries: Vec<Revocation>,
        /// Whether the receiver is to confirm the first entry.
        confirm: Confirm,
    },
    /// Changes of a record, or a whole record of any size.
    Difference(Box<Piece>),
    /// The answer to a `Revoked` that asks for one.
    Confirmed(CredentialId, Confirmations),
}

/// For which nodes the receiver of a revocation is to confirm it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Confirm {
    No,
    ForItself,
    /// The receiver is the sender's daemon, and asks the other members.
    ForMesh,
}

/// A part of a difference. Only the first piece has the head.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) number: u32,
    pub(crate) is_last: bool,
    pub(crate) difference: Difference,
}

/// The digest of the sender's records in a range of ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Range {
    /// The last id of the range.
    pub(crate) to: NodeId,
    pub(crate) digest: Digest,
}

/// An incarnation that is down in the sender's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gone {
    pub(crate) id: NodeId,
    pub(crate) epoch: Epoch,
    /// The node left gracefully, which the receiver need not verify.
    pub(crate) left: bool,
}

impl<'a> Frame<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        let room = match self {
            Frame::Have { entries, .. } | Frame::Pull(entries) => {
                80 + entries.len() * size_of::<Entry>()
            }
            Frame::Ranges { ranges, .. } => 40 + ranges.len() * size_of::<Range>(),
            Frame::Ask(incarnations) | Frame::Known(incarnations) => {
                8 + incarnations.len() * size_of::<NodeEpoch>()
            }
            Frame::Records(records) => {
                let bytes = records.iter().map(|record| record.len() + OVERHEAD);
                bytes.sum::<usize>() + OVERHEAD
            }
            _ => 64,
        };
        let mut bytes = Vec::with_capacity(room);
        postcard::to_extend(self, &mut bytes).expect("a frame can be encoded");
        bytes.into()
    }

    /// Reads a frame; `None` if it is too large or malformed.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > FRAME_BYTES_MAX {
            return None;
        }
        crate::record::decode_whole(bytes)
    }

    /// Packs records into frames of at most [`FRAME_BYTES_MAX`] bytes each, until `room` is used up.
    pub(crate) fn records(
        records: impl Iterator<Item = &'a Bytes>,
        room: &mut usize,
    ) -> Vec<Bytes> {
        const { assert!(RECORD_BYTES_MAX + 2 * OVERHEAD <= FRAME_BYTES_MAX) };
        let mut frames = Vec::new();
        let mut batch: Vec<&[u8]> = Vec::new();
        let mut bytes = OVERHEAD;
        for record in records {
            let cost = record.len() + OVERHEAD;
            match room.checked_sub(cost) {
                Some(rest) => *room = rest,
                None => break,
            }
            if bytes + cost > FRAME_BYTES_MAX {
                frames.push(Frame::Records(std::mem::take(&mut batch)).encode());
                bytes = OVERHEAD;
            }
            batch.push(record);
            bytes += cost;
        }
        if !batch.is_empty() {
            frames.push(Frame::Records(batch).encode());
        }
        frames
    }
}

struct Blob<'a>(&'a [u8]);

impl Serialize for Blob<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// For `serialize_with`: one byte string in one write, where serde would write a slice element by element.
///
/// With postcard, both give the same bytes.
pub(crate) fn serialize_blob<S: Serializer>(
    bytes: &[u8],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// For `serialize_with`: a list of byte strings.
pub(crate) fn serialize_blobs<S: Serializer>(
    blobs: &[&[u8]],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(blobs.iter().map(|bytes| Blob(bytes)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use serde::Serialize;

    use super::*;
    use crate::wire::entry::Stamp;

    fn node() -> impl Strategy<Value = NodeId> {
        any::<[u8; 32]>().prop_map(NodeId::from_bytes)
    }

    fn entry() -> impl Strategy<Value = Entry> {
        (node(), any::<u64>(), any::<u64>()).prop_map(|(id, epoch, version)| Entry {
            id,
            stamp: Stamp {
                epoch: Epoch(epoch),
                version,
            },
        })
    }

    fn digest() -> impl Strategy<Value = Digest> {
        (any::<u64>(), any::<u32>()).prop_map(|(sum, count)| Digest { sum, count })
    }

    fn frame() -> impl Strategy<Value = Frame<'static>> {
        let range = (node(), digest()).prop_map(|(to, digest)| Range { to, digest });
        let gone = (node(), any::<u64>(), any::<bool>()).prop_map(|(id, epoch, left)| Gone {
            id,
            epoch: Epoch(epoch),
            left,
        });
        let identity = (node(), any::<u64>(), any::<(std::net::IpAddr, u16)>()).prop_map(
            |(id, epoch, addr)| Identity {
                id,
                epoch: Epoch(epoch),
                addr: addr.into(),
            },
        );
        let lived = || {
            (node(), any::<u64>()).prop_map(|(id, epoch)| NodeEpoch {
                id,
                epoch: Epoch(epoch),
            })
        };
        prop_oneof![
            vec(lived(), 0..5).prop_map(Frame::Ask),
            vec(lived(), 0..5).prop_map(Frame::Known),
            digest().prop_map(Frame::Digest),
            (node(), node(), vec(entry(), 0..5)).prop_map(|(from, to, entries)| Frame::Have {
                from,
                to,
                entries
            }),
            entry().prop_map(Frame::Hint),
            vec(entry(), 0..5).prop_map(Frame::Pull),
            identity.prop_map(Frame::Farewell),
            vec(gone, 0..5).prop_map(Frame::Gone),
            (node(), vec(range, 0..5)).prop_map(|(from, ranges)| Frame::Ranges { from, ranges }),
        ]
    }

    proptest! {
        #[test]
        fn every_frame_comes_back(frame in frame(), tail in any::<u8>()) {
            let encoded = frame.encode();
            for end in 0..encoded.len() {
                prop_assert_eq!(Frame::decode(&encoded[..end]), None, "cut at {}", end);
            }
            let longer = [&encoded[..], &[tail]].concat();
            prop_assert_eq!(Frame::decode(&longer), None);
            prop_assert_eq!(Frame::decode(&encoded), Some(frame));
        }


        #[test]
        fn every_bundle_of_records_comes_back(records in vec(vec(any::<u8>(), 0..60), 0..5)) {
            let frame = Frame::Records(records.iter().map(Vec::as_slice).collect());
            let encoded = frame.encode();
            prop_assert_eq!(Frame::decode(&encoded), Some(frame));
        }
    }

    #[test]
    fn frames_round_trip_through_bytes() {
        let frames = [
            Frame::Digest(Digest {
                sum: u64::MAX,
                count: 3,
            }),
            Frame::Records(vec![b"one", b"", b"three"]),
            Frame::Gone(vec![Gone {
                id: NodeId::from_bytes([1; 32]),
                epoch: Epoch(2),
                left: true,
            }]),
        ];
        for frame in frames {
            let bytes = frame.encode();
            assert_eq!(Frame::decode(&bytes), Some(frame));
            for end in 0..bytes.len() {
                assert_eq!(Frame::decode(&bytes[..end]), None);
            }
        }
    }

    #[test]
    fn records_are_spread_over_frames_that_are_small_enough() {
        let records = vec![Bytes::from(vec![7; 100_000]); 5];
        let frames = Frame::records(records.iter(), &mut ANSWER_BYTES_MAX.clone());
        assert_eq!(frames.len(), 3);
        let count = |frame: &Bytes| match Frame::decode(frame) {
            Some(Frame::Records(records)) => records.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(frames.iter().map(count).collect::<Vec<_>>(), [2, 2, 1]);
        assert!(frames.iter().all(|frame| frame.len() <= FRAME_BYTES_MAX));
        let many = vec![Bytes::from(vec![7; RECORD_BYTES_MAX]); 100];
        let mut room = ANSWER_BYTES_MAX;
        let sent = Frame::records(many.iter(), &mut room);
        assert!(sent.iter().map(Bytes::len).sum::<usize>() <= ANSWER_BYTES_MAX);
        assert!(Frame::records(many.iter(), &mut room).is_empty());
    }

    #[test]
    fn the_bytes_are_those_of_slices_of_numbers() {
        #[derive(Serialize)]
        struct Plain<'a>(&'a [u8], Vec<&'a [u8]>);
        #[derive(Serialize)]
        struct AtOnce<'a>(
            #[serde(serialize_with = "super::serialize_blob")] &'a [u8],
            #[serde(serialize_with = "super::serialize_blobs")] Vec<&'a [u8]>,
        );
        let long = [7; 300];
        let blobs: Vec<&[u8]> = vec![b"", b"one", &long];
        let plain = postcard::to_vec(&Plain(b"alone", blobs.clone()));
        assert_eq!(plain, postcard::to_vec(&AtOnce(b"alone", blobs)));
    }
}
