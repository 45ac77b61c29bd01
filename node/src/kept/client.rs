//! How a query is repeated until the leading keeper answers it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{ConsumerId, DEFAULT_CONSUMER, Query, Reply, Trouble};
use rolecast_membership::{INTERNAL_PREFIX, NodeId, Right, RoleName, RoleNameError};
use tokio::time::Instant;

use super::finding::KnownLeader;
use super::{KeptError, keeper_channel};
use crate::error::{NotSent, SendError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::Timeout;
use crate::runtime::{decode, encode};

/// The timeout of a query's first try. It doubles after each try without a reply, to allow for slow links and disks.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);
const DOUBLINGS_MAX: u32 = 3;
/// The time between two attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// The options of one query, and what its earlier tries have shown.
pub(super) struct Attempts {
    pub(super) unanswered: u32,
    /// Whether an earlier try may have taken effect.
    pub(super) is_unknown: bool,
    /// How long a keeper may delay its reply, as in a long poll.
    pub(super) wait: Duration,
    /// Whether a short query overtakes queued data.
    pub(super) is_urgent: bool,
    /// Whether a try outlasts its timeout and the deadline while a long query or reply is on its way.
    pub(super) awaits_transfer: bool,
    /// By how much the last try has outlasted its timeout.
    pub(super) overtime: Duration,
    /// Set if the query is for a particular store.
    pub(super) leader: Option<Arc<KnownLeader>>,
}

/// Checks that a role can have kept messages, and that this process may use it.
pub(super) fn checked_role(
    core: &Core,
    role: &Result<RoleName, RoleNameError>,
    right: Right,
) -> Result<RoleName, KeptError> {
    let role = role.clone()?;
    if role.as_str().contains('*')
        || role.is_narrowed()
        || role.as_str().starts_with(INTERNAL_PREFIX)
    {
        return Err(KeptError::invalid(
            "messages are kept for one role: not for a pattern, a place, a service, a broadcast or a role of the library",
        ));
    }
    match right {
        Right::Send => core.check_sending(&role)?,
        Right::Hold => core.check_holding(&role).map_err(crate::NotSent::from)?,
    }
    let name = DEFAULT_CONSUMER.to_owned();
    let consumer = ConsumerId { role, name };
    consumer.queue().map_err(KeptError::invalid)?;
    Ok(consumer.role)
}

/// How long a query to the keepers may take that sends no message, such as a lookup or a purge.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that this process may run operations on the whole store.
pub(super) fn check_operator(core: &Core, action: &str) -> Result<(), KeptError> {
    if core.is_unrestricted() {
        return Ok(());
    }
    Err(KeptError::invalid(format!(
        "only a process with the mesh secret and without restrictions may {action}"
    )))
}

/// Makes a query that changes nothing.
pub(super) async fn read(core: &Core, query: &Query) -> Result<Reply, KeptError> {
    let mut attempts = Attempts::new();
    attempts.awaits_transfer = true;
    let reply = attempts
        .until(core, query, deadline_in(QUERY_TIMEOUT))
        .await;
    reply.map_err(|error| match error {
        KeptError::Unknown { reason } => KeptError::Unavailable { reason },
        other => other,
    })
}

/// Makes a query that changes the store, and that is safe to repeat.
pub(super) async fn change(
    core: &Core,
    query: &Query,
    timeout: Duration,
) -> Result<Reply, KeptError> {
    let mut attempts = Attempts::new();
    let reply = attempts.until(core, query, deadline_in(timeout)).await;
    reply.map_err(|error| {
        if attempts.is_unknown {
            error.into_unknown()
        } else {
            error
        }
    })
}

impl Attempts {
    pub(super) fn new() -> Self {
        Attempts {
            unanswered: 0,
            is_unknown: false,
            wait: Duration::ZERO,
            is_urgent: false,
            awaits_transfer: false,
            overtime: Duration::ZERO,
            leader: None,
        }
    }

    /// Repeats a query until it is answered, cannot succeed, or times out.
    pub(super) async fn until(
        &mut self,
        core: &Core,
        query: &Query,
        deadline: Instant,
    ) -> Result<Reply, KeptError> {
        let query = encode(query);
        loop {
            match self.next(core, &query, deadline).await {
                Err(error) if is_transient(&error) && deadline_in(2 * PAUSE) < deadline => {
                    core.pause(PAUSE).await;
                }
                answered => return answered,
            }
        }
    }

    /// Makes one attempt. A reply that reports a failure becomes the error.
    pub(super) async fn next(
        &mut self,
        core: &Core,
        query: &Bytes,
        deadline: Instant,
    ) -> Result<Reply, KeptError> {
        let leader = self.leader.as_deref().unwrap_or(&core.keepers().leader);
        let node = leader.find(core, deadline).await?;
        let within = ANSWERED_WITHIN * (1 << self.unanswered.min(DOUBLINGS_MAX));
        let delay = leader.delay();
        let within = deadline.min(deadline_in(
            within + delay + self.wait + core.electors().timing.slack,
        ));
        let late_at = deadline_in(ANSWERED_WITHIN);
        let left = within.saturating_duration_since(Instant::now());
        let timeout = if self.awaits_transfer {
            Timeout::Stall(left)
        } else {
            Timeout::Total(left)
        };
        let reply = request(core, node, query.clone(), timeout, self.is_urgent).await;
        self.overtime = within.elapsed();
        if !delay.is_zero() && Instant::now() < late_at {
            leader.on_quick_answer();
        }
        let error = match reply {
            Ok(Reply::Elsewhere(_)) => KeptError::unavailable(Trouble::Electing),
            Ok(reply) => match into_result(reply) {
                Err(error) if is_transient(&error) => error,
                answered => return answered,
            },
            Err(error) => error,
        };
        if matches!(error, KeptError::Unknown { .. }) {
            self.unanswered += 1;
            self.is_unknown = true;
        }
        leader.forget(node);
        Err(error)
    }
}

/// Whether another attempt may succeed.
pub(super) fn is_transient(error: &KeptError) -> bool {
    use KeptError::{NoKeepers, Unavailable, Unknown};
    matches!(error, NoKeepers | Unavailable { .. } | Unknown { .. })
}

pub(super) fn into_result(reply: Reply) -> Result<Reply, KeptError> {
    Err(match reply {
        Reply::Unavailable(trouble) => KeptError::unavailable(trouble),
        Reply::Unknown => KeptError::Unknown {
            reason: "the keepers' leader has changed".to_owned(),
        },
        Reply::Full => KeptError::Full,
        Reply::Refused => KeptError::invalid("the keepers do not allow this process to do that"),
        Reply::Limit(limit) => KeptError::Limit {
            reason: limit.to_string(),
        },
        answer => return Ok(answer),
    })
}

/// Sends a query to one keeper.
pub(super) async fn ask(
    core: &Core,
    node: NodeId,
    query: Bytes,
    deadline: Instant,
) -> Result<Reply, KeptError> {
    let left = deadline.saturating_duration_since(Instant::now());
    request(core, node, query, Timeout::Total(left), false).await
}

async fn request(
    core: &Core,
    node: NodeId,
    query: Bytes,
    timeout: Timeout,
    is_urgent: bool,
) -> Result<Reply, KeptError> {
    match keeper_channel(core)
        .request(query)
        .to(node)
        .urgent(is_urgent)
        .within(timeout)
        .await
    {
        Ok(reply) => decode(&reply.payload).ok_or_else(KeptError::unexpected),
        Err(SendError::NotSent(error @ (NotSent::Closed(_) | NotSent::TooLarge { .. }))) => {
            Err(error.into())
        }
        Err(error) if error.may_have_arrived() => Err(KeptError::Unknown {
            reason: format!("the keeper at node {node} did not answer"),
        }),
        Err(_) => Err(KeptError::unavailable(format!(
            "the keeper at node {node} cannot be reached"
        ))),
    }
}
