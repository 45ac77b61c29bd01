//! The commands that ask a daemon: `programs`, `start`, `stop`, `restart`, `deploy`, `revert` and `reload`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use rolecast_host::control::{self, Action, Request, State, Status};
use rolecast_host::{default_socket, find_socket};
use serde_json::Value;
use tokio::time::sleep;

use crate::host::other_hosts::{Host, OtherHosts};
use crate::host::reload::{show_applied, warn_of_restart_keys};
use crate::mesh::session::{OnInterrupt, in_runtime};
use crate::settings::client_url;
use crate::settings::config_file::ConfigFile;
use crate::settings::daemon_config::whole_path;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME, WARNING};
use crate::terminal::table::{Cell, Table};

/// Which daemon is asked.
#[derive(Debug, Args)]
pub(crate) struct DaemonOptions {
    /// The daemon's configuration file, if its socket is not at the default path [env: ROLECAST_ATTACH, the path of the socket]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Which daemons are asked, of this machine or of others.
#[derive(Debug, Args)]
pub(crate) struct HostOptions {
    #[command(flatten)]
    local: DaemonOptions,
    #[command(flatten)]
    others: OtherHosts,
}

/// The programs of one daemon, with its host if that is another machine.
type Listed = (Option<String>, Vec<Status>);

/// What `rolecast programs` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProgramsArgs {
    /// Keep the table up to date until Ctrl-C
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    daemon: HostOptions,
}

/// What `rolecast start` and `stop` are told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SwitchArgs {
    /// The program's name in the daemon's configuration
    #[arg(required_unless_present = "all")]
    name: Option<String>,
    /// Apply to all programs. They start in the order that `after` defines, and stop in reverse
    #[arg(long, conflicts_with = "name")]
    all: bool,
    #[command(flatten)]
    daemon: HostOptions,
}

/// What `rolecast restart` and `revert` are told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProgramArgs {
    /// The program's name in the daemon's configuration
    name: String,
    #[command(flatten)]
    daemon: HostOptions,
}

/// What `rolecast deploy` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    program: ProgramArgs,
    /// The new executable. The daemon copies it, and uses the copy as the first word of the program's command
    #[arg(required_unless_present = "data")]
    path: Option<PathBuf>,
    /// A data directory, passed to the program in ROLECAST_DATA. It is copied only with --copy
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Copy the --data directory from this machine, and store it with the version
    #[arg(long, requires = "data")]
    copy: bool,
}

impl DaemonOptions {
    /// The state of all programs.
    pub(crate) async fn programs(&self) -> Result<Vec<Status>, Failure> {
        self.ask(&Request::Programs).await
    }

    /// Warns if no flag names the daemon, and the user's clients go to another mesh.
    pub(crate) fn warn_of_url(&self, output: &Output) {
        if let Some(socket) = find_socket().filter(|_| self.config.is_none()) {
            client_url::warn_if_elsewhere(&socket, output);
        }
    }

    fn socket(&self) -> Result<PathBuf, Failure> {
        let socket = match &self.config {
            Some(path) => ConfigFile::read(path)?.running_socket(),
            None => find_socket(),
        };
        Ok(socket.unwrap_or_else(default_socket))
    }

    async fn ask(&self, request: &Request) -> Result<Vec<Status>, Failure> {
        let answer = control::ask(&self.socket()?, request).await;
        answer.map_err(|why| Failure::failed(human::text(&why)))
    }
}

/// Shows the programs.
pub(crate) fn run(args: &ProgramsArgs, output: &Output) -> Result<(), Failure> {
    let HostOptions { local, others } = &args.daemon;
    if !others.is_any() {
        local.warn_of_url(output);
        let list = async || Ok(vec![(None, local.programs().await?)]);
        return until_interrupted(watch(args.watch, list, output), Ok(()));
    }
    others.visit(
        local.config.clone(),
        OnInterrupt::Finishes,
        output,
        async |hosts| {
            let list = async || {
                let mut listed = Vec::new();
                for host in &hosts {
                    listed.push((
                        Some(host.name.clone()),
                        host.ask(&Request::Programs, None).await?,
                    ));
                }
                Ok(listed)
            };
            watch(args.watch, list, output).await
        },
    )
}

/// Shows what `list` gives, once or whenever it changes.
async fn watch(
    goes_on: bool,
    list: impl AsyncFn() -> Result<Vec<Listed>, Failure>,
    output: &Output,
) -> Result<(), Failure> {
    let in_place = goes_on && !output.is_json() && output.takes_codes();
    let mut shown = None;
    loop {
        let listed = list().await?;
        // The usage changes all the time, and is no reason for further lines.
        let mut states = listed.clone();
        let programs = states.iter_mut().flat_map(|(_, programs)| programs);
        programs
            .flat_map(|program| &mut program.processes)
            .for_each(|process| process.usage = None);
        if in_place {
            let tables: String = listed.iter().map(render_listed).collect();
            output.text(&format!("{CLEAR}{tables}{DIM}Ctrl-C to exit{DIM:#}\n"))?;
        } else if shown.as_ref() != Some(&states) {
            listed.iter().try_for_each(|listed| show(listed, output))?;
        }
        shown = Some(states);
        output.check_read()?;
        if !goes_on {
            return Ok(());
        }
        sleep(REFRESH).await;
    }
}

/// Starts or stops one program, or all.
pub(crate) fn switch(args: SwitchArgs, action: Action, output: &Output) -> Result<(), Failure> {
    let daemon = args.daemon;
    if let Some(name) = args.name {
        return change(&ProgramArgs { name, daemon }, action, output);
    }
    let (request, note) = match action {
        Action::Start => (Request::StartAll, "waiting until all programs are ready"),
        _ => (
            Request::StopAll,
            "waiting until all programs have finished their work",
        ),
    };
    output.note(note);
    ask_for_change(&daemon, &request, output)
}

/// Changes one program, and waits until the change is complete.
pub(crate) fn change(args: &ProgramArgs, action: Action, output: &Output) -> Result<(), Failure> {
    let name = &args.name;
    output.note(match action {
        Action::Start => format!("waiting until {name} is ready"),
        Action::Stop => format!("waiting until {name} has finished its work"),
        Action::Restart => format!("replacing the instances of {name}, one after the other"),
        Action::Deploy { .. } | Action::DeployCopy { .. } | Action::Revert => {
            format!("trying that version; if it fails, {name} keeps running the current one")
        }
    });
    ask_for_change(&args.daemon, &Request::Change(name.clone(), action), output)
}

/// Swaps in a further version of a program.
pub(crate) fn deploy(args: &DeployArgs, output: &Output) -> Result<(), Failure> {
    let file = args.path.as_deref().map(whole_path).transpose()?;
    if let Some(data) = args.data.as_deref().filter(|_| args.copy) {
        if !data.is_dir() {
            let data = data.display();
            return Err(Failure::usage(format!(
                "--data {data} is no directory on this machine"
            )));
        }
        let data = whole_path(data)?;
        return change(&args.program, Action::DeployCopy { file, data }, output);
    }
    if args.program.daemon.others.is_any() && args.data.as_deref().is_some_and(Path::is_relative) {
        return Err(Failure::usage(
            "--data names a directory on the other machine, and is not copied: give its absolute path, or add --copy",
        ));
    }
    let data = args.data.as_deref().map(whole_path).transpose()?;
    change(&args.program, Action::Deploy { file, data }, output)
}

/// Has the daemon read its configuration again.
pub(crate) fn reload(daemon: &HostOptions, output: &Output) -> Result<(), Failure> {
    let HostOptions { local, others } = daemon;
    if let Some(path) = local.config.as_deref().filter(|_| !others.is_any())
        && let Err(mistake) = ConfigFile::read(path)
    {
        // The daemon reads its tokens all the same, and a mistake here must not keep a leaked one valid.
        if let Some(socket) = ConfigFile::guess_socket(path) {
            let ask = async {
                // It fails for the same mistake, which is reported below.
                let _ = control::ask(&socket, &Request::Reload).await;
                Ok(())
            };
            until_interrupted(ask, Ok(()))?;
        }
        return Err(mistake);
    }
    ask_for_change(daemon, &Request::Reload, output)
}

/// Runs `work`, or ends with `interrupted` at Ctrl-C.
pub(crate) fn until_interrupted<T>(
    work: impl Future<Output = Result<T, Failure>>,
    interrupted: Result<T, Failure>,
) -> Result<T, Failure> {
    in_runtime(async {
        let mut interrupt = Interrupt::install()?;
        tokio::select! {
            biased;
            () = interrupt.wait() => interrupted,
            result = work => result,
        }
    })
}

fn ask_for_change(daemon: &HostOptions, request: &Request, output: &Output) -> Result<(), Failure> {
    let HostOptions { local, others } = daemon;
    let show_change = |listed: &Listed| {
        if listed.1.is_empty() {
            output.note("no program has changed");
            Ok(())
        } else {
            show(listed, output)
        }
    };
    if !others.is_any() {
        local.warn_of_url(output);
        let interrupted = "interrupted: the daemon goes on with the change, and `rolecast programs` shows how it ends";
        let changed = until_interrupted(local.ask(request), Err(Failure::failed(interrupted)))?;
        show_change(&(None, changed))?;
        if *request == Request::Reload {
            let socket = local.socket()?;
            let reloaded =
                in_runtime(async { control::last_reload(&socket).await.map_err(Failure::failed) })?;
            warn_of_restart_keys(&reloaded.restart_keys, output);
            show_applied(&reloaded.applied, output)?;
        }
        return Ok(());
    }
    if *request == Request::Reload {
        output.note(
            "to apply keys other than programs, `attach-users` and `operators`, restart the daemon",
        );
    }
    let key = others.key()?;
    others.visit(
        local.config.clone(),
        OnInterrupt::Incomplete,
        output,
        async |mut hosts| {
            if let Request::Change(name, _) = request
                && others.is_site()
            {
                hosts = with_program(hosts, name).await?;
            }
            for host in hosts {
                let changed = host.ask(request, key.as_ref()).await?;
                show_change(&(Some(host.name), changed))?;
            }
            Ok(())
        },
    )
}

/// Those of the hosts that have this program; there must be one.
async fn with_program(hosts: Vec<Host>, name: &str) -> Result<Vec<Host>, Failure> {
    let mut found = Vec::new();
    for host in hosts {
        let programs = host.ask(&Request::Programs, None).await?;
        if programs.iter().any(|program| program.program == name) {
            found.push(host);
        }
    }
    if found.is_empty() {
        Err(Failure::failed(format!(
            "no daemon of that site has a program {name}"
        )))
    } else {
        Ok(found)
    }
}

fn show(listed: &Listed, output: &Output) -> Result<(), Failure> {
    if !output.is_json() {
        return output.text(&render_listed(listed));
    }
    let (host, programs) = listed;
    for program in programs {
        let mut object = serde_json::to_value(program).unwrap_or_default();
        object["event"] = Value::from("program");
        if let Some(host) = host {
            object["host"] = Value::from(host.as_str());
        }
        output.object(&object)?;
    }
    Ok(())
}

fn render_listed((host, programs): &Listed) -> String {
    let host = host.as_deref().map(human::text);
    let title = host.map(|host| format!("on {NAME}{host}{NAME:#}\n"));
    title.unwrap_or_default() + &render(programs)
}

fn render(programs: &[Status]) -> String {
    if programs.is_empty() {
        return format!("{DIM}the daemon's configuration has no [program.NAME]{DIM:#}\n");
    }
    let mut table = Table::with_heads([
        "program",
        "state",
        "instances",
        "pid",
        "version",
        "since",
        "restarts",
        "roles",
    ]);
    for program in programs {
        let (state, style) = match program.state {
            State::Ready => ("ready", GOOD),
            State::Failing => ("failing", BAD),
            State::Stopped => ("stopped", DIM),
            State::Idle => ("idle", DIM),
            State::Waiting => ("waiting", WARNING),
            State::Starting => ("starting", WARNING),
            State::Replacing => ("replacing", WARNING),
            State::Stopping => ("stopping", WARNING),
        };
        let pids: Vec<String> = program
            .processes
            .iter()
            .map(|process| process.pid.to_string())
            .collect();
        let more = if pids.len() > PIDS_SHOWN { " .." } else { "" };
        table.row(vec![
            Cell::styled(&program.program, NAME),
            Cell::styled(state, style),
            Cell::plain(format!("{}/{}", program.ready, program.instances)).right(),
            Cell::plain(pids[..pids.len().min(PIDS_SHOWN)].join(" ") + more),
            Cell::plain(program.version.to_string()).right(),
            Cell::plain(ago(program.since_ms)).right(),
            Cell::plain(human::count(program.restarts)).right(),
            Cell::plain(human::text(&program.roles.join(" "))),
        ]);
    }
    let mut text = table.render() + &render_usage(programs);
    for program in programs {
        for problem in program.limit_problem.iter().chain(&program.disk_problem) {
            let name = &program.program;
            let problem = human::text(problem);
            let _ = writeln!(text, "{WARNING}{name}: {problem}{WARNING:#}");
        }
        if let Some(exit) = &program.last_exit {
            let style = if program.state == State::Ready {
                DIM
            } else {
                BAD
            };
            let name = &program.program;
            let ago = ago(exit.at_ms);
            let exit = human::text(&exit.to_string());
            let _ = writeln!(text, "{style}{name} failed {ago} ago: {exit}{style:#}");
        }
    }
    text
}

/// A table of what each instance uses, if the daemon has said that.
fn render_usage(programs: &[Status]) -> String {
    let mut table = Table::with_heads(["instance", "pid", "memory", "cpu time"]);
    let mut has_rows = false;
    for program in programs {
        for process in &program.processes {
            let Some(usage) = process.usage else { continue };
            has_rows = true;
            table.row(vec![
                Cell::styled(format!("{}/{}", program.program, process.instance), NAME),
                Cell::plain(process.pid.to_string()),
                Cell::plain(human::size(usage.memory_bytes)).right(),
                Cell::plain(human::age(Duration::from_millis(usage.cpu_ms))).right(),
            ]);
        }
    }
    if has_rows {
        format!("\n{}", table.render())
    } else {
        String::new()
    }
}

/// The time since then, in its largest unit.
fn ago(then_ms: u64) -> String {
    human::age(Duration::from_millis(
        human::unix_ms().saturating_sub(then_ms),
    ))
}

const REFRESH: Duration = Duration::from_millis(500);
/// Clears the terminal and goes to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J";
const PIDS_SHOWN: usize = 4;

pub(crate) const EXAMPLES: &str = "Examples:
  # Show the state, instances and last failure of each program
  rolecast programs --watch
  # Follow a program's output
  rolecast logs resize --follow
  # Deploy a new executable, or new data
  rolecast deploy resize ./resize-2
  rolecast deploy search --data /srv/index-2026-12-25
  # Roll back to the previous version
  rolecast revert resize
  # Stop, start or restart a program, and wait until that is done
  rolecast stop resize
  rolecast start resize
  rolecast restart resize
  # Stop all programs, each before those that it depends on
  rolecast stop --all
  # Read the configuration again, and change only the programs that differ
  rolecast reload
  # Manage other machines; a change needs a key from `rolecast operator new`
  rolecast programs --on rack-7
  rolecast deploy resize ./resize-2 --site ams

The examples need a daemon with programs, such as `rolecast node --config node.toml`.

A deploy starts the new version, and stops the old one when the new one is ready.
For a server without roles, it stops the old version first.
If the new version fails, the old one runs and the exit code is 1.
A stopped program stays stopped when the daemon restarts.";
