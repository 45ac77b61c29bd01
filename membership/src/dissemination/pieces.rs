//! Differences that are too large for one frame: cutting them into pieces, and putting those together.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::record::difference::{ChangedRoles, Difference};
use crate::wire::frame::{Frame, Piece};
use crate::{NodeId, ROLES_MAX, Time};

/// How a record has come from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// In a datagram.
    Gossip,
    /// On the control stream, in order while the link lasts.
    Link,
    /// From its own node, ahead of a message and in order.
    Session,
}

/// The differences of which some pieces have arrived.
#[derive(Default)]
pub(crate) struct Assemblies(BTreeMap<(NodeId, Source), Assembly>);

struct Assembly {
    difference: Difference,
    /// The number of the next piece.
    next: u32,
    grown_at: Time,
}

/// Encodes a difference as frames.
pub(crate) fn cut(mut difference: Difference) -> Vec<Bytes> {
    let mut roles = std::mem::take(&mut difference.roles).into_iter().peekable();
    let mut frames = Vec::new();
    for number in 0.. {
        let piece = Piece {
            difference: Difference {
                head: difference.head.take(),
                roles: ChangedRoles::from_iter(roles.by_ref().take(NAMES_IN_A_PIECE)),
                ..difference
            },
            number,
            is_last: roles.peek().is_none(),
        };
        frames.push(Frame::Difference(Box::new(piece)).encode());
        if roles.peek().is_none() {
            break;
        }
    }
    frames
}

impl Assemblies {
    /// Adds a piece, and returns the difference if that completes it.
    pub(crate) fn add(
        &mut self,
        now: Time,
        from: (NodeId, Source),
        piece: Piece,
    ) -> Option<Difference> {
        let Piece {
            mut difference,
            number,
            is_last,
        } = piece;
        let begun = self.0.remove(&from);
        if number > 0 {
            let name = |of: &Difference| (of.identity, of.version, of.base);
            let continues = |begun: &Assembly| {
                begun.next == number && name(&begun.difference) == name(&difference)
            };
            let begun = begun.filter(continues)?.difference;
            let later = std::mem::replace(&mut difference, begun);
            difference.roles.extend(later.roles);
        }
        if difference.roles.len() > NAMES_MAX {
            return None;
        }
        if is_last {
            return Some(difference);
        }
        if self.0.len() >= ASSEMBLIES_MAX {
            let stalest = self.0.iter().min_by_key(|(_, begun)| begun.grown_at);
            let stalest = *stalest?.0;
            self.0.remove(&stalest);
        }
        let assembly = Assembly {
            difference,
            next: number.checked_add(1)?,
            grown_at: now,
        };
        self.0.insert(from, assembly);
        None
    }

    /// Drops what has arrived of a difference whose other pieces are lost or not needed.
    pub(crate) fn remove(&mut self, from: (NodeId, Source)) {
        self.0.remove(&from);
    }

    /// Whether pieces of this node's record are arriving.
    pub(crate) fn is_arriving(&self, now: Time, id: NodeId) -> bool {
        self.0.values().any(|begun| {
            begun.difference.identity.id == id && now.since(begun.grown_at) < STALLED_AFTER
        })
    }
}

/// A name and its state take 170 bytes at most, so a piece fits into the smallest frame of a session, with any head.
const NAMES_IN_A_PIECE: usize = 256;
/// A whole record has so many names at most: those that are held, and those that are inherited.
const NAMES_MAX: usize = 2 * ROLES_MAX;
const ASSEMBLIES_MAX: usize = 64;
/// After this pause between two pieces, the record is asked for again.
const STALLED_AFTER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::difference::{Changed, RoleState};
    use crate::{Epoch, Identity, RoleName};

    const FROM: (NodeId, Source) = (NodeId::from_bytes([2; 32]), Source::Link);

    fn difference(version: u64, names: usize) -> Difference {
        let name = |number| RoleName::new(&format!("user:{number}")).unwrap();
        let changed = Changed {
            at: version,
            to: RoleState::default(),
        };
        Difference {
            identity: Identity {
                id: NodeId::from_bytes([1; 32]),
                epoch: Epoch(1),
                addr: ([127, 0, 0, 1], 7400).into(),
            },
            version,
            base: 1,
            head: Some(Changed { at: 2, to: vec![7] }),
            roles: (0..names).map(|n| (name(n), changed.clone())).collect(),
        }
    }

    fn assemble<'a>(frames: impl IntoIterator<Item = &'a Bytes>) -> Vec<Difference> {
        let mut assemblies = Assemblies::default();
        let add = |frame: &Bytes| match Frame::decode(frame) {
            Some(Frame::Difference(piece)) => assemblies.add(Time::ZERO, FROM, *piece),
            other => panic!("{other:?}"),
        };
        frames.into_iter().filter_map(add).collect()
    }

    #[test]
    fn a_difference_comes_back_only_from_all_its_own_pieces() {
        for names in [0, 1, NAMES_IN_A_PIECE, NAMES_IN_A_PIECE + 1] {
            assert_eq!(assemble(&cut(difference(5, names))), [difference(5, names)]);
        }
        let one = cut(difference(5, 3 * NAMES_IN_A_PIECE));
        let other = cut(difference(6, 3 * NAMES_IN_A_PIECE));
        assert_eq!(assemble([&one[0], &one[2]]), []);
        assert_eq!(assemble([&one[1], &one[2]]), []);
        assert_eq!(assemble([&one[0], &other[1], &other[2]]), []);
        assert_eq!(assemble(one[..2].iter().chain(&other)).len(), 1);
    }

    #[test]
    fn more_names_than_a_record_has_are_refused() {
        assert_eq!(assemble(&cut(difference(5, NAMES_MAX + 1))), []);
    }
}
