//! Reconciles one program: compares the running instances with the desired state, and takes one step towards it.
//!
//! Commands only change the desired state.
//! Outdated instances are replaced one at a time: a successor starts beside its predecessor, or after that has exited.
//! If a successor fails, the desired state is rolled back, and the same rule restores the instances that were already replaced.
//!
//! `change.rs` has the commands, and `starting.rs` starts and adopts instances.
//! A step never waits for a disk: `files.rs` reads and `saving.rs` writes in the background.

mod change;
mod files;
mod saving;
mod starting;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rolecast::{NodeId, RoleName};

use self::change::Change;
pub(crate) use self::files::ChangeFiles;
use self::saving::Saver;
use self::starting::{Preparation, Prepared};
use crate::admission::Uids;
use crate::background::Background;
use crate::checks::Probe;
use crate::control::{Exit, State, Status};
use crate::daemon::Event;
use crate::guardian::cgroup;
use crate::instance::{AttachedNodes, Instance, Processes};
use crate::process::Launch;
use crate::scale::{Load, Scale};
use crate::settings::{Program, Replace, Settings, Test};
use crate::store::{Release, Run, Store, Version};
use crate::tenants::Tenants;
use crate::versions::Original;

/// A program and its instances.
#[derive(Debug)]
pub(crate) struct Supervised {
    name: String,
    store: Store,
    desired: DesiredState,
    /// The settings of a reload that was rolled back.
    rejected: Option<Program>,
    /// Whether an instance has attached or used the gateway.
    is_meshed: bool,
    originals: BTreeMap<u32, Original>,
    stopped: bool,
    /// How many commands have stopped it.
    stops: u64,
    /// Whether it is stopped only because the daemon ends its container.
    pub(crate) is_shutting_down: bool,
    scale: Scale,
    last_version: u32,
    instances: Vec<Instance>,
    /// The restart back-off of each recently failed instance, by number.
    backoffs: BTreeMap<u32, Backoff>,
    change: Option<Change>,
    /// Since when it waits for a program that it needs, and for which.
    waiting: Option<(Instant, String)>,
    restarts: u64,
    last_exit: Option<Exit>,
    state: State,
    /// When it entered that state, in milliseconds since 1970.
    state_since_ms: u64,
    saver: Saver,
    /// Why its stored state cannot be read. It then starts nothing, which might be the wrong version, and leaves the file as it is.
    state_problem: Option<Exit>,
    /// The reading of files for the next start.
    preparation: Option<Preparation>,
    /// Has a clone for each command whose files are being read or copied.
    reservations: Arc<()>,
    /// Why the limits of its latest instance do not apply.
    limit_problem: Option<String>,
}

/// What should run.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DesiredState {
    program: Program,
    release: Release,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    delay: Duration,
    until: Instant,
}

/// What a step needs of the daemon, and what it leaves for the daemon to do.
pub(crate) struct ReconcileContext<'a> {
    pub(crate) now: Instant,
    pub(crate) settings: &'a Settings,
    pub(crate) attached: &'a AttachedNodes,
    pub(crate) tenants: &'a Tenants,
    pub(crate) processes: &'a Processes,
    pub(crate) background: &'a Background,
    pub(crate) uids: &'a mut Uids,
    /// The queues in which jobs wait for a worker.
    pub(crate) backlogs: &'a BTreeSet<String>,
    pub(crate) events: &'a mut Vec<Event>,
    pub(crate) probes: &'a mut Vec<Probe>,
}

impl Supervised {
    pub(crate) fn program(&self) -> &Program {
        &self.desired.program
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// Whether other programs can rely on it: its minimum number of instances are ready, of any version.
    pub(crate) fn is_serving(&self) -> bool {
        let has = |number| {
            self.instances
                .iter()
                .any(|i| i.run.instance == number && i.is_ready())
        };
        self.count() > 0 && (1..=self.desired.program.instances).all(has)
    }

    /// The roles for which it would be started. A program that keeps failing or waiting leaves that to other machines.
    pub(crate) fn offered_roles(&self) -> impl Iterator<Item = &RoleName> {
        let program = &self.desired.program;
        let is_long = |(since, _): &(Instant, String)| since.elapsed() > program.ready_within;
        let keeps_failing = self
            .backoffs
            .values()
            .any(|backoff| backoff.delay >= BACKOFF_CRASH_LOOP);
        let is_stuck = self.state() == State::Failing && keeps_failing
            || self.waiting.as_ref().is_some_and(is_long)
            || self.state_problem.is_some();
        let is_offered =
            program.is_on_demand && !self.stopped && !self.is_shutting_down && !is_stuck;
        program.held_roles().filter(move |_| is_offered)
    }

    /// Whether an instance waits for a program that it needs.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether it would get another instance if jobs waited.
    pub(crate) fn can_scale_up(&self) -> bool {
        self.count() > 0 && self.desired.program.instances < self.desired.program.instances_max()
    }

    /// Starts it if it runs on demand.
    pub(crate) fn wake(&mut self, now: Instant) {
        self.scale.wake(now);
    }

    /// The instance with this mark, if it is one of this program.
    pub(crate) fn instance_mut(&mut self, mark: &str) -> Option<&mut Instance> {
        self.instances
            .iter_mut()
            .find(|instance| instance.run.mark == mark)
    }

    /// Whether nothing runs and no command waits.
    pub(crate) fn is_inactive(&self) -> bool {
        self.instances.is_empty() && self.change.is_none()
    }

    /// The users that its processes run as, or should.
    pub(crate) fn users(&self) -> impl Iterator<Item = &str> {
        let running = self
            .instances
            .iter()
            .map(|instance| &instance.run.launch.user);
        running
            .chain([&self.desired.program.user])
            .flatten()
            .map(String::as_str)
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = &Run> + Clone {
        self.instances.iter().map(|instance| &instance.run)
    }

    /// Whether all its instances are to stop, and some still run.
    pub(crate) fn is_stopping_all(&self) -> bool {
        self.count() == 0 && !self.instances.is_empty()
    }

    /// The nodes of the instances that are being stopped as idle, or are about to be.
    pub(crate) fn idle_stopping_nodes<'a>(
        &'a self,
        attached: &'a AttachedNodes,
    ) -> impl Iterator<Item = NodeId> {
        let retiring = self
            .instances
            .iter()
            .filter(|instance| instance.idle_announced_at.is_some());
        retiring
            .flat_map(|instance| instance.nodes(attached))
            .map(|node| node.node)
    }

    pub(crate) fn status(&self) -> Status {
        let program = &self.desired.program;
        let ready = self.instances.iter().filter(|instance| instance.is_ready());
        let instances = program.instances.max(self.count());
        Status {
            program: self.name.clone(),
            state: self.state,
            instances,
            ready: u32::try_from(ready.count()).expect("a program's instances fit a u32"),
            version: self.committed().release.current().number,
            since_ms: self.state_since_ms,
            restarts: self.restarts,
            last_exit: (self.state_problem.as_ref().or(self.last_exit.as_ref())).cloned(),
            roles: program.roles.iter().map(ToString::to_string).collect(),
            processes: self.started().map(Instance::status).collect(),
            logs: (1..=program.instances_max())
                .map(|number| self.store.log_path(number))
                .collect(),
            limit_problem: self.limit_problem.clone(),
            disk_problem: self.saver.problem.clone(),
        }
    }

    /// The instances that have a main process.
    fn started(&self) -> impl Iterator<Item = &Instance> {
        let instances = self.instances.iter();
        instances.filter(|instance| instance.run.process.is_some())
    }

    pub(crate) fn status_with_usage(&self, processes: &Processes) -> Status {
        let mut status = self.status();
        for (process, instance) in status.processes.iter_mut().zip(self.started()) {
            process.usage = Some(instance.usage(processes));
        }
        status
    }

    /// Whether its stored state could be read.
    pub(crate) fn is_loaded(&self) -> bool {
        self.state_problem.is_none()
    }

    pub(crate) fn on_check_finished(
        &mut self,
        now: Instant,
        mark: &str,
        outcome: &Result<(), String>,
    ) {
        let instance = self
            .instances
            .iter_mut()
            .find(|instance| instance.run.mark == mark);
        if let Some(instance) = instance {
            let check = self.desired.program.check.clone().unwrap_or_default();
            instance.on_check_finished(now, &check, outcome.clone());
        }
    }

    /// Takes one step towards the desired state.
    ///
    /// `pending_dependency` is a program in its `after` that is not ready. It `is_needed` while a program that depends on it is being stopped.
    pub(crate) fn reconcile(
        &mut self,
        cx: &mut ReconcileContext<'_>,
        pending_dependency: Option<&str>,
        is_needed: bool,
    ) {
        self.poll_instances(cx);
        self.autoscale(cx);
        self.advance_instances(cx, is_needed);
        // Without its stored state the right version is unknown, so instances may be stopped but none is started.
        if self.state_problem.is_some() {
            let is_done = self.runs().all(|run| run.instance <= self.count());
            return self.finish_step(cx, is_done);
        }
        let prepared = self.poll_preparation();
        // `reconcile_instance` sets `waiting` again if it still applies, and the wait then keeps its original start.
        let waited_since = self.waiting.take().map(|(since, _)| since);
        let mut is_done = true;
        for number in 1..=self.count() {
            is_done &=
                self.reconcile_instance(cx, number, is_done, pending_dependency, prepared.as_ref());
        }
        if let Some((since, other)) = &mut self.waiting {
            *since = waited_since.unwrap_or(*since);
            if *since + self.desired.program.ready_within <= cx.now {
                let why = format!("it needs the program {other}, which is not ready");
                self.fail_change(cx, &why);
            }
        }
        // Surplus instances have to exit before the desired state is reached.
        is_done &= self.instances.len() == self.count() as usize;
        self.finish_step(cx, is_done);
    }

    /// Notices the instances that have started or ended.
    fn poll_instances(&mut self, cx: &mut ReconcileContext<'_>) {
        let mut index = 0;
        while let Some(instance) = self.instances.get_mut(index) {
            let had_started = instance.run.process.is_some();
            let has_ended = instance.poll_exit(cx.now, &self.desired.program, cx.processes);
            if !had_started && instance.run.process.is_some() {
                cx.events.push(Event::Started {
                    program: self.name.clone(),
                    process: instance.status(),
                });
            }
            if has_ended && instance.poll_output(&self.store, cx.background) {
                self.on_exited(cx, index);
            } else {
                index += 1;
            }
        }
    }

    fn autoscale(&mut self, cx: &ReconcileContext<'_>) {
        let count = self.count();
        let program = &self.desired.program;
        let mut load = Load {
            is_steady: self.state() == State::Ready && self.change.is_none(),
            has_backlog: program
                .roles
                .iter()
                .any(|role| cx.backlogs.contains(role.as_str())),
            has_work: self.change.is_some() || self.state() == State::Starting,
            are_all_busy: true,
            is_last_busy: false,
        };
        for instance in &mut self.instances {
            let is_busy = instance.is_busy(cx.attached);
            load.has_work |= std::mem::take(&mut instance.had_activity) || is_busy;
            load.are_all_busy &= is_busy || self.change.is_some();
            load.is_last_busy |= is_busy && instance.run.instance == count;
        }
        self.scale.adjust(cx.now, program, load);
        let count = self.count();
        self.backoffs.retain(|number, _| *number <= count);
    }

    fn advance_instances(&mut self, cx: &mut ReconcileContext<'_>, is_needed: bool) {
        let count = self.count();
        let desired = self.launch();
        let previous = self.committed().program.clone();
        let follows_load = self.change.is_none()
            && !self.stopped
            && !self.is_shutting_down
            && self.desired.program.is_elastic();
        for instance in &mut self.instances {
            // An instance that is about to be replaced is judged by the settings with which it was started.
            let program = if instance.run.launch == desired {
                &self.desired.program
            } else {
                &previous
            };
            let is_surplus = instance.run.instance > count && !instance.run.is_stopping;
            instance.is_scaling_down = follows_load && (instance.is_scaling_down || is_surplus);
            if !instance.run.is_stopping {
                let since = instance.idle_announced_at.unwrap_or(cx.now);
                instance.is_scaling_down &= is_surplus;
                instance.idle_announced_at =
                    (instance.is_scaling_down && count == 0).then_some(since);
            }
            let is_announced = instance
                .idle_announced_at
                .is_none_or(|since| since + IDLE_STOP_NOTICE <= cx.now);
            // The last instances stay while a program that depends on them is still being stopped.
            if instance.run.is_stopping || is_surplus && is_announced && !(is_needed && count == 0)
            {
                instance.stop(cx.now, program, cx.attached);
            }
            self.is_meshed |= instance.nodes(cx.attached).next().is_some();
            instance.has_unread = cx.tenants.has_unread(&instance.run.mark);
            let was_ready = instance.is_ready();
            cx.probes
                .extend(instance.advance(cx.now, program, cx.attached, cx.processes));
            if instance.is_ready() && !was_ready {
                cx.events.push(Event::Ready {
                    program: self.name.clone(),
                    process: instance.status(),
                });
            }
            if instance.is_stable(cx.now) && instance.run.launch == desired {
                self.backoffs.remove(&instance.run.instance);
            }
        }
    }

    /// Reconciles one instance number; returns whether only the desired process runs there, and is ready.
    ///
    /// A running process is replaced only if `may_replace`, which holds when all lower numbers are done.
    fn reconcile_instance(
        &mut self,
        cx: &mut ReconcileContext<'_>,
        number: u32,
        may_replace: bool,
        pending_dependency: Option<&str>,
        prepared: Option<&Prepared>,
    ) -> bool {
        let launch = self.launch();
        let overlaps = self.starts_first();
        // The first instance tries the version for all: the others are replaced only when it is done.
        let probation = self
            .change
            .as_ref()
            .filter(|_| number == 1 && !overlaps)
            .and_then(|change| change.probation(&self.desired));
        let in_slot = self
            .instances
            .iter_mut()
            .filter(|instance| instance.run.instance == number);
        let (current, mut others): (Vec<_>, Vec<_>) =
            in_slot.partition(|i| i.run.launch == launch && !i.run.is_stopping);
        let stop_others = |others: &mut Vec<&mut Instance>| {
            for other in others {
                other.stop(cx.now, &self.desired.program, cx.attached);
            }
        };
        if let Some(current) = current.first() {
            // Without `roles`, a successor is up when it holds its predecessor's roles.
            let has_roles = !self.desired.program.roles.is_empty()
                || current.since + self.desired.program.ready_within.min(ROLE_TAKEOVER_TIMEOUT)
                    <= cx.now
                || others
                    .iter()
                    .all(|other| current.has_roles_of(other, cx.attached));
            if current.is_ready() && has_roles {
                stop_others(&mut others);
            }
            let is_on_probation = probation
                .is_some_and(|began| began <= current.since && cx.now < current.since + PROBATION);
            return current.is_ready() && others.is_empty() && !is_on_probation;
        }
        let is_backing_off = self
            .backoffs
            .get(&number)
            .is_some_and(|backoff| cx.now < backoff.until);
        // An instance that is scaled down has left its roles, or is about to, so a message must not wait for its exit.
        others.retain(|other| !other.is_scaling_down);
        let is_stopping = others.iter().any(|other| other.run.is_stopping);
        if is_backing_off || is_stopping || !others.is_empty() && !may_replace {
            return false;
        }
        if let Some(pending_dependency) = pending_dependency {
            self.waiting = Some((cx.now, pending_dependency.to_owned()));
        } else if others.is_empty() || overlaps {
            self.start(cx, number, prepared);
        } else {
            stop_others(&mut others);
        }
        false
    }

    /// Whether a successor starts beside the instance that it replaces. A program that is not in the mesh may need a port or a file to itself, and one whose port is checked does.
    fn starts_first(&self) -> bool {
        let program = &self.desired.program;
        let has_port = (program.check.as_ref())
            .is_some_and(|check| matches!(check.test, Test::Http { .. } | Test::Tcp(_)));
        let default = self.is_meshed && !has_port || !program.roles.is_empty();
        program
            .replace
            .map_or(default, |replace| replace == Replace::StartFirst)
    }

    /// Cleans up after an instance that has ended or could not start.
    fn on_exited(&mut self, cx: &mut ReconcileContext<'_>, index: usize) {
        let instance = self.instances.remove(index);
        let program = self.name.clone();
        let process = instance.status();
        cx.tenants.remove(&instance.run.mark);
        cgroup::remove(&instance.run.mark);
        let Some(reason) = instance.failure else {
            return cx.events.push(Event::Stopped { program, process });
        };
        let number = instance.run.instance;
        let output = last_lines(&instance.output.unwrap_or_default());
        let exit = Exit {
            reason,
            output,
            at_ms: unix_ms(),
        };
        self.restarts += 1;
        let delay = self
            .backoffs
            .get(&number)
            .map_or(BACKOFF_MIN, |backoff| BACKOFF_MAX.min(2 * backoff.delay));
        self.backoffs.insert(
            number,
            Backoff {
                delay,
                until: cx.now + delay,
            },
        );
        // The failure of an outdated or surplus instance says nothing about the change.
        if number <= self.count() && instance.run.launch == self.launch() {
            self.fail_change(cx, &exit.to_string());
        }
        cx.events.push(Event::Failed {
            program,
            process,
            exit: exit.clone(),
        });
        self.last_exit = Some(exit);
    }

    /// Updates the state, completes the change if it is done, and has both saved.
    fn finish_step(&mut self, cx: &mut ReconcileContext<'_>, is_done: bool) {
        let launch = self.launch();
        let is_outdated = |instance: &Instance| instance.run.launch != launch;
        let state = match self.count() {
            _ if self.start_refusal().is_some() => State::Failing,
            0 if is_done && self.desired.program.is_on_demand && !self.stopped => State::Idle,
            0 if is_done => State::Stopped,
            0 => State::Stopping,
            _ if is_done => State::Ready,
            _ if self.instances.iter().any(is_outdated) => State::Replacing,
            _ if self.waiting.is_some() => State::Waiting,
            _ if !self.backoffs.is_empty() => State::Failing,
            _ => State::Starting,
        };
        if state != self.state {
            self.state = state;
            self.state_since_ms = unix_ms();
        }
        for instance in &self.instances {
            match instance.exit_reason {
                None => cx.tenants.update(&instance.run),
                Some(_) => cx.tenants.remove(&instance.run.mark),
            }
        }
        if let Some(change) = self.change.take_if(|_| is_done) {
            self.commit_change(change);
        }
        self.save(cx.background, cx.events);
    }

    /// Why it starts no instance although it should.
    fn start_refusal(&self) -> Option<&Exit> {
        let is_wanted = !self.stopped && self.desired.program.instances > 0;
        self.state_problem.as_ref().filter(|_| is_wanted)
    }

    /// The desired state before the change that is under way.
    fn committed(&self) -> &DesiredState {
        self.change
            .as_ref()
            .map_or(&self.desired, |change| &change.previous)
    }

    /// How many instances should run.
    fn count(&self) -> u32 {
        if self.stopped || self.is_shutting_down {
            0
        } else {
            self.scale.count(&self.desired.program)
        }
    }

    fn launch(&self) -> Launch {
        let DesiredState { program, release } = &self.desired;
        let version = release.current();
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let mut launch = Launch {
            command: program.command.clone(),
            env: program.env.clone(),
            user: program.user.clone(),
            working_dir: program.resolved.working_dir.clone(),
            version: version.number,
            generation: release.generation,
            may: program.may.clone().into(),
            limits: program.limits,
        };
        if let Some(file) = &version.file {
            launch.command[0] = text(file);
        }
        launch.env.extend(
            version
                .data
                .as_deref()
                .map(|data| ("ROLECAST_DATA".to_owned(), text(data))),
        );
        launch
    }
}

impl Release {
    fn current(&self) -> &Version {
        self.versions
            .last()
            .expect("a release always keeps at least one version")
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// After a stop-first deploy, the new version must run for this long before the deploy succeeds.
const PROBATION: Duration = Duration::from_secs(5);
/// How long a successor without `roles` is given to take up those of its predecessor.
const ROLE_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the mesh is notified before an idle instance is stopped.
const IDLE_STOP_NOTICE: Duration = Duration::from_secs(1);
/// The first back-off before a failed instance restarts; it doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The back-off after the fourth failure in a row.
const BACKOFF_CRASH_LOOP: Duration = Duration::from_millis(800);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The last lines of an output that are not empty.
fn last_lines(output: &str) -> String {
    const LINES: usize = 5;
    // The stack of a crash in Node.js follows its error, and would push that out.
    let lines = output
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with("    at "));
    let lines: Vec<&str> = lines.collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}
