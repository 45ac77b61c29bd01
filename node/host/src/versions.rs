//! The copies from which the versions of a program run.
//!
//! | below `versions/` | holds |
//! | --- | --- |
//! | `N/FILE` | the deployed file of version N |
//! | `N.data/` | its data, if that was copied |
//! | `STAMP/FILE` | a build of the configured file that has run |
//!
//! The configured file runs in its place, since it may look for other files beside itself.
//! Its copy runs only if a version is brought back after the file has been rebuilt.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{
    MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};
use serde::{Deserialize, Serialize};

use crate::background::detach;
use crate::guardian::service::find_user;
use crate::store::{Store, create_public, sync_entry};

const VERSIONS: &str = "versions";
/// A configured file that is larger is not copied.
const ORIGINAL_BYTES_MAX: u64 = 1 << 30;

/// Which build of the configured file a version runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Original {
    /// The stamp of the build that was started last.
    pub(crate) ran: String,
    /// The stamp that the file had when a later version was deployed. From then on, the version is pinned to its build.
    pub(crate) superseded_at: Option<String>,
}

/// Identifies one build of a file; empty if there is no such file.
pub(crate) fn stamp(file: &Path) -> String {
    fs::metadata(file)
        .map(|metadata| stamp_of(&metadata))
        .unwrap_or_default()
}

fn stamp_of(metadata: &Metadata) -> String {
    format!(
        "{}-{}-{}.{}",
        metadata.ino(),
        metadata.len(),
        metadata.mtime(),
        metadata.mtime_nsec()
    )
}

/// The user of a program, if the daemon must make it the owner of the copies.
fn owner(user: Option<&str>) -> Option<User> {
    find_user(user?)
        .ok()
        .filter(|user| geteuid().is_root() && !user.uid.is_root())
}

impl Store {
    fn version_path(&self, name: &str, file: &Path) -> PathBuf {
        let directory = self.0.join(VERSIONS).join(name);
        directory.join(file.file_name().unwrap_or("program".as_ref()))
    }

    /// Copies the file of a version, so that it does not change under the program; returns the copy.
    pub(crate) fn add_version(
        &self,
        number: u32,
        file: &Path,
        user: Option<&str>,
    ) -> io::Result<PathBuf> {
        if !fs::metadata(file)?.is_file() {
            return Err(io::Error::other(
                "it is not a file; for a directory with data, use --data",
            ));
        }
        let path = self.version_path(&number.to_string(), file);
        copy(File::open(file)?, &path, user)?;
        Ok(path)
    }

    /// Where the copy of one build of the configured file is, if there is one.
    pub(crate) fn original_path(&self, stamp: &str, file: &Path) -> PathBuf {
        self.version_path(stamp, file)
    }

    /// Copies the current build of the configured file in the background, unless that has been done; returns its stamp.
    pub(crate) fn back_up_original(
        &self,
        file: &Path,
        user: Option<String>,
        known: Option<&str>,
    ) -> Option<String> {
        // Opening a named pipe would wait for its writer.
        let metadata = fs::metadata(file).ok().filter(Metadata::is_file)?;
        let stamp = stamp_of(&metadata);
        let path = self.original_path(&stamp, file);
        if known != Some(&stamp)
            && metadata.len() <= ORIGINAL_BYTES_MAX
            && let Ok(source) = File::open(file)
        {
            // Without the copy, `revert` says that it cannot bring this build back.
            detach(move || drop(copy(source, &path, user.as_deref())));
        }
        Some(stamp)
    }

    /// Copies the data of a version from a directory, or unpacks it from a tar archive; returns the copy.
    pub(crate) fn add_data(
        &self,
        number: u32,
        source: &Path,
        user: Option<&str>,
    ) -> io::Result<PathBuf> {
        let directory = self.0.join(VERSIONS).join(format!("{number}.data"));
        // A deploy that was cut short may have left it.
        let _ = fs::remove_dir_all(&directory);
        create_public(&directory)?;
        if directory
            .canonicalize()?
            .starts_with(source.canonicalize()?)
        {
            return Err(io::Error::other("it contains the daemon's state directory"));
        }
        let unpack = |archive: &mut dyn io::Read| tar::Archive::new(archive).unpack(&directory);
        if source.is_dir() {
            let (mut archive, writer) = io::pipe()?;
            std::thread::scope(|scope| {
                let packed = scope.spawn(|| pack(source, writer));
                let unpacked =
                    unpack(&mut archive).and_then(|()| io::copy(&mut archive, &mut io::sink()));
                drop(archive);
                unpacked.and(packed.join().unwrap_or(Ok(())))
            })?;
        } else {
            unpack(&mut io::BufReader::new(File::open(source)?))?;
        }
        sync_and_chown(&directory, owner(user).as_ref())?;
        Ok(directory)
    }

    /// Deletes the copy of one build of the configured file.
    pub(crate) fn remove_original(&self, stamp: &str) {
        self.remove_copy(stamp);
    }

    /// Deletes what a failed deploy has copied.
    pub(crate) fn remove_version(&self, number: u32) {
        self.remove_copy(&number.to_string());
        self.remove_copy(&format!("{number}.data"));
    }

    fn remove_copy(&self, name: &str) {
        // An empty stamp would name all versions. If this fails, the next change tries again.
        if !name.is_empty() {
            let _ = fs::remove_dir_all(self.0.join(VERSIONS).join(name));
        }
    }

    /// All copies but those of these paths.
    pub(crate) fn versions_besides(&self, kept: &[PathBuf]) -> Vec<PathBuf> {
        // The state directory may have been spelled in another way before.
        let names: Vec<_> = kept
            .iter()
            .flat_map(|path| path.iter().rev().take(2))
            .collect();
        let entries = fs::read_dir(self.0.join(VERSIONS))
            .into_iter()
            .flatten()
            .flatten();
        entries
            .filter(|entry| !names.contains(&entry.file_name().as_os_str()))
            .map(|entry| entry.path())
            .collect()
    }
}

/// Writes a directory as a tar archive, with its links as links.
pub(crate) fn pack(directory: &Path, archive: impl io::Write) -> io::Result<()> {
    let mut builder = tar::Builder::new(archive);
    builder.follow_symlinks(false);
    builder.append_dir_all(".", directory)?;
    builder.into_inner()?.flush()
}

/// Copies a file durably. The copy is executable, and readable for the program's user and for those who could read the file.
fn copy(mut source: File, path: &Path, user: Option<&str>) -> io::Result<()> {
    let metadata = source.metadata()?;
    path.parent().map_or(Ok(()), create_public)?;
    let unfinished = path.with_file_name(".unfinished");
    // Nothing else has that name.
    let _ = fs::remove_file(&unfinished);
    let mut copy = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&unfinished)?;
    let written = io::copy(&mut source, &mut copy).and_then(|_| copy.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
    if stamp_of(&source.metadata()?) != stamp_of(&metadata) {
        return Err(io::Error::other("it has changed while it was copied"));
    }
    let readers = match fchown(&copy, None, Some(metadata.gid())) {
        Ok(()) => metadata.mode() & 0o044,
        Err(_) => metadata.mode() & 0o004,
    };
    copy.set_permissions(Permissions::from_mode(0o700 | readers | readers >> 2))?;
    if let Some(owner) = owner(user).filter(|_| readers & 0o004 == 0) {
        fchown(&copy, Some(owner.uid.as_raw()), None)?;
    }
    drop(copy);
    fs::rename(unfinished, path)?;
    sync_entry(path)
}

/// Syncs a tree, and changes its owner.
fn sync_and_chown(path: &Path, owner: Option<&User>) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            sync_and_chown(&entry?.path(), owner)?;
        }
    }
    if kind.is_dir() || kind.is_file() {
        File::open(path)?.sync_all()?;
    }
    owner.map_or(Ok(()), |owner| {
        lchown(path, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))
    })
}
