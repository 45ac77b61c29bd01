//! A command's membership of the mesh: join, do the work, leave in good order.

use std::future::Future;
use std::thread::available_parallelism;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture, join};
use rolecast::Node;
use rolecast::internal::NodeExt as _;
use tokio::runtime::{Builder, Runtime};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::children::orphans;
use crate::settings::node_options::Settings;
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;

/// What Ctrl-C means to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnInterrupt {
    /// An interrupt is the normal end: the node leaves, and what it received before is still shown and answered.
    Done,
    /// It did not do what it was asked for.
    Incomplete,
    /// The command is incomplete, and handles the interrupt itself to report how far it got.
    Reported,
    /// An interrupt is the normal end, which the command handles itself: it finishes its work, however long that takes.
    Finishes,
    /// The command passes every signal on to the user's program.
    PassesOn,
}

/// Runs a command's work in a runtime of its own.
pub(crate) fn in_runtime<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let cores = available_parallelism().map_or(1, usize::from);
    let runtime = Builder::new_multi_thread()
        // A second worker handles signals while the first blocks on an output that is not read.
        .worker_threads(cores.max(2))
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("the runtime cannot be started: {error}")))?;
    let result = block_on(&runtime, work);
    runtime.shutdown_background();
    result
}

/// As [`Runtime::block_on`], which is compiled with the whole future once for each type of future and each kind of runtime.
pub(crate) fn block_on<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    runtime.block_on(work.boxed_local())
}

/// Starts a node, does the work, and leaves the mesh however the work ended.
pub(crate) fn with_node(
    settings: Settings,
    on_interrupt: OnInterrupt,
    output: &Output,
    work: impl AsyncFnOnce(&Node, Interrupt) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let work: Work<'_> =
        Box::new(|node, interrupt| async move { work(&node, interrupt).await }.boxed_local());
    run_session(settings, on_interrupt, output, work)
}

/// A command's work without its type, so that all commands share the code of one session.
type Work<'a> = Box<dyn FnOnce(Node, Interrupt) -> LocalBoxFuture<'a, Result<(), Failure>> + 'a>;

fn run_session(
    settings: Settings,
    on_interrupt: OnInterrupt,
    output: &Output,
    work: Work<'_>,
) -> Result<(), Failure> {
    in_runtime(async {
        let mut interrupt = Interrupt::install()?;
        tokio::spawn(orphans::collect());
        let node = tokio::select! {
            biased;
            started = settings.start() => started?,
            () = interrupt.wait() => {
                return match on_interrupt {
                    OnInterrupt::Done | OnInterrupt::Finishes => Ok(()),
                    OnInterrupt::Incomplete | OnInterrupt::Reported | OnInterrupt::PassesOn => Err(interrupted()),
                };
            }
        };
        tokio::spawn(super::heap::keep_trimmed(node.memory().clone()));
        let result = {
            let mut work = work(node.clone(), interrupt.clone());
            tokio::select! {
                biased;
                () = interrupt.wait(), if on_interrupt != OnInterrupt::PassesOn => {
                    let output = output.clone();
                    let note = "leaving the mesh; a second Ctrl-C stops at once";
                    // A command of the user's may have filled the pipe of the standard error.
                    let _ = timeout(NOTE_PATIENCE, spawn_blocking(move || output.note(note))).await;
                    match on_interrupt {
                        OnInterrupt::Done => 'done: {
                            tokio::select! {
                                biased;
                                () = interrupt.unpostponed() => {}
                                result = &mut work => break 'done result,
                            }
                            // The node refuses what no program has taken, and waits for the answers to the rest.
                            let leave = node.shutdown_within(LEAVE_PATIENCE);
                            let _ = timeout(LEAVE_PATIENCE + END_PATIENCE, join(leave, work)).await;
                            Ok(())
                        }
                        OnInterrupt::Finishes | OnInterrupt::PassesOn => work.await,
                        OnInterrupt::Incomplete => Err(interrupted()),
                        OnInterrupt::Reported => {
                            let reported = timeout(END_PATIENCE, work).await;
                            reported.unwrap_or_else(|_| Err(interrupted()))
                        }
                    }
                }
                result = &mut work => result,
            }
        };
        node.shutdown_within(LEAVE_PATIENCE).await;
        result
    })
}

/// Runs a command that only asks or tells the mesh something, and has failed if it is interrupted. `work` gets the seeds too.
pub(crate) fn visit(
    settings: Settings,
    output: &Output,
    work: impl AsyncFnOnce(&Node, &[String]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let seeds = settings.seeds.clone();
    with_node(
        settings,
        OnInterrupt::Incomplete,
        output,
        async |node, _| work(node, &seeds).await,
    )
}

/// What an interrupted command ends with.
pub(crate) fn interrupted() -> Failure {
    Failure::failed("interrupted before it was done")
}

/// How long a leaving node waits for acknowledgements; commands that promise some have awaited them before.
const LEAVE_PATIENCE: Duration = Duration::from_secs(2);
/// How long a command may take to say how far it came, once it was interrupted.
const END_PATIENCE: Duration = Duration::from_secs(2);
const NOTE_PATIENCE: Duration = Duration::from_millis(100);
