//! Storing messages and jobs.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{GROUP_HEADER, Kind, Message, Properties, StoreOptions, TIMEOUT_HEADER};
use rolecast_membership::{RoleName, RoleNameError};

use super::batching::{Placed, store};
use super::client::checked_role;
use super::consumer::millis;
use super::options::{JobOptions, KeepOptions, Spelling, UNAWAITED_TIME_TO_LIVE};
use super::{KeptError, KeptReceipt, KeptTicket};
use crate::error::NotSent;
use crate::node::layer::{BoxFuture, Core, Draft, header_setters};
use crate::runtime::timeout::Timeout;
use crate::{Channel, DEFAULT_TIMEOUT, Envelope, Headers, JobResult, Outgoing, Submit};

/// The longest payload of a kept message, and the longest result of a kept job: 1 MiB.
pub const KEPT_BYTES_MAX: usize = rolecast_kept::PAYLOAD_BYTES_MAX;

impl Channel {
    /// Keeps this role's messages on the [keepers'](crate::NodeBuilder::store) disks, until every [consumer](crate::StartWorker::kept_as) has finished with them or their time to live ends.
    ///
    /// They go to consumers only, not to the inboxes of the role's holders.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// let node = builder.elector(1, 1).store(directory.path()).start().await?;
    ///
    /// let orders = node.channel("orders").keep(Duration::from_secs(7 * 24 * 3600));
    /// let receipt = orders.multicast("17 shoes").id("order-17").await?;   // on disk, though nobody listens
    ///
    /// let mut billing = node.worker("orders").kept_as("billing").await?;
    /// let job = billing.next().await.ok_or("the node is up")?;
    /// assert_eq!(job.payload(), "17 shoes");
    /// job.done("").await?;
    /// receipt.taken().await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn keep(self, time_to_live: Duration) -> KeptChannel {
        KeptChannel {
            core: self.core(),
            role: self.checked_role(),
            time_to_live,
            is_history: false,
        }
    }
}

/// A channel whose messages are kept on disk; see [`Channel::keep`].
#[derive(Clone)]
pub struct KeptChannel {
    core: Core,
    role: Result<RoleName, RoleNameError>,
    time_to_live: Duration,
    is_history: bool,
}

impl KeptChannel {
    /// Keeps each message for its whole time to live. Otherwise a message that its consumers have finished is evicted when the store needs its room.
    #[must_use]
    pub fn history(self) -> Self {
        KeptChannel {
            is_history: true,
            ..self
        }
    }

    /// Stores a message for every consumer of the role; resolves when a majority of the keepers has synced it.
    ///
    /// The messages of one node are stored in the order in which they are first polled, so many may be in flight.
    pub fn multicast(&self, payload: impl Into<Bytes>) -> KeptMulticast<'_> {
        KeptMulticast {
            channel: self,
            draft: MessageDraft::new(payload.into(), Draft::EMPTY, self.time_to_live),
        }
    }
}

impl fmt::Debug for KeptChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptChannel")
            .field("role", &self.role)
            .field("time_to_live", &self.time_to_live)
            .finish_non_exhaustive()
    }
}

/// What messages and jobs have in common.
#[derive(Clone, Debug)]
struct MessageDraft {
    payload: Bytes,
    headers: Draft,
    options: KeepOptions,
    frees_id: bool,
    timeout: Timeout,
    /// How long a job may take, from when it is due.
    done_within: Option<Duration>,
}

/// Defines the setters of a [`MessageDraft`] in the field `draft`.
macro_rules! draft_setters {
    () => {
        header_setters!(draft.headers);

        /// Sets the id, of up to 256 bytes. A role stores one message for each id, so sending again is safe.
        ///
        /// The keepers remember an id for 24 hours, and one id for each KiB of the [store](crate::NodeBuilder::store_max), but at least 100,000. Beyond that, the role with the most ids loses its oldest, and [`has_evicted_id`](crate::KeptReceipt::has_evicted_id) tells its sender.
        /// A job that waits never loses its id, and a message that is cancelled or purged before it has run frees it.
        pub fn id(mut self, id: impl Into<String>) -> Self {
            self.draft.options.id = Some(id.into());
            self
        }

        /// Sets the key, of up to 256 bytes. The newest message of each key stays for its whole time to live, and [`Kept::last`](crate::Kept::last) finds it.
        pub fn key(mut self, key: impl Into<String>) -> Self {
            self.draft.options.key = Some(key.into());
            self
        }

        /// Removes the earlier messages with its [key](Self::key), whether or not the consumers have finished with them. A role that serves as a key-value store then holds one value for each key.
        pub fn replace(mut self) -> Self {
            self.draft.options.replaces = true;
            self
        }

        /// Sets the group, of up to 256 bytes. Each consumer gets the messages of a group one at a time and in the order stored, and different groups side by side.
        ///
        /// A message that is delayed or waits for a retry holds up only its group; a dead letter does not. The group counts as one of the message's headers.
        pub fn group(mut self, group: impl Into<String>) -> Self {
            self.draft.options.group = Some(group.into());
            self
        }

        /// For the command and the gateway: sets all options but the time to live.
        pub(crate) fn options(mut self, options: KeepOptions) -> Self {
            let time_to_live = self.draft.options.time_to_live;
            self.draft.options = KeepOptions {
                time_to_live,
                ..options
            };
            self
        }

        /// Delivers it no earlier than this long after it is stored. Its time to live begins then.
        pub fn delay(mut self, delay: Duration) -> Self {
            self.draft.options.delay = Some(delay);
            self
        }

        /// Sets how long storing it may take, in place of [`DEFAULT_TIMEOUT`]. Until then it is repeated, also while there are no keepers.
        pub fn timeout(self, timeout: Duration) -> Self {
            self.within(Timeout::Total(timeout))
        }

        /// Sets a timeout of either kind.
        pub(crate) fn within(mut self, timeout: Timeout) -> Self {
            self.draft.timeout = timeout;
            self
        }
    };
}

/// A message to be kept, to be awaited; see [`KeptChannel::multicast`].
///
/// Dropped before it resolved, the message may or may not be stored.
#[must_use = "nothing is sent before this is awaited"]
#[derive(Debug)]
pub struct KeptMulticast<'a> {
    channel: &'a KeptChannel,
    draft: MessageDraft,
}

impl KeptMulticast<'_> {
    draft_setters!();

    /// Checks the message without sending it, so that the sender of a batch can stop at the first invalid message.
    ///
    /// # Errors
    /// The payload or the headers are too large.
    pub(crate) fn check(&self) -> Result<(), KeptError> {
        self.draft.checked_headers().map(drop)
    }
}

impl Outgoing for KeptMulticast<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        let mut envelope = self
            .draft
            .headers
            .envelope("send", self.channel.role.as_ref().ok()?)?;
        envelope.delay = self.draft.options.delay.unwrap_or_default();
        Some(envelope)
    }
}

impl<'a> IntoFuture for KeptMulticast<'a> {
    type Output = Result<KeptReceipt, KeptError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let KeptChannel { core, role, .. } = self.channel;
        let kind = if self.channel.is_history {
            Kind::History
        } else {
            Kind::Plain
        };
        Box::pin(async move {
            let role = checked_role(core, role, crate::Right::Send)?;
            self.draft
                .options
                .check(Spelling::Library)
                .map_err(KeptError::invalid)?;
            let placed = self.draft.store(core, role.clone(), kind).await?;
            Ok(KeptReceipt::new(core, role, placed))
        })
    }
}

impl Submit {
    /// Keeps the job on the [keepers'](crate::NodeBuilder::store) disks, so that it outlives this process; its result stays until its time to live ends.
    ///
    /// The queue's ordinary workers take it. After its last attempt it becomes a [dead letter](crate::Kept::dead).
    /// By default it is retried for about three hours, with pauses that double from one second, or until its worker has died three times.
    /// With a [`timeout`](Submit::timeout), it also becomes one if it is not done that long after it is due.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// # let node = builder.elector(1, 1).store(directory.path()).start().await?;
    /// let day = Duration::from_secs(24 * 3600);
    /// let ticket = node.queue("resize").submit("a photo").keep(day).later().await?;
    ///
    /// let mut jobs = node.worker("resize").await?;
    /// jobs.next().await.ok_or("the node is up")?.done("a small photo").await?;
    ///
    /// // From any process, later.
    /// assert_eq!(node.ticket(ticket.id()).result().await?.payload, "a small photo");
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keep(self, time_to_live: Duration) -> KeptSubmit {
        let mut draft = MessageDraft::new(self.payload, self.headers, time_to_live);
        draft.timeout = Timeout::new(self.timeout, DEFAULT_TIMEOUT);
        draft.done_within = self.timeout;
        KeptSubmit {
            core: self.queue.core,
            queue: self.queue.name,
            draft,
            options: rolecast_kept::JobOptions {
                attempts: self.attempts,
                back_off: self.back_off.map(|back_off| *back_off),
                priority: self.priority,
            },
            deadline: self.deadline,
        }
    }

    /// Submits a job whose result nobody waits for, and resolves when the keepers have taken it.
    ///
    /// It is short for [`keep`](Self::keep) with seven days, followed by [`later`](KeptSubmit::later).
    /// Dropped before it resolved, the job may or may not be stored.
    ///
    /// # Errors
    /// As for [`KeptSubmit::later`]. The job is refused if it has a [deadline](Self::deadline), or if the mesh has no keepers.
    pub async fn until_taken(self) -> Result<KeptTicket, KeptError> {
        self.keep(UNAWAITED_TIME_TO_LIVE).later().await
    }
}

/// A job to be kept; see [`Submit::keep`]. Awaited, it resolves to the job's result.
///
/// Dropped before it resolved, the job may or may not be stored, and is not cancelled.
#[must_use = "nothing is submitted before this is awaited"]
#[derive(Clone)]
pub struct KeptSubmit {
    core: Core,
    queue: Result<RoleName, RoleNameError>,
    draft: MessageDraft,
    options: rolecast_kept::JobOptions,
    deadline: Option<Duration>,
}

impl KeptSubmit {
    draft_setters!();

    /// Replaces the job with the same [id](Self::id), if that is scheduled, waiting, retrying, cancelled or expired. Its ticket then says that it was cancelled.
    ///
    /// If that job is running, done or a dead letter, this one is a [duplicate](KeptTicket::is_duplicate).
    pub fn reschedule(mut self) -> Self {
        self.draft.options.reschedules = true;
        self
    }

    /// Frees the job's [id](Self::id) as soon as the job is done, a dead letter, cancelled or expired. The id then only prevents a second unfinished job.
    ///
    /// So a job that is submitted again after an unknown outcome may run twice.
    pub fn free_id(mut self) -> Self {
        self.draft.frees_id = true;
        self
    }

    /// Sets how long the job may take once it is due. The command and the gateway pass `None` if their timeout only limits the wait for the result.
    pub(crate) fn done_within(mut self, timeout: Option<Duration>) -> Self {
        self.draft.done_within = timeout;
        self
    }

    /// Resolves when a majority of the keepers has synced the job; the ticket gives its result.
    ///
    /// Dropped before it resolved, the job may or may not be stored.
    ///
    /// # Errors
    /// [`KeptError::may_be_stored`] says whether the job may still run.
    pub async fn later(self) -> Result<KeptTicket, KeptError> {
        let options = JobOptions {
            deadline: self.deadline,
            keep: self.draft.options.clone(),
            ..JobOptions::default()
        };
        options
            .check(Spelling::Library)
            .map_err(KeptError::invalid)?;
        if self.draft.frees_id {
            let checked = options.keep.check_free_id(Spelling::Library);
            checked.map_err(KeptError::invalid)?;
        }
        let queue = checked_role(&self.core, &self.queue, crate::Right::Send)?;
        let kind = Kind::Job(self.options);
        let placed = self.draft.store(&self.core, queue.clone(), kind).await?;
        Ok(KeptTicket::new(&self.core, queue, placed))
    }
}

impl Outgoing for KeptSubmit {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        let mut envelope = self
            .draft
            .headers
            .envelope("submit", self.queue.as_ref().ok()?)?;
        envelope.delay = self.draft.options.delay.unwrap_or_default();
        Some(envelope)
    }
}

impl IntoFuture for KeptSubmit {
    type Output = Result<JobResult, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ticket = self.later().await?;
            ticket.result().await.map_err(|error| {
                if error.may_be_stored() {
                    return error;
                }
                // The job is stored, so the error must not invite a second submission.
                let reason = format!("the wait for the job {} has ended: {error}", ticket.id());
                KeptError::Unknown { reason }
            })
        })
    }
}

impl fmt::Debug for KeptSubmit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptSubmit")
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}

impl MessageDraft {
    fn new(payload: Bytes, headers: Draft, time_to_live: Duration) -> Self {
        MessageDraft {
            payload,
            headers,
            options: KeepOptions {
                time_to_live: Some(time_to_live),
                ..KeepOptions::default()
            },
            frees_id: false,
            timeout: Timeout::Stall(DEFAULT_TIMEOUT),
            done_within: None,
        }
    }

    async fn store(self, core: &Core, role: RoleName, kind: Kind) -> Result<Placed, KeptError> {
        let message = self.encode(core, kind)?;
        let timeout = self.timeout;
        let options = StoreOptions {
            replaces: self.options.replaces,
            reschedules: self.options.reschedules,
            frees_ids: self.frees_id,
        };
        // The message has its own copy of the payload, and storing it may take long.
        drop(self);
        let stored = store(core, role, message, options, timeout).await;
        stored.inspect_err(|error| {
            if !matches!(error, KeptError::NotSent(_) | KeptError::Invalid { .. }) {
                let node = core.id().to_string();
                metrics::counter!("rolecast_kept_sends_failed_total", "node" => node).increment(1);
            }
        })
    }

    /// The headers with which it is stored, if they and the payload are within their limits.
    fn checked_headers(&self) -> Result<Headers, KeptError> {
        let bytes = self.payload.len();
        let max = KEPT_BYTES_MAX;
        if bytes > max {
            return Err(NotSent::TooLarge { bytes, max }.into());
        }
        let mut headers = self.headers.get()?.clone();
        if let Some(group) = &self.options.group {
            headers.insert(GROUP_HEADER, group)?;
        }
        if let Some(timeout) = self.done_within {
            headers.insert(TIMEOUT_HEADER, &millis(timeout).to_string())?;
        }
        Ok(headers)
    }

    fn encode(&self, core: &Core, kind: Kind) -> Result<Message, KeptError> {
        let headers = self.checked_headers()?;
        let properties = Properties {
            origin: core.id(),
            kind,
            ttl_ms: self.options.time_to_live.map_or(0, millis),
            delay_ms: self.options.delay.map_or(0, millis),
            id: self.options.id.as_deref().unwrap_or_default(),
            key: self.options.key.as_deref().unwrap_or_default(),
            headers: headers.encoded(),
        };
        Ok(Message::new(&properties, &self.payload))
    }
}
