//! Returns freed memory to the operating system.
//!
//! By itself, glibc returns only the top of its heap.
//! Long-lived values split the gaps that large buffers leave, so the heap of a busy node keeps growing although half of it is free.
//! Other allocators would cost each idle process megabytes, or need the page size at build time.

use std::time::Duration;

use rolecast::internal::Memory;
use tokio::time::{sleep, timeout};

/// A guess: rare enough that a busy node loses little time in faulting the pages in again.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two trims.
const TRIM_PAUSE: Duration = Duration::from_millis(100);

/// Trims the heap for as long as the runtime runs.
///
/// Each thread has a heap of its own, so what one share of a node's memory has freed would not serve another.
pub(super) async fn keep_trimmed(memory: Memory) {
    loop {
        let _ = timeout(TRIM_INTERVAL, memory.shrunk()).await;
        trim();
        sleep(TRIM_PAUSE).await;
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn trim() {
    // SAFETY: This is the signature in malloc_trim(3). The function takes no pointer, and is thread-safe.
    #[expect(unsafe_code, reason = "no maintained crate wraps this function")]
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
    }
    malloc_trim(0);
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn trim() {}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use std::hint::black_box;

    use super::*;

    fn resident_kb() -> i64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:"));
        let figure = line.unwrap().split_whitespace().nth(1);
        figure.unwrap().parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_gaps_between_values_are_returned() {
        let mut buffers = black_box(vec![vec![1_u8; 32_000]; 4_000]);
        let mut index = 0;
        buffers.retain(|_| {
            index += 1;
            index % 20 == 0
        });
        let before = resident_kb();
        tokio::spawn(keep_trimmed(Memory::default()));
        sleep(2 * TRIM_INTERVAL).await;
        let returned_kb = before - resident_kb();
        assert!(returned_kb > 60_000, "{returned_kb} kB");
        drop(black_box(buffers));
    }
}
