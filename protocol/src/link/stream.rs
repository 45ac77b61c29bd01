//! One stream of a session: numbered frames in order, kept until the peer acknowledges them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use rolecast_membership::{Audit, Time};

use crate::api::snapshot::StreamState;
use crate::api::{CallId, FlowId, StreamKind};
use crate::context::TICK;
use crate::wire::bundle::{BUNDLE_BYTES_FULL, Entry};
use crate::wire::{DataHead, FlowKey, encode_head};

/// The streams of a session. Each has its own frame numbers, and its own transport stream on every link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamName {
    /// Messages, calls, and all other small frames.
    Data,
    /// The chunks of large payloads, kept apart so that they delay nothing else.
    Bulk,
}

impl StreamName {
    /// Both, in the order in which they are served.
    pub(crate) const ALL: [StreamName; 2] = [StreamName::Data, StreamName::Bulk];

    /// The stream in which a flow's destination sets and batches travel.
    pub(crate) fn of_flow(flow: FlowId) -> Self {
        if flow.is_large() {
            StreamName::Bulk
        } else {
            StreamName::Data
        }
    }

    /// The transport stream that carries this session stream.
    pub(crate) fn stream_kind(self) -> StreamKind {
        match self {
            StreamName::Data => StreamKind::Data,
            StreamName::Bulk => StreamKind::Bulk,
        }
    }

    /// The session stream that a transport stream carries; `None` for the control stream.
    pub(crate) fn of(stream_kind: StreamKind) -> Option<Self> {
        StreamName::ALL
            .into_iter()
            .find(|stream| stream.stream_kind() == stream_kind)
    }
}

/// One stream of a session, in both directions.
#[derive(Debug)]
pub(crate) struct Stream {
    /// Frames that the peer has not acknowledged, in order.
    queue: VecDeque<Queued>,
    /// How many frames at the front of the queue were handed to the current link.
    handed_to_link: usize,
    /// The number of the next frame to be appended.
    next: u64,
    /// The number after the highest frame that was ever handed to a link.
    handed: u64,
    /// Bytes in the queue.
    bytes: usize,
    /// How many queued frames have `Cargo::Plain`; most of them are answers.
    plain: usize,
    /// Bytes of those frames.
    plain_bytes: usize,
    /// Bytes of the frames with `Cargo::Own`.
    own_bytes: usize,
    /// How many frames were received from the peer.
    received: u64,
    /// When the last frame was received.
    received_at: Option<Time>,
    /// Bytes received since the last acknowledgement.
    unacknowledged_bytes: usize,
    /// Whether the peer acknowledged frames that were still to be retransmitted. The current link then needs another `Resume`.
    needs_resume: bool,
    /// The number of the last frame that has to be acknowledged before this node stops.
    /// Frames that it forwards for other nodes after it began to stop do not count.
    stops_after: u64,
    /// The outbound generation: how often the stream was resumed on a link or route.
    generation: u64,
    /// The latest generation that was received from the peer.
    peer_generation: u64,
    /// Whether short calls and answers are gathered until the end of the driver's turn.
    pub(super) is_gathering: bool,
    /// The bundle that takes further entries. Its frame is the last one of the queue, and still lacks this body.
    open: Option<OpenBundle>,
    /// The length of the last bundle, as an estimate for the next one.
    last_bundle_bytes: usize,
    /// The last search for expendable frames, if it left the stream over its limit.
    search: Option<Search>,
}

#[derive(Clone, Copy, Debug)]
struct Search {
    at: Time,
    /// The last frame that it visited.
    upto: u64,
}

#[derive(Debug)]
struct OpenBundle {
    head: DataHead,
    body: Vec<u8>,
}

/// A queued frame with its position in the stream.
#[derive(Debug)]
struct Queued {
    /// The frame's number; for a run of skipped frames, the first number of the run.
    number: u64,
    /// How many frame numbers the entry covers: more than one only for a run of skipped frames.
    count: u64,
    frame: OutFrame,
    /// For a run of skipped frames, the last affected message of each flow.
    skipped: BTreeMap<FlowKey, u64>,
    /// Whether a copy was sent to overtake a [backlog](crate::link::backlog). The frame then counts as handed to a link.
    is_copied: bool,
}

/// An outbound frame.
#[derive(Clone, Debug)]
pub(crate) struct OutFrame {
    pub(crate) head: Bytes,
    pub(crate) body: Bytes,
    pub(crate) cargo: Cargo,
}

/// What a frame carries, as far as the engine has to act when the frame is acknowledged or dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cargo {
    /// A frame that needs no action.
    Plain,
    /// A batch of this node's own flow.
    Own {
        flow: FlowId,
        upto: u64,
        /// Whether the batch announces a large payload. Its chunks travel in the bulk stream and wait for this batch at the receiver.
        announces: bool,
    },
    /// A forwarded batch of another node's flow, or a batch of this node's own flow that goes to some members only.
    Forwarded {
        key: FlowKey,
        upto: u64,
        /// Whether this node's acknowledgement of the flow waits until the peer has this batch.
        awaited: bool,
    },
    /// A destination set of another node's flow, to which forwarded batches refer.
    Set { key: FlowKey, version: u32 },
    /// A call of this node.
    Call(CallId),
    /// A bundle of such calls, or one that has an express copy. None of them can be withdrawn, and all count as sent.
    Calls,
    /// The copy of a batch of this node's flow, for observers.
    Copy(FlowId),
    /// The last of the reports that the peer was passed over.
    PassedOver,
    /// Changes of this node's record; with this frame, the peer has this version of it.
    Changes(u64),
    /// A `Skipped` frame, which replaces batches that were dropped for lack of room.
    Skipped,
}

impl Cargo {
    /// Whether this node only forwards the frame for another origin.
    fn is_forwarded(&self) -> bool {
        match self {
            Cargo::Forwarded { .. } | Cargo::Set { .. } | Cargo::Skipped => true,
            Cargo::Plain
            | Cargo::Own { .. }
            | Cargo::Call(_)
            | Cargo::Calls
            | Cargo::Copy(_)
            | Cargo::PassedOver
            | Cargo::Changes(_) => false,
        }
    }
}

impl OutFrame {
    /// A frame that the receiver acknowledges and otherwise ignores.
    pub(super) fn blank() -> Self {
        OutFrame {
            head: encode_head(&DataHead::Blank),
            body: Bytes::new(),
            cargo: Cargo::Plain,
        }
    }

    /// The frame's size on a link.
    pub(crate) fn len_bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }
}

impl Stream {
    pub(crate) const fn new() -> Self {
        Stream {
            queue: VecDeque::new(),
            handed_to_link: 0,
            next: 1,
            handed: 1,
            bytes: 0,
            plain: 0,
            plain_bytes: 0,
            own_bytes: 0,
            received: 0,
            received_at: None,
            unacknowledged_bytes: 0,
            needs_resume: false,
            stops_after: 0,
            generation: 0,
            peer_generation: 0,
            is_gathering: false,
            open: None,
            last_bundle_bytes: 0,
            search: None,
        }
    }

    /// Appends a frame and returns its number.
    pub(crate) fn push(&mut self, frame: OutFrame) -> u64 {
        self.seal();
        let number = self.next;
        self.next += 1;
        if !frame.cargo.is_forwarded() {
            self.stops_after = number;
        }
        self.count_in(&frame);
        let skipped = BTreeMap::new();
        self.queue.push_back(Queued {
            number,
            count: 1,
            frame,
            skipped,
            is_copied: false,
        });
        number
    }

    /// Adds an entry to the open bundle, if `head` belongs to it and it has room. Returns the bundle's frame number.
    #[inline]
    pub(super) fn extend_bundle(&mut self, head: &DataHead, entry: Entry<'_>) -> Option<u64> {
        let open = self.open.as_mut()?;
        if !open.head.bundles(head) || open.body.len() >= BUNDLE_BYTES_FULL {
            return None;
        }
        entry.write(&mut open.body);
        Some(self.last_number())
    }

    /// Appends the frame of a bundle with this first entry, and returns its number.
    pub(super) fn open_bundle(&mut self, head: DataHead, entry: Entry<'_>) -> u64 {
        let cargo = match head {
            DataHead::Calls { .. } => Cargo::Calls,
            _ => Cargo::Plain,
        };
        let number = self.push(OutFrame {
            head: encode_head(&head),
            body: Bytes::new(),
            cargo,
        });
        let mut body = Vec::with_capacity(BUNDLE_CAPACITY_MIN.max(self.last_bundle_bytes * 5 / 4));
        entry.write(&mut body);
        self.open = Some(OpenBundle { head, body });
        number
    }

    pub(super) fn has_open_bundle(&self) -> bool {
        self.open.is_some()
    }

    /// Completes the frame of the open bundle, if there is one.
    #[inline]
    pub(super) fn seal(&mut self) {
        if self.open.is_some() {
            self.seal_open();
        }
    }

    fn seal_open(&mut self) {
        let (Some(open), Some(last)) = (self.open.take(), self.queue.back_mut()) else {
            return;
        };
        self.last_bundle_bytes = open.body.len();
        self.bytes += open.body.len();
        if last.frame.cargo == Cargo::Plain {
            self.plain_bytes += open.body.len();
        }
        last.frame.body = open.body.into();
    }

    /// Whether every frame was handed to the current link.
    pub(super) fn is_handed_over(&self) -> bool {
        self.handed_to_link == self.queue.len()
    }

    fn count_in(&mut self, frame: &OutFrame) {
        self.bytes += frame.len_bytes();
        if frame.cargo == Cargo::Plain {
            self.plain += 1;
            self.plain_bytes += frame.len_bytes();
        } else if let Cargo::Own { .. } = frame.cargo {
            self.own_bytes += frame.len_bytes();
        }
    }

    fn count_out(&mut self, frame: &OutFrame) {
        self.bytes -= frame.len_bytes();
        if frame.cargo == Cargo::Plain {
            self.plain -= 1;
            self.plain_bytes -= frame.len_bytes();
        } else if let Cargo::Own { .. } = frame.cargo {
            self.own_bytes -= frame.len_bytes();
        }
    }

    /// The number of the frame that was appended last.
    pub(crate) fn last_number(&self) -> u64 {
        self.next - 1
    }

    /// The number up to which the peer has acknowledged all frames.
    pub(crate) fn arrived(&self) -> u64 {
        let first = self.queue.front().map(|queued| queued.number);
        first.unwrap_or(self.next) - 1
    }

    /// Whether the peer has all frames up to this one.
    pub(crate) fn is_settled_upto(&self, number: u64) -> bool {
        self.queue.is_empty() || self.arrived() >= number
    }

    /// Takes the next frame to hand to the current link, if there is one.
    pub(super) fn next_frame(&mut self) -> Option<&OutFrame> {
        self.seal();
        let queued = self.queue.get(self.handed_to_link)?;
        self.handed_to_link += 1;
        self.handed = self.handed.max(queued.number + queued.count);
        Some(&queued.frame)
    }

    /// Bytes in flight: handed to the current link and not acknowledged.
    pub(super) fn in_flight_bytes(&self) -> usize {
        let handed = self.queue.iter().take(self.handed_to_link);
        handed.map(|queued| queued.frame.len_bytes()).sum()
    }

    /// The number of the frame that would be handed over next, if there is one.
    pub(super) fn next_number(&self) -> Option<u64> {
        self.queue
            .get(self.handed_to_link)
            .map(|queued| queued.number)
    }

    /// Starts the next generation, in which all unacknowledged frames are retransmitted.
    /// Returns the number of its first frame, and the generation.
    pub(super) fn rewind(&mut self) -> (u64, u64) {
        self.generation += 1;
        self.needs_resume = false;
        (self.rewind_queue(), self.generation)
    }

    fn rewind_queue(&mut self) -> u64 {
        self.handed_to_link = 0;
        self.queue.front().map_or(self.next, |queued| queued.number)
    }

    /// Whether the peer can have received this many frames: all of them must have been handed to a link.
    pub(super) fn is_valid_ack(&self, received: u64) -> bool {
        received < self.handed
    }

    /// Records that the peer has received this many frames. Returns the cargo of the frames that this acknowledges for the first time.
    pub(crate) fn acknowledge(&mut self, received: u64) -> Vec<Cargo> {
        let upto = received.min(self.handed - 1);
        let mut arrived = Vec::new();
        let has = |queued: &Queued| queued.number + queued.count - 1 <= upto;
        while self.queue.front().is_some_and(has)
            && let Some(queued) = self.queue.pop_front()
        {
            self.count_out(&queued.frame);
            arrived.push(queued.frame.cargo);
            match self.handed_to_link.checked_sub(1) {
                Some(left) => self.handed_to_link = left,
                None => self.needs_resume = true,
            }
        }
        arrived
    }

    /// Whether the next frame does not directly follow the last one that was handed to the current link.
    pub(super) fn needs_resume(&self) -> bool {
        self.needs_resume
    }

    /// The complete frames after this number, each with the last number that it covers.
    pub(super) fn frames_after(&self, number: u64) -> impl Iterator<Item = (u64, &OutFrame)> {
        let last_of = |queued: &Queued| queued.number + queued.count - 1;
        let end = self.queue.len() - usize::from(self.has_open_bundle());
        let start = self
            .queue
            .partition_point(|queued| last_of(queued) <= number);
        let frames = self.queue.range(start.min(end)..end);
        frames.map(move |queued| (last_of(queued), &queued.frame))
    }

    /// Copies a frame in order to send it out of turn; `None` if it was dropped.
    pub(super) fn copy(&mut self, number: u64) -> Option<Vec<u8>> {
        let place = self.place_of(number)?;
        let queued = &mut self.queue[place];
        if queued.frame.cargo == Cargo::Skipped {
            return None;
        }
        queued.is_copied = true;
        Some([&queued.frame.head[..], &queued.frame.body].concat())
    }

    /// Whether a frame is unacknowledged and was never copied.
    pub(super) fn keeps_its_turn(&self, number: u64) -> bool {
        self.place_of(number)
            .is_some_and(|place| !self.queue[place].is_copied)
    }

    fn place_of(&self, number: u64) -> Option<usize> {
        self.queue
            .binary_search_by_key(&number, |queued| queued.number)
            .ok()
    }

    /// Replaces a frame with a no-op if it was never handed to a link. Returns whether it did.
    pub(crate) fn withdraw(&mut self, number: u64) -> bool {
        if number < self.handed {
            return false;
        }
        let Some(place) = self.place_of(number) else {
            return false;
        };
        if self.queue[place].frame.cargo == Cargo::Calls || self.queue[place].is_copied {
            return false;
        }
        // The frame keeps its number.
        let blank = OutFrame::blank();
        self.count_in(&blank);
        let withdrawn = std::mem::replace(&mut self.queue[place].frame, blank);
        self.count_out(&withdrawn);
        true
    }

    /// Stops flow acknowledgements from waiting for the queued forwarded batches. Returns the batches that were awaited.
    pub(super) fn release_forwarded(&mut self) -> Vec<(FlowKey, u64)> {
        let mut released = Vec::new();
        for queued in &mut self.queue {
            if let Cargo::Forwarded { key, upto, awaited } = &mut queued.frame.cargo
                && std::mem::take(awaited)
            {
                released.push((*key, *upto));
            }
        }
        released
    }

    /// Drops the oldest batches until the queue has at most `bytes_max` bytes, or nothing more may be dropped.
    /// Forwarded batches may be dropped, and so may the destination sets that precede them.
    /// Own batches may be dropped if the peer got them from another member, as `acknowledged` says for each flow.
    /// One `Skipped` frame replaces each run of dropped frames.
    pub(crate) fn skip(
        &mut self,
        bytes_max: usize,
        acknowledged: impl Fn(FlowId) -> u64,
    ) -> Dropped {
        self.seal();
        let mut dropped = Dropped::default();
        // Batches that refer to a dropped destination set would be useless to the peer.
        let mut without_set: BTreeSet<FlowKey> = BTreeSet::new();
        let mut runs = Runs::default();
        // A run must not mix frames that were handed to the current link with frames that were not.
        let waiting = self.queue.split_off(self.handed_to_link);
        for part in [std::mem::take(&mut self.queue), waiting] {
            self.handed_to_link = runs.queue.len();
            for queued in part {
                let drops = match queued.frame.cargo {
                    Cargo::Skipped => true,
                    Cargo::Forwarded { key, .. } if without_set.contains(&key) => true,
                    _ if self.bytes + runs.bytes <= bytes_max => false,
                    Cargo::Forwarded { .. } | Cargo::Set { .. } => true,
                    Cargo::Own {
                        announces: true, ..
                    } => false,
                    Cargo::Own { flow, upto, .. } => upto <= acknowledged(flow),
                    Cargo::Plain
                    | Cargo::Call(_)
                    | Cargo::Calls
                    | Cargo::Copy(_)
                    | Cargo::PassedOver
                    | Cargo::Changes(_) => false,
                };
                if let Cargo::Set { key, .. } = queued.frame.cargo {
                    if drops {
                        without_set.insert(key)
                    } else {
                        without_set.remove(&key)
                    };
                }
                if !drops {
                    runs.keep(queued);
                    continue;
                }
                match queued.frame.cargo {
                    Cargo::Forwarded { .. } => dropped.forwarded.push(queued.frame.clone()),
                    Cargo::Set { key, version } => dropped.sets.push((key, version)),
                    _ => {}
                }
                self.count_out(&queued.frame);
                runs.drop_frame(queued);
            }
            runs.close();
        }
        self.bytes += runs.bytes;
        self.queue = runs.queue;
        dropped
    }

    /// Records a search for expendable frames. Returns whether the stream is within its limit after that.
    pub(crate) fn after_search(&mut self, at: Time, bytes_max: usize) -> bool {
        let upto = self.last_number();
        self.search = (self.bytes > bytes_max).then_some(Search { at, upto });
        self.search.is_none()
    }

    /// Whether a search has failed in this tick on frames that are still queued. Another one would visit them all again.
    pub(crate) fn was_searched_lately(&self, now: Time) -> bool {
        self.search
            .is_some_and(|search| now < search.at + TICK && !self.is_settled_upto(search.upto))
    }

    /// All unacknowledged frames, each with whether it was ever handed to a link.
    pub(super) fn into_unacknowledged(self) -> impl Iterator<Item = (Cargo, bool)> {
        let handed = self.handed;
        self.queue.into_iter().map(move |queued| {
            (
                queued.frame.cargo,
                queued.number < handed || queued.is_copied,
            )
        })
    }

    /// Handles the peer's `Resume` at frame `first`, and returns how many duplicate frames will follow.
    /// Returns `None` if the peer has already resumed with a later generation.
    pub(super) fn resume_received(&mut self, first: u64, generation: u64) -> Option<u64> {
        if generation < self.peer_generation {
            return None;
        }
        self.peer_generation = generation;
        self.received = self.received.max(first - 1);
        Some(self.received + 1 - first)
    }

    /// Counts frames that were received from the peer.
    pub(super) fn on_received(&mut self, now: Time, count: u64, bytes: usize) {
        self.received += count;
        self.received_at = Some(now);
        self.unacknowledged_bytes += bytes;
    }

    /// Undoes the count of frames that were just received and then refused.
    pub(crate) fn on_refused(&mut self, count: u64) {
        self.received -= count.min(self.received);
    }

    /// When the last frame was received from the peer.
    pub(crate) fn received_at(&self) -> Option<Time> {
        self.received_at
    }

    /// How many frames were received from the peer. They count as acknowledged from here on.
    pub(super) fn take_received(&mut self) -> u64 {
        self.unacknowledged_bytes = 0;
        self.received
    }

    /// How many frames were received from the peer.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// Bytes received since the last acknowledgement.
    pub(super) fn unacknowledged_bytes(&self) -> usize {
        self.unacknowledged_bytes
    }

    /// How many frames are kept for the peer.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Bytes kept for the peer.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that count against this limit for calls and replies. Multicasts to many roles can fill a session, so they count only in part.
    pub(crate) fn bytes_for_calls(&self, bytes_max: usize) -> usize {
        self.bytes - self.own_bytes.min(bytes_max / 4)
    }

    /// The number and the bytes of the queued frames with `Cargo::Plain`, most of which are answers.
    pub(crate) fn plain(&self) -> (usize, usize) {
        (self.plain, self.plain_bytes)
    }

    /// Whether the peer has acknowledged everything.
    pub(crate) fn is_settled(&self) -> bool {
        self.queue.is_empty()
    }

    /// Marks all frames queued so far as frames that must be acknowledged before this node stops.
    pub(crate) fn begin_stop(&mut self) {
        self.stops_after = self.last_number();
    }

    /// Whether the peer has acknowledged all frames that a stopping node waits for.
    pub(crate) fn may_stop(&self) -> bool {
        self.is_settled_upto(self.stops_after)
    }

    pub(crate) fn show(&self, audit: &mut Audit) -> StreamState {
        let first = self.queue.front().map_or(self.next, |queued| queued.number);
        let mut next = first;
        let mut bytes = 0;
        let mut plain = (0, 0);
        for queued in &self.queue {
            next += queued.count;
            bytes += queued.frame.len_bytes();
            if queued.frame.cargo == Cargo::Plain {
                plain = (plain.0 + 1, plain.1 + queued.frame.len_bytes());
            }
        }
        audit.require(
            next == self.next,
            "a session keeps every unacknowledged frame",
        );
        audit.require(
            bytes == self.bytes && plain == self.plain(),
            "a session counts the bytes that it keeps",
        );
        StreamState {
            queued: self.next - 1,
            handed: self.handed - 1,
            acked: first - 1,
            received: self.received,
        }
    }
}

/// What `Stream::skip` dropped from a stream that exceeded its limit.
#[derive(Debug, Default)]
pub(crate) struct Dropped {
    pub(crate) forwarded: Vec<OutFrame>,
    /// The dropped destination sets, which have to be announced to the peer again.
    pub(crate) sets: Vec<(FlowKey, u32)>,
}

/// A queue that is being rebuilt, with one `Skipped` frame for each run of dropped frames.
#[derive(Default)]
struct Runs {
    queue: VecDeque<Queued>,
    open: Option<Run>,
    /// Bytes of the `Skipped` frames.
    bytes: usize,
}

/// Consecutive dropped frames.
struct Run {
    number: u64,
    count: u64,
    flows: BTreeMap<FlowKey, u64>,
}

impl Runs {
    fn keep(&mut self, queued: Queued) {
        self.close();
        self.queue.push_back(queued);
    }

    fn drop_frame(&mut self, queued: Queued) {
        let Queued {
            number,
            count,
            frame,
            skipped,
            ..
        } = queued;
        let run = self.open.get_or_insert(Run {
            number,
            count: 0,
            flows: BTreeMap::new(),
        });
        run.count += count;
        let relayed = match frame.cargo {
            Cargo::Forwarded { key, upto, .. } => Some((key, upto)),
            _ => None,
        };
        for (key, upto) in skipped.into_iter().chain(relayed) {
            let known = run.flows.entry(key).or_default();
            *known = upto.max(*known);
        }
    }

    /// Ends the run of dropped frames, if there is one.
    fn close(&mut self) {
        let Some(Run {
            number,
            count,
            flows,
        }) = self.open.take()
        else {
            return;
        };
        let words = flows.iter().map(|(&key, &upto)| (key, upto)).collect();
        let head = encode_head(&DataHead::Skipped {
            count,
            flows: words,
        });
        self.bytes += head.len();
        let frame = OutFrame {
            head,
            body: Bytes::new(),
            cargo: Cargo::Skipped,
        };
        self.queue.push_back(Queued {
            number,
            count,
            frame,
            skipped: flows,
            is_copied: false,
        });
    }
}

/// The allocator serves this size from its fastest cache.
const BUNDLE_CAPACITY_MIN: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(body: &'static str) -> OutFrame {
        OutFrame {
            head: Bytes::new(),
            body: Bytes::from_static(body.as_bytes()),
            cargo: Cargo::Plain,
        }
    }

    fn drain(stream: &mut Stream) -> Vec<Bytes> {
        std::iter::from_fn(|| stream.next_frame().map(|frame| frame.body.clone())).collect()
    }

    #[test]
    fn a_link_that_comes_back_gets_what_was_not_acknowledged() {
        let mut stream = Stream::new();
        for body in ["a", "b", "c"] {
            stream.push(frame(body));
        }
        assert_eq!(drain(&mut stream), ["a", "b", "c"]);
        assert_eq!(stream.acknowledge(1).len(), 1);
        stream.push(frame("d"));
        assert_eq!(drain(&mut stream), ["d"]);
        assert_eq!(stream.rewind(), (2, 1));
        assert_eq!(drain(&mut stream), ["b", "c", "d"]);
        assert_eq!(stream.acknowledge(4).len(), 3);
        assert!(stream.is_settled() && stream.bytes() == 0);
    }

    #[test]
    fn late_ack_skips_retransmission_and_needs_a_resume() {
        let mut stream = Stream::new();
        for body in ["a", "b", "c", "d"] {
            stream.push(frame(body));
        }
        assert_eq!(drain(&mut stream).len(), 4);
        assert_eq!(stream.rewind(), (1, 1));
        assert_eq!(stream.next_frame().expect("four frames").body, "a");
        assert_eq!(stream.acknowledge(1).len(), 1);
        assert!(!stream.needs_resume());
        assert_eq!(stream.acknowledge(3).len(), 2);
        assert!(
            stream.needs_resume(),
            "the other end takes the next frame for the second"
        );
        assert_eq!(stream.rewind(), (4, 2));
        assert!(!stream.needs_resume());
        assert_eq!(drain(&mut stream), ["d"]);
    }

    #[test]
    fn a_peer_cannot_acknowledge_what_it_was_not_sent() {
        let mut stream = Stream::new();
        stream.push(frame("a"));
        assert_eq!(stream.acknowledge(u64::MAX).len(), 0);
        assert_eq!(drain(&mut stream), ["a"]);
        assert_eq!(stream.acknowledge(u64::MAX).len(), 1);
        assert_eq!(stream.push(frame("b")), 2);
    }

    #[test]
    fn repeated_frames_are_counted_and_skipped_ones_accepted() {
        let mut stream = Stream::new();
        assert_eq!(stream.resume_received(1, 1), Some(0));
        stream.on_received(Time::ZERO, 1, 1);
        stream.on_received(Time::ZERO, 1, 1);
        assert_eq!(stream.resume_received(1, 3), Some(2));
        assert_eq!(stream.resume_received(3, 4), Some(0));
        assert_eq!(stream.resume_received(1, 2), None, "it comes too late");
        assert_eq!(stream.resume_received(10, 5), Some(0));
        assert_eq!(stream.take_received(), 9);
    }

    #[test]
    fn only_what_was_never_handed_over_can_be_withdrawn() {
        let mut stream = Stream::new();
        let a = stream.push(frame("a"));
        let b = stream.push(frame("b"));
        stream.next_frame();
        assert!(!stream.withdraw(a));
        assert!(stream.withdraw(b));
        assert!(drain(&mut stream)[0].is_empty());
    }

    fn forwarded_batch(upto: u64) -> OutFrame {
        let origin = rolecast_membership::NodeId::from_bytes([1; 32]);
        let key = FlowKey {
            origin,
            epoch: rolecast_membership::Epoch(1),
            flow: FlowId(1),
        };
        let body = Bytes::from_static(&[0; 1_000]);
        OutFrame {
            head: Bytes::new(),
            body,
            cargo: Cargo::Forwarded {
                key,
                upto,
                awaited: true,
            },
        }
    }

    #[test]
    fn skipping_keeps_numbers_and_leaves_one_frame_for_a_run() {
        let mut stream = Stream::new();
        for upto in 1..=4 {
            stream.push(forwarded_batch(upto));
        }
        stream.next_frame();
        stream.push(frame("own"));
        stream.push(forwarded_batch(5));
        assert_eq!(stream.skip(0, |_| 0).forwarded.len(), 5);
        assert!(stream.bytes() < 300, "{} bytes are kept", stream.bytes());
        // The frame that was handed to the link forms a run of its own, apart from the three that were not.
        let counts: Vec<u64> = stream.queue.iter().map(|queued| queued.count).collect();
        assert_eq!(counts, [1, 3, 1, 1]);
        assert_eq!(drain(&mut stream).len(), 3);
        assert_eq!(stream.acknowledge(3).len(), 1);
        assert_eq!(stream.rewind(), (2, 1));
        assert_eq!(stream.acknowledge(6).len(), 3);
        assert!(stream.is_settled() && stream.bytes() == 0);
        assert_eq!(stream.push(frame("next")), 7);
    }

    #[test]
    fn a_destination_set_goes_with_the_batches_that_refer_to_it() {
        let mut stream = Stream::new();
        let Cargo::Forwarded { key, .. } = forwarded_batch(1).cargo else {
            unreachable!("it is relayed");
        };
        let version = 1;
        stream.push(OutFrame {
            cargo: Cargo::Set { key, version },
            ..forwarded_batch(1)
        });
        stream.push(forwarded_batch(1));
        stream.push(frame("own"));
        let dropped = stream.skip(1_500, |_| 0);
        assert_eq!(
            (dropped.sets, dropped.forwarded.len()),
            (vec![(key, version)], 1)
        );
    }

    #[test]
    fn own_batches_are_dropped_only_when_the_peer_has_them_and_waits_for_nothing_else() {
        let mut stream = Stream::new();
        for upto in 1..=4 {
            let cargo = Cargo::Own {
                flow: FlowId(1),
                upto,
                announces: upto == 2,
            };
            stream.push(OutFrame {
                cargo,
                ..forwarded_batch(upto)
            });
        }
        assert!(stream.skip(0, |_| 3).forwarded.is_empty());
        let kept = stream
            .queue
            .iter()
            .filter(|queued| queued.skipped.is_empty());
        let kept = kept.filter(|queued| !queued.frame.body.is_empty());
        let kept: Vec<u64> = kept.map(|queued| queued.number).collect();
        assert_eq!(kept, [2, 4]);
    }
}
