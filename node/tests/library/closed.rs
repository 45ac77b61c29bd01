//! Whatever waits on a node ends with it.

use std::future::IntoFuture;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use rolecast::{MeshSecret, Node};
use rolecast_test_support::within;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::kept::keepers;

const DAY: Duration = Duration::from_secs(24 * 3600);

type Wait = (&'static str, LocalBoxFuture<'static, ()>);

fn runtime() -> Runtime {
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads(1).enable_all().build().unwrap()
}

fn wait(name: &'static str, future: impl IntoFuture + 'static) -> Wait {
    (name, future.into_future().map(drop).boxed_local())
}

/// Waits that would take a day.
async fn waits_for_messages(node: &'static Node) -> Vec<Wait> {
    let mut subscription = node.subscribe("silent").await.unwrap();
    let mut observer = node.subscribe("silent").observe().await.unwrap();
    let mut inbox = node.register("quiet").await.unwrap();
    let mut events = node.watch();
    let nobody = &*Box::leak(Box::new(node.channel("nobody")));
    let mut changes = nobody.holder_changes().unwrap();
    let deaf = &*Box::leak(Box::new(node.channel("deaf")));
    Box::leak(Box::new(node.subscribe("deaf").await.unwrap()));
    let receipt = deaf.multicast("unread").await.unwrap();
    let answers = deaf.request_all("?").timeout(DAY).await.unwrap();
    let mut handler = node.subscribe("asked").await.unwrap();
    let mut asked = node
        .channel("asked")
        .request("?")
        .timeout(DAY)
        .into_future();
    let request = tokio::select! {
        reply = &mut asked => panic!("{reply:?}"),
        request = handler.next() => request.unwrap().unwrap(),
    };
    let large = async move { while deaf.multicast(vec![0; 1 << 20]).await.is_ok() {} };
    vec![
        wait("subscription", async move { subscription.next().await }),
        wait("observer", async move { observer.next().await }),
        wait("inbox", async move { inbox.next().await }),
        wait(
            "events",
            async move { while events.next().await.is_some() {} },
        ),
        wait("holders", nobody.wait_for_holders(1)),
        wait("changes", async move { changes.next().await }),
        wait("receipt", async move { receipt.acked().await }),
        wait("answers", answers.collect()),
        wait("anycast", deaf.anycast("!").timeout(DAY)),
        wait("request", asked),
        wait("cancellation", async move {
            let _handler = handler;
            request.cancelled().await;
        }),
        wait("room", large),
        wait("closed", node.closed()),
    ]
}

async fn waits_for_jobs(node: &'static Node) -> Vec<Wait> {
    let mut idle = node.worker("idle").await.unwrap();
    let mut busy = node.worker("busy").at_once(3).await.unwrap();
    let queue = node.queue("busy");
    let running = queue.submit("runs").later().await.unwrap();
    let job = busy.next().await.unwrap();
    let keyed = queue.job("key").parts(2);
    let (sent, keyed_job) = tokio::join!(keyed.send("first"), async {
        let job = busy.next().await.unwrap();
        let part = job.parts().next().await.unwrap();
        part.into_bytes().await.unwrap();
        job
    });
    sent.unwrap();
    let keyed_job = std::rc::Rc::new(keyed_job);
    let same_job = keyed_job.clone();
    let kept = queue.submit("kept").keep(DAY).later().await.unwrap();
    let kept_job = busy.next().await.unwrap();
    Box::leak(Box::new(busy));
    let waiting = queue.submit("waits").later().await.unwrap();
    let mut consumer = node.worker("log").kept_as("reader").await.unwrap();
    node.kept("unread").consumer("absent").await.unwrap();
    let unread = node.channel("unread").keep(DAY);
    let stored = unread.multicast("stored").await.unwrap();
    vec![
        wait("worker", async move { idle.next().await }),
        wait("running job", async move { running.result().await }),
        wait("waiting job", async move { waiting.result().await }),
        wait("submission", queue.submit("waits too")),
        wait("job", async move { job.cancelled().await }),
        wait("keyed job", async move { keyed.result().await }),
        wait("parts", async move {
            let mut parts = keyed_job.parts();
            while parts.next().await.is_some() {}
        }),
        wait("assembly", async move { same_job.cancelled().await }),
        wait("kept result", async move { kept.result().await }),
        wait("kept job", async move { kept_job.cancelled().await }),
        wait("consumer", async move { consumer.next().await }),
        wait("kept receipt", async move { stored.taken().await }),
    ]
}

async fn waits_for_locks(node: &'static Node) -> Vec<Wait> {
    let guard = node.lock("account").await.unwrap();
    let lost = guard.lost();
    Box::leak(Box::new(guard));
    let mut claim = node.register_unique("leader").await.unwrap();
    vec![
        wait("lock", node.lock("account")),
        wait("loss", lost),
        wait(
            "claim",
            async move { while claim.next().await.is_some() {} },
        ),
    ]
}

/// Calls that are first made after the end.
fn later_calls(node: &'static Node) -> Vec<Wait> {
    let channel = &*Box::leak(Box::new(node.channel("late")));
    let kept = Box::leak(Box::new(channel.clone().keep(DAY)));
    let ordered = Box::leak(Box::new(channel.clone().total_order()));
    let store = &*Box::leak(Box::new(node.kept("late")));
    let keyed = node.queue("late").job("key");
    vec![
        wait("subscribe", node.subscribe("late")),
        wait("register", node.register("late")),
        wait("publish", channel.publish("!")),
        wait("reserve", channel.reserve(1)),
        wait("request", channel.request("?").timeout(DAY)),
        wait("request to all", channel.request_all("?").timeout(DAY)),
        wait("ordered", ordered.multicast("!").timeout(DAY)),
        wait("kept", kept.multicast("!").timeout(DAY)),
        wait("last", store.last("key")),
        wait("read", async move { store.read(0).next().await }),
        wait("lock", node.lock("late")),
        wait("worker", node.worker("late")),
        wait("job", node.queue("late").submit("!")),
        wait("keyed job", async move { keyed.send("!").await }),
        wait("members", node.members()),
        wait("owners", node.owners()),
        wait("electors", node.electors()),
        wait("keepers", node.keepers()),
        wait("queues", node.queues()),
        wait("shutdown", node.shutdown()),
    ]
}

/// The names of the waits that have not ended after so long; those remain.
async fn unended(waits: &mut Vec<Wait>, after: Duration) -> Vec<&'static str> {
    let ends = join_all(waits.iter_mut().map(|wait| timeout(after, &mut wait.1))).await;
    let mut ends = ends.into_iter();
    waits.retain(|_| ends.next().unwrap().is_err());
    waits.iter().map(|wait| wait.0).collect()
}

fn check_that_all_waits_end(end: impl FnOnce(Runtime, &Node)) {
    let directory = tempfile::tempdir().unwrap();
    let of_the_node = runtime();
    let mut nodes = of_the_node.block_on(keepers(&MeshSecret::generate(), &[directory.path()]));
    let node = &*Box::leak(Box::new(nodes.remove(0)));
    let of_the_program = runtime();
    let mut waits = of_the_program.block_on(within(async {
        let mut waits = waits_for_messages(node).await;
        waits.extend(waits_for_jobs(node).await);
        waits.extend(waits_for_locks(node).await);
        let all = Vec::from_iter(waits.iter().map(|wait| wait.0));
        assert_eq!(unended(&mut waits, Duration::from_millis(100)).await, all);
        waits
    }));
    end(of_the_node, node);
    of_the_program.block_on(async {
        let limit = Duration::from_secs(4);
        assert_eq!(unended(&mut waits, limit).await, [""; 0]);
        assert_eq!(unended(&mut later_calls(node), limit).await, [""; 0]);
    });
}

#[test]
fn all_waits_end_with_a_shutdown() {
    check_that_all_waits_end(|runtime, node| {
        runtime.block_on(node.shutdown_within(Duration::from_millis(100)));
    });
}

#[test]
fn all_waits_end_with_the_runtime_of_their_node() {
    check_that_all_waits_end(|runtime, _| drop(runtime));
}
