//! The commands that a driver can give to the engine.

use std::net::SocketAddr;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::error::{
    CallError, ChunkError, MulticastError, OpenFlowError, ReplyError, TakeUpError,
};
use crate::api::mode::{Mode, SlowMembers};
use crate::api::{CallId, CallKind, FlowId, InboxId, Refusal, ReplyTo, Seq, Target};
use crate::engine::Engine;
use crate::group::{Inbox, OwnRole};
use crate::repair::spread;
use crate::sender::{FLOWS_OUT_MAX, FlowOut};
use crate::wire::batch::Batch;

/// A batch that the engine has accepted for sending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The sequence number of its first message.
    pub first: Seq,
    /// The sequence number of its last message.
    pub last: Seq,
    /// How many members its destination set has.
    pub members: usize,
}

impl Engine {
    /// Registers a role: messages sent to it from here on are delivered to the returned inbox.
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up(&mut self, now: Time, role: RoleName) -> Result<InboxId, TakeUpError> {
        self.take_up_with(now, role, 0)
    }

    /// Registers a role, and asks each sender to replay up to `replay` earlier messages of each flow.
    /// A sender replays only what it keeps (`Limits::replay_bytes`).
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up_with(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
    ) -> Result<InboxId, TakeUpError> {
        if self.lifecycle.draining {
            return Err(TakeUpError::Leaving);
        }
        if self.group.roles.contains_key(&role) {
            return Err(TakeUpError::Held);
        }
        let registration = self
            .group
            .membership
            .take_up_with(now, role.clone(), replay)?;
        self.group.last_inbox += 1;
        let inbox = InboxId(self.group.last_inbox);
        self.group.inboxes.insert(
            inbox,
            Inbox {
                role: role.clone(),
                call_bytes: 0,
            },
        );
        self.group.roles.insert(
            role.clone(),
            OwnRole {
                inbox,
                registration,
            },
        );
        self.hold(self.me.id, (self.me.epoch, registration), &role);
        self.follow_membership(now);
        Ok(inbox)
    }

    /// Drops the role of this inbox; nothing is delivered to it from here on.
    pub fn drop_role(&mut self, now: Time, inbox: InboxId) {
        let Some(Inbox { role, .. }) = self.group.inboxes.remove(&inbox) else {
            return;
        };
        self.group.roles.remove(&role);
        self.close_flows_into(now, inbox);
        self.group.membership.drop_role(now, &role);
        self.unhold(self.me.id, &role);
        self.follow_membership(now);
    }

    /// Opens a flow of multicasts to the holders of a role; the same role and mode give the same flow.
    ///
    /// # Errors
    /// [`OpenFlowError`]: no flow was opened.
    pub fn open_flow(
        &mut self,
        now: Time,
        role: RoleName,
        mode: impl Into<Mode>,
    ) -> Result<FlowId, OpenFlowError> {
        self.open_flow_for(now, role, mode, SlowMembers::Wait)
    }

    /// Like `open_flow`, with a policy for members that keep the window full; different policies give different flows.
    ///
    /// # Errors
    /// [`OpenFlowError`]: no flow was opened.
    pub fn open_flow_for(
        &mut self,
        now: Time,
        role: RoleName,
        mode: impl Into<Mode>,
        slow: SlowMembers,
    ) -> Result<FlowId, OpenFlowError> {
        if role.is_pattern() {
            return Err(OpenFlowError::Pattern);
        }
        let mode: Mode = mode.into();
        let mode = Mode {
            k_safe: mode.k_safe.max(1),
            ..mode
        };
        let key = (role, mode, slow);
        if let Some(&flow) = self.sender.by_role.get(&key) {
            return Ok(flow);
        }
        if self.sender.by_role.len() >= FLOWS_OUT_MAX {
            return Err(OpenFlowError::TooMany { max: FLOWS_OUT_MAX });
        }
        if !spread::of(mode).is_possible() {
            return Err(OpenFlowError::NoFanout);
        }
        if !mode.is_possible() {
            return Err(match spread::of(mode).agrees() {
                true => OpenFlowError::NotCausal,
                false => OpenFlowError::NotKept,
            });
        }
        if !slow.goes_with(mode) {
            return Err(OpenFlowError::NotKeepLast);
        }
        let number = u32::try_from(self.sender.by_role.len()).expect("flows are few") + 1;
        let id = FlowId(number);
        let mut flow = FlowOut::new(id, key.0.clone(), mode, (self.me.id, self.me.epoch));
        flow.treat_slow(slow);
        self.sender.flows.insert(id, flow);
        self.refresh_flow(id);
        self.sender.by_role.insert(key, id);
        self.follow_membership(now);
        Ok(id)
    }

    /// Sends a batch to all holders of the flow's role in this node's current view, possibly none.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn multicast(
        &mut self,
        now: Time,
        flow: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        let accepted = self.send_batch(now, flow, batch)?;
        self.follow_membership(now);
        Ok(accepted)
    }

    /// The member that blocks a flow, if any: it has the lowest acknowledgement, or too many bytes are in flight to it.
    #[must_use]
    pub fn slowest(&self, flow: FlowId) -> Option<NodeId> {
        self.slowest_member(flow)
    }

    /// The nodes that are evicted from a flow because they were too slow; lagging members are not included.
    #[must_use]
    pub fn left_out(&self, flow: FlowId) -> Vec<NodeId> {
        let flow = self.sender.flows.get(&flow).into_iter();
        flow.flat_map(FlowOut::left_out).collect()
    }

    /// Announces a large payload, at its position in the flow, to all holders of the flow's role in this node's current view, possibly none.
    /// Returns the id of the payload's own flow, to which its chunks are sent.
    ///
    /// `Event::LargeOver` reports the end of that flow.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn open_large(
        &mut self,
        now: Time,
        flow: FlowId,
        length: Option<u64>,
    ) -> Result<(FlowId, Accepted), MulticastError> {
        let opened = self.begin_large(now, flow, length)?;
        self.follow_membership(now);
        Ok(opened)
    }

    /// Tells the engine that the program is waiting to begin another large payload in a flow.
    ///
    /// If `LARGE_OPEN_MAX` payloads are in flight, this starts the flow's eviction timer, as a refusal with [`MulticastError::Full`] does.
    /// A flow that evicts slow members then does so unless one of the payloads finishes in time.
    pub fn await_large(&mut self, now: Time, flow: FlowId) {
        if self.sender.is_full_of_larges(flow) {
            self.sender.note_shut_to_larges(now, flow);
        }
    }

    /// Tells the engine that the program has stopped waiting to begin a large payload in a flow, so that no member is evicted for it.
    pub fn await_no_large(&mut self, flow: FlowId) {
        if let Some(flow) = self.sender.flows.get_mut(&flow) {
            flow.reopen_to_larges();
        }
    }

    /// Sends the next chunk of a large payload.
    ///
    /// # Errors
    /// [`ChunkError`]: the chunk was not sent.
    pub fn send_chunk(&mut self, now: Time, large: FlowId, chunk: Bytes) -> Result<(), ChunkError> {
        self.links.now = now;
        self.push_chunk(now, large, chunk)?;
        self.follow_membership(now);
        Ok(())
    }

    /// Ends a large payload, either as complete or as cut short after the chunks sent so far.
    /// A full window does not delay this.
    ///
    /// # Errors
    /// [`ChunkError`]: the payload was not ended by this call.
    pub fn end_large(
        &mut self,
        now: Time,
        large: FlowId,
        complete: bool,
    ) -> Result<(), ChunkError> {
        self.finish_large(now, large, complete)?;
        self.follow_membership(now);
        self.check_drained();
        Ok(())
    }

    /// Sends a request to all holders, as one multicast of the flow.
    /// Each holder's answer comes as `Event::Answered`, the last one with `last` set.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn gather(
        &mut self,
        now: Time,
        flow: FlowId,
        payload: Bytes,
        deadline: Time,
    ) -> Result<(CallId, Accepted), MulticastError> {
        let asked = self.ask_all(now, flow, payload, deadline)?;
        self.follow_membership(now);
        Ok(asked)
    }

    /// Sends a call to one holder; its outcome comes as `Event::Answered`.
    ///
    /// # Errors
    /// [`CallError`]: nothing was sent.
    pub fn call(
        &mut self,
        now: Time,
        target: Target,
        kind: CallKind,
        payload: Bytes,
        deadline: Time,
    ) -> Result<CallId, CallError> {
        self.links.now = now;
        let call = self.ask_one(None, target, kind, payload, deadline)?;
        self.follow_membership(now);
        Ok(call)
    }

    /// Like `call`, with a call number that the driver chooses.
    ///
    /// The number must differ from those of all pending calls, and be far above the engine's own numbers, which count from one.
    /// A call that ended without an answer may be repeated with the same number, by which holders recognise it.
    ///
    /// # Errors
    /// [`CallError`]: nothing was sent.
    pub fn call_numbered(
        &mut self,
        now: Time,
        call: CallId,
        target: Target,
        kind: CallKind,
        payload: Bytes,
        deadline: Time,
    ) -> Result<(), CallError> {
        self.links.now = now;
        self.ask_one(Some(call), target, kind, payload, deadline)?;
        self.follow_membership(now);
        Ok(())
    }

    /// Cancels a call: no answer will be reported.
    pub fn cancel(&mut self, now: Time, call: CallId) {
        self.cancel_call(call);
        self.follow_membership(now);
    }

    /// Answers a request, with a payload or with a refusal; this can be done once.
    ///
    /// # Errors
    /// [`ReplyError`]: nothing was sent, and unless it is [`ReplyError::Gone`], the request may still be answered.
    pub fn reply(
        &mut self,
        now: Time,
        to: ReplyTo,
        answer: Result<Bytes, Refusal>,
    ) -> Result<(), ReplyError> {
        self.links.now = now;
        self.answer_call(to, answer)?;
        self.follow_membership(now);
        Ok(())
    }

    /// Whether the caller still awaits an answer to this request, which was delivered to this node.
    #[must_use]
    pub fn is_awaited(&self, to: ReplyTo) -> bool {
        self.calls.pending.contains(&to)
    }

    /// The nodes whose answers to this call are still awaited.
    #[must_use]
    pub fn awaited(&self, call: CallId) -> Vec<NodeId> {
        self.calls.awaited(call)
    }

    /// Replaces the seed addresses at which the node looks for the mesh; at most `SEEDS_MAX` of them are used.
    pub fn set_seeds(&mut self, now: Time, seeds: Vec<SocketAddr>) {
        self.group.membership.set_seeds(now, seeds);
        self.follow_membership(now);
    }
}
