//! Shows the calls to a simulator.

use super::{BEHIND_ITS_KEY, Calls, Kind};
use crate::api::snapshot::Snapshot;

impl Calls {
    pub(crate) fn show(&self, snapshot: &mut Snapshot) {
        let audit = &mut snapshot.audit;
        let mut awaited = 0;
        let mut behind_keys = 0;
        let ids = self.by_id.select(|_| true);
        for call in ids.into_iter().filter_map(|id| self.by_id.get(id)) {
            audit.require(
                self.next_deadline().is_some_and(|at| at <= call.deadline),
                "an outstanding call has a timer",
            );
            match &call.kind {
                Kind::SingleCall(one) => {
                    awaited += 1;
                    behind_keys += usize::from(one.turn == Some(BEHIND_ITS_KEY));
                }
                Kind::All { waiting, .. } => awaited += waiting.len(),
            }
        }
        audit.require(
            self.idempotent
                .keys()
                .all(|call| self.by_id.get(*call).is_some()),
            "copies end with their request",
        );
        let counted: u32 = self.outstanding.values().sum();
        audit.require(
            counted as usize == awaited,
            "the load of the holders matches the outstanding calls",
        );
        self.sticky_keys
            .audit(behind_keys, |call| self.by_id.get(call).is_some(), audit);
        snapshot.marks = self.windows.show(|call| self.is_waiting(call), audit);
        snapshot.watched = self
            .pending
            .watched
            .keys()
            .map(|to| (to.call, to.origin))
            .collect();
    }
}
