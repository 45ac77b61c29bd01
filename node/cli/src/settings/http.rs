//! Whether and how `rolecast node` serves HTTP.

use std::path::{Path, PathBuf};

use clap::Args;
use rolecast_gateway::{Gateway, OpenError, Settings, Token, TokenList, collect_metrics};

use crate::settings::config_text::decode;
use crate::settings::http_tokens;
use crate::settings::node_options::check_address;
use crate::terminal::failure::Failure;

/// Flags and keys of the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "HTTP API and live page")]
pub(crate) struct HttpOptions {
    /// Serve the API, the live page and metrics at this address, such as 127.0.0.1:7480 [default: none]
    #[arg(id = "http", long = "http", value_name = "HOST:PORT")]
    pub(crate) address: Option<String>,
    /// The file with the token that requests must present; empty lines and # comments are skipped. Required for other machines, for a proxy, and for users that may not attach
    #[arg(id = "http_token_file", long = "http-token-file", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// A TOML file of further tokens with limited rights: one table each, with `token` and the lists `send` and `hold`
    #[arg(id = "http_tokens", long = "http-tokens", value_name = "FILE")]
    pub(crate) tokens: Option<PathBuf>,
    /// Serve HTTPS with this certificate (PEM)
    #[arg(id = "http_cert", long = "http-cert", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of the HTTPS certificate (PEM)
    #[arg(id = "http_key", long = "http-key", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// The public URL behind a reverse proxy, such as https://ops.example.com/mesh/. Needs a token
    #[arg(id = "http_public_url", long = "http-public-url", value_name = "URL")]
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    pub(crate) public_url: Option<String>,
    /// Let web pages of this origin, such as https://shop.example.com, use the API. Needs a token. Can be repeated
    #[arg(
        id = "http_allow_origin",
        long = "http-allow-origin",
        value_name = "ORIGIN"
    )]
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    pub(crate) allowed_origins: Vec<String>,
    /// Whether clients on other machines may change the daemon's programs; only the file says so.
    #[arg(skip)]
    pub(crate) control: bool,
}

impl HttpOptions {
    /// The flags over the file.
    pub(crate) fn or(self, file: HttpOptions) -> Self {
        // A certificate and its key belong together, so a flag is never paired with a key of the file.
        let certificates = if self.cert.is_some() || self.key.is_some() {
            (self.cert, self.key)
        } else {
            (file.cert, file.key)
        };
        HttpOptions {
            address: self.address.or(file.address),
            token_file: self.token_file.or(file.token_file),
            tokens: self.tokens.or(file.tokens),
            cert: certificates.0,
            key: certificates.1,
            public_url: self.public_url.or(file.public_url),
            allowed_origins: if self.allowed_origins.is_empty() {
                file.allowed_origins
            } else {
                self.allowed_origins
            },
            control: file.control,
        }
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &Path> {
        let files = [&self.token_file, &self.tokens, &self.cert, &self.key];
        files.into_iter().filter_map(Option::as_deref)
    }

    /// Whether the node would not start only because it has no token, and the system does not tell who a client is.
    pub(crate) fn lacks_token_on_this_system(&self) -> bool {
        let without_token = Settings {
            address: address_of(self.address.as_deref().unwrap_or_default()),
            ..Settings::default()
        };
        self.token_file.is_none()
            && self.tokens.is_none()
            && matches!(without_token.check(), Err(OpenError::UnknownUsers(_)))
    }

    /// The operator's token, and those with limited rights.
    pub(crate) fn read_tokens(&self) -> Result<(Option<String>, TokenList), Failure> {
        let token = self.token_file.as_deref().map(read_token).transpose()?;
        let limited = self.tokens.as_deref().map(http_tokens::read).transpose()?;
        Ok((token, limited.unwrap_or_default()))
    }

    /// Checks everything that can be checked before anything runs, and begins to collect metrics if HTTP is wanted.
    pub(crate) fn settings(self, expects_others: bool) -> Result<Option<Settings>, Failure> {
        let Some(address) = self.address.clone() else {
            let file = self.token_file.or(self.tokens).or(self.cert).or(self.key);
            let has_url = self.public_url.is_some() || !self.allowed_origins.is_empty();
            return if file.is_some() || has_url {
                Err(Failure::usage(
                    "no address says where HTTP is served: pass --http HOST:PORT, such as 127.0.0.1:7480",
                ))
            } else {
                Ok(None)
            };
        };
        let certificate = match (self.cert.clone(), self.key.clone()) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => {
                return Err(Failure::usage(
                    "HTTPS needs a certificate and its key: --http-cert and --http-key",
                ));
            }
        };
        let address = address_of(&address);
        check_address("--http", &address)?;
        let (token, tokens) = self.read_tokens()?;
        let public_url = self.public_url.map(|url| url.parse()).transpose();
        let public_url =
            public_url.map_err(|why| Failure::usage(format!("--http-public-url: {why}")))?;
        let origins = self.allowed_origins.iter().map(|origin| origin.parse());
        let allowed_origins = origins
            .collect::<Result<_, _>>()
            .map_err(|why| Failure::usage(format!("--http-allow-origin: {why}")))?;
        collect_metrics();
        Ok(Some(Settings {
            address,
            token,
            tokens,
            certificate,
            public_url,
            allowed_origins,
            expects_others,
        }))
    }
}

/// What is wrong if one of the limited tokens is the admin token.
pub(crate) fn repeated_admin_token(admin: Option<&str>, limited: &[Token]) -> Option<String> {
    let repeated = limited.iter().find(|other| Some(&*other.token) == admin)?;
    Some(format!(
        "in the tokens file, {} has the token of `http-token-file`, which allows everything: give it one of its own",
        repeated.name
    ))
}

/// Begins to listen.
pub(crate) async fn open(settings: &Settings) -> Result<Gateway, Failure> {
    let opened = Gateway::open(settings).await;
    opened.map_err(|error| open_failure(&error))
}

/// Fails as [`open`] would, and changes nothing.
pub(crate) fn check(settings: &Settings) -> Result<(), Failure> {
    settings.check().map_err(|error| open_failure(&error))
}

fn open_failure(error: &OpenError) -> Failure {
    match error {
        OpenError::Listen { .. } => {
            Failure::failed(format!("{error}; choose another address with --http"))
        }
        _ => Failure::usage(error.to_string()),
    }
}

/// An address as people write it: a port alone is one of this machine.
fn address_of(text: &str) -> String {
    let text = text
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    match text.trim_start_matches(':').parse::<u16>() {
        Ok(port) => format!("127.0.0.1:{port}"),
        Err(_) => text.to_owned(),
    }
}

fn read_token(path: &Path) -> Result<String, Failure> {
    let shown = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        Failure::usage(format!("the token file {shown} cannot be read: {error}"))
    })?;
    let token = decode(bytes).and_then(|text| token_in(&text).map(str::to_owned));
    token.map_err(|problem| Failure::usage(format!("in the token file {shown}, {problem}")))
}

/// The first line that is neither empty nor a comment; an error is the end of a sentence about the file.
///
/// A generated password may start with `#`, so such a word in the first line is the token if the file has no other.
fn token_in(text: &str) -> Result<&str, String> {
    let mut lines = text.lines().map(bare_line);
    let is_comment = |line: &str| line.starts_with('#');
    let plain = lines
        .clone()
        .filter(|line| !line.is_empty() && !is_comment(line));
    let plain = Vec::from_iter(plain);
    let password = lines.next().filter(|line| {
        is_comment(line)
            && line.len() >= TOKEN_BYTES_MIN
            && line.contains(char::is_alphanumeric)
            && !is_prose(line)
    });
    let token = plain.first().copied().or(password).unwrap_or_default();
    // It may be a note below a password, or a comment in another syntax, such as `// managed by Puppet`.
    let has_rival =
        password.is_some() || plain.len() > 1 && !token.starts_with(char::is_alphanumeric);
    // It may also be a heading above the token, which others could guess.
    let is_heading =
        is_prose(token) || token.starts_with(';') || !token.contains(char::is_alphanumeric);
    let heads_token = is_heading && plain.iter().skip(1).any(|line| is_long_word(line));
    if heads_token || is_prose(token) && has_rival {
        return Err(
            "it is unclear which line is the token: start every other line with `# `".to_owned(),
        );
    }
    if token.len() < TOKEN_BYTES_MIN {
        return Err(format!(
            "the first line that is neither empty nor a comment should have at least {TOKEN_BYTES_MIN} characters that nobody can guess; `openssl rand -hex 32` makes some"
        ));
    }
    Ok(token)
}

/// A line without the invisible characters around it, and without a comment after a token.
fn bare_line(line: &str) -> &str {
    let line = line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    match line.split_once(char::is_whitespace) {
        Some((word, rest))
            if is_long_word(word)
                && !word.starts_with('#')
                && rest.trim_start().starts_with('#') =>
        {
            word
        }
        _ => line,
    }
}

fn is_prose(line: &str) -> bool {
    line.contains(char::is_whitespace)
}

fn is_long_word(line: &str) -> bool {
    line.len() >= TOKEN_BYTES_MIN && !is_prose(line)
}

/// A shorter token can be guessed.
pub(crate) const TOKEN_BYTES_MIN: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_alone_is_one_of_this_machine() {
        for (text, address) in [
            ("7480", "127.0.0.1:7480"),
            (":7480", "127.0.0.1:7480"),
            ("http://localhost:7480/", "localhost:7480"),
            ("[::1]:0", "[::1]:0"),
        ] {
            assert_eq!(address_of(text), address);
        }
    }

    #[test]
    fn a_token_is_the_first_line_that_is_no_comment() {
        const TOKEN: &str = "0123456789abcdef";
        for (text, token) in [
            ("\u{feff}0123456789abcdef \r\nmore\n", TOKEN),
            ("# Ansible managed\n0123456789abcdef\n", TOKEN),
            ("\u{feff}#\r\n\r\n  # note\r\n0123456789abcdef", TOKEN),
            ("\n0123456789abcdef", TOKEN),
            ("0123456789abcdef  # production\n", TOKEN),
            ("# note\n\u{feff}0123456789abcdef", TOKEN),
            ("0123456789abcdef\nfedcba9876543210", TOKEN),
            ("#the-former-token-0123\n0123456789abcdef", TOKEN),
            ("#0123456789abcdef\n# a note", "#0123456789abcdef"),
            (
                "a phrase of several words\na note",
                "a phrase of several words",
            ),
        ] {
            assert_eq!(token_in(text), Ok(token), "{text:?}");
        }
    }

    #[test]
    fn a_comment_is_never_the_token() {
        for (text, problem) in [
            ("", "at least 16 characters"),
            ("0123", "at least 16 characters"),
            ("# Ansible managed\n\n", "at least 16 characters"),
            ("####################\n", "at least 16 characters"),
            ("# revoked:\n#0123456789abcdef", "at least 16 characters"),
            ("// managed by Puppet\n0123456789abcdef", "which line"),
            ("Managed by Ansible\n0123456789abcdef", "which line"),
            (";managed-by-puppet\n0123456789abcdef", "which line"),
            ("--------------------\n0123456789abcdef", "which line"),
            ("#0123456789abcdef\nthe token of the shop", "which line"),
        ] {
            let refused = token_in(text).unwrap_err();
            assert!(refused.contains(problem), "{text:?}: {refused}");
        }
    }
}
