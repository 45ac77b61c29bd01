//! Measures a keeper's disk: whether its thread is waiting for it, and how long its syncs take.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rolecast_kept::{Disk, SetAside, Syncs};
use tokio::time::Instant;

/// The measurements of one disk. Only the keeper's thread writes them.
#[derive(Default)]
pub(super) struct Meter {
    is_waiting: AtomicBool,
    syncs: AtomicU64,
    time_us: AtomicU64,
}

/// A disk whose operations go through a [`Meter`].
pub(super) struct Metered<D> {
    pub(super) disk: D,
    pub(super) meter: Arc<Meter>,
}

impl Meter {
    /// Whether the thread is in a call to its disk.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// The syncs since the last call, if there were any.
    pub(super) fn take_syncs(&self) -> Option<Syncs> {
        let count = self.syncs.swap(0, Ordering::Relaxed);
        (count > 0).then(|| Syncs {
            count,
            time: Duration::from_micros(self.time_us.swap(0, Ordering::Relaxed)),
        })
    }

    /// Runs a read. Reads are too frequent to be timed.
    pub(super) fn read<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.is_waiting.store(true, Ordering::Relaxed);
        let result = operation();
        self.is_waiting.store(false, Ordering::Relaxed);
        result
    }

    /// Waits for a simulated disk, and records the time and the number of syncs.
    #[cfg(feature = "simulation")]
    pub(super) async fn simulate(&self, syncs: u64, wait: impl Future<Output = ()>) {
        let began = Instant::now();
        self.is_waiting.store(true, Ordering::Relaxed);
        wait.await;
        self.is_waiting.store(false, Ordering::Relaxed);
        self.record(syncs, began);
    }

    /// Runs an operation that changes the disk, and records the time and the number of syncs.
    fn change<T>(&self, syncs: u64, operation: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = self.read(operation);
        self.record(syncs, began);
        result
    }

    fn record(&self, syncs: u64, began: Instant) {
        let time_us = began.elapsed().as_micros() as u64;
        self.syncs.fetch_add(syncs, Ordering::Relaxed);
        self.time_us.fetch_add(time_us, Ordering::Relaxed);
    }
}

impl<D: Disk> Disk for Metered<D> {
    fn list(&mut self) -> io::Result<Vec<(String, u64)>> {
        self.meter.read(|| self.disk.list())
    }

    fn create(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        self.meter.change(1, || self.disk.create(name, bytes))
    }

    fn read(&mut self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.meter.read(|| self.disk.read(name, offset, buffer))
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.meter
            .change(0, || self.disk.write(name, offset, bytes))
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.meter.change(1, || self.disk.sync(name))
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.meter.change(0, || self.disk.rename(from, to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.meter.change(0, || self.disk.remove(name))
    }

    fn set_aside(&mut self, names: &[String], why: SetAside) -> io::Result<()> {
        self.meter.change(1, || self.disk.set_aside(names, why))
    }

    fn discard_set_aside(&mut self) -> io::Result<bool> {
        self.meter.change(0, || self.disk.discard_set_aside())
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.meter.change(1, || self.disk.sync_directory())
    }

    fn free_bytes(&mut self) -> u64 {
        self.meter.read(|| self.disk.free_bytes())
    }
}
