//! The consumers of `rolecast listen --kept` and `rolecast work --kept`.

use std::ops::Range;
use std::time::Duration;

use clap::Args;
use rolecast::{ConsumerInfo, DEFAULT_CONSUMER, Filter, Job, KeptError, Node, RoleName, Worker};
use rolecast_gateway::describe::role_names;
use rolecast_gateway::units::parse_back_off;
use serde_json::json;

use super::joining::failure;
use super::reading::Line;
use super::status::settings_of;
use crate::failure::Failure;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::style::{DIM, NAME};

/// Which consumer a command works for. A setting that is not given stays as it was.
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
    /// Make a message a dead letter after this many failed attempts. The consumer remembers the value [initially: 3]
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
    /// Undo an earlier --where, which the consumer remembers
    #[arg(long, requires = "kept", conflicts_with = "conditions")]
    no_where: bool,
}

/// A consumer that the keepers have stored.
pub(crate) struct Consumer {
    /// The queue whose workers get its messages.
    pub(crate) queue: RoleName,
    /// Its name and its settings, for people.
    pub(crate) description: String,
}

impl ConsumerOptions {
    pub(crate) fn name(&self) -> &str {
        self.consumer.as_deref().unwrap_or(DEFAULT_CONSUMER)
    }

    /// Creates or changes the consumer. It waits for the keepers however long that takes, and says why.
    pub(crate) async fn subscribe(
        &self,
        node: &Node,
        role: &RoleName,
        filter: &Filter,
        output: &Output,
    ) -> Result<Consumer, Failure> {
        let mut told = None;
        loop {
            match self.try_subscribe(node, role, filter).await {
                Err(
                    error @ (KeptError::NoKeepers
                    | KeptError::Unavailable { .. }
                    | KeptError::Unknown { .. }),
                ) => {
                    if told.replace(error.clone()).as_ref() != Some(&error) {
                        output.warn(format_args!("waiting for the keepers: {}", failure(error)));
                    }
                }
                subscribed => return subscribed.map_err(failure),
            }
        }
    }

    async fn try_subscribe(
        &self,
        node: &Node,
        role: &RoleName,
        filter: &Filter,
    ) -> Result<Consumer, KeptError> {
        let (kept, name) = (node.kept(role), self.name());
        let mut subscribe = kept.consumer(name);
        if self.no_where || !filter.is_empty() {
            subscribe = subscribe.filter(filter);
        }
        if let Some(attempts) = self.attempts {
            subscribe = subscribe.attempts(attempts);
        }
        if let Some(pauses) = self.back_off.clone() {
            subscribe = subscribe.back_off(pauses);
        }
        let queue = match (self.in_order, self.any_order) {
            (true, _) => subscribe.in_order().await?,
            (_, true) => subscribe.in_any_order().await?,
            _ => subscribe.await?,
        };
        // Earlier commands may have set what this one leaves out.
        let mut consumers = kept
            .info()
            .await?
            .into_iter()
            .flat_map(|info| info.consumers);
        let own = consumers.find(|consumer: &ConsumerInfo| consumer.name == name);
        let settings = own
            .as_ref()
            .map(settings_of)
            .filter(|settings| !settings.is_empty());
        let settings = settings.map_or_else(String::new, |settings| format!(" ({settings})"));
        let description =
            format!("the consumer {NAME}{name}{NAME:#} of {NAME}{role}{NAME:#}{settings}");
        Ok(Consumer { queue, description })
    }
}

/// Prints the messages of a consumer until an interrupt. Each counts as done when it is printed.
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
        consumer = options.subscribe(node, role, filter, output) => consumer?,
    };
    let jobs = node.worker(&consumer.queue).await;
    let mut jobs: Worker = jobs.map_err(|error| Failure::failed(error.to_string()))?;
    if output.is_json() {
        output.object(&json!({
            "event": "started", "node": node.id().to_hex(), "addr": node.addr(),
            "roles": role_names(std::slice::from_ref(role)), "consumer": options.name(),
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
