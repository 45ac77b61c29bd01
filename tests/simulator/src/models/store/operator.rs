//! The client that subscribes, reads, waits for outcomes, purges, revives and forgets.

use rolecast_kept::simulated::cluster::role;
use rolecast_kept::{Outcome, PurgeScope, PurgeSelection, Query, Reply};

use super::ledger::{JOBS, ROLES, STEADY, SUBSCRIPTIONS};
use super::{Timer, World};

impl World {
    pub(super) fn operate(&mut self) {
        if self.is_draining {
            return;
        }
        let pause_ms = self.below(200);
        self.after(pause_ms, Timer::Operator);
        if self.subscribed < STEADY {
            return self.ask(SUBSCRIPTIONS[self.subscribed].query());
        }
        let name = ROLES[self.below(ROLES.len() as u64) as usize];
        let end = self.ledger.last_position(name) + 1;
        let role = role(name);
        let position = end.saturating_sub(1 + self.below(12));
        let query = match self.below(32) {
            0 | 1 => Query::Purge(
                PurgeSelection {
                    role,
                    positions: self.below(2) * self.below(end)..position,
                    older_ms: self.below(2) * 3_000,
                    conditions: vec![("region".into(), "us".into()); self.below(2) as usize],
                },
                PurgeScope::All,
            ),
            2 | 3 => Query::Revive {
                role,
                consumer: None,
                positions: self.below(end)..end,
            },
            4 | 5 => SUBSCRIPTIONS[STEADY].query(),
            6 => Query::Forget(SUBSCRIPTIONS[STEADY].id()),
            7 => {
                self.ask(Query::Forget(SUBSCRIPTIONS[STEADY].id()));
                SUBSCRIPTIONS[STEADY].query()
            }
            8 | 9 => Query::Read(role, self.below(end)),
            10 | 11 => Query::Dead(role, self.below(end)),
            12..16 => Query::Last(role, self.below(4).to_string()),
            _ => Query::Outcome {
                role,
                position,
                is_job: name == JOBS,
                wait_ms: (self.below(2) * self.below(5_000)) as u32,
                stored_ms: None,
            },
        };
        self.ask(query);
    }

    pub(super) fn on_answer(&mut self, query: &Query, asked_ms: u64, reply: &Reply) {
        self.ledger
            .on_answer(query, reply, asked_ms..self.cluster.now_ms);
        match reply {
            Reply::Count(_) if self.subscribed < STEADY => {
                self.subscribed += usize::from(*query == SUBSCRIPTIONS[self.subscribed].query());
            }
            Reply::Purged(1.., _) => self.count("purges"),
            Reply::Dead(page) if !page.items.is_empty() => self.count("dead letters"),
            Reply::Outcome(Outcome::Taken(Some(_))) => self.count("results"),
            Reply::Outcome(Outcome::Expired) => self.count("expired"),
            _ => {}
        }
    }
}
