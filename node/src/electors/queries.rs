//! Single queries to the electors, for callers that need a reply only occasionally and so bypass the agent.

use std::pin::pin;
use std::time::Duration;

use rolecast_membership::RoleName;
use rolecast_quorum::{Query, QueryReply, Request, Status};
use tokio::time::Instant;

use super::agent::ask;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;

/// How long a node that has just started looks for electors.
const FOUND_WITHIN: Duration = Duration::from_secs(3);
/// The timeout of a query to one elector.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);
/// An elector that does not answer for this long is reported as silent.
const SILENT_AFTER: Duration = Duration::from_millis(1_000);
/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Whether there may be electors; waits a moment for the first ones, and for as long as a join makes progress.
///
/// Returns true for a node that has not found its mesh, since that mesh may have electors.
pub(crate) async fn may_have_electors(core: &Core) -> bool {
    if core.electors().were_seen() {
        return true;
    }
    let mut electors = core.electors().watch_seats();
    let mut closed = core.watch_closed();
    let found = async {
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => false,
            found = electors.wait_for(|seats| *seats != 0) => found.is_ok(),
        }
    };
    let mut found = pin!(found);
    if let Some(found) = core.timeout_at(deadline_in(FOUND_WITHIN), &mut found).await {
        return found;
    }
    tokio::select! {
        biased;
        found = found => found,
        () = core.wait_for_join() => core.is_joining(),
    }
}

/// Queries the electors in turn until one can answer.
pub(super) async fn ask_until(core: &Core, query: &Query, deadline: Instant) -> Option<QueryReply> {
    loop {
        for seat in core.electors().seats() {
            let within = deadline.min(deadline_in(ANSWERED_WITHIN + core.electors().timing.slack));
            let request = Request {
                query: query.clone(),
                forward: true,
            };
            match ask(core, seat, request, within).await {
                None
                | Some(
                    QueryReply::NotLeader { .. } | QueryReply::NoQuorum | QueryReply::RetryLater,
                ) => {}
                reply => return reply,
            }
        }
        if Instant::now() + PAUSE >= deadline {
            core.pause(deadline.saturating_duration_since(Instant::now()))
                .await;
            return None;
        }
        core.pause(PAUSE).await;
    }
}

/// Waits until this node sees the owner of a unique role among the role's holders. Returns false if no owner is expected, or on timeout.
pub(crate) async fn wait_for_owner(core: &Core, role: &RoleName, deadline: Instant) -> bool {
    let channel = core.channel(Ok(role.clone()));
    loop {
        let query = Query::Owner(role.clone());
        // Most roles are not unique, and their senders should not wait long to learn that.
        let within = deadline.min(deadline_in(ANSWERED_WITHIN + core.electors().timing.slack));
        let Some(QueryReply::Owner { grant, is_claimed }) = ask_until(core, &query, within).await
        else {
            return false;
        };
        if !is_claimed {
            return false;
        }
        let holders = core.timeout_at(deadline, channel.callable()).await;
        let holders = holders.unwrap_or_default();
        if grant.is_some_and(|grant| holders.contains(&grant.client.node)) {
            return true;
        }
        if Instant::now() + PAUSE >= deadline {
            return false;
        }
        core.pause(PAUSE).await;
    }
}

/// Asks the electors in these seats at once; the answers are in the order of the seats.
pub(super) async fn ask_all(
    core: &Core,
    seats: Vec<u8>,
    query: &Query,
) -> Vec<(u8, Option<QueryReply>)> {
    let mut asked = FutureSet::new();
    for &seat in &seats {
        let core = core.clone();
        let request = query.clone().into();
        asked.push(async move {
            let deadline = deadline_in(SILENT_AFTER + core.electors().timing.slack);
            (seat, ask(&core, seat, request, deadline).await)
        });
    }
    let mut replies = Vec::new();
    while replies.len() < seats.len() {
        replies.extend(asked.next().await);
    }
    replies.sort_unstable_by_key(|(seat, _)| *seat);
    replies
}

/// The status of the elector in each taken seat, if it answers.
pub(super) async fn statuses(core: &Core) -> Vec<(u8, Option<Status>)> {
    let replies = ask_all(core, core.electors().seats(), &Query::Status).await;
    let status = |(seat, reply)| match reply {
        Some(QueryReply::Status(status)) => (seat, Some(status)),
        _ => (seat, None),
    };
    replies.into_iter().map(status).collect()
}
