//! The address under which a reverse proxy serves the gateway.

use std::fmt;
use std::str::FromStr;

use hyper::Uri;

/// A URL such as `https://ops.example.com/mesh/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicUrl {
    /// As a browser writes it: in lower case, and without the scheme's default port.
    origin: String,
    /// Without a slash at its end, so it may be empty.
    path: String,
}

impl PublicUrl {
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn is_origin(&self, origin: &str) -> bool {
        origin.eq_ignore_ascii_case(&self.origin)
    }

    /// A request's target without this URL's path, if the proxy has left that in front.
    pub(crate) fn strip(&self, target: &Uri) -> Option<Uri> {
        let rest = target.path_and_query()?.as_str().strip_prefix(&self.path)?;
        let is_below = !self.path.is_empty() && rest.starts_with('/');
        is_below.then(|| rest.parse().ok())?
    }
}

impl FromStr for PublicUrl {
    /// An error message.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "{text:?} should be the address that people open in a browser, such as https://ops.example.com/mesh/"
            )
        };
        let url: Uri = text.trim().parse().map_err(|_| wrong())?;
        let (scheme, default_port) = match url.scheme_str() {
            Some("http") => ("http", 80),
            Some("https") => ("https", 443),
            _ => return Err(wrong()),
        };
        let host = url.host().unwrap_or_default().to_ascii_lowercase();
        if host.is_empty() || text.contains(['?', '#', '@']) || !text.is_ascii() {
            return Err(wrong());
        }
        let path = url.path().trim_end_matches('/').to_owned();
        if let Some(first @ ("v1" | "metrics" | "healthz" | "readyz")) = path.split('/').nth(1) {
            return Err(format!(
                "the path of {text:?} cannot begin with /{first}, which the gateway uses itself"
            ));
        }
        let origin = match url.port_u16().filter(|port| *port != default_port) {
            Some(port) => format!("{scheme}://{host}:{port}"),
            None => format!("{scheme}://{host}"),
        };
        Ok(PublicUrl { origin, path })
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_read_as_a_browser_would() {
        for (text, url) in [
            (
                "https://Ops.Example.com:443/mesh/",
                "https://ops.example.com/mesh",
            ),
            (" http://[::1]:8080 ", "http://[::1]:8080"),
        ] {
            assert_eq!(text.parse::<PublicUrl>().unwrap().to_string(), url);
        }
        for wrong in [
            "",
            "/mesh",
            "example.com",
            "ftp://a/",
            "http://a/?b",
            "http://u@a/",
            "http://a/v1/b",
        ] {
            assert!(wrong.parse::<PublicUrl>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_its_whole_path_is_stripped() {
        let url: PublicUrl = "http://a/me".parse().unwrap();
        let strip = |target| {
            url.strip(&Uri::from_static(target))
                .map(|rest| rest.to_string())
        };
        assert_eq!(strip("/me/v1/node?a").as_deref(), Some("/v1/node?a"));
        assert_eq!([strip("/metrics"), strip("/v1/node")], [None, None]);
    }
}
