//! `rolecast credential`: letting a client in with less than the secret, and shutting it out again.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use rolecast::{Credential, CredentialId, Revocation, RevokeError, Right, Rights};
use rolecast_gateway::describe;
use rolecast_host::control;
use rolecast_usage::units::parse_rate;
use serde_json::json;

use crate::keys::secret::write_new;
use crate::mesh::session::visit;
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::settings::secret_source::SecretSource;
use crate::settings::trust::{Trust, read_credential};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human::number_of;
use crate::terminal::output::Output;
use crate::terminal::table::{Cell, Table};

/// What `rolecast credential` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CredentialArgs {
    #[command(subcommand)]
    command: CredentialCommand,
}

#[derive(Debug, Subcommand)]
enum CredentialCommand {
    /// Create a credential. Needs the mesh secret, but no running mesh
    New(NewArgs),
    /// Show what a credential allows, and when it expires
    Show {
        /// The credential file
        file: PathBuf,
    },
    /// Revoke a credential in the whole mesh, and close its links
    Revoke {
        /// The credential file, or the credential's id
        #[arg(value_name = "FILE|ID")]
        which: String,
        /// Only count the processes that use the credential
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        mesh: Box<MeshOptions>,
    },
    /// List the revoked credentials
    Revoked(Box<MeshOptions>),
    /// Create a short-lived token with which a browser may subscribe over HTTP
    Visitor(Box<VisitorArgs>),
}

#[derive(Debug, Args)]
struct VisitorArgs {
    /// Allow subscribing to this role or pattern, such as 'user:17:*'. Can be repeated
    #[arg(long, value_name = "ROLE", required = true)]
    subscribe: Vec<String>,
    /// Also allow sending messages and requests to the roles within this name or pattern. Can be repeated
    #[arg(long, value_name = "ROLE")]
    send: Vec<String>,
    /// How often the browser may send through each node, such as 30/m [default: 10/s]
    #[arg(long, value_name = "RATE", default_value = "10/s", requires = "send", value_parser = parse_rate)]
    send_rate: Duration,
    /// How long the token is valid, at most 24h
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    valid_for: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

#[derive(Debug, Args)]
struct NewArgs {
    /// The client's name, as shown in logs and in `rolecast members`
    #[arg(long)]
    name: String,
    /// Allow sending to this role, queue or pattern, such as 'orders:*'. Can be repeated
    #[arg(long, value_name = "ROLE")]
    send: Vec<String>,
    /// Allow holding, owning, working for and consuming this role, queue or pattern. Can be repeated
    #[arg(long, value_name = "ROLE")]
    hold: Vec<String>,
    /// How long the credential is valid, at most 365d
    #[arg(long = "for", value_name = "DURATION", default_value = "30d", value_parser = parse_duration)]
    valid_for: Duration,
    /// Write to this new file, readable only by its owner, instead of stdout
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The file with the mesh secret [env: ROLECAST_SECRET_FILE, or the secret itself in ROLECAST_SECRET]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct MeshOptions {
    /// How long to wait for a node to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

pub(crate) fn run(args: CredentialArgs, output: &Output) -> Result<(), Failure> {
    match args.command {
        CredentialCommand::New(args) => issue(args, output),
        CredentialCommand::Show { file } => show(&read_credential(&file)?, None, output),
        CredentialCommand::Revoke {
            which,
            dry_run,
            mesh,
        } => revoke(&which, dry_run, &mesh, output),
        CredentialCommand::Revoked(mesh) => list(&mesh, output),
        CredentialCommand::Visitor(args) => issue_for_visitor(&args, output),
    }
}

fn issue(args: NewArgs, output: &Output) -> Result<(), Failure> {
    let variable = |name: &str| std::env::var(name).ok();
    let source = SecretSource::from_flag_or_environment(args.secret_file, variable)?;
    let secret = source
        .ok_or_else(SecretSource::missing)?
        .read()?
        .secrets
        .signing;
    let rights = Rights::new(&args.send, &args.hold).map_err(Failure::usage)?;
    if rights == Rights::default() {
        output.warn("without --send or --hold, this credential only sees the members and receives broadcasts");
    }
    for list in args
        .send
        .iter()
        .chain(&args.hold)
        .filter(|role| role.contains(','))
    {
        output.warn(format_args!(
            "{list} is one name: for several roles, repeat the flag"
        ));
    }
    let credential = Credential::issue(&secret, &args.name, rights, args.valid_for);
    let credential = credential.map_err(|error| Failure::usage(error.to_string()))?;
    let Some(path) = args.out else {
        return if output.is_json() {
            show(
                &credential,
                Some(("credential", credential.to_string())),
                output,
            )
        } else {
            output.line(&credential)
        };
    };
    let shown = path.display();
    write_new(&path, &credential).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::usage(format!(
            "{shown} exists already: choose another name, and move the new file over it to renew a credential that is in use"
        )),
        _ => Failure::failed(format!("{shown} cannot be written: {error}")),
    })?;
    show(&credential, Some(("file", shown.to_string())), output)
}

fn issue_for_visitor(args: &VisitorArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Companion("credential"), output)?;
    visit(settings, output, async |node, _| {
        let token =
            node.sending_visitor_token(&args.subscribe, &args.send, args.send_rate, args.valid_for);
        let token = token.map_err(|error| Failure::usage(error.to_string()))?;
        if !output.is_json() {
            return output.line(&token);
        }
        let mut object = describe::visitor_token(&token);
        object["event"] = json!("visitor-token");
        output.object(&object)
    })
}

/// Shows a credential, with one more field in JSON.
fn show(
    credential: &Credential,
    field: Option<(&str, String)>,
    output: &Output,
) -> Result<(), Failure> {
    let info = credential.info();
    let secret = credential.secret();
    if output.is_json() {
        let mut object = describe::credential(info);
        object["event"] = json!("credential");
        object["secret"] = json!(secret.to_string());
        if let Some((name, value)) = field {
            object[name] = json!(value);
        }
        return output.object(&object);
    }
    output.line(format_args!(
        "name     {}\nid       {}\nsend     {}\nhold     {}\nexpires  {}\nsecret   {secret}",
        info.name,
        info.id,
        info.rights.list(Right::Send),
        info.rights.list(Right::Hold),
        expiry(info.id),
    ))
}

fn revoke(
    which: &str,
    is_dry_run: bool,
    mesh: &MeshOptions,
    output: &Output,
) -> Result<(), Failure> {
    let (revocation, secret) = match which.trim().parse::<CredentialId>() {
        Ok(id) => (Revocation::new(id, ""), None),
        Err(error) if !Path::new(which).exists() => {
            return Err(Failure::usage(format!(
                "there is no file {which}, and {error}; `rolecast members --json` shows the ids that are in use"
            )));
        }
        Err(_) => {
            let credential = read_credential(Path::new(which))?;
            let info = credential.info();
            (
                Revocation::new(info.id, &info.name),
                Some(credential.secret()),
            )
        }
    };
    let settings = mesh
        .node
        .settings(Part::visitor("credential", !is_dry_run), output)?;
    let trust = settings.trust.clone();
    let mesh_name = settings.mesh_name();
    let url_check = settings.url_check.clone();
    visit(settings, output, async |node, seeds| {
        let members = find_mesh(&mut View::of(node), seeds, mesh.wait).await?;
        url_check.run(node).await?;
        if let Some(secret) =
            secret.filter(|id| !members.iter().any(|member| member.secrets.contains(id)))
        {
            return Err(Failure::failed(format!(
                "no node here says that it trusts the credential's secret {secret}: it is of another mesh or of a retired secret, and nothing was revoked"
            )));
        }
        let in_use = members
            .iter()
            .filter_map(|member| member.credential.as_ref());
        let users = in_use.filter(|own| own.id == revocation.id).count();
        if secret.is_none() && users == 0 {
            output.warn("no process uses a credential with this id at the moment: check the id for typing errors");
        }
        output.note(format_args!(
            "in the mesh of {mesh_name}, the credential is used by {}",
            number_of(users, "client")
        ));
        if is_dry_run {
            return show_revocation_plan(revocation.id, users, &mesh_name, output);
        }
        let revoked = node.revoke(revocation.clone()).await;
        let mut unconfirmed = revoked.map_err(revoke_failure)?.unconfirmed;
        let mut names = Vec::from_iter(unconfirmed.iter().map(ToString::to_string));
        if let Trust::Daemon(socket) = &trust {
            let failed = control::failed_nodes(socket).await.map_err(|why| {
                Failure::failed(format!(
                    "the credential is revoked, but failed nodes may not know that: {why}"
                ))
            })?;
            for (node, addr) in failed {
                if !unconfirmed.contains(&node) {
                    unconfirmed.push(node);
                    names.push(format!("{node} at {addr} (declared failed)"));
                }
            }
        }
        if !names.is_empty() {
            output.warn(format_args!(
                "{} did not confirm the revocation, and may serve the client until it is reachable again: {}",
                number_of(names.len(), "node"),
                names.join(", ")
            ));
        }
        // A seat is missed even where no daemon remembers its node.
        let electors = node.electors().await;
        let seats = electors
            .iter()
            .map(|elector| elector.seats)
            .max()
            .unwrap_or(0);
        for seat in (1..=seats).filter(|seat| electors.iter().all(|one| one.seat != *seat)) {
            output.warn(format_args!(
                    "elector {seat} is missing: if it is only cut off, it serves the client until it is back"
                ));
        }
        let mut object = describe::revocation(&revocation);
        object["unconfirmed"] = unconfirmed.iter().map(|node| node.to_hex()).collect();
        object["mesh"] = mesh_name.as_str().into();
        if output.is_json() {
            output.object(&object)
        } else {
            output.line(format_args!("the credential {} is revoked", revocation.id))
        }
    })
}

fn show_revocation_plan(
    id: CredentialId,
    users: usize,
    mesh: &str,
    output: &Output,
) -> Result<(), Failure> {
    if output.is_json() {
        output.object(&json!({ "event": "revocation-plan", "id": id.to_string(), "clients": users, "mesh": mesh }))
    } else {
        output.line(format_args!("would revoke the credential {id}"))
    }
}

fn revoke_failure(error: RevokeError) -> Failure {
    match error {
        RevokeError::NotStored => Failure::failed(format!(
            "{error}; a node gets that directory with --state-dir DIR (`state-dir` in the configuration file)"
        )),
        error => Failure::failed(error.to_string()),
    }
}

fn list(mesh: &MeshOptions, output: &Output) -> Result<(), Failure> {
    let settings = mesh.node.settings(Part::Visitor("credential"), output)?;
    visit(settings, output, async |node, seeds| {
        find_mesh(&mut View::of(node), seeds, mesh.wait).await?;
        let revoked = node.revocations().await;
        let revoked = revoked.map_err(|error| Failure::failed(error.to_string()))?;
        if output.is_json() {
            return revoked
                .iter()
                .try_for_each(|revocation| output.object(&describe::revocation(revocation)));
        }
        if revoked.is_empty() {
            return output.line("no credential is revoked");
        }
        let mut table = Table::with_heads(["id", "name", "expires"]);
        for Revocation { id, name, .. } in revoked {
            table.row([id.to_string(), name, expiry(id)].map(Cell::plain).into());
        }
        output.text(&table.render())
    })
}

fn expiry(id: CredentialId) -> String {
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(id.expires_unix_s());
    match at
        .duration_since(SystemTime::now())
        .map(|left| left.as_secs())
    {
        Err(_) => "already expired".to_owned(),
        Ok(left @ 172_800..) => format!("in {} days", (left + 60) / 86_400),
        Ok(left @ 7_200..) => format!("in {} hours", (left + 60) / 3_600),
        Ok(left @ 120..) => format!("in {} minutes", left / 60),
        Ok(left) => format!("in {left} s"),
    }
}

const EXAMPLES: &str = "Examples:
  # Create a credential to give to a client instead of the secret
  rolecast credential new --name shop --send 'orders:*' --hold shop:replies \\
      --for 30d --out shop.credential --secret-file mesh.secret
  # Use it; ROLECAST_CREDENTIAL_FILE can replace the flag
  rolecast send orders:new hello --credential shop.credential \\
      --seed 127.0.0.1:7400
  # Revoke it
  rolecast credential revoke shop.credential --secret-file mesh.secret \\
      --seed 127.0.0.1:7400
  # Let a browser subscribe to one user's notifications for ten minutes
  rolecast credential visitor --subscribe 'user:17:*' --secret-file mesh.secret";
