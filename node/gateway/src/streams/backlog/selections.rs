//! Finds the logs that want a multicast, without asking each one.

use std::borrow::Cow;

use rolecast::internal::FilterIndex;
use rolecast::{Headers, RoleName};

use crate::streams::event::Selection;

/// The index treats a message's role as a header with this name, which no real header can have.
const ROLE: &str = ":role";

/// The keys of logs, by their selections.
#[derive(Default)]
pub(super) struct Selections(FilterIndex<u64>);

impl Selections {
    pub(super) fn insert(&mut self, log: u64, selection: &Selection) {
        let within = within(selection);
        self.0.insert(log, conditions(selection, within.as_deref()));
    }

    pub(super) fn remove(&mut self, log: u64, selection: &Selection) {
        let within = within(selection);
        self.0.remove(log, conditions(selection, within.as_deref()));
    }

    /// All logs whose selections accept such a multicast, and possibly some others.
    pub(super) fn candidates<'a>(
        &'a self,
        role: &'a RoleName,
        headers: &'a Headers,
    ) -> impl Iterator<Item = u64> {
        let value_of = |name: &str| match name {
            ROLE => Some(role.as_str()),
            name => headers.get(name),
        };
        self.0.unindexed().chain(self.0.matching(value_of))
    }
}

fn within(selection: &Selection) -> Option<Cow<'_, str>> {
    let name = selection.within.as_ref()?;
    Some(match name.prefix() {
        Some(prefix) => format!("{prefix}*").into(),
        None => name.as_str().into(),
    })
}

fn conditions<'a>(
    selection: &'a Selection,
    within: Option<&'a str>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let of_role = within.map(|name| (ROLE, name));
    selection.filter.conditions().chain(of_role)
}
