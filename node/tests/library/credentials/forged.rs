//! Guests that write their own requests to electors, dispatchers and workers.

use rolecast::{MeshSecret, Node, Ownership};
use rolecast_queue::{DispatchQuery, ReportDetails, WorkerReport};
use rolecast_quorum::{
    LeaseLength, Listen, ListenerId, Query, QueryReply, Reading, Report, Request, Since, Slot,
};
use rolecast_test_support::within;

use super::{DAY, guest, role, shop};
use crate::mesh::builder;

/// The only elector of a mesh, and a guest.
async fn elector_and_guest() -> (Node, Node) {
    let secret = MeshSecret::generate();
    let elector = builder(&secret).elector(1, 1).start().await.unwrap();
    let guest = guest(&shop(&secret, DAY), &elector).await;
    guest.wait_for("rolecast:elector:1", 1).await.unwrap();
    (elector, guest)
}

async fn ask(node: &Node, query: &Query) -> QueryReply {
    let request = postcard::to_vec(&Request::from(query.clone())).unwrap();
    let reply = node.channel("rolecast:elector:1").request(request).await;
    postcard::from_bytes(&reply.unwrap().payload).unwrap()
}

/// Repeats a query until the elector serves it.
async fn ask_until_served(node: &Node, query: &Query) -> QueryReply {
    loop {
        match ask(node, query).await {
            QueryReply::RetryLater | QueryReply::NoQuorum => {}
            reply => return reply,
        }
    }
}

#[tokio::test]
async fn only_a_full_node_raises_the_fences() {
    within(async {
        let (elector, guest) = elector_and_guest().await;
        let max_fence = elector.epoch().0 + (1 << 41);
        for (node, name, is_raised) in [(&guest, "a", false), (&elector, "b", true)] {
            let register = Query::Register {
                node: node.id(),
                max_fence,
                lease: LeaseLength::DEFAULT,
            };
            let reply = ask_until_served(node, &register).await;
            assert!(matches!(reply, QueryReply::Registered(_)), "{reply:?}");
            let mut claim = elector.register_unique(name).await.unwrap();
            let fence = loop {
                if let Ownership::Owner(owner) = claim.next().await.unwrap() {
                    break owner.fence();
                }
            };
            assert_eq!(fence > max_fence, is_raised, "{name}: {fence}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_guest_raises_no_position_beyond_the_clock() {
    within(async {
        let (elector, guest) = elector_and_guest().await;
        let listen = |node: &Node, since| {
            let listener = ListenerId {
                node: node.id(),
                slot: Slot::Channels(9),
            };
            let mut listen = Listen::new(listener, 0);
            listen.channels.push((role("shop:a"), since));
            Query::Listen(listen)
        };
        let next_position =
            async || match ask_until_served(&elector, &listen(&elector, Since::Back(0))).await {
                QueryReply::Updates(updates) => updates.begins[0].1,
                other => panic!("{other:?}"),
            };
        let first = next_position().await;
        for (node, position, next) in [
            (&guest, (1 << 60) - 1, first),
            (&guest, first + 5, first + 6),
            (&elector, 2 * first, 2 * first + 1),
        ] {
            let since = Since::Position {
                generation: 0,
                position,
            };
            assert_eq!(
                ask(node, &listen(node, since)).await,
                QueryReply::RetryLater
            );
            assert_eq!(next_position().await, next, "after {position}");
        }
        // The guest follows a channel that is ahead of the clock.
        let since = Since::Position {
            generation: 0,
            position: 2 * first,
        };
        ask_until_served(&guest, &listen(&guest, since)).await;
    })
    .await;
}

#[tokio::test]
async fn a_guest_reports_only_its_own_progress_in_roles_that_it_may_hold() {
    within(async {
        let (elector, guest) = elector_and_guest().await;
        for (node, name, is_accepted) in [
            (&guest, "shop:a", true),
            (&guest, "ledger", false),
            (&elector, "shop:a", false),
        ] {
            let report = Query::Report(Report {
                node: node.id(),
                channels: vec![(role(name), Since::Back(0), Reading::default())],
                patterns: Vec::new(),
            });
            let request = postcard::to_vec(&Request::from(report)).unwrap();
            let reply = guest.channel("rolecast:elector:1").request(request).await;
            assert_eq!(reply.is_ok(), is_accepted, "{name} of {}", node.id());
        }
    })
    .await;
}

#[tokio::test]
async fn only_a_guest_that_may_work_on_a_queue_reports_to_its_dispatcher() {
    within(async {
        let secret = MeshSecret::generate();
        let node = builder(&secret).start().await.unwrap();
        let rights = rolecast::Rights::new(["orders", "mail"], ["mail"]).unwrap();
        let credential = rolecast::Credential::issue(&secret, "shop", rights, DAY).unwrap();
        let guest = guest(&credential, &node).await;

        let report = DispatchQuery::Report(WorkerReport::default(), ReportDetails::default());
        let report = postcard::to_vec(&report).unwrap();

        for (queue, is_answered) in [("mail", true), ("orders", false)] {
            let _worker = node.worker(queue).await.unwrap();
            let channel = guest.channel(format!("rolecast:dispatcher:{queue}"));
            channel.wait_for_holders(1).await.unwrap();
            let reply = channel.request(report.clone()).await;
            assert_eq!(reply.is_ok(), is_answered, "{queue}");
        }
    })
    .await;
}
