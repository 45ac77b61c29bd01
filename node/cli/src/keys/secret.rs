//! `rolecast secret`: the secret that makes a node a member of a mesh.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use rolecast::{MeshSecret, MeshSecrets};
use serde_json::json;

use crate::settings::secret_source::{SECRET_FILE_VARIABLE, SecretSource};
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// What `rolecast secret` is told.
#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    /// Create the secret of a new mesh
    #[command(after_help = EXAMPLES)]
    New {
        /// Write to this new file, readable only by its owner, instead of stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Rotation, step 1: add a new secret, which nodes trust but do not sign with yet
    #[command(after_help = ROTATION)]
    Add(FileArgs),
    /// Rotation, step 2: sign with the new secret, and keep trusting the old one
    #[command(after_help = ROTATION)]
    Promote(FileArgs),
    /// Rotation, step 3: remove the secret that does not sign, which invalidates its credentials
    #[command(after_help = ROTATION)]
    Retire {
        #[command(flatten)]
        args: FileArgs,
        /// Only say which secret would be removed
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the ids of the secrets in the file, as `rolecast members` lists them
    Show(FileArgs),
}

#[derive(Debug, Args)]
struct FileArgs {
    /// The secret file [env: ROLECAST_SECRET_FILE]
    #[arg(long, alias = "secret-file", value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(crate) fn run(args: SecretArgs, output: &Output) -> Result<(), Failure> {
    let is_dry_run = matches!(args.command, SecretCommand::Retire { dry_run: true, .. });
    let (FileArgs { file }, step): (_, Step) = match args.command {
        SecretCommand::New { out } => return generate(out, output),
        SecretCommand::Add(args) => (args, add),
        SecretCommand::Promote(args) => (args, promote),
        SecretCommand::Retire { args, .. } => (args, retire),
        SecretCommand::Show(args) => (args, show),
    };
    let named = || std::env::var_os(SECRET_FILE_VARIABLE).filter(|path| !path.is_empty());
    let path = file.or_else(|| named().map(PathBuf::from));
    let path = path.ok_or_else(|| Failure::usage("name the secret file with --file"))?;
    let before = SecretSource::File(path.clone()).read()?.secrets;
    let shown = path.display();
    let newer = newer_of(&path, &before);
    let Stepped {
        after,
        warning,
        next,
    } = step(before.clone(), &newer).map_err(|why| Failure::usage(format!("{shown} {why}")))?;
    if let Some(removed) = before.other.as_ref().filter(|_| is_dry_run) {
        if let Some(warning) = warning {
            output.warn(warning);
        }
        return show_retirement(&path, &after.signing, removed, output);
    }
    if after != before {
        replace(&path, &after)
            .map_err(|error| Failure::failed(format!("{shown} cannot be written: {error}")))?;
    }
    if let (None, Some(added)) = (&before.other, &after.other) {
        let note = note_of(&path);
        if let Err(error) = std::fs::write(&note, format!("{}\n", added.id())) {
            output.warn(format_args!(
                "{} cannot be written, so the next steps cannot tell which secret is the new one: {error}",
                note.display()
            ));
        }
    } else if after.other.is_none() && before.other.is_some() {
        let _ = std::fs::remove_file(note_of(&path));
    }
    if let Some(warning) = warning {
        output.warn(warning);
    }
    let ids = Vec::from_iter(after.iter().map(|secret| secret.id().to_string()));
    if output.is_json() {
        return output
            .object(&json!({ "event": "secrets", "file": shown.to_string(), "secrets": ids }));
    }
    let other = ids.get(1).map(|id| format!(", and trusts {id} too"));
    output.line(format_args!(
        "{shown} signs with {}{}",
        ids[0],
        other.unwrap_or_default()
    ))?;
    if !next.is_empty() {
        let ids = ids.join(",");
        output.note(format_args!("copy the file to every machine; when `rolecast members` shows {ids} for all nodes, {next}"));
    }
    Ok(())
}

fn show_retirement(
    path: &Path,
    kept: &MeshSecret,
    removed: &MeshSecret,
    output: &Output,
) -> Result<(), Failure> {
    let file = path.display().to_string();
    let kept = kept.id().to_string();
    let removed = removed.id().to_string();
    if output.is_json() {
        return output.object(&json!({ "event": "retirement-plan", "file": file, "secrets": [kept], "removed": removed }));
    }
    output.line(format_args!(
        "would remove {removed} from {file}, which invalidates its credentials, and keep {kept}"
    ))
}

/// One step of a rotation.
type Step = fn(MeshSecrets, &Newer) -> Result<Stepped, &'static str>;

/// Which of a file's two secrets was added last.
#[derive(PartialEq, Eq)]
enum Newer {
    Signing,
    Other,
    /// The text says why it is not known.
    Unknown(String),
}

struct Stepped {
    after: MeshSecrets,
    warning: Option<String>,
    /// What the operator does next.
    next: &'static str,
}

/// The file in which `add` notes the id of the new secret. The secret file says only which secret signs.
fn note_of(path: &Path) -> PathBuf {
    let mut note = path.as_os_str().to_owned();
    note.push(".newer");
    note.into()
}

/// Reads the note, which exists only on the machine where the rotation began.
fn newer_of(path: &Path, secrets: &MeshSecrets) -> Newer {
    let note = note_of(path);
    let shown = note.display();
    let noted = match std::fs::read_to_string(&note) {
        Ok(noted) => noted,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Newer::Unknown("`rolecast secret add` did not run on this file".to_owned());
        }
        Err(error) => return Newer::Unknown(format!("{shown} cannot be read ({error})")),
    };
    match (secrets.iter()).position(|secret| secret.id().to_string() == noted.trim()) {
        Some(0) => Newer::Signing,
        Some(_) => Newer::Other,
        None => Newer::Unknown(format!("{shown} names neither of the two secrets")),
    }
}

#[expect(clippy::unnecessary_wraps, reason = "it is a `Step`")]
fn show(after: MeshSecrets, _: &Newer) -> Result<Stepped, &'static str> {
    Ok(Stepped {
        after,
        warning: None,
        next: "",
    })
}

fn add(secrets: MeshSecrets, _: &Newer) -> Result<Stepped, &'static str> {
    if secrets.other.is_some() {
        return Err("has two secrets already: go on with `rolecast secret promote` or `retire`");
    }
    let other = Some(MeshSecret::generate());
    Ok(Stepped {
        after: MeshSecrets { other, ..secrets },
        warning: None,
        next: "run `rolecast secret promote`",
    })
}

fn promote(secrets: MeshSecrets, newer: &Newer) -> Result<Stepped, &'static str> {
    let signing = secrets.other.ok_or(ONLY_ONE)?;
    let id = signing.id();
    let warning = match newer {
        Newer::Other => None,
        Newer::Signing => Some(format!(
            "this SWITCHES BACK to the old secret {id}, because the new one was promoted already. To go on with the rotation, run `rolecast secret promote` once more"
        )),
        Newer::Unknown(why) => Some(format!(
            "{why}, so check that {id} is the secret that it added: a second `promote` switches back to the old one"
        )),
    };
    let next = if *newer == Newer::Signing {
        "`rolecast secret retire` cancels the rotation"
    } else {
        "give clients new credentials and run `rolecast secret retire`"
    };
    let other = Some(secrets.signing);
    let after = MeshSecrets { signing, other };
    Ok(Stepped {
        after,
        warning,
        next,
    })
}

fn retire(secrets: MeshSecrets, newer: &Newer) -> Result<Stepped, &'static str> {
    let removed = secrets.other.ok_or(ONLY_ONE)?.id();
    let kept = secrets.signing.id();
    let warning = match newer {
        Newer::Signing => None,
        Newer::Other => Some(format!(
            "this keeps the OLD secret {kept}, removes the new one {removed}, and so cancels the rotation"
        )),
        Newer::Unknown(why) => Some(format!(
            "{why}; this keeps {kept} and removes {removed}. If you skipped `rolecast secret promote`, or ran it twice, it keeps the OLD secret"
        )),
    };
    let next = if *newer == Newer::Signing {
        "they trust only the new secret"
    } else {
        "they trust only that secret"
    };
    let after = secrets.signing.into();
    Ok(Stepped {
        after,
        warning,
        next,
    })
}

/// Replaces a file's secrets in one step, and keeps its comments, its owner and its permissions.
fn replace(path: &Path, secrets: &MeshSecrets) -> io::Result<()> {
    let path = path.canonicalize()?;
    let before = path.metadata()?;
    let mut draft = path.clone().into_os_string();
    draft.push(format!(".{}.new", std::process::id()));
    let draft = PathBuf::from(draft);
    let former = std::fs::read(&path)?;
    let former = String::from_utf8_lossy(&former);
    let lines = former.trim_start_matches('\u{feff}').lines();
    let comments = lines.filter(|line| line.trim_start().starts_with('#'));
    let comments = String::from_iter(comments.flat_map(|line| [line, "\n"]));
    write_new(&draft, format_args!("{comments}{secrets}"))?;
    let finish = || {
        std::os::unix::fs::chown(&draft, Some(before.uid()), Some(before.gid()))?;
        std::fs::set_permissions(&draft, before.permissions())?;
        std::fs::File::open(&draft)?.sync_all()?;
        std::fs::rename(&draft, &path)
    };
    finish().inspect_err(|_| drop(std::fs::remove_file(&draft)))
}

/// Makes a secret.
fn generate(out: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let secret = MeshSecret::generate();
    match out {
        Some(path) => {
            write_new(&path, &secret).map_err(|error| not_written(&path, &error))?;
            if output.is_json() {
                let file = path.to_string_lossy();
                return output.object(&json!({ "event": "secret", "file": file }));
            }
            output.note(format_args!(
                "the secret of a new mesh is in {}; copy it to every node, and to nowhere else",
                path.display()
            ));
            Ok(())
        }
        None if output.is_json() => {
            output.object(&json!({ "event": "secret", "secret": secret.to_string() }))
        }
        None => output.line(&secret),
    }
}

/// Writes a line to a new file that only its owner can read.
pub(crate) fn write_new(path: &Path, secret: impl std::fmt::Display) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(OWNER_ONLY)
        .open(path)?;
    writeln!(file, "{secret}").inspect_err(|_| {
        // A partly written file is no secret, and would block the next attempt.
        let _ = std::fs::remove_file(path);
    })
}

fn not_written(path: &Path, error: &io::Error) -> Failure {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::usage(format!(
            "{path} exists already: choose another name, or remove it if no mesh uses its secret"
        )),
        _ => Failure::failed(format!("{path} cannot be written: {error}")),
    }
}

/// Read and written by the owner, closed to everyone else.
const OWNER_ONLY: u32 = 0o600;

const ONLY_ONE: &str = "has only one secret: a rotation begins with `rolecast secret add`";

const ROTATION: &str = "A rotation has three steps: add, promote and retire.
Run each step on one machine, and copy the file to all others.
Before the next step, wait until `rolecast members` shows the change for every node.
Nodes reload the file automatically.";

const EXAMPLES: &str = "Examples:
  rolecast secret new --out mesh.secret
  rolecast secret new | ssh host 'umask 077; cat > mesh.secret'

Anyone who has the secret can join the mesh, and read and send everything.";
