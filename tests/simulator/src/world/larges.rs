//! What applications do with large payloads: send them chunk by chunk, with pauses, and take what comes of them.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::Time;
use rolecast_protocol::{
    Batch, ChunkError, FlowId, InboxId, LargeEnd, MulticastError, Origin, Seq, SlowMembers, Ticket,
};

use super::{Happening, World};
use crate::check::{Observation, ProcessId, Receiving, Sending, Violation};
use crate::report::probe::sometimes;
use crate::scenario::workload::Ask;
use crate::world::application::{Item, LargeSender, announcement, end, payload};

/// A large payload that arrives in an inbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct IncomingLarge {
    pub(super) inbox: InboxId,
    pub(super) origin: Origin,
    pub(super) flow: FlowId,
}

impl World<'_> {
    pub(super) fn begin_large(
        &mut self,
        now: Time,
        process: ProcessId,
        ask: &Ask,
        mark: u64,
    ) -> Result<(), Violation> {
        let &Ask::Large {
            role,
            mode,
            chunks,
            bytes,
            pause_us,
            announced,
            complete,
        } = ask
        else {
            return Ok(());
        };
        let slot = self.name(process).slot;
        let slow = match self.scenario.workload.slow_holders(slot, mode).0 {
            SlowMembers::KeepLast => SlowMembers::WaitUnlessStuck,
            slow => slow,
        };
        let flow = self.flow(now, process, role, mode, slow)?;
        let role = self.role(role);
        let chunks = (0..chunks).map(|number| payload(mark << 8 | u64::from(number), bytes));
        let chunks: std::collections::VecDeque<Bytes> = chunks.collect();
        let length = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let length = announced.then_some(length);
        let headers = self.headers_of(&payload(mark << 8, 0));
        let entry = &mut self.processes[process.0 as usize];
        let holders = entry.destinations_of(flow);
        let shown = entry.clock.at(now);
        match entry
            .engine
            .open_large(shown, flow, length, headers.clone())
        {
            Ok((large, accepted)) => {
                let sender = LargeSender {
                    holders: holders.clone(),
                    role: role.clone(),
                    mode: mode.dissemination.into(),
                    chunks,
                    pause: Duration::from_micros(pause_us),
                    complete,
                    sent: 0,
                };
                entry.app.larges.insert(large, sender);
                entry.app.announced.insert(large, role);
                let batch = announcement(large).with_headers(headers);
                let sending = self.sending(process, flow, &accepted, holders, batch);
                self.observe(now, process, Observation::Sent(sending))?;
                let announced = Observation::Announced {
                    flow: large,
                    length,
                };
                self.observe(now, process, announced)?;
                let flow = large;
                if let SlowMembers::Evict { after } = slow {
                    self.observe(now, process, Observation::Evicts { flow, after })?;
                }
                self.schedule.put(now, Happening::Feed { process, flow });
            }
            Err(MulticastError::Full) => sometimes!(self.reached, LargeFull),
            Err(MulticastError::TooFewHolders { wanted, .. }) if holders.len() < wanted => {
                sometimes!(self.reached, TooFewHolders);
            }
            Err(MulticastError::Leaving) if entry.leaving => {}
            Err(why) => return self.complain(now, process, format!("a large payload: {why}")),
        }
        self.carry_out(now, process)
    }

    /// Sends the next chunk of a large payload, or its end.
    pub(super) fn feed(
        &mut self,
        now: Time,
        process: ProcessId,
        flow: FlowId,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let shown = entry.clock.at(now);
        let Some(sender) = entry.app.larges.get_mut(&flow) else {
            return Ok(());
        };
        let chunk = sender.chunks.front().cloned();
        let sent = match &chunk {
            Some(chunk) => entry.engine.send_chunk(shown, flow, chunk.clone()),
            // What is broken off may have been announced as longer, but not as shorter.
            None => entry.engine.end_large(shown, flow, sender.complete),
        };
        match sent {
            Ok(()) => {}
            Err(ChunkError::Full) => {
                self.reached.note_refused(flow);
                self.observe(now, process, Observation::Refused { flow })?;
                return self.carry_out(now, process);
            }
            Err(ChunkError::Over) => {
                entry.app.larges.remove(&flow);
                return self.carry_out(now, process);
            }
            Err(why) => return self.complain(now, process, format!("a chunk: {why}")),
        }
        sender.chunks.pop_front();
        sender.sent += 1;
        let batch = match &chunk {
            Some(chunk) => Batch::single(chunk.clone(), None),
            None => end(sender.complete),
        };
        let seq = Seq(sender.sent);
        let sending = Sending {
            flow,
            role: sender.role.clone(),
            mode: sender.mode,
            first: seq,
            last: seq,
            members: sender.holders.len(),
            holders: sender.holders.clone(),
            batch,
        };
        let again = now + sender.pause;
        let ended = chunk.is_none().then_some(sender.complete);
        match ended {
            Some(_) => drop(entry.app.larges.remove(&flow)),
            None => self.schedule.put(again, Happening::Feed { process, flow }),
        }
        if let Some(complete) = ended {
            let ended = Observation::Ended { flow, complete };
            self.observe(now, process, ended)?;
        }
        self.observe(now, process, Observation::Sent(sending))?;
        self.carry_out(now, process)
    }

    /// A chunk came.
    pub(super) fn chunk(
        &mut self,
        now: Time,
        process: ProcessId,
        large: IncomingLarge,
        chunk: Bytes,
        ticket: Ticket,
    ) -> Result<(), Violation> {
        let IncomingLarge {
            inbox,
            origin,
            flow,
        } = large;
        self.note_delivery_path(process, origin);
        let seen = self.seen_in(process, inbox, origin, flow);
        let app = &mut self.processes[process.0 as usize].app;
        let count = app.chunks.entry((inbox, origin, flow)).or_default();
        *count += 1;
        let item = Item {
            ticket: Some(ticket),
            upto: Some((origin, flow, *count)),
            ..Item::word(seen)
        };
        let receiving = Receiving {
            inbox: seen,
            origin,
            flow,
            first: Seq(*count),
            batch: Batch::single(chunk, None),
        };
        self.observe(now, process, Observation::Delivered(receiving))?;
        let app = &mut self.processes[process.0 as usize].app;
        if let Some(at) = app.put_chunk(now, inbox, origin, flow, item) {
            self.schedule.put(at, Happening::Take { process, inbox });
        }
        Ok(())
    }

    /// The chunks of a large payload need not wait any more.
    pub(super) fn read(&mut self, now: Time, process: ProcessId, large: IncomingLarge) {
        let IncomingLarge {
            inbox,
            origin,
            flow,
        } = large;
        let app = &mut self.processes[process.0 as usize].app;
        if let Some(at) = app.read(now, inbox, origin, flow) {
            self.schedule.put(at, Happening::Take { process, inbox });
        }
    }

    /// A large payload ended for its reader.
    pub(super) fn large_end(
        &mut self,
        now: Time,
        process: ProcessId,
        large: IncomingLarge,
        end: LargeEnd,
    ) -> Result<(), Violation> {
        let IncomingLarge {
            inbox,
            origin,
            flow,
        } = large;
        self.reached.note_end(end);
        let seen = self.seen_in(process, inbox, origin, flow);
        if self.is_scoped(origin, flow) && seen == inbox {
            // The node left the site to which the payload was addressed, and its reader gets no more.
            return Ok(());
        }
        let inbox = seen;
        let observation = Observation::LargeEnded {
            inbox,
            origin,
            flow,
            end,
        };
        self.observe(now, process, observation)
    }
}
