//! What a start or a command needs to know of a program's files, and the copies that it makes.
//!
//! The daemon's task takes a snapshot, another thread does the work, and the result counts if the snapshot is still true.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Supervised;
use crate::control::Action;
use crate::guardian::service::find_user;
use crate::settings::{Program, Resolved};
use crate::store::{Store, create_public};
use crate::versions::{Original, stamp};

/// What decides which file a start runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StartBasis {
    program: Program,
    version: u32,
    is_deployed: bool,
    original: Option<Original>,
    /// Whether it may follow a switched link if its directory is gone.
    may_move: bool,
}

/// What the instances that start in one step need from the disk.
#[derive(Debug)]
pub(super) enum StartFiles {
    /// The release that a link led to was deleted, and the link leads here.
    Moved(Resolved),
    Found {
        build: Build,
        /// The length of each instance's log.
        log_offsets: Vec<u64>,
        /// The id of the program's user.
        uid: Option<u32>,
    },
}

/// The file that a version runs.
#[derive(Debug, Default)]
pub(super) struct Build {
    /// What to run instead of the file in the command.
    pub(super) file: Option<PathBuf>,
    /// The stamp of the configured file, if that runs.
    pub(super) ran: Option<String>,
}

/// What a command needs from the disk.
#[derive(Debug)]
pub(crate) struct ChangeFiles {
    /// For a start or a restart, its links are resolved again.
    pub(super) program: Program,
    /// The number of the version that is deployed.
    pub(super) version: u32,
    /// The stamp of the configured file, if that is named by a path.
    pub(super) stamp: Option<String>,
    /// How many commands had stopped the program when this one came.
    pub(super) stops: u64,
    store: Store,
    /// Keeps the copies from being pruned before the change begins.
    _reservation: Arc<()>,
}

impl Supervised {
    pub(super) fn start_basis(&self) -> StartBasis {
        let version = self.desired.release.current();
        StartBasis {
            program: self.desired.program.clone(),
            version: version.number,
            is_deployed: version.file.is_some(),
            original: self.originals.get(&version.number).cloned(),
            may_move: self.change.is_none(),
        }
    }

    /// The files of a command, yet to be read. For a deploy, this reserves the number of its version.
    pub(crate) fn change_files(&mut self, action: &Action) -> ChangeFiles {
        if matches!(action, Action::Deploy { .. } | Action::DeployCopy { .. }) {
            self.last_version += 1;
        }
        ChangeFiles {
            program: self.desired.program.clone(),
            version: self.last_version,
            stamp: None,
            stops: self.stops,
            store: self.store.clone(),
            _reservation: Arc::clone(&self.reservations),
        }
    }
}

impl StartBasis {
    /// Blocks.
    pub(super) fn read(&self, store: &Store) -> Result<StartFiles, String> {
        if self.may_move && !self.program.resolved.working_dir.is_dir() {
            let mut program = self.program.clone();
            program.resolve();
            if program.resolved != self.program.resolved {
                return Ok(StartFiles::Moved(program.resolved));
            }
        }
        // If this fails, the instance starts all the same, without a log.
        let _ = create_public(&store.0);
        let numbers = 1..=self.program.instances_max();
        let user = self
            .program
            .user
            .as_deref()
            .and_then(|name| find_user(name).ok());
        Ok(StartFiles::Found {
            build: self.build(store)?,
            log_offsets: numbers.map(|number| store.log_length(number)).collect(),
            uid: user.map(|user| user.uid.as_raw()),
        })
    }

    /// The configured file, if this version runs it and it is named by a path. Blocks.
    pub(super) fn configured_file(&self) -> Option<PathBuf> {
        (!self.is_deployed).then(|| configured_file(&self.program))?
    }

    /// Chooses the copy of the configured file if that has been rebuilt since this version was superseded, and otherwise backs the file up. Blocks.
    pub(super) fn build(&self, store: &Store) -> Result<Build, String> {
        let Some(file) = self.configured_file() else {
            return Ok(Build::default());
        };
        let mut build = Build {
            file: previously_resolved_file(&self.program),
            ran: None,
        };
        match &self.original {
            Some(Original {
                ran,
                superseded_at: Some(_),
            }) => {
                if *ran != stamp(&file) {
                    let copy = Some(store.original_path(ran, &file)).filter(|copy| copy.exists());
                    build.file = Some(copy.ok_or_else(|| {
                        format!(
                            "{} has changed since version {} ran, and no copy of that build was kept",
                            file.display(),
                            self.version
                        )
                    })?);
                }
            }
            original => {
                let known = original.as_ref().map(|original| original.ran.as_str());
                build.ran = store.back_up_original(&file, self.program.user.clone(), known);
            }
        }
        Ok(build)
    }
}

impl ChangeFiles {
    /// Looks at the configured file, and copies what is deployed; returns an action that names the copies. Blocks.
    pub(crate) fn read(&mut self, action: Action) -> Result<Action, String> {
        if matches!(action, Action::Start | Action::Restart) {
            self.program.resolve();
        }
        let copied = self.copy(action);
        self.stamp = configured_file(&self.program).map(|file| stamp(&file));
        copied.inspect_err(|_| self.store.remove_version(self.version))
    }

    fn copy(&self, action: Action) -> Result<Action, String> {
        let user = self.program.user.as_deref();
        let failed = |path: &Path, error| format!("{} cannot be deployed: {error}", path.display());
        let (file, data) = match action {
            Action::Deploy {
                data: Some(data), ..
            } if !data.is_dir() => return Err(format!("{} is not a directory", data.display())),
            Action::Deploy { file, data } => (file, data),
            Action::DeployCopy { file, data } => {
                let copy = self.store.add_data(self.version, &data, user);
                (file, Some(copy.map_err(|error| failed(&data, error))?))
            }
            other => return Ok(other),
        };
        let copy = |file: &Path| {
            let copy = self.store.add_version(self.version, file, user);
            copy.map_err(|error| failed(file, error))
        };
        Ok(Action::Deploy {
            file: file.as_deref().map(copy).transpose()?,
            data,
        })
    }
}

/// The file in the command, if it is named by a path.
fn configured_file(program: &Program) -> Option<PathBuf> {
    let spelled = || program.resolved.working_dir.join(&program.command[0]);
    let is_path = program.command[0].contains('/');
    is_path.then(|| previously_resolved_file(program).unwrap_or_else(spelled))
}

/// Where the configured file was when it was resolved, if it is still there and a link on the way has been switched since.
fn previously_resolved_file(program: &Program) -> Option<PathBuf> {
    let home = program.resolved.home.as_ref()?;
    let spelled = program.resolved.working_dir.join(&program.command[0]);
    let has_moved = spelled.parent()?.canonicalize().ok().as_ref() != Some(home);
    Some(home.join(spelled.file_name()?)).filter(|file| has_moved && file.exists())
}
