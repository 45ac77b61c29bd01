//! The gateway as a whole: it opens the listeners, and serves a node at them.

mod accept;
mod connection;
mod drain;
pub(crate) mod keys;
mod listening;
#[cfg(target_os = "linux")]
mod liveness;
mod memory;
mod refusals;
mod session;
mod settings;
mod socket;
mod tenants;
mod tls;
mod transports;
mod websocket;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::resource::{Resource, getrlimit};
use rolecast::Node;
use rolecast::internal::NodeExt as _;
use tokio::net::{TcpListener, lookup_host};
use tokio::sync::watch;
use tokio::time::{interval, timeout};

use self::accept::{Listener, limits};
pub use self::drain::Drain;
use self::keys::{Certificate, Keys};
pub use self::memory::InMemory;
pub use self::settings::{OpenError, Settings};
use self::tenants::Tenants;
use self::tls::Tls;
use crate::api::Api;
use crate::auth::guard::Guard;
use crate::auth::tokens::Tokens;
use crate::daemon::programs::{AskDaemon, LogRefusal, Programs};
use crate::daemon::tenant::Host;
use crate::findings::{Examiner, StartCheck};
use crate::history::History;
use crate::http::public_url::PublicUrl;
use crate::metrics::rates;

/// How often the readers' backlogs are trimmed to their shared limit.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// A gateway that listens, and answers as soon as it has a node. The default one listens nowhere.
#[derive(Default)]
pub struct Gateway {
    public: Option<Listener>,
    keys: Option<Keys>,
    /// The listener for a daemon's instances, and those instances.
    private: Option<(Listener, Arc<Tenants>)>,
    expects_others: bool,
    public_url: Option<PublicUrl>,
    programs: Programs,
    history: History,
    /// Whether the node has seeds that are not its own address.
    has_other_seeds: bool,
    start_check: Option<StartCheck>,
}

impl Gateway {
    /// Begins to listen.
    ///
    /// # Errors
    /// The address is taken or unknown, needs a token, or the certificate cannot be used.
    pub async fn open(settings: &Settings) -> Result<Self, OpenError> {
        let Settings {
            address,
            token,
            tokens,
            certificate,
            public_url,
            allowed_origins,
            expects_others,
        } = settings;
        let keys = Keys {
            tokens_refusal: watch::Sender::default(),
            config_refusal: watch::Sender::default(),
            tokens: Tokens::default(),
            certificate: certificate.as_ref().map(Certificate::open).transpose()?,
        };
        keys.tokens.replace(token.as_deref(), tokens);
        let tls = keys.certificate.clone().map(|own| Tls::new(own));
        let failed = |error| settings.cannot_listen(error);
        let socket = lookup_host(address).await.and_then(listening::bind_any);
        let socket = socket.and_then(TcpListener::from_std).map_err(failed)?;
        let address = socket.local_addr().map_err(failed)?;
        let guard =
            Guard::new(keys.tokens.clone(), public_url.clone()).with_origins(allowed_origins);
        let listener = Listener {
            client_sockets: settings.check_exposure(address)?,
            socket,
            address,
            guard,
            tls,
            is_private: false,
        };
        Ok(Gateway {
            public: Some(listener),
            keys: Some(keys),
            private: None,
            expects_others: *expects_others,
            public_url: public_url.clone(),
            programs: Programs {
                has_token: token.is_some(),
                is_allowed: address.ip().is_loopback(),
                ..Programs::default()
            },
            ..Gateway::default()
        })
    }

    /// The handle for the tokens and the certificate, if the gateway has a public listener.
    #[must_use]
    pub fn keys(&self) -> Option<Keys> {
        self.keys.clone()
    }

    /// Makes it a finding that the node sees no other one.
    pub fn report_being_alone(&mut self) {
        self.has_other_seeds = true;
    }

    /// Makes it a finding, and an obstacle to a restart, that the node could not start again.
    pub fn check_start_with(&mut self, check: StartCheck) {
        self.start_check = Some(check);
    }

    /// What finds the faults that this gateway reports. It remembers what happens while the gateway [serves](Self::serve).
    #[must_use]
    pub fn examiner(&self, node: &Node) -> Examiner {
        Examiner::resident(
            node,
            self.history.clone(),
            self.has_other_seeds,
            self.keys.iter().flat_map(Keys::watch_refusals).collect(),
            self.start_check.clone(),
            self.programs.clone(),
        )
    }

    /// Shows the programs of this node's daemon.
    ///
    /// They can be changed if requests need a token, and if only this machine reaches the gateway or `allow_remote` allows it.
    pub fn show_programs(
        &mut self,
        daemon: AskDaemon,
        log_refusal: LogRefusal,
        allow_remote: bool,
    ) {
        self.programs.log_refusal = Some(log_refusal);
        self.programs.daemon = Some(daemon);
        self.programs.is_allowed |= allow_remote;
    }

    /// Serves the instances of this node's daemon, at this listener too.
    ///
    /// # Errors
    /// The listener cannot be used.
    pub fn serve_instances(
        &mut self,
        listener: std::net::TcpListener,
        host: Arc<dyn Host>,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = Listener {
            address: listener.local_addr()?,
            socket: TcpListener::from_std(listener)?,
            guard: Guard::new(Tokens::default(), None),
            client_sockets: None,
            tls: None,
            is_private: true,
        };
        self.private = Some((listener, Arc::new(Tenants::new(host))));
        Ok(())
    }

    /// The URL of the live page, if the gateway has a public listener.
    #[must_use]
    pub fn url(&self) -> Option<String> {
        let listener = self.public.as_ref()?;
        let scheme = if listener.tls.is_some() {
            "https"
        } else {
            "http"
        };
        Some(format!("{scheme}://{}/", listener.address))
    }

    /// Returns a future that serves a node until it closes, and a handle to drain it first.
    pub fn serve(self, node: Node) -> (impl Future<Output = ()>, Drain) {
        let examiner = self.examiner(&node);
        let (private, tenants) = self.private.unzip();
        let listeners: Vec<Listener> = self.public.into_iter().chain(private).collect();
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        // A daemon keeps a share for its programs. Each listener has its own, so idle clients at one cannot starve the other.
        let shares = listeners.len() + usize::from(tenants.is_some());
        let limits = limits(files / shares.max(1));
        let api = Api::new(
            node.clone(),
            self.expects_others,
            self.public_url,
            self.programs,
            examiner,
            limits,
        );
        let shared = Drain {
            api: Arc::new(api),
            sessions: Arc::new(transports::Sessions::new(node.memory())),
            tenants,
            connected: Arc::default(),
        };
        let drain = shared.clone();
        let serving = async move {
            let pruning = async {
                // Many daemons never have a client, and until one comes there is nothing to prune.
                shared.api.sample_rates();
                while timeout(rates::INTERVAL, shared.connected.notified())
                    .await
                    .is_err()
                {
                    shared.api.sample_rates();
                }
                let mut ticks = interval(PRUNE_INTERVAL);
                loop {
                    ticks.tick().await;
                    shared.apis().for_each(|api| api.prune());
                    shared.api.sample_rates();
                }
            };
            let renewing = async {
                match self.keys.and_then(|keys| keys.certificate) {
                    Some(certificate) => certificate.follow(&node).await,
                    None => std::future::pending().await,
                }
            };
            let accepting = listeners
                .iter()
                .map(|listener| listener.accept(&shared, limits.all, &self.history));
            tokio::select! {
                biased;
                _ = node.closed() => {}
                () = pruning => {}
                () = renewing => {}
                () = self.history.follow(&node) => {}
                () = shared.api.follow_standing() => {}
                _ = join_all(accepting), if !listeners.is_empty() => {}
            }
        };
        (serving, drain)
    }
}
