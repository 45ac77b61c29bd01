//! A client's socket: timeouts, and confirming that a job was written to it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rolecast::internal::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

#[cfg(target_os = "linux")]
use super::liveness::{SILENCE_MAX, Watch};
use crate::jobs::Handoff;

/// A client that reads nothing for this long is disconnected, unless it reads an event stream.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A silent connection is probed after this long.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Makes the kernel close a connection whose client has vanished.
pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
    socket.set_tcp_keepalive(&probes.with_interval(KEEPALIVE_IDLE / 2))
}

/// What a connection's socket has to know about the current response.
#[derive(Clone, Default)]
pub(crate) struct Responding(Arc<ResponseState>);

#[derive(Default)]
struct ResponseState {
    /// The jobs in responses that are not flushed yet.
    handoffs: Mutex<Vec<Handoff>>,
    is_event_stream: AtomicBool,
}

impl Responding {
    /// Records the next response, with the jobs that it carries.
    pub(crate) fn begin(&self, handoffs: impl IntoIterator<Item = Handoff>, is_event_stream: bool) {
        self.0.handoffs.lock().extend(handoffs);
        (self.0.is_event_stream).store(is_event_stream, Ordering::Relaxed);
    }

    fn is_event_stream(&self) -> bool {
        self.0.is_event_stream.load(Ordering::Relaxed)
    }
}

/// A TCP connection that stays open while the reader of its event stream is merely slow.
pub(crate) struct ClientSocket {
    stream: TcpStream,
    #[cfg(target_os = "linux")]
    responding: Responding,
    #[cfg(target_os = "linux")]
    watch: Option<Watch>,
}

impl ClientSocket {
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    pub(crate) fn new(stream: TcpStream, responding: &Responding) -> Self {
        ClientSocket {
            stream,
            #[cfg(target_os = "linux")]
            responding: responding.clone(),
            #[cfg(target_os = "linux")]
            watch: None,
        }
    }

    /// The stream, unless its peer has vanished.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        #[cfg(target_os = "linux")]
        if self.responding.is_event_stream() {
            (self.watch.get_or_insert_with(Watch::new)).poll(cx, &self.stream)?;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A stream whose writes time out, and which confirms handoffs when it is flushed.
pub(crate) struct WriteTimeout<S> {
    stream: S,
    responding: Responding,
    /// Runs while a write is blocked.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeout<S> {
    pub(crate) fn new(stream: S, responding: Responding) -> Self {
        WriteTimeout {
            stream,
            responding,
            deadline: None,
        }
    }

    /// Returns a write's result, or an error if it has been blocked for too long.
    fn with_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() || self.responding.is_event_stream() {
            self.deadline = None;
            return written;
        }
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        ready!(deadline.as_mut().poll(cx));
        deadline.as_mut().reset(Instant::now() + WRITE_TIMEOUT);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.with_timeout(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        self.with_timeout(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if let Poll::Ready(Ok(())) = flushed {
            (self.responding.0.handoffs.lock().drain(..)).for_each(Handoff::confirm);
        }
        self.with_timeout(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.with_timeout(cx, closed)
    }
}
