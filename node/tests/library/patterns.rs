//! Pattern subscribers: what they get, what they never get, and how they share a node with other inboxes.

use std::time::Duration;

use futures_util::FutureExt as _;
use rolecast::{
    Inbox, InboxItem, Limits, MeshSecret, Node, NodeBuilder, NotSent, Receipt, RegisterError,
    SendError,
};
use rolecast_test_support::within;
use tokio::time::timeout;

use crate::mesh::{answer, builder, mesh, mesh_of, message, narrow_mesh, payloads};

/// Registers a pattern, and waits until `sender` knows of it.
async fn subscribe(node: &Node, pattern: &str, sender: &Node) -> Inbox {
    let inbox = node.register(pattern).await.unwrap();
    see_same(node, sender).await;
    inbox
}

/// Waits until `other` sees the present roles of `node`.
async fn see_same(node: &Node, other: &Node) {
    let roles = async |seen_by: &Node| {
        let mut members = seen_by.members().await.into_iter();
        members
            .find(|member| member.id == node.id())
            .map(|member| member.roles)
    };
    let mut events = other.watch();
    while roles(other).await != roles(node).await {
        events.next().await;
    }
}

/// The role and the text of the next message.
async fn line(inbox: &mut Inbox) -> String {
    let message = message(inbox).await;
    format!("{} {}", message.role(), message.payload().escape_ascii())
}

async fn is_pending(receipt: &Receipt) -> bool {
    let acked = timeout(Duration::from_millis(100), receipt.acked());
    acked.await.is_err()
}

#[tokio::test]
async fn a_subscriber_gets_every_matching_role_also_those_without_a_holder() {
    within(async {
        let nodes = mesh(2).await;
        let sender = &nodes[0];
        let audit = &nodes[1];
        let early = sender.channel("orders:new");
        assert!(early.multicast("nobody").await.is_err());
        let mut all = subscribe(audit, "orders:*", sender).await;
        let receipt = early.multicast("1").await.unwrap();
        assert_eq!(line(&mut all).await, "orders:new 1");
        assert_eq!(receipt.acked().await.unwrap().acknowledged, 1);

        let later = sender.channel("orders:eu:paid");
        later.multicast(vec![b'x'; 200_000]).await.unwrap();
        let large = message(&mut all).await;
        assert_eq!(
            (large.role().as_str(), large.payload().len()),
            ("orders:eu:paid", 200_000)
        );
        later.at_node(audit.id()).multicast("2").await.unwrap();
        assert_eq!(line(&mut all).await, "orders:eu:paid 2");
        assert!(sender.channel("orders").multicast("no").await.is_err());

        all.unregister().await.unwrap();
        see_same(audit, sender).await;
        assert_eq!(early.holders().await.unwrap(), []);
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_takes_no_work() {
    within(async {
        let nodes = mesh(3).await;
        let mut all = subscribe(&nodes[1], "d*", &nodes[0]).await;
        let db = nodes[0].channel("db");
        let is_unheld = |error| matches!(error, SendError::NotSent(NotSent::NoHolder { .. }));
        assert!(is_unheld(db.request("?").await.unwrap_err()));
        assert!(is_unheld(db.anycast("!").await.unwrap_err()));
        assert!(is_unheld(db.request_all("?").await.err().unwrap()));
        assert!(db.unicast(nodes[1].id(), "!").await.is_err());
        assert_eq!(db.wait_for_holders(1).await, Ok(1));
        let callable = db.wait_for_holders(1).without_subscribers();
        assert!(callable.timeout(Duration::from_millis(20)).await.is_err());

        answer(nodes[2].register("db").await.unwrap(), <[u8]>::to_vec);
        db.wait_for_holders(1).without_subscribers().await.unwrap();
        for _ in 0..4 {
            assert_eq!(db.request("?").await.unwrap().node, nodes[2].id());
        }
        let answers = db.request_all("?").await.unwrap();
        assert_eq!(answers.holders(), 1);
        assert_eq!(answers.collect().await.len(), 1);
        nodes[0].broadcast("not for patterns").await.unwrap();
        db.multicast("only this").await.unwrap();
        assert_eq!(line(&mut all).await, "db only this");
    })
    .await;
}

#[tokio::test]
async fn no_pattern_matches_the_roles_of_the_library() {
    within(async {
        let node = &mesh(1).await[0];
        let mut all = node.register("r*").await.unwrap();
        assert!(node.channel("rolecast:host").multicast("no").await.is_err());
        node.channel("resize").multicast("yes").await.unwrap();
        assert_eq!(line(&mut all).await, "resize yes");
        let refused = node.register("rolecast:*").await.unwrap_err();
        assert!(
            matches!(refused, RegisterError::InternalPattern),
            "{refused}"
        );
        let twice = node.register("r*").await.unwrap_err();
        assert!(matches!(twice, RegisterError::Held { .. }), "{twice}");
    })
    .await;
}

#[tokio::test]
async fn every_matching_inbox_gets_a_message_before_its_node_acknowledges_it() {
    within(async {
        let nodes = mesh(2).await;
        let mut exact = nodes[1].register("orders:new").await.unwrap();
        let mut wide = nodes[1].register("o*").await.unwrap();
        let mut narrow = subscribe(&nodes[1], "orders:*", &nodes[0]).await;
        for (sender, bytes) in [(0, 5), (1, 5), (0, 300_000), (1, 300_000)] {
            let orders = nodes[sender].channel("orders:new");
            let receipt = orders.multicast(vec![7; bytes]).await.unwrap();
            let one = message(&mut exact).await;
            let two = message(&mut wide).await;
            assert!(is_pending(&receipt).await);
            let three = message(&mut narrow).await;
            assert_eq!(receipt.acked().await.unwrap().acknowledged, 1);
            for got in [one, two, three] {
                assert_eq!(
                    (got.id(), got.payload().len()),
                    (receipt.id().await.unwrap(), bytes)
                );
            }
        }
    })
    .await;
}

#[tokio::test]
async fn inboxes_that_hand_a_role_on_lose_nothing_in_flight() {
    within(async {
        let nodes = narrow_mesh().await;
        for (sender, role) in [(&nodes[0], "ab:c"), (&nodes[1], "xy:z")] {
            let names = [
                role.to_owned(),
                format!("{}*", &role[..1]),
                format!("{}*", &role[..3]),
            ];
            let mut older = subscribe(&nodes[1], role, sender).await;
            let channel = sender.channel(role);
            let sending = tokio::spawn(async move {
                for number in 1..=u64::MAX {
                    let payload = [&number.to_le_bytes()[..], &[0; 500]].concat();
                    channel.multicast(payload).await.unwrap();
                }
            });
            message(&mut older).await;
            // The older inbox is dropped with a full window unread, while the newer one continues.
            for name in names.iter().cycle().skip(1).take(7) {
                let mut newer = nodes[1].register(name).await.unwrap();
                drop(older);
                let Some(InboxItem::Started(started)) = newer.next().await else {
                    panic!("{name} is told where it begins");
                };
                for number in started.first.0..started.first.0 + 1_000 {
                    let next = newer.next().await.and_then(InboxItem::into_message);
                    assert_eq!(next.expect("no gap").payload()[..8], number.to_le_bytes());
                }
                assert_eq!(newer.item_role().as_str(), role);
                older = newer;
            }
            sending.abort();
        }
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_that_does_not_read_holds_the_sender_back() {
    within(async {
        let nodes = narrow_mesh().await;
        let mut all = subscribe(&nodes[1], "log:*", &nodes[0]).await;
        let log = nodes[0].channel("log:app");
        let send = || {
            log.multicast(vec![0; 10_000])
                .timeout(Duration::from_millis(200))
        };
        let mut sent = 0;
        while send().await.is_ok() {
            sent += 1;
            assert!(sent < 100, "the window and the outbox are full by now");
        }
        assert_eq!(payloads(&mut all, sent).await.len(), sent);
        let receipt = log.multicast("unread").await.unwrap();
        drop(all);
        assert_eq!(receipt.acked().await.unwrap().acknowledged, 0);
    })
    .await;
}

#[tokio::test]
async fn a_pattern_gets_a_replay_of_each_role_with_its_headers() {
    within(async {
        let limits = Limits {
            replay_bytes: 1 << 20,
            ..Limits::default()
        };
        let keeps = |builder: NodeBuilder| builder.limits(limits.clone());
        let nodes = mesh_of(&MeshSecret::generate(), 2, keeps).await;
        let _first = nodes[0].register("news:*").await.unwrap();
        for (role, number) in [("news:a", "1"), ("news:b", "2"), ("news:a", "3")] {
            let news = nodes[0].channel(role);
            news.multicast(number).header("n", number).await.unwrap();
        }
        let mut late = nodes[1].register("n*").replay(1).await.unwrap();
        let mut got = [message(&mut late).await, message(&mut late).await];
        got.sort_by_key(|message| message.role().clone());
        assert_eq!(
            got.each_ref().map(|message| message.header("n")),
            [Some("3"), Some("2")]
        );
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_gets_the_ordered_messages_of_old_and_new_roles() {
    within(async {
        let secret = MeshSecret::generate();
        let elector = builder(&secret).elector(1, 1).start().await.unwrap();
        let audit = builder(&secret)
            .seeds(elector.addr())
            .start()
            .await
            .unwrap();
        let send = async |role: &str, text: &'static str| {
            let ledger = elector.channel(role).total_order();
            let sent = ledger.multicast(text).header("text", text).await;
            sent.unwrap().position()
        };
        send("ledger:old", "before").await;
        audit.wait_for("rolecast:elector:1", 1).await.unwrap();
        let mut all = audit.register("ledger:*").await.unwrap();
        let mut some = audit.register("l*").matching("text", "t*").await.unwrap();
        let mut replayed = audit.register("ledger:o*").replay(5).await.unwrap();
        let mut exact = audit.register("ledger:new").await.unwrap();
        let mut expected = Vec::new();
        for (role, text) in [
            ("ledger:old", "one"),
            ("ledger:new", "two"),
            ("ledger:old", "three"),
        ] {
            send("other", "never").await;
            expected.push((role, text, send(role, text).await));
        }
        for (role, text, position) in expected {
            let got = message(&mut all).await;
            assert_eq!(
                (got.role().as_str(), got.position()),
                (role, Some(position))
            );
            assert_eq!(got.header("text"), Some(text));
        }
        assert_eq!(payloads(&mut some, 2).await, ["two", "three"]);
        assert_eq!(payloads(&mut replayed, 3).await, ["before", "one", "three"]);
        assert_eq!(payloads(&mut exact, 1).await, ["two"]);
        assert!(all.next().now_or_never().is_none());
    })
    .await;
}

#[tokio::test]
async fn a_request_to_a_pattern_names_the_holder_of_a_stalled_role() {
    within(async {
        let mesh = narrow_mesh().await;
        let _stalled = mesh[1].register("shard:2").await.unwrap();
        let healthy = mesh[1].register("shard:1").await.unwrap();
        healthy.announced().await.unwrap();
        answer(healthy, |_| b"17".to_vec());
        let updates = mesh[0].channel("shard:2");
        for _ in 0..3 {
            updates.multicast(vec![0; 50_000]).await.unwrap();
        }
        let shards = mesh[0].channel("shard:*").pattern();
        let asking = shards.request_all("count").timeout(Duration::from_secs(1));
        let answers = asking.await.unwrap();
        assert_eq!(answers.holders(), 2);
        let answers = answers.collect().await;
        assert_eq!(answers.len(), 2);
        assert!(answers.iter().any(|answer| answer.result.is_err()));
    })
    .await;
}
