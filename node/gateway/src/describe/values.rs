//! The values that many responses have.

use std::borrow::Cow;

use rolecast::{Headers, NodeId};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};

use super::hex;

/// A node's id, in hexadecimal digits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hex(pub(crate) NodeId);

/// Headers, as an object.
#[derive(Clone, Debug)]
pub(crate) struct HeaderObject(pub(crate) Headers);

/// A payload: exactly one of these is present.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct Payload {
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload: Option<String>,
    /// The payload in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_hex: Option<String>,
}

impl Payload {
    pub(crate) fn new(payload: &[u8]) -> Self {
        let text = str::from_utf8(payload).ok();
        Payload {
            payload: text.map(str::to_owned),
            payload_hex: text.is_none().then(|| hex(payload)),
        }
    }
}

impl Hex {
    pub(crate) fn all(nodes: &[NodeId]) -> Vec<Self> {
        nodes.iter().copied().map(Hex).collect()
    }
}

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0.to_hex())
    }
}

impl JsonSchema for Hex {
    fn schema_name() -> Cow<'static, str> {
        "NodeId".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "description": "A node's id.", "pattern": "^[0-9a-f]{64}$" })
    }
}

impl Serialize for HeaderObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(&self.0)
    }
}

impl JsonSchema for HeaderObject {
    fn schema_name() -> Cow<'static, str> {
        "Headers".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "description": "The headers of a payload, with their names in lower case.",
            "maxProperties": 32,
            "additionalProperties": { "type": "string" },
        })
    }
}
