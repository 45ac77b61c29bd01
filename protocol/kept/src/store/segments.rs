//! One stream of bytes in files of a fixed length.
//!
//! The byte at an address lies in the segment `address / length`.
//! A segment is filled with zeros before it is used, so that its space is reserved and a sync writes no metadata.
//! A segment that is no longer needed gets the next number, and is used again.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use crate::canary::planted;
use crate::disk::{Disk, is_damage, is_full};

pub(super) struct Segments {
    pub(super) disk: Box<dyn Disk>,
    /// A random number in the names of the files and in the headers of their frames.
    pub(super) salt: u64,
    pub(super) length: u64,
    pub(super) numbers: BTreeSet<u64>,
    /// The segments whose files have another length, and cannot be used again.
    pub(super) wrong_sized: BTreeSet<u64>,
    /// The first read that has failed for another reason than damage. Nothing can be concluded from what was read since.
    pub(super) transient_error: Option<io::Error>,
}

impl Segments {
    /// The salt and the number in the name of a segment.
    pub(super) fn parse_name(name: &str) -> Option<(u64, u64)> {
        let (salt, number) = name.strip_suffix(".log")?.split_once('-')?;
        let parsed = (u64::from_str_radix(salt, 16).ok()?, number.parse().ok()?);
        (name == name_of(parsed.0, parsed.1) && parsed.1 < 1 << 36).then_some(parsed)
    }

    pub(super) fn name(&self, number: u64) -> String {
        name_of(self.salt, number)
    }

    /// The address after the last segment.
    pub(super) fn end(&self) -> u64 {
        self.numbers.last().map_or(0, |last| last + 1) * self.length
    }

    /// The size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.numbers.len() as u64 * self.length
    }

    /// The segments that these bytes touch.
    pub(super) fn span(&self, address: u64, bytes: u64) -> RangeInclusive<u64> {
        address / self.length..=address.saturating_add(bytes.max(1) - 1) / self.length
    }

    /// Creates segments up to an address; returns false if the disk is full.
    pub(super) fn allocate(&mut self, until: u64) -> io::Result<bool> {
        let before = self.end();
        while self.end() < until {
            let number = self.end() / self.length;
            let name = self.name(number);
            match self.disk.create(&name, self.length) {
                Ok(()) => drop(self.numbers.insert(number)),
                Err(error) if is_full(&error) => {
                    // It may not exist.
                    let _ = self.disk.remove(&name);
                    if !self.disk.discard_set_aside()? {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if planted!(DirectoryNotSynced) {
            return Ok(self.end() >= until);
        }
        if self.end() > before {
            self.disk.sync_directory()?;
        }
        Ok(self.end() >= until)
    }

    /// Uses these segments again until the last one ends at an address, and deletes the rest.
    pub(super) fn recycle(&mut self, dead: &[u64], until: u64) -> io::Result<()> {
        for &number in dead {
            let name = self.name(number);
            let next = self.end() / self.length;
            if !self.wrong_sized.remove(&number) && self.end() < until {
                self.disk.rename(&name, &self.name(next))?;
                self.numbers.insert(next);
            } else {
                self.disk.remove(&name)?;
            }
            self.numbers.remove(&number);
        }
        if dead.is_empty() {
            Ok(())
        } else {
            self.disk.sync_directory()
        }
    }

    /// Deletes the segments that begin at an address or after it.
    pub(super) fn truncate(&mut self, from: u64) -> io::Result<()> {
        let surplus = self.numbers.range(from.div_ceil(self.length)..);
        let surplus: Vec<u64> = surplus.rev().copied().collect();
        self.recycle(&surplus, 0)
    }

    pub(super) fn read(&mut self, mut address: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let (name, offset, bytes) = self.locate(address, buffer.len());
            let (part, rest) = buffer.split_at_mut(bytes);
            self.disk.read(&name, offset, part)?;
            address += bytes as u64;
            buffer = rest;
        }
        Ok(())
    }

    /// Reads while the store is being opened; returns false if that fails, and remembers an error that is no damage.
    pub(super) fn load(&mut self, address: u64, buffer: &mut [u8]) -> bool {
        let Err(error) = self.read(address, buffer) else {
            return true;
        };
        if !is_damage(&error) {
            self.transient_error.get_or_insert(error);
        }
        false
    }

    pub(super) fn write(&mut self, mut address: u64, mut buffer: &[u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let (name, offset, bytes) = self.locate(address, buffer.len());
            self.disk.write(&name, offset, &buffer[..bytes])?;
            address += bytes as u64;
            buffer = &buffer[bytes..];
        }
        Ok(())
    }

    pub(super) fn sync(&mut self, address: u64, bytes: u64) -> io::Result<()> {
        let mut span = self.span(address, bytes);
        span.try_for_each(|number| self.disk.sync(&name_of(self.salt, number)))
    }

    /// The file and the offset of an address, and how many of these bytes lie in that file.
    fn locate(&self, address: u64, bytes: usize) -> (String, u64, usize) {
        let offset = address % self.length;
        let bytes = (self.length - offset).min(bytes as u64) as usize;
        (self.name(address / self.length), offset, bytes)
    }
}

fn name_of(salt: u64, number: u64) -> String {
    format!("{salt:016x}-{number:010}.log")
}
