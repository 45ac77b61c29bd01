//! What changes between two versions of a record.
//!
//! A record has a *head*, which is small, and the states of up to [`ROLES_MAX`] names.
//! A [`Difference`] has the latest state of whatever changed after one version, its *base*.
//! It therefore applies to the base and to every version after it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::record::patterns::with_patterns;
use crate::{Identity, ROLES_MAX, Readiness, Record, Registration, RoleName};

/// How the record of a live node changed within its incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The node.
    pub identity: Identity,
    /// The record's version after the change.
    pub version: u64,
    /// The roles and patterns whose registrations have ended.
    pub dropped: Vec<RoleName>,
    /// The registrations that have begun. A role that was dropped and taken up again is in both lists.
    pub taken_up: Vec<(RoleName, Registration)>,
    /// The previous record without its roles, if anything other than roles changed.
    pub head_before: Option<Box<Record>>,
}

/// Everything that a record says about one role or pattern.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoleState {
    pub(crate) held: Option<HeldRole>,
    pub(crate) inherited: Option<Registration>,
}

/// A role that a node holds, or a pattern to which it subscribes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldRole {
    pub(crate) registration: Registration,
    pub(crate) replay: u32,
    pub(crate) readiness: Readiness,
}

/// A value, and the version of the record at which it last changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changed<T> {
    pub(crate) at: u64,
    pub(crate) to: T,
}

pub(crate) type ChangedRoles = BTreeMap<RoleName, Changed<RoleState>>;

/// The changes of a record after version `base`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Difference {
    pub(crate) identity: Identity,
    pub(crate) version: u64,
    /// [`Difference::WHOLE`] if this is the whole record.
    pub(crate) base: u64,
    /// The encoded record without its roles.
    pub(crate) head: Option<Changed<Vec<u8>>>,
    #[serde(deserialize_with = "with_patterns")]
    pub(crate) roles: ChangedRoles,
}

impl Difference {
    pub(crate) const WHOLE: u64 = 0;

    /// The decoded head, if there is one; an error if it is malformed or belongs to another node.
    pub(crate) fn decode_head(&self) -> Result<Option<Changed<Record>>, Malformed> {
        let Some(Changed { at, to }) = &self.head else {
            return Ok(None);
        };
        let record = Record::decode(to).filter(|record| record.identity == self.identity);
        let mut head = record.ok_or(Malformed)?.head();
        head.version = self.version;
        Ok(Some(Changed { at: *at, to: head }))
    }

    /// The record, if this is all of it and keeps to the limits.
    pub(crate) fn into_record(self) -> Option<Record> {
        let mut record = self.decode_head().ok()??.to;
        if !record.admits(&self.roles) {
            return None;
        }
        for (name, state) in self.roles {
            record.set_state(&name, state.to);
        }
        Some(record)
    }
}

/// A peer's bytes could not be read.
#[derive(Debug)]
pub(crate) struct Malformed;

impl RoleState {
    pub(crate) fn registration(&self) -> Option<Registration> {
        self.held.map(|held| held.registration)
    }

    /// How many bytes this state of a name takes in an encoded record.
    pub(crate) fn encoded_bytes(&self, name: &RoleName) -> usize {
        let varint = |number: u64| (number | 1).ilog2() as usize / 7 + 1;
        let name_bytes = name.as_str().len() + varint(name.as_str().len() as u64);
        let held = self.held.map_or(0, |held| {
            let replay = match held.replay {
                0 => 0,
                replay => name_bytes + varint(replay.into()),
            };
            let unready = if held.readiness == Readiness::Ready {
                0
            } else {
                name_bytes + 1
            };
            name_bytes + varint(held.registration.0) + replay + unready
        });
        held + (self.inherited).map_or(0, |since| name_bytes + varint(since.0))
    }
}

impl Update {
    /// An update of `record` that has no changes yet.
    pub(crate) fn of(record: &Record) -> Self {
        Update {
            identity: record.identity,
            version: record.version,
            dropped: Vec::new(),
            taken_up: Vec::new(),
            head_before: None,
        }
    }

    /// Compares two whole records.
    pub(crate) fn between(before: &Record, after: &Record) -> Self {
        let mut update = Update::of(after);
        let added = after.roles.keys();
        let added = added.filter(|name| !before.roles.contains_key(*name));
        for name in before.roles.keys().chain(added) {
            let registration = |record: &Record| record.roles.get(name).copied();
            update.note(name, registration(before), registration(after));
        }
        update.note_head(before.head(), &after.head());
        update
    }

    pub(crate) fn note(
        &mut self,
        name: &RoleName,
        before: Option<Registration>,
        after: Option<Registration>,
    ) {
        if before != after {
            self.dropped.extend(before.map(|_| name.clone()));
            self.taken_up
                .extend(after.map(|after| (name.clone(), after)));
        }
    }

    pub(crate) fn note_head(&mut self, mut before: Record, after: &Record) {
        let version = std::mem::replace(&mut before.version, after.version);
        if before != *after {
            self.head_before = Some(Box::new(Record { version, ..before }));
        }
    }
}

impl Record {
    /// The record without its roles and patterns. The time that this takes does not depend on their number.
    #[must_use]
    pub fn head(&self) -> Record {
        Record {
            version: self.version,
            site: self.site.clone(),
            host: self.host.clone(),
            service: self.service.clone(),
            labels: self.labels.clone(),
            placed: self.placed,
            unreachable: self.unreachable.clone(),
            attached: self.attached.clone(),
            is_watching: self.is_watching,
            secrets: self.secrets.clone(),
            vitals: self.vitals.clone(),
            ..Record::new(self.identity)
        }
    }

    /// Replaces all but the roles and patterns, and returns the previous head.
    pub(crate) fn replace_head(&mut self, mut head: Record) -> Record {
        std::mem::swap(self, &mut head);
        self.roles = std::mem::take(&mut head.roles);
        self.replays = std::mem::take(&mut head.replays);
        self.inherited = std::mem::take(&mut head.inherited);
        self.unready = std::mem::take(&mut head.unready);
        head
    }

    pub(crate) fn state(&self, name: &RoleName) -> RoleState {
        let held = |&registration: &Registration| HeldRole {
            registration,
            replay: self.replays.get(name).copied().unwrap_or(0),
            readiness: self.readiness(name),
        };
        RoleState {
            held: self.roles.get(name).map(held),
            inherited: self.inherited.get(name).copied(),
        }
    }

    pub(crate) fn set_state(&mut self, name: &RoleName, state: RoleState) {
        let replay = state.held.map(|held| held.replay);
        set(&mut self.roles, name, state.registration());
        set(&mut self.replays, name, replay.filter(|&replay| replay > 0));
        set(&mut self.inherited, name, state.inherited);
        let readiness = state.held.map(|held| held.readiness);
        set(
            &mut self.unready,
            name,
            readiness.filter(|&own| own != Readiness::Ready),
        );
    }

    /// The names of which the record says anything; some may come twice.
    pub(crate) fn names(&self) -> impl Iterator<Item = &RoleName> {
        self.roles.keys().chain(self.inherited.keys())
    }

    /// Whether the record keeps to its limits with these changes.
    pub(crate) fn admits(&self, changes: &ChangedRoles) -> bool {
        let mut held = self.roles.len();
        let mut inherited = self.inherited.len();
        for (name, change) in changes {
            let before = self.state(name);
            held += usize::from(change.to.held.is_some());
            held -= usize::from(before.held.is_some());
            inherited += usize::from(change.to.inherited.is_some());
            inherited -= usize::from(before.inherited.is_some());
        }
        held.max(inherited) <= ROLES_MAX && !changes.keys().any(RoleName::is_narrowed)
    }
}

fn set<V>(map: &mut BTreeMap<RoleName, V>, name: &RoleName, value: Option<V>) {
    match value {
        Some(value) => map.insert(name.clone(), value),
        None => map.remove(name),
    };
}
