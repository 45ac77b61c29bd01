//! Several sweeps at once, for `sweep --all`.
//!
//! Each run goes to the sweep that is furthest behind its share of the time.
//! So every subject is tried in the first seconds, and no thread waits for the last run of a slow subject.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use rolecast_simulator::{Outcome, pool};

use super::runner::{STORED_SHARE, Source, Summary, Sweep};

/// What one sweep has been given so far.
#[derive(Clone, Copy, Default)]
struct Account {
    stored_runs: usize,
    drawn_runs: usize,
    stored_time: Duration,
    time: Duration,
}

/// One run of one sweep.
#[derive(Clone, Copy)]
struct Turn {
    sweep: usize,
    source: Source,
    index: usize,
}

/// Runs the sweeps until their seeds or their budgets are used up, and returns a summary for each.
///
/// All budgets count from the start of this call. `on_outcome` gets the index of the sweep.
pub(super) fn run(
    sweeps: &[Sweep],
    jobs: usize,
    mut on_outcome: impl FnMut(usize, Source, &Outcome),
) -> Vec<Summary> {
    let start = Instant::now();
    let accounts = Mutex::new(vec![Account::default(); sweeps.len()]);
    let lock = || accounts.lock().expect("no thread panics with the lock");
    let mut summaries = Vec::from_iter(sweeps.iter().map(Sweep::empty_summary));
    let run_next = |_| {
        let mut accounts = lock();
        let turn = next_turn(sweeps, &accounts, start.elapsed())?;
        accounts[turn.sweep].begin(turn.source);
        drop(accounts);
        let began = Instant::now();
        let outcome = sweeps[turn.sweep].case(turn.source, turn.index).run();
        lock()[turn.sweep].charge(turn.source, began.elapsed());
        Some((turn, outcome))
    };
    let is_over = |_| next_turn(sweeps, &lock(), start.elapsed()).is_none();
    pool::in_order(jobs, usize::MAX, is_over, run_next, |_, result| {
        if let Some((turn, outcome)) = result {
            let case = || sweeps[turn.sweep].case(turn.source, turn.index);
            summaries[turn.sweep].add(&outcome, case);
            on_outcome(turn.sweep, turn.source, &outcome);
        }
    });
    for ((summary, sweep), account) in summaries.iter_mut().zip(sweeps).zip(lock().iter()) {
        summary.finish(sweep.subject, account.time / jobs as u32);
    }
    summaries
}

fn next_turn(sweeps: &[Sweep], accounts: &[Account], elapsed: Duration) -> Option<Turn> {
    let turns = (0..sweeps.len()).filter_map(|sweep| {
        let (source, index) = accounts[sweep].next_case(&sweeps[sweep], elapsed)?;
        Some(Turn {
            sweep,
            source,
            index,
        })
    });
    turns.min_by_key(|turn| {
        let share = sweeps[turn.sweep].subject.share();
        (accounts[turn.sweep].time / share, turn.index)
    })
}

impl Account {
    /// The case that this sweep runs next. Its first seed runs even after the budget has ended.
    fn next_case(&self, sweep: &Sweep, elapsed: Duration) -> Option<(Source, usize)> {
        let has_time = sweep.budget.is_none_or(|budget| elapsed < budget);
        let has_stored = has_time && self.stored_runs < sweep.first.len();
        let has_drawn = (has_time || self.drawn_runs == 0) && self.drawn_runs < sweep.seed_count();
        if has_stored && (!has_drawn || self.stored_time * STORED_SHARE <= self.time) {
            Some((Source::Stored, self.stored_runs))
        } else {
            has_drawn.then_some((Source::Drawn, self.drawn_runs))
        }
    }

    fn begin(&mut self, source: Source) {
        match source {
            Source::Stored => self.stored_runs += 1,
            Source::Drawn => self.drawn_runs += 1,
        }
    }

    fn charge(&mut self, source: Source, time: Duration) {
        self.time += time;
        if source == Source::Stored {
            self.stored_time += time;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subject::Subject;

    /// Plays the turns of all subjects, of which each later one has slower runs.
    fn accounts_after(budget: Duration) -> Vec<(Subject, Account)> {
        let sweeps = Vec::from_iter(Subject::all().into_iter().map(|subject| Sweep {
            seeds: 0..u64::MAX,
            first: Vec::new(),
            subject,
            jobs: 1,
            budget: Some(budget),
        }));
        let mut accounts = vec![Account::default(); sweeps.len()];
        let mut elapsed = Duration::ZERO;
        while let Some(turn) = next_turn(&sweeps, &accounts, elapsed) {
            let time = Duration::from_millis(1 + turn.sweep as u64);
            accounts[turn.sweep].begin(turn.source);
            accounts[turn.sweep].charge(turn.source, time);
            elapsed += time;
        }
        Subject::all().into_iter().zip(accounts).collect()
    }

    #[test]
    fn time_is_divided_by_shares_however_long_the_runs_take() {
        let shares: u32 = Subject::all().into_iter().map(Subject::share).sum();
        for (subject, account) in accounts_after(Duration::from_secs(shares.into())) {
            let error = account.time.as_secs_f64() / f64::from(subject.share()) - 1.0;
            assert!(error.abs() < 0.1, "{subject:?}: {:?}", account.time);
        }
    }

    #[test]
    fn every_subject_runs_one_seed_even_without_time() {
        for (subject, account) in accounts_after(Duration::ZERO) {
            assert_eq!(account.drawn_runs, 1, "{subject:?}");
        }
    }
}
