//! Cross-origin resource sharing (the Fetch standard, section 3.2): the web pages of other sites that may use the API.
//!
//! Such a page proves its rights with a bearer token like any client. Cookies play no part, so none are allowed.

use std::str::FromStr;

use hyper::Method;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderMap, HeaderValue, VARY,
};
use hyper::http::request::Parts;

use crate::http::public_url::PublicUrl;

/// How long a browser may reuse the answer to a preflight, in seconds: the most that Chromium accepts.
const PREFLIGHT_VALID_FOR_S: u32 = 7_200;

/// The origin of web pages, such as `https://shop.example.com`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin(PublicUrl);

impl Origin {
    pub(crate) fn is(&self, origin: &str) -> bool {
        self.0.is_origin(origin)
    }
}

impl FromStr for Origin {
    /// An error message.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = text.parse::<PublicUrl>().ok();
        let url = url.filter(|url| url.path().is_empty() && !text.contains(['*', ',']));
        url.map(Origin).ok_or_else(|| {
            format!(
                "{text:?} should be one origin, without a path or a wildcard, such as https://shop.example.com or http://localhost:3000"
            )
        })
    }
}

/// Whether a browser asks if it may make a request.
pub(crate) fn is_preflight(request: &Parts) -> bool {
    request.method == Method::OPTIONS && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Allows every request in the answer to a preflight. The request itself is checked when it comes.
pub(crate) fn allow_request(preflight: &HeaderMap, response: &mut HeaderMap) {
    let methods = HeaderValue::from_static("GET, HEAD, POST, DELETE");
    response.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    // A wildcard would not cover `Authorization`.
    for names in preflight.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        response.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    response.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_VALID_FOR_S.into());
    // Chromium asks this of a node in a private network.
    if preflight.contains_key("access-control-request-private-network") {
        let yes = HeaderValue::from_static("true");
        response.insert("access-control-allow-private-network", yes);
    }
}

/// Lets the page of an allowed origin read a response, with all its headers.
pub(crate) fn share(origin: HeaderValue, response: &mut HeaderMap) {
    response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    response.append(VARY, HeaderValue::from_static("origin"));
}
