//! The commands that ask the daemon of this machine: `programs`, `start`, `stop`, `restart`, `deploy`, `revert` and `reload`.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use rolecast_host::control::{self, Action, Request, State, Status};
use rolecast_host::{default_socket, find_socket};
use serde_json::Value;
use tokio::time::sleep;

use crate::config_file::ConfigFile;
use crate::daemon::whole_path;
use crate::failure::Failure;
use crate::human;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::session::in_runtime;
use crate::style::{BAD, DIM, GOOD, NAME, WARNING};
use crate::table::{Cell, Table};

/// Which daemon is asked.
#[derive(Debug, Args)]
pub(crate) struct DaemonOptions {
    /// The daemon's configuration file, if its socket is not at the usual place [env: ROLECAST_ATTACH names the socket]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// What `rolecast programs` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProgramsArgs {
    /// Keep it up to date until interrupted
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    daemon: DaemonOptions,
}

/// What `rolecast start`, `stop`, `restart` and `revert` are told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProgramArgs {
    /// The program's name in the daemon's configuration
    name: String,
    #[command(flatten)]
    daemon: DaemonOptions,
}

/// What `rolecast deploy` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    program: ProgramArgs,
    /// The file that takes the place of the first word of the program's command; it is copied
    #[arg(required_unless_present = "data")]
    path: Option<PathBuf>,
    /// A directory with data, which the program finds in ROLECAST_DATA; it is not copied
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

impl DaemonOptions {
    /// The state of all programs.
    pub(crate) async fn programs(&self) -> Result<Vec<Status>, Failure> {
        self.ask(&Request::Programs).await
    }

    async fn ask(&self, request: &Request) -> Result<Vec<Status>, Failure> {
        let socket = match &self.config {
            Some(path) => ConfigFile::read(path)?.running_socket(),
            None => find_socket(),
        };
        let answer = control::ask(&socket.unwrap_or_else(default_socket), request).await;
        answer.map_err(|why| Failure::failed(human::text(&why)))
    }
}

/// Shows the programs.
pub(crate) fn run(args: &ProgramsArgs, output: &Output) -> Result<(), Failure> {
    let watch = async {
        let in_place = args.watch && !output.is_json() && output.takes_codes();
        let mut shown = None;
        loop {
            let programs = args.daemon.programs().await?;
            if in_place {
                output.text(&format!(
                    "{CLEAR}{}{DIM}Ctrl-C ends{DIM:#}\n",
                    render(&programs)
                ))?;
            } else if shown.as_ref() != Some(&programs) {
                show(&programs, output)?;
            }
            shown = Some(programs);
            output.check_read()?;
            if !args.watch {
                return Ok(());
            }
            sleep(REFRESH).await;
        }
    };
    until_interrupted(watch, Ok(()))
}

/// Changes one program, and waits until the change is complete.
pub(crate) fn change(args: &ProgramArgs, action: Action, output: &Output) -> Result<(), Failure> {
    let name = &args.name;
    output.note(match action {
        Action::Start => format!("waiting until {name} is ready"),
        Action::Stop => format!("waiting until {name} has finished its work"),
        Action::Restart => format!("replacing the instances of {name}, one after the other"),
        Action::Deploy { .. } | Action::Revert => {
            format!("trying the version beside the one of {name} that runs")
        }
    });
    let changed = ask_for_change(&args.daemon, &Request::Change(name.clone(), action))?;
    show(&changed, output)
}

/// Swaps in a further version of a program.
pub(crate) fn deploy(args: &DeployArgs, output: &Output) -> Result<(), Failure> {
    let file = args.path.as_deref().map(whole_path).transpose()?;
    let data = args.data.as_deref().map(whole_path).transpose()?;
    change(&args.program, Action::Deploy { file, data }, output)
}

/// Has the daemon read its configuration again.
pub(crate) fn reload(daemon: &DaemonOptions, output: &Output) -> Result<(), Failure> {
    let changed = ask_for_change(daemon, &Request::Reload)?;
    if changed.is_empty() {
        output.note("no program has changed");
        return Ok(());
    }
    show(&changed, output)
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

fn ask_for_change(daemon: &DaemonOptions, request: &Request) -> Result<Vec<Status>, Failure> {
    let interrupted = "interrupted: the daemon goes on with the change, and `rolecast programs` shows how it ends";
    until_interrupted(daemon.ask(request), Err(Failure::failed(interrupted)))
}

fn show(programs: &[Status], output: &Output) -> Result<(), Failure> {
    if !output.is_json() {
        return output.text(&render(programs));
    }
    for program in programs {
        let mut object = serde_json::to_value(program).unwrap_or_default();
        object["event"] = Value::from("program");
        output.object(&object)?;
    }
    Ok(())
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
    let mut text = table.render();
    for program in programs {
        if let Some(exit) = &program.last_exit {
            let style = if program.state == State::Ready {
                DIM
            } else {
                BAD
            };
            let (name, ago, exit) = (
                &program.program,
                ago(exit.at_ms),
                human::text(&exit.to_string()),
            );
            let _ = writeln!(text, "{style}{name} failed {ago} ago: {exit}{style:#}");
        }
    }
    text
}

/// The time since then, in its largest unit.
fn ago(then_ms: u64) -> String {
    match human::unix_ms().saturating_sub(then_ms) / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

const REFRESH: Duration = Duration::from_millis(500);
/// Clears the terminal and goes to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J";
const PIDS_SHOWN: usize = 4;

pub(crate) const EXAMPLES: &str =
    "Examples, on a machine where `rolecast node --config node.toml` runs programs:
  rolecast programs --watch
      state, instances and last failure of each
  rolecast logs resize --follow
      what a program prints
  rolecast deploy resize ./resize-2
      starts the file beside the running version, and stops that one when the other is ready;
      if it fails, nothing has changed and the exit code is 1
  rolecast deploy search --data /srv/index-2026-12-25
      the same for data
  rolecast revert resize
      goes back to the version before
  rolecast stop resize; rolecast start resize; rolecast restart resize
      each waits until it is done; a stopped program stays so when the daemon restarts
  rolecast reload
      reads node.toml again, and touches only the programs that differ";
