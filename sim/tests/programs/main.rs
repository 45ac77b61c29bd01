//! Whole programs in the simulator.

mod faults;
mod processes;
