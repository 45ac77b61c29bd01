//! The ids and the timeouts of a role's stored jobs. From format 5 on, an id stays for as long as its job's result does.

use serde::{Deserialize, Serialize};

use super::ids::IdHash;
use super::ranges::Ranges;
use super::shared_map::SharedMap;

#[derive(Clone, Debug, Default)]
pub(super) struct JobIndex {
    pub(super) entries: SharedMap<u64, JobEntry>,
    by_id: SharedMap<IdHash, u64>,
    by_deadline: SharedMap<(u64, u64), ()>,
    /// The jobs whose ids are free as soon as they have ended.
    pub(super) freeing_ids: Ranges,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobEntry {
    pub(super) id: Option<IdHash>,
    pub(super) deadline_ms: Option<u64>,
}

impl JobIndex {
    pub(super) fn insert(&mut self, position: u64, entry: JobEntry) {
        if entry != JobEntry::default() {
            self.entries.insert(position, entry);
            self.by_id.extend(entry.id.map(|id| (id, position)));
            self.by_deadline
                .extend(entry.deadline_ms.map(|ms| ((ms, position), ())));
        }
    }

    pub(super) fn remove(&mut self, position: u64) -> Option<JobEntry> {
        self.freeing_ids.remove(position);
        self.take_entry(position)
    }

    fn take_entry(&mut self, position: u64) -> Option<JobEntry> {
        let entry = self.entries.remove(&position)?;
        if let Some(id) = &entry.id {
            self.by_id.remove(id);
        }
        if let Some(deadline_ms) = entry.deadline_ms {
            self.by_deadline.remove(&(deadline_ms, position));
        }
        Some(entry)
    }

    pub(super) fn position_of(&self, id: &IdHash) -> Option<u64> {
        self.by_id.get(id).copied()
    }

    /// Frees an id, so that a later message can use it.
    pub(super) fn forget_id(&mut self, id: &IdHash) {
        if let Some(position) = self.position_of(id)
            && let Some(entry) = self.remove(position)
        {
            self.insert(position, JobEntry { id: None, ..entry });
        }
    }

    pub(super) fn first_overdue(&self, now_ms: u64) -> Option<u64> {
        let &((deadline_ms, position), ()) = self.by_deadline.first()?;
        (deadline_ms <= now_ms).then_some(position)
    }

    /// Takes the next job that has timed out, and clears its deadline so that its dead letter can be requeued.
    pub(super) fn take_overdue(&mut self, now_ms: u64) -> Option<u64> {
        let position = self.first_overdue(now_ms)?;
        self.clear_deadline(position);
        Some(position)
    }

    pub(super) fn clear_deadline(&mut self, position: u64) {
        let entry = self.entries.get(&position);
        if entry.is_some_and(|entry| entry.deadline_ms.is_some())
            && let Some(entry) = self.take_entry(position)
        {
            let deadline_ms = None;
            self.insert(
                position,
                JobEntry {
                    deadline_ms,
                    ..entry
                },
            );
        }
    }
}
