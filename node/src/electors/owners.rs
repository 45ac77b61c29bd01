//! Lists the unique roles and their owners.

use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_quorum::{OwnerEntry, Query, QueryReply};

use super::queries::{ask_until, may_have_electors};
use crate::Node;
use crate::error::NO_ELECTORS;
use crate::runtime::clock::deadline_in;

/// Long enough for the electors to replace their leader.
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);

/// A unique role and its owner; see [`Node::owners`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnerInfo {
    /// The role; with its site, if it was claimed within one.
    pub role: RoleName,
    /// The owner.
    pub node: NodeId,
    /// The fence of this ownership.
    pub fence: u64,
    /// How long ago the role was granted.
    pub age: Duration,
    /// The owner's lease, as the electors count it.
    pub lease: Duration,
    /// How many other claims wait for the role.
    pub waiting: usize,
}

/// Why the owners are unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OwnersError {
    /// No node of the mesh is an elector.
    #[error("{NO_ELECTORS}")]
    NoElectors,
    /// No majority of the electors answers.
    #[error("no majority of the electors answers: `rolecast electors` shows them")]
    NoQuorum,
}

impl Node {
    /// Every unique role that has an owner, in the order of their names, as a majority of the electors confirms.
    ///
    /// Cancel safe: it only asks.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    /// for owner in node.owners().await? {
    ///     println!("{} owns {} with fence {}", owner.node, owner.role, owner.fence);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`OwnersError`] says why the electors gave no answer within three seconds.
    pub async fn owners(&self) -> Result<Vec<OwnerInfo>, OwnersError> {
        let core = &self.core();
        if !may_have_electors(core).await {
            return Err(OwnersError::NoElectors);
        }
        let mut owners: Vec<OwnerInfo> = Vec::new();
        loop {
            let after = owners.last().map(|owner| owner.role.clone());
            let deadline = deadline_in(ANSWERED_WITHIN + core.electors().timing.slack);
            let reply = ask_until(core, &Query::Owners(after.clone()), deadline).await;
            let Some(QueryReply::Owners(page)) = reply else {
                return Err(OwnersError::NoQuorum);
            };
            let is_more = page
                .last()
                .is_some_and(|last| Some(&last.grant.role) > after.as_ref());
            if !is_more || owners.len() >= OWNERS_MAX {
                return Ok(owners);
            }
            owners.extend(page.into_iter().map(describe));
        }
    }
}

/// The electors' limit on claims, which also bounds the number of owners.
const OWNERS_MAX: usize = 65_536;

fn describe(entry: OwnerEntry) -> OwnerInfo {
    OwnerInfo {
        role: entry.grant.role,
        node: entry.grant.client.node,
        fence: entry.grant.fence,
        age: Duration::from_millis(entry.age_ms),
        lease: entry.grant.client.lease.length(),
        waiting: entry.waiting,
    }
}
