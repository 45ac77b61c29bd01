//! Slow disks make the store slow, and a failing disk stops its keeper only while it fails.

use std::time::Duration;

use rolecast::simulation::Disk;
use rolecast::{KeeperInfo, Node};
use rolecast_kept::simulated::SimDisk;
use rolecast_sim::{Sim, secs};

use crate::check;

struct Store {
    sim: Sim,
    _keepers: Vec<Node>,
    disks: Vec<SimDisk>,
    client: Node,
}

impl Store {
    async fn start(sim: &Sim, seats: u8) -> Self {
        let mut keepers = Vec::new();
        let mut disks = Vec::new();
        for seat in 1..=seats {
            let disk = Disk::default();
            disks.push(disk.store("store".as_ref(), seat.into()));
            let builder = sim.builder().disk(disk).elector(seat, seats);
            keepers.push(builder.store("store").start().await.unwrap());
        }
        let store = Store {
            sim: sim.clone(),
            _keepers: keepers,
            disks,
            client: sim.start(1).await.remove(0),
        };
        store.send(secs(60)).await;
        sim.sleep(secs(15)).await;
        store
    }

    fn set_sync_time(&self, places: impl IntoIterator<Item = usize>, time: Duration) {
        for place in places {
            self.disks[place].lock().sync_time = time;
        }
    }

    async fn send(&self, timeout: Duration) {
        let orders = self.client.channel("orders").keep(secs(3_600));
        if let Err(error) = orders.multicast("order").timeout(timeout).await {
            panic!("{error}: {:#?}", self.client.keepers().await);
        }
    }

    async fn leader(&self) -> KeeperInfo {
        let find = async || {
            let keepers = self.client.keepers().await;
            keepers.into_iter().find(|keeper| keeper.is_leader)
        };
        self.sim
            .until(secs(60), async || find().await.is_some())
            .await;
        find().await.expect("the leader stays")
    }

    /// Sends and processes ten messages, each within a few syncs.
    async fn works_slowly(&self, sync: Duration, is_in_order: bool) {
        // The first slow syncs may cause an election.
        for _ in 0..2 {
            self.send(30 * sync).await;
        }
        let leader = self.leader().await;
        let worker = self
            .client
            .worker("orders")
            .kept_as("billing")
            .timeout(20 * sync);
        let worker = if is_in_order {
            worker.in_order()
        } else {
            worker
        };
        let mut jobs = worker.await.unwrap();
        let send = async {
            let began = self.sim.now();
            for _ in 0..10 {
                // A further file costs the leader two more syncs, and then each follower.
                self.send(12 * sync).await;
            }
            assert!(self.sim.now() < began + 50 * sync);
        };
        let work = async {
            for _ in 0..13 {
                let job = tokio::time::timeout(20 * sync, jobs.next()).await;
                let job = job.expect("a message is delivered").unwrap();
                job.done("").await.unwrap();
            }
        };
        tokio::join!(biased; send, work);
        // So may a turn with far more syncs than any recent one.
        assert!(self.leader().await.leader_changes <= leader.leader_changes + 1);
    }
}

#[test]
fn a_store_whose_disks_are_all_slow_works_and_says_so_until_they_recover() {
    for (seats, sync, is_in_order) in [(1, secs(2), true), (3, secs(2), true), (3, secs(5), false)]
    {
        check(|sim| async move {
            let store = Store::start(&sim, seats).await;
            store.set_sync_time(0..seats.into(), sync);
            store.works_slowly(sync, is_in_order).await;
            // During a turn that is longer than all recent ones, a keeper cannot tell that its disk will answer.
            sim.until(10 * sync, async || {
                let is_slow = |keeper: &KeeperInfo| {
                    keeper.trouble.is_none() && keeper.recent_sync.as_secs() == sync.as_secs()
                };
                store.client.keepers().await.iter().all(is_slow)
            })
            .await;
            store.set_sync_time(0..seats.into(), Duration::ZERO);
            sim.until(secs(30), async || {
                let keepers = store.client.keepers().await;
                keepers
                    .iter()
                    .all(|keeper| keeper.recent_sync.as_millis() == 0)
            })
            .await;
            if seats > 1 {
                sim.sleep(secs(1)).await;
                sim.crash(usize::from(store.leader().await.seat) - 1);
                store.send(secs(8)).await;
            }
        });
    }
}

#[test]
fn a_quick_keeper_waits_for_the_slow_one_that_its_majority_needs() {
    check(|sim| async move {
        let store = Store::start(&sim, 3).await;
        store.set_sync_time([0, 1], secs(2));
        if sim.below(2) == 0 {
            sim.crash(1);
        }
        store.works_slowly(secs(2), false).await;
    });
}

#[test]
fn one_slow_disk_does_not_slow_the_store_down() {
    check(|sim| async move {
        let store = Store::start(&sim, 3).await;
        let slow = store.leader().await.seat;
        store.set_sync_time([usize::from(slow) - 1], secs(4));
        for _ in 0..2 {
            store.send(secs(20)).await;
        }
        for _ in 0..20 {
            store.send(secs(1)).await;
            sim.sleep(secs(1)).await;
        }
        let leader = store.leader().await;
        assert!(leader.seat != slow && leader.leader_changes > 0);
    });
}

#[test]
fn a_hanging_disk_is_named_to_senders_and_operators() {
    check(|sim| async move {
        let store = Store::start(&sim, 1).await;
        store.disks[0].lock().is_stalled = true;
        sim.sleep(secs(5)).await;
        let orders = store.client.channel("orders").keep(secs(3_600));
        let error = orders.multicast("order").await.unwrap_err();
        assert!(
            error.to_string().contains("its disk does not answer"),
            "{error}"
        );
        assert!(store.client.keepers().await[0].disk_wait >= Some(secs(5)));
        store.disks[0].lock().is_stalled = false;
        store.send(secs(5)).await;
    });
}

#[test]
fn keepers_return_by_themselves_when_their_disks_work_again() {
    for seats in [1, 3] {
        check(|sim| async move {
            let store = Store::start(&sim, seats).await;
            for disk in &store.disks {
                disk.lock().fails_after = Some(sim.below(6) as u32);
            }
            let orders = store.client.channel("orders").keep(secs(3_600));
            let mut confirmed = Vec::new();
            while let Ok(receipt) = orders.multicast("order").timeout(secs(25)).await {
                confirmed.push(receipt.position());
            }
            for disk in &store.disks {
                disk.lock().fails_after = None;
            }
            store.send(secs(30)).await;
            let mut stored = store.client.kept("orders").read(0);
            while let Some(message) = stored.next().await.unwrap() {
                confirmed.retain(|position| *position != message.position);
            }
            assert!(confirmed.is_empty(), "{confirmed:?} are lost");
        });
    }
}
