//! One simulated process: the tasks of a node and of its program, which can be paused and killed, and the node's clock.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rolecast::simulation::{Clock as ProcessClock, OwnClock};
use rolecast_membership::Time;
use tokio::runtime::Handle;

use crate::clock::Clock;
use crate::log;

/// The tasks of one process; cheap to clone.
#[derive(Clone, Debug)]
pub struct Process(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    place: usize,
    /// The runtime of the node's tasks and timers, whichever runtime starts them.
    main: Handle,
    state: AtomicU8,
    tasks: Mutex<Tasks>,
    clock: Mutex<Option<SetClock>>,
    /// Whether it was set since the driver asked.
    news: AtomicBool,
    /// A moment of the runtime's clock, and the wall clock's milliseconds since 1970 at that moment.
    wall: Mutex<(Instant, u64)>,
}

/// A clock that does not run as the runtime's does.
#[derive(Clone, Copy, Debug)]
struct SetClock {
    clock: Clock,
    /// When the run started, by the runtime's clock.
    run_started: Instant,
}

#[derive(Debug, Default)]
struct Tasks {
    last: u64,
    /// By the order in which they were started.
    wakers: BTreeMap<u64, Waker>,
    /// The caller of [`Process::poll_stopped`].
    on_stop: Option<Waker>,
}

impl Process {
    /// A process at this place, whose wall clock shows these milliseconds since 1970 at this moment.
    pub(crate) fn new(place: usize, main: Handle, wall_ms: u64) -> Self {
        let now = now_in(&main);
        Process(Arc::new(Inner {
            place,
            main,
            state: AtomicU8::new(RUNNING),
            tasks: Mutex::default(),
            clock: Mutex::default(),
            news: AtomicBool::new(false),
            wall: Mutex::new((now, wall_ms)),
        }))
    }

    pub(crate) fn place(&self) -> usize {
        self.0.place
    }

    /// Its wall clock shows these milliseconds since 1970 at this moment.
    pub fn set_wall_clock(&self, wall_ms: u64) {
        *self.wall() = (now_in(&self.0.main), wall_ms);
    }

    fn wall(&self) -> MutexGuard<'_, (Instant, u64)> {
        self.0.wall.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task of this process in the main runtime. What that task starts with `tokio::spawn` belongs to no process.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    pub(crate) fn spawn_boxed(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.spawn_in(&self.0.main, task);
    }

    /// Starts a task of this process in the given runtime.
    pub(crate) fn spawn_in(
        &self,
        runtime: &Handle,
        task: Pin<Box<dyn Future<Output = ()> + Send>>,
    ) {
        let number = {
            let mut tasks = self.tasks();
            tasks.last += 1;
            tasks.last
        };
        runtime.spawn(Task {
            process: self.clone(),
            number,
            known: false,
            polls: 0,
            counted_at: None,
            future: Some(task),
        });
    }

    /// Ready while the process is paused or dead. Only the last caller is woken.
    pub(crate) fn poll_stopped(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_running() {
            return Poll::Ready(());
        }
        self.tasks().on_stop = Some(cx.waker().clone());
        Poll::Pending
    }

    /// No task runs from here on, until [`Process::resume`].
    pub fn pause(&self) {
        let _ =
            self.0
                .state
                .compare_exchange(RUNNING, PAUSED, Ordering::Relaxed, Ordering::Relaxed);
        self.report_stop();
    }

    /// Tasks run again.
    pub fn resume(&self) {
        let paused =
            self.0
                .state
                .compare_exchange(PAUSED, RUNNING, Ordering::Relaxed, Ordering::Relaxed);
        if paused.is_ok() {
            self.wake_all();
        }
    }

    /// No task runs ever again; all are dropped.
    pub fn kill(&self) {
        self.0.state.store(DEAD, Ordering::Relaxed);
        self.report_stop();
        self.wake_all();
    }

    fn report_stop(&self) {
        let waker = self.tasks().on_stop.take();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Its clock runs like this from here on.
    pub fn set_clock(&self, clock: Clock, run_started: Instant) {
        *self.clock() = Some(SetClock { clock, run_started });
        self.0.news.store(true, Ordering::Relaxed);
        self.wake_all();
    }

    /// What its clock shows when the runtime's clock shows this.
    fn shown(&self, at: Instant) -> Instant {
        let set = *self.clock();
        set.map_or(at, |set| {
            let run = Time::ZERO + at.saturating_duration_since(set.run_started);
            set.run_started + set.clock.at(run).since(Time::ZERO)
        })
    }

    /// The first moment of the runtime's clock at which its own shows at least this.
    fn when(&self, shown: Instant) -> Instant {
        let set = *self.clock();
        set.map_or(shown, |set| {
            let since = shown.saturating_duration_since(set.run_started);
            // Round up to a microsecond: a task that wakes too early would poll in a loop.
            let us = u64::try_from(since.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX);
            let run = set.clock.when(Time::from_micros(us));
            set.run_started + run.since(Time::ZERO).min(FAR)
        })
    }

    fn clock(&self) -> MutexGuard<'_, Option<SetClock>> {
        self.0.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it was killed.
    pub fn is_dead(&self) -> bool {
        self.state() == DEAD
    }

    /// Whether it is neither paused nor dead.
    pub(crate) fn is_running(&self) -> bool {
        self.state() == RUNNING
    }

    fn state(&self) -> u8 {
        self.0.state.load(Ordering::Relaxed)
    }

    fn wake_all(&self) {
        let wakers: Vec<Waker> = self.tasks().wakers.values().cloned().collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    fn tasks(&self) -> MutexGuard<'_, Tasks> {
        self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One task of a process.
struct Task {
    process: Process,
    number: u64,
    /// Whether the process has its waker, which is the same for as long as it lives.
    known: bool,
    polls: u64,
    /// The time at which `polls` last reached a multiple of [`POLLS_AT_ONCE_MAX`].
    counted_at: Option<tokio::time::Instant>,
    future: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// A task that is polled this often at one moment is in an endless loop.
const POLLS_AT_ONCE_MAX: u64 = 1_000_000;

impl Task {
    /// Virtual time passes only while all tasks wait, so a loop without a pause would hang the run instead of failing it.
    fn count_poll(&mut self) {
        self.polls += 1;
        if self.polls.is_multiple_of(POLLS_AT_ONCE_MAX) {
            let now = tokio::time::Instant::now();
            assert!(
                self.counted_at.replace(now) != Some(now),
                "a task has run {POLLS_AT_ONCE_MAX} times while no time has passed: a loop needs a pause"
            );
        }
    }
}

impl Future for Task {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if !this.known {
            this.known = true;
            let waker = cx.waker().clone();
            this.process.tasks().wakers.insert(this.number, waker);
        }
        this.count_poll();
        let _place = log::enter(this.process.place());
        match (this.process.state(), &mut this.future) {
            (RUNNING, Some(future)) => future.as_mut().poll(cx),
            (PAUSED, Some(_)) => Poll::Pending,
            _ => {
                this.future = None;
                Poll::Ready(())
            }
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.process.tasks().wakers.remove(&self.number);
    }
}

/// The deadlines of the engine and of QUIC are kept by the process's clock.
impl ProcessClock for Process {
    fn shown(&self, at: tokio::time::Instant) -> tokio::time::Instant {
        Process::shown(self, at.into_std()).into()
    }

    fn when(&self, shown: tokio::time::Instant) -> tokio::time::Instant {
        Process::when(self, shown.into_std()).into()
    }
}

impl OwnClock for Process {
    fn was_set(&self) -> bool {
        self.0.news.swap(false, Ordering::Relaxed)
    }

    fn wall_ms(&self) -> u64 {
        let (at, ms) = *self.wall();
        ms + (now_in(&self.0.main) - at).as_millis() as u64
    }
}

/// What the clock of this runtime shows.
fn now_in(runtime: &Handle) -> Instant {
    let _context = runtime.enter();
    tokio::time::Instant::now().into_std()
}

/// No deadline is further away.
const FAR: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

const RUNNING: u8 = 0;
const PAUSED: u8 = 1;
const DEAD: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn tasks_are_held_up_and_killed() {
        let process = Process::new(0, Handle::current(), 0);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        process.spawn(async move {
            for number in 0.. {
                tokio::time::sleep(Duration::from_secs(1)).await;
                if sender.send(number).is_err() {
                    return;
                }
            }
        });
        assert_eq!(receiver.recv().await, Some(0));
        process.pause();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(receiver.try_recv().is_err());
        process.resume();
        assert_eq!(receiver.recv().await, Some(1));
        process.kill();
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn deadlines_follow_the_clock_of_the_process() {
        let process = Process::new(0, Handle::current(), 0);
        let start = tokio::time::Instant::now().into_std();
        let after = |seconds| start + Duration::from_secs(seconds);
        // As the runtime's, until it is set.
        assert_eq!(process.when(after(1)), after(1));
        // A tenth too fast: eleven seconds of its own are ten.
        let mut clock = Clock::default();
        clock.hasten(Time::from_millis(1_000), 100_000);
        process.set_clock(clock, start);
        assert!(OwnClock::was_set(&process) && !OwnClock::was_set(&process));
        assert_eq!(process.when(after(12)), after(11));
        assert_eq!(process.shown(after(11)), after(12));
        // A deadline comes sooner when the clock jumps.
        clock.jump(Time::from_millis(11_000), Duration::from_secs(20));
        process.set_clock(clock, start);
        assert!(process.when(after(30)) <= after(11));
    }
}
