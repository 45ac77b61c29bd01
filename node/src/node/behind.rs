//! A node that keeps one link, to its daemon, and the direct links that channels add.

use std::sync::Arc;

use rolecast_membership::{NodeId, RoleName};

use super::builder::NodeBuilder;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;

impl NodeBuilder {
    /// Keeps one link, to this member, and sends over it as an [attached](crate::Node::attach) process does over its daemon.
    ///
    /// This is for nodes that have their own secret and seeds, and for tests in the simulator, which has no daemons.
    /// While that member is gone, the node dials the others.
    pub fn behind(self, daemon: NodeId) -> Self {
        NodeBuilder {
            daemon: Some(daemon),
            ..self
        }
    }

    /// Keeps all messages of an attached node on the route over the daemons, as where a firewall lets only the daemons' ports through.
    ///
    /// The node dials no member but its daemon and is dialled by none, so it is cut off while the daemon is away.
    /// This has no effect on a node that is not attached.
    pub fn without_direct_links(self) -> Self {
        NodeBuilder {
            has_direct_links: false,
            ..self
        }
    }
}

/// Makes the engine dial the holders of a role, until this is dropped.
pub(crate) struct Direct {
    shared: Arc<Shared>,
    role: RoleName,
}

impl Direct {
    pub(crate) fn new(shared: &Arc<Shared>, role: &RoleName) -> Arc<Self> {
        let shared = Arc::clone(shared);
        let role = role.clone();
        let direct = Direct { shared, role };
        direct.count(true);
        Arc::new(direct)
    }

    fn count(&self, is_added: bool) {
        let role = self.role.clone();
        // A closed node has no links.
        let _ = self.shared.submit(Command::Direct { role, is_added });
    }
}

impl Drop for Direct {
    fn drop(&mut self) {
        self.count(false);
    }
}
