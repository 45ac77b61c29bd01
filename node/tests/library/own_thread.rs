//! Nodes that run apart from the program.

use std::future::{Future, IntoFuture};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use rolecast::{
    ClosedReason, Describe, InboxItem, MeshEvent, MeshSecret, Node, Profile, Register, StartError,
};
use rolecast_test_support::within;

use crate::mesh::builder;

/// An executor of the simplest kind, without timers.
fn block_on<T>(work: impl IntoFuture<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut work = pin!(work.into_future());
    let mut cx = Context::from_waker(&waker);
    loop {
        match work.as_mut().poll(&mut cx) {
            Poll::Ready(done) => return done,
            Poll::Pending => thread::park(),
        }
    }
}

#[tokio::test]
async fn a_program_that_blocks_is_not_taken_for_dead() {
    let secret = MeshSecret::generate();
    let apart = || builder(&secret).profile(Profile::Fast).own_thread();
    let watcher = apart().start().await.expect("it starts");
    let blocked = apart().seeds(watcher.addr()).start();
    let blocked = blocked.await.expect("it starts");
    within(watcher.wait_for("*", 2)).await.expect("it goes on");
    let mut events = watcher.watch();

    // Twice as long as it takes until a node is declared down that stands still.
    thread::sleep(Duration::from_secs(8));

    within(watcher.shutdown()).await;
    while let Some(event) = events.next().await {
        let doubted = matches!(event, MeshEvent::Down(_) | MeshEvent::Suspected(_));
        assert!(!doubted, "{event:?}");
    }
    assert_eq!(blocked.shutdown().await, ClosedReason::Shutdown);
}

#[test]
fn a_node_of_its_own_thread_needs_no_runtime_and_leaves_when_it_is_dropped() {
    let secret = MeshSecret::generate();
    let start = |seeds: &[&Node]| {
        let seeds = seeds.iter().map(|node| node.addr());
        block_on(builder(&secret).own_thread().seeds(seeds).start()).expect("it starts")
    };
    let first = start(&[]);
    let second = start(&[&first]);
    block_on(first.wait_for("*", 2)).expect("it goes on");

    let mut inbox = block_on(second.register("square")).expect("it is free");
    let answering = thread::spawn(move || {
        let taken = block_on(inbox.next()).and_then(InboxItem::into_message);
        let asked = taken.expect("a request");
        block_on(asked.reply("144")).expect("it is awaited");
        inbox
    });
    let squares = first.channel("square");
    let patience = Duration::from_secs(20);
    block_on(squares.wait_for_holders(1).timeout(patience)).expect("it is held");
    let reply = block_on(squares.request("12").timeout(patience));
    assert_eq!(reply.expect("it is answered").payload, "144");
    let short = Duration::from_millis(20);
    let none = block_on(squares.wait_for_holders(2).timeout(short));
    assert!(none.is_err(), "{none:?}");
    drop(answering.join().expect("no panic"));

    let mut events = first.watch();
    let id = second.id();
    // It says farewell before this returns, so that a program may end here.
    drop(second);
    loop {
        match block_on(events.next()).expect("it goes on") {
            MeshEvent::Left(node) => break assert_eq!(node, id),
            MeshEvent::Down(node) => panic!("{node} left, and is said to be down"),
            _ => {}
        }
    }
    block_on(first.shutdown());
    let too_late = block_on(squares.request("12").timeout(patience));
    assert!(too_late.is_err(), "{too_late:?}");
}

#[test]
fn a_second_worker_starts_without_a_runtime() {
    let node = block_on(builder(&MeshSecret::generate()).own_thread().start()).unwrap();
    let _first = block_on(node.worker("resize")).unwrap();
    let _second = block_on(node.worker("resize")).unwrap();
}

#[test]
fn what_is_wrong_with_a_node_is_said_from_its_own_thread_too() {
    let open_to_all = Node::builder().listen("127.0.0.1:0").own_thread().start();
    let error = block_on(open_to_all).expect_err("it has no secret");
    assert!(matches!(error, StartError::NoTrust), "{error}");
}

/// It compiles, or programs that catch panics around a node no longer do.
#[test]
fn a_node_may_be_used_where_a_panic_is_caught() {
    fn may_be_used<T: UnwindSafe + RefUnwindSafe>() {}
    may_be_used::<Node>();
    may_be_used::<Register<'_>>();
    may_be_used::<Describe<'_>>();
    may_be_used::<rolecast::KeptMessages>();
    may_be_used::<rolecast::DeadLetters>();
}
