//! Waiting in real time, on a machine that may be busy.

use std::thread;
use std::time::{Duration, Instant};

/// How long a test waits for anything: far longer than it should take, because the machine may be busy.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until something holds.
#[track_caller]
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    eventually_some(what, || holds().then_some(()));
}

/// Waits until `find` finds something, and returns it: a second look might find something else.
#[track_caller]
pub fn eventually_some<T>(what: &str, find: impl FnMut() -> Option<T>) -> T {
    match poll(find) {
        Some(found) => found,
        None => panic!("waited {PATIENCE:?} in vain: {what}"),
    }
}

/// Fails an asynchronous test that hangs.
pub async fn within<T>(test: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(2 * PATIENCE, test).await;
    done.expect("the test takes too long")
}

/// Waits until something holds, inside [`within`].
pub async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Calls `find` until it finds something, at most for [`PATIENCE`].
pub(crate) fn poll<T>(mut find: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let found = find();
        if found.is_some() || Instant::now() > deadline {
            return found;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);
