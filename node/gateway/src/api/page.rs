//! The live page: one file, with a content security policy that allows only its own code.

use std::sync::LazyLock;

use data_encoding::BASE64;
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use ring::digest::{SHA256, digest};

use crate::http::body::{Body, full};

const PAGE: &str = include_str!("page.html");

/// Lets the browser run the page's own script and style, and fetch from this node alone.
static POLICY: LazyLock<String> = LazyLock::new(|| {
    let script = hash_between("<script>", "</script>");
    let style = hash_between("<style>", "</style>");
    format!(
        "default-src 'none'; script-src {script}; style-src {style}; connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
});

pub(crate) fn page() -> Response<Body> {
    let mut response = Response::new(full(PAGE));
    let policy = HeaderValue::from_str(&POLICY).expect("it is plain text");
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, policy);
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    headers.insert(CONTENT_TYPE, html);
    response
}

fn hash_between(start: &str, end: &str) -> String {
    let (_, rest) = PAGE.split_once(start).expect("the page has one");
    let (code, _) = rest.split_once(end).expect("it ends");
    let hash = digest(&SHA256, code.as_bytes());
    format!("'sha256-{}'", BASE64.encode(hash.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_one_file_with_one_script() {
        for part in ["<script", "<style"] {
            assert_eq!(PAGE.matches(part).count(), 1, "{part}");
        }
        for foreign in [
            "src=\"http",
            "href=\"http",
            "@import",
            " onclick=",
            " style=\"",
        ] {
            assert!(!PAGE.contains(foreign), "{foreign}");
        }
        assert_eq!(POLICY.matches("sha256-").count(), 2);
    }
}
