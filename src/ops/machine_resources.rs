//! Detects the CPUs, file descriptors and memory available to the process.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::thread;

use crate::limits::CORES_MAX;
use crate::ops::platform::{is_linux, read_proc, read_sysctl};

/// Descriptors reserved for the process: standard streams, signals and short-lived files.
const DESCRIPTORS_PROCESS: u64 = 64;
/// Descriptors reserved for each core: poll, waker, listener, a spare for answering when descriptors run out, and
/// connections above the limit (`engine/core/accept.rs`).
const DESCRIPTORS_PER_CORE: u64 = 16;
/// The part of [`DESCRIPTORS_PROCESS`] that publishers may use when the connection limit takes all others.
const PUBLISHER_DESCRIPTORS: usize = 16;
const PUBLISHER_RESERVE_MIN: usize = 32;
/// The reserve is the connection limit divided by this.
const PUBLISHER_RESERVE_SHARE: usize = 8;

const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// The resources that default settings depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Machine {
    /// Available CPUs, 1 to [`CORES_MAX`].
    pub cores: usize,
    /// The file descriptor limit.
    pub(crate) descriptors: u64,
    /// Available bytes: the smallest of the cgroup limits, the address space limit and RAM.
    pub memory: u64,
}

impl Machine {
    /// Raises the soft descriptor limit, often only 1,024, to the hard one, and detects the resources. If the system
    /// does not report them, assumes one core and 1,024 descriptors.
    #[must_use]
    pub(crate) fn raise_limit_and_detect() -> Self {
        let _keeps_the_current_limit = rlimit::increase_nofile_limit(u64::MAX);
        Self::detect()
    }

    /// Detects the resources without changing the process's limits.
    pub(crate) fn detect() -> Self {
        let cores = thread::available_parallelism().map_or(1, NonZero::get).min(CORES_MAX);
        Self { cores, descriptors: descriptor_limit(), memory: available_memory() }
    }

    /// Returns how many connections the unreserved descriptors allow, at least 1.
    #[must_use]
    pub(crate) fn connection_capacity(&self, cores: usize) -> usize {
        let cores = u64::try_from(cores).unwrap_or(u64::MAX);
        let own = cores.saturating_mul(DESCRIPTORS_PER_CORE).saturating_add(DESCRIPTORS_PROCESS);
        usize::try_from(self.descriptors.saturating_sub(own)).unwrap_or(usize::MAX).max(1)
    }

    /// Returns the highest connection limit that leaves descriptors for the whole reserve.
    pub(crate) fn connection_capacity_with_reserve(&self, cores: usize) -> usize {
        let total = self.connection_capacity(cores).saturating_add(PUBLISHER_DESCRIPTORS);
        let reserve = total.div_ceil(PUBLISHER_RESERVE_SHARE + 1).max(PUBLISHER_RESERVE_MIN);
        total.saturating_sub(reserve)
    }

    /// Returns how many publishers may connect beyond `connections_max`.
    pub(crate) fn reserved_publisher_connections(&self, cores: usize, connections_max: usize) -> usize {
        let wanted = (connections_max / PUBLISHER_RESERVE_SHARE).max(PUBLISHER_RESERVE_MIN);
        let possible = self.connection_capacity(cores).saturating_add(PUBLISHER_DESCRIPTORS);
        wanted.min(possible.saturating_sub(connections_max))
    }
}

/// Makes the kernel allocate the file descriptor table for `connections` connections, at 8 bytes each.
///
/// Call it before starting a thread. In a process with several threads, Linux waits for an RCU grace period whenever it
/// doubles the table, which blocks `accept`, and so the event loop, for tens of milliseconds.
pub(crate) fn preallocate_descriptor_table(connections: usize) {
    if !is_linux() {
        return;
    }
    let limit = rlimit::Resource::NOFILE.get_soft().unwrap_or(0);
    let highest = (connections as u64).saturating_add(DESCRIPTORS_PROCESS).min(limit.saturating_sub(1));
    // The table keeps its size when the duplicate is closed. After a failure, the table grows on demand.
    drop(rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), i32::try_from(highest).unwrap_or(0)));
}

/// Returns the file descriptor limit. macOS accepts a soft limit above the one that it enforces.
fn descriptor_limit() -> u64 {
    let soft = rlimit::Resource::NOFILE.get_soft().unwrap_or(1024);
    soft.min(read_sysctl("kern.maxfilesperproc").unwrap_or(u64::MAX))
}

/// Returns the available bytes, ignoring limits that cannot be read.
fn available_memory() -> u64 {
    let space = rlimit::Resource::AS.get_soft().unwrap_or(u64::MAX);
    let installed = read_proc("meminfo")
        .and_then(|text| parse_mem_total(&text))
        .or_else(installed_memory_from_kernel)
        .unwrap_or(u64::MAX);
    let groups = read_proc("self/cgroup").unwrap_or_default();
    space
        .min(installed)
        .min(cgroup_memory_limit(&groups, |file| fs::read_to_string(Path::new(CONTROL_GROUPS).join(file)).ok()))
}

/// Asks the kernel for the installed bytes. Linux needs this if `/proc` is missing or restricted, as in a chroot.
fn installed_memory_from_kernel() -> Option<u64> {
    cfg_select! {
        target_os = "linux" => {
            let system = rustix::system::sysinfo();
            u64::try_from(u128::from(system.totalram) * u128::from(system.mem_unit)).ok()
        }
        _ => { read_sysctl("hw.memsize") }
    }
}

/// Returns `MemTotal` in bytes.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok().map(|kib: u64| kib.saturating_mul(1024))
}

/// Returns the lowest memory limit of the process's cgroups (v1 or v2) and their ancestors. `groups` is the content of
/// `/proc/self/cgroup`. In a container it may name groups that are not visible; the visible root is then the
/// container's own group.
fn cgroup_memory_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> u64 {
    let limits = groups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let controllers = parts.next()?;
        let path = Path::new(parts.next()?.trim_start_matches('/'));
        let (mount, files): (_, &[&str]) = match controllers {
            // Above `memory.high`, the kernel throttles the process severely.
            "" => ("", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => ("memory", &["memory.limit_in_bytes"]),
            _ => return None,
        };
        // Without a limit, the file holds `max` or a huge number.
        let files =
            path.ancestors().flat_map(|group| files.iter().map(move |file| Path::new(mount).join(group).join(file)));
        files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
    });
    limits.min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_exclude_the_reserved_descriptors() {
        let machine = Machine { cores: 2, descriptors: 20_000, memory: 0 };
        assert_eq!(machine.connection_capacity(2), 20_000 - 64 - 32);
        assert_eq!(machine.connection_capacity(64), 20_000 - 64 - 1024);
        assert_eq!(Machine { cores: 1, descriptors: 10, memory: 0 }.connection_capacity(1), 1);
        assert!(Machine { cores: 1, descriptors: u64::MAX, memory: 0 }.connection_capacity(1) > 1_000_000);
    }

    #[test]
    fn reserved_publisher_connections_fit_within_the_descriptor_limit() {
        let machine = Machine { cores: 2, descriptors: 20_000, memory: 0 };
        let limits = [10, 8000, machine.connection_capacity(2), 30_000];
        assert_eq!(limits.map(|limit| machine.reserved_publisher_connections(2, limit)), [32, 1000, 16, 0]);
    }

    #[test]
    fn detected_resources_are_plausible() {
        let machine = Machine::raise_limit_and_detect();
        assert!((1..=CORES_MAX).contains(&machine.cores));
        assert!(machine.descriptors > 0);
        assert!((1 << 20..u64::MAX).contains(&machine.memory), "{}", machine.memory);
    }

    #[test]
    fn the_installed_memory_is_read_in_kib() {
        assert_eq!(parse_mem_total("MemFree: 1 kB\nMemTotal:       24683404 kB\n"), Some(24_683_404 << 10));
        assert_eq!(parse_mem_total("MemTotal: much"), None);
    }

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let limit = |groups: &str, files: &[(&str, &str)]| {
            cgroup_memory_limit(groups, |file| {
                let (_, text) = files.iter().find(|(path, _)| Path::new(path) == file)?;
                Some(format!("{text}\n"))
            })
        };
        let unified = [("memory.max", "max"), ("a/memory.max", "300"), ("a/b/memory.max", "400")];
        assert_eq!(limit("0::/a/b\n", &unified), 300);
        assert_eq!(limit("0::/\n", &unified), u64::MAX);
        for (high, expected) in [("200", 200), ("500", 400), ("max", 400)] {
            assert_eq!(limit("0::/a/b\n", &[("a/memory.high", high), ("a/b/memory.max", "400")]), expected);
        }
        let first =
            [("memory/memory.limit_in_bytes", "9223372036854771712"), ("memory/x/memory.limit_in_bytes", "500")];
        assert_eq!(limit("5:devices:/y\n4:cpu,memory:/x\n0::/\n", &first), 500);
        // A cgroup v1 container sees its own group as the root.
        assert_eq!(limit("4:memory:/docker/0123\n", &[("memory/memory.limit_in_bytes", "700")]), 700);
        assert_eq!(limit("", &[]), u64::MAX);
    }
}
