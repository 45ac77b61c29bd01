//! `rolecast kept backup`: copies the running store into a directory.

use std::path::PathBuf;

use clap::Args;
use rolecast::Node;
use serde_json::json;

use super::joining::failure;
use super::{messages, show_namesake};
use crate::terminal::failure::Failure;
use crate::terminal::human::size;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct BackupArgs {
    /// The directory to write on this machine. It must be missing or empty
    dir: Option<PathBuf>,
}

pub(super) async fn run(node: &Node, args: &BackupArgs, output: &Output) -> Result<(), Failure> {
    let Some(dir) = &args.dir else {
        return show_namesake(node, "backup", output).await;
    };
    let mut backup = node.backup_store(dir);
    if !output.is_json() {
        let mut progress = Progress::new();
        progress.title("backing up");
        backup = backup.on_progress(move |copied, all| progress.part(copied, all));
    }
    let backup = backup.await.map_err(failure)?;
    if output.is_json() {
        return output.object(&json!({
            "event": "backup", "dir": dir.to_string_lossy(), "messages": backup.messages,
            "bytes": backup.bytes, "commit_index": backup.commit_index,
        }));
    }
    output.line(format_args!(
        "backed up {} to {} ({})",
        messages(backup.messages),
        dir.display(),
        size(backup.bytes)
    ))
}

const EXAMPLES: &str = "Examples:
  # Back up the store from any machine of the mesh
  rolecast kept backup /backups/monday --config node.toml

The backup has every message that was confirmed before the command started. Senders and consumers keep working.

To restore it:
  1. Stop all keepers.
  2. Copy the backup into the empty store directory of one keeper, and leave the others empty.
  3. Start all keepers, and run `rolecast kept recover --yes`.

Without DIR, the command shows the role named backup.";
