//! One connection of the client protocol: its greeting, and its calls, which all run in one task.
//!
//! When it ends, its calls are dropped like requests whose client has disconnected. Jobs, locks and subscriptions outlive them by their own rules.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{AbortHandle, BoxFuture, OptionFuture, abortable};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use hyper::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use rolecast::VisitorTokenError;
use rolecast::internal::{Charge, NodeExt as _, Share};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::coop::{consume_budget, unconstrained};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connection::Connection;
use crate::api::access::{Client, is_successor};
use crate::api::clients::ClientEntry;
use crate::api::routes::resolve;
use crate::api::standing::Standing;
use crate::api::{ApiResult, Call, EVENT_STREAM};
use crate::describe::ms;
use crate::frames::codec::{
    CONTENT_BYTES_MAX, CallStart, Credit, Frame, Kind, parse_call, response_head,
};
use crate::frames::exchange::Exchange;
use crate::frames::mover::{Hold, Mover, Registration};
use crate::frames::outbox::Outbox;
use crate::frames::upload::Upload;
use crate::http::body::{Body, Incoming};
use crate::http::budget::MemoryBudget;
use crate::http::problem::Problem;
use crate::http::query::NAME_CHARS_MAX;
use crate::http::turns::Turns;
use crate::jobs::Handoff;
use crate::streams::event_log::{KEEP_ALIVE, KEEP_ALIVE_INTERVAL};

const PROTOCOL: u32 = 1;
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// The most open calls: more than a node admits of waiting sends, roles, claims and jobs together.
const CALLS_MAX: usize = 32_768;
const VISITOR_CALLS_MAX: usize = 512;
/// An estimate of the memory that a call needs besides its frames.
const CALL_BYTES: usize = 4 << 10;
/// An estimate of the memory that a session needs besides its connection.
const SESSION_BYTES: usize = 16 << 10;
/// How many frames are read before their calls run.
const FRAMES_PER_PASS: usize = 256;

/// What a transport has received.
pub(super) enum Input {
    Message(Bytes),
    Refused(Problem),
    Closed,
}

pub(super) struct Session<'a> {
    pub(super) connection: &'a Connection,
    pub(super) entry: &'a ClientEntry<'a>,
    pub(super) outbox: &'a Arc<Outbox>,
    pub(super) transport: &'static str,
    pub(super) token: Option<Vec<u8>>,
    /// Whether the request that has opened it came through a proxy.
    pub(super) is_forwarded: bool,
}

#[derive(Deserialize)]
struct Hello {
    protocol: u32,
    token: Option<String>,
    program: Option<String>,
    agent: Option<String>,
    /// Whether the client moves to another node when this one stops.
    #[serde(default)]
    moves: bool,
}

/// A session whose client is known.
struct Caller<'a> {
    session: Session<'a>,
    /// A visitor's token can be replaced.
    client: watch::Sender<Arc<Client>>,
    program: Option<Arc<str>>,
    turns: Turns,
    /// Present if its client moves to another node when this one stops.
    registration: Option<Registration<'a>>,
    /// It leaves room for short calls, such as renewals.
    payload_budget: MemoryBudget,
}

struct Calls<'a> {
    caller: &'a Caller<'a>,
    open: BTreeMap<u32, OpenCall>,
    /// They are first polled in the order of their frames.
    running: FuturesUnordered<BoxFuture<'a, Step>>,
}

/// What has become of a call.
enum Step {
    Ended(u32),
    Cancelled,
    /// It goes on as a stream of events.
    Streams(u32, Box<EventStream>),
}

/// All that a stream of events needs of its call. It may last for days, so it does not keep the handler's state.
struct EventStream {
    body: Body,
    _memory: Charge,
    _hold: Option<Hold>,
}

struct OpenCall {
    exchange: Arc<Exchange>,
    upload: Option<Upload>,
    abort: AbortHandle,
}

impl<'a> Session<'a> {
    /// Returns the problem with which the node has ended the session. The client gets it in a close frame.
    pub(super) async fn run(self, inputs: impl Stream<Item = Input>) -> Result<(), Problem> {
        let outbox = self.outbox;
        let served = self.serve(pin!(inputs)).await;
        if let Err(problem) = &served {
            outbox.push(&Frame::new(Kind::Close, 0, problem.body()));
        }
        outbox.close();
        served
    }

    async fn serve(self, mut inputs: impl Stream<Item = Input> + Unpin) -> Result<(), Problem> {
        let mut first = match timeout(HELLO_WITHIN, inputs.next()).await {
            Ok(Some(Input::Message(message))) => message,
            Ok(Some(Input::Refused(problem))) => return Err(problem),
            Ok(Some(Input::Closed) | None) => return Ok(()),
            Err(_) => {
                return Err(Problem::busy(format!(
                    "no hello has come within {HELLO_WITHIN:?}"
                )));
            }
        };
        let caller = self.greet(&Frame::parse(&mut first)?)?;
        let Session {
            connection, outbox, ..
        } = caller.session;
        // A visitor's connection counts like one of its streams, even while it has none.
        let _admitted = match &*caller.client() {
            Client::Visitor(token) => Some(connection.api.admit_visitor(token)?),
            _ => None,
        };
        let mut standing = connection.api.standing.subscribe();
        caller.say_hello(*standing.borrow_and_update(), None);
        let calls = Calls {
            caller: &caller,
            open: BTreeMap::new(),
            running: FuturesUnordered::new(),
        };
        let heartbeats = async {
            loop {
                sleep(KEEP_ALIVE_INTERVAL).await;
                outbox.push_heartbeat();
            }
        };
        let hellos = async {
            // The sender outlives the connection.
            while standing.changed().await.is_ok() {
                caller.say_hello(*standing.borrow_and_update(), None);
            }
            pending().await
        };
        tokio::select! {
            biased;
            () = caller.expired() => Err(VisitorTokenError::Expired.into()),
            Some(()) = OptionFuture::from(caller.mover().map(Mover::dismissed)) => Ok(()),
            never = heartbeats => never,
            never = hellos => never,
            // The first message may have further frames behind its hello.
            served = calls.serve(first, inputs) => served,
        }
    }

    fn identify(&self) -> Result<Client, Problem> {
        self.connection
            .identify(self.token.as_deref(), self.is_forwarded)
    }

    fn greet(mut self, frame: &Frame) -> Result<Caller<'a>, Problem> {
        let hello = serde_json::from_slice::<Hello>(&frame.content).ok();
        let Some(hello) = hello.filter(|_| frame.kind == Kind::Hello) else {
            return Err(Problem::malformed(
                "the first frame is a hello such as {\"protocol\": 1}",
            ));
        };
        if hello.protocol != PROTOCOL {
            return Err(Problem::malformed(format!(
                "this node speaks version {PROTOCOL} of the protocol: upgrade the nodes before their clients"
            )));
        }
        let is_valid = |name: &String| (1..=NAME_CHARS_MAX).contains(&name.chars().count());
        if !hello.program.as_ref().is_none_or(is_valid) {
            return Err(Problem::malformed(format!(
                "program must have 1 to {NAME_CHARS_MAX} characters"
            )));
        }
        self.token = hello.token.map(|own| own.trim().into()).or(self.token);
        let client = self.identify()?;
        // A visitor must not pose as a program.
        let program = hello
            .program
            .filter(|_| !matches!(client, Client::Visitor(_)));
        self.entry
            .begin_program(program.clone(), hello.agent.as_deref(), self.transport);
        // An instance has a node of its own, and stops with it.
        let moves =
            hello.moves && !self.connection.is_private && !matches!(client, Client::Instance(_));
        Ok(Caller {
            registration: moves.then(|| self.connection.api.movers.register()),
            payload_budget: MemoryBudget::new(self.connection.api.node.memory(), Share::Calls),
            session: self,
            client: watch::Sender::new(Arc::new(client)),
            program: program.map(Arc::from),
            turns: Turns::default(),
        })
    }
}

impl Calls<'_> {
    async fn serve(
        mut self,
        mut message: Bytes,
        mut inputs: impl Stream<Item = Input> + Unpin,
    ) -> Result<(), Problem> {
        let Session {
            connection, outbox, ..
        } = self.caller.session;
        let mut buffers = connection
            .api
            .node
            .memory()
            .charge(Share::Clients, SESSION_BYTES);
        loop {
            let next = async {
                // A client that does not read its responses must not be able to queue more of them.
                outbox.has_room().await;
                // The calls are exempt from tokio's budget, and buffered frames need no I/O, so the task has to yield here.
                consume_budget().await;
                if message.is_empty() {
                    inputs.next().await
                } else {
                    Some(Input::Message(message))
                }
            };
            let mut next = pin!(next);
            let input = poll_fn(|cx| {
                // The calls run while this waits, also when the outbox is full and no frame is read.
                self.run_calls(cx);
                next.as_mut().poll(cx)
            });
            message = match input.await {
                Some(Input::Message(message)) => message,
                Some(Input::Refused(problem)) => return Err(problem),
                Some(Input::Closed) | None => return Ok(()),
            };
            // A WebSocket's buffer keeps the size of its longest message.
            if SESSION_BYTES + message.len() > buffers.bytes() {
                buffers.set(SESSION_BYTES + message.len());
            }
            for _ in 0..FRAMES_PER_PASS {
                if message.is_empty() {
                    break;
                }
                self.on_frame(Frame::parse(&mut message)?)?;
            }
        }
    }

    fn run_calls(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(step)) = self.running.poll_next_unpin(cx) {
            match step {
                Step::Ended(id) => self.remove(id),
                Step::Cancelled => {}
                Step::Streams(id, stream) => self.begin_stream(id, stream),
            }
        }
    }

    fn begin_stream(&mut self, id: u32, stream: Box<EventStream>) {
        let call = self.open.get_mut(&id);
        let call = call.expect("a call that was removed is cancelled");
        let exchange = Arc::clone(&call.exchange);
        let streaming = async move {
            send_events(&exchange, stream).await;
            Step::Ended(id)
        };
        call.abort = run(&self.running, streaming);
    }

    /// A frame for an unknown call is ignored, because that call may just have ended.
    fn on_frame(&mut self, frame: Frame) -> Result<(), Problem> {
        let outbox = self.caller.session.outbox;
        let id = frame.id;
        match frame.kind {
            Kind::Call if self.open.contains_key(&id) => {
                return Err(Problem::malformed(format!(
                    "two open calls have the id {id}"
                )));
            }
            Kind::Call => {
                if let Err(problem) = self.begin(&frame) {
                    self.refuse(id, &problem);
                }
            }
            Kind::Continuation => {
                if let Some(call) = self.open.get_mut(&id)
                    && let Some(upload) = call.upload.take()
                {
                    match upload.push(&frame, &self.caller.payload_budget) {
                        Ok(upload) => call.upload = upload,
                        // A long multicast is streamed, so its beginning may already have left.
                        Err(problem) => self.refuse(id, &problem.may_have_arrived(true)),
                    }
                }
            }
            Kind::Credit => {
                let credit = Credit::parse(frame.content)?;
                if let Some(call) = self.open.get(&id) {
                    call.exchange.on_credit(credit);
                }
            }
            Kind::Cancel => self.remove(id),
            Kind::Ping => outbox.push(&Frame::new(Kind::Pong, id, "")),
            // Id 0 marks a heartbeat, which answers no ping and must not open the window.
            Kind::Pong if id == 0 => {}
            Kind::Pong => outbox.on_pong(),
            Kind::Hello if self.caller.is_visitor() => self.caller.renew_token(&frame),
            kind @ (Kind::Hello | Kind::Response | Kind::Batch | Kind::Close) => {
                return Err(Problem::malformed(format!(
                    "a frame of kind {} is not expected",
                    kind as u8
                )));
            }
        }
        Ok(())
    }

    fn begin(&mut self, frame: &Frame) -> Result<(), Problem> {
        let caller = self.caller;
        let memory = caller.admit(self.open.len(), frame.content.len())?;
        let CallStart {
            parts,
            is_unhurried,
            body: first,
        } = parse_call(&frame.content)?;
        let id = frame.id;
        let exchange = Arc::new(Exchange::new(
            id,
            caller.session.outbox,
            caller.program.clone(),
            caller.mover().cloned(),
        ));
        let (upload, body) = if frame.has_more {
            let length = parts.headers.get(CONTENT_LENGTH).map(|own| {
                let length = own.to_str().ok().and_then(|own| own.parse().ok());
                length.ok_or_else(|| Problem::malformed("content-length is not a number"))
            });
            let (upload, rest) = Upload::begin(Arc::clone(&exchange));
            (
                Some(upload),
                Incoming::streamed(first, rest, length.transpose()?),
            )
        } else {
            (None, Incoming::whole(first))
        };
        caller.session.entry.begin_call(&exchange, &frame.content);
        let call = caller.call(Arc::clone(&exchange), parts, is_unhurried, body, memory);
        // Boxed first, because each wrapper would copy the long future.
        let abort = run(&self.running, Box::pin(call));
        self.open.insert(
            id,
            OpenCall {
                exchange,
                upload,
                abort,
            },
        );
        Ok(())
    }

    fn refuse(&mut self, id: u32, problem: &Problem) {
        self.remove(id);
        let Session {
            connection, outbox, ..
        } = self.caller.session;
        let response = problem.response();
        connection.api.counters.record(response.status());
        let head = response_head(response.status(), response.headers());
        let content = [&head, problem.body().as_bytes()].concat();
        outbox.push(&Frame::new(Kind::Response, id, content));
    }

    fn remove(&mut self, id: u32) {
        if let Some(call) = self.open.remove(&id) {
            call.abort.abort();
            self.caller.session.entry.end_call(id);
        }
    }
}

impl Caller<'_> {
    fn client(&self) -> Arc<Client> {
        Arc::clone(&self.client.borrow())
    }

    fn mover(&self) -> Option<&Mover> {
        self.registration.as_ref().map(|own| &own.mover)
    }

    fn is_visitor(&self) -> bool {
        matches!(**self.client.borrow(), Client::Visitor(_))
    }

    /// Replaces a visitor's token with the one in a further hello, if that one can succeed it, and answers with a hello.
    fn renew_token(&self, frame: &Frame) {
        let connection = self.session.connection;
        let hello = serde_json::from_slice::<Hello>(&frame.content).ok();
        let token = hello.and_then(|hello| hello.token);
        let next = token.and_then(|token| connection.identify_visitor(token.trim()).ok());
        let next = next.filter(|next| match &*self.client() {
            Client::Visitor(current) => is_successor(next, current),
            _ => false,
        });
        let is_renewed = next.is_some();
        if let Some(next) = next {
            connection.note_visitor(&next);
            self.client.send_replace(Arc::new(Client::Visitor(next)));
        }
        let standing = *connection.api.standing.borrow();
        self.say_hello(standing, Some(is_renewed));
    }

    /// `is_renewed` is the answer to a visitor that has sent another token.
    fn say_hello(&self, standing: Standing, is_renewed: Option<bool>) {
        let mut hello = json!({
            "protocol": PROTOCOL,
            "node": self.session.connection.api.node.id().to_hex(),
            "version": env!("CARGO_PKG_VERSION"),
            "ready": standing.is_ready(),
            "stopping": standing.is_stopping,
        });
        if self.registration.is_some() {
            hello["moves"] = true.into();
        }
        if let Some(left) = self.token_time_left() {
            hello["expires_in_ms"] = ms(left).into();
            hello["renews_token"] = true.into();
        }
        if let Some(is_renewed) = is_renewed {
            hello["token_renewed"] = is_renewed.into();
        }
        let frame = Frame::new(Kind::Hello, 0, hello.to_string());
        self.session.outbox.push(&frame);
    }

    /// Only a visitor's token expires.
    fn token_time_left(&self) -> Option<Duration> {
        let Client::Visitor(token) = &*self.client() else {
            return None;
        };
        let left = token.expires().duration_since(SystemTime::now());
        Some(left.unwrap_or_default())
    }

    /// Reserves the memory for a call whose first frame has this length, beside so many open ones.
    fn admit(&self, open: usize, bytes: usize) -> Result<Charge, Problem> {
        let is_visitor = self.is_visitor();
        let calls_max = if is_visitor {
            VISITOR_CALLS_MAX
        } else {
            CALLS_MAX
        };
        if open >= calls_max {
            return Err(Problem::busy(format!(
                "this connection has {calls_max} open calls"
            )));
        }
        // A program's short calls may use the whole budget, so that its renewals pass when payloads have filled their share.
        if is_visitor || bytes > CALL_BYTES {
            self.payload_budget.reserve(CALL_BYTES + bytes)
        } else {
            self.session
                .connection
                .sessions
                .budget
                .reserve(CALL_BYTES + bytes)
        }
    }

    async fn call(
        &self,
        exchange: Arc<Exchange>,
        parts: Parts,
        is_unhurried: bool,
        body: Incoming,
        memory: Charge,
    ) -> Step {
        let Connection { api, client, .. } = self.session.connection;
        let mut handoffs = Vec::new();
        // It lasts until the response has been queued.
        let mut hold = None;
        let answer = self
            .answer(&exchange, &parts, body, &mut handoffs, &mut hold)
            .await;
        let response = answer.unwrap_or_else(|problem| {
            api.programs.on_problem(*client, &parts, &problem);
            problem.response()
        });
        api.counters.record(response.status());
        let kind = response.headers().get(CONTENT_TYPE);
        if kind.is_some_and(|kind| kind == EVENT_STREAM) {
            let stream = EventStream {
                body: response.into_body(),
                _memory: memory,
                _hold: hold,
            };
            return Step::Streams(exchange.id, Box::new(stream));
        }
        if is_unhurried && response.status() == StatusCode::NO_CONTENT {
            let head = response_head(response.status(), response.headers());
            let frame = Frame::new(Kind::Response, exchange.id, head);
            exchange.outbox.push_unhurried(&frame);
            return Step::Ended(exchange.id);
        }
        // A client that reads slowly makes its responses wait here, so the long ones count against the budget.
        let length = response.body().size_hint().lower() as usize;
        match (length > CALL_BYTES)
            .then(|| self.payload_budget.reserve(length))
            .transpose()
        {
            Ok(_memory) => {
                send_response(&exchange, response).await;
                // A call that is cancelled while its response waits never gets here, so its jobs do not count as handed over.
                handoffs.into_iter().for_each(Handoff::confirm);
            }
            Err(problem) => {
                // The call has already run, so the client must not take this error for a refusal.
                drop(response);
                send_response(&exchange, problem.may_have_arrived(true).response()).await;
            }
        }
        Step::Ended(exchange.id)
    }

    async fn answer(
        &self,
        exchange: &Arc<Exchange>,
        parts: &Parts,
        body: Incoming,
        handoffs: &mut Vec<Handoff>,
        hold: &mut Option<Hold>,
    ) -> ApiResult {
        let connection = self.session.connection;
        // A visitor's rights are signed into its token. Those of any other token can change, so they are looked up for each call.
        let greeted = self.client();
        let client = match &*greeted {
            visitor @ Client::Visitor(_) => visitor,
            _ => &self.session.identify()?,
        };
        let call = Call::new(resolve(parts)?, parts, client, body, handoffs)?;
        let name = call.names.first().map_or("", AsRef::as_ref);
        *hold = (self.mover().zip(call.stake())).and_then(|(mover, stake)| mover.hold(stake, name));
        connection
            .dispatch(call.in_frames(exchange, &self.turns), parts, client)
            .await
    }

    /// Resolves when a visitor's latest token has expired.
    async fn expired(&self) {
        let mut renewals = self.client.subscribe();
        while let Some(left) = self.token_time_left() {
            let at = Instant::now() + left;
            self.session.connection.expires_at.send_replace(Some(at));
            if timeout_at(at, renewals.changed()).await.is_err() {
                return;
            }
        }
        pending::<()>().await;
    }
}

/// Adds a future to the running calls, and returns the handle that cancels it.
fn run<'a>(
    running: &FuturesUnordered<BoxFuture<'a, Step>>,
    call: impl Future<Output = Step> + Send + 'a,
) -> AbortHandle {
    let (call, abort) = abortable(call);
    // A call that tokio makes yield after it has taken its turn would be overtaken.
    let call = unconstrained(call).map(|step| step.unwrap_or(Step::Cancelled));
    running.push(Box::pin(call));
    abort
}

/// Each piece of the stream's body is a batch.
async fn send_events(exchange: &Exchange, mut stream: Box<EventStream>) {
    loop {
        exchange.bytes.available().await;
        let Some(Ok(frame)) = stream.body.frame().await else {
            break;
        };
        let batch = frame.into_data().unwrap_or_default();
        // The session sends heartbeats of its own.
        if batch != KEEP_ALIVE {
            exchange.send_batch(batch).await;
        }
    }
    Box::pin(send_response(exchange, crate::api::no_content())).await;
}

async fn send_response(Exchange { id, outbox, .. }: &Exchange, response: Response<Body>) {
    let (mut parts, mut body) = response.into_parts();
    // A response ends only its call, and never the connection.
    parts.headers.remove(CONNECTION);
    let mut head = Some(response_head(parts.status, &parts.headers));
    loop {
        let piece = match body.frame().await {
            Some(Ok(frame)) => Some(frame.into_data().unwrap_or_default()),
            // The head may already have left with its status, so only a cancellation can report the failure.
            Some(Err(_)) => return outbox.push(&Frame::new(Kind::Cancel, *id, "")),
            None => None,
        };
        let has_more = piece.is_some() && !body.is_end_stream();
        let mut content = piece.unwrap_or_default();
        if let Some(mut head) = head.take() {
            // The body begins in the frame of the head, so that a short response is one frame.
            let room = CONTENT_BYTES_MAX.saturating_sub(head.len());
            head.extend_from_slice(&content.split_to(room.min(content.len())));
            let has_more = has_more || !content.is_empty();
            outbox
                .send(Frame {
                    has_more,
                    ..Frame::new(Kind::Response, *id, head)
                })
                .await;
            if !has_more {
                return;
            }
        }
        outbox
            .send(Frame {
                has_more,
                ..Frame::new(Kind::Continuation, *id, content)
            })
            .await;
        if !has_more {
            return;
        }
    }
}
