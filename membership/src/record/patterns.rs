//! Pattern subscriptions: a node that has registered `orders:*` receives the multicasts of every role with that prefix.
//!
//! A flow has one member for each node, however many of the node's registrations match its role.
//! That member's registration is the oldest one that matches, and senders and the node itself derive it from the same record.
//! It must not change while any matching registration remains, or the remaining inboxes would lose the messages in flight.
//! So a registration that ends passes its number on, in [`Record::inherited`].
//!
//! A pattern is an entry of [`Record::roles`]. An *exact* pattern, such as `user:1**`, matches one role: its node gets the multicasts, and no calls.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::record::difference::RoleState;
use crate::{ROLES_MAX, Record, Registration, RoleName, RoleNameError};

/// The prefix of the library's own roles, which no subscription matches.
pub const INTERNAL_PREFIX: &str = "rolecast:";

pub(crate) const OBSERVER_PREFIX: &str = "rolecast:observer:";
pub(crate) const EXACT_SUFFIX: &str = "**";
pub(crate) const SHARED_SUFFIX: &str = "*+";
pub(crate) const ALONE_SUFFIX: &str = "*=";

impl RoleName {
    /// The pattern that matches only this role. A pattern stays as it is.
    #[doc(hidden)]
    #[must_use]
    pub fn to_pattern(&self) -> RoleName {
        if self.is_pattern() {
            return self.clone();
        }
        RoleName::unchecked(&format!("{self}{EXACT_SUFFIX}"))
    }

    /// The role of an exact pattern; `None` for any other name.
    #[doc(hidden)]
    #[must_use]
    pub fn only_match(&self) -> Option<RoleName> {
        RoleName::exact(self.as_str().strip_suffix(EXACT_SUFFIX)?).ok()
    }

    /// Parses a name that a node has registered: what [`RoleName::address`] takes, or an exact pattern.
    ///
    /// # Errors
    /// [`RoleNameError`] says what is wrong with it.
    #[doc(hidden)]
    pub fn registered(name: &str) -> Result<RoleName, RoleNameError> {
        match name.strip_suffix(EXACT_SUFFIX) {
            Some(role) => Ok(RoleName::exact(role)?.to_pattern()),
            None => RoleName::address(name),
        }
    }

    /// The role of the flow that the roles under this pattern share. This pattern and wider ones match it, and no program can name it.
    #[doc(hidden)]
    #[must_use]
    pub fn shared(&self) -> RoleName {
        let prefix = self.prefix().unwrap_or(self.as_str());
        RoleName::unchecked(&format!("{prefix}{SHARED_SUFFIX}"))
    }

    /// Undoes [`RoleName::shared`]; `None` for any other name.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn shared_by(&self) -> Option<RoleName> {
        let name = self.as_str();
        (name.ends_with(SHARED_SUFFIX)).then(|| RoleName::unchecked(&name[..name.len() - 1]))
    }

    /// The name that stands for the inboxes of this registered name alone, without those of wider patterns.
    #[doc(hidden)]
    #[must_use]
    pub fn alone(&self) -> RoleName {
        RoleName::unchecked(&format!("{self}{ALONE_SUFFIX}"))
    }

    /// Undoes [`RoleName::alone`]; `None` for any other name.
    #[doc(hidden)]
    #[must_use]
    pub fn alone_in(&self) -> Option<RoleName> {
        RoleName::registered(self.as_str().strip_suffix(ALONE_SUFFIX)?).ok()
    }

    /// The name that the observers of this role or pattern register.
    ///
    /// # Errors
    /// [`RoleNameError`] if that would be too long.
    #[doc(hidden)]
    pub fn observers(&self) -> Result<RoleName, RoleNameError> {
        if let Some(pattern) = self.shared_by() {
            return Ok(pattern.observers()?.shared());
        }
        RoleName::address(&format!("{OBSERVER_PREFIX}{self}"))
    }

    /// Undoes [`RoleName::observers`]; `None` for any other name.
    #[doc(hidden)]
    #[must_use]
    pub fn observed(&self) -> Option<RoleName> {
        let name = self.as_str().strip_prefix(OBSERVER_PREFIX)?;
        match self.shared_by() {
            Some(pattern) => Some(pattern.observed()?.shared()),
            None => RoleName::address(name).ok(),
        }
    }

    /// Whether this is a pattern whose subscribers receive the multicasts to `role`, in any scope.
    #[must_use]
    pub fn subscribes_to(&self, role: &RoleName) -> bool {
        self.matches(role) && !role.is_internal()
    }

    /// The entries of `map` whose keys are patterns that cover this role or pattern, widest first.
    ///
    /// This takes at most one lookup for each character of the name, however many patterns there are, and mostly two or three in all.
    pub fn patterns_in<'a, V>(
        &self,
        map: &'a BTreeMap<RoleName, V>,
    ) -> impl Iterator<Item = (&'a RoleName, &'a V)> {
        let may_match = !map.is_empty() && !self.is_internal();
        let name = if may_match { self.as_str() } else { "" };
        let end = name.bytes().position(|byte| matches!(byte, b' ' | b'*'));
        let (name, rest) = name.split_at(end.unwrap_or(name.len()));
        let mut is_exact_due = may_match && (!rest.starts_with('*') || rest == EXACT_SUFFIX);
        // Unless the name has a character below the star, its wider patterns sort first.
        // The key that follows one pattern then shows which of the next ones cannot exist.
        let are_sorted = name.bytes().all(|byte| byte > b'*');
        let mut pattern = String::new();
        let mut prefix_bytes = 1;
        std::iter::from_fn(move || {
            loop {
                let mut ends = prefix_bytes..=name.len();
                let Some(end) = ends.find(|end| name.is_char_boundary(*end)) else {
                    // The last pattern had the whole name as its prefix.
                    pattern.push('*');
                    let is_due = std::mem::take(&mut is_exact_due);
                    return is_due.then(|| map.get_key_value(pattern.as_str()))?;
                };
                pattern.clear();
                pattern.reserve(name.len() + 1);
                pattern.push_str(&name[..end]);
                pattern.push('*');
                prefix_bytes = end + 1;
                let from = (Bound::Included(pattern.as_str()), Bound::Unbounded);
                let next = map.range::<str, _>(from).next();
                if next.is_some_and(|(key, _)| key.as_str() == pattern) {
                    return next;
                }
                if are_sorted {
                    let pairs = next?.0.as_str().bytes().zip(name.bytes());
                    let shared = pairs.take_while(|(left, right)| left == right).count();
                    if shared < end {
                        return None;
                    }
                    prefix_bytes = prefix_bytes.max(shared);
                }
            }
        })
    }

    /// Whether the name belongs to the library, so that no pattern subscriber gets its messages.
    #[doc(hidden)]
    #[must_use]
    pub fn is_internal(&self) -> bool {
        let name = self.as_str();
        name.starts_with(INTERNAL_PREFIX) || name.starts_with('*')
    }
}

impl Record {
    /// The registration under which the node receives multicasts to a role without a scope, as a holder or as a subscriber.
    #[must_use]
    pub fn oldest_registration(&self, name: &RoleName) -> Option<Registration> {
        let live = oldest_in(&self.roles, name)?;
        Some(oldest_in(&self.inherited, name).map_or(live, |inherited| inherited.min(live)))
    }

    /// The states that change when a role or a pattern is dropped. Every role that the node still receives keeps its registration.
    pub(crate) fn states_without(&self, dropped: &RoleName) -> BTreeMap<RoleName, RoleState> {
        let covered = covered_by(dropped, &self.roles).chain(covered_by(dropped, &self.inherited));
        let mut room = ROLES_MAX.saturating_sub(self.inherited.len());
        let mut states = BTreeMap::new();
        for name in BTreeSet::from_iter(covered) {
            let before = self.state(name);
            let remaining = matching(&self.roles, name).filter(|(held, _)| *held != dropped);
            let live = remaining.map(|(_, registration)| *registration).min();
            let since = self.oldest_registration(name);
            let mut inherited = since.filter(|since| live.is_some_and(|live| *since < live));
            if inherited.is_some() && before.inherited.is_none() {
                // Without room, senders see the remaining registration as a new one, and report what was in flight as lost.
                inherited = inherited.filter(|_| room > 0);
                room = room.saturating_sub(1);
            }
            let held = before.held.filter(|_| name != dropped);
            let after = RoleState { held, inherited };
            if after != before {
                states.insert(name.clone(), after);
            }
        }
        states
    }
}

type Registrations = BTreeMap<RoleName, Registration>;

/// The entries of `map` for this name, and for the patterns that cover it.
fn matching<'a>(
    map: &'a Registrations,
    name: &RoleName,
) -> impl Iterator<Item = (&'a RoleName, &'a Registration)> {
    let own = map.get_key_value(name);
    own.into_iter().chain(name.patterns_in(map))
}

/// The oldest registration in `map` of this name, or of a pattern that covers it.
fn oldest_in(map: &Registrations, name: &RoleName) -> Option<Registration> {
    matching(map, name).map(|(_, since)| *since).min()
}

/// The keys of `map` that are this role, or that this pattern covers.
fn covered_by<'a>(
    name: &'a RoleName,
    map: &'a Registrations,
) -> impl Iterator<Item = &'a RoleName> {
    let first = Bound::Included(name.prefix().unwrap_or(name.as_str()));
    let keys = map.range::<str, _>((first, Bound::Unbounded));
    keys.map(|(key, _)| key)
        .take_while(move |key| match name.prefix() {
            Some(prefix) => key.as_str().starts_with(prefix),
            None => *key == name,
        })
        .filter(move |key| {
            !name.as_str().ends_with(EXACT_SUFFIX) || *key == name || name.matches(key)
        })
}

/// For `deserialize_with`: a map whose keys may be patterns. A [`RoleName`] by itself is never read as a pattern.
pub(super) fn with_patterns<'de, D, V>(deserializer: D) -> Result<BTreeMap<RoleName, V>, D::Error>
where
    D: Deserializer<'de>,
    V: Deserialize<'de>,
{
    let entries = BTreeMap::<&str, V>::deserialize(deserializer)?;
    let parse = |(text, value)| {
        let name = RoleName::parse_any(text).or_else(|_| RoleName::registered(text));
        Ok((name.map_err(D::Error::custom)?, value))
    };
    entries.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Epoch, Identity, NodeId};

    const NAMES: [&str; 11] = [
        "a*", "ab*", "abc*", "ac*", "ab", "abc", "acé", "b", "a**", "ab**", "b**",
    ];
    const ROLES: [&str; 8] = ["a", "ab", "abc", "abcd", "abd", "acé", "ad", "b"];

    fn name(text: &str) -> RoleName {
        RoleName::registered(text).unwrap()
    }

    fn record(names: &[&str]) -> Record {
        let mut record = Record::new(Identity {
            id: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            addr: ([127, 0, 0, 1], 7400).into(),
        });
        let registrations = (2..).map(Registration);
        record.roles = names.iter().map(|n| name(n)).zip(registrations).collect();
        record
    }

    proptest! {
        #[test]
        fn the_patterns_of_a_name_are_those_with_its_prefixes(
            keys in prop::collection::vec("[aéè#]{1,3}[*]{0,2}", 0..30),
            sought in "[aéè#]{1,4}",
        ) {
            let map = BTreeMap::from_iter(keys.iter().map(|key| (name(key), ())));
            let sought = name(&sought);
            let mut expected = Vec::from_iter(map.keys().filter(|key| key.matches(&sought)));
            expected.sort_by_key(|key| key.as_str().len());
            let found = Vec::from_iter(sought.patterns_in(&map).map(|(key, ())| key));
            prop_assert_eq!(found, expected);
        }

        /// The model gives a role the version since which some registration has matched it without a break.
        #[test]
        fn a_role_keeps_its_registration_while_anything_matches_it(
            toggles in prop::collection::vec(0..NAMES.len(), 0..40),
        ) {
            let mut record = record(&[]);
            let mut model = BTreeMap::new();
            for (version, toggled) in (2..).zip(toggles) {
                let toggled = name(NAMES[toggled]);
                let is_held = record.roles.contains_key(&toggled);
                if is_held {
                    for (name, state) in record.states_without(&toggled) {
                        record.set_state(&name, state);
                    }
                } else {
                    record.roles.insert(toggled, Registration(version));
                }
                for role in ROLES.map(name) {
                    if record.roles.keys().any(|held| *held == role || held.matches(&role)) {
                        model.entry(role.clone()).or_insert(Registration(version));
                    } else {
                        model.remove(&role);
                    }
                    prop_assert_eq!(record.oldest_registration(&role), model.get(&role).copied());
                }
                prop_assert!(!record.roles.is_empty() || record.inherited.is_empty());
                prop_assert_eq!(Record::decode(&record.encode()), Some(record.clone()));
            }
        }
    }

    #[test]
    fn an_exact_pattern_matches_one_role_and_is_no_address() {
        let pattern = name("user:1").to_pattern();
        let record = record(&[pattern.as_str()]);
        for (role, is_matched) in [("user:1", true), ("user:17", false), ("user:", false)] {
            assert_eq!(record.registration(&name(role)).is_some(), is_matched);
        }
        assert_eq!(pattern.only_match(), Some(name("user:1")));
        assert_eq!(
            RoleName::address(pattern.as_str()),
            Err(RoleNameError::Star)
        );
    }

    #[test]
    fn a_pattern_matches_no_internal_role_and_no_broadcast() {
        let record = record(&["r*"]);
        assert!(record.registration(&name("resize")).is_some());
        for role in [name("rolecast:worker:resize"), RoleName::everyone()] {
            assert_eq!(record.registration(&role), None);
        }
    }
}
