//! Tests of the `rolecast` command: the real binary in real processes.

mod credentials;
mod dev;
mod electors;
mod ending;
mod host;
mod host_mesh;
mod http;
mod keep_last;
mod kept;
mod lock;
mod long_lines;
mod machine;
mod mesh;
mod names;
mod process;
mod pub_sub;
mod queues;
mod raw;
mod usage;
