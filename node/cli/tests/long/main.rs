//! The commands that keep two cores busy: the benchmarks and the demo.

mod bench;
mod demo;
#[path = "../cli/process.rs"]
#[expect(dead_code, reason = "the other tests of the command use the rest")]
mod process;
