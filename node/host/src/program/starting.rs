//! Starts the instances of a program, and adopts those that an earlier daemon has started.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rolecast_transport::attach::SOCKET_VARIABLE;

use super::files::{Build, StartBasis, StartFiles};
use super::saving::Saver;
use super::{DesiredState, ReconcileContext, Supervised, unix_ms};
use crate::background::{Background, Pending, detach};
use crate::control::{Exit, State};
use crate::daemon::Event;
use crate::guardian::cgroup;
use crate::guardian::service::{GuardianHandle, Purpose, find_all};
use crate::guardian::tree::ProcessTable;
use crate::instance::Instance;
use crate::process::{self, Launch, MARK_VARIABLE};
use crate::scale::Scale;
use crate::settings::Program;
use crate::store::{Release, Run, SavedState, Store, Version};
use crate::tenants::Tenants;
use crate::versions::Original;

/// The reading of files for a start.
#[derive(Debug)]
pub(super) struct Preparation {
    basis: StartBasis,
    files: Pending<Result<StartFiles, String>>,
}

/// Its result, which serves one step.
pub(super) struct Prepared {
    basis: StartBasis,
    files: Result<StartFiles, String>,
}

impl Supervised {
    /// A program that has not run.
    fn new(name: &str, program: Program, store: Store) -> Self {
        let release = Release {
            configured: program.command[0].clone(),
            home: program.resolved.home.clone(),
            versions: vec![Version {
                number: 1,
                ..Version::default()
            }],
            generation: 0,
        };
        Supervised {
            name: name.to_owned(),
            store,
            desired: DesiredState { program, release },
            rejected: None,
            is_meshed: false,
            originals: BTreeMap::new(),
            stopped: false,
            stops: 0,
            is_shutting_down: false,
            scale: Scale::new(Instant::now(), 0),
            last_version: 1,
            instances: Vec::new(),
            backoffs: BTreeMap::new(),
            change: None,
            waiting: None,
            restarts: 0,
            last_exit: None,
            state: State::Starting,
            state_since_ms: unix_ms(),
            saver: Saver::default(),
            state_problem: None,
            preparation: None,
            reservations: Arc::default(),
            limit_problem: None,
        }
    }

    /// Loads a program's state, and adopts its processes. Blocks.
    pub(crate) fn open(
        name: &str,
        program: Program,
        directory: &Path,
        table: &ProcessTable,
        events: &mut Vec<Event>,
    ) -> Self {
        let mut this = Supervised::new(name, program.clone(), Store::new(directory, name));
        match this.store.load() {
            Ok(saved) => this.saver.saved = saved,
            Err(why) => {
                let reason = this.store.unusable(&why, true);
                events.push(Event::Warning(format!("{name} is not started: {reason}")));
                this.state_problem = Some(Exit {
                    reason,
                    output: String::new(),
                    at_ms: unix_ms(),
                });
            }
        }
        let Some(saved) = this.saver.saved.clone() else {
            this.adopt(Vec::new(), table);
            return this;
        };
        let SavedState {
            boot,
            release,
            runs,
            program: good,
            rejected,
            ..
        } = saved;
        this.stopped = saved.stopped;
        this.last_version = saved.last_version;
        this.is_meshed = saved.is_meshed;
        this.originals = saved.originals;
        this.desired.release = release;
        // Adoption compares the processes with the stored settings. Those from the file are applied afterwards, as a change.
        this.configure(good.clone().unwrap_or_else(|| program.clone()));
        // After a reboot the stored processes are gone, and their ids may belong to others.
        this.adopt(
            if boot == process::boot_id() {
                runs
            } else {
                Vec::new()
            },
            table,
        );
        // Under systemd before 254, the unit turns the controllers off when the daemon stops.
        for run in Vec::from_iter(this.runs().cloned()) {
            this.limit(&run, events);
        }
        if rejected.as_ref() == Some(&program) {
            this.rejected = rejected;
            events.push(Event::Warning(format!(
                "{name} runs with its former settings, because a reload of those in the file has failed; `rolecast reload` tries them again"
            )));
        } else if this.desired.program != program
            && !this.instances.is_empty()
            && program.instances > 0
        {
            this.reconfigure(program, None);
        } else {
            this.configure(program);
        }
        this
    }

    /// Opens a program that was removed from the configuration while no daemon ran, if it has processes to be stopped. Blocks.
    pub(crate) fn open_removed(
        name: &str,
        directory: &Path,
        table: &ProcessTable,
        events: &mut Vec<Event>,
    ) -> Option<Self> {
        let store = Store::new(directory, name);
        let unknown = |file| Program {
            command: vec![file],
            ..Program::default()
        };
        let program = match store.load().transpose()? {
            Ok(saved) => saved
                .program
                .unwrap_or_else(|| unknown(saved.release.configured)),
            Err(why) => {
                events.push(Event::Warning(store.unusable(&why, false)));
                unknown(name.to_owned())
            }
        };
        let program = program.without_instances();
        let removed = Supervised::open(name, program, directory, table, &mut Vec::new());
        Some(removed).filter(|removed| !removed.is_inactive())
    }

    /// Adopts the stored runs, and those with a running guardian that a full or slow disk or a crash kept from being stored.
    fn adopt(&mut self, mut runs: Vec<Run>, table: &ProcessTable) {
        let launch = self.launch();
        let own = self.store.0.to_string_lossy();
        for (guardian, label) in find_all(table) {
            let [directory, instance, mark, fingerprint] = &label[..] else {
                continue;
            };
            let stored = runs.iter().position(|run| run.mark == *mark);
            if *directory != own || stored.is_some_and(|index| runs[index].process.is_some()) {
                continue;
            }
            let unknown = || Run {
                mark: mark.clone(),
                instance: instance.parse().unwrap_or(1),
                // No release has version 0, so an instance that runs anything else counts as outdated and is replaced.
                launch: Launch {
                    version: if launch.fingerprint() == *fingerprint {
                        launch.version
                    } else {
                        0
                    },
                    ..launch.clone()
                },
                since_ms: unix_ms(),
                ..Run::default()
            };
            let run = stored.map_or_else(unknown, |index| runs.remove(index));
            let children = table.children(guardian.pid).iter().map(|stat| stat.process);
            // A guardian also inherits orphans, so the main process is its oldest child.
            let process = children.min_by_key(|child| (child.start_time, child.pid));
            runs.push(Run {
                guardian: Some(guardian),
                process,
                ..run
            });
        }
        let running = runs.iter().filter(|run| !run.is_stopping);
        let count = running.clone().map(|run| run.instance).max();
        let began_ms = running
            .filter(|run| run.launch == launch)
            .map(|run| run.since_ms)
            .min();
        self.scale = Scale::new(Instant::now(), count.unwrap_or(0));
        self.instances = runs
            .into_iter()
            .map(|run| Instance::new(run, true, Instant::now()))
            .collect();
        // A file that is older than the instances is the build that they run.
        let basis = self.start_basis();
        let built = basis
            .configured_file()
            .and_then(|file| file.metadata().ok()?.modified().ok());
        let began = began_ms.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        if !self.originals.contains_key(&launch.version)
            && built.is_some()
            && built <= began
            && let Ok(build) = basis.build(&self.store)
        {
            self.record_build(&build);
        }
    }

    /// Registers the adopted instances with the gateway, and replaces those that expect it at another address.
    pub(crate) fn register_tenants(&mut self, tenants: &Tenants) {
        self.runs().for_each(|run| tenants.update(run));
        let has_moved = |run: &Run| run.url.as_deref().is_some_and(|url| url != tenants.url());
        if self.is_meshed && self.runs().any(has_moved) {
            self.desired.release.generation += 1;
        }
    }

    /// Records which build of the configured file the current version runs.
    fn record_build(&mut self, build: &Build) {
        let Some(ran) = build.ran.clone() else {
            return;
        };
        let original = Original {
            ran,
            superseded_at: None,
        };
        let former = self
            .originals
            .insert(self.desired.release.current().number, original);
        // The file was rebuilt and started without a change, which would prune the copies.
        let is_unused =
            |former: &Original| self.originals.values().all(|kept| kept.ran != former.ran);
        if let Some(former) = former.filter(is_unused) {
            let store = self.store.clone();
            detach(move || store.remove_original(&former.ran));
        }
    }

    /// The files for the starts of this step, if they have been read.
    pub(super) fn poll_preparation(&mut self) -> Option<Prepared> {
        let files = self.preparation.as_mut()?.files.poll()?;
        Some(Prepared {
            basis: self.preparation.take()?.basis,
            files: files.and_then(|files| files),
        })
    }

    fn prepare(&mut self, background: &Background) {
        if self.preparation.is_none() {
            let basis = self.start_basis();
            let store = self.store.clone();
            self.preparation = Some(Preparation {
                basis: basis.clone(),
                files: background.run(move || basis.read(&store)),
            });
        }
    }

    /// Starts an instance if its files have been read, and otherwise has them read for a later step.
    pub(super) fn start(
        &mut self,
        cx: &mut ReconcileContext<'_>,
        number: u32,
        prepared: Option<&Prepared>,
    ) {
        // The desired state may have changed while the files were read, and then they are read again.
        let Some(prepared) = prepared.filter(|prepared| prepared.basis == self.start_basis())
        else {
            return self.prepare(cx.background);
        };
        let (file, log_offset) = match &prepared.files {
            Ok(StartFiles::Moved(resolved)) => {
                self.move_to(resolved.clone());
                return self.prepare(cx.background);
            }
            Ok(StartFiles::Found {
                build,
                log_offsets,
                uid,
            }) => {
                self.record_build(build);
                cx.uids.extend(self.desired.program.user.clone().zip(*uid));
                (Ok(build.file.clone()), log_offsets[number as usize - 1])
            }
            Err(why) => (Err(why.clone()), 0),
        };
        let nanos = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos();
        let mark = format!("{}.{number}.{}.{nanos}", self.name, std::process::id());
        let run = Run {
            cgroup: cgroup::create(&mark),
            mark,
            instance: number,
            launch: self.launch(),
            url: Some(cx.tenants.url().to_owned()),
            since_ms: unix_ms(),
            log_offset,
            ..Run::default()
        };
        let mut cgroups = self.limit(&run, cx.events);
        cgroups.extend(run.cgroup.clone());
        // The gateway has to know the instance before the process can send its first request.
        cx.tenants.update(&run);
        let spawned = file.and_then(|file| self.spawn(cx, &run, file, cgroups));
        let mut instance = Instance::new(run, false, cx.now);
        match spawned {
            Ok(guardian) => {
                instance.on_spawned(guardian);
                cx.tenants.update(&instance.run);
                self.instances.push(instance);
            }
            Err(why) => {
                // It takes the path of any instance that has failed, with its back-off and the rollback of a change.
                instance.failure = Some(why);
                self.instances.push(instance);
                self.on_exited(cx, self.instances.len() - 1);
            }
        }
    }

    /// Sets an instance's limits, or says once why that fails; returns the further cgroups that it has to enter.
    fn limit(&mut self, run: &Run, events: &mut Vec<Event>) -> Vec<PathBuf> {
        let (cgroups, result) = cgroup::limit(&run.mark, run.launch.limits);
        if let (None, Err(why)) = (&self.limit_problem, &result) {
            events.push(Event::Warning(format!("{}: {why}", self.name)));
        }
        self.limit_problem = result.err();
        cgroups
    }

    fn spawn(
        &self,
        cx: &ReconcileContext<'_>,
        run: &Run,
        file: Option<PathBuf>,
        cgroups: Vec<PathBuf>,
    ) -> Result<GuardianHandle, String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let mut variables = vec![
            (SOCKET_VARIABLE, text(&cx.settings.socket)),
            (MARK_VARIABLE, run.mark.clone()),
            ("ROLECAST_PROGRAM", self.name.clone()),
            ("ROLECAST_INSTANCE", run.instance.to_string()),
            ("ROLECAST_VERSION", run.launch.version.to_string()),
        ];
        // A program that has been given another gateway keeps it.
        if !run.launch.env.contains_key("ROLECAST_URL") {
            variables.push(("ROLECAST_URL", cx.tenants.url().to_owned()));
            variables.push(("ROLECAST_TOKEN", cx.tenants.token(&run.mark)));
        }
        let purpose = Purpose::Program {
            log: self.store.log_path(run.instance),
            mark: run.mark.clone(),
            cgroups,
        };
        let mut service = run.launch.service(variables, purpose);
        if let Some(file) = file {
            service.command[0] = text(&file);
        }
        service.start(&[
            text(&self.store.0),
            run.instance.to_string(),
            run.mark.clone(),
            run.launch.fingerprint(),
        ])
    }
}
