//! What keeps a store useful for years: replacements, limits, changes of filters, and backups.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use rolecast::{KeptError, KeptStart, MeshSecret};
use rolecast_test_support::{until, within};

use super::{DAY, info, keepers, next, one_keeper, stored};
use crate::mesh::builder;

#[tokio::test]
async fn replacements_keep_their_place_among_other_sends() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let prices = node.channel("prices").keep(DAY);
        let sends = (1..=5).map(|number| {
            let send = prices.multicast(number.to_string()).key("shoes");
            if number == 3 { send.replace() } else { send }.into_future()
        });
        let receipts = join_all(sends).await;
        assert_eq!(stored(&node, "prices").await, ["3", "4", "5"]);
        let first = receipts[0].as_ref().unwrap();
        assert_eq!(first.taken().await, Err(KeptError::Purged));
        let keyless = prices.multicast("6").replace().await;
        assert!(matches!(keyless, Err(KeptError::Invalid { .. })));
    })
    .await;
}

#[tokio::test]
async fn an_idle_keeper_reports_that_its_store_is_gone() {
    within(async {
        let (node, directory) = one_keeper().await;
        // A new keeper allocates its files at first, and would notice the deletion by that.
        until(async || {
            let before = node.own_keeper().unwrap().bytes;
            tokio::time::sleep(Duration::from_secs(1)).await;
            node.own_keeper().unwrap().bytes == before
        })
        .await;
        std::fs::remove_dir_all(directory.path()).unwrap();
        let trouble = async || node.keepers().await.remove(0).trouble;
        until(async || trouble().await.is_some()).await;
        let trouble = trouble().await.unwrap();
        assert!(trouble.contains("deleted"), "{trouble}");
    })
    .await;
}

#[tokio::test]
async fn a_running_job_does_not_keep_one_of_another_queue_from_being_rescheduled() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let submit = |queue, text| node.queue(queue).submit(text).keep(DAY).id("reminder");
        for queue in ["mail", "sms"] {
            submit(queue, "old").later().await.unwrap();
        }
        let mut mail = node.worker("mail").await.unwrap();
        let _running = next(&mut mail).await;
        let moved = ["mail", "sms"].map(|queue| submit(queue, "new").reschedule().later());
        let tickets = join_all(moved).await.into_iter();
        let duplicates = tickets.map(|ticket| ticket.unwrap().is_duplicate());
        assert_eq!(Vec::from_iter(duplicates), [true, false]);
    })
    .await;
}

#[tokio::test]
async fn a_late_cancellation_takes_no_job_from_another_consumer() {
    within(async {
        let (node, _directory) = one_keeper().await;
        node.kept("pay").consumer("audit").await.unwrap();
        let ticket = node
            .queue("pay")
            .submit("80")
            .keep(DAY)
            .later()
            .await
            .unwrap();
        let mut worker = node.worker("pay").await.unwrap();
        next(&mut worker).await.done("paid").await.unwrap();
        ticket.result().await.unwrap();
        assert_eq!(ticket.cancel().await, Ok(false));
        assert_eq!(stored(&node, "pay").await, ["80"]);
        assert_eq!(ticket.result().await.unwrap().payload, "paid");
    })
    .await;
}

#[tokio::test]
async fn a_full_role_fails_its_own_sends_without_a_hole_in_their_order() {
    within(async {
        let (node, _directory) = one_keeper().await;
        node.kept("logs").limit(Some(1_000)).await.unwrap();
        assert_eq!(info(&node, "logs").await.bytes_max, Some(1_000));
        let channels = ["logs", "orders"].map(|role| node.channel(role).keep(DAY));
        let sends = (0..8).map(|number| channels[number % 2].multicast(vec![0; 600]));
        let results = join_all(sends.map(IntoFuture::into_future)).await;
        for (number, result) in results.iter().enumerate() {
            let is_full = matches!(result, Err(KeptError::RoleFull { .. }));
            assert_eq!(is_full, [4, 6].contains(&number), "{number}: {result:?}");
        }
        node.kept("logs").limit(None).await.unwrap();
        channels[0].multicast("more").await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_consumer_starts_late_is_rewound_and_counts_what_expires() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let orders = node.channel("orders").keep(DAY).history();
        orders.multicast("old").await.unwrap();
        let audit = node.worker("orders").kept_as("audit");
        let mut audit = audit.start_at(KeptStart::New).await.unwrap();
        let new = orders.multicast("new").await.unwrap();
        let job = next(&mut audit).await;
        assert_eq!(job.payload(), "new");
        job.done("").await.unwrap();
        new.taken().await.unwrap();

        let kept = node.kept("orders");
        let yesterday = KeptStart::Time(SystemTime::now() - DAY);
        assert_eq!(kept.rewind("nobody", yesterday).await, Ok(None));
        assert_eq!(kept.rewind("audit", yesterday).await, Ok(Some(2)));
        assert_eq!(next(&mut audit).await.payload(), "old");
        drop(audit);

        let brief = node.channel("orders").keep(Duration::from_millis(1));
        brief.multicast("brief").await.unwrap();
        until(async || info(&node, "orders").await.consumers[0].expired == 1).await;
    })
    .await;
}

#[tokio::test]
async fn a_rolling_deploy_changes_a_filter_and_loses_no_message() {
    within(async {
        let secret = MeshSecret::generate();
        let directory = tempfile::tempdir().unwrap();
        let first = keepers(&secret, &[directory.path()]).await.remove(0);
        let second = builder(&secret)
            .seeds([first.addr()])
            .start()
            .await
            .unwrap();
        let eu = first.worker("orders").kept_as("billing");
        let mut eu = eu.matching("region", "eu").await.unwrap();
        let us = second.worker("orders").kept_as("billing");
        let mut us = us.matching("region", "us").await.unwrap();
        let for_us = tokio::spawn(async move { next(&mut us).await });

        let orders = second.channel("orders").keep(DAY);
        orders.multicast("us").header("region", "us").await.unwrap();
        for _ in 0..10 {
            let receipt = orders.multicast("eu").header("region", "eu").await.unwrap();
            let job = next(&mut eu).await;
            assert_eq!(job.payload(), "eu");
            job.done("").await.unwrap();
            receipt.taken().await.unwrap();
        }
        assert!(!for_us.is_finished());
        drop(eu);
        assert_eq!(for_us.await.unwrap().payload(), "us");
    })
    .await;
}

#[tokio::test]
async fn one_recovery_also_gives_up_the_damaged_messages_of_a_backup() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let copy = tempfile::tempdir().unwrap();
        let orders = node.channel("orders").keep(DAY);
        for payload in ["apples", "boots", "candles"] {
            orders.multicast(payload.repeat(50_000)).await.unwrap();
        }
        node.backup_store(copy.path()).await.unwrap();
        let is_damaged = std::fs::read_dir(copy.path()).unwrap().any(|file| {
            let path = file.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            let found = bytes.windows(5).position(|part| part == b"boots");
            found.inspect(|at| bytes[*at] ^= 1).is_some() && std::fs::write(path, bytes).is_ok()
        });
        assert!(is_damaged);
        let restored = builder(&MeshSecret::generate())
            .elector(1, 1)
            .store(copy.path());
        let restored = restored.start().await.unwrap();
        assert_eq!(restored.recover_store().await.unwrap().unreadable, 1);
        assert_eq!(stored(&restored, "orders").await.len(), 2);
    })
    .await;
}

#[tokio::test]
async fn a_backup_is_restored_and_a_running_worker_gets_its_consumer_back() {
    within(async {
        let secret = MeshSecret::generate();
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [live, copy] = [0, 1].map(|index| directories[index].path());
        let keeper = keepers(&secret, &[live]).await.remove(0);
        let client = builder(&secret)
            .seeds([keeper.addr()])
            .start()
            .await
            .unwrap();
        let orders = client.channel("orders").keep(DAY);
        orders.multicast("before").await.unwrap();
        assert_eq!(client.backup_store(copy).await.unwrap().messages, 1);
        for taken in [copy, live] {
            let error = client.backup_store(taken).await.unwrap_err();
            assert!(error.to_string().contains("empty directory"), "{error}");
        }
        let audit = client.worker("orders").kept_as("audit");
        let mut audit = audit.start_at(KeptStart::New).await.unwrap();
        keeper.shutdown().await;

        let restored = builder(&secret).elector(1, 1).store(copy);
        let restored = restored.seeds([client.addr()]).start().await.unwrap();
        let recovery = restored.recover_store().await.unwrap();
        assert!(recovery.was_stopped && recovery.messages == 1);
        orders.multicast("after").await.unwrap();
        assert_eq!(next(&mut audit).await.payload(), "after");
        assert_eq!(stored(&client, "orders").await, ["before", "after"]);
    })
    .await;
}
