//! The headers of a message, as a client gives them in a JSON object.

use std::collections::BTreeMap;
use std::fmt;

use rolecast::Headers;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};

/// Headers that are not checked yet. Of two members with the same name, the later one counts.
#[derive(Default)]
pub(crate) struct GivenHeaders(BTreeMap<String, Member>);

struct Member {
    /// Its place in the object.
    index: usize,
    value: String,
}

impl GivenHeaders {
    /// The names and values, sorted by name.
    pub(crate) fn by_name(&self) -> impl Iterator<Item = (&str, &str)> {
        (self.0.iter()).map(|(name, member)| (name.as_str(), member.value.as_str()))
    }

    /// The headers in the order in which they were given, or why they are refused.
    pub(crate) fn check(self) -> Result<Headers, String> {
        let mut members = Vec::from_iter(self.0);
        members.sort_by_key(|(_, member)| member.index);
        let mut headers = Headers::new();
        for (name, Member { value, .. }) in members {
            // The names may differ only in case.
            if headers.get(&name).is_some() {
                return Err(format!("the header {name} is given twice"));
            }
            (headers.insert(&name, &value)).map_err(|error| error.to_string())?;
        }
        Ok(headers)
    }
}

impl<'de> Deserialize<'de> for GivenHeaders {
    fn deserialize<D: Deserializer<'de>>(object: D) -> Result<Self, D::Error> {
        object.deserialize_map(GivenHeaders::default())
    }
}

impl<'de> Visitor<'de> for GivenHeaders {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        let mut index = 0;
        while let Some((name, value)) = members.next_entry()? {
            self.0.insert(name, Member { index, value });
            index += 1;
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_their_order() {
        let given: GivenHeaders = serde_json::from_str(r#"{"z": "1", "a": "2"}"#).unwrap();
        assert!(given.by_name().eq([("a", "2"), ("z", "1")]));
        assert!(given.check().unwrap().iter().eq([("z", "1"), ("a", "2")]));
    }
}
