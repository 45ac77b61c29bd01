//! The reading half of a link: one future reads datagrams and the control, data and bulk streams.
//!
//! [`Readers`] runs these futures within the task that polls for events.
//! This is a small executor: a wake-up by a connection is noted in the queue, and the reader runs with the next poll for events.
//! `FuturesUnordered` wakes its own task whenever it has polled all its futures, which with few links is every time; on a runtime with several workers that moves the work to another core.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use quinn::{AcceptUni, Connection, ConnectionError, ReadDatagram, ReadError, RecvStream};
use tokio::time::timeout;

use crate::event::{LinkEnd, StreamKind, TransportEvent};
use crate::frames::Deframer;
use crate::link::Link;
use crate::problem::{Problem, code};
use crate::queue::{Queue, Reading, frame_cost};
use crate::shared::Shared;
use crate::timing::CLOSE_AFTER_FINISH;

/// Reads until the connection is gone or the peer breaks the protocol; what arrived before the end has been queued by then.
pub(crate) async fn read_link(link: &Link, control: RecvStream, shared: &Shared) -> Problem {
    let connection = link.connection();
    let limits = &shared.limits;
    let mut sink = Sink {
        link: link.id(),
        queue: &shared.queue,
        chunks: [const { Bytes::new() }; CHUNKS],
    };
    let mut control = StreamReader::new(
        StreamKind::Control,
        limits.control_frame_bytes_max,
        Source::Open(control),
    );
    let mut data = StreamReader::new(
        StreamKind::Data,
        limits.data_frame_bytes_max,
        Source::Awaited,
    );
    let mut bulk = StreamReader::new(
        StreamKind::Bulk,
        limits.data_frame_bytes_max,
        Source::Awaited,
    );
    let mut datagrams = pin!(connection.read_datagram());
    // Streams are accepted in the order in which the peer opened them, whichever of them carried something first.
    let mut accept = pin!(connection.accept_uni());
    let end = poll_fn(|cx| {
        // A datagram that says farewell must not overtake the last acknowledgements.
        let control = control.poll(cx, &mut sink, accept.as_mut())?;
        sink.poll_datagrams(cx, connection, datagrams.as_mut());
        let data_end = data.poll(cx, &mut sink, accept.as_mut())?;
        let bulk_end = match data.source {
            Source::Awaited => Poll::Pending,
            _ => bulk.poll(cx, &mut sink, accept.as_mut())?,
        };
        // Frames that arrived before the connection was lost may be in any stream, so all are read to the end.
        Poll::Ready(Ok(ready!(control)
            .or(ready!(data_end))
            .or(ready!(bulk_end))))
    })
    .await;
    match end {
        Ok(Some(lost)) => lost.into(),
        Ok(None) => {
            let closed = timeout(CLOSE_AFTER_FINISH, connection.closed()).await;
            if closed.is_err() {
                // The peer may have closed it: its close packet is sent only once, and may be lost.
                link.close_now(code::TIMED_OUT, "not closed in time", LinkEnd::TimedOut);
            }
            connection.closed().await.into()
        }
        Err(problem) => problem,
    }
}

/// The receiving end of one stream of frames.
struct StreamReader {
    stream_kind: StreamKind,
    source: Source,
    deframer: Deframer,
    /// Frames that are not in the queue yet.
    frames: Vec<TransportEvent>,
}

/// The state of the underlying QUIC stream.
enum Source {
    /// The peer has not opened the stream yet.
    Awaited,
    /// The stream.
    Open(RecvStream),
    /// The peer finished the stream, or the connection was lost.
    Ended(Option<ConnectionError>),
}

impl StreamReader {
    fn new(stream_kind: StreamKind, frame_bytes_max: usize, source: Source) -> Self {
        StreamReader {
            stream_kind,
            source,
            deframer: Deframer::new(frame_bytes_max),
            frames: Vec::new(),
        }
    }

    /// Moves frames from the stream to the queue; ready at the end of the stream, with the reason if that was the loss of the connection.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        sink: &mut Sink<'_>,
        accept: Pin<&mut AcceptUni<'_>>,
    ) -> Poll<Result<Option<ConnectionError>, Problem>> {
        if let Source::Awaited = self.source {
            self.source = match ready!(accept.poll(cx)) {
                Ok(stream) => Source::Open(stream),
                Err(lost) => Source::Ended(Some(lost)),
            };
        }
        let rounds = match self.stream_kind {
            StreamKind::Control | StreamKind::Data => ROUNDS,
            StreamKind::Bulk => BULK_ROUNDS,
        };
        for _ in 0..rounds {
            if let Source::Ended(why) = &self.source {
                return Poll::Ready(Ok(why.clone()));
            }
            ready!(sink.queue.poll_room(self.stream_kind, sink.link, cx));
            ready!(self.poll_chunks(cx, sink))?;
        }
        // Yields to other tasks.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_chunks(
        &mut self,
        cx: &mut Context<'_>,
        sink: &mut Sink<'_>,
    ) -> Poll<Result<(), Problem>> {
        let Source::Open(stream) = &mut self.source else {
            return Poll::Ready(Ok(()));
        };
        let read = ready!(pin!(stream.read_chunks(&mut sink.chunks)).poll(cx));
        match read {
            Ok(Some(count)) => self.deframe(count, sink)?,
            Ok(None) if self.deframer.is_between_frames() => self.source = Source::Ended(None),
            Ok(None) => return Poll::Ready(Err(Problem::Violation("a frame was cut off".into()))),
            Err(ReadError::ConnectionLost(lost)) => self.source = Source::Ended(Some(lost)),
            Err(error) => return Poll::Ready(Err(error.into())),
        }
        Poll::Ready(Ok(()))
    }

    fn deframe(&mut self, count: usize, sink: &mut Sink<'_>) -> Result<(), Problem> {
        let StreamReader {
            stream_kind,
            deframer,
            frames,
            ..
        } = self;
        let id = sink.link;
        let stream_kind = *stream_kind;
        let mut total = 0;
        for chunk in &mut sink.chunks[..count] {
            deframer
                .push(std::mem::take(chunk), |bytes| {
                    total += frame_cost(&bytes);
                    frames.push(TransportEvent::Frame {
                        id,
                        stream_kind,
                        bytes,
                    });
                })
                .map_err(|error| Problem::Violation(error.to_string()))?;
        }
        if !frames.is_empty() {
            sink.queue.push_frames(stream_kind, frames, total);
        }
        Ok(())
    }
}

/// The destination of a link's frames and datagrams.
struct Sink<'a> {
    link: u64,
    queue: &'a Queue,
    /// The buffer for one read, which the link's streams share.
    chunks: [Bytes; CHUNKS],
}

impl Sink<'_> {
    /// Moves datagrams to the queue. They end only with the connection, which the streams tell once they have been read to the end.
    fn poll_datagrams<'c>(
        &self,
        cx: &mut Context<'_>,
        connection: &'c Connection,
        mut datagrams: Pin<&mut ReadDatagram<'c>>,
    ) {
        for _ in 0..DATAGRAMS {
            match datagrams.as_mut().poll(cx) {
                Poll::Ready(Ok(bytes)) => self.queue.push(TransportEvent::Datagram {
                    id: self.link,
                    bytes,
                }),
                Poll::Ready(Err(_)) | Poll::Pending => return,
            }
            datagrams.set(connection.read_datagram());
        }
        cx.waker().wake_by_ref();
    }
}

/// How many chunks (about one packet each) are read under one lock of the connection.
const CHUNKS: usize = 32;
/// How often a stream is read before it yields to other tasks.
const ROUNDS: usize = 8;
/// As [`ROUNDS`], for the bulk stream, which must not delay small frames.
const BULK_ROUNDS: usize = 1;
/// How many datagrams are read before other tasks may run.
const DATAGRAMS: usize = 64;

/// The reading halves of all links.
pub(crate) struct Readers {
    shared: Arc<Shared>,
    /// In the order in which they came.
    running: BTreeMap<u64, Running>,
    last: u64,
}

struct Running {
    reading: Reading,
    note: Arc<Note>,
    waker: Waker,
}

/// The waker of one reader.
struct Note {
    reader: u64,
    /// The reader is already in the queue's list of woken readers.
    noted: AtomicBool,
    shared: Arc<Shared>,
}

impl Readers {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Readers {
            shared,
            running: BTreeMap::new(),
            last: 0,
        }
    }

    /// Polls the readers that were woken, and starts those that were added.
    pub(crate) fn run(&mut self) {
        let (ready, fresh) = self.shared.queue.awake();
        for reader in ready {
            self.poll(reader);
        }
        for reading in fresh {
            self.last += 1;
            let note = Arc::new(Note {
                reader: self.last,
                noted: AtomicBool::new(true),
                shared: self.shared.clone(),
            });
            let waker = Waker::from(note.clone());
            let running = Running {
                reading,
                note,
                waker,
            };
            self.running.insert(self.last, running);
            self.poll(self.last);
        }
    }

    /// The number of readers.
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    fn poll(&mut self, reader: u64) {
        let Some(running) = self.running.get_mut(&reader) else {
            return;
        };
        // A wake-up from here on is noted again.
        running.note.noted.store(false, Ordering::Release);
        let mut cx = Context::from_waker(&running.waker);
        if let Poll::Ready(()) = running.reading.as_mut().poll(&mut cx) {
            self.running.remove(&reader);
        }
    }
}

impl Wake for Note {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.noted.swap(true, Ordering::AcqRel) {
            self.shared.queue.note(self.reader);
        }
    }
}
