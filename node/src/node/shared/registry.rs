//! The states of the roles and the outboxes that the node's handles use.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, Deref, DerefMut};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, Weak};

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_protocol::{Headers, Mode, SlowMembers};
use tokio::sync::SemaphorePermit;

use super::Shared;
use crate::error::{ClosedReason, NotSent};
use crate::messaging::multicast::Outbox;
use crate::messaging::multicast::opening::Stage;
use crate::messaging::multicast::receipt::Receipt;
use crate::messaging::multicast::sharing::Sharing;
use crate::messaging::role::Role;

/// One [`Role`] per role in use, one [`Outbox`] per role, mode and policy.
#[derive(Default)]
pub(super) struct Registry {
    roles: BTreeMap<RoleName, Weak<Role>>,
    /// The keys of `roles` that are patterns.
    patterns: BTreeSet<RoleName>,
    outboxes: HashMap<OutboxKey, Arc<Outbox>>,
    sharing: Sharing,
    /// Why the outboxes accept no more messages, if the node is closing.
    closing: Option<ClosedReason>,
    /// Above this many entries, unused ones are removed.
    prune_above: usize,
}

type OutboxKey = (RoleName, Mode, SlowMembers);

/// The shared flow in which a role's next multicast travels. That stays true while this exists, because it locks the registry.
pub(crate) struct Route<'a> {
    registry: MutexGuard<'a, Registry>,
    role: &'a RoleName,
    pattern: RoleName,
    pub(crate) outbox: Arc<Outbox>,
    /// Whether no send to the role waits.
    pub(crate) is_first: bool,
}

pub(crate) struct SharingGuard<'a>(MutexGuard<'a, Registry>);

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
        self.registry.lock().outbox(self, (name, mode, policy))
    }

    /// Whether this node lets roles [share flows](crate::messaging::multicast::sharing). Once it does, it always will.
    #[inline]
    pub(crate) fn shares_flows(&self) -> bool {
        self.shares_flows.load(Ordering::Acquire)
    }

    pub(crate) fn share_flows(&self) {
        self.shares_flows.store(true, Ordering::Release);
    }

    /// The roles with this prefix that some node holds.
    pub(crate) fn roles_under(&self, prefix: &str) -> Result<Vec<RoleName>, ClosedReason> {
        let registry = self.registry.lock();
        match registry.closing {
            Some(reason) => Err(reason),
            None => Ok(registry.sharing.roles_under(prefix)),
        }
    }

    /// Locks the registry for its part that concerns shared flows.
    pub(crate) fn sharing(&self) -> SharingGuard<'_> {
        SharingGuard(self.registry.lock())
    }

    /// The shared flow for the next multicast to a role with the default options; `None` if that needs the role's own flow.
    pub(crate) fn route<'a>(self: &'a Arc<Self>, role: &'a RoleName) -> Option<Route<'a>> {
        let mut registry = self.registry.lock();
        let own = registry.outboxes.get(&with_defaults(role.clone()));
        if own.is_some_and(|own| own.needs_flow()) || self.startable.has(role) {
            return None;
        }
        let pattern = registry.sharing.pattern_of(role)?.clone();
        let is_first = own.is_none_or(|own| own.line.is_empty());
        let outbox = match registry.sharing.flow(&pattern) {
            Some(flow) => Arc::clone(&flow.outbox),
            None => registry.outbox(self, with_defaults(pattern.shared())),
        };
        let is_allowed = self.restrictions.may_send_to(&outbox.role.name);
        is_allowed.then_some(Route {
            registry,
            role,
            pattern,
            outbox,
            is_first,
        })
    }

    /// Closes all outboxes to further messages. Returns them, in a fixed order.
    pub(crate) fn refuse_multicasts(&self, reason: ClosedReason) -> Vec<Arc<Outbox>> {
        let mut registry = self.registry.lock();
        registry.closing.get_or_insert(reason);
        let sorted = BTreeMap::from_iter(&registry.outboxes);
        let outboxes = Vec::from_iter(sorted.into_values().cloned());
        drop(registry);
        for outbox in &outboxes {
            outbox.refuse(NotSent::Closed(reason));
        }
        outboxes
    }
}

impl Route<'_> {
    /// Appends a message, for which the shared outbox has room.
    pub(crate) fn append(
        mut self,
        shared: &Shared,
        payload: &Bytes,
        headers: &Headers,
        room: SemaphorePermit<'_>,
    ) -> Result<Receipt, NotSent> {
        let (sequence, seq) =
            (self.outbox).append_named(shared, self.role, payload, headers, room)?;
        let flow = self.registry.sharing.begin(self.pattern, &self.outbox);
        flow.note(self.role, seq);
        Ok(Receipt {
            role: Some(self.role.clone()),
            ..Receipt::new(shared, sequence, seq)
        })
    }
}

impl Deref for SharingGuard<'_> {
    type Target = Sharing;

    fn deref(&self) -> &Sharing {
        &self.0.sharing
    }
}

impl DerefMut for SharingGuard<'_> {
    fn deref_mut(&mut self) -> &mut Sharing {
        &mut self.0.sharing
    }
}

fn with_defaults(role: RoleName) -> OutboxKey {
    (role, Mode::default(), SlowMembers::default())
}

impl Registry {
    /// Drops all outboxes, when the node has closed.
    pub(super) fn clear(&mut self) {
        self.outboxes.clear();
        self.sharing = Sharing::default();
    }

    fn outbox(&mut self, shared: &Arc<Shared>, key: OutboxKey) -> Arc<Outbox> {
        if let Some(outbox) = self.outboxes.get(&key) {
            return Arc::clone(outbox);
        }
        self.prune();
        let (name, mode, policy) = &key;
        let role = self.role(name);
        let outbox = Arc::new(Outbox::new(role, *mode, *policy, Arc::downgrade(shared)));
        if let Some(reason) = self.closing {
            outbox.refuse(NotSent::Closed(reason));
            outbox.close();
            return outbox;
        }
        // In these two cases, the first sender need not wait for the driver to look up the holders.
        if self.sharing.is_unheard(name) {
            outbox.role.set_holders(Vec::new());
        } else if shared.shares_flows()
            && outbox.has_default_options()
            && !outbox.role.is_pattern
            && self.sharing.is_held(name)
            && !shared.startable.has(name)
        {
            outbox.set_stage(Stage::Idle);
        }
        self.outboxes.insert(key, Arc::clone(&outbox));
        outbox
    }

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
