//! A member's side of an eviction; `sender::evict` describes the exchange.
//!
//! The member delivers what it has, asks to rejoin when its program has taken all of it, and reports the messages in between as `Lagged`.

use std::time::Duration;

use rolecast_membership::{Registration, Time};

use crate::api::mode::Order;
use crate::api::{FlowId, LargeEnd, Origin};
use crate::context::{Context, Notice};
use crate::link::session::Recipient;
use crate::link::stream::Cargo;
use crate::receiver::{FlowIn, Receiver};
use crate::wire::dest_set::DestEvicted;
use crate::wire::{DataHead, FlowKey, SEQ_MAX};

/// The receiver's state while it is evicted from a flow.
#[derive(Debug)]
pub(crate) struct EvictedIn {
    /// The last message that was addressed to this node.
    upto: u64,
    since: Time,
    /// Whether the origin was asked to readmit this node.
    asked: bool,
    /// Whether this node lags: the origin keeps the last message of each key for it (`KeepLast`).
    lags: bool,
}

impl FlowIn {
    /// Records that no message above `upto` is addressed to this node.
    /// If the node lags, `lags` is the last message known to exist, and the origin later sends what it kept of those and of later ones.
    pub(super) fn on_evicted(&mut self, now: Time, upto: u64, lags: Option<u64>) {
        let further = self.evicted.as_ref().is_some_and(|e| e.upto < upto);
        if self.evicted.is_none() || lags.is_some() && further {
            self.evicted = Some(EvictedIn {
                upto,
                since: now,
                asked: false,
                lags: lags.is_some(),
            });
            self.know_upto(now, lags.unwrap_or(upto));
            if lags.is_none() {
                self.may_miss_after = self.may_miss_after.max(Some(upto));
            }
        }
    }

    /// Tells the inboxes that they may have been left behind, because the origin has ended without saying what they missed.
    pub(crate) fn report_if_left_behind(&mut self, cx: &mut Context) {
        let Some(last) = self.may_miss_after.take() else {
            return;
        };
        if let Some(outlet) = self.inbox().filter(|_| self.held() <= last) {
            cx.report_left_behind(&outlet.role, self.key.origin());
        }
    }

    /// Whether the origin has evicted this node and keeps no messages for it.
    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted.as_ref().is_some_and(|evicted| !evicted.lags)
    }

    /// The evicted members that may still miss a message which was also addressed to this node.
    pub(crate) fn evicted_members(&self) -> impl Iterator<Item = &DestEvicted> {
        let evicted = self.newest_dest_set().map(|known| &known.set.evicted[..]);
        let evicted = evicted.unwrap_or_default().iter();
        evicted.filter(|evicted| evicted.upto >= self.marks.start || evicted.lags.is_some())
    }

    /// Whether only the origin keeps the first missing message for this node, because this node lags.
    pub(crate) fn is_kept_by_origin(&self) -> bool {
        let lags = |evicted: &EvictedIn| evicted.lags && evicted.upto <= self.held();
        self.evicted.as_ref().is_some_and(lags)
    }

    /// Skips messages that the origin will not send, up to `upto` or to the next buffered batch.
    /// Returns the skipped range, if it is not empty.
    pub(crate) fn leave_out(&mut self, now: Time, upto: u64) -> Option<(u64, u64)> {
        let early = self.early.first();
        let upto = early.map_or(upto, |(first, _)| upto.min(first - 1));
        let first = self.marks.watermark + 1;
        if upto < first {
            return None;
        }
        self.marks.watermark = upto;
        self.missing_since = None;
        self.know_upto(now, upto);
        Some((first, upto))
    }

    /// When the missing messages are given up, if this node is evicted.
    /// By then, whatever the origin sent before the eviction has arrived or was dropped in flight.
    pub(super) fn evicted_gives_up_at(&self, gap_after: Duration) -> Option<Time> {
        let evicted = self.evicted.as_ref().filter(|evicted| !evicted.lags)?;
        Some(self.missing_since?.max(evicted.since) + gap_after)
    }

    /// Returns the last message addressed to this evicted node if it is time to ask for readmission, and marks the request as sent.
    /// It is time when the application has taken every message that it will get.
    fn take_rejoin(&mut self) -> Option<u64> {
        let taken = self.untaken.is_empty() && self.inbox.is_some();
        let evicted = self.evicted.as_mut()?;
        let done = taken && self.marks.watermark >= evicted.upto && !evicted.asked;
        evicted.asked |= done;
        done.then_some(evicted.upto)
    }

    /// Handles the origin readmitting this node from message `start` on.
    /// Returns the first and the last message that this node will not get, if it was evicted and does not merely lag.
    pub(super) fn on_readmitted(&mut self, now: Time, start: u64) -> Option<(u64, u64)> {
        let evicted = self.evicted.as_ref()?;
        if start <= evicted.upto {
            return None;
        }
        let lags = evicted.lags;
        let upto = evicted.upto;
        self.evicted = None;
        self.may_miss_after = None;
        if lags {
            // The origin itself sends the kept messages before `start`, and a `LeftOut` in place of the others.
            return None;
        }
        let first = self.marks.watermark + 1;
        if let Some(safety) = &mut self.safety {
            if self.marks.watermark < upto {
                safety.restart(start);
            } else {
                safety.skip_to(start);
            }
        }
        self.marks.watermark = self.marks.watermark.max(start - 1);
        self.early.clear();
        self.just_arrived = None;
        self.marks.deps_satisfied_upto = self.marks.deps_satisfied_upto.max(start - 1);
        self.missing_since = None;
        self.note_upto(now, start - 1);
        self.marks.acked = self.marks.acked.max(start - 1);
        Some((first, start - 1))
    }
}

impl Receiver {
    /// Ends an incoming large payload whose origin evicted this node because its program read too slowly.
    pub(super) fn on_evicted_from_large(&mut self, cx: &mut Context, key: FlowKey) {
        self.end_incoming(cx, key, LargeEnd::Lagged);
    }

    /// Handles this node's eviction from an incoming flow.
    pub(super) fn on_evicted(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        upto: u64,
        lags: Option<u64>,
    ) {
        if let Some(flow) = self.flows.get_mut(&key) {
            flow.on_evicted(now, upto, lags);
            cx.on_evicted_from(key);
            self.rejoin_if_done(cx, key);
        }
    }

    /// Asks the origin for readmission, if the program has taken all messages that this node has.
    pub(crate) fn rejoin_if_done(&mut self, cx: &mut Context, key: FlowKey) {
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        let Some(upto) = flow.take_rejoin() else {
            return;
        };
        if flow.own_epoch() != cx.me.epoch {
            return;
        }
        let head = DataHead::Rejoin {
            flow: key.flow,
            registration: flow.registration(),
            upto,
        };
        let to = Recipient {
            node: key.origin,
            epoch: key.epoch,
        };
        // Another member may have reported the eviction before this node learned of this incarnation of the origin.
        cx.link_layer().enter_incarnation(to.node, to.epoch);
        cx.push(to, &head, bytes::Bytes::new(), Cargo::Plain);
    }

    /// Handles this node's readmission from message `start` on; does nothing if it was not evicted.
    pub(super) fn on_readmitted(&mut self, cx: &mut Context, now: Time, key: FlowKey, start: u64) {
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        let Some((first, last)) = flow.on_readmitted(now, start) else {
            return;
        };
        if let Some(inbox) = flow.inbox() {
            cx.report_lag(&inbox, key, first, last);
        }
        cx.notify(Notice::Readmitted(key));
    }

    /// Handles a `LeftOut`: the origin will send no more messages up to `upto`.
    pub(crate) fn on_left_out(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: Origin,
        id: FlowId,
        registration: Registration,
        upto: u64,
    ) -> Result<(), &'static str> {
        let key = FlowKey {
            origin: from.node,
            epoch: from.epoch,
            flow: id,
        };
        let Some(flow) = self.flows.get(&key) else {
            return Ok(());
        };
        if flow.mode.holds_back() || flow.mode.order != Order::Fifo || id.is_large() {
            return Err("a flow that leaves something out and must not");
        }
        if upto > SEQ_MAX {
            return Err("impossible messages that are left out");
        }
        if (flow.registration(), flow.own_epoch()) != (registration, cx.me.epoch) {
            return Ok(());
        }
        while let Some(flow) = self.flows.get_mut(&key)
            && let Some((first, last)) = flow.leave_out(now, upto)
        {
            if let Some(inbox) = flow.inbox() {
                cx.report_superseded(&inbox, key, first, last);
            }
            self.deliver_ready(cx, now, key);
        }
        self.ack_later(now, key);
        self.rejoin_if_done(cx, key);
        Ok(())
    }
}
