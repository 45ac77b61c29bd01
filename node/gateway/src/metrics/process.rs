//! The metrics `process_*`, with the names and meanings that Prometheus's client libraries share.
//!
//! A metric that the system does not tell is left out. Only Linux tells the sizes of memory and the threads.

use std::fs;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike as _;

use super::MetricWriter;

/// When the process began to collect metrics, which it does as it starts.
pub(super) static STARTED_AT: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);

pub(super) fn add(writer: &mut MetricWriter<'_>) {
    let row = |value: f64| (vec![], value);
    writer.add("process_cpu_seconds_total", cpu_s().map(row));
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |field| number_in(&status, field).map(|kib| kib * 1024.0);
    let limit = |resource| getrlimit(resource).ok().map(|(soft, _)| soft as f64);
    let started_s = STARTED_AT.duration_since(UNIX_EPOCH).ok();
    let started_s = started_s.map(|since| since.as_secs_f64());
    for (name, value) in [
        ("process_max_fds", limit(Resource::RLIMIT_NOFILE)),
        ("process_open_fds", open_descriptors()),
        ("process_resident_memory_bytes", bytes("VmRSS:")),
        ("process_start_time_seconds", started_s),
        ("process_threads", number_in(&status, "Threads:")),
        ("process_virtual_memory_bytes", bytes("VmSize:")),
        (
            "process_virtual_memory_max_bytes",
            limit(Resource::RLIMIT_AS),
        ),
    ] {
        writer.add(name, value.map(row));
    }
}

fn cpu_s() -> Option<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    Some((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

fn open_descriptors() -> Option<f64> {
    let listing = fs::read_dir("/proc/self/fd").or_else(|_| fs::read_dir("/dev/fd"));
    // One of them is that of the listing.
    Some(listing.ok()?.count().saturating_sub(1) as f64)
}

/// A number in `/proc/self/status`; see proc_pid_status(5).
fn number_in(status: &str, field: &str) -> Option<f64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(field))?;
    rest.split_whitespace().next()?.parse().ok()
}
