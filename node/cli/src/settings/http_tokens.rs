//! The file of `--http-tokens`: further tokens, each with its rights.

use std::collections::BTreeMap;
use std::path::Path;

use rolecast::Rights;
use rolecast_gateway::Token;
use serde::Deserialize;

use crate::settings::config_text::decode;
use crate::settings::http::TOKEN_BYTES_MIN;
use crate::terminal::failure::Failure;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    token: String,
    #[serde(default)]
    send: Vec<String>,
    #[serde(default)]
    hold: Vec<String>,
}

pub(crate) fn read(path: &Path) -> Result<Vec<Token>, Failure> {
    let shown = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        Failure::usage(format!("the tokens file {shown} cannot be read: {error}"))
    })?;
    let tokens = decode(bytes).and_then(|text| parse(&text));
    tokens.map_err(|problem| Failure::usage(format!("in the tokens file {shown}, {problem}")))
}

fn parse(text: &str) -> Result<Vec<Token>, String> {
    // The parser's full message would quote the line, which may hold a token.
    let entries: BTreeMap<String, Entry> = toml::from_str(text).map_err(|error| {
        let line = crate::settings::config_text::line_at(text, error.span().unwrap_or_default().start);
        format!("line {line} is not as it should be: each token is a table such as [shop], with `token = \"..\"` and the lists `send` and `hold`")
    })?;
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
    if tokens.is_empty() {
        Err("there is no token".to_owned())
    } else {
        Ok(tokens)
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
        ] {
            let found = parse(&text).unwrap_err();
            assert!(
                found.contains(problem) && !found.contains("0123"),
                "{found}"
            );
        }
    }
}
