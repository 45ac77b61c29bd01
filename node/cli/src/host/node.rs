//! `rolecast node`: a node of the mesh that runs until it is told to stop.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use rolecast::internal::NodeExt as _;
use rolecast::{Filter, Inbox, MeshEvent, MeshEvents, Node, RoleName};
use rolecast_gateway::describe::role_names;
use rolecast_gateway::findings::StartCheck;
use rolecast_gateway::{Drain, Gateway};
use rolecast_host::{Daemon, Event, raise_file_limit};
use serde_json::json;
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::children::orphans;
use crate::host::daemon::{self, DaemonPlan};
use crate::host::reload::{KeyFiles, spawn_on_hangup};
use crate::host::{dev, start_check};
use crate::mesh::mesh_log::{MeshLog, registrations};
use crate::mesh::session::{OnInterrupt, with_node};
use crate::messaging::listen::take_up;
use crate::receiving::arrivals::{Arrivals, batches};
use crate::receiving::subscriptions::{narrowest_first, parse_roles, warn_of_foreign_wildcards};
use crate::settings::daemon_config::DaemonConfig;
use crate::settings::elector_number::{ElectorNumber, watch_seat};
use crate::settings::http::{HttpOptions, open, repeated_admin_token};
use crate::settings::node_options::{NodeOptions, Part, Settings};
use crate::settings::store_options::StoreOptions;
use crate::settings::trust::Trust;
use crate::terminal::failure::Failure;
use crate::terminal::human::{number_of, shell_word};
use crate::terminal::interrupt::{Interrupt, Postponement, claim_hangup};
use crate::terminal::output::Output;
use crate::terminal::spool;
use crate::terminal::style::{DIM, NAME};

/// What `rolecast node` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct NodeArgs {
    /// A role to hold, or a pattern such as 'orders:*' to subscribe to. Can be repeated
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
    /// Run as an elector: 2/3 is the second of three, each of which needs a state directory. Electors decide who owns a unique role, and the total order of messages
    #[arg(long, value_name = "SEAT/SEATS")]
    elector: Option<ElectorNumber>,
    /// Check the configuration and the files that a start would read, and exit with the code of a failed start if any is invalid. Changes nothing, so it is safe while the node runs
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    store: StoreOptions,
    #[command(flatten)]
    http: HttpOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// A node that is ready to run, with the flags merged into its settings.
pub(crate) struct Plan {
    pub(crate) settings: Settings,
    pub(crate) daemon: Option<DaemonConfig>,
    /// The directory of `rolecast dev`, if that is the command.
    pub(crate) development_dir: Option<PathBuf>,
}

/// What a plan runs beside the node itself.
pub(crate) struct Parts {
    roles: Vec<RoleName>,
    pub(crate) http: Option<rolecast_gateway::Settings>,
    pub(crate) daemon: Option<DaemonPlan>,
}

/// What the node says of itself when it starts.
struct Banner {
    seeds: Vec<String>,
    trust: Trust,
    roles: Vec<RoleName>,
    /// Where it was told to listen.
    listen: Option<String>,
    elector: Option<ElectorNumber>,
    store: Option<PathBuf>,
    development_dir: Option<PathBuf>,
}

/// Runs the node until Ctrl-C, and shows what happens in the mesh and what its roles receive.
pub(crate) fn run(args: NodeArgs, output: &Output) -> Result<(), Failure> {
    if args.check {
        return start_check::run(&args, output);
    }
    let plan = args.plan(output)?;
    let start_check = start_check::for_restart(args, &plan.settings, output);
    run_plan(plan, start_check, output)
}

impl NodeArgs {
    /// Reads the configuration and the secret, and changes nothing.
    pub(crate) fn plan(&self, output: &Output) -> Result<Plan, Failure> {
        let mut settings = self.node.settings(Part::Daemon, output)?;
        settings.elector = self.elector.or(settings.elector);
        settings.store = self.store.clone().or(settings.store);
        settings.store.check(settings.elector.is_some())?;
        settings.http = self.http.clone().or(settings.http);
        if !self.roles.is_empty() {
            settings.roles.clone_from(&self.roles);
        }
        Ok(Plan {
            daemon: self.node.daemon(&settings)?,
            settings,
            development_dir: None,
        })
    }

    pub(crate) fn config_path(&self) -> Option<&Path> {
        self.node.config_path()
    }
}

impl Plan {
    /// Reads the tokens and the programs, and changes nothing.
    pub(crate) fn parts(&self, output: &Output) -> Result<Parts, Failure> {
        let settings = &self.settings;
        let roles = parse_roles(&settings.roles)?;
        warn_of_foreign_wildcards(&roles, output);
        let is_own = |seed: &String| settings.listen.as_ref() == Some(seed);
        let expects_others = !settings.seeds.iter().all(is_own);
        let http = settings.http.clone().settings(expects_others)?;
        if let Some(http) = &http
            && let Some(problem) = repeated_admin_token(http.token.as_deref(), &http.tokens.limited)
        {
            output.warn(problem);
        }
        let daemon = match &self.daemon {
            Some(config) => Some(DaemonPlan {
                mesh: settings.mesh()?,
                settings: config.read()?,
                config: config.clone(),
            }),
            None => None,
        };
        Ok(Parts {
            roles,
            http,
            daemon,
        })
    }
}

/// Runs a node whose settings are complete.
pub(crate) fn run_plan(
    plan: Plan,
    start_check: Option<StartCheck>,
    output: &Output,
) -> Result<(), Failure> {
    let Parts {
        roles,
        http,
        daemon,
    } = plan.parts(output)?;
    let settings = plan.settings;
    let reloads_on_hangup = plan.development_dir.is_none() && claim_hangup();
    let banner = Banner {
        seeds: settings.seeds.clone(),
        trust: settings.trust.clone(),
        roles: roles.clone(),
        listen: settings.listen.clone(),
        elector: settings.elector,
        store: settings.store.dir.clone(),
        development_dir: plan.development_dir,
    };
    if let Some(daemon) = &daemon {
        // The node would make the state directory with a umask that may lock the programs' users out.
        daemon.config.create_directory(&daemon.settings.directory);
    }
    let runs_programs = daemon.is_some();
    let http_options = settings.http.clone();
    // A full disk under its output ends only a node that is there to print messages.
    let output = &output.clone().lossy(runs_programs || roles.is_empty());
    if runs_programs {
        orphans::leave_to_daemon();
    }
    if runs_programs || http.is_some() {
        raise_file_limit();
    }
    with_node(settings, OnInterrupt::Done, output, async |node, end| {
        spool::export_metrics(node.id());
        let mut gateway = match &http {
            Some(settings) => open(settings).await?,
            None => Gateway::default(),
        };
        let urls = gateway
            .url()
            .into_iter()
            .chain(http_options.public_url.clone());
        node.set_http_urls(urls.collect());
        if !banner.other_seeds(node).is_empty() {
            gateway.report_being_alone();
        }
        if let Some(check) = start_check {
            gateway.check_start_with(check);
        }
        let key_files = KeyFiles {
            http: http_options,
            keys: gateway.keys(),
        };
        // Watching begins before the members are listed below, so that no change falls in between.
        let events = node.watch();
        let mut log = MeshLog::new(output);
        let all = Filter::new();
        // Broadcasts are always shown, but their senders wait for the output only if `*` is among the roles.
        let mut broadcasts = vec![take_up(node, &RoleName::everyone(), 0, &all, false).await?];
        let mut inboxes = Vec::new();
        if roles.contains(&RoleName::everyone()) {
            inboxes.append(&mut broadcasts);
        }
        for role in narrowest_first(&roles) {
            if *role != RoleName::everyone() {
                inboxes.push(take_up(node, role, 0, &all, false).await?);
            }
        }
        let (socket, programs, task) = match daemon {
            Some(plan) => {
                let daemon =
                    daemon::start(plan, node, &mut gateway, key_files.clone(), end.clone()).await?;
                (Some(daemon.socket), Some(daemon.events), Some(daemon.task))
            }
            None => (None, None, None),
        };
        if reloads_on_hangup {
            spawn_on_hangup(socket.clone(), key_files, output.clone())?;
        }
        let page = gateway.url();
        let mut drain = None;
        if page.is_some() || runs_programs {
            let (serving, handle) = gateway.serve(node.clone());
            drain = Some(handle.clone());
            let unfinished = end.postpone();
            let end = end.clone();
            tokio::spawn(serve(
                start_http_runtime()?.spawn(serving),
                handle,
                task,
                end,
                unfinished,
                output.clone(),
            ));
        }
        banner.show(node, page, socket, output)?;
        if let Some(number) = banner.elector {
            watch_seat(node, number, end, output);
        }
        // Some may have been found while the node took up its roles, or before it was watched.
        log.begin(node.members().await)?;
        let arrivals = Arrivals::new(output, None).with_roles(&roles);
        let ended = tokio::select! {
            biased;
            // Once the output is closed, further messages would be acknowledged without being shown.
            failure = output.closed() => Err(failure),
            ended = show_messages(&roles, inboxes, output) => ended,
            ended = follow(node, arrivals, broadcasts, events, log, programs, output) => ended,
        };
        if let Some(drain) = drain {
            drain.close_websockets().await;
        }
        ended
    })?;
    if runs_programs && banner.development_dir.is_none() && !Daemon::ends_container() {
        output.note("the programs go on running, and the next daemon finds them; `rolecast stop NAME` or `stop --all` ends them while a daemon runs");
    }
    Ok(())
}

/// Starts the threads that serve HTTP, which last as long as the process.
///
/// One core is left to the node's own thread. On two cores, a second thread would spend more time on wake-ups than it saves.
fn start_http_runtime() -> Result<Handle, Failure> {
    let cores = available_parallelism().map_or(1, usize::from);
    let runtime = Builder::new_multi_thread()
        .worker_threads((cores - 1).max(1))
        .thread_name("rolecast-http")
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("the runtime cannot be started: {error}")))?;
    let handle = runtime.handle().clone();
    // Dropping it would end its tasks, and would panic inside another runtime.
    std::mem::forget(runtime);
    Ok(handle)
}

/// Serves HTTP. After an interrupt, the node stays until its HTTP workers have ended their jobs.
async fn serve(
    serving: JoinHandle<()>,
    drain: Drain,
    daemon: Option<JoinHandle<()>>,
    mut end: Interrupt,
    unfinished: Postponement,
    output: Output,
) {
    let waiting = async {
        // In a container, and for `rolecast dev`, it stops its programs first.
        if let Some(mut daemon) = daemon
            && timeout(STOPS_WITHIN, &mut daemon).await.is_err()
        {
            output.note("waiting for the programs to stop; a second Ctrl-C does not stop them");
            // A panic has been printed.
            let _ = daemon.await;
        }
        if let jobs @ 1.. = drain.begin() {
            output.note(format_args!(
                "waiting for {} of HTTP workers",
                number_of(jobs, "job")
            ));
        }
        drain.finished().await;
    };
    let draining = async {
        end.wait().await;
        tokio::select! {
            biased;
            // The node leaves the mesh once the postponement is dropped.
            () = waiting => drop(unfinished),
            never = drain.announce() => match never {},
        }
    };
    // A panic has been printed.
    let _ = tokio::join!(serving, draining);
}

/// Shows what happens in the mesh, what is broadcast, and what becomes of the programs. What the output does not take is dropped.
async fn follow(
    node: &Node,
    mut arrivals: Arrivals<'_>,
    broadcasts: Vec<Inbox>,
    mut events: MeshEvents,
    mut log: MeshLog<'_>,
    mut programs: Option<mpsc::Receiver<Event>>,
    output: &Output,
) -> Result<(), Failure> {
    let mut batches = batches(broadcasts);
    loop {
        tokio::select! {
            biased;
            event = events.next() => match event {
                Some(event) => {
                    if let MeshEvent::Lagged(_) = event {
                        log.retain(&node.members().await);
                    }
                    log.take(event)?;
                }
                None => return Err(Failure::failed("the node is closed")),
            },
            Some(event) = async { programs.as_mut()?.recv().await } => daemon::show(&event, output)?,
            Some(batch) = batches.next() => arrivals.take(batch).await?,
            done = arrivals.next_done() => arrivals.show(done)?,
        }
    }
}

/// Shows what the roles receive. Printing is all that becomes of these messages, so their senders wait for the output.
async fn show_messages(
    roles: &[RoleName],
    inboxes: Vec<Inbox>,
    output: &Output,
) -> Result<(), Failure> {
    let output = &output.paced();
    let mut arrivals = Arrivals::new(output, None).with_roles(roles);
    let mut batches = batches(inboxes);
    loop {
        output.caught_up().await?;
        tokio::select! {
            biased;
            Some(batch) = batches.next() => arrivals.take(batch).await?,
            done = arrivals.next_done() => arrivals.show(done)?,
        }
    }
}

impl Banner {
    /// Names the node, and its page and its socket if it has them.
    fn show(
        &self,
        node: &Node,
        page: Option<String>,
        socket: Option<PathBuf>,
        output: &Output,
    ) -> Result<(), Failure> {
        let id = node.id();
        let addr = node.addr();
        if output.is_json() {
            let roles = role_names(&self.roles);
            return output.object(&json!({
                "event": "started", "node": id.to_hex(), "addr": addr, "roles": roles, "seeds": self.seeds,
                "elector": self.elector.map(|number| number.to_string()), "http": page, "attach": socket,
                "store": self.store.as_ref().map(|dir| dir.to_string_lossy()),
            }));
        }
        if let (Some(dir), Some(page), Some(socket)) = (&self.development_dir, &page, &socket) {
            return dev::show_banner(dir, page, socket, &join_command(addr, &self.trust), output);
        }
        let holds = match &self.roles[..] {
            [] => String::new(),
            roles => format!(", {}", registrations(roles, "holds", "subscribes to", NAME)),
        };
        let votes = match self.elector {
            None => String::new(),
            Some(number) => format!(", is elector {number}"),
        };
        output.line(format_args!(
            "node {NAME}{id}{NAME:#} at {addr}{holds}{votes} {DIM}(Ctrl-C leaves the mesh){DIM:#}"
        ))?;
        if let Some(dir) = &self.store {
            output.line(format_args!(
                "it keeps messages in {NAME}{}{NAME:#}",
                dir.display()
            ))?;
        }
        if let Some(page) = page {
            output.line(format_args!("its page is {NAME}{page}{NAME:#}"))?;
        }
        if let Some(socket) = socket {
            output.line(format_args!(
                "processes of this machine attach at {NAME}{}{NAME:#}",
                socket.display()
            ))?;
        }
        let others = self.other_seeds(node);
        if !others.is_empty() {
            return output.line(format_args!(
                "looking for the mesh at {}",
                others.join(", ")
            ));
        }
        output
            .line("no other node was named, so this is a mesh of its own; others join it with")?;
        output.line(format_args!("  {}", join_command(addr, &self.trust)))?;
        if let Some(needed) = self.trust.needed_by_others() {
            output.line(needed)?;
        }
        if !addr.ip().is_loopback() {
            return output.line(
                "on this machine they need another port besides: --listen 0.0.0.0:0 takes any that is free",
            );
        }
        if self.listens_everywhere() {
            output.line(format_args!(
                "others on this machine, that is: for the rest say with --advertise HOST:{} how they reach it",
                addr.port()
            ))?;
        }
        Ok(())
    }

    /// The seeds without the node's own address.
    fn other_seeds(&self, node: &Node) -> Vec<&str> {
        let own = node.addr().to_string();
        let is_own = |seed: &str| seed == own || self.listen.as_deref() == Some(seed);
        let seeds = self.seeds.iter().map(String::as_str);
        seeds.filter(|seed| !is_own(seed)).collect()
    }

    fn listens_everywhere(&self) -> bool {
        self.listen.as_ref().is_none_or(|listen| {
            let everywhere = ["0.0.0.0:", "[::]:"];
            everywhere.iter().any(|any| listen.starts_with(any))
        })
    }
}

/// The command that starts another node of the mesh of the node at this address.
fn join_command(addr: SocketAddr, trust: &Trust) -> String {
    // The usual port may be taken on the same machine, and by this very node.
    let listen = if addr.ip().is_loopback() {
        let any_port = SocketAddr::new(addr.ip(), 0).to_string();
        format!(" --listen {}", shell_word(&any_port))
    } else {
        String::new()
    };
    let seed = shell_word(&addr.to_string());
    let trust = trust.flags_of_others();
    format!("rolecast node --seed {seed}{listen}{trust}")
}

/// If programs take longer to stop, the node says that it is waiting for them.
const STOPS_WITHIN: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  # Start a mesh
  rolecast secret new --out mesh.secret
  export ROLECAST_SECRET_FILE=$PWD/mesh.secret
  rolecast node --listen 127.0.0.1:7400
  # Join it, and hold a role
  rolecast node --listen 127.0.0.1:7401 --seed 127.0.0.1:7400 --role db:master
  # Run the first of three electors; start 2/3 and 3/3 on other machines
  rolecast node --elector 1/3 --state-dir state
  # Run a single elector that also stores the messages of `send --keep`
  rolecast node --elector 1/1 --state-dir state --store store --store-max 10G
  # Serve the HTTP API and the live page
  rolecast node --http 127.0.0.1:7480
  # Read the settings from a file
  rolecast node --config node.toml
  # Before a restart, find out whether it would start with that file
  rolecast node --config node.toml --check

The node prints the messages sent to its roles, and leaves requests to the other holders.
SIGHUP stops it if it runs in a terminal, and otherwise acts like `rolecast reload`.
For local development, `rolecast dev` starts a node that needs no setup.

A configuration file, whose paths are relative to its directory:
  listen = \"0.0.0.0:7400\"
  advertise = \"10.0.0.1:7400\"
  seeds = [\"10.0.0.2:7400\"]
  secret-file = \"mesh.secret\"
  roles = [\"db:master\"]

  # A program that the node starts, supervises and replaces
  [program.resize]
  command = [\"/opt/resize/resize\", \"--fast\"]
  roles = [\"resize\"]

Other keys of the node:
  site, host, service, instance, labels, state-dir, profile, links-max,
  memory-max, elector, store, store-max, http, http-token-file,
  http-tokens, http-cert, http-key, http-public-url, http-allow-origin
  credential, or ca, cert and key: alternatives to secret-file
  attach: the socket where local processes join without a seed or secret
  attach-users: the users who may attach, besides the node's own
  operators: the public keys that may change programs from other machines
  http-control: if true, HTTP clients with the token may do that too

Other keys of a program:
  instances, after, ready-within, stop-within, stop-signal, directory, env,
  user, replace, keep-versions, start, idle-stop, may, memory-max, cpu-max
  check: a health check, such as { http = \"URL\" }, or tcp or command

A program in any language reaches the mesh over HTTP, with ROLECAST_URL and ROLECAST_TOKEN.
`rolecast programs` shows the state of the programs.";

#[cfg(test)]
mod tests {
    use crate::settings::config_file::ConfigFile;
    use crate::settings::config_programs::ProgramKeys;
    use crate::settings::config_text::keys_of;

    use super::*;

    #[test]
    fn the_help_names_every_key_of_a_configuration() {
        let is_part = |c: char| c.is_ascii_alphabetic() || c == '-';
        let words: Vec<&str> = EXAMPLES.split(|c| !is_part(c)).collect();
        for key in [keys_of::<ConfigFile>(), keys_of::<ProgramKeys>()].concat() {
            assert!(words.contains(&key.as_str()), "{key}");
        }
    }
}
