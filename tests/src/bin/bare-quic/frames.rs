//! Numbered payloads, and the frames in which they travel.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quinn::RecvStream;

use crate::Error;

/// The length in front of every frame.
pub(crate) const PREFIX: usize = 4;

/// Makes payloads as `rolecast bench` does, so that both pay the same for them.
pub(crate) struct Payloads {
    size: usize,
    number: u64,
    block: BytesMut,
}

impl Payloads {
    pub(crate) fn new(size: u32) -> Self {
        Payloads {
            size: size as usize,
            number: 0,
            block: BytesMut::new(),
        }
    }

    /// A payload that begins with its number and the stamp.
    #[inline]
    pub(crate) fn next(&mut self, stamp_ns: u64) -> Bytes {
        if self.block.capacity() < self.size {
            self.block = BytesMut::with_capacity(self.size.max(BLOCK_BYTES));
        }
        self.block.put_u64_le(self.number);
        self.block.put_u64_le(stamp_ns);
        self.block.put_bytes(0, self.size - self.block.len());
        self.number += 1;
        self.block.split().freeze()
    }
}

/// Cuts a stream into frames; those that lie within one chunk are not copied.
pub(crate) struct Frames {
    stream: RecvStream,
    chunks: Vec<Bytes>,
    /// The beginning of a frame that is not complete.
    partial: BytesMut,
}

impl Frames {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Frames {
            stream,
            chunks: vec![Bytes::new(); CHUNKS],
            partial: BytesMut::new(),
        }
    }

    /// Waits for bytes, hands over the frames that they complete, and returns their number.
    #[inline]
    pub(crate) async fn take(&mut self, mut each: impl FnMut(&[u8])) -> Result<u64, Error> {
        let read = self.stream.read_chunks(&mut self.chunks).await?;
        let mut count = 0;
        for chunk in &mut self.chunks[..read.ok_or("the stream has ended")?] {
            let chunk = std::mem::take(chunk);
            let mut chunk = &chunk[..];
            while !self.partial.is_empty() && !chunk.is_empty() {
                let wanted = match self.partial.first_chunk() {
                    Some(length) => PREFIX + u32::from_le_bytes(*length) as usize,
                    None => PREFIX,
                };
                let missing = (wanted - self.partial.len()).min(chunk.len());
                self.partial.put_slice(&chunk[..missing]);
                chunk.advance(missing);
                if let Some(frame) = whole_frame(&self.partial) {
                    each(frame);
                    count += 1;
                    self.partial.clear();
                }
            }
            while let Some(frame) = whole_frame(chunk) {
                each(frame);
                count += 1;
                chunk.advance(PREFIX + frame.len());
            }
            self.partial.put_slice(chunk);
        }
        Ok(count)
    }
}

/// The frame at the front, if all of it is there.
#[inline]
fn whole_frame(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk::<PREFIX>()?;
    rest.get(..u32::from_le_bytes(*length) as usize)
}

/// How many chunks are read at once.
const CHUNKS: usize = 32;
const BLOCK_BYTES: usize = 64 << 10;
