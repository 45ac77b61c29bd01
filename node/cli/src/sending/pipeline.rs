//! Sends messages that each have their own outcome, many in flight at once.

use std::future::IntoFuture;
use std::pin::pin;

use futures_util::stream::{FuturesOrdered, StreamExt as _};
use rolecast::{Bytes, RoleName};
use tokio::task::unconstrained;

use crate::mesh::session::interrupted;
use crate::sending::messages::Messages;
use crate::terminal::failure::Failure;

/// How outcomes are worded.
pub(crate) struct Wording<E> {
    /// Says why a message to a role has failed.
    pub(crate) problem: fn(&RoleName, &E) -> String,
    /// What the others were, such as "taken".
    pub(crate) success: &'static str,
}

/// Ignores that nobody reads the output any more: the rest of the input has to be sent, or the exit code would be wrong.
pub(crate) fn unless_closed(written: Result<(), Failure>) -> Result<(), Failure> {
    match written {
        Err(Failure::OutputClosed) => Ok(()),
        other => other,
    }
}

/// Sends every message with `send`, up to `most` at once and in order, and tells `each` what came of it, in the same order.
///
/// `each` also gets the number of the message, from 1: those that fail are left out, so counting its calls gives another one.
///
/// # Errors
/// The first failure of a message or of the input; the messages in flight by then have been awaited and reported.
pub(crate) async fn send_all<T, E, F>(
    messages: &mut Messages,
    most: usize,
    wording: Wording<E>,
    send: impl Fn(Bytes) -> F,
    mut each: impl FnMut(u64, T) -> Result<(), Failure>,
) -> Result<(), Failure>
where
    F: IntoFuture<Output = Result<T, E>>,
{
    let mut outstanding = FuturesOrdered::new();
    let mut more = true;
    let mut ended = 0;
    let mut taken = 0;
    let mut failed = None;
    let mut unread = None;
    let mut interrupt = messages.interrupt();
    let mut grace = pin!(interrupt.grace());
    while more || !outstanding.is_empty() {
        tokio::select! {
            biased;
            payload = messages.next(), if more && outstanding.len() < most => {
                match payload {
                    // A turn that tokio cuts short would start later messages before earlier ones.
                    Ok(Some(payload)) => outstanding.push_back(unconstrained(send(payload).into_future())),
                    Ok(None) => more = false,
                    Err(error) => {
                        // Messages that were read before are in flight, and are still reported.
                        more = false;
                        unread = Some(error);
                    }
                }
            }
            Some(outcome) = outstanding.next() => {
                ended += 1;
                match outcome {
                    Ok(outcome) => {
                        taken += 1;
                        each(ended, outcome)?;
                    }
                    Err(error) => {
                        // Messages that are already in flight may still be taken.
                        more = false;
                        failed.get_or_insert((ended, error));
                    }
                }
            }
            () = &mut grace => return Err(interrupted()),
        }
    }
    match (failed, unread) {
        (Some((first, error)), _) => {
            let sentence = (wording.problem)(messages.role(), &error);
            Err(messages.failure_among(first..=ended, sentence, taken, wording.success))
        }
        (None, Some(error)) => Err(error),
        (None, None) if messages.are_interrupted() => Err(interrupted()),
        (None, None) => Ok(()),
    }
}
