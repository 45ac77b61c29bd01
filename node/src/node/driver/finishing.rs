//! The step of a shutdown in which the program works off its inboxes, and may still send its results.
//!
//! An inbox that another task reads is *sealed*: it gets nothing more from other nodes, so its reader comes to an end.
//! If anything was withheld from it, its role is given up after that, and the senders' receipts report the loss.

use std::collections::BTreeMap;

use rolecast_protocol::InboxId;

use super::Driver;
use crate::messaging::inbox::arrival::Arrival;
use crate::node::simulation::Sight;

#[derive(Default)]
pub(super) struct Sealed(BTreeMap<InboxId, Seal>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Seal {
    Intact,
    HasWithheld,
    RoleGivenUp,
}

impl Sealed {
    /// Forgets an inbox that has ended. Returns whether the engine still has it.
    pub(super) fn remove(&mut self, inbox: InboxId) -> bool {
        self.0.remove(&inbox) != Some(Seal::RoleGivenUp)
    }
}

impl Driver {
    pub(super) fn seal_inboxes(&mut self) {
        let stopper = self.shared.stopping_task();
        for (id, reader) in &self.inboxes.readers {
            if reader.runs_beside(stopper) {
                self.inboxes.queues[id].seal();
                self.sealed.0.insert(*id, Seal::Intact);
            }
        }
    }

    /// Handles an arrival that its inbox has not accepted. Returns it, unless the inbox gets it after all.
    #[cold]
    pub(super) fn on_not_accepted(&mut self, inbox: InboxId, arrival: Arrival) -> Option<Arrival> {
        let Some(seal) = self.sealed.0.get_mut(&inbox) else {
            return Some(arrival);
        };
        // A notice costs the reader no work, and this node's own messages may be the next step of that work.
        if arrival
            .sender()
            .is_none_or(|sender| sender == self.shared.id)
        {
            return self.inboxes.queues[&inbox].push_past_seal(arrival).err();
        }
        if *seal == Seal::Intact {
            *seal = Seal::HasWithheld;
        }
        Some(arrival)
    }

    pub(super) fn have_readers_finished(&self) -> bool {
        let has_finished = |id: &InboxId| {
            self.inboxes.queues[id].is_empty() && !self.inboxes.readers[id].is_busy()
        };
        // What one reader has sent last may be for another.
        self.sealed.0.is_empty()
            || self.sealed.0.keys().all(has_finished) && !self.shared.has_work()
    }

    /// Otherwise two nodes that stop at once would wait for each other's acknowledgements.
    pub(super) fn give_up_withholding_roles(&mut self) {
        let mut has_given_up = false;
        for (&inbox, seal) in &mut self.sealed.0 {
            if *seal == Seal::HasWithheld {
                *seal = Seal::RoleGivenUp;
                if !self.inboxes.is_subscription(inbox) {
                    self.witnessed.saw(&self.engine, || Sight::Drops { inbox });
                }
                self.engine.unsubscribe(self.now, inbox, None);
                has_given_up = true;
            }
        }
        if has_given_up {
            self.carry_out();
        }
    }
}
