//! Scoped roles, which address the holders of a role in one place.
//!
//! A *scoped* role, such as `news [site=ams]`, is a role of its own that is never taken up directly.
//! A node that holds `news` and is in `ams` holds it too, from the version of its record at which both became true.
//! Every guarantee for a role therefore applies to a scoped role, and a node that changes its site drops some scoped roles and takes up others.
//! The name contains a space, so that it cannot collide with a program's role.

use std::fmt::Write as _;

use crate::record::patterns::{ALONE_SUFFIX, EXACT_SUFFIX, SHARED_SUFFIX};
use crate::record::{LABEL_BYTES_MAX, RoleName, RoleNameError};
use crate::{NodeId, Record, Registration};

/// A filter on the location of nodes; a field that is `None` matches every node.
///
/// ```
/// # use rolecast_membership::{Place, RoleName};
/// let ams = Place { site: Some("ams".into()), ..Place::default() };
/// let news: RoleName = "news".parse()?;
/// let there = news.narrowed(&ams)?;
/// assert_eq!(there.as_str(), "news [site=ams]");
/// assert_eq!((there.base(), there.place()), (news, ams));
/// # Ok::<(), rolecast_membership::RoleNameError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Only this node.
    pub node: Option<NodeId>,
    /// Nodes in this site.
    pub site: Option<String>,
    /// Nodes on this host.
    pub host: Option<String>,
    /// Nodes of this service.
    pub service: Option<String>,
    /// Nodes with this instance number.
    pub instance: Option<u32>,
}

/// The versions of a record at which each part of its node's place last changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Placed {
    /// The last change of the site.
    pub site: u64,
    /// The last change of the host.
    pub host: u64,
    /// The last change of the service.
    pub service: u64,
    /// The last change of the instance number.
    pub instance: u64,
}

impl Place {
    /// Whether the place matches every node.
    #[must_use]
    pub fn is_anywhere(&self) -> bool {
        *self == Place::default()
    }

    /// Whether the node with this record is in the place.
    #[must_use]
    pub fn holds(&self, record: &Record) -> bool {
        fn allows<T: PartialEq + ?Sized>(wanted: Option<&T>, is: &T) -> bool {
            wanted.is_none_or(|wanted| wanted == is)
        }
        allows(self.node.as_ref(), &record.identity.id)
            && allows(self.site.as_deref(), &record.site)
            && allows(self.host.as_deref(), &record.host)
            && allows(self.service.as_deref(), &record.service.name)
            && allows(self.instance.as_ref(), &record.service.instance)
    }

    /// The node's registration of the scoped role, given its registration `held` of the base role; `None` if the node is elsewhere.
    #[must_use]
    pub fn registration(&self, record: &Record, held: Registration) -> Option<Registration> {
        let Placed {
            site,
            host,
            service,
            instance,
        } = record.placed;
        let since = [
            self.site.as_ref().map(|_| site),
            self.host.as_ref().map(|_| host),
            self.service.as_ref().map(|_| service),
            self.instance.map(|_| instance),
        ];
        let since = since.into_iter().flatten().max().unwrap_or(0);
        self.holds(record).then(|| held.max(Registration(since)))
    }

    /// Merges two places; `self` wins where both name a field.
    #[must_use]
    pub fn over(self, other: Place) -> Place {
        Place {
            node: self.node.or(other.node),
            site: self.site.or(other.site),
            host: self.host.or(other.host),
            service: self.service.or(other.service),
            instance: self.instance.or(other.instance),
        }
    }

    fn check(&self) -> Result<(), RoleNameError> {
        let texts = [&self.site, &self.host, &self.service];
        let longest = texts.into_iter().flatten().map(String::len).max();
        match longest {
            Some(bytes) if bytes > LABEL_BYTES_MAX => Err(RoleNameError::PlaceTooLong { bytes }),
            _ => Ok(()),
        }
    }

    /// The part of a scoped role's name after the space.
    fn write(&self) -> String {
        let node = self.node.map(|node| node.to_hex());
        let instance = self.instance.map(|instance| instance.to_string());
        let named = [
            (KEYS[0], node.as_deref()),
            (KEYS[1], self.site.as_deref()),
            (KEYS[2], self.host.as_deref()),
            (KEYS[3], self.service.as_deref()),
            (KEYS[4], instance.as_deref()),
        ];
        let named = named
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", escape(value?))));
        format!("[{}]", named.collect::<Vec<_>>().join(SEPARATOR))
    }

    /// Parses the output of `write`; `None` for any other text.
    fn read(text: &str) -> Option<Self> {
        let place = Place::parse(text)?;
        // Each place has exactly one name.
        (place.write() == text && place.check().is_ok()).then_some(place)
    }

    /// As `read`, but also accepts text that is not canonical.
    fn parse(text: &str) -> Option<Self> {
        let mut place = Place::default();
        let named = text.strip_prefix('[')?.strip_suffix(']')?;
        for part in named.split(SEPARATOR) {
            let (key, value) = part.split_once('=')?;
            let value = unescape(value)?;
            match KEYS.iter().position(|known| *known == key)? {
                0 => place.node = Some(value.parse().ok()?),
                1 => place.site = Some(value),
                2 => place.host = Some(value),
                3 => place.service = Some(value),
                _ => place.instance = Some(value.parse().ok()?),
            }
        }
        Some(place)
    }
}

impl RoleName {
    /// The scoped role that the holders of this role in `place` also hold.
    ///
    /// A role that is already scoped is scoped further; `place` wins where both name a field.
    ///
    /// ```
    /// # use rolecast_membership::{Place, RoleName, RoleNameError};
    /// let ams = Place { site: Some("ams".into()), ..Place::default() };
    /// let news = RoleName::new("news")?.narrowed(&ams)?;
    /// assert_eq!(news.to_string(), "news [site=ams]");
    /// # Ok::<(), RoleNameError>(())
    /// ```
    ///
    /// # Errors
    /// [`RoleNameError::PlaceTooLong`]: a name in the place is longer than a record allows.
    pub fn narrowed(&self, place: &Place) -> Result<RoleName, RoleNameError> {
        place.check()?;
        let place = place.clone().over(self.place());
        let base = self.base();
        Ok(if place.is_anywhere() {
            base
        } else {
            RoleName::unchecked(&format!("{base} {}", place.write()))
        })
    }

    /// Parses the address of a message: a role, or a pattern that ends with `*` and matches every role with that prefix.
    ///
    /// A sender reaches the holders of the matching roles with a pattern, and a node that takes one up subscribes to their multicasts.
    ///
    /// ```
    /// # use rolecast_membership::{RoleName, RoleNameError};
    /// let lists = RoleName::address("user-list:*")?;
    /// let listener = RoleName::new("user-list:listener")?;
    /// assert!(lists.is_pattern() && lists.matches(&listener));
    /// assert_eq!(RoleName::address("*")?, RoleName::everyone());
    /// assert_eq!(RoleName::address("*:listener"), Err(RoleNameError::Star));
    /// assert_eq!(RoleName::address("**"), Err(RoleNameError::Star));
    /// # Ok::<(), RoleNameError>(())
    /// ```
    ///
    /// # Errors
    /// [`RoleNameError`] says what is wrong with it.
    pub fn address(address: &str) -> Result<RoleName, RoleNameError> {
        match address.strip_suffix('*') {
            // One star alone means every node, and two mean nothing.
            Some("*") => Err(RoleNameError::Star),
            Some(prefix) if !prefix.is_empty() => {
                RoleName::new(prefix)?;
                Ok(RoleName::unchecked(address))
            }
            _ => RoleName::new(address),
        }
    }

    /// Whether this is a pattern, which matches every role with its prefix.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.prefix().is_some()
    }

    /// The prefix of a pattern; `None` for a role.
    #[must_use]
    pub fn prefix(&self) -> Option<&str> {
        let name = self.as_str();
        // Every call asks this. A scope ends with a bracket.
        if !matches!(name.as_bytes().last(), Some(b'*' | b']')) {
            return None;
        }
        let name = name.split_once(' ').map_or(name, |(base, _)| base);
        let prefix = name.strip_suffix('*').filter(|prefix| !prefix.is_empty())?;
        Some(prefix.strip_suffix('*').unwrap_or(prefix))
    }

    /// Whether this is a pattern that matches `role`.
    #[must_use]
    pub fn matches(&self, role: &RoleName) -> bool {
        let rest = (self.prefix()).and_then(|prefix| role.as_str().strip_prefix(prefix));
        rest.is_some_and(|rest| {
            (rest.is_empty() || rest.starts_with(' ') || !self.as_str().ends_with(EXACT_SUFFIX))
                && !role.is_pattern()
        })
    }

    /// Whether it is scoped to a place.
    #[must_use]
    pub fn is_narrowed(&self) -> bool {
        self.split_scope().is_some()
    }

    /// The role without its scope, which is the one that a node takes up.
    #[must_use]
    pub fn base(&self) -> RoleName {
        match self.split_scope() {
            Some((base, _)) => RoleName::unchecked(base),
            None => self.clone(),
        }
    }

    /// The place that it is scoped to.
    #[must_use]
    pub fn place(&self) -> Place {
        let place = self.split_scope().map(|(_, place)| place);
        let place = place.map(|place| Place::parse(place).expect("the name was checked"));
        place.unwrap_or_default()
    }

    /// The base and the scope of a scoped role. Most names need no search, because a scope ends with a bracket.
    fn split_scope(&self) -> Option<(&str, &str)> {
        let name = self.as_str();
        name.ends_with(']').then(|| name.split_once(' '))?
    }

    /// Whether this role is `base`, or `base` with a scope.
    #[must_use]
    pub fn is_within(&self, base: &RoleName) -> bool {
        let rest = self.as_str().strip_prefix(base.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    }

    /// Parses a name from a peer, which may be scoped or reserved.
    pub(crate) fn parse_any(name: &str) -> Result<RoleName, RoleNameError> {
        if let Some(prefix) = name.strip_suffix(SHARED_SUFFIX) {
            return RoleName::exact(prefix).map(|_| RoleName::unchecked(name));
        }
        if let Some(registered) = name.strip_suffix(ALONE_SUFFIX) {
            return Ok(RoleName::registered(registered)?.alone());
        }
        let (base, place) = match name.split_once(' ') {
            Some((base, place)) => (base, Some(place)),
            None => (name, None),
        };
        let role = match RoleName::new(base) {
            Err(RoleNameError::Star) if base == RoleName::service().as_str() => RoleName::service(),
            role => role?,
        };
        match place {
            None => Ok(role),
            Some(place) if Place::read(place).is_some() => Ok(RoleName::unchecked(name)),
            Some(_) => Err(RoleNameError::BadCharacter { character: ' ' }),
        }
    }
}

/// The keys of a place, in the order in which they are written.
const KEYS: [&str; 5] = ["node", "site", "host", "service", "instance"];
const SEPARATOR: &str = ", ";

/// Percent-encodes the characters that are special in a scoped name or forbidden in any name.
fn escape(value: &str) -> String {
    let mut escaped = String::with_capacity(value.len());
    for c in value.chars() {
        if c.is_whitespace() || c.is_control() || "%,[]".contains(c) {
            let mut bytes = [0; 4];
            for byte in c.encode_utf8(&mut bytes).bytes() {
                write!(escaped, "%{byte:02x}").expect("a string takes everything");
            }
        } else {
            escaped.push(c);
        }
    }
    escaped
}

fn unescape(value: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(value.len());
    let mut rest = value.bytes();
    while let Some(byte) = rest.next() {
        let byte = match byte {
            b'%' => {
                let digits = [rest.next()?, rest.next()?];
                u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
            }
            byte => byte,
        };
        bytes.push(byte);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Epoch, Identity};

    fn place() -> impl Strategy<Value = Place> {
        let text = || proptest::option::of("\\PC{0,8}|[ ,=%\\[\\]\n]{0,6}");
        let node = proptest::option::of(any::<[u8; 32]>().prop_map(NodeId::from_bytes));
        let place = (node, text(), text(), text(), any::<Option<u32>>());
        place.prop_map(|(node, site, host, service, instance)| Place {
            node,
            site,
            host,
            service,
            instance,
        })
    }

    proptest! {
        #[test]
        fn a_scoped_role_gives_back_its_base_and_place(place in place()) {
            let base = RoleName::new("user-list:listener").expect("a good name");
            let role = base.narrowed(&place).expect("a place that may be");
            prop_assert_eq!(role.base(), base.clone());
            prop_assert_eq!(role.is_narrowed(), !place.is_anywhere());
            prop_assert!(role.is_within(&base) && !RoleName::new("user-list").expect("a name").is_within(&role));
            prop_assert_eq!(RoleName::parse_any(role.as_str()), Ok(role.clone()));
            prop_assert_eq!(role.place(), place);
            prop_assert!(!role.is_narrowed() || RoleName::new(role.as_str()).is_err());
        }

        #[test]
        fn whatever_a_peer_calls_a_role_has_one_name(name in "[a-z*]{1,3}( \\[.{0,20}\\])?|.{0,30}") {
            if let Ok(role) = RoleName::parse_any(&name) {
                let again = role.base().narrowed(&role.place()).expect("it was checked");
                prop_assert_eq!(again.as_str(), name);
            }
        }
    }

    #[test]
    fn a_node_holds_a_scoped_role_since_it_is_there() {
        let identity = Identity {
            id: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            addr: ([127, 0, 0, 1], 7400).into(),
        };
        let mut record = Record::new(identity);
        record.site = "ams".into();
        record.placed.site = 7;
        record.placed.host = 9;
        let site = |site: &str| Place {
            site: Some(site.into()),
            ..Place::default()
        };
        assert_eq!(
            site("ams").registration(&record, Registration(3)),
            Some(Registration(7))
        );
        assert_eq!(
            site("ams").registration(&record, Registration(8)),
            Some(Registration(8))
        );
        assert_eq!(site("fra").registration(&record, Registration(8)), None);
        let host = Place {
            host: Some(String::new()),
            ..site("ams")
        };
        assert_eq!(
            host.registration(&record, Registration(8)),
            Some(Registration(9))
        );
        assert_eq!(
            Place::default().registration(&record, Registration(3)),
            Some(Registration(3))
        );
    }
}
