//! One connection: what it may cost, and whether a job has gone out over it.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::jobs::Handed;

/// A client that takes nothing for so long is cut off.
const TAKES_WITHIN: Duration = Duration::from_secs(60);

/// A client whose machine acknowledges nothing for so long is cut off. With a stream's keep-alive comments, that is noticed within 30 s.
#[cfg(target_os = "linux")]
const ACKNOWLEDGED_WITHIN: Duration = Duration::from_secs(20);
/// A silent connection is probed after this long.
const PROBED_AFTER: Duration = Duration::from_secs(10);

/// Has the system end a connection whose client has vanished.
pub(crate) fn watch_peer(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(ACKNOWLEDGED_WITHIN))?;
    let probes = TcpKeepalive::new().with_time(PROBED_AFTER);
    socket.set_tcp_keepalive(&probes.with_interval(PROBED_AFTER / 2))
}

/// Jobs that are in responses, until all of these are written.
#[derive(Clone, Default)]
pub(crate) struct Delivery(Arc<Mutex<Vec<Handed>>>);

impl Delivery {
    /// The next response has this job in it.
    pub(crate) fn expect(&self, handed: Option<Handed>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(handed);
    }

    fn is_written(&self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.drain(..).for_each(Handed::arrived);
    }
}

/// A stream to a client that must not keep this side waiting for ever.
pub(crate) struct Patient<S> {
    stream: S,
    delivery: Delivery,
    /// When it is cut off, while it takes nothing.
    cut_off: Option<Pin<Box<Sleep>>>,
}

impl<S> Patient<S> {
    pub(crate) fn new(stream: S, delivery: Delivery) -> Self {
        Patient {
            stream,
            delivery,
            cut_off: None,
        }
    }

    /// Passes on what writing gave, unless that has waited for too long.
    fn wait<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.cut_off = None;
            return written;
        }
        let cut_off = self
            .cut_off
            .get_or_insert_with(|| Box::pin(sleep(TAKES_WITHIN)));
        ready!(cut_off.as_mut().poll(cx));
        cut_off.as_mut().reset(Instant::now() + TAKES_WITHIN);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Patient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Patient<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.wait(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        self.wait(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if let Poll::Ready(Ok(())) = flushed {
            self.delivery.is_written();
        }
        self.wait(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.wait(cx, closed)
    }
}
