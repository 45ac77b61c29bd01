//! `rolecast operator`: the key with which commands change programs on other machines.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use rolecast_host::OperatorKey;
use serde_json::json;

use crate::keys::secret::write_new;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// What `rolecast operator` is told.
#[derive(Debug, Args)]
pub(crate) struct OperatorArgs {
    #[command(subcommand)]
    command: OperatorCommand,
}

#[derive(Debug, Subcommand)]
enum OperatorCommand {
    /// Create an operator's key pair, and print the public key
    #[command(after_help = EXAMPLES)]
    New {
        /// Write the private key to this new file [default: ROLECAST_OPERATOR_KEY, or ~/.config/rolecast/operator.key]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Print the public key that belongs to a private key
    #[command(after_help = EXAMPLES)]
    Show {
        /// The file with the private key [default: ROLECAST_OPERATOR_KEY, or ~/.config/rolecast/operator.key]
        #[arg(long, value_name = "FILE")]
        operator_key: Option<PathBuf>,
    },
}

pub(crate) fn run(args: OperatorArgs, output: &Output) -> Result<(), Failure> {
    let no_place = || Failure::usage("there is no home directory: name the key's file");
    let (path, key) = match args.command {
        OperatorCommand::New { out } => {
            let path = out.or_else(named).or_else(usual).ok_or_else(no_place)?;
            let key = OperatorKey::generate();
            create(&path, &key)?;
            output.note(format_args!(
                "the private key is in {}; add the public one to `operators = [\"..\"]` in each daemon's configuration, and run `rolecast reload` there",
                path.display()
            ));
            (path, key)
        }
        OperatorCommand::Show { operator_key } => {
            let path = operator_key
                .or_else(named)
                .or_else(usual)
                .ok_or_else(no_place)?;
            let key = read(&path)?;
            (path, key)
        }
    };
    let public = key.operator().to_string();
    if output.is_json() {
        output.object(
            &json!({ "event": "operator", "public_key": public, "file": path.to_string_lossy() }),
        )
    } else {
        output.line(public)
    }
}

/// The key that the flag or the environment names, or else the one at the usual place if there is one.
pub(crate) fn find(flag: Option<&Path>) -> Result<Option<OperatorKey>, Failure> {
    let path = flag.map(Path::to_owned).or_else(named);
    let path = path.or_else(|| usual().filter(|path| path.exists()));
    path.as_deref().map(read).transpose()
}

fn read(path: &Path) -> Result<OperatorKey, Failure> {
    let pem = std::fs::read_to_string(path).map_err(|error| error.to_string());
    pem.and_then(|pem| OperatorKey::from_pem(&pem))
        .map_err(|why| {
            Failure::usage(format!(
                "the operator's key {} cannot be used: {why}; `rolecast operator new` makes one",
                path.display()
            ))
        })
}

fn create(path: &Path, key: &OperatorKey) -> Result<(), Failure> {
    let directory = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = directory.and_then(|()| write_new(path, key.to_pem().trim_end()));
    let path = path.display();
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::usage(format!(
            "{path} exists already: `rolecast operator show` prints its public key, and --out names another file"
        )),
        _ => Failure::failed(format!("{path} cannot be written: {error}")),
    })
}

fn named() -> Option<PathBuf> {
    variable("ROLECAST_OPERATOR_KEY")
}

fn usual() -> Option<PathBuf> {
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    Some(base?.join("rolecast/operator.key"))
}

fn variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}

const EXAMPLES: &str = "Examples:
  # Create a key; add its public half to `operators` in each daemon's file
  rolecast operator new
  # Deploy to another machine; the private key signs the change
  rolecast deploy resize ./resize-2 --on rack-7

An operator can run any file as the user of any program on those daemons.";
