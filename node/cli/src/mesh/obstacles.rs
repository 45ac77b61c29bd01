//! What keeps a node from joining the mesh, as its dials tell it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use rolecast::{DialError, LinkState, MeshEvent, Node};
use tokio::time::{Instant, sleep_until};

use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// Why dials came to nothing that will come to nothing again, by address.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    told: BTreeMap<SocketAddr, String>,
    /// A peer was met, or a silent address was already reported.
    met: bool,
}

impl Obstacles {
    /// Notes a failed dial; returns a sentence that says what to do, unless it was shown before.
    pub(crate) fn note(&mut self, addr: SocketAddr, why: &DialError) -> Option<&str> {
        let sentence = sentence(addr, why)?;
        let before = self.told.insert(addr, sentence.clone());
        let known = before.is_some_and(|before| before == sentence);
        self.told.get(&addr).filter(|_| !known).map(String::as_str)
    }

    /// Tells people of a dial that failed, if that is news and does not pass by itself.
    pub(crate) fn warn(&mut self, addr: SocketAddr, why: &DialError, output: &Output) {
        if let Some(silence) = self.silence(addr, why) {
            output.warn(silence);
        }
        // Other nodes pass on what is for one that no route leads to.
        let matters = !self.met || !matches!(why, DialError::NoRoute(_));
        if let Some(obstacle) = self.note(addr, why).filter(|_| matters) {
            output.warn(obstacle);
        }
    }

    /// Another node was met: from here on it is no news that one does not answer.
    pub(crate) fn met(&mut self) {
        self.met = true;
    }

    /// Notes that an address does not answer; returns a sentence about it once, and only if no peer was met yet.
    pub(crate) fn silence(&mut self, addr: SocketAddr, why: &DialError) -> Option<String> {
        let silent = *why == DialError::TimedOut && !std::mem::replace(&mut self.met, true);
        silent.then(|| {
            format!(
                "no answer from {addr} yet: is a node running there, and does UDP get there? The node tries again and again"
            )
        })
    }

    /// One of the sentences, if there is any.
    pub(crate) fn first(&self) -> Option<&str> {
        self.told.values().next().map(String::as_str)
    }
}

/// Resolves once as many addresses as there are seeds refuse this node, with what to do: to wait any longer is of no use.
///
/// Waits for ever if another node is met.
pub(crate) async fn refusal(node: &Node, seeds: usize) -> Failure {
    let mut events = node.watch();
    let mut obstacles = Obstacles::default();
    let mut refusers = BTreeSet::new();
    let mut end = None;
    let members = node.members().await;
    let mut met = members
        .iter()
        .any(|member| member.link != LinkState::Myself);
    while !met {
        let event = tokio::select! {
            biased;
            event = events.next() => event,
            () = sleep_until(end.unwrap_or_else(Instant::now)), if end.is_some() => {
                return Failure::failed(obstacles.first().unwrap_or("every seed refuses this node"));
            }
        };
        match event {
            Some(MeshEvent::DialFailed { addr, why }) if is_refusal(&why) => {
                obstacles.note(addr, &why);
                refusers.insert(addr);
                if refusers.len() >= seeds {
                    end.get_or_insert_with(|| Instant::now() + LAST_CHANCE);
                }
            }
            event => met = matches!(event, Some(MeshEvent::Joined(_)) | None),
        }
    }
    pending().await
}

/// Whether who was dialled answered, and will say the same next time.
fn is_refusal(why: &DialError) -> bool {
    matches!(
        why,
        DialError::AnotherMesh
            | DialError::RefusedByPeer(_)
            | DialError::CertificateRefused(_)
            | DialError::Version(_)
            | DialError::Violation(_)
            | DialError::MeshFull
    )
}

/// So long after the last refusal another address of the same name may take this node in.
const LAST_CHANCE: Duration = Duration::from_millis(500);

/// What is wrong and what to do; nothing, if it may pass by itself.
fn sentence(addr: SocketAddr, why: &DialError) -> Option<String> {
    Some(match why {
        DialError::AnotherMesh => format!(
            "the node at {addr} is of another mesh: pass the secret that its nodes have with --secret-file, or the address of a node of this mesh with --seed"
        ),
        DialError::RefusedByPeer(why) if why.contains("credential") => {
            format!("the node at {addr} refuses this process: {why}")
        }
        DialError::RefusedByPeer(why) => format!(
            "the node at {addr} refuses the certificate in --cert: {why}; have the mesh's authority sign another one"
        ),
        DialError::CertificateRefused(why) => format!(
            "the certificate of the node at {addr} cannot be accepted: {why}; start that node with one that is valid"
        ),
        DialError::Version(why) => format!(
            "the node at {addr} speaks another version of the protocol ({why}): run the same version of rolecast everywhere"
        ),
        DialError::MeshFull => format!("the node at {addr} refuses this process: {why}"),
        DialError::DuplicateIdentity => format!(
            "a process at {addr} runs with the key of this node: give each a --state-dir of its own"
        ),
        DialError::Violation(why) => format!(
            "what answers at {addr} does not speak the protocol as a node does ({why}): is it the address of one?"
        ),
        DialError::Unreachable(why) => format!(
            "{addr} cannot be reached from here ({why}): pass the address of a node that can with --seed, or --listen at an address of the same kind"
        ),
        DialError::NoRoute(why) => format!(
            "no network of this machine leads to {addr} ({why}): pass the address of a node that it reaches with --seed, unless the network is yet to come"
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_obstacle_is_told_once() {
        let addr = SocketAddr::from(([10, 0, 0, 1], 7400));
        let mut obstacles = Obstacles::default();
        assert_eq!(obstacles.note(addr, &DialError::TimedOut), None);
        assert_eq!(obstacles.first(), None);
        let silence = obstacles.silence(addr, &DialError::TimedOut);
        assert!(silence.is_some_and(|said| said.contains("no answer from 10.0.0.1:7400")));
        assert_eq!(obstacles.silence(addr, &DialError::TimedOut), None);
        let no_route = DialError::NoRoute("Network is unreachable".to_owned());
        let told = Obstacles::default()
            .note(addr, &no_route)
            .map(str::to_owned);
        assert!(told.is_some_and(|told| told.contains("leads to 10.0.0.1:7400")));
        let told = obstacles.note(addr, &DialError::AnotherMesh);
        assert!(told.is_some_and(|told| told.starts_with("the node at 10.0.0.1:7400 is of")));
        assert_eq!(obstacles.note(addr, &DialError::AnotherMesh), None);
        let other = DialError::Version("none in common".to_owned());
        assert!(obstacles.note(addr, &other).is_some());
        assert!(
            obstacles
                .first()
                .is_some_and(|first| first.contains("none in common"))
        );
    }
}
