//! Catches panics in the tasks of a simulation, which tokio would swallow.

use std::any::Any;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::{Cell, RefCell};
use std::panic::{self, Location};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::log;

thread_local! {
    /// The panics on this thread since a listener started.
    static HEARD: RefCell<Option<Vec<Failure>>> = const { RefCell::new(None) };
    /// Whether the hook saw the test panic that checks that it is installed.
    static CALLED: Cell<bool> = const { Cell::new(false) };
    /// The line to which the next panic is attributed, instead of its own.
    static BLAMED: Cell<Option<&'static Location<'static>>> = const { Cell::new(None) };
}

/// Why a run has failed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) text: String,
    /// What two runs have in common that fail in the same way, such as the line of a panic.
    pub(crate) kind: String,
    /// The virtual time of a panic.
    pub(crate) at: Option<Duration>,
}

impl Failure {
    /// A failure that has no line, and whose text is all that tells it from others.
    pub(crate) fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Failure {
            kind: text.clone(),
            text,
            at: None,
        }
    }

    fn of_panic(info: &panic::PanicHookInfo<'_>) -> Self {
        let location = BLAMED.take().or(info.location());
        let line = location.map_or_else(String::new, |at| format!("{}:{}", at.file(), at.line()));
        let place = log::place().map_or_else(String::new, |place| format!(" at place {place}"));
        Failure {
            text: format!("{} ({line}){place}", said(info.payload())),
            kind: line,
            at: log::elapsed(),
        }
    }
}

/// Attributes the next panic to the caller of an async function, which `#[track_caller]` cannot do.
pub(crate) fn blame(caller: &'static Location<'static>) {
    BLAMED.set(Some(caller));
}

/// The payload of the test panic.
struct Call;

/// Hears every panic of the present thread until it is dropped.
#[derive(Debug)]
pub struct Listening(());

impl Listening {
    /// Starts to listen; only one at a time on each thread.
    pub fn start() -> Self {
        // The program may have set a hook of its own since.
        static INSTALLED: Mutex<bool> = Mutex::new(false);
        let mut installed = INSTALLED.lock().unwrap_or_else(PoisonError::into_inner);
        if !*installed || !are_heard() {
            *installed = true;
            let others = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                if info.payload().is::<Call>() {
                    CALLED.set(true);
                    return;
                }
                let heard = Failure::of_panic(info);
                let listening = HEARD
                    .with_borrow_mut(|list| list.as_mut().map(|list| list.push(heard)).is_some());
                // With a backtrace, the line alone is not what was asked for.
                let traced = Backtrace::capture().status() == BacktraceStatus::Captured;
                if !listening || traced {
                    others(info);
                }
            }));
        }
        drop(installed);
        HEARD.set(Some(Vec::new()));
        Listening(())
    }

    /// The first panic since it listens, if there was one.
    pub fn first(&self) -> Option<String> {
        first_panic().map(|panic| panic.text)
    }

    /// What is wrong with the panics of a run that has ended, if anything is.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let deaf = || "the program has set a panic hook, so that panics in tasks go unheard: set it before the test, or call the former one too";
        first_panic().or_else(|| (!are_heard()).then(|| Failure::new(deaf())))
    }
}

fn first_panic() -> Option<Failure> {
    HEARD.with_borrow(|list| list.as_ref()?.first().cloned())
}

/// Extracts the message from a panic's payload.
pub fn said(panic: &(dyn Any + Send)) -> String {
    let said = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    said.unwrap_or("without a word").to_string()
}

/// Whether panics of this thread come to the hook.
fn are_heard() -> bool {
    CALLED.set(false);
    // The hook notes this panic without printing it.
    let _ = panic::catch_unwind(|| panic::panic_any(Call));
    CALLED.get()
}

impl Drop for Listening {
    fn drop(&mut self) {
        HEARD.set(None);
    }
}
