//! Writes a program's state in the background, one write at a time.
//!
//! Supervision does not wait for a write: the next daemon finds an instance that was not stored by the label of its guardian.
//! A command does wait, so that its success means that the change outlasts the daemon.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Supervised;
use super::change::Commit;
use crate::background::{Background, Pending};
use crate::daemon::Event;
use crate::process;
use crate::store::{FORMAT, SavedState};

/// The pause after a write that has failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// A guess: a write that takes longer is worth a warning.
const SLOW_AFTER: Duration = Duration::from_secs(10);

/// How far the disk has followed a program's state.
#[derive(Debug, Default)]
pub(super) struct Saver {
    pub(super) saved: Option<SavedState>,
    /// The complete changes that wait for the next write.
    pub(super) commits: Vec<Commit>,
    write: Option<Write>,
    /// Set if the last write has failed.
    retry_at: Option<Instant>,
    /// Why the disk is behind, while writes fail or one hangs.
    pub(super) problem: Option<String>,
}

#[derive(Debug)]
struct Write {
    state: SavedState,
    commits: Vec<Commit>,
    outcome: Pending<Result<(), String>>,
    /// `None` after the warning.
    warn_at: Option<Instant>,
}

impl Supervised {
    pub(crate) fn is_saving(&self) -> bool {
        self.saver.write.is_some()
    }

    /// Takes the outcome of the last write, and begins the next one if the state has changed.
    pub(crate) fn save(&mut self, background: &Background, events: &mut Vec<Event>) {
        // A state that cannot be read is never overwritten, so that the operator can still repair it.
        if self.state_problem.is_some() {
            let refusal = self
                .start_refusal()
                .map(|why| format!("{} is not started: {}", self.name, why.reason));
            for commit in self.saver.commits.drain(..) {
                commit.finish(events, refusal.clone());
            }
            return;
        }
        self.poll_write(events);
        if self.is_saving() {
            return;
        }
        let has_commits = !self.saver.commits.is_empty();
        // A change that is under way, or whose files are being copied, may need any copy. It prunes when it is complete.
        let is_quiet = self.change.is_none() && Arc::strong_count(&self.reservations) == 1;
        let kept = (has_commits && is_quiet).then(|| self.forget_unused_versions());
        let state = self.saved_state();
        let is_saved = self.saver.saved.as_ref() == Some(&state);
        if is_saved {
            self.saver.problem = None;
        }
        let is_pausing = self.saver.retry_at.is_some_and(|at| Instant::now() < at);
        // A command that waits for its answer skips the pause after a failed write.
        if !has_commits && (is_saved || is_pausing) {
            return;
        }
        let store = self.store.clone();
        let changed = (!is_saved).then(|| state.clone());
        let outcome = background.run(move || {
            // They are listed first, because a slow write gives the next deploy time to add its own.
            let unused = kept.map(|kept| store.versions_besides(&kept));
            if let Some(state) = changed {
                store.save(&state).map_err(|error| error.to_string())?;
            }
            // Copies are deleted only after the state on disk has stopped naming them.
            for copy in unused.unwrap_or_default() {
                // If this fails, the next change tries again.
                let _ = fs::remove_dir_all(copy);
            }
            Ok(())
        });
        self.saver.write = Some(Write {
            state,
            commits: std::mem::take(&mut self.saver.commits),
            outcome,
            warn_at: Some(Instant::now() + SLOW_AFTER),
        });
    }

    fn poll_write(&mut self, events: &mut Vec<Event>) {
        let name = &self.name;
        let Some(mut write) = self.saver.write.take() else {
            return;
        };
        let Some(outcome) = write.outcome.poll() else {
            if write.warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                let problem = format!(
                    "the state of {name} has waited {SLOW_AFTER:?} for the disk of {}: the program is still supervised, but commands that change it wait too",
                    self.store.0.display()
                );
                events.push(Event::Warning(problem.clone()));
                self.saver.problem = Some(problem);
            }
            self.saver.write = Some(write);
            return;
        };
        let failure = outcome.and_then(|written| written).err().map(|error| {
            format!("the state of {name} cannot be written, so a restart of the daemon would undo the last changes: {error}")
        });
        self.saver.problem.clone_from(&failure);
        let has_failed_before = self.saver.retry_at.take().is_some();
        match &failure {
            None => self.saver.saved = Some(write.state),
            Some(why) => {
                self.saver.retry_at = Some(Instant::now() + RETRY_AFTER);
                // The write is retried several times a second, so only the first failure is logged.
                if !has_failed_before {
                    events.push(Event::Warning(why.clone()));
                }
            }
        }
        for commit in write.commits {
            commit.finish(events, failure.clone());
        }
    }

    /// A version is written only when its change is complete.
    fn saved_state(&self) -> SavedState {
        SavedState {
            format: FORMAT,
            boot: process::boot_id(),
            stopped: self.stopped,
            release: self.committed().release.clone(),
            last_version: self.last_version,
            program: Some(self.committed().program.clone()),
            rejected: self.rejected.clone(),
            is_meshed: self.is_meshed,
            originals: self.originals.clone(),
            runs: self.runs().cloned().collect(),
        }
    }

    /// Returns the copies that the remaining versions need.
    fn forget_unused_versions(&mut self) -> Vec<PathBuf> {
        let versions = &self.desired.release.versions;
        self.originals
            .retain(|number, _| versions.iter().any(|version| version.number == *number));
        let deployed = versions
            .iter()
            .flat_map(|version| [version.file.clone(), version.data.clone()]);
        let configured = Path::new(&self.desired.release.configured);
        let originals = self
            .originals
            .values()
            .map(|original| self.store.original_path(&original.ran, configured));
        deployed.flatten().chain(originals).collect()
    }
}
