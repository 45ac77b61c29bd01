//! The resources with which a client holds a role, confirms its events, and replies.

use std::future::pending;
use std::time::SystemTime;

use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use hyper::Method;
use hyper::header::HeaderName;
use rolecast::{RegisterError, RoleName};
use tokio::time::sleep;

use super::access::Client;
use super::{Api, ApiResult, Call, events, no_content, object};
use crate::http::body::{self, BODY_BYTES_MAX};
use crate::http::headers;
use crate::http::problem::Problem;
use crate::streams::claims::ClaimOptions;
use crate::streams::event_log::EventId;
use crate::streams::hub::{Audience, Reading};
use crate::streams::payloads::Payloads;
use crate::streams::readers::{HubKey, unknown_reader};

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Marks a reader that moves here from a node that stops.
const STANDBY: HeaderName = HeaderName::from_static("rolecast-standby");
/// With `release=true`: the reader may still resume for a moment.
const LINGER: HeaderName = HeaderName::from_static("rolecast-linger");

impl Api {
    /// Holds or claims a role for a reader, or subscribes to a pattern. `HEAD` does none of that.
    pub(super) async fn listen(&self, call: Call<'_>) -> ApiResult {
        let key = hub_key(&call)?;
        let (role, audience) = &key;
        let is_holder = *audience == Audience::Holders;
        let Call { parts, query, .. } = &call;
        let options = ClaimOptions::parse(query)?;
        let filter = &headers::filter(query)?;
        let releases = query.flag("release")?;
        let confirms = query.parsed("slow", waits_if_slow)? == Some(true);
        if !is_holder && (confirms || options.is_some() || query.text("program").is_some()) {
            let detail = "a visitor or an observer holds nothing, and no sender waits for it: leave out unique=true, slow=wait and program";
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
            // A reader that reconnects has processed its earlier stream, so the daemon need not wait for it.
            self.arrivals.set_unread(role, false);
            return Err(Problem::busy("this program is being stopped"));
        }
        let last_id = parts.headers.get(LAST_EVENT_ID);
        let is_standby = call.exchange.is_some() && parts.headers.contains_key(STANDBY);
        let last_id = last_id
            .and_then(|id| id.to_str().ok())
            .filter(|_| !is_standby);
        let lingers = releases && call.exchange.is_some() && parts.headers.contains_key(LINGER);
        // A node has one inbox for broadcasts, and the successor of a claimant is the next owner.
        let can_hand_over = *role != RoleName::everyone() && options.is_none();
        let program = query.name("program")?.filter(|_| can_hand_over);
        if let Some(exchange) = call.exchange.filter(|_| options.is_none()) {
            let name = call.names[0].to_string();
            exchange.set_activity(move |program| program.subscriptions.push(name.clone()));
        }
        let reading = Reading {
            exchange: call.exchange,
            program: program.unwrap_or_default(),
            filter,
            last_id,
            releases: releases && !lingers,
            lingers,
            confirms,
            is_standby,
        };
        if let Client::Visitor(token) = call.client {
            let admitted = match call.exchange {
                Some(_) => self.admit_visitors_call(token)?,
                None => self.admit_visitor(token)?,
            };
            let stream = self.readers.read(&key, reading).await?;
            let left = token.expires().duration_since(SystemTime::now());
            let expiry = match call.exchange {
                // A connection of the client protocol can renew its token, and ends its streams itself.
                Some(_) => pending().left_future(),
                None => sleep(left.unwrap_or_default()).right_future(),
            };
            // The future owns the admission, so the stream counts until it expires or is dropped.
            let expiry = expiry.map(|()| drop(admitted));
            return Ok(events(stream.take_until(expiry)));
        }
        let is_held_otherwise = match options {
            Some(_) => self
                .readers
                .hub(&key)
                .is_some_and(|hub| hub.status().has_programs),
            None => is_holder && self.claims.owns(role),
        };
        if is_held_otherwise {
            let role = role.to_string();
            return Err(RegisterError::Held { role }.into());
        }
        Ok(events(match options {
            Some(options) => self.claims.read(key.0, options, reading).await?,
            None => self.readers.read(&key, reading).await?,
        }))
    }

    pub(super) async fn stop_reading(&self, call: Call<'_>) -> ApiResult {
        let key = hub_key(&call)?;
        let missing = || Problem::malformed("name the last event that was handled: after=ID");
        let id = call.query.text("after").ok_or_else(missing)?;
        let releases = call.query.flag("release")?;
        let known = EventId::parse(id).zip(self.readers.hub(&key));
        let is_known = known.is_some_and(|(id, hub)| hub.hand_back(id, releases));
        is_known.then(no_content).ok_or_else(unknown_reader)
    }

    pub(super) async fn confirm(&self, call: Call<'_>) -> ApiResult {
        let key = (call.role_or_pattern()?, Audience::Holders);
        let missing = || Problem::malformed("name the last event that was handled: upto=ID");
        let (id, is_unread) = match (call.query.text("upto"), call.query.text("unread")) {
            (Some(id), None) => (id, false),
            (None, Some(id)) => (id, true),
            (None, None) => return Err(missing()),
            (Some(_), Some(_)) => return Err(Problem::malformed("give either upto or unread")),
        };
        let id = EventId::parse(id).ok_or_else(unknown_reader)?;
        let hub_in = |api: &Api| (api.claims.hub(&key.0, id)).or_else(|| api.readers.hub(&key));
        let hub = hub_in(self).or_else(|| hub_in(self.former.as_deref()?));
        let is_known = hub.is_some_and(|hub| {
            if is_unread {
                hub.report_unread(id)
            } else {
                hub.confirm(id)
            }
        });
        is_known.then(no_content).ok_or_else(unknown_reader)
    }

    pub(super) async fn renew_claim(&self, call: Call<'_>) -> ApiResult {
        Ok(object(&self.claims.renew(call.number(0)?)?))
    }

    pub(super) async fn release_claim(&self, call: Call<'_>) -> ApiResult {
        let malformed = || Problem::malformed("after=ID takes the id of an event");
        let last_id = call
            .query
            .text("after")
            .map(|id| EventId::parse(id).ok_or_else(malformed));
        self.claims.release(call.number(0)?, last_id.transpose()?)?;
        Ok(no_content())
    }

    pub(super) async fn fetch_payload(&self, call: Call<'_>) -> ApiResult {
        let number = call.number(0)?;
        let payloads = self.payloads_with(number);
        (payloads.fetch(number, call.parts.version, &self.budget)).await
    }

    /// The payloads of an instance's former node if they have this one, and otherwise those of the present node.
    pub(super) fn payloads_with(&self, number: u64) -> &Payloads {
        let former = self.former.as_deref();
        let former = former.filter(|api| api.arrivals.payloads.role_of(number).is_some());
        &former.unwrap_or(self).arrivals.payloads
    }

    pub(super) async fn reply(&self, call: Call<'_>) -> ApiResult {
        let number = call.number(0)?;
        let headers = headers::from_fields(&call.parts.headers)?;
        let (payload, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        (self.arrivals.requests.reply(number, payload, headers)).await?;
        Ok(no_content())
    }
}

/// What the node subscribes to for a reader. For a visitor that is always a pattern, so that the node gets no calls for it.
pub(super) fn hub_key(call: &Call<'_>) -> Result<HubKey, Problem> {
    let name = call.role_or_pattern()?;
    Ok(match call.client {
        Client::Visitor(_) => (name.to_pattern(), Audience::Visitors),
        _ if call.query.flag("observe")? => (name, Audience::Observers),
        _ => (name, Audience::Holders),
    })
}

fn waits_if_slow(text: &str) -> Result<bool, String> {
    match text {
        "wait" => Ok(true),
        "skip" => Ok(false),
        _ => Err("it is wait or skip".to_owned()),
    }
}
