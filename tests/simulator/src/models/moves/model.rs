//! What the programs have sent and seen, and what must be true of that. It uses no code of the product.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_sim::{millis, secs};

/// In a planned run: how long a message may take, and how long a node may take to stop.
const DELAY_MAX: Duration = secs(1);
const STOP_MAX: Duration = secs(5);
/// How long a subscription may take, also right after a crash.
const SUBSCRIBING_MAX: Duration = millis(300);

pub(super) struct History {
    is_planned: bool,
    pub(super) operations: Vec<Operation>,
    pub(super) readers: Vec<Reader>,
    /// One for each renewal that has confirmed a lease, in order.
    pub(super) ownerships: Vec<Ownership>,
    /// How long each subscription has taken that did not come from a move.
    pub(super) subscribing: Vec<Duration>,
    /// How long each stop has taken.
    pub(super) stops: Vec<Duration>,
}

/// A kind of traffic, from one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    /// Multicasts from the library, of which some are large.
    Feed,
    /// Multicasts under `KeepLast`.
    Latest,
    Ordered,
    Request,
    Anycast,
    RequestToAll,
    KeptJob,
    /// Multicasts from a client that moves.
    Published,
    ClientRequest,
    /// Jobs without `keep`, for which such a client waits.
    AwaitedJob,
}

pub(super) struct Operation {
    traffic: Traffic,
    began_at: Duration,
    pub(super) outcome: Option<Result<(), String>>,
}

/// A subscriber, a server or a worker.
pub(super) struct Reader {
    name: String,
    gets: fn(Traffic) -> bool,
    pub(super) arrivals: Vec<Arrival>,
    /// The events that told it of a loss.
    pub(super) losses: Vec<String>,
}

pub(super) struct Arrival {
    pub(super) operation: usize,
    pub(super) at: Duration,
    /// Whether it was marked as a possible repeat.
    pub(super) is_marked: bool,
}

/// A time for which a program may act as the owner of the lock.
#[derive(Debug)]
pub(super) struct Ownership {
    pub(super) contender: usize,
    pub(super) fence: u64,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

impl History {
    pub(super) fn new(is_planned: bool) -> Self {
        History {
            is_planned,
            operations: Vec::new(),
            readers: Vec::new(),
            ownerships: Vec::new(),
            subscribing: Vec::new(),
            stops: Vec::new(),
        }
    }

    /// Whether every operation has an outcome.
    pub(super) fn is_settled(&self) -> bool {
        self.operations.iter().all(|own| own.outcome.is_some())
    }
}

impl Traffic {
    pub(super) const ALL: [Traffic; 10] = [
        Traffic::Feed,
        Traffic::Latest,
        Traffic::Ordered,
        Traffic::Request,
        Traffic::Anycast,
        Traffic::RequestToAll,
        Traffic::KeptJob,
        Traffic::Published,
        Traffic::ClientRequest,
        Traffic::AwaitedJob,
    ];

    pub(super) fn is_of_client(self) -> bool {
        self >= Traffic::Published
    }

    pub(super) fn is_news(self) -> bool {
        self <= Traffic::Ordered || self == Traffic::Published
    }

    pub(super) fn is_for_desk(self) -> bool {
        (Traffic::Request..=Traffic::RequestToAll).contains(&self) || self == Traffic::ClientRequest
    }

    /// The mean time between two operations.
    pub(super) fn period(self) -> Duration {
        match self {
            Traffic::Feed | Traffic::Published => millis(20),
            Traffic::KeptJob | Traffic::Latest => millis(400),
            _ => millis(80),
        }
    }
}

impl Operation {
    pub(super) fn new(traffic: Traffic, began_at: Duration) -> Self {
        Operation {
            traffic,
            began_at,
            outcome: None,
        }
    }
}

impl Reader {
    pub(super) fn new(name: String, gets: fn(Traffic) -> bool) -> Self {
        Reader {
            name,
            gets,
            arrivals: Vec::new(),
            losses: Vec::new(),
        }
    }
}

/// Returns the first breach of each kind.
pub(super) fn check(history: &History) -> Vec<String> {
    let mut breaches = vec![check_lock(history), check_outcomes(history)];
    let slow = history
        .subscribing
        .iter()
        .find(|took| **took > SUBSCRIBING_MAX);
    breaches.push(slow.map(|took| format!("a subscription took {took:?}")));
    for reader in &history.readers {
        let found = [check_order(history, reader), check_losses(history, reader)];
        breaches.extend(found.map(|breach| Some(format!("{}: {}", reader.name, breach?))));
    }
    breaches.into_iter().flatten().collect()
}

/// Owners never overlap, and fences never fall. In a planned run, the lock has one owner without a break.
fn check_lock(history: &History) -> Option<String> {
    let Some(mut last) = history.ownerships.first() else {
        return Some("the lock never had an owner".to_owned());
    };
    let mut valid_until = [Duration::ZERO; 2];
    for next in &history.ownerships {
        let has_changed =
            next.fence != last.fence || next.from > valid_until[next.contender].max(last.until);
        if valid_until[1 - next.contender] > next.from
            || next.fence < last.fence
            || (next.fence == last.fence && next.contender != last.contender)
            || (history.is_planned && has_changed)
        {
            return Some(format!("{next:?} follows {last:?}"));
        }
        valid_until[next.contender] = valid_until[next.contender].max(next.until);
        last = next;
    }
    let last_began_at = history.operations.last()?.began_at;
    (history.is_planned && last.until < last_began_at).then(|| format!("{last:?} was not renewed"))
}

/// In a planned run, nothing fails and every stop is short. A kept job ends in any run, if it was accepted.
fn check_outcomes(history: &History) -> Option<String> {
    let is_bad = |operation: &Operation| match operation.outcome {
        None => operation.traffic == Traffic::KeptJob || history.is_planned,
        Some(Err(_)) => history.is_planned,
        Some(Ok(())) => false,
    };
    if let Some(index) = history.operations.iter().position(is_bad) {
        let outcome = &history.operations[index].outcome;
        return Some(format!(
            "{} has ended with {outcome:?}",
            describe(history, index)
        ));
    }
    let slow = history.stops.iter().find(|stop| **stop > STOP_MAX);
    slow.filter(|_| history.is_planned)
        .map(|stop| format!("a stop took {stop:?}"))
}

/// Nothing comes twice without a mark, and in a planned run not at all. Each sender's news come in order.
fn check_order(history: &History, reader: &Reader) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut latest = BTreeMap::new();
    for arrival in &reader.arrivals {
        let index = arrival.operation;
        let Operation {
            traffic, began_at, ..
        } = history.operations[index];
        let is_repeat = !seen.insert(index);
        // After a crash, a message to one holder may have been handled and not acknowledged.
        let may_repeat = !history.is_planned && (arrival.is_marked || !traffic.is_news());
        if is_repeat && !may_repeat {
            return Some(format!(
                "{} came again at {:?}",
                describe(history, index),
                arrival.at
            ));
        }
        // The sends of a client whose node has crashed have no order with its later ones.
        let has_order = traffic.is_news() && (history.is_planned || traffic != Traffic::Published);
        if has_order && !arrival.is_marked && latest.insert(traffic, index) > Some(index) {
            return Some(format!(
                "{} was overtaken at {:?}",
                describe(history, index),
                arrival.at
            ));
        }
        if history.is_planned && arrival.at > began_at + DELAY_MAX {
            return Some(format!(
                "{} came at {:?}",
                describe(history, index),
                arrival.at
            ));
        }
    }
    None
}

/// A reader that misses news is told. In a planned run, it misses nothing and hears of no loss.
fn check_losses(history: &History, reader: &Reader) -> Option<String> {
    if let Some(loss) = reader.losses.first() {
        return history.is_planned.then(|| format!("it was told {loss}"));
    }
    let seen = BTreeSet::from_iter(reader.arrivals.iter().map(|own| own.operation));
    let is_missed = |(index, operation): &(usize, &Operation)| {
        let Operation {
            traffic, outcome, ..
        } = operation;
        // A node may crash before it has passed on what it has accepted.
        let is_owed = history.is_planned || (traffic.is_news() && *traffic != Traffic::Published);
        is_owed && (reader.gets)(*traffic) && *outcome == Some(Ok(())) && !seen.contains(index)
    };
    let (index, _) = history.operations.iter().enumerate().find(is_missed)?;
    Some(format!("{} never came", describe(history, index)))
}

fn describe(history: &History, index: usize) -> String {
    let Operation {
        traffic, began_at, ..
    } = history.operations[index];
    format!("{traffic:?} {index}, sent at {began_at:?},")
}
