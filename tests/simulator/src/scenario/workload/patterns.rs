//! Subscriptions: patterns and roles that overlap, with and without filters.

use rolecast_membership::RoleName;
use rolecast_protocol::Filter;
use rolecast_sim::internal::{Purpose, Stream};
use serde::{Deserialize, Serialize};

use super::{Ask, Operation, Workload};

/// An inbox that a node registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// A role or a pattern.
    pub name: String,
    /// The conditions on headers, each as `NAME=VALUE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
}

impl Subscription {
    /// Its name and its filter; `None` if either is invalid, or the name is neither a pattern nor a role of the workload.
    pub(crate) fn parse(&self, workload: &Workload) -> Option<(RoleName, Filter)> {
        let name = RoleName::address(&self.name).ok()?;
        let is_role = (0..workload.roles).any(|role| self.name == format!("r{role}"));
        let add = |filter: Filter, condition: &String| {
            let (name, value) = condition.split_once('=')?;
            filter.matching(name, value).ok()
        };
        let filter = self.conditions.iter().try_fold(Filter::new(), add)?;
        (is_role || name.is_pattern()).then_some((name, filter))
    }

    fn draw(stream: &mut Stream, roles: u8, filter_percent: u32) -> Self {
        let role = stream.index(usize::from(roles));
        let name = match stream.between(0, 9) {
            0..=3 => "r*".to_string(),
            4..=6 => format!("r{role}*"),
            _ => format!("r{role}"),
        };
        let conditions = if stream.percent(filter_percent) {
            *stream.pick(FILTERS)
        } else {
            &[]
        };
        let conditions = conditions.iter().map(ToString::to_string).collect();
        Subscription { name, conditions }
    }
}

impl Workload {
    /// Whether nodes subscribe to patterns, and messages have headers.
    #[must_use]
    pub fn has_patterns(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// Adds operations that register and drop subscriptions, mostly just before or after a send.
    pub(crate) fn with_patterns(mut self, seed: u64) -> Self {
        // A separate random stream, so that these draws do not shift the others.
        let mut stream = Stream::new(seed, Purpose::Workload, 10_000_000);
        let filter_percent = *stream.pick(&[0, 30, 70]);
        let roles = self.roles;
        let draw = |stream: &mut Stream| Subscription::draw(stream, roles, filter_percent);
        let times: Vec<u64> = self.operations.iter().map(|op| op.at_us).collect();
        for (node, _) in (0..).zip(&self.held) {
            let at_first = (0..*stream.pick(&[0, 0, 1, 2])).map(|_| draw(&mut stream));
            self.subscriptions.push(at_first.collect());
            let bursts = *stream.pick(&[0, 2, 5, 12]);
            for _ in 0..bursts.min(times.len()) {
                let mut at_us = stream.pick(&times).saturating_sub(2_000);
                for _ in 0..stream.between(1, 4) {
                    at_us += stream.magnitude(1, 200_000);
                    let subscription = draw(&mut stream);
                    let ask = if stream.percent(55) {
                        Ask::Register(subscription)
                    } else {
                        Ask::Unregister {
                            name: subscription.name,
                        }
                    };
                    self.operations.push(Operation {
                        id: 0,
                        at_us,
                        node,
                        ask,
                    });
                }
            }
        }
        let nodes = (0..).take(self.held.len());
        self.subscribers = nodes.filter(|_| stream.percent(50)).collect();
        self.operations.sort_by_key(|op| (op.at_us, op.node));
        for (id, operation) in (0..).zip(&mut self.operations) {
            operation.id = id;
        }
        self
    }
}

/// Conditions that most, some and none of the applications' headers meet.
const FILTERS: &[&[&str]] = &[
    &["region=*"],
    &["region=eu*"],
    &["Region=us"],
    &["region=eu*", "trace=*"],
    &["region=moon"],
];
