//! The `[program.NAME]` tables of the configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::RoleName;
use rolecast_host::{Check, Program};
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
        if program.command.first().is_none_or(String::is_empty) {
            return Err((
                at,
                format!(
                    "the program `{name}` needs a `command`, such as [\"/opt/resize\", \"--fast\"]"
                ),
            ));
        }
        if program.check.is_some() && program.roles.is_empty() {
            return Err((
                at,
                format!(
                    "the program `{name}` has a `check`, which is a request to its role, and no `roles`"
                ),
            ));
        }
        programs.insert(name, program);
    }
    Ok(programs)
}

fn set(program: &mut Program, text: &str, key: &str, value: Value<'_>) -> Result<(), String> {
    match key {
        "command" => {
            program.command = match value.get_ref().as_str() {
                Some(file) if !file.contains(' ') => vec![file.to_owned()],
                _ => typed(key, value, COMMAND)?,
            };
        }
        "instances" => match number(key, value, "a number, such as 4")? {
            instances @ 1..=INSTANCES_MAX => program.instances = instances,
            _ => return Err(format!("`instances` should be from 1 to {INSTANCES_MAX}")),
        },
        "roles" => {
            let roles = typed::<Vec<String>>(key, value, TEXTS)?.into_iter();
            let roles: Result<_, _> = roles.map(|role| RoleName::new(&role)).collect();
            program.roles = roles.map_err(|error| format!("`roles`: {error}"))?;
        }
        "after" => program.after = typed(key, value, TEXTS)?,
        "start" => {
            if value.get_ref().as_str() != Some("always") {
                return Err(
                    "`start` should be \"always\": this version starts no program on demand"
                        .to_owned(),
                );
            }
        }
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
pub(crate) const PROGRAM_KEYS: [&str; 10] = [
    "after",
    "check",
    "command",
    "env",
    "instances",
    "ready-within",
    "roles",
    "start",
    "stop-within",
    "user",
];
