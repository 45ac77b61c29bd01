//! The resources with which a client sends messages and requests to a role.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use hyper::StatusCode;
use rolecast::internal::{
    AnycastExt as _, MulticastExt as _, MulticastStreamExt as _, NodeExt as _,
    OrderedMulticastExt as _, ReceiptExt as _, RequestAllExt as _, RequestExt as _, Timeout,
};
use rolecast::{
    Channel, DEFAULT_TIMEOUT, Headers, MessageId, NodeId, NotSent, Pick, Receipt, RoleName,
    SendError,
};
use tokio::time::{Instant, timeout_at};

use crate::api::submitting::set;
use crate::api::{Api, ApiResult, Call, accepts, from_node, kept, object, raw, unsorted_object};
use crate::describe::sending::{
    Acks, Answers, Reply, SentInOrder, SentToAll, SentToOne, SentToRole,
};
use crate::describe::values::{HeaderObject, Hex, Payload};
use crate::frames::exchange::Exchange;
use crate::http::body::{self, BODY_BYTES_MAX, Incoming};
use crate::http::budget::MemoryBudget;
use crate::http::headers::from_fields;
use crate::http::problem::Problem;
use crate::http::query::Query;

/// A longer multicast is streamed.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// A longer multicast counts against the node's memory while it waits for its turn and for room.
const UNCOUNTED_BYTES_MAX: u64 = 2 << 10;
/// An estimate of the buffers of a multicast that is streamed.
const STREAM_BYTES: u64 = 512 << 10;
/// How long to wait for a multicast's id before responding without it.
const ID_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters that say which of the holders are meant.
pub(super) const PLACE: [&str; 4] = ["site", "host", "service", "instance"];
/// The parameters that say how one holder is chosen.
pub(super) const CHOICE: [&str; 2] = ["prefer_site", "sticky"];

/// What a request says about its multicasts.
#[derive(Clone, Copy)]
pub(super) struct Multicasting {
    pub(super) is_pattern: bool,
    pub(super) wants_ack: bool,
    /// Whether a message without a receiver is dropped.
    pub(super) publishes: bool,
    pub(super) limit: Timeout,
}

/// Until when the outcomes of a request's multicasts are awaited.
#[derive(Clone, Copy)]
pub(super) struct Deadlines {
    sent_at: Instant,
    for_acks: Timeout,
}

impl Deadlines {
    /// For multicasts that have just been sent, with the timeout of their request and the time at which it began.
    pub(super) fn new(limit: Timeout, began: Instant) -> Self {
        let sent_at = Instant::now();
        let for_acks = limit.after(sent_at - began);
        Deadlines { sent_at, for_acks }
    }

    /// Waits for no further acknowledgement, so that a batch does not notice the same stall once for each message.
    pub(super) fn expire(&mut self) {
        self.for_acks = Timeout::Total(Duration::ZERO);
    }

    pub(super) async fn id_of(self, receipt: &Receipt) -> Option<MessageId> {
        // A multicast that waits behind a slow holder has no id yet. Only then is a timer needed.
        match receipt.id().now_or_never() {
            Some(id) => id,
            None => (timeout_at(self.sent_at + ID_TIMEOUT, receipt.id()).await).unwrap_or(None),
        }
    }
}

impl Api {
    pub(super) async fn post_message(&self, call: Call<'_>) -> ApiResult {
        let role = call.destination()?;
        let headers = from_fields(&call.parts.headers)?;
        let Call {
            query,
            body,
            exchange,
            ..
        } = call;
        if let Some(keep) = kept::message_options(&query, &call.parts.headers)? {
            return Box::pin(self.keep_message(&role, keep, &query, &headers, body)).await;
        }
        match self.send(&role, &query, &headers, body, exchange).await {
            Err(problem) => Err(Box::pin(self.explain(problem, &role)).await),
            sent => sent,
        }
    }

    /// The channel to the holders that a request means.
    pub(super) fn channel(&self, role: &RoleName, query: &Query) -> Result<Channel, Problem> {
        let names = ["site", "host", "prefer_site", "sticky"];
        if let Some(name) = names.iter().find(|name| query.text(name) == Some("")) {
            return Err(Problem::malformed(format!(
                "{name} is empty: give it a value, or leave it out"
            )));
        }
        let instance = query.number("instance")?;
        let channel = if query.flag("service")? {
            self.node.service(role.as_str())
        } else if instance.is_none() {
            // `Call::destination` has refused a pattern that the client did not ask for.
            self.node.channel(role.as_str()).pattern()
        } else {
            return Err(Problem::malformed(
                "only a service has instances: add service=true",
            ));
        };
        let channel = set(channel, query.text("site"), Channel::in_site);
        let channel = set(channel, query.text("host"), Channel::on_host);
        let channel = set(channel, instance, Channel::instance);
        let channel = set(channel, query.text("prefer_site"), Channel::prefer_site);
        let sticky = |key: &str| Pick::Sticky(key.to_owned().into());
        Ok(set(
            channel,
            query.text("sticky").map(sticky),
            Channel::pick,
        ))
    }

    async fn send(
        &self,
        role: &RoleName,
        query: &Query,
        headers: &Headers,
        body: Incoming,
        exchange: Option<&Arc<Exchange>>,
    ) -> ApiResult {
        let channel = self.channel(role, query)?;
        let _caller = self.admit_caller()?;
        let options = Multicasting::parse(role, query)?;
        let limit = options.limit;
        let to = query.text("to").filter(|to| *to != "all");
        check_choice(query, to == Some("one"))?;
        let refusal = match (query.text("order"), to) {
            (None, None) => {
                let began = Instant::now();
                let receipt =
                    multicast(&channel, options, headers, body, &self.new_work_budget).await?;
                let outcome = options.outcome(&receipt, Deadlines::new(limit, began));
                let sent = outcome.await;
                exchange.inspect(|own| own.hold_until_numbered(&receipt, role));
                // Scripts may rely on the order of the members, and the clients do not.
                return Ok(match exchange {
                    Some(_) => unsorted_object(&sent?),
                    None => object(&sent?),
                });
            }
            _ if options.wants_ack => {
                "ack=true is for multicasts without an order: leave out `to` and `order`"
            }
            (None, Some(_)) if options.publishes => {
                "if_nobody=drop is for multicasts: leave out `to`"
            }
            (None, Some(to)) => return self.send_to_one(&channel, to, limit, headers, body).await,
            (Some("total"), None) if query.first_of(&PLACE).is_none() => {
                let (payload, _permit) =
                    body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
                let ordered = channel.total_order();
                let sending = ordered.multicast(payload).headers(headers).within(limit);
                let position = sending.await.map_err(not_ordered)?.position();
                return Ok(object(&SentInOrder { position }));
            }
            (Some("total"), _) => {
                "a message in total order goes to every holder: leave out `to`, `site`, `host` and `service`"
            }
            (Some(_), _) => "the only order is order=total",
        };
        Err(Problem::malformed(refusal))
    }

    async fn send_to_one(
        &self,
        channel: &Channel,
        to: &str,
        limit: Timeout,
        headers: &Headers,
        body: Incoming,
    ) -> ApiResult {
        let node = (to != "one").then(|| node_id(to)).transpose()?;
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
        let sending = match node {
            Some(node) => channel.unicast(node, payload),
            None => channel.anycast(payload),
        };
        let sending = sending.headers(headers).within(limit);
        let id = sending.id().to_string();
        let node = Hex(sending.await?.node);
        Ok(object(&SentToOne { id, node }))
    }

    pub(super) async fn request(&self, call: Call<'_>) -> ApiResult {
        let role = call.destination()?;
        match self.ask(&role, call).await {
            Err(problem) => Err(Box::pin(self.explain(problem, &role)).await),
            answered => answered,
        }
    }

    async fn ask(&self, role: &RoleName, call: Call<'_>) -> ApiResult {
        let Call {
            parts, query, body, ..
        } = call;
        let channel = self.channel(role, &query)?;
        let limit = Timeout::new(query.duration("timeout")?, DEFAULT_TIMEOUT);
        let to = query.text("to").filter(|to| *to != "one");
        check_choice(&query, to.is_none())?;
        let is_to_all = to == Some("all");
        let to = to.filter(|_| !is_to_all).map(node_id).transpose()?;
        let headers = from_fields(&parts.headers)?;
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        if is_to_all {
            return Box::pin(self.request_all(&channel, payload, &headers, limit)).await;
        }
        let mut request = channel.request(payload).headers(&headers).within(limit);
        if let Some(node) = to {
            request = request.to(node);
        }
        let reply = request.await?;
        let node = reply.node;
        let response = if accepts(&parts.headers, "application/json") {
            object(&Reply {
                node: Hex(node),
                headers: HeaderObject(reply.headers().clone()),
                payload: Payload::new(&reply.payload),
            })
        } else {
            raw(reply.payload.clone(), reply.headers())
        };
        Ok(from_node(response, node))
    }

    /// Adds to "no holder" why the subscribers of a pattern do not count, if there are any.
    async fn explain(&self, problem: Problem, role: &RoleName) -> Problem {
        if !problem.is_no_holder() {
            return problem;
        }
        let wanted = role.clone();
        let is_related = move |_, held: &RoleName| match (held.prefix(), wanted.prefix()) {
            (Some(one), Some(other)) => one.starts_with(other) || other.starts_with(one),
            _ => held.subscribes_to(&wanted),
        };
        let members = self.node.members_with(is_related).await;
        let mut held = members.iter().flat_map(|member| &member.roles);
        match (held.next(), role.is_pattern()) {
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
        limit: Timeout,
    ) -> ApiResult {
        let mut answers = channel
            .request_all(payload)
            .headers(headers)
            .within(limit)
            .await?;
        let mut all = Vec::new();
        let mut held = self.budget.reserve(0)?;
        while let Some(answer) = answers.next().await {
            let bytes = held.bytes() + answer_bytes(&answer);
            // The request has been sent, so a lack of memory must not look like a refusal.
            (self.budget.grow(&mut held, bytes))
                .map_err(|problem| problem.may_have_arrived(true))?;
            all.push((&answer).into());
        }
        Ok(object(&Answers { answers: all }))
    }
}

impl Multicasting {
    pub(super) fn parse(role: &RoleName, query: &Query) -> Result<Self, Problem> {
        Ok(Multicasting {
            is_pattern: role.is_pattern(),
            wants_ack: query.flag("ack")?,
            publishes: query.parsed("if_nobody", drops_if_nobody)? == Some(true),
            limit: Timeout::new(query.duration("timeout")?, DEFAULT_TIMEOUT),
        })
    }

    /// Describes a multicast; with `ack`, once every holder has taken it or is lost.
    pub(super) async fn outcome(
        self,
        receipt: &Receipt,
        deadlines: Deadlines,
    ) -> Result<SentToAll, SendError> {
        // A publish that found no receiver has the sequence number 0.
        let is_to_nobody = receipt.seq().0 == 0;
        let sent = || receipt.each().filter(|_| !is_to_nobody);
        let holders = sent().map(Receipt::holders).sum();
        let to_role = |each: &Receipt| SentToRole {
            role: each.role().as_str().to_owned(),
            holders: each.holders(),
        };
        let roles = self.is_pattern.then(|| sent().map(to_role).collect());
        let id = deadlines.id_of(receipt).await;
        let mut acks = None;
        if self.wants_ack {
            let left = deadlines.for_acks.after(deadlines.sent_at.elapsed());
            let outcome = Box::pin(receipt.acked_within(left)).await?;
            acks = Some(Acks::from(&outcome));
        }
        Ok(SentToAll {
            id: id.map(|id| id.to_string()),
            holders,
            roles,
            acks,
        })
    }
}

/// Refuses a preference among the holders, unless the node chooses one of them.
fn check_choice(query: &Query, is_chosen: bool) -> Result<(), Problem> {
    match query.first_of(&CHOICE).filter(|_| !is_chosen) {
        Some(name) => Err(Problem::malformed(format!(
            "{name} says how one holder is chosen: it needs to=one"
        ))),
        None => Ok(()),
    }
}

/// Sends a short body as one message, and streams a longer one.
async fn multicast(
    channel: &Channel,
    Multicasting {
        limit, publishes, ..
    }: Multicasting,
    headers: &Headers,
    mut body: Incoming,
    budget: &MemoryBudget,
) -> Result<Receipt, Problem> {
    let length = body.length();
    let reserved = match length {
        // The memory of its call or its connection covers it.
        Some(..=UNCOUNTED_BYTES_MAX) => None,
        _ => Some(length.map_or(STREAM_BYTES, |bytes| {
            (2 * bytes.min(STREAM_BYTES)).min(STREAM_BYTES)
        })),
    };
    let _memory = match reserved
        .map(|bytes| budget.reserve(bytes as usize))
        .transpose()
    {
        Ok(memory) => memory,
        Err(problem) => {
            Box::pin(body::discard(body)).await;
            return Err(problem);
        }
    };
    let turn = body.take_turn();
    let mut start = Vec::new();
    while start.len() <= BUFFERED_BYTES_MAX {
        match body::next_chunk(&mut body).await {
            Some(piece) => {
                start.extend_from_slice(&piece.map_err(|error| body::read_failed(&error))?);
            }
            None => {
                turn.take().await;
                let sending = if publishes {
                    channel.publish(start)
                } else {
                    channel.multicast(start)
                };
                return Ok(sending.headers(headers).send_within(limit).await?);
            }
        }
    }
    // A streamed payload cannot be sent to a pattern.
    if channel.role().is_some_and(RoleName::is_pattern) {
        return Err(Problem::too_large(BUFFERED_BYTES_MAX));
    }
    turn.take().await;
    let mut pieces = pin!(body::stream_after(start.into(), body));
    let mut sending = channel
        .multicast_stream(pieces.as_mut())
        .headers(headers)
        .within(limit);
    if let Some(length) = length {
        sending = sending.length(length);
    }
    if publishes {
        sending = sending.published();
    }
    let receipt = sending.await?;
    if receipt.seq().0 == 0 {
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

fn answer_bytes(answer: &rolecast::Answer) -> usize {
    let headers = answer.headers().iter();
    let header_bytes: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
    header_bytes + answer.result.as_ref().map_or(0, Bytes::len)
}

/// A timeout of a message in total order is the electors' doing, not a slow holder's.
fn not_ordered(error: SendError) -> Problem {
    let detail = "no majority of the electors has answered in time: `rolecast doctor` says why";
    match error {
        SendError::NotSent(NotSent::TimedOut) => {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no-quorum", detail)
        }
        error => error.into(),
    }
}

fn node_id(text: &str) -> Result<NodeId, Problem> {
    text.parse()
        .map_err(|error| Problem::malformed(format!("to={text}: {error}")))
}
