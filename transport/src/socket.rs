//! The system's UDP socket.
//!
//! It is read and written as `quinn` does it, with three differences, and it joins batches of packets into [bursts](crate::bursts).
//! The first two each save a system call per packet when packets come one by one.
//! A read that does not fill all its buffers is the last one until more arrives, where `quinn` reads once more to find nothing.
//! And no task is woken when a packet has left the machine: only a sender that found the socket full waits for room.
//!
//! The third is the handling of errors.
//! Several packets to one peer are handed over in one call, and the system splits them (segmentation offload).
//! After any packet that the system refuses, `quinn` turns offload off for all peers, and sending costs three times as much until the process ends.
//! An IPv6 address that this machine has lost is enough for that, or, with Linux before 6.14, a reduced path MTU to one peer.
//! Here only a refused batch turns offload off, and only for a while.
//! A dial also fails at once if there is no route, where `quinn` lets it wait for an answer.
//! (After one packet that Linux refuses as invalid, `quinn-udp` stops marking IPv4 packets for congestion notification; this module does not change that.)

use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::bursts::{Bursts, held_packet_bytes};
use crate::dials::Dials;
use crate::quic::PACKET_BYTES_MAX;

/// The most packets that one call reads while packets come one by one.
const FEW: usize = 4;

/// How many packets are sent singly after a batch was refused: some systems refuse every batch.
const ALONE: u32 = 1_000;

/// After this many errors in a row the socket counts as unreadable: a sandbox may forbid reading.
const FAILURES_MAX: u32 = 1_000;

/// A bound socket, for one endpoint.
pub(crate) struct SystemSocket {
    readable: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// The most packets in one batch.
    segments: usize,
    /// How many more packets are sent singly before the next batch.
    alone: AtomicU32,
    /// Whether the last packet found no room.
    full: AtomicBool,
    /// Whether the last read returned so many packets that the next one should use all buffers.
    busy: AtomicBool,
    /// The dials in progress, which are told of a missing route.
    dials: Arc<Dials>,
    bursts: Mutex<Bursts>,
    /// Whether a task is going to flush `bursts`. It changes only under their lock.
    is_flushing: AtomicBool,
    this: Weak<SystemSocket>,
}

impl SystemSocket {
    /// Must be called inside a tokio runtime.
    pub(crate) fn over(
        socket: UdpSocket,
        dials: Arc<Dials>,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // This makes it non-blocking too.
        let state = UdpSocketState::new((&socket).into())?;
        let readable = watch(socket, Interest::READABLE)?;
        Ok(Arc::new_cyclic(|this| SystemSocket {
            readable,
            segments: state.max_gso_segments(),
            state,
            alone: AtomicU32::new(0),
            full: AtomicBool::new(false),
            busy: AtomicBool::new(false),
            dials,
            bursts: Mutex::default(),
            is_flushing: AtomicBool::new(false),
            this: Weak::clone(this),
        }))
    }

    fn socket(&self) -> &UdpSocket {
        self.readable.get_ref()
    }

    /// As [`send`](Self::send), but it may hold the packets back until the runtime's other tasks have run.
    fn send_in_burst(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut bursts = self.bursts();
        if !self.is_flushing.swap(true, Ordering::AcqRel) {
            let socket = self.this.upgrade().expect("its caller has an `Arc` of it");
            tokio::spawn(socket.flush());
        }
        bursts.push(transmit, |burst| self.send(burst))
    }

    async fn flush(self: Arc<Self>) {
        tokio::task::yield_now().await;
        let mut room = Arc::clone(&self).create_io_poller();
        while !self.try_flush() {
            self.full.store(true, Ordering::Relaxed);
            // The wait itself never fails.
            let _ = poll_fn(|cx| room.as_mut().poll_writable(cx)).await;
        }
    }

    /// Returns false if the socket is full.
    fn try_flush(&self) -> bool {
        let mut bursts = self.bursts();
        let is_done = bursts.flush(|burst| self.send(burst)).is_ok();
        self.is_flushing.store(!is_done, Ordering::Release);
        is_done
    }

    fn bursts(&self) -> MutexGuard<'_, Bursts> {
        // They are well-formed at every point.
        self.bursts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends one packet, or several in one go; fails only if there is no room.
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let several = |size: &usize| *size < transmit.contents.len();
        let Some(size) = transmit.segment_size.filter(several) else {
            let fewer = |left: u32| left.checked_sub(1);
            let _ = self
                .alone
                .try_update(Ordering::Relaxed, Ordering::Relaxed, fewer);
            return self.send_one(transmit);
        };
        match self.state.try_send(self.socket().into(), transmit) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {}
            sent => return sent,
        }
        self.alone.store(ALONE, Ordering::Relaxed);
        // If the socket fills up midway, the whole batch is sent again; QUIC tolerates duplicates.
        let mut packets = transmit.contents.chunks(size);
        packets.try_for_each(|contents| {
            let packet = Transmit {
                destination: transmit.destination,
                ecn: transmit.ecn,
                contents,
                segment_size: None,
                src_ip: transmit.src_ip,
            };
            self.send_one(&packet)
        })
    }

    /// Sends one packet; fails only if there is no room.
    fn send_one(&self, packet: &Transmit<'_>) -> io::Result<()> {
        use io::ErrorKind::{HostUnreachable, NetworkUnreachable, WouldBlock};
        match self.state.try_send(self.socket().into(), packet) {
            Err(error) if matches!(error.kind(), HostUnreachable | NetworkUnreachable) => {
                self.dials.on_no_route(packet.destination, &error);
            }
            Err(error) if error.kind() != WouldBlock => {}
            sent => return sent,
        }
        // The send fails once more, and this call logs the error, with a rate limit.
        self.state.send(self.socket().into(), packet)
    }
}

#[expect(
    deprecated,
    reason = "its successor is unsafe, for types that do not keep their descriptor as a socket does"
)]
fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for SystemSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Room {
            socket: self,
            writable: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let joins =
            self.is_flushing.load(Ordering::Acquire) || held_packet_bytes(transmit).is_some();
        let sent = if joins {
            self.send_in_burst(transmit)
        } else {
            self.send(transmit)
        };
        if matches!(&sent, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            self.full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Each buffer has to be prepared for the call.
        let asked = if self.busy.load(Ordering::Relaxed) {
            buffers.len()
        } else {
            buffers.len().min(FEW)
        };
        let mut failures = 0;
        loop {
            let mut ready = ready!(self.readable.poll_read_ready(cx))?;
            let mut filled = None;
            let read = ready.try_io(|socket| {
                let socket = socket.get_ref().into();
                let count = self.state.recv(socket, &mut buffers[..asked], metas)?;
                filled = Some(count);
                if count < asked {
                    // This clears the readiness, as a read that found nothing would, so the next packet wakes the reader.
                    Err(io::ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            });
            if let Some(count) = filled {
                self.busy.store(count >= FEW, Ordering::Relaxed);
                return Poll::Ready(Ok(count));
            }
            if let Ok(Err(error)) = read {
                // An error may be that of a single packet, and the next one fine.
                failures += 1;
                if failures == FAILURES_MAX {
                    return Poll::Ready(Err(error));
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        match self.alone.load(Ordering::Relaxed) {
            0 => self.segments,
            _ => 1,
        }
    }

    fn max_receive_segments(&self) -> usize {
        // quinn reserves room for this many packets of the largest size, but the kernel joins no more than one datagram holds.
        let in_one_datagram = u16::MAX.div_ceil(PACKET_BYTES_MAX);
        self.state.gro_segments().min(in_one_datagram.into())
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for SystemSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SystemSocket").field(self.socket()).finish()
    }
}

/// Waits until a socket that was full takes packets again; asked before each packet.
struct Room {
    socket: Arc<SystemSocket>,
    /// A duplicate of the socket, registered only while a sender waits.
    writable: Option<AsyncFd<UdpSocket>>,
}

impl Room {
    fn wait(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let writable = match &self.writable {
            Some(writable) => writable,
            None => {
                let again = self.socket.socket().try_clone()?;
                self.writable.insert(watch(again, Interest::WRITABLE)?)
            }
        };
        writable.poll_write_ready(cx).map_ok(drop)
    }
}

impl UdpPoller for Room {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.full.load(Ordering::Relaxed) {
            let waited = ready!(self.wait(cx));
            self.socket.full.store(false, Ordering::Relaxed);
            if waited.is_err() {
                // A sender that cannot wait, for lack of descriptors, yields and tries again.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        // A descriptor that stayed registered would get an event for every packet.
        self.writable = None;
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;
    use std::time::Duration;

    use quinn::udp::BATCH_SIZE;

    use super::*;

    /// Reads `left` packets of one byte each.
    async fn read(socket: &Arc<dyn AsyncUdpSocket>, mut left: usize) {
        let mut memory = [[0; 2]; BATCH_SIZE];
        let mut metas = [RecvMeta::default(); BATCH_SIZE];
        while left > 0 {
            let mut buffers = memory.each_mut().map(|buffer| IoSliceMut::new(buffer));
            let count = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut metas)).await;
            let count = count.expect("the socket is open");
            assert!(metas[..count].iter().all(|meta| meta.len == 1));
            left -= count;
        }
    }

    #[tokio::test]
    async fn a_receive_buffer_holds_the_longest_datagram_and_little_more() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let socket = SystemSocket::over(socket, Arc::default()).unwrap();
        let segments = socket.max_receive_segments();
        let bytes = segments * usize::from(PACKET_BYTES_MAX);
        let is_without_offload = segments == 1;
        assert!(is_without_offload || (65_535..80_000).contains(&bytes));
    }

    /// Bursts around the size of one read, sent before the reader looks, while it sleeps and while it reads.
    async fn every_packet_wakes_the_reader() {
        let reader = UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = reader.local_addr().unwrap();
        reader.set_nonblocking(true).unwrap();
        let reader = SystemSocket::over(reader, Arc::default()).unwrap();
        let sender = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
        for round in 0..2_000 {
            let burst = 1 + round % (2 * BATCH_SIZE + 1);
            let sender = Arc::clone(&sender);
            let send = move || (0..burst).all(|_| sender.send_to(&[7], addr).is_ok());
            let sent = match round % 3 {
                0 => tokio::task::spawn_blocking(send),
                _ => {
                    assert!(send());
                    tokio::task::spawn_blocking(|| true)
                }
            };
            let all = tokio::time::timeout(Duration::from_secs(10), read(&reader, burst)).await;
            assert!(all.is_ok(), "it sleeps on in round {round}");
            assert!(sent.await.unwrap());
        }
    }

    #[tokio::test]
    async fn every_packet_wakes_the_reader_in_one_thread() {
        every_packet_wakes_the_reader().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_packet_wakes_the_reader_among_threads() {
        every_packet_wakes_the_reader().await;
    }

    #[tokio::test]
    async fn packets_that_the_system_refuses_in_one_go_leave_one_by_one_for_a_while() {
        let [reader, sender] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let destination = reader.local_addr().unwrap();
        let [reader, sender] =
            [reader, sender].map(|socket| SystemSocket::over(socket, Arc::default()).unwrap());
        let segments = sender.max_transmit_segments();
        // Linux takes 128 at most.
        let packets = [7; 200];
        let transmit = |contents| Transmit {
            destination,
            ecn: None,
            contents,
            segment_size: Some(1),
            src_ip: None,
        };
        sender.try_send(&transmit(&packets)).unwrap();
        let all = tokio::time::timeout(Duration::from_secs(10), read(&reader, packets.len())).await;
        assert!(all.is_ok(), "some are missing");
        assert_eq!(sender.max_transmit_segments(), 1);
        for _ in 0..ALONE {
            sender.try_send(&transmit(&packets[..1])).unwrap();
        }
        assert_eq!(sender.max_transmit_segments(), segments);
    }

    #[tokio::test]
    async fn a_batch_that_is_held_back_leaves_although_none_follows() {
        let [reader, sender] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let destination = reader.local_addr().unwrap();
        reader.set_nonblocking(true).unwrap();
        let reader = tokio::net::UdpSocket::from_std(reader).unwrap();
        let sender = SystemSocket::over(sender, Arc::default()).unwrap();
        let batch = Transmit {
            destination,
            ecn: None,
            contents: &[7; 12_000],
            segment_size: Some(1_200),
            src_ip: None,
        };
        for _ in 0..2 {
            sender.try_send(&batch).unwrap();
            for _ in 0..10 {
                let mut packet = [0; 2_000];
                let read = tokio::time::timeout(Duration::from_secs(10), reader.recv(&mut packet));
                assert_eq!(read.await.unwrap().unwrap(), 1_200);
            }
        }
    }

    /// A full socket and its other end. They are Unix sockets, because UDP packets leave loopback at once.
    fn full() -> (Arc<SystemSocket>, UnixDatagram) {
        let (near, far) = UnixDatagram::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        far.set_nonblocking(true).unwrap();
        while near.send(&[7; 1_000]).is_ok() {}
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let socket = SystemSocket {
            readable: watch(OwnedFd::from(near).into(), Interest::READABLE).unwrap(),
            state: UdpSocketState::new((&udp).into()).unwrap(),
            segments: 1,
            alone: AtomicU32::new(0),
            full: AtomicBool::new(true),
            busy: AtomicBool::new(false),
            dials: Arc::default(),
            bursts: Mutex::default(),
            is_flushing: AtomicBool::new(false),
            this: Weak::new(),
        };
        (Arc::new(socket), far)
    }

    #[tokio::test]
    async fn all_who_wait_for_room_are_woken_and_watch_no_longer() {
        let (socket, far) = full();
        let mut rooms = [0; 3].map(|_| Room {
            socket: Arc::clone(&socket),
            writable: None,
        });
        let mut waits = rooms.each_mut().map(|room| {
            let mut room = Pin::new(room);
            Box::pin(poll_fn(move |cx| room.as_mut().poll_writable(cx)))
        });
        for wait in &mut waits {
            let waited = tokio::time::timeout(Duration::from_millis(20), wait).await;
            assert!(waited.is_err(), "there is no room");
        }
        while far.recv(&mut [0; 1_000]).is_ok() {}
        for wait in waits {
            let waited = tokio::time::timeout(Duration::from_secs(10), wait).await;
            assert!(matches!(waited, Ok(Ok(()))), "it waits on");
        }
        assert!(rooms.iter().all(|room| room.writable.is_none()));
    }
}
