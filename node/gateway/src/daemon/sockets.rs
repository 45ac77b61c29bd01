//! Finds the client's end of a TCP connection within this machine, and so its user.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr, TcpListener};

use data_encoding::HEXLOWER;
use socket2::Socket;

/// The client's end of a connection within this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct ClientSocket {
    /// The user that has created it.
    pub uid: u32,
    /// Its inode, or 0 if no process has it open.
    pub inode: u64,
}

/// The kernel's table of sockets; see sock_diag(7). A lookup takes microseconds, however many sockets there are.
///
/// One task at a time may use it, because each lookup reads the next reply.
#[derive(Debug)]
pub(crate) struct SocketTable(Socket);

/// What the kernel has found for a pair of addresses. Without such a connection, that may be a listener at the first address.
struct Entry {
    socket: ClientSocket,
    is_listener: bool,
}

impl SocketTable {
    /// Fails unless the lookup works for the addresses of this kind.
    pub(crate) fn open(ip: IpAddr) -> io::Result<Self> {
        let table = SocketTable(kernel::connect()?);
        // A kernel without the lookup for TCP answers as if the socket did not exist.
        let probe = TcpListener::bind((ip, 0))?;
        let address = probe.local_addr()?;
        kernel::look_up(&table.0, address, address)?;
        Ok(table)
    }

    /// The user at the client's end of a connection, unless no process of this machine has that end open.
    pub(crate) fn user_of(&self, client: SocketAddr, server: SocketAddr) -> Option<u32> {
        let socket = self.find(client, server).ok()?;
        // The kernel reports root as the owner of a socket that was closed.
        (socket.inode != 0).then_some(socket.uid)
    }

    fn find(&self, client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
        let entry = kernel::look_up(&self.0, client, server)?;
        if entry.is_listener {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(entry.socket)
    }
}

/// Searches the list only if the kernel does not answer: a busy machine lists tens of thousands of connections. It may block.
pub(crate) fn find_socket(client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
    let found = kernel::connect().and_then(|socket| SocketTable(socket).find(client, server));
    found.or_else(|_| search_list(client, server))
}

/// Reads the list of all connections; see proc_net(5).
fn search_list(client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
    let hex = |address: SocketAddr, is_v6: bool| {
        let octets = match address.ip().to_canonical() {
            IpAddr::V4(ip) if is_v6 => ip.to_ipv6_mapped().octets().to_vec(),
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let words = octets.as_chunks::<4>().0.iter();
        let words = words.fold(String::new(), |text, word| {
            text + &HEXLOWER.encode(&u32::from_ne_bytes(*word).to_be_bytes())
        });
        format!("{}:{:04X}", words.to_ascii_uppercase(), address.port())
    };
    for (path, is_v6) in [("/proc/net/tcp", false), ("/proc/net/tcp6", true)] {
        let ends = format!(" {} {} ", hex(client, is_v6), hex(server, is_v6));
        for line in BufReader::new(File::open(path)?).lines() {
            if let Some((_, rest)) = line?.split_once(&ends) {
                let fields: Vec<&str> = rest.split_whitespace().collect();
                let found = || {
                    Some(ClientSocket {
                        uid: fields.get(4)?.parse().ok()?,
                        inode: fields.get(6)?.parse().ok()?,
                    })
                };
                return found().ok_or_else(|| io::ErrorKind::InvalidData.into());
            }
        }
    }
    Err(io::Error::other("its connection is not listed"))
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::io::{self, Read as _};
    use std::net::SocketAddr;

    use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
    use netlink_packet_sock_diag::SockDiagMessage;
    use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, TCP_LISTEN};
    use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
    use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
    use socket2::{Socket, Type};

    use super::{ClientSocket, Entry};

    /// The cookie that matches every socket.
    const ANY_COOKIE: [u8; 8] = [0xff; 8];
    /// A reply without extensions has about 130 bytes.
    const REPLY_BYTES_MAX: usize = 1 << 10;

    pub(super) fn connect() -> io::Result<Socket> {
        let protocol = Some(NETLINK_SOCK_DIAG.into());
        let socket = Socket::new(AF_NETLINK.into(), Type::DGRAM, protocol)?;
        // The kernel has answered when the request is sent.
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    pub(super) fn look_up(
        mut socket: &Socket,
        client: SocketAddr,
        server: SocketAddr,
    ) -> io::Result<Entry> {
        socket.send(&request(client, server))?;
        let mut reply = [0; REPLY_BYTES_MAX];
        let length = socket.read(&mut reply)?;
        let reply = NetlinkMessage::<SockDiagMessage>::deserialize(&reply[..length]);
        match reply.map_err(io::Error::other)?.payload {
            NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => Ok(Entry {
                socket: ClientSocket {
                    uid: found.header.uid,
                    inode: found.header.inode.into(),
                },
                is_listener: found.header.state == TCP_LISTEN,
            }),
            NetlinkPayload::Error(error) => Err(error.to_io()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Without the flag for a dump, the kernel finds the socket in its hash table.
    fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
        let source_address = client.ip().to_canonical();
        let family = if source_address.is_ipv4() {
            AF_INET
        } else {
            AF_INET6
        };
        let mut message = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
            family,
            protocol: IPPROTO_TCP,
            extensions: ExtensionFlags::empty(),
            states: StateFlags::all(),
            socket_id: SocketId {
                source_port: client.port(),
                destination_port: server.port(),
                source_address,
                destination_address: server.ip().to_canonical(),
                interface_id: 0,
                cookie: ANY_COOKIE,
            },
        }));
        message.header.flags = NLM_F_REQUEST;
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        bytes
    }
}

#[cfg(not(target_os = "linux"))]
mod kernel {
    use std::io;
    use std::net::SocketAddr;

    use socket2::Socket;

    use super::Entry;

    pub(super) fn connect() -> io::Result<Socket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn look_up(_: &Socket, _: SocketAddr, _: SocketAddr) -> io::Result<Entry> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpStream;

    use nix::unistd::geteuid;

    use super::*;

    #[test]
    fn the_kernel_names_the_socket_that_the_list_has() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        let listed = search_list(client, server).unwrap();
        assert_ne!(listed, search_list(server, client).unwrap());
        let table = SocketTable::open(server.ip()).unwrap();
        assert_eq!(table.find(client, server).unwrap(), listed);
        assert!(find_socket(server, server).is_err(), "it only listens");
    }

    #[test]
    fn only_a_connection_that_is_open_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let table = SocketTable::open(server.ip()).unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        assert_eq!(table.user_of(client, server), Some(geteuid().as_raw()));
        assert_eq!(table.user_of(server, server), None, "it only listens");
        drop(stream);
        assert_eq!(table.user_of(client, server), None, "it was closed");
    }
}
