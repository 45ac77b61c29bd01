//! [`Memory`]: the one budget from which every buffer that can be large takes its share.
//!
//! Bytes are counted where they enter and leave. The budget gates admission, and never what is already promised.
//!
//! A share may grow to seven eighths of what the other shares leave free, and always to a small guaranteed size.
//! This is the dynamic threshold of Choudhury and Hahne ("Dynamic queue length thresholds for shared-memory packet switches", 1998).
//! So one kind of load can use most of the memory, while the others, and the work that frees memory, still find room.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Notify;

/// A use of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// Jobs in memory that have not ended.
    Jobs,
    /// The attempts that this node has sent, and the jobs that the gateway's workers have taken.
    Running,
    /// The bodies of the gateway's calls.
    Payloads,
    /// The open calls of the client protocol, with their unread frames.
    Calls,
    /// The frames of the client protocol that arrive in POST requests, whose clients may have shown no token yet.
    Posts,
    /// The events of the gateway's readers.
    Events,
    /// Large payloads that wait to be fetched.
    Large,
    /// The gateway's connections, subscriptions and workers.
    Clients,
    /// The messages and calls that the engine holds, and those in total order.
    Mesh,
    /// A keeper's index, and the messages that it delivers.
    Store,
}

/// A handle on a budget, which the nodes of one process may share.
#[derive(Clone, Debug, Default)]
pub struct Memory(Arc<Ledger>);

/// Bytes that count against a share until this is dropped.
#[derive(Debug)]
pub struct Charge {
    memory: Memory,
    share: Share,
    bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct Ledger {
    limit: Option<Limit>,
    used: [AtomicUsize; Share::ALL.len()],
    /// How many tasks wait for `freed`.
    waiters: AtomicUsize,
    freed: Notify,
    /// The most that was used since `shrunk` was last notified.
    peak: AtomicUsize,
    shrunk: Notify,
}

// Its counters are valid at every point.
impl UnwindSafe for Ledger {}
impl RefUnwindSafe for Ledger {}

#[derive(Clone, Copy, Debug)]
struct Limit {
    bytes: u64,
    /// What remains for the shares, beside all that is not counted.
    room: usize,
}

impl Share {
    /// All shares, in the order of their declaration.
    pub const ALL: [Share; 10] = [
        Share::Jobs,
        Share::Running,
        Share::Payloads,
        Share::Calls,
        Share::Posts,
        Share::Events,
        Share::Large,
        Share::Clients,
        Share::Mesh,
        Share::Store,
    ];

    /// Its label in the metrics and in the node's record.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Share::Jobs => "jobs",
            Share::Running => "running",
            Share::Payloads => "payloads",
            Share::Calls => "calls",
            Share::Posts => "posts",
            Share::Events => "events",
            Share::Large => "large",
            Share::Clients => "clients",
            Share::Mesh => "mesh",
            Share::Store => "store",
        }
    }

    /// What it holds, in words for an operator.
    #[must_use]
    pub fn contents(self) -> &'static str {
        match self {
            Share::Jobs => "jobs that wait for a worker",
            Share::Running => "jobs that workers have taken",
            Share::Payloads => "payloads that wait to be sent",
            Share::Calls => "open calls of clients",
            Share::Posts => "calls of clients without WebSocket",
            Share::Events => "messages that readers have not taken",
            Share::Large => "large payloads that wait to be fetched",
            Share::Clients => "connections, subscriptions and workers",
            Share::Mesh => "messages that their holders have not read",
            Share::Store => "index entries for kept messages",
        }
    }

    /// Its allowance in a node without a limit.
    fn default_allowance(self) -> usize {
        match self {
            // One queue may have fifteen sixteenths of this.
            Share::Jobs => (1 << 30) / 15 * 16,
            // With their reserve, these have 1 GiB.
            Share::Running | Share::Payloads | Share::Calls => 896 << 20,
            // Large payloads use half of this.
            Share::Events | Share::Large => 512 << 20,
            Share::Posts => 256 << 20,
            // Each of their parts has a limit of its own.
            Share::Clients | Share::Mesh | Share::Store => usize::MAX / 2,
        }
    }
}

impl Memory {
    /// The budget of a process that may have this much resident memory.
    #[must_use]
    pub fn with_limit(bytes: u64) -> Self {
        let all = usize::try_from(bytes).unwrap_or(usize::MAX / 2);
        let uncounted = BASE_BYTES + all / SLACK_DIVISOR;
        let room = all.saturating_sub(uncounted).max(all / 4);
        let room = room.clamp(ROOM_BYTES_MIN, usize::MAX / 2);
        Memory(Arc::new(Ledger {
            limit: Some(Limit { bytes, room }),
            ..Ledger::default()
        }))
    }

    /// The limit on the resident memory, if there is one.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        self.0.limit.map(|limit| limit.bytes)
    }

    /// How many bytes a share has.
    #[must_use]
    #[inline]
    pub fn used(&self, share: Share) -> usize {
        self.0.used[share as usize].load(SeqCst)
    }

    /// The size up to which a share may grow for new work, beside the other shares as they are.
    #[must_use]
    pub fn allowance(&self, share: Share) -> usize {
        self.allowance_beside(share, self.total().saturating_sub(self.used(share)))
    }

    /// The allowance of a share while the other shares have this many bytes.
    pub(crate) fn allowance_beside(&self, share: Share, others: usize) -> usize {
        let Some(Limit { room, .. }) = self.0.limit else {
            return share.default_allowance();
        };
        let guaranteed = match share {
            Share::Clients | Share::Calls | Share::Running => WORKERS_BYTES_MIN,
            _ => 0,
        };
        (room.saturating_sub(others) / 8 * 7).max(guaranteed.max(room / GUARANTEE_DIVISOR))
    }

    /// By how many bytes a share may grow for new work.
    #[must_use]
    pub fn headroom(&self, share: Share) -> usize {
        self.allowance(share).saturating_sub(self.used(share))
    }

    /// Whether a share has room for new work of this size. An empty share takes any size, so that nothing waits forever.
    #[must_use]
    pub fn admits(&self, share: Share, bytes: usize) -> bool {
        let used = self.used(share);
        used == 0 || used.saturating_add(bytes) <= self.allowance(share)
    }

    /// As [`admits`](Self::admits), for what ends work and so frees memory, such as a result. That may use the last eighth too.
    #[must_use]
    pub fn admits_into_reserve(&self, share: Share, bytes: usize) -> bool {
        let used = self.used(share);
        used == 0 || used.saturating_add(bytes) <= self.allowance(share) / 7 * 8
    }

    /// Counts bytes against a share, whether or not it has room.
    #[must_use]
    #[inline]
    pub fn charge(&self, share: Share, bytes: usize) -> Charge {
        self.0.used[share as usize].fetch_add(bytes, SeqCst);
        Charge {
            memory: self.clone(),
            share,
            bytes: AtomicUsize::new(bytes),
        }
    }

    /// The largest share, if any share has nearly reached its allowance.
    #[must_use]
    pub fn filled_by(&self) -> Option<Share> {
        let is_nearly_full = |share: &Share| self.used(*share) > self.allowance(*share) / 3 * 2;
        let nearly_full = Share::ALL.into_iter().filter(is_nearly_full);
        nearly_full.max_by_key(|share| self.used(*share))
    }

    /// Resolves when so much has been freed that the allocator should return it to the system.
    ///
    /// Cancel safe.
    pub async fn shrunk(&self) {
        self.0.shrunk.notified().await;
    }

    /// Compares the use with its peak, for [`shrunk`](Self::shrunk).
    pub(crate) fn review_peak(&self) {
        let Some(Limit { room, .. }) = self.0.limit else {
            return;
        };
        let total = self.total();
        let peak = self.0.peak.fetch_max(total, SeqCst);
        if peak > room / 4 && total + room / SHRUNK_DIVISOR < peak {
            self.0.peak.store(total, SeqCst);
            self.0.shrunk.notify_one();
        }
    }

    /// Waits until a condition holds, and tests it again whenever bytes are freed. Cancel safe.
    pub(crate) async fn until(&self, is_met: impl Fn() -> bool) {
        let _waiting = Counted::new(&self.0.waiters);
        loop {
            let freed = self.0.freed.notified();
            if is_met() {
                return;
            }
            freed.await;
        }
    }

    fn total(&self) -> usize {
        self.0.used.iter().map(|used| used.load(SeqCst)).sum()
    }

    #[inline]
    fn release(&self, share: Share, bytes: usize) {
        self.0.used[share as usize].fetch_sub(bytes, SeqCst);
        if bytes > 0 && self.0.waiters.load(SeqCst) > 0 {
            self.0.freed.notify_waiters();
        }
    }
}

impl Charge {
    /// The budget against which it counts.
    #[must_use]
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Its size.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(SeqCst)
    }

    /// The size to which it could grow, if nothing else in its share did.
    #[must_use]
    pub fn allowance(&self) -> usize {
        let others = self.memory.used(self.share).saturating_sub(self.bytes());
        self.memory.allowance(self.share).saturating_sub(others)
    }

    /// Grows it, whether or not its share has room.
    #[inline]
    pub fn add(&self, bytes: usize) {
        self.memory.0.used[self.share as usize].fetch_add(bytes, SeqCst);
        self.bytes.fetch_add(bytes, SeqCst);
    }

    /// Releases bytes that were added.
    #[inline]
    pub fn remove(&self, bytes: usize) {
        self.fetch_remove(bytes);
    }

    /// As [`remove`](Self::remove), and returns its size before.
    #[inline]
    pub(crate) fn fetch_remove(&self, bytes: usize) -> usize {
        let before = self.bytes.fetch_sub(bytes, SeqCst);
        self.memory.release(self.share, bytes);
        before
    }

    /// Sets its size, whether or not its share has room.
    pub fn set(&mut self, bytes: usize) {
        match bytes.checked_sub(self.bytes()) {
            Some(more) => self.add(more),
            None => self.remove(self.bytes() - bytes),
        }
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.memory.release(self.share, *self.bytes.get_mut());
    }
}

/// Adds one to a counter until it is dropped.
pub(crate) struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    pub(crate) fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, SeqCst);
        Counted(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// What is set aside for the code, the threads' stacks, and the buffers of QUIC.
const BASE_BYTES: usize = 56 << 20;
/// This part of the limit is set aside for the gaps in the heap, and for what arrives between two measurements.
const SLACK_DIVISOR: usize = 8;
/// The heap is trimmed when the use has fallen by this part of the room.
const SHRUNK_DIVISOR: usize = 16;
/// Each share may always have this part of the room.
const GUARANTEE_DIVISOR: usize = 64;
/// The shares that workers need in order to drain a backlog may have this much, however low the limit is.
const WORKERS_BYTES_MIN: usize = 3 << 20;
/// Below this, a node could not serve its first client.
const ROOM_BYTES_MIN: usize = 8 << 20;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const LIMIT: usize = 256 << 20;
    const PIECE: usize = 64 << 10;

    fn fill(memory: &Memory, share: Share) -> Charge {
        let charge = memory.charge(share, 0);
        while memory.admits(share, PIECE) {
            charge.add(PIECE);
        }
        charge
    }

    #[test]
    fn shares_that_fill_in_turn_stay_within_the_limit_and_leave_room_for_the_next() {
        let memory = Memory::with_limit(LIMIT as u64);
        for _ in 0..2 {
            let charges = Share::ALL.map(|share| fill(&memory, share));
            assert!(charges[0].bytes() > LIMIT / 2, "{charges:?}");
            assert!(charges.iter().all(|charge| charge.bytes() > 2 << 20));
            assert!(memory.total() < LIMIT - (32 << 20), "{}", memory.total());
            assert_eq!(memory.filled_by(), Some(Share::Jobs));
            drop(charges);
            assert_eq!((memory.total(), memory.filled_by()), (0, None));
        }
    }

    #[test]
    fn a_full_share_has_a_reserve() {
        for memory in [Memory::default(), Memory::with_limit(LIMIT as u64)] {
            let _waiting = fill(&memory, Share::Payloads);
            assert!(memory.admits_into_reserve(Share::Payloads, 16 << 20));
        }
    }

    #[test]
    fn a_waiter_sees_the_room_that_another_share_frees() {
        let memory = Memory::with_limit(LIMIT as u64);
        let events = fill(&memory, Share::Events);
        let _jobs = fill(&memory, Share::Jobs);
        let mut room = memory.until(|| memory.admits(Share::Jobs, PIECE)).boxed();
        assert!((&mut room).now_or_never().is_none());
        drop(events);
        assert!(room.now_or_never().is_some());
    }
}
