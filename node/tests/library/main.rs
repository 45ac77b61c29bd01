//! Real nodes on loopback, as a program sees them.

mod address;
mod allocations;
mod answers;
mod cancel;
mod cancel_others;
mod crash;
mod electors;
mod evicted_large;
mod flow;
mod jobs;
mod keyed;
mod large;
mod lifecycle;
mod may;
mod mesh;
mod misuse;
mod multicast;
mod observe;
mod outcomes;
mod own_thread;
mod renewal;
mod requests;
mod seeds;
mod slow;
mod typed;
