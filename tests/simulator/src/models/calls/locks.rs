//! Tasks that compete for one lock, which must pass from owner to owner in order and without delay.

use std::sync::Arc;
use std::time::Duration;

use rolecast_sim::millis;
use tokio::time::{sleep, timeout};

use super::World;
use crate::models::aim::Moment;
use crate::models::lan::{NEVER, SLACK, VICTIM};

/// 1.25 leases and 250 ms.
const TAKEOVER: Duration = millis(2_750);

#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    place: usize,
    asked_at: Duration,
    granted_at: Duration,
    fence: u64,
    /// When the task stopped waiting, released the lock, or lost it.
    ended_at: Duration,
}

pub(super) async fn compete(world: Arc<World>, place: usize) {
    let lan = &world.lan;
    let sim = &lan.sim;
    let claims = || world.claims.lock().unwrap();
    lan.warm_up().await;
    while lan.is_busy() {
        let index = claims().len();
        claims().push(Claim {
            place,
            asked_at: sim.now(),
            granted_at: NEVER,
            fence: 0,
            ended_at: NEVER,
        });
        let on_end = OnEnd(&world, index);
        let patience = sim.choose(&[
            lan.time_up_to(millis(6)),
            lan.time_up_to(millis(400)),
            NEVER,
            NEVER,
        ]);
        match timeout(patience, lan.nodes[place].lock("lock")).await {
            Ok(Ok(guard)) => {
                claims()[index].granted_at = sim.now();
                claims()[index].fence = guard.fence();
                lan.report(Moment::LockGranted, place);
                let length = if sim.one_in(30) {
                    TAKEOVER
                } else {
                    lan.time_up_to(millis(200))
                };
                let lost = timeout(length, guard.lost()).await;
                if place == VICTIM && lan.fault_at() < NEVER {
                    guard.lost().await;
                    return lan.require(!guard.is_owner(), "a lost lock has an owner", &guard);
                }
                lan.require(lost.is_err(), "a lock is lost without a cause", &lost);
            }
            Ok(Err(error)) => {
                return lan.require(
                    place == VICTIM && lan.fault_at() < NEVER,
                    "a lock is refused",
                    &error,
                );
            }
            Err(_) => {}
        }
        drop(on_end);
        sleep(lan.time_up_to(millis(600))).await;
    }
}

/// Records the end of the claim with this index, even if its process is killed.
struct OnEnd<'a>(&'a World, usize);

impl Drop for OnEnd<'_> {
    fn drop(&mut self) {
        if let Ok(mut claims) = self.0.claims.lock() {
            claims[self.1].ended_at = self.0.lan.sim.now();
        }
    }
}

pub(super) fn have_all_ended(world: &World) -> bool {
    world
        .claims
        .lock()
        .unwrap()
        .iter()
        .all(|claim| claim.ended_at < NEVER || world.lan.silent_from(claim.place) < NEVER)
}

pub(super) fn check(world: &World) {
    let lan = &world.lan;
    let claims = world.claims.lock().unwrap();
    let mut owners = Vec::from_iter(claims.iter().filter(|claim| claim.granted_at < NEVER));
    owners.sort_by_key(|claim| claim.fence);
    let silent_from = lan.silent_from(VICTIM);
    for pair in owners.windows(2) {
        let former = pair[0];
        let next = pair[1];
        lan.require(
            former.ended_at <= next.granted_at && former.fence < next.fence,
            "two owners overlap",
            &pair,
        );
        for claim in claims
            .iter()
            .filter(|claim| claim.place != VICTIM || claim.ended_at < lan.fault_at())
        {
            let waited_until = claim.granted_at.min(claim.ended_at);
            let is_passed_over = claim.place == next.place
                && claim.asked_at < next.asked_at
                && waited_until > next.granted_at;
            lan.require(
                !is_passed_over,
                "a task is passed over for a lock",
                &(claim, next),
            );
            let free_from = former.ended_at.max(claim.asked_at);
            // The electors may grant the lock to a node that has just failed.
            let due_at = if next.granted_at > silent_from {
                free_from + TAKEOVER
            } else {
                free_from
            };
            lan.require(
                waited_until.min(next.granted_at) < due_at + 2 * SLACK,
                "a task waits for a free lock",
                &(claim, pair),
            );
        }
    }
}
