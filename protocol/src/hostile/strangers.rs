//! Frames in the name of unknown nodes, and of incarnations that never existed.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{
    Config as MembershipConfig, Epoch, Identity, Input as MembershipInput, Membership,
    Output as MembershipOutput, Profile, Record, Time,
};

use crate::api::config::Limits;
use crate::api::mode::Dissemination;
use crate::api::{FlowId, Input, LinkId, Output, StreamKind};
use crate::engine::Engine;
use crate::hostile::{Linked, batch_frame, deliveries, key, reason, violations};
use crate::wire::batch::Batch;
use crate::wire::dest_set::DestSet;
use crate::wire::strategies::{addr, id};
use crate::wire::{Control, DataHead, FlowKey, Hello, decode_control, encode_control, encode_head};

pub(super) fn identity(node: u8, epoch: u64) -> Identity {
    Identity {
        id: id(node),
        epoch: Epoch(epoch),
        addr: addr(),
    }
}

fn of(node: u8, epoch: u64) -> FlowKey {
    FlowKey {
        origin: id(node),
        epoch: Epoch(epoch),
        ..key(FLOW)
    }
}

/// The membership of a node, which knows others.
fn membership(node: u8, epoch: u64, others: &[Identity]) -> Membership {
    membership_of(Record::new(identity(node, epoch)), others)
}

fn membership_of(record: Record, others: &[Identity]) -> Membership {
    let config = MembershipConfig {
        record,
        seeds: Vec::new(),
        profile: Profile::Local,
    };
    let mut membership = Membership::new(config, 1, Time::ZERO);
    for &other in others {
        membership.handle(Time::ZERO, MembershipInput::PeerConnected(other));
    }
    membership
}

/// What it sends to node 1 over the control stream.
fn said(membership: &mut Membership) -> Vec<Bytes> {
    let outputs = std::iter::from_fn(|| membership.poll_output());
    let frames = outputs.filter_map(|output| match output {
        MembershipOutput::Frame { to, bytes } if to == id(1) => {
            Some(encode_control(&Control::Membership(&bytes)))
        }
        _ => None,
    });
    frames.collect()
}

fn count(outputs: &[Output], is_one: impl Fn(&Output) -> bool) -> usize {
    outputs.iter().filter(|output| is_one(output)).count()
}

impl Linked {
    /// Node 2 announces the destination set of this flow, and sends messages of it.
    fn pass_on(&mut self, key: FlowKey, messages: u64) -> Vec<Output> {
        let set = DestSet {
            key,
            ..self.set(FLOW, Dissemination::Eager)
        };
        let mut outputs = self.hear(StreamKind::Data, encode_head(&DataHead::DestSet(set)));
        for first in 1..=messages {
            let batch = Batch::single(Bytes::from_static(b"forged"), None);
            outputs.extend(self.hear(StreamKind::Data, batch_frame(key, first, &batch)));
        }
        outputs
    }

    /// Time passes, and whatever is due is done.
    fn wait(&mut self, time: Duration) -> Vec<Output> {
        let until = self.now + time;
        let mut outputs = Vec::new();
        while let Some(at) = self.engine.poll_timeout()
            && at <= until
        {
            outputs.extend(self.handle(at.max(self.now), Input::Timeout));
        }
        self.now = until;
        outputs
    }

    /// Node 2 introduces another node, in this incarnation.
    pub(crate) fn introduce(&mut self, node: u8, epoch: u64) -> Vec<Output> {
        self.introduce_record(Record::new(identity(node, epoch)))
    }

    pub(super) fn introduce_record(&mut self, record: Record) -> Vec<Output> {
        let known = [record.identity];
        let mut introduced = membership_of(record, &[]);
        // A node that is linked to an unknown node asks for its record.
        let mut asking = membership(1, 1, &known);
        while let Some(output) = asking.poll_output() {
            if let MembershipOutput::Frame { bytes, .. } = output {
                let from = id(1);
                introduced.handle(Time::ZERO, MembershipInput::Frame { from, bytes });
            }
        }
        let frames = said(&mut introduced);
        assert!(!frames.is_empty(), "it says its record to whom asks for it");
        let heard = frames
            .into_iter()
            .map(|f| self.hear(StreamKind::Control, f));
        heard.collect::<Vec<_>>().concat()
    }

    /// Node 2, which knows these nodes, answers the engine's queries.
    fn vouch(&mut self, asked: &[Output], others: &[Identity]) -> Vec<Output> {
        let mut membership = membership(2, 1, others);
        while membership.poll_output().is_some() {}
        for output in asked {
            if let Output::Frame {
                stream_kind: StreamKind::Control,
                head,
                ..
            } = output
                && let Some(Control::Membership(bytes)) = decode_control(head)
            {
                let from = id(1);
                let bytes = Bytes::copy_from_slice(bytes);
                let frame = MembershipInput::Frame { from, bytes };
                membership.handle(Time::ZERO, frame);
            }
        }
        let frames = said(&mut membership);
        let heard = frames
            .into_iter()
            .map(|f| self.hear(StreamKind::Control, f));
        heard.collect::<Vec<_>>().concat()
    }
}

#[test]
fn messages_of_an_unknown_origin_are_not_delivered_and_close_the_link() {
    let mut peer = Linked::new(Limits::default());
    let flows = peer.engine.usage().flows;
    let outputs = peer.pass_on(of(9, 1), 3);
    assert_eq!((deliveries(&outputs), reason(&outputs)), (0, None));
    assert!(peer.engine.usage().quarantined_bytes_max > 0);
    let outputs = peer.wait(Duration::from_secs(29));
    assert_eq!((deliveries(&outputs), reason(&outputs)), (0, None));
    let outputs = peer.wait(Duration::from_secs(2));
    assert_eq!((deliveries(&outputs), reason(&outputs)), (0, Some(LATE)));
    assert_eq!(violations(&outputs, id(2)), [LATE], "it is counted");
    let usage = peer.engine.usage();
    assert_eq!((usage.quarantined_bytes_max, usage.flows), (0, flows));
}

#[test]
fn messages_of_a_future_incarnation_are_not_delivered() {
    let mut peer = Linked::new(Limits::default());
    peer.introduce(3, 5);
    assert!(peer.engine.other(id(3)).is_some(), "it is a member");
    for epoch in [6, u64::MAX] {
        assert_eq!(deliveries(&peer.pass_on(of(3, epoch), 1)), 0, "{epoch}");
    }
    assert_eq!(deliveries(&peer.pass_on(of(3, 5), 1)), 1);
    assert!(peer.engine.usage().quarantined_bytes_max > 0);
    // Once that incarnation has begun, its frames count, and those of a later one do not.
    assert_eq!(deliveries(&peer.introduce(3, 6)), 1);
    assert_eq!(
        violations(&peer.wait(Duration::from_secs(31)), id(2)),
        [LATE]
    );
}

#[test]
fn messages_of_an_incarnation_long_over_are_not_delivered() {
    let limits = Limits {
        forget_after: Duration::from_millis(500),
        ..Limits::default()
    };
    let mut peer = Linked::new(limits);
    peer.introduce(3, 5);
    peer.wait(Duration::from_millis(900));
    // The incarnation may just have ended, with its frames still in flight.
    assert_eq!(deliveries(&peer.pass_on(of(3, 4), 1)), 1);
    peer.wait(Duration::from_millis(200));
    for epoch in 0..4 {
        assert_eq!(deliveries(&peer.pass_on(of(3, epoch), 1)), 0, "{epoch}");
    }
    assert_eq!(deliveries(&peer.pass_on(of(3, 5), 1)), 1);
}

#[test]
fn a_peer_addressed_before_its_hello_vouches_for_that_incarnation() {
    let mut peer = Linked::new(Limits::default());
    let link = LinkId(4);
    let node = id(4);
    let up = Input::LinkUp {
        link,
        peer: node,
        addr: addr(),
    };
    peer.handle(Time::ZERO, up);
    let stream_kind = StreamKind::Data;
    let bytes = crate::hostile::resume(1);
    peer.handle(
        Time::ZERO,
        Input::Frame {
            link,
            stream_kind,
            bytes,
        },
    );
    peer.handle(Time::ZERO, Input::LinkDown { link });

    let mut asking = membership(2, 1, &[identity(1, 1)]);
    said(&mut asking);
    asking.ask_about(Time::ZERO, id(1), &[(node, Epoch(1)), (node, Epoch(2))]);
    let answers = said(&mut asking).into_iter();
    let answers: Vec<Output> = answers
        .flat_map(|question| peer.hear(StreamKind::Control, question))
        .collect();
    for output in answers {
        if let Output::Frame { head, .. } = output
            && let Some(Control::Membership(bytes)) = decode_control(&head)
        {
            let from = id(1);
            let bytes = Bytes::copy_from_slice(bytes);
            asking.handle(Time::ZERO, MembershipInput::Frame { from, bytes });
        }
    }
    let knows = |epoch| asking.knows_incarnation(node, Epoch(epoch));
    assert_eq!((knows(1), knows(2)), (true, false));
}

#[test]
fn a_confirmed_origin_is_delivered_from_the_first_message_on() {
    let mut peer = Linked::new(Limits::default());
    let asked = peer.pass_on(of(9, 1), 3);
    // That confirms neither a later incarnation nor another node.
    assert_eq!(deliveries(&peer.vouch(&asked, &[identity(8, 1)])), 0);
    assert_eq!(deliveries(&peer.vouch(&asked, &[identity(9, 1)])), 3);
    assert_eq!(peer.engine.usage().quarantined_bytes_max, 0);
    assert_eq!(deliveries(&peer.pass_on(of(9, 2), 1)), 0);
    let outputs = peer.wait(Duration::from_secs(31));
    assert_eq!(violations(&outputs, id(2)), [LATE]);
}

#[test]
fn the_query_for_an_unconfirmed_origin_is_repeated() {
    let mut peer = Linked::new(Limits::default());
    peer.pass_on(of(9, 1), 1);
    let again = peer.wait(Duration::from_secs(1));
    assert_eq!(deliveries(&peer.vouch(&again, &[identity(9, 1)])), 1);
}

#[test]
fn messages_that_overflow_the_quarantine_are_sent_again() {
    let limits = Limits {
        session_bytes_max: 8_000,
        ..Limits::default()
    };
    let mut peer = Linked::new(limits);
    let asked = peer.pass_on(of(9, 1), 100);
    let quarantined = peer.engine.usage().quarantined_bytes_max;
    assert!((1..=2_000).contains(&quarantined), "{quarantined} bytes");
    let outputs = peer.vouch(&asked, &[identity(9, 1)]);
    assert!((1..100).contains(&deliveries(&outputs)));
    assert_eq!(violations(&outputs, id(2)), [""; 0]);
    let close = |output: &Output| matches!(output, Output::Close { .. });
    assert_eq!(count(&outputs, close), 1, "{outputs:?}");

    // Over its next link, the peer repeats the session, of which the engine ignores what it has counted as received.
    peer.open_link(LinkId(2));
    let repeated = peer.pass_on(of(9, 1), 100);
    assert_eq!(deliveries(&outputs) + deliveries(&repeated), 100);
}

#[test]
fn an_announcement_that_overflows_the_quarantine_is_sent_again() {
    let limits = Limits {
        session_bytes_max: 8_000,
        ..Limits::default()
    };
    let mut peer = Linked::new(limits);
    let flow = |number| FlowKey {
        flow: FlowId(number),
        ..of(9, 1)
    };
    let send = |peer: &mut Linked| {
        let mut outputs = Vec::from_iter((1..=50).flat_map(|number| peer.pass_on(flow(number), 0)));
        let batch = Batch::single(Bytes::from_static(b"last"), None);
        outputs.extend(peer.hear(StreamKind::Data, batch_frame(flow(50), 1, &batch)));
        outputs
    };
    let asked = send(&mut peer);
    let outputs = peer.vouch(&asked, &[identity(9, 1)]);
    assert_eq!(deliveries(&outputs), 0);
    let close = |output: &Output| matches!(output, Output::Close { .. });
    assert_eq!(count(&outputs, close), 1, "{outputs:?}");
    peer.open_link(LinkId(2));
    assert_eq!(deliveries(&send(&mut peer)), 1);
}

#[test]
fn a_full_quarantine_is_emptied_if_no_member_confirms_the_origin() {
    let limits = Limits {
        session_bytes_max: 8_000,
        ..Limits::default()
    };
    let mut peer = Linked::new(limits);
    peer.pass_on(of(9, 1), 100);
    let outputs = peer.wait(Duration::from_secs(31));
    assert_eq!(violations(&outputs, id(2)), [LATE]);
    assert_eq!(deliveries(&outputs), 0);
    assert_eq!(peer.engine.usage().quarantined_bytes_max, 0);
}

#[test]
fn one_peer_cannot_use_up_the_room_for_flows() {
    let mut peer = Linked::new(Limits::default());
    peer.introduce(3, 1);
    let flow = |origin, number| FlowKey {
        flow: FlowId(number),
        ..of(origin, 1)
    };
    let announce = |peer: &mut Linked, key| {
        let set = DestSet {
            key,
            ..peer.set(FLOW, Dissemination::BestEffort)
        };
        peer.announce(&set)
    };
    // It may announce any number of flows in another node's name, to no effect.
    for number in (1..=70_000).rev() {
        assert_eq!(announce(&mut peer, flow(3, number)), None);
    }
    assert_eq!(peer.engine.usage().flows, 16_384);
    // Other peers still have room, and are not disconnected in its place.
    let mut other = Other::join(&mut peer.engine);
    let set = DestSet {
        key: flow(4, 1),
        ..peer.set(FLOW, Dissemination::BestEffort)
    };
    let outputs = other.say(&mut peer.engine, &DataHead::DestSet(set));
    assert_eq!(reason(&outputs), None);
    assert_eq!(peer.engine.usage().flows, 16_385);
    // The same limit applies to its own flows.
    let mut own = Linked::new(Limits::default());
    for number in (2..=16_385).rev() {
        assert_eq!(announce(&mut own, flow(2, number)), None);
    }
    let why = announce(&mut own, flow(2, 1));
    assert_eq!(why, Some("one flow too many"));
}

/// Node 4, which is linked too.
struct Other(LinkId);

impl Other {
    fn join(engine: &mut Engine) -> Self {
        let link = LinkId(4);
        let peer = id(4);
        let up = Input::LinkUp {
            link,
            peer,
            addr: addr(),
        };
        engine.handle(Time::ZERO, up);
        let hello = Hello {
            epoch: Epoch(1),
            addr: addr(),
            window_bytes: 1 << 20,
            payload_bytes: 16 << 20,
            known: None,
            routes_over: 0,
        };
        let mut other = Other(link);
        other.hear(
            engine,
            StreamKind::Control,
            encode_control(&Control::Hello(hello)),
        );
        other.hear(engine, StreamKind::Data, crate::hostile::resume(1));
        other
    }

    fn say(&mut self, engine: &mut Engine, head: &DataHead) -> Vec<Output> {
        self.hear(engine, StreamKind::Data, encode_head(head))
    }

    fn hear(&mut self, engine: &mut Engine, stream_kind: StreamKind, bytes: Bytes) -> Vec<Output> {
        let link = self.0;
        engine.handle(
            Time::ZERO,
            Input::Frame {
                link,
                stream_kind,
                bytes,
            },
        );
        std::iter::from_fn(|| engine.poll_output()).collect()
    }
}

const FLOW: FlowId = FlowId(1);
const LATE: &str = "frames of an incarnation that no member knows";

#[test]
fn a_guest_speaks_in_no_other_nodes_name() {
    use rolecast_membership::{CredentialId, CredentialInfo, May, Rights};
    let rights = Rights::new(["*"], ["*"]).expect("they are valid");
    let guest = CredentialInfo::new(CredentialId::new([1; 11], 1), "guest", rights);
    let guest = May::of_credential(guest.expect("it is a name"));
    for (may, origin, delivered) in [(May::ALL, 3, 1), (guest.clone(), 2, 1), (guest, 3, 0)] {
        let mut linked = Linked::new(Limits::default());
        let known = MembershipInput::PeerConnected(identity(3, 1));
        linked.engine.cx.group.membership.handle(Time::ZERO, known);
        linked.engine.certify(id(2), may);
        let key = of(origin, 1);
        let set = DestSet {
            key,
            ..linked.set(FLOW, Dissemination::Digest)
        };
        assert_eq!(linked.announce(&set), None);
        let batch = batch_frame(key, 1, &Batch::single(Bytes::from_static(b"x"), None));
        assert_eq!(
            deliveries(&linked.hear(StreamKind::Data, batch)),
            delivered,
            "of {origin}"
        );
    }
}
