//! Backups that are taken amid the faults, and the restore of the last one.

use rolecast_kept::simulated::{Image, SimDisk};
use rolecast_kept::{Backup, BackupError, Query, Reply};

use super::replicas::read_back;
use super::{Asked, Timer, World};

#[derive(Default)]
pub(super) struct Backups {
    running: Option<(Backup, SimDisk)>,
    complete: Option<Image>,
}

impl World {
    /// Sends the next query of the running backup, or begins a backup.
    pub(super) fn back_up(&mut self) {
        if self.is_draining {
            return;
        }
        let seed = self.below(u64::MAX);
        let (backup, _) = self.backups.running.get_or_insert_with(|| {
            let disk = SimDisk::new(seed);
            (Backup::new(Box::new(disk.clone()), seed), disk)
        });
        let query = backup.query();
        let id = self.transmit(query);
        self.asked.insert(id, Asked::Backup);
    }

    pub(super) fn on_backup_reply(&mut self, reply: Option<Reply>) {
        let mut pause_ms = self.below(300);
        if let (Some((backup, disk)), Some(Reply::Backup(part))) =
            (&mut self.backups.running, reply)
        {
            match backup.handle_reply(&part) {
                Ok(progress) if progress.is_complete => {
                    let (_, log) = read_back(&self.cluster, disk);
                    assert!(
                        log.missing == 0 && log.last_index() == progress.commit_index,
                        "a backup is incomplete: {log:?}"
                    );
                    // An earlier backup may lack the consumers, which no worker here creates again.
                    if progress.commit_index > 50 {
                        self.backups.complete = Some(disk.lock().synced_image());
                    }
                    self.backups.running = None;
                    self.count("backups");
                    pause_ms = self.below(10_000);
                }
                Ok(_) => {}
                // The leader may lack messages for long, and may change often.
                Err(BackupError::Unreadable | BackupError::Overtaken) => {
                    self.backups.running = None;
                }
                Err(error) => panic!("a backup fails: {error}"),
            }
        }
        self.after(pause_ms, Timer::Backup);
    }

    /// Destroys all disks, and recovers the store from the last backup, if there is one. The workers keep running.
    pub(super) fn restore(&mut self) {
        let Some(mut image) = self.backups.complete.take() else {
            return;
        };
        self.count("restores");
        self.cluster.cut_all_power();
        let states = self.cluster.states.take();
        for node in &self.cluster.nodes {
            node.disk.lock().restore(std::mem::take(&mut image));
        }
        self.cluster.start_all();
        for _ in 0..60 {
            self.run_for(500);
            let query = Query::Recover { is_dry_run: false };
            let id = self.cluster.query(0, query.clone(), 0);
            let at_ms = self.cluster.now_ms;
            self.asked.insert(id, Asked::Other { query, at_ms });
            self.await_that("a reply", |world| !world.asked.contains_key(&id));
            if let Some(Reply::Recovery(_)) = self.last_reply.take() {
                self.await_that("healthy keepers", |world| world.cluster.is_healthy());
                self.cluster.states = states.map(|_| Default::default());
                return self.replicas.check_snapshot();
            }
        }
        panic!("a backup is not recovered, {}", self.cluster.describe());
    }
}
