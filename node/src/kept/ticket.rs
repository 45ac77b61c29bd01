//! Waiting for what becomes of a kept message or job.

use std::fmt;
use std::time::Duration;

use rolecast_kept::{Kind, Message, Outcome, PurgeScope, PurgeSelection, Query, Reply, Ticket};
use rolecast_membership::RoleName;
use rolecast_queue::{JobPhase, JobStatus};

use super::batching::Placed;
use super::client::{self, Attempts, checked_role};
use super::{KeptError, ticket_id};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{JobResult, Node};

/// How long the leader holds one query for an outcome.
const WAIT: Duration = Duration::from_secs(5);

/// Proves that a message is on disk; see [`KeptChannel::multicast`](crate::KeptChannel::multicast).
#[derive(Clone)]
pub struct KeptReceipt {
    core: Core,
    role: RoleName,
    placed: Placed,
}

impl KeptReceipt {
    pub(super) fn new(core: &Core, role: RoleName, placed: Placed) -> Self {
        let core = core.clone();
        KeptReceipt { core, role, placed }
    }

    /// The message's position among those of its role, from 1.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.placed.position
    }

    /// Whether a message with the same [id](crate::KeptMulticast::id) was stored before. The receipt is then that message's.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        self.placed.is_duplicate
    }

    /// Whether the keepers have forgotten an earlier [id](crate::KeptMulticast::id) of the role before its time, to make room for this one.
    ///
    /// A message that is sent again with such an id is stored twice.
    #[must_use]
    pub fn has_evicted_id(&self) -> bool {
        self.placed.has_evicted_id
    }

    /// How many stored messages this one has [replaced](crate::KeptMulticast::replace).
    ///
    /// It is 0 if the keepers' first reply was lost.
    #[must_use]
    pub fn replaced(&self) -> u64 {
        self.placed.replaced
    }

    /// Waits until there is a consumer, and every consumer has finished with the message. It waits through any outage of the keepers.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`KeptError::Expired`], [`KeptError::Purged`] or [`KeptError::Dead`]; or the node is closed.
    pub async fn taken(&self) -> Result<(), KeptError> {
        let outcome = wait(&self.core, &self.role, self.placed.position, None, false).await?;
        interpret(outcome).map(drop)
    }
}

impl fmt::Debug for KeptReceipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptReceipt")
            .field("role", &self.role)
            .field("position", &self.placed.position)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// The ticket of a [kept job](crate::Submit::keep), by its [id](KeptTicket::id). Any process may have submitted it.
    #[must_use]
    pub fn ticket(&self, id: impl Into<String>) -> KeptTicket {
        KeptTicket {
            core: self.core(),
            id: id.into(),
            placed: None,
        }
    }
}

/// A kept job; see [`Submit::keep`](crate::Submit::keep). Dropping the ticket does not cancel the job.
#[derive(Clone)]
pub struct KeptTicket {
    core: Core,
    id: String,
    /// Set if this node has stored the job.
    placed: Option<Placed>,
}

impl KeptTicket {
    pub(super) fn new(core: &Core, queue: RoleName, placed: Placed) -> Self {
        KeptTicket {
            core: core.clone(),
            id: ticket_id(&queue, placed.position, placed.stored_ms),
            placed: Some(placed),
        }
    }

    /// The ticket of a job that the keepers have just stored by themselves.
    pub(super) fn at(core: &Core, queue: RoleName, position: u64, stored_ms: Option<u64>) -> Self {
        let placed = Placed {
            position,
            stored_ms,
            is_duplicate: false,
            has_evicted_id: false,
            replaced: 0,
        };
        KeptTicket::new(core, queue, placed)
    }

    /// The text for [`Node::ticket`]: the queue, the job's position and the time at which it was stored, such as `resize@17-mxk2c9a1`.
    ///
    /// Without the time, as in `resize@17`, it names whichever job has that position. After a restore, that may be another one.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Whether submitting found a job with the same [id](crate::KeptSubmit::id). The ticket is then that job's, and [`job_status`](Self::job_status) says how far it has come.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        self.placed.is_some_and(|placed| placed.is_duplicate)
    }

    /// See [`KeptReceipt::has_evicted_id`].
    #[must_use]
    pub fn has_evicted_id(&self) -> bool {
        self.placed.is_some_and(|placed| placed.has_evicted_id)
    }

    /// How many stored jobs this one has replaced, by its key or by [rescheduling](crate::KeptSubmit::reschedule); see [`KeptReceipt::replaced`].
    #[must_use]
    pub fn replaced(&self) -> u64 {
        self.placed.map_or(0, |placed| placed.replaced)
    }

    /// Waits for the job's result. Once the keepers have answered, it waits through any outage of theirs.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for [`try_result`](Self::try_result).
    pub async fn result(&self) -> Result<JobResult, KeptError> {
        if self.placed.is_none()
            && let Some(result) = self.try_result().await?
        {
            return Ok(result);
        }
        let (queue, position, stored_ms) = self.parse()?;
        self.result_of(wait(&self.core, &queue, position, stored_ms, true).await?)
    }

    /// Where the job is in its lifecycle, and why its last attempt has failed.
    ///
    /// The keepers know how a job has ended, and whether it has had an attempt, until a day after its time to live.
    /// Cancel safe.
    ///
    /// # Errors
    /// The job is [unknown](KeptError::Forgotten), or the keepers do not answer.
    pub async fn job_status(&self) -> Result<JobStatus, KeptError> {
        let (role, position, stored_ms) = self.parse()?;
        match client::read(&self.core, &Query::Job(role, position, stored_ms)).await {
            Ok(Reply::Job(status)) => Ok(status),
            Ok(Reply::Outcome(outcome)) => status_of(outcome),
            Ok(_) => Err(KeptError::unexpected()),
            Err(error) => Err(error),
        }
    }

    /// The job's result; `None` while the job waits or runs.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The job is [dead](KeptError::Dead), [expired](KeptError::Expired), [cancelled](KeptError::Purged) or [unknown](KeptError::Forgotten), or the keepers do not answer.
    pub async fn try_result(&self) -> Result<Option<JobResult>, KeptError> {
        match self.outcome().await? {
            Outcome::Waiting => Ok(None),
            outcome => self.result_of(outcome).map(Some),
        }
    }

    fn result_of(&self, outcome: Outcome) -> Result<JobResult, KeptError> {
        let result = interpret(outcome)?.ok_or(KeptError::Forgotten)?;
        let properties = result.properties();
        let Kind::Result {
            attempts,
            is_dropped: false,
        } = properties.kind
        else {
            return Err(KeptError::ResultDropped);
        };
        Ok(JobResult {
            is_duplicate: self.is_duplicate(),
            ..JobResult::new(result.payload(), properties.origin, attempts)
        })
    }

    async fn outcome(&self) -> Result<Outcome, KeptError> {
        self.outcome_as(true).await
    }

    /// The outcome as a job, or as a message at all consumers.
    async fn outcome_as(&self, is_job: bool) -> Result<Outcome, KeptError> {
        let (role, position, stored_ms) = self.parse()?;
        let query = Query::Outcome {
            stored_ms,
            role,
            position,
            is_job,
            wait_ms: 0,
        };
        match client::read(&self.core, &query).await? {
            Reply::Outcome(outcome) => Ok(outcome),
            _ => Err(KeptError::unexpected()),
        }
    }

    /// Removes the job and its result; returns whether the job was still stored, and not done. A worker that runs it is [notified](crate::Job::cancelled).
    ///
    /// A job that is done stays, with its result, while another consumer has not finished it.
    ///
    /// Dropped before it resolved, the job may or may not be removed.
    ///
    /// # Errors
    /// The id is malformed, or the keepers do not answer.
    pub async fn cancel(&self) -> Result<bool, KeptError> {
        let (role, position, stored_ms) = self.parse()?;
        let before = self.outcome().await?;
        // The position may be another job's.
        if stored_ms.is_some() && before == Outcome::Unknown {
            return Ok(false);
        }
        let is_done = matches!(before, Outcome::Taken(_));
        if is_done
            && matches!(
                self.outcome_as(false).await?,
                Outcome::Waiting | Outcome::Dead { .. }
            )
        {
            return Ok(false);
        }
        let selection = PurgeSelection {
            role,
            positions: position..position.saturating_add(1),
            older_ms: 0,
            conditions: Vec::new(),
        };
        let query = Query::Purge(selection, PurgeScope::All);
        client::change(&self.core, &query, client::QUERY_TIMEOUT).await?;
        if !matches!(before, Outcome::Waiting | Outcome::Dead { .. }) {
            return Ok(false);
        }
        // The job may have finished just before the purge.
        let after = self.outcome().await.map_err(KeptError::into_unknown)?;
        // The keepers remember a limited number of removals, so this one may already be unknown.
        Ok(matches!(after, Outcome::Purged | Outcome::Unknown))
    }

    /// The queue, the position and the time.
    fn parse(&self) -> Result<(RoleName, u64, Option<u64>), KeptError> {
        let Some(ticket) = Ticket::parse(&self.id) else {
            let shown: String = self.id.chars().take(160).collect();
            return Err(KeptError::invalid(format!(
                "{shown:?} is not the ticket of a kept job, which looks like resize@17-mxk2c9a1"
            )));
        };
        let queue = checked_role(&self.core, &RoleName::new(ticket.queue), crate::Right::Send)?;
        Ok((queue, ticket.position, ticket.stored_ms))
    }
}

impl fmt::Debug for KeptTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptTicket")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Waits for an outcome other than [`Outcome::Waiting`].
async fn wait(
    core: &Core,
    role: &RoleName,
    position: u64,
    stored_ms: Option<u64>,
    is_job: bool,
) -> Result<Outcome, KeptError> {
    let query = Query::Outcome {
        role: role.clone(),
        position,
        stored_ms,
        is_job,
        wait_ms: WAIT.as_millis() as u32,
    };
    loop {
        let mut attempts = Attempts::new();
        attempts.wait = WAIT;
        match attempts
            .until(core, &query, deadline_in(Duration::MAX))
            .await?
        {
            Reply::Outcome(Outcome::Waiting) => {}
            Reply::Outcome(outcome) => return Ok(outcome),
            _ => return Err(KeptError::unexpected()),
        }
    }
}

fn interpret(outcome: Outcome) -> Result<Option<Message>, KeptError> {
    Err(match outcome {
        Outcome::Taken(result) => return Ok(result),
        Outcome::Dead { attempts, reason } => KeptError::Dead { attempts, reason },
        Outcome::Expired => KeptError::Expired,
        Outcome::Purged => KeptError::Purged,
        Outcome::Waiting | Outcome::Unknown => KeptError::Forgotten,
    })
}

fn status_of(outcome: Outcome) -> Result<JobStatus, KeptError> {
    let mut status = JobStatus::default();
    status.phase = match outcome {
        Outcome::Waiting => JobPhase::Waiting,
        Outcome::Expired => JobPhase::Expired,
        Outcome::Purged => JobPhase::Cancelled,
        Outcome::Unknown => return Err(KeptError::Forgotten),
        Outcome::Dead { attempts, reason } => {
            status.attempt = attempts;
            status.last_error = Some(reason);
            JobPhase::Failed
        }
        Outcome::Taken(None) => JobPhase::Done,
        Outcome::Taken(Some(result)) => {
            let properties = result.properties();
            if let Kind::Result { attempts, .. } = properties.kind {
                status.attempt = attempts;
            }
            status.worker = Some(properties.origin);
            JobPhase::Done
        }
    };
    Ok(status)
}
