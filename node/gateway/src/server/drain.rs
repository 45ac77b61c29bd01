//! The steps in which a gateway stops: its clients move, its jobs end, and its connections close.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use rolecast::Node;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::tenants::Tenants;
use super::transports;
use crate::api::Api;
use crate::findings::STOPPING_ROLE;

/// The time allowed for writing the response to the last job's client.
const FLUSH_DELAY: Duration = Duration::from_millis(200);
/// A node that stops sooner than this does not announce it.
const ANNOUNCES_STOP_AFTER: Duration = Duration::from_millis(100);
/// When the daemon stops, its instances have this long to answer the requests that they have.
const INSTANCE_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Lets the HTTP workers of a gateway end their jobs before its node leaves.
#[derive(Clone)]
pub struct Drain {
    pub(super) sessions: Arc<transports::Sessions>,
    pub(super) api: Arc<Api>,
    pub(super) tenants: Option<Arc<Tenants>>,
    /// Notified of each connection.
    pub(super) connected: Arc<Notify>,
}

impl Drain {
    /// Fails the restart check of all other nodes if this one is an elector, until the future is dropped.
    pub async fn announce(&self) -> Infallible {
        let node = &self.api.node;
        if node.own_elector().is_none() {
            pending::<()>().await;
        }
        sleep(ANNOUNCES_STOP_AFTER).await;
        // A node that cannot hold the role stops all the same.
        let _inbox = node.register(STOPPING_ROLE).await;
        pending().await
    }

    /// Stops accepting jobs; returns how many the workers have.
    #[must_use]
    pub fn begin(&self) -> usize {
        self.api.announce_stop();
        self.stop_workers()
    }

    /// Hands out no more jobs; returns how many the workers have.
    fn stop_workers(&self) -> usize {
        self.apis().map(|api| api.begin_drain()).sum()
    }

    /// Resolves when the clients that can move have moved, the workers have no job, the owners of unique roles know of their loss, and the nodes of instances have left. Cancel safe.
    pub async fn finished(&self) {
        let (has_moved, had_jobs) = join(self.api.clients_moved(), self.jobs_ended()).await;
        let apis = Vec::from_iter(self.apis());
        let surrendered = join_all(apis.iter().map(|api| api.surrender_claims()));
        join(surrendered, self.api.jobs.detach()).await;
        self.api.movers.dismiss();
        if had_jobs || has_moved {
            sleep(FLUSH_DELAY).await;
        }
        // The first node is the gateway's own, which the caller shuts down.
        let nodes: Vec<Node> = self.apis().skip(1).map(|api| api.node.clone()).collect();
        let leaving = nodes
            .iter()
            .map(|node| node.shutdown_within(INSTANCE_DRAIN_TIMEOUT));
        join_all(leaving).await;
    }

    /// Closes the WebSockets once the node has left, because the exit of the process would cut them off without a close code. It waits only briefly.
    pub async fn close_websockets(&self) {
        let is_exiting = &self.sessions.is_exiting;
        let closing = async {
            self.api.node.closed().await;
            is_exiting.send_replace(true);
            is_exiting.closed().await;
        };
        if !is_exiting.is_closed() {
            let _ = timeout(FLUSH_DELAY, closing).await;
        }
    }

    /// Waits for the jobs that the workers have, and returns whether there were any.
    async fn jobs_ended(&self) -> bool {
        let mut had_jobs = false;
        self.stop_workers();
        for api in self.apis() {
            had_jobs |= api.jobs.earlier_jobs_ended().await;
        }
        for api in self.apis() {
            api.jobs.drained().await;
        }
        had_jobs
    }

    /// The node's own resources, and then those of the instances.
    pub(super) fn apis(&self) -> impl Iterator<Item = Arc<Api>> + use<> {
        let instances = self.tenants.as_ref().map(|tenants| tenants.all());
        std::iter::once(Arc::clone(&self.api)).chain(instances.unwrap_or_default())
    }
}
