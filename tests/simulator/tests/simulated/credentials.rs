//! Processes with credentials, under crashes and partitions.

use rolecast::{Credential, InboxItem, MeshSecret, Node, Revocation, Rights};
use rolecast_sim::{Sim, millis, secs};

use crate::check;

/// Three full nodes, and at place 3 a guest that may use the role `a`.
async fn mesh(sim: &Sim) -> (Vec<Node>, Credential) {
    let secret = MeshSecret::from_bytes([7; 32]);
    let mut nodes = Vec::new();
    for _ in 0..3 {
        let builder = sim.builder().secret(&secret).state_dir("state");
        nodes.push(builder.start().await.unwrap());
    }
    let rights = Rights::new(["a"], ["a"]).unwrap();
    let credential = Credential::issue(&secret, "guest", rights, secs(86_400)).unwrap();
    nodes.push(
        sim.builder()
            .credential(credential.clone())
            .start()
            .await
            .unwrap(),
    );
    sim.meet(&nodes).await;
    (nodes, credential)
}

/// The place of the node to which the guest is attached.
async fn entry(nodes: &[Node]) -> usize {
    let daemon = nodes[3].members().await[0].daemon;
    nodes
        .iter()
        .position(|node| Some(node.id()) == daemon)
        .unwrap()
}

async fn sees_guest(nodes: &[Node], place: usize) -> bool {
    let members = nodes[place].members().await;
    members.iter().any(|member| member.id == nodes[3].id())
}

#[test]
fn a_guest_whose_node_crashes_moves_on_and_loses_no_message() {
    check(|sim| async move {
        let (nodes, _) = mesh(&sim).await;
        let entry = entry(&nodes).await;
        let epoch = nodes[3].epoch();
        let other = &nodes[(entry + 1) % 3];
        let mut inboxes = [
            other.register("a").await.unwrap(),
            nodes[3].register("a").await.unwrap(),
        ];
        for node in [other, &nodes[3]] {
            node.wait_for("a", 2).await.unwrap();
        }
        let crashes_at = sim.below(20);
        for number in 0..40 {
            if number == crashes_at {
                sim.crash(entry);
            }
            let sender = [other, &nodes[3]][number % 2];
            sender
                .channel("a")
                .multicast(vec![number as u8])
                .await
                .unwrap();
            sim.sleep(millis(200)).await;
        }
        for inbox in &mut inboxes {
            let mut next = [0, 1];
            while next != [40, 41] {
                match inbox.next().await.unwrap() {
                    InboxItem::Message(message) => {
                        let number = message.payload()[0];
                        assert_eq!(number, next[usize::from(number % 2)]);
                        next[usize::from(number % 2)] += 2;
                    }
                    item => assert!(matches!(item, InboxItem::Started(_)), "{item:?}"),
                }
            }
        }
        assert_eq!(nodes[3].epoch(), epoch);
    });
}

#[test]
fn a_guest_is_back_after_any_partition() {
    check(|sim| async move {
        let (nodes, _) = mesh(&sim).await;
        let entry = entry(&nodes).await;
        match sim.below(2) {
            0 => sim.isolate(3),
            _ => sim.partition([entry, 3], (0..3).filter(|place| *place != entry)),
        };
        sim.sleep(secs(1 + sim.below(60) as u64)).await;
        sim.heal();
        sim.sleep(secs(45)).await;
        sim.meet(&nodes).await;
        let _inbox = nodes[3].register("a").await.unwrap();
        for node in &nodes[..3] {
            node.wait_for("a", 1).await.unwrap();
            node.channel("a")
                .anycast("back")
                .timeout(secs(20))
                .await
                .unwrap();
        }
    });
}

#[test]
fn a_revocation_during_a_partition_reaches_the_other_side_when_it_heals() {
    check(|sim| async move {
        let (nodes, credential) = mesh(&sim).await;
        let entry = entry(&nodes).await;
        let others = [(entry + 1) % 3, (entry + 2) % 3];
        sim.partition([entry, 3], others);
        let knows = async |place: usize| !nodes[place].revocations().await.unwrap().is_empty();
        let revocation = Revocation::new(credential.info().id, "guest");
        nodes[others[0]].revoke(revocation).await.unwrap();
        sim.until(secs(2), async || knows(others[1]).await).await;
        sim.sleep(secs(sim.below(60) as u64)).await;
        assert!(!knows(entry).await);

        sim.heal();
        sim.until(secs(60), async || knows(entry).await).await;
        for _ in 0..60 {
            for place in 0..3 {
                assert!(!sees_guest(&nodes, place).await, "at {place}");
            }
            sim.sleep(secs(1)).await;
        }
        sim.meet(&nodes[..3]).await;
    });
}
