//! Keepers on simulated disks and a simulated network.

#![expect(dead_code, reason = "the faults have no schedule yet")]

mod cluster;
mod disk;
mod plain;
mod script;
