//! What the programs have done and seen, in virtual time.

use std::ops::Range;
use std::time::Duration;

use rolecast::JobStatus;

pub(super) type Span = Range<Duration>;

#[derive(Default)]
pub(super) struct History {
    pub(super) is_audit_in_order: bool,
    pub(super) time_limit: Option<Duration>,
    pub(super) sends: Vec<Send>,
    /// The attempts, in the order in which they began.
    pub(super) runs: Vec<Run>,
    pub(super) actions: Vec<Action>,
    pub(super) faults: Vec<Fault>,
    /// The times in which the node at a place could reach no keeper.
    pub(super) cut_off: Vec<(usize, Span)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consumer {
    /// It gets all jobs, and decides their tickets.
    Default,
    /// It wants the tag `a1`, and from some time on `a2` too.
    Audit,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub(super) id: Option<usize>,
    pub(super) reschedules: bool,
    pub(super) key: Option<usize>,
    pub(super) replaces: bool,
    pub(super) group: Option<usize>,
    pub(super) tag: &'static str,
    pub(super) attempts: u32,
    pub(super) delay: Duration,
    pub(super) time_to_live: Duration,
}

#[derive(Debug)]
pub(super) struct Send {
    pub(super) position: u64,
    pub(super) is_duplicate: bool,
    pub(super) span: Span,
    pub(super) options: Options,
    /// What its ticket says in the end.
    pub(super) status: Option<JobStatus>,
}

/// What a program has done with one attempt.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) consumer: Consumer,
    pub(super) position: u64,
    pub(super) attempt: u32,
    pub(super) place: usize,
    /// From the start of the attempt until the last moment at which the program worked on it.
    pub(super) span: Span,
    /// When the program was told to stop.
    pub(super) interrupted_at: Option<Duration>,
    pub(super) end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Done,
    Failed,
    GaveBack,
    /// It has stopped because it was told to.
    Stopped,
    Overdue,
    Crashed,
}

#[derive(Debug)]
pub(super) struct Action {
    pub(super) kind: ActionKind,
    pub(super) span: Span,
    /// Whether the store confirmed the action. An unconfirmed action may or may not have taken effect.
    pub(super) is_confirmed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionKind {
    Cancel { position: u64, has_stopped: bool },
    Purge { tag: &'static str },
    Rewind(Consumer),
}

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) victim: Victim,
    /// From the start of the fault until the mesh and the store have recovered.
    pub(super) span: Span,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Worker(usize),
    /// Only the leader fails, and a majority of the keepers keeps running.
    Leader,
    Store,
}
