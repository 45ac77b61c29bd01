//! The directory in which a benchmark's electors and keepers have their files.

use std::path::{Path, PathBuf};

use crate::terminal::failure::Failure;

/// A temporary directory, which is removed when this is dropped.
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    /// Creates the directory in `parent`. An error ends with `advice`.
    pub(crate) fn create(parent: &Path, advice: &str) -> Result<Self, Failure> {
        let dir = parent.join(format!("rolecast-bench-{}", std::process::id()));
        match std::fs::create_dir(&dir) {
            Ok(()) => Ok(Scratch(dir)),
            Err(error) => Err(Failure::usage(format!(
                "{} cannot be made: {error}; {advice}",
                dir.display()
            ))),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // What cannot be removed has the name of its maker.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
