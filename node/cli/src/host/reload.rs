//! What a reload does besides changing programs, and reloading on SIGHUP.

use std::path::PathBuf;

use rolecast_gateway::Keys;
use rolecast_host::ReloadedKeys;
use rolecast_host::control::{self, Request};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

use crate::settings::http::{HttpOptions, repeated_admin_token};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// The files of the tokens and the certificate with which a node has started, and the gateway that uses them.
#[derive(Clone)]
pub(crate) struct KeyFiles {
    pub(crate) http: HttpOptions,
    pub(crate) keys: Option<Keys>,
}

impl KeyFiles {
    /// Applies the tokens and the certificate, each if it can be used. Blocks.
    pub(crate) fn reload(&self) -> ReloadedKeys {
        let mut reloaded = ReloadedKeys::default();
        let Some(keys) = &self.keys else {
            return reloaded;
        };
        let certificate = keys.reload_certificate().map_err(|why| why.to_string());
        let tokens = self.reload_tokens(keys);
        keys.set_tokens_refusal(tokens.clone().err());
        for (what, outcome) in [("tokens", tokens), ("certificate", certificate)] {
            match outcome {
                Ok(true) => reloaded.applied.push(what.to_owned()),
                Ok(false) => {}
                Err(why) => {
                    let failure = format!("the node keeps its previous {what}: {why}");
                    reloaded.failures.push(failure);
                }
            }
        }
        reloaded
    }

    /// Returns whether there are any.
    fn reload_tokens(&self, keys: &Keys) -> Result<bool, String> {
        let (admin, list) = self.http.read_tokens().map_err(|why| why.to_string())?;
        if let Some(problem) = repeated_admin_token(admin.as_deref(), &list.limited) {
            return Err(problem);
        }
        let has_tokens = admin.is_some() || !list.limited.is_empty();
        // A node without tokens admits clients by their users, which a node that has started with tokens does not look up.
        if !has_tokens && keys.has_tokens() {
            return Err("the files have no token".to_owned());
        }
        keys.replace_tokens(admin.as_deref(), &list);
        Ok(has_tokens || list.visitors_since.is_some())
    }
}

/// Reloads at each SIGHUP: through the daemon at this socket, or else only the tokens and the certificate.
pub(crate) fn spawn_on_hangup(
    daemon: Option<PathBuf>,
    files: KeyFiles,
    output: Output,
) -> Result<(), Failure> {
    let mut hangups = signal(SignalKind::hangup())
        .map_err(|error| Failure::failed(format!("SIGHUP cannot be handled: {error}")))?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            let failures = if let Some(socket) = &daemon {
                let outcome = control::ask(socket, &Request::Reload).await;
                let reloaded = control::last_reload(socket).await;
                if let Ok(reloaded) = &reloaded {
                    warn_of_restart_keys(&reloaded.restart_keys, &output);
                }
                Vec::from_iter(outcome.and(reloaded).err())
            } else {
                let files = files.clone();
                // A panic has been printed.
                let reloaded = spawn_blocking(move || files.reload()).await;
                let ReloadedKeys { applied, failures } = reloaded.unwrap_or_default();
                // The node notices a closed output itself.
                let _ = show_applied(&applied, &output);
                failures
            };
            for why in failures {
                output.warn(format_args!(
                    "the reload after SIGHUP has failed: {}",
                    human::text(&why)
                ));
            }
        }
    });
    Ok(())
}

/// Names the changed keys that a reload could not apply.
pub(crate) fn warn_of_restart_keys(keys: &[String], output: &Output) {
    if !keys.is_empty() {
        output.warn(format_args!(
            "these keys have changed, and need a restart of the daemon: {}",
            keys.join(", ")
        ));
    }
}

/// Says which of the tokens and the certificate a reload has applied, if any.
pub(crate) fn show_applied(applied: &[String], output: &Output) -> Result<(), Failure> {
    if applied.is_empty() {
        Ok(())
    } else if output.is_json() {
        output.object(&json!({ "event": "reloaded", "applied": applied }))
    } else {
        output.line(format_args!(
            "the reload has applied the {}",
            applied.join(" and the ")
        ))
    }
}
