//! A gateway without a listener, whose connections are streams in memory. The simulator runs it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use nix::unistd::geteuid;
use rolecast::Node;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OnceCell, watch};

use super::connection::Connection;
use super::socket::Responding;
use super::{Drain, Gateway};
use crate::auth::guard::Guard;
use crate::auth::tokens::Tokens;

/// The end of a gateway to which programs in the same process connect. It needs no token.
#[doc(hidden)]
#[derive(Clone)]
pub struct InMemory(Drain);

impl InMemory {
    /// As [`Gateway::serve`], for a node that has seeds.
    pub fn serve(node: Node) -> (impl Future<Output = ()>, Self) {
        let gateway = Gateway {
            expects_others: true,
            ..Gateway::default()
        };
        let (serving, drain) = gateway.serve(node);
        (serving, InMemory(drain))
    }

    /// The handle with which it is drained.
    #[must_use]
    pub fn drain(&self) -> &Drain {
        &self.0
    }

    /// Serves one connection until it ends.
    pub async fn accept(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        self.drain().connected.notify_one();
        let connection = Connection {
            client: address,
            user: Some(geteuid().as_raw()),
            server: address,
            api: Arc::clone(&self.0.api),
            tenants: None,
            sessions: Arc::clone(&self.0.sessions),
            guard: Guard::new(Tokens::default(), None),
            is_private: false,
            refusal: None,
            owner: OnceCell::new(),
            grant: Mutex::default(),
            responding: Responding::default(),
            expires_at: watch::Sender::new(None),
        };
        connection.serve(stream).await;
    }
}
