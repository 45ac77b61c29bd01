//! The leaders report each delayed message once, when it is due.

use rolecast_kept::{JobOptions, Kind, Message, Properties};

use crate::cluster::Cluster;
use crate::script::{PLAIN, purge_query};

fn delayed(delay_ms: u64, kind: Kind) -> Message {
    let properties = Properties {
        kind,
        delay_ms,
        ..PLAIN
    };
    Message::new(&properties, b"later")
}

fn due(cluster: &Cluster) -> Vec<u64> {
    Vec::from_iter(cluster.due.iter().map(|(_, position)| *position))
}

#[test]
fn a_delayed_message_is_reported_when_it_is_due_unless_it_is_gone() {
    let mut cluster = Cluster::founded(3, 1 << 20, 1);
    let delays_ms = [3_000, 0, 1_000, 2_000, 2_000];
    cluster.store_all("a", &delays_ms.map(|ms| delayed(ms, Kind::Plain)));
    cluster.store_all("jobs", &[delayed(1_000, Kind::Job(JobOptions::default()))]);
    cluster.ask(purge_query("a", 5..6));
    cluster.run_for(500);
    assert!(cluster.due.is_empty());
    cluster.run_for(1_000);
    assert_eq!(due(&cluster), [3]);
    cluster.run_for(5_000);
    assert_eq!(due(&cluster), [3, 4, 1]);
}

#[test]
fn the_next_leader_reports_what_became_due_without_one_and_repeats_nothing() {
    let mut cluster = Cluster::founded(3, 1 << 20, 1);
    // These fill more than one chunk of the index.
    let delays_ms = (0..1_500).map(|index| [1_000, 20_000, 120_000][index % 3]);
    let messages = Vec::from_iter(delays_ms.map(|ms| delayed(ms, Kind::Plain)));
    cluster.store_all("a", &messages);
    cluster.run_for(3_000);
    assert_eq!(cluster.due.len(), 500);
    cluster.rest_for(30_000);
    cluster.run_for(3_000);
    assert_eq!(cluster.due.len(), 1_000);
    cluster.restart_all();
    cluster.run_for(120_000);
    cluster.due.sort_unstable();
    assert_eq!(due(&cluster), Vec::from_iter(1..=1_500));
}
