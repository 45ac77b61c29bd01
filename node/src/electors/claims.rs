//! The roles that this node's program wants to own, and the leases of those that it owns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::InboxId;
use rolecast_quorum::{Ask, Change, Claimant, Grant, Lease as LeaseLength, Outcome, Ticket};
use tokio::sync::{mpsc, oneshot};

use super::AgentCommand;
use super::feeds::take_up;
use super::unique::{LostReason, Owned, Ownership, Ownerships};
use crate::Inbox;
use crate::error::{LEASE_REFUSED, RegisterError};
use crate::node::layer::{Core, InboxLease};
use crate::runtime::clock::Clock;
use crate::runtime::future_set::FutureSet;
use crate::runtime::watch;

/// The longest wait of a new owner for its first position in the total order: the queried elector may have died with the previous owner.
const BEGUN_WITHIN: Duration = Duration::from_millis(300);

/// A role that was granted, and its inbox.
pub(super) type Registered = (RoleName, Arc<Lease>, Result<Inbox, RegisterError>);

/// One role that the program wants to own.
pub(crate) struct Claim {
    events: Arc<Ownerships>,
    lease: LeaseLength,
    /// The role is not released when the node shuts down.
    outlasts_node: bool,
    owned: Option<Ownage>,
}

impl Claim {
    pub(super) fn new(events: Arc<Ownerships>, lease: LeaseLength, outlasts_node: bool) -> Self {
        Claim {
            events,
            lease,
            outlasts_node,
            owned: None,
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

/// The state of a role that this node owns.
struct Ownage {
    lease: Arc<Lease>,
    fence: u64,
    inbox: Option<InboxId>,
    /// Keeps the inbox until the program takes it.
    _owned: Option<Arc<Owned>>,
}

/// The client of the electors for all claims with one length of lease.
struct Client {
    claimant: Claimant,
    lease_end: LeaseEnd,
    /// Callers that wait to hear whether the electors grant this lease.
    asking: Vec<oneshot::Sender<bool>>,
    is_refused: bool,
}

/// All roles that the program wants to own, by the names under which the electors know them.
pub(crate) struct Claims {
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
            let mut claimant = Claimant::new(self.core.id(), lease, self.core.electors().pace);
            claimant.set_seats(now, &self.core.electors().seats());
            Client {
                claimant,
                lease_end: LeaseEnd::default(),
                asking: Vec::new(),
                is_refused: false,
            }
        })
    }

    /// The claimant for one length of lease. That for the default also submits the ordered messages.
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
        let heard = self.claimants().map(|claimant| claimant.heard()).max();
        for claimant in self.claimants() {
            claimant.hear(heard.unwrap_or(0));
            claimant.handle_timeout(now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let clients = self.clients.values();
        clients
            .filter_map(|client| client.claimant.poll_timeout())
            .min()
    }

    pub(super) fn poll_ask(&mut self) -> Option<(LeaseLength, Ask)> {
        let mut clients = self.clients.iter_mut();
        clients.find_map(|(lease, client)| Some((*lease, client.claimant.poll_ask()?)))
    }

    /// Whether the electors have done all that was asked of them.
    pub(super) fn are_done(&self) -> bool {
        let mut clients = self.clients.values();
        clients.all(|client| client.claimant.is_done() || client.is_refused)
    }

    /// Claims a role; returns false if it is claimed already.
    pub(super) fn claim(
        &mut self,
        now: Time,
        role: RoleName,
        claim: Claim,
        granted: oneshot::Sender<bool>,
    ) -> bool {
        if self.claims.contains_key(&role) {
            return false;
        }
        let client = self.client(now, claim.lease);
        if client.claimant.has_no_quorum() {
            claim.events.push(Ownership::NoQuorum);
        }
        client.claimant.claim(now, role.clone());
        if claim.lease.is_long() && !client.claimant.has_begun() {
            client.asking.retain(|asking| !asking.is_closed());
            client.asking.push(granted);
        }
        self.claims.insert(role, claim);
        true
    }

    /// Whether the claim of a role reports to these events.
    pub(super) fn tells(&self, role: &RoleName, events: &Arc<Ownerships>) -> bool {
        let claim = self.claims.get(role);
        claim.is_some_and(|claim| Arc::ptr_eq(&claim.events, events))
    }

    /// Withdraws the claim of a role.
    pub(super) fn release(&mut self, now: Time, role: &RoleName) {
        if let Some(mut claim) = self.claims.remove(role) {
            self.end(claim.owned.take(), LostReason::Released);
            self.claimant(now, claim.lease).release(now, role);
        }
    }

    /// Gives everything up, because the node shuts down.
    pub(super) fn release_all(&mut self, now: Time) {
        for (role, mut claim) in std::mem::take(&mut self.claims) {
            let owned = claim.owned.take();
            let runs_out = claim.outlasts_node && owned.is_some();
            self.end(owned, LostReason::Closed);
            if !runs_out {
                self.claimant(now, claim.lease).release(now, &role);
            }
        }
    }

    /// The program has dropped the inbox of an owned role: the claim moves behind the other claimants.
    pub(super) fn requeue(&mut self, now: Time, lease: &Arc<Lease>) {
        let requeued = self.claims.iter_mut().find_map(|(role, claim)| {
            let is_this = |owned: &mut Ownage| Arc::ptr_eq(&owned.lease, lease);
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

    /// Passes on what the claimants report, up to the next outcome of ordered messages, which it returns.
    pub(super) fn follow_changes(&mut self) -> Option<(Ticket, Outcome)> {
        loop {
            let mut clients = self.clients.iter_mut();
            let next = clients.find_map(|(lease, client)| {
                let change = client.claimant.poll_change();
                // What was lost is ended first, or the next lease would revive it.
                if !matches!(change, Some(Change::Lost(_))) {
                    let end = client.claimant.lease_until().as_micros();
                    client.lease_end.store(end, Ordering::Release);
                }
                Some((*lease, change?))
            });
            match next? {
                (_, Change::Appended(ticket, outcome)) => return Some((ticket, outcome)),
                (lease, change) => self.on_change(lease, change),
            }
        }
    }

    fn on_change(&mut self, lease: LeaseLength, change: Change) {
        match change {
            Change::Owner(grant) => self.own(lease, grant),
            Change::Lost(grant) => {
                let claim = self.claims.get_mut(&grant.role);
                let owned =
                    claim.and_then(|claim| claim.owned.take_if(|owned| owned.fence == grant.fence));
                if owned.is_some() {
                    tracing::warn!(role = %grant.role, fence = grant.fence, "this node owns a role no longer: its lease was not renewed");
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
                    if claim.owned.is_none() && claim.lease == lease {
                        claim.events.push(Ownership::NoQuorum);
                    }
                }
            }
            Change::Refused(role) => {
                tracing::error!(%role, "the electors have no room for this claim");
                self.claims.remove(&role);
            }
            Change::LongLease(is_granted) => self.on_long_lease(lease, is_granted),
            // Ordered messages are handled in `orders.rs`.
            Change::Appended(..) => {}
        }
    }

    fn on_long_lease(&mut self, lease: LeaseLength, is_granted: bool) {
        let Some(client) = self.clients.get_mut(&lease) else {
            return;
        };
        let asking = client.asking.drain(..);
        let told = asking
            .filter_map(|asking| asking.send(is_granted).ok())
            .count();
        if !is_granted && !client.is_refused && told == 0 {
            tracing::error!("{LEASE_REFUSED}");
        }
        client.is_refused = !is_granted;
    }

    /// Takes up a role that the electors have granted.
    fn own(&mut self, length: LeaseLength, grant: Grant) {
        let claim = self.claims.get_mut(&grant.role);
        let claim = claim.filter(|claim| claim.lease == length);
        let Some((claim, client)) = claim.zip(self.clients.get(&length)) else {
            return;
        };
        let lease = Arc::new(Lease::new(&self.core, Arc::clone(&client.lease_end)));
        claim.owned = Some(Ownage {
            lease: Arc::clone(&lease),
            fence: grant.fence,
            inbox: None,
            _owned: None,
        });
        let core = self.core.clone();
        self.registering.push(async move {
            let inbox = take_up(&core, grant.role.base(), 0, BEGUN_WITHIN).await;
            (grant.role, lease, inbox)
        });
    }

    /// The next roles that were taken up.
    pub(super) async fn registered(&mut self) -> Vec<Registered> {
        self.registering.next().await
    }

    /// Hands the inbox of a granted role to the program. If there is no inbox, the role goes to the next claimant.
    pub(super) fn on_registered(&mut self, now: Time, (role, lease, inbox): Registered) {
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
                tracing::error!(%role, %error, "this node cannot take up a role that it owns, and gives it up");
                return self.release(now, &role);
            }
        };
        tracing::info!(%role, fence = owned.fence, "this node owns a role");
        owned.inbox = Some(inbox.id());
        let ownership = Arc::new(Owned::new(&self.core, inbox, owned.fence, lease));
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
            self.core.unregister(inbox);
        }
    }
}

/// The end of the lease for all roles of one client, in microseconds of its clock.
pub(super) type LeaseEnd = Arc<AtomicU64>;

/// One period of ownership of one role.
///
/// It ends when the program is told, or earlier when the lease expires: a process that was paused checks the clock before it acts.
#[derive(Debug)]
pub(crate) struct Lease {
    clock: Clock,
    end: LeaseEnd,
    lost: watch::Sender<Option<LostReason>>,
    agent: mpsc::UnboundedSender<AgentCommand>,
}

impl Lease {
    pub(super) fn new(core: &Core, end: LeaseEnd) -> Self {
        Lease {
            clock: core.clock().clone(),
            agent: core.electors().agent.clone(),
            end,
            lost: watch::Sender::new(None),
        }
    }

    /// How long the ownership lasts without another renewal.
    pub(crate) fn remaining(&self) -> Duration {
        let end = Time::from_micros(self.end.load(Ordering::Acquire));
        match self.lost.borrow().is_some() {
            true => Duration::ZERO,
            false => end.since(self.clock.now_with_sleep()),
        }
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

impl InboxLease for Lease {
    fn is_over(&self) -> bool {
        self.remaining().is_zero()
    }

    fn release(self: Arc<Self>) {
        // A closed node has given everything up.
        let _ = self.agent.send(AgentCommand::Requeue(Arc::clone(&self)));
    }
}
