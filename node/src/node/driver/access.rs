//! Closing the links of secrets and credentials that have ended, and storing revocations.

use std::time::Duration;

use rolecast_membership::{Revocation, Time};
use rolecast_transport::Link;

use super::Driver;
use super::links::CLOSE_SEVERED;
use crate::runtime::clock::wall_clock_ms;

#[derive(Default)]
pub(super) struct Access {
    /// When the links are next checked for expired credentials, if any has one.
    pub(super) review_at: Option<Time>,
    /// The version of the engine's revocations that the transport and the state directory have.
    version: u64,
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
                link.close(CLOSE_SEVERED, "this process has another credential");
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
        if let Some(transport) = &self.transport {
            transport.review(link);
        }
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
        if let Some(state) = self.state.clone() {
            while self.epoch_writes.try_join_next().is_some() {}
            self.epoch_writes.spawn_blocking(move || {
                if let Err(error) = state.store_revocations(version, &entries) {
                    tracing::warn!(%error, "the revocations could not be written to the state directory");
                }
            });
        }
    }
}

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// A revocation is remembered for this long after its credential has expired, for nodes whose clocks lag.
const CLOCK_SKEW_MAX_S: u64 = 86_400;
