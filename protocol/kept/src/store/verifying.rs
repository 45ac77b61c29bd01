//! Reading all messages once while the keeper works, to find damage while other keepers still have copies.

use super::Store;
use crate::state::SlotId;
use crate::state::slots::MISSING;

/// How much one step reads, so that the keeper's other work waits only briefly.
const STEP_BYTES: usize = 1 << 20;
/// What a read costs besides its bytes.
const READ_BYTES_MIN: usize = 1 << 10;

/// A pass over the messages and the results.
#[derive(Default)]
pub(super) struct Verification {
    /// The last one that was read.
    last: Option<SlotId>,
}

impl Store {
    /// Begins a pass, in which damaged messages go missing and are then repaired.
    pub(crate) fn begin_verifying(&mut self) {
        self.verification = Some(Verification::default());
    }

    pub(crate) fn is_verifying(&self) -> bool {
        self.verification.is_some()
    }

    /// Reads the next messages. Returns true if that has ended the pass.
    pub(crate) fn verify_some(&mut self) -> bool {
        let Some(Verification { last }) = self.verification.take() else {
            return false;
        };
        let (mut ids, is_rest) = self.next_to_verify(last.as_ref());
        for id in &ids {
            // After a transient error, too, another keeper's copy is safer than this one.
            if self.read(id).is_err() && self.has_copy(id) {
                self.mark_unreadable(id);
            }
        }
        if is_rest {
            // The keeper must not report itself complete with the count of the last tick.
            self.measure();
        } else {
            self.verification = Some(Verification { last: ids.pop() });
        }
        is_rest
    }

    fn has_copy(&self, id: &SlotId) -> bool {
        (self.state.slot(id)).is_some_and(|slot| slot.address != MISSING)
    }

    /// The messages of one step, and whether they are the last ones.
    fn next_to_verify(&self, last: Option<&SlotId>) -> (Vec<SlotId>, bool) {
        let mut ids = Vec::new();
        let mut bytes = 0;
        for (role, table, slots) in self.state.tables() {
            let first = match last {
                Some(last) if (role, table) < (&last.role, last.table) => continue,
                Some(last) if (role, table) == (&last.role, last.table) => last.position + 1,
                _ => 0,
            };
            for (position, slot) in slots.from(first) {
                if bytes >= STEP_BYTES {
                    return (ids, false);
                }
                bytes += READ_BYTES_MIN.max(slot.bytes as usize);
                let role = role.clone();
                ids.push(SlotId {
                    role,
                    table,
                    position,
                });
            }
        }
        (ids, true)
    }
}
