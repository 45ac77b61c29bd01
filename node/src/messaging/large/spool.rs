//! Holds the chunks of a payload that a node has acknowledged before its program reads them.
//!
//! A payload advances only as fast as its slowest holder reads, so two holders that each finish another payload first would wait for each other.
//! The driver therefore grants *credit* to an unread payload, and the spool takes that many bytes out of the sender's window.
//! The last chunk stays unacknowledged, so a receipt still means that the program has read the payload.
//!
//! The spools of a node share a part of its memory, and continue in temporary files.
//! A short-lived thread does the file's I/O, because the reader may have no runtime, and may outlive the node.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::{env, iter, mem, thread};

use bytes::Bytes;

use super::{Chunk, Download, DownloadState, PayloadError, acknowledge, wake};
use crate::node::shared::Shared;
use crate::runtime::entropy::random_u64;
use crate::runtime::memory::{Charge, Share};

/// The oldest unread bytes of a download: those in memory, followed by those in the file.
pub(super) struct Spool {
    shared: Arc<Shared>,
    /// How many further bytes it may take.
    credit_bytes: u64,
    in_memory: VecDeque<Bytes>,
    charge: Charge,
    /// `None` while it would be empty.
    file: Option<Arc<File>>,
    /// The unread part of the file.
    in_file: Range<u64>,
    /// Whether a thread works on the file.
    is_busy: bool,
    /// Whether the reader waits for bytes from the file.
    is_wanted: bool,
    has_logged_failure: bool,
}

impl Spool {
    fn new(shared: &Arc<Shared>) -> Self {
        Spool {
            shared: Arc::clone(shared),
            credit_bytes: 0,
            in_memory: VecDeque::new(),
            charge: shared.memory.charge(Share::Large, 0),
            file: None,
            in_file: 0..0,
            is_busy: false,
            is_wanted: false,
            has_logged_failure: false,
        }
    }

    /// The oldest bytes, if they are in memory.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let bytes = self.in_memory.pop_front();
        self.charge.remove(bytes.as_ref().map_or(0, cost_bytes));
        self.is_wanted = bytes.is_none() && self.uses_file();
        bytes
    }

    /// Whether some bytes are in the file, or on their way there.
    pub(super) fn uses_file(&self) -> bool {
        self.is_busy || !self.in_file.is_empty()
    }

    fn push(&mut self, bytes: Bytes) {
        self.charge.add(cost_bytes(&bytes));
        self.in_memory.push_back(bytes);
    }

    fn has_memory(&self) -> bool {
        let memory = &self.shared.memory;
        memory.used(Share::Large) < memory.allowance(Share::Large) / MEMORY_DIVISOR
    }

    /// Takes the oldest chunk, if there is credit and it is not the last one.
    fn take_from(&mut self, chunks: &mut VecDeque<Chunk>) -> Option<Chunk> {
        if !self.has_to_take(chunks) {
            return None;
        }
        let chunk = chunks.pop_front()?;
        self.credit_bytes = self.credit_bytes.saturating_sub(chunk.0.len() as u64);
        Some(chunk)
    }

    fn has_to_take(&self, chunks: &VecDeque<Chunk>) -> bool {
        self.credit_bytes > 0 && chunks.len() > 1
    }

    fn has_to_read(&self, gathers: bool) -> bool {
        !self.in_file.is_empty() && (self.is_wanted || gathers)
    }

    fn log_failure(&mut self, error: &io::Error) {
        if !mem::replace(&mut self.has_logged_failure, true) {
            let _node = tracing::error_span!("node", id = %self.shared.id).entered();
            let directory = directory();
            tracing::warn!(directory = %directory.display(), %error, "a large payload cannot be buffered on disk, so its sender waits: free some space, or set TMPDIR");
        }
    }
}

impl Download {
    /// Lets so many further bytes arrive, whether or not the program reads them.
    pub(crate) fn grant(self: &Arc<Self>, shared: &Arc<Shared>, bytes: u64) {
        let mut state = self.state.lock();
        if !state.gathers && !state.abandoned {
            let spool = state.spool.get_or_insert_with(|| Spool::new(shared));
            spool.credit_bytes += bytes;
            self.advance_spool(state);
        }
    }

    /// Withdraws the credit that has not been used.
    pub(crate) fn withdraw_credit(&self) {
        if let Some(spool) = &mut self.state.lock().spool {
            spool.credit_bytes = 0;
        }
    }

    /// Moves chunks into memory, and starts a thread if there is work on the file.
    pub(super) fn advance_spool(self: &Arc<Self>, mut guard: MutexGuard<'_, DownloadState>) {
        let state = &mut *guard;
        let Some(spool) = state.spool.as_mut().filter(|spool| !spool.is_busy) else {
            return;
        };
        let mut tickets = Vec::new();
        while !spool.uses_file()
            && spool.has_memory()
            && let Some((bytes, ticket)) = spool.take_from(&mut state.chunks)
        {
            spool.push(bytes);
            tickets.extend(ticket);
        }
        let shared = Arc::clone(&spool.shared);
        let needs_thread = spool.has_to_read(state.gathers) || spool.has_to_take(&state.chunks);
        spool.is_busy = needs_thread;
        drop(guard);
        for ticket in tickets {
            shared.consume(ticket);
        }
        if needs_thread {
            self.start_thread(shared);
        }
    }

    fn start_thread(self: &Arc<Self>, shared: Arc<Shared>) {
        let download = Arc::clone(self);
        let thread = thread::Builder::new().name("rolecast-spool".to_owned());
        let Err(error) = thread.spawn(move || download.work_on_file(&shared)) else {
            return;
        };
        let mut state = self.state.lock();
        if let Some(spool) = &mut state.spool {
            spool.is_busy = false;
            spool.log_failure(&error);
        }
        // The reader and the driver try again.
        wake(state);
    }

    /// Reads and writes until there is nothing left to do, or the payload is discarded.
    fn work_on_file(&self, shared: &Shared) {
        loop {
            let mut guard = self.state.lock();
            let state = &mut *guard;
            let Some(spool) = &mut state.spool else {
                return wake(guard);
            };
            let file = spool.file.clone();
            let in_file = spool.in_file.clone();
            if let Some(file) = file.as_ref().filter(|_| spool.has_to_read(state.gathers)) {
                drop(guard);
                self.finish_read(read(file, in_file), shared);
            } else if spool.has_to_take(&state.chunks) {
                let chunks = Vec::from_iter(iter::from_fn(|| spool.take_from(&mut state.chunks)));
                drop(guard);
                let written = write(file, in_file.end, &chunks);
                if !self.finish_write(written, chunks, shared) {
                    return;
                }
            } else {
                spool.is_busy = false;
                return wake(guard);
            }
        }
    }

    fn finish_read(&self, read: io::Result<Bytes>, shared: &Shared) {
        let mut state = self.state.lock();
        let Some(spool) = &mut state.spool else {
            return;
        };
        match read {
            Ok(bytes) => {
                spool.in_file.start += bytes.len() as u64;
                if spool.in_file.is_empty() {
                    spool.in_file = 0..0;
                    spool.file = None;
                }
                spool.is_wanted = false;
                spool.push(bytes);
                wake(state);
            }
            Err(error) => {
                tracing::warn!(node = %shared.id, %error, "a large payload cannot be read back from disk");
                // The later chunks must not take the place of the missing bytes.
                state.end = Some(Err(PayloadError::CutShort));
                state.abandoned = true;
                let chunks = state.discard();
                drop(state);
                acknowledge(chunks, shared);
            }
        }
    }

    /// Returns whether the thread may go on. After a failure, the driver tries again at its next tick.
    fn finish_write(
        &self,
        written: io::Result<Arc<File>>,
        chunks: Vec<Chunk>,
        shared: &Shared,
    ) -> bool {
        let bytes: u64 = chunks.iter().map(|(bytes, _)| bytes.len() as u64).sum();
        let mut state = self.state.lock();
        match (&mut state.spool, written) {
            (Some(spool), Ok(file)) => {
                spool.file = Some(file);
                spool.in_file.end += bytes;
            }
            (Some(spool), Err(error)) => {
                spool.credit_bytes += bytes;
                spool.is_busy = false;
                spool.log_failure(&error);
                for chunk in chunks.into_iter().rev() {
                    state.chunks.push_front(chunk);
                }
                wake(state);
                return false;
            }
            // The payload has been discarded meanwhile.
            (None, _) => {}
        }
        drop(state);
        acknowledge(chunks, shared);
        true
    }
}

fn read(mut file: &File, unread: Range<u64>) -> io::Result<Bytes> {
    let mut bytes = vec![0; (unread.end - unread.start).min(READ_BYTES_MAX) as usize];
    file.seek(SeekFrom::Start(unread.start))?;
    file.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

/// Writes to the file, or to a new one.
fn write(file: Option<Arc<File>>, offset: u64, chunks: &[Chunk]) -> io::Result<Arc<File>> {
    let mut file = file.map_or_else(|| create().map(Arc::new), Ok)?;
    file.seek(SeekFrom::Start(offset))?;
    for (bytes, _) in chunks {
        file.write_all(bytes)?;
    }
    Ok(file)
}

/// Creates a file without a name, which other users cannot open and a crash does not leave behind.
fn create() -> io::Result<File> {
    let path = directory().join(format!("rolecast-{:016x}", random_u64()));
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// The directory for large temporary files. `/tmp` is often in memory.
fn directory() -> PathBuf {
    let on_disk = PathBuf::from("/var/tmp");
    if env::var_os("TMPDIR").is_none() && on_disk.is_dir() {
        on_disk
    } else {
        env::temp_dir()
    }
}

fn cost_bytes(bytes: &Bytes) -> usize {
    bytes.len() + size_of::<Bytes>()
}

/// The spools use files once this fraction of the allowance for large payloads is in use: 64 MiB in a node without a limit.
const MEMORY_DIVISOR: usize = 8;
/// How much is read back at once.
const READ_BYTES_MAX: u64 = 1 << 20;
