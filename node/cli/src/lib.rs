//! The `rolecast` command: nodes, messages to roles, a demo and benchmarks.
//!
//! It is a library only so that the tests of another package can have the same program.

mod args;
mod bench;
mod children;
mod completions;
mod demo;
mod electors;
mod host;
mod jobs;
mod kept;
mod keys;
mod mesh;
mod messaging;
mod parse;
mod receiving;
mod sending;
mod settings;
mod terminal;

use std::process::ExitCode;

use rolecast_host::control::Action;

use crate::args::Command;
use crate::electors::{lock, owners};
use crate::host::{dev, node, program_logs, programs};
use crate::jobs::{list, queues, schedule, submit, work};
use crate::keys::{credential, operator, secret};
use crate::mesh::members;
use crate::messaging::{listen, request, send};
use crate::terminal::failure::Failure;
use crate::terminal::output::{self, Output};
use crate::terminal::{log, spool};

/// Runs the command with the arguments of this process.
pub fn main() -> ExitCode {
    if let Some(code) = rolecast_host::guardian::run_if_asked() {
        return code;
    }
    let cli = match parse::command_line() {
        Ok(cli) => cli,
        Err((failure, output)) => return output.fail(&failure),
    };
    let output = Output::new(cli.json);
    if let Err(why) = rolecast_host::system::init() {
        return output.fail(&Failure::usage(why));
    }
    if matches!(cli.command, Command::Node(_) | Command::Dev(_)) {
        output::never_wait();
    }
    log::init(cli.verbose, muted_target(&cli.command));
    let code = match run(cli.command, cli.verbose, &output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => output.fail(&failure),
    };
    spool::finish();
    code
}

/// The part of the log that a command leaves out.
fn muted_target(command: &Command) -> Option<&'static str> {
    match command {
        // These make their own stores, so an empty one is no sign of a wrong path.
        Command::Dev(_) | Command::Bench(_) => Some("rolecast::kept::first_start"),
        // It warns of evicted ids in its own words.
        Command::Send(_) => Some("rolecast::kept::ids"),
        _ => None,
    }
}

fn run(command: Command, verbose: u8, output: &Output) -> Result<(), Failure> {
    match command {
        Command::Demo(args) => demo::run(args, verbose, output),
        Command::DemoNode(args) => demo::run_actor(args),
        Command::Dev(args) => dev::run(args, output),
        Command::Completions(args) => completions::run(&args, output),
        Command::Node(args) => node::run(args, output),
        Command::Listen(args) => listen::run(args, output),
        Command::Publish(args) => send::run_publish(args, output),
        Command::Send(args) => send::run(args, output),
        Command::Broadcast(args) => send::run_broadcast(args, output),
        Command::Request(args) => request::run(args, output),
        Command::Work(args) => work::run(args, output),
        Command::Submit(args) => submit::run(args, output),
        Command::Schedule(args) => schedule::run(&args, output),
        Command::Queues(args) => queues::run(args, output),
        Command::Jobs(args) => list::run(&args, output),
        Command::Kept(args) => kept::run(args, output),
        Command::Result(args) => kept::run_result(&args, output),
        Command::Doctor(args) => mesh::doctor::run(&args, output),
        Command::Members(args) => members::run(args, output),
        Command::Electors(args) => electors::run(args, output),
        Command::Owners(args) => owners::run(&args, output),
        Command::Lock(args) => lock::run(&args, output),
        Command::Programs(args) => programs::run(&args, output),
        Command::Logs(args) => program_logs::run(&args, output),
        Command::Start(args) => programs::switch(args, Action::Start, output),
        Command::Stop(args) => programs::switch(args, Action::Stop, output),
        Command::Restart(args) => programs::change(&args, Action::Restart, output),
        Command::Deploy(args) => programs::deploy(&args, output),
        Command::Revert(args) => programs::change(&args, Action::Revert, output),
        Command::Reload(daemon) => programs::reload(&daemon, output),
        Command::Operator(args) => operator::run(args, output),
        Command::Credential(args) => credential::run(args, output),
        Command::Secret(args) => secret::run(args, output),
        Command::Bench(args) => bench::run(args, output),
    }
}
