//! The destination set of an outgoing flow, and the dependencies of its batches in causal order.

use std::sync::Arc;

use bytes::Bytes;
use rolecast_membership::Time;

use crate::flow::KnownDestSet;
use crate::flow::retained::RetainedBatch;
use crate::sender::FlowOut;
use crate::wire::dest_set::{DestMember, DestSet, LargeHead, SOURCES_MAX};
use crate::wire::{DataHead, Dep, FlowKey, encode_head};

/// A flow on which the batches of a causal flow depend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    /// Its index in the destination set.
    index: u32,
    /// The last of its messages that a batch has named.
    named: u64,
    /// The first message of that batch.
    named_in: u64,
}

impl FlowOut {
    /// The version and the encoded `DestSet` frame of the current destination set.
    pub(crate) fn announcement(&mut self, key: FlowKey) -> (u32, Bytes) {
        if self.announcement.is_none() {
            let head = DataHead::DestSet(self.describe(key));
            self.announcement = Some(encode_head(&head));
        }
        let encoded = self.announcement.clone();
        (
            self.version,
            encoded.expect("the announcement was cached above"),
        )
    }

    /// Retains a batch that was just numbered, for the members that do not get it directly.
    pub(crate) fn keep(
        &mut self,
        now: Time,
        key: FlowKey,
        first: u64,
        last: u64,
        head: Bytes,
        body: Bytes,
    ) {
        let (_, encoded) = self.announcement(key);
        let set = self.dest_set(key);
        let batch = RetainedBatch {
            first,
            last,
            known: KnownDestSet { set, encoded },
            head,
            body,
        };
        // The window already bounds what the origin retains.
        self.retained.keep(now, batch, usize::MAX);
    }

    /// The current destination set.
    pub(crate) fn dest_set(&mut self, key: FlowKey) -> Arc<DestSet> {
        if self.set.is_none() {
            self.set = Some(self.describe(key).into());
        }
        self.set.clone().expect("the set was cached above")
    }

    pub(crate) fn describe(&self, key: FlowKey) -> DestSet {
        let members = self.members.active().map(|(holder, member)| DestMember {
            node: holder.node,
            epoch: holder.epoch,
            registration: holder.registration,
            start: member.start,
            replayed: member.replayed,
            undelivered: member.undelivered.clone(),
        });
        DestSet {
            key,
            version: self.version,
            role: self.role.clone(),
            mode: self.mode,
            first_epoch: self.first_epoch,
            members: members.collect(),
            evicted: self.describe_evicted(),
            large: self.large.as_ref().map(|large| LargeHead {
                length: large.length,
                oldest: large.oldest,
            }),
            sources: self.sources_in_order(),
        }
    }

    fn sources_in_order(&self) -> Vec<FlowKey> {
        let numbered = self.sources.iter();
        let mut numbered: Vec<(u32, FlowKey)> =
            numbered.map(|(&key, source)| (source.index, key)).collect();
        numbered.sort_unstable();
        numbered.into_iter().map(|(_, key)| key).collect()
    }

    /// Whether an earlier batch to the current destination set named a dependency on flow `key` up to at least `upto`.
    pub(crate) fn has_named_dependency(&self, key: FlowKey, upto: u64) -> bool {
        let announced = self.sources.get(&key);
        self.has_sent_to_current_set() && announced.is_some_and(|source| source.named >= upto)
    }

    /// Whether each member gets a batch that names this dependency, at the latest the next batch. A full table has no room to name it.
    pub(crate) fn tells_all_members_of(&self, key: FlowKey, upto: u64) -> bool {
        let Some(source) = self.sources.get(&key) else {
            return self.sources.len() >= SOURCES_MAX;
        };
        let mut members = self.members.active();
        source.named >= upto && members.all(|(_, member)| member.start <= source.named_in)
    }

    /// Computes the dependencies of the next batch from `given`, which says how far each flow has been delivered to this node.
    /// The first batch of a destination set's version names all dependencies; later batches name only those that changed.
    pub(crate) fn depend_on(&mut self, given: Vec<(FlowKey, u64)>) -> Vec<Dep> {
        let news = given.iter().any(|(key, _)| !self.sources.contains_key(key));
        if news {
            if self.sources.len() + given.len() > SOURCES_MAX {
                self.sources.clear();
            }
            for &(key, _) in given.iter().take(SOURCES_MAX) {
                let index = u32::try_from(self.sources.len()).expect("`SOURCES_MAX` fits a u32");
                self.sources.entry(key).or_insert(Source {
                    index,
                    named: 0,
                    named_in: 0,
                });
            }
            self.on_set_changed();
        }
        let all = !self.has_sent_to_current_set();
        let mut deps = Vec::new();
        if all {
            // A source that this batch leaves out may concern a new member later.
            for source in self.sources.values_mut() {
                source.named = 0;
            }
        }
        for (key, upto) in given {
            if let Some(source) = self.sources.get_mut(&key)
                && (all || upto > source.named)
            {
                source.named = upto;
                source.named_in = self.next;
                deps.push(Dep {
                    source: source.index,
                    upto,
                });
            }
        }
        deps
    }
}
