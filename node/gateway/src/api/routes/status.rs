//! The routes of this node, the mesh and the programs of a daemon.

use super::parameters::PROGRAM;
use crate::api::route::{AnyObject, Kind, Need, Parameter, Route, Scope, Success, path, query};
use crate::api::status::PROGRAM_ACTIONS;
use crate::api::visitors::VisitorRights;
use crate::describe::mesh::{
    Connections, Electors, IssuedToken, Members, OwnNode, Owners, Program, Programs, Recovered,
    Resized, Revocations, Revoked,
};
use crate::findings::Findings;
use crate::metrics::rates::RateHistory;

pub(super) fn node_routes() -> Vec<Route> {
    vec![
        describe(),
        node(),
        clients(),
        healthz(),
        readyz(),
        metrics(),
        rates(),
        page(),
        page_file(),
    ]
}

pub(super) fn mesh_routes() -> Vec<Route> {
    vec![
        members(),
        findings(),
        mesh_events(),
        electors(),
        resize_electors(),
        recover_electors(),
        owners(),
        revocations(),
        revoke(),
        issue_token(),
    ]
}

pub(super) fn programs_routes() -> Vec<Route> {
    vec![programs(), program(), change_program()]
}

fn describe() -> Route {
    Route::get("/v1/openapi.json", |api, call| Box::pin(api.openapi(call)))
        .named("describe", "Get the OpenAPI description of this API")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "An OpenAPI document").json::<AnyObject>())
}

fn node() -> Route {
    Route::get("/v1/node", |api, call| Box::pin(api.own_node(call)))
        .named("node", "Describe this node")
        .access(Need::Nothing, Scope::Instance)
        .answers(Success::new(200, "The node").json::<OwnNode>())
}

fn clients() -> Route {
    Route::get("/v1/clients", |api, call| Box::pin(api.connections(call)))
        .named("clients", "List the HTTP clients of this node")
        .access(Need::Operator, Scope::Anyone)
        .answers(Success::new(200, "One entry for each open connection").json::<Connections>())
}

fn healthz() -> Route {
    Route::get("/healthz", |api, call| Box::pin(api.liveness(call)))
        .named("healthz", "Liveness check: whether the node is running")
        .access(Need::NoToken, Scope::Anyone)
        .for_monitoring()
        .answers(Success::new(200, "The node is running"))
}

fn readyz() -> Route {
    Route::get("/readyz", |api, call| Box::pin(api.readiness(call)))
        .named(
            "readyz",
            "Readiness check: whether the node sees the mesh and holds its roles",
        )
        .access(Need::NoToken, Scope::Anyone)
        .for_monitoring()
        .takes([query("restart", Kind::Flag, "Also check that it is safe to restart a node: every elector votes, every keeper is up to date, and this node could start again")])
        .answers(Success::new(200, "The node is ready"))
}

fn metrics() -> Route {
    Route::get("/metrics", |api, call| Box::pin(api.metrics(call)))
        .named("metrics", "Get the metrics for Prometheus")
        .access(Need::Nothing, Scope::Anyone)
        .for_monitoring()
        .answers(Success::new(200, "Metrics in the text format").text("text/plain"))
}

fn page() -> Route {
    Route::get("/", |api, call| Box::pin(api.page(call)))
        .access(Need::NoToken, Scope::Anyone)
        .for_people()
}

fn page_file() -> Route {
    Route::get("/v1/page/{file}", |api, call| Box::pin(api.page_file(call)))
        .named("pageFile", "A script or the style sheet of the live page")
        .access(Need::NoToken, Scope::Anyone)
        .takes([path("file", Kind::NonEmpty, "Its name")])
        .for_people()
}

fn rates() -> Route {
    Route::get("/v1/rates", |api, call| Box::pin(api.rates(call)))
        .named("rates", "Get this node's traffic in the last hour")
        .access(Need::Nothing, Scope::Anyone)
        .takes([query(
            "since",
            Kind::Integer(0, u64::MAX),
            "Only the samples after this time, in milliseconds since 1970",
        )])
        .answers(Success::new(200, "A sample for every 5 s").json::<RateHistory>())
}

fn issue_token() -> Route {
    Route::post("/v1/tokens", |api, call| Box::pin(api.issue_token(call)))
        .named("issueToken", "Issue a short-lived token for a visitor's browser")
        .details("The token is valid at every node. The client that asks for the token must itself have every right that the token grants.")
        .access(Need::InHandler, Scope::Instance)
        .takes([query("valid_for", Kind::Duration, "How long the token is valid: from 1 s to 24 h, and 10m by default").example("10m")])
        .json::<VisitorRights>("What the visitor may do")
        .answers(Success::new(200, "The token").json::<IssuedToken>())
}

const ROLES_MAX: Parameter = query(
    "roles_max",
    Kind::Integer(0, u64::MAX),
    "For each member, list at most this many ordinary roles and this many internal roles. The field `role_count` then gives the number of roles that the member holds",
);

fn members() -> Route {
    Route::get("/v1/members", |api, call| Box::pin(api.members(call)))
        .named("members", "List the members of the mesh")
        .access(Need::Nothing, Scope::Anyone)
        .takes([ROLES_MAX])
        .answers(Success::new(200, "All members, this node included").json::<Members>())
}

fn findings() -> Route {
    Route::get("/v1/findings", |api, call| Box::pin(api.findings(call)))
        .named(
            "findings",
            "List the problems in the mesh, as `rolecast doctor` does",
        )
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "The findings; none if the mesh is healthy").json::<Findings>())
}

fn mesh_events() -> Route {
    Route::get("/v1/events", |api, call| Box::pin(api.watch_mesh(call)))
        .named(
            "meshEvents",
            "Receive changes of members and links as an event stream",
        )
        .details("The stream does not end by itself. A keep-alive comment comes every 4 s.")
        .takes([ROLES_MAX])
        .access(Need::Nothing, Scope::Anyone)
        .answers(
            Success::new(200, "Events, each with a `MeshEvent` in `data`")
                .text("text/event-stream"),
        )
}

fn electors() -> Route {
    Route::get("/v1/electors", |api, call| Box::pin(api.electors(call)))
        .named("electors", "List the electors")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "All electors; none if the mesh has none").json::<Electors>())
}

fn resize_electors() -> Route {
    Route::post("/v1/electors/resize", |api, call| Box::pin(api.resize_electors(call)))
        .named("resizeElectors", "Change the number of electors and keepers while the mesh keeps working")
        .details("The response comes when the new keepers have copied the store. It is safe to repeat the request. This route requires the token from `http-token-file`, even on loopback.")
        .access(Need::Operator, Scope::Operator)
        .takes([query("seats", Kind::Choice(&["1", "3", "5", "7"]), "The new number of seats").required()])
        .answers(Success::new(200, "The mesh has that many seats").json::<Resized>())
        .fails_with(409, "The mesh was not resized, because a seat has no node, or a node cannot take part")
}

fn recover_electors() -> Route {
    Route::post("/v1/electors/recover", |api, call| Box::pin(api.recover_electors(call)))
        .named("recoverElectors", "Form a new group of electors after a majority is permanently lost")
        .details("Make sure that the missing electors have stopped: if they still run behind a partition, a unique role can get two owners. This route requires the token from `http-token-file`, even on loopback.")
        .access(Need::Operator, Scope::Operator)
        .answers(Success::new(200, "The new group works").json::<Recovered>())
        .fails_with(409, "Nothing was changed, because a majority of the electors still works, or an elector cannot take part")
}

fn owners() -> Route {
    Route::get("/v1/owners", |api, call| Box::pin(api.owners(call)))
        .named("owners", "List the unique roles and their owners")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "Every unique role that has an owner").json::<Owners>())
}

fn revocations() -> Route {
    Route::get("/v1/revocations", |api, call| {
        Box::pin(api.revocations(call))
    })
    .named("revocations", "List the revoked credentials")
    .access(Need::Operator, Scope::Anyone)
    .answers(Success::new(200, "The revocations").json::<Revocations>())
}

fn revoke() -> Route {
    Route::post("/v1/revocations/{credential}", |api, call| {
        Box::pin(api.revoke(call))
    })
    .named("revoke", "Revoke a credential in the whole mesh")
    .details("This route requires the token from `http-token-file`, even on loopback.")
    .access(Need::Operator, Scope::Operator)
    .takes([path(
        "credential",
        Kind::Pattern("^[0-9a-fA-F]{32}$"),
        "The credential's id",
    )])
    .answers(
        Success::new(
            200,
            "The credential is revoked, and a node has that on disk",
        )
        .json::<Revoked>(),
    )
    .fails(&[404])
    .fails_with(
        409,
        "No node has written the revocation to disk, so it ends when the nodes restart",
    )
}

fn programs() -> Route {
    Route::get("/v1/programs", |api, call| {
        Box::pin(api.list_programs(call))
    })
    .named("programs", "List the programs that this node supervises")
    .access(Need::Operator, Scope::Anyone)
    .answers(
        Success::new(
            200,
            "The programs. The list is empty if the node is not a daemon",
        )
        .json::<Programs>(),
    )
}

fn program() -> Route {
    Route::get("/v1/programs/{program}", |api, call| {
        Box::pin(api.program(call))
    })
    .named("program", "Get the state of a supervised program")
    .access(Need::Operator, Scope::Anyone)
    .takes([PROGRAM])
    .answers(Success::new(200, "The program").json::<Program>())
    .fails(&[404])
}

fn change_program() -> Route {
    Route::post("/v1/programs/{program}/{action}", |api, call| {
        Box::pin(api.change_program(call))
    })
    .named(
        "changeProgram",
        "Change a supervised program (requires the token from `http-token-file`)",
    )
    .access(Need::Operator, Scope::Operator)
    .takes([
        PROGRAM,
        path(
            "action",
            Kind::Choice(PROGRAM_ACTIONS),
            "The change, which acts like the `rolecast` command of the same name",
        ),
    ])
    .answers(Success::new(200, "The change is complete").json::<Program>())
    .fails(&[404])
    .fails_with(409, "The change has failed, or another one is under way")
}
