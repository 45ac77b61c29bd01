//! State checks on progress: while the keepers are calm, whatever is due gets done within a bound.

use rolecast_kept::DEFAULT_LEASE;
use rolecast_kept::simulated::cluster::EPOCH_MS;

use super::super::World;
use super::entries::{GRACE_MS, all_work, work_in};
use super::{CONSUMERS, DEFAULT, Jobs, MARGIN_MS, SCHEDULES};

/// A tick, a commit, and the pause after which a leader reads a message again.
const DONE_WITHIN_MS: u64 = 1_000;
/// A job that is about to be rescheduled is withheld for a second, perhaps repeatedly.
const WITHHELD_MS: u64 = 5_000;

/// Something that the leader has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Duty {
    what: &'static str,
    consumer: usize,
    position: u64,
    /// When the cause last changed. Another value makes another duty.
    changed_ms: u64,
    wait_ms: u64,
}

impl World {
    pub(super) fn check_progress(&mut self) {
        let now_ms = self.cluster.now_ms;
        let calm_since_ms = self.calm_since_ms();
        let jobs = &mut self.jobs;
        let earlier = std::mem::take(&mut jobs.duties);
        if calm_since_ms == now_ms {
            return;
        }
        let has_true_time = !jobs.settings.has_jumps && self.faults.clock_error_ms() == 0;
        for duty in jobs.due(calm_since_ms, has_true_time.then_some(EPOCH_MS + now_ms)) {
            let since_ms = earlier
                .get(&duty)
                .map_or(now_ms, |ms| calm_since_ms.max(*ms));
            assert!(
                now_ms <= since_ms + duty.wait_ms + DONE_WITHIN_MS,
                "a calm store has neglected {duty:?} since {since_ms} ms: {:?}, {:?}, {:?}, {}",
                work_in(&jobs.entries.view, duty.consumer, duty.position),
                jobs.entries.jobs.get(&duty.position),
                jobs.settings,
                self.cluster.describe()
            );
            jobs.duties.insert(duty, since_ms);
        }
    }
}

impl Jobs {
    /// `wall_ms` is what all wall clocks show, if they are right.
    fn due(&self, calm_since_ms: u64, wall_ms: Option<u64>) -> Vec<Duty> {
        let entries = &self.entries;
        let view = &entries.view;
        let mut duties = Vec::new();
        for consumer in 0..CONSUMERS.len() {
            self.add_due_attempts(consumer, calm_since_ms, &mut duties);
        }
        let mut add = |what, position, changed_ms| {
            duties.push(Duty {
                what,
                consumer: DEFAULT,
                position,
                changed_ms,
                wait_ms: 0,
            });
        };
        for &position in view.messages.keys() {
            let job = &entries.jobs[&position];
            if job.expires_ms <= view.now_ms {
                add("remove a job", position, 0);
            } else if job.deadline_ms <= view.now_ms
                && work_in(view, DEFAULT, position).is_pending
                && job.work[DEFAULT].requeued_ms == 0
            {
                add("time a job out", position, 0);
            }
        }
        // The other schedule may wait for the report of a worker.
        let (name, every_ms) = SCHEDULES[1];
        if let Some(schedule) = view.schedules.get(name).filter(|own| !own.is_paused)
            && wall_ms >= Some(schedule.cursor_ms.next_multiple_of(every_ms))
        {
            add("run a schedule", 0, schedule.cursor_ms);
        }
        duties
    }

    fn add_due_attempts(&self, consumer: usize, calm_since_ms: u64, duties: &mut Vec<Duty>) {
        let entries = &self.entries;
        let view = &entries.view;
        let open = all_work(view, consumer).filter(|(_, state)| state.open.is_some());
        let has_running_suspect =
            all_work(view, consumer).any(|(_, own)| own.open.is_some() && own.is_suspect);
        let mut taken =
            Vec::from_iter(open.map(|(at, _)| entries.chain_of(consumer, &entries.jobs[&at])));
        let is_paused = view
            .consumers
            .get(CONSUMERS[consumer])
            .is_some_and(|own| own.is_paused);
        // A full window may have room between two looks, and then fills with more urgent jobs.
        let has_room = !is_paused && taken.len() < self.settings.window / 2;
        for (position, state) in all_work(view, consumer) {
            let job = &entries.jobs[&position];
            let mut add = |what, changed_ms, wait_ms| {
                duties.push(Duty {
                    what,
                    consumer,
                    position,
                    changed_ms,
                    wait_ms,
                });
            };
            if let Some(id) = state.open.map(|attempt| (consumer, attempt)) {
                let attempt = &entries.attempts[&id];
                let longest_ms = self.settings.lease_ms.max(GRACE_MS);
                if state.is_cancelled {
                    add("end a cancelled attempt", id.1.begun_ms, longest_ms);
                } else if attempt.opened_ms > calm_since_ms {
                    // A first lease allows for a slow link.
                    let is_unreported = attempt.reported_ms == 0;
                    let first_ms = u64::from(is_unreported) * DEFAULT_LEASE.as_millis() as u64;
                    let wait_ms = self.settings.lease_ms.max(first_ms) + MARGIN_MS;
                    add(
                        "end a silent attempt",
                        attempt.reported_ms.max(attempt.opened_ms),
                        wait_ms,
                    );
                }
            } else if state.is_pending {
                let chain = entries.chain_of(consumer, job);
                let is_first = chain.is_none() || !taken.contains(&chain);
                // The model's one node takes a suspect only while it has no other.
                let is_held_back = state.is_suspect && has_running_suspect;
                if has_room
                    && is_first
                    && !is_held_back
                    && job.due_ms.max(state.due_ms) <= view.now_ms
                {
                    let wait_ms = if job.id.is_empty() {
                        DONE_WITHIN_MS
                    } else {
                        WITHHELD_MS
                    };
                    add("begin a job", job.work[consumer].changed_ms, wait_ms);
                }
                taken.push(chain);
            }
        }
    }
}
