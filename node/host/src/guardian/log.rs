//! The log file of an instance, to which its guardian copies what it prints.
//!
//! The program writes to a pipe, so it can neither truncate the log nor be held up by a full disk.
//! An instance and its successor share one file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

/// A longer log is rotated.
pub(crate) const LOG_BYTES_MAX: u64 = 8 << 20;

/// A log that rotates itself. What cannot be written is dropped.
pub(super) struct Log {
    path: PathBuf,
    file: Option<File>,
}

impl Log {
    pub(super) fn new(path: PathBuf) -> Self {
        Log { path, file: None }
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut named = fs::metadata(&self.path).ok();
        if named.take_if(|named| named.len() > LOG_BYTES_MAX).is_some() {
            fs::rename(&self.path, self.path.with_extension("log.1"))?;
        }
        // Another process may have rotated or deleted the file.
        let is_named = |file: &File| {
            file.metadata()
                .ok()
                .zip(named)
                .is_some_and(|(open, named)| open.ino() == named.ino())
        };
        let file = match self.file.take().filter(is_named) {
            Some(file) => file,
            None => File::options()
                .append(true)
                .create(true)
                .mode(0o640)
                .open(&self.path)?,
        };
        self.file.insert(file).write_all(bytes)
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.append(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
