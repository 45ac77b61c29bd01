//! Ctrl-C, SIGTERM and the end of the terminal: the first one asks for a graceful end, the second one ends the process at once.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use rolecast_host::system;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::terminal::failure::Failure;

/// Whether the process was asked to end.
#[derive(Clone, Debug)]
pub(crate) struct Interrupt {
    /// The number of the last signal.
    asked: watch::Receiver<Option<i32>>,
    is_patient: Arc<AtomicBool>,
    /// Has a receiver for each piece of work that is to be finished first.
    unfinished: watch::Sender<()>,
}

/// Work that the process finishes before it ends, however long that takes.
#[derive(Debug)]
pub(crate) struct Postponement {
    _counted: watch::Receiver<()>,
}

impl Interrupt {
    /// Takes the signals over from here on; must be called inside a tokio runtime.
    pub(crate) fn install() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::failed(format!("signals cannot be handled on this system: {error}"))
            })
        };
        // A script's Ctrl-C must not end what the script has started in the background.
        let interrupt = match is_ignored(SignalKind::interrupt()) {
            Some(true) => None,
            _ => Some(listen(SignalKind::interrupt())?),
        };
        let terminate = listen(SignalKind::terminate())?;
        // Under nohup the end of the terminal is none of the command; where nothing says so, the signal does what it did.
        let hangup = match is_ignored(SignalKind::hangup()) {
            Some(false) => Some(listen(SignalKind::hangup())?),
            _ => None,
        };
        let (ask, asked) = watch::channel(None);
        let is_patient = Arc::default();
        let unfinished = watch::Sender::new(());
        tokio::spawn(obey(
            interrupt,
            terminate,
            hangup,
            ask,
            Arc::clone(&is_patient),
            unfinished.clone(),
        ));
        Ok(Interrupt {
            asked,
            is_patient,
            unfinished,
        })
    }

    /// Postpones the end that a first signal asks for, until the result is dropped. A second signal still ends the process at once.
    pub(crate) fn postpone(&self) -> Postponement {
        Postponement {
            _counted: self.unfinished.subscribe(),
        }
    }

    /// Resolves when nothing postpones the end. Cancel safe.
    pub(crate) async fn unpostponed(&self) {
        self.unfinished.closed().await;
    }

    /// Leaves every signal to the command: none ends the process, however long the command takes.
    pub(crate) fn be_patient(&self) {
        self.is_patient.store(true, Ordering::Relaxed);
    }

    /// The next signal that this handle has not given yet. Cancel safe.
    pub(crate) async fn next_signal(&mut self) -> nix::sys::signal::Signal {
        while self.asked.changed().await.is_ok() {
            if let Some(Ok(signal)) = self.asked.borrow().map(TryInto::try_into) {
                return signal;
            }
        }
        std::future::pending().await
    }

    /// Whether the process was asked to end.
    pub(crate) fn is_asked(&self) -> bool {
        self.asked.borrow().is_some()
    }

    /// Resolves when a command that was asked to end has waited long enough for messages in flight.
    ///
    /// Cancel safe, if it starts over only then.
    pub(crate) async fn grace(&mut self) {
        self.wait().await;
        tokio::time::sleep(GRACE).await;
    }

    /// Resolves once the process was asked to end.
    ///
    /// Cancel safe.
    pub(crate) async fn wait(&mut self) {
        // The sender lives as long as the runtime.
        if self.asked.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Whether SIGHUP means something else to the command than the end.
static IS_HANGUP_CLAIMED: AtomicBool = AtomicBool::new(false);

/// Keeps SIGHUP from ending the process, so that the command can handle it; returns whether it may.
///
/// It may not if the process has a terminal, whose end the signal announces, or if the signal is ignored, as under nohup.
pub(crate) fn claim_hangup() -> bool {
    let has_terminal = std::fs::File::open("/dev/tty").is_ok();
    let is_free = !has_terminal && is_ignored(SignalKind::hangup()) == Some(false);
    IS_HANGUP_CLAIMED.store(is_free, Ordering::Relaxed);
    is_free
}

/// How long a command that was asked to end waits for messages in flight.
pub(crate) const GRACE: Duration = Duration::from_millis(500);

/// Whether the process was started with a signal ignored.
fn is_ignored(signal: SignalKind) -> Option<bool> {
    system::current().is_ignored(signal.as_raw_value().try_into().ok()?)
}

/// Every command ends sooner, unless it is blocked on an output that is not read, or on a disk.
const STUCK_AFTER: Duration = Duration::from_secs(8);

/// How long the reason of such an end may take to be written.
const REASON_PATIENCE: Duration = Duration::from_millis(200);

/// Ends the process, and says why if at least the standard error is read.
fn end_unread() -> ! {
    let (written, is_written) = mpsc::channel::<()>();
    // A full pipe would block the writer, so a thread writes; if none can be started, the reason is not printed.
    let _ = std::thread::Builder::new().spawn(move || {
        let sentence = "rolecast: stopped without an end, because its output is not read or a disk does not answer";
        let _ = writeln!(std::io::stderr(), "{sentence}");
        drop(written);
    });
    let _ = is_written.recv_timeout(REASON_PATIENCE);
    std::process::exit(1);
}

/// Waits for a signal, if it is not ignored.
async fn received(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

async fn obey(
    mut interrupt: Option<Signal>,
    mut terminate: Signal,
    mut hangup: Option<Signal>,
    ask: watch::Sender<Option<i32>>,
    is_patient: Arc<AtomicBool>,
    unfinished: watch::Sender<()>,
) {
    let mut asked = ask.subscribe();
    let mut stuck = std::pin::pin!(async {
        // The sender is here.
        let _ = asked.wait_for(Option::is_some).await;
        unfinished.closed().await;
        sleep(STUCK_AFTER).await;
    });
    loop {
        let number = tokio::select! {
            biased;
            () = received(&mut interrupt) => SignalKind::interrupt().as_raw_value(),
            _ = terminate.recv() => SignalKind::terminate().as_raw_value(),
            () = received(&mut hangup) => {
                if !IS_HANGUP_CLAIMED.load(Ordering::Relaxed) {
                    // A shell and the kernel each say so, which is no second request.
                    ask.send_replace(Some(SignalKind::hangup().as_raw_value()));
                }
                continue;
            }
            () = &mut stuck, if !is_patient.load(Ordering::Relaxed) => end_unread(),
        };
        if ask.send_replace(Some(number)).is_some() && !is_patient.load(Ordering::Relaxed) {
            // As a shell says it of a process that a signal ended.
            std::process::exit(128 + number);
        }
    }
}
