//! Joining the mesh through the daemon of this machine, without secret, seed or port.
//!
//! The node keeps its connection to the daemon's socket.
//! Over it, it renews its certificate, reports the unique roles that it waits for and how much work it has, and is told when to leave.
//! The node does not depend on that connection: if the daemon restarts, the node attaches again with the same key.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{NodeId, Profile, RoleName};
use rolecast_transport::attach::{self, Admission, ToDaemon, ToProcess};
use rolecast_transport::{NodeKey, Trust};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{UnixStream, lookup_host};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::Node;
use super::builder::{DEFAULT_PORT, Listen, NodeBuilder};
use crate::error::{ClosedReason, StartError};
use crate::node::driver::command::Command;
use crate::node::driver::work::WorkSample;
use crate::node::shared::Shared;

impl Node {
    /// Joins the mesh through the `rolecast node` of this machine, which hands out all that a node needs.
    ///
    /// The daemon's socket is named by `ROLECAST_ATTACH`, which the daemon sets for its programs, or is at its usual place.
    /// The node keeps one link, to the daemon, and its messages go over the daemons of both ends; see [`Channel::direct`](crate::Channel::direct).
    /// When the daemon replaces or stops the program, the node [shuts down](Node::shutdown): its inboxes end, and the program should exit.
    ///
    /// Cancel safe: dropped, it starts no node.
    ///
    /// ```no_run
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// use rolecast::Node;
    ///
    /// match Node::attach().await {
    ///     Ok(node) => println!("{} is in the mesh", node.id()),
    ///     Err(error) => println!("{error}"),
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StartError::Attach`] if no daemon answers, or if it refuses this process.
    pub async fn attach() -> Result<Node, StartError> {
        let socket = attach::find_socket().unwrap_or_else(|| attach::SYSTEM_SOCKET.into());
        Node::builder().attach_to(socket).start().await
    }

    /// For the daemon: a process that is attached to this node has ended.
    pub(crate) fn declare_ended(&self, process: NodeId) {
        // A closed node has no processes.
        let _ = self
            .shared()
            .submit(Command::ProcessEnded { node: process });
    }
}

impl NodeBuilder {
    /// Joins the mesh through the daemon at this socket: [`Node::attach`] with settings.
    ///
    /// The daemon provides seeds and the profile, and the address, site, host and service unless they are set here.
    /// It provides a certificate unless the builder has a secret or certificates.
    pub fn attach_to(self, socket: impl Into<PathBuf>) -> Self {
        NodeBuilder {
            daemon_socket: Some(socket.into()),
            ..self
        }
    }
}

/// A node's connection to its daemon, and what it needs to reconnect.
pub(crate) struct Attachment {
    socket: PathBuf,
    /// The admission request, which also renews the certificate.
    request: ToDaemon,
    trust: Trust,
    /// The daemon's address and its seeds, at which the node looks for the mesh while the daemon is away.
    seeds: Vec<String>,
    connection: Connection,
    /// The daemon that has last admitted this node.
    daemon: Option<NodeId>,
    /// The address of a daemon that has restarted.
    redial_addrs: Vec<SocketAddr>,
    /// How many more times that address is dialled.
    redials_left: u32,
    /// The address on which the node listens, if it has named one.
    ip: Option<IpAddr>,
}

/// How an attached node proves that it belongs to the mesh.
pub(crate) enum Credentials {
    /// With a certificate from the daemon for this key.
    Key(NodeKey),
    /// With its own secret or certificate.
    Own(Trust),
}

struct Connection {
    stream: BufReader<UnixStream>,
    line: Vec<u8>,
}

/// Why an attempt to attach has failed. The text completes [`StartError::Attach`].
enum NotAttached {
    Unreachable(String),
    Refused(String),
}

impl Attachment {
    /// Asks to be admitted, and completes the builder with the daemon's answer.
    pub(crate) async fn open(
        socket: PathBuf,
        credentials: Credentials,
        builder: &mut NodeBuilder,
    ) -> Result<Self, StartError> {
        let request = match &credentials {
            Credentials::Key(key) => ToDaemon::Attach {
                key: key.public_key(),
            },
            Credentials::Own(trust) => ToDaemon::Announce(trust.node_id()),
        };
        let is_supervised = std::env::var_os("ROLECAST_RUN").is_some();
        let patience = if is_supervised {
            BUSY_DAEMON_TIMEOUT
        } else {
            ATTACH_TIMEOUT
        };
        let attached = timeout(patience, Connection::attach(&socket, &request)).await;
        let silent = || NotAttached::Unreachable("the daemon does not answer".to_owned());
        let attached = attached.unwrap_or_else(|_| Err(silent()));
        let (connection, admission) = attached.map_err(|why| {
            let (NotAttached::Refused(problem) | NotAttached::Unreachable(problem)) = why;
            let socket = socket.clone();
            StartError::Attach { socket, problem }
        })?;
        let trust = match credentials {
            Credentials::Key(key) => Trust::from_admission(&admission, &key)?,
            Credentials::Own(trust) => trust,
        };
        let seeds = admission.seeds.clone();
        let daemon = admission.daemon;
        complete(builder, admission);
        let ip = match &builder.listen {
            Listen::At(addr) => addr.parse().ok().map(|addr: SocketAddr| addr.ip()),
            _ => None,
        };
        Ok(Attachment {
            socket,
            request,
            seeds,
            trust,
            connection,
            daemon,
            ip,
            redial_addrs: Vec::new(),
            redials_left: 0,
        })
    }

    pub(crate) fn trust(&self) -> Trust {
        self.trust.clone()
    }

    /// Stays attached until the node is closed. The end of the connection tells the daemon that the node has left.
    pub(crate) async fn keep(mut self, shared: Arc<Shared>) {
        let mut closed = shared.watch_closed();
        let attached = async {
            loop {
                let Err(error) = self.serve(&shared).await;
                tracing::info!(%error, "the daemon is gone: the node keeps running, and attaches again when the daemon is back");
                // A closed node probes nobody.
                let _ = shared.submit(Command::DaemonEnded);
                self.fall_back(&shared).await;
                self.reconnect(&shared).await;
            }
        };
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => {}
            () = attached => {}
        }
    }

    async fn serve(&mut self, shared: &Shared) -> io::Result<std::convert::Infallible> {
        let mut claims = shared.layers.consensus.claimed_roles();
        claims.mark_changed();
        let mut renewal = interval(RENEW_EVERY);
        renewal.reset();
        let mut redial = interval(REDIAL_EVERY);
        let mut sampling = interval(attach::WORK_PERIOD);
        let mut reported = WorkSample::default();
        sampling.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let message = tokio::select! {
                biased;
                message = self.connection.next() => message?,
                _ = claims.changed() => {
                    let roles = reported_claims(&claims.borrow_and_update());
                    self.connection.send(&ToDaemon::Claims(roles)).await?;
                    continue;
                }
                _ = redial.tick(), if self.redials_left > 0 => {
                    self.redials_left -= 1;
                    // Seeds that come back to the list are dialled at once.
                    for addrs in [Vec::new(), self.redial_addrs.clone()] {
                        let _ = shared.submit(Command::Seeds { addrs });
                    }
                    continue;
                }
                _ = async {
                    if reported.open == 0 {
                        shared.other_work.changed().await;
                    }
                    sampling.tick().await
                } => {
                    let (done, work) = oneshot::channel();
                    let _ = shared.submit(Command::Work { done });
                    let sample = work.await.unwrap_or(reported);
                    if std::mem::replace(&mut reported, sample) != sample {
                        let WorkSample { delivered, open } = sample;
                        self.connection.send(&ToDaemon::Work { delivered, open }).await?;
                    }
                    continue;
                }
                _ = renewal.tick() => {
                    self.connection.send(&self.request).await?;
                    continue;
                }
            };
            match message {
                ToProcess::Admitted(admission) => self.renew(&admission, shared),
                ToProcess::Refused(why) => return Err(io::Error::other(why)),
                ToProcess::Leave(patience) => {
                    let reason = ClosedReason::Shutdown;
                    // A closed node has left already.
                    let _ = shared.submit(Command::Shutdown { reason, patience });
                }
                ToProcess::Control(_) => {}
            }
        }
    }

    /// Makes the daemon's seeds this node's own.
    async fn fall_back(&mut self, shared: &Shared) {
        let mut addrs = Vec::new();
        for seed in &self.seeds {
            let found = timeout(LOOKUP_TIMEOUT, lookup_host(seed)).await;
            addrs.extend(found.into_iter().flatten().flatten());
        }
        // A closed node needs no seeds.
        let _ = shared.submit(Command::Seeds { addrs });
    }

    async fn reconnect(&mut self, shared: &Shared) {
        let mut has_warned = false;
        loop {
            sleep(RETRY_AFTER).await;
            let attached = timeout(
                BUSY_DAEMON_TIMEOUT,
                Connection::attach(&self.socket, &self.request),
            )
            .await;
            if let Ok(Err(NotAttached::Refused(why))) = &attached
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(%why, "the node cannot attach to its daemon again, and keeps trying");
            }
            if let Ok(Ok((connection, admission))) = attached {
                if self.ip.is_some_and(|ip| has_moved(ip, &admission.listen)) {
                    let reason = ClosedReason::AddressChanged;
                    tracing::error!(%reason, "the node shuts down");
                    let patience = Duration::ZERO;
                    let _ = shared.submit(Command::Shutdown { reason, patience });
                }
                self.connection = connection;
                self.seeds.clone_from(&admission.seeds);
                let daemon = self.seeds.first().and_then(|seed| seed.parse().ok());
                self.redial_addrs = daemon.into_iter().collect();
                self.redials_left = REDIALS;
                if let Some(node) = admission.daemon {
                    let _ = shared.submit(Command::Daemon { node });
                }
                return self.renew(&admission, shared);
            }
        }
    }

    fn renew(&mut self, admission: &Admission, shared: &Shared) {
        let renewed = match self.request {
            ToDaemon::Attach { .. } if self.daemon.is_some() && self.daemon == admission.daemon => {
                self.trust.follow(admission)
            }
            ToDaemon::Attach { .. } => self.trust.renew(admission),
            _ => Ok(()),
        };
        if renewed.is_ok() {
            self.daemon = admission.daemon;
        }
        if let Err(error) = renewed {
            tracing::warn!(%error, "the daemon's certificate cannot be used: restart this program if the mesh secret was replaced without a rotation");
        }
        // A closed node has no links to review.
        let _ = shared.submit(Command::TrustChanged);
    }
}

impl Connection {
    /// Connects and requests admission.
    async fn attach(socket: &Path, request: &ToDaemon) -> Result<(Self, Admission), NotAttached> {
        let stream = UnixStream::connect(socket).await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                "no daemon runs there; start `rolecast dev`, or `rolecast node --config FILE` with `attach` or a program in the file".to_owned()
            }
            _ => error.to_string(),
        });
        let stream = stream.map_err(NotAttached::Unreachable)?;
        let mut connection = Connection {
            stream: BufReader::new(stream),
            line: Vec::new(),
        };
        // A daemon that refuses says why and closes, so its answer counts even if this fails.
        let _ = connection.send(request).await;
        loop {
            let message = connection.next().await;
            match message.map_err(|error| NotAttached::Unreachable(error.to_string()))? {
                ToProcess::Admitted(admission) => return Ok((connection, *admission)),
                ToProcess::Refused(why) => return Err(NotAttached::Refused(why)),
                ToProcess::Leave(_) | ToProcess::Control(_) => {}
            }
        }
    }

    async fn send(&mut self, message: &ToDaemon) -> io::Result<()> {
        self.stream.write_all(message.encode().as_bytes()).await
    }

    /// Cancel safe.
    async fn next(&mut self) -> io::Result<ToProcess> {
        let line = attach::read_line(&mut self.stream, &mut self.line, LINE_BYTES_MAX).await?;
        let line = line.ok_or_else(|| io::Error::other("the daemon has closed the connection"))?;
        ToProcess::decode(&line)
            .ok_or_else(|| io::Error::other("the daemon has sent a malformed line"))
    }
}

/// Takes the settings that the program has not set from the admission.
fn complete(builder: &mut NodeBuilder, admission: Admission) {
    builder.seeds.extend(admission.seeds.into_iter().take(1));
    builder.daemon = admission.daemon;
    builder.has_direct_links &= !admission.is_vouched;
    builder.may = admission.may;
    // The usual port is the daemon's.
    if matches!(
        builder.listen,
        Listen::Everywhere {
            port: 0 | DEFAULT_PORT
        }
    ) {
        builder.listen = Listen::At(admission.listen);
    }
    for (own, daemons) in [
        (&mut builder.site, admission.site),
        (&mut builder.host, admission.host),
    ] {
        if own.is_empty() {
            *own = daemons;
        }
    }
    if builder.service.name.is_empty() {
        builder.service.name = admission.service;
        builder.service.instance = admission.instance;
    }
    builder.profile = match admission.profile.as_str() {
        "lan" => Profile::Lan,
        "wan" => Profile::Wan,
        "local" => Profile::Local,
        "fast" => Profile::Fast,
        _ => builder.profile,
    };
}

/// Whether the daemon hands out another address than this node's, which the machine does not have any more.
fn has_moved(own: IpAddr, handed_out: &str) -> bool {
    let is_lost = |error: io::Error| error.kind() == io::ErrorKind::AddrNotAvailable;
    let is_other = |addr: SocketAddr| addr.ip() != own && !addr.ip().is_unspecified();
    handed_out.parse().is_ok_and(is_other) && UdpSocket::bind((own, 0)).is_err_and(is_lost)
}

/// The claims that fit into a line to the daemon.
///
/// The daemon looks for the roles that a program's configuration names, and those are shorter than generated names.
fn reported_claims(claims: &[RoleName]) -> Vec<String> {
    let mut names = Vec::from_iter(claims.iter().map(RoleName::as_str));
    names.sort_unstable_by_key(|name| (name.len(), *name));
    let mut bytes = 0;
    let fits = |name: &&str| {
        // Quotes, a comma, and an escape for every character.
        bytes += 3 + 2 * name.len();
        bytes <= CLAIMS_BYTES_MAX
    };
    let names = names.into_iter().take_while(fits);
    names.map(str::to_owned).collect()
}

/// A daemon closes the connection at a line of 64 KiB.
const CLAIMS_BYTES_MAX: usize = 60 << 10;
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// A daemon that starts many processes at once gets no more processor time than each of them.
const BUSY_DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to reach a daemon that is gone.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// A certificate is valid for a day, so the daemon may be away for 23 hours.
const RENEW_EVERY: Duration = Duration::from_secs(3_600);
/// A seed is not dialled while a member has its address, as the former daemon has until it is declared down; so the node tries for a while.
const REDIALS: u32 = 60;
const REDIAL_EVERY: Duration = Duration::from_millis(500);
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// An admission has all certificates of a CA file.
const LINE_BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_moved_only_if_the_machine_has_lost_its_address() {
        let lost = IpAddr::from([192, 0, 2, 1]);
        assert!(has_moved(lost, "127.0.0.1:0"));
        assert!(!has_moved(lost, "0.0.0.0:0"), "the address is behind NAT");
        assert!(!has_moved([127, 0, 0, 1].into(), "192.0.2.1:0"));
    }

    #[test]
    fn thousands_of_claims_fit_into_the_daemons_line_with_the_short_ones() {
        let generated = (0..5_000).map(|number| format!("lock:\"\\{number:036}"));
        let names = generated.chain(["scheduler".to_owned()]);
        let claims = Vec::from_iter(names.map(|name| RoleName::new(&name).unwrap()));
        let reported = reported_claims(&claims);
        assert_eq!(reported[0], "scheduler");
        assert!(ToDaemon::Claims(reported).encode().len() < 64 << 10);
        assert_eq!(reported_claims(&claims[..500]).len(), 500);
    }
}
