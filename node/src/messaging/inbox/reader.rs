//! What the driver knows of the program that reads an inbox: which task it is, whether it is working on an item, and what to gather for it.

use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use crate::node::driver::command::Command;
use crate::node::shared::Shared;

#[derive(Debug, Default)]
pub(crate) struct Reader {
    /// The [`current_task`] that has read last, or [`NOBODY`].
    task: AtomicU64,
    /// Whether it has taken an item, and has not found the inbox empty since.
    is_busy: AtomicBool,
    /// A bit for each [`Watcher`]: whether it has read anything since that one last looked.
    has_read: AtomicU8,
    /// Whether it makes a shutdown wait by itself.
    is_exempt: AtomicBool,
    /// How many [`InUse`] there are.
    in_use: AtomicUsize,
    /// The longest large payload that the driver may gather before a subscription asks for it; 0 while it has one.
    gathers_bytes: AtomicU64,
    /// Whether it is gathering a large payload, for which other messages may be waiting.
    awaits_payload: AtomicBool,
}

/// A task that looks at whether a program reads.
#[derive(Clone, Copy)]
pub(crate) enum Watcher {
    Driver,
    TotalOrder,
}

/// Counts a subscription's messages as work in progress while the program has any of them, in whichever task.
pub(crate) struct InUse {
    reader: Arc<Reader>,
    shared: Arc<Shared>,
}

impl InUse {
    pub(super) fn new(reader: &Arc<Reader>, shared: &Arc<Shared>) -> Self {
        reader.in_use.fetch_add(1, Ordering::SeqCst);
        InUse {
            reader: Arc::clone(reader),
            shared: Arc::clone(shared),
        }
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        if self.reader.in_use.fetch_sub(1, Ordering::SeqCst) == 1 && self.shared.is_stopping() {
            // A closed node waits for nothing.
            let _ = self.shared.submit(Command::Review);
        }
    }
}

impl Reader {
    #[inline]
    pub(super) fn on_taking(&self) {
        self.task.store(current_task(), Ordering::Relaxed);
        self.is_busy.store(true, Ordering::Release);
    }

    #[inline]
    pub(crate) fn on_read(&self) {
        self.has_read.store(u8::MAX, Ordering::Relaxed);
    }

    /// Whether it has read anything since the watcher's last call.
    pub(crate) fn take_has_read(&self, watcher: Watcher) -> bool {
        let bit = 1 << watcher as u8;
        self.has_read.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }

    #[inline]
    pub(super) fn on_idle(&self) {
        self.is_busy.store(false, Ordering::SeqCst);
    }

    pub(super) fn exempt(&self) {
        self.is_exempt.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_exempt(&self) -> bool {
        self.is_exempt.load(Ordering::Relaxed)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::SeqCst) || self.in_use.load(Ordering::SeqCst) > 0
    }

    /// Lets one large payload arrive while the subscription is not polled, as when its own task is sending that.
    pub(super) fn gather_next(&self, bytes_max: usize) {
        self.gathers_bytes
            .store(bytes_max as u64, Ordering::Release);
    }

    pub(crate) fn set_awaits_payload(&self, awaits: bool) {
        self.awaits_payload.store(awaits, Ordering::Relaxed);
    }

    pub(crate) fn awaits_payload(&self) -> bool {
        self.awaits_payload.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_gathering(&self) -> Option<u64> {
        Some(self.gathers_bytes.swap(0, Ordering::AcqRel)).filter(|bytes_max| *bytes_max > 0)
    }

    /// Whether it can go on reading while this task awaits the shutdown.
    pub(crate) fn runs_beside(&self, task: u64) -> bool {
        let own = self.task.load(Ordering::Relaxed);
        own != NOBODY && own != task && !self.is_exempt()
    }
}

/// A number for the tokio task that is running or, outside of one, for the thread.
#[inline]
pub(crate) fn current_task() -> u64 {
    thread_local!(static MARK: u8 = const { 0 });
    let Some(id) = tokio::task::try_id() else {
        return MARK.with(|mark| !(std::ptr::from_ref(mark).addr() as u64));
    };
    let mut number = Number(0);
    id.hash(&mut number);
    number.finish()
}

/// Gets the number out of a task's id, which has no other accessor.
struct Number(u64);

impl Hasher for Number {
    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = (bytes.iter()).fold(self.0, |sum, byte| sum.rotate_left(8) ^ u64::from(*byte));
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        self.0 = number;
    }
}

const NOBODY: u64 = 0;
