//! The peers to which there is a link.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{Rng, RngExt as _};

use crate::{Epoch, Identity, NodeId, Time};

pub(crate) const HAIL_PAUSE_MIN: Duration = Duration::from_millis(500);
const HAIL_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The schedule on which this node announces itself to a connected peer that is not a member yet.
struct Hail {
    identity: Identity,
    next: Time,
    pause: Duration,
}

/// The state of the link to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkStatus {
    /// There is a link to this incarnation of the peer.
    Linked(Epoch),
    /// The link is closed until it is needed.
    IdleClosed,
    /// Packets reach the peer over daemons.
    Indirect { is_attached: bool },
    /// The peer is a member without a link so far; until this time, that does not count as a failure.
    Unmet(Time),
}

impl LinkStatus {
    fn linked(self) -> Option<Epoch> {
        match self {
            LinkStatus::Linked(epoch) => Some(epoch),
            LinkStatus::IdleClosed | LinkStatus::Indirect { .. } | LinkStatus::Unmet(_) => None,
        }
    }
}

/// The state of every link, and the peers to hail.
#[derive(Default)]
pub(crate) struct Peers {
    peers: BTreeMap<NodeId, LinkStatus>,
    /// The linked peers other than `processes`, in no order, so that one can be drawn in constant time.
    linked: Vec<NodeId>,
    /// The linked peers that missed a roll call, and have not been heard since.
    absent: BTreeSet<NodeId>,
    /// The members that are attached to this node.
    processes: BTreeSet<NodeId>,
    /// This node's daemon, if it is attached.
    pub(crate) daemon: Option<NodeId>,
    /// Whether packets may not get through that daemon.
    pub(crate) is_daemon_lost: bool,
    /// Whether this attached node has used up its budget for handshakes.
    pub(crate) is_out_of_handshakes: bool,
    /// Empty as long as every connected peer is a member.
    hails: BTreeMap<NodeId, Hail>,
    /// When the first hail is due; cached, because it is read for every packet.
    first_hail: Option<Time>,
    /// When expired `Unmet` entries are next removed.
    unmet_until: Time,
}

impl Peers {
    /// A link to a peer is up; a peer that is not a member is hailed from `hail_at` on.
    pub(crate) fn connect(&mut self, identity: Identity, hail_at: Option<Time>) {
        self.put(identity.id, Some(LinkStatus::Linked(identity.epoch)));
        if let Some(next) = hail_at {
            self.hails.insert(identity.id, Hail::new(identity, next));
            self.find_first_hail();
        }
    }

    /// The link to a peer is gone; returns the epoch of the peer, if it was linked.
    pub(crate) fn disconnect(&mut self, id: NodeId) -> Option<Epoch> {
        self.end_hail(id);
        self.put(id, None)
    }

    /// The link to a peer is idle-closed; returns the epoch of the peer, if it was linked.
    pub(crate) fn idle_close(&mut self, id: NodeId) -> Option<Epoch> {
        self.end_hail(id);
        self.put(id, Some(LinkStatus::IdleClosed))
    }

    /// A peer is reached over daemons; returns the epoch of the peer, if it was linked.
    pub(crate) fn make_indirect(&mut self, id: NodeId, is_attached: bool) -> Option<Epoch> {
        self.end_hail(id);
        self.put(id, Some(LinkStatus::Indirect { is_attached }))
    }

    /// Replaces the state of a link; returns the epoch of the peer, if it was linked.
    fn put(&mut self, id: NodeId, status: Option<LinkStatus>) -> Option<Epoch> {
        self.absent.remove(&id);
        let before = match status {
            Some(status) => self.peers.insert(id, status),
            None => self.peers.remove(&id),
        };
        let was_linked = before.and_then(LinkStatus::linked);
        match (was_linked, status.and_then(LinkStatus::linked)) {
            _ if self.processes.contains(&id) => {}
            (None, Some(_)) => self.linked.push(id),
            (Some(_), None) => {
                let place = self.linked.iter().position(|other| *other == id);
                self.linked
                    .swap_remove(place.expect("every linked peer is listed in `linked`"));
            }
            _ => {}
        }
        was_linked
    }

    /// Whether gossip should avoid this peer: it gets the news in another way, or it has no open link while other peers have.
    pub(crate) fn spares(&self, id: NodeId) -> bool {
        if let Some(daemon) = self.working_daemon() {
            return id != daemon;
        }
        let has_links = || self.linked.iter().any(|&peer| Some(peer) != self.daemon);
        match self.peers.get(&id) {
            // A process without its daemon needs links to members that take part in the epidemic.
            Some(LinkStatus::Indirect { is_attached }) => {
                (*is_attached || self.is_out_of_handshakes) && has_links()
            }
            Some(LinkStatus::IdleClosed) => has_links(),
            Some(LinkStatus::Linked(_)) => self.processes.contains(&id),
            Some(LinkStatus::Unmet(_)) | None => false,
        }
    }

    /// This node's daemon, if packets get through it.
    pub(crate) fn working_daemon(&self) -> Option<NodeId> {
        self.daemon
            .filter(|daemon| !self.is_daemon_lost && self.is_connected(*daemon))
    }

    /// The linked peer that gets gossip in place of one that is spared.
    pub(crate) fn stand_in(&self, rng: &mut impl Rng) -> Option<NodeId> {
        self.working_daemon().or_else(|| self.any(rng, self.daemon))
    }

    /// Records whether a member is attached to this node.
    pub(crate) fn set_process(&mut self, id: NodeId, is_process: bool) {
        if self.processes.contains(&id) == is_process {
            return;
        }
        let status = self.peers.get(&id).copied();
        self.put(id, None);
        if is_process {
            self.processes.insert(id)
        } else {
            self.processes.remove(&id)
        };
        self.put(id, status);
    }

    /// The members that are attached to this node.
    pub(crate) fn processes(&self) -> impl Iterator<Item = NodeId> {
        self.processes.iter().copied()
    }

    /// The linked peers other than this node's processes and the absent ones.
    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> {
        let linked = self.linked.iter().copied();
        linked.filter(|id| !self.is_absent(*id))
    }

    /// Records which peers have missed a roll call.
    pub(crate) fn set_absent(&mut self, absent: BTreeSet<NodeId>) {
        self.absent = absent;
    }

    pub(crate) fn is_absent(&self, id: NodeId) -> bool {
        self.absent.contains(&id)
    }

    pub(crate) fn on_heard(&mut self, from: NodeId) {
        self.absent.remove(&from);
    }

    /// The members that are attached to this node and linked.
    pub(crate) fn linked_processes(&self) -> impl Iterator<Item = NodeId> {
        let processes = self.processes.iter().copied();
        processes.filter(|id| self.is_connected(*id))
    }

    /// The epoch of a connected peer.
    pub(crate) fn epoch(&self, id: NodeId) -> Option<Epoch> {
        self.peers.get(&id).copied().and_then(LinkStatus::linked)
    }

    /// A node became a member: until `until`, a missing link to it does not count as a failure.
    pub(crate) fn expect(&mut self, now: Time, id: NodeId, until: Time) {
        if self.unmet_until <= now {
            let is_over =
                |status: &LinkStatus| matches!(status, LinkStatus::Unmet(until) if *until <= now);
            self.peers.retain(|_, status| !is_over(status));
            self.unmet_until = until;
        }
        let status = self.peers.entry(id).or_insert(LinkStatus::Unmet(until));
        if let LinkStatus::Unmet(before) = status {
            *before = until;
        }
    }

    /// Whether this member has never had a link and is still within its grace period.
    pub(crate) fn is_new(&self, id: NodeId, now: Time) -> bool {
        matches!(self.peers.get(&id), Some(LinkStatus::Unmet(until)) if now < *until)
    }

    pub(crate) fn is_indirect(&self, id: NodeId) -> bool {
        matches!(self.peers.get(&id), Some(LinkStatus::Indirect { .. }))
    }

    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.epoch(id).is_some()
    }

    /// Whether this peer has a link, open or idle-closed, or is reached over daemons, and is not absent.
    pub(crate) fn may_answer(&self, id: NodeId) -> bool {
        let status = self.peers.get(&id).filter(|_| !self.is_absent(id));
        matches!(
            status,
            Some(LinkStatus::Linked(_) | LinkStatus::IdleClosed | LinkStatus::Indirect { .. })
        )
    }

    /// The linked peers.
    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.linked.iter().copied().chain(self.linked_processes())
    }

    /// A random linked peer other than `except` and this node's processes.
    pub(crate) fn any(&self, rng: &mut impl Rng, except: Option<NodeId>) -> Option<NodeId> {
        let except = except.filter(|id| self.is_connected(*id) && !self.processes.contains(id));
        let drawn = |place: usize| self.linked.get(place).copied();
        let last = self
            .linked
            .len()
            .checked_sub(1 + usize::from(except.is_some()))?;
        let id = drawn(rng.random_range(0..=last))?;
        // The last peer stands in for the excluded one.
        if Some(id) == except {
            drawn(last + 1)
        } else {
            Some(id)
        }
    }

    /// A peer has stopped being a member: it is hailed as long as the link is up.
    pub(crate) fn hail(&mut self, now: Time, identity: Identity) {
        if let Some(epoch) = self.epoch(identity.id) {
            let identity = Identity { epoch, ..identity };
            let hail = || Hail::new(identity, now + HAIL_PAUSE_MIN);
            self.hails.entry(identity.id).or_insert_with(hail);
            self.find_first_hail();
        }
    }

    /// Stops hailing a peer, which is a member or has left.
    pub(crate) fn end_hail(&mut self, id: NodeId) {
        if self.hails.remove(&id).is_some() {
            self.find_first_hail();
        }
    }

    /// When the next hail is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.first_hail
    }

    fn find_first_hail(&mut self) {
        self.first_hail = self.hails.values().map(|hail| hail.next).min();
    }

    /// The peers whose hail is due.
    pub(crate) fn take_hails(&mut self, now: Time) -> Vec<Identity> {
        let mut due = Vec::new();
        for hail in self.hails.values_mut().filter(|hail| hail.next <= now) {
            due.push(hail.identity);
            hail.next = now + hail.pause;
            hail.pause = HAIL_PAUSE_MAX.min(hail.pause * 2);
        }
        self.find_first_hail();
        due
    }
}

impl Hail {
    fn new(identity: Identity, next: Time) -> Self {
        Hail {
            identity,
            next,
            pause: HAIL_PAUSE_MIN,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::ChaCha8Rng;

    use super::*;

    fn identity(number: u8) -> Identity {
        Identity {
            id: NodeId::from_bytes([number; 32]),
            epoch: Epoch(1),
            addr: ([10, 0, 0, number], 7400).into(),
        }
    }

    #[test]
    fn any_of_those_that_are_linked_is_drawn_as_often_as_the_others() {
        let mut peers = Peers::default();
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        assert_eq!(peers.any(&mut rng, None), None);
        (1..=5).for_each(|number| peers.connect(identity(number), None));
        peers.idle_close(identity(2).id);
        peers.disconnect(identity(3).id);
        for except in [1, 2, 3, 4, 5, 6] {
            let except = identity(except).id;
            let mut drawn = BTreeMap::new();
            for _ in 0..6_000 {
                let id = peers.any(&mut rng, Some(except)).expect("there are some");
                *drawn.entry(id).or_insert(0) += 1;
            }
            let linked = [1, 4, 5].map(|number| identity(number).id);
            let wanted: Vec<NodeId> = linked.into_iter().filter(|id| *id != except).collect();
            assert!(drawn.keys().eq(&wanted), "{drawn:?}");
            let fair = 6_000 / wanted.len();
            let is_fair = |times: &usize| times.abs_diff(fair) < fair / 8;
            assert!(drawn.values().all(is_fair), "{drawn:?}");
        }
        peers.disconnect(identity(4).id);
        peers.disconnect(identity(5).id);
        assert_eq!(peers.any(&mut rng, Some(identity(1).id)), None);
    }

    #[test]
    fn an_idle_closed_link_is_spared_while_others_are_open() {
        let [one, two] = [identity(1), identity(2)].map(|identity| identity.id);
        let mut peers = Peers::default();
        peers.connect(identity(1), None);
        peers.connect(identity(2), None);
        assert!(!peers.spares(one));
        peers.idle_close(one);
        assert!(peers.spares(one) && !peers.spares(two) && !peers.is_connected(one));
        peers.idle_close(two);
        assert!(!peers.spares(one), "there is no other peer");
        peers.connect(identity(2), None);
        peers.disconnect(one);
        assert!(!peers.spares(one), "the link is gone, not idle-closed");
    }

    #[test]
    fn a_member_is_new_until_there_is_a_link_or_there_was_time_for_one() {
        let [one, two] = [identity(1), identity(2)].map(|identity| identity.id);
        let mut peers = Peers::default();
        let now = Time::ZERO;
        let until = Time::from_millis(3_000);
        peers.expect(now, one, until);
        peers.expect(now, two, until);
        assert!(peers.is_new(one, now) && peers.is_new(two, now));
        peers.connect(identity(1), None);
        peers.disconnect(one);
        assert!(!peers.is_new(one, now), "there was a link");
        assert!(!peers.is_new(two, until), "there was time");
        peers.connect(identity(1), None);
        peers.expect(until, one, until + HAIL_PAUSE_MIN);
        assert!(!peers.is_new(one, until), "there is a link");
        assert_eq!(peers.peers.len(), 1, "what is over is forgotten");
    }
}
