//! `rolecast send`, `rolecast publish` and `rolecast broadcast`: messages without a reply.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::IntoFuture;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use rolecast::internal::{AnycastExt as _, MulticastExt as _, Timeout};
use rolecast::{
    Bytes, Channel, DEFAULT_TIMEOUT, Headers, MemberInfo, NodeId, NotSent, Order, Receipt,
    SendError, SlowReceivers,
};
use tokio::io::AsyncReadExt as _;

use crate::kept::{KeptSend, SendOptions, one_role};
use crate::mesh::address::{Address, Naming, PlaceOptions};
use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, interrupted, with_node};
use crate::mesh::view::{View, find_holders, find_member, find_mesh};
use crate::receiving::subscriptions::warn_of_foreign_wildcard;
use crate::sending::acknowledgements::Acknowledgements;
use crate::sending::in_one_order::send_in_order;
use crate::sending::messages::{Messages, send_problem};
use crate::sending::singles::send_singles;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::headers::HeaderOptions;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;

/// What `rolecast send` is told.
#[derive(Debug, Args)]
#[command(after_help = SEND_EXAMPLES, mut_arg("keep", |keep| keep.conflicts_with_all(NOT_KEPT)))]
pub(crate) struct SendArgs {
    /// The role to send to
    role: String,
    /// The message [default: one message for each line of stdin]
    message: Option<String>,
    /// Send this file as one message to every holder. It can have any size, or up to 1 MiB with --keep
    #[arg(long, value_name = "PATH", conflicts_with_all = ["message", "anycast", "to"])]
    file: Option<PathBuf>,
    /// Send to every holder of the role and every matching subscriber (the default)
    #[arg(long, group = "mode")]
    multicast: bool,
    /// Send each message to any one holder
    #[arg(long, group = "mode")]
    anycast: bool,
    /// Send to this node, which must hold the role. A prefix of its id is enough
    #[arg(long, group = "mode", value_name = "NODE", value_parser = parse_prefix)]
    to: Option<String>,
    /// Deliver each message as soon as it arrives, even if an earlier one is missing
    #[arg(long, conflicts_with_all = ["anycast", "to"])]
    unordered: bool,
    /// Deliver each message only after all messages that its sender had received (causal order)
    #[arg(long, conflicts_with_all = ["anycast", "to", "unordered"])]
    causal: bool,
    /// Deliver each message only after K holders have received it, so that it survives K-1 failures
    #[arg(long, value_name = "K", default_value_t = 1, conflicts_with_all = ["anycast", "to"], value_parser = clap::value_parser!(u8).range(1..))]
    k_safe: u8,
    /// Do not wait for slow holders. The first word of each line is its key, and a slow holder gets only the latest line with each key. The receipt lists such holders, and the send still succeeds
    #[arg(long, conflicts_with_all = ["anycast", "to", "file", "unordered", "causal", "k_safe"])]
    keep_last: bool,
    /// Deliver the messages of all senders in the same order to every holder, including holders that join later. Succeeds even if the role has no holder. Needs electors: see `rolecast electors --help`
    #[arg(long, conflicts_with_all = ["anycast", "to", "file", "unordered", "causal", "k_safe", "keep_last"])]
    total_order: bool,
    #[command(flatten)]
    headers: HeaderOptions,
    #[command(flatten)]
    patience: SendPatience,
    #[command(flatten)]
    place: PlaceOptions,
    #[command(flatten)]
    kept: SendOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// What `rolecast publish` is told.
#[derive(Debug, Args)]
#[command(after_help = PUBLISH_EXAMPLES)]
pub(crate) struct PublishArgs {
    /// The role to publish to
    role: String,
    /// The message [default: one message for each line of stdin]
    message: Option<String>,
    #[command(flatten)]
    naming: Naming,
    #[command(flatten)]
    headers: HeaderOptions,
    /// How long to wait for the mesh
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    /// How long to wait for buffer space, and for the final acknowledgements [default: 30s without progress]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    node: NodeOptions,
}

/// What `rolecast broadcast` is told.
#[derive(Debug, Args)]
#[command(after_help = BROADCAST_EXAMPLES)]
pub(crate) struct BroadcastArgs {
    /// The message [default: one message for each line of stdin]
    message: Option<String>,
    #[command(flatten)]
    headers: HeaderOptions,
    #[command(flatten)]
    patience: SendPatience,
    #[command(flatten)]
    node: NodeOptions,
}

/// How long a sender waits.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct SendPatience {
    /// How long to wait for a holder, at the start and whenever the last one leaves. With --keep, how long to wait for a keeper
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    /// How long to wait for buffer space, and for the final acknowledgements. With --keep, how long to wait for each message to be stored [default: 30s without progress]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

impl SendPatience {
    fn timeout(self) -> Timeout {
        Timeout::new(self.timeout, DEFAULT_TIMEOUT)
    }
}

/// What is sent, and how.
struct Sending {
    address: Address,
    message: Option<String>,
    file: Option<PathBuf>,
    headers: Headers,
    mode: Mode,
    order: Order,
    k_safe: u8,
    keep_last: bool,
    patience: SendPatience,
}

/// To whom a message goes.
enum Mode {
    /// To every holder.
    Multicast,
    /// To every holder, if there is any.
    Publish,
    /// To every holder, in one order with what others send.
    InOneOrder,
    /// To any one holder.
    Anycast,
    /// To the node whose id starts so.
    To(String),
}

/// Sends to a role.
pub(crate) fn run(args: SendArgs, output: &Output) -> Result<(), Failure> {
    let mode = match (args.anycast, args.to) {
        (true, _) => Mode::Anycast,
        (false, Some(prefix)) => Mode::To(prefix),
        (false, None) if args.total_order => Mode::InOneOrder,
        (false, None) => Mode::Multicast,
    };
    let address = Address::parse(&args.role, args.place)?;
    warn_of_foreign_wildcard(&args.role, output);
    args.kept.common.check()?;
    if let Some(time_to_live) = args.kept.common.keep {
        let role = one_role(&args.role).map_err(Failure::usage)?;
        if !address.is_one_role() || address.has_preference() {
            return Err(Failure::usage(
                "messages are kept for one role, not for a place or a service",
            ));
        }
        let send = KeptSend {
            role,
            time_to_live,
            options: args.kept,
            headers: args.headers.parse()?,
            wait: args.patience.wait,
            timeout: args.patience.timeout(),
        };
        return send.run(args.message, args.file.as_deref(), &args.node, output);
    }
    if address.has_preference() && !matches!(mode, Mode::Anycast) {
        return Err(Failure::usage(
            "--prefer-site chooses one holder of several, which only --anycast does",
        ));
    }
    if matches!(mode, Mode::Anycast) {
        address.check_one_of_several()?;
    }
    if let Some(path) = &args.file {
        check_readable(path)?;
    }
    if address.is_pattern() && (args.file.is_some() || args.keep_last) {
        return Err(Failure::usage(format!(
            "--file and --keep-last are for one role, and {} is a pattern",
            args.role
        )));
    }
    if args.total_order && !address.is_one_role() {
        return Err(Failure::usage(NotSent::NotOrdered.to_string()));
    }
    let sending = Sending {
        address: match mode {
            Mode::Multicast => address.with_subscribers(),
            _ => address,
        },
        headers: args.headers.parse()?,
        message: args.message,
        file: args.file,
        mode,
        order: match (args.unordered, args.causal) {
            (true, _) => Order::Unordered,
            (false, true) => Order::Causal,
            (false, false) => Order::default(),
        },
        k_safe: args.k_safe,
        keep_last: args.keep_last,
        patience: args.patience,
    };
    sending.run(&args.node, "send", output)
}

/// Sends to a role that may have no receiver.
pub(crate) fn run_publish(args: PublishArgs, output: &Output) -> Result<(), Failure> {
    let address = Address::parse(&args.role, args.naming.into())?;
    warn_of_foreign_wildcard(&args.role, output);
    let sending = Sending {
        address: address.with_subscribers(),
        message: args.message,
        file: None,
        headers: args.headers.parse()?,
        mode: Mode::Publish,
        order: Order::default(),
        k_safe: 1,
        keep_last: false,
        patience: SendPatience {
            wait: args.wait,
            timeout: args.timeout,
        },
    };
    sending.run(&args.node, "publish", output)
}

/// Sends to every node.
pub(crate) fn run_broadcast(args: BroadcastArgs, output: &Output) -> Result<(), Failure> {
    let sending = Sending {
        address: Address::everyone(),
        message: args.message,
        file: None,
        headers: args.headers.parse()?,
        mode: Mode::Multicast,
        order: Order::default(),
        k_safe: 1,
        keep_last: false,
        patience: args.patience,
    };
    sending.run(&args.node, "broadcast", output)
}

impl Sending {
    fn run(
        self,
        options: &NodeOptions,
        part: &'static str,
        output: &Output,
    ) -> Result<(), Failure> {
        let settings = options.settings(Part::Visitor(part), output)?;
        let seeds = settings.seeds.clone();
        with_node(
            settings,
            OnInterrupt::Reported,
            output,
            async |node, interrupt| {
                let mut view = View::of(node);
                let patience = self.patience.wait;
                let find = async {
                    match self.mode {
                        Mode::InOneOrder | Mode::Publish => {
                            find_mesh(&mut view, &seeds, patience).await
                        }
                        _ => find_holders(&mut view, &self.address, &seeds, patience).await,
                    }
                };
                let members = tokio::select! {
                    biased;
                    found = find => found?,
                    refusal = refusal(node, seeds.len()) => return Err(refusal),
                };
                let is_received = members.iter().any(|member| self.address.means(member));
                if matches!(self.mode, Mode::Publish)
                    && !is_received
                    && let Some(why) = self.address.why_not_workers(&members)
                {
                    output.warn(why);
                }
                let timeout = self.patience.timeout();
                let channel = self.address.channel(node);
                let role = channel.role().expect("`Address` checks its name").clone();
                if let Mode::InOneOrder = self.mode {
                    let messages = Messages::new(self.message, role, self.headers, interrupt);
                    return send_in_order(&channel.total_order(), messages, timeout, output).await;
                }
                let acknowledgements = Acknowledgements::collect(node, &self.address, &role);
                if self.address.has_subscriber(&members) {
                    acknowledgements.expect_subscribers();
                }
                let headers = &self.headers;
                let channel = channel.order(self.order).k_safe(self.k_safe);
                if let Some(path) = &self.file {
                    return send_file(
                        &channel,
                        path,
                        headers,
                        acknowledgements,
                        interrupt,
                        timeout,
                        output,
                    )
                    .await;
                }
                let messages = Messages::new(self.message, role, headers.clone(), interrupt);
                match self.mode {
                    Mode::Multicast if self.keep_last => {
                        let channel = channel.slow_receivers(SlowReceivers::KeepLast);
                        keep_last(
                            &channel,
                            messages,
                            acknowledgements,
                            patience,
                            timeout,
                            output,
                        )
                        .await
                    }
                    Mode::Multicast | Mode::InOneOrder | Mode::Publish => {
                        let wait = (!matches!(self.mode, Mode::Publish)).then_some(patience);
                        multicast(&channel, messages, acknowledgements, wait, timeout, output).await
                    }
                    Mode::Anycast => {
                        let send =
                            |payload| channel.anycast(payload).headers(headers).within(timeout);
                        send_singles(messages, send, output).await
                    }
                    Mode::To(prefix) => {
                        let to = find_receiver(&prefix, &self.address, &members)?;
                        let send = |payload| {
                            channel
                                .unicast(to, payload)
                                .headers(headers)
                                .within(timeout)
                        };
                        send_singles(messages, send, output).await
                    }
                }
            },
        )
    }
}

/// Finds the node that `--to` names, and refuses one that only subscribes to the role.
fn find_receiver(
    prefix: &str,
    address: &Address,
    members: &[MemberInfo],
) -> Result<NodeId, Failure> {
    let member = find_member(prefix, members)?;
    let why = address.why_not_subscribers(std::slice::from_ref(member));
    match why.filter(|_| !address.is_held_by(member)) {
        Some(why) => Err(Failure::failed(format!(
            "not sent: {} is no holder; {why}",
            member.id
        ))),
        None => Ok(member.id),
    }
}

/// Notices before anything is sent that a file cannot be read.
fn check_readable(path: &Path) -> Result<(), Failure> {
    let problem = match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => "it is a directory".to_owned(),
        // What may not be read has metadata all the same; and to open a pipe would wait for who writes.
        Ok(metadata) if metadata.is_file() => match std::fs::File::open(path) {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        },
        Ok(_) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(unreadable(path, problem))
}

fn unreadable(path: &Path, problem: impl Display) -> Failure {
    Failure::usage(format!("{} cannot be read: {problem}", path.display()))
}

/// Sends a file to every holder as it is read, and reports who has taken all of it.
async fn send_file(
    channel: &Channel,
    path: &Path,
    headers: &Headers,
    acknowledgements: Acknowledgements,
    mut interrupt: Interrupt,
    patience: Timeout,
    output: &Output,
) -> Result<(), Failure> {
    let unreadable = |error: std::io::Error| unreadable(path, error);
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let metadata = file.metadata().await.map_err(unreadable)?;
    let start = Instant::now();
    // A pipe has no length, and neither has what the kernel makes up as it is read, as in /proc; a log may grow while it is sent.
    let length = metadata.len();
    let sending = async {
        if metadata.is_file() && length > 0 {
            let stream = channel.multicast_reader(file.take(length));
            stream.length(length).headers(headers).await
        } else {
            channel.multicast_reader(file).headers(headers).await
        }
    };
    let sent = tokio::select! {
        biased;
        sent = sending => sent,
        () = interrupt.wait() => {
            return Err(Failure::failed("interrupted: the holders get only a first part of the file"));
        }
    };
    let problem = |error| Failure::failed(send_problem(acknowledgements.role(), &error));
    let receipt = sent.map_err(problem)?;
    acknowledgements.expect(receipt, patience).await?;
    let tally = acknowledgements.finish(patience, interrupt).await;
    tally.report(start.elapsed(), output)?;
    tally.verdict(patience.duration())
}

/// Sends every message to every holder, and reports who acknowledged them.
///
/// A message without a holder waits for one, or is dropped if there is no `wait`.
async fn multicast(
    channel: &Channel,
    mut messages: Messages,
    acknowledgements: Acknowledgements,
    wait: Option<Duration>,
    patience: Timeout,
    output: &Output,
) -> Result<(), Failure> {
    if wait.is_none() {
        acknowledgements.allow_no_receiver();
    }
    let start = Instant::now();
    let sent = multicast_all(channel, &mut messages, wait, patience, &acknowledgements).await;
    let interrupt = messages.interrupt();
    let tally = acknowledgements.finish(patience, interrupt).await;
    tally.report(start.elapsed(), output)?;
    sent?;
    tally.verdict(patience.duration())?;
    end_of(&messages)
}

/// An interrupted command did not do what it was asked for, however much was sent.
fn end_of(messages: &Messages) -> Result<(), Failure> {
    if messages.are_interrupted() {
        Err(interrupted())
    } else {
        Ok(())
    }
}

async fn multicast_all(
    channel: &Channel,
    messages: &mut Messages,
    wait: Option<Duration>,
    patience: Timeout,
    acknowledgements: &Acknowledgements,
) -> Result<(), Failure> {
    let mut interrupt = messages.interrupt();
    while let Some(payload) = messages.next().await? {
        let send = || {
            let multicast = match wait {
                Some(_) => channel.multicast(payload.clone()),
                None => channel.publish(payload.clone()),
            };
            multicast.headers(messages.headers()).send_within(patience)
        };
        let receipt = tokio::select! {
            biased;
            receipt = once_held(channel, wait.unwrap_or_default(), send) => receipt,
            () = interrupt.grace() => return Err(interrupted()),
        };
        match receipt {
            Ok(receipt) => acknowledgements.expect(receipt, patience).await?,
            Err(error) => return Err(messages.failure(&error)),
        }
    }
    Ok(())
}

/// Multicasts, and if the role has no holder, tries again once it has one: a holder may be restarting.
async fn once_held<F>(
    channel: &Channel,
    wait: Duration,
    send: impl Fn() -> F,
) -> Result<Receipt, SendError>
where
    F: IntoFuture<Output = Result<Receipt, SendError>>,
{
    let until = Instant::now() + wait;
    loop {
        let (wanted, error) = match send().await {
            Err(error @ SendError::NotSent(NotSent::NoHolder { .. })) => (1, error),
            Err(error @ SendError::NotSent(NotSent::TooFewHolders { wanted, .. })) => {
                (wanted, error)
            }
            sent => return sent,
        };
        let left = until.saturating_duration_since(Instant::now());
        let held = channel.wait_for_holders(wanted).timeout(left).await;
        if left.is_zero() || held.is_err() {
            return Err(error);
        }
    }
}

/// Sends every message to every holder as its first word's latest, and reports who acknowledged each, or got a later one instead.
async fn keep_last(
    channel: &Channel,
    mut messages: Messages,
    acknowledgements: Acknowledgements,
    wait: Duration,
    patience: Timeout,
    output: &Output,
) -> Result<(), Failure> {
    let start = Instant::now();
    let mut last = LastOfKeys::default();
    let mut interrupt = messages.interrupt();
    let problem = loop {
        let payload = match messages.next().await {
            Ok(Some(payload)) => payload,
            Ok(None) => break None,
            Err(unread) => break Some(unread),
        };
        let key = first_word(&payload);
        let send = || {
            let multicast = channel
                .multicast(payload.clone())
                .headers(messages.headers());
            multicast.key(key.clone()).send_within(patience)
        };
        let receipt = tokio::select! {
            biased;
            receipt = once_held(channel, wait, send) => receipt,
            () = interrupt.grace() => break Some(interrupted()),
        };
        match receipt {
            Ok(receipt) => {
                if let Some(replaced) = last.insert(key, receipt) {
                    acknowledgements.expect_replaced(replaced);
                }
            }
            Err(error) => break Some(messages.failure(&error)),
        }
        for receipt in last.take(KEYS_MAX) {
            acknowledgements.expect(receipt, patience).await?;
        }
    };
    for receipt in last.take(0) {
        acknowledgements.expect(receipt, patience).await?;
    }
    let tally = acknowledgements.finish(patience, interrupt).await;
    tally.report(start.elapsed(), output)?;
    problem.map_or(Ok(()), Err)?;
    tally.verdict(patience.duration())?;
    end_of(&messages)
}

/// The receipt of the last message of each key.
#[derive(Default)]
struct LastOfKeys(BTreeMap<Bytes, Receipt>);

impl LastOfKeys {
    /// Gives the receipt of the one before it, which is the last of its key no more.
    fn insert(&mut self, key: Bytes, receipt: Receipt) -> Option<Receipt> {
        self.0.insert(key, receipt)
    }

    /// Takes out all of them, or none if there is room for more, in the order in which they were sent.
    fn take(&mut self, at_least: usize) -> Vec<Receipt> {
        if self.0.len() < at_least {
            return Vec::new();
        }
        let mut taken: Vec<_> = std::mem::take(&mut self.0).into_values().collect();
        taken.sort_unstable_by_key(Receipt::seq);
        taken
    }
}

/// What a line is about, as far as a key may be long; the line is not kept for it.
fn first_word(line: &[u8]) -> Bytes {
    let line = line.trim_ascii_start();
    let end = line.iter().position(u8::is_ascii_whitespace);
    Bytes::copy_from_slice(&line[..end.unwrap_or(line.len()).min(KEY_BYTES_MAX)])
}

fn parse_prefix(text: &str) -> Result<String, String> {
    let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if text.is_empty() || text.len() > NODE_ID_DIGITS || !is_hex {
        return Err(
            "a node is named by its id or the first digits of it, as `rolecast members` shows them"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// The flags that make no sense with `--keep`.
const NOT_KEPT: [&str; 7] = [
    "anycast",
    "to",
    "unordered",
    "causal",
    "k_safe",
    "keep_last",
    "total_order",
];

/// Of so many keys the last receipts are kept apart.
const KEYS_MAX: usize = 16_384;
/// The longest key of a message.
const KEY_BYTES_MAX: usize = 256;

/// A whole node id.
const NODE_ID_DIGITS: usize = 64;

const SEND_EXAMPLES: &str = "Examples:
  # Send to every holder, and report the acknowledgements
  rolecast send chat 'hello'
  # Add a header, which listeners can filter on with --where
  rolecast send orders:new '17 shoes' --header region=eu-west
  # Store on disk, once per id, for `listen --kept` or `work --kept`
  rolecast send orders '17 shoes' --keep 7d --id order-17
  # Use a role as a key-value store; `rolecast kept last prices shoes` reads the value
  rolecast send prices 75 --keep 365d --message-key shoes --replace
  # Send each line, at the pace of the slowest holder
  tail -f app.log | rolecast send logs
  # Let a slow holder skip to the latest line for each first word
  printf 'hall 19.5\\nhall 19.6\\n' | rolecast send readings --keep-last
  # Send in total order, and print the message's position
  rolecast send ledger 'add 5' --total-order
  # Stream a file of any size
  rolecast send films --file holiday.mp4
  # Send to any one holder
  rolecast send jobs 'resize 17' --anycast
  # Send to any one holder, in the site ams if possible
  rolecast send jobs 'resize 17' --anycast --prefer-site ams
  # Send to every holder in the site ams
  rolecast send chat 'lunch' --in-site ams
  # Send to every role that starts with user-list:
  rolecast send 'user-list:*' 'user 17 changed' --pattern
  # Send to every node of the service db on one host
  rolecast send db 'take a backup' --of-service --on-host rack-7
  # Send to the node whose id starts with 3fa2
  rolecast send chat 'psst' --to 3fa2

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

Exit code 0 means that the program of every holder and subscriber has received every message. It may not have processed them.
With --keep-last, a later line with the same first word counts instead.
With --total-order, 0 means that a majority of the electors has every message, so every holder will get it.
With --keep, 0 means that a majority of the keepers has synced every message. An error reports either \"not stored\" or that the message may be stored.
With --id and lines from stdin, the first line gets the id ID, and line 17 gets ID#17. A store of the default size remembers four million ids, so send a longer input in parts.";

const PUBLISH_EXAMPLES: &str = "Examples:
  # Publish an event, for `rolecast listen 'orders:*'`
  rolecast publish orders:new '17 shoes'
  # Add a header, which listeners can filter on with --where
  rolecast publish orders:new '17 shoes' --header region=eu-west
  # Publish each line, at the pace of the slowest listener
  tail -f app.log | rolecast publish logs

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

A message is dropped if nobody holds the role or subscribes to it, and the exit code is still 0.
It is also 0 if a listener leaves or does not read; the receipt names that listener.
`rolecast send` waits for a receiver instead, and has further options, such as --keep to store the message.";

const BROADCAST_EXAMPLES: &str = "Examples:
  # Print broadcasts
  rolecast listen '*'
  # Send to every node of the mesh, whatever roles it holds
  rolecast broadcast 'going down at 18:00'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_lines_have_keys_of_their_own() {
        for (line, key) in [
            ("cpu 17", "cpu"),
            ("  cpu 17", "cpu"),
            ("\tdisk 3", "disk"),
            ("alone", "alone"),
            ("  ", ""),
        ] {
            assert_eq!(first_word(line.as_bytes()), key, "{line:?}");
        }
    }
}
