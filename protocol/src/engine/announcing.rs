//! Waiting until the other members know this node's record.
//!
//! The changes go to each member in its session, and the session's acknowledgement confirms them.
//!
//! Gossip delays the changes of a node that makes many. A subscription that nobody waits for then goes over the open links too, so that it is known as soon as a rare one is.

use rolecast_membership::{Member, Time};

use crate::api::Event;
use crate::engine::Engine;
use crate::link::session::Recipient;

/// Versions of this node's record.
#[derive(Debug, Default)]
pub(super) struct Announcing {
    /// The latest one that the program waits for.
    wanted: u64,
    /// The latest one that was reported as announced.
    reported: u64,
    /// The latest one with a subscription that gossip has delayed.
    hurried: u64,
    /// The latest one with a subscription, until it is flushed.
    unflushed: Option<u64>,
}

impl Engine {
    /// Sends this node's record to the members, and returns its version. [`Event::Announced`] follows, with that version or a later one.
    ///
    /// Suspects are waited for too, because most are alive and go on sending.
    /// If the mesh has many attached processes, their daemons answer for them.
    pub fn announce(&mut self, now: Time) -> u64 {
        self.cx.links.now = now;
        let version = self.record().version;
        self.announcing.wanted = version;
        self.announcing.reported = self.announcing.reported.min(version - 1);
        self.send_announcement();
        self.finish_step(now);
        version
    }

    /// Sends the record to the members that lack the wanted version. Needed again after every change of the membership.
    pub(super) fn send_announcement(&mut self) {
        if self.announcing.reported >= self.announcing.wanted {
            return;
        }
        for to in Vec::from_iter(self.awaited_members()) {
            if self.version_at(to) < self.announcing.wanted {
                self.cx.send_awaited_changes(to);
            }
        }
        self.report_announced();
    }

    /// A peer has acknowledged this version of the record.
    pub(super) fn on_changes_arrived(&mut self, at: Recipient, version: u64) {
        if let Some(session) = self.cx.links.session(at.node, at.epoch) {
            session.version_arrived = version;
        }
        self.hurry_to(at);
        self.report_announced();
    }

    /// Sends a new subscription over the open links, if gossip delays it. It opens no link, so its cost does not grow with an idle mesh.
    pub(super) fn hurry_subscription(&mut self) {
        let version = self.record().version;
        self.announcing.unflushed = Some(version);
        if !self.cx.group.membership.is_own_gossip_delayed() {
            return;
        }
        self.announcing.hurried = version;
        for to in self.linked_members() {
            self.hurry_to(to);
        }
    }

    /// Sends the latest subscription over the open links at once, ahead of something that reaches their peers through a third node.
    pub fn flush_subscriptions(&mut self, now: Time) {
        let Some(version) = self.announcing.unflushed.take() else {
            return;
        };
        self.cx.links.now = now;
        for to in self.linked_members() {
            if self.cx.version_sent(to) < version {
                self.cx.send_changes(to);
            }
        }
        self.finish_step(now);
    }

    fn linked_members(&self) -> Vec<Recipient> {
        let awake = self.cx.links.awake();
        let open = awake.filter(|(_, peer)| peer.is_linked() && !peer.is_idle_closed());
        let members = open.filter_map(|(node, _)| self.other(node));
        members.map(recipient).collect()
    }

    /// One batch of changes is in flight to a peer at a time, and its acknowledgement brings the next.
    fn hurry_to(&mut self, to: Recipient) {
        let arrived = self.version_at(to);
        if arrived < self.announcing.hurried && arrived >= self.cx.version_sent(to) {
            self.cx.send_awaited_changes(to);
        }
    }

    fn report_announced(&mut self) {
        let Announcing {
            wanted, reported, ..
        } = self.announcing;
        if reported >= wanted {
            return;
        }
        let lowest = self.awaited_members().try_fold(wanted, |lowest, member| {
            Some(self.version_at(member).min(lowest)).filter(|&version| version > reported)
        });
        if let Some(version) = lowest {
            self.announcing.reported = version;
            let newest = self.cx.group.inboxes.values_mut().rev();
            for inbox in newest.take_while(|inbox| inbox.announced.is_none()) {
                inbox.announced = Some(self.cx.links.now);
            }
            self.cx.event(Event::Announced(version));
        }
    }

    fn awaited_members(&self) -> impl Iterator<Item = Recipient> {
        let own = self.cx.me.id;
        let is_remote_process =
            move |member: &&Member| member.record.daemon().is_some_and(|daemon| daemon != own);
        let are_many = self.others().filter(is_remote_process).count() > PROCESSES_MAX;
        let has_proxy = move |member: &&Member| are_many && is_remote_process(member);
        let members = self.others().filter(move |member| !has_proxy(member));
        members.map(recipient)
    }

    fn version_at(&self, member: Recipient) -> u64 {
        let peer = self.cx.links.get(member.node);
        let session = peer.and_then(|peer| peer.session.as_ref());
        let session = session.filter(|session| session.peer_epoch == member.epoch);
        session.map_or(0, |session| session.version_arrived)
    }
}

fn recipient(member: &Member) -> Recipient {
    Recipient {
        node: member.record.identity.id,
        epoch: member.record.identity.epoch,
    }
}

/// The most attached processes that are told one by one. Each needs a route, so a thousand that start together would open a million.
const PROCESSES_MAX: usize = 32;
