//! The throughput of a large payload on a long-distance path of a hundred megabits a second, with whole nodes, QUIC included.
//!
//! Small messages share the path, one every fifty milliseconds.

use std::io;
use std::time::Duration;

use crate::reports::whole_nodes::{LongPath, bench_long_path};
use crate::reports::{Figure, Printer};

pub(crate) fn print(printer: &mut Printer) -> io::Result<()> {
    for latency_ms in [1, 20, 100] {
        let latency = Duration::from_millis(latency_ms);
        let path = LongPath {
            latency,
            bytes_per_s: BYTES_PER_S,
            queue_bytes: QUEUE_BYTES,
        };
        let seen = bench_long_path(path, PAYLOAD_BYTES);
        let name = |what: &str| format!("8 MiB over a path of {latency_ms} ms, {what}");
        let share = |rate: f64| 100.0 * rate / BYTES_PER_S as f64;
        let figures = [
            ("of what it carries", share(seen.bytes_per_s), "%"),
            (
                "once more at once, of what it carries",
                share(seen.bytes_per_s_then),
                "%",
            ),
            ("a small message without it, slowest", ms(seen.alone), "ms"),
            ("a small message beside it, p99", ms(seen.beside), "ms"),
        ];
        for (what, value, unit) in figures {
            printer.print(&Figure::new(name(what), 1, value, unit))?;
        }
    }
    Ok(())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

const PAYLOAD_BYTES: usize = 8 << 20;
/// A hundred megabits.
const BYTES_PER_S: u64 = 12_500_000;
/// The routers' buffer on such a path: a fifth of a second of traffic.
const QUEUE_BYTES: u64 = 2_500_000;
