//! The state of calls: anycasts, unicasts, requests and scatter-gathers.
//!
//! `Calls` has this node's outstanding calls. `PendingRequests` has the requests that this node received and has not answered.
//! `call.rs` has what happens to the former, and `holder.rs` to the latter.
//! `window.rs` and `sticky.rs` decide which of them wait at this node.
//! `transfers.rs` moves their deadlines while their payloads travel.
//! `failover.rs` and `unread.rs` lead them past holders that are silent or do not read.
//!
//! A request stops being pending when the holder answers it, when the caller cancels it, or when the incarnation of the caller or of the holder ends.

pub(crate) mod call;
mod failover;
pub(crate) mod holder;
pub(crate) mod queue;
mod shared;
mod snapshot;
mod sticky;
pub(crate) mod table;
mod transfers;
mod unread;
mod window;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::hash::Hasher;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use siphasher::sip::SipHasher13;

use crate::api::transfer::Renewal;
use crate::api::{CallId, CallKind, InboxId, Origin, Payload, Pick, ReplyTo, Target};
use crate::calls::failover::Copies;
use crate::calls::shared::{PARTIAL_ANSWERS_MAX, SharedRequests};
use crate::calls::sticky::{StickyKey, StickyKeys};
use crate::calls::table::CallTable;
use crate::calls::transfers::Transfers;
use crate::calls::unread::Unread;
use crate::calls::window::{WindowKey, Windows};
use crate::link::session::Recipient;

/// The calls of this node that are outstanding.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// Calls are boxed, because the table reserves room for many values.
    by_id: CallTable<Box<Call>>,
    /// The first entry is that of an outstanding call. Others may be left from calls that have ended.
    by_deadline: BinaryHeap<Reverse<(Time, CallId)>>,
    /// The boxes of calls that were answered, for the next ones.
    #[expect(clippy::vec_box, reason = "the boxes are what is kept")]
    spare: Vec<Box<Call>>,
    windows: Windows,
    sticky_keys: StickyKeys,
    /// The outstanding requests that may run at several holders.
    idempotent: BTreeMap<CallId, Copies>,
    pub(crate) transfers: Transfers,
    pub(crate) unread: Unread,
    /// The subscribers that were sent a request to all and have not passed it over, each with the request's deadline.
    /// One that has registered the role meanwhile delivers the request, and has to learn when it ends.
    unawaited: BTreeMap<(CallId, NodeId), (Epoch, Time)>,
    /// How many answers are outstanding from each node. Some entries are 0.
    outstanding: BTreeMap<NodeId, u32>,
    /// For each node: its incarnation, how many calls to it timed out in a row, and when the last one did.
    timeouts: BTreeMap<NodeId, (Epoch, u32, Time)>,
    last_id: u64,
    /// Where the next round-robin choice of each role starts.
    round_robin: BTreeMap<RoleName, NodeId>,
    /// The requests that this node has to answer.
    pub(crate) pending: PendingRequests,
    /// Whether this node has ever received a call.
    pub(crate) called_ever: bool,
}

/// One outstanding call.
#[derive(Debug)]
pub(crate) struct Call {
    deadline: Time,
    pub(crate) kind: Kind,
}

/// Whether a call goes to one holder or is a request to all.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all calls go to one holder, and a box would cost each an allocation"
)]
pub(crate) enum Kind {
    /// One holder is to answer.
    SingleCall(SingleCall),
    /// Every node in `waiting` still has to answer.
    All {
        waiting: BTreeMap<NodeId, Epoch>,
        /// How many partial answers each has given; `None` unless the sender wants them.
        partial: Option<BTreeMap<NodeId, usize>>,
        renewal: Renewal,
    },
}

/// A call that one holder is to answer.
#[derive(Debug)]
pub(crate) struct SingleCall {
    pub(crate) target: Target,
    pub(crate) kind: CallKind,
    pub(crate) is_urgent: bool,
    renewal: Renewal,
    /// The hash of its sticky key; 0 if it has none.
    sticky_key: u32,
    /// Whether it keeps its order among the calls with that key. One that a busy holder has refused does not.
    keeps_order: bool,
    pub(crate) payload: Payload,
    /// The holder to which the call was sent, and its incarnation.
    pub(crate) at: Recipient,
    /// The role that the call names there.
    pub(crate) role: RoleName,
    /// Its place in the line of its window, or [`BEHIND_ITS_KEY`], while it has not been sent.
    pub(crate) turn: Option<u64>,
    /// The number of the call's frame in the session with that holder; `None` if it was not sent, or the holder is this node itself.
    pub(crate) frame: Option<u64>,
    /// When it was sent, until this node begins to follow whether the holder has taken it.
    unchecked_since: Option<Time>,
    /// Whether the holder was stopping before the call could arrive, so that it has not acted on it.
    pub(crate) is_too_late: bool,
    /// Holders that refused the call or could not be reached.
    pub(crate) tried: BTreeSet<NodeId>,
}

impl SingleCall {
    fn window(&self) -> WindowKey {
        let Recipient { node, epoch } = self.at;
        (Origin { node, epoch }, self.role.clone())
    }

    fn key(&self) -> StickyKey {
        let (Target::Any(role, _) | Target::Node(_, role) | Target::Near { role, .. }) =
            &self.target;
        (role.clone(), self.sticky_key)
    }
}

impl Call {
    /// The incarnation of `node` from which the call awaits an answer, if any.
    fn awaited_from(&self, node: NodeId) -> Option<Epoch> {
        match &self.kind {
            Kind::SingleCall(one) => (one.at.node == node).then_some(one.at.epoch),
            Kind::All { waiting, .. } => waiting.get(&node).copied(),
        }
    }
}

impl Calls {
    /// Allocates the id of the next call.
    pub(crate) fn next_id(&mut self) -> CallId {
        self.last_id += 1;
        CallId(self.last_id)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// How many calls this node has made or received that it still keeps anything for.
    pub(crate) fn entries(&self) -> usize {
        let pending = &self.pending;
        self.len()
            + self.sticky_keys.len()
            + self.idempotent.len()
            + self.unread.len()
            + pending.len()
            + pending.watched.len()
            + pending.urgent.len()
            + pending.shared.len()
    }

    #[inline]
    fn insert_one(&mut self, id: CallId, one: SingleCall, deadline: Time) {
        self.add_outstanding(one.at.node, 1);
        self.by_deadline.push(Reverse((deadline, id)));
        let kind = Kind::SingleCall(one);
        let call = match self.spare.pop() {
            Some(mut call) => {
                *call = Call { deadline, kind };
                call
            }
            None => Box::new(Call { deadline, kind }),
        };
        self.by_id.insert(id, call);
    }

    /// Keeps the box of a call that has ended, without its payload.
    #[inline]
    fn recycle(&mut self, mut call: Box<Call>) {
        if self.spare.len() < SPARE_MAX
            && let Kind::SingleCall(one) = &mut call.kind
        {
            one.payload = Payload::default();
            self.spare.push(call);
        }
    }

    pub(crate) fn insert_all(
        &mut self,
        id: CallId,
        waiting: BTreeMap<NodeId, Epoch>,
        deadline: Time,
        wants_each: bool,
    ) {
        for &node in waiting.keys() {
            self.add_outstanding(node, 1);
        }
        self.by_deadline.push(Reverse((deadline, id)));
        let partial = wants_each.then(BTreeMap::new);
        let kind = Kind::All {
            waiting,
            partial,
            renewal: Renewal::NONE,
        };
        self.by_id.insert(id, Box::new(Call { deadline, kind }));
    }

    /// Records a member that is sent a request to all, and whose answer is not awaited.
    pub(crate) fn insert_unawaited(&mut self, id: CallId, to: Recipient, deadline: Time) {
        self.unawaited.insert((id, to.node), (to.epoch, deadline));
    }

    /// Removes a call.
    pub(crate) fn remove(&mut self, id: CallId) -> Option<Box<Call>> {
        let call = self.by_id.remove(id)?;
        match &call.kind {
            Kind::SingleCall(one) => {
                self.add_outstanding(one.at.node, -1);
                if let Some(turn) = one.turn {
                    self.windows.end_waiting(&one.window(), turn);
                }
                if one.keeps_order {
                    self.sticky_keys.leave(one.key(), id);
                }
            }
            Kind::All { waiting, .. } => {
                for &node in waiting.keys() {
                    self.add_outstanding(node, -1);
                }
            }
        }
        self.prune_deadlines();
        Some(call)
    }

    /// Removes the deadlines of ended calls from the front, and from everywhere once they are the majority.
    fn prune_deadlines(&mut self) {
        let Calls {
            by_id, by_deadline, ..
        } = self;
        if by_id.len() == 0 {
            by_deadline.clear();
            by_deadline.shrink_to(STALE_DEADLINES_MIN);
            return;
        }
        let is_live = |&Reverse((deadline, id)): &Reverse<(Time, CallId)>| {
            by_id.get(id).is_some_and(|call| call.deadline == deadline)
        };
        while by_deadline.peek().is_some_and(|first| !is_live(first)) {
            by_deadline.pop();
        }
        if by_deadline.len() > 2 * by_id.len() + STALE_DEADLINES_MIN {
            let mut live: Vec<_> = by_deadline.drain().filter(is_live).collect();
            // A call that was placed again has several entries.
            live.sort_unstable();
            live.dedup();
            *by_deadline = live.into();
        }
    }

    /// The outstanding call to one holder with this number.
    fn single_mut(&mut self, id: CallId) -> Option<&mut SingleCall> {
        match &mut self.by_id.get_mut(id)?.kind {
            Kind::SingleCall(one) => Some(one),
            Kind::All { .. } => None,
        }
    }

    /// Removes a call to one holder if that holder is `at`. Returns the call and its deadline.
    fn remove_one_at(&mut self, id: CallId, at: NodeId) -> Option<(SingleCall, Time)> {
        self.single_mut(id).filter(|one| one.at.node == at)?;
        let Call { deadline, kind } = *self.remove(id)?;
        match kind {
            Kind::SingleCall(one) => Some((one, deadline)),
            Kind::All { .. } => None,
        }
    }

    /// Records one holder's answer to a request to all.
    /// Returns whether it was the last answer, or `None` if none was awaited from that holder.
    fn on_answer_to_all(&mut self, id: CallId, node: NodeId) -> Option<bool> {
        let Kind::All { waiting, .. } = &mut self.by_id.get_mut(id)?.kind else {
            return None;
        };
        waiting.remove(&node)?;
        let last = waiting.is_empty();
        self.add_outstanding(node, -1);
        if last {
            self.remove(id);
        }
        Some(last)
    }

    /// Counts a partial answer. Returns whether the call takes it.
    fn count_partial_answer(&mut self, id: CallId, from: Origin) -> bool {
        let kind = self.by_id.get_mut(id).map(|call| &mut call.kind);
        let Some(Kind::All {
            waiting,
            partial: Some(partial),
            ..
        }) = kind
        else {
            return false;
        };
        if waiting.get(&from.node) != Some(&from.epoch) {
            return false;
        }
        let count = partial.entry(from.node).or_default();
        *count += 1;
        *count <= PARTIAL_ANSWERS_MAX
    }

    /// Whether a call awaits an answer from this incarnation of a node.
    pub(crate) fn awaits(&self, id: CallId, node: NodeId, epoch: Epoch) -> bool {
        self.by_id
            .get(id)
            .is_some_and(|call| call.awaited_from(node) == Some(epoch))
    }

    /// The nodes from which a call awaits an answer.
    pub(crate) fn awaited(&self, id: CallId) -> Vec<NodeId> {
        match self.by_id.get(id).map(|call| &call.kind) {
            Some(Kind::SingleCall(one)) => vec![one.at.node],
            Some(Kind::All { waiting, .. }) => waiting.keys().copied().collect(),
            None => Vec::new(),
        }
    }

    /// The calls that await an answer from an incarnation of `node` before `epoch`.
    fn awaiting_before(&self, node: NodeId, epoch: Epoch) -> Vec<CallId> {
        if self.outstanding_at(node) == 0 {
            return Vec::new();
        }
        self.by_id
            .select(|call| call.awaited_from(node).is_some_and(|from| from < epoch))
    }

    /// Marks the calls that a stopping holder refuses, because their frames arrive too late.
    pub(crate) fn mark_too_late(&mut self, at: Recipient, is_late: impl Fn(u64) -> bool) {
        if self.outstanding_at(at.node) == 0 {
            return;
        }
        let is_at_holder = |call: &Call| call.awaited_from(at.node) == Some(at.epoch);
        for call in self.by_id.select(|call| is_at_holder(call)) {
            if let Some(one) = self.single_mut(call) {
                one.is_too_late |= one.frame.is_some_and(&is_late);
            }
        }
    }

    /// Whether a call waits in its window or behind its key, and so has not left this node.
    pub(crate) fn is_waiting(&self, call: CallId) -> bool {
        let kind = self.by_id.get(call).map(|call| &call.kind);
        matches!(kind, Some(Kind::SingleCall(one)) if one.turn.is_some())
    }

    /// Whether requests may be waiting for a holder that takes none.
    #[inline]
    pub(crate) fn may_be_stalled(&self) -> bool {
        self.windows.has_marks() && self.len() > 0
    }

    fn is_too_late(&self, call: CallId) -> bool {
        let kind = self.by_id.get(call).map(|call| &call.kind);
        matches!(kind, Some(Kind::SingleCall(one)) if one.is_too_late)
    }

    /// Removes a call whose deadline has passed.
    fn pop_expired(&mut self, now: Time) -> Option<(CallId, Box<Call>)> {
        let first = self.by_deadline.peek();
        let &Reverse((_, id)) = first.filter(|Reverse((deadline, _))| *deadline <= now)?;
        self.transfers.on_given_up(id);
        self.remove(id).map(|call| (id, call))
    }

    /// When the next deadline passes.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.by_deadline.peek().map(|&Reverse((at, _))| at)
    }

    /// Chooses one of the holders, which must be sorted by node id.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        role: &RoleName,
        pick: &Pick,
        holders: impl Iterator<Item = (NodeId, Epoch)> + Clone,
    ) -> Option<(NodeId, Epoch)> {
        match pick {
            Pick::RoundRobin => self.next_round_robin(role, holders),
            Pick::LeastOutstanding => {
                let load = |&(node, epoch): &(NodeId, Epoch)| self.load(now, node, epoch);
                let least = holders.clone().map(|holder| load(&holder)).min()?;
                let idlest: Vec<_> = holders.filter(|holder| load(holder) == least).collect();
                self.next_round_robin(role, idlest.into_iter())
            }
            Pick::Sticky(key) => holders.max_by_key(|(node, _)| weight(key, node)),
        }
    }

    fn next_round_robin(
        &mut self,
        role: &RoleName,
        mut holders: impl Iterator<Item = (NodeId, Epoch)> + Clone,
    ) -> Option<(NodeId, Epoch)> {
        let first = holders.clone().next()?;
        let Some(turn) = self.round_robin.get_mut(role) else {
            if self.round_robin.len() >= ROUND_ROBIN_MAX {
                self.round_robin.clear();
            }
            self.round_robin.insert(role.clone(), first.0);
            return Some(first);
        };
        let chosen = holders.find(|(node, _)| node > turn).unwrap_or(first);
        *turn = chosen.0;
        Some(chosen)
    }

    /// Resets a node's count of timeouts, because it has answered a call.
    fn clear_timeouts(&mut self, node: NodeId) {
        if !self.timeouts.is_empty() {
            self.timeouts.remove(&node);
        }
    }

    /// Counts a call to this incarnation of a node that timed out.
    fn on_timed_out(&mut self, now: Time, node: NodeId, epoch: Epoch) {
        if self.timeouts.len() > NODE_COUNTERS_MAX {
            self.timeouts.clear();
        }
        let before = self.timeouts.get(&node);
        let before = before.filter(|(incarnation, ..)| *incarnation == epoch);
        let count = before.map_or(0, |(_, count, _)| *count);
        let entry = (epoch, count.saturating_add(1), now);
        self.timeouts.insert(node, entry);
    }

    /// A holder's load: its outstanding calls plus its recent timeouts, since a holder that hangs has not done that work.
    /// Timeouts stop counting after `TIMEOUT_PENALTY`, so that the holder is tried again.
    fn load(&self, now: Time, node: NodeId, epoch: Epoch) -> u32 {
        let unanswered = self.timeouts.get(&node);
        let hangs = |(incarnation, _, at): &&(Epoch, u32, Time)| {
            *incarnation == epoch && now < *at + TIMEOUT_PENALTY
        };
        let unanswered = unanswered.filter(hangs).map_or(0, |(_, count, _)| *count);
        self.outstanding_at(node).saturating_add(unanswered)
    }

    /// How many answers are outstanding from a node.
    fn outstanding_at(&self, node: NodeId) -> u32 {
        self.outstanding.get(&node).copied().unwrap_or(0)
    }

    fn add_outstanding(&mut self, node: NodeId, change: i32) {
        if let Some(count) = self.outstanding.get_mut(&node) {
            *count = count.saturating_add_signed(change);
            return;
        }
        if self.outstanding.len() >= NODE_COUNTERS_MAX {
            self.outstanding.retain(|_, count| *count > 0);
        }
        self.outstanding
            .insert(node, change.try_into().unwrap_or(0));
    }
}

/// The weight of a node for a key: rendezvous hashing takes the node with the greatest (Thaler, Ravishankar: "Using Name-Based Mappings to Increase Hit Rates", 1998).
fn weight(key: &[u8], node: &NodeId) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node.as_bytes());
    hasher.write(key);
    hasher.finish()
}

/// The requests that this node may still answer.
///
/// The application bounds their number: when it drops a request, the request is answered.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    /// The delivered requests, by caller. None of the tables is empty.
    open: BTreeMap<Origin, CallTable<RequestLocation>>,
    /// The table that became empty last, whose memory the next caller gets.
    spare: CallTable<RequestLocation>,
    /// The requests in inboxes whose callers want to know when they leave, even if they have cancelled them.
    watched: BTreeMap<ReplyTo, Watch>,
    shared: SharedRequests,
    /// The calls whose answers overtake data.
    urgent: BTreeSet<ReplyTo>,
    /// Callers for which an answer was refused because their session was full.
    full: BTreeSet<NodeId>,
    /// Requests that were cancelled before delivery, because they are held back or have not arrived yet.
    cancelled_early: BTreeSet<ReplyTo>,
    /// Callers that are not known to be alive, each with the time at which a tick first noticed that.
    unconfirmed_callers: BTreeMap<Origin, Option<Time>>,
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    inbox: InboxId,
    since: Time,
    /// Whether the caller has been told that the request need not hold later ones back.
    is_released: bool,
}

/// Where a delivered request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestLocation {
    /// The request waits in this inbox.
    Inbox(InboxId),
    /// The application has taken the request out of this inbox.
    TakenFrom(InboxId),
    /// The request went to all holders, and the application may have taken it.
    Application,
}

impl PendingRequests {
    /// Records a delivered request.
    pub(crate) fn insert(&mut self, to: ReplyTo, keeper: RequestLocation) {
        let calls = self.open.entry(to.origin);
        let calls = calls.or_insert_with(|| std::mem::take(&mut self.spare));
        // A peer may repeat a number.
        calls.remove(to.call);
        calls.insert(to.call, keeper);
    }

    /// Records a delivered request only if its caller has other pending requests, and so is known or being watched. Returns whether the request was recorded.
    #[inline]
    fn insert_further(&mut self, to: ReplyTo, keeper: RequestLocation) -> bool {
        let calls = self.open.get_mut(&to.origin);
        let Some(calls) = calls.filter(|_| self.cancelled_early.is_empty()) else {
            return false;
        };
        calls.remove(to.call);
        calls.insert(to.call, keeper);
        true
    }

    /// Records how many inboxes have got a request to all.
    pub(crate) fn share(&mut self, to: ReplyTo, inboxes: usize, wants_each: bool) {
        if inboxes > 1 && self.contains(&to) {
            self.shared.insert(to, inboxes, wants_each);
        }
    }

    /// Where a pending request is.
    fn location_mut(&mut self, to: &ReplyTo) -> Option<&mut RequestLocation> {
        self.open.get_mut(&to.origin)?.get_mut(to.call)
    }

    /// The requests whose location is wanted.
    pub(crate) fn select(
        &self,
        is_wanted: impl Fn(&RequestLocation) -> bool,
    ) -> impl Iterator<Item = ReplyTo> {
        self.open.iter().flat_map(move |(&origin, calls)| {
            let wanted = calls.select(&is_wanted).into_iter();
            wanted.map(move |call| ReplyTo { origin, call })
        })
    }

    /// Records a caller that may be gone, in which case nothing else would ever cancel its requests.
    fn note_unconfirmed_caller(&mut self, asker: Origin) {
        self.unconfirmed_callers.entry(asker).or_default();
    }

    /// Whether any caller may be gone.
    pub(crate) fn has_unconfirmed_callers(&self) -> bool {
        !self.unconfirmed_callers.is_empty()
    }

    /// Stops tracking the callers that are known to be alive, and those that have been in doubt for `after`. Returns the latter.
    fn take_expired_callers(
        &mut self,
        now: Time,
        after: Duration,
        goes_on: impl Fn(Origin) -> bool,
    ) -> Vec<Origin> {
        let mut given_up = Vec::new();
        self.unconfirmed_callers.retain(|&asker, since| {
            let over = *since.get_or_insert(now) + after <= now;
            let goes_on = goes_on(asker);
            if over && !goes_on {
                given_up.push(asker);
            }
            !over && !goes_on
        });
        given_up
    }

    /// Records the cancellation of a request that has not been delivered yet.
    pub(crate) fn withdraw(&mut self, to: ReplyTo) {
        self.cancelled_early.insert(to);
        if self.cancelled_early.len() > WITHDRAWN_MAX {
            self.cancelled_early.pop_first();
        }
    }

    /// Whether a request was cancelled before its delivery. Removes the record of the cancellation.
    fn take_cancelled_early(&mut self, to: &ReplyTo) -> bool {
        self.cancelled_early.remove(to)
    }

    /// Whether an answer is awaited.
    pub(crate) fn contains(&self, to: &ReplyTo) -> bool {
        let calls = self.open.get(&to.origin);
        calls.is_some_and(|calls| calls.get(to.call).is_some())
    }

    /// Whether a caller has too many pending requests while its session has no room for answers.
    fn are_too_many(&self, asker: Origin) -> bool {
        let open = || self.open.get(&asker).map_or(0, CallTable::len);
        self.full.contains(&asker.node) && open() >= OPEN_WITHOUT_ROOM_MAX
    }

    /// Removes a request that was answered or needs no answer. Returns whether it was pending.
    pub(crate) fn remove(&mut self, to: &ReplyTo) -> bool {
        let Some(calls) = self.open.get_mut(&to.origin) else {
            return false;
        };
        let open = calls.remove(to.call).is_some();
        self.shared.remove(to);
        if self.watched.get(to).is_some_and(|watch| watch.is_released) {
            self.watched.remove(to);
        }
        if calls.len() == 0 {
            self.spare = self.open.remove(&to.origin).unwrap_or_default();
        }
        open
    }

    pub(crate) fn len(&self) -> usize {
        self.open.values().map(CallTable::len).sum()
    }

    /// Removes and returns the requests from incarnations of `node` before `epoch`.
    fn take_before(&mut self, node: NodeId, epoch: Epoch) -> Vec<ReplyTo> {
        let first = Origin {
            node,
            epoch: Epoch(0),
        };
        let incarnations = first..Origin { node, epoch };
        self.cancelled_early
            .retain(|to| !incarnations.contains(&to.origin));
        self.watched
            .retain(|to, _| !incarnations.contains(&to.origin));
        let over = self.open.range(incarnations).map(|(&origin, _)| origin);
        let over: Vec<Origin> = over.collect();
        self.take(over)
    }

    /// Removes and returns the requests from all callers except `node`.
    fn take_all_but(&mut self, node: NodeId) -> Vec<ReplyTo> {
        self.watched.retain(|to, _| to.origin.node == node);
        let others = self.open.keys().filter(|origin| origin.node != node);
        let others = others.copied().collect();
        self.take(others)
    }

    /// Removes the requests of these callers, and lists each once for every inbox that has yet to answer it.
    fn take(&mut self, origins: Vec<Origin>) -> Vec<ReplyTo> {
        let mut taken = Vec::new();
        for origin in origins {
            let calls = self.open.remove(&origin).unwrap_or_default();
            let calls = calls.select(|_| true).into_iter();
            for to in calls.map(|call| ReplyTo { origin, call }) {
                taken.extend(std::iter::repeat_n(to, self.shared.copies(&to)));
                self.shared.remove(&to);
                self.urgent.remove(&to);
            }
        }
        taken
    }

    /// Records that an answer to `node` was refused because its session was full.
    fn note_full(&mut self, node: NodeId) {
        self.full.insert(node);
    }

    /// Whether an answer to `node` was refused since the last call of this method. Called when its session may have room again.
    fn take_full(&mut self, node: NodeId) -> bool {
        self.full.remove(&node)
    }
}

/// The turn of a call that waits for earlier ones with its sticky key. A window's turns begin with 1.
const BEHIND_ITS_KEY: u64 = 0;
/// As many as one bundle of short answers ends.
const SPARE_MAX: usize = 64;
/// How many nodes' counters are kept before they are pruned. A counter at 0 is kept until then, because it is likely to be used again.
const NODE_COUNTERS_MAX: usize = 1_024;
/// This many deadlines of ended calls are kept in any case.
const STALE_DEADLINES_MIN: usize = 256;
/// How long a node counts as hanging after a call to it timed out.
const TIMEOUT_PENALTY: Duration = Duration::from_secs(10);
/// The most roles whose round-robin position is remembered.
const ROUND_ROBIN_MAX: usize = 4_096;
/// The most requests that are remembered as cancelled before delivery.
const WITHDRAWN_MAX: usize = 4_096;
/// The most pending requests of one caller while its session has no room for answers.
const OPEN_WITHOUT_ROOM_MAX: usize = 256;

#[cfg(test)]
mod calls_tests {
    use super::*;

    fn holders(count: u8) -> Vec<(NodeId, Epoch)> {
        (0..count)
            .map(|n| (NodeId::from_bytes([n; 32]), Epoch(1)))
            .collect()
    }

    #[test]
    fn round_robin_gives_each_its_turn_also_when_holders_change() {
        let mut calls = Calls::default();
        let role = "r".parse().expect("a role");
        let mut turn = |holders: &[(NodeId, Epoch)]| {
            calls
                .choose(
                    Time::ZERO,
                    &role,
                    &Pick::RoundRobin,
                    holders.iter().copied(),
                )
                .map(|(node, _)| node.as_bytes()[0])
        };
        let three = holders(3);
        assert_eq!(
            [0; 4].map(|_| turn(&three)),
            [Some(0), Some(1), Some(2), Some(0)]
        );
        assert_eq!(turn(&three[2..]), Some(2));
        assert_eq!(turn(&three), Some(0));
        assert_eq!(turn(&[]), None);
    }

    #[test]
    fn least_outstanding_breaks_ties_round_robin() {
        let mut calls = Calls::default();
        let role = "r".parse().expect("a role");
        let three = holders(3);
        let choose_at = |calls: &mut Calls, now| {
            let holders = three.iter().copied();
            let chosen = calls.choose(now, &role, &Pick::LeastOutstanding, holders);
            chosen.expect("there are some").0
        };
        let choose = |calls: &mut Calls| choose_at(calls, Time::ZERO);
        let [a, b, c] = [0, 1, 2].map(|number| three[number].0);
        assert_eq!([(); 4].map(|()| choose(&mut calls)), [a, b, c, a]);
        calls.add_outstanding(b, 2);
        calls.add_outstanding(c, 1);
        assert_eq!([(); 2].map(|()| choose(&mut calls)), [a, a]);
        // The first holder hangs: its timed-out calls count as load.
        (0..2).for_each(|_| calls.on_timed_out(Time::ZERO, a, Epoch(1)));
        assert_eq!([(); 2].map(|()| choose(&mut calls)), [c, c]);
        let later = Time::ZERO + TIMEOUT_PENALTY;
        assert_eq!(choose_at(&mut calls, later), a, "it may have come round");
        calls.on_timed_out(later, a, Epoch(1));
        calls.on_timed_out(later, a, Epoch(1));
        assert_eq!(choose_at(&mut calls, later), c);
        calls.clear_timeouts(a);
        assert_eq!(choose_at(&mut calls, later), a);
        calls.on_timed_out(later, a, Epoch(0));
        assert_eq!(choose_at(&mut calls, later), a, "that incarnation is over");
    }

    #[test]
    fn sticky_moves_only_the_keys_of_the_holder_that_went() {
        let mut calls = Calls::default();
        let role = "r".parse().expect("a role");
        let all = holders(5);
        let mut moved = 0;
        for key in 0..200u32 {
            let pick = Pick::Sticky(key.to_le_bytes().to_vec().into());
            let mut choose =
                |holders: &[_]| calls.choose(Time::ZERO, &role, &pick, holders.iter().copied());
            let before = choose(&all).expect("there are holders");
            let after = choose(&all[1..]).expect("there are holders");
            if before == all[0] {
                moved += 1;
            } else {
                assert_eq!(before, after);
            }
        }
        assert!(
            (20..60).contains(&moved),
            "about a fifth of the keys move: {moved}"
        );
    }
}

#[cfg(test)]
mod pending_requests_tests {
    use super::*;

    fn asked(node: u8, epoch: u64, call: u64) -> ReplyTo {
        let node = NodeId::from_bytes([node; 32]);
        let epoch = Epoch(epoch);
        ReplyTo {
            origin: Origin { node, epoch },
            call: CallId(call),
        }
    }

    #[test]
    fn requests_are_limited_while_the_callers_session_is_full() {
        let mut questions = PendingRequests::default();
        let asker = asked(1, 1, 0).origin;
        for call in 0..OPEN_WITHOUT_ROOM_MAX as u64 {
            assert!(!questions.are_too_many(asker), "{call} are few");
            questions.insert(asked(1, 1, call), RequestLocation::Application);
            questions.note_full(asker.node);
        }
        assert!(questions.are_too_many(asker));
        questions.take_full(asker.node);
        assert!(!questions.are_too_many(asker), "there is room again");
    }

    #[test]
    fn requests_end_with_the_callers_incarnation() {
        let mut questions = PendingRequests::default();
        let all = [
            asked(1, 9, 1),
            asked(2, 1, 7),
            asked(2, 1, 8),
            asked(2, 2, 1),
            asked(3, 1, 1),
        ];
        for to in all {
            questions.insert(to, RequestLocation::Inbox(InboxId(1)));
        }
        let two = NodeId::from_bytes([2; 32]);
        let waits = |location: &RequestLocation| matches!(location, RequestLocation::Inbox(_));
        assert!(questions.select(waits).eq(all));
        *questions.location_mut(&all[1]).expect("it is pending") = RequestLocation::Application;
        assert!(questions.select(waits).eq([all[0], all[2], all[3], all[4]]));
        assert_eq!(questions.take_before(two, Epoch(1)), []);
        assert_eq!(questions.take_before(two, Epoch(2)), all[1..3]);
        assert_eq!(questions.take_before(two, Epoch(2)), []);
        assert_eq!(questions.take_all_but(two), [all[0], all[4]]);
        assert!(questions.remove(&all[3]) && !questions.remove(&all[3]));
        assert_eq!(questions.len(), 0);
    }

    #[test]
    fn only_unconfirmed_callers_expire() {
        let mut questions = PendingRequests::default();
        let [gone, there] = [asked(1, 1, 1).origin, asked(2, 1, 1).origin];
        questions.note_unconfirmed_caller(gone);
        questions.note_unconfirmed_caller(there);
        let patience = Duration::from_secs(1);
        let mut look =
            |now: Time| questions.take_expired_callers(now, patience, |asker| asker == there);
        assert_eq!(look(Time::ZERO), []);
        assert_eq!(look(Time::ZERO + patience), [gone]);
        assert!(!questions.has_unconfirmed_callers());
    }
}
