//! How a node that has just joined gets to know the mesh.
//!
//! A view of the mesh is never complete by proof, since there are no agreed views.
//! A visitor therefore looks until it sees what it needs, and then until for a moment nothing is added.

use std::time::Duration;

use futures_util::FutureExt as _;
use rolecast::{LinkState, Liveness, MemberInfo, MeshEvent, MeshEvents, Node};
use tokio::time::{Instant, timeout_at};

use crate::mesh::address::Address;
use crate::mesh::obstacles::Obstacles;
use crate::terminal::duration::show_duration;
use crate::terminal::failure::Failure;

/// A node's view of the mesh while it fills.
pub(crate) struct View<'a> {
    node: &'a Node,
    events: MeshEvents,
    obstacles: Obstacles,
}

impl<'a> View<'a> {
    /// Watches from here on.
    pub(crate) fn of(node: &'a Node) -> Self {
        View {
            node,
            events: node.watch(),
            obstacles: Obstacles::default(),
        }
    }

    /// Waits until `enough` holds and nothing more is added for a moment, at most until `deadline`; gives the other members.
    pub(crate) async fn settle(
        &mut self,
        deadline: Instant,
        enough: impl Fn(&[MemberInfo]) -> bool,
    ) -> Vec<MemberInfo> {
        let mut latest = deadline;
        let mut seen_enough = false;
        loop {
            let others = self.others().await;
            if !seen_enough && enough(&others) {
                seen_enough = true;
                latest = Instant::now() + SETTLE_MAX;
            }
            let until = if seen_enough {
                latest.min(Instant::now() + QUIET)
            } else {
                latest
            };
            match timeout_at(until, self.next_addition()).await {
                Ok(true) => {}
                Ok(false) | Err(_) => return others,
            }
            // A large mesh arrives as a thousand events at once, and one look at the members serves for all.
            while self.next_addition().now_or_never() == Some(true) {}
        }
    }

    /// The next change of the mesh; `None` once the node is closed.
    pub(crate) async fn next_event(&mut self) -> Option<MeshEvent> {
        self.events.next().await
    }

    /// The members, without this node.
    pub(crate) async fn others(&self) -> Vec<MemberInfo> {
        let mut members = self.node.members().await;
        members.retain(|member| member.link != LinkState::Myself);
        members
    }

    /// Says why no other node was met.
    pub(crate) fn no_mesh(&self, seeds: &[String], patience: Duration) -> Failure {
        if let Some(obstacle) = self.obstacles.first() {
            return Failure::failed(obstacle);
        }
        Failure::failed(no_seed_answered(
            seeds,
            &self.node.unknown_seeds(),
            patience,
        ))
    }

    /// Waits for something that may complete the view; false once the node is closed.
    async fn next_addition(&mut self) -> bool {
        loop {
            match self.events.next().await {
                None | Some(MeshEvent::Closed(_)) => return false,
                Some(MeshEvent::DialFailed { addr, why }) => {
                    self.obstacles.note(addr, &why);
                }
                Some(
                    MeshEvent::Joined(_)
                    | MeshEvent::Updated(_)
                    | MeshEvent::RoleTakenUp { .. }
                    | MeshEvent::Restarted(_)
                    | MeshEvent::LinkUp(_)
                    | MeshEvent::Lagged(_),
                ) => return true,
                Some(_) => {}
            }
        }
    }
}

/// Says that no seed answered, and of which the names are not known.
fn no_seed_answered(seeds: &[String], unknown: &[String], patience: Duration) -> String {
    let known = seeds.iter().filter(|seed| !unknown.contains(seed));
    let known: Vec<&str> = known.map(String::as_str).collect();
    let names: Vec<&str> = unknown.iter().map(|seed| host(seed)).collect();
    let names = match &names[..] {
        [] => None,
        [name] => Some(format!("the name {name} is not known: correct it")),
        names => Some(format!(
            "the names {} are not known: correct them",
            names.join(" and ")
        )),
    };
    let names = names.map(|names| format!("{names}, or see whether the name service answers"));
    let silent = (!known.is_empty()).then(|| {
        format!(
            "no node answered at {} within {}: is one running there, and does UDP get there?",
            known.join(" or "),
            show_duration(patience)
        )
    });
    let reasons: Vec<String> = silent.into_iter().chain(names).collect();
    reasons.join("; ")
}

/// The host of a `HOST:PORT`.
fn host(seed: &str) -> &str {
    seed.rsplit_once(':').map_or(seed, |(host, _)| host)
}

/// Waits until some other node is met; says why there is none.
pub(crate) async fn find_mesh(
    view: &mut View<'_>,
    seeds: &[String],
    patience: Duration,
) -> Result<Vec<MemberInfo>, Failure> {
    let met = |members: &[MemberInfo]| !members.is_empty();
    let members = view.settle(Instant::now() + patience, met).await;
    if members.is_empty() {
        Err(view.no_mesh(seeds, patience))
    } else {
        Ok(members)
    }
}

/// Waits until some node matches the address; the failure explains why none does.
pub(crate) async fn find_holders(
    view: &mut View<'_>,
    address: &Address,
    seeds: &[String],
    patience: Duration,
) -> Result<Vec<MemberInfo>, Failure> {
    address.check_right(&view.node.members().await)?;
    let is_enough = |member: &MemberInfo| address.means(member) || address.is_started_by(member);
    let holds = |members: &[MemberInfo]| members.iter().any(is_enough);
    let members = view.settle(Instant::now() + patience, holds).await;
    if members.is_empty() {
        return Err(view.no_mesh(seeds, patience));
    }
    if holds(&members) {
        Ok(members)
    } else {
        Err(address.no_match(&members))
    }
}

/// Finds the one member whose id starts so.
pub(crate) fn find_member<'a>(
    prefix: &str,
    members: &'a [MemberInfo],
) -> Result<&'a MemberInfo, Failure> {
    let prefix = prefix.to_ascii_lowercase();
    let found: Vec<&MemberInfo> = members
        .iter()
        .filter(|member| member.id.to_hex().starts_with(&prefix))
        .collect();
    match found[..] {
        [member] => Ok(member),
        [] => Err(Failure::failed(format!(
            "no node's id starts with {prefix}; the nodes are {}",
            ids(members.iter())
        ))),
        _ => Err(Failure::failed(format!(
            "several nodes' ids start with {prefix}: write more digits of {}",
            ids(found.into_iter())
        ))),
    }
}

fn ids<'a>(members: impl Iterator<Item = &'a MemberInfo>) -> String {
    let ids: Vec<String> = members
        .map(|member| match member.liveness {
            Liveness::Alive => member.id.to_string(),
            Liveness::Suspect => format!("{} (suspect)", member.id),
        })
        .collect();
    ids.join(", ")
}

/// A view to which nothing was added for so long is taken for complete.
/// A guess: some times the round trips that a join takes on a local network.
const QUIET: Duration = Duration::from_millis(150);
/// A mesh that never is quiet is not waited for longer than this.
const SETTLE_MAX: Duration = Duration::from_millis(800);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_name_is_not_taken_for_a_silent_node() {
        let said = |seeds: &[&str], unknown: &[&str]| {
            let [seeds, unknown] = [seeds, unknown].map(|list| {
                list.iter()
                    .map(|seed| (*seed).to_owned())
                    .collect::<Vec<_>>()
            });
            no_seed_answered(&seeds, &unknown, Duration::from_secs(5))
        };
        let silent = said(&["a:1", "10.0.0.1:2"], &[]);
        assert!(
            silent.starts_with("no node answered at a:1 or 10.0.0.1:2 within 5"),
            "{silent}"
        );
        let unknown = said(&["nosuchhost:1"], &["nosuchhost:1"]);
        assert!(
            unknown.starts_with("the name nosuchhost is not known"),
            "{unknown}"
        );
        assert!(!unknown.contains("UDP"), "{unknown}");
        let both = said(&["a:1", "b:1"], &["b:1"]);
        assert!(
            both.contains("answered at a:1 within") && both.contains("name b is"),
            "{both}"
        );
    }
}
