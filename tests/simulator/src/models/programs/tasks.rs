//! The tasks of one program.

use std::future::IntoFuture as _;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use rolecast::{Bytes, Channel, Node, SlowReceivers};
use rolecast_sim::{Sim, millis, secs};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::history::{
    Call, Execution, History, Job, Kind, Multicast, ReportedLoss, Room, Subscription, append,
};
use super::{ELECTOR, OBSERVER, WHOLE_BYTES_MAX, WINDOW_BYTES};
use crate::models::aim::{Aim, Moment};
use crate::models::receipts::outcome_of;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Only subscriptions and workers begin.
    #[default]
    Preparing,
    Sending,
    /// Nothing new begins, and no task pauses.
    Draining,
    /// Every handle is dropped.
    Over,
}

/// The phase of a run. Tokio's `watch` would wake its tasks in an order that does not follow from the seed.
#[derive(Default)]
pub(crate) struct Progress {
    phase: Mutex<Phase>,
    advanced: Notify,
}

impl Progress {
    pub(crate) fn advance(&self, phase: Phase) {
        *self.phase.lock().unwrap() = phase;
        self.advanced.notify_waiters();
    }

    fn has_reached(&self, phase: Phase) -> bool {
        *self.phase.lock().unwrap() >= phase
    }
}

#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) sim: Sim,
    pub(crate) node: Node,
    pub(crate) place: usize,
    pub(crate) process: usize,
    pub(crate) history: Arc<History>,
    pub(crate) phase: Arc<Progress>,
    pub(super) aim: Arc<Aim>,
}

/// How a task that receives behaves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Quick,
    /// It pauses now and then, sometimes for seconds.
    Slow,
    /// The task pauses like a slow one, and sometimes drops its handle and starts over.
    Restarting,
}

/// Counts something as unfinished until it ends, or its process does.
struct Unfinished(Arc<History>);

const HELD_ROOMS: [Room; 3] = [Room::Waits, Room::Evicts, Room::KeepsLast];
/// How many rounds a task that sends has, which bounds the cost of a long partition.
const ROUNDS: usize = 8;
/// Several windows, so that the send has to wait for its holders.
const FORGOTTEN_BYTES: usize = 8 * WINDOW_BYTES;

impl Program {
    pub(crate) fn start(self) {
        if self.place == OBSERVER {
            for room in [None, Some(Room::Unheld), Some(Room::Waits)] {
                let behaviour = self.behaviour();
                self.spawn(move |program| program.subscribe(room, Kind::Observer, behaviour));
            }
            return;
        }
        for _ in 0..2 + self.sim.below(5) {
            let room = HELD_ROOMS.get(self.sim.below(4)).copied();
            let kind =
                [Kind::Awaited, Kind::Awaited, Kind::Skipping, Kind::Observer][self.sim.below(4)];
            let behaviour = self.behaviour();
            self.spawn(move |program| program.subscribe(room, kind, behaviour));
        }
        for room in HELD_ROOMS.into_iter().chain([Room::Unheld]) {
            if self.sim.below(2) == 0 {
                self.spawn(move |program| program.send(room));
            }
        }
        if self.place == ELECTOR || self.sim.below(2) == 0 {
            for behaviour in [Behaviour::Quick, self.behaviour(), self.behaviour()] {
                self.spawn(move |program| program.serve(behaviour));
            }
        }
        if self.place == ELECTOR || self.sim.below(2) == 0 {
            for behaviour in [Behaviour::Quick, self.behaviour()] {
                self.spawn(move |program| program.work(behaviour, false));
            }
        }
        if self.place == ELECTOR {
            self.spawn(|program| program.work(Behaviour::Quick, true));
        }
        if self.history.lock().is_calm {
            self.spawn(Program::echo);
            self.spawn(Program::probe);
        }
        self.spawn(Program::call);
        self.spawn(Program::submit);
        for _ in 0..3 {
            self.spawn(Program::take_locks);
        }
    }

    /// Begins large multicasts that the program does not finish before the run is over.
    pub(crate) fn abandon_uploads(self) {
        if self.place == OBSERVER {
            // Its own later messages would have to wait, and it sends none.
            self.spawn(Program::pause_upload);
        } else {
            self.spawn(Program::forget_upload);
        }
    }

    async fn pause_upload(self) -> Option<()> {
        self.pause_up_to(secs(2)).await;
        let beginning = Ok::<_, io::Error>(Bytes::from(vec![0; 3 * WHOLE_BYTES_MAX]));
        let source = stream::iter([beginning]).chain(stream::pending());
        let channel = self.node.channel(name_of(Room::Waits));
        let _ = channel.multicast_stream(source).published().await;
        None
    }

    /// Stops polling a send without dropping it, as `buffered` does while the loop's body runs.
    async fn forget_upload(self) -> Option<()> {
        self.pause_up_to(secs(2)).await;
        let channel = self.node.channel(name_of(Room::Waits));
        let mut send = pin!(self.multicast_of(&channel, Room::Waits, Some(FORGOTTEN_BYTES)));
        let _ = timeout(millis(1), &mut send).await;
        std::future::pending().await
    }

    fn spawn<Task>(&self, task: impl FnOnce(Program) -> Task)
    where
        Task: Future<Output = Option<()>> + Send + 'static,
    {
        let program = self.clone();
        let task = task(self.clone());
        self.sim.spawn(self.place, async move {
            tokio::select! {
                biased;
                () = program.reach(Phase::Over) => {}
                _ = task => {}
            }
        });
    }

    fn behaviour(&self) -> Behaviour {
        [Behaviour::Quick, Behaviour::Slow, Behaviour::Restarting][self.sim.below(3)]
    }

    async fn reach(&self, phase: Phase) {
        while !self.phase.has_reached(phase) {
            self.phase.advanced.notified().await;
        }
    }

    fn is_draining(&self) -> bool {
        self.phase.has_reached(Phase::Draining)
    }

    /// Pauses, unless the run is draining.
    async fn pause_up_to(&self, longest: Duration) {
        let pause = millis(self.sim.below(longest.as_millis() as usize) as u64);
        let _ = timeout(pause, self.reach(Phase::Draining)).await;
    }

    /// Pauses after an item, as a task with this behaviour does. Returns whether it keeps its handle.
    async fn pause_after_item(&self, behaviour: Behaviour) -> bool {
        match self.sim.below(40) {
            _ if behaviour == Behaviour::Quick || self.is_draining() => {}
            0 => self.pause_up_to(secs(8)).await,
            1 if behaviour == Behaviour::Restarting => return false,
            2..8 => self.pause_up_to(millis(30)).await,
            _ => {}
        }
        true
    }

    /// Waits for the next round of a task that sends; `None` if there is none.
    async fn next_round(&self, round: usize) -> Option<Unfinished> {
        self.reach(Phase::Sending).await;
        let is_calm = self.history.lock().is_calm;
        let is_long = !is_calm && round % 2 == 1;
        self.pause_up_to(secs(if is_long { 15 } else { 1 })).await;
        (round < ROUNDS && !self.is_draining()).then(|| {
            self.history.lock().unfinished += 1;
            Unfinished(Arc::clone(&self.history))
        })
    }

    async fn subscribe(self, room: Option<Room>, kind: Kind, behaviour: Behaviour) -> Option<()> {
        if behaviour == Behaviour::Restarting && self.sim.one_in(2) {
            // This subscription begins in the middle of the flows.
            self.reach(Phase::Sending).await;
            self.pause_up_to(secs(3)).await;
        }
        loop {
            let is_filtered = self.sim.below(4) == 0;
            let mut start = self.node.subscribe(room.map_or("room:*", name_of));
            if is_filtered {
                start = start.matching("parity", "0").matching("Index", "#*");
            }
            let mut bytes_max = usize::MAX;
            if kind == Kind::Awaited && self.sim.one_in(6) {
                bytes_max = self.sim.choose(&[8, WHOLE_BYTES_MAX, 3 * WHOLE_BYTES_MAX]);
                start = start.bytes_max(bytes_max);
            }
            if kind == Kind::Observer {
                start = start.observe();
            }
            if kind != Kind::Awaited {
                start = start.skip_when_behind(WINDOW_BYTES / 2);
            }
            let mut subscription = start.await.ok()?;
            let index = {
                let mut log = self.history.lock();
                let entry = Subscription {
                    process: self.process,
                    room,
                    kind,
                    is_filtered,
                    bytes_max,
                    is_quick: behaviour == Behaviour::Quick,
                    opened: log.step(),
                    announced: None,
                    ended: None,
                    messages: Vec::new(),
                    losses: Vec::new(),
                };
                append(&mut log.subscriptions, entry)
            };
            self.aim.report(Moment::Subscribed, self.place);
            let announced = subscription.announced();
            self.spawn(|program| async move {
                announced.await.ok()?;
                let mut log = program.history.lock();
                log.subscriptions[index].announced = Some(log.step());
                Some(())
            });
            loop {
                let item = subscription.next().await?;
                self.record(index, subscription.item_role().as_str(), item);
                if !self.pause_after_item(behaviour).await {
                    break;
                }
            }
            let mut log = self.history.lock();
            log.subscriptions[index].ended = Some(log.step());
            self.aim.report(Moment::Unsubscribed, self.place);
        }
    }

    fn record(
        &self,
        subscription: usize,
        role: &str,
        item: Result<rolecast::Message, rolecast::Loss>,
    ) {
        let mut log = self.history.lock();
        let step = log.step();
        match item {
            Ok(message) => {
                let index = index_in(message.payload());
                assert_eq!(message.role().as_str(), name_of(log.multicasts[index].room));
                assert_eq!(message.header("index"), Some(&*format!("#{index}")));
                if log.subscriptions[subscription].kind != Kind::Observer {
                    log.multicasts[index].seq = message.seq().map(|seq| seq.0);
                }
                log.multicasts[index].epoch = Some(message.epoch());
                log.subscriptions[subscription].messages.push((index, step));
            }
            Err(loss) => {
                let room = HELD_ROOMS.into_iter().find(|room| name_of(*room) == role);
                log.subscriptions[subscription]
                    .losses
                    .push(ReportedLoss { loss, room, step });
            }
        }
    }

    async fn send(self, room: Room) -> Option<()> {
        let channel = self.node.channel(name_of(room)).slow_receivers(match room {
            Room::Evicts => SlowReceivers::Evict { after: secs(4) },
            Room::KeepsLast => SlowReceivers::KeepLast,
            Room::Waits | Room::Unheld => SlowReceivers::default(),
        });
        for round in 0.. {
            let unfinished = self.next_round(round).await?;
            let count = [1, 3, 20][self.sim.below(3)];
            let sent = join_all((0..count).map(|_| self.multicast(&channel, room))).await;
            self.spawn(|program| async move {
                for (index, receipt) in sent.into_iter().flatten() {
                    let outcome = outcome_of(&receipt).await.ok()?;
                    let mut log = program.history.lock();
                    log.multicasts[index].outcome = Some((outcome, receipt.holders(), log.step()));
                }
                drop(unfinished);
                Some(())
            });
        }
        None
    }

    async fn multicast(&self, channel: &Channel, room: Room) -> Option<(usize, rolecast::Receipt)> {
        self.multicast_of(channel, room, None).await
    }

    async fn multicast_of(
        &self,
        channel: &Channel,
        room: Room,
        bytes: Option<usize>,
    ) -> Option<(usize, rolecast::Receipt)> {
        let key = self.sim.below(4);
        let is_published = self.sim.below(3) > 0;
        let bytes = bytes.unwrap_or_else(|| match self.sim.below(20) {
            0 if room != Room::KeepsLast => 3 * WHOLE_BYTES_MAX,
            0..10 => WHOLE_BYTES_MAX,
            _ => 8,
        });
        let index = {
            let mut log = self.history.lock();
            let entry = Multicast {
                process: self.process,
                room,
                key,
                is_published,
                bytes,
                seq: None,
                begun: log.step(),
                sent: None,
                epoch: None,
                outcome: None,
            };
            append(&mut log.multicasts, entry)
        };
        let payload = payload_of(index, bytes);
        let send = if is_published {
            channel.publish(payload)
        } else {
            channel.multicast(payload)
        };
        let sent = send
            .key(key.to_string())
            .header("parity", (index % 2).to_string())
            .header("index", format!("#{index}"))
            .await;
        self.history.lock().multicasts[index].sent = Some(sent.clone().map(drop));
        Some((index, sent.ok()?))
    }

    async fn serve(self, behaviour: Behaviour) -> Option<()> {
        loop {
            let mut calls = self.node.subscribe("api").await.ok()?;
            loop {
                let Ok(call) = calls.next().await? else {
                    continue;
                };
                let index = index_in(call.payload());
                self.aim.report(Moment::CallTaken, self.place);
                let execution = self.execution(call.time_left());
                let run = append(&mut self.history.lock().calls[index].runs, execution);
                let goes_on = self.pause_after_item(behaviour).await;
                {
                    let mut log = self.history.lock();
                    log.calls[index].runs[run].ended = Some(log.step());
                }
                if !goes_on {
                    break;
                }
                let _ = call.send_reply(payload_of(index, 8));
            }
        }
    }

    fn execution(&self, time_left: Option<Duration>) -> Execution {
        Execution {
            process: self.process,
            begun_at: self.sim.now(),
            begun: self.history.lock().step(),
            ended: None,
            time_left,
        }
    }

    async fn echo(self) -> Option<()> {
        let mut probes = self.node.subscribe("probe").await.ok()?;
        loop {
            let _ = probes.next().await?.map(|probe| probe.send_reply(""));
        }
    }

    /// Measures what the network adds to a wait. Bursts fill a slow one for seconds.
    async fn probe(self) -> Option<()> {
        let probes = self.node.channel("probe");
        self.reach(Phase::Sending).await;
        while !self.is_draining() || self.history.lock().unfinished > 0 {
            let began = self.sim.now();
            let answers = probes.request_all("").timeout(secs(60)).await.ok()?;
            answers.collect().await;
            let took = self.sim.now().saturating_sub(began);
            {
                let mut log = self.history.lock();
                log.slowest_round_trip = log.slowest_round_trip.max(took);
            }
            self.sim.sleep(millis(250)).await;
        }
        None
    }

    async fn call(self) -> Option<()> {
        let api = self.node.channel("api");
        for round in 0.. {
            let _unfinished = self.next_round(round).await?;
            // Hundreds of requests to one holder fill its window.
            let is_burst = self.sim.below(12) == 0;
            let holders = api.holders().await.ok()?;
            let api = match holders.first() {
                Some(holder) if is_burst => api.clone().at_node(*holder),
                _ => api.clone(),
            };
            let count = if is_burst {
                200 + self.sim.below(300)
            } else {
                5
            };
            join_all((0..count).map(|_| self.call_once(&api, is_burst))).await;
        }
        None
    }

    async fn call_once(&self, api: &Channel, is_burst: bool) {
        let key = Some(self.sim.below(8)).filter(|key| *key < 4);
        let is_request = is_burst || self.sim.below(3) > 0;
        let timeout = [millis(300), secs(10), secs(10)][self.sim.below(3)];
        let call = Call {
            key,
            is_request,
            timeout,
            made_at: self.sim.now(),
            result: None,
            runs: Vec::new(),
        };
        let index = append(&mut self.history.lock().calls, call);
        let api = match key {
            Some(key) => api
                .clone()
                .pick(rolecast::Pick::Sticky(key.to_string().into())),
            None => api.clone(),
        };
        let payload = payload_of(index, 8);
        let result = if is_request {
            let reply = api.request(payload).timeout(timeout).await;
            reply.map(|reply| assert_eq!(index_in(&reply.payload), index))
        } else {
            api.anycast(payload).timeout(timeout).await.map(drop)
        };
        self.history.lock().calls[index].result = Some(result);
    }

    async fn work(self, behaviour: Behaviour, is_broken: bool) -> Option<()> {
        loop {
            let at_once = 1 + self.sim.below(3) as u32;
            let mut jobs = self.node.worker("jobs").at_once(at_once).await.ok()?;
            let is_stream = self.sim.below(2) == 0;
            loop {
                let job = match behaviour {
                    Behaviour::Quick if is_stream => jobs.by_ref().next().await?,
                    Behaviour::Quick => jobs.next().await?,
                    // Like a `select!` with other work.
                    _ if !self.is_draining() => {
                        let Ok(job) = timeout(millis(200), jobs.next()).await else {
                            self.pause_up_to(secs(2)).await;
                            continue;
                        };
                        job?
                    }
                    _ => jobs.next().await?,
                };
                let index = index_in(job.payload());
                self.aim.report(Moment::JobTaken, self.place);
                let execution = self.execution(None);
                let run = append(&mut self.history.lock().jobs[index].attempts, execution);
                let goes_on = self.pause_after_item(behaviour).await;
                {
                    let mut log = self.history.lock();
                    log.jobs[index].attempts[run].ended = Some(log.step());
                }
                let _ = if is_broken {
                    job.failed("broken").await
                } else {
                    job.done(payload_of(index, 8)).await
                };
                if !goes_on {
                    break;
                }
            }
        }
    }

    async fn submit(self) -> Option<()> {
        let queue = self.node.queue("jobs");
        for round in 0.. {
            let _unfinished = self.next_round(round).await?;
            let submit = async |_| {
                let job = Job {
                    submitted_at: self.sim.now(),
                    result: None,
                    attempts: Vec::new(),
                };
                let index = append(&mut self.history.lock().jobs, job);
                let done = queue
                    .submit(payload_of(index, 8))
                    .attempts(2)
                    .into_future()
                    .await;
                let done = done.map(|done| assert_eq!(index_in(&done.payload), index));
                self.history.lock().jobs[index].result =
                    Some(done.map_err(|error| error.to_string()));
            };
            join_all((0..=self.sim.below(4)).map(submit)).await;
        }
        None
    }

    /// Takes and releases locks, and checks invariant 5: no two tasks own a lock at the same time.
    async fn take_locks(self) -> Option<()> {
        for round in 0..ROUNDS / 2 {
            let _unfinished = self.next_round(round).await?;
            let lock = self.sim.below(2);
            let patience = [millis(50), secs(300)][self.sim.below(2)];
            let Ok(guard) = timeout(patience, self.node.lock(format!("lock:{lock}"))).await else {
                assert!(
                    patience < secs(1),
                    "a lock that nobody keeps was not granted"
                );
                continue;
            };
            let guard = Arc::new(guard.ok()?);
            if guard.is_owner() {
                self.aim.report(Moment::LockGranted, self.place);
                let grants = &mut self.history.lock().grants[lock];
                for (fence, earlier) in grants.iter() {
                    let is_owner = earlier.upgrade().is_some_and(|earlier| earlier.is_owner());
                    assert!(
                        !is_owner && *fence < guard.fence(),
                        "two owners of a lock overlap"
                    );
                }
                grants.push((guard.fence(), Arc::downgrade(&guard)));
            }
            self.pause_up_to(millis(400)).await;
        }
        None
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.lock().unfinished -= 1;
    }
}

fn name_of(room: Room) -> &'static str {
    match room {
        Room::Waits => "room:waits",
        Room::Evicts => "room:evicts",
        Room::KeepsLast => "room:last",
        Room::Unheld => "unheld",
    }
}

fn payload_of(index: usize, bytes: usize) -> Vec<u8> {
    (index as u64).to_le_bytes().repeat(bytes / 8)
}

/// Returns the history index that a payload carries, and checks that the payload is complete.
fn index_in(payload: &[u8]) -> usize {
    let index = u64::from_le_bytes(payload[..8].try_into().unwrap()) as usize;
    assert!([8, WHOLE_BYTES_MAX, 3 * WHOLE_BYTES_MAX, FORGOTTEN_BYTES].contains(&payload.len()));
    assert_eq!(payload, payload_of(index, payload.len()));
    index
}
