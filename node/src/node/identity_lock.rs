//! One running node for each state directory and each key file.
//!
//! The mesh would take the later of two such nodes for a restart of the earlier one, and stop the earlier one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::state_dir::{StateDir, beside_the_runtime};
use crate::error::StartError;

/// Keeps other nodes from using a state directory and the key file of a certificate, until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct IdentityLock {
    _files: Vec<LockedFile>,
}

#[cfg(unix)]
type LockedFile = nix::fcntl::Flock<File>;
#[cfg(not(unix))]
type LockedFile = File;

impl IdentityLock {
    /// Locks both, and waits a moment for a node that is shutting down.
    pub(crate) async fn take(
        state_dir: Option<PathBuf>,
        key_file: Option<PathBuf>,
    ) -> Result<Self, StartError> {
        if state_dir.is_none() && key_file.is_none() {
            return Ok(IdentityLock::default());
        }
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let state_dir = state_dir.clone();
            let key_file = key_file.clone();
            match beside_the_runtime(move || Self::try_take(state_dir, key_file)).await {
                Err(StartError::InUse { .. }) if Instant::now() < until => sleep(RETRY_AFTER).await,
                taken => return taken,
            }
        }
    }

    fn try_take(state_dir: Option<PathBuf>, key_file: Option<PathBuf>) -> Result<Self, StartError> {
        let mut files = Vec::new();
        if let Some(path) = state_dir {
            let file = StateDir::open(path.clone())?.open_lock_file();
            files.extend(lock(file, path)?);
        }
        // Loading the certificate reports a missing key, and a pipe has only one reader anyway.
        if let Some(path) = key_file.filter(|path| path.is_file()) {
            files.extend(lock(open_key(&path), path)?);
        }
        Ok(IdentityLock { _files: files })
    }
}

/// Locks the file that stands for `path`. A file system without locks does not prevent a start.
fn lock(file: io::Result<File>, path: PathBuf) -> Result<Option<LockedFile>, StartError> {
    match file.and_then(try_lock) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(StartError::InUse { path }),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the path cannot be locked, so make sure that no other node uses it");
            Ok(None)
        }
    }
}

#[cfg(unix)]
fn try_lock(file: File) -> io::Result<LockedFile> {
    let locked = LockedFile::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock);
    locked.map_err(|(_, errno)| errno.into())
}

#[cfg(not(unix))]
fn try_lock(_: File) -> io::Result<LockedFile> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Opens the key for writing if that is allowed, because NFS locks only such files.
fn open_key(path: &Path) -> io::Result<File> {
    let writable = File::options().read(true).write(true).open(path);
    writable.or_else(|_| File::open(path))
}

/// How long a start waits for the previous node to end. A guess: twice what the command allows its node for leaving.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_AFTER: Duration = Duration::from_millis(50);

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_key_is_open_for_writing_as_locks_over_nfs_need_it() {
        let key = tempfile::NamedTempFile::new().expect("a temporary file");
        let mut file = open_key(key.path()).expect("it is there");
        assert!(file.write_all(b"a").is_ok());
    }
}
