//! What is wrong in a mesh, in words and with a remedy: for `rolecast doctor`, the live page and the strict readiness check.
//!
//! An [`Examiner`] asks the mesh, and the rules are pure functions of the answers.
//! Their thresholds are those of the alert rules in `contrib`, where those have one.
//! A command in a remedy is complete, so that it can be pasted into a shell.

mod addresses;
mod claims;
mod limits;
mod machine;
mod members;
mod refusals;
mod schedules;
mod seating;
mod seats;
mod start_check;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{OptionFuture, join_all};
use rolecast::internal::NodeExt as _;
use rolecast::{DialError, KeeperInfo, Node, NodeId, RoleName};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::machine::Machine;
pub(crate) use self::seating::Seating;
pub use self::start_check::{StartCheck, StartVerdict};
use crate::auth::names::VisibleNames;
use crate::daemon::programs::Programs;
use crate::describe::jobs::Queue;
use crate::describe::kept::{Keeper, KeptRole};
use crate::describe::mesh::{Credential, Elector, Member, is_internal};
use crate::describe::schedules::Schedule;
use crate::describe::unix_ms;
use crate::describe::values::Hex;
use crate::history::{Attempts, History, Seats};

/// The role that an elector holds while it waits for its programs and jobs, before it stops.
pub(crate) const STOPPING_ROLE: &str = "rolecast:stopping";
/// More findings of one kind become one, with their count.
const PER_KIND_MAX: usize = 4;
/// A keeper is behind if it does not reach, within this time, what the leader had before.
const CATCHES_UP_WITHIN: Duration = Duration::from_millis(500);
/// How long the leading keeper may take to list its roles.
const ROLES_WITHIN: Duration = Duration::from_secs(3);
/// A guess: a node has its direct links this long after its start.
const DIALS_WITHIN: Duration = Duration::from_secs(10);

/// One thing that is wrong.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Finding {
    /// The kind of problem, such as `no-worker`.
    pub kind: &'static str,
    /// Whether users' work fails already.
    pub severity: Severity,
    /// What is wrong, as a sentence.
    pub problem: String,
    /// What to do about it.
    pub remedy: String,
    /// The queue, role, seat or credential that it concerns; empty if it concerns the whole mesh.
    pub subject: String,
    /// The members that it concerns.
    nodes: Vec<Hex>,
    /// How many similar problems this finding summarises.
    pub stands_for: usize,
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Users' work fails, or will within a day.
    Critical,
    /// It may fail later, or after one more fault.
    Warning,
}

/// All findings, with the critical findings first.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Findings {
    pub(crate) findings: Vec<Finding>,
}

/// What is wrong, and how much of the mesh was seen.
#[derive(Debug, Serialize)]
pub struct Report {
    pub(crate) findings: Vec<Finding>,
    nodes: usize,
    electors: usize,
    keepers: usize,
}

/// What the mesh has answered.
#[derive(Debug, Default)]
struct Survey {
    now_ms: u64,
    members: Vec<Member>,
    /// The nodes that have a link to this one, and at whose advertised addresses nothing answers.
    undialable: Vec<NodeId>,
    /// How many roles and patterns all members hold, without the library's own.
    held_roles: usize,
    electors: Vec<Elector>,
    /// For each elector that has said it: its seat, and by how many milliseconds its clock is ahead.
    clocks: Vec<(u8, i64)>,
    /// For each elector whose setting is stale: its seat, and the number of seats in that setting.
    stale_settings: Vec<(u8, u8)>,
    keepers: Vec<Keeper>,
    /// What the leading keeper had committed a moment before.
    earlier_commit_index: u64,
    queues: Vec<Queue>,
    /// The counts of the queues up to a minute ago, if somebody has looked then.
    earlier_attempts: BTreeMap<String, Attempts>,
    kept: Vec<KeptRole>,
    /// Those that are in trouble, or due on other days than under cron.
    schedules: Vec<Schedule>,
    lost_seats: Seats,
    /// The credentials that expired while clients used them.
    expired_credentials: Vec<Credential>,
    /// The names at which kept messages or jobs wait in vain, and that have a listener.
    listened_roles: BTreeSet<String>,
    /// The addresses at which a node has lately answered a dial and did not become a peer, with the reasons.
    refused_dials: Vec<(SocketAddr, DialError)>,
    machine: Machine,
}

/// Finds what is wrong, from one node's point of view.
#[derive(Clone, Debug)]
pub struct Examiner {
    node: Node,
    pub(crate) history: History,
    /// Whether the node has seeds other than itself.
    expects_others: bool,
    /// Whether the advertised address was the machine's own at the start. Behind NAT it never is.
    had_address: bool,
    /// When the node began to serve, unless it is a command's.
    started: Option<Instant>,
    /// Why the files of the HTTPS certificate, the tokens and the configuration are not used.
    refusals: Vec<watch::Receiver<Option<String>>>,
    start_check: Option<StartCheck>,
    programs: Programs,
    names: VisibleNames,
}

impl Examiner {
    /// For a node that has just joined, and so knows only what the mesh says at present.
    #[must_use]
    pub fn visiting(node: &Node) -> Self {
        Examiner {
            node: node.clone(),
            history: History::default(),
            expects_others: false,
            had_address: false,
            started: None,
            refusals: Vec::new(),
            start_check: None,
            names: VisibleNames::default(),
            programs: Programs::default(),
        }
    }

    /// For the node of a gateway.
    pub(crate) fn resident(
        node: &Node,
        history: History,
        expects_others: bool,
        refusals: Vec<watch::Receiver<Option<String>>>,
        start_check: Option<StartCheck>,
        programs: Programs,
    ) -> Self {
        Examiner {
            node: node.clone(),
            history,
            expects_others,
            had_address: !machine::is_foreign(node.addr().ip()),
            started: Some(Instant::now()),
            refusals,
            start_check,
            programs,
            names: VisibleNames::default(),
        }
    }

    /// Returns an examiner for a client that may see only these names, and no programs.
    pub(crate) fn limited_to(&self, names: VisibleNames) -> Self {
        Examiner {
            names,
            programs: Programs::default(),
            ..self.clone()
        }
    }

    /// Asks the mesh what is wrong. It takes a few seconds if nodes do not answer.
    ///
    /// `elsewhere` gives the programs of other machines, each with its `host`.
    pub async fn examine(&self, elsewhere: impl Future<Output = Vec<Value>>) -> Report {
        let node = &self.node;
        let (mut survey, queues, programs, elsewhere) = tokio::join!(
            self.ask_seats(),
            node.queues(),
            self.programs.all(),
            elsewhere
        );
        let seats = survey.electors.iter().map(|elector| elector.seat);
        let clock = async |seat| Some((seat, node.elector_clock_ahead_ms(seat).await?));
        let setting = async |&Elector { seat, node: id, .. }: &Elector| {
            Some((seat, node.stale_elector_setting(seat, id.0).await?))
        };
        let (clocks, settings, kept, schedules, undialable) = tokio::join!(
            join_all(seats.map(clock)),
            join_all(survey.electors.iter().map(setting)),
            self.ask_kept(&survey.keepers),
            self.ask_schedules(&survey.keepers),
            addresses::undialable(&survey.members)
        );
        survey.undialable = undialable;
        survey.held_roles = self.count_held_roles().await;
        survey.clocks = clocks.into_iter().flatten().collect();
        survey.stale_settings = settings.into_iter().flatten().collect();
        survey.kept = kept;
        survey.schedules = schedules;
        self.history.sample(&queues);
        survey.earlier_attempts = self.history.earlier_attempts();
        survey.queues = queues.iter().map(Queue::from).collect();
        survey.machine.programs = programs.unwrap_or_default();
        survey.machine.programs.extend(elsewhere);
        let expired = self.history.expired_credentials(node).await;
        survey.expired_credentials = expired.iter().map(Credential::from).collect();
        survey.retain(&self.names);
        survey.listened_roles = self.listened_among(work::unserved_names(&survey)).await;
        survey.refused_dials = self.history.refused_dials();
        // Attached processes do not count as nodes, and neither does the node of a visiting command.
        let is_counted = |member: &&Member| {
            member.daemon.is_none() && (self.started.is_some() || member.link != "self")
        };
        Report {
            findings: findings_of(&survey),
            nodes: survey.members.iter().filter(is_counted).count(),
            electors: survey.electors.len(),
            keepers: survey.keepers.len(),
        }
    }

    /// The nodes that admit clients with credentials, were declared failed within the last day, and are not back.
    #[must_use]
    pub fn failed_nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        self.history.failed_nodes()
    }

    /// Why it is not safe to restart an elector or a keeper now, if it is not.
    pub(crate) async fn obstacle_to_restart(&self) -> Option<String> {
        let obstacle = obstacle_in(&self.ask_seats().await);
        let stopping = self.node.channel(STOPPING_ROLE).holders().await;
        let stopping = stopping.unwrap_or_default().pop();
        obstacle.or(stopping.map(|node| format!("The elector at node {node} is about to stop.")))
    }

    /// Asks the electors and keepers, and adds what the node knows without asking.
    async fn ask_seats(&self) -> Survey {
        let node = &self.node;
        let start = OptionFuture::from(self.start_check.as_ref().map(StartCheck::run));
        let (electors, mut keepers, start) = tokio::join!(node.electors(), node.keepers(), start);
        let indexes = |keepers: &[KeeperInfo]| {
            let working = keepers.iter().filter(|keeper| keeper.trouble.is_none());
            Vec::from_iter(working.map(|keeper| keeper.commit_index))
        };
        let earlier = indexes(&keepers);
        let earlier_commit_index = earlier.iter().copied().max().unwrap_or(0);
        // The keepers answer at slightly different times, so a busy follower always seems a little behind.
        if earlier.iter().any(|index| *index < earlier_commit_index) {
            sleep(CATCHES_UP_WITHIN).await;
            keepers = node.keepers().await;
        }
        let members = node.members_with(|_, _| false).await;
        let members = Vec::from_iter(members.iter().map(Member::from));
        Survey {
            now_ms: unix_ms(),
            electors: (electors.iter().map(|elector| Elector::new(elector, ""))).collect(),
            keepers: keepers.iter().map(Keeper::from).collect(),
            earlier_commit_index,
            lost_seats: self.history.lost_seats(),
            machine: self.inspect_machine(&members, start.unwrap_or_default()),
            members,
            ..Survey::default()
        }
    }

    async fn count_held_roles(&self) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        // The filter counts the roles and rejects them all, so that none is copied.
        let members = self.node.members_with(move |_, role| {
            counted.fetch_add(usize::from(!is_internal(role)), Ordering::Relaxed);
            false
        });
        members.await;
        count.load(Ordering::Relaxed)
    }

    /// Those of the names that some member holds, or subscribes to with a pattern.
    async fn listened_among(&self, mut names: BTreeSet<String>) -> BTreeSet<String> {
        if names.is_empty() {
            return names;
        }
        let wanted = names.clone();
        let members = self.node.members_with(move |_, role| {
            !is_internal(role) && (role.prefix().is_some() || wanted.contains(role.as_str()))
        });
        let members = members.await;
        let held = BTreeSet::from_iter(members.iter().flat_map(|member| &member.roles));
        names.retain(|name| {
            RoleName::new(name).is_ok_and(|role| {
                held.contains(&role) || held.iter().any(|pattern| pattern.subscribes_to(&role))
            })
        });
        names
    }

    async fn ask_kept(&self, keepers: &[Keeper]) -> Vec<KeptRole> {
        if keepers.iter().any(|keeper| keeper.state == "leads")
            && let Ok(Ok(roles)) = timeout(ROLES_WITHIN, self.node.kept_roles()).await
        {
            return roles.iter().map(KeptRole::from).collect();
        }
        Vec::new()
    }

    async fn ask_schedules(&self, keepers: &[Keeper]) -> Vec<Schedule> {
        if !keepers.iter().any(|keeper| keeper.state == "leads") {
            return Vec::new();
        }
        let (troubled, unlike_cron) = tokio::join!(
            timeout(ROLES_WITHIN, self.node.troubled_schedules()),
            timeout(ROLES_WITHIN, self.node.schedules_unlike_cron())
        );
        let answers = [troubled, unlike_cron].map(|answer| answer.ok().and_then(Result::ok));
        let all = answers.iter().flatten().flatten();
        let by_name = BTreeMap::from_iter(all.map(|info| (&info.name, Schedule::from(info))));
        by_name.into_values().collect()
    }

    fn inspect_machine(&self, members: &[Member], start: StartVerdict) -> Machine {
        let is_other_node = |member: &Member| member.link != "self" && members::is_node(member);
        let ip = self.node.addr().ip();
        let refusals = self.refusals.iter().filter_map(|why| why.borrow().clone());
        let refusals = Vec::from_iter(self.node.trust_refusal().into_iter().chain(refusals));
        Machine {
            is_alone: self.expects_others
                && self.node.expects_peers()
                && !members.iter().any(is_other_node),
            lost_address: (self.had_address && machine::is_foreign(ip)).then_some(ip),
            refusals,
            start,
            programs: Vec::new(),
            has_dialled: self.started.is_some_and(|at| at.elapsed() > DIALS_WITHIN),
            has_refused_clients: self.history.has_refused_clients(),
        }
    }
}

impl Survey {
    /// Forgets the other roles and queues, so that no finding names them.
    fn retain(&mut self, names: &VisibleNames) {
        self.queues.retain(|queue| names.contains(&queue.queue));
        self.kept.retain(|kept| names.contains(&kept.role));
        self.schedules
            .retain(|schedule| names.contains(&schedule.queue));
        for member in &mut self.members {
            names.retain_details(member);
        }
        for credential in &mut self.expired_credentials {
            names.retain_rights(credential);
        }
    }
}

fn obstacle_in(survey: &Survey) -> Option<String> {
    // The check needs no token, so it names no file.
    if !survey.machine.refusals.is_empty() {
        return Some(
            "This node has refused a changed file, which `rolecast doctor` names.".to_owned(),
        );
    }
    // Open links outlast their certificates, but new ones fail.
    let has_expired = |member: &Member| {
        let expires_ms = member.certificate_expires_unix_ms;
        expires_ms.is_some_and(|expires_ms| expires_ms <= survey.now_ms)
    };
    if survey.members.iter().any(has_expired) {
        return Some("The certificate of a node, or its CA, has expired.".to_owned());
    }
    match survey.machine.start {
        StartVerdict::Starts => {}
        StartVerdict::Fails(_) => {
            return Some(
                "This node could not start again, and `rolecast doctor` says why.".to_owned(),
            );
        }
        StartVerdict::Unknown => {
            return Some("This node cannot read its files at present.".to_owned());
        }
    }
    let mut found = machine::alone(survey);
    found.extend(seats::absent_electors(survey));
    found.extend(seats::absent_keepers(survey));
    found.extend(claims::two_stores(survey));
    found.extend(claims::seats_claimed_twice(survey));
    let full = seats::without_room(survey);
    // If most keepers are full, nothing is stored anyway, and restarts are the way to raise `store-max`.
    if 2 * full.len() < survey.keepers.len() {
        found.extend(full);
    }
    let first = found.into_iter().next().map(|finding| finding.problem);
    // The node that would be restarted may be the only relay of a cut link.
    first.or_else(|| {
        let (from, to) = seats::cut_links(survey).into_iter().next()?;
        Some(format!(
            "Elector {from} has no direct link to elector {to}."
        ))
    })
}

fn findings_of(survey: &Survey) -> Vec<Finding> {
    let rules = [
        refusals::refused_dials,
        machine::lost_address,
        machine::alone,
        machine::refused_files,
        machine::refused_clients,
        machine::cut_links,
        machine::failing_programs,
        machine::waiting_programs,
        machine::unsaved_programs,
        addresses::wrongly_advertised,
        limits::nearly_reached,
        limits::full_memory,
        seats::absent_electors,
        seats::absent_keepers,
        claims::two_stores,
        claims::seats_claimed_twice,
        claims::retired_keepers,
        claims::spare_seats,
        claims::stale_settings,
        seats::evicted_ids,
        seats::full_disks,
        seats::slow_disks,
        seats::wrong_clocks,
        members::silent,
        members::packet_loss,
        members::stuck_holders,
        members::expiring,
        members::expired,
        members::rotation,
        members::versions,
        members::profiles,
        work::paused,
        work::without_worker,
        work::without_consumer,
        work::failing_jobs,
        work::backlogs,
        work::silent_dispatchers,
        work::full_roles,
        work::dead_letters,
        schedules::without_worker,
        schedules::failing,
        schedules::refused,
        schedules::overrunning,
        schedules::other_days,
    ];
    let mut found = Vec::from_iter(rules.iter().flat_map(|rule| limited(rule(survey))));
    refusals::explain_consequences(survey, &mut found);
    found.sort_by_key(|finding| finding.severity);
    found
}

/// Keeps the most severe findings of a rule, and sums up the others.
fn limited(mut found: Vec<Finding>) -> Vec<Finding> {
    if found.len() > PER_KIND_MAX {
        found.sort_by_key(|finding| finding.severity);
        let rest = found.split_off(PER_KIND_MAX - 1);
        let first = &rest[0];
        found.push(Finding {
            problem: format!(
                "{} There {} {} more like this.",
                first.problem,
                if rest.len() == 2 { "is" } else { "are" },
                rest.len() - 1
            ),
            stands_for: rest.len(),
            ..first.clone()
        });
    }
    found
}

impl Finding {
    fn critical(kind: &'static str, problem: String, remedy: impl Into<String>) -> Self {
        Finding {
            kind,
            severity: Severity::Critical,
            problem,
            remedy: remedy.into(),
            subject: String::new(),
            nodes: Vec::new(),
            stands_for: 1,
        }
    }

    fn warning(kind: &'static str, problem: String, remedy: impl Into<String>) -> Self {
        Finding::critical(kind, problem, remedy).critical_if(false)
    }

    fn critical_if(mut self, is_critical: bool) -> Self {
        self.severity = if is_critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        self
    }

    fn about(mut self, subject: &(impl ToString + ?Sized)) -> Self {
        self.subject = subject.to_string();
        self
    }

    fn at(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        self.nodes = nodes.into_iter().map(Hex).collect();
        self
    }
}

fn number_of(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ 172_800.. => number_of(seconds / 86_400, "day"),
        seconds @ 7_200.. => number_of(seconds / 3_600, "hour"),
        seconds @ 120.. => number_of(seconds / 60, "minute"),
        seconds => number_of(seconds, "second"),
    }
}

#[cfg(test)]
mod tests;
