//! A runtime for QUIC that gives receiving priority over sending.
//!
//! `quinn` reads some 32 packets and then yields to all other tasks, each of which may send a hundred kilobytes.
//! A node that sends to many peers from one thread therefore reads fewer packets than the peers send back.
//! Those pile up in the socket, for seconds and megabytes, with acknowledgements, requests and probes among them.
//! Here the reading task goes on as long as there is more, up to a bound.

use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime};

/// How often the task that reads runs in a row, at most.
const TURNS_MAX: usize = 16;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The runtime of one endpoint.
#[derive(Debug)]
pub(crate) struct ReceiveFirst {
    runtime: Arc<dyn Runtime>,
    /// Whether the endpoint's own task has been spawned: it is the first, and those of its connections follow.
    reads: AtomicBool,
}

impl ReceiveFirst {
    pub(crate) fn over(runtime: Arc<dyn Runtime>) -> Arc<dyn Runtime> {
        Arc::new(ReceiveFirst {
            runtime,
            reads: AtomicBool::new(false),
        })
    }
}

impl Runtime for ReceiveFirst {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.runtime.new_timer(at)
    }

    fn spawn(&self, task: Task) {
        if self.reads.swap(true, Ordering::Relaxed) {
            self.runtime.spawn(task);
        } else {
            self.runtime.spawn(Box::pin(InARow { task, waker: None }));
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.runtime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.runtime.now()
    }
}

/// A task that runs again at once if it woke itself.
struct InARow {
    task: Task,
    waker: Option<Arc<OwnWaker>>,
}

impl Future for InARow {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let own = match &self.waker {
            Some(own) if own.outer.will_wake(cx.waker()) => Arc::clone(own),
            _ => Arc::clone(
                self.waker
                    .insert(Arc::new(OwnWaker::new(cx.waker().clone()))),
            ),
        };
        let waker = Waker::from(Arc::clone(&own));
        own.runs.store(true, Ordering::SeqCst);
        for _ in 0..TURNS_MAX {
            own.woken.swap(false, Ordering::SeqCst);
            if self
                .task
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_ready()
            {
                return Poll::Ready(());
            }
            if !own.woken.load(Ordering::SeqCst) {
                break;
            }
        }
        own.runs.store(false, Ordering::SeqCst);
        if own.woken.swap(false, Ordering::SeqCst) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// Notes that a task was woken while it ran, and wakes it otherwise.
struct OwnWaker {
    outer: Waker,
    runs: AtomicBool,
    woken: AtomicBool,
}

impl OwnWaker {
    fn new(outer: Waker) -> Self {
        OwnWaker {
            outer,
            runs: AtomicBool::new(false),
            woken: AtomicBool::new(false),
        }
    }
}

impl Wake for OwnWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        if !self.runs.load(Ordering::SeqCst) {
            self.outer.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use quinn::TokioRuntime;

    use super::*;
    use crate::shared::lock;

    /// A task that runs `times` times, and logs each run.
    fn runs(times: usize, name: char, log: &Arc<std::sync::Mutex<String>>) -> Task {
        let log = Arc::clone(log);
        let mut left = times;
        Box::pin(poll_fn(move |cx| {
            lock(&log).push(name);
            left -= 1;
            if left == 0 {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        }))
    }

    #[tokio::test]
    async fn the_first_task_runs_several_times_in_a_row_and_lets_others_run_too() {
        let runtime = ReceiveFirst::over(Arc::new(TokioRuntime));
        let log = Arc::default();
        runtime.spawn(runs(2 * TURNS_MAX + 1, 'r', &log));
        runtime.spawn(runs(3, 'c', &log));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let in_a_row = "r".repeat(TURNS_MAX);
        assert_eq!(*lock(&log), format!("{in_a_row}c{in_a_row}crc"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_from_elsewhere_is_lost() {
        let runtime = ReceiveFirst::over(Arc::new(TokioRuntime));
        let (numbers, mut taken) = tokio::sync::mpsc::unbounded_channel();
        let (done, all) = tokio::sync::oneshot::channel();
        runtime.spawn(Box::pin(async move {
            for expected in 0..100_000 {
                assert_eq!(taken.recv().await, Some(expected));
            }
            done.send(()).expect("it is awaited");
        }));
        tokio::spawn(async move {
            for number in 0..100_000 {
                numbers.send(number).expect("it is taken");
                if number % 64 == 0 {
                    tokio::task::yield_now().await;
                }
            }
        });
        let all = tokio::time::timeout(Duration::from_secs(30), all).await;
        assert!(matches!(all, Ok(Ok(()))), "it sleeps on");
    }
}
