//! Calls leave a holder that has fallen [silent](crate::link::silence), if any holder will do.
//!
//! A call that has not left this node moves to another holder.
//! An idempotent request that has left is *copied* to another holder, and the first result counts (Dean, Barroso: "The Tail at Scale", 2013).
//! The original is not given up, so a holder that was wrongly taken for silent loses no work.

use std::collections::BTreeSet;

use rolecast_membership::{Epoch, NodeId};

use crate::api::{Answer, CallId, Origin, Pick, Refusal, Target};
use crate::calls::Calls;
use crate::calls::call::{report_answer, role_at, withdraw};
use crate::context::Context;
use crate::link::session::Recipient;
use crate::wire::WireAnswer;

/// The copies of an idempotent request.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// The copies that have not been answered.
    open: Vec<Placement>,
    /// Whether a holder has failed with a copy, so that the request may have run.
    is_any_lost: bool,
}

/// Where a request or one of its copies was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placement {
    pub(super) at: Recipient,
    /// The number of its frame in the session with that holder.
    pub(super) frame: Option<u64>,
}

impl Calls {
    /// Whether [`Calls::watch_idempotent`] has work to do.
    #[inline]
    pub(crate) fn has_idempotent(&self) -> bool {
        !self.idempotent.is_empty()
    }

    /// Moves or copies the calls that wait for a node which has fallen silent.
    pub(crate) fn on_silence(&mut self, cx: &mut Context, node: NodeId) {
        let mut calls = BTreeSet::from_iter(self.awaiting_before(node, Epoch(u64::MAX)));
        calls.extend(self.idempotent.keys());
        for call in calls {
            self.fail_over(cx, call);
        }
    }

    /// Probes the holders of idempotent requests, which may die while they work, and copies the requests that have found no other holder so far.
    pub(crate) fn watch_idempotent(&mut self, cx: &mut Context) {
        for call in Vec::from_iter(self.idempotent.keys().copied()) {
            self.fail_over(cx, call);
            for holder in self.holders_of_call(call) {
                cx.probe_for_silence(holder);
            }
        }
    }

    /// The holders that have a call or a copy of it.
    fn holders_of_call(&mut self, call: CallId) -> Vec<Recipient> {
        let mut holders = Vec::from_iter(self.single_mut(call).map(|one| one.at));
        holders.extend(self.copies_of(call).iter().map(|copy| copy.at));
        holders
    }

    pub(super) fn copies_of(&self, call: CallId) -> &[Placement] {
        self.idempotent
            .get(&call)
            .map_or(&[], |copies| &copies.open)
    }

    /// Moves or copies a call, if all the holders that have it are silent.
    fn fail_over(&mut self, cx: &mut Context, call: CallId) {
        if !self
            .holders_of_call(call)
            .iter()
            .all(|holder| cx.links.is_silent(holder.node))
        {
            return;
        }
        let Some(other) = self.choose_substitute(cx, call) else {
            return;
        };
        let is_copied = self.is_copied(call);
        let one = self
            .single_mut(call)
            .expect("a call with a substitute is outstanding");
        let original = one.at;
        // A long payload may still be travelling, and a copy would compete with it.
        let is_worth_a_copy =
            one.payload.bytes.len() <= COPIED_BYTES_MAX || !cx.is_in_touch(original);
        if !is_copied && withdraw(cx, one) {
            if let Some((one, deadline)) = self.remove_one_at(call, original.node) {
                self.place_at(cx, call, one, other, deadline);
            }
        } else if is_worth_a_copy && self.idempotent.contains_key(&call) {
            // The original is listed as the copy, so that the request reaches the other holder like any call.
            let copy = Placement {
                at: other,
                frame: None,
            };
            self.exchange_with_copy(cx, call, copy);
            self.send(cx, call, false);
        }
    }

    /// A holder that answers, is ready, has room, and has not been tried.
    fn choose_substitute(&mut self, cx: &mut Context, call: CallId) -> Option<Recipient> {
        let one = self.single_mut(call)?;
        let target = one.target.clone();
        let (Target::Any(role, pick) | Target::Near { role, pick, .. }) = &target else {
            return None;
        };
        if matches!(pick, Pick::Sticky(_)) {
            return None;
        }
        let bytes = one.payload.bytes.len();
        let tried = one.tried.clone();
        let kind = one.kind;
        let (node, epoch) = self.choose_holder(cx, &target, kind, &tried)?;
        let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
        let is_suitable = (node == cx.me.id || cx.links.is_responsive(node))
            && cx.group.is_ready(node, role)
            && !cx.links.is_stopping(node, epoch)
            && session
                .is_none_or(|session| session.bytes_max() + bytes <= cx.limits.session_bytes_max);
        is_suitable.then_some(Recipient { node, epoch })
    }

    /// Makes a request wait for the holder of `copy`, and lists its previous holder as one that has a copy.
    fn exchange_with_copy(&mut self, cx: &mut Context, call: CallId, copy: Placement) {
        let previous = self.redirect(cx, call, copy);
        let copies = self.idempotent.entry(call).or_default();
        copies.open.retain(|other| other.at != copy.at);
        copies.open.push(previous);
    }

    /// Makes a request that was sent wait for the holder of `copy`. Returns its previous placement.
    fn redirect(&mut self, cx: &mut Context, call: CallId, copy: Placement) -> Placement {
        let one = self
            .single_mut(call)
            .expect("a request with copies is outstanding");
        let previous = Placement {
            at: std::mem::replace(&mut one.at, copy.at),
            frame: std::mem::replace(&mut one.frame, copy.frame),
        };
        one.role = role_at(cx, copy.at.node, &one.target);
        one.tried.insert(previous.at.node);
        one.is_too_late = false;
        self.add_outstanding(previous.at.node, -1);
        self.add_outstanding(copy.at.node, 1);
        previous
    }

    /// Whether a request may have run at a holder other than its present one.
    pub(super) fn is_copied(&self, call: CallId) -> bool {
        self.idempotent
            .get(&call)
            .is_some_and(|copies| copies.is_any_lost || !copies.open.is_empty())
    }

    /// Handles a request whose holder `node` will give no result: it waits for a copy, or else ends as unknown.
    pub(super) fn fall_back_on_copy(&mut self, cx: &mut Context, call: CallId, node: NodeId) {
        if self.single_mut(call).is_none_or(|one| one.at.node != node) {
            return;
        }
        if let Some(copy) = self
            .idempotent
            .get_mut(&call)
            .and_then(|copies| copies.open.pop())
        {
            self.redirect(cx, call, copy);
        } else {
            self.remove(call);
            self.idempotent.remove(&call);
            report_answer(cx, call, node, Answer::Unknown, true);
        }
    }

    /// Records that the holder of a request has failed, and may have run it.
    pub(super) fn on_holder_lost(&mut self, cx: &mut Context, call: CallId, node: NodeId) {
        if let Some(copies) = self.idempotent.get_mut(&call) {
            copies.is_any_lost = true;
        }
        self.fall_back_on_copy(cx, call, node);
    }

    /// Forgets the copies at the incarnations of `node` before `epoch`.
    pub(super) fn lose_copies_at(&mut self, node: NodeId, epoch: Epoch) {
        for copies in self.idempotent.values_mut() {
            let before = copies.open.len();
            copies
                .open
                .retain(|copy| copy.at.node != node || copy.at.epoch >= epoch);
            copies.is_any_lost |= copies.open.len() < before;
        }
    }

    /// Handles an answer that may be to a copy. Returns whether it is the request's result.
    #[cold]
    pub(super) fn on_answer_to_copy(
        &mut self,
        cx: &mut Context,
        call: CallId,
        Origin { node, epoch }: Origin,
        answer: WireAnswer,
    ) -> bool {
        let from = Recipient { node, epoch };
        let Some(copies) = self.idempotent.get_mut(&call) else {
            return false;
        };
        let Some(&copy) = copies.open.iter().find(|copy| copy.at == from) else {
            return false;
        };
        if matches!(
            answer,
            WireAnswer::Refused(Refusal::NotHolder | Refusal::Busy)
        ) {
            copies.open.retain(|copy| copy.at != from);
            return false;
        }
        self.exchange_with_copy(cx, call, copy);
        true
    }

    /// Cancels the copies of a call that has ended.
    #[inline]
    pub(super) fn end_copies(&mut self, cx: &mut Context, call: CallId) {
        if self.has_idempotent() {
            self.cancel_copies(cx, call);
        }
    }

    #[inline(never)]
    fn cancel_copies(&mut self, cx: &mut Context, call: CallId) {
        for copy in self.idempotent.remove(&call).unwrap_or_default().open {
            self.send_cancel(cx, call, copy.at);
        }
    }
}

/// A longer request is copied only when membership suspects its holder too. This size takes a second on a link of 1 Mbit/s.
const COPIED_BYTES_MAX: usize = 128 << 10;
