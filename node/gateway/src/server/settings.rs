//! The gateway's settings, and why it may refuse them.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use super::keys::Certificate;
use super::listening;
use crate::daemon::sockets::SocketTable;
use crate::http::public_url::PublicUrl;

/// How the gateway is reached, and by whom.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Where it listens, such as `127.0.0.1:7480`.
    pub address: String,
    /// The bearer token that requests must carry; without one, only the users that may attach to the node may use the gateway.
    pub token: Option<String>,
    /// The further tokens.
    pub tokens: crate::TokenList,
    /// The files of a certificate and its key, for HTTPS.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The address under which a reverse proxy serves it. It needs a token.
    pub public_url: Option<PublicUrl>,
    /// The other sites whose pages may use the API. They need a token.
    pub allowed_origins: Vec<crate::Origin>,
    /// Whether the node must find other nodes before it is ready.
    pub expects_others: bool,
}

impl Settings {
    /// Fails as [`Gateway::open`](super::Gateway::open) would, except for an address that is in use. It blocks, and changes nothing.
    ///
    /// # Errors
    /// The address is unknown, or needs a token, or the certificate cannot be used.
    pub fn check(&self) -> Result<(), OpenError> {
        self.certificate
            .as_ref()
            .map(Certificate::open)
            .transpose()?;
        let mut refusal = io::ErrorKind::AddrNotAvailable.into();
        let addresses = self.address.to_socket_addrs();
        for address in addresses.map_err(|error| self.cannot_listen(error))? {
            match listening::bind(address) {
                // The node that is being checked may be running, and then holds this address itself.
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => refusal = error,
                _ => return self.check_exposure(address).map(drop),
            }
        }
        Err(self.cannot_listen(refusal))
    }

    /// Refuses to serve clients without a token unless their users can be known. Returns the table that tells those, if there is no token.
    pub(super) fn check_exposure(
        &self,
        address: SocketAddr,
    ) -> Result<Option<SocketTable>, OpenError> {
        if self.token.is_some() || !self.tokens.limited.is_empty() {
            Ok(None)
        } else if !self.allowed_origins.is_empty() {
            Err(OpenError::OriginWithoutToken)
        } else if self.public_url.is_some() {
            Err(OpenError::PublicUrlWithoutToken)
        } else if !address.ip().is_loopback() {
            Err(OpenError::NoToken { address })
        } else {
            let table = SocketTable::open(address.ip());
            table.map(Some).map_err(OpenError::UnknownUsers)
        }
    }

    pub(super) fn cannot_listen(&self, source: io::Error) -> OpenError {
        let address = self.address.clone();
        OpenError::Listen { address, source }
    }
}

/// Why the gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The address cannot be bound.
    #[error("cannot listen for HTTP at {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// Other machines could use it, and there is no token.
    #[error(
        "{address} can be reached from other machines, so HTTP needs a token there: write one into a file that only you can read, and name it with --http-token-file; or listen at 127.0.0.1"
    )]
    NoToken {
        /// The address.
        address: SocketAddr,
    },
    /// Web pages of other sites could use it, and there is no token.
    #[error(
        "--http-allow-origin needs tokens, or every visitor of that site could use the whole mesh: pass --http-token-file or --http-tokens"
    )]
    OriginWithoutToken,
    /// The clients of a proxy could use it, and there is no token.
    #[error(
        "--http-public-url needs a token, or every client of the proxy could use the whole mesh: pass --http-token-file or --http-tokens"
    )]
    PublicUrlWithoutToken,
    /// The system does not tell which user a client is, and there is no token.
    #[error(
        "this system does not tell which user has opened a connection ({0}), so HTTP needs a token: write one into a file that only you can read, and name it with --http-token-file"
    )]
    UnknownUsers(#[source] io::Error),
    /// The certificate or its key cannot be used.
    #[error("cannot use {} for HTTPS: {problem}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
}
