//! Members, roles, electors, credentials and programs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use rolecast::{
    CredentialInfo, ElectorInfo, LinkState, MemberInfo, NodeId, OwnerInfo, Profile, Revocation,
    Right, RoleName, VisitorToken,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::values::Hex;
use super::{elector_state, liveness, ms, unix_ms};

/// The node that answers.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Node")]
pub(crate) struct OwnNode {
    pub(crate) node: Hex,
    /// The address at which other nodes reach the node.
    pub(crate) addr: String,
    pub(crate) epoch: u64,
    /// The version of Rolecast.
    pub(crate) version: &'static str,
}

/// Who a member is, and what it holds.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Identity {
    pub(crate) node: Hex,
    /// The address at which other nodes reach the node.
    pub(crate) addr: String,
    pub(crate) epoch: u64,
    pub(crate) site: String,
    pub(crate) host: String,
    pub(crate) service: String,
    pub(crate) instance: u32,
    pub(crate) labels: BTreeMap<String, String>,
    /// The roles that it holds.
    pub(crate) roles: Vec<String>,
    /// With `roles_max`: how many roles it holds, without the library's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) role_count: Option<usize>,
}

/// A member, and how this node reaches it.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Member {
    #[schemars(extend("const" = "member"))]
    pub(crate) event: &'static str,
    #[serde(flatten)]
    pub(crate) identity: Identity,
    /// The ids of the mesh secrets that it trusts, the signing one first.
    pub(crate) secrets: Vec<String>,
    /// Its credential, if it has one: `id`, `name`, `expires_unix_ms`, and the lists `send` and `hold`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credential: Option<Credential>,
    /// Its version of Rolecast.
    pub(crate) version: Option<String>,
    /// When its certificate or its CA expires, if it has certificate files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) certificate_expires_unix_ms: Option<u64>,
    /// When the member's HTTPS certificate expires, if it serves HTTPS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) https_expires_unix_ms: Option<u64>,
    /// From when its certificate or its CA should have been renewed.
    #[serde(skip)]
    pub(crate) certificate_overdue_unix_ms: Option<u64>,
    /// From when its HTTPS certificate should have been renewed.
    #[serde(skip)]
    pub(crate) https_overdue_unix_ms: Option<u64>,
    /// A holder that has stopped reading, so that this member's messages wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) waits_for: Option<StuckHolder>,
    /// The members to which it has no direct link.
    #[serde(skip)]
    pub(crate) unreachable: Vec<NodeId>,
    /// Its profile of failure detection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) profile: Option<&'static str>,
    /// Another member, if more than a tenth of this member's packets to it are lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) loses_packets_to: Option<Hex>,
    /// The share that fills its memory, while that is nearly full.
    #[serde(skip)]
    pub(crate) short_of_memory: Option<String>,
    /// The other end of this node's direct link to it.
    #[serde(skip)]
    pub(crate) link_addr: Option<SocketAddr>,
    /// Whether it answers.
    #[schemars(extend("enum" = ["alive", "suspect"]))]
    pub(crate) state: &'static str,
    /// How this node reaches it; `self` is this node.
    #[schemars(extend("enum" = ["self", "direct", "via", "daemon", "resting", "unreachable"]))]
    pub(crate) link: &'static str,
    /// The round trip time, if the link is direct.
    pub(crate) rtt_ms: Option<f64>,
    /// The node that forwards, if the link is `via` or `daemon`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) via: Option<Hex>,
    /// The daemon to which it is attached, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) daemon: Option<Hex>,
}

/// A holder that has stopped reading a role.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct StuckHolder {
    pub(crate) role: String,
    pub(crate) node: Hex,
}

/// All members.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Members {
    /// This node.
    pub(crate) seen_by: Hex,
    pub(crate) members: Vec<Member>,
}

/// A role, and who receives its messages.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Role {
    /// Its name.
    pub(crate) role: String,
    /// The nodes that hold it; for a pattern, those that subscribe to this very pattern.
    pub(crate) holders: Vec<Hex>,
    /// The nodes with a pattern that covers it, which get multicasts and no requests.
    pub(crate) subscribers: Vec<Hex>,
}

/// All roles.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Roles {
    pub(crate) roles: Vec<Role>,
    /// With `limit`: the total number of roles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) total: Option<usize>,
}

/// The public part of a credential.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Credential {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) expires_unix_ms: u64,
    pub(crate) send: Vec<String>,
    pub(crate) hold: Vec<String>,
}

/// A token for a visitor.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct IssuedToken {
    /// What the visitor sends as its bearer token.
    pub(crate) token: String,
    pub(crate) expires_unix_ms: u64,
    /// The roles and patterns to which it may subscribe.
    pub(crate) subscribe: Vec<String>,
    /// The roles and patterns to which the visitor may send, if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) send: Vec<String>,
}

/// A credential that is revoked.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Revoked {
    pub(crate) event: &'static str,
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) expires_unix_ms: u64,
    /// The nodes that have not confirmed the revocation in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unconfirmed: Option<Vec<Hex>>,
}

/// All credentials that are revoked.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Revocations {
    pub(crate) revocations: Vec<Revoked>,
}

/// An elector.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Elector {
    #[schemars(extend("const" = "elector"))]
    pub(crate) event: &'static str,
    /// Its seat, from 1.
    pub(crate) seat: u8,
    /// The number of seats that the elector expects, or 0 if it does not answer.
    pub(crate) seats: u8,
    pub(crate) node: Hex,
    pub(crate) addr: String,
    /// The elector's state.
    #[schemars(extend("enum" = ["leads", "votes", "no-quorum", "waits", "silent"]))]
    pub(crate) state: &'static str,
    /// The number of the group's decisions that this elector knows.
    pub(crate) decided: u64,
    /// The number of processes that are clients of this elector.
    pub(crate) clients: usize,
    /// Claims to unique roles.
    pub(crate) claims: usize,
    /// Roles with messages in total order.
    pub(crate) channels: usize,
    /// Why it does not vote with a majority.
    pub(crate) reason: Option<String>,
    /// The other nodes that claim its seat.
    pub(crate) waiting: Vec<Hex>,
    /// The seats of the group in which it votes.
    #[serde(skip)]
    pub(crate) group: Vec<u8>,
}

/// All electors.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Electors {
    pub(crate) electors: Vec<Elector>,
}

/// A new group of electors.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Recovered {
    #[schemars(extend("const" = "recovered"))]
    pub(crate) event: &'static str,
    /// The seats of the new group.
    pub(crate) seats: Vec<u8>,
}

/// A complete change of the number of seats.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Resized {
    #[schemars(extend("const" = "resized"))]
    event: &'static str,
    /// The number of electors when the request came.
    before: u8,
    seats: u8,
    /// Whether the electors are keepers too.
    has_store: bool,
    /// The nodes whose seats no longer exist. They can be stopped.
    removed: Vec<Hex>,
}

/// A unique role and its owner.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct RoleOwner {
    #[schemars(extend("const" = "owner"))]
    pub(crate) event: &'static str,
    pub(crate) role: String,
    pub(crate) node: Hex,
    /// The fencing token, which is larger than that of every earlier owner.
    pub(crate) fence: u64,
    /// When the role was granted, in Unix time.
    pub(crate) since_ms: u64,
    pub(crate) lease_ms: u64,
    /// Other claims that wait for the role.
    pub(crate) waiting: usize,
}

/// All unique roles that have an owner.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Owners {
    pub(crate) owners: Vec<RoleOwner>,
}

/// A claim that was renewed.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Renewal {
    pub(crate) claim: u64,
    /// The fence with which the program owns the role; null while it waits.
    pub(crate) fence: Option<u64>,
    /// How long the program owns the role, counted from when it sent the request; 0 while it waits.
    pub(crate) valid_ms: u64,
}

/// An open connection. The client has chosen `forwarded_for`, `agent` and `last_request`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Connection {
    /// Where the connection comes from.
    pub(crate) address: String,
    /// Its `X-Forwarded-For`.
    pub(crate) forwarded_for: Option<String>,
    /// Its `User-Agent`.
    pub(crate) agent: Option<String>,
    /// When it was opened, in milliseconds since 1970.
    pub(crate) since_ms: u64,
    /// How many requests it has carried.
    pub(crate) requests: u64,
    pub(crate) last_request: Option<String>,
    /// Present if it speaks the client protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) program: Option<ConnectedProgram>,
}

/// What a program does on its connection.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct ConnectedProgram {
    pub(crate) name: Option<String>,
    #[schemars(extend("enum" = ["websocket", "http"]))]
    pub(crate) transport: &'static str,
    /// The roles and patterns that it reads.
    pub(crate) subscriptions: Vec<String>,
    pub(crate) workers: Vec<ProgramWorker>,
    pub(crate) locks: Vec<ProgramLock>,
}

/// One worker of a program.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ProgramWorker {
    pub(crate) queue: String,
    /// How many jobs it is running.
    pub(crate) jobs: usize,
}

/// A unique role that a program owns or waits for.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ProgramLock {
    pub(crate) role: String,
    /// The fencing token, or null while the program waits for the role.
    pub(crate) fence: Option<u64>,
}

/// All open connections.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Connections {
    pub(crate) clients: Vec<Connection>,
}

/// A program, as from `rolecast programs --json`.
#[derive(JsonSchema)]
#[expect(
    dead_code,
    reason = "the daemon makes these objects, and this is their schema"
)]
pub(crate) struct Program {
    /// Its name.
    pub(crate) program: String,
    #[schemars(extend("enum" = ["waiting", "starting", "ready", "replacing", "failing", "stopping", "idle", "stopped"]))]
    pub(crate) state: String,
    /// The number of instances that should run.
    pub(crate) instances: u64,
    /// The number of instances that are ready.
    pub(crate) ready: u64,
    pub(crate) version: u64,
    /// Since when it is in this state, in milliseconds since 1970.
    pub(crate) since_ms: u64,
    /// Failures since the daemon started.
    pub(crate) restarts: u64,
    /// The last failure: `reason`, `output` and `at_ms`.
    pub(crate) last_exit: Option<BTreeMap<String, Value>>,
    pub(crate) roles: Vec<String>,
    /// The instances, each with `instance`, `pid`, `state`, `version`, `since_ms` and, in a listing, `usage` with `memory_bytes` and `cpu_ms`.
    pub(crate) processes: Vec<BTreeMap<String, Value>>,
}

/// The programs of a daemon.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Programs {
    #[schemars(with = "Vec<Program>")]
    pub(crate) programs: Vec<Value>,
    /// Whether this node changes programs over HTTP.
    pub(crate) may_change: bool,
}

impl From<&MemberInfo> for Identity {
    fn from(member: &MemberInfo) -> Self {
        Identity {
            node: Hex(member.id),
            addr: member.addr.to_string(),
            epoch: member.epoch.0,
            site: member.site.clone(),
            host: member.host.clone(),
            service: member.service.name.clone(),
            instance: member.service.instance,
            labels: member.labels.clone(),
            roles: names(&member.roles),
            role_count: None,
        }
    }
}

/// Leaves a member at most `max` of its users' roles, and as many of the library's. Returns how many of the former it holds, if there is a maximum.
pub(crate) fn shorten_roles(member: &mut MemberInfo, max: Option<usize>) -> Option<usize> {
    let max = max?;
    let mut own = 0;
    let mut internal = 0;
    member.roles.retain(|role| {
        let count = if is_internal(role) {
            &mut internal
        } else {
            &mut own
        };
        *count += 1;
        *count <= max
    });
    Some(own)
}

impl From<&MemberInfo> for Member {
    fn from(member: &MemberInfo) -> Self {
        let (link, rtt, via) = match member.link {
            LinkState::Myself => ("self", None, None),
            LinkState::Direct { rtt } => ("direct", Some(rtt), None),
            LinkState::Via(relay) => ("via", None, Some(relay)),
            LinkState::Daemon(relay) => ("daemon", None, Some(relay)),
            LinkState::Resting => ("resting", None, None),
            _ => ("unreachable", None, None),
        };
        Member {
            event: "member",
            identity: member.into(),
            secrets: member.secrets.iter().map(ToString::to_string).collect(),
            credential: member.credential.as_ref().map(Credential::from),
            version: member.version.clone(),
            certificate_expires_unix_ms: member.certificate_expires.map(since_1970_ms),
            https_expires_unix_ms: member.https_expires.map(since_1970_ms),
            certificate_overdue_unix_ms: member.certificate_overdue.map(since_1970_ms),
            https_overdue_unix_ms: member.https_overdue.map(since_1970_ms),
            unreachable: member.unreachable.clone(),
            profile: member.profile.map(|profile| match profile {
                Profile::Lan => "lan",
                Profile::Wan => "wan",
                Profile::Local => "local",
                Profile::Fast => "fast",
                _ => "other",
            }),
            loses_packets_to: member.loses_packets_to.map(Hex),
            short_of_memory: member.short_of_memory.clone(),
            link_addr: member.link_addr,
            waits_for: member.waits_for.as_ref().map(|stuck| StuckHolder {
                role: stuck.role.as_str().to_owned(),
                node: Hex(stuck.node),
            }),
            state: liveness(member.liveness),
            link,
            rtt_ms: rtt.map(|rtt| rtt.as_secs_f64() * 1_000.0),
            via: via.map(Hex),
            daemon: member.daemon.map(Hex),
        }
    }
}

impl From<&CredentialInfo> for Credential {
    fn from(info: &CredentialInfo) -> Self {
        Credential {
            id: info.id.to_string(),
            name: info.name.clone(),
            expires_unix_ms: info.id.expires_unix_s() * 1_000,
            send: names(info.rights.of(Right::Send)),
            hold: names(info.rights.of(Right::Hold)),
        }
    }
}

impl From<&VisitorToken> for IssuedToken {
    fn from(token: &VisitorToken) -> Self {
        IssuedToken {
            token: token.to_string(),
            expires_unix_ms: since_1970_ms(token.expires()),
            subscribe: names(token.names()),
            send: names(token.send_names()),
        }
    }
}

impl From<&Revocation> for Revoked {
    fn from(revocation: &Revocation) -> Self {
        Revoked {
            event: "revoked",
            id: revocation.id.to_string(),
            name: revocation.name.clone(),
            expires_unix_ms: revocation.id.expires_unix_s() * 1_000,
            unconfirmed: None,
        }
    }
}

impl Elector {
    pub(crate) fn new(elector: &ElectorInfo, addr: &str) -> Self {
        Elector {
            event: "elector",
            seat: elector.seat,
            seats: elector.seats,
            node: Hex(elector.node),
            addr: addr.to_owned(),
            state: elector_state(elector.state),
            decided: elector.decided,
            clients: elector.clients,
            claims: elector.claims,
            channels: elector.channels,
            reason: elector.reason.clone(),
            waiting: Hex::all(&elector.waiting),
            group: elector.group.clone(),
        }
    }
}

impl From<&rolecast::Resized> for Resized {
    fn from(resized: &rolecast::Resized) -> Self {
        Resized {
            event: "resized",
            before: resized.before,
            seats: resized.seats,
            has_store: resized.has_store,
            removed: Hex::all(&resized.removed),
        }
    }
}

impl From<&OwnerInfo> for RoleOwner {
    fn from(owner: &OwnerInfo) -> Self {
        RoleOwner {
            event: "owner",
            role: owner.role.as_str().to_owned(),
            node: Hex(owner.node),
            fence: owner.fence,
            since_ms: unix_ms().saturating_sub(ms(owner.age)),
            lease_ms: ms(owner.lease),
            waiting: owner.waiting,
        }
    }
}

/// Whether a role is one of the library's own.
pub(crate) fn is_internal(role: &RoleName) -> bool {
    role.as_str().starts_with("rolecast:")
}

fn since_1970_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, ms)
}

fn names<'a>(roles: impl IntoIterator<Item = &'a RoleName>) -> Vec<String> {
    let roles = roles.into_iter();
    roles.map(|role| role.as_str().to_owned()).collect()
}
