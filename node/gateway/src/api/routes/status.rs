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
        .named("describe", "This description")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "An OpenAPI document").json::<AnyObject>())
}

fn node() -> Route {
    Route::get("/v1/node", |api, call| Box::pin(api.own_node(call)))
        .named("node", "This node")
        .access(Need::Nothing, Scope::Instance)
        .answers(Success::new(200, "The node").json::<OwnNode>())
}

fn clients() -> Route {
    Route::get("/v1/clients", |api, call| Box::pin(api.connections(call)))
        .named("clients", "The HTTP clients of this node")
        .access(Need::Operator, Scope::Anyone)
        .answers(Success::new(200, "One entry for each open connection").json::<Connections>())
}

fn healthz() -> Route {
    Route::get("/healthz", |api, call| Box::pin(api.liveness(call)))
        .named("healthz", "Whether the process works")
        .access(Need::NoToken, Scope::Anyone)
        .for_monitoring()
        .answers(Success::new(200, "It works"))
}

fn readyz() -> Route {
    Route::get("/readyz", |api, call| Box::pin(api.readiness(call)))
        .named(
            "readyz",
            "Whether the node sees the mesh and holds its roles",
        )
        .access(Need::NoToken, Scope::Anyone)
        .for_monitoring()
        .takes([query("restart", Kind::Flag, "Also whether it is safe to restart a node: every seat votes, every keeper is up to date, and this node could start again")])
        .answers(Success::new(200, "It does"))
}

fn metrics() -> Route {
    Route::get("/metrics", |api, call| Box::pin(api.metrics(call)))
        .named("metrics", "Metrics for Prometheus")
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
        .named("rates", "This node's traffic in the last hour")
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
        .named("issueToken", "Issue a short-lived token with which a visitor may subscribe")
        .details("The token is valid at every node. The client needs the right to hold each of the names itself.")
        .access(Need::Nothing, Scope::Instance)
        .takes([query("valid_for", Kind::Duration, "From 1 s to 24 h; by default 10m").example("10m")])
        .json::<VisitorRights>("What the visitor may do")
        .answers(Success::new(200, "The token").json::<IssuedToken>())
}

const ROLES_MAX: Parameter = query(
    "roles_max",
    Kind::Integer(0, u64::MAX),
    "List at most this many of a member's roles, and as many of the library's own; `role_count` then says how many it holds",
);

fn members() -> Route {
    Route::get("/v1/members", |api, call| Box::pin(api.members(call)))
        .named("members", "Who is in the mesh")
        .access(Need::Nothing, Scope::Anyone)
        .takes([ROLES_MAX])
        .answers(Success::new(200, "All members, this node included").json::<Members>())
}

fn findings() -> Route {
    Route::get("/v1/findings", |api, call| Box::pin(api.findings(call)))
        .named(
            "findings",
            "What is wrong in the mesh, as from `rolecast doctor`",
        )
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "The findings; none if the mesh is healthy").json::<Findings>())
}

fn mesh_events() -> Route {
    Route::get("/v1/events", |api, call| Box::pin(api.watch_mesh(call)))
        .named("meshEvents", "What happens in the mesh")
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
        .named("electors", "Who decides about unique roles")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "All electors; none if the mesh has none").json::<Electors>())
}

fn resize_electors() -> Route {
    Route::post("/v1/electors/resize", |api, call| Box::pin(api.resize_electors(call)))
        .named("resizeElectors", "Change the number of electors and keepers while the mesh keeps working")
        .details("It answers when new keepers have copied the store, and can be repeated. It needs a token, like a change of programs.")
        .access(Need::Operator, Scope::Operator)
        .takes([query("seats", Kind::Choice(&["1", "3", "5", "7"]), "The new number of seats").required()])
        .answers(Success::new(200, "The mesh has that many seats").json::<Resized>())
        .fails_with(409, "The number is unchanged: a seat has no node, or a node cannot take part")
}

fn recover_electors() -> Route {
    Route::post("/v1/electors/recover", |api, call| Box::pin(api.recover_electors(call)))
        .named("recoverElectors", "Found a new group of electors, because the majority is gone for good")
        .details("If the missing electors are only cut off, a role can have two owners. It needs a token, like a change of programs.")
        .access(Need::Operator, Scope::Operator)
        .answers(Success::new(200, "The new group works").json::<Recovered>())
        .fails_with(409, "Nothing has changed: a majority works, or an elector cannot take part")
}

fn owners() -> Route {
    Route::get("/v1/owners", |api, call| Box::pin(api.owners(call)))
        .named("owners", "Who owns which unique role")
        .access(Need::Nothing, Scope::Anyone)
        .answers(Success::new(200, "Every unique role that has an owner").json::<Owners>())
}

fn revocations() -> Route {
    Route::get("/v1/revocations", |api, call| {
        Box::pin(api.revocations(call))
    })
    .named("revocations", "The credentials that are revoked")
    .access(Need::Operator, Scope::Anyone)
    .answers(Success::new(200, "All of them").json::<Revocations>())
}

fn revoke() -> Route {
    Route::post("/v1/revocations/{credential}", |api, call| {
        Box::pin(api.revoke(call))
    })
    .named("revoke", "Revoke a credential in the whole mesh")
    .details("It needs a token, like a change of programs.")
    .access(Need::Operator, Scope::Operator)
    .takes([path(
        "credential",
        Kind::Pattern("^[0-9a-fA-F]{32}$"),
        "Its id",
    )])
    .answers(Success::new(200, "It is revoked").json::<Revoked>())
    .fails(&[404])
}

fn programs() -> Route {
    Route::get("/v1/programs", |api, call| {
        Box::pin(api.list_programs(call))
    })
    .named("programs", "The programs of this machine")
    .access(Need::Operator, Scope::Anyone)
    .answers(Success::new(200, "The programs; none if the node is no daemon").json::<Programs>())
}

fn program() -> Route {
    Route::get("/v1/programs/{program}", |api, call| {
        Box::pin(api.program(call))
    })
    .named("program", "How a program is")
    .access(Need::Operator, Scope::Anyone)
    .takes([PROGRAM])
    .answers(Success::new(200, "The program").json::<Program>())
    .fails(&[404])
}

fn change_program() -> Route {
    Route::post("/v1/programs/{program}/{action}", |api, call| {
        Box::pin(api.change_program(call))
    })
    .named("changeProgram", "Change a program; only with a token")
    .access(Need::Operator, Scope::Operator)
    .takes([
        PROGRAM,
        path("action", Kind::Choice(PROGRAM_ACTIONS), "What to do"),
    ])
    .answers(Success::new(200, "The change is complete").json::<Program>())
    .fails(&[404])
    .fails_with(409, "The change has failed, or another one is under way")
}
