//! Reading the configuration again, and applying what differs.

use tokio::sync::oneshot;

use super::requests::outcome_of;
use super::{Event, Supervisor};
use crate::admission::users_of;
use crate::control::{Action, Response};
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

impl Supervisor {
    /// Reads the configuration again, and answers when every program that differs has been changed.
    ///
    /// The tokens, the certificate and the configuration are independent, so that no broken file keeps a leaked token in use.
    pub(super) fn reload(&mut self, reply: oneshot::Sender<Response>) {
        let ReloadedKeys {
            applied,
            mut failures,
        } = self.hooks.reload_keys();
        let changes = self.begin_reload().unwrap_or_else(|why| {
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
        self.applied = applied;
        self.tasks.spawn(async move {
            let outcome = outcome_of(changes, failures).await;
            drop(reply.send(outcome.map_err(|why| why + &note)));
        });
    }

    fn begin_reload(&mut self) -> Result<Vec<oneshot::Receiver<Response>>, String> {
        let Reloaded {
            settings,
            restart_keys,
        } = self.hooks.read_settings()?;
        if (&settings.socket, &settings.directory)
            != (&self.settings.socket, &self.settings.directory)
        {
            return Err(
                "`attach` and `state-dir` change only with a restart of the daemon".to_owned(),
            );
        }
        let users = users_of(&settings)?;
        if let Some(refusal) = self
            .programs
            .values()
            .find_map(|program| program.refusal(&Action::Start))
        {
            return Err(refusal);
        }

        let mut added = Vec::new();
        for (name, program) in settings
            .programs
            .iter()
            .filter(|(name, _)| !self.programs.contains_key(*name))
        {
            added.push((
                name.clone(),
                Supervised::open(
                    name,
                    program.without_instances(),
                    &settings.directory,
                    &ProcessTable::read(),
                    &mut Vec::new(),
                )?,
            ));
        }
        self.programs.extend(added);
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
        self.admissions.users = users;
        self.evict_unauthorized();
        self.restart_keys = restart_keys;
        Ok(changes)
    }
}
