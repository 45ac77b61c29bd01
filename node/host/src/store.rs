//! The persistent state, in a directory for each program.
//!
//! | file | holds |
//! | --- | --- |
//! | `state.json` | the good versions, whether the program is stopped, and its running processes |
//! | `versions/` | deployed files and data: see `versions.rs` |
//! | `N.log`, `N.log.1` | the output of instance N, and the part before it |
//!
//! A field that some stored files lack has a default.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::guardian::tree::Process;
use crate::process::Launch;
use crate::settings::Program;
use crate::versions::Original;

/// The directory of one program.
#[derive(Clone, Debug)]
pub(crate) struct Store(pub(crate) PathBuf);

/// The content of `state.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub(crate) format: u32,
    /// The boot of the machine in which `runs` were started.
    pub(crate) boot: String,
    pub(crate) stopped: bool,
    pub(crate) release: Release,
    /// The highest number that a version has had.
    pub(crate) last_version: u32,
    pub(crate) runs: Vec<Run>,
    /// The last settings that worked.
    #[serde(default)]
    pub(crate) program: Option<Program>,
    /// The settings of a reload that was rolled back.
    #[serde(default)]
    pub(crate) rejected: Option<Program>,
    /// Whether an instance has attached or used the gateway.
    #[serde(default)]
    pub(crate) is_meshed: bool,
    /// For each version that runs the configured file, which build that was.
    #[serde(default)]
    pub(crate) originals: BTreeMap<u32, Original>,
}

/// A program's version history and restart generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    /// The configured file that deployed files stand in for. If the configuration names another one, that one runs.
    pub(crate) configured: String,
    /// The directory of that file, without links.
    #[serde(default)]
    pub(crate) home: Option<PathBuf>,
    /// The last good versions, the current one last; never empty.
    pub(crate) versions: Vec<Version>,
    /// Rises with each `restart`.
    pub(crate) generation: u32,
}

/// One version of a program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) number: u32,
    /// The deployed file, if it is not the configured one.
    pub(crate) file: Option<PathBuf>,
    pub(crate) data: Option<PathBuf>,
}

/// One start of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The run's id, unique on this machine. The process has it in `ROLECAST_RUN`.
    pub(crate) mark: String,
    pub(crate) instance: u32,
    pub(crate) launch: Launch,
    /// The main process; `None` until its guardian has started it.
    pub(crate) process: Option<Process>,
    #[serde(default)]
    pub(crate) guardian: Option<Process>,
    #[serde(default)]
    pub(crate) cgroup: Option<PathBuf>,
    /// The gateway's address in its environment.
    #[serde(default)]
    pub(crate) url: Option<String>,
    pub(crate) since_ms: u64,
    /// Where its output begins in the log.
    pub(crate) log_offset: u64,
    pub(crate) is_stopping: bool,
}

/// The version of `state.json`.
pub(crate) const FORMAT: u32 = 1;

impl Store {
    pub(crate) fn new(directory: &Path, name: &str) -> Self {
        Store(directory.join(name))
    }

    /// The programs that have a state in this directory.
    pub(crate) fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let saved = entries.filter(|entry| entry.path().join(STATE).exists());
        saved
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Reads `state.json`, if it exists.
    pub(crate) fn load(&self) -> Result<Option<SavedState>, String> {
        let path = self.0.join(STATE);
        let unusable =
            |why: &dyn std::fmt::Display| format!("{} cannot be used ({why})", path.display());
        let saved: SavedState = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| unusable(&error))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(unusable(&error)),
        };
        if saved.format == FORMAT && !saved.release.versions.is_empty() {
            Ok(Some(saved))
        } else {
            Err(unusable(&"it is not of this version of rolecast"))
        }
    }

    /// Adds to an error of [`load`](Self::load) what to do about it.
    pub(crate) fn unusable(&self, why: &str, is_configured: bool) -> String {
        if is_configured {
            format!(
                "{why}; restore it, or delete it to forget the deployed versions, and run `rolecast reload`"
            )
        } else {
            format!(
                "{why}; that program is not configured, so you can delete {}",
                self.0.display()
            )
        }
    }

    /// Replaces the state atomically. Only the daemon's user may read it, since it holds the programs' environments.
    pub(crate) fn save(&self, saved: &SavedState) -> io::Result<()> {
        create_public(&self.0)?;
        replace_private(&self.0.join(STATE), &serde_json::to_vec_pretty(saved)?)
    }

    pub(crate) fn log_path(&self, instance: u32) -> PathBuf {
        self.0.join(format!("{instance}.log"))
    }

    /// How long an instance's log is.
    pub(crate) fn log_length(&self, instance: u32) -> u64 {
        fs::metadata(self.log_path(instance)).map_or(0, |log| log.len())
    }

    /// The end of an instance's log, as far as it was written from `offset` on.
    pub(crate) fn log_tail(&self, instance: u32, offset: u64) -> String {
        let read = || -> io::Result<Vec<u8>> {
            let mut log = File::open(self.log_path(instance))?;
            let length = log.metadata()?.len();
            // A log that is shorter has been rotated.
            let offset = if offset > length { 0 } else { offset };
            log.seek(SeekFrom::Start(
                offset.max(length.saturating_sub(LAST_BYTES)),
            ))?;
            let mut bytes = Vec::new();
            log.take(LAST_BYTES).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
    }
}

/// Makes a directory and those above it, so that every user may enter them whatever the umask is, and syncs their entries.
///
/// # Errors
/// It cannot be created.
pub fn create_public(directory: &Path) -> io::Result<()> {
    if directory.is_dir() || directory.as_os_str().is_empty() {
        return Ok(());
    }
    directory.parent().map_or(Ok(()), create_public)?;
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    sync_entry(directory)
}

/// Replaces a file atomically and durably. Only this user may read it.
pub(crate) fn replace_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut next = path.as_os_str().to_owned();
    next.push(".next");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&next)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(next, path)?;
    sync_entry(path)
}

/// Syncs the directory that contains a file.
pub(crate) fn sync_entry(path: &Path) -> io::Result<()> {
    path.parent()
        .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

const STATE: &str = "state.json";
/// How much of a failed instance's output is shown with its failure.
const LAST_BYTES: u64 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_format_1_opens() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path(), "db");
        fs::create_dir(&store.0).unwrap();
        let launch = r#"{"command": ["/v/2/db"], "env": {}, "user": null, "working_dir": "/", "version": 2, "generation": 1}"#;
        let text = format!(
            r#"{{"format": 1, "boot": "b", "stopped": false, "last_version": 2,
            "release": {{"configured": "db", "generation": 1, "versions": [{{"number": 2, "file": "/v/2/db", "data": null}}]}},
            "runs": [{{"mark": "m", "instance": 1, "launch": {launch}, "process": {{"pid": 7, "start_time": 9}}, "since_ms": 1, "log_offset": 0, "is_stopping": false}}]}}"#
        );
        fs::write(store.0.join(STATE), &text).unwrap();
        let saved = store.load().unwrap().unwrap();
        assert_eq!(saved.runs[0].process.unwrap().pid, 7);
        fs::write(
            store.0.join(STATE),
            text.replace(r#""format": 1"#, r#""format": 2"#),
        )
        .unwrap();
        assert!(store.load().unwrap_err().contains("not of this version"));
    }
}
