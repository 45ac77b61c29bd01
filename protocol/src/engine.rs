//! The engine: what one node does with messages.
//!
//! `Engine` only wires its parts together. Each part owns its state, and uses only the parts below it:
//!
//! ```text
//! engine                         commands in, frames in, membership events: who is called, in which order
//! repair                         digests, pulls and forwarding among the members of a flow
//! ordering                       causal order and k-safety
//! sender    receiver    calls    outgoing flows, incoming flows, anycasts and requests
//! link, context                  sessions with peers, and the state that all parts above share
//! flow      group                what both ends keep of a flow; members and their roles
//! ```
//!
//! A part's signatures name the parts that it borrows.
//! No part calls upwards or sideways: it returns a value, or leaves a `Notice`, which `route_notices` passes on.
//!
//! `commands` has what a driver asks for, `frames` and `digests` what peers send, `mesh` the reactions to membership changes, `absent` the reports to members that sends have passed over, `announcing` the wait until members know a registration, `barrier` the wait until earlier messages have arrived, `may` the checks of restricted peers, `rounds` the copies that overtake a backlog, `stop` the shutdown, and `view` the queries.

pub(crate) mod absent;
mod announcing;
mod barrier;
mod commands;
mod digests;
mod frames;
mod inboxes;
mod may;
pub(crate) mod memory;
mod mesh;
mod readers;
mod rounds;
mod snapshot;
mod stop;
pub(crate) mod view;

use std::collections::VecDeque;
use std::fmt;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use rolecast_membership::{
    Config as MembershipConfig, Membership, Output as MembershipOutput, Right, Time,
};

use crate::api::config::Config;
use crate::api::{Event, Input, Output, Refusal, ReplyTo, Ticket, TicketKind};
use crate::calls::{Calls, RequestLocation};
use crate::context::{Context, Notice, TICK};
use crate::engine::absent::Absent;
use crate::engine::announcing::Announcing;
use crate::engine::barrier::Barriers;
use crate::engine::memory::WindowNotices;
use crate::engine::readers::Watched;
use crate::ordering::Ordering;
use crate::receiver::Receiver;
use crate::repair::{self, Repair};
use crate::sender::Sender;
use crate::wire::Control;

/// What one node does with messages.
///
/// After every call of a method that takes `now`, drain [`Engine::poll_output`] to `None`, carry out what it says, and ask [`Engine::poll_timeout`] when to call [`Engine::handle`] with [`Input::Timeout`] at the latest.
/// The engine is deterministic: the same calls with the same arguments give the same outputs on every machine.
///
/// A method panics only on a bug: neither a peer's bytes nor the order of calls can cause a panic.
pub struct Engine {
    pub(crate) cx: Context,
    sender: Sender,
    receiver: Receiver,
    calls: Calls,
    ordering: Ordering,
    repair: Repair,
    announcing: Announcing,
    barriers: Barriers,
    watched: Watched,
    window_notices: WindowNotices,
    absent: Absent,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("me", &self.cx.me)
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
        let membership = Membership::new(membership, rng.random(), now);
        let mut engine = Engine {
            cx: Context::new(
                now,
                config.record.identity,
                config.limits.workable(),
                rng,
                membership,
            ),
            sender: Sender::new(config.flows_before),
            receiver: Receiver::default(),
            calls: Calls::default(),
            ordering: Ordering::default(),
            repair: Repair::default(),
            announcing: Announcing::default(),
            barriers: Barriers::default(),
            watched: Watched::default(),
            window_notices: WindowNotices::default(),
            absent: Absent::new(now),
        };
        engine.cx.links.small_mesh_max = config.small_mesh_max;
        engine.finish_step(now);
        engine
    }

    /// Handles an input. This never fails, whatever the input is.
    pub fn handle(&mut self, now: Time, input: Input) {
        if self.cx.lifecycle.tick_at < now && !self.needs_tick() {
            self.cx.lifecycle.tick_at = self.cx.lifecycle.tick_at.in_step(TICK, now);
        }
        self.cx.links.now = now;
        match input {
            Input::LinkUp { link, peer, addr } => {
                self.note_node_at(addr, peer);
                self.cx.link_layer().on_link_up(now, link, addr, peer);
            }
            Input::LinkDown { link } => self.cx.link_layer().on_link_down(now, link),
            Input::DialFailed { addr } => {
                for node in self.cx.links.dial_failed(now, addr, &mut self.cx.rng) {
                    self.cx.link_layer().end_idle(now, node);
                }
            }
            Input::Datagram { link, bytes } => self.cx.link_layer().on_datagram(now, link, bytes),
            Input::Frame {
                link,
                stream_kind,
                bytes,
            } => self.on_frame(now, link, stream_kind, &bytes),
            Input::Written {
                link,
                stream_kind,
                bytes,
            } => self.cx.link_layer().on_written(link, stream_kind, bytes),
            Input::Consumed { ticket } => self.on_consumed(now, ticket),
            Input::Timeout => self.on_timeout(now),
        }
        self.finish_step(now);
        self.cx.links.non_member_source = None;
        if self.receiver.may_release_quarantined(&self.cx) {
            self.release_known(now);
        }
        self.check_drained();
    }

    /// The next output for the driver to carry out; `None` if there is none.
    ///
    /// Short calls and answers to one peer share frames, if they are made before the outputs are drained.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        rolecast_membership::invariant!(
            self.cx.notices.is_empty(),
            "every step passes its notices on"
        );
        if self.cx.is_gathering() && self.cx.out.is_empty() {
            self.cx.end_gathering();
        }
        let output = self.cx.out.pop_front();
        if output.is_none() {
            // Rewind the ring buffer, so that the next outputs reuse memory that is still in the processor's caches.
            self.cx.out.clear();
            if self.cx.out.capacity() > OUTPUT_CAPACITY_MAX {
                // Release the memory of a burst, such as when many members join at once.
                self.cx.out = VecDeque::new();
                self.cx.notices = VecDeque::new();
            }
        }
        output
    }

    /// How many outputs wait to be polled.
    #[must_use]
    pub fn outputs_waiting(&self) -> usize {
        self.cx.out.len()
    }

    /// When to call [`Engine::handle`] with [`Input::Timeout`] at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        Time::first_of([
            self.needs_tick().then_some(self.cx.lifecycle.tick_at),
            self.cx.group.membership.poll_timeout(),
            self.receiver.acks.at(),
            self.repair.digests.at(),
            self.ordering.due_reports.at(),
            self.sender.watermark_timers.at(),
            self.sender.eviction_timers.at(),
            self.calls.next_deadline(),
            self.cx.fan_out.review_at,
            self.cx.links.silence_timers.at,
            self.cx.links.backlogs.reviews.at(),
            self.cx.links.next_dial(),
        ])
    }

    /// Records that the application has taken a delivery.
    fn on_consumed(&mut self, now: Time, ticket: Ticket) {
        match ticket.kind {
            TicketKind::Own { flow, upto } => self.sender.on_own_taken(&mut self.cx, flow, upto),
            TicketKind::Flow { key, upto, bytes } => {
                self.receiver.on_taken(&mut self.cx, now, key, upto, bytes);
            }
            TicketKind::Part { key, number, inbox } => self.cx.on_part_taken(key, number, inbox),
            TicketKind::Buffered { inbox, bytes } => self.cx.on_buffered_taken(inbox, bytes),
            TicketKind::Call {
                inbox,
                bytes,
                from,
                is_unconfirmed,
            } => {
                if is_unconfirmed {
                    self.calls.confirm(&mut self.cx, from);
                } else {
                    self.calls.on_taken(&mut self.cx, from);
                }
                self.release_call_bytes(inbox, bytes);
            }
        }
    }

    fn on_timeout(&mut self, now: Time) {
        let membership = &mut self.cx.group.membership;
        if membership.poll_timeout().is_some_and(|at| at <= now) {
            membership.handle(now, rolecast_membership::Input::Timeout);
            self.finish_step(now);
        }
        self.calls.expire_calls(&mut self.cx, now);
        self.cx.link_layer().detect_silence(now);
        if self.cx.fan_out.review_at.is_some_and(|at| at <= now) {
            self.cx.review_pressures();
        }
        self.route_notices(now);
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            repair,
            ..
        } = self;
        receiver.send_due_acks(cx, now);
        if repair.digests.at().is_some_and(|at| at <= now) {
            repair.send_due_digests(cx, sender, receiver, now);
        }
        ordering.send_due_reports(cx, sender, receiver, now);
        sender.send_due_watermarks(cx, now);
        sender.evict_slow(cx, now);
        self.route_notices(now);
        self.review_informed();
        self.send_due_rounds();
        if self.cx.lifecycle.tick_at <= now && self.needs_tick() {
            self.cx.lifecycle.tick_at = now + TICK;
            self.tick(now);
        }
        self.cx.link_layer().dial_due(now);
    }

    /// Whether there may be periodic work for a tick to do.
    fn needs_tick(&self) -> bool {
        // This runs on every event, so the conditions that are most often true come first.
        !self.receiver.flows.is_empty()
            || !self.sender.flows.is_empty()
            || !self.cx.links.are_all_linked()
            || self.cx.links.are_any_reopening()
            || self.cx.links.has_indirect_links()
            || self.cx.links.packing.has_sent()
            || self.cx.links.surplus(self.cx.limits.links_max) > 0
            || !self.receiver.admission.quarantined.is_empty()
            || !self.record().unreachable.is_empty()
            || self.calls.pending.has_unconfirmed_callers()
            || self.calls.may_be_stalled()
            || self.calls.has_idempotent()
            || self.calls.transfers.needs_review
            || self.calls.unread.needs_review
            || self.barriers.is_active()
    }

    /// Runs the periodic work that has no deadline of its own.
    fn tick(&mut self, now: Time) {
        self.cx.link_layer().maintain_routes(now);
        self.cx.link_layer().trim_packing();
        self.route_notices(now);
        self.release_known(now);
        self.calls.renew_deadlines(&mut self.cx, now);
        self.calls.expire_unawaited(&mut self.cx, now);
        self.calls.review_unread(&mut self.cx, now);
        self.calls.leave_stalled_holders(&mut self.cx);
        self.calls.watch_idempotent(&mut self.cx);
        self.sender.probe_blockers(&mut self.cx);
        self.receiver.tick_quarantine(&mut self.cx, now);
        self.route_notices(now);
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            ..
        } = self;
        ordering.tick(cx, sender, receiver, now);
        repair::missing::tick(cx, sender, receiver, ordering, now);
        sender.end_leaving(cx, now);
        sender.tick_closing(now);
        sender.review_full_sessions(cx);
        sender.review_stuck(cx, now);
        repair::missing::notify_lagging(cx, receiver);
        receiver.tick(cx, now);
        self.route_notices(now);
        self.ask_readers(now);
        self.report_to_evicted(now);
        self.review_barriers(now);
        self.expire_unconfirmed_peers(now);
        // Idle links are closed last, because the steps above may send over a link, and the peer would close it before reading those frames.
        self.finish_step(now);
        let has_pending_acks = |node| self.receiver.acks.is_pending(node);
        self.cx.link_layer().close_idle_links(now, has_pending_acks);
        let is_needed = |node| has_pending_acks(node) || self.sender.owes_watermark(node);
        self.cx.link_layer().tend_indirect(now, is_needed);
    }

    /// Ends every step: passes on what the parts have left, and opens the routes and links that are needed.
    fn finish_step(&mut self, now: Time) {
        self.drain_parts(now);
        while self.calls.may_send_waiting() {
            self.calls.send_waiting(&mut self.cx);
            self.route_notices(now);
        }
        while self.cx.links.needs_indirect_peers() {
            self.cx.link_layer().reopen_indirect(now);
            self.drain_parts(now);
        }
        self.cx.link_layer().dial_due(now);
    }

    /// Passes the notices on, and drains the membership layer's outputs. Most steps leave none.
    #[inline]
    fn drain_parts(&mut self, now: Time) {
        self.route_notices(now);
        if self.cx.group.membership.has_output() {
            self.drain_membership(now);
        }
    }

    /// Sends the membership layer's datagrams and frames, and applies its events.
    #[inline(never)]
    fn drain_membership(&mut self, now: Time) {
        while let Some(output) = self.cx.group.membership.poll_output() {
            match output {
                MembershipOutput::Datagram { to, bytes } => {
                    self.cx.link_layer().on_swim_packet(now, to, bytes);
                }
                MembershipOutput::Frame { to, bytes } => {
                    self.cx.send_control_to(to, &Control::Membership(&bytes));
                }
                // The seed is linked already, although it may advertise another address.
                MembershipOutput::DialSeed { addr } if self.cx.links.is_linked_at(addr) => {}
                MembershipOutput::DialSeed { addr } => {
                    self.cx.out.push_back(Output::Dial { addr, peer: None });
                }
                MembershipOutput::Knock { addr } => self.cx.out.push_back(Output::Knock { addr }),
                MembershipOutput::Moved { before, daemon } => self.on_moved(now, before, daemon),
                MembershipOutput::Refused(peer, role) => {
                    let right = Right::Hold;
                    self.cx.event(Event::Forbidden { peer, right, role });
                }
                MembershipOutput::Event(event) => {
                    self.cx.event(Event::Membership(event.clone()));
                    self.on_membership_event(now, *event);
                    self.send_announcement();
                    self.route_notices(now);
                }
            }
        }
    }

    /// Passes the notices that parts have left to the parts that they concern.
    #[inline]
    fn route_notices(&mut self, now: Time) {
        if !self.cx.notices.is_empty() {
            self.route_each_notice(now);
        }
    }

    #[inline(never)]
    fn route_each_notice(&mut self, now: Time) {
        while let Some(notice) = self.cx.notices.pop_front() {
            let Engine {
                cx,
                sender,
                receiver,
                calls,
                ordering,
                repair,
                ..
            } = self;
            match notice {
                Notice::Queued(node) => receiver.piggyback_acks(cx, node),
                Notice::Acked(peer, cargo) => self.on_frames_acked(now, peer, cargo),
                Notice::Released { key, upto } => receiver.on_forward_acked(cx, now, key, upto),
                Notice::Dropped(frame) => repair.on_dropped(cx, receiver, frame),
                Notice::Resumed(node, epoch) => {
                    self.window_notices.send(cx, node);
                    receiver.repeat_acks(cx, node, epoch);
                    repair.digest_to(cx, sender, receiver, now, node);
                }
                Notice::Silent(node) => {
                    cx.event(Event::Silent(node));
                    sender.on_silence(cx);
                    calls.on_silence(cx, node);
                }
                Notice::IncarnationsEnded {
                    node,
                    before,
                    unacked,
                } => self.on_incarnation_ended(now, node, before, unacked),
                // The engine is not told when the application takes part of a batch, so these requests count as taken.
                Notice::Requested {
                    origin,
                    batch,
                    inboxes,
                    busy,
                } => {
                    for call in batch.requests() {
                        let to = ReplyTo { origin, call };
                        let copies = inboxes.saturating_sub(busy);
                        calls.on_request_delivered(cx, to, RequestLocation::Application, copies);
                        calls.pending.share(to, inboxes, batch.wants_each_answer());
                        for _ in 0..busy {
                            if calls.pending.contains(&to) {
                                // The caller may have gone.
                                let _ = calls.give_answer(cx, to, Err(Refusal::Busy));
                            }
                        }
                    }
                }
                Notice::LateWatermark {
                    key,
                    version,
                    stability,
                } => repair.on_stability(cx, receiver, key, version, stability),
                Notice::Skipped(key, span) => self.skip_span(key, span),
                Notice::Taken(ticket) => self.on_consumed(now, ticket),
                Notice::Readmitted(key) => {
                    ordering.on_readmitted(cx, sender, receiver, now, key);
                }
            }
        }
    }
}

/// The largest capacity that the output queue keeps while it is empty.
const OUTPUT_CAPACITY_MAX: usize = 256;
