//! The options of every command that joins a mesh, and how flags, environment and configuration file make one node of them.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use rolecast::internal::NodeBuilderExt as _;
use rolecast::{Limits, Node, NodeBuilder, Profile, StartError};
use rolecast_host::{Mesh, find_socket};
use serde::Deserialize;

use crate::settings::client_url::{self, URL_VARIABLE, UrlCheck};
use crate::settings::config_file::ConfigFile;
use crate::settings::daemon_config::DaemonConfig;
use crate::settings::elector_number::ElectorNumber;
use crate::settings::http::HttpOptions;
use crate::settings::memory_limit;
use crate::settings::secret_source::{SECRET_FILE_VARIABLE, SECRET_VARIABLE};
use crate::settings::store_options::StoreOptions;
use crate::settings::trust::CREDENTIAL_FILE_VARIABLE;
use crate::settings::trust::{CertificateFiles, Trust, TrustFiles};
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// Options of every command that joins a mesh.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Joining the mesh")]
pub(crate) struct NodeOptions {
    /// The address of any node of the mesh. Can be repeated [env: ROLECAST_SEED, comma-separated]
    #[arg(long = "seed", value_name = "HOST:PORT", value_delimiter = ',')]
    seeds: Vec<String>,
    /// The file with the mesh secret, from `rolecast secret new` [env: ROLECAST_SECRET_FILE, or the secret itself in ROLECAST_SECRET]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Join with limited rights instead of the secret, using a file from `rolecast credential new` [env: ROLECAST_CREDENTIAL_FILE]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["secret_file", "ca", "cert", "key"])]
    credential: Option<PathBuf>,
    #[command(flatten)]
    certificates: CertificateFiles,
    /// A TOML configuration file, whose keys `rolecast node --help` lists. Flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The address to listen on; port 0 picks a free port [default: a free port; for `node`, 0.0.0.0:7400, or [::]:7400 if a seed is IPv6 or does not resolve yet]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The address that other nodes dial, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The site that this process reports as its own, such as ams
    #[arg(long)]
    site: Option<String>,
    /// The machine name that this process reports as its own, such as rack-7
    #[arg(long)]
    host: Option<String>,
    /// This node's service, such as db
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// This node's instance number within its service on this machine
    #[arg(long, value_name = "N")]
    instance: Option<u32>,
    /// A label that all nodes can see. Can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Store the node's key and epoch here, so that it keeps its identity across restarts
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// The failure detection profile, the same on all nodes: lan, wan, local (one machine) or fast (a few nodes; detects a crash in two seconds) [default: lan]
    #[arg(long, value_enum, hide_possible_values = true)]
    profile: Option<MeshProfile>,
    /// When the node has more idle links than this, close those that have been idle longest. They reopen on demand [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    links_max: Option<usize>,
    /// Keep the memory of this process below this size, such as 512M or 2G. Near it, senders wait and new work is refused [default: the limit of its cgroup, if it has one]
    #[arg(long, value_name = "SIZE", value_parser = memory_limit::parse)]
    memory_max: Option<u64>,
}

/// How patient failure detection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MeshProfile {
    /// Nodes in one data centre; detects a crash in seconds
    Lan,
    /// Nodes far apart
    Wan,
    /// Nodes on one machine
    Local,
    /// A few nodes close to each other; detects a crash in two seconds
    Fast,
}

/// What a command's node is to the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The node that the configuration file describes.
    Daemon,
    /// A node beside it, with an address and identity of its own, which takes the file's node for a seed.
    Companion(&'static str),
    /// As a companion, and of no use without a mesh to join.
    Visitor(&'static str),
    /// A visitor that deletes something for good, and so must be sure of its mesh.
    Deleter(&'static str),
}

impl Part {
    /// The part of a command of which only some actions delete.
    pub(crate) fn visitor(command: &'static str, deletes: bool) -> Self {
        if deletes {
            Part::Deleter(command)
        } else {
            Part::Visitor(command)
        }
    }
}

/// A node that can be started.
#[derive(Debug)]
pub(crate) struct Settings {
    builder: NodeBuilder,
    limits: Limits,
    /// Where the mesh may be found.
    pub(crate) seeds: Vec<String>,
    /// How the node proves that it belongs to the mesh.
    pub(crate) trust: Trust,
    /// The roles named in the configuration file.
    pub(crate) roles: Vec<String>,
    /// Where the node listens, if that was asked for.
    pub(crate) listen: Option<String>,
    /// Which elector the node is, if it is one.
    pub(crate) elector: Option<ElectorNumber>,
    /// Where it keeps messages, if it is a keeper.
    pub(crate) store: StoreOptions,
    /// How it serves HTTP, as the configuration file says.
    pub(crate) http: HttpOptions,
    profile: MeshProfile,
    /// What a command that deletes has to check once it has joined.
    pub(crate) url_check: UrlCheck,
    /// Whether the configuration file describes a daemon.
    has_socket: bool,
}

impl NodeOptions {
    /// The options of a command that only has to get into the mesh.
    pub(crate) fn to_visit(
        seeds: Vec<String>,
        secret_file: Option<PathBuf>,
        certificates: CertificateFiles,
        config: Option<PathBuf>,
        profile: Option<MeshProfile>,
    ) -> Self {
        NodeOptions {
            seeds,
            secret_file,
            certificates,
            config,
            profile,
            ..NodeOptions::default()
        }
    }

    /// The options of a node that is a mesh of its own.
    pub(crate) fn alone(listen: String, secret_file: PathBuf, state_dir: PathBuf) -> Self {
        NodeOptions {
            listen: Some(listen),
            secret_file: Some(secret_file),
            state_dir: Some(state_dir),
            host: host_name(),
            ..NodeOptions::default()
        }
    }

    /// The node that the flags describe, whatever mesh the environment names.
    pub(crate) fn settings_from_flags(&self, output: &Output) -> Result<Settings, Failure> {
        self.settings_with(ConfigFile::default(), Part::Daemon, |_| None, output)
    }

    /// Joins flags, environment and configuration file; whatever can be checked before anything runs is checked here.
    pub(crate) fn settings(&self, part: Part, output: &Output) -> Result<Settings, Failure> {
        let file = match &self.config {
            Some(path) => ConfigFile::read(path)?,
            None => ConfigFile::default(),
        };
        let Some(socket) = self.daemon_socket(&file, part) else {
            let mut settings =
                self.settings_with(file, part, |name| std::env::var(name).ok(), output)?;
            if matches!(part, Part::Deleter(_)) && !self.names_mesh() {
                settings.url_check = UrlCheck::of_environment();
            }
            return Ok(settings);
        };
        if self.config.is_none() {
            match part {
                Part::Deleter(_) => client_url::refuse_if_elsewhere(&socket)?,
                _ => client_url::warn_if_elsewhere(&socket, output),
            }
        }
        let seeds = vec![format!("the daemon at {}", socket.display())];
        let trust = if self.certificates.is_any() {
            self.choose_trust(&file, part, |_| None)?
        } else {
            Trust::Daemon(socket.clone())
        };
        let mut settings = self.assemble(file, part, Vec::new(), trust, output)?;
        settings.builder = settings.builder.attach_to(socket);
        if matches!(part, Part::Companion(_)) && std::env::var_os("ROLECAST_PROGRAM").is_some() {
            // The daemon names the service after its program, unless a flag does.
            let name = self.service.clone().unwrap_or_default();
            settings.builder = settings.builder.service(name, self.instance.unwrap_or(0));
        }
        Ok(Settings { seeds, ..settings })
    }

    /// Whether flags say which mesh to join, so that another command needs them too.
    pub(crate) fn names_mesh(&self) -> bool {
        !self.seeds.is_empty() || self.config.is_some()
    }

    pub(crate) fn config_path(&self) -> Option<&Path> {
        self.config.as_deref()
    }

    /// The daemon that this node describes, if its configuration file has `attach` or a program.
    pub(crate) fn daemon(&self, settings: &Settings) -> Result<Option<DaemonConfig>, Failure> {
        let file = self.config.as_deref().filter(|_| settings.has_socket);
        file.map(|file| DaemonConfig::of(file, self.state_dir.as_deref()))
            .transpose()
    }

    /// The socket to attach at, if neither flags nor environment name a seed or a secret.
    fn daemon_socket(&self, file: &ConfigFile, part: Part) -> Option<PathBuf> {
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let by_flags =
            !self.seeds.is_empty() || self.secret_file.is_some() || self.credential.is_some();
        if part == Part::Daemon
            || by_flags
            || [
                SEED_VARIABLE,
                SECRET_VARIABLE,
                SECRET_FILE_VARIABLE,
                CREDENTIAL_FILE_VARIABLE,
            ]
            .iter()
            .any(is_set)
        {
            return None;
        }
        match self.config {
            // Without a daemon, the file's seeds and secret lead into the mesh.
            Some(_) => file
                .running_socket()
                .filter(|socket| UnixStream::connect(socket).is_ok()),
            None => find_socket(),
        }
    }

    fn settings_with(
        &self,
        file: ConfigFile,
        part: Part,
        variable: impl Fn(&str) -> Option<String>,
        output: &Output,
    ) -> Result<Settings, Failure> {
        let seeds = self.choose_seeds(&file, part, &variable)?;
        let trust = self.choose_trust(&file, part, &variable)?;
        self.assemble(file, part, seeds, trust, output)
    }

    fn assemble(
        &self,
        file: ConfigFile,
        part: Part,
        seeds: Vec<String>,
        trust: Trust,
        output: &Output,
    ) -> Result<Settings, Failure> {
        let (builder, warning) = trust.apply(Node::builder())?;
        if let Some(warning) = warning {
            output.warn(warning);
        }
        let roles = file.roles.clone();
        let http = file.http_options();
        let store = if part == Part::Daemon {
            file.store_options()
        } else {
            StoreOptions::default()
        };
        let has_socket = file.socket().is_some();
        let mut own = self.own_description(file, part);
        if has_socket && part == Part::Daemon && own.host.is_none() {
            // Operators name a daemon by its host.
            own.host = host_name();
        }
        let profile = own.profile.unwrap_or(MeshProfile::Lan);

        let listen = own.listen;
        let mut builder = builder
            .seeds(&seeds)
            .site(own.site.unwrap_or_default())
            .host(own.host.unwrap_or_default())
            .service(own.service.unwrap_or_default(), own.instance.unwrap_or(0))
            .profile(profile.into());
        builder = listen_at(builder, listen.as_deref(), part)?;
        let limits = Limits::default();
        let limits = Limits {
            links_max: own.links_max.unwrap_or(limits.links_max),
            // A command writes or counts a large payload as it comes, so that none takes up more memory than another.
            large_bytes_max: u64::MAX,
            ..limits
        };
        if let Some(bytes) = own.memory_max.or_else(memory_limit::of_cgroup) {
            builder = builder.memory_max(bytes);
        }
        if let Some(advertise) = own.advertise {
            check_address("--advertise", &advertise)?;
            builder = builder.advertise(advertise);
        }
        if let Some(state_dir) = own.state_dir {
            builder = builder.state_dir(state_dir);
        }
        for (key, value) in own.labels {
            builder = builder.label(key, value);
        }
        Ok(Settings {
            builder,
            limits,
            seeds,
            trust,
            roles,
            listen,
            elector: own.elector,
            store,
            http,
            profile,
            url_check: UrlCheck::default(),
            has_socket,
        })
    }

    /// The secret or certificate, from the flags, the environment or the file.
    fn choose_trust(
        &self,
        file: &ConfigFile,
        part: Part,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Trust, Failure> {
        let flags = TrustFiles {
            secret_file: self.secret_file.clone(),
            credential: self.credential.clone(),
            certificates: self.certificates.clone(),
        };
        let trust = Trust::choose(flags.clone(), &variable, file.trust_files())?;
        if part != Part::Daemon && trust.is_of_another(&flags) {
            return Err(Failure::usage(
                "the certificate in the configuration file is that of the node that it describes, which this command would take the place of: give it one of its own with --ca, --cert and --key",
            ));
        }
        Ok(trust)
    }

    /// The seeds: the flags over the environment over the file.
    fn choose_seeds(
        &self,
        file: &ConfigFile,
        part: Part,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Vec<String>, Failure> {
        let from_environment = variable(SEED_VARIABLE).unwrap_or_default();
        let (seeds, said_in) = if !self.seeds.is_empty() {
            (self.seeds.clone(), "--seed")
        } else if !from_environment.trim().is_empty() {
            let seeds = from_environment
                .split(',')
                .map(|seed| seed.trim().to_owned());
            (seeds.collect(), SEED_VARIABLE)
        } else {
            let seeds = if self.config.is_some() && part != Part::Daemon {
                seeds_beside(file)
            } else {
                file.seeds.clone()
            };
            (seeds, "the configuration file")
        };
        for seed in &seeds {
            check_seed(seed, said_in)?;
        }
        let has_credential = self.credential.is_some()
            || variable(CREDENTIAL_FILE_VARIABLE).is_some_and(|value| !value.is_empty());
        if seeds.is_empty()
            && (has_credential || matches!(part, Part::Visitor(_) | Part::Deleter(_)))
        {
            let ignored = match variable(URL_VARIABLE) {
                Some(url) if !url.is_empty() => format!("; only the clients use {URL_VARIABLE}"),
                _ => String::new(),
            };
            return Err(Failure::usage(format!(
                "no daemon was found on this machine, and no seed says where the mesh is: pass --seed HOST:PORT, the address of any of its nodes, or set {SEED_VARIABLE}; for a first try, run `rolecast dev` in another terminal{ignored}"
            )));
        }
        Ok(seeds)
    }

    /// What the node says of itself: the flags over the file, as far as the file describes this very node.
    fn own_description(&self, file: ConfigFile, part: Part) -> ConfigFile {
        let file = match part {
            Part::Daemon => file,
            Part::Companion(command) | Part::Visitor(command) | Part::Deleter(command) => {
                ConfigFile {
                    service: Some(format!("rolecast-{command}")),
                    site: file.site,
                    host: file.host,
                    profile: file.profile,
                    ..ConfigFile::default()
                }
            }
        };
        let mut labels = file.labels;
        labels.extend(self.labels.iter().cloned());
        ConfigFile {
            listen: self.listen.clone().or(file.listen),
            advertise: self.advertise.clone().or(file.advertise),
            site: self.site.clone().or(file.site),
            host: self.host.clone().or(file.host),
            service: self.service.clone().or(file.service),
            instance: self.instance.or(file.instance),
            state_dir: self.state_dir.clone().or(file.state_dir),
            profile: self.profile.or(file.profile),
            links_max: self.links_max.or(file.links_max),
            memory_max: self.memory_max.or(file.memory_max),
            elector: file.elector,
            labels,
            ..ConfigFile::default()
        }
    }
}

impl Settings {
    /// Completes "the mesh of", for a command that deletes something.
    pub(crate) fn mesh_name(&self) -> String {
        self.seeds.join(", ")
    }

    /// Refuses longer payloads, for a command that gathers each in memory.
    pub(crate) fn limit_payloads(&mut self, bytes_max: u64) {
        self.limits.large_bytes_max = bytes_max;
    }

    /// What a daemon with these settings tells the processes that attach.
    pub(crate) fn mesh(&self) -> Result<Mesh, Failure> {
        if matches!(self.trust, Trust::Credential(_) | Trust::Daemon(_)) {
            return Err(Failure::usage(
                "a daemon needs the mesh secret or a certificate of its own",
            ));
        }
        let profile = self
            .profile
            .to_possible_value()
            .map(|value| value.get_name().to_owned());
        Ok(Mesh {
            seeds: self.seeds.clone(),
            profile: profile.unwrap_or_default(),
        })
    }

    /// Fails as [`Settings::start`] would, and changes nothing. It blocks on files.
    pub(crate) async fn check(self) -> Result<(), Failure> {
        let checked = self.into_builder().check().await;
        checked.map_err(|error| start_failure(&error))
    }

    /// Starts the node.
    pub(crate) async fn start(self) -> Result<Node, Failure> {
        // Threads that share a node's tasks wake each other for every packet.
        let node = self.into_builder().own_thread().start().await;
        node.map_err(|error| start_failure(&error))
    }

    fn into_builder(self) -> NodeBuilder {
        let builder = self.store.apply(self.builder.limits(self.limits));
        match self.elector {
            Some(ElectorNumber { seat, seats }) => builder.elector(seat, seats),
            None => builder,
        }
    }
}

impl From<MeshProfile> for Profile {
    fn from(profile: MeshProfile) -> Self {
        match profile {
            MeshProfile::Lan => Profile::Lan,
            MeshProfile::Wan => Profile::Wan,
            MeshProfile::Local => Profile::Local,
            MeshProfile::Fast => Profile::Fast,
        }
    }
}

fn host_name() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    Some(name.trim().to_owned())
}

fn listen_at(
    builder: NodeBuilder,
    listen: Option<&str>,
    part: Part,
) -> Result<NodeBuilder, Failure> {
    Ok(match listen {
        None if part == Part::Daemon => builder,
        // Of which kind the addresses are follows from the seeds.
        None | Some(ANY_PORT) => builder.listen_port(0),
        Some(listen) => {
            check_address("--listen", listen)?;
            builder.listen(listen)
        }
    })
}

/// The seeds of a command that is not the node of the file: that node is the first place to look.
fn seeds_beside(file: &ConfigFile) -> Vec<String> {
    let mut seeds = file.seeds.clone();
    let own = file.advertise.as_ref().or(file.listen.as_ref());
    let own = own.map_or_else(|| default_address(&seeds), String::as_str);
    // Which port the node got when it asked for any is not in the file.
    if split_address(own).is_none_or(|(_, port)| port != 0) {
        let reachable = own
            .replace("0.0.0.0:", "127.0.0.1:")
            .replace("[::]:", "[::1]:");
        seeds.insert(0, reachable);
    }
    seeds
}

/// Where a node with these seeds listens that was not told.
fn default_address(seeds: &[String]) -> &'static str {
    let are_ipv6 = !seeds.is_empty() && seeds.iter().all(|seed| seed.starts_with('['));
    if are_ipv6 {
        "[::]:7400"
    } else {
        "0.0.0.0:7400"
    }
}

fn check_seed(seed: &str, said_in: &str) -> Result<(), Failure> {
    match split_address(seed) {
        Some((_, port)) if port != 0 => Ok(()),
        _ => Err(Failure::usage(format!(
            "the seed {seed:?} in {said_in} is not of the form HOST:PORT, such as 10.0.0.1:7400 or node-1.example:7400"
        ))),
    }
}

/// Refuses what is no HOST:PORT, before anything runs.
pub(crate) fn check_address(flag: &str, address: &str) -> Result<(), Failure> {
    match split_address(address) {
        Some(_) => Ok(()),
        None => Err(Failure::usage(format!(
            "the address {address:?} of {flag} is not of the form HOST:PORT, such as 127.0.0.1:7400"
        ))),
    }
}

/// The host and the port of an address.
fn split_address(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let plain = |host: &str| !host.is_empty() && !host.contains([':', '[', ']', ' ', '/']);
    let host = bracketed.or_else(|| plain(host).then_some(host))?;
    Some((host, port.parse().ok()?))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("a label is KEY=VALUE, such as rack=7".to_owned()),
    }
}

/// Explains why a node did not start: the settings are invalid, or something prevents it.
fn start_failure(error: &StartError) -> Failure {
    match error {
        StartError::Attach { .. }
        | StartError::Bind(_)
        | StartError::State { .. }
        | StartError::UnknownName { .. } => Failure::failed(error.to_string()),
        StartError::NoStateDir => Failure::usage(
            "each of several electors needs a state directory, or a lock could have two owners: add --state-dir DIR (`state-dir` in the configuration file)",
        ),
        _ => Failure::usage(error.to_string()),
    }
}

/// Any free port of all addresses, as a command takes that was not told and is not the daemon.
const ANY_PORT: &str = "0.0.0.0:0";

/// The environment variable with the seeds, commas between them.
pub(crate) const SEED_VARIABLE: &str = "ROLECAST_SEED";

#[cfg(test)]
mod tests {
    use super::*;

    fn seeds(
        flags: &[&str],
        variable: &str,
        file: ConfigFile,
        part: Part,
    ) -> Result<Vec<String>, String> {
        let options = NodeOptions {
            seeds: flags.iter().map(|seed| (*seed).to_owned()).collect(),
            config: (file != ConfigFile::default()).then(|| "node.toml".into()),
            ..NodeOptions::default()
        };
        options
            .choose_seeds(&file, part, |name| {
                (name == SEED_VARIABLE).then(|| variable.to_owned())
            })
            .map_err(|failure| failure.to_string())
    }

    fn file() -> ConfigFile {
        ConfigFile {
            listen: Some("0.0.0.0:7400".into()),
            seeds: vec!["file:1".into()],
            ..ConfigFile::default()
        }
    }

    #[test]
    fn seeds_come_from_flags_over_environment_over_file() {
        let chosen = |flags: &[&str], variable: &str| seeds(flags, variable, file(), Part::Daemon);
        assert_eq!(chosen(&["flag:1"], "env:1"), Ok(vec!["flag:1".into()]));
        assert_eq!(
            chosen(&[], "env:1, env:2"),
            Ok(vec!["env:1".into(), "env:2".into()])
        );
        assert_eq!(chosen(&[], ""), Ok(vec!["file:1".into()]));
    }

    #[test]
    fn visitors_dial_the_node_of_the_file() {
        assert_eq!(
            seeds(&[], "", file(), Part::Visitor("send")),
            Ok(vec!["127.0.0.1:7400".into(), "file:1".into()])
        );
        let none = seeds(&[], "", ConfigFile::default(), Part::Visitor("send"));
        assert!(none.unwrap_err().contains("pass --seed HOST:PORT"));
    }

    #[test]
    fn visitors_dial_the_node_of_the_file_where_it_can_be() {
        let seeds = |listen: Option<&str>, others: &[&str]| {
            seeds_beside(&ConfigFile {
                listen: listen.map(str::to_owned),
                seeds: others.iter().map(|seed| (*seed).to_owned()).collect(),
                ..ConfigFile::default()
            })
        };
        assert_eq!(seeds(None, &[]), ["127.0.0.1:7400"]);
        assert_eq!(seeds(None, &["[::1]:1"]), ["[::1]:7400", "[::1]:1"]);
        assert_eq!(seeds(Some("127.0.0.1:0"), &["a:1"]), ["a:1"]);
    }

    #[test]
    fn malformed_seeds_are_named_with_their_place() {
        for (bad, good) in [
            ("localhost", "localhost:7400"),
            ("::1:7400", "[::1]:7400"),
            ("10.0.0.1:0", "10.0.0.1:1"),
            ("10.0.0.1:70000", "10.0.0.1:7000"),
            (":7400", "a:7400"),
            ("http://a:7400", "a.example:7400"),
        ] {
            let refused = seeds(&[bad], "", file(), Part::Daemon).unwrap_err();
            assert!(refused.contains(&format!("{bad:?} in --seed")), "{refused}");
            assert!(seeds(&[good], "", file(), Part::Daemon).is_ok(), "{good}");
        }
        let refused = seeds(&[], "nowhere", file(), Part::Daemon).unwrap_err();
        assert!(
            refused.contains("\"nowhere\" in ROLECAST_SEED"),
            "{refused}"
        );
    }

    #[test]
    fn only_the_daemon_takes_the_identity_of_the_file() {
        let own = |part| NodeOptions::default().own_description(file(), part);
        assert_eq!(own(Part::Daemon).listen.as_deref(), Some("0.0.0.0:7400"));
        let visitor = own(Part::Visitor("send"));
        assert_eq!(visitor.listen, None);
        assert_eq!(visitor.service.as_deref(), Some("rolecast-send"));
    }
}
