//! An instance of a daemon's program, and what the gateway asks the daemon about it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures_util::future::BoxFuture;
use rolecast::{Node, NodeBuilder, RoleName};
use tokio::sync::watch;

use super::sockets::ClientSocket;

/// What the gateway needs of a daemon to serve its instances.
pub trait Host: Send + Sync + 'static {
    /// The instance that has this token.
    fn by_token(&self, token: &str) -> Option<Tenant>;

    /// The instance that owns the client's end of a connection on this machine, which `find` looks up. It may block.
    ///
    /// # Errors
    /// The client may be a restricted instance, and cannot be identified.
    fn by_connection(
        &self,
        find: &dyn Fn() -> io::Result<ClientSocket>,
    ) -> io::Result<Option<Tenant>>;

    /// The ids of the users that may attach, each with whether a `may` list restricts all of that user's processes.
    fn users(&self) -> &watch::Receiver<BTreeMap<u32, bool>>;

    /// Starts a node that acts for an instance, or returns an error message.
    fn start_node<'a>(
        &'a self,
        tenant: &'a Tenant,
        builder: NodeBuilder,
    ) -> BoxFuture<'a, Result<Node, String>>;
}

/// One instance of a program.
#[derive(Clone, Debug)]
pub struct Tenant {
    /// Unique on this machine.
    pub mark: String,
    /// Whether it may use only some roles and queues.
    pub is_restricted: bool,
    /// Whether it is stopping, and so gets no new work. The channel closes when the instance has ended.
    pub is_stopping: watch::Receiver<bool>,
    /// The roles whose messages it may still be working through.
    ///
    /// Such messages have no reply. A stopping instance's stream ends, so a reader that reconnects has processed them all.
    pub unread: watch::Sender<BTreeSet<RoleName>>,
}

impl Tenant {
    pub(crate) fn set_unread(&self, role: &RoleName, is_unread: bool) {
        self.unread.send_if_modified(|roles| {
            if is_unread {
                !roles.contains(role) && roles.insert(role.clone())
            } else {
                roles.remove(role)
            }
        });
    }
}
