//! What restricted processes may do, for the parts of the library that are not in the engine.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rolecast_membership::{May, NodeId, Right, RoleName};
use tokio::time::Instant;

use crate::error::{Forbidden, NotSent};
use crate::runtime::mutex::Mutex;

/// This node's own restriction, and those of its peers as the driver last saw them.
#[derive(Debug)]
pub(crate) struct Restrictions {
    is_unrestricted: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    own: May,
    /// Each restricted peer, and whether it has departed.
    peers: BTreeMap<NodeId, (May, bool)>,
    /// The peers that departed last. Their requests may still wait in an inbox, and must not count as unrestricted.
    departed: VecDeque<NodeId>,
    /// When the latest refusals were logged.
    logged_at: VecDeque<Instant>,
}

impl Restrictions {
    pub(crate) fn new(own: May) -> Self {
        Restrictions {
            is_unrestricted: own.is_all(),
            state: Mutex::new(State {
                own,
                ..State::default()
            }),
        }
    }

    /// Refuses a message that other nodes would refuse.
    #[inline]
    pub(crate) fn check_sending(&self, role: &RoleName) -> Result<(), NotSent> {
        if self.may_send_to(role) {
            Ok(())
        } else {
            Err(self.forbidden(Right::Send, role).into())
        }
    }

    pub(crate) fn may_send_to(&self, role: &RoleName) -> bool {
        self.is_unrestricted || self.state.lock().own.send_to(role)
    }

    /// Refuses a registration that other nodes would ignore.
    pub(crate) fn check_holding(&self, role: &RoleName) -> Result<(), Forbidden> {
        if self.is_unrestricted || self.state.lock().own.hold(role) {
            Ok(())
        } else {
            Err(self.forbidden(Right::Hold, role))
        }
    }

    /// What a peer may do.
    pub(crate) fn of(&self, node: NodeId) -> May {
        let known = self
            .state
            .lock()
            .peers
            .get(&node)
            .map(|(may, _)| may.clone());
        known.unwrap_or_default()
    }

    /// Whether this process may do everything.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }

    /// This process has another credential.
    pub(crate) fn set_own(&self, may: May) {
        self.state.lock().own = may;
    }

    /// The driver reports what a peer may do.
    pub(crate) fn set(&self, node: NodeId, may: &May) {
        if may.is_all() {
            self.state.lock().peers.remove(&node)
        } else {
            self.state.lock().peers.insert(node, (may.clone(), false))
        };
    }

    /// A peer is neither a member nor linked.
    pub(crate) fn on_departed(&self, node: NodeId) {
        let state = &mut *self.state.lock();
        if let Some((_, has_departed @ false)) = state.peers.get_mut(&node) {
            *has_departed = true;
            state.departed.push_back(node);
        }
        if state.departed.len() > DEPARTED_MAX
            && let Some(oldest) = state.departed.pop_front()
            && state
                .peers
                .get(&oldest)
                .is_some_and(|(_, has_departed)| *has_departed)
        {
            state.peers.remove(&oldest);
        }
    }

    /// Logs that a peer was refused for want of a right; at `warn` ten times in ten seconds.
    pub(crate) fn log_refusal(&self, peer: NodeId, right: Right, role: &str) {
        let may = self.of(peer);
        let credential = may.credential().map(|credential| credential.name.as_str());
        let mut state = self.state.lock();
        state
            .logged_at
            .retain(|at| at.elapsed() < Duration::from_secs(10));
        let is_logged = state.logged_at.len() < 10;
        state.logged_at.extend(is_logged.then(Instant::now));
        drop(state);
        if is_logged {
            tracing::warn!(%peer, credential, "refused a peer that lacks the right to {right} {role}");
        } else {
            tracing::debug!(%peer, credential, "refused a peer that lacks the right to {right} {role}");
        }
    }

    fn forbidden(&self, right: Right, role: &RoleName) -> Forbidden {
        let own = &self.state.lock().own;
        match own.credential() {
            Some(credential) => Forbidden {
                role: May::subject_of(role),
                may: credential.rights.list(right),
                right: Some(right),
            },
            None => Forbidden {
                role: role.to_string(),
                may: own.to_string(),
                right: None,
            },
        }
    }
}

const DEPARTED_MAX: usize = 4_096;
