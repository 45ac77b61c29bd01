//! The callers that wait for a barrier. The engine runs one at a time, and all who come meanwhile share the next one.

use tokio::sync::oneshot;

use super::Driver;

/// Each caller is told whether its barrier was complete.
#[derive(Default)]
pub(super) struct Barriers {
    running: Vec<oneshot::Sender<bool>>,
    next: Vec<oneshot::Sender<bool>>,
}

impl Driver {
    pub(super) fn await_barrier(&mut self, done: oneshot::Sender<bool>) {
        self.barriers.next.push(done);
        self.begin_next_barrier();
    }

    pub(super) fn on_barrier_ended(&mut self, is_complete: bool) {
        for done in std::mem::take(&mut self.barriers.running) {
            // The caller may have gone.
            let _ = done.send(is_complete);
        }
        self.begin_next_barrier();
    }

    fn begin_next_barrier(&mut self) {
        let Barriers { running, next } = &mut self.barriers;
        if running.is_empty() && !next.is_empty() {
            *running = std::mem::take(next);
            self.engine.begin_barrier(self.now);
        }
    }
}
