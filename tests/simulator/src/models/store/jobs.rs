//! The workload of the scenario `leases`: one queue whose jobs mix all options, with schedules and an operator.
//!
//! | file | contents |
//! | --- | --- |
//! | `leases.rs` | the leader's driver, and the workers that hold leases |
//! | `entries.rs` | the state checks on each committed entry |
//! | `schedules.rs` | those checks for schedules |
//! | `progress.rs` | what a calm store may not leave undone |

mod entries;
mod leases;
mod progress;
mod schedules;

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_kept::simulated::cluster::{PLAIN, consumer, role};
use rolecast_kept::simulated::inspection::StateCopy;
use rolecast_kept::{
    BatchBuilder, ConsumerSettings, GROUP_HEADER, JobOptions, Kind, Message, Properties,
    PurgeScope, PurgeSelection, Query, Reply, ScheduleChange, ScheduleRequest, ScheduleSpec, Start,
    StoreOptions, Stored, TIMEOUT_HEADER, Timing, Tuning,
};
use rolecast_protocol::Headers;
use rolecast_queue::BackOff;
use rolecast_sim::internal::{Purpose, Stream};

use self::entries::Entries;
use self::leases::Workers;
pub(super) use self::leases::{RunId, SentReport};
use self::progress::Duty;
use super::replicas::Proposal;
use super::{Asked, Timer, World};

pub(super) const QUEUE: &str = "tasks";
/// The consumers, which the checks know by their index. The second one wants only the jobs with the header `audit`.
const CONSUMERS: [&str; 2] = ["default", "audit"];
const DEFAULT: usize = 0;
/// How often a job may fail, unless it has a limit of its own.
const ATTEMPTS: u32 = 3;
/// The pause after the first failure. It doubles with each further one.
const BACK_OFF_MS: u64 = 200;
/// An id repeats only among so many jobs in a row.
const JOBS_PER_ID: u64 = 16;
/// How long a program may outlive its node.
const MARGIN_MS: u64 = 1_500;
/// The names of the schedules, and their intervals. Only the jobs of the last one may overlap.
const SCHEDULES: [(&str, u64); 2] = [("poll", 1_000), ("overlapping", 3_000)];

/// What a seed decides for its whole run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settings {
    lease_ms: u64,
    window: usize,
    is_audit_in_order: bool,
    /// Whether the operator rewinds the consumers.
    rewinds: bool,
    /// Whether all wall clocks jump together.
    has_jumps: bool,
    pub(super) restores: bool,
}

#[derive(Default)]
pub(super) struct Jobs {
    pub(super) settings: Settings,
    /// Whether the clients go on although the faults have ended.
    pub(super) is_extended: bool,
    entries: Entries,
    workers: Workers,
    /// The queries that have to succeed before any job is sent, the last one first.
    setup: Vec<Query>,
    /// The number of the last job.
    serial: u64,
    /// Since when each duty has been undone in a calm store.
    duties: BTreeMap<Duty, u64>,
}

impl Jobs {
    pub(super) fn draw(seed: u64, has_wrong_clock: bool) -> Self {
        let mut stream = Stream::new(seed, Purpose::Workload, 0);
        let has_jumps = !has_wrong_clock && stream.percent(25);
        let settings = Settings {
            lease_ms: *stream.pick(&[2_000, 2_000, 4_000, 15_000]),
            window: *stream.pick(&[2, 8, 32]),
            is_audit_in_order: stream.percent(40),
            rewinds: stream.percent(50),
            has_jumps,
            restores: !has_wrong_clock && !has_jumps && stream.percent(70),
        };
        let mut setup = Vec::new();
        for (index, name) in CONSUMERS.into_iter().enumerate() {
            let pauses = Duration::from_millis(BACK_OFF_MS)..Duration::from_secs(60);
            let own = ConsumerSettings {
                conditions: Some(vec![("audit".into(), "yes".into()); index]),
                attempts: Some(ATTEMPTS),
                back_off: Some(BackOff::doubling(pauses)),
                is_in_order: Some(settings.is_in_order(index)),
            };
            let tuning = Tuning {
                lease_ms: Some(settings.lease_ms),
                ..Tuning::default()
            };
            setup.push(Query::Tune(consumer(QUEUE, name), tuning));
            setup.push(Query::Subscribe(
                consumer(QUEUE, name),
                own,
                Start::Position(0),
            ));
        }
        Jobs {
            settings,
            setup,
            entries: Entries::new(settings),
            ..Jobs::default()
        }
    }

    /// Notes that a keeper may be unable to read some message.
    pub(super) fn on_incomplete_store(&mut self, now_ms: u64) {
        self.entries.incomplete_ms = now_ms;
    }

    pub(super) fn on_commit(
        &mut self,
        state: &StateCopy,
        proposal: Option<&Proposal>,
        now_ms: u64,
    ) {
        let view = state.role(&role(QUEUE));
        match proposal {
            Some(proposal) => self.entries.on_entry(view, proposal, now_ms),
            None => {
                // Later jobs get other ids, since the checks do not know which ids a backup has.
                self.serial += JOBS_PER_ID;
                self.entries.on_era(view, now_ms);
            }
        }
    }
}

impl Settings {
    fn is_in_order(self, consumer: usize) -> bool {
        consumer != DEFAULT && self.is_audit_in_order
    }
}

impl World {
    /// Submits a few jobs, or acts as the operator.
    pub(super) fn use_queue(&mut self) {
        let pause_ms = self.below(300);
        self.after(pause_ms, Timer::Queue);
        self.check_progress();
        if self.is_draining && !self.jobs.is_extended {
            return;
        }
        if let Some(query) = self.jobs.setup.last() {
            return self.submit(query.clone(), Vec::new());
        }
        if self.below(5) < 2 {
            let query = self.operator_query();
            return self.submit(query, Vec::new());
        }
        let messages = Vec::from_iter((0..=self.below(2)).map(|_| self.new_job()));
        let mut batch = BatchBuilder::default();
        for message in &messages {
            batch.push(&role(QUEUE), message);
        }
        let query = Query::Store {
            sender: self.jobs.serial,
            number: 1,
            batch: batch.finish(),
            // So no job removes another one of the same entry.
            options: StoreOptions {
                replaces: messages.len() == 1 && self.below(2) == 0,
                reschedules: messages.len() == 1 && self.below(2) == 0,
                frees_ids: false,
            },
        };
        self.submit(query, messages);
    }

    fn submit(&mut self, query: Query, messages: Vec<Message>) {
        let id = self.transmit(query.clone());
        self.asked.insert(id, Asked::Queue(query, messages));
    }

    pub(super) fn on_queue_reply(
        &mut self,
        query: Query,
        messages: Vec<Message>,
        reply: Option<Reply>,
    ) {
        match reply {
            Some(Reply::Count(_)) => drop(self.jobs.setup.pop_if(|next| *next == query)),
            Some(Reply::Stored(outcomes, _)) => {
                self.count("confirmed batches");
                let places = outcomes.into_iter().flat_map(|outcome| match outcome {
                    Stored::At(positions) => positions,
                    Stored::Duplicate(position) => position..position + 1,
                    other => panic!("a job is {other:?}"),
                });
                for (position, message) in places.zip(&messages) {
                    self.jobs.entries.on_confirmed(position, message);
                }
            }
            _ if !messages.is_empty() && !self.is_draining && self.below(3) > 0 => {
                self.submit(query, messages);
            }
            _ => {}
        }
    }

    fn new_job(&mut self) -> Message {
        self.jobs.serial += 1;
        let mut name = |one_in, first: u64, count| match self.below(one_in) {
            0 => (first + self.below(count)).to_string(),
            _ => String::new(),
        };
        let mut id = name(3, 0, 2);
        let key = name(4, 0, 2);
        let group = name(2, 0, 5);
        let timeout_ms = name(8, 100, 3_000);
        let audit = "yes".repeat(self.below(3) as usize);
        if !id.is_empty() {
            id += &(self.jobs.serial / JOBS_PER_ID).to_string();
        }
        let mut headers = Headers::new();
        for (name, value) in [
            (GROUP_HEADER, group),
            (TIMEOUT_HEADER, timeout_ms),
            ("audit", audit),
        ] {
            if !value.is_empty() {
                headers.insert(name, &value).expect("it is valid");
            }
        }
        let options = JobOptions {
            attempts: [None, None, Some(1), Some(2)][self.below(4) as usize],
            back_off: None,
            priority: self.below(3) as u8 / 2,
        };
        let properties = Properties {
            kind: Kind::Job(options),
            ttl_ms: if self.below(3) == 0 {
                self.below(5_000)
            } else {
                25_000
            },
            delay_ms: if self.below(6) == 0 {
                self.below(3_000)
            } else {
                0
            },
            id: &id,
            key: &key,
            headers: headers.encoded(),
            ..PLAIN
        };
        let mut payload = vec![1; if self.below(8) == 0 { 5_000 } else { 100 }];
        payload[..8].copy_from_slice(&self.jobs.serial.to_le_bytes());
        Message::new(&properties, &payload)
    }

    fn operator_query(&mut self) -> Query {
        let index = self.below(2) as usize;
        let id = consumer(QUEUE, CONSUMERS[index]);
        let role = role(QUEUE);
        let back = self.below(12) as usize;
        let view = &self.jobs.entries.view;
        let position = view.messages.keys().nth_back(back).map_or(0, |at| *at);
        let is_paused = view.consumers[&id.name].is_paused;
        if self.jobs.settings.has_jumps && self.below(30) == 0 {
            let lead_ms = [-20_000, -3_000, 0, 7_000][self.below(4) as usize];
            for node in &mut self.cluster.nodes {
                node.wall_lead_ms = lead_ms;
            }
        }
        match self.below(24) {
            choice if choice == 0 || is_paused => pause(index, !is_paused),
            1 => Query::RetryNow(id),
            2 => Query::Purge(
                PurgeSelection {
                    role,
                    positions: 0..position,
                    older_ms: 0,
                    conditions: Vec::new(),
                },
                PurgeScope::Finished,
            ),
            3..6 if self.jobs.settings.rewinds => Query::Rewind(id, Start::Position(position)),
            3..9 => Query::Revive {
                role,
                consumer: None,
                positions: position..position + self.below(8),
            },
            9..16 => Query::Purge(
                PurgeSelection {
                    role,
                    positions: position..position + 1,
                    older_ms: 0,
                    conditions: Vec::new(),
                },
                PurgeScope::All,
            ),
            16 => schedule(index, ScheduleChange::Pause(true)),
            17..20 => schedule(index, ScheduleChange::Pause(false)),
            _ => {
                let spec = ScheduleSpec {
                    queue: role,
                    timing: Timing::Every(SCHEDULES[index].1),
                    payload: vec![0; self.below(2) as usize].into(),
                    headers: String::new(),
                    job: JobOptions::default(),
                    ttl_ms: 8_000,
                    skips_missed: false,
                    overlaps: index == 1,
                };
                schedule(index, ScheduleChange::Set(Box::new(spec)))
            }
        }
    }

    /// Removes the schedules and resumes the consumers, so that the queue can drain.
    pub(super) fn wind_down_queue(&mut self) {
        for index in 0..2 {
            self.ask_now(schedule(index, ScheduleChange::Remove));
            self.ask_now(pause(index, false));
        }
    }
}

fn pause(index: usize, is_paused: bool) -> Query {
    let tuning = Tuning {
        is_paused: Some(is_paused),
        ..Tuning::default()
    };
    Query::Tune(consumer(QUEUE, CONSUMERS[index]), tuning)
}

fn schedule(index: usize, change: ScheduleChange) -> Query {
    Query::Schedule(ScheduleRequest {
        name: SCHEDULES[index].0.to_owned(),
        change,
        only_for: None,
    })
}
