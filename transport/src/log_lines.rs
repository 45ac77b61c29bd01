//! A rate limit for log lines that any remote host can cause, so that they fill neither a disk nor a terminal.
//!
//! A single packet with a forged source address causes a refusal, and a refused node retries for ever.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The latest lines.
#[derive(Debug, Default)]
pub(crate) struct LogLines(VecDeque<Line>);

#[derive(Debug)]
struct Line {
    at: Instant,
    addr: SocketAddr,
    why: String,
}

impl LogLines {
    /// Whether this line about an address may be logged; the same line is repeated only after [`SAME_AFTER`].
    pub(crate) fn one_more(&mut self, addr: SocketAddr, why: &str) -> bool {
        let latest = &mut self.0;
        while latest.len() >= REMEMBERED
            || latest
                .front()
                .is_some_and(|line| line.at.elapsed() >= SAME_AFTER)
        {
            latest.pop_front();
        }
        let recent = latest.iter().rev();
        let recent = recent.take_while(|line| line.at.elapsed() < WHILE);
        let is_said = latest
            .iter()
            .any(|line| line.addr == addr && line.why == why);
        let may = !is_said && recent.count() < MOST;
        if may {
            let at = Instant::now();
            let why = why.to_owned();
            latest.push_back(Line { at, addr, why });
        }
        may
    }
}

/// The most lines within [`WHILE`].
const MOST: usize = 10;
const WHILE: Duration = Duration::from_secs(10);
/// A line that is still remembered is not repeated within this time.
const SAME_AFTER: Duration = Duration::from_secs(600);
const REMEMBERED: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_writes_few() {
        let mut lines = LogLines::default();
        let mut flood = |ports: std::ops::Range<u16>| {
            let written = ports.filter(|&port| lines.one_more(addr(port), "it is a stranger"));
            written.count()
        };
        assert_eq!(flood(0..1_000), MOST);
        assert_eq!(flood(1_000..2_000), 0);
        tokio::time::advance(WHILE).await;
        assert_eq!(flood(2_000..3_000), MOST);
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_is_not_said_again_and_again() {
        let mut lines = LogLines::default();
        let mut written = 0;
        for _ in 0..SAME_AFTER.as_secs() {
            written += usize::from(lines.one_more(addr(1), "it is a stranger"));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(written, 1);
        assert!(lines.one_more(addr(1), "it is a stranger"));
        assert!(lines.one_more(addr(1), "it speaks another version"));
        assert!(lines.one_more(addr(2), "it is a stranger"));
    }
}
