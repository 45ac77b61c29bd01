//! Tests of the `rolecast` command: the real binary in real processes.

mod check;
mod dev;
mod ending;
mod http;
mod keep_last;
#[expect(dead_code, reason = "the long tests use the rest")]
mod machine;
mod mesh;
mod names;
mod place;
mod posix;
mod pub_sub;
mod queues;
mod raw;
mod secret_files;
mod usage;
