//! Links between nodes that behave.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::harness::{Link, Node, PATIENCE, config, linked, mesh, ordered_keys};
use crate::event::{DialError, LinkEnd, StreamKind, TransportEvent};
use crate::problem::code;
use crate::{BindError, CloseCode, NodeKey, Socket, Transport, TransportConfig};

fn pattern(length: usize, salt: usize) -> Bytes {
    (0..length).map(|index| (index * 31 + salt) as u8).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_of_all_sizes_arrive_in_order_on_every_stream() {
    let (_a, to_b, mut b, _to_a) = linked().await;
    let sizes = [
        0,
        1,
        3,
        4,
        1000,
        1023,
        1024,
        1025,
        65_536,
        0,
        70_000,
        1 << 20,
        5,
        3 << 20,
        9,
    ];
    for (salt, &size) in sizes.iter().enumerate() {
        let head = pattern(size / 3, salt);
        let body = pattern(size - size / 3, salt + 1);
        to_b.send_frame(StreamKind::Data, head.clone(), body.clone());
        to_b.send_frame(StreamKind::Bulk, head.clone(), body.clone());
        if size <= 1 << 20 {
            to_b.send_frame(StreamKind::Control, head, body);
        }
    }
    let mut control = Vec::new();
    let mut data = Vec::new();
    let mut bulk = Vec::new();
    let expected = 2 * sizes.len() + sizes.iter().filter(|&&size| size <= 1 << 20).count();
    b.until(|event| {
        if let TransportEvent::Frame {
            stream_kind, bytes, ..
        } = event
        {
            match stream_kind {
                StreamKind::Control => control.push(bytes.clone()),
                StreamKind::Data => data.push(bytes.clone()),
                StreamKind::Bulk => bulk.push(bytes.clone()),
            }
        }
        (control.len() + data.len() + bulk.len() == expected).then_some(())
    })
    .await;
    assert!(bulk == data, "bulk and data frames were the same");
    let mut control = control.into_iter();
    for ((salt, size), frame) in sizes.into_iter().enumerate().zip(data) {
        let whole = [pattern(size / 3, salt), pattern(size - size / 3, salt + 1)].concat();
        assert!(frame == whole, "the data frame of {size} bytes");
        if size <= 1 << 20 {
            assert!(
                control.next().unwrap() == whole,
                "the control frame of {size} bytes"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_frames_than_quic_accepts_at_once_go_out_by_themselves() {
    let (_a, to_b, mut b, _to_a) = linked().await;
    let body = pattern(100_000, 0);
    for number in 0..200u32 {
        let head = Bytes::copy_from_slice(&number.to_le_bytes());
        to_b.send_frame(StreamKind::Data, head, body.clone());
    }
    for number in 0..200u32 {
        assert_eq!(b.frame(StreamKind::Data).await[..4], number.to_le_bytes());
    }
}

#[tokio::test]
async fn datagrams_arrive() {
    let (_a, to_b, mut b, _to_a) = linked().await;
    let datagram = |event: &TransportEvent| match event {
        TransportEvent::Datagram { bytes, .. } => Some(bytes.clone()),
        _ => None,
    };
    to_b.send_datagram(Bytes::from_static(b"ping"));
    assert_eq!(b.until(datagram).await, "ping");
    to_b.send_datagram(pattern(to_b.stats().mtu.into(), 0));
    to_b.send_datagram(Bytes::from_static(b"after an oversized one"));
    assert_eq!(b.until(datagram).await, "after an oversized one");
}

#[tokio::test]
async fn loopback_has_large_packets_from_the_start() {
    let (_a, to_b, _b, to_a) = linked().await;
    assert_eq!(to_b.stats().mtu, 8952);
    assert_eq!(to_a.stats().mtu, 8952);
}

/// Waits until every dial of these nodes has become a link, lost to another connection, or failed.
async fn settle(nodes: [&Node; 2]) {
    let began = Instant::now();
    while nodes
        .iter()
        .any(|node| node.transport.with(|transport| transport.is_dialling()))
    {
        assert!(began.elapsed() < PATIENCE, "a dial does not end");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dial_from_both_ends_leaves_one_link() {
    for round in 0..100 {
        let mut a = Node::start();
        let mut b = Node::start();
        if round % 2 == 0 {
            a.dial(&b);
            b.dial(&a);
        } else {
            b.dial(&a);
            a.dial(&b);
        }
        let to_b = a.link_up().await;
        let to_a = b.link_up().await;
        to_b.send_frame(
            StreamKind::Control,
            Bytes::new(),
            Bytes::from_static(b"from a"),
        );
        to_a.send_frame(
            StreamKind::Control,
            Bytes::new(),
            Bytes::from_static(b"from b"),
        );
        assert_eq!(
            a.frame(StreamKind::Control).await,
            "from b",
            "round {round}"
        );
        assert_eq!(
            b.frame(StreamKind::Control).await,
            "from a",
            "round {round}"
        );
        // The other connection must lose at both ends.
        settle([&a, &b]).await;
        for node in [&mut a, &mut b] {
            let counts = node.counts();
            assert_eq!(counts.links_up, 1, "round {round}");
            assert_eq!(counts.links_down, 0, "round {round}");
            assert_eq!(counts.dials_failed, 0, "round {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dials_from_both_ends_to_several_addresses_change_no_link() {
    for round in 0..100 {
        let everywhere = || {
            let trust = mesh(&NodeKey::generate());
            let config = TransportConfig::new(([0, 0, 0, 0], 0).into(), trust, 1);
            Node::with_config(config)
        };
        let mut nodes = [everywhere(), everywhere()];
        for host in 1..=3 {
            for (from, to) in [(0, 1), (1, 0)] {
                let addr = ([127, 0, 0, host], nodes[to].addr().port());
                nodes[from].transport.dial(addr.into(), None);
            }
        }
        settle(nodes.each_ref()).await;
        for node in &mut nodes {
            node.link_up().await;
            let counts = node.counts();
            assert_eq!(counts.links_up, 1, "round {round}");
            assert_eq!(counts.dials_failed, 0, "round {round}");
        }
    }
}

#[tokio::test]
async fn closing_ends_every_link_and_then_the_events() {
    let (mut a, _to_b, mut b, _to_a) = linked().await;
    let rest = a.close("the day is over").await;
    let reason = "the day is over".to_owned();
    let code = code::CLOSING.into_inner();
    assert_eq!(b.link_down().await, LinkEnd::ClosedByPeer { code, reason });
    let ended = |event: &TransportEvent| {
        matches!(
            event,
            TransportEvent::LinkDown {
                why: LinkEnd::ClosedHere,
                ..
            }
        )
    };
    assert!(matches!(&rest[..], [event] if ended(event)), "{rest:?}");
    UdpSocket::bind(a.addr()).expect("the socket is closed");
}

#[tokio::test(start_paused = true)]
async fn dials_to_one_address_are_merged() {
    let mut a = Node::start();
    let mute = UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..2 {
        a.transport.dial(mute.local_addr().unwrap(), None);
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(a.counts().dials_failed, 1);
}

#[tokio::test]
async fn a_dial_to_a_linked_node_ends_in_silence() {
    let (mut a, to_b, mut b, _to_a) = linked().await;
    a.transport.dial(b.addr(), None);
    b.transport.dial(a.addr(), None);
    settle([&a, &b]).await;
    to_b.send_frame(
        StreamKind::Data,
        Bytes::new(),
        Bytes::from_static(b"still here"),
    );
    assert_eq!(b.frame(StreamKind::Data).await, "still here");
    for node in [&mut a, &mut b] {
        assert_eq!(node.counts().links_up, 1);
        assert_eq!(node.counts().dials_failed, 0);
    }
}

#[tokio::test]
async fn dials_that_come_to_nothing_say_why() {
    let failed = dial_failed;
    let key = NodeKey::generate();
    let mut a = Node::with_key(&key, 1);
    let b = Node::start();
    a.transport.dial(a.addr(), None);
    assert_eq!(a.until(failed).await, DialError::Myself);
    a.transport.dial(b.addr(), Some(a.id()));
    let found = b.id();
    assert_eq!(a.until(failed).await, DialError::NotExpected { found });
    a.transport.dial(([127, 0, 0, 1], 0).into(), None);
    assert!(matches!(a.until(failed).await, DialError::Unreachable(_)));
    let mut twin = Node::with_key(&key, 2);
    a.transport.dial(twin.addr(), None);
    let met = |event: &TransportEvent| match event {
        TransportEvent::Twin { instance } => Some(*instance),
        _ => None,
    };
    assert_eq!((a.until(met).await, twin.until(met).await), (2, 1));
    assert_eq!(a.until(failed).await, DialError::DuplicateIdentity);
    assert_eq!(a.counts().dials_failed, 4);
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_dial_times_out() {
    let mute = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut a = Node::start();
    a.transport.dial(mute.local_addr().unwrap(), None);
    assert_eq!(a.until(dial_failed).await, DialError::TimedOut);
}

/// Passes on what comes to a port, and the answers to it, but for packets from one address: those go where the port led when the first of them came.
async fn forward(port: tokio::net::UdpSocket, to: SocketAddr, stale: SocketAddr) {
    let onward = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    onward.connect(to).await.unwrap();
    let mut there = [0; 1 << 16];
    let mut back = [0; 1 << 16];
    let mut client = None;
    loop {
        tokio::select! {
            came = port.recv_from(&mut there) => {
                let (bytes, from) = came.unwrap();
                if from != stale {
                    client = Some(from);
                    onward.send(&there[..bytes]).await.unwrap();
                }
            }
            came = onward.recv(&mut back) => {
                let client = client.expect("an answer follows a packet");
                port.send_to(&back[..came.unwrap()], client).await.unwrap();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_replaced_behind_a_forwarded_port_is_reached_from_another_port() {
    let mut a = Node::start();
    let mut b = Node::start();
    let port = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let forwarded = port.local_addr().unwrap();
    tokio::spawn(forward(port, b.addr(), a.addr()));
    let former = mesh(&NodeKey::generate()).node_id();
    for _ in 0..2 {
        a.transport.dial(forwarded, Some(former));
        assert_eq!(a.until(dial_failed).await, DialError::TimedOut);
    }
    tokio::time::resume();
    a.transport.dial(forwarded, Some(former));
    let found = b.id();
    assert_eq!(a.until(dial_failed).await, DialError::NotExpected { found });
    a.transport.dial(forwarded, None);
    let to_b = a.link_up().await;
    to_b.send_frame(StreamKind::Data, Bytes::new(), Bytes::from_static(b"hello"));
    assert_eq!(b.frame(StreamKind::Data).await, "hello");
    a.close("the end").await;
    assert!(matches!(b.link_down().await, LinkEnd::ClosedByPeer { .. }));
}

fn dial_failed(event: &TransportEvent) -> Option<DialError> {
    match event {
        TransportEvent::DialFailed { why, .. } => Some(why.clone()),
        _ => None,
    }
}

#[tokio::test]
async fn a_closing_link_delivers_what_was_sent_before() {
    let (mut a, to_b, mut b, _to_a) = linked().await;
    for number in 0..1000u32 {
        let number = Bytes::copy_from_slice(&number.to_le_bytes());
        to_b.send_frame(StreamKind::Data, Bytes::new(), number);
    }
    to_b.send_datagram(Bytes::from_static(b"farewell"));
    to_b.close(CloseCode(7), "moving house");
    to_b.send_frame(
        StreamKind::Data,
        Bytes::new(),
        Bytes::from_static(b"too late"),
    );
    let mut frames = 0u32;
    let mut datagrams = 0;
    let why = b
        .until(|event| match event {
            TransportEvent::Frame { bytes, .. } => {
                assert_eq!(bytes[..], frames.to_le_bytes());
                frames += 1;
                None
            }
            TransportEvent::Datagram { .. } => {
                datagrams += 1;
                None
            }
            TransportEvent::LinkDown { why, .. } => Some(why.clone()),
            _ => None,
        })
        .await;
    assert_eq!((frames, datagrams), (1000, 1));
    let reason = "moving house".to_owned();
    assert_eq!(why, LinkEnd::ClosedByPeer { code: 7, reason });
    assert_eq!(a.link_down().await, LinkEnd::ClosedHere);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_does_not_wait_behind_data_that_is_not_taken() {
    let (_a, to_b, mut b, _to_a) = linked().await;
    b.transport.take_at_most(0);
    let megabyte = pattern(1 << 20, 0);
    for _ in 0..64 {
        to_b.send_frame(StreamKind::Data, Bytes::new(), megabyte.clone());
    }
    to_b.send_frame(
        StreamKind::Control,
        Bytes::new(),
        Bytes::from_static(b"urgent"),
    );
    to_b.send_datagram(Bytes::from_static(b"urgent too"));
    let mut urgent = 0;
    b.until(|event| {
        assert!(!matches!(
            event,
            TransportEvent::Frame {
                stream_kind: StreamKind::Data,
                ..
            }
        ));
        urgent += usize::from(matches!(
            event,
            TransportEvent::Frame { .. } | TransportEvent::Datagram { .. }
        ));
        (urgent == 2).then_some(())
    })
    .await;
    let taken_on = 8 << 20;
    let sent = to_b.stats().bytes_sent;
    assert!(
        sent < 2 * taken_on,
        "the sender should be held back, it sent {sent}"
    );
    let mut data = 0;
    b.transport.take_at_most(4);
    b.until(|event| {
        data += usize::from(matches!(event, TransportEvent::Frame { .. }));
        (data == 64).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_does_not_wait_behind_bulk() {
    let (_a, to_b, mut b, _to_a) = linked().await;
    let megabyte = pattern(1 << 20, 0);
    for _ in 0..64 {
        to_b.send_frame(StreamKind::Bulk, Bytes::new(), megabyte.clone());
    }
    to_b.send_frame(StreamKind::Data, Bytes::new(), Bytes::from_static(b"small"));
    let mut bulk = 0;
    let mut before = None;
    b.until(|event| {
        match event {
            TransportEvent::Frame {
                stream_kind: StreamKind::Bulk,
                bytes,
                ..
            } => {
                assert_eq!(bytes.len(), 1 << 20);
                bulk += 1;
            }
            TransportEvent::Frame { .. } => before = Some(bulk),
            _ => {}
        }
        (bulk == 64).then_some(())
    })
    .await;
    let before = before.expect("the small frame came");
    // What QUIC had accepted before it is at most a window.
    assert!(before <= 16, "{before} of 64 bulk frames came first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_accounts_for_every_byte() {
    let (mut a, to_b, mut b, to_a) = linked().await;
    let mut handed = 0;
    for size in [0, 1, 10, 5000, 2 << 20, 100, 16 << 20, 64 << 10, 3] {
        to_b.send_frame(
            StreamKind::Data,
            pattern(size / 7, 0),
            pattern(size - size / 7, 0),
        );
        to_b.send_frame(StreamKind::Control, Bytes::new(), pattern(50, 0));
        handed += size;
    }
    let count = async {
        let mut written = 0;
        a.until(|event| {
            if let TransportEvent::Written { bytes, id, .. } = event {
                assert_eq!(*id, to_b.id());
                written += bytes;
            }
            (written >= handed).then_some(())
        })
        .await;
        written
    };
    let take = async {
        b.until(|event| match event {
            TransportEvent::Frame {
                bytes,
                stream_kind: StreamKind::Data,
                ..
            } if bytes.len() == 3 => Some(()),
            _ => None,
        })
        .await;
        // A few bytes are reported with the next event.
        to_a.send_frame(StreamKind::Control, Bytes::new(), Bytes::new());
    };
    let (written, ()) = tokio::join!(count, take);
    assert_eq!(written, handed);
}

/// Runs a node that links up with `stays`, and ends it as a killed process ends: its peer is not told.
async fn live_and_die(config: TransportConfig, stays: &mut Node) -> Link {
    let addr = stays.addr();
    let process = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut node = Node::with_config(config);
            node.transport.dial(addr, None);
            node.frame(StreamKind::Control).await;
        });
    });
    let link = stays.link_up().await;
    link.send_frame(
        StreamKind::Control,
        Bytes::new(),
        Bytes::from_static(b"die"),
    );
    process.await.unwrap();
    link
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_with_its_key_replaces_its_former_incarnation() {
    let (small, large) = ordered_keys();
    // Once the node that stays is the one that decides, once it is not.
    for (stays, restarts) in [(&small, &large), (&large, &small)] {
        let mut stays = Node::with_key(stays, 1);
        let former = live_and_die(config(mesh(restarts), 1), &mut stays).await;
        let mut reborn = Node::with_key(restarts, 2);
        reborn.dial(&stays);
        let to_stays = reborn.link_up().await;
        let mut down = None;
        let mut up = None;
        stays
            .until(|event| {
                match event {
                    TransportEvent::LinkDown { id, why, .. } => down = Some((*id, why.clone())),
                    TransportEvent::LinkUp { link, .. } => up = Some(link.clone()),
                    _ => {}
                }
                (down.is_some() && up.is_some()).then_some(())
            })
            .await;
        assert_eq!(down, Some((former.id(), LinkEnd::Replaced)));
        to_stays.send_frame(
            StreamKind::Control,
            Bytes::new(),
            Bytes::from_static(b"hello again"),
        );
        assert_eq!(stays.frame(StreamKind::Control).await, "hello again");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_to_a_former_incarnation_are_answered_with_a_reset() {
    let mut stays = Node::start();
    let key = NodeKey::generate();
    // Both incarnations have the same socket, so that no other process gets the port in between.
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let with = |socket, instance| {
        let mut config = config(mesh(&key), instance);
        config.socket = Socket::Bound(socket);
        config
    };
    let former = with(socket.try_clone().unwrap(), 1);
    let link = live_and_die(former, &mut stays).await;
    let _reborn = Node::with_config(with(socket, 2));
    link.send_frame(StreamKind::Control, Bytes::new(), pattern(2000, 0));
    assert_eq!(stays.link_down().await, LinkEnd::Reset);
}

#[tokio::test]
async fn a_port_in_use_is_told() {
    let a = Node::start();
    let mut config = config(mesh(&NodeKey::generate()), 1);
    config.socket = Socket::Bind(a.addr());
    let error = Transport::bind(config).unwrap_err();
    assert!(matches!(error, BindError::InUse { addr } if addr == a.addr()));
    assert!(error.to_string().contains("port 0"), "{error}");
}

#[test]
fn outside_of_a_runtime_there_is_no_transport() {
    let error = Transport::bind(config(mesh(&NodeKey::generate()), 1)).unwrap_err();
    assert!(matches!(error, BindError::NoRuntime));
}
