//! How nodes come, go and come again.

use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use rolecast::internal::{DeferredAck, InboxExt as _, NodeExt as _, Relayed};
use rolecast::{
    ClosedReason, InboxItem, Limits, LinkState, MemberInfo, MeshEvent, MeshSecret, NotSent,
    RegisterError, SendError, Unknown, WaitError,
};
use rolecast_test_support::{PATIENCE, tool, within};

use crate::mesh::{builder, mesh, mesh_of, message, register_on};

#[tokio::test]
async fn members_say_what_they_are() {
    within(async {
        let secret = MeshSecret::generate();
        let first = builder(&secret)
            .site("ams")
            .host("h1")
            .service("db", 3)
            .label("rack", "7");
        let first = first.start().await.expect("it starts");
        let second = builder(&secret)
            .seeds([first.addr()])
            .start()
            .await
            .expect("it starts");
        let _inbox = first.register("db:master").await.expect("the role is free");
        second
            .wait_for("db:master", 1)
            .await
            .expect("it is not closed");
        let members = second.members().await;
        assert_eq!(members.len(), 2);
        assert_eq!(
            (members[0].id, members[0].link),
            (second.id(), LinkState::Myself)
        );
        let member = &members[1];
        assert_eq!(
            (member.id, member.addr, member.epoch),
            (first.id(), first.addr(), first.epoch())
        );
        assert_eq!((&*member.site, &*member.host), ("ams", "h1"));
        assert_eq!((&*member.service.name, member.service.instance), ("db", 3));
        assert_eq!(member.labels["rack"], "7");
        assert!(member.holds("db:master") && member.roles.len() == 1);
        assert!(
            matches!(member.link, LinkState::Direct { .. }),
            "{:?}",
            member.link
        );
    })
    .await;
}

#[tokio::test]
async fn idle_links_are_closed_and_reopen_for_the_next_message() {
    within(async {
        let limits = Limits {
            links_max: 1,
            link_idle: Duration::from_millis(100),
            ..Limits::default()
        };
        let mesh = mesh_of(&MeshSecret::generate(), 5, |builder| {
            builder.limits(limits.clone())
        })
        .await;
        let mut inboxes = register_on(&mesh, &[1, 2, 3, 4], "sink").await;
        let mut events = mesh[0].watch();
        let idle_closed = |member: &MemberInfo| member.link == LinkState::Resting;
        for number in 0..5_u8 {
            while !mesh[0].members().await.iter().any(idle_closed) {
                let event = events.next().await.expect("the node goes on");
                assert!(!matches!(event, MeshEvent::Down(_)), "{event:?}");
            }
            let sent = mesh[0].channel("sink").multicast(vec![number]).await;
            let receipt = sent.expect("no holder is slow");
            for inbox in &mut inboxes {
                assert_eq!(message(inbox).await.payload()[..], [number]);
            }
            let outcome = receipt.acked().await.expect("the node goes on");
            assert_eq!((outcome.acknowledged, outcome.lost.len()), (4, 0));
        }
        assert_eq!(mesh[0].members().await.len(), 5);
    })
    .await;
}

#[tokio::test]
async fn the_order_of_start_does_not_matter() {
    within(async {
        let secret = MeshSecret::generate();
        let port = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let addr = port.local_addr().expect("it is bound");
        drop(port);
        let early = builder(&secret)
            .seeds([addr])
            .start()
            .await
            .expect("it starts");
        let late = builder(&secret)
            .listen(addr)
            .start()
            .await
            .expect("the port is free");
        early.wait_for("*", 2).await.expect("it is not closed");
        late.wait_for("*", 2).await.expect("it is not closed");
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_waits_until_everything_is_acknowledged_and_is_known_at_once() {
    within(async {
        let mesh = mesh(3).await;
        let mut inboxes = register_on(&mesh, &[1], "sink").await;
        let mut watch = mesh[2].watch();
        let channel = mesh[0].channel("sink");
        for number in 0..5_000u32 {
            channel
                .multicast(number.to_string())
                .await
                .expect("there is a holder");
        }
        let leaving = mesh[0].clone();
        let shutdown = tokio::spawn(async move { leaving.shutdown().await });
        for number in 0..5_000u32 {
            let message = message(&mut inboxes[0]).await;
            assert_eq!(message.payload(), number.to_string().as_bytes());
        }
        assert_eq!(shutdown.await.expect("no panic"), ClosedReason::Shutdown);
        loop {
            match watch.next().await.expect("it is not closed") {
                MeshEvent::Left(node) => {
                    assert_eq!(node, mesh[0].id());
                    break;
                }
                MeshEvent::Down(node) => panic!("{node} left, and is said to be down"),
                _ => {}
            }
        }
    })
    .await;
}

#[tokio::test]
async fn what_is_asked_of_a_closed_node_fails_with_the_reason() {
    within(async {
        let mesh = mesh(2).await;
        let mut inboxes = register_on(&mesh, &[0], "db").await;
        let channel = mesh[0].channel("db");
        let receipt = channel
            .multicast("before")
            .await
            .expect("there is a holder");
        let mut watch = mesh[0].watch();
        // No holder takes the message, so the shutdown times out.
        let reason = mesh[0].shutdown_within(Duration::from_millis(100)).await;
        assert_eq!(reason, ClosedReason::Shutdown);

        let closed = SendError::NotSent(NotSent::Closed(reason));
        assert_eq!(channel.multicast("x").await.expect_err("closed"), closed);
        assert_eq!(channel.request("x").await.expect_err("closed"), closed);
        assert_eq!(channel.anycast("x").await.expect_err("closed"), closed);
        assert!(
            channel
                .request_all("x")
                .await
                .is_err_and(|error| error == closed)
        );
        let other = mesh[0].channel("other");
        assert_eq!(other.multicast("x").await.expect_err("closed"), closed);
        assert_eq!(
            other.wait_for_holders(1).await,
            Err(WaitError::Closed(reason))
        );
        let register = mesh[0].register("other").await;
        assert!(matches!(
            register,
            Err(RegisterError::Closed(ClosedReason::Shutdown))
        ));
        assert!(receipt.acked().await.is_err());
        assert!(mesh[0].members().await.is_empty());

        assert_eq!(message(&mut inboxes[0]).await.payload(), "before");
        assert!(matches!(
            inboxes[0].next().await,
            Some(InboxItem::Closed(ClosedReason::Shutdown))
        ));
        assert!(inboxes[0].next().await.is_none());
        while let Some(event) = watch.next().await {
            if event == MeshEvent::Closed(reason) {
                assert_eq!(watch.next().await, None);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn dropping_the_last_handle_leaves_the_mesh() {
    within(async {
        let mut mesh = mesh(2).await;
        let mut inboxes = register_on(&mesh, &[1], "sink").await;
        let mut watch = mesh[1].watch();
        let leaver = mesh.remove(0);
        let id = leaver.id();
        leaver
            .channel("sink")
            .multicast("bye")
            .await
            .expect("there is a holder");
        drop(leaver);
        assert_eq!(message(&mut inboxes[0]).await.payload(), "bye");
        while watch.next().await.expect("it is not closed") != MeshEvent::Left(id) {}
    })
    .await;
}

#[tokio::test]
async fn dropping_the_last_handle_warns_only_if_that_ends_a_subscription() {
    let file = tempfile::NamedTempFile::new().unwrap();
    // With a single dispatcher, another test's thread could switch the warning off for all threads.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
    let _default = tracing::subscriber::set_default(subscriber.finish());
    for is_kept in [false, true] {
        let node = builder(&MeshSecret::generate()).start().await.unwrap();
        let mut watch = node.watch();
        let subscription = node.subscribe("prices").await.unwrap();
        let _kept = is_kept.then_some(subscription);
        drop(node);
        within(async { while watch.next().await.is_some() {} }).await;
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.contains("ends its subscriptions"), is_kept, "{log}");
    }
}

#[tokio::test]
async fn a_node_with_a_state_directory_is_the_same_node_in_a_later_incarnation() {
    within(async {
        let secret = MeshSecret::generate();
        let state = tempfile::tempdir().expect("a temporary directory");
        let other = builder(&secret).start().await.expect("it starts");
        let start = || {
            builder(&secret)
                .seeds([other.addr()])
                .state_dir(state.path())
                .start()
        };
        let first = start().await.expect("it starts");
        let id = first.id();
        let epoch = first.epoch();
        other.wait_for("*", 2).await.expect("it is not closed");
        first.shutdown().await;
        let second = start().await.expect("it starts again");
        assert_eq!(second.id(), id);
        assert!(second.epoch() > epoch);
        let mut inbox = second.register("again").await.expect("the role is free");
        other.wait_for("again", 1).await.expect("it is not closed");
        other
            .channel("again")
            .multicast("x")
            .await
            .expect("there is a holder");
        assert_eq!(message(&mut inbox).await.payload(), "x");
    })
    .await;
}

#[tokio::test]
async fn a_state_directory_and_a_key_file_serve_one_running_node() {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    let folder = tempfile::tempdir().unwrap();
    let path = |name| folder.path().join(name);
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().unwrap();
    std::fs::write(path("ca.pem"), ca.self_signed(&ca_key).unwrap().pem()).unwrap();
    let key = KeyPair::generate().unwrap();
    let chain = CertificateParams::default().signed_by(&key, &Issuer::new(ca, ca_key));
    std::fs::write(path("node.pem"), chain.unwrap().pem()).unwrap();
    std::fs::write(path("node.key"), key.serialize_pem()).unwrap();

    let secret = MeshSecret::generate();
    let with_directory = || builder(&secret).state_dir(path("state"));
    let with_key_file = || {
        let builder = rolecast::Node::builder().listen("127.0.0.1:0");
        builder.certificate_files(path("ca.pem"), path("node.pem"), path("node.key"))
    };
    within(async {
        tokio::join!(
            assert_exclusive(with_directory, path("state")),
            assert_exclusive(with_key_file, path("node.key")),
        );
    })
    .await;
}

/// Asserts that of two such nodes only one starts, and that a third waits for its shutdown.
async fn assert_exclusive(builder: impl Fn() -> rolecast::NodeBuilder, locked: std::path::PathBuf) {
    let (running, refusal) = match tokio::join!(builder().start(), builder().start()) {
        (Ok(node), Err(error)) | (Err(error), Ok(node)) => (node, error),
        both => panic!("{both:?}"),
    };
    let names_path = matches!(&refusal, rolecast::StartError::InUse { path } if *path == locked);
    assert!(names_path, "{refusal}");
    let (next, _) = tokio::join!(builder().start(), running.shutdown());
    assert_eq!(next.unwrap().id(), running.id());
}

#[tokio::test]
async fn a_node_whose_key_is_used_by_a_later_process_stops_and_says_so() {
    within(async {
        let secret = MeshSecret::generate();
        let original = tempfile::tempdir().expect("a temporary directory");
        let copy = tempfile::tempdir().expect("a temporary directory");
        let other = builder(&secret).start().await.expect("it starts");
        let start = |state: &tempfile::TempDir| {
            let builder = builder(&secret).seeds([other.addr()]);
            builder.state_dir(state.path()).start()
        };
        let first = start(&original).await.expect("it starts");
        let mut inbox = first.register("db").await.expect("the role is free");
        other.wait_for("db", 1).await.expect("it is not closed");
        for file in ["epoch", "node.key"] {
            std::fs::copy(original.path().join(file), copy.path().join(file)).expect("is there");
        }
        let second = start(&copy).await.expect("nothing keeps it from starting");
        let reason = first.closed().await;
        assert_eq!(
            reason,
            ClosedReason::Superseded {
                epoch: second.epoch()
            }
        );
        assert!(matches!(inbox.next().await, Some(InboxItem::Closed(why)) if why == reason));
        second
            .wait_for("*", 2)
            .await
            .expect("the later one goes on");
    })
    .await;
}

#[tokio::test]
async fn who_joins_through_a_process_with_its_own_key_takes_its_place() {
    within(async {
        let secret = MeshSecret::generate();
        let original = tempfile::tempdir().expect("a temporary directory");
        let copy = tempfile::tempdir().expect("a temporary directory");
        let first = builder(&secret).state_dir(original.path()).start();
        let first = first.await.expect("it starts");
        for file in ["epoch", "node.key"] {
            std::fs::copy(original.path().join(file), copy.path().join(file)).expect("is there");
        }
        let later = builder(&secret)
            .state_dir(copy.path())
            .seeds([first.addr()]);
        let later = later.start().await.expect("nothing keeps it from starting");
        assert_eq!(first.id(), later.id());
        let epoch = later.epoch();
        assert_eq!(first.closed().await, ClosedReason::Superseded { epoch });
        let _inbox = later.register("db").await.expect("it goes on");
    })
    .await;
}

#[tokio::test]
async fn of_two_processes_from_copies_of_one_directory_one_goes_on() {
    within(async {
        let secret = MeshSecret::generate();
        let other = builder(&secret).start().await.expect("it starts");
        let original = tempfile::tempdir().expect("a temporary directory");
        let copy = tempfile::tempdir().expect("a temporary directory");
        let start = |state: &tempfile::TempDir| {
            let builder = builder(&secret).seeds([other.addr()]);
            builder.state_dir(state.path()).start()
        };
        let former = start(&original).await.expect("it starts");
        former.shutdown().await;
        // Ahead of every clock, so that no clock tells which incarnation is the later one.
        let far = (u64::MAX / 2).to_string();
        std::fs::write(original.path().join("epoch"), far).expect("it is writable");
        for file in ["epoch", "node.key"] {
            std::fs::copy(original.path().join(file), copy.path().join(file)).expect("is there");
        }
        let first = start(&original).await.expect("it starts");
        let second = start(&copy).await.expect("nothing keeps it from starting");
        assert_eq!(first.id(), second.id());
        let (gone_on, reason) = tokio::select! {
            biased;
            reason = first.closed() => (&second, reason),
            reason = second.closed() => (&first, reason),
        };
        let epoch = gone_on.epoch();
        assert_eq!(reason, ClosedReason::Superseded { epoch });
        let _inbox = gone_on.register("db").await.expect("the role is free");
        other.wait_for("db", 1).await.expect("it is not closed");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_address_is_free_once_the_node_is_closed() {
    within(async {
        let secret = MeshSecret::generate();
        let port = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let addr = port.local_addr().expect("it is bound");
        drop(port);
        let first = builder(&secret)
            .listen(addr)
            .start()
            .await
            .expect("it starts");
        let other = builder(&secret)
            .seeds([addr])
            .start()
            .await
            .expect("it starts");
        let mut node = first;
        for _ in 0..5 {
            other.wait_for("*", 2).await.expect("it is not closed");
            node.shutdown().await;
            node = builder(&secret)
                .listen(addr)
                .seeds([other.addr()])
                .start()
                .await
                .expect("free");
        }
    })
    .await;
}

#[tokio::test]
async fn a_node_that_stops_answers_what_it_has_taken_and_leaves_the_rest_to_others() {
    within(async {
        let mesh = mesh(3).await;
        let mut stops = register_on(&mesh, &[1], "work").await.remove(0);
        let channel = mesh[0].channel("work");
        let ask = |what: &'static str| {
            let channel = channel.clone();
            tokio::spawn(async move { channel.request(what).await })
        };
        let taken = ask("taken");
        let in_work = message(&mut stops).await;
        let waiting = [ask("waits"), ask("waits")];
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut goes_on = mesh[2].register("work").await.expect("it is free");
        channel.wait_for_holders(2).await.expect("it comes");

        let leaving = mesh[1].clone();
        let stopped = tokio::spawn(async move { leaving.shutdown().await });
        let others = waiting.into_iter().chain((0..20).map(|_| ask("later")));
        for asked in others {
            let request = message(&mut goes_on).await;
            request.reply("elsewhere").await.expect("it is awaited");
            let answer = asked.await.expect("no panic").expect("it is answered");
            assert_eq!(
                (answer.node, &*answer.payload),
                (mesh[2].id(), &b"elsewhere"[..])
            );
        }
        assert!(!stopped.is_finished(), "one answer is awaited");
        in_work.reply("done").await.expect("it is awaited");
        let answer = taken.await.expect("no panic").expect("it is answered");
        assert_eq!(answer.payload, "done");
        assert_eq!(stopped.await.expect("no panic"), ClosedReason::Shutdown);
        assert!(matches!(stops.next().await, Some(InboxItem::Closed(_))));
    })
    .await;
}

#[tokio::test]
async fn nothing_is_asked_in_vain_of_a_node_that_is_closing() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = register_on(&mesh, &[1], "db").await.remove(0);
        let channel = mesh[0].channel("db");
        let before = tokio::spawn({
            let channel = channel.clone();
            async move { channel.request("before").await.map(drop) }
        });
        message(&mut inbox).await;
        // To close takes its time, above all with a link whose other end does not answer.
        let leaving = mesh[0].clone();
        let closing = tokio::spawn(async move { leaving.shutdown_within(Duration::ZERO).await });
        let lost = before.await.expect("no panic").expect_err("it is closing");
        let why = ClosedReason::Shutdown;
        assert_eq!(lost, SendError::Unknown(Unknown::Closed(why)));
        let refused = channel.request("behind").await.expect_err("it is closing");
        assert_eq!(refused, NotSent::Closed(why).into());
        assert!(!closing.is_finished(), "the shutdown ended early");
        assert_eq!(closing.await.expect("no panic"), why);
    })
    .await;
}

#[tokio::test]
async fn limits_that_are_none_work() {
    within(async {
        let limits = Limits {
            payload_bytes_max: usize::MAX,
            large_bytes_min: usize::MAX,
            large_bytes_max: u64::MAX,
            flow_window_bytes: usize::MAX,
            session_bytes_max: usize::MAX,
            replay_bytes: usize::MAX,
            link_bytes_max: usize::MAX,
            links_max: usize::MAX,
            link_idle: Duration::MAX,
            inbox_bytes_max: usize::MAX,
            calls_max: usize::MAX,
            gap_after: Duration::MAX,
            forget_after: Duration::MAX,
        };
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 3, |builder| builder.limits(limits.clone())).await;
        let mut inboxes = register_on(&mesh, &[1, 2], "db").await;
        let channel = mesh[0].channel("db");
        channel
            .multicast(vec![7; 3 << 20])
            .await
            .expect("it is sent");
        for inbox in &mut inboxes {
            assert_eq!(message(inbox).await.payload().len(), 3 << 20);
        }
        let asking = async { channel.request("?").to(mesh[1].id()).await };
        let (answer, ()) = tokio::join!(asking, async {
            let asked = message(&mut inboxes[0]);
            asked.await.reply("yes").await.expect("it is awaited");
        });
        assert_eq!(answer.expect("it is answered").payload, "yes");
        mesh[2].shutdown().await;
        assert_eq!(mesh[0].members().await.len(), 2);
    })
    .await;
}

#[tokio::test]
async fn a_shorter_shutdown_does_not_wait_for_a_longer_one() {
    within(async {
        let mesh = mesh(2).await;
        let _not_read = register_on(&mesh, &[1], "work").await;
        mesh[0]
            .channel("work")
            .multicast("hello")
            .await
            .expect("one holds it");
        let node = mesh[0].clone();
        let patient =
            tokio::spawn(async move { node.shutdown_within(Duration::from_secs(3_600)).await });
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!patient.is_finished(), "no holder has taken it");
        let reason = mesh[0].shutdown_within(Duration::ZERO).await;
        assert_eq!(patient.await.expect("no panic"), reason);
    })
    .await;
}

#[test]
fn a_watcher_hears_that_the_runtime_of_its_node_has_ended() {
    let runtime = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().expect("there is room for one")
    };
    let of_the_node = runtime();
    let start = builder(&MeshSecret::generate()).start();
    let node = of_the_node.block_on(start).expect("it starts on loopback");
    let mut events = node.watch();
    drop(of_the_node);
    let last = runtime().block_on(within(events.next()));
    assert!(matches!(last, Some(MeshEvent::Closed(_))), "{last:?}");
}

/// A pipe blocks its reader until there is a writer, like a file server that answers late.
#[cfg(unix)]
#[tokio::test]
async fn other_tasks_of_the_thread_run_while_a_start_waits_for_its_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pipe = dir.path().join("node.key");
    tool("mkfifo", &[&pipe]).unwrap();
    let (told, tells) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let key = rolecast::simulation::NodeKey::generate().to_pkcs8_pem();
        let in_time = tells.recv_timeout(PATIENCE).is_ok();
        let text = if in_time { &key } else { "too late" };
        std::fs::write(pipe, text).expect("the pipe has a reader");
    });

    let builder = builder(&rolecast::MeshSecret::generate()).state_dir(dir.path());
    let other_task = async { told.send(()).expect("it is awaited") };
    let (node, ()) = tokio::join!(builder.start(), other_task);
    node.expect("it has its key").shutdown().await;
}

#[tokio::test]
async fn a_shutdown_accepts_the_results_of_the_events_that_it_hands_out() {
    const EVENTS: usize = 50;
    within(async {
        let mesh = mesh(2).await;
        let mut results = register_on(&mesh, &[0], "results").await.remove(0);
        let mut events = mesh[1].subscribe("events").await.unwrap();
        events.announced().await.unwrap();
        let output = mesh[1].channel("results");
        let handler = tokio::spawn(async move {
            let mut handlers = tokio::task::JoinSet::new();
            while let Some(event) = events.next().await {
                tokio::time::sleep(Duration::from_millis(2)).await;
                let output = output.clone();
                handlers.spawn(async move {
                    let event = event.unwrap();
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    output.publish(event.payload().clone()).await.unwrap();
                });
            }
            handlers.join_all().await.len()
        });
        let input = mesh[0].channel("events");
        let mut receipts = Vec::new();
        for _ in 0..EVENTS {
            receipts.push(input.multicast("event").await.unwrap());
        }
        message(&mut results).await;
        let reading = tokio::spawn(async move { while results.next().await.is_some() {} });
        let began = std::time::Instant::now();
        mesh[1].shutdown().await;
        assert!(began.elapsed() < Duration::from_secs(4));
        let handled = handler.await.unwrap();
        let mut acknowledged = 0;
        for receipt in receipts {
            acknowledged += receipt.acked().await.unwrap().acknowledged;
        }
        assert!(1 < handled && acknowledged <= handled, "{handled}");
        reading.abort();
    })
    .await;
}

/// Drops an acknowledgement in the middle of the driver's turn that wakes it, as another thread may.
struct AckOnWake(Mutex<Option<DeferredAck>>);

impl Wake for AckOnWake {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().unwrap().take());
    }
}

#[tokio::test]
async fn an_acknowledgement_for_which_a_shutdown_has_waited_is_sent() {
    within(async {
        let nodes = mesh(2).await;
        let sender = &nodes[0];
        let holder = &nodes[1];
        let role = "news".parse().unwrap();
        let mut news = holder.relay(&role, Relayed::Multicasts).await.unwrap();
        sender.wait_for("news", 1).await.unwrap();
        let receipt = sender.channel("news").multicast("last").await.unwrap();
        message(&mut news).await;
        let mut ack = news.take_ack().unwrap();
        ack.delay_shutdown();

        let waker = Waker::from(Arc::new(AckOnWake(Mutex::new(Some(ack)))));
        let mut question = Box::pin(holder.members());
        let wake_it = async {
            // By then the shutdown waits for nothing but the acknowledgement.
            tokio::time::sleep(Duration::from_millis(600)).await;
            let mut cx = Context::from_waker(&waker);
            assert!(question.as_mut().poll(&mut cx).is_pending());
        };
        tokio::join!(holder.shutdown_within(PATIENCE), wake_it);
        assert_eq!(receipt.acked().await.unwrap().acknowledged, 1);
    })
    .await;
}

#[tokio::test]
async fn a_program_that_returns_from_main_has_sent_its_messages_and_left() {
    const COUNT: usize = 1_000;
    within(async {
        let secret = MeshSecret::generate();
        let node = builder(&secret).start().await.unwrap();
        let mut events = node.watch();
        for has_own_thread in [false, true] {
            let mut subscription = node.subscribe("news").await.unwrap();
            let mut start = builder(&secret).seeds([node.addr()]);
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            if has_own_thread {
                start = start.own_thread();
                runtime = tokio::runtime::Builder::new_current_thread();
            }
            let main = async {
                let node = start.start().await.unwrap();
                node.wait_for("news", 1).await.unwrap();
                let news = node.channel("news");
                for _ in 0..COUNT {
                    news.publish(vec![7; 1_000]).await.unwrap();
                }
                news
            };
            let (returned, exit) = tokio::sync::oneshot::channel();
            std::thread::spawn(move || {
                let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
                let news = runtime.block_on(main);
                // A process would exit here, so the node has to be closed already.
                let _context = runtime.enter();
                let late =
                    futures_util::FutureExt::now_or_never(news.publish("late").into_future());
                returned.send(late).unwrap();
            });
            for _ in 0..COUNT {
                subscription.next().await.unwrap().unwrap();
            }
            let late = exit.await.unwrap();
            assert!(
                matches!(late, Some(Err(SendError::NotSent(NotSent::Closed(_))))),
                "{late:?}"
            );
            while !matches!(events.next().await.unwrap(), MeshEvent::Left(_)) {}
        }
    })
    .await;
}
