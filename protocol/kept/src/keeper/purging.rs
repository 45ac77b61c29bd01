//! How the leader chooses the messages of a purge.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use rolecast_membership::RoleName;

use super::QueryId;
use super::leading::{Leader, Proposal, message_id};
use crate::command::{Command, filter_of};
use crate::query::Reply;
use crate::state::REMOVALS_MAX;
use crate::state::role::Table;

/// How much one step of a purge reads to compare headers.
const PURGE_READ_BYTES: usize = 1 << 20;

impl Leader<'_> {
    /// Chooses the first messages of a purge, by what is committed.
    pub(super) fn purge(
        &mut self,
        id: QueryId,
        name: RoleName,
        mut left: Range<u64>,
        older_ms: u64,
        conditions: &[(String, String)],
        command: fn(RoleName, Vec<Range<u64>>) -> Command,
    ) -> io::Result<Option<Reply>> {
        let Some(role) = self.store.state.roles.get(&name) else {
            return Ok(Some(Reply::Purged(0, 0..0)));
        };
        let count_max = REMOVALS_MAX / role.removal_cost();
        let filter = filter_of(conditions).unwrap_or_default();
        let stored_by = self.now_ms().checked_sub(older_ms);
        // The client sends the rest of this range back,
        // so later steps spare what is stored meanwhile.
        left.end = left.end.min(role.next_position);
        let tables = [Table::Messages, Table::Results].into_iter();
        let mut candidates = BTreeSet::new();
        // A result has no headers, so a filter matches none.
        for table in tables.take(if filter.is_empty() { 2 } else { 1 }) {
            let slots = role.table(table).from(left.start);
            let slots =
                slots.take_while(|(at, slot)| *at < left.end && Some(slot.stored_ms) <= stored_by);
            candidates.extend(slots.map(|(at, _)| at).take(count_max));
        }
        if filter.is_empty() && older_ms == 0 {
            // A job goes on after it has expired or was replaced.
            candidates.extend(role.attempted_in(left.clone()));
        }
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut read_bytes = 0;
        self.store
            .budget
            .spend(candidates.len() * role.removal_cost());
        if candidates.is_empty() {
            return Ok(Some(Reply::Purged(0, 0..0)));
        }
        for position in candidates.into_iter().take(count_max) {
            let before = std::mem::replace(&mut left.start, position + 1);
            if !filter.is_empty() {
                let message = match self.store.read(&message_id(&name, position)) {
                    Ok(message) => message,
                    Err(trouble) => return Ok(Some(Reply::Unavailable(trouble))),
                };
                // The constant bounds the number of reads when the messages are short.
                read_bytes += message.as_bytes().len() + 256;
                if !filter.accepts(&message.headers()) {
                    if read_bytes < PURGE_READ_BYTES {
                        continue;
                    } else {
                        break;
                    }
                }
            }
            // Between two messages there may be results, which no filter has matched.
            let may_span = filter.is_empty() || before == position;
            match ranges.last_mut() {
                Some(last) if last.end == before && may_span => last.end = position + 1,
                _ => ranges.push(position..position + 1),
            }
            if read_bytes >= PURGE_READ_BYTES {
                break;
            }
        }
        let proposal = Proposal::Purge {
            id,
            role: name.clone(),
            left,
        };
        self.change(&command(name, ranges), proposal)
    }
}
