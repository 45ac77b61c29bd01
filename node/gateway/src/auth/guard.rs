//! Which requests are allowed: those with a token, those of the users that may attach, and of web pages only those of allowed origins.

use std::sync::Arc;

use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN};
use nix::unistd::geteuid;

use crate::auth::origins::Origin;
use crate::auth::tokens::{Grant, Tokens};
use crate::http::problem::Problem;
use crate::http::public_url::PublicUrl;

/// Tells which site a request comes from; browsers set it, and pages cannot.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The checks that a request must pass.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    pub(crate) tokens: Tokens,
    public_url: Option<PublicUrl>,
    /// The other sites whose pages may use the API.
    origins: Arc<[Origin]>,
    /// The user of this process.
    own_user: u32,
}

impl Guard {
    pub(crate) fn new(tokens: Tokens, public_url: Option<PublicUrl>) -> Self {
        Guard {
            tokens,
            public_url,
            origins: Arc::default(),
            own_user: geteuid().as_raw(),
        }
    }

    pub(crate) fn with_origins(self, origins: &[Origin]) -> Self {
        let origins = origins.into();
        Guard { origins, ..self }
    }

    /// The origin of a request, if it is one of the other sites that are allowed.
    pub(crate) fn allowed_origin<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let given = headers.get(ORIGIN)?;
        let text = given.to_str().ok()?;
        (self.origins.iter().any(|origin| origin.is(text))).then_some(given)
    }

    pub(crate) fn needs_token(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Refuses cross-origin requests from browsers, unless their origin is allowed.
    pub(crate) fn check_origin(&self, headers: &HeaderMap) -> Result<(), Problem> {
        if self.allowed_origin(headers).is_some() {
            return Ok(());
        }
        if let Some(site) = text(headers, SEC_FETCH_SITE)
            && site != "same-origin"
            && site != "none"
        {
            return Err(foreign(&format!(
                "the request comes from a web page ({site})"
            )));
        }
        let host = self.check_host(headers)?;
        if let Some(origin) = text(headers, ORIGIN) {
            let authority = origin.split_once("://").map(|(_, authority)| authority);
            let is_public = (self.public_url.as_ref()).is_some_and(|url| url.is_origin(origin));
            if authority != Some(host) && !is_public {
                return Err(foreign(&format!(
                    "the request comes from a web page of {origin:?}"
                )));
            }
        }
        Ok(())
    }

    /// Refuses a request for a host name that may lead here through DNS rebinding; returns the host.
    pub(crate) fn check_host<'a>(&self, headers: &'a HeaderMap) -> Result<&'a str, Problem> {
        let Some(host) = text(headers, HOST) else {
            return Err(Problem::malformed("the request names no Host"));
        };
        // With a token, DNS rebinding gains an attacker nothing.
        if !self.needs_token() && !is_loopback(host) {
            let detail = format!(
                "the request is for the host {host:?}, and a node without a token serves only localhost: behind a proxy, pass --http-token-file and --http-public-url"
            );
            return Err(Problem::new(StatusCode::FORBIDDEN, "foreign-page", detail));
        }
        Ok(host)
    }

    /// Whether a user is root or the node's own, who need no daemon's permission.
    pub(crate) fn is_own_user(&self, user: u32) -> bool {
        user == 0 || user == self.own_user
    }

    /// Refuses a request without one of the tokens, if there are any.
    pub(crate) fn check_token(&self, given: Option<&[u8]>) -> Result<Option<Grant>, Problem> {
        if !self.needs_token() {
            return Ok(None);
        }
        let grant = given.and_then(|given| self.tokens.grant(given));
        grant.map(Some).ok_or_else(Problem::unauthorized)
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

fn foreign(what: &str) -> Problem {
    let detail = format!(
        "{what}: only programs and this node's own page may use it; behind a proxy, name the page's address with --http-public-url, and allow another site with --http-allow-origin"
    );
    Problem::new(StatusCode::FORBIDDEN, "foreign-page", detail)
}

/// A request's bearer token.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let given = headers.get(AUTHORIZATION)?.as_bytes();
    let (kind, token) = given.split_at_checked(BEARER.len())?;
    kind.eq_ignore_ascii_case(BEARER)
        .then(|| token.trim_ascii())
}

/// Whether a proxy says that it has forwarded a request. The user of the connection is then the proxy's, and not the client's.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().map(HeaderName::as_str).any(|name| {
        matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-")
    })
}

const BEARER: &[u8] = b"bearer ";

/// Whether a `Host` names the loopback interface. Other names could lead here through DNS rebinding.
fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let address = name.parse::<std::net::IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pairs = pairs.iter();
        pairs
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn programs_and_the_own_page_may_and_other_pages_may_not() {
        let guard = Guard::new(Tokens::default(), None);
        let may = |pairs: &[(&'static str, &str)]| guard.check_origin(&headers(pairs)).is_ok();
        for host in [
            "localhost:7480",
            "127.0.0.1:7480",
            "[::1]:7480",
            "LocalHost",
            "127.9.9.9",
        ] {
            assert!(may(&[("host", host)]), "{host}");
        }
        for host in [
            "evil.example",
            "localhost.evil.example:7480",
            "10.0.0.1:7480",
            "",
        ] {
            assert!(!may(&[("host", host)]), "{host}");
        }
        assert!(!may(&[]));
        let host = ("host", "localhost:7480");
        assert!(may(&[
            host,
            ("origin", "http://localhost:7480"),
            ("sec-fetch-site", "same-origin")
        ]));
        assert!(may(&[host, ("sec-fetch-site", "none")]));
        for site in ["cross-site", "same-site"] {
            assert!(!may(&[host, ("sec-fetch-site", site)]), "{site}");
        }
        for origin in [
            "null",
            "http://evil.example",
            "http://localhost:80",
            "http://localhost",
        ] {
            assert!(!may(&[host, ("origin", origin)]), "{origin}");
        }
    }

    #[test]
    fn the_token_opens_it_and_nothing_else() {
        let guard = Guard::new(Tokens::default(), None);
        guard
            .tokens
            .replace(Some("open sesame"), &crate::TokenList::default());
        let may = |value: &str| {
            let headers = headers(&[("authorization", value)]);
            guard.check_token(bearer(&headers)).is_ok()
        };
        assert!(may("Bearer open sesame") && may("bearer  open sesame "));
        for wrong in [
            "",
            "Bearer",
            "Bearer open",
            "Basic open sesame",
            "open sesame",
        ] {
            assert!(!may(wrong), "{wrong}");
        }
        assert!(guard.check_token(None).is_err());
        assert!(
            Guard::new(Tokens::default(), None)
                .check_token(None)
                .is_ok()
        );
    }
}
