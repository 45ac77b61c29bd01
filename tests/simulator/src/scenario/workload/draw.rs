//! How seeds draw what applications ask for.

use std::time::Duration;

use rolecast_membership::Time;
use rolecast_protocol::{Dissemination, Mode, Order};
use rolecast_sim::internal::{Purpose, Stream};

use super::{Ask, Choice, Operation, RoleIndex, SITES, Workload};
use crate::scenario::plan::Slot;

/// What kind of things is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Everything.
    Mixed,
    /// Nothing.
    Idle,
    /// Multicasts and scatter-gathers only.
    Multicasts,
    /// Everything, while roles are taken up and dropped all the time.
    Moving,
    /// More than fits.
    Flood,
    /// Every node multicasts at an even pace, each to one role of its choice.
    Steady,
}

/// From what a workload is drawn.
#[derive(Clone, Copy, Debug)]
pub struct Draft {
    /// From which it follows.
    pub seed: u64,
    /// What kind of things is asked for.
    pub style: Style,
    /// How multicasts spread: one of these.
    pub spread: &'static [Dissemination],
    /// The percentage of multicasts that are k-safe.
    pub safe_percent: u32,
    /// The percentage of multicasts that are in the usual order.
    pub usual_percent: u32,
    /// How many places for nodes there are.
    pub nodes: Slot,
    /// When the first thing is asked for.
    pub from: Time,
    /// For how long bursts begin.
    pub window: Duration,
    /// The length of the largest payload.
    pub bytes_max: u32,
}

impl Workload {
    /// Draws a workload: bursts and lulls between `from` and `from + window`.
    #[must_use]
    pub fn draw(draft: Draft) -> Self {
        let Draft { seed, nodes, .. } = draft;
        let mut stream = Stream::new(seed, Purpose::Workload, 0);
        let roles = u8::try_from(stream.between(1, 3)).expect("below 256");
        let held = (0..nodes)
            .map(|_| {
                (0..roles)
                    .filter(|_| stream.percent(60))
                    .collect::<Vec<_>>()
            })
            .collect();
        let mut operations = Vec::new();
        for node in 0..nodes {
            let stream = Stream::new(seed, Purpose::Workload, 1 + u64::from(node));
            let mut draw = Draw {
                stream,
                node,
                roles,
                draft,
            };
            draw.node_operations(&mut operations);
        }
        into_patterns(seed, &mut operations);
        let sites = sites(seed, nodes);
        if !sites.is_empty() {
            into_sites(&draft, roles, &mut operations);
        }
        operations.sort_by_key(|operation| (operation.at_us, operation.node));
        for (id, operation) in (0..).zip(&mut operations) {
            operation.id = id;
        }
        Workload {
            roles,
            held,
            operations,
            evict_after_us: (0..nodes).map(|node| evict_after_us(seed, node)).collect(),
            keep_last_keys: (0..nodes).map(|node| keep_last_keys(seed, node)).collect(),
            replays: (0..nodes).map(|node| replay(seed, node)).collect(),
            sites,
            subscriptions: Vec::new(),
            subscribers: Vec::new(),
            turnover: None,
            barred: None,
        }
    }
}

/// Some nodes are patient with slow holders, and others are not.
fn evict_after_us(seed: u64, node: Slot) -> Option<u64> {
    // A separate random stream, so that these draws do not shift the others.
    let place = 2_000_000 + u64::from(node);
    let mut stream = Stream::new(seed, Purpose::Workload, place);
    let impatient = stream.percent(40);
    impatient.then(|| stream.magnitude(50_000, 3_000_000))
}

/// Some nodes keep only the last of each of a few keys for slow holders.
fn keep_last_keys(seed: u64, node: Slot) -> u8 {
    // A separate random stream, so that these draws do not shift the others.
    let place = 3_000_000 + u64::from(node);
    let mut stream = Stream::new(seed, Purpose::Workload, place);
    let keeps = stream.percent(25);
    let keys = if keeps { stream.between(1, 6) } else { 0 };
    u8::try_from(keys).expect("at most six")
}

/// Some nodes ask for what was sent before they took up a role.
fn replay(seed: u64, node: Slot) -> u32 {
    // A separate random stream, so that these draws do not shift the others.
    let place = 4_000_000 + u64::from(node);
    let mut stream = Stream::new(seed, Purpose::Workload, place);
    let asks = stream.percent(50);
    let asked = if asks { stream.magnitude(1, 64) } else { 0 };
    u32::try_from(asked).expect("at most 64")
}

/// In some runs, some multicasts go to all roles at once.
fn into_patterns(seed: u64, operations: &mut [Operation]) {
    // A separate random stream, so that these draws do not shift the others.
    let mut stream = Stream::new(seed, Purpose::Workload, 7_000_000);
    if !stream.percent(30) {
        return;
    }
    let share = *stream.pick(&[5, 20, 50]);
    for operation in operations {
        if let Ask::Multicast {
            mode, count, bytes, ..
        } = operation.ask
            && stream.percent(share)
        {
            operation.ask = Ask::Pattern { mode, count, bytes };
        }
    }
}

/// In some runs, nodes are in sites.
fn sites(seed: u64, nodes: Slot) -> Vec<u8> {
    // A separate random stream, so that these draws do not shift the others.
    let mut stream = Stream::new(seed, Purpose::Workload, 8_000_000);
    if !stream.percent(40) {
        return Vec::new();
    }
    let site = |_| u8::from(stream.percent(50));
    (0..nodes).map(site).collect()
}

/// Some of what is sent goes into one site, and nodes move.
fn into_sites(draft: &Draft, roles: u8, operations: &mut Vec<Operation>) {
    let mut stream = Stream::new(draft.seed, Purpose::Workload, 8_000_001);
    let share = *stream.pick(&[20, 50, 90]);
    for operation in operations.iter_mut() {
        if let Ask::Multicast { role, .. }
        | Ask::Large { role, .. }
        | Ask::Gather { role, .. }
        | Ask::Anycast { role, .. }
        | Ask::Unicast { role, .. } = &mut operation.ask
            && stream.percent(share)
        {
            *role = roles + 1 + *role * SITES + u8::from(stream.percent(50));
        }
        if let Ask::Anycast { near, .. } = &mut operation.ask
            && stream.percent(30)
        {
            *near = Some(u8::from(stream.percent(50)));
        }
    }
    let window_us = u64::try_from(draft.window.as_micros()).unwrap_or(u64::MAX);
    for node in 0..draft.nodes {
        for _ in 0..*stream.pick(&[0, 0, 1, 2, 6]) {
            operations.push(Operation {
                id: 0,
                at_us: draft.from.as_micros() + stream.between(0, window_us),
                node,
                ask: Ask::Move {
                    site: u8::from(stream.percent(50)),
                },
            });
        }
    }
}

struct Draw {
    stream: Stream,
    node: Slot,
    roles: u8,
    draft: Draft,
}

impl Draw {
    fn node_operations(&mut self, operations: &mut Vec<Operation>) {
        let from_us = self.draft.from.as_micros();
        let window_us = u64::try_from(self.draft.window.as_micros()).unwrap_or(u64::MAX);
        // Some nodes only listen.
        let silent = self.stream.percent(20);
        let bursts = match self.draft.style {
            Style::Idle => {
                // Nothing comes of it, but the run lasts until then.
                operations.push(self.operation(from_us + window_us, Ask::Cancel));
                return;
            }
            Style::Steady => {
                self.stream_of_multicasts(from_us, window_us, operations);
                return;
            }
            Style::Flood => self.stream.between(6, 16),
            _ if silent => 0,
            _ => self.stream.between(1, 6),
        };
        for _ in 0..bursts {
            let start_us = from_us + self.stream.between(0, window_us);
            let step_us = self.stream.magnitude(1, 200_000);
            let weights = self.weights();
            for number in 0..self.stream.magnitude(1, 24) {
                let at_us = start_us + number * step_us;
                let ask = self.ask(&weights);
                operations.push(self.operation(at_us, ask));
            }
        }
        self.role_moves(from_us, window_us, operations);
        self.larges(from_us, window_us, operations);
    }

    /// A few messages to one role, at an even pace.
    fn stream_of_multicasts(&mut self, from_us: u64, window_us: u64, to: &mut Vec<Operation>) {
        let role = self.role();
        let mode = self.mode();
        let step_us = self.stream.between(20_000, 100_000);
        let first_us = self.stream.between(0, step_us);
        for after_us in (first_us..window_us).step_by(usize::try_from(step_us).expect("small")) {
            let ask = Ask::Multicast {
                role,
                mode,
                count: u8::try_from(self.stream.between(1, 4)).expect("below 256"),
                bytes: self.bytes(),
            };
            to.push(self.operation(from_us + after_us, ask));
        }
    }

    /// Now and then a node sends large payloads, beside everything else.
    fn larges(&mut self, from_us: u64, window_us: u64, operations: &mut Vec<Operation>) {
        // A separate random stream, so that these draws do not shift the others.
        let place = 1_000_000 + u64::from(self.node);
        self.stream = Stream::new(self.draft.seed, Purpose::Workload, place);
        if !self.stream.percent(30) {
            return;
        }
        for _ in 0..self.stream.magnitude(1, 6) {
            let at_us = from_us + self.stream.between(0, window_us);
            let chunk = u64::from(self.draft.bytes_max.min(LARGE_CHUNK_BYTES_MAX));
            let ask = Ask::Large {
                role: self.role(),
                mode: self.mode(),
                chunks: u8::try_from(self.stream.between(0, 12)).expect("below 256"),
                bytes: u32::try_from(self.stream.magnitude(1, chunk)).expect("below bytes_max"),
                pause_us: self.stream.magnitude(1, 300_000),
                announced: self.stream.percent(60),
                complete: self.stream.percent(85),
            };
            operations.push(self.operation(at_us, ask));
        }
    }

    /// Roles are dropped and taken up in the middle of traffic.
    fn role_moves(&mut self, from_us: u64, window_us: u64, operations: &mut Vec<Operation>) {
        let (share, most) = match self.draft.style {
            Style::Moving => (90, 12),
            _ => (50, 4),
        };
        if self.stream.percent(share) {
            for _ in 0..self.stream.between(1, most) {
                let at_us = from_us + self.stream.between(0, window_us);
                let role = self.role();
                let ask = if self.stream.percent(50) {
                    Ask::Drop { role }
                } else {
                    Ask::TakeUp { role }
                };
                operations.push(self.operation(at_us, ask));
            }
        }
    }

    /// An operation that gets its number once all are in order.
    fn operation(&self, at_us: u64, ask: Ask) -> Operation {
        Operation {
            id: 0,
            at_us,
            node: self.node,
            ask,
        }
    }

    /// Each burst is mostly of one kind: multicasts, gathers, anycasts, unicasts, cancels.
    fn weights(&mut self) -> [u64; 5] {
        let of_the_style: &[[u64; 5]] = match self.draft.style {
            Style::Multicasts => &[[1, 0, 0, 0, 0], [1, 0, 0, 0, 0], [4, 1, 0, 0, 0]],
            _ => &EVERYTHING,
        };
        *self.stream.pick(of_the_style)
    }

    fn ask(&mut self, weights: &[u64; 5]) -> Ask {
        let mut drawn = self.stream.between(1, weights.iter().sum());
        let kind = weights.iter().position(|&weight| {
            let hit = drawn <= weight;
            drawn = drawn.saturating_sub(weight);
            hit
        });
        let role = self.role();
        match kind.expect("the number drawn is at most the sum of the weights") {
            0 => Ask::Multicast {
                role,
                mode: self.mode(),
                count: u8::try_from(self.stream.magnitude(1, 8)).expect("below 256"),
                bytes: self.bytes(),
            },
            1 => Ask::Gather {
                role,
                mode: self.mode(),
                bytes: self.bytes(),
                within_us: self.within_us(),
            },
            2 => Ask::Anycast {
                role,
                choice: *self.stream.pick(&[
                    Choice::RoundRobin,
                    Choice::LeastOutstanding,
                    Choice::Sticky(1),
                    Choice::Sticky(2),
                ]),
                near: None,
                request: self.stream.percent(70),
                bytes: self.bytes(),
                within_us: self.within_us(),
            },
            3 => Ask::Unicast {
                to: Slot::try_from(self.stream.index(usize::from(self.draft.nodes)))
                    .expect("below a Slot"),
                role,
                request: self.stream.percent(70),
                bytes: self.bytes(),
                within_us: self.within_us(),
            },
            _ => Ask::Cancel,
        }
    }

    /// Now and then the role of everyone, whose index follows the last one.
    fn role(&mut self) -> RoleIndex {
        if self.stream.percent(10) {
            return self.roles;
        }
        u8::try_from(self.stream.index(usize::from(self.roles))).expect("below 256")
    }

    fn mode(&mut self) -> Mode {
        let dissemination = *self.stream.pick(self.draft.spread);
        let safe = self.stream.percent(self.draft.safe_percent);
        let k_safe = match dissemination {
            Dissemination::BestEffort => 1,
            _ if !safe => 1,
            _ => *self.stream.pick(&[2, 2, 2, 3, 3, 4]),
        };
        let order = if self.stream.percent(self.draft.usual_percent) {
            Order::default()
        } else {
            *self
                .stream
                .pick(&[Order::Unordered, Order::Causal, Order::Causal])
        };
        let order = match (dissemination, order) {
            (Dissemination::BestEffort | Dissemination::Gossip { .. }, Order::Causal) => {
                Order::default()
            }
            (_, order) => order,
        };
        Mode {
            dissemination,
            order,
            k_safe,
        }
    }

    fn bytes(&mut self) -> u32 {
        let most = self.draft.bytes_max;
        let least = if self.draft.style == Style::Flood {
            most / 4
        } else {
            16
        };
        let drawn = self.stream.magnitude(u64::from(least), u64::from(most));
        u32::try_from(drawn).expect("below bytes_max")
    }

    fn within_us(&mut self) -> u64 {
        self.stream.magnitude(1_000, 10_000_000)
    }
}

/// The longest chunk of a large payload, so that a run stays small.
const LARGE_CHUNK_BYTES_MAX: u32 = 2 << 10;
/// Ways to mix multicasts, gathers, anycasts, unicasts and cancels.
const EVERYTHING: [[u64; 5]; 7] = [
    [1, 0, 0, 0, 0],
    [1, 0, 0, 0, 0],
    [0, 1, 0, 0, 0],
    [0, 0, 1, 0, 0],
    [0, 0, 0, 1, 0],
    [4, 1, 2, 1, 1],
    [0, 2, 4, 2, 1],
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_in_order_and_name_only_what_exists() {
        for seed in 0..100 {
            let workload = Workload::draw(Draft {
                seed,
                style: Style::Mixed,
                spread: &Dissemination::ALL,
                safe_percent: 30,
                usual_percent: 50,
                nodes: 4,
                from: Time::from_millis(500),
                window: Duration::from_secs(8),
                bytes_max: 2_000,
            });
            assert!(
                workload
                    .operations
                    .is_sorted_by_key(|operation| operation.at_us)
            );
            assert!(
                workload
                    .operations
                    .iter()
                    .all(|operation| operation.node < 4)
            );
            assert_eq!(workload.held.len(), 4);
            let text = serde_json::to_string(&workload).expect("workloads are plain data");
            assert_eq!(
                serde_json::from_str::<Workload>(&text).expect("as written"),
                workload
            );
        }
    }
}
