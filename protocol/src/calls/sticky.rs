//! Keeps the calls with one sticky key in order when their holder gives the role up.
//!
//! The holder hands back the calls that it has not begun, and later calls would reach the next holder before these.
//! So all of them wait at this node until the former holder has begun or handed back its last one, and then leave in the order of their ids.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::{Audit, RoleName};

use crate::api::CallId;
use crate::link::session::Recipient;

/// A role, and the hash of a sticky key.
pub(super) type StickyKey = (RoleName, u32);

/// The keys that have outstanding calls.
#[derive(Debug, Default)]
pub(super) struct StickyKeys {
    lines: BTreeMap<StickyKey, Line>,
    /// The key of each line's `watched` request.
    watched: BTreeMap<CallId, StickyKey>,
    /// The keys whose waiting calls may leave.
    due: Vec<StickyKey>,
}

#[derive(Debug)]
struct Line {
    holder: Recipient,
    /// The calls that this holder may still hand back.
    placed: BTreeSet<CallId>,
    waiting: BTreeSet<CallId>,
    /// The last request at a former holder, which reports when that has left its inbox.
    watched: Option<CallId>,
}

/// What happens to a call with a sticky key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Send,
    /// It is the first to wait for these calls at the former holder.
    WaitFor(Vec<CallId>),
    Wait,
}

impl StickyKeys {
    /// Decides what happens to a call for which `holder` was chosen.
    pub(super) fn enter(
        &mut self,
        key: StickyKey,
        call: CallId,
        holder: Recipient,
        has_given_up: impl FnOnce(Recipient) -> bool,
    ) -> Admission {
        let line = self.lines.entry(key).or_insert_with(|| Line {
            holder,
            placed: BTreeSet::new(),
            waiting: BTreeSet::new(),
            watched: None,
        });
        if !line.waiting.is_empty() {
            line.waiting.insert(call);
            return Admission::Wait;
        }
        if line.holder != holder {
            if has_given_up(line.holder) {
                line.waiting.insert(call);
                return Admission::WaitFor(line.placed.iter().copied().collect());
            }
            line.holder = holder;
            line.placed.clear();
        }
        line.placed.insert(call);
        Admission::Send
    }

    /// A call has ended, or is about to be placed again.
    pub(super) fn leave(&mut self, key: StickyKey, call: CallId) {
        if let Some(line) = self.lines.get_mut(&key) {
            line.placed.remove(&call);
            line.waiting.remove(&call);
            self.review(key);
        }
    }

    pub(super) fn watch(&mut self, key: StickyKey, call: CallId) {
        if let Some(line) = self.lines.get_mut(&key) {
            if let Some(earlier) = line.watched.replace(call) {
                self.watched.remove(&earlier);
            }
            self.watched.insert(call, key);
        }
    }

    #[inline]
    pub(super) fn is_watched(&self, call: CallId) -> bool {
        !self.watched.is_empty() && self.watched.contains_key(&call)
    }

    /// A request has left its holder's inbox, and so have the earlier calls with its key.
    ///
    /// A refused request may never have been in that inbox, and says nothing about the others. Those are returned, to be watched instead.
    pub(super) fn on_left_inbox(&mut self, call: CallId) -> Vec<CallId> {
        let Some(key) = self.watched.remove(&call) else {
            return Vec::new();
        };
        let Some(line) = self.lines.get_mut(&key) else {
            return Vec::new();
        };
        if !line.placed.contains(&call) {
            return line.placed.iter().copied().collect();
        }
        line.placed.retain(|placed| *placed > call);
        self.review(key);
        Vec::new()
    }

    #[inline]
    pub(super) fn may_have_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// The waiting calls of a key that has none left at its former holder.
    pub(super) fn pop_due(&mut self) -> Option<BTreeSet<CallId>> {
        while let Some(key) = self.due.pop() {
            if (self.lines.get(&key)).is_some_and(|line| line.placed.is_empty()) {
                return self.remove(&key);
            }
        }
        None
    }

    pub(super) fn len(&self) -> usize {
        self.lines.len() + self.watched.len()
    }

    /// Removes a line, and returns its waiting calls.
    fn remove(&mut self, key: &StickyKey) -> Option<BTreeSet<CallId>> {
        let line = self.lines.remove(key)?;
        if let Some(call) = line.watched {
            self.watched.remove(&call);
        }
        Some(line.waiting)
    }

    fn review(&mut self, key: StickyKey) {
        let line = &self.lines[&key];
        if !line.placed.is_empty() {
            return;
        }
        if line.waiting.is_empty() {
            self.remove(&key);
        } else {
            self.due.push(key);
        }
    }

    /// `waiting` is the number of calls that are marked as waiting behind their keys.
    pub(super) fn audit(
        &self,
        waiting: usize,
        is_outstanding: impl Fn(CallId) -> bool,
        audit: &mut Audit,
    ) {
        let mut in_lines = 0;
        for line in self.lines.values() {
            in_lines += line.waiting.len();
            let has_cause =
                !line.placed.is_empty() && line.placed.iter().all(|call| is_outstanding(*call));
            audit.require(has_cause, "a sticky key waits only for outstanding calls");
        }
        audit.require(
            in_lines == waiting,
            "a call that waits behind its key is in the key's line",
        );
    }
}
