//! Tells a reader that is slow from one whose machine has vanished.
//!
//! `TCP_USER_TIMEOUT` ends both: Linux also counts the time for which the peer's receive window is closed, although the peer answers every probe.
//! So while an event stream is stalled in that way, the timeout is moved ahead, and the unanswered probes are counted instead.
//! The kernel schedules no probe beyond the timeout (`tcp_clamp_probe0_to_user_timeout`), so keeping that near also keeps the probes from backing off to two minutes.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use rolecast::internal::Mutex;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// A client whose machine acknowledges nothing for this long is disconnected. With a stream's keep-alive comments, that is noticed within 30 s.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);
const CHECKED_EVERY: Duration = Duration::from_secs(4);
const STALL_CHECKED_EVERY: Duration = Duration::from_secs(1);
/// How far the timeout stays ahead of a stall. Two probes then go unanswered within 22 s.
const TIMEOUT_AHEAD: Duration = Duration::from_secs(7);

/// Watches the connection of an event stream.
pub(super) struct Watch {
    next_check: Pin<Box<Sleep>>,
    stall: Stall,
}

/// What the kernel says about a connection.
#[derive(Clone, Copy, Debug, Default)]
struct TcpState {
    is_window_closed: bool,
    unanswered_probes: u8,
    acked_bytes: u64,
}

#[derive(Debug)]
struct Stall {
    last: TcpState,
    checked_at: Instant,
    /// The window has not been closed for longer than since then.
    since: Instant,
}

impl Watch {
    pub(super) fn new() -> Self {
        Watch {
            next_check: Box::pin(sleep(CHECKED_EVERY)),
            stall: Stall::new(Instant::now()),
        }
    }

    /// Checks the connection if that is due; fails if the peer has vanished.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        while self.next_check.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            // Where the kernel does not say, a stalled reader is cut off, and resumes.
            let state = tcp_state(stream).unwrap_or_default();
            let was_closed = self.stall.last.is_window_closed;
            let timeout = self.stall.on_check(now, state);
            let timeout = timeout.ok_or(io::ErrorKind::TimedOut)?;
            if was_closed || state.is_window_closed {
                SockRef::from(stream).set_tcp_user_timeout(Some(timeout))?;
            }
            let pause = if state.is_window_closed {
                STALL_CHECKED_EVERY
            } else {
                CHECKED_EVERY
            };
            self.next_check.as_mut().reset(now + pause);
        }
        Ok(())
    }
}

impl Stall {
    fn new(now: Instant) -> Self {
        Stall {
            last: TcpState::default(),
            checked_at: now,
            since: now,
        }
    }

    /// Returns the connection's timeout, or `None` if the peer has vanished.
    fn on_check(&mut self, now: Instant, state: TcpState) -> Option<Duration> {
        let last = std::mem::replace(&mut self.last, state);
        let checked_at = std::mem::replace(&mut self.checked_at, now);
        if !last.is_window_closed
            || !state.is_window_closed
            || state.acked_bytes != last.acked_bytes
        {
            self.since = checked_at;
        }
        let stalled = now - self.since;
        // One probe may be lost, and the answer to the next one may be in flight.
        let is_silent = last.unanswered_probes >= 2 && state.unanswered_probes >= 2;
        (stalled < SILENCE_MAX || !is_silent).then(|| SILENCE_MAX.max(stalled + TIMEOUT_AHEAD))
    }
}

/// Asks the kernel about one connection, as sock_diag(7) describes.
fn tcp_state(stream: &TcpStream) -> io::Result<TcpState> {
    /// It stays open, so that a shortage of descriptors cuts off no reader.
    static NETLINK: Mutex<Option<Socket>> = Mutex::new(None);
    let request = diag_request(stream.local_addr()?, stream.peer_addr()?);
    let mut slot = NETLINK.lock();
    let mut socket = match slot.take() {
        Some(socket) => socket,
        None => Socket::new(
            Domain::from(AF_NETLINK),
            Type::DGRAM.nonblocking(),
            Some(Protocol::from(NETLINK_SOCK_DIAG)),
        )?,
    };
    // The kernel answers before the write returns.
    socket.write_all(&request)?;
    let mut answer = [0; 2_048];
    let length = socket.read(&mut answer)?;
    *slot = Some(socket);
    parse_diag(&answer[..length]).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// A `nlmsghdr` with an `inet_diag_req_v2`.
fn diag_request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let address = |addr: SocketAddr| match addr.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (family, interface) = match local {
        SocketAddr::V4(_) => (Domain::IPV4, 0),
        SocketAddr::V6(addr) => (Domain::IPV6, addr.scope_id()),
    };
    let query = [
        i32::from(family) as u8,
        i32::from(Protocol::TCP) as u8,
        1 << (INET_DIAG_INFO - 1),
        0,
    ];
    let any_state = [0xff; 4];
    let no_cookie = [0xff; 8];
    let sequence_and_port = [0; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &query,
        &any_state,
        &local.port().to_be_bytes(),
        &peer.port().to_be_bytes(),
        &address(local),
        &address(peer),
        &interface.to_ne_bytes(),
        &no_cookie,
    ]
    .concat()
}

/// Reads a `nlmsghdr` with an `inet_diag_msg`, which is followed by attributes.
fn parse_diag(answer: &[u8]) -> Option<TcpState> {
    let u16_at =
        |bytes: &[u8], at: usize| Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    if u16_at(answer, 4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let &[timer, probes] = answer.get(TIMER_AT..)?.first_chunk()?;
    let mut attributes = answer.get(ATTRIBUTES_AT..)?;
    while u16_at(attributes, 2)? != INET_DIAG_INFO {
        let length = usize::from(u16_at(attributes, 0)?).max(4);
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    let is_window_closed = timer == ZERO_WINDOW_TIMER;
    Some(TcpState {
        is_window_closed,
        unanswered_probes: if is_window_closed { probes } else { 0 },
        acked_bytes: u64::from_ne_bytes(*attributes.get(4 + BYTES_ACKED_AT..)?.first_chunk()?),
    })
}

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const INET_DIAG_INFO: u16 = 2;
const REQUEST_BYTES: u32 = 72;
/// The offset of `idiag_timer`, which `idiag_retrans` follows.
const TIMER_AT: usize = 18;
const ATTRIBUTES_AT: usize = 88;
const ZERO_WINDOW_TIMER: u8 = 4;
/// The offset of `tcpi_bytes_acked` in `tcp_info`.
const BYTES_ACKED_AT: usize = 120;

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn the_kernel_says_when_a_window_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _reader = TcpStream::connect(address).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        assert!(!tcp_state(&stream).unwrap().is_window_closed);
        let filling = async {
            while !tcp_state(&stream).unwrap().is_window_closed {
                drop(stream.try_write(&[7; 65_536]));
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(20), filling).await.unwrap();
        let acked_bytes = tcp_state(&stream).unwrap().acked_bytes;
        assert!(
            (10_000..100_000_000).contains(&acked_bytes),
            "{acked_bytes}"
        );
    }

    #[test]
    fn a_stalled_peer_stays_for_as_long_as_it_answers_probes() {
        let began = Instant::now();
        let mut stall = Stall::new(began);
        let mut check = |seconds, unanswered_probes, acked_bytes| {
            let state = TcpState {
                is_window_closed: true,
                unanswered_probes,
                acked_bytes,
            };
            let timeout = stall.on_check(began + Duration::from_secs(seconds), state);
            timeout.map(|timeout| timeout.as_secs())
        };
        assert_eq!(check(4, 2, 1), Some(20));
        assert_eq!(check(5, 3, 1), Some(20), "a short outage ends nothing");
        assert_eq!(check(3_600, 0, 1), Some(3_607));
        assert_eq!(check(3_601, 0, 2), Some(20), "it has read something");
        assert_eq!(check(3_630, 1, 2), Some(37));
        assert_eq!(check(3_637, 2, 2), Some(44));
        assert_eq!(check(3_638, 2, 2), None);
    }
}
