//! Requests and replies over one bare stream, all that are ready in one write.
//!
//! Every caller puts its request into a buffer that they share, and one task writes what has gathered there, so that a crowd of requests costs as few packets as the connection allows.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};

use super::{CHUNKS, Deframer, failed};
use crate::bench::ends::{Caller, Replier};
use crate::bench::payload::Stray;
use crate::terminal::failure::Failure;

/// The number of the caller, in front of every request and reply.
const NUMBER: usize = 4;

/// The asking end of a connection: its callers, and what carries their requests and replies.
pub(super) struct Calls {
    pub(super) callers: Vec<NumberedCaller>,
    line: Rc<RefCell<Line>>,
    send: SendStream,
    recv: RecvStream,
}

/// What callers share.
#[derive(Default)]
struct Line {
    /// Requests that have not been written.
    gathered: BytesMut,
    /// The reply to each caller, and whom to wake when it comes.
    slots: Vec<ReplySlot>,
}

#[derive(Default)]
struct ReplySlot {
    reply: Option<Bytes>,
    waker: Option<Waker>,
}

impl Calls {
    pub(super) async fn open(connection: &Connection, count: usize) -> Result<Self, Failure> {
        let (send, recv) = connection.open_bi().await.map_err(failed)?;
        let mut line = Line::default();
        line.slots.resize_with(count, ReplySlot::default);
        let line = Rc::new(RefCell::new(line));
        let callers = (0..count).map(|number| NumberedCaller {
            number,
            line: line.clone(),
        });
        Ok(Calls {
            callers: callers.collect(),
            line,
            send,
            recv,
        })
    }

    /// The callers, and what has to be polled after them in the same task until they are done.
    pub(super) fn split(self) -> (Vec<NumberedCaller>, impl Future<Output = Failure>) {
        let Calls {
            callers,
            line,
            send,
            recv,
        } = self;
        let carried = async move {
            let written = write_gathered(line.clone(), send);
            let read = hand_out_replies(line, recv);
            match tokio::try_join!(written, read) {
                Ok(_) => Failure::failed("the other end closed the stream"),
                Err(failure) => failure,
            }
        };
        (callers, carried)
    }
}

/// Writes what callers have gathered, in one piece.
async fn write_gathered(line: Rc<RefCell<Line>>, mut send: SendStream) -> Result<(), Failure> {
    loop {
        // The callers run in the same task and before this, so that nothing has to wake it.
        let gathered = std::future::poll_fn(|_| {
            let gathered = line.borrow_mut().gathered.split();
            if gathered.is_empty() {
                Poll::Pending
            } else {
                Poll::Ready(gathered.freeze())
            }
        });
        let gathered = gathered.await;
        send.write_chunk(gathered).await.map_err(failed)?;
    }
}

/// Hands every reply to its caller.
async fn hand_out_replies(line: Rc<RefCell<Line>>, recv: RecvStream) -> Result<(), Failure> {
    let mut frames = Frames::new(recv);
    while frames
        .take(|mut frame| {
            let mut line = line.borrow_mut();
            let number = frame.try_get_u32_le().unwrap_or(u32::MAX) as usize;
            if let Some(slot) = line.slots.get_mut(number) {
                slot.reply = Some(Bytes::copy_from_slice(frame));
                if let Some(waker) = slot.waker.take() {
                    waker.wake();
                }
            }
        })
        .await?
    {}
    Ok(())
}

/// One of those who ask over the same stream, one request at a time.
pub(super) struct NumberedCaller {
    number: usize,
    line: Rc<RefCell<Line>>,
}

impl Caller for NumberedCaller {
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure> {
        let frame_bytes = (NUMBER + payload.len()) as u32;
        {
            let gathered = &mut self.line.borrow_mut().gathered;
            gathered.put_u32_le(frame_bytes);
            gathered.put_u32_le(self.number as u32);
            gathered.put_slice(&payload);
        }
        let reply = std::future::poll_fn(|cx| {
            let slot = &mut self.line.borrow_mut().slots[self.number];
            match slot.reply.take() {
                Some(reply) => Poll::Ready(reply),
                None => {
                    slot.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        });
        if reply.await == payload {
            Ok(())
        } else {
            Err(Failure::failed("a reply came to another request"))
        }
    }
}

/// Sends every request back, all that came together in one write.
pub(super) struct Echo(pub(super) Connection);

impl Replier for Echo {
    async fn serve(self) -> Result<(), Failure> {
        let (mut send, recv) = self.0.accept_bi().await.map_err(failed)?;
        let mut frames = Frames::new(recv);
        let mut gathered = BytesMut::new();
        while frames
            .take(|frame| {
                gathered.put_u32_le(frame.len() as u32);
                gathered.put_slice(frame);
            })
            .await?
        {
            let written = gathered.split().freeze();
            send.write_chunk(written).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// The frames of a stream, all that are there at one time.
struct Frames {
    stream: RecvStream,
    chunks: Vec<Bytes>,
    deframer: Deframer,
}

impl Frames {
    fn new(stream: RecvStream) -> Self {
        Frames {
            stream,
            chunks: vec![Bytes::new(); CHUNKS],
            deframer: Deframer::default(),
        }
    }

    /// Waits for frames and hands over those that are there; says whether the stream goes on.
    async fn take(&mut self, mut each: impl FnMut(&[u8])) -> Result<bool, Failure> {
        let read = self.stream.read_chunks(&mut self.chunks).await;
        let Some(count) = read.map_err(failed)? else {
            return Ok(false);
        };
        let mut each = |frame: &[u8]| -> Result<(), Stray> {
            each(frame);
            Ok(())
        };
        for chunk in &mut self.chunks[..count] {
            let chunk = std::mem::take(chunk);
            self.deframer.push(&chunk, &mut each).map_err(failed)?;
        }
        Ok(true)
    }
}
