//! The Prometheus endpoint: the node's own metrics, and those of queues, electors, keepers and this gateway.

mod histograms;
mod kept;
mod members;
mod process;
pub(crate) mod rates;
pub(crate) mod recorder;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rolecast::internal::{Memory, Mutex, NodeExt as _, Share};
use rolecast::{ElectorInfo, ElectorState, KeptQueueInfo, Node, QueueInfo, RoleName};
use serde_json::Value;

use self::recorder::{Family, Labels, Registry, Sample};
use crate::auth::names::VisibleNames;
use crate::findings::Seating;
use crate::history::History;

/// How many vanished queues keep their counters, and for how long.
const QUEUES_MAX: usize = 10_000;
const GONE_SHOWN_FOR: Duration = Duration::from_secs(300);
const SKIPS_LOGGED_EVERY: Duration = Duration::from_secs(60);

/// The gateway's own counters, and its state between scrapes.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Requests that were answered, by the first digit of their status.
    by_class: [AtomicU64; 6],
    /// How many seats of electors there were at the last scrape.
    seats: AtomicU8,
    /// How many seats of keepers there were at the last scrape.
    keeper_seats: AtomicU8,
    /// Every queue's metrics at the last scrape, and when a scrape last found the queue.
    queues: Mutex<BTreeMap<String, (QueueInfo, Instant)>>,
}

impl Counters {
    pub(crate) fn record(&self, status: hyper::StatusCode) {
        let class = usize::from(status.as_u16() / 100);
        self.by_class[class.min(5)].fetch_add(1, Ordering::Relaxed);
    }

    /// Adds the queues that recent scrapes have shown, so that a restart of their workers makes no counter fall or vanish, and no unknown gauge shows as 0.
    fn merge_with_previous(&self, now: Instant, present: Vec<QueueInfo>) -> Vec<QueueInfo> {
        let mut known = self.queues.lock();
        let mut earlier = std::mem::take(&mut *known);
        for mut queue in present {
            let before = earlier.remove(&queue.name);
            let before = before.map(|(before, _)| before).unwrap_or_default();
            // Scrapes may overtake each other.
            queue.done_total = queue.done_total.max(before.done_total);
            queue.failed_total = queue.failed_total.max(before.failed_total);
            if queue.is_partial {
                queue.running = before.running;
                if queue.waiting == 0 {
                    queue.waiting = before.waiting;
                    queue.oldest = before.oldest;
                }
            }
            known.insert(queue.name.clone(), (queue, now));
        }
        earlier.retain(|_, (_, seen_at)| now < *seen_at + GONE_SHOWN_FOR);
        for (name, (before, seen_at)) in earlier.into_iter().take(QUEUES_MAX) {
            let mut gone = QueueInfo::default();
            gone.name = before.name;
            gone.done_total = before.done_total;
            gone.failed_total = before.failed_total;
            known.insert(name, (gone, seen_at));
        }
        known.values().map(|(queue, _)| queue.clone()).collect()
    }
}

/// What readers have lost.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// How often a role without a reader was released early, to make room.
    pub(crate) roles: AtomicU64,
    /// How often a filter without a reader was released early, to make room.
    pub(crate) filters: AtomicU64,
    skipped: AtomicU64,
    lagged: AtomicU64,
    logged_at: Mutex<Option<Instant>>,
}

impl Losses {
    /// Counts events that a reader has missed, `lagged` of them while it was connected, and logs the first ones in a while.
    pub(crate) fn count_skipped(&self, role: &RoleName, events: u64, lagged: u64) {
        self.lagged.fetch_add(lagged, Ordering::Relaxed);
        self.skipped.fetch_add(events, Ordering::Relaxed);
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= SKIPS_LOGGED_EVERY) {
            *logged_at = Some(Instant::now());
            tracing::warn!(%role, events, "a reader over HTTP has missed events, because it is stuck, has gone, or is slow and does not confirm its events");
        }
    }
}

/// The gateway's current load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gauges<'a> {
    pub(crate) connections: usize,
    pub(crate) readers: usize,
    /// Requests that wait for a reader's reply.
    pub(crate) requests: usize,
    pub(crate) losses: &'a Losses,
}

/// Renders the metrics in Prometheus's text format. Of the series of roles and queues, it has only those of `names`.
pub(crate) async fn text(
    node: &Node,
    counters: &Counters,
    history: &History,
    gauges: Gauges<'_>,
    programs: &[Value],
    names: &VisibleNames,
) -> String {
    let mut writer = MetricWriter {
        text: render(&recorder::GLOBAL, names),
        node: node.id().to_string(),
        names,
    };
    let queues = node.queues().await;
    history.sample(&queues);
    let queues = counters.merge_with_previous(Instant::now(), queues);
    add_queues(&mut writer, &queues);
    add_programs(&mut writer, programs);
    add_memory(&mut writer, node.memory());
    process::add(&mut writer);
    let expired = history.expired_credentials(node).await;
    let (members, electors, keepers) =
        tokio::join!(node.members(), node.electors(), node.keepers());
    members::add(&mut writer, &members, &expired);
    let seating = Seating::new(&members, &electors, &keepers);
    let lost = history.lost_seats();
    add_electors(&mut writer, &electors, &seating, counters, lost.elector);
    let changes = node
        .own_elector()
        .map(|own| (vec![], own.leader_changes as f64));
    writer.add("rolecast_electors_leader_changes_total", changes);
    kept::add(&mut writer, node, &keepers, &seating, counters, lost.keeper).await;
    let requests = (1..).zip(&counters.by_class[1..]).map(|(class, count)| {
        let status = format!("{class}xx");
        (
            vec![("status", status)],
            count.load(Ordering::Relaxed) as f64,
        )
    });
    writer.add("rolecast_http_requests_total", requests);
    let Losses { roles, filters, .. } = gauges.losses;
    let skipped = gauges.losses.skipped.load(Ordering::Relaxed) as f64;
    writer.add("rolecast_http_events_skipped_total", [(vec![], skipped)]);
    let lagged = gauges.losses.lagged.load(Ordering::Relaxed) as f64;
    writer.add("rolecast_http_events_lagged_total", [(vec![], lagged)]);
    let evictions = [
        ("role", roles.load(Ordering::Relaxed)),
        ("filter", filters.load(Ordering::Relaxed)),
    ];
    let evictions = evictions.map(|(kind, count)| (vec![("kind", kind.to_owned())], count as f64));
    writer.add("rolecast_http_evictions_total", evictions);
    for (name, value) in [
        ("rolecast_http_connections", gauges.connections),
        ("rolecast_http_readers", gauges.readers),
        ("rolecast_http_requests_waiting", gauges.requests),
    ] {
        writer.add(name, [(vec![], value as f64)]);
    }
    writer.text
}

/// How many seats to show. While nobody leads, the seats that the last scrape has shown remain.
fn seats_to_show(shown: &AtomicU8, known: u8, leads: bool) -> u8 {
    let before = shown.load(Ordering::Relaxed);
    let seats = if leads { known } else { known.max(before) };
    shown.store(seats, Ordering::Relaxed);
    seats
}

/// A seat whose elector is gone has the value 0, so that an alert on it fires.
fn add_electors(
    writer: &mut MetricWriter<'_>,
    electors: &[ElectorInfo],
    seating: &Seating,
    counters: &Counters,
    has_lost_one: bool,
) {
    let leads = electors
        .iter()
        .any(|elector| elector.state == ElectorState::Leads);
    let seats = seats_to_show(&counters.seats, seating.electors, leads);
    let states = (1..=seats).map(|seat| {
        let votes = electors.iter().any(|elector| {
            elector.seat == seat
                && matches!(elector.state, ElectorState::Leads | ElectorState::Votes)
        });
        (vec![("seat", seat.to_string())], f64::from(u8::from(votes)))
    });
    writer.add("rolecast_elector_state", states);
    let leader = (seats > 0 || has_lost_one).then(|| (vec![], f64::from(u8::from(leads))));
    writer.add("rolecast_electors_leader", leader);
    let cut = seating.cut_links.iter().map(|(from, to)| {
        (
            vec![("from", from.to_string()), ("to", to.to_string())],
            1.0,
        )
    });
    writer.add("rolecast_elector_link_cut", cut);
}

fn add_memory(writer: &mut MetricWriter<'_>, memory: &Memory) {
    let row = |share: Share| {
        (
            vec![("share", share.name().to_owned())],
            memory.used(share) as f64,
        )
    };
    writer.add("rolecast_memory_bytes", Share::ALL.map(row));
    let limit = memory.limit().map(|bytes| (vec![], bytes as f64));
    writer.add("rolecast_memory_limit_bytes", limit);
}

/// Adds the metrics of the daemon's programs.
fn add_programs(writer: &mut MetricWriter<'_>, programs: &[Value]) {
    let label = |program: &Value, key| (key, program[key].as_str().unwrap_or_default().to_owned());
    for (name, field) in [
        ("rolecast_program_instances", "instances"),
        ("rolecast_program_ready", "ready"),
        ("rolecast_program_version", "version"),
        ("rolecast_program_restarts_total", "restarts"),
    ] {
        let row = |program: &Value| {
            (
                vec![label(program, "program")],
                program[field].as_f64().unwrap_or_default(),
            )
        };
        writer.add(name, programs.iter().map(row));
    }
    let state = |program| {
        (
            vec![label(program, "program"), label(program, "state")],
            1.0,
        )
    };
    writer.add("rolecast_program_state", programs.iter().map(state));
}

/// Adds the metrics of the queues.
fn add_queues(writer: &mut MetricWriter<'_>, queues: &[QueueInfo]) {
    let mut add = |name, value: fn(&QueueInfo) -> f64| {
        let row = |queue: &QueueInfo| (vec![("queue", queue.name.clone())], value(queue));
        writer.add(name, queues.iter().map(row));
    };
    add("rolecast_queue_waiting", |queue| queue.waiting as f64);
    add("rolecast_queue_retrying", |queue| queue.retrying as f64);
    add("rolecast_queue_running", |queue| queue.running as f64);
    add("rolecast_queue_workers", |queue| queue.workers.len() as f64);
    add("rolecast_queue_oldest_seconds", |queue| {
        queue.oldest.as_secs_f64()
    });
    add("rolecast_queue_partial", |queue| {
        u8::from(queue.is_partial).into()
    });
    add("rolecast_queue_done_total", |queue| queue.done_total as f64);
    add("rolecast_queue_failed_total", |queue| {
        queue.failed_total as f64
    });
    let mut add_kept = |name, value: fn(&KeptQueueInfo) -> u64| {
        let row = |queue: &QueueInfo| {
            Some((
                vec![("queue", queue.name.clone())],
                value(&queue.kept?) as f64,
            ))
        };
        writer.add(name, queues.iter().filter_map(row));
    };
    add_kept("rolecast_queue_kept_waiting", |kept| kept.waiting);
    add_kept("rolecast_queue_kept_scheduled", |kept| kept.scheduled);
    add_kept("rolecast_queue_kept_retrying", |kept| kept.retrying);
    add_kept("rolecast_queue_kept_running", |kept| kept.running);
    add_kept("rolecast_queue_kept_dead", |kept| kept.dead);
}

/// Writes metrics, each labelled with the node's id.
struct MetricWriter<'a> {
    text: String,
    node: String,
    names: &'a VisibleNames,
}

impl MetricWriter<'_> {
    /// Adds a counter if the name ends in `_total`, as is Prometheus's convention, and a gauge otherwise.
    fn add(
        &mut self,
        name: &str,
        rows: impl IntoIterator<Item = (Vec<(&'static str, String)>, f64)>,
    ) {
        let samples = rows.into_iter().map(|(labels, value)| {
            let labels = [("node", self.node.clone())].into_iter().chain(labels);
            let labels = labels.map(|(label, text)| (label.to_owned(), text));
            Sample::new(labels.collect(), value)
        });
        let is_counter = name.ends_with("_total");
        let family = Family {
            name: name.to_owned(),
            kind: if is_counter { "counter" } else { "gauge" },
            help: help(name).to_owned(),
            samples: samples
                .filter(|sample| is_visible(&sample.labels, self.names))
                .collect(),
        };
        write_family(&mut self.text, &family);
    }
}

/// The help text of one of the gateway's own metrics.
fn help(name: &str) -> &'static str {
    match name.trim_start_matches("rolecast_") {
        "queue_waiting" => "Jobs in memory that are waiting for a worker.",
        "queue_retrying" => "Jobs in memory that are waiting for a retry.",
        "queue_running" => "Jobs that workers are running.",
        "queue_kept_waiting" => {
            "Kept jobs that wait for a worker, or for an earlier job of their group."
        }
        "queue_kept_scheduled" => "Kept jobs whose delay is not over.",
        "queue_kept_retrying" => "Kept jobs that are waiting for a retry.",
        "queue_kept_running" => "Kept jobs that workers are running.",
        "queue_kept_dead" => "Kept jobs that have become dead letters.",
        "queue_workers" => "Workers of the queue.",
        "queue_oldest_seconds" => "How long the oldest job has waited.",
        "queue_partial" => {
            "1 if the queue's dispatcher has not answered, so its gauges may be stale."
        }
        "queue_done_total" => "Completed jobs of the queue that this node has learned of.",
        "queue_failed_total" => "Failed attempts in the queue that this node has learned of.",
        "program_instances" => "Instances of the program.",
        "program_ready" => "Instances that are ready.",
        "program_version" => "The number of the program's current version.",
        "program_restarts_total" => "Times that an instance of the program has failed.",
        "program_state" => "Always 1. The label gives the program's state.",
        "elector_state" => "1 if the seat's elector votes, 0 if it does not or is gone.",
        "elector_link_cut" => "1 while the electors of two seats have no direct link.",
        "electors_leader" => "1 if the electors have a leader.",
        "electors_leader_changes_total" => "Changes of leader that this node's elector has seen.",
        "keeper_leader_changes_total" => "Changes of leader that the keeper has seen.",
        "keeper_syncs_total" => "Times that the keeper has flushed its writes to disk (fsync).",
        "keeper_sync_seconds_total" => "Time that the keeper has spent on writes and their fsyncs.",
        "keeper_recent_sync_seconds" => "The mean duration of the keeper's last few fsyncs.",
        "keeper_disk_wait_seconds" => "How long the keeper has been waiting for a disk that hangs.",
        "keepers_refusing" => "1 if the store has refused a message and still has no room for it.",
        "packet_loss" => "1 while more than a tenth of the packets between two members are lost.",
        "kept_overdue_seconds" => {
            "The longest wait of an unfinished message, counted from when it was due."
        }
        "keeper_state" => "1 if the seat's keeper is in service, 0 if it is not or is gone.",
        "keepers_stores" => "How many different stores the working keepers have.",
        "keepers_leader" => "1 if the keepers have a leader.",
        "keeper_disk_bytes" => "The size of the keeper's files.",
        "keeper_limit_bytes" => "The keeper's limit for the size of its files.",
        "keeper_room_bytes" => "About how many more bytes of messages the keeper accepts.",
        "keeper_commit_index" => "How many entries of the log the keeper has applied.",
        "memory_bytes" => {
            "The memory that this node counts for one use, such as `jobs` or `events`."
        }
        "memory_limit_bytes" => "This node's `memory-max`, or the limit of its cgroup.",
        "short_of_memory" => {
            "1 while a member's memory is nearly full. `share` says what fills it."
        }
        "build_info" => "Always 1. The label gives this node's version.",
        "members_by_version" => "Members that run this version of Rolecast.",
        "stuck_holder" => {
            "1 while some member's multicasts, requests or anycasts wait for a holder that does not read. Restart or stop the holder."
        }
        "expiry_seconds" => "Time until a member's credential or certificate expires.",
        "keeper_missing" => "Messages of which the keeper has no intact copy yet.",
        "kept_messages" => "Stored messages, with the finished ones and the dead letters.",
        "kept_waiting" => "Kept messages that some consumer has not finished.",
        "kept_bytes" => "The size of the role's kept messages and results.",
        "kept_evictable_bytes" => {
            "The part of `rolecast_kept_bytes` that is evicted when new messages need the room."
        }
        "kept_limit_bytes" => "The size at which the role refuses new kept messages.",
        "kept_oldest_seconds" => "The age of the oldest waiting message.",
        "kept_expired_total" => {
            "Messages that expired unprocessed: once for each consumer that had not finished them, or once if there was none."
        }
        "kept_dead" => "Dead letters of all consumers.",
        "kept_consumer_waiting" => "Kept messages that the consumer has not finished.",
        "kept_consumer_oldest_seconds" => "The age of the consumer's oldest waiting message.",
        "kept_consumer_dead" => "Dead letters of the consumer.",
        "kept_consumer_expired_total" => {
            "Messages that expired before the consumer finished them, including dead letters."
        }
        "kept_consumer_discarded_total" => "Messages that did not match the consumer's filter.",
        "kept_consumer_paused" => "1 if the consumer is paused.",
        "schedule_trouble" => {
            "1 while a schedule's jobs fail, hang, find no worker, or are refused."
        }
        "http_requests_total" => "HTTP requests answered, by class of status.",
        "http_events_skipped_total" => {
            "Events that HTTP readers missed while slow or disconnected."
        }
        "http_events_lagged_total" => {
            "The part of rolecast_http_events_skipped_total that connected readers missed because they fell behind."
        }
        "http_evictions_total" => {
            "Roles and filters of disconnected readers that were released early to make room."
        }
        "http_connections" => "Open HTTP connections.",
        "http_readers" => "Open event streams on which HTTP clients receive messages.",
        "http_requests_waiting" => "Requests that wait for the reply of an HTTP reader.",
        "process_cpu_seconds_total" => {
            "CPU time that the process has used, in user and system mode."
        }
        "process_max_fds" => "The limit on the process's open file descriptors.",
        "process_open_fds" => "Open file descriptors of the process.",
        "process_resident_memory_bytes" => "The resident memory of the process. Linux only.",
        "process_start_time_seconds" => "When the process started, in seconds since 1970.",
        "process_threads" => "Threads of the process. Linux only.",
        "process_virtual_memory_bytes" => "The virtual memory of the process. Linux only.",
        "process_virtual_memory_max_bytes" => "The limit on the process's virtual memory.",
        _ => "",
    }
}

/// The metrics that the library has reported.
fn render(registry: &Registry, names: &VisibleNames) -> String {
    let mut text = String::new();
    for mut family in registry.families() {
        family
            .samples
            .retain(|sample| is_visible(&sample.labels, names));
        write_family(&mut text, &family);
    }
    text
}

fn is_visible(labels: &Labels, names: &VisibleNames) -> bool {
    let is_name = |label: &str| matches!(label, "role" | "queue");
    labels
        .iter()
        .all(|(label, value)| !is_name(label) || names.contains(value))
}

/// Appends a metric in Prometheus's text format, unless it has no samples.
fn write_family(text: &mut String, family: &Family) {
    if family.samples.is_empty() {
        return;
    }
    let name = &family.name;
    // Writing to a string cannot fail.
    if !family.help.is_empty() {
        let _ = writeln!(text, "# HELP {name} {}", family.help);
    }
    let _ = writeln!(text, "# TYPE {name} {}", family.kind);
    for sample in &family.samples {
        let labels = sample.labels.iter();
        let labels = labels.map(|(label, text)| format!("{label}=\"{}\"", escape(text)));
        let labels = Vec::from_iter(labels).join(",");
        let _ = writeln!(text, "{name}{}{{{labels}}} {}", sample.suffix, sample.value);
    }
}

/// Escapes a label's value, which another node may have chosen.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    text.replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counters_and_gauges_of_the_library_are_written_once_for_each_node() {
        let registry = Registry::new();
        metrics::with_local_recorder(&registry, || {
            metrics::counter!("sent_total", "node" => "b").increment(2);
            metrics::gauge!("links", "node" => "a").set(1.5);
            metrics::describe_gauge!("links", "Open links.");
            metrics::counter!("sent_total", "node" => "a").increment(0);
            metrics::counter!("sent_total", "node" => "b").increment(5_000_000_000);
        });
        let expected = [
            "# HELP links Open links.",
            "# TYPE links gauge",
            "links{node=\"a\"} 1.5",
            "# TYPE sent_total counter",
            "sent_total{node=\"a\"} 0",
            "sent_total{node=\"b\"} 5000000002",
        ];
        assert_eq!(
            render(&registry, &VisibleNames::default())
                .lines()
                .collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn the_metrics_of_a_queue_outlast_its_dispatcher_and_its_workers() {
        let counters = Counters::default();
        let mut queue = QueueInfo::default();
        queue.running = 2;
        queue.done_total = 40;
        let now = Instant::now();
        counters.merge_with_previous(now, vec![queue]);
        let mut stalled = QueueInfo::default();
        stalled.is_partial = true;
        for (present, running) in [(vec![stalled], 2), (vec![], 0)] {
            let shown = &counters.merge_with_previous(now, present)[0];
            assert_eq!((shown.running, shown.done_total), (running, 40));
        }
        let shown_after = |time| counters.merge_with_previous(now + time, Vec::new()).len();
        assert_eq!(
            [GONE_SHOWN_FOR / 2, GONE_SHOWN_FOR].map(shown_after),
            [1, 0]
        );
    }

    #[test]
    fn labels_stay_text() {
        let mut writer = MetricWriter {
            text: String::new(),
            node: "7".to_owned(),
            names: &VisibleNames::default(),
        };
        let rows = [(vec![("queue", "a\"} 1\n\\".to_owned())], 2.5)];
        writer.add("waiting", rows);
        writer.add("nothing", []);
        assert_eq!(
            writer.text,
            "# TYPE waiting gauge\nwaiting{node=\"7\",queue=\"a\\\"} 1\\n\\\\\"} 2.5\n"
        );
    }
}
