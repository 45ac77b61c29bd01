//! One stored record, with the log of its recent changes.
//!
//! *Invariant: a change takes a time that does not depend on the number of roles.*

use std::collections::VecDeque;

use bytes::Bytes;

use crate::record::difference::{Changed, ChangedRoles, Difference};
use crate::wire::entry::{Entry, Stamp};
use crate::{Liveness, Member, Record, RoleName, Update};

/// A record as this node stores it.
pub(crate) struct Stored {
    pub(crate) member: Member,
    /// The entry's part of every digest that covers it.
    pub(crate) hash: u64,
    /// A small record in one piece, as it came or as it was last encoded.
    encoded: Option<Bytes>,
    /// The size of the record's encoding, apart from what the lengths of its lists and its version have grown by.
    bytes: usize,
    log: Log,
}

/// What has changed in a record, and when.
struct Log {
    /// The log has every change after this version.
    base: u64,
    head_changed_at: u64,
    /// Oldest first.
    names: VecDeque<Changed<RoleName>>,
}

impl Stored {
    pub(crate) fn new(record: Record, encoded: Option<Bytes>, liveness: Liveness) -> Self {
        let encoded = encoded.unwrap_or_else(|| record.encode());
        Stored {
            hash: Entry::of(&record).hash(),
            bytes: encoded.len(),
            encoded: (encoded.len() <= WHOLE_BYTES_MAX).then_some(encoded),
            log: Log {
                base: record.version,
                head_changed_at: record.version,
                names: VecDeque::new(),
            },
            member: Member { record, liveness },
        }
    }

    pub(crate) fn record(&self) -> &Record {
        &self.member.record
    }

    pub(crate) fn entry(&self) -> Entry {
        Entry::of(self.record())
    }

    /// Brings the record to `version`. Changes that it already has are skipped.
    pub(crate) fn apply(
        &mut self,
        version: u64,
        head: Option<Changed<Record>>,
        roles: ChangedRoles,
    ) -> Update {
        let record = &mut self.member.record;
        let known = std::mem::replace(&mut record.version, version);
        let mut update = Update::of(record);
        if let Some(Changed { at, to: mut head }) = head.filter(|head| head.at > known) {
            head.version = version;
            let mut before = record.replace_head(head.clone());
            before.version = known;
            self.bytes = (self.bytes + head.encode().len()).saturating_sub(before.encode().len());
            self.log.head_changed_at = at.min(version);
            update.identity = head.identity;
            update.note_head(before, &head);
        }
        let mut changes = Vec::from_iter(roles.into_iter().filter(|(_, state)| state.at > known));
        changes.sort_by_key(|(_, state)| state.at);
        for (name, Changed { at, to: after }) in changes {
            let before = record.state(&name);
            record.set_state(&name, after);
            update.note(&name, before.registration(), after.registration());
            self.bytes += after.encoded_bytes(&name);
            self.bytes = self.bytes.saturating_sub(before.encoded_bytes(&name));
            let at = at.min(version);
            self.log.names.push_back(Changed { at, to: name });
        }
        // Beyond this length, the whole record costs no more than the changes.
        self.log.shorten_to(record.roles.len().max(LOG_MIN));
        self.hash = Entry::of(record).hash();
        self.encoded = None;
        update
    }

    /// What a peer needs that has this version of the record: the changes since, or all of it.
    pub(crate) fn since(&self, known: Stamp) -> Difference {
        let record = self.record();
        let is_logged = known.epoch == record.identity.epoch && known.version >= self.log.base;
        let base = if is_logged {
            known.version
        } else {
            Difference::WHOLE
        };
        let state = |name: &RoleName, at| {
            let to = record.state(name);
            (name.clone(), Changed { at, to })
        };
        let roles = if base == Difference::WHOLE {
            record.names().map(|name| state(name, 0)).collect()
        } else {
            let first = self.log.names.partition_point(|name| name.at <= base);
            let names = self.log.names.range(first..);
            // Of two changes of one name, the later one counts.
            let mut roles = ChangedRoles::new();
            roles.extend(names.map(|name| state(&name.to, name.at)));
            roles
        };
        let at = self.log.head_changed_at;
        let head = (base == Difference::WHOLE || at > base).then(|| Changed {
            at,
            to: record.head().encode().to_vec(),
        });
        Difference {
            identity: record.identity,
            version: record.version,
            base,
            head,
            roles,
        }
    }

    /// The record in one piece, if it has about `bytes_max` at most.
    pub(crate) fn encoded_within(&mut self, bytes_max: usize) -> Option<Bytes> {
        let record = &self.member.record;
        (self.bytes <= bytes_max)
            .then(|| self.encoded.get_or_insert_with(|| record.encode()).clone())
    }
}

impl Log {
    fn shorten_to(&mut self, len: usize) {
        while self.names.len() > len
            && let Some(oldest) = self.names.pop_front()
        {
            self.base = self.base.max(oldest.at);
        }
        if self.names.capacity() > 4 * len {
            self.names.shrink_to(len);
        }
    }
}

/// A record of up to this size travels whole in frames: pulling its changes would cost about as much.
pub(crate) const WHOLE_BYTES_MAX: usize = 2_048;
/// The log of even the smallest record has room for so many changes.
const LOG_MIN: usize = 64;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::difference::{HeldRole, RoleState};
    use crate::{Epoch, Identity, NodeId, Registration};

    /// By so many bytes the lengths of a record's lists, and its version, may grow.
    const LENGTHS_BYTES: usize = 32;

    fn empty() -> Stored {
        let record = Record::new(Identity {
            id: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            addr: ([127, 0, 0, 1], 7400).into(),
        });
        Stored::new(record, None, Liveness::Alive)
    }

    /// Takes up a name that is not held, and drops one that is.
    fn toggle(stored: &mut Stored, name: &str) {
        let name = RoleName::address(name).unwrap();
        let at = stored.record().version + 1;
        let held = HeldRole {
            registration: Registration(at),
            replay: u32::from(at.is_multiple_of(3)),
            readiness: if !at.is_multiple_of(5) || name.is_pattern() {
                crate::Readiness::Ready
            } else {
                crate::Readiness::Unready
            },
        };
        let mut states = stored.record().states_without(&name);
        if !stored.record().roles.contains_key(&name) {
            let held = Some(held);
            let state = stored.record().state(&name);
            states = [(name, RoleState { held, ..state })].into();
        }
        let changed = |(name, to)| (name, Changed { at, to });
        stored.apply(at, None, states.into_iter().map(changed).collect());
    }

    fn catch_up(copy: &mut Stored, difference: Difference) {
        if difference.version <= copy.record().version {
            return;
        }
        if difference.base == Difference::WHOLE {
            *copy = Stored::new(difference.into_record().unwrap(), None, Liveness::Alive);
        } else {
            let head = difference.decode_head().unwrap();
            copy.apply(difference.version, head, difference.roles);
        }
    }

    proptest! {
        /// Three copies fetch from each other and from the original, each as of its own version or an earlier one.
        #[test]
        fn every_copy_equals_the_original_of_its_version(
            steps in prop::collection::vec((0..8u8, 0..4usize, 0..4usize, 0..3u64), 0..300),
        ) {
            const NAMES: [&str; 8] = ["a*", "ab*", "ab", "abc", "ac", "b", "b*", "c"];
            let mut nodes = [empty(), empty(), empty(), empty()];
            let mut versions = vec![nodes[0].record().clone()];
            for (what, one, other, behind) in steps {
                match what {
                    0..5 => toggle(&mut nodes[0], NAMES[2 * one + other % 2]),
                    5 => {
                        let at = nodes[0].record().version + 1;
                        let to = Record { site: format!("site {one}"), ..nodes[0].record().head() };
                        nodes[0].apply(at, Some(Changed { at, to }), ChangedRoles::new());
                    }
                    _ => {
                        let mut known = nodes[one].entry().stamp;
                        known.version = known.version.saturating_sub(behind).max(1);
                        let difference = nodes[other].since(known);
                        catch_up(&mut nodes[one], difference);
                    }
                }
                if what <= 5 {
                    versions.push(nodes[0].record().clone());
                }
                for node in &nodes {
                    let record = node.record();
                    prop_assert_eq!(record, &versions[usize::try_from(record.version).unwrap() - 1]);
                    prop_assert!(node.bytes.abs_diff(record.encode().len()) <= LENGTHS_BYTES);
                }
            }
        }
    }

    #[test]
    fn the_log_shrinks_with_the_record() {
        let mut stored = empty();
        for _ in 0..4 {
            (0..1_000).for_each(|number| toggle(&mut stored, &format!("user:{number}")));
        }
        assert!(stored.record().roles.is_empty());
        assert!(stored.log.names.capacity() <= 4 * LOG_MIN);
    }
}
