//! Which processes may attach, and what they are told.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use nix::unistd::geteuid;
use rolecast::internal::NodeExt as _;
use rolecast::{Node, NodeId};
use rolecast_membership::May;
use rolecast_transport::Trust;
use rolecast_transport::attach::Admission;

use crate::guardian::service::find_user;
use crate::process::Lineage;
use crate::program::Supervised;
use crate::settings::Settings;
use crate::socket::Peer;
use crate::store::Run;
use crate::system;

/// What the daemon tells the processes that attach.
#[derive(Debug)]
pub struct Mesh {
    /// The daemon's seeds.
    pub seeds: Vec<String>,
    /// The name of its profile.
    pub profile: String,
}

/// How a process identifies its node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Identity {
    /// By a key, for which it wants a certificate.
    Key([u8; 32]),
    /// By the id in its own certificate.
    Node(NodeId),
}

/// Admits processes to the mesh.
#[derive(Debug)]
pub(crate) struct Admissions {
    /// Signs the certificates.
    trust: Trust,
    /// The part of an admission that is the same for all processes.
    common: Admission,
    /// The users that may attach, besides those of programs.
    pub(crate) users: BTreeSet<u32>,
    pub(crate) uids: Uids,
}

/// The ids of the programs' users, by name. A lookup may wait for a name service, so it is made at a reload and before each start.
pub(crate) type Uids = BTreeMap<String, u32>;

/// A process that was admitted.
pub(crate) struct Admitted {
    pub(crate) node: NodeId,
    /// What the process is told.
    pub(crate) admission: Admission,
    /// The instance that it belongs to, if any.
    pub(crate) mark: Option<String>,
}

type Programs = BTreeMap<String, Supervised>;

impl Admissions {
    pub(crate) async fn new(node: &Node, mesh: Mesh, users: BTreeSet<u32>, uids: Uids) -> Self {
        let mut members = node.members().await.into_iter();
        let own = members.find(|member| member.id == node.id());
        let (site, host) = own.map(|own| (own.site, own.host)).unwrap_or_default();
        // An advertised address that is not this machine's, as behind NAT, cannot be bound.
        let addr = SocketAddr::new(node.addr().ip(), 0);
        let listen = match std::net::UdpSocket::bind(addr) {
            Ok(_) => addr.to_string(),
            Err(_) if addr.is_ipv6() => "[::]:0".to_owned(),
            Err(_) => "0.0.0.0:0".to_owned(),
        };
        let seeds = std::iter::once(node.addr().to_string()).chain(mesh.seeds);
        let common = Admission {
            daemon: Some(node.id()),
            seeds: seeds.collect(),
            listen,
            site,
            host,
            profile: mesh.profile,
            ..Admission::default()
        };
        Admissions {
            trust: node.trust(),
            common,
            users,
            uids,
        }
    }

    /// A number that rises when the daemon's secrets or certificates change.
    pub(crate) fn generation(&self) -> u64 {
        self.trust.generation()
    }

    /// Whether a user may use the socket.
    pub(crate) fn admits(&self, uid: u32, programs: &Programs) -> bool {
        let mut of_programs = programs.values().flat_map(Supervised::users);
        self.users.contains(&uid) || of_programs.any(|name| is_user(&self.uids, name, uid))
    }

    /// Admits a process, and finds the instance that it belongs to.
    ///
    /// Fails if the process cannot be identified, since it may belong to a restricted instance.
    pub(crate) fn admit(
        &self,
        peer: &Peer,
        identity: Identity,
        programs: &Programs,
    ) -> Result<Admitted, String> {
        let lineage = match peer.acts_for.clone() {
            Some(mark) => Lineage::marked(mark),
            None if !system::current().can_supervise() => Lineage::default(),
            None => Lineage::of(peer.pid).map_err(|error| {
                format!("the daemon cannot tell which program it belongs to: {error}")
            })?,
        };
        // A process chooses its own environment and group, but not its user.
        let is_own = |run: &Run| {
            let user = run.launch.user.as_deref();
            self.users.contains(&peer.uid)
                || user.is_some_and(|name| is_user(&self.uids, name, peer.uid))
        };
        let mut runs = programs
            .iter()
            .flat_map(|(name, program)| program.runs().map(move |run| (name, run)));
        // Descent comes first, because a process cannot forge it as it can its environment.
        let run = runs.clone().find(|(_, run)| lineage.descends_from(run));
        let run = run.or_else(|| runs.find(|(_, run)| lineage.names(run) && is_own(run)));
        let may = match run {
            None if peer.acts_for.is_some() => return Err("its instance has ended".to_owned()),
            Some((_, run)) => run.launch.may(),
            None if self.users.contains(&peer.uid) => May::ALL,
            None => may_of_user(&self.uids, peer.uid, programs),
        };
        let (node, signed) = match identity {
            Identity::Key(key) => {
                let signed = self
                    .trust
                    .admit(key, SystemTime::now() + CERTIFICATE_LIFETIME, &may);
                signed.ok_or("the daemon has neither a secret nor a certificate of its own")?
            }
            Identity::Node(node) => (node, Admission::default()),
        };
        let mut admission = Admission {
            cas: signed.cas,
            secrets: signed.secrets,
            certificate: signed.certificate,
            is_vouched: signed.is_vouched,
            may,
            service: run.map(|(name, _)| name.clone()).unwrap_or_default(),
            instance: run.map_or(0, |(_, run)| run.instance),
            ..self.common.clone()
        };
        if admission.is_vouched {
            // No other node would accept its certificate.
            admission.seeds.truncate(1);
        }
        let mark = run.map(|(_, run)| run.mark.clone());
        Ok(Admitted {
            node,
            admission,
            mark,
        })
    }
}

/// The permissions of a process that belongs to no instance, and is admitted only because programs run as its user.
fn may_of_user(uids: &Uids, uid: u32, programs: &Programs) -> May {
    let programs = programs.values().map(Supervised::program);
    let own = programs.filter(|program| {
        program
            .user
            .as_deref()
            .is_some_and(|name| is_user(uids, name, uid))
    });
    // Processes of one user can act for each other anyway.
    let widest = own
        .map(|program| &program.may)
        .max_by_key(|may| may.is_all());
    widest.cloned().unwrap_or_else(May::nothing)
}

/// The users that may attach, each with whether all of that user's processes are restricted.
pub(crate) fn admitted_users(
    users: &BTreeSet<u32>,
    uids: &Uids,
    programs: &Programs,
) -> BTreeMap<u32, bool> {
    let names = programs.values().flat_map(Supervised::users);
    let of_programs = BTreeSet::from_iter(names.filter_map(|name| uids.get(name).copied()));
    let is_restricted = |uid| !users.contains(&uid) && !may_of_user(uids, uid, programs).is_all();
    let all = users.union(&of_programs);
    all.map(|&uid| (uid, is_restricted(uid))).collect()
}

fn is_user(uids: &Uids, name: &str, uid: u32) -> bool {
    uids.get(name) == Some(&uid)
}

/// Looks up the users of the configured programs and of running ones. A user that does not exist fails only its own program.
pub(crate) fn uids_of(settings: &Settings, programs: &Programs) -> Uids {
    let configured = settings
        .programs
        .values()
        .filter_map(|program| program.user.as_deref());
    let names =
        BTreeSet::from_iter(configured.chain(programs.values().flat_map(Supervised::users)));
    let look_up = |name: &str| Some((name.to_owned(), find_user(name).ok()?.uid.as_raw()));
    names.into_iter().filter_map(look_up).collect()
}

/// The users that may attach, besides those of programs.
pub(crate) fn users_of(settings: &Settings) -> Result<BTreeSet<u32>, String> {
    let mut users = BTreeSet::from([0, geteuid().as_raw()]);
    for name in &settings.users {
        let user = find_user(name).map_err(|why| format!("`attach-users`: {why}"))?;
        users.insert(user.uid.as_raw());
    }
    Ok(users)
}

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 3_600);
