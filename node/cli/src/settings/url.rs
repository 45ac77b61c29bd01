//! URLs as people write them in settings.

use hyper::Uri;

/// Reads a URL. Without a scheme it is an `http` URL, as in the clients.
pub(crate) fn parse_url(text: &str) -> Option<Uri> {
    let text = text.trim();
    let scheme = if text.contains("://") { "" } else { "http://" };
    format!("{scheme}{text}").parse().ok()
}
