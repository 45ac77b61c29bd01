//! Finds the holders whose nodes answer, but whose programs have stopped taking calls out of their inboxes.
//!
//! A long wait for a reply does not show that, because the program may be working on the request.
//! So the caller sends a watch after each request that is slow, and the holder answers the watch when the request has left its inbox.
//! A one-way message needs no watch, because its own answer says the same.
//!
//! New calls avoid a holder that has taken none of these calls for a while, and the node reports the holder as stuck.
//! A call that has timed out stays in the inbox, so the holder remains avoided until it reads again.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{INTERNAL_PREFIX, NodeId, RoleName, Time};

use crate::api::{CallId, CallKind, Origin};
use crate::calls::window::{STALLED_AFTER, WindowKey};
use crate::calls::{Call, Calls, Kind, SingleCall};
use crate::context::{Context, STUCK_AFTER};
use crate::link::session::Recipient;
use crate::link::stream::StreamName;

/// The slow calls that are not known to have left their inboxes.
#[derive(Debug, Default)]
pub(crate) struct Unread {
    /// Whether some call may need a look at the next tick.
    pub(crate) needs_review: bool,
    /// The role of each call.
    calls: BTreeMap<(CallId, Origin), RoleName>,
    inboxes: BTreeMap<WindowKey, UnreadInbox>,
    /// The holders that were stuck at the last tick, each with the start of its stall.
    pub(crate) stuck: Vec<(Time, RoleName, NodeId)>,
}

#[derive(Debug)]
struct UnreadInbox {
    calls: usize,
    /// When the holder last took one of the calls, or when the first was added.
    since: Time,
}

impl Unread {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }

    /// Whether a holder of a role has taken none of this node's calls for a while.
    pub(super) fn is_stalled(&self, now: Time, holder: Origin, role: &RoleName) -> bool {
        let inbox = self.inboxes.get(&(holder, role.clone()));
        inbox.is_some_and(|inbox| now.since(inbox.since) >= STALLED_AFTER)
    }

    /// A holder has answered a call or its watch, so the call is not in the inbox.
    #[cold]
    pub(super) fn on_answer(&mut self, now: Time, call: CallId, from: Origin) {
        let Some(role) = self.calls.remove(&(call, from)) else {
            return;
        };
        let key = (from, role);
        if let Some(inbox) = self.inboxes.get_mut(&key) {
            inbox.since = now;
            inbox.calls -= 1;
            if inbox.calls == 0 {
                self.inboxes.remove(&key);
            }
        }
    }

    /// Forgets the holders whose sessions have ended.
    pub(super) fn forget(&mut self, has_ended: impl Fn(Origin) -> bool) {
        self.calls.retain(|(_, holder), _| !has_ended(*holder));
        self.inboxes.retain(|(holder, _), _| !has_ended(*holder));
    }

    /// Adds a call. Returns false if enough calls of that inbox are being followed.
    fn insert(&mut self, now: Time, call: CallId, key: WindowKey) -> bool {
        let empty = UnreadInbox {
            calls: 0,
            since: now,
        };
        let inbox = self.inboxes.entry(key.clone()).or_insert(empty);
        if inbox.calls >= FOLLOWED_MAX {
            return false;
        }
        let (holder, role) = key;
        if self.calls.insert((call, holder), role).is_none() {
            inbox.calls += 1;
        }
        true
    }
}

impl Calls {
    /// Begins to follow the calls that have become slow, and updates the list of stuck holders; call it at every tick.
    pub(crate) fn review_unread(&mut self, cx: &mut Context, now: Time) {
        if !self.unread.needs_review {
            return;
        }
        let is_unchecked = |call: &Call| match &call.kind {
            Kind::SingleCall(one) => one.unchecked_since.is_some(),
            Kind::All { .. } => false,
        };
        let unchecked = self.by_id.select(|call| is_unchecked(call));
        let has_unchecked = !unchecked.is_empty();
        for call in unchecked {
            self.follow_if_slow(cx, now, call);
        }
        let unread = &mut self.unread;
        unread.forget(|holder| has_gone(cx, holder));
        unread.stuck.clear();
        for ((holder, role), inbox) in &mut unread.inboxes {
            if !answers_promptly(cx, *holder) {
                inbox.since = now;
            } else if now.since(inbox.since) >= STUCK_AFTER {
                unread.stuck.push((inbox.since, role.clone(), holder.node));
            }
        }
        unread.needs_review = has_unchecked || !unread.is_empty();
    }

    fn follow_if_slow(&mut self, cx: &mut Context, now: Time, call: CallId) {
        let kind = self.by_id.get_mut(call).map(|call| &mut call.kind);
        let Some(Kind::SingleCall(one)) = kind else {
            return;
        };
        let is_request = one.kind == CallKind::Request;
        if !is_read_by_program(&one.role) || is_request && !one.has_window() {
            one.unchecked_since = None;
            return;
        }
        let is_slow = (one.unchecked_since).is_some_and(|since| now.since(since) >= SLOW_AFTER);
        if is_slow && has_arrived(cx, one) && self.unread.insert(now, call, one.window()) {
            one.unchecked_since = None;
            let at = one.at;
            if is_request {
                self.send_watch(cx, call, at);
            }
        }
    }
}

/// Whether a program reads the inbox of a role. The library itself reads those of internal roles.
pub(super) fn is_read_by_program(role: &RoleName) -> bool {
    !role.as_str().starts_with(INTERNAL_PREFIX)
}

/// Whether the holder's node has acknowledged the frame of a call.
fn has_arrived(cx: &Context, one: &SingleCall) -> bool {
    let peer = cx.links.get(one.at.node);
    let session = peer.and_then(|peer| peer.session.as_ref());
    (session.zip(one.frame))
        .is_none_or(|(session, frame)| session.stream(StreamName::Data).is_settled_upto(frame))
}

fn has_gone(cx: &Context, Origin { node, epoch }: Origin) -> bool {
    if node == cx.me.id {
        return epoch != cx.me.epoch;
    }
    let member = cx.group.membership.member(node);
    member.is_none_or(|member| member.record.identity.epoch != epoch)
}

/// Whether a missing answer says something about the holder's program, and not about its node or the link.
fn answers_promptly(cx: &Context, Origin { node, epoch }: Origin) -> bool {
    let holder = Recipient { node, epoch };
    node == cx.me.id
        || cx.is_in_touch(holder)
            && !cx.links.is_silent(node)
            && cx.stream_in_transit(holder, StreamName::Data).is_none()
}

/// A call that is answered sooner is not worth a watch; a guess.
const SLOW_AFTER: Duration = Duration::from_millis(100);
/// The most calls that are followed in one inbox. With more outstanding requests, a window applies too.
const FOLLOWED_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traces::net::Net;

    /// Nodes 2 and 3 hold a role, and node 1 has sent each a request that stays unanswered.
    fn ask_both(stop: &[&str]) -> Net {
        let mut net = Net::new();
        let start = ["start 1", "start 2", "start 3", "hold 2 db", "hold 3 db"];
        let ask = ["ask 1 db first", "ask 1 db second"];
        for line in [&start[..], &["quietly 2000"], stop, &ask].concat() {
            net.command(line);
        }
        net
    }

    fn stuck_after(net: &mut Net, seconds: u64) -> Vec<(RoleName, NodeId)> {
        net.run(Duration::from_secs(seconds));
        net.engines[&1].stuck_holders()
    }

    #[test]
    fn a_holder_that_leaves_a_request_in_its_inbox_is_named_until_it_reads() {
        let mut net = ask_both(&["stop 3 db"]);
        let stuck = ("db".parse().unwrap(), net.engines[&3].identity().id);
        assert_eq!(stuck_after(&mut net, 2), []);
        assert_eq!(stuck_after(&mut net, 2), std::slice::from_ref(&stuck));
        assert_eq!(stuck_after(&mut net, 30), [stuck], "after the timeout");
        net.command("go 3 db");
        assert_eq!(stuck_after(&mut net, 1), []);
    }

    #[test]
    fn a_holder_that_works_long_on_a_request_is_not_named() {
        let mut net = ask_both(&[]);
        assert_eq!(stuck_after(&mut net, 4), []);
    }
}
