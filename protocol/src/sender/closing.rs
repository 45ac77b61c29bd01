//! Opening and closing flows.
//!
//! A node keeps the flows that it used last. It closes an older one once every member has taken all its messages or is lost.
//! The next flow to the same role cannot overtake the closed one, because that was complete.
//!
//! Flows are closed hundreds at a time. Each node that may know one of them is then sent the whole set of closed ids, in its session.
//! If the sender dies before that, its flows are forgotten with its incarnation.
//!
//! A holder that takes nothing keeps its flows open; `shares` limits how many.

mod passed_over;
mod shares;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::error::OpenFlowError;
use crate::api::mode::{Mode, SlowMembers};
use crate::api::{Event, FlowId};
use crate::canary::planted;
use crate::context::{Context, TICK};
use crate::group::Holder;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::sender::closing::passed_over::Missed;
use crate::sender::closing::shares::Shares;
use crate::sender::evict::STALL_THRESHOLD;
use crate::sender::ids::RETELL_AFTER;
use crate::sender::stuck::Wait;
use crate::sender::{FlowOut, Sender};
use crate::vec_map::VecMap;
use crate::wire::{DataHead, encode_head};

/// How many of the flows that a node used last always stay open. It may have a third more.
pub const FLOWS_KEPT: usize = 1_536;
/// The most flows of one sender in which a holder may have unread messages before it is refused further ones.
pub const FLOWS_PER_RECEIVER_MAX: usize = 4_096;

/// What the sender keeps in order to close flows.
#[derive(Debug, Default)]
pub(crate) struct Closing {
    receivers: BTreeMap<NodeId, KnownFlows>,
    /// How many flows were opened since the last search for idle ones.
    opened: usize,
    pub(super) shares: Shares,
    missed: BTreeMap<NodeId, Missed>,
    /// The last tick, and the value of `Sender::uses` at that time.
    ticked_at: Option<Time>,
    uses_at_tick: u64,
    /// Whether the next search is due however few flows were opened.
    is_due: bool,
    /// The count of ids when all receivers were last told, if they ever were.
    retold_at: u64,
}

/// The flows that one node may know.
#[derive(Debug, Default)]
struct KnownFlows {
    /// The open flows of which it is or was a member.
    open: VecMap<FlowId, ()>,
    /// Whether any flow was closed that it may know.
    has_closed: bool,
    /// Its incarnation that was last told which flows are closed.
    told: Option<Epoch>,
}

impl Closing {
    /// Notes that these nodes may know a flow.
    pub(super) fn on_addressed(&mut self, id: FlowId, holders: &[Holder]) {
        for holder in holders.iter().filter(|_| !id.is_large()) {
            let known = self.receivers.entry(holder.node).or_default();
            known.open.insert(id, ());
        }
    }

    /// A member has made progress, so a flow that is waited for may be closable.
    pub(super) fn on_progress(&mut self, flow: &FlowOut) {
        if self.shares.on_progress(flow) {
            self.is_due = true;
        }
    }

    /// The holders because of which flows are refused.
    pub(super) fn waits(&self) -> impl Iterator<Item = Wait> {
        self.shares.waits()
    }

    fn count(&self, node: NodeId) -> usize {
        let known = self.receivers.get(&node);
        known.map_or(0, |known| known.open.len())
    }
}

impl FlowOut {
    /// Whether every member has taken every message, and this node has reported all that there is to report.
    fn is_complete(&self) -> bool {
        let last = self.next - 1;
        let mut members = self.members.iter();
        members.all(|(_, member)| member.is_active() && member.acked >= last)
            && self.in_flight.is_empty()
            && self.taken >= last
            && (self.safety.is_none() || self.safe_upto >= last)
    }

    /// Whether some node may have to be told that it missed messages: one that was declared down and may return, or one that missed messages of an earlier incarnation of this node.
    fn owes_report(&self, cx: &Context) -> bool {
        let may_return =
            |holder: &Holder| holder.node != cx.me.id && cx.group.live_epoch(holder.node).is_none();
        let mut members = self.members.iter();
        self.members.all_former().any(may_return)
            || members
                .any(|(holder, member)| holder.node != cx.me.id && !member.undelivered.is_empty())
    }
}

impl Sender {
    /// Returns the flow to a role with these settings, and creates it if there is none.
    pub(crate) fn open(
        &mut self,
        cx: &mut Context,
        now: Time,
        role: RoleName,
        mode: Mode,
        slow: SlowMembers,
    ) -> Result<FlowId, OpenFlowError> {
        let mode = check_settings(&role, mode, slow)?;
        let key = (role, mode, slow);
        if let Some(&id) = self.by_role.get(&key) {
            self.mark_used(id);
            return Ok(id);
        }
        let holders = cx.group.receivers_of(&key.0);
        let passed_over = self.admit_flow(cx, now, &key.0, mode, slow, &holders)?;
        let id = self.ids.take(|id| self.flows.contains_key(&id));
        let mut flow = FlowOut::new(id, key.0.clone(), mode, cx.me.id, cx.me.epoch);
        flow.set_slow_policy(slow);
        flow.passed_over = passed_over;
        self.flows.insert(id, flow);
        self.by_role.insert(key, id);
        self.closing.opened += 1;
        self.mark_used(id);
        self.set_holders(cx, id, &holders);
        Ok(id)
    }

    fn mark_used(&mut self, id: FlowId) {
        self.uses += 1;
        self.flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open")
            .used = self.uses;
    }

    /// Makes a search for idle flows due.
    pub(crate) fn tick_closing(&mut self, now: Time) {
        let closing = &mut self.closing;
        closing.is_due = true;
        closing.uses_at_tick = self.uses;
        let before = closing.ticked_at.replace(now);
        if before.is_some_and(|before| now.since(before) > TICK + STALL_THRESHOLD) {
            closing.shares.restart_refusals(now);
        }
    }

    /// Whether this incarnation has closed a flow with this id, or will not use the id for long.
    pub(crate) fn has_closed(&self, id: FlowId) -> bool {
        !id.is_large() && !self.ids.is_ahead(id) && !self.flows.contains_key(&id)
    }

    /// Whether it is time to look for flows that can be closed.
    #[inline]
    pub(crate) fn is_closing_due(&self, kept: usize) -> bool {
        self.by_role.len() > kept && (self.closing.is_due || self.closing.opened > kept / 3)
    }

    /// Closes the complete flows that are not among the `kept` last used, as far as `may_close` agrees.
    pub(crate) fn close_idle(
        &mut self,
        cx: &mut Context,
        now: Time,
        kept: usize,
        mut may_close: impl FnMut(FlowId) -> bool,
    ) {
        self.closing.opened = 0;
        self.closing.is_due = false;
        let mut closed = self.closable(cx, now, kept);
        closed.retain(|&id| may_close(id));
        closed.sort_unstable();
        let has_closed = !closed.is_empty();
        if has_closed {
            self.close_flows(cx, &closed);
        }
        let has_freed = self.review_shares(cx, has_closed);
        if has_closed || has_freed {
            cx.event(Event::FlowsClosed(closed));
        }
    }

    /// Closes these flows, whose ids are sorted.
    fn close_flows(&mut self, cx: &mut Context, closed: &[FlowId]) {
        for id in closed {
            let flow = self
                .flows
                .remove(id)
                .expect("the id was just listed from this table");
            let slow = flow.slow();
            self.by_role.remove(&(flow.role, flow.mode, slow));
            cx.fan_out.forget_flow(cx.own_key(*id), flow.first_epoch);
        }
        let is_closed = |id: FlowId| closed.binary_search(&id).is_ok();
        cx.links.forget_flows(cx.origin(), is_closed);
        self.tell_of_closed(cx, is_closed);
    }

    fn closable(&mut self, cx: &Context, now: Time, kept: usize) -> Vec<FlowId> {
        let flows = self.flows.ordinary();
        let mut by_use = Vec::from_iter(flows.map(|(id, flow)| (flow.used, id)));
        by_use.sort_unstable();
        by_use.truncate(by_use.len().saturating_sub(kept));
        let larges = self.flows.large();
        let parents = larges.filter_map(|(_, flow)| Some(flow.large.as_ref()?.parent));
        let parents: Vec<FlowId> = parents.collect();
        let mut closable = Vec::new();
        let mut owing = Vec::new();
        for (_, id) in by_use {
            let flow = self
                .flows
                .get_mut(&id)
                .expect("the id was just listed from this table");
            let is_needed = self.ids.is_ahead(id) || parents.contains(&id);
            if planted!(ClosedEarly) && !is_needed {
                closable.push(id);
                continue;
            }
            if is_needed || !flow.is_complete() {
                continue;
            }
            if !flow.owes_report(cx) {
                closable.push(id);
            } else if now < *flow.owing_since.get_or_insert(now) + OWED_FOR {
                owing.push(id);
            } else {
                closable.push(id);
            }
        }
        closable.extend(owing.iter().take(owing.len().saturating_sub(OWING_MAX)));
        closable
    }

    /// Tells the nodes that may know a flow that was just closed.
    fn tell_of_closed(&mut self, cx: &mut Context, is_closed: impl Fn(FlowId) -> bool) {
        let frame = self.closed_frame();
        let retells = self.ids.count() - self.closing.retold_at >= RETELL_AFTER;
        if retells {
            self.closing.retold_at = self.ids.count();
        }
        for (&node, known) in &mut self.closing.receivers {
            let closed = known.open.remove_if(|&id, ()| is_closed(id));
            if !closed.is_empty() {
                known.has_closed = true;
            }
            if !closed.is_empty() || retells {
                known.told = None;
                known.tell(cx, node, &frame);
            }
        }
    }

    /// Tells a member which flows are closed, if its incarnation is new here and it may know one of them.
    pub(crate) fn tell_newcomer_of_closed(&mut self, cx: &mut Context, node: NodeId) {
        let known = self.closing.receivers.get(&node);
        if known.is_some_and(|known| known.is_untold(cx, node)) {
            let frame = self.closed_frame();
            let known = self.closing.receivers.get_mut(&node);
            known
                .expect("only a known receiver can be untold")
                .tell(cx, node, &frame);
        }
    }

    /// Forgets the nodes that have gone, if there are many. One that returns keeps its closed flows until it is told of further ones.
    pub(crate) fn forget_gone_receivers(&mut self, cx: &Context) {
        let is_there = |node: &NodeId| cx.group.record_of(*node).is_some();
        let receivers = &mut self.closing.receivers;
        if receivers.len() > GONE_MAX
            && receivers.keys().filter(|node| !is_there(node)).count() > GONE_MAX
        {
            receivers.retain(|node, _| is_there(node));
        }
    }

    /// Starts over in the next incarnation. Receivers forget the flows of the previous one by themselves.
    pub(super) fn forget_closed(&mut self) {
        for known in self.closing.receivers.values_mut() {
            known.has_closed = false;
        }
    }

    fn closed_frame(&self) -> Bytes {
        let open = self.flows.ordinary().map(|(id, _)| id);
        encode_head(&DataHead::Closed(self.ids.closed(open)))
    }
}

impl KnownFlows {
    fn is_untold(&self, cx: &Context, node: NodeId) -> bool {
        self.has_closed && self.told != cx.group.live_epoch(node)
    }

    fn tell(&mut self, cx: &mut Context, node: NodeId, frame: &Bytes) {
        let epoch = cx.group.live_epoch(node);
        let Some(epoch) = epoch.filter(|_| self.is_untold(cx, node)) else {
            return;
        };
        self.told = Some(epoch);
        if planted!(ClosedUntold) {
            return;
        }
        let frame = OutFrame {
            head: frame.clone(),
            body: Bytes::new(),
            cargo: Cargo::Plain,
        };
        let to = Recipient { node, epoch };
        cx.links
            .push(cx.me.epoch, to, StreamName::Data, frame, &mut cx.out);
    }
}

/// Checks that a flow can have these settings, and returns the mode as it applies.
pub(crate) fn check_settings(
    role: &RoleName,
    mode: Mode,
    slow: SlowMembers,
) -> Result<Mode, OpenFlowError> {
    let k_safe = mode.k_safe.max(1);
    let mode = Mode { k_safe, ..mode };
    if role.is_pattern() {
        return Err(OpenFlowError::Pattern);
    }
    if !mode.dissemination.is_valid() {
        return Err(OpenFlowError::NoFanout);
    }
    if !mode.is_possible() {
        return Err(if mode.dissemination.guarantees_agreement() {
            OpenFlowError::NotCausal
        } else {
            OpenFlowError::NotKept
        });
    }
    if !slow.is_compatible_with(mode) {
        return Err(OpenFlowError::NotKeepLast);
    }
    Ok(mode)
}

/// After this time a member that was declared down is not expected back; receivers wait as long.
const OWED_FOR: Duration = Duration::from_secs(3_600);
/// The most idle flows that stay open because they owe a report. With the kept ones, they leave room at every receiver.
const OWING_MAX: usize = FLOWS_PER_RECEIVER_MAX - 2 * FLOWS_KEPT;
/// The most nodes that are remembered after they have gone.
const GONE_MAX: usize = 256;
