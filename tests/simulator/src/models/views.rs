//! Nodes change their roles and descriptions, fail and return, and what the library then says of the mesh has to be true.
//!
//! A run has a few rounds. Each makes some changes, perhaps during a fault, waits as long as the manual says, and ends with an audit.
//! `process.rs` has one node's program, `watching.rs` what that program hears of the others, and `audit.rs` the comparison with the truth.

mod audit;
mod process;
mod watching;

use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{Limits, Loss};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::{sleep, timeout};

use process::{Access, Process};

const PLACES: usize = 4;
const ROLES: [&str; 3] = ["job:a", "job:b", "cache"];
const PATTERN: &str = "job:*";
const SITES: [&str; 2] = ["ams", "fra"];
const HOSTS: [&str; 2] = ["rack-1", "rack-2"];
const SERVICES: [&str; 2] = ["db", "web"];
/// Other nodes learn of a change within about a second.
const SPREADS_WITHIN: Duration = millis(1_500);
/// Long enough for a silent node to be declared failed.
const DECLARED_WITHIN: Duration = secs(15);
/// Long enough for the holders to give up on the messages of an incarnation that has ended.
const GIVEN_UP_WITHIN: Duration = secs(25);

struct World {
    sim: Sim,
    /// Whether sessions are so small that a burst of replies or copies fills them.
    is_narrow: bool,
    processes: Vec<Process>,
    /// How many payloads have been numbered.
    payloads: usize,
    /// Whether a fault has come and gone, which may have made round trips look long.
    has_recovered: bool,
    /// What has happened so far, for the report of a failure.
    steps: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Shutdown,
    Crash,
    Pause,
    Isolation,
}

pub(super) async fn run(sim: Sim) {
    sim.fix_latency(millis(sim.choose(&[1, 1, 8])));
    sim.lose_nothing();
    let mut world = World {
        is_narrow: sim.one_in(2),
        processes: Vec::new(),
        payloads: 0,
        has_recovered: false,
        steps: Vec::new(),
        sim,
    };
    for place in 0..PLACES {
        let process = world.start(place).await;
        world.processes.push(process);
    }
    world.await_agreement().await;
    for _ in 0..4 {
        for _ in 0..=world.sim.below(8) {
            world.change(world.sim.below(PLACES), true).await;
        }
        sleep(SPREADS_WITHIN).await;
        world.audit().await;
        if world.sim.one_in(2) {
            world.suffer_fault().await;
            world.audit().await;
        }
    }
}

impl World {
    async fn start(&self, place: usize) -> Process {
        let sim = &self.sim;
        let mut limits = Limits::default();
        if self.is_narrow {
            limits.session_bytes_max = 32 << 10;
        }
        let mut process = Process::start(sim, place, limits).await;
        for role in ROLES {
            if sim.one_in(2) {
                process
                    .open(role, sim.choose(&[Access::Inbox, Access::Subscription]))
                    .await;
            }
        }
        process
    }

    /// Makes one random change. If the mesh `is_whole`, the others have to know of a new role as soon as the manual says.
    async fn change(&mut self, place: usize, is_whole: bool) {
        let sim = self.sim.clone();
        let role = sim.choose(&ROLES);
        let process = &mut self.processes[place];
        let step = match sim.below(12) {
            0..4 => {
                let (name, access) = sim.choose(&[
                    (role, Access::Inbox),
                    (role, Access::Inbox),
                    (role, Access::Subscription),
                    (role, Access::Subscription),
                    (role, Access::Observer),
                    (PATTERN, Access::Subscription),
                    ("", Access::Service),
                    ("", Access::Broadcasts),
                ]);
                process.close(name, access).await;
                process.open(name, access).await;
                if is_whole && name == role && access != Access::Observer {
                    self.check_announcement(place, role).await;
                }
                format!("opens {name:?} as {access:?}")
            }
            4..6 => {
                let Some((name, access)) = process.draw_reader() else {
                    return;
                };
                process.close(&name, access).await;
                format!("closes {name:?} as {access:?}")
            }
            6 | 7 => {
                process.set_ready(role, sim.one_in(3));
                format!("changes its readiness for {role}")
            }
            8 if !self.is_narrow && sim.one_in(3) => {
                process.toggle_crowd().await;
                "takes up or drops hundreds of roles".to_owned()
            }
            8 => {
                process.abandon_registration(role).await;
                format!("abandons a registration of {role}")
            }
            _ => {
                process.describe().await;
                "describes itself".to_owned()
            }
        };
        self.note(format!("{place} {step}"));
        sleep(millis(sim.choose(&[0, 0, 1, 30]))).await;
    }

    /// A node that receives a request knows its sender's roles, and after `announced` every node does.
    async fn check_announcement(&self, place: usize, role: &str) {
        let process = &self.processes[place];
        if self.sim.one_in(2) {
            let other = &self.processes[self.sim.below(PLACES)];
            let is_known = process.is_known_at(&other.node, role).await;
            return self.require(is_known, "a request overtakes a new role", &(place, role));
        }
        process.announce(role).await;
        for other in &self.processes {
            let holders = other.node.channel(role).holders().await.unwrap();
            let is_known = holders.contains(&process.node.id());
            self.require(
                is_known,
                "an announced role is unknown",
                &(place, role, other.place),
            );
        }
    }

    async fn suffer_fault(&mut self) {
        let sim = self.sim.clone();
        let victim = sim.below(PLACES);
        let fault = sim.choose(&[
            Fault::Shutdown,
            Fault::Crash,
            Fault::Pause,
            Fault::Isolation,
        ]);
        let length = sim.choose(&[Duration::ZERO, secs(2), DECLARED_WITHIN]);
        self.note(format!("{victim} suffers {fault:?} for {length:?}"));
        let node = self.processes[victim].node.clone();
        let bystander = (victim + 1 + sim.below(PLACES - 1)) % PLACES;
        let strike = async {
            sleep(millis(sim.below(20) as u64)).await;
            match fault {
                Fault::Shutdown => {
                    node.shutdown().await;
                    sim.crash(victim);
                }
                Fault::Crash => sim.crash(victim),
                Fault::Pause => sim.pause(victim),
                Fault::Isolation => _ = sim.isolate(victim),
            }
        };
        if length.is_zero() {
            strike.await;
        } else {
            tokio::join!(strike, self.check_failover(bystander, victim));
        }
        let runs = |place: &usize| *place != victim || fault == Fault::Isolation;
        for _ in 0..sim.below(3) {
            if let Some(place) = Some(sim.below(PLACES)).filter(runs) {
                self.change(place, false).await;
            }
        }
        sleep(length).await;
        let senders = Vec::from_iter((0..PLACES).filter(runs));
        let published = self.publish_from(&senders).await;
        sim.heal();
        sim.resume(victim);
        if matches!(fault, Fault::Shutdown | Fault::Crash) {
            if sim.one_in(2) {
                sim.change_key(victim);
            }
            self.processes[victim] = self.start(victim).await;
        }
        self.await_agreement().await;
        if fault == Fault::Isolation && length == DECLARED_WITHIN {
            sleep(GIVEN_UP_WITHIN).await;
        }
        self.check_reports(&published);
        self.has_recovered = true;
        for process in &self.processes {
            let is_wrong =
                fault == Fault::Shutdown && process.heard().has_seen_down(node.id(), node.epoch());
            self.require(
                !is_wrong,
                "a node that has left is reported as failed",
                &process.place,
            );
        }
    }

    /// Idempotent requests succeed before a holder is declared failed, if the role has another one that is ready.
    async fn check_failover(&self, caller: usize, victim: usize) {
        let node = &self.processes[caller].node;
        let survivors = self
            .processes
            .iter()
            .filter(|process| process.place != victim);
        let mut roles = Vec::from(ROLES);
        roles.retain(|role| survivors.clone().any(|process| process.is_ready_for(role)));
        let patience = secs(if self.has_recovered { 3 } else { 1 });
        let ask = async |(number, role): (u64, &str)| {
            sleep(millis(3 * number)).await;
            let request = node.channel(role).request("slowly").idempotent();
            let reply = request.timeout(patience).await;
            self.require(
                reply.is_ok(),
                "an idempotent request fails",
                &(caller, role, reply),
            );
        };
        join_all((0..12).zip(roles.into_iter().cycle()).map(ask)).await;
    }

    /// Each of these nodes publishes to a role or the pattern. Returns what each reader that the senders have known is owed.
    async fn publish_from(&mut self, senders: &[usize]) -> Vec<audit::Debt> {
        let mut debts = Vec::new();
        for &sender in senders {
            let role = self.sim.choose(&[ROLES[0], ROLES[1], ROLES[2], PATTERN]);
            self.note(format!(
                "{sender} publishes to {role} from number {}",
                self.payloads + 1
            ));
            let mut channel = self.processes[sender].node.channel(role);
            if role == PATTERN {
                channel = channel.pattern();
            }
            for _ in 0..self.sim.choose(&[1, 1, 12]) {
                let number = self.next_payload();
                let publish = channel.publish(format!("{number:1000}"));
                if timeout(millis(10), publish)
                    .await
                    .is_ok_and(|sent| sent.is_ok())
                {
                    debts.extend(self.debts_of(role, number));
                }
            }
        }
        debts
    }

    /// Every reader that has lasted has got each of these messages, or a report since.
    fn check_reports(&self, debts: &[audit::Debt]) {
        for debt in debts {
            let got = debt.reader.lock().unwrap();
            let is_reported = |loss: &Loss| !matches!(loss, Loss::Lagged(_));
            let holds = !got.is_open
                || got.numbers.contains(&debt.number)
                || got.losses.iter().any(is_reported);
            let is_replaced = self.processes.iter().all(|process| {
                process.started_at != got.process_started_at || process.place != got.place
            });
            self.require(
                holds || is_replaced,
                "a message is lost in silence",
                &(debt.number, &*got),
            );
        }
    }

    /// Waits until all nodes see each other, and what they have to tell each other has spread.
    async fn await_agreement(&self) {
        for _ in 0..2 {
            self.sim
                .meet(self.processes.iter().map(|process| &process.node))
                .await;
            sleep(2 * SPREADS_WITHIN).await;
        }
    }

    fn next_payload(&mut self) -> usize {
        self.payloads += 1;
        self.payloads
    }

    fn note(&mut self, step: String) {
        self.steps.push(format!("{:?}: {step}", self.sim.now()));
    }

    #[track_caller]
    fn require(&self, holds: bool, breach: &str, evidence: &dyn std::fmt::Debug) {
        assert!(holds, "{breach}: {evidence:?} after {:?}", self.steps);
    }
}
