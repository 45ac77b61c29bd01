//! How far other nodes believe a process that is restricted to some roles.
//!
//! The restriction is in the process's certificate, which only its direct peers see.
//! The process repeats it in its record, and every record passes a direct peer first, which compares the two.
//! Other nodes go by the record, and accept none from the process that widens it.

use crate::id::SwimId;
use crate::record::may::UNRESTRICTED;
use crate::{May, Membership, NodeId, Output, Record, RoleName};

impl Membership {
    /// Records what the certificate of a direct peer allows, before its link is used. [`May::ALL`] removes the entry.
    pub fn certify(&mut self, node: NodeId, may: May) {
        // Otherwise a guest could keep the record that it had published under a wider credential.
        let record = self.member(node).map(|member| &member.record);
        if let Some(record) =
            record.filter(|record| may.is_guest() && !record.may().is_within(&may))
        {
            self.declare_down(SwimId(record.identity));
        }
        if may.is_all() {
            self.certified.remove(&node)
        } else {
            self.certified.insert(node, may)
        };
    }

    /// What another node may do: by its certificate if there is a link, and otherwise by its record.
    #[must_use]
    pub fn may(&self, node: NodeId) -> &May {
        let published = || self.member(node).map(|member| member.record.may());
        let known = self.certified.get(&node).or_else(published);
        known.unwrap_or(&UNRESTRICTED)
    }

    /// Whether a record from this peer is accepted. Of a restricted peer only its own is, and only within its restriction.
    ///
    /// `roles` are those that it holds, as far as they have not been checked before.
    pub(crate) fn believes<'a>(
        &self,
        from: NodeId,
        record: &Record,
        mut roles: impl Iterator<Item = &'a RoleName>,
    ) -> bool {
        let bound = self.may(from);
        let may = record.may();
        let mut is_truthful = || {
            record.identity.id == from
                && may.is_within(bound)
                && may.credential() == bound.credential()
                && roles.all(|role| may.hold(role))
                && !(may.is_guest() && record.is_watching)
        };
        !self.is_revoked(may) && (bound.is_all() || is_truthful())
    }

    pub(crate) fn is_revoked(&self, may: &May) -> bool {
        may.credential()
            .is_some_and(|credential| self.revocations.contains(credential.id))
    }

    /// Reports the role for which a peer's own record was not believed, if that was the reason.
    pub(crate) fn note_refusal<'a>(
        &mut self,
        node: NodeId,
        mut roles: impl Iterator<Item = &'a RoleName>,
    ) {
        let bound = self.may(node);
        let role = roles.find(|role| !bound.hold(role));
        let refusal = role.map(|role| Output::Refused(node, role.clone()));
        self.outputs.extend(refusal);
    }
}
