//! OwnRole messages back until enough members hold them.
//!
//! A flow that is k-safe delivers a message only when k members of the message's destination set are known to hold it, the origin among them if it is a member.
//! Every member tells the others how far it holds the flow, and how far it knows it to be *safe*, that is held by k of them; both are cumulative, and to know the second from anybody is as good as to count.
//!
//! That is uniform reliable broadcast by counting acknowledgements (Cachin, Guerraoui, Rodrigues: "Introduction to Reliable and Secure Distributed Programming", 2011, algorithms 3.4 and 3.5), with k in place of a majority.
//! Where k members are left after any k − 1 crashes, which takes a destination set of 2k − 1, all survivors come to count k holders, as there with a majority.
//! In a smaller set the survivors could be too few to ever count so many, and could not tell whether one that crashed had counted them.
//! So there a member delivers only when k members know that the message is safe, of which one survives and says so; or when everybody knows who is alive and has not dropped the role.
//!
//! When what waits to be safe is given up.
//!
//! What cannot become safe any more, because fewer than k members hold it or are alive to get it, is given up after a patience, with a `Gap`.
//! *Invariant: nothing is given up before everybody who may be alive has said since that it does not know better, or was silent for very long.*

pub(crate) mod causal;
pub(crate) mod safe;

use crate::engine::due::Due;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::canary::planted;
use crate::ordering::causal::Causality;
use crate::repair::spread::ROUND_MAX;
use crate::wire::FlowKey;
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::digest::{Claim, FORWARDED_MAX, FlowDigest, Forwarded, Span};

/// What messages wait for before they are delivered.
#[derive(Debug, Default)]
pub(crate) struct Ordering {
    pub(crate) causality: Causality,
    /// Flows of which others are to be told who holds what.
    pub(crate) tells: Due<FlowKey>,
}

/// What is known of who holds the messages of one flow, at a member or at the origin.
#[derive(Debug)]
pub(crate) struct Safety {
    /// How many members have to hold a message.
    k: usize,
    me: NodeId,
    origin: NodeId,
    /// What is said of messages before this one does not count.
    from: u64,
    /// Of these it is known all the same that enough members held them.
    known: Option<Span>,
    /// Everything up to here is held here.
    held: u64,
    /// Everything up to here is known to be held by k members.
    safe: u64,
    /// Everything up to here may be delivered.
    deliverable: u64,
    /// What is held and not done with, in order and without holes.
    pending: VecDeque<Pending>,
    said: BTreeMap<NodeId, Said>,
    /// Whether anything was ever sent to so few that they wait for each other's word.
    to_few: bool,
    /// What was last told to others: how far this node is, and how far the flow is safe.
    told: (u64, u64),
    told_at: Option<Time>,
    /// When it was last looked which batches can still become safe.
    looked_at: Option<Time>,
}

/// A batch that is held.
#[derive(Debug)]
struct Pending {
    first: u64,
    last: u64,
    set: Arc<DestSet>,
    /// Since when it is known to be safe.
    safe_since: Option<Time>,
    /// Since when it cannot become safe.
    hopeless_since: Option<Time>,
}

impl Pending {
    fn span(&self) -> Span {
        let (first, last) = (self.first, self.last);
        Span { first, last }
    }
}

/// What this node knows of the others beside what they say of the flow.
pub(crate) trait Others {
    /// Whether a life goes on.
    fn is_alive(&self, node: NodeId, epoch: Epoch) -> bool;

    /// Whether it may go on, as far as this node has heard.
    fn may_live(&self, node: NodeId, epoch: Epoch) -> bool;

    /// Whether what a life says is to be waited for, as it has been since then: it goes on, or this node may have yet to hear that it does.
    fn is_awaited(&self, node: NodeId, epoch: Epoch, since: Time) -> bool;

    /// What time it is.
    fn now(&self) -> Time;

    /// Whether a member has dropped the role since, whether it took it up again or not.
    fn has_dropped(&self, role: &RoleName, member: &DestMember) -> bool;
}

/// What another node said last.
#[derive(Clone, Copy, Debug)]
struct Said {
    epoch: Epoch,
    held: u64,
    claim: Claim,
    at: Time,
}

/// How long what is told of a flow waits for company, if something was told just before.
pub(crate) const TELL_PERIOD: Duration = Duration::from_millis(1);

impl Said {
    fn holds(&self, pending: &Pending) -> bool {
        let counts = self.claim.from <= pending.first || planted!(HolderOfAnotherIncarnation);
        counts && pending.last <= self.held
    }

    fn knows(&self, pending: &Pending) -> bool {
        self.claim.knows(pending.span())
    }
}

impl Safety {
    /// Of a flow of which nothing before message `from` is meant for this node.
    pub(crate) fn new(k_safe: u8, me: NodeId, origin: NodeId, from: u64) -> Self {
        Safety {
            k: k_safe.into(),
            me,
            origin,
            from,
            known: None,
            held: from - 1,
            safe: from - 1,
            deliverable: from - 1,
            pending: VecDeque::new(),
            said: BTreeMap::new(),
            to_few: false,
            told: (0, 0),
            told_at: None,
            looked_at: None,
        }
    }

    /// Everything up to here is held here.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    /// Everything up to here may be delivered.
    pub(crate) fn deliverable(&self) -> u64 {
        self.deliverable
    }

    /// What this node, which holds the flow up to `upto`, says of it to others.
    pub(crate) fn digest(
        &self,
        (key, version): (FlowKey, u32),
        upto: u64,
        stability: u64,
    ) -> FlowDigest {
        FlowDigest {
            key,
            version,
            upto,
            aged: 0,
            beyond: Vec::new(),
            stability,
            claim: Some(self.claim()),
            heard: Vec::new(),
        }
    }

    /// Whether nothing waits.
    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// What this node claims of the flow.
    pub(crate) fn claim(&self) -> Claim {
        Claim {
            from: self.from,
            safe: self.safe,
            known: self.known,
        }
    }

    /// A batch that follows what is held is held too.
    pub(crate) fn hold(&mut self, first: u64, last: u64, set: Arc<DestSet>) {
        self.held = last;
        self.to_few |= self.is_few(&set);
        self.pending.push_back(Pending {
            first,
            last,
            set,
            safe_since: None,
            hopeless_since: None,
        });
    }

    /// Nothing up to here matters any more: it was delivered.
    pub(crate) fn done(&mut self, upto: u64) {
        while self.pending.front().is_some_and(|p| p.last <= upto) {
            self.pending.pop_front();
        }
    }

    /// What may not be delivered yet was given up up to here: nothing that is said of it counts.
    pub(crate) fn give_up(&mut self, upto: u64) {
        self.know_for_good(self.deliverable.min(upto));
        self.done(upto);
        self.from = self.from.max(upto + 1);
        self.held = self.held.max(upto);
        self.safe = self.safe.max(upto);
        self.deliverable = self.deliverable.max(upto);
    }

    /// Nothing is meant for this node of what it does not hold before message `from`; what it said of what it held stays true.
    pub(crate) fn pass_over(&mut self, from: u64) {
        self.done(from - 1);
        self.held = self.held.max(from - 1);
        self.safe = self.safe.max(from - 1);
        self.deliverable = self.deliverable.max(from - 1);
    }

    /// That what this node claims is safe up to here stays true, whatever it gives up after that.
    fn know_for_good(&mut self, upto: u64) {
        let (first, last) = (self.from, upto);
        if first <= last {
            let known = Span { first, last };
            let joined = self.known.and_then(|before| before.joined(known));
            self.known = Some(joined.unwrap_or(known));
        }
    }

    /// Starts over with message `from`, in another registration of the role or another life.
    pub(crate) fn restart(&mut self, from: u64) {
        // Whoever waits to know that this node knew what is safe waits for nothing more.
        self.know_for_good(self.safe.min(from - 1));
        self.give_up(from - 1);
        self.pending.clear();
        self.held = from - 1;
        self.safe = from - 1;
        self.deliverable = from - 1;
    }

    /// Another node said how far it holds the flow, and what it knows.
    pub(crate) fn on_said(
        &mut self,
        now: Time,
        (node, epoch): (NodeId, Epoch),
        held: u64,
        claim: Claim,
    ) {
        let said = Said {
            epoch,
            held,
            claim,
            at: now,
        };
        let known = self.said.entry(node).or_insert(said);
        if known.epoch < epoch {
            *known = said;
        } else if known.epoch == epoch {
            known.held = known.held.max(held);
            known.claim.learn(claim);
            known.at = now;
        }
    }

    /// Another node passes on what others said.
    pub(crate) fn on_heard(&mut self, heard: &[Forwarded]) {
        for &Forwarded {
            node,
            epoch,
            held,
            claim,
        } in heard
        {
            let meant = |p: &Pending| p.set.member(node).is_some_and(|m| m.epoch == epoch);
            if node != self.me && self.ends().any(meant) {
                let at = self.said.get(&node).map_or(Time::ZERO, |said| said.at);
                self.on_said(at, (node, epoch), held, claim);
            }
        }
    }

    /// What others said, to be passed on to those who cannot hear them.
    ///
    /// Where it is enough to know that a message is safe, whoever says that it is need not say who holds it, if its own word `counts`.
    pub(crate) fn forwarded_claims(&self, counts: bool) -> Vec<Forwarded> {
        let own_word_is_enough = |said: &Said| {
            let same_start = said.claim.from == self.from;
            counts && !self.to_few && same_start && said.held <= self.safe
        };
        let said = self
            .said
            .iter()
            .filter(|(_, said)| !own_word_is_enough(said));
        let said = said.map(|(&node, said)| Forwarded {
            node,
            epoch: said.epoch,
            held: said.held,
            claim: said.claim,
        });
        said.take(FORWARDED_MAX).collect()
    }

    /// The first and the last batch that is pending.
    fn ends(&self) -> impl Iterator<Item = &Pending> {
        [self.pending.front(), self.pending.back()]
            .into_iter()
            .flatten()
    }

    /// How far this life of a node knows the flow to be safe, as far as it said.
    pub(crate) fn safe_by(&self, node: NodeId, epoch: Epoch) -> u64 {
        let said = self.said.get(&node).filter(|said| said.epoch == epoch);
        said.map_or(0, |said| said.claim.safe)
    }

    /// Keeps only what these nodes, and those who are meant by what is pending, said.
    pub(crate) fn retain_said(&mut self, is_member: impl Fn(NodeId) -> bool) {
        let mut said = std::mem::take(&mut self.said);
        said.retain(|&node, _| {
            let meant = self.ends().any(|p| p.set.member(node).is_some());
            node == self.origin || meant || is_member(node)
        });
        self.said = said;
    }

    /// Counts again; says whether more may be delivered than before.
    pub(crate) fn advance(&mut self, others: &impl Others) -> bool {
        let before = self.deliverable;
        let mut next = self.pending.partition_point(|p| p.last <= self.safe);
        while let Some(pending) = self.pending.get(next)
            && self.is_safe(pending)
        {
            self.safe = pending.last;
            self.pending[next].safe_since = Some(others.now());
            next += 1;
        }
        let mut next = self.pending.partition_point(|p| p.last <= self.deliverable);
        while let Some(pending) = self.pending.get(next)
            && pending.last <= self.safe
            && self.is_deliverable(pending, others)
        {
            self.deliverable = pending.last;
            next += 1;
        }
        self.deliverable > before
    }

    fn is_safe(&self, pending: &Pending) -> bool {
        self.holders_of(pending) + usize::from(planted!(SafeOneShort)) >= self.k
            || self.said.iter().any(|(&node, said)| {
                // Of what was sent while it was left out, a node says nothing.
                let member = pending.set.member(node);
                let meant = member.is_some_and(|member| member.epoch == said.epoch);
                (meant || node == self.origin) && said.knows(pending)
            })
    }

    /// How many members hold a batch that is pending here; of more than enough, enough.
    fn holders_of(&self, pending: &Pending) -> usize {
        // A set may name many who never say anything.
        let certain = [self.me, self.origin];
        let said = self.said.keys().filter(|node| !certain.contains(node));
        let certain = &certain[..if self.me == self.origin { 1 } else { 2 }];
        let members = certain.iter().chain(said);
        let members = members.filter_map(|&node| pending.set.member(node));
        let holders = members.filter(|member| self.holds(member, pending));
        holders.take(self.k).count()
    }

    /// Whether too few are left after k − 1 crashes to count k holders again.
    fn is_few(&self, set: &DestSet) -> bool {
        set.members.len() + 1 < 2 * self.k
    }

    fn is_deliverable(&self, pending: &Pending, others: &impl Others) -> bool {
        let members = &pending.set.members;
        if !self.is_few(&pending.set) || planted!(SafetyUnknown) {
            return true;
        }
        let knows = |member: &&DestMember| {
            let said = self.said_by(member);
            member.node == self.me || said.is_some_and(|said| said.knows(pending))
        };
        let since = pending.safe_since.unwrap_or_default();
        let waited_for = |member: &DestMember| {
            let awaited = others.is_awaited(member.node, member.epoch, since);
            // Whoever has dropped the role has nowhere to see a gap.
            !knows(&member) && awaited && !others.has_dropped(&pending.set.role, member)
        };
        members.iter().filter(knows).count() >= self.k || !members.iter().any(waited_for)
    }

    /// What a member said in the life that is meant.
    fn said_by(&self, member: &DestMember) -> Option<&Said> {
        let said = self.said.get(&member.node);
        said.filter(|said| said.epoch == member.epoch || planted!(HolderOfAnotherIncarnation))
    }

    fn holds(&self, member: &DestMember, pending: &Pending) -> bool {
        // What is pending is held here, and by whoever sent it.
        [self.me, self.origin].contains(&member.node)
            || self.said_by(member).is_some_and(|said| said.holds(pending))
    }

    /// Whether the others are to be told something, and when.
    pub(crate) fn tell_at(&self, now: Time) -> Option<Time> {
        let soonest = self.told_at.map_or(now, |at| at + TELL_PERIOD);
        // One who holds a message is always there.
        (self.k > 1 && self.told != self.news()).then(|| soonest.max(now))
    }

    /// Everything is about to be told.
    pub(crate) fn on_told(&mut self, now: Time) {
        self.told = self.news();
        self.told_at = Some(now);
    }

    /// What the others do not know by themselves: that the origin holds what it sent, they do.
    /// Where it is enough to count who holds a message, they do so; only the origin says what came of it.
    fn news(&self) -> (u64, u64) {
        let origin = self.me == self.origin;
        let held = if origin { 0 } else { self.held };
        let safe = if origin || self.to_few { self.safe } else { 0 };
        (held, safe)
    }

    /// Whether this node or others may wait for what each says of a message.
    pub(crate) fn needs_words(&self) -> bool {
        self.k > 1 && (self.to_few || !self.is_done())
    }

    /// So many others are told at once: most of them hear of enough holders then, even if some are slow.
    pub(crate) fn told_at_once(&self) -> usize {
        match self.to_few {
            true => ROUND_MAX,
            false => (2 * self.k).min(ROUND_MAX),
        }
    }

    /// The first message that is pending.
    pub(crate) fn first(&self) -> Option<u64> {
        self.pending.front().map(|pending| pending.first)
    }

    /// Those who are meant by the first batch that is pending.
    pub(crate) fn first_set(&self) -> Option<&Arc<DestSet>> {
        self.pending.front().map(|pending| &pending.set)
    }
}

impl Safety {
    /// Looks whether the first batch that is held here and not safe can still become so; gives its last message when that has been hopeless for so long.
    ///
    /// Whoever is alive, or may be in a life of which this node has not heard, has to have said meanwhile that it does not know better, or `forget_after` has to be over.
    pub(crate) fn hopeless(
        &mut self,
        now: Time,
        (gap_after, forget_after): (Duration, Duration),
        others: &impl Others,
    ) -> Option<u64> {
        // What follows a batch that is given up has been looked at a moment ago.
        let all = self.looked_at.replace(now) != Some(now);
        let count = if all { usize::MAX } else { 1 };
        let count = count.min(self.pending.len());
        let mut queue = std::mem::take(&mut self.pending);
        let queue_of_now = &mut queue.make_contiguous()[..count];
        for alike in queue_of_now.chunk_by_mut(|a, b| self.are_alike(a, b)) {
            let [first, between @ .., last] = alike else {
                alike[0].hopeless_since = self.hopeless_since(now, &alike[0], others);
                continue;
            };
            for end in [&mut *first, &mut *last] {
                end.hopeless_since = self.hopeless_since(now, end, others);
            }
            // Where neither the first nor the last has hope, none of those between them has.
            let hopeless = first.hopeless_since.and(last.hopeless_since).is_some();
            for pending in between {
                pending.hopeless_since = hopeless.then_some(pending.hopeless_since.unwrap_or(now));
            }
        }
        self.pending = queue;
        // What is safe comes first, whatever it waits for.
        let pending = self.pending.front()?;
        let (since, last) = (pending.hopeless_since?, pending.last);
        let silent = |member: &DestMember| {
            let said = self.said_by(member);
            member.node != self.me
                && others.may_live(member.node, member.epoch)
                && said.is_none_or(|said| said.at < since + gap_after / 2)
        };
        // What is on its way to a member that has dropped the role may arrive yet, and counts then.
        let may_get_it = |member: &DestMember| {
            others.is_alive(member.node, member.epoch)
                && !self.holds(member, pending)
                && !self.gave_up(member, pending)
                && others.has_dropped(&pending.set.role, member)
        };
        let mut members = pending.set.members.iter();
        let patient = now < since + gap_after
            || (now < since + forget_after && members.any(|m| silent(m) || may_get_it(m)));
        (!patient || planted!(HopelessAtOnce)).then_some(last)
    }

    /// Whether two batches that follow each other are meant for the same members and wait for the same.
    fn are_alike(&self, a: &Pending, b: &Pending) -> bool {
        let waits_for = |p: &Pending| (p.last > self.safe, p.last > self.deliverable);
        Arc::ptr_eq(&a.set, &b.set) && waits_for(a) == waits_for(b)
    }

    fn hopeless_since(&self, now: Time, pending: &Pending, others: &impl Others) -> Option<Time> {
        let hopeless = match pending.last > self.safe {
            true => !self.may_become_safe(pending, others),
            // Whoever waits to know that it is safe waits in vain.
            false => pending.last > self.deliverable && self.is_given_up(pending, others),
        };
        hopeless.then_some(pending.hopeless_since.unwrap_or(now))
    }

    /// Whether enough members hold a batch, or are alive and sure to get it: whoever has dropped the role gets what is on its way, and nothing else.
    fn may_become_safe(&self, pending: &Pending, others: &impl Others) -> bool {
        let may_get = |member: &DestMember| {
            others.is_alive(member.node, member.epoch)
                && !self.gave_up(member, pending)
                && !others.has_dropped(&pending.set.role, member)
        };
        let members = pending.set.members.iter();
        let holders = members.filter(|member| self.holds(member, pending) || may_get(member));
        holders.take(self.k).count() >= self.k
    }

    /// Whether somebody who is alive, and whom it concerns, has given a batch up.
    fn is_given_up(&self, pending: &Pending, others: &impl Others) -> bool {
        let mut members = pending.set.members.iter();
        members.any(|member| {
            self.gave_up(member, pending)
                && others.is_alive(member.node, member.epoch)
                && !others.has_dropped(&pending.set.role, member)
        })
    }

    fn gave_up(&self, member: &DestMember, pending: &Pending) -> bool {
        let said = self.said_by(member);
        said.is_some_and(|said| said.claim.is_without(pending.span()))
    }
}

#[cfg(test)]
mod tests {
    use rolecast_membership::{Registration, RoleName};

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Mode;

    /// `gap_after` and `forget_after`.
    const PATIENCE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// All are alive, and these have dropped the role.
    struct Dropped(&'static [u8]);

    impl Others for Dropped {
        fn is_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn may_live(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn is_awaited(&self, _: NodeId, _: Epoch, _: Time) -> bool {
            true
        }

        fn now(&self) -> Time {
            Time::ZERO
        }

        fn has_dropped(&self, _: &RoleName, member: &DestMember) -> bool {
            self.0.iter().any(|&number| node(number) == member.node)
        }
    }

    /// No other node is known as a member, at this time.
    struct Unheard(Time);

    impl Others for Unheard {
        fn is_alive(&self, _: NodeId, _: Epoch) -> bool {
            false
        }

        fn may_live(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn is_awaited(&self, _: NodeId, _: Epoch, since: Time) -> bool {
            self.0 < since + PATIENCE.1
        }

        fn now(&self) -> Time {
            self.0
        }

        fn has_dropped(&self, _: &RoleName, _: &DestMember) -> bool {
            false
        }
    }

    /// What node 2 knows of a flow of node 1 to so many members, of which it holds one message, as do those who said so.
    fn safety(k_safe: u8, members: u8, said: &[(u8, u64)]) -> Safety {
        let mut safety = Safety::new(k_safe, node(2), node(1), 1);
        let members = (1..=members).map(|number| DestMember {
            node: node(number),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        });
        let set = DestSet {
            key: FlowKey {
                origin: node(1),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            role: RoleName::everyone(),
            mode: Mode::default(),
            born: Epoch(1),
            members: members.collect(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        safety.hold(1, 1, Arc::new(set));
        for &(number, from) in said {
            let claim = Claim {
                from,
                ..Claim::default()
            };
            safety.on_said(Time::ZERO, (node(number), Epoch(1)), 1, claim);
        }
        safety.advance(&Dropped(&[]));
        safety
    }

    #[track_caller]
    fn check(safety: &Safety, safe: u64, passed_on: &[u8]) {
        assert_eq!(safety.safe, safe);
        let heard = safety
            .forwarded_claims(true)
            .into_iter()
            .map(|heard| heard.node);
        let expected: Vec<NodeId> = passed_on.iter().map(|&number| node(number)).collect();
        assert_eq!(heard.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn who_was_left_out_goes_on_speaking_for_what_it_held_and_for_nothing_else() {
        // Node 3 holds message 1, was left out of message 2, and is taken back at message 3.
        let mut back = safety(2, 4, &[(4, 1)]);
        assert_eq!((back.claim().from, back.claim().safe), (1, 1));
        back.pass_over(3);
        assert_eq!((back.claim().from, back.claim().safe), (1, 2));
        let mut other = safety(4, 4, &[]);
        other.on_said(Time::ZERO, (node(3), Epoch(1)), 2, back.claim());
        other.advance(&Dropped(&[]));
        assert_eq!(other.safe, 1, "it is taken at its word");
        let mut meant = DestSet::clone(other.first_set().expect("one is pending"));
        meant.members.retain(|member| member.node != node(3));
        other.hold(2, 2, Arc::new(meant));
        other.advance(&Dropped(&[]));
        assert_eq!(
            other.safe, 1,
            "it knows nothing of what was not meant for it"
        );
    }

    #[test]
    fn what_was_safe_stays_so_though_more_is_given_up_or_the_holding_ends() {
        let first = Span { first: 1, last: 1 };
        let second = Span { first: 2, last: 2 };
        let known = || safety(2, 4, &[(4, 1)]);
        let held = || {
            let mut two = known();
            let set = DestSet::clone(two.first_set().expect("one is pending"));
            two.hold(2, 2, Arc::new(set));
            two
        };
        for end in [|s: &mut Safety| s.give_up(2), |s: &mut Safety| s.restart(3)] {
            let mut ended = held();
            end(&mut ended);
            let claim = ended.claim();
            assert!(claim.from == 3 && claim.knows(first) && !claim.is_without(first));
            assert!(!claim.knows(second) && claim.is_without(second));
        }
        let mut unknown = safety(4, 7, &[]);
        unknown.give_up(1);
        assert!(unknown.claim().is_without(first));
    }

    #[test]
    fn what_somebody_said_earlier_and_is_passed_on_late_changes_nothing() {
        let now = Claim {
            from: 9,
            safe: 12,
            known: Some(Span { first: 3, last: 5 }),
        };
        let before = Claim {
            from: 3,
            safe: 4,
            known: None,
        };
        let mut heard = now;
        heard.learn(before);
        assert_eq!(heard, now);
        let mut heard = before;
        heard.learn(now);
        assert_eq!(heard, now);
    }

    #[test]
    fn whoever_knows_that_a_message_is_safe_need_not_say_who_holds_it() {
        check(&safety(4, 7, &[(3, 1)]), 0, &[3]);
        check(&safety(4, 7, &[(3, 1), (4, 1)]), 1, &[]);
        // Whose word does not count passes on those that do.
        let heard = safety(4, 7, &[(3, 1), (4, 1)]).forwarded_claims(false);
        assert!(heard.iter().map(|heard| heard.node).eq([3, 4].map(node)));
        // Who began later says something else.
        check(&safety(4, 7, &[(3, 1), (4, 1), (5, 2)]), 1, &[5]);
        // Among few, each has to know who knows.
        check(&safety(4, 6, &[(3, 1), (4, 1)]), 1, &[3, 4]);
    }

    #[test]
    fn a_incarnation_of_which_nobody_has_spoken_yet_is_waited_for_though_not_for_ever() {
        let mut two = safety(2, 2, &[]);
        assert_eq!((two.safe, two.deliverable()), (1, 0));
        let almost = Time::ZERO + (PATIENCE.1 - Duration::from_micros(1));
        assert!(!two.advance(&Unheard(almost)), "it may live, and give up");
        assert!(two.advance(&Unheard(Time::ZERO + PATIENCE.1)));
        assert_eq!(two.deliverable(), 1);
    }

    #[test]
    fn whoever_dropped_the_role_before_it_got_a_message_is_not_waited_for() {
        let later = Time::ZERO + Duration::from_secs(100);
        let mut waits = safety(3, 3, &[]);
        assert_eq!(waits.hopeless(Time::ZERO, PATIENCE, &Dropped(&[])), None);
        assert_eq!(waits.hopeless(later, PATIENCE, &Dropped(&[])), None);
        assert_eq!(waits.hopeless(Time::ZERO, PATIENCE, &Dropped(&[3])), None);
        assert_eq!(waits.hopeless(later, PATIENCE, &Dropped(&[3])), Some(1));
    }

    #[test]
    fn whoever_dropped_the_role_before_it_got_a_message_keeps_nobody_from_getting_it() {
        let later = Time::ZERO + Duration::from_secs(100);
        let known = |from, safe| Claim {
            from,
            safe,
            known: None,
        };
        // Among four each waits for the others to know that three hold it; node 4 holds the role anew since.
        let of_four = || {
            let mut safety = safety(3, 4, &[]);
            safety.on_said(Time::ZERO, (node(1), Epoch(1)), 1, known(1, 1));
            safety.on_said(Time::ZERO, (node(4), Epoch(1)), 1, known(2, 1));
            safety
        };
        let mut given_up = of_four();
        given_up.advance(&Dropped(&[]));
        assert_eq!((given_up.safe, given_up.deliverable()), (1, 0));
        assert_eq!(given_up.hopeless(Time::ZERO, PATIENCE, &Dropped(&[])), None);
        assert_eq!(given_up.hopeless(later, PATIENCE, &Dropped(&[])), Some(1));
        let mut dropped = of_four();
        dropped.advance(&Dropped(&[4]));
        assert_eq!(dropped.deliverable(), 0, "node 3 may not know it yet");
        dropped.hopeless(Time::ZERO, PATIENCE, &Dropped(&[4]));
        assert_eq!(dropped.hopeless(later, PATIENCE, &Dropped(&[4])), None);
        dropped.advance(&Dropped(&[3, 4]));
        assert_eq!(dropped.deliverable(), 1);
    }
}
