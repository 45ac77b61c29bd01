//! Sends the messages of a command, and accounts for them.

pub(crate) mod acknowledgements;
pub(crate) mod in_one_order;
pub(crate) mod messages;
pub(crate) mod pipeline;
pub(crate) mod singles;
pub(crate) mod tally;
