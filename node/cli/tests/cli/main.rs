//! Tests of the `rolecast` command: the real binary in real processes.

mod benchmarks;
mod check;
mod credentials;
mod demo;
mod dev;
mod electors;
mod ending;
mod host;
mod host_files;
mod host_mesh;
mod http;
mod keep_last;
mod kept;
mod lock;
mod long_lines;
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
