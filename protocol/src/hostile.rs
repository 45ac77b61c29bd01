//! Whatever a peer sends, an engine neither panics nor keeps without bound.

mod bundles;
pub(crate) mod large;
pub(crate) mod lies;
pub(crate) mod random;
pub(crate) mod silence;
pub(crate) mod strangers;
pub(crate) mod violations;
pub(crate) mod windows;

use bytes::Bytes;
use rolecast_membership::{Epoch, Identity, NodeId, Profile, Record, RoleName, Time};

use crate::api::config::{Config, Limits};
use crate::api::mode::{Dissemination, Mode, SlowMembers};
use crate::api::{
    CallKind, CallOptions, CloseReason, Delivery, Event, FlowId, Input, LinkId, Output, Pick,
    StreamKind, Target,
};
use crate::engine::Engine;
use crate::wire::batch::Batch;
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::strategies::{addr, id};
use crate::wire::{Control, DataHead, FlowKey, Hello, encode_control, encode_head};

/// An engine that holds a role, sends to it, and asks.
pub(crate) fn engine(limits: Limits) -> Engine {
    let identity = Identity {
        id: id(1),
        epoch: Epoch(1),
        addr: addr(),
    };
    let config = Config {
        record: Record::new(identity),
        seeds: Vec::new(),
        profile: Profile::Local,
        limits,
        flows_before: 0,
        small_mesh_max: crate::api::config::SMALL_MESH_MAX,
        #[cfg(feature = "canaries")]
        canary: None,
    };
    let mut engine = Engine::new(config, 1, Time::ZERO);
    let role = role();
    engine
        .take_up(Time::ZERO, role.clone())
        .expect("it is not held");
    let flow = engine
        .open_flow(
            Time::ZERO,
            role.clone(),
            Dissemination::Eager,
            SlowMembers::WaitUnlessStuck,
        )
        .expect("few flows");
    let batch = Batch::single(Bytes::from_static(b"x"), None);
    engine
        .multicast(Time::ZERO, flow, batch)
        .expect("there is room");
    let target = Target::Any(role, Pick::RoundRobin);
    engine
        .call(
            Time::ZERO,
            CallOptions::default(),
            target,
            CallKind::Request,
            Bytes::new().into(),
            Time::from_millis(50),
        )
        .expect("this node holds it");
    engine
}

pub(crate) fn role() -> RoleName {
    "r".parse().expect("a role")
}

/// An engine that holds a role, and node 2, which is linked to it and sends the frames that a test chooses.
pub(crate) struct Linked {
    engine: Engine,
    link: LinkId,
    now: Time,
}

impl Linked {
    fn new(limits: Limits) -> Self {
        let mut linked = Linked {
            engine: engine(limits),
            link: LinkId(1),
            now: Time::ZERO,
        };
        linked.open_link(LinkId(1));
        linked
    }

    /// Node 2 says hello over a new link, and sends each stream of its session from the start.
    fn open_link(&mut self, link: LinkId) {
        self.link = link;
        let peer = id(2);
        let up = Input::LinkUp {
            link,
            peer,
            addr: addr(),
        };
        self.engine.handle(self.now, up);
        let hello = Hello {
            epoch: Epoch(1),
            addr: addr(),
            window_bytes: 1 << 20,
            payload_bytes: 16 << 20,
            known: None,
            routes_over: 0,
        };
        self.hear(StreamKind::Control, encode_control(&Control::Hello(hello)));
        for stream_kind in [StreamKind::Data, StreamKind::Bulk] {
            self.hear(stream_kind, resume(1));
        }
    }

    /// Node 2 sends a frame; returns the engine's outputs.
    fn hear(&mut self, stream_kind: StreamKind, bytes: Bytes) -> Vec<Output> {
        let link = self.link;
        self.handle(
            self.now,
            Input::Frame {
                link,
                stream_kind,
                bytes,
            },
        )
    }

    fn handle(&mut self, now: Time, input: Input) -> Vec<Output> {
        self.now = now;
        self.engine.handle(now, input);
        std::iter::from_fn(|| self.engine.poll_output()).collect()
    }

    /// Node 2 sends a frame; returns the reason if the link is closed. In that case nothing reached an inbox, and the violation is counted once.
    fn say(&mut self, stream_kind: StreamKind, bytes: Bytes) -> Option<&'static str> {
        let outputs = self.hear(stream_kind, bytes);
        let why = reason(&outputs);
        assert_eq!(violations(&outputs, id(2)), Vec::from_iter(why));
        assert!(why.is_none() || deliveries(&outputs) == 0, "{outputs:?}");
        why
    }

    /// Node 2 begins a flow, or goes on with it.
    fn announce(&mut self, set: &DestSet) -> Option<&'static str> {
        let stream_kind = crate::link::stream::StreamName::of_flow(set.key.flow).stream_kind();
        self.say(stream_kind, encode_head(&DataHead::DestSet(set.clone())))
    }

    /// The destination set of a flow of node 2 that names the engine.
    fn set(&self, flow: FlowId, mode: impl Into<Mode>) -> DestSet {
        let member = DestMember {
            node: id(1),
            epoch: Epoch(1),
            registration: self.engine.members()[0].record.roles[&role()],
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        DestSet {
            key: key(flow),
            version: 1,
            role: role(),
            mode: mode.into(),
            first_epoch: Epoch(1),
            members: vec![member],
            sources: Vec::new(),
            evicted: Vec::new(),
            large: None,
        }
    }
}

/// A flow of node 2.
pub(crate) fn key(flow: FlowId) -> FlowKey {
    FlowKey {
        origin: id(2),
        epoch: Epoch(1),
        flow,
    }
}

/// The start of a session between the first incarnations of both nodes.
pub(crate) fn resume(first: u64) -> Bytes {
    encode_head(&DataHead::Resume {
        from: Epoch(1),
        to: Epoch(1),
        first,
        generation: 1,
    })
}

/// A batch as a frame, with this number of its first message.
pub(crate) fn batch_frame(key: FlowKey, first: u64, batch: &Batch) -> Bytes {
    let head = encode_head(&DataHead::Batch {
        key,
        version: 1,
        first,
        count: batch.count(),
        stability: 0,
        deps: Vec::new(),
        headers: String::new(),
        terms: None,
    });
    let (front, payload) = batch.parts();
    [&head[..], front, payload].concat().into()
}

/// How many messages, or announcements of large ones, reach an inbox.
pub(crate) fn deliveries(outputs: &[Output]) -> usize {
    let reaches = |output: &&Output| {
        matches!(
            output,
            Output::Deliver {
                delivery: Delivery::Messages { .. }
                    | Delivery::Large { .. }
                    | Delivery::Chunk { .. }
                    | Delivery::Call { .. },
                ..
            }
        )
    };
    outputs.iter().filter(reaches).count()
}

/// The violations that are counted against a node.
pub(crate) fn violations(outputs: &[Output], node: NodeId) -> Vec<&'static str> {
    let what = outputs.iter().filter_map(|output| match output {
        Output::Event(Event::Violation { peer, what }) if *peer == node => Some(*what),
        _ => None,
    });
    what.collect()
}

/// Why a link is closed, if one is.
pub(crate) fn reason(outputs: &[Output]) -> Option<&'static str> {
    outputs.iter().find_map(|output| match output {
        Output::Close {
            reason: CloseReason::Violation(what),
            ..
        } => Some(*what),
        _ => None,
    })
}
