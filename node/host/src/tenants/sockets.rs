//! Finds the client's end of a TCP connection within this machine.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, SocketAddr};

use data_encoding::HEXLOWER;
use socket2::{Domain, Protocol, Socket, Type};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClientSocket {
    pub(super) uid: u32,
    pub(super) inode: u64,
}

/// Searches the list only if the kernel does not answer: a busy machine lists tens of thousands of connections.
pub(super) fn find_socket(client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
    ask_kernel(client, server).or_else(|_| search_list(client, server))
}

/// Looks up one connection; see sock_diag(7).
fn ask_kernel(client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
    // The kernel has answered when the request is sent.
    socket.set_nonblocking(true)?;
    socket.send(&request(client, server))?;
    let mut reply = [0; 512];
    let length = socket.read(&mut reply)?;
    // Without such a connection, the kernel finds a socket that listens on the client's port.
    if length < INODE_AT + 4
        || reply[KIND_AT..][..2] != SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        || reply[STATE_AT] == TCP_LISTEN
    {
        return Err(io::ErrorKind::NotFound.into());
    }
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| reply[at + index]));
    Ok(ClientSocket {
        uid: number(UID_AT),
        inode: number(INODE_AT).into(),
    })
}

/// A `nlmsghdr` and an `inet_diag_req_v2`.
fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let address = |end: SocketAddr| match end.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let is_v4 = client.ip().to_canonical().is_ipv4();
    let family = if is_v4 { AF_INET } else { AF_INET6 };
    let sequence_and_port = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &[family, IPPROTO_TCP, 0, 0],
        &all_states,
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &address(client),
        &address(server),
        &any_interface,
        &no_cookie,
    ]
    .concat()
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

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const NETLINK_SOCK_DIAG: i32 = 4;
const NLM_F_REQUEST: u16 = 1;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
const REQUEST_BYTES: u32 = 72;
/// Offsets in a `nlmsghdr` that is followed by an `inet_diag_msg`.
const KIND_AT: usize = 4;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernel_names_the_socket_that_the_list_has() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        let listed = search_list(client, server).unwrap();
        assert_ne!(listed, search_list(server, client).unwrap());
        assert_eq!(ask_kernel(client, server).unwrap(), listed);
        assert!(find_socket(server, server).is_err(), "it only listens");
    }
}
