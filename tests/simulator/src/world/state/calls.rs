//! A call goes to a suitable holder, keeps the order of its sticky key, and ends as unknown only with an incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Event as MembershipEvent, Liveness, NodeId, RoleName, Time};
use rolecast_protocol::{Answer, CallId, CallKind, Event, Pick, Reach, Refusal, ReplyTo, Target};

use super::Mesh;
use super::findings::Findings;
use crate::check::{Callee, Calling, Observation, ProcessId};
use crate::world::process::Process;

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The open requests that have to keep their order.
    ordered: BTreeMap<(ProcessId, CallId), Ordered>,
    /// The latest of them that each holder has got of each line.
    latest: BTreeMap<(ProcessId, Line), CallId>,
    /// The holder that was chosen for a sticky key among these holders.
    chosen: BTreeMap<(Bytes, Vec<NodeId>), NodeId>,
    /// The open requests that may be copied.
    pub(super) idempotent: BTreeSet<(ProcessId, CallId)>,
}

#[derive(Debug)]
struct Ordered {
    line: Line,
    /// After this time it may yield to requests that have more time left.
    until: Time,
}

/// The requests of one caller to one role with one sticky key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    caller: ProcessId,
    role: RoleName,
    key: Bytes,
}

impl Calls {
    pub(super) fn observe(
        &mut self,
        mesh: &Mesh<'_>,
        process: &Process,
        observation: &Observation,
        findings: &mut Findings,
    ) {
        let key_of = |to: &ReplyTo| Some((mesh.find(to.origin.node, to.origin.epoch)?.id, to.call));
        match observation {
            // A holder with a full inbox refuses calls, which then go to any other holder.
            Observation::Calls(calling)
                if mesh.scenario.limits.inbox_bytes_max >= NEVER_FULL_BYTES =>
            {
                self.on_call(mesh, process, calling, findings);
            }
            Observation::Called(called) => {
                let call = called.from.call;
                let ordered = key_of(&called.from).and_then(|key| self.ordered.get(&key));
                if let Some(ordered) = ordered.filter(|ordered| mesh.now < ordered.until)
                    && self.latest.insert((process.id, ordered.line.clone()), call) > Some(call)
                {
                    let caller = mesh.process(ordered.line.caller).name;
                    findings.fail(
                        process,
                        "requests with one sticky key stay in order",
                        format!("call {} of {caller} was overtaken", call.0),
                    );
                }
            }
            Observation::Replies {
                to,
                answer: Err(Refusal::Busy),
            } => {
                if let Some((caller, call)) = key_of(to) {
                    self.exempt_from_order(caller, call);
                }
            }
            Observation::Cancels { call } => {
                self.exempt_from_order(process.id, *call);
                self.idempotent.remove(&(process.id, *call));
            }
            Observation::Told(Event::Answered {
                call, node, answer, ..
            }) => {
                self.exempt_from_order(process.id, *call);
                // The holder that has failed with a copy need not be the last one.
                let is_idempotent = self.idempotent.remove(&(process.id, *call));
                if let (Answer::Unknown, Some(node), false) = (answer, node, is_idempotent) {
                    check_unknown(mesh, process, *node, findings);
                }
            }
            // Keys move to a holder that joins, without waiting for the previous one.
            Observation::TookUp { .. } | Observation::Renewed { .. } => {
                self.ordered.retain(|(caller, _), _| *caller != process.id);
            }
            Observation::Told(Event::Membership(event)) => match &**event {
                MembershipEvent::Updated(update) if update.taken_up.is_empty() => {}
                MembershipEvent::Left(_) => {}
                _ => self.ordered.retain(|(caller, _), _| *caller != process.id),
            },
            _ => {}
        }
    }

    pub(super) fn exempt_from_order(&mut self, caller: ProcessId, call: CallId) {
        self.ordered.remove(&(caller, call));
    }

    fn on_call(
        &mut self,
        mesh: &Mesh<'_>,
        caller: &Process,
        calling: &Calling,
        findings: &mut Findings,
    ) {
        let Callee::One {
            target: Target::Any(role, pick),
            kind,
            ..
        } = &calling.to
        else {
            return;
        };
        let Some(&chosen) = caller.engine.awaited(calling.call).first() else {
            return;
        };
        let holders = caller.engine.callable(role);
        // Callers pass over a holder that is stopping, or whose next incarnation has connected.
        let is_settled = |node: &NodeId| {
            mesh.live().any(|holder| {
                holder.node == *node
                    && !holder.leaving
                    && (holder.id == caller.id || caller.knows(holder))
            })
        };
        let Pick::Sticky(key) = pick else {
            let is_better = |node: &NodeId| {
                is_settled(node)
                    && is_preferred(caller, *node, role)
                    && (*node == caller.node
                        || matches!(caller.engine.reach(*node), Reach::Direct(_))
                            && caller.engine.is_linked(*node))
            };
            if !is_preferred(caller, chosen, role) && holders.iter().any(is_better) {
                findings.fail(
                    caller,
                    "a call prefers a ready holder that is not suspect",
                    format!("call {} goes to {chosen}", calling.call.0),
                );
            }
            return;
        };
        if holders.iter().all(is_settled)
            && *self.chosen.entry((key.clone(), holders)).or_insert(chosen) != chosen
        {
            findings.fail(
                caller,
                "calls with one sticky key go to one holder",
                format!("call {} goes to {chosen}", calling.call.0),
            );
        }
        if *kind == CallKind::Request
            && calling.deadline.since(caller.clock.at(mesh.now)) >= PATIENT
        {
            let line = Line {
                caller: caller.id,
                role: role.clone(),
                key: key.clone(),
            };
            self.ordered.insert(
                (caller.id, calling.call),
                Ordered {
                    line,
                    until: mesh.now + PATIENT / 8,
                },
            );
        }
    }
}

/// Whether a holder is ready and not suspect, in the view of the caller.
fn is_preferred(caller: &Process, node: NodeId, role: &RoleName) -> bool {
    let member = caller.engine.other(node);
    let record = member.map_or(caller.engine.record(), |member| &member.record);
    !record.unready.contains_key(&role.base())
        && member.is_none_or(|member| member.liveness == Liveness::Alive)
}

fn check_unknown(mesh: &Mesh<'_>, caller: &Process, node: NodeId, findings: &mut Findings) {
    let first = mesh.processes.iter().find(|holder| holder.node == node);
    if let Some(holder) = first.and_then(|first| mesh.find(node, first.first_epoch))
        && caller.epoch == caller.first_epoch
        && !mesh.has_given_up(caller, holder)
    {
        findings.fail(
            caller,
            "a call ends as unknown only if an incarnation has ended",
            format!("the holder is {}", holder.name),
        );
    }
}

/// No drawn workload fills an inbox of this size.
const NEVER_FULL_BYTES: usize = 1 << 20;
/// A request with such a timeout does not run short of time while it waits in a window.
const PATIENT: Duration = Duration::from_secs(30);
