//! Whole nodes behind daemons: one link each, direct links when they are wanted, and a daemon that dies.

use std::time::Duration;

use rolecast::{InboxItem, LinkState, MeshEvent, Node, NodeBuilder};
use rolecast_sim::{Sim, check, millis, secs};

/// Two daemons at the places 0 and 1, and behind each a process; the second one answers requests to `echo`.
async fn hosts(sim: &Sim, build: fn(NodeBuilder) -> NodeBuilder) -> Vec<Node> {
    let mut nodes = sim.start(2).await;
    for daemon in 0..2 {
        let builder = build(sim.builder().behind(nodes[daemon].id()));
        nodes.push(builder.start().await.unwrap());
    }
    sim.meet(&nodes).await;
    let mut inbox = nodes[3].register("echo").await.unwrap();
    sim.spawn(3, async move {
        while let Some(item) = inbox.next().await {
            if let InboxItem::Message(message) = item {
                let payload = message.payload().clone();
                let _ = message.reply(payload).await;
            }
        }
    });
    nodes[2].channel("echo").wait_for_holders(1).await.unwrap();
    // A simulated node has all others as seeds, and so begins with links to them.
    sim.sleep(secs(20)).await;
    sim.until(secs(40), async || have_one_link(&nodes[2..]).await)
        .await;
    nodes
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

/// Asserts that the processes have one link each, unless probes over the daemons take so long that they fail: peers then dial each other.
async fn assert_one_link(nodes: &[Node]) {
    let mut round_trip = Duration::ZERO;
    for (from, to) in [(2, 0), (0, 1), (1, 3)] {
        let members = nodes[from].members().await;
        let peer = members.iter().find(|member| member.id == nodes[to].id());
        if let LinkState::Direct { rtt } = peer.unwrap().link {
            round_trip += rtt;
        }
    }
    assert!(round_trip > millis(200) || have_one_link(&nodes[2..]).await);
}

/// Sends requests of this size for so long, ten a second.
async fn ask(sim: &Sim, from: &Node, bytes: usize, time: Duration) {
    let until = sim.now() + time;
    while sim.now() < until {
        let reply = from
            .channel("echo")
            .request(vec![7; bytes])
            .timeout(secs(60))
            .await;
        assert_eq!(reply.unwrap().payload.len(), bytes);
        sim.sleep(millis(100)).await;
    }
}

#[test]
fn a_process_has_a_second_link_only_while_it_wants_one_or_sends_much() {
    check(|sim| async move {
        let nodes = hosts(&sim, |builder| builder).await;
        let (caller, processes) = (&nodes[2], &nodes[2..]);
        for _ in 0..3 {
            ask(&sim, caller, 100, secs(2)).await;
            assert_one_link(&nodes).await;
            // The route closes, and opens again.
            sim.sleep(secs(12)).await;
        }
        let members = caller.members().await;
        let holder = members.iter().find(|member| member.holds("echo")).unwrap();
        assert_eq!(holder.daemon, Some(nodes[1].id()));
        sim.until(secs(40), async || have_one_link(processes).await)
            .await;

        let direct = caller.channel("echo").direct();
        direct.request("?").await.unwrap();
        sim.until(secs(2), async || links(caller).await > 1).await;
        sim.until(secs(40), async || have_one_link(processes).await)
            .await;
        drop(direct);

        // One such request within half a second is more than a megabyte a second.
        let is_linked = sim.until(secs(3), async || links(caller).await > 1);
        tokio::join!(ask(&sim, caller, 600_000, millis(1)), is_linked);
        sim.until(secs(60), async || have_one_link(processes).await)
            .await;
    });
}

#[test]
fn a_process_without_direct_links_sends_much_over_the_daemons() {
    check(|sim| async move {
        let nodes = hosts(&sim, NodeBuilder::without_direct_links).await;
        let _direct = nodes[2].channel("echo").direct();
        ask(&sim, &nodes[2], 150_000, secs(2)).await;
        assert!(have_one_link(&nodes[2..]).await);
    });
}

#[test]
fn processes_outlive_a_daemon_that_falls_silent_and_come_back_to_it() {
    check(|sim| async move {
        let mut nodes = hosts(&sim, |builder| builder).await;
        let (daemon, processes) = (sim.below(2), &nodes[2..].to_vec());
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
        assert_one_link(&nodes).await;
        assert_eq!(epochs(), before);
    });
}
