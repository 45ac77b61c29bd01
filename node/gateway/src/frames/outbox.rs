//! The frames that wait to be written to one client. Whatever is ready together leaves together.
//!
//! Sockets and proxies buffer megabytes, behind which the response to a renewal would come too late.
//! So long frames wait for a window, which the client's pongs open, and short ones pass them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rolecast::internal::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::codec::{CONTENT_BYTES_MAX, Frame, Kind};

/// How many bytes of long frames may be in flight: half a second at 4 Mbit/s.
const WINDOW_BYTES: usize = 256 << 10;
const SHORT_BYTES_MAX: usize = 1 << 10;
/// Beyond this, short frames need the window too, and the client's frames are not read.
const FULL_BYTES: usize = 1 << 20;
/// How long an unhurried frame waits for another one. A guess: a busy connection has one by then.
const UNHURRIED_FOR: Duration = Duration::from_millis(5);

pub(crate) struct Outbox {
    state: Mutex<State>,
    window: Semaphore,
    filled: Notify,
    emptied: Notify,
}

#[derive(Default)]
struct State {
    frames: BytesMut,
    /// The length of the frames that left last, as an estimate for the next ones.
    expected_bytes: usize,
    /// When they have to leave, while all of them are unhurried.
    due_at: Option<Instant>,
    /// How much of the window the frames since the last ping use, and the same for each unanswered ping.
    unpinged_bytes: usize,
    pings: VecDeque<usize>,
    is_closed: bool,
}

impl State {
    fn write(&mut self, frame: &Frame) {
        if self.frames.is_empty() {
            self.frames.reserve(self.expected_bytes);
        }
        frame.write(&mut self.frames);
    }
}

impl Outbox {
    pub(crate) fn new() -> Self {
        Outbox {
            state: Mutex::default(),
            window: Semaphore::new(WINDOW_BYTES),
            filled: Notify::new(),
            emptied: Notify::new(),
        }
    }

    /// Adds a short frame at once.
    pub(crate) fn push(&self, frame: &Frame) {
        self.append(frame, 0);
    }

    /// Adds a short frame that may wait for others, because writing it alone would wake the client for nothing.
    pub(crate) fn push_unhurried(&self, frame: &Frame) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        // Frames that are already waiting keep their deadline, and this one leaves with them.
        if state.frames.is_empty() {
            state.due_at = Some(Instant::now() + UNHURRIED_FOR);
            self.filled.notify_one();
        }
        state.write(frame);
    }

    /// Adds content of any length, in as many frames as it needs.
    pub(crate) async fn send(&self, mut rest: Frame) {
        while rest.content.len() > CONTENT_BYTES_MAX {
            let content = rest.content.split_to(CONTENT_BYTES_MAX);
            self.send_one(&Frame {
                has_more: true,
                content,
                ..rest
            })
            .await;
            rest.kind = Kind::Continuation;
        }
        self.send_one(&rest).await;
    }

    /// Tells an idle client that the node is there.
    pub(crate) fn push_heartbeat(&self) {
        if self.state.lock().frames.is_empty() {
            self.push(&Frame::new(Kind::Pong, 0, ""));
        }
    }

    pub(crate) fn on_pong(&self) {
        if let Some(bytes) = self.state.lock().pings.pop_front() {
            self.window.add_permits(bytes);
        }
    }

    /// Cancel safe.
    pub(crate) async fn has_room(&self) {
        while self.is_full() {
            self.emptied.notified().await;
        }
    }

    /// Makes the present frames the last ones.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Takes all frames, as soon as there are any; `None` after the last ones. Cancel safe.
    pub(crate) async fn next(&self) -> Option<Bytes> {
        loop {
            let due_at = {
                let mut state = self.state.lock();
                let may_wait = |at: &Instant| !state.is_closed && Instant::now() < *at;
                let due_at = state.due_at.filter(may_wait);
                if due_at.is_none() && !state.frames.is_empty() {
                    return Some(self.take(&mut state));
                }
                if state.is_closed {
                    return None;
                }
                due_at
            };
            match due_at {
                Some(at) => drop(timeout_at(at, self.filled.notified()).await),
                None => self.filled.notified().await,
            }
        }
    }

    fn take(&self, state: &mut State) -> Bytes {
        // Fewer bytes need no ping yet: they leave room in the window for a frame of any length.
        if state.unpinged_bytes >= CONTENT_BYTES_MAX && !state.is_closed {
            let bytes = std::mem::take(&mut state.unpinged_bytes);
            state.pings.push_back(bytes);
            Frame::new(Kind::Ping, 1, "").write(&mut state.frames);
        }
        state.due_at = None;
        state.expected_bytes = state.frames.len().min(CONTENT_BYTES_MAX);
        self.emptied.notify_one();
        std::mem::take(&mut state.frames).freeze()
    }

    async fn send_one(&self, frame: &Frame) {
        // A piece with a continuation needs the window however short it is, or a long body could pass in short pieces.
        if frame.content.len() <= SHORT_BYTES_MAX && !frame.has_more && !self.is_full() {
            return self.push(frame);
        }
        let bytes = frame.content.len().max(1);
        let permit = self.window.acquire_many(bytes as u32).await;
        // The permits return in `on_pong`, when the client has read the frame.
        permit.expect("the window is never closed").forget();
        self.append(frame, bytes);
    }

    fn append(&self, frame: &Frame, window_bytes: usize) {
        let mut state = self.state.lock();
        if !state.is_closed {
            state.write(frame);
            state.unpinged_bytes += window_bytes;
            // This frame must not wait, and takes any unhurried ones along.
            state.due_at = None;
            self.filled.notify_one();
        }
    }

    fn is_full(&self) -> bool {
        self.state.lock().frames.len() >= FULL_BYTES
    }
}
