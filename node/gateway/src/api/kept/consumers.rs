//! Workers that take the messages of a consumer, which to the library is a queue.
//!
//! A `take` must be admitted before it polls that queue: it waits while a live worker has another filter.
//! The leading keeper knows the workers on other nodes. It does not tell those of one node apart by their filters, so this file does.
//!
//! Only a worker's first take applies its settings; with `era`, a take says that it is not the first. Takes without a `worker` id are one worker for as long as they follow each other with equal settings.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderValue};
use rolecast::internal::{Admission, Mutex, SubscribeExt as _};
use rolecast::{Filter, Kept, KeptError, KeptStart, RoleName, Subscribe};
use rolecast_usage::units::{DefaultZone, parse_back_off, parse_since};
use tokio::time::{Instant, sleep, timeout};

use super::PATIENCE;
use crate::api::Api;
use crate::api::submitting::set;
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::query::{Query, WHERE};
use crate::jobs::WorkerKey;

/// How long a `take` relies on an earlier one to have checked in.
const SUBSCRIBED_FOR: Duration = Duration::from_secs(2);
/// How often an open `take` or a running job checks in with the leader, which may have been restored from a backup.
const CHECK_IN_EVERY: Duration = Duration::from_secs(3);
/// How often a `take` that is not admitted asks again.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// How long a client counts as a live worker after its last `take` or job. It exceeds [`SUBSCRIBED_FOR`], so a subscription that is reused is still protected from other filters.
const LIVE_FOR: Duration = Duration::from_secs(3);
/// How long a worker with an id is remembered after its last `take` or job, and how many idle ones a consumer has at most.
const REMEMBERED_FOR: Duration = Duration::from_secs(3_600);
const IDLE_MAX: usize = 1_024;
const SETTINGS: [&str; 10] = [
    WHERE,
    "era",
    "lease",
    "keep_results",
    "attempts",
    "back_off",
    "in_order",
    "from",
    "since",
    "new",
];

const OTHER_FILTER: &str = "a live worker of this consumer has another filter, so this take gets no messages until that worker is gone; to run both, give each its own name with as=NAME";
const START_IGNORED: &str = "the consumer exists and goes on where it was; to move it, POST /v1/kept/{role}/consumers/{consumer}/rewind";

/// The consumers for which this node has had workers recently, by role and name.
#[derive(Default)]
pub(super) struct Consumers(Mutex<BTreeMap<(RoleName, String), Arc<Consumer>>>);

#[derive(Default)]
struct Consumer {
    /// Requests take turns, so that two takes with different filters are not both admitted.
    turn: tokio::sync::Mutex<()>,
    /// By their ids.
    workers: Mutex<BTreeMap<Option<String>, Vec<Arc<Subscription>>>>,
}

/// One worker, with the settings with which it has started.
struct Subscription {
    settings: Settings,
    queue: RoleName,
    is_start_ignored: bool,
    admission: tokio::sync::Mutex<Admission>,
    standing: Mutex<Standing>,
}

#[derive(Default)]
struct Standing {
    /// When the leader was last asked; `None` if it has not admitted the worker.
    admitted_at: Option<Instant>,
    notice: Option<HeaderValue>,
    era: Option<u64>,
    /// Its admitted takes and unfinished jobs, and when the last one ended.
    active: usize,
    active_at: Option<Instant>,
    /// When a take has last ended, admitted or not.
    seen_at: Option<Instant>,
}

/// What is `None` stays as it was.
#[derive(PartialEq)]
pub(super) struct Settings {
    lease: Option<Duration>,
    keep_results: Option<Duration>,
    filter: Filter,
    attempts: Option<u32>,
    back_off: Option<Range<Duration>>,
    is_in_order: Option<bool>,
    start: Option<KeptStart>,
}

/// One `take` for a consumer.
#[derive(Clone)]
pub(crate) struct ConsumerTake {
    consumer: Arc<Consumer>,
    subscription: Arc<Subscription>,
    /// `None` while it is not admitted.
    presence: Option<Arc<Presence>>,
}

/// Counts a client as a live worker until this is dropped, and for [`LIVE_FOR`] afterwards.
struct Presence(Arc<Subscription>);

impl Api {
    /// With `as`, creates or changes the consumer, unless a live worker has another filter.
    pub(crate) async fn consumer_take(
        &self,
        worker: &WorkerKey,
        query: &Query,
    ) -> Result<Option<ConsumerTake>, Problem> {
        let Some(name) = query.text("as") else {
            return match query.first_of(&SETTINGS) {
                None => Ok(None),
                Some(setting) => Err(Problem::malformed(format!(
                    "{setting} is a setting of a consumer of kept messages: add as=NAME, or as=default"
                ))),
            };
        };
        let settings = Settings::parse(query)?;
        let era = query.number("era")?;
        let consumer = self.kept.consumers.entry(&worker.name, name);
        let subscription = match consumer.find(worker, &settings) {
            Some(known) => known,
            None => consumer.add(
                worker,
                self.new_subscription(&worker.name, name, settings, era)
                    .await?,
            ),
        };
        let mut take = ConsumerTake {
            consumer,
            subscription,
            presence: None,
        };
        if !take.enter_if_fresh() {
            let _caller = self.admit_caller()?;
            self.reach_keepers(&self.node.kept(worker.name.as_str()), PATIENCE)
                .await?;
            take.request().await?;
        }
        Ok(Some(take))
    }

    async fn new_subscription(
        &self,
        role: &RoleName,
        name: &str,
        settings: Settings,
        era: Option<u64>,
    ) -> Result<Subscription, Problem> {
        let _caller = self.admit_caller()?;
        let kept = self.node.kept(role.as_str());
        let admission = settings
            .apply(kept.consumer(name))
            .into_admission()?
            .started_in(era);
        Ok(Subscription {
            is_start_ignored: settings.start.is_some() && self.has_consumer(&kept, name).await?,
            settings,
            queue: admission.queue().clone(),
            admission: admission.into(),
            standing: Mutex::default(),
        })
    }

    async fn has_consumer(&self, kept: &Kept, name: &str) -> Result<bool, KeptError> {
        let info = self.ask_keepers(PATIENCE, kept.info()).await?;
        Ok(info.is_some_and(|info| info.consumers.iter().any(|consumer| consumer.name == name)))
    }
}

impl ConsumerTake {
    /// The queue whose workers get the consumer's messages.
    pub(crate) fn queue(&self) -> &RoleName {
        &self.subscription.queue
    }

    /// Asks until the take is admitted; returns false if it is not by `until`.
    pub(crate) async fn admitted(&mut self, until: Instant) -> Result<bool, KeptError> {
        while self.presence.is_none() {
            let left = until.saturating_duration_since(Instant::now());
            sleep(left.min(ASK_EVERY)).await;
            if left <= ASK_EVERY {
                break;
            }
            Box::pin(self.request()).await?;
        }
        Ok(self.presence.is_some())
    }

    /// Checks in with the leader, and resolves if the take is no longer admitted. Cancel safe.
    pub(crate) async fn displaced(&mut self) {
        while self.presence.is_some() {
            sleep(CHECK_IN_EVERY).await;
            // While the keepers are away, the take goes on waiting for a job.
            // The request is boxed, because this future is part of every job's task, and few jobs last until a check-in.
            let _ = Box::pin(self.request()).await;
        }
    }

    /// Counts as a live worker, and checks in, for as long as a job of this take runs.
    pub(crate) async fn keep_alive(mut self) -> Infallible {
        // `displaced` may give up the take's own presence, but the job is still running.
        let _presence = self.presence.clone();
        self.displaced().await;
        pending().await
    }

    /// Tells the client why it got no message, and if its start had no effect.
    pub(crate) fn add_fields(&self, fields: &mut HeaderMap) {
        if self.presence.is_none() {
            fields.insert("rolecast-warning", HeaderValue::from_static(OTHER_FILTER));
        }
        let standing = self.subscription.standing.lock();
        if let Some(era) = standing.era {
            fields.insert("rolecast-era", era.into());
        }
        if let Some(notice) = &standing.notice {
            fields.insert("rolecast-notice", notice.clone());
        }
        if self.subscription.is_start_ignored {
            fields.insert(
                "rolecast-start-ignored",
                HeaderValue::from_static(START_IGNORED),
            );
        }
    }

    /// Asks the leader for admission, unless another take has just done so.
    async fn request(&mut self) -> Result<(), KeptError> {
        let consumer = Arc::clone(&self.consumer);
        let Ok(_turn) = timeout(PATIENCE, consumer.turn.lock()).await else {
            let reason = "no leader has answered in time".to_owned();
            return Err(KeptError::Unavailable { reason });
        };
        // Another take may have asked while this one waited for its turn.
        if self.enter_if_fresh() {
            return Ok(());
        }
        let subscription = Arc::clone(&self.subscription);
        let mut admission = subscription.admission.lock().await;
        let is_admitted = admission
            .request(consumer.has_rival(&subscription.settings.filter))
            .await?;
        let notice = admission.notice().and_then(|text| {
            text.replace(|char: char| !char.is_ascii(), "?")
                .try_into()
                .ok()
        });
        let mut standing = subscription.standing.lock();
        standing.admitted_at = is_admitted.then(Instant::now);
        standing.notice = notice;
        standing.era = admission.era();
        drop(standing);
        if !self.enter_if_fresh() {
            self.presence = None;
        }
        Ok(())
    }

    /// Counts as admitted if the leader has admitted its worker a moment ago.
    fn enter_if_fresh(&mut self) -> bool {
        let mut standing = self.subscription.standing.lock();
        let is_fresh = is_within(standing.admitted_at, SUBSCRIBED_FOR);
        if is_fresh && self.presence.is_none() {
            standing.active += 1;
            self.presence = Some(Arc::new(Presence(Arc::clone(&self.subscription))));
        }
        is_fresh
    }
}

impl Drop for ConsumerTake {
    fn drop(&mut self) {
        self.subscription.standing.lock().seen_at = Some(Instant::now());
    }
}

impl Consumers {
    /// Lets a `take` without an id create the consumer again, unless its worker is at work.
    pub(super) fn forget(&self, role: RoleName, name: &str) {
        if let Some(consumer) = self.0.lock().get(&(role, name.to_owned()))
            && let Some(unnamed) = consumer.workers.lock().get_mut(&None)
        {
            // Each take and each running job holds a reference.
            unnamed.retain(|own| Arc::strong_count(own) > 1);
        }
    }

    fn entry(&self, role: &RoleName, name: &str) -> Arc<Consumer> {
        let key = (role.clone(), name.to_owned());
        let mut all = self.0.lock();
        if !all.contains_key(&key) {
            let is_crowded = all.len() > IDLE_MAX;
            all.retain(|_, consumer| {
                Arc::strong_count(consumer) > 1 || consumer.forget_idle(is_crowded) > 0
            });
        }
        Arc::clone(all.entry(key).or_default())
    }
}

impl Consumer {
    fn find(&self, worker: &WorkerKey, settings: &Settings) -> Option<Arc<Subscription>> {
        let workers = self.workers.lock();
        let mut known = workers.get(&worker.id)?.iter();
        known
            .find(|own| own.settings == *settings && own.is_remembered(worker.id.is_some()))
            .cloned()
    }

    fn add(&self, worker: &WorkerKey, subscription: Subscription) -> Arc<Subscription> {
        if self.forget_idle(false) > IDLE_MAX {
            self.forget_idle(true);
        }
        // Another take of the same worker may have come first.
        self.find(worker, &subscription.settings)
            .unwrap_or_else(|| {
                let subscription = Arc::new(subscription);
                self.workers
                    .lock()
                    .entry(worker.id.clone())
                    .or_default()
                    .push(Arc::clone(&subscription));
                subscription
            })
    }

    /// Forgets the workers that have ended; returns how many are left.
    fn forget_idle(&self, is_crowded: bool) -> usize {
        let mut workers = self.workers.lock();
        workers.retain(|id, all| {
            all.retain(|own| own.is_remembered(id.is_some() && !is_crowded));
            !all.is_empty()
        });
        workers.values().map(Vec::len).sum()
    }

    fn has_rival(&self, filter: &Filter) -> bool {
        let workers = self.workers.lock();
        workers
            .values()
            .flatten()
            .any(|own| own.settings.filter != *filter && own.is_live())
    }
}

impl Subscription {
    fn is_live(&self) -> bool {
        let standing = self.standing.lock();
        standing.active > 0 || is_within(standing.active_at, LIVE_FOR)
    }

    fn is_remembered(self: &Arc<Self>, has_id: bool) -> bool {
        let time = if has_id { REMEMBERED_FOR } else { LIVE_FOR };
        Arc::strong_count(self) > 1 || is_within(self.standing.lock().seen_at, time)
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let mut standing = self.0.standing.lock();
        standing.active -= 1;
        standing.active_at = Some(Instant::now());
    }
}

impl Settings {
    pub(super) fn parse(query: &Query) -> Result<Self, Problem> {
        let filter = match query.all(WHERE).collect::<Vec<_>>()[..] {
            [""] => Filter::new(),
            _ => headers::filter(query)?,
        };
        let is_in_order = query.text("in_order").map(|_| query.flag("in_order"));
        let attempts = query.number("attempts")?;
        if attempts == Some(0) {
            return Err(Problem::malformed(
                "attempts=0: a message gets at least one attempt",
            ));
        }
        Ok(Settings {
            lease: query.duration("lease")?,
            keep_results: query.duration("keep_results")?,
            filter,
            attempts,
            back_off: query.parsed("back_off", parse_back_off)?,
            is_in_order: is_in_order.transpose()?,
            start: parse_start(query)?,
        })
    }

    pub(super) fn apply(&self, subscribe: Subscribe) -> Subscribe {
        let subscribe = set(subscribe.timeout(PATIENCE), self.start, Subscribe::start_at);
        let subscribe = set(subscribe, self.lease, Subscribe::lease);
        let subscribe = set(subscribe, self.keep_results, Subscribe::keep_results);
        let subscribe = subscribe.filter(&self.filter);
        let subscribe = set(subscribe, self.attempts, Subscribe::attempts);
        let subscribe = set(subscribe, self.back_off.clone(), Subscribe::back_off);
        match self.is_in_order {
            Some(true) => subscribe.in_order(),
            Some(false) => subscribe.in_any_order(),
            None => subscribe,
        }
    }
}

/// Reads `from`, `since` or `new`.
pub(super) fn parse_start(query: &Query) -> Result<Option<KeptStart>, Problem> {
    let starts = [
        query.number("from")?.map(KeptStart::Position),
        query.parsed("since", |text| parse_since(text, DefaultZone::Utc))?,
        query.flag("new")?.then_some(KeptStart::New),
    ];
    let mut given = starts.into_iter().flatten();
    match (given.next(), given.next()) {
        (start, None) => Ok(start),
        _ => Err(Problem::malformed(
            "from, since and new each name a start: give one",
        )),
    }
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}
