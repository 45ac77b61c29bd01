//! `rolecast node` as the daemon of its machine: it runs the programs of the configuration file, and shows what becomes of them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::BoxFuture;
use rolecast::{Node, NodeBuilder, NodeId};
use rolecast_gateway::findings::Examiner;
use rolecast_gateway::{AskDaemon, ClientSocket, Gateway, Host, LogRefusal, Tenant};
use rolecast_host::control::{self, HttpPlaces, Request};
use rolecast_host::{
    Daemon, Event, Hooks, Mesh, Refusals, Reloaded, ReloadedKeys, Settings, Tenants,
};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::host::reload::{KeyFiles, show_applied};
use crate::mesh::doctor::report_of;
use crate::settings::client_url;
use crate::settings::daemon_config::DaemonConfig;
use crate::settings::elector_number::ElectorNumber;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME};

/// A daemon that is ready to run.
pub(crate) struct DaemonPlan {
    pub(crate) config: DaemonConfig,
    /// What the configuration says at the start.
    pub(crate) settings: Settings,
    pub(crate) mesh: Mesh,
}

/// Starts the programs, and has the gateway serve them.
pub(crate) async fn start(
    plan: DaemonPlan,
    node: &Node,
    gateway: &mut Gateway,
    key_files: KeyFiles,
    mut end: Interrupt,
) -> Result<Started, Failure> {
    let DaemonPlan {
        config,
        settings,
        mesh,
    } = plan;
    let socket = settings.socket.clone();
    let (daemon, listener) = Daemon::open(settings).await.map_err(Failure::failed)?;
    let instances = Arc::new(Instances {
        tenants: daemon.tenants(),
        users: daemon.tenants().users(),
    });
    gateway
        .serve_instances(listener, instances)
        .map_err(|error| {
            Failure::failed(format!(
                "the daemon cannot listen for its programs: {error}"
            ))
        })?;
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    gateway.show_programs(
        for_gateway(socket.clone()),
        refusal_log(sender.clone()),
        key_files.http.control,
    );
    let hooks = Arc::new(NodeParts {
        runtime: Handle::current(),
        config,
        key_files,
        examiner: gateway.examiner(node),
        node: node.clone(),
    });
    // It ends before the node leaves, which would make every check fail.
    let run = daemon.run(node.clone(), mesh, hooks, sender, async move {
        end.wait().await;
    });
    Ok(Started {
        socket,
        events,
        task: tokio::spawn(run),
    })
}

/// The parts of the node that its daemon needs.
struct NodeParts {
    /// A reload reads its files on a thread outside the runtime.
    runtime: Handle,
    config: DaemonConfig,
    key_files: KeyFiles,
    examiner: Examiner,
    node: Node,
}

impl NodeParts {
    /// Whether the file's `elector` says what the node already is, as after a resize. Blocks.
    fn has_configured_seat(&self) -> bool {
        let electors = self.runtime.block_on(self.node.electors());
        let own = electors.iter().find(|own| own.node == self.node.id());
        let own = own.map(|own| ElectorNumber {
            seat: own.seat,
            seats: own.seats,
        });
        own.is_some() && own == self.config.elector()
    }
}

impl Hooks for NodeParts {
    fn read_settings(&self) -> Result<Reloaded, String> {
        let settings = self.config.read().map_err(|why| why.to_string());
        if let Some(keys) = &self.key_files.keys {
            keys.set_config_refusal(settings.as_ref().err().cloned());
        }
        let mut restart_keys = self.config.restart_keys();
        restart_keys.retain(|key| key != "elector" || !self.has_configured_seat());
        Ok(Reloaded {
            settings: settings?,
            restart_keys,
        })
    }

    fn reload_keys(&self) -> ReloadedKeys {
        self.key_files.reload()
    }

    fn findings(&self) -> BoxFuture<'_, Value> {
        Box::pin(report_of(&self.examiner, &self.node))
    }

    fn failed_nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        self.examiner.failed_nodes()
    }

    fn http_places(&self) -> BoxFuture<'_, HttpPlaces> {
        Box::pin(client_url::places_of(&self.node))
    }
}

/// Shows one thing that has happened to a program.
pub(crate) fn show(event: &Event, output: &Output) -> Result<(), Failure> {
    let (what, program, process, exit) = match event {
        Event::Started { program, process } => ("started", program, process, None),
        Event::Ready { program, process } => ("ready", program, process, None),
        Event::Stopped { program, process } => ("stopped", program, process, None),
        Event::Failed {
            program,
            process,
            exit,
        } => ("failed", program, process, Some(exit)),
        Event::Ordered(sentence) | Event::Refused(sentence) if output.is_json() => {
            let what = if matches!(event, Event::Ordered(_)) {
                "order"
            } else {
                "order-refused"
            };
            return output.object(&json!({ "event": what, "detail": sentence }));
        }
        Event::Applied(applied) => return show_applied(applied, output),
        Event::Ordered(sentence) => return output.line(human::text(sentence)),
        Event::Refused(sentence) | Event::Warning(sentence) => {
            output.warn(human::text(sentence));
            return Ok(());
        }
    };
    let instance = process.instance;
    let version = process.version;
    let pid = Some(process.pid).filter(|pid| *pid != 0);
    if output.is_json() {
        return output.object(&json!({
            "event": format!("program-{what}"), "program": program, "instance": instance, "version": version, "pid": pid, "exit": exit,
        }));
    }
    let time = human::time_of_day(human::unix_ms());
    let style = if exit.is_some() { BAD } else { GOOD };
    let pid = pid.map(|pid| format!(", pid {pid}")).unwrap_or_default();
    let why = exit
        .map(|exit| format!(": {}", human::text(&exit.to_string())))
        .unwrap_or_default();
    output.line(format_args!(
        "{DIM}{time}{DIM:#} {NAME}{program}{NAME:#} {instance} {DIM}(version {version}{pid}){DIM:#} {style}{what}{style:#}{why}"
    ))
}

/// A daemon that runs.
pub(crate) struct Started {
    pub(crate) socket: PathBuf,
    /// What becomes of the programs.
    pub(crate) events: mpsc::Receiver<Event>,
    /// It ends after an interrupt.
    pub(crate) task: JoinHandle<()>,
}

/// The daemon's instances, as the gateway knows them.
struct Instances {
    tenants: Tenants,
    users: watch::Receiver<BTreeMap<u32, bool>>,
}

fn tenant(known: rolecast_host::Tenant) -> Tenant {
    Tenant {
        mark: known.mark,
        is_restricted: known.is_restricted,
        is_stopping: known.is_stopping,
        unread: known.unread,
    }
}

impl Host for Instances {
    fn by_token(&self, token: &str) -> Option<Tenant> {
        self.tenants.by_token(token).map(tenant)
    }

    fn by_connection(
        &self,
        find: &dyn Fn() -> io::Result<ClientSocket>,
    ) -> io::Result<Option<Tenant>> {
        let find = || find().map(|socket| (socket.uid, socket.inode));
        Ok(self.tenants.by_connection(find)?.map(tenant))
    }

    fn users(&self) -> &watch::Receiver<BTreeMap<u32, bool>> {
        &self.users
    }

    fn start_node<'a>(
        &'a self,
        tenant: &'a Tenant,
        builder: NodeBuilder,
    ) -> BoxFuture<'a, Result<Node, String>> {
        Box::pin(self.tenants.start_node(&tenant.mark, builder))
    }
}

/// Logs the changes that the gateway refuses as the daemon logs its own.
fn refusal_log(events: mpsc::Sender<Event>) -> LogRefusal {
    let refusals = Mutex::new(Refusals::default());
    Arc::new(move |sentence| {
        let mut refusals = refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sentence) = refusals.note(sentence) {
            // Requests are not held up by an output that is not read.
            let _ = events.try_send(Event::Refused(sentence));
        }
    })
}

/// Lets the gateway ask the daemon at this socket.
fn for_gateway(socket: PathBuf) -> AskDaemon {
    Arc::new(move |change| {
        let socket = socket.clone();
        Box::pin(async move {
            let request = match change {
                None => Request::Programs,
                Some((name, action)) => {
                    let action = serde_json::from_value(json!(action));
                    Request::Change(name, action.map_err(|error| error.to_string())?)
                }
            };
            let programs = control::ask(&socket, &request).await?;
            Ok(programs.iter().map(|program| json!(program)).collect())
        })
    })
}

/// Events that wait to be shown; further ones are dropped.
const EVENTS_MAX: usize = 1_024;
