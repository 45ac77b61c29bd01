//! Consumers: durable subscriptions, and the workers that compete for their messages.

use std::fmt;
use std::future::IntoFuture;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use rolecast_kept::{ConsumerId, ConsumerSettings, LEASES, Start, Tuning};
use rolecast_membership::{RoleName, RoleNameError};
use rolecast_protocol::{Filter, HeaderError};
use rolecast_queue::BackOff;

use super::client::checked_role;
use super::{Admission, KeptError};
use crate::node::layer::{BoxFuture, Core};
use crate::{StartWorker, Worker};

/// The first message of a consumer that is [created](Subscribe::start_at) or [rewound](crate::Kept::rewind).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeptStart {
    /// The oldest one that is still stored.
    #[default]
    Oldest,
    /// The one at this position, or the next one after it.
    Position(u64),
    /// The first message that was stored at this time or later, by the keepers' clocks. A time in the future counts as [`New`](Self::New).
    Time(SystemTime),
    /// The first one that is at most this old. It does not depend on this machine's clock.
    Age(Duration),
    /// The next one that is stored.
    New,
}

impl From<KeptStart> for Start {
    fn from(start: KeptStart) -> Start {
        match start {
            KeptStart::Oldest => Start::Position(0),
            KeptStart::Position(position) => Start::Position(position),
            KeptStart::Time(time) => {
                let since_1970 = time
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap_or_default();
                Start::Time(millis(since_1970))
            }
            KeptStart::Age(age) => Start::Age(millis(age)),
            KeptStart::New => Start::New,
        }
    }
}

/// A consumer to be created or changed, to be awaited; see [`Kept::consumer`](crate::Kept::consumer).
///
/// It resolves to the name of the queue whose [workers](crate::Node::worker) get the consumer's messages.
/// A setting that is not given stays as it was, and one that is given applies at once, also to the workers that are running.
/// Dropped before it resolved, the consumer may or may not be changed.
#[must_use = "nothing happens before this is awaited"]
pub struct Subscribe {
    core: Core,
    role: Result<RoleName, RoleNameError>,
    name: String,
    filter: Option<Result<Filter, HeaderError>>,
    settings: ConsumerSettings,
    tuning: Tuning,
    start: KeptStart,
    timeout: Duration,
}

/// Defines the settings of a consumer, for a type that can borrow its [`Subscribe`] with `subscribe`.
macro_rules! consumer_setters {
    () => {
        /// Takes only messages whose header has this value, or begins with it if the value ends in `*`. The others count as finished.
        pub fn matching(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
            let filter = &mut self.subscribe().filter;
            let before = filter.take().unwrap_or(Ok(Filter::new()));
            *filter =
                Some(before.and_then(|filter| filter.matching(name.as_ref(), value.as_ref())));
            self
        }

        /// As [`matching`](Self::matching), for all conditions of a filter. An empty one removes the conditions that the consumer had, as a worker without a filter does.
        pub fn filter(mut self, filter: &Filter) -> Self {
            self.subscribe().filter.get_or_insert(Ok(Filter::new()));
            let conditions = filter.conditions();
            conditions.fold(self, |this, (name, value)| this.matching(name, value))
        }

        /// Sets how often a message may fail before it is a [dead letter](crate::Kept::dead). The default is 30, of which 3 may end with the death of the worker.
        pub fn attempts(mut self, attempts: u32) -> Self {
            self.subscribe().settings.attempts = Some(attempts.max(1));
            self
        }

        /// Sets the back-off after failed attempts: the pause doubles from the start of the range to its end. The default is a second to ten minutes.
        pub fn back_off(mut self, pauses: Range<Duration>) -> Self {
            self.subscribe().settings.back_off = Some(BackOff::doubling(pauses));
            self
        }

        /// Delivers one message at a time, in the order stored. One that is delayed or waits for a retry holds up the later ones.
        pub fn in_order(mut self) -> Self {
            self.subscribe().settings.is_in_order = Some(true);
            self
        }

        /// Undoes [`in_order`](Self::in_order).
        pub fn in_any_order(mut self) -> Self {
            self.subscribe().settings.is_in_order = Some(false);
            self
        }

        /// Sets how long the keepers wait for a worker that has gone silent, from 2 s to a day. The default is 15 s.
        ///
        /// The node renews the lease by itself, so a job may take any time. An ordered job is [cancelled](crate::Job::cancelled) if the keepers are unreachable for four fifths of a lease.
        /// After a cancellation or a time limit, an ordered job blocks the next job for up to one last lease of at least 10 s.
        pub fn lease(mut self, length: Duration) -> Self {
            self.subscribe().tuning.lease_ms = Some(millis(length));
            self
        }

        /// Removes the result of a job this long after it is done, instead of at the end of its time to live. Its ticket still reports that it is done.
        ///
        /// Only the [default consumer](crate::DEFAULT_CONSUMER) has results.
        pub fn keep_results(mut self, lifetime: Duration) -> Self {
            self.subscribe().tuning.results_ms = Some(millis(lifetime));
            self
        }

        /// Sets the first message of a new consumer. An existing consumer keeps its position; see [`Kept::rewind`](crate::Kept::rewind).
        pub fn start_at(mut self, start: KeptStart) -> Self {
            self.subscribe().start = start;
            self
        }

        /// Sets how long to wait for the keepers, in place of five seconds.
        pub fn timeout(mut self, timeout: Duration) -> Self {
            self.subscribe().timeout = timeout;
            self
        }
    };
}

impl Subscribe {
    pub(super) fn new(core: Core, role: Result<RoleName, RoleNameError>, name: String) -> Self {
        Subscribe {
            core,
            role,
            name,
            filter: None,
            settings: ConsumerSettings::default(),
            tuning: Tuning::default(),
            start: KeptStart::Oldest,
            timeout: super::client::QUERY_TIMEOUT,
        }
    }

    consumer_setters!();

    /// Validates the settings, and returns the state with which a worker checks in.
    pub(crate) fn into_admission(self) -> Result<Admission, KeptError> {
        let consumer = ConsumerId {
            role: checked_role(&self.core, &self.role, crate::Right::Hold)?,
            name: self.name,
        };
        if self
            .tuning
            .lease_ms
            .is_some_and(|ms| !LEASES.contains(&Duration::from_millis(ms)))
        {
            return Err(KeptError::invalid(
                "a consumer's lease is at least 2 s, and at most a day",
            ));
        }
        if self.tuning.results_ms.is_some() && consumer.name != crate::DEFAULT_CONSUMER {
            return Err(KeptError::invalid(
                "only the consumer `default` has results to keep",
            ));
        }
        Ok(Admission {
            core: self.core,
            queue: consumer.queue().map_err(KeptError::invalid)?,
            consumer,
            settings: ConsumerSettings {
                conditions: self.filter.transpose()?.as_ref().map(conditions_of),
                ..self.settings
            },
            start: self.start,
            tuning: self.tuning,
            missed: 0,
            timeout: self.timeout,
            era: None,
            is_waiting: false,
            is_forgotten: false,
        })
    }

    fn subscribe(&mut self) -> &mut Subscribe {
        self
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<RoleName, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let admission = self.into_admission()?;
            admission.subscribe().await?;
            admission.tune().await?;
            Ok(admission.queue)
        })
    }
}

impl fmt::Debug for Subscribe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribe")
            .field("role", &self.role)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<'a> StartWorker<'a> {
    /// Works on the role's [kept messages](crate::Channel::keep), for the consumer of this name.
    ///
    /// Each consumer gets every message at least once, and its workers compete for them.
    /// A consumer is created with the messages that are still stored, and stays until it is [forgotten](crate::Kept::forget).
    /// While the worker runs, it creates its consumer again after a [restore](crate::Node::recover_store).
    ///
    /// A consumer has one filter. A worker whose filter differs from that of the running workers logs a warning, and gets no jobs until those workers have gone.
    /// Meanwhile the messages that match either filter stay stored.
    ///
    /// The workers of the [default consumer](crate::DEFAULT_CONSUMER) are those of the queue with the role's name.
    pub fn kept_as(self, consumer: impl Into<String>) -> StartKeptWorker<'a> {
        StartKeptWorker {
            subscribe: Subscribe::new(self.node.core(), self.queue.clone(), consumer.into()),
            worker: self,
        }
    }
}

/// A consumer's worker to be started, to be awaited; see [`StartWorker::kept_as`].
///
/// A setting of the consumer that is not given stays as it was.
/// Dropped before it resolved, the node takes no jobs, but the consumer may exist.
#[must_use = "the node works on nothing before this is awaited"]
#[derive(Debug)]
pub struct StartKeptWorker<'a> {
    subscribe: Subscribe,
    worker: StartWorker<'a>,
}

impl StartKeptWorker<'_> {
    consumer_setters!();

    /// See [`StartWorker::at_once`].
    pub fn at_once(mut self, jobs: u32) -> Self {
        self.worker = self.worker.at_once(jobs);
        self
    }

    /// See [`StartWorker::rate`].
    pub fn rate(mut self, jobs_per_second: u32) -> Self {
        self.worker = self.worker.rate(jobs_per_second);
        self
    }

    /// See [`StartWorker::rate_per`].
    pub fn rate_per(mut self, jobs: u32, period: Duration) -> Self {
        self.worker = self.worker.rate_per(jobs, period);
        self
    }

    /// See [`StartWorker::time_limit`].
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.worker = self.worker.time_limit(limit);
        self
    }

    fn subscribe(&mut self) -> &mut Subscribe {
        &mut self.subscribe
    }
}

impl<'a> IntoFuture for StartKeptWorker<'a> {
    type Output = Result<Worker, KeptError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut admission = self.subscribe.into_admission()?;
            let has_local_rival = admission.core.has_open_worker(&admission.queue, None);
            self.worker.config.is_gated = !admission.request(has_local_rival).await?;
            self.worker.queue = Ok(admission.queue.clone());
            let worker = self.worker.await?;
            let core = admission.core.clone();
            core.spawn(admission.maintain(worker.gate()));
            Ok(worker)
        })
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn conditions_of(filter: &Filter) -> Vec<(String, String)> {
    let conditions = filter.conditions();
    conditions
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}
