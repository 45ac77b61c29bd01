//! One running process of a program, from its start to its end.
//!
//! ```text
//! Starting ◄──► Ready        it holds its roles and answers its check, or does not any longer
//!     └────┬──────┘
//!       Leaving              its nodes finish what they have taken
//!     Terminating            SIGTERM
//!        Killed              SIGKILL
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rolecast::{NodeId, RoleName};
use rolecast_membership::WORKER_PREFIX;
use rolecast_transport::attach::ToProcess;
use tokio::sync::mpsc;

use crate::control::{ProcessStatus, State};
use crate::settings::{Check, Program};
use crate::store::Run;

/// A process that the daemon has started or found again.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) run: Run,
    /// Whether this process of the daemon started it, and so is told when it ends.
    pub(crate) is_child: bool,
    /// Why the daemon stops it, if that is for a failure.
    pub(crate) failure: Option<String>,
    phase: Phase,
    checks: Checks,
    /// Until when the nodes of a process that was found again may still attach.
    attaches_until: Option<Instant>,
    /// The connections of the nodes that were told to leave.
    leaving: Vec<u64>,
    /// Whether it was given work since the last step.
    pub(crate) has_worked: bool,
    /// Whether it is stopped only because it seemed idle. It may then finish what it has taken, however long that is.
    pub(crate) is_spare: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// `well_since`: since when it holds its roles.
    Starting {
        since: Instant,
        well_since: Option<Instant>,
    },
    Ready {
        since: Instant,
    },
    Leaving {
        until: Instant,
    },
    Terminating {
        until: Instant,
    },
    Killed,
}

#[derive(Debug, Default)]
struct Checks {
    /// `None` means at once.
    due: Option<Instant>,
    is_pending: bool,
    has_passed: bool,
    /// How many have failed in a row.
    failures: u32,
    last_error: String,
    /// How many were sent and are not among the deliveries that the instance has reported.
    unreported: u64,
    answered_at: Option<Instant>,
}

/// A node that is attached to the daemon.
#[derive(Debug)]
pub(crate) struct Attached {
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
    pub(crate) to_process: mpsc::Sender<ToProcess>,
}

/// The attached nodes, by the number of their connection.
pub(crate) type Attachments = BTreeMap<u64, Attached>;

/// A check that is to be sent.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) mark: String,
    pub(crate) node: NodeId,
    pub(crate) role: RoleName,
    pub(crate) check: Check,
}

impl Instance {
    pub(crate) fn new(run: Run, is_child: bool, now: Instant) -> Self {
        let phase = Phase::Starting {
            since: now,
            well_since: None,
        };
        Instance {
            run,
            is_child,
            failure: None,
            phase,
            checks: Checks::default(),
            attaches_until: (!is_child).then(|| now + ATTACH_AGAIN_WITHIN),
            leaving: Vec::new(),
            has_worked: false,
            is_spare: false,
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready { .. })
    }

    /// Whether it has been ready for so long that earlier failures do not count any longer.
    pub(crate) fn is_proven(&self, now: Instant) -> bool {
        matches!(self.phase, Phase::Ready { since } if since + PROVEN_AFTER <= now)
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
        }
    }

    /// Moves on to the next phase if it is time; returns a check that is due.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        program: &Program,
        attached: &Attachments,
    ) -> Option<Probe> {
        if let Phase::Leaving { until } = &mut self.phase
            && !self.is_spare
        {
            *until = (*until).min(now + program.stop_within);
        }
        match self.phase {
            Phase::Starting { .. } | Phase::Ready { .. } if self.run.is_stopping => {}
            Phase::Starting { .. } | Phase::Ready { .. } => {
                return self.watch(now, program, attached);
            }
            Phase::Leaving { until }
                if until <= now || !self.leaving.iter().any(|id| attached.contains_key(id)) =>
            {
                self.signal(Signal::SIGTERM);
                self.phase = Phase::Terminating {
                    until: until
                        .min(now + program.stop_within)
                        .max(now + TERMINATE_WITHIN_MIN),
                };
            }
            Phase::Terminating { until } if until <= now => {
                self.signal(Signal::SIGKILL);
                self.phase = Phase::Killed;
            }
            // A signal is not sent if the process cannot be looked up at that moment.
            Phase::Killed => self.signal(Signal::SIGKILL),
            Phase::Leaving { .. } | Phase::Terminating { .. } => {}
        }
        None
    }

    /// Has its nodes leave the mesh, after which it is terminated. It must be called again until they can be told.
    pub(crate) fn stop(&mut self, now: Instant, program: &Program, attached: &Attachments) {
        if !matches!(self.phase, Phase::Starting { .. } | Phase::Ready { .. }) {
            return;
        }
        // An instance that has failed would not finish what it has taken.
        let within = match self.failure {
            Some(_) => program.stop_within.min(FAILED_STOP_WITHIN),
            None if self.is_spare => SPARE_STOP_WITHIN,
            None => program.stop_within,
        };
        self.run.is_stopping = true;
        if self.attaches_until.is_some_and(|until| now < until) {
            return;
        }
        // Nodes without roles stay while others finish: they may be commands that a handler runs.
        let serves = |node: &Attached| !node.roles.is_empty() || !node.claims.is_empty();
        let some_serve = self.nodes(attached).any(serves);
        for (&id, node) in attached {
            if node.mark.as_ref() == Some(&self.run.mark) && serves(node) == some_serve {
                // A node that reads nothing is terminated when the time is over.
                let _ = node.to_process.try_send(ToProcess::Leave(within));
                self.leaving.push(id);
            }
        }
        self.phase = Phase::Leaving {
            until: now + within,
        };
        self.advance(now, program, attached);
    }

    /// Takes in that a node of the instance has had further deliveries; returns whether a check may be among its open requests.
    ///
    /// The daemon's checks are no work.
    pub(crate) fn on_delivered(&mut self, now: Instant, deliveries: u64) -> bool {
        let checks = &mut self.checks;
        self.has_worked |= deliveries > checks.unreported;
        checks.unreported = checks.unreported.saturating_sub(deliveries);
        checks.is_pending || checks.answered_at.is_some_and(|at| now < at + REPORT_LAG)
    }

    /// Whether it has a request or a job to answer.
    pub(crate) fn is_busy(&self, attached: &Attachments) -> bool {
        self.nodes(attached).any(|node| node.open > 0)
    }

    /// Takes in the outcome of a check.
    pub(crate) fn on_checked(&mut self, now: Instant, check: &Check, outcome: Result<(), String>) {
        let checks = &mut self.checks;
        (checks.is_pending, checks.answered_at) = (false, Some(now));
        match outcome {
            Ok(()) => {
                (checks.has_passed, checks.failures) = (true, 0);
                checks.due = Some(now + check.every);
            }
            Err(error) => {
                (checks.last_error, checks.failures) = (error, checks.failures + 1);
                // It may not have arrived.
                checks.unreported = 0;
                checks.due = Some(now + check.every.min(CHECK_AGAIN_AFTER));
            }
        }
    }

    /// Follows whether a running instance is well.
    fn watch(&mut self, now: Instant, program: &Program, attached: &Attachments) -> Option<Probe> {
        let missing = program.roles.iter().find(|role| !self.has(role, attached));
        let probe = self.probe(program, attached);
        let is_checked = probe.is_none() || self.checks.has_passed && self.checks.failures == 0;
        self.phase = match (self.phase, missing) {
            (Phase::Ready { .. }, Some(_)) => Phase::Starting {
                since: now,
                well_since: None,
            },
            (Phase::Starting { since, .. }, Some(_)) => Phase::Starting {
                since,
                well_since: None,
            },
            (Phase::Starting { since, well_since }, None) => match well_since.unwrap_or(now) {
                well_since if is_checked && well_since + SETTLE <= now => {
                    Phase::Ready { since: now }
                }
                well_since => Phase::Starting {
                    since,
                    well_since: Some(well_since),
                },
            },
            (phase, _) => phase,
        };
        let is_late = matches!(self.phase, Phase::Starting { since, .. } if since + program.ready_within <= now);
        self.failure = match missing {
            _ if self.checks.failures >= CHECK_FAILURES_MAX => Some(format!(
                "it failed its check {CHECK_FAILURES_MAX} times: {}",
                self.checks.last_error
            )),
            Some(role) if is_late => Some(match self.nodes(attached).next() {
                Some(_) => format!(
                    "it did not hold the role {role} within {:?}",
                    program.ready_within
                ),
                None => format!(
                    "it did not attach within {:?}, and so does not hold the role {role}",
                    program.ready_within
                ),
            }),
            _ => None,
        };
        if self.failure.is_some() {
            self.stop(now, program, attached);
            return None;
        }
        let is_due = !self.checks.is_pending && self.checks.due.is_none_or(|due| due <= now);
        let probe = probe.filter(|_| is_due && missing.is_none())?;
        self.checks.is_pending = true;
        self.checks.unreported += 1;
        Some(probe)
    }

    /// The check, if there is one and the instance holds a role that takes requests.
    fn probe(&self, program: &Program, attached: &Attachments) -> Option<Probe> {
        let check = program.check.as_ref()?;
        program.roles.iter().find_map(|role| {
            let holder = self
                .nodes(attached)
                .find(|node| node.roles.contains(role))?;
            Some(Probe {
                mark: self.run.mark.clone(),
                node: holder.node,
                role: role.clone(),
                check: check.clone(),
            })
        })
    }

    fn has(&self, role: &RoleName, attached: &Attachments) -> bool {
        let role = role.as_str();
        let is_it = |held: &RoleName| {
            held.as_str() == role || held.as_str().strip_prefix(WORKER_PREFIX) == Some(role)
        };
        self.nodes(attached).any(|node| {
            node.roles.iter().any(is_it) || node.claims.iter().any(|claim| claim == role)
        })
    }

    fn nodes<'a>(&self, attached: &'a Attachments) -> impl Iterator<Item = &'a Attached> {
        attached
            .values()
            .filter(|node| node.mark.as_ref() == Some(&self.run.mark))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(process) = self.run.process {
            process.signal_group(signal);
        }
    }
}

/// An instance is ready when it has held its roles for this long: by then the whole mesh knows of them, and a program that ends at once has ended.
const SETTLE: Duration = Duration::from_secs(1);
/// Attached nodes look for their daemon four times a second.
const ATTACH_AGAIN_WITHIN: Duration = Duration::from_millis(1_500);
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// One lost reply does not restart a program; Kubernetes' probes have the same threshold.
const CHECK_FAILURES_MAX: u32 = 3;
const CHECK_AGAIN_AFTER: Duration = Duration::from_secs(1);
const FAILED_STOP_WITHIN: Duration = Duration::from_secs(2);
const SPARE_STOP_WITHIN: Duration = Duration::from_secs(24 * 3_600);
/// A report of work that comes this soon after the answer to a check may still count that check as open.
const REPORT_LAG: Duration = Duration::from_millis(100);
/// SIGTERM gets this long even if leaving took all the time.
const TERMINATE_WITHIN_MIN: Duration = Duration::from_secs(1);
