//! Packing: a frame that several routes carry crosses each link between relays only once.
//!
//! Both ends of a link's stream keep the same table of the routes and the contents that it has carried lately, as HPACK does for headers (RFC 7541, section 2.3.2).
//! A packed frame refers to that table, so a multicast to the fifty processes of a machine takes one copy and fifty references.
//! The relay unpacks every frame before it looks at it, and the last link of a route carries plain frames.
//! So sessions, acknowledgements and rights are those of any route.
//!
//! *Invariant: the tables of both ends are equal at the same place in the stream, because only the stream's frames change them.*

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rolecast_membership::NodeId;

use crate::api::{LinkId, Output};
use crate::canary::planted;
use crate::link::route::Envelope;
use crate::link::stream::StreamName;
use crate::link::{LinkLayer, Links};
use crate::wire::packed::{PackedContent, PackedHead, PackedRoute, RouteName, is_common};
use crate::wire::relay::{RelayHead, Relayed, RouteFrame};
use crate::wire::{DataHead, encode_head};

/// The tables of all streams that have entries.
#[derive(Debug, Default)]
pub(crate) struct Packing {
    sent: BTreeMap<(LinkId, StreamName), Packer>,
    received: BTreeMap<(LinkId, StreamName), Table<Received>>,
}

/// The link over which envelopes leave.
pub(crate) struct Exit<'a> {
    pub(crate) link: LinkId,
    /// `None` if the peer does not read packed frames.
    pub(crate) packing: Option<&'a mut Packing>,
    pub(crate) out: &'a mut VecDeque<Output>,
}

/// The latest entries, oldest first, each with its size in bytes.
#[derive(Debug)]
struct Table<T> {
    entries: VecDeque<(T, usize)>,
    bytes: usize,
}

/// An entry at the receiving end.
#[derive(Debug)]
enum Received {
    Route(RouteName),
    Content(Bytes),
}

/// An entry at the sending end. A content is in two parts, as the session has it.
#[derive(Debug)]
enum Sent {
    Route(RouteName),
    Content([Bytes; 2]),
}

/// Finds an entry. Different entries may have the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The source, and its number of the route.
    Route(NodeId, u64),
    /// The length, and the first bytes.
    Content(usize, [u8; KEY_BYTES]),
}

/// The sending end of one stream.
#[derive(Debug, Default)]
struct Packer {
    table: Table<Sent>,
    /// How many entries were ever added, which numbers them.
    added: u64,
    /// The number of the latest entry with each key.
    numbers: BTreeMap<Key, u64>,
    /// The value of `added` at each of the last ticks.
    marks: VecDeque<u64>,
}

impl Exit<'_> {
    /// Sends an envelope, and returns its size on the link.
    pub(crate) fn send(&mut self, envelope: &Envelope) -> usize {
        let stream_kind = envelope.stream();
        let stream = StreamName::of(stream_kind).expect("envelopes never use the control stream");
        let packing = self.packing.as_deref_mut();
        let (head, body) = match (packing, &envelope.head.what) {
            (Some(packing), Relayed::Frame(frame)) if envelope.head.next().is_some() => {
                let packer = packing.sent.entry((self.link, stream)).or_default();
                packer.pack(envelope, frame)
            }
            _ => (envelope.head.encode(&envelope.inner), envelope.body.clone()),
        };
        let bytes = head.len() + body.len();
        self.out.push_back(Output::Frame {
            link: self.link,
            stream_kind,
            head,
            body,
        });
        bytes
    }
}

impl Packing {
    /// Restores a packed frame. An error says how the peer has broken the protocol.
    pub(crate) fn unpack(
        &mut self,
        link: LinkId,
        stream: StreamName,
        packed: PackedHead,
        body: Bytes,
    ) -> Result<(RelayHead, Bytes), &'static str> {
        let table = self.received.entry((link, stream)).or_default();
        let head = match &packed.route {
            PackedRoute::Added(name) => packed.unpacked(name),
            PackedRoute::Repeated(distance) => match table.get(*distance) {
                Some(Received::Route(name)) => packed.unpacked(name),
                _ => return Err("a packed frame on an unknown route"),
            },
        };
        // A few bytes would otherwise make the destination parse a long frame.
        if head.next().is_none() {
            return Err("a packed frame at the end of its route");
        }
        let content = match packed.content {
            PackedContent::Once => body,
            // A copy does not keep the transport's buffer alive.
            PackedContent::Added if body.len() <= CONTENT_BYTES_MAX => {
                Bytes::copy_from_slice(&body)
            }
            PackedContent::Added => return Err("a packed frame that is too long to keep"),
            PackedContent::Repeated(distance) => match table.get(distance) {
                Some(Received::Content(content)) if body.is_empty() => content.clone(),
                _ => return Err("a packed frame that repeats an unknown one"),
            },
        };
        if let PackedRoute::Added(name) = packed.route {
            table.push(Received::Route(name), 0);
        }
        if packed.content == PackedContent::Added {
            table.push(Received::Content(content.clone()), content.len());
        }
        while table.take_excess().is_some() {}
        Ok((head, content))
    }

    /// The peer has dropped all but this many entries of a stream's table.
    pub(crate) fn on_trimmed(&mut self, link: LinkId, stream: StreamName, kept: u16) {
        if kept == 0 {
            self.received.remove(&(link, stream));
        } else if let Some(table) = self.received.get_mut(&(link, stream)) {
            while table.entries.len() > kept.into() {
                table.take_oldest();
            }
        }
    }

    /// Whether a tick may have entries to drop.
    pub(crate) fn has_sent(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Drops the entries that have had their time. Returns the streams concerned, each with the number of entries that it keeps.
    fn tick(&mut self) -> Vec<(LinkId, StreamName, u16)> {
        let mut trimmed = Vec::new();
        self.sent.retain(|&(link, stream), packer| {
            trimmed.extend(packer.tick().map(|kept| (link, stream, kept)));
            !packer.table.entries.is_empty()
        });
        trimmed
    }
}

impl Links {
    /// Removes a link that is gone, with its tables.
    pub(super) fn remove_link(&mut self, link: LinkId) {
        self.by_link.remove(&link);
        for stream in StreamName::ALL {
            self.packing.sent.remove(&(link, stream));
            self.packing.received.remove(&(link, stream));
        }
    }
}

impl LinkLayer<'_> {
    /// Drops the entries that have had their time, and tells the peers to do the same.
    pub(crate) fn trim_packing(&mut self) {
        for (link, stream, kept) in self.links.packing.tick() {
            let head = encode_head(&DataHead::Trim { kept });
            let mut bytes = [0; 2];
            bytes[stream as usize] = head.len();
            self.links.count_relayed(link, bytes);
            self.out.push_back(Output::Frame {
                link,
                stream_kind: stream.stream_kind(),
                head,
                body: Bytes::new(),
            });
        }
    }
}

impl Packer {
    /// The head and the body of the packed form of an envelope.
    fn pack(&mut self, envelope: &Envelope, frame: &RouteFrame) -> (Bytes, Bytes) {
        let route = Sent::Route(RouteName::of(&envelope.head, frame));
        let Envelope { inner, body, .. } = envelope;
        let start = if inner.is_empty() { body } else { inner };
        let is_kept =
            inner.len() + body.len() <= CONTENT_BYTES_MAX && is_common(frame.stream_kind, start);
        let content = is_kept.then(|| Sent::Content([inner.clone(), body.clone()]));
        let packed = PackedHead {
            route: match self.distance_of(&route) {
                Some(distance) => PackedRoute::Repeated(distance),
                None => PackedRoute::Added(RouteName::of(&envelope.head, frame)),
            },
            stream_kind: frame.stream_kind,
            number: frame.number,
            ahead: frame.ahead,
            content: match content.as_ref().map(|content| self.distance_of(content)) {
                Some(Some(distance)) => PackedContent::Repeated(distance),
                Some(None) => PackedContent::Added,
                None => PackedContent::Once,
            },
        };
        if matches!(packed.route, PackedRoute::Added(_)) {
            self.add(route, 0);
        }
        if let Some(content) = content.filter(|_| packed.content == PackedContent::Added) {
            self.add(content, inner.len() + body.len());
        }
        while let Some(dropped) = self.table.take_excess() {
            self.on_dropped(&dropped);
        }
        let is_repeated = matches!(packed.content, PackedContent::Repeated(_));
        let head = encode_head(&DataHead::Packed(packed));
        if is_repeated {
            (head, Bytes::new())
        } else {
            ([&head[..], inner].concat().into(), body.clone())
        }
    }

    /// The distance of an entry that is equal to this one.
    fn distance_of(&self, wanted: &Sent) -> Option<u16> {
        if planted!(ContentNotShared) && matches!(wanted, Sent::Content(_)) {
            return None;
        }
        let number = self.numbers.get(&wanted.key())?;
        let distance = u16::try_from(self.added - 1 - number).ok()?;
        if planted!(WrongContentRepeated) && matches!(wanted, Sent::Content(_)) {
            let is_content = |&at: &u16| matches!(self.table.get(at), Some(Sent::Content(_)));
            return (0..=distance).find(is_content);
        }
        self.table.get(distance)?.equals(wanted).then_some(distance)
    }

    fn add(&mut self, entry: Sent, bytes: usize) {
        self.numbers.insert(entry.key(), self.added);
        self.added += 1;
        self.table.push(entry, bytes);
    }

    /// The number of the oldest entry.
    fn oldest(&self) -> u64 {
        self.added - self.table.entries.len() as u64
    }

    fn on_dropped(&mut self, dropped: &Sent) {
        let key = dropped.key();
        if self.numbers.get(&key).is_some_and(|&at| at < self.oldest()) {
            self.numbers.remove(&key);
        }
    }

    /// Drops the entries that were added more than [`KEPT_TICKS`] ago. Returns how many are left, if it dropped any.
    fn tick(&mut self) -> Option<u16> {
        self.marks.push_back(self.added);
        if self.marks.len() <= KEPT_TICKS {
            return None;
        }
        let first_kept = self.marks.pop_front()?;
        if first_kept <= self.oldest() {
            return None;
        }
        while self.oldest() < first_kept {
            let dropped = self.table.take_oldest()?;
            self.on_dropped(&dropped);
        }
        u16::try_from(self.table.entries.len()).ok()
    }
}

impl Sent {
    fn key(&self) -> Key {
        match self {
            Sent::Route(name) => Key::Route(name.hops[0], name.route),
            Sent::Content([inner, body]) => {
                let mut start = [0; KEY_BYTES];
                for (place, byte) in start.iter_mut().zip(inner.iter().chain(body.iter())) {
                    *place = *byte;
                }
                Key::Content(inner.len() + body.len(), start)
            }
        }
    }

    fn equals(&self, other: &Sent) -> bool {
        // The sessions of all holders share one buffer, which spares the comparison.
        let is_same =
            |(one, other): (&Bytes, &Bytes)| std::ptr::eq::<[u8]>(&**one, &**other) || one == other;
        match (self, other) {
            (Sent::Route(one), Sent::Route(other)) => one == other,
            (Sent::Content(one), Sent::Content(other)) if one[0].len() == other[0].len() => {
                one.iter().zip(other).all(is_same)
            }
            // A node that holds the role forwards in two parts what it relays in one.
            (Sent::Content(one), Sent::Content(other)) => one.concat() == other.concat(),
            _ => false,
        }
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Table {
            entries: VecDeque::new(),
            bytes: 0,
        }
    }
}

impl<T> Table<T> {
    fn get(&self, distance: u16) -> Option<&T> {
        let index = self.entries.len().checked_sub(1 + usize::from(distance))?;
        Some(&self.entries[index].0)
    }

    fn push(&mut self, entry: T, bytes: usize) {
        self.entries.push_back((entry, bytes));
        self.bytes += bytes;
    }

    fn take_oldest(&mut self) -> Option<T> {
        let (entry, bytes) = self.entries.pop_front()?;
        self.bytes -= bytes;
        Some(entry)
    }

    /// Takes the oldest entry if the table is over a limit.
    fn take_excess(&mut self) -> Option<T> {
        let is_over = self.entries.len() > ENTRIES_MAX || self.bytes > TABLE_BYTES_MAX;
        is_over.then(|| self.take_oldest())?
    }
}

/// The most entries of a table. This limit and the next two are part of the wire format.
const ENTRIES_MAX: usize = 4_096;
/// The most bytes of content in a table: a flow's default window, by which one holder can be behind another.
const TABLE_BYTES_MAX: usize = 4 << 20;
/// The longest content that is added to a table.
const CONTENT_BYTES_MAX: usize = 1 << 20;
/// An entry lasts for five seconds, which is longer than a route may take to open.
const KEPT_TICKS: usize = 10;
/// So many bytes of a frame hold its flow, and its version or its first message.
const KEY_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use rolecast_membership::Epoch;

    use super::*;
    use crate::api::{FlowId, StreamKind};
    use crate::wire::strategies::id;
    use crate::wire::{FlowKey, decode_data};

    const LINK: LinkId = LinkId(1);

    /// The two ends of a link.
    #[derive(Default)]
    struct Ends {
        sender: Packing,
        relay: Packing,
    }

    impl Ends {
        /// Sends an envelope, asserts that it comes out unchanged, and returns its size on the link.
        fn carry(&mut self, envelope: &Envelope) -> usize {
            let mut out = VecDeque::new();
            let mut exit = Exit {
                link: LINK,
                packing: Some(&mut self.sender),
                out: &mut out,
            };
            let bytes = exit.send(envelope);
            let Some(Output::Frame { head, body, .. }) = out.pop_front() else {
                panic!("no frame was sent");
            };
            let frame = [head, body].concat().into();
            let Some((DataHead::Packed(packed), body)) = decode_data(&frame) else {
                panic!("the frame is not packed");
            };
            let unpacked = self.relay.unpack(LINK, StreamName::Data, packed, body);
            let content = [&envelope.inner[..], &envelope.body].concat();
            assert!(unpacked == Ok((envelope.head.clone(), content.into())));
            bytes
        }

        fn tick(&mut self) {
            for (link, stream, kept) in self.sender.tick() {
                self.relay.on_trimmed(link, stream, kept);
            }
        }

        /// The entries and bytes of the table, which are the same at both ends.
        fn size(&self) -> (usize, usize) {
            let sent = self.sender.sent.values().map(|packer| &packer.table);
            let sent = Vec::from_iter(sent.map(|table| (table.entries.len(), table.bytes)));
            let received = self.relay.received.values();
            assert!(
                received
                    .map(|t| (t.entries.len(), t.bytes))
                    .eq(sent.clone())
            );
            let keys = self.sender.sent.values().map(|packer| packer.numbers.len());
            let size = sent.first().copied().unwrap_or_default();
            assert!(keys.sum::<usize>() <= size.0);
            size
        }
    }

    /// A batch on its way to a process behind node 2. Batches that differ only in `last_byte` have the same key.
    fn batch(process: u8, first: u64, bytes: usize, last_byte: u8) -> Envelope {
        let head = DataHead::Batch {
            key: FlowKey {
                origin: id(1),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            first,
            count: 1,
            stability: 0,
            deps: Vec::new(),
            headers: String::new(),
            terms: None,
        };
        let what = Relayed::Frame(RouteFrame {
            stream_kind: StreamKind::Data,
            route: process.into(),
            answers: 0,
            number: first,
            ahead: 0,
        });
        let mut body = vec![7; bytes];
        body.push(last_byte);
        let hops = vec![id(1), id(2), id(process)];
        Envelope::new(hops, Epoch(1), what, encode_head(&head), body.into())
    }

    #[test]
    fn every_further_holder_costs_a_few_bytes() {
        let mut ends = Ends::default();
        for process in 3..53 {
            ends.carry(&batch(process, 1, 1_000, 0));
        }
        assert!(ends.carry(&batch(3, 2, 1_000, 0)) > 1_000);
        for process in 4..53 {
            assert_eq!(ends.carry(&batch(process, 2, 1_000, 0)), 8);
        }
    }

    #[test]
    fn a_table_fills_up_to_its_limits_and_empties() {
        let mut ends = Ends::default();
        for (count, bytes) in [(5_000, 10), (100, 100_000), (5_000, 10)] {
            for first in 1..=count {
                ends.carry(&batch(3, first, bytes, 0));
            }
            let (entries, bytes) = ends.size();
            assert!(entries <= ENTRIES_MAX && bytes <= TABLE_BYTES_MAX);
            assert!(entries == ENTRIES_MAX || bytes > TABLE_BYTES_MAX - 100_100);
            (0..KEPT_TICKS).for_each(|_| ends.tick());
            assert_eq!(ends.size(), (entries, bytes));
            ends.tick();
            assert!(!ends.sender.has_sent() && ends.relay.received.is_empty());
        }
    }

    #[test]
    fn a_frame_that_the_table_does_not_explain_is_a_violation() {
        let name = |hops| RouteName {
            hops,
            at: 1,
            incarnation: Epoch(1),
            route: 1,
            answers: 0,
        };
        let known = PackedRoute::Repeated(1);
        let at_its_end = PackedRoute::Added(name(vec![id(3), id(2)]));
        for (route, content, bytes) in [
            (PackedRoute::Repeated(0), PackedContent::Once, 0),
            (PackedRoute::Repeated(2), PackedContent::Once, 0),
            (at_its_end, PackedContent::Repeated(0), 0),
            (known.clone(), PackedContent::Repeated(1), 0),
            (known.clone(), PackedContent::Repeated(u16::MAX), 0),
            (known.clone(), PackedContent::Repeated(0), 1),
            (known, PackedContent::Added, CONTENT_BYTES_MAX + 1),
        ] {
            let mut ends = Ends::default();
            ends.carry(&batch(3, 1, 10, 0));
            let packed = PackedHead {
                route,
                stream_kind: StreamKind::Data,
                number: 2,
                ahead: 0,
                content,
            };
            let body = vec![0; bytes].into();
            let unpacked = ends.relay.unpack(LINK, StreamName::Data, packed, body);
            assert!(unpacked.is_err(), "{content:?} with {bytes} bytes");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_frame_comes_out_as_it_went_in(
            steps in vec((3u8..6, 1u64..4, 0usize..4, 0u8..2, 0u8..4), 0..60),
        ) {
            let mut ends = Ends::default();
            for (process, first, size, last_byte, ticks) in steps {
                let bytes = [0, 100, 900_000, CONTENT_BYTES_MAX][size];
                ends.carry(&batch(process, first, bytes, last_byte));
                (0..ticks / 2).for_each(|_| ends.tick());
                prop_assert!(ends.size().1 <= TABLE_BYTES_MAX);
            }
        }
    }
}
