//! The engine: what one node does with messages.
//!
//! The work is divided by subject:
//!
//! - `link` brings links up, moves frames over them, closes idle ones, and routes over other nodes where there is no link.
//! - `group` tracks the live members, their roles and their places.
//! - `sender`, `receiver`, `repair` and `ordering` carry a multicast, and `large` carries a large payload.
//! - `calls` handles what is addressed to one holder or awaits replies.
//! - `view` answers queries, `usage` reports and bounds memory, and `stop` shuts the node down.

pub(crate) mod due;
pub(crate) mod stop;
pub(crate) mod usage;
pub(crate) mod view;

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use rolecast_membership::{Config as MembershipConfig, Identity, Membership, Time};

use crate::api::config::{Config, Limits};
use crate::api::{Delivery, Event, InboxId, Input, Output, ReplyTo, Ticket, TicketKind};
use crate::calls::{Calls, Keeper};
use crate::group::Group;
use crate::link::Links;
use crate::ordering::Ordering;
use crate::receiver::Receiver;
use crate::repair::Repair;
use crate::sender::Sender;

/// What one node does with messages.
///
/// After every call of a method that takes `now`, drain [`Engine::poll_output`] to `None`, carry out what it says, and ask [`Engine::poll_timeout`] when to call [`Engine::handle`] with [`Input::Timeout`] at the latest.
/// The same calls with the same arguments give the same outputs on every machine.
///
/// A method panics only on a bug: neither a peer's bytes nor the order of calls can cause a panic.
pub struct Engine {
    pub(crate) me: Identity,
    pub(crate) limits: Limits,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) links: Links,
    pub(crate) group: Group,
    pub(crate) sender: Sender,
    pub(crate) receiver: Receiver,
    pub(crate) repair: Repair,
    pub(crate) ordering: Ordering,
    pub(crate) calls: Calls,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) out: VecDeque<Output>,
}

/// The time of the next tick, and the progress of a shutdown.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// When the next tick runs the periodic work that has no deadline of its own.
    pub(crate) tick_at: Time,
    pub(crate) draining: bool,
    /// Whether calls are refused because this node is stopping.
    pub(crate) stopping: bool,
    pub(crate) drained: bool,
}

/// The largest capacity that the output queue keeps while it is empty.
const OUTPUTS_ROOM: usize = 256;
/// The interval of the periodic work that has no deadline of its own.
pub(crate) const TICK: Duration = Duration::from_millis(500);

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// Creates an engine with this configuration. All its random choices derive from `seed`.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: Time) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let membership = MembershipConfig {
            record: config.record.clone(),
            seeds: config.seeds,
            profile: config.profile,
        };
        #[cfg(feature = "canaries")]
        crate::canary::plant(config.canary);
        let limits = config.limits.workable();
        let mut engine = Engine {
            me: config.record.identity,
            links: Links::new(limits.link_bytes_max),
            limits,
            group: Group::new(Membership::new(membership, rng.random(), now)),
            rng,
            sender: Sender::default(),
            receiver: Receiver::default(),
            repair: Repair::default(),
            ordering: Ordering::default(),
            calls: Calls::default(),
            lifecycle: Lifecycle {
                tick_at: now + TICK,
                draining: false,
                stopping: false,
                drained: false,
            },
            out: VecDeque::new(),
        };
        engine.follow_membership(now);
        engine
    }

    /// Handles an input. This never fails, whatever the input is.
    pub fn handle(&mut self, now: Time, input: Input) {
        if self.lifecycle.tick_at < now && !self.needs_tick() {
            self.lifecycle.tick_at = self.lifecycle.tick_at.in_step(TICK, now);
        }
        self.links.now = now;
        match input {
            Input::LinkUp { link, peer, addr } => self.on_link_up(now, (link, addr), peer),
            Input::LinkDown { link } => self.on_link_down(now, link),
            Input::DialFailed { addr } => {
                for node in self.links.dial_failed(now, addr, &mut self.rng) {
                    self.end_idle(now, node);
                }
            }
            Input::Datagram { link, bytes } => self.on_datagram(now, link, bytes),
            Input::Frame {
                link,
                stream_kind,
                bytes,
            } => self.on_frame(now, link, stream_kind, &bytes),
            Input::Written {
                link,
                stream_kind,
                bytes,
            } => self.on_written(link, stream_kind, bytes),
            Input::Consumed { ticket } => self.on_consumed(now, ticket),
            Input::Timeout => self.on_timeout(now),
        }
        self.follow_membership(now);
        self.links.called = None;
        self.take_up_vouched(now);
        self.check_drained();
    }

    /// The next output for the driver to carry out; `None` if there is none.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.out.pop_front();
        if output.is_none() {
            // Rewind the ring buffer, so that the next outputs reuse memory that is still in the processor's caches.
            self.out.clear();
            if self.out.capacity() > OUTPUTS_ROOM {
                // Release the memory of a burst, such as when many members join at once.
                self.out = VecDeque::new();
            }
        }
        output
    }

    /// How many outputs wait to be polled.
    #[must_use]
    pub fn outputs_waiting(&self) -> usize {
        self.out.len()
    }

    /// When to call [`Engine::handle`] with [`Input::Timeout`] at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        Time::first_of([
            self.needs_tick().then_some(self.lifecycle.tick_at),
            self.group.membership.poll_timeout(),
            self.receiver.acks.at(),
            self.repair.digests.at(),
            self.ordering.tells.at(),
            self.sender.closings.at(),
            self.sender.evictions.at(),
            self.calls.next_deadline(),
            self.links.next_dial(),
        ])
    }

    /// Records that the application has taken a delivery.
    pub(crate) fn on_consumed(&mut self, now: Time, ticket: Ticket) {
        match ticket.kind {
            TicketKind::Own { flow, upto } => self.on_own_taken(flow, upto),
            TicketKind::Flow { key, upto, bytes } => self.on_taken(now, key, upto, bytes),
            TicketKind::Call { inbox, bytes, from } => {
                self.calls.pending.on_taken(&from);
                if let Some(inbox) = self.group.inboxes.get_mut(&inbox) {
                    inbox.call_bytes = inbox.call_bytes.saturating_sub(bytes);
                }
            }
        }
    }

    pub(crate) fn on_timeout(&mut self, now: Time) {
        if self
            .group
            .membership
            .poll_timeout()
            .is_some_and(|at| at <= now)
        {
            self.group
                .membership
                .handle(now, rolecast_membership::Input::Timeout);
            self.follow_membership(now);
        }
        self.expire_calls(now);
        self.send_due_acks(now);
        if self.repair.digests.at().is_some_and(|at| at <= now) {
            self.send_due_digests(now);
        }
        self.send_due_tells(now);
        self.close_due_bursts(now);
        self.evict_slow(now);
        if self.lifecycle.tick_at <= now && self.needs_tick() {
            self.lifecycle.tick_at = now + TICK;
            self.tick(now);
        }
        self.links.dial_due(now, &mut self.out);
    }

    /// Whether there may be periodic work for a tick to do.
    pub(crate) fn needs_tick(&self) -> bool {
        // This runs on every event, so the conditions that are most often true come first.
        !self.receiver.flows.is_empty()
            || !self.sender.flows.is_empty()
            || !self.links.are_all_linked()
            || self.links.are_any_waking()
            || self.links.surplus(self.limits.links_max) > 0
            || !self.receiver.words.quarantined.is_empty()
            || !self.record().unreachable.is_empty()
            || self.calls.pending.has_doubts()
    }

    /// Runs the periodic work that has no deadline of its own.
    pub(crate) fn tick(&mut self, now: Time) {
        self.look_after_routes(now);
        self.release_stuck_relays(now);
        self.look_after_unknown(now);
        self.look_after_safety(now);
        self.look_after_causality(now);
        self.give_up_missing(now);
        self.cut_short_orphans(now);
        self.forget_dead_flows(now);
        self.end_leaving(now);
        self.tell_those_that_lag();
        self.report_unreported();
        self.forget_finished(now);
        self.receiver.bound_flows();
        self.receiver.count_announced();
        self.forget_doubtful_peers(now);
        // Idle links are closed last, because the steps above may send over a link, and the peer would close it before reading those frames.
        self.follow_membership(now);
        self.close_idle_links(now);
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(crate) fn deliver(&mut self, inbox: InboxId, delivery: Delivery) {
        let (request, asked) = match &delivery {
            Delivery::Messages { origin, batch, .. } => {
                let origin = *origin;
                let to = |call| ReplyTo { origin, call };
                (None, batch.questions().map(to).collect())
            }
            Delivery::Call {
                from,
                wants_reply: true,
                ..
            } => (Some(*from), Vec::new()),
            Delivery::Call { .. }
            | Delivery::Large { .. }
            | Delivery::Chunk { .. }
            | Delivery::LargeEnd { .. }
            | Delivery::Unannounced { .. }
            | Delivery::Gap(_)
            | Delivery::Started(_)
            | Delivery::Lagged(_) => (None, Vec::new()),
        };
        self.out.push_back(Output::Deliver { inbox, delivery });
        if let Some(to) = request {
            self.on_question(to, Keeper::Inbox);
        }
        // The engine is not told when the application takes part of a batch, so these requests count as taken.
        for to in asked {
            self.on_question(to, Keeper::Application);
        }
    }
}
