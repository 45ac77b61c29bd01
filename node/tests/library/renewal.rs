//! A node that is declared down while it is alive: the only thread of its runtime is blocked until its peers have declared it down.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use rolecast::{Channel, Gap, InboxItem, MeshEvent, MeshSecret, NotSent, Receipt, SendError, Seq};
use rolecast_test_support::within;
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::mesh::{builder, message};

fn one_worker_runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Creates a named pipe, which blocks a writer until a reader opens it.
fn make_fifo(path: &Path) {
    rolecast_test_support::tool("mkfifo", &[path]).unwrap();
}

/// Holds up everything that runs there, until the answer is sent or dropped.
fn hold_up(runtime: &Runtime) -> mpsc::Sender<()> {
    let (go_on, held) = mpsc::channel();
    runtime.spawn(async move {
        // An error means to go on as well.
        let _ = held.recv();
    });
    go_on
}

/// Sends as soon as there is a holder: a node that slept may have given the others up, too.
async fn multicast(channel: &Channel, payload: &'static str) -> Receipt {
    loop {
        channel.wait_for_holders(1).await.expect("it is not closed");
        match channel.multicast(payload).await {
            Ok(receipt) => return receipt,
            Err(SendError::NotSent(NotSent::NoHolder { .. })) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn a_node_declared_down_renews_its_incarnation_and_reports_a_gap() {
    within(async {
        let secret = MeshSecret::generate();
        let state = tempfile::tempdir().expect("a temporary directory");
        let runtime = one_worker_runtime();
        let other = builder(&secret).start().await.expect("it starts");
        let mut heard = other.register("other").await.expect("the role is free");
        let start = builder(&secret)
            .seeds([other.addr()])
            .state_dir(state.path());
        let started = runtime.spawn(async move {
            let node = start.start().await.expect("it starts");
            let inbox = node.register("sleeper").await.expect("the role is free");
            node.wait_for("other", 1).await.expect("it is not closed");
            (node, inbox)
        });
        let (node, mut inbox) = started.await.expect("no panic");
        other
            .wait_for("sleeper", 1)
            .await
            .expect("it is not closed");
        let id = node.id();
        let former = node.epoch();
        let channel = node.channel("other");
        let before = channel
            .multicast("before")
            .await
            .expect("there is a holder");
        assert_eq!(
            (before.seq(), message(&mut heard).await.seq()),
            (Seq(1), Some(Seq(1)))
        );

        let draft = state.path().join("epoch.new");
        make_fifo(&draft);

        let mut watch = other.watch();
        let go_on = hold_up(&runtime);
        while watch.next().await.expect("it is not closed") != MeshEvent::Down(id) {}
        drop(go_on);

        match inbox.next().await {
            Some(InboxItem::Gap(Gap::DeclaredDown { epoch })) => assert_eq!(epoch, former),
            item => panic!("{item:?}"),
        }
        let present = node.epoch();
        assert!(present > former);
        multicast(&other.channel("sleeper"), "hello again").await;
        assert_eq!(message(&mut inbox).await.payload(), "hello again");

        let after = multicast(&channel, "after").await;
        assert_eq!(after.seq(), Seq(2));
        let received = message(&mut heard).await;
        assert_eq!((received.seq(), received.epoch()), (Some(Seq(2)), present));

        // The shutdown does not end before the new epoch is stored.
        let mut shutdown = runtime.spawn(async move { node.shutdown().await });
        let early = timeout(Duration::from_secs(3), &mut shutdown).await;
        early.expect_err("the pipe has no reader");
        let read = spawn_blocking(move || fs::read_to_string(&draft).and(fs::remove_file(&draft)));
        read.await.expect("no panic").expect("it is written");
        shutdown.await.expect("no panic");
        let again = builder(&secret).state_dir(state.path());
        let again = again.start().await.expect("it starts");
        assert!(again.id() == id && again.epoch() > present);
        runtime.shutdown_background();
    })
    .await;
}
