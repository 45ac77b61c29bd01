//! The resource with which a web server gets tokens for its visitors.

use rolecast::{Right, VisitorToken};
use schemars::JsonSchema;
use serde::Deserialize;

use super::access::Client;
use super::{Answer, Api, Call, object};
use crate::describe::mesh::IssuedToken;
use crate::http::body;
use crate::http::problem::Problem;

const BODY_BYTES_MAX: usize = 16 << 10;

/// What a visitor may do.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct VisitorRights {
    /// The roles and patterns to which it may subscribe, such as `user:17:*`.
    #[schemars(length(min = 1))]
    subscribe: Vec<String>,
}

impl Api {
    pub(super) async fn issue_token(&self, call: Call<'_>) -> Answer {
        let valid_for = call.query.duration("valid_for")?;
        let valid_for = valid_for.unwrap_or(VisitorToken::VALID_FOR_DEFAULT);
        let (text, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        let VisitorRights { subscribe } = serde_json::from_slice(&text).map_err(|error| {
            Problem::malformed(format!(
                "the body should be JSON such as {{\"subscribe\": [\"user:17:*\"]}}: {error}"
            ))
        })?;
        if let Client::Limited(token) = call.client {
            for name in VisitorToken::parse_names(&subscribe)? {
                token.require(Right::Hold, name.as_str())?;
            }
        }
        let token = (self.issuer).visitor_token_for(&self.node, &subscribe, valid_for)?;
        Ok(object(&IssuedToken::from(&token)))
    }
}
