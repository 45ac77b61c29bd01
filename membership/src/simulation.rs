//! What the tests of all pure crates share: a scheduler in virtual time, and planted bugs.

pub(crate) mod planting;
pub(crate) mod schedule;
