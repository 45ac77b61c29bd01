//! The leader's search for a consumer's waiting jobs, and for one job by its id.

use rolecast_queue::{JobInfo, JobPhase, JobStatus};

use super::leading::Leader;
use crate::command::{ConsumerId, DEFAULT_CONSUMER};
use crate::query::{JobSelection, Outcome, Page};
use crate::ticket::Ticket;

/// The most waiting jobs of a page.
const PAGE_JOBS: usize = 50;
/// The most unfinished jobs that one query looks at, since any number of them may be scheduled.
const SEARCHED_MAX: usize = 16_384;

impl Leader<'_> {
    pub(super) fn find_jobs(&mut self, id: &ConsumerId, selection: &JobSelection) -> Page<JobInfo> {
        let (found, next) = match selection {
            JobSelection::Waiting { from } => self.waiting_jobs(id, *from),
            JobSelection::Named(name) => (Vec::from_iter(self.named_job(id, name)), None),
        };
        let items = self.describe_jobs(id, found);
        Page { items, next }
    }

    /// The waiting jobs from a position on, and the position at which the search has stopped.
    fn waiting_jobs(&self, id: &ConsumerId, from: u64) -> (Vec<(u64, JobStatus)>, Option<u64>) {
        let mut found = Vec::new();
        let Some((_, consumer)) = self.store.state.consumer(id) else {
            return (found, None);
        };
        let mut next = consumer.pending.first_from(from);
        for _ in 0..SEARCHED_MAX {
            let Some(position) = next else { break };
            let status = self.status_of(id, position).unwrap_or_default();
            if status.phase == JobPhase::Waiting {
                if found.len() == PAGE_JOBS {
                    break;
                }
                found.push((position, status));
            }
            next = consumer.pending.first_from(position + 1);
        }
        (found, next)
    }

    /// The job with an id that its sender has given it, or else with this ticket. Its last error includes the traceback.
    fn named_job(&self, id: &ConsumerId, name: &str) -> Option<(u64, JobStatus)> {
        let state = &self.store.state;
        let by_ticket = || {
            let ticket = Ticket::parse(name).filter(|ticket| ticket.queue == id.role.as_str())?;
            let is_lost = |stored_ms| state.has_lost_job(&id.role, ticket.position, stored_ms);
            (!ticket.stored_ms.is_some_and(is_lost)).then_some(ticket.position)
        };
        let position = state.position_of_job(&id.role, name).or_else(by_ticket)?;
        let status = self.status_of(id, position);
        let mut status = status.or_else(|| self.end_of(id, position))?;
        let (_, consumer) = state.consumer(id)?;
        if let Some(last_failure) = consumer.last_failures.get(&position) {
            status.last_error = Some(last_failure.reason.to_string());
        }
        Some((position, status))
    }

    /// The status of a job that has no work going on at this consumer; `None` if it was never the consumer's.
    fn end_of(&self, id: &ConsumerId, position: u64) -> Option<JobStatus> {
        let (role, consumer) = self.store.state.consumer(id)?;
        if let Some(dead) = consumer.dead.get(&position) {
            let mut status = JobStatus::of(JobPhase::Failed);
            status.attempt = dead.attempts;
            status.last_error = Some(dead.reason.to_string());
            return Some(status);
        }
        let phase = match role.outcome(position, id.name == DEFAULT_CONSUMER) {
            _ if consumer.pending.contains(position) => JobPhase::Waiting,
            _ if position < consumer.first_position => return None,
            Outcome::Unknown => return None,
            Outcome::Expired => JobPhase::Expired,
            Outcome::Purged => JobPhase::Cancelled,
            // Only another consumer can still have the message.
            Outcome::Taken(_) | Outcome::Waiting | Outcome::Dead { .. } => JobPhase::Done,
        };
        Some(JobStatus::of(phase))
    }
}
