//! The record that a node publishes about itself, and the names of roles.

pub(crate) mod credential;
pub(crate) mod difference;
pub(crate) mod may;
pub(crate) mod patterns;
pub(crate) mod place;
pub(crate) mod vitals;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use self::credential::SecretId;
use self::may::{May, UNRESTRICTED};
use self::patterns::with_patterns;
use self::place::Placed;
use self::vitals::Vitals;
use crate::{Identity, NodeId};

/// The longest role name, in bytes.
pub const ROLE_NAME_BYTES_MAX: usize = 128;
/// The most roles one node may hold at once.
pub const ROLES_MAX: usize = 65_536;
/// The most labels one node may carry.
pub const LABELS_MAX: usize = 64;
/// The most members that one node lists as unreachable: beyond that, the node itself is cut off.
pub const UNREACHABLE_MAX: usize = 256;
/// The largest record that is encoded in one piece, in bytes: it has to fit into one frame.
pub const RECORD_BYTES_MAX: usize = 240 * 1024;
/// The longest site, service, host name, label key or label value, in bytes.
pub const LABEL_BYTES_MAX: usize = 256;

/// The name of a role, such as `db:master`.
///
/// At most [`ROLE_NAME_BYTES_MAX`] bytes of UTF-8, without white space, control characters or `*`.
/// The single character `*` is the role that every node holds: [`RoleName::everyone`].
/// A role may be [scoped](RoleName::narrowed) to those of its holders that are in one [`Place`](crate::Place); only scoped names contain a space.
///
/// ```
/// # use rolecast_membership::{RoleName, RoleNameError};
/// let role: RoleName = "db:master".parse()?;
/// assert_eq!(role.to_string(), "db:master");
/// # Ok::<(), RoleNameError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RoleName(Arc<str>);

impl RoleName {
    /// Checks a name.
    ///
    /// # Errors
    /// [`RoleNameError`] says what is wrong with it; nothing has changed.
    pub fn new(name: &str) -> Result<Self, RoleNameError> {
        if name.is_empty() {
            return Err(RoleNameError::Empty);
        }
        if name.len() > ROLE_NAME_BYTES_MAX {
            return Err(RoleNameError::TooLong { bytes: name.len() });
        }
        // The fast path: nearly all names are printable ASCII, and every call carries one.
        if name.bytes().all(|b| b.is_ascii_graphic() && b != b'*') {
            return Ok(RoleName(name.into()));
        }
        match name.chars().find(|c| c.is_whitespace() || c.is_control()) {
            Some(character) => Err(RoleNameError::BadCharacter { character }),
            None if name.contains('*') && name != EVERYONE => Err(RoleNameError::Star),
            None => Ok(RoleName(name.into())),
        }
    }

    /// As [`RoleName::new`], and also refuses `*`, so that the name stands for exactly one role.
    ///
    /// # Errors
    /// [`RoleNameError`] says what is wrong with it.
    pub fn exact(name: &str) -> Result<Self, RoleNameError> {
        if name == EVERYONE {
            return Err(RoleNameError::Star);
        }
        RoleName::new(name)
    }

    /// Wraps a name that is known to be valid.
    pub(crate) fn unchecked(name: &str) -> Self {
        RoleName(name.into())
    }

    /// The role that every live node holds; multicasts to it are broadcasts.
    #[must_use]
    pub fn everyone() -> Self {
        RoleName(EVERYONE.into())
    }

    /// The role of the nodes that take what is sent to their service; scoped to one service, it is the role of that service.
    ///
    /// No program can take it up under its name.
    #[must_use]
    pub fn service() -> Self {
        RoleName(SERVICE.into())
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

const EVERYONE: &str = "*";
const SERVICE: &str = "*service";

/// Why a text is not a role name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RoleNameError {
    /// The name has no characters.
    #[error("a role name cannot be empty")]
    Empty,
    /// The name has more than [`ROLE_NAME_BYTES_MAX`] bytes.
    #[error("a role name has at most {ROLE_NAME_BYTES_MAX} bytes, and this one has {bytes}")]
    TooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// White space or a control character is in the name.
    #[error(
        "a role name cannot contain {character:?}: use letters, digits and marks like ':' or '-'"
    )]
    BadCharacter {
        /// The first such character.
        character: char,
    },
    /// The name contains `*`, the wildcard of patterns.
    #[error(
        "a role name cannot contain '*': alone it means every node, and at the end of an address every role with that prefix"
    )]
    Star,
    /// A role was scoped to a site, host or service whose name is longer than that of any node.
    #[error(
        "site, host and service have at most {LABEL_BYTES_MAX} bytes each, and this one has {bytes}"
    )]
    PlaceTooLong {
        /// The length of the longest, in bytes.
        bytes: usize,
    },
}

impl FromStr for RoleName {
    type Err = RoleNameError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        RoleName::new(name)
    }
}

impl<'de> Deserialize<'de> for RoleName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = <&str>::deserialize(deserializer)?;
        RoleName::parse_any(name).map_err(serde::de::Error::custom)
    }
}

impl AsRef<str> for RoleName {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for RoleName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

/// One registration of a role by one node: the version of the node's record at which it took the role up.
///
/// A node that drops a role and takes it up again has a new registration, with a new inbox that is independent of the old one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Registration(pub u64);

/// Which calls to a role should go to one of its holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// Its program is not ready, so other holders are preferred.
    Unready,
    /// It takes its share of the calls.
    Ready,
    /// It only watches, for its whole registration: it is asked no request, and gets a message to one holder only if all holders watch.
    Watching,
}

/// A node's service, and its instance number there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The name of the service, such as `db`; empty if the node did not say.
    pub name: String,
    /// Which one of the service's nodes on its host.
    pub instance: u32,
}

/// What one node says about itself; the newest version replaces all older ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Which node, in which incarnation, dialled where.
    pub identity: Identity,
    /// Rises with every change; starts at 1, and goes on when a running node gets a new epoch, so that registrations stay distinct.
    pub version: u64,
    /// The place the node is in, such as `ams`; may be empty.
    pub site: String,
    /// The machine that the node runs on; may be empty.
    pub host: String,
    /// The node's service.
    pub service: Service,
    /// Free key-value pairs.
    pub labels: BTreeMap<String, String>,
    /// The roles that the node holds and the patterns to which it subscribes, each with its registration.
    #[serde(deserialize_with = "with_patterns")]
    pub roles: BTreeMap<RoleName, Registration>,
    /// For each role, how many messages from before its registration the node wants replayed by each sender that keeps some; a role that is not listed wants none.
    #[serde(deserialize_with = "with_patterns")]
    pub replays: BTreeMap<RoleName, u32>,
    /// The versions at which the node's place last changed.
    pub placed: Placed,
    /// The members that the node failed to link to; traffic for them is routed over other nodes.
    pub unreachable: BTreeSet<NodeId>,
    /// Set if the node is attached to a daemon.
    pub attached: Option<Box<Attached>>,
    /// Roles and patterns that the node has received without a break since a registration that has ended, each with that registration.
    #[serde(deserialize_with = "with_patterns")]
    pub inherited: BTreeMap<RoleName, Registration>,
    /// Whether the node is a daemon that watches its processes, so that others need not probe them.
    pub is_watching: bool,
    /// The mesh secrets that the node trusts, the signing one first; empty if it has certificates, or is simulated.
    pub secrets: Vec<SecretId>,
    /// The roles that are not [`Readiness::Ready`], so that calls should go to other holders.
    pub unready: BTreeMap<RoleName, Readiness>,
    /// What the node tells operators. A simulated node tells nothing.
    pub vitals: Option<Box<Vitals>>,
}

/// What the record of an attached process adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attached {
    /// The one node to which the process keeps a link.
    pub daemon: NodeId,
    /// Whether it can have links to other nodes too.
    pub is_dialable: bool,
    /// The restriction in its certificate.
    #[serde(with = "may::published")]
    pub may: May,
}

impl Record {
    /// A record without roles or description.
    #[must_use]
    pub fn new(identity: Identity) -> Self {
        Record {
            identity,
            version: 1,
            site: String::new(),
            host: String::new(),
            service: Service::default(),
            labels: BTreeMap::new(),
            roles: BTreeMap::new(),
            replays: BTreeMap::new(),
            placed: Placed::default(),
            unreachable: BTreeSet::new(),
            attached: None,
            inherited: BTreeMap::new(),
            is_watching: false,
            secrets: Vec::new(),
            unready: BTreeMap::new(),
            vitals: None,
        }
    }

    /// Whether a process with a credential can attach to the node.
    #[must_use]
    pub fn accepts_credentials(&self) -> bool {
        self.attached.is_none() && !self.secrets.is_empty()
    }

    /// The node's daemon, if it is attached.
    #[must_use]
    pub fn daemon(&self) -> Option<NodeId> {
        self.attached.as_ref().map(|attached| attached.daemon)
    }

    /// The roles that the node may hold and send to.
    #[must_use]
    pub fn may(&self) -> &May {
        let attached = self.attached.as_ref();
        attached.map_or(&UNRESTRICTED, |attached| &attached.may)
    }

    /// The registration under which the node receives the multicasts to a role, scoped or not; `None` if it neither holds the role nor subscribes to it.
    #[must_use]
    pub fn registration(&self, role: &RoleName) -> Option<Registration> {
        let held = self.oldest_registration(&role.base())?;
        role.place().registration(self, held)
    }

    /// Whether the node is ready for calls to a role that it holds. For a pattern, one ready role that matches is enough.
    #[must_use]
    pub fn is_ready(&self, role: &RoleName) -> bool {
        if self.unready.is_empty() {
            return true;
        }
        let is_ready = |held: &RoleName| self.readiness(held) != Readiness::Unready;
        if role.is_pattern() {
            (self.roles.keys()).any(|held| role.matches(held) && is_ready(held))
        } else {
            is_ready(&role.base())
        }
    }

    /// Whether the node only watches a role that it holds. For a pattern, it has to watch every role that matches.
    #[must_use]
    #[inline]
    pub fn watches(&self, role: &RoleName) -> bool {
        if self.unready.is_empty() {
            return false;
        }
        let watches = |held: &RoleName| self.readiness(held) == Readiness::Watching;
        if role.is_pattern() {
            self.roles
                .keys()
                .filter(|held| role.matches(held))
                .all(watches)
        } else {
            watches(&role.base())
        }
    }

    pub(crate) fn readiness(&self, name: &RoleName) -> Readiness {
        self.unready.get(name).copied().unwrap_or(Readiness::Ready)
    }

    /// Checks every limit.
    ///
    /// # Errors
    /// [`RecordError`] names the first limit that is passed.
    pub fn check(&self) -> Result<(), RecordError> {
        self.check_parts()?;
        match self.encode().len() {
            bytes if bytes > RECORD_BYTES_MAX => Err(RecordError::TooLarge { bytes }),
            _ => Ok(()),
        }
    }

    fn check_parts(&self) -> Result<(), RecordError> {
        if self.names().any(RoleName::is_narrowed) {
            return Err(RecordError::Narrowed);
        }
        let roles = self.roles.len().max(self.replays.len());
        let roles = roles.max(self.inherited.len()).max(self.unready.len());
        if roles > ROLES_MAX {
            return Err(RecordError::TooManyRoles { roles });
        }
        if self.labels.len() > LABELS_MAX {
            return Err(RecordError::TooManyLabels {
                labels: self.labels.len(),
            });
        }
        if self.unreachable.len() > UNREACHABLE_MAX {
            return Err(RecordError::TooManyUnreachable {
                nodes: self.unreachable.len(),
            });
        }
        let texts = [&self.site, &self.host, &self.service.name];
        let labels = self.labels.iter().flat_map(|(key, value)| [key, value]);
        match texts
            .into_iter()
            .chain(labels)
            .find(|text| text.len() > LABEL_BYTES_MAX)
        {
            Some(text) => Err(RecordError::TextTooLong { bytes: text.len() }),
            None => Ok(()),
        }
    }

    /// The record in its wire format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let encoded = postcard::to_vec(self).expect("a record can be encoded");
        encoded.into()
    }

    /// Reads only the identity and the version of an encoded record.
    pub(crate) fn peek(bytes: &[u8]) -> Option<(Identity, u64)> {
        postcard::take_from_bytes(bytes).ok().map(|(head, _)| head)
    }

    /// Reads an encoded record; `None` if it is malformed or passes a limit.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > RECORD_BYTES_MAX {
            return None;
        }
        decode_whole::<Record>(bytes).filter(|record| record.check_parts().is_ok())
    }
}

/// Decodes a value that takes all of `bytes`; `None` if they are malformed.
pub(crate) fn decode_whole<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(value)
}

/// Which limit a record passes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// A scoped role, which a node holds because of where it is.
    #[error("a scoped role cannot be taken up: take up the role itself, and say where the node is")]
    Narrowed,
    /// More than [`ROLES_MAX`] roles.
    #[error("a node holds at most {ROLES_MAX} roles at once, and this would be {roles}")]
    TooManyRoles {
        /// How many.
        roles: usize,
    },
    /// More than [`LABELS_MAX`] labels.
    #[error("a node carries at most {LABELS_MAX} labels, and this would be {labels}")]
    TooManyLabels {
        /// How many.
        labels: usize,
    },
    /// More than [`UNREACHABLE_MAX`] members out of reach.
    #[error(
        "a node names at most {UNREACHABLE_MAX} members out of its reach, and these are {nodes}"
    )]
    TooManyUnreachable {
        /// How many.
        nodes: usize,
    },
    /// A site, host, service, label key or label value above [`LABEL_BYTES_MAX`] bytes.
    #[error(
        "site, host, service and labels have at most {LABEL_BYTES_MAX} bytes each, and this one has {bytes}"
    )]
    TextTooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The whole record is above [`RECORD_BYTES_MAX`].
    #[error(
        "a node's roles and labels have at most {RECORD_BYTES_MAX} bytes together, and these have {bytes}: use shorter names"
    )]
    TooLarge {
        /// Its size in bytes.
        bytes: usize,
    },
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    use super::*;
    use crate::Epoch;

    fn text() -> impl Strategy<Value = String> {
        proptest::string::string_regex("\\PC{0,12}").expect("a pattern")
    }

    fn identity() -> impl Strategy<Value = Identity> {
        let addr = (any::<std::net::IpAddr>(), any::<u16>());
        (any::<[u8; 32]>(), any::<u64>(), addr).prop_map(|(id, epoch, addr)| Identity {
            id: NodeId::from_bytes(id),
            epoch: Epoch(epoch),
            addr: addr.into(),
        })
    }

    fn record() -> impl Strategy<Value = Record> {
        let role = || {
            let name = proptest::string::string_regex("[a-z:-]{1,12}[*]?").expect("a pattern");
            name.prop_map(|name| RoleName::address(&name).expect("a role's name"))
        };
        let roles =
            proptest::collection::btree_map(role(), any::<u64>().prop_map(Registration), 0..5);
        let replays = proptest::collection::btree_map(role(), any::<u32>(), 0..5);
        let node = any::<[u8; 32]>().prop_map(NodeId::from_bytes);
        let unreachable = proptest::collection::btree_set(node, 0..3);
        let labels = proptest::collection::btree_map(text(), text(), 0..5);
        let service = (text(), any::<u32>());
        let service = service.prop_map(|(name, instance)| Service { name, instance });
        let parts = (
            identity(),
            any::<u64>(),
            text(),
            text(),
            service,
            labels,
            (roles, replays, any::<[u64; 4]>(), unreachable),
        );
        parts.prop_map(
            |(
                identity,
                version,
                site,
                host,
                service,
                labels,
                (roles, replays, placed, unreachable),
            )| Record {
                secrets: vec![SecretId([7; 4])],
                unready: (roles.keys().filter(|role| !role.is_pattern()))
                    .map(|role| (role.clone(), Readiness::Unready))
                    .collect(),
                inherited: roles.clone(),
                vitals: (version % 3 == 0).then(Box::default),
                is_watching: version % 5 == 0,
                identity,
                version,
                site,
                host,
                service,
                labels,
                roles,
                replays,
                placed: Placed {
                    site: placed[0],
                    host: placed[1],
                    service: placed[2],
                    instance: placed[3],
                },
                attached: unreachable.first().map(|&daemon| {
                    Box::new(Attached {
                        daemon,
                        is_dialable: version % 2 == 0,
                        may: May::parse(["log:*"]).unwrap(),
                    })
                }),
                unreachable,
            },
        )
    }

    #[test]
    fn the_format_is_that_of_the_protocol() {
        let mut runner = TestRunner::deterministic();
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for _ in 0..400 {
            let record = record().new_tree(&mut runner).expect("a record").current();
            for &byte in &record.encode() {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        assert_eq!(
            hash, 3_993_849_771_937_561_467,
            "records are written in another way, or others are drawn here: in the first case, raise the number in `PROTOCOL` (transport/src/version.rs), unless no release has it yet"
        );
    }

    #[test]
    fn a_guests_record_has_its_credential() {
        let id = crate::CredentialId::new([1; 11], 1);
        let rights = crate::Rights::new(["orders:*"], ["mail"]).unwrap();
        let credential = crate::CredentialInfo::new(id, "shop", rights).unwrap();
        let mut runner = TestRunner::deterministic();
        let mut record = record().new_tree(&mut runner).expect("a record").current();
        record.attached = Some(Box::new(Attached {
            daemon: record.identity.id,
            is_dialable: false,
            may: May::of_credential(credential),
        }));
        assert_eq!(Record::decode(&record.encode()), Some(record));
    }

    proptest! {
        #[test]
        fn a_record_is_read_as_it_was_written(record in record(), more in any::<u8>()) {
            let bytes = record.encode();
            prop_assert_eq!(Record::decode(&bytes), Some(record.clone()));
            prop_assert_eq!(Record::peek(&bytes), Some((record.identity, record.version)));
            prop_assert_eq!(Record::decode(&[&bytes[..], &[more]].concat()), None);
            prop_assert_eq!(Record::decode(&bytes[..bytes.len() - 1]), None);
        }

        #[test]
        fn rubbish_is_no_record_or_is_written_as_it_was_read(
            bytes in proptest::collection::vec(any::<u8>(), 0..120),
        ) {
            if let Some(record) = Record::decode(&bytes) {
                prop_assert_eq!(Record::decode(&record.encode()), Some(record));
            }
        }
    }
}
