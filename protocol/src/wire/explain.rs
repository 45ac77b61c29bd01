//! Inspects frames for traces, diagrams and the simulator's checks.

use bytes::Bytes;
use rolecast_membership::NodeId;

use crate::api::{FlowId, Origin, Seq, StreamKind};
use crate::wire::packed::PackedContent;
use crate::wire::relay::{RelayHead, Relayed};
use crate::wire::{
    BATCH_TAG, CHANGES_TAG, Control, DataHead, GONE_TAG, PACKED_TAG, PULL_TAG, RELAY_TAG,
    ROUND_TAG, TRIM_TAG, decode_control, decode_data, tag_of,
};

/// Describes a frame in its `Debug` form, for traces and diagrams; the text is not for parsing.
#[must_use]
pub fn explain(stream_kind: StreamKind, frame: &Bytes) -> String {
    let explained = match stream_kind {
        StreamKind::Control => decode_control(frame).map(|control| match control {
            Control::Membership(bytes) => format!("Membership({} bytes)", bytes.len()),
            Control::Round(round) => {
                let numbers = Vec::from_iter(round.copies.iter().map(|copy| copy.number));
                format!("Round({} with the frames {numbers:?})", round.id)
            }
            other => format!("{other:?}"),
        }),
        StreamKind::Data | StreamKind::Bulk => {
            decode_data(frame).map(|(head, body)| match body.len() {
                0 => format!("{head:?}"),
                bytes => format!("{head:?} and {bytes} bytes"),
            })
        }
    };
    explained.unwrap_or_else(|| format!("{} undecodable bytes", frame.len()))
}

/// Whether a frame, whose bytes are `head` followed by `body`, carries session traffic rather than the background traffic of an idle mesh.
///
/// An observer of a whole run can use this to detect that the run has become quiescent.
#[must_use]
pub fn carries_messages(stream_kind: StreamKind, head: &Bytes, body: &Bytes) -> bool {
    if stream_kind == StreamKind::Control {
        // A node that keeps pulling messages without getting any is not idle.
        return matches!(tag_of(head), Some(PULL_TAG | GONE_TAG));
    }
    // Only relayed frames are decoded, because this is called for every frame.
    match tag_of(head) {
        Some(RELAY_TAG | PACKED_TAG) => {}
        tag => return tag != Some(TRIM_TAG),
    }
    let (stream_kind, has_content) = match decode_data(head) {
        Some((DataHead::Relay(relay), inner)) => match relay.what {
            Relayed::Frame(frame) => (frame.stream_kind, !inner.is_empty()),
            Relayed::Datagram | Relayed::Failed(_) => return false,
        },
        Some((DataHead::Packed(packed), inner)) => (
            packed.stream_kind,
            !inner.is_empty() || packed.content != PackedContent::Once,
        ),
        _ => return true,
    };
    stream_kind != StreamKind::Control && (has_content || !body.is_empty())
}

/// The number of payload bytes for programs in a frame whose bytes are `head` followed by `body`, whether it is direct or relayed.
#[must_use]
pub fn payload_bytes(stream_kind: StreamKind, head: &Bytes, body: &Bytes) -> usize {
    if stream_kind == StreamKind::Control || tag_of(head) == Some(CHANGES_TAG) {
        return 0;
    }
    if !matches!(tag_of(head), Some(RELAY_TAG | PACKED_TAG)) {
        return body.len();
    }
    let frame = relayed_data(head, body).and_then(|frame| decode_data(&frame));
    let frame = frame.filter(|(head, _)| !matches!(head, DataHead::Changes { .. }));
    frame.map_or(0, |(_, payload)| payload.len())
}

/// The batch that a packed frame, whose bytes are `head` followed by `body`, carries in full.
///
/// An observer of a link can use this to count the copies of a multicast.
#[must_use]
pub fn packed_batch(stream_kind: StreamKind, head: &Bytes, body: &Bytes) -> Option<Bytes> {
    if stream_kind == StreamKind::Control || tag_of(head) != Some(PACKED_TAG) {
        return None;
    }
    relayed_data(head, body).filter(|frame| tag_of(frame) == Some(BATCH_TAG))
}

/// The data or bulk frame inside a relayed frame.
fn relayed_data(head: &Bytes, body: &Bytes) -> Option<Bytes> {
    let (head, inner) = decode_data(head)?;
    let stream_kind = match head {
        DataHead::Relay(RelayHead {
            what: Relayed::Frame(frame),
            ..
        }) => frame.stream_kind,
        DataHead::Packed(packed) => packed.stream_kind,
        _ => return None,
    };
    // At a relaying node the whole inner frame is in `body`; at the source, its head is part of `head`.
    (stream_kind != StreamKind::Control).then(|| [&inner[..], body].concat().into())
}

/// The batches that a frame brings to node `me`, directly or over a route, each with its origin, its flow, and its first and last message.
///
/// An observer of a whole run can use this to track which nodes may hold which messages.
#[must_use]
pub fn messages_for(
    me: NodeId,
    stream_kind: StreamKind,
    frame: &Bytes,
) -> Vec<(Origin, FlowId, (Seq, Seq))> {
    if stream_kind == StreamKind::Control
        && tag_of(frame) == Some(ROUND_TAG)
        && let Some(Control::Round(round)) = decode_control(frame)
    {
        let copies = round.copies.iter().map(|copy| frame.slice_ref(copy.frame));
        return copies
            .filter_map(|copy| batch_for(me, StreamKind::Data, &copy))
            .collect();
    }
    Vec::from_iter(batch_for(me, stream_kind, frame))
}

/// The batch that a data or bulk frame brings to node `me`.
fn batch_for(
    me: NodeId,
    stream_kind: StreamKind,
    frame: &Bytes,
) -> Option<(Origin, FlowId, (Seq, Seq))> {
    if stream_kind == StreamKind::Control
        || ![Some(BATCH_TAG), Some(RELAY_TAG)].contains(&tag_of(frame))
    {
        return None;
    }
    match decode_data(frame)? {
        (
            DataHead::Batch {
                key, first, count, ..
            },
            _,
        ) => {
            let last = first.saturating_add(count.into()).saturating_sub(1);
            Some((key.origin(), key.flow, (Seq(first), Seq(last))))
        }
        (DataHead::Relay(relay), inner) if relay.hops.last() == Some(&me) => match relay.what {
            Relayed::Frame(frame) => match decode_data(&inner)? {
                // A relayed frame inside a relayed frame is refused.
                (DataHead::Relay(_), _) => None,
                _ => batch_for(me, frame.stream_kind, &inner),
            },
            Relayed::Datagram | Relayed::Failed(_) => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::relay::RouteFrame;
    use crate::wire::{FlowKey, encode_head};
    use rolecast_membership::{Epoch, NodeId};

    #[test]
    fn frames_are_explained_as_text() {
        let head = DataHead::Resume {
            from: Epoch(3),
            to: Epoch(4),
            first: 17,
            generation: 2,
        };
        let explained = explain(StreamKind::Data, &encode_head(&head));
        assert_eq!(
            explained,
            "Resume { from: Epoch(3), to: Epoch(4), first: 17, generation: 2 }"
        );
        let garbage = Bytes::from_static(&[0xff; 9]);
        assert_eq!(
            explain(StreamKind::Control, &garbage),
            "9 undecodable bytes"
        );
    }

    #[test]
    fn relayed_messages_count_only_at_their_destination() {
        let batch = encode_head(&DataHead::Batch {
            key: FlowKey {
                origin: NodeId::from_bytes([7; 32]),
                epoch: Epoch(4),
                flow: FlowId(5),
            },
            version: 1,
            first: 11,
            count: 3,
            stability: 0,
            deps: Vec::new(),
            headers: String::new(),
            terms: None,
        });
        let over = encode_head(&DataHead::Relay(RelayHead {
            hops: [1, 2, 3].map(|one| NodeId::from_bytes([one; 32])).to_vec(),
            at: 1,
            incarnation: Epoch(3),
            what: Relayed::Frame(RouteFrame {
                stream_kind: StreamKind::Data,
                route: 1,
                answers: 0,
                number: 7,
                ahead: 0,
            }),
        }));
        let origin = Origin {
            node: NodeId::from_bytes([7; 32]),
            epoch: Epoch(4),
        };
        let brings = Some((origin, FlowId(5), (Seq(11), Seq(13))));
        let explained = |me, stream_kind, frame: &Bytes| {
            messages_for(NodeId::from_bytes([me; 32]), stream_kind, frame).pop()
        };
        assert_eq!(explained(2, StreamKind::Data, &batch), brings);
        assert_eq!(explained(2, StreamKind::Control, &batch), None);
        let relayed: Bytes = [over.clone(), batch].concat().into();
        assert_eq!(explained(3, StreamKind::Data, &relayed), brings);
        assert_eq!(
            explained(2, StreamKind::Data, &relayed),
            None,
            "it passes it on"
        );
        let nested: Bytes = [over, relayed].concat().into();
        assert_eq!(explained(3, StreamKind::Data, &nested), None);
    }

    #[test]
    fn only_payload_bytes_are_counted_in_relayed_frames() {
        let relayed = |stream_kind| {
            encode_head(&DataHead::Relay(RelayHead {
                hops: [1, 2, 3].map(|one| NodeId::from_bytes([one; 32])).to_vec(),
                at: 1,
                incarnation: Epoch(3),
                what: Relayed::Frame(RouteFrame {
                    stream_kind,
                    route: 1,
                    answers: 0,
                    number: 7,
                    ahead: 0,
                }),
            }))
        };
        let inner = encode_head(&DataHead::Resume {
            from: Epoch(3),
            to: Epoch(4),
            first: 17,
            generation: 2,
        });
        let payload = Bytes::from_static(b"payload");
        let count = |head: &[&Bytes], body: &[&Bytes]| {
            let join =
                |parts: &[&Bytes]| parts.iter().flat_map(|part| part.iter().copied()).collect();
            payload_bytes(StreamKind::Data, &join(head), &join(body))
        };
        let over = relayed(StreamKind::Data);
        assert_eq!(count(&[&inner], &[&payload]), 7);
        assert_eq!(count(&[&over, &inner], &[&payload]), 7, "at its source");
        assert_eq!(count(&[&over], &[&inner, &payload]), 7, "passed on");
        assert_eq!(count(&[&over], &[&inner]), 0);
        let control = relayed(StreamKind::Control);
        assert_eq!(count(&[&control], &[&inner, &payload]), 0);
        assert_eq!(payload_bytes(StreamKind::Control, &payload, &payload), 0);
    }
}
