//! The roles and patterns that one command receives: read from its arguments, and told apart where they overlap.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rolecast::{RoleName, RoleNameError};

use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// Checks the names of roles and patterns, and takes each once.
pub(crate) fn parse_roles(names: &[String]) -> Result<Vec<RoleName>, Failure> {
    let parse = |name: &String| RoleName::address(name).map_err(|error| refusal(name, &error));
    let roles: BTreeSet<RoleName> = names.iter().map(parse).collect::<Result<_, _>>()?;
    Ok(roles.into_iter().collect())
}

fn refusal(name: &str, error: &RoleNameError) -> Failure {
    let prefix = name.split('*').next().filter(|prefix| !prefix.is_empty());
    Failure::usage(match (error, prefix) {
        (RoleNameError::Star, Some(prefix)) => format!(
            "a subscription has one '*', at its end: {} gets every role with that prefix, and --where chooses among the messages by their headers",
            human::shell_word(&format!("{prefix}*"))
        ),
        (RoleNameError::Star, None) => {
            format!("a subscription has one '*', at its end: {PREFIX_NEEDED}")
        }
        _ => error.to_string(),
    })
}

/// Warns of roles that look like subscriptions of NATS, MQTT or RabbitMQ.
pub(crate) fn warn_of_foreign_wildcards(roles: &[RoleName], output: &Output) {
    for role in roles {
        warn_of_foreign_wildcard(role.as_str(), output);
    }
}

pub(crate) fn warn_of_foreign_wildcard(role: &str, output: &Output) {
    let Some(prefix) = before_foreign_wildcard(role) else {
        return;
    };
    let instead = match prefix {
        "" => PREFIX_NEEDED.to_owned(),
        _ => format!(
            "{} matches every role with that prefix",
            human::shell_word(&format!("{prefix}*"))
        ),
    };
    output.warn(format_args!(
        "'>', '#' and '+' are ordinary characters in {role}, and the only wildcard is a '*' at the end: {instead}"
    ));
}

/// What precedes the first segment that is `>`, `#` or `+`.
fn before_foreign_wildcard(name: &str) -> Option<&str> {
    let mut start = 0;
    for segment in name.split([':', '/', '.']) {
        if matches!(segment, ">" | "#" | "+") {
            return Some(&name[..start]);
        }
        start += segment.len() + 1;
    }
    None
}

/// The names in the order in which to register them, so that none is missing when a wider one leaves a message to it.
pub(crate) fn narrowest_first(names: &[RoleName]) -> Vec<&RoleName> {
    let mut names = Vec::from_iter(names);
    names.sort_by_key(|name| name.prefix().map(|prefix| Reverse(prefix.len())));
    names
}

/// Whether the inbox of `own` leaves what is sent to `role` to a narrower one of these names, whose inbox gets it too.
pub(crate) fn is_left_to_another(own: &RoleName, role: &RoleName, names: &[RoleName]) -> bool {
    let is_narrower = |name: &RoleName| name.as_str().len() > own.as_str().len();
    let takes = |name: &RoleName| name == role || name.subscribes_to(role) && is_narrower(name);
    own.subscribes_to(role) && names.iter().any(takes)
}

const PREFIX_NEEDED: &str =
    "a pattern needs a prefix, as in 'orders:*', and '*' alone shows what is broadcast";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_segment_is_taken_for_a_wildcard() {
        for (name, prefix) in [
            ("orders:>", Some("orders:")),
            (">", Some("")),
            ("orders/#", Some("orders/")),
            ("orders/+/new", Some("orders/")),
            ("é.a.#", Some("é.a.")),
            ("c++", None),
            ("chat:#general", None),
        ] {
            assert_eq!(before_foreign_wildcard(name), prefix, "{name}");
        }
    }
}
