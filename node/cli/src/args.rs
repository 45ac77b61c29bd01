//! What can be said on the command line.

use clap::{ArgAction, Parser, Subcommand};

use crate::bench::BenchArgs;
use crate::credential::CredentialArgs;
use crate::demo::{ActorArgs, DemoArgs};
use crate::electors::ElectorsArgs;
use crate::kept::{KeptArgs, ResultArgs};
use crate::listen::ListenArgs;
use crate::lock::LockArgs;
use crate::members::MembersArgs;
use crate::node::NodeArgs;
use crate::operator::OperatorArgs;
use crate::owners::OwnersArgs;
use crate::program_logs::LogsArgs;
use crate::programs::{DeployArgs, HostOptions, ProgramArgs, ProgramsArgs, SwitchArgs};
use crate::queues::QueuesArgs;
use crate::request::RequestArgs;
use crate::secret::SecretArgs;
use crate::send::{BroadcastArgs, SendArgs};
use crate::submit::SubmitArgs;
use crate::work::WorkArgs;

/// Talk to roles, not to processes: a mesh of nodes that find each other, say which roles they hold, and send to roles.
#[derive(Debug, Parser)]
#[command(name = "rolecast", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Print one JSON object a line instead of text for people
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Log more to the standard error (-v: what happens, -vv: details, -vvv: everything)
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub(crate) verbose: u8,
}

/// The commands.
#[derive(Debug, Subcommand)]
// The options of all commands would take more memory than a node.
#[command(defer = true)]
pub(crate) enum Command {
    /// Show what a mesh does: five processes, two senders, one of them killed, every promise checked
    Demo(DemoArgs),
    /// One node of the demo
    #[command(hide = true)]
    DemoNode(ActorArgs),
    /// Run a node of the mesh
    Node(NodeArgs),
    /// Hold a role or subscribe to a pattern, show what arrives, answer requests
    Listen(ListenArgs),
    /// Send messages to a role: to every holder, to any one, or to one node
    Send(SendArgs),
    /// Send messages to every node of the mesh
    Broadcast(BroadcastArgs),
    /// Ask one holder of a role, or all of them
    Request(RequestArgs),
    /// Work for a queue: a command does each job
    Work(WorkArgs),
    /// Submit a job to a queue, and get its result
    Submit(SubmitArgs),
    /// Get the result of a kept job, by its ticket
    Result(ResultArgs),
    /// Show the queues: what waits, who works, what failed
    Queues(QueuesArgs),
    /// Show, read and purge the messages that are kept on disk, and retry dead letters
    Kept(KeptArgs),
    /// Run a command while no other node of the mesh runs one under the same role
    Lock(LockArgs),
    /// Show who owns which unique role
    Owners(OwnersArgs),
    /// Show who is in the mesh
    Members(MembersArgs),
    /// Show who decides who owns a role and in which order messages come
    Electors(ElectorsArgs),
    /// Show the programs that this machine's daemon runs
    Programs(ProgramsArgs),
    /// Show what a program prints
    Logs(LogsArgs),
    /// Start a program that was stopped
    Start(SwitchArgs),
    /// Stop a program, once it has finished its work
    Stop(SwitchArgs),
    /// Replace the instances of a program, one after the other
    Restart(ProgramArgs),
    /// Try a new version of a program beside the old one, and swap it in
    Deploy(DeployArgs),
    /// Go back to the version of a program before the last deploy
    Revert(ProgramArgs),
    /// Have the daemon read its programs from the configuration file again
    Reload(HostOptions),
    /// Make the key with which programs are changed from other machines
    Operator(OperatorArgs),
    /// Make, show and revoke credentials, which let a client in with limited rights
    Credential(CredentialArgs),
    /// Make the secret of a new mesh, or rotate it
    Secret(SecretArgs),
    /// Measure how fast messages and requests go between processes on this machine
    Bench(BenchArgs),
}

const EXAMPLES: &str = "The main job in a few seconds:
  rolecast demo

A mesh in three terminals, each with
  export ROLECAST_SECRET_FILE=mesh.secret ROLECAST_SEED=127.0.0.1:7400
after `rolecast secret new --out mesh.secret`:
  rolecast node --listen 127.0.0.1:7400
  rolecast listen chat
  rolecast send chat hello";
