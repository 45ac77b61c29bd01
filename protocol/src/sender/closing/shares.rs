//! Shares the room for flows among the holders that have not read them.
//!
//! A flow with an unread message stays open, and so takes room at the sender and at all its members, also those that have read it.
//! It is charged only to the registrations that have not read it.
//! A registration gets a further flow while it has fewer unread ones than there is room left.
//! So the first stuck subscriber takes half of the room, the next one a quarter, and a holder that reads always finds some.
//!
//! Sends and acknowledgements update no count. The flows are counted when idle ones are closed, and before a holder is refused or evicted.
//! In between, every flow that is opened counts as unread by all its members.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Registration, RoleName, Time};

use super::{FLOWS_KEPT, FLOWS_PER_RECEIVER_MAX};
use crate::api::FlowId;
use crate::api::error::OpenFlowError;
use crate::api::mode::{Mode, SlowMembers};
use crate::context::Context;
use crate::group::Holder;
use crate::sender::stuck::Wait;
use crate::sender::{FlowOut, Sender};
use crate::wire::closed::OPEN_FLOWS_MAX;

/// Who uses the room for flows. It is empty while so few flows are open that every holder has room.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    is_counted: bool,
    usage: Usage,
    refusals: BTreeMap<Account, Refusal>,
    evictions: BTreeMap<Account, Eviction>,
    /// Since when a table has no room at all.
    exhausted_since: Option<Time>,
    /// Whether a refusal has ended since the last review.
    has_freed: bool,
    /// How often the flows of refused or evicted accounts have advanced since the last count.
    advances: usize,
}

/// Whom a flow is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Account {
    node: NodeId,
    epoch: Epoch,
    /// `None` stands for the whole node, which pays for the first [`SHARE_MIN`] flows of each registration.
    /// So a node with thousands of stuck registrations has a limit too, and one stuck registration hardly affects its neighbours.
    registration: Option<Registration>,
}

#[derive(Debug, Default)]
struct Usage {
    unread: BTreeMap<Account, usize>,
    /// How many of the flows that each node knows cannot be closed.
    occupied: BTreeMap<NodeId, usize>,
    occupied_total: usize,
}

/// An account was refused a flow, and its unread flows have not become fewer.
#[derive(Debug)]
struct Refusal {
    since: Time,
    unread: usize,
    /// The role of the first flow that was refused; `None` once the flow has gone on without it.
    role: Option<RoleName>,
    /// Whether a flow was refused that would go on for another holder if this one were stuck.
    others_wait: bool,
    /// Whether the holder has said so.
    is_stuck: bool,
}

impl Refusal {
    /// Whether a flow with this policy has waited long enough.
    fn is_overdue(&self, now: Time, slow: SlowMembers) -> bool {
        match slow.eviction_delay() {
            Some(delay) => now >= self.since + delay,
            None => slow == SlowMembers::WaitUnlessStuck && self.is_stuck,
        }
    }
}

/// Further flows pass an account over, until it has read half of its flows.
#[derive(Debug)]
struct Eviction {
    /// How long it had been refused. A flow with a longer delay still waits for it.
    waited: Duration,
    /// Whether it was stuck. Otherwise the flows that wait for a slow holder still do.
    is_stuck: bool,
    unread: usize,
}

impl Account {
    /// The accounts of a holder's registration and of its node.
    fn both_of(holder: &Holder) -> [Account; 2] {
        [Some(holder.registration), None].map(|registration| Account {
            node: holder.node,
            epoch: holder.epoch,
            registration,
        })
    }
}

impl Usage {
    fn charge(&mut self, holder: &Holder) {
        let [registration, node] = Account::both_of(holder);
        let unread = self.unread.entry(registration).or_default();
        *unread += 1;
        if *unread <= SHARE_MIN {
            *self.unread.entry(node).or_default() += 1;
        }
    }

    fn on_opened<'a>(&mut self, members: impl Iterator<Item = &'a Holder>) {
        self.occupied_total += 1;
        for member in members {
            self.charge(member);
            *self.occupied.entry(member.node).or_default() += 1;
        }
    }

    fn unread_by(&self, account: &Account) -> usize {
        self.unread.get(account).copied().unwrap_or(0)
    }

    /// The accounts that have used up their shares, as far as a flow to these holders is concerned.
    fn full_accounts(&self, holders: &[Holder]) -> Vec<(Holder, Account)> {
        let occupied = holders
            .iter()
            .filter_map(|holder| self.occupied.get(&holder.node));
        let at_members = (KNOWN_MAX - IDLE_MAX).saturating_sub(*occupied.max().unwrap_or(&0));
        let at_sender = (OPEN_FLOWS_MAX - IDLE_MAX).saturating_sub(self.occupied_total);
        let share = at_members.min(at_sender).max(SHARE_MIN);
        let is_full = |account: &Account| self.unread_by(account) >= share;
        let full = holders.iter().filter_map(|holder| {
            Some((*holder, Account::both_of(holder).into_iter().find(is_full)?))
        });
        full.collect()
    }
}

impl Shares {
    /// Notes that a flow has advanced; returns whether that may have made room that is waited for.
    #[inline]
    pub(super) fn on_progress(&mut self, flow: &FlowOut) -> bool {
        self.is_counted && (self.exhausted_since.is_some() || self.count_advance(flow))
    }

    /// A count visits all flows, so before the next tick it is due only when a quarter of an account's flows may have been read.
    #[inline(never)]
    fn count_advance(&mut self, flow: &FlowOut) -> bool {
        let members = flow.members.active();
        let mut accounts = members.flat_map(|(holder, _)| Account::both_of(holder));
        let limited = accounts.find(|account| {
            self.refusals.contains_key(account) || self.evictions.contains_key(account)
        });
        let Some(account) = limited else {
            return false;
        };
        self.advances += 1;
        self.advances >= self.usage.unread_by(&account) / 4
    }

    /// Whether the flows with this policy pass a holder over.
    pub(super) fn is_evicted(&self, holder: &Holder, slow: SlowMembers) -> bool {
        let accounts = Account::both_of(holder).into_iter();
        let mut evictions = accounts.filter_map(|account| self.evictions.get(&account));
        evictions.any(|eviction| match slow.eviction_delay() {
            Some(delay) => delay <= eviction.waited,
            None => slow == SlowMembers::WaitUnlessStuck && eviction.is_stuck,
        })
    }

    /// Records a holder's answer to the question whether its programs read.
    pub(crate) fn on_reading(&mut self, holder: &Holder, is_stuck: bool) {
        for account in Account::both_of(holder) {
            if let Some(refusal) = self.refusals.get_mut(&account) {
                refusal.is_stuck = is_stuck;
            }
        }
    }

    /// The policy for a flow to these holders: passing over stuck holders has a use only if enough others are left.
    fn policy_for(&self, holders: &[Holder], mode: Mode, slow: SlowMembers) -> SlowMembers {
        if slow != SlowMembers::WaitUnlessStuck {
            return slow;
        }
        let full = self.usage.full_accounts(holders);
        let has_room = |holder: &&Holder| {
            !self.is_evicted(holder, slow) && full.iter().all(|(own, _)| own != *holder)
        };
        if holders.iter().filter(has_room).count() >= usize::from(mode.k_safe).max(1) {
            slow
        } else {
            SlowMembers::Wait
        }
    }

    /// This node has stalled, and does not know what its holders have read meanwhile.
    pub(super) fn restart_refusals(&mut self, now: Time) {
        for refusal in self.refusals.values_mut() {
            refusal.since = now;
        }
    }

    /// The holders because of which flows are refused.
    pub(super) fn waits(&self) -> impl Iterator<Item = Wait> {
        self.refusals.iter().filter_map(|(account, refusal)| {
            Some(Wait {
                since: refusal.since,
                node: account.node,
                role: refusal.role.clone()?,
            })
        })
    }

    /// The accounts for which a flow with this policy has to wait.
    fn blockers(&self, holders: &[Holder], slow: SlowMembers) -> Vec<Account> {
        let full = self.usage.full_accounts(holders).into_iter();
        let awaited = full.filter(|(holder, _)| !self.is_evicted(holder, slow));
        awaited.map(|(_, account)| account).collect()
    }
}

impl Sender {
    /// Checks that there is room for a flow to these holders, and returns the holders that it passes over.
    pub(super) fn admit_flow(
        &mut self,
        cx: &Context,
        now: Time,
        role: &RoleName,
        mode: Mode,
        slow: SlowMembers,
        holders: &[Holder],
    ) -> Result<Vec<Holder>, OpenFlowError> {
        if self.by_role.len() < FLOWS_PER_RECEIVER_MAX {
            return Ok(Vec::new());
        }
        let slow = self.check_shares(now, role, mode, slow, holders)?;
        self.check_tables(cx, now, holders)?;
        let shares = &mut self.closing.shares;
        let is_evicted = |holder: &Holder| shares.is_evicted(holder, slow);
        let (passed_over, members): (Vec<_>, Vec<_>) =
            holders.iter().copied().partition(is_evicted);
        shares.usage.on_opened(members.iter());
        Ok(passed_over)
    }

    /// Refuses a flow if one of its holders has used up its share, or evicts that holder if the flow has waited long enough.
    /// Returns the policy that applies to these holders.
    fn check_shares(
        &mut self,
        now: Time,
        role: &RoleName,
        mode: Mode,
        slow: SlowMembers,
        holders: &[Holder],
    ) -> Result<SlowMembers, OpenFlowError> {
        let shares = &self.closing.shares;
        let estimated = shares.policy_for(holders, mode, slow);
        let needs_decision = |account: &Account| {
            let refusal = shares.refusals.get(account);
            refusal.is_none_or(|refusal| refusal.is_overdue(now, estimated))
        };
        if !shares.is_counted
            || shares
                .blockers(holders, estimated)
                .iter()
                .any(needs_decision)
        {
            self.count_flows();
            self.closing.is_due |= self.closing.shares.has_freed;
        }
        let shares = &mut self.closing.shares;
        let slow = shares.policy_for(holders, mode, slow);
        let mut fullest = None;
        for account in shares.blockers(holders, slow) {
            let unread = shares.usage.unread_by(&account);
            let refusal = shares.refusals.entry(account).or_insert(Refusal {
                since: now,
                unread,
                role: None,
                others_wait: false,
                is_stuck: false,
            });
            refusal.others_wait |= slow == SlowMembers::WaitUnlessStuck;
            if refusal.is_overdue(now, slow) {
                refusal.role = None;
                let eviction = Eviction {
                    waited: now.since(refusal.since),
                    is_stuck: refusal.is_stuck,
                    unread,
                };
                shares.evictions.insert(account, eviction);
            } else {
                refusal.role.get_or_insert_with(|| role.base());
                fullest = fullest.max(Some((unread, account.node, refusal.since)));
            }
        }
        match fullest {
            Some((_, node, since)) => Err(OpenFlowError::Full { node, since }),
            None => Ok(slow),
        }
    }

    /// For each holder that is refused further flows, an unread flow to ask about, and whether another holder waits.
    pub(crate) fn flows_that_fill_shares(&self) -> Vec<(NodeId, FlowId, bool)> {
        let shares = &self.closing.shares;
        let refused = shares.refusals.iter();
        let mut accounts = BTreeMap::from_iter(shares.evictions.keys().map(|own| (own, false)));
        accounts.extend(refused.map(|(account, refusal)| (account, refusal.others_wait)));
        let flows = accounts.into_iter().filter_map(|(account, others_wait)| {
            let is_charged = |holder: &Holder| Account::both_of(holder).contains(account);
            let flow = self.last_unread_flow(is_charged)?;
            Some((account.node, flow, others_wait))
        });
        flows.collect()
    }

    /// The most recent flow that leaves stuck members behind, and that one of these holders has not read.
    pub(crate) fn last_unread_flow(&self, is_wanted: impl Fn(&Holder) -> bool) -> Option<FlowId> {
        let flows = self.flows.ordinary().filter(|(_, flow)| {
            let mut members = flow.members.active();
            flow.slow() == SlowMembers::WaitUnlessStuck
                && members.any(|(holder, own)| own.acked < flow.next - 1 && is_wanted(holder))
        });
        flows.map(|(id, _)| id).next_back()
    }

    /// Refuses a flow for which this node or a holder has no room at all, and names the node that has most unread flows.
    ///
    /// The shares cannot rule that out, because flows that were idle may become unread.
    fn check_tables(
        &mut self,
        cx: &Context,
        now: Time,
        holders: &[Holder],
    ) -> Result<(), OpenFlowError> {
        let has_room = |holder: &Holder| self.closing.count(holder.node) < KNOWN_MAX;
        if self.by_role.len() < OPEN_FLOWS_MAX && holders.iter().all(has_room) {
            return Ok(());
        }
        let shares = &mut self.closing.shares;
        self.closing.is_due |= shares.exhausted_since.is_none();
        let fullest = shares
            .usage
            .unread
            .iter()
            .max_by_key(|(_, unread)| **unread);
        let node = fullest.map_or(cx.me.id, |(account, _)| account.node);
        let since = *shares.exhausted_since.get_or_insert(now);
        Err(OpenFlowError::Full { node, since })
    }

    /// Counts the flows after a search for idle ones, and readmits the holders that have caught up. Returns whether a refusal has ended.
    pub(super) fn review_shares(&mut self, cx: &mut Context, has_closed: bool) -> bool {
        let evicted_before = self.closing.shares.evictions.len();
        if self.by_role.len() < FLOWS_PER_RECEIVER_MAX {
            self.closing.shares = Shares::default();
        } else {
            self.count_flows();
        }
        let shares = &mut self.closing.shares;
        shares.exhausted_since.take_if(|_| has_closed);
        let usage = &shares.usage;
        let evictions = &mut shares.evictions;
        evictions.retain(|account, eviction| usage.unread_by(account) > eviction.unread / 2);
        if evictions.len() < evicted_before {
            self.readmit_passed_over(cx);
        }
        std::mem::take(&mut self.closing.shares.has_freed)
    }

    /// Replaces the estimates by exact counts, and ends the refusals of the accounts that have made progress.
    fn count_flows(&mut self) {
        let mut usage = Usage::default();
        let mut occupied = Vec::new();
        for (id, flow) in self.flows.ordinary() {
            // The first message of a flow that was just opened is about to come.
            let is_starting = flow.next == 1 && flow.used > self.closing.uses_at_tick;
            for (holder, member) in flow.members.iter() {
                if is_starting || !member.is_active() || member.acked < flow.next - 1 {
                    usage.charge(holder);
                }
            }
            if is_starting || !flow.is_complete() || flow.owing_since.is_some() {
                occupied.push(id);
            }
        }
        usage.occupied_total = occupied.len();
        for (&node, known) in &self.closing.receivers {
            let flows = known.open.iter();
            let flows = flows.filter(|(id, ())| occupied.binary_search(id).is_ok());
            usage.occupied.insert(node, flows.count());
        }
        let shares = &mut self.closing.shares;
        let refused_before = shares.refusals.len();
        shares.refusals.retain(|account, refusal| {
            let unread = usage.unread_by(account);
            unread >= std::mem::replace(&mut refusal.unread, unread)
        });
        shares.has_freed |= shares.refusals.len() < refused_before;
        shares.usage = usage;
        shares.is_counted = true;
        shares.advances = 0;
    }
}

/// The most idle flows that are open at a time.
const IDLE_MAX: usize = FLOWS_KEPT + FLOWS_KEPT / 3;
/// The most flows of one sender that a node has to know. It accepts 16,384, which leaves room for those of an earlier incarnation.
const KNOWN_MAX: usize = 2 * FLOWS_PER_RECEIVER_MAX + IDLE_MAX;
/// A holder may have so many unread flows however little room is left; a guess.
const SHARE_MIN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(node: u8, registration: u64) -> Holder {
        Holder {
            node: NodeId::from_bytes([node; 32]),
            epoch: Epoch(1),
            registration: Registration(registration),
        }
    }

    /// Opens flows that node 0 reads and another holder does not, until that one is refused. Returns their number.
    fn fill(usage: &mut Usage, stuck: impl Fn(u64) -> Holder) -> u64 {
        let reader = holder(0, 1);
        let mut count = 0;
        while usage.full_accounts(&[reader, stuck(count)]).is_empty() {
            usage.on_opened([stuck(count)].iter());
            *usage.occupied.entry(reader.node).or_default() += 1;
            count += 1;
        }
        assert!(usage.full_accounts(&[reader]).is_empty());
        count
    }

    #[test]
    fn each_stuck_holder_takes_half_of_the_room_that_is_left() {
        let mut usage = Usage::default();
        assert_eq!(fill(&mut usage, |_| holder(1, 1)), 4_096);
        assert_eq!(fill(&mut usage, |_| holder(1, 2)), 2_048);
        assert_eq!(fill(&mut usage, |role| holder(2, role)), 1_024);
    }
}
