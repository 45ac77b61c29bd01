//! The live page: the files in `page/`, with a content security policy that allows only its own code.

use std::sync::LazyLock;

use data_encoding::BASE64;
use hyper::Response;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue};
use ring::digest::{SHA256, digest};

use super::with_type;
use crate::http::body::Body;

/// Lets the browser run the page's own scripts and style, and fetch from this node alone.
///
/// No other response can pass for a script, because each has `nosniff` and another type.
static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let (_, rest) = INDEX
        .split_once("<script>")
        .expect("the embedded page has an inline script");
    let (inline, _) = rest
        .split_once("</script>")
        .expect("the embedded page closes its script tag");
    let hash = BASE64.encode(digest(&SHA256, inline.as_bytes()).as_ref());
    let policy = format!(
        "default-src 'none'; script-src 'self' 'sha256-{hash}'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    HeaderValue::try_from(policy).expect("the policy and its Base64 hash are ASCII")
});

const INDEX: &str = include_str!("../../page/index.html");

macro_rules! files {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../page/", $name)))),*]
    };
}

/// The name and the text of each file that the page loads.
const FILES: &[(&str, &str)] = files![
    "alerts.js",
    "api.js",
    "charts.js",
    "clients.js",
    "consumers.js",
    "dom.js",
    "electors.js",
    "events.js",
    "findings.js",
    "format.js",
    "jobs.js",
    "kept.js",
    "main.js",
    "map.js",
    "members.js",
    "programs.js",
    "queues.js",
    "rates.js",
    "roles.js",
    "schedules.js",
    "send.js",
    "state.js",
    "style.css",
    "tail.js",
];

pub(crate) fn page() -> Response<Body> {
    let mut response = fresh("text/html; charset=utf-8", INDEX);
    (response.headers_mut()).insert(CONTENT_SECURITY_POLICY, POLICY.clone());
    response
}

pub(crate) fn file(name: &str) -> Option<Response<Body>> {
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let kind = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Some(fresh(kind, text))
}

/// After an upgrade, a browser must not mix the files of two versions.
fn fresh(kind: &'static str, text: &'static str) -> Response<Body> {
    let mut response = with_type(kind, text);
    (response.headers_mut()).insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_every_file_that_it_loads_and_loads_nothing_foreign() {
        for text in FILES.iter().map(|(_, text)| *text).chain([INDEX]) {
            for before in ["\"./", "\"v1/page/"] {
                for rest in text.split(before).skip(1) {
                    let (name, _) = rest.split_once('"').unwrap();
                    assert!(file(name).is_some(), "{name} is not in FILES");
                }
            }
            let foreign = [
                "src=\"http",
                "href=\"http",
                "@import",
                " onclick=",
                " style=\"",
            ];
            for foreign in foreign {
                assert!(!text.contains(foreign), "{foreign}");
            }
        }
    }
}
