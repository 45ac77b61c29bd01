//! Requests that were delivered as events and await a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use rolecast::internal::{Mutex, RelayedCall};
use rolecast::{Headers, RoleName};
use tokio::time::Instant;

use crate::frames::mover::Hold;
use crate::http::problem::Problem;

/// The limit on waiting requests; more are refused.
const REQUESTS_MAX: usize = 65_536;
/// A reply of up to this length is confirmed without waiting for the node's thread, so that pipelined replies reach it together.
const SHORT_REPLY_BYTES: usize = 4 << 10;
/// How many requests in a row a reader has to leave unanswered to count as hanging. It may ignore one on purpose.
const HANGS_AFTER: u32 = 2;
/// How long it then does, unless it replies before.
const HANGS_FOR: Duration = Duration::from_secs(60);

/// Readers that reply within this time count as equally fast.
const PACE_MIN: Duration = Duration::from_millis(10);

/// The waiting requests, by number.
#[derive(Default)]
pub(crate) struct Requests(Mutex<Tables>);

#[derive(Default)]
struct Tables {
    /// Boxed, because the numbers are random, so each change moves half of a node of the map.
    open: BTreeMap<u64, Box<OpenRequest>>,
    /// The last request that each hanging reader has left unanswered. A late reply shows that it works again.
    unanswered: BTreeMap<u64, Weak<Load>>,
}

struct OpenRequest {
    call: RelayedCall,
    load: Arc<Load>,
    /// How many replies its reader had given before it.
    replies: u64,
    _hold: Option<Hold>,
}

/// The requests of one reader.
#[derive(Default)]
pub(crate) struct Load(Mutex<LoadState>);

#[derive(Default)]
struct LoadState {
    open: BTreeSet<u64>,
    replies: u64,
    /// How long it has needed for the last request that it got while it had none.
    pace: Duration,
    /// The open request that it got while it had none, and when.
    timed: Option<(u64, Instant)>,
    /// When it last replied, or got such a request.
    progress_at: Option<Instant>,
    /// The last request that ended before the reader had given any further reply, and when.
    unanswered: Option<(u64, Instant)>,
    /// How many requests have ended like that since its last reply.
    unanswered_count: u32,
    /// The task that has to know when the reader begins or ceases to hang.
    hub: Option<Waker>,
}

/// What a reader's requests say about it.
pub(crate) struct Workload {
    pub(crate) hangs: bool,
    pub(crate) requests: usize,
    /// How long it is expected to need for each.
    pub(crate) pace: Duration,
}

impl Load {
    /// A reader that `is_stalled` grants no credit, so one unanswered request is proof enough.
    pub(crate) fn get(&self, hub: &Waker, is_stalled: bool) -> Workload {
        let mut state = self.0.lock();
        state.hub.get_or_insert_with(|| hub.clone()).clone_from(hub);
        let hangs = state.unanswered_count >= HANGS_AFTER
            && (state.unanswered).is_some_and(|(_, at)| at.elapsed() < HANGS_FOR);
        let busy_since = state.progress_at.filter(|_| !state.open.is_empty());
        let stalled_for = busy_since.map_or(Duration::ZERO, |since| since.elapsed());
        Workload {
            hangs: hangs || (is_stalled && state.unanswered_count > 0),
            requests: state.open.len(),
            // A reader that is stuck has no new measurement, so the time without progress counts as its pace.
            pace: state.pace.max(stalled_for).max(PACE_MIN),
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.0.lock().open.is_empty()
    }

    fn on_reply(&self, number: u64) {
        let mut state = self.0.lock();
        let now = Instant::now();
        state.progress_at = Some(now);
        if let Some((_, since)) = state.timed.take_if(|(timed, _)| *timed == number) {
            state.pace = now - since;
        }
        state.replies += 1;
        state.unanswered_count = 0;
        if state.unanswered.take().is_some() {
            state.hub.iter().for_each(Waker::wake_by_ref);
        }
    }
}

impl Requests {
    /// Stores a request until it is answered or cancelled. Returns false, and refuses the request, if too many are waiting.
    pub(crate) fn insert(
        self: &Arc<Self>,
        number: u64,
        call: RelayedCall,
        load: &Arc<Load>,
        hold: Option<Hold>,
    ) -> bool {
        let mut tables = self.0.lock();
        if tables.open.len() >= REQUESTS_MAX {
            call.hand_back();
            return false;
        }
        let ended = call.ended();
        let mut state = load.0.lock();
        if state.open.is_empty() {
            let now = Instant::now();
            state.timed = Some((number, now));
            state.progress_at = Some(now);
        }
        state.open.insert(number);
        let request = OpenRequest {
            call,
            load: Arc::clone(load),
            replies: state.replies,
            _hold: hold,
        };
        tables.open.insert(number, Box::new(request));
        let requests = Arc::downgrade(self);
        tokio::spawn(async move {
            ended.await;
            if let Some(requests) = requests.upgrade() {
                requests.on_ended(number);
            }
        });
        true
    }

    /// Answers a request, unless its sender no longer waits.
    pub(crate) async fn reply(
        &self,
        number: u64,
        payload: Bytes,
        headers: Headers,
    ) -> Result<(), Problem> {
        let Some(OpenRequest { call, load, .. }) = self.remove(number) else {
            let late = self.0.lock().unanswered.remove(&number);
            late.and_then(|load| load.upgrade())
                .inspect(|load| load.on_reply(number));
            let detail = "this request has been answered, or its sender has stopped waiting";
            return Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail));
        };
        load.on_reply(number);
        let request = call.into_message();
        if payload.len() <= SHORT_REPLY_BYTES {
            // A slice of the connection's buffer would keep all of that until the reply is sent.
            let payload = Bytes::copy_from_slice(&payload);
            return Ok(request.reply(payload).headers(&headers).send()?);
        }
        Ok(request.reply(payload).headers(&headers).await?)
    }

    pub(crate) fn role_of(&self, number: u64) -> Option<RoleName> {
        let tables = self.0.lock();
        Some(tables.open.get(&number)?.call.message().role().base())
    }

    /// How many requests wait for an answer.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().open.len()
    }

    /// Takes a request away from its reader, unless it has ended.
    pub(crate) fn take(&self, number: u64) -> Option<RelayedCall> {
        self.remove(number).map(|request| request.call)
    }

    /// Fails the requests of a reader that has gone.
    pub(crate) fn fail_all_of(&self, load: &Load) {
        // `remove` takes the same lock, so the loop runs over a copy.
        let open = load.0.lock().open.clone();
        open.into_iter()
            .for_each(|number| drop(self.remove(number)));
    }

    pub(crate) fn fail_all(&self) {
        self.0.lock().open.clear();
    }

    /// Forgets the readers that have ended or work again.
    pub(crate) fn prune(&self) {
        let hangs = |load: Arc<Load>| load.0.lock().unanswered.is_some();
        (self.0.lock().unanswered).retain(|_, load| load.upgrade().is_some_and(hangs));
    }

    fn on_ended(&self, number: u64) {
        let Some(OpenRequest { load, replies, .. }) = self.remove(number) else {
            return;
        };
        let mut tables = self.0.lock();
        let mut state = load.0.lock();
        // A reader that has answered anything else meanwhile is alive, and has only ignored this request.
        if state.replies == replies {
            state.unanswered_count = state.unanswered_count.saturating_add(1);
            if let Some((earlier, _)) = state.unanswered.replace((number, Instant::now())) {
                tables.unanswered.remove(&earlier);
            }
            tables.unanswered.insert(number, Arc::downgrade(&load));
            state.hub.iter().for_each(Waker::wake_by_ref);
        }
    }

    fn remove(&self, number: u64) -> Option<OpenRequest> {
        let request = self.0.lock().open.remove(&number)?;
        request.load.0.lock().open.remove(&number);
        Some(*request)
    }
}
