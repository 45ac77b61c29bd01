//! A worker's check-ins with the leader, which create its consumer, bring it back after a restore, and keep workers with different filters apart.

use std::fmt;
use std::time::Duration;

use rolecast_kept::{
    CheckIn, ConsumerId, ConsumerSettings, DEFAULT_CONSUMER, Query, Reply, RoleStatus, Tuning,
};
use rolecast_membership::RoleName;

use super::{KeptError, KeptStart, client};
use crate::jobs::Gate;
use crate::node::layer::Core;

/// The pauses between check-ins, for a worker that is admitted and for one that waits.
const WORKING_PAUSE: Duration = Duration::from_secs(3);
const WAITING_PAUSE: Duration = Duration::from_millis(500);
/// A worker warns after this many refusals. A single refusal is normal while its predecessor is leaving.
const WARNS_AFTER: u32 = 2;

/// The state of a worker's check-ins: the settings that it wants for its consumer, and whether the leader has admitted it.
pub struct Admission {
    pub(super) core: Core,
    pub(super) consumer: ConsumerId,
    pub(super) queue: RoleName,
    pub(super) settings: ConsumerSettings,
    pub(super) tuning: Tuning,
    pub(super) start: KeptStart,
    /// How many messages from its start on were already removed when this worker created the consumer.
    pub(super) missed: u64,
    pub(super) timeout: Duration,
    /// The store's era when the worker was last admitted. Each recovery begins a new era.
    pub(super) era: Option<u64>,
    pub(super) is_waiting: bool,
    /// Whether the last reply said that its consumer is gone.
    pub(super) is_forgotten: bool,
}

impl Admission {
    /// The queue whose workers get the consumer's messages.
    #[must_use]
    pub fn queue(&self) -> &RoleName {
        &self.queue
    }

    /// The era of the store in which the worker has applied its settings.
    #[must_use]
    pub fn era(&self) -> Option<u64> {
        self.era
    }

    /// Resumes a worker that was admitted in this [era](Self::era), perhaps through another node.
    #[must_use]
    pub fn started_in(self, era: Option<u64>) -> Self {
        Admission { era, ..self }
    }

    /// Checks in; returns false if a live worker has another filter. The first success creates or changes the consumer.
    ///
    /// Dropped before it resolved, the consumer may or may not be changed, and the next request repeats this one.
    ///
    /// # Errors
    /// The keepers do not answer, or a limit is reached.
    pub async fn request(&mut self, has_local_rival: bool) -> Result<bool, KeptError> {
        if self.era.is_none() && !self.is_waiting {
            self.look_for_missed().await;
        }
        // A worker without conditions wants every message, whatever an earlier version of it has asked for.
        let mut settings = self.settings.clone();
        settings.conditions.get_or_insert_default();
        let query = Query::CheckIn(CheckIn {
            consumer: self.consumer.clone(),
            settings,
            start: self.start.into(),
            era: self.era,
            is_waiting: self.is_waiting,
            has_local_rival,
        });
        let reply = client::change(&self.core, &query, self.timeout).await;
        if let Ok(reply) = &reply {
            self.set_forgotten(*reply == Reply::NoConsumer);
        }
        let era = match reply {
            Ok(Reply::Admitted(era)) => Some(era),
            Ok(Reply::NoConsumer) => self.era,
            Ok(Reply::Wait) => None,
            Ok(_) => return Err(KeptError::unexpected()),
            Err(error) => return Err(error),
        };
        // The era is recorded only afterwards, so the next check-in repeats a tuning that fails.
        if era.is_some() && era != self.era {
            self.tune().await?;
        }
        self.is_waiting = era.is_none();
        self.era = era.or(self.era);
        Ok(!self.is_waiting)
    }

    /// Why the worker gets fewer messages than its program may expect.
    #[must_use]
    pub fn notice(&self) -> Option<String> {
        let ConsumerId { role, name } = &self.consumer;
        if self.is_forgotten && name != DEFAULT_CONSUMER {
            return Some(format!(
                "the consumer {name} of {role} was forgotten, so this worker gets no more messages; restart the worker to create the consumer again"
            ));
        }
        if let (missed @ 1.., KeptStart::Position(start)) = (self.missed, self.start) {
            return Some(format!(
                "the new consumer {name} of {role} starts at @{start}, but at least {missed} messages from there on are already removed; send with a longer time to live, or with `history`"
            ));
        }
        None
    }

    /// Warns if the consumer does not exist yet, and is to start before messages that are gone.
    async fn look_for_missed(&mut self) {
        if let KeptStart::Position(start) = self.start
            && let Some(role) = self.role_status().await
            && !role
                .consumers
                .iter()
                .any(|own| own.name == self.consumer.name)
        {
            let wanted = role.next_position.saturating_sub(start.max(1));
            self.missed = wanted.saturating_sub(role.messages);
            self.warn();
        }
    }

    /// `None` if the store lacks the role, or the keepers do not answer.
    async fn role_status(&self) -> Option<RoleStatus> {
        let query = Query::Roles {
            only: Some(self.consumer.role.clone()),
            after: None,
        };
        match client::read(&self.core, &query).await {
            Ok(Reply::Roles(roles, _)) => roles.into_iter().next(),
            _ => None,
        }
    }

    fn warn(&self) {
        if let Some(notice) = self.notice() {
            tracing::warn!("{notice}");
        }
    }

    pub(super) async fn tune(&self) -> Result<(), KeptError> {
        if self.tuning != Tuning::default() {
            let query = Query::Tune(self.consumer.clone(), self.tuning);
            client::change(&self.core, &query, self.timeout).await?;
        }
        Ok(())
    }

    /// Records whether the consumer is gone, and warns once. The default consumer needs no warning, because the next job creates it again.
    fn set_forgotten(&mut self, is_forgotten: bool) {
        if !std::mem::replace(&mut self.is_forgotten, is_forgotten) && is_forgotten {
            self.missed = 0;
            self.warn();
        }
    }

    /// Creates or changes the consumer, whatever its workers have asked for.
    pub(super) async fn subscribe(&self) -> Result<(), KeptError> {
        let consumer = self.consumer.clone();
        let settings = self.settings.clone();
        let query = Query::Subscribe(consumer, settings, self.start.into());
        client::change(&self.core, &query, self.timeout).await?;
        Ok(())
    }

    /// Keeps checking in, and lets the worker take jobs while it is admitted. It ends with the worker.
    pub(super) async fn maintain(mut self, gate: Gate) {
        let check_in = async {
            let mut refusals = 0;
            loop {
                let pause = if self.is_waiting {
                    WAITING_PAUSE
                } else {
                    WORKING_PAUSE
                };
                self.core.pause(pause).await;
                let has_local_rival = self.core.has_open_worker(&self.queue, Some(&gate));
                // While the keepers do not answer, nothing changes.
                let Ok(is_admitted) = self.request(has_local_rival).await else {
                    continue;
                };
                gate.set_open(is_admitted);
                self.log(is_admitted, refusals);
                refusals = if is_admitted {
                    0
                } else {
                    refusals.saturating_add(1)
                };
            }
        };
        tokio::select! {
            biased;
            () = gate.stopped() => {}
            () = check_in => {}
        }
    }

    fn log(&self, is_admitted: bool, earlier_refusals: u32) {
        let ConsumerId { role, name } = &self.consumer;
        if !is_admitted && earlier_refusals == WARNS_AFTER - 1 {
            tracing::warn!(
                target: "rolecast::kept::filter",
                "the consumer {name} of {role} has a worker with another filter, so this one waits until that has gone, and its messages stay stored; to run both, give each a consumer of its own with `--as NAME`, or `kept_as` in a program"
            );
        } else if is_admitted && earlier_refusals >= WARNS_AFTER {
            tracing::info!(
                target: "rolecast::kept::filter",
                "the consumer {name} of {role} has changed to this worker's filter"
            );
        }
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission")
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}
