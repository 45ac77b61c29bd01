//! Kept messages, with real keepers on real disks.

mod upkeep;

use std::path::Path;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use rolecast::{
    Job, KEPT_BYTES_MAX, KeptError, KeptInfo, MeshSecret, Node, NotSent, StartError, Worker,
};
use rolecast_test_support::{PATIENCE, until, within};

use crate::mesh::builder;

const DAY: Duration = Duration::from_secs(24 * 3600);
const SOON: std::ops::Range<Duration> = Duration::ZERO..Duration::from_millis(1);

/// Starts a keeper in each of these directories, and waits until they work.
///
/// Several keepers get their state directories beside their stores.
pub(crate) async fn keepers(secret: &MeshSecret, directories: &[&Path]) -> Vec<Node> {
    let nodes = start(secret, directories).await;
    for node in &nodes {
        until(async || node.own_keeper().is_some_and(|own| own.trouble.is_none())).await;
    }
    nodes
}

async fn start(secret: &MeshSecret, directories: &[&Path]) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for (seat, directory) in (1..).zip(directories) {
        let mut keeper = builder(secret).elector(seat, directories.len() as u8);
        if directories.len() > 1 {
            keeper = keeper.state_dir(directory.with_extension("state"));
        }
        let seeds: Vec<_> = nodes.iter().map(Node::addr).collect();
        let keeper = keeper.store(directory).store_max(4 << 20).seeds(seeds);
        nodes.push(keeper.start().await.unwrap());
    }
    nodes
}

pub(crate) async fn one_keeper() -> (Node, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = keepers(&MeshSecret::generate(), &[directory.path()]).await;
    (nodes.remove(0), directory)
}

async fn next(worker: &mut Worker) -> Job {
    worker.next().await.unwrap()
}

#[tokio::test]
async fn a_job_whose_client_shuts_down_is_not_reported_as_not_stored() {
    within(async {
        let secret = MeshSecret::generate();
        let directory = tempfile::tempdir().unwrap();
        let keeper = keepers(&secret, &[directory.path()]).await.remove(0);
        let client = builder(&secret).seeds([keeper.addr()]);
        let client = client.start().await.unwrap();
        let queue = client.queue("pay");
        let result = tokio::spawn(queue.submit("charge").keep(DAY).into_future());
        let _running = next(&mut keeper.worker("pay").await.unwrap()).await;
        client.shutdown().await;
        assert!(result.await.unwrap().unwrap_err().may_be_stored());
    })
    .await;
}

async fn info(node: &Node, role: &str) -> KeptInfo {
    node.kept(role).info().await.unwrap().unwrap()
}

async fn stored(node: &Node, role: &str) -> Vec<String> {
    let mut messages = node.kept(role).read(0);
    let mut all = Vec::new();
    while let Some(message) = messages.next().await.unwrap() {
        all.push(String::from_utf8(message.payload.into()).unwrap());
    }
    all
}

#[tokio::test]
async fn each_consumer_gets_its_messages_which_then_stay_as_history() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let orders = node.channel("orders").keep(DAY);
        let us = orders.multicast("us").header("region", "us").await.unwrap();
        let eu = || orders.multicast("eu").header("region", "eu").id("o-17");
        let first = eu().key("k").await.unwrap();
        let second = eu().await.unwrap();
        assert_eq!((us.position(), first.position()), (1, 2));
        assert_eq!((second.position(), second.is_duplicate()), (2, true));

        node.kept("orders").consumer("audit").await.unwrap();
        let billing = node.worker("orders").kept_as("billing");
        let mut billing = billing.matching("region", "e*").await.unwrap();
        let job = next(&mut billing).await;
        let kept = job.kept().unwrap();
        assert_eq!(
            (kept.position, &*kept.id, kept.key.as_deref()),
            (2, "o-17", Some("k"))
        );
        assert_eq!((job.header("region"), job.attempt()), (Some("eu"), 1));
        job.done("").await.unwrap();
        until(async || info(&node, "orders").await.consumers[1].waiting == 0).await;
        assert_eq!(stored(&node, "orders").await, ["us", "eu"]);

        let mut audit = node.worker("orders").kept_as("audit").await.unwrap();
        for id in ["orders@1", "o-17"] {
            let job = next(&mut audit).await;
            assert_eq!(job.kept().unwrap().id, id);
            job.done("").await.unwrap();
        }
        us.taken().await.unwrap();
        first.taken().await.unwrap();
        assert_eq!(stored(&node, "orders").await, ["us", "eu"]);
        assert_eq!(info(&node, "orders").await.waiting, 0);
        assert_eq!(
            node.kept("orders")
                .last("k")
                .await
                .unwrap()
                .unwrap()
                .position,
            2
        );
        assert!(node.kept("orders").forget("audit").await.unwrap());
        assert!(!node.kept("orders").forget("audit").await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn a_failing_message_holds_up_an_ordered_consumer_until_it_is_dead() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let mails = node.channel("mails").keep(DAY);
        let bad = mails.multicast("bad").await.unwrap();
        mails.multicast("good").await.unwrap();
        let worker = node.worker("mails").kept_as("smtp").at_once(4).in_order();
        let mut worker = worker.attempts(2).back_off(SOON).await.unwrap();
        for attempt in 1..=2 {
            let job = next(&mut worker).await;
            assert_eq!((&job.payload()[..], job.attempt()), (&b"bad"[..], attempt));
            job.failed("no such <user>").await.unwrap();
        }
        let attempts = 2;
        let reason = "no such <user>".to_owned();
        assert_eq!(bad.taken().await, Err(KeptError::Dead { attempts, reason }));
        let good = next(&mut worker).await;
        assert_eq!(good.payload(), "good");
        good.done("").await.unwrap();

        let dead = node.kept("mails").dead().next().await.unwrap().unwrap();
        assert_eq!((&*dead.consumer, &*dead.reason), ("smtp", "no such <user>"));
        assert_eq!(node.kept("mails").again().await, Ok(1));
        let job = next(&mut worker).await;
        assert_eq!((&job.payload()[..], job.attempt()), (&b"bad"[..], 3));
        job.done("").await.unwrap();
        bad.taken().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn time_and_purges_decide_what_is_delivered() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let brief = node.channel("news").keep(Duration::from_millis(50));
        let expired = brief.multicast("expired").await.unwrap();
        assert_eq!(expired.taken().await, Err(KeptError::Expired));
        let news = node.channel("news").keep(DAY).history();
        let purged = news.multicast("purged").header("a", "1").await.unwrap();
        let began = tokio::time::Instant::now();
        let delay = Duration::from_millis(400);
        let late = news.multicast("late").delay(delay).await.unwrap();
        assert_eq!(node.kept("news").purge().older(DAY).await, Ok(0));
        assert_eq!(node.kept("news").purge().matching("a", "1").await, Ok(1));
        assert_eq!(purged.taken().await, Err(KeptError::Purged));

        let mut worker = node.worker("news").kept_as("default").await.unwrap();
        let job = next(&mut worker).await;
        assert_eq!(job.payload(), "late");
        assert!(began.elapsed() >= delay - Duration::from_millis(1));
        job.done("").await.unwrap();
        late.taken().await.unwrap();
        assert_eq!(stored(&node, "news").await, ["late"], "history stays");
    })
    .await;
}

#[tokio::test]
async fn jobs_and_their_results_outlive_the_node() {
    within(async {
        let secret = MeshSecret::generate();
        let directory = tempfile::tempdir().unwrap();
        let restart = async || keepers(&secret, &[directory.path()]).await.remove(0);
        let node = restart().await;
        let submit = |text: &'static str| node.queue("resize").submit(text).keep(DAY).later();
        let ticket = submit("photo").await.unwrap().id().to_owned();
        let cancelled = submit("cancelled").await.unwrap();
        assert_eq!(cancelled.cancel().await, Ok(true));
        assert_eq!(cancelled.result().await, Err(KeptError::Purged));
        node.shutdown().await;

        let node = restart().await;
        assert_eq!(node.ticket(&ticket).try_result().await, Ok(None));
        let mut worker = node.worker("resize").await.unwrap();
        next(&mut worker).await.done("small").await.unwrap();
        assert_eq!(
            node.ticket(&ticket).result().await.unwrap().payload,
            "small"
        );
        node.shutdown().await;

        let node = restart().await;
        assert_eq!(
            node.ticket(&ticket).result().await.unwrap().payload,
            "small"
        );
        assert_eq!(
            node.ticket("resize@9").result().await,
            Err(KeptError::Forgotten)
        );
    })
    .await;
}

#[tokio::test]
async fn a_full_store_refuses_senders_drains_and_is_used_again() {
    within(async {
        let (node, directory) = one_keeper().await;
        let old = node.channel("old").keep(DAY);
        old.multicast("stays").id("1").await.unwrap();
        let bulk = node.channel("bulk").keep(DAY);
        for _ in 0..2 {
            let mut count = 0;
            let error = loop {
                match bulk.multicast(vec![7; 100_000]).timeout(PATIENCE).await {
                    Ok(_) => count += 1,
                    Err(error) => break error,
                }
            };
            assert_eq!(error, KeptError::Full);
            let repeat = old
                .multicast(vec![7; KEPT_BYTES_MAX])
                .id("1")
                .timeout(PATIENCE);
            assert!(repeat.await.unwrap().is_duplicate());
            let sizes = [KEPT_BYTES_MAX, KEPT_BYTES_MAX, 1];
            let sent = sizes.map(|size| {
                bulk.multicast(vec![7; size])
                    .timeout(PATIENCE)
                    .into_future()
            });
            for sent in join_all(sent).await {
                assert_eq!(sent.unwrap_err(), KeptError::Full, "none passes another");
            }
            assert!(count >= 25, "only {count} fit");
            let files = std::fs::read_dir(directory.path()).unwrap();
            let bytes: u64 = files
                .map(|file| file.unwrap().metadata().unwrap().len())
                .sum();
            assert!(bytes <= 4 << 20, "{bytes} bytes");
            let mut worker = node.worker("bulk").kept_as("default").await.unwrap();
            for _ in 0..count {
                next(&mut worker).await.done("").await.unwrap();
            }
            until(async || node.own_keeper().unwrap().room_bytes > 3_000_000).await;
        }
        assert_eq!(stored(&node, "old").await, ["stays"]);
    })
    .await;
}

#[tokio::test]
async fn three_keepers_keep_the_order_through_a_lost_leader_and_a_lost_disk() {
    within(async {
        let secret = MeshSecret::generate();
        let root = tempfile::tempdir().unwrap();
        let directories = ["1", "2", "3"].map(|name| root.path().join(name));
        let paths = directories.each_ref().map(|directory| directory.as_path());
        let mut nodes = keepers(&secret, &paths).await;
        let leads = |node: &Node| node.own_keeper().unwrap().is_leader;
        let leader = nodes.iter().position(leads).unwrap();
        let leader = nodes.remove(leader);

        let texts: Vec<String> = (0..600).map(|number| number.to_string()).collect();
        let channel = nodes[0].channel("log").keep(DAY);
        let send = |text: &String| {
            channel
                .multicast(text.clone())
                .timeout(PATIENCE)
                .into_future()
        };
        try_join_all(texts[..300].iter().map(send)).await.unwrap();
        let (sent, _) = tokio::join!(
            try_join_all(texts[300..].iter().map(send)),
            leader.shutdown()
        );
        assert_eq!(sent.unwrap().last().unwrap().position(), 600);

        nodes.pop().unwrap().shutdown().await;
        let trouble = || nodes[0].own_keeper().unwrap().trouble.unwrap_or_default();
        until(async || trouble().contains("no majority")).await;
        let refused = channel.multicast("x").timeout(Duration::from_millis(300));
        assert!(matches!(refused.await, Err(KeptError::Unavailable { .. })));
        let emptied = usize::from(nodes[0].own_keeper().unwrap().seat) - 1;
        nodes.pop().unwrap().shutdown().await;

        std::fs::remove_dir_all(paths[emptied]).unwrap();
        let nodes = keepers(&secret, &paths).await;
        assert_eq!(stored(&nodes[emptied], "log").await, texts);
    })
    .await;
}

#[tokio::test]
async fn a_store_grows_to_three_keepers_that_start_with_that_number() {
    within(async {
        let secret = MeshSecret::generate();
        let root = tempfile::tempdir().unwrap();
        let directories = ["1", "2", "3"].map(|name| root.path().join(name));
        let paths = directories.each_ref().map(|directory| directory.as_path());
        let node = keepers(&secret, &paths[..1]).await.remove(0);
        node.channel("log")
            .keep(DAY)
            .multicast("one")
            .await
            .unwrap();
        node.shutdown().await;

        let nodes = start(&secret, &paths).await;
        for node in &nodes {
            until(async || node.own_keeper().is_some_and(|own| own.trouble.is_none())).await;
        }
        // The procedure of release 0.1.3 ends with a recovery.
        let plan = nodes[1].plan_store_recovery().await.unwrap();
        assert_eq!((plan.messages, plan.lost_since), (1, None));
        assert_eq!(nodes[1].recover_store().await, Ok(plan));
        let log = nodes[2].channel("log").keep(DAY);
        log.multicast("two").timeout(PATIENCE).await.unwrap();
        assert_eq!(stored(&nodes[2], "log").await, ["one", "two"]);
    })
    .await;
}

#[tokio::test]
async fn what_cannot_be_kept_is_refused_with_its_cause() {
    within(async {
        let (_keeper, directory) = one_keeper().await;
        let secret = MeshSecret::generate();
        let store = |seats| builder(&secret).elector(1, seats).store(directory.path());
        for (start, cause) in [
            (store(1), "another keeper uses it"),
            (store(1).store_max(1_000), "at least 4 MiB"),
            (builder(&secret).store(directory.path()), "only an elector"),
        ] {
            let Err(StartError::Store { problem, .. }) = start.start().await else {
                panic!("it started in spite of: {cause}");
            };
            assert!(problem.contains(cause), "{problem}");
        }

        let node = builder(&secret).start().await.unwrap();
        let orders = node.channel("orders").keep(DAY);
        let alone = orders.multicast("x").timeout(Duration::from_millis(300));
        assert_eq!(alone.await.unwrap_err(), KeptError::NoKeepers);
        let large = orders.multicast(vec![0; KEPT_BYTES_MAX + 1]).await;
        assert!(matches!(
            large,
            Err(KeptError::NotSent(NotSent::TooLarge { .. }))
        ));
        let pattern = node.channel("orders:*").keep(DAY);
        for (error, cause) in [
            (pattern.multicast("x").await.err(), "one role"),
            (
                orders.multicast("x").id("").await.err(),
                "id cannot be empty",
            ),
            (
                node.kept("orders").consumer("a:b").await.err(),
                "consumer's name",
            ),
            (node.ticket("17").result().await.err(), "not the ticket"),
        ] {
            let error = error.unwrap();
            assert!(
                error.to_string().contains(cause) && !error.may_be_stored(),
                "{error}"
            );
        }
    })
    .await;
}

#[tokio::test]
async fn the_first_send_leaves_no_span_open() {
    use tracing::Instrument as _;
    use tracing_subscriber::layer::{Identity, SubscriberExt as _};
    use tracing_subscriber::registry::{LookupSpan as _, Registry};

    within(async {
        let node = crate::mesh::mesh(1).await.remove(0);
        let dispatch = tracing::Dispatch::new(Registry::default().with(Identity::new()));
        let _default = tracing::dispatcher::set_default(&dispatch);
        let span = tracing::error_span!("request");
        let id = span.id().unwrap();
        let orders = node.channel("orders").keep(Duration::from_secs(1));
        let send = orders.multicast("shoes").timeout(Duration::from_millis(1));
        send.into_future().instrument(span).await.unwrap_err();
        let registry = dispatch.downcast_ref::<Registry>().unwrap();
        assert!(registry.span(&id).is_none());
    })
    .await;
}
