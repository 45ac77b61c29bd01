//! The resources with which a client of the protocol leaves a node that stops. `docs/reference/client-protocol.md` has the steps.

use std::time::Duration;

use hyper::StatusCode;
use rolecast::internal::NodeExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::access::{Client, VISITOR_BYTES_MAX};
use super::reading::hub_key;
use super::{Api, ApiResult, Call, no_content, unsorted_object};
use crate::frames::mover::{MOVES_WITHIN, Mover};
use crate::http::body::{self, BODY_BYTES_MAX};
use crate::http::problem::Problem;
use crate::streams::event_log::EventId;
use crate::streams::marks::Bookmark;
use crate::streams::readers::unknown_reader;

/// How long a switch waits for the unfinished sends, before it lists their names.
const SENT_WITHIN: Duration = Duration::from_millis(200);
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Api {
    /// Waits until the clients that can move have done so, and returns whether there were any. Cancel safe.
    pub(crate) async fn clients_moved(&self) -> bool {
        if self.is_alone_among(&self.node.members_with(|_, _| false).await) {
            return false;
        }
        let began = tokio::time::Instant::now();
        if !self.movers.moved().await {
            return false;
        }
        // A program fetches a long payload only when it reaches the event, and the fetch then counts as work.
        while self.arrivals.payloads.has_unfetched() && began.elapsed() < MOVES_WITHIN {
            sleep(LOOK_EVERY).await;
        }
        self.movers.moved().await;
        // A client goes on with its sends when its connection ends, also with those that were still pending.
        self.node.barrier().await;
        true
    }

    /// Responds once every holder's node has what the client has sent through this node, except for the names that it lists.
    pub(super) async fn switch(&self, call: Call<'_>) -> ApiResult {
        let mover = self.mover_of(&call)?;
        mover.switch();
        // A slow holder delays only the sends to its own role.
        let _ = timeout(SENT_WITHIN, mover.sent()).await;
        let pending = mover.sending_to();
        self.node.barrier().await;
        Ok(unsorted_object(&json!({ "pending": pending })))
    }

    pub(super) async fn stay(&self, call: Call<'_>) -> ApiResult {
        self.mover_of(&call)?.stay();
        Ok(no_content())
    }

    /// Ends a reader here and responds with its bookmark, or lets a standby continue from the bookmark in the body.
    pub(super) async fn move_reader(&self, call: Call<'_>) -> ApiResult {
        let key = hub_key(&call)?;
        let id_in = |name| call.query.text(name).and_then(EventId::parse);
        let claim_of = |id| match call.client {
            Client::Visitor(_) => None,
            _ => self.claims.with_event(&key.0, id),
        };
        if let Some(id) = id_in("from") {
            self.mover_of(&call)?;
            let bookmark = match (claim_of(id), self.readers.hub(&key)) {
                (Some(claim), _) => self.claims.cut(&claim, id).await,
                (None, Some(hub)) => hub.cut(id).await,
                (None, None) => None,
            };
            if let Some(exchange) = bookmark.as_ref().and_then(|cut| cut.exchange.as_ref()) {
                // The rest of the stream must not wait for a slow program, because this node leaves.
                exchange.bytes.grant(u32::MAX);
            }
            return Ok(unsorted_object(
                &bookmark.ok_or_else(unknown_reader)?.bookmark,
            ));
        }
        let id =
            id_in("to").ok_or_else(|| Problem::malformed("name an event: from=ID or to=ID"))?;
        let claim = claim_of(id);
        let bytes_max = match call.client {
            Client::Visitor(_) => VISITOR_BYTES_MAX,
            _ => BODY_BYTES_MAX,
        };
        let (text, permit) = body::read(call.body, bytes_max, &self.new_work_budget).await?;
        let mut bookmark: Bookmark = serde_json::from_slice(&text)
            .map_err(|_| Problem::malformed("the body is the response of the reader's old node"))?;
        bookmark.memory = Some(permit);
        let is_known = match (claim, self.readers.hub(&key)) {
            (Some(claim), _) => self.claims.activate(&claim, id, bookmark).await,
            (None, Some(hub)) => hub.activate(id, Some(bookmark)),
            (None, None) => false,
        };
        is_known.then(no_content).ok_or_else(unknown_reader)
    }

    /// The connection of a call that is part of a move from this node.
    fn mover_of<'a>(&self, call: &Call<'a>) -> Result<&'a Mover, Problem> {
        let mover = call.exchange.and_then(|exchange| exchange.mover.as_ref());
        mover.filter(|_| self.standing.borrow().is_stopping).ok_or_else(|| {
            let detail = "this is for a client of the protocol whose hello says `moves`, at a node that is stopping";
            Problem::new(StatusCode::NOT_FOUND, "not-found", detail)
        })
    }
}
