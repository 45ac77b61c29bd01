//! Serves consecutive short reads of a file from one long read.
//!
//! A consumer reads its messages in the order of the log, and a system call costs more than all else that a keeper does to read one.

use std::io;

/// A guess: a turn of the keeper reads about this much of short messages.
const BLOCK_BYTES: usize = 16 << 10;
/// The longest read that is served from a block, and the longest gap between two that count as consecutive.
const SHORT_BYTES: usize = 1 << 10;

#[derive(Default)]
pub(super) struct ReadAhead {
    /// The file of the last read, and where that ended.
    name: String,
    end: u64,
    block: Vec<u8>,
    block_offset: u64,
}

impl ReadAhead {
    /// Discards the cached block, because a file may change.
    pub(super) fn clear(&mut self) {
        self.name.clear();
    }

    /// Fills a buffer, unless the read is long or does not follow the last one. Returns whether it did.
    ///
    /// If the block cannot be read, the requested part may still be intact. So this returns false, and the caller reads that part itself.
    pub(super) fn read(
        &mut self,
        name: &str,
        offset: u64,
        buffer: &mut [u8],
        read_block: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> bool {
        let gap = offset.checked_sub(self.end).filter(|_| self.name == name);
        self.end = offset.saturating_add(buffer.len() as u64);
        if buffer.len() > SHORT_BYTES || gap.is_none_or(|gap| gap > SHORT_BYTES as u64) {
            name.clone_into(&mut self.name);
            self.block.clear();
            return false;
        }
        // A read that goes backwards has cleared the block, so only its end needs a check.
        if self.block.is_empty() || self.end > self.block_offset + BLOCK_BYTES as u64 {
            self.block_offset = offset;
            self.block.resize(BLOCK_BYTES, 0);
            if read_block(&mut self.block).is_err() {
                self.block.clear();
                return false;
            }
        }
        let start = (offset - self.block_offset) as usize;
        buffer.copy_from_slice(&self.block[start..][..buffer.len()]);
        true
    }
}
