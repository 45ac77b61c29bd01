//! Calls of every kind, to subscriptions that come and go, beside locks and a feed of multicasts.
//!
//! The programs run on a [`Lan`]. They record each [`Call`], and `model.rs` checks those records.

mod feed;
mod locks;
mod model;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{Answer, Message, Pick, SendError};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::{sleep, timeout};

use super::aim::Moment;
use super::lan::{Lan, NEVER, VICTIM, number_in};

const ROLE: &str = "api";
/// A timeout that outlasts the detection of a crash.
const PATIENT: Duration = secs(40);

struct World {
    lan: Lan,
    calls: Mutex<Vec<Call>>,
    /// The indexes of the calls, in the order in which they were begun.
    begun: Mutex<Vec<usize>>,
    claims: Mutex<Vec<locks::Claim>>,
    feed: Mutex<feed::History>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Request,
    Idempotent,
    Anycast,
    ToAll,
    ToEachSubscription,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Any,
    LeastBusy,
    Key(u8),
    Place(usize),
}

#[derive(Clone, Copy, Debug)]
struct Options {
    caller: usize,
    kind: Kind,
    target: Target,
    timeout: Duration,
}

#[derive(Debug)]
struct Call {
    options: Options,
    made_at: Duration,
    runs: Vec<Run>,
    /// `None` if the caller has dropped the call. Only a request to all has answers.
    result: Option<Result<Vec<Answer>, SendError>>,
    ended_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    place: usize,
    began_at: Duration,
    ended_at: Duration,
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Unfinished,
    Replied,
    Dropped,
    Cancelled,
}

pub(super) async fn run(sim: Sim) {
    let world = Arc::new(World {
        lan: Lan::start(sim.clone(), true).await,
        calls: Mutex::default(),
        begun: Mutex::default(),
        claims: Mutex::default(),
        feed: Mutex::default(),
    });
    let lan = &world.lan;
    for place in [1, VICTIM] {
        for number in 0..=sim.below(3) {
            sim.spawn(place, Arc::clone(&world).serve(place, number == 0));
        }
        for _ in 0..3 {
            sim.spawn(place, locks::compete(Arc::clone(&world), place));
        }
    }
    feed::start(&world);
    lan.warm_up().await;
    tokio::join!(
        join_all((0..24).map(|burst| world.call_in_burst(burst % 2))),
        lan.inject_fault(&[
            Moment::CallTaken,
            Moment::CallTaken,
            Moment::Unsubscribed,
            Moment::LockGranted
        ]),
    );
    sim.until(secs(20), async || {
        !lan.is_busy() && locks::have_all_ended(&world)
    })
    .await;
    sleep(secs(1)).await;
    model::check(lan, &world.calls(), &world.begun.lock().unwrap());
    locks::check(&world);
    feed::check(&world);
}

impl World {
    async fn call_in_burst(&self, caller: usize) {
        let sim = &self.lan.sim;
        sleep(self.lan.time_up_to(secs(4))).await;
        let key = Target::Key(sim.below(4) as u8);
        let target = sim.choose(&[
            Target::Any,
            Target::LeastBusy,
            key,
            key,
            Target::Place(1 + sim.below(2)),
        ]);
        let draw = |_| Options {
            caller,
            kind: match sim.below(10) {
                0 => sim.choose(&[Kind::ToAll, Kind::ToEachSubscription]),
                1 | 2 => Kind::Anycast,
                3 | 4 if target != Target::Place(VICTIM) => Kind::Idempotent,
                _ => Kind::Request,
            },
            target,
            timeout: if sim.one_in(6) {
                millis(20) + self.lan.time_up_to(millis(200))
            } else {
                PATIENT
            },
        };
        join_all(
            (0..sim.choose(&[1, 4, 12]))
                .map(draw)
                .map(|options| self.call(options)),
        )
        .await;
    }

    async fn call(&self, options: Options) {
        let sim = &self.lan.sim;
        let index = self.calls().len();
        self.calls().push(Call {
            options,
            made_at: sim.now(),
            runs: Vec::new(),
            result: None,
            ended_at: NEVER,
        });
        let dropped_after = if sim.one_in(6) {
            self.lan.time_up_to(millis(200))
        } else {
            NEVER
        };
        let result = timeout(dropped_after, self.send(index.to_string(), options)).await;
        let call = &mut self.calls()[index];
        call.result = result.ok();
        call.ended_at = sim.now();
    }

    async fn send(&self, text: String, options: Options) -> Result<Vec<Answer>, SendError> {
        let all = self.lan.nodes[options.caller].channel(ROLE);
        let one = match options.target {
            Target::Any => all.clone(),
            Target::LeastBusy => all.clone().pick(Pick::LeastOutstanding),
            Target::Key(key) => all.clone().pick(Pick::Sticky(vec![key].into())),
            Target::Place(place) => all.clone().at_node(self.lan.nodes[place].id()),
        };
        match options.kind {
            Kind::Anycast => {
                one.anycast(text.clone())
                    .header("index", &text)
                    .timeout(options.timeout)
                    .await?;
            }
            Kind::Request | Kind::Idempotent => {
                let mut request = one.request(text.clone()).header("index", &text);
                if options.kind == Kind::Idempotent {
                    request = request.idempotent();
                }
                let reply = request.timeout(options.timeout).await?;
                let is_intact = reply.payload == text && reply.header("echo") == Some(&text);
                self.lan
                    .require(is_intact, "a request gets a wrong reply", &reply);
            }
            Kind::ToAll | Kind::ToEachSubscription => {
                let mut request = all.request_all(text.clone()).header("index", &text);
                if options.kind == Kind::ToEachSubscription {
                    request = request.each_subscription();
                }
                return Ok(request.timeout(options.timeout).await?.collect().await);
            }
        }
        Ok(Vec::new())
    }

    async fn serve(self: Arc<Self>, place: usize, is_permanent: bool) {
        let lan = &self.lan;
        while let Ok(mut calls) = lan.nodes[place].subscribe(ROLE).await {
            while is_permanent || !lan.sim.one_in(6) {
                match calls.next().await {
                    Some(Ok(call)) => self.handle(call, place).await,
                    Some(Err(loss)) => {
                        lan.require(lan.silent_from(place) < NEVER, "a loss has no cause", &loss);
                    }
                    None => return,
                }
            }
            drop(calls);
            lan.report(Moment::Unsubscribed, place);
            sleep(lan.time_up_to(millis(100))).await;
        }
    }

    async fn handle(&self, call: Message, place: usize) {
        let lan = &self.lan;
        let sim = &lan.sim;
        let index = number_in(call.payload());
        let text = index.to_string();
        lan.require(
            call.header("index") == Some(&text),
            "a call has lost its header",
            &call,
        );
        let mut run = Run {
            place,
            began_at: sim.now(),
            ended_at: NEVER,
            end: End::Unfinished,
        };
        let number = self.calls()[index].runs.len();
        self.calls()[index].runs.push(run);
        self.begun.lock().unwrap().push(index);
        lan.report(Moment::CallTaken, place);
        let length = lan.time_up_to(millis(sim.choose(&[3, 30, 200])));
        run.end = if call.is_request() && timeout(length, call.cancelled()).await.is_ok() {
            End::Cancelled
        } else if sim.one_in(8) {
            End::Dropped
        } else {
            End::Replied
        };
        run.ended_at = sim.now();
        self.calls()[index].runs[number] = run;
        if run.end == End::Replied {
            // An anycast takes no reply, and a caller may have gone.
            let _ = call.reply(text.clone()).header("echo", text).send();
        }
    }

    fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        self.calls.lock().unwrap()
    }
}
