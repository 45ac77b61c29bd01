//! What a process and the daemon of its machine say to each other over the daemon's Unix socket.
//!
//! The process sends its public key, and gets a certificate and the way into the mesh; the mesh secret stays with the daemon.
//!
//! A message is one line: a verb, then `key=value` fields, with tabs between them.
//! The request for an admission and its answer name the `protocol` and the `release` of their sender, and each end refuses another protocol.
//! These two fields, the verbs of those messages and the refusal are the same in every protocol, and must never change.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use data_encoding::HEXLOWER;
use rolecast_membership::{May, NodeId, SecretId};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

use crate::problem::clean;
use crate::version::{PROTOCOL, RELEASE};

/// What a process says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToDaemon {
    /// It wants a certificate for this Ed25519 key; it asks again before the certificate expires.
    Attach {
        /// The public key.
        key: [u8; 32],
    },
    /// It has credentials of its own, with this id, and wants the rest of an admission.
    Announce(NodeId),
    /// How much its program has been given to do; sent when that changes, at most once in [`WORK_PERIOD`].
    Work {
        /// A count of deliveries that only rises.
        delivered: u64,
        /// The requests and jobs that are unanswered.
        open: usize,
    },
    /// It has claimed these unique roles, whether or not it owns them.
    Claims(Vec<String>),
    /// It is a command such as `rolecast programs`, with this request in JSON.
    Control(String),
}

/// What the daemon says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToProcess {
    /// The answer to `Attach`.
    Admitted(Box<Admission>),
    /// Why the process is not served, as a sentence.
    Refused(String),
    /// The node is to finish what it has taken within this time, and to leave the mesh.
    Leave(Duration),
    /// The answer to `Control`, in JSON.
    Control(String),
}

/// What a process needs to join the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// The daemon.
    pub daemon: Option<NodeId>,
    /// Whether only the daemon accepts the certificate, so that the process can have no other link.
    pub is_vouched: bool,
    /// The restriction in the certificate.
    pub may: May,
    /// The certificates of the authorities that the process trusts, in DER.
    pub cas: Vec<Vec<u8>>,
    /// The mesh secrets of those authorities, the signing one first.
    pub secrets: Vec<SecretId>,
    /// The certificate for the process's key, in DER.
    pub certificate: Vec<u8>,
    /// The daemon's address, then its seeds.
    pub seeds: Vec<String>,
    /// Where the process listens.
    pub listen: String,
    /// The daemon's site.
    pub site: String,
    /// The daemon's host.
    pub host: String,
    /// The program's name, if the daemon has started the process.
    pub service: String,
    /// The number of the program's instance.
    pub instance: u32,
    /// The failure detection of the mesh: `lan`, `wan`, `local` or `fast`.
    pub profile: String,
}

/// How often a process looks at how much work it has.
pub const WORK_PERIOD: Duration = Duration::from_secs(1);

/// The environment variable that names the daemon's socket.
pub const SOCKET_VARIABLE: &str = "ROLECAST_ATTACH";

/// The socket of a daemon that runs as root.
pub const SYSTEM_SOCKET: &str = if cfg!(target_os = "macos") {
    "/var/run/rolecast/host.sock"
} else {
    "/run/rolecast/host.sock"
};

/// The socket of a daemon that runs as the user of this session.
#[must_use]
pub fn user_socket() -> Option<PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty())?;
    Some(PathBuf::from(runtime).join("rolecast/host.sock"))
}

/// The directory for this user's state, as the XDG Base Directory Specification places it.
#[must_use]
pub fn user_state_directory() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from)
    };
    let base = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    Some(base?.join("rolecast"))
}

/// The socket of `rolecast dev` for a user without a runtime directory, as in a container.
#[must_use]
pub fn home_socket() -> Option<PathBuf> {
    Some(user_state_directory()?.join("host.sock"))
}

/// The socket that the environment names, or else the first of the usual ones that exists. An empty name means none.
#[must_use]
pub fn find_socket() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os(SOCKET_VARIABLE) {
        return (!named.is_empty()).then(|| named.into());
    }
    let usual = [user_socket(), Some(SYSTEM_SOCKET.into()), home_socket()];
    usual.into_iter().flatten().find(|path| path.exists())
}

/// Reads one line into `line`, which keeps what a cancelled call has read; `None` at the end of the stream.
///
/// # Errors
/// The stream broke, or the line is longer than `bytes_max` or no UTF-8.
pub async fn read_line(
    stream: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
    bytes_max: usize,
) -> io::Result<Option<String>> {
    let room = bytes_max.saturating_sub(line.len());
    stream.take(room as u64).read_until(b'\n', line).await?;
    if line.pop_if(|last| *last == b'\n').is_some() {
        let text = String::from_utf8(std::mem::take(line));
        return text
            .map(Some)
            .map_err(|_| io::ErrorKind::InvalidData.into());
    }
    if line.len() < bytes_max {
        Ok(None)
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a line is too long",
        ))
    }
}

impl ToDaemon {
    /// The message as a line, with its end.
    #[must_use]
    pub fn encode(&self) -> String {
        match self {
            ToDaemon::Attach { key } => encode_versioned("attach", [("key", HEXLOWER.encode(key))]),
            ToDaemon::Announce(node) => encode_versioned("announce", [("node", node.to_hex())]),
            ToDaemon::Work { delivered, open } => encode(
                "work",
                [
                    ("delivered", delivered.to_string()),
                    ("open", open.to_string()),
                ],
            ),
            ToDaemon::Claims(roles) => encode("claims", roles.iter().map(|r| ("role", r.clone()))),
            ToDaemon::Control(json) => encode("control", [("json", json.clone())]),
        }
    }

    /// Reads a line.
    ///
    /// # Errors
    /// Why the process is refused, as a sentence: it speaks another protocol, or the line is malformed.
    pub fn decode(line: &str) -> Result<Self, String> {
        let fields = Fields(line);
        if matches!(fields.verb(), "attach" | "announce")
            && let Some(release) = fields.release_of_other_protocol()
        {
            return Err(other_protocols(&release, RELEASE));
        }
        Self::from_fields(&fields).ok_or_else(|| "the process has sent a malformed line".to_owned())
    }

    fn from_fields(fields: &Fields<'_>) -> Option<Self> {
        match fields.verb() {
            "attach" => Some(ToDaemon::Attach {
                key: fields.bytes("key")?.try_into().ok()?,
            }),
            "announce" => fields.parsed("node").map(ToDaemon::Announce),
            "work" => Some(ToDaemon::Work {
                delivered: fields.parsed("delivered")?,
                open: fields.parsed("open")?,
            }),
            "claims" => Some(ToDaemon::Claims(fields.all("role").collect())),
            "control" => fields.one("json").map(ToDaemon::Control),
            _ => None,
        }
    }
}

impl ToProcess {
    /// The message as a line, with its end.
    #[must_use]
    pub fn encode(&self) -> String {
        match self {
            ToProcess::Admitted(admission) => {
                let fields = [
                    ("vouched", admission.is_vouched.to_string()),
                    ("certificate", HEXLOWER.encode(&admission.certificate)),
                    ("listen", admission.listen.clone()),
                    ("site", admission.site.clone()),
                    ("host", admission.host.clone()),
                    ("service", admission.service.clone()),
                    ("instance", admission.instance.to_string()),
                    ("profile", admission.profile.clone()),
                ];
                let seeds = admission.seeds.iter().map(|seed| ("seed", seed.clone()));
                let cas = admission.cas.iter().map(|ca| ("ca", HEXLOWER.encode(ca)));
                let daemon = admission.daemon.map(|daemon| ("daemon", daemon.to_hex()));
                let may = admission.may.entries().map(|roles| {
                    let roles: Vec<&str> = roles.iter().map(AsRef::as_ref).collect();
                    ("may", roles.join(" "))
                });
                let secrets = admission
                    .secrets
                    .iter()
                    .map(|id| ("secret", id.to_string()));
                let optional = daemon.into_iter().chain(may).chain(secrets);
                encode_versioned("admitted", cas.chain(fields).chain(seeds).chain(optional))
            }
            ToProcess::Refused(why) => encode("refused", [("why", why.clone())]),
            ToProcess::Leave(within) => encode("leave", [("ms", within.as_millis().to_string())]),
            ToProcess::Control(json) => encode("control", [("json", json.clone())]),
        }
    }

    /// Reads a line; `None` if it is malformed. The admission by a daemon of another protocol counts as a refusal.
    #[must_use]
    pub fn decode(line: &str) -> Option<Self> {
        let fields = Fields(line);
        if fields.verb() == "admitted"
            && let Some(release) = fields.release_of_other_protocol()
        {
            return Some(ToProcess::Refused(other_protocols(RELEASE, &release)));
        }
        match fields.verb() {
            "admitted" => Some(ToProcess::Admitted(Box::new(Admission {
                daemon: fields.parsed("daemon"),
                is_vouched: fields.parsed("vouched")?,
                may: match fields.one("may") {
                    Some(roles) => May::parse(roles.split_whitespace()).ok()?,
                    None => May::ALL,
                },
                cas: fields
                    .all("ca")
                    .map(|ca| HEXLOWER.decode(ca.as_bytes()).ok())
                    .collect::<Option<_>>()?,
                secrets: (fields.all("secret"))
                    .filter_map(|id| {
                        Some(SecretId(u32::from_str_radix(&id, 16).ok()?.to_be_bytes()))
                    })
                    .collect(),
                certificate: fields.bytes("certificate")?,
                seeds: fields.all("seed").collect(),
                listen: fields.one("listen")?,
                site: fields.one("site")?,
                host: fields.one("host")?,
                service: fields.one("service")?,
                instance: fields.one("instance")?.parse().ok()?,
                profile: fields.one("profile")?,
            }))),
            "refused" => fields.one("why").map(ToProcess::Refused),
            "leave" => Some(ToProcess::Leave(Duration::from_millis(
                fields.one("ms")?.parse().ok()?,
            ))),
            "control" => fields.one("json").map(ToProcess::Control),
            _ => None,
        }
    }
}

fn other_protocols(of_process: &str, of_daemon: &str) -> String {
    format!(
        "the process runs release {of_process} and the daemon release {of_daemon}, which speak different protocols: run the same release in both"
    )
}

fn encode_versioned(
    verb: &str,
    fields: impl IntoIterator<Item = (&'static str, String)>,
) -> String {
    let version = [("protocol", PROTOCOL), ("release", RELEASE)];
    let version = version.map(|(key, value)| (key, value.to_owned()));
    encode(verb, version.into_iter().chain(fields))
}

fn encode(verb: &str, fields: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let mut line = verb.to_owned();
    for (key, value) in fields {
        let value = value
            .replace('%', "%25")
            .replace('\t', "%09")
            .replace('\n', "%0A");
        line.extend(["\t", key, "=", &value]);
    }
    line + "\n"
}

struct Fields<'a>(&'a str);

impl Fields<'_> {
    fn verb(&self) -> &str {
        self.0.split('\t').next().unwrap_or_default()
    }

    /// The sender's release, unless it speaks this protocol.
    fn release_of_other_protocol(&self) -> Option<String> {
        if self.one("protocol").as_deref() == Some(PROTOCOL) {
            return None;
        }
        Some(clean(
            self.one("release").as_deref().unwrap_or("0.1.5 or earlier"),
        ))
    }

    fn all(&self, key: &str) -> impl Iterator<Item = String> {
        let fields = self.0.split('\t').skip(1);
        let values = fields.filter_map(move |field| field.strip_prefix(key)?.strip_prefix('='));
        values.map(|value| {
            value
                .replace("%0A", "\n")
                .replace("%09", "\t")
                .replace("%25", "%")
        })
    }

    fn one(&self, key: &str) -> Option<String> {
        self.all(key).next()
    }

    fn parsed<T: std::str::FromStr>(&self, key: &str) -> Option<T> {
        self.one(key)?.parse().ok()
    }

    fn bytes(&self, key: &str) -> Option<Vec<u8>> {
        HEXLOWER.decode(self.one(key)?.as_bytes()).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_text_stays_one_field(site in "[a-z%09A25=\t\n]*", host in ".*") {
            let message = ToProcess::Admitted(Box::new(Admission { site, host, ..Admission::default() }));
            let line = message.encode();
            prop_assert_eq!(line.matches('\n').count(), 1);
            prop_assert_eq!(ToProcess::decode(line.strip_suffix('\n').unwrap()), Some(message));
        }
    }

    #[test]
    fn each_end_refuses_another_protocol_and_names_both_releases() {
        for (version, release) in [
            ("\tprotocol=rolecast/9\trelease=0.9.1", "0.9.1"),
            ("", "0.1.5 or earlier"),
        ] {
            for verb in ["attach", "announce"] {
                let why = ToDaemon::decode(&format!("{verb}{version}\tkey=00")).unwrap_err();
                let both = format!("runs release {release} and the daemon release {RELEASE},");
                assert!(why.contains(&both), "{why}");
            }
            let Some(ToProcess::Refused(why)) = ToProcess::decode(&format!("admitted{version}"))
            else {
                panic!("the process has not refused {version:?}");
            };
            let both = format!("runs release {RELEASE} and the daemon release {release},");
            assert!(why.contains(&both), "{why}");
        }
        let attach = ToDaemon::Attach { key: [7; 32] };
        assert_eq!(ToDaemon::decode(attach.encode().trim_end()), Ok(attach));
        assert!(ToDaemon::decode("pause\tms=2000").is_err());
    }

    #[tokio::test]
    async fn a_line_beyond_the_limit_is_refused() {
        let mut stream = &b"abc\nabcdef\n"[..];
        let mut line = Vec::new();
        let first = read_line(&mut stream, &mut line, 4).await.unwrap();
        assert_eq!(first.as_deref(), Some("abc"));
        assert!(read_line(&mut stream, &mut line, 4).await.is_err());
    }
}
