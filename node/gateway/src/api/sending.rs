//! The resources with which a client sends messages and requests to a role.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use rolecast::{
    Answer, Channel, Headers, NoAnswer, NodeId, NotSent, Receipt, Refusal, RoleName, SendError,
    Unknown,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::api::{Api, object, payload_response};
use crate::describe;
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body};
use crate::http::headers::from_fields;
use crate::http::problem::Problem;
use crate::http::query::Query;

/// A longer multicast is streamed.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// The timeout of a message or a request that does not set one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a multicast's id before responding without it.
const ID_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters of a message.
pub(crate) const PARAMETERS: [&str; 13] = [
    "to",
    "timeout",
    "order",
    "ack",
    "if_nobody",
    "keep",
    "id",
    "key",
    "message_key",
    "group",
    "replace",
    "delay",
    "history",
];

impl Api {
    pub(crate) async fn send(
        &self,
        role: RoleName,
        query: &Query,
        headers: &Headers,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let channel = self.node.channel(role.as_str());
        let _caller = self.admit_caller()?;
        let limit = query.duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
        let to = query.text("to").filter(|to| *to != "all");
        let wants_ack = query.flag("ack")?;
        let publishes = query.parsed("if_nobody", drops_if_nobody)? == Some(true);
        let refusal = match (query.text("order"), to) {
            (None, None) => {
                let began = Instant::now();
                let receipt = multicast(&channel, limit, headers, body, publishes).await?;
                let Some(receipt) = receipt else {
                    return Ok(object(&sent_to_nobody(role.is_pattern(), wants_ack)));
                };
                let mut sent = sent(&receipt, role.is_pattern()).await;
                if wants_ack {
                    add_acks(&mut sent, &receipt, limit.saturating_sub(began.elapsed())).await?;
                }
                return Ok(object(&sent));
            }
            _ if wants_ack => {
                "ack=true is for multicasts without an order: leave out `to` and `order`"
            }
            (None, Some(_)) if publishes => "if_nobody=drop is for multicasts: leave out `to`",
            (None, Some(to)) => return self.send_to_one(&channel, to, limit, headers, body).await,
            (Some("total"), None) => {
                let (payload, _permit) =
                    body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
                let ordered = channel.total_order();
                let sent = ordered
                    .multicast(payload)
                    .headers(headers)
                    .timeout(limit)
                    .await;
                let receipt = sent.map_err(not_ordered)?;
                return Ok(object(&json!({ "position": receipt.position() })));
            }
            (Some("total"), Some(_)) => {
                "a message in total order goes to every holder: leave out `to`"
            }
            (Some(_), _) => "the only order is order=total",
        };
        Err(Problem::malformed(refusal))
    }

    async fn send_to_one(
        &self,
        channel: &Channel,
        to: &str,
        limit: Duration,
        headers: &Headers,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let node = (to != "one").then(|| node_id(to)).transpose()?;
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
        let sending = match node {
            Some(node) => channel.unicast(node, payload),
            None => channel.anycast(payload),
        };
        let sending = sending.headers(headers).timeout(limit);
        let id = sending.id();
        let taken = sending.await?;
        let sent = json!({ "id": id.to_string(), "node": taken.node.to_hex() });
        Ok(object(&sent))
    }

    pub(crate) async fn request(
        &self,
        parts: &Parts,
        role: &str,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let query = Query::parse(parts.uri.query(), &["to", "timeout"])?;
        let channel = self.node.channel(role);
        let to = query.text("to");
        let is_to_all = to == Some("all");
        if channel.role().is_none() {
            role_name_or_pattern(role)?;
        }
        let limit = query.duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
        let to = to.filter(|to| *to != "one" && !is_to_all);
        let to = to.map(node_id).transpose()?;
        let headers = from_fields(&parts.headers)?;
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        if is_to_all {
            return Box::pin(self.request_all(&channel, payload, &headers, limit)).await;
        }
        let mut request = channel.request(payload).headers(&headers).timeout(limit);
        if let Some(node) = to {
            request = request.to(node);
        }
        let reply = request.await?;
        let headers = reply.headers().clone();
        let details = json!({});
        Ok(payload_response(
            &parts.headers,
            reply.payload,
            Some(&headers),
            reply.node,
            details,
        ))
    }

    /// Adds to "no holder" why the subscribers of a pattern do not count, if there are any.
    pub(crate) async fn explain(&self, problem: Problem, role: &str) -> Problem {
        let (true, Ok(role)) = (problem.is_no_holder(), RoleName::address(role)) else {
            return problem;
        };
        let is_related = |held: &&RoleName| match (held.prefix(), role.prefix()) {
            (Some(one), Some(other)) => one.starts_with(other) || other.starts_with(one),
            _ => held.subscribes_to(&role),
        };
        let members = self.node.members().await;
        let mut held = members.iter().flat_map(|member| &member.roles);
        match (held.find(is_related), role.is_pattern()) {
            (None, _) => problem,
            (Some(pattern), true) => problem.with_hint(&format!(
                "there is a subscriber of {pattern}, but a sender's pattern stands only for roles that have holders: name one role"
            )),
            (Some(pattern), false) => problem.with_hint(&format!(
                "a subscriber of {pattern} gets only multicasts, no requests and no messages to one holder; a reader of {role} itself would hold the role"
            )),
        }
    }

    async fn request_all(
        &self,
        channel: &Channel,
        payload: Bytes,
        headers: &Headers,
        limit: Duration,
    ) -> Result<Response<Body>, Problem> {
        let mut answers = channel
            .request_all(payload)
            .headers(headers)
            .timeout(limit)
            .await?;
        let mut all = Vec::new();
        let mut held = self.budget.reserve(0)?;
        while let Some(answer) = answers.next().await {
            let permit = self.budget.reserve(answer_bytes(&answer));
            held.merge(permit.map_err(|problem| problem.may_have_arrived(true))?);
            all.push(describe_answer(&answer));
        }
        Ok(object(&json!({ "answers": all })))
    }
}

/// Sends a short body as one message, and streams a longer one. There is no receipt if it `publishes` to nobody.
async fn multicast(
    channel: &Channel,
    limit: Duration,
    headers: &Headers,
    mut body: Incoming,
    publishes: bool,
) -> Result<Option<Receipt>, Problem> {
    let receipt_of = |receipt: Receipt| (receipt.seq().0 > 0).then_some(receipt);
    let length = body.size_hint().exact();
    let mut start = Vec::new();
    while start.len() <= BUFFERED_BYTES_MAX {
        match body::next_chunk(&mut body).await {
            Some(piece) => {
                start.extend_from_slice(&piece.map_err(|error| body::read_failed(&error))?);
            }
            None => {
                let sending = if publishes {
                    channel.publish(start)
                } else {
                    channel.multicast(start)
                };
                return Ok(receipt_of(sending.headers(headers).timeout(limit).await?));
            }
        }
    }
    if channel.role().is_some_and(RoleName::is_pattern) {
        return Err(Problem::too_large(BUFFERED_BYTES_MAX));
    }
    let mut pieces = pin!(body::stream_after(start.into(), body));
    let mut sending = channel
        .multicast_stream(pieces.as_mut())
        .headers(headers)
        .timeout(limit);
    if let Some(length) = length {
        sending = sending.length(length);
    }
    if publishes {
        sending = sending.published();
    }
    let receipt = receipt_of(sending.await?);
    if receipt.is_none() {
        // A client that is still writing would not read the response.
        pieces.count().await;
    }
    Ok(receipt)
}

fn drops_if_nobody(text: &str) -> Result<bool, String> {
    match text {
        "drop" => Ok(true),
        "fail" => Ok(false),
        _ => Err("it is drop or fail".to_owned()),
    }
}

fn sent_to_nobody(is_pattern: bool, wants_ack: bool) -> Value {
    let mut sent = json!({ "id": null, "holders": 0 });
    if is_pattern {
        sent["roles"] = json!([]);
    }
    if wants_ack {
        sent["acknowledged"] = 0.into();
        sent["lost"] = json!([]);
        sent["skipped"] = json!([]);
    }
    sent
}

async fn sent(receipt: &Receipt, is_pattern: bool) -> Value {
    // Behind a slow holder, its number is not known yet.
    let id = timeout(ID_TIMEOUT, receipt.id()).await;
    let id = id.ok().flatten().map(|id| id.to_string());
    let holders: usize = receipt.each().map(Receipt::holders).sum();
    let mut sent = json!({ "id": id, "holders": holders });
    if is_pattern {
        let role =
            |each: &Receipt| json!({ "role": each.role().as_str(), "holders": each.holders() });
        sent["roles"] = receipt.each().map(role).collect();
    }
    sent
}

/// Waits until every holder has taken a message or is lost.
async fn add_acks(sent: &mut Value, receipt: &Receipt, limit: Duration) -> Result<(), SendError> {
    let acked = timeout(limit, receipt.acked()).await;
    let outcome = acked.unwrap_or(Err(Unknown::TimedOut))?;
    sent["acknowledged"] = outcome.acknowledged.into();
    sent["lost"] = outcome.lost.iter().map(|node| node.to_hex()).collect();
    sent["skipped"] = outcome.skipped.iter().map(|node| node.to_hex()).collect();
    Ok(())
}

fn answer_bytes(answer: &Answer) -> usize {
    let headers = answer.headers().iter();
    let header_bytes: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
    header_bytes + answer.result.as_ref().map_or(0, Bytes::len)
}

fn describe_answer(answer: &Answer) -> Value {
    let mut object = json!({ "node": answer.node.to_hex() });
    match &answer.result {
        Ok(payload) => {
            object["headers"] = describe::headers(answer.headers());
            describe::add_payload(&mut object, payload);
        }
        Err(why) => {
            let did_nothing = matches!(
                why,
                NoAnswer::NotSent | NoAnswer::Refused(Refusal::Busy | Refusal::NotHolder)
            );
            object["problem"] = why.to_string().into();
            object["may_have_arrived"] = (!did_nothing).into();
        }
    }
    object
}

/// A timeout of a message in total order is the electors' doing, not a slow holder's.
fn not_ordered(error: SendError) -> Problem {
    let detail = "no majority of the electors has answered in time: `rolecast electors` shows them, and `rolecast node --elector 1/1` starts one";
    match error {
        SendError::NotSent(NotSent::TimedOut) => {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no-quorum", detail)
        }
        error => error.into(),
    }
}

/// The destination of a message: a role, or a pattern such as `orders:*`.
pub(crate) fn role_name_or_pattern(text: &str) -> Result<RoleName, Problem> {
    RoleName::address(text).map_err(|error| Problem::malformed(error.to_string()))
}

fn node_id(text: &str) -> Result<NodeId, Problem> {
    text.parse()
        .map_err(|error| Problem::malformed(format!("to={text}: {error}")))
}
