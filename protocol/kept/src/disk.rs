//! What a store needs of its directory.

use std::io;

/// One directory of files.
///
/// Only what was synced survives a power cut: the contents of a file by [`sync`](Disk::sync), and names by [`sync_directory`](Disk::sync_directory).
/// The store never repeats a sync that has failed.
#[expect(clippy::missing_errors_doc, reason = "they are the file system's")]
pub trait Disk: Send {
    /// The name and the length of each file.
    fn list(&mut self) -> io::Result<Vec<(String, u64)>>;

    /// Creates a file of zeros with all its space allocated, in place of any file with that name, and syncs it.
    fn create(&mut self, name: &str, bytes: u64) -> io::Result<()>;

    /// Fills the whole buffer.
    fn read(&mut self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Overwrites a part of a file.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the contents of a file durable.
    fn sync(&mut self, name: &str) -> io::Result<()>;

    /// Renames a file, in place of any file with the new name.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;

    /// Deletes a file.
    fn remove(&mut self, name: &str) -> io::Result<()>;

    /// Moves the files of a store to where an operator finds them.
    fn set_aside(&mut self, names: &[String], why: SetAside) -> io::Result<()>;

    /// Deletes what was set aside, to make room; returns whether there was anything.
    fn discard_set_aside(&mut self) -> io::Result<bool>;

    /// Makes the names of all files durable.
    fn sync_directory(&mut self) -> io::Result<()>;

    /// The free space of the file system.
    fn free_bytes(&mut self) -> u64;
}

/// Why a keeper starts over without its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetAside {
    /// They cannot be read.
    Damaged,
    /// They were those of a member, or of another seat.
    Retired,
}

/// Whether a failed read says that the data is gone: its file is missing or short, or the device or the file system has found it bad.
///
/// Any other error, such as a lack of descriptors, says nothing about the data.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    /// `EBADMSG` and `EUCLEAN`, with which ext4 and XFS report a failed checksum.
    const BAD_CHECKSUM: [i32; 2] = [74, 117];
    let is_bad = |code| code == EIO || cfg!(target_os = "linux") && BAD_CHECKSUM.contains(&code);
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
    ) || error.raw_os_error().is_some_and(is_bad)
}

/// Whether the file system, or the user's quota on it, has no room.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Whether an operation has failed for lack of space, memory or descriptors, so that the store can be opened again later.
#[must_use]
pub fn is_scarcity(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, WouldBlock};
    is_full(error) || lacks_descriptors(error) || matches!(error.kind(), OutOfMemory | WouldBlock)
}

/// Whether the process or the system has too many open files.
#[must_use]
pub fn lacks_descriptors(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}
