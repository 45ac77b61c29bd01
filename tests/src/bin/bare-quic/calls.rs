//! Requests and replies over one stream.
//!
//! Every caller puts its request into a shared buffer, and one future writes what has gathered there, so that many requests cost few packets.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::try_join_all;
use quinn::{Connection, RecvStream, SendStream};

use crate::frames::{Frames, Payloads};
use crate::measures::{Tally, now_ns};
use crate::receivers::{Receiver, report_done, report_warm};
use crate::{Error, Plan};

/// What the callers share.
struct Line {
    /// How many requests are still to be sent.
    left: u64,
    payloads: Payloads,
    /// Requests that have not been written.
    gathered: BytesMut,
    /// One for each caller.
    slots: Vec<ReplySlot>,
    times_ns: Vec<u64>,
}

#[derive(Clone, Default)]
struct ReplySlot {
    reply: Option<Bytes>,
    waker: Option<Waker>,
}

/// Sends the warm-up, and then the requests that are measured.
pub(crate) async fn ask(plan: &Plan, replier: &mut Receiver) -> Result<Tally, Error> {
    let (send, recv) = replier.connection.open_bi().await?;
    let line = RefCell::new(Line {
        left: 0,
        payloads: Payloads::new(plan.size),
        gathered: BytesMut::new(),
        slots: vec![ReplySlot::default(); plan.inflight],
        times_ns: Vec::with_capacity(plan.count() as usize),
    });
    let call_all = |count| {
        line.borrow_mut().left = count;
        line.borrow_mut().times_ns.clear();
        try_join_all((0..plan.inflight).map(|caller| call_in_turn(&line, caller)))
    };
    let measure = async {
        call_all(plan.warm_up()).await?;
        replier.await_warm().await?;
        let mut tally = Tally::begin();
        call_all(plan.count()).await?;
        tally.ended_ns = now_ns();
        tally.times_ns = std::mem::take(&mut line.borrow_mut().times_ns);
        tally.delivered = tally.times_ns.len() as u64;
        Ok(tally)
    };
    tokio::select! {
        biased;
        tally = measure => tally,
        failed = write_gathered(&line, send) => failed,
        failed = hand_out_replies(&line, recv) => failed,
    }
}

/// Sends one request after the other, until none is left.
async fn call_in_turn(line: &RefCell<Line>, caller: usize) -> Result<(), Error> {
    while line.borrow().left > 0 {
        let payload = line.borrow_mut().payloads.next(0);
        let asked_ns = now_ns();
        line.borrow_mut().gather(caller, &payload);
        let reply = poll_fn(|cx| {
            let slot = &mut line.borrow_mut().slots[caller];
            slot.reply.take().map_or_else(
                || {
                    slot.waker = Some(cx.waker().clone());
                    Poll::Pending
                },
                Poll::Ready,
            )
        });
        if reply.await != payload {
            return Err("a reply came to another request".into());
        }
        line.borrow_mut().times_ns.push(now_ns() - asked_ns);
    }
    Ok(())
}

impl Line {
    fn gather(&mut self, caller: usize, payload: &[u8]) {
        self.left -= 1;
        let frame_bytes = size_of::<u32>() + payload.len();
        self.gathered.put_u32_le(frame_bytes as u32);
        self.gathered.put_u32_le(caller as u32);
        self.gathered.put_slice(payload);
    }
}

/// Writes what the callers have gathered, in one piece. Returns only an error.
async fn write_gathered<T>(line: &RefCell<Line>, mut send: SendStream) -> Result<T, Error> {
    loop {
        // The callers run in the same task and before this, so that nothing has to wake it.
        let gathered = poll_fn(|_| match line.borrow_mut().gathered.split() {
            gathered if gathered.is_empty() => Poll::Pending,
            gathered => Poll::Ready(gathered.freeze()),
        });
        send.write_chunk(gathered.await).await?;
    }
}

/// Hands every reply to its caller. Returns only an error.
async fn hand_out_replies<T>(line: &RefCell<Line>, recv: RecvStream) -> Result<T, Error> {
    let mut frames = Frames::new(recv);
    loop {
        let taken = frames.take(|mut frame| {
            let slot = &mut line.borrow_mut().slots[frame.get_u32_le() as usize];
            slot.reply = Some(Bytes::copy_from_slice(frame));
            if let Some(waker) = slot.waker.take() {
                waker.wake();
            }
        });
        taken.await?;
    }
}

/// Sends every request back, all that came together in one write.
pub(crate) async fn echo(plan: &Plan, connection: &Connection) -> Result<(), Error> {
    let (mut send, recv) = connection.accept_bi().await?;
    let mut frames = Frames::new(recv);
    let mut gathered = BytesMut::new();
    let mut answer = async |count| {
        let mut answered = 0;
        while answered < count {
            let taken = frames.take(|frame| {
                gathered.put_u32_le(frame.len() as u32);
                gathered.put_slice(frame);
            });
            answered += taken.await?;
            send.write_chunk(gathered.split().freeze()).await?;
        }
        Ok::<_, Error>(())
    };
    answer(plan.warm_up()).await?;
    let tally = report_warm();
    answer(plan.count()).await?;
    report_done(tally).await
}
