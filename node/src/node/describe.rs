//! Changing the description of a running node.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;

use rolecast_membership::{Description, RecordError, Service};
use tokio::sync::oneshot;

use super::Node;
use crate::error::ClosedReason;
use crate::node::driver::command::Command;

impl Node {
    /// Changes what this node tells the others about itself: its site, host, service and labels.
    ///
    /// Everything that one call sets changes atomically; the rest stays as it is.
    /// For a channel [to one site](crate::Channel::in_site), host or service, a node that moves away drops the role, and a node that moves there takes it up.
    /// Once polled, the change is made, even if the future is dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let node = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// use rolecast::MeshEvent;
    ///
    /// let mut watch = first.watch();
    /// first.wait_for("*", 2).await?;
    /// node.describe().site("fra").label("load", "0.7").await?;
    /// while let Some(event) = watch.next().await {
    ///     if let MeshEvent::Updated(member) = event {
    ///         assert_eq!((member.site.as_str(), member.labels["load"].as_str()), ("fra", "0.7"));
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`DescribeError::Record`] if a text or the number of labels passes a limit, and [`DescribeError::Closed`] if the node is closed; nothing changes then.
    pub fn describe(&self) -> Describe<'_> {
        Describe {
            node: self,
            change: DescriptionChange::default(),
        }
    }
}

/// A change of this node's description, to be awaited; see [`Node::describe`].
///
/// Cancel safe: once polled, the change is made, even if the future is dropped.
#[must_use = "nothing changes before this is awaited"]
pub struct Describe<'a> {
    node: &'a Node,
    change: DescriptionChange,
}

/// The fields to change.
#[derive(Debug, Default)]
pub(crate) struct DescriptionChange {
    site: Option<String>,
    host: Option<String>,
    service: Option<Service>,
    /// Labels to set, or to remove.
    labels: Vec<(String, Option<String>)>,
}

impl DescriptionChange {
    pub(crate) fn apply(self, description: &mut Description) {
        let DescriptionChange {
            site,
            host,
            service,
            labels,
        } = self;
        description.site = site.unwrap_or(std::mem::take(&mut description.site));
        description.host = host.unwrap_or(std::mem::take(&mut description.host));
        description.service = service.unwrap_or(std::mem::take(&mut description.service));
        for (key, value) in labels {
            match value {
                Some(value) => description.labels.insert(key, value),
                None => description.labels.remove(&key),
            };
        }
    }
}

impl<'a> Describe<'a> {
    /// Sets the node's site: the place where it is.
    pub fn site(mut self, site: impl Into<String>) -> Self {
        self.change.site = Some(site.into());
        self
    }

    /// Sets the node's host: the machine on which it runs.
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.change.host = Some(host.into());
        self
    }

    /// Sets the node's service, and its instance number among the nodes of that service on its host.
    pub fn service(mut self, name: impl Into<String>, instance: u32) -> Self {
        let name = name.into();
        self.change.service = Some(Service { name, instance });
        self
    }

    /// Sets a label.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.change.labels.push((key.into(), Some(value.into())));
        self
    }

    /// Removes a label.
    pub fn without_label(mut self, key: impl Into<String>) -> Self {
        self.change.labels.push((key.into(), None));
        self
    }

    async fn run(self) -> Result<(), DescribeError> {
        let shared = self.node.shared();
        let change = self.change;
        let (done, described) = oneshot::channel();
        shared.submit(Command::Describe { change, done })?;
        match described.await {
            Ok(result) => Ok(result?),
            Err(_) => Err(shared.closed_reason().into()),
        }
    }
}

/// Why a node's description was not changed; it is what it was before.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DescribeError {
    /// A text is too long, or there are too many labels.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
}

impl<'a> IntoFuture for Describe<'a> {
    type Output = Result<(), DescribeError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for Describe<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Describe")
            .field("change", &self.change)
            .finish_non_exhaustive()
    }
}
