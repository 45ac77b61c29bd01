//! What only the workers, dispatchers and stores of earlier releases need.

mod adoption;
mod forms;
mod recovery;

pub(super) use adoption::UnleasedAttempts;
pub(super) use forms::{Form, LegacyWorkers};
pub(super) use recovery::strip_leaving;
