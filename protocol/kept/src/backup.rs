//! A consistent copy of a store that keeps running.
//!
//! A backup catches up with the leader as a new keeper does: it fetches the state, then the messages, and in between the entries that were committed meanwhile.
//! It is complete when it lacks no message, and then it is the store as it was after one entry. The leader holds nothing back for it.
//! It has no seat, so a keeper that starts from it serves only after a recovery.

use std::io;

use bytes::Bytes;
use rolecast_quorum::{LogIndex, Terms};
use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::keeper::transfer::missing_after;
use crate::peer::{FetchReply, FetchRequest};
use crate::query::Query;
use crate::state::State;
use crate::store::{Group, Membership, Store};

/// A backup fails after this many consecutive requests for messages that have made no progress.
const STALLED_REQUESTS_MAX: u32 = 20;
/// How often the backup may start over with the state.
const TRANSFERS_MAX: u64 = 20;

/// A backup that is being written. Its driver sends each [`query`](Self::query) to the leader, and hands in the reply.
pub struct Backup {
    /// The directory, until the first reply says how large the segments have to be.
    disk: Option<Box<dyn Disk>>,
    copy: Option<(Store, Membership)>,
    seed: u64,
    want: FetchRequest,
    /// The pieces so far.
    state: State,
    transfers: u64,
    stalled_requests: u32,
}

/// How far a backup is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// Whether the directory is complete and synced.
    pub is_complete: bool,
    /// Whether the leader lacks a message itself, so that the next query should wait a moment.
    pub is_stalled: bool,
    /// The messages that the backup will have.
    pub messages: u64,
    /// Their size, with that of the results.
    pub bytes: u64,
    /// How many of those bytes have been copied.
    pub copied_bytes: u64,
    /// The size of its files.
    pub file_bytes: u64,
    /// The index of its last entry.
    pub commit_index: LogIndex,
}

/// Why a backup has failed. Its directory is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The directory cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// See the text.
    #[error("the store was recovered or replaced meanwhile: try again")]
    Replaced,
    /// See the text.
    #[error(
        "the leader has no intact copy of some messages: wait until `rolecast kept` shows none missing, or run `rolecast kept recover`"
    )]
    Unreadable,
    /// See the text.
    #[error(
        "it had to start over too often: many other backups are running, or the store changes faster than it can be copied"
    )]
    Overtaken,
}

/// The leader's reply.
#[derive(Serialize, Deserialize)]
pub(crate) struct Served {
    pub(crate) group: Group,
    pub(crate) bytes_max: u64,
    /// The leader's terms, by which a recovery ranks the backup among the keepers' copies.
    pub(crate) terms: Terms,
    pub(crate) part: FetchReply,
}

impl Backup {
    /// A backup into an empty directory. The seed has to be random.
    #[must_use]
    pub fn new(disk: Box<dyn Disk>, seed: u64) -> Self {
        Backup {
            disk: Some(disk),
            copy: None,
            seed,
            want: FetchRequest::State {
                transfer: seed,
                index: 0,
            },
            state: State::default(),
            transfers: 0,
            stalled_requests: 0,
        }
    }

    /// What to ask the leader next. It may be repeated.
    #[must_use]
    pub fn query(&self) -> Query {
        let want = postcard::to_vec(&self.want).expect("writing to a Vec cannot fail");
        Query::Backup(want.into())
    }

    /// Writes what a [`Reply::Backup`](crate::Reply::Backup) has brought. It blocks on the disk.
    ///
    /// # Errors
    /// The backup cannot go on, and has to be dropped.
    pub fn handle_reply(&mut self, reply: &Bytes) -> Result<BackupProgress, BackupError> {
        let served: Served = postcard::from_bytes(reply).map_err(io::Error::other)?;
        if !served.part.has_only_known_entries() {
            return Err(io::Error::from(io::ErrorKind::InvalidData).into());
        }
        let (mut store, membership) = match (self.copy.take(), self.disk.take()) {
            (Some((store, own)), _) if own.group == served.group => (store, own),
            (None, Some(disk)) => {
                let store = Store::begin_backup(disk, served.bytes_max, self.seed)?;
                let group = served.group;
                (store, Membership { group, seat: None })
            }
            _ => return Err(BackupError::Replaced),
        };
        self.write(&mut store, membership, served)?;
        let size = store.state.size();
        let is_complete = size.missing == 0 && !matches!(self.want, FetchRequest::State { .. });
        if is_complete {
            store.finish_backup(membership)?;
        } else {
            store.tick();
            store.flush()?;
        }
        let progress = BackupProgress {
            is_complete,
            is_stalled: self.stalled_requests > 1,
            messages: size.messages,
            bytes: size.bytes,
            copied_bytes: size.bytes - size.missing_bytes,
            file_bytes: store.file_bytes(),
            commit_index: store.marks().commit_index,
        };
        self.copy = Some((store, membership));
        Ok(progress)
    }

    /// Writes a part, and chooses the next one.
    fn write(
        &mut self,
        store: &mut Store,
        membership: Membership,
        served: Served,
    ) -> Result<(), BackupError> {
        let missing = store.state.size().missing;
        let mut has_room = true;
        match (served.part, &mut self.want) {
            (
                FetchReply::Pieces {
                    commit_index,
                    pieces,
                    is_last,
                },
                FetchRequest::State { index, .. },
            ) => {
                pieces.into_iter().for_each(|piece| self.state.add(piece));
                if !is_last {
                    *index += 1;
                    return Ok(());
                }
                let mut state = std::mem::take(&mut self.state);
                store.link_local_copies(&mut state);
                if commit_index < store.marks().commit_index {
                    return self.start_over();
                }
                store.install(state, commit_index, membership)?;
                store.terms = served.terms;
                self.want = FetchRequest::Copies(missing_after(&store.state, None));
            }
            (FetchReply::Entries(entries), FetchRequest::EntriesAfter(_)) => {
                has_room = store.learn(&entries)?;
                self.want = FetchRequest::EntriesAfter(store.marks().commit_index);
            }
            (FetchReply::Rest { entries, .. }, FetchRequest::EntriesAfter(_)) => {
                store.terms = served.terms;
                has_room = store.learn(&entries)?;
                self.want = FetchRequest::Copies(missing_after(&store.state, None));
            }
            (part, FetchRequest::Copies(ids)) => {
                let asked = std::mem::take(ids);
                let copies = if let FetchReply::Copies(copies) = part {
                    copies
                } else {
                    Vec::new()
                };
                for (id, message) in &copies {
                    has_room &= store.repair(id, message)?;
                }
                self.stalled_requests += 1;
                // A message that the leader has not sent may have been removed, which the next entries show.
                self.want = if copies.len() < asked.len() {
                    FetchRequest::EntriesAfter(store.marks().commit_index)
                } else {
                    FetchRequest::Copies(missing_after(&store.state, asked.last()))
                };
            }
            _ => return self.start_over(),
        }
        if !has_room {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        if store.state.size().missing != missing {
            self.stalled_requests = 0;
        }
        if self.stalled_requests > STALLED_REQUESTS_MAX {
            return Err(BackupError::Unreadable);
        }
        Ok(())
    }

    /// Fetches the state again. The messages that were copied stay.
    fn start_over(&mut self) -> Result<(), BackupError> {
        self.transfers += 1;
        if self.transfers > TRANSFERS_MAX {
            return Err(BackupError::Overtaken);
        }
        self.state = State::default();
        self.want = FetchRequest::State {
            transfer: self.seed.wrapping_add(self.transfers),
            index: 0,
        };
        Ok(())
    }
}
