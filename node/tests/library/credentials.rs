//! Credentials: what their holders can do, what a holder that speaks the protocol itself cannot, and how they end.

mod forged;

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::{
    Bytes, Credential, MeshEvent, MeshSecret, MeshSecrets, Node, NodeBuilder, NotSent, Ownership,
    Profile, RegisterError, Revocation, RevokeError, Right, Rights, SendError,
};
use rolecast_membership::{Attached, Epoch, Identity, Record, RoleName, Time};
use rolecast_protocol::{
    Batch, CallKind, CallOptions, Config, Dissemination, Engine, Input, LinkId, Output, Pick,
    SlowMembers, StreamKind, Target,
};
use rolecast_quorum::{Action, ClaimChange, Client, LeaseLength, Query, QueryReply, Request};
use rolecast_test_support::{until, within};
use rolecast_transport::{self as transport, Link, NodeKey, Transport, TransportEvent, Trust};
use tokio::time::{Instant, timeout};

use crate::kept::keepers;
use crate::mesh::{answer, builder, mesh_of, message};

const DAY: Duration = Duration::from_secs(86_400);

/// May send to `orders:*` and hold `shop:*`.
fn shop(secret: &MeshSecret, valid_for: Duration) -> Credential {
    let rights = Rights::new(["orders:*"], ["shop:*"]).unwrap();
    Credential::issue(secret, "shop", rights, valid_for).unwrap()
}

fn visitor(seed: &Node) -> NodeBuilder {
    Node::builder()
        .listen("127.0.0.1:0")
        .profile(Profile::Local)
        .seeds(seed.addr())
}

async fn guest(credential: &Credential, seed: &Node) -> Node {
    let guest = visitor(seed)
        .credential(credential.clone())
        .start()
        .await
        .unwrap();
    until(async || sees(seed, &guest).await && sees(&guest, seed).await).await;
    guest
}

async fn sees(node: &Node, other: &Node) -> bool {
    node.members()
        .await
        .iter()
        .any(|member| member.id == other.id())
}

async fn await_refusal(guest: &Node, why: &str) {
    until(async || {
        guest
            .why_alone()
            .is_some_and(|error| error.to_string().contains(why))
    })
    .await;
}

#[tokio::test]
async fn two_processes_with_one_credential_use_its_rights_and_are_told_of_others() {
    within(async {
        let secret = MeshSecret::generate();
        let store = tempfile::tempdir().unwrap();
        let keeper = keepers(&secret, &[store.path()]).await.remove(0);
        let far = builder(&secret).seeds(keeper.addr()).start().await.unwrap();
        let credential = shop(&secret, DAY);
        let one = guest(&credential, &keeper).await;
        let two = guest(&credential, &far).await;
        assert_ne!(one.id(), two.id());

        let mut orders = far.register("orders:new").await.unwrap();
        let mut all = two.register("shop:*").await.unwrap();
        one.wait_for("orders:new", 1).await.unwrap();
        one.channel("orders:new").multicast("plain").await.unwrap();
        assert_eq!(message(&mut orders).await.origin(), one.id());
        one.channel("orders:new")
            .total_order()
            .multicast("ordered")
            .await
            .unwrap();
        assert_eq!(message(&mut orders).await.payload(), "ordered");
        keeper.wait_for("shop:news", 1).await.unwrap();
        keeper.channel("shop:news").multicast("news").await.unwrap();
        assert_eq!(message(&mut all).await.payload(), "news");
        let mut claim = one.register_unique("shop:leader").await.unwrap();
        assert!(matches!(claim.next().await, Some(Ownership::Owner(_))));

        for (client, worker, queue) in [(&one, &far, "orders:pack"), (&far, &one, "shop:mail")] {
            let mut jobs = worker.worker(queue).await.unwrap();
            let ticket = client.queue(queue).submit("job").later().await.unwrap();
            jobs.next().await.unwrap().done("done").await.unwrap();
            assert_eq!(ticket.result().await.unwrap().payload, "done");
            let receipt = client
                .channel(queue)
                .keep(DAY)
                .multicast("kept")
                .await
                .unwrap();
            let mut kept = worker.worker(queue).kept_as("audit").await.unwrap();
            assert_eq!(kept.next().await.unwrap().origin(), client.id());
            drop(receipt);
        }

        let Err(RegisterError::Forbidden(held)) = one.register("orders:new").await else {
            panic!()
        };
        assert_eq!(held.right, Some(Right::Hold));
        let sent = one.channel("shop:news").multicast("x").await.unwrap_err();
        assert!(matches!(sent, SendError::NotSent(NotSent::Forbidden(_))));
        assert!(
            sent.to_string()
                .contains("lacks the right to send to shop:news"),
            "{sent}"
        );
        assert!(one.kept("orders:pack").last("k").await.is_err());
        assert_eq!(one.revocations().await, Err(RevokeError::Forbidden));
    })
    .await;
}

#[tokio::test]
async fn a_holder_moves_on_when_its_node_leaves_and_goes_when_its_credential_expires() {
    within(async {
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 2, |builder| builder).await;
        let credential = shop(&secret, Duration::from_secs(12));
        let guest = guest(&credential, &mesh[0]).await;
        answer(guest.register("shop:a").await.unwrap(), <[u8]>::to_vec);
        mesh[1].wait_for("shop:a", 1).await.unwrap();
        until(async || sees(&guest, &mesh[1]).await).await;
        mesh[0].shutdown().await;
        let reply = mesh[1].channel("shop:a").request("x").timeout(DAY).await;
        assert_eq!(reply.unwrap().payload, "x");
        until(async || !sees(&mesh[1], &guest).await).await;
        assert!(credential.expires().elapsed().is_ok(), "it went early");
        assert!(
            visitor(&mesh[1])
                .credential(credential)
                .start()
                .await
                .is_err()
        );
    })
    .await;
}

#[tokio::test]
async fn a_revocation_closes_links_and_survives_a_restart() {
    within(async {
        let secret = MeshSecret::generate();
        let state = tempfile::tempdir().unwrap();
        let start = || builder(&secret).state_dir(state.path()).start();
        let entry = start().await.unwrap();
        let operator = builder(&secret).seeds(entry.addr()).start().await.unwrap();
        let revoked = shop(&secret, DAY);
        let other = shop(&secret, DAY);
        let gone = guest(&revoked, &entry).await;
        let stays = guest(&other, &entry).await;
        until(async || sees(&operator, &entry).await).await;
        let revocation = Revocation::new(revoked.info().id, "shop");
        assert_eq!(
            operator
                .revoke(revocation.clone())
                .await
                .unwrap()
                .unconfirmed,
            []
        );
        assert!(!sees(&entry, &gone).await && sees(&entry, &stays).await);

        entry.shutdown().await;
        let entry = start().await.unwrap();
        assert_eq!(entry.revocations().await.unwrap(), [revocation]);
        let again = visitor(&entry).credential(revoked).start().await.unwrap();
        await_refusal(&again, "the credential shop has been revoked").await;
    })
    .await;
}

#[tokio::test]
async fn a_revocation_is_confirmed_only_when_it_is_on_a_disk() {
    within(async {
        let secret = MeshSecret::generate();
        let revocation = Revocation::new(shop(&secret, DAY).info().id, "shop");
        let daemon = builder(&secret).start().await.unwrap();
        let attached = builder(&secret).seeds(daemon.addr()).behind(daemon.id());
        let attached = attached.start().await.unwrap();
        until(async || sees(&attached, &daemon).await).await;
        let revoke = async || attached.revoke(revocation.clone()).await;
        assert_eq!(revoke().await, Err(RevokeError::NotStored));

        // A directory in the place of the temporary file makes every write fail.
        let state = tempfile::tempdir().unwrap();
        let obstacle = state.path().join("revoked.new");
        std::fs::create_dir(&obstacle).unwrap();
        let with_disk = builder(&secret).state_dir(state.path());
        let with_disk = with_disk.seeds(daemon.addr()).start().await.unwrap();
        until(async || sees(&daemon, &with_disk).await).await;
        assert_eq!(revoke().await, Err(RevokeError::NotStored));

        std::fs::remove_dir(&obstacle).unwrap();
        assert_eq!(revoke().await.unwrap().unconfirmed, []);
        let stored = std::fs::read_to_string(state.path().join("revoked")).unwrap();
        assert!(stored.contains(&revocation.id.to_string()), "{stored}");
    })
    .await;
}

#[tokio::test]
async fn a_revocation_returns_with_a_backup_and_with_a_store() {
    within(async {
        let secret = MeshSecret::generate();
        let [live, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let keeper = keepers(&secret, &[live.path()]).await.remove(0);
        let revoked = shop(&secret, DAY);
        let revocation = Revocation::new(revoked.info().id, "shop");
        keeper.revoke(revocation).await.unwrap();
        let operator = builder(&secret).seeds(keeper.addr()).start().await.unwrap();
        operator.backup_store(backup.path()).await.unwrap();
        tokio::join!(keeper.shutdown(), operator.shutdown());

        for store in [backup, live] {
            let restored = builder(&secret).elector(1, 1).store(store.path());
            let restored = restored.start().await.unwrap();
            let again = visitor(&restored).credential(revoked.clone());
            let again = again.start().await.unwrap();
            await_refusal(&again, "the credential shop has been revoked").await;
            restored.shutdown().await;
        }
    })
    .await;
}

#[tokio::test]
async fn an_old_credential_works_until_its_secret_is_retired_and_a_broken_file_changes_nothing() {
    within(async {
        let old = MeshSecret::generate();
        let new = MeshSecret::generate();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        std::fs::write(&file, old.to_string()).unwrap();
        let node = builder(&old).secret_file(&file).start().await.unwrap();
        let behind = builder(&old).seeds(node.addr()).start().await.unwrap();
        until(async || sees(&node, &behind).await).await;

        std::fs::write(&file, format!("{new}\nrolecast1-cut")).unwrap();
        assert!(node.reload_trust().await.is_err());
        assert_eq!(node.members().await[0].secrets, [old.id()]);

        let signing = new.clone();
        let other = Some(old.clone());
        std::fs::write(&file, MeshSecrets { signing, other }.to_string()).unwrap();
        node.reload_trust().await.unwrap();
        let before = guest(&shop(&old, DAY), &node).await;
        let after = guest(&shop(&new, DAY), &node).await;

        std::fs::write(&file, new.to_string()).unwrap();
        node.reload_trust().await.unwrap();
        until(async || !sees(&node, &behind).await && !sees(&node, &before).await).await;
        assert!(sees(&node, &after).await);
        await_refusal(
            &visitor(&node)
                .credential(shop(&old, DAY))
                .start()
                .await
                .unwrap(),
            "retired secret",
        )
        .await;
        assert!(behind.replace_secret(&new).unwrap());
        until(async || sees(&node, &behind).await).await;
    })
    .await;
}

/// A bare engine on a real link, without the library's checks of its own rights.
struct Liar {
    engine: Engine,
    transport: Transport,
    links: BTreeMap<u64, Link>,
    began: Instant,
    deliveries: usize,
}

impl Liar {
    async fn join(trust: Trust, entry: &Node) -> Self {
        let config = transport::TransportConfig::new(([127, 0, 0, 1], 0).into(), trust.clone(), 1);
        let transport = Transport::bind(config).unwrap();
        let id = transport.node_id();
        let addr = transport.local_addr();
        let mut record = Record::new(Identity {
            id,
            epoch: Epoch(1),
            addr,
        });
        let daemon = entry.id();
        let may = trust.may();
        record.attached = may.is_guest().then(|| {
            Box::new(Attached {
                daemon,
                is_dialable: false,
                may,
            })
        });
        let config = Config::new(
            record,
            vec![entry.addr()],
            Profile::Local,
            Default::default(),
        );
        let engine = Engine::new(config, 1, Time::ZERO);
        let links = BTreeMap::new();
        let began = Instant::now();
        let mut liar = Liar {
            engine,
            transport,
            links,
            began,
            deliveries: 0,
        };
        while liar.engine.members().len() < entry.members().await.len()
            || liar.engine.members().len() < 2
        {
            liar.run(Duration::from_millis(50)).await;
        }
        liar.run(Duration::from_millis(200)).await;
        liar
    }

    fn now(&self) -> Time {
        Time::ZERO + self.began.elapsed()
    }

    async fn run(&mut self, time: Duration) {
        let until = Instant::now() + time;
        let mut events = Vec::new();
        while Instant::now() < until {
            self.engine.handle(self.now(), Input::Timeout);
            while let Some(output) = self.engine.poll_output() {
                self.carry_out(output);
            }
            let _ = timeout(
                Duration::from_millis(10),
                self.transport.recv_many(&mut events, 64),
            )
            .await;
            for event in events.drain(..) {
                let input = self.input_of(event);
                input
                    .into_iter()
                    .for_each(|input| self.engine.handle(self.now(), input));
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Dial { addr, peer } => self.transport.dial(addr, peer),
            Output::Knock { addr } => self.transport.knock(addr),
            Output::Datagram { link, bytes } => {
                self.transport.send_datagram(&self.links[&link.0], bytes);
            }
            Output::Frame {
                link,
                stream_kind,
                head,
                body,
            } => {
                let (_, kind) = STREAMS
                    .into_iter()
                    .find(|(kind, _)| *kind == stream_kind)
                    .unwrap();
                self.transport
                    .send_frame(&self.links[&link.0], kind, head, body);
            }
            Output::Deliver { .. } | Output::DeliverMatch { .. } => self.deliveries += 1,
            Output::Close { .. } | Output::Event(_) => {}
        }
    }

    fn input_of(&mut self, event: TransportEvent) -> Option<Input> {
        Some(match event {
            TransportEvent::LinkUp {
                link, peer, addr, ..
            } => {
                let id = link.id();
                self.links.insert(id, link);
                Input::LinkUp {
                    link: LinkId(id),
                    peer,
                    addr,
                }
            }
            TransportEvent::LinkDown { id, .. } => Input::LinkDown { link: LinkId(id) },
            TransportEvent::Datagram { id, bytes } => Input::Datagram {
                link: LinkId(id),
                bytes,
            },
            TransportEvent::Frame {
                id,
                stream_kind,
                bytes,
            } => {
                let (stream_kind, _) =
                    STREAMS.into_iter().find(|(_, kind)| *kind == stream_kind)?;
                Input::Frame {
                    link: LinkId(id),
                    stream_kind,
                    bytes,
                }
            }
            _ => return None,
        })
    }

    /// Sends a frame of the membership over every link.
    fn tell(&mut self, frame: &[u8]) {
        let control = postcard::to_vec(&(2_u8, frame)).unwrap();
        for link in self.links.values() {
            self.transport.send_frame(
                link,
                transport::StreamKind::Control,
                control.clone().into(),
                Bytes::new(),
            );
        }
        self.transport.flush();
    }
}

const STREAMS: [(StreamKind, transport::StreamKind); 3] = [
    (StreamKind::Control, transport::StreamKind::Control),
    (StreamKind::Data, transport::StreamKind::Data),
    (StreamKind::Bulk, transport::StreamKind::Bulk),
];

fn trust_of(credential: &Credential) -> Trust {
    Trust::from_credential(credential, &NodeKey::generate()).unwrap()
}

fn role(name: &str) -> RoleName {
    RoleName::address(name).unwrap()
}

#[tokio::test]
async fn a_liar_sends_to_no_role_that_it_may_only_hold() {
    within(async {
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 2, |builder| builder).await;
        for holder in &mesh {
            // The roles that it may send to show that its messages would arrive.
            for (name, arrives) in [("orders:new", true), ("shop:a", false), ("rolecast:worker:shop:a", false)] {
                let mut inbox = holder.register(name).await.unwrap();
                until(async || mesh[0].channel(name).holders().await.unwrap() == [holder.id()]).await;
                let mut liar = Liar::join(trust_of(&shop(&secret, DAY)), &mesh[0]).await;
                let now = liar.now();
                let target = Target::Any(role(name), Pick::RoundRobin);
                if holder.id() == mesh[0].id() {
                    let flow = liar.engine.open_flow(now, role(name), Dissemination::Digest, SlowMembers::WaitUnlessStuck).unwrap();
                    liar.engine.multicast(now, flow, Batch::single("lie".into(), None)).unwrap();
                } else {
                    liar.engine.call(now, CallOptions::default(), target, CallKind::Request, Bytes::from("lie").into(), now + DAY).unwrap();
                }
                tokio::select! {
                    _ = message(&mut inbox) => assert!(arrives, "{name}"),
                    () = liar.run(Duration::from_millis(if arrives { 20_000 } else { 500 })) => assert!(!arrives),
                }
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_liar_holds_no_role_that_it_may_only_send_to() {
    within(async {
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 2, |builder| builder).await;
        for (name, is_held) in [("orders:new", false), ("orders:*", false), ("shop:a", true)] {
            let mut liar = Liar::join(trust_of(&shop(&secret, DAY)), &mesh[0]).await;
            liar.engine.take_up(liar.now(), role(name)).unwrap();
            let channel = mesh[1].channel(name.replace('*', "new"));
            liar.run(Duration::from_secs(1)).await;
            while is_held && channel.holders().await.unwrap().is_empty() {
                liar.run(Duration::from_millis(50)).await;
            }
            assert_eq!(
                channel.holders().await.unwrap().len(),
                usize::from(is_held),
                "{name}"
            );
            assert_eq!(liar.deliveries, 0);
        }
    })
    .await;
}

#[tokio::test]
async fn a_liar_gets_no_member_declared_failed_and_revokes_nothing() {
    within(async {
        let secret = MeshSecret::generate();
        let mesh = mesh_of(&secret, 2, |builder| builder).await;
        let identity = |node: &Node, ahead| Identity {
            id: node.id(),
            epoch: Epoch(node.epoch().0 + ahead),
            addr: node.addr(),
        };
        let has_left =
            postcard::to_vec(&(6_u8, vec![(mesh[1].id(), mesh[1].epoch(), true)])).unwrap();
        let successor = postcard::to_vec(&Record::new(identity(&mesh[0], 1))).unwrap();
        let supersedes = postcard::to_vec(&(4_u8, vec![successor])).unwrap();
        let entries = vec![Revocation::new(shop(&secret, DAY).info().id, "")];
        let revokes = postcard::to_vec(&(10_u8, entries, false)).unwrap();

        let mut events = mesh[0].watch();
        let mut liar = Liar::join(trust_of(&shop(&secret, DAY)), &mesh[0]).await;
        for lie in [&revokes, &has_left, &supersedes] {
            liar.tell(lie);
        }
        liar.run(Duration::from_millis(500)).await;
        while let Ok(event) = timeout(Duration::ZERO, events.next()).await {
            assert!(
                !matches!(
                    event,
                    Some(MeshEvent::Left(_) | MeshEvent::Closed(_)) | None
                ),
                "{event:?}"
            );
        }
        assert_eq!(mesh[0].revocations().await, Ok(Vec::new()));

        // With the secret, each of these frames is believed.
        let mut liar =
            Liar::join(Trust::from_secret(&secret, &NodeKey::generate()), &mesh[0]).await;
        liar.tell(&revokes);
        until(async || mesh[0].revocations().await.unwrap().len() == 1).await;
        liar.tell(&has_left);
        while events.next().await != Some(MeshEvent::Left(mesh[1].id())) {}
        liar.tell(&supersedes);
        mesh[0].closed().await;
    })
    .await;
}

#[tokio::test]
async fn the_electors_and_the_keepers_hold_a_guest_to_its_rights_and_its_own_name() {
    within(async {
        let secret = MeshSecret::generate();
        let store = tempfile::tempdir().unwrap();
        let keeper = keepers(&secret, &[store.path()]).await.remove(0);
        let guest = guest(&shop(&secret, DAY), &keeper).await;
        guest.wait_for("rolecast:keeper:any", 1).await.unwrap();
        let ask = async |seat: &str, query: Vec<u8>| {
            guest
                .channel(seat)
                .request(query)
                .await
                .map(|reply| reply.payload)
        };
        let claim = |node: &Node, name| Query::Execute {
            client: Client {
                lease: LeaseLength::DEFAULT,
                ordinal: 1,
                node: node.id(),
            },
            number: 1,
            action: Action::Change(vec![ClaimChange::Claim(role(name))]),
        };
        let append = |name| {
            let mut batch = rolecast_quorum::BatchBuilder::default();
            batch.push(b"order");
            Query::Execute {
                client: Client {
                    lease: LeaseLength::DEFAULT,
                    ordinal: 1,
                    node: guest.id(),
                },
                number: 1,
                action: Action::Append {
                    channel: role(name),
                    batch: batch.finish(guest.epoch()),
                },
            }
        };
        for (query, is_answered) in [
            (append("orders:new"), true),
            (append("rolecast:elector:x"), false),
            (claim(&guest, "shop:leader"), true),
            (claim(&guest, "orders:leader"), false),
            (claim(&keeper, "shop:leader"), false),
        ] {
            let request = postcard::to_vec(&Request::from(query.clone())).unwrap();
            let reply = ask("rolecast:elector:1", request).await.ok();
            let reply = reply.map(|bytes| postcard::from_bytes::<QueryReply>(&bytes).unwrap());
            assert_eq!(reply.is_some(), is_answered, "{query:?}");
        }
        for (name, is_refused) in [("shop:a", false), ("orders:new", true)] {
            let query = postcard::to_vec(&rolecast_kept::Query::Read(role(name), 0)).unwrap();
            let reply = postcard::from_bytes(&ask("rolecast:keeper:any", query).await.unwrap());
            assert_eq!(
                reply == Ok(rolecast_kept::Reply::Refused),
                is_refused,
                "{name}"
            );
        }
    })
    .await;
}
