//! Candidates compete for a unique role and serve its requests, while readers join and leave a ledger in total order.
//!
//! The programs run on a [`Lan`], so handovers and results have exact times. `ledger.rs` has the total order.

mod ledger;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use rolecast::{InboxItem, NodeId, Owner, Ownership, Refusal, SendError};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::{sleep, timeout};

use super::aim::Moment;
use super::lan::{Lan, NEVER, SLACK, VICTIM, number_in};

const ROLE: &str = "master";

struct World {
    lan: Lan,
    lease: Duration,
    /// When the victim was paused, if that is the fault of this run.
    paused_at: OnceLock<Duration>,
    history: Mutex<History>,
    ledger: Mutex<ledger::History>,
}

#[derive(Default)]
struct History {
    /// In the order of the grants.
    terms: Vec<Term>,
    /// The owners of which candidates were told, each with its fence.
    rumours: Vec<(NodeId, u64)>,
    requests: Vec<Request>,
}

/// One ownership of the role.
#[derive(Debug)]
struct Term {
    place: usize,
    fence: u64,
    owner: Weak<Owner>,
    claimed_at: Duration,
    began_at: Duration,
    ended_at: Duration,
}

#[derive(Debug)]
struct Request {
    made_at: Duration,
    /// The terms in which it was taken, and whether it was answered.
    runs: Vec<(usize, bool)>,
    result: Option<(Result<(), SendError>, Duration)>,
}

pub(super) async fn run(sim: Sim) {
    let world = Arc::new(World {
        lan: Lan::start(sim.clone(), true).await,
        lease: secs(sim.choose(&[1, 2])),
        paused_at: OnceLock::new(),
        history: Mutex::default(),
        ledger: Mutex::default(),
    });
    let lan = &world.lan;
    for place in 0..=VICTIM {
        sim.spawn(place, Arc::clone(&world).compete(place));
    }
    ledger::start(&world);
    lan.warm_up().await;
    sim.spawn(1, Arc::clone(&world).call_steadily());
    if sim.one_in(3) {
        sleep(lan.time_up_to(secs(3))).await;
        world.paused_at.get_or_init(|| sim.now());
        sim.pause(VICTIM);
        sleep(lan.time_up_to(secs(4))).await;
        sim.resume(VICTIM);
    } else {
        lan.inject_fault(&[Moment::LockGranted, Moment::CallTaken])
            .await;
    }
    let is_over = async || {
        let history = world.history();
        !lan.is_busy()
            && history
                .requests
                .iter()
                .all(|request| request.result.is_some())
    };
    sim.until(secs(30), is_over).await;
    sleep(secs(2)).await;
    world.check_terms();
    world.check_requests();
    ledger::check(&world);
}

impl World {
    async fn compete(self: Arc<Self>, place: usize) {
        let lan = &self.lan;
        let node = &lan.nodes[place];
        loop {
            let mut claimed_at = lan.sim.now();
            let mut role = match node.register_unique(ROLE).lease(self.lease).await {
                Ok(role) => role,
                Err(error) => {
                    return lan.require(self.has_failed(place), "a claim is refused", &error);
                }
            };
            loop {
                match role.next().await {
                    None => return,
                    Some(Ownership::Owner(owner)) => {
                        if self.serve(place, claimed_at, Arc::new(owner)).await {
                            break;
                        }
                        // The claim goes on by itself.
                        claimed_at = NEVER;
                    }
                    Some(Ownership::Taken { by, fence }) => {
                        self.history().rumours.push((by, fence));
                    }
                    Some(Ownership::NoQuorum) => {
                        lan.require(self.has_failed(place), "a majority is missed", &place);
                    }
                }
            }
            if lan.sim.one_in(2) {
                role.release().await;
            }
        }
    }

    /// Serves requests for a while. Returns false if the role is lost before that.
    async fn serve(&self, place: usize, claimed_at: Duration, owner: Arc<Owner>) -> bool {
        let lan = &self.lan;
        let number = self.begin_term(place, claimed_at, &owner);
        lan.report(Moment::LockGranted, place);
        let mut inbox = owner.inbox();
        let until = lan.sim.now() + lan.time_up_to(millis(lan.sim.choose(&[20, 400, 1_500])));
        let mut is_kept = true;
        while let Ok(item) = timeout(until.saturating_sub(lan.sim.now()), inbox.next()).await {
            let request = match item {
                Some(InboxItem::Message(request)) => request,
                Some(InboxItem::Closed(_)) | None => {
                    is_kept = false;
                    break;
                }
                Some(_) => continue,
            };
            lan.require(owner.is_owner(), "a former owner takes a request", &owner);
            let index = number_in(request.payload());
            self.history().requests[index].runs.push((number, false));
            lan.report(Moment::CallTaken, place);
            sleep(lan.time_up_to(millis(30))).await;
            if request.send_reply("").is_ok() {
                self.history().requests[index].runs[0].1 = true;
            }
            if lan.sim.now() >= until {
                break;
            }
        }
        if is_kept {
            lan.require(
                owner.remaining() <= self.lease,
                "a lease is too long",
                &owner,
            );
        } else {
            lan.require(
                self.has_failed(place),
                "the role is lost without a cause",
                &owner,
            );
            lan.require(
                timeout(SLACK, owner.lost()).await.is_ok() && !owner.is_owner(),
                "`lost` does not return",
                &owner,
            );
        }
        self.history().terms[number].ended_at = lan.sim.now();
        is_kept
    }

    /// Checks that every earlier owner has stopped, and returns the number of the term.
    fn begin_term(&self, place: usize, claimed_at: Duration, owner: &Arc<Owner>) -> usize {
        let terms = &mut self.history().terms;
        // A process that resumes may be told of a grant that has expired meanwhile.
        for earlier in terms.iter().filter(|_| owner.is_owner()) {
            let is_owner = earlier
                .owner
                .upgrade()
                .is_some_and(|earlier| earlier.is_owner());
            self.lan.require(
                !is_owner && earlier.fence < owner.fence(),
                "two owners overlap",
                &(earlier, owner),
            );
        }
        terms.push(Term {
            place,
            fence: owner.fence(),
            owner: Arc::downgrade(owner),
            claimed_at,
            began_at: self.lan.sim.now(),
            ended_at: NEVER,
        });
        terms.len() - 1
    }

    async fn call_steadily(self: Arc<Self>) {
        let lan = &self.lan;
        while lan.is_busy() {
            let world = Arc::clone(&self);
            lan.sim.spawn(1, async move { world.call().await });
            sleep(lan.time_up_to(millis(100))).await;
        }
    }

    async fn call(&self) {
        let sim = &self.lan.sim;
        let index = self.history().requests.len();
        self.history().requests.push(Request {
            made_at: sim.now(),
            runs: Vec::new(),
            result: None,
        });
        let request = self.lan.nodes[1].channel(ROLE).request(index.to_string());
        let result = request.timeout(secs(20)).await.map(drop);
        self.history().requests[index].result = Some((result, sim.now()));
    }

    /// The role passes to the candidate that has waited longest: at once after a release, and a lease after a failure.
    fn check_terms(&self) {
        let lan = &self.lan;
        let history = self.history();
        let mut terms = Vec::from_iter(&history.terms);
        terms.sort_by_key(|term| term.fence);
        let expiry = self.lease * 5 / 4 + millis(250);
        for pair in terms.windows(2) {
            let former = pair[0];
            let next = pair[1];
            // The electors may grant the role to a node that has just failed.
            let due_at = if next.began_at + SLACK < self.failed_at() {
                former.ended_at + SLACK
            } else if next.place == VICTIM {
                NEVER
            } else {
                let free_at = if former.place == VICTIM {
                    former.ended_at.min(self.failed_at()).max(former.began_at)
                } else {
                    former.ended_at
                };
                free_at.max(self.failed_at()) + expiry + 2 * SLACK
            };
            let is_ordered = next.claimed_at == NEVER
                || former.claimed_at == NEVER
                || former.claimed_at <= next.claimed_at + SLACK;
            lan.require(next.began_at <= due_at, "a handover is late", &pair);
            lan.require(
                is_ordered || next.began_at > self.failed_at(),
                "a candidate is passed over",
                &pair,
            );
        }
        let last = terms.last().expect("the role has had an owner");
        lan.require(
            last.began_at + secs(2) + expiry > lan.sim.now(),
            "the role stays without an owner",
            &last,
        );
        for &(by, fence) in &history.rumours {
            let term = terms.iter().find(|term| term.fence == fence);
            let is_true = term.is_none_or(|term| lan.nodes[term.place].id() == by);
            lan.require(is_true, "a candidate is told of a wrong owner", &(by, term));
        }
    }

    /// A request runs once, and fails only if it has gone to a node that failed.
    fn check_requests(&self) {
        let history = self.history();
        for request in &history.requests {
            let (result, ended_at) = request.result.as_ref().expect("every request has ended");
            let is_near_failure = *ended_at + SLACK > self.failed_at();
            let run = request
                .runs
                .first()
                .map(|(term, is_answered)| (&history.terms[*term], *is_answered));
            let is_true = match (result, run) {
                (Ok(()), Some((_, is_answered))) => is_answered,
                (Ok(()), None) => false,
                (Err(error), Some((term, _))) => {
                    error.may_have_arrived() && term.place == VICTIM && is_near_failure
                }
                (
                    Err(SendError::Refused {
                        reason: Refusal::Dropped,
                        ..
                    }),
                    None,
                ) => false,
                (Err(error), None) => {
                    error.may_have_arrived() && self.lan.silent_from(VICTIM) < NEVER
                }
            };
            let holds = is_true && request.runs.len() <= 1;
            self.lan.require(
                holds,
                "a request to the owner has a wrong result",
                &(request, run),
            );
            let is_prompt = is_near_failure || *ended_at < request.made_at + millis(600);
            self.lan
                .require(is_prompt, "a request to the owner is late", request);
        }
    }

    /// When the victim has failed, begun to shut down or been paused.
    fn failed_at(&self) -> Duration {
        self.lan
            .fault_at()
            .min(self.paused_at.get().copied().unwrap_or(NEVER))
    }

    fn has_failed(&self, place: usize) -> bool {
        place == VICTIM && self.failed_at() < NEVER
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }
}
