//! Other nodes hold a process to the roles in its certificate, even if the process does not know of them.

use std::time::{Duration, SystemTime};

use rolecast::{KeptError, MeshSecret, Node, NotSent, RegisterError, SendError};
use rolecast_kept::{ConsumerId, PurgeScope, PurgeSelection, Query, Reply, Start};
use rolecast_membership::{May, RoleName};
use rolecast_test_support::within;
use rolecast_transport::Authority;
use rolecast_transport::attach::{Admission, ToDaemon, ToProcess};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use crate::mesh::{answer, builder, message};

/// Attaches a process whose certificate allows `resize`, and which is told that it may use `told`.
async fn attach(secret: &MeshSecret, daemon: &Node, told: &[&str]) -> Node {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("host.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let authority = Authority::derive(secret);
    let id = daemon.id();
    let addr = daemon.addr();
    let told = May::parse(told).unwrap();
    tokio::spawn(async move {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut line = String::new();
        stream.read_line(&mut line).await.unwrap();
        let Ok(ToDaemon::Attach { key }) = ToDaemon::decode(line.trim_end()) else {
            panic!("{line}");
        };
        let until = SystemTime::now() + Duration::from_secs(3_600);
        let admission = Admission {
            daemon: Some(id),
            seeds: vec![addr.to_string()],
            listen: "127.0.0.1:0".to_owned(),
            profile: "local".to_owned(),
            may: told,
            ..authority
                .admit(key, until, &May::parse(["resize"]).unwrap())
                .1
        };
        let admitted = ToProcess::Admitted(Box::new(admission)).encode();
        stream.write_all(admitted.as_bytes()).await.unwrap();
        while stream
            .read_line(&mut line)
            .await
            .is_ok_and(|bytes| bytes > 0)
        {}
    });
    Node::builder().attach_to(socket).start().await.unwrap()
}

#[tokio::test]
async fn a_restricted_process_uses_its_roles_and_is_told_of_others() {
    within(async {
        let secret = MeshSecret::generate();
        let daemon = builder(&secret).elector(1, 1).start().await.unwrap();
        let far = builder(&secret).seeds(daemon.addr()).start().await.unwrap();
        let process = attach(&secret, &daemon, &["resize"]).await;
        answer(process.register("resize").await.unwrap(), <[u8]>::to_vec);
        let resize = far.channel("resize");
        resize.wait_for_holders(1).await.unwrap();
        assert_eq!(resize.request("x").await.unwrap().payload, "x");

        let held = process.register("db").await;
        assert!(matches!(held, Err(RegisterError::Forbidden(_))), "{held:?}");
        let owned = process.register_unique("db").await;
        assert!(matches!(owned, Err(RegisterError::Forbidden(_))));
        let db = process.channel("db");
        for error in [
            db.request("x").await.unwrap_err(),
            db.multicast("x").await.unwrap_err(),
            db.clone().total_order().multicast("x").await.unwrap_err(),
            process
                .channel("*")
                .pattern()
                .multicast("x")
                .await
                .unwrap_err(),
        ] {
            assert!(
                matches!(error, SendError::NotSent(NotSent::Forbidden(_))),
                "{error}"
            );
        }
        let job = process
            .queue("db")
            .submit("x")
            .await
            .unwrap_err()
            .to_string();
        assert!(job.contains("may use only resize, and not db"), "{job}");
    })
    .await;
}

#[tokio::test]
async fn a_process_that_claims_more_than_its_certificate_allows_gets_nothing_done() {
    within(async {
        let secret = MeshSecret::generate();
        let daemon = builder(&secret).elector(1, 1).start().await.unwrap();
        let mut inbox = daemon.register("db").await.unwrap();
        let _owner = daemon.register_unique("a-leader-is-there").await.unwrap();
        let patience = Duration::from_millis(700);
        for way in 0..3 {
            let liar = attach(&secret, &daemon, &["*"]).await;
            let _held = liar.register("billing").await.unwrap();
            let db = liar.channel("db");
            db.wait_for_holders(1).await.unwrap();
            match way {
                0 => assert!(db.anycast("lie").timeout(patience).await.is_err()),
                1 => drop(db.multicast("lie").await.unwrap()),
                _ => {
                    let ordered = db.total_order();
                    let sent = timeout(3 * patience, ordered.multicast("lie").into_future()).await;
                    assert!(!matches!(sent, Ok(Ok(_))));
                }
            }
            sleep(patience).await;
            assert_eq!(daemon.channel("billing").holders().await.unwrap(), []);
        }
        daemon.channel("db").anycast("truth").await.unwrap();
        assert_eq!(message(&mut inbox).await.payload(), "truth");
    })
    .await;
}

#[tokio::test]
async fn the_keepers_hold_a_process_to_its_roles() {
    within(async {
        let secret = MeshSecret::generate();
        let store = tempfile::tempdir().unwrap();
        let daemon = crate::kept::keepers(&secret, &[store.path()])
            .await
            .remove(0);
        let day = Duration::from_secs(24 * 3600);
        let db = daemon.channel("db").keep(day);
        db.multicast("secret").await.unwrap();
        let honest = attach(&secret, &daemon, &["resize"]).await;

        let resize = honest.channel("resize").keep(day);
        let receipt = resize.multicast("photo").timeout(day).await.unwrap();
        let mut worker = honest.worker("resize").kept_as("thumbs").await.unwrap();
        worker.next().await.unwrap().done("").await.unwrap();
        receipt.taken().await.unwrap();
        let listed = honest.kept_roles().await.unwrap();
        assert!(listed.iter().map(|info| info.role.as_str()).eq(["resize"]));
        let refused = honest.kept("db").last("k").await;
        assert!(matches!(
            refused,
            Err(KeptError::NotSent(NotSent::Forbidden(_)))
        ));

        // The library refuses these itself, so the process speaks the keepers' protocol.
        let role = RoleName::new("db").unwrap();
        let name = "spy".to_owned();
        let settings = Default::default();
        let consumer = ConsumerId {
            role: role.clone(),
            name,
        };
        for query in [
            Query::Read(role.clone(), 0),
            Query::Subscribe(consumer, settings, Start::New),
            Query::Purge(
                PurgeSelection {
                    role,
                    positions: 0..9,
                    older_ms: 0,
                    conditions: Vec::new(),
                },
                PurgeScope::All,
            ),
            Query::Recover { is_dry_run: false },
        ] {
            let keeper = honest.channel("rolecast:keeper:any");
            let reply = keeper
                .request(postcard::to_vec(&query).unwrap())
                .timeout(day);
            let reply = postcard::from_bytes(&reply.await.unwrap().payload);
            assert_eq!(reply, Ok(Reply::Refused), "{query:?}");
        }
        assert_eq!(daemon.kept("db").info().await.unwrap().unwrap().messages, 1);
    })
    .await;
}
