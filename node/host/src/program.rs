//! One program: it compares the instances that run with those that should, and takes one step towards them.
//!
//! Every command only changes what should run.
//! An instance that runs anything else is replaced, one after the other: its successor starts beside it, and it stops when that one is ready.
//! If a successor fails, what should run is set back, and the same rule brings back the instances that were replaced already.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;
use rolecast::RoleName;
use rolecast_transport::attach::SOCKET_VARIABLE;
use tokio::sync::oneshot;

use crate::control::{Action, Answer, Exit, State, Status};
use crate::daemon::Event;
use crate::instance::{Attachments, Instance, Probe};
use crate::process::{self, Launch, MARK_VARIABLE};
use crate::scale::{Load, Scale};
use crate::settings::{Program, Settings};
use crate::store::{FORMAT, Release, Run, Saved, Store, Version};

/// A program and its instances.
#[derive(Debug)]
pub(crate) struct Supervised {
    name: String,
    store: Store,
    wanted: Wanted,
    stopped: bool,
    scale: Scale,
    last_version: u32,
    instances: Vec<Instance>,
    /// For the instances that have failed lately, by number.
    backoffs: BTreeMap<u32, Backoff>,
    change: Option<Change>,
    /// Since when it waits for a program that it needs, and for which.
    waiting: Option<(Instant, String)>,
    restarts: u64,
    last_exit: Option<Exit>,
    state: (State, u64),
    saved: Option<Saved>,
    /// Why the state is not on disk.
    unsaved: Option<String>,
}

/// What should run.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Wanted {
    program: Program,
    release: Release,
}

/// A change for whose end a command waits.
#[derive(Debug)]
struct Change {
    /// What should run if the change fails.
    before: Wanted,
    /// Whether a successor starts beside the instance that it replaces, even if the program has no roles.
    overlaps: bool,
    /// Set when it has failed; the command is answered when the program is back.
    failure: Option<String>,
    answer: oneshot::Sender<Answer>,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    pause: Duration,
    until: Instant,
}

/// What a step needs of the daemon, and what it leaves for the daemon to do.
pub(crate) struct Step<'a> {
    pub(crate) now: Instant,
    pub(crate) settings: &'a Settings,
    pub(crate) attached: &'a Attachments,
    /// The queues in which jobs wait for a worker.
    pub(crate) backlogs: &'a BTreeSet<String>,
    pub(crate) events: &'a mut Vec<Event>,
    pub(crate) probes: &'a mut Vec<Probe>,
}

impl Supervised {
    /// Reads a program's state, and finds its processes again. An error is a sentence.
    pub(crate) fn open(name: &str, program: Program, directory: &Path) -> Result<Self, String> {
        let store = Store::new(directory, name);
        let saved = store.load()?;
        let release = Release {
            configured: program.command[0].clone(),
            versions: vec![Version {
                number: 1,
                ..Version::default()
            }],
            generation: 0,
        };
        let mut this = Supervised {
            name: name.to_owned(),
            store,
            wanted: Wanted {
                program: program.clone(),
                release,
            },
            stopped: false,
            scale: Scale::new(Instant::now(), 0),
            last_version: 1,
            instances: Vec::new(),
            backoffs: BTreeMap::new(),
            change: None,
            waiting: None,
            restarts: 0,
            last_exit: None,
            state: (State::Starting, unix_ms()),
            saved: saved.clone(),
            unsaved: None,
        };
        if let Some(saved) = saved {
            (this.stopped, this.last_version) = (saved.stopped, saved.last_version);
            this.wanted.release = saved.release;
            this.configure(program);
            let same_boot = saved.boot == process::boot_id();
            let runs = saved.runs.into_iter().filter(|_| same_boot);
            this.instances = runs
                .map(|run| Instance::new(run, false, Instant::now()))
                .collect();
            let runs = this.instances.iter().map(|instance| &instance.run);
            let running = runs
                .filter(|run| !run.is_stopping)
                .map(|run| run.instance)
                .max();
            this.scale = Scale::new(Instant::now(), running.unwrap_or(0));
        }
        Ok(this)
    }

    /// The same for a program that has gone from the configuration while the daemon was away: its processes are stopped.
    pub(crate) fn open_removed(name: &str, directory: &Path) -> Result<Option<Self>, String> {
        let saved = Store::new(directory, name).load()?;
        let Some(saved) = saved.filter(|saved| !saved.runs.is_empty()) else {
            return Ok(None);
        };
        let program = Program {
            command: vec![saved.release.configured],
            instances: 0,
            ..Program::default()
        };
        Supervised::open(name, program, directory).map(Some)
    }

    pub(crate) fn program(&self) -> &Program {
        &self.wanted.program
    }

    pub(crate) fn state(&self) -> State {
        self.state.0
    }

    /// Whether other programs can rely on it: its least number of instances are ready, of whichever version.
    pub(crate) fn is_serving(&self) -> bool {
        let has = |number| {
            self.instances
                .iter()
                .any(|i| i.run.instance == number && i.is_ready())
        };
        self.count() > 0 && (1..=self.wanted.program.instances).all(has)
    }

    /// The roles for which it would be started. A program that keeps failing or waiting leaves that to other machines.
    pub(crate) fn offered_roles(&self) -> &[RoleName] {
        let program = &self.wanted.program;
        let is_long = |(since, _): &(Instant, String)| since.elapsed() > program.ready_within;
        let keeps_failing = self
            .backoffs
            .values()
            .any(|backoff| backoff.pause >= PAUSE_LONG);
        let is_stuck = self.state() == State::Failing && keeps_failing
            || self.waiting.as_ref().is_some_and(is_long);
        match program.is_on_demand && !self.stopped && !is_stuck {
            true => &program.roles,
            false => &[],
        }
    }

    /// Whether an instance waits for a program that it needs.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether it would get another instance if jobs waited.
    pub(crate) fn may_grow(&self) -> bool {
        self.count() > 0 && self.wanted.program.instances < self.wanted.program.instances_max()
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
    pub(crate) fn is_idle(&self) -> bool {
        self.instances.is_empty() && self.change.is_none()
    }

    /// The users that its processes run as, or should.
    pub(crate) fn users(&self) -> impl Iterator<Item = &str> {
        let running = self
            .instances
            .iter()
            .map(|instance| &instance.run.launch.user);
        running
            .chain([&self.wanted.program.user])
            .flatten()
            .map(String::as_str)
    }

    /// The run that a process with this group or this mark belongs to.
    pub(crate) fn run_of(&self, group: Option<i32>, mark: Option<&str>) -> Option<&Run> {
        let mut runs = self.instances.iter().map(|instance| &instance.run);
        runs.find(|run| {
            Some(run.mark.as_str()) == mark || run.process.is_some_and(|p| Some(p.pid) == group)
        })
    }

    pub(crate) fn status(&self) -> Status {
        let program = &self.wanted.program;
        let ready = self.instances.iter().filter(|instance| instance.is_ready());
        let instances = program.instances.max(self.count());
        Status {
            program: self.name.clone(),
            state: self.state.0,
            instances,
            ready: u32::try_from(ready.count()).expect("instances are few"),
            version: self.committed().release.present().number,
            since_ms: self.state.1,
            restarts: self.restarts,
            last_exit: self.last_exit.clone(),
            roles: program.roles.iter().map(ToString::to_string).collect(),
            processes: self.instances.iter().map(Instance::status).collect(),
            logs: (1..=program.instances_max())
                .map(|number| self.store.log_path(number))
                .collect(),
        }
    }

    /// Reserves the number of a version, and says where its file goes.
    pub(crate) fn next_version(&mut self) -> (u32, Store) {
        self.last_version += 1;
        (self.last_version, self.store.clone())
    }

    /// Why the program cannot be changed so at this moment.
    pub(crate) fn refusal(&self, action: &Action) -> Option<String> {
        let name = &self.name;
        match action {
            Action::Stop => None,
            _ if self.change.is_some() => Some(format!(
                "{name} is being changed by another command: wait until that has ended"
            )),
            Action::Deploy { .. } | Action::Revert if self.stopped => Some(format!(
                "{name} is stopped, so no version can be tried: `rolecast start {name}` starts it"
            )),
            Action::Revert if self.wanted.release.versions.len() < 2 => {
                Some(format!("{name} has no earlier version"))
            }
            _ => None,
        }
    }

    /// Begins a change. `version` is the number of a deployed version, whose file is in the store.
    pub(crate) fn begin(&mut self, action: Action, version: u32, answer: oneshot::Sender<Answer>) {
        if let Some(refusal) = self.refusal(&action) {
            return drop(answer.send(Err(refusal)));
        }
        if let Some(change) = self.change.take() {
            if change.can_go_back() {
                self.wanted = change.before;
            }
            drop(
                change
                    .answer
                    .send(Err(format!("{} was stopped by another command", self.name))),
            );
        }
        let overlaps = matches!(action, Action::Deploy { .. } | Action::Revert);
        self.await_change(overlaps, answer);
        self.stopped = action == Action::Stop;
        // A version is tried even if the program is idle.
        self.scale.wake(Instant::now());
        let release = &mut self.wanted.release;
        match action {
            Action::Start | Action::Stop => {}
            Action::Restart => release.generation += 1,
            Action::Revert => drop(release.versions.pop()),
            Action::Deploy { file, data } => {
                let present = release.present().clone();
                release.versions.push(Version {
                    number: version,
                    file: file.or(present.file),
                    data: data.or(present.data),
                });
                release
                    .versions
                    .drain(..release.versions.len().saturating_sub(VERSIONS_KEPT));
            }
        }
    }

    /// Begins to run as the reloaded configuration says. No other change may be under way.
    pub(crate) fn reconfigure(&mut self, program: Program, answer: oneshot::Sender<Answer>) {
        self.await_change(false, answer);
        // Other roles or another check are tried on a successor, so that a mistake in them ends no instance that works.
        let before = &self.wanted.program;
        if (&before.roles, &before.check) != (&program.roles, &program.check) {
            self.wanted.release.generation += 1;
        }
        if before.instances > 0 {
            self.scale.wake(Instant::now());
        }
        self.configure(program);
    }

    pub(crate) fn on_checked(&mut self, now: Instant, mark: &str, outcome: &Result<(), String>) {
        let instance = self
            .instances
            .iter_mut()
            .find(|instance| instance.run.mark == mark);
        if let Some(instance) = instance {
            let check = self.wanted.program.check.clone().unwrap_or_default();
            instance.on_checked(now, &check, outcome.clone());
        }
    }

    /// Takes in that a child has ended, if it is an instance of this program.
    pub(crate) fn on_child_ended(&mut self, step: &mut Step<'_>, pid: i32, how: &str) {
        let is_it =
            |i: &Instance| i.is_child && i.run.process.is_some_and(|process| process.pid == pid);
        if let Some(place) = self.instances.iter().position(is_it) {
            self.on_ended(step, place, how);
        }
    }

    /// Takes a step towards what should run. `awaited` is a program that it needs and that is not ready.
    pub(crate) fn step(&mut self, step: &mut Step<'_>, awaited: Option<&str>) {
        let is_gone = |i: &Instance| {
            !i.is_child && !i.run.process.is_some_and(|process| process.is_running())
        };
        while let Some(place) = self.instances.iter().position(is_gone) {
            self.on_ended(
                step,
                place,
                "it ended, and only the daemon that started it could have known how",
            );
        }
        self.follow_load(step);
        self.advance_instances(step);
        let waited_since = self.waiting.take().map(|(since, _)| since);
        let mut is_done = true;
        for number in 1..=self.count() {
            is_done &= self.step_instance(step, number, (is_done, awaited));
        }
        if let Some((since, other)) = &mut self.waiting {
            *since = waited_since.unwrap_or(*since);
            if *since + self.wanted.program.ready_within <= step.now {
                let why = format!("it needs the program {other}, which is not ready");
                self.fail_change(&why);
            }
        }
        is_done &= self.instances.len() == self.count() as usize;
        self.conclude(step, is_done);
    }

    fn follow_load(&mut self, step: &Step<'_>) {
        let (count, program) = (self.count(), &self.wanted.program);
        let mut load = Load {
            is_steady: self.state() == State::Ready && self.change.is_none(),
            has_backlog: program
                .roles
                .iter()
                .any(|role| step.backlogs.contains(role.as_str())),
            has_work: self.change.is_some() || self.state() == State::Starting,
            are_all_busy: true,
            is_last_busy: false,
        };
        for instance in &mut self.instances {
            let is_busy = instance.is_busy(step.attached);
            load.has_work |= std::mem::take(&mut instance.has_worked) || is_busy;
            load.are_all_busy &= is_busy || self.change.is_some();
            load.is_last_busy |= is_busy && instance.run.instance == count;
        }
        self.scale.follow(step.now, program, load);
        let count = self.count();
        self.backoffs.retain(|number, _| *number <= count);
    }

    fn advance_instances(&mut self, step: &mut Step<'_>) {
        let (count, wanted) = (self.count(), self.launch(step.settings));
        let before = self.committed().program.clone();
        let follows_load =
            self.change.is_none() && !self.stopped && self.wanted.program.is_elastic();
        for instance in &mut self.instances {
            // An instance that is about to be replaced is judged by the settings with which it was started.
            let program = if instance.run.launch == wanted {
                &self.wanted.program
            } else {
                &before
            };
            let is_surplus = instance.run.instance > count && !instance.run.is_stopping;
            instance.is_spare = follows_load && (instance.is_spare || is_surplus);
            if instance.run.instance > count || instance.run.is_stopping {
                instance.stop(step.now, program, step.attached);
            }
            let was_ready = instance.is_ready();
            step.probes
                .extend(instance.advance(step.now, program, step.attached));
            if instance.is_ready() && !was_ready {
                step.events.push(Event::Ready {
                    program: self.name.clone(),
                    process: instance.status(),
                });
            }
            if instance.is_proven(step.now) && instance.run.launch == wanted {
                self.backoffs.remove(&instance.run.instance);
            }
            // A log that has been deleted needs no rotation.
            let _ = self.store.rotate_log(instance.run.instance);
        }
    }

    /// Takes a step for one instance number; returns whether exactly the wanted process runs there, and is ready.
    ///
    /// A running process is only replaced in its turn, which is when all lower numbers are done.
    fn step_instance(
        &mut self,
        step: &mut Step<'_>,
        number: u32,
        (is_turn, awaited): (bool, Option<&str>),
    ) -> bool {
        let launch = self.launch(step.settings);
        let overlaps = !self.wanted.program.roles.is_empty()
            || self.change.as_ref().is_some_and(|change| change.overlaps);
        let here = self
            .instances
            .iter_mut()
            .filter(|instance| instance.run.instance == number);
        let (current, mut others): (Vec<_>, Vec<_>) =
            here.partition(|i| i.run.launch == launch && !i.run.is_stopping);
        let stop_others = |others: &mut Vec<&mut Instance>| {
            for other in others {
                other.stop(step.now, &self.wanted.program, step.attached);
            }
        };
        if let Some(current) = current.first() {
            if current.is_ready() {
                stop_others(&mut others);
            }
            return current.is_ready() && others.is_empty();
        }
        let is_paused = self
            .backoffs
            .get(&number)
            .is_some_and(|backoff| step.now < backoff.until);
        // A spare instance has left its roles, or is about to, so a message must not wait for its end.
        others.retain(|other| !other.is_spare);
        let is_stopping = others.iter().any(|other| other.run.is_stopping);
        if is_paused || is_stopping || !others.is_empty() && !is_turn {
            return false;
        }
        if let Some(awaited) = awaited {
            self.waiting = Some((step.now, awaited.to_owned()));
        } else if others.is_empty() || overlaps {
            self.start(step, number, launch);
        } else {
            stop_others(&mut others);
        }
        false
    }

    fn start(&mut self, step: &mut Step<'_>, number: u32, launch: Launch) {
        let nanos = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos();
        let mark = format!("{}.{number}.{}.{nanos}", self.name, std::process::id());
        let variables = [
            (
                SOCKET_VARIABLE,
                step.settings.socket.to_string_lossy().into_owned(),
            ),
            (MARK_VARIABLE, mark.clone()),
            ("ROLECAST_PROGRAM", self.name.clone()),
            ("ROLECAST_INSTANCE", number.to_string()),
            ("ROLECAST_VERSION", launch.version.to_string()),
        ];
        // A process that fails at once is never seen running.
        let _ = self.store.rotate_log(number);
        let log = self.store.open_log(number);
        let log_offset = log.as_ref().map_or(0, |(_, length)| *length);
        let run = Run {
            mark,
            instance: number,
            launch: launch.clone(),
            process: None,
            since_ms: unix_ms(),
            log_offset,
            is_stopping: false,
        };
        self.instances.push(Instance::new(run, true, step.now));
        // The mark is on disk before the process exists, so that no crash of the daemon leaves a process that the next one cannot find.
        self.save(step);
        let log = log.map_err(|error| {
            format!(
                "its log {} cannot be opened: {error}",
                self.store.log_path(number).display()
            )
        });
        let place = self.instances.len() - 1;
        match log.and_then(|(log, _)| launch.spawn(&variables, log)) {
            Ok(process) => {
                self.instances[place].run.process = Some(process);
                step.events.push(Event::Started {
                    program: self.name.clone(),
                    process: self.instances[place].status(),
                });
            }
            Err(why) => self.on_ended(step, place, &why),
        }
    }

    /// Cleans up after an instance that has ended or could not start.
    fn on_ended(&mut self, step: &mut Step<'_>, place: usize, how: &str) {
        let instance = self.instances.remove(place);
        let (program, process) = (self.name.clone(), instance.status());
        let left_some = process::kill_marked(&instance.run.mark);
        instance.signal(Signal::SIGKILL);
        let reason = match instance.failure {
            Some(failure) => failure,
            None if instance.run.is_stopping => {
                return step.events.push(Event::Stopped { program, process });
            }
            None if left_some && how.ends_with("code 0") => format!(
                "{how} and left processes behind, which were killed: a program must stay in the foreground"
            ),
            None => how.to_owned(),
        };
        let number = instance.run.instance;
        let output = self.store.last_lines(number, instance.run.log_offset);
        let exit = Exit {
            reason,
            output,
            at_ms: unix_ms(),
        };
        self.restarts += 1;
        let pause = self
            .backoffs
            .get(&number)
            .map_or(PAUSE_MIN, |backoff| PAUSE_MAX.min(2 * backoff.pause));
        self.backoffs.insert(
            number,
            Backoff {
                pause,
                until: step.now + pause,
            },
        );
        if number <= self.count() && instance.run.launch == self.launch(step.settings) {
            self.fail_change(&exit.to_string());
        }
        step.events.push(Event::Failed {
            program,
            process,
            exit: exit.clone(),
        });
        self.last_exit = Some(exit);
    }

    fn await_change(&mut self, overlaps: bool, answer: oneshot::Sender<Answer>) {
        self.backoffs.clear();
        self.waiting = None;
        self.change = Some(Change {
            before: self.wanted.clone(),
            overlaps,
            failure: None,
            answer,
        });
    }

    /// Sets back what should run. The command is answered at once if there is nothing to go back to, or if going back fails too.
    fn fail_change(&mut self, why: &str) {
        let Some(mut change) = self.change.take() else {
            return;
        };
        let name = &self.name;

        let goes_back = change.before != self.wanted && change.can_go_back();
        let failure = match change.failure.take() {
            Some(failure) => format!("{failure}; but that fails too: {why}"),
            None if goes_back => {
                self.wanted = change.before.clone();
                let version = self.wanted.release.present().number;
                change.failure = Some(format!(
                    "{name} stays as it was, at version {version}, because the new process failed: {why}"
                ));
                self.change = Some(change);
                return;
            }
            None => format!("{name} is not ready, and the daemon keeps trying: {why}"),
        };
        drop(change.answer.send(Err(failure)));
    }

    /// Ends a step: notes the state, writes it to disk, and answers the command if its change is complete.
    fn conclude(&mut self, step: &mut Step<'_>, is_done: bool) {
        let launch = self.launch(step.settings);
        let is_outdated = |instance: &Instance| instance.run.launch != launch;
        let state = match self.count() {
            0 if is_done && self.wanted.program.is_on_demand && !self.stopped => State::Idle,
            0 if is_done => State::Stopped,
            0 => State::Stopping,
            _ if is_done => State::Ready,
            _ if self.instances.iter().any(is_outdated) => State::Replacing,
            _ if self.waiting.is_some() => State::Waiting,
            _ if !self.backoffs.is_empty() => State::Failing,
            _ => State::Starting,
        };
        if state != self.state.0 {
            self.state = (state, unix_ms());
        }
        let change = self.change.take_if(|_| is_done);
        self.save(step);
        if let Some(change) = change {
            if let Some(unsaved) = &self.unsaved {
                return drop(change.answer.send(Err(unsaved.clone())));
            }
            let versions = self.wanted.release.versions.iter();
            self.store.keep_versions(
                &versions
                    .filter_map(|version| version.file.as_deref())
                    .collect::<Vec<_>>(),
            );
            drop(
                change
                    .answer
                    .send(change.failure.map_or_else(|| Ok(vec![self.status()]), Err)),
            );
        }
    }

    /// Writes the state if it has changed. A version is written only when its change is complete.
    fn save(&mut self, step: &mut Step<'_>) {
        let saved = Saved {
            format: FORMAT,
            boot: process::boot_id(),
            stopped: self.stopped,
            release: self.committed().release.clone(),
            last_version: self.last_version,
            runs: self
                .instances
                .iter()
                .map(|instance| instance.run.clone())
                .collect(),
        };
        let is_saved = self.saved.as_ref() == Some(&saved);
        let Err(error) = (if is_saved {
            Ok(())
        } else {
            self.store.save(&saved)
        }) else {
            (self.saved, self.unsaved) = (Some(saved), None);
            return;
        };
        let why = format!(
            "the state of {} cannot be written, so a restart of the daemon would undo the last changes: {error}",
            self.name
        );
        if self.unsaved.replace(why.clone()).is_none() {
            step.events.push(Event::Warning(why));
        }
    }

    /// Takes over a program's settings. Deployed files stand in for one configured file only.
    fn configure(&mut self, program: Program) {
        let release = &mut self.wanted.release;
        if release.configured != program.command[0] {
            self.last_version += 1;
            let data = release.present().data.clone();
            release.versions = vec![Version {
                number: self.last_version,
                file: None,
                data,
            }];
            release.configured.clone_from(&program.command[0]);
        }
        self.wanted.program = program;
    }

    /// What ran before the change that is under way.
    fn committed(&self) -> &Wanted {
        self.change
            .as_ref()
            .map_or(&self.wanted, |change| &change.before)
    }

    /// How many instances should run.
    fn count(&self) -> u32 {
        if self.stopped {
            0
        } else {
            self.scale.count(&self.wanted.program)
        }
    }

    fn launch(&self, settings: &Settings) -> Launch {
        let Wanted { program, release } = &self.wanted;
        let version = release.present();
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let mut launch = Launch {
            command: program.command.clone(),
            env: program.env.clone(),
            user: program.user.clone(),
            working_dir: settings.working_dir.clone(),
            version: version.number,
            generation: release.generation,
            may: program.may.clone().into(),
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

impl Change {
    /// A program that a reload adds has nothing to go back to, and is tried again like any that fails.
    fn can_go_back(&self) -> bool {
        self.before.program.instances > 0
    }
}

impl Release {
    fn present(&self) -> &Version {
        self.versions.last().expect("a release has a version")
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

const VERSIONS_KEPT: usize = 3;
/// The pause before a failed instance starts again; it doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause after the fourth failure in a row.
const PAUSE_LONG: Duration = Duration::from_millis(800);
const PAUSE_MAX: Duration = Duration::from_secs(30);
