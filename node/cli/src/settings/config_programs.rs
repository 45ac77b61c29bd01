//! The `[program.NAME]` tables of the configuration file.
//!
//! `.ci/reference` copies the comment above each key into the manual: an example value, then the meaning.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use rolecast::RoleName;
use rolecast_host::{Check, Limits, May, Program, Replace, START_PREFIX, Test, signal_named};
use rolecast_usage::units::parse_bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Value;

use crate::settings::config_values::{
    duration, number, scalar, should_be, table, text, texts, texts_by_key,
};
use crate::settings::url::parse_url;

/// The keys of a `[program.NAME]`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ProgramKeys {
    /// `["db"]`: Programs whose instances must all be ready before this program starts.
    #[serde(deserialize_with = "texts")]
    after: Vec<String>,
    /// `{ tcp = "127.0.0.1:6379" }`: A health check. The daemon restarts an instance that keeps failing it.
    #[serde(deserialize_with = "check")]
    check: Option<Check>,
    /// `["./app", "--fast"]`: The executable and its arguments. Required.
    /// `app` is looked up in `PATH`, and `./app` in `directory`.
    #[serde(deserialize_with = "command")]
    command: Vec<String>,
    /// `0.5`: The CPU limit of one instance, in cores, or as a percentage of one core such as `"50%"`. [default: no limit]
    #[serde(deserialize_with = "cpu_percent")]
    cpu_max: Option<u32>,
    /// `"/srv/app"`: The working directory. [default: the directory of the configuration file]
    #[serde(deserialize_with = "text")]
    directory: Option<PathBuf>,
    /// `{ RUST_LOG = "info" }`: Additional environment variables.
    /// Values are literal, except that a search path can extend itself, as in `PATH = "/opt/bin:$PATH"`.
    #[serde(deserialize_with = "texts_by_key")]
    env: BTreeMap<String, String>,
    /// `"5m"`: How long an on-demand program, or an instance that was added under load, may be idle before the daemon stops it.
    /// [default: "10m" for the program, "30s" for an added instance]
    #[serde(deserialize_with = "duration")]
    idle_stop: Option<Duration>,
    /// `4`: The number of instances to run, up to 256.
    /// With a range such as `[1, 8]`, the daemon adds instances while jobs are waiting. [default: 1]
    #[serde(deserialize_with = "instances")]
    instances: Option<Instances>,
    /// `5`: The number of working versions to keep for `rolecast revert`, including the current one. [default: 3]
    #[serde(deserialize_with = "keep_versions")]
    keep_versions: Option<usize>,
    /// `["orders:*"]`: The roles and patterns that the program may hold and send to. [default: all]
    #[serde(deserialize_with = "may")]
    may: Option<May>,
    /// `"512M"`: The memory limit for all processes of one instance together, at least 4M. [default: no limit]
    #[serde(deserialize_with = "memory_bytes")]
    memory_max: Option<u64>,
    /// `"2m"`: An instance fails if it lacks one of its `roles`, or has not passed its health check, for this long. [default: "30s"]
    #[serde(deserialize_with = "duration")]
    ready_within: Option<Duration>,
    /// `"stop-first"`: Whether a deploy or a restart starts the new instance before it stops the old one (`"start-first"`), or afterwards.
    /// [default: "start-first" if the program has `roles`, or uses the mesh and has no check of a port, otherwise "stop-first"]
    #[serde(deserialize_with = "replace")]
    replace: Option<Replace>,
    /// `["resize"]`: The roles, queues and patterns that an instance must serve before it counts as ready.
    #[serde(deserialize_with = "roles")]
    roles: Vec<RoleName>,
    /// `"on-demand"`: With `"on-demand"`, the program starts only when a message or a job arrives for one of its `roles`. [default: "always"]
    #[serde(deserialize_with = "is_on_demand")]
    start: bool,
    /// `"QUIT"`: The signal that asks an instance to stop. [default: "TERM"]
    #[serde(deserialize_with = "stop_signal")]
    stop_signal: Option<String>,
    /// `"2m"`: The daemon kills an instance that still runs this long after it was asked to stop. [default: "30s"]
    #[serde(deserialize_with = "duration")]
    stop_within: Option<Duration>,
    /// `"www-data"`: The user as whom the program runs. The daemon must run as root for this. [default: the daemon's user]
    #[serde(deserialize_with = "user")]
    user: Option<String>,
}

/// The keys of a program's `check`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct CheckKeys {
    /// `["redis-cli", "ping"]`: The check passes if this command exits with code 0.
    /// It runs with the program's user, directory and environment.
    #[serde(deserialize_with = "command_test")]
    command: Option<Test>,
    /// `"30s"`: The interval between two checks. [default: "10s"]
    #[serde(deserialize_with = "duration")]
    every: Option<Duration>,
    /// `"http://127.0.0.1:8000/health"`: The check passes if a `GET` returns a status below 400. HTTPS is not supported.
    #[serde(deserialize_with = "http_test")]
    http: Option<Test>,
    /// `"ping"`: The check passes if the instance replies to a request with this payload, sent to the first of its `roles` that it holds.
    #[serde(deserialize_with = "text")]
    request: Option<String>,
    /// `"127.0.0.1:6379"`: The check passes if this port accepts a connection.
    #[serde(deserialize_with = "tcp_test")]
    tcp: Option<Test>,
    /// `"2s"`: The timeout of one check. [default: "1s" with `request`, otherwise "5s"]
    #[serde(deserialize_with = "duration")]
    within: Option<Duration>,
}

struct Instances {
    least: u32,
    most: Option<u32>,
}

/// A program's name, which is also that of a directory and of a service.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
struct Name(String);

/// A program whose keys fit together.
struct Checked(Program);

/// Reads the value of the key `program`.
pub(super) fn programs<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, Program>, D::Error> {
    let programs: BTreeMap<Name, Checked> = table(from, PROGRAM)?;
    let programs = programs.into_iter();
    Ok(programs
        .map(|(name, program)| (name.0, program.0))
        .collect())
}

impl<'de> Deserialize<'de> for Checked {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let keys: ProgramKeys = table(from, PROGRAM)?;
        let default = Program::default();
        let program = Program {
            command: keys.command,
            instances: keys
                .instances
                .as_ref()
                .map_or(default.instances, |range| range.least),
            instances_up_to: keys.instances.and_then(|range| range.most),
            is_on_demand: keys.start,
            idle_stop: keys.idle_stop,
            may: keys.may.unwrap_or(default.may),
            roles: keys.roles,
            after: keys.after,
            check: keys.check,
            ready_within: keys.ready_within.unwrap_or(default.ready_within),
            stop_within: keys.stop_within.unwrap_or(default.stop_within),
            env: keys.env,
            user: keys.user,
            directory: keys.directory.unwrap_or(default.directory),
            resolved: default.resolved,
            stop_signal: keys.stop_signal.unwrap_or(default.stop_signal),
            replace: keys.replace,
            keep_versions: keys.keep_versions.unwrap_or(default.keep_versions),
            limits: Limits {
                memory_bytes: keys.memory_max,
                cpu_percent: keys.cpu_max,
            },
        };
        check_whole(&program)
            .map_err(|problem| D::Error::custom(format!("the program {problem}")))?;
        Ok(Checked(program))
    }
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
fn instances<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Instances>, D::Error> {
    let wanted = "a number, such as 4, or the least and the most, such as [1, 8]";
    let instances = match Value::deserialize(from)? {
        range @ Value::Array(_) => match range.try_into::<Vec<u32>>().as_deref() {
            Ok(&[least, most]) if least <= most => Some(Instances {
                least,
                most: Some(most),
            }),
            _ => None,
        },
        one => number(one, wanted)
            .unwrap_or_default()
            .map(|least| Instances { least, most: None }),
    };
    match instances {
        None => Err(should_be(wanted)),
        Some(Instances { least, most }) if least == 0 || most.unwrap_or(least) > INSTANCES_MAX => {
            Err(should_be(&format!(
                "from 1 to {INSTANCES_MAX}; with `start = \"on-demand\"` none runs while the program is idle"
            )))
        }
        instances => Ok(instances),
    }
}

fn command<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    match Value::deserialize(from)? {
        Value::String(file) if !file.contains(' ') => Ok(vec![file]),
        words => words.try_into().map_err(|_| should_be(COMMAND)),
    }
}

fn stop_signal<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    let wanted = "the name of a signal, such as \"TERM\", \"INT\" or \"QUIT\"";
    let signal = signal_named(&scalar(from, wanted)?).ok_or_else(|| should_be(wanted))?;
    Ok(Some(signal.to_string()))
}

fn replace<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Replace>, D::Error> {
    let wanted = "\"start-first\" or \"stop-first\"";
    match word(from, wanted)?.as_str() {
        "start-first" => Ok(Some(Replace::StartFirst)),
        "stop-first" => Ok(Some(Replace::StopFirst)),
        _ => Err(should_be(wanted)),
    }
}

fn is_on_demand<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    let wanted = "\"always\" or \"on-demand\"";
    match word(from, wanted)?.as_str() {
        "always" => Ok(false),
        "on-demand" => Ok(true),
        _ => Err(should_be(wanted)),
    }
}

/// Reads one of a few words, however it is spelled.
fn word<'de, D: Deserializer<'de>>(from: D, wanted: &str) -> Result<String, D::Error> {
    let text = scalar(from, wanted)?;
    Ok(text.to_ascii_lowercase().replace([' ', '_'], "-"))
}

fn keep_versions<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    match number(from, "a number, such as 5")? {
        Some(0) => Err(should_be(
            "at least 1, because it counts the version that runs",
        )),
        versions => Ok(versions),
    }
}

fn may<'de, D: Deserializer<'de>>(from: D) -> Result<Option<May>, D::Error> {
    May::parse(texts(from)?).map(Some).map_err(D::Error::custom)
}

fn roles<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<RoleName>, D::Error> {
    let roles = texts(from)?.into_iter();
    roles
        .map(|role| RoleName::address(&role).map_err(D::Error::custom))
        .collect()
}

fn user<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    scalar(from, "the name or the id of a user").map(Some)
}

fn memory_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let wanted = "a size of at least 4M, such as \"512M\" or \"2G\"";
    match parse_bytes(&scalar(from, wanted)?) {
        Ok(bytes @ MEMORY_BYTES_MIN..) => Ok(Some(bytes)),
        _ => Err(should_be(wanted)),
    }
}

/// Reads a number of cores, or a percentage of one.
fn cpu_percent<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let wanted = "a number of cores, such as 0.5 or 2, or a share of one core, such as \"50%\"";
    let text = scalar(from, wanted)?;
    let (number, factor) = text
        .strip_suffix('%')
        .map_or((text.as_str(), 100.0), |percent| (percent, 1.0));
    match number
        .trim()
        .parse::<f64>()
        .map(|number| (number * factor).round())
    {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "it is in range"
        )]
        Ok(percent @ 1.0..=1e6) => Ok(Some(percent as u32)),
        _ => Err(should_be(wanted)),
    }
}

fn check<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Check>, D::Error> {
    let keys: CheckKeys = table(from, CHECK)?;
    let default = Check::default();
    let tests = [
        keys.request.map(Test::Request),
        keys.http,
        keys.tcp,
        keys.command,
    ];
    let mut tests = tests.into_iter().flatten();
    let test = tests.next().unwrap_or(default.test);
    if tests.next().is_some() {
        return Err(D::Error::custom(
            "a check has only one of `request`, `http`, `tcp` and `command`",
        ));
    }
    let within = keys.within.unwrap_or(match test {
        Test::Request(_) => default.within,
        _ => SERVER_ANSWERS_WITHIN,
    });
    let every = keys.every.unwrap_or(default.every);
    Ok(Some(Check {
        test,
        every,
        within,
    }))
}

fn command_test<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Test>, D::Error> {
    match command(from)? {
        words if words.is_empty() => Err(should_be(COMMAND)),
        words => Ok(Some(Test::Command(words))),
    }
}

fn tcp_test<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Test>, D::Error> {
    let wanted = "a host and a port, such as \"127.0.0.1:6379\"";
    match scalar(from, wanted)? {
        address if has_port(&address) => Ok(Some(Test::Tcp(address))),
        _ => Err(should_be(wanted)),
    }
}

fn http_test<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Test>, D::Error> {
    let wanted = "a URL without spaces or a user, such as \"http://127.0.0.1:8000/health\"";
    let url = parse_url(&text::<String, D>(from)?).ok_or_else(|| should_be(wanted))?;
    let (Some(authority), Some(path)) = (url.authority(), url.path_and_query()) else {
        return Err(should_be(wanted));
    };
    let address = if authority == authority.host() {
        format!("{authority}:80")
    } else {
        authority.to_string()
    };
    match url.scheme_str() {
        Some("http") if has_port(&address) && !address.contains('@') => {
            let path = path.to_string();
            Ok(Some(Test::Http { address, path }))
        }
        Some("https") => Err(D::Error::custom(
            "a check does not speak HTTPS: use http://, or command = [\"curl\", \"-f\", \"URL\"]",
        )),
        _ => Err(should_be(wanted)),
    }
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        let is_host = !host.is_empty() && (!host.contains(':') || host.ends_with(']'));
        is_host && port.parse::<u16>().is_ok()
    })
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let begins_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
        if begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
            Ok(Name(name))
        } else {
            Err(format!(
                "the name {name:?} should begin with a letter or digit, and have up to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"
            ))
        }
    }
}

const PROGRAM: &str = "a table with the program's name, such as [program.resize]";
const CHECK: &str = "a table, such as { request = \"ping\", every = \"10s\", within = \"1s\" } or { http = \"http://127.0.0.1:8000/health\" }";
const COMMAND: &str = "a list of the file and its arguments, such as [\"/opt/resize\", \"--fast\"]; for a line of the shell, [\"sh\", \"-c\", \"..\"]";
/// The default of `within` for a check that is no request.
const SERVER_ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// Below this, no process even starts.
const MEMORY_BYTES_MIN: u64 = 4 << 20;
const INSTANCES_MAX: u32 = 256;
const NAME_BYTES_MAX: usize = 63;
