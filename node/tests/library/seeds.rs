//! Seeds as people write them.

use std::net::UdpSocket;
use std::sync::{Arc, Mutex};

use rolecast::internal::NodeBuilderExt as _;
use rolecast::{MeshSecret, Node};
use rolecast_test_support::{skip, within};

use crate::mesh::builder;

/// An address of the loopback interface that is free.
fn free(ip: &str) -> Option<std::net::SocketAddr> {
    let socket = UdpSocket::bind((ip, 0)).ok()?;
    socket.local_addr().ok()
}

async fn meet(nodes: &[&Node]) {
    for node in nodes {
        node.wait_for("*", nodes.len())
            .await
            .expect("the node is not closed");
    }
    for node in nodes {
        assert_eq!(node.members().await.len(), nodes.len());
    }
}

#[tokio::test]
async fn the_own_address_among_the_seeds_does_no_harm() {
    within(async {
        let secret = MeshSecret::generate();
        let addrs = [free("127.0.0.1"), free("127.0.0.1")];
        let addrs = addrs.map(|addr| addr.expect("loopback has free ports"));
        // The same list on every host, as one would write it.
        let start = |at: usize| {
            builder(&secret)
                .listen(addrs[at].to_string())
                .seeds(addrs)
                .start()
        };
        let first = start(0).await.expect("it starts");
        assert_eq!(first.members().await.len(), 1, "it is not its own peer");
        let second = start(1).await.expect("it starts");
        meet(&[&first, &second]).await;
    })
    .await;
}

#[tokio::test]
async fn a_silent_seed_does_not_delay_joining() {
    within(async {
        let secret = MeshSecret::generate();
        let first = builder(&secret).start().await.expect("it starts");
        let nobody = free("127.0.0.1").expect("loopback has free ports");
        let second = builder(&secret).seeds([nobody, first.addr()]).start().await;
        let second = second.expect("an unreachable seed is no reason not to start");
        meet(&[&first, &second]).await;
    })
    .await;
}

#[tokio::test]
async fn nodes_that_are_each_others_seeds_meet_in_any_start_order() {
    within(async {
        let secret = MeshSecret::generate();
        let addrs = [free("127.0.0.1"), free("127.0.0.1")];
        let addrs = addrs.map(|addr| addr.expect("loopback has free ports"));
        let start = |own: usize, other: usize| {
            let builder = builder(&secret).listen(addrs[own].to_string());
            builder.seeds([addrs[other]]).start()
        };
        let (first, second) = tokio::join!(start(0, 1), start(1, 0));
        meet(&[&first.expect("it starts"), &second.expect("it starts")]).await;
    })
    .await;
}

#[tokio::test]
async fn a_mesh_runs_over_ipv6() {
    if free("::1").is_none() {
        return skip("IPv6 on loopback");
    }
    within(async {
        let secret = MeshSecret::generate();
        let start = || builder(&secret).listen("[::1]:0");
        let first = start().start().await.expect("it starts");
        assert!(first.addr().is_ipv6());
        let second = start().seeds([first.addr()]).start().await;
        meet(&[&first, &second.expect("it starts")]).await;
    })
    .await;
}

#[tokio::test]
async fn a_name_with_several_addresses_leads_to_the_one_that_answers() {
    within(async {
        let secret = MeshSecret::generate();
        let first = builder(&secret).start().await.expect("it starts");
        // Where there is IPv6, this is ::1 too, at which no node listens.
        let name = format!("localhost:{}", first.addr().port());
        let second = builder(&secret).seeds([name]).start().await;
        meet(&[&first, &second.expect("it starts")]).await;
    })
    .await;
}

#[tokio::test]
async fn a_node_joins_when_its_seed_becomes_known_and_again_when_it_moved() {
    within(async {
        let secret = MeshSecret::generate();
        let addr = Arc::new(Mutex::new(None));
        let known = Arc::clone(&addr);
        let early = builder(&secret)
            .seeds(["mesh.example:7400"])
            .resolver(move |_| Vec::from_iter(*known.lock().unwrap()));
        let early = early.start().await.expect("an unknown name is no error");
        let first = builder(&secret).start().await.expect("it starts");
        *addr.lock().unwrap() = Some(first.addr());
        early.wait_for("*", 2).await.expect("it is not closed");

        let second = builder(&secret).start().await.expect("it starts");
        *addr.lock().unwrap() = Some(second.addr());
        first.shutdown().await;
        second.wait_for("*", 2).await.expect("it is not closed");
        early.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn nodes_that_still_see_each_other_find_a_seed_that_has_moved() {
    within(async {
        let secret = MeshSecret::generate();
        let first = builder(&secret).start().await.expect("it starts");
        let addr = Arc::new(Mutex::new(first.addr()));
        let start = async || {
            let known = Arc::clone(&addr);
            let named = builder(&secret).seeds(["mesh.example:7400"]);
            let named = named.resolver(move |_| vec![*known.lock().unwrap()]);
            named.start().await.expect("it starts")
        };
        let one = start().await;
        let other = start().await;
        meet(&[&first, &one, &other]).await;

        let second = builder(&secret).start().await.expect("it starts");
        *addr.lock().unwrap() = second.addr();
        first.shutdown().await;
        second.wait_for("*", 3).await.expect("it is not closed");
    })
    .await;
}
