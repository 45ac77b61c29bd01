//! The rules for what the members' records say.

use std::collections::BTreeMap;

use rolecast::NodeId;
use rolecast_usage::shell::word;

use super::{Finding, Survey, duration};
use crate::describe::mesh::{Credential, Identity, Member};

const DAY_MS: u64 = 86_400_000;
/// A node warns of its credential's expiry from the same time on.
const EXPIRES_SOON_MS: u64 = 7 * DAY_MS;
/// A sentence names at most this many members.
const NAMED_MAX: usize = 3;

pub(super) fn silent(survey: &Survey) -> Vec<Finding> {
    let ids = |is_meant: fn(&Member) -> bool| {
        Vec::from_iter(
            survey
                .members
                .iter()
                .filter(|member| is_meant(member))
                .map(id),
        )
    };
    let unreachable = ids(|member| member.link == "unreachable");
    let suspect = ids(|member| member.link != "unreachable" && member.state == "suspect");
    let mut found = Vec::new();
    if !unreachable.is_empty() {
        let problem = format!("This node cannot reach {}.", names(survey, &unreachable));
        let remedy = "Check the machines, whether UDP passes between them, and whether each node's `advertise` is right.";
        found.push(Finding::critical("unreachable", problem, remedy).at(unreachable));
    }
    if !suspect.is_empty() {
        let problem = format!("No answer comes from {}.", names(survey, &suspect));
        let remedy = "Look for an overloaded or paused machine, before it is declared failed.";
        found.push(Finding::warning("suspect", problem, remedy).at(suspect));
    }
    found
}

pub(super) fn packet_loss(survey: &Survey) -> Vec<Finding> {
    let mut senders = BTreeMap::<_, Vec<_>>::new();
    for member in &survey.members {
        if let Some(peer) = member.loses_packets_to {
            senders.entry(peer.0).or_default().push(id(member));
        }
    }
    let describe = |(peer, senders): (NodeId, Vec<NodeId>)| {
        let problem = format!(
            "More than a tenth of the packets from {} to {} are lost, so calls are slow or time out.",
            names(survey, &senders),
            names(survey, &[peer])
        );
        let remedy =
            "Check the network between them, and the receiver's load and `net.core.rmem_max`.";
        Finding::warning("packet-loss", problem, remedy).at([peer].into_iter().chain(senders))
    };
    senders.into_iter().map(describe).collect()
}

pub(super) fn stuck_holders(survey: &Survey) -> Vec<Finding> {
    let mut senders = BTreeMap::<_, Vec<_>>::new();
    for member in &survey.members {
        if let Some(stuck) = &member.waits_for {
            (senders.entry((&stuck.role, stuck.node.0)).or_default()).push(id(member));
        }
    }
    let describe = |((role, holder), senders): ((&String, NodeId), Vec<NodeId>)| {
        let problem = format!(
            "The holder {} does not read {role}, so the messages of {} wait or fail.",
            names(survey, &[holder]),
            names(survey, &senders)
        );
        let remedy = "Restart that program, or stop it if the role can do without it.";
        Finding::critical("stuck-holder", problem, remedy)
            .about(role)
            .at([holder])
    };
    senders.into_iter().map(describe).collect()
}

/// Something that expires. Many members may share one credential.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Expiry {
    expires_ms: u64,
    /// From when it should have been renewed, if the member says that.
    overdue_ms: Option<u64>,
    what: String,
    remedy: String,
}

impl Expiry {
    fn warned_from_ms(&self) -> u64 {
        let week_before_ms = self.expires_ms.saturating_sub(EXPIRES_SOON_MS);
        self.overdue_ms.unwrap_or(week_before_ms)
    }
}

pub(super) fn expiring(survey: &Survey) -> Vec<Finding> {
    let mut soon = BTreeMap::<_, Vec<_>>::new();
    for member in &survey.members {
        for expiry in expiries_of(member).filter(|own| own.warned_from_ms() < survey.now_ms) {
            soon.entry(expiry).or_default().push(id(member));
        }
    }
    let describe = |(expiry, nodes): (Expiry, Vec<_>)| {
        let left_ms = expiry.expires_ms.saturating_sub(survey.now_ms);
        let warned_ms = survey.now_ms - expiry.warned_from_ms();
        let what = &expiry.what;
        let problem = match left_ms {
            0 => format!("The {what} has expired."),
            _ => format!("The {what} expires in {}.", duration(left_ms)),
        };
        // A certificate with a short life is in its last day from the start.
        let is_critical = left_ms < DAY_MS.min(warned_ms);
        let finding = Finding::warning("expiry", problem, expiry.remedy).critical_if(is_critical);
        finding.about(what).at(nodes)
    };
    soon.into_iter().map(describe).collect()
}

fn expiries_of(member: &Member) -> impl Iterator<Item = Expiry> {
    let of_node = |expires_ms: Option<u64>, overdue_ms, what| {
        let Identity { node, addr, .. } = &member.identity;
        Some(Expiry {
            expires_ms: expires_ms?,
            overdue_ms,
            what: format!("{what} of {} at {addr}", node.0),
            remedy: "Replace its files. The node picks them up without a restart.".to_owned(),
        })
    };
    let credential = member.credential.as_ref().map(|credential| Expiry {
        expires_ms: credential.expires_unix_ms,
        overdue_ms: None,
        what: format!("credential {}", credential.name),
        remedy: renewal_of(credential),
    });
    let all = [
        credential,
        of_node(
            member.certificate_expires_unix_ms,
            member.certificate_overdue_unix_ms,
            "certificate or the CA",
        ),
        of_node(
            member.https_expires_unix_ms,
            member.https_overdue_unix_ms,
            "HTTPS certificate",
        ),
    ];
    all.into_iter().flatten()
}

/// How to get a credential with the same name and rights.
fn renewal_of(credential: &Credential) -> String {
    let send = credential
        .send
        .iter()
        .map(|role| format!(" --send={}", word(role)));
    let hold = credential
        .hold
        .iter()
        .map(|role| format!(" --hold={}", word(role)));
    let name_and_rights = word(&credential.name) + &String::from_iter(send.chain(hold));
    format!(
        "With ROLECAST_SECRET_FILE set, run `rolecast credential new --name={name_and_rights}`, and replace the credential's file with the output."
    )
}

pub(super) fn expired(survey: &Survey) -> Vec<Finding> {
    let describe = |credential: &Credential| {
        let Credential { id, name, .. } = credential;
        let problem = format!("The credential {name} has expired, and its client is shut out.");
        let remedy = format!(
            "{} If the client is not needed, run `rolecast credential revoke {id}`.",
            renewal_of(credential)
        );
        Finding::critical("expiry", problem, remedy).about(&format!("credential {name}"))
    };
    // A client stays a member until it is declared failed.
    let in_use = survey
        .members
        .iter()
        .filter_map(|member| member.credential.as_ref());
    let in_use = Vec::from_iter(in_use.map(|credential| &credential.name));
    let gone = survey
        .expired_credentials
        .iter()
        .filter(|credential| !in_use.contains(&&credential.name));
    gone.map(describe).collect()
}

pub(super) fn rotation(survey: &Survey) -> Vec<Finding> {
    let full = || {
        survey
            .members
            .iter()
            .filter(|member| member.daemon.is_none() && !member.secrets.is_empty())
    };
    let groups = groups(full(), |member| member.secrets.join(","));
    if groups.len() <= 1 && full().all(|member| member.secrets.len() == 1) {
        return Vec::new();
    }
    let problem = format!(
        "A rotation of the secret is unfinished: {}.",
        list(survey, &groups)
    );
    let remedy = "Copy the same secret file to every machine, and go on with the rotation. `rolecast secret promote --help` lists its steps.";
    vec![Finding::warning("rotation", problem, remedy)]
}

pub(super) fn versions(survey: &Survey) -> Vec<Finding> {
    // Programs are built and deployed on their own schedule.
    let nodes = survey.members.iter();
    let nodes = nodes.filter(|member| is_node(member) && member.version.is_some());
    let groups = groups(nodes, |member| member.version.clone().unwrap_or_default());
    if groups.len() <= 1 {
        return Vec::new();
    }
    let problem = format!(
        "The nodes run different versions: {}.",
        list(survey, &groups)
    );
    let remedy = "Finish the upgrade one node at a time, or roll it back. Once all keepers have run a later release together, each keeper needs that release.";
    vec![Finding::warning("versions", problem, remedy)]
}

pub(super) fn profiles(survey: &Survey) -> Vec<Finding> {
    let nodes = survey.members.iter();
    let nodes = nodes.filter(|member| is_node(member) && member.profile.is_some());
    let groups = groups(nodes, |member| {
        member.profile.unwrap_or_default().to_owned()
    });
    if groups.len() <= 1 {
        return Vec::new();
    }
    let problem = format!(
        "The nodes have different profiles, so some may be declared failed while they run: {}.",
        list(survey, &groups)
    );
    let remedy =
        "Set the same `profile` on all nodes, and restart those that change one at a time.";
    vec![Finding::warning("profiles", problem, remedy)]
}

/// Whether it is neither an attached process nor a command.
pub(super) fn is_node(member: &Member) -> bool {
    member.daemon.is_none() && !member.identity.service.starts_with("rolecast-")
}

pub(super) fn id(member: &Member) -> NodeId {
    member.identity.node.0
}

fn groups<'a>(
    members: impl Iterator<Item = &'a Member>,
    key: impl Fn(&Member) -> String,
) -> BTreeMap<String, Vec<NodeId>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        groups.entry(key(member)).or_default().push(id(member));
    }
    groups
}

fn list(survey: &Survey, groups: &BTreeMap<String, Vec<NodeId>>) -> String {
    let describe = |(key, nodes): (&String, &Vec<_>)| format!("{key} on {}", names(survey, nodes));
    Vec::from_iter(groups.iter().map(describe)).join("; ")
}

/// Names members by their ids and addresses.
pub(super) fn names(survey: &Survey, nodes: &[NodeId]) -> String {
    let name = |node: &NodeId| match survey.members.iter().find(|member| id(member) == *node) {
        Some(member) => format!("{node} at {}", member.identity.addr),
        None => node.to_string(),
    };
    let named = Vec::from_iter(nodes.iter().take(NAMED_MAX).map(name)).join(", ");
    match nodes.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
