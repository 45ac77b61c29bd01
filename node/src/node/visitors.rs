//! Issuing the tokens with which the visitors of a web site subscribe over HTTP.

use std::time::Duration;

use rolecast_transport::{VisitorSending, VisitorToken, VisitorTokenError};

use crate::node::Node;

impl Node {
    /// Issues a token with which a browser may subscribe to these roles and patterns at any node's HTTP API, and do nothing else.
    ///
    /// Nothing is sent or stored, so the token cannot be revoked: keep `valid_for` short. It is at most 24 hours.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let token = node.visitor_token(["user:17:*"], std::time::Duration::from_secs(600))?;
    /// println!("Authorization: Bearer {token}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// A name or the duration cannot be used, this process may not subscribe to a name itself, or it cannot sign for the whole mesh.
    pub fn visitor_token(
        &self,
        names: impl IntoIterator<Item: AsRef<str>>,
        valid_for: Duration,
    ) -> Result<VisitorToken, VisitorTokenError> {
        self.sending_visitor_token(names, [""; 0], Duration::ZERO, valid_for)
    }

    /// As [`visitor_token`](Self::visitor_token), for a browser that may also send messages and requests of up to 64 KiB to the roles within `send`.
    ///
    /// Each node lets it send once in every `interval`, or a second's worth at once.
    ///
    /// # Errors
    /// Also if this process may not send to a name itself, or if the interval is below 1 ms or above 24 hours.
    pub fn sending_visitor_token(
        &self,
        subscribe: impl IntoIterator<Item: AsRef<str>>,
        send: impl IntoIterator<Item: AsRef<str>>,
        interval: Duration,
        valid_for: Duration,
    ) -> Result<VisitorToken, VisitorTokenError> {
        self.visitor_token_for(self, subscribe, send, interval, valid_for)
    }

    /// Issues a visitor token on behalf of another node in this process, and within that node's rights.
    pub(crate) fn visitor_token_for(
        &self,
        asker: &Node,
        names: impl IntoIterator<Item: AsRef<str>>,
        send: impl IntoIterator<Item: AsRef<str>>,
        interval: Duration,
        valid_for: Duration,
    ) -> Result<VisitorToken, VisitorTokenError> {
        let names = VisitorToken::parse_names(names)?;
        for name in &names {
            let checked = asker.shared().restrictions.check_holding(name);
            checked.map_err(|why| VisitorTokenError::Forbidden(why.to_string()))?;
        }
        let send = Vec::from_iter(send);
        let send = (!send.is_empty())
            .then(|| VisitorToken::parse_names(send))
            .transpose()?;
        for name in send.iter().flatten() {
            let checked = asker.shared().restrictions.check_sending(name);
            checked.map_err(|why| VisitorTokenError::Forbidden(why.to_string()))?;
        }
        let sending = send.map(|names| VisitorSending { names, interval });
        self.trust().issue_visitor_token(names, sending, valid_for)
    }
}
