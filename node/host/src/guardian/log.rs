//! The log file of an instance, to which its guardian copies what it prints.
//!
//! The program writes to a pipe, so it can neither truncate the log nor be held up by a disk that is full or hangs.
//! An instance and its successor share one file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use crate::background::detach;

/// A longer log is rotated.
const LOG_BYTES_MAX: u64 = 8 << 20;

/// How much output may wait for the disk.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// What a piece of output costs beside its bytes.
const PIECE_BYTES: usize = 64;
/// A guess: a disk that takes no piece for this long hangs.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Hands output to a thread that writes it. A program that prints faster than its disk writes is slowed down, but one whose disk hangs is not.
pub(super) struct Log {
    pieces: Sender<Vec<u8>>,
    /// The length of each piece that the thread is done with.
    written: Receiver<usize>,
    waiting_bytes: usize,
    /// What was dropped since the disk has stalled.
    dropped_bytes: usize,
}

/// A file that rotates itself.
struct LogFile {
    path: PathBuf,
    file: Option<File>,
}

impl Log {
    pub(super) fn new(path: PathBuf) -> Self {
        let mut file = LogFile { path, file: None };
        // What cannot be written is dropped.
        Log::with_writer(move |piece| drop(file.append(piece)))
    }

    fn with_writer(mut write: impl FnMut(&[u8]) + Send + 'static) -> Self {
        let (pieces, queue) = mpsc::channel::<Vec<u8>>();
        let (report, written) = mpsc::channel();
        detach(move || {
            for piece in queue {
                write(&piece);
                // The receiver outlives the queue's sender.
                let _ = report.send(piece.len());
            }
        });
        Log {
            pieces,
            written,
            waiting_bytes: 0,
            dropped_bytes: 0,
        }
    }

    /// Blocks until all is written.
    pub(super) fn close(mut self) {
        self.note_drops();
        drop(self.pieces);
        // This ends when the thread has emptied the queue and exited.
        self.written.iter().for_each(drop);
    }

    fn has_room(&mut self) -> bool {
        loop {
            let is_full = self.waiting_bytes >= WAITING_BYTES_MAX;
            // Only the first piece waits for a stalled disk. Later ones are dropped at once until there is room.
            let written = if is_full && self.dropped_bytes == 0 {
                self.written.recv_timeout(STALLED_AFTER).ok()
            } else {
                self.written.try_recv().ok()
            };
            match written {
                Some(bytes) => self.waiting_bytes -= bytes + PIECE_BYTES,
                None => return !is_full,
            }
        }
    }

    fn note_drops(&mut self) {
        if let bytes @ 1.. = std::mem::take(&mut self.dropped_bytes) {
            let note = format!(
                "\nrolecast: {bytes} bytes of output were dropped, because the disk did not take them\n"
            );
            self.send(note.into_bytes());
        }
    }

    fn send(&mut self, piece: Vec<u8>) {
        self.waiting_bytes += piece.len() + PIECE_BYTES;
        // Without its thread there is no log.
        let _ = self.pieces.send(piece);
    }
}

impl LogFile {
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
        if self.has_room() {
            self.note_drops();
            self.send(bytes.to_vec());
        } else {
            self.dropped_bytes += bytes.len();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_disk_holds_no_program_up_and_the_log_says_what_is_missing() {
        let (resume, hang) = mpsc::channel::<()>();
        let (disk, written) = mpsc::channel();
        let mut log = Log::with_writer(move |piece| {
            let _ = hang.recv();
            disk.send(piece.to_vec()).unwrap();
        });
        let piece = [b'.'; 8 << 10];
        for _ in 0..1_000 {
            log.write_all(&piece).unwrap();
        }
        drop(resume);
        log.close();
        let text = String::from_utf8(written.iter().flatten().collect()).unwrap();
        let (kept, note) = text.split_once("\nrolecast: ").unwrap();
        assert!(kept.len() <= WAITING_BYTES_MAX);
        let dropped = 1_000 * piece.len() - kept.len();
        assert!(note.starts_with(&format!("{dropped} bytes")), "{note}");
    }
}
