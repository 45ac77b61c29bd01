//! What the table says about one route: who may use it, what it takes, what it answers, and its handler.

use std::borrow::Cow;

use futures_util::future::BoxFuture;
use hyper::Method;
use rolecast::Right;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::{Api, ApiResult, Call};
use crate::frames::mover::Stake;

pub(crate) type Handler = for<'a> fn(&'a Api, Call<'a>) -> BoxFuture<'a, ApiResult>;
pub(super) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;
/// A JSON object that the document does not describe further.
pub(super) type AnyObject = serde_json::Map<String, serde_json::Value>;

/// One method of one path.
pub(crate) struct Route {
    pub(super) method: Method,
    pub(super) path: &'static str,
    /// The segments of the path; `None` stands for a parameter.
    segments: Vec<Option<&'static str>>,
    has_head: bool,
    pub(super) handler: Handler,
    pub(crate) need: Need,
    pub(crate) scope: Scope,
    /// Whether it is a web page and no part of the API.
    pub(crate) is_for_people: bool,
    /// Whether only the client protocol has it.
    pub(super) is_for_frames: bool,
    /// Whether it sends something, which the later calls of its connection must not overtake.
    pub(super) keeps_order: bool,
    /// What a client that moves would lose if the node left during the call.
    pub(super) stake: Option<Stake>,
    /// Whether a visitor's token may use it.
    pub(super) is_for_visitors: bool,
    /// Whether it is served even at the limit of connections.
    pub(crate) is_for_monitoring: bool,
    pub(super) id: &'static str,
    pub(super) summary: &'static str,
    pub(super) details: Option<&'static str>,
    pub(super) parameters: Vec<Parameter>,
    /// The names of those that go into the query.
    pub(super) query_names: Vec<&'static str>,
    pub(super) body: Option<(&'static str, Content)>,
    pub(super) successes: Vec<Success>,
    /// The statuses of its errors, besides those that every route has, each with its meaning unless that is the usual one.
    pub(super) failures: Vec<(u16, Option<&'static str>)>,
}

/// What a token with limited rights needs for a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The route takes no token at all.
    NoToken,
    /// It concerns only the client itself, or shows the mesh with the names that the token may use.
    Nothing,
    /// This right to the role or queue in its path.
    Right(Right),
    /// The right to hold the queue or the role of what the id in its path stands for.
    Holding(Held),
    /// This right to the queue of a ticket's job.
    Ticket(Right),
    /// A right to a queue that only the handler finds out, and checks.
    InHandler,
    /// Only the token of `--http-token-file` will do.
    Operator,
}

/// What the node gives to the holder of a role or the worker of a queue, under an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    Job,
    Feed,
    Request,
    Claim,
    Payload,
}

/// On whose behalf a request of a daemon's program acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// It sends, receives or names a node, which is the instance's own.
    Instance,
    /// It changes programs, revokes a credential, or recovers electors or a store, which an instance's token does not allow.
    Operator,
    /// It is read-only.
    Anyone,
}

/// A parameter of a request, or an HTTP header of a response.
#[derive(Clone, Copy)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) location: Location,
    pub(super) kind: Kind,
    pub(super) description: &'static str,
    pub(super) is_required: bool,
    pub(super) example: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    Path,
    Query,
    Field,
}

/// The values that a parameter may have.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Flag,
    /// The least and the greatest value.
    Integer(u64, u64),
    Seconds(u64, u64),
    Duration,
    Text,
    NonEmpty,
    /// An id, a key or a group of a kept message.
    Label,
    Pattern(&'static str),
    Choice(&'static [&'static str]),
    /// Any number of `NAME=VALUE`.
    Conditions,
    /// Any number of texts, each `NAME=VALUE` or empty.
    Texts,
}

impl Kind {
    pub(super) const ROLE_OR_PATTERN: Kind = Kind::Pattern(
        r"^([^\s\u0000-\u001f\u007f-\u009f*]{1,128}|[^\s\u0000-\u001f\u007f-\u009f*]{0,127}\*)$",
    );
    pub(super) const QUEUE: Kind = Kind::Pattern(r"^[^\s\u0000-\u001f\u007f-\u009f*]{1,108}$");
    pub(super) const NAME: Kind = Kind::Pattern(r"^[\s\S]{1,128}$");
    pub(super) const NODE_ID: Kind = Kind::Pattern("^[0-9a-f]{64}$");
    /// An id that this node has issued, which JavaScript's numbers hold exactly.
    pub(super) const NUMBER: Kind = Kind::Integer(0, (1 << 53) - 1);
}

/// One form of a body.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Bytes,
    Text(&'static str),
    Json(SchemaOf),
}

/// A response that is no error. The first of its contents is the default.
pub(super) struct Success {
    pub(super) status: u16,
    pub(super) description: &'static str,
    pub(super) contents: Vec<Content>,
    pub(super) fields: Vec<Parameter>,
}

impl Route {
    pub(super) fn get(path: &'static str, handler: Handler) -> Self {
        Route::new(Method::GET, path, handler)
    }

    pub(super) fn post(path: &'static str, handler: Handler) -> Self {
        Route::new(Method::POST, path, handler)
    }

    pub(super) fn delete(path: &'static str, handler: Handler) -> Self {
        Route::new(Method::DELETE, path, handler)
    }

    /// A route that only the operator may use.
    fn new(method: Method, path: &'static str, handler: Handler) -> Self {
        let segments = path.split('/').filter(|part| !part.is_empty());
        let segments = segments.map(|part| Some(part).filter(|part| !part.starts_with('{')));
        Route {
            has_head: method == Method::GET,
            method,
            path,
            segments: segments.collect(),
            handler,
            need: Need::Operator,
            scope: Scope::Operator,
            is_for_people: false,
            is_for_frames: false,
            keeps_order: false,
            stake: None,
            is_for_visitors: false,
            is_for_monitoring: false,
            id: "",
            summary: "",
            details: None,
            parameters: Vec::new(),
            query_names: Vec::new(),
            body: None,
            successes: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Sets the name that it has in generated clients, and what it does.
    pub(super) fn named(self, id: &'static str, summary: &'static str) -> Self {
        Route {
            id,
            summary,
            ..self
        }
    }

    pub(super) fn details(mut self, details: &'static str) -> Self {
        self.details = Some(details);
        self
    }

    pub(super) fn access(self, need: Need, scope: Scope) -> Self {
        Route {
            need,
            scope,
            ..self
        }
    }

    /// For a `GET` that uses something up.
    pub(super) fn without_head(mut self) -> Self {
        self.has_head = false;
        self
    }

    pub(super) fn for_people(mut self) -> Self {
        self.is_for_people = true;
        self
    }

    pub(super) fn for_frames(mut self) -> Self {
        self.is_for_frames = true;
        self
    }

    pub(super) fn in_order(mut self) -> Self {
        self.keeps_order = true;
        self
    }

    pub(super) fn at_stake(mut self, stake: Stake) -> Self {
        self.stake = Some(stake);
        self
    }

    pub(super) fn for_visitors(mut self) -> Self {
        self.is_for_visitors = true;
        self
    }

    pub(super) fn for_monitoring(mut self) -> Self {
        self.is_for_monitoring = true;
        self
    }

    pub(super) fn takes(mut self, parameters: impl IntoIterator<Item = Parameter>) -> Self {
        for parameter in parameters {
            if parameter.location == Location::Query {
                self.query_names.push(parameter.name);
            }
            self.parameters.push(parameter);
        }
        self
    }

    /// Its body is a payload.
    pub(super) fn bytes(mut self, description: &'static str) -> Self {
        self.body = Some((description, Content::Bytes));
        self
    }

    /// Its body is a `T`.
    pub(super) fn json<T: JsonSchema>(mut self, description: &'static str) -> Self {
        self.body = Some((
            description,
            Content::Json(SchemaGenerator::subschema_for::<T>),
        ));
        self
    }

    pub(super) fn answers(mut self, success: Success) -> Self {
        self.successes.push(success);
        self
    }

    pub(super) fn fails(mut self, statuses: &[u16]) -> Self {
        (self.failures).extend(statuses.iter().map(|status| (*status, None)));
        self
    }

    pub(super) fn fails_with(mut self, status: u16, meaning: &'static str) -> Self {
        self.failures.push((status, Some(meaning)));
        self
    }

    pub(super) fn matches(&self, segments: &[Cow<'_, str>]) -> bool {
        // All paths begin alike, so a difference is found sooner from the end.
        let mut pairs = self.segments.iter().zip(segments).rev();
        self.segments.len() == segments.len()
            && pairs.all(|(own, given)| own.is_none_or(|own| own == given))
    }

    pub(super) fn allows(&self, method: &Method) -> bool {
        self.method == method || (self.has_head && method == Method::HEAD)
    }

    pub(super) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// How many parameters its path has.
    pub(super) fn name_count(&self) -> usize {
        self.segments.iter().filter(|own| own.is_none()).count()
    }

    /// The values of those parameters in a path that matches.
    pub(super) fn names_in<'a>(&self, mut segments: Vec<Cow<'a, str>>) -> Vec<Cow<'a, str>> {
        let mut own = self.segments.iter();
        segments.retain(|_| own.next() == Some(&None));
        segments
    }
}

pub(super) const fn query(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter {
        name,
        location: Location::Query,
        kind,
        description,
        is_required: false,
        example: None,
    }
}

pub(super) const fn path(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter {
        location: Location::Path,
        ..query(name, kind, description).required()
    }
}

/// An HTTP header.
pub(super) const fn field(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter {
        location: Location::Field,
        ..query(name, kind, description)
    }
}

impl Parameter {
    pub(super) const fn required(mut self) -> Self {
        self.is_required = true;
        self
    }

    pub(super) const fn example(mut self, example: &'static str) -> Self {
        self.example = Some(example);
        self
    }
}

impl Success {
    pub(super) fn new(status: u16, description: &'static str) -> Self {
        Success {
            status,
            description,
            contents: Vec::new(),
            fields: Vec::new(),
        }
    }

    /// Its body may be a `T`.
    pub(super) fn json<T: JsonSchema>(mut self) -> Self {
        (self.contents).push(Content::Json(SchemaGenerator::subschema_for::<T>));
        self
    }

    /// Its body may be a bare payload.
    pub(super) fn bytes(mut self) -> Self {
        self.contents.push(Content::Bytes);
        self
    }

    /// Its body is text of this media type.
    pub(super) fn text(mut self, media_type: &'static str) -> Self {
        self.contents.push(Content::Text(media_type));
        self
    }

    pub(super) fn fields(mut self, fields: impl IntoIterator<Item = Parameter>) -> Self {
        self.fields.extend(fields);
        self
    }
}
