//! How many instances of a program should run: none while an on-demand program is idle, and more while jobs wait for a worker.

use std::time::{Duration, Instant};

use rolecast_transport::attach::WORK_PERIOD;

use crate::settings::Program;

/// The desired number of instances, and the times that it depends on.
#[derive(Debug)]
pub(crate) struct Scale {
    count: u32,
    /// When the program was last asked for, or had work.
    needed_at: Instant,
    /// When all its instances were last needed, or one was stopped.
    full_at: Instant,
}

/// What a program's instances are doing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Whether all instances are ready and no command changes them.
    pub(crate) is_steady: bool,
    /// Whether jobs of its queues have waited for a while.
    pub(crate) has_backlog: bool,
    /// Whether an instance has been given work since the last step, or has some.
    pub(crate) has_work: bool,
    /// Whether every instance has a request or a job, or a command changes them.
    pub(crate) are_all_busy: bool,
    /// Whether the instance that would be stopped has one.
    pub(crate) is_last_busy: bool,
}

impl Scale {
    /// `running` is the number of instances that an earlier daemon left.
    pub(crate) fn new(now: Instant, running: u32) -> Self {
        Scale {
            count: running,
            needed_at: now,
            full_at: now,
        }
    }

    /// How many instances should run.
    pub(crate) fn count(&self, program: &Program) -> u32 {
        match self.count {
            0 if program.is_on_demand => 0,
            count => count.clamp(program.instances, program.instances_max()),
        }
    }

    /// Starts an on-demand program, or keeps it from being stopped as idle.
    pub(crate) fn wake(&mut self, now: Instant) {
        self.count = self.count.max(1);
        self.needed_at = now;
    }

    /// Scales up or down by one instance, or to zero.
    pub(crate) fn adjust(&mut self, now: Instant, program: &Program, load: Load) {
        let count = self.count(program);
        if load.has_work || load.has_backlog {
            self.needed_at = now;
        }
        if load.has_backlog || load.are_all_busy {
            self.full_at = now;
        }
        // Reports of work lag by up to `WORK_PERIOD`.
        let has_elapsed = |since: Instant, default| {
            now.duration_since(since) > program.idle_stop.unwrap_or(default) + WORK_PERIOD
        };
        self.count = if count == 0 || program.is_on_demand && has_elapsed(self.needed_at, IDLE_STOP)
        {
            0
        } else if load.has_backlog && load.is_steady {
            program.instances_max().min(count + 1)
        } else if has_elapsed(self.full_at, SCALE_DOWN_AFTER) && !load.is_last_busy {
            self.full_at = now;
            program.instances.max(count - 1)
        } else {
            count
        };
    }
}

/// Without `idle-stop`, an on-demand program stops after this time without work.
const IDLE_STOP: Duration = Duration::from_secs(600);
/// Without `idle-stop`, an instance stops when the others were enough for this long.
const SCALE_DOWN_AFTER: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_follows_the_load() {
        let program = Program {
            instances_up_to: Some(3),
            is_on_demand: true,
            idle_stop: Some(Duration::from_secs(10)),
            ..Program::default()
        };
        let start = Instant::now();
        let mut scale = Scale::new(start, 0);
        assert_eq!(scale.count(&program), 0);
        scale.wake(start);
        let idle = Load {
            is_steady: true,
            ..Load::default()
        };
        let backlog = Load {
            has_backlog: true,
            ..idle
        };
        let light = Load {
            has_work: true,
            ..idle
        };
        for (second, load, count) in [
            (
                0,
                Load {
                    is_steady: false,
                    ..backlog
                },
                1,
            ),
            (1, backlog, 2),
            (2, backlog, 3),
            (3, backlog, 3),
            (14, light, 3),
            (
                15,
                Load {
                    is_last_busy: true,
                    ..light
                },
                3,
            ),
            (16, light, 2),
            (
                26,
                Load {
                    are_all_busy: true,
                    ..light
                },
                2,
            ),
            (37, light, 2),
            (38, light, 1),
            (49, idle, 1),
            (50, idle, 0),
            (51, backlog, 0),
        ] {
            scale.adjust(start + Duration::from_secs(second), &program, load);
            assert_eq!(scale.count(&program), count, "at second {second}");
        }
    }
}
