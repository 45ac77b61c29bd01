//! Requests and replies.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::bench::histogram::Histogram;
use crate::bench::part::{Control, PROGRESS_EVERY};
use crate::bench::payload::Payloads;
use crate::bench::plan::Plan;
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Tally, Word};
use crate::terminal::failure::Failure;

/// The asking end, so that one loop serves requests and jobs.
pub(crate) trait Caller: Clone + Send + Sync + 'static {
    /// Sends a request and waits for its reply.
    fn call(&self, payload: Bytes) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Sends the warm-up, and on order `count` requests: each caller one after the other, and all callers at once.
pub(crate) async fn ask(
    callers: Vec<impl Caller>,
    count: u64,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    ask_all(&callers, &Run::new(plan, plan.warm_up()), plan).await?;
    control.say(&Word::Warm)?;
    control.begin().await;

    let before = Usage::of_this_process()?;
    let run = Run::new(plan, count);
    let began_ns = now_ns();
    tokio::select! {
        biased;
        ended = ask_all(&callers, &run, plan) => ended?,
        failed = run.report_progress(count, control) => failed?,
    }
    let tally = Tally {
        began_ns,
        ended_ns: now_ns(),
        delivered: count,
        usage: Usage::of_this_process()?.since(before),
        times: std::mem::take(&mut run.state().times),
        ..Tally::default()
    };
    control.say(&Word::Sent(count))?;
    control.end().await;
    control.say(&Word::Done(Box::new(tally)))
}

/// With worker threads, each caller has a task of its own, as in a program that uses them.
async fn ask_all(callers: &[impl Caller], run: &Arc<Run>, plan: &Plan) -> Result<(), Failure> {
    if plan.threads == 0 {
        let each = callers.iter().map(|caller| run.ask(caller));
        return try_join_all(each).await.map(drop);
    }
    let mut tasks = JoinSet::new();
    for caller in callers {
        let caller = caller.clone();
        let run = Arc::clone(run);
        tasks.spawn(async move { run.ask(&caller).await });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Lets `serve` answer until the process is ended; says what it used when all was asked.
pub(crate) async fn answer(
    serve: impl Future<Output = Result<(), Failure>> + Send + 'static,
    control: &mut Control,
) -> Result<(), Failure> {
    control.say(&Word::Warm)?;
    // In a task, because to wake the future that the runtime blocks on takes tokio one system call more.
    let served = async { tokio::spawn(serve).await.map_err(Failure::failed)? };
    let measured = async {
        control.begin().await;
        let before = Usage::of_this_process()?;
        control.say(&Word::Begun)?;
        control.end().await;
        control.say(&Word::Done(Box::new(Tally {
            usage: Usage::of_this_process()?.since(before),
            ..Tally::default()
        })))
    };
    tokio::try_join!(served, measured).map(|_| ())
}

/// A number of requests, shared by all callers.
struct Run(Mutex<RunState>);

struct RunState {
    left: u64,
    answered: u64,
    payloads: Payloads,
    times: Histogram,
}

impl Run {
    fn new(plan: &Plan, count: u64) -> Arc<Self> {
        Arc::new(Run(Mutex::new(RunState {
            left: count,
            answered: 0,
            payloads: Payloads::new(plan.size, false),
            times: Histogram::default(),
        })))
    }

    /// Sends one request after the other, until none is left.
    async fn ask(&self, caller: &impl Caller) -> Result<(), Failure> {
        let mut took_ns = None;
        while let Some(payload) = self.next(took_ns) {
            let asked_ns = now_ns();
            caller.call(payload).await?;
            took_ns = Some(now_ns() - asked_ns);
        }
        Ok(())
    }

    /// Records how long a caller's last request took, and returns its next one.
    fn next(&self, took_ns: Option<u64>) -> Option<Bytes> {
        let mut state = self.state();
        if let Some(took_ns) = took_ns {
            state.times.record(took_ns);
            state.answered += 1;
        }
        state.left = state.left.checked_sub(1)?;
        Some(state.payloads.next(0))
    }

    /// Ends only if the coordinator has gone. A run that has stalled reports nothing.
    async fn report_progress(&self, all: u64, control: &Control) -> Result<(), Failure> {
        let mut reported = 0;
        loop {
            sleep(PROGRESS_EVERY).await;
            let answered = self.state().answered;
            if std::mem::replace(&mut reported, answered) < answered {
                control.say(&Word::Progress {
                    done: answered,
                    all,
                })?;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, RunState> {
        self.0.lock().expect("a panic ends the benchmark")
    }
}
