//! The `[program.NAME]` tables of the configuration file.
//!
//! `.ci/reference` copies the comment above each key into the manual: an example value, then the meaning.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::RoleName;
use rolecast_host::{Check, May, Program, Replace, START_PREFIX, Test, signal_named};
use toml::de::DeValue;

use crate::settings::config_file::{
    KEYS, TEXT, TEXTS, Value, number, texts_by_key, typed, unknown_key,
};
use crate::terminal::duration::parse_duration;
use rolecast_usage::units::parse_bytes;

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
                // `{ tcp = "127.0.0.1:6379" }`: A health check. The daemon restarts an instance that keeps failing it.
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
    let roles = &program.roles;
    let may_grow = program.instances < program.instances_max();
    let is_too_long = |role: &&RoleName| RoleName::new(&format!("{START_PREFIX}{role}")).is_err();
    let test = program.check.as_ref().map(|check| &check.test);
    let is_asked = matches!(test, Some(Test::Request(_)));
    let has_only_patterns = !roles.is_empty() && program.held_roles().next().is_none();
    Err(if program.command.first().is_none_or(String::is_empty) {
        "needs a `command`, such as [\"/opt/resize\", \"--fast\"]".to_owned()
    } else if roles.is_empty() && is_asked {
        "has a `check`, which is a request to its role, and no `roles`; a server is checked with `http`, `tcp` or `command`".to_owned()
    } else if roles.is_empty() && program.is_on_demand {
        "starts when a message is sent to one of its `roles`, and has none".to_owned()
    } else if roles.is_empty() && may_grow {
        "gets more instances while jobs wait in the queues that its `roles` name, and has none"
            .to_owned()
    } else if has_only_patterns && is_asked {
        "has a `check`, which is a request to its role, and only patterns in `roles`, whose subscribers get no requests; add a role, or check it with `http`, `tcp` or `command`".to_owned()
    } else if has_only_patterns && program.is_on_demand {
        "starts on demand, and has only patterns in `roles`; a message starts a holder of its role, never a subscriber, so name the roles or use `start = \"always\"`".to_owned()
    } else if has_only_patterns && may_grow {
        "gets more instances while jobs wait in the queues that its `roles` name, and has only patterns, which name no queue".to_owned()
    } else if program.idle_stop.is_some() && !program.is_elastic() {
        "has `idle-stop`, which needs `start = \"on-demand\"` or `instances = [1, 8]`".to_owned()
    } else if let Some(role) = roles.iter().find(|role| !program.may.hold(role)) {
        let does = if role.is_pattern() {
            "subscribes to"
        } else {
            "holds the role"
        };
        format!("is ready when it {does} {role}, which its `may` does not allow")
    } else if let Some(role) = program
        .held_roles()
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
    if least > 0 && most.unwrap_or(least) <= INSTANCES_MAX {
        Ok((least, most))
    } else {
        Err(format!(
            "`instances` should be from 1 to {INSTANCES_MAX}; with `start = \"on-demand\"` none runs while the program is idle"
        ))
    }
}

fn set(program: &mut Program, text: &str, key: &str, value: Value<'_>) -> Result<(), String> {
    match key {
        // `["./app", "--fast"]`: The executable and its arguments. Required.
        // `app` is looked up in `PATH`, and `./app` in `directory`.
        "command" => program.command = command(key, value)?,
        // `"/srv/app"`: The working directory. [default: the directory of the configuration file]
        "directory" => program.directory = typed(key, value, TEXT)?,
        // `"QUIT"`: The signal that asks an instance to stop. [default: "TERM"]
        "stop-signal" => {
            let signal = value.get_ref().as_str().and_then(signal_named);
            let wanted = "`stop-signal` should be the name of a signal, such as \"TERM\", \"INT\" or \"QUIT\"";
            program.stop_signal = signal.ok_or(wanted)?.to_string();
        }
        // `"stop-first"`: Whether a deploy or a restart starts the new instance before it stops the old one (`"start-first"`), or afterwards.
        // [default: "start-first" if the program has `roles`, or uses the mesh and has no check of a port, otherwise "stop-first"]
        "replace" => {
            program.replace = Some(match word(&value).as_str() {
                "start-first" => Replace::StartFirst,
                "stop-first" => Replace::StopFirst,
                _ => return Err("`replace` should be \"start-first\" or \"stop-first\"".to_owned()),
            });
        }
        // `5`: The number of working versions to keep for `rolecast revert`, including the current one. [default: 3]
        "keep-versions" => match number(key, value, "a number, such as 5")? {
            0 => {
                return Err(
                    "`keep-versions` counts the version that runs, so it should be at least 1"
                        .to_owned(),
                );
            }
            versions => program.keep_versions = versions,
        },
        // `"512M"`: The memory limit for all processes of one instance together, at least 4M. [default: no limit]
        "memory-max" => program.limits.memory_bytes = Some(memory(&value)?),
        // `0.5`: The CPU limit of one instance, in cores, or as a percentage of one core such as `"50%"`. [default: no limit]
        "cpu-max" => program.limits.cpu_percent = Some(cpu_percent(&value)?),
        // `4`: The number of instances to run, up to 256.
        // With a range such as `[1, 8]`, the daemon adds instances while jobs are waiting. [default: 1]
        "instances" => (program.instances, program.instances_up_to) = instances(key, value)?,
        // `["orders:*"]`: The roles and patterns that the program may hold and send to. [default: all]
        "may" => {
            let may = May::parse(typed::<Vec<String>>(key, value, TEXTS)?);
            program.may = may.map_err(|problem| format!("`may`: {problem}"))?;
        }
        // `["resize"]`: The roles, queues and patterns that an instance must serve before it counts as ready.
        "roles" => {
            let roles = typed::<Vec<String>>(key, value, TEXTS)?.into_iter();
            let roles: Result<_, _> = roles.map(|role| RoleName::address(&role)).collect();
            program.roles = roles.map_err(|error| format!("`roles`: {error}"))?;
        }
        // `["db"]`: Programs whose instances must all be ready before this program starts.
        "after" => program.after = typed(key, value, TEXTS)?,
        // `"on-demand"`: With `"on-demand"`, the program starts only when a message or a job arrives for one of its `roles`. [default: "always"]
        "start" => {
            program.is_on_demand = match word(&value).as_str() {
                "always" => false,
                "on-demand" => true,
                _ => return Err("`start` should be \"always\" or \"on-demand\"".to_owned()),
            };
        }
        // `"5m"`: How long an on-demand program, or an instance that was added under load, may be idle before the daemon stops it.
        // [default: "10m" for the program, "30s" for an added instance]
        "idle-stop" => program.idle_stop = Some(duration(key, value)?),
        // `"2m"`: An instance fails if it lacks one of its `roles`, or has not passed its health check, for this long. [default: "30s"]
        "ready-within" => program.ready_within = duration(key, value)?,
        // `"2m"`: The daemon kills an instance that still runs this long after it was asked to stop. [default: "30s"]
        "stop-within" => program.stop_within = duration(key, value)?,
        // `{ RUST_LOG = "info" }`: Additional environment variables.
        // Values are literal, except that a search path can extend itself, as in `PATH = "/opt/bin:$PATH"`.
        "env" => {
            program.env = texts_by_key(
                text,
                value,
                "`env` should be a table, such as { RUST_LOG = \"info\" }",
                "variable",
            )?;
        }
        // `"www-data"`: The user as whom the program runs. The daemon must run as root for this. [default: the daemon's user]
        "user" => {
            program.user = Some(match value.get_ref() {
                DeValue::Integer(id) => id.as_str().to_owned(),
                _ => typed(key, value, TEXT)?,
            });
        }
        _ if KEYS.contains(&key) && key != "instance" && key != "program" => {
            return Err(format!(
                "`{key}` is a key of the node, but what follows [program.NAME] belongs to that program: move it above the first [program.NAME]"
            ));
        }
        unknown => return Err(unknown_key(unknown, PROGRAM_KEYS)),
    }
    Ok(())
}

fn memory(value: &Value<'_>) -> Result<u64, String> {
    let text = match value.get_ref() {
        DeValue::Integer(bytes) => bytes.as_str(),
        other => other.as_str().unwrap_or_default(),
    };
    let bytes = parse_bytes(text)
        .ok()
        .filter(|bytes| *bytes >= MEMORY_BYTES_MIN);
    bytes.ok_or_else(|| {
        "`memory-max` should be a size of at least 4M, such as \"512M\" or \"2G\"".to_owned()
    })
}

/// Reads a number of cores, or a percentage of one.
fn cpu_percent(value: &Value<'_>) -> Result<u32, String> {
    let text = match value.get_ref() {
        DeValue::Integer(cores) => cores.as_str(),
        DeValue::Float(cores) => cores.as_str(),
        other => other.as_str().unwrap_or_default().trim(),
    };
    let (number, factor) = text
        .strip_suffix('%')
        .map_or((text, 100.0), |percent| (percent, 1.0));
    match number.trim().parse::<f64>().map(|number| (number * factor).round()) {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is in range")]
        Ok(percent @ 1.0..=1e6) => Ok(percent as u32),
        _ => Err("`cpu-max` should be a number of cores, such as 0.5 or 2, or a share of one core, such as \"50%\"".to_owned()),
    }
}

/// One of a few words, however it is spelled.
fn word(value: &Value<'_>) -> String {
    let text = value.get_ref().as_str().unwrap_or_default();
    text.to_ascii_lowercase().replace([' ', '_'], "-")
}

fn command(key: &str, value: Value<'_>) -> Result<Vec<String>, String> {
    match value.get_ref().as_str() {
        Some(file) if !file.contains(' ') => Ok(vec![file.to_owned()]),
        _ => typed(key, value, COMMAND),
    }
}

fn check(table: Value<'_>) -> Result<Check, Problem> {
    let mut check = Check::default();
    let mut test = None;
    let mut within = None;
    let wanted = "`check` should be a table, such as { request = \"ping\", every = \"10s\", within = \"1s\" } or { http = \"http://127.0.0.1:8000/health\" }";
    for (at, key, value) in entries(table, wanted)? {
        let set = match key.as_str() {
            // `"30s"`: The interval between two checks. [default: "10s"]
            "every" => duration(&key, value).map(|every| check.every = every),
            // `"2s"`: The timeout of one check. [default: "1s" with `request`, otherwise "5s"]
            "within" => duration(&key, value).map(|time| within = Some(time)),
            _ => test_of(&key, value).and_then(|new| match test.replace(new) {
                Some(_) => Err(
                    "a `check` has only one of `request`, `http`, `tcp` and `command`".to_owned(),
                ),
                None => Ok(()),
            }),
        };
        set.map_err(|problem| (at, problem))?;
    }
    check.test = test.unwrap_or(check.test);
    check.within = within.unwrap_or(match check.test {
        Test::Request(_) => check.within,
        _ => SERVER_ANSWERS_WITHIN,
    });
    Ok(check)
}

fn test_of(key: &str, value: Value<'_>) -> Result<Test, String> {
    match key {
        // `"ping"`: The check passes if the instance replies to a request with this payload, sent to the first of its `roles` that it holds.
        "request" => typed(key, value, TEXT).map(Test::Request),
        // `"http://127.0.0.1:8000/health"`: The check passes if a `GET` returns a status below 400. HTTPS is not supported.
        "http" => http_test(typed::<String>(key, value, TEXT)?.trim()),
        // `"127.0.0.1:6379"`: The check passes if this port accepts a connection.
        "tcp" => {
            let address: String = typed(key, value, ADDRESS)?;
            if has_port(&address) {
                Ok(Test::Tcp(address))
            } else {
                Err(format!("`tcp` should be {ADDRESS}"))
            }
        }
        // `["redis-cli", "ping"]`: The check passes if this command exits with code 0.
        // It runs with the program's user, directory and environment.
        "command" => match command(key, value)? {
            words if words.is_empty() => Err(format!("`command` should be {COMMAND}")),
            words => Ok(Test::Command(words)),
        },
        unknown => Err(unknown_key(
            unknown,
            ["command", "every", "http", "request", "tcp", "within"],
        )),
    }
}

fn http_test(url: &str) -> Result<Test, String> {
    if url.starts_with("https://") {
        return Err(
            "a check does not speak HTTPS: use http://, or command = [\"curl\", \"-f\", \"URL\"]"
                .to_owned(),
        );
    }
    let rest = url.strip_prefix("http://").unwrap_or(url);
    let (host, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let address = if has_port(host) {
        host.to_owned()
    } else {
        format!("{host}:80")
    };
    let is_host = has_port(&address) && !host.contains('@') && !rest.contains("://");
    if is_host && url.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(Test::Http {
            address,
            path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
        })
    } else {
        Err("`http` should be a URL without spaces or a user, such as \"http://127.0.0.1:8000/health\"".to_owned())
    }
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        let is_host = !host.is_empty() && (!host.contains(':') || host.ends_with(']'));
        is_host && port.parse::<u16>().is_ok()
    })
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
    if begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(format!(
            "the program's name {name:?} should begin with a letter or digit, and have up to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"
        ))
    }
}

const COMMAND: &str = "a list of the file and its arguments, such as [\"/opt/resize\", \"--fast\"]; for a line of the shell, [\"sh\", \"-c\", \"..\"]";
const ADDRESS: &str = "a host and a port, such as \"127.0.0.1:6379\"";
/// The default of `within` for a check that is no request.
const SERVER_ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// Below this, no process even starts.
const MEMORY_BYTES_MIN: u64 = 4 << 20;
const INSTANCES_MAX: u32 = 256;
const NAME_BYTES_MAX: usize = 63;

/// Every key of a program, for suggestions.
pub(crate) const PROGRAM_KEYS: [&str; 18] = [
    "after",
    "check",
    "command",
    "cpu-max",
    "directory",
    "env",
    "idle-stop",
    "instances",
    "keep-versions",
    "may",
    "memory-max",
    "ready-within",
    "replace",
    "roles",
    "start",
    "stop-signal",
    "stop-within",
    "user",
];
