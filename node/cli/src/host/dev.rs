//! `rolecast dev`: one node with everything that a first try needs.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::Args;
use nix::fcntl::{Flock, FlockArg};
use rolecast::MeshSecret;
use rolecast_host::{development_socket, find_socket, user_state_directory};

use crate::host::node::{self, Plan};
use crate::keys::secret::write_new;
use crate::settings::daemon_config::DaemonConfig;
use crate::settings::daemon_config::whole_path;
use crate::settings::elector_number::ElectorNumber;
use crate::settings::http::HttpOptions;
use crate::settings::node_options::NodeOptions;
use crate::terminal::failure::Failure;
use crate::terminal::human::shell_word;
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};

/// The arguments of `rolecast dev`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DevArgs {
    /// The directory for the secret, the kept messages and the programs' logs [default: ~/.local/state/rolecast/dev]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also run the programs in this file, and ignore its other keys [default: programs.toml in the directory]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The UDP address of the mesh; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7400")]
    listen: String,
    /// The address of the live page and the HTTP API
    #[arg(long, value_name = "HOST:PORT", default_value = USUAL_HTTP)]
    http: String,
    /// A file with the token for HTTP requests; required for other machines and other users
    #[arg(long, value_name = "FILE")]
    http_token_file: Option<PathBuf>,
}

/// Runs the node until Ctrl-C.
pub(crate) fn run(args: DevArgs, output: &Output) -> Result<(), Failure> {
    let dir = args
        .dir
        .or_else(|| Some(user_state_directory()?.join("dev")));
    let dir = whole_path(&dir.ok_or_else(|| {
        Failure::usage("HOME is not set: name a directory for the node's files with --dir")
    })?)?;
    let _lock = prepare(&dir).map_err(|error| {
        let dir = dir.display();
        Failure::usage(match error.kind() {
            io::ErrorKind::WouldBlock => format!(
                "`rolecast dev` is already running in {dir}: use that node, or stop it with Ctrl-C"
            ),
            _ => format!(
                "the directory {dir} cannot be written: {error}; name another one with --dir"
            ),
        })
    })?;
    let state = dir.join("state");
    let options = NodeOptions::alone(args.listen, dir.join(SECRET_FILE), state.clone());
    let mut settings = options.settings_from_flags(output)?;
    settings.elector = Some(ElectorNumber { seat: 1, seats: 1 });
    settings.store.dir = Some(dir.join("store"));
    settings.http = HttpOptions {
        address: Some(args.http),
        token_file: args.http_token_file,
        ..HttpOptions::default()
    };
    if settings.http.lacks_token_on_this_system() {
        let file = dir.join(TOKEN_FILE);
        if !file.exists() {
            write_new(&file, MeshSecret::generate()).map_err(|error| {
                Failure::failed(format!("{} cannot be written: {error}", file.display()))
            })?;
        }
        output.note(format_args!(
            "on this system, HTTP needs a token; for the clients, run: export ROLECAST_TOKEN=\"$(cat {})\"",
            shell_word(&file.to_string_lossy())
        ));
        settings.http.token_file = Some(file);
    }
    let config = args.config.unwrap_or_else(|| dir.join(PROGRAMS_FILE));
    let socket = development_socket().filter(|usual| !is_served(usual));
    let socket = socket.unwrap_or_else(|| dir.join("host.sock"));
    let daemon = DaemonConfig::for_development(&config, &state, whole_path(&socket)?)?;
    let plan = Plan {
        settings,
        daemon: Some(daemon),
        development_dir: Some(dir),
    };
    node::run_plan(plan, None, output)?;
    // A stale socket would hide that of another user's node from that user's commands.
    let _ = fs::remove_file(socket);
    Ok(())
}

fn is_served(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}

/// Prints where the node is, and what to try first.
pub(crate) fn show_banner(
    dir: &Path,
    page: &str,
    socket: &Path,
    join_command: &str,
    output: &Output,
) -> Result<(), Failure> {
    let mut export = match find_socket().and_then(|found| whole_path(&found).ok()) {
        Some(found) if found == socket => String::new(),
        _ => format!(
            "  export ROLECAST_ATTACH={}\n",
            shell_word(&socket.to_string_lossy())
        ),
    };
    if page != format!("http://{USUAL_HTTP}/") {
        export += &format!("  export ROLECAST_URL={}\n", shell_word(page));
    }
    output.line(format_args!(
        "A development node is running {DIM}(Ctrl-C stops it){DIM:#}.

  live page and HTTP API  {NAME}{page}{NAME:#}
  secret and data         {}
  to add a node           {join_command}

In other terminals, try:
{export}  rolecast listen chat
  rolecast send chat hello
",
        dir.display()
    ))
}

/// Creates the directory, the secret and the file of programs, unless they exist. Returns the lock on the directory.
fn prepare(dir: &Path) -> io::Result<Flock<File>> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let lock = Flock::lock(
        File::create(dir.join(".lock"))?,
        FlockArg::LockExclusiveNonblock,
    );
    let lock = lock.map_err(|(_, errno)| errno)?;
    if !dir.join(SECRET_FILE).exists() {
        write_new(&dir.join(SECRET_FILE), MeshSecret::generate())?;
    }
    if !dir.join(PROGRAMS_FILE).exists() {
        fs::write(dir.join(PROGRAMS_FILE), PROGRAMS_TEMPLATE)?;
    }
    Ok(lock)
}

/// Where the Python client looks for a node.
const USUAL_HTTP: &str = "127.0.0.1:7480";
const SECRET_FILE: &str = "mesh.secret";
const TOKEN_FILE: &str = "http.token";
const PROGRAMS_FILE: &str = "programs.toml";

const PROGRAMS_TEMPLATE: &str = r#"# The programs that `rolecast dev` runs. After a change, run `rolecast reload`.
#
# [program.upper]
# command = ["rolecast", "work", "upper", "--with", "tr a-z A-Z"]
"#;

const EXAMPLES: &str =
    "The node has a secret, an elector, a store, the live page and a socket for other
processes. While it runs, your commands, Python's Mesh() and Rust's Node::attach()
need no settings, except for any `export` lines that it prints. Kept messages
survive a restart; delete the directory to start over.

Examples:
  rolecast dev

  # Also run the [program.NAME] tables of a file, and stop them on Ctrl-C
  rolecast dev --config programs.toml

  # Use another directory and any free ports
  rolecast dev --dir ./mesh --listen 127.0.0.1:0 --http 127.0.0.1:0

In production, use `rolecast node`.";
