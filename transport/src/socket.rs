//! Where packets come in and go out: the system's UDP socket, or a simulated one.
//!
//! Several packets to one peer are handed over in one call, and the system splits them (segmentation offload).
//! After any packet that the system refuses, `quinn-udp` recommends no offload for any peer, and sending would cost three times as much until the process ends.
//! An IPv6 address that this machine has lost is enough for that, or, with Linux before 6.14, a reduced path MTU to one peer.
//! Here only a refused batch turns offload off, and only for a while.
//! (After one packet that Linux refuses as invalid, `quinn-udp` stops marking IPv4 packets for congestion notification; this module does not change that.)

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use quinn_proto::{EcnCodepoint, Transmit};
use quinn_udp::{BATCH_SIZE, RecvMeta, UdpSocketState};
use socket2::{Domain, Protocol, Type};

use crate::quic::enlarge_buffers;
use crate::readiness::Watched;

/// Carries datagrams.
pub trait DatagramSocket: fmt::Debug + Send {
    /// The address that it is bound to.
    fn local_addr(&self) -> SocketAddr;

    /// Appends some of the datagrams that have arrived. An error means that no more will.
    fn poll_recv(&mut self, cx: &mut Context<'_>, into: &mut Vec<Received>)
    -> Poll<io::Result<()>>;

    /// Sends one packet or a batch. Unless the error is [`WouldBlock`](io::ErrorKind::WouldBlock), the packets count as lost.
    fn try_send(&mut self, transmit: &Transmit, contents: &[u8]) -> io::Result<()>;

    /// Ready when a socket that was full may have room.
    fn poll_writable(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// The most packets in one batch.
    fn segments_max(&self) -> usize {
        1
    }

    /// Whether the network may split packets, which defeats the discovery of its MTU.
    fn may_fragment(&self) -> bool {
        false
    }
}

/// One packet, or several of one sender that the system has joined.
#[derive(Debug)]
pub struct Received {
    /// The sender.
    pub from: SocketAddr,
    /// The local address at which they arrived, if the system tells.
    pub to: Option<IpAddr>,
    /// Their mark for congestion notification.
    pub ecn: Option<EcnCodepoint>,
    /// The length of each packet but the last, which may be shorter.
    pub packet_bytes: usize,
    /// The packets.
    pub contents: BytesMut,
}

/// A socket of the system.
pub(crate) struct SystemSocket {
    socket: Watched,
    addr: SocketAddr,
    state: UdpSocketState,
    /// The most packets in one batch.
    segments: usize,
    /// How many more packets are sent singly before the next batch.
    alone: u32,
    /// Room for [`SLOTS`] datagrams. The system provides its pages when they are first used.
    buffer: Box<[u8]>,
}

impl SystemSocket {
    /// Must be called inside a tokio runtime.
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        enlarge_buffers(&socket)?;
        // This makes it non-blocking too.
        let state = UdpSocketState::new((&socket).into())?;
        Ok(SystemSocket {
            addr: socket.local_addr()?,
            socket: Watched::new(socket)?,
            segments: state.max_gso_segments(),
            state,
            alone: 0,
            buffer: vec![0; SLOTS * SLOT_BYTES].into(),
        })
    }

    fn send(&self, transmit: &Transmit, contents: &[u8]) -> io::Result<()> {
        let packets = quinn_udp::Transmit {
            destination: transmit.destination,
            ecn: (transmit.ecn).and_then(|ecn| quinn_udp::EcnCodepoint::from_bits(ecn as u8)),
            contents,
            segment_size: transmit.segment_size.filter(|size| *size < contents.len()),
            src_ip: transmit.src_ip,
        };
        (self.socket).try_write(|socket| self.state.try_send(socket, &packets))
    }
}

impl DatagramSocket for SystemSocket {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<Received>,
    ) -> Poll<io::Result<()>> {
        let mut metas = [RecvMeta::default(); SLOTS];
        let mut count = 0;
        let mut failures = 0;
        while count == 0 {
            let mut slots = self.buffer.chunks_mut(SLOT_BYTES);
            let mut slots: [_; SLOTS] =
                std::array::from_fn(|_| IoSliceMut::new(slots.next().unwrap_or_default()));
            let read = ready!(self.socket.poll_read(cx, |socket| {
                count = self.state.recv(socket, &mut slots, &mut metas)?;
                if count < SLOTS {
                    // This saves the call that would find nothing.
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                Ok(())
            }));
            match read {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    // An error may be that of a single packet, and the next one fine.
                    failures += 1;
                    if failures == FAILURES_MAX {
                        return Poll::Ready(Err(error));
                    }
                }
                _ => {}
            }
        }
        let filled = metas[..count].iter().zip(self.buffer.chunks(SLOT_BYTES));
        into.extend(filled.map(|(meta, slot)| Received {
            from: meta.addr,
            to: meta.dst_ip,
            ecn: meta.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8)),
            packet_bytes: meta.stride,
            contents: slot[..meta.len].into(),
        }));
        Poll::Ready(Ok(()))
    }

    fn try_send(&mut self, transmit: &Transmit, contents: &[u8]) -> io::Result<()> {
        let Some(size) = transmit.segment_size else {
            self.alone = self.alone.saturating_sub(1);
            return self.send(transmit, contents);
        };
        match self.send(transmit, contents) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => self.alone = ALONE,
            sent => return sent,
        }
        // If the socket fills up midway, the whole batch is sent again; QUIC tolerates duplicates.
        (contents.chunks(size)).try_for_each(|packet| self.send(transmit, packet))
    }

    fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket.poll_writable(cx)
    }

    fn segments_max(&self) -> usize {
        if self.alone == 0 { self.segments } else { 1 }
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for SystemSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SystemSocket").field(&self.addr).finish()
    }
}

/// Binds a socket; on the unspecified IPv6 address it accepts IPv4 too, which is not the default on every system.
pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    if addr.is_ipv4() {
        return UdpSocket::bind(addr);
    }
    let socket = socket2::Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
    if addr.ip().is_unspecified() {
        // Some systems do not support dual-stack sockets.
        let _ = socket.set_only_v6(false);
    }
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// The most datagrams that one call reads.
const SLOTS: usize = if BATCH_SIZE < 4 { BATCH_SIZE } else { 4 };
/// The system joins no more packets than one datagram holds.
const SLOT_BYTES: usize = 64 << 10;
/// How many packets are sent singly after a batch was refused: some systems refuse every batch.
const ALONE: u32 = 1_000;
/// After this many errors in a row the socket counts as unreadable: a sandbox may forbid reading.
const FAILURES_MAX: u32 = 1_000;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    fn socket() -> SystemSocket {
        SystemSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap()
    }

    /// Reads `left` packets of one byte each.
    async fn read(socket: &mut SystemSocket, mut left: usize) {
        while left > 0 {
            let mut received = Vec::new();
            let read = poll_fn(|cx| socket.poll_recv(cx, &mut received)).await;
            read.expect("the socket is open");
            assert!(received.iter().all(|packet| packet.contents.len() == 1));
            left -= received.len();
        }
    }

    /// Bursts around the size of one read, sent before the reader looks, while it sleeps and while it reads.
    async fn every_packet_wakes_the_reader() {
        let mut reader = socket();
        let addr = reader.local_addr();
        let sender = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
        for round in 0..2_000 {
            let burst = 1 + round % (4 * SLOTS + 1);
            let sender = Arc::clone(&sender);
            let send = move || (0..burst).all(|_| sender.send_to(&[7], addr).is_ok());
            let sent = match round % 3 {
                0 => tokio::task::spawn_blocking(send),
                _ => {
                    assert!(send());
                    tokio::task::spawn_blocking(|| true)
                }
            };
            let all = tokio::time::timeout(Duration::from_secs(10), read(&mut reader, burst)).await;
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
        let mut reader = socket();
        let mut sender = socket();
        let segments = sender.segments_max();
        // Linux takes 128 at most.
        let packets = [7; 200];
        let mut transmit = Transmit {
            destination: reader.local_addr(),
            ecn: None,
            size: packets.len(),
            segment_size: Some(1),
            src_ip: None,
        };
        sender.try_send(&transmit, &packets).unwrap();
        let all = read(&mut reader, packets.len());
        let all = tokio::time::timeout(Duration::from_secs(10), all).await;
        assert!(all.is_ok(), "some are missing");
        assert_eq!(sender.segments_max(), 1);
        transmit.segment_size = None;
        for _ in 0..ALONE {
            sender.try_send(&transmit, &packets[..1]).unwrap();
        }
        assert_eq!(sender.segments_max(), segments);
    }
}
