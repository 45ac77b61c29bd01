//! The processes that are attached to the daemon: their admission, their certificates, their roles and their end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use rolecast::MeshEvent;
use rolecast::internal::NodeExt as _;
use rolecast_transport::attach::ToProcess;

use super::{Event, Supervisor};
use crate::admission::{Admitted, Identity};
use crate::instance::AttachedNode;
use crate::process::Lineage;
use crate::socket::Peer;

impl Supervisor {
    pub(super) fn on_mesh_event(&mut self, event: &MeshEvent) {
        let node = match event {
            MeshEvent::Joined(member) | MeshEvent::Restarted(member) => Some(member.id),
            MeshEvent::RoleTakenUp { node, .. }
            | MeshEvent::RoleDropped { node, .. }
            | MeshEvent::Left(node)
            | MeshEvent::Down(node) => Some(*node),
            MeshEvent::Lagged(_) | MeshEvent::Renewed(_) => None,
            _ => return,
        };
        if self
            .attached
            .values()
            .any(|attached| node.is_none_or(|node| node == attached.node))
        {
            self.are_roles_stale = true;
        }
    }

    pub(super) async fn refresh_roles(&mut self) {
        let nodes = BTreeSet::from_iter(self.attached.values().map(|attached| attached.node));
        let members = self.node.members_with(move |id, _| nodes.contains(&id));
        let members = members.await.into_iter();
        let roles: BTreeMap<_, _> = members.map(|member| (member.id, member.roles)).collect();
        for attached in self.attached.values_mut() {
            attached.roles = roles.get(&attached.node).cloned().unwrap_or_default();
            // A client that announces its jobs serves nothing.
            attached.roles.retain(|role| {
                !role
                    .as_str()
                    .starts_with(rolecast_membership::BACKLOG_PREFIX)
            });
        }
    }

    /// A node closes its connection only when it ends, so the mesh need not wait for probes to fail.
    pub(super) fn on_disconnected(&mut self, connection: u64, by_peer: bool) {
        let Some(AttachedNode { node, .. }) = self.attached.remove(&connection) else {
            return;
        };
        // Any connection may name any node.
        if by_peer && self.attached.values().all(|other| other.node != node) {
            self.node.declare_ended(node);
        }
    }

    /// Admits a process, and notes which instance it belongs to.
    pub(super) fn admit(&mut self, peer: &Peer, identity: Identity) {
        let Admitted {
            node,
            admission,
            mark,
        } = match self.admissions.admit(peer, identity, &self.programs) {
            Ok(admitted) => admitted,
            Err(why) => return self.refuse(peer, why),
        };
        // A process that reads nothing is disconnected.
        let _ = peer
            .to_process
            .try_send(ToProcess::Admitted(Box::new(admission)));
        let attached = AttachedNode {
            node,
            mark,
            roles: Vec::new(),
            claims: Vec::new(),
            delivered: 0,
            open: 0,
            peer: peer.clone(),
            identity,
            admitted_at: SystemTime::now(),
        };
        self.attached
            .entry(peer.connection)
            .or_insert(attached)
            .admitted_at = SystemTime::now();
        // After a restart of the daemon, a node may be a member before it attaches again.
        self.are_roles_stale = true;
    }

    /// Sends a new certificate to the nodes that have not asked for one in time: their timers stall while the machine is suspended.
    ///
    /// All nodes get one when the daemon's secrets have changed.
    pub(super) fn renew_certificates(&mut self) {
        let generation = self.admissions.generation();
        let has_changed = std::mem::replace(&mut self.trust_generation, generation) != generation;
        for attached in self.attached.values_mut() {
            if has_changed {
                // A renewal that fails, as for a lack of descriptors, stays due.
                attached.admitted_at = SystemTime::UNIX_EPOCH;
            }
            let age = attached
                .admitted_at
                .elapsed()
                .unwrap_or_else(|set_back| set_back.duration());
            if age > CERTIFICATE_AGE_MAX
                && let Ok(Admitted { admission, .. }) =
                    self.admissions
                        .admit(&attached.peer, attached.identity, &self.programs)
                && attached
                    .peer
                    .to_process
                    .try_send(ToProcess::Admitted(Box::new(admission)))
                    .is_ok()
            {
                attached.admitted_at = SystemTime::now();
            }
        }
    }

    /// Tells the nodes of users that are not allowed to attach to leave the mesh.
    pub(super) fn evict_unauthorized(&mut self) {
        let peers = self.attached.values().map(|attached| attached.peer.clone());
        let peers: Vec<Peer> = peers
            .filter(|peer| !self.admissions.admits(peer.uid, &self.programs))
            .collect();
        for peer in peers {
            // A process that reads nothing is disconnected.
            let _ = peer.to_process.try_send(ToProcess::Leave(EVICTION_TIMEOUT));
            self.refuse(
                &peer,
                format!(
                    "the user {} is no longer among the `attach-users`",
                    peer.uid
                ),
            );
        }
    }

    pub(super) fn on_work_report(&mut self, peer: &Peer, delivered: u64, open: usize) {
        let Some(attached) = self.attached.get_mut(&peer.connection) else {
            return;
        };
        let deliveries = delivered.saturating_sub(attached.delivered);
        let mut programs = self.programs.values_mut();
        let instance = programs.find_map(|program| program.instance_mut(attached.mark.as_ref()?));
        let has_check =
            instance.is_some_and(|instance| instance.on_delivered(Instant::now(), deliveries));
        attached.delivered = delivered;
        attached.open = open.saturating_sub(has_check.into());
    }

    /// Refuses a process that speaks another protocol, and tells its instance. Such a process keeps trying, so it is logged once.
    pub(super) fn refuse_other_protocol(&mut self, peer: &Peer, why: String) {
        // A process that has ended belongs to no instance.
        let lineage = Lineage::of(peer.pid).unwrap_or_default();
        for program in self.programs.values_mut() {
            let run = program.runs().find(|run| lineage.descends_from(run));
            if let Some(mark) = run.map(|run| run.mark.clone())
                && let Some(instance) = program.instance_mut(&mark)
            {
                instance.on_protocol_mismatch(&why);
            }
        }
        let message = format!("the process {} was refused: {why}", peer.pid);
        self.events
            .extend(self.local_refusals.note_once(message).map(Event::Warning));
        let _ = peer.to_process.try_send(ToProcess::Refused(why));
    }

    pub(super) fn refuse(&mut self, peer: &Peer, why: String) {
        let message = format!("the process {} was refused: {why}", peer.pid);
        self.events
            .extend(self.local_refusals.note(message).map(Event::Warning));
        let _ = peer.to_process.try_send(ToProcess::Refused(why));
    }
}

/// A node asks for a certificate every hour.
const CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(2 * 3_600);
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
