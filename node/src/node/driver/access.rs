//! Closing the links of secrets and credentials that have ended, and storing revocations.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{Revocation, Time};
use rolecast_transport::Link;

use super::Driver;
use super::command::Command;
use super::links::CLOSE_SEVERED;
use crate::node::revocation_files::RevocationFiles;
use crate::runtime::clock::wall_clock_ms;

pub(super) struct Access {
    /// When the links are next checked for expired credentials, if any has one.
    pub(super) review_at: Option<Time>,
    /// When a write of the revocations that has failed is repeated.
    pub(super) rewrite_at: Option<Time>,
    has_write_failed: bool,
    /// The version of the engine's revocations that the transport has.
    version: u64,
    files: RevocationFiles,
}

impl Access {
    pub(super) fn new(files: RevocationFiles) -> Self {
        Access {
            review_at: None,
            rewrite_at: None,
            has_write_failed: false,
            version: 0,
            files,
        }
    }
}

impl Driver {
    /// Acts on new revocations, and on credentials that have expired.
    pub(super) fn check_access(&mut self) {
        let version = self.engine.revocations_version();
        if std::mem::replace(&mut self.access.version, version) != version {
            let entries = self.revocations();
            self.shared
                .trust
                .trust
                .set_revoked(entries.iter().map(|revocation| revocation.id).collect());
            self.store_revocations(version, entries);
            self.review_all();
        } else if self.access.review_at.is_some_and(|at| at <= self.now) {
            self.review_all();
        }
        if self.access.rewrite_at.is_some_and(|at| at <= self.now) {
            let entries = self.revocations();
            self.store_revocations(version, entries);
        }
    }

    /// The current revocations.
    pub(super) fn revocations(&mut self) -> Vec<Revocation> {
        self.engine
            .revocations((wall_clock_ms() / 1_000).saturating_sub(CLOCK_SKEW_MAX_S))
    }

    pub(super) fn on_trust_changed(&mut self) {
        let trust = &self.shared.trust.trust;
        let may = trust.may();
        if may.is_guest() {
            self.shared.restrictions.set_own(may.clone());
            // A peer goes by the credential with which the link was opened.
            for link in self.links.values() {
                self.transport.close_link(
                    link,
                    CLOSE_SEVERED,
                    "this process has another credential",
                );
            }
        }
        let expires = trust.expires_unix_s();
        let warning = trust.expiry_warning_unix_s();
        self.engine.set_trust(self.now, trust.secrets(), &may);
        self.change_vitals(|vitals| {
            vitals.certificate_expires_unix_s = expires;
            vitals.certificate_warning_unix_s = warning;
        });
        self.review_all();
    }

    /// Closes a link whose credential or secret has ended.
    pub(super) fn review(&mut self, link: &Link) {
        self.transport.review(link);
        if link.may().is_guest() {
            self.access
                .review_at
                .get_or_insert(self.now + REVIEW_INTERVAL);
        }
    }

    fn review_all(&mut self) {
        self.access.review_at = None;
        for link in Vec::from_iter(self.links.values().cloned()) {
            self.review(&link);
        }
    }

    fn store_revocations(&mut self, version: u64, entries: Vec<Revocation>) {
        self.access.rewrite_at = None;
        let files = self.access.files.clone();
        if files.block() {
            let shared = Arc::clone(&self.shared);
            while self.epoch_writes.try_join_next().is_some() {}
            self.epoch_writes.spawn_blocking(move || {
                let result = files.write(version, &entries);
                // A closed node confirms nothing.
                let _ = shared.submit(Command::RevocationsWritten { version, result });
            });
        } else if files.exist() {
            self.on_revocations_written(version, files.write(version, &entries));
        }
    }

    pub(super) fn on_revocations_written(&mut self, version: u64, result: io::Result<()>) {
        let had_failed = std::mem::replace(&mut self.access.has_write_failed, result.is_err());
        let Err(error) = result else {
            return self.engine.set_stored_revocations(version);
        };
        if !had_failed {
            tracing::warn!(%error, "this node cannot write the revocations to its disk, and confirms none until it can");
        }
        self.access.rewrite_at = Some(self.now + REWRITE_AFTER);
    }
}

const REWRITE_AFTER: Duration = Duration::from_secs(1);
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// A revocation is remembered for this long after its credential has expired, for nodes whose clocks lag.
const CLOCK_SKEW_MAX_S: u64 = 86_400;
