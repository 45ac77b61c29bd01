//! Directed tests of kept jobs, for situations that the random runs of the model `attempts` seldom reach.

mod http;
mod schedules;
mod situations;
