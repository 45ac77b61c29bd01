//! Whole nodes behind daemons: one link each, direct links when they are wanted, and a daemon that dies.

use std::future::IntoFuture as _;
use std::time::Duration;

use rolecast::{InboxItem, LinkState, MeshEvent, Node, NodeBuilder};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

use crate::check;

const LARGE: usize = 900_000;

/// Two daemons at the places 0 and 1, and behind each a process; the second one answers requests to `echo`.
async fn hosts(sim: &Sim, build: fn(NodeBuilder) -> NodeBuilder) -> Vec<Node> {
    let mut nodes = sim.start(2).await;
    for daemon in 0..2 {
        let builder = build(sim.builder().behind(nodes[daemon].id()));
        nodes.push(builder.start().await.unwrap());
    }
    sim.meet(&nodes).await;
    echo(sim, &nodes, 3, "echo").await;
    nodes[2].channel("echo").wait_for_holders(1).await.unwrap();
    // A simulated node has all others as seeds, and so begins with links to them.
    sim.sleep(secs(20)).await;
    sim.until(secs(40), async || have_one_link(&nodes[2..]).await)
        .await;
    nodes
}

async fn echo(sim: &Sim, nodes: &[Node], place: usize, role: &str) {
    let mut inbox = nodes[place].register(role).await.unwrap();
    sim.spawn(place, async move {
        while let Some(item) = inbox.next().await {
            if let InboxItem::Message(message) = item {
                let payload = message.payload().clone();
                let _ = message.reply(payload).await;
            }
        }
    });
}

/// How long a large request and its reply take over one link. Loss and delay make that up to half a minute.
async fn time_between_daemons(sim: &Sim, nodes: &[Node]) -> Duration {
    echo(sim, nodes, 1, "probe").await;
    let channel = nodes[0].channel("probe");
    channel.wait_for_holders(1).await.unwrap();
    let began = sim.now();
    channel
        .request(vec![7; LARGE])
        .timeout(secs(120))
        .await
        .unwrap();
    sim.now().saturating_sub(began)
}

async fn links(node: &Node) -> usize {
    let members = node.members().await.into_iter();
    members
        .filter(|member| matches!(member.link, LinkState::Direct { .. }))
        .count()
}

async fn have_one_link(nodes: &[Node]) -> bool {
    for node in nodes {
        if links(node).await != 1 {
            return false;
        }
    }
    true
}

/// Whether probes over the daemons take so long that some fail; peers then dial each other.
async fn is_slow(nodes: &[Node]) -> bool {
    let mut round_trip = Duration::ZERO;
    for (from, to) in [(2, 0), (0, 1), (1, 3)] {
        let members = nodes[from].members().await;
        let peer = members.iter().find(|member| member.id == nodes[to].id());
        if let LinkState::Direct { rtt } = peer.unwrap().link {
            round_trip += rtt;
        }
    }
    round_trip > millis(200)
}

/// Asserts that the caller reaches the holder over its daemon, and that both have one link.
async fn assert_over_daemons(nodes: &[Node]) {
    let members = nodes[2].members().await;
    let holder = members.iter().find(|member| member.holds("echo")).unwrap();
    assert_eq!(holder.daemon, Some(nodes[1].id()));
    if !is_slow(nodes).await {
        assert_eq!(holder.link, LinkState::Daemon(nodes[0].id()));
        assert!(have_one_link(&nodes[2..]).await);
    }
}

/// Two daemons and, behind them, eighteen processes with one link each.
async fn crowd(sim: &Sim) -> Vec<Node> {
    let mut nodes = sim.start(2).await;
    for process in 0..18 {
        let builder = sim.builder().behind(nodes[process % 2].id());
        nodes.push(builder.start().await.unwrap());
    }
    sim.meet(&nodes).await;
    sim.until(secs(60), async || have_one_link(&nodes[2..]).await)
        .await;
    // The gossip about the joins ends.
    sim.sleep(secs(10)).await;
    nodes
}

/// How many more datagrams the mesh sends in the two seconds after `act` has begun than in two idle ones.
async fn extra_datagrams(sim: &Sim, act: impl Future<Output = ()>) -> u64 {
    let first = sim.sent().0;
    sim.sleep(secs(2)).await;
    let second = sim.sent().0;
    tokio::join!(act, sim.sleep(secs(2)));
    (sim.sent().0 - second).saturating_sub(second - first)
}

/// Sends requests of this size for so long, ten a second.
async fn ask(sim: &Sim, from: &Node, bytes: usize, time: Duration) {
    let until = sim.now() + time;
    while sim.now() < until {
        let reply = from
            .channel("echo")
            .request(vec![7; bytes])
            .timeout(secs(20))
            .await;
        assert_eq!(reply.unwrap().payload.len(), bytes);
        sim.sleep(millis(100)).await;
    }
}

#[test]
fn a_process_has_a_second_link_only_while_it_wants_one_or_sends_much() {
    check(|sim| async move {
        let nodes = hosts(&sim, |builder| builder).await;
        let caller = &nodes[2];
        let processes = &nodes[2..];
        for _ in 0..3 {
            ask(&sim, caller, 100, secs(2)).await;
            assert_over_daemons(&nodes).await;
            // The route closes, and opens again.
            sim.sleep(secs(12)).await;
        }
        sim.until(secs(40), async || have_one_link(processes).await)
            .await;

        let direct = caller.channel("echo").direct();
        direct.request("?").await.unwrap();
        sim.until(secs(2), async || links(caller).await > 1).await;
        sim.until(secs(40), async || have_one_link(processes).await)
            .await;
        drop(direct);

        let direct_time = time_between_daemons(&sim, &nodes).await;
        // One such request within half a second is more than a megabyte a second.
        let is_linked = sim.until(secs(3), async || links(caller).await > 1);
        let within = secs(20) + 3 * direct_time;
        let channel = caller.channel("echo");
        let large = channel.request(vec![7; LARGE]).timeout(within);
        assert!(tokio::join!(large.into_future(), is_linked).0.is_ok());
        sim.until(secs(60), async || have_one_link(processes).await)
            .await;
    });
}

#[test]
fn a_process_without_direct_links_sends_much_over_the_daemons() {
    check(|sim| async move {
        let nodes = hosts(&sim, NodeBuilder::without_direct_links).await;
        let _direct = nodes[2].channel("echo").direct();
        // A route has to carry 64 KiB a second over its three links, one after the other.
        if time_between_daemons(&sim, &nodes).await < secs(3) {
            ask(&sim, &nodes[2], LARGE, secs(2)).await;
        } else {
            let channel = nodes[2].channel("echo");
            let reply = channel.request(vec![7; 150_000]).timeout(secs(60)).await;
            assert_eq!(reply.unwrap().payload.len(), 150_000);
        }
        assert!(have_one_link(&nodes[2..]).await);
    });
}

#[test]
fn processes_outlive_a_daemon_that_falls_silent_and_come_back_to_it() {
    check(|sim| async move {
        sim.keep_keys();
        let mut nodes = hosts(&sim, |builder| builder).await;
        let daemon = sim.below(2);
        let processes = &nodes[2..].to_vec();
        let ids = [processes[0].id(), processes[1].id()];
        let mut events = nodes[1 - daemon].watch();
        sim.spawn(1 - daemon, async move {
            while let Some(event) = events.next().await {
                assert!(!matches!(event, MeshEvent::Down(node) if ids.contains(&node)));
            }
        });
        let epochs = || [processes[0].epoch(), processes[1].epoch()];
        let before = epochs();
        ask(&sim, &nodes[2], 100, millis(sim.below(1_000) as u64)).await;
        sim.crash(daemon);
        ask(&sim, &nodes[2], 100, secs(30)).await;
        nodes[daemon] = sim.restart(daemon).await;
        // Routes that have failed are avoided for a while.
        ask(&sim, &nodes[2], 100, secs(20)).await;
        sim.until(secs(60), async || have_one_link(processes).await)
            .await;
        ask(&sim, &nodes[2], 100, secs(1)).await;
        assert_over_daemons(&nodes).await;
        assert_eq!(epochs(), before);
    });
}

#[test]
fn an_idle_process_costs_two_datagrams_a_second() {
    Check::new().seeds(0..effort(1, 6)).run(|sim| async move {
        let nodes = crowd(&sim).await;
        let before = sim.sent().0;
        sim.sleep(secs(20)).await;
        let sent = sim.sent().0 - before;
        // A heartbeat every 2 s, or a daemon's probe every second, has an answer, and QUIC acknowledges both.
        let processes = nodes.len() as u64 - 2;
        assert!(sent <= 4 * (10 * processes + 20 * 2), "{sent} datagrams");
    });
}

#[test]
fn news_of_a_process_costs_a_few_datagrams_for_each_member() {
    Check::new().seeds(0..effort(1, 6)).run(|sim| async move {
        let nodes = crowd(&sim).await;
        let news = async {
            let _inbox = nodes[2].register("news").await.unwrap();
            for node in &nodes {
                let channel = node.channel("news");
                channel.wait_for_holders(1).timeout(secs(2)).await.unwrap();
            }
        };
        let extra = extra_datagrams(&sim, news).await;
        assert!(extra < 10 * nodes.len() as u64, "{extra} datagrams");
    });
}

#[test]
fn holders_open_no_routes_to_each_other_while_one_of_them_is_late() {
    Check::new().seeds(0..effort(1, 6)).run(|sim| async move {
        let nodes = crowd(&sim).await;
        let mut inboxes = Vec::new();
        for holder in &nodes[2..] {
            inboxes.push(holder.register("news").await.unwrap());
        }
        let channel = nodes[0].channel("news");
        channel.wait_for_holders(inboxes.len()).await.unwrap();
        sim.sleep(secs(10)).await;
        let late = async {
            sim.pause(2);
            channel.multicast("late for one").await.unwrap();
            sim.sleep(millis(400)).await;
            sim.resume(2);
            for inbox in &mut inboxes {
                assert!(matches!(inbox.next().await, Some(InboxItem::Message(_))));
            }
        };
        let extra = extra_datagrams(&sim, late).await;
        assert!(extra < 40 * nodes.len() as u64, "{extra} datagrams");
    });
}

#[test]
fn holders_open_no_routes_to_each_other_while_the_sender_waits_for_one_that_hangs() {
    Check::new().seeds(0..effort(1, 6)).run(|sim| async move {
        let nodes = crowd(&sim).await;
        let mut inboxes = Vec::new();
        for holder in &nodes[2..] {
            inboxes.push(holder.register("news").await.unwrap());
        }
        let channel = nodes[0].channel("news");
        channel.wait_for_holders(inboxes.len()).await.unwrap();
        sim.sleep(secs(10)).await;
        sim.pause(2);
        channel.multicast("late for one").await.unwrap();
        // The routes of the sender, and its answers to the holders, cost the same in both periods.
        sim.sleep(millis(900)).await;
        let extra = extra_datagrams(&sim, async {}).await;
        assert!(extra < 20 * nodes.len() as u64, "{extra} datagrams");
    });
}

#[test]
fn holders_open_no_routes_to_each_other_when_the_sender_leaves_after_its_receipt() {
    Check::new().seeds(0..effort(2, 6)).run(|sim| async move {
        let nodes = crowd(&sim).await;
        sim.omit_seeds();
        let sender = sim
            .builder()
            .seeds([nodes[0].addr()])
            .start()
            .await
            .unwrap();
        for (place, holder) in nodes.iter().enumerate().skip(2) {
            let mut inbox = holder.register("news").await.unwrap();
            sim.spawn(place, async move { while inbox.next().await.is_some() {} });
        }
        let channel = sender.channel("news");
        channel.wait_for_holders(nodes.len() - 2).await.unwrap();
        sim.sleep(secs(10)).await;
        let receipt = channel.multicast("the last").await.unwrap();
        receipt.acked().await.unwrap();
        let before = sim.sent().0;
        tokio::join!(sender.shutdown(), sim.sleep(secs(4)));
        let sent = sim.sent().0 - before;
        assert!(sent < 50 * nodes.len() as u64, "{sent} datagrams");
    });
}
