//! Whether the node could start again with its files as they are at present.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// A guess: a disk that works gives a few small files within this time, also on a busy machine.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// Repeats the checks of the node's start.
#[derive(Clone)]
pub struct StartCheck(Arc<Mutex<dyn Fn() -> StartVerdict + Send>>);

/// What a [`StartCheck`] has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StartVerdict {
    /// Nothing would prevent a start.
    #[default]
    Starts,
    /// A start would fail with this error.
    Fails(String),
    /// The files cannot be read at present, which says nothing about what they hold.
    Unknown,
}

impl StartCheck {
    /// `check` may block. It runs on a thread of its own, once at a time.
    pub fn new(check: impl Fn() -> StartVerdict + Send + 'static) -> Self {
        StartCheck(Arc::new(Mutex::new(check)))
    }

    /// Cancel safe. A check that hangs keeps its turn, so it occupies one thread however often it is asked.
    pub(super) async fn run(&self) -> StartVerdict {
        let checking = async {
            let check = Arc::clone(&self.0).lock_owned().await;
            spawn_blocking(move || (*check)()).await
        };
        match timeout(READ_WITHIN, checking).await {
            Ok(Ok(verdict)) => verdict,
            _ => StartVerdict::Unknown,
        }
    }
}

impl fmt::Debug for StartCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StartCheck").finish_non_exhaustive()
    }
}
