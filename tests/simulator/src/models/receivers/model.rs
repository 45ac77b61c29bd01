//! What the manual promises about slow receivers, as rules over a history.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::ops::RangeInclusive;
use std::time::Duration;

use rolecast::{
    CutShort, Gap, HolderOutcome, Loss, NoAnswer, NodeId, NotSent, Outcome, Refusal, SendError,
    SlowReceivers, Unknown,
};
use rolecast_sim::{millis, secs};

use super::history::{Awaited, History, Item, Reading, Send, SendResult};
use super::programs::{ANSWER_TIMEOUT, KEYS, SEND_TIMEOUT};
use super::{Ending, Habit, Kind, Load, Method, Plan, Reader, SENDER};
use crate::models::lan::{NEVER, SLACK};

/// A receiver that has read nothing for this long may be left behind.
const STUCK_AFTER: Duration = secs(10);
/// A wait without a timeout of its own ends when nothing was read for this long.
const GIVES_UP_AFTER: Duration = secs(30);
/// How long a sender takes to notice what a receiver does.
const NOTICED_WITHIN: Duration = secs(2);
/// How long the traffic takes to fill what a stalled receiver has room for.
const FILLS_WITHIN: Duration = secs(6);

struct Checker<'a> {
    plan: &'a Plan,
    history: &'a History,
    nodes: &'a [NodeId],
    views: Vec<View<'a>>,
}

/// One reader, and what it has got.
struct View<'a> {
    number: usize,
    reader: &'a Reader,
    reading: &'a Reading,
    /// For each message that it has got, the index of the item.
    got: BTreeMap<usize, usize>,
    /// Its reports of losses, each with the index of the item.
    reports: Vec<(usize, &'a Loss, Option<usize>)>,
    /// When it has quit, or its node has begun to end.
    ended_at: Duration,
}

pub(super) fn check(plan: &Plan, history: &History, nodes: &[NodeId]) {
    let views = (0..plan.readers.len()).map(|number| View::new(plan, history, number));
    let checker = Checker {
        plan,
        history,
        nodes,
        views: views.collect(),
    };
    for view in &checker.views {
        checker.check_items(view);
        for (index, send) in history.sends.iter().enumerate() {
            if view.is_owed(send) {
                checker.check_delivery(view, index, send);
            }
        }
        checker.check_last_values(view);
    }
    for (index, send) in history.sends.iter().enumerate() {
        checker.check_result(index, send);
        if let Some(receipt) = &send.receipt {
            checker.check_receipt(index, send, receipt);
        }
        checker.check_answers(index, send);
    }
}

impl Checker<'_> {
    /// Messages come once and in order, and every report has a cause and names no message that came.
    fn check_items(&self, view: &View<'_>) {
        let sends = &self.history.sends;
        let mut last = BTreeMap::new();
        for (at, item) in &view.reading.items {
            let evidence = (view.number, at, item);
            match item {
                Item::Message { index, id } => {
                    let send = &sends[*index];
                    let is_in_order = last.insert(send.role, index) < Some(index);
                    self.require(is_in_order, "a message is repeated or overtaken", &evidence);
                    let is_sent = match &send.result {
                        SendResult::Sent | SendResult::Unknown => true,
                        SendResult::Full => false,
                        SendResult::Failed(error) => error.may_have_arrived(),
                    };
                    self.require(
                        is_sent && view.takes(send),
                        "a wrong message arrives",
                        &(evidence, send),
                    );
                    let has_its_id = send.id.is_none_or(|own| own == *id);
                    self.require(has_its_id, "a receipt has another id", &(evidence, send));
                }
                Item::Loss { loss, .. } => {
                    let is_cut_short = matches!(loss, Loss::Payload { .. })
                        && sends.iter().any(|send| {
                            matches!(send.result, SendResult::Failed(SendError::CutShort(_)))
                        });
                    let has_cause = is_cut_short
                        || *at >= self.history.sender_ended_at
                        || self.may_lose_until(view).is_some();
                    self.require(has_cause, "a report has no cause", &evidence);
                }
            }
        }
        for &(_, loss, role) in &view.reports {
            let Some(numbers) = numbers_in(loss).filter(|_| view.reader.kind != Kind::Observer)
            else {
                continue;
            };
            for send in view.got.keys().map(|index| &sends[*index]) {
                let is_named = role == Some(send.role)
                    && send.number.is_some_and(|number| numbers.contains(&number));
                // The numbers of a role start over when its flow has ended.
                let holds = !is_named || self.plan.load == Load::Names;
                self.require(
                    holds,
                    "a report names a message that came",
                    &(view.number, loss, send),
                );
            }
        }
    }

    /// A message that a reader is owed comes in time, or its loss is both necessary and reported.
    fn check_delivery(&self, view: &View<'_>, index: usize, send: &Send) {
        let evidence = (view.number, index, send);
        let sender_ended_at = self.history.sender_ended_at;
        let due_at = self.due_at(view, send);
        if let Some(at) = view.got_at(index) {
            let holds = at <= due_at || due_at > sender_ended_at;
            return self.require(holds, "a message is late", &(at, due_at, evidence));
        }
        // A subscription leaves out a request whose sender has stopped waiting.
        if send.method == Method::RequestAll {
            return;
        }
        let later = view
            .got
            .range(index..)
            .find(|(other, _)| self.history.sends[**other].role == send.role);
        if later.is_none() && view.ended_at < NEVER {
            return;
        }
        let is_at_survivor = |other: &View<'_>| {
            other.reader.place != SENDER
                && other.reader.kind != Kind::Observer
                && other.got.contains_key(&index)
        };
        let is_in_doubt = later.is_none() && !self.history.has_sent_all;
        if is_in_doubt && !self.views.iter().any(is_at_survivor) {
            return;
        }
        let is_necessary = self
            .may_lose_until(view)
            .is_some_and(|until| send.began_at < until);
        // The holders agree on what a sender that has failed has sent, but not with observers.
        let is_exempt = is_in_doubt && view.reader.kind == Kind::Observer;
        self.require(
            is_necessary || is_exempt,
            "a message is lost without need",
            &evidence,
        );
        let is_silent = is_exempt || is_in_doubt && self.plan.policy == SlowReceivers::KeepLast;
        let before = later.map_or(usize::MAX, |(_, item)| *item);
        let covers = |&(item, loss, role): &(usize, &Loss, Option<usize>)| {
            let is_of_role = role.is_none_or(|role| role == send.role) || !view.reader.is_pattern;
            match numbers_in(loss).zip(send.number) {
                Some((numbers, number)) => is_of_role && item < before && numbers.contains(&number),
                // A report without numbers stands for everything since the last one.
                None => is_of_role || matches!(loss, Loss::PassedOver { .. }),
            }
        };
        let is_reported = view.reports.iter().any(covers);
        self.require(
            is_reported || is_silent,
            "a loss is not reported",
            &(evidence, &view.reports),
        );
    }

    /// Under `KeepLast`, a holder gets the last message of each key.
    fn check_last_values(&self, view: &View<'_>) {
        if self.plan.policy != SlowReceivers::KeepLast
            || self.plan.load == Load::Names
            || self.plan.ending != Ending::Stays
            || view.reader.kind == Kind::Observer
            || view.ended_at < NEVER
        {
            return;
        }
        let sends = self.history.sends.iter().enumerate();
        let owed = sends.filter(|(_, send)| view.is_owed(send));
        let last =
            BTreeMap::from_iter(owed.map(|(index, send)| ((send.role, index % KEYS), index)));
        for index in last.values() {
            self.require(
                view.got.contains_key(index),
                "the last value of a key is lost",
                &(view.number, index),
            );
        }
    }

    /// A send waits as long as its policy says, and fails only for a receiver that does not read.
    fn check_result(&self, index: usize, send: &Send) {
        if send.returned_at >= self.history.sender_ended_at && self.plan.ending != Ending::Stays {
            return;
        }
        let evidence = (index, send);
        let waited = send.returned_at.saturating_sub(send.began_at);
        let is_large = matches!(send.method, Method::Large | Method::Reader);
        let limit = match (send.method, self.plan.policy) {
            (Method::TrySend, _) => Some(Duration::ZERO),
            (Method::WithTimeout | Method::Impatient | Method::CancelledRequestAll, _) => {
                Some(SEND_TIMEOUT)
            }
            (Method::RequestAll, _) => Some(ANSWER_TIMEOUT),
            (_, SlowReceivers::Wait { deadline }) => deadline,
            _ => None,
        };
        let room_at = self.released_at(send);
        let is_in_time = send.returned_at <= room_at + NOTICED_WITHIN
            && limit.is_none_or(|limit| waited <= limit + SLACK || is_large);
        self.require(is_in_time, "a send waits too long", &(room_at, evidence));
        if self.leaves_stuck_behind() {
            let idle = self.idle_during(send.began_at..send.returned_at, |_| true);
            self.require(
                idle <= GIVES_UP_AFTER + 2 * NOTICED_WITHIN,
                "a send does not give up",
                &evidence,
            );
        }
        let idle = self.idle_during(send.began_at..send.returned_at, |view| view.takes(send));
        let has_waited_for_cause = room_at > send.began_at;
        let has_cause = match &send.result {
            SendResult::Sent | SendResult::Unknown => true,
            SendResult::Full => {
                let earlier = &self.history.sends[..index];
                let is_open = earlier
                    .iter()
                    .any(|own| own.role == send.role && own.result == SendResult::Sent);
                has_waited_for_cause || !is_open
            }
            SendResult::Failed(
                SendError::NotSent(NotSent::TimedOut) | SendError::CutShort(CutShort::TimedOut),
            ) => {
                let has_expired = match limit {
                    Some(limit) => waited + SLACK >= limit,
                    None => self.leaves_stuck_behind() && idle + NOTICED_WITHIN >= GIVES_UP_AFTER,
                };
                has_expired && has_waited_for_cause
            }
            SendResult::Failed(SendError::Unknown(Unknown::TimedOut)) => {
                send.method == Method::RequestAll && has_waited_for_cause
            }
            SendResult::Failed(SendError::NotSent(NotSent::NoHolder { .. })) => {
                !self.views.iter().any(|view| {
                    view.is_owed_if_sent(send)
                        && view.ended_at > send.began_at
                        && view.reader.kind != Kind::Observer
                })
            }
            SendResult::Failed(SendError::NotSent(NotSent::StuckHolder { .. })) => {
                self.plan.policy == SlowReceivers::KeepLast && has_waited_for_cause
            }
            SendResult::Failed(_) => false,
        };
        self.require(has_cause, "a send fails without a cause", &evidence);
    }

    /// A receipt comes in time, and says of each node what its programs have done.
    fn check_receipt(&self, index: usize, send: &Send, receipt: &Awaited) {
        let evidence = (index, send);
        let outcome = match &receipt.outcome {
            Ok(outcome) => outcome,
            Err(Unknown::TimedOut) => {
                let idle =
                    self.idle_during(receipt.asked_at..receipt.known_at, |view| view.takes(send));
                let holds = self.leaves_stuck_behind()
                    && idle + NOTICED_WITHIN >= GIVES_UP_AFTER
                    && !self.has_healthy_holder(send);
                return self.require(holds, "a receipt times out without a cause", &evidence);
            }
            Err(_) => {
                let holds = receipt.known_at >= self.history.sender_ended_at;
                return self.require(holds, "a receipt fails without a cause", &evidence);
            }
        };
        if self.plan.policy != SlowReceivers::KeepLast {
            let due_at = self.settled_at(send, receipt.asked_at) + NOTICED_WITHIN;
            self.require(
                receipt.known_at <= due_at,
                "a receipt is late",
                &(due_at, evidence),
            );
        }
        for (place, node) in self.nodes.iter().enumerate() {
            let here = self.views.iter().filter(|view| view.reader.place == place);
            let mut awaited = here
                .clone()
                .filter(|view| view.reader.is_awaited() && view.is_owed(send));
            let holds = match outcome_at(outcome, *node) {
                Some(HolderOutcome::Acknowledged) => awaited.all(|view| {
                    view.got_at(index).is_some_and(|at| at <= receipt.known_at)
                        || view.ended_at <= receipt.known_at
                }),
                Some(_) => here.clone().any(|view| {
                    view.reader.is_awaited()
                        && view.reader.trouble.start < receipt.known_at
                        && send.began_at < view.reader.trouble.end + NOTICED_WITHIN
                        || view.ended_at < receipt.known_at
                }),
                None => awaited.all(|view| view.ended_at < receipt.known_at),
            };
            self.require(holds, "a receipt is wrong about a node", &(place, evidence));
            let Some(of_holders) = &receipt.of_holders else {
                continue;
            };
            let told = of_holders.iter().filter(|(holder, _)| holder == node);
            let told = Vec::from_iter(told.map(|(_, how)| *how == HolderOutcome::Acknowledged));
            let listed = outcome_at(outcome, *node).map(|how| how == HolderOutcome::Acknowledged);
            self.require(
                told == Vec::from_iter(listed),
                "the outcomes differ from the receipt",
                &(place, evidence),
            );
        }
    }

    /// A request to all has one answer for each holder, which is an error only if that holder has not kept up.
    fn check_answers(&self, index: usize, send: &Send) {
        let Some((answers, at)) = send
            .answers
            .as_ref()
            .filter(|(_, at)| *at < self.history.sender_ended_at)
        else {
            return;
        };
        let evidence = (index, send);
        self.require(
            *at <= send.began_at + ANSWER_TIMEOUT + SLACK,
            "the answers are late",
            &evidence,
        );
        for (place, node) in self.nodes.iter().enumerate() {
            let asked = Vec::from_iter(self.views.iter().filter(|view| {
                view.reader.place == place && view.is_owed(send) && view.ended_at > *at
            }));
            let has_run = |view: &&View<'_>| view.got.contains_key(&index);
            let is_disturbed = self.released_at(send) > send.began_at
                || self.views.iter().any(|view| {
                    view.reader.place == place && view.is_troubled_during(send.began_at, *at)
                });
            let own = Vec::from_iter(answers.iter().filter(|answer| answer.node == *node));
            let holds = match own[..] {
                [] => asked.is_empty(),
                [answer] => match answer.result {
                    Ok(_) => asked.iter().all(has_run),
                    Err(NoAnswer::Refused(Refusal::Busy)) if asked.len() == 1 => {
                        is_disturbed && !has_run(&asked[0])
                    }
                    Err(_) => is_disturbed,
                },
                _ => false,
            };
            self.require(holds, "the answer of a node is wrong", &(place, evidence));
        }
    }

    /// Until when the sends may begin that a reader misses; `None` if it may miss none.
    fn may_lose_until(&self, view: &View<'_>) -> Option<Duration> {
        let reader = view.reader;
        if !reader.is_awaited() && self.plan.load != Load::Window {
            // A burst can fill its buffer at once.
            return Some(NEVER);
        }
        let may_be_skipped = |reader: &Reader| match self.plan.policy {
            _ if reader.is_healthy() => false,
            _ if !reader.is_awaited() => true,
            SlowReceivers::Wait { .. } => false,
            SlowReceivers::WaitUnlessStuck => {
                let has_rival = self
                    .plan
                    .readers
                    .iter()
                    .filter(|own| own.kind != Kind::Observer)
                    .count()
                    > 1;
                has_rival
                    && reader.habit != Habit::Crawls
                    && reader.trouble.end >= reader.trouble.start + STUCK_AFTER
            }
            _ => true,
        };
        // A node that was left behind as a whole has to be readmitted for a reader that opens there.
        let mut siblings = self
            .plan
            .readers
            .iter()
            .filter(|own| own.place == reader.place && own.is_awaited());
        let is_node_skipped = siblings.any(may_be_skipped);
        if may_be_skipped(reader) {
            Some(reader.trouble.end + NOTICED_WITHIN)
        } else if is_node_skipped && !reader.opens_at.is_zero() {
            Some(view.reading.announced_at + NOTICED_WITHIN)
        } else {
            None
        }
    }

    /// When a reader must have a message.
    fn due_at(&self, view: &View<'_>, send: &Send) -> Duration {
        // A message that fills the window of a receiver which is stuck already waits until the sender next looks.
        let is_troubled = |view: &View<'_>| view.reader.trouble.contains(&send.began_at);
        let delay = if self.views.iter().any(is_troubled) {
            NOTICED_WITHIN
        } else {
            millis(500)
        };
        let mut at = self.released_at(send) + delay;
        // In total order, an observer shares its node's feed, and no receiver is left behind for an observer's sake.
        if self.plan.load == Load::TotalOrder && view.reader.kind == Kind::Observer {
            for other in &self.plan.readers {
                let is_neighbour = other.place == view.reader.place && other.is_awaited();
                if is_neighbour && other.trouble.start <= at {
                    at = at.max(other.trouble.end + NOTICED_WITHIN);
                }
            }
        }
        let trouble = &view.reader.trouble;
        if trouble.start <= at {
            at.max(trouble.end + NOTICED_WITHIN)
        } else {
            at
        }
    }

    /// When no receiver holds a message back any more.
    fn released_at(&self, send: &Send) -> Duration {
        self.after_waits(send, send.began_at, |start| start + FILLS_WITHIN)
    }

    /// When no receiver holds back a receipt that the sender awaits from this time on.
    fn settled_at(&self, send: &Send, asked_at: Duration) -> Duration {
        if self.leaves_stuck_behind() {
            self.after_waits(send, self.released_at(send).max(asked_at), |start| {
                start.max(asked_at) + FILLS_WITHIN
            })
        } else {
            self.plan.calm_at().max(asked_at)
        }
    }

    /// Adds to a time the waits for receivers that do not keep up. `noticed_at` gives the time from which a stall counts.
    fn after_waits(
        &self,
        send: &Send,
        from: Duration,
        noticed_at: impl Fn(Duration) -> Duration,
    ) -> Duration {
        let mut troubled = Vec::from_iter(
            self.plan
                .readers
                .iter()
                .filter(|reader| reader.is_awaited() && !reader.is_healthy()),
        );
        troubled.sort_by_key(|reader| reader.trouble.start);
        let patience = match self.plan.policy {
            SlowReceivers::WaitUnlessStuck if self.has_healthy_holder(send) => STUCK_AFTER,
            SlowReceivers::Evict { after } => after,
            SlowReceivers::KeepLast if self.plan.load == Load::Window => return from,
            _ => NEVER,
        };
        let mut at = from;
        let mut earlier_end = Duration::ZERO;
        for reader in troubled {
            let start = reader.trouble.start;
            let skipped_at = noticed_at(start.max(earlier_end)) + patience;
            let is_skipped = reader.habit != Habit::Crawls;
            let end = if is_skipped {
                reader.trouble.end.min(skipped_at)
            } else {
                reader.trouble.end
            };
            let end = end + NOTICED_WITHIN / 2;
            if start <= at + millis(500) {
                at = at.max(end);
            }
            earlier_end = earlier_end.max(end);
        }
        at
    }

    /// Whether enough nodes keep reading a message's role, so that a stuck one can be left behind.
    fn has_healthy_holder(&self, send: &Send) -> bool {
        let healthy = self.views.iter().filter(|view| {
            view.reader.is_healthy()
                && view.reader.kind != Kind::Observer
                && view.is_addressed(send)
                && view.reading.announced_at + NOTICED_WITHIN <= send.began_at.max(NOTICED_WITHIN)
        });
        BTreeSet::from_iter(healthy.map(|view| view.reader.place)).len() >= self.plan.k_safe.into()
    }

    /// For how long before the end of a wait none of these readers has read anything, if the sender waits for them.
    fn idle_during(&self, wait: Range<Duration>, counts: impl Fn(&View<'_>) -> bool) -> Duration {
        let awaited = self
            .views
            .iter()
            .filter(|view| view.reader.is_awaited() && counts(view));
        let items = awaited.filter_map(|view| {
            let items = &view.reading.items;
            items[..items.partition_point(|(at, _)| *at + SLACK < wait.end)].last()
        });
        wait.end
            .saturating_sub(items.map(|(at, _)| *at).fold(wait.start, Duration::max))
    }

    fn leaves_stuck_behind(&self) -> bool {
        self.plan.policy == SlowReceivers::WaitUnlessStuck
    }

    #[track_caller]
    fn require(&self, holds: bool, breach: &str, evidence: &dyn Debug) {
        assert!(holds, "{breach}: {evidence:?} in {:?}", self.plan);
    }
}

impl<'a> View<'a> {
    fn new(plan: &'a Plan, history: &'a History, number: usize) -> Self {
        let reader = &plan.readers[number];
        let reading = &history.readings[number];
        let mut view = View {
            number,
            reader,
            reading,
            got: BTreeMap::new(),
            reports: Vec::new(),
            ended_at: reader.quits_at(),
        };
        if reader.place == SENDER {
            view.ended_at = view.ended_at.min(history.sender_ended_at);
        }
        for (position, (_, item)) in reading.items.iter().enumerate() {
            match item {
                Item::Message { index, .. } => _ = view.got.insert(*index, position),
                Item::Loss { loss, role } => view.reports.push((position, loss, *role)),
            }
        }
        view
    }

    fn is_addressed(&self, send: &Send) -> bool {
        self.reader.is_pattern || send.role == 0
    }

    /// Patterns and observers get no requests.
    fn takes(&self, send: &Send) -> bool {
        let is_request = matches!(
            send.method,
            Method::RequestAll | Method::CancelledRequestAll
        );
        let takes_requests = !self.reader.is_pattern && self.reader.kind != Kind::Observer;
        self.is_addressed(send) && (takes_requests || !is_request)
    }

    fn is_owed_if_sent(&self, send: &Send) -> bool {
        self.takes(send) && self.reading.announced_at < send.began_at
    }

    fn is_owed(&self, send: &Send) -> bool {
        send.result == SendResult::Sent && self.is_owed_if_sent(send)
    }

    fn got_at(&self, index: usize) -> Option<Duration> {
        Some(self.reading.items[*self.got.get(&index)?].0)
    }

    fn is_troubled_during(&self, from: Duration, until: Duration) -> bool {
        let trouble = &self.reader.trouble;
        trouble.start <= until && from < trouble.end + NOTICED_WITHIN
    }
}

/// The sequence numbers or positions that a report names.
fn numbers_in(loss: &Loss) -> Option<RangeInclusive<u64>> {
    match loss {
        Loss::Lagged(lagged) => Some(lagged.first.0..=lagged.last.0),
        Loss::Gap(Gap::Range { first, last, .. }) => Some(first.0..=last.0),
        Loss::Missed(positions) => Some(positions.start..=positions.end - 1),
        _ => None,
    }
}

/// The list of a receipt in which a node is.
fn outcome_at(outcome: &Outcome, node: NodeId) -> Option<HolderOutcome> {
    let lists = [
        (&outcome.acknowledged_by, HolderOutcome::Acknowledged),
        (&outcome.lost, HolderOutcome::Unregistered),
        (&outcome.evicted, HolderOutcome::Evicted),
        (&outcome.superseded, HolderOutcome::Superseded),
        (&outcome.skipped, HolderOutcome::Skipped),
    ];
    let mut found = lists.into_iter().filter(|(list, _)| list.contains(&node));
    let first = found.next().map(|(_, how)| how);
    assert!(
        found.next().is_none(),
        "a receipt lists {node} twice: {outcome:?}"
    );
    first
}
