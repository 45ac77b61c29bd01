//! Transports on a network in memory, in simulated time.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::harness::{Link, Node, config, mesh};
use super::wire::{Packet, Weather, Wire};
use crate::event::{LinkEnd, StreamKind, TransportEvent};
use crate::{CloseCode, NodeKey};

const LAN: Weather = Weather {
    latency: Duration::from_micros(300),
    packet_bytes_max: 1472,
    lost_one_in: 0,
};

fn node(wire: &Wire, number: u8) -> Node {
    let addr = SocketAddr::from(([10, 0, 0, number], 7400));
    let mut config = config(mesh(&NodeKey::from_seed(&[number; 32])), 1);
    config.socket = wire.socket(addr);
    config.rng_seed = Some([number; 32]);
    Node::with_config(config)
}

async fn linked(wire: &Wire) -> (Node, Link, Node) {
    let mut a = node(wire, 1);
    let mut b = node(wire, 2);
    a.dial(&b);
    let link = a.link_up().await;
    b.link_up().await;
    (a, link, b)
}

/// Sends so many data frames of 10,000 bytes and waits until all have arrived in order.
async fn send_frames(link: &Link, receiver: &mut Node, count: u32) {
    let body = Bytes::from(vec![7; 10_000]);
    for number in 0..count {
        let head = Bytes::copy_from_slice(&number.to_le_bytes());
        link.send_frame(StreamKind::Data, head, body.clone());
    }
    for number in 0..count {
        let frame = receiver.frame(StreamKind::Data).await;
        assert_eq!(frame[..4], number.to_le_bytes());
        assert_eq!(frame.len(), 10_004);
    }
}

#[tokio::test(start_paused = true)]
async fn on_an_ethernet_packets_grow_to_what_it_carries() {
    let wire = Wire::new(LAN);
    let (_a, link, mut b) = linked(&wire).await;
    assert_eq!(link.stats().mtu, 1200);
    // SWIM's packets fit from the start.
    link.send_datagram(Bytes::from(vec![7; 1_150]));
    let datagram = |event: &_| matches!(event, TransportEvent::Datagram { .. }).then_some(());
    b.until(datagram).await;
    send_frames(&link, &mut b, 1000).await;
    let mtu = link.stats().mtu;
    assert!((1400..=1472).contains(&mtu), "{mtu}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_lost_or_out_of_order_on_a_network_that_loses_packets() {
    let wire = Wire::new(Weather {
        lost_one_in: 13,
        ..LAN
    });
    let (_a, link, mut b) = linked(&wire).await;
    send_frames(&link, &mut b, 500).await;
    assert!(link.stats().packets_lost > 100);
}

#[tokio::test(start_paused = true)]
async fn an_idle_link_stays_up_and_a_silent_peer_is_noticed() {
    let wire = Wire::new(LAN);
    let (mut a, _link, mut b) = linked(&wire).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(b.counts().links_down, 0);
    let cut = Instant::now();
    wire.cut();
    assert_eq!(a.link_down().await, LinkEnd::TimedOut);
    let after = cut.elapsed();
    assert!(after <= Duration::from_secs(13), "{after:?}");
}

#[tokio::test(start_paused = true)]
async fn a_close_is_no_violation_whichever_packet_is_the_last_to_arrive() {
    for packets in 0..12 {
        let wire = Wire::new(LAN);
        let (mut a, _link, mut b) = linked(&wire).await;
        wire.cut_after(packets);
        a.close("the day is over").await;
        let why = b.link_down().await;
        let fair = matches!(why, LinkEnd::ClosedByPeer { .. } | LinkEnd::TimedOut);
        assert!(fair, "after {packets} packets: {why}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_link_knows_of_a_reduced_path_mtu() {
    let wire = Wire::new(LAN);
    let mut a = node(&wire, 1);
    let mut b = node(&wire, 2);
    let mut began_with = Vec::new();
    for packet_bytes_max in [LAN.packet_bytes_max, 1300, 1300] {
        wire.narrow(packet_bytes_max);
        a.dial(&b);
        let link = a.link_up().await;
        b.link_up().await;
        began_with.push(link.stats().mtu > 1300);
        send_frames(&link, &mut b, 100).await;
        sleep(Duration::from_secs(3)).await;
        link.close(CloseCode(1), "good night");
        a.link_down().await;
        b.link_down().await;
    }
    assert_eq!(began_with, [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_for_one_peer_does_not_hold_up_the_frames_for_another() {
    let wire = Wire::new(LAN);
    let (mut a, to_b, mut b) = linked(&wire).await;
    let mut c = node(&wire, 3);
    a.dial(&c);
    let to_c = a.link_up().await;
    // Both congestion windows are wide open.
    send_frames(&to_b, &mut b, 1000).await;
    send_frames(&to_c, &mut c, 1000).await;
    let before = wire.trace().len();
    for link in [&to_b, &to_c] {
        link.send_frame(
            StreamKind::Data,
            Bytes::new(),
            Bytes::from(vec![7; 4 << 20]),
        );
    }
    c.frame(StreamKind::Data).await;
    let sent = wire.trace().split_off(before);
    let sent = Vec::from_iter(sent.iter().filter(|packet| packet.1 == a.addr()).take(400));
    let to_c = sent.iter().filter(|packet| packet.2 == c.addr()).count();
    assert!((150..=250).contains(&to_c), "{to_c} of 400");
}

#[tokio::test(start_paused = true)]
async fn packets_that_find_the_socket_full_are_not_lost() {
    let wire = Wire::new(LAN);
    let (_a, link, mut b) = linked(&wire).await;
    sleep(Duration::from_secs(3)).await;
    wire.refuse_one_send_in(3);
    let lost = link.stats().packets_lost;
    send_frames(&link, &mut b, 200).await;
    assert_eq!(link.stats().packets_lost, lost);
}

/// A scenario with three nodes; returns the packets that they sent.
async fn story() -> Vec<Packet> {
    let wire = Wire::new(Weather {
        lost_one_in: 29,
        ..LAN
    });
    let mut nodes: Vec<Node> = (1..=3).map(|number| node(&wire, number)).collect();
    for one in &nodes {
        for other in &nodes {
            if one.id() != other.id() {
                one.dial(other);
            }
        }
    }
    for node in &mut nodes {
        for _ in 0..2 {
            let link = node.link_up().await;
            let frame = Bytes::from(vec![1; 100_000]);
            link.send_frame(StreamKind::Data, Bytes::new(), frame);
            link.send_datagram(Bytes::from_static(b"gossip"));
        }
    }
    for node in &mut nodes {
        let mut arrived = 0;
        node.until(|event| {
            arrived += usize::from(matches!(event, TransportEvent::Frame { .. }));
            (arrived == 2).then_some(())
        })
        .await;
    }
    for node in &mut nodes {
        node.close("the story is over").await;
    }
    wire.trace()
}

#[test]
fn the_same_seeds_tell_the_same_story() {
    let tell = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(story())
    };
    let once = tell();
    let again = tell();
    assert!(once.len() > 400, "{}", once.len());
    let differ = once
        .iter()
        .zip(&again)
        .position(|(one, other)| one != other);
    assert_eq!(differ.map(|at| (at, &once[at], &again[at])), None);
    assert_eq!(once.len(), again.len());
}
