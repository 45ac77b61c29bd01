//! Waiting until a UDP socket can be read or written.

use std::io;
use std::net::UdpSocket;
use std::task::{Context, Poll, ready};

use quinn_udp::UdpSockRef;
use tokio::io::Interest;

/// A socket that the runtime watches for room only while it is full.
///
/// Linux would otherwise wake a thread for every packet that has left the machine.
#[cfg(target_os = "linux")]
pub(crate) struct Watched {
    readable: AsyncFd,
    /// A duplicate of the socket.
    writable: Option<AsyncFd>,
}

#[cfg(target_os = "linux")]
type AsyncFd = tokio::io::unix::AsyncFd<UdpSocket>;

#[cfg(target_os = "linux")]
impl Watched {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Watched {
            readable: Self::watch(socket, Interest::READABLE)?,
            writable: None,
        })
    }

    /// Reads once the socket is readable. After `WouldBlock`, the next call waits for another packet.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        read: impl FnOnce(UdpSockRef<'_>) -> io::Result<()>,
    ) -> Poll<io::Result<()>> {
        let mut ready = ready!(self.readable.poll_read_ready(cx))?;
        let read = ready.try_io(|socket| read(socket.get_ref().into()));
        Poll::Ready(read.unwrap_or_else(|_| Err(io::ErrorKind::WouldBlock.into())))
    }

    pub(crate) fn try_write(
        &self,
        write: impl FnOnce(UdpSockRef<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        write(self.readable.get_ref().into())
    }

    /// Without a free descriptor it cannot wait, and is ready at once.
    pub(crate) fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.writable.is_none() {
            let again = self.readable.get_ref().try_clone();
            self.writable = (again.and_then(|again| Self::watch(again, Interest::WRITABLE))).ok();
        }
        if let Some(writable) = &self.writable {
            drop(ready!(writable.poll_write_ready(cx)));
        }
        self.writable = None;
        Poll::Ready(())
    }

    #[expect(
        deprecated,
        reason = "its successor is unsafe, for types that do not keep their descriptor as a socket does"
    )]
    fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd> {
        AsyncFd::with_interest(socket, interest)
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) struct Watched(tokio::net::UdpSocket);

#[cfg(not(target_os = "linux"))]
impl Watched {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        tokio::net::UdpSocket::from_std(socket).map(Watched)
    }

    /// Reads once the socket is readable. After `WouldBlock`, the next call waits for another packet.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        read: impl FnOnce(UdpSockRef<'_>) -> io::Result<()>,
    ) -> Poll<io::Result<()>> {
        ready!(self.0.poll_recv_ready(cx))?;
        Poll::Ready(self.0.try_io(Interest::READABLE, || read((&self.0).into())))
    }

    pub(crate) fn try_write(
        &self,
        write: impl FnOnce(UdpSockRef<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        (self.0).try_io(Interest::WRITABLE, || write((&self.0).into()))
    }

    pub(crate) fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.poll_send_ready(cx).map(drop)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::future::poll_fn;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// These are Unix sockets, because UDP packets leave loopback at once.
    #[tokio::test]
    async fn a_full_socket_is_watched_until_it_has_room() {
        let (near, far) = UnixDatagram::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        far.set_nonblocking(true).unwrap();
        while near.send(&[7; 1_000]).is_ok() {}
        let mut socket = Watched::new(OwnedFd::from(near).into()).unwrap();
        let mut room = poll_fn(|cx| socket.poll_writable(cx));
        let waited = timeout(Duration::from_millis(20), &mut room).await;
        assert!(waited.is_err(), "there is no room");
        while far.recv(&mut [0; 1_000]).is_ok() {}
        let waited = timeout(Duration::from_secs(10), room).await;
        assert!(waited.is_ok(), "it waits on");
        assert!(socket.writable.is_none());
    }
}
