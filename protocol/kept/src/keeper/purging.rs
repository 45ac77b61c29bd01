//! How the leader chooses the messages of a purge.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use rolecast_membership::RoleName;

use super::QueryId;
use super::leading::{Leader, Proposal, message_id};
use crate::command::{Command, filter_of};
use crate::query::{PurgePlan, PurgeScope, PurgeSelection, Reply, Trouble};
use crate::state::REMOVALS_MAX;
use crate::state::role::{Role, Table};

/// How much one step of a purge reads to compare headers.
const PURGE_READ_BYTES: usize = 1 << 20;

/// The messages of one step of a purge.
struct Step {
    ranges: Vec<Range<u64>>,
    /// The positions that are left to look at.
    left: Range<u64>,
}

impl Leader<'_> {
    /// Proposes the first step of a purge.
    pub(super) fn purge(
        &mut self,
        id: QueryId,
        selection: &PurgeSelection,
        scope: PurgeScope,
    ) -> io::Result<Option<Reply>> {
        // The entry names positions, so it would also remove a dead letter that an earlier entry has made wait again.
        if scope == PurgeScope::Dead && self.may_requeue_dead_letters(&selection.role) {
            return Ok(Some(Reply::Unavailable(Trouble::Busy)));
        }
        let Step { ranges, left } = match self.choose_step(selection, scope) {
            Ok(Some(step)) => step,
            Ok(None) => return Ok(Some(Reply::Purged(0, 0..0))),
            Err(trouble) => return Ok(Some(Reply::Unavailable(trouble))),
        };
        let role = selection.role.clone();
        let command = match scope {
            PurgeScope::All | PurgeScope::Dead => Command::Purge(role.clone(), ranges),
            PurgeScope::Finished => Command::PurgeFinished(role.clone(), ranges),
        };
        self.change(&command, Proposal::Purge { id, role, left })
    }

    /// Counts what the first step of a purge would remove.
    pub(super) fn plan_purge(&mut self, selection: &PurgeSelection, scope: PurgeScope) -> Reply {
        match self.choose_step(selection, scope) {
            Ok(Some(Step { ranges, left })) => {
                let role = self.store.state.roles.get(&selection.role);
                let plan = role.map(|role| role.plan_purge(&ranges, scope));
                Reply::PurgePlan(plan.unwrap_or_default(), left)
            }
            Ok(None) => Reply::PurgePlan(PurgePlan::default(), 0..0),
            Err(trouble) => Reply::Unavailable(trouble),
        }
    }

    /// Whether an entry that is not committed yet may make a dead letter wait for some consumer.
    fn may_requeue_dead_letters(&self, name: &RoleName) -> bool {
        self.state
            .proposals
            .values()
            .any(|proposal| match proposal {
                Proposal::Revive(_, role) => role == name,
                Proposal::Rewind(_, consumer) | Proposal::Configure { consumer, .. } => {
                    consumer.role == *name
                }
                _ => false,
            })
    }

    /// Chooses the first messages of a purge, by what is committed; `None` if there is nothing left to look at.
    fn choose_step(
        &mut self,
        selection: &PurgeSelection,
        scope: PurgeScope,
    ) -> Result<Option<Step>, Trouble> {
        let name = &selection.role;
        let Some(role) = self.store.state.roles.get(name) else {
            return Ok(None);
        };
        let count_max = REMOVALS_MAX / role.removal_cost();
        let filter = filter_of(&selection.conditions).unwrap_or_default();
        let stored_by = self.now_ms().checked_sub(selection.older_ms);
        // The client sends the rest of this range back,
        // so later steps spare what is stored meanwhile.
        let mut left = selection.positions.start..selection.positions.end.min(role.next_position);
        let mut candidates = BTreeSet::new();
        if scope == PurgeScope::Dead {
            candidates = dead_letters_in(role, &left, stored_by, count_max);
        } else {
            let tables = [Table::Messages, Table::Results].into_iter();
            // A result has no headers, so a filter matches none.
            for table in tables.take(if filter.is_empty() { 2 } else { 1 }) {
                let slots = role.table(table).from(left.start);
                let slots = slots
                    .take_while(|(at, slot)| *at < left.end && Some(slot.stored_ms) <= stored_by);
                candidates.extend(slots.map(|(at, _)| at).take(count_max));
            }
            if filter.is_empty() && selection.older_ms == 0 {
                // A job goes on after it has expired or was replaced.
                candidates.extend(role.attempted_in(left.clone()));
            }
        }
        let work = candidates.len() * role.removal_cost();
        let is_spared = |at: u64| scope == PurgeScope::Dead && role.is_needed_despite_failure(at);
        let candidates = candidates.into_iter().take(count_max);
        let candidates = Vec::from_iter(candidates.map(|at| (at, is_spared(at))));
        self.store.budget.spend(work);
        if candidates.is_empty() {
            return Ok(None);
        }
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut read_bytes = 0;
        for (position, is_spared) in candidates {
            if read_bytes >= PURGE_READ_BYTES {
                break;
            }
            let before = std::mem::replace(&mut left.start, position + 1);
            if is_spared {
                continue;
            }
            if !filter.is_empty() {
                let message = self.store.read(&message_id(name, position))?;
                // The constant bounds the number of reads when the messages are short.
                read_bytes += message.as_bytes().len() + 256;
                if !filter.accepts(&message.headers()) {
                    continue;
                }
            }
            // Between two candidates there may be results that no filter has matched, or messages that are no dead letters.
            let may_span = filter.is_empty() && scope != PurgeScope::Dead || before == position;
            match ranges.last_mut() {
                Some(last) if last.end == before && may_span => last.end = position + 1,
                _ => ranges.push(position..position + 1),
            }
        }
        Ok(Some(Step { ranges, left }))
    }
}

/// The positions of each consumer's first dead letters in a range that were stored by a time.
fn dead_letters_in(
    role: &Role,
    range: &Range<u64>,
    stored_by: Option<u64>,
    count_max: usize,
) -> BTreeSet<u64> {
    let is_selected = |at: &u64| {
        let slot = role.messages.get(*at);
        *at < range.end && slot.is_none_or(|slot| Some(slot.stored_ms) <= stored_by)
    };
    let mut positions = BTreeSet::new();
    for consumer in role.consumers.values() {
        let dead = consumer.dead.iter_from(&range.start).map(|(at, _)| *at);
        positions.extend(dead.take_while(is_selected).take(count_max));
    }
    positions
}
