//! Whole nodes that are nearly idle for 400 days, for what expires or overflows only with time.
//!
//! The nodes run for a few seconds at a time, and all their clocks leap over the rest.
//! A leap ends every connection, so the age of a single connection is not tested.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Inbox, InboxItem, Node, Owner, Ownership};
use rolecast_sim::{Check, Sim, secs};
use tokio::time::timeout;

use crate::effort;

const DAYS: u64 = 400;
const DAY: Duration = Duration::from_secs(86_400);
/// Beyond the 49.7 days that 32 bits of milliseconds hold.
const HISTORY_DAYS: u64 = 75;
const DELAY_DAYS: u64 = 290;

#[test]
fn nodes_work_after_400_days_as_on_the_first() {
    let step = effort(40, 1);
    let check = Check::new().seeds(0..1).within(secs(20_000));
    check.run(|sim| async move {
        let mut mesh = Mesh::start(&sim).await;
        let epochs = Vec::from_iter(mesh.nodes.iter().map(Node::epoch));
        let delayed = mesh.client().queue("jobs").submit("delayed");
        let delayed = delayed.keep(DAY * 2 * DAYS as u32);
        let delayed = delayed.delay(DAY * DELAY_DAYS as u32 + DAY / 2);
        let delayed = delayed.later().await.unwrap();
        let mut idle_at_first = None;
        for day in (0..=DAYS).step_by(step as usize) {
            mesh.exchange_messages(day).await;
            mesh.keep_history(day, step).await;
            mesh.check_lock(day).await;
            let has_run = delayed.try_result().await.unwrap().is_some();
            assert_eq!(has_run, day > DELAY_DAYS, "day {day}");
            if day % 40 == 0 {
                mesh.receive_a_visitor().await;
            }
            if day % 200 == 0 {
                let idle = mesh.idle_packets().await;
                let first = *idle_at_first.get_or_insert(idle);
                assert!(idle <= first + first / 2, "day {day}: {first}, then {idle}");
            }
            sim.leap(DAY * step as u32);
            sim.sleep(secs(8)).await;
        }
        let later = Vec::from_iter(mesh.nodes.iter().map(Node::epoch));
        assert_eq!(later, epochs, "a node was declared down");
    });
}

/// Three keepers, a client, and a process that is attached to a keeper and serves the client.
struct Mesh {
    sim: Sim,
    nodes: Vec<Node>,
    news: Inbox,
    owner: Arc<Mutex<Option<Owner>>>,
    fence: u64,
}

impl Mesh {
    async fn start(sim: &Sim) -> Self {
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            let builder = sim.builder().elector(seat, 3).store("store");
            let builder = builder.state_dir(format!("state-{seat}"));
            nodes.push(builder.start().await.unwrap());
        }
        nodes.push(sim.builder().start().await.unwrap());
        let server = sim.builder().behind(nodes[0].id()).start().await.unwrap();
        nodes.push(server.clone());
        sim.meet(&nodes).await;

        let mut echo = server.register("echo").await.unwrap();
        tokio::spawn(async move {
            while let Some(item) = echo.next().await {
                let request = item.into_message().expect("no request is lost");
                let payload = request.payload().clone();
                request.reply(payload).await.unwrap();
            }
        });
        let mut jobs = server.worker("jobs").await.unwrap();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                job.done("").await.unwrap();
            }
        });
        let owner = Arc::new(Mutex::new(None));
        let mut lock = server.register_unique("lock").await.unwrap();
        let latest = Arc::clone(&owner);
        tokio::spawn(async move {
            while let Some(event) = lock.next().await {
                if let Ownership::Owner(owner) = event {
                    *latest.lock().unwrap() = Some(owner);
                }
            }
        });
        let news = server.register("news").await.unwrap();
        nodes[3].wait_for("news", 1).await.unwrap();
        Mesh {
            sim: sim.clone(),
            nodes,
            news,
            owner,
            fence: 0,
        }
    }

    fn client(&self) -> &Node {
        &self.nodes[3]
    }

    /// A multicast, a message in total order, a request, a job and a kept job.
    async fn exchange_messages(&mut self, day: u64) {
        let text = day.to_string();
        let client = self.client().clone();
        let news = client.channel("news");
        news.multicast(text.clone()).await.unwrap();
        let ordered = news.total_order();
        ordered.multicast(text.clone()).await.unwrap();
        for _ in 0..2 {
            let item = timeout(secs(10), self.news.next()).await;
            match item {
                Ok(Some(InboxItem::Message(message))) => assert_eq!(message.payload(), &text),
                other => panic!("day {day}: {other:?}"),
            }
        }
        let reply = client.channel("echo").request(text.clone()).await;
        assert_eq!(reply.unwrap().payload, text);
        let jobs = client.queue("jobs");
        jobs.submit(text.clone()).await.unwrap();
        let kept = jobs.submit(text).keep(DAY / 2).later().await.unwrap();
        kept.result().await.unwrap();
    }

    /// Stores a message under the id of the one before, and checks that exactly the old ones have expired.
    async fn keep_history(&self, day: u64, step: u64) {
        let time_to_live = DAY * HISTORY_DAYS as u32 + DAY / 2;
        let channel = self.client().channel("history").keep(time_to_live);
        let channel = channel.history();
        for is_repeated in [false, true] {
            let receipt = channel.multicast(day.to_string()).id("daily").await;
            assert_eq!(receipt.unwrap().is_duplicate(), is_repeated, "day {day}");
        }
        let mut days = Vec::new();
        let mut stored = self.client().kept("history").read(1);
        while let Some(message) = stored.next().await.unwrap() {
            let text = str::from_utf8(&message.payload).unwrap();
            days.push(text.parse::<u64>().unwrap());
        }
        let sent = (0..=day).step_by(step as usize);
        let young = sent.filter(|sent| day - sent <= HISTORY_DAYS);
        assert_eq!(days, Vec::from_iter(young), "day {day}");
    }

    /// The lease does not outlast a leap, so the lock comes back with a greater fence.
    async fn check_lock(&mut self, day: u64) {
        let fence = || {
            let owner = self.owner.lock().unwrap();
            let owner = owner.as_ref().filter(|owner| owner.is_owner());
            owner.map(Owner::fence)
        };
        self.sim.until(secs(30), async || fence().is_some()).await;
        let fence = fence().unwrap();
        assert!(fence > self.fence, "day {day}");
        self.fence = fence;
    }

    /// A node joins, is seen by all, and leaves.
    async fn receive_a_visitor(&self) {
        let seed = self.nodes[0].addr();
        let visitor = self.sim.builder().seeds([seed]).start().await.unwrap();
        self.sim.meet(self.nodes.iter().chain([&visitor])).await;
        visitor.shutdown().await;
        self.sim.meet(&self.nodes).await;
    }

    async fn idle_packets(&self) -> u64 {
        self.sim.sleep(secs(15)).await;
        let (before, _) = self.sim.sent();
        self.sim.sleep(secs(20)).await;
        self.sim.sent().0 - before
    }
}
