//! Which requests are allowed, by their origin and their token.

pub(crate) mod guard;
pub(crate) mod names;
pub(crate) mod origins;
pub(crate) mod tokens;
