//! The roles that this node's program wants to own, and the leases of those that it owns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::InboxId;
use rolecast_quorum::{Change, Claimant, Grant};

use super::unique::{LostReason, Owned, Ownership, Ownerships};
use crate::driver::command::Command;
use crate::driver::shared::Shared;
use crate::error::RegisterError;
use crate::inbox::Inbox;
use crate::inbox::register::take_up;
use crate::runtime::clock::Clock;
use crate::runtime::together::Together;
use crate::runtime::watch;

/// The longest wait of a new owner for its first position in the total order: the queried elector may have died with the previous owner.
const BEGUN_WITHIN: Duration = Duration::from_millis(300);

/// A role that was granted, and its inbox.
pub(super) type Registered = (RoleName, Arc<Lease>, Result<Inbox, RegisterError>);

/// One role that the program wants to own.
struct Claim {
    events: Arc<Ownerships>,
    owned: Option<Ownage>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.events.close();
        if let Some(owned) = &self.owned {
            owned.lease.end(LostReason::Closed);
        }
    }
}

/// The state of a role that this node owns.
struct Ownage {
    lease: Arc<Lease>,
    fence: u64,
    inbox: Option<InboxId>,
    /// Keeps the inbox until the program takes it.
    _owned: Option<Arc<Owned>>,
}

/// All roles that the program wants to own, by the names under which the electors know them.
pub(crate) struct Claims {
    shared: Arc<Shared>,
    claims: BTreeMap<RoleName, Claim>,
    registering: Together<Registered>,
    lease_end: LeaseEnd,
}

impl Claims {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Claims {
            shared: Arc::clone(shared),
            claims: BTreeMap::new(),
            registering: Together::new(),
            lease_end: Arc::new(AtomicU64::new(0)),
        }
    }

    /// Claims a role; returns false if it is claimed already.
    pub(super) fn claim(
        &mut self,
        (now, claimant): (Time, &mut Claimant),
        role: RoleName,
        events: Arc<Ownerships>,
    ) -> bool {
        if self.claims.contains_key(&role) {
            return false;
        }
        if claimant.has_no_quorum() {
            events.push(Ownership::NoQuorum);
        }
        let owned = None;
        self.claims.insert(role.clone(), Claim { events, owned });
        claimant.claim(now, role);
        true
    }

    /// Whether the claim of a role reports to these events.
    pub(super) fn tells(&self, role: &RoleName, events: &Arc<Ownerships>) -> bool {
        let claim = self.claims.get(role);
        claim.is_some_and(|claim| Arc::ptr_eq(&claim.events, events))
    }

    /// Withdraws the claim of a role.
    pub(super) fn release(
        &mut self,
        (now, claimant): (Time, &mut Claimant),
        role: &RoleName,
        reason: LostReason,
    ) {
        if let Some(mut claim) = self.claims.remove(role) {
            self.end(claim.owned.take(), reason);
            claimant.release(now, role);
        }
    }

    /// Gives everything up.
    pub(super) fn release_all(&mut self, now: Time, claimant: &mut Claimant) {
        let roles: Vec<RoleName> = self.claims.keys().cloned().collect();
        for role in roles {
            self.release((now, claimant), &role, LostReason::Closed);
        }
    }

    /// The program has dropped the inbox of an owned role: the claim moves behind the other claimants.
    pub(super) fn requeue(&mut self, (now, claimant): (Time, &mut Claimant), lease: &Arc<Lease>) {
        let claims = self.claims.iter_mut();
        let owned = |claim: &mut Claim| {
            let owned = claim
                .owned
                .take_if(|owned| Arc::ptr_eq(&owned.lease, lease));
            owned.is_some()
        };
        let role = claims
            .filter_map(|(role, claim)| owned(claim).then(|| role.clone()))
            .next();
        lease.end(LostReason::Released);
        if let Some(role) = role {
            claimant.release(now, &role);
            claimant.claim(now, role);
        }
    }

    /// Sets the end of the lease for all roles that this node owns.
    pub(super) fn set_lease_end(&self, end: Time) {
        self.lease_end.store(end.as_micros(), Ordering::Release);
    }

    pub(super) fn on_change(&mut self, change: Change) {
        match change {
            Change::Owner(grant) => self.own(grant),
            Change::Lost(grant) => {
                let claim = self.claims.get_mut(&grant.role);
                let owned = claim.and_then(|claim| claim.owned.take());
                if owned.is_some() {
                    tracing::warn!(role = %grant.role, fence = grant.fence, "this node owns a role no longer: it had no word from the electors in time");
                }
                self.end(owned, LostReason::Lease);
            }
            Change::Taken(grant) => {
                if let Some(claim) = self.claims.get(&grant.role) {
                    claim.events.push(Ownership::Taken {
                        by: grant.client.node,
                        fence: grant.fence,
                    });
                }
            }
            Change::NoQuorum => {
                for claim in self.claims.values() {
                    if claim.owned.is_none() {
                        claim.events.push(Ownership::NoQuorum);
                    }
                }
            }
            Change::Refused(role) => {
                tracing::error!(%role, "the electors have no room for this claim");
                self.claims.remove(&role);
            }
            // Ordered messages are handled in `orders.rs`.
            Change::Appended(..) => {}
        }
    }

    /// Takes up a role that the electors have granted.
    fn own(&mut self, grant: Grant) {
        let Some(claim) = self.claims.get_mut(&grant.role) else {
            return;
        };
        let clock = self.shared.clock.clone();
        let lease = Arc::new(Lease::new(clock, Arc::clone(&self.lease_end)));
        claim.owned = Some(Ownage {
            lease: Arc::clone(&lease),
            fence: grant.fence,
            inbox: None,
            _owned: None,
        });
        let shared = Arc::clone(&self.shared);
        self.registering.push(async move {
            let inbox = take_up(&shared, grant.role.base(), 0, BEGUN_WITHIN).await;
            (grant.role, lease, inbox)
        });
    }

    /// The next roles that were taken up.
    pub(super) async fn registered(&mut self) -> Vec<Registered> {
        self.registering.next().await
    }

    /// Hands the inbox of a granted role to the program. If there is no inbox, the role goes to the next claimant.
    pub(super) fn on_registered(
        &mut self,
        electors: (Time, &mut Claimant),
        (role, lease, inbox): Registered,
    ) {
        let claim = self.claims.get_mut(&role);
        let owned = claim.and_then(|claim| Some((claim.owned.as_mut()?, &claim.events)));
        // If the role was lost meanwhile, the inbox is dropped here.
        let Some((owned, events)) = owned.filter(|(owned, _)| Arc::ptr_eq(&owned.lease, &lease))
        else {
            return;
        };
        let inbox = match inbox {
            Ok(inbox) => inbox.leased(Arc::clone(&lease)),
            Err(error) => {
                tracing::error!(%role, %error, "this node cannot take up a role that it owns, and gives it up");
                return self.release(electors, &role, LostReason::Released);
            }
        };
        tracing::info!(%role, fence = owned.fence, "this node owns a role");
        owned.inbox = Some(inbox.id());
        let ownership = Arc::new(Owned::new(inbox, owned.fence, lease));
        owned._owned = Some(Arc::clone(&ownership));
        events.push(Ownership::Owner(ownership.into()));
    }

    /// Closes the inbox of a role that this node has lost.
    fn end(&self, owned: Option<Ownage>, reason: LostReason) {
        let Some(owned) = owned else {
            return;
        };
        owned.lease.end(reason);
        if let Some(inbox) = owned.inbox {
            // A closed node holds nothing.
            let _ = self
                .shared
                .submit(Command::Unregister { inbox, done: None });
        }
    }
}

/// The end of the lease for all roles that this node owns, in microseconds of its clock.
pub(super) type LeaseEnd = Arc<AtomicU64>;

/// One period of ownership of one role.
///
/// It ends when the program is told, or earlier when the lease expires: a process that was paused checks the clock before it acts.
#[derive(Debug)]
pub(crate) struct Lease {
    clock: Clock,
    end: LeaseEnd,
    lost: watch::Sender<Option<LostReason>>,
}

impl Lease {
    pub(super) fn new(clock: Clock, end: LeaseEnd) -> Self {
        Lease {
            clock,
            end,
            lost: watch::Sender::new(None),
        }
    }

    /// Whether the ownership has ended.
    pub(crate) fn is_over(&self) -> bool {
        let end = Time::from_micros(self.end.load(Ordering::Acquire));
        self.lost.borrow().is_some() || self.clock.now_with_sleep() >= end
    }

    /// Ends the ownership, unless it has ended.
    pub(crate) fn end(&self, reason: LostReason) {
        self.lost.send_if_modified(|lost| {
            let ends = lost.is_none();
            lost.get_or_insert(reason);
            ends
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<LostReason>> {
        self.lost.subscribe()
    }
}
