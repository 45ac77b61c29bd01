//! The consumers of `rolecast listen --kept` and `rolecast work --kept`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use clap::Args;
use rolecast::internal::JobExt as _;
use rolecast::{
    ConsumerInfo, DEFAULT_CONSUMER, Filter, Job, KeptError, KeptStart, Node, RoleName, StartWorker,
    Worker,
};
use rolecast_gateway::describe::role_names;
use rolecast_usage::units::parse_back_off;
use serde_json::json;

use super::joining::failure;
use super::reading::Line;
use super::status::settings_of;
use crate::terminal::duration::parse_since;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};

/// Which consumer a command works for. A setting that is not given stays as it was, except for the filter.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Kept messages")]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct ConsumerOptions {
    /// Consume only messages sent with --keep, including those sent before this command started
    #[arg(long)]
    pub(crate) kept: bool,
    /// The consumer's name. Each consumer gets every message, and commands with the same name share the work [default: default]
    #[arg(long = "as", value_name = "CONSUMER", requires = "kept")]
    consumer: Option<String>,
    /// Make a message a dead letter after this many failed attempts. The consumer remembers the value [initially: 30]
    #[arg(long, value_name = "N", requires = "kept", value_parser = clap::value_parser!(u32).range(1..))]
    attempts: Option<u32>,
    /// The pause between attempts, which doubles from FIRST to LONGEST. The consumer remembers the value [initially: 1s..10m]
    #[arg(long, value_name = "FIRST..LONGEST", requires = "kept", value_parser = parse_back_off)]
    back_off: Option<Range<Duration>>,
    /// Deliver one message at a time, in the order stored. A message that waits for a retry blocks the rest
    #[arg(long, requires = "kept")]
    in_order: bool,
    /// Undo an earlier --in-order, which the consumer remembers
    #[arg(long, requires = "kept", conflicts_with = "in_order")]
    any_order: bool,
    /// Take every message, which is the default
    #[arg(long, requires = "kept", conflicts_with = "conditions")]
    no_where: bool,
    /// Start a new consumer at this position, not at the oldest stored message. `rolecast kept rewind` moves an existing one
    #[arg(long, value_name = "N", requires = "kept")]
    from: Option<u64>,
    /// Start a new consumer with the messages stored since this time: an age such as 2h, or a date such as 2026-03-01 or 2026-03-01T08:00Z
    #[arg(long, value_name = "TIME", requires = "kept", conflicts_with = "from", value_parser = parse_since)]
    since: Option<KeptStart>,
    /// Start a new consumer with the next message that is sent, and skip the stored ones
    #[arg(long, requires = "kept", conflicts_with_all = ["from", "since"])]
    new: bool,
}

/// A consumer's worker that has started.
pub(crate) struct Consumer {
    pub(crate) jobs: Worker,
    /// Its name and its settings, for people.
    pub(crate) description: String,
    /// Whether it gets no messages until the workers with another filter are gone.
    pub(crate) is_standby: bool,
}

impl ConsumerOptions {
    pub(crate) fn name(&self) -> &str {
        self.consumer.as_deref().unwrap_or(DEFAULT_CONSUMER)
    }

    /// Creates or changes the consumer, and starts the `worker` for it. It waits for the keepers however long that takes, and says why.
    pub(crate) async fn subscribe<'a>(
        &self,
        node: &Node,
        role: &RoleName,
        filter: &Filter,
        worker: impl Fn() -> StartWorker<'a>,
        output: &Output,
    ) -> Result<Consumer, Failure> {
        if let Some((flag, _)) = self.start()
            && patiently(|| self.find(node, role), output).await?.is_some()
        {
            output.warn(format_args!(
                "{flag} has no effect, because the consumer {name} exists and goes on where it was; `rolecast kept rewind {} {name} --from N` moves it back, and `rolecast kept forget` deletes it",
                human::shell_word(role.as_str()),
                name = self.name()
            ));
        }
        let jobs = patiently(|| self.start_worker(worker(), filter), output).await?;
        // Earlier commands may have set what this one leaves out. The worker runs even if the keepers do not say.
        let stored = self.find(node, role).await.ok().flatten();
        let is_standby =
            (stored.as_ref()).is_some_and(|stored| !is_same_filter(filter, &stored.filter));
        let settings = stored.as_ref().map(settings_of).unwrap_or_default();
        let remark = if is_standby {
            ", once its workers with another filter are gone".to_owned()
        } else if settings.is_empty() {
            String::new()
        } else {
            format!(" ({settings})")
        };
        let name = self.name();
        let description =
            format!("the consumer {NAME}{name}{NAME:#} of {NAME}{role}{NAME:#}{remark}");
        Ok(Consumer {
            jobs,
            description,
            is_standby,
        })
    }

    /// Where a new consumer starts, and the flag that says so.
    fn start(&self) -> Option<(&'static str, KeptStart)> {
        let from = self
            .from
            .map(|position| ("--from", KeptStart::Position(position)));
        let since = self.since.map(|start| ("--since", start));
        from.or(since)
            .or(self.new.then_some(("--new", KeptStart::New)))
    }

    async fn find(&self, node: &Node, role: &RoleName) -> Result<Option<ConsumerInfo>, KeptError> {
        let info = node.kept(role).info().await?;
        let mut consumers = info.into_iter().flat_map(|info| info.consumers);
        Ok(consumers.find(|consumer| consumer.name == self.name()))
    }

    async fn start_worker(
        &self,
        worker: StartWorker<'_>,
        filter: &Filter,
    ) -> Result<Worker, KeptError> {
        let mut worker = worker.kept_as(self.name()).filter(filter);
        if let Some(attempts) = self.attempts {
            worker = worker.attempts(attempts);
        }
        if let Some(pauses) = self.back_off.clone() {
            worker = worker.back_off(pauses);
        }
        if let Some((_, start)) = self.start() {
            worker = worker.start_at(start);
        }
        match (self.in_order, self.any_order) {
            (true, _) => worker.in_order().await,
            (_, true) => worker.in_any_order().await,
            _ => worker.await,
        }
    }
}

/// Repeats an operation for as long as the keepers are away, and says why.
async fn patiently<T, F: Future<Output = Result<T, KeptError>>>(
    operation: impl Fn() -> F,
    output: &Output,
) -> Result<T, Failure> {
    let mut told = None;
    loop {
        match operation().await {
            Err(
                error @ (KeptError::NoKeepers
                | KeptError::Unavailable { .. }
                | KeptError::Unknown { .. }),
            ) => {
                if told.replace(error.clone()).as_ref() != Some(&error) {
                    output.warn(format_args!("waiting for the keepers: {}", failure(error)));
                }
            }
            done => return done.map_err(failure),
        }
    }
}

/// Whether two filters have the same conditions, in any order.
fn is_same_filter(one: &Filter, other: &Filter) -> bool {
    BTreeSet::from_iter(one.conditions()) == BTreeSet::from_iter(other.conditions())
}

/// Prints the messages of a consumer until an interrupt. Each counts as done when it is printed, so a job is left to a worker.
pub(crate) async fn listen(
    node: &Node,
    role: &RoleName,
    options: &ConsumerOptions,
    filter: &Filter,
    is_raw: bool,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<(), Failure> {
    let consumer = tokio::select! {
        biased;
        () = interrupt.wait() => return Ok(()),
        consumer = options.subscribe(node, role, filter, || node.worker(role), output) => consumer?,
    };
    let mut jobs = consumer.jobs;
    if output.is_json() {
        output.object(&json!({
            "event": "started", "node": node.id().to_hex(), "addr": node.addr(),
            "roles": role_names(std::slice::from_ref(role)), "consumer": options.name(),
            "standby": consumer.is_standby,
        }))?;
    } else {
        output.note(format_args!(
            "printing the messages of {} {DIM}(Ctrl-C to exit){DIM:#}",
            consumer.description
        ));
    }
    let mut closed = std::pin::pin!(output.closed());
    loop {
        let job = tokio::select! {
            biased;
            () = interrupt.wait() => return Ok(()),
            failure = &mut closed => return Err(failure),
            job = jobs.next() => job,
        };
        let Some(job) = job else {
            return Err(Failure::closed(node.closed().await));
        };
        if job.expects_result() {
            jobs.stop();
            job.put_back();
            let queue = human::shell_word(role.as_str());
            return Err(Failure::failed(format!(
                "{role} has jobs, and printing a job does not do it; look at them with `rolecast kept read {queue}`, or run them with `rolecast work {queue}`"
            )));
        }
        if let Err(failure) = print(&job, role, options.name(), is_raw, output) {
            jobs.stop();
            job.give_back();
            return Err(failure);
        }
        // An acknowledgement that is lost makes the message come again.
        let _ = job.done("").await;
    }
}

fn print(
    job: &Job,
    role: &RoleName,
    consumer: &str,
    is_raw: bool,
    output: &Output,
) -> Result<(), Failure> {
    let line = Line::of_job(job, role);
    if is_raw {
        return line.print_raw(output);
    }
    let again = match job.attempt() {
        1 => String::new(),
        attempt => format!("attempt {attempt}"),
    };
    let details = json!({ "event": "message", "consumer": consumer, "attempt": job.attempt() });
    line.print(details, &again, output)
}
