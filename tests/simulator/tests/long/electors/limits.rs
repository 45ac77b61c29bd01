//! The electors' limits refuse at once, and only what is beyond them.
//!
//! The elector's own node fills the tables with queries, which is far quicker than thousands of nodes.

use std::time::Duration;

use rolecast::{InboxItem, Node, RegisterError};
use rolecast_quorum::{LeaseLength, Listen, ListenerId, Query, QueryReply, Request, Since, Slot};
use rolecast_sim::{Check, Sim, secs};

const AT_ONCE: Duration = Duration::from_millis(500);

/// An elector that grants locks, and another node.
async fn start(sim: &Sim) -> (Node, Node) {
    let elector = sim.builder().elector(1, 1).start().await.unwrap();
    let other = sim.start(1).await.remove(0);
    sim.meet([&elector, &other]).await;
    drop(elector.lock("first").await.unwrap());
    (elector, other)
}

async fn ask(elector: &Node, query: Query) -> QueryReply {
    let query = postcard::to_vec(&Request::from(query)).unwrap();
    let channel = elector.channel("rolecast:elector:1");
    postcard::from_bytes(&channel.request(query).await.unwrap().payload).unwrap()
}

#[test]
fn a_claim_of_one_process_too_many_is_refused() {
    Check::new().seeds(0..1).run(|sim| async move {
        let (elector, other) = start(&sim).await;
        let register = Query::Register {
            node: elector.id(),
            max_fence: 0,
            lease: LeaseLength::DEFAULT,
        };
        while let QueryReply::Registered(_) = ask(&elector, register.clone()).await {}

        let began = sim.now();
        let refusal = other.lock("account").await.unwrap_err();
        assert!(
            matches!(refusal, RegisterError::TooManyClaimants),
            "{refusal}"
        );
        let mut master = other.register_unique("master").await.unwrap();
        assert!(master.next().await.is_none());
        assert!(matches!(
            master.refusal(),
            Some(RegisterError::TooManyClaimants)
        ));
        assert!(sim.now() < began + AT_ONCE);

        sim.sleep(secs(5)).await;
        drop(other.lock("account").await.unwrap());
    });
}

#[test]
fn one_role_too_many_is_refused_and_the_others_get_their_messages() {
    Check::new().seeds(0..1).run(|sim| async move {
        let (elector, other) = start(&sim).await;
        let mut ledger = other.register("ledger").await.unwrap();
        let node = elector.id();
        let mut listen = Listen::new(
            ListenerId {
                node,
                slot: Slot::Channels(200),
            },
            0,
        );
        listen.channels = vec![("a".parse().unwrap(), Since::Back(0))];
        let QueryReply::Updates(updates) = ask(&elector, Query::Listen(listen.clone())).await
        else {
            panic!("there is room");
        };
        let (name, position) = updates.begins[0].clone();
        let generation = updates.generation;
        listen.channels = vec![
            (
                name,
                Since::Position {
                    generation,
                    position
                }
            );
            262_144
        ];

        let beyond_the_limit = async {
            sim.sleep(Duration::from_millis(10)).await;
            let began = sim.now();
            let refusal = other.register("late").await.unwrap_err();
            assert!(matches!(refusal, RegisterError::TooManyInMesh), "{refusal}");
            for _ in 0..2 {
                elector
                    .channel("ledger")
                    .total_order()
                    .multicast("add 5")
                    .await
                    .unwrap();
                assert!(matches!(ledger.next().await, Some(InboxItem::Message(_))));
            }
            assert!(sim.now() < began + AT_ONCE);
        };
        tokio::join!(biased; ask(&elector, Query::Listen(listen)), beyond_the_limit);
        drop(other.register("late").await.unwrap());
    });
}
