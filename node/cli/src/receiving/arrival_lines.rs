//! What arrives, as lines: text for people, or JSON objects.

use std::fmt::Write as _;
use std::ops::Range;

use rolecast::{Gap, LagReason, Lagged, Message, NodeId, RoleName, Started};
use rolecast_gateway::describe::{self, MessageLine};
use serde::Serialize;

use crate::receiving::larges::Read;
use crate::terminal::failure::Failure;
use crate::terminal::headers;
use crate::terminal::human;
use crate::terminal::output::to_json;
use crate::terminal::style::{BAD, DIM, NAME};

/// Lines about what arrives, until they are shown.
pub(crate) struct ArrivalLines {
    json: bool,
    /// The width of the column with the role, which is left out if it is 0.
    role_width: usize,
    hex: HexOfLast,
    /// The lines, each with its end.
    pub(crate) text: String,
}

impl ArrivalLines {
    /// None yet.
    pub(crate) fn new(json: bool) -> Self {
        ArrivalLines {
            json,
            role_width: 0,
            hex: HexOfLast::default(),
            text: String::new(),
        }
    }

    /// Says in each line to which of these roles, or to everyone, it was sent.
    pub(crate) fn name_roles(&mut self, roles: &[RoleName]) {
        let widths = roles.iter().map(|role| role.as_str().chars().count());
        self.role_width = widths.max().unwrap_or(0).max(1);
    }

    /// A large payload that has been read.
    pub(crate) fn write_large(&mut self, read: &Read) -> Result<(), Failure> {
        let unix_ms = human::unix_ms();
        if self.json {
            let file = read.file.as_ref().map(|file| file.to_string_lossy());
            let mut line = serde_json::json!({
                "event": "large", "role": read.role.as_str(),
                "origin": read.origin.to_hex(), "epoch": read.epoch, "seq": read.seq,
                "bytes": read.bytes, "file": file, "problem": read.problem, "unix_ms": unix_ms,
                "headers": describe::headers(&read.headers),
            });
            if let Some(payload) = &read.payload {
                describe::add_payload(&mut line, payload);
            }
            return push_json(&mut self.text, &line);
        }
        let style = if read.problem.is_some() { BAD } else { DIM };
        self.write_start(unix_ms, "large", style, &read.role);
        let seq = read.seq.map_or_else(String::new, |seq| format!("#{seq}"));
        // Writing to a string cannot fail.
        let _ = writeln!(
            self.text,
            "{NAME}{}{NAME:#}  {DIM}{seq:<6}{DIM:#}  {}{}",
            read.origin,
            headers::to_text(&read.headers),
            contents(read)
        );
        Ok(())
    }

    /// A message in one piece.
    pub(crate) fn write_message(&mut self, unix_ms: u64, message: &Message) -> Result<(), Failure> {
        if self.json {
            let line = MessageLine::new(message, self.hex.of(message.origin()), unix_ms);
            return push_json(&mut self.text, &line);
        }
        let place = match (message.position(), message.seq()) {
            (Some(position), _) => format!("@{position}"),
            (None, Some(seq)) => format!("#{}", seq.0),
            (None, None) => String::new(),
        };
        self.write_start(unix_ms, describe::kind(message), DIM, message.role());
        // Writing to a string cannot fail.
        let _ = writeln!(
            self.text,
            "{NAME}{}{NAME:#}  {DIM}{place:<6}{DIM:#}  {}{}",
            message.origin(),
            headers::to_text(message.headers()),
            human::payload(message.payload())
        );
        Ok(())
    }

    /// What a slow node missed.
    pub(crate) fn write_lagged(
        &mut self,
        unix_ms: u64,
        role: &RoleName,
        lagged: Lagged,
    ) -> Result<(), Failure> {
        if self.json {
            return push_json(&mut self.text, &describe::lagged(role, lagged, unix_ms));
        }
        let Lagged {
            origin,
            first,
            last,
            reason,
            ..
        } = lagged;
        let superseded = reason == LagReason::Superseded;
        let (style, what) = if superseded {
            (
                DIM,
                "kept only the last of each key for this node, which was slow",
            )
        } else {
            (BAD, "went on without this node, which was too slow")
        };
        self.write_start(unix_ms, "lagged", style, role);
        // Writing to a string cannot fail.
        let _ = writeln!(
            self.text,
            "{NAME}{}{NAME:#}  {what}: #{} to #{} are missing",
            origin.node, first.0, last.0
        );
        Ok(())
    }

    /// From where on a sender's messages come.
    pub(crate) fn write_started(
        &mut self,
        unix_ms: u64,
        role: &RoleName,
        started: Started,
    ) -> Result<(), Failure> {
        if self.json {
            return push_json(&mut self.text, &describe::started(role, started, unix_ms));
        }
        let Started {
            origin,
            first,
            replayed,
            ..
        } = started;
        self.write_start(unix_ms, "started", DIM, role);
        // Writing to a string cannot fail.
        let past = match replayed {
            0 => String::new(),
            messages => format!(", {messages} of them sent before"),
        };
        let _ = writeln!(
            self.text,
            "{NAME}{}{NAME:#}  {DIM}from #{} on{past}: what it sent earlier is not for this node{DIM:#}",
            origin.node, first.0
        );
        Ok(())
    }

    /// What will never come.
    pub(crate) fn write_gap(
        &mut self,
        unix_ms: u64,
        role: &RoleName,
        gap: &Gap,
    ) -> Result<(), Failure> {
        if self.json {
            return push_json(&mut self.text, &describe::gap(role, gap, unix_ms));
        }
        self.write_start(unix_ms, "gap", BAD, role);
        // Writing to a string cannot fail.
        let _ = match gap {
            Gap::Range {
                origin,
                first,
                last,
                ..
            } => writeln!(
                self.text,
                "{NAME}{}{NAME:#}  {DIM}{:<6}{DIM:#}  up to #{} are lost and will never come",
                origin.node,
                format!("#{}", first.0),
                last.0
            ),
            Gap::DeclaredDown { .. } => writeln!(
                self.text,
                "this node was declared down while it was alive: what was in flight to it may be lost"
            ),
            Gap::PassedOver { origin } => writeln!(
                self.text,
                "{NAME}{}{NAME:#}  sent messages while it could not reach this node",
                origin.node
            ),
            Gap::Evicted { origin } => writeln!(
                self.text,
                "{NAME}{}{NAME:#}  sent messages without this node, which had too many unread ones",
                origin.node
            ),
            _ => writeln!(self.text, "messages are lost"),
        };
        Ok(())
    }

    /// What was to come in one order with others, and never will.
    pub(crate) fn write_missed(
        &mut self,
        unix_ms: u64,
        role: &RoleName,
        positions: &Range<u64>,
    ) -> Result<(), Failure> {
        let first = positions.start;
        let last = positions.end.saturating_sub(1);
        let about = About {
            event: "missed",
            style: BAD,
            role,
        };
        let details = serde_json::json!({ "first": first, "last": last });
        let sentence = format!(
            "what was at @{first} to @{last} will never come: the electors do not keep it any more"
        );
        self.write_about(unix_ms, about, details, &sentence)
    }

    /// Something about a role that is no message: an object with these details, or a sentence for people.
    pub(crate) fn write_about(
        &mut self,
        unix_ms: u64,
        about: About<'_>,
        mut details: serde_json::Value,
        sentence: &str,
    ) -> Result<(), Failure> {
        let About { event, style, role } = about;
        if self.json {
            details["event"] = event.into();
            details["role"] = role.as_str().into();
            details["unix_ms"] = unix_ms.into();
            return push_json(&mut self.text, &details);
        }
        self.write_start(unix_ms, event, style, role);
        self.text.push_str(sentence);
        self.text.push('\n');
        Ok(())
    }

    fn write_start(&mut self, unix_ms: u64, kind: &str, style: anstyle::Style, role: &RoleName) {
        let time = human::time_of_day(unix_ms);
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{DIM}{time}{DIM:#}  {style}{kind:<9}{style:#}  ");
        if self.role_width > 0 {
            // The roles that a pattern matches are not known in advance.
            self.role_width = self.role_width.max(role.as_str().chars().count());
            let role = role.as_str();
            let width = self.role_width;
            let _ = write!(self.text, "{NAME}{role:<width$}{NAME:#}  ");
        }
    }
}

/// What a line is about, and how that is shown.
pub(crate) struct About<'a> {
    pub(crate) event: &'static str,
    pub(crate) style: anstyle::Style,
    pub(crate) role: &'a RoleName,
}

/// What people are shown of a large payload.
fn contents(read: &Read) -> String {
    let bytes = human::count(read.bytes);
    let kept = "`listen --dir DIR` keeps them";
    match (&read.problem, &read.file, &read.payload) {
        (Some(problem), ..) => format!("{bytes} bytes, and no more: {problem}"),
        (None, Some(file), _) => format!("{bytes} bytes in {}", file.display()),
        (None, None, Some(payload)) if is_for_people(payload) => human::payload(payload),
        (None, None, Some(_)) => format!("{bytes} bytes that are no text; {kept}"),
        (None, None, None) => format!("{bytes} bytes, which were not kept; {kept}"),
    }
}

/// Whether people are shown a payload: a long one only if it is text.
fn is_for_people(payload: &[u8]) -> bool {
    payload.len() <= BINARY_SHOWN_MAX || std::str::from_utf8(payload).is_ok()
}

/// Adds an object in a line of its own.
fn push_json(text: &mut String, object: &impl Serialize) -> Result<(), Failure> {
    text.push_str(&to_json(object)?);
    text.push('\n');
    Ok(())
}

/// The digits of the node that sent last: messages of one node come in rows.
#[derive(Default)]
struct HexOfLast {
    last: Option<(NodeId, String)>,
}

impl HexOfLast {
    fn of(&mut self, node: NodeId) -> &str {
        if self.last.as_ref().is_none_or(|(last, _)| *last != node) {
            self.last = None;
        }
        &self.last.get_or_insert_with(|| (node, node.to_hex())).1
    }
}

/// So many bytes that are no text are shown to people, as escapes.
const BINARY_SHOWN_MAX: usize = 64 << 10;
