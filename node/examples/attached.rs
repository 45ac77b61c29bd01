//! A program for the daemon of its machine: it needs no secret, seed or port, and answers requests to the role `upper`.
//!
//! `docs/operating/supervising.md` has the daemon's configuration.

use rolecast::{InboxItem, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::attach().await?;
    let mut inbox = node.register("upper").await?;
    // The inbox ends when the daemon replaces or stops the program.
    while let Some(item) = inbox.next().await {
        if let InboxItem::Message(message) = item {
            let upper = message.payload().to_ascii_uppercase();
            // The caller may have given up.
            let _ = message.reply(upper).await;
        }
    }
    Ok(())
}
