//! What observes the driver: counters of the `metrics` facade, and the simulator's witness.
//!
//! The metric handles are created when the node starts, so a recorder has to be installed before that. Without one, counting costs nothing.
//!
//! The witness sees every call between the driver and the engine. Without the feature `simulation` it is compiled out.

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use rolecast_membership::{INTERNAL_PREFIX, NodeId, RoleName};
use rolecast_protocol::Engine;

use crate::node::simulation::Sight;
#[cfg(feature = "simulation")]
use crate::node::simulation::Witness;

pub(crate) struct Counters {
    /// Multicasts, counted once however many holders there are.
    pub(crate) messages_sent: Traffic,
    /// Bytes of these multicasts.
    pub(crate) bytes_sent: Counter,
    /// Messages put into inboxes.
    pub(crate) messages_delivered: Traffic,
    /// Bytes of these messages.
    pub(crate) bytes_delivered: Counter,
    /// Multicasts of other nodes that were forwarded, counted once for each recipient.
    pub(crate) messages_relayed: Counter,
    /// Anycasts, unicasts and requests made, a request to all counted once.
    pub(crate) calls: Traffic,
    /// Batches that had to wait for the slowest holder.
    pub(crate) full: Counter,
    /// Gaps put into inboxes.
    pub(crate) gaps: Counter,
    /// Reports that a slow inbox has skipped messages, and messages that a subscription has skipped for their length.
    pub(crate) skips: Counter,
    /// Links open.
    pub(crate) links: Gauge,
    /// Dials that failed.
    pub(crate) dials_failed: Counter,
    /// Connections refused by this node.
    pub(crate) refused: Counter,
    /// Peers that broke the protocol.
    pub(crate) violations: Counter,
    /// Live members, this node included.
    pub(crate) members: Gauge,
}

/// Counts messages, and separately those for internal roles, such as the calls of queues, keepers and electors.
pub(crate) struct Traffic {
    all: Counter,
    internal: Counter,
}

impl Traffic {
    pub(crate) fn add(&self, role: Option<&RoleName>, count: u64) {
        self.all.increment(count);
        if role.is_some_and(|role| role.as_str().starts_with(INTERNAL_PREFIX)) {
            self.internal.increment(count);
        }
    }
}

impl Counters {
    pub(crate) fn new(node: NodeId) -> Self {
        let node = node.to_string();
        let counter = |name: &'static str, help: &'static str| {
            describe_counter!(name, help);
            counter!(name, "node" => node.clone())
        };
        let gauge = |name: &'static str, help: &'static str| {
            describe_gauge!(name, help);
            gauge!(name, "node" => node.clone())
        };
        // An alert sees the first failure only if the counter was 0 before.
        let help = "Kept messages and jobs that the keepers have refused, or have not confirmed.";
        counter("rolecast_kept_sends_failed_total", help).increment(0);
        let help = "Kept jobs completed on this node whose results the keepers did not confirm.";
        counter("rolecast_kept_results_lost_total", help).increment(0);
        Counters {
            messages_sent: Traffic {
                all: counter(
                    "rolecast_messages_sent_total",
                    "Multicasts sent, each counted once.",
                ),
                internal: counter(
                    "rolecast_internal_messages_sent_total",
                    "The part of rolecast_messages_sent_total that is for internal roles.",
                ),
            },
            bytes_sent: counter("rolecast_bytes_sent_total", "Bytes of the multicasts sent."),
            messages_delivered: Traffic {
                all: counter(
                    "rolecast_messages_delivered_total",
                    "Messages put into inboxes.",
                ),
                internal: counter(
                    "rolecast_internal_messages_delivered_total",
                    "The part of rolecast_messages_delivered_total that is for internal roles.",
                ),
            },
            bytes_delivered: counter(
                "rolecast_bytes_delivered_total",
                "Bytes of the messages put into inboxes.",
            ),
            messages_relayed: counter(
                "rolecast_messages_relayed_total",
                "Multicasts that this node relayed for other nodes, counted once per recipient.",
            ),
            calls: Traffic {
                all: counter(
                    "rolecast_calls_total",
                    "Requests, and messages to one holder, that this node has sent.",
                ),
                internal: counter(
                    "rolecast_internal_calls_total",
                    "The part of rolecast_calls_total that is for internal roles.",
                ),
            },
            full: counter(
                "rolecast_window_full_total",
                "Times that a sender had to wait for its slowest receiver (backpressure).",
            ),
            gaps: counter(
                "rolecast_gaps_total",
                "Reports of lost messages to inboxes.",
            ),
            skips: counter(
                "rolecast_skips_total",
                "Times that an inbox has skipped messages, because it was too slow or one was too long.",
            ),
            links: gauge("rolecast_links", "Open links."),
            dials_failed: counter("rolecast_dials_failed_total", "Failed attempts to connect."),
            refused: counter(
                "rolecast_connections_refused_total",
                "Connections that this node refused.",
            ),
            violations: counter(
                "rolecast_violations_total",
                "Peers that broke the protocol.",
            ),
            members: gauge("rolecast_members", "Live members, this node included."),
        }
    }
}

/// The witness, if there is one.
#[derive(Default)]
pub(crate) struct Witnessed {
    #[cfg(feature = "simulation")]
    by: Option<Box<dyn Witness>>,
}

impl Witnessed {
    #[cfg(feature = "simulation")]
    pub(crate) fn by(witness: Option<Box<dyn Witness>>) -> Self {
        Witnessed { by: witness }
    }

    /// Whether there is a witness.
    #[cfg(feature = "simulation")]
    pub(crate) fn is_watched(&self) -> bool {
        self.by.is_some()
    }

    /// There is no witness outside a simulation.
    #[cfg(not(feature = "simulation"))]
    #[inline]
    pub(crate) fn is_watched(&self) -> bool {
        false
    }

    /// Shows a sight to the witness.
    #[cfg(feature = "simulation")]
    pub(crate) fn saw<'a>(&mut self, engine: &Engine, sight: impl FnOnce() -> Sight<'a>) {
        if let Some(witness) = &mut self.by {
            witness.saw(engine, sight());
        }
    }

    /// There is no witness outside a simulation.
    #[cfg(not(feature = "simulation"))]
    #[inline]
    pub(crate) fn saw<'a>(&mut self, _: &Engine, _: impl FnOnce() -> Sight<'a>) {}
}
