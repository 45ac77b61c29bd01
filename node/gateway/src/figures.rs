//! What Prometheus reads: the node's own metrics, and those of queues, electors and this gateway.

use std::fmt::{Display, Write as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use rolecast::{ElectorState, Node};
use serde_json::Value;

/// The node's metrics, once they are collected.
static COLLECTED: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Collects the metrics of all nodes of this process that start from here on, unless the program does so itself.
pub fn collect_metrics() {
    COLLECTED.get_or_init(|| {
        let recorder = PrometheusBuilder::new().build_recorder();
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder).ok().map(|()| handle)
    });
}

/// What the gateway counts itself.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) connections: AtomicU64,
    /// Requests that were answered, by the first digit of their status.
    by_class: [AtomicU64; 6],
}

impl Counts {
    pub(crate) fn note(&self, status: hyper::StatusCode) {
        let class = usize::from(status.as_u16() / 100);
        self.by_class[class.min(5)].fetch_add(1, Ordering::Relaxed);
    }
}

/// All figures as text.
pub(crate) async fn text(
    node: &Node,
    counts: &Counts,
    [readers, waiting]: [usize; 2],
    programs: &[Value],
) -> String {
    let mut text = String::new();
    if let Some(Some(handle)) = COLLECTED.get() {
        handle.run_upkeep();
        text = handle.render();
    }
    let me = node.id();
    let queues = node.queues().await;
    let mut figures = Figures {
        text: &mut text,
        node: me,
    };
    add_queues(&mut figures, &queues);
    add_programs(&mut figures, programs);
    let electors = node.electors().await;
    let votes = |state| matches!(state, ElectorState::Leads | ElectorState::Votes);
    let states = electors.iter().map(|elector| {
        let seat = elector.seat.to_string();
        (
            vec![("seat", seat)],
            f64::from(u8::from(votes(elector.state))),
        )
    });
    figures.add("rolecast_elector_state", GAUGE, states);
    if !electors.is_empty() {
        let leads = electors
            .iter()
            .any(|elector| elector.state == ElectorState::Leads);
        let leads = [(vec![], f64::from(u8::from(leads)))];
        figures.add("rolecast_electors_leader", GAUGE, leads);
    }
    let requests = (1..).zip(&counts.by_class[1..]).map(|(class, count)| {
        let status = format!("{class}xx");
        (
            vec![("status", status)],
            count.load(Ordering::Relaxed) as f64,
        )
    });
    figures.add("rolecast_http_requests_total", COUNTER, requests);
    let connections = counts.connections.load(Ordering::Relaxed) as f64;
    figures.add("rolecast_http_connections", GAUGE, [(vec![], connections)]);
    figures.add("rolecast_http_readers", GAUGE, [(vec![], readers as f64)]);
    let waiting = [(vec![], waiting as f64)];
    figures.add("rolecast_http_requests_waiting", GAUGE, waiting);
    text
}

/// Adds the figures of the daemon's programs.
fn add_programs(figures: &mut Figures<'_, impl Display>, programs: &[Value]) {
    let label = |program: &Value, key| (key, program[key].as_str().unwrap_or_default().to_owned());
    for (name, kind, field) in [
        ("rolecast_program_instances", GAUGE, "instances"),
        ("rolecast_program_ready", GAUGE, "ready"),
        ("rolecast_program_version", GAUGE, "version"),
        ("rolecast_program_restarts_total", COUNTER, "restarts"),
    ] {
        let row = |program: &Value| {
            (
                vec![label(program, "program")],
                program[field].as_f64().unwrap_or_default(),
            )
        };
        figures.add(name, kind, programs.iter().map(row));
    }
    let state = |program| {
        (
            vec![label(program, "program"), label(program, "state")],
            1.0,
        )
    };
    figures.add("rolecast_program_state", GAUGE, programs.iter().map(state));
}

/// Adds the figures of the queues.
fn add_queues(figures: &mut Figures<'_, impl Display>, queues: &[rolecast::QueueInfo]) {
    let each = |value: fn(&rolecast::QueueInfo) -> f64| {
        let rows = queues.iter();
        rows.map(move |queue| (vec![("queue", queue.name.clone())], value(queue)))
    };
    figures.add(
        "rolecast_queue_waiting",
        GAUGE,
        each(|queue| queue.waiting as f64),
    );
    figures.add(
        "rolecast_queue_running",
        GAUGE,
        each(|queue| queue.running as f64),
    );
    figures.add(
        "rolecast_queue_workers",
        GAUGE,
        each(|queue| queue.workers.len() as f64),
    );
    figures.add(
        "rolecast_queue_oldest_seconds",
        GAUGE,
        each(|queue| queue.oldest.as_secs_f64()),
    );
    figures.add(
        "rolecast_queue_done_total",
        COUNTER,
        each(|queue| queue.done as f64),
    );
    figures.add(
        "rolecast_queue_failed_total",
        COUNTER,
        each(|queue| queue.failed as f64),
    );
}

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";

/// Writes figures, each with the node's id.
struct Figures<'a, Id> {
    text: &'a mut String,
    node: Id,
}

impl<Id: Display> Figures<'_, Id> {
    fn add(
        &mut self,
        name: &str,
        kind: &str,
        rows: impl IntoIterator<Item = (Vec<(&'static str, String)>, f64)>,
    ) {
        let mut rows = rows.into_iter().peekable();
        if rows.peek().is_none() {
            return;
        }
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "# TYPE {name} {kind}");
        for (labels, value) in rows {
            let _ = write!(self.text, "{name}{{node=\"{}\"", self.node);
            for (label, text) in labels {
                let _ = write!(self.text, ",{label}=\"{}\"", escape(&text));
            }
            let _ = writeln!(self.text, "}} {value}");
        }
    }
}

/// A label's text, which another node may have chosen.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    text.replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_stay_text() {
        let mut text = String::new();
        let mut figures = Figures {
            text: &mut text,
            node: 7,
        };
        let rows = [(vec![("queue", "a\"} 1\n\\".to_owned())], 2.5)];
        figures.add("waiting", GAUGE, rows);
        figures.add("nothing", GAUGE, []);
        assert_eq!(
            text,
            "# TYPE waiting gauge\nwaiting{node=\"7\",queue=\"a\\\"} 1\\n\\\\\"} 2.5\n"
        );
    }
}
