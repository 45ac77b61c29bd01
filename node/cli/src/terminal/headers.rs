//! Headers in the command: read from flags, shown as text, and passed to shell commands as variables.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Args;
use rolecast::{Filter, Headers};

use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::DIM;

/// The headers of what a command sends.
#[derive(Debug, Args)]
pub(crate) struct HeaderOptions {
    /// Add a header, such as region=eu-west or 'Region: eu-west'. Repeat for up to 32 headers, 8 KiB in total
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
}

impl HeaderOptions {
    pub(crate) fn parse(&self) -> Result<Headers, Failure> {
        parse_headers("--header", &self.headers)
    }
}

/// Reads the values of a flag as headers. Of two with the same name, the later one counts.
pub(crate) fn parse_headers(flag: &str, texts: &[String]) -> Result<Headers, Failure> {
    let mut headers = Headers::new();
    for text in texts {
        let (name, value) = split(flag, text)?;
        let inserted = headers.insert(name, value);
        inserted.map_err(|error| Failure::usage(format!("{flag}: {error}")))?;
    }
    Ok(headers)
}

/// Reads the values of `--where`.
pub(crate) fn parse_filter(conditions: &[String]) -> Result<Filter, Failure> {
    conditions.iter().try_fold(Filter::new(), |filter, text| {
        let (name, value) = split("--where", text)?;
        let filter = filter.matching(name, value);
        filter.map_err(|error| Failure::usage(format!("--where: {error}")))
    })
}

/// The conditions of a filter, as `--where` takes them.
pub(crate) fn conditions(filter: &Filter) -> Vec<String> {
    let shown = |(name, value)| format!("{name}={value}");
    filter.conditions().map(shown).collect()
}

/// Warns of conditions that are valid, and probably not what was meant.
pub(crate) fn warn_of_doubtful(filter: &Filter, output: &Output) {
    for doubt in doubts(filter) {
        output.warn(format_args!(
            "{}; --where knows only NAME=VALUE and NAME=PREFIX*, and a message has to meet every one",
            human::text(&doubt)
        ));
    }
}

fn doubts(filter: &Filter) -> Vec<String> {
    let mut doubts = Vec::new();
    for (index, (name, value)) in filter.conditions().enumerate() {
        let text = value.strip_suffix('*').unwrap_or(value);
        if name.ends_with(['!', '~', '^', '$', '*'])
            || text.starts_with(['=', '~'])
            || text.contains('*')
        {
            let has = if text == value { "is" } else { "begins with" };
            doubts.push(format!(
                "{name}={value} asks for a header \"{name}\" that {has} exactly \"{text}\""
            ));
        }
        let mut earlier = filter.conditions().take(index);
        if let Some((_, other)) =
            earlier.find(|&(own, other)| own == name && !overlap(value, other))
        {
            doubts.push(format!(
                "no message has both {name}={other} and {name}={value}"
            ));
        }
    }
    doubts
}

/// Whether some value meets both conditions.
fn overlap(a: &str, b: &str) -> bool {
    let covers = |wide: &str, narrow: &str| {
        wide.strip_suffix('*')
            .is_some_and(|prefix| narrow.starts_with(prefix))
    };
    a == b || covers(a, b) || covers(b, a)
}

/// Splits `NAME=VALUE` or `NAME: VALUE`. A name contains neither mark, so the first one separates.
fn split<'a>(flag: &str, text: &'a str) -> Result<(&'a str, &'a str), Failure> {
    let Some(at) = text.find(['=', ':']) else {
        return Err(Failure::usage(format!(
            "{flag} takes NAME=VALUE, such as region=eu-west, and \"{}\" has no value",
            human::text(text)
        )));
    };
    let name = &text[..at];
    let value = &text[at + 1..];
    if text[at..].starts_with(':') {
        Ok((name, value.trim_matches([' ', '\t'])))
    } else {
        Ok((name, value))
    }
}

/// Headers for people, such as `[region=eu note="two words"]`, with a space behind them; empty if there are none.
pub(crate) fn to_text(headers: &Headers) -> String {
    if headers.is_empty() {
        return String::new();
    }
    let is_plain = |c: char| c.is_alphanumeric() || c.is_ascii_graphic() && !"\"[]".contains(c);
    let shown = Vec::from_iter(headers.iter().map(|(name, value)| {
        if !value.is_empty() && value.chars().all(is_plain) {
            format!("{name}={value}")
        } else {
            format!("{name}={value:?}")
        }
    }));
    format!("{DIM}[{}]{DIM:#} ", shown.join(" "))
}

/// The variables that give a command these headers.
///
/// Where names differ only in their marks, the one whose marks are all `-` wins, so that `x_user` cannot hide `x-user`. Among others, the first in ASCII order wins.
pub(crate) fn variables(headers: &Headers) -> BTreeMap<String, &str> {
    let mut ranked = Vec::from_iter(headers);
    let is_unusual = |name: &str| name.contains(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    ranked.sort_unstable_by_key(|(name, _)| (is_unusual(name), *name));
    let mut variables = BTreeMap::new();
    for (name, value) in ranked {
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = format!("{VARIABLE_PREFIX}{}", name.to_ascii_uppercase());
        variables.entry(name).or_insert(value);
    }
    variables
}

/// The variables of this process that a command would take for headers.
pub(crate) fn inherited_variables() -> impl Iterator<Item = OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| {
        name.as_encoded_bytes()
            .starts_with(VARIABLE_PREFIX.as_bytes())
    })
}

const VARIABLE_PREFIX: &str = "ROLECAST_HEADER_";

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(texts: &[&str]) -> Headers {
        let texts = Vec::from_iter(texts.iter().map(ToString::to_string));
        parse_headers("--header", &texts).unwrap()
    }

    #[test]
    fn the_first_mark_separates_the_name_from_the_value() {
        for (text, value) in [
            ("a=b", "b"),
            ("A: b ", "b"),
            ("a:b", "b"),
            ("a= b ", " b "),
            ("a=http://b?c=d", "http://b?c=d"),
            ("a: b=c:d", "b=c:d"),
            ("a=", ""),
        ] {
            assert!(parsed(&[text]).iter().eq([("a", value)]), "{text}");
        }
    }

    #[test]
    fn conditions_of_other_languages_and_contradictions_are_doubted() {
        for (texts, doubted) in [
            ("a!=b", 1),
            ("a==b", 1),
            ("a~=b", 1),
            ("a=~b", 1),
            ("a=*b", 1),
            ("a=b A=c", 1),
            ("a=b* a=c*", 1),
            ("a=b* a=bc* a=bcd a=* b=c", 0),
            ("a=YQ== a=YQ==", 0),
        ] {
            let filter = parse_filter(&Vec::from_iter(texts.split(' ').map(String::from)));
            assert_eq!(doubts(&filter.unwrap()).len(), doubted, "{texts}");
        }
    }

    #[test]
    fn a_value_cannot_pass_for_another_header_or_the_payload() {
        let headers = parsed(&["a=é/1", "b=x] c=\"y", "d=", "e=\u{202e}"]);
        let shown = anstream::adapter::strip_str(&to_text(&headers)).to_string();
        assert_eq!(shown, r#"[a=é/1 b="x] c=\"y" d="" e="\u{202e}"] "#);
    }

    #[test]
    fn of_names_with_one_variable_the_same_wins_in_any_order() {
        let mut texts = ["x_user=1", "x!user=2", "X-User=3", "a_b=4", "a.b=5"];
        for _ in 0..2 {
            let expected = [("A_B", "5"), ("X_USER", "3")];
            let expected = expected.map(|(name, value)| (format!("ROLECAST_HEADER_{name}"), value));
            assert_eq!(variables(&parsed(&texts)), expected.into());
            texts.reverse();
        }
    }
}
