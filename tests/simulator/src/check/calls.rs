//! Calls: each ends once and in time, and what the caller is told is what happened.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Answer, CallId, CallKind, InboxId, Refusal, ReplyTo, Target};
use rolecast_sim::internal::Clock;

use super::incarnations::{Incarnations, ProcessId};
use super::violation::{Broken, CallName, Violation};

/// A call that an engine accepted.
#[derive(Clone, Debug)]
pub struct Calling {
    /// Its number.
    pub call: CallId,
    /// The holder or holders that are called.
    pub to: Callee,
    /// When it is to end at the latest, by the caller's own clock.
    pub deadline: Time,
}

impl Calling {
    /// How much is sent, beyond what is sent as a multicast.
    pub(super) fn len_bytes(&self) -> usize {
        match &self.to {
            Callee::One { payload, .. } => payload.len(),
            Callee::All(_) => 0,
        }
    }
}

/// To whom a call goes.
#[derive(Clone, Debug)]
pub enum Callee {
    /// To one holder.
    One {
        /// How it is addressed.
        target: Target,
        /// What the holder is to do.
        kind: CallKind,
        /// What it is given.
        payload: Bytes,
    },
    /// To all holders in the sender's view, as a multicast.
    All(Vec<NodeId>),
}

/// A call that was put into an inbox.
#[derive(Clone, Debug)]
pub struct Called {
    /// Into which inbox.
    pub inbox: InboxId,
    /// Who made it.
    pub from: ReplyTo,
    /// Whether an answer is awaited.
    pub wants_reply: bool,
    /// What was delivered.
    pub payload: Bytes,
}

/// How one call, or one holder's part of a scatter-gather, ended for the caller.
#[derive(Clone, Debug)]
pub(crate) struct Answered {
    pub(crate) call: CallId,
    pub(crate) node: Option<NodeId>,
    pub(crate) answer: Answer,
    /// Whether the call ends with it.
    pub(crate) last: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Open,
    Ended(Answer),
    Cancelled,
}

#[derive(Debug)]
struct Call {
    to: Callee,
    deadline: Time,
    state: State,
    /// Whether it may run at several holders.
    is_idempotent: bool,
    /// The applications that have it, in the order in which they got it.
    seen: Vec<ProcessId>,
    /// What the applications said.
    replies: Vec<(ProcessId, Result<Bytes, Refusal>)>,
    /// Whose answers came (scatter-gather only).
    answered: BTreeMap<NodeId, Answer>,
}

/// All calls of a run.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    calls: BTreeMap<(ProcessId, CallId), Call>,
    open: BTreeSet<(ProcessId, CallId)>,
}

/// How late a call may end: timers of a driver are no finer than this.
const SLACK_US: u64 = 50_000;

/// A call to one holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SingleCall<'a> {
    pub(crate) target: &'a Target,
    /// Whether any program has received the call.
    pub(crate) seen: bool,
}

impl Calls {
    pub(crate) fn make(&mut self, process: ProcessId, calling: Calling) -> Result<(), Broken> {
        let Calling { call, to, deadline } = calling;
        let entry = Call {
            to,
            deadline,
            state: State::Open,
            is_idempotent: false,
            seen: Vec::new(),
            replies: Vec::new(),
            answered: BTreeMap::new(),
        };
        self.open.insert((process, call));
        match self.calls.insert((process, call), entry) {
            None => Ok(()),
            // While a unique role has no owner, the library repeats a call that no holder took.
            Some(Call {
                state: State::Ended(Answer::NotSent | Answer::Refused(Refusal::NotHolder)),
                ..
            }) => Ok(()),
            Some(_) => Err(Broken::CallReused {
                call: name(&Incarnations::default(), process, call),
            }),
        }
    }

    pub(crate) fn allow_copies(&mut self, process: ProcessId, call: CallId) {
        if let Some(entry) = self.calls.get_mut(&(process, call)) {
            entry.is_idempotent = true;
        }
    }

    pub(crate) fn cancel(&mut self, process: ProcessId, call: CallId) {
        if let Some(entry) = self.calls.get_mut(&(process, call))
            && entry.state == State::Open
        {
            entry.state = State::Cancelled;
            self.open.remove(&(process, call));
        }
    }

    /// A default timeout has started over, because the call's transfer advances.
    pub(crate) fn prolong(&mut self, process: ProcessId, call: CallId, deadline: Time) {
        if let Some(entry) = self.calls.get_mut(&(process, call)) {
            entry.deadline = deadline;
        }
    }

    /// A process ended, so its calls have no caller that waits.
    pub(crate) fn end_process(&mut self, process: ProcessId) {
        let own = (process, CallId(0))..=(process, CallId(u64::MAX));
        let open: Vec<_> = self.open.range(own).copied().collect();
        for key in open {
            self.cancel(key.0, key.1);
        }
    }

    pub(crate) fn deliver(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        called: &Called,
    ) -> Result<(), Broken> {
        let Called {
            inbox,
            from,
            wants_reply,
            payload,
        } = called;
        let (_, role) = incarnations.inbox(process, *inbox, || format!("{from:?}"))?;
        let nowhere = || Broken::CallFromNowhere {
            what: format!("{from:?}"),
        };
        let caller = incarnations.find(from.origin).ok_or_else(nowhere)?;
        let caller = incarnations.incarnation(caller).process;
        let entry = self
            .calls
            .get_mut(&(caller, from.call))
            .ok_or_else(nowhere)?;
        let call = name(incarnations, caller, from.call);
        let Callee::One {
            target,
            kind,
            payload: sent,
        } = &entry.to
        else {
            return Err(nowhere());
        };
        if sent != payload || *wants_reply != (*kind == CallKind::Request) {
            return Err(Broken::CallAltered { call });
        }
        if !is_addressed(incarnations, process, target, &role) {
            return Err(Broken::CallMisrouted { call });
        }
        if entry.seen.contains(&process) {
            return Err(Broken::CallTwice { call });
        }
        let first = entry
            .seen
            .iter()
            .find(|&&other| !entry.was_refused_by(other));
        if let Some(&first) = first.filter(|_| !entry.is_idempotent) {
            return Err(Broken::CallAtTwo {
                call,
                first: incarnations.name(first),
            });
        }
        if let State::Ended(answer @ (Answer::NotSent | Answer::Refused(_))) = &entry.state
            && !(entry.is_idempotent && *answer == Answer::Refused(Refusal::Dropped))
        {
            return Err(Broken::CallSeen {
                call,
                answer: answer.clone(),
            });
        }
        entry.seen.push(process);
        Ok(())
    }

    /// A scatter-gather's message was put into an inbox.
    pub(crate) fn deliver_gather(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        from: ReplyTo,
    ) -> Result<(), Broken> {
        let nowhere = || Broken::CallFromNowhere {
            what: format!("{from:?}"),
        };
        let caller = incarnations.find(from.origin).ok_or_else(nowhere)?;
        let caller = incarnations.incarnation(caller).process;
        let entry = self
            .calls
            .get_mut(&(caller, from.call))
            .ok_or_else(nowhere)?;
        let node = incarnations.node_of(process);
        if let Some(answer @ (Answer::NotSent | Answer::Refused(_))) = entry.answered.get(&node) {
            let call = name(incarnations, caller, from.call);
            return Err(Broken::CallSeen {
                call,
                answer: answer.clone(),
            });
        }
        entry.seen.push(process);
        Ok(())
    }

    /// A holder's application answers.
    pub(crate) fn reply(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        to: ReplyTo,
        answer: Result<Bytes, Refusal>,
    ) {
        let caller = incarnations
            .find(to.origin)
            .map(|incarnation| incarnations.incarnation(incarnation).process);
        if let Some(entry) = caller.and_then(|caller| self.calls.get_mut(&(caller, to.call))) {
            entry.replies.push((process, answer));
        }
    }

    /// A holder was told that the caller does not await its answer.
    pub(crate) fn told_cancelled(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        to: ReplyTo,
    ) -> Result<(), Broken> {
        let Some(incarnation) = incarnations.find(to.origin) else {
            return Err(Broken::CallFromNowhere {
                what: format!("{to:?}"),
            });
        };
        let caller = incarnations.incarnation(incarnation).process;
        let open = self.open.contains(&(caller, to.call));
        // After a holder renews its epoch, no caller awaits the requests that its earlier incarnation received.
        let holder = incarnations.incarnation_of(process);
        let excused = incarnations.is_blemished(incarnation)
            || incarnations.is_blemished(holder)
            || incarnations.has_renewed(process);
        if open && !excused {
            return Err(Broken::CancelledWrongly {
                call: name(incarnations, caller, to.call),
            });
        }
        Ok(())
    }

    /// Checks how a call ended for its caller. `resumed` is when the caller last came out of a pause; both times are by the caller's clock.
    pub(crate) fn answer(
        &mut self,
        incarnations: &Incarnations,
        now: Time,
        resumed: Time,
        process: ProcessId,
        answered: Answered,
    ) -> Result<(), Broken> {
        let Answered {
            call: id,
            node,
            answer,
            last,
        } = answered;
        let call = name(incarnations, process, id);
        let Some(entry) = self.calls.get_mut(&(process, id)) else {
            return Err(Broken::AnsweredAfterEnd { call, answer });
        };
        if entry.state != State::Open {
            return Err(Broken::AnsweredAfterEnd { call, answer });
        }
        let latest = entry.deadline.max(resumed).as_micros() + SLACK_US;
        if now.as_micros() > latest {
            return Err(Broken::CallLate {
                call,
                deadline: entry.deadline,
            });
        }
        if answer == Answer::TimedOut && now < entry.deadline {
            return Err(Broken::CallEarly {
                call,
                deadline: entry.deadline,
            });
        }
        entry.check_answer(incarnations, call, node, &answer)?;
        let ends = match &entry.to {
            Callee::One { .. } => last,
            Callee::All(members) => {
                let fresh =
                    node.is_none_or(|node| entry.answered.insert(node, answer.clone()).is_none());
                let complete = entry.answered.len() == members.len();
                if !fresh || last != complete {
                    return Err(Broken::GatherIncomplete {
                        call,
                        answered: entry.answered.len(),
                        members: members.len(),
                    });
                }
                complete
            }
        };
        if !ends {
            return if matches!(entry.to, Callee::One { .. }) {
                Err(Broken::AnswerUnfit { call, answer })
            } else {
                Ok(())
            };
        }
        entry.state = State::Ended(answer);
        self.open.remove(&(process, id));
        Ok(())
    }

    /// A call that should have ended by `now`.
    pub(crate) fn overdue(
        &self,
        incarnations: &Incarnations,
        clocks: &[Clock],
        now: Time,
    ) -> Option<Violation> {
        self.open.iter().find_map(|key| {
            let deadline = self.calls[key].deadline;
            let shown = clocks[key.0.0 as usize].at(now);
            let late = shown.as_micros() > deadline.as_micros() + SLACK_US;
            (late && incarnations.is_core(key.0)).then(|| Violation {
                at: now,
                node: incarnations.name(key.0),
                broken: Broken::CallLate {
                    call: name(incarnations, key.0, key.1),
                    deadline,
                },
            })
        })
    }

    /// The target of a call to one holder, and whether any program has received the call.
    pub(crate) fn one(&self, process: ProcessId, call: CallId) -> Option<SingleCall<'_>> {
        let call = self.calls.get(&(process, call))?;
        match &call.to {
            Callee::One { target, .. } => Some(SingleCall {
                target,
                seen: !call.seen.is_empty(),
            }),
            Callee::All(_) => None,
        }
    }

    /// Whether the last program that received the call has not answered it.
    pub(crate) fn is_left_lying(&self, process: ProcessId, call: CallId) -> bool {
        let call = self.calls.get(&(process, call));
        let has_it = call.and_then(|call| Some((call, call.seen.last()?)));
        has_it.is_some_and(|(call, holder)| call.replies.iter().all(|(by, _)| by != holder))
    }

    /// Whether a program refused this call as busy, as opposed to its node refusing it for a full inbox.
    pub(crate) fn met_busy_program(&self, process: ProcessId, call: CallId) -> bool {
        let replies = self.calls.get(&(process, call)).map(|call| &call.replies);
        let mut replies = replies.into_iter().flatten();
        replies.any(|(_, answer)| *answer == Err(Refusal::Busy))
    }

    /// How many calls have not ended.
    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }
}

impl Call {
    /// Whether a process refused the call without acting on it; a program that dropped the call may have acted.
    fn was_refused_by(&self, process: ProcessId) -> bool {
        let undone =
            |answer: &Result<_, Refusal>| matches!(answer, Err(Refusal::Busy | Refusal::NotHolder));
        let mut replies = self.replies.iter();
        replies.any(|(who, answer)| *who == process && undone(answer))
    }

    /// Checks that this kind of call can get this answer from this node.
    fn check_fit(
        &self,
        call: CallName,
        node: Option<NodeId>,
        answer: &Answer,
    ) -> Result<(), Broken> {
        let unfit = || {
            Err(Broken::AnswerUnfit {
                call,
                answer: answer.clone(),
            })
        };
        match &self.to {
            Callee::One {
                target: Target::Node(to, _),
                ..
            } if node.is_some_and(|n| n != *to) => {
                return unfit();
            }
            Callee::One { kind, .. } => {
                if matches!(
                    (kind, answer),
                    (CallKind::OneWay, Answer::Reply(_)) | (CallKind::Request, Answer::Taken)
                ) {
                    return unfit();
                }
            }
            Callee::All(members) => {
                let member = match node {
                    Some(node) => members.contains(&node),
                    None => members.is_empty(),
                };
                if !member || matches!(answer, Answer::Taken) {
                    return unfit();
                }
            }
        }
        Ok(())
    }

    fn check_answer(
        &self,
        incarnations: &Incarnations,
        call: CallName,
        node: Option<NodeId>,
        answer: &Answer,
    ) -> Result<(), Broken> {
        self.check_fit(call, node, answer)?;
        let gather = matches!(self.to, Callee::All(_));
        let at_node = |process: &&ProcessId| node == Some(incarnations.node_of(**process));
        match answer {
            Answer::Taken if self.seen.iter().find(at_node).is_none() => Err(Broken::CallUnseen {
                call,
                answer: answer.clone(),
            }),
            Answer::Reply(payload) => {
                let given = self.replies.iter().any(|(who, said)| {
                    at_node(&who) && said.as_ref().is_ok_and(|said| said == payload)
                });
                if given {
                    Ok(())
                } else {
                    Err(Broken::AnswerForged {
                        call,
                        answer: answer.clone(),
                    })
                }
            }
            Answer::Refused(Refusal::Dropped) => {
                let given = self
                    .replies
                    .iter()
                    .any(|(who, said)| at_node(&who) && *said == Err(Refusal::Dropped));
                if given {
                    Ok(())
                } else {
                    Err(Broken::AnswerForged {
                        call,
                        answer: answer.clone(),
                    })
                }
            }
            Answer::NotSent | Answer::Refused(_) => {
                let seen = self.seen.iter().find(|process| {
                    let part = !gather || at_node(process);
                    part && !self.was_refused_by(**process)
                });
                match seen {
                    None => Ok(()),
                    Some(_) => Err(Broken::CallSeen {
                        call,
                        answer: answer.clone(),
                    }),
                }
            }
            Answer::Taken | Answer::Unknown | Answer::TimedOut => Ok(()),
        }
    }
}

fn is_addressed(
    incarnations: &Incarnations,
    process: ProcessId,
    target: &Target,
    role: &RoleName,
) -> bool {
    let (wanted, node) = match target {
        Target::Any(wanted, _) | Target::Near { role: wanted, .. } => (wanted, None),
        Target::Node(node, wanted) => (wanted, Some(*node)),
    };
    // A call to a scoped role arrives in the inbox of the base role, at a node in that place.
    let holds = if wanted.is_narrowed() {
        wanted.base() == *role && incarnations.seat_of(process, wanted).is_some()
    } else {
        wanted == role
    };
    holds && node.is_none_or(|node| incarnations.node_of(process) == node)
}

fn name(incarnations: &Incarnations, caller: ProcessId, call: CallId) -> CallName {
    CallName {
        caller: incarnations.name(caller),
        call,
    }
}
