//! A node's identity: its key, its incarnation and its address.

use std::cmp::Ordering;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The identity of a node: the SHA-256 hash of its certificate's public key.
///
/// `Display` shows the first ten hexadecimal digits, which is what people read and type;
/// [`NodeId::to_hex`] shows all 64.
///
/// ```
/// # use rolecast_membership::NodeId;
/// let id: NodeId = "00ff".repeat(16).parse()?;
/// assert_eq!(id.to_string(), "00ff00ff00");
/// assert_eq!(id.to_hex().parse(), Ok(id));
/// # Ok::<(), rolecast_membership::ParseNodeIdError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeId([u8; 32]);

impl NodeId {
    /// Wraps a hash.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        NodeId(bytes)
    }

    /// The hash.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The first bytes as a number; ids with different heads are ordered as their heads are.
    #[inline]
    pub(crate) fn head(&self) -> u64 {
        let head = self.0.first_chunk().expect("an id has 32 bytes");
        u64::from_be_bytes(*head)
    }

    /// All 64 hexadecimal digits.
    #[must_use]
    pub fn to_hex(&self) -> String {
        let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
        let pairs = self.0.map(|byte| [digit(byte >> 4), digit(byte & 0xf)]);
        String::from_utf8(pairs.as_flattened().to_vec()).expect("digits are ASCII")
    }
}

/// The order of the bytes, from the first to the last.
///
/// The head alone distinguishes almost all pairs, and is compared without a call: every frame causes lookups by node id.
impl Ord for NodeId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.head().cmp(&other.head()) {
            // Most lookups succeed, and arrays are tested for equality without a call.
            Ordering::Equal if self == other => Ordering::Equal,
            Ordering::Equal => self.0[HEAD_BYTES..].cmp(&other.0[HEAD_BYTES..]),
            different => different,
        }
    }
}

impl PartialOrd for NodeId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..5]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Why a text is not a node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node id is 64 hexadecimal digits")]
pub struct ParseNodeIdError;

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() != 64 || !text.is_ascii() {
            return Err(ParseNodeIdError);
        }
        let mut bytes = [0u8; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[index * 2..index * 2 + 2], 16)
                .map_err(|_| ParseNodeIdError)?;
        }
        Ok(NodeId(bytes))
    }
}

/// The number of a node's incarnation: it rises with every restart and every rejoin, and never falls.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One incarnation of one node, and the address at which it is dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// Which node.
    pub id: NodeId,
    /// Which of its incarnations.
    pub epoch: Epoch,
    /// The address at which the node is dialled.
    pub addr: SocketAddr,
}

/// How many bytes make up the head of an id.
const HEAD_BYTES: usize = size_of::<u64>();

/// An [`Identity`] for `foca`.
///
/// Two are equal if node and epoch are equal.
/// The address does not identify an incarnation, and two views of it must never make SWIM flap between them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SwimId(pub(crate) Identity);

impl SwimId {
    pub(crate) fn id(&self) -> NodeId {
        self.0.id
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.0.epoch
    }
}

impl PartialEq for SwimId {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id && self.0.epoch == other.0.epoch
    }
}

impl Eq for SwimId {}

impl foca::Identity for SwimId {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        let epoch = Epoch(self.0.epoch.0.checked_add(1)?);
        Some(SwimId(Identity { epoch, ..self.0 }))
    }

    fn addr(&self) -> NodeId {
        self.0.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.0.epoch > adversary.0.epoch
    }
}

/// One incarnation of a node, without an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NodeEpoch {
    pub(crate) id: NodeId,
    pub(crate) epoch: Epoch,
}

impl NodeEpoch {
    pub(crate) fn of(identity: Identity) -> Self {
        let Identity { id, epoch, .. } = identity;
        NodeEpoch { id, epoch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_are_ordered_as_their_bytes_are() {
        let differs_at = |place: usize, by: u8| {
            let bytes = std::array::from_fn(|index| if index == place { by } else { 100 });
            NodeId::from_bytes(bytes)
        };
        let ids: Vec<NodeId> = (0..32)
            .flat_map(|place| [99, 100, 200].map(|by| differs_at(place, by)))
            .collect();
        for a in &ids {
            for b in &ids {
                assert_eq!(a.cmp(b), a.as_bytes().cmp(b.as_bytes()), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn node_ids_round_trip_through_text() {
        let id = NodeId::from_bytes(std::array::from_fn(|index| index as u8));
        assert_eq!(id.to_hex().parse(), Ok(id));
        assert_eq!(id.to_string(), "0001020304");
        for bad in ["", "00", &"g".repeat(64), &"é".repeat(32)] {
            assert_eq!(bad.parse::<NodeId>(), Err(ParseNodeIdError));
        }
    }
}
