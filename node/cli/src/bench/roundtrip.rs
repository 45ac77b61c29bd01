//! Requests and replies.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::bench::ends::{Caller, Replier};
use crate::bench::histogram::Histogram;
use crate::bench::part::Control;
use crate::bench::payload::Payloads;
use crate::bench::plan::Plan;
use crate::bench::publish::PROGRESS_EVERY;
use crate::bench::usage::{Usage, now_ns};
use crate::bench::words::{Tally, Word};
use crate::terminal::failure::Failure;

/// Sends requests, each caller one after the other and all callers at once.
pub(crate) async fn ask<C: Caller>(
    callers: &mut [C],
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let all = async |run: &Arc<Run>| {
        let each = callers.iter_mut().map(|caller| run.ask(caller));
        try_join_all(each).await.map(drop)
    };
    measure(all, plan, control).await
}

/// Measures round trips with a task for each of `count` callers, as in a program with several threads. `start` makes a task that calls [`Run::ask`].
pub(crate) async fn ask_in_tasks<Task>(
    count: usize,
    start: impl Fn(Arc<Run>) -> Task,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure>
where
    Task: Future<Output = Result<(), Failure>> + Send + 'static,
{
    let all = async |run: &Arc<Run>| {
        let tasks: JoinSet<_> = (0..count).map(|_| start(Arc::clone(run))).collect();
        tasks.join_all().await.into_iter().collect()
    };
    measure(all, plan, control).await
}

/// Lets all callers do the warm-up, and on order what is measured.
async fn measure(
    mut all: impl AsyncFnMut(&Arc<Run>) -> Result<(), Failure>,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    all(&Run::new(plan, plan.warm_up())).await?;
    control.say(&Word::Warm)?;
    control.begin().await;

    let before = Usage::of_this_process()?;
    let run = Run::new(plan, plan.count());
    let began_ns = now_ns();
    tokio::select! {
        biased;
        ended = all(&run) => ended?,
        failed = run.report_progress(control) => failed?,
    }
    let ended_ns = now_ns();
    let mut state = run.state();
    control.say(&Word::Done(Box::new(Tally {
        began_ns,
        ended_ns,
        delivered: state.answered,
        lost: plan.count() - state.answered,
        times: std::mem::take(&mut state.times),
        usage: Usage::of_this_process()?.since(before),
        ..Tally::default()
    })))
}

/// Answers until the process is ended; says what it used when all was asked.
pub(crate) async fn answer(replier: impl Replier, control: &mut Control) -> Result<(), Failure> {
    control.say(&Word::Warm)?;
    let served = async { replier.serve().await };
    let measured = async {
        control.begin().await;
        let before = Usage::of_this_process()?;
        control.say(&Word::Begun)?;
        control.order().await;
        control.say(&Word::Done(Box::new(Tally {
            usage: Usage::of_this_process()?.since(before),
            ..Tally::default()
        })))
    };
    tokio::try_join!(served, measured).map(|_| ())
}

/// A number of requests, shared by all callers.
pub(crate) struct Run(Mutex<RunState>);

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
    pub(crate) async fn ask(&self, caller: &mut impl Caller) -> Result<(), Failure> {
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
    async fn report_progress(&self, control: &Control) -> Result<(), Failure> {
        let mut reported = 0;
        loop {
            sleep(PROGRESS_EVERY).await;
            let answered = self.state().answered;
            if std::mem::replace(&mut reported, answered) < answered {
                control.say(&Word::Progress(answered))?;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, RunState> {
        self.0.lock().expect("a panic ends the benchmark")
    }
}
