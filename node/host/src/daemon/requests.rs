//! The requests and questions of commands, and the changes of programs that they begin.

use std::sync::Arc;

use nix::unistd::geteuid;
use rolecast_transport::attach::ToProcess;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{Input, Supervisor};
use crate::control::{Action, Message, OTHER_VERSION, Question, Request, Response};
use crate::guardian::tree::ProcessTable;
use crate::instance::Processes;
use crate::program::Supervised;
use crate::socket::Peer;

impl Supervisor {
    pub(super) fn on_control_message(&mut self, peer: &Peer, json: &str) {
        match serde_json::from_str(json) {
            Ok(Message::Request(request)) => self.on_request(peer, request),
            Ok(Message::Question(question)) => self.answer(peer, question),
            Err(_) => self.refuse(peer, OTHER_VERSION.to_owned()),
        }
    }

    fn on_request(&mut self, peer: &Peer, request: Request) {
        if request != Request::Programs && peer.uid != 0 && peer.uid != geteuid().as_raw() {
            let why = format!(
                "only root and the daemon's user may change programs, and the user {} asked to {request}",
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
            let json = serde_json::to_string(&response).expect("an answer's maps have string keys");
            // A change goes on if its command is interrupted.
            let _ = to_process.send(ToProcess::Control(json)).await;
        });
    }

    fn answer(&mut self, peer: &Peer, question: Question) {
        let hooks = Arc::clone(&self.hooks);
        let last_reload = self.last_reload.clone();
        let programs_url = self.tenants.url().to_owned();
        let to_process = peer.to_process.clone();
        self.tasks.spawn(async move {
            let answer = match question {
                Question::LastReload => json!(last_reload),
                Question::FailedNodes => json!(hooks.failed_nodes()),
                Question::Findings => hooks.findings().await,
                Question::HttpPlaces => {
                    let mut places = hooks.http_places().await;
                    places.urls.push(programs_url);
                    json!(places)
                }
            };
            let json = json!(Ok::<_, String>(answer)).to_string();
            // The command may have gone.
            let _ = to_process.send(ToProcess::Control(json)).await;
        });
    }

    pub(super) fn handle_request(&mut self, request: Request, reply: oneshot::Sender<Response>) {
        match request {
            Request::Programs => {
                let processes = Processes::new(ProcessTable::read);
                let status = |program: &Supervised| program.status_with_usage(&processes);
                // One that was removed stays until its state is saved.
                let shown = self.programs.iter().filter(|(name, program)| {
                    self.settings.programs.contains_key(*name) || !program.is_inactive()
                });
                drop(reply.send(Ok(shown.map(|(_, program)| status(program)).collect())));
            }
            Request::Reload => self.reloads.waiting.push_back(reply),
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
        if let Some(refusal) = program.refusal(&action) {
            return drop(reply.send(Err(refusal)));
        }
        let mut files = program.change_files(&action);
        // These read no files, so they begin even while the disk hangs.
        if matches!(action, Action::Stop | Action::Revert) {
            return program.begin_change(action, &files, reply);
        }
        let read = move || Ok((files.read(action)?, Box::new(files)));
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            match spawn_blocking(read)
                .await
                .unwrap_or_else(|error| Err(error.to_string()))
            {
                Ok((action, files)) => {
                    let input = Input::FilesRead {
                        name,
                        action,
                        files,
                        reply,
                    };
                    drop(inputs.send(input).await);
                }
                Err(why) => drop(reply.send(Err(why))),
            }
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
}

/// Waits until all these changes have ended. It fails if one of them does, or if there are `failures` already.
pub(super) async fn outcome_of(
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
