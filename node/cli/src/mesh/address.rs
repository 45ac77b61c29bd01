//! To whom a command sends: a role, every role with a prefix, or a service; everywhere or in one place.

use clap::Args;
use rolecast::{Channel, MemberInfo, Node, RoleName};

use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::nearest::nearest;

/// Whether a name may stand for many roles.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Naming {
    /// Let ROLE stand for many roles: 'chat:*' for every role with that prefix, and '*' for every node
    #[arg(long)]
    pattern: bool,
    /// Refuse a ROLE that contains '*', which is the default
    #[arg(long, hide = true, conflicts_with = "pattern")]
    exact: bool,
}

/// Which of the holders a command means.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Selecting holders")]
pub(crate) struct PlaceOptions {
    #[command(flatten)]
    naming: Naming,
    /// Send only to holders in this site
    #[arg(long, value_name = "SITE")]
    in_site: Option<String>,
    /// Send only to holders on this host
    #[arg(long, value_name = "HOST")]
    on_host: Option<String>,
    /// Treat ROLE as the name of a service, such as db, and send to its nodes
    #[arg(long)]
    of_service: bool,
    /// Send only to this instance of the service on each host
    #[arg(long, value_name = "N", requires = "of_service")]
    of_instance: Option<u32>,
    /// Prefer a holder in this site, and fall back to any other
    #[arg(long, value_name = "SITE")]
    prefer_site: Option<String>,
}

impl From<Naming> for PlaceOptions {
    fn from(naming: Naming) -> Self {
        PlaceOptions {
            naming,
            ..PlaceOptions::default()
        }
    }
}

/// To whom a command sends.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    /// The role, the pattern, or the service as it was named.
    name: String,
    place: PlaceOptions,
    /// The role, if what is sent also goes to the subscribers of matching patterns.
    multicast_to: Option<RoleName>,
}

impl Address {
    /// Checks what a command was told.
    pub(crate) fn parse(name: &str, place: PlaceOptions) -> Result<Self, Failure> {
        let texts = [&place.in_site, &place.on_host, &place.prefer_site];
        let texts = texts.into_iter().flatten().map(String::as_str);
        let service = place.of_service.then_some(name);
        if let Some(long) = texts
            .chain(service)
            .find(|text| text.len() > TEXT_BYTES_MAX)
        {
            return Err(Failure::usage(format!(
                "sites, hosts and services have at most {TEXT_BYTES_MAX} bytes, and this one has {}",
                long.len()
            )));
        }
        if service.is_some_and(str::is_empty) {
            return Err(Failure::usage("a service's name cannot be empty"));
        }
        if !place.of_service {
            RoleName::address(name).map_err(|error| Failure::usage(error.to_string()))?;
            if name.ends_with('*') && !place.naming.pattern {
                return Err(Failure::usage(format!(
                    "a send goes to one role, and {name} stands for many: to reach them all, add --pattern"
                )));
            }
        }
        let name = name.to_owned();
        Ok(Address {
            name,
            place,
            multicast_to: None,
        })
    }

    /// Returns this address for multicasts, which reach pattern subscribers too.
    pub(crate) fn with_subscribers(self) -> Self {
        let multicast_to = self.role();
        Address {
            multicast_to,
            ..self
        }
    }

    /// The role, unless the address is a service or a pattern.
    fn role(&self) -> Option<RoleName> {
        RoleName::new(&self.name)
            .ok()
            .filter(|_| !self.place.of_service)
    }

    /// Every node.
    pub(crate) fn everyone() -> Self {
        Address {
            name: RoleName::everyone().to_string(),
            place: PlaceOptions::default(),
            multicast_to: None,
        }
    }

    /// Whether what is sent goes to several roles, each in an order of its own.
    pub(crate) fn is_pattern(&self) -> bool {
        !self.place.of_service && self.name.ends_with('*') && self.name != "*"
    }

    /// Whether the address names all holders of a single role.
    pub(crate) fn is_one_role(&self) -> bool {
        let place = &self.place;
        let anywhere = place.in_site.is_none() && place.on_host.is_none();
        anywhere && !place.of_service && !self.name.ends_with('*')
    }

    /// Checks that one holder can be chosen: this command's own node is among everyone.
    pub(crate) fn check_one_of_several(&self) -> Result<(), Failure> {
        let anywhere = self.place.in_site.is_none() && self.place.on_host.is_none();
        if self.is_everyone() && anywhere {
            Err(Failure::usage(
                "* is every node, this command's own too: name a role or a place, or send to all of them",
            ))
        } else {
            Ok(())
        }
    }

    /// Fails if this node's credential may not send here, so that waiting for a holder is of no use.
    pub(crate) fn check_right(&self, members: &[MemberInfo]) -> Result<(), Failure> {
        let own = members
            .iter()
            .find(|member| member.link == rolecast::LinkState::Myself);
        let name = if self.place.of_service {
            "*"
        } else {
            &self.name
        };
        match own.and_then(|own| own.credential.as_ref()) {
            Some(credential) if !credential.rights.allow(rolecast::Right::Send, name) => {
                Err(Failure::failed(format!(
                    "the credential lacks the right to send to {name}, and may send to {}: have one made with --send '{name}'",
                    credential.rights.list(rolecast::Right::Send)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Whether one holder is preferred to another.
    pub(crate) fn has_preference(&self) -> bool {
        self.place.prefer_site.is_some()
    }

    /// The channel to send over.
    pub(crate) fn channel(&self, node: &Node) -> Channel {
        let mut channel = if self.place.of_service {
            node.service(&self.name)
        } else {
            // `Address::parse` has refused a pattern that the user did not ask for.
            node.channel(&self.name).pattern()
        };
        if let Some(site) = &self.place.in_site {
            channel = channel.in_site(site);
        }
        if let Some(host) = &self.place.on_host {
            channel = channel.on_host(host);
        }
        if let Some(instance) = self.place.of_instance {
            channel = channel.instance(instance);
        }
        match &self.place.prefer_site {
            Some(site) => channel.prefer_site(site),
            None => channel,
        }
    }

    /// Whether a member is a daemon in the address's place that would start a holder on demand.
    pub(crate) fn is_started_by(&self, member: &MemberInfo) -> bool {
        let starter = Address {
            name: format!("{}{}", rolecast_host::START_PREFIX, self.name),
            place: self.place.clone(),
            multicast_to: None,
        };
        !self.place.of_service && !self.is_pattern() && starter.means(member)
    }

    /// Whether the address matches a member.
    pub(crate) fn means(&self, member: &MemberInfo) -> bool {
        self.is_received_by(member) && self.is_in_place(member)
    }

    fn is_in_place(&self, member: &MemberInfo) -> bool {
        let place = &self.place;
        let is = |wanted: &Option<String>, is: &str| wanted.as_ref().is_none_or(|w| w == is);
        let instance = place.of_instance;
        is(&place.in_site, &member.site)
            && is(&place.on_host, &member.host)
            && instance.is_none_or(|instance| instance == member.service.instance)
    }

    /// Whether one of these members gets a multicast only through one of its patterns.
    pub(crate) fn has_subscriber(&self, members: &[MemberInfo]) -> bool {
        let held = members.iter().flat_map(|member| &member.roles);
        let roles = match RoleName::address(&self.name) {
            Ok(pattern) if self.is_pattern() => {
                Vec::from_iter(held.filter(|role| pattern.matches(role)).cloned())
            }
            _ => Vec::from_iter(self.role()),
        };
        let subscribes = |member: &MemberInfo, role: &RoleName| {
            self.receives(member, role)
                && !member.roles.contains(role)
                && *role != RoleName::everyone()
        };
        members
            .iter()
            .any(|member| roles.iter().any(|role| subscribes(member, role)))
    }

    /// Whether a member gets the multicasts to `role`, which is one of the roles that the address stands for.
    pub(crate) fn receives(&self, member: &MemberInfo, role: &RoleName) -> bool {
        if !self.is_pattern() {
            return self.means(member);
        }
        let role = role.base();
        let mut own = member.roles.iter();
        self.is_in_place(member) && own.any(|own| *own == role || own.subscribes_to(&role))
    }

    /// Whether a member gets what is sent, wherever it is.
    fn is_received_by(&self, member: &MemberInfo) -> bool {
        let subscribes = |role| member.roles.iter().any(|own| own.subscribes_to(role));
        self.is_held_by(member) || self.multicast_to.as_ref().is_some_and(subscribes)
    }

    /// Whether a member holds the role, wherever it is.
    pub(crate) fn is_held_by(&self, member: &MemberInfo) -> bool {
        if self.place.of_service {
            return member.takes_service && member.service.name == self.name;
        }
        if self.is_everyone() {
            return true;
        }
        match self.name.strip_suffix('*') {
            Some(prefix) => {
                let mut roles = member.roles.iter();
                roles.any(|role| !role.is_pattern() && role.as_str().starts_with(prefix))
            }
            None => member.holds(&self.name),
        }
    }

    fn is_everyone(&self) -> bool {
        !self.place.of_service && self.name == "*"
    }

    /// The failure that explains why none of these members matches.
    pub(crate) fn no_match(&self, members: &[MemberInfo]) -> Failure {
        let name = &self.name;
        let what = match (self.place.of_service, self.is_pattern()) {
            (true, _) => format!("takes what is sent to the service {name}"),
            (false, true) => format!("holds a role that matches {name}"),
            (false, false) => format!("holds the role {name}"),
        };
        let elsewhere = members
            .iter()
            .filter(|member| self.is_received_by(member))
            .count();
        let mesh = human::number_of(members.len(), "node");
        if elsewhere > 0 {
            let those = human::number_of(elsewhere, "node");
            return Failure::failed(format!(
                "no node there {what}, though {those} elsewhere in this mesh of {mesh} would do; `rolecast members` shows who is where"
            ));
        }
        Failure::failed(format!(
            "no node {what} in this mesh of {mesh}; {}",
            self.hint(members)
        ))
    }

    /// Explains why a subscriber among these members does not get what is sent, if there is one.
    pub(crate) fn why_not_subscribers(&self, members: &[MemberInfo]) -> Option<String> {
        let mut patterns = members.iter().flat_map(|member| &member.roles);
        if self.is_pattern() {
            let wanted = self.name.trim_end_matches('*');
            let overlaps = |prefix: &str| prefix.starts_with(wanted) || wanted.starts_with(prefix);
            let pattern = patterns.find(|role| role.prefix().is_some_and(overlaps))?;
            return Some(format!(
                "there is a subscriber of {pattern}, but a sender's pattern stands only for roles that have holders: name one role"
            ));
        }
        let role = self.role()?;
        let pattern = patterns.find(|pattern| pattern.subscribes_to(&role))?;
        Some(format!(
            "a subscriber of {pattern} gets only multicasts, no requests and no messages to one holder; `rolecast listen {role}` would hold the role"
        ))
    }

    /// Explains why a worker or a consumer of this name does not get what is sent, if there is one.
    pub(crate) fn why_not_workers(&self, members: &[MemberInfo]) -> Option<String> {
        let roles = members.iter().flat_map(|member| &member.roles);
        let mut queues = roles.filter_map(|role| role.as_str().strip_prefix("rolecast:worker:"));
        let is_meant = |queue: &str| {
            let of_consumer = queue.strip_prefix("rolecast:kept:");
            let names = of_consumer.and_then(|names| names.split_once(':'));
            names.map_or(queue, |(_, role)| role) == self.name
        };
        queues.any(is_meant).then(|| {
            format!(
                "{} has workers or consumers, which get only what is sent with `rolecast submit` or `rolecast send --keep`",
                self.name
            )
        })
    }

    fn hint(&self, members: &[MemberInfo]) -> String {
        if let Some(why) = self
            .why_not_subscribers(members)
            .or_else(|| self.why_not_workers(members))
        {
            return why;
        }
        let Some(listener) = self.listener() else {
            return "`rolecast members` shows the roles".to_owned();
        };
        if self.place.of_service {
            return format!("`{listener}` would");
        }
        let known = members.iter().flat_map(|member| &member.roles);
        let known = Vec::from_iter(known.filter_map(|role| match role.prefix() {
            None => Some(role.to_string()),
            Some(_) if self.multicast_to.is_none() => None,
            Some(prefix) => with_prefix(&self.name, prefix),
        }));
        let others = known.iter().filter(|known| **known != self.name);
        match nearest(&self.name, others.map(String::as_str)) {
            Some(intended) => format!("did you mean {intended}?"),
            None => format!("`{listener}` would hold it"),
        }
    }

    /// The command that takes what is sent there; there is none for a pattern, which cannot be held.
    pub(crate) fn listener(&self) -> Option<String> {
        let name = &self.name;
        if self.place.of_service {
            return Some(format!("rolecast listen --own-service --service {name}"));
        }
        if self.is_everyone() {
            // A shell would put the names of files in its place.
            return Some("rolecast listen '*'".to_owned());
        }
        (!self.is_pattern()).then(|| format!("rolecast listen {name}"))
    }
}

/// `name` with `prefix` in place of as many leading segments: `order:new` and `orders:` give `orders:new`.
fn with_prefix(name: &str, prefix: &str) -> Option<String> {
    let separator = prefix
        .chars()
        .next_back()
        .filter(char::is_ascii_punctuation)?;
    let segments = prefix.matches(separator).count();
    let rest = name.splitn(segments + 1, separator).nth(segments)?;
    // Otherwise a long rest would make any prefix look like a typo.
    nearest(&name[..name.len() - rest.len()], [prefix])?;
    Some(format!("{prefix}{rest}"))
}

/// The longest site, host or service.
const TEXT_BYTES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_would_listen_is_named_without_the_place() {
        let listener = |name: &str, of_service: bool| {
            let place = PlaceOptions {
                naming: Naming {
                    pattern: true,
                    exact: false,
                },
                in_site: Some("ams".to_owned()),
                of_service,
                ..PlaceOptions::default()
            };
            Address::parse(name, place).unwrap().listener()
        };
        for (name, of_service, command) in [
            ("jobs", false, Some("rolecast listen jobs")),
            ("*", false, Some("rolecast listen '*'")),
            ("jo*", false, None),
            (
                "db",
                true,
                Some("rolecast listen --own-service --service db"),
            ),
        ] {
            assert_eq!(listener(name, of_service).as_deref(), command, "{name}");
        }
    }
}
