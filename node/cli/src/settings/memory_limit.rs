//! The limit on a node's memory: from `--memory-max`, or else from the process's cgroup.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use rolecast_usage::units::parse_bytes;

/// A smaller value is most likely a number without its unit.
const BYTES_MIN: u64 = 64 << 20;
/// Version 1 of cgroups writes "no limit" as a number above this.
const UNLIMITED_ABOVE: u64 = 1 << 60;

pub(crate) fn parse(text: &str) -> Result<u64, String> {
    match parse_bytes(text)? {
        ..BYTES_MIN => Err("a node needs at least 64M; write a size such as 512M or 2G".to_owned()),
        bytes => Ok(bytes),
    }
}

/// The lowest limit of this process's cgroup and of those above it, if they have any.
pub(crate) fn of_cgroup() -> Option<u64> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    lowest_limit(&memberships, Path::new("/sys/fs/cgroup"))
}

/// A container may see its own cgroup at the root, under a path that does not exist there. So a missing file is no error.
fn read(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).inspect_err(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot tell whether this process's memory is limited: set `--memory-max` if it is"
            );
        }
    });
    text.ok()
}

fn lowest_limit(memberships: &str, root: &Path) -> Option<u64> {
    let of_hierarchy = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = if controllers.is_empty() {
            (root.to_owned(), "memory.max")
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), "memory.limit_in_bytes")
        } else {
            return None;
        };
        let limit_of = |cgroup: &Path| {
            let text = read(&mount.join(cgroup).join(file))?;
            text.trim().parse::<u64>().ok()
        };
        Path::new(path).ancestors().filter_map(limit_of).min()
    };
    let lowest = memberships.lines().filter_map(of_hierarchy).min();
    lowest.filter(|bytes| *bytes < UNLIMITED_ABOVE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_applies() {
        let check = |memberships, files: &[(&str, &str)], expected| {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in files {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, format!("{text}\n")).unwrap();
            }
            assert_eq!(lowest_limit(memberships, root.path()), expected);
        };
        check("0::/\n", &[("memory.max", "max")], None);
        check("0::/\n", &[("memory.max", "512")], Some(512));
        let service = [
            ("a.slice/memory.max", "900"),
            ("a.slice/b.service/memory.max", "700"),
            ("a.slice/b.service/node/memory.max", "max"),
            ("a.slice/c.service/memory.max", "1"),
        ];
        check("0::/a.slice/b.service/node\n", &service, Some(700));
        let version_1 = "5:cpu:/\n4:memory:/docker/17\n0::/\n";
        let file = "memory/memory.limit_in_bytes";
        check(version_1, &[(file, "256")], Some(256));
        check(version_1, &[(file, "9223372036854771712")], None);
    }
}
