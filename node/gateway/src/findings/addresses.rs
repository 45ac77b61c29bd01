//! The rule for nodes that advertise an address at which they cannot be dialled.
//!
//! Such a node dials the others itself, so all seems well until somebody has to dial it.
//! Its links then come from another address than it advertises. They do so behind NAT too, so that address is tried.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::NodeId;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::members::{id, is_node};
use super::{Finding, Survey};
use crate::describe::mesh::Member;

/// The most addresses that one examination tries.
const TRIED_MAX: usize = 16;
/// So many packets in a row are not lost by chance.
const TRIES: usize = 10;
const TRY_INTERVAL: Duration = Duration::from_millis(200);
/// The beginning of a QUIC packet with a reserved version, which every endpoint answers with the versions that it knows (RFC 9000, section 6).
const PROBE_HEADER: &[u8] = b"\xc0\x0a\x0a\x0a\x0a\x08rolecast\x00";
const PROBE_BYTES: usize = 1_200;

/// A node whose link has another address than it advertises.
struct Detour<'a> {
    member: &'a Member,
    advertised: SocketAddr,
    link: SocketAddr,
}

pub(super) fn wrongly_advertised(survey: &Survey) -> Vec<Finding> {
    let describe = |Detour {
                        member,
                        advertised,
                        link,
                    }| {
        let node = id(member);
        let is_there = |other: &Member| {
            other.identity.addr == member.identity.addr
                && id(other) != node
                && (other.link == "self"
                    || other
                        .link_addr
                        .is_some_and(|addr| addr.ip() == advertised.ip()))
        };
        let fault = if advertised.ip().is_loopback() && !link.ip().is_loopback() {
            "which only its own machine reaches"
        } else if survey.members.iter().any(is_there) {
            "which is another node's address"
        } else if survey.undialable.contains(&node) {
            "where nothing answers"
        } else {
            return None;
        };
        let problem = format!(
            "Node {node} at {} advertises {advertised}, {fault}.",
            link.ip()
        );
        let remedy = "Correct its `advertise`, and restart it. If that is right, let UDP through to that address.";
        Some(Finding::warning("advertise", problem, remedy).at([node]))
    };
    detours(&survey.members).filter_map(describe).collect()
}

/// The nodes at whose advertised addresses nothing answers, although they have a link to this one.
pub(super) async fn undialable(members: &[Member]) -> Vec<NodeId> {
    let try_one = async |(node, addr)| is_silent(addr).await.then_some(node);
    let tried = detours(members).map(|detour| (id(detour.member), detour.advertised));
    let tried = Vec::from_iter(tried.take(TRIED_MAX));
    let silent = join_all(tried.into_iter().map(try_one)).await;
    silent.into_iter().flatten().collect()
}

/// A simulated node has no version, and no real address.
fn detours(members: &[Member]) -> impl Iterator<Item = Detour<'_>> {
    let nodes = members.iter();
    let nodes = nodes
        .filter(|member| is_node(member) && member.version.is_some() && member.state == "alive");
    nodes.filter_map(|member| {
        let advertised = member.identity.addr.parse().ok()?;
        let link = member.link_addr.filter(|link| *link != advertised)?;
        Some(Detour {
            member,
            advertised,
            link,
        })
    })
}

/// A lack of descriptors says nothing about the address.
async fn is_silent(addr: SocketAddr) -> bool {
    let own = match addr {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let Ok(socket) = UdpSocket::bind(own).await else {
        return false;
    };
    let mut probe = PROBE_HEADER.to_vec();
    probe.resize(PROBE_BYTES, 0);
    for _ in 0..TRIES {
        // Without a route, no answer comes either.
        let _ = socket.send_to(&probe, addr).await;
        if let Ok(Ok(_)) = timeout(TRY_INTERVAL, socket.recv_from(&mut [0; 64])).await {
            return false;
        }
    }
    true
}
