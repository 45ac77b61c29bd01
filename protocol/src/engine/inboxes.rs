//! Registering and dropping roles, patterns and subscriptions, also while other inboxes of this node share their flows.

use rolecast_membership::{Readiness, RoleName, Time};

use crate::api::error::TakeUpError;
use crate::api::headers::Filter;
use crate::api::{InboxId, LastTaken, Refusal, Subscribed, Ticket, TicketKind};
use crate::context::fan_out::SharedFlow;
use crate::engine::Engine;
use crate::group::Removed;
use crate::group::patterns::gets;
use crate::receiver::FlowIn;
use crate::wire::digest::Span;
use crate::wire::{FlowKey, WHOLE_PAYLOAD};

/// What becomes of the messages that a dropped inbox has not taken, if another inbox keeps their flow.
#[derive(Clone, Copy)]
enum Unread {
    CountsAsTaken,
    Reported(Option<LastTaken>),
}

impl Engine {
    /// The id under which [`Engine::show_whole_node`] delivers; no inbox has it.
    #[doc(hidden)]
    pub const WHOLE_NODE: InboxId = crate::context::fan_out::WHOLE_NODE;

    /// For simulators: once this node has had a pattern or a filter, each delivery of a flow goes to [`Engine::WHOLE_NODE`] before its parts go to the inboxes.
    ///
    /// A message that every filter leaves out is visible nowhere else. The ticket of such a copy must not be handed back.
    #[doc(hidden)]
    pub fn show_whole_node(&mut self) {
        self.cx.fan_out.is_shown = true;
    }

    /// Registers a role: messages sent to it from here on are delivered to the returned inbox.
    /// The inbox of a pattern gets the multicasts to every role that it matches.
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up(&mut self, now: Time, role: RoleName) -> Result<InboxId, TakeUpError> {
        self.take_up_matching(now, role, 0, Filter::new())
    }

    /// Like `take_up`, for an inbox that gets only the multicasts that a filter accepts. The others count as taken.
    ///
    /// Each sender is asked to replay up to `replay` earlier messages of each flow.
    /// A sender replays only what it keeps (`Limits::replay_bytes`), and only to a node that does not receive the role yet.
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up_matching(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
        filter: Filter,
    ) -> Result<InboxId, TakeUpError> {
        self.take_up_as(now, role, replay, filter, Readiness::Ready)
    }

    /// Like `take_up_matching`, with the readiness that the registration has from its start.
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up_as(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
        filter: Filter,
        readiness: Readiness,
    ) -> Result<InboxId, TakeUpError> {
        if self.cx.lifecycle.draining {
            return Err(TakeUpError::Leaving);
        }
        self.cx.links.now = now;
        let own = self
            .cx
            .group
            .register(now, &role, replay, filter, readiness)?;
        self.join_shared_flows(own.inbox, &role);
        self.add_holder(self.cx.me.id, self.cx.me.epoch, own.registration, &role);
        self.finish_step(now);
        Ok(own.inbox)
    }

    /// Adds a subscription to a role or pattern, which may have any number of them. The first one registers it.
    ///
    /// Each gets the multicasts that its filter accepts. The sender of a one-way message hears of its delivery when the ticket is handed back.
    /// With `buffer_bytes`, senders do not wait for it, and it skips what does not fit. An [observer](RoleName::observers) needs them.
    ///
    /// # Errors
    /// [`TakeUpError`]: nothing has changed. An inbox of [`Engine::take_up`] does not share its role.
    pub fn subscribe(
        &mut self,
        now: Time,
        role: RoleName,
        filter: Filter,
        buffer_bytes: Option<usize>,
    ) -> Result<Subscribed, TakeUpError> {
        if self.cx.lifecycle.draining {
            return Err(TakeUpError::Leaving);
        }
        self.cx.links.now = now;
        self.cx.group.fans_out |= buffer_bytes.is_some() && role.observed().is_none();
        let (inbox, own) = self.cx.group.subscribe(now, &role, filter)?;
        if let Some(bytes_max) = buffer_bytes {
            self.cx.buffers.insert(inbox, bytes_max);
        }
        self.join_shared_flows(inbox, &role);
        if inbox == own.inbox {
            self.add_holder(self.cx.me.id, self.cx.me.epoch, own.registration, &role);
            self.hurry_subscription();
        }
        self.finish_step(now);
        let calls = own.calls;
        Ok(Subscribed { inbox, calls })
    }

    /// Refuses a one-way message that no subscription has confirmed. After `NotHolder`, its sender tries another holder.
    pub fn refuse_message(&mut self, now: Time, ticket: Ticket, refusal: Refusal) {
        if let TicketKind::Call {
            inbox,
            bytes,
            from,
            is_unconfirmed: true,
        } = ticket.kind
        {
            self.cx.links.now = now;
            self.release_call_bytes(inbox, bytes);
            (self.calls).refuse(&mut self.cx, from.origin, from.call, refusal);
            self.finish_step(now);
        }
    }

    /// Lets senders send further requests to the subscriptions behind this inbox, because one of them is idle while calls wait for another.
    pub fn invite_calls(&mut self, now: Time, calls: InboxId) {
        self.cx.links.now = now;
        self.calls.release_watches(&mut self.cx, calls);
        self.finish_step(now);
    }

    /// For simulators: how many inboxes, buffers, untaken deliveries and calls the engine has.
    #[doc(hidden)]
    #[must_use]
    pub fn entries_for_programs(&self) -> usize {
        self.cx.group.inboxes.len() + self.cx.entries_for_inboxes() + self.calls.entries()
    }

    /// The role or pattern that an inbox has registered.
    #[must_use]
    pub fn role_of_inbox(&self, inbox: InboxId) -> Option<&RoleName> {
        Some(&self.cx.group.inboxes.get(&inbox)?.role)
    }

    /// Whether any node observes the multicasts to a role.
    #[must_use]
    pub fn is_observed(&self, role: &RoleName) -> bool {
        !self.cx.group.observers_of(role).is_empty()
    }

    #[inline]
    pub(super) fn release_call_bytes(&mut self, inbox: InboxId, bytes: usize) {
        if let Some(inbox) = self.cx.group.inboxes.get_mut(&inbox) {
            inbox.call_bytes = inbox.call_bytes.saturating_sub(bytes);
        }
    }

    /// Lets an inbox begin with the next message of each flow that this node receives already.
    fn join_shared_flows(&mut self, inbox: InboxId, role: &RoleName) {
        let is_shared = |flow: &&SharedFlow| self.cx.group.fans_out && gets(role, &flow.role);
        let mut flows = self.shared_flows(role);
        flows.extend(self.cx.fan_out.closed().filter(is_shared).cloned());
        flows.extend(self.interrupted_flows(role));
        for flow in flows {
            let SharedFlow {
                key,
                born,
                delivered,
                ..
            } = flow;
            let born = if key.flow.is_large() { key.epoch } else { born };
            self.cx.fan_out.begin_late(inbox, key, born, delivered + 1);
        }
        // It may be the first neighbour of an inbox that holds a flow up.
        self.cx.review_pressures();
    }

    /// Gives a [stalled](crate::Event::Stalled) inbox a buffer of at least this size, until it has caught up.
    pub fn widen_buffer(&mut self, inbox: InboxId, bytes_max: usize) {
        self.cx.buffers.widen(inbox, bytes_max);
    }

    /// Says that the programs behind a subscription confirm nothing, so that it cannot make this node count as acknowledging.
    ///
    /// Receipts report a multicast as skipped if it goes only to such subscriptions.
    pub fn exclude_from_acks(&mut self, inbox: InboxId) {
        self.cx.fan_out.unacknowledging.insert(inbox);
    }

    /// Publishes whether the program behind this inbox is ready for calls. Senders prefer holders that are.
    pub fn set_ready(&mut self, now: Time, inbox: InboxId, is_ready: bool) {
        self.cx.links.now = now;
        if let Some(role) = self
            .cx
            .group
            .inboxes
            .get(&inbox)
            .map(|inbox| inbox.role.clone())
        {
            self.change_membership(now, |membership| membership.set_ready(now, &role, is_ready));
        }
    }

    /// Drops the role of this inbox; nothing is delivered to it from here on.
    ///
    /// What it has not taken is lost, unless another inbox of this node keeps the flow: then it counts as taken.
    pub fn drop_role(&mut self, now: Time, inbox: InboxId) {
        self.cx.links.now = now;
        self.drop_inbox(now, inbox, Unread::CountsAsTaken);
    }

    /// Ends a subscription or any other inbox, and with the last one its role.
    ///
    /// What it has not taken is reported to the senders: as skipped if another inbox keeps the flow, and otherwise as lost.
    pub fn unsubscribe(&mut self, now: Time, inbox: InboxId, last_taken: Option<LastTaken>) {
        self.cx.links.now = now;
        self.drop_inbox(now, inbox, Unread::Reported(last_taken));
    }

    fn drop_inbox(&mut self, now: Time, inbox: InboxId, unread: Unread) {
        let Some(Removed {
            role,
            kind,
            ended_calls,
        }) = self.cx.group.remove_inbox(inbox)
        else {
            return;
        };
        self.watched.forget(inbox);
        if let Some(calls) = ended_calls {
            self.calls.release_watches(&mut self.cx, calls);
            self.cx.group.membership.drop_role(now, &role);
            self.receiver.close_flows_of(&mut self.cx, now, &role);
            self.remove_holder(self.cx.me.id, &role);
        }
        if self.cx.group.fans_out {
            let may_have_unshared = kind.may_have_unshared(&role);
            if let Unread::Reported(last_taken) = unread {
                let mut unread = self.cx.fan_out.unread(inbox);
                if may_have_unshared {
                    let flows = self.shared_flows(&role);
                    unread.extend(flows.iter().filter_map(|flow| self.unread_unshared(flow)));
                }
                self.skip_unread(unread, last_taken);
            }
            self.cx.forget_inbox(inbox);
            self.route_notices(now);
            if may_have_unshared {
                for flow in self.shared_flows(&role) {
                    self.release_unshared(now, flow.key, flow.delivered);
                }
            }
        } else {
            self.cx.forget_inbox(inbox);
        }
        self.finish_step(now);
    }

    fn skip_unread(&mut self, unread: Vec<(FlowKey, Span)>, last_taken: Option<LastTaken>) {
        for (key, mut span) in unread {
            if let Some(LastTaken { origin, flow, seq }) = last_taken
                && (origin, flow) == (key.origin(), key.flow)
                && (span.first..=span.last).contains(&seq.0)
            {
                span.first = seq.0 + 1;
            }
            if span.first <= span.last {
                self.skip_span(key, span);
            }
        }
    }

    /// What a flow's only inbox had got and not taken when this node began to fan out.
    pub(super) fn unread_unshared(&self, flow: &SharedFlow) -> Option<(FlowKey, Span)> {
        if flow.key.flow.is_large() {
            return Some((flow.key, WHOLE_PAYLOAD));
        }
        let shared = self.cx.fan_out.untaken(flow.key).map(|own| own.first).min();
        // The sender's side leaves out what this node has acknowledged to itself.
        let taken = self.receiver.flows.get(&flow.key);
        let span = Span {
            first: taken.map_or(0, |received| received.taken()) + 1,
            last: shared.map_or(flow.delivered, |first| first.saturating_sub(1)),
        };
        (span.first <= span.last).then_some((flow.key, span))
    }

    /// The flows that this node receives for other inboxes and that match a role or pattern.
    pub(super) fn shared_flows(&self, registered: &RoleName) -> Vec<SharedFlow> {
        if !self.cx.group.fans_out {
            return Vec::new();
        }
        let matches = |role: &RoleName| gets(registered, role);
        let received = self.receiver.flows.values();
        let received = received.filter(|flow| flow.role().is_some_and(matches));
        let received = received.filter_map(|flow| flow.shared());
        let own = self
            .sender
            .flows
            .values()
            .filter(|flow| matches(&flow.role));
        let own = own.filter_map(|flow| {
            Some(SharedFlow {
                delivered: flow.handed_to_own_inbox(self.cx.me.id)?,
                key: self.cx.own_key(flow.id),
                role: flow.role.clone(),
                born: flow.first_epoch,
            })
        });
        received.chain(own).collect()
    }

    /// The matching flows that lost their inboxes when this node was declared down, and may go on for the same registration.
    fn interrupted_flows(&self, registered: &RoleName) -> Vec<SharedFlow> {
        let group = &self.cx.group;
        if !group.fans_out {
            return Vec::new();
        }
        let flows = self.receiver.flows.values().filter(|flow| {
            let goes_on =
                |role| gets(registered, role) && group.receives_as(role, flow.registration());
            !flow.has_inbox() && flow.role().is_some_and(goes_on)
        });
        flows.filter_map(FlowIn::position).collect()
    }

    /// Counts as taken what a dropped inbox got before this node began to fan out, with tickets that name no inbox.
    pub(super) fn release_unshared(&mut self, now: Time, key: FlowKey, delivered: u64) {
        let cx = &mut self.cx;
        if key.origin == cx.me.id {
            let first = cx.fan_out.untaken(key).next().map(|untaken| untaken.first);
            let upto = first.map_or(delivered, |first| first.saturating_sub(1));
            return self.sender.on_own_taken(cx, key.flow, upto);
        }
        let mut count = 0;
        let mut bytes = 0;
        for untaken in cx.fan_out.untaken(key) {
            if let TicketKind::Flow { bytes: cost, .. } = untaken.ticket.kind {
                count += 1;
                bytes += cost;
            }
        }
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.keep_untaken(count, bytes);
        }
        self.receiver.on_taken(cx, now, key, 0, 0);
    }
}
