//! The receiving end of one stream of frames.

use bytes::Bytes;
use quinn_proto::{Connection, ReadError, StreamId};

use crate::frames::Deframer;
use crate::problem::Problem;

/// Takes frames out of QUIC's buffer. What is not taken holds the peer back, through QUIC's flow control.
pub(crate) struct StreamReader {
    id: StreamId,
    deframer: Deframer,
}

/// Why a read has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadEnd {
    /// The stream has had its share, and may have more.
    Share,
    /// Nothing more has arrived.
    Empty,
    /// The peer has finished the stream.
    Finished,
}

impl StreamReader {
    pub(crate) fn new(id: StreamId, frame_bytes_max: usize) -> Self {
        StreamReader {
            id,
            deframer: Deframer::new(frame_bytes_max),
        }
    }

    /// Reads until `frames_max` frames are complete; the last packet may complete more.
    pub(crate) fn read(
        &mut self,
        quic: &mut Connection,
        frames_max: usize,
        mut on_frame: impl FnMut(Bytes),
    ) -> Result<ReadEnd, Problem> {
        let mut stream = quic.recv_stream(self.id);
        let Ok(mut chunks) = stream.read(true) else {
            return Ok(ReadEnd::Finished);
        };
        let mut frames = 0;
        let mut bytes = 0;
        while frames < frames_max && bytes < SHARE_BYTES {
            let chunk = match chunks.next(CHUNK_BYTES_MAX) {
                Ok(Some(chunk)) => chunk.bytes,
                Ok(None) if self.deframer.is_between_frames() => return Ok(ReadEnd::Finished),
                Ok(None) => return Err(Problem::Violation("a frame was cut off".to_owned())),
                Err(ReadError::Blocked) => return Ok(ReadEnd::Empty),
                Err(error) => return Err(error.into()),
            };
            bytes += chunk.len();
            let pushed = self.deframer.push(chunk, |frame| {
                frames += 1;
                on_frame(frame);
            });
            pushed.map_err(|error| Problem::Violation(error.to_string()))?;
        }
        Ok(ReadEnd::Share)
    }
}

/// Appends what has arrived of a stream to `into`, until that has `length` bytes. It is for the few bytes that precede the frames.
pub(crate) fn read_up_to(
    quic: &mut Connection,
    id: StreamId,
    length: usize,
    into: &mut Vec<u8>,
) -> Result<ReadEnd, Problem> {
    let mut stream = quic.recv_stream(id);
    let Ok(mut chunks) = stream.read(true) else {
        return Ok(ReadEnd::Finished);
    };
    while into.len() < length {
        match chunks.next(length - into.len()) {
            Ok(Some(chunk)) => into.extend_from_slice(&chunk.bytes),
            Ok(None) => return Ok(ReadEnd::Finished),
            Err(ReadError::Blocked) => return Ok(ReadEnd::Empty),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(ReadEnd::Share)
}

/// How much of one stream is read before the other links have their turn.
const SHARE_BYTES: usize = 256 << 10;
/// A chunk is usually one packet, but QUIC merges those of a backlog.
const CHUNK_BYTES_MAX: usize = 16 << 10;
