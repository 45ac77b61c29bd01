//! Reading the configuration again, and applying what differs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;

use super::requests::outcome_of;
use super::{Event, Hooks, Supervisor};
use crate::admission::{Uids, uids_of, users_of};
use crate::background::Pending;
use crate::control::Response;
use crate::guardian::tree::ProcessTable;
use crate::program::Supervised;
use crate::settings::Settings;

/// The configuration, as it is read for a reload.
pub struct Reloaded {
    /// What the daemon applies itself.
    pub settings: Settings,
    /// The keys that have changed, and that only a restart applies.
    pub restart_keys: Vec<String>,
}

/// What a reload has done outside the daemon.
#[derive(Debug, Default)]
pub struct ReloadedKeys {
    /// What was applied: `tokens`, `certificate`.
    pub applied: Vec<String>,
    /// Why the rest was not.
    pub failures: Vec<String>,
}

/// The reloads that were asked for. They read their files one after the other, so that the last one counts.
#[derive(Default)]
pub(super) struct Reloads {
    pub(super) waiting: VecDeque<oneshot::Sender<Response>>,
    /// The files for the first of them.
    reading: Option<Pending<(ReloadedKeys, Result<Configuration, String>)>>,
}

/// All that a reload needs from the disk and the name service.
struct Configuration {
    reloaded: Reloaded,
    users: BTreeSet<u32>,
    uids: Uids,
    /// The programs that were added, or whose state could not be read before.
    opened: BTreeMap<String, Supervised>,
}

impl Configuration {
    /// Blocks. `loaded` names the programs whose state the daemon has.
    fn read(
        hooks: &dyn Hooks,
        current: &Settings,
        loaded: &BTreeSet<String>,
    ) -> Result<Self, String> {
        let reloaded = hooks.read_settings()?;
        let settings = &reloaded.settings;
        if (&settings.socket, &settings.directory) != (&current.socket, &current.directory) {
            return Err(
                "`attach` and `state-dir` change only with a restart of the daemon".to_owned(),
            );
        }
        settings.check_system()?;
        let users = users_of(settings)?;
        let mut opened = BTreeMap::new();
        for (name, program) in &settings.programs {
            if !loaded.contains(name) {
                // It is opened without instances, so that `apply` finds a difference and starts it as a change.
                let program = program.without_instances();
                let table = ProcessTable::read();
                let supervised =
                    Supervised::open(name, program, &settings.directory, &table, &mut Vec::new());
                opened.insert(name.clone(), supervised);
            }
        }
        Ok(Configuration {
            users,
            uids: uids_of(settings, &opened),
            opened,
            reloaded,
        })
    }
}

impl Supervisor {
    /// Applies the reload whose files have been read, and has those of the next one read.
    pub(super) fn advance_reloads(&mut self) {
        if let Some(read) = self.reloads.reading.as_mut().and_then(Pending::poll) {
            self.reloads.reading = None;
            let (keys, configuration) =
                read.unwrap_or_else(|why| (ReloadedKeys::default(), Err(why)));
            let reply = self
                .reloads
                .waiting
                .pop_front()
                .expect("a reload stays in `waiting` while its files are read");
            self.reload(keys, configuration, reply);
        }
        if self.reloads.reading.is_none() && !self.reloads.waiting.is_empty() {
            let hooks = Arc::clone(&self.hooks);
            let current = self.settings.clone();
            let loaded = self
                .programs
                .iter()
                .filter(|(_, program)| program.is_loaded());
            let loaded = BTreeSet::from_iter(loaded.map(|(name, _)| name.clone()));
            self.reloads.reading = Some(self.background.run(move || {
                let keys = hooks.reload_keys();
                (keys, Configuration::read(&*hooks, &current, &loaded))
            }));
        }
    }

    /// Answers when every program that differs has been changed.
    ///
    /// The tokens, the certificate and the configuration are independent, so that no broken file keeps a leaked token in use.
    fn reload(
        &mut self,
        keys: ReloadedKeys,
        configuration: Result<Configuration, String>,
        reply: oneshot::Sender<Response>,
    ) {
        let ReloadedKeys {
            applied,
            mut failures,
        } = keys;
        let changes = configuration.and_then(|configuration| self.apply(configuration));
        let changes = changes.unwrap_or_else(|why| {
            failures.push(if applied.is_empty() {
                format!("nothing was changed: {why}")
            } else {
                format!("the configuration was not applied: {why}")
            });
            Vec::new()
        });
        let mut note = String::new();
        if !applied.is_empty() {
            note = format!("; applied all the same: the {}", applied.join(" and the "));
            self.events.push(Event::Applied(applied.clone()));
        }
        self.last_reload.applied = applied;
        self.tasks.spawn(async move {
            let outcome = outcome_of(changes, failures).await;
            drop(reply.send(outcome.map_err(|why| why + &note)));
        });
    }

    fn apply(
        &mut self,
        configuration: Configuration,
    ) -> Result<Vec<oneshot::Receiver<Response>>, String> {
        // This is the last point of failure, so a refused configuration changes nothing.
        if let Some(why) = self.programs.values().find_map(Supervised::why_busy) {
            return Err(why);
        }
        let Reloaded {
            settings,
            restart_keys,
        } = configuration.reloaded;
        self.programs.extend(configuration.opened);
        let mut changes = Vec::new();
        for (name, supervised) in &mut self.programs {
            let program = settings.programs.get(name).cloned();
            let program = program.unwrap_or_else(|| supervised.program().without_instances());
            if program != *supervised.program() {
                let (reply, response) = oneshot::channel();
                supervised.reconfigure(program, Some(reply));
                changes.push(response);
            }
        }
        self.operators.send_replace(settings.operators.clone());
        self.settings = settings;
        self.admissions.users = configuration.users;
        self.admissions.uids.extend(configuration.uids);
        self.evict_unauthorized();
        self.last_reload.restart_keys = restart_keys;
        Ok(changes)
    }
}
