//! Decides whether the traceback of a failed attempt leaves the worker's node.

use rolecast_membership::Capability;
use rolecast_queue::{split_traceback, truncate, with_traceback};

use super::packet::REASON_BYTES_MAX;
use crate::node::layer::Core;

/// The text for the outcome of a failure, whose reason a traceback may follow.
///
/// Only a job that `is_kept` can record a traceback, and a keeper of an earlier release would show it as part of the reason.
/// Cancel safe.
pub(crate) async fn failure_text(core: &Core, text: String, is_kept: bool) -> String {
    let (reason, traceback) = split_traceback(&text);
    if is_kept && let Some(traceback) = traceback {
        let earlier = core.members_without(Capability::Tracebacks).await;
        if earlier.is_some_and(|earlier| earlier.is_empty()) {
            return with_traceback(reason, traceback);
        }
    }
    truncate(reason.to_owned(), REASON_BYTES_MAX)
}
