//! Whether a node is a good place for a program. Its clients learn of each change, so that they can move to another node.

use futures_util::FutureExt as _;
use rolecast::{LinkState, MemberInfo, MeshEvent};

use super::Api;

/// What the node says of itself in its hello.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Whether it has seeds and sees no other node, so that a publish would reach only its own programs.
    pub(crate) is_cut_off: bool,
    pub(crate) is_stopping: bool,
}

impl Api {
    /// Keeps [`Standing::is_cut_off`] up to date until the node closes.
    pub(crate) async fn follow_standing(&self) {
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
                match events.next().await {
                    Some(MeshEvent::Joined(_) | MeshEvent::Restarted(_)) if is_cut_off => break,
                    Some(MeshEvent::Left(_) | MeshEvent::Down(_)) if !is_cut_off => break,
                    Some(MeshEvent::Lagged(_) | MeshEvent::Renewed(_)) => break,
                    Some(_) => {}
                    None => return,
                }
            }
        }
    }

    pub(crate) fn announce_stop(&self) {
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
