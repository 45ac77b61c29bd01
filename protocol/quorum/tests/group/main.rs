//! Groups of electors under faults and hostile peers.
//!
//! The random runs are the simulator's scenarios `owners` and `voters`.

mod directed;
mod hostile;
