//! The commands that handles send to the driver, and their dispatch.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{
    Confirmations, Description, Epoch, NodeId, RecordError, Revocation, RoleName, Vitals,
};
use rolecast_protocol::{
    CallId, CallKind, CallOptions, Filter, InboxId, LastTaken, Payload, Refusal, Renewal, ReplyTo,
    Target, Ticket,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::forwarding::Leftover;
use super::work::WorkSample;
use super::{Driver, IncarnationWatch};
use crate::error::{ClosedReason, NotSent, RegisterError, ReplyError};
use crate::messaging::calls::{CallSlot, CallState};
use crate::messaging::inbox::Inbox;
use crate::messaging::inbox::relayed_call::{Availability, RelayedCall};
use crate::messaging::multicast::Outbox;
use crate::messaging::multicast::sequence::Sequence;
use crate::messaging::role::Role;
use crate::messaging::stall::{Sample, Transfer};
use crate::node::describe::DescriptionChange;
use crate::node::layer::Access;
use crate::node::members::{MemberInfo, RoleFilter, WatchQueue, send_closed};
use crate::node::shared::UnansweredGuard;
use crate::node::simulation::Sight;

pub(crate) enum Command {
    /// Take up a role.
    Register {
        role: RoleName,
        replay: u32,
        filter: Filter,
        access: Access,
        done: oneshot::Sender<Result<Inbox, RegisterError>>,
    },
    /// Drop the role of this inbox, end its subscription, or stop receiving broadcasts.
    Unregister {
        inbox: InboxId,
        last_taken: Option<LastTaken>,
        done: Option<oneshot::Sender<()>>,
    },
    /// Find out whether a peer has fallen silent.
    Probe(NodeId),
    /// Tell the linked peers of this node's subscriptions at once.
    FlushSubscriptions,
    /// Report when the members know the roles that this node holds.
    Announce { done: oneshot::Sender<()> },
    /// Report when this node and the members have each other's earlier multicasts, and whether that is certain.
    Barrier { done: oneshot::Sender<bool> },
    /// Publish whether the program behind this inbox is ready for calls.
    SetReady { inbox: InboxId, is_ready: bool },
    /// Say whether a subscription takes calls.
    SetAvailability {
        inbox: InboxId,
        availability: Availability,
    },
    /// Leave these calls to other subscriptions.
    PutBack(Vec<RelayedCall>),
    /// The messages of a backlog have reached another holder, except for these.
    Forwarded {
        role: RoleName,
        refused: Vec<Leftover>,
    },
    /// Look for backlogs that have expired.
    ReviewBacklogs,
    /// Refuse a one-way message that a relay has taken.
    RefuseMessage(Ticket, Refusal),
    /// Open the inbox for broadcasts; the answer is `None` if it is in use.
    Broadcasts {
        done: oneshot::Sender<Option<Inbox>>,
    },
    /// Keep the holders of a role up to date, and report them.
    Follow {
        role: Arc<Role>,
        done: Option<oneshot::Sender<Vec<NodeId>>>,
    },
    /// List the roles that match this pattern and have a holder.
    Matching {
        pattern: RoleName,
        done: oneshot::Sender<Vec<RoleName>>,
    },
    /// Change this node's description.
    Describe {
        change: DescriptionChange,
        done: oneshot::Sender<Result<(), RecordError>>,
    },
    /// Look up the holders of an outbox, and open its flow if there are any.
    Open {
        outbox: Arc<Outbox>,
        done: oneshot::Sender<Result<(), NotSent>>,
    },
    /// Track each holder's acknowledgements for this sequence.
    FollowAcknowledgements { sequence: Arc<Sequence> },
    /// The program awaits a receipt of this sequence.
    RequestAcks { sequence: Arc<Sequence> },
    /// A sender waits until this outbox may have one more large payload in flight.
    AwaitLarge { outbox: Arc<Outbox> },
    /// Report how far a transfer has come.
    Sample {
        transfer: Transfer,
        done: oneshot::Sender<Sample>,
    },
    /// Send to one holder.
    Call {
        /// Its number, which no other call of this node has.
        id: CallId,
        is_urgent: bool,
        is_idempotent: bool,
        renewal: Renewal,
        target: Target,
        kind: CallKind,
        payload: Payload,
        deadline: Instant,
        slot: CallSlot,
        cost: usize,
    },
    /// The caller has stopped waiting for this call.
    Cancel { call: CallId },
    /// The caller has stopped waiting for a request to all, which the engine may not have numbered yet.
    CancelAll { call: Arc<CallState> },
    /// Answer a request.
    Reply(Reply),
    /// Report when the caller stops waiting for the answer.
    AwaitCancel {
        to: ReplyTo,
        done: oneshot::Sender<()>,
    },
    /// Report when this incarnation of a node ends; the answer is `None` if it has ended.
    AwaitEnd {
        node: NodeId,
        epoch: Epoch,
        done: oneshot::Sender<Option<IncarnationWatch>>,
    },
    /// Look for the mesh at these addresses.
    Seeds { addrs: Vec<SocketAddr> },
    /// Use this node as the daemon.
    Daemon { node: NodeId },
    /// This attached node's connection to its daemon has ended.
    DaemonEnded,
    /// A process that is attached to this node has closed its connection.
    ProcessEnded { node: NodeId },
    /// A channel that wants direct links to the holders of a role was made or dropped.
    Direct { role: RoleName, is_added: bool },
    /// This node's certificate or its CAs may have been replaced.
    TrustChanged,
    /// Change what the node tells operators.
    ChangeVitals(Box<dyn FnOnce(&mut Vitals) + Send>),
    /// Revoke a credential, and report what has been confirmed so far; `None` if there is no room.
    Revoke {
        entry: Revocation,
        done: oneshot::Sender<Option<Confirmations>>,
    },
    /// A write of this version of the revocations has ended.
    RevocationsWritten {
        version: u64,
        result: std::io::Result<()>,
    },
    /// List the revoked credentials.
    Revocations {
        done: oneshot::Sender<Vec<Revocation>>,
    },
    /// Report the number of deliveries and of unanswered requests.
    Work { done: oneshot::Sender<WorkSample> },
    /// Say whether accepted messages have yet to reach the peers' nodes.
    IsSending { done: oneshot::Sender<bool> },
    /// List the members.
    Members {
        is_listed: RoleFilter,
        done: oneshot::Sender<Vec<MemberInfo>>,
    },
    /// Send mesh events to this queue.
    Watch { queue: Arc<WatchQueue> },
    /// Close the link to this node.
    #[cfg(feature = "simulation")]
    Sever { peer: NodeId },
    /// Refuse the requests that the program has not taken.
    RefuseWaiting,
    /// Something has changed that the driver looks at in every turn, such as the work that a shutdown waits for.
    Review,
    /// A task has stopped delaying the shutdown.
    ReleaseShutdown,
    /// A message was published to nobody, or sent to a pattern.
    Unheard { role: RoleName },
    /// A subscription has skipped a message for its length.
    CountSkip,
    /// Drain, leave and stop.
    Shutdown {
        reason: ClosedReason,
        patience: Duration,
    },
}

/// A reply that the engine has not taken yet.
pub(crate) struct Reply {
    pub(crate) to: ReplyTo,
    pub(crate) answer: Result<Payload, Refusal>,
    /// Notified when the reply is sent.
    pub(crate) done: Option<oneshot::Sender<Result<(), ReplyError>>>,
    /// Set if the program took the request. The node does not stop before the engine has the reply.
    pub(crate) _unanswered: Option<UnansweredGuard>,
}

impl Command {
    /// Fails the command because the node closed before the driver took it.
    pub(crate) fn fail(self, reason: ClosedReason) {
        match self {
            Command::Call { slot, .. } => slot.fail(NotSent::Closed(reason)),
            Command::Watch { queue } => send_closed(&queue, reason),
            // Dropping the other commands notifies their callers.
            _ => {}
        }
    }
}

impl Driver {
    pub(super) fn on_command(&mut self, command: Command) {
        match command {
            Command::Call {
                id,
                is_urgent,
                is_idempotent,
                renewal,
                target,
                kind,
                payload,
                deadline,
                slot,
                cost,
            } => {
                let options = CallOptions {
                    number: Some(id),
                    is_urgent,
                    is_idempotent,
                    renewal,
                    forwarded: None,
                };
                self.call(options, target, kind, payload, deadline, slot);
                self.calls.taken_cost += cost;
            }
            Command::Reply(reply) => self.reply(reply),
            Command::Cancel { call } => self.cancel_call(call),
            Command::CancelAll { call } => {
                if let Some(call) = call.id() {
                    self.cancel_call(call);
                }
            }
            Command::Probe(node) => self.engine.probe(self.now, node),
            Command::AwaitEnd { node, epoch, done } => self.await_end(node, epoch, done),
            Command::AwaitCancel { to, done } => self.await_cancel(to, done),
            Command::Register {
                role,
                replay,
                filter,
                access,
                done,
            } => self.register(role, replay, filter, access, done),
            Command::Unregister {
                inbox,
                last_taken,
                done,
            } => self.unregister(inbox, last_taken, done),
            Command::FlushSubscriptions => self.engine.flush_subscriptions(self.now),
            Command::Announce { done } => self.announce(done),
            Command::Barrier { done } => self.await_barrier(done),
            Command::SetReady { inbox, is_ready } => {
                self.engine.set_ready(self.now, inbox, is_ready);
            }
            Command::SetAvailability {
                inbox,
                availability,
            } => self.set_availability(inbox, availability),
            Command::PutBack(calls) => self.put_back(calls),
            Command::Forwarded { role, refused } => self.on_forwarded(&role, refused),
            Command::ReviewBacklogs => self.on_backlog_review(),
            Command::RefuseMessage(ticket, refusal) => {
                self.engine.refuse_message(self.now, ticket, refusal);
            }
            Command::Broadcasts { done } => self.take_broadcasts(done),
            Command::Follow { role, done } => {
                self.refresh_holders(&role);
                // The caller may have gone.
                drop(done.map(|done| done.send(self.engine.holders(&role.name))));
            }
            Command::Matching { pattern, done } => {
                drop(done.send(self.engine.matching(&pattern)));
            }
            Command::Describe { change, done } => drop(done.send(self.describe(change))),
            Command::Open { outbox, done } => self.on_open(outbox, done),
            Command::AwaitLarge { outbox } => {
                if let Some(flow) = outbox.flow() {
                    if outbox.has_large_waiters() {
                        self.engine.await_large(self.now, flow);
                    } else {
                        self.engine.await_no_large(flow);
                    }
                }
            }
            Command::Sample { transfer, done } => drop(done.send(self.sample(transfer))),
            Command::FollowAcknowledgements { sequence } => self.flows.follow(sequence),
            Command::RequestAcks { sequence } => self.flows.awaited.extend(sequence.flow.get()),
            Command::Seeds { addrs } => {
                self.forget_dials();
                let advertised = self.engine.identity().addr;
                self.shared.join_state.set_dialled_seeds(&addrs, advertised);
                self.engine.set_seeds(self.now, addrs);
                self.note_seeds();
            }
            Command::Daemon { node } => self.engine.set_daemon(self.now, node),
            Command::DaemonEnded => self.engine.on_daemon_ended(self.now),
            Command::ProcessEnded { node } => self.engine.declare_ended(self.now, node),
            Command::Direct { role, is_added } => self.engine.count_direct_channel(role, is_added),
            Command::TrustChanged => self.on_trust_changed(),
            Command::ChangeVitals(change) => self.change_vitals(change),
            Command::Revoke { entry, done } => {
                self.revocations();
                drop(done.send(self.engine.revoke(self.now, &entry)));
            }
            Command::RevocationsWritten { version, result } => {
                self.on_revocations_written(version, result);
            }
            Command::Revocations { done } => drop(done.send(self.revocations())),
            Command::Work { done } => {
                let _ = done.send(self.work.sample(&self.engine, &self.shared.other_work));
            }
            Command::IsSending { done } => {
                // The caller may have gone.
                let _ = done.send(self.is_sending());
            }
            Command::Members { is_listed, done } => {
                // The caller may have gone.
                let _ = done.send(self.members_with(&is_listed));
            }
            Command::Watch { queue } => self.watch(queue),
            #[cfg(feature = "simulation")]
            Command::Sever { peer } => self.sever(peer),
            Command::RefuseWaiting => self.refuse_waiting(),
            Command::Review => {}
            Command::ReleaseShutdown => self.shared.release_shutdown(),
            Command::Unheard { role } => self.engine.note_unheard(self.now, &role),
            Command::CountSkip => self.counters.skips.increment(1),
            Command::Shutdown { reason, patience } => {
                if !self
                    .shared
                    .layers
                    .consensus
                    .defers_shutdown(reason, patience)
                {
                    self.begin_shutdown(reason, patience);
                }
            }
        }
    }

    fn sample(&mut self, transfer: Transfer) -> Sample {
        let flows = match transfer {
            Transfer::Flow(flow) => vec![flow],
            Transfer::WithLarges(flow) => self.engine.larges_of(flow).chain([flow]).collect(),
            Transfer::UnreadBy(node) => Vec::from_iter(self.engine.last_unread_flow(node)),
            Transfer::Matching(pattern) => self.flows.full_matching(&pattern),
        };
        let progress = |flow| Some((flow, self.engine.flow_progress(flow)?));
        flows.into_iter().filter_map(progress).collect()
    }

    fn describe(&mut self, change: DescriptionChange) -> Result<(), RecordError> {
        let mut description = Description::of(self.engine.record());
        change.apply(&mut description);
        self.witnessed.saw(&self.engine, || Sight::Asks);
        let described = self.engine.describe(self.now, description);
        self.witnessed.saw(&self.engine, || Sight::Described);
        // The caller's next send must see the changed description.
        self.carry_out();
        described
    }
}
