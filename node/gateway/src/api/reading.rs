//! The resources with which a client holds a role, confirms its events, and replies.

use std::time::SystemTime;

use futures_util::stream::{self, StreamExt as _};
use hyper::Method;
use hyper::header::HeaderName;
use rolecast::RoleName;
use tokio::time::sleep;

use super::access::{Client, granting};
use super::{Answer, Api, Call, events, no_content, object};
use crate::http::body::{self, BODY_BYTES_MAX};
use crate::http::headers;
use crate::http::problem::Problem;
use crate::streams::backlog::Reading;
use crate::streams::claims::ClaimOptions;
use crate::streams::event_log::Selection;
use crate::streams::readers::unknown_reader;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

impl Api {
    /// Holds or claims a role for a reader, or subscribes to a pattern. `HEAD` does none of that.
    pub(super) async fn listen(&self, call: Call<'_>) -> Answer {
        let (role, observed) = held_and_observed(&call)?;
        let Call { parts, query, .. } = &call;
        let options = ClaimOptions::parse(query)?;
        let selection = &Selection {
            filter: headers::filter(query)?,
            observed,
        };
        let releases = query.flag("release")?;
        let confirms = query.parsed("slow", waits_if_slow)? == Some(true);
        if selection.observed.is_some() && (confirms || options.is_some()) {
            let detail = "a visitor or an observer holds nothing, and no sender waits for it: leave out unique=true and slow=wait";
            return Err(Problem::malformed(detail));
        }
        if releases && options.is_some() {
            let detail =
                "release=true is for ordinary roles: end a claim with DELETE /v1/claims/{claim}";
            return Err(Problem::malformed(detail));
        }
        if role.is_pattern() && options.is_some() {
            let detail = format!(
                "the pattern {role} cannot have an owner: leave out unique=true, or name one role"
            );
            return Err(Problem::malformed(detail));
        }
        if parts.method == Method::HEAD {
            return Ok(events(stream::empty()));
        }
        if self.is_stopping() {
            self.arrivals.set_unread(&role, false);
            return Err(Problem::busy("this program is being stopped"));
        }
        let last_id = parts.headers.get(LAST_EVENT_ID);
        let last_id = last_id.and_then(|id| id.to_str().ok());
        let reading = Reading {
            selection,
            last_id,
            releases,
            confirms,
        };
        let stream = match options {
            Some(options) => self.claims.read(role, options, reading).await?,
            None => self.readers.read(role, reading).await?,
        };
        let Client::Visitor(token) = call.client else {
            return Ok(events(stream));
        };
        let left = token.expires().duration_since(SystemTime::now());
        Ok(events(stream.take_until(sleep(left.unwrap_or_default()))))
    }

    pub(super) async fn stop_reading(&self, call: Call<'_>) -> Answer {
        let (role, _) = held_and_observed(&call)?;
        let missing = || Problem::malformed("name the last event that was handled: after=ID");
        let last_id = call.query.text("after").ok_or_else(missing)?;
        let releases = call.query.flag("release")?;
        self.readers.hand_back(&role, last_id, releases).await?;
        Ok(no_content())
    }

    pub(super) async fn confirm(&self, call: Call<'_>) -> Answer {
        let role = call.role_or_pattern()?;
        let missing = || Problem::malformed("name the last event that was handled: upto=ID");
        let id = call.query.text("upto").ok_or_else(missing)?;
        let hub_in = |api: &Api| (api.claims.hub(&role, id)).or_else(|| api.readers.hub(&role));
        let hub = hub_in(self).or_else(|| hub_in(self.former.as_deref()?));
        let is_known = hub.is_some_and(|hub| hub.backlog().confirm(id));
        is_known.then(no_content).ok_or_else(unknown_reader)
    }

    pub(super) async fn renew_claim(&self, call: Call<'_>) -> Answer {
        Ok(object(&self.claims.renew(call.number(0)?)?))
    }

    pub(super) async fn release_claim(&self, call: Call<'_>) -> Answer {
        self.claims.release(call.number(0)?)?;
        Ok(no_content())
    }

    pub(super) async fn fetch_payload(&self, call: Call<'_>) -> Answer {
        let number = call.number(0)?;
        let former = self.former.as_deref();
        let former = former.filter(|api| api.arrivals.payloads.has(number));
        let payloads = &former.unwrap_or(self).arrivals.payloads;
        (payloads.fetch(number, call.parts.version, &self.budget)).await
    }

    pub(super) async fn reply(&self, call: Call<'_>) -> Answer {
        let number = call.number(0)?;
        let headers = headers::from_fields(&call.parts.headers)?;
        let (payload, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        (self.arrivals.requests.reply(number, payload, headers)).await?;
        Ok(no_content())
    }
}

/// The name that the node registers for a reader, and the one that the reader has asked for if it only observes.
///
/// An observer is served from a pattern, so that the node gets no requests for it.
/// A visitor is served from the entry of its token, so that it cannot make the node register ever more names.
fn held_and_observed(call: &Call<'_>) -> Result<(RoleName, Option<RoleName>), Problem> {
    let name = call.role_or_pattern()?;
    let covering = match call.client {
        Client::Visitor(token) => granting(token, &name)?,
        _ if call.query.flag("observe")? => &name,
        _ => return Ok((name, None)),
    };
    let mut prefix = covering.prefix().unwrap_or(covering.as_str()).to_owned();
    let pattern = loop {
        match RoleName::address(&format!("{prefix}*")) {
            Ok(pattern) => break pattern,
            // The longest names leave no room for the star.
            Err(_) if prefix.pop().is_some() => {}
            Err(error) => return Err(Problem::malformed(error.to_string())),
        }
    };
    Ok((pattern, Some(name)))
}

fn waits_if_slow(text: &str) -> Result<bool, String> {
    match text {
        "wait" => Ok(true),
        "skip" => Ok(false),
        _ => Err("it is wait or skip".to_owned()),
    }
}
