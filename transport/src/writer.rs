//! The sending end of one stream of frames.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use quinn_proto::{Connection, Dir, StreamId, WriteError};

use crate::frames::PREFIX;
use crate::problem::Problem;

/// Holds frames until QUIC accepts them.
///
/// Small parts are copied into few chunks, and large ones are chunks of their own.
/// QUIC's send buffer is a list of chunks that it walks for every packet, so many small ones would cost more than the copy.
pub(crate) struct StreamWriter {
    id: StreamId,
    chunks: VecDeque<Bytes>,
    /// The prefixes and small parts that follow `chunks`.
    arena: BytesMut,
    /// The length of each frame that QUIC has not wholly accepted.
    lengths: VecDeque<usize>,
    /// How much QUIC has accepted of the first of those frames, with its prefix.
    partly_written: usize,
    /// The sum of `lengths`.
    queued_bytes: usize,
}

impl StreamWriter {
    pub(crate) fn new(id: StreamId) -> Self {
        StreamWriter {
            id,
            chunks: VecDeque::new(),
            arena: BytesMut::new(),
            lengths: VecDeque::new(),
            partly_written: 0,
            queued_bytes: 0,
        }
    }

    pub(crate) fn id(&self) -> StreamId {
        self.id
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Queues the frame that consists of these two parts.
    pub(crate) fn push(&mut self, head: Bytes, body: Bytes) {
        let length = head.len() + body.len();
        let prefix = u32::try_from(length).expect("no limit lets a frame of 4 GiB through");
        if self.arena.capacity() - self.arena.len() < ARENA_BYTES / 4 {
            self.arena.reserve(ARENA_BYTES);
        }
        self.arena.put_u32_le(prefix);
        self.put(head);
        self.put(body);
        self.lengths.push_back(length);
        self.queued_bytes += length;
    }

    /// Hands QUIC as much as it accepts, and returns the length of the frames that this completes.
    pub(crate) fn write(&mut self, quic: &mut Connection) -> Result<usize, Problem> {
        if self.is_empty() {
            return Ok(0);
        }
        self.seal();
        while !self.chunks.is_empty() {
            let (chunks, _) = self.chunks.as_mut_slices();
            match quic.send_stream(self.id).write_chunks(chunks) {
                Ok(written) => {
                    self.chunks.drain(..written.chunks);
                    self.partly_written += written.bytes;
                }
                Err(WriteError::Blocked) => break,
                Err(_) => return Err(Problem::stopped_reading()),
            }
        }
        let mut completed = 0;
        while let Some(length) =
            (self.lengths).pop_front_if(|length| PREFIX + *length <= self.partly_written)
        {
            self.partly_written -= PREFIX + length;
            completed += length;
        }
        self.queued_bytes -= completed;
        Ok(completed)
    }

    fn put(&mut self, part: Bytes) {
        if part.len() <= COPIED_BYTES_MAX {
            self.arena.extend_from_slice(&part);
        } else {
            self.seal();
            self.chunks.push_back(part);
        }
    }

    fn seal(&mut self) {
        if !self.arena.is_empty() {
            self.chunks.push_back(self.arena.split().freeze());
        }
    }
}

pub(crate) fn open_stream(quic: &mut Connection, priority: i32) -> Result<StreamId, Problem> {
    let too_few = || Problem::Violation("it allows too few streams".to_owned());
    let id = quic.streams().open(Dir::Uni).ok_or_else(too_few)?;
    let stream = quic.send_stream(id).set_priority(priority);
    stream.expect("a stream that was just opened is not closed");
    Ok(id)
}

/// Writes the few bytes that precede a stream's frames.
pub(crate) fn write_all(quic: &mut Connection, id: StreamId, bytes: &[u8]) -> Result<(), Problem> {
    match quic.send_stream(id).write(bytes) {
        Ok(written) if written == bytes.len() => Ok(()),
        _ => Err(Problem::stopped_reading()),
    }
}

/// Parts of at most this size are copied next to each other.
const COPIED_BYTES_MAX: usize = 1024;
/// One allocation serves a dozen small frames, and an idle link holds no more than this.
const ARENA_BYTES: usize = 1024;
