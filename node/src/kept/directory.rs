//! A store's directory in the file system.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rolecast_kept::{Disk, SetAside, is_scarcity, lacks_descriptors};
use tokio::time::Instant;

use super::read_ahead::ReadAhead;

/// The most files that stay open, and the fewest that do when descriptors are scarce.
const OPEN_MAX: usize = 32;
const OPEN_MIN: usize = 4;
/// How many file descriptors are held in reserve for when the process runs out.
const SPARES: usize = 8;
/// How often a sync uses `stat` to check that its file is still in place. The cheaper check misses changes by another machine on a shared file system.
const STAT_EVERY: Duration = Duration::from_millis(20);
/// The name prefixes of the folders into which a store is moved aside.
const DAMAGED: &str = "damaged-";
const RETIRED: &str = "retired-";

pub(super) struct Directory {
    path: PathBuf,
    /// The directory itself.
    handle: File,
    spares: Vec<File>,
    /// The open files, each with the number of its last use.
    open: BTreeMap<String, (File, u64)>,
    uses: u64,
    ahead: ReadAhead,
    stat_due_at: Instant,
}

/// Keeps other processes out of a directory, until it is dropped.
pub(super) struct Lock {
    #[cfg(unix)]
    #[cfg_attr(
        not(target_os = "linux"),
        expect(dead_code, reason = "it is only held")
    )]
    held: nix::fcntl::Flock<File>,
}

impl Lock {
    /// Writes the cached pages of the store's files back, and evicts them.
    ///
    /// It fails if `path` is not the locked directory, or if the store is gone: a keeper must not start afresh while its node runs.
    #[cfg(target_os = "linux")]
    pub(super) fn drop_cache(&self, path: &Path) -> io::Result<()> {
        use std::os::unix::fs::MetadataExt as _;

        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

        let locked = self.held.metadata()?;
        let present = fs::metadata(path)?;
        let is_same = (locked.dev(), locked.ino()) == (present.dev(), present.ino());
        if !is_same || !path.join(rolecast_kept::ANCHOR_FILE).try_exists()? {
            return Err(io::Error::other(
                "it was deleted or replaced, which needs a restart of the node",
            ));
        }
        for (name, _) in Directory::open(path.to_owned())?.list()? {
            let file = File::open(path.join(name))?;
            file.sync_all()?;
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        }
        self.held.sync_all()
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn drop_cache(&self, _: &Path) -> io::Result<()> {
        Err(io::Error::other(
            "this system cannot reread it from the disk, which needs a restart of the node",
        ))
    }
}

impl Directory {
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let mut directory = Directory {
            handle: open_directory(&path)?,
            path: std::path::absolute(path)?,
            spares: Vec::new(),
            open: BTreeMap::new(),
            uses: 0,
            ahead: ReadAhead::default(),
            stat_due_at: Instant::now(),
        };
        directory.refill_spares();
        Ok(directory)
    }

    /// Makes the directory if need be, durably, and locks it.
    pub(super) fn lock(path: &Path) -> io::Result<Lock> {
        let path = std::path::absolute(path)?;
        let missing: Vec<&Path> = path
            .ancestors()
            .take_while(|folder| !folder.exists())
            .collect();
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&path)?;
        // A folder that was just made survives a power cut only once its parent is synced.
        for parent in missing.into_iter().filter_map(Path::parent) {
            open_directory(parent)?.sync_all()?;
        }
        Ok(Lock {
            #[cfg(unix)]
            held: {
                use nix::fcntl::{Flock, FlockArg};
                let held = Flock::lock(File::open(&path)?, FlockArg::LockExclusiveNonblock);
                held.map_err(|(_, errno)| io::Error::from(errno))?
            },
        })
    }

    fn refill_spares(&mut self) {
        while self.spares.len() < SPARES
            && let Ok(spare) = self.handle.try_clone()
        {
            self.spares.push(spare);
        }
    }

    /// Runs an operation that needs a file descriptor. If the process has run out, closes one of this directory's and retries.
    fn with_descriptor<T>(&mut self, operation: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        loop {
            match operation(&self.path) {
                Err(error) if lacks_descriptors(&error) && self.release_descriptor() => {}
                result => return result,
            }
        }
    }

    /// Closes an open file or a spare descriptor. Returns false if there is none to spare.
    fn release_descriptor(&mut self) -> bool {
        if self.open.len() <= OPEN_MIN {
            return self.spares.pop().is_some();
        }
        self.close_oldest();
        true
    }

    /// Closes the least recently used file. It has no unsynced writes, because the store syncs a file before it uses several others.
    fn close_oldest(&mut self) {
        let oldest = self.open.values().map(|(_, used)| *used).min();
        self.open.retain(|_, (_, used)| Some(*used) != oldest);
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if !self.open.contains_key(name) {
            // Another file may have had this name.
            self.ahead.clear();
            if self.open.len() >= OPEN_MAX {
                self.close_oldest();
            }
            let file = self.with_descriptor(|path| {
                OpenOptions::new()
                    .read(true)
                    .write(true)
                    .open(path.join(name))
            })?;
            self.open.insert(name.to_owned(), (file, 0));
        }
        self.uses += 1;
        let (file, used) = self
            .open
            .get_mut(name)
            .expect("a missing file was just inserted");
        *used = self.uses;
        Ok(file)
    }
}

impl Disk for Directory {
    fn list(&mut self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in self.with_descriptor(|path| fs::read_dir(path))? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            match fs::metadata(entry.path()) {
                Ok(metadata) if metadata.is_file() => files.push((name, metadata.len())),
                Err(error) if is_scarcity(&error) => return Err(error),
                // The directory may be shared with files that come and go.
                _ => {}
            }
        }
        files.sort();
        Ok(files)
    }

    fn create(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        self.open.remove(name);
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.write(true).create(true).truncate(true);
        let mut file = self.with_descriptor(|path| options.open(path.join(name)))?;
        for offset in (0..bytes).step_by(ZEROS.len()) {
            file.write_all(&ZEROS[..(bytes - offset).min(ZEROS.len() as u64) as usize])?;
        }
        file.sync_all()?;
        drop(file);
        self.refill_spares();
        Ok(())
    }

    fn read(&mut self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file(name)?;
        let (file, _) = &self.open[name];
        let read_block = |block: &mut [u8]| read_at(file, offset, block);
        if self.ahead.read(name, offset, buffer, read_block) {
            return Ok(());
        }
        read_at(file, offset, buffer)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.ahead.clear();
        write_at(self.file(name)?, offset, bytes)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let now = Instant::now();
        let is_stat_due = now >= self.stat_due_at;
        if is_stat_due {
            self.stat_due_at = now + STAT_EVERY;
        }
        // The next start follows this path, whose links may have been switched.
        let path = self.path.join(name);
        let file = self.file(name)?;
        file.sync_data()?;
        // Writes to a file that was deleted or moved succeed, and are gone after a restart.
        if !is_stat_due && is_known_to_be_at(file, &path) || is_at(file, &path)? {
            return Ok(());
        }
        let problem = format!("the store's file {name} was deleted or moved");
        Err(io::Error::new(io::ErrorKind::NotFound, problem))
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.open.remove(from);
        self.open.remove(to);
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.remove(name);
        fs::remove_file(self.path.join(name))
    }

    fn set_aside(&mut self, names: &[String], why: SetAside) -> io::Result<()> {
        self.open.clear();
        let (prefix, which) = match why {
            SetAside::Damaged => (DAMAGED, "damaged"),
            SetAside::Retired => (RETIRED, "former"),
        };
        let mut folders = (1_u32..).map(|number| self.path.join(format!("{prefix}{number}")));
        let folder = folders
            .find(|folder| !folder.exists())
            .expect("a directory has fewer folders than there are numbers");
        fs::create_dir(&folder)?;
        for name in names {
            fs::rename(self.path.join(name), folder.join(name))?;
        }
        tracing::warn!(
            folder = %folder.display(),
            "the {which} store was moved aside, and the other keepers fill a new one; delete that folder when they have, or it is deleted when the disk is full"
        );
        self.with_descriptor(|_| open_directory(&folder))?
            .sync_all()
    }

    fn discard_set_aside(&mut self) -> io::Result<bool> {
        let mut has_discarded = false;
        for entry in self.with_descriptor(|path| fs::read_dir(path))? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_str().unwrap_or_default();
            let number = name.strip_prefix(DAMAGED).or(name.strip_prefix(RETIRED));
            let folder = entry.path();
            // A folder that cannot be deleted is skipped.
            if number.is_some_and(|number| number.parse::<u32>().is_ok())
                && self
                    .with_descriptor(|_| fs::remove_dir_all(&folder))
                    .is_ok()
            {
                tracing::warn!(
                    folder = %folder.display(),
                    "the disk is full, so the store that was moved aside is deleted"
                );
                has_discarded = true;
            }
        }
        Ok(has_discarded)
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.handle.sync_all()
    }

    #[cfg(unix)]
    #[allow(clippy::unnecessary_cast, reason = "the types depend on the system")]
    fn free_bytes(&mut self) -> u64 {
        // The store calls this on every tick, so the reserve is soon refilled.
        self.refill_spares();
        let usage = nix::sys::statvfs::statvfs(&self.path);
        usage.map_or(u64::MAX, |usage| {
            // Some file systems have no table of inodes, and report none.
            if usage.files() > 0 && usage.files_available() == 0 {
                return 0;
            }
            (usage.blocks_available() as u64).saturating_mul(usage.fragment_size() as u64)
        })
    }

    #[cfg(not(unix))]
    fn free_bytes(&mut self) -> u64 {
        u64::MAX
    }
}

/// Whether a path leads to this open file.
#[cfg(unix)]
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt as _;

    let open = file.metadata()?;
    match fs::metadata(path) {
        Ok(named) => Ok((named.dev(), named.ino()) == (open.dev(), open.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        // A path that cannot be looked up at the moment does not undo the sync.
        Err(_) => Ok(open.nlink() > 0),
    }
}

#[cfg(not(unix))]
fn is_at(_: &File, _: &Path) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether the kernel's name for an open file is still this path. That name has no symbolic links.
///
/// This avoids a `stat`, after which Linux 6.13 and later give the next write a fresh timestamp, so that the next sync may write the inode too.
#[cfg(target_os = "linux")]
fn is_known_to_be_at(file: &File, path: &Path) -> bool {
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(file);
    fs::read_link(format!("/proc/self/fd/{descriptor}")).is_ok_and(|named| named == path)
}

#[cfg(not(target_os = "linux"))]
fn is_known_to_be_at(_: &File, _: &Path) -> bool {
    false
}

#[cfg(unix)]
fn open_directory(path: &Path) -> io::Result<File> {
    File::open(path)
}

#[cfg(unix)]
fn read_at(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    std::os::unix::fs::FileExt::read_exact_at(file, buffer, offset)
}

#[cfg(unix)]
fn write_at(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, offset)
}

/// Other systems cannot sync a directory, so no store opens there.
#[cfg(not(unix))]
fn open_directory(_: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(unix))]
fn read_at(_: &File, _: u64, _: &mut [u8]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(unix))]
fn write_at(_: &File, _: u64, _: &[u8]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn consecutive_reads_reach_the_end_of_a_file_and_see_every_change() {
        let folder = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(folder.path().to_owned()).unwrap();
        let read = |directory: &mut Directory, offset: usize| {
            let mut buffer = [0; 100];
            directory.read("log", offset as u64, &mut buffer).unwrap();
            buffer
        };
        let content = Vec::from_iter((0..44_000).map(|offset| (offset % 251) as u8));
        directory.create("log", content.len() as u64).unwrap();
        directory.write("log", 0, &content).unwrap();
        for offset in (10..content.len()).step_by(110).chain([0, 100]) {
            assert_eq!(read(&mut directory, offset), content[offset..][..100]);
        }
        directory.write("log", 200, &[7; 100]).unwrap();
        assert_eq!(read(&mut directory, 200), [7; 100]);
        assert_eq!(read(&mut directory, 300), content[300..400]);
        directory.create("other", content.len() as u64).unwrap();
        directory.rename("other", "log").unwrap();
        assert_eq!(read(&mut directory, 400), [0; 100]);
    }

    #[test]
    fn a_write_to_a_file_that_a_copy_has_replaced_is_not_confirmed() {
        let folder = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(folder.path().to_owned()).unwrap();
        directory.create("log", 16).unwrap();
        directory.sync("log").unwrap();
        let [log, moved] = ["log", "moved"].map(|name| folder.path().join(name));
        fs::rename(&log, &moved).unwrap();
        fs::copy(&moved, &log).unwrap();
        directory.write("log", 0, b"order").unwrap();
        let error = directory.sync("log").unwrap_err();
        assert!(error.to_string().contains("moved"), "{error}");
    }

    #[test]
    fn a_write_behind_a_link_that_was_switched_is_not_confirmed() {
        let folder = tempfile::tempdir().unwrap();
        let [link, old, new] = ["data", "old", "new"].map(|name| folder.path().join(name));
        fs::create_dir(&old).unwrap();
        std::os::unix::fs::symlink(&old, &link).unwrap();
        let mut directory = Directory::open(link.clone()).unwrap();
        directory.create("log", 16).unwrap();
        directory.sync("log").unwrap();
        fs::create_dir(&new).unwrap();
        fs::copy(old.join("log"), new.join("log")).unwrap();
        fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&new, &link).unwrap();
        directory.write("log", 0, b"order").unwrap();
        let error = directory.sync("log").unwrap_err();
        assert!(error.to_string().contains("moved"), "{error}");
    }

    #[test]
    fn a_write_to_a_deleted_file_is_not_confirmed() {
        let folder = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(folder.path().to_owned()).unwrap();
        directory.create("log", 16).unwrap();
        directory.write("log", 0, b"order").unwrap();
        directory.sync("log").unwrap();
        fs::remove_file(folder.path().join("log")).unwrap();
        directory.write("log", 5, b"order").unwrap();
        let error = directory.sync("log").unwrap_err();
        assert!(error.to_string().contains("was deleted"), "{error}");
    }
}
