//! Which connection to a node is the link, when there are several.
//!
//! Two nodes may dial each other at the same moment, a node may be dialled at two addresses, and a node whose process or network failed dials again while its peer still holds the dead connection.
//! Both ends must settle on the same connection, without knowing what the other end has noticed so far.
//!
//! One end decides alone: the one with the smaller node id.
//! The other end *follows*: on every connection it first sends a preface that *proposes* it, numbered in the order of proposing, with the number of the *oldest* connection that it holds or awaits an answer on, which may be this one.
//! The end that decides answers a proposal with its own preface, which makes the connection the link at both ends, or closes it as a duplicate:
//!
//! * there is no other connection, or it belongs to another incarnation of the peer: the new connection becomes the link;
//! * the link was proposed before the oldest one: the follower has lost it, even if this end has not noticed, and the new connection takes its place;
//! * otherwise the follower holds the link or is about to hear of it: the new connection is a duplicate.
//!
//! So a live link is never given up for another one, however many connections cross.
//! A dead link blocks its replacement only while the follower holds, or awaits an answer on, a connection that it proposed before that link.

use std::collections::BTreeMap;

use rolecast_membership::NodeId;

/// Every node that a connection exists or is being set up to; `L` is the handle of a link.
#[derive(Debug)]
pub(crate) struct Peers<L> {
    me: NodeId,
    /// How many connections this node has proposed.
    attempts: u64,
    peers: BTreeMap<NodeId, Peer<L>>,
}

#[derive(Debug)]
struct Peer<L> {
    current: Option<Current<L>>,
    /// What this end has proposed and the peer has not decided on; only at the end that follows.
    proposed: Vec<u64>,
}

#[derive(Debug)]
struct Current<L> {
    attempt: u64,
    instance: u64,
    link: L,
    /// A closing link carries no more frames, and must not keep another connection from replacing it.
    is_open: bool,
}

/// The fields of a proposal in the preface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proposal {
    /// The number of this connection among all that the follower has proposed.
    pub(crate) attempt: u64,
    /// The least number of a connection to the same peer that the follower holds or awaits an answer on, which may be this one.
    pub(crate) oldest: u64,
}

impl<L: Copy + Eq> Peers<L> {
    /// An empty table.
    pub(crate) fn new(me: NodeId) -> Self {
        Peers {
            me,
            attempts: 0,
            peers: BTreeMap::new(),
        }
    }

    /// Whether this end decides which connection to this peer is the link.
    pub(crate) fn decides(&self, peer: NodeId) -> bool {
        self.me < peer
    }

    /// Numbers a connection, at the end that follows.
    ///
    /// [`Peers::accepted`] or [`Peers::withdraw`] must follow.
    pub(crate) fn propose(&mut self, peer: NodeId) -> Proposal {
        self.attempts += 1;
        let attempt = self.attempts;
        let peer = self.peers.entry(peer).or_default();
        peer.proposed.push(attempt);
        let current = peer.current.as_ref();
        let held = current.filter(|current| current.is_open);
        let oldest = peer.proposed[0].min(held.map_or(attempt, |held| held.attempt));
        Proposal { attempt, oldest }
    }

    /// The peer made this connection the link, at the end that follows; returns the link that it replaces.
    pub(crate) fn accepted(
        &mut self,
        peer: NodeId,
        attempt: u64,
        instance: u64,
        link: L,
    ) -> Option<L> {
        let peer = self.peers.entry(peer).or_default();
        peer.proposed.retain(|&proposed| proposed != attempt);
        peer.replace(Current {
            attempt,
            instance,
            link,
            is_open: true,
        })
    }

    /// Withdraws a proposal that failed.
    pub(crate) fn withdraw(&mut self, peer: NodeId, attempt: u64) {
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.proposed.retain(|&proposed| proposed != attempt);
        }
        self.forget(peer);
    }

    /// Decides on a proposal, at the end that decides: `Ok` makes it the link, with the link that it replaces; `Err` says that it is a duplicate.
    pub(crate) fn decide(
        &mut self,
        peer: NodeId,
        proposal: Proposal,
        instance: u64,
        link: L,
    ) -> Result<Option<L>, ()> {
        let peer = self.peers.entry(peer).or_default();
        let duplicate = peer.current.as_ref().is_some_and(|current| {
            current.is_open && current.instance == instance && proposal.oldest <= current.attempt
        });
        if duplicate {
            return Err(());
        }
        Ok(peer.replace(Current {
            attempt: proposal.attempt,
            instance,
            link,
            is_open: true,
        }))
    }

    /// A link is closed, or is about to be.
    pub(crate) fn on_closing(&mut self, peer: NodeId, link: L) {
        let entry = self.peers.get_mut(&peer);
        if let Some(current) = entry.and_then(|entry| entry.current.as_mut()) {
            current.is_open &= current.link != link;
        }
    }

    /// A link has ended.
    pub(crate) fn ended(&mut self, peer: NodeId, link: L) {
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.current.take_if(|current| current.link == link);
        }
        self.forget(peer);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// All links, in the order of their peers' ids.
    #[cfg(test)]
    fn links(&self) -> Vec<L> {
        self.peers
            .values()
            .filter_map(|peer| Some(peer.current.as_ref()?.link))
            .collect()
    }

    fn forget(&mut self, peer: NodeId) {
        if self
            .peers
            .get(&peer)
            .is_some_and(|entry| entry.current.is_none() && entry.proposed.is_empty())
        {
            self.peers.remove(&peer);
        }
    }
}

impl<L> Peer<L> {
    fn replace(&mut self, current: Current<L>) -> Option<L> {
        self.current.replace(current).map(|replaced| replaced.link)
    }
}

impl<L> Default for Peer<L> {
    fn default() -> Self {
        Peer {
            current: None,
            proposed: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};

    use super::*;

    /// A link that is known by a letter.
    type Letter = char;

    const SMALL: NodeId = NodeId::from_bytes([1; 32]);
    const LARGE: NodeId = NodeId::from_bytes([2; 32]);

    fn pair() -> (Peers<Letter>, Peers<Letter>) {
        (Peers::new(SMALL), Peers::new(LARGE))
    }

    #[test]
    fn the_smaller_id_decides() {
        let (small, large) = pair();
        assert!(small.decides(LARGE));
        assert!(!large.decides(SMALL));
    }

    #[test]
    fn of_two_that_cross_one_stays() {
        // In whichever order the proposals arrive.
        for crossed in [false, true] {
            let (mut small, mut large) = pair();
            let x = large.propose(SMALL);
            let y = large.propose(SMALL);
            let (first, second) = if crossed { (y, x) } else { (x, y) };
            assert_eq!(small.decide(LARGE, first, 7, 'F'), Ok(None));
            assert_eq!(small.decide(LARGE, second, 7, 'S'), Err(()));
            assert_eq!(large.accepted(SMALL, first.attempt, 9, 'F'), None);
            large.withdraw(SMALL, second.attempt);
            assert_eq!(small.links(), ['F']);
            assert_eq!(large.links(), ['F']);
        }
    }

    #[test]
    fn a_dial_while_linked_is_a_duplicate() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        large.accepted(SMALL, x.attempt, 9, 'X');
        let y = large.propose(SMALL);
        assert_eq!(small.decide(LARGE, y, 7, 'Y'), Err(()));
    }

    #[test]
    fn a_link_that_the_follower_has_lost_is_replaced() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        large.accepted(SMALL, x.attempt, 9, 'X');
        large.ended(SMALL, 'X');
        let y = large.propose(SMALL);
        assert_eq!(small.decide(LARGE, y, 7, 'Y'), Ok(Some('X')));
        // The end of the replaced link does not take the new one away.
        small.ended(LARGE, 'X');
        assert_eq!(small.links(), ['Y']);
    }

    #[test]
    fn a_link_that_the_decider_has_lost_is_replaced() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        large.accepted(SMALL, x.attempt, 9, 'X');
        small.ended(LARGE, 'X');
        let y = large.propose(SMALL);
        assert_eq!(y.oldest, x.attempt);
        assert_eq!(small.decide(LARGE, y, 7, 'Y'), Ok(None));
        assert_eq!(large.accepted(SMALL, y.attempt, 9, 'Y'), Some('X'));
    }

    #[test]
    fn a_link_that_is_dead_but_not_cleared_away_does_not_count() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        large.accepted(SMALL, x.attempt, 9, 'X');
        small.on_closing(LARGE, 'X');
        large.on_closing(SMALL, 'X');
        let y = large.propose(SMALL);
        assert_eq!(y.oldest, y.attempt);
        assert_eq!(small.decide(LARGE, y, 7, 'Y'), Ok(Some('X')));
    }

    #[test]
    fn another_incarnation_replaces() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        let mut reborn = Peers::<Letter>::new(LARGE);
        let y = reborn.propose(SMALL);
        assert_eq!(y, x);
        assert_eq!(small.decide(LARGE, y, 8, 'Y'), Ok(Some('X')));
    }

    #[test]
    fn nothing_is_kept_of_those_who_are_gone() {
        let (mut small, mut large) = pair();
        let x = large.propose(SMALL);
        small.decide(LARGE, x, 7, 'X').unwrap();
        small.ended(LARGE, 'X');
        large.withdraw(SMALL, x.attempt);
        assert!(small.peers.is_empty());
        assert!(large.peers.is_empty());
    }

    /// A connection, by its number.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Numbered(usize);

    /// A message in flight on a connection.
    enum Word {
        Dialled,
        Proposal(Proposal),
        Accepted,
        Closed,
    }

    /// Brings up several connections between two nodes at once; `choose` picks which of the messages in flight arrives next.
    ///
    /// One connection becomes the link at both ends, and is never replaced.
    fn cross(connections: usize, mut choose: impl FnMut(usize) -> usize) {
        let decides = 0;
        let follows = 1;
        let mut nodes = [SMALL, LARGE].map(Peers::<Numbered>::new);
        let mut attempts = vec![0; connections];
        let nothing = |_| VecDeque::new();
        let mut coming = [(); 2].map(|()| (0..connections).map(nothing).collect::<Vec<_>>());
        for words in &mut coming[follows] {
            words.push_back(Word::Dialled);
        }
        loop {
            let ready: Vec<_> = [decides, follows]
                .into_iter()
                .flat_map(|node| (0..connections).map(move |number| (node, number)))
                .filter(|&(node, number)| !coming[node][number].is_empty())
                .collect();
            if ready.is_empty() {
                break;
            }
            let (node, number) = ready[choose(ready.len())];
            let link = Numbered(number);
            match coming[node][number].pop_front().unwrap() {
                Word::Dialled => {
                    let proposal = nodes[follows].propose(SMALL);
                    attempts[number] = proposal.attempt;
                    coming[decides][number].push_back(Word::Proposal(proposal));
                }
                Word::Proposal(proposal) => {
                    let decision = nodes[decides].decide(LARGE, proposal, 7, link);
                    let answer = match decision {
                        Ok(replaced) => {
                            assert!(replaced.is_none(), "a change of link");
                            Word::Accepted
                        }
                        Err(()) => Word::Closed,
                    };
                    coming[follows][number].push_back(answer);
                }
                Word::Accepted => {
                    let replaced = nodes[follows].accepted(SMALL, attempts[number], 9, link);
                    assert!(replaced.is_none(), "a change of link");
                }
                Word::Closed => nodes[follows].withdraw(SMALL, attempts[number]),
            }
        }
        let [decides, follows] = nodes.map(|node| node.links());
        assert_eq!((decides.len(), follows.len()), (1, 1));
        assert_eq!(decides[0].0, follows[0].0);
    }

    #[test]
    fn of_three_that_cross_one_stays_in_whichever_order_messages_arrive() {
        // What was chosen at each turn, and of how many.
        let mut chosen: Vec<(usize, usize)> = Vec::new();
        let mut orders = 0;
        loop {
            let mut turn = 0;
            cross(3, |ready| {
                if turn == chosen.len() {
                    chosen.push((0, ready));
                }
                turn += 1;
                chosen[turn - 1].0
            });
            orders += 1;
            while chosen.pop_if(|(choice, of)| *choice + 1 == *of).is_some() {}
            match chosen.last_mut() {
                Some((choice, _)) => *choice += 1,
                None => break,
            }
        }
        // Three messages on each connection: 9! / 3!³.
        assert_eq!(orders, 1_680);
    }

    proptest! {
        #[test]
        fn of_any_number_that_cross_one_stays(
            connections in 1usize..9,
            order in vec(any::<usize>(), 24),
        ) {
            let mut order = order.into_iter();
            cross(connections, |ready| order.next().expect("three words on each") % ready);
        }
    }
}
