//! The file `revoked`, which lists the revoked credentials.
//!
//! ```text
//! rolecast revoked 1
//! ababababababababababab00ffffffff shop
//! ```
//!
//! A node has this file in its state directory and in its store's directory, and a backup has it too.
//! So a revocation returns with whichever of them is left.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rolecast_membership::Revocation;

#[cfg(feature = "simulation")]
use super::simulation::Disk;
use super::state_dir::{StateDir, beside_the_runtime, read};
use crate::error::StartError;
use crate::runtime::mutex::Mutex;

/// The directories in which a node stores its revocations.
#[derive(Clone, Debug, Default)]
pub(crate) struct RevocationFiles {
    directories: Vec<PathBuf>,
    /// The disk that has those directories, if it is not the real one.
    #[cfg(feature = "simulation")]
    disk: Option<Disk>,
    /// The version that was written last. Its lock serialises the writes.
    written: Arc<Mutex<u64>>,
}

impl RevocationFiles {
    /// The files in these directories, which have to exist before a write.
    pub(crate) fn new(directories: Vec<PathBuf>) -> Self {
        RevocationFiles {
            directories,
            #[cfg(feature = "simulation")]
            disk: None,
            written: Arc::default(),
        }
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn simulated(disk: Disk, directories: Vec<PathBuf>) -> Self {
        RevocationFiles {
            disk: Some(disk),
            ..RevocationFiles::new(directories)
        }
    }

    /// Whether the node has any directory.
    pub(crate) fn exist(&self) -> bool {
        !self.directories.is_empty()
    }

    /// Whether an access blocks its thread, which one to a simulated disk does not.
    pub(crate) fn block(&self) -> bool {
        #[cfg(feature = "simulation")]
        if self.disk.is_some() {
            return false;
        }
        self.exist()
    }

    /// Reads the entries of all files, without blocking the runtime.
    pub(crate) async fn load(&self) -> Result<Vec<Revocation>, StartError> {
        if !self.block() {
            return self.read();
        }
        let files = self.clone();
        beside_the_runtime(move || files.read()).await
    }

    /// Reads the entries of all files.
    pub(crate) fn read(&self) -> Result<Vec<Revocation>, StartError> {
        let mut all = Vec::new();
        for directory in &self.directories {
            let path = directory.join(FILE);
            if let Some(text) = self.read_file(&path)? {
                all.extend(parse(&text).ok_or_else(|| StartError::State {
                    path,
                    problem: DAMAGED.to_owned(),
                    source: None,
                })?);
            }
        }
        Ok(all)
    }

    /// Writes and syncs the entries, unless a later version of the set was written meanwhile.
    ///
    /// It fails only if no directory has taken them.
    pub(crate) fn write(&self, version: u64, entries: &[Revocation]) -> io::Result<()> {
        let mut written = self.written.lock();
        if version <= *written {
            return Ok(());
        }
        let text = render(entries);
        let directories = self.directories.iter();
        let outcomes = directories.map(|directory| self.write_file(directory, &text));
        outcomes.reduce(Result::or).unwrap_or(Ok(()))?;
        *written = version;
        Ok(())
    }

    #[cfg_attr(not(feature = "simulation"), expect(clippy::unused_self))]
    fn read_file(&self, path: &Path) -> Result<Option<String>, StartError> {
        #[cfg(feature = "simulation")]
        if let Some(disk) = &self.disk {
            return Ok(disk.read(path));
        }
        read(path)
    }

    #[cfg_attr(not(feature = "simulation"), expect(clippy::unused_self))]
    fn write_file(&self, directory: &Path, text: &str) -> io::Result<()> {
        #[cfg(feature = "simulation")]
        if let Some(disk) = &self.disk {
            disk.write(&directory.join(FILE), Some(text.to_owned()));
            return Ok(());
        }
        StateDir::at(directory.to_owned()).write(FILE, text)
    }
}

fn render(entries: &[Revocation]) -> String {
    let lines = entries
        .iter()
        .map(|entry| format!("{} {}\n", entry.id, entry.name));
    String::from_iter(std::iter::once(HEADER.to_owned()).chain(lines))
}

fn parse(text: &str) -> Option<Vec<Revocation>> {
    let entry = |line: &str| {
        let (id, name) = line.split_once(' ').unwrap_or((line, ""));
        Some(Revocation::new(id.parse().ok()?, name))
    };
    text.strip_prefix(HEADER)?.lines().map(entry).collect()
}

const FILE: &str = "revoked";
const HEADER: &str = "rolecast revoked 1\n";
const DAMAGED: &str = "is damaged; remove it, and the node learns the revocations from the others";
