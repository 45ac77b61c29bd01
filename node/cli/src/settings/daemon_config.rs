//! A daemon's configuration file, which is read again at each reload.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

use rolecast_host::{Settings, create_public, default_directory, default_socket};

use crate::settings::config_file::ConfigFile;
use crate::settings::config_text::decode;
use crate::settings::elector_number::ElectorNumber;
use crate::terminal::failure::Failure;

/// Where the configuration is.
#[derive(Clone, Debug)]
pub(crate) struct DaemonConfig {
    /// An absolute path, which may lead through links that are switched.
    spelled: PathBuf,
    /// The file's path in the directory to which the links in `spelled` led at the start.
    first: PathBuf,
    /// What `--state-dir` says, as an absolute path.
    state_dir: Option<PathBuf>,
    /// The socket of `rolecast dev`, which takes nothing but the programs from the file.
    development_socket: Option<PathBuf>,
    /// The keys with which the daemon has started.
    first_keys: toml::Table,
}

/// The keys that a reload applies.
const RELOADED_KEYS: [&str; 3] = ["program", "attach-users", "operators"];

impl DaemonConfig {
    /// The daemon that a file with `attach` or a program describes.
    pub(crate) fn of(file: &Path, state_dir: Option<&Path>) -> Result<Self, Failure> {
        let spelled = whole_path(file)?;
        let Some(first) = resolved(&spelled).filter(|file| file.is_file()) else {
            let file = file.display();
            return Err(Failure::usage(format!(
                "the configuration {file} has programs or `attach`, so it must be a file that can be read again"
            )));
        };
        Ok(DaemonConfig {
            first_keys: keys_of(&first),
            spelled,
            first,
            state_dir: state_dir.map(whole_path).transpose()?,
            development_socket: None,
        })
    }

    /// The daemon of `rolecast dev`.
    pub(crate) fn for_development(
        file: &Path,
        state_dir: &Path,
        socket: PathBuf,
    ) -> Result<Self, Failure> {
        // This names the cause if the file is missing.
        ConfigFile::read(file)?;
        Ok(DaemonConfig {
            development_socket: Some(socket),
            ..DaemonConfig::of(file, Some(state_dir))?
        })
    }

    pub(crate) fn read(&self) -> Result<Settings, Failure> {
        let path = resolved(&self.spelled).unwrap_or_else(|| self.spelled.clone());
        let mut file = ConfigFile::read(&path)?;
        if self.development_socket.is_some() {
            file = ConfigFile {
                programs: file.programs,
                attach: self.development_socket.clone(),
                ..ConfigFile::default()
            };
        }
        for program in file.programs.values_mut() {
            program.directory = parent(&self.spelled).join(&program.directory);
            program.resolve();
        }
        // The socket and the state stay where they are when a link such as `current` is switched.
        let pinned = |named: PathBuf| match named.strip_prefix(parent(&path)) {
            Ok(relative) => parent(&self.first).join(relative),
            Err(_) => named,
        };
        let socket = file.socket().map_or_else(default_socket, pinned);
        let state_dir = self.state_dir.clone().or(file.state_dir.map(pinned));
        let directory = match state_dir {
            Some(dir) => dir.join("programs"),
            None => self.usual_directory()?,
        };
        Ok(Settings {
            socket,
            directory,
            users: file.attach_users,
            operators: file.operators,
            programs: file.programs,
            stops_programs: self.development_socket.is_some(),
        })
    }

    /// The keys that have changed since the start, and that a reload does not apply.
    pub(crate) fn restart_keys(&self) -> Vec<String> {
        let keys = keys_of(&self.spelled);
        let names = BTreeSet::from_iter(keys.keys().chain(self.first_keys.keys()));
        let needs_restart = |name: &&String| {
            keys.get(*name) != self.first_keys.get(*name) && !RELOADED_KEYS.contains(&name.as_str())
        };
        names.into_iter().filter(needs_restart).cloned().collect()
    }

    /// The seat that the file names at present.
    pub(crate) fn elector(&self) -> Option<ElectorNumber> {
        ConfigFile::read(&self.spelled).ok()?.elector
    }

    /// Makes the directory of the programs, and keeps it theirs when a link in the path of the file is switched.
    ///
    /// If that fails, so does opening the directory, which says why.
    pub(crate) fn create_directory(&self, directory: &Path) {
        let _ = create_public(directory);
        if let Some(alias) = self
            .alias()
            .filter(|_| directory == default_directory(&self.first))
        {
            let _ = create_public(parent(&alias)).and_then(|()| symlink(directory, &alias));
        }
    }

    /// The directory of the programs without `state-dir`: the same however the path is spelled, and after a link in it was switched.
    fn usual_directory(&self) -> Result<PathBuf, Failure> {
        let pinned = match self.alias() {
            Some(alias) => link_target(&alias)?,
            None => None,
        };
        Ok(pinned.unwrap_or_else(|| default_directory(&self.first)))
    }

    /// Where a link to that directory lies, if the path of the file leads through links.
    fn alias(&self) -> Option<PathBuf> {
        let goes_up = self
            .spelled
            .components()
            .any(|part| part == Component::ParentDir);
        (self.spelled != self.first && !goes_up).then(|| default_directory(&self.spelled))
    }
}

/// Where a link leads; `None` if no link is there.
///
/// Any other error leaves that open, and a daemon that guessed would start its programs a second time.
fn link_target(link: &Path) -> Result<Option<PathBuf>, Failure> {
    let error = match fs::read_link(link) {
        Ok(target) => return Ok(Some(target)),
        Err(error) => error,
    };
    match error.kind() {
        // The last one means that the file is no link.
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidInput => Ok(None),
        _ => Err(Failure::failed(format!(
            "the link {} to the directory of the programs cannot be read: {error}",
            link.display()
        ))),
    }
}

/// The keys of a file. What is wrong with it is reported where it is read as a configuration.
fn keys_of(file: &Path) -> toml::Table {
    let text = fs::read(file).ok().and_then(|bytes| decode(bytes).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn parent(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("/"))
}

/// The path with the links to its directory followed; the file itself may stay a link.
fn resolved(file: &Path) -> Option<PathBuf> {
    Some(parent(file).canonicalize().ok()?.join(file.file_name()?))
}

/// The daemon has another working directory than a command, and its programs have a third.
pub(crate) fn whole_path(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path)
        .map_err(|error| Failure::usage(format!("the path {path:?} cannot be used: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_cannot_be_read_is_not_taken_for_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let target = |name: &str| link_target(&path(name)).map_err(|why| why.to_string());
        symlink("programs", path("link")).unwrap();
        symlink("loop", path("loop")).unwrap();
        fs::write(path("file"), "").unwrap();
        assert_eq!(target("link"), Ok(Some(PathBuf::from("programs"))));
        for name in ["missing", "file", "file/link"] {
            assert_eq!(target(name), Ok(None), "{name}");
        }
        assert!(target("loop/link").unwrap_err().contains("cannot be read"));
    }
}
