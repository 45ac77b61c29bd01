//! `rolecast send --keep`: messages that are on disk when the command ends.

use std::cell::Cell;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use rolecast::internal::{KeepOptions, KeptMulticastExt as _, Spelling, Timeout};
use rolecast::{Bytes, Headers, KEPT_BYTES_MAX, KeptError, KeptReceipt, Node, RoleName};
use rolecast_usage::units::Delay;
use serde_json::json;
use tokio::time::sleep;

use super::joining::{find_keepers, not_stored, storing_problem};
use super::messages;
use crate::mesh::session::{OnInterrupt, interrupted, with_node};
use crate::sending::messages::Messages;
use crate::sending::pipeline::{self, Wording, unless_closed};
use crate::sending::tally::rate;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::{parse_delay, parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{GOOD, NAME};

/// What messages and jobs on disk have in common.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Keeping on disk")]
pub(crate) struct KeepArgs {
    /// Store the message on disk until it is consumed, for at most this time to live, such as 7d. Needs a keeper: `rolecast dev`, or a node with --elector and --store
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) keep: Option<Duration>,
    /// Deduplicate by this id: repeats within 24 hours are stored only once
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// The message's key. `rolecast kept last ROLE KEY` prints the newest message with a key
    #[arg(long, value_name = "KEY")]
    message_key: Option<String>,
    /// Delete the earlier messages with the same --message-key, even if they are not consumed yet
    #[arg(long)]
    replace: bool,
    /// The message's group. Each consumer gets the messages of a group one at a time and in order, and different groups side by side
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Delay delivery by a duration such as 1h30m, or until a date such as 2026-03-01T08:00. The time to live begins after the delay
    #[arg(long, value_name = "TIME", value_parser = parse_delay)]
    delay: Option<Delay>,
}

/// What `rolecast send` is told about kept messages.
#[derive(Clone, Debug, Args)]
pub(crate) struct SendOptions {
    #[command(flatten)]
    pub(crate) common: KeepArgs,
    /// Keep the message for its whole time to live, even if it is finished and the store needs its room
    #[arg(long, requires = "keep")]
    history: bool,
    /// Wait until every consumer has finished the message, optionally with a timeout. Fails if the message expires, is purged or becomes a dead letter
    #[arg(long, value_name = "DURATION", requires = "keep", require_equals = true, value_parser = parse_duration)]
    #[expect(
        clippy::option_option,
        reason = "clap's type for a flag whose value is optional"
    )]
    until_taken: Option<Option<Duration>>,
}

/// Messages to be stored.
pub(crate) struct KeptSend {
    pub(crate) role: RoleName,
    pub(crate) time_to_live: Duration,
    pub(crate) options: SendOptions,
    pub(crate) headers: Headers,
    /// How long to wait for some keeper, and for each message to be stored.
    pub(crate) wait: Duration,
    pub(crate) timeout: Timeout,
}

/// What has been confirmed.
#[derive(Default)]
struct Stored {
    messages: u64,
    duplicates: u64,
    /// The earlier messages that these have replaced.
    replaced: u64,
    /// The ids that the keepers have forgotten early, to make room for these.
    evicted_ids: u64,
    last_position: Option<u64>,
    /// Only if the command waits until they are taken.
    receipts: Vec<KeptReceipt>,
}

impl KeepArgs {
    pub(crate) fn options(&self) -> KeepOptions {
        KeepOptions {
            time_to_live: self.keep,
            delay: self.delay.map(Delay::left),
            id: self.id.clone(),
            key: self.message_key.clone(),
            group: self.group.clone(),
            replaces: self.replace,
            reschedules: false,
        }
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.options()
            .check(Spelling::Command)
            .map_err(Failure::usage)
    }
}

impl KeptSend {
    /// Stores the text, the file, or else each line of the standard input.
    pub(crate) fn run(
        &self,
        text: Option<String>,
        file: Option<&Path>,
        node: &NodeOptions,
        output: &Output,
    ) -> Result<(), Failure> {
        let one = file.map(read_file).transpose()?.or(text.map(Bytes::from));
        if one.is_none()
            && self
                .options
                .common
                .id
                .as_ref()
                .is_some_and(|id| id.len() > NAME_BYTES_MAX - 21)
        {
            return Err(Failure::usage(
                "each line gets its number added to the id, so that has at most 235 bytes",
            ));
        }
        let settings = node.settings(Part::Visitor("send"), output)?;
        let seeds = settings.seeds.clone();
        with_node(
            settings,
            OnInterrupt::Reported,
            output,
            async |node, interrupt| {
                find_keepers(node, &seeds, self.wait)
                    .await
                    .map_err(not_stored)?;
                let role = self.role.clone();
                let headers = self.headers.clone();
                let lines = Messages::within(one, KEPT_BYTES_MAX, role, headers, interrupt.clone());
                let receipts = self.store(node, lines, output).await?;
                match self.options.until_taken {
                    Some(patience) => {
                        self.await_taken(&receipts, patience, interrupt, output)
                            .await
                    }
                    None => Ok(()),
                }
            },
        )
    }

    /// Stores many at once and in order, and reports their positions.
    async fn store(
        &self,
        node: &Node,
        mut lines: Messages,
        output: &Output,
    ) -> Result<Vec<KeptReceipt>, Failure> {
        let SendOptions {
            common,
            history,
            until_taken,
        } = &self.options;
        let channel = node.channel(&self.role).keep(self.time_to_live);
        let channel = if *history { channel.history() } else { channel };
        let begun = Cell::new(0);
        let unknown = Cell::new(0);
        let send = |payload| {
            begun.set(begun.get() + 1);
            let send = channel.multicast(payload).headers(&self.headers);
            let mut send = send.options(common.options());
            if let Some(id) = &common.id {
                send = send.id(id_of_line(id, begun.get()));
            }
            let send = send.within(self.timeout);
            let count =
                |error: &KeptError| unknown.set(unknown.get() + u64::from(error.may_be_stored()));
            IntoFuture::into_future(send).inspect_err(count)
        };
        let mut stored = Stored::default();
        let began = Instant::now();
        let are_lines = lines.are_lines();
        let shows_each = output.is_json() && are_lines;
        let each = |line, receipt: KeptReceipt| {
            let position = receipt.position();
            let is_duplicate = receipt.is_duplicate();
            stored.messages += 1;
            stored.duplicates += u64::from(is_duplicate);
            stored.replaced += receipt.replaced();
            stored.last_position = Some(position);
            if receipt.has_evicted_id() {
                if stored.evicted_ids == 0 {
                    self.warn_of_eviction(are_lines, output);
                }
                stored.evicted_ids += 1;
            }
            stored.receipts.extend(until_taken.map(|_| receipt));
            if !shows_each {
                return Ok(());
            }
            unless_closed(output.object(&json!({
                "event": "position", "role": self.role.as_str(), "line": line, "position": position,
                "duplicate": is_duplicate,
            })))
        };
        let wording = Wording {
            problem: |_, error| storing_problem(error),
            success: "stored",
        };
        let result = pipeline::send_all(&mut lines, IN_FLIGHT_MAX, wording, send, each).await;
        let unknown = if lines.are_interrupted() || lines.interrupt().is_asked() {
            begun.get() - stored.messages
        } else {
            unknown.get()
        };
        unless_closed(self.report(&stored, unknown, began.elapsed(), output))?;
        let mut why = match result {
            Ok(()) => return Ok(stored.receipts),
            Err(Failure::Failed(why)) => why,
            Err(failure) => return Err(failure),
        };
        if unknown > 0 {
            why = format!(
                "{why}; {} may be stored without a confirmation",
                messages(unknown)
            );
        }
        if are_lines && common.id.is_some() {
            why.push_str("; to go on, send the whole input again, because --id counts its lines");
        }
        Err(Failure::failed(why))
    }

    fn warn_of_eviction(&self, are_lines: bool, output: &Output) {
        let consequence = if are_lines {
            "sending this input again can store lines twice; raise --store-max, or send it in smaller parts, each with its own --id, and repeat only a part that has failed"
        } else {
            "sending an earlier message again can store it twice; repeat a failed send promptly"
        };
        output.warn(format_args!(
            "the keepers have no room for more ids, and forget the oldest ids of {} before their 24 hours are over, so {consequence}",
            self.role
        ));
    }

    fn report(
        &self,
        stored: &Stored,
        unknown: u64,
        took: Duration,
        output: &Output,
    ) -> Result<(), Failure> {
        let role = &self.role;
        if output.is_json() {
            return output.object(&json!({
                "event": "receipt", "mode": "kept", "role": role.as_str(), "messages": stored.messages,
                "duplicates": stored.duplicates, "unknown": unknown, "position": stored.last_position,
                "replaced": stored.replaced, "evicted_ids": stored.evicted_ids, "ms": took.as_secs_f64() * 1_000.0,
            }));
        }
        let Some(last) = stored.last_position else {
            return Ok(());
        };
        let repeats = match (stored.duplicates, stored.messages) {
            (0, _) => String::new(),
            (_, 1) => "; it was stored before, with the same id".to_owned(),
            (some, _) => format!(
                "; {} of them stored before, with the same id",
                human::count(some)
            ),
        };
        let replaced = match stored.replaced {
            0 => String::new(),
            some => format!("; replaced {} with the same key", messages(some)),
        };
        output.line(format_args!(
            "{} to {NAME}{role}{NAME:#}, {GOOD}on disk{GOOD:#}, {} @{last} in {}{}{repeats}{replaced}",
            messages(stored.messages),
            if stored.messages == 1 {
                "at"
            } else {
                "the last one at"
            },
            show_duration(took),
            rate(stored.messages, took)
        ))
    }

    async fn await_taken(
        &self,
        receipts: &[KeptReceipt],
        patience: Option<Duration>,
        mut interrupt: Interrupt,
        output: &Output,
    ) -> Result<(), Failure> {
        let role = &self.role;
        let mut outcomes = stream::iter(receipts)
            .map(KeptReceipt::taken)
            .buffered(AWAITED_MAX);
        let mut too_late = std::pin::pin!(sleep(patience.unwrap_or(Duration::MAX)));
        for receipt in receipts {
            let why = tokio::select! {
                biased;
                outcome = outcomes.next() => match outcome {
                    Some(Err(error)) => human::text(&error.to_string()),
                    _ => continue,
                },
                () = &mut too_late => "it was not taken in time, and goes on waiting".to_owned(),
                () = interrupt.wait() => format!("the command was {}", interrupted()),
            };
            let position = receipt.position();
            return Err(Failure::failed(format!(
                "the message at @{position} of {role} was stored, but {why}"
            )));
        }
        if output.is_json() {
            output.object(
                &json!({ "event": "taken", "role": role.as_str(), "messages": receipts.len() }),
            )
        } else {
            output.line(format_args!("{GOOD}taken by every consumer{GOOD:#}"))
        }
    }
}

/// Each line needs an id of its own, which is the same when the input is sent again.
fn id_of_line(id: &str, line: u64) -> String {
    match line {
        1 => id.to_owned(),
        _ => format!("{id}#{line}"),
    }
}

fn read_file(path: &Path) -> Result<Bytes, Failure> {
    let mut bytes = Vec::new();
    let shown = path.display();
    File::open(path)
        .and_then(|file| file.take(KEPT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| Failure::usage(format!("{shown} cannot be read: {error}")))?;
    if bytes.len() > KEPT_BYTES_MAX {
        Err(Failure::usage(format!(
            "not stored: a kept message has at most 1 MiB, and {shown} is longer; put the file elsewhere and send its name"
        )))
    } else {
        Ok(bytes.into())
    }
}

const NAME_BYTES_MAX: usize = 256;
/// The most messages in flight: those that wait for one sync share the next.
const IN_FLIGHT_MAX: usize = 1_024;
/// Of so many messages the outcome is asked at once.
const AWAITED_MAX: usize = 32;
