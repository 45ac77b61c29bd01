//! Strangers, rubbish, and a member that breaks the protocol.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};

use bytes::Bytes;
use rolecast::{DialError, Epoch, JoinError, MeshSecret, NodeId};
use rolecast_membership::{Identity, MEMBERS_MAX, Record};
use rolecast_test_support::{PATIENCE, Process, until};
use rolecast_transport::{
    Link, NodeKey, StreamKind, Transport, TransportConfig, TransportEvent, Trust,
};

use crate::mesh::{Member, Mesh};

#[test]
fn a_node_with_another_secret_is_refused_and_both_logs_say_why() {
    let mut mesh = Mesh::new();
    let member = Member::from(mesh.process(&["node", "-vv"]));
    let other = mesh.path("other-secret");
    std::fs::write(&other, MeshSecret::generate().to_string()).expect("it can be written");
    let stranger = crate::start(
        crate::ROLECAST,
        &[
            "node",
            "--json",
            "-v",
            "--listen",
            "127.0.0.1:0",
            "--seed",
            &member.addr,
            "--secret-file",
            other.to_str().expect("temporary paths are text"),
        ],
    );
    // The one who dials is told, and so is the one who is dialled.
    stranger.wait_for_complaint("another mesh");
    member.process.wait_for_complaint("refused");
    let joined = |process: &Process| process.objects().iter().any(|o| o["event"] == "joined");
    assert!(!joined(&stranger) && !joined(&member.process));
    // The mesh goes on.
    mesh.use_seed(&member.addr);
    let friend = mesh.member(&["node", "-vv"]);
    friend.wait_until_joined(&member.id);
}

#[test]
fn rubbish_packets_do_a_node_no_harm() {
    let mut mesh = Mesh::new();
    let member = mesh.member(&["node"]);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket can be had");
    let mut state = 1u64;
    for number in 0..5_000usize {
        let mut packet: Vec<u8> = (0..number % 1_400)
            .map(|_| {
                // Any generator does; this one is Knuth's.
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                (state >> 56) as u8
            })
            .collect();
        if let Some(first) = packet.first_mut().filter(|_| number % 3 == 0) {
            // A long header, as QUIC's first packets have.
            *first |= 0xc0;
        }
        // What the kernel does not take does no harm either.
        let _ = socket.send_to(&packet, &member.addr);
    }
    let friend = mesh.member(&["node"]);
    friend.wait_until_joined(&member.id);
    member.wait_until_joined(&friend.id);
}

/// A member of the mesh that says whatever it likes.
struct Liar {
    transport: Transport,
}

impl Liar {
    fn new(mesh: &Mesh) -> Self {
        let trust = Trust::from_secret(mesh.secret(), &NodeKey::generate());
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = TransportConfig::new(listen, trust, 1);
        let transport = Transport::bind(config).expect("a port can be had");
        Liar { transport }
    }

    /// Opens a link, and waits until it is up.
    async fn dial(&mut self, addr: &str) -> Link {
        self.transport.dial(addr.parse().expect("an address"), None);
        loop {
            match self.next().await {
                TransportEvent::LinkUp { link, .. } => return link,
                TransportEvent::DialFailed { why, .. } => panic!("{why}"),
                _ => {}
            }
        }
    }

    /// Waits until the link is down; says why.
    async fn wait_until_closed(&mut self) -> String {
        loop {
            if let TransportEvent::LinkDown { why, .. } = self.next().await {
                return why.to_string();
            }
        }
    }

    async fn next(&mut self) -> TransportEvent {
        let mut one = Vec::new();
        while one.is_empty() {
            // Data frames come one by one, and whatever else came with it does not matter here.
            let more = tokio::time::timeout(PATIENCE, self.transport.recv_many(&mut one, 1)).await;
            assert!(
                more.expect("something happens in time"),
                "the transport is up"
            );
        }
        let last = one.iter().rposition(|event| {
            matches!(
                event,
                TransportEvent::LinkUp { .. } | TransportEvent::LinkDown { .. }
            )
        });
        one.swap_remove(last.unwrap_or(0))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_breaks_the_protocol_is_cut_off_and_the_mesh_goes_on() {
    let mut mesh = Mesh::new();
    let member = mesh.member(&["listen", "db", "--reply", "fine"]);
    let asker = mesh.node().await;
    let channel = asker.channel("db");
    channel
        .wait_for_holders(1)
        .timeout(PATIENCE)
        .await
        .expect("it joins");

    let nonsense: [(StreamKind, &[u8], &str); 5] = [
        (StreamKind::Control, &[0xff; 64], "malformed control frame"),
        (StreamKind::Control, b"", "malformed control frame"),
        // A hello that ends in the middle of its epoch.
        (StreamKind::Control, &[0, 0x80], "malformed control frame"),
        (StreamKind::Data, &[0xff; 64], "malformed data frame"),
        // A session that resumes at a frame with the number 0.
        (StreamKind::Data, &[0, 1, 1, 0, 1], "impossible frame"),
    ];
    for (stream_kind, bytes, why) in nonsense {
        let mut liar = Liar::new(&mesh);
        let link = liar.dial(&member.addr).await;
        liar.transport.send_frame(
            &link,
            stream_kind,
            Bytes::copy_from_slice(bytes),
            Bytes::new(),
        );
        let told = liar.wait_until_closed().await;
        assert!(told.contains(why), "{bytes:?}: {told}");
        let reply = channel.request("are you well?").await.expect("it answers");
        assert_eq!(reply.payload, "fine");
    }
    // Datagrams may be lost or damaged, so malformed ones are dropped and the link stays open.
    let mut liar = Liar::new(&mesh);
    let link = liar.dial(&member.addr).await;
    for length in 0..200 {
        liar.transport
            .send_datagram(&link, Bytes::from(vec![length as u8; length]));
    }
    liar.transport.flush();
    let reply = channel.request("are you well?").await.expect("it answers");
    assert_eq!(reply.payload, "fine");
    asker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_too_many_is_told_so() {
    /// The numbers of the control frame with a frame of the membership, and of the one with records.
    const MEMBERSHIP: u8 = 2;
    const RECORDS: u8 = 4;
    let mut mesh = Mesh::new();
    // With this profile, the invented members last for long enough.
    let member = mesh.member(&["node", "--profile", "wan"]);
    let mut liar = Liar::new(&mesh);
    let link = liar.dial(&member.addr).await;
    let record = |number: usize| {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&(number as u64).to_be_bytes());
        let record = Record::new(Identity {
            id: NodeId::from_bytes(id),
            epoch: Epoch(1),
            // An IPv4 socket sends nothing there.
            addr: (Ipv6Addr::LOCALHOST, 9).into(),
        });
        record.encode().to_vec()
    };
    for records in Vec::from_iter((0..MEMBERS_MAX).map(record)).chunks(1_024) {
        let frame = postcard::to_vec(&(RECORDS, records)).expect("it can be encoded");
        let frame = postcard::to_vec(&(MEMBERSHIP, frame)).expect("it can be encoded");
        liar.transport
            .send_frame(&link, StreamKind::Control, frame.into(), Bytes::new());
    }
    // The node closes the link for this, once it has read all before.
    liar.transport
        .send_frame(&link, StreamKind::Control, Bytes::new(), Bytes::new());
    liar.wait_until_closed().await;

    let command = mesh.process(&["members"]);
    command.wait_for_complaint("8,192 members");
    member.process.wait_for_complaint("8,192 members");
    let node = mesh.node().await;
    let is_full = |why| {
        matches!(
            why,
            JoinError::Seed {
                why: DialError::MeshFull,
                ..
            }
        )
    };
    until(async || node.why_alone().is_some_and(is_full)).await;
    node.shutdown().await;
}
