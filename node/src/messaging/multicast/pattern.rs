//! Sending to every role that matches a pattern.
//!
//! A pattern has no flow of its own: a message goes to each matching role that has a holder at that moment, through that role's own outbox.
//! So every one of these roles keeps its order and its promises, and nothing is promised across them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_protocol::Payload;
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::receipt::Receipt;
use super::{Outbox, check_key, reserve, take_turn};
use crate::error::{ClosedReason, NoAnswer, NotSent, SendError, Unknown};
use crate::messaging::calls::request_all::Answers;
use crate::messaging::calls::request_all::PendingRequestAll;
use crate::messaging::calls::request_all::Question;
use crate::messaging::channel::Channel;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::runtime::line::Turn;

/// Sends to all holders of all matching roles. If one role has no room in time, nothing is sent.
pub(crate) async fn multicast(
    channel: &Channel,
    payload: Payload,
    key: Bytes,
    timeout: Option<Duration>,
    is_published: bool,
) -> Result<Receipt, SendError> {
    let shared = &channel.shared;
    check_key(&key)?;
    let bytes = payload.bytes.len();
    let max = shared.whole_bytes_max();
    if bytes > max {
        return Err(NotSent::TooLarge { bytes, max }.into());
    }
    let bytes = bytes + key.len() + payload.headers.encoded().len();
    let own = channel.destination()?;
    let (turn, deadline) = take_turn(shared, own, timeout, is_published).await?;
    let outboxes = outboxes_with_room(channel, bytes, deadline);
    let outboxes = turn.place().during(outboxes).await?;
    let reservations = reserve_all(channel, &outboxes, bytes, deadline);
    let reservations = turn.place().during(reservations).await?;
    let mut receipts = Vec::with_capacity(reservations.len());
    for (outbox, room) in reservations {
        match outbox.push(shared, &payload.bytes, &key, &payload.headers, room) {
            Ok(receipt) => receipts.push(receipt),
            Err(why) if receipts.is_empty() => return Err(why.into()),
            // The others may have gone out before the node was closed.
            Err(_) => return Err(Unknown::Closed(shared.closed_reason()).into()),
        }
    }
    shared.note_unheard(&own.role);
    let first = receipts.remove(0);
    Ok(Receipt {
        others: (!receipts.is_empty()).then(|| receipts.into()),
        ..first
    })
}

/// Asks all holders of all matching roles.
pub(crate) async fn request_all(
    channel: &Channel,
    question: Question,
    turn: Turn<'_>,
) -> Result<Answers, SendError> {
    let Question {
        ref payload,
        deadline,
        ..
    } = question;
    let shared = &channel.shared;
    shared.check_payload(payload.bytes.len())?;
    let outboxes = outboxes_with_room(channel, payload.bytes.len(), Some(deadline)).await?;
    let reservations = reserve_all(channel, &outboxes, payload.bytes.len(), Some(deadline)).await?;
    let mut permits = Vec::with_capacity(reservations.len());
    for _ in &reservations {
        permits.push(shared.begin_call()?);
    }
    let mut pending = Vec::with_capacity(reservations.len());
    for ((outbox, room), permit) in reservations.into_iter().zip(permits) {
        match PendingRequestAll::begin(shared, outbox, question.clone(), room, permit) {
            Ok(asked) => pending.push((outbox, asked)),
            Err(why) if pending.is_empty() => return Err(why.into()),
            // The others may have gone out before the node was closed.
            Err(_) => return Err(Unknown::Closed(shared.closed_reason()).into()),
        }
    }
    drop(turn);
    let mut all = Vec::new();
    let mut failure = None::<SendError>;
    let mut unanswered = Vec::new();
    for (outbox, pending) in pending {
        match pending.sent(shared, deadline).await {
            Ok(answers) => all.push(answers),
            // That role has lost its holders, or had no room in time; other roles may have answered.
            Err(error) => {
                let why = match error {
                    SendError::Unknown(why) => NoAnswer::Unknown(why),
                    _ => NoAnswer::NotSent,
                };
                let holders = outbox.role.callable_nodes().into_iter();
                unanswered.extend(holders.map(|node| (node, why)));
                failure.take_if(|earlier| !earlier.may_have_arrived());
                failure.get_or_insert(error);
            }
        }
    }
    let none = || no_holder(channel).into();
    let mut answers = Answers::merge(all).ok_or_else(|| failure.unwrap_or_else(none))?;
    for (node, why) in unanswered {
        answers.add_failure(node, why);
    }
    Ok(answers)
}

/// The outboxes of the roles that the channel's pattern stands for.
async fn outboxes(channel: &Channel) -> Result<Vec<Arc<Outbox>>, NotSent> {
    let outbox = channel.destination()?;
    let roles = matching(&channel.shared, &outbox.role.name).await?;
    let outbox = |role| channel.shared.outbox(role, outbox.mode, outbox.policy);
    Ok(roles.into_iter().map(outbox).collect())
}

/// The outboxes of the roles that the channel's pattern stands for, once each has had room for a message.
///
/// While one outbox is full, no room is held in the others. The matching roles may have changed by the time it has room.
async fn outboxes_with_room(
    channel: &Channel,
    payload_bytes: usize,
    deadline: Option<Instant>,
) -> Result<Vec<Arc<Outbox>>, NotSent> {
    for _ in 0..ATTEMPTS_MAX {
        let outboxes = outboxes(channel).await?;
        let mut waited = false;
        for outbox in &outboxes {
            let at_once = Some(Instant::now());
            let mut room = reserve(&channel.shared, outbox, payload_bytes, at_once).await;
            if matches!(room, Err(NotSent::TimedOut)) {
                waited = true;
                room = reserve(&channel.shared, outbox, payload_bytes, deadline).await;
            }
            match room {
                Ok(_) | Err(NotSent::NoHolder { .. }) => {}
                Err(why) => return Err(why),
            }
        }
        if !waited {
            return Ok(outboxes);
        }
    }
    outboxes(channel).await
}

async fn matching(shared: &Shared, pattern: &RoleName) -> Result<Vec<RoleName>, ClosedReason> {
    // Only the driver knows where the holders are.
    if let Some(prefix) = pattern.prefix().filter(|_| !pattern.is_narrowed()) {
        return shared.roles_under(prefix);
    }
    let (done, roles) = oneshot::channel();
    let pattern = pattern.clone();
    shared.submit(Command::Matching { pattern, done })?;
    roles.await.map_err(|_| shared.closed_reason())
}

/// Reserves room in each outbox whose role has a holder, in the order of their names, so that two senders cannot deadlock.
async fn reserve_all<'a>(
    channel: &'a Channel,
    outboxes: &'a [Arc<Outbox>],
    payload_bytes: usize,
    deadline: Option<Instant>,
) -> Result<Vec<(&'a Arc<Outbox>, SemaphorePermit<'a>)>, NotSent> {
    let mut reservations = Vec::with_capacity(outboxes.len());
    for outbox in outboxes {
        match reserve(&channel.shared, outbox, payload_bytes, deadline).await {
            Ok(room) => reservations.push((outbox, room)),
            Err(NotSent::NoHolder { .. }) => {}
            Err(why) => return Err(why),
        }
    }
    if reservations.is_empty() {
        Err(no_holder(channel))
    } else {
        Ok(reservations)
    }
}

/// How often to check whether all roles have room at once. After that, the sender waits for one role after the other.
const ATTEMPTS_MAX: usize = 8;

fn no_holder(channel: &Channel) -> NotSent {
    let role = channel.role().map(RoleName::to_string);
    NotSent::NoHolder {
        role: role.unwrap_or_default(),
    }
}
