//! `rolecast node` as the daemon of its machine: it runs the programs of the configuration file, and shows what becomes of them.

use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, Mutex, PoisonError};

use rolecast::Node;
use rolecast_gateway::{AskDaemon, Gateway};
use rolecast_host::control::{self, Request};
use rolecast_host::{Daemon, Event, Mesh, Refusals, Settings, default_directory, default_socket};
use serde_json::json;
use tokio::sync::mpsc;

use crate::config_file::ConfigFile;
use crate::failure::Failure;
use crate::human;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::style::{BAD, DIM, GOOD, NAME};

/// The configuration of a daemon, which can be read again.
#[derive(Clone, Debug)]
pub(crate) struct DaemonConfig {
    /// An absolute path.
    file: PathBuf,
    /// What `--state-dir` says, as an absolute path.
    state_dir: Option<PathBuf>,
}

impl DaemonConfig {
    /// The daemon that a file with `attach` or a program describes.
    pub(crate) fn of(file: &Path, state_dir: Option<&Path>) -> Result<Self, Failure> {
        // However the path is spelled, the programs are the same ones. The file itself may be a link that is switched.
        let whole = whole_path(file)?;
        let directory = whole
            .parent()
            .and_then(|directory| directory.canonicalize().ok());
        let Some((directory, name)) = directory.zip(whole.file_name()).filter(|_| whole.is_file())
        else {
            let file = file.display();
            return Err(Failure::usage(format!(
                "the configuration {file} has programs or `attach`, so it must be a file that can be read again"
            )));
        };
        Ok(DaemonConfig {
            file: directory.join(name),
            state_dir: state_dir.map(whole_path).transpose()?,
        })
    }

    /// Starts the programs, which go on running when the node ends; returns what becomes of them.
    pub(crate) async fn start(
        self,
        node: &Node,
        mesh: Mesh,
        mut end: Interrupt,
    ) -> Result<(Started, mpsc::Receiver<Event>), Failure> {
        let settings = self.read()?;
        let socket = settings.socket.clone();
        let daemon = Daemon::open(settings).await.map_err(Failure::failed)?;
        let (events, happens) = mpsc::channel(EVENTS_MAX);
        let read = move || self.read().map_err(|failure| failure.to_string());
        let run = daemon.run(node.clone(), mesh, read, events.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // A node that is leaving would see every check fail.
                () = end.wait() => {}
                () = run => {}
            }
        });
        Ok((Started { socket, events }, happens))
    }

    fn read(&self) -> Result<Settings, Failure> {
        let file = ConfigFile::read(&self.file)?;
        let state_dir = self.state_dir.as_ref().or(file.state_dir.as_ref());
        Ok(Settings {
            socket: file.socket().unwrap_or_else(default_socket),
            directory: state_dir
                .map_or_else(|| default_directory(&self.file), |dir| dir.join("programs")),
            working_dir: self.file.parent().unwrap_or(Path::new("/")).to_owned(),
            users: file.attach_users,
            operators: file.operators,
            programs: file.programs,
        })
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
        Event::Ordered(sentence) => return output.line(human::text(sentence)),
        Event::Refused(sentence) | Event::Warning(sentence) => {
            output.warn(human::text(sentence));
            return Ok(());
        }
    };
    let (instance, version) = (process.instance, process.version);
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
    events: mpsc::Sender<Event>,
}

impl Started {
    /// Has the gateway show the programs, and log refused changes as the daemon does.
    pub(crate) fn show_in(&self, gateway: &mut Gateway, from_afar: bool) {
        let (events, refusals) = (self.events.clone(), Mutex::new(Refusals::default()));
        let log = Arc::new(move |sentence| {
            let mut refusals = refusals.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(sentence) = refusals.note(sentence) {
                // Requests are not held up by an output that is not read.
                let _ = events.try_send(Event::Refused(sentence));
            }
        });
        gateway.show_programs(for_gateway(self.socket.clone()), log, from_afar);
    }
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

/// The daemon has another working directory than a command, and its programs have a third.
pub(crate) fn whole_path(path: &Path) -> Result<PathBuf, Failure> {
    absolute(path)
        .map_err(|error| Failure::usage(format!("the path {path:?} cannot be used: {error}")))
}

/// Events that wait to be shown; further ones are dropped.
const EVENTS_MAX: usize = 1_024;
