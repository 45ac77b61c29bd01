//! The driver: the one task that owns a node's engine and its transport.
//!
//! Each turn feeds the engine its inputs in a fixed order: transport events (urgent ones first), tickets, commands, outboxes, and the timeout.
//! The driver then carries out the engine's outputs.
//! It yields after every turn that moved much data, so that the program's tasks can queue more.
//! Nothing here decides anything about messages: roles, orders and routes live in the engine.
//!
//! Begin with `Driver::turn` and `Driver::on_output` in this file.
//!
//! | file | contents |
//! | --- | --- |
//! | `command.rs` | the commands of the handles, and their dispatch |
//! | `flows.rs` | multicasts, from the outboxes into the engine |
//! | `opening.rs` | opening and closing the flows of outboxes |
//! | `inboxes.rs` | deliveries, from the engine into the inboxes |
//! | `calls.rs` | pending calls and replies |
//! | `shared_calls.rs` | the calls that wait for a role's subscriptions |
//! | `forwarding.rs` | those that none of them takes, on their way to the next holder |
//! | `barriers.rs` | the wait until earlier multicasts have arrived |
//! | `large.rs` | chunks of large payloads, in both directions |
//! | `links.rs` | the boundary to the transport |
//! | `access.rs` | closing the links of secrets and credentials that have ended |
//! | `join.rs` | whether a join is in progress, for which sends wait |
//! | `entry.rs` | whether the node has reached its seeds, for which a publish waits |
//! | `mesh.rs` | membership events |
//! | `observers.rs` | metrics, and the simulator's witness |
//! | `stuck.rs` | reports of holders that do not read |
//! | `vitals.rs` | what this node's record tells operators |
//! | `work.rs` | how much work the program has, for its daemon |
//! | `shutdown.rs` | the phases of a shutdown |
//! | `finishing.rs` | the phase in which the program works off its inboxes |

mod access;
mod barriers;
mod calls;
pub(crate) mod command;
mod entry;
mod finishing;
mod flows;
mod forwarding;
mod inboxes;
mod join;
mod large;
mod links;
mod memory;
mod mesh;
mod observers;
mod opening;
mod shared_calls;
mod sharing;
mod shutdown;
mod stuck;
pub(crate) mod vitals;
pub(crate) mod work;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Engine, Event, Input, LinkId, Output};
use rolecast_transport::{Link, Transport, TransportEvent, move_timer};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tracing::Instrument as _;

use crate::error::ClosedReason;
use crate::messaging::multicast::Outbox;
use crate::messaging::role::Role;
use crate::node::driver::access::Access;
use crate::node::driver::barriers::Barriers;
use crate::node::driver::calls::Calls;
use crate::node::driver::entry::Entry;
use crate::node::driver::finishing::Sealed;
use crate::node::driver::flows::Flows;
use crate::node::driver::forwarding::Forwarding;
use crate::node::driver::inboxes::Inboxes;
use crate::node::driver::join::JoinPhase;
use crate::node::driver::large::{Downloads, Uploads};
use crate::node::driver::links::{Dials, RoundTripCheck};
use crate::node::driver::memory::MemoryReview;
use crate::node::driver::mesh::IncarnationWatches;
use crate::node::driver::observers::Counters;
use crate::node::driver::opening::Blocked;
use crate::node::driver::shutdown::{Phase, Unsent};
use crate::node::driver::stuck::StuckReports;
use crate::node::driver::work::WorkCount;
use crate::node::identity_lock::IdentityLock;
use crate::node::members::WatchQueue;
use crate::node::revocation_files::RevocationFiles;
use crate::node::shared::{Shared, Tasks, Work};
use crate::node::simulation::Sight;
use crate::node::state_dir::StateDir;
use crate::runtime::clock::Clock;

pub(crate) use mesh::IncarnationWatch;
pub(crate) use observers::Witnessed;

pub(crate) struct Driver {
    shared: Arc<Shared>,
    engine: Engine,
    clock: Clock,
    /// The time of the current turn.
    now: Time,
    transport: Transport,
    state: Option<StateDir>,
    /// `None` once the node is closed.
    identity_lock: Option<IdentityLock>,
    /// Tasks that write revocations and the epochs of later incarnations to disk.
    epoch_writes: JoinSet<()>,
    links: BTreeMap<LinkId, Link>,
    inboxes: Inboxes,
    forwarding: Forwarding,
    downloads: Downloads,
    flows: Flows,
    blocked: Blocked,
    /// Whether this turn has opened a flow for a sender that waited for it.
    awaits_first_message: bool,
    /// Since when such turns have put off the flush of the links.
    unflushed_since: Option<Time>,
    uploads: Uploads,
    calls: Calls,
    barriers: Barriers,
    incarnations: IncarnationWatches,
    dials: Dials,
    access: Access,
    stuck: StuckReports,
    memory: MemoryReview,
    /// Whether [`Shared::silent_peers`] has any.
    has_silent_peers: bool,
    losses: vitals::Losses,
    limit_unlogged_until: Time,
    watchers: Vec<Arc<WatchQueue>>,
    counters: Counters,
    work: WorkCount,
    phase: Phase,
    /// Set once a shutdown has outlasted its timeout.
    unsent: Option<Unsent>,
    sealed: Sealed,
    join: JoinPhase,
    entry: Entry,
    round_trips: RoundTripCheck,
    /// The node whose departure the engine reported last, and the cause. The engine's reports of lost holders follow that event directly.
    departed: Option<mesh::Departure>,
    /// Patterns and large roles whose holders have changed in this turn.
    stale_roles: Vec<Arc<Role>>,
    witnessed: Witnessed,
}

/// What connects a driver to the outside.
pub(crate) struct Network {
    pub(crate) transport: Transport,
    /// Observes the calls between the driver and the engine.
    pub(crate) witnessed: Witnessed,
}

/// The inputs of one turn, with those left from the previous turn. The lists keep their capacity between turns.
#[derive(Default)]
struct Ready {
    events: Vec<TransportEvent>,
    work: Work,
    due: bool,
    transport_ended: bool,
}

impl Driver {
    pub(crate) fn new(
        shared: Arc<Shared>,
        mut engine: Engine,
        clock: Clock,
        mut network: Network,
        state: Option<StateDir>,
        revocation_files: RevocationFiles,
        identity_lock: IdentityLock,
    ) -> Self {
        let now = clock.now();
        let everyone = engine
            .take_up(now, RoleName::everyone())
            .expect("a node that holds nothing can take up a role");
        let counters = Counters::new(shared.id);
        let calls = Calls::new(Arc::clone(&shared.cancelled_requests));
        network
            .witnessed
            .saw(&engine, || Sight::Started { everyone });
        let join = JoinPhase::at_start(now, shared.join_state.is_advancing());
        Driver {
            memory: MemoryReview::new(&shared.memory, now),
            shared,
            engine,
            clock,
            now,
            transport: network.transport,
            state,
            identity_lock: Some(identity_lock),
            epoch_writes: JoinSet::new(),
            links: BTreeMap::new(),
            inboxes: Inboxes::new(everyone),
            forwarding: Forwarding::default(),
            downloads: Downloads::default(),
            flows: Flows::default(),
            blocked: Blocked::default(),
            awaits_first_message: false,
            unflushed_since: None,
            uploads: Uploads::default(),
            calls,
            barriers: Barriers::default(),
            incarnations: IncarnationWatches::default(),
            dials: Dials::default(),
            access: Access::new(revocation_files),
            stuck: StuckReports::default(),
            has_silent_peers: false,
            losses: vitals::Losses::default(),
            limit_unlogged_until: Time::ZERO,
            watchers: Vec::new(),
            counters,
            work: WorkCount::default(),
            phase: Phase::Running,
            unsent: None,
            sealed: Sealed::default(),
            join,
            entry: Entry::default(),
            round_trips: RoundTripCheck::default(),
            departed: None,
            stale_roles: Vec::new(),
            witnessed: network.witnessed,
        }
    }

    pub(crate) fn spawn(self, tasks: &Tasks) {
        let span = tracing::error_span!("node", id = %self.shared.id);
        tasks.spawn(self.run().instrument(span));
    }

    async fn run(mut self) {
        let identity = self.engine.identity();
        tracing::info!(addr = %identity.addr, epoch = %identity.epoch, "the node is up");
        let mut ready = Ready::default();
        let mut sleep = Box::pin(tokio::time::sleep_until(self.clock.instant(self.now)));
        self.carry_out();
        let mut turns_without_yield = 0;
        loop {
            let wanted = self.wakes_at();
            if sleep.is_elapsed() || wanted < sleep.deadline() {
                sleep.as_mut().reset(wanted);
            }
            let due = wanted.max(self.clock.instant(self.now));
            poll_fn(|cx| {
                let polled = self.poll_ready(cx, sleep.as_mut(), wanted, &mut ready);
                if polled.is_pending() {
                    turns_without_yield = 0;
                }
                polled
            })
            .await;
            if self.calls.expects_more(ready.work.commands.len()) {
                // With several threads, tokio runs the driver right after the first task that wakes it.
                tokio::task::yield_now().await;
                self.shared.take_more_work(&mut ready.work);
            }
            gather(&ready.work.outboxes).await;
            self.now = self.clock.now();
            let late = self.clock.instant(self.now).saturating_duration_since(due);
            if late >= STALL_WARNING_MIN {
                tracing::warn!(
                    ?late,
                    "the node stalled: the machine was paused, or the program blocks the threads of its runtime and should use `tokio::task::spawn_blocking`"
                );
            }
            let was_busy = self.turn(&mut ready);
            // Commands left from a burst are handled before the node stops.
            if ready.work.is_empty()
                && let Some(reason) = self.finished()
            {
                self.flush();
                self.stop(reason).await;
                return;
            }
            if std::mem::take(&mut self.awaits_first_message) {
                self.yield_to_sender().await;
                continue;
            }
            turns_without_yield += 1;
            if was_busy || turns_without_yield == TURNS_WITHOUT_YIELD_MAX {
                turns_without_yield = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Lets a sender that waited for its flow run before the links are flushed, and leaves the flush to the next turn if it has sent.
    ///
    /// A sender that goes from one unused role to the next waits before each message, which would otherwise have a packet of its own.
    async fn yield_to_sender(&mut self) {
        let since = *self.unflushed_since.get_or_insert(self.now);
        tokio::task::yield_now().await;
        if !self.shared.has_work() || self.clock.now().since(since) >= UNFLUSHED_FOR_MAX {
            self.flush();
        }
    }

    /// The driver's next deadline.
    fn wakes_at(&self) -> Instant {
        let engine = self.engine.poll_timeout();
        let wanted = engine.into_iter().chain(self.next_step());
        let wanted = wanted
            .chain(self.incarnations.due())
            .chain(self.access.review_at)
            .chain(self.access.rewrite_at)
            .chain(self.blocked.review_at)
            .chain(self.join.stalls_at())
            .chain(self.entry.settles_at)
            .min();
        self.clock.instant(wanted.unwrap_or(self.now + IDLE_WAIT))
    }

    fn poll_ready(
        &mut self,
        cx: &mut Context<'_>,
        mut sleep: Pin<&mut Sleep>,
        wanted: Instant,
        ready: &mut Ready,
    ) -> Poll<()> {
        if self.unflushed_since.is_some() {
            // A poll for events would flush the links.
            self.shared.take_more_work(&mut ready.work);
            ready.due = false;
            return Poll::Ready(());
        }
        let has_events = match self
            .transport
            .poll_recv_many(cx, &mut ready.events, DATA_FRAMES_MAX)
        {
            Poll::Ready(more) => {
                ready.transport_ended = !more;
                true
            }
            Poll::Pending => false,
        };
        let left = !ready.work.is_empty();
        let work = left
            || self.shared.poll_work(cx, &mut ready.work).is_ready()
            || self.blocked.has_queued();
        // While there is work, a timer that fires too early costs less than resetting it. Before sleeping, a spurious wake-up would cost more.
        let sleeps = !has_events && !work;
        if sleeps && !sleep.is_elapsed() && sleep.deadline() < wanted {
            move_timer(sleep.as_mut(), wanted);
        }
        ready.due = sleep.poll(cx).is_ready() || self.clock.was_set();
        if has_events || work || ready.due {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Feeds the ready inputs to the engine, at most [`COMMANDS_MAX`] commands, and carries out the outputs. Returns whether the turn moved much data.
    fn turn(&mut self, ready: &mut Ready) -> bool {
        let small = ready.events.len().max(ready.work.commands.len());
        let has_multicasts = !ready.work.outboxes.is_empty() || self.blocked.has_queued();
        for event in ready.events.drain(..) {
            self.on_transport(event);
        }
        // A message is reported as skipped only until it is acknowledged.
        for (origin, flow, seq) in ready.work.skips.drain(..) {
            self.engine.skip(origin, flow, seq);
            // The engine reports only skips of chunks that it has sent, and this node can skip its own payload before the first chunk.
            if flow.is_large()
                && origin.node == self.shared.id
                && origin.epoch == self.shared.epoch()
            {
                self.uploads.skipped(flow, origin.node);
            }
        }
        // Tickets go before commands, so that messages taken before a role was dropped count as taken.
        for ticket in ready.work.tickets.drain(..) {
            self.witnessed
                .saw(&self.engine, || Sight::Consumed { ticket });
            self.engine.handle(self.now, Input::Consumed { ticket });
        }
        let commands = ready.work.commands.len().min(COMMANDS_MAX);
        for command in ready.work.commands.drain(..commands) {
            self.on_command(command);
        }
        self.release_taken_calls();
        // Commands go before the contents of the outboxes.
        if ready.work.commands.is_empty() {
            self.send_outboxes(ready.work.outboxes.drain(..));
            for upload in ready.work.uploads.drain(..) {
                self.send_upload(&upload);
            }
        }
        if ready.due {
            self.downloads.break_deadlock(&self.shared, self.now);
            self.engine.handle(self.now, Input::Timeout);
            self.report_stuck();
        }
        if self.now >= self.memory.due_at {
            self.review_memory();
        }
        self.check_round_trips();
        if ready.transport_ended {
            self.phase = Phase::Over(ClosedReason::Transport);
        }
        let arrivals_before = self.calls.arrivals;
        self.carry_out();
        // A peer's silence ends with its incarnation, so its departure has to be known first.
        if self.has_silent_peers {
            self.review_silent_peers();
        }
        // One frame may bring many calls or answers.
        let arrivals = self.calls.arrivals - arrivals_before;
        has_multicasts || small.max(arrivals as usize) >= BUSY_MIN
    }

    /// Carries out everything that the engine asks for.
    fn carry_out(&mut self) {
        loop {
            while let Some(output) = self.engine.poll_output() {
                self.on_output(output);
            }
            // Flows that became writable send again, which may produce more outputs.
            if !self.send_writable()
                && !self.review_successors()
                && !self.request_acks()
                && !self.rotate_flows()
                && !self.review_calls()
            {
                break;
            }
        }
        self.calls.ended_early.clear();
        self.check_access();
        self.refresh_stale_roles();
        let had_join_ended = self.join == JoinPhase::Over;
        self.review_join();
        self.review_entry(had_join_ended);
        if self.announce_entry() {
            return self.carry_out();
        }
        self.notify_ended_incarnations();
        self.witnessed.saw(&self.engine, || Sight::AtRest);
        self.note_slowest();
        self.note_acknowledged();
        self.invite_replies();
        if !self.awaits_first_message {
            self.flush();
        }
        self.counters
            .messages_relayed
            .absolute(self.engine.relayed());
    }

    fn flush(&mut self) {
        self.unflushed_since = None;
        self.transport.flush();
    }

    fn on_output(&mut self, output: Output) {
        self.witnessed.saw(&self.engine, || Sight::Polled(&output));
        match output {
            Output::Frame {
                link,
                stream_kind,
                head,
                body,
            } => self.send_frame(link, stream_kind, head, body),
            Output::Datagram { link, bytes } => self.send_datagram(link, bytes),
            Output::Deliver { inbox, delivery } => self.deliver(inbox, None, delivery),
            Output::DeliverMatch {
                inbox,
                role,
                delivery,
            } => self.deliver(inbox, Some(role), *delivery),
            Output::Dial { addr, peer } => self.transport.dial(addr, peer),
            Output::Knock { addr } => self.transport.knock(addr),
            Output::Close { link, reason } => self.close_link(link, &reason),
            Output::Event(event) => self.on_event(event),
        }
    }

    fn on_event(&mut self, event: Event) {
        self.witnessed.saw(&self.engine, || Sight::Told(&event));
        match event {
            Event::Membership(event) => {
                self.departed = mesh::departed(&event);
                self.incarnations.note_change();
                self.inboxes.shared_calls.is_review_due = true;
                self.on_membership(*event);
            }
            Event::Holders(role) => {
                self.inboxes.shared_calls.is_review_due = true;
                self.update_sharing(&role);
                self.on_holders(&role);
            }
            Event::Answered {
                call,
                node,
                answer,
                headers,
                last,
            } => {
                self.on_answered(call, node, answer, headers, last);
            }
            Event::Writable(flow) => self.flows.writable(flow),
            Event::FlowsClosed(_) => {
                self.blocked.has_room = true;
                self.begin_sharing();
            }
            Event::Announced(version) => self.inboxes.on_announced(version),
            Event::BarrierEnded { is_complete } => self.on_barrier_ended(is_complete),
            Event::LargeRefused { flow, node } => self.uploads.refused(flow, node),
            Event::LargeSetAside { flow } => self.uploads.set_aside(flow),
            Event::Silent(peer) => self.on_silence(peer),
            Event::LargeOver { flow } => self.uploads.over(flow),
            Event::Lost { flow, node, .. } if flow.is_large() => {
                self.uploads.lost(flow, node, self.why_lost(node));
            }
            Event::Evicted { flow, node, .. } if flow.is_large() => {
                self.uploads.evicted(flow, node);
            }
            Event::Skipped { flow, node, .. } if flow.is_large() => {
                self.uploads.skipped(flow, node);
            }
            Event::Overtaken { flow, .. } if flow.is_large() => self.uploads.overtaken(flow),
            Event::Overtaken { flow, upto } => self.flows.overtaken(flow, upto),
            Event::Settled { flow, upto } => {
                self.flows.settled(flow, upto);
                self.note_arrived(flow);
            }
            Event::Lost {
                flow,
                node,
                after,
                upto,
            } => {
                let why = self.why_lost(node);
                self.flows.lost(flow, node, why, after, upto);
            }
            Event::Evicted {
                flow,
                node,
                after,
                upto,
            } => self.flows.evicted(flow, node, after, upto),
            Event::Lags {
                flow,
                node,
                after,
                upto,
            } => self.flows.lags(flow, node, after, upto),
            Event::Superseded {
                flow,
                node,
                first,
                last,
            } => self.flows.superseded(flow, node, first, last),
            Event::Skipped {
                flow,
                node,
                first,
                last,
            } => self.flows.skipped(flow, node, first, last),
            Event::Readmitted { flow, node, start } => self.flows.readmitted(flow, node, start),
            Event::Stable { flow, upto } => self.flows.stable(flow, upto),
            Event::Unstable { flow, first, upto } => self.flows.unstable(flow, first, upto),
            Event::Cancelled(to) => {
                // Before the program hears of it.
                self.shared.take_replies_until(Time::ZERO);
                self.calls.cancelled(to);
            }
            Event::PassedOver {
                inbox,
                origin,
                is_evicted,
            } => self.on_passed_over(inbox, origin, is_evicted),
            Event::ReadersAwaited => self.review_readers(),
            Event::Stalled(inbox) => self.on_stalled(inbox),
            Event::Answerable(node) => self.on_answerable(node),
            // Every turn checks whether the node can stop.
            Event::Prolonged { .. } | Event::Drained => {}
            Event::SmallPayloads { peer, bytes_max } => warn_of_small_payloads(peer, bytes_max),
            Event::Forbidden { peer, right, role } => {
                self.shared
                    .restrictions
                    .log_refusal(peer, right, role.as_str());
            }
            Event::Violation { peer, what } => {
                self.counters.violations.increment(1);
                tracing::warn!(%peer, what, "a peer broke the protocol");
            }
        }
    }
}

/// Lets the senders that wait in line append their messages. Each has only one, and would otherwise get a packet of its own.
async fn gather(outboxes: &[Arc<Outbox>]) {
    let filling = || outboxes.iter().filter_map(|outbox| outbox.filling_bytes());
    let mut before = 0;
    for _ in 0..GATHERING_YIELDS_MAX {
        let bytes = filling().sum();
        if bytes <= std::mem::replace(&mut before, bytes) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

fn warn_of_small_payloads(peer: NodeId, bytes_max: u64) {
    tracing::warn!(
        %peer,
        bytes_max,
        "a peer accepts only shorter payloads than this node, and closes the link for each longer one: set `Limits::payload_bytes_max` to the same value on all nodes"
    );
}

/// If the runtime ends, commands that did not reach the engine fail as not sent.
impl Drop for Ready {
    fn drop(&mut self) {
        for command in self.work.commands.drain(..) {
            command.fail(ClosedReason::Transport);
        }
    }
}

/// However the task ends, also with its runtime, all pending operations fail.
impl Drop for Driver {
    fn drop(&mut self) {
        let reason = self.phase.reason().unwrap_or(ClosedReason::Transport);
        self.close_everything(reason);
    }
}

/// The most received data frames that one turn handles.
/// In a burst of requests, the first replies are then in flight while the rest is processed, so that both ends work at the same time.
const DATA_FRAMES_MAX: usize = 32;
/// The most commands of one turn. A flush costs as much as ten small requests.
const COMMANDS_MAX: usize = 128;
/// How often the driver yields to senders that take turns, before it sends what they have appended.
const GATHERING_YIELDS_MAX: usize = 64;
/// The driver yields after a turn with this many events, commands or calls; a single request is not delayed by a yield.
const BUSY_MIN: usize = 8;
/// The driver yields after this many consecutive turns in any case.
const TURNS_WITHOUT_YIELD_MAX: usize = 16;
/// How long frames may wait for the first messages of further flows. A guess: time for a few dozen of them.
const UNFLUSHED_FOR_MAX: Duration = Duration::from_micros(500);
/// A node that wakes this late is close to being declared down.
const STALL_WARNING_MIN: Duration = Duration::from_secs(1);
/// How long the task sleeps when nothing has a deadline.
const IDLE_WAIT: Duration = Duration::from_secs(60);
