//! Whether a node is a good place for a program. Its clients learn of each change, so that they can move to another node.

use std::time::Duration;

use futures_util::FutureExt as _;
use rolecast::internal::NodeExt as _;
use rolecast::{
    ElectorInfo, ElectorState, LinkState, Liveness, MemberInfo, MeshEvent, MeshEvents, NodeId,
    RoleName,
};
use tokio::time::timeout;

use super::Api;

/// What the node says of itself in its hello.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Whether it has seeds and sees no other node, so that a publish would fail or reach only its own programs.
    pub(crate) is_cut_off: bool,
    /// Whether it sees no majority of the electors, so that locks and kept messages would fail.
    pub(crate) is_in_minority: bool,
    pub(crate) is_stopping: bool,
}

/// How often a node asks the electors again while it is in a minority or some do not answer. A resize or a recovery changes no member.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);
const SEAT_ROLES: &str = "rolecast:elector:";

impl Standing {
    pub(crate) fn is_ready(self) -> bool {
        !self.is_cut_off && !self.is_in_minority
    }
}

impl Api {
    /// Keeps the standing up to date until the node closes.
    pub(crate) async fn follow_standing(&self) {
        tokio::select! {
            biased;
            () = self.follow_members() => {}
            () = self.follow_electors() => {}
        }
    }

    async fn follow_members(&self) {
        if !self.expects_others {
            return std::future::pending().await;
        }
        let mut events = self.node.watch();
        loop {
            // One look at the members covers all the events that have come so far.
            while let Some(Some(_)) = events.next().now_or_never() {}
            let members = self.node.members_with(|_, _| false).await;
            let is_cut_off = self.is_alone_among(&members) && self.node.expects_peers();
            self.standing.send_if_modified(|standing| {
                std::mem::replace(&mut standing.is_cut_off, is_cut_off) != is_cut_off
            });
            loop {
                // Only an event that can change the answer leads to another look at the members.
                let event = if is_cut_off {
                    // No event says that a seed has turned out to be this node.
                    let Ok(event) = timeout(ASK_AGAIN_AFTER, events.next()).await else {
                        break;
                    };
                    event
                } else {
                    events.next().await
                };
                match event {
                    Some(MeshEvent::Joined(_) | MeshEvent::Restarted(_)) if is_cut_off => break,
                    Some(MeshEvent::Left(_) | MeshEvent::Down(_)) if !is_cut_off => break,
                    Some(MeshEvent::Lagged(_) | MeshEvent::Renewed(_)) => break,
                    Some(_) => {}
                    None => return,
                }
            }
        }
    }

    async fn follow_electors(&self) {
        let mut events = self.node.watch();
        let mut has_elector_failed = false;
        loop {
            let members = self.node.members_with(|_, role| is_seat(role)).await;
            let seated =
                Vec::from_iter(members.iter().filter(|own| has_seat(own)).map(|own| own.id));
            let electors = if seated.is_empty() {
                Vec::new()
            } else {
                Box::pin(self.node.electors()).await
            };
            let seats = electors.iter().map(seats_of).max();
            let is_silent = |elector: &&ElectorInfo| elector.state == ElectorState::Silent;
            let silent = electors.iter().filter(is_silent).count();
            // An isolated node is slow to declare others failed. Late answers alone may only be this node's own load.
            let has_suspect = members
                .iter()
                .any(|member| has_seat(member) && member.liveness == Liveness::Suspect);
            let reached = electors.len() - if has_suspect { silent } else { 0 };
            // A mesh may have no electors, and those that have left are gone for every node.
            let is_in_minority = seats.map_or(has_elector_failed, |seats| reached <= seats / 2);
            self.standing.send_if_modified(|standing| {
                std::mem::replace(&mut standing.is_in_minority, is_in_minority) != is_in_minority
            });
            let asks_again = !seated.is_empty() && (is_in_minority || silent > 0);
            let change = next_change_of_seats(&mut events, &seated);
            let event = if asks_again {
                match timeout(ASK_AGAIN_AFTER, change).await {
                    Ok(event) => event,
                    Err(_) => continue,
                }
            } else {
                change.await
            };
            match event {
                Some(
                    MeshEvent::Lagged(_)
                    | MeshEvent::Renewed(_)
                    | MeshEvent::Suspected(_)
                    | MeshEvent::AliveAgain(_),
                ) => {}
                Some(event) => has_elector_failed = matches!(event, MeshEvent::Down(_)),
                None => return,
            }
        }
    }

    pub(crate) fn announce_stop(&self) {
        // The marks have to cover every message that a client can get after it has heard of the stop.
        self.arrivals.begin_marking();
        self.standing
            .send_if_modified(|standing| !std::mem::replace(&mut standing.is_stopping, true));
    }

    /// Whether these members are only this node and the processes that are attached to it.
    pub(super) fn is_alone_among(&self, members: &[MemberInfo]) -> bool {
        members
            .iter()
            .all(|member| member.link == LinkState::Myself || member.daemon == Some(self.node.id()))
    }
}

/// The next event after which other nodes than these may hold the seats, or be within reach.
async fn next_change_of_seats(events: &mut MeshEvents, seated: &[NodeId]) -> Option<MeshEvent> {
    loop {
        let event = events.next().await?;
        let is_change = match &event {
            MeshEvent::Joined(member) | MeshEvent::Restarted(member) => {
                has_seat(member) || seated.contains(&member.id)
            }
            MeshEvent::RoleTakenUp { role, .. } | MeshEvent::RoleDropped { role, .. } => {
                is_seat(role)
            }
            MeshEvent::Suspected(node)
            | MeshEvent::AliveAgain(node)
            | MeshEvent::Left(node)
            | MeshEvent::Down(node) => seated.contains(node),
            MeshEvent::Lagged(_) | MeshEvent::Renewed(_) => true,
            _ => false,
        };
        if is_change {
            return Some(event);
        }
    }
}

fn is_seat(role: &RoleName) -> bool {
    role.as_str().starts_with(SEAT_ROLES)
}

fn has_seat(member: &MemberInfo) -> bool {
    member.roles.iter().any(is_seat)
}

/// The size of an elector's group, or of the group that it waits for.
fn seats_of(elector: &ElectorInfo) -> usize {
    match elector.group.len() {
        0 => usize::from(elector.seats),
        seats => seats,
    }
}
