//! The flows that have refused a batch, and when they learn that they have room again.
//!
//! Thousands of flows may wait for one session, and an acknowledgement makes room for only a few of them.
//! They take turns, and the flow that has not sent for the longest time goes first.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::NodeId;

use crate::api::{Event, FlowId};
use crate::context::Context;
use crate::link::stream::StreamName;
use crate::sender::Sender;

/// The flows that refused a batch for lack of room since they were last writable.
#[derive(Debug, Default)]
pub(super) struct Refused {
    flows: BTreeMap<FlowId, Lack>,
    /// The refused flows, in the order in which they are woken.
    by_lack: BTreeSet<(Lack, FlowId)>,
}

/// What a flow waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lack {
    /// Its members have to acknowledge its own messages.
    Window,
    /// A stream of a session is full.
    Session {
        node: NodeId,
        stream: StreamName,
        /// When the flow was last used.
        used: u64,
    },
    /// Any acknowledgement may make room: the flow has a silent member, or too many large payloads.
    Other,
}

impl Refused {
    pub(super) fn insert(&mut self, id: FlowId, lack: Lack) {
        let before = self.flows.insert(id, lack);
        if before != Some(lack) {
            self.by_lack.insert((lack, id));
            if let Some(before) = before {
                self.by_lack.remove(&(before, id));
            }
        }
    }

    pub(super) fn remove(&mut self, id: FlowId) {
        if let Some(lack) = self.flows.remove(&id) {
            self.by_lack.remove(&(lack, id));
        }
    }

    pub(super) fn contains(&self, id: FlowId) -> bool {
        self.flows.contains_key(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = FlowId> {
        self.flows.keys().copied()
    }

    /// The flows with this lack, and those that come after them.
    fn from(&self, lack: Lack) -> impl Iterator<Item = (Lack, FlowId)> {
        self.by_lack.range((lack, FlowId(0))..).copied()
    }

    /// The flow whose turn it is at a stream of a session.
    fn next_at(&self, node: NodeId, stream: StreamName) -> Option<FlowId> {
        let at = |used| Lack::Session { node, stream, used };
        let (lack, id) = self.from(at(0)).next()?;
        (lack <= at(u64::MAX)).then_some(id)
    }
}

impl Sender {
    /// Emits `Event::Writable` for all flows that have room again.
    pub(crate) fn wake_refused_flows(&mut self, cx: &mut Context) {
        for (_, id) in Vec::from_iter(self.refused.from(Lack::Window)) {
            self.wake_if_room(cx, id);
        }
    }

    /// Wakes the flows for which a node's acknowledgement of frames may have made room.
    pub(crate) fn on_session_advanced(&mut self, cx: &mut Context, node: NodeId) {
        if self.refused.flows.is_empty() {
            return;
        }
        for stream in StreamName::ALL {
            self.serve_turns(cx, node, stream);
        }
        for (_, id) in Vec::from_iter(self.refused.from(Lack::Other)) {
            self.wake_if_room(cx, id);
        }
    }

    /// Wakes the flows for which a session has room although nothing has arrived; call it at every tick.
    pub(crate) fn review_full_sessions(&mut self, cx: &mut Context) {
        let streams = self.refused.flows.values().filter_map(|lack| match *lack {
            Lack::Session { node, stream, .. } => Some((node, stream)),
            Lack::Window | Lack::Other => None,
        });
        for (node, stream) in BTreeSet::from_iter(streams) {
            self.serve_turns(cx, node, stream);
        }
    }

    /// Wakes a flow whose members have advanced or changed, unless it has to wait for its turn.
    pub(super) fn wake_refused_flow(&mut self, cx: &mut Context, id: FlowId) {
        let Some(&lack) = self.refused.flows.get(&id) else {
            return;
        };
        if let Lack::Session { node, stream, .. } = lack
            && (self.flows.get(&id)).is_some_and(|flow| flow.registration_of(node).is_some())
        {
            // The member may have got the session's batches from other members.
            if self.room_in_session(cx, node, stream).is_none() {
                self.serve_turns(cx, node, stream);
            }
        } else {
            self.wake_if_room(cx, id);
        }
    }

    /// Wakes as many of the flows that wait for a stream as it has room for.
    fn serve_turns(&mut self, cx: &mut Context, node: NodeId, stream: StreamName) {
        if self.refused.next_at(node, stream).is_none() || !self.session_has_room(cx, node, stream)
        {
            return;
        }
        let mut room = self.room_in_session(cx, node, stream);
        while let Some((left, id)) = room.zip(self.refused.next_at(node, stream)) {
            self.refused.insert(id, Lack::Window);
            if self.wake_if_room(cx, id) {
                room = left.checked_sub(self.flows[&id].next_batch_bytes.max(TURN_BYTES_MIN));
            }
        }
    }

    /// For how many bytes flows may be woken; `None` if the stream is over its limit.
    ///
    /// An empty stream wakes all its flows, because no acknowledgement would come for the others.
    fn room_in_session(&self, cx: &Context, node: NodeId, stream: StreamName) -> Option<usize> {
        let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
        match session.map(|session| session.stream(stream)) {
            Some(stream) if !stream.is_settled() => {
                cx.limits.session_bytes_max.checked_sub(stream.bytes())
            }
            _ => Some(usize::MAX),
        }
    }

    /// Returns whether the flow was woken.
    fn wake_if_room(&mut self, cx: &mut Context, id: FlowId) -> bool {
        // A large payload that has begun may continue while the node drains.
        let has_room = (id.is_large() || !cx.lifecycle.draining) && self.has_room(cx, id);
        if has_room {
            let flow = self.flows.get_mut(&id).expect("only an open flow has room");
            self.refused.remove(id);
            flow.stop_eviction_timer();
            cx.event(Event::Writable(id));
        }
        has_room
    }
}

/// Messages gather behind a refused batch, so a flow sends about this much in its turn. This is a guess.
const TURN_BYTES_MIN: usize = 8 << 10;
