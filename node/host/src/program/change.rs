//! The commands that change a program's desired state, and the rollback if a change fails.

use std::path::PathBuf;
use std::time::Instant;

use tokio::sync::oneshot;

use super::{DesiredState, ReconcileContext, Supervised};
use crate::control::{Action, Response};
use crate::daemon::Event;
use crate::settings::Program;
use crate::store::Version;
use crate::versions::{Original, stamp};

/// A change that is under way.
#[derive(Debug)]
pub(super) struct Change {
    /// The state to roll back to.
    pub(super) previous: DesiredState,
    cause: Cause,
    began: Instant,
    /// Why the new process failed, if it did; the command is answered when the rollback is complete.
    failure: Option<String>,
    /// `None` if the daemon has found the configuration changed when it started.
    reply: Option<oneshot::Sender<Response>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// A start, a stop or a restart.
    SameVersion,
    OtherVersion,
    Configuration,
}

impl Change {
    /// A program that a reload adds has nothing to roll back to, and is restarted like any that fails.
    fn can_roll_back(&self) -> bool {
        self.previous.program.instances > 0
    }

    /// When the change began, if the instances that it starts are on probation.
    pub(super) fn probation(&self, desired: &DesiredState) -> Option<Instant> {
        let is_new = self.cause != Cause::SameVersion || self.previous.program != desired.program;
        (is_new && self.can_roll_back() && self.failure.is_none()).then_some(self.began)
    }

    fn finish(self, cx: &mut ReconcileContext<'_>, response: Response) {
        match (self.reply, response) {
            // A change goes on if its command is interrupted.
            (Some(reply), response) => drop(reply.send(response)),
            (None, Err(why)) => cx.events.push(Event::Warning(why)),
            (None, Ok(_)) => {}
        }
    }
}

impl Supervised {
    /// Why this action is refused at this moment, if it is.
    pub(crate) fn refusal(&self, action: &Action) -> Option<String> {
        let name = &self.name;
        match action {
            Action::Stop => None,
            _ if self.is_shutting_down => Some("the daemon is stopping".to_owned()),
            _ if self.change.is_some() => Some(format!(
                "{name} is being changed by another command: wait until that has ended, or end it with `rolecast stop {name}`"
            )),
            Action::Deploy { .. } | Action::DeployCopy { .. } | Action::Revert if self.stopped => {
                Some(format!(
                    "{name} is stopped, so no version can be tried: `rolecast start {name}` starts it"
                ))
            }
            Action::Revert if self.desired.release.versions.len() < 2 => {
                Some(format!("{name} has no earlier version"))
            }
            _ => None,
        }
    }

    /// Begins a change. `version` is the number of a deployed version, whose files are in the store.
    pub(crate) fn begin_change(
        &mut self,
        action: Action,
        version: u32,
        reply: oneshot::Sender<Response>,
    ) {
        if let Some(refusal) = self.refusal(&action) {
            return drop(reply.send(Err(refusal)));
        }
        self.cancel_change("was stopped by another command");
        let cause = match action {
            Action::Start | Action::Stop | Action::Restart => Cause::SameVersion,
            _ => Cause::OtherVersion,
        };
        self.record_change(cause, Some(reply));
        self.stopped = action == Action::Stop;
        // A version is tried even if the program is idle.
        self.scale.wake(Instant::now());
        match action {
            Action::Stop => {}
            Action::Start if !self.instances.is_empty() => {}
            Action::Start => self.refresh_paths(),
            Action::Restart => {
                self.refresh_paths();
                self.desired.release.generation += 1;
                self.add_new_build();
            }
            Action::Revert => drop(self.desired.release.versions.pop()),
            Action::Deploy { file, data } => self.add_version(Version {
                number: version,
                file,
                data,
            }),
            Action::DeployCopy { file, data } => self.add_version(Version {
                number: version,
                file,
                data: Some(data),
            }),
        }
    }

    /// Cancels the change that is under way, if there is one.
    pub(crate) fn cancel_change(&mut self, why: &str) {
        if let Some(change) = self.change.take() {
            if change.can_roll_back() {
                self.desired = change.previous;
            }
            change
                .reply
                .map(|reply| reply.send(Err(format!("{} {why}", self.name))));
        }
    }

    /// Follows links that have been switched, and takes a build of the configured file that is newer than the last deploy.
    fn refresh_paths(&mut self) {
        let mut program = self.desired.program.clone();
        program.resolve();
        self.configure(program);
        let current = self.configured_file().map(|file| stamp(&file));
        if let Some(original) = self
            .originals
            .get_mut(&self.desired.release.current().number)
        {
            original
                .superseded_at
                .take_if(|stamp| Some(&*stamp) != current.as_ref());
        }
    }

    /// Records a file that was rebuilt in place as a version, so that the previous build can be restored.
    fn add_new_build(&mut self) {
        let original = self.originals.get(&self.desired.release.current().number);
        let is_new = |(original, file): (&Original, PathBuf)| {
            original.superseded_at.is_none() && original.ran != stamp(&file)
        };
        if original.zip(self.configured_file()).is_some_and(is_new) {
            self.last_version += 1;
            self.add_version(Version {
                number: self.last_version,
                ..Version::default()
            });
            if let Some(change) = &mut self.change {
                change.cause = Cause::OtherVersion;
            }
        }
    }

    /// Adds a version, which inherits the current file or data if it names none.
    fn add_version(&mut self, version: Version) {
        let current = self.desired.release.current().clone();
        let stamp = self.configured_file().map(|file| stamp(&file));
        if let Some(original) = self.originals.get_mut(&current.number) {
            let inherited = version.file.is_none().then(|| original.clone());
            original.superseded_at = stamp;
            self.originals
                .extend(inherited.map(|original| (version.number, original)));
        }
        self.desired.release.versions.push(Version {
            number: version.number,
            file: version.file.or(current.file),
            data: version.data.or(current.data),
        });
        self.drop_old_versions();
    }

    fn drop_old_versions(&mut self) {
        let DesiredState { program, release } = &mut self.desired;
        let too_many = release
            .versions
            .len()
            .saturating_sub(program.keep_versions.max(1));
        release.versions.drain(..too_many);
    }

    /// Begins to apply a changed configuration. No other change may be under way.
    pub(crate) fn reconfigure(
        &mut self,
        program: Program,
        reply: Option<oneshot::Sender<Response>>,
    ) {
        self.record_change(Cause::Configuration, reply);
        // Changed roles or checks are tried on a successor, so that a mistake in them stops no working instance.
        let previous = &self.desired.program;
        if (&previous.roles, &previous.check) != (&program.roles, &program.check) {
            self.desired.release.generation += 1;
        }
        if previous.instances > 0
            && (self
                .change
                .as_ref()
                .is_some_and(|change| change.reply.is_some())
                || !self.instances.is_empty())
        {
            self.scale.wake(Instant::now());
        }
        self.rejected = None;
        self.configure(program);
    }

    /// Applies a program's settings. Deployed versions are dropped if the configured file is a different one.
    pub(super) fn configure(&mut self, program: Program) {
        let release = &mut self.desired.release;
        let home = &program.resolved.home;
        let has_moved = release.home.is_some() && home.is_some() && release.home != *home;
        if release.configured != program.command[0] || has_moved {
            self.last_version += 1;
            let data = release.current().data.clone();
            release.versions = vec![Version {
                number: self.last_version,
                file: None,
                data,
            }];
            release.configured.clone_from(&program.command[0]);
            release.home = None;
        }
        release.home = home.clone().or(release.home.take());
        self.desired.program = program;
        self.drop_old_versions();
    }

    fn record_change(&mut self, cause: Cause, reply: Option<oneshot::Sender<Response>>) {
        self.backoffs.clear();
        self.waiting = None;
        self.change = Some(Change {
            previous: self.desired.clone(),
            cause,
            began: Instant::now(),
            failure: None,
            reply,
        });
    }

    /// Rolls back the desired state. The command is answered at once if there is nothing to roll back to, or if the rollback fails too.
    pub(super) fn fail_change(&mut self, cx: &mut ReconcileContext<'_>, why: &str) {
        let Some(mut change) = self.change.take() else {
            return;
        };
        let name = &self.name;
        let rolls_back = change.previous != self.desired && change.can_roll_back();
        let failure = match change.failure.take() {
            Some(failure) => format!(
                "{name} is not ready, and the daemon keeps trying. The new process failed: {failure}. The rollback failed too: {why}"
            ),
            None if rolls_back => {
                let tried = std::mem::replace(&mut self.desired, change.previous.clone());
                if change.cause == Cause::Configuration {
                    self.rejected = Some(tried.program);
                }
                change.failure = Some(why.to_owned());
                self.change = Some(change);
                return;
            }
            None => format!("{name} is not ready, and the daemon keeps trying: {why}"),
        };
        change.finish(cx, Err(failure));
    }

    /// Saves the desired state once it is reached, and replies to the command.
    pub(super) fn commit_change(&mut self, cx: &mut ReconcileContext<'_>, mut change: Change) {
        self.save(cx);
        if let Some(save_error) = self.save_error.clone() {
            return change.finish(cx, Err(save_error));
        }
        self.prune_versions();
        let name = &self.name;
        let version = self.desired.release.current().number;
        let response = match change.failure.take() {
            None => Ok(vec![self.status()]),
            Some(why) => Err(format!(
                "{name} stays as it was, at version {version}, because the new process failed: {why}"
            )),
        };
        change.finish(cx, response);
    }
}
