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

    /// Moves damaged files to where an operator finds them.
    fn set_aside(&mut self, names: &[String]) -> io::Result<()>;

    /// Makes the names of all files durable.
    fn sync_directory(&mut self) -> io::Result<()>;

    /// The free space of the file system.
    fn free_bytes(&mut self) -> u64;
}
