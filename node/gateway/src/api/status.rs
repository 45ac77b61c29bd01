//! The resources that show this node and the mesh, and those with which an operator changes them.

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use hyper::StatusCode;
use rolecast::internal::NodeExt as _;
use rolecast::{CredentialId, ElectorState, Node, Revocation, RoleName};
use tokio::time::Instant;

use super::access::{Client, not_allowed};
use super::roles::Registrations;
use super::{Api, ApiResult, Call, events, object, openapi, page, text, with_type};
use crate::auth::names::VisibleNames;
use crate::describe::events::{MeshEvent, MeshEventKind};
use crate::describe::mesh::{
    Connections, Elector, Electors, Member, Members, OwnNode, Owners, Recovered, Resized,
    Revocations, Revoked, RoleOwner, Roles, is_internal, shorten_roles,
};
use crate::describe::unix_ms;
use crate::describe::values::Hex;
use crate::findings::Findings;
use crate::frames::batch::Batch;
use crate::http::problem::Problem;
use crate::metrics::{self, Gauges};
use crate::streams::event_log::{KEEP_ALIVE, KEEP_ALIVE_INTERVAL};
use crate::streams::writer::server_sent;

impl Api {
    pub(super) async fn page(&self, _: Call<'_>) -> ApiResult {
        Ok(page::page())
    }

    pub(super) async fn page_file(&self, call: Call<'_>) -> ApiResult {
        page::file(&call.names[0]).ok_or_else(|| Problem::not_found("the page has no such file"))
    }

    /// The OpenAPI document, with the public URL as its server if there is one.
    pub(super) async fn openapi(&self, _: Call<'_>) -> ApiResult {
        let url = self.public_url.as_ref().map(ToString::to_string);
        let document = openapi::text(url.as_deref().unwrap_or(".."));
        Ok(with_type("application/json", document))
    }

    pub(super) async fn liveness(&self, _: Call<'_>) -> ApiResult {
        Ok(text("ok\n"))
    }

    pub(super) async fn readiness(&self, call: Call<'_>) -> ApiResult {
        let is_strict = call.query.flag("restart")?;
        let not_ready = |detail| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", detail);
        let members = self.node.members_with(|_, _| false).await;
        // A running node always lists itself.
        if members.is_empty() {
            return Err(not_ready("the node is closed".to_owned()));
        }
        if self.is_draining() {
            return Err(not_ready("the node is stopping".to_owned()));
        }
        let is_alone = self.is_alone_among(&members);
        let elector = self.node.own_elector();
        if let Some(elector) = elector.as_ref().filter(|elector| !elector.is_ready) {
            let why = elector.reason.as_deref().unwrap_or_default();
            return Err(not_ready(format!(
                "this node's elector is not ready: {why}"
            )));
        }
        if let Some(keeper) = self.node.own_keeper().filter(|keeper| !keeper.is_ready) {
            let why = keeper
                .trouble
                .as_deref()
                .unwrap_or("it is fetching messages");
            return Err(not_ready(format!("this node's keeper is not ready: {why}")));
        }
        // The first elector of an ordered start is alone until it is ready.
        let is_first = elector.is_some_and(|elector| elector.state == ElectorState::Waits);
        if is_alone && self.expects_others && self.node.expects_peers() && !is_first {
            let why = self.node.why_alone();
            let why = why.map_or_else(|| "no answer yet".to_owned(), |why| why.to_string());
            return Err(not_ready(format!(
                "this node has not found the mesh: {why}"
            )));
        }
        let ask = async { Box::pin(self.examiner.obstacle_to_restart()).await };
        if is_strict && let Some(obstacle) = self.restart_checks.answer(ask).await {
            return Err(not_ready(format!(
                "it is not safe to restart a node: {obstacle}"
            )));
        }
        Ok(text("ready\n"))
    }

    pub(super) async fn findings(&self, call: Call<'_>) -> ApiResult {
        let examiner = match call.client {
            Client::Limited(token) => self.examiner.limited_to(VisibleNames::of(token)),
            _ => self.examiner.clone(),
        };
        // Open pages ask every few seconds, which is too often to ask every daemon for its programs.
        let elsewhere = async { Vec::new() };
        let findings = Box::pin(examiner.examine(elsewhere)).await.findings;
        Ok(object(&Findings { findings }))
    }

    pub(super) async fn metrics(&self, call: Call<'_>) -> ApiResult {
        let hubs = self.hubs();
        hubs.iter().for_each(|hub| hub.count_losses());
        let gauges = Gauges {
            connections: self.clients.count(),
            readers: hubs.iter().map(|hub| hub.readers()).sum(),
            requests: self.arrivals.requests.count(),
            losses: &self.arrivals.losses,
        };
        let programs = self.programs.all().await.unwrap_or_default();
        Ok(text(
            metrics::text(
                &self.node,
                &self.counters,
                &self.examiner.history,
                gauges,
                &programs,
                &call.client.monitored_names(),
            )
            .await,
        ))
    }

    pub(super) async fn rates(&self, call: Call<'_>) -> ApiResult {
        let since_ms = call.query.number("since")?.unwrap_or(0);
        Ok(object(&self.rates.since(since_ms)))
    }

    pub(super) async fn own_node(&self, _: Call<'_>) -> ApiResult {
        Ok(object(&OwnNode {
            node: Hex(self.node.id()),
            addr: self.node.addr().to_string(),
            epoch: self.node.epoch().0,
            version: env!("CARGO_PKG_VERSION"),
        }))
    }

    pub(super) async fn connections(&self, _: Call<'_>) -> ApiResult {
        let clients = self.clients.describe();
        Ok(object(&Connections { clients }))
    }

    pub(super) async fn members(&self, call: Call<'_>) -> ApiResult {
        let roles_max = call.query.number("roles_max")?;
        let names = call.client.visible_names();
        let describe = |mut info| {
            names.retain_roles(&mut info);
            let role_count = shorten_roles(&mut info, roles_max);
            let mut member = Member::from(&info);
            names.retain_details(&mut member);
            member.identity.role_count = role_count;
            member
        };
        let members = self.node.members().await;
        Ok(object(&Members {
            seen_by: Hex(self.node.id()),
            members: members.into_iter().map(describe).collect(),
        }))
    }

    pub(super) async fn watch_mesh(&self, call: Call<'_>) -> ApiResult {
        let roles_max = call.query.number("roles_max")?;
        let encode = match call.exchange {
            Some(_) => |event: &MeshEvent| Batch::of(event).finish(),
            None => |event: &MeshEvent| server_sent(event),
        };
        let names = call.client.visible_names();
        Ok(events(mesh_events(&self.node, names, roles_max, encode)))
    }

    pub(super) async fn roles(&self, call: Call<'_>) -> ApiResult {
        let limit = call.query.number("limit")?;
        let text = call.query.text("containing").unwrap_or_default();
        let hides_internal =
            call.query.text("internal").is_some() && !call.query.flag("internal")?;
        let members = self.node.members().await;
        let registrations = Registrations::of(&members);
        let names = call.client.visible_names();
        let is_wanted = |role: &&RoleName| {
            role.as_str().contains(text)
                && names.contains(role.as_str())
                && !(hides_internal && is_internal(role))
        };
        let wanted = || registrations.names().filter(is_wanted);
        let listed = wanted().take(limit.unwrap_or(usize::MAX));
        Ok(object(&Roles {
            roles: listed.map(|role| registrations.describe(role)).collect(),
            total: limit.map(|_| wanted().count()),
        }))
    }

    pub(super) async fn role(&self, call: Call<'_>) -> ApiResult {
        let role = call.role_or_pattern()?;
        if !call.client.visible_names().contains(role.as_str()) {
            return Err(not_allowed(format!(
                "this token may neither send to nor hold {role}"
            )));
        }
        let members = self.node.members().await;
        Ok(object(&Registrations::of(&members).describe(&role)))
    }

    pub(super) async fn electors(&self, _: Call<'_>) -> ApiResult {
        let electors = self.node.electors().await;
        let members = self.node.members_with(|_, _| false).await;
        let electors = electors.iter().map(|elector| {
            let member = members.iter().find(|member| member.id == elector.node);
            let addr = member.map_or_else(|| "-".to_owned(), |member| member.addr.to_string());
            Elector::new(elector, &addr)
        });
        let electors = electors.collect();
        Ok(object(&Electors { electors }))
    }

    pub(super) async fn recover_electors(&self, _: Call<'_>) -> ApiResult {
        self.programs.authorize("electors are recovered")?;
        Ok(object(&Recovered {
            event: "recovered",
            seats: self.node.recover_electors().await?,
        }))
    }

    pub(super) async fn resize_electors(&self, call: Call<'_>) -> ApiResult {
        self.programs.authorize("electors are resized")?;
        let seats = call.query.number("seats")?;
        let seats =
            seats.ok_or_else(|| Problem::malformed("`seats` is missing: give 1, 3, 5 or 7"))?;
        let resized = self.node.resize_electors(seats).await?;
        Ok(object(&Resized::from(&resized)))
    }

    pub(super) async fn owners(&self, call: Call<'_>) -> ApiResult {
        let names = call.client.visible_names();
        let owners = self.node.owners().await?;
        let owners = owners.iter().map(RoleOwner::from);
        let owners = owners.filter(|owner| names.contains(&owner.role)).collect();
        Ok(object(&Owners { owners }))
    }

    pub(super) async fn revocations(&self, _: Call<'_>) -> ApiResult {
        let revocations = self.node.revocations().await?;
        let revocations = revocations.iter().map(Revoked::from).collect();
        Ok(object(&Revocations { revocations }))
    }

    pub(super) async fn revoke(&self, call: Call<'_>) -> ApiResult {
        self.programs.authorize("credentials are revoked")?;
        let id = call.names[0].parse::<CredentialId>();
        let id = id.map_err(|error| Problem::malformed(error.to_string()))?;
        let revocation = Revocation::new(id, "");
        let mut unconfirmed = self.node.revoke(revocation.clone()).await?.unconfirmed;
        // A node that was declared failed has not been asked, and may still admit the credential.
        for (node, _) in self.examiner.failed_nodes() {
            if !unconfirmed.contains(&node) {
                unconfirmed.push(node);
            }
        }
        Ok(object(&Revoked {
            unconfirmed: Some(Hex::all(&unconfirmed)),
            ..Revoked::from(&revocation)
        }))
    }

    pub(super) async fn list_programs(&self, _: Call<'_>) -> ApiResult {
        Ok(object(&self.programs.list().await?))
    }

    pub(super) async fn program(&self, call: Call<'_>) -> ApiResult {
        Ok(object(&self.programs.one(&call.names[0]).await?))
    }

    pub(super) async fn change_program(&self, call: Call<'_>) -> ApiResult {
        let action = &*call.names[1];
        if !PROGRAM_ACTIONS.contains(&action) {
            let detail = format!("a program can {}", PROGRAM_ACTIONS.join(", "));
            return Err(Problem::not_found(detail));
        }
        Ok(object(&self.programs.change(&call.names[0], action).await?))
    }
}

pub(super) const PROGRAM_ACTIONS: &[&str] = &["start", "stop", "restart", "revert"];

/// The membership events, as an event stream.
fn mesh_events(
    node: &Node,
    names: VisibleNames,
    roles_max: Option<usize>,
    encode: fn(&MeshEvent) -> Bytes,
) -> impl Stream<Item = Bytes> + Send + 'static {
    let hello = MeshEvent {
        kind: MeshEventKind::Watching {
            node: Hex(node.id()),
        },
        unix_ms: None,
    };
    let events = node.watch().map(move |mut event| {
        use rolecast::MeshEvent::{Joined, Restarted, Updated};
        if let Joined(member) | Restarted(member) | Updated(member) = &mut event {
            names.retain_roles(member);
        }
        event
    });
    let events = stream::unfold(events, move |mut events| async move {
        let keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            let next = tokio::time::timeout_at(keep_alive_at, events.next()).await;
            let Ok(next) = next else {
                return Some((KEEP_ALIVE, events));
            };
            if let Some(kind) = MeshEventKind::of(next?, roles_max) {
                let unix_ms = Some(unix_ms());
                return Some((encode(&MeshEvent { kind, unix_ms }), events));
            }
        }
    });
    stream::iter([encode(&hello)]).chain(events)
}
