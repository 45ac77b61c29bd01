//! Steady times: while nothing changes, every call arrives, and round robin reaches every holder that reads its inbox.
//!
//! The fault plan says what breaks and heals; observations say which nodes run and which roles they hold.
//! Only calls that begin and end within one steady time count: around a change, a node may be declared down or not yet known.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{Profile, RoleName, Time};
use rolecast_protocol::{Answer, CallId, InboxId, Pick, Refusal, Target};

use super::calls::{Callee, Calling, SingleCall};
use super::incarnations::{Incarnations, ProcessId};
use super::observation::Observation;
use super::violation::Broken;
use crate::scenario::Scenario;
use crate::scenario::plan::{Breakage, Edge, FOREVER_US, Fault, Manner, Slot};
use crate::search::exhaust::joins_all;

/// The known changes, and the calls that were made since the last one.
#[derive(Debug)]
pub(crate) struct Steady {
    /// For each fault, the period from its start until the mesh has settled.
    unrest: Vec<Lasting>,
    /// The paths over which nothing gets through, each with its time.
    dead: Vec<(Lasting, Edge)>,
    /// When the last observed change has settled.
    settled_at: Time,
    /// The calls that were made since, and when.
    made: BTreeMap<(ProcessId, CallId), Time>,
    /// For each caller and role, the latest round-robin calls and the holders that received them.
    turns: BTreeMap<(ProcessId, RoleName), VecDeque<Turn>>,
    /// Calls that a holder refused: they go to another holder, and use up its turn.
    refused: BTreeSet<(ProcessId, CallId)>,
    /// Since when each inbox has had unread calls without a break.
    unread_since: BTreeMap<(ProcessId, InboxId), Time>,
    /// When each holder last emptied an inbox that had stalled.
    stalled_until: BTreeMap<ProcessId, Time>,
}

/// A period of time.
#[derive(Clone, Copy, Debug)]
struct Lasting {
    from: Time,
    until: Time,
}

#[derive(Debug)]
struct Turn {
    call: CallId,
    made_at: Time,
    holder: Option<ProcessId>,
}

/// Within this time every node learns of an orderly join or leave, and of a role that was taken up or dropped.
const SETTLES: Duration = Duration::from_secs(5);
/// How long a node may take to leave.
const LEAVES_US: u64 = 5_000_000;
/// A link that broke repeatedly has to stay up for up to 16 seconds before routes use it.
const PROVEN: Duration = Duration::from_secs(20);
/// A call with a shorter timeout may end before it arrives.
const ARRIVES: Duration = Duration::from_secs(2);
/// Calls avoid a holder that has left one unread for this long.
const STALLS: Duration = Duration::from_millis(500);
/// Each holder gets at least one call in this many rounds: it is skipped while its idle-closed link reopens.
const ROUNDS: usize = 4;

impl Steady {
    pub(crate) fn of(scenario: &Scenario) -> Self {
        let faults = &scenario.plan.faults;
        let mut steady = Steady {
            unrest: Vec::new(),
            dead: Vec::new(),
            settled_at: Time::ZERO + SETTLES,
            made: BTreeMap::new(),
            turns: BTreeMap::new(),
            refused: BTreeSet::new(),
            unread_since: BTreeMap::new(),
            stalled_until: BTreeMap::new(),
        };
        for fault in faults {
            steady.expect(scenario, fault);
        }
        steady
    }

    /// Notes when a fault is felt.
    fn expect(&mut self, scenario: &Scenario, fault: &Fault) {
        let network = &scenario.network;
        // A node gives a dead link up, dials it in vain, and then routes around it.
        let given_up = Duration::from_micros(network.idle_us + network.dial_us) + SETTLES;
        let detected = match scenario.profile {
            Profile::Local | Profile::Fast => Duration::from_secs(10),
            Profile::Lan | Profile::Wan => Duration::from_secs(20),
            _ => unreachable!("the simulator knows every profile"),
        };
        // A process that starts has to find out for itself which links are dead.
        let mut faults = scenario.plan.faults.iter();
        let settles = if faults.any(|fault| matches!(fault.what, Breakage::Cut { .. })) {
            given_up
        } else {
            SETTLES
        };
        let from = Time::from_micros(fault.at_us);
        let mut felt = |from: Time, for_us: u64, settles: Duration| {
            let until = match for_us {
                FOREVER_US => Time::from_micros(u64::MAX),
                _ => from + Duration::from_micros(for_us) + settles,
            };
            self.unrest.push(Lasting { from, until });
        };
        match &fault.what {
            Breakage::Crash { restart, .. } => {
                let after_us = restart.map_or(0, |restart| restart.after_us);
                felt(from, after_us, detected.max(settles));
            }
            Breakage::Leave { restart, .. } => {
                let after_us = restart.map_or(0, |restart| restart.after_us);
                felt(from, after_us.max(LEAVES_US), settles);
            }
            Breakage::Join { .. } => felt(from, 0, settles),
            Breakage::Reset { .. } => felt(from, 0, PROVEN),
            Breakage::Jump { .. } => felt(from, 0, detected),
            Breakage::Pause { for_us, .. } => felt(from, *for_us, detected.max(given_up)),
            Breakage::Drift { for_us, .. }
            | Breakage::Packets { for_us, .. }
            | Breakage::Slow { for_us, .. }
            | Breakage::Narrow { for_us, .. } => felt(from, *for_us, given_up),
            Breakage::Cut { manner, spans, .. } => {
                for span in spans {
                    let begins = from + Duration::from_micros(span.after_us);
                    if *manner != Manner::Drop {
                        felt(begins, span.for_us, given_up);
                        continue;
                    }
                    felt(begins, 0, given_up);
                    let until = match span.for_us {
                        FOREVER_US => Time::from_micros(u64::MAX),
                        for_us => begins + Duration::from_micros(for_us),
                    };
                    felt(until, 0, given_up.max(PROVEN));
                    let lasting = Lasting {
                        from: begins,
                        until,
                    };
                    let dead = span.edges.iter().map(|&edge| (lasting, edge));
                    self.dead.extend(dead);
                }
            }
        }
    }

    /// Takes in what happened at the edge of an engine.
    pub(crate) fn see(&mut self, now: Time, process: ProcessId, observation: &Observation) {
        if let Observation::Dropped { inbox, .. } = observation {
            self.set_unread(now, (process, *inbox), false);
        }
        match observation {
            Observation::Started { .. }
            | Observation::Crashed
            | Observation::Left { .. }
            | Observation::Resumed
            | Observation::ClockSet { .. }
            | Observation::Renewed { .. }
            | Observation::TookUp { .. }
            | Observation::Dropped { .. } => self.unsettle(now),
            Observation::Calls(calling) => self.call(now, process, calling),
            Observation::Cancels { call } => {
                self.made.remove(&(process, *call));
                // The call used up a holder's turn, and may never arrive there.
                self.start_over(process);
            }
            _ => {}
        }
    }

    /// A node or one of its roles has changed.
    pub(crate) fn unsettle(&mut self, now: Time) {
        self.settled_at = self.settled_at.max(now + SETTLES);
        self.made.clear();
        self.turns.clear();
        self.refused.clear();
    }

    fn call(&mut self, now: Time, process: ProcessId, calling: &Calling) {
        let Callee::One { target, .. } = &calling.to else {
            return;
        };
        if !self.is_steady(now, now) {
            self.turns.clear();
            return;
        }
        self.made.insert((process, calling.call), now);
        match target {
            Target::Any(_, Pick::Sticky(_)) | Target::Node(..) => {}
            Target::Any(role, Pick::RoundRobin) if !self.is_any_refused(process) => {
                let turns = self.turns.entry((process, role.clone())).or_default();
                turns.push_back(Turn {
                    call: calling.call,
                    made_at: now,
                    holder: None,
                });
            }
            // The call uses up the turn of a holder that was chosen by another rule.
            Target::Any(..) | Target::Near { .. } => self.start_over(process),
        }
    }

    fn is_any_refused(&self, process: ProcessId) -> bool {
        let own = (process, CallId(0))..=(process, CallId(u64::MAX));
        self.refused.range(own).next().is_some()
    }

    /// Forgets a caller's round-robin history, because its calls so far do not determine the next holder.
    fn start_over(&mut self, process: ProcessId) {
        self.turns.retain(|(caller, _), _| *caller != process);
    }

    /// A holder refuses a call, which goes to another one.
    pub(crate) fn refuse(&mut self, caller: ProcessId, call: CallId) {
        // A caller that cancelled the call does not try another holder.
        if self.made.contains_key(&(caller, call)) {
            self.refused.insert((caller, call));
        }
        self.start_over(caller);
    }

    /// A holder's inbox has got a call, or has been emptied.
    pub(crate) fn set_unread(&mut self, now: Time, inbox: (ProcessId, InboxId), is_unread: bool) {
        if is_unread {
            self.unread_since.entry(inbox).or_insert(now);
        } else if let Some(since) = self.unread_since.remove(&inbox)
            && now.since(since) >= STALLS
        {
            self.stalled_until.insert(inbox.0, now);
        }
    }

    /// Whether a holder has left calls unread for long, at any time from `from` on.
    fn has_stalled(&self, holder: ProcessId, from: Time, now: Time) -> bool {
        let mut unread = self.unread_since.iter();
        unread.any(|((process, _), since)| *process == holder && now.since(*since) >= STALLS)
            || (self.stalled_until.get(&holder)).is_some_and(|until| *until >= from)
    }

    /// A call was put into an inbox.
    pub(crate) fn arrive(
        &mut self,
        now: Time,
        incarnations: &Incarnations,
        caller: ProcessId,
        call: CallId,
        holder: ProcessId,
    ) -> Result<(), Broken> {
        let mut own = self.turns.iter_mut().filter(|((by, _), _)| *by == caller);
        let found = own.find_map(|((_, role), turns)| {
            let turn = turns.iter_mut().find(|turn| turn.call == call)?;
            turn.holder = Some(holder);
            Some((role.clone(), turns))
        });
        let Some((role, turns)) = found else {
            return Ok(());
        };
        let holders = incarnations.holders_of(&role);
        let round = ROUNDS * holders.len();
        let all: Option<Vec<ProcessId>> =
            turns.iter().take(round).map(|turn| turn.holder).collect();
        let Some(got) = all.filter(|got| got.len() == round) else {
            return Ok(());
        };
        let first = turns.pop_front().expect("there are holders");
        let left_out = (holders.into_iter())
            .find(|holder| !got.contains(holder) && !self.has_stalled(*holder, first.made_at, now));
        let Some(left_out) = left_out else {
            return Ok(());
        };
        if !self.is_steady(first.made_at, now) || !self.is_whole(now, incarnations) {
            return Ok(());
        }
        let left_out = incarnations.name(left_out);
        let what = format!(
            "of {round} round-robin calls to {role:?} none went to {left_out}, although nothing had changed for a while"
        );
        Err(Broken::Command { what })
    }

    /// A call to one holder has ended.
    pub(crate) fn end(
        &mut self,
        now: Time,
        incarnations: &Incarnations,
        caller: ProcessId,
        call: CallId,
        single: SingleCall<'_>,
        answer: &Answer,
    ) -> Result<(), Broken> {
        let SingleCall { target, seen } = single;
        if self.refused.remove(&(caller, call)) || !seen {
            self.start_over(caller);
        }
        let Some(made_at) = self.made.remove(&(caller, call)) else {
            return Ok(());
        };
        let hasty =
            matches!(answer, Answer::TimedOut | Answer::NotSent) && now.since(made_at) < ARRIVES;
        let full = *answer == Answer::Refused(Refusal::Busy);
        if seen || hasty || full {
            return Ok(());
        }
        let held = match target {
            Target::Node(node, role) => {
                let mut holders = incarnations.holders_of(role).into_iter();
                holders.any(|holder| incarnations.node_of(holder) == *node)
            }
            Target::Any(role, _) | Target::Near { role, .. } => {
                !incarnations.holders_of(role).is_empty()
            }
        };
        if !held || !self.is_steady(made_at, now) || !self.is_whole(now, incarnations) {
            return Ok(());
        }
        Err(Broken::Unanswered {
            answer: answer.clone(),
        })
    }

    /// Whether nothing changed from one time to the other, and for a while before.
    fn is_steady(&self, from: Time, to: Time) -> bool {
        let felt = |unrest: &Lasting| unrest.from <= to && from < unrest.until;
        self.settled_at <= from && !self.unrest.iter().any(felt)
    }

    /// Whether working links connect all live nodes, by routes that are short enough.
    fn is_whole(&self, now: Time, incarnations: &Incarnations) -> bool {
        let dead = self.dead.iter();
        let dead = dead.filter(|(lasting, _)| lasting.from <= now && now < lasting.until);
        let dead: BTreeSet<Edge> = dead.map(|(_, edge)| *edge).collect();
        let up: Vec<Slot> = incarnations
            .up()
            .map(|process| incarnations.name(process).slot)
            .collect();
        let count = Slot::try_from(up.len()).expect("one at each place");
        let works = |&(a, b): &Edge| {
            let a = up[usize::from(a)];
            let b = up[usize::from(b)];
            !dead.contains(&(a, b)) && !dead.contains(&(b, a))
        };
        let pairs = (0..count).flat_map(|a| (a + 1..count).map(move |b| (a, b)));
        let pairs: Vec<Edge> = pairs.filter(works).collect();
        joins_all(count, &pairs)
    }
}
