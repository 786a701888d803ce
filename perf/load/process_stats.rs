//! Reads CPU time, memory use and a machine description from `/proc`.
//!
//! CPU time comes from each thread's `schedstat` (nanoseconds) if available, or else from `stat` (10 ms ticks). Threads
//! that have exited are missing from `schedstat`, but the servers under test keep their threads.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// The metrics of a server whose `/proc` is out of reach.
pub(crate) trait MetricsSource: std::fmt::Debug + Send + Sync {
    /// Returns a metric's total over the server's processes, or records why it is unknown.
    fn read(&self, name: &str) -> Option<f64>;

    /// Returns why the readings so far do not describe the server, if they do not.
    fn find_measurement_problem(&self) -> Option<String>;
}

/// The length of a tick in `stat`. Linux reports 100 per second.
const TICK: Duration = Duration::from_millis(10);
/// The positions of the user time in `stat`, after the command name. The system time follows each.
const OWN_TICKS_FIELD: usize = 11;
const CHILDREN_TICKS_FIELD: usize = 13;

/// Returns the total CPU time of these processes. It includes their former children, so it does not fall if one exits.
pub(crate) fn cpu_time(pids: &[u32]) -> Duration {
    let running = |threads: HashMap<u32, ThreadTime>| threads.values().map(|time| time.running).sum();
    let own = |pid| read_thread_times(pid).map_or_else(|| cpu_time_from_stat(pid, OWN_TICKS_FIELD), running);
    pids.iter().map(|&pid| own(pid) + cpu_time_from_stat(pid, CHILDREN_TICKS_FIELD)).sum()
}

/// Returns the number of available CPUs.
pub(crate) fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A thread's time on a CPU, and its time waiting for one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ThreadTime {
    pub(crate) running: Duration,
    pub(crate) waiting: Duration,
}

impl ThreadTime {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            running: self.running.saturating_sub(before.running),
            waiting: self.waiting.saturating_sub(before.waiting),
        }
    }
}

/// Returns the times of each of this process's threads, by thread id.
pub(crate) fn own_thread_times() -> HashMap<u32, ThreadTime> {
    read_thread_times(std::process::id()).unwrap_or_default()
}

/// Returns the times of all threads of these processes, by thread id.
pub(crate) fn thread_times(pids: &[u32]) -> HashMap<u32, ThreadTime> {
    pids.iter().copied().filter_map(read_thread_times).flatten().collect()
}

/// Returns the largest fraction of the `seconds` since `before` in which a thread of these processes ran or waited for
/// a CPU.
pub(crate) fn runnable_share(pids: &[u32], before: &HashMap<u32, ThreadTime>, seconds: f64) -> Option<f64> {
    let threads = thread_times(pids).into_iter();
    let times = threads.map(|(thread, time)| time.since(before.get(&thread).copied().unwrap_or_default()));
    times.map(|time| time.running + time.waiting).max().map(|time| time.as_secs_f64() / seconds)
}

pub(crate) fn current_thread_time() -> ThreadTime {
    read_thread_schedstat(Path::new("/proc/thread-self")).unwrap_or_default()
}

/// Returns the total memory of these processes in bytes: PSS if available, or else RSS.
pub(crate) fn memory_bytes(pids: &[u32]) -> u64 {
    pids.iter()
        .map(|pid| {
            let kibibytes = read_numeric_field(Path::new(&format!("/proc/{pid}/smaps_rollup")), "Pss:")
                .or_else(|| read_numeric_field(Path::new(&format!("/proc/{pid}/status")), "VmRSS:"));
            kibibytes.unwrap_or(0) * 1024
        })
        .sum()
}

/// Returns the most memory that this process can get, including swap space.
pub(crate) fn memory_limit_bytes() -> u64 {
    let installed = |name| read_numeric_field(Path::new("/proc/meminfo"), name).map(|kibibytes| kibibytes * 1024);
    // A container sees its own cgroup at the root.
    let container = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"]
        .map(|path| read_numeric_field(Path::new(path), ""));
    let resident = container.into_iter().flatten().chain(installed("MemTotal:")).min().unwrap_or(u64::MAX);

    let address_space = rlimit::Resource::AS.get_soft().unwrap_or(u64::MAX);
    resident.saturating_add(installed("SwapTotal:").unwrap_or(0)).min(address_space)
}

/// Returns the CPU model, the number of available CPUs and the kernel version.
pub(crate) fn describe_machine() -> String {
    let model = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = model.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let processors = format!("{} processors", std::thread::available_parallelism().map_or(1, usize::from));
    let kernel = format!("{} {}", std::env::consts::OS, kernel.trim());
    model.map(|(_, model)| model.to_owned()).into_iter().chain([processors, kernel]).collect::<Vec<_>>().join(", ")
}

/// Returns the id of the process that has this thread. A process has the id of its first thread.
pub(crate) fn process_of_thread(thread: u32) -> Option<u32> {
    read_numeric_field(Path::new(&format!("/proc/{thread}/status")), "Tgid:")?.try_into().ok()
}

/// Returns whether this process ignores a signal, or `None` if the system does not say.
pub(crate) fn is_signal_ignored(signal: i32) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u64::from_str_radix(mask.trim(), 16).ok()? & (1 << (signal - 1)) != 0)
}

fn read_thread_times(pid: u32) -> Option<HashMap<u32, ThreadTime>> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let times: HashMap<u32, ThreadTime> = threads
        .flatten()
        .filter_map(|thread| Some((thread.file_name().to_str()?.parse().ok()?, read_thread_schedstat(&thread.path())?)))
        .collect();
    (!times.is_empty()).then_some(times)
}

fn read_thread_schedstat(thread: &Path) -> Option<ThreadTime> {
    let account = fs::read_to_string(thread.join("schedstat")).ok()?;
    let mut times = account.split(' ').map(|field| field.parse().ok().map(Duration::from_nanos));
    Some(ThreadTime { running: times.next()??, waiting: times.next()?? })
}

fn cpu_time_from_stat(pid: u32, field: usize) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command name may contain anything, so count fields from its closing parenthesis.
    let after = stat.rsplit(')').next().unwrap_or_default();
    let ticks: u32 = after.split_whitespace().skip(field).take(2).filter_map(|ticks| ticks.parse::<u32>().ok()).sum();
    TICK * ticks
}

fn read_numeric_field(path: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_memory_use_are_read_for_the_current_process() {
        let own = [std::process::id()];
        let mut sum = 0_u64;
        while cpu_time(&own).is_zero() {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        assert!(memory_bytes(&own) > 1 << 16);
        assert_eq!([own[0], u32::MAX].map(process_of_thread), [Some(own[0]), None]);
        assert_eq!(cpu_time(&[u32::MAX]), Duration::ZERO);
    }
}
