//! A kept message as it travels and as it lies on disk: a checksum, its properties and its payload.
//!
//! The sender computes the checksum, and every read verifies it.

use std::hash::Hasher as _;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName};
use rolecast_protocol::Headers;
use rolecast_queue::BackOff;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The longest payload of a message, or of a job's result.
pub const PAYLOAD_BYTES_MAX: usize = rolecast_queue::KEPT_BYTES_MAX;
/// The longest id, key or group.
pub const NAME_BYTES_MAX: usize = 256;
/// The header that carries a message's group. [`Properties`] cannot grow, since they are a format on disk.
pub const GROUP_HEADER: &str = "rolecast-group";
/// The header that carries a job's timeout: the milliseconds within which it has to be done, from when it is due.
pub const TIMEOUT_HEADER: &str = "rolecast-timeout-ms";

/// Everything about a message except its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Properties<'a> {
    /// The sender, or the worker that gave a result.
    pub origin: NodeId,
    /// What the payload is.
    pub kind: Kind,
    /// The time to live, from when the message is due; before format 5, from when it is stored.
    pub ttl_ms: u64,
    /// How long after it is stored the message is first delivered.
    pub delay_ms: u64,
    /// The sender's id for it; empty if it has none.
    pub id: &'a str,
    /// Its key; empty if it has none.
    pub key: &'a str,
    /// Its encoded headers.
    pub headers: &'a str,
}

/// What a payload is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A message that may be evicted when every consumer has finished with it.
    Plain,
    /// A message that stays for its whole time to live.
    History,
    /// A job, whose result is kept.
    Job(JobOptions),
    /// The result of a job.
    Result {
        /// How many attempts it took.
        attempts: u32,
        /// Whether its payload was left out for want of space.
        is_dropped: bool,
    },
}

/// What a job's client has set, in place of the consumer's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    /// How often it may fail.
    pub attempts: Option<u32>,
    /// The pauses between its attempts.
    pub back_off: Option<BackOff>,
    /// Jobs with a higher priority go first.
    pub priority: u8,
}

/// An encoded message whose checksum and properties are valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct Message(Bytes);

impl Message {
    /// Encodes a message.
    #[must_use]
    pub fn new(properties: &Properties<'_>, payload: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(96 + properties.headers.len() + payload.len());
        bytes.extend([0; CHECKSUM_BYTES]);
        postcard::to_extend(properties, &mut bytes).expect("writing to a Vec cannot fail");
        bytes.extend_from_slice(payload);
        let checksum = crc32fast::hash(&bytes[CHECKSUM_BYTES..]);
        bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        Message(bytes.into())
    }

    /// Its properties.
    #[must_use]
    pub fn properties(&self) -> Properties<'_> {
        split(&self.0)
            .expect("a message is validated when it is created")
            .0
    }

    /// Its payload.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        self.0.slice_ref(
            split(&self.0)
                .expect("a message is validated when it is created")
                .1,
        )
    }

    /// The properties and the payload, which are decoded in one pass.
    #[must_use]
    pub fn parts(&self) -> (Properties<'_>, &[u8]) {
        split(&self.0).expect("a message is validated when it is created")
    }

    /// The headers that its sender has given it.
    #[must_use]
    pub fn headers(&self) -> Headers {
        self.properties().decoded_headers()
    }

    /// Its options, if it is a job.
    #[must_use]
    pub fn job_options(&self) -> Option<JobOptions> {
        self.properties().job_options()
    }

    /// Its encoding.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<Bytes> for Message {
    type Error = &'static str;

    fn try_from(bytes: Bytes) -> Result<Self, Self::Error> {
        if is_intact(&bytes) && split(&bytes).is_some() {
            Ok(Message(bytes))
        } else {
            Err("a damaged message")
        }
    }
}

impl From<Message> for Bytes {
    fn from(message: Message) -> Bytes {
        message.0
    }
}

impl<'a> Properties<'a> {
    /// The message's group, if it has one.
    #[must_use]
    pub fn group(&self) -> Option<&'a str> {
        self.headers.lines().find_map(group_in)
    }

    /// Within how many milliseconds a job has to be done, once it is due.
    #[must_use]
    pub fn timeout_ms(&self) -> Option<u64> {
        self.headers.lines().find_map(timeout_in)?.parse().ok()
    }

    /// Whether the message is a job.
    #[must_use]
    pub fn is_job(&self) -> bool {
        matches!(self.kind, Kind::Job(_))
    }

    pub(crate) fn job_options(&self) -> Option<JobOptions> {
        match self.kind {
            Kind::Job(options) => Some(options),
            _ => None,
        }
    }

    /// The headers that the program has set.
    #[must_use]
    pub fn decoded_headers(&self) -> Headers {
        let is_own = |line: &str| group_in(line).or(timeout_in(line)).is_none();
        if self.headers.lines().all(is_own) {
            return Headers::decode(self.headers.as_bytes()).unwrap_or_default();
        }
        let lines = self.headers.split_inclusive('\n');
        let own: String = lines.filter(|line| is_own(line)).collect();
        Headers::decode(own.as_bytes()).unwrap_or_default()
    }
}

/// Collects the messages of one query, for any roles.
///
/// Each is encoded as its role, which is empty if it is that of the message before, and its bytes.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    bytes: Vec<u8>,
    role: Option<RoleName>,
}

impl BatchBuilder {
    /// The most messages in a batch.
    pub const MESSAGES_MAX: usize = 2_048;
    /// A batch takes no further message once it has this size.
    pub const BYTES_MAX: usize = 256 << 10;

    /// Appends a message.
    pub fn push(&mut self, role: &RoleName, message: &Message) {
        let name = if self.role.as_ref() == Some(role) {
            ""
        } else {
            self.role.insert(role.clone()).as_str()
        };
        let head = (name, message.0.len());
        postcard::to_extend(&head, &mut self.bytes).expect("writing to a Vec cannot fail");
        self.bytes.extend_from_slice(&message.0);
    }

    /// The encoded batch.
    #[must_use]
    pub fn finish(self) -> Bytes {
        self.bytes.into()
    }
}

/// Identifies one incarnation of a node as a sender of numbered batches.
#[must_use]
pub fn sender_id(node: NodeId, epoch: Epoch) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node.as_bytes());
    hasher.write(&epoch.0.to_le_bytes());
    hasher.finish()
}

/// One message of a batch.
pub(crate) struct Item<'a> {
    pub(crate) role: RoleName,
    pub(crate) properties: Properties<'a>,
    /// The whole message, and its offset in the batch.
    pub(crate) bytes: &'a [u8],
    pub(crate) offset: usize,
}

/// One message of a batch, which may be damaged.
pub(crate) struct RawItem<'a> {
    pub(crate) role: RoleName,
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> RawItem<'a> {
    pub(crate) fn parse(self) -> Option<Item<'a>> {
        Some(Item {
            role: self.role,
            properties: split(self.bytes)?.0,
            bytes: self.bytes,
            offset: self.offset,
        })
    }
}

/// The messages of a batch, up to the first malformed one.
pub(crate) fn items(batch: &[u8]) -> impl Iterator<Item = Item<'_>> {
    raw_items(batch).map_while(RawItem::parse)
}

/// The messages of a batch, as far as their roles and lengths are well-formed.
pub(crate) fn raw_items(batch: &[u8]) -> impl Iterator<Item = RawItem<'_>> {
    let mut rest = batch;
    let mut role = None;
    std::iter::from_fn(move || {
        let (name, bytes, after) = split_item(rest)?;
        if !name.is_empty() {
            role = Some(RoleName::new(name).ok()?);
        }
        rest = after;
        Some(RawItem {
            role: role.clone()?,
            bytes,
            offset: batch.len() - after.len() - bytes.len(),
        })
    })
}

/// The name before the first message of a batch, that message, and the rest.
pub(crate) fn split_item(batch: &[u8]) -> Option<(&str, &[u8], &[u8])> {
    let ((name, length), after): ((&str, usize), _) = postcard::take_from_bytes(batch).ok()?;
    let (bytes, after) = after.split_at_checked(length)?;
    Some((name, bytes, after))
}

/// Whether a batch holds only what the library lets this node send, to roles that `is_allowed` accepts.
pub(crate) fn is_valid_batch(
    batch: &[u8],
    from: NodeId,
    mut is_allowed: impl FnMut(&RoleName) -> bool,
) -> bool {
    let mut end = 0;
    for item in items(batch).take(BatchBuilder::MESSAGES_MAX) {
        let Properties {
            id, key, headers, ..
        } = item.properties;
        let is_valid = end < BatchBuilder::BYTES_MAX * 2
            && is_intact(item.bytes)
            && item.properties.origin == from
            && !matches!(item.properties.kind, Kind::Result { .. })
            && id.len().max(key.len()) <= NAME_BYTES_MAX
            && Headers::decode(headers.as_bytes()).is_some()
            && split(item.bytes).is_some_and(|(_, payload)| payload.len() <= PAYLOAD_BYTES_MAX)
            && is_allowed(&item.role);
        if !is_valid {
            return false;
        }
        end = item.offset + item.bytes.len();
    }
    end > 0 && end == batch.len()
}

/// Whether an encoded message matches its checksum.
pub(crate) fn is_intact(bytes: &[u8]) -> bool {
    let parts = bytes.split_first_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(sum, rest)| {
        !rest.is_empty() && u32::from_le_bytes(*sum) == crc32fast::hash(rest)
    })
}

fn group_in(header: &str) -> Option<&str> {
    header.strip_prefix(GROUP_HEADER)?.strip_prefix(':')
}

fn timeout_in(header: &str) -> Option<&str> {
    header.strip_prefix(TIMEOUT_HEADER)?.strip_prefix(':')
}

fn split(bytes: &[u8]) -> Option<(Properties<'_>, &[u8])> {
    postcard::take_from_bytes(bytes.get(CHECKSUM_BYTES..)?).ok()
}

const CHECKSUM_BYTES: usize = 4;
