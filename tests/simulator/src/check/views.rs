//! Convergence: once everything works, every node's view matches the truth.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use rolecast_membership::{Epoch, NodeId, RoleName};

/// What one node sees: the members, their incarnations, and the holders of roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The members with their incarnations.
    pub members: BTreeMap<NodeId, Epoch>,
    /// The holders of every role asked for.
    pub holders: BTreeMap<RoleName, BTreeSet<NodeId>>,
}

impl View {
    /// This view without these nodes.
    pub(super) fn without(&self, nodes: &BTreeSet<NodeId>) -> View {
        let members = self
            .members
            .iter()
            .filter(|(node, _)| !nodes.contains(node));
        let holders = self.holders.iter().map(|(role, seen)| {
            let seen = seen.difference(nodes).copied().collect();
            (role.clone(), seen)
        });
        View {
            members: members.map(|(&node, &epoch)| (node, epoch)).collect(),
            holders: holders.collect(),
        }
    }
}

/// The live nodes and their roles, which every view has to match.
#[derive(Debug, Default)]
pub struct Truth {
    incarnations: BTreeMap<NodeId, Epoch>,
    holders: BTreeMap<RoleName, BTreeSet<NodeId>>,
    /// Nodes of which a view may say anything.
    excused: BTreeSet<NodeId>,
}

impl Truth {
    pub(super) fn new(
        incarnations: impl Iterator<Item = (NodeId, Epoch, BTreeSet<RoleName>)>,
        excused: BTreeSet<NodeId>,
    ) -> Self {
        let mut truth = Truth {
            excused,
            ..Truth::default()
        };
        for (node, epoch, roles) in incarnations {
            truth.incarnations.insert(node, epoch);
            for role in roles {
                truth.holders.entry(role).or_default().insert(node);
            }
        }
        truth
    }

    /// Whether a node's view matches the truth, given the node, its peers in the order of their ids, and the holders that it sees.
    ///
    /// This is a fast check, which a large mesh runs a million times; if it fails, [`Truth::differs`] decides.
    pub(crate) fn is_seen(
        &self,
        own: NodeId,
        own_epoch: Epoch,
        mut others: impl Iterator<Item = (NodeId, Epoch)>,
        mut holders: impl Iterator<Item = (RoleName, Vec<NodeId>)>,
    ) -> bool {
        let seen = |(&node, &epoch): (&NodeId, &Epoch)| {
            if node == own {
                epoch == own_epoch
            } else {
                others.next() == Some((node, epoch))
            }
        };
        let itself = self.excused.is_empty() && self.incarnations.contains_key(&own);
        let all = itself && self.incarnations.iter().all(seen) && others.next().is_none();
        let no_holders = BTreeSet::new();
        all && holders.all(|(role, seen)| {
            let held = self.holders.get(&role).unwrap_or(&no_holders);
            held.iter().eq(&seen)
        })
    }

    /// What a view says and what is true, at the first point where they differ.
    #[must_use]
    pub fn differs(&self, view: &View) -> Option<(String, String)> {
        if self.excused.is_empty() {
            return self.difference(view);
        }
        self.difference(&view.without(&self.excused))
    }

    fn difference(&self, view: &View) -> Option<(String, String)> {
        if self.incarnations != view.members {
            return Some((members(&view.members), members(&self.incarnations)));
        }
        let no_holders = BTreeSet::new();
        view.holders.iter().find_map(|(role, seen)| {
            let held = self.holders.get(role).unwrap_or(&no_holders);
            (held != seen).then(|| (holders(role, seen), holders(role, held)))
        })
    }
}

fn members(incarnations: &BTreeMap<NodeId, Epoch>) -> String {
    let mut text = format!("{} members:", incarnations.len());
    for (node, epoch) in incarnations {
        // Writing to a string cannot fail.
        let _ = write!(text, " {node} in epoch {epoch}");
    }
    text
}

fn holders(role: &RoleName, nodes: &BTreeSet<NodeId>) -> String {
    let mut text = format!("{} holders of {role:?}:", nodes.len());
    for node in nodes {
        // Writing to a string cannot fail.
        let _ = write!(text, " {node}");
    }
    text
}
