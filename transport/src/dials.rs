//! The dials in progress, and the history of the dialled addresses.
//!
//! QUIC assumes that packets get lost, and waits: it reports neither that the system has no route to an address, nor that an address has not answered for minutes.
//!
//! After unanswered dials, some come from a fresh port instead of the node's own.
//! A router that forwards a port, as a host does for its containers, remembers for each pair of addresses and ports where packets go, for as long as they come.
//! If the machine behind the port is replaced, a node that keeps dialling from the same port keeps the stale entry alive, and never gets through.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn::{Endpoint, EndpointConfig, VarInt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::endpoint::{bind, system};
use crate::receive_first::ReceiveFirst;
use crate::shared::lock;

/// The dials of one transport.
#[derive(Debug, Default)]
pub(crate) struct Dials(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    in_progress: BTreeMap<SocketAddr, InProgress>,
    /// How many dials in a row were unanswered, and when the last of them ended.
    unanswered: BTreeMap<SocketAddr, (u32, Instant)>,
}

#[derive(Debug)]
struct InProgress {
    /// Reports, once, that the system has no route to the address.
    #[cfg_attr(
        not(any(target_os = "linux", target_os = "android", test)),
        expect(dead_code, reason = "quinn's sockets do not tell")
    )]
    no_route: Option<oneshot::Sender<String>>,
    from_fresh_port: bool,
}

/// A dial that has begun.
#[derive(Debug)]
pub(crate) struct Begun {
    /// Yields the error if the system has no route to the address.
    pub(crate) no_route: oneshot::Receiver<String>,
    /// Whether it is worth trying from another port than the node's own.
    pub(crate) from_fresh_port: bool,
}

impl Dials {
    /// Begins a dial to this address, unless one is in progress.
    pub(crate) fn begin(&self, addr: SocketAddr) -> Option<Begun> {
        let mut inner = lock(&self.0);
        if inner.in_progress.contains_key(&addr) {
            return None;
        }
        let unanswered = inner.unanswered.get(&addr);
        let unanswered = unanswered.filter(|(_, at)| at.elapsed() < REMEMBERED_FOR);
        let unanswered = unanswered.map_or(0, |&(times, _)| times);
        // A firewall may pass only the node's own port, so the two kinds of port alternate.
        let from_fresh_port = unanswered >= UNANSWERED_MIN && unanswered.is_multiple_of(2);
        let (tell, no_route) = oneshot::channel();
        let dial = InProgress {
            no_route: Some(tell),
            from_fresh_port,
        };
        inner.in_progress.insert(addr, dial);
        Some(Begun {
            no_route,
            from_fresh_port,
        })
    }

    /// The dial to this address is over.
    pub(crate) fn end(&self, addr: SocketAddr, answered: bool) {
        let mut inner = lock(&self.0);
        let dial = inner.in_progress.remove(&addr);
        if answered {
            // Success from a fresh port says nothing about the node's own port, so the next dial uses a fresh port too.
            if !dial.is_some_and(|dial| dial.from_fresh_port) {
                inner.unanswered.remove(&addr);
            }
            return;
        }
        let before = inner.unanswered.remove(&addr);
        inner
            .unanswered
            .retain(|_, (_, at)| at.elapsed() < REMEMBERED_FOR);
        if inner.unanswered.len() < REMEMBERED_MAX {
            let times = before.map_or(0, |(times, _)| times);
            let now = Instant::now();
            inner
                .unanswered
                .insert(addr, (times.saturating_add(1), now));
        }
    }

    #[cfg(test)]
    pub(crate) fn are_over(&self) -> bool {
        lock(&self.0).in_progress.is_empty()
    }

    /// The system has no route to this address.
    #[cfg(any(target_os = "linux", target_os = "android", test))]
    pub(crate) fn on_no_route(&self, addr: SocketAddr, error: &std::io::Error) {
        // On a socket for both IP versions, IPv4 addresses are written as IPv6 ones.
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        let mut inner = lock(&self.0);
        let dial = inner.in_progress.get_mut(&addr);
        if let Some(tell) = dial.and_then(|dial| dial.no_route.take()) {
            // The dial may just have ended.
            let _ = tell.send(error.to_string());
        }
    }
}

/// After this many unanswered dials, the source port may be the cause.
const UNANSWERED_MIN: u32 = 2;
/// Dials further apart than this are not in a row.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The most addresses whose history is kept.
const REMEMBERED_MAX: usize = 4_096;

/// The transport's additional sockets, each with a QUIC endpoint that dials and does not accept.
#[derive(Debug)]
pub(crate) struct FreshPorts {
    /// The transport's own address; `None` if its socket is not the system's.
    beside: Option<SocketAddr>,
    /// The newest is the last.
    endpoints: Mutex<Vec<Endpoint>>,
    /// The addresses that the newest endpoint has dialled.
    dialled: Mutex<BTreeSet<SocketAddr>>,
}

impl FreshPorts {
    pub(crate) fn new(beside: Option<SocketAddr>) -> Self {
        FreshPorts {
            beside,
            endpoints: Mutex::default(),
            dialled: Mutex::default(),
        }
    }

    /// An endpoint on a port that has not dialled this address; `None` if none can be opened.
    ///
    /// Dials to different addresses share one, because its receive buffer takes 2 MB.
    pub(crate) fn for_dial(
        &self,
        addr: SocketAddr,
        config: &EndpointConfig,
        dials: &Arc<Dials>,
    ) -> Option<Endpoint> {
        let mut endpoints = lock(&self.endpoints);
        let mut dialled = lock(&self.dialled);
        if let Some(newest) = endpoints.last()
            && dialled.len() < REMEMBERED_MAX
            && dialled.insert(addr)
        {
            return Some(newest.clone());
        }
        let open = |beside: SocketAddr| -> io::Result<Endpoint> {
            let socket: UdpSocket = bind(SocketAddr::new(beside.ip(), 0))?;
            let (socket, runtime) = system(socket, dials)?;
            let runtime = ReceiveFirst::over(runtime);
            Endpoint::new_with_abstract_socket(config.clone(), None, socket, runtime)
        };
        let endpoint = open(self.beside?)
            .inspect_err(|error| tracing::debug!(%error, "there is no fresh port"))
            .ok()?;
        *dialled = BTreeSet::from([addr]);
        endpoints.retain(|endpoint| endpoint.open_connections() > 0);
        endpoints.push(endpoint.clone());
        Some(endpoint)
    }

    /// Closes every connection that was dialled from one of them.
    pub(crate) fn close(&self, code: VarInt, reason: &[u8]) {
        for endpoint in lock(&self.endpoints).iter() {
            endpoint.close(code, reason);
        }
    }

    /// Waits until the peers know of the close.
    pub(crate) async fn wait_idle(&self) {
        let endpoints = std::mem::take(&mut *lock(&self.endpoints));
        for endpoint in endpoints {
            endpoint.wait_idle().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_other_dial_comes_from_a_fresh_port_after_two_unanswered_ones() {
        let dials = Dials::default();
        let addr = ([10, 0, 0, 1], 7400).into();
        let dial = |answered| {
            let begun = dials.begin(addr).expect("none is in progress");
            assert!(dials.begin(addr).is_none());
            dials.end(addr, answered);
            begun.from_fresh_port
        };
        let unanswered = [(); 6].map(|()| dial(false));
        assert_eq!(unanswered, [false, false, true, false, true, false]);
        // Another node than the expected one may have answered.
        assert_eq!([dial(true), dial(true), dial(false)], [true; 3]);
        // The node's own port works again.
        assert_eq!([(); 3].map(|()| dial(true)), [false; 3]);
    }

    #[tokio::test]
    async fn a_fresh_port_serves_many_addresses_and_each_of_them_once() {
        let ports = FreshPorts::new(Some(([127, 0, 0, 1], 0).into()));
        let dials = Arc::default();
        let round = || {
            let addrs = (1..=40).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            let open = |addr| ports.for_dial(addr, &EndpointConfig::default(), &dials);
            Vec::from_iter(addrs.map(|addr| open(addr).expect("a port is free")))
        };
        let ports_of = |endpoints: &[Endpoint]| {
            let addrs = endpoints.iter().map(Endpoint::local_addr);
            BTreeSet::from_iter(addrs.map(|addr| addr.expect("it is bound").port()))
        };
        let first = round();
        let second = round();
        assert_eq!([ports_of(&first).len(), ports_of(&second).len()], [1, 1]);
        assert_ne!(ports_of(&first), ports_of(&second));
    }

    #[tokio::test]
    async fn a_dial_learns_that_there_is_no_route() {
        let dials = Dials::default();
        let error = std::io::Error::other("no route");
        let begun = dials
            .begin(([10, 0, 0, 1], 7400).into())
            .expect("the first");
        for to in ["10.0.0.2:7400", "[::ffff:10.0.0.1]:7400"] {
            dials.on_no_route(to.parse().expect("an address"), &error);
        }
        assert_eq!(begun.no_route.await.as_deref(), Ok("no route"));
    }
}
