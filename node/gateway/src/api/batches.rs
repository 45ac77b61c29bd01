//! The resources that do in one call what others do for one message or job.
//!
//! A batch is checked as a whole before anything is done. After that, each of its items has a result of its own.
//! A failed item makes the response an error that carries all results, except in frames, where the client makes that error.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::{join_all, maybe_done};
use hyper::header::CONTENT_TYPE;
use hyper::{Response, StatusCode};
use rolecast::internal::{Charge, KeepOptions, MessageIdExt as _, MulticastExt as _, Spelling};
use rolecast::{Channel, Headers, MessageId, Receipt, RoleName, SendError, Unknown};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::kept::{Storing, unchecked_message_options};
use super::queues::End;
use super::route::Held;
use super::sending::{Deadlines, Multicasting};
use super::{Api, ApiResult, Call, unsorted_object};
use crate::describe::sending::{SentToAll, SentToKeepers};
use crate::frames::batch::{self, BATCH};
use crate::http::body::{self, BODY_BYTES_MAX, Body};
use crate::http::budget::MemoryBudget;
use crate::http::given_headers::GivenHeaders;
use crate::http::problem::{Problem, ProblemObject};
use crate::http::query::Query;
use crate::http::turns::Turn;

/// The most items in one batch.
const ITEMS_MAX: usize = 10_000;
/// Estimates of what a message of a batch needs besides its bytes, until the batch is answered.
const ITEM_BYTES: usize = 256;
const KEPT_ITEM_BYTES: usize = 3 << 10;

/// Messages to one role.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct OutgoingMessages {
    #[serde(deserialize_with = "bounded")]
    #[schemars(length(max = ITEMS_MAX))]
    messages: Vec<OutgoingMessage>,
}

/// One message of a batch. Without a payload, it is empty.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OutgoingMessage {
    /// The payload, if it is text.
    payload: Option<String>,
    /// The payload in hexadecimal, if it is not text.
    payload_hex: Option<String>,
    #[schemars(with = "Option<BTreeMap<String, String>>")]
    headers: Option<GivenHeaders>,
    /// With `keep`: an id for deduplication. If the same id is sent again within 24 hours, no second copy is stored.
    id: Option<String>,
    /// With `keep`: its key.
    key: Option<String>,
    /// With `keep`: its group.
    group: Option<String>,
    /// The payload, in a binary batch.
    #[serde(skip)]
    bytes: Option<Bytes>,
}

/// The list of a binary batch.
#[derive(Deserialize)]
struct BinaryMessages(#[serde(deserialize_with = "bounded")] Vec<BinaryMessage>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BinaryMessage {
    /// Its length.
    payload: usize,
    headers: Option<GivenHeaders>,
    id: Option<String>,
    key: Option<String>,
    group: Option<String>,
}

/// A result for each message, in their order.
#[derive(Serialize, JsonSchema)]
pub(super) struct SendResults {
    results: Vec<SendResult>,
}

/// The response that the message would have got outside a batch.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum SendResult {
    Failed(Box<ProblemObject>),
    Stored(Box<SentToKeepers>),
    Sent(SentToAll),
    #[schemars(skip)]
    Run(Run),
}

/// In the answer to a binary batch: multicasts to equally many holders, whose ids count up from that of the first.
#[derive(Serialize)]
struct Run {
    #[serde(flatten)]
    first: SentToAll,
    count: usize,
    /// The id with which a further one would continue it.
    #[serde(skip)]
    next: Option<MessageId>,
}

/// The outcomes of jobs that a worker has taken.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JobEnds {
    #[serde(deserialize_with = "bounded")]
    #[schemars(length(max = ITEMS_MAX))]
    jobs: Vec<JobEnd>,
}

/// The outcome of one job. The payload is the result, or the reason for a failure.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct JobEnd {
    job: u64,
    end: End,
    /// The payload, if it is text.
    payload: Option<String>,
    /// The payload in hexadecimal, if it is not text.
    payload_hex: Option<String>,
}

/// Replies to requests that came as events.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Replies {
    #[serde(deserialize_with = "bounded")]
    #[schemars(length(max = ITEMS_MAX))]
    replies: Vec<OneReply>,
}

/// The reply to one request.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneReply {
    request: u64,
    /// The payload, if it is text.
    payload: Option<String>,
    /// The payload in hexadecimal, if it is not text.
    payload_hex: Option<String>,
    #[schemars(with = "Option<BTreeMap<String, String>>")]
    headers: Option<GivenHeaders>,
}

/// A result for each job or reply, in their order: null if the node has taken it.
#[derive(Serialize, JsonSchema)]
pub(super) struct EndResults {
    results: Vec<Option<ProblemObject>>,
}

/// The error of a batch in which items have failed.
#[derive(Serialize)]
struct FailedBatch<'a, T> {
    #[serde(flatten)]
    problem: ProblemObject,
    #[serde(flatten)]
    results: &'a T,
}

/// The results of a batch.
trait Results: Serialize {
    /// The error of each item; `None` for a success.
    fn failures(&self) -> impl Iterator<Item = Option<&ProblemObject>>;
}

impl Results for SendResults {
    fn failures(&self) -> impl Iterator<Item = Option<&ProblemObject>> {
        self.results.iter().map(|result| match result {
            SendResult::Failed(problem) => Some(&**problem),
            SendResult::Stored(_) | SendResult::Sent(_) | SendResult::Run(_) => None,
        })
    }
}

impl Results for EndResults {
    fn failures(&self) -> impl Iterator<Item = Option<&ProblemObject>> {
        self.results.iter().map(Option::as_ref)
    }
}

/// A message of a batch that was checked.
struct Checked {
    payload: Bytes,
    headers: Headers,
    /// Its own options, if it has any.
    options: Option<Box<KeepOptions>>,
}

impl Api {
    pub(super) async fn send_many(&self, mut call: Call<'_>) -> ApiResult {
        let role = call.destination()?;
        let mut keep = unchecked_message_options(&call.query, &call.parts.headers)?;
        // Reading the body would use up the turn, which is needed until the messages are sent.
        let turn = call.body.take_turn();
        let kind = call.parts.headers.get(CONTENT_TYPE);
        let is_binary = kind.is_some_and(|kind| kind == BATCH);
        let (mut batch, mut permit) = if is_binary {
            let (bytes, permit) =
                body::read(call.body, BODY_BYTES_MAX, &self.new_work_budget).await?;
            (OutgoingMessages::from_binary(bytes)?, permit)
        } else {
            read::<OutgoingMessages>(call.body, &self.new_work_budget).await?
        };
        let each = keep.time_to_live.map_or(ITEM_BYTES, |_| KEPT_ITEM_BYTES);
        let bytes = permit.bytes() + each * batch.messages.len();
        self.new_work_budget.grow(&mut permit, bytes)?;
        if let Some(key) = keep.id.take() {
            derive_ids(&key, &mut batch.messages);
        }
        let common = keep.check(Spelling::Http);
        let messages = each_checked(batch.messages, |message| message.check(&keep, &common))?;
        let _caller = self.admit_caller()?;
        let results = if keep.time_to_live.is_some() {
            self.keep_all(&role, &call.query, &keep, messages, turn)
                .await?
        } else {
            let options = Multicasting::parse(&role, &call.query)?;
            let has_runs = is_binary && !options.wants_ack && !options.is_pattern;
            let channel = self.channel(&role, &call.query)?;
            let (results, last) = multicast_all(&channel, options, messages, turn, has_runs).await;
            if let Some((exchange, last)) = call.exchange.zip(last) {
                exchange.hold_until_numbered(&last, &role);
            }
            results
        };
        Ok(respond(&SendResults { results }, call.exchange.is_some()))
    }

    async fn keep_all(
        &self,
        role: &RoleName,
        query: &Query,
        keep: &KeepOptions,
        mut messages: Vec<Checked>,
        turn: Turn,
    ) -> Result<Vec<SendResult>, Problem> {
        let storing = Storing::begin(self, role, keep, query).await?;
        let count = messages.len();
        // The messages are stored concurrently, so a refusal has to be found first, or those behind it would be stored too.
        let refusal = messages.iter().enumerate().find_map(|(index, own)| {
            let options = own.options.as_deref().unwrap_or(keep);
            Some((
                index,
                storing.check(&own.payload, &own.headers, options).err()?,
            ))
        });
        messages.truncate(refusal.as_ref().map_or(count, |(index, _)| *index));
        let unsent = count - messages.len();
        let store = async |message: Checked| {
            let options = (message.options).map_or_else(|| keep.clone(), |own| *own);
            let storing = storing.store(message.payload, &message.headers, options, ());
            match storing.await {
                Ok(stored) => SendResult::Stored(Box::new(stored)),
                Err(problem) => SendResult::Failed(problem.object().into()),
            }
        };
        let mut stores = Vec::from_iter(
            messages
                .into_iter()
                .map(|own| Box::pin(maybe_done(store(own)))),
        );
        turn.take().await;
        // `join_all` may yield before it has begun them all, and a later call would pass the rest.
        poll_fn(|cx| {
            for store in &mut stores {
                let _ = store.as_mut().poll(cx);
            }
            Poll::Ready(())
        })
        .await;
        join_all(&mut stores).await;
        let results = stores
            .iter_mut()
            .filter_map(|own| own.as_mut().take_output())
            .collect();
        Ok(with_failure(
            results,
            refusal.map(|(_, problem)| problem),
            unsent,
        ))
    }

    pub(super) async fn end_many(&self, call: Call<'_>) -> ApiResult {
        let (batch, _permit) = read::<JobEnds>(call.body, &self.budget).await?;
        let ends = each_checked(batch.jobs, |end| {
            Ok((
                end.job,
                end.end.with(payload(end.payload, end.payload_hex)?),
            ))
        })?;
        let client = call.client;
        let end = |(job, outcome)| async move {
            self.require_holder(client, Held::Job, job)?;
            self.end_attempt(client, job, outcome).await
        };
        let ended = join_all(ends.into_iter().map(end)).await;
        Ok(respond(&EndResults::of(ended), call.exchange.is_some()))
    }

    pub(super) async fn reply_many(&self, call: Call<'_>) -> ApiResult {
        let (batch, _permit) = read::<Replies>(call.body, &self.budget).await?;
        let replies = each_checked(batch.replies, |reply| {
            let payload = payload(reply.payload, reply.payload_hex)?;
            Ok((reply.request, payload, headers(reply.headers)?))
        })?;
        let requests = &self.arrivals.requests;
        let client = call.client;
        let reply = |(request, payload, headers)| async move {
            self.require_holder(client, Held::Request, request)?;
            requests.reply(request, payload, headers).await
        };
        let replied = join_all(replies.into_iter().map(reply)).await;
        Ok(respond(&EndResults::of(replied), call.exchange.is_some()))
    }
}

impl OutgoingMessages {
    fn from_binary(bytes: Bytes) -> Result<Self, Problem> {
        let mismatch = || Problem::malformed("the lengths in the batch do not add up to its body");
        let (list, mut payloads) = batch::split(bytes).ok_or_else(mismatch)?;
        let BinaryMessages(list) = serde_json::from_slice(&list)
            .map_err(|error| Problem::malformed(format!("the list of the batch: {error}")))?;
        let messages = list.into_iter().map(|own| {
            (own.payload <= payloads.len()).then(|| OutgoingMessage {
                payload: None,
                payload_hex: None,
                bytes: Some(payloads.split_to(own.payload)),
                headers: own.headers,
                id: own.id,
                key: own.key,
                group: own.group,
            })
        });
        let messages = messages
            .collect::<Option<_>>()
            .filter(|_| payloads.is_empty());
        Ok(OutgoingMessages {
            messages: messages.ok_or_else(mismatch)?,
        })
    }
}

impl EndResults {
    fn of(outcomes: Vec<Result<(), Problem>>) -> Self {
        let problems = outcomes.into_iter().map(Result::err);
        let results = problems.map(|problem| Some(problem?.object())).collect();
        EndResults { results }
    }
}

/// Responds with the results, and with an error status if an item has failed.
///
/// The status is one that no proxy or HTTP library retries by itself, because other items may have succeeded.
fn respond(results: &impl Results, is_in_frames: bool) -> Response<Body> {
    let mut failures = results.failures().flatten();
    let Some(first) = failures.next().filter(|_| !is_in_frames) else {
        return unsorted_object(results);
    };
    let count = 1 + failures.count();
    let detail = format!(
        "{count} of the batch's items failed, the first because: {}",
        first.detail
    );
    let has_arrived =
        |failure: Option<&ProblemObject>| failure.is_none_or(|own| own.may_have_arrived);
    let problem = Problem::new(StatusCode::FAILED_DEPENDENCY, "batch-failed", detail)
        .may_have_arrived(results.failures().any(has_arrived));
    let failed = FailedBatch {
        problem: problem.object(),
        results,
    };
    let mut response = problem.response();
    *response.body_mut() = unsorted_object(&failed).into_body();
    response
}

/// Sends in order, and nothing after a message that has failed.
///
/// Also returns the receipt of the last one that was sent.
async fn multicast_all(
    channel: &Channel,
    options: Multicasting,
    messages: Vec<Checked>,
    turn: Turn,
    has_runs: bool,
) -> (Vec<SendResult>, Option<Receipt>) {
    let began = Instant::now();
    // Any send may wait for room, so the turn is kept until the last one, and no later call gets in between.
    turn.is_first().await;
    let count = messages.len();
    let mut receipts = Vec::with_capacity(count);
    let mut failure = None;
    for Checked {
        payload, headers, ..
    } in messages
    {
        let sending = if options.publishes {
            channel.publish(payload)
        } else {
            channel.multicast(payload)
        };
        let left = options.limit.after(began.elapsed());
        match sending.headers(&headers).send_within(left).await {
            Ok(receipt) => receipts.push(receipt),
            Err(error) => {
                failure = Some(Problem::from(error));
                break;
            }
        }
    }
    // Later calls need not wait for the ids and acknowledgements.
    drop(turn);
    let mut deadlines = Deadlines::new(options.limit, began);
    let mut results = Vec::new();
    for receipt in &receipts {
        if let Some(SendResult::Run(run)) = results.last_mut()
            && run.extend(receipt, deadlines.id_of(receipt).await)
        {
            continue;
        }
        results.push(match options.outcome(receipt, deadlines).await {
            Ok(first) if has_runs && first.id.is_some() => SendResult::Run(Run {
                first,
                count: 1,
                next: deadlines
                    .id_of(receipt)
                    .await
                    .and_then(MessageId::successor),
            }),
            Ok(sent) => SendResult::Sent(sent),
            Err(error) => {
                if error == SendError::Unknown(Unknown::TimedOut) {
                    deadlines.expire();
                }
                SendResult::Failed(Problem::from(error).object().into())
            }
        });
    }
    let results = with_failure(results, failure, count - receipts.len());
    (results, receipts.pop())
}

impl Run {
    /// Adds a multicast, if it continues the run.
    fn extend(&mut self, receipt: &Receipt, id: Option<MessageId>) -> bool {
        let continues = id.is_some() && id == self.next && receipt.holders() == self.first.holders;
        if continues {
            self.count += 1;
            self.next = id.and_then(MessageId::successor);
        }
        continues
    }
}

/// Adds the results of so many unsent messages, of which the first has failed.
fn with_failure(
    mut results: Vec<SendResult>,
    failure: Option<Problem>,
    unsent: usize,
) -> Vec<SendResult> {
    if let Some(problem) = failure {
        let length = results.len() + unsent;
        results.push(SendResult::Failed(problem.object().into()));
        let later = problem
            .may_have_arrived(false)
            .with_hint("that was an earlier message of the batch");
        results.resize_with(length, || SendResult::Failed(later.object().into()));
    }
    results
}

/// Gives the messages without an id one that they have again when the batch, or only its rest, is repeated with the same key.
///
/// Equal messages are counted from the end for that reason. A repeat may belong to another trace.
fn derive_ids(key: &str, messages: &mut [OutgoingMessage]) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for message in messages.iter_mut().rev().filter(|own| own.id.is_none()) {
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        let fields = [
            &message.payload,
            &message.payload_hex,
            &message.key,
            &message.group,
        ]
        .map(|own| own.as_deref().unwrap_or_default());
        let headers = message
            .headers
            .iter()
            .flat_map(GivenHeaders::by_name)
            .filter(|(name, _)| !["traceparent", "tracestate", "baggage"].contains(name))
            .flat_map(|(name, value)| [name, value]);
        let texts = fields.into_iter().chain(headers).map(str::as_bytes);
        for part in texts.chain(message.bytes.as_deref()) {
            // The length keeps the boundaries between the fields, so that "ab", "c" differs from "a", "bc".
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        let content = data_encoding::HEXLOWER.encode(&digest.finish().as_ref()[..8]);
        let count = counts.entry(content.clone()).or_default();
        *count += 1;
        message.id = Some(format!("{key}#{content}-{count}"));
    }
}

impl OutgoingMessage {
    /// `common` says whether `keep` is valid for a message without options of its own.
    fn check(self, keep: &KeepOptions, common: &Result<(), String>) -> Result<Checked, String> {
        let headers = headers(self.headers)?;
        let has_options = self.id.is_some() || self.key.is_some() || self.group.is_some();
        let options = has_options.then(|| {
            Box::new(KeepOptions {
                id: self.id,
                key: self.key,
                group: self.group,
                ..keep.clone()
            })
        });
        match &options {
            Some(options) => options.check(Spelling::Http)?,
            None => common.clone()?,
        }
        Ok(Checked {
            payload: self
                .bytes
                .map_or_else(|| payload(self.payload, self.payload_hex), Ok)?,
            headers,
            options,
        })
    }
}

fn headers(given: Option<GivenHeaders>) -> Result<Headers, String> {
    given.map_or(Ok(Headers::new()), GivenHeaders::check)
}

fn payload(text: Option<String>, hex: Option<String>) -> Result<Bytes, String> {
    match (text, hex) {
        (text, None) => Ok(text.unwrap_or_default().into()),
        (None, Some(hex)) => match data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes()) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(format!("payload_hex: {error}")),
        },
        (Some(_), Some(_)) => Err("it has both payload and payload_hex".to_owned()),
    }
}

/// Checks all items, and names the first one that is malformed.
fn each_checked<T, U>(
    items: Vec<T>,
    check: impl Fn(T) -> Result<U, String>,
) -> Result<Vec<U>, Problem> {
    let checked = items.into_iter().enumerate().map(|(index, item)| {
        check(item)
            .map_err(|why| Problem::malformed(format!("nothing was done: at index {index}, {why}")))
    });
    checked.collect()
}

/// Reads a body of JSON, and returns it with the permit for its memory.
async fn read<T: DeserializeOwned>(
    body: body::Incoming,
    budget: &MemoryBudget,
) -> Result<(T, Charge), Problem> {
    let (text, permit) = body::read(body, BODY_BYTES_MAX, budget).await?;
    let malformed =
        |error| Problem::malformed(format!("nothing was done: the body is no batch: {error}"));
    Ok((serde_json::from_slice(&text).map_err(malformed)?, permit))
}

/// Reads a list, and stops at [`ITEMS_MAX`]: an item may take far more memory than its text.
fn bounded<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    list: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            mut self,
            mut items: A,
        ) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == ITEMS_MAX {
                    let limit = format!("a batch has at most {ITEMS_MAX} items");
                    return Err(serde::de::Error::custom(limit));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    list.deserialize_seq(Items(Vec::new()))
}
