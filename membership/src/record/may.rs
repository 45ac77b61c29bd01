//! The roles to which a process is restricted.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::RoleName;
use crate::record::credential::{CredentialInfo, Right};
use crate::record::patterns::{EXACT_SUFFIX, OBSERVER_PREFIX};

/// The roles that a process may hold and send to; by default all.
///
/// ```
/// # use rolecast_membership::{May, RoleName};
/// let may = May::parse(["resize", "log:*"])?;
/// assert!(may.send_to(&RoleName::new("log:errors")?));
/// assert!(!may.hold(&RoleName::new("db")?));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Its serde form is the list of roles, which the daemon stores. A record has the whole restriction, with a guest's credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Option<Vec<String>>", into = "Option<Vec<String>>")]
pub struct May {
    /// A guest has an empty list.
    roles: Option<Arc<[RoleName]>>,
    credential: Option<Arc<CredentialInfo>>,
}

impl May {
    /// No restriction.
    pub const ALL: May = May {
        roles: None,
        credential: None,
    };

    /// The restriction of a guest: a process that has this credential.
    #[must_use]
    pub fn of_credential(credential: CredentialInfo) -> Self {
        May {
            credential: Some(Arc::new(credential)),
            ..May::nothing()
        }
    }

    /// The credential of a guest.
    #[must_use]
    pub fn credential(&self) -> Option<&CredentialInfo> {
        self.credential.as_deref()
    }

    /// Whether the process has a credential, and so may speak only for itself.
    #[must_use]
    pub fn is_guest(&self) -> bool {
        self.credential.is_some()
    }

    /// Reads roles and patterns such as `log:*`; `*` alone allows everything.
    ///
    /// # Errors
    /// A sentence that names the entry at fault.
    pub fn parse<T: AsRef<str>>(entries: impl IntoIterator<Item = T>) -> Result<Self, String> {
        let read = |entry: T| {
            let entry = entry.as_ref();
            RoleName::address(entry).map_err(|why| format!("{entry:?}: {why}"))
        };
        let roles: Vec<RoleName> = entries.into_iter().map(read).collect::<Result<_, _>>()?;
        if roles.len() > ENTRIES_MAX {
            return Err(format!(
                "there are more than {ENTRIES_MAX} roles: use patterns such as \"log:*\""
            ));
        }
        let is_all = roles.contains(&RoleName::everyone());
        Ok(May {
            roles: (!is_all).then(|| roles.into()),
            credential: None,
        })
    }

    /// A restriction to no role at all.
    #[must_use]
    pub fn nothing() -> Self {
        May {
            roles: Some(Arc::new([])),
            credential: None,
        }
    }

    /// The roles and patterns; `None` if there is no restriction.
    #[must_use]
    pub fn entries(&self) -> Option<&[RoleName]> {
        self.roles.as_deref()
    }

    /// Whether there is no restriction.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.roles.is_none()
    }

    /// Whether the process may send to a role. Every process may query the electors and the keepers, which check what it asks for.
    #[must_use]
    pub fn send_to(&self, role: &RoleName) -> bool {
        let is_seat = |prefix: &&str| role.as_str().starts_with(prefix);
        self.covers(Right::Send, role) || [ELECTOR_PREFIX, KEEPER_PREFIX].iter().any(is_seat)
    }

    /// Whether the process may hold a role. Every process receives broadcasts.
    #[must_use]
    pub fn hold(&self, role: &RoleName) -> bool {
        self.covers(Right::Hold, role) || role.base() == RoleName::everyone()
    }

    /// Whether `other` allows all that this allows.
    #[must_use]
    pub fn is_within(&self, other: &May) -> bool {
        match (self.credential(), other.credential()) {
            (Some(own), Some(other)) => return own.rights.are_within(&other.rights),
            (Some(_), None) => return other.is_all(),
            (None, Some(_)) => return false,
            (None, None) => {}
        }
        let each = |roles: &[RoleName]| roles.iter().all(|role| other.covers(Right::Hold, role));
        other.is_all() || self.entries().is_some_and(each)
    }

    /// The name that a restriction has to cover for this role.
    #[must_use]
    pub fn subject_of(role: &RoleName) -> String {
        subject(role.base().as_str()).0.to_owned()
    }

    fn covers(&self, right: Right, role: &RoleName) -> bool {
        let Some(entries) = self.entries() else {
            return true;
        };
        let base = role.base();
        let (name, is_consumer) = subject(base.as_str());
        if let Some(CredentialInfo { rights, .. }) = self.credential() {
            return match right {
                // Workers report to the dispatcher.
                Right::Send if base.as_str().starts_with(DISPATCHER_PREFIX) => {
                    rights.allow(Right::Send, name) || rights.allow(Right::Hold, name)
                }
                // Only keepers hand out kept messages.
                Right::Send if is_consumer => false,
                right => rights.allow(right, name),
            };
        }
        entries.iter().any(|entry| match entry.prefix() {
            Some(prefix) => name.starts_with(prefix),
            None => name == entry.as_str(),
        })
    }
}

/// The library's roles for a queue, an on-demand start or observers count as the name that they end with, and an exact pattern as its role. Also returns whether it is a consumer's queue.
fn subject(role: &str) -> (&str, bool) {
    let role = role.strip_suffix(EXACT_SUFFIX).unwrap_or(role);
    let inner = SERVING_PREFIXES
        .iter()
        .find_map(|prefix| role.strip_prefix(prefix));
    match inner.and_then(|name| name.strip_prefix(CONSUMER_PREFIX)?.split_once(':')) {
        Some((_, role)) => (role, true),
        None => (inner.unwrap_or(role), false),
    }
}

impl TryFrom<Option<Vec<String>>> for May {
    type Error = String;

    fn try_from(entries: Option<Vec<String>>) -> Result<Self, String> {
        entries.map_or(Ok(May::ALL), May::parse)
    }
}

impl From<May> for Option<Vec<String>> {
    fn from(may: May) -> Self {
        Some(may.entries()?.iter().map(ToString::to_string).collect())
    }
}

/// For `serde(with)`: a restriction in a record.
pub(super) mod published {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{CredentialInfo, May};

    #[derive(Serialize, Deserialize)]
    enum Restriction {
        Roles(Option<Vec<String>>),
        Credential(CredentialInfo),
    }

    pub(crate) fn serialize<S: Serializer>(may: &May, serializer: S) -> Result<S::Ok, S::Error> {
        let restriction = match may.credential() {
            Some(credential) => Restriction::Credential(credential.clone()),
            None => Restriction::Roles(may.clone().into()),
        };
        restriction.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<May, D::Error> {
        match Restriction::deserialize(deserializer)? {
            Restriction::Roles(roles) => May::try_from(roles).map_err(D::Error::custom),
            Restriction::Credential(credential) => Ok(May::of_credential(credential)),
        }
    }
}

impl fmt::Display for May {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entries() {
            None => f.write_str("*"),
            Some([]) => f.write_str("no role"),
            Some(roles) => {
                let names: Vec<&str> = roles.iter().map(RoleName::as_str).collect();
                f.write_str(&names.join(", "))
            }
        }
    }
}

impl RoleName {
    /// Whether this is the role of an elector or a dispatcher, which keep answering while their node's program finishes its work.
    ///
    /// A caller may take a call to a stopping node for not sent. The queries to these roles are safe to repeat.
    #[cold]
    #[must_use]
    pub fn is_served_while_stopping(&self) -> bool {
        let name = self.as_str();
        name.starts_with(ELECTOR_PREFIX) || name.starts_with(DISPATCHER_PREFIX)
    }
}

pub(crate) static UNRESTRICTED: May = May::ALL;
/// The list is in a certificate and in a record.
const ENTRIES_MAX: usize = 64;
const ELECTOR_PREFIX: &str = "rolecast:elector:";
/// The prefix of a keeper's role; the seat follows.
pub const KEEPER_PREFIX: &str = "rolecast:keeper:";
/// The prefix of the queue of a named consumer of kept messages; its name, a colon and the role follow.
pub const CONSUMER_PREFIX: &str = "rolecast:kept:";
/// The prefix of a worker's role; the name of the queue follows.
pub const WORKER_PREFIX: &str = "rolecast:worker:";
/// The prefix of a dispatcher's role; the name of the queue follows.
pub const DISPATCHER_PREFIX: &str = "rolecast:dispatcher:";
/// The prefix of the role that a client holds while no dispatcher knows of its jobs; the name of the queue follows.
///
/// No restriction covers it, so a restricted process does not hold it.
pub const BACKLOG_PREFIX: &str = "rolecast:backlog:";
/// The prefix of the role that a daemon holds for a role whose program it would start; that role follows.
pub const START_PREFIX: &str = "rolecast:start:";
/// The prefix of the role that a daemon holds for a node that it is about to stop as idle; the node's id follows.
pub const STOP_PREFIX: &str = "rolecast:stop:";
const SERVING_PREFIXES: [&str; 4] = [
    WORKER_PREFIX,
    DISPATCHER_PREFIX,
    START_PREFIX,
    OBSERVER_PREFIX,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restriction_covers_its_roles_their_scopes_and_their_queues() {
        let may = May::parse(["resize", "log:*"]).unwrap();
        for (role, hold, send) in [
            ("resize", true, true),
            ("resize [site=ams]", true, true),
            ("resizer", false, false),
            ("log:errors", true, true),
            ("log:e*", true, true),
            ("lo*", false, false),
            ("rolecast:worker:resize", true, true),
            ("rolecast:dispatcher:db", false, false),
            ("rolecast:start:db", false, false),
            ("rolecast:elector:1", false, true),
            ("rolecast:host", false, false),
            ("*", true, false),
            ("*service", false, false),
        ] {
            let name = RoleName::parse_any(role)
                .or(RoleName::address(role))
                .unwrap();
            assert_eq!(
                (may.hold(&name), may.send_to(&name)),
                (hold, send),
                "{role}"
            );
        }
    }

    #[test]
    fn a_credential_has_separate_rights_and_none_to_the_librarys_roles() {
        let may = |send: &[&str], hold: &[&str]| {
            let id = crate::CredentialId::new([1; 11], 1);
            let rights = crate::Rights::new(send, hold);
            May::of_credential(CredentialInfo::new(id, "shop", rights.unwrap()).unwrap())
        };
        let shop = may(&["orders:*"], &["mail"]);
        let wide = may(&["*"], &["r*", "*"]);
        for (may, role, hold, send) in [
            (&shop, "orders:new", false, true),
            (&shop, "mail [site=ams]", true, false),
            (&shop, "rolecast:worker:orders:new", false, true),
            (&shop, "rolecast:worker:mail", true, false),
            (&shop, "rolecast:dispatcher:mail", true, true),
            (&shop, "rolecast:worker:rolecast:kept:a:mail", true, false),
            (
                &shop,
                "rolecast:worker:rolecast:kept:a:orders:new",
                false,
                false,
            ),
            (&shop, "*", true, false),
            (&wide, "*", true, true),
            (&wide, "rolecast:elector:1", false, true),
            (&wide, "rolecast:keeper:1", false, true),
            (&wide, "rolecast:host", false, false),
        ] {
            let name = RoleName::parse_any(role).unwrap();
            assert_eq!(
                (may.hold(&name), may.send_to(&name)),
                (hold, send),
                "{role}"
            );
        }
        assert!(shop.is_within(&wide) && !wide.is_within(&shop) && !May::ALL.is_within(&wide));
        assert_eq!(Option::<Vec<String>>::from(wide), Some(Vec::new()));
    }

    #[test]
    fn a_restriction_is_within_wider_ones_only() {
        let may = |entries: &[&str]| May::parse(entries).unwrap();
        assert!(may(&["log:a*", "db"]).is_within(&may(&["db", "log:*"])));
        assert!(!may(&["log:*"]).is_within(&may(&["log:a*"])));
        assert!(!May::ALL.is_within(&may(&["db"])));
        assert_eq!(may(&["db", "*"]), May::ALL);
        assert!(May::parse(["two words"]).unwrap_err().contains("two words"));
    }
}
