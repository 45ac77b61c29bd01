//! Processes of a mesh with electors, and what must hold of them whatever breaks.
//!
//! The program is `candidate`. A test starts one for each of [`PARTS`], breaks some of them, and has everything checked by what they reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rolecast_test_support::{PATIENCE, Process};
use rolecast_tests::candidacy::{Event, Report, now};

/// What each process does, by its place; the first one is where the others find the mesh.
///
/// - `asker`: asks the owner of the role `MASTER` for its fence, again and again, and all electors who leads;
/// - `1/3`, `2/3`, `3/3`: an elector;
/// - `holder`: holds the role `LEDGER`;
/// - `owner`: wants to own the role `MASTER`;
/// - `sender`: sends numbered lines to `LEDGER` in order.
pub(crate) const PARTS: [&str; 12] = [
    "asker", "1/3", "2/3", "3/3", "holder", "holder", "holder", "owner", "owner", "owner",
    "sender", "sender",
];

/// After a heal or a kill, everything works again within this time on a busy machine. The simulator's tests hold it to five seconds.
const WORKS_WITHIN: Duration = Duration::from_secs(30);
/// The place of the asker, which the electors follow.
const ASKER: usize = 0;

/// How many times a test breaks something: `ROLECAST_ROUNDS`, or the usual number.
///
/// # Panics
/// If the variable is no number.
#[must_use]
pub(crate) fn rounds(usual: usize) -> usize {
    let rounds = std::env::var("ROLECAST_ROUNDS").ok();
    rounds.map_or(usual, |rounds| {
        rounds.parse().expect("ROLECAST_ROUNDS is a number")
    })
}

/// One process for each of [`PARTS`].
pub(crate) struct Candidates(Vec<Candidate>);

/// One process, and those before it that were killed in its place.
struct Candidate {
    process: Process,
    reports: Vec<Report>,
    /// How many lines of the present process are among the reports.
    lines: usize,
}

impl Candidates {
    /// Starts all of them; `start` is told the place, the part and where the mesh is.
    pub(crate) fn start(start: impl Fn(usize, &str, Option<&str>) -> Process) -> Self {
        let mut candidates = Candidates(Vec::new());
        let mut seed = None;
        for (place, part) in PARTS.into_iter().enumerate() {
            let mut candidate = Candidate {
                process: start(place, part, seed.as_deref()),
                reports: Vec::new(),
                lines: 0,
            };
            let addr = candidate.wait_until_ready();
            seed.get_or_insert(addr.to_string());
            candidates.0.push(candidate);
        }
        candidates.0[ASKER].wait_for_answer(Duration::ZERO);
        candidates
    }

    /// The place of the elector that leads, once all of them vote.
    pub(crate) fn leader(&mut self) -> usize {
        let asked = now();
        let seat = self.0[ASKER].wait_for("all electors vote", |report| match report.event {
            Event::Leads(seat) if report.at > asked => Some(seat),
            _ => None,
        });
        ASKER + usize::from(seat)
    }

    /// The place of the process that owned `MASTER` last.
    ///
    /// # Panics
    /// If there are no such processes.
    pub(crate) fn owner(&mut self) -> usize {
        let owners = places("owner").max_by_key(|place| self.0[*place].last_fence());
        owners.expect("there are three")
    }

    /// The place of a process that holds `LEDGER`: each has its turn.
    ///
    /// # Panics
    /// If there are no such processes.
    #[must_use]
    pub(crate) fn holder(&self, round: usize) -> usize {
        let mut holders = places("holder").cycle();
        holders.nth(round).expect("there are three")
    }

    /// Kills a process, and starts another one in its place.
    pub(crate) fn kill(&mut self, place: usize) {
        let candidate = &mut self.0[place];
        candidate.process.kill();
        candidate.read();
        candidate.process.restart();
        candidate.lines = 0;
        candidate.wait_until_ready();
    }

    /// Has a process stall for a while.
    pub(crate) fn stop(&self, place: usize, duration: Duration) {
        let process = &self.0[place].process;
        process.signal(Signal::SIGSTOP);
        std::thread::sleep(duration);
        process.signal(Signal::SIGCONT);
    }

    /// Waits until everything works again after the process at this place was killed or came back, and prints how long that took.
    ///
    /// # Panics
    /// If it took longer than it may.
    pub(crate) fn wait_until_all_work(&mut self, place: usize, since: Duration) {
        let answered = self.0[ASKER].wait_for_answer(since);
        let mut worked = vec![(answered, "there was an owner")];
        if PARTS[place] == "owner" {
            let claims = |report: &Report| match report.event {
                Event::Waits | Event::Owns { .. } => (report.at > since).then_some(report.at),
                _ => None,
            };
            let claims = self.0[place].wait_for("it waits for the role", claims);
            worked.push((claims, "the former owner waited for its turn"));
        }
        let mut last = 0;
        for sender in places("sender") {
            let sent = |report: &Report| {
                let (position, _) = line(report)?;
                (report.at > since).then_some((position, report.at))
            };
            let (position, at) = self.0[sender].wait_for("a line has its position", sent);
            worked.push((at, "both senders had sent something"));
            last = last.max(position);
        }
        for holder in places("holder") {
            let at = self.0[holder].wait_for_line(last);
            worked.push((at, "all holders had it"));
        }
        let (at, what) = worked.into_iter().max().expect("there are many");
        let took = at.saturating_sub(since);
        println!(
            "{since:?}: {} at {place}: {took:?} until {what}",
            PARTS[place]
        );
        assert!(
            took < WORKS_WITHIN,
            "after the {} at {place} was gone, it took {took:?} until {what}",
            PARTS[place]
        );
    }

    /// Checks all that was reported from the start on.
    ///
    /// # Panics
    /// If two processes owned the role at a time, or holders have other lines than were sent, or in another order.
    pub(crate) fn check(mut self) {
        self.0.iter_mut().for_each(Candidate::read);
        let sent = places("sender").flat_map(|sender| self.0[sender].lines());
        let last = sent.map(|(position, _)| position).max();
        for holder in places("holder") {
            self.0[holder].wait_for_line(last.expect("something was sent"));
        }
        let owners = self.check_owners();
        let lines = self.check_lines();
        println!("{owners} owners, one after the other; {lines} lines in one order");
    }

    /// No owner begins before all former ones have ended, and the fences of those who answer do not fall; says how many owners there were.
    fn check_owners(&self) -> usize {
        let mut owners: BTreeMap<u64, (usize, Duration, Duration)> = BTreeMap::new();
        for place in places("owner") {
            for report in &self.0[place].reports {
                if let Event::Owns { fence, looked_at } = report.event {
                    let first = (place, report.at, looked_at);
                    let (by, _, until) = owners.entry(fence).or_insert(first);
                    assert_eq!(*by, place, "two processes have the fence {fence}");
                    *until = looked_at;
                }
            }
        }
        let mut last = Duration::ZERO;
        for (fence, (place, from, until)) in &owners {
            assert!(
                last < *from,
                "a former owner was one until {last:?}, and {place} with the fence {fence} from {from:?} on"
            );
            last = last.max(*until);
        }
        let reports = self.0[ASKER].reports.iter();
        let answers = reports.filter_map(|report| match report.event {
            Event::Answered { fence, .. } => Some(fence),
            _ => None,
        });
        assert!(answers.is_sorted(), "a former owner has answered");
        owners.len()
    }

    /// All holders have the same lines in the same order, without holes, and senders were told the right positions; says how many lines there are.
    fn check_lines(&self) -> usize {
        let mut lines: BTreeMap<u64, &str> = BTreeMap::new();
        for place in places("sender").chain(places("holder")) {
            for (position, line) in self.0[place].lines() {
                let known = *lines.entry(position).or_insert(line);
                assert_eq!(known, line, "at {position}, as {place} says");
            }
        }
        let first = lines.keys().next().copied().expect("there are lines");
        for holder in places("holder") {
            let mut expected = first;
            for report in &self.0[holder].reports {
                if let Some((position, _)) = line(report) {
                    assert_eq!(position, expected, "{holder} misses a line: {report:?}");
                    expected += 1;
                }
                if let Event::Missed(..) = report.event {
                    panic!("{holder} was never away for long: {report:?}");
                }
            }
        }
        let different: BTreeSet<&str> = lines.values().copied().collect();
        assert_eq!(different.len(), lines.len(), "a line has two positions");
        lines.len()
    }
}

impl Candidate {
    /// Takes in what the process has written.
    fn read(&mut self) {
        let lines = self.process.lines_so_far(self.lines);
        self.take(&lines);
    }

    fn take(&mut self, lines: &[String]) {
        self.lines += lines.len();
        self.reports.extend(lines.iter().map(|line| {
            let report = serde_json::from_str(line);
            report.unwrap_or_else(|error| panic!("no report: {line}: {error}"))
        }));
    }

    /// Waits until something is found in a report, and looks at former ones first.
    fn wait_for<T>(&mut self, what: &str, mut find: impl FnMut(&Report) -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        self.read();
        let mut searched = 0;
        loop {
            if let Some(found) = self.reports[searched..].iter().find_map(&mut find) {
                return found;
            }
            searched = self.reports.len();
            assert!(
                Instant::now() < deadline,
                "{what}: not in time\n{:?}",
                self.process
            );
            let lines = self.process.lines_after(self.lines);
            self.take(&lines);
        }
    }

    /// Waits until the present process plays its part; says where its node listens.
    fn wait_until_ready(&mut self) -> SocketAddr {
        let former = self.reports.len();
        let lines = self.process.lines_after(0);
        self.take(&lines);
        match self.reports[former].event {
            Event::Ready(addr) => addr,
            ref other => panic!("it begins with {other:?}"),
        }
    }

    /// Waits until an owner has answered to what it was asked after this moment; says when.
    fn wait_for_answer(&mut self, since: Duration) -> Duration {
        self.wait_for("an owner answers", |report| match report.event {
            Event::Answered { asked_at, .. } if asked_at > since => Some(report.at),
            _ => None,
        })
    }

    /// Waits until a holder has the line at this position; says since when.
    fn wait_for_line(&mut self, wanted: u64) -> Duration {
        self.wait_for("a line arrives", |report| {
            line(report)
                .filter(|(position, _)| *position >= wanted)
                .map(|_| report.at)
        })
    }

    /// The fence with which this process owned the role last.
    fn last_fence(&mut self) -> Option<u64> {
        self.read();
        let mut reports = self.reports.iter().rev();
        reports.find_map(|report| match report.event {
            Event::Owns { fence, .. } => Some(fence),
            _ => None,
        })
    }

    /// The lines that it has sent or received, with their positions.
    fn lines(&self) -> impl Iterator<Item = (u64, &str)> {
        self.reports.iter().filter_map(line)
    }
}

/// The position of the line that was sent or received, and the line.
fn line(report: &Report) -> Option<(u64, &str)> {
    match &report.event {
        Event::Sent(position, line) | Event::Received(position, line) => Some((*position, line)),
        _ => None,
    }
}

/// The places of the processes that play this part.
fn places(part: &str) -> impl Iterator<Item = usize> + Clone {
    (0..PARTS.len()).filter(move |place| PARTS[*place] == part)
}
