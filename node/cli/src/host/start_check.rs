//! Whether a node could start: `rolecast node --check`, and the same for the restart check of a node that runs.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rolecast_gateway::findings::{StartCheck, StartVerdict};
use rolecast_host::Daemon;
use serde_json::json;
use tokio::runtime::Builder;

use crate::host::node::{NodeArgs, Parts};
use crate::mesh::session::block_on;
use crate::settings::http;
use crate::settings::node_options::Settings;
use crate::terminal::failure::Failure;
use crate::terminal::log;
use crate::terminal::output::Output;

/// More free descriptors than a check needs.
const DESCRIPTORS_NEEDED: usize = 32;

/// Runs `rolecast node --check`.
pub(crate) fn run(args: &NodeArgs, output: &Output) -> Result<(), Failure> {
    check(args, output)?;
    if output.is_json() {
        return output.object(&json!({ "event": "checked" }));
    }
    output.note("nothing in these settings and files prevents a start");
    Ok(())
}

/// The check for a node that has started with these settings. `None` if a file is a pipe, which can be read only once.
pub(crate) fn for_restart(args: NodeArgs, first: &Settings, output: &Output) -> Option<StartCheck> {
    let files = first.trust.files().into_iter().chain(first.http.files());
    if !files.chain(args.config_path()).all(|file| file.is_file()) {
        return None;
    }
    let output = output.without_warnings();
    Some(StartCheck::new(move || {
        match log::silently(|| check(&args, &output)) {
            Ok(()) => StartVerdict::Starts,
            // A busy node may be out of file descriptors, which says nothing about a fresh start.
            Err(_) if lacks_descriptors() => StartVerdict::Unknown,
            Err(why) => StartVerdict::Fails(why.to_string()),
        }
    }))
}

/// Makes the plan of a start, and has each part read its files instead of starting. It blocks.
fn check(args: &NodeArgs, output: &Output) -> Result<(), Failure> {
    let plan = args.plan(output)?;
    let Parts { http, daemon, .. } = plan.parts(output)?;
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| Failure::failed(format!("the runtime cannot be started: {error}")))?;
    let store = plan.settings.store.dir.clone();
    block_on(&runtime, plan.settings.check())?;
    if let Some(store) = store.filter(|store| !has_files(store)) {
        output.warn(format_args!(
            "the store {} is empty, as on a first start; if it should hold messages, check the path and its mount",
            store.display()
        ));
    }
    http.as_ref().map(http::check).transpose()?;
    if let Some(daemon) = daemon {
        for warning in Daemon::check(&daemon.settings).map_err(Failure::failed)? {
            output.warn(warning);
        }
    }
    Ok(())
}

/// An empty file system may have the directory `lost+found`.
fn has_files(directory: &Path) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().is_file())
}

fn lacks_descriptors() -> bool {
    let opened = (0..DESCRIPTORS_NEEDED).map(|_| File::open("/dev/null"));
    opened.collect::<io::Result<Vec<_>>>().is_err()
}
