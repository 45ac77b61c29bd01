//! The one table of routes, from which dispatch, the allowed methods, the rights and the OpenAPI document all follow.
//!
//! To add an option, describe it in its route and read it in the route's handler. The OpenAPI document then lists it.

mod kept;
mod parameters;
mod queues;
mod roles;
mod schedules;
mod status;

use std::borrow::Cow;
use std::sync::LazyLock;

use hyper::Method;
use hyper::http::request::Parts;

use super::route::Route;
use crate::http::problem::Problem;
use crate::http::query::decode;

/// Routes that belong together.
pub(super) struct Section {
    pub(super) tag: &'static str,
    pub(super) description: &'static str,
    pub(super) routes: Vec<Route>,
}

pub(super) static TABLE: LazyLock<[Section; 7]> = LazyLock::new(|| {
    let section = |tag, description, routes| Section {
        tag,
        description,
        routes,
    };
    [
        section("roles", "Messages and requests", roles::routes()),
        section("queues", "Jobs", queues::routes()),
        section(
            "kept",
            "Messages on disk, and their keepers",
            kept::routes(),
        ),
        section("schedules", "Recurring jobs", schedules::routes()),
        section("node", "This node", status::node_routes()),
        section("mesh", "Members and electors", status::mesh_routes()),
        section("programs", "Supervised programs", status::programs_routes()),
    ]
});

/// A request's route, and the values of the parameters in its path.
pub(crate) struct Resolved<'a> {
    pub(crate) route: &'static Route,
    pub(crate) names: Vec<Cow<'a, str>>,
}

/// The routes by the number of segments in their paths. Those with fewer parameters come first.
static BY_LENGTH: LazyLock<Vec<Vec<&Route>>> = LazyLock::new(|| {
    let mut lists = Vec::new();
    for route in TABLE.iter().flat_map(|section| &section.routes) {
        let length = route.segment_count();
        lists.resize_with(lists.len().max(length + 1), Vec::new);
        lists[length].push(route);
    }
    for routes in &mut lists {
        routes.sort_by_key(|route| route.name_count());
    }
    lists
});

/// Finds the route of a request. Where several paths match, the one with the fewest parameters counts.
pub(crate) fn resolve(parts: &Parts) -> Result<Resolved<'_>, Problem> {
    let mut segments = Vec::with_capacity(8);
    let path = parts.uri.path();
    let mut start = 0;
    // Splitting the text would search for each short segment with a call.
    for bytes in path.as_bytes().split(|byte| *byte == b'/') {
        if !bytes.is_empty() {
            segments.push(decode(&path[start..start + bytes.len()])?);
        }
        start += bytes.len() + 1;
    }
    let alike = BY_LENGTH.get(segments.len()).map_or(&[][..], Vec::as_slice);
    let Some(first) = alike.iter().position(|route| route.matches(&segments)) else {
        let detail = format!("there is nothing at {}", parts.uri.path());
        return Err(Problem::not_found(detail));
    };
    let routes = || (alike[first..].iter()).filter(|route| route.path == alike[first].path);
    if let Some(route) = routes().find(|route| route.allows(&parts.method)) {
        let names = route.names_in(segments);
        return Ok(Resolved { route, names });
    }
    let methods = [Method::GET, Method::HEAD, Method::POST, Method::DELETE];
    let is_allowed = |method: &&Method| routes().any(|route| route.allows(method));
    let allowed = methods.iter().filter(is_allowed).map(Method::as_str);
    Err(Problem::method(&Vec::from_iter(allowed).join(", ")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::api::route::{Location, Scope};

    fn scope_of(method: Method, path: &str) -> Option<Scope> {
        let request = hyper::Request::builder().method(method).uri(path);
        let (parts, ()) = request.body(()).unwrap().into_parts();
        resolve(&parts).ok().map(|resolved| resolved.route.scope)
    }

    #[test]
    fn no_spelling_of_a_path_takes_a_request_out_of_its_scope() {
        for (method, path, scope) in [
            (
                Method::POST,
                "//v1/%72oles/a//requests",
                Some(Scope::Instance),
            ),
            (
                Method::POST,
                "/v%31/programs/a/stop/",
                Some(Scope::Operator),
            ),
            (Method::HEAD, "/v1/queues/a", Some(Scope::Anyone)),
            (Method::POST, "/v1/k%65pt/recover/", Some(Scope::Operator)),
            (Method::GET, "/v1/kept/recover", None),
            (
                Method::POST,
                "/v1/kept/recover/purge",
                Some(Scope::Instance),
            ),
            (Method::HEAD, "/v1/payloads/17", None),
        ] {
            assert_eq!(scope_of(method, path), scope, "{path}");
        }
    }

    #[test]
    fn each_route_has_its_own_name_and_declares_the_parameters_of_its_path() {
        let mut ids = BTreeSet::new();
        for route in TABLE.iter().flat_map(|section| &section.routes) {
            assert!(ids.insert(route.id), "{}", route.id);
            let parameters = route.parameters.iter();
            let in_path = parameters.filter(|parameter| parameter.location == Location::Path);
            let declared =
                Vec::from_iter(in_path.map(|parameter| format!("{{{}}}", parameter.name)));
            let used = Vec::from_iter(route.path.split('/').filter(|part| part.starts_with('{')));
            assert_eq!(declared, used, "{}", route.id);
        }
    }
}
