//! Issuing the tokens with which the visitors of a web site subscribe over HTTP.

use std::time::Duration;

use rolecast_transport::{VisitorToken, VisitorTokenError};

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
        self.visitor_token_for(self, names, valid_for)
    }

    /// The same on behalf of another node in this process, and within its rights.
    #[doc(hidden)]
    pub fn visitor_token_for(
        &self,
        asker: &Node,
        names: impl IntoIterator<Item: AsRef<str>>,
        valid_for: Duration,
    ) -> Result<VisitorToken, VisitorTokenError> {
        let names = VisitorToken::parse_names(names)?;
        for name in &names {
            let checked = asker.shared().restrictions.check_holding(name);
            checked.map_err(|why| VisitorTokenError::Forbidden(why.to_string()))?;
        }
        self.trust().issue_visitor_token(names, valid_for)
    }
}
