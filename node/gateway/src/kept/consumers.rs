//! Workers that take the messages of a consumer, which to the library is a queue.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::{Filter, RoleName, Subscribe};
use tokio::time::Instant;

use super::PATIENCE;
use crate::api::Api;
use crate::headers;
use crate::problem::Problem;
use crate::query::{Query, WHERE};
use crate::submitting::set;
use crate::units::parse_back_off;

/// How long a `take` relies on an earlier one to have created its consumer. Another node may forget the consumer meanwhile.
const SUBSCRIBED_FOR: Duration = Duration::from_secs(2);
const SETTINGS: [&str; 4] = [WHERE, "attempts", "back_off", "in_order"];

/// The recent subscriptions by role and consumer, so that not every `take` costs a write to the keepers' disks.
#[derive(Default)]
pub(super) struct Consumers(Mutex<BTreeMap<(RoleName, String), Subscribed>>);

struct Subscribed {
    settings: Settings,
    queue: RoleName,
    at: Instant,
}

/// What is `None` stays as it was.
#[derive(PartialEq)]
struct Settings {
    filter: Option<Filter>,
    attempts: Option<u32>,
    back_off: Option<Range<Duration>>,
    is_in_order: Option<bool>,
}

impl Api {
    /// The queue from which a `take` gets its job. With `as`, this creates or changes the consumer.
    pub(crate) async fn queue_to_take(
        &self,
        role: RoleName,
        query: &Query,
    ) -> Result<RoleName, Problem> {
        let Some(name) = query.text("as") else {
            return match query.first_of(&SETTINGS) {
                None => Ok(role),
                Some(setting) => Err(Problem::malformed(format!(
                    "{setting} is a setting of a consumer of kept messages: add as=NAME, or as=default"
                ))),
            };
        };
        let (settings, kept) = (Settings::parse(query)?, self.node.kept(role.as_str()));
        let key = (role, name.to_owned());
        if let Some(known) = self.kept.consumers.all().get(&key)
            && known.settings == settings
            && known.at.elapsed() < SUBSCRIBED_FOR
        {
            return Ok(known.queue.clone());
        }
        let _caller = self.admit_caller()?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let queue = settings
            .apply(kept.consumer(name).timeout(PATIENCE))
            .await?;
        let mut all = self.kept.consumers.all();
        all.retain(|_, known| known.at.elapsed() < SUBSCRIBED_FOR);
        let subscribed = Subscribed {
            settings,
            queue: queue.clone(),
            at: Instant::now(),
        };
        all.insert(key, subscribed);
        Ok(queue)
    }
}

impl Consumers {
    pub(super) fn forget(&self, role: RoleName, name: &str) {
        self.all().remove(&(role, name.to_owned()));
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<(RoleName, String), Subscribed>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
