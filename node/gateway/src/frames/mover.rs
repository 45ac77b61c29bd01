//! The clients that move to another node when this one stops, and what a stop has to wait for.
//!
//! Such a client connects to another node, says that it has switched, and moves its streams one by one.
//! Its requests and its running jobs finish here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::internal::{Mutex, watch};
use tokio::time::timeout;

/// How long a node that stops waits for a client to move. It leaves time to stop within 10 s.
pub(crate) const MOVES_WITHIN: Duration = Duration::from_secs(7);

/// The connections whose clients can move.
#[derive(Default)]
pub(crate) struct Movers(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_number: BTreeMap<u64, Mover>,
    last_number: u64,
}

/// One such connection.
#[derive(Clone)]
pub(crate) struct Mover(watch::Sender<State>);

/// Lists a mover for as long as its connection lasts.
pub(crate) struct Registration<'a> {
    movers: &'a Movers,
    number: u64,
    pub(crate) mover: Mover,
}

/// Something that a client would lose if its node left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stake {
    /// A send, which later ones through another node must not overtake.
    Send,
    /// A subscription or a claim.
    Stream,
    /// A request in either direction, an awaited job, or a fetch. It cannot move, and may take any time.
    Work,
    /// The end of a job. If its response were cut off, another node would tell the worker that the job is gone.
    Outcome,
}

/// Counts a [`Stake`] until it is dropped.
pub(crate) struct Hold {
    mover: Mover,
    stake: Stake,
    /// The role or queue of a send.
    name: Option<Arc<str>>,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// How many sends are unfinished, for each role or queue that has any.
    sends: BTreeMap<Arc<str>, usize>,
    streams: usize,
    work: usize,
    outcomes: usize,
    /// Whether its time to move is over, so that further work and sends do not count.
    is_overdue: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Undecided,
    /// Its new calls go to another node.
    Switched,
    /// It has switched, and the node is leaving.
    Dismissed,
    /// It has found no other node, or has disconnected.
    Stays,
}

impl Movers {
    pub(crate) fn register(&self) -> Registration<'_> {
        let mover = Mover(watch::Sender::default());
        let mut table = self.0.lock();
        table.last_number += 1;
        let number = table.last_number;
        table.by_number.insert(number, mover.clone());
        Registration {
            movers: self,
            number,
            mover,
        }
    }

    /// Waits until each client has moved or cannot move, and returns whether any has switched. Cancel safe.
    pub(crate) async fn moved(&self) -> bool {
        let all = Vec::from_iter(self.0.lock().by_number.values().cloned());
        let outcomes = join_all(all.iter().map(Mover::moved)).await;
        outcomes.contains(&true)
    }

    /// Ends the connections of the clients that have switched, so that none of their calls waits for a node that is leaving.
    pub(crate) fn dismiss(&self) {
        for Mover(state) in self.0.lock().by_number.values() {
            state.send_modify(|state| {
                if state.phase == Phase::Switched {
                    state.phase = Phase::Dismissed;
                }
            });
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.movers.0.lock().by_number.remove(&self.number);
        self.mover.stay();
    }
}

impl Mover {
    /// `name` is the role or queue of a send.
    pub(crate) fn hold(&self, stake: Stake, name: &str) -> Option<Hold> {
        let name = (stake == Stake::Send).then(|| Arc::from(name));
        let mut counts = false;
        self.0.send_if_modified(|state| {
            // A send that goes on after its call is counted again, and has to hold back the later ones.
            let goes_on = name
                .as_ref()
                .is_some_and(|name| state.sends.contains_key(name));
            counts = !state.is_overdue || goes_on || stake == Stake::Outcome;
            if counts {
                *state.count_of(stake, name.as_ref()) += 1;
            }
            false
        });
        counts.then(|| Hold {
            mover: self.clone(),
            stake,
            name,
        })
    }

    /// The roles and queues that have unfinished sends.
    pub(crate) fn sending_to(&self) -> Vec<String> {
        Vec::from_iter(self.0.borrow().sends.keys().map(ToString::to_string))
    }

    pub(crate) fn switch(&self) {
        self.0.send_modify(|state| {
            if state.phase != Phase::Dismissed {
                state.phase = Phase::Switched;
            }
        });
    }

    pub(crate) fn stay(&self) {
        self.0.send_modify(|state| state.phase = Phase::Stays);
    }

    /// Resolves when the client's new calls go to another node. Cancel safe.
    pub(crate) async fn switched(&self) {
        self.until(|state| state.phase == Phase::Switched).await;
    }

    /// Resolves when its connection has to end. Cancel safe.
    pub(crate) async fn dismissed(&self) {
        self.until(|state| state.phase == Phase::Dismissed && state.outcomes == 0)
            .await;
    }

    /// After a switch, resolves when the sends have ended. Cancel safe.
    pub(crate) async fn sent(&self) {
        self.until(|state| state.sends.is_empty()).await;
    }

    /// Waits until a stop costs the client nothing, or waiting does not help. Returns whether it has switched.
    async fn moved(&self) -> bool {
        let has_moved = self.until(|state| match state.phase {
            Phase::Undecided => false,
            Phase::Switched => state.streams == 0,
            Phase::Dismissed | Phase::Stays => true,
        });
        // A client that is late loses its streams, as one that cannot move does.
        let _ = timeout(MOVES_WITHIN, has_moved).await;
        self.0.send_modify(|state| state.is_overdue = true);
        self.until(|state| {
            state.phase != Phase::Switched || (state.work == 0 && state.sends.is_empty())
        })
        .await;
        self.0.borrow().phase == Phase::Switched
    }

    async fn until(&self, is_done: impl Fn(&State) -> bool) {
        // The sender lives as long as `self`.
        drop(self.0.subscribe().wait_for(is_done).await);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.mover.0.send_if_modified(|state| {
            let count = state.count_of(self.stake, self.name.as_ref());
            *count -= 1;
            if let (0, Some(name)) = (*count, &self.name) {
                state.sends.remove(name);
            }
            // No task waits for the counts before the switch.
            matches!(state.phase, Phase::Switched | Phase::Dismissed)
        });
    }
}

impl State {
    fn count_of(&mut self, stake: Stake, name: Option<&Arc<str>>) -> &mut usize {
        match (name, stake) {
            (Some(name), _) => self.sends.entry(Arc::clone(name)).or_default(),
            (None, Stake::Stream) => &mut self.streams,
            (None, Stake::Outcome) => &mut self.outcomes,
            (None, _) => &mut self.work,
        }
    }
}
