//! How far other nodes believe a process that is restricted to some roles.
//!
//! The restriction is in the process's certificate, which only its direct peers see.
//! The process repeats it in its record, and every record passes a direct peer first, which compares the two.
//! Other nodes go by the record, and accept none from the process that widens it.

use crate::id::SwimId;
use crate::record::may::UNRESTRICTED;
use crate::{May, Membership, NodeId, Output, Record};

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
    pub(crate) fn believes(&self, from: NodeId, record: &Record) -> bool {
        let bound = self.may(from);
        let may = record.may();
        let is_truthful = || {
            record.identity.id == from
                && may.is_within(bound)
                && may.credential() == bound.credential()
                && record.roles.keys().all(|role| may.hold(role))
                && !(may.is_guest() && record.is_watching)
        };
        !self.is_revoked(may) && (bound.is_all() || is_truthful())
    }

    pub(crate) fn is_revoked(&self, may: &May) -> bool {
        may.credential()
            .is_some_and(|credential| self.revocations.contains(credential.id))
    }

    /// Reports the role for which a peer's own record was not believed, if that was the reason.
    pub(crate) fn note_refusal(&mut self, record: &Record) {
        let node = record.identity.id;
        let bound = self.may(record.identity.id);
        let role = record.roles.keys().find(|role| !bound.hold(role));
        let refusal = role.map(|role| Output::Refused(node, role.clone()));
        self.outputs.extend(refusal);
    }
}
