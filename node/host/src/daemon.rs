//! The one task that owns the programs and the attached nodes.
//!
//! It sleeps until a child exits, a message arrives on the socket, the mesh changes or a tick is due, and then reconciles every program.
//! It never waits for a disk or a name service, but leaves such work to the [background](crate::background).
//! `attached` handles the attached processes, `requests` the commands, and `reload` a changed configuration.

mod attached;
mod reload;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use nix::fcntl::{Flock, FlockArg};
use rolecast::internal::check_directory;
use rolecast::{Node, NodeId, RoleName};
use rolecast_transport::attach::ToDaemon;
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::reload::Reloads;
pub use self::reload::{Reloaded, ReloadedKeys};
use crate::admission::{Admissions, Identity, Mesh, Uids, admitted_users, uids_of, users_of};
use crate::background::Background;
use crate::checks::Probe;
use crate::control::{
    Action, Exit, HttpPlaces, LastReload, ProcessStatus, Request, Response, State,
};
use crate::demand::Demand;
use crate::guardian::service::find_user;
use crate::guardian::tree::ProcessTable;
use crate::instance::{AttachedNodes, Processes};
use crate::operator::Operator;
use crate::process;
use crate::program::{ChangeFiles, ReconcileContext, Supervised};
use crate::refusals::Refusals;
use crate::remote::serve::Server;
use crate::settings::Settings;
use crate::socket::{self, Peer};
use crate::store::{Store, create_public};
use crate::system;
use crate::tenants::Tenants;

/// A daemon that has locked its directory and bound its socket, and is not running yet.
#[derive(Debug)]
pub struct Daemon {
    settings: Settings,
    programs: BTreeMap<String, Supervised>,
    users: BTreeSet<u32>,
    uids: Uids,
    listener: UnixListener,
    children: Signal,
    lock: Flock<File>,
    tenants: Tenants,
    inputs: (mpsc::Sender<Input>, mpsc::Receiver<Input>),
    /// Events from adopting the programs that were already running.
    events: Vec<Event>,
}

/// What happens on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields say what they are")]
pub enum Event {
    /// A process was started.
    Started {
        program: String,
        process: ProcessStatus,
    },
    /// It has become ready.
    Ready {
        program: String,
        process: ProcessStatus,
    },
    /// It has exited after it was told to stop.
    Stopped {
        program: String,
        process: ProcessStatus,
    },
    /// It has failed, or could not be started.
    Failed {
        program: String,
        process: ProcessStatus,
        exit: Exit,
    },
    /// An operator has ordered a change from another machine; the text says who and what.
    Ordered(String),
    /// A change from another machine was refused; the text says who, what and why.
    Refused(String),
    /// A reload has applied these: `tokens`, `certificate`.
    Applied(Vec<String>),
    /// A warning for the operator.
    Warning(String),
}

/// What other tasks send to the daemon's task.
#[derive(Debug)]
pub(crate) enum Input {
    Connected(Peer),
    Message(Peer, ToDaemon),
    /// A process has sent a line for which it is refused, with this reason.
    Unreadable(Peer, String),
    Disconnected {
        connection: u64,
        by_peer: bool,
    },
    /// A message waits for a holder of this role.
    Demanded(RoleName),
    /// In these queues jobs wait for a worker.
    Backlogs(BTreeSet<String>),
    /// An authorized request from another machine.
    Request(Request, oneshot::Sender<Response>),
    /// For [`Event::Ordered`].
    Ordered(String),
    /// For [`Event::Refused`].
    Refused(String),
    CheckFinished {
        mark: String,
        outcome: Result<(), String>,
    },
    /// The files of a command have been read, and those of a deploy are in the store.
    FilesRead {
        name: String,
        action: Action,
        files: Box<ChangeFiles>,
        reply: oneshot::Sender<Response>,
    },
}

/// What a daemon needs from the other parts of its node.
pub trait Hooks: Send + Sync {
    /// Reads the configuration again. It may block.
    ///
    /// # Errors
    /// The file cannot be used.
    fn read_settings(&self) -> Result<Reloaded, String>;

    /// Reads the HTTP tokens and the HTTPS certificate again, and applies each that can be used. It may block.
    fn reload_keys(&self) -> ReloadedKeys;

    /// The answer to [`findings`](crate::control::findings).
    fn findings(&self) -> BoxFuture<'_, Value>;

    /// The answer to [`failed_nodes`](crate::control::failed_nodes).
    fn failed_nodes(&self) -> Vec<(NodeId, SocketAddr)>;

    /// The answer to [`http_places`](crate::control::http_places), without the URL for the daemon's programs.
    fn http_places(&self) -> BoxFuture<'_, HttpPlaces>;
}

/// The state of a running daemon.
struct Supervisor {
    node: Node,
    settings: Settings,
    hooks: Arc<dyn Hooks>,
    background: Background,
    reloads: Reloads,
    last_reload: LastReload,
    programs: BTreeMap<String, Supervised>,
    admissions: Admissions,
    /// The generation of the daemon's trust when certificates were last renewed.
    trust_generation: u64,
    operators: watch::Sender<Vec<Operator>>,
    demand: Demand,
    /// The queues in which jobs waited, until the next step.
    backlogs: BTreeSet<String>,
    attached: AttachedNodes,
    /// Whether the roles of an attached node may have changed.
    are_roles_stale: bool,
    tenants: Tenants,
    inputs: mpsc::Sender<Input>,
    events: Vec<Event>,
    tasks: JoinSet<()>,
    /// Refusals at the socket.
    local_refusals: Refusals,
    /// Refusals of orders from other machines.
    remote_refusals: Refusals,
}

impl Daemon {
    /// Fails as [`open`](Self::open) would, unless that is for another daemon; returns the warnings about stored states and the programs' users. It blocks, and changes nothing.
    ///
    /// # Errors
    /// The directory, the socket or a configured user cannot be used.
    pub fn check(settings: &Settings) -> Result<Vec<String>, String> {
        let directory = &settings.directory;
        settings.check_system()?;
        users_of(settings)?;
        check_directory(directory).map_err(|error| unwritable(directory, &error))?;
        socket::check(&settings.socket)?;
        let warning = |name: String| {
            let store = Store::new(directory, &name);
            let why = store.load().err()?;
            Some(store.unusable(&why, settings.programs.contains_key(&name)))
        };
        let mut warnings = Vec::from_iter(Store::names(directory).into_iter().filter_map(warning));
        for (name, program) in &settings.programs {
            if let Some(Err(why)) = program.user.as_deref().map(find_user) {
                warnings.push(format!("{name} cannot be started: {why}"));
            }
        }
        Ok(warnings)
    }

    /// Locks the directory, binds the socket, and adopts the programs that an earlier daemon left running.
    ///
    /// From here on this process inherits the orphans of its programs, and no other part of it may wait for children.
    /// The listener is where its instances look for the gateway, which serves them as [`tenants`](Self::tenants).
    ///
    /// # Errors
    /// The directory, the socket or a configured user cannot be used.
    pub async fn open(settings: Settings) -> Result<(Self, TcpListener), String> {
        let directory = &settings.directory;
        let shown = settings.directory.display();
        settings.check_system()?;
        let users = users_of(&settings)?;
        // A user who could open the file could lock it.
        let create = |()| {
            File::options()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(directory.join(".lock"))
        };
        let file = create_public(directory).and_then(create);
        let file = file.map_err(|error| unwritable(directory, &error))?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|_| format!("another daemon runs the programs in {shown}: stop it, or give this one its own `state-dir`"))?;
        let mut programs = BTreeMap::new();
        let mut events = Vec::new();
        let table = ProcessTable::read();
        for (name, program) in &settings.programs {
            programs.insert(
                name.clone(),
                Supervised::open(name, program.clone(), directory, &table, &mut events),
            );
        }
        for name in Store::names(directory) {
            if !programs.contains_key(&name) {
                programs.extend(
                    Supervised::open_removed(&name, directory, &table, &mut events)
                        .map(|removed| (name, removed)),
                );
            }
        }
        let children = signal(SignalKind::child()).map_err(|error| error.to_string())?;
        system::current()
            .adopt_orphans()
            .map_err(|error| error.to_string())?;
        let listener = socket::bind(&settings.socket).await?;
        let inputs = mpsc::channel(INPUTS_MAX);
        let (tenants, gateway) = Tenants::open(directory, inputs.0.clone()).map_err(|error| {
            format!("the daemon cannot listen on loopback for its programs: {error}")
        })?;
        for program in programs.values_mut() {
            program.register_tenants(&tenants);
        }
        let uids = uids_of(&settings, &programs);
        tenants.set_users(admitted_users(&users, &uids, &programs));
        let daemon = Daemon {
            uids,
            settings,
            programs,
            users,
            listener,
            children,
            lock,
            tenants,
            inputs,
            events,
        };
        Ok((daemon, gateway))
    }

    /// Its instances, for the gateway.
    #[must_use]
    pub fn tenants(&self) -> Tenants {
        self.tenants.clone()
    }

    /// Whether its programs cannot outlive it, so that it stops them before it ends.
    #[must_use]
    pub fn ends_container() -> bool {
        process::ends_container()
    }

    /// Runs the programs until `end` resolves or the node is closed; they go on running after that, unless the settings say otherwise, the machine shuts down or it [ends a container](Self::ends_container).
    ///
    /// `events` gets what happens.
    pub async fn run(
        mut self,
        node: Node,
        mesh: Mesh,
        hooks: Arc<dyn Hooks>,
        events: mpsc::Sender<Event>,
        end: impl Future<Output = ()>,
    ) {
        let stops_programs = self.settings.stops_programs || process::ends_container();
        let _lock = self.lock;
        let (inputs, mut next_input) = self.inputs;
        let mut end = std::pin::pin!(end);
        let mut is_shutting_down = false;
        let mut mesh_events = node.watch();
        let (operators, known) = watch::channel(self.settings.operators.clone());
        let server = Server::new(
            node.clone(),
            known,
            inputs.clone(),
            &self.settings.directory,
        );
        let mut supervisor = Supervisor {
            admissions: Admissions::new(&node, mesh, self.users, self.uids).await,
            trust_generation: 0,
            operators,
            demand: Demand::default(),
            backlogs: BTreeSet::new(),
            node,
            settings: self.settings,
            hooks,
            background: Background::default(),
            reloads: Reloads::default(),
            last_reload: LastReload::default(),
            programs: self.programs,
            attached: AttachedNodes::new(),
            are_roles_stale: false,
            tenants: self.tenants,
            inputs: inputs.clone(),
            events: self.events,
            tasks: JoinSet::new(),
            local_refusals: Refusals::default(),
            remote_refusals: Refusals::default(),
        };
        supervisor.tasks.spawn(socket::serve_and_rebind(
            self.listener,
            supervisor.settings.socket.clone(),
            inputs,
        ));
        supervisor.tasks.spawn(server.run());
        loop {
            // A step costs time for each instance and member, so all pending events and inputs share one.
            for _ in 0..INPUTS_MAX {
                match (
                    mesh_events.next().now_or_never().flatten(),
                    next_input.try_recv().ok(),
                ) {
                    (None, None) => break,
                    (event, input) => {
                        event.inspect(|event| supervisor.on_mesh_event(event));
                        input
                            .into_iter()
                            .for_each(|input| supervisor.on_input(input));
                    }
                }
            }
            if std::mem::take(&mut supervisor.are_roles_stale) {
                supervisor.refresh_roles().await;
            }
            supervisor.reconcile();
            for event in supervisor.events.drain(..) {
                // An output that is not read must not block supervision.
                let _ = events.try_send(event);
            }
            if is_shutting_down && supervisor.programs.values().all(Supervised::is_inactive) {
                break;
            }
            tokio::select! {
                biased;
                () = &mut end, if !is_shutting_down => {
                    if !stops_programs && !process::is_machine_stopping().await {
                        break;
                    }
                    is_shutting_down = true;
                    for program in supervisor.programs.values_mut() {
                        program.cancel_change("was not changed, because the daemon is stopping");
                        program.is_shutting_down = true;
                    }
                }
                // These two only wake the loop: `reconcile` reaps the children and collects the results.
                _ = self.children.recv() => {}
                () = supervisor.background.finished() => {}
                event = mesh_events.next() => match event {
                    Some(event) => supervisor.on_mesh_event(&event),
                    None => break,
                },
                Some(input) = next_input.recv() => supervisor.on_input(input),
                () = sleep(supervisor.tick_interval()) => {}
            }
        }
        // If the disk hangs, the next daemon still finds the instances by their guardians.
        let _ = timeout(SAVED_WITHIN, supervisor.finish_saving()).await;
    }
}

impl Supervisor {
    async fn finish_saving(&mut self) {
        while self.programs.values().any(Supervised::is_saving) {
            self.background.finished().await;
            for program in self.programs.values_mut() {
                program.save(&self.background, &mut self.events);
            }
        }
    }

    /// Reaps the children that have exited, and reconciles every program.
    fn reconcile(&mut self) {
        process::reap_all();
        self.advance_reloads();
        self.renew_certificates();
        let mut probes = Vec::new();
        let mut cx = ReconcileContext {
            now: Instant::now(),
            settings: &self.settings,
            attached: &self.attached,
            tenants: &self.tenants,
            processes: &Processes::new(ProcessTable::read),
            background: &self.background,
            uids: &mut self.admissions.uids,
            backlogs: &std::mem::take(&mut self.backlogs),
            events: &mut self.events,
            probes: &mut probes,
        };
        let stopping = self
            .programs
            .values()
            .filter(|program| program.is_stopping_all());
        let needed: BTreeSet<String> = stopping
            .flat_map(|program| program.program().after.clone())
            .collect();
        let not_ready = self
            .programs
            .iter()
            .filter(|(_, program)| !program.is_serving());
        let not_ready: BTreeSet<String> = not_ready.map(|(name, _)| name.clone()).collect();
        for (name, program) in &mut self.programs {
            let pending_dependency = program
                .program()
                .after
                .iter()
                .find(|other| not_ready.contains(*other))
                .cloned();
            program.reconcile(
                &mut cx,
                pending_dependency.as_deref(),
                needed.contains(name),
            );
        }
        let configured = &self.settings.programs;
        // A reload counts on the programs that were there when it began to read.
        if self.reloads.waiting.is_empty() {
            self.programs.retain(|name, program| {
                configured.contains_key(name) || !program.is_inactive() || program.is_saving()
            });
        }
        // The set keeps each finished task until it is joined.
        while self.tasks.try_join_next().is_some() {}
        for probe in probes {
            self.tasks
                .spawn(check(self.node.clone(), probe, self.inputs.clone()));
        }
        self.update_demand();
        let Admissions { users, uids, .. } = &self.admissions;
        self.tenants
            .set_users(admitted_users(users, uids, &self.programs));
    }

    /// Starts the on-demand programs that others wait for, and listens for what the mesh wants.
    fn update_demand(&mut self) {
        let waiting = self
            .programs
            .values()
            .filter(|program| program.is_waiting());
        let needed: Vec<String> = waiting
            .flat_map(|program| program.program().after.clone())
            .collect();
        for name in needed {
            if let Some(program) = self.programs.get_mut(&name) {
                program.wake(Instant::now());
            }
        }
        let roles = self.programs.values().flat_map(Supervised::offered_roles);
        let idle_stopping = self
            .programs
            .values()
            .flat_map(|program| program.idle_stopping_nodes(&self.attached));
        self.demand.offer(
            roles.collect(),
            idle_stopping.collect(),
            &self.node,
            &self.inputs,
            &mut self.tasks,
        );
        if self.programs.values().any(Supervised::can_scale_up) {
            self.demand
                .poll_queues(&self.node, &self.inputs, &mut self.tasks);
        }
    }

    /// How long it may sleep when nothing happens.
    fn tick_interval(&self) -> Duration {
        let is_steady = |program: &Supervised| {
            matches!(program.state(), State::Ready | State::Idle | State::Stopped)
                && program.runs().all(|run| !run.is_stopping)
        };
        if self.programs.is_empty() && self.attached.is_empty() {
            TICK_EMPTY
        } else if self.programs.values().all(is_steady) {
            TICK_STEADY
        } else {
            TICK_BUSY
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
            // Each message is checked, because a reload may have removed the user since it connected.
            Input::Connected(peer) | Input::Message(peer, _)
                if !self.admissions.admits(peer.uid, &self.programs) =>
            {
                let why = format!(
                    "the user {} may not use this daemon: add it to `attach-users` in the daemon's configuration",
                    peer.uid
                );
                self.refuse(&peer, why);
            }
            Input::Connected(_) => {}
            Input::Unreadable(peer, why) => self.refuse_other_protocol(&peer, why),
            Input::Message(peer, ToDaemon::Attach { key }) => {
                self.admit(&peer, Identity::Key(key));
            }
            Input::Message(peer, ToDaemon::Announce(node)) => {
                self.admit(&peer, Identity::Node(node));
            }
            Input::Message(peer, ToDaemon::Work { delivered, open }) => {
                self.on_work_report(&peer, delivered, open);
            }
            Input::Message(peer, ToDaemon::Claims(claims)) => {
                if let Some(attached) = self.attached.get_mut(&peer.connection) {
                    attached.claims = claims;
                }
            }
            Input::Message(peer, ToDaemon::Control(json)) => self.on_control_message(&peer, &json),
            Input::Disconnected {
                connection,
                by_peer,
            } => self.on_disconnected(connection, by_peer),
            Input::Demanded(role) => {
                let mut programs = self.programs.values_mut();
                if let Some(program) =
                    programs.find(|program| program.offered_roles().any(|offered| *offered == role))
                {
                    program.wake(Instant::now());
                }
            }
            Input::Backlogs(queues) => self.backlogs = queues,
            Input::Request(request, reply) => self.handle_request(request, reply),
            Input::Ordered(message) => self.events.push(Event::Ordered(message)),
            Input::Refused(message) => self
                .events
                .extend(self.remote_refusals.note(message).map(Event::Refused)),
            Input::CheckFinished { mark, outcome } => {
                for program in self.programs.values_mut() {
                    program.on_check_finished(Instant::now(), &mark, &outcome);
                }
            }
            Input::FilesRead {
                name,
                action,
                files,
                reply,
            } => {
                if let Some(program) = self.programs.get_mut(&name) {
                    program.begin_change(action, &files, reply);
                }
            }
        }
    }
}

fn unwritable(directory: &Path, error: &io::Error) -> String {
    let shown = directory.display();
    format!("the directory {shown} cannot be written: {error}; name another one with `state-dir`")
}

async fn check(node: Node, probe: Probe, inputs: mpsc::Sender<Input>) {
    let mark = probe.mark;
    let outcome = probe.target.check(&node, probe.within).await;
    let _ = inputs.send(Input::CheckFinished { mark, outcome }).await;
}

/// The tick while some program starts, fails or stops.
const TICK_BUSY: Duration = Duration::from_millis(50);
/// The tick otherwise, for checks, logs, and processes that are not this one's children.
const TICK_STEADY: Duration = Duration::from_millis(250);
/// The tick while there is no program to watch, and no certificate to renew.
const TICK_EMPTY: Duration = Duration::from_secs(60);
/// How long a daemon that ends waits for its disk.
const SAVED_WITHIN: Duration = Duration::from_secs(5);
const INPUTS_MAX: usize = 64;
