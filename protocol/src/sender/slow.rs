//! How members of a flow are evicted, lag, leave and return: the transitions of `progress::State`, and their timers.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::mode::SlowMembers;
use crate::canary::planted;
use crate::context::Context;
use crate::flow::kept::{KeptLast, Run};
use crate::flow::retained::RetainedBatch;
use crate::group::Holder;
use crate::group::patterns::Outlet;
use crate::sender::FlowOut;
use crate::sender::progress::{LostMember, Progress, State};
use crate::wire::batch::Batch;
use crate::wire::dest_set::DestEvicted;

/// A flow's policy for slow members, its eviction deadlines, and what it keeps for lagging members.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    pub(crate) slow: SlowMembers,
    /// While the window is full: when the members that block it are evicted.
    at: Option<Time>,
    /// While no further large payload can begin: when the members that cause this are evicted.
    larges_at: Option<Time>,
    /// Whether the program waits to begin a large payload.
    awaits_large: bool,

    /// The messages kept for lagging members.
    pub(crate) kept: KeptLast,
}

impl FlowOut {
    /// Sets the policy for members that keep the window full.
    pub(super) fn set_slow_policy(&mut self, slow: SlowMembers) {
        self.eviction.slow = slow;
    }

    /// The policy for slow members, which the flow's large payloads inherit.
    pub(crate) fn slow(&self) -> SlowMembers {
        self.eviction.slow
    }

    /// How long the window may stay full before members are evicted; `None` if there is no such deadline.
    pub(super) fn eviction_delay(&self) -> Option<Duration> {
        self.eviction.slow.eviction_delay()
    }

    /// Where the flow's messages go in this node, if it receives them.
    pub(crate) fn outlet(&self, cx: &Context) -> Option<Outlet> {
        let slow = self.slow();
        let outlet = cx.group.outlet(&self.role)?;
        Some(Outlet { slow, ..outlet })
    }

    /// Starts the eviction timer because the flow has no room.
    /// Returns the deadline, unless the timer already runs or the flow has none.
    pub(super) fn start_eviction_timer(&mut self, now: Time) -> Option<Time> {
        let after = self.eviction_delay()?;
        if self.eviction.at.is_some() {
            return None;
        }
        self.eviction.at = Some(now + after);
        if planted!(EvictedTooSoon) {
            self.eviction.at = Some(now + after / 2);
        }
        self.eviction.at
    }

    /// Starts the eviction timer because too many large payloads are in flight.
    /// Returns the deadline, unless the timer already runs or the flow has none.
    pub(super) fn start_large_eviction_timer(&mut self, now: Time) -> Option<Time> {
        self.eviction.awaits_large = true;
        let after = self.eviction_delay()?;
        if self.eviction.larges_at.is_some() {
            return None;
        }
        self.eviction.larges_at = Some(now + after);
        self.eviction.larges_at
    }

    /// Stops the eviction timer for large payloads, because another one may begin.
    pub(crate) fn stop_large_eviction_timer(&mut self) {
        self.eviction.larges_at = None;
        self.eviction.awaits_large = false;
    }

    pub(super) fn awaits_room_for_large(&self) -> bool {
        self.eviction.awaits_large
    }

    /// When the members that block further large payloads are evicted.
    pub(super) fn evicts_for_larges_at(&self) -> Option<Time> {
        self.eviction.larges_at
    }

    /// Postpones the eviction for large payloads until `at`.
    pub(super) fn postpone_large_eviction(&mut self, at: Time) {
        self.eviction.larges_at = Some(at);
    }

    /// Stops the eviction timer, because the flow has room again.
    pub(super) fn stop_eviction_timer(&mut self) {
        self.eviction.at = None;
    }

    /// When the members that keep the window full are evicted.
    pub(super) fn evicts_at(&self) -> Option<Time> {
        self.eviction.at
    }

    /// Postpones the eviction until `at`.
    pub(super) fn postpone_eviction(&mut self, at: Time) {
        self.eviction.at = Some(at);
    }

    /// The members whose missing acknowledgements keep the window full.
    pub(super) fn blockers(&self, window_bytes: usize) -> Vec<NodeId> {
        if self.has_room(window_bytes) {
            return Vec::new();
        }
        let mut left = self.in_flight_bytes;
        let needed = self.in_flight.iter().find_map(|batch| {
            left -= batch.bytes;
            (left < window_bytes).then_some(batch.last)
        });
        let needed = needed.unwrap_or(self.next - 1);
        let blockers = self.members.active().filter(|(_, m)| m.acked < needed);
        blockers.map(|(holder, _)| holder.node).collect()
    }

    /// The retained batches that a member has not reported as received.
    pub(super) fn retained_for(&self, node: NodeId) -> Vec<RetainedBatch> {
        let member = self.members.active_of(node);
        let has = member.map_or(self.next, |(_, member)| member.held.max(member.acked));
        self.retained.range(has + 1, self.next).cloned().collect()
    }

    /// Evicts a member; returns the range that it has not acknowledged.
    pub(super) fn evict(&mut self, node: NodeId) -> Option<LostMember> {
        let upto = self.next - 1;
        let lags = self.keeps_last();
        let (_, member) = self.members.active_of_mut(node)?;
        let after = member.acked_live();
        member.state = if lags {
            // The eviction makes room for a message that follows at once, so that message exists too.
            State::Lagging {
                upto,
                exists: upto + 1,
            }
        } else {
            State::Evicted { upto }
        };
        self.on_set_changed();
        Some(LostMember { node, after, upto })
    }

    /// Ends a member's eviction, so that the next `set_holders` adds it again.
    /// Returns the last message sent to it before the eviction.
    pub(super) fn readmit(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
    ) -> Option<u64> {
        let holder = Holder {
            node,
            epoch,
            registration,
        };
        let upto = self.members.get(&holder)?.evicted_upto()?;
        let member = self.members.remove(&holder)?;
        // The member keeps its undelivered ranges from earlier incarnations of this node.
        self.members.add_former(holder, member);
        Some(upto)
    }

    /// The evicted members that do not lag.
    pub(super) fn evicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members = self.members.iter();
        let evicted = members.filter(|(_, member)| matches!(member.state, State::Evicted { .. }));
        evicted.map(|(holder, _)| holder.node)
    }

    /// The evicted members that do not lag, and the holders that the flow passes over.
    pub(crate) fn left_out(&self) -> impl Iterator<Item = NodeId> + '_ {
        let passed_over = self.passed_over.iter().map(|holder| holder.node);
        self.evicted().chain(passed_over)
    }

    /// The last message that was sent to a node before it was evicted.
    pub(super) fn evicted_upto(&self, node: NodeId) -> Option<u64> {
        let (_, member) = self.members.of(node)?;
        member.evicted_upto()
    }

    /// Whether this registration is evicted or passed over.
    pub(crate) fn is_evicted(&self, holder: &Holder) -> bool {
        let member = self.members.get(holder);
        member.and_then(Progress::evicted_upto).is_some() || self.passed_over.contains(holder)
    }

    /// Forgets the evicted members that are not among `holders`; returns `None` if there are none.
    /// Otherwise returns the unacknowledged ranges of those that lagged.
    pub(super) fn forget_evicted(&mut self, holders: &[Holder]) -> Option<Vec<LostMember>> {
        let upto = self.next - 1;
        let left = self.members.remove_if(|holder, member| {
            member.evicted_upto().is_some() && !holders.contains(holder)
        });
        let any = !left.is_empty();
        let mut lost = Vec::new();
        for (holder, mut member) in left {
            let node = holder.node;
            let after = member.acked_live();
            if member.is_lagging() && after < upto {
                lost.push(LostMember { node, after, upto });
            }
            member.note_undelivered(self.epoch, upto);
            self.members.add_former(holder, member);
        }
        self.forget_kept();
        any.then_some(lost)
    }

    /// The evicted members, as the destination set lists them.
    pub(super) fn describe_evicted(&self) -> Vec<DestEvicted> {
        let describe = |(holder, member): (&Holder, &Progress)| {
            Some(DestEvicted {
                node: holder.node,
                epoch: holder.epoch,
                registration: holder.registration,
                start: member.start,
                upto: member.evicted_upto()?,
                lags: match member.state {
                    State::Lagging { exists, .. } => Some(exists),
                    _ => None,
                },
            })
        };
        self.members.iter().filter_map(describe).collect()
    }
}

/// The next messages for a lagging member that has taken what it had.
#[derive(Debug)]
pub(crate) struct CatchUp {
    /// The last message that the member had.
    pub(crate) after: u64,
    /// The kept messages after that one, in order.
    pub(crate) runs: Vec<Run>,
    /// Whether these runs bring the member up to date.
    pub(crate) complete: bool,
}

impl SlowMembers {
    /// How long a member may keep a sender waiting before it is evicted; `None` if there is no such deadline.
    #[must_use]
    pub fn eviction_delay(self) -> Option<Duration> {
        match self {
            SlowMembers::Evict { after } => Some(after.max(EVICTION_DELAY_MIN)),
            SlowMembers::WaitUnlessStuck | SlowMembers::Wait | SlowMembers::KeepLast => None,
        }
    }
}

impl Eviction {
    /// Starts over with the same policy, for another incarnation of this node.
    pub(super) fn reset(&mut self) {
        *self = Eviction {
            slow: self.slow,
            ..Eviction::default()
        };
    }
}

impl FlowOut {
    /// Whether the flow keeps the last message of each key for lagging members.
    pub(crate) fn keeps_last(&self) -> bool {
        self.eviction.slow == SlowMembers::KeepLast
    }

    /// The number of holders to which a message is addressed, lagging members included.
    pub(super) fn addressee_count(&self) -> usize {
        let members = self.members.iter();
        members
            .filter(|(_, m)| m.is_active() || m.is_lagging())
            .count()
    }

    /// The holders to which a message is addressed, lagging members included, sorted by id.
    /// Each comes with the last message that it acknowledged.
    pub(crate) fn addressees(&self) -> Vec<(NodeId, u64)> {
        let members = self.members.iter();
        let addressed = members.filter(|(_, m)| m.is_active() || m.is_lagging());
        addressed
            .map(|(holder, m)| (holder.node, m.acked))
            .collect()
    }

    /// Keeps a batch that was just numbered for the lagging members, if there are any.
    pub(crate) fn keep_last(&mut self, first: u64, batch: &Batch, bytes_max: usize) {
        if self.keeps_last() && self.members.lagging().next().is_some() {
            self.eviction.kept.keep(first, batch, bytes_max);
        }
    }

    /// The size of the messages kept for lagging members, in bytes.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.eviction.kept.bytes()
    }

    /// Drops the kept messages that have been sent to every lagging member.
    fn forget_kept(&mut self) {
        let upto = self
            .members
            .lagging()
            .filter_map(|(_, m)| m.evicted_upto())
            .min();
        self.eviction.kept.forget_upto(upto.unwrap_or(u64::MAX));
    }

    /// Returns the next kept messages, at most a window of them, for a lagging member that has taken all messages up to `upto`.
    /// They count as sent from here on.
    pub(super) fn catch_up(
        &mut self,
        holder: Holder,
        upto: u64,
        window_bytes: usize,
    ) -> Option<CatchUp> {
        let exists = self.next - 1;
        let member = self.members.get_mut(&holder)?;
        if !member.is_lagging() || member.evicted_upto() != Some(upto) {
            return None;
        }
        let mut runs = self.eviction.kept.runs(upto, window_bytes);
        if planted!(KeptUnsent) {
            runs.drain(..runs.len().saturating_sub(1));
        }
        let last = runs.last().map_or(exists, |run| run.last);
        member.state = State::Lagging { upto: last, exists };
        self.on_set_changed();
        Some(CatchUp {
            after: upto,
            complete: !self.eviction.kept.has_after(last),
            runs,
        })
    }

    /// Readmits a lagging member that has caught up; returns the first message that it gets directly again.
    pub(super) fn readmit_lagging(&mut self, node: NodeId) -> Option<u64> {
        let (_, member) = self.members.of_mut(node).filter(|(_, m)| !m.is_active())?;
        member.state = State::Active;
        member.start = self.next;
        member.replayed = 0;
        self.on_set_changed();
        self.forget_kept();
        Some(self.next)
    }
}

impl FlowOut {
    /// Starts to wait for the final acknowledgement of a member that has just left the set, if its incarnation is still alive.
    /// Returns whether the flow waits.
    pub(super) fn await_final_ack(
        &mut self,
        now: Time,
        lost: &LostMember,
        alive: Option<Epoch>,
    ) -> bool {
        // The member misses the rest of an unfinished large payload whatever it acknowledges, and a `KeepLast` flow never waits.
        let waits = !self.is_unfinished_large() && !self.keeps_last();
        let former = self.members.former(lost.node).filter(|_| waits);
        let is_awaited = |(holder, member): &&(Holder, Progress)| {
            alive == Some(holder.epoch) && !member.has_final_ack
        };
        let Some((holder, mut member)) = former.filter(is_awaited).cloned() else {
            return false;
        };
        member.acked = lost.after;
        member.state = State::Leaving {
            upto: lost.upto,
            until: now + FINAL_ACK_WITHIN,
        };
        self.members.insert(holder, member);
        true
    }

    /// Handles a registration's final acknowledgement; returns the range that it did not take, if the flow was waiting for it.
    pub(crate) fn on_final_ack(&mut self, holder: Holder) -> Option<LostMember> {
        let member = self.members.get_mut(&holder)?;
        member.has_final_ack |= member.is_active();
        let lost = member.lost_by_leaving(holder.node)?;
        self.members.remove(&holder);
        Some(lost)
    }

    /// Stops waiting for the final acknowledgements that are overdue at `now`, or for all of them if `now` is `None`.
    /// Returns the ranges that those members did not take.
    pub(crate) fn end_leaving(&mut self, now: Option<Time>) -> Vec<LostMember> {
        let overdue = self.members.remove_if(|_, member| match member.state {
            State::Leaving { until, .. } => now.is_none_or(|now| until <= now),
            _ => false,
        });
        let lost = overdue
            .iter()
            .filter_map(|(holder, member)| member.lost_by_leaving(holder.node));
        lost.collect()
    }

    /// The last message acknowledged by each member, leaving members included.
    pub(crate) fn acknowledged(&self) -> BTreeMap<NodeId, u64> {
        let mut acknowledged: BTreeMap<_, _> = self.addressees().into_iter().collect();
        for (&Holder { node, .. }, leaving) in self.members.iter().filter(|(_, m)| m.is_leaving()) {
            let acked = acknowledged.entry(node).or_insert(leaving.acked);
            // The node may have registered again while its earlier registration still has unacknowledged messages.
            if leaving.lost_by_leaving(node).is_some() {
                *acked = leaving.acked.min(*acked);
            }
        }
        acknowledged
    }
}

/// The minimum delay before an eviction, even if the configured one is zero: time must pass between two evictions.
const EVICTION_DELAY_MIN: Duration = Duration::from_millis(1);
/// How long the sender waits for a final acknowledgement before it assumes that the link or route is broken.
const FINAL_ACK_WITHIN: Duration = Duration::from_secs(1);
