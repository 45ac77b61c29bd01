//! Scoped roles and patterns: the holders of a role in a given place, and the roles whose names share a prefix.
//!
//! To its flows, a scoped role is a role like any other.
//! A node that moves drops some scoped roles and takes up others, each with its own registration.
//! That registration is the later of two record versions: the one at which the node took up the role, and the one at which it came to its place.

use std::collections::BTreeMap;

use rand::RngExt;
use rolecast_membership::{Description, NodeId, Record, RecordError, RoleName, Time};

use crate::api::{Delivery, FlowId, InboxId, LargeEnd, Origin};
use crate::canary::planted;
use crate::engine::Engine;
use crate::group::OwnRole;
use crate::large::{Incoming, Stage};
use crate::sender::progress::Holder;
use crate::wire::FlowKey;

impl Engine {
    /// Changes this node's description.
    ///
    /// Messages in flight to a role that is scoped to the node's former place are not delivered here, as if the node had dropped that role.
    ///
    /// # Errors
    /// [`RecordError`]: nothing has changed.
    pub fn describe(&mut self, now: Time, description: Description) -> Result<(), RecordError> {
        let before = self.record().clone();
        let read = self.own_larges_read_here();
        if self.group.membership.describe(now, description)? {
            self.close_flows_elsewhere(now);
            self.end_own_elsewhere(read);
            let after = self.record().clone();
            self.follow_place(&before, &after);
        }
        self.follow_membership(now);
        Ok(())
    }

    /// Updates the holders of scoped roles after a node's description has changed.
    ///
    /// A node that moved away and back has the same description, but other registrations.
    pub(crate) fn follow_place(&mut self, before: &Record, after: &Record) {
        let same = before.placed == after.placed;
        if same && Description::of(before) == Description::of(after) || planted!(MoveUnnoticed) {
            return;
        }
        for role in after.roles.keys() {
            self.on_holders_changed(role);
        }
    }

    /// This node's registration of a role.
    pub(crate) fn own_role(&self, role: &RoleName) -> Option<OwnRole> {
        if !role.is_narrowed() {
            return self.group.roles.get(role).copied();
        }
        let OwnRole {
            inbox,
            registration,
        } = *self.group.roles.get(&role.base())?;
        let registration = role.place().registration(self.record(), registration)?;
        Some(OwnRole {
            inbox,
            registration,
        })
    }

    /// Whether this node holds a role.
    #[must_use]
    pub fn is_holder(&self, role: &RoleName) -> bool {
        self.own_role(role).is_some()
    }

    /// The record of a live member, or of this node.
    pub(crate) fn record_of(&self, node: NodeId) -> Option<&Record> {
        if node == self.me.id {
            return Some(self.record());
        }
        self.group
            .membership
            .member(node)
            .map(|member| &member.record)
    }

    /// The holders of a scoped role.
    pub(crate) fn holders_there(&self, role: &RoleName) -> Vec<Holder> {
        let place = role.place();
        let holders = self.group.holders.get(&role.base()).into_iter().flatten();
        let there = holders.filter_map(|(&node, &(epoch, held))| {
            let registration = place.registration(self.record_of(node)?, held)?;
            Some(Holder {
                node,
                epoch,
                registration,
            })
        });
        there.collect()
    }

    /// The roles that match a pattern and have holders, each with the pattern's scope.
    #[must_use]
    pub fn matching(&self, pattern: &RoleName) -> Vec<RoleName> {
        let Some(prefix) = pattern.prefix() else {
            return vec![pattern.clone()];
        };
        let place = pattern.place();
        let known = self.roles_known_from(prefix);
        let known = known.filter_map(|role| role.narrowed(&place).ok());
        known
            .filter(|role| !self.holders_of(role).is_empty())
            .collect()
    }

    /// The roles that have holders and whose names start with `prefix`.
    fn roles_known_from<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a RoleName> {
        let begin = move |role: &&RoleName| role.as_str().starts_with(prefix);
        let first = RoleName::new(prefix).expect("a pattern was checked");
        self.group
            .holders
            .range(first..)
            .map(|(role, _)| role)
            .take_while(begin)
    }

    /// The holders of any role that matches a pattern, each node once.
    pub(crate) fn holders_of_any(&self, pattern: &RoleName) -> Vec<Holder> {
        let matching = self.matching(pattern);
        let mut holders: BTreeMap<NodeId, Holder> = BTreeMap::new();
        for holder in matching.iter().flat_map(|role| self.holders_of(role)) {
            let known = holders.entry(holder.node).or_insert(holder);
            known.registration = known.registration.min(holder.registration);
        }
        holders.into_values().collect()
    }

    /// The role to name in a call to `node`. For a pattern, this is a random matching role that the node holds.
    pub(crate) fn role_at(&mut self, node: NodeId, role: &RoleName) -> RoleName {
        if !role.is_pattern() {
            return role.clone();
        }
        let mut held = self.matching(role);
        held.retain(|role| self.holders_of(role).iter().any(|h| h.node == node));
        if held.is_empty() {
            return role.clone();
        }
        let one = self.rng.random_range(0..held.len());
        held.swap_remove(one)
    }

    /// This node's own large payloads to scoped roles that it holds itself, each with the inbox that reads it.
    fn own_larges_read_here(&self) -> Vec<(FlowId, InboxId)> {
        let read = |id: FlowId| {
            let role = &self.sender.flows[&id].role;
            let held = self.own_role(role).filter(|_| role.is_narrowed())?;
            Some((id, held.inbox))
        };
        self.sender.larges().filter_map(read).collect()
    }

    /// Cuts short the local readers of this node's own large payloads to scoped roles that it lost by moving.
    fn end_own_elsewhere(&mut self, read: Vec<(FlowId, InboxId)>) {
        let (node, epoch) = (self.me.id, self.me.epoch);
        for (flow, inbox) in read {
            let out = &self.sender.flows[&flow];
            let registration = out.any_registration_of(node);
            let stays = self.own_role(&out.role).map(|held| held.registration) == registration;
            let out = self.sender.flows.get_mut(&flow).expect("it is on its way");
            let large = out.large.as_mut().expect("it is a large payload");
            if registration.is_none() || stays || std::mem::replace(&mut large.over_here, true) {
                continue;
            }
            let origin = Origin { node, epoch };
            self.cut_reader_short(inbox, origin, flow);
        }
    }

    /// Closes the received flows to scoped roles that this node lost by moving.
    fn close_flows_elsewhere(&mut self, now: Time) {
        let flows = self.receiver.flows.values();
        let elsewhere = flows.filter(|flow| {
            let role = flow.role().filter(|role| role.is_narrowed());
            role.is_some_and(|role| {
                let held = self
                    .own_role(role)
                    .map(|registration| registration.registration);
                held != Some(flow.registration())
            })
        });
        let elsewhere: Vec<FlowKey> = elsewhere.map(|flow| flow.key).collect();
        for key in &elsewhere {
            // The inbox stays open, so the reader of a large payload has to be told that it is cut short.
            let flow = &self.receiver.flows[key];
            let open = |large: &&Incoming| large.stage == Stage::Open;
            let read = flow.large.as_ref().filter(open).and(flow.inbox());
            if let Some(inbox) = read {
                self.cut_reader_short(inbox, key.origin(), key.flow);
            }
        }
        self.close_flows(now, elsewhere);
    }

    fn cut_reader_short(&mut self, inbox: InboxId, origin: Origin, flow: FlowId) {
        let end = LargeEnd::CutShort;
        self.deliver(inbox, Delivery::LargeEnd { origin, flow, end });
    }
}
