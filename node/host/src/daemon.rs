//! The one task that owns the programs and the attached nodes.
//!
//! It sleeps until a child ends, a message comes over the socket, the mesh changes or a tick is due, and then lets every program take a step.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::{Duration, Instant, SystemTime};

use nix::fcntl::{Flock, FlockArg};
use nix::unistd::geteuid;
use rolecast::{MeshEvent, MeshSecret, Node};
use rolecast_transport::Authority;
use rolecast_transport::attach::{Admission, ToDaemon, ToProcess};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use crate::control::{Action, Answer, Exit, ProcessStatus, Request, State};
use crate::instance::{Attached, Attachments, Probe};
use crate::process;
use crate::program::{Step, Supervised};
use crate::settings::{Program, Settings};
use crate::socket::{self, Peer};
use crate::store::Store;

/// A daemon that has its directory and its socket, and does nothing yet.
#[derive(Debug)]
pub struct Daemon {
    settings: Settings,
    programs: BTreeMap<String, Supervised>,
    users: BTreeSet<u32>,
    listener: UnixListener,
    children: Signal,
    lock: Flock<File>,
}

/// What the daemon tells the processes that attach.
#[derive(Debug)]
pub struct Mesh {
    /// It signs their certificates; a daemon with own certificates has none, and lets no process attach.
    pub secret: Option<MeshSecret>,
    /// The daemon's seeds.
    pub seeds: Vec<String>,
    /// The name of its profile.
    pub profile: String,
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
    /// It has ended, as it was asked to.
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
    /// A sentence for the operator.
    Warning(String),
}

/// What other tasks tell the daemon's.
#[derive(Debug)]
pub(crate) enum Input {
    Connected(Peer),
    Message(Peer, ToDaemon),
    Disconnected(u64),
    Checked {
        mark: String,
        outcome: Result<(), String>,
    },
    /// The file of a version is in the store.
    Copied {
        name: String,
        action: Action,
        version: u32,
        answer: oneshot::Sender<Answer>,
    },
}

/// The state of a daemon that runs.
struct Running<R> {
    node: Node,
    settings: Settings,
    read_settings: R,
    programs: BTreeMap<String, Supervised>,
    /// The users that may attach, but for those of programs.
    users: BTreeSet<u32>,
    authority: Option<Authority>,
    /// What every attached process is told, but for its certificate and service.
    admission: Admission,
    attached: Attachments,
    inputs: mpsc::Sender<Input>,
    events: Vec<Event>,
    tasks: JoinSet<()>,
    /// Until when further refusals are not reported.
    quiet_until: Instant,
}

impl Daemon {
    /// Takes the directory and the socket, and finds the programs that an earlier daemon left running.
    ///
    /// From here on this process inherits the orphans of its programs, and no other part of it may wait for children.
    ///
    /// # Errors
    /// Why it cannot, as a sentence.
    pub async fn open(settings: Settings) -> Result<Self, String> {
        let (directory, shown) = (&settings.directory, settings.directory.display());
        let users = users_of(&settings)?;
        // A user who could open the file could lock it.
        let create = |()| {
            File::options()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(directory.join(".lock"))
        };
        let file = fs::create_dir_all(directory).and_then(create);
        let file = file.map_err(|error| format!("the directory {shown} cannot be written: {error}; name another one with `state-dir`"))?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|_| format!("another daemon runs the programs in {shown}: stop it, or give this one its own `state-dir`"))?;
        let mut programs = BTreeMap::new();
        for (name, program) in &settings.programs {
            programs.insert(
                name.clone(),
                Supervised::open(name, program.clone(), directory)?,
            );
        }
        for name in Store::names(directory) {
            if !programs.contains_key(&name) {
                programs.extend(
                    Supervised::open_removed(&name, directory)?.map(|removed| (name, removed)),
                );
            }
        }
        let children = signal(SignalKind::child()).map_err(|error| error.to_string())?;
        nix::sys::prctl::set_child_subreaper(true).map_err(|error| error.to_string())?;
        let listener = socket::bind(&settings.socket).await?;
        Ok(Daemon {
            settings,
            programs,
            users,
            listener,
            children,
            lock,
        })
    }

    /// Runs the programs until this future is dropped or the node is closed; they go on running after that.
    ///
    /// `read_settings` reads the configuration again, and `events` gets what happens.
    pub async fn run(
        mut self,
        node: Node,
        mesh: Mesh,
        read_settings: impl Fn() -> Result<Settings, String>,
        events: mpsc::Sender<Event>,
    ) {
        let _lock = self.lock;
        let (inputs, mut next_input) = mpsc::channel(INPUTS_MAX);
        let mut mesh_events = node.watch();
        let mut running = Running {
            admission: admission(&node, &mesh).await,
            authority: mesh.secret.as_ref().map(Authority::derive),
            node,
            settings: self.settings,
            read_settings,
            programs: self.programs,
            users: self.users,
            attached: Attachments::new(),
            inputs: inputs.clone(),
            events: Vec::new(),
            tasks: JoinSet::new(),
            quiet_until: Instant::now(),
        };
        running.tasks.spawn(socket::serve(self.listener, inputs));
        loop {
            running.step();
            for event in running.events.drain(..) {
                // Programs are not held up by an output that is not read.
                let _ = events.try_send(event);
            }
            tokio::select! {
                biased;
                _ = self.children.recv() => {}
                event = mesh_events.next() => match event {
                    Some(event) => running.on_mesh_event(&event).await,
                    None => return,
                },
                Some(input) = next_input.recv() => running.on_input(input).await,
                () = sleep(running.tick()) => {}
            }
        }
    }
}

impl<R: Fn() -> Result<Settings, String>> Running<R> {
    /// Reaps the children that have ended, and lets every program take a step.
    fn step(&mut self) {
        let mut probes = Vec::new();
        let mut step = Step {
            now: Instant::now(),
            settings: &self.settings,
            attached: &self.attached,
            events: &mut self.events,
            probes: &mut probes,
        };
        while let Some((pid, how)) = process::ended_child() {
            for program in self.programs.values_mut() {
                program.on_child_ended(&mut step, pid, &how);
            }
            process::reap(pid);
        }
        let not_ready = self
            .programs
            .iter()
            .filter(|(_, program)| !program.is_serving());
        let not_ready: BTreeSet<String> = not_ready.map(|(name, _)| name.clone()).collect();
        for program in self.programs.values_mut() {
            let awaited = program
                .program()
                .after
                .iter()
                .find(|other| not_ready.contains(*other))
                .cloned();
            program.step(&mut step, awaited.as_deref());
        }
        let configured = &self.settings.programs;
        self.programs
            .retain(|name, program| configured.contains_key(name) || !program.is_idle());
        while self.tasks.try_join_next().is_some() {}
        for probe in probes {
            self.tasks
                .spawn(check(self.node.clone(), probe, self.inputs.clone()));
        }
    }

    /// How long it may sleep when nothing happens.
    fn tick(&self) -> Duration {
        let is_calm =
            |program: &Supervised| matches!(program.state(), State::Ready | State::Stopped);
        if self.programs.values().all(is_calm) {
            TICK_CALM
        } else {
            TICK
        }
    }

    async fn on_mesh_event(&mut self, event: &MeshEvent) {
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
            self.look_up_roles().await;
        }
    }

    async fn look_up_roles(&mut self) {
        let members = self.node.members().await.into_iter();
        let roles: BTreeMap<_, _> = members.map(|member| (member.id, member.roles)).collect();
        for attached in self.attached.values_mut() {
            attached.roles = roles.get(&attached.node).cloned().unwrap_or_default();
        }
    }

    async fn on_input(&mut self, input: Input) {
        match input {
            Input::Connected(peer) | Input::Message(peer, _) if !self.admits(peer.uid) => {
                let why = format!(
                    "the user {} may not use this daemon: add it to `attach-users` in the daemon's configuration",
                    peer.uid
                );
                self.refuse(&peer, why);
            }
            Input::Connected(_) => {}
            Input::Message(peer, ToDaemon::Attach { key }) => self.admit(&peer, key).await,
            Input::Message(peer, ToDaemon::Claims(claims)) => {
                if let Some(attached) = self.attached.get_mut(&peer.connection) {
                    attached.claims = claims;
                }
            }
            Input::Message(peer, ToDaemon::Control(json)) => self.on_request(&peer, &json),
            Input::Disconnected(connection) => drop(self.attached.remove(&connection)),
            Input::Checked { mark, outcome } => {
                for program in self.programs.values_mut() {
                    program.on_checked(Instant::now(), &mark, &outcome);
                }
            }
            Input::Copied {
                name,
                action,
                version,
                answer,
            } => {
                if let Some(program) = self.programs.get_mut(&name) {
                    program.begin(action, version, answer);
                }
            }
        }
    }

    /// Whether a user may use the socket. A program's user that does not exist is that program's failure alone.
    fn admits(&self, uid: u32) -> bool {
        let is_it = |name| process::find_user(name).is_ok_and(|user| user.uid.as_raw() == uid);
        let of_programs =
            || -> BTreeSet<&str> { self.programs.values().flat_map(Supervised::users).collect() };
        self.users.contains(&uid) || of_programs().into_iter().any(is_it)
    }

    /// Signs a certificate for a process, and notes which instance it belongs to.
    async fn admit(&mut self, peer: &Peer, key: [u8; 32]) {
        let Some(authority) = &self.authority else {
            let why = "the daemon has certificate files instead of a mesh secret, and so cannot sign a certificate: give the process files of its own";
            return self.refuse(peer, why.to_owned());
        };
        let (node, signed) = authority.admit(key, SystemTime::now() + CERTIFICATE_VALID);
        let (group, mark) = (process::group_of(peer.pid), process::mark_of(peer.pid));
        let mut programs = self.programs.iter();
        let run = programs
            .find_map(|(name, program)| Some((name, program.run_of(group, mark.as_deref())?)));
        let admission = Admission {
            ca: signed.ca,
            certificate: signed.certificate,
            service: run.map(|(name, _)| name.clone()).unwrap_or_default(),
            instance: run.map_or(0, |(_, run)| run.instance),
            ..self.admission.clone()
        };
        // A process that reads nothing is disconnected.
        let _ = peer
            .to_process
            .try_send(ToProcess::Admitted(Box::new(admission)));
        let attached = Attached {
            node,
            mark: run.map(|(_, run)| run.mark.clone()),
            roles: Vec::new(),
            claims: Vec::new(),
            to_process: peer.to_process.clone(),
        };
        self.attached.entry(peer.connection).or_insert(attached);
        // After a restart of the daemon, a node may be a member before it attaches again.
        self.look_up_roles().await;
    }

    fn refuse(&mut self, peer: &Peer, why: String) {
        if self.quiet_until <= Instant::now() {
            self.quiet_until = Instant::now() + REFUSALS_APART;
            self.events.push(Event::Warning(format!(
                "the process {} was refused: {why}",
                peer.pid
            )));
        }
        let _ = peer.to_process.try_send(ToProcess::Refused(why));
    }

    fn on_request(&mut self, peer: &Peer, json: &str) {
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
        let (answer, answered) = oneshot::channel();
        match request {
            Request::Programs => {
                drop(answer.send(Ok(self.programs.values().map(Supervised::status).collect())));
            }
            Request::Reload => self.reload(answer),
            Request::Change(name, action) => self.change(name, action, answer),
        }
        let to_process = peer.to_process.clone();
        self.tasks.spawn(async move {
            let answer = answered
                .await
                .unwrap_or_else(|_| Err("the program has been removed".to_owned()));
            let json = serde_json::to_string(&answer).expect("an answer is plain data");
            // A change goes on if its command is interrupted.
            let _ = to_process.send(ToProcess::Control(json)).await;
        });
    }

    fn change(&mut self, name: String, action: Action, answer: oneshot::Sender<Answer>) {
        let configured = self.settings.programs.contains_key(&name);
        let Some(program) = self.programs.get_mut(&name).filter(|_| configured) else {
            let names: Vec<&str> = self.settings.programs.keys().map(String::as_str).collect();
            let names = if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            };
            return drop(answer.send(Err(format!(
                "there is no program {name}; this machine has {names}"
            ))));
        };
        let (Action::Deploy { file, data }, None) = (action.clone(), program.refusal(&action))
        else {
            return program.begin(action, 0, answer);
        };
        let (version, store) = program.next_version();
        let copy = move || {
            if let Some(data) = data.as_ref().filter(|data| !data.is_dir()) {
                return Err(format!("{} is no directory", data.display()));
            }
            let copy = |file: std::path::PathBuf| {
                store
                    .add_version(version, &file)
                    .map_err(|error| format!("{} cannot be deployed: {error}", file.display()))
            };
            Ok(Action::Deploy {
                file: file.map(copy).transpose()?,
                data,
            })
        };
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            match spawn_blocking(copy)
                .await
                .unwrap_or_else(|error| Err(error.to_string()))
            {
                Ok(action) => drop(
                    inputs
                        .send(Input::Copied {
                            name,
                            action,
                            version,
                            answer,
                        })
                        .await,
                ),
                Err(why) => drop(answer.send(Err(why))),
            }
        });
    }

    /// Reads the configuration again, and answers when every program that differs has been changed.
    fn reload(&mut self, answer: oneshot::Sender<Answer>) {
        let changes = match self.begin_reload() {
            Ok(changes) => changes,
            Err(why) => return drop(answer.send(Err(format!("nothing was changed: {why}")))),
        };
        self.tasks.spawn(async move {
            let (mut changed, mut failures) = (Vec::new(), Vec::new());
            for change in changes {
                match change.await.unwrap_or(Ok(Vec::new())) {
                    Ok(status) => changed.extend(status),
                    Err(failure) => failures.push(failure),
                }
            }
            drop(answer.send(if failures.is_empty() {
                Ok(changed)
            } else {
                Err(failures.join("; "))
            }));
        });
    }

    fn begin_reload(&mut self) -> Result<Vec<oneshot::Receiver<Answer>>, String> {
        let settings = (self.read_settings)()?;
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
        let without_instances = |program: &Program| Program {
            instances: 0,
            ..program.clone()
        };
        let mut added = Vec::new();
        for (name, program) in settings
            .programs
            .iter()
            .filter(|(name, _)| !self.programs.contains_key(*name))
        {
            added.push((
                name.clone(),
                Supervised::open(name, without_instances(program), &settings.directory)?,
            ));
        }
        self.programs.extend(added);
        let mut changes = Vec::new();
        for (name, running) in &mut self.programs {
            let program = settings.programs.get(name).cloned();
            let program = program.unwrap_or_else(|| without_instances(running.program()));
            if program != *running.program() {
                let (answer, answered) = oneshot::channel();
                running.reconfigure(program, answer);
                changes.push(answered);
            }
        }
        (self.settings, self.users) = (settings, users);
        Ok(changes)
    }
}

/// What every attached process is told.
async fn admission(node: &Node, mesh: &Mesh) -> Admission {
    let own = node
        .members()
        .await
        .into_iter()
        .find(|member| member.id == node.id());
    let (site, host) = own.map(|own| (own.site, own.host)).unwrap_or_default();
    // An address that is advertised and is not this machine's, as behind NAT, cannot be listened at.
    let addr = SocketAddr::new(node.addr().ip(), 0);
    let listen = match std::net::UdpSocket::bind(addr) {
        Ok(_) => addr.to_string(),
        Err(_) if addr.is_ipv6() => "[::]:0".to_owned(),
        Err(_) => "0.0.0.0:0".to_owned(),
    };
    let seeds = std::iter::once(node.addr().to_string()).chain(mesh.seeds.iter().cloned());
    Admission {
        seeds: seeds.collect(),
        listen,
        site,
        host,
        profile: mesh.profile.clone(),
        ..Admission::default()
    }
}

/// The users that may attach, but for those of programs.
fn users_of(settings: &Settings) -> Result<BTreeSet<u32>, String> {
    let mut users = BTreeSet::from([0, geteuid().as_raw()]);
    for name in &settings.users {
        let user = process::find_user(name).map_err(|why| format!("`attach-users`: {why}"))?;
        users.insert(user.uid.as_raw());
    }
    Ok(users)
}

async fn check(
    node: Node,
    Probe {
        mark,
        node: holder,
        role,
        check,
    }: Probe,
    inputs: mpsc::Sender<Input>,
) {
    let channel = node.channel(role.as_str());
    let reply = channel
        .request(check.request)
        .to(holder)
        .timeout(check.within)
        .await;
    let outcome = reply.map(drop).map_err(|error| error.to_string());
    let _ = inputs.send(Input::Checked { mark, outcome }).await;
}

const CERTIFICATE_VALID: Duration = Duration::from_secs(24 * 3_600);
/// The tick while some program starts, fails or stops.
const TICK: Duration = Duration::from_millis(50);
/// The tick otherwise, for checks, logs, and processes that are not this one's children.
const TICK_CALM: Duration = Duration::from_millis(250);
const INPUTS_MAX: usize = 64;
/// A process that is refused again and again does not fill the log.
const REFUSALS_APART: Duration = Duration::from_millis(100);
