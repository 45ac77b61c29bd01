//! The states of the roles and the outboxes that the node's handles use.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use rolecast_membership::RoleName;
use rolecast_protocol::{Mode, SlowMembers};

use super::Shared;
use crate::error::{ClosedReason, NotSent};
use crate::messaging::multicast::Outbox;
use crate::messaging::role::Role;

/// One [`Role`] per role in use, one [`Outbox`] per role, mode and policy.
#[derive(Default)]
pub(super) struct Registry {
    roles: BTreeMap<RoleName, Weak<Role>>,
    /// The keys of `roles` that are patterns.
    patterns: BTreeSet<RoleName>,
    pub(super) outboxes: BTreeMap<(RoleName, Mode, SlowMembers), Arc<Outbox>>,
    /// Why the outboxes accept no more messages, if the node is closing.
    closing: Option<ClosedReason>,
    /// Above this many entries, unused ones are removed.
    prune_above: usize,
}

impl Shared {
    /// The states in use for this role, its scoped roles and the patterns that match it; for a pattern, those of the roles that it matches.
    pub(crate) fn roles_in_use(&self, name: &RoleName) -> Vec<Arc<Role>> {
        let registry = self.registry.lock();
        // A scoped role sorts directly after its base role.
        let first = Bound::Included(name.prefix().unwrap_or(name.as_str()));
        let within = registry.roles.range::<str, _>((first, Bound::Unbounded));
        let within = within.take_while(|(role, _)| match name.prefix() {
            Some(prefix) => role.as_str().starts_with(prefix),
            None => role.is_within(name),
        });
        let patterns = registry.patterns.iter().filter(|role| role.matches(name));
        let patterns = patterns.filter_map(|role| registry.roles.get(role));
        let states = within.map(|(_, role)| role).chain(patterns);
        states.filter_map(Weak::upgrade).collect()
    }

    /// The one outbox for this role, mode and policy.
    pub(crate) fn outbox(
        self: &Arc<Self>,
        name: RoleName,
        mode: Mode,
        policy: SlowMembers,
    ) -> Arc<Outbox> {
        let mut registry = self.registry.lock();
        registry.prune();
        let role = registry.role(&name);
        let create = || Arc::new(Outbox::new(role, mode, policy, Arc::downgrade(self)));
        if let Some(reason) = registry.closing {
            let outbox = create();
            outbox.refuse(NotSent::Closed(reason));
            outbox.close();
            return outbox;
        }
        let outbox = registry.outboxes.entry((name, mode, policy));
        Arc::clone(outbox.or_insert_with(create))
    }

    /// Closes all outboxes to further messages. Returns them, in a fixed order.
    pub(crate) fn refuse_multicasts(&self, reason: ClosedReason) -> Vec<Arc<Outbox>> {
        let mut registry = self.registry.lock();
        registry.closing.get_or_insert(reason);
        let outboxes: Vec<_> = registry.outboxes.values().cloned().collect();
        drop(registry);
        for outbox in &outboxes {
            outbox.refuse(NotSent::Closed(reason));
        }
        outboxes
    }
}

impl Registry {
    fn role(&mut self, name: &RoleName) -> Arc<Role> {
        if let Some(role) = self.roles.get(name).and_then(Weak::upgrade) {
            return role;
        }
        let role = Arc::new(Role::new(name.clone()));
        self.roles.insert(name.clone(), Arc::downgrade(&role));
        if name.is_pattern() {
            self.patterns.insert(name.clone());
        }
        role
    }

    /// Removes unused entries, at amortised constant cost.
    fn prune(&mut self) {
        if self.len() <= self.prune_above.max(PRUNE_ABOVE_MIN) {
            return;
        }
        // The driver has a reference to every outbox with a flow or with messages.
        self.outboxes
            .retain(|_, outbox| Arc::strong_count(outbox) > 1);
        self.roles.retain(|_, role| role.strong_count() > 0);
        let roles = &self.roles;
        self.patterns.retain(|pattern| roles.contains_key(pattern));
        self.prune_above = 2 * self.len();
    }

    /// The size of the larger map.
    fn len(&self) -> usize {
        self.roles.len().max(self.outboxes.len())
    }
}

/// Up to this many names are never pruned.
const PRUNE_ABOVE_MIN: usize = 64;
