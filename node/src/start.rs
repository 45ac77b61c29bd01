//! From a builder to a running node, in the current runtime or on a thread of its own.
//!
//! This is the one place that knows all parts of the library, and wires them together.
//! A node's own thread ends when the node is closed, by whatever cause.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use rolecast_membership::{Attached, Epoch, Identity, NodeId, Record};
use rolecast_protocol::{Config, Engine, Limits};
use rolecast_transport::{BindError, NodeKey, Transport, TransportConfig};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tracing::subscriber::NoSubscriber;
use tracing::{Instrument as _, dispatcher};

use crate::electors::size::Size;
use crate::electors::{Agent, Electors, SeatNumber, Store, serve};
use crate::error::StartError;
use crate::jobs::Backlogs;
use crate::kept::{self, Keepers, OpenStore};
#[cfg(unix)]
use crate::node::attach::{Attachment, Credentials};
use crate::node::builder::NodeBuilder;
use crate::node::driver::{Driver, Network};
use crate::node::identity_lock::IdentityLock;
use crate::node::joining::JoinState;
use crate::node::layer::{Core, Layers};
use crate::node::own_address::OwnAddress;
use crate::node::resolve::Resolver;
use crate::node::seeds::Seeds;
use crate::node::shared::Shared;
use crate::node::state_dir::{StateDir, beside_the_runtime};
use crate::node::surroundings::Surroundings;
use crate::node::trust::{self, OwnTrust, TrustSource};
use crate::node::{Node, OwnThread};
use crate::runtime::clock::{Clock, deadline_in};

impl NodeBuilder {
    /// Starts the node in the current tokio runtime, or on [a thread of its own](NodeBuilder::own_thread).
    ///
    /// Resolves when the node listens; it finds the others by itself.
    /// Cancel safe: a start that was dropped leaves no task behind.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do; nothing was sent.
    pub async fn start(self) -> Result<Node, StartError> {
        start(self).await
    }

    /// Fails as a start would, as far as that can be told without changing anything, and while an earlier incarnation still runs.
    ///
    /// It blocks its thread while it reads files. Attaching is not checked.
    pub(crate) fn check(self) -> Pin<Box<dyn Future<Output = Result<(), StartError>>>> {
        Box::pin(check(self))
    }
}

/// The steps of [`start_in_current_runtime`] that can be refused, in the same order.
async fn check(mut builder: NodeBuilder) -> Result<(), StartError> {
    let elector = elector_seat(&builder)?;
    let resolver = builder.surroundings.resolver.clone();
    let seeds = Seeds::parse(&builder.seeds, resolver.clone())?;
    let listen = OwnAddress::look_up(&resolver, &builder)
        .await?
        .listen(&seeds);
    let directories = [builder.state_dir.clone(), builder.store.clone()];
    let state = builder
        .state_dir
        .take()
        .map(StateDir::inspect)
        .transpose()?;
    let key = || {
        let stored = state.as_ref().map_or(Ok(None), StateDir::stored_key)?;
        Ok(stored.unwrap_or_else(NodeKey::generate))
    };
    let source = std::mem::replace(&mut builder.trust, TrustSource::None);
    let trust = OwnTrust::load(source, key)?.trust;
    if trust.may().is_guest() && elector.is_some() {
        return Err(trust::needs_secret("an elector"));
    }
    record(&builder, trust.node_id(), listen).check()?;
    if let Some(state) = &state {
        if elector.is_some() {
            Store::check(state)?;
        }
        state.stored_epoch()?;
    }
    if let Some(path) = &builder.store {
        let elector = elector.map(|flag| (flag.seat, Size::at_start(flag, None)));
        OpenStore::check(path, &store_config(&builder, path, elector)?)?;
    }
    builder.surroundings.revocation_files(directories).read()?;
    match UdpSocket::bind(listen) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            Err(BindError::of(listen, error).into())
        }
        _ => Ok(()),
    }
}

/// Starts what the builder describes.
///
/// An `async fn` is compiled in the crate that polls it, together with all that it spawns.
/// Behind this plain function and its box, the node is compiled once, in this crate.
#[inline(never)]
fn start(builder: NodeBuilder) -> Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send>> {
    Box::pin(async move {
        if builder.own_thread && !builder.surroundings.are_simulated() {
            start_on_own_thread(builder).await
        } else {
            start_in_current_runtime(builder).await
        }
    })
}

/// Starts the node in the current runtime.
///
/// Everything that can be refused is checked before the socket is opened, and the epoch is used up last.
/// A step that can be refused has its counterpart in [`check`], except for the lock, which the running incarnation holds.
async fn start_in_current_runtime(mut builder: NodeBuilder) -> Result<Node, StartError> {
    let elector = elector_seat(&builder)?;
    #[cfg(feature = "simulation")]
    builder.add_simulated_seeds();
    let is_seedless = builder.seeds.is_empty() && builder.daemon_socket.is_none();
    let mut surroundings = std::mem::take(&mut builder.surroundings);
    builder.limits = builder.limits.workable();
    let state_dir = surroundings.state_dir(builder.state_dir.clone());
    let key_file = builder.trust.key_file();
    let key_file = key_file.filter(|_| !surroundings.are_simulated());
    let lock = IdentityLock::take(state_dir.clone(), key_file).await?;
    #[cfg(unix)]
    let attachment = attach(&mut builder, &mut surroundings).await?;
    let (own, mut seeds) = look_up_names(&mut builder, surroundings.resolver.clone()).await?;
    let listen = own.listen(&seeds);
    let source = std::mem::replace(&mut builder.trust, TrustSource::None);
    let simulated_dir = simulated_state_dir(&builder, elector);
    let key = surroundings.key(simulated_dir.as_deref());
    let (state, own_trust) = identity(source, state_dir, key).await?;
    let trust = own_trust.trust.clone();
    let id = trust.node_id();
    if trust.may().is_guest() {
        if elector.is_some() {
            return Err(trust::needs_secret("an elector"));
        }
        // It names itself as its daemon until it has found one.
        builder.daemon = Some(id);
        builder.has_direct_links = false;
        builder.may = trust.may();
    }
    let mut record = record(&builder, id, listen);
    if !surroundings.are_simulated() {
        record.secrets = trust.secrets();
        record.set_vitals(&crate::node::driver::vitals::initial(
            &trust,
            builder.profile,
        ));
    }
    record.check()?;
    let store = match elector {
        Some(_) => elector_store(&mut surroundings, state.clone(), simulated_dir).await?,
        None => None,
    };
    let elector = elector.map(|flag| (flag.seat, Size::at_start(flag, store.as_ref())));
    let directories = [builder.state_dir.clone(), builder.store.clone()];
    let kept_store = open_store(&mut builder, elector, &mut surroundings).await?;
    let revocation_files = surroundings.revocation_files(directories);
    let revocations = revocation_files.load().await?;
    trust.set_revoked(revocations.iter().map(|revocation| revocation.id).collect());
    let epoch = next_epoch(state.clone(), &mut surroundings).await?;

    let seed = surroundings.engine_seed();
    #[cfg(feature = "canaries")]
    let canary = surroundings.canary();
    let own_clock = surroundings.clock();
    let tasks = surroundings.tasks()?;
    let (mut config, witnessed) = surroundings.transport(listen, trust, epoch);
    fit_transport(&mut config, &builder.limits);
    let span = tracing::error_span!("node", %id);
    let transport = span.in_scope(|| Transport::bind(config))?;
    let local = transport.local_addr();
    seeds.dial_from(local);
    let addr = own.advertised(local, &mut seeds).instrument(span).await;
    record.identity = Identity { id, epoch, addr };

    let clock = Clock::start(own_clock);
    let (electors, agent_commands) = Electors::new(builder.profile);
    let layers = Layers {
        consensus: Box::new(electors),
        jobs: Box::new(Backlogs::default()),
        kept: Box::new(Keepers::default()),
    };
    let limits = builder.limits.clone();
    let join_state = JoinState::new(is_seedless, seeds.unknown());
    join_state.set_dialled_seeds(&seeds.addrs(), addr);
    if seeds.have_names() {
        join_state.set_seed_addrs(seeds.addrs().into_iter().collect());
    }
    let shared = Shared::new(
        &record,
        limits,
        builder.memory,
        clock.clone(),
        join_state,
        layers,
        own_trust,
    );
    let config = Config::new(record, seeds.addrs(), builder.profile, builder.limits);
    #[cfg(feature = "canaries")]
    let config = Config { canary, ..config };
    let mut engine = Engine::new(config, seed, clock.now());
    if revocation_files.exist() {
        engine.set_stored_revocations(0);
    }
    if !revocations.is_empty() {
        engine.add_revocations(clock.now(), revocations);
    }
    shared.set_tasks(tasks.clone());
    let network = Network {
        transport,
        witnessed,
    };
    Driver::new(
        Arc::clone(&shared),
        engine,
        clock,
        network,
        state,
        revocation_files,
        lock,
    )
    .spawn(&tasks);
    tasks.spawn(boxed(seeds.follow(Arc::clone(&shared), seed)));
    let span = tracing::error_span!("node", %id);
    let agent = Agent::new(&Core::new(&shared), agent_commands);
    tasks.spawn(boxed(agent.run()).instrument(span.clone()));
    tasks.spawn(boxed(kept::report_attempts(Core::new(&shared))).instrument(span.clone()));
    if shared.trust.needs_watching() {
        tasks.spawn(boxed(trust::watch(Arc::clone(&shared))).instrument(span.clone()));
    }
    #[cfg(unix)]
    if let Some(attachment) = attachment {
        tasks.spawn(boxed(attachment.keep(Arc::clone(&shared))).instrument(span.clone()));
    }
    if let Some((seat, size)) = elector {
        let voting = serve(Core::new(&shared), seat, size, store, seed);
        tasks.spawn(boxed(voting).instrument(span.clone()));
    }
    if let Some(store) = kept_store {
        tasks.spawn(boxed(kept::serve(Core::new(&shared), store)).instrument(span));
    }
    Ok(Node::new(shared, addr))
}

/// Erases a task's type, because tokio's code for a task is compiled once for each type.
fn boxed(
    task: impl Future<Output = ()> + Send + 'static,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(task)
}

/// Attaches to the daemon, if the builder says so.
#[cfg(unix)]
async fn attach(
    builder: &mut NodeBuilder,
    surroundings: &mut Surroundings,
) -> Result<Option<Attachment>, StartError> {
    let Some(socket) = builder.daemon_socket.take() else {
        return Ok(None);
    };
    let state_dir = surroundings.state_dir(builder.state_dir.clone());
    let credentials = match (
        std::mem::replace(&mut builder.trust, TrustSource::None),
        state_dir,
    ) {
        (TrustSource::None, None) => Credentials::Key(surroundings.key(None)),
        (TrustSource::None, Some(dir)) => {
            Credentials::Key(beside_the_runtime(move || StateDir::open(dir)?.key()).await?)
        }
        (own, dir) => {
            let own = identity(own, dir, surroundings.key(None)).await?.1;
            if own.trust.may().is_guest() {
                return Err(trust::needs_secret("attaching at a daemon's socket"));
            }
            let credentials = Credentials::Own(own.trust.clone());
            builder.trust = TrustSource::Loaded(Box::new(own));
            credentials
        }
    };
    let attachment = Attachment::open(socket, credentials, builder).await?;
    if matches!(builder.trust, TrustSource::None) {
        builder.trust = TrustSource::Loaded(Box::new(OwnTrust::fixed(attachment.trust())));
    }
    Ok(Some(attachment))
}

/// Resolves the node's own address and the seeds concurrently.
///
/// The builder is borrowed mutably because it is not `Sync` in a simulation, and the future must be `Send`.
async fn look_up_names(
    builder: &mut NodeBuilder,
    resolver: Resolver,
) -> Result<(OwnAddress, Seeds), StartError> {
    let mut seeds = Seeds::parse(&builder.seeds, resolver.clone())?;
    let deadline = deadline_in(SEED_LOOKUP_TIMEOUT);
    let seeds_known = async {
        seeds.look_up(deadline, SEED_LOOKUP_GRACE, |_| ()).await;
        Ok(())
    };
    let (own, ()) = tokio::try_join!(OwnAddress::look_up(&resolver, builder), seeds_known)?;
    Ok((own, seeds))
}

async fn next_epoch(
    state: Option<StateDir>,
    surroundings: &mut Surroundings,
) -> Result<Epoch, StartError> {
    match state {
        Some(state) => beside_the_runtime(move || state.next_epoch()).await,
        None => Ok(surroundings.epoch()),
    }
}

/// The node's checked seat, if the node is an elector.
fn elector_seat(builder: &NodeBuilder) -> Result<Option<SeatNumber>, StartError> {
    let Some((seat, seats)) = builder.elector else {
        return Ok(None);
    };
    let number = SeatNumber::new(seat, seats)?;
    number.check(&builder.limits)?;
    if seats > 1 && !builder.surroundings.has_disk(builder.state_dir.as_deref()) {
        return Err(StartError::NoStateDir);
    }
    Ok(Some(number))
}

/// The state directory on a simulated machine, which gives one of several electors a directory even if the test names none.
fn simulated_state_dir(builder: &NodeBuilder, elector: Option<SeatNumber>) -> Option<PathBuf> {
    let needs_one = elector.is_some_and(|number| number.seats > 1);
    let named = builder.state_dir.clone();
    named.or_else(|| needs_one.then(|| "state".into()))
}

/// Where an elector stores what it remembers: in the state directory, or at its `path` on a simulated disk.
#[cfg_attr(not(feature = "simulation"), expect(unused_variables))]
async fn elector_store(
    surroundings: &mut Surroundings,
    state: Option<StateDir>,
    path: Option<PathBuf>,
) -> Result<Option<Store>, StartError> {
    #[cfg(feature = "simulation")]
    if let Some(disk) = surroundings.disk.clone()
        && let Some(path) = path
    {
        return Store::simulated(disk, path, surroundings.engine_seed()).map(Some);
    }
    match state {
        Some(state) => Store::open(state, surroundings.engine_seed())
            .await
            .map(Some),
        None => Ok(None),
    }
}

/// Opens the directory for kept messages, if the builder names one.
async fn open_store(
    builder: &mut NodeBuilder,
    elector: Option<(u8, Size)>,
    surroundings: &mut Surroundings,
) -> Result<Option<OpenStore>, StartError> {
    let Some(path) = builder.store.take() else {
        return Ok(None);
    };
    let config = store_config(builder, &path, elector)?;
    let config = rolecast_kept::Config {
        seed: surroundings.engine_seed(),
        ..config
    };
    let wall_ms = Clock::start(surroundings.clock()).wall_ms();
    #[cfg(feature = "simulation")]
    if let Some(disk) = &surroundings.disk {
        let disk = disk.store(&path, config.seed);
        return OpenStore::simulated(path, disk, config, wall_ms).map(Some);
    }
    if surroundings.are_simulated() {
        return Err(unusable_store(&path, "this simulated node has no disk"));
    }
    let open = move || OpenStore::open(path, config, wall_ms);
    beside_the_runtime(open).await.map(Some)
}

/// The settings of the keeper, without its seed.
fn store_config(
    builder: &NodeBuilder,
    path: &Path,
    elector: Option<(u8, Size)>,
) -> Result<rolecast_kept::Config, StartError> {
    let Some((seat, size)) = elector else {
        return Err(unusable_store(
            path,
            "only an elector keeps messages: make this node one, such as 1/1 on a single machine",
        ));
    };
    Ok(rolecast_kept::Config {
        seat,
        seats: size.seats,
        bytes_max: builder.store_bytes_max,
        ids_max: rolecast_kept::ids_max(builder.store_bytes_max, builder.memory.limit()),
        turn_work: rolecast_kept::TURN_WORK,
        seed: 0,
    })
}

fn unusable_store(path: &Path, problem: &str) -> StartError {
    StartError::Store {
        path: path.to_owned(),
        problem: problem.to_owned(),
    }
}

/// Adjusts the transport's limits to the engine's.
fn fit_transport(config: &mut TransportConfig, limits: &Limits) {
    let payload_bytes_max = limits.payload_bytes_max.max(FRAME_BYTES_MIN);
    config.limits.data_frame_bytes_max = payload_bytes_max + FRAME_OVERHEAD_BYTES;
    // When a link is full, the engine waits for the transport to report written bytes.
    let quiet = config.limits.written_bytes_quiet;
    config.limits.written_bytes_quiet = quiet.min(limits.link_bytes_max / 2).max(1);
}

/// Opens the state directory and loads the credentials; `fresh` is the key if none is stored.
async fn identity(
    source: TrustSource,
    state_dir: Option<PathBuf>,
    fresh: NodeKey,
) -> Result<(Option<StateDir>, OwnTrust), StartError> {
    let on_disk = state_dir.is_some() || !source.files().is_empty();
    let identify = move || {
        let state = state_dir.map(StateDir::open).transpose()?;
        let key = || state.as_ref().map_or(Ok(fresh), StateDir::key);
        let trust = OwnTrust::load(source, key)?;
        Ok((state, trust))
    };
    if on_disk {
        beside_the_runtime(identify).await
    } else {
        identify()
    }
}

/// The node's record, with a placeholder for the epoch.
fn record(builder: &NodeBuilder, id: NodeId, addr: SocketAddr) -> Record {
    let epoch = Epoch(0);
    Record {
        site: builder.site.clone(),
        host: builder.host.clone(),
        service: builder.service.clone(),
        labels: builder.labels.clone(),
        attached: builder.daemon.map(|daemon| {
            Box::new(Attached {
                daemon,
                is_dialable: builder.has_direct_links,
                may: builder.may.clone(),
            })
        }),
        ..Record::new(Identity { id, epoch, addr })
    }
}

/// How long a start waits for the names of seeds while no seed's address is known; the lookups continue after the start.
const SEED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits for further names once one address is known, which is where the mesh may be found.
const SEED_LOOKUP_GRACE: Duration = Duration::from_millis(200);
/// Batches of small messages and destination sets of large roles need this frame size, however small the payload limit is.
const FRAME_BYTES_MIN: usize = 1 << 20;
/// What a frame may have beyond the largest payload.
const FRAME_OVERHEAD_BYTES: usize = 64 << 10;

type Started = oneshot::Sender<Result<Node, StartError>>;

/// Starts what the builder describes on a thread of its own; needs no runtime.
async fn start_on_own_thread(builder: NodeBuilder) -> Result<Node, StartError> {
    let (started, node) = oneshot::channel();
    // A subscriber that is set for the caller's thread applies to the node's thread too.
    let log = dispatcher::get_default(Clone::clone);
    let work = move || {
        if log.is::<NoSubscriber>() {
            run(builder, started);
        } else {
            dispatcher::with_default(&log, || run(builder, started));
        }
    };
    let thread = thread::Builder::new().name(NAME.to_owned());
    let thread = thread.spawn(work).map_err(StartError::Thread)?;
    let died = || Err(StartError::Thread(io::Error::other("the thread panicked")));
    let node = node.await.unwrap_or_else(|_| died())?;
    node.runs_on(OwnThread(thread));
    Ok(node)
}

/// Runs a node to its end.
fn run(builder: NodeBuilder, mut started: Started) {
    let runtime = match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        // The caller may have gone.
        Err(error) => return drop(started.send(Err(StartError::Thread(error)))),
    };
    runtime.block_on(async {
        let node = tokio::select! {
            biased;
            () = started.closed() => return,
            node = start_in_current_runtime(builder) => node,
        };
        let closed = node.as_ref().map(|node| {
            let shared = node.shared();
            shared.set_own_runtime(Handle::current());
            shared.watch_closed()
        });
        let closed = closed.ok();
        // If the caller has gone, the node is dropped here, and leaves.
        drop(started.send(node));
        if let Some(mut closed) = closed {
            let _ = closed.wait_for(|closed| *closed).await;
        }
    });
    // The node is closed, and a silent name service must not delay the end of the thread.
    runtime.shutdown_background();
}

/// What debuggers and `top` show.
const NAME: &str = "rolecast";
