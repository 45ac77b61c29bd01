//! The live members, and the holders of each role.

pub(crate) mod patterns;
pub(crate) mod scope;

use std::collections::BTreeMap;

use rolecast_membership::{Epoch, Membership, NodeId, Readiness, Registration, RoleName, Time};

use crate::api::error::TakeUpError;
use crate::api::filter_index::FilterIndex;
use crate::api::headers::{Filter, Headers};
use crate::api::{InboxId, Origin};
use crate::vec_map::VecMap;
use crate::wire::FlowKey;
use crate::wire::dest_set::DestMember;

/// The mesh as this node sees it: the live members and the holders of each role.
pub(crate) struct Group {
    pub(crate) membership: Membership,
    /// The roles that this node holds, and the patterns to which it subscribes.
    pub(crate) roles: BTreeMap<RoleName, OwnRole>,
    pub(crate) inboxes: BTreeMap<InboxId, Inbox>,
    /// The inboxes of the subscriptions of each role or pattern. No index is empty.
    subscriptions: BTreeMap<RoleName, FilterIndex<InboxId>>,
    pub(crate) last_inbox: u64,
    /// The holders of each role among the live members and this node.
    holders: Registrations,
    /// The subscribers of each pattern among the live members and this node.
    subscribers: Registrations,
    /// The observers of each role or pattern among the live members and this node.
    observers: Registrations,
    /// Whether this node has ever had an inbox with a pattern, a filter or a buffer, or two subscriptions of one role.
    pub(crate) fans_out: bool,
}

type Registrations = BTreeMap<RoleName, VecMap<NodeId, (Epoch, Registration)>>;

/// A holder of a role, as a destination set names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub epoch: Epoch,
    /// The node's registration of the role; for a pattern, the oldest registration that matches.
    pub registration: Registration,
}

/// A role that this node holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnRole {
    /// Its first inbox for multicasts, which is the only one unless the node [fans out](Group::fans_out).
    pub(crate) inbox: InboxId,
    /// Its inbox for calls. Only the subscriptions of a role have a separate one.
    pub(crate) calls: InboxId,
    pub(crate) registration: Registration,
}

/// Where a registration's deliveries go.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) role: RoleName,
    pub(crate) filter: Filter,
    /// Bytes of calls that the application has not taken.
    pub(crate) call_bytes: usize,
    pub(crate) kind: InboxKind,
    pub(crate) opened: Time,
    /// When the program was first told that the members know of it.
    pub(crate) announced: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InboxKind {
    /// It has its role to itself.
    Exclusive,
    Subscription {
        /// Whether it opened before the node fanned out, and so may have tickets that name no inbox.
        predates_fan_out: bool,
    },
    /// It has the calls for the subscriptions of a role.
    Calls,
}

/// An inbox that was removed.
pub(crate) struct Removed {
    pub(crate) role: RoleName,
    pub(crate) kind: InboxKind,
    /// The role's inbox for calls, if the role has ended too.
    pub(crate) ended_calls: Option<InboxId>,
}

impl Group {
    pub(crate) fn new(membership: Membership) -> Self {
        Group {
            membership,
            roles: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            last_inbox: 0,
            holders: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            observers: BTreeMap::new(),
            fans_out: false,
        }
    }

    /// Adds a role to this node's record, and creates its inbox.
    pub(crate) fn register(
        &mut self,
        now: Time,
        role: &RoleName,
        replay: u32,
        filter: Filter,
        readiness: Readiness,
    ) -> Result<OwnRole, TakeUpError> {
        if self.roles.contains_key(role) {
            return Err(TakeUpError::Held);
        }
        let registration = self
            .membership
            .take_up_as(now, role.clone(), replay, readiness)?;
        self.fans_out |= role.is_pattern() || !filter.is_empty();
        let inbox = self.add_inbox(now, role, filter, InboxKind::Exclusive);
        let own = OwnRole {
            inbox,
            calls: inbox,
            registration,
        };
        self.roles.insert(role.clone(), own);
        Ok(own)
    }

    /// Creates the inbox of a subscription. The first one of a role adds that to this node's record.
    pub(crate) fn subscribe(
        &mut self,
        now: Time,
        role: &RoleName,
        filter: Filter,
    ) -> Result<(InboxId, OwnRole), TakeUpError> {
        let (inbox, own) = if self.subscriptions.contains_key(role) {
            self.fans_out = true;
            let kind = InboxKind::Subscription {
                predates_fan_out: false,
            };
            (self.add_inbox(now, role, filter, kind), self.roles[role])
        } else {
            let mut own = self.register(now, role, 0, filter, Readiness::Ready)?;
            let first = self.inboxes.get_mut(&own.inbox);
            first.expect("`register` has added the inbox").kind = InboxKind::Subscription {
                predates_fan_out: !self.fans_out,
            };
            own.calls = self.add_inbox(now, role, Filter::new(), InboxKind::Calls);
            self.roles.insert(role.clone(), own);
            (own.inbox, own)
        };
        let siblings = self.subscriptions.entry(role.clone()).or_default();
        siblings.insert(inbox, self.inboxes[&inbox].filter.conditions());
        Ok((inbox, own))
    }

    fn add_inbox(
        &mut self,
        now: Time,
        role: &RoleName,
        filter: Filter,
        kind: InboxKind,
    ) -> InboxId {
        self.last_inbox += 1;
        let id = InboxId(self.last_inbox);
        let inbox = Inbox {
            role: role.clone(),
            filter,
            call_bytes: 0,
            opened: now,
            announced: None,
            kind,
        };
        self.inboxes.insert(id, inbox);
        id
    }

    /// Removes an inbox. A role that ends with it stays in this node's record until the membership drops it.
    pub(crate) fn remove_inbox(&mut self, inbox: InboxId) -> Option<Removed> {
        let Inbox {
            role, kind, filter, ..
        } = self.inboxes.remove(&inbox)?;
        let mut ended_calls = None;
        let has_siblings = self.subscriptions.get_mut(&role).is_some_and(|siblings| {
            siblings.remove(inbox, filter.conditions());
            !siblings.is_empty()
        });
        if !has_siblings && let Some(own) = self.roles.remove(&role) {
            self.subscriptions.remove(&role);
            self.inboxes.remove(&own.calls);
            ended_calls = Some(own.calls);
        }
        Some(Removed {
            role,
            kind,
            ended_calls,
        })
    }

    /// The inboxes for multicasts that this node has under this very name.
    pub(crate) fn inboxes_of(&self, registered: &RoleName) -> Vec<InboxId> {
        let mut inboxes = Vec::new();
        if let Some(own) = self.roles.get(registered) {
            self.add_inboxes_of(registered, own, None, &mut inboxes);
        }
        inboxes
    }

    /// Appends the inboxes for the multicasts to a role or pattern that this node has registered, oldest first.
    ///
    /// With the `headers` of a batch, it may leave out those whose filters accept none of its messages.
    fn add_inboxes_of(
        &self,
        registered: &RoleName,
        own: &OwnRole,
        headers: Option<&[Headers]>,
        inboxes: &mut Vec<InboxId>,
    ) {
        let start = inboxes.len();
        inboxes.extend((own.calls == own.inbox).then_some(own.inbox));
        let Some(index) = self.subscriptions.get(registered) else {
            return;
        };
        if let Some(headers) = headers {
            inboxes.extend(index.unindexed());
            for same in headers.chunk_by(Headers::eq) {
                inboxes.extend(index.matching(|name| same[0].get(name)));
            }
        } else {
            inboxes.extend(index.all());
        }
        inboxes[start..].sort_unstable();
        inboxes.dedup();
    }

    /// Whether any role or pattern has subscriptions.
    pub(crate) fn has_subscriptions(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// Records that a node holds a role; returns whether that changes the role's holders.
    pub(crate) fn insert_holder(
        &mut self,
        role: &RoleName,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
    ) -> bool {
        let entry = (epoch, registration);
        if let Some(observed) = role.observed() {
            self.observers
                .entry(observed)
                .or_default()
                .insert(node, entry);
        }
        let holders = self.table_of(role).entry(role.clone()).or_default();
        holders.insert(node, entry) != Some(entry)
    }

    /// Records that a node does not hold a role; returns whether it did.
    pub(crate) fn delete_holder(&mut self, role: &RoleName, node: NodeId) -> bool {
        if let Some(observed) = role.observed() {
            delete(&mut self.observers, &observed, node);
        }
        delete(self.table_of(role), role, node)
    }

    /// The only holder of a role that is neither a pattern nor narrowed.
    pub(crate) fn sole_holder(&self, role: &RoleName) -> Option<(NodeId, Epoch)> {
        let holders = self.holders.get(role).filter(|holders| holders.len() == 1);
        let (&node, &(epoch, _)) = holders?.iter().next()?;
        Some((node, epoch))
    }

    /// How many members hold a role that is neither a pattern nor narrowed.
    pub(crate) fn holder_count(&self, role: &RoleName) -> usize {
        self.holders.get(role).map_or(0, VecMap::len)
    }

    fn table_of(&mut self, role: &RoleName) -> &mut Registrations {
        if role.is_pattern() {
            &mut self.subscribers
        } else {
            &mut self.holders
        }
    }

    /// Whether any node holds this very role or pattern; `None` if none observes it either.
    pub(crate) fn is_name_held(&self, name: &RoleName) -> Option<bool> {
        let is_held = self.holders.contains_key(name) || self.subscribers.contains_key(name);
        (is_held || self.observers.contains_key(name)).then_some(is_held)
    }

    /// The roles and patterns that a node has registered.
    pub(crate) fn registered_by(&self, node: NodeId) -> Vec<RoleName> {
        let all = self.holders.iter().chain(&self.subscribers);
        let own = all.filter(|(_, holders)| holders.get(&node).is_some());
        own.map(|(role, _)| role.clone()).collect()
    }

    pub(crate) fn all_registrations(&self) -> impl Iterator<Item = (&RoleName, Holder)> {
        let all = self.holders.iter().chain(&self.subscribers);
        all.flat_map(|(role, holders)| {
            holders.iter().map(move |(&node, &(epoch, registration))| {
                let holder = Holder {
                    node,
                    epoch,
                    registration,
                };
                (role, holder)
            })
        })
    }

    /// The latest of a node's registrations.
    pub(crate) fn latest_registration(&self, node: NodeId) -> Registration {
        let all = self.holders.values().chain(self.subscribers.values());
        let own = all.filter_map(|holders| holders.get(&node));
        own.map(|(_, own)| *own).max().unwrap_or(Registration(0))
    }

    /// Moves a node's registrations to its next incarnation.
    pub(crate) fn renew(&mut self, node: NodeId, renewed: Epoch) {
        let all = self
            .holders
            .values_mut()
            .chain(self.subscribers.values_mut())
            .chain(self.observers.values_mut());
        for (epoch, _) in all.filter_map(|holders| holders.get_mut(&node)) {
            *epoch = renewed;
        }
    }

    /// Whether the incarnation that `member` names is alive.
    pub(crate) fn is_alive(&self, member: &DestMember) -> bool {
        self.live_epoch(member.node) == Some(member.epoch)
    }

    /// Whether a holder, which may be this node, is ready for calls to a role.
    pub(crate) fn is_ready(&self, node: NodeId, role: &RoleName) -> bool {
        let own = self.membership.record();
        if node == own.identity.id {
            own.is_ready(role)
        } else {
            (self.membership.member(node)).is_some_and(|member| member.record.is_ready(role))
        }
    }

    /// Whether a holder, which may be this node, only watches a role.
    #[inline]
    pub(crate) fn watches(&self, node: NodeId, role: &RoleName) -> bool {
        self.record_of(node)
            .is_some_and(|record| record.watches(role))
    }

    /// The holders of a role that take requests.
    pub(crate) fn callable(&self, role: &RoleName) -> Vec<Holder> {
        let mut holders = self.holders_of(role);
        holders.retain(|holder| !self.watches(holder.node, role));
        holders
    }

    /// The epoch in which another node is a member.
    pub(crate) fn live_epoch(&self, node: NodeId) -> Option<Epoch> {
        let known = self.membership.member(node)?;
        Some(known.record.identity.epoch)
    }

    /// Whether the origin's incarnation of a flow is alive, as far as this node knows.
    pub(crate) fn is_present(&self, key: FlowKey) -> bool {
        let member = self.membership.member(key.origin);
        member.is_some_and(|member| member.record.identity.epoch == key.epoch)
    }

    /// Whether this node knows the origin's incarnation of a flow that `from` announces.
    pub(crate) fn is_origin_known(&self, from: NodeId, key: FlowKey) -> bool {
        from == key.origin || self.knows_incarnation(key.origin())
    }

    pub(crate) fn knows_incarnation(&self, incarnation: Origin) -> bool {
        self.membership
            .knows_incarnation(incarnation.node, incarnation.epoch)
    }

    /// The holders of a role, without pattern subscribers.
    pub(crate) fn holders_of(&self, role: &RoleName) -> Vec<Holder> {
        if role.is_pattern() {
            return self.holders_of_any(role);
        }
        if role.is_narrowed() {
            return self.holders_in_scope(role);
        }
        let holders = self.holders.get(role).into_iter().flat_map(VecMap::iter);
        holders
            .map(|(&node, &(epoch, registration))| Holder {
                node,
                epoch,
                registration,
            })
            .collect()
    }
}

/// Removes a node's registration from a table; returns whether it had one.
fn delete(table: &mut Registrations, role: &RoleName, node: NodeId) -> bool {
    let Some(holders) = table.get_mut(role) else {
        return false;
    };
    let held = holders.remove(&node).is_some();
    if holders.is_empty() {
        table.remove(role);
    }
    held
}

/// Whether an incarnation of another node is known to have ended, according to the links and the membership.
pub(crate) fn is_over(
    ended: Option<Epoch>,
    membership: &Membership,
    node: NodeId,
    epoch: Epoch,
) -> bool {
    let member = membership.member(node);
    member.is_some_and(|m| m.record.identity.epoch > epoch) || ended >= Some(epoch)
}
