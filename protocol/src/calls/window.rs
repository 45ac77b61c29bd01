//! Flow control for requests: only so many wait in a holder's inbox, and the others wait here, where they can still fail as not sent.
//!
//! Each holder and role has a window of its own, so that a slow program delays no other role of its node.
//! Every 64th request is a *mark*, and the holder reports when its program takes it. A window is closed while too many marks are untaken.
//! Requests that the program has taken do not count, however long it needs to answer them.
//!
//! A window grows while its marks are taken about as quickly as ever, and shrinks otherwise, so that it fills a long path and not the inbox (Brakmo, Peterson: "TCP Vegas", 1995).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::{CallId, Origin};

/// A holder's incarnation, and the role.
pub(super) type WindowKey = (Origin, RoleName);

/// How a request stands in its window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It does not hold the window.
    Free,
    /// It is a mark that the program has not taken.
    Mark { sent_at: Time },
    /// It has not been sent. `turn` orders the waiting requests.
    Waiting { turn: u64, send_by: Time },
}

#[derive(Debug, Default)]
pub(super) struct Windows {
    windows: BTreeMap<WindowKey, Window>,
    /// The windows that may have room for a waiting request.
    opened: Vec<WindowKey>,
    /// The bytes of the requests that wait for each node. No entry is 0.
    waiting_bytes: BTreeMap<NodeId, usize>,
    last_turn: u64,
}

#[derive(Debug)]
struct Window {
    /// How many requests were sent since the last mark.
    unmarked: u32,
    marks: u32,
    marks_max: u32,
    /// The shortest time in which a mark was taken.
    fastest: Duration,
    waiting: BTreeMap<u64, CallId>,
}

impl Default for Window {
    fn default() -> Self {
        Window {
            unmarked: 0,
            marks: 0,
            marks_max: MARKS_MIN,
            fastest: Duration::MAX,
            waiting: BTreeMap::new(),
        }
    }
}

impl Window {
    fn is_open(&self) -> bool {
        self.marks < self.marks_max
    }

    fn is_idle(&self) -> bool {
        self.marks == 0 && self.waiting.is_empty()
    }

    /// Counts a request that is being sent.
    fn count(&mut self, now: Time) -> Standing {
        self.unmarked += 1;
        if self.unmarked < MARK_EVERY {
            return Standing::Free;
        }
        self.unmarked = 0;
        self.marks += 1;
        Standing::Mark { sent_at: now }
    }
}

impl Windows {
    /// Whether a request needs to be counted, given the number of calls that are outstanding at its node.
    #[inline]
    pub(super) fn applies(&self, node: NodeId, outstanding: u32) -> bool {
        outstanding >= MARK_EVERY || self.waiting_bytes.contains_key(&node)
    }

    /// Decides whether a new request is sent or waits.
    pub(super) fn enter(&mut self, now: Time, key: WindowKey, request: NewRequest) -> Standing {
        if self.windows.len() >= WINDOWS_MAX {
            self.windows.retain(|_, window| !window.is_idle());
        }
        let node = key.0.node;
        let window = self.windows.entry(key).or_default();
        if window.is_open() && window.waiting.is_empty() {
            return window.count(now);
        }
        self.last_turn += 1;
        window.waiting.insert(self.last_turn, request.call);
        *self.waiting_bytes.entry(node).or_default() += request.bytes;
        Standing::Waiting {
            turn: self.last_turn,
            // A request that left at the last moment could only end as unknown.
            send_by: now + request.deadline.since(now) / 10 * 9,
        }
    }

    /// A mark was taken, or has ended in another way.
    pub(super) fn end_mark(&mut self, key: WindowKey, took: Duration) {
        let Some(window) = self.windows.get_mut(&key) else {
            return;
        };
        window.marks -= 1;
        let usual = std::mem::take(&mut window.fastest);
        window.fastest = usual.min(took);
        if took.saturating_sub(usual) > QUEUEING_MAX {
            window.marks_max = (window.marks_max - 1).max(MARKS_MIN);
        } else if usual != Duration::MAX && !window.waiting.is_empty() {
            window.marks_max += 1;
        }
        self.opened.push(key);
    }

    /// A waiting request has ended, or is about to be sent.
    pub(super) fn end_waiting(&mut self, key: &WindowKey, turn: u64, bytes: usize) {
        if let Some(window) = self.windows.get_mut(key) {
            window.waiting.remove(&turn);
        }
        if let Entry::Occupied(mut waiting) = self.waiting_bytes.entry(key.0.node) {
            *waiting.get_mut() -= bytes;
            if *waiting.get() == 0 {
                waiting.remove();
            }
        }
    }

    /// Counts a request that has waited, and is being sent.
    pub(super) fn count(&mut self, now: Time, key: &WindowKey) -> Standing {
        let window = self.windows.get_mut(key);
        window.map_or(Standing::Free, |window| window.count(now))
    }

    /// Takes the next request for which there is room out of its line.
    #[inline]
    pub(super) fn next_due(&mut self) -> Option<CallId> {
        while let Some(key) = self.opened.last() {
            match self.windows.get_mut(key) {
                Some(window) if window.is_idle() => drop(self.windows.remove(key)),
                Some(window) if window.is_open() && !window.waiting.is_empty() => {
                    return window.waiting.pop_first().map(|(_, call)| call);
                }
                _ => {}
            }
            self.opened.pop();
        }
        None
    }

    #[inline]
    pub(super) fn waiting_bytes(&self, node: NodeId) -> usize {
        self.waiting_bytes.get(&node).copied().unwrap_or(0)
    }

    /// Forgets all windows, because no call is outstanding.
    #[inline]
    pub(super) fn clear(&mut self) {
        if !self.windows.is_empty() {
            self.windows.clear();
        }
    }
}

/// What a window has to know of a request.
#[derive(Clone, Copy)]
pub(super) struct NewRequest {
    pub(super) call: CallId,
    /// At least 1.
    pub(super) bytes: usize,
    pub(super) deadline: Time,
}

/// The distance between two marks. A node with fewer outstanding calls has no windows.
const MARK_EVERY: u32 = 64;
/// With two marks, the program has requests to take while the next ones travel.
const MARKS_MIN: u32 = 2;
/// How much longer than the fastest one a mark may take before its window shrinks; a guess.
const QUEUEING_MAX: Duration = Duration::from_millis(50);
/// Idle windows are dropped when there are this many. It is twice what the default `calls_max` can keep in use.
const WINDOWS_MAX: usize = 2_048;
