//! One keeper's directory: its log, and the state that the committed entries add up to.
//!
//! Everything is appended to one stream of frames: entries, the keeper's terms, checkpoints of the state, and copies of messages.
//! Nothing is durable before [`Store::flush`].
//!
//! | file | contents |
//! | --- | --- |
//! | `segments.rs` | the stream's files |
//! | `journal.rs` | frames and records, and how damage differs from a torn write |
//! | `anchor.rs` | the file that names the current checkpoint |
//! | `opening.rs` | creating a store, and reading it back |
//! | `salvage.rs` | what a damaged log still says |
//! | `parity.rs` | rebuilding a damaged record of a checkpoint |
//! | `messages.rs` | reading single messages, and keeping those that are unreadable |
//! | `verifying.rs` | reading all messages before other keepers are removed |
//! | `survey.rs` | how much of each segment is in use |
//! | `cleaning.rs` | checkpoints, and how space is bounded and reused |

mod anchor;
mod cleaning;
mod journal;
mod messages;
mod opening;
mod parity;
mod salvage;
mod segments;
mod survey;
mod verifying;

use std::collections::VecDeque;
use std::hash::Hasher as _;
use std::io;

use bytes::Bytes;
use rolecast_quorum::{LogIndex, Term, Terms};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use self::anchor::Anchor;
pub use self::anchor::FILE as ANCHOR_FILE;
use self::cleaning::Cleaner;
pub(crate) use self::cleaning::INDEX_BYTES;
use self::journal::{Journal, kind};
use self::messages::Unreadable;
use crate::budget::Budget;
use crate::command;
use crate::disk::is_damage;
use crate::format::Format;
use crate::state::members::{DirectoryId, first_terms, step_of};
use crate::state::{Effect, State};

/// The smallest limit for the size of a store.
pub const BYTES_MIN: u64 = 4 << 20;
/// How many committed entries can be served to a keeper that is behind. One that lacks more fetches the state.
const RECENT_MAX: usize = 1 << 18;

/// Why a store cannot be opened. Damage is no such reason: the other keepers repair it.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The store has a format that this release does not know.
    #[error("it was written by a later release")]
    LaterFormat,
    /// An intact record of the log is none that this release knows.
    #[error("its log has a record that this release cannot read")]
    UnknownRecord,
    /// The anchor is damaged. Only a [check](crate::Keeper::check) returns this: a keeper opens such a store, and waits for a recovery.
    #[error(
        "its file `store` is damaged, so after a start it needs `rolecast kept recover` or a backup"
    )]
    Damaged,
}

/// The keepers that share one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Group {
    /// A random id, drawn when the store is created.
    pub(crate) id: u64,
    /// How often the store was recovered.
    pub(crate) era: u64,
    /// A random number, drawn for each era.
    pub(crate) nonce: u64,
    /// The number of seats with which the era began.
    pub(crate) seats: u8,
}

impl Group {
    /// Whether neither can be a recovery of the other.
    pub(crate) fn is_unrelated_to(self, other: Group) -> bool {
        self.id != other.id || self.era == other.era && self.nonce != other.nonce
    }
}

/// A directory's place in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) group: Group,
    /// The seat for which the directory votes; `None` until it has caught up for the first time.
    pub(crate) seat: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marks {
    pub(crate) terms: Terms,
    pub(crate) commit_index: LogIndex,
    pub(crate) last_index: LogIndex,
}

impl Marks {
    /// Of two logs, the one with the higher rank has every entry that may be committed.
    pub(crate) fn rank(&self) -> (Term, LogIndex) {
        (self.terms.log_term, self.last_index)
    }
}

/// What was wrong with a store when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) what: String,
    /// About how many entries the damage has cost.
    pub(crate) lost_entries: u64,
}

/// An entry that is not known to be committed.
struct Uncommitted {
    entry: Bytes,
    address: u64,
    frame: u64,
}

/// Where a committed entry lies.
#[derive(Clone, Copy)]
struct Recent {
    address: u64,
    bytes: u32,
    checksum: u32,
}

pub(crate) struct Store {
    journal: Journal,
    anchor: Anchor,
    anchor_file: &'static str,
    pub(crate) bytes_max: u64,
    /// The memory that the keeper may use at present, and if its node had no other work.
    pub(crate) memory_allowance: u64,
    pub(crate) memory_limit: u64,
    /// How much more memory the keeper may use.
    pub(crate) memory_room: u64,
    /// Whether the index has filled the keeper's memory, so that no further message is admitted.
    pub(crate) is_index_full: bool,
    /// Whether the node's other work leaves the index no memory to grow. The keeper then behaves as with a full disk.
    pub(crate) is_crowded_out: bool,
    /// Whether so little memory is left that the schedulers have to limit their indexes.
    pub(crate) is_memory_short: bool,
    pub(crate) budget: Budget,
    pub(crate) state: State,
    commit_index: LogIndex,
    tail: VecDeque<Uncommitted>,
    /// The last entries up to the commit index.
    recent: VecDeque<Recent>,
    /// The encoded placements that wait for the next frame.
    placements: VecDeque<Vec<u8>>,
    /// The index of the last placement that was found in the log.
    placed_until: LogIndex,
    pub(crate) terms: Terms,
    membership: Option<Membership>,
    /// The marks in the last frame.
    written: Marks,
    /// While this is set, nothing is written, and the state is what could be salvaged.
    damage: Option<Damage>,
    cleaner: Cleaner,
    unreadable: Unreadable,
    verification: Option<verifying::Verification>,
}

impl Store {
    pub(crate) fn marks(&self) -> Marks {
        Marks {
            terms: self.terms,
            commit_index: self.commit_index,
            last_index: self.commit_index + self.tail.len() as u64,
        }
    }

    pub(crate) fn membership(&self) -> Option<Membership> {
        self.membership
    }

    pub(crate) fn set_membership(&mut self, membership: Membership) {
        if self.membership.replace(membership) != Some(membership) {
            self.journal
                .push(kind::MEMBERSHIP, &[], &encode(&membership));
        }
    }

    /// The id of this directory. It is a hash of the salt, so that no sender learns what a frame's tag looks like.
    pub(crate) fn directory(&self) -> DirectoryId {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.anchor.salt.to_le_bytes());
        DirectoryId(hasher.finish())
    }

    /// The step of the configuration that follows the commit index.
    pub(crate) fn step(&self) -> u64 {
        step_of(self.state.members)
    }

    /// Drops the terms and the uncommitted entries of a configuration that is closed.
    pub(crate) fn leave_closed_configuration(&mut self) {
        let first = first_terms(self.step());
        if self.terms.log_term < first.log_term {
            self.terms = first;
            self.tail.clear();
        }
    }

    /// Whether no entry of its log, committed or not, has stored a message.
    pub(crate) fn has_never_held_messages(&self) -> bool {
        let mut commands = self.tail().filter_map(|entry| command::decode(entry));
        !self.state.has_held_messages() && !commands.any(|(_, command, _)| command.stores_batch())
    }

    pub(crate) fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// The format that a keeper has to know to read this directory.
    pub(crate) fn format(&self) -> Format {
        self.anchor.format
    }

    /// The entries after the commit index.
    pub(crate) fn tail(&self) -> impl Iterator<Item = &Bytes> {
        self.tail.iter().map(|uncommitted| &uncommitted.entry)
    }

    /// The size of all entries so far, committed or not.
    pub(crate) fn log_bytes(&self) -> u64 {
        let tail: usize = self.tail().map(Bytes::len).sum();
        self.state.head.log_bytes.saturating_add(tail as u64)
    }

    /// Makes these the entries after the commit index, and writes those that differ.
    pub(crate) fn set_tail<'a>(&mut self, entries: impl IntoIterator<Item = &'a Bytes>) {
        let mut count = 0;
        for entry in entries {
            let is_same =
                |own: &Uncommitted| std::ptr::eq(&own.entry[..], &entry[..]) || own.entry == *entry;
            if !self.tail.get(count).is_some_and(is_same) {
                self.tail.truncate(count);
                let index = self.commit_index + count as u64 + 1;
                self.tail.push_back(Uncommitted {
                    entry: entry.clone(),
                    address: self.journal.push(kind::ENTRY, &index.to_le_bytes(), entry),
                    frame: self.journal.end,
                });
            }
            count += 1;
        }
        self.tail.truncate(count);
    }

    /// Applies the first entry of the tail, if there is one.
    pub(crate) fn commit_next(&mut self) -> Option<Effect> {
        let Uncommitted { entry, address, .. } = self.tail.pop_front()?;
        self.commit_index += 1;
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(Recent {
            address,
            bytes: entry.len() as u32,
            checksum: crc32fast::hash(&entry),
        });
        let effect = self.state.apply(&entry, address);
        match &effect {
            Effect::Stored { outcomes, .. } => self.note_placement(&entry, address, outcomes),
            // A sender may be waiting for the compaction.
            Effect::Evicted(_) => self.cleaner.measure(&self.state),
            _ => {}
        }
        Some(effect)
    }

    /// Points another keeper's state at the copies in this store.
    ///
    /// The copies in uncommitted entries count too, because a sender's acknowledgement may depend on them.
    pub(crate) fn link_local_copies(&self, other: &mut State) {
        let mut own = self.state.clone();
        for Uncommitted { entry, address, .. } in &self.tail {
            if !other.includes(&own, entry) {
                break;
            }
            own.apply(entry, *address);
        }
        other.use_copies_of(&own);
    }

    /// Whether a term or an entry is not synced yet. The commit index need not be synced, because it is learned again after a restart.
    pub(crate) fn is_dirty(&self) -> bool {
        let marks = self.marks();
        let has_changed = marks.terms != self.written.terms || marks.rank() != self.written.rank();
        self.damage.is_none() && (has_changed || !self.journal.is_flushed())
    }

    /// Syncs all changes, together with some of the work that frees space.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        if self.damage.is_some() {
            return Ok(());
        }
        self.clean_before_sync()?;
        self.sync()?;
        self.clean_after_sync()
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.is_dirty() {
            self.push_placements()?;
            self.raise_format()?;
            self.written = self.marks();
            self.journal.push(kind::MARKS, &[], &encode(&self.written));
            self.journal.flush()?;
        }
        Ok(())
    }

    /// Makes a sync that changes nothing, for the driver to measure.
    pub(crate) fn probe(&mut self) -> io::Result<()> {
        if self.damage.is_some() {
            return Ok(());
        }
        self.journal.sync_seal()
    }

    /// Records in the anchor where the log ends. Without that, the loss of its last frames looks as if they were never written.
    pub(crate) fn mark_end(&mut self) -> io::Result<()> {
        if self.damage.is_some() {
            return Ok(());
        }
        self.push_placements()?;
        self.sync()?;
        if self.anchor.known_end() < self.journal.end {
            self.anchor.synced_end = self.journal.end;
            self.write_anchor()?;
        }
        Ok(())
    }

    /// Names a later format in the anchor before the log needs it, so that an earlier release refuses the directory.
    fn raise_format(&mut self) -> io::Result<()> {
        if self.anchor.format == Format::LATEST {
            return Ok(());
        }
        let mut format = self.state.format;
        for (_, command, _) in self.tail().filter_map(|entry| command::decode(entry)) {
            format.raise_to(command.format());
        }
        if self.anchor.format < format {
            self.anchor.format = format;
            self.write_anchor()?;
        }
        Ok(())
    }

    fn write_anchor(&mut self) -> io::Result<()> {
        self.anchor
            .write(&mut *self.journal.segments.disk, self.anchor_file)
    }

    /// The committed entries after an index, up to about `bytes_max`; `None` if they are not in the log any more, or cannot be read.
    pub(crate) fn entries_after(
        &mut self,
        index: LogIndex,
        bytes_max: usize,
    ) -> Option<Vec<Bytes>> {
        let behind = self.commit_index.saturating_sub(index);
        let first = (self.recent.len() as u64).checked_sub(behind)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for recent in self.recent.range(first as usize..) {
            let entry = match self.journal.read(recent.address, recent.bytes as usize) {
                Ok(entry) if crc32fast::hash(&entry) == recent.checksum => entry,
                Err(error) if !is_damage(&error) => return None,
                _ => {
                    self.cleaner.on_bad_read();
                    return None;
                }
            };
            self.budget.spend_on_read(entry.len());
            bytes += entry.len() + 32;
            entries.push(entry.into());
            if bytes >= bytes_max {
                break;
            }
        }
        Some(entries)
    }

    /// Commits the entries that follow the commit index; returns false if the disk is full.
    ///
    /// Within a configuration, the tail beyond them stays, since this keeper may have acknowledged it. If it is from a leader that was replaced, it never has the best rank.
    pub(crate) fn learn(&mut self, entries: &[Bytes]) -> io::Result<bool> {
        let rest: Vec<Bytes> = self.tail().skip(entries.len()).cloned().collect();
        let index = self.commit_index;
        let last_learned = index + entries.len() as u64;
        if !self.make_room_for(index, entries.iter().chain(&rest), last_learned)? {
            return Ok(false);
        }
        self.set_tail(entries.iter().chain(&rest));
        for _ in entries {
            self.commit_next();
        }
        self.leave_closed_configuration();
        Ok(true)
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("writing to a Vec cannot fail")
}
