//! What a group can do while it has members of earlier releases. The crate's `compat.rs` defines *legacy* and *outdated*.

use super::Seat;
use super::peers::Peer;
use crate::machine::StateMachine;
use crate::voter::Voter;

impl<M: StateMachine> Seat<M> {
    /// Whether ordered messages may have headers. A legacy member would pass them to listeners that cannot read them.
    pub(crate) fn supports_headers(&self) -> bool {
        !self.has_legacy_member()
    }

    /// Whether all members understand leases of another length than the default.
    pub(crate) fn supports_lease_lengths(&self) -> bool {
        !self.has_legacy_member()
    }

    /// Whether all members can forget channels. A member that has sent no message yet may be outdated.
    pub(crate) fn supports_forgetting(&self) -> bool {
        let others = self.members().iter().filter(|member| **member != self.me);
        others.filter(|member| !member.is_vacant()).all(|member| {
            self.peers
                .get(*member)
                .is_some_and(|peer| !peer.is_outdated)
        })
    }

    /// Whether a peer's release could follow this group's log.
    pub(super) fn is_log_readable_by(&self, peer: &Peer) -> bool {
        !peer.is_outdated || self.may_admit_outdated()
    }

    /// Whether to assume that a rival's group has a quorum. A legacy voter does not report that, and never yields.
    pub(super) fn assumes_quorum_of(&self, rival: Voter) -> bool {
        rival.is_legacy() && self.has_quorum()
    }

    /// Whether an outdated voter could follow the log. An uncommitted entry may prevent that, unless the group has such a member already.
    fn may_admit_outdated(&self) -> bool {
        let mut members = self.members().iter();
        let has_one =
            members.any(|member| self.peers.get(*member).is_some_and(|peer| peer.is_outdated));
        self.replica().is_some_and(|replica| {
            replica.state().suits_outdated_voters() && (has_one || replica.is_drained())
        })
    }

    fn has_legacy_member(&self) -> bool {
        self.members().iter().any(|member| member.is_legacy())
    }
}
