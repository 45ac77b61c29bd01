//! Damage to a majority stops a store and never empties it. An operator then recovers it, also to restore a backup or to resize a store of format 2.

use rolecast_kept::simulated::Image;
use rolecast_kept::{Message, Properties, Query, Recovery, Reply, Trouble};

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer};

const BYTES_MAX: u64 = 1 << 20;
pub(crate) const PAYLOADS: [&str; 3] = ["apples", "boots", "candles"];

pub(crate) fn filled(seats: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::founded(seats, BYTES_MAX, seed);
    fill(&mut cluster);
    cluster
}

fn fill(cluster: &mut Cluster) {
    cluster.subscribe(&consumer("a", "b"));
    for payload in PAYLOADS {
        cluster.store("a", payload.as_bytes());
    }
    cluster.run_for(1_000);
}

impl Cluster {
    pub(crate) fn images(&self) -> Vec<Image> {
        Vec::from_iter(self.nodes.iter().map(|node| node.disk.lock().image()))
    }

    /// No keeper serves, and the directories that hold something stay as they are.
    #[track_caller]
    fn assert_is_stopped(&mut self) {
        self.run_for(1_000);
        let before = self.images();
        assert!(!self.run_until(30_000, |cluster| cluster.leader().is_some()));
        assert!(before == self.images(), "a directory has changed");
        let is_waiting = |cluster: &Option<Trouble>| {
            matches!(cluster, Some(Trouble::NeedsRecovery | Trouble::Resized(_)))
        };
        assert!(
            self.troubles().iter().all(is_waiting),
            "{}",
            self.describe()
        );
    }

    #[track_caller]
    pub(crate) fn recover(&mut self) -> Recovery {
        self.assert_is_stopped();
        let dry_run = Query::Recover { is_dry_run: true };
        let node = match self.ask_node(0, dry_run.clone()) {
            Some(Reply::Elsewhere(seat)) => usize::from(seat - 1),
            _ => 0,
        };
        let plan = self.ask_node(node, dry_run);
        assert!(matches!(plan, Some(Reply::Recovery(_))), "{plan:?}");
        self.assert_is_stopped();
        self.states = None;
        let reply = self.ask_node(node, Query::Recover { is_dry_run: false });
        let Some(Reply::Recovery(recovery)) = reply else {
            panic!("not recovered: {reply:?}");
        };
        self.await_health();
        // The recovery itself survives a power cut.
        self.cut_all_power();
        self.start_all();
        self.await_health();
        recovery
    }
}

#[test]
fn the_last_intact_copy_is_recovered() {
    for survivor in 0..3 {
        let mut cluster = filled(3, survivor as u64);
        cluster.all().for_each(|node| cluster.kill(node));
        cluster.replace_disk((survivor + 1) % 3, Image::new());
        cluster.damage((survivor + 2) % 3, "boots");
        cluster.start(survivor);
        let recovery = cluster.recover();
        assert_eq!(
            (usize::from(recovery.seat), recovery.messages),
            (survivor + 1, 3)
        );
        assert!(recovery.lost_since_ms.is_some());
        assert_eq!(cluster.payloads("a"), PAYLOADS);
        assert_eq!(cluster.finish(&consumer("a", "b"), 3).len(), 3);
    }
}

#[test]
fn damaged_copies_give_what_is_intact_in_them() {
    for seats in [1, 3] {
        let mut cluster = filled(seats, 1);
        cluster.cut_all_power();
        cluster.all().for_each(|node| cluster.damage(node, "boots"));
        assert!(cluster.recover().has_gaps);
        assert_eq!(cluster.payloads("a"), ["apples", "candles"]);
    }
}

#[test]
fn a_message_that_a_recovery_has_discarded_can_be_sent_again_with_its_id() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.subscribe(&consumer("a", "b"));
    let orders = PAYLOADS.map(|id| Message::new(&Properties { id, ..PLAIN }, id.as_bytes()));
    cluster.store_all("a", &orders);
    cluster.churn();
    cluster.cut_all_power();
    // Cleaning may have left older copies.
    let mut image = cluster.nodes[0].disk.lock().image();
    for file in image.values_mut() {
        for at in 0..file.len() {
            if file[at..].starts_with(b"boots") {
                file[at] ^= 1;
            }
        }
    }
    cluster.replace_disk(0, image);
    // The first recovery starts the store, and the second gives up what it still misses.
    for _ in 0..2 {
        cluster.run_for(30_000);
        cluster.states = None;
        cluster.ask_node(0, Query::Recover { is_dry_run: false });
    }
    assert_eq!(cluster.payloads("a"), ["apples", "candles"]);
    cluster.try_store("a", &orders);
    assert_eq!(cluster.payloads("a"), ["apples", "candles", "boots"]);
}

#[test]
fn a_backup_is_restored_and_no_position_is_used_twice() {
    let mut cluster = filled(3, 1);
    let backup = cluster.nodes[0].disk.lock().image();
    let lost = cluster.store("a", b"after the backup");
    cluster.cut_all_power();
    for (node, image) in [Image::new(), backup, Image::new()].into_iter().enumerate() {
        cluster.replace_disk(node, image);
    }
    cluster.recover();
    assert_eq!(cluster.payloads("a"), PAYLOADS);
    assert!(cluster.store("a", b"after the recovery") > lost);
}

#[test]
fn a_directory_that_is_damaged_before_the_bootstrap_is_recovered() {
    let mut cluster = Cluster::new(3, BYTES_MAX, 1);
    cluster.start(1);
    let mut image = cluster.nodes[1].disk.lock().image();
    image.remove("store");
    cluster.replace_disk(1, image);
    cluster.start_all();
    assert_eq!(cluster.recover().messages, 0);
    cluster.store("a", b"first");
}

#[test]
fn the_directory_of_another_store_is_neither_used_nor_changed() {
    let mut cluster = filled(3, 1);
    let other = filled(3, 2);
    cluster.states = None;
    cluster.replace_disk(2, other.images().remove(2));
    cluster.run_for(1_000);
    let before = cluster.images().remove(2);
    cluster.run_for(30_000);
    cluster.store("a", b"next");
    assert_eq!(cluster.troubles(), [None, None, Some(Trouble::Foreign)]);
    for node in [cluster.await_leader(), 2] {
        let reply = cluster.ask_node(node, Query::Recover { is_dry_run: false });
        assert_eq!(reply, Some(Reply::Unavailable(Trouble::Foreign)));
    }
    assert!(before == cluster.images().remove(2));
}
