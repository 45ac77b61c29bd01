//! This node's own record: its description and its roles, which may change while it runs.
//!
//! *Invariant: every change raises the version, a change of incarnation included, so that any two records of a node are ordered.*

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::dissemination::gossip::NEWS_BYTES_MAX;
use crate::dissemination::pieces;
use crate::id::SwimId;
use crate::record::difference::{Changed, ChangedRoles, HeldRole, RoleState};
use crate::wire::entry::Stamp;
use crate::wire::frame::Frame;
use crate::{
    Event, May, Membership, NodeId, Output, ROLES_MAX, Readiness, Record, RecordError,
    Registration, RoleName, SecretId, Service, Time, UNREACHABLE_MAX, Vitals,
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
        let mut record = own.head();
        let since = record.version + 1;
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
        self.publish_head(now, record)?;
        Ok(true)
    }
}

impl Membership {
    /// Takes up a role and asks each of its senders to replay `replay` earlier messages; if it is held already, returns the existing registration.
    ///
    /// # Errors
    /// [`RecordError`] if the record would pass a limit.
    pub fn take_up(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
    ) -> Result<Registration, RecordError> {
        self.take_up_as(now, role, replay, Readiness::Ready)
    }

    /// Like [`Membership::take_up`], with the readiness that the registration has from its start.
    ///
    /// # Errors
    /// [`RecordError`] if the record would pass a limit.
    pub fn take_up_as(
        &mut self,
        now: Time,
        role: RoleName,
        replay: u32,
        readiness: Readiness,
    ) -> Result<Registration, RecordError> {
        let own = self.registry.own();
        if let Some(registration) = own.roles.get(&role) {
            return Ok(*registration);
        }
        if role.is_narrowed() {
            return Err(RecordError::Narrowed);
        }
        let roles = own.roles.len() + 1;
        if roles > ROLES_MAX {
            return Err(RecordError::TooManyRoles { roles });
        }
        let registration = Registration(own.version + 1);
        // The subscriber of a pattern gets no calls anyway, and a record lists only roles as unready.
        let readiness = if role.is_pattern() {
            Readiness::Ready
        } else {
            readiness
        };
        let held = Some(HeldRole {
            registration,
            replay,
            readiness,
        });
        let state = RoleState {
            held,
            ..own.state(&role)
        };
        self.publish_roles(now, [(role, state)]);
        Ok(registration)
    }

    /// Drops a role; returns whether it was held.
    pub fn drop_role(&mut self, now: Time, role: &RoleName) -> bool {
        let own = self.registry.own();
        if !own.roles.contains_key(role) {
            return false;
        }
        self.publish_roles(now, own.states_without(role));
        true
    }

    /// Publishes whether this node is ready for calls to a role that it holds, if that has changed.
    pub fn set_ready(&mut self, now: Time, role: &RoleName, is_ready: bool) {
        let mut state = self.registry.own().state(role);
        let readiness = if is_ready {
            Readiness::Ready
        } else {
            Readiness::Unready
        };
        // The subscriber of a pattern gets no calls.
        if let Some(held) = state.held.as_mut().filter(|_| !role.is_pattern())
            && held.readiness != Readiness::Watching
            && std::mem::replace(&mut held.readiness, readiness) != readiness
        {
            self.publish_roles(now, [(role.clone(), state)]);
        }
    }

    /// Publishes which members this node cannot reach directly, if that has changed; the first [`UNREACHABLE_MAX`] of them count.
    pub fn set_unreachable(&mut self, now: Time, mut unreachable: BTreeSet<NodeId>) {
        while unreachable.len() > UNREACHABLE_MAX {
            unreachable.pop_last();
        }
        self.change_head(now, |head| head.unreachable = unreachable);
    }

    /// Publishes this node's vitals, if they have changed.
    pub fn set_vitals(&mut self, now: Time, vitals: Vitals) {
        self.change_head(now, |head| head.vitals = Some(Box::new(vitals)));
    }

    /// Publishes that this attached node has another daemon.
    pub fn set_daemon(&mut self, now: Time, daemon: NodeId) {
        if self.registry.own().attached.is_some() {
            self.peers.daemon = Some(daemon);
        }
        self.change_head(now, |head| {
            if let Some(attached) = &mut head.attached {
                attached.daemon = daemon;
            }
        });
    }

    /// Publishes the secrets that this node trusts, and the restriction of a guest that has another credential.
    pub fn set_trust(&mut self, now: Time, secrets: Vec<SecretId>, may: &May) {
        self.change_head(now, |head| {
            head.secrets = secrets;
            if let Some(attached) = head.attached.as_mut().filter(|_| may.is_guest()) {
                attached.may = may.clone();
            }
        });
    }

    /// The frames that bring a peer from this version of the own record to the current one; from version 0, they have the whole record.
    ///
    /// The peer takes them as [`Input::Changes`](crate::Input::Changes), in order.
    #[must_use]
    pub fn changes_since(&self, version: u64) -> Vec<Bytes> {
        let epoch = self.registry.own().identity.epoch;
        pieces::cut(self.registry.own_stored().since(Stamp { epoch, version }))
    }

    /// Whether the own record changes so often that gossip has delayed its last change.
    #[must_use]
    pub fn is_own_gossip_delayed(&self) -> bool {
        self.gossip.is_own_delayed()
    }

    /// Says whether packets may not get through this attached node's daemon. Gossip then goes over the node's other links.
    pub fn set_daemon_lost(&mut self, is_lost: bool) {
        if std::mem::replace(&mut self.peers.is_daemon_lost, is_lost) != is_lost && is_lost {
            self.check_daemon();
            self.find_deadline();
        }
    }

    /// Changes the head of the own record, and publishes it if it is different.
    pub(crate) fn change_head(&mut self, now: Time, change: impl FnOnce(&mut Record)) {
        let before = self.registry.own().head();
        let mut head = before.clone();
        change(&mut head);
        if head != before {
            // If the head would pass a limit, the previous one stays.
            let _ = self.publish_head(now, head);
        }
    }

    fn publish_head(&mut self, now: Time, head: Record) -> Result<(), RecordError> {
        head.check()?;
        let at = head.version + 1;
        self.publish(now, Some(Changed { at, to: head }), ChangedRoles::new());
        Ok(())
    }

    fn publish_roles(
        &mut self,
        now: Time,
        states: impl IntoIterator<Item = (RoleName, RoleState)>,
    ) {
        let at = self.registry.own().version + 1;
        let changed = |(name, to)| (name, Changed { at, to });
        self.publish(now, None, states.into_iter().map(changed).collect());
    }

    /// Makes the next version of the own record, and spreads it.
    fn publish(&mut self, now: Time, head: Option<Changed<Record>>, roles: ChangedRoles) {
        let own = self.registry.own();
        self.registry
            .apply(own.identity.id, own.version + 1, head, roles);
        if self.begin(now) {
            self.push_own();
            self.spread();
            self.find_deadline();
        }
    }

    /// Queues this node's record for gossip.
    fn push_own(&mut self) {
        let entry = self.registry.own_stored().entry();
        let encoded = self.encoded_within(entry.id, NEWS_BYTES_MAX);
        self.gossip.push_own(self.now, entry, encoded.as_deref());
    }

    /// The own record for one peer: all of it, or a hint if it is large.
    fn own_frame(&mut self) -> Bytes {
        let entry = self.registry.own_stored().entry();
        match self.encoded_within(entry.id, NEWS_BYTES_MAX) {
            Some(encoded) => Frame::Records(vec![&encoded]).encode(),
            None => Frame::Hint(entry).encode(),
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
        self.registry.set_own(record);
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
