//! Joins the batches of packets to one peer into longer ones.
//!
//! `quinn` hands over at most ten packets at once, which is 14 kB on a network with an MTU of 1,500 bytes.
//! The system takes 64 kB in one call at little more cost, and its receiver then wakes once instead of four times.
//! A batch of ten full packets is therefore held back, because more usually follow. Any other packet leaves at once, with those before it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use quinn::udp::{EcnCodepoint, Transmit};

use crate::quic::PACKET_BYTES_SAFE;

/// The most packets that `quinn` hands over at once.
const BATCH_PACKETS: usize = 10;
/// What one datagram holds, with room for the headers of IPv6.
const BURST_BYTES_MAX: usize = 65_000;

/// The packets that are held back, for each peer.
#[derive(Default)]
pub(crate) struct Bursts {
    open: Vec<Burst>,
    /// The buffers of the bursts that have left since the last flush.
    spare: Vec<Vec<u8>>,
}

struct Burst {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    src_ip: Option<IpAddr>,
    packet_bytes: usize,
    contents: Vec<u8>,
}

/// The size of the packets of a batch that is worth holding back.
pub(crate) fn held_packet_bytes(transmit: &Transmit<'_>) -> Option<usize> {
    let bytes = transmit.contents.len();
    let is_full = |size: &usize| bytes == BATCH_PACKETS * size && 2 * bytes <= BURST_BYTES_MAX;
    // Shorter packets would be more than the 64 that Linux takes at once.
    let size = transmit
        .segment_size
        .filter(|size| *size >= PACKET_BYTES_SAFE.into());
    size.filter(is_full)
}

impl Bursts {
    /// Sends packets or holds them back, in their order. After an error from `send`, they have not been taken.
    pub(crate) fn push(
        &mut self,
        transmit: &Transmit<'_>,
        send: impl Fn(&Transmit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_to_peer = |burst: &Burst| burst.destination == transmit.destination;
        if let Some(index) = self.open.iter().position(is_to_peer) {
            let burst = &mut self.open[index];
            let before = burst.contents.len();
            let is_joined = burst.takes(transmit);
            if is_joined {
                burst.contents.extend_from_slice(transmit.contents);
                if held_packet_bytes(transmit).is_some() && burst.takes(transmit) {
                    return Ok(());
                }
            }
            let sent = send(&burst.transmit());
            sent.inspect_err(|_| burst.contents.truncate(before))?;
            self.spare.push(self.open.swap_remove(index).contents);
            if is_joined {
                return Ok(());
            }
        }
        let Some(packet_bytes) = held_packet_bytes(transmit) else {
            return send(transmit);
        };
        let mut contents = self.spare.pop().unwrap_or_default();
        contents.clear();
        contents.reserve(BURST_BYTES_MAX);
        contents.extend_from_slice(transmit.contents);
        self.open.push(Burst {
            destination: transmit.destination,
            ecn: transmit.ecn,
            src_ip: transmit.src_ip,
            packet_bytes,
            contents,
        });
        Ok(())
    }

    /// Sends all that is held back. After an error from `send`, the rest stays.
    pub(crate) fn flush(
        &mut self,
        send: impl Fn(&Transmit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        while let Some(burst) = self.open.last() {
            send(&burst.transmit())?;
            self.open.pop();
        }
        self.spare.clear();
        Ok(())
    }
}

impl Burst {
    /// All packets of a burst have one size, except that the last may be shorter.
    fn takes(&self, next: &Transmit<'_>) -> bool {
        let fits_packets = match next.segment_size {
            Some(size) => size == self.packet_bytes,
            None => next.contents.len() <= self.packet_bytes,
        };
        fits_packets
            && self.contents.len() + next.contents.len() <= BURST_BYTES_MAX
            && (self.ecn, self.src_ip) == (next.ecn, next.src_ip)
    }

    fn transmit(&self) -> Transmit<'_> {
        Transmit {
            destination: self.destination,
            ecn: self.ecn,
            contents: &self.contents,
            segment_size: Some(self.packet_bytes),
            src_ip: self.src_ip,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[test]
    fn each_peer_gets_its_packets_in_order_and_in_fewer_calls() {
        // The port, the size of a packet, and the length of each batch.
        let batches = [
            [(1, 1_400, 14_000), (2, 1_400, 14_000)].repeat(5),
            vec![(1, 1_400, 3_000), (2, 1_200, 12_000), (3, 50, 50)],
            vec![(1, 1_400, 14_000), (1, 1_500, 1_500), (3, 6_500, 65_000)],
        ]
        .concat();
        let packets_of = |transmit: &Transmit<'_>| {
            let size = transmit.segment_size.unwrap_or(usize::MAX);
            let port = transmit.destination.port();
            Vec::from_iter(
                transmit
                    .contents
                    .chunks(size)
                    .map(|own| (port, own.to_vec())),
            )
        };
        let mut expected = Vec::new();
        let sent = RefCell::new(Vec::new());
        let calls = Cell::new(0);
        // Every third call finds the socket full.
        let send = |transmit: &Transmit<'_>| {
            calls.set(calls.get() + 1);
            if calls.get() % 3 == 1 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            assert!(transmit.contents.len() <= BURST_BYTES_MAX);
            sent.borrow_mut().push(packets_of(transmit));
            Ok(())
        };
        let mut bursts = Bursts::default();
        for (number, (port, size, bytes)) in (0..).zip(batches) {
            let transmit = Transmit {
                destination: ([127, 0, 0, 1], port).into(),
                ecn: None,
                contents: &vec![number; bytes],
                segment_size: (bytes > size).then_some(size),
                src_ip: None,
            };
            expected.extend(packets_of(&transmit));
            while bursts.push(&transmit, send).is_err() {}
        }
        while bursts.flush(send).is_err() {}
        assert_eq!(sent.borrow().len(), 9);
        let mut sent = sent.take().concat();
        sent.sort_by_key(|(port, _)| *port);
        expected.sort_by_key(|(port, _)| *port);
        assert!(sent == expected);
    }
}
