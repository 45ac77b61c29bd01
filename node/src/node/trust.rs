//! Where a node's secret, certificates or credential come from, and reading them again while it runs.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use rolecast_transport::{
    Credential, MeshSecrets, NodeKey, ParseSecretError, Trust, TrustError, expiry_of,
    expiry_warning_of,
};
use tokio::time::{Instant, sleep};

use crate::error::StartError;
use crate::node::Node;
use crate::node::builder::SecretText;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::node::state_dir::beside_the_runtime;
use crate::runtime::clock::wall_clock_ms;
use crate::runtime::mutex::Mutex;

/// Where a node's trust comes from.
#[derive(Debug)]
pub(crate) enum TrustSource {
    None,
    /// It was loaded, or signed by the daemon, when the node attached.
    Loaded(Box<OwnTrust>),
    Secret(Result<MeshSecrets, ParseSecretError>),
    SecretFile(PathBuf),
    Credential(Box<Credential>),
    CredentialFile(PathBuf),
    Pem {
        ca: String,
        chain: String,
        key: String,
    },
    Files {
        ca: PathBuf,
        chain: PathBuf,
        key: PathBuf,
    },
}

/// A node's trust, and what it takes to replace it.
#[derive(Debug)]
pub(crate) struct OwnTrust {
    pub(crate) trust: Trust,
    source: TrustSource,
    /// The node's key, unless a certificate or the daemon's admission has it.
    key: Option<NodeKey>,
    /// Held from the reading of the files until the trust is replaced.
    reloading: Mutex<()>,
    /// Why the files were not used when they last changed.
    refusal: Mutex<Option<String>>,
}

// Its locks ignore poisoning, and a replacement is one assignment.
impl std::panic::UnwindSafe for OwnTrust {}
impl std::panic::RefUnwindSafe for OwnTrust {}

impl Node {
    /// Reads the node's [secret](crate::NodeBuilder::secret_file), [certificate](crate::NodeBuilder::certificate_files) or [credential](crate::NodeBuilder::credential_file) files again; returns whether they have changed.
    ///
    /// The node also does this by itself within five seconds of a change.
    /// It keeps its id, and closes the links that were opened with a secret or CA that it does not trust any more; no message is lost by that.
    ///
    /// Cancel safe: the files are either applied or not.
    ///
    /// # Errors
    /// A file cannot be read or used, and nothing has changed.
    pub async fn reload_trust(&self) -> Result<bool, StartError> {
        let shared = Arc::clone(self.shared());
        beside_the_runtime(move || {
            let _alone = shared.trust.reloading.lock();
            match shared.trust.source.read()? {
                texts if texts.is_empty() => Ok(false),
                texts => apply(&shared, &shared.trust.source, &texts),
            }
        })
        .await
    }

    /// Replaces the secrets of a node that was started with [`secret`](crate::NodeBuilder::secret), as [`Node::reload_trust`] does from a file; returns whether they differ.
    ///
    /// # Errors
    /// The text holds no secret, or the node was not started with one; nothing has changed.
    pub fn replace_secret(&self, secret: impl Into<SecretText>) -> Result<bool, StartError> {
        match self.shared().trust.source {
            TrustSource::Secret(_) => {
                apply(self.shared(), &TrustSource::Secret(secret.into().0), &[])
            }
            _ => Err(StartError::Trust(TrustError::Unusable {
                what: "the secret",
                why: "this node was not started with `NodeBuilder::secret`".to_owned(),
            })),
        }
    }

    /// Why the node does not use what its secret, certificate or credential files hold, if it does not. It would not start with them.
    #[must_use]
    pub(crate) fn trust_refusal(&self) -> Option<String> {
        self.shared().trust.refusal.lock().clone()
    }

    /// Tells the mesh when the first of these certificates expires, with which this node serves HTTPS. Each is in DER.
    pub(crate) fn set_https_chain<'a>(&self, chain: impl IntoIterator<Item = &'a [u8]>) {
        let chain = Vec::from_iter(chain.into_iter().map(Into::into));
        let unix_s = chain.iter().filter_map(expiry_of).min();
        let warning_unix_s = chain.iter().filter_map(expiry_warning_of).min();
        self.change_vitals(move |vitals| {
            vitals.https_expires_unix_s = unix_s;
            vitals.https_warning_unix_s = warning_unix_s;
        });
    }

    /// The node's certificate and CAs, with which a daemon admits processes.
    #[must_use]
    pub(crate) fn trust(&self) -> Trust {
        self.shared().trust.trust.clone()
    }
}

impl TrustSource {
    pub(crate) fn files(&self) -> Vec<&Path> {
        match self {
            TrustSource::SecretFile(path) | TrustSource::CredentialFile(path) => vec![path],
            TrustSource::Files { ca, chain, key } => vec![ca, chain, key],
            _ => Vec::new(),
        }
    }

    /// The file with the key of the node's certificate.
    pub(crate) fn key_file(&self) -> Option<PathBuf> {
        match self {
            TrustSource::Files { key, .. } => Some(key.clone()),
            _ => None,
        }
    }

    fn read(&self) -> Result<Vec<String>, StartError> {
        self.files().into_iter().map(read).collect()
    }

    /// The trust that follows from this source, with the texts of its files.
    fn parse(&self, texts: &[String], key: Option<&NodeKey>) -> Result<Trust, StartError> {
        Ok(match (self, texts, key) {
            (TrustSource::Secret(secrets), _, Some(key)) => {
                Trust::from_secrets(secrets.as_ref().map_err(Clone::clone)?, key)
            }
            (TrustSource::SecretFile(_), [text], Some(key)) => {
                Trust::from_secrets(&text.parse()?, key)
            }
            (TrustSource::Credential(credential), _, Some(key)) => {
                Trust::from_credential(credential, key)?
            }
            (TrustSource::CredentialFile(_), [text], Some(key)) => {
                Trust::from_credential(&text.parse()?, key)?
            }
            (TrustSource::Pem { ca, chain, key }, ..)
            | (TrustSource::Files { .. }, [ca, chain, key], _) => Trust::from_pem(ca, chain, key)?,
            _ => return Err(StartError::NoTrust),
        })
    }
}

impl OwnTrust {
    /// Trust that this node does not read itself.
    pub(crate) fn fixed(trust: Trust) -> Self {
        let source = TrustSource::None;
        let reloading = Mutex::default();
        OwnTrust {
            trust,
            source,
            key: None,
            reloading,
            refusal: Mutex::default(),
        }
    }

    /// Reads the source's files, and asks for the node's key if the source has none.
    pub(crate) fn load(
        source: TrustSource,
        key: impl FnOnce() -> Result<NodeKey, StartError>,
    ) -> Result<Self, StartError> {
        let key = match source {
            TrustSource::Loaded(own) => return Ok(*own),
            TrustSource::Secret(Err(error)) => return Err(error.into()),
            TrustSource::None | TrustSource::Pem { .. } | TrustSource::Files { .. } => None,
            _ => Some(key()?),
        };
        let trust = source.parse(&source.read()?, key.as_ref())?;
        Ok(OwnTrust {
            source,
            key,
            ..OwnTrust::fixed(trust)
        })
    }

    /// Whether [`watch`] has anything to do.
    pub(crate) fn needs_watching(&self) -> bool {
        self.has_regular_files() || self.trust.may().is_guest()
    }

    /// A pipe can be read only once.
    fn has_regular_files(&self) -> bool {
        let files = self.source.files();
        !files.is_empty() && files.into_iter().all(Path::is_file)
    }
}

/// The error for a node that has a credential and should do what needs the secret.
pub(crate) fn needs_secret(what: &str) -> StartError {
    StartError::Trust(TrustError::Unusable {
        what: "the credential",
        why: format!("{what} needs the mesh secret"),
    })
}

/// Applies changes of the node's files, and reports when its credential expires, until the node is closed.
pub(crate) async fn watch(shared: Arc<Shared>) {
    let watching = async {
        let has_files = shared.trust.has_regular_files();
        let mut seen = None;
        let mut warned_at = None;
        loop {
            report_expiry(&shared, &mut warned_at);
            sleep(POLL_INTERVAL).await;
            if has_files {
                let shared = Arc::clone(&shared);
                seen = beside_the_runtime(move || poll(&shared, seen)).await;
            }
        }
    };
    let mut closed = shared.watch_closed();
    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => {}
        () = watching => {}
    }
}

/// The texts of the files, or why they could not be read.
type Seen = Option<Result<Vec<String>, String>>;

/// Applies the files if they differ from what was seen before; returns what they hold.
fn poll(shared: &Shared, before: Seen) -> Seen {
    let _alone = shared.trust.reloading.lock();
    let source = &shared.trust.source;
    let read = || source.read().map_err(|error| error.to_string());
    let found = read();
    if before.as_ref() == Some(&found) {
        return before;
    }
    // A file that is being written could have lost its second secret.
    std::thread::sleep(SETTLE_TIME);
    if read() != found {
        return before;
    }
    let applied = (found.clone())
        .and_then(|texts| apply(shared, source, &texts).map_err(|error| error.to_string()));
    let files = source.files();
    if let Err(error) = &applied {
        tracing::warn!(?files, %error, "the changed file is not used, and the node goes on with what it had");
    }
    let names = Vec::from_iter(files.iter().map(|file| file.to_string_lossy())).join(", ");
    let refusal = applied.err().map(|error| format!("{names}: {error}"));
    *shared.trust.refusal.lock() = refusal;
    Some(found)
}

fn apply(shared: &Shared, source: &TrustSource, texts: &[String]) -> Result<bool, StartError> {
    let OwnTrust { trust, key, .. } = &shared.trust;
    let has_changed = trust.replace(&source.parse(texts, key.as_ref())?)?;
    if has_changed {
        tracing::info!(secrets = ?trust.secrets(), "the node's secrets, certificates or credential have changed");
        // A closed node has no links to review.
        let _ = shared.submit(Command::TrustChanged);
    }
    Ok(has_changed)
}

fn report_expiry(shared: &Shared, warned_at: &mut Option<Instant>) {
    const METRIC: &str = "rolecast_credential_expiry_seconds";
    let may = shared.trust.trust.may();
    let Some(credential) = may.credential() else {
        return;
    };
    let left_s = credential
        .id
        .expires_unix_s()
        .saturating_sub(wall_clock_ms() / 1_000);
    describe_gauge!(METRIC, "Seconds until this node's credential expires.");
    gauge!(METRIC, "node" => shared.id.to_string()).set(left_s as f64);
    if left_s < WARN_WITHIN_S && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        let left_min = left_s.div_ceil(60);
        let name = &credential.name;
        let hours = left_min / 60;
        let minutes = left_min % 60;
        tracing::warn!(
            "the credential {name} expires in {hours} h {minutes} min: replace its file with a new one"
        );
    }
}

fn read(path: &Path) -> Result<String, StartError> {
    let mut text = String::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    let source = match read {
        Ok(_) => return Ok(text),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            io::Error::new(error.kind(), NOT_TEXT)
        }
        Err(error) => error,
    };
    Err(StartError::File {
        path: path.to_owned(),
        source,
    })
}

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// A week.
const WARN_WITHIN_S: u64 = 7 * 86_400;
const WARNING_INTERVAL: Duration = Duration::from_secs(86_400);
/// A bundle of all public CAs has a fiftieth of this.
const FILE_BYTES_MAX: u64 = 16 << 20;
const NOT_TEXT: &str = "it is not text; certificates and keys are read as PEM, into which `openssl x509 -inform der` turns a certificate and `openssl pkey -inform der` a key";
