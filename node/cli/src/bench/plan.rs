//! What is measured.

use rolecast::Dissemination;
use serde::{Deserialize, Serialize};

/// One measurement, as all processes of it know it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) system: System,
    pub(crate) scenario: Scenario,
    /// How many processes receive.
    pub(crate) subs: usize,
    /// Bytes of every payload.
    pub(crate) size: usize,
    /// Worker threads of each process; with 0 everything runs in its main thread.
    pub(crate) threads: usize,
}

/// What carries the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum System {
    /// Nodes of a mesh
    Rolecast,
    /// Processes behind two daemons, which relay all messages
    Attached,
    /// Processes behind two daemons, with direct links between them
    Direct,
}

/// What the processes do.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Scenario {
    /// One publisher sends `count` messages to all subscribers, as fast as they take them.
    Fanout {
        count: u64,
        promise: Promise,
        /// The messages go to so many roles in turn.
        roles: usize,
    },
    /// One publisher sends `rate` messages a second to all subscribers, for `secs` seconds.
    Latency {
        rate: u64,
        secs: u64,
        promise: Promise,
    },
    /// Several nodes send to all subscribers in total order, for `secs` seconds.
    Order {
        senders: usize,
        secs: u64,
        /// Messages a second of all together; as fast as they can without it.
        rate: Option<u64>,
    },
    /// One process sends `count` requests to another, with `inflight` of them in flight at once.
    Reqrep { count: u64, inflight: usize },
    /// One process submits `count` jobs, `inflight` at a time, to workers that each take `at_once`.
    Queue {
        count: u64,
        inflight: usize,
        at_once: u32,
    },
}

/// How many of so many senders in total order are electors.
pub(crate) fn electors(senders: usize) -> u8 {
    if senders >= 3 { 3 } else { 1 }
}

/// What is promised to the messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) dissemination: Dissemination,
    /// How many subscribers hold a message before one of them gets it.
    pub(crate) k_safe: u8,
}

impl Plan {
    /// Over how many roles the messages are spread.
    pub(crate) fn roles(&self) -> usize {
        match self.scenario {
            Scenario::Fanout { roles, .. } => roles,
            _ => 1,
        }
    }

    /// How many processes send.
    pub(crate) fn senders(&self) -> usize {
        match self.scenario {
            Scenario::Order { senders, .. } => senders,
            _ => 1,
        }
    }

    /// The name of the scenario.
    pub(crate) fn scenario_name(&self) -> &'static str {
        match self.scenario {
            Scenario::Fanout { .. } => "fanout",
            Scenario::Latency { .. } => "latency",
            Scenario::Order { .. } => "order",
            Scenario::Reqrep { .. } => "reqrep",
            Scenario::Queue { .. } => "queue",
        }
    }

    /// The name of the system.
    pub(crate) fn system_name(&self) -> &'static str {
        match self.system {
            System::Rolecast => "rolecast",
            System::Attached => "attached",
            System::Direct => "direct",
        }
    }

    /// What is promised to the messages, in words.
    pub(crate) fn mode(&self) -> String {
        let promise = match self.scenario {
            Scenario::Fanout { promise, .. } | Scenario::Latency { promise, .. } => promise,
            Scenario::Order { .. } => {
                return "total order, kept by a majority of the electors, encrypted".to_owned();
            }
            Scenario::Reqrep { .. } | Scenario::Queue { .. } => {
                return "request/reply, encrypted".to_owned();
            }
        };
        let spreads = promise.dissemination;
        let safe = match promise.k_safe {
            0 | 1 => String::new(),
            k => format!(", {k}-safe"),
        };
        format!("{spreads}, fifo{safe}, acknowledged, encrypted")
    }

    /// How many each sender sends before the measurement, so that connections are open and have found their pace.
    pub(crate) fn warm_up(&self) -> u64 {
        let count = match self.scenario {
            Scenario::Fanout { count, .. } => count / 10,
            Scenario::Latency { rate, .. } => rate / 2,
            Scenario::Order { rate, .. } => rate.map_or(WARM_UP_OF_EACH, |rate| rate / 4),
            Scenario::Reqrep { .. } | Scenario::Queue { .. } => WARM_UP_REQUESTS,
        };
        let by_bytes = WARM_UP_BYTES_MAX / (self.size as u64 + 1);
        count.clamp(1, by_bytes.max(1))
    }

    /// Whether payloads carry the time at which they were sent.
    pub(crate) fn is_stamped(&self) -> bool {
        matches!(
            self.scenario,
            Scenario::Latency { .. } | Scenario::Order { rate: Some(_), .. }
        )
    }
}

const WARM_UP_REQUESTS: u64 = 1_000;
const WARM_UP_OF_EACH: u64 = 10_000;
const WARM_UP_BYTES_MAX: u64 = 64 << 20;
