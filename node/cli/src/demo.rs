//! `rolecast demo`: the main job on real processes and sockets, in a few seconds.

mod account;
mod actor;
mod cast;
mod journal;
mod orders;
mod parts;
mod story;
mod verdict;

use std::time::Duration;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use rolecast::MeshSecret;
use tokio::time::timeout;

pub(crate) use crate::demo::actor::{ActorArgs, run as run_actor};

use crate::demo::account::Account;
use crate::demo::cast::{Cast, name};
use crate::demo::orders::Fault;
use crate::demo::parts::Parts;
use crate::demo::story::Story;
use crate::demo::verdict::{Evidence, Promise, judge};
use crate::mesh::session::{in_runtime, interrupted};
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::log;
use crate::terminal::output::Output;

/// What `rolecast demo` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DemoArgs {
    /// Number of node processes to start
    #[arg(long, value_name = "N", default_value = "5", value_parser = RangedU64ValueParser::<usize>::new().range(3..=16))]
    nodes: usize,
    /// Make n2 misreport its deliveries, to test the checks
    #[arg(long, value_enum, hide = true)]
    plant: Option<Fault>,
    /// Time limit of the demo
    #[arg(long, hide = true, default_value = "15s", value_parser = parse_duration)]
    deadline: Duration,
}

/// Plays the demo; a failure unless every promise was kept.
pub(crate) fn run(args: DemoArgs, verbose: u8, output: &Output) -> Result<(), Failure> {
    // Links to a node that is killed break, which is worth a warning elsewhere.
    let log = match verbose {
        0 => "error",
        more => log::filter(more),
    };
    in_runtime(async {
        let mut interrupt = Interrupt::install()?;
        let account = Account::begin(output);
        account.title(args.nodes)?;
        let mut cast = Cast::new(&MeshSecret::generate(), log);
        let story = Story {
            cast: &mut cast,
            account: &account,
            parts: Parts::of(args.nodes),
            fault: args.plant,
        };
        let played = tokio::select! {
            biased;
            () = interrupt.wait() => Err(interrupted()),
            played = timeout(args.deadline, story.play()) => played.unwrap_or_else(|_| {
                Err(Failure::failed(format!(
                    "the demo was not done within {}: is this machine very busy?",
                    show_duration(args.deadline)
                )))
            }),
        };
        // No process outlives the demo, however it ended.
        cast.end().await;
        let (evidence, requests) = played?;
        conclude(&account, &evidence, requests, args.nodes)
    })
    .map_err(|failure| match failure {
        // For other commands a closed output is a normal end; here it leaves the demo's result unknown.
        Failure::OutputClosed => Failure::failed("the output was closed before the demo was over"),
        failure => failure,
    })
}

fn conclude(
    account: &Account<'_>,
    evidence: &Evidence,
    requests: Vec<Promise>,
    nodes: usize,
) -> Result<(), Failure> {
    let nodes: Vec<String> = (0..nodes).map(name).collect();
    let mut promises = judge(evidence);
    promises.extend(requests);
    account.deliveries(evidence, &nodes)?;
    account.promises(&promises)?;
    account.end(&promises)
}

const EXAMPLES: &str = "The demo starts five nodes on loopback, which find each other and register roles.
Two nodes multicast to one role at the same time.
One node sends a request to one holder, and another request to all holders.
A role moves to another node while messages to it are in flight, and one sender is killed while it sends.
The demo then compares what the survivors delivered with what was sent.

Exit code 0 means that every guarantee held. Otherwise the output shows which one was broken, and where.";
