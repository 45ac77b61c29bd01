//! How electors of earlier releases are recognised.

use rolecast_quorum::Status;

/// Whether an elector's release predates health reports.
///
/// Such an elector lists no owners, cannot recover, and settles a contested seat by node ids alone.
pub(super) fn is_outdated(status: &Status) -> bool {
    status.health.is_none()
}
