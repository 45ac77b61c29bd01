//! The instances of a daemon's programs that work over HTTP.
//!
//! Each one gets a node of its own at its first request, so that the daemon and the mesh see it as an attached program.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use rolecast::Node;
use rolecast::internal::{Mutex, NodeBuilderExt as _, NodeExt as _};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::api::Api;
use crate::daemon::sockets::find_socket;
use crate::daemon::tenant::{Host, Tenant};
use crate::http::problem::Problem;
use crate::metrics::recorder;

const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node of an instance that has ended waits for acknowledgements.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How many connections are identified at once. Each lookup takes a thread, and a copy of the process table.
const LOOKUPS_MAX: usize = 2;

/// The instances that have a node.
pub(crate) struct Tenants {
    pub(crate) host: Arc<dyn Host>,
    by_mark: Mutex<BTreeMap<String, Arc<Api>>>,
    /// The resources of the instances whose first node has left. Their readers may still be working through what it has taken.
    former: Mutex<BTreeMap<String, Arc<Api>>>,
    /// Ensures that concurrent requests of an instance start only one node.
    starting: tokio::sync::Mutex<()>,
    lookups: Arc<Semaphore>,
}

impl Tenants {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Tenants {
            host,
            by_mark: Mutex::default(),
            former: Mutex::default(),
            starting: tokio::sync::Mutex::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<Api>> {
        self.by_mark.lock().values().cloned().collect()
    }

    /// The instance at the other end of a connection. Cancel safe.
    pub(crate) async fn by_connection(
        &self,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Result<Option<Tenant>, Problem> {
        let host = Arc::clone(&self.host);
        let turn = Arc::clone(&self.lookups).acquire_owned().await;
        let look_up = move || {
            // The lookup goes on if the request is cancelled, and keeps its turn.
            let _turn = turn;
            host.by_connection(&|| find_socket(client, server))
        };
        let found = spawn_blocking(look_up).await;
        let found = found.unwrap_or_else(|error| Err(error.into()));
        found.map_err(|error| {
            let detail = format!(
                "this client may be a program with `may`, and cannot be identified ({error}): a program uses ROLECAST_URL and ROLECAST_TOKEN"
            );
            Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail)
        })
    }

    /// The resources of an instance, which share their limits with `main`. Cancel safe.
    pub(crate) async fn api(
        self: &Arc<Self>,
        tenant: &Tenant,
        main: &Api,
    ) -> Result<Arc<Api>, Problem> {
        if let Some(api) = self.by_mark.lock().get(&tenant.mark) {
            return Ok(Arc::clone(api));
        }
        let _starting = self.starting.lock().await;
        if let Some(api) = self.by_mark.lock().get(&tenant.mark) {
            return Ok(Arc::clone(api));
        }
        if main.jobs.is_draining() {
            return Err(Problem::draining());
        }
        let builder = Node::builder().share_memory(main.node.memory().clone());
        let started = timeout(START_TIMEOUT, self.host.start_node(tenant, builder)).await;
        let node = started
            .unwrap_or_else(|_| Err("the daemon does not answer".to_owned()))
            .map_err(|why| Problem::busy(format!("this program cannot join the mesh: {why}")))?;
        let former = self.former.lock().get(&tenant.mark).cloned();
        let api = Arc::new(main.for_tenant(node, tenant.clone(), former));
        self.by_mark
            .lock()
            .insert(tenant.mark.clone(), Arc::clone(&api));
        tokio::spawn(Arc::clone(self).supervise(tenant.clone(), Arc::clone(&api)));
        Ok(api)
    }

    /// Keeps a node until it has left or its instance has ended. An instance that sends while it stops gets another one.
    async fn supervise(self: Arc<Self>, mut tenant: Tenant, api: Arc<Api>) {
        let mut ended = async || while tenant.is_stopping.changed().await.is_ok() {};
        tokio::select! {
            _ = api.node.closed() => {}
            () = ended() => {}
        }
        self.former
            .lock()
            .entry(tenant.mark.clone())
            .or_insert_with(|| Arc::clone(&api));
        self.by_mark.lock().remove(&tenant.mark);
        api.abandon();
        api.node.shutdown_within(SHUTDOWN_TIMEOUT).await;
        recorder::GLOBAL.forget(api.node.id());
        drop(api);
        ended().await;
        self.former.lock().remove(&tenant.mark);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::{BoxFuture, join_all};

    use super::*;
    use crate::ClientSocket;

    #[derive(Default)]
    struct SlowHost {
        running: AtomicUsize,
        most: AtomicUsize,
    }

    impl Host for SlowHost {
        fn by_token(&self, _: &str) -> Option<Tenant> {
            None
        }

        fn by_connection(
            &self,
            _: &dyn Fn() -> io::Result<ClientSocket>,
        ) -> io::Result<Option<Tenant>> {
            let running = self.running.fetch_add(1, Ordering::SeqCst) + 1;
            self.most.fetch_max(running, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(5));
            self.running.fetch_sub(1, Ordering::SeqCst);
            Ok(None)
        }

        fn users(&self) -> &tokio::sync::watch::Receiver<BTreeMap<u32, bool>> {
            unreachable!("no request is authenticated")
        }

        fn start_node<'a>(
            &'a self,
            _: &'a Tenant,
            _: rolecast::NodeBuilder,
        ) -> BoxFuture<'a, Result<Node, String>> {
            unreachable!("no connection belongs to an instance")
        }
    }

    #[tokio::test]
    async fn a_burst_of_connections_is_identified_by_few_threads() {
        let host = Arc::new(SlowHost::default());
        let tenants = Tenants::new(host.clone());
        let addr = ([127, 0, 0, 1], 7401).into();
        let found = join_all((0..30).map(|_| tenants.by_connection(addr, addr))).await;
        assert!(found.iter().all(|found| matches!(found, Ok(None))));
        assert!(host.most.load(Ordering::SeqCst) <= LOOKUPS_MAX);
    }
}
