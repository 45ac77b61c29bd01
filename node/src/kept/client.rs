//! How a query finds the leading keeper.
//!
//! A node that knows no leader asks all seats for their status, which changes nothing. Only a seat that says it leads gets the query.
//! So while the keepers are down, a message is known not to be stored.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{ConsumerId, DEFAULT_CONSUMER, KeeperStatus, Query, Reply, Trouble};
use rolecast_membership::{INTERNAL_PREFIX, NodeId, Right, RoleName, RoleNameError};
use rolecast_quorum::SEATS_MAX;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{KeptError, keeper_channel};
use crate::DEFAULT_TIMEOUT;
use crate::error::{NotSent, SendError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::runtime::future_set::FutureSet;

/// The timeout of a first attempt. It doubles with each one that gets no reply, for slow links and disks.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);
const DOUBLINGS_MAX: u32 = 3;
/// The timeout of a query for a keeper's status.
const STATUS_WITHIN: Duration = Duration::from_millis(750);
/// The time between two attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// What a node knows of the leader.
#[derive(Default)]
pub(super) struct KnownLeader {
    /// Its seat; 0 if that is unknown.
    seat: AtomicU8,
    /// Held during a search. It has the last failure, which answers the queries that have waited for it.
    search: Mutex<Option<(Instant, KeptError)>>,
}

/// The attempts of one query.
pub(super) struct Attempts {
    unanswered: u32,
    /// Whether one of them may have taken effect.
    pub(super) is_unknown: bool,
    /// How long a keeper may hold the query.
    pub(super) wait: Duration,
    /// Whether the keepers of earlier releases refuse the query, because they do not know it.
    pub(super) needs_upgrade: bool,
}

/// One seat's answer to a query for its status.
pub(super) struct Probe {
    pub(super) seat: u8,
    pub(super) node: NodeId,
    pub(super) status: Option<KeeperStatus>,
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

/// Checks that this process may do what concerns the whole store.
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
    let reply = Attempts::new()
        .until(core, query, deadline_in(DEFAULT_TIMEOUT))
        .await;
    reply.map_err(|error| match error {
        KeptError::Unknown { reason } => KeptError::Unavailable { reason },
        other => other,
    })
}

/// Makes a query that may be repeated.
pub(super) async fn change(
    core: &Core,
    query: &Query,
    timeout: Duration,
) -> Result<Reply, KeptError> {
    let mut attempts = Attempts::new();
    let reply = attempts.until(core, query, deadline_in(timeout)).await;
    reply.map_err(|error| {
        // An upgrade is never undone, so no earlier attempt has got past it either.
        if attempts.is_unknown && error != KeptError::NeedsUpgrade {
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
            needs_upgrade: false,
        }
    }

    /// Repeats a query until it is answered, cannot succeed, or times out.
    pub(super) async fn until(
        &mut self,
        core: &Core,
        query: &Query,
        deadline: Instant,
    ) -> Result<Reply, KeptError> {
        self.needs_upgrade = !query.is_in_first_format();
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
        let leader = &core.keepers().leader;
        let seat = leader.find(core, deadline).await?;
        let within = ANSWERED_WITHIN * (1 << self.unanswered.min(DOUBLINGS_MAX));
        let within = deadline.min(deadline_in(
            within + self.wait + core.electors().timing.slack,
        ));
        let error = match ask(core, seat, query.clone(), within).await {
            Ok(Reply::Elsewhere(_)) => KeptError::unavailable(Trouble::Electing),
            // This node has checked its rights itself.
            Ok(Reply::Refused) if self.needs_upgrade => return Err(KeptError::NeedsUpgrade),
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
        // Another query may have found the next leader.
        let _ = (leader.seat).compare_exchange(seat, 0, Ordering::Relaxed, Ordering::Relaxed);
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
        Reply::NeedsUpgrade => KeptError::NeedsUpgrade,
        Reply::Refused => KeptError::invalid("the keepers do not allow this process to do that"),
        Reply::Limit(limit) => KeptError::Limit {
            reason: limit.to_string(),
        },
        answer => return Ok(answer),
    })
}

/// Sends a query to one seat.
pub(super) async fn ask(
    core: &Core,
    seat: u8,
    query: Bytes,
    deadline: Instant,
) -> Result<Reply, KeptError> {
    let within = deadline.saturating_duration_since(Instant::now());
    match keeper_channel(core, seat)
        .request(query)
        .timeout(within)
        .await
    {
        Ok(reply) => Reply::decode(&reply.payload).ok_or_else(KeptError::unexpected),
        Err(SendError::NotSent(error @ (NotSent::Closed(_) | NotSent::TooLarge { .. }))) => {
            Err(error.into())
        }
        Err(error) if error.may_have_arrived() => Err(KeptError::Unknown {
            reason: format!("keeper {seat} did not answer"),
        }),
        Err(_) => Err(KeptError::unavailable(format!(
            "keeper {seat} cannot be reached"
        ))),
    }
}

impl KnownLeader {
    async fn find(&self, core: &Core, deadline: Instant) -> Result<u8, KeptError> {
        let known = || Some(self.seat.load(Ordering::Relaxed)).filter(|seat| *seat > 0);
        if let Some(seat) = known() {
            return Ok(seat);
        }
        let began = Instant::now();
        let find = async {
            let mut failure = self.search.lock().await;
            if let Some(seat) = known() {
                return Ok(seat);
            }
            if let Some((_, error)) = failure.as_ref().filter(|(at, _)| *at > began) {
                return Err(error.clone());
            }
            let found = search(core).await;
            match &found {
                Ok(seat) => self.seat.store(*seat, Ordering::Relaxed),
                Err(error) => *failure = Some((Instant::now(), error.clone())),
            }
            found
        };
        let found = core.timeout_at(deadline, find).await;
        found.unwrap_or_else(|| {
            let last = self.search.try_lock().ok().and_then(|last| last.clone());
            Err(last.map_or_else(|| KeptError::unavailable(SILENT), |(_, error)| error))
        })
    }
}

const SILENT: &str = "no keeper answers";

/// Asks all seats; returns the leader's, or the most telling reason why there is none.
async fn search(core: &Core) -> Result<u8, KeptError> {
    let (mut probes, mut left) = probe_all(core).await?;
    let mut troubles = Vec::new();
    while left > 0 {
        for Probe { seat, status, .. } in probes.next().await {
            left -= 1;
            match status {
                Some(status) if status.is_leader => return Ok(seat),
                Some(status) => troubles.push(status.trouble.unwrap_or(Trouble::Electing)),
                None => {}
            }
        }
    }
    let urgency = |trouble: &Trouble| match trouble {
        Trouble::Foreign | Trouble::Resized(_) | Trouble::Stopped(_) => 4,
        Trouble::NeedsRecovery => 3,
        Trouble::Absent(_) | Trouble::NoMajority => 2,
        _ => 1,
    };
    let worst = troubles.into_iter().max_by_key(urgency);
    Err(worst.map_or_else(|| KeptError::unavailable(SILENT), KeptError::unavailable))
}

/// Asks every seat that is taken for its status; returns the answers to come, and their number.
pub(super) async fn probe_all(core: &Core) -> Result<(FutureSet<Probe>, usize), KeptError> {
    let mut probes = FutureSet::new();
    let mut count = 0;
    for seat in 1..=SEATS_MAX {
        let holders = keeper_channel(core, seat).holders().await;
        let holders = holders.map_err(|_| NotSent::Closed(core.closed_reason()))?;
        let (Some(&node), core) = (holders.first(), core.clone()) else {
            continue;
        };
        count += 1;
        probes.push(async move {
            let within = deadline_in(STATUS_WITHIN + core.electors().timing.slack);
            let status = match ask(&core, seat, encode(&Query::Status), within).await {
                Ok(Reply::Status(status)) => Some(status),
                _ => None,
            };
            Probe { seat, node, status }
        });
    }
    match count {
        0 if core.is_joining() => Err(KeptError::unavailable(
            "this node has not found its mesh: check its seeds and its secret",
        )),
        0 => Err(KeptError::NoKeepers),
        _ => Ok((probes, count)),
    }
}
