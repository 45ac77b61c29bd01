//! Queues on whole nodes, as programs use them: every job has one end, whatever breaks.

mod figures;
mod jobs;
mod keyed;
mod kinds;
mod planted;
mod retries;
mod withdrawals;
