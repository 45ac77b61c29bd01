//! Compares each node's view with the truth, and sends messages to see whom each kind of address reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use rolecast::{Channel, Gap, Liveness, Loss, NodeId, NotSent, SendError};
use rolecast_sim::{millis, secs};
use tokio::time::sleep;

use super::process::{Access, Description, Got, LONG_REPLY_BYTES, Process};
use super::watching::{Peer, followed};
use super::{HOSTS, PATTERN, PLACES, ROLES, SERVICES, SITES, World};

/// A multicast that a reader must get, or be told that it has missed.
pub(super) struct Debt {
    pub(super) reader: Arc<Mutex<Got>>,
    pub(super) number: usize,
}

/// Where a message is sent.
#[derive(Clone, Copy, Debug)]
struct Address {
    name: Name,
    scope: Scope,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Name {
    Role(&'static str),
    Pattern,
    Service(&'static str),
    Everyone,
}

#[derive(Clone, Copy, Debug)]
enum Scope {
    All,
    Site(&'static str),
    Host(&'static str),
    Instance(u32),
    Place(usize),
}

impl World {
    pub(super) async fn audit(&mut self) {
        for process in &self.processes {
            self.check_members(process).await;
            self.check_holders(process).await;
            self.check_ends(process);
            self.check_renewals(process);
        }
        for process in &mut self.processes {
            process.heard().came.clear();
            for reader in process.readers.values_mut() {
                reader.is_new = false;
            }
        }
        for _ in 0..3 {
            let sender = self.sim.below(PLACES);
            let address = self.draw_address();
            let number = self.next_payload();
            self.check_multicast(sender, address, number).await;
            if address.name != Name::Everyone {
                self.check_requests(sender, address).await;
            }
        }
        self.check_sticky_key().await;
    }

    /// `members` lists every node as it is, and the events of `watch` add up to that list.
    async fn check_members(&self, viewer: &Process) {
        let members = viewer.node.members().await;
        self.require(
            members.len() == PLACES,
            "the members are wrong",
            &(viewer.place, &members),
        );
        for process in &self.processes {
            let member = members.iter().find(|member| member.id == process.node.id());
            let member = member.expect("every node is a member");
            let description = Description {
                site: member.site.clone(),
                host: member.host.clone(),
                service: member.service.name.clone(),
                instance: member.service.instance,
                labels: member.labels.clone(),
            };
            let listed = Peer::of(member);
            let roles = listed
                .roles
                .iter()
                .filter(|role| !role.starts_with("rolecast:"));
            let is_true = member.epoch == process.node.epoch()
                && member.liveness == Liveness::Alive
                && description == process.description
                && roles.eq(&process.roles())
                && member.takes_service
                    == process
                        .readers
                        .contains_key(&(String::new(), Access::Service));
            self.require(
                is_true,
                "a member is described wrongly",
                &(viewer.place, process.place, member),
            );
            let heard = viewer.heard();
            let told = heard.members.get(&member.id);
            let holds = process.place == viewer.place || told == Some(&listed);
            self.require(
                holds,
                "the events do not add up to a member",
                &(viewer.place, told, listed),
            );
        }
        let told = viewer.heard().members.len();
        self.require(
            told == PLACES - 1,
            "the events leave a former member",
            &viewer.place,
        );
    }

    /// `holders`, `holder_changes` and `wait_for_holders` agree with the truth.
    async fn check_holders(&self, viewer: &Process) {
        let addresses = [
            Address {
                name: Name::Role(ROLES[2]),
                scope: Scope::All,
            },
            Address {
                name: Name::Role(ROLES[0]),
                scope: Scope::Site(SITES[0]),
            },
        ];
        for (number, channel) in followed(&viewer.node).into_iter().enumerate() {
            let truth = self.nodes_of(addresses[number], Process::receives);
            let listed = channel.holders().await.unwrap();
            let told = viewer.heard().holders[number].clone();
            let holds = truth.iter().eq(&listed) && truth == told;
            self.require(
                holds,
                "the holders are wrong",
                &(viewer.place, number, listed, told),
            );
            let enough = channel
                .wait_for_holders(truth.len())
                .timeout(millis(1))
                .await;
            let more = channel
                .wait_for_holders(truth.len() + 1)
                .timeout(millis(1))
                .await;
            self.require(
                enough.is_ok() && more.is_err(),
                "a wait for holders is wrong",
                &(viewer.place, enough, more),
            );
        }
        for process in &self.processes {
            let is_new = process
                .holder_of(ROLES[2])
                .is_some_and(|reader| reader.is_new);
            let has_come = viewer.heard().came.contains(&process.node.id());
            self.require(
                has_come || !is_new,
                "a new registration is not reported",
                &(viewer.place, process.place),
            );
        }
    }

    /// `ended` returns for the incarnations that have ended, and for no other that the node has not declared failed.
    fn check_ends(&self, viewer: &Process) {
        let heard = viewer.heard();
        for (&(node, epoch), &has_returned) in &heard.awaited {
            let mut nodes = self.processes.iter().map(|process| &process.node);
            let runs = nodes.any(|own| (own.id(), own.epoch()) == (node, epoch));
            let holds = has_returned != runs || heard.has_seen_down(node, epoch);
            self.require(
                holds,
                "`ended` is wrong",
                &(viewer.place, node, epoch, has_returned),
            );
        }
        drop(heard);
        viewer.await_end_of(&self.processes[self.sim.below(PLACES)].node);
    }

    /// Every reader is told when its node was declared failed, and at no other time.
    fn check_renewals(&self, process: &Process) {
        let renewals = std::mem::take(&mut process.heard().renewals);
        let is_current = renewals
            .last()
            .is_none_or(|epoch| *epoch == process.node.epoch());
        self.require(
            is_current,
            "a renewal has a wrong epoch",
            &(process.place, &renewals),
        );
        for (name, reader) in &process.readers {
            let mut got = reader.got.lock().unwrap();
            let is_down = |loss: &&Loss| matches!(loss, Loss::Gap(Gap::DeclaredDown { .. }));
            let told = got.losses.iter().filter(is_down).count();
            let holds = told == renewals.len() || reader.is_new && told < renewals.len();
            self.require(
                holds,
                "a reader is told of other renewals",
                &(name, &*got, &renewals),
            );
            got.losses.clear();
            got.numbers.clear();
        }
    }

    /// A multicast reaches exactly the readers of its address, once for each role, and its receipt lists their nodes.
    async fn check_multicast(&self, sender: usize, address: Address, number: usize) {
        let evidence = (sender, address, number);
        let channel = self.channel(sender, address);
        let roles = self.roles_of(address);
        let sent = channel.multicast(number.to_string()).await;
        let mut expected = Vec::new();
        for role in &roles {
            expected.extend(self.nodes_of(*role, Process::receives));
        }
        expected.sort_unstable();
        let mut listed = match sent {
            Ok(receipt) => receipt.acked().await.unwrap().acknowledged_by,
            Err(SendError::NotSent(NotSent::NoHolder { .. })) => Vec::new(),
            Err(error) => return self.require(false, "a multicast fails", &(evidence, error)),
        };
        listed.sort_unstable();
        self.require(
            listed == expected,
            "a receipt lists other nodes",
            &(evidence, &listed),
        );
        // No receipt waits for an observer.
        sleep(millis(40)).await;
        for process in self.processes.iter() {
            for ((name, access), reader) in &process.readers {
                let is_reached = |role: &&Address| {
                    process.is_in(role.scope, role.name)
                        && reads(name, *access, role.name)
                        && (role.name == Name::Everyone
                            || !self.nodes_of(**role, Process::receives).is_empty())
                };
                let due = roles.iter().filter(is_reached).count();
                let got = reader.got.lock().unwrap();
                let count = got.numbers.iter().filter(|own| **own == number).count();
                let is_free = *access == Access::Observer && !matches!(address.scope, Scope::All);
                // The replies to earlier requests can leave a narrow session without room for a copy.
                let may_miss = *access == Access::Observer && self.is_narrow;
                let holds = if got.losses.is_empty() {
                    count == due || is_free
                } else {
                    may_miss && count <= due
                };
                self.require(
                    holds,
                    "a multicast reaches other readers",
                    &(evidence, name, access, &*got),
                );
            }
        }
    }

    /// Requests go to the ready holders of an address in turn, and a request to all goes to each of its holders.
    async fn check_requests(&self, sender: usize, address: Address) {
        let mut channel = self.channel(sender, address);
        let holders = self.nodes_of(address, Process::takes_calls);
        let ready = self.nodes_of(address, Process::is_ready);
        let mut expected = if ready.is_empty() {
            holders.clone()
        } else {
            ready.clone()
        };
        if matches!(
            address,
            Address {
                name: Name::Role(_),
                scope: Scope::All
            }
        ) && self.sim.one_in(2)
        {
            let scope = Scope::Site(SITES[0]);
            let near = self.nodes_of(Address { scope, ..address }, Process::is_ready);
            channel = channel.prefer_site(SITES[0]);
            if !near.is_empty() {
                expected = near;
            }
        }
        let is_burst = self.is_narrow && self.sim.one_in(3);
        let count = if is_burst { 16 } else { holders.len().max(1) };
        let ask = |_| {
            channel
                .request(if is_burst { "long" } else { "" })
                .timeout(secs(5))
                .into_future()
        };
        let mut answered = BTreeSet::new();
        for reply in join_all((0..count).map(ask)).await {
            let holds = match &reply {
                Ok(reply) => !is_burst || reply.payload.len() == LONG_REPLY_BYTES,
                Err(SendError::NotSent(NotSent::NoHolder { .. })) => holders.is_empty(),
                Err(_) => false,
            };
            self.require(
                holds,
                "a request fails",
                &(sender, address, reply.as_ref().err()),
            );
            answered.extend(reply.map(|reply| reply.node));
        }
        self.require(
            answered == expected,
            "requests reach other holders",
            &(sender, address, &answered, &expected),
        );

        let mut expected = Vec::new();
        for role in self.roles_of(address) {
            expected.extend(self.nodes_of(role, Process::takes_calls));
        }
        expected.sort_unstable();
        let answers = match channel.request_all("").timeout(secs(5)).await {
            Ok(answers) => answers.collect().await,
            Err(_) => Vec::new(),
        };
        let replied = answers.iter().filter(|answer| answer.result.is_ok());
        let mut replied = Vec::from_iter(replied.map(|answer| answer.node));
        replied.sort_unstable();
        let holds = replied == expected && answers.len() == expected.len();
        self.require(
            holds,
            "a request to all has other answers",
            &(sender, address, &answers),
        );
    }

    /// All nodes send a sticky key to the same holder.
    async fn check_sticky_key(&self) {
        let role = self.sim.choose(&ROLES);
        let key = self.sim.below(100).to_string();
        let mut holders = BTreeMap::new();
        for process in &self.processes {
            let reply = process
                .node
                .channel(role)
                .request("")
                .sticky(key.clone())
                .await;
            holders.insert(reply.ok().map(|reply| reply.node), process.place);
        }
        self.require(
            holders.len() == 1,
            "a sticky key is split",
            &(role, holders),
        );
    }

    /// What the readers that were open at the last audit are owed of a message to a role.
    pub(super) fn debts_of(&self, role: &'static str, number: usize) -> Vec<Debt> {
        let readers = self.processes.iter().flat_map(|process| &process.readers);
        let owed = readers.filter(|((name, access), reader)| {
            let is_addressed = if role == PATTERN {
                ROLES[..2].contains(&name.as_str()) && *access != Access::Observer
            } else {
                reads(name, *access, Name::Role(role))
            };
            is_addressed && !reader.is_new
        });
        let debt = |reader: &Arc<Mutex<Got>>| Debt {
            reader: Arc::clone(reader),
            number,
        };
        owed.map(|(_, reader)| debt(&reader.got)).collect()
    }

    fn draw_address(&self) -> Address {
        let sim = &self.sim;
        let role = Name::Role(sim.choose(&ROLES));
        let service = Name::Service(sim.choose(&SERVICES));
        let name = sim.choose(&[
            role,
            role,
            role,
            Name::Pattern,
            Name::Pattern,
            service,
            Name::Everyone,
        ]);
        let scope = sim.choose(&[
            Scope::All,
            Scope::All,
            Scope::All,
            Scope::Site(sim.choose(&SITES)),
            Scope::Host(sim.choose(&HOSTS)),
            Scope::Instance(sim.choose(&[1, 2])),
            Scope::Place(sim.below(PLACES)),
        ]);
        Address { name, scope }
    }

    fn channel(&self, sender: usize, address: Address) -> Channel {
        let node = &self.processes[sender].node;
        let channel = match address.name {
            Name::Role(role) => node.channel(role),
            Name::Pattern => node.channel(PATTERN).pattern(),
            Name::Service(service) => node.service(service),
            Name::Everyone => node.channel("*").pattern(),
        };
        match address.scope {
            Scope::All => channel,
            Scope::Site(site) => channel.in_site(site),
            Scope::Host(host) => channel.on_host(host),
            Scope::Instance(instance) => channel.instance(instance),
            Scope::Place(place) => channel.at_node(self.processes[place].node.id()),
        }
    }

    /// The addresses of single roles that an address stands for. A pattern leaves out the roles that have only pattern subscribers.
    fn roles_of(&self, address: Address) -> Vec<Address> {
        if address.name != Name::Pattern {
            return vec![address];
        }
        let roles = ROLES[..2].iter().map(|role| Address {
            name: Name::Role(role),
            ..address
        });
        roles
            .filter(|role| !self.nodes_of(*role, Process::takes_calls).is_empty())
            .collect()
    }

    fn nodes_of(&self, address: Address, is_meant: fn(&Process, Name) -> bool) -> BTreeSet<NodeId> {
        let processes = self.processes.iter().filter(|process| {
            process.is_in(address.scope, address.name) && is_meant(process, address.name)
        });
        processes.map(|process| process.node.id()).collect()
    }
}

impl Process {
    fn is_in(&self, scope: Scope, name: Name) -> bool {
        let own = &self.description;
        let is_in_scope = match scope {
            Scope::All => true,
            Scope::Site(site) => own.site == site,
            Scope::Host(host) => own.host == host,
            Scope::Instance(instance) => own.instance == instance,
            Scope::Place(place) => self.place == place,
        };
        is_in_scope && !matches!(name, Name::Service(service) if own.service != service)
    }

    /// Whether it counts as a holder for multicasts.
    fn receives(&self, address: Name) -> bool {
        let mut readers = self.readers.keys();
        readers.any(|(name, access)| *access != Access::Observer && reads(name, *access, address))
    }

    fn takes_calls(&self, name: Name) -> bool {
        match name {
            Name::Role(role) => self.holder_of(role).is_some(),
            Name::Pattern => ROLES[..2].iter().any(|role| self.holder_of(role).is_some()),
            Name::Service(_) | Name::Everyone => self.receives(name),
        }
    }

    fn is_ready(&self, name: Name) -> bool {
        match name {
            Name::Role(role) => self.is_ready_for(role),
            Name::Pattern => ROLES[..2].iter().any(|role| self.is_ready_for(role)),
            Name::Service(_) | Name::Everyone => self.receives(name),
        }
    }
}

/// Whether a reader gets the multicasts to a name that is no pattern.
fn reads(name: &str, access: Access, address: Name) -> bool {
    match address {
        Name::Role(role) => name == role || name == PATTERN && role.starts_with("job:"),
        Name::Service(_) => access == Access::Service,
        Name::Everyone => access == Access::Broadcasts,
        Name::Pattern => unreachable!("a pattern is expanded first"),
    }
}
