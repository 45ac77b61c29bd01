//! What a program learns from `watch`, `holder_changes` and `ended` alone. An event that contradicts the earlier ones fails the run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use rolecast::{Channel, Epoch, HolderChange, MemberInfo, MeshEvent, Node, NodeId};
use rolecast_sim::Sim;

use super::{ROLES, SITES};

#[derive(Debug, Default)]
pub(super) struct Heard {
    pub(super) members: BTreeMap<NodeId, Peer>,
    /// The epochs that the node itself has moved to since the last audit.
    pub(super) renewals: Vec<Epoch>,
    /// The holders of each of the [`followed`] channels.
    pub(super) holders: [BTreeSet<NodeId>; 2],
    /// The nodes that have come to the first of these since the last audit.
    pub(super) came: BTreeSet<NodeId>,
    /// The incarnations whose end the program awaits, and whether `ended` has returned.
    pub(super) awaited: BTreeMap<(NodeId, Epoch), bool>,
    down: BTreeSet<(NodeId, Epoch)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) epoch: Epoch,
    pub(super) site: String,
    pub(super) roles: BTreeSet<String>,
    pub(super) is_suspect: bool,
}

/// The channels whose holders every program follows: a role, and another one in one site.
pub(super) fn followed(node: &Node) -> [Channel; 2] {
    [
        node.channel(ROLES[2]),
        node.channel(ROLES[0]).in_site(SITES[0]),
    ]
}

pub(super) async fn start(sim: &Sim, place: usize, node: &Node) -> Arc<Mutex<Heard>> {
    let heard = Arc::new(Mutex::new(Heard::default()));
    let mut events = node.watch();
    let own = Arc::clone(&heard);
    sim.spawn(place, async move {
        while let Some(event) = events.next().await {
            own.lock().unwrap().on_event(event);
        }
    });
    for (number, channel) in followed(node).into_iter().enumerate() {
        let mut changes = channel.holder_changes().unwrap();
        let own = Arc::clone(&heard);
        sim.spawn(place, async move {
            while let Some(change) = changes.next().await {
                own.lock().unwrap().on_holder_change(number, change);
            }
        });
    }
    let members = node.members().await;
    assert_eq!(
        members.len(),
        1,
        "no datagram has arrived, so the events are complete"
    );
    heard
}

pub(super) fn await_end(
    sim: &Sim,
    place: usize,
    node: &Node,
    other: &Node,
    heard: &Arc<Mutex<Heard>>,
) {
    let incarnation = (other.id(), other.epoch());
    if heard.lock().unwrap().awaited.contains_key(&incarnation) {
        return;
    }
    heard.lock().unwrap().awaited.insert(incarnation, false);
    let node = node.clone();
    let heard = Arc::clone(heard);
    sim.spawn(place, async move {
        if node.ended(incarnation.0, incarnation.1).await.is_ok() {
            heard.lock().unwrap().awaited.insert(incarnation, true);
        }
    });
}

impl Heard {
    pub(super) fn has_seen_down(&self, node: NodeId, epoch: Epoch) -> bool {
        self.down.contains(&(node, epoch))
    }

    fn on_event(&mut self, event: MeshEvent) {
        let fits = match &event {
            MeshEvent::Joined(member) => self.members.insert(member.id, Peer::of(member)).is_none(),
            MeshEvent::Restarted(member) => {
                let before = self.members.insert(member.id, Peer::of(member));
                before.is_some_and(|before| before.epoch < member.epoch)
            }
            MeshEvent::Updated(member) => self.change(member.id, |peer| {
                peer.site.clone_from(&member.site);
                peer.epoch == member.epoch
            }),
            // An event that lists a member's roles may be ahead of the events about each role.
            MeshEvent::RoleTakenUp { node, role } => self.change(*node, |peer| {
                peer.roles.insert(role.to_string());
                true
            }),
            MeshEvent::RoleDropped { node, role } => {
                self.change(*node, |peer| peer.roles.remove(role.as_str()))
            }
            MeshEvent::Suspected(node) => {
                self.change(*node, |peer| !std::mem::replace(&mut peer.is_suspect, true))
            }
            MeshEvent::AliveAgain(node) => {
                self.change(*node, |peer| std::mem::take(&mut peer.is_suspect))
            }
            MeshEvent::Left(node) => self.members.remove(node).is_some(),
            MeshEvent::Down(node) => {
                let peer = self.members.remove(node);
                self.down
                    .extend(peer.as_ref().map(|peer| (*node, peer.epoch)));
                peer.is_some()
            }
            MeshEvent::Renewed(epoch) => {
                self.renewals.push(*epoch);
                true
            }
            MeshEvent::Lagged(_) => false,
            _ => true,
        };
        assert!(
            fits,
            "an event contradicts the earlier ones: {event:?} in {self:?}"
        );
    }

    /// Applies an event to a member; returns whether there is one, and the event fits it.
    fn change(&mut self, node: NodeId, apply: impl FnOnce(&mut Peer) -> bool) -> bool {
        self.members.get_mut(&node).is_some_and(apply)
    }

    fn on_holder_change(&mut self, channel: usize, change: HolderChange) {
        let fits = match change {
            HolderChange::Came(node) => {
                self.came.extend((channel == 0).then_some(node));
                self.holders[channel].insert(node)
            }
            HolderChange::Went(node) => self.holders[channel].remove(&node),
        };
        assert!(
            fits,
            "a change contradicts the earlier ones: {change:?} in {self:?}"
        );
    }
}

impl Peer {
    pub(super) fn of(member: &MemberInfo) -> Self {
        Peer {
            epoch: member.epoch,
            site: member.site.clone(),
            roles: member.roles.iter().map(ToString::to_string).collect(),
            is_suspect: false,
        }
    }
}
