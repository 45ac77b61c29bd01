//! The envelope of frames and datagrams that reach a member over a route.
//!
//! It travels on the data or bulk stream of each link of the route, and does not count as a frame of that link's session.
//! It names the whole route, so relaying nodes make no routing decisions.

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::api::StreamKind;
use crate::wire::{RELAY_TAG, VARINT_BYTES_MAX, bounded_vec, tag_of};

/// The head of a relayed frame: its route, its position on the route, and the kind of content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RelayHead {
    /// All nodes of the route in order, from the source to the destination.
    #[serde(deserialize_with = "bounded_vec::<ROUTE_MAX, _, _>")]
    pub(crate) hops: Vec<NodeId>,
    /// The index in `hops` of the node at the receiving end of the current link.
    pub(crate) at: u8,
    /// The source's incarnation.
    pub(crate) incarnation: Epoch,
    pub(crate) what: Relayed,
}

/// The kind of content that is relayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Relayed {
    /// The body is a datagram, which may be lost.
    Datagram,
    /// The body is a frame; an empty body is a keep-alive.
    Frame(RouteFrame),
    /// The source of this report could not relay, or could not accept, what was sent over a route.
    Failed(Failed),
}

/// Identifies a frame within a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteFrame {
    /// The stream on which the frame would travel over a direct link.
    pub(crate) stream_kind: StreamKind,
    /// The route's number; each route that the source opens has a greater one.
    pub(crate) route: u64,
    /// The number of the destination's route over which the source heard from it when it opened this one; 0 if there was none.
    pub(crate) answers: u64,
    /// How many frames of this stream were sent over the route before this one.
    pub(crate) number: u64,
    /// The size in bytes of the stream's next frame, if it is so long that nothing may arrive for a while; otherwise 0.
    pub(crate) ahead: u32,
}

/// Reports that a relayed frame or datagram did not get through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failed {
    /// The destination of the frame or datagram.
    pub(crate) to: NodeId,
    /// The route's number; 0 for a datagram.
    pub(crate) route: u64,
    /// The next node, if there is no link to it.
    /// `None` if that link is idle-closed or has no room, or if the destination itself misses earlier frames.
    pub(crate) unreachable: Option<NodeId>,
}

impl RelayHead {
    /// The stream that carries the envelope on every link.
    /// It is never the control stream, which must not wait behind the frames of other nodes.
    pub(crate) fn stream(&self) -> StreamKind {
        match &self.what {
            Relayed::Frame(frame) if frame.stream_kind == StreamKind::Bulk => StreamKind::Bulk,
            _ => StreamKind::Data,
        }
    }

    /// The first node of the route.
    pub(crate) fn source(&self) -> NodeId {
        self.hops[0]
    }

    /// The last node of the route.
    pub(crate) fn destination(&self) -> NodeId {
        self.hops[self.hops.len() - 1]
    }

    /// The next hop; `None` if this node is the destination.
    pub(crate) fn next(&self) -> Option<NodeId> {
        self.hops.get(usize::from(self.at) + 1).copied()
    }

    /// The reverse route, from this node back to the source.
    pub(crate) fn route_back(&self) -> Vec<NodeId> {
        let here = self.hops.iter().take(usize::from(self.at) + 1);
        here.rev().copied().collect()
    }

    /// Validates an envelope that this node received from `peer`.
    ///
    /// # Errors
    /// A description of the violation.
    pub(crate) fn check(
        &self,
        peer: NodeId,
        me: NodeId,
        stream: StreamKind,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let at = usize::from(self.at);
        let least = match &self.what {
            Relayed::Failed(_) => 2,
            // Between neighbours there is nothing to relay.
            Relayed::Datagram | Relayed::Frame(_) => 3,
        };
        if self.hops.len() < least {
            return Err("a relayed frame that no node relays");
        }
        let again = |(place, node): (usize, &NodeId)| self.hops[..place].contains(node);
        if self.hops.iter().enumerate().any(again) {
            return Err("a route that comes to a node twice");
        }
        if self.hops.get(at) != Some(&me) || at == 0 {
            return Err("a relayed frame that this node is not to have");
        }
        if self.hops[at - 1] != peer {
            return Err("a relayed frame from a node that was not to relay it");
        }
        if stream != self.stream() {
            return Err("a relayed frame on the wrong stream");
        }
        let nested = tag_of(body) == Some(RELAY_TAG);
        match &self.what {
            Relayed::Frame(frame) if frame.stream_kind != StreamKind::Control && nested => {
                Err("a relayed frame within a relayed frame")
            }
            Relayed::Datagram if body.len() > DATAGRAM_BYTES_MAX => {
                Err("a relayed datagram that is longer than one")
            }
            Relayed::Failed(_) if !body.is_empty() => Err("a failure with something behind it"),
            _ => Ok(()),
        }
    }

    /// Encodes the envelope as the head of a data frame, and appends `inner`.
    ///
    /// The bytes are those of the derived encoding, which would take several times as long: it writes an id byte by byte.
    pub(crate) fn encode(&self, inner: &[u8]) -> Bytes {
        let mut start = [0; 2 * VARINT_BYTES_MAX];
        let mut end = [0; END_BYTES_MAX];
        let start = postcard::to_slice(&(RELAY_TAG, self.hops.len()), &mut start);
        let end = postcard::to_slice(&(self.at, self.incarnation, &self.what), &mut end);
        let start = start.expect("the tag and the hop count are two varints");
        let end = end.expect("the fields after the hops fit `END_BYTES_MAX`");
        let head_bytes = start.len() + self.hops.len() * ID_BYTES + end.len();
        let mut bytes = Vec::with_capacity(head_bytes + inner.len());
        bytes.extend_from_slice(start);
        for hop in &self.hops {
            bytes.extend_from_slice(hop.as_bytes());
        }
        bytes.extend_from_slice(end);
        bytes.extend_from_slice(inner);
        bytes.into()
    }

    /// Decodes the head of a frame that has [`RELAY_TAG`], as the derived decoding would, and returns it with the body; `None` if it is malformed.
    pub(super) fn decode(frame: &[u8]) -> Option<(Self, &[u8])> {
        let ((_tag, count), rest) = postcard::take_from_bytes::<(u32, usize)>(frame).ok()?;
        if count > ROUTE_MAX {
            return None;
        }
        let (ids, rest) = rest.split_at_checked(count * ID_BYTES)?;
        let ((at, incarnation, what), body) = postcard::take_from_bytes(rest).ok()?;
        let hops = ids.as_chunks().0.iter().copied().map(NodeId::from_bytes);
        let head = RelayHead {
            hops: hops.collect(),
            at,
            incarnation,
            what,
        };
        Some((head, body))
    }
}

/// The maximum number of links in a route, with three relaying nodes: enough for any shortest path among five nodes.
pub(crate) const HOPS_MAX: usize = 4;
/// The maximum number of nodes in a route, both ends included.
pub(crate) const ROUTE_MAX: usize = HOPS_MAX + 1;
const ID_BYTES: usize = size_of::<NodeId>();
/// More than all that follows the hops in a head can take: two ids and a few numbers.
const END_BYTES_MAX: usize = 128;
/// The maximum size of a datagram.
const DATAGRAM_BYTES_MAX: usize = 1_200;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::strategies::id;
    use crate::wire::{DataHead, decode_data};

    fn head(hops: &[u8], at: u8) -> RelayHead {
        RelayHead {
            hops: hops.iter().map(|&node| id(node)).collect(),
            at,
            incarnation: Epoch(1),
            what: Relayed::Datagram,
        }
    }

    fn wrong(hops: &[u8], at: u8) -> Option<&'static str> {
        let checked = head(hops, at).check(id(2), id(3), StreamKind::Data, &[]);
        checked.err()
    }

    #[test]
    fn only_the_next_node_takes_a_relayed_frame_and_only_from_the_one_before() {
        assert_eq!(wrong(&[1, 2, 3], 2), None);
        assert_eq!(wrong(&[2, 3, 4], 1), None);
        assert_eq!(
            wrong(&[2, 3], 1),
            Some("a relayed frame that no node relays")
        );
        let twice = Some("a route that comes to a node twice");
        assert_eq!(wrong(&[2, 3, 2], 1), twice);
        assert_eq!(wrong(&[1, 2, 3, 1], 2), twice);
        let stranger = Some("a relayed frame that this node is not to have");
        assert_eq!(wrong(&[1, 2, 4], 1), stranger);
        assert_eq!(wrong(&[1, 2, 3], 3), stranger);
        assert_eq!(wrong(&[3, 2, 1], 0), stranger);
        let skipped = Some("a relayed frame from a node that was not to relay it");
        assert_eq!(wrong(&[2, 1, 3], 2), skipped);
    }

    #[test]
    fn a_route_that_is_too_long_is_not_even_read() {
        let hops: Vec<u8> = (1..=6).collect();
        assert_eq!(decode_data(&head(&hops, 1).encode(&[])), None);
        let hops: Vec<u8> = (1..=5).collect();
        assert!(decode_data(&head(&hops, 1).encode(&[])).is_some());
    }

    #[test]
    fn a_head_has_the_bytes_of_the_derived_encoding() {
        let frame = RouteFrame {
            stream_kind: StreamKind::Bulk,
            route: u64::MAX,
            answers: u64::MAX,
            number: u64::MAX,
            ahead: u32::MAX,
        };
        let failed = Failed {
            to: id(8),
            route: u64::MAX,
            unreachable: Some(id(9)),
        };
        for what in [
            Relayed::Datagram,
            Relayed::Frame(frame),
            Relayed::Failed(failed),
        ] {
            for nodes in 0..=ROUTE_MAX {
                let head = RelayHead {
                    what: what.clone(),
                    incarnation: Epoch(u64::MAX),
                    ..head(&[1, 2, 3, 4, 5][..nodes], 1)
                };
                let bytes = head.encode(&[]);
                let frame = head.encode(b"inner");
                let head = DataHead::Relay(head);
                assert_eq!(bytes, crate::wire::encode_head(&head));
                assert_eq!(decode_data(&frame), Some((head, "inner".into())));
            }
        }
    }

    #[test]
    fn relayed_frames_cannot_be_nested() {
        let inner = head(&[1, 2, 3], 1).encode(&[]);
        assert_eq!(tag_of(&inner), Some(RELAY_TAG));
        let frame = RouteFrame {
            stream_kind: StreamKind::Data,
            route: 1,
            answers: 0,
            number: 0,
            ahead: 0,
        };
        let outer = RelayHead {
            what: Relayed::Frame(frame),
            ..head(&[1, 2, 3], 2)
        };
        let checked = outer.check(id(2), id(3), StreamKind::Data, &inner);
        assert_eq!(checked, Err("a relayed frame within a relayed frame"));
        let other = crate::wire::encode_head(&DataHead::Cancel { call: 1 });
        assert_eq!(outer.check(id(2), id(3), StreamKind::Data, &other), Ok(()));
        assert!(outer.check(id(2), id(3), StreamKind::Bulk, &other).is_err());
    }
}
