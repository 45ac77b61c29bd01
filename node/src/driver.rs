//! The one task that owns a node's engine.
//!
//! In every turn it takes in what is ready, in a fixed order, and then carries out what the engine asks for: what happened in the transport (urgent events first), tickets, commands, outboxes, and the deadline.
//! It gives way to other tasks after every turn that moved much, so that the transport can send what was queued while the application queues more.
//! Nothing here decides anything about messages: roles, orders and routes live in the engine.

mod calls;
mod commands;
mod downloads;
mod endings;
mod flows;
mod inboxes;
mod joining;
mod links;
mod mesh;
mod shutdown;
mod uploads;
mod witnessed;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Engine, Event, Input, LinkId, Output};
use rolecast_transport::{Events, Link, Transport, TransportEvent};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tracing::Instrument as _;

use crate::clock::Clock;
use crate::counters::Counters;
use crate::driver::calls::Calls;
use crate::driver::downloads::Downloads;
use crate::driver::endings::Endings;
use crate::driver::flows::Flows;
use crate::driver::inboxes::Inboxes;
use crate::driver::joining::Dials;
use crate::driver::shutdown::Phase;
use crate::driver::uploads::Uploads;
use crate::error::ClosedReason;
use crate::members::WatchQueue;
use crate::outcomes::HolderOutcome;
use crate::role::Role;
use crate::shared::{Shared, Work};
use crate::simulation::Sight;
use crate::state_dir::StateDir;

pub(crate) use endings::Ending;
pub(crate) use witnessed::Witnessed;

pub(crate) struct Driver {
    shared: Arc<Shared>,
    engine: Engine,
    clock: Clock,
    /// The time of the present turn.
    now: Time,
    /// `None` once it is closed.
    transport: Option<Transport>,
    events: Events,
    address_matters: bool,
    state: Option<StateDir>,
    /// Later lives that are being written to the state directory.
    remembering: JoinSet<()>,
    links: BTreeMap<LinkId, Link>,
    inboxes: Inboxes,
    downloads: Downloads,
    flows: Flows,
    uploads: Uploads,
    calls: Calls,
    endings: Endings,
    dials: Dials,
    watchers: Vec<Arc<WatchQueue>>,
    counters: Counters,
    phase: Phase,
    /// The node that the engine found to be gone last, and how: what it says of holders that are lost comes right behind that.
    departed: Option<(NodeId, HolderOutcome)>,
    /// Patterns for which the holders of some role have changed.
    patterns_changed: Vec<Arc<Role>>,
    witnessed: Witnessed,
}

/// What a node sends and hears through.
pub(crate) struct Network {
    pub(crate) transport: Transport,
    pub(crate) events: Events,
    /// Whether the address was asked for, so that another node may be waiting for it.
    pub(crate) address_matters: bool,
    /// Who sees what passes between the driver and the engine.
    pub(crate) witnessed: Witnessed,
}

/// What is ready in one turn, and what is left of the one before; the lists keep their room from turn to turn.
#[derive(Default)]
struct Ready {
    happened: Vec<TransportEvent>,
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
    ) -> Self {
        let now = clock.now();
        let everyone = engine
            .take_up(now, RoleName::everyone())
            .expect("a node that holds nothing can take up a role");
        let counters = Counters::new(shared.id);
        network
            .witnessed
            .saw(&engine, || Sight::Started { everyone });
        Driver {
            shared,
            engine,
            clock,
            now,
            transport: Some(network.transport),
            events: network.events,
            address_matters: network.address_matters,
            state,
            remembering: JoinSet::new(),
            links: BTreeMap::new(),
            inboxes: Inboxes::new(everyone),
            downloads: Downloads::default(),
            flows: Flows::default(),
            uploads: Uploads::default(),
            calls: Calls::default(),
            endings: Endings::default(),
            dials: Dials::default(),
            watchers: Vec::new(),
            counters,
            phase: Phase::Running,
            departed: None,
            patterns_changed: Vec::new(),
            witnessed: network.witnessed,
        }
    }

    /// Starts the task, where the transport's tasks run.
    pub(crate) fn spawn(self) {
        let span = tracing::error_span!("node", id = %self.shared.id);
        let tasks = self.transport.as_ref().map(Transport::tasks);
        let tasks = tasks.expect("a transport that was just opened is open");
        tasks.spawn(self.run().instrument(span));
    }

    async fn run(mut self) {
        let identity = self.engine.identity();
        tracing::info!(addr = %identity.addr, epoch = %identity.epoch, "the node is up");
        let mut ready = Ready::default();
        let mut sleep = Box::pin(tokio::time::sleep_until(self.clock.instant(self.now)));
        self.carry_out();
        let mut turns_at_once = 0;
        loop {
            let wanted = self.wakes_at();
            if sleep.is_elapsed() || wanted < sleep.deadline() {
                sleep.as_mut().reset(wanted);
            }
            let due = wanted.max(self.clock.instant(self.now));
            poll_fn(|cx| {
                let polled = self.poll_ready(cx, (sleep.as_mut(), wanted), &mut ready);
                if polled.is_pending() {
                    turns_at_once = 0;
                }
                polled
            })
            .await;
            self.now = self.clock.now();
            let late = self.clock.instant(self.now).saturating_duration_since(due);
            if late >= STOOD_STILL_MIN {
                tracing::warn!(
                    ?late,
                    "the node stood still: the machine did, or the program blocks the threads of its runtime, where `tokio::task::spawn_blocking` helps"
                );
            }
            let bulk = self.turn(&mut ready);
            // Of a crowd of commands something may be left, which comes before the end.
            if ready.work.is_empty()
                && let Some(reason) = self.finished()
            {
                self.stop(reason).await;
                return;
            }
            turns_at_once += 1;
            if bulk || turns_at_once == TURNS_AT_ONCE_MAX {
                turns_at_once = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// When the task has to run, whatever else happens.
    fn wakes_at(&self) -> Instant {
        let engine = self.engine.poll_timeout();
        let wanted = engine.into_iter().chain(self.next_step());
        let wanted = wanted.chain(self.endings.due()).min();
        self.clock.instant(wanted.unwrap_or(self.now + IDLE_WAIT))
    }

    fn poll_ready(
        &mut self,
        cx: &mut Context<'_>,
        (mut sleep, wanted): (Pin<&mut Sleep>, Instant),
        ready: &mut Ready,
    ) -> Poll<()> {
        let happened = match self
            .events
            .poll_recv_many(cx, &mut ready.happened, DATA_FRAMES_MAX)
        {
            Poll::Ready(more) => {
                ready.transport_ended = !more;
                true
            }
            Poll::Pending => false,
        };
        let left = !ready.work.is_empty();
        let work = left || self.shared.poll_work(cx, &mut ready.work).is_ready();
        // As long as there is work, a deadline that comes too early costs less than to set it anew; to wake for it costs more.
        let sleeps = !happened && !work;
        if sleeps && !sleep.is_elapsed() && sleep.deadline() < wanted {
            sleep.as_mut().reset(wanted);
        }
        ready.due = sleep.poll(cx).is_ready() || self.clock.was_set();
        if happened || work || ready.due {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Takes in what is ready, of a crowd of commands a part, and carries out what follows; says whether that was much.
    fn turn(&mut self, ready: &mut Ready) -> bool {
        let small = ready.happened.len().max(ready.work.commands.len());
        let bulk = !ready.work.outboxes.is_empty() || small >= BULK_MIN;
        for event in ready.happened.drain(..) {
            self.on_transport(event);
        }
        // What was taken from an inbox before its role was dropped counts as taken.
        for ticket in ready.work.tickets.drain(..) {
            self.witnessed
                .saw(&self.engine, || Sight::Consumed { ticket });
            self.engine.handle(self.now, Input::Consumed { ticket });
        }
        let commands = ready.work.commands.len().min(COMMANDS_MAX);
        for command in ready.work.commands.drain(..commands) {
            self.on_command(command);
        }
        // They come before what gathered in the outboxes.
        if ready.work.commands.is_empty() {
            for outbox in ready.work.outboxes.drain(..) {
                self.send_outbox(&outbox);
            }
            for upload in ready.work.uploads.drain(..) {
                self.send_upload(&upload);
            }
        }
        if ready.due {
            self.engine.handle(self.now, Input::Timeout);
        }
        if ready.transport_ended {
            self.phase = Phase::Over(ClosedReason::Transport);
        }
        self.carry_out();
        bulk
    }

    /// Carries out everything that the engine asks for.
    fn carry_out(&mut self) {
        loop {
            while let Some(output) = self.engine.poll_output() {
                self.on_output(output);
            }
            // What became writable fills up again, which may ask for more.
            if !self.send_writable() {
                break;
            }
        }
        self.refresh_patterns();
        self.tell_endings();
        self.witnessed.saw(&self.engine, || Sight::AtRest);
        self.note_slowest();
        self.note_acknowledged();
        if let Some(transport) = &self.transport {
            transport.flush();
        }
        self.counters
            .messages_relayed
            .absolute(self.engine.relayed());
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
            Output::Deliver { inbox, delivery } => self.deliver(inbox, delivery),
            Output::Dial { addr, peer } => self.dial(addr, peer),
            Output::Close { link, reason } => self.close_link(link, &reason),
            Output::Event(event) => self.on_event(event),
        }
    }

    fn on_event(&mut self, event: Event) {
        self.witnessed.saw(&self.engine, || Sight::Told(&event));
        match event {
            Event::Membership(event) => {
                self.departed = mesh::departed(&event);
                self.endings.note_change();
                self.on_membership(*event);
            }
            Event::Holders(role) => self.on_holders(&role),
            Event::Answered {
                call,
                node,
                answer,
                last,
            } => {
                self.on_answered(call, node, answer, last);
            }
            Event::Writable(flow) => self.flows.writable(flow),
            Event::LargeRefused { flow, node } => self.uploads.refused(flow, node),
            Event::LargeOver { flow } => self.uploads.over(flow),
            Event::Lost { flow, node, .. } if flow.is_large() => {
                self.uploads.lost(flow, node, self.why_lost(node));
            }
            Event::Evicted { flow, node, .. } if flow.is_large() => {
                self.uploads.evicted(flow, node);
            }
            Event::Settled { flow, upto } => self.flows.settled(flow, upto),
            Event::Lost {
                flow,
                node,
                after,
                upto,
            } => {
                let why = self.why_lost(node);
                self.flows.lost(flow, (node, why), after, upto);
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
            Event::Readmitted { flow, node, start } => self.flows.readmitted(flow, node, start),
            Event::Stable { flow, upto } => self.flows.stable(flow, upto),
            Event::Unstable { flow, first, upto } => self.flows.unstable(flow, first, upto),
            Event::Cancelled(to) => self.calls.cancelled(to),
            Event::Answerable(node) => self.on_answerable(node),
            // Whether the node can stop is looked at in each turn.
            Event::Drained => {}
            Event::SmallPayloads { peer, bytes_max } => {
                tracing::warn!(
                    %peer,
                    bytes_max,
                    "a peer accepts only shorter payloads than this node, and closes the link for each longer one: set `Limits::payload_bytes_max` to the same value on all nodes"
                );
            }
            Event::Violation { peer, what } => {
                self.counters.violations.increment(1);
                tracing::warn!(%peer, what, "a peer broke the protocol");
            }
        }
    }
}

/// If the runtime ends, what was not handed to the engine was not sent.
impl Drop for Ready {
    fn drop(&mut self) {
        for command in self.work.commands.drain(..) {
            command.fail(ClosedReason::Transport);
        }
    }
}

/// Whatever ends the task, also the end of the runtime, fails what waits for it.
impl Drop for Driver {
    fn drop(&mut self) {
        let reason = self.phase.reason().unwrap_or(ClosedReason::Transport);
        self.close_everything(reason);
    }
}

/// So many received data frames are taken in before other work has its turn.
/// Of a crowd of requests, the first are on their way then while the rest is worked on, so that both ends work at the same time.
const DATA_FRAMES_MAX: usize = 32;
/// As [`DATA_FRAMES_MAX`], of what the program asks for.
const COMMANDS_MAX: usize = 32;
/// A turn with so much that is small is followed by a pause for other tasks; a lone request is not held up by one.
const BULK_MIN: usize = 8;
/// After so many turns other tasks have theirs in any case.
const TURNS_AT_ONCE_MAX: usize = 16;
/// Whoever runs so much later than it wanted to is soon taken for dead.
const STOOD_STILL_MIN: Duration = Duration::from_secs(1);
/// How long the task sleeps when nothing has a deadline.
const IDLE_WAIT: Duration = Duration::from_secs(60);
