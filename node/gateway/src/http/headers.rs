//! The headers of messages as HTTP fields, and the filters of readers.
//!
//! A header travels as `Rolecast-Header-NAME`, so none can be taken for a field that means something to HTTP.
//! The exceptions are the two fields of W3C Trace Context, which tracing libraries set and read under their own names.
//! `Rolecast-Headers` carries form-encoded headers, for what a field cannot: HTTP trims values, and proxies drop unusual names.

use std::fmt::Display;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rolecast::{Filter, HeaderError, Headers};

use crate::http::problem::Problem;
use crate::http::query::{Query, WHERE, decode_form};

const PREFIX: &str = "rolecast-header-";
const ENCODED: &str = "rolecast-headers";
const TRACE_PARENT: &str = "traceparent";
const TRACE_STATE: &str = "tracestate";
/// Fields of this node's responses, which a client may pass on with the payload.
const OF_RESPONSES: [&str; 4] = [
    "rolecast-node",
    "rolecast-job",
    "rolecast-attempt",
    "rolecast-attempts",
];
/// The first halves of `!=` and of the like operators of other languages. A header's name could end with one.
const OPERATORS: [char; 6] = ['!', '~', '^', '$', '*', '|'];
/// What has a meaning in a form-encoded text.
const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'&').add(b'+').add(b'=');

/// The headers that a request sets for its message.
pub(crate) fn from_fields(fields: &HeaderMap) -> Result<Headers, Problem> {
    let mut headers = Headers::new();
    for (field, value) in fields {
        let text = || text(field, value.as_bytes());
        match field.as_str() {
            ENCODED => add_encoded(&mut headers, text()?)?,
            TRACE_PARENT => add(&mut headers, TRACE_PARENT, text()?)?,
            field => {
                if let Some(name) = field.strip_prefix(PREFIX) {
                    add(&mut headers, name, text()?)?;
                } else if field.starts_with("rolecast-") && !OF_RESPONSES.contains(&field) {
                    return Err(not_sent(format_args!(
                        "the field {field:.80} means nothing here: write a header as `Rolecast-Header-Region: eu`, or several as `Rolecast-Headers: region=eu&size=9`"
                    )));
                }
            }
        }
    }
    // Trace Context lets a sender split this list over several fields.
    let states = fields.iter().filter(|(field, _)| *field == TRACE_STATE);
    let states = states.map(|(field, value)| text(field, value.as_bytes()));
    let states: Vec<&str> = states.collect::<Result<_, _>>()?;
    if !states.is_empty() {
        let mut list = states.join(",");
        // It also allows tabs around the commas, which no header can have.
        if list.contains('\t') {
            let members = list
                .split(',')
                .map(|member| member.trim_matches([' ', '\t']));
            list = members.collect::<Vec<_>>().join(",");
        }
        add(&mut headers, TRACE_STATE, &list)?;
    }
    Ok(headers)
}

/// Adds a message's headers to a response whose body is the bare payload.
pub(crate) fn to_fields(headers: &Headers, fields: &mut HeaderMap) {
    let mut set = |name: &str, value: &str| {
        let name = HeaderName::try_from(name).expect("a header's name is a token");
        let value = HeaderValue::from_bytes(value.as_bytes());
        fields.insert(name, value.expect("`Headers` rejects control characters"));
    };
    let mut padded = Vec::new();
    for (name, value) in headers {
        let trimmed = value.trim_matches(' ');
        match name {
            TRACE_PARENT | TRACE_STATE => set(name, trimmed),
            _ => set(&format!("{PREFIX}{name}"), trimmed),
        }
        if trimmed != value {
            let [name, value] = [name, value].map(|text| utf8_percent_encode(text, RESERVED));
            padded.push(format!("{name}={value}"));
        }
    }
    if !padded.is_empty() {
        set(ENCODED, &padded.join("&"));
    }
}

/// A reader's filter. The same conditions make equal filters, in whatever order they are given.
pub(crate) fn filter(query: &Query) -> Result<Filter, Problem> {
    let mut conditions = Vec::new();
    for text in query.all(WHERE) {
        if text
            .split_once('=')
            .is_some_and(|(name, _)| name.ends_with(OPERATORS))
        {
            return Err(Problem::malformed(format!(
                "{WHERE}={text:.128}: a condition is NAME=VALUE, or NAME=PREFIX*; there is no `!=` and no other operator"
            )));
        }
        let malformed = |error| Problem::malformed(format!("{WHERE}={text:.128}: {error}"));
        let condition: Filter = text.parse().map_err(malformed)?;
        let parts = condition.conditions();
        conditions.extend(parts.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    conditions.sort_unstable();
    conditions.dedup();
    let add = |filter: Filter, (name, value): &(String, String)| filter.matching(name, value);
    let filter: Result<Filter, HeaderError> = conditions.iter().try_fold(Filter::new(), add);
    filter.map_err(|error| Problem::malformed(format!("too many conditions in {WHERE}: {error}")))
}

fn add_encoded(headers: &mut Headers, text: &str) -> Result<(), Problem> {
    let malformed = || {
        not_sent("Rolecast-Headers has the form NAME=VALUE&NAME=VALUE, in percent-encoded UTF-8")
    };
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or_else(malformed)?;
        let decoded = |text| decode_form(text).map_err(|_| malformed());
        add(headers, &decoded(name)?, &decoded(value)?)?;
    }
    Ok(())
}

fn add(headers: &mut Headers, name: &str, value: &str) -> Result<(), Problem> {
    if headers.get(name).is_some() {
        return Err(not_sent(format_args!(
            "the header {name:.64} is given twice, and can have only one value"
        )));
    }
    headers.insert(name, value).map_err(not_sent)
}

fn text<'a>(field: &HeaderName, value: &'a [u8]) -> Result<&'a str, Problem> {
    let field = field.as_str();
    str::from_utf8(value)
        .map_err(|_| not_sent(format_args!("the value of {field:.80} is not UTF-8")))
}

fn not_sent(why: impl Display) -> Problem {
    Problem::malformed(format!("not sent: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_header_becomes_a_field_of_http_and_each_is_exact_in_some_field() {
        let mut headers = Headers::new();
        let odd = "!#$%&'*+-.^_`|~";
        for name in [
            "content-length",
            "Set-Cookie",
            "rolecast-node",
            TRACE_PARENT,
        ] {
            headers.insert(name, "Å\u{2028}%0d%0a").unwrap();
        }
        headers.insert(odd, " a+b&c=%41 à ").unwrap();
        let mut fields = HeaderMap::new();
        to_fields(&headers, &mut fields);
        let is_own = |field: &HeaderName| field.as_str().starts_with("rolecast-header");
        assert!(
            fields
                .keys()
                .filter(|field| !is_own(field))
                .eq([TRACE_PARENT])
        );
        assert_eq!(
            fields.remove(format!("{PREFIX}{odd}")).unwrap(),
            "a+b&c=%41 à"
        );
        let back = from_fields(&fields).unwrap();
        assert!(
            headers
                .iter()
                .all(|(name, value)| back.get(name) == Some(value))
        );
    }
}
