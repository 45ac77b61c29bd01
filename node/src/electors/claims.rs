//! The agent's record of the unique roles that the program wants or owns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::InboxId;
use rolecast_quorum::{
    AppendOutcome, BatchId, Claimant, ClientEvent, FormerOwner, Grant, LeaseLength, OutgoingQuery,
};
use tokio::sync::oneshot;

use super::feeds::{AtLimit, register_role};
use super::unique::{ClaimLimit, Lease, LeaseEnd, LeaseEvents, LostReason, OwnerState, Ownership};
use crate::error::{LEASE_REFUSED, RegisterError};
use crate::node::layer::{Access, Core};
use crate::runtime::future_set::FutureSet;
use crate::{Filter, Inbox};

/// The longest wait of a new owner for its first position in the total order: the queried elector may have died with the previous owner.
const FIRST_POSITION_WITHIN: Duration = Duration::from_millis(300);

/// One role that the program wants to own.
pub(crate) struct Claim {
    pub(super) events: Arc<LeaseEvents>,
    lease: LeaseLength,
    kind: ClaimKind,
    owned: Option<HeldLease>,
    /// The electors allow one claim for each node and role, so this node's other claim waits here while this one adopts the role.
    behind: Option<Box<Claim>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimKind {
    /// Its owner holds the role, and waits for it again after a loss.
    Role {
        /// The role is not released when the node shuts down.
        outlasts_node: bool,
    },
    /// Its owner holds no role, and the claim ends with its first lease.
    Lock {
        /// The lock is not released when the node shuts down.
        outlasts_node: bool,
        adopts: Option<FormerOwner>,
    },
}

impl Claim {
    pub(super) fn new(events: Arc<LeaseEvents>, lease: LeaseLength, kind: ClaimKind) -> Self {
        Claim {
            events,
            lease,
            kind,
            owned: None,
            behind: None,
        }
    }

    fn adopts(&self) -> Option<FormerOwner> {
        match self.kind {
            ClaimKind::Lock { adopts, .. } => adopts,
            ClaimKind::Role { .. } => None,
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.events.close();
        if let Some(owned) = &self.owned {
            owned.lease.end(LostReason::Closed);
        }
    }
}

/// A role that was granted, and its inbox.
pub(super) struct Registered {
    role: RoleName,
    lease: Arc<Lease>,
    inbox: Result<Inbox, RegisterError>,
}

/// The agent's record of a role that this node owns.
struct HeldLease {
    lease: Arc<Lease>,
    fence: u64,
    inbox: Option<InboxId>,
    /// Keeps the inbox until the program takes it.
    _owned: Option<Arc<OwnerState>>,
}

/// The client of the electors for all claims with one length of lease.
struct Client {
    claimant: Claimant,
    lease_end: LeaseEnd,
    /// Callers that wait to hear whether the electors grant this lease.
    lease_waiters: Vec<oneshot::Sender<bool>>,
    is_refused: bool,
}

/// All roles that the program wants to own, by the names under which the electors know them.
pub(super) struct Claims {
    core: Core,
    claims: BTreeMap<RoleName, Claim>,
    clients: BTreeMap<LeaseLength, Client>,
    registering: FutureSet<Registered>,
}

impl Claims {
    pub(super) fn new(core: &Core) -> Self {
        Claims {
            core: core.clone(),
            claims: BTreeMap::new(),
            clients: BTreeMap::new(),
            registering: FutureSet::new(),
        }
    }

    fn client(&mut self, now: Time, lease: LeaseLength) -> &mut Client {
        self.clients.entry(lease).or_insert_with(|| {
            let mut claimant = Claimant::new(self.core.id(), lease, self.core.electors().timing);
            claimant.set_seats(now, &self.core.electors().seats());
            Client {
                claimant,
                lease_end: LeaseEnd::default(),
                lease_waiters: Vec::new(),
                is_refused: false,
            }
        })
    }

    /// The claimant for one length of lease. The one for the default lease also submits the ordered messages.
    pub(super) fn claimant(&mut self, now: Time, lease: LeaseLength) -> &mut Claimant {
        &mut self.client(now, lease).claimant
    }

    fn claimants(&mut self) -> impl Iterator<Item = &mut Claimant> {
        self.clients.values_mut().map(|client| &mut client.claimant)
    }

    pub(super) fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.claimants()
            .for_each(|claimant| claimant.set_seats(now, seats));
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        // Every claimant tells a new group of the highest fence that this node has seen.
        let max_fence = self.claimants().map(|claimant| claimant.max_fence()).max();
        for claimant in self.claimants() {
            claimant.observe_fence(max_fence.unwrap_or(0));
            claimant.handle_timeout(now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let clients = self.clients.values();
        clients
            .filter_map(|client| client.claimant.poll_timeout())
            .min()
    }

    pub(super) fn poll_query(&mut self) -> Option<(LeaseLength, OutgoingQuery)> {
        let mut clients = self.clients.iter_mut();
        clients.find_map(|(lease, client)| Some((*lease, client.claimant.poll_query()?)))
    }

    /// Whether the electors have executed all actions.
    pub(super) fn are_done(&self) -> bool {
        let mut clients = self.clients.values();
        clients.all(|client| client.claimant.is_done() || client.is_refused)
    }

    /// Claims a role; returns false if it is claimed already.
    pub(super) fn claim(
        &mut self,
        now: Time,
        role: RoleName,
        mut claim: Claim,
        long_lease_verdict: oneshot::Sender<bool>,
    ) -> bool {
        match self.claims.get_mut(&role) {
            None => {}
            Some(first) if first.behind.is_some() => return false,
            Some(first) if first.adopts().is_some() && claim.adopts().is_none() => {
                if let Some(HeldLease { fence, .. }) = first.owned {
                    let by = self.core.id();
                    claim.events.push(Ownership::Taken { by, fence });
                }
                first.behind = Some(Box::new(claim));
                return true;
            }
            Some(first) if claim.adopts().is_some() && first.owned.is_none() => {
                let lease = first.lease;
                claim.behind = self.claims.remove(&role).map(Box::new);
                self.claimant(now, lease).release(now, &role);
            }
            Some(_) => return false,
        }
        let client = self.client(now, claim.lease);
        if client.claimant.has_no_quorum() {
            claim.events.push(Ownership::NoQuorum);
        }
        match claim.adopts() {
            Some(from) => client.claimant.adopt(now, role.clone(), from),
            None => client.claimant.claim(now, role.clone()),
        }
        if claim.lease.is_long() && !client.claimant.is_registered() {
            client
                .lease_waiters
                .retain(|lease_waiters| !lease_waiters.is_closed());
            client.lease_waiters.push(long_lease_verdict);
        }
        self.claims.insert(role, claim);
        true
    }

    pub(super) fn owns(&self, role: &RoleName) -> bool {
        (self.claims.get(role)).is_some_and(|claim| claim.owned.is_some())
    }

    pub(super) fn roles(&self) -> Vec<RoleName> {
        self.claims.keys().cloned().collect()
    }

    /// Whether a granted role is being registered.
    pub(super) fn is_registering(&self) -> bool {
        !self.registering.is_empty()
    }

    /// Withdraws the claim to which `events` belongs. A handle that was refused, or is dropped late, must not release another's claim.
    pub(super) fn withdraw(&mut self, now: Time, role: &RoleName, events: &Arc<LeaseEvents>) {
        let Some(claim) = self.claims.get_mut(role) else {
            return;
        };
        (claim.behind).take_if(|behind| Arc::ptr_eq(&behind.events, events));
        if Arc::ptr_eq(&claim.events, events) {
            self.release(now, role);
        }
    }

    /// Withdraws the claim of a role.
    fn release(&mut self, now: Time, role: &RoleName) {
        if let Some(mut claim) = self.claims.remove(role) {
            // The ownership ends here before the electors can grant the role to another node.
            self.end(claim.owned.take(), LostReason::Released);
            self.claimant(now, claim.lease).release(now, role);
            if let Some(behind) = claim.behind.take() {
                self.claim(now, role.clone(), *behind, oneshot::channel().0);
            }
        }
    }

    /// Ends all claims with this lease length, because the electors have no room for their claimant.
    pub(super) fn refuse_unregistered(&mut self, now: Time, lease: LeaseLength) {
        if self.claimant(now, lease).is_registered() {
            return;
        }
        let claims = self.claims.iter().filter(|(_, claim)| claim.lease == lease);
        for role in Vec::from_iter(claims.map(|(role, _)| role.clone())) {
            self.claims[&role]
                .events
                .note_refusal(ClaimLimit::Claimants);
            self.release(now, &role);
        }
        // This wakes the callers, which then find the refusal.
        self.client(now, lease).lease_waiters.clear();
    }

    /// The claimed roles for which a stopping node takes no calls.
    pub(super) fn roles_that_refuse_calls(&self) -> Vec<RoleName> {
        let refusing = self.claims.iter().filter(|(role, claim)| {
            matches!(claim.kind, ClaimKind::Role { .. }) && !role.is_served_while_stopping()
        });
        refusing.map(|(role, _)| role.clone()).collect()
    }

    /// Ends a claim, because the node shuts down.
    pub(super) fn close(&mut self, now: Time, role: &RoleName) {
        if let Some(mut claim) = self.claims.remove(role) {
            let owned = claim.owned.take();
            let (ClaimKind::Role { outlasts_node } | ClaimKind::Lock { outlasts_node, .. }) =
                claim.kind;
            // Work outside this process may still rely on the lease, so the role is not released.
            let runs_out = outlasts_node && owned.is_some();
            self.end(owned, LostReason::Closed);
            if !runs_out {
                self.claimant(now, claim.lease).release(now, role);
            }
        }
    }

    /// The program has dropped the inbox of an owned role: the claim moves behind the other claimants.
    pub(super) fn requeue(&mut self, now: Time, lease: &Arc<Lease>) {
        let requeued = self.claims.iter_mut().find_map(|(role, claim)| {
            let is_this = |owned: &mut HeldLease| Arc::ptr_eq(&owned.lease, lease);
            let owned = claim.owned.take_if(is_this);
            owned.map(|_| (role.clone(), claim.lease))
        });
        lease.end(LostReason::Released);
        if let Some((role, length)) = requeued {
            let claimant = self.claimant(now, length);
            claimant.release(now, &role);
            claimant.claim(now, role);
        }
    }

    /// Handles the claimants' events up to the next outcome of ordered messages, which it returns.
    pub(super) fn process_events(&mut self) -> Option<(BatchId, AppendOutcome)> {
        loop {
            let mut clients = self.clients.iter_mut();
            let next = clients.find_map(|(lease, client)| {
                let event = client.claimant.poll_event();
                // End lost roles first, or the extended lease would revive them.
                if !matches!(event, Some(ClientEvent::Lost(_))) {
                    let end = client.claimant.lease_until().as_micros();
                    client.lease_end.store(end, Ordering::Release);
                }
                Some((*lease, event?))
            });
            match next? {
                (_, ClientEvent::Appended(batch_id, outcome)) => return Some((batch_id, outcome)),
                (lease, event) => self.on_event(lease, event),
            }
        }
    }

    fn on_event(&mut self, lease: LeaseLength, event: ClientEvent) {
        match event {
            ClientEvent::Owner(grant) => self.on_granted(lease, grant),
            ClientEvent::Lost(grant) => {
                let claim = self.claims.get_mut(&grant.role);
                let is_lock = claim
                    .as_ref()
                    .is_some_and(|own| matches!(own.kind, ClaimKind::Lock { .. }));
                let owned =
                    claim.and_then(|claim| claim.owned.take_if(|owned| owned.fence == grant.fence));
                let is_lost = owned.is_some();
                if is_lost {
                    tracing::warn!(role = %grant.role, fence = grant.fence, "this node has lost a role: its lease was not renewed");
                }
                self.end(owned, LostReason::Lease);
                // A lost lock does not come back, so its claim must not win it again.
                if is_lost && is_lock {
                    self.release(self.core.clock().now_with_sleep(), &grant.role);
                }
            }
            ClientEvent::Taken(grant) => {
                if let Some(claim) = self.claims.get(&grant.role) {
                    claim.events.push(Ownership::Taken {
                        by: grant.client.node,
                        fence: grant.fence,
                    });
                }
            }
            ClientEvent::NoQuorum => {
                for claim in self.claims.values() {
                    if claim.owned.is_none() && claim.lease == lease {
                        claim.events.push(Ownership::NoQuorum);
                    }
                }
            }
            ClientEvent::Refused(role) => {
                tracing::error!(%role, "the electors refuse this claim, because the mesh has 65,536 already; each lock and each worker of a queue counts");
                if let Some(claim) = self.claims.remove(&role) {
                    claim.events.note_refusal(ClaimLimit::Claims);
                }
            }
            ClientEvent::LongLease(is_lease_accepted) => {
                self.on_long_lease(lease, is_lease_accepted);
            }
            // Ordered messages are handled in `orders.rs`.
            ClientEvent::Appended(..) => {}
        }
    }

    fn on_long_lease(&mut self, lease: LeaseLength, is_lease_accepted: bool) {
        let Some(client) = self.clients.get_mut(&lease) else {
            return;
        };
        let lease_waiters = client.lease_waiters.drain(..);
        let told = lease_waiters
            .filter_map(|waiter| waiter.send(is_lease_accepted).ok())
            .count();
        if !is_lease_accepted && !client.is_refused && told == 0 {
            tracing::error!("{LEASE_REFUSED}");
        }
        client.is_refused = !is_lease_accepted;
    }

    /// Hands a lock to the program, or starts to register a granted role as `Node::register` would. Its inbox arrives in [`on_registered`](Self::on_registered).
    fn on_granted(&mut self, length: LeaseLength, grant: Grant) {
        let claim = self.claims.get_mut(&grant.role);
        let claim = claim.filter(|claim| claim.lease == length);
        let Some((claim, client)) = claim.zip(self.clients.get(&length)) else {
            return;
        };
        let lease = Arc::new(Lease::new(
            &self.core,
            &grant,
            Arc::clone(&client.lease_end),
        ));
        claim.owned = Some(HeldLease {
            lease: Arc::clone(&lease),
            fence: grant.fence,
            inbox: None,
            _owned: None,
        });
        if matches!(claim.kind, ClaimKind::Lock { .. }) {
            let owner = OwnerState::new(&self.core, grant.role, None, grant.fence, lease);
            return claim.events.push(Ownership::Owner(Arc::new(owner).into()));
        }
        let core = self.core.clone();
        self.registering.push(async move {
            let inbox = register_role(
                &core,
                grant.role.base(),
                0,
                Filter::new(),
                Access::Exclusive,
                FIRST_POSITION_WITHIN,
                AtLimit::Wait,
            )
            .await;
            Registered {
                role: grant.role,
                lease,
                inbox,
            }
        });
    }

    /// The next granted roles whose registration has ended.
    pub(super) async fn registered(&mut self) -> Vec<Registered> {
        self.registering.next().await
    }

    /// Hands the inbox of a granted role to the program. If there is no inbox, the role goes to the next claimant.
    pub(super) fn on_registered(&mut self, now: Time, registered: Registered) {
        let Registered { role, lease, inbox } = registered;
        let claim = self.claims.get_mut(&role);
        let owned = claim.and_then(|claim| Some((claim.owned.as_mut()?, &claim.events)));
        // If the role was lost meanwhile, the inbox is dropped here.
        let Some((owned, events)) = owned.filter(|(owned, _)| Arc::ptr_eq(&owned.lease, &lease))
        else {
            return;
        };
        let inbox = match inbox {
            Ok(inbox) => inbox.leased(Arc::<Lease>::clone(&lease)),
            Err(error) => {
                tracing::error!(%role, %error, "this node cannot register a role that it owns, and releases it");
                return self.release(now, &role);
            }
        };
        tracing::info!(%role, fence = owned.fence, "this node owns a role");
        owned.inbox = Some(inbox.id());
        let ownership = OwnerState::new(&self.core, role.base(), Some(inbox), owned.fence, lease);
        let ownership = Arc::new(ownership);
        owned._owned = Some(Arc::clone(&ownership));
        events.push(Ownership::Owner(ownership.into()));
    }

    /// Closes the inbox of a role that this node has lost.
    fn end(&self, owned: Option<HeldLease>, reason: LostReason) {
        let Some(owned) = owned else {
            return;
        };
        owned.lease.end(reason);
        if let Some(inbox) = owned.inbox {
            self.core.unregister(inbox);
        }
    }
}
