//! Moves what the subscriptions of a hub get into the logs of its readers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rolecast::internal::{DeferredAck, InboxExt as _, RelayedCall};
use rolecast::{InboxItem, LargeMessage};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Audience, Hub, Program, State, Status};
use crate::describe::events::NoticeKind;
use crate::describe::{is_to_all, unix_ms};
use crate::streams::arrivals::{load, multicast_event, notice_event};
use crate::streams::event::Serialized;
use crate::streams::marks::Mark;
use crate::streams::payloads;

/// How many items a subscription yields in one pass, so that the connections get their turn.
const ITEMS_PER_PASS: usize = 128;
/// Calls wait behind the multicasts that came before them, but in a flood for no more than about one window of short ones.
const PASSES_BEHIND_MAX: u32 = 512;
/// How long a large payload that is still arriving holds up the later messages. Its sender may be slow, or wait for another holder.
const OVERTAKEN_AFTER: Duration = Duration::from_secs(2);

/// One program during a pass.
struct Pump<'a> {
    hub: &'a Arc<Hub>,
    number: u64,
    program: &'a mut Program,
    /// The waker for whatever concerns calls.
    calls_waker: &'a Waker,
}

impl Hub {
    /// Serves the readers until the status is no longer this one. Cancel safe.
    pub(crate) async fn pump(self: &Arc<Self>, known: Status) -> Status {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            state.is_at_rest = false;
            if self.pass(&mut state, cx) {
                cx.waker().wake_by_ref();
            }
            state.pump = Some(cx.waker().clone());
            let status = state.status();
            if status == known {
                Poll::Pending
            } else {
                Poll::Ready(status)
            }
        })
        .await
    }

    /// Returns whether there may be more to do.
    fn pass(self: &Arc<Self>, state: &mut State, cx: &mut Context<'_>) -> bool {
        // The lease may have ended before the task that follows it has run.
        if state.lock.as_ref().is_some_and(|lock| !lock.is_owner()) {
            return false;
        }
        let mut has_more = false;
        for (&number, program) in &mut state.programs {
            let hub = self;
            has_more |= Pump {
                hub,
                number,
                program,
                calls_waker: state.calls_due.waker(),
            }
            .take_multicasts(cx);
        }
        if has_more && state.passes_behind < PASSES_BEHIND_MAX {
            state.passes_behind += 1;
        } else {
            state.passes_behind = 0;
            if state.calls_due.take(cx.waker()) && self.take_calls(state, cx) {
                state.calls_due.raise();
                has_more = true;
            }
        }
        for program in state.programs.values_mut() {
            program.backlog.settle();
        }
        has_more
    }

    /// Lets the readers that have room ask for calls, the least busy one first. Returns whether there may be more.
    fn take_calls(self: &Arc<Self>, state: &mut State, pump: &mut Context<'_>) -> bool {
        let waker = state.calls_due.waker().clone();
        let cx = &mut Context::from_waker(&waker);
        let mut has_more = false;
        let mut turns = BTreeMap::new();
        for (&number, program) in &mut state.programs {
            self.take_requests_to_all(program, cx);
            for (&reader, calls) in &mut program.calls {
                let turn = calls.review(&program.backlog, cx.waker());
                let turn = turn.filter(|_| calls.has_slot(cx.waker()));
                turns.extend(turn.map(|turn| ((turn, reader), number)));
            }
        }
        let mut taken = 0;
        let mut first_waiting = None;
        while let Some((place @ (_, reader), number)) = turns.pop_first() {
            let program = state
                .programs
                .get_mut(&number)
                .expect("no program ends while calls are handed out");
            let calls = program
                .calls
                .get_mut(&reader)
                .expect("only readers that take calls get a turn");
            let Some(subscription) = &mut calls.subscription else {
                continue;
            };
            let Poll::Ready(mut call) = subscription.poll_call(cx) else {
                first_waiting.get_or_insert((reader, number));
                continue;
            };
            if matches!(self.audience, Audience::Claimant(_)) {
                call.mark_for_owner();
            }
            // The call has arrived just after a reader with a better place has asked.
            let better = first_waiting.take_if(|_| !call.is_sticky());
            turns.extend(better.map(|_| (place, number)));
            let (reader, number) = better.unwrap_or((reader, number));
            let turn = state.next_number();
            let program = state
                .programs
                .get_mut(&number)
                .expect("no program ends while calls are handed out");
            // A multicast may have arrived just before the call.
            let hub = self;
            has_more |= Pump {
                hub,
                number,
                program,
                calls_waker: cx.waker(),
            }
            .take_multicasts(pump);
            let calls = program
                .calls
                .get_mut(&reader)
                .expect("only readers that take calls get a turn");
            calls.give(call, &mut program.backlog, &self.arrivals, turn);
            let turn = calls.review(&program.backlog, cx.waker());
            let turn = turn.filter(|_| calls.has_slot(cx.waker()));
            turns.extend(turn.map(|turn| ((turn, reader), number)));
            taken += 1;
            if taken == ITEMS_PER_PASS {
                return true;
            }
        }
        has_more
    }

    /// Gives each connected reader its requests to all. One without room fails them, so that the result shows that.
    pub(super) fn take_requests_to_all(&self, program: &mut Program, cx: &mut Context<'_>) {
        let Program { calls, backlog, .. } = program;
        for (&reader, own) in calls {
            // Those of a standby wait until it knows which of them it has had.
            while !backlog.is_standby(reader)
                && let Some(request) = own.next_request_to_all(cx)
            {
                let mark = Mark::of_message(&request);
                if !backlog.is_connected(reader)
                    || backlog.is_cut(reader)
                    || own.requests_to_all.covers(mark.as_ref())
                {
                    RelayedCall::from(request).hand_back();
                    continue;
                }
                if let Some(mark) = mark.filter(|_| self.arrivals.is_marking()) {
                    own.requests_to_all.raise(&mark);
                }
                if own.review(backlog, cx.waker()).is_some() {
                    own.give(request.into(), backlog, &self.arrivals, 0);
                }
            }
        }
    }

    /// Acknowledges a large payload when a program has all its events so far, and never if its subscription has ended.
    fn acknowledge(&self, number: u64, ack: DeferredAck) {
        let mut state = self.state.lock();
        let program = state.programs.get_mut(&number);
        match program.filter(|own| own.multicasts.is_some()) {
            Some(program) => program.backlog.acknowledge(ack),
            None => ack.forget(),
        }
        state.wake();
    }

    /// Changes a program, unless it has ended.
    pub(super) fn change(&self, number: u64, change: impl FnOnce(&mut Program)) {
        let mut state = self.state.lock();
        if let Some(program) = state.programs.get_mut(&number) {
            change(program);
        }
        state.wake();
    }
}

impl Pump<'_> {
    /// Returns whether there may be more.
    fn take_multicasts(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..ITEMS_PER_PASS {
            let program = &mut *self.program;
            // Until the first reader has joined, there is no log, and a multicast would be acknowledged unread.
            if program.backlog.is_empty() {
                return false;
            }
            program.has_waiting = true;
            let is_behind = program.backlog.is_behind() && program.catching_up == 0;
            let is_held_up = program.obstacles > 0 || is_behind;
            let Some(inbox) = program.multicasts.as_mut().filter(|_| !is_held_up) else {
                return false;
            };
            let Poll::Ready(Some(item)) = inbox.poll_relayed(cx) else {
                program.has_waiting = false;
                return false;
            };
            // The ack covers all events so far, so it is queued only after this item's event.
            let ack = inbox.take_ack();
            self.on_item(item);
            if let Some(ack) = ack {
                self.program.backlog.acknowledge(ack);
            }
        }
        true
    }

    fn on_item(&mut self, item: InboxItem) {
        let Hub { role, arrivals, .. } = &**self.hub;
        let backlog = &mut self.program.backlog;
        if arrivals.is_marking() {
            backlog.begin_marking();
        }
        match item {
            InboxItem::Message(message) if message.is_request() || !is_to_all(&message) => {
                self.on_call(message.into());
            }
            InboxItem::Message(message) => {
                if backlog.accepts(message.headers()) {
                    arrivals.set_unread(role, true);
                    backlog.push(multicast_event(&message));
                }
            }
            InboxItem::Large(large) => self.on_large(large),
            // A claim tells its reader itself.
            InboxItem::Closed(_) if matches!(self.hub.audience, Audience::Claimant(_)) => {}
            InboxItem::Closed(reason) => {
                let reason = reason.to_string();
                let role = role.only_match().unwrap_or_else(|| role.clone());
                backlog.announce(Serialized::of(
                    &NoticeKind::Closed { reason }.at(&role, unix_ms()),
                ));
                backlog.close();
            }
            notice => {
                let inbox = self
                    .program
                    .multicasts
                    .as_ref()
                    .expect("the notice came from the program's subscription");
                let only = role.only_match();
                if let Some(event) =
                    notice_event(only.as_ref().unwrap_or(inbox.item_role()), notice)
                {
                    backlog.push(event);
                }
            }
        }
    }

    /// Handles a call among the multicasts. It is a request to all, of which each reader has its own copy, or a broadcast.
    fn on_call(&mut self, call: RelayedCall) {
        let cx = &mut Context::from_waker(self.calls_waker);
        let Program { calls, backlog, .. } = &mut *self.program;
        let without_subscription = calls.values_mut().filter(|own| own.subscription.is_none());
        let turns =
            without_subscription.filter_map(|own| Some((own.review(backlog, cx.waker())?, own)));
        match turns.min_by_key(|(turn, _)| *turn) {
            Some((_, reader)) => reader.give(call, backlog, &self.hub.arrivals, 0),
            None => call.hand_back(),
        }
        self.hub.take_requests_to_all(self.program, cx);
    }

    /// Reads a large payload in the background, and adds its event when it is complete. One that is too long for an event is kept for the readers to fetch.
    fn on_large(&mut self, large: LargeMessage) {
        let Hub { role, arrivals, .. } = &**self.hub;
        let backlog = &mut self.program.backlog;
        let readers = backlog.readers_accepting(large.headers());
        if readers == 0 {
            return;
        }
        arrivals.set_unread(role, true);
        let hub = Arc::clone(self.hub);
        let number = self.number;
        let Some(permit) = arrivals.reserve_for(&large) else {
            let is_awaited = backlog.confirms();
            let audience = payloads::Audience {
                readers,
                is_awaited,
            };
            // A reader that confirms may have many events before this one.
            let (reaching, reached) = oneshot::channel();
            let reached = async { drop(reached.await) };
            let acknowledge = move |ack| hub.acknowledge(number, ack);
            backlog.push(arrivals.spool(large, audience, reached, acknowledge));
            return backlog.await_fetch(reaching);
        };
        backlog.begin_loading();
        self.program.obstacles += 1;
        tokio::spawn(async move {
            let mut loading = pin!(load(large));
            let in_time = timeout(OVERTAKEN_AFTER, &mut loading).await.ok();
            // A payload that has timed out stops being an obstacle at once, and must not be subtracted twice.
            let is_obstacle = in_time.is_some();
            let (event, ack) = match in_time {
                Some(loaded) => loaded,
                None => {
                    hub.change(number, |program| program.obstacles -= 1);
                    loading.await
                }
            };
            hub.change(number, |program| {
                program.obstacles -= usize::from(is_obstacle);
                program.backlog.end_loading();
                if program.multicasts.is_some() {
                    program.backlog.push(event);
                }
            });
            if let Some(ack) = ack {
                hub.acknowledge(number, ack);
            }
            drop(permit);
        });
    }
}
