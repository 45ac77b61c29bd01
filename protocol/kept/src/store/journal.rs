//! The frames of the log: one for each sync, which is valid as a whole or not at all.
//!
//! ```text
//! frame:  tag (8 bytes)  length (4)  CRC-32 of length and records (4)  records  padding to a multiple of 8
//! record: kind (1)  length (4)  contents
//! ```
//!
//! Numbers are little-endian. The tag is the frame's address XOR the store's salt, so neither an old frame in a recycled segment nor a payload looks like a frame.
//! After each sync a *seal*, the header of an empty frame, is written where the next frame will begin.
//! A bad frame with a tag anywhere after it was once synced, and is damage. Otherwise it is a torn write, which was never confirmed.
//! The records that are worth saving from a damaged frame each follow a record with their checksum. Every release skips the kinds that it does not know.

use std::io;

use bytes::Bytes;

use super::segments::Segments;

pub(super) const HEADER_BYTES: u64 = 16;
const RECORD_HEADER_BYTES: usize = 5;
/// The header of a record of the kind [`kind::CHECKSUM`], and the size of that record.
const CHECKSUM_HEADER: [u8; RECORD_HEADER_BYTES] = [kind::CHECKSUM, 4, 0, 0, 0];
const CHECKSUM_BYTES: usize = RECORD_HEADER_BYTES + 4;
/// No keeper writes a longer frame.
const FRAME_BYTES_MAX: u64 = 256 << 20;

/// The kinds of records.
pub(super) mod kind {
    /// An index (8 bytes) and an entry, which replaces the entries from that index on.
    pub(crate) const ENTRY: u8 = 1;
    /// The keeper's terms and indexes.
    pub(crate) const MARKS: u8 = 2;
    /// The group to which the store belongs.
    pub(crate) const MEMBERSHIP: u8 = 3;
    /// A copy of a message, to which a later checkpoint refers.
    pub(crate) const COPY: u8 = 4;
    /// Begins a checkpoint, with the marks and the membership.
    pub(crate) const CHECKPOINT: u8 = 5;
    /// A piece of a checkpoint, and its number.
    pub(crate) const PIECE: u8 = 6;
    /// Ends a checkpoint, with a copy of the anchor that names it.
    pub(crate) const ANCHOR: u8 = 7;
    /// The CRC-32 of the next record's tag and of that record.
    pub(crate) const CHECKSUM: u8 = 8;
    /// The positions that the messages of a committed entry got.
    pub(crate) const PLACEMENT: u8 = 9;
    /// The parity of a checkpoint's first record and its pieces.
    pub(crate) const PARITY: u8 = 10;
}

/// Appends frames.
pub(super) struct Journal {
    pub(super) segments: Segments,
    /// The address of the next frame.
    pub(super) end: u64,
    /// That frame, with room for its header; empty until it has a record.
    frame: Vec<u8>,
}

/// What lies at an address.
pub(super) enum Found {
    Frame(Frame),
    /// A seal, zeros, a torn write or damage.
    Nothing,
    /// A file that is missing or cannot be read.
    Unreadable,
}

pub(super) struct Frame {
    address: u64,
    /// The address of the next frame.
    pub(super) end: u64,
    records: Bytes,
}

pub(super) struct Record {
    pub(super) kind: u8,
    /// The address of its contents.
    pub(super) address: u64,
    pub(super) contents: Bytes,
}

impl Journal {
    pub(super) fn new(segments: Segments, end: u64) -> Self {
        Journal {
            segments,
            end,
            frame: Vec::new(),
        }
    }

    /// Adds a record to the next frame; returns the address of its last part.
    pub(super) fn push(&mut self, kind: u8, prefix: &[u8], last: &[u8]) -> u64 {
        if self.frame.is_empty() {
            self.frame.resize(HEADER_BYTES as usize, 0);
        }
        // A copy has the checksum of its message, and later frames have marks too.
        let has_checksum = !matches!(kind, kind::COPY | kind::MARKS);
        if has_checksum {
            self.frame.extend_from_slice(&CHECKSUM_HEADER);
            self.frame.extend_from_slice(&[0; 4]);
        }
        let start = self.frame.len();
        self.frame.push(kind);
        let length = (prefix.len() + last.len()) as u32;
        self.frame.extend_from_slice(&length.to_le_bytes());
        self.frame.extend_from_slice(prefix);
        let address = self.position();
        self.frame.extend_from_slice(last);
        if has_checksum {
            let checksum = self.checksum(self.end + start as u64, &self.frame[start..]);
            self.frame[start - checksum.len()..start].copy_from_slice(&checksum);
        }
        address
    }

    fn checksum(&self, address: u64, record: &[u8]) -> [u8; 4] {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&(address ^ self.segments.salt).to_le_bytes());
        checksum.update(record);
        checksum.finalize().to_le_bytes()
    }

    pub(super) fn discard_frame(&mut self) {
        self.frame.clear();
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.frame.is_empty()
    }

    /// The address after the last record.
    pub(super) fn position(&self) -> u64 {
        self.end + self.frame.len() as u64
    }

    /// Makes sure that so many more bytes can be written; returns false if the disk is full.
    pub(super) fn reserve(&mut self, bytes: u64) -> io::Result<bool> {
        let until = self.segments.end() + self.shortfall(bytes);
        self.segments.allocate(until)
    }

    /// What the segments lack for so many more bytes, with padding and the seal.
    pub(super) fn shortfall(&self, bytes: u64) -> u64 {
        (self.position() + bytes + 2 * HEADER_BYTES).saturating_sub(self.segments.end())
    }

    /// Writes and syncs the frame, and seals it.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }
        if !self.reserve(0)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let header = self.header(self.end, &self.frame[HEADER_BYTES as usize..]);
        self.frame[..header.len()].copy_from_slice(&header);
        self.frame.resize(self.frame.len().next_multiple_of(8), 0);
        self.segments.write(self.end, &self.frame)?;
        self.segments.sync(self.end, self.frame.len() as u64)?;
        self.end = self.position();
        self.frame.clear();
        self.frame.shrink_to(1 << 20);
        self.seal()
    }

    fn seal(&mut self) -> io::Result<()> {
        let seal = self.header(self.end, &[]);
        self.segments.write(self.end, &seal)
    }

    /// Writes the seal again, and syncs it.
    pub(super) fn sync_seal(&mut self) -> io::Result<()> {
        self.seal()?;
        self.segments.sync(self.end, HEADER_BYTES)
    }

    /// Writes the last frame again and syncs it. After a crash or a failed sync, it may have been read from the cache alone.
    pub(super) fn resync(&mut self, last_frame: u64) -> io::Result<()> {
        let mut frame = vec![0; (self.end - last_frame) as usize];
        self.segments.read(last_frame, &mut frame)?;
        self.segments.write(last_frame, &frame)?;
        self.segments.sync(last_frame, frame.len() as u64)?;
        self.seal()
    }

    fn header(&self, address: u64, records: &[u8]) -> [u8; HEADER_BYTES as usize] {
        let length = (records.len() as u32).to_le_bytes();
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&length);
        checksum.update(records);
        let mut header = [0; HEADER_BYTES as usize];
        header[..8].copy_from_slice(&(address ^ self.segments.salt).to_le_bytes());
        header[8..12].copy_from_slice(&length);
        header[12..].copy_from_slice(&checksum.finalize().to_le_bytes());
        header
    }

    /// Reads part of a record, which may not be written yet.
    pub(super) fn read(&mut self, address: u64, bytes: usize) -> io::Result<Vec<u8>> {
        if let Some(offset) = address.checked_sub(self.end) {
            let rest = self.frame.get(offset as usize..);
            let part = rest.and_then(|rest| rest.get(..bytes));
            return Ok(part.ok_or(io::ErrorKind::UnexpectedEof)?.to_vec());
        }
        let mut buffer = vec![0; bytes];
        self.segments.read(address, &mut buffer)?;
        Ok(buffer)
    }

    pub(super) fn frame_at(&mut self, address: u64) -> Found {
        let mut header = [0; HEADER_BYTES as usize];
        if !self.segments.load(address, &mut header) {
            return Found::Unreadable;
        }
        let [.., a, b, c, d, _, _, _, _] = header;
        let length = u64::from(u32::from_le_bytes([a, b, c, d]));
        let end = address + HEADER_BYTES + length.next_multiple_of(8);
        let has_tag = header[..8] == (address ^ self.segments.salt).to_le_bytes();
        // A header with the length 0 is a seal.
        if !has_tag || !(1..=FRAME_BYTES_MAX).contains(&length) {
            return Found::Nothing;
        }
        let mut records = vec![0; length as usize];
        if !self.segments.load(address + HEADER_BYTES, &mut records) {
            // A header lies within one sector unless it crosses its end, and then a torn write may mix two lengths.
            let may_be_torn = address % 512 > 512 - HEADER_BYTES;
            return if may_be_torn {
                Found::Nothing
            } else {
                Found::Unreadable
            };
        }
        if self.header(address, &records) != header {
            return Found::Nothing;
        }
        Found::Frame(Frame {
            address,
            end,
            records: records.into(),
        })
    }

    /// The records between two addresses that match their own checksums.
    pub(super) fn intact_records(&mut self, from: u64, until: u64) -> Vec<Record> {
        let length = self.segments.length;
        let numbers = self.segments.numbers.range(from / length..);
        let numbers = numbers.take_while(|number| *number * length < until);
        let mut records: Vec<Record> = Vec::new();
        for number in Vec::from_iter(numbers.copied()) {
            let first = (number * length).max(from);
            let end = ((number + 1) * length).min(until);
            let mut bytes = vec![0; end.saturating_sub(first) as usize];
            if !self.segments.load(first, &mut bytes) {
                continue;
            }
            for offset in 0..bytes.len() {
                let address = first + offset as u64;
                // A header may go on in the next segment.
                let header = &bytes[offset..bytes.len().min(offset + RECORD_HEADER_BYTES)];
                let is_within = |last: &Record| address < last.address + last.contents.len() as u64;
                if CHECKSUM_HEADER.starts_with(header) && !records.last().is_some_and(is_within) {
                    records.extend(self.checked_record(address, until));
                }
            }
        }
        records
    }

    /// The record after the checksum at this address, if it matches.
    fn checked_record(&mut self, address: u64, until: u64) -> Option<Record> {
        let mut headers = [0; CHECKSUM_BYTES + RECORD_HEADER_BYTES];
        self.segments.load(address, &mut headers).then_some(())?;
        let [.., kind, a, b, c, d] = headers;
        let start = address + CHECKSUM_BYTES as u64;
        let bytes = RECORD_HEADER_BYTES as u64 + u64::from(u32::from_le_bytes([a, b, c, d]));
        if bytes > FRAME_BYTES_MAX || start + bytes > until {
            return None;
        }
        let mut record = vec![0; bytes as usize];
        let is_intact = self.segments.load(start, &mut record)
            && self.checksum(start, &record) == headers[RECORD_HEADER_BYTES..CHECKSUM_BYTES];
        is_intact.then(|| Record {
            kind,
            address: start + RECORD_HEADER_BYTES as u64,
            contents: Bytes::from(record).slice(RECORD_HEADER_BYTES..),
        })
    }

    /// The address of the first tag after this one.
    pub(super) fn next_tag(&mut self, after: u64) -> Option<u64> {
        let length = self.segments.length;
        let salt = self.segments.salt;
        let numbers: Vec<u64> = self
            .segments
            .numbers
            .range(after / length..)
            .copied()
            .collect();
        numbers.into_iter().find_map(|number| {
            let first = (number * length).max(after + 8);
            let mut bytes = vec![0; ((number + 1) * length - first) as usize];
            if !self.segments.load(first, &mut bytes) {
                return None;
            }
            let mut words = (first..).step_by(8).zip(bytes.as_chunks::<8>().0);
            let tag = words.find(|(address, word)| **word == (address ^ salt).to_le_bytes());
            tag.map(|(address, _)| address)
        })
    }
}

impl Frame {
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let mut offset = 0;
        std::iter::from_fn(move || {
            let &[kind, a, b, c, d] = self.records.get(offset..)?.first_chunk()?;
            let start = offset + RECORD_HEADER_BYTES;
            offset = start + u32::from_le_bytes([a, b, c, d]) as usize;
            Some(Record {
                kind,
                address: self.address + HEADER_BYTES + start as u64,
                contents: self.records.slice_ref(self.records.get(start..offset)?),
            })
        })
    }
}
