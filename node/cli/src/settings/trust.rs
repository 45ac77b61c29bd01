//! How a node proves that it belongs to the mesh: with the mesh secret, a credential or certificates.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::Args;
use rolecast::{Credential, NodeBuilder};

use crate::settings::secret_source::SecretSource;
use crate::terminal::failure::Failure;
use crate::terminal::human;

/// The files of a node with a certificate of the user's own CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct CertificateFiles {
    /// Use certificates instead of a secret: the CA certificates that sign the mesh's nodes (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "secret_file")]
    pub(crate) ca: Option<PathBuf>,
    /// This node's certificate and its chain (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "secret_file")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of this node's certificate (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "secret_file")]
    pub(crate) key: Option<PathBuf>,
}

/// How a node proves that it belongs to the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// It knows the mesh secret.
    Secret(SecretSource),
    /// It has the credential in this file.
    Credential(PathBuf),
    /// It has a certificate.
    Certificates {
        /// Whom it believes.
        ca: PathBuf,
        /// Who it is.
        cert: PathBuf,
        /// Its private key.
        key: PathBuf,
    },
    /// A certificate from the daemon at this socket.
    Daemon(PathBuf),
}

/// What a flag or a file says about trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrustFiles {
    /// The file with the mesh secret.
    pub(crate) secret_file: Option<PathBuf>,
    /// The file with a credential.
    pub(crate) credential: Option<PathBuf>,
    /// The files of a certificate.
    pub(crate) certificates: CertificateFiles,
}

impl Trust {
    /// Chooses: the flags over the environment over the configuration file.
    ///
    /// `variable` looks up an environment variable.
    pub(crate) fn choose(
        flags: TrustFiles,
        variable: impl Fn(&str) -> Option<String>,
        configured: TrustFiles,
    ) -> Result<Self, Failure> {
        if flags.certificates.is_any() {
            return flags.certificates.complete("flags");
        }
        // A credential in the environment goes over a secret there, because it allows less.
        let named = variable(CREDENTIAL_FILE_VARIABLE)
            .filter(|path| !path.is_empty() && flags.secret_file.is_none());
        if let Some(file) = flags.credential.or(named.map(PathBuf::from)) {
            return Ok(Trust::Credential(file));
        }
        let from_flag_or_environment =
            SecretSource::from_flag_or_environment(flags.secret_file, variable)?;
        if let Some(source) = from_flag_or_environment {
            return Ok(Trust::Secret(source));
        }
        if let Some(file) = configured.credential {
            return if configured.secret_file.is_some() || configured.certificates.is_any() {
                Err(Failure::usage(
                    "the configuration file names a credential and a secret or certificate: a node has one of them",
                ))
            } else {
                Ok(Trust::Credential(file))
            };
        }
        match (configured.secret_file, configured.certificates.is_any()) {
            (Some(_), true) => Err(Failure::usage(
                "the configuration file names a secret and a certificate: a node has one of them",
            )),
            (None, true) => configured.certificates.complete("configuration file"),
            (Some(file), false) => Ok(Trust::Secret(SecretSource::File(file))),
            (None, false) => Err(SecretSource::missing()),
        }
    }

    /// Gives the builder what it needs; also says what is unwise about it.
    pub(crate) fn apply(
        &self,
        builder: NodeBuilder,
    ) -> Result<(NodeBuilder, Option<String>), Failure> {
        match self {
            Trust::Secret(source) => {
                let found = source.read()?;
                // The node reads a file again when it changes, but a pipe can be read only once.
                let builder = match source {
                    SecretSource::File(path) if path.is_file() => builder.secret_file(path),
                    _ => builder.secret(found.secrets),
                };
                Ok((builder, found.warning))
            }
            Trust::Credential(path) => match read_credential(path)? {
                _ if path.is_file() => Ok((builder.credential_file(path), None)),
                credential => Ok((builder.credential(credential), None)),
            },
            Trust::Daemon(socket) => Ok((builder.attach_to(socket), None)),
            Trust::Certificates { ca, cert, key } => {
                Ok((builder.certificate_files(ca, cert, key), None))
            }
        }
    }

    pub(crate) fn files(&self) -> Vec<&Path> {
        match self {
            Trust::Secret(SecretSource::File(file)) | Trust::Credential(file) => vec![file],
            Trust::Certificates { ca, cert, key } => vec![ca, cert, key],
            Trust::Secret(SecretSource::Variable(_)) | Trust::Daemon(_) => Vec::new(),
        }
    }

    /// Whether a certificate was chosen that the flags do not name: it is the identity of the node that it was configured for.
    pub(crate) fn is_of_another(&self, flags: &TrustFiles) -> bool {
        matches!(self, Trust::Certificates { .. }) && !flags.certificates.is_any()
    }

    /// The flags with which another node of the same mesh is started, as a shell takes them in any directory, with a blank before them.
    pub(crate) fn flags_of_others(&self) -> String {
        let path = |path: &Path| {
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            human::shell_word(&absolute.to_string_lossy())
        };
        match self {
            Trust::Secret(SecretSource::File(file)) => format!(" --secret-file {}", path(file)),
            Trust::Credential(file) => format!(" --credential {}", path(file)),
            Trust::Secret(SecretSource::Variable(_)) | Trust::Daemon(_) => String::new(),
            Trust::Certificates { ca, .. } => {
                format!(" --ca {} --cert FILE --key FILE", path(ca))
            }
        }
    }

    /// What the other nodes need besides those flags.
    pub(crate) fn needed_by_others(&self) -> Option<&'static str> {
        match self {
            Trust::Secret(SecretSource::File(_)) | Trust::Credential(_) | Trust::Daemon(_) => None,
            Trust::Secret(SecretSource::Variable(_)) => {
                Some("with the same secret in ROLECAST_SECRET")
            }
            Trust::Certificates { .. } => Some("with a certificate and a key of their own"),
        }
    }
}

impl CertificateFiles {
    pub(crate) fn is_any(&self) -> bool {
        self.ca.is_some() || self.cert.is_some() || self.key.is_some()
    }

    fn complete(self, said_in: &str) -> Result<Trust, Failure> {
        let hint = if self.ca.is_none() && self.cert.is_none() {
            "; the key of a kept message is --message-key"
        } else {
            ""
        };
        match (self.ca, self.cert, self.key) {
            (Some(ca), Some(cert), Some(key)) => Ok(Trust::Certificates { ca, cert, key }),
            _ => Err(Failure::usage(format!(
                "a certificate needs three files, and the {said_in} do not name them all: ca, cert and key{hint}"
            ))),
        }
    }
}

/// The environment variable that names the file with a credential.
pub(crate) const CREDENTIAL_FILE_VARIABLE: &str = "ROLECAST_CREDENTIAL_FILE";

/// Reads a credential's file.
pub(crate) fn read_credential(path: &Path) -> Result<Credential, Failure> {
    let shown = path.display();
    let read =
        std::fs::File::open(path).and_then(|file| std::io::read_to_string(file.take(1 << 20)));
    let text = read.map_err(|error| {
        Failure::usage(format!(
            "the credential file {shown} cannot be read: {error}"
        ))
    })?;
    let parsed = text.parse();
    parsed.map_err(|error| Failure::usage(format!("{shown}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(path: &str) -> TrustFiles {
        TrustFiles {
            secret_file: Some(path.into()),
            ..TrustFiles::default()
        }
    }

    fn certificates(names: [Option<&str>; 3]) -> TrustFiles {
        let [ca, cert, key] = names.map(|name| name.map(PathBuf::from));
        TrustFiles {
            certificates: CertificateFiles { ca, cert, key },
            ..TrustFiles::default()
        }
    }

    fn choose(flags: TrustFiles, configured: TrustFiles) -> Result<Trust, String> {
        Trust::choose(flags, |_| None, configured).map_err(|failure| failure.to_string())
    }

    #[test]
    fn flags_go_over_the_file() {
        let complete = || certificates([Some("ca"), Some("cert"), Some("key")]);
        let by_secret = |path: &str| Ok(Trust::Secret(SecretSource::File(path.into())));
        let by_certificate = Ok(Trust::Certificates {
            ca: "ca".into(),
            cert: "cert".into(),
            key: "key".into(),
        });
        let none = TrustFiles::default;
        assert_eq!(choose(complete(), secret("file")), by_certificate);
        assert_eq!(choose(none(), complete()), by_certificate);
        assert_eq!(choose(secret("flag"), complete()), by_secret("flag"));
        assert_eq!(choose(none(), secret("file")), by_secret("file"));
    }

    #[test]
    fn halves_and_doubles_are_refused() {
        let half = || certificates([Some("ca"), None, Some("key")]);
        let refused = choose(half(), TrustFiles::default()).unwrap_err();
        assert!(refused.contains("ca, cert and key"), "{refused}");
        let both = TrustFiles {
            certificates: half().certificates,
            ..secret("file")
        };
        let refused = choose(TrustFiles::default(), both).unwrap_err();
        assert!(refused.contains("one of them"), "{refused}");
    }
}
