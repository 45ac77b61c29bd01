//! The resources below `/v1/kept`, with which people read and tidy the store.

use hyper::StatusCode;
use rolecast::internal::{NodeExt as _, PurgeExt as _};
use rolecast::{Kept, Purge, SendAgain};
use rolecast_usage::units::parse_bytes;
use tokio::sync::SemaphorePermit;

use super::consumers::{Settings, parse_start};
use super::{PATIENCE, add_fields};
use crate::api::submitting::set;
use crate::api::{Api, ApiResult, Call, accepts, no_content, object, raw};
use crate::describe::kept::{
    Consumer, DeadLetter, DeadLetters, Keeper, Keepers, KeptMessage, KeptMessages, KeptRole,
    KeptRoles, Purged, Readmitted, Retried, Rewound, SentAgain, StoreRecovery,
};
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::query::Query;

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;
/// A page ends early once it has this much.
const PAGE_BYTES: usize = 4 << 20;

impl Api {
    /// Counts a request as a caller. It refuses a body, whose sender expects it to narrow what is done.
    pub(super) fn admit_kept(&self, call: &Call<'_>) -> Result<[SemaphorePermit<'_>; 2], Problem> {
        if call.body.length() != Some(0) {
            return Err(Problem::malformed(
                "nothing was done: this resource takes no body, and its parameters go into the URL, as in purge?older=1d",
            ));
        }
        self.admit_caller()
    }

    /// Admits the caller as `admit_kept` does, and returns a handle on the role in the path.
    fn kept_of(&self, call: &Call<'_>) -> Result<(Kept, [SemaphorePermit<'_>; 2]), Problem> {
        let caller = self.admit_kept(call)?;
        Ok((self.node.kept(call.role()?.as_str()), caller))
    }

    pub(crate) async fn list_kept(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let (after, limit) = call.query.page()?;
        let list = async {
            let Some(role) = call.query.text("role") else {
                // The extra role shows whether there is a next page.
                return self
                    .node
                    .kept_roles_after(after, limit.saturating_add(1))
                    .await;
            };
            let info = self.node.kept(role).info().await?;
            Ok(Vec::from_iter(
                info.filter(|info| Some(&info.role) > after.as_ref()),
            ))
        };
        let roles = self.ask_keepers(PATIENCE, list).await?;
        let kept = roles.iter().take(limit).map(KeptRole::from).collect();
        let next = (roles.len() > limit).then(|| roles[limit - 1].role.to_string());
        Ok(object(&KeptRoles { kept, next }))
    }

    pub(crate) async fn keepers(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let keepers = self.node.keepers().await.iter().map(Keeper::from).collect();
        Ok(object(&Keepers { keepers }))
    }

    pub(crate) async fn readmit_keeper(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        self.programs.authorize("a keeper is readmitted")?;
        let seat = call.names[0]
            .parse()
            .ok()
            .filter(|seat| (1..=7).contains(seat));
        let seat = seat.ok_or_else(|| Problem::malformed("a seat is a number from 1 to 7"))?;
        let node = self.node.readmit_keeper(seat).await?;
        Ok(object(&Readmitted::new(seat, node)))
    }

    pub(crate) async fn recover_store(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let is_dry_run = call.query.flag("dry_run")?;
        let recovery = if is_dry_run {
            self.node.plan_store_recovery().await?
        } else {
            self.programs.authorize("a store is recovered")?;
            self.node.recover_store().await?
        };
        Ok(object(&StoreRecovery::new(&recovery, is_dry_run)))
    }

    pub(crate) async fn kept_role(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let Some(info) = self.ask_keepers(PATIENCE, kept.info()).await? else {
            let detail = format!("{} has no kept messages and no consumers", call.names[0]);
            return Err(Problem::not_found(detail));
        };
        Ok(object(&KeptRole::from(&info)))
    }

    pub(crate) async fn read_kept(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let mut page = Page::new(&call.query)?;
        let _permit = self.new_work_budget.reserve(PAGE_BYTES)?;
        let mut stored = kept.read(call.query.number("from")?.unwrap_or_default());
        let mut messages = Vec::new();
        while let Some(message) = self.ask_keepers(PATIENCE, stored.next()).await?
            && page.admit(&message)
        {
            messages.push(KeptMessage::from(&message));
        }
        let next = page.next;
        Ok(object(&KeptMessages { messages, next }))
    }

    pub(crate) async fn read_dead(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let mut page = Page::new(&call.query)?;
        let _permit = self.new_work_budget.reserve(PAGE_BYTES)?;
        let mut letters = kept.dead_from(call.query.number("from")?.unwrap_or_default());
        let mut dead = Vec::new();
        while let Some(letter) = self.ask_keepers(PATIENCE, letters.next()).await?
            && page.admit(&letter.message)
        {
            dead.push(DeadLetter::from(&letter));
        }
        let next = page.next;
        Ok(object(&DeadLetters { dead, next }))
    }

    pub(crate) async fn last(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let missing = || Problem::malformed("name the key: key=KEY");
        let key = call.query.text("key").ok_or_else(missing)?;
        let Some(message) = self.ask_keepers(PATIENCE, kept.last(key)).await? else {
            let detail = format!("no stored message has the key {key:?}");
            return Err(Problem::new(StatusCode::NOT_FOUND, "no-message", detail));
        };
        let mut response = if accepts(&call.parts.headers, "application/octet-stream") {
            raw(message.payload.clone(), message.headers())
        } else {
            object(&KeptMessage::from(&message))
        };
        add_fields(
            response.headers_mut(),
            message.position,
            &message.id,
            Some(key),
        );
        Ok(response)
    }

    pub(crate) async fn purge(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let purge = kept.purge().filter(&headers::filter(&call.query)?);
        let purge = if call.query.flag("finished")? {
            purge.finished()
        } else {
            purge
        };
        let purge = if call.query.flag("dead")? {
            purge.dead()
        } else {
            purge
        };
        let purge = set(purge, call.query.duration("older")?, Purge::older);
        let purge = set(purge, call.query.number("position")?, Purge::position);
        let is_dry_run = call.query.flag("dry_run")?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let (purged, unfinished) = if is_dry_run {
            let plan = purge.plan().await?;
            (plan.messages, Some(plan.unfinished))
        } else {
            (purge.await?, None)
        };
        Ok(object(&Purged { purged, unfinished }))
    }

    pub(crate) async fn again(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let again = set(kept.again(), call.query.text("as"), SendAgain::consumer);
        let again = set(again, call.query.number("position")?, SendAgain::position);
        self.reach_keepers(&kept, PATIENCE).await?;
        let again = again.await?;
        Ok(object(&SentAgain { again }))
    }

    pub(crate) async fn set_limit(&self, call: Call<'_>) -> ApiResult {
        let missing =
            || Problem::malformed("name the limit, such as bytes_max=1G; DELETE lifts it");
        let bytes_max = call.query.parsed("bytes_max", parse_bytes)?;
        self.limit(&call, Some(bytes_max.ok_or_else(missing)?))
            .await
    }

    pub(crate) async fn lift_limit(&self, call: Call<'_>) -> ApiResult {
        self.limit(&call, None).await
    }

    async fn limit(&self, call: &Call<'_>, bytes_max: Option<u64>) -> ApiResult {
        let (kept, _caller) = self.kept_of(call)?;
        if self.is_restricted() {
            let detail = "a restricted program cannot change a limit: ask the operator to run `rolecast kept limit`";
            return Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
        }
        self.reach_keepers(&kept, PATIENCE).await?;
        kept.limit(bytes_max).await?;
        Ok(no_content())
    }

    pub(crate) async fn set_consumer(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let name = &*call.names[1];
        let subscribe = Settings::parse(&call.query)?.apply(kept.consumer(name));
        self.reach_keepers(&kept, PATIENCE).await?;
        subscribe.await?;
        let mut consumers = kept
            .info()
            .await?
            .into_iter()
            .flat_map(|info| info.consumers);
        let own = consumers
            .find(|own| own.name == name)
            .ok_or_else(|| no_consumer(&call))?;
        Ok(object(&Consumer::from(&own)))
    }

    pub(crate) async fn set_paused(&self, call: Call<'_>, is_paused: bool) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let name = &*call.names[1];
        self.reach_keepers(&kept, PATIENCE).await?;
        let exists = if is_paused {
            kept.pause(name).await?
        } else {
            kept.resume(name).await?
        };
        exists.then(no_content).ok_or_else(|| no_consumer(&call))
    }

    pub(crate) async fn retry_now(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let retried = kept.retry_now(&*call.names[1]).await?;
        let retried = retried.ok_or_else(|| no_consumer(&call))?;
        Ok(object(&Retried { retried }))
    }

    pub(crate) async fn rewind(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let missing = || Problem::malformed("say where to go back to: from=POSITION or since=2h");
        let start = parse_start(&call.query)?.ok_or_else(missing)?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let rewound = kept.rewind(&*call.names[1], start).await?;
        let rewound = rewound.ok_or_else(|| no_consumer(&call))?;
        Ok(object(&Rewound { rewound }))
    }

    pub(crate) async fn forget(&self, call: Call<'_>) -> ApiResult {
        let (kept, _caller) = self.kept_of(&call)?;
        let name = &*call.names[1];
        self.reach_keepers(&kept, PATIENCE).await?;
        // The cache is cleared even after an error, because the keepers may have made the change.
        let existed = kept.forget(name).await;
        self.kept.consumers.forget(call.role()?, name);
        existed?.then(no_content).ok_or_else(|| no_consumer(&call))
    }
}

fn no_consumer(call: &Call<'_>) -> Problem {
    let detail = format!("{} has no consumer named {}", call.names[0], call.names[1]);
    Problem::new(StatusCode::NOT_FOUND, "no-consumer", detail)
}

/// Part of a list by position.
#[derive(Default)]
struct Page {
    items: usize,
    limit: usize,
    bytes: usize,
    last: Option<u64>,
    /// The position of the first item that had no room.
    next: Option<u64>,
}

impl Page {
    fn new(query: &Query) -> Result<Self, Problem> {
        match query.number("limit")?.unwrap_or(LIMIT_DEFAULT) {
            0 => Err(Problem::malformed(
                "limit=0: a page has at least one message",
            )),
            limit => Ok(Page {
                limit: limit.min(LIMIT_MAX),
                ..Page::default()
            }),
        }
    }

    /// Whether a message belongs on this page. The dead letters of one position stay together, because the next page begins at a position.
    fn admit(&mut self, message: &rolecast::KeptMessage) -> bool {
        let is_full = self.items >= self.limit || self.bytes >= PAGE_BYTES;
        if is_full && self.last != Some(message.position) {
            self.next = Some(message.position);
            return false;
        }
        self.items += 1;
        self.bytes += message.payload.len();
        self.last = Some(message.position);
        true
    }
}
