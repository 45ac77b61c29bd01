//! The resources with which a client holds a role, confirms its events, and replies.

use futures_util::stream;
use hyper::header::HeaderName;
use hyper::{Method, StatusCode};

use super::{Answer, Api, Call, events, no_content, object};
use crate::http::body::{self, BODY_BYTES_MAX};
use crate::http::headers;
use crate::http::problem::Problem;
use crate::streams::backlog::Reading;
use crate::streams::claims::ClaimOptions;
use crate::streams::readers::unknown_reader;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

impl Api {
    /// Holds or claims a role for a reader, or subscribes to a pattern. `HEAD` does none of that.
    pub(super) async fn listen(&self, call: Call<'_>) -> Answer {
        let role = call.role_or_pattern()?;
        let Call { parts, query, .. } = &call;
        let options = ClaimOptions::parse(query)?;
        let filter = &headers::filter(query)?;
        let releases = query.flag("release")?;
        let confirms = query.parsed("slow", waits_if_slow)? == Some(true);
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
            filter,
            last_id,
            releases,
            confirms,
        };
        Ok(events(match options {
            Some(options) => self.claims.read(role, options, reading).await?,
            None => self.readers.read(role, reading).await?,
        }))
    }

    pub(super) async fn stop_reading(&self, call: Call<'_>) -> Answer {
        let role = call.role_or_pattern()?;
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
        let hub = (self.claims.hub(&role, id)).or_else(|| self.readers.hub(&role));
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
        let payloads = &self.arrivals.payloads;
        (payloads.fetch(call.number(0)?, call.parts.version, &self.budget)).await
    }

    pub(super) async fn reply(&self, call: Call<'_>) -> Answer {
        let number = call.number(0)?;
        let headers = headers::from_fields(&call.parts.headers)?;
        let (payload, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        let answered = self.arrivals.requests.reply(number, payload, headers).await;
        let gone = || {
            let detail = "this request has been answered, or its sender has stopped waiting";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        answered.ok_or_else(gone)??;
        Ok(no_content())
    }
}

fn waits_if_slow(text: &str) -> Result<bool, String> {
    match text {
        "wait" => Ok(true),
        "skip" => Ok(false),
        _ => Err("it is wait or skip".to_owned()),
    }
}
