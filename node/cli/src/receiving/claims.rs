//! Roles that a listener owns when its turn comes.

use std::time::Duration;

use clap::Args;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{BoxStream, FuturesUnordered, SelectAll, StreamExt as _};
use rolecast::{
    Inbox, LostReason, Node, NodeId, Ownership, RegisterError, RegisterUnique, RoleName, UniqueRole,
};
use rolecast_gateway::describe::lost_reason;
use serde_json::json;

use crate::receiving::arrival_lines::{About, ArrivalLines};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::style::{BAD, DIM, GOOD, NAME, WARNING};

/// The lease of the roles that a command owns.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct LeaseOption {
    /// How long the owner keeps a role without a renewal from the electors, from 1s to 60s. A dead owner is replaced after about 1.25 times this. More than 2s needs an elector with a state directory [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = parse_lease)]
    lease: Option<Duration>,
}

impl LeaseOption {
    pub(crate) fn is_given(self) -> bool {
        self.lease.is_some()
    }

    /// A claim of a role with this lease.
    pub(crate) fn claim<'a>(self, node: &'a Node, role: &str) -> RegisterUnique<'a> {
        let claim = node.register_unique(role);
        match self.lease {
            Some(lease) => claim.lease(lease),
            None => claim,
        }
    }
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease = parse_duration(text)?;
    if (Duration::from_secs(1)..=Duration::from_secs(60)).contains(&lease) {
        Ok(lease)
    } else {
        Err(RegisterError::LeaseOutOfRange.to_string())
    }
}

/// What becomes of all the roles that a listener wants to own.
#[derive(Default)]
pub(crate) struct Claims {
    events: SelectAll<BoxStream<'static, (RoleName, Result<Ownership, RegisterError>)>>,
    owned: FuturesUnordered<BoxFuture<'static, (RoleName, u64, LostReason)>>,
}

/// What has become of one of them.
pub(crate) struct Turn {
    role: RoleName,
    what: What,
}

enum What {
    Owner { fence: u64 },
    Lost { fence: u64, reason: LostReason },
    Taken { by: NodeId, fence: u64 },
    NoQuorum,
    Refused(RegisterError),
}

impl Claims {
    /// Wants to own these roles.
    pub(crate) async fn make(
        node: &Node,
        roles: &[RoleName],
        lease: LeaseOption,
    ) -> Result<Self, Failure> {
        let mut claims = Claims::default();
        for role in roles {
            let unique = lease.claim(node, role.as_str()).await;
            let unique = unique.map_err(|error| Failure::failed(error.to_string()))?;
            let role = role.clone();
            let events = futures_util::stream::unfold(Some(unique), async |unique| {
                let mut unique: UniqueRole = unique?;
                Some(match unique.next().await {
                    Some(event) => (Ok(event), Some(unique)),
                    None => (Err(unique.refusal()?), None),
                })
            });
            let events = events.map(move |event| (role.clone(), event));
            claims.events.push(events.boxed());
        }
        Ok(claims)
    }

    /// The next change, with the inbox if a role is this node's own from now on; nothing if there are no claims. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<(Turn, Option<Inbox>)> {
        let (role, event) = tokio::select! {
            biased;
            Some((role, fence, reason)) = self.owned.next() => {
                let what = What::Lost { fence, reason };
                return Some((Turn { role, what }, None));
            }
            Some(event) = self.events.next() => event,
            else => return None,
        };
        let (what, inbox) = match event {
            Ok(Ownership::Owner(owner)) => {
                let fence = owner.fence();
                let lost = owner.lost();
                let role = role.clone();
                let lost = lost.map(move |reason| (role, fence, reason));
                self.owned.push(lost.boxed());
                (What::Owner { fence }, Some(owner.inbox()))
            }
            Ok(Ownership::Taken { by, fence }) => (What::Taken { by, fence }, None),
            Ok(Ownership::NoQuorum) => (What::NoQuorum, None),
            Err(refusal) => (What::Refused(refusal), None),
        };
        Some((Turn { role, what }, inbox))
    }
}

impl Turn {
    /// The role, and its fence while this node owns it.
    pub(crate) fn fence(&self) -> (&RoleName, Option<u64>) {
        let fence = match self.what {
            What::Owner { fence } => Some(fence),
            What::Lost { .. } | What::Taken { .. } | What::NoQuorum | What::Refused(_) => None,
        };
        (&self.role, fence)
    }

    /// Adds a line about it, or fails if the electors have refused the claim.
    pub(crate) fn write(&self, lines: &mut ArrivalLines) -> Result<(), Failure> {
        let role = &self.role;
        let (event, style, details, sentence) = match &self.what {
            What::Owner { fence } => (
                "owner",
                GOOD,
                json!({ "fence": fence }),
                format!("this node owns {NAME}{role}{NAME:#} from now on, with fence {fence}"),
            ),
            What::Lost { fence, reason } => (
                "lost",
                BAD,
                json!({ "fence": fence, "reason": lost_reason(*reason) }),
                format!("this node owns {NAME}{role}{NAME:#} no longer: {reason}"),
            ),
            What::Taken { by, fence } => (
                "taken",
                DIM,
                json!({ "by": by.to_hex(), "fence": fence }),
                format!(
                    "{NAME}{by}{NAME:#} owns {NAME}{role}{NAME:#}, with fence {fence}; this node waits for its turn"
                ),
            ),
            What::Refused(refusal) => {
                return Err(Failure::failed(format!(
                    "{role} cannot be claimed: {refusal}"
                )));
            }
            What::NoQuorum => (
                "no-quorum",
                WARNING,
                json!({}),
                format!(
                    "nobody can say who owns {NAME}{role}{NAME:#}: no majority of the electors answers"
                ),
            ),
        };
        let about = About { event, style, role };
        lines.write_about(human::unix_ms(), about, details, &sentence)
    }
}
