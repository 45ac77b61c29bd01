//! A backup of a running store is the store as it was after one entry.

use rand::RngExt as _;
use rolecast_kept::simulated::{Image, SimDisk};
use rolecast_kept::{
    Backup, BackupError, BackupProgress, Config, ConsumerId, ConsumerSettings, Keeper, Message,
    Properties, Query, Reply, Start,
};

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer, replace_query, role};
use crate::sweep;

const BYTES_MAX: u64 = 4 << 20;

impl Cluster {
    /// Replaces the disk of a single keeper with a backup, and recovers the store.
    pub(crate) fn restore(&mut self, backup: &SimDisk) {
        let image = backup.lock().image();
        self.replace_disk(0, image);
        self.run_for(5_000);
        self.recover();
    }

    pub(crate) fn allow_one_attempt(&mut self, id: &ConsumerId) {
        let settings = ConsumerSettings {
            attempts: Some(1),
            ..ConsumerSettings::default()
        };
        let reply = self.ask(Query::Subscribe(id.clone(), settings, Start::Position(0)));
        assert_eq!(reply, Reply::Count(1));
    }

    /// Takes a backup, and does something before each of its queries.
    pub(crate) fn back_up(
        &mut self,
        disk: &SimDisk,
        mut meanwhile: impl FnMut(&mut Cluster),
    ) -> Result<BackupProgress, BackupError> {
        let mut backup = Backup::new(Box::new(disk.clone()), self.rng.random());
        loop {
            meanwhile(self);
            let Reply::Backup(part) = self.ask(backup.query()) else {
                continue;
            };
            let progress = backup.handle_reply(&part)?;
            if progress.is_complete {
                return Ok(progress);
            }
        }
    }

    fn open_copy(&self, image: Image) -> Keeper {
        let copy = SimDisk::new(0);
        copy.lock().restore(image);
        let config = Config {
            seats: 1,
            ..self.config(0)
        };
        Keeper::open(self.now(0), config, Box::new(copy)).unwrap()
    }
}

fn filled(seats: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::founded(seats, BYTES_MAX, seed);
    cluster.subscribe(&consumer("a", "b"));
    for round in 0..30 {
        cluster.store_all("a", &vec![Message::new(&PLAIN, &[round; 10_000]); 5]);
    }
    cluster
}

#[test]
fn a_backup_of_a_busy_store_is_consistent_and_is_restored() {
    sweep(8, |seed| {
        let seats = if seed % 2 == 0 { 3 } else { 1 };
        let mut cluster = filled(seats, seed);
        let disk = SimDisk::new(seed);
        let mut step = 0;
        let progress = cluster.back_up(&disk, |cluster| {
            step += 1;
            cluster.finish(&consumer("a", "b"), 3);
            cluster.store("a", b"later");
            let value = Message::new(&Properties { key: "k", ..PLAIN }, &[step; 100]);
            cluster.ask(replace_query(cluster.now_ms, "config", &[value]));
            match (step, seed % 4) {
                (3, 1) => cluster.restart_all(),
                (3, 2) => cluster.churn(),
                _ => {}
            }
        });
        let progress = progress.unwrap();
        disk.lock().cut_power_keeping(0.0);
        let image = disk.lock().image();
        let (index, state) = cluster.open_copy(image.clone()).fingerprint();
        assert_eq!(index, progress.commit_index);
        assert_eq!(cluster.states.as_ref().unwrap().get(&index), Some(&state));

        cluster.cut_all_power();
        for node in 1..seats {
            cluster.replace_disk(node, Image::new());
        }
        cluster.replace_disk(0, image);
        // The keeper allocates its reserve.
        cluster.run_for(5_000);
        let recovery = cluster.recover();
        assert_eq!(
            (recovery.messages, recovery.unreadable),
            (progress.messages, 0)
        );
        assert_eq!(cluster.payloads("a").len() as u64, progress.messages - 1);
        assert_eq!(cluster.payloads("config").len(), 1);
    });
}

#[test]
fn a_recovery_keeps_the_newer_of_a_backup_and_a_keeper() {
    for is_backup_newer in [true, false] {
        let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
        let disk = SimDisk::new(1);
        cluster.store("a", b"first");
        if is_backup_newer {
            cluster.kill(2);
            cluster.store("a", b"second");
        }
        cluster.back_up(&disk, |_| {}).unwrap();
        if !is_backup_newer {
            cluster.store("a", b"second");
            cluster.run_for(1_000);
        }
        cluster.cut_all_power();
        cluster.replace_disk(0, disk.lock().image());
        cluster.replace_disk(1, Image::new());
        cluster.start(2);
        cluster.run_for(5_000);
        cluster.recover();
        assert_eq!(cluster.payloads("a"), ["first", "second"]);
    }
}

#[test]
fn a_backup_that_has_failed_passes_for_no_store() {
    let mut cluster = filled(1, 1);
    let disk = SimDisk::new(1);
    disk.lock().capacity = 1 << 20;
    let error = cluster.back_up(&disk, |_| {}).unwrap_err();
    assert!(matches!(error, BackupError::Io(_)), "{error}");
    assert!(cluster.open_copy(disk.lock().image()).damage().is_some());
}

#[test]
fn a_backup_fails_if_the_leader_lacks_a_message() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store("a", &b"boots".repeat(10_000));
    cluster.churn();
    cluster.damage(0, "bootsboots");
    assert!(matches!(
        cluster.ask(Query::Read(role("a"), 0)),
        Reply::Unavailable(_)
    ));
    let error = cluster.back_up(&SimDisk::new(1), |_| {}).unwrap_err();
    assert!(matches!(error, BackupError::Unreadable), "{error}");
}

#[test]
fn a_consumer_that_a_restore_has_forgotten_repeats_nothing_however_late_it_returns() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let billing = consumer("a", "billing");
    cluster.store("a", b"charged");
    let backup = SimDisk::new(1);
    cluster.back_up(&backup, |_| {}).unwrap();
    cluster.restore(&backup);
    cluster.run_for(600_000);
    cluster.store("a", b"new");
    cluster.allow_one_attempt(&billing);
    assert_ne!(cluster.take(&billing, 1)[0].attempt.position, 1);
    cluster.run_for(1_000);
    assert_eq!(cluster.consumer_of("a").dead, 1);
}

#[test]
fn a_restore_repeats_no_delayed_job_although_the_clock_was_once_ahead() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let billing = consumer("a", "billing");
    cluster.allow_one_attempt(&billing);
    for lead_ms in [86_400_000, 0] {
        cluster.set_wall_clocks(lead_ms);
        cluster.run_for(4_000);
    }
    let delayed = Properties {
        delay_ms: 60_000,
        ..PLAIN
    };
    cluster.store_all("a", &[Message::new(&delayed, b"payout")]);
    let backup = SimDisk::new(1);
    cluster.back_up(&backup, |_| {}).unwrap();
    cluster.run_for(60_000);
    cluster.finish(&billing, 1);
    cluster.restore(&backup);
    cluster.run_for(60_000);
    cluster.store("a", b"new");
    assert_ne!(cluster.take(&billing, 1)[0].attempt.position, 1);
}
