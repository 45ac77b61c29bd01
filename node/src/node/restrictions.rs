//! What restricted processes may do, for the parts of the library that are not in the engine.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rolecast_membership::{May, NodeId, RoleName};

use crate::error::{Forbidden, NotSent};

/// This node's own restriction, and those of its peers as the driver last saw them.
#[derive(Debug)]
pub(crate) struct Restrictions {
    own: May,
    peers: Mutex<BTreeMap<NodeId, May>>,
}

impl Restrictions {
    pub(crate) fn new(own: May) -> Self {
        let peers = Mutex::default();
        Restrictions { own, peers }
    }

    /// Refuses a message that other nodes would refuse.
    #[inline]
    pub(crate) fn check_sending(&self, role: &RoleName) -> Result<(), NotSent> {
        match self.own.is_all() || self.own.send_to(role) {
            true => Ok(()),
            false => Err(self.forbidden(role).into()),
        }
    }

    /// Refuses a registration that other nodes would ignore.
    pub(crate) fn check_holding(&self, role: &RoleName) -> Result<(), Forbidden> {
        match self.own.hold(role) {
            true => Ok(()),
            false => Err(self.forbidden(role)),
        }
    }

    /// What a peer may do.
    pub(crate) fn of(&self, node: NodeId) -> May {
        self.peers().get(&node).cloned().unwrap_or_default()
    }

    /// Whether this process may do everything.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.own.is_all()
    }

    /// The driver reports what a peer may do.
    pub(crate) fn set(&self, node: NodeId, may: &May) {
        match may.is_all() {
            true => self.peers().remove(&node),
            false => self.peers().insert(node, may.clone()),
        };
    }

    fn forbidden(&self, role: &RoleName) -> Forbidden {
        Forbidden {
            role: role.to_string(),
            may: self.own.to_string(),
        }
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, May>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
