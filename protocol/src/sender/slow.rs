//! The sender's state for members that are evicted, lagging or leaving.
//!
//! An *evicted* member kept the window full for too long.
//! Messages sent before the eviction stay addressed to it; messages sent during the eviction are not.
//! It is readmitted when it has taken what it has.
//!
//! A *lagging* member is evicted from a `KeepLast` flow, which keeps the last message of each key for it.
//!
//! A *leaving* member has dropped the role, and its final acknowledgement has not arrived.
//! The role change spreads by gossip in datagrams, while the acknowledgement travels in a stream, so the role change usually arrives first.
//! The sender waits for a leaving member as for any other until the final acknowledgement arrives.
//! The messages that the member did not take then count as lost.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::mode::SlowMembers;
use crate::canary::planted;
use crate::repair::RetainedBatch;
use crate::sender::kept::{KeptLast, Run};
use crate::sender::{FlowOut, Holder, LostMember, MemberOut};
use crate::wire::batch::Batch;
use crate::wire::dest_set::DestEvicted;

/// A flow's eviction deadlines and its evicted members.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    pub(crate) slow: SlowMembers,
    /// While the window is full: when the members that block it are evicted.
    at: Option<Time>,
    /// While no further large payload can begin: when the members that cause this are evicted.
    larges_at: Option<Time>,
    pub(crate) members: BTreeMap<NodeId, EvictedOut>,
    /// The messages kept for lagging members.
    pub(crate) kept: KeptLast,
}

/// An evicted member.
#[derive(Clone, Debug)]
pub(crate) struct EvictedOut {
    pub(crate) member: MemberOut,
    /// The last message sent to the member.
    pub(crate) upto: u64,
    /// Set if the member lags: the last message that it is told exists.
    pub(crate) lags: Option<u64>,
}

/// The minimum delay before an eviction, even if the configured one is zero: time must pass between two evictions.
const PATIENCE_MIN: Duration = Duration::from_millis(1);

impl FlowOut {
    /// Sets the policy for members that keep the window full.
    pub(crate) fn treat_slow(&mut self, slow: SlowMembers) {
        self.eviction.slow = slow;
    }

    /// The policy for slow members, which the flow's large payloads inherit.
    pub(crate) fn slow(&self) -> SlowMembers {
        self.eviction.slow
    }

    /// How long the window may stay full before members are evicted; `None` if there is no such deadline.
    pub(crate) fn patience(&self) -> Option<Duration> {
        match self.eviction.slow {
            SlowMembers::Evict { after } => Some(after.max(PATIENCE_MIN)),
            SlowMembers::Wait | SlowMembers::KeepLast => None,
        }
    }

    /// Starts the eviction timer because the flow has no room.
    /// Returns the deadline, unless the timer already runs or the flow has none.
    pub(crate) fn shut(&mut self, now: Time) -> Option<Time> {
        let after = self.patience()?;
        if self.eviction.at.is_some() {
            return None;
        }
        let after = match planted!(EvictedTooSoon) {
            true => after / 2,
            false => after,
        };
        self.eviction.at = Some(now + after);
        self.eviction.at
    }

    /// Starts the eviction timer because too many large payloads are in flight.
    /// Returns the deadline, unless the timer already runs or the flow has none.
    pub(crate) fn shut_to_larges(&mut self, now: Time) -> Option<Time> {
        let after = self.patience()?;
        if self.eviction.larges_at.is_some() {
            return None;
        }
        self.eviction.larges_at = Some(now + after);
        self.eviction.larges_at
    }

    /// Stops the eviction timer for large payloads, because another one may begin.
    pub(crate) fn reopen_to_larges(&mut self) {
        self.eviction.larges_at = None;
    }

    /// When the members that block further large payloads are evicted.
    pub(crate) fn evicts_for_larges_at(&self) -> Option<Time> {
        self.eviction.larges_at
    }

    /// Postpones the eviction for large payloads until `at`.
    pub(crate) fn put_eviction_for_larges_off(&mut self, at: Time) {
        self.eviction.larges_at = Some(at);
    }

    /// Stops the eviction timer, because the flow has room again.
    pub(crate) fn reopen(&mut self) {
        self.eviction.at = None;
    }

    /// When the members that keep the window full are evicted.
    pub(crate) fn evicts_at(&self) -> Option<Time> {
        self.eviction.at
    }

    /// Postpones the eviction until `at`.
    pub(crate) fn put_eviction_off(&mut self, at: Time) {
        self.eviction.at = Some(at);
    }

    /// The members whose missing acknowledgements keep the window full.
    pub(crate) fn blockers(&self, window_bytes: usize) -> Vec<NodeId> {
        if self.has_room(window_bytes) {
            return Vec::new();
        }
        let mut left = self.in_flight_bytes;
        let needed = self.in_flight.iter().find_map(|&(last, bytes)| {
            left -= bytes;
            (left < window_bytes).then_some(last)
        });
        let needed = needed.unwrap_or(self.next - 1);
        let blockers = self.members.iter().filter(|(_, m)| m.acked < needed);
        blockers.map(|(&node, _)| node).collect()
    }

    /// The retained batches that a member has not reported as received.
    pub(crate) fn kept_for(&self, node: NodeId) -> Vec<RetainedBatch> {
        let member = self.members.get(&node);
        let has = member.map_or(self.next, |member| member.held.max(member.acked));
        self.retained.range(has + 1, self.next).cloned().collect()
    }

    /// Evicts a member; returns the range that it has not acknowledged.
    pub(crate) fn evict(&mut self, node: NodeId) -> Option<LostMember> {
        let upto = self.next - 1;
        let member = self.members.remove(&node)?;
        let after = member.acked_live();
        // The eviction makes room for a message that follows at once, so that message exists too.
        let lags = self.keeps_last().then_some(upto + 1);
        let evicted = EvictedOut { member, upto, lags };
        self.eviction.members.insert(node, evicted);
        self.on_set_changed();
        Some(LostMember { node, after, upto })
    }

    /// Ends a member's eviction, so that the next `set_holders` adds it again.
    /// Returns the last message sent to it before the eviction.
    pub(crate) fn readmit(
        &mut self,
        (node, epoch): (NodeId, Epoch),
        registration: Registration,
    ) -> Option<u64> {
        let holder = Holder {
            node,
            epoch,
            registration,
        };
        if !self.is_evicted(&holder) {
            return None;
        }
        let EvictedOut { member, upto, .. } = self.eviction.members.remove(&node)?;
        // The member keeps its undelivered ranges from earlier incarnations of this node.
        self.gone.insert(node, member);
        Some(upto)
    }

    /// The evicted members that do not lag.
    pub(crate) fn left_out(&self) -> impl Iterator<Item = NodeId> + '_ {
        let out = self.eviction.members.iter();
        let out = out.filter(|(_, evicted)| evicted.lags.is_none());
        out.map(|(&node, _)| node)
    }

    /// The acknowledgements of evicted members; empty unless a planted bug counts them.
    pub(crate) fn acked_by_evicted(&self) -> impl Iterator<Item = u64> {
        let counted = planted!(EvictedStillHoldsWindow);
        let evicted = self.eviction.members.values().filter(move |_| counted);
        evicted.map(|evicted| evicted.member.acked)
    }

    /// The last message that was sent to a node before it was evicted.
    pub(crate) fn evicted_upto(&self, node: NodeId) -> Option<u64> {
        let evicted = self.eviction.members.get(&node)?;
        Some(evicted.upto)
    }

    /// The registration of an evicted member.
    pub(crate) fn evicted_registration(&self, node: NodeId) -> Option<Registration> {
        let evicted = self.eviction.members.get(&node)?;
        Some(evicted.member.registration)
    }

    /// Whether any message up to `upto` was addressed to this incarnation of an evicted member.
    pub(crate) fn was_meant(&self, (node, epoch): (NodeId, Epoch), upto: u64) -> bool {
        let evicted = self.eviction.members.get(&node);
        evicted.is_some_and(|e| e.member.epoch == epoch && e.member.start <= upto)
    }

    /// Whether this registration is evicted.
    pub(crate) fn is_evicted(&self, holder: &Holder) -> bool {
        let evicted = self.eviction.members.get(&holder.node);
        evicted.is_some_and(|e| {
            (e.member.epoch, e.member.registration) == (holder.epoch, holder.registration)
        })
    }

    /// Forgets the evicted members that are not among `holders`; returns `None` if there are none.
    /// Otherwise returns the unacknowledged ranges of those that lagged.
    pub(crate) fn forget_evicted(&mut self, holders: &[Holder]) -> Option<Vec<LostMember>> {
        let upto = self.next - 1;
        let mut lost = Vec::new();
        let mut members = std::mem::take(&mut self.eviction.members);
        let before = members.len();
        let stays = |node: &NodeId, evicted: &EvictedOut| {
            let same = |h: &Holder| {
                (h.node, h.epoch, h.registration)
                    == (*node, evicted.member.epoch, evicted.member.registration)
            };
            holders.iter().any(same)
        };
        let left: Vec<NodeId> = members
            .iter()
            .filter(|(node, evicted)| !stays(node, evicted))
            .map(|(&node, _)| node)
            .collect();
        for node in left {
            if let Some(EvictedOut {
                mut member, lags, ..
            }) = members.remove(&node)
            {
                let after = member.acked_live();
                if lags.is_some() && after < upto {
                    lost.push(LostMember { node, after, upto });
                }
                member.note_undelivered(self.epoch, upto);
                self.gone.insert(node, member);
            }
        }
        self.eviction.members = members;
        self.forget_kept();
        (self.eviction.members.len() < before).then_some(lost)
    }

    /// Readmits all evicted members for another incarnation of this node, and returns them.
    /// The caller records what they missed as undelivered ranges.
    pub(crate) fn renew_evicted(&mut self) -> Vec<NodeId> {
        self.eviction.at = None;
        self.eviction.larges_at = None;
        let evicted = std::mem::take(&mut self.eviction.members);
        self.eviction.kept = KeptLast::default();
        let nodes = evicted.keys().copied().collect();
        let members = evicted.into_iter();
        self.members
            .extend(members.map(|(node, evicted)| (node, evicted.member)));
        nodes
    }

    /// The evicted members, as the destination set lists them.
    pub(crate) fn describe_evicted(&self) -> Vec<DestEvicted> {
        let evicted = self.eviction.members.iter();
        evicted
            .map(|(&node, evicted)| DestEvicted {
                node,
                epoch: evicted.member.epoch,
                registration: evicted.member.registration,
                start: evicted.member.start,
                upto: evicted.upto,
                lags: evicted.lags,
            })
            .collect()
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

impl Eviction {
    /// The lagging members.
    pub(crate) fn lagging(&self) -> impl Iterator<Item = &MemberOut> {
        let lagging = self.members.values().filter(|e| e.lags.is_some());
        lagging.map(|evicted| &evicted.member)
    }

    /// The lagging members, with their node ids.
    fn lagging_nodes(&self) -> impl Iterator<Item = (NodeId, &MemberOut)> {
        let lagging = self.members.iter().filter(|(_, e)| e.lags.is_some());
        lagging.map(|(&node, evicted)| (node, &evicted.member))
    }

    /// The state of a node, if it is a lagging member.
    pub(crate) fn lagging_mut(&mut self, node: NodeId) -> Option<&mut MemberOut> {
        let evicted = self.members.get_mut(&node)?;
        evicted.lags.map(|_| &mut evicted.member)
    }
}

impl FlowOut {
    /// Whether the flow keeps the last message of each key for lagging members.
    pub(crate) fn keeps_last(&self) -> bool {
        self.eviction.slow == SlowMembers::KeepLast
    }

    /// The number of holders to which a message is addressed, lagging members included.
    pub(crate) fn meant_count(&self) -> usize {
        self.members.len() + self.eviction.lagging().count()
    }

    /// The holders to which a message is addressed, lagging members included, sorted by id.
    /// Each comes with the last message that it acknowledged.
    pub(crate) fn meant(&self) -> Vec<(NodeId, u64)> {
        let acked = |(&node, member): (&NodeId, &MemberOut)| (node, member.acked);
        let members = self.members.iter().map(acked);
        let lagging = self
            .eviction
            .lagging_nodes()
            .map(|(node, m)| (node, m.acked));
        let mut meant: Vec<_> = members.chain(lagging).collect();
        meant.sort_unstable();
        meant
    }

    /// Keeps a batch that was just numbered for the lagging members, if there are any.
    pub(crate) fn keep_last(&mut self, first: u64, batch: &Batch, bytes_max: usize) {
        if self.eviction.lagging().next().is_some() {
            self.eviction.kept.keep(first, batch, bytes_max);
        }
    }

    /// The size of the messages kept for lagging members, in bytes.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.eviction.kept.bytes()
    }

    /// Drops the kept messages that have been sent to every lagging member.
    pub(crate) fn forget_kept(&mut self) {
        let lagging = self.eviction.members.values().filter(|e| e.lags.is_some());
        let upto = lagging.map(|evicted| evicted.upto).min();
        self.eviction.kept.forget_upto(upto.unwrap_or(u64::MAX));
    }

    /// Returns the next kept messages, at most a window of them, for a lagging member that has taken all messages up to `upto`.
    /// They count as sent from here on.
    pub(crate) fn catch_up(
        &mut self,
        holder: Holder,
        upto: u64,
        window_bytes: usize,
    ) -> Option<CatchUp> {
        if !self.is_evicted(&holder) {
            return None;
        }
        let exists = self.next - 1;
        let EvictedOut {
            upto: sent, lags, ..
        } = self.eviction.members.get_mut(&holder.node)?;
        if *sent != upto || lags.is_none() {
            return None;
        }
        let mut runs = self.eviction.kept.runs(upto, window_bytes);
        if planted!(KeptUnsent) {
            runs.drain(..runs.len().saturating_sub(1));
        }
        let last = runs.last().map_or(exists, |run| run.last);
        *sent = last;
        *lags = Some(exists);
        self.on_set_changed();
        Some(CatchUp {
            after: upto,
            complete: !self.eviction.kept.has_after(last),
            runs,
        })
    }

    /// Readmits a lagging member that has caught up; returns the first message that it gets directly again.
    pub(crate) fn bring_back(&mut self, node: NodeId) -> Option<u64> {
        let EvictedOut { mut member, .. } = self.eviction.members.remove(&node)?;
        member.start = self.next;
        member.replayed = 0;
        self.members.insert(node, member);
        self.on_set_changed();
        self.forget_kept();
        Some(self.next)
    }
}

/// A member that dropped the role and whose final acknowledgement is awaited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaving {
    /// The member has taken all messages up to here.
    acked: u64,
    /// The last message sent to the member.
    upto: u64,
    until: Time,
}

/// How long the sender waits for a final acknowledgement before it assumes that the link or route is broken.
const FINAL_ACK_WITHIN: Duration = Duration::from_secs(1);

impl FlowOut {
    /// Starts to wait for the final acknowledgement of a member that has just left the set, if its incarnation is still alive.
    /// Returns whether the flow waits.
    pub(crate) fn await_final_ack(
        &mut self,
        now: Time,
        lost: &LostMember,
        alive: Option<Epoch>,
    ) -> bool {
        // The member misses the rest of an unfinished large payload whatever it acknowledges, and a `KeepLast` flow never waits.
        let waits = !self.is_under_way() && !self.keeps_last();
        let gone = self.gone.get(&lost.node).filter(|_| waits);
        let Some(gone) = gone.filter(|gone| alive == Some(gone.epoch) && !gone.has_said_final)
        else {
            return false;
        };
        let leaving = Leaving {
            acked: lost.after,
            upto: lost.upto,
            until: now + FINAL_ACK_WITHIN,
        };
        let holder = Holder {
            node: lost.node,
            epoch: gone.epoch,
            registration: gone.registration,
        };
        self.leaving.insert(holder, leaving);
        true
    }

    /// Handles a registration's final acknowledgement; returns the range that it did not take, if the flow was waiting for it.
    pub(crate) fn on_final_ack(&mut self, holder: Holder) -> Option<LostMember> {
        if self.names(holder.node, holder.epoch, holder.registration)
            && let Some(member) = self.members.get_mut(&holder.node)
        {
            member.has_said_final = true;
        }
        let lost = self.leaving.get(&holder)?.lost(holder.node)?;
        self.leaving.remove(&holder);
        Some(lost)
    }

    /// Stops waiting for the final acknowledgements that are overdue at `now`, or for all of them if `now` is `None`.
    /// Returns the ranges that those members did not take.
    pub(crate) fn end_leaving(&mut self, now: Option<Time>) -> Vec<LostMember> {
        let mut lost = Vec::new();
        self.leaving.retain(|holder, leaving| {
            let is_over = now.is_none_or(|now| leaving.until <= now);
            lost.extend(leaving.lost(holder.node).filter(|_| is_over));
            !is_over
        });
        lost
    }

    /// Records that a leaving member has taken all messages up to `upto`; returns whether its acknowledgement advanced.
    pub(crate) fn take_leave(&mut self, holder: Holder, upto: u64) -> bool {
        let leaving = self.leaving.get_mut(&holder);
        leaving.is_some_and(|leaving| {
            let news = upto > leaving.acked;
            leaving.acked = leaving.acked.max(upto);
            news
        })
    }

    /// The acknowledgements of the leaving members that still have unacknowledged messages.
    pub(crate) fn acked_by_leaving(&self) -> impl Iterator<Item = u64> {
        let behind = self.leaving.iter();
        let behind = behind.filter_map(|(holder, leaving)| leaving.lost(holder.node));
        behind.map(|lost| lost.after)
    }

    /// The last message acknowledged by each member, leaving members included.
    pub(crate) fn acknowledged(&self) -> BTreeMap<NodeId, u64> {
        let mut acknowledged: BTreeMap<_, _> = self.meant().into_iter().collect();
        for (&Holder { node, .. }, leaving) in &self.leaving {
            let acked = acknowledged.entry(node).or_insert(leaving.acked);
            // The node may have registered again while its earlier registration still has unacknowledged messages.
            if leaving.lost(node).is_some() {
                *acked = leaving.acked.min(*acked);
            }
        }
        acknowledged
    }
}

impl Leaving {
    /// The range that the member did not take.
    fn lost(&self, node: NodeId) -> Option<LostMember> {
        let &Leaving { acked, upto, .. } = self;
        (acked < upto).then_some(LostMember {
            node,
            after: acked,
            upto,
        })
    }
}
