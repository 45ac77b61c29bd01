//! Keepers whose machines an operator doubles and resizes.

use rolecast::internal::NodeExt as _;
use rolecast::{KeptError, Node, NodeBuilder, ResizeError};
use rolecast_sim::{Sim, secs};
use tokio::time::timeout;

use crate::check;

async fn keeper(builder: NodeBuilder, seat: u8, seats: u8, machine: usize) -> Node {
    let builder = builder
        .elector(seat, seats)
        .state_dir(format!("state-{machine}"));
    let builder = builder.store(format!("store-{machine}"));
    builder.start().await.unwrap()
}

async fn send(node: &Node, text: &'static str) -> Result<u64, KeptError> {
    let orders = node.channel("orders").keep(secs(3_600));
    Ok(orders.multicast(text).timeout(secs(60)).await?.position())
}

async fn stored(node: &Node) -> Vec<String> {
    let mut messages = node.kept("orders").read(0);
    let mut all = Vec::new();
    while let Some(message) = messages.next().await.unwrap() {
        all.push(String::from_utf8(message.payload.into()).unwrap());
    }
    all
}

async fn await_seats(sim: &Sim, node: &Node, seats: u8) {
    sim.until(secs(60), async || {
        let mut keepers = node.keepers().await;
        keepers.retain(|keeper| keeper.trouble.is_none() && keeper.seats == seats);
        keepers.len() == usize::from(seats)
    })
    .await;
}

async fn three_keepers_with_a_message(sim: &Sim) -> Vec<Node> {
    let mut nodes = Vec::new();
    for seat in 1..=3 {
        nodes.push(keeper(sim.builder(), seat, 3, usize::from(seat) - 1).await);
    }
    await_seats(sim, &nodes[0], 3).await;
    assert_eq!(send(&nodes[0], "one").await, Ok(1));
    nodes
}

#[test]
fn two_stores_with_messages_stay_apart_when_they_meet() {
    check(|sim| async move {
        let sides = [(0, "west"), (2, "east")];
        let sides = sides.map(|(place, text)| (place, text, sim.builder(), sim.builder()));
        sim.partition([0, 1], [2, 3]);
        let mut clients = Vec::new();
        for (place, text, first, second) in sides {
            let node = keeper(first, 1, 1, place).await;
            let client = second.seeds([node.addr()]).start().await.unwrap();
            assert_eq!(send(&client, text).await, Ok(1));
            clients.push((node, client, text));
        }
        sim.heal();
        sim.until(secs(120), async || {
            let keepers = clients[0].1.keepers().await;
            keepers.iter().any(|keeper| !keeper.others.is_empty())
        })
        .await;
        sim.sleep(secs(15)).await;
        for (_, client, text) in &clients {
            assert_eq!(send(client, "later").await, Ok(2));
            assert_eq!(stored(client).await, [text, "later"]);
        }
        let newcomer = sim.start(1).await.remove(0);
        assert!(newcomer.plan_store_recovery().await.is_err());
        let refusal = send(&newcomer, "lost").await.unwrap_err();
        assert!(refusal.to_string().contains("two stores"), "{refusal}");

        clients[1].0.shutdown().await;
        assert_eq!(send(&newcomer, "chosen").await, Ok(3));
        assert_eq!(stored(&newcomer).await, ["west", "later", "chosen"]);
    });
}

#[test]
fn an_interrupted_resize_is_repeated_and_outlasts_the_former_flags() {
    check(|sim| async move {
        let mut nodes = vec![keeper(sim.builder(), 1, 1, 0).await];
        assert_eq!(send(&nodes[0], "one").await, Ok(1));
        for seat in 2..=3 {
            nodes.push(keeper(sim.builder(), seat, 3, usize::from(seat) - 1).await);
        }
        let patience = std::time::Duration::from_millis(sim.below(1_500) as u64);
        tokio::select! {
            _ = nodes[2].resize_electors(3).into_future() => {}
            () = sim.sleep(patience) => {}
        }
        if sim.below(2) == 0 {
            nodes[0] = keeper(sim.builder_at(0), 1, 1, 0).await;
        }
        sim.until(secs(120), async || {
            nodes[1].resize_electors(3).await.is_ok()
        })
        .await;
        assert_eq!(send(&nodes[2], "two").await, Ok(2));

        for (place, seats) in [1, 3, 3].into_iter().enumerate() {
            nodes[place] = keeper(sim.builder_at(place), place as u8 + 1, seats, place).await;
        }
        await_seats(&sim, &nodes[0], 3).await;
        sim.crash(0);
        assert_eq!(send(&nodes[1], "three").await, Ok(3));
    });
}

#[test]
fn a_flag_that_was_corrected_between_two_resizes_asks_for_nothing() {
    check(|sim| async move {
        let mut nodes = vec![keeper(sim.builder(), 1, 1, 0).await];
        assert_eq!(send(&nodes[0], "one").await, Ok(1));
        for seat in 2..=3 {
            nodes.push(keeper(sim.builder(), seat, 3, seat.into()).await);
        }
        sim.meet(&nodes).await;
        nodes[0].resize_electors(3).await.unwrap();
        nodes[0].resize_electors(1).await.unwrap();
        for node in nodes.iter().rev() {
            node.shutdown().await;
        }
        // The second start finds the flag that the first has recorded.
        for position in 2..=3 {
            let node = keeper(sim.builder_at(0), 1, 3, 0).await;
            assert!(timeout(secs(30), node.lock("x")).await.unwrap().is_ok());
            assert_eq!(send(&node, "more").await, Ok(position));
            node.shutdown().await;
        }
    });
}

#[test]
fn retired_machines_that_boot_first_give_their_seats_back() {
    for has_power_cut in [false, true] {
        check(|sim| async move {
            let mut nodes = three_keepers_with_a_message(&sim).await;
            let boot = async |place, seat| keeper(sim.builder_at(place), seat, 3, place).await;
            for (seat, place) in [(2, 3), (3, 4)] {
                sim.crash(place - 2);
                nodes.push(keeper(sim.builder(), seat, 3, place).await);
                sim.sleep(secs(30)).await;
                await_seats(&sim, &nodes[0], 3).await;
            }
            if has_power_cut {
                [0, 3, 4].into_iter().for_each(|place| sim.crash(place));
                for (place, seat) in [(0, 1), (1, 2), (2, 3)] {
                    nodes[place] = boot(place, seat).await;
                }
                sim.sleep(secs(5)).await;
                nodes[3] = boot(3, 2).await;
            } else {
                nodes[4].shutdown().await;
                nodes[2] = boot(2, 3).await;
                sim.sleep(secs(8)).await;
            }
            nodes[4] = boot(4, 3).await;
            let in_use = [0, 3, 4].map(|place| nodes[place].id());
            sim.until(secs(60), async || {
                let electors = nodes[0].electors().await.into_iter();
                let voting = electors.filter(|elector| elector.reason.is_none());
                voting.map(|elector| elector.node).eq(in_use)
            })
            .await;
            assert!(timeout(secs(30), nodes[0].lock("x")).await.unwrap().is_ok());
            assert_eq!(send(&nodes[0], "two").await, Ok(2));
        });
    }
}

#[test]
fn the_setting_of_the_first_machine_is_stale_after_a_resize() {
    check(|sim| async move {
        let first = keeper(sim.builder(), 1, 1, 1).await;
        await_seats(&sim, &first, 1).await;
        let second = keeper(sim.builder(), 2, 3, 2).await;
        let third = keeper(sim.builder(), 3, 3, 3).await;
        sim.meet([&first, &second, &third]).await;
        assert_eq!(third.stale_elector_setting(1, first.id()).await, None);
        first.resize_electors(3).await.unwrap();
        sim.sleep(secs(1)).await;
        assert_eq!(third.stale_elector_setting(1, first.id()).await, Some(1));
        assert_eq!(third.stale_elector_setting(2, second.id()).await, None);
    });
}

#[test]
fn seats_whose_machines_have_just_died_are_removed() {
    check(|sim| async move {
        let mut nodes = Vec::new();
        for seat in 1..=5 {
            nodes.push(keeper(sim.builder(), seat, 5, seat.into()).await);
        }
        await_seats(&sim, &nodes[0], 5).await;
        assert_eq!(send(&nodes[0], "one").await, Ok(1));
        sim.crash(3);
        sim.crash(4);
        assert_eq!(nodes[0].resize_electors(3).await.unwrap().seats, 3);
        sim.crash(0);
        assert_eq!(send(&nodes[1], "two").await, Ok(2));
    });
}

#[test]
fn seats_that_the_command_has_removed_return_by_restarts() {
    check(|sim| async move {
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            nodes.push(keeper(sim.builder(), seat, 3, seat.into()).await);
        }
        await_seats(&sim, &nodes[0], 3).await;
        assert_eq!(send(&nodes[0], "one").await, Ok(1));
        nodes[0].resize_electors(1).await.unwrap();
        nodes[2] = keeper(sim.builder_at(2), 3, 3, 3).await;
        for seats in [1, 3] {
            nodes[0].shutdown().await;
            nodes[0] = keeper(sim.builder_at(0), 1, seats, 1).await;
            await_seats(&sim, &nodes[0], seats).await;
        }
        sim.until(secs(60), async || {
            let electors = nodes[1].electors().await;
            electors.iter().all(|elector| elector.group == [1, 2, 3])
        })
        .await;
        assert_eq!(stored(&nodes[2]).await, ["one"]);
    });
}

#[test]
fn a_resize_that_cannot_last_is_refused() {
    check(|sim| async move {
        let node = sim.builder().elector(1, 1).start().await.unwrap();
        let refusal = async || match node.resize_electors(3).await {
            Err(error @ ResizeError::Refused { .. }) => error.to_string(),
            other => panic!("{other:?}"),
        };
        assert!(refusal().await.contains("no node runs in seat 2"));
        let mut others = Vec::new();
        for seat in 2..=3 {
            others.push(sim.builder().elector(seat, 3).start().await.unwrap());
        }
        assert!(refusal().await.contains("--state-dir"));
        assert_eq!(node.electors().await[0].group, [1]);
    });
}

#[test]
fn a_former_majority_that_returns_after_a_recovery_hands_its_seats_over() {
    check(|sim| async move {
        let mut nodes = three_keepers_with_a_message(&sim).await;
        for (seat, place) in [(2, 3), (3, 4)] {
            sim.crash(place - 2);
            nodes.push(keeper(sim.builder(), seat, 3, place).await);
        }
        sim.sleep(secs(30)).await;
        nodes[0].recover_electors().await.unwrap();
        nodes[0].recover_store().await.unwrap();
        await_seats(&sim, &nodes[0], 3).await;

        // Behind a firewall, the former machines form a later group of electors, which prevails.
        sim.partition([1, 2], [0, 3, 4]);
        let seeds = [1, 2].map(|place| nodes[place].addr());
        for (place, seat) in [(1, 2), (2, 3)] {
            nodes[place] = keeper(sim.builder_at(place).seeds(seeds), seat, 3, place).await;
        }
        drop(timeout(secs(60), nodes[1].lock("x")).await.unwrap());
        sim.heal();
        sim.meet(&nodes).await;
        sim.sleep(secs(60)).await;
        sim.crash(1);
        sim.crash(2);
        assert!(timeout(secs(30), nodes[0].lock("x")).await.unwrap().is_ok());
        assert_eq!(stored(&nodes[0]).await, ["one"]);
    });
}
