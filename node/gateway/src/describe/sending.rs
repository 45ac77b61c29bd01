//! What became of messages and requests.

use rolecast::{NoAnswer, Outcome, Refusal};
use schemars::JsonSchema;
use serde::Serialize;

use super::values::{HeaderObject, Hex, Payload};

/// A multicast that was sent.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentToAll {
    /// Names the message in the whole mesh; null if it went to nobody.
    pub(crate) id: Option<String>,
    /// The number of nodes to which the message was sent.
    pub(crate) holders: usize,
    /// For a message to a pattern: the roles that matched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) roles: Option<Vec<SentToRole>>,
    #[serde(flatten)]
    pub(crate) acks: Option<Acks>,
}

/// What the holders did with a multicast.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Acks {
    /// With `ack`: the number of holders that have acknowledged the message.
    pub(crate) acknowledged: usize,
    /// With `ack`: the holders that may not have received the message.
    pub(crate) lost: Vec<Hex>,
    /// With `ack`: the holders at which a receiver has missed it, or only event streams that confirm nothing have got it.
    pub(crate) skipped: Vec<Hex>,
}

impl From<&Outcome> for Acks {
    fn from(outcome: &Outcome) -> Self {
        let mut skipped = [&outcome.skipped[..], &outcome.evicted, &outcome.too_large].concat();
        skipped.sort_unstable();
        skipped.dedup();
        Acks {
            acknowledged: outcome.acknowledged,
            lost: Hex::all(&outcome.lost),
            skipped: Hex::all(&skipped),
        }
    }
}

/// One of the roles that a pattern has matched.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentToRole {
    pub(crate) role: String,
    pub(crate) holders: usize,
}

/// A message that one holder has taken.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentToOne {
    /// Names the message in the whole mesh.
    pub(crate) id: String,
    /// The node that took it.
    pub(crate) node: Hex,
}

/// A message that was sent in total order.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentInOrder {
    /// The message's position in the total order.
    pub(crate) position: u64,
}

/// A message that a majority of the keepers has written to disk.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentToKeepers {
    /// Its id, or `ROLE@POSITION`.
    pub(crate) id: String,
    /// Its position among the kept messages of its role.
    pub(crate) position: u64,
    /// Whether a message with its id was stored before.
    pub(crate) duplicate: bool,
    /// Present if storing its id made the keepers forget an older id of the role before its 24 hours were over. Sending that older message again would store it twice.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) evicted_id: bool,
    /// With `replace`: how many stored messages it has replaced, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replaced: Option<u64>,
    /// With `ack`: how the delivery to the consumers has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = ["taken", "dead", "expired", "purged", "waiting", "unknown"]))]
    pub(crate) outcome: Option<&'static str>,
    /// If the message became a dead letter: the number of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attempts: Option<u32>,
    /// If the message became a dead letter: why its last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
}

/// The reply to a request.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Reply {
    /// The node that answered.
    pub(crate) node: Hex,
    pub(crate) headers: HeaderObject,
    #[serde(flatten)]
    pub(crate) payload: Payload,
}

/// One holder's reply, or the `problem` that kept it from replying.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Answer {
    pub(crate) node: Hex,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) headers: Option<HeaderObject>,
    #[serde(flatten)]
    pub(crate) payload: Payload,
    /// Why there is no reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// With `problem`: if false, the request did not reach this holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) may_have_arrived: Option<bool>,
}

/// The answers of all holders.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Answers {
    pub(crate) answers: Vec<Answer>,
}

impl From<&rolecast::Answer> for Answer {
    fn from(answer: &rolecast::Answer) -> Self {
        let payload = answer.result.as_ref().ok();
        let problem = answer.result.as_ref().err();
        let may_have_arrived = |why: &NoAnswer| {
            !matches!(
                why,
                NoAnswer::NotSent | NoAnswer::Refused(Refusal::Busy | Refusal::NotHolder)
            )
        };
        Answer {
            node: Hex(answer.node),
            headers: payload.map(|_| HeaderObject(answer.headers().clone())),
            payload: payload.map_or_else(Payload::default, |payload| Payload::new(payload)),
            problem: problem.map(ToString::to_string),
            may_have_arrived: problem.map(may_have_arrived),
        }
    }
}

#[cfg(test)]
mod tests {
    use rolecast::NodeId;

    use super::*;

    #[test]
    fn a_receipt_names_every_holder_that_has_not_got_the_message() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let mut outcome = Outcome::default();
        outcome.skipped = vec![node(1)];
        outcome.evicted = vec![node(1), node(2)];
        outcome.too_large = vec![node(3)];
        let skipped = Acks::from(&outcome).skipped.into_iter().map(|hex| hex.0);
        assert_eq!(Vec::from_iter(skipped), [node(1), node(2), node(3)]);
    }
}
