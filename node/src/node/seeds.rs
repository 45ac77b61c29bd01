//! Where a node looks for its mesh: the names it was given, and the addresses behind them.
//!
//! A name may be unknown when the node starts and known later, and its addresses may change.
//! So names are looked up again as long as the node runs: soon, while none of the seeds is a member or a name was never known, and rarely otherwise.
//! A name that cannot be looked up keeps the addresses it had.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::Node;
use super::resolve::{Resolver, is_host_and_port};
use crate::error::StartError;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;

/// The seeds of one node.
pub(crate) struct Seeds {
    seeds: Vec<Seed>,
    resolver: Resolver,
    /// The lookups in progress, with the indices of their seeds.
    lookups: JoinSet<(usize, io::Result<Vec<SocketAddr>>)>,
    /// The address from which they are dialled, once there is one.
    from: Option<SocketAddr>,
}

/// One seed, as it was given, with the addresses behind it as far as they are known.
struct Seed {
    text: String,
    addrs: Vec<SocketAddr>,
    /// Whether it is being looked up.
    is_resolving: bool,
    /// Whether the failure to resolve the name was logged.
    has_warned: bool,
}

impl Seeds {
    /// Checks the form of the seeds; looks nothing up.
    pub(crate) fn parse(texts: &[String], resolver: Resolver) -> Result<Self, StartError> {
        let parse = |text: &String| {
            if !is_host_and_port(text) {
                return Err(StartError::Seed { seed: text.clone() });
            }
            Ok(Seed {
                text: text.clone(),
                addrs: text.parse().into_iter().collect(),
                is_resolving: false,
                has_warned: false,
            })
        };
        let seeds = texts.iter().map(parse).collect::<Result<_, _>>()?;
        let from = None;
        Ok(Seeds {
            seeds,
            resolver,
            lookups: JoinSet::new(),
            from,
        })
    }

    /// Looks up all names at the same time, and calls `known` after each result.
    ///
    /// Waits until the deadline at most, and for `grace` at most once there is an address.
    /// Unfinished lookups continue, and [`Seeds::await_lookups`] collects their results.
    pub(crate) async fn look_up(
        &mut self,
        deadline: Instant,
        grace: Duration,
        mut known: impl FnMut(&Self),
    ) {
        for (index, seed) in self.seeds.iter_mut().enumerate() {
            if seed.is_name() && !std::mem::replace(&mut seed.is_resolving, true) {
                let resolver = self.resolver.clone();
                let name = seed.text.clone();
                let answer = async move { (index, resolver.look_up(&name).await) };
                self.lookups.spawn(answer);
            }
        }
        self.await_lookups(deadline, grace, &mut known).await;
        if Instant::now() >= deadline && self.are_resolving() {
            for seed in self.seeds.iter_mut().filter(|seed| seed.is_resolving) {
                seed.found(Err(io::ErrorKind::TimedOut.into()));
            }
            known(self);
        }
    }

    /// Collects the results of the lookups in progress; ends as [`Seeds::look_up`] does.
    pub(crate) async fn await_lookups(
        &mut self,
        mut until: Instant,
        grace: Duration,
        mut known: impl FnMut(&Self),
    ) {
        while self.are_resolving() {
            if !self.addrs().is_empty() {
                until = until.min(Instant::now() + grace);
            }
            match timeout_at(until, self.lookups.join_next()).await {
                Ok(Some(Ok((index, found)))) => {
                    self.seeds[index].is_resolving = false;
                    self.seeds[index].found(found);
                    known(self);
                }
                // The runtime ends, and its tasks with it.
                Ok(_) => self
                    .seeds
                    .iter_mut()
                    .for_each(|seed| seed.is_resolving = false),
                Err(_) => return,
            }
        }
    }

    /// Sets the local address from which the seeds are dialled.
    pub(crate) fn dial_from(&mut self, local: SocketAddr) {
        self.from = Some(local);
        for addr in self.addrs() {
            if matches!(addr, SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() && v6.scope_id() == 0)
            {
                tracing::warn!(seed = %addr, "a link-local address cannot be dialled without the interface that leads there, as in [fe80::1%eth0]:7400");
            }
        }
    }

    /// All addresses, in the order of the seeds. A name with both IP versions contributes only the addresses that can be dialled.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        let addrs = self
            .seeds
            .iter()
            .flat_map(|seed| seed.addrs_from(self.from));
        addrs.collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.seeds.is_empty()
    }

    /// Whether a seed is on another machine, or no seed has resolved yet.
    pub(crate) fn are_elsewhere(&self) -> bool {
        let addrs = self.addrs();
        let far = addrs.iter().any(|addr| !addr.ip().is_loopback());
        far || addrs.is_empty() && !self.is_empty()
    }

    /// Whether a seed is a name, whose addresses may change.
    pub(crate) fn have_names(&self) -> bool {
        self.seeds.iter().any(Seed::is_name)
    }

    /// Whether a lookup is in progress.
    fn are_resolving(&self) -> bool {
        self.seeds.iter().any(|seed| seed.is_resolving)
    }

    /// The names that have never resolved.
    pub(crate) fn unknown(&self) -> Vec<String> {
        let unknown = self.seeds.iter().filter(|seed| seed.addrs.is_empty());
        unknown.map(|seed| seed.text.clone()).collect()
    }

    /// Looks the names up again as long as the node runs, and tells its driver when an address changed.
    ///
    /// The jitter of the pauses follows from `seed`.
    pub(crate) async fn follow(mut self, shared: Arc<Shared>, seed: u64) {
        if !self.have_names() {
            return;
        }
        let mut closed = shared.watch_closed();
        let mut has_seed = shared.join_state.watch_has_seed();
        let mut reported: BTreeSet<SocketAddr> = self.addrs().into_iter().collect();
        let mut report = |seeds: &Self| {
            let addrs = seeds.addrs();
            let known: BTreeSet<SocketAddr> = addrs.iter().copied().collect();
            if known != reported {
                tracing::info!(?addrs, "the addresses of the seeds changed");
                shared.join_state.set_seed_addrs(known.clone());
                reported = known;
                // A closed node needs no seeds.
                let _ = shared.submit(Command::Seeds { addrs });
            }
            // This comes last, so that the node never seems to have no other seed.
            shared.join_state.set_unknown_seeds(seeds.unknown());
        };
        let mut jitter = Jitter(seed);
        let mut pause = PAUSE_MIN;
        loop {
            let urgent = !*has_seed.borrow_and_update() || !self.unknown().is_empty();
            let wait = if self.are_resolving() {
                // The start did not wait for all answers.
                Duration::ZERO
            } else if urgent {
                pause
            } else {
                PAUSE_WITH_SEED
            };
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                _ = has_seed.changed() => {
                    pause = PAUSE_MIN;
                    continue;
                }
                () = sleep(jitter.of(wait)) => pause = PAUSE_MAX.min(pause * 2),
            }
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                () = self.look_up(Instant::now() + LOOKUP_TIMEOUT, LOOKUP_TIMEOUT, &mut report) => {}
            }
        }
    }
}

impl Seed {
    /// Whether it has to be looked up.
    fn is_name(&self) -> bool {
        self.text.parse::<SocketAddr>().is_err()
    }

    /// The addresses that can be dialled from here, or all if none can, so that a failed dial reports the reason.
    fn addrs_from(&self, from: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
        let can = move |addr: &SocketAddr| match from {
            Some(from) if from.ip() == Ipv6Addr::UNSPECIFIED => true,
            Some(from) => from.is_ipv6() == addr.is_ipv6(),
            None => true,
        };
        let any = self.addrs.iter().any(can);
        let addrs = self.addrs.iter().copied();
        addrs.filter(move |addr| !any || can(addr))
    }

    /// Records the result of a lookup.
    fn found(&mut self, found: io::Result<Vec<SocketAddr>>) {
        let seed = &self.text;
        match found {
            Ok(addrs) if !addrs.is_empty() => {
                self.addrs = addrs;
                self.has_warned = false;
            }
            Ok(_) => tracing::debug!(%seed, "the seed's name has no address"),
            Err(error) if self.has_warned => {
                tracing::debug!(%seed, %error, "the seed's name is not known");
            }
            Err(error) => {
                tracing::warn!(%seed, %error, "the seed's name is not known: it is looked up again later");
                self.has_warned = true;
            }
        }
    }
}

impl Node {
    /// The seeds whose names could not be looked up so far, as they were given.
    ///
    /// A node without other seeds is alone until the name service knows one of them, or until others find it.
    #[must_use]
    pub fn unknown_seeds(&self) -> Vec<String> {
        self.shared().join_state.unknown_seeds()
    }
}

/// Randomises pauses, so that nodes that started together do not keep resolving in lockstep.
struct Jitter(u64);

impl Jitter {
    /// A time between half of `wait` and all of it.
    fn of(&mut self, wait: Duration) -> Duration {
        // The generator of Knuth's MMIX: its upper bits are random enough for this.
        let next = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = next.wrapping_add(1_442_695_040_888_963_407);
        wait.mul_f64(0.5 + f64::from((self.0 >> 32) as u32) / f64::from(u32::MAX) / 2.0)
    }
}

/// The first pause of a node that has lost all its seeds, or has one that was never known; it doubles with every further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause of such a node.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The pause of a node that reaches a seed.
const PAUSE_WITH_SEED: Duration = Duration::from_secs(300);
/// The timeout of one lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::task::Poll;

    use rolecast_membership::{Epoch, Identity, NodeId};
    use rolecast_protocol::Limits;

    use super::*;
    use crate::node::shared::Work;
    use crate::runtime::clock::Clock;

    /// A name service that the test controls, and that records the times of its queries.
    #[derive(Clone, Default)]
    struct Names {
        known: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
        asked: Arc<Mutex<Vec<Instant>>>,
    }

    impl Names {
        fn set(&self, name: &str, addr: SocketAddr) {
            let mut known = self.known.lock().expect("no panic");
            known.insert(name.to_owned(), addr);
        }

        fn resolver(&self) -> Resolver {
            let names = self.clone();
            Resolver::new(move |name| {
                let names = names.clone();
                Box::pin(async move {
                    names.asked.lock().expect("no panic").push(Instant::now());
                    let known = names.known.lock().expect("no panic");
                    let addr = known.get(&name).copied();
                    addr.map(|addr| vec![addr])
                        .ok_or_else(|| io::ErrorKind::NotFound.into())
                })
            })
        }

        /// The seconds between the times when it was asked.
        fn pauses_s(&self) -> Vec<f64> {
            let asked = self.asked.lock().expect("no panic");
            asked
                .windows(2)
                .map(|pair| (pair[1] - pair[0]).as_secs_f64())
                .collect()
        }
    }

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn shared() -> Arc<Shared> {
        let identity = Identity {
            id: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            addr: addr(1),
        };
        let (electors, _) = crate::electors::Electors::new(crate::Profile::Local);
        let layers = crate::node::layer::Layers {
            kept: Box::new(()),
            consensus: Box::new(electors),
            jobs: Box::new(()),
        };
        Shared::new(
            &rolecast_membership::Record::new(identity),
            Limits::default(),
            crate::runtime::memory::Memory::default(),
            Clock::start(None),
            crate::node::joining::JoinState::new(false, Vec::new()),
            layers,
            crate::node::trust::OwnTrust::fixed(rolecast_transport::Trust::from_secret(
                &crate::MeshSecret::generate(),
                &rolecast_transport::NodeKey::generate(),
            )),
        )
    }

    /// What the driver is told next.
    async fn reported(shared: &Shared) -> Vec<SocketAddr> {
        let mut work = Work::default();
        let heard = std::future::poll_fn(|cx| shared.poll_work(cx, &mut work));
        let heard = tokio::time::timeout(Duration::from_secs(3_600), heard).await;
        heard.expect("names are looked up more often than once an hour");
        match work.commands.pop_back() {
            Some(Command::Seeds { addrs }) => addrs,
            _ => panic!("no other command is sent"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_are_looked_up_until_they_are_known_and_then_seldom() {
        let shared = shared();
        let names = Names::default();
        let texts = ["127.0.0.1:2".to_owned(), "a.example:3".to_owned()];
        let mut seeds = Seeds::parse(&texts, names.resolver()).expect("well-formed");
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        seeds.look_up(deadline, LOOKUP_TIMEOUT, |_| ()).await;
        assert_eq!(seeds.addrs(), [addr(2)]);
        shared.join_state.set_has_peers(true);
        shared.join_state.set_seed_addrs([addr(2)].into());
        shared.join_state.note_members([addr(2)].into_iter());
        let following = tokio::spawn(seeds.follow(Arc::clone(&shared), 7));

        sleep(Duration::from_secs(120)).await;
        let pauses = names.pauses_s();
        assert!(pauses.len() >= 6, "{pauses:?}");
        assert!((0.5..=1.01).contains(&pauses[0]), "{pauses:?}");
        assert!(pauses.iter().all(|pause| *pause <= 30.1), "{pauses:?}");
        names.set("a.example:3", addr(3));
        assert_eq!(reported(&shared).await, [addr(2), addr(3)]);

        // It is known, and a seed is a member.
        names.asked.lock().expect("no panic").clear();
        names.set("a.example:3", addr(4));
        assert_eq!(reported(&shared).await, [addr(2), addr(4)]);
        sleep(Duration::from_secs(600)).await;
        let pauses = names.pauses_s();
        assert!(
            !pauses.is_empty() && pauses.iter().all(|pause| *pause >= 150.0),
            "{pauses:?}"
        );

        // With only other members, it looks at once; a name that is gone keeps its address.
        names.known.lock().expect("no panic").clear();
        names.asked.lock().expect("no panic").clear();
        shared.join_state.note_members([addr(9)].into_iter());
        sleep(Duration::from_secs(10)).await;
        assert!(names.pauses_s().len() >= 2, "{:?}", names.pauses_s());
        let mut work = Work::default();
        let nothing = std::future::poll_fn(|cx| Poll::Ready(shared.poll_work(cx, &mut work)));
        assert!(nothing.await.is_pending(), "nothing has changed");

        shared.close();
        following.await.expect("it ends with the node");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_name_holds_up_no_other() {
        let resolver = Resolver::new(|name| {
            Box::pin(async move {
                if name.starts_with("dead") {
                    std::future::pending::<()>().await;
                }
                Ok(vec![addr(2)])
            })
        });
        let texts = ["dead.example:1".to_owned(), "a.example:2".to_owned()];
        let mut seeds = Seeds::parse(&texts, resolver).expect("well-formed");
        let start = Instant::now();
        let mut known_at = Vec::new();
        let known = |seeds: &Seeds| known_at.push((start.elapsed(), seeds.addrs()));
        seeds
            .look_up(start + LOOKUP_TIMEOUT, LOOKUP_TIMEOUT, known)
            .await;
        let at_once = (Duration::ZERO, vec![addr(2)]);
        assert_eq!(known_at, [at_once, (LOOKUP_TIMEOUT, vec![addr(2)])]);
        assert_eq!(seeds.unknown(), ["dead.example:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_takes_long_is_asked_for_further_when_the_start_is_over() {
        let answer_after = Duration::from_secs(10);
        let asked = Instant::now();
        let resolver = Resolver::new(move |_| {
            Box::pin(async move {
                // A second call waits for the lookups that the first one started.
                tokio::time::sleep_until(asked + answer_after).await;
                Ok(vec![addr(3)])
            })
        });
        let texts = ["a.example:3".to_owned(), "127.0.0.1:2".to_owned()];
        let mut seeds = Seeds::parse(&texts, resolver).expect("well-formed");
        let grace = Duration::from_millis(200);
        seeds.look_up(asked + LOOKUP_TIMEOUT, grace, |_| ()).await;
        assert!(asked.elapsed() <= grace * 2, "{:?}", asked.elapsed());
        assert_eq!(seeds.addrs(), [addr(2)]);

        let shared = shared();
        let following = tokio::spawn(seeds.follow(Arc::clone(&shared), 7));
        assert_eq!(reported(&shared).await, [addr(3), addr(2)]);
        let late = asked.elapsed().saturating_sub(answer_after);
        assert!(late < Duration::from_millis(100), "{late:?}");
        shared.close();
        following.await.expect("it ends with the node");
    }

    #[test]
    fn of_a_name_with_both_kinds_of_addresses_those_are_dialled_that_can_be() {
        let texts = ["localhost:1".to_owned(), "[::1]:2".to_owned()];
        let mut seeds = Seeds::parse(&texts, Resolver::system()).expect("well-formed");
        let [ipv4, ipv6, only_ipv6]: [SocketAddr; 3] =
            ["127.0.0.1:1", "[::1]:1", "[::1]:2"].map(|text| text.parse().expect("an address"));
        seeds.seeds[0].found(Ok(vec![ipv4, ipv6]));
        for (local, dialled) in [
            ("0.0.0.0:7400", &[ipv4, only_ipv6][..]),
            ("[::1]:7400", &[ipv6, only_ipv6]),
            ("[::]:7400", &[ipv4, ipv6, only_ipv6]),
        ] {
            seeds.dial_from(local.parse().expect("an address"));
            assert_eq!(seeds.addrs(), dialled, "from {local}");
        }
    }
}
