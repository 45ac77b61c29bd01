//! The traceback of a failed attempt, which shares one text with the attempt's reason.
//!
//! Programs compare reasons, so that text is whole only in the store, and on its way there and to the gateway's search.

use crate::lifecycle::truncate;

/// With a reason and the separator, this fits into the 4 KiB of an outcome.
const TRACEBACK_BYTES_MAX: usize = 3_000;
/// As much as a dead letter keeps of a reason.
const REASON_BYTES_MAX: usize = 1_024;
const SEPARATOR: &str = "\0traceback\0";

/// Joins a reason and a traceback, and truncates both to what a dead letter keeps.
#[must_use]
pub fn with_traceback(reason: &str, traceback: &str) -> String {
    let reason = truncate(reason.to_owned(), REASON_BYTES_MAX);
    let traceback = truncate(traceback.to_owned(), TRACEBACK_BYTES_MAX);
    append_traceback(&reason, &traceback)
}

/// Joins a reason and a traceback of any lengths.
#[must_use]
pub fn append_traceback(reason: &str, traceback: &str) -> String {
    format!("{reason}{SEPARATOR}{traceback}")
}

/// The reason in a text, and the traceback if one follows.
#[must_use]
pub fn split_traceback(text: &str) -> (&str, Option<&str>) {
    match text.split_once(SEPARATOR) {
        Some((reason, traceback)) => (reason, Some(traceback)),
        None => (text, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_reason_leaves_room_for_the_traceback() {
        let text = with_traceback(&"é".repeat(5_000), &"€".repeat(5_000));
        let (reason, traceback) = split_traceback(&text);
        assert_eq!(reason, "é".repeat(512));
        assert_eq!(traceback, Some("€".repeat(1_000).as_str()));
        assert!(text.len() <= 4_096);
        assert_eq!(split_traceback("a\nb"), ("a\nb", None));
    }
}
