//! The one task that owns the programs and the attached nodes.
//!
//! It sleeps until a child exits, a message arrives on the socket, the mesh changes or a tick is due, and then reconciles every program.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::geteuid;
use rolecast::{MeshEvent, Node, RoleName};
use rolecast_transport::attach::{ToDaemon, ToProcess};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use crate::admission::{Admissions, Admitted, Identity, Mesh, users_of};
use crate::checks::Probe;
use crate::control::{Action, Exit, ProcessStatus, Question, Request, Response, State};
use crate::demand::Demand;
use crate::guardian::tree::ProcessTable;
use crate::instance::{AttachedNode, AttachedNodes, Processes};
use crate::operator::Operator;
use crate::process;
use crate::program::{ReconcileContext, Supervised};
use crate::refusals::Refusals;
use crate::remote::serve::Server;
use crate::settings::Settings;
use crate::socket::{self, Peer};
use crate::store::{Store, create_public};
use crate::tenants::Tenants;

/// A daemon that has locked its directory and bound its socket, and is not running yet.
#[derive(Debug)]
pub struct Daemon {
    settings: Settings,
    programs: BTreeMap<String, Supervised>,
    users: BTreeSet<u32>,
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
    /// The file of a version is in the store.
    VersionCopied {
        name: String,
        action: Action,
        version: u32,
        reply: oneshot::Sender<Response>,
    },
}

/// The configuration, as it is read for a reload.
pub struct Reloaded {
    /// What the daemon applies itself.
    pub settings: Settings,
    /// The keys that have changed, and that only a restart applies.
    pub restart_keys: Vec<String>,
}

/// What a reload has done outside the daemon.
#[derive(Debug, Default)]
pub struct ReloadedKeys {
    /// What was applied: `tokens`, `certificate`.
    pub applied: Vec<String>,
    /// Why the rest was not.
    pub failures: Vec<String>,
}

/// What a daemon needs from the other parts of its node.
pub trait Hooks: Send + Sync {
    /// Reads the configuration again.
    ///
    /// # Errors
    /// The file cannot be used.
    fn read_settings(&self) -> Result<Reloaded, String>;

    /// Reads the HTTP tokens and the HTTPS certificate again, and applies each that can be used.
    fn reload_keys(&self) -> ReloadedKeys;

    /// The answer to [`Question::Findings`].
    fn findings(&self) -> BoxFuture<'_, String>;

    /// The answer to [`Question::FailedNodes`].
    fn failed_nodes(&self) -> Vec<String>;
}

/// The state of a running daemon.
struct Supervisor {
    node: Node,
    settings: Settings,
    hooks: Arc<dyn Hooks>,
    restart_keys: Vec<String>,
    /// What the last reload has applied outside the daemon.
    applied: Vec<String>,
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
    /// Locks the directory, binds the socket, and adopts the programs that an earlier daemon left running.
    ///
    /// From here on this process inherits the orphans of its programs, and no other part of it may wait for children.
    /// The listener is where its instances look for the gateway, which serves them as [`tenants`](Self::tenants).
    ///
    /// # Errors
    /// The directory, the socket, a stored state or a configured user cannot be used.
    pub async fn open(settings: Settings) -> Result<(Self, TcpListener), String> {
        let directory = &settings.directory;
        let shown = settings.directory.display();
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
        let file = file.map_err(|error| format!("the directory {shown} cannot be written: {error}; name another one with `state-dir`"))?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|_| format!("another daemon runs the programs in {shown}: stop it, or give this one its own `state-dir`"))?;
        let mut programs = BTreeMap::new();
        let mut events = Vec::new();
        let table = ProcessTable::read();
        for (name, program) in &settings.programs {
            programs.insert(
                name.clone(),
                Supervised::open(name, program.clone(), directory, &table, &mut events)?,
            );
        }
        for name in Store::names(directory) {
            if !programs.contains_key(&name) {
                programs.extend(
                    Supervised::open_removed(&name, directory, &table)?
                        .map(|removed| (name, removed)),
                );
            }
        }
        let children = signal(SignalKind::child()).map_err(|error| error.to_string())?;
        nix::sys::prctl::set_child_subreaper(true).map_err(|error| error.to_string())?;
        let listener = socket::bind(&settings.socket).await?;
        let inputs = mpsc::channel(INPUTS_MAX);
        let (tenants, gateway) = Tenants::open(directory, inputs.0.clone()).map_err(|error| {
            format!("the daemon cannot listen on loopback for its programs: {error}")
        })?;
        for program in programs.values_mut() {
            program.register_tenants(&tenants);
        }
        let daemon = Daemon {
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
            admissions: Admissions::new(&node, mesh, self.users).await,
            trust_generation: 0,
            operators,
            demand: Demand::default(),
            backlogs: BTreeSet::new(),
            node,
            settings: self.settings,
            hooks,
            applied: Vec::new(),
            restart_keys: Vec::new(),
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
            // A step takes as long as there are instances and members, so one follows all that has happened meanwhile.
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
                return;
            }
            tokio::select! {
                biased;
                () = &mut end, if !is_shutting_down => {
                    if !stops_programs && !process::is_machine_stopping().await {
                        return;
                    }
                    is_shutting_down = true;
                    for program in supervisor.programs.values_mut() {
                        program.cancel_change("was not changed, because the daemon is stopping");
                        program.is_shutting_down = true;
                    }
                }
                _ = self.children.recv() => {}
                event = mesh_events.next() => match event {
                    Some(event) => supervisor.on_mesh_event(&event),
                    None => return,
                },
                Some(input) = next_input.recv() => supervisor.on_input(input),
                () = sleep(supervisor.tick_interval()) => {}
            }
        }
    }
}

impl Supervisor {
    /// Reaps the children that have exited, and reconciles every program.
    fn reconcile(&mut self) {
        process::reap_all();
        self.renew_certificates();
        let mut probes = Vec::new();
        let mut cx = ReconcileContext {
            now: Instant::now(),
            settings: &self.settings,
            attached: &self.attached,
            tenants: &self.tenants,
            processes: &Processes::new(ProcessTable::read),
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
        self.programs
            .retain(|name, program| configured.contains_key(name) || !program.is_inactive());
        while self.tasks.try_join_next().is_some() {}
        for probe in probes {
            self.tasks
                .spawn(check(self.node.clone(), probe, self.inputs.clone()));
        }
        self.update_demand();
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

    fn on_mesh_event(&mut self, event: &MeshEvent) {
        let node = match event {
            MeshEvent::Joined(member) | MeshEvent::Restarted(member) => Some(member.id),
            MeshEvent::RoleTakenUp { node, .. }
            | MeshEvent::RoleDropped { node, .. }
            | MeshEvent::Left(node)
            | MeshEvent::Down(node) => Some(*node),
            MeshEvent::Lagged(_) | MeshEvent::Renewed(_) => None,
            _ => return,
        };
        if self
            .attached
            .values()
            .any(|attached| node.is_none_or(|node| node == attached.node))
        {
            self.are_roles_stale = true;
        }
    }

    async fn refresh_roles(&mut self) {
        let members = self.node.members().await.into_iter();
        let roles: BTreeMap<_, _> = members.map(|member| (member.id, member.roles)).collect();
        for attached in self.attached.values_mut() {
            attached.roles = roles.get(&attached.node).cloned().unwrap_or_default();
            // A client that announces its jobs serves nothing.
            attached.roles.retain(|role| {
                !role
                    .as_str()
                    .starts_with(rolecast_membership::BACKLOG_PREFIX)
            });
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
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
            Input::VersionCopied {
                name,
                action,
                version,
                reply,
            } => {
                if let Some(program) = self.programs.get_mut(&name) {
                    program.begin_change(action, version, reply);
                }
            }
        }
    }

    /// A node closes its connection only when it ends, so the mesh need not wait for probes to fail.
    fn on_disconnected(&mut self, connection: u64, by_peer: bool) {
        let Some(AttachedNode { node, .. }) = self.attached.remove(&connection) else {
            return;
        };
        // Any connection may name any node.
        if by_peer && self.attached.values().all(|other| other.node != node) {
            self.node.declare_ended(node);
        }
    }

    /// Admits a process, and notes which instance it belongs to.
    fn admit(&mut self, peer: &Peer, identity: Identity) {
        let Admitted {
            node,
            admission,
            mark,
        } = match self.admissions.admit(peer, identity, &self.programs) {
            Ok(admitted) => admitted,
            Err(why) => return self.refuse(peer, why),
        };
        // A process that reads nothing is disconnected.
        let _ = peer
            .to_process
            .try_send(ToProcess::Admitted(Box::new(admission)));
        let attached = AttachedNode {
            node,
            mark,
            roles: Vec::new(),
            claims: Vec::new(),
            delivered: 0,
            open: 0,
            peer: peer.clone(),
            identity,
            admitted_at: SystemTime::now(),
        };
        self.attached
            .entry(peer.connection)
            .or_insert(attached)
            .admitted_at = SystemTime::now();
        // After a restart of the daemon, a node may be a member before it attaches again.
        self.are_roles_stale = true;
    }

    /// Sends a new certificate to the nodes that have not asked for one in time: their timers stall while the machine is suspended.
    ///
    /// All nodes get one when the daemon's secrets have changed.
    fn renew_certificates(&mut self) {
        let generation = self.admissions.generation();
        let has_changed = std::mem::replace(&mut self.trust_generation, generation) != generation;
        for attached in self.attached.values_mut() {
            let age = attached
                .admitted_at
                .elapsed()
                .unwrap_or_else(|set_back| set_back.duration());
            if (has_changed || age > CERTIFICATE_AGE_MAX)
                && let Ok(Admitted { admission, .. }) =
                    self.admissions
                        .admit(&attached.peer, attached.identity, &self.programs)
                && attached
                    .peer
                    .to_process
                    .try_send(ToProcess::Admitted(Box::new(admission)))
                    .is_ok()
            {
                attached.admitted_at = SystemTime::now();
            }
        }
    }

    /// Tells the nodes of users that are not allowed to attach to leave the mesh.
    fn evict_unauthorized(&mut self) {
        let peers = self.attached.values().map(|attached| attached.peer.clone());
        let peers: Vec<Peer> = peers
            .filter(|peer| !self.admissions.admits(peer.uid, &self.programs))
            .collect();
        for peer in peers {
            // A process that reads nothing is disconnected.
            let _ = peer.to_process.try_send(ToProcess::Leave(EVICTION_TIMEOUT));
            self.refuse(
                &peer,
                format!(
                    "the user {} is no longer among the `attach-users`",
                    peer.uid
                ),
            );
        }
    }

    fn on_work_report(&mut self, peer: &Peer, delivered: u64, open: usize) {
        let Some(attached) = self.attached.get_mut(&peer.connection) else {
            return;
        };
        let deliveries = delivered.saturating_sub(attached.delivered);
        let mut programs = self.programs.values_mut();
        let instance = programs.find_map(|program| program.instance_mut(attached.mark.as_ref()?));
        let has_check =
            instance.is_some_and(|instance| instance.on_delivered(Instant::now(), deliveries));
        attached.delivered = delivered;
        attached.open = open.saturating_sub(has_check.into());
    }

    fn refuse(&mut self, peer: &Peer, why: String) {
        let message = format!("the process {} was refused: {why}", peer.pid);
        self.events
            .extend(self.local_refusals.note(message).map(Event::Warning));
        let _ = peer.to_process.try_send(ToProcess::Refused(why));
    }

    fn on_control_message(&mut self, peer: &Peer, json: &str) {
        if let Ok(question) = serde_json::from_str(json) {
            return self.answer(peer, question);
        }
        let Ok(request) = serde_json::from_str(json) else {
            return self.refuse(
                peer,
                "the daemon is of another version than this command".to_owned(),
            );
        };
        if request != Request::Programs && peer.uid != 0 && peer.uid != geteuid().as_raw() {
            let why = format!(
                "only root and the daemon's user may change programs, and the user {} asked for {json}",
                peer.uid
            );
            return self.refuse(peer, why);
        }
        let (reply, response) = oneshot::channel();
        self.handle_request(request, reply);
        let to_process = peer.to_process.clone();
        self.tasks.spawn(async move {
            let response = response
                .await
                .unwrap_or_else(|_| Err("the program has been removed".to_owned()));
            let json = serde_json::to_string(&response).expect("an answer is plain data");
            // A change goes on if its command is interrupted.
            let _ = to_process.send(ToProcess::Control(json)).await;
        });
    }

    fn answer(&mut self, peer: &Peer, question: Question) {
        let node = self.node.clone();
        let hooks = Arc::clone(&self.hooks);
        let restart_keys = self.restart_keys.clone();
        let applied = self.applied.clone();
        let to_process = peer.to_process.clone();
        self.tasks.spawn(async move {
            let answer = match question {
                Question::RestartKeys => Ok(restart_keys),
                Question::Applied => Ok(applied),
                Question::Unconfirmed(id) => unconfirmed(&node, &id).await,
                Question::FailedNodes => Ok(hooks.failed_nodes()),
                Question::Findings => Ok(vec![hooks.findings().await]),
            };
            let json = serde_json::to_string(&answer).expect("an answer is plain data");
            // The command may have gone.
            let _ = to_process.send(ToProcess::Control(json)).await;
        });
    }

    fn handle_request(&mut self, request: Request, reply: oneshot::Sender<Response>) {
        match request {
            Request::Programs => {
                let processes = Processes::new(ProcessTable::read);
                let status = |program: &Supervised| program.status_with_usage(&processes);
                drop(reply.send(Ok(self.programs.values().map(status).collect())));
            }
            Request::Reload => self.reload(reply),
            Request::Change(name, action) => self.change(name, action, reply),
            Request::StartAll => self.change_all(&Action::Start, reply),
            Request::StopAll => self.change_all(&Action::Stop, reply),
        }
    }

    fn change(&mut self, name: String, action: Action, reply: oneshot::Sender<Response>) {
        let configured = self.settings.programs.contains_key(&name);
        let Some(program) = self.programs.get_mut(&name).filter(|_| configured) else {
            let names: Vec<&str> = self.settings.programs.keys().map(String::as_str).collect();
            let names = if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            };
            return drop(reply.send(Err(format!(
                "there is no program {name}; this machine has {names}"
            ))));
        };
        let is_deploy = matches!(action, Action::Deploy { .. } | Action::DeployCopy { .. });
        if !is_deploy || program.refusal(&action).is_some() {
            return program.begin_change(action, 0, reply);
        }
        let (version, store) = program.reserve_version();
        let user = program.program().user.clone();
        let copy = move || copy_version(&store, version, action, user.as_deref());
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            match spawn_blocking(copy)
                .await
                .unwrap_or_else(|error| Err(error.to_string()))
            {
                Ok(action) => drop(
                    inputs
                        .send(Input::VersionCopied {
                            name,
                            action,
                            version,
                            reply,
                        })
                        .await,
                ),
                Err(why) => drop(reply.send(Err(why))),
            }
        });
    }

    /// Reads the configuration again, and answers when every program that differs has been changed.
    ///
    /// The tokens, the certificate and the configuration are independent, so that no broken file keeps a leaked token in use.
    fn reload(&mut self, reply: oneshot::Sender<Response>) {
        let ReloadedKeys {
            applied,
            mut failures,
        } = self.hooks.reload_keys();
        let changes = self.begin_reload().unwrap_or_else(|why| {
            failures.push(if applied.is_empty() {
                format!("nothing was changed: {why}")
            } else {
                format!("the configuration was not applied: {why}")
            });
            Vec::new()
        });
        let mut note = String::new();
        if !applied.is_empty() {
            note = format!("; applied all the same: the {}", applied.join(" and the "));
            self.events.push(Event::Applied(applied.clone()));
        }
        self.applied = applied;
        self.tasks.spawn(async move {
            let outcome = outcome_of(changes, failures).await;
            drop(reply.send(outcome.map_err(|why| why + &note)));
        });
    }

    fn change_all(&mut self, action: &Action, reply: oneshot::Sender<Response>) {
        let names: Vec<String> = self.settings.programs.keys().cloned().collect();
        let changes = names.into_iter().map(|name| {
            let (reply, response) = oneshot::channel();
            self.change(name, action.clone(), reply);
            response
        });
        let changes = changes.collect();
        self.tasks.spawn(async move {
            drop(reply.send(outcome_of(changes, Vec::new()).await));
        });
    }

    fn begin_reload(&mut self) -> Result<Vec<oneshot::Receiver<Response>>, String> {
        let Reloaded {
            settings,
            restart_keys,
        } = self.hooks.read_settings()?;
        if (&settings.socket, &settings.directory)
            != (&self.settings.socket, &self.settings.directory)
        {
            return Err(
                "`attach` and `state-dir` change only with a restart of the daemon".to_owned(),
            );
        }
        let users = users_of(&settings)?;
        if let Some(refusal) = self
            .programs
            .values()
            .find_map(|program| program.refusal(&Action::Start))
        {
            return Err(refusal);
        }

        let mut added = Vec::new();
        for (name, program) in settings
            .programs
            .iter()
            .filter(|(name, _)| !self.programs.contains_key(*name))
        {
            added.push((
                name.clone(),
                Supervised::open(
                    name,
                    program.without_instances(),
                    &settings.directory,
                    &ProcessTable::read(),
                    &mut Vec::new(),
                )?,
            ));
        }
        self.programs.extend(added);
        let mut changes = Vec::new();
        for (name, supervised) in &mut self.programs {
            let program = settings.programs.get(name).cloned();
            let program = program.unwrap_or_else(|| supervised.program().without_instances());
            if program != *supervised.program() {
                let (reply, response) = oneshot::channel();
                supervised.reconfigure(program, Some(reply));
                changes.push(response);
            }
        }
        self.operators.send_replace(settings.operators.clone());
        self.settings = settings;
        self.admissions.users = users;
        self.evict_unauthorized();
        self.restart_keys = restart_keys;
        Ok(changes)
    }
}

/// Waits until all these changes have ended. It fails if one of them does, or if there are `failures` already.
async fn outcome_of(
    changes: Vec<oneshot::Receiver<Response>>,
    mut failures: Vec<String>,
) -> Response {
    let mut changed = Vec::new();
    for change in changes {
        match change.await.unwrap_or(Ok(Vec::new())) {
            Ok(status) => changed.extend(status),
            Err(failure) => failures.push(failure),
        }
    }
    if failures.is_empty() {
        Ok(changed)
    } else {
        Err(failures.join("; "))
    }
}

/// Copies a deploy's file and data into the store, and returns an action that names the copies.
fn copy_version(
    store: &Store,
    version: u32,
    action: Action,
    user: Option<&str>,
) -> Result<Action, String> {
    let failed = |path: &Path, error| format!("{} cannot be deployed: {error}", path.display());
    let (file, data) = match action {
        Action::Deploy {
            data: Some(data), ..
        } if !data.is_dir() => return Err(format!("{} is not a directory", data.display())),
        Action::Deploy { file, data } => (file, data),
        Action::DeployCopy { file, data } => {
            let copy = store
                .add_data(version, &data, user)
                .map_err(|error| failed(&data, error));
            (file, Some(copy?))
        }
        other => return Ok(other),
    };
    let copy = |file: &Path| {
        store
            .add_version(version, file, user)
            .map_err(|error| failed(file, error))
    };
    Ok(Action::Deploy {
        file: file.as_deref().map(copy).transpose()?,
        data,
    })
}

/// Has the other nodes confirm a revocation that this one knows already; returns those that do not.
async fn unconfirmed(node: &Node, credential: &str) -> Result<Vec<String>, String> {
    let known = node
        .revocations()
        .await
        .map_err(|error| error.to_string())?;
    let revocation = (known.into_iter()).find(|known| known.id.to_string() == credential);
    let revocation = revocation.ok_or("the daemon does not know that revocation")?;
    let revoked = node.revoke(revocation).await;
    let nodes = revoked.map_err(|error| error.to_string())?.unconfirmed;
    Ok(nodes.iter().map(rolecast::NodeId::to_hex).collect())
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
const INPUTS_MAX: usize = 64;
/// A node asks for a certificate every hour.
const CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(2 * 3_600);
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
