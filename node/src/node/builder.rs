//! [`NodeBuilder`]: the settings of a node.
//!
//! In this order: addresses and runtime, the description that peers see, seeds, and credentials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use rolecast_membership::{May, NodeId, Profile, Service};
use rolecast_protocol::Limits;
use rolecast_transport::{Credential, MeshSecret, MeshSecrets, ParseSecretError};

#[cfg(feature = "simulation")]
use crate::node::simulation::Environment;
use crate::node::surroundings::Surroundings;
use crate::node::trust::TrustSource;
use crate::runtime::memory::Memory;

/// Configures and starts a node; see [`Node::builder`](crate::Node::builder).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use rolecast::{MeshSecret, Node, NodeBuilder, Profile};
///
/// let state = tempfile::tempdir()?;
/// let builder: NodeBuilder = Node::builder()
///     .secret(MeshSecret::generate())
///     .listen("127.0.0.1:0")
///     .site("ams")
///     .host("rack-7")
///     .service("db", 1)
///     .label("version", "1.2")
///     .state_dir(state.path())
///     .profile(Profile::Lan);
/// let node = builder.start().await?;
/// assert_eq!(node.members().await[0].service.name, "db");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens before `start` is awaited"]
pub struct NodeBuilder {
    pub(crate) trust: TrustSource,
    pub(crate) seeds: Vec<String>,
    pub(crate) listen: Listen,
    pub(crate) advertise: Option<String>,
    pub(crate) site: String,
    pub(crate) host: String,
    pub(crate) service: Service,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) profile: Profile,
    pub(crate) limits: Limits,
    pub(crate) memory: Memory,
    pub(crate) own_thread: bool,
    pub(crate) elector: Option<(u8, u8)>,
    pub(crate) store: Option<PathBuf>,
    pub(crate) store_bytes_max: u64,
    /// The socket of the daemon to attach to.
    pub(crate) daemon_socket: Option<PathBuf>,
    /// The node to which this one keeps its one link.
    pub(crate) daemon: Option<NodeId>,
    pub(crate) has_direct_links: bool,
    pub(crate) may: May,
    pub(crate) surroundings: Surroundings,
}

/// The default limit for the size of a [store](NodeBuilder::store): 4 GiB.
pub const DEFAULT_STORE_MAX: u64 = 4 << 30;

/// Where a node is to listen.
#[derive(Debug)]
pub(crate) enum Listen {
    /// At all addresses of the host, of the IP versions that the seeds have.
    Everywhere {
        /// The port; 0 for any free one.
        port: u16,
    },
    /// At this address or name.
    At(String),
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        NodeBuilder {
            trust: TrustSource::None,
            seeds: Vec::new(),
            listen: Listen::Everywhere { port: DEFAULT_PORT },
            advertise: None,
            site: String::new(),
            host: String::new(),
            service: Service::default(),
            labels: BTreeMap::new(),
            state_dir: None,
            profile: Profile::default(),
            limits: Limits::default(),
            memory: Memory::default(),
            own_thread: false,
            elector: None,
            store: None,
            store_bytes_max: DEFAULT_STORE_MAX,
            daemon_socket: None,
            daemon: None,
            has_direct_links: true,
            may: May::ALL,
            surroundings: Surroundings::default(),
        }
    }

    /// Adds an address at which some other node may be found, as `HOST:PORT`, or a list of them.
    ///
    /// A name with several addresses counts as all of them.
    /// A name that does not resolve yet is not an error: the node keeps resolving names as long as it runs, frequently while it is alone.
    /// One reachable seed is enough, the order in which nodes start does not matter, and without any seed the node starts a mesh of its own.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{MeshSecret, Node, StartError};
    ///
    /// let secret = MeshSecret::generate();
    /// let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds(first.addr()).start().await?;
    /// second.wait_for("*", 2).await?;
    ///
    /// let malformed = Node::builder().secret(&secret).seeds(["10.0.0.1"]).start().await;
    /// assert!(matches!(malformed, Err(StartError::Seed { .. })));
    /// # Ok(())
    /// # }
    /// ```
    pub fn seeds<Kind>(mut self, seeds: impl IntoSeeds<Kind>) -> Self {
        self.seeds.extend(seeds.into_seeds());
        self
    }

    /// Listens at this address instead of [`DEFAULT_LISTEN`]; port 0 takes any free one.
    ///
    /// If a name has several addresses, as `localhost:7400` may, the node takes the one that fits the seeds: with the same reach (loopback or not) and of the same IP version, and IPv4 if both versions fit.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "a caller has an address or a text"
    )]
    pub fn listen(self, addr: impl ToString) -> Self {
        NodeBuilder {
            listen: Listen::At(addr.to_string()),
            ..self
        }
    }

    /// Listens at this port of all addresses of the host, as it does by default at port 7400; 0 takes any free one.
    ///
    /// These are the IPv4 addresses, and also the IPv6 ones if a seed has an IPv6 address or is a name that is not known yet.
    pub fn listen_port(self, port: u16) -> Self {
        NodeBuilder {
            listen: Listen::Everywhere { port },
            ..self
        }
    }

    /// Tells the others to dial this address.
    ///
    /// The default is the address that the node listens at.
    /// If that is `0.0.0.0` or `[::]`, the default is the address of the interface that leads to the first seed, or the loopback address when there is no seed.
    /// A port of 0 stands for the port that the node listens at.
    /// If the address is a name that resolves to a loopback address here, as a machine's own name often does, the address of that interface is advertised instead.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "a caller has an address or a text"
    )]
    pub fn advertise(self, addr: impl ToString) -> Self {
        NodeBuilder {
            advertise: Some(addr.to_string()),
            ..self
        }
    }

    /// Keeps the node's key and epoch in this directory, which is created if need be.
    ///
    /// A node that restarts with the same directory is the same node with a higher epoch.
    /// Without a directory, every start creates a different node.
    ///
    /// The node locks the directory until it is closed.
    /// The start of another node with the same directory waits up to four seconds for that, and then fails with [`StartError::InUse`](crate::StartError::InUse).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{MeshSecret, Node};
    ///
    /// let secret = MeshSecret::generate();
    /// let state = tempfile::tempdir()?;
    /// let start = || Node::builder().secret(&secret).listen("127.0.0.1:0").state_dir(state.path()).start();
    ///
    /// let first_run = start().await?;
    /// first_run.shutdown().await;
    /// let second_run = start().await?;
    /// assert_eq!(first_run.id(), second_run.id());
    /// assert!(first_run.epoch() < second_run.epoch());
    /// # Ok(())
    /// # }
    /// ```
    pub fn state_dir(self, path: impl Into<PathBuf>) -> Self {
        NodeBuilder {
            state_dir: Some(path.into()),
            ..self
        }
    }

    /// Sets the timing of failure detection; use the same profile on all nodes of a mesh.
    pub fn profile(self, profile: Profile) -> Self {
        NodeBuilder { profile, ..self }
    }

    /// Sets the bounds of everything that the node keeps.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{Limits, MeshSecret, Node};
    ///
    /// let limits = Limits { payload_bytes_max: 1 << 20, ..Limits::default() };
    /// let node = Node::builder()
    ///     .secret(MeshSecret::generate())
    ///     .listen("127.0.0.1:0")
    ///     .limits(limits)
    ///     .start()
    ///     .await?;
    /// let _inbox = node.register("sink").await?;
    /// assert!(node.channel("sink").anycast(vec![0; 2 << 20]).await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub fn limits(self, limits: Limits) -> Self {
        NodeBuilder { limits, ..self }
    }

    /// Keeps the node's memory below this many bytes, which should be at least 64 MiB. By default, each buffer has its own limit, and their sum has none.
    ///
    /// Near the limit, senders wait sooner for holders that do not read, [`submit`](crate::Queue::submit) waits for room, and a keeper refuses messages with [`KeptError::Full`](crate::KeptError::Full).
    /// Nothing that was accepted is dropped. The limit includes 56 MiB for code and connections, but not the memory that your program uses itself.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{MeshSecret, Node};
    ///
    /// let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// let node = builder.memory_max(256 << 20).start().await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn memory_max(self, bytes: u64) -> Self {
        self.share_memory(Memory::with_limit(bytes))
    }

    /// Makes the node use the budget of another node in this process.
    pub(crate) fn share_memory(self, memory: Memory) -> Self {
        NodeBuilder { memory, ..self }
    }

    /// Runs the node on a thread and in a runtime of its own, instead of the current runtime.
    ///
    /// The node then answers its peers whatever the program does with its own threads.
    /// Use it if the program blocks or computes for long, and [`tokio::task::spawn_blocking`] is not an option.
    /// Such a node needs no tokio runtime around it: the node and its handles work under any executor.
    ///
    /// The thread ends with the node.
    /// Outside of a tokio runtime, dropping the last [`Node`](crate::Node) handle blocks until the node has left the mesh.
    /// Inside a runtime it does not block: await [`Node::shutdown`](crate::Node::shutdown) before the program ends.
    /// In a simulation, the node runs where the simulator says.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{MeshSecret, Node};
    /// use std::time::Duration;
    ///
    /// let secret = MeshSecret::generate();
    /// let node = Node::builder().secret(&secret).listen("127.0.0.1:0").own_thread().start().await?;
    ///
    /// // Nothing else runs in this program meanwhile, and the others still do not declare the node down.
    /// std::thread::sleep(Duration::from_millis(100));
    /// node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn own_thread(self) -> Self {
        NodeBuilder {
            own_thread: true,
            ..self
        }
    }

    /// Makes the node an elector, in seat `seat` of `seats`, counted from 1.
    ///
    /// Electors agree on who owns a role ([`Node::register_unique`](crate::Node::register_unique)) and on one order for messages ([`Channel::total_order`](crate::Channel::total_order)); no other node needs any setting for that.
    /// One elector is enough to try it. Three on three machines tolerate the loss of one, five of two, seven of three.
    /// Electors vote in memory, and a restarted one gets its state from the others.
    ///
    /// Each of several electors needs a [`state_dir`](Self::state_dir), or the start fails with [`StartError::NoStateDir`](crate::StartError::NoStateDir).
    /// The directory proves that the seat's former process has ended, so that a replacement does not bootstrap a second group.
    pub fn elector(self, seat: u8, seats: u8) -> Self {
        NodeBuilder {
            elector: Some((seat, seats)),
            ..self
        }
    }

    /// Makes an [elector](Self::elector) a keeper too: it stores [kept messages](crate::Channel::keep) in this directory, which is made if need be.
    ///
    /// Every elector of a mesh needs a store of its own, on a disk of its own if the messages are to survive the loss of one.
    /// The start reads and verifies the whole store.
    pub fn store(self, directory: impl Into<PathBuf>) -> Self {
        NodeBuilder {
            store: Some(directory.into()),
            ..self
        }
    }

    /// Limits the size of the [store](Self::store)'s files; at least 4 MiB, and by default [`DEFAULT_STORE_MAX`].
    ///
    /// At the limit, senders get [`KeptError::Full`](crate::KeptError::Full), and consumers go on.
    pub fn store_max(self, bytes: u64) -> Self {
        NodeBuilder {
            store_bytes_max: bytes,
            ..self
        }
    }

    /// Takes socket, key, epoch and random numbers from this environment instead of from the operating system: for simulators.
    ///
    /// The node listens at the address of the environment's socket, and uses no state directory.
    #[cfg(feature = "simulation")]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.surroundings.simulated = Some(environment);
        self
    }

    /// Adds the seeds of a simulated environment, unless the program relies on host names.
    #[cfg(feature = "simulation")]
    pub(crate) fn add_simulated_seeds(&mut self) {
        let is_address = |seed: &String| seed.parse::<std::net::SocketAddr>().is_ok();
        if let Some(environment) = &self.surroundings.simulated
            && self.seeds.iter().all(is_address)
        {
            let seeds = environment.seeds.iter().map(ToString::to_string);
            self.seeds.splice(..0, seeds);
        }
    }

    /// Looks up each `HOST:PORT` with this function instead of the system's resolver: for simulators and tests.
    #[cfg(feature = "simulation")]
    pub(crate) fn resolver(
        mut self,
        look_up: impl Fn(&str) -> Vec<std::net::SocketAddr> + Send + Sync + 'static,
    ) -> Self {
        self.surroundings.resolver = super::resolve::Resolver::new(move |name| {
            let found = Some(look_up(&name)).filter(|addrs| !addrs.is_empty());
            let found = found.ok_or_else(|| std::io::ErrorKind::NotFound.into());
            Box::pin(std::future::ready(found))
        });
        self
    }

    /// Puts an elector's state directory and its store on this disk: for simulators.
    #[cfg(feature = "simulation")]
    pub fn disk(mut self, disk: crate::node::simulation::Disk) -> Self {
        self.surroundings.disk = Some(disk);
        self
    }
}

impl NodeBuilder {
    /// Sets the node's site: the place where it is, such as `ams`.
    pub fn site(self, site: impl Into<String>) -> Self {
        NodeBuilder {
            site: site.into(),
            ..self
        }
    }

    /// Sets the node's host: the machine on which it runs.
    pub fn host(self, host: impl Into<String>) -> Self {
        NodeBuilder {
            host: host.into(),
            ..self
        }
    }

    /// Sets the node's service, such as `db`, and its instance number among the nodes of that service on its host.
    pub fn service(self, name: impl Into<String>, instance: u32) -> Self {
        NodeBuilder {
            service: Service {
                name: name.into(),
                instance,
            },
            ..self
        }
    }

    /// Adds a label, which every node of the mesh can see.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }
}

/// What [`NodeBuilder::seeds`] takes: one address, or a list of addresses.
///
/// `Kind` says which, and is inferred.
pub trait IntoSeeds<Kind> {
    /// The addresses as texts.
    fn into_seeds(self) -> impl Iterator<Item = String>;
}

/// The [`IntoSeeds`] of one address.
#[derive(Debug)]
pub enum OneSeed {}

/// The [`IntoSeeds`] of a list of addresses.
#[derive(Debug)]
pub enum ManySeeds {}

impl<Seeds: IntoIterator<Item: ToString>> IntoSeeds<ManySeeds> for Seeds {
    fn into_seeds(self) -> impl Iterator<Item = String> {
        self.into_iter().map(|seed| seed.to_string())
    }
}

impl IntoSeeds<OneSeed> for &str {
    fn into_seeds(self) -> impl Iterator<Item = String> {
        std::iter::once(self.to_owned())
    }
}

impl IntoSeeds<OneSeed> for String {
    fn into_seeds(self) -> impl Iterator<Item = String> {
        std::iter::once(self)
    }
}

impl IntoSeeds<OneSeed> for &String {
    fn into_seeds(self) -> impl Iterator<Item = String> {
        std::iter::once(self.clone())
    }
}

impl IntoSeeds<OneSeed> for SocketAddr {
    fn into_seeds(self) -> impl Iterator<Item = String> {
        std::iter::once(self.to_string())
    }
}

/// A mesh secret, or the text of one; see [`NodeBuilder::secret`].
#[derive(Clone, Debug)]
pub struct SecretText(pub(crate) Result<MeshSecrets, ParseSecretError>);

impl From<MeshSecrets> for SecretText {
    fn from(secrets: MeshSecrets) -> Self {
        SecretText(Ok(secrets))
    }
}

impl From<MeshSecret> for SecretText {
    fn from(secret: MeshSecret) -> Self {
        SecretText(Ok(secret.into()))
    }
}

impl From<&MeshSecret> for SecretText {
    fn from(secret: &MeshSecret) -> Self {
        SecretText(Ok(secret.clone().into()))
    }
}

impl From<&str> for SecretText {
    fn from(text: &str) -> Self {
        SecretText(text.parse())
    }
}

impl From<String> for SecretText {
    fn from(text: String) -> Self {
        SecretText(text.parse())
    }
}

impl NodeBuilder {
    /// Trusts every node that has this secret: a [`MeshSecret`], or its text, which is checked by [`NodeBuilder::start`].
    pub fn secret(self, secret: impl Into<SecretText>) -> Self {
        NodeBuilder {
            trust: TrustSource::Secret(secret.into().0),
            ..self
        }
    }

    /// As [`NodeBuilder::secret`], from a file, which the node [reads again](crate::Node::reload_trust) when it changes.
    pub fn secret_file(self, path: impl Into<PathBuf>) -> Self {
        NodeBuilder {
            trust: TrustSource::SecretFile(path.into()),
            ..self
        }
    }

    /// Joins the mesh with a credential instead of the secret, through any of the seeds.
    ///
    /// The node keeps one link, to a full node, and moves to another one if that fails.
    /// What the credential does not allow fails with [`Forbidden`](crate::Forbidden).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use rolecast::{Credential, MeshSecret, Node, Rights};
    ///
    /// let secret = MeshSecret::generate();
    /// let server = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// let _orders = server.register("orders:new").await?;
    ///
    /// let rights = Rights::new(["orders:*"], ["shop:replies"])?;
    /// let credential = Credential::issue(&secret, "shop", rights, Duration::from_secs(30 * 86_400))?;
    /// let shop = Node::builder().credential(credential).listen("127.0.0.1:0").seeds(server.addr()).start().await?;
    /// shop.wait_for("orders:new", 1).await?;
    /// shop.channel("orders:new").anycast("17 shoes").await?;
    /// assert!(shop.register("orders:new").await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub fn credential(self, credential: Credential) -> Self {
        NodeBuilder {
            trust: TrustSource::Credential(Box::new(credential)),
            ..self
        }
    }

    /// As [`NodeBuilder::credential`], from a file, which the node [reads again](crate::Node::reload_trust) when it changes.
    pub fn credential_file(self, path: impl Into<PathBuf>) -> Self {
        NodeBuilder {
            trust: TrustSource::CredentialFile(path.into()),
            ..self
        }
    }

    /// Trusts every node with a certificate from one of the CAs in `ca_pem`.
    ///
    /// `chain_pem` starts with this node's own certificate, to which the private key in `key_pem` belongs; its hash is the node's identity.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
    /// use rolecast::Node;
    ///
    /// // Usually done once, elsewhere: a CA, and a certificate for this node that it signs.
    /// let mut ca = CertificateParams::default();
    /// ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    /// let ca_key = KeyPair::generate()?;
    /// let ca_pem = ca.self_signed(&ca_key)?.pem();
    /// let mut params = CertificateParams::default();
    /// params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    /// let key = KeyPair::generate()?;
    /// let certificate = params.signed_by(&key, &Issuer::new(ca, ca_key))?;
    ///
    /// let node = Node::builder()
    ///     .certificates(ca_pem, certificate.pem(), key.serialize_pem())
    ///     .listen("127.0.0.1:0")
    ///     .start()
    ///     .await?;
    ///
    /// // A mistake is found before anything is sent.
    /// let mistaken = Node::builder().certificates("no PEM", "no PEM", "no PEM").listen("127.0.0.1:0").start().await;
    /// assert_eq!(mistaken.unwrap_err().to_string(), "the CA file holds no certificate in PEM");
    /// # drop(node);
    /// # Ok(())
    /// # }
    /// ```
    pub fn certificates(
        self,
        ca_pem: impl Into<String>,
        chain_pem: impl Into<String>,
        key_pem: impl Into<String>,
    ) -> Self {
        let ca = ca_pem.into();
        let chain = chain_pem.into();
        let key = key_pem.into();
        NodeBuilder {
            trust: TrustSource::Pem { ca, chain, key },
            ..self
        }
    }

    /// As [`NodeBuilder::certificates`], from files, which are read by [`NodeBuilder::start`], and [again](crate::Node::reload_trust) when they change.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{Node, StartError};
    ///
    /// # use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
    /// # let mut ca = CertificateParams::default();
    /// # ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    /// # let ca_key = KeyPair::generate()?;
    /// # let dir = tempfile::tempdir()?;
    /// # let path = dir.path();
    /// # std::fs::write(path.join("ca.pem"), ca.self_signed(&ca_key)?.pem())?;
    /// # let mut params = CertificateParams::default();
    /// # params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    /// # let key = KeyPair::generate()?;
    /// # let chain = params.signed_by(&key, &Issuer::new(ca, ca_key))?.pem();
    /// # std::fs::write(path.join("node.pem"), chain)?;
    /// # std::fs::write(path.join("node.key"), key.serialize_pem())?;
    /// let node = Node::builder()
    ///     .certificate_files(path.join("ca.pem"), path.join("node.pem"), path.join("node.key"))
    ///     .listen("127.0.0.1:0")
    ///     .start()
    ///     .await?;
    ///
    /// // The error names the file that cannot be read.
    /// let missing = Node::builder()
    ///     .certificate_files(path.join("ca.pem"), path.join("node.pem"), path.join("nobody.key"))
    ///     .start()
    ///     .await;
    /// assert!(matches!(missing, Err(StartError::File { path, .. }) if path.ends_with("nobody.key")));
    /// # drop(node);
    /// # Ok(())
    /// # }
    /// ```
    pub fn certificate_files(
        self,
        ca: impl Into<PathBuf>,
        chain: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let ca = ca.into();
        let chain = chain.into();
        let key = key.into();
        NodeBuilder {
            trust: TrustSource::Files { ca, chain, key },
            ..self
        }
    }
}

/// Where a node listens unless it is told otherwise: at all IPv4 addresses of its host.
///
/// If one of its seeds has an IPv6 address, or is a name that is not known yet, it listens at `[::]:7400` instead, which takes IPv4 too.
pub const DEFAULT_LISTEN: &str = "0.0.0.0:7400";
pub(super) const DEFAULT_PORT: u16 = 7400;
