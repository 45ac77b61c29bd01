//! Many seeds for one test of a program, and the line that replays the one that failed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt::Debug;
use std::future::Future;
use std::io::Write as _;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::chaos::{Fault, Faults, shrink};
use crate::panics::{Failure, Listening, said};
use crate::runtime::{Programs, Scheduler};
use crate::{Sim, log};

/// Runs a test of a program on a mesh of real nodes in virtual time, once for each of 32 seeds.
///
/// The test is handed a [`Sim`], starts nodes in it, lets its program work on them as it would anywhere, breaks things, and asserts.
/// A seed draws how the network behaves; the same seed gives the same run.
/// When a seed fails, whatever task it was in, the panic names the seed and the command that runs this seed alone.
///
/// Build the tests with `--cfg tokio_unstable`, so that the seed also decides which ready branch a `tokio::select!` takes.
///
/// - `ROLECAST_SIM_SEED=17` runs this seed only;
/// - `ROLECAST_SIM_SEEDS=0..1000` runs these instead;
/// - `ROLECAST_SIM_FAULTS=2,7`, together with `ROLECAST_SIM_SEED`, leaves out the other faults of [`Sim::chaos`].
///
/// ```
/// use rolecast::InboxItem;
/// use rolecast_sim::{check, secs};
///
/// // In a `#[test]`:
/// check(|sim| async move {
///     let nodes = sim.start(3).await;
///     let mut inbox = nodes[2].register("news").await.unwrap();
///     nodes[0].wait_for("news", 1).await.unwrap();
///
///     sim.partition([0], [1, 2]);
///     nodes[0].channel("news").multicast("hello").await.unwrap();
///     sim.sleep(secs(1)).await;
///     sim.heal();
///
///     let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("a second apart loses nothing") };
///     assert_eq!(message.payload(), "hello");
/// });
/// ```
///
/// # Panics
/// If the test fails with one of the seeds.
#[track_caller]
pub fn check<Test, Ending>(test: Test)
where
    Test: Fn(Sim) -> Ending,
    Ending: Future<Output: Verdict>,
{
    Check::new().run(test);
}

/// A test of a program with other seeds or another limit than [`check()`] gives it.
///
/// ```
/// use rolecast_sim::{Check, secs};
///
/// Check::new().seeds(0..5).within(secs(60)).run(|sim| async move {
///     let nodes = sim.start(2).await;
///     nodes[0].wait_for("*", 2).await?;
///     Ok::<(), rolecast::WaitError>(())
/// });
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing runs before `run`"]
pub struct Check {
    /// The seeds that the test names instead of the usual ones.
    seeds: Option<Range<u64>>,
    /// The seeds that the test names besides.
    also: Vec<u64>,
    within: Duration,
    /// For how long in real time some task may go on without waiting.
    stands_still: Duration,
}

/// What a test may end with: nothing, or a result whose error fails it; one that never ends, as with `todo!()`, is fine too.
pub trait Verdict {
    /// What failed, if anything did.
    fn failure(self) -> Option<String>;
}

impl Verdict for () {
    fn failure(self) -> Option<String> {
        None
    }
}

impl<E: Debug> Verdict for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err()
            .map(|error| format!("the test returned the error {error:?}"))
    }
}

/// The type `!`, which has no name of its own in stable Rust: a test that ends in `todo!()`, `panic!()` or an endless loop has it from edition 2024 on.
type Never = <fn() -> ! as returns::Returns>::Value;

mod returns {
    /// Names what a function returns.
    pub trait Returns {
        /// What that is.
        type Value;
    }

    impl<Value> Returns for fn() -> Value {
        type Value = Value;
    }
}

impl Verdict for Never {
    fn failure(self) -> Option<String> {
        self
    }
}

impl Default for Check {
    fn default() -> Self {
        Check {
            seeds: None,
            also: Vec::new(),
            within: WITHIN,
            stands_still: STANDS_STILL,
        }
    }
}

impl Check {
    /// 32 seeds, each with an hour of virtual time.
    pub fn new() -> Self {
        Check::default()
    }

    /// Runs these seeds instead of the usual 32; if `ROLECAST_SIM_SEEDS` names others, those too, after these.
    ///
    /// To add a seed to the usual ones, see [`Check::also`].
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        let seeds = Some(seeds);
        Check { seeds, ..self }
    }

    /// Runs this seed too, before all others: one that once failed, for instance.
    ///
    /// ```
    /// use rolecast_sim::Check;
    ///
    /// Check::new().also(1_017).also(20_304).run(|sim| async move {
    ///     assert_eq!(sim.start(2).await.len(), 2);
    /// });
    /// ```
    pub fn also(mut self, seed: u64) -> Self {
        self.also.push(seed);
        self
    }

    /// Fails a test that has not ended within so much virtual time.
    pub fn within(self, within: Duration) -> Self {
        Check { within, ..self }
    }

    /// Runs the test with each seed, to the first one that fails.
    ///
    /// # Panics
    /// If the test fails with one of the seeds, the environment names no seeds where it should, or a runtime is there already, as in a `#[tokio::test]`.
    #[track_caller]
    pub fn run<Test, Ending>(self, test: Test)
    where
        Test: Fn(Sim) -> Ending,
        Ending: Future<Output: Verdict>,
    {
        assert!(
            Handle::try_current().is_err(),
            "a check brings its own runtime: run it in a plain #[test], not in a #[tokio::test] or in another check"
        );
        let asked = asked_for();
        let is_replay = matches!(asked, Some(Asked::Only(_)));
        let only = asked_faults().filter(|_| is_replay);
        for seed in self.wanted(asked) {
            let run = |only: Option<BTreeSet<usize>>| {
                let replay = how_to_replay(seed, only.as_ref());
                self.run_seed(seed, &test, Some(Programs::default()), only, replay)
            };
            let first = run(only.clone());
            if first.failure.is_some() {
                panic!("{}", examine(seed, first, only, run));
            } else if is_replay {
                print_uncaptured(&format!("\nseed {seed} {PASSED}\n{}", likely_causes()));
            }
        }
    }
}

/// Runs a seed that has failed again, to see whether it repeats and which faults it needs. Returns the report.
fn examine(
    seed: u64,
    mut failed: Run,
    mut only: Option<BTreeSet<usize>>,
    run: impl Fn(Option<BTreeSet<usize>>) -> Run,
) -> String {
    // A repetition may take another course, and never end.
    let failure = failed.failure.as_deref().unwrap_or_default();
    let kind = failed.kind.clone();
    eprintln!("seed {seed} failed, and runs once more: {failure}");
    let _muted = log::mute();
    let again = run(only.clone());
    let repeats = again.ended == failed.ended && again.kind == kind;
    let count = failed.faults.len();
    if repeats && count > 0 && only.is_none() {
        let needed = shrink(failed.faults.clone(), |faults| {
            // With fewer faults, a test may fail for another reason, such as that nothing has happened.
            failed = Some(run(Some(faults))).filter(|fewer| fewer.kind == kind)?;
            Some(failed.faults.clone())
        });
        only = Some(needed.iter().map(|fault| fault.number).collect());
    }
    let faults = match &failed.faults[..] {
        _ if count == 0 => String::new(),
        [] => "\nthe test also fails without any random fault\n".to_owned(),
        faults => {
            let lines: Vec<String> = faults.iter().map(Fault::to_string).collect();
            let left_out = count - faults.len();
            let lines = lines.join("\n");
            format!("\nthe faults that led to it ({left_out} more were left out):\n{lines}\n")
        }
    };
    let hint = if !repeats {
        format!("\n{NOT_REPEATED}\n{}", likely_causes())
    } else if cfg!(tokio_unstable) {
        String::new()
    } else {
        format!("\nthe replay may differ if the test uses {UNSEEDED_TOKIO}\n")
    };
    let failure = failed.failure.unwrap_or_default();
    let replay = how_to_replay(seed, only.as_ref());
    format!("{failure}\n{faults}{hint}\n{replay}\n")
}

impl Check {
    /// The seeds that the test and the environment name, each once.
    fn wanted(&self, asked: Option<Asked>) -> impl Iterator<Item = u64> + use<> {
        let also = self.also.clone();
        let named = self.seeds.clone();
        let (also, first, further) = match asked {
            Some(Asked::Only(seed)) => (vec![seed], 0..0, 0..0),
            // Seeds that a test names itself have failed before, so they always run.
            Some(Asked::Further(seeds)) => (also, named.unwrap_or_default(), seeds),
            None => (also, named.unwrap_or(0..SEEDS), 0..0),
        };
        let mut seen = BTreeSet::new();
        let listed: Vec<u64> = also.into_iter().filter(|seed| seen.insert(*seed)).collect();
        let before = first.clone();
        let further = further.filter(move |seed| !before.contains(seed));
        let ranges = first
            .chain(further)
            .filter(move |seed| !seen.contains(seed));
        listed.into_iter().chain(ranges)
    }

    /// Runs the test with one seed, and with `only` these random faults, if given.
    ///
    /// If the run blocks its thread, the watchdog prints `replay` and ends the process.
    pub(crate) fn run_seed<Test, Ending>(
        &self,
        seed: u64,
        test: &Test,
        programs: Option<Programs>,
        only: Option<BTreeSet<usize>>,
        replay: String,
    ) -> Run
    where
        Test: Fn(Sim) -> Ending,
        Ending: Future<Output: Verdict>,
    {
        let listening = Listening::start();
        let watchdog = Watchdog::start(replay, self.stands_still);
        let mut ended = Extent::default();
        let faults = Arc::new(Faults::new(only));
        let run = || {
            let scheduler = Scheduler::new(seed, programs.clone(), Arc::clone(&watchdog.pats));
            let mut verdict = Ok(());
            scheduler.run(pin!(async {
                let _logged = log::start_run();
                let sim = Sim::new(seed, programs, Arc::clone(&faults));
                let _until = Until(&sim, &mut ended);
                verdict = to_its_end(test(sim.clone()), self.within, &listening).await;
            }));
            verdict
        };
        // The test fails even if another panic hook has replaced ours, or the panic is resumed.
        let verdict = catch_unwind(AssertUnwindSafe(run));
        let verdict = verdict.unwrap_or_else(|panic| Err(Failure::new(said(panic.as_ref()))));
        // What panicked first is what matters; what it led to may have panicked too.
        let failure = listening.failure().or(verdict.err());
        let kind = failure.as_ref().map(|failure| failure.kind.clone());
        let failure = failure.map(|Failure { text: what, at, .. }| {
            let at = at.unwrap_or(ended.at);
            if at.is_zero() {
                what
            } else {
                format!("{what}, after {at:?} of virtual time")
            }
        });
        // Tokio's advice would lead astray.
        let failure = failure.map(|what| {
            if what.contains(TOKIO_WITHOUT_IO) {
                format!("{what}\n{NOTHING_REAL}")
            } else {
                what
            }
        });
        Run {
            ended,
            failure,
            kind,
            faults: faults.begun(),
        }
    }
}

/// The result of one run.
pub(crate) struct Run {
    ended: Extent,
    /// What failed, if anything did.
    pub(crate) failure: Option<String>,
    /// See [`Failure::kind`].
    kind: Option<String>,
    /// The random faults that had begun.
    faults: Vec<Fault>,
}

/// What the environment asks for.
enum Asked {
    /// This seed and no other.
    Only(u64),
    /// These, besides those that a test names itself.
    Further(Range<u64>),
}

/// How far a run came.
#[derive(Debug, Default, PartialEq, Eq)]
struct Extent {
    /// How much virtual time has passed.
    at: Duration,
    /// How many datagrams were sent, and how many bytes.
    sent: (u64, u64),
}

/// Notes how far a run came when a test ends, also by a panic.
struct Until<'a>(&'a Sim, &'a mut Extent);

impl Drop for Until<'_> {
    fn drop(&mut self) {
        *self.1 = Extent {
            at: self.0.now(),
            sent: self.0.sent(),
        };
    }
}

/// Awaits the test's end, until something panics in a task of its own or the time is over.
async fn to_its_end<Ending>(
    test: Ending,
    within: Duration,
    listening: &Listening,
) -> Result<(), Failure>
where
    Ending: Future<Output: Verdict>,
{
    let panicked = async {
        while listening.first().is_none() {
            tokio::time::sleep(LISTEN_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        ended = test => ended.failure().map_or(Ok(()), |text| {
            // The details of an error vary with the faults.
            Err(Failure { text, ..Failure::new("an error") })
        }),
        () = panicked => Ok(()),
        () = tokio::time::sleep(within) => {
            Err(Failure::new("the test has not ended"))
        }
    }
}

/// Ends a run in which some task goes on and on without waiting for anything, so that virtual time stalls.
struct Watchdog {
    /// How often every task has waited.
    pats: Arc<AtomicU64>,
    /// The watch ends when this is dropped.
    _run: mpsc::Sender<()>,
}

impl Watchdog {
    fn start(replay: String, patience: Duration) -> Self {
        let pats = Arc::new(AtomicU64::new(0));
        let (run, ended) = mpsc::channel();
        let seen = Arc::clone(&pats);
        std::thread::spawn(move || {
            let mut before = None;
            while ended.recv_timeout(patience) == Err(mpsc::RecvTimeoutError::Timeout) {
                let now = Some(seen.load(Ordering::Relaxed));
                if now == before {
                    let words = format!(
                        "\nvirtual time has stood still for {patience:?}: some task goes on and on without waiting for anything, or blocks its thread\n\n{replay}\n"
                    );
                    print_uncaptured(&words);
                    std::process::exit(FAILED);
                }
                before = now;
            }
        });
        Watchdog { pats, _run: run }
    }
}

/// Prints to standard error at once. The test harness shows what `eprintln!` prints only after a test has failed.
fn print_uncaptured(text: &str) {
    // There is nowhere to report a failure of standard error.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Lists what usually makes a test depend on more than its seed.
fn likely_causes() -> String {
    let tokio = (!cfg!(tokio_unstable)).then_some(UNSEEDED_TOKIO);
    let causes: Vec<&str> = tokio.into_iter().chain(OTHER_CAUSES).collect();
    format!(
        "likely causes (see docs/guides/testing.md):\n  - {}\n",
        causes.join("\n  - ")
    )
}

/// The command that runs the present test with this seed alone, and with `only` these random faults, if given.
fn how_to_replay(seed: u64, only: Option<&BTreeSet<usize>>) -> String {
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    let ignored = ignored_too(std::env::args_os().skip(1));
    let test = test.map_or_else(String::new, |test| format!(" {test} -- --exact{ignored}"));
    // Cargo sets this variable for tests; the command needs the package to work from anywhere in the workspace.
    let package = std::env::var("CARGO_PKG_NAME");
    let package = package.map_or_else(|_| String::new(), |package| format!(" -p {package}"));
    // A flag that only CI's environment sets would be missing on a developer's machine.
    let flags = match std::env::var("RUSTFLAGS") {
        Ok(flags) if flags.contains("tokio_unstable") => " RUSTFLAGS='--cfg tokio_unstable'",
        _ => "",
    };
    let faults = only.map_or_else(String::new, |only| {
        let numbers: Vec<String> = only.iter().map(usize::to_string).collect();
        format!(" ROLECAST_SIM_FAULTS={}", numbers.join(","))
    });
    format!("replay: ROLECAST_SIM_SEED={seed}{faults}{flags} cargo test{package}{test}")
}

/// The flag that this test binary was given to run `#[ignore]` tests, which the replay command has to repeat.
fn ignored_too(told: impl Iterator<Item = OsString>) -> &'static str {
    let mut flags = told.filter_map(|word| match word.to_str() {
        Some("--ignored") => Some(" --ignored"),
        Some("--include-ignored") => Some(" --include-ignored"),
        _ => None,
    });
    flags.next().unwrap_or_default()
}

/// The seeds that the environment names, if it does.
fn asked_for() -> Option<Asked> {
    let named = |name: &str| std::env::var(name).ok();
    if let Some(text) = named("ROLECAST_SIM_SEED") {
        let seed: u64 = text.trim().parse().unwrap_or_else(|_| {
            panic!("ROLECAST_SIM_SEED is to be a seed, such as 17, and not {text:?}")
        });
        return Some(Asked::Only(seed));
    }
    let text = named("ROLECAST_SIM_SEEDS")?;
    let range = text.split_once("..").and_then(|(first, end)| {
        let first = first.trim().parse().ok()?;
        let end = end.trim().parse().ok()?;
        (first < end).then_some(first..end)
    });
    Some(Asked::Further(range.unwrap_or_else(|| {
        panic!("ROLECAST_SIM_SEEDS is to be a range of seeds, such as 0..1000, and not {text:?}")
    })))
}

/// The random faults that the environment names, if it does.
fn asked_faults() -> Option<BTreeSet<usize>> {
    let text = std::env::var("ROLECAST_SIM_FAULTS").ok()?;
    let numbers = text
        .split_terminator(',')
        .map(|number| number.trim().parse());
    Some(numbers.collect::<Result<_, _>>().unwrap_or_else(|_| {
        panic!("ROLECAST_SIM_FAULTS is to be a list of numbers, such as 2,7, and not {text:?}")
    }))
}

/// So many seconds, for tests that are read aloud.
#[must_use]
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// So many milliseconds.
#[must_use]
pub const fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// How many seeds a test runs with when it does not say.
const SEEDS: u64 = 32;
/// How much virtual time a test may take when it does not say.
const WITHIN: Duration = Duration::from_secs(3600);
/// The hint for a seed that ends differently when it is run again.
const NOT_REPEATED: &str = "this failure does not repeat: a second run of the seed ended differently, so the test depends on more than its seed";
/// The hint for a replay that does not fail.
const PASSED: &str =
    "passes. If it has failed with the same code, the test depends on more than its seed";
const UNSEEDED_TOKIO: &str = "`tokio::select!` without `biased;`, or `tokio::sync::watch`: build with `--cfg tokio_unstable`, so that the simulator can seed tokio";
const OTHER_CAUSES: [&str; 5] = [
    "iterating over a `HashMap` or a `HashSet`",
    "`std::time::Instant`, `SystemTime`, or random numbers and ids that do not come from the seed",
    "comparing `Instant`s of different processes, instead of times from `sim.now()`",
    "threads, `spawn_blocking`, files or real sockets",
    "state that outlives a run, such as a `static`",
];
/// Part of tokio's panic message when a task opens a socket or waits for a signal here.
const TOKIO_WITHOUT_IO: &str = "IO is disabled";
/// The hint that is shown for that panic.
const NOTHING_REAL: &str = "\na simulation has no real sockets and no signals: describe nodes with `sim.builder()`, not with `Node::builder()`";
/// A run in which virtual time stalls for so long in real time does not end.
const STANDS_STILL: Duration = Duration::from_secs(60);
/// The exit code of a test program that has failed.
const FAILED: i32 = 101;
/// How often the runner checks for panics, in virtual time.
const LISTEN_EVERY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_seed_that_is_run_too_leaves_the_others_as_they_are() {
        let wanted = |check: Check, asked| -> Vec<u64> { check.wanted(asked).collect() };
        let usual: Vec<u64> = (0..SEEDS).collect();
        assert_eq!(wanted(Check::new(), None), usual);
        let too = || Check::new().also(99).also(2).also(99);
        let others = usual.iter().copied().filter(|seed| *seed != 2);
        let all: Vec<u64> = [99, 2].into_iter().chain(others).collect();
        assert_eq!(wanted(too(), None), all);
        assert_eq!(wanted(too().seeds(2..5), None), [99, 2, 3, 4]);
        let further = || Some(Asked::Further(98..101));
        assert_eq!(wanted(too(), further()), [99, 2, 98, 100]);
        assert_eq!(
            wanted(too().seeds(100..103), further()),
            [99, 2, 100, 101, 102, 98]
        );
        assert_eq!(wanted(too().seeds(4..6), Some(Asked::Only(7))), [7]);
    }

    #[test]
    fn the_line_of_a_test_that_is_usually_ignored_runs_it() {
        const FAILS: &str = "ROLECAST_TEST_FAILS";
        if std::env::var_os(FAILS).is_some() {
            // An unfinished test, which ends in `todo!()` or the like, compiles.
            Check::new().seeds(5..6).run(|_| async { panic!("to do") });
        }
        let mut test = Command::new(std::env::current_exe().expect("it runs"));
        let name = "runner::tests::the_line_of_a_test_that_is_usually_ignored_runs_it";
        test.args([name, "--exact", "--nocapture", "--include-ignored"]);
        let ended = test.env(FAILS, "1").output().expect("it starts");
        let said = String::from_utf8_lossy(&ended.stderr);
        let line = format!("{name} -- --exact --include-ignored\n");
        assert!(said.contains(&line), "{said}");
        let told = |words: &[&str]| ignored_too(words.iter().map(OsString::from));
        assert_eq!(told(&["a_test", "--exact", "--ignored"]), " --ignored");
        assert_eq!(told(&["a_test", "--exact"]), "");
    }

    #[test]
    fn a_replay_that_passes_names_the_likely_causes() {
        if std::env::var_os("ROLECAST_SIM_SEED").is_some() {
            return check(|_| async {});
        }
        let mut test = Command::new(std::env::current_exe().expect("it runs"));
        let name = "runner::tests::a_replay_that_passes_names_the_likely_causes";
        test.args([name, "--exact"]).env("ROLECAST_SIM_SEED", "5");
        let ended = test.output().expect("it starts");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "{said}");
        assert!(said.contains("seed 5 passes"), "{said}");
        assert!(said.contains("`HashMap`"), "{said}");
        assert_eq!(said.contains("tokio_unstable"), !cfg!(tokio_unstable));
    }

    #[test]
    fn a_program_that_spins_is_ended_with_its_line() {
        const SPINS: &str = "ROLECAST_TEST_SPINS";
        if std::env::var_os(SPINS).is_some() {
            let check = Check {
                stands_still: millis(300),
                ..Check::new()
            };
            check.seeds(5..6).run(|sim| async move {
                // A run may take longer than this in real time, as long as all tasks wait from time to time.
                for _ in 0..8 {
                    std::thread::sleep(millis(100));
                    sim.sleep(millis(1)).await;
                }
                eprintln!("it spins from here on");
                while sim.now() < secs(1) {
                    tokio::task::yield_now().await;
                }
            });
        }
        let mut test = Command::new(std::env::current_exe().expect("it runs"));
        let name = "runner::tests::a_program_that_spins_is_ended_with_its_line";
        test.args([name, "--exact", "--nocapture"]).env(SPINS, "1");
        let ended = test.output().expect("it starts");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(FAILED), "{said}");
        let spun = said.split_once("it spins from here on");
        let (_, last) = spun.expect("it is not ended while it waits now and then");
        assert!(last.contains("ROLECAST_SIM_SEED=5"), "{said}");
    }
}
