//! Where the copies of a multicast go: once over each link between relays, and never to a process that has no right to the role.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::Time;
use rolecast_protocol::{Input, messages_for};

use super::World;
use crate::check::{Broken, ProcessId, Violation};
use crate::world::network::EndId;

/// The batches that each end of a link has lately packed in full.
#[derive(Debug, Default)]
pub(super) struct Copies(BTreeMap<(u32, u8), VecDeque<(Time, Bytes)>>);

impl Copies {
    /// An end sends a batch in full, which it must not have done a moment ago.
    pub(super) fn on_packed(&mut self, now: Time, end: EndId, batch: Bytes) -> Result<(), Broken> {
        let lately = self.0.entry((end.link, end.side)).or_default();
        lately.retain(|(at, _)| now.since(*at) < LATELY);
        if lately.iter().any(|(_, before)| *before == batch) {
            return Err(Broken::Bound {
                what: "copies of a batch on one link",
                used: 2,
                limit: 1,
            });
        }
        lately.push_back((now, batch));
        while lately.len() > BATCHES_MAX
            || lately.iter().map(|(_, batch)| batch.len()).sum::<usize>() > BYTES_MAX
        {
            lately.pop_front();
        }
        Ok(())
    }
}

impl World<'_> {
    /// Checks that an input brings no message of a role to the process that is barred from it.
    pub(super) fn check_barred(
        &self,
        now: Time,
        process: ProcessId,
        input: &Input,
    ) -> Result<(), Violation> {
        let (
            Some((slot, role)),
            Input::Frame {
                stream_kind, bytes, ..
            },
        ) = (self.scenario.workload.barred, input)
        else {
            return Ok(());
        };
        let entry = &self.processes[process.0 as usize];
        let arrived = messages_for(entry.node, *stream_kind, bytes);
        let is_barred = entry.name.slot == slot
            && arrived.into_iter().any(|(origin, flow, _)| {
                let of_node = self.by_node.get(&origin.node).into_iter().flatten();
                let sender = of_node
                    .map(|id| &self.processes[id.0 as usize])
                    .rfind(|sender| sender.first_epoch <= origin.epoch);
                let sending = sender.and_then(|sender| sender.app.senders.get(&flow));
                let sent_to = sending.map(|sending| sending.role.base());
                sent_to.is_some() && sent_to.as_ref() == self.roles.get(usize::from(role))
            });
        if !is_barred {
            return Ok(());
        }
        let broken = Broken::Bound {
            what: "batches at a process that has no right to their role",
            used: 1,
            limit: 0,
        };
        Err(self.violation(now, process, broken))
    }
}

/// This limit and the next two are well within those of an engine's table.
const LATELY: Duration = Duration::from_secs(3);
const BATCHES_MAX: usize = 64;
const BYTES_MAX: usize = 1 << 20;
