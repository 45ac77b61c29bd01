//! Electors in the hands of an operator.

use std::time::Duration;

use rolecast::{
    ElectorState, InboxItem, Node, NodeBuilder, Owner, Ownership, RecoverError, RegisterError,
    UniqueRole,
};

use rolecast_sim::{Sim, secs};
use rolecast_simulator::{Level, Scenario};

use crate::check;

async fn elector(builder: NodeBuilder, seat: u8, seats: u8, directory: &str) -> Node {
    let builder = builder.elector(seat, seats).state_dir(directory);
    builder.start().await.unwrap()
}

/// Three electors with the directories "1" to "3", which all vote, and so many other nodes.
async fn mesh(sim: &Sim, others: usize) -> Vec<Node> {
    let mut nodes = Vec::new();
    for seat in 1..=3 {
        nodes.push(elector(sim.builder(), seat, 3, &seat.to_string()).await);
    }
    nodes.extend(sim.start(others).await);
    sim.until(secs(20), async || nodes[..3].iter().all(votes))
        .await;
    nodes
}

fn votes(node: &Node) -> bool {
    let own = node.own_elector().unwrap();
    own.is_ready && own.state != ElectorState::Waits
}

fn reason(node: &Node) -> String {
    node.own_elector().unwrap().reason.unwrap_or_default()
}

async fn owned(role: &mut UniqueRole) -> Owner {
    loop {
        if let Ownership::Owner(owner) = role.next().await.unwrap() {
            return owner;
        }
    }
}

#[test]
fn runs_with_mistakes_of_an_operator_keep_every_promise() {
    for seed in 0..rolecast_test_support::effort(2, 8) {
        let scenario = Scenario {
            level: Level::Electors,
            ..Scenario::draw(seed, Some(5))
        };
        let violation = rolecast_simulator::run(&scenario).violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}");
    }
}

#[test]
fn three_electors_shrink_to_one_while_the_owner_keeps_its_role() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 1).await;
        let mut role = nodes[3].register_unique("db").lease(secs(5)).await.unwrap();
        let owner = owned(&mut role).await;
        nodes[0].shutdown().await;
        nodes[0] = elector(sim.builder_at(0), 1, 1, "1").await;
        sim.until(secs(20), async || votes(&nodes[0])).await;
        assert_eq!(nodes[3].electors().await[0].group, [1, 2, 3]);
        if sim.below(2) == 0 {
            nodes[1].shutdown().await;
        }
        tokio::join!(nodes[1].shutdown(), nodes[2].shutdown());
        sim.sleep(secs(10)).await;
        assert_eq!(nodes[3].electors().await[0].group, [1]);
        assert!(owner.is_owner());
    });
}

#[test]
fn a_lost_majority_waits_for_its_operator_and_then_grows_back() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 1).await;
        let mut role = nodes[3].register_unique("db").await.unwrap();
        let fence = owned(&mut role).await.fence();
        assert_eq!(
            nodes[3].recover_electors().await,
            Err(RecoverError::NotNeeded)
        );
        sim.crash(2);
        nodes[1] = elector(sim.builder_at(1), 2, 3, "empty").await;
        sim.sleep(secs(20)).await;
        for node in &nodes[..2] {
            assert!(!node.own_elector().unwrap().is_ready);
            assert!(
                reason(node).contains("electors recover"),
                "{}",
                reason(node)
            );
        }
        assert_eq!(nodes[3].recover_electors().await, Ok(vec![1, 2]));
        assert!(owned(&mut role).await.fence() > fence);
        nodes[2] = elector(sim.builder_at(2), 3, 3, "3").await;
        sim.until(secs(20), async || nodes[..3].iter().all(votes))
            .await;
    });
}

#[test]
fn fences_rise_when_the_electors_are_rebuilt_after_a_recovery() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 0).await;
        sim.crash(2);
        nodes[1] = elector(sim.builder_at(1), 2, 3, "empty").await;
        sim.until(secs(60), async || nodes[0].recover_electors().await.is_ok())
            .await;
        let mut role = nodes[0].register_unique("db").await.unwrap();
        let fence = owned(&mut role).await.fence();
        sim.crash(0);
        sim.crash(1);
        for (place, seat) in (1..=3).enumerate() {
            let directory = format!("rebuilt-{seat}");
            nodes[place] = elector(sim.builder_at(place), seat, 3, &directory).await;
        }
        let mut role = nodes[0].register_unique("db").await.unwrap();
        assert!(owned(&mut role).await.fence() > fence);
    });
}

#[test]
fn replacements_behind_a_partition_give_a_role_no_second_owner() {
    check(|sim| async move {
        // Each machine has its own disk, whether or not the test names a directory.
        let describe = |builder: NodeBuilder, seat| match sim.seed() % 2 {
            0 => builder.elector(seat, 3),
            _ => builder.elector(seat, 3).state_dir("/var/lib/rolecast"),
        };
        let mut electors = Vec::new();
        for seat in 1..=3 {
            electors.push(describe(sim.builder(), seat).start().await.unwrap());
        }
        let nodes = sim.start(4).await;
        let mut first = nodes[0].register_unique("db").await.unwrap();
        let owner = owned(&mut first).await;
        let mut second = nodes[1].register_unique("db").await.unwrap();
        sim.until(secs(20), async || electors.iter().all(votes))
            .await;
        let _apart = sim.partition([1, 2, 3], [0, 4, 5, 6]);
        sim.sleep(secs(15)).await;
        for (place, seat) in [(5, 2), (6, 3)] {
            electors.push(describe(sim.builder_at(place), seat).start().await.unwrap());
        }
        let granted = tokio::time::timeout(secs(40), owned(&mut second)).await;
        assert!(granted.is_err(), "the first owns too: {}", owner.is_owner());
    });
}

#[test]
fn a_survivor_and_a_restarted_elector_are_a_majority() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 0).await;
        sim.crash(2);
        nodes[1] = elector(sim.builder_at(1), 2, 3, "2").await;
        sim.sleep(secs(3)).await;
        sim.until(secs(30), async || nodes[..2].iter().all(votes))
            .await;
    });
}

#[test]
fn of_two_groups_that_meet_the_larger_one_stays() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 2).await;
        let mut first = nodes[3].register_unique("db").await.unwrap();
        let first = (owned(&mut first).await, first);
        let _apart = sim.partition([0, 4], [1, 2, 3]);
        nodes[0] = elector(sim.builder_at(0), 1, 1, "empty").await;
        let mut second = nodes[4].register_unique("db").await.unwrap();
        let second = (owned(&mut second).await, second);
        assert!(first.0.is_owner(), "this is what the manual warns of");
        sim.heal();
        sim.meet(&nodes).await;
        sim.until(secs(2), async || !second.0.is_owner()).await;
        let are_one = async || {
            nodes[4]
                .electors()
                .await
                .iter()
                .all(|e| e.group == [1, 2, 3])
        };
        sim.until(secs(10), are_one).await;
    });
}

#[test]
fn of_two_equal_groups_that_meet_the_later_one_takes_all_seats() {
    check(|sim| async move {
        let seats = if sim.seed() % 3 == 0 { 1 } else { 3 };
        let nodes = sim.start(2 * usize::from(seats) + 2).await;
        let side = |side: usize| (0..nodes.len()).filter(move |place| place % 2 == side);
        let _apart = sim.partition(side(0), side(1));
        sim.sleep(secs(15)).await;
        let mut electors = Vec::new();
        let mut owners = Vec::new();
        for client in [0, 1] {
            for (seat, place) in (1..).zip(side(client).skip(1)) {
                let directory = place.to_string();
                electors.push(elector(sim.builder_at(place), seat, seats, &directory).await);
            }
            sim.until(secs(30), async || electors.iter().all(votes))
                .await;
            let mut role = nodes[client].register_unique("db").await.unwrap();
            owners.push((owned(&mut role).await, role));
        }
        assert!(owners.iter().all(|(owner, _)| owner.is_owner()));
        sim.heal();
        let (earlier, later) = electors.split_at(usize::from(seats));
        sim.until(secs(40), async || !earlier.iter().any(votes))
            .await;
        sim.until(secs(3), async || !owners[0].0.is_owner()).await;
        sim.until(secs(10), async || later.iter().all(votes)).await;
        assert_eq!(nodes[0].owners().await.unwrap().len(), 1);
    });
}

#[test]
fn fences_go_on_above_those_of_a_group_that_gave_way() {
    check(|sim| async move {
        let nodes = mesh(&sim, 1).await;
        let _apart = sim.partition([2, 3], [0, 1]);
        sim.sleep(secs(5)).await;
        assert_eq!(nodes[3].recover_electors().await, Ok(vec![3]));
        let mut role = nodes[3].register_unique("db").await.unwrap();
        let fence = owned(&mut role).await.fence();
        sim.crash(3);
        sim.heal();
        sim.meet(&nodes[..3]).await;
        let are_one = async || {
            nodes[2]
                .electors()
                .await
                .iter()
                .all(|e| e.group == [1, 2, 3])
        };
        sim.until(secs(10), are_one).await;
        sim.sleep(secs(1)).await;
        let mut role = nodes[0].register_unique("db").await.unwrap();
        assert!(owned(&mut role).await.fence() > fence);
    });
}

#[test]
fn a_waiting_elector_is_ready_only_while_no_group_exists() {
    check(|sim| async move {
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            let node = elector(sim.builder(), seat, 3, &seat.to_string()).await;
            sim.until(secs(10), async || node.own_elector().unwrap().is_ready)
                .await;
            nodes.push(node);
        }
        sim.until(secs(10), async || nodes.iter().all(votes)).await;
        // In the end, only restarted electors are left to serve these.
        let ledger = nodes[0].channel("ledger").total_order();
        for _ in 0..3 {
            ledger.multicast(vec![0; 1 << 10]).await.unwrap();
        }
        for (place, seat) in [(1, 2), (2, 3), (0, 1)] {
            nodes[place].shutdown().await;
            nodes[place] = elector(sim.builder_at(place), seat, 3, &seat.to_string()).await;
            while !nodes[place].own_elector().unwrap().is_ready {
                sim.sleep(Duration::from_millis(1)).await;
            }
        }
        let mut inbox = nodes[0].register("ledger").replay(3).await.unwrap();
        for _ in 0..3 {
            let item = tokio::time::timeout(secs(5), inbox.next()).await;
            assert!(matches!(item, Ok(Some(InboxItem::Message(_)))), "{item:?}");
        }
    });
}

#[test]
fn a_holder_that_registers_without_a_majority_misses_nothing() {
    check(|sim| async move {
        let nodes = mesh(&sim, 2).await;
        let ledger = nodes[3].channel("ledger").total_order();
        ledger.multicast("before").await.unwrap();
        sim.sleep(secs(3)).await;
        let _apart = sim.isolate(4);
        let mut inbox = nodes[4].register("ledger").await.unwrap();
        let first = ledger.multicast("meanwhile").await.unwrap();
        sim.sleep(secs(2)).await;
        sim.heal();
        let message = inbox
            .next()
            .await
            .and_then(InboxItem::into_message)
            .unwrap();
        assert_eq!(message.position(), Some(first.position()));
    });
}

#[test]
fn a_long_lease_outlasts_a_power_cut_and_keeps_out_electors_that_would_forget_it() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 2).await;
        let too_long = nodes[3].register_unique("db").lease(secs(61)).await;
        assert!(matches!(too_long, Err(RegisterError::LeaseOutOfRange)));
        let mut role = nodes[3]
            .register_unique("db")
            .lease(secs(20))
            .await
            .unwrap();
        let owner = owned(&mut role).await;
        let mut next = nodes[4].register_unique("db").await.unwrap();
        while !matches!(next.next().await.unwrap(), Ownership::Taken { .. }) {}
        nodes[0] = sim.builder_at(0).elector(1, 1).start().await.unwrap();
        sim.until(secs(10), async || {
            reason(&nodes[0]).contains("has no state directory")
        })
        .await;
        let listed = &nodes[4].owners().await.unwrap()[0];
        assert_eq!(
            (listed.node, listed.fence, listed.waiting),
            (nodes[3].id(), owner.fence(), 1)
        );

        let _apart = sim.isolate(3);
        for (place, seat) in [(0, 1), (1, 2), (2, 3)] {
            nodes[place] = elector(sim.builder_at(place), seat, 3, &seat.to_string()).await;
        }
        let next = owned(&mut next).await;
        assert!(!owner.is_owner() && next.fence() > owner.fence());
    });
}

#[test]
fn an_owner_of_many_roles_loses_none() {
    let roles = rolecast_test_support::effort(200, 2_000);
    rolecast_sim::Check::new()
        .seeds(0..1)
        .run(move |sim| async move {
            let nodes = mesh(&sim, 1).await;
            let mut claims = Vec::new();
            for number in 0..roles {
                claims.push(
                    nodes[3]
                        .register_unique(format!("r{number}"))
                        .await
                        .unwrap(),
                );
            }
            let mut owners = Vec::new();
            for claim in &mut claims {
                owners.push(owned(claim).await);
            }
            sim.sleep(secs(5)).await;
            assert!(owners.iter().all(Owner::is_owner));
            assert_eq!(nodes[0].owners().await.unwrap().len(), roles);
        });
}
