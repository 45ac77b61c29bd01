//! Electors whose nodes keep their keys, or have certificates of their own.

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rolecast::{
    ElectorState, InboxItem, MeshSecret, Node, NodeBuilder, Ownership, Profile, SendError, Unknown,
};
use rolecast_test_support::within;

use crate::mesh::builder;

/// Starts elector `seat` of three, which looks for the others.
async fn start(builder: NodeBuilder, seat: u8, others: &[Node]) -> Node {
    let seeds = others.iter().map(Node::addr);
    let node = builder.seeds(seeds).elector(seat, 3).start().await;
    node.expect("it starts on loopback")
}

async fn wait_until_all_vote(node: &Node) {
    let votes = |state| matches!(state, ElectorState::Leads | ElectorState::Votes);
    loop {
        let electors = node.electors().await;
        if electors
            .iter()
            .filter(|elector| votes(elector.state))
            .count()
            == 3
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Owns a role, and sends a message in order; returns the fence and the position.
async fn use_electors(node: &Node) -> (u64, u64) {
    let role = node.register_unique("db:master").await;
    let mut role = role.expect("there are electors");
    let owner = loop {
        if let Ownership::Owner(owner) = role.next().await.expect("the node is up") {
            break owner;
        }
    };
    let ledger = node.channel("ledger").total_order();
    let sent = ledger.multicast("add 5").await;
    (
        owner.fence(),
        sent.expect("the electors have it").position(),
    )
}

#[tokio::test]
async fn one_of_several_electors_does_not_start_without_a_state_directory() {
    let builder = builder(&MeshSecret::generate()).elector(2, 3);
    let error = builder.start().await.expect_err("it is refused");
    assert!(error.to_string().contains("::state_dir"), "{error}");
}

#[tokio::test]
async fn electors_with_state_directories_go_on_after_restarts() {
    within(async {
        let secret = MeshSecret::generate();
        let state = tempfile::tempdir().expect("a temporary directory");
        let builder = |seat: u8| builder(&secret).state_dir(state.path().join(seat.to_string()));
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            nodes.push(start(builder(seat), seat, &nodes).await);
        }
        let (fence, position) = use_electors(&nodes[2]).await;
        for seat in 1..=3 {
            wait_until_all_vote(&nodes[2]).await;
            let former = nodes.remove(0);
            let id = former.id();
            former.shutdown().await;
            nodes.push(start(builder(seat), seat, &nodes).await);
            assert_eq!(nodes[2].id(), id);
        }
        wait_until_all_vote(&nodes[2]).await;
        let (later_fence, later_position) = use_electors(&nodes[2]).await;
        assert!(later_fence > fence);
        assert_eq!(later_position, position + 1);
    })
    .await;
}

#[tokio::test]
async fn a_restart_of_the_only_elector_reports_a_loss_only_in_roles_that_had_ordered_messages() {
    within(async {
        let secret = MeshSecret::generate();
        let state = tempfile::tempdir().expect("a temporary directory");
        let holder = builder(&secret).start().await.unwrap();
        let start = async || {
            let builder = builder(&secret).state_dir(state.path()).elector(1, 1);
            let elector = builder.seeds([holder.addr()]).start().await.unwrap();
            while !holder
                .electors()
                .await
                .iter()
                .any(|seat| seat.state == ElectorState::Leads)
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            elector
        };
        let mut elector = start().await;
        let mut inboxes = Vec::new();
        for name in ["orders:new", "orders:*"] {
            inboxes.push(holder.register(name).await.unwrap());
        }
        for has_ordered in [false, true] {
            let ledger = holder.channel("ledger").total_order();
            ledger.multicast("add 5").await.unwrap();
            elector.shutdown().await;
            elector = start().await;
            // The holder may learn of the restart only from the answer to this message.
            if let Err(error) = ledger.multicast("add 1").await {
                assert!(matches!(error, SendError::Unknown(Unknown::CutOff)));
            }
            let orders = holder.channel("orders:new").total_order();
            orders.multicast("17 shoes").await.unwrap();
            for inbox in &mut inboxes {
                let mut missed = 0;
                while let InboxItem::Missed(_) = inbox.next().await.unwrap() {
                    missed += 1;
                }
                assert_eq!(missed > 0, has_ordered, "{}", inbox.role());
            }
        }
    })
    .await;
}

#[tokio::test]
async fn nodes_with_certificates_of_their_own_can_be_electors() {
    within(async {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_key = KeyPair::generate().expect("there is entropy");
        let ca_pem = ca.self_signed(&ca_key).expect("it is a CA").pem();
        let issuer = Issuer::new(ca, ca_key);
        let builder = || {
            let mut params = CertificateParams::default();
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ClientAuth,
                ExtendedKeyUsagePurpose::ServerAuth,
            ];
            let key = KeyPair::generate().expect("there is entropy");
            let certificate = params.signed_by(&key, &issuer).expect("it is a CA");
            Node::builder()
                .certificates(ca_pem.clone(), certificate.pem(), key.serialize_pem())
                .listen("127.0.0.1:0")
                .profile(Profile::Local)
        };
        let state = tempfile::tempdir().expect("a temporary directory");
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            let builder = builder().state_dir(state.path().join(seat.to_string()));
            nodes.push(start(builder, seat, &nodes).await);
        }
        let other = builder().seeds([nodes[0].addr()]).start().await;
        let other = other.expect("it starts on loopback");
        let (fence, position) = use_electors(&other).await;
        let (next_fence, next_position) = use_electors(&nodes[1]).await;
        assert!(next_fence > fence);
        assert_eq!(next_position, position + 1);
    })
    .await;
}

#[tokio::test]
async fn a_dropped_attempt_to_register_does_not_make_another_one_repeat_a_message() {
    use futures_util::FutureExt as _;
    let (node, _directory) = crate::kept::one_keeper().await;
    let ledger = node.channel("ledger").total_order();
    for round in 0..20 {
        let mut dropped = Box::pin(node.register("ledger").into_future());
        let mut kept = Box::pin(node.register("ledger").into_future());
        assert!(dropped.as_mut().now_or_never().is_none());
        assert!(kept.as_mut().now_or_never().is_none());
        drop(dropped);
        let mut inbox = kept.await.unwrap();
        ledger.multicast(round.to_string()).await.unwrap();
        let message = inbox
            .next()
            .await
            .and_then(rolecast::InboxItem::into_message);
        assert_eq!(*message.unwrap().payload(), round.to_string());
        inbox.unregister().await.unwrap();
    }
}

#[tokio::test]
async fn a_node_that_shuts_down_releases_its_lock_and_sends_in_order_while_it_has_a_request() {
    within(async {
        let secret = MeshSecret::generate();
        let elector = builder(&secret).elector(1, 1).start().await.unwrap();
        let node = builder(&secret).seeds([elector.addr()]);
        let node = node.start().await.unwrap();
        let mut inbox = node.register("service").await.unwrap();
        inbox.announced().await.unwrap();
        let mut lock = node.register_unique("boss").await.unwrap();
        let owner = loop {
            if let Some(Ownership::Owner(owner)) = lock.next().await {
                break owner;
            }
        };
        let service = elector.channel("service");
        let handling = async {
            let request = inbox.next().await.and_then(InboxItem::into_message);
            let handler = async {
                owner.lost().await;
                let ledger = node.channel("ledger").total_order();
                ledger.multicast("entry").await.unwrap();
                request.unwrap().reply("done").await.unwrap();
            };
            tokio::join!(handler, node.shutdown());
        };
        let (reply, ()) = tokio::join!(service.request("work").into_future(), handling);
        assert_eq!(reply.unwrap().payload, "done");
    })
    .await;
}

#[tokio::test]
async fn an_elector_stores_the_id_of_its_directory_before_it_has_a_group() {
    within(async {
        let secret = MeshSecret::generate();
        let folder = tempfile::tempdir().unwrap();
        let mut texts = Vec::new();
        for _ in 0..2 {
            let node = crate::mesh::builder(&secret)
                .elector(1, 3)
                .state_dir(folder.path());
            let node = node.start().await.unwrap();
            texts.push(std::fs::read_to_string(folder.path().join("elector")).unwrap());
            node.shutdown().await;
        }
        assert_eq!(texts[0], texts[1]);
    })
    .await;
}
