//! Changing the number of electors and keepers, and adding a retired keeper again.
//!
//! The electors and the keepers make the change themselves, once their nodes ask for it.
//! This only checks that it can succeed, asks each node, and waits. It keeps no state, so it can be interrupted and repeated.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use rolecast_kept::{Affiliation, KeeperStatus, Participation, Query, Reply, Trouble};
use rolecast_membership::NodeId;
use rolecast_quorum::SEATS_MAX;
use tokio::time::Instant;

use super::KeptError;
use super::client::{self, ask, into_result};
use super::finding::{Probe, collect_probes};
use crate::electors::SeatNumber;
use crate::electors::size::{SizeQuery, SizeReply, ask_claimant, claimants};
use crate::error::StartError;
use crate::node::layer::{BoxFuture, Core};
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::{ElectorInfo, ElectorState, Node};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node may take to appear, or a restart to end.
const READY_WITHIN: Duration = Duration::from_secs(5);
/// A resize fails when it has made no progress for this long.
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);
/// The timeout of a readmission, during which the keeper syncs twice.
const READMITTED_WITHIN: Duration = Duration::from_secs(30);

impl Node {
    /// Changes the number of electors, and of keepers if they have stores, while the mesh keeps working.
    ///
    /// Every seat up to the new number needs one running node with a state directory, so start the nodes of added seats first.
    /// They copy the store before they get a vote, and a retired keeper among them starts over.
    /// The keepers of removed seats are retired; stop their nodes afterwards.
    /// The nodes remember the new number, and their configuration may keep the former one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let directory = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// # let node = builder.elector(1, 1).state_dir(directory.path()).start().await?;
    /// let resized = node.resize_electors(1).on_progress(|step| println!("{step}")).await?;
    /// assert_eq!((resized.before, resized.seats), (1, 1));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn resize_electors(&self, seats: u8) -> ResizeElectors {
        ResizeElectors {
            node: self.clone(),
            seats,
            on_progress: Box::new(|_| {}),
        }
    }

    /// Adds the retired keeper of a seat again, and returns its node. No other keeper may run in that seat.
    ///
    /// The keeper moves its files aside, and copies the store like a new one. That goes on after the call has resolved.
    /// Dropped before it resolved, the keeper may or may not be readmitted.
    ///
    /// # Errors
    /// [`ReadmitError`] says what is in the way.
    pub async fn readmit_keeper(&self, seat: u8) -> Result<NodeId, ReadmitError> {
        let core = self.core();
        client::check_operator(&core, "readmit a keeper")?;
        let deadline = deadline_in(READY_WITHIN);
        loop {
            let mut claimants = collect_probes(&core).await?;
            let mut working = claimants.iter().filter_map(|probe| probe.status.as_ref());
            let leader = working.find(|status| status.is_leader);
            let seats = leader.and_then(|leader| leader.affiliation?.members);
            if let Some(seats) = seats.filter(|seats| *seats < seat) {
                return Err(ReadmitError::NoSuchSeat { seat, seats });
            }
            claimants.retain(|probe| probe.seat() == Some(seat));
            let is_working = |probe: &Probe| {
                probe
                    .status
                    .as_ref()
                    .is_some_and(|own| own.trouble.is_none())
            };
            let member = claimants.iter().find(|probe| is_working(probe));
            let retired = Vec::from_iter(claimants.iter().filter(|probe| is_retired(probe)));
            let error = match (member, &retired[..]) {
                (Some(member), _) => {
                    return Err(ReadmitError::SeatTaken {
                        seat,
                        node: member.node,
                    });
                }
                (None, [_, _, ..]) => return Err(ReadmitError::Ambiguous { seat }),
                (None, []) => ReadmitError::NotRetired { seat },
                (None, [probe]) => match readmit(&core, probe).await {
                    Ok(()) => return Ok(probe.node),
                    Err(error) => error.into(),
                },
            };
            // A keeper that has just started does not know yet that it is retired.
            if Instant::now() >= deadline {
                return Err(error);
            }
            core.pause(POLL_INTERVAL).await;
        }
    }
}

/// Why a keeper was not readmitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadmitError {
    /// Nothing was done.
    #[error(
        "the keeper at node {node} works in seat {seat}: stop it first, if a retired one is to take its place"
    )]
    #[non_exhaustive]
    SeatTaken {
        /// The seat.
        seat: u8,
        /// The node of its member.
        node: NodeId,
    },
    /// Nothing was done.
    #[error("the store's last seat is {seats}: add seat {seat} with `rolecast electors resize`")]
    #[non_exhaustive]
    NoSuchSeat {
        /// The seat.
        seat: u8,
        /// The number of seats.
        seats: u8,
    },
    /// Nothing was done.
    #[error("no retired keeper runs in seat {seat}: start its node, and see `rolecast kept`")]
    #[non_exhaustive]
    NotRetired {
        /// The seat.
        seat: u8,
    },
    /// Nothing was done.
    #[error("several retired keepers run in seat {seat}: stop all but one")]
    #[non_exhaustive]
    Ambiguous {
        /// The seat.
        seat: u8,
    },
    /// This process may not do it, the store has no majority, or the keeper did not answer.
    #[error(transparent)]
    Kept(#[from] KeptError),
}

/// A change of the number of seats, to be awaited; see [`Node::resize_electors`].
///
/// Dropped before it resolved, the change may or may not complete. Nothing is lost either way, and it can be repeated.
#[must_use = "nothing happens before this is awaited"]
pub struct ResizeElectors {
    node: Node,
    seats: u8,
    on_progress: Box<dyn FnMut(&ResizeStep) + Send>,
}

/// What a resize waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResizeStep {
    /// A keeper copies the store.
    #[non_exhaustive]
    Copying {
        /// Its seat.
        seat: u8,
        /// The messages that it still lacks.
        missing: u64,
    },
    /// The electors change their members.
    Electors,
    /// The keepers change theirs.
    Keepers,
}

/// A resize that is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resized {
    /// The number of electors when the call began.
    pub before: u8,
    /// Their number now.
    pub seats: u8,
    /// Whether they are keepers too.
    pub has_store: bool,
    /// The nodes that claim a seat beyond that number, and can be stopped.
    pub removed: Vec<NodeId>,
}

/// Why a resize is not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResizeError {
    /// The number of seats is impossible, or this process may not change it.
    #[error("{reason}")]
    #[non_exhaustive]
    Invalid {
        /// What is wrong.
        reason: String,
    },
    /// The mesh is not ready for it. The number of seats is unchanged.
    #[error("the number of seats is unchanged: {reason}")]
    #[non_exhaustive]
    Refused {
        /// What is missing, and what to do.
        reason: String,
    },
    /// It has begun, and makes no progress. It may still complete, and can be repeated.
    #[error("the resize is incomplete, and can be repeated: {reason}")]
    #[non_exhaustive]
    Incomplete {
        /// What it waits for.
        reason: String,
    },
}

/// What the electors and the keepers say at one moment.
struct Survey {
    electors: Vec<ElectorInfo>,
    /// The nodes that claim each seat.
    claims: Vec<(u8, NodeId)>,
    keepers: Vec<Probe>,
}

impl ResizeElectors {
    /// Calls a function whenever the resize has made progress.
    pub fn on_progress(mut self, report: impl FnMut(&ResizeStep) + Send + 'static) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    async fn run(mut self) -> Result<Resized, ResizeError> {
        let core = self.node.core();
        let seats = self.seats;
        if let Err(StartError::Elector { problem, .. }) = SeatNumber::new(1, seats) {
            let reason = problem.to_owned();
            return Err(ResizeError::Invalid { reason });
        }
        client::check_operator(&core, "change the number of electors").map_err(|error| {
            let reason = error.to_string();
            ResizeError::Invalid { reason }
        })?;
        let mut before = None;
        let mut last_step = None;
        let mut has_asked = false;
        let mut deadline = deadline_in(READY_WITHIN);
        loop {
            let survey = Survey::take(&self.node).await;
            before = before.or(survey.group().map(|group| group.len() as u8));
            let reason = match survey.advance(&core, seats, &mut has_asked).await {
                Ok(None) => return Ok(survey.into_result(before.unwrap_or(seats), seats)),
                Ok(Some(step)) => {
                    if last_step.replace(step.clone()).as_ref() != Some(&step) {
                        (self.on_progress)(&step);
                        deadline = deadline_in(PROGRESS_WITHIN);
                    }
                    format!("no progress while {step}; see `rolecast doctor`")
                }
                Err(reason) => reason,
            };
            if Instant::now() >= deadline {
                return Err(if has_asked {
                    ResizeError::Incomplete { reason }
                } else {
                    ResizeError::Refused { reason }
                });
            }
            core.pause(POLL_INTERVAL).await;
        }
    }
}

impl Survey {
    async fn take(node: &Node) -> Self {
        let core = node.core();
        let (electors, keepers) = tokio::join!(node.electors(), collect_probes(&core));
        let mut claims = Vec::new();
        for seat in 1..=SEATS_MAX {
            let nodes = claimants(&core, seat).await;
            claims.extend(nodes.into_iter().map(|node| (seat, node)));
        }
        let mut keepers = keepers.unwrap_or_default();
        keepers.sort_by_key(Probe::seat);
        Survey {
            electors,
            claims,
            keepers,
        }
    }

    /// Takes the next step. Returns what the resize waits for, or `None` if it is complete. The error says what blocks it.
    async fn advance(
        &self,
        core: &Core,
        seats: u8,
        has_asked: &mut bool,
    ) -> Result<Option<ResizeStep>, String> {
        self.check_electors(seats)?;
        self.check_keepers(seats)?;
        // No node is asked to change before all have said that they could remember the number.
        self.ask_all(core, seats, SizeQuery::Check).await?;
        for (probe, status, affiliation) in self.statuses().filter(|(_, own, _)| own.seat <= seats)
        {
            if affiliation.participation == Participation::Retired {
                let readmitted = readmit(core, probe).await;
                readmitted
                    .map_err(|error| format!("keeper {} is retired: {error}", status.seat))?;
            }
            let has_copy = matches!(
                affiliation.participation,
                Participation::Member | Participation::Ready
            );
            if let Some(Trouble::Stopped(why)) = status.trouble.as_ref().filter(|_| !has_copy)
                && affiliation.participation == Participation::Copying
            {
                return Err(format!(
                    "keeper {} cannot copy the store: {why}",
                    status.seat
                ));
            }
            if !has_copy || status.missing > 0 && affiliation.members != Some(seats) {
                return Ok(Some(ResizeStep::Copying {
                    seat: status.seat,
                    missing: status.missing,
                }));
            }
        }
        // This is set first, because some nodes may accept the request even if another fails.
        *has_asked = true;
        self.ask_all(core, seats, SizeQuery::Request(seats)).await?;
        let group = Vec::from_iter(1..=seats);
        let votes = |elector: &&ElectorInfo| {
            elector.group == group
                && matches!(elector.state, ElectorState::Leads | ElectorState::Votes)
        };
        if self.electors.iter().filter(votes).count() < group.len() {
            return Ok(Some(ResizeStep::Electors));
        }
        let mut remaining = self
            .statuses()
            .filter(|(_, status, _)| status.seat <= seats);
        let are_members = remaining.all(|(_, status, affiliation)| {
            status.trouble.is_none() && affiliation.members == Some(seats)
        });
        Ok((!are_members).then_some(ResizeStep::Keepers))
    }

    /// The seats of the electors' working group.
    fn group(&self) -> Option<&[u8]> {
        let mut electors = self.electors.iter();
        let leader = electors.find(|elector| elector.state == ElectorState::Leads)?;
        Some(&leader.group)
    }

    fn check_electors(&self, seats: u8) -> Result<(), String> {
        for elector in &self.electors {
            let ElectorInfo { seat, node, .. } = *elector;
            if !self.claims.contains(&(seat, node)) {
                return Err(format!(
                    "elector {seat} is starting or stopping: wait for node {node}"
                ));
            }
            if let Some(other) = elector.waiting.first().filter(|_| seat <= seats) {
                return Err(format!(
                    "the nodes {node} and {other} both claim seat {seat}: stop one of them"
                ));
            }
        }
        let is_taken = |seat: &u8| self.electors.iter().any(|own| own.seat == *seat);
        if self.electors.is_empty() {
            Err("the mesh has no electors".to_owned())
        } else if let Some(seat) = (1..=seats).find(|seat| !is_taken(seat)) {
            let store = if self.keepers.is_empty() {
                ""
            } else {
                " --store DIR"
            };
            Err(format!(
                "no node runs in seat {seat}: start one with `--elector {seat}/{seats} --state-dir DIR{store}`"
            ))
        } else if self.group().is_none() && self.electors.iter().all(|own| own.seats != seats) {
            // Electors that were restarted during a resize may wait for the rest to ask for that number.
            Err("no elector leads: `rolecast electors` says why".to_owned())
        } else {
            Ok(())
        }
    }

    fn check_keepers(&self, seats: u8) -> Result<(), String> {
        if self.keepers.is_empty() {
            return Ok(());
        }
        let mut statuses = self.statuses();
        let Some((_, _, leader)) = statuses.find(|(_, status, _)| status.is_leader) else {
            return Err("no keeper leads: `rolecast kept` says why".to_owned());
        };
        for (_, status, affiliation) in self.statuses() {
            let seat = status.seat;
            if affiliation.has_held_messages && affiliation.store != leader.store {
                return Err(format!(
                    "keeper {seat} has the directory of another store: see `rolecast doctor`"
                ));
            }
        }
        let answers = |seat: &u8| self.statuses().any(|(_, status, _)| status.seat == *seat);
        match (1..=seats).find(|seat| !answers(seat)) {
            Some(seat) => Err(format!(
                "no keeper answers in seat {seat}: start its node with `--store DIR`"
            )),
            None if leader.members.is_none() => Err(
                "the store can be resized once all its keepers have worked at the same time"
                    .to_owned(),
            ),
            None => Ok(()),
        }
    }

    async fn ask_all(&self, core: &Core, seats: u8, query: SizeQuery) -> Result<(), String> {
        // A single elector that restarts with a request waits for the new seats, so it is asked last.
        for &(seat, node) in self.claims.iter().rev() {
            let problem = match ask_claimant(core, seat, node, query).await {
                Some(SizeReply::Accepted) => continue,
                Some(SizeReply::NoStateDirectory) => {
                    "would forget the new number at its next start: restart it with `--state-dir DIR`".to_owned()
                }
                Some(SizeReply::CannotWrite(error)) => {
                    format!("cannot write to its state directory: {error}")
                }
                // The seat is being removed, and the others can do that without its node.
                None if seat > seats => continue,
                None | Some(SizeReply::StaleFlag(_)) => "does not answer".to_owned(),
            };
            return Err(format!("elector {seat}, at node {node}, {problem}"));
        }
        Ok(())
    }

    /// The keepers that answer, and whose stores are open.
    fn statuses(&self) -> impl Iterator<Item = (&Probe, &KeeperStatus, Affiliation)> {
        self.keepers.iter().filter_map(|probe| {
            let status = probe.status.as_ref()?;
            Some((probe, status, status.affiliation?))
        })
    }

    fn into_result(self, before: u8, seats: u8) -> Resized {
        let removed = self.claims.iter().filter(|(seat, _)| *seat > seats);
        Resized {
            before,
            seats,
            has_store: !self.keepers.is_empty(),
            removed: removed.map(|(_, node)| *node).collect(),
        }
    }
}

fn is_retired(probe: &Probe) -> bool {
    probe
        .affiliation()
        .is_some_and(|own| own.participation == Participation::Retired)
}

async fn readmit(core: &Core, probe: &Probe) -> Result<(), KeptError> {
    let query = encode(&Query::Readmit);
    let reply = ask(core, probe.node, query, deadline_in(READMITTED_WITHIN)).await?;
    match into_result(reply)? {
        Reply::Count(_) => Ok(()),
        _ => Err(KeptError::unexpected()),
    }
}

impl fmt::Display for ResizeStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ResizeStep::Copying { seat, missing: 0 } => write!(f, "keeper {seat} copies the store"),
            ResizeStep::Copying { seat, missing } => {
                write!(
                    f,
                    "keeper {seat} copies the store, and lacks {missing} of its messages"
                )
            }
            ResizeStep::Electors => f.write_str("the electors change their members"),
            ResizeStep::Keepers => f.write_str("the keepers change their members"),
        }
    }
}

impl IntoFuture for ResizeElectors {
    type Output = Result<Resized, ResizeError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for ResizeElectors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResizeElectors")
            .field("seats", &self.seats)
            .finish_non_exhaustive()
    }
}
