//! The owner and the waiting claims of each unique role.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};

use super::{Client, FormerOwner, Grant};

/// The most claims of all clients together, granted or waiting.
pub(super) const CLAIMS_MAX: usize = 65_536;

/// The claims to unique roles, in the order in which they were made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Owners {
    /// The last fence that was given.
    fence: u64,
    /// Whether roles are granted: not before all leases of earlier generations have run out.
    is_open: bool,
    claims: usize,
    roles: BTreeMap<RoleName, Claims>,
    /// The roles that each client owns or waits for.
    claimed: BTreeMap<Client, BTreeSet<RoleName>>,
}

/// The claims to one role.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Claims {
    owner: Option<Grant>,
    /// Clients, with the numbers of their claims.
    waiting: VecDeque<(Client, u64)>,
}

impl Claims {
    fn has(&self, client: Client) -> bool {
        self.is_owned_by(client) || self.waiting.iter().any(|(waiting, _)| *waiting == client)
    }

    fn is_owned_by(&self, client: Client) -> bool {
        self.owner
            .as_ref()
            .is_some_and(|owner| owner.client == client)
    }
}

impl Owners {
    /// A state without owners, whose fences continue after this number.
    pub(super) fn new(fence: u64) -> Self {
        Owners {
            fence,
            is_open: false,
            claims: 0,
            roles: BTreeMap::new(),
            claimed: BTreeMap::new(),
        }
    }

    /// Raises the last fence to at least this number.
    pub(super) fn raise_fence(&mut self, fence: u64) {
        self.fence = self.fence.max(fence);
    }

    /// The last fence that was given.
    pub(super) fn last_fence(&self) -> u64 {
        self.fence
    }

    /// The number of claims, granted or waiting.
    pub(super) fn claims(&self) -> usize {
        self.claims
    }

    pub(super) fn is_claimed(&self, role: &RoleName) -> bool {
        self.roles.contains_key(role)
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    /// The owner of a role.
    pub(super) fn owner(&self, role: &RoleName) -> Option<&Grant> {
        self.roles.get(role)?.owner.as_ref()
    }

    /// The owners of the roles after this one, each with the number of claims that wait.
    pub(super) fn after(&self, role: Option<&RoleName>) -> impl Iterator<Item = (&Grant, usize)> {
        let from = role.map_or(Bound::Unbounded, Bound::Excluded);
        let roles = self.roles.range::<RoleName, _>((from, Bound::Unbounded));
        roles.filter_map(|(_, claims)| Some((claims.owner.as_ref()?, claims.waiting.len())))
    }

    /// The grants of a client.
    pub(super) fn owned_by(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let owners = self.owners_of_claimed(client);
        owners.filter(move |owner| owner.client == client)
    }

    /// The owners of the roles for which a client waits.
    pub(super) fn ahead_of(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let owners = self.owners_of_claimed(client);
        owners.filter(move |owner| owner.client != client)
    }

    fn owners_of_claimed(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let claimed = self.claimed.get(&client).into_iter().flatten();
        claimed.filter_map(|role| self.owner(role))
    }

    /// Begins to grant roles.
    pub(super) fn open(&mut self) -> Vec<Grant> {
        self.is_open = true;
        let roles: Vec<RoleName> = self.roles.keys().cloned().collect();
        roles.iter().filter_map(|role| self.grant(role)).collect()
    }

    /// Queues a claim. Returns false if there are too many claims, and the grant if the role was free.
    pub(super) fn claim(
        &mut self,
        client: Client,
        number: u64,
        role: &RoleName,
    ) -> (bool, Option<Grant>) {
        let is_known = self
            .roles
            .get(role)
            .is_some_and(|claims| claims.has(client));
        if is_known {
            return (true, None);
        }
        if self.claims >= CLAIMS_MAX {
            return (false, None);
        }
        self.claims += 1;
        let claimed = self.claimed.entry(client).or_default();
        claimed.insert(role.clone());
        let claims = self.roles.entry(role.clone()).or_default();
        claims.waiting.push_back((client, number));
        (true, self.grant(role))
    }

    /// Whether a client may take a role over. With a shorter lease, its ownership could end while the program relies on the predecessor's.
    pub(super) fn may_adopt(&self, client: Client, role: &RoleName, from: FormerOwner) -> bool {
        let is_meant = |owner: &Grant| owner.client == from.client && owner.claim == from.claim;
        client.lease >= from.client.lease
            && self.owner(role).is_some_and(is_meant)
            && !self.roles[role].has(client)
    }

    /// Makes a client the owner of a role, without a new fence.
    pub(super) fn adopt(&mut self, client: Client, number: u64, role: &RoleName) {
        let owner = (self.roles.get_mut(role)).and_then(|claims| claims.owner.as_mut());
        let owner = owner.expect("`may_adopt` has found the owner");
        owner.claim = number;
        let former = std::mem::replace(&mut owner.client, client);
        self.forget_claimed(former, role);
        let claimed = self.claimed.entry(client).or_default();
        claimed.insert(role.clone());
    }

    fn forget_claimed(&mut self, client: Client, role: &RoleName) {
        if let Entry::Occupied(mut claimed) = self.claimed.entry(client) {
            claimed.get_mut().remove(role);
            if claimed.get().is_empty() {
                claimed.remove();
            }
        }
    }

    /// Releases a role or withdraws a claim; returns the grant to the next claimant.
    pub(super) fn release(&mut self, client: Client, role: &RoleName) -> Option<Grant> {
        let claims = self
            .roles
            .get_mut(role)
            .filter(|claims| claims.has(client))?;
        self.claims -= 1;
        if claims.is_owned_by(client) {
            claims.owner = None;
        } else {
            claims.waiting.retain(|(waiting, _)| *waiting != client);
        }
        if claims.owner.is_none() && claims.waiting.is_empty() {
            self.roles.remove(role);
        }
        self.forget_claimed(client, role);
        self.grant(role)
    }

    /// Releases all claims of a client.
    pub(super) fn remove(&mut self, client: Client) -> Vec<Grant> {
        let claimed = self.claimed.remove(&client).unwrap_or_default();
        let grants = claimed.iter().map(|role| self.release(client, role));
        grants.flatten().collect()
    }

    /// Grants an unowned role to the client that has waited longest.
    ///
    /// A new generation grants nothing until its leader has waited out the earlier leases and committed [`Command::Open`](super::Command::Open), which grants the waiting claims.
    fn grant(&mut self, role: &RoleName) -> Option<Grant> {
        let claims = self.roles.get_mut(role).filter(|_| self.is_open)?;
        if claims.owner.is_some() {
            return None;
        }
        let (client, claim) = claims.waiting.pop_front()?;
        self.fence = self.fence.saturating_add(1);
        claims.owner = Some(Grant {
            role: role.clone(),
            client,
            claim,
            fence: self.fence,
        });
        claims.owner.clone()
    }
}
