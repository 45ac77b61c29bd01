//! One process for each key: the mesh would take the later of two for the next incarnation of the earlier one, and stop the earlier one.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use tokio::time::sleep;

use crate::terminal::failure::Failure;

/// A key that no other command on this machine uses, for as long as this is kept.
#[derive(Debug)]
pub(crate) struct OwnKey {
    _locked: Flock<File>,
}

impl OwnKey {
    /// Takes the key in this file; a process that is just ending may have it a moment longer.
    ///
    /// What cannot be opened or locked is not this check's concern.
    pub(crate) async fn take(path: &Path) -> Result<Option<Self>, Failure> {
        let until = Instant::now() + PATIENCE;
        loop {
            let Ok(file) = open(path) else {
                return Ok(None);
            };
            match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(locked) => return Ok(Some(OwnKey { _locked: locked })),
                Err((_, Errno::EWOULDBLOCK)) if Instant::now() < until => sleep(AGAIN_AFTER).await,
                Err((_, Errno::EWOULDBLOCK)) => return Err(in_use(path)),
                Err(_) => return Ok(None),
            }
        }
    }
}

/// Opens a file to lock it; over NFS, that takes one that may be written.
fn open(path: &Path) -> io::Result<File> {
    let writable = File::options().read(true).write(true).open(path);
    // The file may belong to another user, or be a directory.
    writable.or_else(|_| File::open(path))
}

fn in_use(path: &Path) -> Failure {
    Failure::usage(format!(
        "another process uses the key in {}: stop it, or give this one its own state directory or key",
        path.display()
    ))
}

/// So long a node takes to end, at most, which is to be started again.
const PATIENCE: Duration = Duration::from_secs(4);
const AGAIN_AFTER: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_key_is_open_for_writing_as_locks_over_nfs_need_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = dir.path().join("node.key");
        std::fs::write(&key, "a key").expect("it can be written");
        let mut file = open(&key).expect("it is there");
        assert!(file.write_all(b"a").is_ok());
        assert!(open(dir.path()).is_ok());
    }

    #[tokio::test]
    async fn a_key_is_used_by_one_at_a_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = dir.path().join("node.key");
        std::fs::write(&key, "a key").expect("it can be written");
        let first = OwnKey::take(&key).await.expect("it is free");
        assert!(first.is_some());
        let refused = OwnKey::take(&key).await.expect_err("it is in use");
        assert!(
            refused
                .to_string()
                .contains("give this one its own state directory or key")
        );
        drop(first);
        assert!(
            OwnKey::take(dir.path())
                .await
                .is_ok_and(|own| own.is_some())
        );
        let nothing = OwnKey::take(&dir.path().join("none")).await;
        assert!(nothing.is_ok_and(|own| own.is_none()));
    }
}
