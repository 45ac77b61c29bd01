//! Locks that many tasks of one node take.

use std::future::IntoFuture as _;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rolecast::{LockGuard, LostReason, MeshSecret, Node, Ownership, RegisterError};
use rolecast_test_support::within;

use crate::mesh::builder;

/// An elector, and another node.
async fn pair() -> [Node; 2] {
    let secret = MeshSecret::generate();
    let elector = builder(&secret).elector(1, 1).start().await.unwrap();
    let other = builder(&secret).seeds([elector.addr()]).start();
    let other = other.await.unwrap();
    other.wait_for("*", 2).await.unwrap();
    [elector, other]
}

#[tokio::test]
async fn tasks_of_two_nodes_get_a_lock_one_at_a_time_and_in_their_order() {
    within(async {
        let nodes = pair().await;
        let log = Arc::new(Mutex::new(Vec::new()));
        let tasks = (0..20).map(|task| {
            let lock = nodes[task % 2].lock("account:17");
            let log = Arc::clone(&log);
            tokio::spawn(async move {
                let guard = lock.await.unwrap();
                log.lock().unwrap().push((task, guard.fence()));
                tokio::task::yield_now().await;
                log.lock().unwrap().push((task, guard.fence()));
            })
        });
        join_all(tasks).await.into_iter().for_each(Result::unwrap);
        let log = log.lock().unwrap();
        assert!(log.chunks(2).all(|pair| pair[0] == pair[1]), "{log:?}");
        assert!(log.windows(3).all(|next| next[0].1 < next[2].1), "{log:?}");
        for node in 0..2 {
            let own = log.iter().filter(|(task, _)| task % 2 == node);
            assert!(own.is_sorted(), "{log:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_waiter_that_gives_up_blocks_no_other_and_a_shutdown_ends_the_rest() {
    within(async {
        let [_elector, node] = pair().await;
        let first = node.lock("report").await.unwrap();
        // A lock does not hold the role with its name.
        let _inbox = node.register("report").await.unwrap();
        let impatient = node.lock("report").into_future();
        assert!(impatient.now_or_never().is_none());
        let mut second = node.lock("report").into_future();
        let mut third = node.lock("report").into_future();
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        let lost = first.lost();
        first.release().await.unwrap();
        assert_eq!(lost.await, LostReason::Released);
        let second = second.await.unwrap();
        node.shutdown().await;
        assert_eq!(second.lost().await, LostReason::Closed);
        assert!(matches!(third.await, Err(RegisterError::Closed(_))));
    })
    .await;
}

#[tokio::test]
async fn a_release_reports_a_loss_that_the_program_has_not_noticed() {
    within(async {
        let [elector, node] = pair().await;
        let mut guards = Vec::new();
        for name in ["unnoticed", "polled", "awaited"] {
            guards.push(node.lock(name).await.unwrap());
        }
        // A future that is never awaited tells the program nothing.
        let _unread = guards[0].lost();
        elector.shutdown().await;
        guards[2].lost().await;
        assert!(!guards[1].is_owner());
        let released = join_all(guards.into_iter().map(LockGuard::release)).await;
        assert_eq!(released, [Err(LostReason::Lease), Ok(()), Ok(())]);
    })
    .await;
}

#[tokio::test]
async fn a_claim_that_was_just_dropped_is_made_again_at_once() {
    within(async {
        let [_elector, node] = pair().await;
        for _ in 0..20 {
            let mut claim = node.register_unique("report").await.unwrap();
            while !matches!(claim.next().await.unwrap(), Ownership::Owner(_)) {}
            let second = node.register_unique("report").await;
            assert!(matches!(second, Err(RegisterError::Held { .. })));
        }
    })
    .await;
}
