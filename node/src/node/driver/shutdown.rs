//! How a node shuts down.
//!
//! 1. The program answers the requests that it has taken, while other requests go to other holders.
//! 2. The program works off the multicasts in its inboxes.
//! 3. The tasks that have served the program stop, which releases its locks. The contents of the outboxes are handed to the engine.
//! 4. The engine waits for their acknowledgements.
//! 5. The node announces that it leaves, and closes its links.
//!
//! When the shutdown's timeout expires, the driver skips to the last step.
//! A default timeout does not end the wait for messages that would be lost, unless they have stopped advancing.

use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::Refusal;
use tokio::time::timeout;

use super::Driver;
use super::barriers::Barriers;
use super::command::Command;
use super::finishing::Sealed;
use super::mesh::IncarnationWatches;
use super::opening::Blocked;
use crate::error::ClosedReason;
use crate::messaging::stall::Sample;
use crate::node::SHUTDOWN_PATIENCE;
use crate::node::members::send_closed;
use crate::node::simulation::Sight;

/// How long a shutdown waits for the epoch to be written to disk.
const EPOCH_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// How much of a shutdown's time the program leaves for the later steps, unless that is more than half.
const DRAINS_WITHIN: Duration = Duration::from_secs(1);

/// How long unsent messages may stand still before a shutdown gives them up, as a send would.
const UNSENT_PATIENCE: Duration = Duration::from_secs(30);
/// How often a shutdown that has outlasted its timeout looks at them.
const UNSENT_REVIEW_EVERY: Duration = Duration::from_millis(250);

/// Added to two round trips, because the announcement is not sent at once and peers may be busy.
const ANNOUNCE_MARGIN: Duration = Duration::from_millis(10);
/// The longest wait for distant peers.
const ANNOUNCE_MAX: Duration = Duration::from_millis(500);

/// The phases of a node's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The node accepts work.
    Running,
    /// The program answers the requests that it has taken, and may still send, until this time at the latest.
    Answering {
        reason: ClosedReason,
        until: Time,
        since: Time,
        /// By this time, peers know that this node takes no requests.
        known: Time,
        /// Whether the requests that the program had not taken are refused.
        refused: bool,
    },
    /// The program works off its inboxes, and may still send.
    Finishing {
        reason: ClosedReason,
        until: Time,
        since: Time,
    },
    /// The services stop, and the outboxes and the queued replies are handed to the engine, until this time at the latest.
    Emptying { reason: ClosedReason, until: Time },
    /// What was sent is being acknowledged, until this time at the latest.
    Draining { reason: ClosedReason, until: Time },
    /// Nothing is left to wait for.
    Over(ClosedReason),
}

impl Phase {
    /// Why the node is closed, or is being closed.
    pub(super) fn reason(self) -> Option<ClosedReason> {
        match self {
            Phase::Running => None,
            Phase::Answering { reason, .. }
            | Phase::Finishing { reason, .. }
            | Phase::Emptying { reason, .. }
            | Phase::Draining { reason, .. }
            | Phase::Over(reason) => Some(reason),
        }
    }

    /// The deadline of the shutdown.
    fn until(&mut self) -> Option<&mut Time> {
        match self {
            Phase::Answering { until, .. }
            | Phase::Finishing { until, .. }
            | Phase::Emptying { until, .. }
            | Phase::Draining { until, .. } => Some(until),
            Phase::Running | Phase::Over(_) => None,
        }
    }
}

/// How far the messages have come for which a shutdown waits, and since when.
pub(super) struct Unsent {
    flows: Sample,
    since: Time,
}

fn finishing_ends_at(since: Time, until: Time) -> Time {
    let left = until.since(since);
    since + left.saturating_sub(DRAINS_WITHIN.min(left / 2))
}

impl Driver {
    pub(super) fn begin_shutdown(&mut self, reason: ClosedReason, patience: Duration) {
        let until = self.now + patience;
        if self.phase != Phase::Running {
            // A later shutdown call may shorten the deadline; dropping the last handle does not.
            if reason != ClosedReason::Dropped
                && let Some(latest) = self.phase.until()
            {
                *latest = until.min(*latest);
            }
            return;
        }
        tracing::info!(%reason, "the node is shutting down");
        if reason == ClosedReason::Dropped && self.inboxes.has_subscriptions() {
            tracing::warn!(
                "the last `Node` was dropped, which ends its subscriptions; keep a clone for as long as they should run, and call `shutdown` to end them"
            );
        }
        let known = self.now + self.announcement_delay();
        self.phase = Phase::Answering {
            reason,
            until,
            since: self.now,
            known,
            // A node that cannot be called has no waiting requests, and any dial meanwhile would delay the shutdown.
            refused: !self.engine.may_be_called(),
        };
        self.engine.stop_taking_calls(self.now);
        // From here on the inboxes refuse requests. Requests that the program took earlier are reported before this command arrives.
        self.shared.begin_stopping();
        let _ = self.shared.submit(Command::RefuseWaiting);
    }

    pub(super) fn refuse_waiting(&mut self) {
        self.hand_back_messages();
        for to in self.engine.refuse_waiting_calls(self.now) {
            let answer = &Err(Refusal::NotHolder);
            self.witnessed
                .saw(&self.engine, || Sight::Replies { to, answer });
        }
        if let Phase::Answering { refused, .. } = &mut self.phase {
            *refused = true;
        }
    }

    /// The time until peers have the announcement and their earlier messages have arrived. A node that has held no role need not announce anything.
    fn announcement_delay(&self) -> Duration {
        if !self.engine.may_be_called() {
            return Duration::ZERO;
        }
        let others = self
            .engine
            .holders(&RoleName::everyone())
            .len()
            .saturating_sub(1);
        if others > self.links.len() {
            // The delay of a route over other nodes is unknown, and an idle-closed link has to be reopened first.
            return ANNOUNCE_MAX;
        }
        let longest = self
            .links
            .values()
            .map(|link| self.transport.stats(link).rtt)
            .max();
        longest.map_or(Duration::ZERO, |rtt| {
            ANNOUNCE_MAX.min(2 * rtt + ANNOUNCE_MARGIN)
        })
    }

    /// The deadline of the shutdown.
    fn deadline(&self) -> Option<Time> {
        let mut phase = self.phase;
        phase.until().copied()
    }

    /// When the shutdown may advance without any other event.
    pub(super) fn next_step(&self) -> Option<Time> {
        match self.phase {
            Phase::Answering {
                until,
                since,
                known,
                ..
            } => {
                let steps = [known, finishing_ends_at(since, until)].into_iter();
                Some(steps.filter(|at| *at > self.now).fold(until, Time::min))
            }
            Phase::Finishing { until, since, .. } => Some(finishing_ends_at(since, until)),
            _ => self.deadline(),
        }
    }

    /// Advances a shutdown; returns the reason when nothing is left to wait for.
    pub(super) fn finished(&mut self) -> Option<ClosedReason> {
        if matches!(self.phase, Phase::Running) {
            return None;
        }
        self.shared.note_shutdown_step();
        // The callers of the program's unanswered requests may have stopped waiting.
        let answered = !self.shared.has_requests_to_answer() || !self.engine.is_asked();
        self.report_progress(answered);
        if let Phase::Answering {
            reason,
            until,
            known,
            refused: true,
            ..
        } = self.phase
            && known <= self.now
            && answered
            && self.shared.is_shutdown_unblocked()
        {
            let since = self.now;
            self.phase = Phase::Finishing {
                reason,
                until,
                since,
            };
            self.seal_inboxes();
        }
        if let Phase::Finishing {
            reason,
            until,
            since,
        } = self.phase
            && (self.have_readers_finished() || finishing_ends_at(since, until) <= self.now)
        {
            self.begin_emptying(reason, until);
        }
        if matches!(self.phase, Phase::Emptying { .. } | Phase::Draining { .. }) {
            self.give_up_withholding_roles();
        }
        if let Phase::Emptying { reason, until } = self.phase
            && self.shared.have_services_ended()
            && self.flows.is_empty()
            && !self.blocked.has_messages()
            && self.uploads.are_taken()
            && self.calls.are_answered()
        {
            self.phase = Phase::Draining { reason, until };
            self.engine.drain(self.now);
            self.carry_out();
        }
        if let Phase::Draining { reason, .. } = self.phase
            && answered
            && self.engine.is_drained()
        {
            self.phase = Phase::Over(reason);
        }
        self.extend_for_transfers();
        if self.deadline().is_some_and(|until| until <= self.now) {
            self.on_deadline();
        }
        match self.phase {
            Phase::Over(reason) => Some(reason),
            _ => None,
        }
    }

    fn begin_emptying(&mut self, reason: ClosedReason, until: Time) {
        self.phase = Phase::Emptying { reason, until };
        self.shared.note_finished();
        for outbox in self.shared.refuse_multicasts(reason) {
            self.send_outbox(&outbox);
        }
        self.carry_out();
    }

    /// Ends the shutdown, unless its timeout is the default and it would lose messages that still advance.
    fn on_deadline(&mut self) {
        let reason = self.closing_reason();
        let Some(since) = self.review_unsent() else {
            tracing::info!("the node stops before its peers have acknowledged everything");
            self.phase = Phase::Over(reason);
            return;
        };
        if self.shared.has_fixed_shutdown_timeout() || self.now.since(since) >= UNSENT_PATIENCE {
            tracing::warn!("the node stops before its messages have reached all their holders");
            self.shared.note_unsent();
            self.phase = Phase::Over(reason);
            return;
        }
        let later = self.now + UNSENT_REVIEW_EVERY;
        match &mut self.phase {
            Phase::Emptying { until, .. } | Phase::Draining { until, .. } => *until = later,
            // A program that went on sending would keep the node from ever stopping.
            _ => self.begin_emptying(reason, later),
        }
    }

    /// When the messages last advanced that have not reached their holders' nodes; `None` if there are none.
    fn review_unsent(&mut self) -> Option<Time> {
        if self.flows.is_empty()
            && !self.blocked.has_messages()
            && !self.engine.has_messages_on_their_way()
        {
            return None;
        }
        let ids = Vec::from_iter(self.engine.unacknowledged_flows());
        let progress = |id| Some((id, self.engine.flow_progress(id)?));
        let flows = Sample::from_iter(ids.into_iter().filter_map(progress));
        let is_unchanged = |earlier: &Unsent| {
            earlier.flows == flows && !flows.values().any(|flow| flow.is_in_transit)
        };
        let earlier = self.unsent.take().filter(is_unchanged);
        let since = earlier.map_or(self.now, |earlier| earlier.since);
        self.unsent = Some(Unsent { flows, since });
        Some(since)
    }

    /// Starts a default timeout over if it is about to end a transfer that advances.
    fn extend_for_transfers(&mut self) {
        if let Phase::Emptying { until, .. } | Phase::Draining { until, .. } = &mut self.phase
            && *until <= self.now + DRAINS_WITHIN
            && self.shared.may_extend_shutdown()
            && self.engine.has_data_in_transit()
        {
            *until = self.now + SHUTDOWN_PATIENCE;
        }
    }

    /// Whether accepted messages wait at this node, or much data is on its way to a peer.
    pub(super) fn is_sending(&self) -> bool {
        !self.flows.is_empty() || !self.uploads.are_taken() || self.engine.has_data_in_transit()
    }

    /// Tells the services how far the program has come with its requests.
    fn report_progress(&self, answered: bool) {
        if let Phase::Answering {
            until,
            since,
            refused,
            ..
        } = self.phase
        {
            if refused && answered {
                self.shared.note_answered();
            }
            // A request that is never answered must not keep the services from stopping in order.
            if finishing_ends_at(since, until) <= self.now {
                self.shared.note_finished();
            }
        }
    }

    /// Announces that the node leaves, unless another process continues with its key, and closes.
    pub(super) async fn stop(&mut self, reason: ClosedReason) {
        let left = !matches!(reason, ClosedReason::Superseded { .. });
        if left {
            self.engine.leave(self.now);
            self.carry_out();
        }
        self.witnessed.saw(&self.engine, || Sight::Ended { left });
        // No further work would be handled, and closing may take seconds.
        self.refuse_everything(reason);
        self.close_transport().await;
        // The next start of the node reads the stored epoch.
        let written = async { while self.epoch_writes.join_next().await.is_some() {} };
        if timeout(EPOCH_WRITE_TIMEOUT, written).await.is_err() {
            tracing::warn!("the epoch is not yet written to the state directory");
        }
        tracing::info!(%reason, "the node is closed");
        self.close_everything(reason);
    }

    /// Fails pending operations, and ends every inbox and watcher.
    pub(super) fn close_everything(&mut self, reason: ClosedReason) {
        self.refuse_everything(reason);
        // A program may start the next incarnation as soon as it sees that this one is closed.
        self.identity_lock = None;
        self.shared.close();
        self.sealed = Sealed::default();
        self.inboxes.close(reason);
        self.forwarding.close();
        self.downloads.close_all();
        for queue in std::mem::take(&mut self.watchers) {
            send_closed(&queue, reason);
        }
    }

    /// Fails all pending and future operations.
    fn refuse_everything(&mut self, reason: ClosedReason) {
        self.shared.refuse_all(reason);
        self.calls.close(&self.engine, reason);
        self.incarnations = IncarnationWatches::default();
        self.barriers = Barriers::default();
        self.blocked = Blocked::default();
        self.uploads.close(reason);
    }

    /// Why the engine refuses new work.
    pub(super) fn closing_reason(&self) -> ClosedReason {
        self.phase.reason().unwrap_or(ClosedReason::Shutdown)
    }
}
