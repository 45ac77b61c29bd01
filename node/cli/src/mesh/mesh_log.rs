//! What happens in the mesh, line by line.

use std::collections::{BTreeMap, BTreeSet};

use anstyle::Style;
use rolecast::{LinkState, MemberInfo, MeshEvent, NodeId, RoleName};
use rolecast_gateway::describe::{identity, role_names};
use serde_json::{Value, json};
use tracing_subscriber::filter::LevelFilter;

use crate::mesh::obstacles::Obstacles;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME, WARNING};

/// A change of roles lists all roles of a member that has at most so many.
const LISTED_MAX: usize = 4_096;

/// Shows events of the mesh; remembers who was there, to say what changed.
pub(crate) struct MeshLog<'a> {
    output: &'a Output,
    known: BTreeMap<NodeId, MemberInfo>,
    obstacles: Obstacles,
    /// Whether the output is a log file, which leaves out what happens all the time in a healthy mesh.
    is_terse: bool,
}

impl<'a> MeshLog<'a> {
    /// A log that knows no members yet.
    pub(crate) fn new(output: &'a Output) -> Self {
        MeshLog {
            output,
            known: BTreeMap::new(),
            obstacles: Obstacles::default(),
            is_terse: !output.is_json()
                && !output.is_terminal()
                && LevelFilter::current() < LevelFilter::INFO,
        }
    }

    /// Shows who is there already; their events may be among those that come later.
    pub(crate) fn begin(&mut self, members: Vec<MemberInfo>) -> Result<(), Failure> {
        for member in members {
            if member.link == LinkState::Myself {
                self.known.insert(member.id, member);
            } else {
                self.arrived("joined", member)?;
            }
        }
        Ok(())
    }

    /// Forgets the members whose departure was among the events that were too many to show.
    pub(crate) fn retain(&mut self, members: &[MemberInfo]) {
        let present = BTreeSet::from_iter(members.iter().map(|member| member.id));
        self.known.retain(|node, _| present.contains(node));
    }

    /// Shows one event.
    pub(crate) fn take(&mut self, event: MeshEvent) -> Result<(), Failure> {
        match event {
            MeshEvent::Joined(member) if self.shown(&member).is_some() => Ok(()),
            MeshEvent::Joined(member) => self.arrived("joined", member),
            MeshEvent::Updated(member) if self.shown(&member) == Some(&member.roles) => {
                self.moved(member)
            }
            MeshEvent::Restarted(member) => self.arrived("restarted", member),
            MeshEvent::Updated(member) => self.updated(member),
            MeshEvent::RoleTakenUp { node, role } => self.taken_up(node, role),
            MeshEvent::RoleDropped { node, role } => self.dropped(node, &role),
            MeshEvent::Suspected(node) => self.show(
                "suspect",
                WARNING,
                node,
                "does not answer at the moment",
                json!({}),
            ),
            MeshEvent::AliveAgain(node) => {
                self.show("alive", GOOD, node, "answers again", json!({}))
            }
            MeshEvent::Left(node) => self.gone("left", DIM, node),
            MeshEvent::Down(node) => self.gone("down", BAD, node),
            MeshEvent::LinkUp(node) => self.link("link-up", node),
            MeshEvent::LinkDown(node) => self.link("link-down", node),
            MeshEvent::DialFailed { addr, why } => {
                self.obstacles.warn(addr, &why, self.output);
                Ok(())
            }
            MeshEvent::Renewed(epoch) => self.about_itself(
                "renewed",
                "the mesh had declared this node down; it goes on with a new epoch",
                json!({ "epoch": epoch.0 }),
            ),
            MeshEvent::Lagged(events) => self.about_itself(
                "lagged",
                &format!("{} events were too many to show", human::count(events)),
                json!({ "events": events }),
            ),
            MeshEvent::Closed(reason) => Err(Failure::closed(reason)),
            _ => Ok(()),
        }
    }

    /// Whether the coming and going of a member is left out: it is a command, or an attached process.
    fn is_routine(&self, member: &MemberInfo) -> bool {
        self.is_terse && (member.daemon.is_some() || member.service.name.starts_with("rolecast-"))
    }

    /// The roles with which this incarnation of a member was last shown, if it was.
    fn shown(&self, member: &MemberInfo) -> Option<&Vec<RoleName>> {
        let known = self.known.get(&member.id)?;
        (known.epoch == member.epoch).then_some(&known.roles)
    }

    fn arrived(&mut self, what: &'static str, member: MemberInfo) -> Result<(), Failure> {
        self.obstacles.met();
        let mut parts = vec![member.addr.to_string()];
        parts.extend(described(&member));
        if !member.roles.is_empty() {
            parts.push(registrations(
                &member.roles,
                "holds",
                "subscribes to",
                Style::new(),
            ));
        }
        let details = identity(&member);
        let node = member.id;
        let is_routine = self.is_routine(&member);
        self.known.insert(node, member);
        if is_routine {
            return Ok(());
        }
        self.show(what, GOOD, node, &parts.join("  "), details)
    }

    fn updated(&mut self, member: MemberInfo) -> Result<(), Failure> {
        let before = self.known.get(&member.id);
        let before: &[RoleName] = before.map_or(&[], |before| &before.roles);
        let missing_in = |roles: &[RoleName], others: &[RoleName]| -> Vec<RoleName> {
            let missing = roles
                .iter()
                .filter(|role| others.binary_search(role).is_err());
            missing.cloned().collect()
        };
        let taken = missing_in(&member.roles, before);
        let dropped = missing_in(before, &member.roles);
        let node = member.id;
        self.known.insert(node, member);
        self.show_roles(node, &taken, &dropped)
    }

    /// Shows a role that no [`MeshEvent::Updated`] has shown, because the member has too many.
    fn taken_up(&mut self, node: NodeId, role: RoleName) -> Result<(), Failure> {
        let Some(MemberInfo { roles, .. }) = self.known.get_mut(&node) else {
            return Ok(());
        };
        let Err(index) = roles.binary_search(&role) else {
            return Ok(());
        };
        roles.insert(index, role.clone());
        self.show_roles(node, &[role], &[])
    }

    /// As [`MeshLog::taken_up`].
    fn dropped(&mut self, node: NodeId, role: &RoleName) -> Result<(), Failure> {
        let roles = self.known.get_mut(&node).map(|member| &mut member.roles);
        let Some(roles) = roles.filter(|roles| roles.len() > LISTED_MAX) else {
            return Ok(());
        };
        let Ok(index) = roles.binary_search(role) else {
            return Ok(());
        };
        let role = roles.remove(index);
        self.show_roles(node, &[], &[role])
    }

    fn show_roles(
        &self,
        node: NodeId,
        taken: &[RoleName],
        dropped: &[RoleName],
    ) -> Result<(), Failure> {
        if self.is_terse {
            return Ok(());
        }
        let mut parts = Vec::new();
        if !taken.is_empty() {
            parts.push(registrations(
                taken,
                "registered",
                "subscribed to",
                Style::new(),
            ));
        }
        if !dropped.is_empty() {
            parts.push(format!("dropped {}", names(dropped)));
        }
        let member = self.known.get(&node);
        let listed =
            member.filter(|member| self.output.is_json() && member.roles.len() <= LISTED_MAX);
        let mut details = listed.map_or_else(|| json!({}), identity);
        details["taken"] = json!(role_names(taken));
        details["dropped"] = json!(role_names(dropped));
        self.show("roles", NAME, node, &parts.join(", "), details)
    }

    /// A member says something else of itself.
    fn moved(&mut self, member: MemberInfo) -> Result<(), Failure> {
        let place = |member: &MemberInfo| {
            let MemberInfo {
                site,
                host,
                service,
                labels,
                ..
            } = member;
            (site.clone(), host.clone(), service.clone(), labels.clone())
        };
        let before = self.known.get(&member.id).map(place);
        if before == Some(place(&member)) {
            return Ok(());
        }
        let text = described(&member).unwrap_or_else(|| "nowhere in particular".to_owned());
        let node = member.id;
        let details = identity(&member);
        self.known.insert(node, member);
        self.show("described", NAME, node, &text, details)
    }

    fn gone(&mut self, what: &'static str, style: Style, node: NodeId) -> Result<(), Failure> {
        let member = self.known.remove(&node);
        if what == "left"
            && member
                .as_ref()
                .is_some_and(|member| self.is_routine(member))
        {
            return Ok(());
        }
        let roles = member.map_or(Vec::new(), |member| member.roles);
        let held = registrations(&roles, "held", "subscribed to", Style::new());
        self.show(
            what,
            style,
            node,
            &held,
            json!({ "roles": role_names(&roles) }),
        )
    }

    /// Links come and go with members; only programs want to know of each.
    fn link(&self, what: &'static str, node: NodeId) -> Result<(), Failure> {
        if self.output.is_json() {
            self.show(what, DIM, node, "", json!({}))
        } else {
            Ok(())
        }
    }

    fn show(
        &self,
        what: &'static str,
        style: Style,
        node: NodeId,
        text: &str,
        mut details: Value,
    ) -> Result<(), Failure> {
        details["node"] = json!(node.to_hex());
        self.line(
            what,
            style,
            &format!("{NAME}{node}{NAME:#}  {text}"),
            details,
        )
    }

    fn about_itself(&self, what: &'static str, text: &str, details: Value) -> Result<(), Failure> {
        self.line(what, WARNING, text, details)
    }

    fn line(
        &self,
        what: &'static str,
        style: Style,
        text: &str,
        mut details: Value,
    ) -> Result<(), Failure> {
        let unix_ms = human::unix_ms();
        if self.output.is_json() {
            details["event"] = json!(what);
            details["unix_ms"] = json!(unix_ms);
            return self.output.object(&details);
        }
        let time = human::time_of_day(unix_ms);
        let line = format!("{DIM}{time}{DIM:#}  {style}{what:<9}{style:#}  {text}");
        self.output.line(line.trim_end())
    }
}

/// What kind of node it is and where, if it says so.
fn described(member: &MemberInfo) -> Option<String> {
    let service = service(member);
    match (service.is_empty(), member.site.is_empty()) {
        (true, true) => None,
        (false, true) => Some(service),
        (true, false) => Some(format!("in {}", site(member))),
        (false, false) => Some(format!("{service} in {}", site(member))),
    }
}

/// A member's site, as it can be shown.
pub(crate) fn site(member: &MemberInfo) -> String {
    human::payload(member.site.as_bytes())
}

/// A member's service and instance, as they can be shown: `db/2`.
pub(crate) fn service(member: &MemberInfo) -> String {
    let name = human::payload(member.service.name.as_bytes());
    match (name, member.service.instance) {
        (name, 0) => name,
        (name, instance) => format!("{name}/{instance}"),
    }
}

/// The roles behind one verb and the patterns behind another: `holds db, subscribes to log:*`.
pub(crate) fn registrations(
    roles: &[RoleName],
    holds: &str,
    subscribes: &str,
    style: Style,
) -> String {
    let (patterns, roles): (Vec<_>, Vec<_>) = roles.iter().cloned().partition(RoleName::is_pattern);
    let lists = [(holds, roles), (subscribes, patterns)].into_iter();
    let lists = lists.filter(|(_, list)| !list.is_empty());
    let parts = lists.map(|(verb, list)| format!("{verb} {style}{}{style:#}", names(&list)));
    Vec::from_iter(parts).join(", ")
}

/// Role names with spaces between them.
pub(crate) fn names(roles: &[RoleName]) -> String {
    role_names(roles).join(" ")
}
