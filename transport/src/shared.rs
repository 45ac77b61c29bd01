//! The state that the connections of one transport share.

use rolecast_membership::NodeId;

use crate::accept::Handshakes;
use crate::config::{Limits, TransportConfig};
use crate::dials::Dials;
use crate::event::TransportEvent;
use crate::log_lines::LogLines;
use crate::packet_sizes::PacketSizes;
use crate::peers::Peers;
use crate::trust::Trust;
use crate::version::Version;

/// What the connections of one transport share.
pub(crate) struct Shared {
    pub(crate) node_id: NodeId,
    pub(crate) trust: Trust,
    pub(crate) instance: u64,
    pub(crate) version: Version,
    pub(crate) limits: Limits,
    /// The outcomes of handshakes that the driver has not taken.
    pub(crate) events: Vec<TransportEvent>,
    /// The slot of each peer's link.
    pub(crate) peers: Peers<usize>,
    pub(crate) dials: Dials,
    pub(crate) handshakes: Handshakes,
    pub(crate) packet_sizes: PacketSizes,
    /// Limits the log lines about refused connections.
    pub(crate) refusals: LogLines,
    /// Limits the log lines about dials that will fail again.
    pub(crate) obstacles: LogLines,
    last_link: u64,
}

impl Shared {
    pub(crate) fn new(config: &TransportConfig, version: Version) -> Self {
        let node_id = config.trust.node_id();
        Shared {
            node_id,
            trust: config.trust.clone(),
            instance: config.instance,
            version,
            limits: config.limits.clone(),
            events: Vec::new(),
            peers: Peers::new(node_id),
            dials: Dials::default(),
            handshakes: Handshakes::default(),
            packet_sizes: PacketSizes::default(),
            refusals: LogLines::default(),
            obstacles: LogLines::default(),
            last_link: 0,
        }
    }

    /// A unique id for a link.
    pub(crate) fn next_link(&mut self) -> u64 {
        self.last_link += 1;
        self.last_link
    }
}
