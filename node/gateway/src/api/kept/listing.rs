//! The lists of a queue's jobs, and the search for one of them.

use std::time::Duration;

use rolecast::internal::{JobSelection, QueueExt as _};
use rolecast::{JobInfo, KeptError, Queue};
use tokio::time::sleep;

use super::PATIENCE;
use crate::api::{Api, ApiResult, Call, object};
use crate::describe::jobs::{ListedJob, ListedJobs};
use crate::http::problem::Problem;
use crate::http::query::Query;

const ASK_EVERY: Duration = Duration::from_millis(200);

impl Api {
    pub(crate) async fn list_jobs(&self, call: Call<'_>) -> ApiResult {
        let name = call.role()?;
        let queue = self.node.queue(name.as_str());
        let selection = selection_of(&call.query)?;
        let _caller = self.admit_caller()?;
        let list = async {
            match selection {
                Some(selection) => queue.find_jobs(selection).await,
                None => Ok((active_jobs(&queue).await?, None)),
            }
        };
        let (jobs, next) = self.ask_keepers(PATIENCE, list).await?;
        let jobs = Vec::from_iter(jobs.iter().map(|job| ListedJob::new(name.as_str(), job)));
        Ok(object(&ListedJobs { jobs, next }))
    }
}

/// The library's list gives up after a second, which a busy leader may need.
async fn active_jobs(queue: &Queue) -> Result<Vec<JobInfo>, KeptError> {
    loop {
        match queue.jobs().await {
            Err(KeptError::Unavailable { .. }) => sleep(ASK_EVERY).await,
            listed => return listed,
        }
    }
}

fn selection_of(query: &Query) -> Result<Option<JobSelection>, Problem> {
    let from = query.number("from")?;
    match (query.flag("waiting")?, query.text("id")) {
        (true, Some(_)) => Err(Problem::malformed(
            "waiting and id each select jobs: give one",
        )),
        (false, _) if from.is_some() => Err(Problem::malformed(
            "from is a position among the waiting jobs: add waiting=true",
        )),
        (true, None) => Ok(Some(JobSelection::Waiting {
            from: from.unwrap_or_default(),
        })),
        (false, Some("")) => Err(Problem::malformed(
            "id is empty: give a job's id or ticket, or leave it out",
        )),
        (false, id) => Ok(id.map(|id| JobSelection::Named(id.to_owned()))),
    }
}
