//! Keeps the vitals in this node's record up to date, from which any node can tell what is wrong in the mesh.
//!
//! A simulated node has none, so that a seed does not depend on the version of Rolecast.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{LossHistory, NodeId, Profile, Time, Vitals};
use rolecast_protocol::LinkId;
use rolecast_transport::Trust;

use super::Driver;

/// An idle link sends a few packets in this time.
const LOSS_INTERVAL: Duration = Duration::from_secs(5);

/// The packet loss of this node's links.
#[derive(Default)]
pub(super) struct Losses {
    links: BTreeMap<LinkId, LossHistory>,
    review_at: Time,
    published: Option<NodeId>,
}

/// The vitals with which a node starts.
pub(crate) fn initial(trust: &Trust, profile: Profile) -> Vitals {
    let parts = [
        env!("CARGO_PKG_VERSION_MAJOR"),
        env!("CARGO_PKG_VERSION_MINOR"),
        env!("CARGO_PKG_VERSION_PATCH"),
    ];
    Vitals {
        version: parts.map(|part| part.parse().expect("each part of the version is small")),
        certificate_expires_unix_s: trust.expires_unix_s(),
        certificate_warning_unix_s: trust.expiry_warning_unix_s(),
        profile,
        ..Vitals::default()
    }
}

impl Driver {
    pub(super) fn change_vitals(&mut self, change: impl FnOnce(&mut Vitals)) {
        if let Some(mut vitals) = self.engine.record().vitals.as_deref().cloned() {
            change(&mut vitals);
            self.engine.set_vitals(self.now, vitals);
        }
    }

    /// Publishes a peer whose link loses many packets, if that is due.
    pub(super) fn review_losses(&mut self) {
        let losses = &mut self.losses;
        if self.now < losses.review_at {
            return;
        }
        losses.review_at = self.now + LOSS_INTERVAL;
        losses.links.retain(|id, _| self.links.contains_key(id));
        let mut lossy = Vec::new();
        for (id, link) in &self.links {
            let stats = self.transport.stats(link);
            let history = losses.links.entry(*id).or_default();
            if history.review(stats.packets_sent, stats.packets_lost) {
                lossy.push(link.peer());
            }
        }
        // Each change of the record is gossiped, so one peer stays for as long as it is lossy.
        let peer = losses.published.filter(|peer| lossy.contains(peer));
        let peer = peer.or(lossy.pop());
        if std::mem::replace(&mut losses.published, peer) != peer {
            self.change_vitals(|vitals| {
                if let Some(peer) = peer {
                    tracing::warn!(%peer, "more than a tenth of the packets to a peer are lost");
                }
                vitals.lossy = peer;
            });
        }
    }
}
