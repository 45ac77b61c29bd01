//! A guest that may use one role, and sends the keepers any well-formed query, also in the names of other nodes.

use std::time::Duration;

use rolecast::{Node, NodeBuilder};
use rolecast_kept::{
    BatchBuilder, CheckIn, ConsumerId, ConsumerSettings, Kind, Message, Properties, PurgeScope,
    PurgeSelection, Query, Reply, Start, StoreOptions, sender_id,
};
use rolecast_membership::{KEEPER_PREFIX, RoleName};
use rolecast_sim::internal::{Purpose, Stream};
use tokio::time::sleep;

use super::{BILLING, JOBS, ORDERS, Store, VAULT};
use crate::check::Name;

impl Store {
    /// The role for which the guest has both rights.
    pub(in crate::quic) const GUEST_ROLE: &str = "guests";

    pub(in crate::quic) async fn intrude(self, name: Name, builder: NodeBuilder) {
        let node = builder
            .start()
            .await
            .expect("a guest starts without its mesh");
        let mut stream = Stream::new(self.0.seed, Purpose::Workload, u64::MAX);
        loop {
            sleep(stream.micros(200_000, 3_000_000)).await;
            let role = *stream.pick(&[Self::GUEST_ROLE, Self::GUEST_ROLE, ORDERS, JOBS, VAULT]);
            let query = self.any_query(&node, role, &mut stream);
            let bytes = postcard::to_vec(&query).expect("writing to a Vec cannot fail");
            let keeper = node.channel(format!("{KEEPER_PREFIX}any"));
            let index = stream.index(self.keepers().into());
            let holders = keeper.holders().await.unwrap_or_default();
            let Some(&to) = holders.get(index) else {
                continue;
            };
            let Ok(reply) = keeper
                .request(bytes)
                .to(to)
                .timeout(Duration::from_secs(2))
                .await
            else {
                continue;
            };
            let is_for_operators = matches!(
                query,
                Query::Recover { .. } | Query::Limit(..) | Query::Backup(_)
            );
            let is_allowed = role == Self::GUEST_ROLE && !is_for_operators;
            self.check(name, |_| match postcard::from_bytes(&reply.payload) {
                Ok(Reply::Roles(roles, _))
                    if roles
                        .iter()
                        .all(|info| info.role.as_str() == Self::GUEST_ROLE) =>
                {
                    Ok(())
                }
                Ok(Reply::Refused | Reply::Unavailable(_)) => Ok(()),
                Ok(Reply::Elsewhere(_)) if matches!(query, Query::Roles { .. }) => Ok(()),
                Ok(reply) if is_allowed && !matches!(reply, Reply::Roles(..)) => Ok(()),
                reply => Err(format!("a guest asks {query:?}, and gets {reply:?}")),
            });
        }
    }

    fn any_query(&self, node: &Node, role: &str, stream: &mut Stream) -> Query {
        let role = RoleName::new(role).expect("it is made of letters");
        let consumer = ConsumerId {
            role: role.clone(),
            name: BILLING.to_owned(),
        };
        let position = stream.magnitude(1, u64::MAX / 2);
        match stream.index(21) {
            0 => Query::Subscribe(consumer, ConsumerSettings::default(), Start::Position(0)),
            1 => Query::Forget(consumer),
            2 => Query::Purge(
                PurgeSelection {
                    role,
                    positions: 0..position,
                    older_ms: 0,
                    conditions: Vec::new(),
                },
                PurgeScope::All,
            ),
            3 => Query::Revive {
                role,
                consumer: None,
                positions: 0..position,
            },
            4 => Query::Read(role, 0),
            5 => Query::Last(role, "key".to_owned()),
            6 => Query::Dead(role, 0),
            7 => Query::Outcome {
                role,
                position,
                is_job: stream.percent(50),
                wait_ms: 100,
                stored_ms: None,
            },
            8 => Query::Roles {
                only: None,
                after: None,
            },
            9 => Query::Recover { is_dry_run: false },
            10 => Query::Subscribe(consumer, ConsumerSettings::default(), Start::Time(position)),
            11 => Query::CheckIn(CheckIn {
                consumer,
                settings: ConsumerSettings {
                    conditions: Some(vec![("region".to_owned(), position.to_string())]),
                    ..ConsumerSettings::default()
                },
                start: Start::Position(position),
                era: stream.percent(50).then_some(position),
                is_waiting: stream.percent(50),
                has_local_rival: stream.percent(50),
            }),
            12 => Query::Rewind(consumer, Start::Position(position)),
            13 => Query::Limit(role, Some(0)),
            // It asks for the entries after the index 0.
            14 => Query::Backup(vec![0, 0].into()),
            _ => {
                let members = self.members();
                let victim = members.get(stream.index(members.len().max(1)));
                let victim = victim.map_or(node, |member| &member.node);
                let properties = Properties {
                    origin: node.id(),
                    kind: Kind::Plain,
                    ttl_ms: 10_000,
                    delay_ms: 0,
                    id: "",
                    key: "key",
                    headers: "",
                };
                let mut batch = BatchBuilder::default();
                batch.push(&role, &Message::new(&properties, b"from a guest"));
                let sender = sender_id(victim.id(), victim.epoch());
                let number = stream.magnitude(1, 200);
                let batch = batch.finish();
                let replaces = stream.percent(30);
                let options = StoreOptions {
                    replaces,
                    reschedules: replaces && number.is_multiple_of(2),
                    frees_ids: false,
                };
                Query::Store {
                    sender,
                    number,
                    batch,
                    options,
                }
            }
        }
    }
}
