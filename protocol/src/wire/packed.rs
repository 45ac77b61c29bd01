//! The short form of a relayed frame, which refers to what the same stream of the link has carried before.

use rolecast_membership::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::api::StreamKind;
use crate::wire::relay::{ROUTE_MAX, RelayHead, Relayed, RouteFrame};
use crate::wire::{
    BATCH_TAG, CHANGES_TAG, CLOSED_TAG, DEST_SET_TAG, DIGEST_TAG, bounded_vec, tag_of,
};

/// The head of a packed frame. A *distance* names an entry of the stream's table as it was before this frame; the newest is 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PackedHead {
    pub(crate) route: PackedRoute,
    /// This field and the next two are those of a [`RouteFrame`].
    pub(crate) stream_kind: StreamKind,
    pub(crate) number: u64,
    pub(crate) ahead: u32,
    pub(crate) content: PackedContent,
}

/// The route of a packed frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PackedRoute {
    /// This route, which is added to the table.
    Added(RouteName),
    /// The route at this distance.
    Repeated(u16),
}

/// The content of a packed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PackedContent {
    /// The body.
    Once,
    /// The body, which is added to the table after the route.
    Added,
    /// The content at this distance. There is no body.
    Repeated(u16),
}

/// The fields of a [`RelayHead`] that are the same in all frames of a route on one link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteName {
    #[serde(deserialize_with = "bounded_vec::<ROUTE_MAX, _, _>")]
    pub(crate) hops: Vec<NodeId>,
    pub(crate) at: u8,
    pub(crate) incarnation: Epoch,
    pub(crate) route: u64,
    pub(crate) answers: u64,
}

impl RouteName {
    pub(crate) fn of(head: &RelayHead, frame: &RouteFrame) -> Self {
        RouteName {
            hops: head.hops.clone(),
            at: head.at,
            incarnation: head.incarnation,
            route: frame.route,
            answers: frame.answers,
        }
    }
}

impl PackedHead {
    /// The head that this one stands for on a route.
    pub(crate) fn unpacked(&self, name: &RouteName) -> RelayHead {
        RelayHead {
            hops: name.hops.clone(),
            at: name.at,
            incarnation: name.incarnation,
            what: Relayed::Frame(RouteFrame {
                stream_kind: self.stream_kind,
                route: name.route,
                answers: name.answers,
                number: self.number,
                ahead: self.ahead,
            }),
        }
    }
}

/// Whether a frame that begins with these bytes is of a kind that a multicast sends to all its holders alike.
pub(crate) fn is_common(stream_kind: StreamKind, start: &[u8]) -> bool {
    match stream_kind {
        StreamKind::Control => tag_of(start) == Some(DIGEST_TAG),
        StreamKind::Data | StreamKind::Bulk => matches!(
            tag_of(start),
            Some(DEST_SET_TAG | BATCH_TAG | CLOSED_TAG | CHANGES_TAG)
        ),
    }
}
