//! Workers that take the messages of a consumer, which to the library is a queue.
//!
//! A `take` must be admitted before it polls that queue: it waits while a live worker has another filter.
//! The leading keeper knows the workers on other nodes. It does not tell those of one node apart by their filters, so this file does.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderValue};
use rolecast::{Admission, Filter, Kept, KeptError, KeptStart, RoleName, Subscribe};
use rolecast_usage::units::{parse_back_off, parse_since};
use tokio::time::{Instant, sleep, timeout};

use super::PATIENCE;
use crate::api::Api;
use crate::api::submitting::set;
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::query::{Query, WHERE};

/// How long a `take` relies on an earlier one to have created its consumer. Another node may forget the consumer meanwhile.
const SUBSCRIBED_FOR: Duration = Duration::from_secs(2);
/// How often an open `take` or a running job checks in with the leader, which may have been restored from a backup.
const CHECK_IN_EVERY: Duration = Duration::from_secs(3);
/// How often a `take` that is not admitted asks again.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// How long a client counts as a live worker after its last `take` or job. It exceeds [`SUBSCRIBED_FOR`], so a subscription that is reused is still protected from other filters.
const LIVE_FOR: Duration = Duration::from_secs(3);
const SETTINGS: [&str; 7] = [
    WHERE, "attempts", "back_off", "in_order", "from", "since", "new",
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
    /// The last admitted subscription, so that not every `take` costs a write to the keepers' disks.
    latest: Mutex<Option<(Instant, Arc<Subscription>)>>,
    workers: Mutex<Vec<Workers>>,
}

/// The admitted clients that have asked for one filter.
struct Workers {
    filter: Option<Filter>,
    /// Their open takes and unfinished jobs.
    active: usize,
    last_active: Instant,
}

/// What takes with equal settings share.
struct Subscription {
    settings: Settings,
    queue: RoleName,
    is_start_ignored: bool,
    admission: tokio::sync::Mutex<Admission>,
    /// When the leader was last asked; `None` if it has not admitted the subscription.
    admitted_at: Mutex<Option<Instant>>,
}

/// What is `None` stays as it was.
#[derive(PartialEq)]
struct Settings {
    filter: Option<Filter>,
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
struct Presence {
    consumer: Arc<Consumer>,
    filter: Option<Filter>,
}

impl Api {
    /// With `as`, creates or changes the consumer, unless a live worker has another filter.
    pub(crate) async fn consumer_take(
        &self,
        role: &RoleName,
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
        let start = settings.start;
        let consumer = self.kept.consumers.entry(role, name);
        if let Some(take) = consumer.reuse(&settings) {
            return Ok(Some(take));
        }
        let _caller = self.admit_caller()?;
        let kept = self.node.kept(role.as_str());
        self.reach_keepers(&kept, PATIENCE).await?;
        let is_start_ignored = start.is_some() && self.has_consumer(&kept, name).await?;
        let subscribe = settings.apply(kept.consumer(name).timeout(PATIENCE));
        let admission = set(subscribe, start, Subscribe::start_at).into_admission()?;
        let subscription = Arc::new(Subscription {
            settings,
            queue: admission.queue().clone(),
            is_start_ignored,
            admission: admission.into(),
            admitted_at: Mutex::default(),
        });
        let mut take = ConsumerTake {
            consumer,
            subscription,
            presence: None,
        };
        take.request().await?;
        Ok(Some(take))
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
            self.request().await?;
        }
        Ok(self.presence.is_some())
    }

    /// Checks in with the leader, and resolves if the take is no longer admitted. Cancel safe.
    pub(crate) async fn displaced(&mut self) {
        while self.presence.is_some() {
            sleep(CHECK_IN_EVERY).await;
            // While the keepers are away, the take goes on waiting for a job.
            let _ = self.request().await;
        }
    }

    /// Counts as a live worker, and checks in, for as long as a job of this take runs.
    pub(crate) async fn attend(mut self) -> Infallible {
        let _presence = self.presence.clone();
        self.displaced().await;
        pending().await
    }

    /// Tells the client why it got no message, and if its start had no effect.
    pub(crate) fn add_fields(&self, fields: &mut HeaderMap) {
        if self.presence.is_none() {
            fields.insert("rolecast-warning", HeaderValue::from_static(OTHER_FILTER));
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
        let subscription = Arc::clone(&self.subscription);
        if self.presence.is_none()
            && let Some(take) = consumer.reuse(&subscription.settings)
        {
            *self = take;
            return Ok(());
        }
        let admitted_at = *lock(&subscription.admitted_at);
        if self.presence.is_some() && admitted_at.is_some_and(|at| at.elapsed() < SUBSCRIBED_FOR) {
            return Ok(());
        }
        let filter = subscription.settings.filter.as_ref();
        let mut admission = subscription.admission.lock().await;
        let is_admitted = admission.request(consumer.has_rival(filter)).await?;
        *lock(&subscription.admitted_at) = is_admitted.then(Instant::now);
        if !is_admitted {
            self.presence = None;
        } else if self.presence.is_none() {
            self.presence = Some(Presence::new(&consumer, filter));
            *lock(&consumer.latest) = Some((Instant::now(), Arc::clone(&subscription)));
        }
        Ok(())
    }
}

impl Consumers {
    /// Makes the next `take` create the consumer again.
    pub(super) fn forget(&self, role: RoleName, name: &str) {
        if let Some(consumer) = lock(&self.0).get(&(role, name.to_owned())) {
            *lock(&consumer.latest) = None;
        }
    }

    fn entry(&self, role: &RoleName, name: &str) -> Arc<Consumer> {
        let key = (role.clone(), name.to_owned());
        let mut all = lock(&self.0);
        if !all.contains_key(&key) {
            all.retain(|_, consumer| {
                Arc::strong_count(consumer) > 1
                    || lock(&consumer.workers).iter().any(Workers::is_live)
            });
        }
        Arc::clone(all.entry(key).or_default())
    }
}

impl Consumer {
    /// An admitted take, if one with these settings has subscribed a moment ago.
    fn reuse(self: &Arc<Self>, settings: &Settings) -> Option<ConsumerTake> {
        let (subscribed_at, subscription) = lock(&self.latest).clone()?;
        let is_usable = subscription.settings == *settings
            && subscribed_at.elapsed() < SUBSCRIBED_FOR
            && lock(&subscription.admitted_at).is_some();
        is_usable.then(|| ConsumerTake {
            consumer: Arc::clone(self),
            subscription,
            presence: Some(Presence::new(self, settings.filter.as_ref())),
        })
    }

    /// A client that names no filter is a rival too, because it relies on the filter that the consumer has.
    fn has_rival(&self, filter: Option<&Filter>) -> bool {
        let all = lock(&self.workers);
        all.iter()
            .any(|workers| workers.is_live() && workers.filter.as_ref() != filter)
    }
}

impl Workers {
    fn is_live(&self) -> bool {
        self.active > 0 || self.last_active.elapsed() < LIVE_FOR
    }
}

impl Presence {
    fn new(consumer: &Arc<Consumer>, filter: Option<&Filter>) -> Arc<Self> {
        let mut all = lock(&consumer.workers);
        all.retain(Workers::is_live);
        match all
            .iter_mut()
            .find(|workers| workers.filter.as_ref() == filter)
        {
            Some(workers) => workers.active += 1,
            None => all.push(Workers {
                filter: filter.cloned(),
                active: 1,
                last_active: Instant::now(),
            }),
        }
        Arc::new(Presence {
            consumer: Arc::clone(consumer),
            filter: filter.cloned(),
        })
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let mut all = lock(&self.consumer.workers);
        if let Some(workers) = all.iter_mut().find(|workers| workers.filter == self.filter) {
            workers.active -= 1;
            workers.last_active = Instant::now();
        }
    }
}

impl Settings {
    fn parse(query: &Query) -> Result<Self, Problem> {
        let filter = match query.all(WHERE).collect::<Vec<_>>()[..] {
            [] => None,
            [""] => Some(Filter::new()),
            _ => Some(headers::filter(query)?),
        };
        let is_in_order = query.text("in_order").map(|_| query.flag("in_order"));
        let attempts = query.number("attempts")?;
        if attempts == Some(0) {
            return Err(Problem::malformed(
                "attempts=0: a message gets at least one attempt",
            ));
        }
        Ok(Settings {
            filter,
            attempts,
            back_off: query.parsed("back_off", parse_back_off)?,
            is_in_order: is_in_order.transpose()?,
            start: parse_start(query)?,
        })
    }

    fn apply(&self, subscribe: Subscribe) -> Subscribe {
        let subscribe = set(subscribe, self.filter.as_ref(), Subscribe::filter);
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
        query.parsed("since", parse_since)?,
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while a lock is held leaves its data well-formed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
