//! What electors send to each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ages::Ages;
use crate::catch_up::CatchUp;
use crate::compat::or_default;
use crate::seat::{Envelope, UsageReport};
use crate::state::State;

/// What an elector sends to another one. A legacy elector is sent the first two variants only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message of the consensus protocol.
    Consensus(Box<Envelope<State>>),
    /// A transfer of kept messages, with the seat of the sender.
    CatchUp(u8, CatchUp),
    /// A catch-up reply, with the seat of the sender and the age of each batch in milliseconds.
    CatchUpWithAges(u8, CatchUp, Vec<u64>),
    /// The timestamps that a newcomer needs.
    Ages(Ages),
}

/// The messages that travel together from one elector to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Packet {
    messages: Vec<PeerMessage>,
    /// An outdated elector neither sends nor reads this field.
    #[serde(deserialize_with = "or_default")]
    pub(super) is_current: bool,
    /// The usage that goes with each status, by the index of its message. Releases up to 0.1.4 neither send nor read this field.
    #[serde(deserialize_with = "or_default")]
    usages: BTreeMap<usize, UsageReport>,
}

impl Packet {
    /// A packet that every release reads.
    pub fn new(mut messages: Vec<PeerMessage>) -> Self {
        let mut usages = BTreeMap::new();
        for (index, message) in messages.iter_mut().enumerate() {
            if let PeerMessage::Consensus(envelope) = message
                && let Some(usage) = envelope.usage.take()
            {
                usages.insert(index, usage);
            }
        }
        Packet {
            messages,
            is_current: true,
            usages,
        }
    }

    /// The messages, for [`Elector::handle_message`](super::Elector::handle_message).
    pub fn into_messages(mut self) -> Vec<PeerMessage> {
        for (index, message) in self.messages.iter_mut().enumerate() {
            if let PeerMessage::Consensus(envelope) = message {
                envelope.is_outdated = !self.is_current;
                envelope.usage = self.usages.remove(&index);
            }
        }
        self.messages
    }
}
