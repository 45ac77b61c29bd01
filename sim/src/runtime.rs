//! The tokio runtimes of a simulation, which take turns on one thread and keep the same virtual time.
//!
//! The *main* runtime has the test's tasks, the network, and the tasks of all nodes.
//! A process that runs a program has a further runtime, because that is the only way to own what `tokio::spawn` starts: a paused or dead process gets no turn.
//! The runtime of a dead process is dropped only when the run ends, because a crash runs no destructors.
//!
//! Tokio does not tell when a runtime's next timer is due.
//! So while there are several runtimes, time moves on in steps of one millisecond, which is the resolution of tokio's timers.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::time::{Instant, advance};

use crate::log;
use crate::process::Process;

/// A runtime whose clock jumps ahead whenever all tasks wait.
pub fn runtime() -> Runtime {
    build(&mut builder(0))
}

/// Gives the runtimes of one run their turns.
pub(crate) struct Scheduler {
    // Dropping a program's tasks may use the main runtime, so these two fields come first.
    running: Vec<Program>,
    dead: Vec<Program>,
    programs: Option<Programs>,
    main: Runtime,
    /// Notified when all tasks of the main runtime wait, if it has to take turns.
    idle: Arc<Notify>,
    /// Counts the moments at which all tasks have waited.
    rests: Arc<AtomicU64>,
}

/// Adds runtimes to a [`Scheduler`] from within a run; cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Programs(Arc<Additions>);

#[derive(Debug, Default)]
struct Additions {
    added: Mutex<Vec<Program>>,
    /// Whether any program has a runtime.
    exist: AtomicBool,
}

/// The runtime of one process's program.
#[derive(Debug)]
struct Program {
    process: Process,
    runtime: Runtime,
    /// Notified when all its tasks wait.
    idle: Arc<Notify>,
    /// The time of the main runtime that its clock has reached.
    reached: Instant,
    /// Whether its process was paused in the middle of a turn.
    was_interrupted: bool,
}

impl Scheduler {
    /// Without `programs`, there is only the main runtime.
    pub(crate) fn new(seed: u64, programs: Option<Programs>, rests: Arc<AtomicU64>) -> Self {
        let idle = Arc::new(Notify::new());
        let on_idle = {
            let programs = programs.clone();
            let idle = Arc::clone(&idle);
            let rests = Arc::clone(&rests);
            move || {
                if programs.as_ref().is_some_and(Programs::exist) {
                    idle.notify_waiters();
                } else {
                    rests.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        let main = build(builder(seed).on_thread_park(on_idle));
        if programs.is_some() {
            main.block_on(advance(HEAD_START));
        }
        Scheduler {
            running: Vec::new(),
            dead: Vec::new(),
            programs,
            main,
            idle,
            rests,
        }
    }

    /// Runs all tasks until the test ends.
    pub(crate) fn run(mut self, mut test: Pin<&mut dyn Future<Output = ()>>) {
        let mut step = Duration::ZERO;
        loop {
            let turn = async {
                if !step.is_zero() {
                    advance(step).await;
                }
                tokio::select! {
                    biased;
                    () = &mut test => None,
                    () = self.idle.notified() => Some(Instant::now()),
                }
            };
            let Some(now) = self.main.block_on(turn) else {
                return;
            };
            step = if self.run_programs(now) {
                // They may have woken tasks of the main runtime.
                Duration::ZERO
            } else {
                self.rests.fetch_add(1, Ordering::Relaxed);
                TICK
            };
        }
    }

    /// Gives each program a turn that needs one, and returns whether any did.
    fn run_programs(&mut self, now: Instant) -> bool {
        let programs = self.programs.as_ref().expect("only programs take turns");
        self.running.append(&mut programs.added());
        let dead = self
            .running
            .extract_if(.., |program| program.process.is_dead());
        self.dead.extend(dead);
        let exist = !self.running.is_empty() || !programs.added().is_empty();
        programs.0.exist.store(exist, Ordering::Relaxed);
        let mut has_run = false;
        for program in &mut self.running {
            if program.needs_turn(now) {
                program.take_turn(now);
                has_run = true;
            }
        }
        has_run
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        // Their tasks hold the `Sim`, which holds this list.
        if let Some(programs) = &self.programs {
            self.running.append(&mut programs.added());
        }
    }
}

impl Programs {
    /// Gives a process a runtime for its program. `now` is the time of the main runtime.
    pub(crate) fn add(&self, process: Process, seed: u64, now: Instant) -> Handle {
        let idle = Arc::new(Notify::new());
        // A builder varies the seed for each runtime that it builds, so every attempt needs a new one.
        let describe = || {
            let mut builder = builder(seed);
            let idle = Arc::clone(&idle);
            builder.on_thread_park(move || idle.notify_waiters());
            // A task may pause or kill its own process, and no other task may run after that.
            builder.event_interval(1);
            builder
        };
        let (runtime, reached) = build_in_phase(describe, now);
        let handle = runtime.handle().clone();
        self.added().push(Program {
            process,
            runtime,
            idle,
            reached,
            was_interrupted: false,
        });
        self.0.exist.store(true, Ordering::Relaxed);
        handle
    }

    fn exist(&self) -> bool {
        self.0.exist.load(Ordering::Relaxed)
    }

    fn added(&self) -> MutexGuard<'_, Vec<Program>> {
        self.0.added.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Program {
    fn needs_turn(&self, now: Instant) -> bool {
        // Tasks that another runtime has woken wait in the global queue.
        let is_woken = || self.runtime.metrics().global_queue_depth() > 0;
        self.process.is_running() && (self.reached < now || self.was_interrupted || is_woken())
    }

    /// Moves its clock to `now`, and runs its tasks until all wait or the process stops.
    fn take_turn(&mut self, now: Instant) {
        let lag = now - std::mem::replace(&mut self.reached, now);
        let work = async {
            advance(lag).await;
            self.idle.notified().await;
        };
        let turn = async {
            tokio::select! {
                biased;
                () = poll_fn(|cx| self.process.poll_stopped(cx)) => true,
                () = work => false,
            }
        };
        let _place = log::enter(self.process.place());
        self.was_interrupted = self.runtime.block_on(turn);
    }
}

/// With `--cfg tokio_unstable`, the seed decides tokio's random choices, such as the branch of a `select!`. Rolecast itself leaves none to tokio.
fn builder(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    builder.enable_time().start_paused(true);
    builder
}

fn build(builder: &mut Builder) -> Runtime {
    let built = builder.build();
    built.expect("a runtime of one thread needs nothing of the system")
}

/// Builds a runtime whose clock starts less than [`PHASE_ERROR_MAX`] after a tick of the main clock, and returns that tick too.
///
/// A runtime's clock starts at the real time at which it is built, and its timers fire whole milliseconds after that.
/// The offset to the main clock stays, and shows when an `Instant` passes from one runtime to another.
/// Nodes count in microseconds, so a smaller offset does not change a run.
fn build_in_phase(describe: impl Fn() -> Builder, main_now: Instant) -> (Runtime, Instant) {
    let tick_before = |at: Instant| {
        let ticks = (main_now - at).as_nanos().div_ceil(TICK.as_nanos());
        main_now - Duration::from_millis(u64::try_from(ticks).expect("a run is shorter"))
    };
    let real_now = || Instant::from_std(std::time::Instant::now());
    // How long after the call a runtime's clock starts.
    let mut lead = Duration::ZERO;
    let mut attempts = 0;
    loop {
        let mut builder = describe();
        let call_at = tick_before(real_now() + lead) + TICK + PHASE_ERROR_MAX / 2 - lead;
        while real_now() < call_at {
            std::hint::spin_loop();
        }
        let runtime = build(&mut builder);
        let started = {
            let _context = runtime.enter();
            Instant::now()
        };
        let tick = tick_before(started);
        attempts += 1;
        if (started > tick && started - tick < PHASE_ERROR_MAX) || attempts == ATTEMPTS_MAX {
            return (runtime, tick);
        }
        lead = (started - call_at).min(TICK);
        runtime.shutdown_background();
    }
}

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);
/// A clock can only be moved ahead, so the main clock starts twelve days ahead of the real one. Tokio's timer wheel comes full circle in this time.
const HEAD_START: Duration = Duration::from_millis(1 << 30);
const PHASE_ERROR_MAX: Duration = Duration::from_micros(1);
/// A system whose clock is too coarse never gets in phase.
const ATTEMPTS_MAX: u32 = 200;
