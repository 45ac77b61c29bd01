//! `rolecast listen`: hold a role or subscribe to a pattern, show what arrives, answer requests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use rolecast::internal::RegisterExt as _;
use rolecast::{Filter, Inbox, MeshEvent, Node, RegisterError, RoleName};
use rolecast_gateway::describe::role_names;
use serde_json::json;
use tokio::time::timeout;

use crate::kept::{self, ConsumerOptions, one_role};
use crate::mesh::mesh_log::names;
use crate::mesh::obstacles::Obstacles;
use crate::mesh::session::{OnInterrupt, with_node};
use crate::receiving::answerer::Answerer;
use crate::receiving::arrivals::{Arrivals, batches, batches_of};
use crate::receiving::claims::{Claims, LeaseOption};
use crate::receiving::subscriptions::{narrowest_first, parse_roles, warn_of_foreign_wildcards};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::failure::Failure;
use crate::terminal::headers::{conditions, parse_filter, parse_headers, warn_of_doubtful};
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};

/// What `rolecast listen` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_arg("kept", |kept| kept.conflicts_with_all(NOT_KEPT)))]
pub(crate) struct ListenArgs {
    /// The roles to hold, such as db:master. A pattern such as 'orders:*' subscribes to the multicasts of all matching roles, and '*' shows broadcasts
    #[arg(
        value_name = "ROLE",
        required_unless_present = "own_service",
        conflicts_with = "own_service"
    )]
    roles: Vec<String>,
    /// Receive what is sent to the service named by --service, instead of holding a role
    #[arg(long, requires = "service")]
    own_service: bool,
    /// Show only multicasts with this header. NAME=PREFIX* matches a prefix. If repeated, all must match. Requests and messages to one holder are never filtered
    #[arg(long = "where", alias = "filter", value_name = "NAME=VALUE")]
    conditions: Vec<String>,
    /// Become the only owner of each role (leader election), and wait while another node owns it. Needs electors: see `rolecast electors --help`
    #[arg(long, conflicts_with_all = ["own_service", "replay"])]
    unique: bool,
    #[command(flatten)]
    lease: LeaseOption,
    /// Reply to every request with this text
    #[arg(long, value_name = "TEXT", conflicts_with = "reply_with")]
    reply: Option<String>,
    /// Reply with the stdout of `sh -c CMD`, which reads the request from stdin. If CMD fails, the request is refused. If the caller stops waiting, CMD is stopped
    #[arg(long, value_name = "CMD")]
    reply_with: Option<String>,
    /// Add a header to every reply. Can be repeated. Replies do not inherit the request's headers
    #[arg(long = "reply-header", value_name = "NAME=VALUE")]
    reply_headers: Vec<String>,
    /// Ask each sender to replay its last N messages, if it retains any. `rolecast send` retains none, but the electors retain those sent with --total-order
    #[arg(long, value_name = "N", default_value_t = 0)]
    replay: u32,
    /// Save each file, and each payload over 64 KiB, to its own file in this directory. Without this flag, those up to 16 MiB are printed
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print only the payloads, unchanged, each followed by a newline. Refuses messages over 16 MiB, or over 1 GiB with --where
    #[arg(long, conflicts_with = "dir")]
    raw: bool,
    #[command(flatten)]
    consumer: ConsumerOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// Holds the roles until Ctrl-C.
pub(crate) fn run(args: ListenArgs, output: &Output) -> Result<(), Failure> {
    let roles = if args.own_service {
        vec![RoleName::service()]
    } else {
        parse_roles(&args.roles)?
    };
    check_args(&args, &roles, output)?;
    let filter = parse_filter(&args.conditions)?;
    warn_of_foreign_wildcards(&roles, output);
    warn_of_doubtful(&filter, output);
    if args.consumer.kept {
        return run_kept(&args, &filter, output);
    }
    let reply_headers = parse_headers("--reply-header", &args.reply_headers)?;
    let mut settings = args.node.settings(Part::Companion("listen"), output)?;
    if args.raw {
        // The node refuses a payload by its length before it knows the headers, so also one that the filter leaves out.
        settings.limit_payloads(if filter.is_empty() {
            RAW_BYTES_MAX
        } else {
            RAW_FILTERED_BYTES_MAX
        });
    }
    let has_pattern = roles.iter().any(RoleName::is_pattern);
    let alone = settings.seeds.is_empty();
    let answerer = match (args.reply, args.reply_with) {
        (Some(text), _) => Some(Answerer::text(text, output)),
        (None, Some(command)) => Some(Answerer::command(command, output)),
        (None, None) => None,
    };
    let answerer = answerer.map(|answerer| answerer.with_headers(reply_headers));
    with_node(settings, OnInterrupt::Done, output, async |node, _| {
        let mut events = node.watch();
        let mut obstacles = Obstacles::default();
        let mut inboxes = Vec::new();
        let mut claims = Claims::default();
        if args.unique {
            claims = Claims::make(node, &roles, args.lease).await?;
        } else {
            for role in narrowest_first(&roles) {
                inboxes.push(take_up(node, role, args.replay, &filter, answerer.is_some()).await?);
            }
        }
        if !args.raw {
            // The roles are held in any case.
            let _ = timeout(ANNOUNCE_TIMEOUT, until_known(node, &inboxes, alone)).await;
            let held = match (args.unique, has_pattern) {
                (true, _) => "wanted",
                (false, true) => "received",
                (false, false) => "held",
            };
            announce(node, &roles, &filter, held, alone, output)?;
        }
        let mut arrivals = Arrivals::new(output, answerer)
            .into_files(args.dir)
            .raw(args.raw);
        if args.unique || roles.contains(&RoleName::everyone()) {
            arrivals = arrivals.filtered(filter);
        }
        if roles.len() > 1 || has_pattern {
            arrivals = arrivals.with_roles(&roles);
        }
        let mut batches = batches(inboxes);
        let mut closed = std::pin::pin!(output.closed());
        loop {
            tokio::select! {
                biased;
                // Once the output is closed, further messages would be acknowledged without being shown.
                failure = &mut closed => return Err(failure),
                Some((turn, inbox)) = claims.next() => {
                    arrivals.tell(&turn)?;
                    batches.extend(inbox.map(batches_of));
                }
                batch = batches.next(), if !batches.is_empty() || !args.unique => match batch {
                    Some(batch) => arrivals.take(batch).await?,
                    // The inbox of a role that was lost.
                    None if args.unique => {}
                    None => return Err(Failure::failed("the node is closed")),
                },
                done = arrivals.next_done() => arrivals.show(done)?,
                Some(event) = events.next() => {
                    match event {
                        MeshEvent::DialFailed { addr, why } => obstacles.warn(addr, &why, output),
                        MeshEvent::Joined(_) => obstacles.met(),
                        // Other inboxes say it themselves, behind the last message.
                        MeshEvent::Closed(reason) if args.unique => {
                            return Err(Failure::closed(reason));
                        }
                        _ => {}
                    }
                }
            }
        }
    })
}

/// Waits until this node has joined its mesh, and the members know the roles of these inboxes.
async fn until_known(node: &Node, inboxes: &[Inbox], alone: bool) {
    let Some(announced) = inboxes.last().map(Inbox::announced) else {
        return;
    };
    // A node that is closed or cannot join says so later.
    if !alone {
        let _ = node.wait_for(RoleName::everyone().as_str(), 2).await;
    }
    let _ = announced.await;
}

/// Prints the kept messages of one role until Ctrl-C.
fn run_kept(args: &ListenArgs, filter: &Filter, output: &Output) -> Result<(), Failure> {
    let [role] = &args.roles[..] else {
        return Err(Failure::usage(
            "a consumer takes the messages of one role: start a command for each",
        ));
    };
    let role = one_role(role).map_err(Failure::usage)?;
    let settings = args.node.settings(Part::Visitor("listen"), output)?;
    with_node(
        settings,
        OnInterrupt::Finishes,
        output,
        async |node, interrupt| {
            kept::listen(
                node,
                &role,
                &args.consumer,
                filter,
                args.raw,
                interrupt,
                output,
            )
            .await
        },
    )
}

/// Refuses flags that contradict each other, and a directory that cannot be written.
fn check_args(args: &ListenArgs, roles: &[RoleName], output: &Output) -> Result<(), Failure> {
    if args.raw && output.is_json() {
        return Err(Failure::usage(
            "--raw prints what is sent as it is, and --json as objects: leave out one of them",
        ));
    }
    if args.unique && roles.contains(&RoleName::everyone()) {
        return Err(Failure::usage(
            "every node gets what is broadcast: leave out '*', or --unique",
        ));
    }
    let replies = args.reply.is_some() || args.reply_with.is_some();
    if let Some(pattern) = roles.iter().find(|role| role.is_pattern()) {
        if args.unique {
            return Err(Failure::usage(format!(
                "{pattern} is a pattern, and only a role can be owned: name the roles, or leave out --unique"
            )));
        }
        if replies {
            return Err(Failure::usage(format!(
                "{pattern} is a pattern, whose subscribers get no requests: name the roles to answer for, or leave out --reply and --reply-with"
            )));
        }
    }
    if !args.reply_headers.is_empty() && !replies {
        return Err(Failure::usage(
            "--reply-header is for replies: add --reply or --reply-with",
        ));
    }
    if args.lease.is_given() && !args.unique {
        return Err(Failure::usage(
            "only a unique role has a lease: add --unique, or leave out --lease",
        ));
    }
    if let Some(dir) = &args.dir {
        check_writable(dir)?;
    }
    Ok(())
}

/// Notices before anything comes that files cannot be written into a directory.
fn check_writable(dir: &Path) -> Result<(), Failure> {
    let part = dir.join(format!("rolecast-{}.part", std::process::id()));
    let tried = std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::File::create(&part))
        .and_then(|_| std::fs::remove_file(&part));
    tried.map_err(|error| {
        let dir = dir.display();
        Failure::usage(format!("no file can be written into {dir}: {error}"))
    })
}

/// The flags that make no sense with `--kept`.
const NOT_KEPT: [&str; 6] = [
    "own_service",
    "unique",
    "reply",
    "reply_with",
    "replay",
    "dir",
];
/// How long the first line waits for the mesh to learn of the roles.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest line that `rolecast send` sends.
const RAW_BYTES_MAX: u64 = 16 << 20;
/// A payload that passes the filter is gathered in memory, so there has to be some limit.
const RAW_FILTERED_BYTES_MAX: u64 = 1 << 30;

/// Takes up a role, with so many former messages of each sender; for the role of everyone, takes what is broadcast, unfiltered.
pub(crate) async fn take_up(
    node: &Node,
    role: &RoleName,
    replay: u32,
    filter: &Filter,
    takes_requests: bool,
) -> Result<Inbox, Failure> {
    if *role == RoleName::everyone() {
        let inbox = node.broadcasts().await;
        return inbox.ok_or_else(|| Failure::failed("the node is closed"));
    }
    let register = if *role == RoleName::service() {
        node.register_service()
    } else {
        node.register(role.as_str())
    };
    // A daemon's program is the holder that senders wait for when it starts on demand, and a mere watcher is not.
    let register = if takes_requests || std::env::var_os("ROLECAST_PROGRAM").is_some() {
        register
    } else {
        register.watching()
    };
    register
        .replay(replay)
        .filter(filter)
        .await
        .map_err(|error| match error {
            RegisterError::NoService => {
                Failure::usage("--own-service needs a --service that it is of")
            }
            error @ RegisterError::InternalPattern => Failure::usage(error.to_string()),
            error => Failure::failed(error.to_string()),
        })
}

/// Says where the listener is, and what it holds or wants.
fn announce(
    node: &Node,
    roles: &[RoleName],
    filter: &Filter,
    held: &str,
    alone: bool,
    output: &Output,
) -> Result<(), Failure> {
    if output.is_json() {
        return output.object(&json!({
            "event": "started", "node": node.id().to_hex(), "addr": node.addr(), "roles": role_names(roles),
            "where": conditions(filter),
        }));
    }
    let id = node.id();
    let addr = node.addr();
    let (verb, pronoun) = match roles.len() {
        1 => ("is", "it"),
        _ => ("are", "them"),
    };
    let only = if filter.is_empty() {
        String::new()
    } else {
        format!(", only where {}", conditions(filter).join(" and "))
    };
    output.line(format_args!(
        "{NAME}{}{NAME:#} {verb} {held} by {NAME}{id}{NAME:#} at {addr}{only} {DIM}(Ctrl-C gives {pronoun} up){DIM:#}",
        names(roles)
    ))?;
    if alone {
        output.line(format_args!(
            "no seed was given, so this is a mesh of its own; others join it with --seed {addr}"
        ))?;
    }
    Ok(())
}

const EXAMPLES: &str = "Examples:
  # Print the messages sent to the role chat
  rolecast listen chat
  # Subscribe to orders:new, orders:paid and every other matching role
  rolecast listen 'orders:*'
  # Print only messages with a header such as region=eu-west
  rolecast listen orders:new --where 'region=eu*'
  # Consume the messages stored by `rolecast send orders --keep 7d`
  rolecast listen orders --kept --as audit
  # Create a consumer that starts with the stored messages of the last two hours
  rolecast listen orders --kept --as debug --since 2h
  # Reply to requests with a fixed text, or with the output of a command
  rolecast listen db:master --reply 'not today'
  rolecast listen upper --reply-with 'tr a-z A-Z'
  # Leader election: serve db:master alone, or wait until its owner is gone
  rolecast listen db:master --unique --reply-with ./serve
  # Receive the messages of `rolecast send db --of-service`
  rolecast listen --own-service --service db --instance 2 --host rack-7
  # Save the files of `rolecast send films --file` in this directory
  rolecast listen films --dir .
  # Process each message in a script
  rolecast listen jobs --raw | while read -r job; do resize \"$job\"; done
  rolecast listen chat --json | jq -r '.payload // empty'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

Without --reply or --reply-with, it takes no requests, and an anycast only if no other holder would.
A pattern receives multicasts and ordered messages, but no requests or anycasts.
With --kept, a message is acknowledged once it is printed. To acknowledge only after a command succeeds, use `rolecast work --kept`.

The environment of the --reply-with command:
  ROLECAST_ROLE      the role that the request was sent to
  ROLECAST_ORIGIN    the node that sent the request
  ROLECAST_HEADER_*  each header: trace-id is ROLECAST_HEADER_TRACE_ID
  ROLECAST_FENCE     with --unique, a fencing token: it grows with each owner";
