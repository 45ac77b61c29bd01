//! This node's own record: its description and its roles, which may change while it runs.
//!
//! *Invariant: every change raises the version, a change of incarnation included, so that any two records of a node are ordered.*

use std::collections::{BTreeMap, BTreeSet};

use crate::dissemination::gossip::NEWS_BYTES_MAX;
use crate::id::SwimId;
use crate::wire::entry::{Entry, Stamp};
use crate::wire::frame::Frame;
use crate::{
    Event, May, Membership, NodeId, Output, ROLES_MAX, Record, RecordError, Registration, RoleName,
    SecretId, Service, Time, UNREACHABLE_MAX,
};

/// A node's location, service and labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The place the node is in, such as `ams`; may be empty.
    pub site: String,
    /// The machine that the node runs on; may be empty.
    pub host: String,
    /// The node's service.
    pub service: Service,
    /// Free key-value pairs.
    pub labels: BTreeMap<String, String>,
}

impl Description {
    /// The description in a record.
    #[must_use]
    pub fn of(record: &Record) -> Self {
        Description {
            site: record.site.clone(),
            host: record.host.clone(),
            service: record.service.clone(),
            labels: record.labels.clone(),
        }
    }
}

impl Membership {
    /// Replaces this node's description; returns whether it has changed.
    ///
    /// # Errors
    /// [`RecordError`] if the record would pass a limit; nothing has changed then.
    pub fn describe(&mut self, now: Time, description: Description) -> Result<bool, RecordError> {
        let own = self.record();
        if Description::of(own) == description {
            return Ok(false);
        }
        let Description {
            site,
            host,
            service,
            labels,
        } = description;
        let mut record = own.clone();
        record.version += 1;
        let since = record.version;
        let since = |moved: bool, before: u64| if moved { since } else { before };
        record.placed.site = since(record.site != site, record.placed.site);
        record.placed.host = since(record.host != host, record.placed.host);
        let of_another = record.service.name != service.name;
        record.placed.service = since(of_another, record.placed.service);
        let another_one = record.service.instance != service.instance;
        record.placed.instance = since(another_one, record.placed.instance);
        record.site = site;
        record.host = host;
        record.service = service;
        record.labels = labels;
        record.check()?;
        self.publish(now, record);
        Ok(true)
    }
}

impl Membership {
    /// Takes up a role; if it is held already, returns the existing registration.
    ///
    /// # Errors
    /// [`RecordError`] if the record would pass a limit; nothing has changed then.
    pub fn take_up(&mut self, now: Time, role: RoleName) -> Result<Registration, RecordError> {
        self.take_up_with(now, role, 0)
    }

    /// Takes up a role and asks each of its senders to replay `replay` earlier messages; if it is held already, returns the existing registration.
    ///
    /// # Errors
    /// [`RecordError`] if the record would pass a limit; nothing has changed then.
    pub fn take_up_with(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
    ) -> Result<Registration, RecordError> {
        let own = self.registry.own();
        if let Some(registration) = own.roles.get(&role) {
            return Ok(*registration);
        }
        if own.roles.len() >= ROLES_MAX {
            return Err(RecordError::TooManyRoles {
                roles: own.roles.len() + 1,
            });
        }
        let mut record = own.clone();
        record.version += 1;
        let registration = Registration(record.version);
        if replay > 0 {
            record.replays.insert(role.clone(), replay);
        }
        record.roles.insert(role, registration);
        record.check()?;
        self.publish(now, record);
        Ok(registration)
    }

    /// Drops a role; returns whether it was held.
    pub fn drop_role(&mut self, now: Time, role: &RoleName) -> bool {
        if !self.registry.own().roles.contains_key(role) {
            return false;
        }
        let mut record = self.registry.own().clone();
        record.version += 1;
        record.remove_role(role);
        self.publish(now, record);
        true
    }

    /// Publishes whether this node is ready for calls to a role that it holds, if that has changed.
    pub fn set_ready(&mut self, now: Time, role: &RoleName, is_ready: bool) {
        // The subscriber of a pattern gets no calls.
        if role.is_pattern() || self.registry.own().is_ready(role) == is_ready {
            return;
        }
        let mut record = self.registry.own().clone();
        record.version += 1;
        if is_ready {
            record.unready.remove(role)
        } else {
            record.unready.insert(role.clone())
        };
        // If the record would be too large, the previous one stays.
        if record.check().is_ok() {
            self.publish(now, record);
        }
    }

    /// Publishes which members this node cannot reach directly, if that has changed; the first [`UNREACHABLE_MAX`] of them count.
    pub fn set_unreachable(&mut self, now: Time, mut unreachable: BTreeSet<NodeId>) {
        while unreachable.len() > UNREACHABLE_MAX {
            unreachable.pop_last();
        }
        if self.registry.own().unreachable == unreachable {
            return;
        }
        let mut record = self.registry.own().clone();
        record.version += 1;
        record.unreachable = unreachable;
        // If the record would be too large, the previous one stays.
        if record.check().is_ok() {
            self.publish(now, record);
        }
    }

    /// Publishes that this attached node has another daemon.
    pub fn set_daemon(&mut self, now: Time, daemon: NodeId) {
        let mut record = self.registry.own().clone();
        let attached = record.attached.as_mut();
        if let Some(attached) = attached.filter(|attached| attached.daemon != daemon) {
            attached.daemon = daemon;
            self.peers.daemon = Some(daemon);
            record.version += 1;
            self.publish(now, record);
        }
    }

    /// Publishes the secrets that this node trusts, and the restriction of a guest that has another credential.
    pub fn set_trust(&mut self, now: Time, secrets: Vec<SecretId>, may: &May) {
        let mut record = self.registry.own().clone();
        record.secrets = secrets;
        if let Some(attached) = record.attached.as_mut().filter(|_| may.is_guest()) {
            attached.may = may.clone();
        }
        if record != *self.registry.own() && record.check().is_ok() {
            record.version += 1;
            self.publish(now, record);
        }
    }

    /// Says whether packets may not get through this attached node's daemon. Gossip then goes over the node's other links.
    pub fn set_daemon_lost(&mut self, is_lost: bool) {
        if std::mem::replace(&mut self.peers.is_daemon_lost, is_lost) != is_lost && is_lost {
            self.check_daemon();
            self.find_deadline();
        }
    }

    /// Replaces the own record and spreads it.
    pub(crate) fn publish(&mut self, now: Time, record: Record) {
        let encoded = record.encode();
        self.registry.set_own(record, encoded);
        if self.begin(now) {
            self.push_own();
            self.spread();
            self.find_deadline();
        }
    }

    /// Queues this node's record for gossip.
    fn push_own(&mut self) {
        let entry = self.own_entry();
        self.gossip
            .push_own(self.now, entry, self.registry.own_encoded());
    }

    fn own_entry(&self) -> Entry {
        let own = self.registry.own();
        Entry {
            id: own.identity.id,
            stamp: Stamp::of(own),
        }
    }

    /// The own record for one peer: all of it, or a hint if it is large.
    fn own_frame(&self) -> bytes::Bytes {
        let encoded = self.registry.own_encoded();
        if encoded.len() <= NEWS_BYTES_MAX {
            Frame::Records(vec![encoded]).encode()
        } else {
            Frame::Hint(self.own_entry()).encode()
        }
    }

    /// Continues in another incarnation, with the same record.
    pub(crate) fn renew(&mut self, node: SwimId) {
        let mut record = self.registry.own().clone();
        record.identity.epoch = node.epoch();
        record.version += 1;
        // Its inboxes are already open, and need no replay.
        record.replays.clear();
        let identity = record.identity;
        let encoded = record.encode();
        self.registry.set_own(record, encoded);
        self.tell(Event::Renewed(identity));
        self.swim.reconnect(self.now);
        self.probes.cancel();
        self.push_own();
        let bytes = self.own_frame();
        for to in self.peers.ids() {
            self.outputs.push_back(Output::Frame {
                to,
                bytes: bytes.clone(),
            });
        }
    }
}
