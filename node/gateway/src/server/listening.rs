//! Binds the public listener, so that `[::]` means every address of any machine.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use nix::errno::Errno;
use socket2::{Domain, Socket, Type};

/// The length of the queue of new connections that tokio and the standard library ask for.
const BACKLOG: i32 = 128;

/// Binds the first of the addresses that can be bound.
pub(super) fn bind_any(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpListener> {
    let mut refusal = io::ErrorKind::AddrNotAvailable.into();
    for address in addresses {
        match bind(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// Returns a non-blocking listener. At `[::]` it takes IPv4 too, whatever the system's default is, and only IPv4 if the kernel has no IPv6.
pub(super) fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    let is_everywhere = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Ok(socket) if is_everywhere => socket.set_only_v6(false).map(|()| socket),
        Err(error) if is_everywhere && error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
            Socket::new(Domain::IPV4, Type::STREAM, None)
        }
        other => other,
    }?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// An IPv4 client of a listener at `[::]` has a mapped address, which people would not recognise.
pub(super) fn unmapped(mut client: SocketAddr) -> SocketAddr {
    client.set_ip(client.ip().to_canonical());
    client
}
