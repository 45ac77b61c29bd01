//! Shows what arrives in a command's inboxes, and answers it.

pub(crate) mod answerer;
pub(crate) mod arrival_lines;
pub(crate) mod arrivals;
pub(crate) mod claims;
pub(crate) mod in_order;
pub(crate) mod larges;
pub(crate) mod subscriptions;
