//! Makes the OpenAPI document from the table of routes.

use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde::ser::{Serialize, Serializer};
use serde_json::{Value, json};

use super::route::{Content, Kind, Location, Parameter, Route, Success};
use super::routes::TABLE;
use crate::describe::events::{MeshEvent, MessageLine, Notice};
use crate::http::problem::ProblemObject;

/// Stands for an object whose keys keep their order, which `Value` would sort. Its value is a list of pairs.
const IN_ORDER: &str = "$in-order";

/// Writes a value that may contain [`IN_ORDER`].
struct Written<'a>(&'a Value);

impl Serialize for Written<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match (self.0, &self.0[IN_ORDER]) {
            (_, Value::Array(pairs)) => {
                to.collect_map(pairs.iter().map(|pair| (&pair[0], &pair[1])))
            }
            (Value::Object(map), _) => {
                to.collect_map(map.iter().map(|(key, value)| (key, Written(value))))
            }
            (value, _) => value.serialize(to),
        }
    }
}

/// The document of the node at this URL, which may be relative.
pub(super) fn text(server: &str) -> String {
    serde_json::to_string(&Written(&document(server))).expect("a JSON value has string keys") + "\n"
}

fn document(server: &str) -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    let mut inputs = settings.clone().for_deserialize().into_generator();
    let mut schemas = settings.for_serialize().into_generator();
    let mut paths = json!({});
    let mut tags = Vec::new();
    for section in TABLE.iter() {
        tags.push(json!({ "name": section.tag, "description": section.description }));
        for route in section
            .routes
            .iter()
            .filter(|route| !route.is_for_people && !route.is_for_frames)
        {
            let method = route.method.as_str().to_ascii_lowercase();
            paths[route.path][method] = operation(route, section.tag, &mut inputs, &mut schemas);
        }
    }
    tags.push(json!({ "name": STREAMS, "description": "Event streams, which stay open" }));
    schemas.subschema_for::<MeshEvent>();
    let role_event = json!({
        "description": "What `data` holds in the events of a role.",
        "anyOf": [schemas.subschema_for::<MessageLine<'_>>(), schemas.subschema_for::<Notice>()],
    });
    let mut schemas = schemas.take_definitions(true);
    schemas.extend(inputs.take_definitions(true));
    schemas.insert("RoleEvent".to_owned(), role_event);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Rolecast",
            "version": "1",
            "summary": "The mesh over HTTP: programs talk to roles, not to processes",
            "description": INTRODUCTION,
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": server }],
        "security": [{}, { "token": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer", "description": TOKEN } },
            "schemas": schemas,
        },
    })
}

fn operation(
    route: &Route,
    tag: &str,
    inputs: &mut SchemaGenerator,
    schemas: &mut SchemaGenerator,
) -> Value {
    let mut contents = route.successes.iter().flat_map(|success| &success.contents);
    let is_stream = contents.any(|content| matches!(content, Content::Text("text/event-stream")));
    let mut operation = json!({
        "operationId": route.id,
        "tags": Vec::from_iter([tag].into_iter().chain(is_stream.then_some(STREAMS))),
        "summary": route.summary,
        "parameters": Vec::from_iter(route.parameters.iter().map(parameter)),
    });
    if let Some(details) = route.details {
        operation["description"] = details.into();
    }
    let mut usual_failures = vec![400, 401, 403, 405, 503];
    if let Some((description, form)) = route.body {
        operation["requestBody"] = json!({
            "description": description,
            "required": matches!(form, Content::Json(_)),
            "content": content(&[form], inputs),
        });
        usual_failures.extend([408, 413, 415]);
    }
    let responses = &mut operation["responses"];
    for answer in &route.successes {
        responses[answer.status.to_string()] = success(answer, schemas);
    }
    let usual_failures = usual_failures.into_iter().map(|status| (status, None));
    for (status, meaning) in usual_failures.chain(route.failures.iter().copied()) {
        responses[status.to_string()] = json!({
            "description": meaning.unwrap_or_else(|| usual_meaning(status)),
            "content": { "application/problem+json": { "schema": schemas.subschema_for::<ProblemObject>() } },
        });
    }
    // The HTTP library may refuse these itself, without a body.
    responses["431"] = json!({ "description": "The headers have more than 64 KiB" });
    operation
}

fn success(success: &Success, schemas: &mut SchemaGenerator) -> Value {
    let mut response = json!({ "description": success.description });
    if !success.contents.is_empty() {
        response["content"] = content(&success.contents, schemas);
    }
    for field in &success.fields {
        response["headers"][field.name] = value_of(field);
    }
    response
}

/// The schema for each media type. Several forms of JSON are alternatives.
///
/// Generated clients expect the first media type, so the route's default comes first.
fn content(forms: &[Content], schemas: &mut SchemaGenerator) -> Value {
    let mut types: Vec<(&str, Vec<Value>)> = Vec::new();
    for form in forms {
        let (media_type, schema) = match form {
            Content::Bytes => (
                "application/octet-stream",
                json!({ "type": "string", "format": "binary" }),
            ),
            Content::Text(media_type) => (*media_type, json!({ "type": "string" })),
            Content::Json(schema_of) => ("application/json", schema_of(schemas).to_value()),
        };
        match types.iter_mut().find(|(known, _)| *known == media_type) {
            Some((_, alternatives)) => alternatives.push(schema),
            None => types.push((media_type, vec![schema])),
        }
    }
    let pairs = types
        .iter()
        .map(|(media_type, schemas)| match &schemas[..] {
            [schema] => json!([media_type, { "schema": schema }]),
            _ => json!([media_type, { "schema": { "anyOf": schemas } }]),
        });
    json!({ IN_ORDER: Vec::from_iter(pairs) })
}

fn parameter(parameter: &Parameter) -> Value {
    let mut object = value_of(parameter);
    object["name"] = parameter.name.into();
    object["in"] = match parameter.location {
        Location::Path => "path",
        Location::Query => "query",
        Location::Field => "header",
    }
    .into();
    object
}

/// What a parameter and a header of a response have in common.
fn value_of(parameter: &Parameter) -> Value {
    let mut object = json!({
        "description": parameter.description,
        "required": parameter.is_required,
        "schema": schema(parameter.kind),
    });
    if let Some(example) = parameter.example {
        object["example"] = match (parameter.kind, example.parse::<u64>()) {
            (Kind::Integer(..), Ok(number)) => number.into(),
            (Kind::Conditions, _) => [example].into(),
            _ => example.into(),
        };
    }
    object
}

fn schema(kind: Kind) -> Value {
    let list = |item| json!({ "type": "array", "maxItems": 32, "items": schema(item) });
    match kind {
        Kind::Flag => json!({ "type": "boolean" }),
        Kind::Integer(min, max) => json!({ "type": "integer", "minimum": min, "maximum": max }),
        Kind::Seconds(min, max) => json!({ "type": "number", "minimum": min, "maximum": max }),
        Kind::Duration => schema(Kind::Pattern(
            r"^([0-9]{1,6}(\.[0-9]{1,3})?(ms|s|m|min|h|d|w)?|[0-9]{1,3}(w[0-9]d|d[0-9]{1,2}h|h[0-9]{1,2}m|m[0-9]{1,2}s))$",
        )),
        Kind::Text => json!({ "type": "string" }),
        Kind::NonEmpty => json!({ "type": "string", "minLength": 1 }),
        Kind::Label => json!({ "type": "string", "minLength": 1, "maxLength": 256 }),
        Kind::Pattern(pattern) => json!({ "type": "string", "pattern": pattern }),
        Kind::Choice(values) => json!({ "type": "string", "enum": values }),
        Kind::Conditions => list(Kind::Pattern("^[^=]+=")),
        Kind::Texts => list(Kind::Text),
    }
}

fn usual_meaning(status: u16) -> &'static str {
    match status {
        400 => "A parameter or name is malformed or not known, or the body broke off",
        401 => "The token is missing or wrong",
        403 => {
            "The client lacks the right, the request comes from a web page whose origin is not allowed, or its `Host` is not this node's (see `--http-public-url`)"
        }
        404 => "The resource does not exist at this node, or has already ended",
        405 => "The resource does not take this method",
        408 => "No part of the body came for 30 s",
        413 => "The body exceeds the size limit of a message",
        415 => "The request has a `Content-Encoding` other than `identity`",
        424 => {
            "Items of the batch have failed (`batch-failed`); the member `results` has one result for each entry"
        }
        502 => "The receiver refused the message or job, failed, or became unreachable",
        503 => "No receiver is available, a limit is reached, or the node is shutting down",
        504 => "No answer came in time",
        507 => {
            "Nothing was stored: the store is full (`full`), or the role is at its own limit (`role-full`)"
        }
        _ => unreachable!("a route must describe each status that has no default text"),
    }
}

/// The tag of the routes that answer with an event stream.
const STREAMS: &str = "streams";
const INTRODUCTION: &str = "The body of a request is the payload, whatever its `Content-Type`, unless the route takes JSON. A `Content-Encoding` other than `identity` gets status 415. `Rolecast-Header-NAME` sets a header of a message, a request, a reply or a job.\n\nReplies and job results are returned as raw bytes, or as JSON with `Accept: application/json`. A job that a worker takes is returned as JSON, or as raw bytes with `Accept: application/octet-stream`.\n\nA duration is a number of seconds, or has a unit, as in `500ms` or `2m`.";
const TOKEN: &str =
    "The token in the node's `--http-token-file`; needed unless the node serves a loopback address";
