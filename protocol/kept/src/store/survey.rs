//! Passes over all messages of a state, in steps that each fit into a turn.

use std::collections::BTreeMap;

use rolecast_membership::RoleName;

use super::Store;
use super::segments::Segments;
use crate::state::State;
use crate::state::role::Table;
use crate::state::slots::{MISSING, Slot, Slots};

/// How many slots one step looks at, which takes about a millisecond.
const STEP_SLOTS: usize = 65_536;

/// A pass over the slots that a state had when the pass began.
pub(super) struct Scan {
    /// The tables that are left, the next one last.
    tables: Vec<TableLeft>,
    /// The position at which the next table continues.
    position: u64,
}

struct TableLeft {
    role: RoleName,
    table: Table,
    slots: Slots,
}

/// Adds up, for each segment with messages, the size of all messages that touch it.
pub(super) struct Survey {
    scan: Scan,
    costs: BTreeMap<u64, u64>,
    /// The segments with an unreadable message, which count as full.
    pinned: Vec<u64>,
}

impl Store {
    pub(super) fn survey(&self, state: &State) -> Survey {
        let unreadable = self.unreadable.missing_in(state);
        let span =
            |(_, slot): (_, Slot)| (self.journal.segments).span(slot.address, slot.bytes.into());
        Survey {
            scan: Scan::of(state),
            costs: BTreeMap::new(),
            pinned: unreadable.flat_map(span).collect(),
        }
    }
}

impl Scan {
    pub(super) fn of(state: &State) -> Self {
        let tables = state.tables().filter(|(_, _, slots)| slots.count() > 0);
        let tables = tables.map(|(role, table, slots)| TableLeft {
            role: role.clone(),
            table,
            slots: slots.clone(),
        });
        let mut tables = Vec::from_iter(tables);
        tables.reverse();
        Scan {
            tables,
            position: 0,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.tables.is_empty()
    }

    /// Calls `visit` for the next slots that have an address.
    pub(super) fn step(&mut self, mut visit: impl FnMut(&RoleName, Table, u64, Slot)) {
        let mut left = STEP_SLOTS;
        while let Some(TableLeft { role, table, slots }) = self.tables.last() {
            for (position, slot) in slots.from(self.position) {
                if left == 0 {
                    self.position = position;
                    return;
                }
                left -= 1;
                if slot.address != MISSING {
                    visit(role, *table, position, slot);
                }
            }
            self.tables.pop();
            self.position = 0;
        }
    }
}

impl Survey {
    pub(super) fn is_complete(&self) -> bool {
        self.scan.is_complete()
    }

    pub(super) fn step(&mut self, segments: &Segments) {
        // Neighbours mostly share a segment.
        let mut current = 0;
        let mut sum = 0;
        self.scan.step(|_, _, _, slot| {
            for number in segments.span(slot.address, slot.bytes.into()) {
                if number != current && sum > 0 {
                    *self.costs.entry(current).or_default() += std::mem::take(&mut sum);
                }
                current = number;
                sum += u64::from(slot.bytes) + 8;
            }
        });
        if sum > 0 {
            *self.costs.entry(current).or_default() += sum;
        }
    }

    /// Takes the steps that are left, and returns the cost of each segment.
    pub(super) fn finish(&mut self, segments: &Segments) -> BTreeMap<u64, u64> {
        while !self.is_complete() {
            self.step(segments);
        }
        let mut costs = std::mem::take(&mut self.costs);
        costs.extend(self.pinned.iter().map(|number| (*number, segments.length)));
        costs
    }
}
