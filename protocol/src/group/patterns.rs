//! The receivers of a role's multicasts: its holders, and the subscribers of the patterns that match it.
//!
//! Calls go to holders only, and never look at patterns.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rolecast_membership::{Epoch, INTERNAL_PREFIX, NodeId, Registration, RoleName};

use crate::api::InboxId;
use crate::api::filter_index::FilterIndex;
use crate::api::headers::Headers;
use crate::api::mode::SlowMembers;
use crate::canary::planted;
use crate::group::{Group, Holder};

/// Where this node's deliveries of one flow go: to every inbox that matches the flow's role.
#[derive(Clone, Debug)]
pub(crate) struct Outlet {
    pub(crate) role: RoleName,
    /// The only such inbox, on a node that does not fan out.
    pub(crate) inbox: InboxId,
    /// What the origin does about slow members, as far as that is known.
    pub(crate) slow: SlowMembers,
}

impl Group {
    /// The members that a flow to this role has.
    pub(crate) fn receivers_of(&self, role: &RoleName) -> Vec<Holder> {
        let mut holders = self.holders_of(role);
        // No pattern matches this role, and every node lists its holders whenever a member joins or leaves.
        if role.as_str() == "*" {
            return holders;
        }
        let base = role.base();
        let place = role.place();
        let registration = |node| {
            let record = self.record_of(node)?;
            place.registration(record, record.oldest_registration(&base)?)
        };
        for holder in &mut holders {
            let record = self.record_of(holder.node);
            if record.is_some_and(|record| !record.inherited.is_empty()) {
                holder.registration = registration(holder.node).unwrap_or(holder.registration);
            }
        }
        let patterns = role.patterns_in(&self.subscribers);
        let subscribers = patterns.flat_map(|(_, nodes)| nodes.iter());
        let mut subscribers = Vec::from_iter(subscribers.map(|(&node, &(epoch, _))| (node, epoch)));
        // While a record replaces that of an earlier incarnation, the tables have entries of both.
        subscribers.sort_unstable_by_key(|&(node, epoch)| (node, Reverse(epoch)));
        subscribers.dedup_by_key(|(node, _)| *node);
        if subscribers.is_empty() || role.is_pattern() {
            return holders;
        }
        holders.retain(|holder| {
            subscribers
                .binary_search_by_key(&holder.node, |(node, _)| *node)
                .is_err()
        });
        holders.extend(subscribers.into_iter().filter_map(|(node, epoch)| {
            Some(Holder {
                node,
                epoch,
                registration: registration(node)?,
            })
        }));
        holders.sort_unstable();
        holders
    }

    /// The narrowest role or pattern under which a node receives a role's multicasts.
    pub(crate) fn narrowest_name(&self, node: NodeId, role: &RoleName) -> RoleName {
        let base = role.base();
        let names = self.record_of(node).map(|record| &record.roles);
        let names = names.filter(|names| !names.contains_key(&base));
        let pattern = names.and_then(|names| role.patterns_in(names).last());
        pattern.map_or(base, |(pattern, _)| pattern.clone())
    }

    /// Where this node's deliveries for a role go, if it receives the role's multicasts.
    pub(crate) fn outlet(&self, role: &RoleName) -> Option<Outlet> {
        let inbox = if self.fans_out {
            self.membership
                .record()
                .registration(role)
                .map(|_| InboxId(0))?
        } else {
            self.own_role(role)?.inbox
        };
        let role = role.clone();
        let slow = SlowMembers::WaitUnlessStuck;
        Some(Outlet { role, inbox, slow })
    }

    /// Whether this node receives a role's multicasts under this registration.
    pub(crate) fn receives_as(&self, role: &RoleName, registration: Registration) -> bool {
        let held = self.own_role(role).map(|own| own.registration);
        held == Some(registration)
            || self.fans_out && self.membership.record().registration(role) == Some(registration)
    }

    /// The inboxes that get a role's multicasts: those of the role itself first, and then those of patterns.
    pub(crate) fn inboxes_for(&self, role: &RoleName) -> Vec<InboxId> {
        self.inboxes_accepting(role, None)
    }

    /// Like [`Self::inboxes_for`], but with the `headers` of a batch it may leave out the inboxes that accept none of its messages.
    pub(crate) fn inboxes_accepting(
        &self,
        role: &RoleName,
        headers: Option<&[Headers]>,
    ) -> Vec<InboxId> {
        let held = self.roles.get_key_value(&role.base());
        let mut all = Vec::new();
        for (name, own) in held.into_iter().chain(role.patterns_in(&self.roles)) {
            self.add_inboxes_of(name, own, headers, &mut all);
        }
        if planted!(SecondInboxSkipped) {
            all.truncate(1);
        }
        all
    }

    #[inline]
    pub(crate) fn has_observers(&self) -> bool {
        !self.observers.is_empty()
    }

    /// The nodes that observe a role's multicasts, each with the names under which it does.
    pub(crate) fn observers_of(&self, role: &RoleName) -> BTreeMap<(NodeId, Epoch), Vec<RoleName>> {
        let mut all: BTreeMap<_, Vec<RoleName>> = BTreeMap::new();
        if !self.has_observers() || role.as_str().starts_with(INTERNAL_PREFIX) {
            return all;
        }
        let place = role.place();
        let exact = self.observers.get_key_value(&role.base());
        for (name, nodes) in exact.into_iter().chain(role.patterns_in(&self.observers)) {
            for (&node, &(epoch, registration)) in nodes.iter() {
                let record = self.record_of(node);
                if record.is_some_and(|record| place.registration(record, registration).is_some()) {
                    all.entry((node, epoch)).or_default().push(name.clone());
                }
            }
        }
        all
    }

    /// The inboxes of this node that observe a role.
    pub(crate) fn own_observers(&self, role: &RoleName) -> Vec<InboxId> {
        let me = self.membership.record().identity;
        let names = self.observers_of(role).remove(&(me.id, me.epoch));
        let names = names
            .into_iter()
            .flatten()
            .filter_map(|name| name.observers().ok());
        let inboxes = names.filter_map(|name| self.subscriptions.get(&name));
        let mut all = Vec::from_iter(inboxes.flat_map(FilterIndex::all));
        all.sort_unstable();
        all
    }
}

/// Whether the inbox of this role or pattern gets the multicasts to `role`.
pub(crate) fn gets(registered: &RoleName, role: &RoleName) -> bool {
    role.is_within(registered) || registered.subscribes_to(role)
}
