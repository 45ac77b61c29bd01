//! The progress of a flow's members, as the sender sees it.
//!
//! Each registration of the role has one `Progress`, whose `State` says how the sender treats it, as in raft-rs.
//!
//! ```text
//!            keeps the window full                  drops the role
//!  Evicted ◄───────────────────────► Active ─────────────────────► Leaving ──► forgotten
//!  Lagging   has taken what it had                            final acknowledgement
//! ```

use std::collections::BTreeMap;

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::group::Holder;
use crate::vec_map::VecMap;
use crate::wire::dest_set::{UNDELIVERED_MAX, Undelivered};

/// How the sender treats a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The member is in the destination set, and the window waits for it.
    Active,
    /// The member kept the window full for too long.
    /// Messages up to `upto` stay addressed to it; later ones are not, until it is readmitted.
    Evicted { upto: u64 },
    /// The member is evicted from a `KeepLast` flow, which keeps the last message of each key for it.
    /// It was sent the messages up to `upto`, and is told that those up to `exists` exist.
    Lagging { upto: u64, exists: u64 },
    /// The member has dropped the role with messages up to `upto` in flight.
    /// Gossip usually brings that news before the final acknowledgement arrives, so the window waits for the member until `until`.
    Leaving { upto: u64, until: Time },
}

/// How far one member is.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    pub(super) state: State,
    /// The first message that is addressed to the member.
    pub(super) start: u64,
    /// The member's claims about messages before this one do not count: those messages belong to an earlier registration or another incarnation.
    pub(super) claims_from: u64,
    /// How many messages from `start` on were sent before the member joined.
    pub(super) replayed: u64,
    /// The ranges that earlier incarnations of this node addressed to the member and that it has not acknowledged.
    pub(super) undelivered: Vec<Undelivered>,
    /// The member's program has taken all messages up to here.
    pub(super) acked: u64,
    /// The member has received all messages up to here, whether or not its program has taken them.
    /// Only meaningful if it is greater than `acked`.
    pub(super) held: u64,
    /// The last message known to have reached the member, if that is another node.
    /// Only tracked while an earlier message may not have reached any member.
    pub(super) arrived: u64,
    /// If the member is this node: whether anything has been delivered to it.
    pub(super) begun: bool,
    /// Whether the member has sent its final acknowledgement: it has dropped the role and takes nothing more.
    pub(super) has_final_ack: bool,
}

/// A member that was given up before it had acknowledged the messages after `after`, up to `upto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostMember {
    pub(crate) node: NodeId,
    pub(crate) after: u64,
    pub(crate) upto: u64,
}

/// The members of one flow.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// A node has at most one entry that is not `Leaving`.
    progress: VecMap<Holder, Progress>,
    /// Former members that left with unacknowledged messages: one that returns in the same incarnation must be told what it missed.
    /// They are no `State` of `progress`, because every batch walks over that map and there can be a thousand of them.
    former: BTreeMap<NodeId, (Holder, Progress)>,
}

impl Progress {
    /// An active member to which messages are addressed from `start` on.
    pub(super) fn new(start: u64) -> Self {
        Progress {
            state: State::Active,
            start,
            claims_from: start,
            replayed: 0,
            undelivered: Vec::new(),
            acked: start - 1,
            held: 0,
            arrived: 0,
            begun: false,
            has_final_ack: false,
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.state == State::Active
    }

    pub(super) fn is_lagging(&self) -> bool {
        matches!(self.state, State::Lagging { .. })
    }

    pub(super) fn is_leaving(&self) -> bool {
        matches!(self.state, State::Leaving { .. })
    }

    /// Whether the window waits for this member's acknowledgements.
    pub(super) fn holds_window(&self) -> bool {
        match self.state {
            State::Active => true,
            State::Evicted { .. } | State::Lagging { .. } => false,
            State::Leaving { upto, .. } => self.acked < upto,
        }
    }

    /// The last message sent to an evicted or lagging member.
    pub(super) fn evicted_upto(&self) -> Option<u64> {
        match self.state {
            State::Evicted { upto } | State::Lagging { upto, .. } => Some(upto),
            State::Active | State::Leaving { .. } => None,
        }
    }

    /// The member's cumulative acknowledgement, with replayed messages counted as acknowledged.
    pub(super) fn acked_live(&self) -> u64 {
        match self.replayed {
            0 => self.acked,
            replayed => self.acked.max(self.start + replayed - 1),
        }
    }

    /// The range that a leaving member has not taken.
    pub(super) fn lost_by_leaving(&self, node: NodeId) -> Option<LostMember> {
        let State::Leaving { upto, .. } = self.state else {
            return None;
        };
        let after = self.acked;
        (after < upto).then_some(LostMember { node, after, upto })
    }

    /// Records the unacknowledged messages up to `upto` as an undelivered range of the sender's incarnation `epoch`.
    /// Replayed messages are not included: a member that was told of them detects their loss itself.
    pub(super) fn note_undelivered(&mut self, epoch: Epoch, upto: u64) {
        let acked = self.acked_live();
        if acked < upto {
            self.undelivered.push(Undelivered {
                epoch,
                first: acked + 1,
                last: upto,
            });
        }
        if self.undelivered.len() > UNDELIVERED_MAX {
            self.undelivered.remove(0);
        }
    }
}

impl Members {
    /// All members in any state, in the order of their node ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Holder, &Progress)> {
        self.progress.iter()
    }

    /// The members of the destination set.
    pub(super) fn active(&self) -> impl Iterator<Item = (&Holder, &Progress)> {
        self.iter().filter(|(_, member)| member.is_active())
    }

    pub(super) fn lagging(&self) -> impl Iterator<Item = (&Holder, &Progress)> {
        self.iter().filter(|(_, member)| member.is_lagging())
    }

    pub(super) fn get(&self, holder: &Holder) -> Option<&Progress> {
        self.progress.get(holder)
    }

    pub(super) fn get_mut(&mut self, holder: &Holder) -> Option<&mut Progress> {
        self.progress.get_mut(holder)
    }

    /// The current registration of a node: active, evicted or lagging.
    pub(super) fn of(&self, node: NodeId) -> Option<(&Holder, &Progress)> {
        let from = self.progress.iter_from(&first_of(node));
        let mut own = from.take_while(|(holder, _)| holder.node == node);
        own.find(|(_, member)| !member.is_leaving())
    }

    pub(super) fn of_mut(&mut self, node: NodeId) -> Option<(&Holder, &mut Progress)> {
        let from = self.progress.iter_mut_from(&first_of(node));
        let mut own = from.take_while(|(holder, _)| holder.node == node);
        own.find(|(_, member)| !member.is_leaving())
    }

    /// The registration of a node, if it is in the destination set.
    pub(super) fn active_of(&self, node: NodeId) -> Option<(&Holder, &Progress)> {
        self.of(node).filter(|(_, member)| member.is_active())
    }

    pub(super) fn active_of_mut(&mut self, node: NodeId) -> Option<(&Holder, &mut Progress)> {
        self.of_mut(node).filter(|(_, member)| member.is_active())
    }

    /// Returns the entry that this one replaces.
    pub(super) fn insert(&mut self, holder: Holder, member: Progress) -> Option<Progress> {
        self.progress.insert(holder, member)
    }

    pub(super) fn remove(&mut self, holder: &Holder) -> Option<Progress> {
        self.progress.remove(holder)
    }

    /// Removes and returns the members that match.
    pub(super) fn remove_if(
        &mut self,
        matches: impl Fn(&Holder, &Progress) -> bool,
    ) -> Vec<(Holder, Progress)> {
        self.progress.remove_if(matches)
    }

    /// The last registration of a node that left with unacknowledged messages.
    pub(super) fn former(&self, node: NodeId) -> Option<&(Holder, Progress)> {
        self.former.get(&node)
    }

    pub(super) fn all_former(&self) -> impl Iterator<Item = &Holder> {
        self.former.values().map(|(holder, _)| holder)
    }

    pub(super) fn add_former(&mut self, holder: Holder, member: Progress) {
        if !self.remembers_later_incarnation(&holder) {
            self.former.insert(holder.node, (holder, member));
        }
    }

    /// Forgets a node as a former member; returns its progress if it had this very registration.
    pub(super) fn take_former(&mut self, holder: &Holder) -> Option<Progress> {
        if self.remembers_later_incarnation(holder) {
            return None;
        }
        let (former, member) = self.former.remove(&holder.node)?;
        (former == *holder).then_some(member)
    }

    /// After a partition, a peer that has missed a restart can bring an ended incarnation back for a moment.
    /// That must not displace what the later incarnation has to be told.
    fn remembers_later_incarnation(&self, holder: &Holder) -> bool {
        let former = self.former.get(&holder.node);
        former.is_some_and(|(former, _)| former.epoch > holder.epoch)
    }

    /// Bounds the former members by forgetting those that left first.
    pub(super) fn trim_former(&mut self) {
        let too_many = self.former.len().saturating_sub(FORMER_MAX);
        if too_many == 0 {
            return;
        }
        let left_at = |member: &Progress| member.undelivered.last().map(|range| range.last);
        let former = self.former.iter();
        let former = former.map(|(&node, (_, member))| (left_at(member), node));
        let mut former: Vec<_> = former.collect();
        former.sort_unstable();
        for (_, node) in &former[..too_many] {
            self.former.remove(node);
        }
    }
}

/// The lowest key that a registration of this node can have.
fn first_of(node: NodeId) -> Holder {
    Holder {
        node,
        epoch: Epoch(0),
        registration: Registration(0),
    }
}

/// The maximum number of former members whose undelivered ranges are remembered.
pub(super) const FORMER_MAX: usize = 1_024;
