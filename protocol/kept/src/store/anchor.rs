//! The file `store`, which names the format and the current checkpoint.
//!
//! It has two blocks with the same contents, which are overwritten one after the other. So one is always valid, and a full disk does not matter.
//! A block begins with a line that names the format, such as `rolecast store 3`, and ends with a CRC-32 of the rest.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize};

use super::OpenError;
use crate::disk::{Disk, is_damage};
use crate::format::Format;

/// The file that every complete store has.
pub const FILE: &str = "store";
/// The anchor's name until a new store is complete.
pub(super) const DRAFT: &str = "store.new";
/// The anchor's name until a backup is complete.
pub(super) const INCOMPLETE_BACKUP: &str = "backup.incomplete";
pub(super) const FILE_BYTES: u64 = 2 * BLOCK_BYTES as u64;
const BLOCK_BYTES: usize = 4_096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Anchor {
    /// The store's format, which is written in the first line of a block.
    #[serde(skip)]
    pub(super) format: Format,
    pub(super) salt: u64,
    pub(super) segment_bytes: u64,
    /// The frames among which the checkpoint lies; none in a new store.
    pub(super) checkpoint: Range<u64>,
    /// The first frame with an entry that the checkpoint does not cover.
    pub(super) replay_from: u64,
    /// The number of the checkpoint's pieces. The anchors of formats 1 and 2 may lack this field and the next.
    #[serde(deserialize_with = "or_zero")]
    pub(super) pieces: u64,
    /// The log is known to reach this far, so a shorter one has lost its end.
    #[serde(deserialize_with = "or_zero")]
    pub(super) synced_end: u64,
}

impl Anchor {
    /// The address up to which the log has to be there.
    pub(super) fn known_end(&self) -> u64 {
        self.checkpoint.end.max(self.synced_end)
    }

    /// The newest valid block, and whether the other one is the same.
    pub(super) fn read(disk: &mut dyn Disk) -> Result<Option<(Anchor, bool)>, OpenError> {
        let mut anchors = [None, None];
        for (index, anchor) in anchors.iter_mut().enumerate() {
            let mut block = vec![0; BLOCK_BYTES];
            match disk.read(FILE, (index * BLOCK_BYTES) as u64, &mut block) {
                Ok(()) => *anchor = Anchor::parse(&block)?,
                Err(error) if is_damage(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let are_same = anchors[0] == anchors[1];
        let newest = anchors.into_iter().flatten().next();
        Ok(newest.map(|anchor| (anchor, are_same)))
    }

    /// `None` if the block is damaged.
    fn parse(block: &[u8]) -> Result<Option<Anchor>, OpenError> {
        let (contents, checksum) = block.split_at(BLOCK_BYTES - 4);
        if checksum != crc32fast::hash(contents).to_le_bytes() {
            return Ok(None);
        }
        let (format, encoded) = Format::split_anchor(contents).ok_or(OpenError::LaterFormat)?;
        let anchor = postcard::from_bytes(encoded).ok();
        Ok(anchor.map(|anchor| Anchor { format, ..anchor }))
    }

    pub(super) fn write(&self, disk: &mut dyn Disk, name: &str) -> io::Result<()> {
        let mut block = [self.format.anchor_line(), &super::encode(self)].concat();
        block.resize(BLOCK_BYTES - 4, 0);
        block.extend(crc32fast::hash(&block).to_le_bytes());
        for offset in [0, BLOCK_BYTES as u64] {
            disk.write(name, offset, &block)?;
            disk.sync(name)?;
        }
        Ok(())
    }
}

/// Reads a number that a stored anchor may lack.
#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
fn or_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    Ok(u64::deserialize(deserializer).unwrap_or(0))
}
