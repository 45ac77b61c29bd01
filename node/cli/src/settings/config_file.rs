//! The configuration file: TOML, with the names of the flags as keys.
//!
//! `.ci/reference` copies the comment above each key into the manual: an example value, then the meaning.
//! A key without a comment gets the help of its flag.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use rolecast_host::{Program, check_order, default_socket, find_socket};
use rolecast_usage::units::parse_bytes;
use serde::de::{DeserializeOwned, IntoDeserializer as _};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use crate::settings::config_programs::programs;
use crate::settings::config_text::{decode, line_at, syntax_problem};
use crate::settings::elector_number::ElectorNumber;
use crate::settings::http::HttpOptions;
use crate::settings::memory_limit;
use crate::settings::node_options::MeshProfile;
use crate::settings::store_options::{StoreOptions, parse_format};
use crate::settings::trust::TrustFiles;
use crate::terminal::failure::Failure;
use crate::terminal::nearest::nearest;

/// What a configuration file says; everything may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConfigFile {
    /// Where the node listens.
    pub(crate) listen: Option<String>,
    /// Where others dial it.
    pub(crate) advertise: Option<String>,
    /// Where some other node may be found.
    pub(crate) seeds: Vec<String>,
    /// The file with the mesh secret, or the files of a certificate.
    pub(crate) trust: TrustFiles,
    /// The place the node is in.
    pub(crate) site: Option<String>,
    /// The machine it runs on.
    pub(crate) host: Option<String>,
    /// The node's own kind.
    pub(crate) service: Option<String>,
    /// Which of its kind it is.
    pub(crate) instance: Option<u32>,
    /// Free key-value pairs.
    pub(crate) labels: BTreeMap<String, String>,
    /// Where the node's key and epoch are kept.
    pub(crate) state_dir: Option<PathBuf>,
    /// How patient failure detection is.
    pub(crate) profile: Option<MeshProfile>,
    /// Of more idle links than this, the longest idle ones are closed.
    pub(crate) links_max: Option<usize>,
    /// The limit on the node's memory.
    pub(crate) memory_max: Option<u64>,
    /// Which elector `rolecast node` is.
    pub(crate) elector: Option<ElectorNumber>,
    /// Where that elector keeps messages, and how many.
    pub(crate) store: StoreOptions,
    /// The roles that `rolecast node` holds.
    pub(crate) roles: Vec<String>,
    /// How `rolecast node` serves HTTP.
    pub(crate) http: HttpOptions,
    /// The socket at which processes attach.
    pub(crate) attach: Option<PathBuf>,
    /// Further users that may attach.
    pub(crate) attach_users: Vec<String>,
    /// Who may change programs from other machines.
    pub(crate) operators: Vec<rolecast_host::Operator>,
    /// The programs that `rolecast node` runs.
    pub(crate) programs: BTreeMap<String, Program>,
}

impl ConfigFile {
    /// Reads a file; paths in it are relative to the directory it lies in.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let shown = path.display();
        let bytes = read_bytes(path).map_err(|error| {
            Failure::usage(format!(
                "the configuration file {shown} cannot be read: {error}; name another one with --config, or leave it out"
            ))
        })?;
        let parsed = decode(bytes).and_then(|text| ConfigFile::parse(&text));
        let mut file = parsed.map_err(|problem| {
            Failure::usage(format!("in the configuration file {shown}, {problem}"))
        })?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let certificates = &mut file.trust.certificates;
        for relative in [
            &mut file.trust.secret_file,
            &mut file.trust.credential,
            &mut file.http.tokens,
            &mut certificates.ca,
            &mut certificates.cert,
            &mut certificates.key,
            &mut file.state_dir,
            &mut file.store.dir,
            &mut file.http.token_file,
            &mut file.http.cert,
            &mut file.http.key,
            &mut file.attach,
        ] {
            *relative = relative.take().map(|path| directory.join(path));
        }
        Ok(file)
    }

    /// The socket of the daemon, if the file describes one: it has `attach` or a program.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        let usual = || (!self.programs.is_empty()).then(default_socket);
        self.attach.clone().or_else(usual)
    }

    /// Where a command looks for that daemon, which may run as another user.
    pub(crate) fn running_socket(&self) -> Option<PathBuf> {
        let usual = || find_socket().filter(|_| !self.programs.is_empty());
        self.attach.clone().or_else(usual)
    }

    /// Where the daemon of a file with mistakes probably listens.
    pub(crate) fn guess_socket(path: &Path) -> Option<PathBuf> {
        let text = decode(read_bytes(path).ok()?).ok()?;
        let (table, _mistakes) = DeTable::parse_recoverable(&text);
        let Some(attach) = table.get_ref().get("attach") else {
            return find_socket();
        };
        Some(path.parent()?.join(attach.get_ref().as_str()?))
    }

    /// Reads the text of a file; an error is the end of a sentence.
    fn parse(text: &str) -> Result<Self, String> {
        let table = DeTable::parse(text).map_err(|error| syntax_problem(text, &error))?;
        let mut entries: Vec<_> = table.into_inner().into_iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        let mut file = ConfigFile::default();
        for (key, value) in entries {
            let name: &str = key.get_ref();
            let here = |problem| (key.span().start, problem);
            let set = match name {
                // `{ rack = "7" }`: Labels of this node, which all nodes can see.
                "labels" => texts_by_key(text, value, LABELS_NO_TABLE, "label")
                    .map(|labels| file.labels = labels)
                    .map_err(here),
                // `[program.NAME]`: One table for each program that the node supervises.
                "program" => programs(text, value).map(|programs| file.programs = programs),
                _ => file.set(name, value).map_err(here),
            };
            set.map_err(|(at, problem)| format!("line {}: {problem}", line_at(text, at)))?;
        }
        check_order(&file.programs)?;
        Ok(file)
    }

    fn set(&mut self, key: &str, value: Value<'_>) -> Result<(), String> {
        match key {
            // `"HOST:PORT"`: The UDP address on which the node listens; port 0 picks a free port.
            // [default: 0.0.0.0:7400, or [::]:7400 if a seed is IPv6 or does not resolve yet]
            "listen" => self.listen = Some(typed(key, value, TEXT)?),
            "advertise" => self.advertise = Some(typed(key, value, TEXT)?),
            // `["HOST:PORT"]`: The addresses of nodes through which this node joins the mesh.
            "seeds" => self.seeds = typed(key, value, TEXTS)?,
            "ca" => self.trust.certificates.ca = Some(typed(key, value, TEXT)?),
            "cert" => self.trust.certificates.cert = Some(typed(key, value, TEXT)?),
            "key" => self.trust.certificates.key = Some(typed(key, value, TEXT)?),
            "secret-file" => self.trust.secret_file = Some(typed(key, value, TEXT)?),
            "credential" => self.trust.credential = Some(typed(key, value, TEXT)?),
            "http-tokens" => self.http.tokens = Some(typed(key, value, TEXT)?),
            "site" => self.site = Some(typed(key, value, TEXT)?),
            "host" => self.host = Some(typed(key, value, TEXT)?),
            "service" => self.service = Some(typed(key, value, TEXT)?),
            "instance" => self.instance = Some(number(key, value, "a number, such as 1")?),
            "state-dir" => self.state_dir = Some(typed(key, value, TEXT)?),
            "profile" => self.profile = Some(typed(key, value, PROFILES)?),
            "links-max" => match number(key, value, "a number, such as 64")? {
                0 => return Err("`links-max` should be at least 1".to_owned()),
                links_max => self.links_max = Some(links_max),
            },
            "elector" => {
                let text: String = typed(key, value, ELECTOR)?;
                let number = text.parse();
                self.elector = Some(number.map_err(|problem| format!("`{key}`: {problem}"))?);
            }
            "store" => self.store.dir = Some(typed(key, value, TEXT)?),
            "store-format" => {
                let number: i64 = typed(key, value, "a number, such as 2")?;
                let format = parse_format(&number.to_string());
                self.store.format = Some(format.map_err(|problem| format!("`{key}`: {problem}"))?);
            }
            "store-max" => self.store.bytes_max = Some(size(key, value, parse_bytes)?),
            "memory-max" => self.memory_max = Some(size(key, value, memory_limit::parse)?),
            // `["db:master"]`: Roles that the node holds itself. It prints the messages sent to them.
            "roles" => self.roles = typed(key, value, TEXTS)?,
            "http" => self.http.address = Some(typed(key, value, TEXT)?),
            "http-token-file" => self.http.token_file = Some(typed(key, value, TEXT)?),
            // `["https://shop.example.com"]`: The origins whose web pages may use the API. Needs a token.
            "http-allow-origin" => self.http.allowed_origins = typed(key, value, TEXTS)?,
            "http-cert" => self.http.cert = Some(typed(key, value, TEXT)?),
            "http-key" => self.http.key = Some(typed(key, value, TEXT)?),
            "http-public-url" => self.http.public_url = Some(typed(key, value, TEXT)?),
            // `true`: Allow administration over HTTP, such as changing programs, when `http` is not a loopback address.
            // Clients still need the token from `http-token-file`. [default: false]
            "http-control" => self.http.control = typed(key, value, "true or false")?,
            // `"PATH"`: The Unix socket through which local processes join without a seed or a secret.
            // A node with programs has such a socket even without this key, at the default path.
            "attach" => self.attach = Some(typed(key, value, TEXT)?),
            // `["deploy"]`: The users who may attach, besides root, the node's user and the users of its programs.
            "attach-users" => self.attach_users = typed(key, value, TEXTS)?,
            // `["PUBLIC KEY"]`: The keys, from `rolecast operator new`, whose owners may change this node's programs from other machines.
            "operators" => {
                let keys = typed::<Vec<String>>(key, value, TEXTS)?;
                let keys: Result<_, _> = keys.iter().map(|key| key.parse()).collect();
                self.operators = keys.map_err(|problem| format!("`{key}`: {problem}"))?;
            }
            unknown => return Err(unknown_key(unknown, KEYS)),
        }
        Ok(())
    }
}

/// A value, and where in the text it is.
pub(crate) type Value<'a> = Spanned<DeValue<'a>>;

pub(crate) fn typed<T: DeserializeOwned>(
    key: &str,
    value: Value<'_>,
    wanted: &str,
) -> Result<T, String> {
    T::deserialize(value.into_deserializer()).map_err(|_| format!("`{key}` should be {wanted}"))
}

/// A number, which some write in quotation marks like everything else.
pub(crate) fn number<T: DeserializeOwned + FromStr>(
    key: &str,
    value: Value<'_>,
    wanted: &str,
) -> Result<T, String> {
    let quoted = value.get_ref().as_str();
    match quoted.and_then(|text| text.trim().parse().ok()) {
        Some(number) => Ok(number),
        None => typed(key, value, wanted),
    }
}

/// A table of texts, so that a number is one as it is written: 1.10 is not 1.1.
///
/// `no_table` is the problem if the value is no table, and `entry` what an entry is called.
pub(crate) fn texts_by_key(
    text: &str,
    table: Value<'_>,
    no_table: &str,
    entry: &str,
) -> Result<BTreeMap<String, String>, String> {
    let DeValue::Table(table) = table.into_inner() else {
        return Err(no_table.to_owned());
    };
    let label = |(key, value): (Spanned<DeString<'_>>, Value<'_>)| {
        let key = key.into_inner().into_owned();
        let written = text.get(value.span()).unwrap_or_default().to_owned();
        match value.into_inner() {
            DeValue::String(text) => Ok((key, text.into_owned())),
            DeValue::Array(_) | DeValue::Table(_) => Err(format!(
                "the {entry} `{key}` should be a text, a number, true or false"
            )),
            _ => Ok((key, written)),
        }
    };
    table.into_iter().map(label).collect()
}

pub(crate) fn unknown_key<const N: usize>(key: &str, keys: [&'static str; N]) -> String {
    let like_a_flag = key.replace('_', "-");
    match nearest(&like_a_flag, keys) {
        Some(intended) => format!("the key `{key}` is unknown; did you mean `{intended}`?"),
        None => format!(
            "the key `{key}` is unknown; the keys are {}",
            keys.join(", ")
        ),
    }
}

const LABELS_NO_TABLE: &str = "`labels` should be a table, such as { rack = \"7\" }";
const ELECTOR: &str = "a text such as \"2/3\", which is the second of three";
pub(crate) const TEXT: &str = "a text in quotation marks";
const PROFILES: &str = "\"lan\", \"wan\", \"local\" or \"fast\"";
pub(crate) const TEXTS: &str = "a list of texts, such as [\"a\", \"b\"]";

/// Every key, for suggestions.
pub(crate) const KEYS: [&str; 34] = [
    "advertise",
    "attach",
    "attach-users",
    "ca",
    "cert",
    "credential",
    "elector",
    "host",
    "http",
    "http-allow-origin",
    "http-cert",
    "http-control",
    "http-key",
    "http-public-url",
    "http-token-file",
    "http-tokens",
    "instance",
    "key",
    "labels",
    "links-max",
    "listen",
    "memory-max",
    "operators",
    "profile",
    "program",
    "roles",
    "secret-file",
    "seeds",
    "service",
    "site",
    "state-dir",
    "store",
    "store-format",
    "store-max",
];

/// Reads a size, which is a text with a unit, or a number of bytes.
fn size(
    key: &str,
    value: Value<'_>,
    parse: fn(&str) -> Result<u64, String>,
) -> Result<u64, String> {
    let text = match value.get_ref().as_str() {
        Some(text) => text.to_owned(),
        None => typed::<u64>(key, value, "a size, such as \"10G\"")?.to_string(),
    };
    parse(&text).map_err(|problem| format!("`{key}`: {problem}"))
}

/// Reads a file that is not longer than a configuration can be.
fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    file.take(CONFIG_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > CONFIG_BYTES_MAX {
        let why = format!("it has more than {CONFIG_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// A longer file is no configuration.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_known() {
        let text = r#"
            listen = "127.0.0.1:7400"
            advertise = "10.0.0.1:7400"
            seeds = ["10.0.0.2:7400"]
            secret-file = "mesh.secret"
            credential = "shop.credential"
            http-tokens = "tokens.toml"
            ca = "ca.pem"
            cert = "node.pem"
            key = "node.key"
            site = "ams"
            host = "rack-7"
            service = "db"
            instance = 2
            labels = { rack = "7" }
            state-dir = "state"
            profile = "wan"
            links-max = 64
            memory-max = "1G"
            elector = "2/3"
            store = "store"
            store-format = 2
            store-max = "10G"
            roles = ["db:master"]
            http = "127.0.0.1:7480"
            http-token-file = "http.token"
            http-cert = "http.pem"
            http-key = "http.key"
            http-public-url = "https://ops.example.com/mesh/"
            http-allow-origin = ["https://shop.example.com"]
            http-control = false
            attach = "host.sock"
            attach-users = ["www-data"]
            operators = ["d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"]
            program.resize.command = ["resize"]
        "#;
        let file = ConfigFile::parse(text).unwrap();
        assert_eq!(file.instance, Some(2));
        assert_eq!(file.profile, Some(MeshProfile::Wan));
        assert_eq!(file.links_max, Some(64));
        assert_eq!(file.memory_max, Some(1 << 30));
        assert_eq!(file.elector.map(|n| (n.seat, n.seats)), Some((2, 3)));
        let written: toml::Table = text.parse().unwrap();
        assert!(KEYS.into_iter().eq(written.keys().map(String::as_str)));
    }

    #[test]
    fn numbers_may_be_in_quotation_marks() {
        let file = ConfigFile::parse("instance = \"2\"\nlinks-max = \" 64\"").unwrap();
        assert_eq!((file.instance, file.links_max), (Some(2), Some(64)));
        let problem = ConfigFile::parse("instance = \"two\"").unwrap_err();
        assert!(
            problem.contains("`instance` should be a number"),
            "{problem}"
        );
    }

    #[test]
    fn labels_are_text_as_it_is_written() {
        let text = "labels = { rack = 7, version = 1.10, gpu = true, row = \"b\" }";
        let file = ConfigFile::parse(text).unwrap();
        let labels: Vec<(&str, &str)> = file
            .labels
            .iter()
            .map(|(key, value)| (&key[..], &value[..]))
            .collect();
        assert_eq!(
            labels,
            [
                ("gpu", "true"),
                ("rack", "7"),
                ("row", "b"),
                ("version", "1.10")
            ]
        );
        let file = ConfigFile::parse("\u{feff}[labels]\r\nrack = 7\r\n").unwrap();
        assert_eq!(file.labels["rack"], "7");
    }

    #[test]
    fn problems_are_named() {
        for (text, part) in [
            (
                "sseds = []",
                "the key `sseds` is unknown; did you mean `seeds`?",
            ),
            ("secret_file = \"x\"", "did you mean `secret-file`?"),
            (
                "secret = \"x\"",
                "the key `secret` is unknown; the keys are advertise,",
            ),
            (
                "seeds = \"10.0.0.1:7400\"",
                "`seeds` should be a list of texts",
            ),
            ("instance = -1", "`instance` should be a number"),
            (
                "site = \"ams\"\n\nlisten = 7400\ninstance = -1",
                "line 3: `listen` should be a text",
            ),
            ("labels = 7", "line 1: `labels` should be a table"),
            (
                "labels = { rack = [7] }",
                "the label `rack` should be a text, a number, true or false",
            ),
            (
                "profile = \"moon\"",
                "`profile` should be \"lan\", \"wan\", \"local\" or \"fast\"",
            ),
            ("elector = 2", "`elector` should be a text such as \"2/3\""),
            ("elector = \"2\"", "`elector`: an elector is SEAT/SEATS"),
            ("site = \"ams\"\nlisten =", "line 2 is not TOML"),
        ] {
            let problem = ConfigFile::parse(text).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
