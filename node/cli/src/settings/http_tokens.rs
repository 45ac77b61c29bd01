//! The file of `--http-tokens`: further tokens, each with its rights, and since when the tokens of visitors count.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rolecast::{KeptStart, Rights};
use rolecast_gateway::{Token, TokenList};
use rolecast_usage::units::{DefaultZone, parse_since};
use serde::Deserialize;
use toml::de::DeTable;

use crate::settings::config_text::decode;
use crate::settings::http::TOKEN_BYTES_MIN;
use crate::terminal::failure::Failure;

/// The key that ends the tokens of visitors that were issued before a time.
const VISITORS_SINCE: &str = "visitors-since";
/// How far that time may be ahead of this machine's clock.
const AHEAD_MAX: Duration = Duration::from_secs(300);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    token: String,
    #[serde(default)]
    send: Vec<String>,
    #[serde(default)]
    hold: Vec<String>,
}

pub(crate) fn read(path: &Path) -> Result<TokenList, Failure> {
    let shown = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        Failure::usage(format!("the tokens file {shown} cannot be read: {error}"))
    })?;
    let tokens = decode(bytes).and_then(|text| parse(&text));
    tokens.map_err(|problem| Failure::usage(format!("in the tokens file {shown}, {problem}")))
}

fn parse(text: &str) -> Result<TokenList, String> {
    // The parser's full message would quote the line, which may hold a token.
    let malformed = |error: toml::de::Error| {
        let line =
            crate::settings::config_text::line_at(text, error.span().unwrap_or_default().start);
        format!(
            "line {line} is not as it should be: each token is a table such as [shop], with `token = \"..\"` and the lists `send` and `hold`; `{VISITORS_SINCE}` comes before the first table"
        )
    };
    let mut table = DeTable::parse(text).map_err(malformed)?;
    let since = table.get_mut().remove(VISITORS_SINCE);
    let visitors_since = since
        .map(|since| parse_time(&text[since.span()]))
        .transpose()?;
    let entries = BTreeMap::<String, Entry>::deserialize(toml::Deserializer::from(table));
    let entries = entries.map_err(malformed)?;
    let mut tokens: Vec<Token> = Vec::new();
    for (name, Entry { token, send, hold }) in entries {
        let token = token.trim().to_owned();
        if token.len() < TOKEN_BYTES_MIN {
            return Err(format!(
                "the token of {name} should have at least {TOKEN_BYTES_MIN} characters; `openssl rand -hex 32` makes some"
            ));
        }
        if let Some(other) = tokens.iter().find(|other| other.token == token) {
            return Err(format!("{name} has the same token as {}", other.name));
        }
        let rights = Rights::new(send, hold).map_err(|why| format!("{name}: {why}"))?;
        tokens.push(Token {
            name,
            token,
            rights,
        });
    }
    if tokens.is_empty() && visitors_since.is_none() {
        return Err("there is no token".to_owned());
    }
    Ok(TokenList {
        limited: tokens,
        visitors_since,
    })
}

/// Reads a date and time with its zone, with or without quotes.
fn parse_time(text: &str) -> Result<SystemTime, String> {
    // The nodes that share the file may be in different zones.
    match parse_since(text.trim_matches(['"', '\'']), DefaultZone::None) {
        Ok(KeptStart::Time(time)) if time <= SystemTime::now() + AHEAD_MAX => Ok(time),
        Ok(KeptStart::Time(_)) => Err(format!(
            "`{VISITORS_SINCE}` is in the future, and would lock out all visitors until then: check its zone"
        )),
        _ => Err(format!(
            "`{VISITORS_SINCE}` should be a date and time with its zone, such as 2026-03-01T08:00:00Z; `date -u +%FT%TZ` prints the present one"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named_without_the_token() {
        let token = "token = '0123456789abcdef'";
        for (text, problem) in [
            (String::new(), "no token"),
            ("[a]\ntoken = 'short'".to_owned(), "at least 16"),
            (format!("[a]\n{token}\nsned = []"), "line 3"),
            (
                format!("[a]\n{token}\n[b]\n{token}"),
                "b has the same token as a",
            ),
            (
                format!("[a]\n{token}\nhold = ['rolecast:*']"),
                "a role or a pattern of your own",
            ),
            (token.to_owned(), "line 1"),
            ("visitors-since = 2026-03-01".to_owned(), "with its zone"),
            ("visitors-since = '2h'".to_owned(), "with its zone"),
            (
                "visitors-since = 2999-03-01T08:00:00Z".to_owned(),
                "in the future",
            ),
            (
                format!("[a]\n{token}\nvisitors-since = 2026-03-01T08:00:00Z"),
                "before the first table",
            ),
        ] {
            let found = parse(&text).unwrap_err();
            assert!(
                found.contains(problem) && !found.contains("0123"),
                "{found}"
            );
        }
    }
}
