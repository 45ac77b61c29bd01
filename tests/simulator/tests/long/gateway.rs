//! Directed tests of the gateway, for situations that the random runs of its models seldom reach.

mod frames;
mod listeners;
mod moving;
mod situations;
