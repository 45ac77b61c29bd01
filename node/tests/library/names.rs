//! Thousands of names, each used briefly.

use std::time::Duration;

use futures_util::FutureExt as _;
use rolecast::{
    Channel, Gap, Inbox, InboxItem, MeshEvent, MeshSecret, Node, NotSent, SendError, SlowReceivers,
    TrySendError,
};
use rolecast_test_support::within;
use tokio::time::{sleep, timeout};

use crate::mesh::{answer, builder, mesh, mesh_of, message};

/// More than a sender keeps open, and than one receiver may know.
const NAMES: usize = 4_500;

async fn subscribe(node: &Node, pattern: &str) -> Inbox {
    let inbox = node.register(pattern).await.unwrap();
    inbox.announced().await.unwrap();
    inbox
}

fn user(node: &Node, number: usize) -> Channel {
    node.channel(format!("user:{number}"))
}

#[tokio::test]
async fn a_node_that_has_just_started_announces_its_role_to_the_mesh_that_it_joins() {
    within(async {
        let secret = MeshSecret::generate();
        let seed = builder(&secret).start().await.unwrap();
        let node = builder(&secret).seeds([seed.addr()]).start().await.unwrap();
        let _inbox = subscribe(&node, "news").await;
        assert_eq!(seed.channel("news").holders().await.unwrap(), [node.id()]);
    })
    .await;
}

#[tokio::test]
async fn order_and_receipts_outlast_the_end_of_a_flow() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = subscribe(&mesh[1], "user:*").await;
        let reading = tokio::spawn(async move {
            let mut of_first = Vec::new();
            for _ in 0..NAMES + 2 {
                let message = message(&mut inbox).await;
                of_first.extend((message.role().as_str() == "user:0").then_some(message));
            }
            (of_first, inbox)
        });
        let first = user(&mesh[0], 0);
        let before = first.multicast("before").await.unwrap();
        for number in 1..=NAMES {
            user(&mesh[0], number).multicast("mail").await.unwrap();
        }
        let after = first.try_send("after").unwrap();
        let (got, _inbox) = reading.await.unwrap();
        assert_ne!(got[0].flow(), got[1].flow());
        for (receipt, message) in [before, after].iter().zip(&got) {
            assert_eq!(receipt.role(), message.role());
            assert_eq!(receipt.id().await, Some(message.id()));
            assert_eq!(
                receipt.acked().await.unwrap().acknowledged_by,
                [mesh[1].id()]
            );
        }
        assert_ne!(got[0].id(), got[1].id());
        assert_eq!([got[0].payload(), got[1].payload()], ["before", "after"]);
    })
    .await;
}

#[tokio::test]
async fn a_holder_that_does_not_read_delays_only_the_senders_to_its_own_roles() {
    within(async {
        let mesh = mesh(2).await;
        let mut unread = subscribe(&mesh[1], "user:*").await;
        let mut orders = subscribe(&mesh[0], "orders").await;
        for number in 0..4_096 {
            user(&mesh[0], number).multicast("mail").await.unwrap();
        }
        let further = user(&mesh[0], 4_096);
        let mut waiting = further.multicast("last").into_future();
        assert!(
            timeout(Duration::from_millis(50), &mut waiting)
                .await
                .is_err()
        );
        let stuck = mesh[1].id();
        let refused = further.try_send("now").unwrap_err();
        assert!(matches!(refused, TrySendError::Full { slowest, .. } if slowest == Some(stuck)));
        let hasty = user(&mesh[0], 5_000).slow_receivers(SlowReceivers::KeepLast);
        let error = hasty.multicast("mail").await.unwrap_err();
        assert_eq!(
            error,
            SendError::NotSent(NotSent::StuckHolder { node: stuck })
        );

        let named = loop {
            let mut members = mesh[1].members().await.into_iter();
            if let Some(named) = members.find_map(|member| member.waits_for) {
                break named;
            }
            sleep(Duration::from_millis(100)).await;
        };
        assert_eq!((named.role.as_str(), named.node), ("user:4096", stuck));

        mesh[0].channel("orders").multicast("shoes").await.unwrap();
        assert_eq!(message(&mut orders).await.payload(), "shoes");
        for _ in 0..4_096 {
            message(&mut unread).await;
        }
        waiting.await.unwrap();
        assert_eq!(message(&mut unread).await.payload(), "last");
    })
    .await;
}

#[tokio::test]
async fn what_is_published_to_nobody_succeeds_and_takes_no_number() {
    within(async {
        let mesh = mesh(2).await;
        let channel = user(&mesh[0], 17);
        for payload in [vec![7], vec![7; 1 << 20]] {
            let receipt = channel.publish(payload).await.unwrap();
            assert_eq!((receipt.seq().0, receipt.id().await), (0, None));
            assert_eq!(receipt.acked().await.unwrap().acknowledged, 0);
            assert_eq!(receipt.outcomes().next().await, None);
        }
        assert!(
            channel
                .publish("at once")
                .into_future()
                .now_or_never()
                .is_some()
        );
        mesh[0]
            .channel("user:*")
            .pattern()
            .publish("to all")
            .await
            .unwrap();
        assert!(channel.multicast("needs one").await.is_err());

        let mut inbox = subscribe(&mesh[1], "user:17").await;
        assert_eq!(channel.publish("mail").await.unwrap().seq().0, 1);
        assert_eq!(message(&mut inbox).await.payload(), "mail");
    })
    .await;
}

#[tokio::test]
async fn a_node_that_has_just_started_drops_nothing_that_has_a_receiver() {
    within(async {
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 2, |builder| builder).await;
        let mut inbox = subscribe(&mesh[1], "user:*").await;
        let joining = builder(&secret).seeds([mesh[0].addr()]);
        let joining = joining.start().await.unwrap();
        assert_eq!(user(&joining, 17).publish("mail").await.unwrap().seq().0, 1);
        assert_eq!(message(&mut inbox).await.payload(), "mail");

        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let alone = builder(&secret).seeds([silent.local_addr().unwrap()]);
        let alone = alone.start().await.unwrap();
        let channel = user(&alone, 17);
        let published = channel.publish("mail").timeout(Duration::from_millis(20));
        assert!(matches!(
            published.await,
            Err(SendError::NotSent(NotSent::NotJoined(_)))
        ));
    })
    .await;
}

#[tokio::test]
async fn a_node_that_is_asked_knows_the_subscriptions_of_the_caller() {
    within(async {
        let mesh = mesh(3).await;
        let exporter = mesh[1].clone();
        let mut requests = subscribe(&exporter, "export").await;
        tokio::spawn(async move {
            loop {
                let request = message(&mut requests).await;
                let role = String::from_utf8_lossy(request.payload()).into_owned();
                exporter.channel(role).multicast("begun").await.unwrap();
                request.reply("ok").await.unwrap();
            }
        });
        for number in 0..100 {
            let role = format!("progress:{number}");
            let mut progress = mesh[2].register(&role).await.unwrap();
            mesh[2].channel("export").request(role).await.unwrap();
            assert_eq!(message(&mut progress).await.payload(), "begun");
        }
    })
    .await;
}

#[tokio::test]
async fn a_node_holds_more_roles_than_an_event_lists() {
    within(async {
        let mesh = mesh(2).await;
        let mut inboxes = Vec::new();
        for number in 0..NAMES {
            inboxes.push(mesh[1].register(format!("user:{number}")).await.unwrap());
        }
        inboxes[0].announced().await.unwrap();
        let mut events = mesh[0].watch();
        assert_eq!(mesh[0].members().await[1].roles.len(), NAMES);

        answer(subscribe(&mesh[1], "echo").await, <[u8]>::to_vec);
        assert_eq!(
            mesh[0].channel("echo").request("hi").await.unwrap().payload,
            "hi"
        );
        let event = events.next().await.unwrap();
        assert!(matches!(&event, MeshEvent::RoleTakenUp { role, .. } if role.as_str() == "echo"));
    })
    .await;
}

#[tokio::test]
async fn an_inbox_that_is_evicted_from_many_roles_is_not_told_that_it_was_declared_down() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = subscribe(&mesh[1], "user:*").await;
        let after = Duration::from_millis(50);
        for number in 0..NAMES {
            let channel = user(&mesh[0], number).slow_receivers(SlowReceivers::Evict { after });
            channel.multicast("mail").await.unwrap();
        }
        let gap = loop {
            if let InboxItem::Gap(gap) = inbox.next().await.unwrap() {
                break gap;
            }
        };
        let is_evicted = matches!(gap, Gap::Evicted { origin } if origin.node == mesh[0].id());
        assert!(is_evicted, "{gap:?}");
    })
    .await;
}
