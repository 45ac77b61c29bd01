//! The metrics of what the members' records say, which also cover programs that nobody scrapes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use rolecast::{CredentialInfo, MemberInfo};

use super::MetricWriter;

/// Attached processes come and go with ever new ids, so no series names one unless something is wrong with it.
pub(super) fn add(
    writer: &mut MetricWriter<'_>,
    members: &[MemberInfo],
    expired: &[CredentialInfo],
) {
    let own = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    writer.add("rolecast_build_info", [(own, 1.0)]);

    let mut versions = BTreeMap::<_, f64>::new();
    for version in members
        .iter()
        .filter_map(|member| member.version.as_deref())
    {
        *versions.entry(version).or_default() += 1.0;
    }
    let row = |(version, count): (&str, f64)| (vec![("version", version.to_owned())], count);
    writer.add("rolecast_members_by_version", versions.into_iter().map(row));

    let stuck = members
        .iter()
        .filter_map(|member| member.waits_for.as_ref());
    let stuck = BTreeSet::from_iter(stuck.map(|stuck| (stuck.role.as_str(), stuck.node)));
    let rows = stuck.into_iter().map(|(role, holder)| {
        (
            vec![("role", role.to_owned()), ("holder", holder.to_string())],
            1.0,
        )
    });
    writer.add("rolecast_stuck_holder", rows);

    let lossy = members.iter().filter_map(|member| {
        let to = member.loses_packets_to?;
        Some((
            vec![("from", member.id.to_string()), ("to", to.to_string())],
            1.0,
        ))
    });
    writer.add("rolecast_packet_loss", lossy);

    let short = members.iter().filter_map(|member| {
        let share = member.short_of_memory.clone()?;
        Some((
            vec![("member", member.id.to_string()), ("share", share)],
            1.0,
        ))
    });
    writer.add("rolecast_short_of_memory", short);

    let now = SystemTime::now();
    let mut expiries = expiries(members);
    // The alert must not end when the client is shut out.
    for credential in expired {
        expiries
            .entry(("credential", credential.name.clone()))
            .or_insert(now);
    }
    let rows = expiries.into_iter().map(|((kind, name), expires)| {
        let left = expires.duration_since(now).unwrap_or_default();
        (
            vec![("kind", kind.to_owned()), ("name", name)],
            left.as_secs() as f64,
        )
    });
    writer.add("rolecast_expiry_seconds", rows);
}

/// The earliest expiry of each credential by its name, and of each certificate by its node's IP address.
fn expiries(members: &[MemberInfo]) -> BTreeMap<(&'static str, String), SystemTime> {
    let mut expiries = BTreeMap::new();
    for member in members {
        let credential = member.credential.as_ref().and_then(|credential| {
            let since = Duration::from_secs(credential.id.expires_unix_s());
            Some((
                "credential",
                credential.name.clone(),
                SystemTime::UNIX_EPOCH.checked_add(since)?,
            ))
        });
        let of_node = |kind, expires: Option<_>| {
            expires.map(|expires| (kind, member.addr.ip().to_string(), expires))
        };
        let all = [
            credential,
            of_node("certificate", member.certificate_expires),
            of_node("https", member.https_expires),
        ];
        for (kind, name, expires) in all.into_iter().flatten() {
            let earliest = expiries.entry((kind, name)).or_insert(expires);
            *earliest = expires.min(*earliest);
        }
    }
    expiries
}
