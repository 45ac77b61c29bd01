//! Registering and dropping roles and patterns, also while other inboxes of this node share their flows.

use rolecast_membership::{RoleName, Time};

use crate::api::error::TakeUpError;
use crate::api::headers::Filter;
use crate::api::{InboxId, TicketKind};
use crate::context::fan_out::SharedFlow;
use crate::engine::Engine;
use crate::group::OwnRole;
use crate::group::patterns::gets;
use crate::wire::FlowKey;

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
        self.take_up_with(now, role, 0)
    }

    /// Registers a role, and asks each sender to replay up to `replay` earlier messages of each flow.
    /// A sender replays only what it keeps (`Limits::replay_bytes`), and only to a node that does not receive the role yet.
    ///
    /// # Errors
    /// [`TakeUpError`]: the role was not taken up and nothing has changed.
    pub fn take_up_with(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
    ) -> Result<InboxId, TakeUpError> {
        self.take_up_matching(now, role, replay, Filter::new())
    }

    /// Like `take_up_with`, for an inbox that gets only the multicasts that a filter accepts. The others count as taken.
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
        if self.cx.lifecycle.draining {
            return Err(TakeUpError::Leaving);
        }
        let OwnRole {
            inbox,
            registration,
        } = self.cx.group.register(now, &role, replay, filter)?;
        let is_shared = |flow: &&SharedFlow| self.cx.group.fans_out && gets(&role, &flow.role);
        let closed = Vec::from_iter(self.cx.fan_out.closed().filter(is_shared).cloned());
        for flow in self.shared_flows(&role).into_iter().chain(closed) {
            let SharedFlow {
                key,
                born,
                delivered,
                ..
            } = flow;
            let born = if key.flow.is_large() { key.epoch } else { born };
            self.cx.fan_out.begin_late(inbox, key, born, delivered + 1);
        }
        self.add_holder(self.cx.me.id, self.cx.me.epoch, registration, &role);
        self.finish_step(now);
        Ok(inbox)
    }

    /// Publishes whether the program behind this inbox is ready for calls. Senders prefer holders that are.
    pub fn set_ready(&mut self, now: Time, inbox: InboxId, is_ready: bool) {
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
        let Some(role) = self.cx.group.remove_inbox(inbox) else {
            return;
        };
        self.cx.links.now = now;
        self.calls.on_inbox_dropped(&mut self.cx, inbox);
        self.cx.group.membership.drop_role(now, &role);
        self.receiver.close_flows_of(&mut self.cx, now, &role);
        self.remove_holder(self.cx.me.id, &role);
        if self.cx.group.fans_out {
            self.cx.forget_inbox(inbox);
            self.route_notices(now);
            // The inbox of a pattern never has a ticket from before the node's first pattern.
            if !role.is_pattern() {
                for flow in self.shared_flows(&role) {
                    self.release_unshared(now, flow.key, flow.delivered);
                }
            }
        }
        self.finish_step(now);
    }

    /// The flows that this node receives for other inboxes and that match a role or pattern.
    fn shared_flows(&self, registered: &RoleName) -> Vec<SharedFlow> {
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

    /// Counts as taken what a dropped inbox got before this node first had a pattern, with tickets that name no inbox.
    fn release_unshared(&mut self, now: Time, key: FlowKey, delivered: u64) {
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
