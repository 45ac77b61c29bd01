//! The commands that change a program's desired state, and the rollback if a change fails.

use std::time::Instant;

use tokio::sync::oneshot;

use super::{ChangeFiles, DesiredState, ReconcileContext, Supervised};
use crate::control::{Action, Response};
use crate::daemon::Event;
use crate::settings::{Program, Resolved};
use crate::store::Version;
use crate::versions::Original;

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

/// A change that is complete, and not saved yet.
#[derive(Debug)]
pub(super) struct Commit {
    change: Change,
    response: Response,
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

    fn finish(self, events: &mut Vec<Event>, response: Response) {
        match (self.reply, response) {
            // A change goes on if its command is interrupted.
            (Some(reply), response) => drop(reply.send(response)),
            (None, Err(why)) => events.push(Event::Warning(why)),
            (None, Ok(_)) => {}
        }
    }
}

impl Commit {
    /// Answers the command, with the reason why its change was not saved if there is one.
    pub(super) fn finish(self, events: &mut Vec<Event>, failure: Option<String>) {
        self.change
            .finish(events, failure.map_or(self.response, Err));
    }
}

impl Supervised {
    /// Why no change but a stop can begin at this moment, if none can.
    pub(crate) fn why_busy(&self) -> Option<String> {
        let name = &self.name;
        if self.is_shutting_down {
            Some("the daemon is stopping".to_owned())
        } else {
            self.change.as_ref().map(|_| format!(
                "{name} is being changed by another command: wait until that has ended, or end it with `rolecast stop {name}`"
            ))
        }
    }

    /// Why this action is refused at this moment, if it is.
    pub(crate) fn refusal(&self, action: &Action) -> Option<String> {
        let name = &self.name;
        if *action == Action::Stop {
            return None;
        }
        if let Some(why) = self.why_busy() {
            return Some(why);
        }
        if let Some(problem) = &self.state_problem {
            return Some(format!("{name} is not started: {}", problem.reason));
        }
        match action {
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

    /// Begins a change. The files of a deployed version are in the store.
    pub(crate) fn begin_change(
        &mut self,
        action: Action,
        files: &ChangeFiles,
        reply: oneshot::Sender<Response>,
    ) {
        // The daemon has checked this before, but other commands may have run while the files were read.
        if let Some(refusal) = self.refusal(&action) {
            return drop(reply.send(Err(refusal)));
        }
        // A stop reads no files, so it overtakes the commands that do.
        if files.stops != self.stops {
            let why = format!("{} was stopped by another command", self.name);
            return drop(reply.send(Err(why)));
        }
        let Program {
            command, directory, ..
        } = &self.desired.program;
        if *command != files.program.command || *directory != files.program.directory {
            let why = format!(
                "a reload has changed {} meanwhile: repeat the command",
                self.name
            );
            return drop(reply.send(Err(why)));
        }
        // Only a stop gets here while another change is under way.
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
            Action::Stop => self.stops += 1,
            Action::Start if !self.instances.is_empty() => {}
            Action::Start => self.refresh_paths(files),
            Action::Restart => {
                self.refresh_paths(files);
                // The generation is part of each launch, so this makes all running instances outdated.
                self.desired.release.generation += 1;
                self.add_new_build(files);
            }
            Action::Revert => drop(self.desired.release.versions.pop()),
            Action::Deploy { file, data } => self.add_version(
                files,
                Version {
                    number: files.version,
                    file,
                    data,
                },
            ),
            Action::DeployCopy { file, data } => self.add_version(
                files,
                Version {
                    number: files.version,
                    file,
                    data: Some(data),
                },
            ),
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

    /// The stamp of the configured file, if the current version runs it.
    fn configured_stamp(&self, files: &ChangeFiles) -> Option<String> {
        let is_run = self.desired.release.current().file.is_none();
        files.stamp.clone().filter(|_| is_run)
    }

    /// Follows links that have been switched, and takes a build of the configured file that is newer than the last deploy.
    fn refresh_paths(&mut self, files: &ChangeFiles) {
        self.move_to(files.program.resolved.clone());
        let current = self.configured_stamp(files);
        if let Some(original) = self
            .originals
            .get_mut(&self.desired.release.current().number)
        {
            original
                .superseded_at
                .take_if(|stamp| Some(&*stamp) != current.as_ref());
        }
    }

    /// Takes the directories to which its links lead.
    pub(super) fn move_to(&mut self, resolved: Resolved) {
        self.configure(Program {
            resolved,
            ..self.desired.program.clone()
        });
    }

    /// Records a file that was rebuilt in place as a version, so that the previous build can be restored.
    fn add_new_build(&mut self, files: &ChangeFiles) {
        let original = self.originals.get(&self.desired.release.current().number);
        let is_new = |(original, stamp): (&Original, String)| {
            original.superseded_at.is_none() && original.ran != stamp
        };
        if original
            .zip(self.configured_stamp(files))
            .is_some_and(is_new)
        {
            self.last_version += 1;
            self.add_version(
                files,
                Version {
                    number: self.last_version,
                    ..Version::default()
                },
            );
            if let Some(change) = &mut self.change {
                change.cause = Cause::OtherVersion;
            }
        }
    }

    /// Adds a version, which inherits the current file or data if it names none.
    fn add_version(&mut self, files: &ChangeFiles, version: Version) {
        let current = self.desired.release.current().clone();
        let stamp = self.configured_stamp(files);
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
                    // The file still has these settings, and the next daemon must not try them again by itself.
                    self.rejected = Some(tried.program);
                }
                change.failure = Some(why.to_owned());
                self.change = Some(change);
                return;
            }
            None => format!("{name} is not ready, and the daemon keeps trying: {why}"),
        };
        change.finish(cx.events, Err(failure));
    }

    /// Ends a change whose desired state is reached. Its command is answered when that is saved.
    pub(super) fn commit_change(&mut self, mut change: Change) {
        let name = &self.name;
        let version = self.desired.release.current().number;
        let response = match change.failure.take() {
            None => Ok(vec![self.status()]),
            Some(why) => Err(format!(
                "{name} stays as it was, at version {version}, because the new process failed: {why}"
            )),
        };
        self.saver.commits.push(Commit { change, response });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guardian::tree::ProcessTable;

    #[test]
    fn a_restart_whose_files_are_read_after_a_later_stop_starts_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let program = Program {
            command: vec!["true".into()],
            ..Program::default()
        };
        let table = ProcessTable::read();
        let mut web = Supervised::open("web", program, directory.path(), &table, &mut Vec::new());
        let restart_files = web.change_files(&Action::Restart);
        let stop_files = web.change_files(&Action::Stop);
        web.begin_change(Action::Stop, &stop_files, oneshot::channel().0);
        // Without instances, the stop ends in the next step.
        web.change = None;
        let (reply, mut response) = oneshot::channel();
        web.begin_change(Action::Restart, &restart_files, reply);
        assert!(web.stopped);
        assert!(response.try_recv().unwrap().is_err());
    }
}
