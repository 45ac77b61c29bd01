//! Backups of a store that keeps running.

use std::fmt;
use std::future::IntoFuture;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{Backup, BackupError, BackupProgress, Query, Reply};
use rolecast_membership::Revocation;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::KeptError;
use super::client::{self, Attempts};
use super::directory::Directory;
use crate::Node;
use crate::error::NotSent;
use crate::node::layer::{BoxFuture, Core, RevocationFiles};
use crate::runtime::clock::deadline_in;

/// How long one part may take, a change of leaders included.
const PART_WITHIN: Duration = Duration::from_secs(60);
/// The pause while the leader repairs a message.
const STALLED_PAUSE: Duration = Duration::from_millis(500);

impl Node {
    /// Writes a consistent copy of the store into a directory, which has to be missing or empty.
    ///
    /// The store keeps running, and this node need not be a keeper: it fetches the data from the leader.
    /// The copy has every message that was confirmed before the call, unless that was removed before the copy was complete.
    /// It also lists the [revoked credentials](Self::revoke).
    /// To restore it, make it the directory of one keeper, leave the others empty, and call [`recover_store`](Self::recover_store).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let backups = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// # let node = builder.elector(1, 1).store(directory.path()).start().await?;
    /// node.channel("orders").keep(Duration::from_secs(3600)).multicast("17 shoes").await?;
    ///
    /// let backup = node.backup_store(backups.path().join("monday")).await?;
    /// assert_eq!(backup.messages, 1);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn backup_store(&self, directory: impl Into<PathBuf>) -> BackupStore {
        BackupStore {
            core: self.core(),
            directory: directory.into(),
            on_progress: Box::new(|_, _| {}),
        }
    }
}

/// A backup to be written, to be awaited; see [`Node::backup_store`].
///
/// Dropped before it resolved, or after an error, the directory may hold an incomplete copy, which has the file `backup.incomplete`.
#[must_use = "nothing happens before this is awaited"]
pub struct BackupStore {
    core: Core,
    directory: PathBuf,
    on_progress: Box<dyn FnMut(u64, u64) + Send>,
}

/// A backup that is complete and synced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreBackup {
    /// The messages in it.
    pub messages: u64,
    /// The size of its files.
    pub bytes: u64,
    /// How many entries of the log it includes; compare [`KeeperInfo::commit_index`](crate::KeeperInfo::commit_index).
    pub commit_index: u64,
}

/// What the writing thread has done, and what it needs next.
type Step = Result<(BackupProgress, Query), BackupError>;

impl BackupStore {
    /// Calls a function after each part, with the bytes of messages that are copied and the bytes of all.
    pub fn on_progress(mut self, report: impl FnMut(u64, u64) + Send + 'static) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    async fn run(mut self) -> Result<StoreBackup, KeptError> {
        client::check_operator(&self.core, "back the store up")?;
        // A leader answers a read only after a majority has confirmed its leadership. So this finds a leader that has all confirmed messages.
        let after = None;
        client::read(&self.core, &Query::Roles { only: None, after }).await?;
        let revocations = self.core.revocations().await.map_err(NotSent::from)?;
        let (parts, arriving) = mpsc::channel();
        let (report, mut steps) = unbounded_channel();
        let directory = self.directory.clone();
        let seed =
            self.core.unique_number() ^ rolecast_kept::sender_id(self.core.id(), self.core.epoch());
        let write = move || {
            if let Err(error) = write(&directory, seed, &revocations, &arriving, &report) {
                // The caller may have gone.
                let _ = report.send(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name("rolecast-backup".to_owned());
        thread.spawn(write).map_err(|error| self.failure(&error))?;
        loop {
            let step = steps
                .recv()
                .await
                .expect("the backup thread sends a last step or an error before it ends");
            let (progress, query) = step.map_err(|error| self.failure(&error))?;
            (self.on_progress)(progress.copied_bytes, progress.bytes);
            if progress.is_complete {
                // The thread unlocks the directory as it ends.
                steps.recv().await;
                return Ok(StoreBackup {
                    messages: progress.messages,
                    bytes: progress.file_bytes,
                    commit_index: progress.commit_index,
                });
            }
            if progress.is_stalled {
                self.core.pause(STALLED_PAUSE).await;
            }
            // A thread that has ended has reported why.
            let _ = parts.send(self.fetch(&query).await?);
        }
    }

    async fn fetch(&mut self, query: &Query) -> Result<Bytes, KeptError> {
        let mut attempts = Attempts::new();
        attempts.wait = PART_WITHIN / 6;
        attempts.awaits_transfer = true;
        match attempts
            .until(&self.core, query, deadline_in(PART_WITHIN))
            .await
        {
            Ok(Reply::Backup(part)) => Ok(part),
            Ok(_) => Err(KeptError::unexpected()),
            Err(KeptError::Unknown { reason }) => Err(KeptError::Unavailable { reason }),
            Err(error) => Err(error),
        }
    }

    fn failure(&self, error: &dyn fmt::Display) -> KeptError {
        let reason = format!("no backup in {}: {error}", self.directory.display());
        KeptError::Backup { reason }
    }
}

impl IntoFuture for BackupStore {
    type Output = Result<StoreBackup, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for BackupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupStore")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

/// Writes the parts as they arrive, until the backup is complete or its caller has gone.
fn write(
    path: &Path,
    seed: u64,
    revocations: &[Revocation],
    parts: &mpsc::Receiver<Bytes>,
    report: &UnboundedSender<Step>,
) -> Result<(), BackupError> {
    let is_taken = || io::Error::other("it has to be a new or an empty directory");
    let _lock = Directory::lock(path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::AlreadyExists => is_taken(),
        _ => error,
    })?;
    for entry in std::fs::read_dir(path)? {
        // A fresh file system has this.
        if entry?.file_name() != "lost+found" {
            return Err(is_taken().into());
        }
    }
    let mut backup = Backup::new(Box::new(Directory::open(path.to_owned())?), seed);
    let mut progress = BackupProgress::default();
    let mut unwritten = Some(revocations).filter(|entries| !entries.is_empty());
    while report.send(Ok((progress, backup.query()))).is_ok()
        && !progress.is_complete
        && let Ok(part) = parts.recv()
    {
        // The directory stays empty until the leader answers, and any part may be the last.
        if let Some(entries) = unwritten.take() {
            RevocationFiles::new(vec![path.to_owned()]).write(1, entries)?;
        }
        progress = backup.handle_reply(&part)?;
    }
    Ok(())
}
