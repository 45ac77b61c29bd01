//! A role has one owner at a time, whatever breaks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{
    ElectorInfo, ElectorState, LostReason, MeshEvent, Node, Owner, Ownership, RegisterError,
    UniqueRole,
};
use rolecast_sim::{Sim, secs};
use tokio::time::timeout;

use super::mesh;
use crate::check;

/// What each place believes to own.
type Owners = Arc<Mutex<Vec<Option<Owner>>>>;

/// A program that wants to be the master, and does nothing else.
fn claim(sim: &Sim, place: usize, node: Node, owners: &Owners) {
    let owners = Arc::clone(owners);
    sim.spawn(place, async move {
        let mut master = node
            .register_unique("db:master")
            .await
            .expect("there are electors");
        while let Some(event) = master.next().await {
            if let Ownership::Owner(owner) = event {
                owners.lock().unwrap()[place] = Some(owner);
            }
        }
    });
}

/// The places whose programs own the role at this moment, with their fences.
fn owning(owners: &Owners) -> Vec<(usize, u64)> {
    let owners = owners.lock().unwrap();
    let owners = owners.iter().enumerate();
    let owning = owners.filter_map(|(place, owner)| {
        let owner = owner.as_ref().filter(|owner| owner.is_owner())?;
        Some((place, owner.fence()))
    });
    owning.collect()
}

/// Looks at every moment whether there are two owners, or a fence that fell.
fn watch(sim: &Sim, owners: &Owners) {
    let owners = Arc::clone(owners);
    tokio::spawn({
        let sim = sim.clone();
        async move {
            let mut last = (0, 0);
            loop {
                let owning = owning(&owners);
                assert!(
                    owning.len() <= 1,
                    "two owners: {owning:?} at {:?}",
                    sim.now()
                );
                for (place, fence) in owning {
                    assert!(
                        fence > last.1 || (place, fence) == last,
                        "after {last:?} comes {:?}",
                        (place, fence)
                    );
                    last = (place, fence);
                }
                sim.sleep(Duration::from_millis(20)).await;
            }
        }
    });
}

#[test]
fn a_role_has_one_owner_whatever_breaks() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 3).await;
        let owners: Owners = Arc::new(Mutex::new((0..nodes.len()).map(|_| None).collect()));
        watch(&sim, &owners);
        for (place, node) in nodes.iter().enumerate().skip(3) {
            claim(&sim, place, node.clone(), &owners);
        }
        sim.until(secs(10), async || !owning(&owners).is_empty())
            .await;
        for _ in 0..6 {
            let place = sim.below(nodes.len());
            match sim.below(4) {
                0 => {
                    sim.crash(place);
                    owners.lock().unwrap()[place] = None;
                    sim.sleep(Duration::from_millis(sim.below(6_000) as u64))
                        .await;
                    let builder = sim.builder_at(place);
                    let builder = match place {
                        0..3 => builder.elector(place as u8 + 1, 3),
                        _ => builder,
                    };
                    nodes[place] = builder.start().await.unwrap();
                    if place >= 3 {
                        claim(&sim, place, nodes[place].clone(), &owners);
                    }
                }
                1 => {
                    sim.pause(place);
                    sim.sleep(Duration::from_millis(sim.below(8_000) as u64))
                        .await;
                    sim.resume(place);
                }
                2 => {
                    sim.isolate(place);
                    sim.sleep(Duration::from_millis(sim.below(10_000) as u64))
                        .await;
                    sim.heal();
                }
                _ => {
                    let other = (place + 1 + sim.below(nodes.len() - 1)) % nodes.len();
                    sim.cut(place, other);
                    sim.sleep(secs(sim.below(10) as u64)).await;
                    sim.heal();
                }
            }
        }
        sim.until(secs(30), async || !owning(&owners).is_empty())
            .await;
    });
}

#[test]
fn a_crashed_owner_is_replaced_within_five_seconds() {
    check(|sim| async move {
        let nodes = mesh(&sim, 2).await;
        let owners: Owners = Arc::new(Mutex::new((0..nodes.len()).map(|_| None).collect()));
        for (place, node) in nodes.iter().enumerate().skip(3) {
            claim(&sim, place, node.clone(), &owners);
        }
        sim.until(secs(10), async || !owning(&owners).is_empty())
            .await;
        let (first, fence) = owning(&owners)[0];
        sim.crash(first);
        owners.lock().unwrap()[first] = None;
        sim.until(secs(5), async || !owning(&owners).is_empty())
            .await;
        assert!(owning(&owners)[0].1 > fence);
    });
}

#[test]
fn an_owner_that_stops_is_seen_to_leave_and_is_replaced_within_a_second() {
    check(|sim| async move {
        let nodes = mesh(&sim, 2).await;
        let owners: Owners = Arc::new(Mutex::new((0..nodes.len()).map(|_| None).collect()));
        claim(&sim, 3, nodes[3].clone(), &owners);
        sim.until(secs(10), async || !owning(&owners).is_empty())
            .await;
        claim(&sim, 4, nodes[4].clone(), &owners);
        sim.sleep(secs(2)).await;
        let mut events = nodes[4].watch();
        let succession = timeout(secs(1), async {
            while !matches!(events.next().await.unwrap(), MeshEvent::Left(_)) {}
            let is_next = async || owning(&owners).iter().any(|(place, _)| *place == 4);
            sim.until(secs(5), is_next).await;
        });
        let (succession, _) = tokio::join!(succession, nodes[3].shutdown());
        succession.expect("it takes less than a lease");
    });
}

#[test]
fn an_owner_that_leads_the_electors_is_replaced_within_five_seconds() {
    check(|sim| async move {
        let nodes = mesh(&sim, 1).await;
        // The leader, wherever it is, owns the role too.
        let leader = async || {
            let electors = nodes[3].electors().await;
            let leads = |elector: &ElectorInfo| elector.state == ElectorState::Leads;
            electors
                .iter()
                .find(|elector| leads(elector))
                .map(|elector| usize::from(elector.seat) - 1)
        };
        let place = loop {
            if let Some(place) = leader().await {
                break place;
            }
            sim.sleep(Duration::from_millis(20)).await;
        };
        let owners: Owners = Arc::new(Mutex::new((0..nodes.len()).map(|_| None).collect()));
        claim(&sim, place, nodes[place].clone(), &owners);
        sim.until(secs(20), async || !owning(&owners).is_empty())
            .await;
        claim(&sim, 3, nodes[3].clone(), &owners);
        sim.sleep(secs(2)).await;
        sim.crash(place);
        owners.lock().unwrap()[place] = None;
        sim.until(secs(5), async || !owning(&owners).is_empty())
            .await;
    });
}

#[test]
fn a_node_that_was_cut_off_sends_again_within_five_seconds() {
    check(|sim| async move {
        let nodes = mesh(&sim, 1).await;
        let mut role = nodes[3].register_unique("db:master").await.unwrap();
        while !matches!(next(&mut role).await, Ownership::Owner(_)) {}
        sim.isolate(3);
        sim.sleep(secs(1 + sim.below(8) as u64)).await;
        sim.heal();
        let ledger = nodes[3].channel("ledger").total_order();
        // What is sent in the first moment may be lost with the name that the electors have forgotten.
        sim.until(secs(5), async || {
            let sent = ledger.multicast("I am back").timeout(secs(1)).await;
            sent.is_ok()
        })
        .await;
    });
}

/// What comes next, if that is soon.
async fn next(role: &mut UniqueRole) -> Ownership {
    let event = tokio::time::timeout(secs(20), role.next()).await;
    let event = event.expect("something changes within 20 s");
    event.expect("the node is up")
}

#[test]
fn without_a_majority_the_owner_of_a_role_is_unknown() {
    check(|sim| async move {
        let nodes = mesh(&sim, 2).await;
        let mut first = nodes[3].register_unique("db:master").await.unwrap();
        // The electors may take a while to find each other.
        let owner = loop {
            if let Ownership::Owner(owner) = next(&mut first).await {
                break owner;
            }
        };
        let mut second = nodes[4].register_unique("db:master").await.unwrap();
        let by = loop {
            match next(&mut second).await {
                Ownership::Taken { by, .. } => break by,
                Ownership::NoQuorum => {}
                Ownership::Owner(owner) => panic!("there are two owners: {owner:?}"),
            }
        };
        assert_eq!(by, nodes[3].id());

        sim.crash(0);
        sim.crash(1);
        let crashed = sim.now();
        assert!(matches!(next(&mut second).await, Ownership::NoQuorum));
        assert!(sim.now() - crashed <= secs(1), "{:?}", sim.now() - crashed);
        assert_eq!(owner.lost().await, LostReason::Lease);
        assert!(sim.now() - crashed <= secs(3));
        assert!(matches!(next(&mut first).await, Ownership::NoQuorum));
    });
}

#[test]
fn a_node_that_holds_a_role_does_not_keep_others_from_owning_it() {
    check(|sim| async move {
        let nodes = mesh(&sim, 0).await;
        let _held = nodes[0].register("db:master").await.unwrap();
        let refused = nodes[0].register_unique("db:master").await;
        assert!(matches!(refused, Err(RegisterError::Held { .. })));

        // It takes the role up while it waits for its turn to own it.
        let mut first = nodes[1].register_unique("db:master").await.unwrap();
        while !matches!(next(&mut first).await, Ownership::Owner(_)) {}
        let mut second = nodes[2].register_unique("db:master").await.unwrap();
        while !matches!(next(&mut second).await, Ownership::Taken { .. }) {}
        let _held = nodes[2].register("db:master").await.unwrap();
        first.release().await;
        let mut third = nodes[1].register_unique("db:master").await.unwrap();
        while !matches!(next(&mut third).await, Ownership::Owner(_)) {}
    });
}
