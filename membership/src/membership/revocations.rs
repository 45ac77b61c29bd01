//! The credentials that are revoked: a set that grows by union, and loses an entry once the credential has expired.
//!
//! A node that learns of an entry sends it to all its peers, and peers send each other their sets when they connect.
//! Entries are not signed: they are accepted only from unrestricted peers, which could sign anything anyway.
//!
//! The node that revokes asks the others again and again, and a node with a disk confirms only once it has written its set.
//! An attached process asks its daemon, which asks the others.

use std::collections::BTreeMap;

use crate::id::SwimId;
use crate::membership::Membership;
use crate::record::credential::{Confirmations, CredentialId, Revocation};
use crate::wire::frame::{Confirm, Frame};
use crate::{NodeId, Time};

/// The most revocations that a node remembers. All of them fit into one frame.
pub const REVOCATIONS_MAX: usize = 2_048;
/// The most unconfirmed nodes that one answer names.
const NAMED_MAX: usize = 1_024;

#[derive(Default)]
pub(crate) struct Revocations {
    names: BTreeMap<CredentialId, String>,
    /// For each revocation that this node awaits confirmations of, the peers that it has asked, with their answers.
    asked: BTreeMap<CredentialId, BTreeMap<NodeId, Confirmations>>,
    /// Entries that expired before this time are not kept.
    expired_before_unix_s: u64,
    /// Rises with every entry that is added.
    version: u64,
    /// The version that is on this node's disk, if it has one.
    stored_version: Option<u64>,
}

impl Revocations {
    pub(crate) fn contains(&self, id: CredentialId) -> bool {
        self.names.contains_key(&id)
    }

    /// Adds what these peers have answered to `own`, and returns the sum and the peers to ask again. Once all have confirmed, nothing is remembered of them.
    fn ask(
        &mut self,
        id: CredentialId,
        own: Confirmations,
        peers: Vec<NodeId>,
    ) -> (Confirmations, Vec<NodeId>) {
        let mut before = self.asked.remove(&id).unwrap_or_default();
        let mut asked = BTreeMap::new();
        let mut sum = own;
        let mut pending = Vec::new();
        for peer in peers {
            let answer = before.remove(&peer);
            let answer = answer.unwrap_or_else(|| Confirmations::awaiting(peer));
            sum.unconfirmed.extend(&answer.unconfirmed);
            sum.is_stored |= answer.is_stored;
            pending.extend((!answer.unconfirmed.is_empty()).then_some(peer));
            asked.insert(peer, answer);
        }
        if !sum.unconfirmed.is_empty() {
            self.asked.insert(id, asked);
        }
        (sum, pending)
    }

    /// Only a peer that was asked counts, and its confirmation is final.
    fn confirm(&mut self, id: CredentialId, peer: NodeId, answer: Confirmations) {
        let asked = self.asked.get_mut(&id);
        if let Some(known) = asked.and_then(|asked| asked.get_mut(&peer))
            && !known.unconfirmed.is_empty()
        {
            *known = answer;
        }
    }
}

impl Membership {
    /// The revoked credentials.
    pub fn revocations(&self) -> impl Iterator<Item = Revocation> {
        let names = self.revocations.names.iter();
        names.map(|(id, name)| Revocation::new(*id, name))
    }

    /// A number that rises whenever a revocation is added.
    #[must_use]
    pub fn revocations_version(&self) -> u64 {
        self.revocations.version
    }

    /// Notes that this node has a disk, and which [version](Self::revocations_version) is synced there.
    pub fn set_stored_revocations(&mut self, version: u64) {
        let stored = &mut self.revocations.stored_version;
        *stored = Some(version).max(*stored);
    }

    /// Forgets the revocations of credentials that expired before this time, and accepts no more of them.
    pub fn expire_revocations(&mut self, unix_s: u64) {
        let set = &mut self.revocations;
        set.expired_before_unix_s = unix_s;
        set.names.retain(|id, _| id.expires_unix_s() >= unix_s);
        set.asked.retain(|id, _| id.expires_unix_s() >= unix_s);
    }

    /// Adds revocations, such as those that this node has stored.
    pub fn add_revocations(&mut self, now: Time, entries: Vec<Revocation>) {
        if self.begin(now) {
            self.merge_revocations(entries, None);
            self.find_deadline();
        }
    }

    /// Revokes a credential, or repeats that to the peers that have not confirmed it yet.
    ///
    /// Returns what has been confirmed so far, or `None` if there are too many revocations.
    pub fn revoke(&mut self, now: Time, entry: &Revocation) -> Option<Confirmations> {
        if entry.id.expires_unix_s() < self.revocations.expired_before_unix_s {
            return Some(Confirmations::complete(true));
        }
        self.add_revocations(now, vec![entry.clone()]);
        let is_added = self.revocations.contains(entry.id);
        is_added.then(|| self.ask_for_confirmations(entry))
    }

    fn ask_for_confirmations(&mut self, entry: &Revocation) -> Confirmations {
        let (peers, confirm) = if let Some(daemon) = self.peers.daemon {
            (vec![daemon], Confirm::ForMesh)
        } else {
            let own = self.registry.own().identity.id;
            let mut admitting = self.admitting_nodes();
            admitting.retain(|id| *id != own);
            (admitting, Confirm::ForItself)
        };
        let own = self.own_confirmation();
        let (sum, pending) = self.revocations.ask(entry.id, own, peers);
        for to in pending {
            self.send_revocations(to, vec![entry.clone()], confirm);
        }
        sum
    }

    /// The nodes that admit credentials, possibly with this one. If no node names a secret, as in a simulation, all full nodes count.
    fn admitting_nodes(&self) -> Vec<NodeId> {
        let members = self.registry.members().map(|member| &member.record);
        let mut full = Vec::from_iter(members.chain([self.registry.own()]));
        full.retain(|record| record.attached.is_none());
        if full.iter().any(|record| record.accepts_credentials()) {
            full.retain(|record| record.accepts_credentials());
        }
        full.iter().map(|record| record.identity.id).collect()
    }

    /// This node's own part. The disk of a node that admits no credentials does not count.
    fn own_confirmation(&self) -> Confirmations {
        let own = self.registry.own().identity.id;
        let stored = self.revocations.stored_version;
        match stored.filter(|_| self.admitting_nodes().contains(&own)) {
            Some(stored) if stored < self.revocations.version => Confirmations::awaiting(own),
            stored => Confirmations::complete(stored.is_some()),
        }
    }

    pub(crate) fn on_revoked(&mut self, from: NodeId, entries: Vec<Revocation>, confirm: Confirm) {
        if !self.may(from).is_all() {
            return;
        }
        let first = entries.first().cloned();
        self.merge_revocations(entries, Some(from));
        let Some(entry) = first.filter(|entry| self.revocations.contains(entry.id)) else {
            return;
        };
        let mut answer = match confirm {
            Confirm::No => return,
            Confirm::ForItself => self.own_confirmation(),
            Confirm::ForMesh => self.ask_for_confirmations(&entry),
        };
        answer.unconfirmed.truncate(NAMED_MAX);
        self.send_frames(from, vec![Frame::Confirmed(entry.id, answer).encode()]);
    }

    pub(crate) fn on_confirmed(&mut self, from: NodeId, id: CredentialId, answer: Confirmations) {
        self.revocations.confirm(id, from, answer);
    }

    /// Sends the whole set to a peer that has connected.
    pub(crate) fn greet_with_revocations(&mut self, to: NodeId) {
        if !self.revocations.names.is_empty() && self.shares_revocations(to) {
            self.send_revocations(to, self.revocations().collect(), Confirm::No);
        }
    }

    fn merge_revocations(&mut self, entries: Vec<Revocation>, from: Option<NodeId>) {
        let set = &mut self.revocations;
        let mut news = Vec::new();
        for entry in entries {
            let is_current = entry.id.expires_unix_s() >= set.expired_before_unix_s;
            if is_current && set.names.len() < REVOCATIONS_MAX && !set.contains(entry.id) {
                let entry = Revocation::new(entry.id, &entry.name);
                set.names.insert(entry.id, entry.name.clone());
                news.push(entry);
            }
        }
        if news.is_empty() {
            return;
        }
        set.version += 1;
        let is_told = |id: &NodeId| Some(*id) != from && self.shares_revocations(*id);
        for to in Vec::from_iter(self.peers.ids().filter(is_told)) {
            self.send_revocations(to, news.clone(), Confirm::No);
        }
        let records = self.registry.members().map(|member| &member.record);
        let revoked = records.filter(|record| self.is_revoked(record.may()));
        for node in Vec::from_iter(revoked.map(|record| SwimId(record.identity))) {
            self.declare_down(node);
        }
    }

    /// An attached process exchanges revocations with its daemon alone, and a guest with nobody.
    fn shares_revocations(&self, peer: NodeId) -> bool {
        let own = self.registry.own();
        let daemon = self.member(peer).and_then(|member| member.record.daemon());
        !own.may().is_guest()
            && !self.may(peer).is_guest()
            && own.daemon().is_none_or(|daemon| daemon == peer)
            && daemon.is_none_or(|daemon| daemon == own.identity.id)
    }

    fn send_revocations(&mut self, to: NodeId, entries: Vec<Revocation>, confirm: Confirm) {
        self.send_frames(to, vec![Frame::Revoked { entries, confirm }.encode()]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_remembers_only_the_peers_that_it_awaits() {
        let peer = |number: u8| NodeId::from_bytes([number; 32]);
        let mut set = Revocations::default();
        let id = CredentialId::new([7; 11], 1);
        let ask = |set: &mut Revocations| {
            let own = Confirmations::complete(false);
            set.ask(id, own, vec![peer(1), peer(2)])
        };
        assert_eq!(ask(&mut set).1, [peer(1), peer(2)]);
        for number in 2..100 {
            set.confirm(id, peer(number), Confirmations::complete(number > 2));
        }
        assert_eq!(set.asked[&id].len(), 2);
        let awaits_first = Confirmations::awaiting(peer(1));
        assert_eq!(ask(&mut set), (awaits_first, vec![peer(1)]));

        set.confirm(id, peer(1), Confirmations::complete(true));
        // An earlier answer may be overtaken.
        set.confirm(id, peer(1), Confirmations::awaiting(peer(1)));
        assert_eq!(ask(&mut set), (Confirmations::complete(true), vec![]));
        set.confirm(id, peer(3), Confirmations::complete(true));
        assert!(set.asked.is_empty());
    }
}
