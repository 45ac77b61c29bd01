//! The query string of a URL.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rolecast_usage::units::parse_time;

use crate::http::problem::Problem;

/// The only parameter that may be repeated.
pub(crate) const WHERE: &str = "where";
/// The longest name of a program, a worker or a take.
pub(crate) const NAME_CHARS_MAX: usize = 128;

/// Validated parameters: each is known to the resource and, but for [`WHERE`], occurs once.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(&'static str, String)>);

impl Query {
    /// Parses a query string, and refuses parameters that are not `known`.
    pub(crate) fn parse(text: Option<&str>, known: &[&'static str]) -> Result<Self, Problem> {
        let mut query = Query::default();
        let pairs = text.unwrap_or_default().split('&');
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, "true"));
            let name = decode_form(name)?;
            let value = decode_form(value)?;
            let Some(&name) = known.iter().find(|own| is_spelling_of(&name, own)) else {
                let known = match known {
                    [] => "it takes none".to_owned(),
                    known => format!("it takes {}", known.join(", ")),
                };
                let detail = format!("this resource has no parameter {name:?}: {known}");
                return Err(Problem::malformed(detail));
            };
            if name != WHERE && query.text(name).is_some() {
                return Err(Problem::malformed(format!("{name} is given twice")));
            }
            query.0.push((name, value.into_owned()));
        }
        Ok(query)
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// A name that a client has chosen for itself.
    pub(crate) fn name(&self, parameter: &str) -> Result<Option<&str>, Problem> {
        match self.text(parameter) {
            Some(name) if name.is_empty() || name.chars().count() > NAME_CHARS_MAX => {
                let detail = format!("{parameter} must have 1 to {NAME_CHARS_MAX} characters");
                Err(Problem::malformed(detail))
            }
            name => Ok(name),
        }
    }

    /// The first of these parameters that is given.
    pub(crate) fn first_of<'a>(&self, names: &[&'a str]) -> Option<&'a str> {
        names.iter().copied().find(|name| self.text(name).is_some())
    }

    /// Every value of a parameter.
    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let found = self.0.iter().filter(move |(known, _)| *known == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn number<T: FromStr<Err: Display>>(
        &self,
        name: &str,
    ) -> Result<Option<T>, Problem> {
        let number = |text: &str| {
            let malformed = |error| Problem::malformed(format!("{name}={text}: {error}"));
            text.trim().parse().map_err(malformed)
        };
        self.text(name).map(number).transpose()
    }

    /// The name after which a page of a list begins, and its greatest length. By default it is the whole list.
    pub(crate) fn page(&self) -> Result<(Option<rolecast::RoleName>, usize), Problem> {
        let name = |text: &str| rolecast::RoleName::new(text).map_err(|error| error.to_string());
        let limit = self.number::<std::num::NonZeroUsize>("limit")?;
        Ok((
            self.parsed("after", name)?,
            limit.map_or(usize::MAX, usize::from),
        ))
    }

    /// Parses a value with a function that returns an error message.
    pub(crate) fn parsed<T>(
        &self,
        name: &str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Problem> {
        let parse =
            |text| parse(text).map_err(|why| Problem::malformed(format!("{name}={text}: {why}")));
        self.text(name).map(parse).transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.text(name).map(str::to_ascii_lowercase).as_deref() {
            None | Some("false" | "0" | "no") => Ok(false),
            Some("" | "true" | "1" | "yes") => Ok(true),
            Some(other) => Err(Problem::malformed(format!(
                "{name}={other}: it is true or false"
            ))),
        }
    }

    /// A time: a number of seconds, or one with a unit.
    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>, Problem> {
        let duration = |text: &str| {
            parse_time(text).ok_or_else(|| {
                Problem::malformed(format!(
                    "{name}={text}: a duration is a number of seconds, or has units up to weeks, such as 500ms, 2m or 1h30m"
                ))
            })
        };
        self.text(name).map(duration).transpose()
    }
}

/// Percent-decodes one component of a URL.
pub(crate) fn decode(text: &str) -> Result<Cow<'_, str>, Problem> {
    if !text.bytes().any(|byte| byte == b'%') {
        return Ok(text.into());
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| Problem::malformed("the address is not UTF-8"))
}

/// Decodes a name or a value of a form, in which `+` is a space.
pub(crate) fn decode_form(text: &str) -> Result<Cow<'_, str>, Problem> {
    if text.bytes().any(|byte| byte == b'+') {
        Ok(decode(&text.replace('+', " "))?.into_owned().into())
    } else {
        decode(text)
    }
}

/// Whether a client means this parameter. It may write hyphens for underscores, as in the flags of the command.
fn is_spelling_of(given: &str, parameter: &str) -> bool {
    let is_same = |(given, own): (u8, u8)| given == own || (given, own) == (b'-', b'_');
    given.len() == parameter.len() && given.bytes().zip(parameter.bytes()).all(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_known_and_named_once() {
        let query = Query::parse(Some("to=one&timeout=2%73"), &["to", "timeout"]).unwrap();
        assert_eq!(query.text("to"), Some("one"));
        assert_eq!(
            query.duration("timeout").unwrap(),
            Some(Duration::from_secs(2))
        );
        assert!(!query.flag("unique").unwrap());
        for wrong in ["too=one", "to=one&to=two", "to=%ff"] {
            assert!(Query::parse(Some(wrong), &["to"]).is_err(), "{wrong}");
        }
    }
}
