//! The owner of each unique role, and the queue of its claimants.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::state::Client;

/// The most claims of all clients together, granted or waiting.
const CLAIMS_MAX: usize = 65_536;

/// A client owns a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub struct Grant {
    /// Which role.
    pub role: RoleName,
    /// Its owner.
    pub client: Client,
    /// The number with which the client claimed it.
    pub claim: u64,
    /// Larger than the fence of every grant before, of whatever role.
    pub fence: u64,
}

/// The claims to unique roles, in the order in which they were made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Owners {
    /// The last fence that was given.
    fence: u64,
    /// Whether roles are granted: not before all leases of earlier foundings have run out.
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
    pub(crate) fn new(fence: u64) -> Self {
        Owners {
            fence: match planted!(FenceStartsOver) {
                true => 0,
                false => fence,
            },
            is_open: false,
            claims: 0,
            roles: BTreeMap::new(),
            claimed: BTreeMap::new(),
        }
    }

    /// Fences go on after this number if they are not above it already.
    pub(crate) fn go_above(&mut self, fence: u64) {
        if !planted!(FenceStartsOver) {
            self.fence = self.fence.max(fence);
        }
    }

    /// The last fence that was given.
    pub(crate) fn last_fence(&self) -> u64 {
        self.fence
    }

    /// The number of claims, granted or waiting.
    pub(crate) fn claims(&self) -> usize {
        self.claims
    }

    pub(crate) fn is_claimed(&self, role: &RoleName) -> bool {
        self.roles.contains_key(role)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Who owns a role.
    pub(crate) fn owner(&self, role: &RoleName) -> Option<&Grant> {
        self.roles.get(role)?.owner.as_ref()
    }

    /// The owners of the roles after this one, each with the number of claims that wait.
    pub(crate) fn after(&self, role: Option<&RoleName>) -> impl Iterator<Item = (&Grant, usize)> {
        let from = role.map_or(Bound::Unbounded, Bound::Excluded);
        let roles = self.roles.range::<RoleName, _>((from, Bound::Unbounded));
        roles.filter_map(|(_, claims)| Some((claims.owner.as_ref()?, claims.waiting.len())))
    }

    /// What a client owns.
    pub(crate) fn owned_by(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let owners = self.owners_of_claimed(client);
        owners.filter(move |owner| owner.client == client)
    }

    /// Who owns the roles for which a client waits.
    pub(crate) fn ahead_of(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let owners = self.owners_of_claimed(client);
        owners.filter(move |owner| owner.client != client)
    }

    fn owners_of_claimed(&self, client: Client) -> impl Iterator<Item = &Grant> {
        let claimed = self.claimed.get(&client).into_iter().flatten();
        claimed.filter_map(|role| self.owner(role))
    }

    /// Begins to grant roles.
    pub(crate) fn open(&mut self) -> Vec<Grant> {
        self.is_open = true;
        let roles: Vec<RoleName> = self.roles.keys().cloned().collect();
        roles.iter().filter_map(|role| self.grant(role)).collect()
    }

    /// A client wants to own a role; returns false if there are too many claims.
    pub(crate) fn claim(
        &mut self,
        (client, number): (Client, u64),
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

    /// A client gives a role up, or wants it no more.
    pub(crate) fn release(&mut self, client: Client, role: &RoleName) -> Option<Grant> {
        let claims = self
            .roles
            .get_mut(role)
            .filter(|claims| claims.has(client))?;
        self.claims -= 1;
        if let Entry::Occupied(mut claimed) = self.claimed.entry(client) {
            claimed.get_mut().remove(role);
            if claimed.get().is_empty() {
                claimed.remove();
            }
        }
        match claims.is_owned_by(client) {
            true => claims.owner = None,
            false => claims.waiting.retain(|(waiting, _)| *waiting != client),
        }
        if claims.owner.is_none() && claims.waiting.is_empty() {
            self.roles.remove(role);
            return None;
        }
        self.grant(role)
    }

    /// A client is gone with all its claims.
    pub(crate) fn remove(&mut self, client: Client) -> Vec<Grant> {
        let claimed = self.claimed.remove(&client).unwrap_or_default();
        let grants = claimed.iter().map(|role| self.release(client, role));
        grants.flatten().collect()
    }

    /// Grants an unowned role to the client that has waited longest.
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
