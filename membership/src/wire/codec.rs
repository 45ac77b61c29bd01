//! How SWIM's headers and updates look on the wire.
//!
//! Fixed-width and big-endian: an identity is the node id, the epoch, and the address (a tag, the IP, the port).
//! A header is source, SWIM incarnation number, destination, a message tag and the message's fields; an update is identity, SWIM incarnation number and state.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message, State};

use crate::id::SwimId;
use crate::{Epoch, Identity, NodeId};

/// The codec that `foca` is given.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketCodec;

/// Why something cannot be encoded or decoded; nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("no room left in the packet")]
    Full,
    #[error("the packet ends too early")]
    Short,
    #[error("unknown tag {0}")]
    Tag(u8),
}

/// The parts of a `foca` packet that are inspected before `foca` gets it.
pub(crate) struct Parsed<'a> {
    pub(crate) header: Header<SwimId>,
    pub(crate) updates: Vec<Member<SwimId>>,
    bytes: &'a [u8],
    header_bytes: usize,
}

/// Reads header and updates of a packet; `None` if it is malformed.
pub(crate) fn parse(bytes: &[u8]) -> Option<Parsed<'_>> {
    let mut rest = bytes;
    let header = PacketCodec.decode_header(&mut rest).ok()?;
    let header_bytes = bytes.len() - rest.len();
    let mut updates = Vec::new();
    if rest.len() >= 2 {
        let count = rest.get_u16();
        for _ in 0..count {
            updates.push(PacketCodec.decode_member(&mut rest).ok()?);
        }
    }
    rest.is_empty().then_some(Parsed {
        header,
        updates,
        bytes,
        header_bytes,
    })
}

impl<'a> Parsed<'a> {
    /// Drops the unwanted updates, and returns the packet without them.
    pub(crate) fn keep(&mut self, wanted: impl Fn(&Member<SwimId>) -> bool) -> Cow<'a, [u8]> {
        let before = self.updates.len();
        self.updates.retain(wanted);
        if self.updates.len() == before {
            return Cow::Borrowed(self.bytes);
        }
        let mut bytes = Vec::with_capacity(self.bytes.len());
        bytes.put_slice(&self.bytes[..self.header_bytes]);
        put_updates(&mut bytes, &self.updates);
        Cow::Owned(bytes)
    }
}

/// A packet in its wire form, without what the receiver already knows: the sender's id, and the receiver's id and address.
///
/// Those fields are most of a probe, and an idle mesh sends little but probes.
pub(crate) fn shorten(packet: &[u8]) -> Vec<u8> {
    // This node wrote the packet, so it is well-formed.
    let identity_bytes = |bytes: &[u8]| TAG + 3 + if bytes[TAG] == 4 { 4 } else { 16 };
    let (src, rest) = packet.split_at(identity_bytes(packet) + 2);
    let (dst, rest) = rest.split_at(identity_bytes(rest));
    let parts = [&src[ID_BYTES..], &dst[ID_BYTES..TAG], rest];
    parts.concat()
}

/// Reverses [`shorten`] for a packet from a peer; `None` if it is malformed.
pub(crate) fn restore(from: NodeId, own: SwimId, mut short: &[u8]) -> Option<Vec<u8>> {
    let mut packet = Vec::with_capacity(short.len() + RESTORED_BYTES);
    packet.put_slice(from.as_bytes());
    packet.put_slice(short);
    let mut rest = &packet[..];
    take_identity(&mut rest).ok()?;
    rest.try_get_u16().ok()?;
    let src_bytes = packet.len() - rest.len();
    short.advance(src_bytes - ID_BYTES);
    let epoch = Epoch(short.try_get_u64().ok()?);
    packet.truncate(src_bytes);
    put_identity(&mut packet, &SwimId(Identity { epoch, ..own.0 }));
    packet.put_slice(short);
    Some(packet)
}

/// Whether a packet only spreads updates, and expects no answer.
pub(crate) fn is_gossip(mut packet: &[u8]) -> bool {
    let header = PacketCodec.decode_header(&mut packet);
    header.is_ok_and(|header| header.message == Message::Gossip)
}

/// Whether a packet tells its receiver that it is down.
pub(crate) fn is_refusal(mut packet: &[u8]) -> bool {
    let header = PacketCodec.decode_header(&mut packet);
    header.is_ok_and(|header| header.message == Message::TurnUndead)
}

/// Readdresses a gossip packet, whose content does not depend on the receiver; `None` for any other packet.
pub(crate) fn gossip_for(packet: &[u8], other: SwimId) -> Option<Vec<u8>> {
    if !is_gossip(packet) {
        return None;
    }
    let mut rest = packet;
    take_identity(&mut rest).ok()?;
    let dst = packet.len() - rest.len() + 2;
    rest.advance(2);
    take_identity(&mut rest).ok()?;
    let mut bytes = Vec::with_capacity(packet.len());
    bytes.put_slice(&packet[..dst]);
    put_identity(&mut bytes, &other);
    bytes.put_slice(rest);
    Some(bytes)
}

/// The probe number of a ping; `None` for any other packet.
pub(crate) fn ping_number(mut bytes: &[u8]) -> Option<u8> {
    match PacketCodec.decode_header(&mut bytes).ok()?.message {
        Message::Ping(number) => Some(number),
        _ => None,
    }
}

/// Writes a packet with the given updates, which `foca` has no call for.
pub(crate) fn packet(
    src: SwimId,
    dst: SwimId,
    message: Message<SwimId>,
    updates: &[Member<SwimId>],
) -> Vec<u8> {
    packet_of(src, 0, dst, message, updates)
}

/// As [`packet`], with the sender's SWIM incarnation number, which refutes older suspicions.
pub(crate) fn packet_of(
    src: SwimId,
    src_incarnation: foca::Incarnation,
    dst: SwimId,
    message: Message<SwimId>,
    updates: &[Member<SwimId>],
) -> Vec<u8> {
    let header = Header {
        src,
        src_incarnation,
        dst,
        message,
    };
    let mut bytes = Vec::with_capacity(200);
    PacketCodec
        .encode_header(&header, &mut bytes)
        .expect("writing to a Vec cannot fail");
    if !updates.is_empty() {
        put_updates(&mut bytes, updates);
    }
    bytes
}

fn put_updates(bytes: &mut Vec<u8>, updates: &[Member<SwimId>]) {
    bytes.put_u16(u16::try_from(updates.len()).expect("a packet has under 65,536 updates"));
    for update in updates {
        PacketCodec
            .encode_member(update, &mut *bytes)
            .expect("writing to a Vec cannot fail");
    }
}

impl Codec<SwimId> for PacketCodec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<SwimId>,
        mut buf: impl BufMut,
    ) -> Result<(), CodecError> {
        let third = third_party(&header.message).map_or(0, |(identity, _)| identity_len(identity));
        let len = identity_len(&header.src) + 2 + identity_len(&header.dst) + 2 + third;
        if buf.remaining_mut() < len {
            return Err(CodecError::Full);
        }
        put_identity(&mut buf, &header.src);
        buf.put_u16(header.src_incarnation);
        put_identity(&mut buf, &header.dst);
        put_message(&mut buf, &header.message);
        Ok(())
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<SwimId>, CodecError> {
        let src = take_identity(&mut buf)?;
        let src_incarnation = buf.try_get_u16().map_err(|_| CodecError::Short)?;
        let dst = take_identity(&mut buf)?;
        let message = take_message(&mut buf)?;
        Ok(Header {
            src,
            src_incarnation,
            dst,
            message,
        })
    }

    fn encode_member(
        &mut self,
        member: &Member<SwimId>,
        mut buf: impl BufMut,
    ) -> Result<(), CodecError> {
        if buf.remaining_mut() < identity_len(member.id()) + 3 {
            return Err(CodecError::Full);
        }
        put_identity(&mut buf, member.id());
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<Member<SwimId>, CodecError> {
        let identity = take_identity(&mut buf)?;
        let incarnation = buf.try_get_u16().map_err(|_| CodecError::Short)?;
        let state = match take_u8(&mut buf)? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            tag => return Err(CodecError::Tag(tag)),
        };
        Ok(Member::new(identity, incarnation, state))
    }
}

const ID_BYTES: usize = 32;
/// The offset of the address tag in an encoded identity.
const TAG: usize = ID_BYTES + 8;
/// The length of an encoded identity with an IPv6 address.
const IDENTITY_BYTES_MAX: usize = TAG + 1 + 16 + 2;
/// Two ids and an address, at most.
const RESTORED_BYTES: usize = 2 * ID_BYTES + 19;

fn identity_len(identity: &SwimId) -> usize {
    let ip = if identity.0.addr.is_ipv4() { 4 } else { 16 };
    TAG + 1 + ip + 2
}

fn put_identity(buf: &mut impl BufMut, identity: &SwimId) {
    let Identity { id, epoch, addr } = &identity.0;
    // One write instead of five: every packet has at least two identities.
    let mut bytes = [0; IDENTITY_BYTES_MAX];
    bytes[..ID_BYTES].copy_from_slice(id.as_bytes());
    bytes[ID_BYTES..TAG].copy_from_slice(&epoch.0.to_be_bytes());
    let port = match addr.ip() {
        IpAddr::V4(ip) => {
            bytes[TAG] = 4;
            bytes[TAG + 1..TAG + 5].copy_from_slice(&ip.octets());
            TAG + 5
        }
        IpAddr::V6(ip) => {
            bytes[TAG] = 6;
            bytes[TAG + 1..TAG + 17].copy_from_slice(&ip.octets());
            TAG + 17
        }
    };
    bytes[port..port + 2].copy_from_slice(&addr.port().to_be_bytes());
    buf.put_slice(&bytes[..port + 2]);
}

fn take_u8(buf: &mut impl Buf) -> Result<u8, CodecError> {
    buf.try_get_u8().map_err(|_| CodecError::Short)
}

fn take_bytes<const N: usize>(buf: &mut impl Buf) -> Result<[u8; N], CodecError> {
    if let Some(&bytes) = buf.chunk().first_chunk() {
        buf.advance(N);
        return Ok(bytes);
    }
    let mut bytes = [0; N];
    let copied = buf.try_copy_to_slice(&mut bytes);
    copied.map(|()| bytes).map_err(|_| CodecError::Short)
}

fn take_identity(buf: &mut impl Buf) -> Result<SwimId, CodecError> {
    let id = NodeId::from_bytes(take_bytes(buf)?);
    let epoch = Epoch(u64::from_be_bytes(take_bytes(buf)?));
    let ip = match take_u8(buf)? {
        4 => IpAddr::V4(Ipv4Addr::from(take_bytes::<4>(buf)?)),
        6 => IpAddr::V6(Ipv6Addr::from(take_bytes::<16>(buf)?)),
        tag => return Err(CodecError::Tag(tag)),
    };
    let port = u16::from_be_bytes(take_bytes(buf)?);
    let addr = SocketAddr::new(ip, port);
    Ok(SwimId(Identity { id, epoch, addr }))
}

/// The node that a message of the indirect probe is about, and the probe's number.
fn third_party(message: &Message<SwimId>) -> Option<(&SwimId, u8)> {
    match message {
        Message::PingReq {
            target: identity,
            probe_number,
        }
        | Message::IndirectPing {
            origin: identity,
            probe_number,
        }
        | Message::IndirectAck {
            target: identity,
            probe_number,
        }
        | Message::ForwardedAck {
            origin: identity,
            probe_number,
        } => Some((identity, *probe_number)),
        _ => None,
    }
}

fn put_message(buf: &mut impl BufMut, message: &Message<SwimId>) {
    let tag = match message {
        Message::Ping(_) => 0,
        Message::Ack(_) => 1,
        Message::PingReq { .. } => 2,
        Message::IndirectPing { .. } => 3,
        Message::IndirectAck { .. } => 4,
        Message::ForwardedAck { .. } => 5,
        Message::Announce => 6,
        Message::Feed => 7,
        Message::Gossip => 8,
        Message::Broadcast => 9,
        Message::TurnUndead => 10,
    };
    buf.put_u8(tag);
    if let Message::Ping(number) | Message::Ack(number) = message {
        buf.put_u8(*number);
    }
    if let Some((identity, number)) = third_party(message) {
        put_identity(buf, identity);
        buf.put_u8(number);
    }
}

fn take_message(buf: &mut impl Buf) -> Result<Message<SwimId>, CodecError> {
    Ok(match take_u8(buf)? {
        0 => Message::Ping(take_u8(buf)?),
        1 => Message::Ack(take_u8(buf)?),
        2 => Message::PingReq {
            target: take_identity(buf)?,
            probe_number: take_u8(buf)?,
        },
        3 => Message::IndirectPing {
            origin: take_identity(buf)?,
            probe_number: take_u8(buf)?,
        },
        4 => Message::IndirectAck {
            target: take_identity(buf)?,
            probe_number: take_u8(buf)?,
        },
        5 => Message::ForwardedAck {
            origin: take_identity(buf)?,
            probe_number: take_u8(buf)?,
        },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        tag => return Err(CodecError::Tag(tag)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn any_identity() -> impl Strategy<Value = SwimId> {
        // The flow label and the scope of an IPv6 address are not encoded.
        (any::<[u8; 32]>(), any::<u64>(), any::<(IpAddr, u16)>()).prop_map(|(id, epoch, addr)| {
            SwimId(Identity {
                id: NodeId::from_bytes(id),
                epoch: Epoch(epoch),
                addr: addr.into(),
            })
        })
    }

    fn message() -> impl Strategy<Value = Message<SwimId>> {
        (0u8..11, any_identity(), any::<u8>()).prop_map(|(tag, identity, probe_number)| match tag {
            0 => Message::Ping(probe_number),
            1 => Message::Ack(probe_number),
            2 => Message::PingReq {
                target: identity,
                probe_number,
            },
            3 => Message::IndirectPing {
                origin: identity,
                probe_number,
            },
            4 => Message::IndirectAck {
                target: identity,
                probe_number,
            },
            5 => Message::ForwardedAck {
                origin: identity,
                probe_number,
            },
            6 => Message::Announce,
            7 => Message::Feed,
            8 => Message::Gossip,
            9 => Message::Broadcast,
            _ => Message::TurnUndead,
        })
    }

    fn update() -> impl Strategy<Value = Member<SwimId>> {
        let states = vec![State::Alive, State::Suspect, State::Down];
        (
            any_identity(),
            any::<u16>(),
            proptest::sample::select(states),
        )
            .prop_map(|(identity, incarnation, state)| Member::new(identity, incarnation, state))
    }

    proptest! {
        #[test]
        fn every_packet_comes_back(
            (src, dst) in (any_identity(), any_identity()),
            src_incarnation in any::<u16>(),
            message in message(),
            updates in vec(update(), 0..4),
        ) {
            let header = Header { src, src_incarnation, dst, message: message.clone() };
            let mut bytes = Vec::new();
            PacketCodec.encode_header(&header, &mut bytes).expect("a vector grows");
            put_updates(&mut bytes, &updates);
            let parsed = parse(&bytes).expect("what was encoded can be decoded");
            prop_assert_eq!((parsed.header.src.0, parsed.header.dst.0), (src.0, dst.0));
            prop_assert_eq!(parsed.header.src_incarnation, src_incarnation);
            prop_assert_eq!(parsed.header.message, message);
            prop_assert_eq!(&parsed.updates, &updates);
            let short = shorten(&bytes);
            let restored = restore(src.id(), dst, &short);
            prop_assert_eq!(restored.as_ref(), Some(&bytes));
            for end in 0..short.len() {
                let cut = restore(src.id(), dst, &short[..end]);
                prop_assert!(cut.is_none_or(|packet| packet.len() < bytes.len()));
            }
            bytes.push(0);
            prop_assert!(parse(&bytes).is_none(), "nothing may follow a packet");
        }
    }

    fn identity(number: u8, addr: &str) -> SwimId {
        let id = NodeId::from_bytes([number; 32]);
        SwimId(Identity {
            id,
            epoch: Epoch(7),
            addr: addr.parse().expect("an address"),
        })
    }

    #[test]
    fn every_message_round_trips_through_bytes() {
        let a = identity(1, "10.0.0.1:7400");
        let b = identity(2, "[::1]:7400");
        let messages = [
            Message::Ping(3),
            Message::Ack(4),
            Message::PingReq {
                target: b,
                probe_number: 5,
            },
            Message::IndirectPing {
                origin: a,
                probe_number: 6,
            },
            Message::IndirectAck {
                target: b,
                probe_number: 7,
            },
            Message::ForwardedAck {
                origin: a,
                probe_number: 8,
            },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ];
        for message in messages {
            let update = Member::new(b, 9, State::Suspect);
            let bytes = packet(a, b, message.clone(), std::slice::from_ref(&update));
            let mut parsed = parse(&bytes).expect("what was encoded can be decoded");
            assert_eq!(parsed.header.message, message);
            assert_eq!((parsed.header.src.0, parsed.header.dst.0), (a.0, b.0));
            assert_eq!(parsed.updates, [update]);
            assert_eq!(*parsed.keep(|_| true), bytes);
            let without = parsed.keep(|_| false).into_owned();
            let parsed = parse(&without).expect("it is well-formed");
            assert_eq!(parsed.header.message, message);
            assert_eq!(parsed.updates, []);
            for end in 0..bytes.len() {
                // A shorter packet is an error or the bare header, never a panic.
                let _ = parse(&bytes[..end]);
            }
        }
    }

    #[test]
    fn a_full_buffer_is_left_clean() {
        let a = identity(1, "10.0.0.1:7400");
        let mut small = Vec::new();
        let result = PacketCodec.encode_member(&Member::alive(a), (&mut small).limit(49));
        assert_eq!(result, Err(CodecError::Full));
        assert!(small.is_empty());
        assert_eq!(
            PacketCodec.encode_member(&Member::alive(a), (&mut small).limit(50)),
            Ok(())
        );
    }
}
