//! `rolecast lock`: runs a command while this node is the only owner of a role.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use clap::Args;
use nix::sys::signal::Signal;
use nix::unistd::{getpgrp, tcgetpgrp};
use rolecast::{Inbox, LostReason, Node, NodeId, Owner, Ownership, RoleName, UniqueRole};
use rolecast_gateway::describe::lost_reason;
use rolecast_host::guardian::{self, Deadline, Ending, Guarded};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use crate::children::orphans;
use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, interrupted, with_node};
use crate::receiving::claims::LeaseOption;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::spool;
use crate::terminal::style::NAME;

/// The electors do not answer: `EX_UNAVAILABLE` of sysexits.h.
const UNAVAILABLE: u8 = 69;
/// Another node owns the role: `EX_TEMPFAIL` of sysexits.h.
const TAKEN: u8 = 75;
/// The role was lost while the command ran.
const LOST: u8 = 76;
/// How long `--no-wait` waits for the electors to say who owns the role.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// After this long without an answer, the wait is explained. A new group grants its first role sooner.
const EXPLAINED_AFTER: Duration = Duration::from_secs(4);
/// How often the guardian is told of renewals.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What `rolecast lock` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LockArgs {
    /// The name of the lock: a role that only one node can own at a time
    role: String,
    /// The command and its arguments, after `--`
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
    /// Exit with code 75 if another node owns the role
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// Wait at most this long for the role. Then exit with code 75, or with 69 if the electors have not answered
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    lease: LeaseOption,
    #[command(flatten)]
    node: NodeOptions,
}

/// Waits for the role, runs the command, and ends with the command's exit code.
pub(crate) fn run(args: &LockArgs, output: &Output) -> Result<(), Failure> {
    let name = RoleName::new(&args.role).map_err(|error| Failure::usage(error.to_string()))?;
    if name == RoleName::everyone() {
        return Err(Failure::usage(
            "'*' is the role of every node: lock another one",
        ));
    }
    let settings = args.node.settings(Part::Visitor("lock"), output)?;
    let seeds = settings.seeds.len();
    // The guardian is the only child, and collects all other descendants.
    orphans::leave_to_daemon();
    guardian::adopt_orphans();
    let mut was_interrupted = false;
    let ended = with_node(
        settings,
        OnInterrupt::PassesOn,
        output,
        async |node, mut interrupt| {
            interrupt.be_patient();
            let (role, owner) = tokio::select! {
                biased;
                signal = interrupt.next_signal() => {
                    was_interrupted = signal == Signal::SIGINT;
                    return Err(interrupted());
                }
                owned = acquire(args, node, output) => owned?,
                refusal = refusal(node, seeds) => return Err(refusal),
            };
            output.report(&json!({ "event": "owner", "role": args.role, "fence": owner.fence() }));
            // Dropping the inbox would claim the role again.
            let mut inbox = owner.inbox();
            let ending = supervise(args, &owner, &mut inbox, interrupt).await;
            role.release().await;
            let status = conclude(args, &owner, ending?, output)?;
            was_interrupted = status.signal() == Some(Signal::SIGINT as i32);
            exit_with(status)
        },
    );
    if was_interrupted {
        spool::finish();
        // A shell stops its loop or script only if the process dies of SIGINT. Without unsafe code, only `exec` removes the handler.
        let _ = Command::new("/bin/sh")
            .args(["-c", "kill -INT $$; exit 130"])
            .exec();
    }
    ended
}

async fn acquire(
    args: &LockArgs,
    node: &Node,
    output: &Output,
) -> Result<(UniqueRole, Owner), Failure> {
    let patience = args.wait.or(args.no_wait.then_some(ANSWERED_WITHIN));
    let deadline = patience.map(|patience| Instant::now() + patience);
    let claim = args.lease.claim(node, &args.role).outlast_node();
    let mut role = claim
        .await
        .map_err(|error| Failure::failed(error.to_string()))?;
    let name = &args.role;
    let mut taken_by = None;
    let mut explained = None;
    loop {
        let event = tokio::select! {
            biased;
            event = role.next() => event,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                return Err(not_acquired(node, name, taken_by));
            }
            () = sleep(EXPLAINED_AFTER), if taken_by.is_none() => {
                let why = no_answer(node);
                if explained.replace(why.clone()).as_ref() != Some(&why) {
                    output.note(format_args!("waiting: {why}"));
                }
                continue;
            }
        };
        match event.ok_or_else(|| Failure::failed(why_ended(&role)))? {
            Ownership::Owner(owner) if owner.is_owner() => return Ok((role, owner)),
            Ownership::Owner(_) => {}
            Ownership::Taken { by, fence } => {
                taken_by = Some(by);
                explained = None;
                output.report(
                    &json!({ "event": "taken", "role": name, "by": by.to_hex(), "fence": fence }),
                );
                if args.no_wait {
                    return Err(not_acquired(node, name, taken_by));
                }
                output.note(format_args!(
                    "waiting: node {NAME}{by}{NAME:#} owns {NAME}{name}{NAME:#}"
                ));
            }
            Ownership::NoQuorum => {
                taken_by = None;
                output.report(&json!({ "event": "no-quorum", "role": name }));
            }
        }
    }
}

fn why_ended(role: &UniqueRole) -> String {
    let refusal = role.refusal().map(|refusal| refusal.to_string());
    refusal.unwrap_or_else(|| "the claim has ended, because the node is closed".to_owned())
}

fn not_acquired(node: &Node, role: &str, taken_by: Option<NodeId>) -> Failure {
    match taken_by {
        Some(by) => Failure::Coded(
            TAKEN,
            format!("node {by} owns {role}, so the command was not run"),
        ),
        None => Failure::Coded(
            UNAVAILABLE,
            format!("the command was not run: {}", no_answer(node)),
        ),
    }
}

fn no_answer(node: &Node) -> String {
    match node.why_alone() {
        Some(why) => format!("this node has not found the mesh: {why}"),
        None => {
            "the electors grant no role at the moment; `rolecast electors` shows why".to_owned()
        }
    }
}

/// Runs the command, and keeps its guardian's deadline at the end of the lease.
///
/// Nothing is printed meanwhile: the command may have filled the pipe of the standard error.
async fn supervise(
    args: &LockArgs,
    owner: &Owner,
    inbox: &mut Inbox,
    mut interrupt: Interrupt,
) -> Result<Result<(ExitStatus, usize), LostReason>, Failure> {
    // The clock is read first, so that a pause between the two calls shortens the time.
    let lease_end = || Deadline::now().plus(owner.remaining());
    let spawned = Guarded::spawn(&args.command, lease_end(), |command| {
        command.env("ROLECAST_ROLE", &args.role);
        command.env("ROLECAST_FENCE", owner.fence().to_string());
    });
    let mut command = spawned
        .map_err(|error| Failure::failed(format!("the command cannot be started: {error}")))?;
    let mut lost = owner.lost();
    let mut reason = None;
    let ending = loop {
        tokio::select! {
            biased;
            ending = command.wait() => break ending,
            why = &mut lost, if reason.is_none() => {
                reason = Some(why);
                command.kill();
            }
            signal = interrupt.next_signal() => {
                if !came_from_terminal(signal) {
                    command.signal(signal);
                }
            }
            // Messages to the role are dropped, so that their senders do not wait.
            Some(_) = inbox.next(), if reason.is_none() => command.run_until(lease_end()),
            () = sleep(LOOK_EVERY) => command.run_until(lease_end()),
        }
    };
    match (ending, reason) {
        (
            Ok(Ending::Exited {
                status,
                left_behind,
            }),
            None,
        ) => Ok(Ok((status, left_behind))),
        (Ok(_), reason) => Ok(Err(reason.unwrap_or(LostReason::Lease))),
        (Err(error), _) => {
            guardian::kill_descendants();
            Err(Failure::Coded(
                LOST,
                format!("the command was ended, because {error}"),
            ))
        }
    }
}

/// Says what has become of the command, unless it has simply ended.
fn conclude(
    args: &LockArgs,
    owner: &Owner,
    ending: Result<(ExitStatus, usize), LostReason>,
    output: &Output,
) -> Result<ExitStatus, Failure> {
    let (status, left_behind) = ending.map_err(|reason| {
        output.report(&json!({
            "event": "lost", "role": args.role, "fence": owner.fence(), "reason": lost_reason(reason),
        }));
        let sentence = format!("the command was ended, because this node has lost {}: {reason}", args.role);
        Failure::Coded(LOST, sentence)
    })?;
    if left_behind > 0 {
        output.warn(format_args!(
            "the command has ended before {left_behind} of its descendants, which were terminated; let it `wait` for them"
        ));
    }
    Ok(status)
}

/// Whether this is a Ctrl-C, which the terminal has sent to the command too.
fn came_from_terminal(signal: Signal) -> bool {
    let is_foreground = |terminal| tcgetpgrp(terminal) == Ok(getpgrp());
    signal == Signal::SIGINT && File::open("/dev/tty").is_ok_and(is_foreground)
}

fn exit_with(status: ExitStatus) -> Result<(), Failure> {
    // As a shell says it of a process that a signal ended.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    match code.and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Ok(()),
        code => Err(Failure::OfCommand(code.unwrap_or(1))),
    }
}

const EXAMPLES: &str = "Examples:
  # Wait for the lock, run the script, and release the lock
  rolecast lock migrate -- ./migrate.sh
  # Skip the command if it is running elsewhere (this prevents overlap, not repeats)
  rolecast lock cleanup --no-wait -- ./cleanup.sh
  # Keep the lock through a network outage of almost 30 seconds
  rolecast lock backup --lease 30s -- sh -c 'pg_dump shop | gzip > shop.sql.gz'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.
Locks need electors: see `rolecast electors --help`.

The command gets a fencing token in ROLECAST_FENCE: a number larger than that of every earlier owner.
All its processes are stopped before another node can own the role, even if `rolecast lock` is killed or suspended.
SIGTERM, SIGINT and SIGHUP are forwarded to the command.
With --json, events go to stderr.

The exit code is that of the command, or:
  69   the electors did not answer (--no-wait, --wait)
  75   another node owns the role (--no-wait, --wait)
  76   the role was lost, and the command was stopped
  126  the command cannot be executed
  127  the command was not found";
