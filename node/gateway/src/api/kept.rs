//! Kept messages over HTTP. The keepers hold all their state, so every node answers alike.
//!
//! | file | contents |
//! | --- | --- |
//! | `storing.rs` | `keep=` for messages and jobs, and the tickets of jobs |
//! | `consumers.rs` | `take?as=` |
//! | `listing.rs` | the lists of a queue's jobs |
//! | `resources.rs` | `/v1/kept` |
//! | `schedules.rs` | `/v1/schedules` |
//!
//! The library waits half a minute for keepers that are away. This file makes a request fail sooner, and before it has sent anything.

mod consumers;
mod listing;
mod resources;
mod schedules;
mod storing;

use std::time::Duration;

use hyper::header::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rolecast::internal::Mutex;
use rolecast::{Kept, KeptError};
use tokio::time::{Instant, timeout};

pub(crate) use self::consumers::ConsumerTake;
pub(crate) use self::storing::{Storing, keep_options, message_options, unchecked_message_options};
use crate::api::Api;

/// How long a request waits for the keepers to answer at all: longer than they take to replace a leader.
const PATIENCE: Duration = Duration::from_secs(5);
/// For this long after an answer, changes are sent without asking first.
const ANSWER_VALID_FOR: Duration = Duration::from_secs(1);
/// What a field cannot carry exactly, besides text that is not ASCII.
const UNSAFE_IN_FIELD: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// What saves queries to the keepers.
#[derive(Default)]
pub(crate) struct KeeperCache {
    answered_at: Mutex<Option<Instant>>,
    consumers: consumers::Consumers,
}

impl Api {
    /// Makes a query that changes nothing; if it is not answered in time, asks the keepers why.
    async fn ask_keepers<T>(
        &self,
        within: Duration,
        query: impl Future<Output = Result<T, KeptError>>,
    ) -> Result<T, KeptError> {
        if let Ok(answer) = timeout(within, query).await {
            return answer;
        }
        let keepers = self.node.keepers().await;
        if keepers.is_empty() {
            return Err(KeptError::NoKeepers);
        }
        let answering = keepers.into_iter().filter(|keeper| keeper.seats > 0);
        let trouble = answering.filter_map(|keeper| keeper.trouble).min();
        let reason = trouble.unwrap_or_else(|| "no leader has answered in time".to_owned());
        Err(KeptError::Unavailable { reason })
    }

    /// As [`Api::reach_keepers`], before a send. The library cannot count one that it never gets.
    async fn reach_keepers_to_send(&self, kept: &Kept, within: Duration) -> Result<(), KeptError> {
        self.reach_keepers(kept, within).await.inspect_err(|error| {
            if !matches!(error, KeptError::NotSent(_) | KeptError::Invalid { .. }) {
                let node = self.node.id().to_string();
                metrics::counter!("rolecast_kept_sends_failed_total", "node" => node).increment(1);
            }
        })
    }

    /// Checks that the keepers answer. An error says that nothing was changed, which a change that is given up halfway could not.
    async fn reach_keepers(&self, kept: &Kept, within: Duration) -> Result<(), KeptError> {
        let answered_at = || self.kept.answered_at.lock();
        if answered_at().is_none_or(|at| at.elapsed() > ANSWER_VALID_FOR) {
            self.ask_keepers(within.min(PATIENCE), kept.info()).await?;
            *answered_at() = Some(Instant::now());
        }
        Ok(())
    }
}

/// Names a kept message in the fields of a response.
pub(crate) fn add_fields(fields: &mut HeaderMap, position: u64, id: &str, key: Option<&str>) {
    fields.insert("rolecast-position", position.into());
    add_text_field(fields, "rolecast-id", Some(id));
    add_text_field(fields, "rolecast-key", key);
}

/// Adds a field with any text, percent-encoded.
pub(crate) fn add_text_field(fields: &mut HeaderMap, name: &'static str, text: Option<&str>) {
    if let Some(text) = text {
        let value = HeaderValue::try_from(utf8_percent_encode(text, UNSAFE_IN_FIELD).to_string());
        fields.insert(
            name,
            value.expect("percent-encoded text is printable ASCII"),
        );
    }
}
