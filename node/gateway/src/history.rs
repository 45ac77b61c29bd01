//! What a node remembers for its findings and metrics, because the mesh forgets it: members that are gone, earlier counts of jobs, refused clients, and refused dials.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rolecast::internal::Mutex;
use rolecast::{
    CredentialId, CredentialInfo, DialError, MemberInfo, MeshEvent, Node, NodeId, QueueInfo,
    RoleName,
};
use tokio::time::timeout;

use crate::describe::unix_ms;

/// A member that was removed on purpose looks like one that has failed, so both are forgotten after a day.
const REMEMBERED_MS: u64 = 86_400_000;
/// Beyond this, the oldest departure without a seat is forgotten.
const DEPARTURES_MAX: usize = 256;
/// The counts of jobs are kept for this long, and at most one sample in each interval.
const SAMPLED_MS: u64 = 75_000;
const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// A refusal of an HTTP client is reported for this long.
const REFUSAL_REMEMBERED_MS: u64 = 60_000;
/// A refused dial is reported for this long, unless the address is dialled again.
const DIAL_REMEMBERED_MS: u64 = 300_000;
/// The refusals of further addresses are not remembered.
const REFUSED_DIALS_MAX: usize = 16;
/// How often a node in a quiet mesh forgets what is too old.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// A node's memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct History(Arc<Mutex<Records>>);

/// Which kinds of seats the members that are gone have had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seats {
    pub(crate) elector: bool,
    pub(crate) keeper: bool,
}

/// How many attempts of a queue have ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempts {
    pub(crate) done: u64,
    pub(crate) failed: u64,
}

#[derive(Debug, Default)]
struct Records {
    present: BTreeMap<NodeId, Known>,
    /// The oldest first.
    departures: Vec<Departure>,
    /// The oldest first.
    samples: VecDeque<Sample>,
    /// When an HTTP client was last refused for lack of room.
    refused_at_ms: Option<u64>,
    /// The addresses whose last dial was refused, with the reason and the time.
    refused_dials: BTreeMap<SocketAddr, (DialError, u64)>,
}

/// What matters of a member once it is gone.
#[derive(Debug)]
struct Known {
    id: NodeId,
    addr: SocketAddr,
    /// Whether clients with a credential can connect to it.
    admits_guests: bool,
    credential: Option<CredentialInfo>,
    seats: Seats,
}

#[derive(Debug)]
struct Departure {
    member: Known,
    at_ms: u64,
    has_failed: bool,
}

#[derive(Debug)]
struct Sample {
    at_ms: u64,
    queues: BTreeMap<String, Attempts>,
}

impl History {
    /// Records who comes and goes, until the node is closed.
    pub(crate) async fn follow(&self, node: &Node) {
        let mut events = node.watch();
        self.catch_up(node).await;
        loop {
            match timeout(PRUNE_INTERVAL, events.next()).await {
                Ok(None) => return,
                Ok(Some(MeshEvent::Lagged(_))) => self.catch_up(node).await,
                Ok(Some(event)) => self.0.lock().on_event(&event, unix_ms()),
                Err(_) => self.0.lock().prune(unix_ms()),
            }
        }
    }

    /// The kinds of seats of the members that are gone.
    pub(crate) fn lost_seats(&self) -> Seats {
        self.0.lock().lost_seats()
    }

    /// The nodes that admit guests, were declared failed, and are not back.
    pub(crate) fn failed_nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        self.0.lock().failed_nodes()
    }

    /// The credentials that expired while a client used them, if no client has one of that name.
    pub(crate) async fn expired_credentials(&self, node: &Node) -> Vec<CredentialInfo> {
        let mut expired = self.0.lock().expired_credentials();
        if !expired.is_empty() {
            // A revocation says that the client is not wanted back.
            let revoked = node.revocations().await.unwrap_or_default();
            let revoked: Vec<CredentialId> = revoked.iter().map(|entry| entry.id).collect();
            expired.retain(|credential| !revoked.contains(&credential.id));
        }
        expired
    }

    /// Notes that an HTTP client has met the limit of connections or of waiting calls.
    pub(crate) fn note_refusal(&self) {
        self.0.lock().refused_at_ms = Some(unix_ms());
    }

    /// Whether that has happened lately.
    pub(crate) fn has_refused_clients(&self) -> bool {
        let refused_at_ms = self.0.lock().refused_at_ms;
        refused_at_ms.is_some_and(|at_ms| at_ms.abs_diff(unix_ms()) < REFUSAL_REMEMBERED_MS)
    }

    /// The addresses whose last dial was refused, with the reasons.
    pub(crate) fn refused_dials(&self) -> Vec<(SocketAddr, DialError)> {
        let records = self.0.lock();
        let refusals = records.refused_dials.iter();
        refusals
            .map(|(addr, (why, _))| (*addr, why.clone()))
            .collect()
    }

    /// Notes the queues' counts.
    pub(crate) fn sample(&self, queues: &[QueueInfo]) {
        let now_ms = unix_ms();
        let mut records = self.0.lock();
        records.prune(now_ms);
        let is_recent = |last: &Sample| last.at_ms.abs_diff(now_ms) < SAMPLE_INTERVAL_MS;
        if !records.samples.back().is_some_and(is_recent) {
            let counts = |queue: &QueueInfo| {
                let attempts = Attempts {
                    done: queue.done,
                    failed: queue.failed,
                };
                (queue.name.clone(), attempts)
            };
            let answered = queues.iter().filter(|queue| !queue.is_partial);
            let queues = answered.map(counts).collect();
            records.samples.push_back(Sample {
                at_ms: now_ms,
                queues,
            });
        }
    }

    /// The queues' counts in the oldest sample.
    pub(crate) fn earlier_attempts(&self) -> BTreeMap<String, Attempts> {
        let records = self.0.lock();
        let oldest = records.samples.front();
        oldest
            .map(|sample| sample.queues.clone())
            .unwrap_or_default()
    }

    /// Starts over from the list of members. It is unknown whether those that are missing from it have failed.
    async fn catch_up(&self, node: &Node) {
        let members = node.members().await;
        let mut records = self.0.lock();
        let mut missing = std::mem::take(&mut records.present);
        for member in &members {
            missing.remove(&member.id);
        }
        for member in missing.into_values() {
            records.on_departed(member, false, unix_ms());
        }
        for member in &members {
            records.on_present(Known::from(member));
        }
    }
}

impl Records {
    fn on_event(&mut self, event: &MeshEvent, now_ms: u64) {
        match event {
            MeshEvent::Joined(member)
            | MeshEvent::Restarted(member)
            | MeshEvent::Updated(member) => {
                self.on_present(Known::from(member));
            }
            MeshEvent::RoleTakenUp { node, role } => {
                if let Some(member) = self.present.get_mut(node) {
                    member.seats.add(role);
                }
            }
            MeshEvent::Left(node) | MeshEvent::Down(node) => {
                if let Some(member) = self.present.remove(node) {
                    self.on_departed(member, matches!(event, MeshEvent::Down(_)), now_ms);
                }
            }
            MeshEvent::DialFailed { addr, why } => self.on_dial_failed(*addr, why, now_ms),
            MeshEvent::LinkUp(node) => {
                if let Some(member) = self.present.get(node) {
                    self.refused_dials.remove(&member.addr);
                }
            }
            _ => {}
        }
        self.prune(now_ms);
    }

    fn on_dial_failed(&mut self, addr: SocketAddr, why: &DialError, now_ms: u64) {
        self.refused_dials.remove(&addr);
        let is_refusal = matches!(
            why,
            DialError::AnotherMesh
                | DialError::RefusedByPeer(_)
                | DialError::CertificateRefused(_)
                | DialError::Version(_)
                | DialError::DuplicateIdentity
                | DialError::MeshFull
        );
        if is_refusal && self.refused_dials.len() < REFUSED_DIALS_MAX {
            self.refused_dials.insert(addr, (why.clone(), now_ms));
        }
    }

    fn on_present(&mut self, mut member: Known) {
        self.refused_dials.remove(&member.addr);
        self.departures
            .retain(|gone| !member.replaces(&gone.member));
        // A node drops its seats before it leaves.
        if let Some(before) = self.present.get(&member.id) {
            member.seats.elector |= before.seats.elector;
            member.seats.keeper |= before.seats.keeper;
        }
        self.present.insert(member.id, member);
    }

    fn on_departed(&mut self, member: Known, has_failed: bool, at_ms: u64) {
        let departure = Departure {
            member,
            at_ms,
            has_failed,
        };
        let is_replaced = || {
            self.present
                .values()
                .any(|other| other.replaces(&departure.member))
        };
        if !departure.matters() || is_replaced() {
            return;
        }
        self.departures.push(departure);
        if self.departures.len() > DEPARTURES_MAX {
            let seatless = self.departures.iter().position(|gone| !gone.had_seat());
            self.departures.remove(seatless.unwrap_or(0));
        }
    }

    fn prune(&mut self, now_ms: u64) {
        self.departures
            .retain(|gone| gone.at_ms.abs_diff(now_ms) < REMEMBERED_MS);
        self.samples
            .retain(|sample| sample.at_ms.abs_diff(now_ms) < SAMPLED_MS);
        self.refused_dials
            .retain(|_, (_, at_ms)| at_ms.abs_diff(now_ms) < DIAL_REMEMBERED_MS);
    }

    fn lost_seats(&self) -> Seats {
        let seats = || self.departures.iter().map(|gone| gone.member.seats);
        Seats {
            elector: seats().any(|seats| seats.elector),
            keeper: seats().any(|seats| seats.keeper),
        }
    }

    fn failed_nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        let failed = self
            .departures
            .iter()
            .filter(|gone| gone.may_serve_guests());
        failed
            .map(|gone| (gone.member.id, gone.member.addr))
            .collect()
    }

    fn expired_credentials(&self) -> Vec<CredentialInfo> {
        let expired = self
            .departures
            .iter()
            .filter_map(Departure::expired_credential);
        let by_name = BTreeMap::from_iter(expired.map(|credential| (&credential.name, credential)));
        by_name.into_values().cloned().collect()
    }
}

impl Departure {
    fn matters(&self) -> bool {
        self.had_seat() || self.may_serve_guests() || self.expired_credential().is_some()
    }

    fn had_seat(&self) -> bool {
        self.member.seats != Seats::default()
    }

    /// A node that was declared failed may only be cut off.
    fn may_serve_guests(&self) -> bool {
        self.has_failed && self.member.admits_guests
    }

    fn expired_credential(&self) -> Option<&CredentialInfo> {
        let credential = self.member.credential.as_ref()?;
        (credential.id.expires_unix_s() <= self.at_ms / 1_000).then_some(credential)
    }
}

impl Known {
    /// Whether this member is the other one again, or has taken its place.
    fn replaces(&self, other: &Known) -> bool {
        match (&self.credential, &other.credential) {
            // The clients of one credential are all shut out together, and declared failed one by one.
            (Some(own), Some(former)) => {
                own.name == former.name && own.id.expires_unix_s() > former.id.expires_unix_s()
            }
            _ => self.id == other.id || self.addr == other.addr,
        }
    }
}

impl From<&MemberInfo> for Known {
    fn from(member: &MemberInfo) -> Self {
        let mut seats = Seats::default();
        member.roles.iter().for_each(|role| seats.add(role));
        Known {
            id: member.id,
            addr: member.addr,
            admits_guests: member.daemon.is_none()
                && member.credential.is_none()
                && !member.secrets.is_empty(),
            credential: member.credential.clone(),
            seats,
        }
    }
}

impl Seats {
    fn add(&mut self, role: &RoleName) {
        self.elector |= role.as_str().starts_with("rolecast:elector:");
        self.keeper |= role.as_str().starts_with("rolecast:keeper:");
    }
}

#[cfg(test)]
mod tests {
    use rolecast::{Credential, MeshSecret, Rights};

    use super::*;

    fn node(number: u16) -> Known {
        Known {
            id: format!("{number:04x}").repeat(16).parse().unwrap(),
            addr: SocketAddr::from(([10, 0, 0, 1], number)),
            admits_guests: true,
            credential: None,
            seats: Seats::default(),
        }
    }

    fn client(number: u16, valid_for_s: u64) -> Known {
        let valid_for = Duration::from_secs(valid_for_s);
        let issued = Credential::issue(
            &MeshSecret::generate(),
            "shop",
            Rights::default(),
            valid_for,
        );
        Known {
            admits_guests: false,
            credential: Some(issued.unwrap().info().clone()),
            ..node(number)
        }
    }

    fn fail(records: &mut Records, member: Known, now_ms: u64) {
        let id = member.id;
        records.on_present(member);
        records.on_event(&MeshEvent::Down(id), now_ms);
    }

    #[test]
    fn a_failed_node_is_remembered_until_it_is_back_or_replaced() {
        let mut records = Records::default();
        records.on_present(node(9));
        records.on_event(&MeshEvent::Left(node(9).id), 0);
        (1..=3).for_each(|number| fail(&mut records, node(number), 0));
        assert_eq!(records.failed_nodes().len(), 3);
        records.on_present(Known {
            addr: node(7).addr,
            ..node(1)
        });
        records.on_present(Known {
            addr: node(2).addr,
            ..node(8)
        });
        assert_eq!(records.failed_nodes(), [(node(3).id, node(3).addr)]);
    }

    #[test]
    fn departures_are_limited_in_number_and_age_and_seats_stay_longest() {
        let mut records = Records::default();
        for day in 0..2 {
            let now_ms = day * REMEMBERED_MS;
            let seats = Seats {
                elector: true,
                keeper: false,
            };
            fail(&mut records, Known { seats, ..node(1) }, now_ms);
            (2..1_000).for_each(|number| fail(&mut records, node(number), now_ms));
            assert_eq!(records.departures.len(), DEPARTURES_MAX);
            assert_eq!(records.lost_seats(), seats);
            records.prune(now_ms + REMEMBERED_MS);
            assert!(records.departures.is_empty() && records.present.is_empty());
        }
    }

    #[test]
    fn refused_dials_are_limited_and_end_with_their_cause() {
        let mut records = Records::default();
        let dial = |records: &mut Records, number, why, now_ms| {
            let addr = node(number).addr;
            records.on_event(&MeshEvent::DialFailed { addr, why }, now_ms);
        };
        for now_ms in [0, DIAL_REMEMBERED_MS] {
            (1..100).for_each(|number| dial(&mut records, number, DialError::AnotherMesh, now_ms));
            assert_eq!(records.refused_dials.len(), REFUSED_DIALS_MAX);
            dial(&mut records, 1, DialError::TimedOut, now_ms);
            records.on_present(node(2));
            assert_eq!(records.refused_dials.len(), REFUSED_DIALS_MAX - 2);
            records.prune(now_ms + DIAL_REMEMBERED_MS);
            assert!(records.refused_dials.is_empty());
        }
    }

    #[test]
    fn a_credential_that_expired_in_use_is_remembered_until_it_is_renewed() {
        let mut records = Records::default();
        let now_ms = unix_ms();
        fail(&mut records, client(1, 60), now_ms);
        assert_eq!(records.expired_credentials(), []);
        fail(&mut records, client(1, 60), now_ms + 70_000);
        assert_eq!(records.expired_credentials().len(), 1);
        records.on_present(client(2, 3_600));
        assert_eq!(records.expired_credentials(), []);
    }
}
