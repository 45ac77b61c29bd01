//! The file `elector-channels` in a state directory, with the channels that the last generations have used.
//!
//! ```text
//! rolecast elector-channels 2
//! generation 1798286470785 1798286400112 1798286471020 128
//! name ledger
//! end
//! ```
//!
//! A `generation` line has its number, its predecessor, the time of its bootstrap, and the length to which the names below it are cut.
//! An elector that cannot read the file assumes that every channel was used.

use std::fmt::Write as _;

use rolecast_quorum::{GenerationUsage, Predecessor, Roster, Usage};

const HEADER: &str = "rolecast elector-channels 2";

pub(super) fn render(used: &Usage) -> String {
    let mut text = HEADER.to_owned();
    // Writing to a string cannot fail.
    for (number, usage) in used.generations() {
        let predecessor = match usage.predecessor {
            Predecessor::Unreported => "unreported".to_owned(),
            Predecessor::Nothing => "nothing".to_owned(),
            Predecessor::Unknown => "unknown".to_owned(),
            Predecessor::Generation(earlier) => earlier.to_string(),
        };
        let _ = write!(
            text,
            "\ngeneration {number} {predecessor} {} {}",
            usage.founded_ms, usage.name_chars
        );
        for name in &usage.names {
            let _ = write!(text, "\nname {name}");
        }
    }
    text + "\nend\n"
}

pub(super) fn parse(text: &str, roster: &Roster) -> Option<Usage> {
    let text = text.strip_suffix("\nend\n")?;
    let mut sections = text.split("\ngeneration ");
    if sections.next()? != HEADER {
        return parse_format_1(text, roster);
    }
    let mut used = Usage::default();
    for section in sections {
        let mut lines = section.split("\nname ");
        let mut words = lines.next()?.split(' ');
        let number = words.next()?.parse().ok()?;
        let usage = GenerationUsage {
            predecessor: match words.next()? {
                "unreported" => Predecessor::Unreported,
                "nothing" => Predecessor::Nothing,
                "unknown" => Predecessor::Unknown,
                earlier => Predecessor::Generation(earlier.parse().ok()?),
            },
            founded_ms: words.next()?.parse().ok()?,
            name_chars: words.next()?.parse().ok()?,
            names: lines.map(str::to_owned).collect(),
        };
        used.add(number, &usage);
    }
    Some(used)
}

/// Format 1 has the number of a generation, and a line for each channel. It is complete only if that generation never had a second elector.
fn parse_format_1(text: &str, roster: &Roster) -> Option<Usage> {
    let mut lines = text.lines();
    let generation = lines.next()?.parse().ok()?;
    let last = roster.group.as_ref()?;
    let was_alone = last.step == 0 && last.members.len() == 1 && roster.proposed.is_empty();
    let mut used = Usage::default();
    used.add(generation, &GenerationUsage::of(lines));
    (was_alone && generation == last.generation).then_some(used)
}
