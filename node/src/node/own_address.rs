//! The address at which a node listens, and the one that it advertises.
//!
//! Both may be names that resolve to several addresses: `localhost` to one of each IP version, and a machine's own name often to a loopback address.
//! The seeds tell where the mesh is, and so which of them fits.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::{Instant, sleep_until, timeout};

use super::builder::{Listen, NodeBuilder};
use super::resolve::{Resolver, is_host_and_port};
use super::seeds::Seeds;
use crate::error::StartError;

/// A node's configured addresses, resolved.
pub(crate) struct OwnAddress {
    listen: ListenAddress,
    advertise: Option<ResolvedAddress>,
    /// How long to wait for a network that leads to the seeds.
    network_until: Instant,
}

/// Where to listen.
enum ListenAddress {
    Everywhere(u16),
    Resolved(ResolvedAddress),
}

/// An address as it was given, and the socket addresses to which it resolves: at least one.
struct ResolvedAddress {
    text: String,
    addrs: Vec<SocketAddr>,
}

impl OwnAddress {
    /// Resolves the configured addresses; fails if they are unusable.
    pub(crate) fn look_up(
        resolver: &Resolver,
        builder: &NodeBuilder,
    ) -> impl Future<Output = Result<Self, StartError>> {
        // The builder's simulated environment cannot be shared between threads, and a start may run as a task.
        OwnAddress::look_up_both(resolver, &builder.listen, builder.advertise.as_deref())
    }

    async fn look_up_both(
        resolver: &Resolver,
        listen: &Listen,
        advertise: Option<&str>,
    ) -> Result<Self, StartError> {
        // The network may come up while names are resolved.
        let network_until = Instant::now() + NETWORK_TIMEOUT;
        let listen = async {
            Ok(match listen {
                Listen::Everywhere { port } => ListenAddress::Everywhere(*port),
                Listen::At(text) => ListenAddress::Resolved(
                    ResolvedAddress::look_up(resolver, text, "listen").await?,
                ),
            })
        };
        let advertise = async {
            let Some(text) = advertise else {
                return Ok(None);
            };
            let resolved = ResolvedAddress::look_up(resolver, text, "advertise").await?;
            match resolved
                .addrs
                .iter()
                .find(|addr| addr.ip().is_unspecified())
            {
                Some(&addr) => Err(StartError::Undialable { addr }),
                None => Ok(Some(resolved)),
            }
        };
        let (listen, advertise) = tokio::try_join!(listen, advertise)?;
        Ok(OwnAddress {
            listen,
            advertise,
            network_until,
        })
    }

    /// The address to listen at.
    pub(crate) fn listen(&self, seeds: &Seeds) -> SocketAddr {
        match &self.listen {
            ListenAddress::Everywhere(port) => everywhere(*port, seeds),
            ListenAddress::Resolved(resolved) => resolved.towards(seeds),
        }
    }

    /// The address to advertise for a node that listens at `local`; warns if peers cannot dial it.
    pub(crate) async fn advertised(&self, local: SocketAddr, seeds: &mut Seeds) -> SocketAddr {
        if let ListenAddress::Resolved(listen) = &self.listen
            && local.ip().is_loopback()
            && listen.is_for_others(seeds)
        {
            tracing::warn!(listen = %listen.text, addr = %local, "only this machine reaches the loopback address at which this node listens, and this node reaches no other machine from there: listen at 0.0.0.0, or at the machine's address in its network");
        }
        let mut addr = match &self.advertise {
            Some(advertise) => advertise.dialable(local, seeds),
            None => wait_for_network(local, seeds, self.network_until).await,
        };
        if addr.port() == 0 {
            addr.set_port(local.port());
        }
        if matches!(addr.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            tracing::warn!(%addr, "peers cannot dial an advertised link-local address, since it lacks their interface: add this node to their seeds, or advertise another address");
        }
        // Peers are told only the IP address and the port, and the address that they echo has to be equal.
        SocketAddr::new(addr.ip(), addr.port())
    }
}

impl ResolvedAddress {
    async fn look_up(
        resolver: &Resolver,
        text: &str,
        what: &'static str,
    ) -> Result<Self, StartError> {
        let text = text.to_owned();
        if !is_host_and_port(&text) {
            return Err(StartError::Address { what, text });
        }
        let found = timeout(OWN_LOOKUP_TIMEOUT, resolver.look_up(&text)).await;
        match found.ok().and_then(Result::ok) {
            Some(addrs) if !addrs.is_empty() => Ok(ResolvedAddress { text, addrs }),
            _ => Err(StartError::UnknownName { what, text }),
        }
    }

    /// The first address that matches the seeds in reach (loopback or not) and IP version.
    fn towards(&self, seeds: &Seeds) -> SocketAddr {
        let mut mesh = seeds.addrs();
        let is_remote = mesh.is_empty() || mesh.iter().any(|seed| !seed.ip().is_loopback());
        mesh.retain(|seed| seed.ip().is_loopback() != is_remote);
        let is_ipv6 = !mesh.is_empty() && mesh.iter().all(SocketAddr::is_ipv6);
        let misfit = |addr: &&SocketAddr| {
            let on_loopback = addr.ip().is_loopback();
            (on_loopback == is_remote, addr.is_ipv6() != is_ipv6)
        };
        let fitting = self.addrs.iter().min_by_key(misfit);
        *fitting.expect("a name without addresses is unknown")
    }

    /// Whether the address is meant for other machines: a seed is remote, or the address is a machine's name.
    fn is_for_others(&self, seeds: &Seeds) -> bool {
        let remote = |seed: &SocketAddr| !seed.ip().is_loopback();
        seeds.addrs().iter().any(remote) || self.is_machine()
    }

    /// Whether this is the name of a machine, and neither an address nor `localhost`.
    fn is_machine(&self) -> bool {
        let host = self.text.rsplit_once(':').map_or("", |(host, _)| host);
        // Some systems have `ip6-localhost` and `localhost.localdomain` besides.
        let is_localhost = host.to_ascii_lowercase().contains("localhost");
        !is_localhost && !host.starts_with('[') && host.parse::<Ipv4Addr>().is_err()
    }

    /// The address to advertise. If a machine's name resolves to loopback on that machine, this is the address by which peers know it.
    fn dialable(&self, local: SocketAddr, seeds: &Seeds) -> SocketAddr {
        let addr = self.towards(seeds);
        if !addr.ip().is_loopback() || local.ip().is_loopback() || !self.is_for_others(seeds) {
            return addr;
        }
        let advertise = &self.text;
        let instead = SocketAddr::new(dialable(local, seeds).ip(), addr.port());
        if self.is_machine() && !instead.ip().is_loopback() {
            tracing::warn!(%advertise, stands_for = %addr, told = %instead, "only this machine reaches the loopback address to which the advertised name resolves here: the node advertises the address of the interface that leads to its peers instead");
            return instead;
        }
        tracing::warn!(%advertise, %addr, "only this machine reaches the loopback address that this node advertises: advertise the machine's address in its network");
        addr
    }
}

/// The wildcard address for the IP versions that the seeds have.
fn everywhere(port: u16, seeds: &Seeds) -> SocketAddr {
    let addrs = seeds.addrs();
    let only_ipv6 = !addrs.is_empty() && addrs.iter().all(SocketAddr::is_ipv6);
    // An unresolved seed may have addresses of either IP version.
    let some_ipv6 = addrs.iter().any(SocketAddr::is_ipv6) || !seeds.unknown().is_empty();
    let ip: IpAddr = if only_ipv6 || some_ipv6 && open(Ipv6Addr::UNSPECIFIED.into()).is_ok() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    SocketAddr::new(ip, port)
}

/// The default address to advertise, once an interface leads to the seeds. At boot, the node may start before the network is up.
async fn wait_for_network(local: SocketAddr, seeds: &mut Seeds, until: Instant) -> SocketAddr {
    loop {
        let addr = dialable(local, seeds);
        let lost = local.ip().is_unspecified() && addr.ip().is_loopback() && seeds.are_elsewhere();
        if !lost {
            return addr;
        }
        if Instant::now() >= until {
            tracing::warn!(%addr, "no network leads to the seeds, so the node advertises an address that only this machine reaches: restart it when the network is up, or set the address to advertise");
            return addr;
        }
        let again = Instant::now() + NETWORK_POLL_INTERVAL;
        // A name that becomes known may tell which network it is.
        seeds
            .await_lookups(again, NETWORK_POLL_INTERVAL, |_| ())
            .await;
        sleep_until(again).await;
    }
}

/// Where others can dial a node that listens at `local` and has its mesh at the seeds.
fn dialable(local: SocketAddr, seeds: &Seeds) -> SocketAddr {
    if !local.ip().is_unspecified() {
        return local;
    }
    // All nodes may have the same list of seeds, which then includes this node; many hosts resolve their own name to loopback.
    let is_myself = |seed: &SocketAddr| seed.ip().is_loopback() && seed.port() == local.port();
    let (own, mut towards): (Vec<_>, Vec<_>) = seeds.addrs().into_iter().partition(is_myself);
    if towards.is_empty() && !seeds.is_empty() {
        // The location of the mesh is not known yet, so the default route is assumed.
        towards.extend(ELSEWHERE);
        // A pod in an IPv6 cluster may have a link-local IPv4 address with a default route, at which no peer reaches it.
        towards.sort_by_key(
            |to| matches!(interface_towards(local, *to), Some(IpAddr::V4(ip)) if ip.is_link_local()),
        );
    }
    let ips = towards.into_iter().chain(own);
    let ips: Vec<IpAddr> = ips
        .filter_map(|seed| interface_towards(local, seed))
        .collect();
    let loopback = match local {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let remote = ips.iter().find(|ip| !ip.is_loopback());
    let ip = remote.or(ips.first()).copied().unwrap_or(loopback);
    SocketAddr::new(ip, local.port())
}

/// Documentation addresses (RFC 5737 and RFC 3849), which only a default route covers.
const ELSEWHERE: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
        9,
    ),
];

/// The local address on the interface that leads to `to`, if the socket can reach it; nothing is sent to find it.
fn interface_towards(local: SocketAddr, to: SocketAddr) -> Option<IpAddr> {
    let to = match (local, to.ip()) {
        (SocketAddr::V6(_), IpAddr::V4(ip)) => {
            SocketAddr::new(ip.to_ipv6_mapped().into(), to.port())
        }
        _ => to,
    };
    let probe = open(local.ip()).ok()?;
    probe.connect(to).ok()?;
    // A socket for both families gives IPv4 addresses in a form that sockets for IPv4 alone cannot dial.
    let ip = probe.local_addr().ok()?.ip().to_canonical();
    (!ip.is_unspecified()).then_some(ip)
}

/// A socket as the transport opens it: for all IPv6 addresses it takes IPv4 too, whatever the system's default is.
fn open(ip: IpAddr) -> io::Result<UdpSocket> {
    let addr = SocketAddr::new(ip, 0);
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if ip == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// How long a start waits for the node's own names, which it needs: several times a resolver's usual 5 s timeout for a silent name server.
const OWN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a start waits for a network that leads to the seeds, counted from its beginning.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
const NETWORK_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::builder::DEFAULT_LISTEN;

    fn addrs(texts: &[&str]) -> Vec<SocketAddr> {
        let addrs = texts.iter().map(|text| text.parse().expect("an address"));
        addrs.collect()
    }

    fn seeds(texts: &[&str]) -> Seeds {
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        Seeds::parse(&texts, Resolver::system()).expect("well-formed")
    }

    #[tokio::test]
    async fn an_unknown_name_is_no_malformed_address() {
        let failing = Resolver::new(|_| Box::pin(async { Err(io::ErrorKind::NotFound.into()) }));
        let refused = async |text| {
            let resolved = ResolvedAddress::look_up(&failing, text, "advertise").await;
            resolved.err().expect("it has no address")
        };
        let unknown = refused("node-1.example:7400").await;
        assert!(matches!(unknown, StartError::UnknownName { .. }));
        let malformed = refused("node-1.example").await;
        assert!(matches!(malformed, StartError::Address { .. }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_waits_for_the_second_name_server() {
        let second = Resolver::new(|_| {
            Box::pin(async {
                tokio::time::sleep(Duration::from_secs(10)).await;
                Ok(addrs(&["10.0.0.1:7400"]))
            })
        });
        let resolved = ResolvedAddress::look_up(&second, "node-1.example:7400", "listen").await;
        assert_eq!(
            resolved.expect("it is known").addrs,
            addrs(&["10.0.0.1:7400"])
        );
    }

    #[test]
    fn of_a_name_the_address_is_taken_that_fits_the_seeds() {
        let localhost = ["127.0.0.1:7400", "[::1]:7400"];
        let machine = ["127.0.1.1:7400", "10.0.0.1:7400", "[fd00::1]:7400"];
        for (name, seeds_at, fitting) in [
            (&localhost[..], &[][..], "127.0.0.1:7400"),
            (&localhost, &["127.0.0.1:1", "[::1]:1"], "127.0.0.1:7400"),
            (&localhost, &["[::1]:1"], "[::1]:7400"),
            (&localhost, &["a.example:1"], "127.0.0.1:7400"),
            (&machine, &[], "10.0.0.1:7400"),
            (&machine, &["10.0.0.2:1"], "10.0.0.1:7400"),
            (&machine, &["127.0.0.1:1"], "127.0.1.1:7400"),
            (&machine, &["127.0.0.1:1", "[fd00::2]:1"], "[fd00::1]:7400"),
            (&machine[..1], &["10.0.0.2:1"], "127.0.1.1:7400"),
        ] {
            let resolved = ResolvedAddress {
                text: "name.example:7400".to_owned(),
                addrs: addrs(name),
            };
            let chosen = resolved.towards(&seeds(seeds_at));
            assert_eq!(chosen.to_string(), fitting, "{name:?} towards {seeds_at:?}");
        }
    }

    #[test]
    fn only_machine_names_imply_remote_peers() {
        for (text, is_machine) in [
            ("localhost:7400", false),
            ("ip6-localhost:7400", false),
            ("127.0.0.1:7400", false),
            ("[::1]:7400", false),
            ("node-1:7400", true),
        ] {
            let text = text.to_owned();
            let addrs = addrs(&["127.0.0.1:7400"]);
            let resolved = ResolvedAddress { text, addrs };
            assert_eq!(
                resolved.is_for_others(&seeds(&[])),
                is_machine,
                "{}",
                resolved.text
            );
            assert!(resolved.is_for_others(&seeds(&["10.0.0.1:7400"])));
        }
    }

    #[test]
    fn a_node_listens_where_its_seeds_can_answer() {
        let listen = |texts: &[&str]| everywhere(7400, &seeds(texts)).to_string();
        let both = match open(Ipv6Addr::UNSPECIFIED.into()) {
            Ok(_) => "[::]:7400",
            Err(_) => DEFAULT_LISTEN,
        };
        assert_eq!(listen(&[]), DEFAULT_LISTEN);
        assert_eq!(listen(&["127.0.0.1:7401", "10.0.0.1:7400"]), DEFAULT_LISTEN);
        assert_eq!(listen(&["[::1]:7401", "10.0.0.1:7400"]), both);
        assert_eq!(listen(&["10.0.0.1:7400", "a.example:7400"]), both);
        assert_eq!(listen(&["[::1]:7401", "a.example:7400"]), "[::]:7400");
    }

    #[test]
    fn an_unspecified_address_becomes_one_that_can_be_dialled() {
        let listen: SocketAddr = "0.0.0.0:7400".parse().expect("an address");
        let loopback = "127.0.0.1:7400".parse().expect("an address");
        let seed = seeds(&["a.example:7401", "127.0.0.1:7401"]);
        assert_eq!(dialable(listen, &seed), loopback);
        assert_eq!(dialable(listen, &seeds(&["[::1]:7401"])), loopback);
        let either: SocketAddr = "[::]:7400".parse().expect("an address");
        assert_eq!(dialable(either, &seeds(&["127.0.0.1:7401"])), loopback);
        assert_eq!(dialable(either, &seeds(&[])).ip(), Ipv6Addr::LOCALHOST);
        // Seeds of the other family, and this node under its own name, say nothing about where the mesh is.
        let remote = dialable(listen, &seeds(&["192.0.2.7:7401"]));
        for first in ["[2001:db8::1]:7401", "[::1]:7401", "127.0.1.1:7400"] {
            assert_eq!(dialable(listen, &seeds(&[first, "192.0.2.7:7401"])), remote);
        }
        assert_eq!(dialable(listen, &seeds(&[])), loopback);
        let unknown = dialable(listen, &seeds(&["a.example:7401"]));
        assert!(!unknown.ip().is_unspecified() && unknown.port() == 7400);
        let given: SocketAddr = "10.1.2.3:7400".parse().expect("an address");
        assert_eq!(dialable(given, &seed), given);
    }
}
