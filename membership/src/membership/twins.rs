//! Incarnations with this node's key that are not its past: another process with the same key, or a former one whose clock was ahead.
//!
//! Each of them learns of the other from a peer that knows both.
//! *Invariant: a process that learns of a later, live incarnation of its own node stops, so that only one remains.*

use foca::State;
use rand::RngExt as _;

use crate::id::SwimId;
use crate::membership::{Membership, Phase};
use crate::wire::codec::Parsed;
use crate::wire::frame::Frame;
use crate::{Epoch, Event, Identity, Record};

/// Two processes with the same epoch each advance it by a random number up to this.
const EPOCHS_APART: u64 = 1_024;

impl Membership {
    /// Sends a peer the stored record of its incarnation if that has another address: two processes have its key and chose the same epoch.
    pub(crate) fn tell_of_twin(&mut self, identity: Identity) {
        let known = self.registry.member(identity.id);
        let is_twin = |known: &&Record| {
            known.identity.epoch == identity.epoch && known.identity.addr != identity.addr
        };
        if let Some(known) = known.map(|member| &member.record).filter(is_twin) {
            // The peer looks only at the identity and the version, and the roles may not fit into a frame.
            let frame = Frame::Records(vec![&known.head().encode()]).encode();
            self.send_frames(identity.id, vec![frame]);
        }
    }

    /// Whether the packet mentions a later incarnation of this node.
    ///
    /// If that incarnation is down, this process continues with the epoch after it: it was started with a clock or stored state that lagged.
    pub(crate) fn meets_later_self(&mut self, parsed: &Parsed<'_>) -> bool {
        let own = self.swim.identity();
        let later = |node: &SwimId| node.id() == own.id() && node.epoch() > own.epoch();
        let mentioned = parsed.updates.iter().find(|update| later(update.id()));
        if later(&parsed.header.src) {
            self.supersede(parsed.header.src.0);
            return true;
        }
        let Some(update) = mentioned else {
            return false;
        };
        match (update.state(), foca::Identity::renew(update.id())) {
            (State::Down, Some(next)) => {
                let node = SwimId(Identity {
                    addr: own.0.addr,
                    ..next.0
                });
                self.swim.change_identity(self.now, node);
            }
            _ => self.supersede(update.id().0),
        }
        true
    }

    /// A peer sent a record of this node, which this process or another one with its key has published.
    pub(crate) fn on_own_record(&mut self, identity: Identity, version: u64) {
        let own = self.registry.own();
        let foreign = identity.addr != own.identity.addr || version > own.version;
        if identity.epoch > own.identity.epoch {
            self.supersede(identity);
        } else if identity.epoch == own.identity.epoch && foreign {
            // The other process may find out at the same moment, so chance decides which gets the later epoch and survives.
            let ahead = self.rng.random_range(1..=EPOCHS_APART);
            let Some(epoch) = identity.epoch.0.checked_add(ahead) else {
                return;
            };
            let node = SwimId(Identity {
                epoch: Epoch(epoch),
                ..own.identity
            });
            self.swim.change_identity(self.now, node);
            self.settle();
        }
    }

    fn supersede(&mut self, by: Identity) {
        self.tell(Event::Superseded(by));
        self.phase = Phase::Over;
    }
}
