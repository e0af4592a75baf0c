//! Reads the memory limit of the process's control group.

use std::fs::read_to_string;
use std::path::Path;

/// Version 1 shows a number near 2^63 if there is no limit.
const UNLIMITED: usize = usize::MAX / 4;

/// Returns the lowest limit of the group and its ancestors, in bytes.
pub(crate) fn limit() -> Option<usize> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    limit_of(&groups, Path::new("/sys/fs/cgroup"))
}

/// Each line of `groups` has a number, the controllers and a path (cgroups(7)). In a container, the
/// group can be mounted as the root, which is among the ancestors.
fn limit_of(groups: &str, mount: &Path) -> Option<usize> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let (root, file, group) = match Vec::from_iter(line.splitn(3, ':'))[..] {
            [_, "", group] => (mount.to_owned(), "memory.max", group),
            [_, "memory", group] => (mount.join("memory"), "memory.limit_in_bytes", group),
            _ => continue,
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            let text = read_to_string(root.join(ancestor).join(file)).unwrap_or_default();
            limits.extend(text.trim().parse::<usize>());
        }
    }
    limits.into_iter().filter(|bytes| *bytes < UNLIMITED).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("system/memory.max", "1000\n"),
            ("system/worker/memory.max", "max\n"),
            ("user/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/pod/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limit = |groups| limit_of(groups, mount.path());
        assert_eq!(limit("0::/system/worker\n"), Some(1000));
        assert_eq!(limit("0::/user\n"), None);
        assert_eq!(
            limit("5:cpu:/\n4:memory:/pod/unmounted\n0::/\n"),
            Some(2000)
        );
        assert_eq!(limit("4:memory:/\n"), None);
    }
}
