//! A directory in memory that promises no more than [`Disk`] does.
//!
//! Each file has a cache and a durable copy. A power cut keeps any subset of the sectors and of the changes of names that were not synced.
//! A sync that fails leaves its sectors in the cache and never writes them, as Linux does.

#![expect(
    clippy::disallowed_types,
    reason = "a simulator and its keeper share the disk"
)]

#[doc(hidden)]
#[cfg(feature = "simulation")]
pub mod cluster;
#[doc(hidden)]
#[cfg(feature = "simulation")]
pub mod inspection;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, io};

use rand::rngs::ChaCha8Rng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::disk::{Disk, SetAside};

const SECTOR: usize = 512;

/// The names and the contents of files.
pub type Image = BTreeMap<String, Vec<u8>>;

/// A handle to a directory.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<Directory>>);

/// The files behind a [`SimDisk`], and the faults that can happen to them.
pub struct Directory {
    rng: ChaCha8Rng,
    files: BTreeMap<u64, File>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    unsynced_names: Vec<NameChange>,
    /// How many more changes succeed. All later ones fail.
    pub fails_after: Option<u32>,
    /// The size of the file system.
    pub capacity: u64,
    /// Whether an overwrite needs free space, as on btrfs.
    pub is_copy_on_write: bool,
    /// The error with which a share of all operations fails, without any effect.
    pub scarcity: Option<Scarcity>,
    /// The file of which every read fails with `EIO`.
    pub unreadable_file: Option<String>,
    /// Whether syncs hang. Only the driver of a simulated node looks at this.
    pub is_stalled: bool,
    /// How long each sync takes. Only a driver looks at this.
    pub sync_time: Duration,
    /// The size of the stores that were moved aside.
    set_aside_bytes: u64,
    /// What was done to it.
    pub counts: Counts,
}

/// A lack of descriptors, memory or space.
#[derive(Clone, Copy, Debug)]
pub struct Scarcity {
    /// The number of the error, such as 24 for `EMFILE`.
    pub errno: i32,
    /// The share of the operations that fail.
    pub percent: u32,
}

/// What was done to a directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The segments that were recycled or deleted.
    pub freed: u64,
    /// How often a store was moved aside.
    pub set_aside: u64,
    /// The files that did not fit.
    pub refused: u64,
    /// The syncs of files and of names.
    pub syncs: u64,
    /// The syncs that have failed.
    pub failed_syncs: u64,
}

#[derive(Default)]
struct File {
    cache: Vec<u8>,
    durable: Vec<u8>,
    /// Whole sectors as each write has left them, with their offset.
    unsynced: Vec<(usize, Vec<u8>)>,
}

/// It takes effect as a whole or not at all.
struct NameChange {
    removed: Option<String>,
    added: Option<(String, u64)>,
}

impl SimDisk {
    /// An empty directory, whose faults follow from the seed.
    pub fn new(seed: u64) -> Self {
        SimDisk(Arc::new(Mutex::new(Directory {
            rng: ChaCha8Rng::seed_from_u64(seed),
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            fails_after: None,
            capacity: u64::MAX,
            is_copy_on_write: false,
            scarcity: None,
            unreadable_file: None,
            is_stalled: false,
            sync_time: Duration::ZERO,
            set_aside_bytes: 0,
            counts: Counts::default(),
        })))
    }

    /// The directory itself.
    pub fn lock(&self) -> MutexGuard<'_, Directory> {
        self.0
            .lock()
            .expect("no thread panics while it holds the disk")
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").finish_non_exhaustive()
    }
}

/// Faults.
impl Directory {
    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        let lengths = self.names.values().map(|file| self.files[file].cache.len());
        lengths.sum::<usize>() as u64
    }

    /// What a backup reads.
    pub fn image(&self) -> Image {
        let file = |(name, inode): (&String, _)| (name.clone(), self.files[inode].cache.clone());
        self.names.iter().map(file).collect()
    }

    /// What a power cut leaves if it keeps nothing that was not synced.
    #[doc(hidden)]
    pub fn synced_image(&self) -> Image {
        let file = |(name, inode): (&String, _)| (name.clone(), self.files[inode].durable.clone());
        self.durable_names.iter().map(file).collect()
    }

    /// Replaces all files.
    pub fn restore(&mut self, image: Image) {
        (self.files, self.names, self.unsynced_names) = Default::default();
        for (inode, (name, cache)) in (0..).zip(image) {
            let file = self.files.entry(inode).or_default();
            file.durable = cache.clone();
            file.cache = cache;
            self.names.insert(name, inode);
        }
        self.durable_names = self.names.clone();
    }

    /// Loses a random share of what was not synced.
    pub fn cut_power(&mut self) {
        let share = [0.0, 0.5, 0.9, 1.0][self.rng.random_range(0..4)];
        self.cut_power_keeping(share);
    }

    /// Keeps about this share of what was not synced.
    pub fn cut_power_keeping(&mut self, share: f64) {
        for change in std::mem::take(&mut self.unsynced_names) {
            if self.rng.random_bool(share) {
                change.apply(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
        for file in self.files.values_mut() {
            file.write_back(|| self.rng.random_bool(share));
            file.cache.clone_from(&file.durable);
        }
    }

    /// Flips one bit of a byte that is not zero, so that it mostly matters.
    pub fn flip_bit(&mut self) {
        let Some(inode) = self.names.values().choose(&mut self.rng) else {
            return;
        };
        let file = self
            .files
            .get_mut(inode)
            .expect("every name refers to an existing inode");
        let used = file.cache.iter().rposition(|byte| *byte != 0);
        if let Some(offset) = used.map(|last| self.rng.random_range(0..=last)) {
            let bit = 1 << self.rng.random_range(0..8);
            file.cache[offset] ^= bit;
            file.durable[offset] ^= bit;
        }
    }

    /// Flips a bit where these bytes first occur, without the keeper noticing. Returns false if they do not occur.
    pub fn rot(&mut self, bytes: &[u8]) -> bool {
        for file in self.files.values_mut() {
            let mut windows = file.durable.windows(bytes.len());
            if let Some(offset) = windows.position(|window| window == bytes) {
                file.cache[offset] ^= 1;
                file.durable[offset] ^= 1;
                return true;
            }
        }
        false
    }

    /// Deletes or truncates one file.
    pub fn lose_file(&mut self) {
        let mut image = self.image();
        let Some(name) = image.keys().choose(&mut self.rng).cloned() else {
            return;
        };
        let mut contents = image.remove(&name).unwrap_or_default();
        if self.rng.random() {
            contents.truncate(self.rng.random_range(0..=contents.len()));
            image.insert(name, contents);
        }
        self.restore(image);
    }
}

impl Directory {
    fn begin_operation(&mut self) -> io::Result<()> {
        match self.scarcity {
            Some(Scarcity { errno, percent }) if self.rng.random_ratio(percent, 100) => {
                Err(io::Error::from_raw_os_error(errno))
            }
            _ => Ok(()),
        }
    }

    /// The free space of the file system.
    fn free_bytes(&self) -> u64 {
        self.capacity
            .saturating_sub(self.bytes() + self.set_aside_bytes)
    }

    fn begin_change(&mut self) -> io::Result<()> {
        self.begin_operation()?;
        match &mut self.fails_after {
            Some(0) => return Err(io::Error::other("an injected fault")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn inode(&self, name: &str) -> io::Result<u64> {
        let inode = self.names.get(name).copied();
        inode.ok_or(io::ErrorKind::NotFound.into())
    }

    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        let inode = self.inode(name)?;
        Ok(self
            .files
            .get_mut(&inode)
            .expect("every name refers to an existing inode"))
    }

    fn change_name(&mut self, removed: Option<&str>, added: Option<(&str, u64)>) {
        let change = NameChange {
            removed: removed.map(str::to_owned),
            added: added.map(|(name, inode)| (name.to_owned(), inode)),
        };
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        if let Some(name) = &self.removed {
            names.remove(name);
        }
        if let Some((name, inode)) = &self.added {
            names.retain(|_, other| other != inode);
            names.insert(name.clone(), *inode);
        }
    }
}

impl File {
    fn write_back(&mut self, mut is_written: impl FnMut() -> bool) {
        for (offset, bytes) in self.unsynced.drain(..) {
            let sectors = self.durable[offset..].chunks_mut(SECTOR);
            for (sector, contents) in sectors.zip(bytes.chunks(SECTOR)) {
                if is_written() {
                    sector[..contents.len()].copy_from_slice(contents);
                }
            }
        }
    }
}

impl Disk for SimDisk {
    fn list(&mut self) -> io::Result<Vec<(String, u64)>> {
        let mut all = self.lock();
        all.begin_operation()?;
        let file =
            |(name, inode): (&String, _)| (name.clone(), all.files[inode].cache.len() as u64);
        Ok(all.names.iter().map(file).collect())
    }

    fn create(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let mut all = self.lock();
        all.counts.syncs += 1;
        let had_failed = all.fails_after == Some(0) && all.rng.random();
        let mut result = all.begin_change();
        if had_failed {
            return result;
        }
        if all.inode(name).is_err() {
            let inode = all.files.keys().next_back().map_or(0, |last| last + 1);
            all.files.insert(inode, File::default());
            all.change_name(None, Some((name, inode)));
        }
        *all.file(name)? = File::default();
        let free = all.free_bytes();
        let mut length = bytes.min(free) as usize;
        if result.is_err() {
            length = all.rng.random_range(0..=length);
        } else if bytes > free {
            all.counts.refused += 1;
            result = Err(io::ErrorKind::StorageFull.into());
        }
        let file = all.file(name)?;
        file.cache = vec![0; length];
        file.durable = vec![0; length];
        result
    }

    fn read(&mut self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut all = self.lock();
        let offset = offset as usize;
        all.begin_operation()?;
        if all.unreadable_file.as_deref() == Some(name) {
            return Err(io::Error::from_raw_os_error(5));
        }
        let bytes = all.file(name)?.cache.get(offset..offset + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut all = self.lock();
        all.begin_change()?;
        if all.is_copy_on_write && all.free_bytes() == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = all.file(name)?;
        let start = offset as usize;
        let end = start + bytes.len();
        if end > file.cache.len() {
            file.cache.resize(end, 0);
            file.durable.resize(end, 0);
        }
        file.cache[start..end].copy_from_slice(bytes);
        let sectors = start - start % SECTOR..end.next_multiple_of(SECTOR).min(file.cache.len());
        file.unsynced
            .push((sectors.start, file.cache[sectors].to_vec()));
        Ok(())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let all = &mut *self.lock();
        all.counts.syncs += 1;
        let result = all.begin_change();
        let inode = all.inode(name)?;
        let file = all
            .files
            .get_mut(&inode)
            .expect("every name refers to an existing inode");
        // Otherwise the process has died before the call.
        if result.is_ok() || all.rng.random() {
            all.counts.failed_syncs += u64::from(result.is_err());
            file.write_back(|| result.is_ok() || all.rng.random());
        }
        result
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let mut all = self.lock();
        all.begin_change()?;
        let inode = all.inode(from)?;
        all.counts.freed += u64::from(from.ends_with(".log"));
        all.change_name(Some(from), Some((to, inode)));
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let mut all = self.lock();
        all.begin_change()?;
        all.inode(name)?;
        all.counts.freed += 1;
        all.change_name(Some(name), None);
        Ok(())
    }

    fn set_aside(&mut self, names: &[String], _: SetAside) -> io::Result<()> {
        let mut all = self.lock();
        all.counts.set_aside += 1;
        for name in names {
            all.begin_change()?;
            all.set_aside_bytes += all.file(name)?.cache.len() as u64;
            all.change_name(Some(name), None);
        }
        Ok(())
    }

    fn discard_set_aside(&mut self) -> io::Result<bool> {
        let mut all = self.lock();
        all.begin_operation()?;
        Ok(std::mem::take(&mut all.set_aside_bytes) > 0)
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        let all = &mut *self.lock();
        all.begin_change()?;
        all.counts.syncs += 1;
        all.durable_names = all.names.clone();
        all.unsynced_names.clear();
        let names = &all.names;
        all.files
            .retain(|inode, _| names.values().any(|named| named == inode));
        Ok(())
    }

    fn free_bytes(&mut self) -> u64 {
        self.lock().free_bytes()
    }
}
