//! How a command reaches the keepers, and how it words their errors.

use std::time::Duration;

use rolecast::{KeptError, MemberInfo, Node, RoleName};
use tokio::time::Instant;

use crate::mesh::obstacles::refusal;
use crate::mesh::session;
use crate::mesh::view::View;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// Checks the name of a role that is to have kept messages.
pub(crate) fn one_role(name: &str) -> Result<RoleName, String> {
    if name.contains('*') {
        return Err("messages are kept for one role, not for a pattern or a broadcast".to_owned());
    }
    RoleName::new(name).map_err(|error| error.to_string())
}

/// Joins the mesh, finds a keeper, does the work, and leaves.
pub(crate) fn visit(
    options: &NodeOptions,
    command: &'static str,
    wait: Duration,
    output: &Output,
    work: impl AsyncFnOnce(&Node) -> Result<(), Failure>,
) -> Result<(), Failure> {
    visit_named(
        options,
        Part::Visitor(command),
        wait,
        output,
        async |node, _| work(node).await,
    )
}

/// Does what [`visit`] does, and also gives the work the name of the mesh.
pub(crate) fn visit_named(
    options: &NodeOptions,
    part: Part,
    wait: Duration,
    output: &Output,
    work: impl AsyncFnOnce(&Node, &str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let settings = options.settings(part, output)?;
    let mesh = settings.mesh_name();
    let url_check = settings.url_check.clone();
    session::visit(settings, output, async |node, seeds| {
        find_keepers(node, seeds, wait).await?;
        url_check.run(node).await?;
        work(node, &mesh).await
    })
}

/// Waits for some keeper in the mesh; the failure says whether the mesh or only a keeper is missing.
pub(crate) async fn find_keepers(
    node: &Node,
    seeds: &[String],
    wait: Duration,
) -> Result<(), Failure> {
    let has_keeper = |members: &[MemberInfo]| {
        let mut roles = members.iter().flat_map(|member| &member.roles);
        roles.any(|role| role.as_str() == KEEPER_ROLE)
    };
    let mut view = View::of(node);
    let others = tokio::select! {
        biased;
        others = view.settle(Instant::now() + wait, has_keeper) => others,
        refusal = refusal(node, seeds.len()) => return Err(refusal),
    };
    if has_keeper(&others) {
        Ok(())
    } else if others.is_empty() {
        Err(view.no_mesh(seeds, wait))
    } else {
        Err(failure(KeptError::NoKeepers))
    }
}

/// An error as a failure. It may quote a worker, whose text must not control the terminal.
pub(crate) fn failure(error: KeptError) -> Failure {
    match error {
        KeptError::Invalid { reason } => Failure::usage(human::text(&reason)),
        error => Failure::failed(human::text(&error.to_string())),
    }
}

/// Says whether a message is stored, why not, and what to do.
pub(super) fn storing_problem(error: &KeptError) -> String {
    if error.may_be_stored() {
        format!("{error}; with the same --id, a message can be sent again and is stored once")
    } else {
        format!("not stored: {error}")
    }
}

/// A failure from before anything was sent, which says so.
pub(crate) fn not_stored(failure: Failure) -> Failure {
    match failure {
        Failure::Failed(why) => Failure::failed(format!("not stored: {why}")),
        other => other,
    }
}

/// The role that every keeper holds.
const KEEPER_ROLE: &str = "rolecast:keeper:any";
