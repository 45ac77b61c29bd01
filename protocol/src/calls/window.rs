//! Flow control for requests: only so many wait in a holder's inbox, and the others wait here, where they can still fail as not sent.
//!
//! Each holder and role has a window of its own, so that a slow program delays no other role of its node.
//! The last request of each *stride* is a *mark*, and the holder reports when that has left its inbox, and after how long.
//! A window is closed while two marks are outstanding. A request that is cancelled stays in the inbox, so that does not end a mark.
//!
//! The stride follows the time that marks spend in the inbox, so that a window fills a long path and not the inbox (Brakmo, Peterson: "TCP Vegas", 1995).
//! Requests that have too little time left yield to the others, or a lasting overload would leave the holder only such requests (Maurer: "Fail at Scale", 2015).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{Audit, NodeId, RoleName, Time};

use crate::api::{CallId, Origin};

/// A holder's incarnation, and the role.
pub(super) type WindowKey = (Origin, RoleName);

/// What a window has to know of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) call: CallId,
    pub(super) bytes: usize,
    pub(super) deadline: Time,
}

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Send {
        is_mark: bool,
    },
    /// `turn` is its place in the line.
    Wait {
        turn: u64,
    },
}

#[derive(Debug, Default)]
pub(super) struct Windows {
    windows: BTreeMap<WindowKey, Window>,
    /// The window of each outstanding mark.
    marks: BTreeMap<(CallId, Origin), RoleName>,
    /// The windows that may have room for a waiting request.
    opened: Vec<WindowKey>,
    last_turn: u64,
}

#[derive(Debug)]
struct Window {
    stride: u32,
    /// How many requests were sent since the last mark.
    unmarked: u32,
    marks: Vec<Mark>,
    /// How long the last mark was outstanding, and the shortest such time.
    latest: Duration,
    fastest: Duration,
    /// The waiting requests by their turns: those that have enough time left, and the others.
    timely: BTreeMap<u64, Waiting>,
    late: BTreeMap<u64, Waiting>,
    waiting_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    request: Request,
    sent_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    request: Request,
    /// A request that left after this could only end as unknown.
    send_by: Time,
}

impl Default for Window {
    fn default() -> Self {
        Window {
            stride: STRIDE_INITIAL,
            unmarked: 0,
            marks: Vec::new(),
            latest: Duration::ZERO,
            fastest: Duration::MAX,
            timely: BTreeMap::new(),
            late: BTreeMap::new(),
            waiting_bytes: 0,
        }
    }
}

impl Window {
    fn is_open(&self) -> bool {
        self.marks.len() < MARKS_MAX
    }

    fn has_waiting(&self) -> bool {
        !self.timely.is_empty() || !self.late.is_empty()
    }

    fn is_idle(&self) -> bool {
        self.marks.is_empty() && !self.has_waiting()
    }

    fn is_stalled(&self, now: Time) -> bool {
        !self.is_open() && now.since(self.marks[0].sent_at) >= STALLED_AFTER
    }

    /// Counts a request that is being sent, and returns whether it is a mark.
    fn count(&mut self, now: Time, request: Request) -> bool {
        self.unmarked += 1;
        if self.unmarked < self.stride {
            return false;
        }
        self.unmarked = 0;
        self.marks.push(Mark {
            request,
            sent_at: now,
        });
        true
    }

    /// Adapts the stride to a mark that has spent `in_inbox` in the holder's inbox.
    fn adapt(&mut self, now: Time, mark: Mark, in_inbox: Duration) {
        self.latest = now.since(mark.sent_at);
        self.fastest = self.fastest.min(self.latest);
        let target = IN_INBOX_MAX.min(mark.request.deadline.since(mark.sent_at) / 4);
        // A holder's machine may be so busy that requests wait before they reach the inbox.
        let is_congested =
            self.stride >= STRIDE_INITIAL && self.latest - self.fastest > IN_INBOX_MAX;
        if in_inbox > target {
            let scaled = u128::from(self.stride) * target.as_nanos() / in_inbox.as_nanos();
            self.stride = (scaled as u32).max(1);
        } else if is_congested {
            self.stride = (self.stride / 2).max(STRIDE_INITIAL);
        } else if in_inbox <= target / 4 && self.has_waiting() {
            self.stride = (2 * self.stride).min(STRIDE_MAX);
        }
    }

    /// Takes the next request to send out of the line. Those for which it is too late just leave the line.
    fn pop_waiting(&mut self, now: Time) -> Option<Request> {
        while let Some((turn, waiting)) = self.timely.pop_first() {
            if now + 2 * self.latest < waiting.request.deadline && now < waiting.send_by {
                self.waiting_bytes -= waiting.request.bytes;
                return Some(waiting.request);
            }
            self.late.insert(turn, waiting);
        }
        while let Some((_, waiting)) = self.late.pop_first() {
            self.waiting_bytes -= waiting.request.bytes;
            if now < waiting.send_by {
                return Some(waiting.request);
            }
        }
        None
    }
}

impl Windows {
    /// Whether a request may have to be counted, given the number of calls that are outstanding at its node.
    #[inline]
    pub(super) fn may_apply(&self, outstanding: u32) -> bool {
        outstanding >= STRIDE_INITIAL || !self.windows.is_empty()
    }

    /// Decides what happens to a new request.
    pub(super) fn enter(
        &mut self,
        now: Time,
        key: WindowKey,
        outstanding: u32,
        request: Request,
    ) -> Verdict {
        let window = match self.windows.get_mut(&key) {
            Some(window) => window,
            None if outstanding < STRIDE_INITIAL => return Verdict::Send { is_mark: false },
            None => create(&mut self.windows, key.clone()),
        };
        if window.is_open() && !window.has_waiting() {
            let is_mark = window.count(now, request);
            if is_mark {
                self.marks.insert((request.call, key.0), key.1);
            }
            return Verdict::Send { is_mark };
        }
        self.last_turn += 1;
        let send_by = now + request.deadline.since(now) / 10 * 9;
        (window.timely).insert(self.last_turn, Waiting { request, send_by });
        window.waiting_bytes += request.bytes;
        Verdict::Wait {
            turn: self.last_turn,
        }
    }

    /// A request was given up, and may still be in the inbox. So the next ones are counted, however few are outstanding.
    pub(super) fn on_abandoned(&mut self, key: WindowKey) {
        create(&mut self.windows, key);
    }

    /// A holder says that a request is not in its inbox, which matters if it is a mark.
    #[inline]
    pub(super) fn on_answer(&mut self, now: Time, call: CallId, from: Origin, in_inbox: Duration) {
        if self.marks.is_empty() {
            return;
        }
        let Some(role) = self.marks.remove(&(call, from)) else {
            return;
        };
        let key = (from, role);
        if let Some(window) = self.windows.get_mut(&key)
            && let Some(&mark) = window.marks.iter().find(|mark| mark.request.call == call)
        {
            window.marks.retain(|mark| mark.request.call != call);
            window.adapt(now, mark, in_inbox);
            self.opened.push(key);
        }
    }

    /// Ends the marks at the holders whose sessions have ended.
    pub(super) fn end_marks_at(&mut self, has_ended: impl Fn(Origin) -> bool) {
        self.marks.retain(|(_, holder), _| !has_ended(*holder));
        for (key, window) in self.windows.iter_mut().filter(|(key, _)| has_ended(key.0)) {
            window.marks.clear();
            self.opened.push(key.clone());
        }
    }

    /// A waiting request has ended, or goes to another holder.
    pub(super) fn end_waiting(&mut self, key: &WindowKey, turn: u64) {
        if let Some(window) = self.windows.get_mut(key)
            && let Some(waiting) = (window.timely.remove(&turn)).or(window.late.remove(&turn))
        {
            window.waiting_bytes -= waiting.request.bytes;
        }
    }

    #[inline]
    pub(super) fn may_have_due(&self) -> bool {
        !self.opened.is_empty()
    }

    /// The next waiting request for which there is room, and whether it is a mark.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<(CallId, bool)> {
        while let Some(key) = self.opened.last() {
            if let Some(window) = self.windows.get_mut(key)
                && window.is_open()
            {
                if let Some(request) = window.pop_waiting(now) {
                    let is_mark = window.count(now, request);
                    if is_mark {
                        self.marks.insert((request.call, key.0), key.1.clone());
                    }
                    return Some((request.call, is_mark));
                }
                if window.is_idle() {
                    self.windows.remove(key);
                }
            }
            self.opened.pop();
        }
        None
    }

    /// The bytes of the requests that wait for a holder of a role.
    #[inline]
    pub(super) fn waiting_bytes(&self, holder: Origin, role: &RoleName) -> usize {
        self.get(holder, role)
            .map_or(0, |window| window.waiting_bytes)
    }

    /// Whether a further request would have to wait.
    pub(super) fn is_closed(&self, holder: Origin, role: &RoleName) -> bool {
        self.get(holder, role)
            .is_some_and(|window| !window.is_open())
    }

    /// Whether any window may be closed.
    #[inline]
    pub(super) fn has_marks(&self) -> bool {
        !self.marks.is_empty()
    }

    /// For each role, the holders that have taken nothing for a while.
    pub(super) fn stalled(&self, now: Time) -> BTreeMap<RoleName, Stalled> {
        let mut by_role: BTreeMap<RoleName, Stalled> = BTreeMap::new();
        let windows = self.windows.iter();
        for ((holder, role), window) in windows.filter(|(_, window)| window.is_stalled(now)) {
            let stalled = by_role.entry(role.clone()).or_default();
            stalled.nodes.insert(holder.node);
            let waiting = window.late.values().chain(window.timely.values());
            (stalled.waiting).extend(waiting.map(|waiting| waiting.request.call));
        }
        by_role
    }

    #[inline]
    fn get(&self, holder: Origin, role: &RoleName) -> Option<&Window> {
        self.has_marks()
            .then(|| self.windows.get(&(holder, role.clone())))?
    }

    /// The outstanding marks, each with its holder.
    pub(super) fn show(
        &self,
        is_waiting: impl Fn(CallId) -> bool,
        audit: &mut Audit,
    ) -> Vec<(CallId, Origin)> {
        let mut marks = Vec::new();
        for ((holder, _), window) in &self.windows {
            let mut bytes = 0;
            for waiting in window.timely.values().chain(window.late.values()) {
                bytes += waiting.request.bytes;
                audit.require(
                    is_waiting(waiting.request.call),
                    "a window queues only unsent requests",
                );
                audit.require(
                    window.marks.len() == MARKS_MAX,
                    "a request waits only at a closed window",
                );
            }
            audit.require(
                bytes == window.waiting_bytes,
                "a window counts the bytes of its requests",
            );
            audit.require(
                window.marks.len() <= MARKS_MAX && window.stride > 0,
                "a window of requests stays within its bounds",
            );
            marks.extend(window.marks.iter().map(|mark| (mark.request.call, *holder)));
        }
        marks
    }
}

/// The holders of one role that take nothing, and the requests that wait for them.
#[derive(Default)]
pub(super) struct Stalled {
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) waiting: Vec<CallId>,
}

/// The window with this key, which is created if there is none.
fn create(windows: &mut BTreeMap<WindowKey, Window>, key: WindowKey) -> &mut Window {
    if windows.len() % PRUNED_EVERY == PRUNED_EVERY - 1 && !windows.contains_key(&key) {
        windows.retain(|_, window| !window.is_idle());
    }
    windows.entry(key).or_default()
}

/// A node with fewer outstanding calls than this gets no window.
const STRIDE_INITIAL: u32 = 64;
const STRIDE_MAX: u32 = 1 << 15;
/// With two marks, the program has requests to take while the next ones travel.
const MARKS_MAX: usize = 2;
/// How long requests should wait in an inbox, unless their timeout is short; a guess.
const IN_INBOX_MAX: Duration = Duration::from_millis(200);
/// Calls go to other holders when one has taken none for this long.
pub(super) const STALLED_AFTER: Duration = Duration::from_millis(500);
/// Idle windows are dropped whenever this many have been added.
const PRUNED_EVERY: usize = 1_024;
