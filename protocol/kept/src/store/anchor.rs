//! The file `store`, which names the format and the current checkpoint.
//!
//! It has two blocks with the same contents, which are overwritten one after the other. So one is always valid, and a full disk does not matter.
//! A block begins with the line `rolecast store 1`, and ends with a CRC-32 of the rest.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::OpenError;
use crate::disk::Disk;

pub(super) const FILE: &str = "store";
/// Its name until a new store is complete.
pub(super) const DRAFT: &str = "store.new";
pub(super) const FILE_BYTES: u64 = 2 * BLOCK_BYTES as u64;
const BLOCK_BYTES: usize = 4_096;
const FORMAT: &[u8] = b"rolecast store 1\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Anchor {
    pub(super) salt: u64,
    pub(super) segment_bytes: u64,
    /// The frames among which the checkpoint lies; none in a new store.
    pub(super) checkpoint: Range<u64>,
    /// The first frame with an entry that the checkpoint does not cover.
    pub(super) replay_from: u64,
}

impl Anchor {
    /// The newest valid block, and whether the other one is the same.
    pub(super) fn read(disk: &mut dyn Disk) -> Result<Option<(Anchor, bool)>, OpenError> {
        let mut anchors = [None, None];
        for (index, anchor) in anchors.iter_mut().enumerate() {
            let mut block = vec![0; BLOCK_BYTES];
            if disk
                .read(FILE, (index * BLOCK_BYTES) as u64, &mut block)
                .is_err()
            {
                continue;
            }
            let (contents, checksum) = block.split_at(BLOCK_BYTES - 4);
            if checksum == crc32fast::hash(contents).to_le_bytes() {
                let encoded = contents.strip_prefix(FORMAT);
                *anchor = postcard::from_bytes(encoded.ok_or(OpenError::LaterFormat)?).ok();
            }
        }
        let are_same = anchors[0] == anchors[1];
        let newest = anchors.into_iter().flatten().next();
        Ok(newest.map(|anchor| (anchor, are_same)))
    }

    pub(super) fn write(&self, disk: &mut dyn Disk, name: &str) -> io::Result<()> {
        let mut block = [FORMAT, &super::encode(self)].concat();
        block.resize(BLOCK_BYTES - 4, 0);
        block.extend(crc32fast::hash(&block).to_le_bytes());
        for offset in [0, BLOCK_BYTES as u64] {
            disk.write(name, offset, &block)?;
            disk.sync(name)?;
        }
        Ok(())
    }
}
