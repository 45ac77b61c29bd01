//! The `[program.NAME]` tables of the configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::RoleName;
use rolecast_host::{Check, May, Program, START_PREFIX};
use toml::de::DeValue;

use crate::config_file::{TEXT, TEXTS, Value, number, texts_by_key, typed, unknown_key};
use crate::duration::parse_duration;

/// What is wrong, as the end of a sentence, and at which byte of the file.
pub(crate) type Problem = (usize, String);

/// Reads the value of the key `program`.
pub(crate) fn programs(text: &str, table: Value<'_>) -> Result<BTreeMap<String, Program>, Problem> {
    let mut programs = BTreeMap::new();
    for (at, name, table) in entries(
        table,
        "each program is a table with its name, such as [program.resize]",
    )? {
        check_name(&name).map_err(|problem| (at, problem))?;
        let mut program = Program::default();
        let wanted = format!(
            "`{name}` should be in a table with the program's name, such as [program.resize]"
        );
        for (at, key, value) in entries(table, &wanted)? {
            match key.as_str() {
                "check" => program.check = Some(check(value)?),
                _ => set(&mut program, text, &key, value).map_err(|problem| (at, problem))?,
            }
        }
        check_whole(&program).map_err(|problem| (at, format!("the program `{name}` {problem}")))?;
        programs.insert(name, program);
    }
    Ok(programs)
}

/// Checks that a program's keys fit together.
fn check_whole(program: &Program) -> Result<(), String> {
    let (roles, may_grow) = (&program.roles, program.instances < program.instances_max());
    let is_too_long = |role: &&RoleName| RoleName::new(&format!("{START_PREFIX}{role}")).is_err();
    Err(if program.command.first().is_none_or(String::is_empty) {
        "needs a `command`, such as [\"/opt/resize\", \"--fast\"]".to_owned()
    } else if roles.is_empty() && program.check.is_some() {
        "has a `check`, which is a request to its role, and no `roles`".to_owned()
    } else if roles.is_empty() && program.is_on_demand {
        "starts when a message is sent to one of its `roles`, and has none".to_owned()
    } else if roles.is_empty() && may_grow {
        "gets more instances while jobs wait in the queues that its `roles` name, and has none"
            .to_owned()
    } else if program.idle_stop.is_some() && !program.is_elastic() {
        "has `idle-stop`, which needs `start = \"on-demand\"` or `instances = [1, 8]`".to_owned()
    } else if let Some(role) = roles.iter().find(|role| !program.may.hold(role)) {
        format!("is ready when it holds the role {role}, which its `may` does not allow")
    } else if let Some(role) = roles
        .iter()
        .find(is_too_long)
        .filter(|_| program.is_on_demand)
    {
        format!("starts on demand, for which its role {role} has too long a name")
    } else {
        return Ok(());
    })
}

/// Reads a number, or the least and the most.
fn instances(key: &str, value: Value<'_>) -> Result<(u32, Option<u32>), String> {
    let wanted = "a number, such as 4, or the least and the most, such as [1, 8]";
    let (least, most) = match value.get_ref() {
        DeValue::Array(_) => match typed::<Vec<u32>>(key, value, wanted)?[..] {
            [least, most] if least <= most => (least, Some(most)),
            _ => return Err(format!("`{key}` should be {wanted}")),
        },
        _ => (number(key, value, wanted)?, None),
    };
    match least > 0 && most.unwrap_or(least) <= INSTANCES_MAX {
        true => Ok((least, most)),
        false => Err(format!(
            "`instances` should be from 1 to {INSTANCES_MAX}; with `start = \"on-demand\"` none runs while the program is idle"
        )),
    }
}

fn set(program: &mut Program, text: &str, key: &str, value: Value<'_>) -> Result<(), String> {
    match key {
        "command" => {
            program.command = match value.get_ref().as_str() {
                Some(file) if !file.contains(' ') => vec![file.to_owned()],
                _ => typed(key, value, COMMAND)?,
            };
        }
        "instances" => (program.instances, program.instances_up_to) = instances(key, value)?,
        "may" => {
            let may = May::parse(typed::<Vec<String>>(key, value, TEXTS)?);
            program.may = may.map_err(|problem| format!("`may`: {problem}"))?;
        }
        "roles" => {
            let roles = typed::<Vec<String>>(key, value, TEXTS)?.into_iter();
            let roles: Result<_, _> = roles.map(|role| RoleName::new(&role)).collect();
            program.roles = roles.map_err(|error| format!("`roles`: {error}"))?;
        }
        "after" => program.after = typed(key, value, TEXTS)?,
        "start" => {
            let text = value.get_ref().as_str().unwrap_or_default();
            program.is_on_demand = match text.to_ascii_lowercase().replace([' ', '_'], "-").as_str()
            {
                "always" => false,
                "on-demand" => true,
                _ => return Err("`start` should be \"always\" or \"on-demand\"".to_owned()),
            };
        }
        "idle-stop" => program.idle_stop = Some(duration(key, value)?),
        "ready-within" => program.ready_within = duration(key, value)?,
        "stop-within" => program.stop_within = duration(key, value)?,
        "env" => {
            program.env = texts_by_key(
                text,
                value,
                (
                    "`env` should be a table, such as { RUST_LOG = \"info\" }",
                    "variable",
                ),
            )?;
        }
        "user" => {
            program.user = Some(match value.get_ref() {
                DeValue::Integer(id) => id.as_str().to_owned(),
                _ => typed(key, value, TEXT)?,
            });
        }
        unknown => return Err(unknown_key(unknown, PROGRAM_KEYS)),
    }
    Ok(())
}

fn check(table: Value<'_>) -> Result<Check, Problem> {
    let mut check = Check::default();
    let wanted = "`check` should be a table, such as { request = \"ping\", every = \"10s\", within = \"1s\" }";
    for (at, key, value) in entries(table, wanted)? {
        let set = match key.as_str() {
            "request" => typed(&key, value, TEXT).map(|request| check.request = request),
            "every" => duration(&key, value).map(|every| check.every = every),
            "within" => duration(&key, value).map(|within| check.within = within),
            unknown => Err(unknown_key(unknown, ["every", "request", "within"])),
        };
        set.map_err(|problem| (at, problem))?;
    }
    Ok(check)
}

/// The entries of a table in the order of the file, each with its position.
fn entries<'a>(table: Value<'a>, wanted: &str) -> Result<Vec<(usize, String, Value<'a>)>, Problem> {
    let at = table.span().start;
    let DeValue::Table(table) = table.into_inner() else {
        return Err((at, wanted.to_owned()));
    };
    let entries = table.into_iter();
    let mut entries: Vec<_> = entries
        .map(|(key, value)| (key.span().start, key.into_inner().into_owned(), value))
        .collect();
    entries.sort_by_key(|(at, ..)| *at);
    Ok(entries)
}

/// A duration with its unit, or a number of seconds.
fn duration(key: &str, value: Value<'_>) -> Result<Duration, String> {
    let text = match value.get_ref() {
        DeValue::Integer(seconds) => seconds.as_str().to_owned(),
        _ => typed(key, value, "a duration, such as \"30s\"")?,
    };
    parse_duration(text.trim()).map_err(|problem| format!("`{key}`: {problem}"))
}

/// A name is that of a directory and of a service too.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let begins_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    match begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        true => Ok(()),
        false => Err(format!(
            "the program's name {name:?} should begin with a letter or digit, and have up to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"
        )),
    }
}

const COMMAND: &str = "a list of the file and its arguments, such as [\"/opt/resize\", \"--fast\"]; for a line of the shell, [\"sh\", \"-c\", \"..\"]";
const INSTANCES_MAX: u32 = 256;
const NAME_BYTES_MAX: usize = 63;

/// Every key of a program, for suggestions.
pub(crate) const PROGRAM_KEYS: [&str; 12] = [
    "after",
    "check",
    "command",
    "env",
    "idle-stop",
    "instances",
    "may",
    "ready-within",
    "roles",
    "start",
    "stop-within",
    "user",
];
