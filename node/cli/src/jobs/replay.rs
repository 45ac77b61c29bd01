//! Lets an input that can be read only once, such as a pipe, be sent again for a retry.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// So much of the input is kept.
const KEPT_BYTES_MAX: usize = 64 << 20;

/// A reader that keeps what it has read.
pub(crate) struct Replay {
    source: Arc<Mutex<Source>>,
    position: usize,
}

struct Source {
    input: Pin<Box<dyn AsyncRead + Send>>,
    /// All that has been read; `None` if that is too much.
    kept: Option<Vec<u8>>,
    has_ended: bool,
}

impl Replay {
    pub(crate) fn new(input: impl AsyncRead + Send + 'static) -> Self {
        let source = Source {
            input: Box::pin(input),
            kept: Some(Vec::new()),
            has_ended: false,
        };
        Replay {
            source: Arc::new(Mutex::new(source)),
            position: 0,
        }
    }

    /// A reader of the whole input. Only the newest one may be read.
    pub(crate) fn rewound(&self) -> io::Result<Self> {
        if lock(&self.source).kept.is_none() {
            return Err(io::Error::other(format!(
                "the job starts over, and more than {} MiB of a pipe cannot be sent again: name a regular file",
                KEPT_BYTES_MAX >> 20
            )));
        }
        Ok(Replay {
            source: Arc::clone(&self.source),
            position: 0,
        })
    }
}

fn lock(source: &Mutex<Source>) -> MutexGuard<'_, Source> {
    // It is well-formed at every point.
    source.lock().unwrap_or_else(PoisonError::into_inner)
}

impl AsyncRead for Replay {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Replay { source, position } = self.get_mut();
        let mut source = lock(source);
        let before = buffer.filled().len();
        let unread = source.kept.as_ref().and_then(|kept| kept.get(*position..));
        if let Some(unread) = unread.filter(|unread| !unread.is_empty()) {
            buffer.put_slice(&unread[..unread.len().min(buffer.remaining())]);
        } else if !source.has_ended && buffer.remaining() > 0 {
            ready!(source.input.as_mut().poll_read(cx, buffer))?;
            let read = &buffer.filled()[before..];
            source.has_ended = read.is_empty();
            source
                .kept
                .take_if(|kept| kept.len() + read.len() > KEPT_BYTES_MAX);
            if let Some(kept) = &mut source.kept {
                kept.extend_from_slice(read);
            }
        }
        *position += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn an_input_is_read_whole_again_or_not_at_all() {
        let input = Replay::new(&b"apples 12"[..]);
        input
            .rewound()
            .unwrap()
            .read_exact(&mut [0; 3])
            .await
            .unwrap();
        let mut again = String::new();
        input
            .rewound()
            .unwrap()
            .read_to_string(&mut again)
            .await
            .unwrap();
        assert_eq!(again, "apples 12");

        let long = Replay::new(tokio::io::repeat(7).take(KEPT_BYTES_MAX as u64 + 1));
        let read = tokio::io::copy(&mut long.rewound().unwrap(), &mut tokio::io::sink()).await;
        assert_eq!(read.unwrap(), KEPT_BYTES_MAX as u64 + 1);
        assert!(long.rewound().is_err());
    }
}
