//! Batches: consecutive messages of a flow that travel together.
//!
//! The sender appends messages to a batch, and the same bytes go to every member of the destination set.
//! A receiver forwards the batch unchanged, and an inbox splits it into messages again.
//! Each message is a varint `length << 1 | is_request`, then a varint call number if it is a request, then the payload.
//! No call has the number 0: it marks a note from engine to engine, which is alone in its batch.
//! In a shared flow, a payload begins with the length of its role's name, in one byte, and that name.
//! Headers travel in the frame's head: those of each message, followed by an empty line, up to the last message that has any.
//! Consecutive messages often have the same headers. These travel once, followed by a line `=` for each repetition, and share their memory.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use rolecast_membership::{RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::api::headers::Headers;
use crate::api::mode::SlowMembers;
use crate::api::{CallId, FlowId};
use crate::wire::terms::{BatchTerms, KEY_HASH_BYTES, TimeLeft, key_hash};
use crate::wire::{DataHead, encode_head, varint};

/// The frame that carries the messages `first..=last` of a flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EncodedBatch<'a> {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) head: &'a Bytes,
    pub(crate) body: &'a Bytes,
}

/// What a received frame has of a batch, not yet validated.
#[derive(Debug)]
pub(crate) struct Body<'a> {
    pub(crate) headers: &'a str,
    pub(crate) terms: Option<&'a BatchTerms>,
    pub(crate) bytes: Bytes,
}

/// One or more messages of one flow, in order.
///
/// However it was made, a `Batch` holds exactly `count` well-formed messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    count: u32,
    /// Whether any of the messages may be a request.
    has_requests: bool,
    /// The prefix of a single message whose payload is stored separately to avoid a copy; otherwise empty.
    head: Bytes,
    body: Bytes,
    /// The decoded note, if the only message is one.
    note: Option<Note>,
    extras: Option<Arc<Extras>>,
}

/// What most batches do without. Each list ends with the last message that has an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Extras {
    /// The messages' keys, at their origin.
    keys: Vec<Bytes>,
    /// Their hashes, back to back, at a receiver.
    key_hashes: Bytes,
    /// Only for a request: when its sender stops waiting, by this node's clock, and whether it wants each subscription's answer.
    deadline: Option<Time>,
    wants_each: bool,
    headers: Option<Arc<[Headers]>>,
    /// The memory that the headers need.
    header_bytes: usize,
}

impl Extras {
    #[inline]
    fn of(keys: Vec<Bytes>, headers: Vec<Headers>) -> Option<Arc<Self>> {
        (!keys.is_empty() || !headers.is_empty()).then(|| {
            Arc::new(Extras {
                keys,
                header_bytes: with_previous(&headers)
                    .map(|(previous, own)| header_cost_bytes(previous, own))
                    .sum(),
                headers: (!headers.is_empty()).then(|| headers.into()),
                ..Extras::default()
            })
        })
    }
}

/// A control message between engines that takes the position of a message in a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Note {
    /// Announces a large payload at this position; its chunks form a flow of their own.
    Large { flow: FlowId, length: Option<u64> },
    /// Ends the large payload that this flow carries.
    End { complete: bool },
}

/// One message of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchMessage {
    /// The payload.
    pub payload: Bytes,
    /// The call number, if the sender awaits a reply.
    pub call: Option<CallId>,
}

/// Gathers messages into batches.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    count: u32,
    has_requests: bool,
    body: BytesMut,
    /// The keys of the messages, up to the last one that has a key.
    keys: Vec<Bytes>,
    /// Their headers, up to the last one that has any, and the memory that these need.
    headers: Vec<Headers>,
    header_bytes: usize,
    /// The length of the previous batch, as an estimate for the next one.
    expected: usize,
}

/// An iterator over the messages of a batch.
#[derive(Clone, Debug)]
pub struct Messages {
    left: u32,
    head: Bytes,
    body: Bytes,
}

/// A payload of at least this size is not copied into a shared batch, but travels in a batch of its own.
pub const SINGLE_BYTES_MIN: usize = 16 << 10;
/// A batch is full when it has this many bytes.
pub const BATCH_BYTES_FULL: usize = 64 << 10;
/// A builder reuses a buffer of up to this size for its next batch.
const REUSED_BYTES_MAX: usize = 1 << 10;

impl Batch {
    /// A batch of one message, whose payload is not copied.
    #[must_use]
    pub fn single(payload: Bytes, call: Option<CallId>) -> Self {
        Batch {
            count: 1,
            has_requests: call.is_some(),
            head: prefix(payload.len(), call),
            body: payload,
            note: None,
            extras: None,
        }
    }

    /// Sets the key of the batch's only message.
    #[must_use]
    pub fn keyed(self, key: Bytes) -> Self {
        rolecast_membership::invariant!(self.count == 1, "each message has a key of its own");
        if key.is_empty() {
            return self;
        }
        let extras = Extras::of(vec![key], self.header_list().to_vec());
        Batch { extras, ..self }
    }

    /// Sets the headers of the batch's only message.
    #[must_use]
    #[inline]
    pub fn with_headers(self, headers: Headers) -> Self {
        rolecast_membership::invariant!(self.count == 1, "each message has headers of its own");
        if headers.is_empty() {
            return self;
        }
        let extras = Extras::of(self.keys().to_vec(), vec![headers]);
        Batch { extras, ..self }
    }

    /// The headers of the messages, in order, up to the last message that has any.
    #[must_use]
    #[inline]
    pub fn headers(&self) -> Option<&Arc<[Headers]>> {
        self.extras.as_ref()?.headers.as_ref()
    }

    /// The headers of the message at this index.
    #[must_use]
    pub fn headers_of(&self, index: usize) -> Headers {
        self.header_list().get(index).cloned().unwrap_or_default()
    }

    fn header_list(&self) -> &[Headers] {
        self.headers().map_or(&[], |headers| headers)
    }

    /// The headers as they travel.
    #[inline]
    pub(crate) fn encoded_headers(&self) -> String {
        let Some(list) = self.headers() else {
            return String::new();
        };
        let mut text = String::new();
        for (previous, own) in with_previous(list) {
            if is_repeated(previous, own) {
                text.push('=');
            } else {
                text.push_str(own.encoded());
            }
            text.push('\n');
        }
        text
    }

    /// Adds headers that came from a peer; `None` if they are malformed, or more than an origin puts into a batch.
    #[inline]
    pub(crate) fn parse_headers(self, encoded: &[u8]) -> Option<Self> {
        if encoded.is_empty() {
            Some(self)
        } else {
            self.with_header_list(encoded)
        }
    }

    fn with_header_list(self, mut encoded: &[u8]) -> Option<Self> {
        if encoded.len() > ENCODED_HEADERS_MAX {
            return None;
        }
        let mut list: Vec<Headers> = Vec::new();
        while !encoded.is_empty() {
            if let Some(rest) = encoded.strip_prefix(b"=\n") {
                list.push(list.last()?.clone());
                encoded = rest;
                continue;
            }
            let end = match encoded[0] {
                b'\n' => 0,
                _ => encoded.windows(2).position(|pair| pair == b"\n\n")? + 1,
            };
            let headers = Headers::decode(&encoded[..end])?;
            // They would take more memory than they count for.
            if is_repeated(list.last(), &headers) {
                return None;
            }
            list.push(headers);
            encoded = &encoded[end + 1..];
        }
        let fits = list.len() <= self.count as usize;
        let extras = Extras::of(Vec::new(), list);
        fits.then_some(Batch { extras, ..self })
    }

    /// Sets what the sender of a request has asked for. Call it last.
    pub(crate) fn requested(mut self, deadline: Option<Time>, wants_each: bool) -> Self {
        let extras = Arc::make_mut(self.extras.get_or_insert_default());
        extras.deadline = deadline;
        extras.wants_each = wants_each;
        self
    }

    /// When the sender of a request stops waiting, if it says so.
    #[must_use]
    #[inline]
    pub fn deadline(&self) -> Option<Time> {
        self.extras.as_ref()?.deadline
    }

    pub(crate) fn wants_each_answer(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.wants_each)
    }

    /// The batch's terms in a flow with this policy; `None` if they are the defaults.
    #[inline]
    pub(crate) fn terms(&self, slow: SlowMembers, now: Time) -> Option<BatchTerms> {
        let deadline = self.deadline();
        let wants_each = self.wants_each_answer();
        if slow == SlowMembers::WaitUnlessStuck && deadline.is_none() && !wants_each {
            return None;
        }
        let mut key_hashes = Vec::new();
        if slow == SlowMembers::KeepLast {
            key_hashes.extend(self.keys().iter().map(|key| key_hash(key)));
        }
        Some(BatchTerms {
            slow: slow.into(),
            time_left: deadline.map_or(TimeLeft(0), |at| TimeLeft::until(at, now)),
            wants_each,
            key_hashes,
        })
    }

    /// Encodes the batch's frame up to its first payload.
    #[inline]
    pub(crate) fn encode_head(&self, head: &DataHead) -> Bytes {
        let head = encode_head(head);
        if self.head.is_empty() {
            head
        } else {
            [&head[..], &self.head].concat().into()
        }
    }

    /// Adds the terms that came from a peer. Call it last.
    #[inline]
    pub(crate) fn with_terms(self, terms: &BatchTerms, now: Time) -> Self {
        if self.has_requests {
            return self.requested(terms.time_left.deadline(now), terms.wants_each);
        }
        let count = terms.key_hashes.len().min(self.count as usize);
        self.with_key_hashes(Bytes::copy_from_slice(
            terms.key_hashes[..count].as_flattened(),
        ))
    }

    #[inline]
    fn with_key_hashes(mut self, key_hashes: Bytes) -> Self {
        if !key_hashes.is_empty() {
            Arc::make_mut(self.extras.get_or_insert_default()).key_hashes = key_hashes;
        }
        self
    }

    /// The key of the message at this index or, in a batch from a peer, its hash. It is empty if the message has none.
    pub(crate) fn key_of(&self, index: usize) -> Bytes {
        let hashes = self.extras.as_ref().map(|extras| &extras.key_hashes);
        let hash = hashes.and_then(|all| all.as_chunks::<KEY_HASH_BYTES>().0.get(index));
        match hash.filter(|hash| **hash != key_hash(&[])) {
            Some(hash) => Bytes::copy_from_slice(hash),
            None => self.keys().get(index).cloned().unwrap_or_default(),
        }
    }

    /// Gives a part of `whole`, which begins at this index there, its keys.
    pub(crate) fn with_keys_of(mut self, whole: &Batch, first: usize) -> Self {
        let Some(extras) = &whole.extras else {
            return self;
        };
        let end = first + self.count as usize;
        let keys = extras.keys.get(first..end.min(extras.keys.len()));
        if let Some(keys) = keys.filter(|keys| !keys.is_empty()) {
            Arc::make_mut(self.extras.get_or_insert_default()).keys = keys.to_vec();
        }
        let offset = |index: usize| extras.key_hashes.len().min(index * KEY_HASH_BYTES);
        self.with_key_hashes(extras.key_hashes.slice(offset(first)..offset(end)))
    }

    /// The keys of the messages, in order; trailing messages without a key may have no entry.
    /// A batch that came from a peer has no keys.
    #[must_use]
    pub fn keys(&self) -> &[Bytes] {
        self.extras.as_ref().map_or(&[], |extras| &extras.keys)
    }

    /// A batch of one note.
    pub(crate) fn note(note: Note) -> Self {
        let encoded = postcard::to_vec(&note).expect("a note always encodes");
        Batch {
            count: 1,
            has_requests: false,
            head: prefix(encoded.len(), Some(NOTE)),
            body: encoded.into(),
            note: Some(note),
            extras: None,
        }
    }

    /// The note, if the batch is one.
    pub(crate) fn as_note(&self) -> Option<&Note> {
        self.note.as_ref()
    }

    /// Whether the batch holds only plain messages: no request and no note.
    pub(crate) fn is_replayable(&self) -> bool {
        self.note.is_none() && !self.has_requests
    }

    /// Whether the sender awaits a reply to any of its messages.
    pub(crate) fn has_requests(&self) -> bool {
        self.has_requests
    }

    /// Whether the batch holds exactly one message, which is not a request.
    pub(crate) fn is_lone_message(&self) -> bool {
        self.count == 1 && !self.has_requests
    }

    /// The only message's payload.
    pub(crate) fn into_chunk(self) -> Bytes {
        let message = self.into_messages().next();
        message.map(|message| message.payload).unwrap_or_default()
    }

    /// Validates bytes that came from a peer; `None` if they are not exactly `count` messages.
    pub(crate) fn parse(count: u32, body: Bytes) -> Option<Self> {
        let mut rest: &[u8] = &body;
        let mut questions = 0;
        let mut note = None;
        for _ in 0..count {
            let (len, call) = take_prefix(&mut rest)?;
            if rest.len() < len {
                return None;
            }
            if call == Some(NOTE) {
                note = Some(take_note(&rest[..len]).filter(|_| count == 1)?);
            } else {
                questions += usize::from(call.is_some());
            }
            rest.advance(len);
        }
        (count > 0 && rest.is_empty() && questions <= REQUESTS_MAX).then_some(Batch {
            count,
            has_requests: questions > 0,
            head: Bytes::new(),
            body,
            note,
            extras: None,
        })
    }

    /// The number of messages.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The calls to which the sender awaits replies.
    pub(crate) fn requests(&self) -> impl Iterator<Item = CallId> {
        let messages = self.has_requests.then(|| self.clone().into_messages());
        let calls = messages.into_iter().flatten().map(|message| message.call);
        calls.flatten()
    }

    /// The roles of the messages, in the flow that the roles under this pattern share; `None` if a message names no such role.
    #[must_use]
    pub fn roles(&self, pattern: &RoleName) -> Option<Box<[RoleName]>> {
        let mut roles = Vec::with_capacity(self.count as usize);
        for message in self.clone().into_messages() {
            let (&length, rest) = message.payload.split_first()?;
            let name = str::from_utf8(rest.get(..length.into())?).ok()?;
            let role = RoleName::exact(name).ok();
            roles.push(role.filter(|role| pattern.subscribes_to(role))?);
        }
        Some(roles.into())
    }

    /// The batch's size on the wire, without the frame's head.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// How many bytes of a window the batch uses: its size in memory while it waits.
    #[must_use]
    pub fn cost_bytes(&self) -> usize {
        let headers = self.extras.as_ref().map_or(0, |extras| extras.header_bytes);
        self.len_bytes() + headers + BATCH_OVERHEAD_BYTES
    }

    /// The messages, in order.
    #[must_use]
    pub fn into_messages(self) -> Messages {
        Messages {
            left: self.count,
            head: self.head,
            body: self.body,
        }
    }

    /// The batch without its first `count` messages; it must hold more than `count`.
    pub(crate) fn without_first(self, count: u32) -> Self {
        if count == 0 {
            return self;
        }
        rolecast_membership::invariant!(count < self.count, "a batch holds at least one message");
        let left = self.count - count;
        let asks = self.has_requests;
        let headers = self.header_list().get(count as usize..).unwrap_or_default();
        let extras = Extras::of(Vec::new(), headers.to_vec());
        let mut messages = self.clone().into_messages();
        messages.by_ref().take(count as usize).for_each(drop);
        let rest = Batch {
            count: left,
            has_requests: asks,
            head: messages.head,
            body: messages.body,
            note: None,
            extras,
        };
        rest.with_keys_of(&self, count as usize)
    }

    /// The prefix and the body, which are sent one after the other.
    pub(crate) fn parts(&self) -> (&Bytes, &Bytes) {
        (&self.head, &self.body)
    }
}

impl BatchBuilder {
    /// An empty builder.
    #[must_use]
    pub fn new() -> Self {
        BatchBuilder::default()
    }

    /// Appends a message, copying its payload.
    #[inline(always)]
    pub fn push(&mut self, payload: &[u8], call: Option<CallId>) {
        self.begin(payload.len(), call);
        self.body.extend_from_slice(payload);
    }

    /// Appends the prefix of a message, whose payload has to follow.
    #[inline(always)]
    fn begin(&mut self, payload_bytes: usize, call: Option<CallId>) {
        if self.count == 0 {
            // One allocation instead of a series of ever larger ones.
            self.body
                .reserve(self.expected.max(payload_bytes + PREFIX_BYTES_MAX));
        }
        write_prefix(payload_bytes, call, |byte| {
            self.body.extend_from_slice(&[byte]);
        });
        self.count += 1;
        self.has_requests |= call.is_some();
    }

    /// Appends a message of a shared flow, copying its payload.
    pub fn push_named(&mut self, role: &RoleName, payload: &[u8]) {
        let name = role.as_str().as_bytes();
        let length = u8::try_from(name.len()).expect("a role without a scope has a short name");
        self.begin(1 + name.len() + payload.len(), None);
        self.body.extend_from_slice(&[length]);
        self.body.extend_from_slice(name);
        self.body.extend_from_slice(payload);
    }

    /// Appends a message with a key; an empty key means none.
    pub fn push_keyed(&mut self, payload: &[u8], key: Bytes) {
        if !key.is_empty() {
            // Earlier messages without a key get an empty one.
            self.keys.resize(self.count as usize, Bytes::new());
            self.keys.push(key);
        }
        self.push(payload, None);
    }

    /// Sets the headers of the message that was appended last; at most once for each message.
    #[inline]
    pub fn set_headers(&mut self, headers: &Headers) {
        if !headers.is_empty() {
            let before = self.count as usize - 1;
            self.header_bytes += before - self.headers.len();
            self.headers.resize(before, Headers::new());
            let previous = self.headers.last();
            self.header_bytes += header_cost_bytes(previous, headers);
            let shared = previous.filter(|previous| *previous == headers);
            self.headers.push(shared.unwrap_or(headers).clone());
        }
    }

    /// The number of messages.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The size that the batch would have with its headers, in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.body.len() + self.header_bytes
    }

    /// Takes the gathered messages as a batch; `None` if there are none.
    pub fn take(&mut self) -> Option<Batch> {
        let count = std::mem::take(&mut self.count);
        let asks = std::mem::take(&mut self.has_requests);
        let keys = std::mem::take(&mut self.keys);
        let headers = std::mem::take(&mut self.headers);
        self.header_bytes = 0;
        (count > 0).then(|| {
            self.expected = self.body.len();
            // A builder that keeps a part of the buffer keeps all of it in memory, however long it stays idle.
            let body = if self.body.capacity() > REUSED_BYTES_MAX {
                std::mem::take(&mut self.body)
            } else {
                self.body.split()
            };
            Batch {
                count,
                has_requests: asks,
                head: Bytes::new(),
                body: body.freeze(),
                note: None,
                extras: Extras::of(keys, headers),
            }
        })
    }
}

impl Messages {
    /// Takes as many plain messages as there are `headers` off the front, as a batch that shares their memory.
    pub(crate) fn split_off_front(&mut self, headers: &[Headers]) -> Batch {
        let head = self.head.clone();
        let mut body = self.body.clone();
        let count = self.by_ref().take(headers.len()).count();
        body.truncate(body.len() - self.body.len());
        Batch {
            count: count as u32,
            has_requests: false,
            head,
            body,
            note: None,
            extras: Extras::of(Vec::new(), headers.to_vec()),
        }
    }
}

impl Iterator for Messages {
    type Item = BatchMessage;

    #[inline(always)]
    fn next(&mut self) -> Option<BatchMessage> {
        if self.left == 0 {
            return None;
        }
        self.left -= 1;
        if !self.head.is_empty() {
            let (_, call) = take_prefix(&mut &self.head[..])?;
            return Some(BatchMessage {
                payload: std::mem::take(&mut self.body),
                call,
            });
        }
        let mut rest: &[u8] = &self.body;
        let (len, call) = take_prefix(&mut rest)?;
        let prefix = self.body.len() - rest.len();
        self.body.advance(prefix);
        let payload = self.body.split_to(len);
        Some(BatchMessage { payload, call })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for Messages {}

/// Writes the varints that precede a payload.
#[inline]
fn write_prefix(payload_bytes: usize, call: Option<CallId>, mut put: impl FnMut(u8)) {
    let head = (payload_bytes as u64) << 1 | u64::from(call.is_some());
    varint::write(head, &mut put);
    if let Some(CallId(call)) = call {
        varint::write(call, put);
    }
}

/// Those varints on their own.
fn prefix(payload_bytes: usize, call: Option<CallId>) -> Bytes {
    let mut bytes = [0; PREFIX_BYTES_MAX];
    let mut len = 0;
    write_prefix(payload_bytes, call, |byte| {
        bytes[len] = byte;
        len += 1;
    });
    Bytes::copy_from_slice(&bytes[..len])
}

/// The memory that the headers of one message need in a batch.
#[inline]
fn header_cost_bytes(previous: Option<&Headers>, own: &Headers) -> usize {
    if own.is_empty() || is_repeated(previous, own) {
        size_of::<Headers>()
    } else {
        own.encoded().len() + HEADERS_OVERHEAD_BYTES
    }
}

#[inline]
fn is_repeated(previous: Option<&Headers>, own: &Headers) -> bool {
    !own.is_empty() && previous == Some(own)
}

/// The headers of each message, with those of the message before it.
fn with_previous(list: &[Headers]) -> impl Iterator<Item = (Option<&Headers>, &Headers)> {
    std::iter::once(None).chain(list.iter().map(Some)).zip(list)
}

/// Decodes a note; `None` if it is malformed or followed by other bytes.
fn take_note(bytes: &[u8]) -> Option<Note> {
    match postcard::take_from_bytes(bytes) {
        Ok((note, [])) => Some(note),
        _ => None,
    }
}

#[inline(always)]
fn take_prefix(rest: &mut &[u8]) -> Option<(usize, Option<CallId>)> {
    let head = varint::take(rest)?;
    let call = if head & 1 == 1 {
        Some(CallId(varint::take(rest)?))
    } else {
        None
    };
    Some((usize::try_from(head >> 1).ok()?, call))
}

/// The call number that marks a note; no call has it.
const NOTE: CallId = CallId(0);
/// Two varints of at most ten bytes each.
const PREFIX_BYTES_MAX: usize = 20;
/// The memory that a batch needs in addition to its messages; an empty message in a batch of its own was measured at 170 bytes in an inbox.
pub(crate) const BATCH_OVERHEAD_BYTES: usize = 192;
/// The entry in the batch's list, and the allocation's counters and padding.
const HEADERS_OVERHEAD_BYTES: usize = 48;
/// More than a full batch's headers: its last message may add 8 KiB, and an empty line for each message before it.
const ENCODED_HEADERS_MAX: usize = 3 * BATCH_BYTES_FULL;
/// The maximum number of requests in a batch.
/// The limit exists because every request is answered, if only with a refusal.
const REQUESTS_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn repeated_headers_travel_once_and_reach_every_message() {
        let headers = |text: &str| Headers::decode(text.as_bytes()).expect("they are well-formed");
        let sent = ["a:1\n", "a:1\n", "a:1\n", "", "a:1\n", "a:2\n", "a:2\n"].map(headers);
        let mut builder = BatchBuilder::new();
        for own in &sent {
            builder.push(b"", None);
            builder.set_headers(own);
        }
        let batch = builder.take().expect("something was pushed");
        let encoded = batch.encoded_headers();
        assert_eq!(encoded, "a:1\n\n=\n=\n\na:1\n\na:2\n\n=\n");
        let parse = |encoded: &str| {
            Batch::parse(batch.count, batch.body.clone())?.parse_headers(encoded.as_bytes())
        };
        assert_eq!(parse(&encoded).expect("it is valid").header_list(), sent);
        assert!(parse("=\n").is_none());
        assert!(parse("a:1\n\na:1\n\n").is_none());
    }

    #[test]
    fn a_builder_keeps_no_part_of_a_long_batch() {
        let mut builder = BatchBuilder::new();
        // The short batch gets a buffer of the long one's size.
        for bytes in [8 << 10, 8] {
            builder.push(&vec![7; bytes], None);
            let batch = builder.take().expect("something was pushed");
            assert!(batch.body.is_unique(), "{bytes}");
        }
    }

    proptest! {
        #[test]
        fn batches_round_trip(
            messages in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 0..300), proptest::option::of(1u64..)), 1..40),
        ) {
            let mut builder = BatchBuilder::new();
            for (payload, call) in &messages {
                builder.push(payload, call.map(CallId));
            }
            let batch = builder.take().expect("something was pushed");
            let (head, body) = batch.parts();
            prop_assert!(head.is_empty());
            let parsed = Batch::parse(batch.count(), body.clone());
            prop_assert_eq!(parsed.as_ref(), Some(&batch));
            prop_assert_eq!(Batch::parse(batch.count() + 1, body.clone()), None);
            let asked: Vec<_> = messages.iter().filter_map(|(_, call)| call.map(CallId)).collect();
            prop_assert_eq!(batch.requests().collect::<Vec<_>>(), asked);
            let out: Vec<_> = batch.into_messages().map(|m| (m.payload.to_vec(), m.call.map(|c| c.0))).collect();
            prop_assert_eq!(out, messages);
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_parse_completely(count in 0u32..50, body in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Some(batch) = Batch::parse(count, body.into()) {
                prop_assert_eq!(batch.into_messages().count(), count as usize);
            }
        }
    }

    #[test]
    fn a_note_stands_alone() {
        let note = Note::Large {
            flow: FlowId(1 << 31),
            length: Some(1 << 40),
        };
        let batch = Batch::note(note);
        let (head, body) = batch.parts();
        let wire: Bytes = [&head[..], &body[..]].concat().into();
        let received = Batch::parse(1, wire.clone()).expect("well-formed");
        assert_eq!(received.as_note(), Some(&note));
        assert_eq!(received.requests().count(), 0);
        let twice: Bytes = [&wire[..], &wire[..]].concat().into();
        assert_eq!(Batch::parse(2, twice), None);
        let tail: Bytes = [&[wire[0] + 2], &wire[1..], &[0]].concat().into();
        assert_eq!(Batch::parse(1, tail), None);
    }

    #[test]
    fn a_single_reads_the_same_on_both_sides() {
        let batch = Batch::single(Bytes::from_static(b"large"), Some(CallId(7)));
        let (head, body) = batch.parts();
        let wire: Bytes = [&head[..], &body[..]].concat().into();
        let received = Batch::parse(1, wire).expect("well-formed");
        assert!(received.into_messages().eq(batch.into_messages()));
    }
}
