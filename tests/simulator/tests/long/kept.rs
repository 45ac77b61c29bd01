//! Keepers on simulated disks, as users start them in their own tests.

use std::collections::BTreeSet;

use rolecast::simulation::Disk;
use rolecast::{KeptError, Node, NodeBuilder};
use rolecast_sim::secs;

use crate::check;

async fn keeper(builder: NodeBuilder, place: usize, seats: u8) -> Node {
    let builder = builder.elector(place as u8 + 1, seats).store("store");
    builder.start().await.unwrap()
}

#[test]
fn confirmed_messages_survive_a_crash_of_all_keepers() {
    check(|sim| async move {
        let mut keepers = Vec::new();
        for place in 0..3 {
            keepers.push(keeper(sim.builder(), place, 3).await);
        }
        let client = sim.start(1).await.remove(0);
        let orders = client.channel("orders").keep(secs(3_600));
        let crashes_at = 1 + sim.below(9);
        for number in 0..10 {
            if number == crashes_at {
                for (place, node) in keepers.iter_mut().enumerate() {
                    *node = keeper(sim.builder_at(place), place, 3).await;
                }
            }
            let order = orders.multicast(number.to_string()).timeout(secs(120));
            assert_eq!(order.await.unwrap().position(), number as u64 + 1);
        }
        let mut billing = client.worker("orders").kept_as("billing").await.unwrap();
        let mut positions = BTreeSet::new();
        while positions.len() < 10 {
            let job = billing.next().await.unwrap();
            let position = job.kept().unwrap().position;
            assert_eq!(*job.payload(), (position - 1).to_string());
            positions.insert(position);
            job.done("").await.unwrap();
        }
    });
}

#[test]
fn a_message_expires_by_virtual_time_while_its_keeper_is_down() {
    check(|sim| async move {
        let node = keeper(sim.builder(), 0, 1).await;
        for (role, time_to_live) in [("brief", secs(100)), ("lasting", secs(3_600))] {
            let channel = node.channel(role).keep(time_to_live);
            let job = channel.multicast("order").key("last").timeout(secs(60));
            job.await.unwrap();
        }
        sim.crash(0);
        sim.sleep(secs(200)).await;
        let node = keeper(sim.builder_at(0), 0, 1).await;
        let last = async |role| -> Result<_, KeptError> { node.kept(role).last("last").await };
        sim.until(secs(60), async || last("lasting").await.is_ok())
            .await;
        assert!(last("lasting").await.unwrap().is_some());
        assert_eq!(last("brief").await, Ok(None));
    });
}

#[test]
fn a_node_whose_disk_refuses_overwrites_starts_and_its_keeper_resumes() {
    check(|sim| async move {
        let disk = Disk::default();
        let node = keeper(sim.builder().disk(disk.clone()), 0, 1).await;
        let orders = node.channel("orders").keep(secs(3_600));
        let order = orders.multicast("order").key("last").timeout(secs(60));
        order.await.unwrap();
        sim.crash(0);

        let store = disk.store("store".as_ref(), 0);
        store.lock().is_copy_on_write = true;
        store.lock().capacity = 0;
        let node = keeper(sim.builder_at(0).disk(disk), 0, 1).await;
        sim.sleep(secs(30)).await;
        let trouble = node.own_keeper().unwrap().trouble.unwrap();
        assert!(trouble.contains("cannot write its store"), "{trouble}");

        store.lock().capacity = u64::MAX;
        sim.until(secs(10), async || node.own_keeper().unwrap().is_leader)
            .await;
        let last = node.kept("orders").last("last").await.unwrap();
        assert_eq!(last.unwrap().payload, "order");
    });
}
