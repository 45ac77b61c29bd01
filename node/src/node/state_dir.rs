//! What a node remembers from one incarnation to the next: its key and its epoch, and the directory in which other parts have their files.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use rolecast_membership::Epoch;
use rolecast_transport::NodeKey;

use crate::error::StartError;
use crate::runtime::clock::wall_clock_ms;
use crate::runtime::entropy;

/// A directory of small files, each written atomically.
#[derive(Clone, Debug)]
pub(crate) struct StateDir {
    path: PathBuf,
    /// The epoch that was written last. The lock is held during a write, which serialises the writes.
    written: Arc<Mutex<Epoch>>,
}

impl StateDir {
    /// Uses this directory, and makes it if need be.
    pub(crate) fn open(path: PathBuf) -> Result<Self, StartError> {
        match fs::create_dir_all(&path) {
            Ok(()) => Ok(StateDir::at(path)),
            Err(error) => Err(unusable(&path, "cannot be made a directory", error)),
        }
    }

    /// Opens the directory for reading only. Fails if a start could not write there.
    pub(crate) fn inspect(path: PathBuf) -> Result<Self, StartError> {
        match check_directory(&path) {
            Ok(()) => Ok(StateDir::at(path)),
            Err(error) => Err(unusable(&path, "cannot be written", error)),
        }
    }

    /// Uses a directory that exists.
    pub(crate) fn at(path: PathBuf) -> Self {
        StateDir {
            path,
            written: Arc::default(),
        }
    }

    /// Opens the file that a running node locks. It is private, because any user who can open it can lock it.
    pub(crate) fn open_lock_file(&self) -> io::Result<File> {
        create_private(&self.file(LOCK_FILE))
    }

    /// The node's key, made on the first call.
    pub(crate) fn key(&self) -> Result<NodeKey, StartError> {
        if let Some(key) = self.stored_key()? {
            return Ok(key);
        }
        let key = NodeKey::generate();
        self.write(KEY_FILE, &key.to_pkcs8_pem())
            .map_err(|error| unusable(&self.file(KEY_FILE), "cannot be written", error))?;
        Ok(key)
    }

    pub(crate) fn stored_key(&self) -> Result<Option<NodeKey>, StartError> {
        let path = self.file(KEY_FILE);
        let key = read(&path)?.map(|pem| NodeKey::from_pem(&pem));
        key.transpose().map_err(|error| StartError::State {
            path,
            problem: format!("holds no node key: {error}; remove it to become another node"),
            source: None,
        })
    }

    /// The epoch of the last incarnation; 0 if there was none.
    pub(crate) fn stored_epoch(&self) -> Result<u64, StartError> {
        let path = self.file(EPOCH_FILE);
        let epoch = read(&path)?.map_or(Ok(0), |text| text.trim().parse());
        epoch.map_err(|_| StartError::State {
            path,
            problem: "holds no number; remove it if no other process of this node runs".into(),
            source: None,
        })
    }

    /// The epoch of the starting incarnation, which exceeds all earlier ones and is stored before it is used.
    pub(crate) fn next_epoch(&self) -> Result<Epoch, StartError> {
        let path = self.file(EPOCH_FILE);
        let former = self.stored_epoch()?;
        let now = wall_clock_ms();
        let epoch = Epoch(if former < now {
            now
        } else {
            // The step is random: copies of this directory would otherwise reach the same epoch, and not notice that they are two.
            former.saturating_add(1 + entropy::random_u64() % EPOCH_STEP_MS_MAX)
        });
        self.store_epoch(epoch)
            .map_err(|error| unusable(&path, "cannot be written", error))?;
        Ok(epoch)
    }

    /// Stores the epoch of the current incarnation, unless a later one was stored meanwhile.
    pub(crate) fn store_epoch(&self, epoch: Epoch) -> io::Result<()> {
        let mut written = self.written.lock().expect("writing the epoch never panics");
        if epoch > *written {
            let text = format!("{epoch}\n");
            match self.write(EPOCH_FILE, &text) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    self.overwrite(EPOCH_FILE, &text).map_err(|_| error)?;
                }
                outcome => outcome?,
            }
            *written = epoch;
        }
        Ok(())
    }

    /// Replaces a short text by one of the same length in place, which needs no free space. Disks write a sector whole or not at all.
    fn overwrite(&self, name: &str, text: &str) -> io::Result<()> {
        let mut file = File::options().write(true).open(self.path.join(name))?;
        if file.metadata()?.len() != text.len() as u64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        file.write_all(text.as_bytes())?;
        file.sync_data()
    }

    /// The path of one of its files.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Replaces a file as a whole: after a crash it holds either the former or the new text.
    pub(crate) fn write(&self, name: &str, text: &str) -> io::Result<()> {
        match self.replace(name, text) {
            Err(error)
                if error.kind() == io::ErrorKind::StorageFull
                    && fs::remove_file(self.file(RESERVE_FILE)).is_ok() =>
            {
                self.replace(name, text)
            }
            outcome => outcome,
        }
    }

    /// Sets room aside for [`write`](Self::write). A keeper can drain a full disk only if its elector can write.
    pub(crate) fn reserve(&self) {
        let path = self.file(RESERVE_FILE);
        let is_whole = fs::metadata(&path).is_ok_and(|file| file.len() >= RESERVE_BYTES as u64);
        let create = || create_private(&path)?.write_all(&[0; RESERVE_BYTES]);
        if !is_whole && create().is_err() {
            // The disk may be full already.
            let _ = fs::remove_file(&path);
        }
    }

    fn replace(&self, name: &str, text: &str) -> io::Result<()> {
        let draft = self.path.join(format!("{name}.new"));
        let mut file = create_private(&draft)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&draft, self.path.join(name))?;
        sync_directory(&self.path)
    }
}

/// Runs file I/O on a blocking thread, because the program may have other tasks on the current one.
pub(crate) async fn beside_the_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let span = tracing::Span::current();
    let done = tokio::task::spawn_blocking(move || span.in_scope(work)).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The epoch of a node without a state directory.
pub(crate) fn fresh_epoch() -> Epoch {
    Epoch(wall_clock_ms().max(1))
}

/// Checks that this process may write into a directory, or may make it. Nothing is changed.
///
/// # Errors
/// A file is in the way, or permissions or a read-only mount forbid it.
pub fn check_directory(path: &Path) -> io::Result<()> {
    for folder in std::path::absolute(path)?.ancestors() {
        match fs::metadata(folder) {
            Ok(found) if found.is_dir() => {
                #[cfg(unix)]
                {
                    use nix::unistd::{AccessFlags, access};
                    access(folder, AccessFlags::W_OK | AccessFlags::X_OK)?;
                }
                break;
            }
            Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !folder.is_symlink() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The text of a file; `None` if there is no such file.
///
/// Bytes that are no text are damage like any other, and each file has its own rule for that.
pub(crate) fn read(path: &Path) -> Result<Option<String>, StartError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unusable(path, "cannot be read", error)),
    }
}

fn unusable(path: &Path, problem: &str, source: io::Error) -> StartError {
    StartError::State {
        path: path.to_owned(),
        problem: format!("{problem}: {source}"),
        source: Some(source),
    }
}

/// A file that only this user can read.
#[cfg(unix)]
fn create_private(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut options = fs::OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
}

#[cfg(not(unix))]
fn create_private(path: &Path) -> io::Result<File> {
    File::create(path)
}

/// A renamed file survives a crash only once its directory is written.
#[cfg(unix)]
fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(not(unix))]
fn sync_directory(_: &Path) -> io::Result<()> {
    Ok(())
}

/// If the clock is behind the stored epoch, the next epoch is at most this much above it.
const EPOCH_STEP_MS_MAX: u64 = 1_000;
const KEY_FILE: &str = "node.key";
const LOCK_FILE: &str = "node.lock";
const EPOCH_FILE: &str = "epoch";
const RESERVE_FILE: &str = "reserve";
const RESERVE_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn epochs_rise_with_each_incarnation_and_are_read_back() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let state = StateDir::open(dir.path().join("a/b")).expect("makes it");
        let first = state.next_epoch().expect("writes it");
        let far = Epoch(u64::MAX / 2);
        state.store_epoch(far).expect("writes it");
        state.store_epoch(first).expect("leaves the later one");
        let second = state.next_epoch().expect("writes it");
        assert!(first < far && far < second, "{first} {second}");
    }

    #[test]
    fn damaged_state_is_named() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let state = StateDir::open(dir.path().to_owned()).expect("is there");
        fs::write(dir.path().join(EPOCH_FILE), b"soon\xff").expect("writes it");
        let error = state.next_epoch().expect_err("is no number").to_string();
        assert!(error.contains("epoch holds no number"), "{error}");
        fs::create_dir(dir.path().join(KEY_FILE)).expect("makes it");
        let error = state.key().expect_err("is a directory").to_string();
        assert!(error.contains("node.key cannot be read"), "{error}");
        let error = StateDir::open(dir.path().join(EPOCH_FILE)).expect_err("is a file");
        assert!(
            error.to_string().contains("cannot be made a directory"),
            "{error}"
        );
    }
}
