//! The steps by which a reader moves to another node, without missing or repeating a message.
//!
//! 1. The new node subscribes for a standby, and skips every message that has been sent so far.
//! 2. The old node waits until it has every message that has been sent so far, which includes those. It cuts the stream there.
//! 3. The new node activates the standby, which also skips the later messages that the old stream has had.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::future::OptionFuture;
use rolecast::Inbox;
use rolecast::internal::InboxExt as _;
use tokio::time::{sleep, timeout};

use super::{Audience, Hub, Program, State};
use crate::frames::exchange::Exchange;
use crate::streams::event_log::EventId;
use crate::streams::marks::Bookmark;

/// How long a step waits for the earlier messages. A barrier gives up on a silent member sooner.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(3);
/// How often it then looks whether large payloads are complete.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// A stream that ends after its events so far.
pub(crate) struct Cut {
    pub(crate) bookmark: Bookmark,
    /// Its call.
    pub(crate) exchange: Option<Arc<Exchange>>,
}

/// Keeps a program's pump going although a reader is behind, and then stops it. Dropping this ends both.
struct CatchingUp<'a> {
    hub: &'a Hub,
    program: u64,
    is_obstacle: bool,
}

impl Hub {
    /// Lets a standby skip all messages that have been sent so far. Cancel safe.
    pub(crate) async fn prepare(self: &Arc<Self>, reader: u64) {
        let skip = |program: &mut Program, _| {
            program.backlog.skip_all(reader);
            if let Some(calls) = program.calls.get_mut(&reader) {
                calls.hand_back_requests_to_all();
            }
        };
        self.when_caught_up(reader, skip).await;
    }

    /// Ends a reader's stream after all messages that have been sent so far. Returns `None` if the id is unknown. Cancel safe.
    pub(crate) async fn cut(self: &Arc<Self>, id: EventId) -> Option<Cut> {
        self.state.lock().program_with(id)?;
        let cut = |program: &mut Program, is_complete| {
            let messages = program.backlog.cut(id.reader);
            let requests = program.calls.get_mut(&id.reader).map(|calls| {
                // The reader takes no further call here.
                calls.review(&program.backlog, Waker::noop());
                calls.requests_to_all.clone()
            });
            let bookmark = Bookmark {
                is_complete: is_complete && !messages.is_full(),
                messages,
                requests: requests.unwrap_or_default(),
                ..Bookmark::default()
            };
            let exchange = program.exchanges.get(&id.reader).cloned();
            Cut { bookmark, exchange }
        };
        self.when_caught_up(id.reader, cut).await
    }

    /// Lets a standby continue from a bookmark, or without one from the next event. Returns false if the id is no standby's.
    pub(crate) fn activate(&self, id: EventId, mut bookmark: Option<Bookmark>) -> bool {
        let mut state = self.state.lock();
        let program = state.program_with(id);
        let Some(program) = program.filter(|own| own.backlog.is_standby(id.reader)) else {
            return false;
        };
        if let Some((calls, bookmark)) = program.calls.get_mut(&id.reader).zip(bookmark.as_mut()) {
            calls.requests_to_all = std::mem::take(&mut bookmark.requests);
        }
        program.backlog.activate(id.reader, bookmark);
        state.wake();
        true
    }

    /// Ends a reader that has handled its last event here. Its open requests stay, because it replies to them here.
    pub(super) fn finish_move(&self, state: &mut State, reader: u64) {
        let program = state
            .program_of(reader)
            .expect("the caller has found the reader under this lock");
        program.advance(reader);
        // The reader gets the later messages from its new node, so their senders need not hear of a skip.
        program.backlog.skip_all(reader);
        program.backlog.settle();
        let is_claimant = matches!(self.audience, Audience::Claimant(_));
        if is_claimant {
            program.unsubscribe(&self.arrivals.requests);
        }
        self.leave(state, reader, !is_claimant);
    }

    /// Calls `then` at a moment when the logs of a reader's program have all messages that were sent before this call, and no part of a later one.
    ///
    /// `then` is told whether that is certain. Returns `None` if the reader has gone.
    async fn when_caught_up<T>(
        self: &Arc<Self>,
        reader: u64,
        then: impl FnOnce(&mut Program, bool) -> T,
    ) -> Option<T> {
        let (mut catching_up, caught_up) = {
            let mut state = self.state.lock();
            let number = *state.readers.get(&reader)?;
            let program = state.program_of(reader)?;
            program.catching_up += 1;
            let caught_up = program.multicasts.as_ref().map(Inbox::caught_up);
            state.wake();
            let catching_up = CatchingUp {
                hub: self,
                program: number,
                is_obstacle: false,
            };
            (catching_up, OptionFuture::from(caught_up))
        };
        let waiting = async {
            // A claimant that does not own its role has no subscription, and so misses nothing.
            let is_complete = caught_up.await.unwrap_or(true);
            catching_up.stop_pump();
            while self
                .state
                .lock()
                .program_of(reader)
                .is_some_and(|own| own.backlog.is_loading())
            {
                sleep(LOOK_EVERY).await;
            }
            is_complete
        };
        let is_complete = timeout(CAUGHT_UP_WITHIN, waiting).await == Ok(true);
        let mut state = self.state.lock();
        let program = state.program_of(reader)?;
        // Dropping `catching_up` wakes the pump, which then polls with its own waker.
        self.take_requests_to_all(program, &mut Context::from_waker(Waker::noop()));
        let result = then(program, is_complete);
        drop(state);
        Some(result)
    }
}

impl CatchingUp<'_> {
    fn stop_pump(&mut self) {
        self.is_obstacle = true;
        self.hub
            .change(self.program, |program| program.obstacles += 1);
    }
}

impl Drop for CatchingUp<'_> {
    fn drop(&mut self) {
        self.hub.change(self.program, |program| {
            program.catching_up -= 1;
            program.obstacles -= usize::from(self.is_obstacle);
        });
    }
}
