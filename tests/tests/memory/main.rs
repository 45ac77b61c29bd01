//! How much memory nodes take under load.
//!
//! These tests have a program of their own, because a node that is short of processor time queues more.

mod filled_jobs;
mod many_names;
mod waiting_jobs;

use std::process::Command;

/// Runs the body of the present test in a process of its own, so that no other test's memory is measured.
fn alone(body: impl Future<Output = ()>, runtime: &mut tokio::runtime::Builder) {
    const ALONE: &str = "ROLECAST_TEST_ALONE";
    const ENDED: &str = "the body has ended";
    if std::env::var_os(ALONE).is_some() {
        runtime.enable_all().build().unwrap().block_on(body);
        return println!("{ENDED}");
    }
    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has its name");
    let mut child = Command::new(std::env::current_exe().expect("a test has a path"));
    child.args([test, "--exact", "--nocapture"]).env(ALONE, "1");
    let ended = child.output().expect("it can run twice");
    let said = String::from_utf8_lossy(&ended.stdout);
    print!("{said}{}", String::from_utf8_lossy(&ended.stderr));
    assert!(ended.status.success() && said.contains(ENDED));
}

/// What this process has in memory at this moment.
#[must_use]
fn resident_bytes() -> usize {
    bytes_of("VmRSS:")
}

/// The most that it ever had.
#[must_use]
fn peak_bytes() -> usize {
    bytes_of("VmHWM:")
}

fn bytes_of(name: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("it is Linux");
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kilobytes = line.and_then(|line| line.split_whitespace().next());
    let kilobytes = kilobytes.and_then(|number| number.parse::<usize>().ok());
    1_024 * kilobytes.expect("the kernel says so")
}
