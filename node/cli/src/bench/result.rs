//! What came of a measurement.

use serde::Serialize;

use crate::bench::histogram::Histogram;
use crate::bench::plan::{Plan, Scenario};
use crate::bench::usage::Traffic;
use crate::bench::words::Tally;

/// One line of JSON.
#[derive(Clone, Debug, Serialize)]
#[expect(non_snake_case, reason = "it is the name that the figure has in JSON")]
pub(crate) struct Measured {
    pub(crate) system: &'static str,
    pub(crate) mode: String,
    pub(crate) scenario: &'static str,
    pub(crate) subs: usize,
    pub(crate) size: usize,
    pub(crate) count: u64,
    /// The number of roles, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) roles: Option<usize>,
    #[serde(flatten)]
    pub(crate) pace: Option<Pace>,
    pub(crate) wall_s: f64,
    pub(crate) delivered: u64,
    pub(crate) lost: u64,
    #[serde(flatten)]
    pub(crate) per_s: PerSecond,
    pub(crate) MB_per_s: f64,
    #[serde(flatten)]
    pub(crate) times: Option<Times>,
    pub(crate) cpu_s: f64,
    pub(crate) cpu_us_per_delivery: f64,
    pub(crate) peak_rss_kb: u64,
    #[serde(flatten)]
    pub(crate) wire: Option<PerDelivery>,
}

/// What held the sender back, if it was not the receivers alone.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Pace {
    Rate { rate: u64, secs: u64 },
    Inflight { inflight: usize },
}

/// The traffic on the loopback device for each delivery, from all processes.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct PerDelivery {
    pub(crate) loopback_bytes_per_delivery: f64,
    pub(crate) loopback_packets_per_delivery: f64,
}

/// How many deliveries, or answered requests, there were in a second.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) enum PerSecond {
    #[serde(rename = "deliveries_per_s")]
    Deliveries(f64),
    #[serde(rename = "req_per_s")]
    Requests(f64),
}

/// How long deliveries, or round trips, took, in microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Times {
    pub(crate) p50_us: f64,
    pub(crate) p90_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) max_us: f64,
}

impl Measured {
    /// Puts together what the senders of `count` messages and their receivers have measured.
    pub(crate) fn new(plan: Plan, count: u64, sent: &[Tally], received: &[Tally]) -> Self {
        let all = || received.iter().chain(sent);
        let mut times = Histogram::default();
        all().for_each(|tally| times.merge(&tally.times));
        let began_ns = sent.iter().map(|tally| tally.began_ns).min().unwrap_or(0);
        let ended_ns = all().map(|tally| tally.ended_ns).max().unwrap_or(0);
        let wall_s = ended_ns.saturating_sub(began_ns) as f64 / 1e9;
        let delivered: u64 = all().map(|tally| tally.delivered).sum();
        let cpu_us: u64 = all().map(|tally| tally.usage.cpu_us).sum();
        let per_s = delivered as f64 / wall_s.max(1e-9);
        Measured {
            system: plan.system_name(),
            mode: plan.mode(),
            scenario: plan.scenario_name(),
            subs: plan.subs,
            size: plan.size,
            count,
            roles: Some(plan.roles()).filter(|roles| *roles > 1),
            pace: pace(plan.scenario),
            wall_s: rounded(wall_s, 6),
            delivered,
            lost: all().map(|tally| tally.lost).sum(),
            per_s: match plan.scenario {
                Scenario::Reqrep { .. } | Scenario::Queue { .. } => {
                    PerSecond::Requests(rounded(per_s, 1))
                }
                _ => PerSecond::Deliveries(rounded(per_s, 1)),
            },
            MB_per_s: rounded(per_s * plan.size as f64 / 1e6, 3),
            times: (!times.is_empty()).then(|| Times::new(&times)),
            cpu_s: rounded(cpu_us as f64 / 1e6, 6),
            cpu_us_per_delivery: rounded(cpu_us as f64 / delivered.max(1) as f64, 4),
            peak_rss_kb: all()
                .map(|tally| tally.usage.peak_rss_kb)
                .max()
                .unwrap_or(0),
            wire: None,
        }
    }

    /// Adds what went over the wire meanwhile.
    pub(crate) fn over(self, traffic: Option<Traffic>) -> Self {
        let each = |all: u64| rounded(all as f64 / self.delivered.max(1) as f64, 4);
        let wire = traffic.map(|traffic| PerDelivery {
            loopback_bytes_per_delivery: each(traffic.bytes),
            loopback_packets_per_delivery: each(traffic.packets),
        });
        Measured { wire, ..self }
    }
}

impl PerSecond {
    pub(crate) fn get(self) -> f64 {
        let (PerSecond::Deliveries(per_s) | PerSecond::Requests(per_s)) = self;
        per_s
    }
}

impl Times {
    fn new(times: &Histogram) -> Self {
        let part_us = |part| rounded(times.quantile_ns(part) / 1e3, 1);
        Times {
            p50_us: part_us(0.5),
            p90_us: part_us(0.9),
            p99_us: part_us(0.99),
            max_us: part_us(1.0),
        }
    }
}

fn pace(scenario: Scenario) -> Option<Pace> {
    match scenario {
        Scenario::Fanout { .. } | Scenario::Order { .. } => None,
        Scenario::Latency { rate, secs, .. } => Some(Pace::Rate { rate, secs }),
        Scenario::Reqrep { inflight, .. } | Scenario::Queue { inflight, .. } => {
            Some(Pace::Inflight { inflight })
        }
    }
}

pub(crate) fn rounded(number: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (number * scale).round() / scale
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::plan::{Promise, System};
    use crate::bench::usage::Usage;

    fn fanout(per_s: u64) -> Measured {
        let plan = Plan {
            system: System::Rolecast,
            scenario: Scenario::Fanout {
                count: per_s,
                roles: 1,
                promise: Promise {
                    dissemination: Default::default(),
                    k_safe: 1,
                },
            },
            subs: 1,
            size: 64,
            threads: 0,
        };
        let usage = Usage {
            cpu_us: 500_000,
            peak_rss_kb: 1_000,
        };
        let sent = Tally {
            began_ns: 1_000_000_000,
            usage,
            ..Tally::default()
        };
        let received = Tally {
            ended_ns: 2_000_000_000,
            delivered: per_s,
            usage,
            ..Tally::default()
        };
        Measured::new(plan, per_s, &[sent], &[received])
    }

    #[test]
    fn every_promised_field_is_there() {
        let json = serde_json::to_value(fanout(1_000_000)).expect("it can be written");
        let fields = [
            ("system", "rolecast".into()),
            ("mode", "digest, fifo, acknowledged, encrypted".into()),
            ("scenario", "fanout".into()),
            ("subs", 1.into()),
            ("size", 64.into()),
            ("count", 1_000_000.into()),
            ("wall_s", 1.0.into()),
            ("delivered", 1_000_000.into()),
            ("lost", 0.into()),
            ("deliveries_per_s", 1e6.into()),
            ("MB_per_s", 64.0.into()),
            ("cpu_s", 1.0.into()),
            ("cpu_us_per_delivery", 1.0.into()),
            ("peak_rss_kb", 1_000.into()),
        ];
        let object = json.as_object().expect("it is an object");
        assert_eq!(object.len(), fields.len(), "{object:?}");
        for (name, value) in fields {
            assert_eq!(object.get(name), Some(&value), "{name}");
        }
    }
}
