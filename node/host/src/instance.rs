//! One instance of a program, from its start to its exit.
//!
//! ```text
//! Starting ◄──► Ready        ready while it holds its roles and passes its health check
//!     └────┬──────┘
//!       Draining             its nodes finish what they have taken
//!     Terminating            the stop signal; also for processes that outlive the main process
//!        Killed              SIGKILL
//! ```

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;
use rolecast::{NodeId, RoleName};
use rolecast_membership::{May, WORKER_PREFIX};
use rolecast_transport::attach::ToProcess;

use crate::admission::Identity;
use crate::background::{Background, Pending};
use crate::checks::{Probe, Target};
use crate::control::{ProcessStatus, State, Usage};
use crate::guardian::cgroup;
use crate::guardian::service::{GuardianHandle, GuardianStatus, Purpose};
use crate::guardian::tree::{Process, ProcessTable};
use crate::settings::{Check, Program, Test, signal_named};
use crate::socket::Peer;
use crate::store::{Run, Store};

/// The processes of the machine, which are read when a step first needs them.
pub(crate) type Processes = LazyCell<ProcessTable>;

/// An instance that the daemon has started or adopted.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) run: Run,
    /// Its guardian's reports, if this process of the daemon started it.
    handle: Option<GuardianHandle>,
    /// When the daemon started or adopted it.
    pub(crate) since: Instant,
    /// How its main process exited.
    pub(crate) exit_reason: Option<String>,
    /// The processes that were sent the stop signal.
    signalled: BTreeSet<Process>,
    /// When the mesh was told that it is about to be stopped as idle.
    pub(crate) idle_announced_at: Option<Instant>,
    /// Why the daemon stops it, if that is for a failure.
    pub(crate) failure: Option<String>,
    /// Why one of its processes cannot attach again, if it has outlived a daemon of another protocol.
    mismatch: Option<String>,
    /// The end of its output, if its guardian has reported that. Its log also has the lines of another version that ran beside it.
    pub(crate) output: Option<String>,
    /// The end of its log, which stands in for that report.
    log_tail: Option<Pending<String>>,
    phase: Phase,
    checks: CheckState,
    /// Until when the nodes of an adopted process may still reattach.
    reattach_deadline: Option<Instant>,
    /// The connections of the nodes that were told to leave.
    draining: Vec<u64>,
    /// Whether it was given work since the last step.
    pub(crate) had_activity: bool,
    /// Whether it is stopped only because it seemed idle. It may then finish what it has taken, however long that is.
    pub(crate) is_scaling_down: bool,
    /// Whether it may still be working through messages that it has got over HTTP.
    pub(crate) has_unread: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// `holds_roles_since` is `None` while a role is missing.
    Starting {
        since: Instant,
        holds_roles_since: Option<Instant>,
    },
    Ready {
        since: Instant,
    },
    Draining {
        until: Instant,
    },
    /// The stop signal is sent at `from`, and SIGKILL at `until`.
    Terminating {
        from: Instant,
        until: Instant,
    },
    Killed,
}

#[derive(Debug, Default)]
struct CheckState {
    /// `None` means at once.
    due: Option<Instant>,
    is_pending: bool,
    has_passed: bool,
    /// Whether the last one was a request to a role.
    is_request: bool,
    /// How many have failed in a row.
    failures: u32,
    last_error: String,
    /// How many were sent and are not among the deliveries that the instance has reported.
    unreported: u64,
    answered_at: Option<Instant>,
}

/// A node that is attached to the daemon.
#[derive(Debug)]
pub(crate) struct AttachedNode {
    pub(crate) node: NodeId,
    /// The instance that its process belongs to.
    pub(crate) mark: Option<String>,
    /// The roles that it holds, as the mesh says.
    pub(crate) roles: Vec<RoleName>,
    /// The unique roles that it has claimed, as it says itself.
    pub(crate) claims: Vec<String>,
    /// Its count of deliveries, as it last reported it.
    pub(crate) delivered: u64,
    /// The requests and jobs that it has not answered, without the daemon's check.
    pub(crate) open: usize,
    pub(crate) peer: Peer,
    pub(crate) identity: Identity,
    /// When it got its certificate.
    pub(crate) admitted_at: SystemTime,
}

/// The attached nodes, by the number of their connection.
pub(crate) type AttachedNodes = BTreeMap<u64, AttachedNode>;

impl Instance {
    pub(crate) fn new(run: Run, is_adopted: bool, now: Instant) -> Self {
        let phase = Phase::Starting {
            since: now,
            holds_roles_since: None,
        };
        Instance {
            run,
            handle: None,
            since: now,
            exit_reason: None,
            signalled: BTreeSet::new(),
            idle_announced_at: None,
            failure: None,
            mismatch: None,
            output: None,
            log_tail: None,
            phase,
            checks: CheckState::default(),
            reattach_deadline: is_adopted.then(|| now + REATTACH_TIMEOUT),
            draining: Vec::new(),
            had_activity: false,
            is_scaling_down: false,
            has_unread: false,
        }
    }

    /// Records the guardian that is about to start it.
    pub(crate) fn on_spawned(&mut self, handle: GuardianHandle) {
        handle.set_nonblocking();
        self.run.guardian = Some(handle.guardian);
        self.handle = Some(handle);
    }

    /// Polls its processes; returns whether all of them have exited.
    pub(crate) fn poll_exit(
        &mut self,
        now: Instant,
        program: &Program,
        processes: &Processes,
    ) -> bool {
        let runs = |process: Option<Process>| process.is_some_and(Process::is_running);
        let guards = |guardian: Option<Process>| guardian.is_some_and(Process::has_main_thread);
        // The pipe of the reports stays open while the log's disk hangs. This is read before the reports, so that none is missed.
        let has_guardian_exited = self.exit_reason.is_some() && !guards(self.run.guardian);
        while let Some(handle) = &mut self.handle {
            match handle.poll_status() {
                GuardianStatus::Running if has_guardian_exited => self.handle = None,
                GuardianStatus::Running => return false,
                GuardianStatus::Started(main) => self.run.process = Some(main),
                GuardianStatus::NotStarted(why) => {
                    self.on_not_started(now, program, why, processes);
                }
                GuardianStatus::GuardianExited if self.is_launching() => {
                    let why = "its guardian process has ended at once".to_owned();
                    self.on_not_started(now, program, why, processes);
                }
                GuardianStatus::MainExited(exit) => {
                    self.on_main_exited(now, program, exit.how, processes);
                }
                GuardianStatus::Output(tail) => self.output = Some(tail),
                GuardianStatus::GuardianExited => self.handle = None,
            }
        }
        let is_guarded = guards(self.run.guardian);
        if self.exit_reason.is_none() && !runs(self.run.process) {
            let how = "it ended with an unknown status, because it was started before the daemon restarted";
            self.on_main_exited(now, program, how.to_owned(), processes);
        } else if self.run.guardian.is_some() && !is_guarded && !self.run.is_stopping {
            // Without its guardian, nothing reads the program's output, so the instance is replaced.
            self.failure = Some("its guardian process was killed".to_owned());
            self.run.is_stopping = true;
        }
        // The table of this step may have been read while they still ran, and not before they started.
        self.exit_reason.is_some() && !is_guarded && self.run.members(processes).is_empty()
    }

    /// For an instance that has ended, whether the end of its output is known or not needed. Otherwise it has that read from the log.
    pub(crate) fn poll_output(&mut self, store: &Store, background: &Background) -> bool {
        if self.failure.is_none() || self.output.is_some() {
            return true;
        }
        let Run {
            instance,
            log_offset,
            ..
        } = self.run;
        let tail = self.log_tail.get_or_insert_with(|| {
            let store = store.clone();
            background.run(move || store.log_tail(instance, log_offset))
        });
        self.output = tail.poll().map(Result::unwrap_or_default);
        self.output.is_some()
    }

    /// Whether its guardian has yet to say if it could start it.
    fn is_launching(&self) -> bool {
        self.run.process.is_none() && self.exit_reason.is_none()
    }

    fn on_not_started(
        &mut self,
        now: Instant,
        program: &Program,
        why: String,
        processes: &Processes,
    ) {
        // It has printed nothing, and the end of the log must not be shown as its output.
        self.output = Some(String::new());
        self.on_main_exited(now, program, why, processes);
    }

    fn on_main_exited(
        &mut self,
        now: Instant,
        program: &Program,
        how: String,
        processes: &Processes,
    ) {
        let how = match self.run.launch.limits.memory_bytes {
            Some(bytes) if cgroup::ran_out_of_memory(&self.run.mark) => {
                let limit = format!("`memory-max` is {} MiB", bytes >> 20);
                format!(
                    "{how}; the kernel has killed one of its processes for lack of memory ({limit})"
                )
            }
            _ => how,
        };
        let mut until = match self.phase {
            Phase::Draining { until } | Phase::Terminating { until, .. } => until,
            Phase::Killed => now,
            Phase::Starting { .. } | Phase::Ready { .. } => now + program.stop_within,
        };
        // An exit that the daemon has not asked for is a failure, even with code 0.
        if !std::mem::replace(&mut self.run.is_stopping, true) {
            let mut members = self.run.members(processes).into_iter();
            let has_leftovers = members.any(|stat| Some(stat.process) != self.run.process);
            self.failure = Some(if has_leftovers && how.ends_with("code 0") {
                format!(
                    "{how} and left processes behind, which were ended: a program must stay in the foreground"
                )
            } else {
                how.clone()
            });
            until = until.min(now + LEFTOVERS_STOP_TIMEOUT);
        }
        self.phase = Phase::Terminating {
            from: now,
            until: until.min(now + program.stop_within),
        };
        self.exit_reason = Some(how);
    }

    /// Whether it has all roles and claims that another instance has.
    pub(crate) fn has_roles_of(&self, other: &Instance, attached: &AttachedNodes) -> bool {
        let held = other
            .nodes(attached)
            .flat_map(|node| node.roles.iter().map(RoleName::as_str));
        let claimed = other
            .nodes(attached)
            .flat_map(|node| node.claims.iter().map(String::as_str));
        let mut names = held
            .map(|role| role.strip_prefix(WORKER_PREFIX).unwrap_or(role))
            .chain(claimed);
        names.all(|name| name.starts_with("rolecast:") || self.has_role(name, attached))
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready { .. })
    }

    /// Whether it has been ready for long enough to reset its back-off.
    pub(crate) fn is_stable(&self, now: Instant) -> bool {
        matches!(self.phase, Phase::Ready { since } if since + STABLE_AFTER <= now)
    }

    pub(crate) fn status(&self) -> ProcessStatus {
        ProcessStatus {
            instance: self.run.instance,
            pid: self.run.process.map_or(0, |process| process.pid),
            state: match self.phase {
                _ if self.run.is_stopping => State::Stopping,
                Phase::Starting { .. } => State::Starting,
                Phase::Ready { .. } => State::Ready,
                _ => State::Stopping,
            },
            version: self.run.launch.version,
            since_ms: self.run.since_ms,
            usage: None,
        }
    }

    pub(crate) fn usage(&self, processes: &Processes) -> Usage {
        let members = self.run.members(processes);
        Usage {
            memory_bytes: members
                .iter()
                .map(|stat| stat.process.resident_bytes())
                .sum(),
            cpu_ms: members.iter().map(|stat| stat.cpu_ms).sum(),
        }
    }

    /// Moves on to the next phase if it is time; returns a check that is due.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        program: &Program,
        attached: &AttachedNodes,
        processes: &Processes,
    ) -> Option<Probe> {
        let has_left = !self.draining.iter().any(|id| attached.contains_key(id));
        // The long deadline of an idle stop holds only while that is its sole reason, and a node is still at work.
        if let Phase::Draining { until } = &mut self.phase
            && (!self.is_scaling_down || has_left)
        {
            *until = (*until).min(now + program.stop_within);
        }
        match self.phase {
            Phase::Starting { .. } | Phase::Ready { .. } if self.run.is_stopping => {}
            Phase::Starting { since, .. } if self.is_launching() => {
                let within = program.ready_within;
                if since + within <= now {
                    self.failure = Some(format!(
                        "its file did not start within {within:?}: check the disk that it is on"
                    ));
                    self.stop(now, program, attached);
                }
            }
            Phase::Starting { .. } | Phase::Ready { .. } => {
                return self.check_health(now, program, attached);
            }
            Phase::Draining { until } if until <= now || has_left && !self.has_unread => {
                // It may still be processing a multicast, which the daemon cannot see.
                let from = if self.is_scaling_down {
                    now + SCALE_DOWN_EXIT_GRACE
                } else {
                    now
                };
                let until = until.min(from + program.stop_within);
                self.phase = Phase::Terminating {
                    from,
                    until: until.max(from + TERMINATE_TIMEOUT_MIN),
                };
            }
            Phase::Terminating { until, .. } if until <= now => self.phase = Phase::Killed,
            Phase::Draining { .. } | Phase::Terminating { .. } | Phase::Killed => {}
        }
        // Processes start and exit meanwhile, so each step signals again.
        match self.phase {
            // Before it has executed its file, a process has the signal handlers of its guardian.
            Phase::Terminating { from, .. } if from <= now && !self.is_launching() => {
                let signal = signal_named(&program.stop_signal).unwrap_or(Signal::SIGTERM);
                self.run.terminate(signal, processes, &mut self.signalled);
            }
            Phase::Killed => self.run.kill(processes),
            _ => {}
        }
        None
    }

    /// One of its processes speaks another protocol. An adopted instance is then cut off for good, and fails, so that the installed release replaces it.
    pub(crate) fn on_protocol_mismatch(&mut self, why: &str) {
        if self.reattach_deadline.is_some() {
            self.mismatch = Some(format!("it cannot attach to this daemon: {why}"));
        }
    }

    /// Tells its nodes to leave the mesh, after which it is terminated. Call it repeatedly: an adopted instance's nodes may not have reattached yet.
    pub(crate) fn stop(&mut self, now: Instant, program: &Program, attached: &AttachedNodes) {
        if !matches!(self.phase, Phase::Starting { .. } | Phase::Ready { .. }) {
            return;
        }
        // An instance that has failed would not finish what it has taken.
        let within = match self.failure {
            Some(_) if self.nodes(attached).next().is_some() && !program.has_server_check() => {
                program.stop_within.min(FAILED_STOP_TIMEOUT)
            }
            None if self.is_scaling_down => SCALE_DOWN_DRAIN_TIMEOUT,
            _ => program.stop_within,
        };
        self.run.is_stopping = true;
        if self.reattach_deadline.is_some_and(|until| now < until) {
            return;
        }
        // Nodes without roles stay while others finish: they may be commands that a handler runs.
        let serves = |node: &AttachedNode| !node.roles.is_empty() || !node.claims.is_empty();
        let some_serve = self.nodes(attached).any(serves);
        for (&id, node) in attached {
            // The gateway's node for an instance that only sends stays as long as the instance.
            let leaves = serves(node) || !some_serve && node.peer.acts_for.is_none();
            if node.mark.as_ref() == Some(&self.run.mark) && leaves {
                // A node that reads nothing is terminated when the time is over.
                let _ = node.peer.to_process.try_send(ToProcess::Leave(within));
                self.draining.push(id);
            }
        }
        self.phase = Phase::Draining {
            until: now + within,
        };
    }

    /// Records further deliveries to a node of the instance; returns whether a check may be among its open requests.
    ///
    /// Health checks do not count as activity for `idle-stop`.
    pub(crate) fn on_delivered(&mut self, now: Instant, deliveries: u64) -> bool {
        let checks = &mut self.checks;
        self.had_activity |= deliveries > checks.unreported;
        checks.unreported = checks.unreported.saturating_sub(deliveries);
        checks.is_request
            && (checks.is_pending || checks.answered_at.is_some_and(|at| now < at + REPORT_LAG))
    }

    /// Whether it has a request or a job to answer.
    pub(crate) fn is_busy(&self, attached: &AttachedNodes) -> bool {
        self.nodes(attached).any(|node| node.open > 0)
    }

    /// Records the outcome of a health check.
    pub(crate) fn on_check_finished(
        &mut self,
        now: Instant,
        check: &Check,
        outcome: Result<(), String>,
    ) {
        let checks = &mut self.checks;
        checks.is_pending = false;
        checks.answered_at = Some(now);
        match outcome {
            Ok(()) => {
                checks.has_passed = true;
                checks.failures = 0;
                checks.due = Some(now + check.every);
            }
            // A server has `ready-within` to come up.
            Err(error) if !checks.has_passed && !checks.is_request => {
                checks.last_error = error;
                checks.due = Some(now + check.every.min(STARTUP_CHECK_INTERVAL));
            }
            Err(error) => {
                checks.last_error = error;
                checks.failures += 1;
                // The check may not have arrived, and must not be subtracted from later deliveries.
                checks.unreported = 0;
                checks.due = Some(now + check.every.min(CHECK_RETRY_DELAY));
            }
        }
    }

    /// Updates a running instance's readiness, stops it if it has failed, and returns a check that is due.
    fn check_health(
        &mut self,
        now: Instant,
        program: &Program,
        attached: &AttachedNodes,
    ) -> Option<Probe> {
        let missing = program
            .roles
            .iter()
            .find(|role| !self.has_role(role.as_str(), attached));
        let has_check = program.has_server_check()
            || program.check.is_some() && self.holder(program, attached).is_some();
        let is_checked = !has_check || self.checks.has_passed && self.checks.failures == 0;
        self.phase = match (self.phase, missing) {
            (Phase::Ready { .. }, Some(_)) => Phase::Starting {
                since: now,
                holds_roles_since: None,
            },
            (Phase::Starting { since, .. }, Some(_)) => Phase::Starting {
                since,
                holds_roles_since: None,
            },
            (
                Phase::Starting {
                    since,
                    holds_roles_since,
                },
                None,
            ) => match holds_roles_since.unwrap_or(now) {
                holds_roles_since if is_checked && holds_roles_since + READY_DELAY <= now => {
                    Phase::Ready { since: now }
                }
                holds_roles_since => Phase::Starting {
                    since,
                    holds_roles_since: Some(holds_roles_since),
                },
            },
            (phase, _) => phase,
        };
        let is_late = matches!(self.phase, Phase::Starting { since, .. } if since + program.ready_within <= now);
        self.failure = match missing {
            _ if self.mismatch.is_some() => self.mismatch.take(),
            _ if self.checks.failures >= CHECK_FAILURES_MAX => Some(format!(
                "it failed its check {CHECK_FAILURES_MAX} times: {}",
                self.checks.last_error
            )),
            Some(role) if is_late => Some(self.why_missing(role, program.ready_within, attached)),
            None if is_late && program.has_server_check() && !self.checks.has_passed => {
                Some(format!(
                    "it did not pass its check within {:?}: {}",
                    program.ready_within, self.checks.last_error
                ))
            }
            _ => None,
        };
        if self.failure.is_some() {
            self.stop(now, program, attached);
            return None;
        }
        let is_due = !self.checks.is_pending && self.checks.due.is_none_or(|due| due <= now);
        let check = program
            .check
            .as_ref()
            .filter(|_| is_due && missing.is_none())?;
        let target = self.target(check, program, attached)?;
        self.checks.is_pending = true;
        self.checks.is_request = !program.has_server_check();
        self.checks.unreported += u64::from(self.checks.is_request);
        Some(Probe {
            mark: self.run.mark.clone(),
            target,
            within: check.within,
        })
    }

    /// The failure of an instance that lacks a role or a subscription for too long.
    fn why_missing(&self, role: &RoleName, within: Duration, attached: &AttachedNodes) -> String {
        let hold = if role.is_pattern() {
            "subscribe to"
        } else {
            "hold the role"
        };
        match self.nodes(attached).next() {
            Some(_) => format!("it did not {hold} {role} within {within:?}"),
            None => format!(
                "it did not attach within {within:?} or use ROLECAST_URL, and so does not {hold} {role}"
            ),
        }
    }

    /// The target of a check; `None` if it is a request, and the instance holds no role that takes one.
    fn target(&self, check: &Check, program: &Program, attached: &AttachedNodes) -> Option<Target> {
        Some(match check.test.clone() {
            Test::Request(request) => {
                let (node, role) = self.holder(program, attached)?;
                Target::Holder {
                    node,
                    role: role.clone(),
                    request,
                }
            }
            Test::Http { address, path } => Target::Http { address, path },
            Test::Tcp(address) => Target::Tcp(address),
            Test::Command(command) => {
                let variables = vec![
                    ("ROLECAST_INSTANCE", self.run.instance.to_string()),
                    ("ROLECAST_VERSION", self.run.launch.version.to_string()),
                ];
                let mut service = self.run.launch.service(
                    variables,
                    Purpose::Check {
                        within: check.within,
                    },
                );
                service.command = command;
                Target::Command(service)
            }
        })
    }

    /// The first of the program's roles that the instance holds, and its node.
    fn holder<'a>(
        &self,
        program: &'a Program,
        attached: &AttachedNodes,
    ) -> Option<(NodeId, &'a RoleName)> {
        program.held_roles().find_map(|role| {
            let holder = self
                .nodes(attached)
                .find(|node| node.roles.contains(role))?;
            Some((holder.node, role))
        })
    }

    fn has_role(&self, role: &str, attached: &AttachedNodes) -> bool {
        let is_match = |held: &RoleName| {
            let queue = held.as_str().strip_prefix(WORKER_PREFIX);
            // A consumer of kept messages works for a queue of its own.
            let works_for = |queue| queue == role || May::subject_of(held) == role;
            held.as_str() == role || queue.is_some_and(works_for)
        };
        self.nodes(attached).any(|node| {
            node.roles.iter().any(is_match) || node.claims.iter().any(|claim| claim == role)
        })
    }

    pub(crate) fn nodes<'a>(
        &self,
        attached: &'a AttachedNodes,
    ) -> impl Iterator<Item = &'a AttachedNode> {
        attached
            .values()
            .filter(|node| node.mark.as_ref() == Some(&self.run.mark))
    }
}

/// An instance is ready when it has held its roles for this long: by then the whole mesh knows of them, and a program that crashes on start has exited.
const READY_DELAY: Duration = Duration::from_secs(1);
/// Attached nodes look for their daemon four times a second.
const REATTACH_TIMEOUT: Duration = Duration::from_millis(1_500);
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// One lost reply does not restart a program; Kubernetes' probes have the same threshold.
const CHECK_FAILURES_MAX: u32 = 3;
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(1);
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// What a crashed main process has left behind gets this long, since it delays the restart.
const LEFTOVERS_STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// An idle instance whose nodes have left has this long to end by itself.
const SCALE_DOWN_EXIT_GRACE: Duration = Duration::from_secs(2);
const FAILED_STOP_TIMEOUT: Duration = Duration::from_secs(2);
const SCALE_DOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// A report of work that comes this soon after the answer to a check may still count that check as open.
const REPORT_LAG: Duration = Duration::from_millis(100);
/// The least time between the stop signal and SIGKILL, even if draining used up `stop-within`.
const TERMINATE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
