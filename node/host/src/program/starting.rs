//! Starts the instances of a program, and adopts those that an earlier daemon has started.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rolecast_transport::attach::SOCKET_VARIABLE;

use super::{DesiredState, ReconcileContext, Supervised, unix_ms};
use crate::control::State;
use crate::daemon::Event;
use crate::guardian::cgroup;
use crate::guardian::service::{GuardianHandle, Purpose, find_all};
use crate::guardian::tree::ProcessTable;
use crate::instance::Instance;
use crate::process::{self, Launch, MARK_VARIABLE};
use crate::scale::Scale;
use crate::settings::Program;
use crate::store::{Release, Run, SavedState, Store, Version, create_public};
use crate::tenants::Tenants;
use crate::versions::{Original, stamp};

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
            saved: None,
            save_error: None,
            limit_problem: None,
        }
    }

    /// Loads a program's state, and adopts its processes.
    pub(crate) fn open(
        name: &str,
        program: Program,
        directory: &Path,
        table: &ProcessTable,
        events: &mut Vec<Event>,
    ) -> Result<Self, String> {
        let mut this = Supervised::new(name, program.clone(), Store::new(directory, name));
        this.saved = this.store.load()?;
        let Some(saved) = this.saved.clone() else {
            this.adopt(Vec::new(), table);
            return Ok(this);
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
        this.configure(good.clone().unwrap_or_else(|| program.clone()));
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
        Ok(this)
    }

    /// Opens a program that was removed from the configuration while no daemon ran, so that its processes are stopped.
    pub(crate) fn open_removed(
        name: &str,
        directory: &Path,
        table: &ProcessTable,
    ) -> Result<Option<Self>, String> {
        let Some(saved) = Store::new(directory, name).load()? else {
            return Ok(None);
        };
        let unknown = || Program {
            command: vec![saved.release.configured],
            ..Program::default()
        };
        let program = saved.program.unwrap_or_else(unknown).without_instances();
        let removed = Supervised::open(name, program, directory, table, &mut Vec::new())?;
        Ok(Some(removed).filter(|removed| !removed.is_inactive()))
    }

    /// Adopts the stored runs, and those with a running guardian that a full disk or a crash kept from being stored.
    fn adopt(&mut self, mut runs: Vec<Run>, table: &ProcessTable) {
        let launch = self.launch();
        let own = self.store.0.to_string_lossy();
        for (guardian, label) in find_all(table) {
            let [directory, instance, mark, fingerprint] = &label[..] else {
                continue;
            };
            let stored = runs.iter().position(|run| run.mark == *mark);
            if *directory != own || stored.is_some_and(|index| runs[index].guardian.is_some()) {
                continue;
            }
            let unknown = || Run {
                mark: mark.clone(),
                instance: instance.parse().unwrap_or(1),
                // One that runs anything else is replaced.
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
        let built = self
            .configured_file()
            .and_then(|file| file.metadata().ok()?.modified().ok());
        let began = began_ms.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        if !self.originals.contains_key(&launch.version) && built.is_some() && built <= began {
            // Without an original, this cannot fail.
            let _ = self.file_to_run();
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

    /// The configured file, if the current version runs it and it is named by a path.
    pub(super) fn configured_file(&self) -> Option<PathBuf> {
        let DesiredState { program, release } = &self.desired;
        let is_run = release.current().file.is_none() && program.command[0].contains('/');
        let spelled = || program.resolved.working_dir.join(&program.command[0]);
        is_run.then(|| self.previously_resolved_file().unwrap_or_else(spelled))
    }

    /// Where the configured file was when it was resolved, if it is still there and a link on the way has been switched since.
    fn previously_resolved_file(&self) -> Option<PathBuf> {
        let DesiredState { program, release } = &self.desired;
        let home = program.resolved.home.as_ref()?;
        let spelled = program.resolved.working_dir.join(&program.command[0]);
        let has_moved = spelled.parent()?.canonicalize().ok().as_ref() != Some(home);
        Some(home.join(spelled.file_name()?))
            .filter(|file| has_moved && release.current().file.is_none() && file.exists())
    }

    /// The copy to run instead of the configured file, if that has been rebuilt since this version was superseded.
    fn file_to_run(&mut self) -> Result<Option<PathBuf>, String> {
        let (Some(file), number) = (
            self.configured_file(),
            self.desired.release.current().number,
        ) else {
            return Ok(None);
        };
        let original = self.originals.get(&number);
        if let Some(Original {
            ran,
            superseded_at: Some(_),
        }) = original
        {
            let copy = self.store.original_path(ran, &file);
            return if *ran == stamp(&file) {
                Ok(None)
            } else if copy.exists() {
                Ok(Some(copy))
            } else {
                Err(format!(
                    "{} has changed since version {number} ran, and no copy of that build was kept",
                    file.display()
                ))
            };
        }
        let known = original.map(|original| original.ran.clone());
        let ran =
            self.store
                .back_up_original(&file, self.desired.program.user.clone(), known.as_deref());
        if let Some(ran) = ran.filter(|ran| Some(ran) != known.as_ref()) {
            self.originals.insert(
                number,
                Original {
                    ran,
                    superseded_at: None,
                },
            );
            // The file was rebuilt and started without a change, which would prune the copies.
            let is_unused = |stamp: &String| self.originals.values().all(|kept| kept.ran != *stamp);
            if let Some(stamp) = known.filter(is_unused) {
                self.store.remove_original(&stamp);
            }
        }
        Ok(None)
    }

    pub(super) fn start(&mut self, cx: &mut ReconcileContext<'_>, number: u32, mut launch: Launch) {
        // The release that a link led to may have been deleted.
        if !launch.working_dir.is_dir() && self.change.is_none() {
            let mut program = self.desired.program.clone();
            program.resolve();
            self.configure(program);
            launch = self.launch();
        }
        let nanos = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos();
        let mark = format!("{}.{number}.{}.{nanos}", self.name, std::process::id());
        let file = self.file_to_run();
        let run = Run {
            cgroup: cgroup::create(&mark),
            mark,
            instance: number,
            launch,
            url: Some(cx.tenants.url().to_owned()),
            since_ms: unix_ms(),
            log_offset: self.store.log_length(number),
            ..Run::default()
        };
        let mut cgroups = self.limit(&run, cx.events);
        cgroups.extend(run.cgroup.clone());
        cx.tenants.update(&run);
        let index = self.instances.len();
        self.instances.push(Instance::new(run, false, cx.now));
        // The mark is on disk before the process exists, unless the disk is full.
        self.save(cx);
        match file.and_then(|file| self.spawn(cx, &self.instances[index].run, file, cgroups)) {
            Ok(started) => {
                let instance = &mut self.instances[index];
                instance.on_started(started);
                cx.tenants.update(&instance.run);
                cx.events.push(Event::Started {
                    program: self.name.clone(),
                    process: instance.status(),
                });
            }
            Err(why) => {
                self.instances[index].failure = Some(why);
                self.on_exited(cx, index);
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
        // Without the directory it has no log.
        let _ = create_public(&self.store.0);
        let purpose = Purpose::Program {
            log: self.store.log_path(run.instance),
            mark: run.mark.clone(),
            cgroups,
        };
        let mut service = run.launch.service(variables, purpose);
        if let Some(file) = file.or_else(|| self.previously_resolved_file()) {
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
