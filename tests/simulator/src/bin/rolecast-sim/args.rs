//! Parsers for the values of command-line options.

use std::ops::Range;
use std::time::Duration;

use rolecast_simulator::Level;

pub(crate) fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let whole = || "seeds are given as FIRST..END, such as 0..5000".to_string();
    let (first, end) = text.split_once("..").ok_or_else(whole)?;
    let number = |text: &str| {
        text.trim()
            .replace('_', "")
            .parse::<u64>()
            .map_err(|_| whole())
    };
    let first = number(first)?;
    let end = number(end)?;
    if first >= end {
        return Err(format!(
            "no seed lies in {first}..{end}: END has to be greater than FIRST"
        ));
    }
    Ok(first..end)
}

pub(crate) fn parse_budget(text: &str) -> Result<Duration, String> {
    rolecast_usage::units::parse_time(text)
        .ok_or_else(|| "a budget is a duration, such as 60s, 5m or 1h30m".to_string())
}

/// A level by its name.
pub(crate) fn parse_level(text: &str) -> Result<Level, String> {
    let named = Level::ALL.into_iter().find(|level| level.name() == text);
    named.ok_or_else(|| "the levels are engine, quic, electors, queues and kept".to_string())
}

/// A bug by its name.
#[cfg(feature = "canaries")]
pub(crate) fn parse_canary(text: &str) -> Result<rolecast_protocol::Canary, String> {
    use rolecast_simulator::canary;
    let names = || {
        rolecast_protocol::Canary::ALL
            .iter()
            .map(|&bug| canary::name(bug))
    };
    canary::named(text).ok_or_else(|| {
        let names: Vec<String> = names().collect();
        format!("the bugs that can be planted are {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_range_that_holds_some() {
        assert_eq!(parse_seeds("3..10"), Ok(3..10));
        assert_eq!(parse_seeds("0..1_000"), Ok(0..1_000));
        for bad in ["", "7", "7..", "..7", "a..b", "5..5", "9..3", "1..=5"] {
            assert!(parse_seeds(bad).is_err(), "{bad}");
        }
    }
}
