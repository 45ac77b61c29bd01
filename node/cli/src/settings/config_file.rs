//! The configuration file: TOML, with the names of the flags as keys.
//!
//! `.ci/reference` copies the comment above each key into the manual: an example value, then the meaning.
//! A key without a comment gets the help of its flag.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rolecast_host::{Operator, Program, check_order, default_socket, find_socket};
use rolecast_usage::units::parse_bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::settings::config_programs::programs;
use crate::settings::config_text::{decode, keys_of, syntax_problem, value_problem};
use crate::settings::config_values::{
    expecting, number, parsed, should_be, text, texts, texts_by_key,
};
use crate::settings::elector_number::ElectorNumber;
use crate::settings::http::HttpOptions;
use crate::settings::memory_limit;
use crate::settings::node_options::MeshProfile;
use crate::settings::store_options::StoreOptions;
use crate::settings::trust::{CertificateFiles, TrustFiles};
use crate::terminal::failure::Failure;

/// What a configuration file says; everything may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ConfigFile {
    #[serde(deserialize_with = "text")]
    pub(crate) advertise: Option<String>,
    /// `"PATH"`: The Unix socket through which local processes join without a seed or a secret.
    /// A node with programs has such a socket even without this key, at the default path.
    #[serde(deserialize_with = "text")]
    pub(crate) attach: Option<PathBuf>,
    /// `["deploy"]`: The users who may attach, besides root, the node's user and the users of its programs.
    #[serde(deserialize_with = "texts")]
    pub(crate) attach_users: Vec<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) ca: Option<PathBuf>,
    #[serde(deserialize_with = "text")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(deserialize_with = "text")]
    pub(crate) credential: Option<PathBuf>,
    #[serde(deserialize_with = "elector")]
    pub(crate) elector: Option<ElectorNumber>,
    #[serde(deserialize_with = "text")]
    pub(crate) host: Option<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) http: Option<String>,
    /// `["https://shop.example.com"]`: The origins whose web pages may use the API. Needs a token.
    #[serde(deserialize_with = "texts")]
    pub(crate) http_allow_origin: Vec<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) http_cert: Option<PathBuf>,
    /// `true`: Allow administration over HTTP, such as changing programs, when `http` is not a loopback address.
    /// Clients still need the token from `http-token-file`. [default: false]
    pub(crate) http_control: bool,
    #[serde(deserialize_with = "text")]
    pub(crate) http_key: Option<PathBuf>,
    #[serde(deserialize_with = "text")]
    pub(crate) http_public_url: Option<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) http_token_file: Option<PathBuf>,
    #[serde(deserialize_with = "text")]
    pub(crate) http_tokens: Option<PathBuf>,
    #[serde(deserialize_with = "instance")]
    pub(crate) instance: Option<u32>,
    #[serde(deserialize_with = "text")]
    pub(crate) key: Option<PathBuf>,
    /// `{ rack = "7" }`: Labels of this node, which all nodes can see.
    #[serde(deserialize_with = "texts_by_key")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "links_max")]
    pub(crate) links_max: Option<usize>,
    /// `"HOST:PORT"`: The UDP address on which the node listens; port 0 picks a free port.
    /// [default: 0.0.0.0:7400, or [::]:7400 if a seed is IPv6 or does not resolve yet]
    #[serde(deserialize_with = "text")]
    pub(crate) listen: Option<String>,
    #[serde(deserialize_with = "memory_max")]
    pub(crate) memory_max: Option<u64>,
    /// `["PUBLIC KEY"]`: The keys, from `rolecast operator new`, whose owners may change this node's programs from other machines.
    #[serde(deserialize_with = "operators")]
    pub(crate) operators: Vec<Operator>,
    #[serde(deserialize_with = "profile")]
    pub(crate) profile: Option<MeshProfile>,
    /// `[program.NAME]`: One table for each program that the node supervises.
    #[serde(rename = "program", deserialize_with = "programs")]
    pub(crate) programs: BTreeMap<String, Program>,
    /// `["db:master"]`: Roles that the node holds itself. It prints the messages sent to them.
    #[serde(deserialize_with = "texts")]
    pub(crate) roles: Vec<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) secret_file: Option<PathBuf>,
    /// `["HOST:PORT"]`: The addresses of nodes through which this node joins the mesh.
    #[serde(deserialize_with = "texts")]
    pub(crate) seeds: Vec<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) service: Option<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) site: Option<String>,
    #[serde(deserialize_with = "text")]
    pub(crate) state_dir: Option<PathBuf>,
    #[serde(deserialize_with = "text")]
    pub(crate) store: Option<PathBuf>,
    #[serde(deserialize_with = "store_max")]
    pub(crate) store_max: Option<u64>,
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
        for relative in [
            &mut file.attach,
            &mut file.ca,
            &mut file.cert,
            &mut file.credential,
            &mut file.http_cert,
            &mut file.http_key,
            &mut file.http_token_file,
            &mut file.http_tokens,
            &mut file.key,
            &mut file.secret_file,
            &mut file.state_dir,
            &mut file.store,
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

    /// The files with which the node proves that it belongs to the mesh.
    pub(crate) fn trust_files(&self) -> TrustFiles {
        TrustFiles {
            secret_file: self.secret_file.clone(),
            credential: self.credential.clone(),
            certificates: CertificateFiles {
                ca: self.ca.clone(),
                cert: self.cert.clone(),
                key: self.key.clone(),
            },
        }
    }

    pub(crate) fn http_options(&self) -> HttpOptions {
        HttpOptions {
            address: self.http.clone(),
            token_file: self.http_token_file.clone(),
            tokens: self.http_tokens.clone(),
            cert: self.http_cert.clone(),
            key: self.http_key.clone(),
            public_url: self.http_public_url.clone(),
            allowed_origins: self.http_allow_origin.clone(),
            control: self.http_control,
        }
    }

    pub(crate) fn store_options(&self) -> StoreOptions {
        StoreOptions {
            dir: self.store.clone(),
            bytes_max: self.store_max,
        }
    }

    /// Reads the text of a file; an error is the end of a sentence.
    fn parse(text: &str) -> Result<Self, String> {
        let mut table = DeTable::parse(text).map_err(|error| syntax_problem(text, &error))?;
        quote_values(text, table.get_mut().get_mut("labels"));
        for program in values_of(table.get_mut().get_mut("program")) {
            if let DeValue::Table(keys) = program.get_mut() {
                quote_values(text, keys.get_mut("env"));
            }
        }
        let file = ConfigFile::deserialize(toml::Deserializer::from(table))
            .map_err(|error| value_problem(text, &error, &keys_of::<ConfigFile>()))?;
        check_order(&file.programs)?;
        Ok(file)
    }
}

/// Turns the plain values of a table into texts as they are written, because the version 1.10 is not 1.1.
fn quote_values<'a>(text: &'a str, table: Option<&mut Spanned<DeValue<'a>>>) {
    for value in values_of(table) {
        let kind = value.get_ref();
        if !(kind.is_str() || kind.is_array() || kind.is_table()) {
            *value.get_mut() = DeValue::String(text[value.span()].into());
        }
    }
}

/// The values of a table, if it is one.
fn values_of<'a, 't>(
    table: Option<&'t mut Spanned<DeValue<'a>>>,
) -> Vec<&'t mut Spanned<DeValue<'a>>> {
    match table.map(Spanned::get_mut) {
        Some(DeValue::Table(table)) => table.iter_mut().map(|(_, value)| value).collect(),
        _ => Vec::new(),
    }
}

fn elector<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ElectorNumber>, D::Error> {
    let wanted = "a text such as \"2/3\", which is the second of three";
    let text: String = expecting(from, wanted)?;
    text.parse().map(Some).map_err(D::Error::custom)
}

fn instance<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    number(from, "a number, such as 1")
}

fn links_max<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    match number(from, "a number, such as 64")? {
        Some(0) => Err(should_be("at least 1")),
        links_max => Ok(links_max),
    }
}

fn memory_max<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    parsed(from, "a size, such as \"1G\"", memory_limit::parse)
}

fn operators<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Operator>, D::Error> {
    let keys = texts(from)?.into_iter();
    keys.map(|key| key.parse().map_err(D::Error::custom))
        .collect()
}

fn profile<'de, D: Deserializer<'de>>(from: D) -> Result<Option<MeshProfile>, D::Error> {
    expecting(from, "\"lan\", \"wan\", \"local\" or \"fast\"")
}

fn store_max<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    parsed(from, "a size, such as \"10G\"", parse_bytes)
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
        assert!(keys_of::<ConfigFile>().iter().eq(written.keys()));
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
        let file = ConfigFile::parse("[program.a]\ncommand = 'a'\nenv.VERSION = 1.10").unwrap();
        assert_eq!(file.programs["a"].env["VERSION"], "1.10");
    }

    #[test]
    fn the_url_of_a_check_is_split_into_an_address_and_a_path() {
        for (url, address, path) in [
            ("http://127.0.0.1:8000/health", "127.0.0.1:8000", "/health"),
            ("localhost", "localhost:80", "/"),
            ("[::1]/a?b=c", "[::1]:80", "/a?b=c"),
            ("http://a:1?b", "a:1", "/?b"),
        ] {
            let text = format!("[program.a]\ncommand = 'a'\ncheck.http = '{url}'");
            let check = ConfigFile::parse(&text).unwrap().programs["a"]
                .check
                .clone();
            let expected = rolecast_host::Test::Http {
                address: address.to_owned(),
                path: path.to_owned(),
            };
            assert_eq!(check.unwrap().test, expected);
        }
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
                "site = \"ams\"\n\nlisten = 7400\ninstance = 1",
                "line 3: `listen` should be a text",
            ),
            ("labels = 7", "line 1: `labels` should be a table"),
            (
                "labels = { rack = [7] }",
                "`labels` should be a table of texts, numbers, true or false",
            ),
            (
                "profile = \"moon\"",
                "`profile` should be \"lan\", \"wan\", \"local\" or \"fast\"",
            ),
            ("elector = 2", "`elector` should be a text such as \"2/3\""),
            ("elector = \"2\"", "`elector`: an elector is SEAT/SEATS"),
            ("[program]\ncommand = ['sleep']", "such as [program.resize]"),
            (
                "[program.a]\ncheck = ['true']",
                "line 2: `check`: invalid type: sequence, expected a table",
            ),
            (
                "[program.a]\ncommand = 'a'\n[program.b]\nroles = []",
                "line 3: the program `b` needs a `command`",
            ),
            (
                "[program.a]\nstore = 'a'",
                "line 2: `store` is a key of the node",
            ),
            (
                "[program.a.check]\nevry = 1",
                "line 2: the key `evry` is unknown; did you mean `every`?",
            ),
            ("[program.a.check]\nhttp = 'a:b'", "`http` should be a URL"),
            (
                "[program.a.check]\nhttp = 'me@a:1'",
                "`http` should be a URL",
            ),
            (
                "[program.a.check]\nhttp = 'ftp://a'",
                "`http` should be a URL",
            ),
            ("site = \"ams\"\nlisten =", "line 2 is not TOML"),
        ] {
            let problem = ConfigFile::parse(text).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
