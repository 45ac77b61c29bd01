//! A store's directory in the file system.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rolecast_kept::Disk;

/// The most files that stay open.
const OPEN_MAX: usize = 32;

pub(super) struct Directory {
    path: PathBuf,
    /// The open files, each with the number of its last use.
    open: BTreeMap<String, (File, u64)>,
    uses: u64,
}

/// Keeps other processes out of a directory, until it is dropped.
pub(super) struct Lock {
    #[cfg(unix)]
    _held: nix::fcntl::Flock<File>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        Directory {
            path,
            open: BTreeMap::new(),
            uses: 0,
        }
    }

    /// Makes the directory if need be, durably, and locks it.
    pub(super) fn lock(path: &Path) -> io::Result<Lock> {
        let path = std::path::absolute(path)?;
        let missing: Vec<&Path> = path.ancestors().take_while(|it| !it.exists()).collect();
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&path)?;
        for parent in missing.into_iter().filter_map(Path::parent) {
            sync_directory(parent)?;
        }
        Ok(Lock {
            #[cfg(unix)]
            _held: {
                use nix::fcntl::{Flock, FlockArg};
                let held = Flock::lock(File::open(&path)?, FlockArg::LockExclusiveNonblock);
                held.map_err(|(_, errno)| io::Error::from(errno))?
            },
        })
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if !self.open.contains_key(name) {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .open(self.path.join(name))?;
            // A file that was written is synced before many others are used.
            let oldest = self.open.values().map(|(_, used)| *used).min();
            if self.open.len() >= OPEN_MAX {
                self.open.retain(|_, (_, used)| Some(*used) != oldest);
            }
            self.open.insert(name.to_owned(), (file, 0));
        }
        self.uses += 1;
        let (file, used) = self.open.get_mut(name).expect("it was just opened");
        *used = self.uses;
        Ok(file)
    }
}

impl Disk for Directory {
    fn list(&mut self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            // The directory may be shared with files that come and go.
            if let (Ok(name), Ok(metadata)) =
                (entry.file_name().into_string(), fs::metadata(entry.path()))
                && metadata.is_file()
            {
                files.push((name, metadata.len()));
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
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.path.join(name))?;
        for offset in (0..bytes).step_by(ZEROS.len()) {
            file.write_all(&ZEROS[..(bytes - offset).min(ZEROS.len() as u64) as usize])?;
        }
        file.sync_all()
    }

    fn read(&mut self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        read_at(self.file(name)?, offset, buffer)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        write_at(self.file(name)?, offset, bytes)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?.sync_data()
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

    fn set_aside(&mut self, names: &[String]) -> io::Result<()> {
        self.open.clear();
        let mut folders = (1_u32..).map(|number| self.path.join(format!("damaged-{number}")));
        let folder = folders.find(|it| !it.exists()).expect("there is no end");
        fs::create_dir(&folder)?;
        for name in names {
            fs::rename(self.path.join(name), folder.join(name))?;
        }
        tracing::warn!(
            folder = %folder.display(),
            "the damaged store was moved aside, and the other keepers fill a new one; delete that folder when they have"
        );
        sync_directory(&folder)
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    #[cfg(unix)]
    #[allow(clippy::unnecessary_cast, reason = "the types depend on the system")]
    fn free_bytes(&mut self) -> u64 {
        let usage = nix::sys::statvfs::statvfs(&self.path);
        usage.map_or(u64::MAX, |usage| {
            (usage.blocks_available() as u64).saturating_mul(usage.fragment_size() as u64)
        })
    }

    #[cfg(not(unix))]
    fn free_bytes(&mut self) -> u64 {
        u64::MAX
    }
}

#[cfg(unix)]
fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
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
fn sync_directory(_: &Path) -> io::Result<()> {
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
