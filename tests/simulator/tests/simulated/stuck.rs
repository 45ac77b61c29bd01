//! The default rule for slow receivers, on a random mix of quick, slow and stuck ones.
//!
//! Senders wait for a receiver that advances. One that reads nothing for 10 s is left behind, but only if another one waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{
    Limits, Loss, NoAnswer, Node, NotSent, Outcome, Receipt, Refusal, SendError, Subscription,
    Unknown,
};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

const ROLE: &str = "orders:new";
const WINDOW_BYTES: usize = 192 << 10;
/// By then, every receiver reads quickly.
const RECOVERED: Duration = Duration::from_secs(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    Quick,
    /// It subscribes when the sender has begun to wait.
    Late,
    /// It needs this long for each message, so a batch takes minutes.
    Slow(Duration),
    /// It reads nothing for this long.
    Stuck(Duration),
}

#[derive(Debug)]
struct Receiver {
    place: usize,
    name: &'static str,
    pace: Pace,
}

#[derive(Debug)]
struct Plan {
    receivers: Vec<Receiver>,
    message_bytes: usize,
    observer: Option<usize>,
    /// Whether the sender crashes as soon as it has gone on after a long wait.
    crashes: bool,
}

/// What a receiver has read: the numbers of messages, and losses.
type Log = Arc<Mutex<Vec<Result<u64, Loss>>>>;

struct Send {
    waited: Duration,
    result: Result<Receipt, SendError>,
}

impl Plan {
    fn draw(sim: &Sim) -> Plan {
        let mut paces = vec![Pace::Stuck(secs([20, 45][sim.below(2)]))];
        let others = [
            Pace::Quick,
            Pace::Quick,
            Pace::Late,
            Pace::Slow(secs(7)),
            Pace::Stuck(secs(25)),
            Pace::Stuck(secs(45)),
        ];
        paces.extend((0..sim.below(3)).map(|_| others[sim.below(others.len())]));
        let receivers = paces.into_iter().map(|pace| Receiver {
            place: sim.below(3),
            name: [ROLE, ROLE, "orders:*"][sim.below(3)],
            pace,
        });
        Plan {
            receivers: receivers.collect(),
            // In batches; so many large payloads that no further one may begin; larger than the window.
            message_bytes: [2_000, 9_000, 300_000][sim.seed() as usize % 3],
            observer: (sim.below(3) == 0).then(|| sim.below(3)),
            crashes: sim.below(4) == 0,
        }
    }

    fn paces(&self) -> impl Iterator<Item = Pace> {
        self.receivers.iter().map(|receiver| receiver.pace)
    }

    /// Whether no receiver reads before a send times out.
    fn nobody_reads(&self) -> bool {
        self.paces().all(|pace| pace > Pace::Stuck(secs(30)))
    }

    /// Whether a receiver is stuck at a time when another one reads.
    fn may_be_left_behind(&self, pace: Pace) -> bool {
        matches!(pace, Pace::Stuck(_)) && self.paces().any(|other| other < pace)
    }
}

async fn start(sim: &Sim, count: usize) -> Vec<Node> {
    let limits = Limits {
        flow_window_bytes: WINDOW_BYTES,
        large_bytes_min: 8 << 10,
        ..Limits::default()
    };
    let mut mesh = Vec::new();
    for _ in 0..count {
        mesh.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    sim.meet(&mesh).await;
    mesh
}

async fn subscribe(node: &Node, name: &str) -> Subscription {
    let subscription = node.subscribe(name).await.unwrap();
    subscription.announced().await.unwrap();
    subscription
}

async fn read(sim: Sim, mut subscription: Subscription, pace: Pace, log: Log) {
    let recovered = sim.now() + RECOVERED;
    if let Pace::Stuck(time) = pace {
        sim.sleep(time).await;
    }
    while let Some(item) = subscription.next().await {
        let number = |payload: &[u8]| u64::from_be_bytes(*payload.first_chunk().unwrap());
        let item = item.map(|message| number(message.payload()));
        log.lock().unwrap().push(item);
        if let Pace::Slow(time) = pace
            && sim.now() < recovered
        {
            sim.sleep(time).await;
        }
    }
}

async fn start_receivers(sim: &Sim, mesh: &[Node], plan: &Plan) -> Vec<Log> {
    let mut subscriptions = Vec::new();
    for Receiver { place, name, pace } in &plan.receivers {
        subscriptions.push(match pace {
            Pace::Late => None,
            _ => Some(subscribe(&mesh[*place], name).await),
        });
    }
    if let Some(place) = plan.observer {
        let observer = mesh[place].subscribe(ROLE).observe().await.unwrap();
        let reading = read(sim.clone(), observer, Pace::Quick, Log::default());
        sim.spawn(place, reading);
    }
    let receivers = plan.receivers.iter().zip(subscriptions);
    let logs = receivers.map(|(&Receiver { place, name, pace }, subscription)| {
        let log = Log::default();
        let own = Arc::clone(&log);
        let clock = sim.clone();
        let node = mesh[place].clone();
        sim.spawn(place, async move {
            let subscription = if let Some(subscription) = subscription {
                subscription
            } else {
                clock.sleep(secs(5)).await;
                subscribe(&node, name).await
            };
            read(clock, subscription, pace, own).await;
        });
        log
    });
    logs.collect()
}

async fn send(sim: &Sim, node: &Node, number: usize, bytes: usize) -> Send {
    let mut payload = vec![0; bytes];
    payload[..8].copy_from_slice(&(number as u64).to_be_bytes());
    let began = sim.now();
    let result = node.channel(ROLE).multicast(payload).await;
    let waited = sim.now() - began;
    Send { waited, result }
}

fn check_waits(plan: &Plan, sends: &[Send]) {
    let least_stuck = plan.paces().min().unwrap();
    let has_slow = plan.paces().any(|pace| matches!(pace, Pace::Slow(_)));
    let mut failures = 0;
    for Send { waited, result } in sends {
        if let Err(error) = result {
            failures += 1;
            let is_cut_short = plan.message_bytes > WINDOW_BYTES;
            let is_not_sent = *error == SendError::NotSent(NotSent::TimedOut);
            assert!(is_not_sent || is_cut_short, "{error:?} in {plan:?}");
            assert!(
                (secs(30)..secs(36)).contains(waited),
                "{waited:?} in {plan:?}"
            );
        } else if least_stuck <= Pace::Late && !has_slow {
            assert!(*waited < secs(18), "a send waited {waited:?} in {plan:?}");
        }
    }
    let waits = sends.iter().map(|send| send.waited).enumerate();
    let long = Vec::from_iter(waits.filter(|(_, waited)| *waited > secs(2)));
    assert_eq!(
        failures,
        usize::from(plan.nobody_reads()),
        "{long:?} in {plan:?}"
    );
}

/// Checks that a receiver has every message of `sent` unless the rule allows a loss, and is told of each loss. Returns what it missed.
fn check_log(plan: &Plan, receiver: &Receiver, log: &Log, sent: &BTreeSet<u64>) -> Vec<u64> {
    let log = log.lock().unwrap();
    let context = format!("{receiver:?} in {plan:?}");
    let first = log.iter().flatten().next().copied();
    let mut next = first.filter(|_| receiver.pace == Pace::Late).unwrap_or(0);
    let mut missed = Vec::new();
    let mut is_told = false;
    for item in log.iter().chain([&Ok(u64::MAX)]) {
        let &Ok(number) = item else {
            is_told = true;
            continue;
        };
        assert!(number >= next, "{number} came out of order at {context}");
        let hole = Vec::from_iter(sent.range(next..number).copied());
        assert!(
            hole.is_empty() || is_told,
            "{hole:?} went unreported at {context}"
        );
        missed.extend(hole);
        next = number.saturating_add(1);
        is_told = false;
    }
    let may_miss = plan.may_be_left_behind(receiver.pace);
    assert!(
        missed.is_empty() || may_miss,
        "{missed:?} were lost at {context}"
    );
    missed
}

async fn run(sim: Sim) {
    let plan = Plan::draw(&sim);
    if plan.nobody_reads() {
        // A lost packet makes a holder look silent, and a flow runs ahead of that instead of failing.
        sim.lose_nothing();
    }
    let mesh = start(&sim, 3).await;
    let logs = start_receivers(&sim, &mesh, &plan).await;
    let recovered = sim.now() + RECOVERED;
    let mut sends = Vec::new();
    // More than the window and the outbox hold.
    for number in 0..(3 << 20) / plan.message_bytes {
        sends.push(send(&sim, &mesh[0], number, plan.message_bytes).await);
        if plan.crashes && sends[number].waited > secs(9) {
            return check_crash(&sim, &plan, &logs).await;
        }
    }
    check_waits(&plan, &sends);
    sim.sleep(recovered.saturating_sub(sim.now()) + secs(10))
        .await;
    let last = sends.len();
    sends.push(send(&sim, &mesh[0], last, 8).await);
    let mut outcomes = BTreeMap::<u64, Outcome>::new();
    for (number, send) in (0..).zip(sends) {
        if let Ok(receipt) = send.result {
            outcomes.insert(number, receipt.acked().await.unwrap());
        }
    }
    sim.sleep(secs(1)).await;
    let sent = outcomes.keys().copied().collect();
    for (receiver, log) in plan.receivers.iter().zip(&logs) {
        let node = mesh[receiver.place].id();
        for number in check_log(&plan, receiver, log, &sent) {
            let Outcome {
                evicted, skipped, ..
            } = &outcomes[&number];
            let is_named = evicted.contains(&node) || skipped.contains(&node);
            assert!(
                is_named,
                "the receipt of {number} omits {receiver:?} in {plan:?}"
            );
            assert_ne!(
                number, last as u64,
                "{receiver:?} never continued in {plan:?}"
            );
        }
    }
}

/// Crashes the sender, and checks that no survivor has silently missed what another one has got.
async fn check_crash(sim: &Sim, plan: &Plan, logs: &[Log]) {
    sim.sleep(millis(sim.below(20) as u64)).await;
    sim.crash(0);
    sim.sleep(RECOVERED + secs(20)).await;
    let receivers = plan.receivers.iter().zip(logs);
    let survivors = Vec::from_iter(receivers.filter(|(receiver, _)| receiver.place != 0));
    let mut got = BTreeSet::new();
    for (_, log) in &survivors {
        got.extend(log.lock().unwrap().iter().flatten().copied());
    }
    for (receiver, log) in survivors {
        if matches!(receiver.pace, Pace::Stuck(_)) {
            check_log(plan, receiver, log, &got);
        }
    }
}

#[test]
fn only_a_stuck_receiver_is_left_behind_and_only_for_one_that_waits() {
    Check::new().seeds(0..effort(60, 1_000)).run(run);
}

#[test]
fn a_receiver_learns_that_it_was_left_behind_although_the_sender_never_says_so() {
    crate::check(|sim| async move {
        sim.fix_latency(millis(50));
        let mesh = start(&sim, 3).await;
        let mut stuck = subscribe(&mesh[1], ROLE).await;
        let quick = subscribe(&mesh[2], ROLE).await;
        let log = Log::default();
        sim.spawn(2, read(sim.clone(), quick, Pace::Quick, Arc::clone(&log)));
        let sender = mesh[0].clone();
        let clock = sim.clone();
        sim.spawn(0, async move {
            for number in 0..2_000 {
                send(&clock, &sender, number, 2_000).await;
            }
        });
        sim.sleep(secs(9)).await;
        let channel = mesh[0].channel(ROLE);
        while channel.slowest() == Some(mesh[1].id()) {
            sim.sleep(millis(5)).await;
        }
        // The notice of the eviction is still on its way.
        sim.cut(0, 1);
        sim.sleep(millis(500)).await;
        sim.crash(0);
        let mut count = 0;
        let loss = loop {
            let item = tokio::time::timeout(secs(60), stuck.next()).await;
            match item.expect("it is told").unwrap() {
                Ok(_) => count += 1,
                Err(loss) => break loss,
            }
        };
        assert!(count < log.lock().unwrap().len(), "it has missed nothing");
        let origin = mesh[0].id();
        assert_eq!(loss, Loss::PassedOver { origin });
    });
}

#[test]
fn a_receiver_that_was_left_behind_is_awaited_again_when_it_is_alone() {
    for place in [1, 2] {
        crate::check(|sim| async move {
            let mesh = start(&sim, 3).await;
            let stuck = subscribe(&mesh[1], ROLE).await;
            let quick = subscribe(&mesh[place], ROLE).await;
            let reading = read(sim.clone(), quick, Pace::Quick, Log::default());
            let sending = async {
                for number in 0..1_500 {
                    send(&sim, &mesh[0], number, 2_000).await.result.unwrap();
                }
                sim.sleep(secs(1)).await;
            };
            tokio::select! { biased; () = reading => unreachable!(), () = sending => {} }
            sim.sleep(secs(2)).await;
            let mut number = 1_500;
            while send(&sim, &mesh[0], number, 2_000).await.result.is_ok() {
                number += 1;
                assert!(number < 3_000, "messages are skipped for nobody's sake");
            }
            let log = Log::default();
            sim.spawn(1, read(sim.clone(), stuck, Pace::Quick, Arc::clone(&log)));
            sim.sleep(secs(10)).await;
            let log = log.lock().unwrap();
            let after_loss = log.rsplit(Result::is_err).next().unwrap();
            assert!(
                after_loss
                    .iter()
                    .flatten()
                    .copied()
                    .eq(1_500..number as u64)
            );
        });
    }
}

#[test]
fn a_receipt_waits_for_a_slow_receiver_but_not_for_a_stuck_one() {
    crate::check(|sim| async move {
        let mesh = start(&sim, 2).await;
        let slow = subscribe(&mesh[1], ROLE).await;
        let mut receipts = Vec::new();
        for number in 0..20 {
            receipts.push(send(&sim, &mesh[0], number, 8).await.result.unwrap());
        }
        let last = receipts.pop().unwrap();
        let began = sim.now();
        assert_eq!(last.acked().await, Err(Unknown::TimedOut));
        assert!((secs(30)..secs(36)).contains(&(sim.now() - began)));
        sim.spawn(
            1,
            read(sim.clone(), slow, Pace::Slow(secs(7)), Log::default()),
        );
        assert!(last.acked().await.unwrap().is_complete());
    });
}

#[test]
fn receipts_overtake_a_stuck_receiver_which_misses_nothing_that_fits() {
    for (stuck_at, quick_at) in [(1, 1), (1, 2), (1, 0), (0, 1)] {
        for bytes in [8, 9_000] {
            crate::check(|sim| async move {
                let mesh = start(&sim, 3).await;
                let stuck = subscribe(&mesh[stuck_at], ROLE).await;
                let quick = subscribe(&mesh[quick_at], ROLE).await;
                let reading = read(sim.clone(), quick, Pace::Quick, Log::default());
                sim.spawn(quick_at, reading);
                let acked = async |number| {
                    let receipt = send(&sim, &mesh[0], number, bytes).await.result.unwrap();
                    receipt.acked().await.unwrap()
                };
                let began = sim.now();
                for number in 0..10 {
                    assert_eq!(acked(number).await.skipped, [mesh[stuck_at].id()]);
                }
                let waited = sim.now() - began;
                assert!((secs(10)..secs(20)).contains(&waited), "{waited:?}");

                let log = Log::default();
                let reading = read(sim.clone(), stuck, Pace::Quick, Arc::clone(&log));
                sim.spawn(stuck_at, reading);
                sim.sleep(secs(3)).await;
                assert!(acked(10).await.is_complete());
                assert_eq!(*log.lock().unwrap(), Vec::from_iter((0..=10).map(Ok)));
            });
        }
    }
}

#[test]
fn a_request_to_all_lists_a_holder_that_was_left_behind() {
    crate::check(|sim| async move {
        let mesh = start(&sim, 3).await;
        let _stuck = subscribe(&mesh[1], ROLE).await;
        let quick = subscribe(&mesh[2], ROLE).await;
        sim.spawn(2, read(sim.clone(), quick, Pace::Quick, Log::default()));
        for number in 0..1_000 {
            send(&sim, &mesh[0], number, 2_000).await.result.unwrap();
        }
        let answers = mesh[0].channel(ROLE).request_all(vec![0; 8]).await.unwrap();
        let answers = answers.collect().await;
        assert_eq!(answers.len(), 2);
        let refusal = answers.iter().find(|answer| answer.node == mesh[1].id());
        let busy = NoAnswer::Refused(Refusal::Busy);
        assert_eq!(refusal.unwrap().result, Err(busy));
    });
}

#[test]
fn a_stuck_subscriber_of_many_names_is_left_behind() {
    for place in [1, 2] {
        Check::new().seeds(0..effort(1, 4)).run(|sim| async move {
            const NAMES: usize = 10_000;
            let mesh = sim.start(3).await;
            let mut stuck = subscribe(&mesh[1], "user:*").await;
            let quick = subscribe(&mesh[place], "user:*").await;
            let log = Log::default();
            sim.spawn(
                place,
                read(sim.clone(), quick, Pace::Quick, Arc::clone(&log)),
            );
            let began = sim.now();
            for number in 0..NAMES as u64 {
                let user = mesh[0].channel(format!("user:{number}"));
                user.multicast(number.to_be_bytes().to_vec()).await.unwrap();
            }
            let has_all = async || log.lock().unwrap().len() == NAMES;
            sim.until(secs(20), has_all).await;
            assert!((secs(10)..secs(25)).contains(&(sim.now() - began)));
            assert!(log.lock().unwrap().iter().all(Result::is_ok));
            while stuck.next().await.unwrap().is_ok() {}
        });
    }
}
